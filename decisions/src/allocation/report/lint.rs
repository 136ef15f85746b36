//! Detects mistakes in a Service: unknown annotations, invalid values and misspelt classes.
//!
//! These mistakes aren't errors, because a Service may carry any annotation. But they can surprise the Service's
//! author, for example with an address from the wrong group. They are therefore reported once, in a single event.

use crds::annotations::{self as keys, IgnoredAnnotation, MAX_USER_VALUE_BYTES, USER_KEYS, normalize_name};
use crds::event::{Notice, Reason, sanitize_line};
use crds::list::join_first;
use crds::record::ServiceRecord;
use crds::service::{annotation, is_traffic_local};
use crds::slim_service::MAX_PORTS;
use crds::source_ranges::SourceRanges;
use crds::{Announce, Classes, Family, ServiceKey, limits, source_ranges};
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;

use crate::allocation::foreign_request::ForeignRequest;
use crate::allocation::ledger::Ledger;
use crate::allocation::message_parts::{join_limited, truncate_quoted};
use crate::allocation::request::{has_too_many_ports, overridden_load_balancer_ip, requested_addresses, split_list};

/// The event lists this many warnings and only counts the rest, so that it stays short.
const MAX_WARNINGS_PER_EVENT: usize = 5;
/// Keeps the command within the 1,024 bytes of an event. The next warning covers the remaining ports.
const MAX_PORTS_PER_PATCH: usize = 10;
/// Stands for a node port that the API server has yet to allocate.
pub const UNALLOCATED_NODE_PORT: i32 = 0;

/// Like [`lint_metadata`], but assumes that the cluster has no ServiceGroups.
pub fn lint_annotations(service: &Service) -> Option<Notice> {
    lint_metadata(service, &Ledger::default())
}

/// Builds a warning event about the annotations and labels that have no effect. Returns `None` if there are none.
pub fn lint_metadata(service: &Service, ledger: &Ledger) -> Option<Notice> {
    let annotations = service.annotations();
    let foreign = ForeignRequest::new(service, ledger);
    let has_sharing_key = annotations.contains_key(keys::ALLOW_SHARED_IP) || foreign.has_sharing_key();
    // A faulty restriction comes first, because only the first few warnings are shown.
    let mut remarks = Vec::from_iter(source_ranges::unreadable_annotation_warning(service));
    remarks.extend(foreign.warnings());
    for (key, value) in annotations {
        let is_bare = !key.contains('/');
        remarks.extend(match unread_key(key, ledger) {
            // Don't warn about another load balancer's leftover annotation if the Service also has Bellwether's
            // equivalent.
            Some(IgnoredAnnotation::Foreign { ours: equivalent, .. }) if annotations.contains_key(equivalent) => None,
            // kube-vip's cloud provider writes its address to both the annotation and `spec.loadBalancerIP`.
            Some(IgnoredAnnotation::Foreign {
                whose: "kube-vip",
                ours: keys::ADDRESSES,
            }) if requested_addresses(service).is_some() => None,
            Some(IgnoredAnnotation::Misspelt { meant: Some(meant) }) if is_bare && annotations.contains_key(meant) => {
                None
            }
            Some(unread) => Some(unknown_key_warning(key, unread)),
            None => value_warning(key, value, has_sharing_key),
        });
    }

    if has_sharing_key && has_too_many_ports(service) {
        remarks.push(format!(
            "{} has no effect: only Services with at most {MAX_PORTS} ports can share an address",
            keys::ALLOW_SHARED_IP
        ));
    }

    for label in service.labels().keys() {
        if let Some(warning) = misplaced_label_warning(service, label)
            && !ledger.selects_on_label(label)
        {
            remarks.push(warning);
        }
    }
    remarks.extend(overridden_settings(service));

    let message = join_first(remarks, MAX_WARNINGS_PER_EVENT, "; ");
    (!message.is_empty()).then(|| Notice::warning(Reason::AnnotationIgnored, message))
}

/// Builds a warning event about the limits that a LoadBalancer Service exceeds. Returns `None` if there are none.
pub fn lint_limits(service: &Service) -> Option<Notice> {
    let spec = service.spec.as_ref()?;
    // The API server stores no empty selector, but parsing empties one that is too long.
    let selector = spec.selector.as_ref().filter(|_| is_traffic_local(service));
    let has_long_selector = selector.is_some_and(|it| it.is_empty() || it.len() > limits::SELECTOR_LABELS.max);

    let exceeded = [
        limits::SERVICE_LABELS.check(service.labels().len()),
        has_long_selector.then(|| limits::SELECTOR_LABELS.describe()),
        limits::SERVICE_PORTS.check(spec.ports.as_ref().map_or(0, Vec::len)),
        limits::EXTERNAL_IPS.check(spec.external_ips.as_ref().map_or(0, Vec::len)),
        limits::STATIC_IPS.check(requested_addresses(service).map_or(0, |list| split_list(list).count())),
        source_ranges::exceeds_field_limit(service).then(|| limits::SOURCE_RANGES.describe()),
        source_ranges::exceeds_annotation_limit(service).then(|| limits::ANNOTATED_RANGES.describe()),
    ];
    let message = limits::exceeded_message("the Service", exceeded)?;
    Some(Notice::warning(Reason::LimitExceeded, message))
}

/// Builds a warning event if a Service restricts its clients, but has node ports, to which no source ranges apply.
pub fn lint_node_ports(service: &Service) -> Option<Notice> {
    source_ranges::range_origin(service)?;
    let admits_all =
        |ranges: SourceRanges| [Family::V4, Family::V6].map(|it| ranges.admitted_networks(it)) == [None, None];
    let ports = service.spec.as_ref()?.ports.iter().flatten().enumerate();
    let mut open: Vec<_> = ports
        .filter_map(|(index, port)| Some((index, port.node_port?)))
        .collect();
    if open.is_empty() || SourceRanges::read(service).is_some_and(admits_all) {
        return None;
    }

    open.retain(|(_, number)| *number != UNALLOCATED_NODE_PORT);
    let message = if open.is_empty() {
        "its NodePorts will admit every client, because source ranges don't apply to them. Set \
         spec.allocateLoadBalancerNodePorts: false"
            .to_owned()
    } else {
        let ServiceKey { namespace, name } = ServiceKey::of(service);
        let removals = open.iter().take(MAX_PORTS_PER_PATCH);
        let removals = removals.map(|(index, _)| format!(r#"{{"op":"remove","path":"/spec/ports/{index}/nodePort"}}"#));
        format!(
            "source ranges don't apply to NodePorts, so every client can connect to port {} of the nodes. To close \
             them: kubectl patch service -n {namespace} {name} --type json -p \
             '[{{\"op\":\"add\",\"path\":\"/spec/allocateLoadBalancerNodePorts\",\"value\":false}},{}]'",
            join_first(open.iter().map(|(_, number)| number), 4, ", "),
            removals.collect::<Vec<_>>().join(",")
        )
    };
    Some(Notice::warning(Reason::NodePortsOpen, message))
}

/// If this installation ignores the annotation `key`, guesses which annotation the user meant.
pub fn unread_key(key: &str, ledger: &Ledger) -> Option<IgnoredAnnotation> {
    if ledger.reads_foreign_annotations() && keys::compatible_key(key).is_some() {
        return None;
    }
    keys::diagnose_ignored_key(key)
}

/// Warns about a label that was probably meant to be an annotation.
fn misplaced_label_warning(service: &Service, label: &str) -> Option<String> {
    // Allow fewer typos in labels than in annotations, because users invent their own labels for a group's
    // `serviceSelector`.
    let is_similar = |key: &&str| label.starts_with("purelb") && strsim::osa_distance(truncate_quoted(label), key) <= 2;
    let own = USER_KEYS.into_iter().find(is_similar);
    let foreign = keys::FOREIGN_KEYS.into_iter().find(|(key, ..)| *key == label);
    let meant = own.or_else(|| keys::known_key(foreign?.2))?;

    let is_missing = annotation(service, meant).is_none();
    is_missing.then(|| format!("{label} is a label and has no effect there: set {meant} under metadata.annotations"))
}

/// Warns about valid settings that another setting on the Service overrides.
fn overridden_settings(service: &Service) -> Vec<String> {
    let mut remarks = Vec::new();
    if let Some(field) = overridden_load_balancer_ip(service) {
        remarks.push(format!(
            "spec.loadBalancerIP is {:?} and has no effect, because {} takes precedence: change that, or remove one",
            truncate_quoted(&sanitize_line(field)),
            keys::ADDRESSES
        ));
    }

    if annotation(service, keys::MULTI_POOL) == Some("true") && requested_addresses(service).is_some() {
        remarks.push(format!(
            "{} has no effect while the Service requests addresses: list one from each range in {}",
            keys::MULTI_POOL,
            keys::ADDRESSES
        ));
    }

    if annotation(service, keys::NODE_AFFINITY).is_some()
        && ServiceRecord::read(service)
            .granted()
            .is_some_and(|granted| granted.announce == Announce::Remote)
        && ServiceRecord::read(service).owners().is_empty()
    {
        remarks.push(format!(
            "{} has no effect on a routed address: set nodeSelector in the ServiceGroup",
            keys::NODE_AFFINITY
        ));
    }
    remarks
}

/// Builds a warning event if the Service's `loadBalancerClass` looks like a misspelling of one of `classes`.
pub fn lint_class(service: &Service, classes: &Classes) -> Option<Notice> {
    let class = crds::class::of(service)?;
    let is_valid = classes.serves(Some(class)) || keys::LOAD_BALANCER_CLASSES.contains(&class);
    let is_misspelled = !is_valid && resembles_served_class(class, classes);

    is_misspelled.then(|| {
        let message = format!(
            "spec.loadBalancerClass {:?} is not served, so this Service gets no address. Served classes: {}. A class \
             cannot be changed: delete the Service and create it again",
            truncate_quoted(class),
            join_limited(classes.names(), " and ")
        );
        Notice::warning(Reason::AnnotationIgnored, message)
    })
}

fn resembles_served_class(class: &str, classes: &Classes) -> bool {
    let class = normalize_name(class);
    // Skip fuzzy matching for short class names, which would cause false positives.
    let is_similar =
        |served: &str| served.len() >= "purelb".len() && strsim::osa_distance(truncate_quoted(&class), served) <= 2;
    let mut served = classes.names().iter().map(|name| normalize_name(name));
    class.contains("purelb") || is_similar("purelb") || served.any(|name| is_similar(truncate_quoted(&name)))
}

fn unknown_key_warning(key: &str, unread: IgnoredAnnotation) -> String {
    let key = truncate_quoted(key);
    match unread {
        IgnoredAnnotation::Foreign { whose, ours } => format!("{key} is {whose}'s and is not read here: use {ours}"),
        IgnoredAnnotation::Misspelt { meant: Some(meant) } => {
            format!("unknown annotation {key}: did you mean {meant}?")
        }
        IgnoredAnnotation::Misspelt { meant: None } => format!("unknown annotation {key}"),
    }
}

/// Warns if a known annotation's value has no effect or an unexpected effect.
fn value_warning(key: &str, value: &str, has_sharing_key: bool) -> Option<String> {
    if USER_KEYS.contains(&key) && keys::is_too_long(value) {
        return Some(format!(
            "{key} is longer than {MAX_USER_VALUE_BYTES} bytes: the rest is ignored"
        ));
    }

    let is_blank = value.trim().is_empty();
    let is_empty_list = value.chars().all(|letter| letter == ',' || letter.is_whitespace());
    let expected = match key {
        keys::MULTI_POOL | keys::RE_EVALUATE | keys::ANNOUNCE_WITHOUT_ENDPOINTS => {
            (!matches!(value, "true" | "false")).then_some("\"true\" or \"false\"")
        }
        keys::NODE_AFFINITY => {
            let is_known = value == "service-endpoints" || !keys::node_labels(value).is_empty();
            (!is_known).then_some("\"service-endpoints\", or the label of a node such as kubernetes.io/hostname=NODE")
        }
        keys::SERVICE_GROUP => is_empty_list.then_some("names of ServiceGroups, separated by commas"),
        keys::ADDRESSES => is_empty_list.then_some("IP addresses, separated by commas"),
        keys::ALLOW_SHARED_IP if !value.is_empty() => return sharing_key_warning(key, value),
        keys::ALLOW_SHARED_IP => Some("a sharing key, the same for all Services that share the address"),
        keys::ALLOW_SHARED_IP_NAMESPACES if is_blank => Some("names of namespaces, separated by commas, or \"*\""),
        keys::ALLOW_SHARED_IP_NAMESPACES => return namespaces_warning(key, value, has_sharing_key),
        _ => None,
    }?;

    let value = truncate_quoted(value);
    Some(format!("{key} is {value:?} and has no effect: it has to be {expected}"))
}

/// Warns about a sharing key that is valid but probably unintended, such as `false`.
fn sharing_key_warning(key: &str, value: &str) -> Option<String> {
    if is_falsy(value) {
        Some(format!(
            "{key} is a sharing key, so {value:?} does not turn sharing off: remove the annotation"
        ))
    } else if value.trim() != value {
        Some(format!(
            "{key} is {:?}, with leading or trailing spaces: only Services with the same spaces can share the address",
            truncate_quoted(value)
        ))
    } else {
        None
    }
}

/// Warns about a namespace list that is invalid or has no effect.
fn namespaces_warning(key: &str, value: &str, has_sharing_key: bool) -> Option<String> {
    if !has_sharing_key {
        return Some(format!("{key} has no effect without {}", keys::ALLOW_SHARED_IP));
    }

    let invalid = value
        .split(',')
        .flat_map(|item| item.trim_matches(' ').split(' '))
        .find(|item| item.is_empty() || !is_namespace_pattern(item))?;
    Some(if invalid.is_empty() {
        let value = truncate_quoted(value);
        format!("{key} is {value:?}: is a name missing between the commas?")
    } else {
        let invalid = truncate_quoted(invalid);
        format!("{key} has {invalid:?}, which is not a valid name for a namespace")
    })
}

fn is_namespace_pattern(name: &str) -> bool {
    let is_plain = name.chars().all(|letter| matches!(letter, 'a'..='z' | '0'..='9' | '-'));
    name == "*" || (is_plain && !name.starts_with('-') && !name.ends_with('-'))
}

/// Whether a value looks like an attempt to turn a feature off.
fn is_falsy(value: &str) -> bool {
    let negatives = ["false", "no", "off", "0", "f", "n", "never", "none", "disabled"];
    negatives.contains(&value.trim().to_lowercase().as_str())
}

#[cfg(test)]
mod tests;
