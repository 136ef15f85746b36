//! Reports the fields and objects of the input that no converter has read. Remarks name fields and never their values,
//! which can be passwords.

use std::collections::{BTreeMap, BTreeSet};

use crds::annotations::{ALLOW_SHARED_IP, FOREIGN_KEYS, SERVICE_GROUP, compatible_key};

use super::draft::{ImportDraft, RemarkSeverity, template_hint};
use super::input::{CUSTOM_KINDS, SourceBalancer};
use super::tracked_field::{FieldContent, FieldReadState, InputField};
use crate::output::render::join_all;

/// The fields that don't affect Service addresses, by kind. An entry such as `a.b` matches every field whose path
/// contains those keys, at any depth. `a.b=x` matches only if the field's value is `x`, and `*=x` matches any field
/// with that value.
const FIELDS_WITHOUT_EFFECT: &[(&str, &[&str])] = &[
    // The Secret's namespace doesn't matter, because the user has to copy the Secret anyway.
    ("BGPPeer", &["passwordSecret.namespace", "keepaliveTime=0s"]),
    ("BFDProfile", &["echoMode=false", "passiveMode=false"]),
    (
        "CiliumBGPClusterConfig",
        &["bgpInstances.name", "peerConfigRef.group", "peerConfigRef.kind"],
    ),
    ("CiliumBGPPeerConfig", &["families.safi=unicast"]),
    ("CiliumBGPPeeringPolicy", &["families.safi=unicast"]),
    ("CiliumBGPNodeConfigOverride", &["bgpInstances.name", "peers.name"]),
    (
        "BGPConfiguration",
        &[
            "*=false",
            "*=0",
            "config.description",
            "global.families=ipv4-unicast",
            "global.families=ipv6-unicast",
            "global.listenPort=179",
            "global.nodeStatus",
            "global.routerIDPool",
            "bfd.port=3784",
            // The converter reads the parts of a policy that apply to some route. Any part that it leaves unread
            // applies to no route, and so has no effect.
            "definedSets",
            "exportPolicy",
            "policyDefinitions.name",
            "statements.name",
            "statements.conditions",
            "actions.asPrepend",
            "actions.community",
            "actions.largeCommunity",
            "actions.localPref",
            "actions.med",
            "actions.routeAction",
        ],
    ),
    (
        "kube-vip",
        &[
            "*=false",
            // The control-plane VIP.
            "address",
            "backend_health_check_interval",
            "cp_detect",
            "cp_namespace",
            "dns_mode",
            "lb_enable",
            "lb_fwdmethod",
            "lb_port",
            "port",
            "vip_address",
            "vip_cidr",
            "vip_ddns",
            "vip_subnet",
            // Elections, and the operation of kube-vip itself.
            "KUBEVIP_NAMESPACE",
            "disable_service_updates",
            "enable_endpoints",
            "enable_node_labeling",
            "health_check_port",
            "iptables_backend",
            "k8s_config_file",
            "kubernetes_addr",
            "prometheus_server",
            "svc_election",
            "svc_leasename",
            "vip_arp",
            "vip_arpRate",
            "vip_interfaceloglobal",
            "vip_leaderelection",
            "vip_leaseannotations",
            "vip_leaseduration",
            "vip_leasename",
            "vip_loglevel",
            "vip_nodename",
            "vip_renewdeadline",
            "vip_retryperiod",
        ],
    ),
];

/// Fields whose loss cannot make a Service unreachable or lift a restriction. Losing any other field is a warning.
const HARMLESS_FIELDS: &[&str] = &[
    // Session timers.
    "bgp_keepalive_interval",
    "connectRetry",
    "connectRetryTimeSeconds",
    "connectTime",
    "keepAliveTimeSeconds",
    "keepalive-time",
    "keepaliveInterval",
    "keepaliveTime",
    "restartTime",
    "restartTimeSeconds",
    // Router IDs.
    "bgp_routerid",
    "bgp_routerinterface",
    "router-id",
    "routerID",
    // BFD options.
    "detectMultiplier",
    "echo-interval",
    "echo-mode",
    "echoInterval",
    "echoMode",
    "minimum-ttl",
    "minimumTtl",
    "passive-mode",
    "passiveMode",
    "receiveInterval",
    "transmitInterval",
];

/// Fields that every object has, and that don't configure anything.
const COMMON_FIELDS: [&str; 18] = [
    "apiVersion",
    "kind",
    "metadata.annotations",
    "metadata.creationTimestamp",
    "metadata.deletionGracePeriodSeconds",
    "metadata.deletionTimestamp",
    "metadata.finalizers",
    "metadata.generateName",
    "metadata.generation",
    "metadata.labels",
    "metadata.managedFields",
    "metadata.name",
    "metadata.namespace",
    "metadata.ownerReferences",
    "metadata.resourceVersion",
    "metadata.selfLink",
    "metadata.uid",
    "status",
];

/// Kinds that report the state of another load balancer, or only install it.
const KINDS_WITHOUT_EFFECT: [&str; 7] = [
    "BGPNodeStatus",
    "CiliumBGPNodeConfig",
    "ConfigurationState",
    "CustomResourceDefinition",
    "MetalLB",
    "ServiceBGPStatus",
    "ServiceL2Status",
];

/// Keys that occur in the values of the other load balancers' charts.
const CHART_KEYS: [(SourceBalancer, &str); 6] = [
    (SourceBalancer::Metallb, "address-pools"),
    (SourceBalancer::Metallb, "ipAddressPools"),
    (SourceBalancer::Metallb, "peer-address"),
    (SourceBalancer::KubeVip, "cidr-global"),
    (SourceBalancer::KubeVip, "range-global"),
    (SourceBalancer::KubeVip, "svc_enable"),
];

/// If a part of an object is entirely unread and has more fields than this, the remark names the part instead of each
/// field.
const MAX_NAMED_FIELDS: usize = 4;

/// Limits the memory that paths use, because each path repeats all of its parents' keys.
const MAX_PATH_BYTES: usize = 200;

/// Fields of one object that were not converted.
#[derive(Default)]
struct UnconvertedFields {
    unread: Vec<String>,
    invalid: Vec<String>,
    /// Whether any unread field is missing from [`HARMLESS_FIELDS`].
    needs_action: bool,
}

impl UnconvertedFields {
    /// Collects the unconverted fields below `field`, and returns whether a converter has touched any part of it.
    ///
    /// `path` is the field's path for messages. `keys` is the same path without list indexes, and with a dot before and
    /// after each key.
    fn collect(&mut self, field: &InputField, path: &str, keys: &str, without_effect: &[&str]) -> bool {
        let display_path = path.strip_prefix("spec.").unwrap_or(path);
        match field.state() {
            FieldReadState::Unread => {}
            FieldReadState::Read => return true,
            FieldReadState::Invalid(expected) => {
                let hint = template_hint(field.peek_text("").unwrap_or_default());
                self.invalid.push(format!("{display_path} must be {expected}{hint}"));
                return true;
            }
        }

        let before = self.unread.len();
        let mut is_touched = false;
        match field.content() {
            FieldContent::Scalar(value) => {
                let mut ignored = without_effect.iter();
                if !value.is_empty() && !ignored.any(|entry| matches_ignored_field(entry, keys, value)) {
                    self.needs_action |= !keys.split('.').any(|key| HARMLESS_FIELDS.contains(&key));
                    self.unread.push(display_path.to_owned());
                }
            }
            FieldContent::List(items) => {
                for (index, item) in items.iter().enumerate() {
                    is_touched |= self.collect(item, &format!("{path}[{index}]"), keys, without_effect);
                }
            }
            FieldContent::Map(fields) => {
                for (key, part) in fields {
                    let path = if path.is_empty() {
                        key.clone()
                    } else {
                        format!("{path}.{key}")
                    };
                    let path = crds::event::truncate(&path, MAX_PATH_BYTES);
                    is_touched |= self.collect(part, &path, &format!("{keys}{key}."), without_effect);
                }
            }
        }

        if !is_touched && !path.is_empty() && self.unread.len() > before + MAX_NAMED_FIELDS {
            self.unread.truncate(before);
            self.unread.push(display_path.to_owned());
        }
        is_touched
    }
}

/// Whether an entry of [`FIELDS_WITHOUT_EFFECT`] matches a field.
fn matches_ignored_field(entry: &str, keys: &str, value: &str) -> bool {
    let (path, only) = entry.split_once('=').unwrap_or((entry, value));
    only.eq_ignore_ascii_case(value) && (path == "*" || keys.contains(&format!(".{path}.")))
}

/// Reports the fields of `settings` that are unread or invalid. `kind` selects the list of fields without effect.
pub(super) fn report_unread_fields(origin: &str, kind: &str, settings: &InputField, draft: &mut ImportDraft) {
    let without_effect = FIELDS_WITHOUT_EFFECT.iter().find(|(entry_kind, _)| *entry_kind == kind);
    let mut unconverted = UnconvertedFields::default();
    unconverted.collect(settings, "", ".", without_effect.map_or(&[], |(_, entries)| entries));
    settings.mark_read();

    if !unconverted.invalid.is_empty() {
        draft.add_failure(origin, format!("cannot be read: {}", unconverted.invalid.join("; ")));
    }
    if !unconverted.unread.is_empty() {
        let severity = RemarkSeverity::warning_if(unconverted.needs_action);
        draft.add_remark(
            severity,
            origin,
            format!("not carried over: {}", unconverted.unread.join(", ")),
        );
    }
}

/// Reports the fields of a Kubernetes object that are unread or invalid.
pub(super) fn report_object(object: &InputField, draft: &mut ImportDraft) {
    for field in COMMON_FIELDS.iter().filter_map(|path| object.get_path(path)) {
        field.mark_read();
    }
    report_unread_fields(&object.title(), object.kind(), object, draft);
}

/// Reports the unread fields in these load balancers' custom resources.
pub(super) fn report_custom_resources(objects: &[InputField], balancers: &[SourceBalancer], draft: &mut ImportDraft) {
    let mut copies: BTreeMap<String, usize> = BTreeMap::new();
    for object in objects {
        if custom_kinds(balancers).any(|(group, kind)| object.is_kind(group, kind)) {
            *copies.entry(object.title()).or_default() += 1;
            report_object(object, draft);
        }
    }

    for (title, count) in copies.into_iter().filter(|(_, count)| *count > 1) {
        let message = format!(
            "the input has {count} different objects of this name, and all are converted. Pass the files of one \
             cluster, or the output of kustomize build"
        );
        draft.add_warning(title, message);
    }
}

/// Reports objects in files that no converter has used, but that look like settings of these load balancers.
pub(super) fn report_other_objects(objects: &[InputField], balancers: &[SourceBalancer], draft: &mut ImportDraft) {
    let annotations: Vec<(&str, &str)> = FOREIGN_KEYS
        .iter()
        .filter(|(_, owner, _)| balancers.iter().any(|balancer| balancer.name() == *owner))
        .map(|(key, _, native_key)| (*key, *native_key))
        .collect();
    let chart_keys: Vec<&str> = CHART_KEYS
        .iter()
        .filter(|(balancer, _)| balancers.contains(balancer))
        .map(|(_, key)| *key)
        .collect();
    let kind_lines: Vec<String> = custom_kinds(balancers)
        .map(|(_, kind)| format!("kind: {kind}"))
        .collect();

    for object in objects.iter().filter(|object| object.state() == FieldReadState::Unread) {
        if KINDS_WITHOUT_EFFECT.contains(&object.kind()) {
            continue;
        }
        if let Some(message) = explain_wrong_type(object, balancers) {
            draft.add_failure(object.title(), message);
            continue;
        }

        let found = annotations.iter().filter(|(key, _)| contains_word(object, key));
        report_embedded_annotations(object, found.copied().collect(), draft);

        let key = chart_keys.iter().copied().find(|key| sets_key(object, key));
        let kind_line = kind_lines.iter().find(|line| contains_word(object, line));
        if let Some(setting) = key.or(kind_line.map(String::as_str)) {
            let message = format!(
                "it contains load balancer settings ({setting}) that are not converted. Import from the cluster, or \
                 pass the output of helm template"
            );
            draft.add_skipped(object.title(), message);
        }
    }
}

/// Reports the annotations that an object such as a Gateway passes on to its Service, each with its equivalent. No
/// equivalent is suggested for an annotation that the allocator reads itself, because the copy would override later
/// edits of the original.
fn report_embedded_annotations(object: &InputField, mut found: Vec<(&str, &str)>, draft: &mut ImportDraft) {
    let is_ignored = |(key, _): &mut (&str, &str)| draft.copies_annotations || compatible_key(key).is_none();
    let ignored = found.extract_if(.., is_ignored);
    let ignored: BTreeSet<String> = ignored.map(|(key, native)| format!("{native} for {key}")).collect();
    if !ignored.is_empty() {
        let message = format!(
            "import converts annotations only on LoadBalancer Services. In this object, add {}. Keep the old \
             annotations until you remove the old load balancer",
            join_all(ignored, ", ")
        );
        draft.add_warning(object.title(), message);
    }

    let mut notes = Vec::new();
    for (key, native_key) in found {
        if native_key == ALLOW_SHARED_IP {
            notes.push(format!(
                "{key} keeps working if the Service has a static IP. Without one, or to share across namespaces, see \
                 docs/migration-reference.md#annotations-that-move-adds"
            ));
        } else if native_key == SERVICE_GROUP {
            let renamed = draft.pools.iter().filter(|pool| pool.group != pool.name);
            let named = renamed.filter(|pool| contains_word(object, &pool.name));
            notes.extend(named.map(|pool| {
                let (name, group) = (&pool.name, &pool.group);
                format!("if {key} names the pool {name}, change it to {group} once the old load balancer is removed")
            }));
        }
    }
    for note in notes {
        draft.add_note(object.title(), note);
    }
}

/// API groups and kinds of the custom resources of these load balancers.
fn custom_kinds(balancers: &[SourceBalancer]) -> impl Iterator<Item = (&'static str, &'static str)> {
    CUSTOM_KINDS
        .iter()
        .filter(|custom| balancers.contains(&custom.balancer))
        .flat_map(|custom| custom.kinds.iter().map(|kind| (custom.group, *kind)))
}

/// Explains why an object is not read, if its `kind` or `apiVersion` looks like a misspelling of a supported one.
fn explain_wrong_type(object: &InputField, balancers: &[SourceBalancer]) -> Option<String> {
    let core = [("", "ConfigMap"), ("", "Service"), ("apps", "DaemonSet")];
    if core.iter().any(|(group, kind)| object.is_kind(group, kind)) {
        return None;
    }

    let version = object.peek_text("apiVersion").unwrap_or_default().to_lowercase();
    let is_similar = |(group, kind): &(&str, &str)| {
        let matches_group = object.api_group().is_empty() || !group.is_empty() && version.trim().starts_with(group);
        matches_group && crate::input::schema::is_misspelling(object.kind(), kind)
    };
    let candidates = custom_kinds(balancers).chain(core).filter(is_similar);
    if let Some((group, kind)) = candidates.min_by_key(|(_, kind)| strsim::levenshtein(kind, object.kind())) {
        let version = if group.is_empty() {
            "v1".to_owned()
        } else {
            format!("{group}/VERSION")
        };
        return Some(format!("it is left out: write kind: {kind} and apiVersion: {version}"));
    }

    // Most kinds of Cilium have nothing to do with load balancing.
    let kind = object.kind();
    let has_known_group = custom_kinds(balancers).any(|(group, _)| group == object.api_group());
    let is_relevant =
        object.api_group() != "cilium.io" || kind.is_empty() || kind.contains("BGP") || kind.contains("L2");
    (has_known_group && is_relevant).then(|| "it is left out: import does not know this kind".to_owned())
}

/// Whether a key or a value contains `word`. `kind: X` also matches an embedded object of that kind.
fn contains_word(field: &InputField, word: &str) -> bool {
    match field.content() {
        FieldContent::Scalar(text) => text.contains(word),
        FieldContent::List(items) => items.iter().any(|item| contains_word(item, word)),
        FieldContent::Map(fields) => {
            let is_embedded = word.strip_prefix("kind: ") == Some(field.kind()) && fields.contains_key("spec");
            is_embedded || fields.contains_key(word) || fields.values().any(|part| contains_word(part, word))
        }
    }
}

/// Whether an object sets `key` at any depth. The names of files and objects often contain the same words, and don't
/// count.
fn sets_key(field: &InputField, key: &str) -> bool {
    match field.content() {
        FieldContent::Scalar(text) => text_sets_key(text, key),
        FieldContent::List(items) => items.iter().any(|item| sets_key(item, key)),
        FieldContent::Map(fields) => {
            // Match a name/value pair, such as an environment variable or a Helm parameter in Argo CD.
            let has_value = fields.contains_key("value") || fields.contains_key("valueFrom");
            let is_variable = has_value && field.peek_text("name").is_some_and(|name| name.contains(key));
            is_variable || fields.contains_key(key) || fields.values().any(|part| sets_key(part, key))
        }
    }
}

/// Whether embedded YAML or JSON, an assignment or a JSON patch sets `key`.
fn text_sets_key(text: &str, key: &str) -> bool {
    let is_patched = ["/spec/", "/data/"]
        .iter()
        .any(|parent| text.contains(&format!("{parent}{key}")));
    let mut suffixes = text.split(key).skip(1);
    is_patched || suffixes.any(|suffix| suffix.trim_start_matches(['"', '\'', ' ']).starts_with([':', '=', '[']))
}
