//! Findings about source ranges that kube-proxy alone wouldn't enforce: those that leave out an IP family, and those
//! in the older annotation.

use crds::service::{ingress, is_load_balancer};
use crds::source_ranges::{
    self, LEGACY_ANNOTATION, RangeOrigin, SourceRanges, closed_family, closed_vip_message, how_to_admit_clients,
    range_origin,
};
use crds::{Family, ServiceKey};
use k8s_openapi::api::core::v1::Service;

use crate::finding::codes::{PLB118, PLB124, PLB403, PLB453, PLB454, PLB455};
use crate::finding::model::Finding;
use crate::output::render::join_first;
use crate::view::{AssignedVip, ClusterView, ServiceView};

/// Reports a VIP if the Service has source ranges, but none in the VIP's IP family. The finding says whether external
/// clients are refused as a result.
pub(crate) fn check_vip(
    view: &ClusterView<'_>,
    key: &ServiceKey,
    service: &Service,
    vip: &AssignedVip,
) -> Option<Finding> {
    if closed_family(service)? != Family::of(vip.ip) {
        return None;
    }

    // All agents must enforce the ranges, because the VIP can move to any node that can announce it.
    let is_enforced =
        !has_other_proxy(view, key) && (is_closed_by_cilium(view, service) || do_agents_enforce(view) == Some(true));
    let code = if is_enforced { PLB453 } else { PLB454 };
    Some(code.finding(key, closed_vip_message(vip.ip, range_origin(service)?, is_enforced)))
}

/// Reports a Service whose ranges didn't fit into a node's port filter, which all Services share.
pub(crate) fn check_truncation(view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> Option<Finding> {
    let origin = range_origin(managed.service)?;
    managed.vips.iter().find_map(|vip| {
        let ip = vip.ip.to_string();
        let full = view
            .agent_reports()
            .filter(|(_, status)| status.truncated_source_ranges.contains(&ip));
        let nodes = join_first(full.map(|(name, _)| name), 4, ", ");
        (!nodes.is_empty())
            .then(|| PLB455.finding(key, source_ranges::truncated_ranges_message(&nodes, vip.ip, origin)))
    })
}

/// Reports a Service that relies on the annotation, if the port filter may not see its traffic.
pub(crate) fn check_annotation(view: &ClusterView<'_>, key: &ServiceKey, service: &Service) -> Option<Finding> {
    restricting_annotation(service)?;
    let is_bypassed = has_ebpf_proxy(view) || has_other_proxy(view, key) || do_agents_enforce(view) == Some(false);
    is_bypassed.then(|| PLB403.finding(key, source_ranges::unenforced_annotation_warning()))
}

/// Unlike kube-proxy, Cilium applies the field's ranges to both IP families.
fn is_closed_by_cilium(view: &ClusterView<'_>, service: &Service) -> bool {
    has_ebpf_proxy(view) && range_origin(service) == Some(RangeOrigin::Field)
}

fn has_other_proxy(view: &ClusterView<'_>, key: &ServiceKey) -> bool {
    view.announced_service(key).is_some_and(|it| it.has_other_proxy)
}

fn has_ebpf_proxy(view: &ClusterView<'_>) -> bool {
    view.cluster.network_plugins.cilium_mode.is_some()
}

/// Whether all agents that can announce VIPs enforce source ranges, or `None` if there is no such agent.
fn do_agents_enforce(view: &ClusterView<'_>) -> Option<bool> {
    let configured = view.active_agents().filter(|(_, agent)| agent.config.is_some());
    let mut active = configured.filter_map(|(_, agent)| agent.status).peekable();
    active.peek()?;
    Some(active.all(|status| status.enforces_source_ranges))
}

/// The annotation's ranges, if they apply and keep any client away.
fn restricting_annotation(service: &Service) -> Option<SourceRanges> {
    let ranges = SourceRanges::from_annotation(service)?;
    let mut families = [Family::V4, Family::V6].into_iter();
    families
        .any(|family| ranges.admitted_networks(family).is_some())
        .then_some(ranges)
}

/// Returns a warning if a Service relies on the annotation, and an eBPF proxy would bypass the port filter.
pub(crate) fn predict_unenforced_annotation(view: &ClusterView<'_>, service: &Service) -> Option<String> {
    restricting_annotation(service)?;
    has_ebpf_proxy(view).then(source_ranges::unenforced_annotation_warning)
}

/// For a Service that relies on the annotation, says who will be admitted once Bellwether's agents enforce it.
pub(crate) fn predict_enforced_annotation(view: &ClusterView<'_>, service: &Service) -> Option<String> {
    let clients = restricting_annotation(service)?.describe_clients();
    (!has_ebpf_proxy(view)).then(|| format!("{LEGACY_ANNOTATION} will be enforced, and admit only {clients}"))
}

/// Finds the Services whose source restrictions would change with an installation or a migration.
pub(crate) fn check_before_install(view: &ClusterView<'_>) -> Vec<Finding> {
    let is_new_installation = view.is_new_installation();

    let mut findings = Vec::new();
    for service in view.cluster.services.iter().filter(|service| is_load_balancer(service)) {
        let key = ServiceKey::of(service);
        // Another load balancer's Service changes when it moves, even if Bellwether is already installed.
        if is_new_installation || view.announced_service(&key).is_none() {
            findings.extend(predict_closed_vip(view, service).map(|message| PLB118.finding(&key, message)));
            findings.extend(predict_enforced_annotation(view, service).map(|message| PLB124.finding(&key, message)));
        }
        findings.extend(predict_unenforced_annotation(view, service).map(|message| PLB403.finding(&key, message)));
    }
    findings
}

/// For a Service whose source ranges leave out an IP family, describes what will happen to its address in that family
/// once Bellwether's agents manage it.
pub(crate) fn predict_closed_vip(view: &ClusterView<'_>, service: &Service) -> Option<String> {
    let family = closed_family(service)?;
    let vip = ingress(service).into_iter().find(|ip| Family::of(*ip) == family);
    let mut families = service.spec.iter().flat_map(|spec| spec.ip_families.iter().flatten());
    let requests_family = families.any(|name| *name == family.to_string());
    let vip = match vip {
        Some(vip) => vip.to_string(),
        None if requests_family => format!("its {family} address"),
        None => return None,
    };

    let cause = format!("{} has no {family} range", range_origin(service)?);
    Some(if has_ebpf_proxy(view) && !is_closed_by_cilium(view, service) {
        format!("{cause}, so with Cilium's proxy {vip} may be open to every client. Add your clients' {family} ranges")
    } else {
        let remedy = how_to_admit_clients(family);
        format!("{cause}, so {vip} will refuse all clients outside the cluster. {remedy}")
    })
}
