//! Computes the annotations with which Bellwether takes over Services and their addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clap::ValueEnum;
use crds::annotations::{self, BRAND, FOREIGN_KEYS, KEY_PREFIX};
use crds::record::ServiceRecord;
use crds::service::{annotation, ingress, is_load_balancer, is_traffic_local};
use crds::servicegroup::Group;
use crds::{ServiceKey, class};
use decisions::allocation::report::lint;
use k8s_openapi::api::core::v1::Service;
use serde::Serialize;
use serde_json::Value;

use super::draft::{DEFAULT_GROUP, ForeignPool, ImportDraft, PoolMode, find_pool, template_hint};
use super::input::{ExistingObjects, ImportOptions, SourceBalancer, schema_errors};
use super::required_annotations::{compatible_annotation, displaced_address, retain_required};
use super::shared_addresses::connected_addresses;
use super::tracked_field::InputField;
use crate::output::render::{AnnotationMap, join_all};

/// Prefixes of the annotations of other load balancers.
const FOREIGN_PREFIXES: [&str; 5] = [
    "metallb.io/",
    "metallb.universe.tf/",
    "kube-vip.io/",
    "lbipam.cilium.io/",
    "io.cilium/lb-ipam-",
];
/// Annotations that other load balancers write for themselves. They need no conversion.
const FOREIGN_STATUS_ANNOTATIONS: [&str; 4] = ["ip-allocated-from-pool", "vipHost", "requestedIP", "announced"];

/// Computes the annotations for the Services of these load balancers.
pub(super) fn annotate_services<'a>(
    objects: impl Iterator<Item = (&'a InputField, &'a Value)>,
    draft: &mut ImportDraft,
    existing: &ExistingObjects,
    options: &ImportOptions,
) -> Vec<ServiceAnnotations> {
    let mut services: Vec<Service> = Vec::new();
    for (field, object) in objects {
        match serde_json::from_value(object.clone()) {
            Ok(service) if is_load_balancer(&service) => services.push(service),
            Err(error) if field.peek_text("spec.type") == Some("LoadBalancer") => {
                let cause = schema_errors(object).unwrap_or_else(|| error.to_string());
                let message = format!("it is left out, because it cannot be parsed: {cause}");
                draft.add_failure(field.title(), message);
            }
            _ => continue,
        }
        field.mark_read();
    }

    let users = address_users(&services, draft.shares_by_request);
    let mut converted = Vec::new();
    for service in services
        .iter()
        .filter(|service| ServiceRecord::read(service).granted().is_none())
    {
        report_node_ips(service, existing, draft);
        converted.push((service, convert_annotations(service, draft, existing, options, &users)));
    }
    if !draft.is_for_move {
        withhold_partial_handovers(&mut converted, &services, existing, draft);
    }

    let mut annotated = Vec::new();
    for (service, annotations) in converted {
        if annotations.is_empty() {
            continue;
        }
        let metadata = &service.metadata;
        if metadata.namespace.is_none() {
            let message = "its manifest has no namespace, so its command uses your current context's namespace. Add \
                           --namespace, or pass the output of kustomize build";
            draft.add_warning(service_title(service), message);
        }
        annotated.push(ServiceAnnotations {
            namespace: metadata.namespace.clone(),
            name: metadata.name.clone().unwrap_or_default(),
            annotations,
            shares_address: !sharing_partners(service, &users, draft.shares_by_request).is_empty(),
        });
    }
    annotated.sort_by(|a, b| (&a.namespace, &a.name).cmp(&(&b.namespace, &b.name)));
    annotated
}

/// Leaves out the Services that share an address with one that stays with the other load balancer.
fn withhold_partial_handovers(
    converted: &mut [(&Service, AnnotationMap)],
    services: &[Service],
    existing: &ExistingObjects,
    draft: &mut ImportDraft,
) {
    let is_handed_over = |service: &Service, added: &AnnotationMap| {
        added.contains_key(annotations::ALLOCATED_BY) || annotation(service, annotations::ALLOCATED_BY) == Some(BRAND)
    };
    let staying = converted
        .iter()
        .filter(|(service, added)| !is_handed_over(service, added));
    let blocked = staying.flat_map(|(service, _)| ingress(service));
    let blocked = connected_addresses(blocked, services, &existing.node_ips);

    for (service, added) in converted {
        let shared = ingress(service).into_iter().find(|ip| blocked.contains(ip));
        if let Some(ip) = shared
            && added.contains_key(annotations::ALLOCATED_BY)
        {
            added.clear();
            let message = format!(
                "it is left out, because it shares {ip} with a Service that annotations cannot move. Run kubectl \
                 purelb move, which moves them together"
            );
            draft.add_warning(service_title(service), message);
        }
    }
}

/// Returns a Service's name in the form that remarks use.
fn service_title(service: &Service) -> String {
    match &service.metadata.namespace {
        Some(_) => format!("Service {}", ServiceKey::of(service)),
        None => format!("Service {}", service.metadata.name.as_deref().unwrap_or_default()),
    }
}

/// The value of this load balancer's first annotation that corresponds to `native_key`.
fn foreign_annotation<'a>(service: &'a Service, balancer: SourceBalancer, native_key: &str) -> Option<&'a String> {
    FOREIGN_KEYS
        .iter()
        .filter(|(_, owner, meaning)| *owner == balancer.name() && *meaning == native_key)
        .find_map(|(key, ..)| service.metadata.annotations.as_ref()?.get(*key))
}

/// The addresses that a Service requests by annotations of other load balancers, or by `spec.loadBalancerIP`.
fn requested_addresses(service: &Service) -> Vec<IpAddr> {
    let annotated = SourceBalancer::value_variants()
        .iter()
        .copied()
        .find_map(|balancer| foreign_annotation(service, balancer, annotations::ADDRESSES));
    let annotated = annotated.filter(|_| !has_overridden_static_ip(service));
    let text = annotated.or_else(|| service.spec.as_ref()?.load_balancer_ip.as_ref());
    let ips = text
        .into_iter()
        .flat_map(|text| text.split(','))
        .filter_map(|ip| ip.trim().parse::<IpAddr>().ok());
    ips.filter(|ip| !ip.is_unspecified()).collect()
}

/// Whether the Service has a static IP annotation that the allocator reads, and `spec.loadBalancerIP` has another
/// address. The field then takes precedence.
fn has_overridden_static_ip(service: &Service) -> bool {
    let annotated = annotations::compatible_keys(annotations::ADDRESSES).find_map(|key| annotation(service, key));
    let field = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref());
    let both = annotated.zip(field.filter(|field| !field.is_empty()));
    both.is_some_and(|(annotated, field)| annotated.split(',').all(|ip| ip.trim() != field))
}

/// The reason why a Service may share an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum SharingBasis<'a> {
    /// The Service already has the address.
    Assigned,
    /// The Service has this MetalLB sharing key.
    Key(&'a str),
    /// kube-vip lets all Services share that request the same address.
    Request,
}

/// Two Services share an address if both have it on the same basis.
type SharedAddress<'a> = (IpAddr, SharingBasis<'a>);

/// Returns the addresses that a Service may share. A Service without addresses, such as one in a file, may share those
/// that it requests.
///
/// Namespaces play no part, because MetalLB and kube-vip share across them. Cilium's keys aren't used here, because
/// Cilium has a separate annotation for sharing across namespaces.
fn shared_addresses(service: &Service, shares_by_request: bool) -> Vec<SharedAddress<'_>> {
    let assigned = ingress(service);
    let mut shared: Vec<SharedAddress<'_>> = assigned.iter().map(|ip| (*ip, SharingBasis::Assigned)).collect();

    let is_kube_vip =
        shares_by_request || foreign_annotation(service, SourceBalancer::KubeVip, annotations::ADDRESSES).is_some();
    let basis = match foreign_annotation(service, SourceBalancer::Metallb, annotations::ALLOW_SHARED_IP) {
        Some(key) => SharingBasis::Key(key),
        None if is_kube_vip => SharingBasis::Request,
        None => return shared,
    };

    let used = if assigned.is_empty() {
        requested_addresses(service)
    } else {
        assigned
    };
    shared.extend(used.into_iter().map(|ip| (ip, basis)));
    shared
}

/// The Services that use each address.
type AddressUsers<'a> = BTreeMap<SharedAddress<'a>, BTreeSet<ServiceKey>>;

fn address_users(services: &[Service], shares_by_request: bool) -> AddressUsers<'_> {
    let mut users = AddressUsers::new();
    for service in services {
        for address in shared_addresses(service, shares_by_request) {
            users.entry(address).or_default().insert(ServiceKey::of(service));
        }
    }
    users
}

/// Reports node IPs that a Service requests, or that it got from a pool. `ServiceLB`'s Services aren't reported,
/// because their node IPs are neither requested nor from a pool.
fn report_node_ips(service: &Service, existing: &ExistingObjects, draft: &mut ImportDraft) {
    let mut ips = ingress(service);
    ips.retain(|ip| find_pool(&draft.pools, *ip).is_some());
    ips.extend(requested_addresses(service));

    if let Some(ip) = ips.iter().find(|ip| existing.node_ips.contains(ip)) {
        let message = format!(
            "{ip} is a node's own IP, which Bellwether never assigns. The Service needs a different address, from a \
             ServiceGroup with unused ones. If you have none, keep the old load balancer for this Service"
        );
        draft.add_warning(service_title(service), message);
    }
}

/// Reports the addresses that a pending Service requests but that no group contains.
fn report_missing_group(service: &Service, existing: &ExistingObjects, draft: &mut ImportDraft) {
    let groups: Vec<Group> = existing
        .groups
        .iter()
        .filter_map(|group| group.spec.parse().ok())
        .collect();
    for ip in requested_addresses(service) {
        let is_known = groups.iter().flat_map(Group::pools).any(|pool| pool.range.contains(ip));
        if find_pool(&draft.pools, ip).is_none() && !is_known {
            let message = format!(
                "it requests {ip}, which is in none of these pools. Add the address to a ServiceGroup, or the Service \
                 will stay pending"
            );
            draft.add_warning(service_title(service), message);
        }
    }
}

fn convert_annotations(
    service: &Service,
    draft: &mut ImportDraft,
    existing: &ExistingObjects,
    options: &ImportOptions,
    users: &AddressUsers<'_>,
) -> AnnotationMap {
    let key = ServiceKey::of(service);
    let object = service_title(service);
    let current_ips = ingress(service);

    let mut desired = convert_requests(service, options.selected_balancers(), draft);
    if !draft.is_for_move && class::is_ignored_by_agents(service, &options.namespace) {
        if !desired.is_empty() || current_ips.iter().any(|ip| find_pool(&draft.pools, *ip).is_some()) {
            report_foreign_class(service, draft);
        }
        return BTreeMap::new();
    }

    if !current_ips.is_empty() && current_ips.iter().all(|ip| existing.node_ips.contains(ip)) {
        // Services on node IPs need no remark here, because K3s' servicelb gets one remark for all of them.
        return BTreeMap::new();
    }

    let pools = current_ips.iter().filter_map(|ip| find_pool(&draft.pools, *ip));
    let groups: Vec<(String, PoolMode)> = pools.map(|pool| (pool.group.clone(), pool.mode)).collect();
    let all_in_pools = !current_ips.is_empty() && groups.len() == current_ips.len();
    let outside = current_ips.iter().filter(|ip| find_pool(&draft.pools, **ip).is_none());
    let outside = join_all(outside, " and ");
    if !outside.is_empty() && (!desired.is_empty() || !groups.is_empty()) {
        let message = format!(
            "it has {outside}, which is in none of these pools, so Bellwether ignores the Service. Add a range with \
             this address, and import again"
        );
        draft.add_warning(&object, message);
    }

    let own_request = annotation(service, annotations::ADDRESSES).unwrap_or_default();
    if let Some(ip) = displaced_address(service, own_request).filter(|_| all_in_pools && !draft.is_for_move) {
        let message = format!(
            "it is left out, because {} would replace its address {ip}. Correct or remove that annotation",
            annotations::ADDRESSES
        );
        draft.add_warning(&object, message);
        return BTreeMap::new();
    }

    // For `move`, hand the Service over even if no pool contains its addresses, because the other load balancer's pools
    // may already have been deleted.
    let is_handed_over = all_in_pools || (draft.is_for_move && !current_ips.is_empty());
    if is_handed_over {
        desired.insert(annotations::ALLOCATED_BY, BRAND.to_owned());
        if let Some(names) = group_annotation_value(&groups, &key, &draft.pools) {
            desired.entry(annotations::SERVICE_GROUP).or_insert(names);
        }
        pin_current_addresses(service, options, draft, &mut desired);
        if groups.iter().any(|(_, mode)| *mode == PoolMode::Local) && is_traffic_local(service) {
            desired.insert(annotations::ALLOW_LOCAL, String::new());
        }
    } else if service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref()) == Some("0.0.0.0") {
        let message = "spec.loadBalancerIP 0.0.0.0 requests an address from DHCP, which Bellwether does not support. \
                       Remove the field when the Service can change its address";
        draft.add_warning(&object, message);
    }

    if current_ips.is_empty() && (!desired.is_empty() || !draft.pools.is_empty()) {
        report_missing_group(service, existing, draft);
    }
    if is_handed_over || current_ips.is_empty() && (!desired.is_empty() || draft.shares_by_request) {
        preserve_sharing(service, users, draft.shares_by_request, &mut desired);
    }

    if !draft.copies_annotations {
        retain_required(&mut desired, service, &requested_addresses(service), &draft.pools);
    }
    desired.retain(|key, value| {
        annotation(service, key).is_none_or(|current| *key == annotations::ALLOCATED_BY && current != value)
    });

    if let Some(message) = validate_annotations(service, &desired, draft.copies_annotations) {
        draft.add_warning(&object, message);
    }
    desired
}

fn report_foreign_class(service: &Service, draft: &mut ImportDraft) {
    let key = ServiceKey::of(service);
    let name = if key.namespace.is_empty() {
        key.name.to_string()
    } else {
        key.to_string()
    };

    let mut pools = ingress(service)
        .into_iter()
        .filter_map(|ip| find_pool(&draft.pools, ip));
    let advice = if pools.any(|pool| pool.mode != PoolMode::Local) {
        format!(
            "Add the class to the chart's loadBalancerClasses before you run kubectl purelb move {name}. Otherwise \
             move replaces the class, and the other load balancer withdraws the BGP route"
        )
    } else {
        format!(
            "kubectl purelb move {name} replaces the class and keeps the address. To keep the class, add it to the \
             chart's loadBalancerClasses"
        )
    };

    let class = class::of(service).unwrap_or_default();
    let message =
        format!("its loadBalancerClass {class} belongs to another load balancer and cannot be edited. {advice}");
    draft.add_warning(service_title(service), message);
}

/// Replaces the converted request with the Service's current addresses.
fn pin_current_addresses(
    service: &Service,
    options: &ImportOptions,
    draft: &mut ImportDraft,
    desired: &mut AnnotationMap,
) {
    let current_ips = ingress(service);
    let ips = join_all(&current_ips, ",");
    let is_held = |text: &str| text.parse().is_ok_and(|ip| current_ips.contains(&ip));

    let requested = desired.remove(annotations::ADDRESSES);
    let is_met = requested.as_ref().is_some_and(|text| text.split(',').all(is_held));
    if let Some(other) = requested.filter(|_| !is_met) {
        let message = format!(
            "it requests {other} but has {ips}, which it keeps. To move it, request another address afterwards"
        );
        draft.add_warning(service_title(service), message);
    }
    if is_met || !options.skips_pinning {
        desired.insert(annotations::ADDRESSES, ips);
    }
}

/// Returns the annotation value that names these groups, or `None` if the Service gets its group without an annotation.
fn group_annotation_value(groups: &[(String, PoolMode)], key: &ServiceKey, pools: &[ForeignPool]) -> Option<String> {
    let is_implicit = |group: &str| {
        let mut group_pools = pools
            .iter()
            .filter(|pool| pool.group == group && !pool.is_only_on_request());
        group == DEFAULT_GROUP || group_pools.any(|pool| pool.namespaces.contains(key.namespace.as_str()))
    };
    let mut names: Vec<&str> = groups.iter().map(|(group, _)| group.as_str()).collect();
    names.dedup();
    (names.len() > 1 || !names.iter().copied().all(is_implicit)).then(|| names.join(","))
}

/// Checks the resulting annotations with the allocator's parser.
fn validate_annotations(service: &Service, added: &AnnotationMap, copies_annotations: bool) -> Option<String> {
    let mut after = service.clone();
    let annotations = after.metadata.annotations.get_or_insert_default();
    annotations.retain(|key, _| key.starts_with(KEY_PREFIX));

    // Include the sharing settings that the allocator will read from the other load balancer's annotations.
    if !copies_annotations {
        for key in [annotations::ALLOW_SHARED_IP, annotations::ALLOW_SHARED_IP_NAMESPACES] {
            if let Some(value) = compatible_annotation(service, key) {
                annotations.entry(key.to_owned()).or_insert_with(|| value.to_owned());
            }
        }
    }
    annotations.extend(added.iter().map(|(key, value)| ((*key).to_owned(), value.clone())));
    Some(lint::lint_annotations(&after)?.message)
}

/// Converts the requests in a Service's annotations.
fn convert_requests(service: &Service, balancers: &[SourceBalancer], draft: &mut ImportDraft) -> AnnotationMap {
    let object = &service_title(service);
    let mut desired = BTreeMap::new();
    for (key, value) in service.metadata.annotations.iter().flatten() {
        if !FOREIGN_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
            continue;
        }

        let Some((_, owner, native_key)) = FOREIGN_KEYS.iter().find(|(foreign, ..)| foreign == key) else {
            if !FOREIGN_STATUS_ANNOTATIONS.iter().any(|written| key.ends_with(written)) {
                draft.add_warning(object, format!("{key} has no equivalent in Bellwether"));
            }
            continue;
        };
        if !balancers.iter().any(|balancer| balancer.name() == *owner) {
            continue;
        }

        let first = balancers
            .iter()
            .find_map(|balancer| foreign_annotation(service, *balancer, native_key));
        if first != Some(value) {
            let message = format!("{key} is left out: another annotation has a different value for {native_key}");
            draft.add_warning(object, message);
            continue;
        }

        match *native_key {
            annotations::ADDRESSES if has_overridden_static_ip(service) => {
                draft.add_warning(
                    object,
                    format!("{key} is left out: spec.loadBalancerIP takes precedence"),
                );
            }
            // The Service names a group in Bellwether's annotation, so don't copy its static IP. The allocator reads
            // the original annotation, but ignores it if the address is outside that group. A `purelb.io/addresses`
            // copy would instead override the group.
            annotations::ADDRESSES
                if annotations::compatible_key(key).is_some()
                    && annotation(service, annotations::SERVICE_GROUP).is_some() => {}
            annotations::ADDRESSES => {
                let ips: Vec<&str> = value.split(',').map(str::trim).filter(|ip| !ip.is_empty()).collect();
                if ips.contains(&"0.0.0.0") {
                    let message = format!(
                        "{key} requests an address from DHCP, which Bellwether does not support: the Service gets an \
                         address of its group"
                    );
                    draft.add_warning(object, message);
                } else if ips.iter().all(|ip| ip.parse::<IpAddr>().is_ok()) {
                    desired.insert(*native_key, ips.join(","));
                } else {
                    let message = format!("{key} is not a list of addresses: {value}{}", template_hint(value));
                    draft.add_warning(object, message);
                }
            }
            annotations::SERVICE_GROUP => {
                let pool = draft.pools.iter().find(|pool| pool.name == value.trim());
                if let Some(pool) = pool {
                    desired.insert(*native_key, pool.group.clone());
                } else {
                    draft.add_warning(object, format!("{key} names the pool {value}, which does not exist"));
                }
            }
            native_key if native_key.starts_with(KEY_PREFIX) => _ = desired.insert(native_key, value.clone()),
            native_key => draft.add_warning(object, format!("{key} is {value}. In Bellwether, use {native_key}")),
        }
    }
    desired
}

/// The other Services that have or request one of this Service's addresses.
fn sharing_partners(service: &Service, users: &AddressUsers<'_>, shares_by_request: bool) -> BTreeSet<ServiceKey> {
    let key = ServiceKey::of(service);
    let addresses = shared_addresses(service, shares_by_request);
    let all = addresses.iter().filter_map(|address| users.get(address)).flatten();
    all.filter(|other| **other != key).cloned().collect()
}

/// Adds the annotations that let Services keep sharing an address.
fn preserve_sharing(service: &Service, users: &AddressUsers<'_>, shares_by_request: bool, desired: &mut AnnotationMap) {
    let key = ServiceKey::of(service);
    let addresses = shared_addresses(service, shares_by_request);
    let others = sharing_partners(service, users, shares_by_request);
    let Some((ip, _)) = addresses.first().filter(|_| !others.is_empty()) else {
        return;
    };

    // kube-vip doesn't require a sharing key, so generate one if the Service has none.
    desired
        .entry(annotations::ALLOW_SHARED_IP)
        .or_insert_with(|| format!("shared-{ip}"));

    let other_namespaces: BTreeSet<&str> = others
        .iter()
        .map(|other| other.namespace.as_str())
        .filter(|namespace| *namespace != key.namespace && !namespace.is_empty())
        .collect();
    if !other_namespaces.is_empty() {
        let names = join_all(other_namespaces, ",");
        desired.entry(annotations::ALLOW_SHARED_IP_NAMESPACES).or_insert(names);
    }
}

/// The annotations that an import adds to one Service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServiceAnnotations {
    /// The Service's namespace, unless its file omits it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub namespace: Option<String>,
    pub name: String,
    /// Annotations to add.
    pub annotations: AnnotationMap,
    /// Whether other Services use one of this Service's addresses.
    #[serde(skip)]
    pub shares_address: bool,
}
