//! Looks for reasons why a Service might fail, using only the objects in its namespace: events, Pods, network policies
//! and the Service itself.
//!
//! `explain` shows these hints to users who aren't allowed to read the traffic counters. Without the counters, it is
//! unknown whether clients really fail, so a hint only names a possible cause.

use std::collections::BTreeSet;

use crds::ServiceKey;
use crds::event::{ALLOCATOR, LBNODEAGENT, Reason};
use crds::record::ServiceRecord;
use crds::service::ingress;
use crds::source_ranges::SourceRanges;
use decisions::allocation::report::lint::lint_annotations;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Container, Pod, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::ResourceExt;

use crate::cluster::network_policies::PolicyNamespace;
use crate::cluster::snapshot::without_group_references;
use crate::commands::events::last_observed;
use crate::output::render::join_first;
use crate::output::search::contains_term;
use crate::view::ClusterView;
use crate::view::verdict::Health;

const MAX_LISTED_ITEMS: usize = 4;

/// For these allocator warnings, the Service's conditions say whether they still apply.
const REASONS_WITH_CONDITION: [Reason; 6] = [
    Reason::AddressConflict,
    Reason::AllocationFailed,
    Reason::AllocationIncomplete,
    Reason::NotAnnounced,
    Reason::ReleaseFailed,
    Reason::StatusOverwritten,
];

#[derive(Debug)]
pub(super) struct Hint {
    /// The health that this hint implies. It is `Unknown` if the setting could be intentional.
    pub(super) health: Health,
    /// Text that completes the sentence "The Service has an address, but …".
    pub(super) observed: String,
    pub(super) next_step: String,
}

/// Collects the hints for a Service, with the most likely cause first.
pub(super) fn collect_hints(view: &ClusterView<'_>, key: &ServiceKey, service: &Service) -> Vec<Hint> {
    let cluster = view.cluster;
    let pods = cluster.selected_pods.get(key).map_or(&[][..], Vec::as_slice);
    let mut hints = check_warnings(view, service);
    if let Some(spec) = cluster.full_specs.get(key) {
        let mut namespaces = cluster.policy_namespaces.iter();
        hints.extend(check_declared_ports(spec, pods));
        hints.extend(namespaces.find_map(|namespace| check_policies(namespace, spec, pods)));
        hints.extend(check_source_ranges(spec));
    }
    hints.extend(check_annotated_ranges(service));
    hints.sort_by_key(|hint| std::cmp::Reverse(hint.health));
    hints
}

/// Returns a hint for the latest warning event of each reason, if that warning still applies.
fn check_warnings(view: &ClusterView<'_>, service: &Service) -> Vec<Hint> {
    let mut events: Vec<&Event> = view.cluster.events.iter().filter(|it| is_about(it, service)).collect();
    events.sort_by_key(|event| std::cmp::Reverse(last_observed(event)));

    let mut hints = Vec::new();
    let mut later_reasons = BTreeSet::new();
    for event in events {
        let mut reasons = Reason::ALL.iter().copied();
        let Some(reason) = reasons.find(|reason| event.reason.as_deref() == Some(reason.name())) else {
            continue;
        };
        let is_warning = event.type_.as_deref() == Some("Warning");
        if is_warning && !later_reasons.contains(&reason) && still_applies(event, reason, &later_reasons, service) {
            let age = last_observed(event).map(|time| format!(" {} ago", view.age_text(time)));
            let is_about_settings = matches!(reason, Reason::AnnotationIgnored | Reason::AddressKept);
            hints.push(Hint {
                health: if is_about_settings {
                    Health::Unknown
                } else {
                    Health::Degraded
                },
                observed: format!("it got the warning {}{}", reason.name(), age.unwrap_or_default()),
                next_step: event.note.clone().unwrap_or_default(),
            });
        }
        later_reasons.insert(reason);
    }
    hints
}

/// Whether an event is about this Service. Events outlive their object, so they may be about an earlier Service with
/// the same name.
fn is_about(event: &Event, service: &Service) -> bool {
    let metadata = &service.metadata;
    let is_ours = matches!(event.reporting_controller.as_deref(), Some(ALLOCATOR | LBNODEAGENT));
    is_ours
        && event
            .regarding
            .as_ref()
            .is_some_and(|object| object.name == metadata.name && (object.uid.is_none() || object.uid == metadata.uid))
}

fn still_applies(warning: &Event, reason: Reason, later_reasons: &BTreeSet<Reason>, service: &Service) -> bool {
    let is_followed_by = |reason| later_reasons.contains(&reason);
    let message = warning.note.as_deref().unwrap_or_default();
    let names_vip = ingress(service)
        .iter()
        .any(|ip| contains_term(message, &ip.to_string()));
    let is_from_allocator = warning.reporting_controller.as_deref() == Some(ALLOCATOR);

    match reason {
        Reason::AnnotationIgnored => lint_annotations(&without_group_references(service)).is_some(),
        _ if is_from_allocator && REASONS_WITH_CONDITION.contains(&reason) => false,
        Reason::AddressConflict | Reason::AddressInUse | Reason::AnnouncementFailed => {
            names_vip && !is_followed_by(Reason::AnnouncingLocal)
        }
        // No event marks a recovery that happens while no allocator is running.
        Reason::NotAdvertised if is_from_allocator => ServiceRecord::read(service)
            .announced()
            .is_none_or(|condition| condition.reason != "Announced"),
        Reason::NotAdvertised => !is_followed_by(Reason::Advertised),
        _ => !is_followed_by(Reason::AddressAssigned),
    }
}

/// Finds a numeric `targetPort` that no Pod declares, although the Pods declare other ports.
fn check_declared_ports(spec: &ServiceSpec, pods: &[Pod]) -> Option<Hint> {
    let pod_specs = pods.iter().filter_map(|pod| pod.spec.as_ref());
    let containers = pod_specs.clone().flat_map(|spec| &spec.containers);
    let sidecars = pod_specs.flat_map(|spec| spec.init_containers.iter().flatten());
    let declared: BTreeSet<String> = containers.clone().chain(sidecars).flat_map(declared_ports).collect();

    let targets = spec.ports.iter().flatten().filter_map(numeric_target);
    let missing: BTreeSet<String> = targets.filter(|target| !declared.contains(target)).collect();
    if declared.is_empty() || missing.is_empty() {
        return None;
    }

    // Declaring ports is optional, so a container that declares none may still listen on the target port.
    let is_complete = containers.clone().all(|it| declared_ports(it).next().is_some());
    let (missing, declared) = (list(missing), list(declared));
    Some(Hint {
        health: if is_complete { Health::Degraded } else { Health::Unknown },
        observed: format!("its Pods don't declare the targetPort {missing}"),
        next_step: format!("Check that the Pods listen there, or correct the targetPort. They declare {declared}"),
    })
}

fn declared_ports(container: &Container) -> impl Iterator<Item = String> {
    let ports = container.ports.iter().flatten();
    ports.map(|port| describe_port(port.container_port, port.protocol.as_deref()))
}

fn numeric_target(port: &ServicePort) -> Option<String> {
    match port.target_port {
        Some(IntOrString::String(_)) => None,
        Some(IntOrString::Int(number)) => Some(describe_port(number, port.protocol.as_deref())),
        None => Some(describe_port(port.port, port.protocol.as_deref())),
    }
}

/// Finds a port that the Pods' network policies close to some or all clients outside the cluster.
fn check_policies(namespace: &PolicyNamespace, spec: &ServiceSpec, pods: &[Pod]) -> Option<Hint> {
    let labels: BTreeSet<_> = pods.iter().map(ResourceExt::labels).collect();
    let mut hints = Vec::new();
    for pod in labels {
        let policies = list(namespace.ingress_policies(pod).map(ResourceExt::name_any));
        for port in spec.ports.iter().flatten().filter(|_| !policies.is_empty()) {
            let Some(admitted) = namespace.admitted_networks(pod, port) else {
                continue;
            };
            let networks: BTreeSet<IpNet> = admitted.into_iter().map(|(_, network)| network).collect();
            let (health, clients) = match networks.first() {
                _ if networks.iter().any(|network| network.prefix_len() == 0) => continue,
                Some(_) => (Health::Unknown, format!("only {}", list(networks))),
                None => (Health::Degraded, "no client outside the cluster".to_owned()),
            };
            let port = describe_port(port.port, port.protocol.as_deref());
            hints.push(Hint {
                health,
                observed: format!("NetworkPolicy {policies} admits {clients} to port {port}"),
                next_step: "If clients time out, allow their networks and the nodes' with an ipBlock".to_owned(),
            });
        }
    }
    hints.into_iter().min_by_key(|hint| std::cmp::Reverse(hint.health))
}

const CHECK_CLIENT_ADDRESS: &str =
    "If a client times out, check that its address, after any NAT, is in one of these ranges";

fn check_source_ranges(spec: &ServiceSpec) -> Option<Hint> {
    let ranges = spec.load_balancer_source_ranges.as_deref()?;
    let is_open = ranges.iter().all(|range| range.trim().ends_with("/0"));
    (!is_open).then(|| Hint {
        health: Health::Unknown,
        observed: format!("loadBalancerSourceRanges admits only {}", list(ranges)),
        next_step: CHECK_CLIENT_ADDRESS.to_owned(),
    })
}

fn check_annotated_ranges(service: &Service) -> Option<Hint> {
    let ranges = SourceRanges::from_annotation(service)?;
    let is_open = !ranges.networks.is_empty() && ranges.networks.iter().all(|network| network.prefix_len() == 0);
    (!is_open).then(|| Hint {
        health: Health::Unknown,
        observed: format!(
            "the source ranges annotation asks for only {}",
            ranges.describe_clients()
        ),
        next_step: CHECK_CLIENT_ADDRESS.to_owned(),
    })
}

fn describe_port(number: i32, protocol: Option<&str>) -> String {
    format!("{number}/{}", protocol.unwrap_or("TCP"))
}

fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    join_first(items, MAX_LISTED_ITEMS, ", ")
}
