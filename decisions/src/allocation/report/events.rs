//! Events for Services and ServiceGroups. Events that also exist in PureLB use PureLB's wording.

use std::net::IpAddr;

use crds::conflict::Mac;
use crds::event::{Notice, Reason};
use crds::service::{IPAM_FINALIZER_PREFIX, MAX_IPAM_FINALIZERS, annotation, ingress};
use crds::{Family, ServiceKey, annotations};
use k8s_openapi::api::core::v1::Service;

use crate::allocation::addresses::foreign_hosts::QuarantineLimit;
use crate::allocation::decide::{AddressGrant, GroupSelection};
use crate::allocation::groups::selection::SelectionRule;
use crate::allocation::ledger::Ledger;
use crate::allocation::message_parts::{join_all, join_limited};
use crate::allocation::nodes::reports::MissingRoute;
use crate::allocation::refusal::{self, Refusal};
use crate::allocation::request::{AddressRequest, last_addresses};
use crate::allocation::service_status::condition;

/// The events for a change in a Service's addresses, covering both assigned and released addresses.
pub fn addresses_assigned(service: &Service, request: &AddressRequest, grant: &AddressGrant) -> Vec<Notice> {
    let before = ingress(service);
    let added = grant.addresses.iter().filter(|ip| !before.contains(ip)).count();
    let recorded_pool = annotation(service, annotations::ALLOCATED_FROM).unwrap_or_default();
    let pool = match grant.groups.as_slice() {
        [] => recorded_pool.to_owned(),
        groups => groups.join(", "),
    };

    let mut events = Vec::new();
    let selection = grant.selection.as_ref();
    if let Some(ambiguity) = selection.and_then(|selection| selection.ambiguity.as_ref()) {
        let message = format!("{ambiguity}; allocated from \"{pool}\" instead");
        events.push(Notice::warning(Reason::ConfigurationWarning, message));
    }

    if added > 0 {
        let total = grant.addresses.len();
        let message = if !grant.is_multi_pool {
            let entries = join_all(grant.addresses.iter().map(go_ingress_entry), " ");
            let suffix = selection.map(group_selection_suffix).unwrap_or_default();
            format!("Assigned {{Ingress:[{entries}]}} from pool {pool}{suffix}")
        } else if before.is_empty() {
            format!("Multi-pool: assigned {added} IPs from pool {pool}")
        } else {
            format!("Incremental multi-pool: added {added} IPs (total {total}) from pool {pool}")
        };
        events.push(Notice::normal(Reason::AddressAssigned, message));
    }

    let removed = before.iter().copied().filter(|ip| !grant.addresses.contains(ip));
    let (replaced, released): (Vec<IpAddr>, Vec<IpAddr>) = removed.partition(|ip| request.accepts(Family::of(*ip)));
    if !released.is_empty() {
        let released = join_all(&released, " ");
        let message = format!("Released addresses no longer needed after IP family transition: [{released}]");
        events.push(Notice::normal(Reason::AddressReleased, message));
    }

    if request.re_evaluate && !replaced.is_empty() {
        let message = format!("Released [{}] after re-evaluation", join_all(&replaced, " "));
        events.push(Notice::normal(Reason::AddressReleased, message));
    }

    events
}

/// Warns that a restored Service didn't get its former addresses back. `None` if it lost none.
pub fn former_addresses_lost(service: &Service, request: &AddressRequest, grant: &AddressGrant) -> Option<Notice> {
    let key = annotations::LAST_ADDRESSES;
    let addresses = join_limited(&grant.addresses, " and ");
    let is_overridden = request.re_evaluate || grant.addresses.iter().all(|ip| request.is_pinned(*ip));
    let lost = &grant.missing_former.lost;

    let message = if !lost.is_empty() {
        let causes: Vec<String> = lost.iter().map(|(ip, cause)| format!("{ip} {cause}")).collect();
        let causes = join_limited(&causes, "; ");
        format!("This Service has {addresses}, and did not get its former address from {key}: {causes}")
    } else if !is_overridden && last_addresses::read(service).is_none() {
        format!(
            "This Service has {addresses}, which may not be its former address: {key} is unreadable. It has to be at \
             most {} IP addresses, separated by commas",
            last_addresses::MAX_ADDRESSES
        )
    } else {
        return None;
    };
    Some(Notice::warning(Reason::AnnotationIgnored, message))
}

/// The event that explains why a Service keeps addresses despite `re-evaluate`. `None` if the Service isn't being
/// re-evaluated, or keeps no address.
pub fn addresses_kept(
    service: &Service,
    request: &AddressRequest,
    grant: &AddressGrant,
    ledger: &Ledger,
) -> Option<Notice> {
    if !request.re_evaluate {
        return None;
    }

    let before = ingress(service);
    let kept = grant
        .addresses
        .iter()
        .zip(&grant.origins)
        .filter(|(ip, _)| before.contains(ip));
    let sentences = kept.map(|(ip, origin)| match origin {
        _ if request.is_pinned(*ip) => format!(
            "{ip} stays, because the Service requests it. To move it, change or remove {}",
            request
                .pin_source
                .unwrap_or("purelb.io/addresses or spec.loadBalancerIP")
        ),
        _ if ledger.has_sharing_partners(*ip, &request.service, &request.claim) => format!(
            "{ip} stays, because other Services share it. To move them, give them all a new key in \
             purelb.io/allow-shared-ip, together with purelb.io/re-evaluate. Set that annotation once, with kubectl"
        ),
        Some(group) => format!(
            "{ip} stays, because it belongs to ServiceGroup {group}, which the Service would get today. To move it, \
             name another group in purelb.io/service-group"
        ),
        None => format!("{ip} stays, because no address can replace it"),
    });

    let message = join_all(sentences, ". ");
    (!message.is_empty()).then(|| Notice::normal(Reason::AddressKept, message))
}

/// An entry of `status.loadBalancer.ingress`, as PureLB's Go code prints it.
fn go_ingress_entry(ip: &IpAddr) -> String {
    format!("{{IP:{ip} Hostname: Ports:[]}}")
}

/// The message suffix that explains how the group was selected. Empty if the choice needs no explanation.
fn group_selection_suffix(selection: &GroupSelection) -> String {
    let rule = match selection.rule {
        SelectionRule::Selector => ", whose serviceSelector selects this Service".to_owned(),
        SelectionRule::Order(order) => format!(", which has order {order}"),
        SelectionRule::Namespace | SelectionRule::Default => String::new(),
    };
    if selection.skipped.is_empty() {
        return rule;
    }
    format!("{rule}, because {}", refusal::summarize_refusals(&selection.skipped))
}

/// The event for a refused request.
pub fn allocation_failed(service: &Service, refusal: &Refusal) -> Notice {
    let prefix = match refusal {
        Refusal::MultiPoolBalanced(_) | Refusal::MultiPoolShared if !ingress(service).is_empty() => {
            "Incremental multi-pool allocation refused for"
        }
        _ => "Failed to allocate IP for",
    };
    let message = format!("{prefix} \"{}\": {refusal}", ServiceKey::of(service));
    Notice::warning(Reason::AllocationFailed, message)
}

/// The event for a Service that gets only some of the requested addresses.
pub fn allocation_incomplete(shortfall: &Refusal) -> Notice {
    let message = format!("Only some of the requested addresses are assigned: {shortfall}");
    Notice::warning(Reason::AllocationIncomplete, message)
}

/// The event for a Service that loses `ip` in a conflict. `instead` lists the addresses that the Service has now.
pub fn address_conflict(ip: IpAddr, refusal: &Refusal, instead: &[IpAddr]) -> Notice {
    let advice = if instead.is_empty() {
        "there is no other address for this Service now".to_owned()
    } else {
        format!("this Service has {} instead", join_all(instead, " and "))
    };

    let message = match refusal {
        Refusal::Reserved { reason, .. } => format!("{ip} {reason} and cannot be assigned: {advice}"),
        Refusal::ForeignHost { host, .. } => {
            let found = format!("Node {} detected that host {} uses {ip}", host.node, host.mac);
            let fix = ". Remove it from that host, or request another address with purelb.io/addresses";
            format!("{found}: {advice}{}", if instead.is_empty() { fix } else { "" })
        }
        refusal => format!("Another Service also has {ip} and keeps it: {refusal}; {advice}"),
    };
    Notice::warning(Reason::AddressConflict, message)
}

/// The warning for a ServiceGroup when hosts outside the cluster use more of its addresses than can be quarantined.
pub fn foreign_hosts_message(host_list: &str) -> String {
    format!(
        "hosts outside the cluster use too many addresses of this group: {host_list}. These Services keep their \
         addresses, which are not announced. Remove the addresses from the hosts, or from the ranges"
    )
}

/// The event for an address conflict in which the Service keeps its address because a quarantine limit is reached.
pub fn quarantine_limit_reached(ip: IpAddr, mac: Mac, node: &str, limit: QuarantineLimit) -> Notice {
    let cause = match limit {
        QuarantineLimit::ServiceMoves => "the Service has already moved twice in ten minutes",
        QuarantineLimit::PerHost => "this host has reached its limit of blocked addresses",
        QuarantineLimit::PerSubnet => "the hosts in this subnet have reached their limit of blocked addresses",
    };

    let message = format!(
        "Node {node} detected that host {mac} uses {ip}, but {cause}. The Service keeps the address, which is not \
         announced. Remove it from that host, or from the pool. If a router answers for all addresses (proxy ARP), set \
         detectConflicts: false in the LBNodeAgent"
    );
    Notice::warning(Reason::AddressConflict, message)
}

/// The event for a status that another controller has overwritten. `managed` lists the addresses that the allocator
/// assigned, and `foreign` lists the other controller's entries.
pub fn status_overwritten(service: &Service, foreign: &[String], managed: &[IpAddr]) -> Notice {
    let message = condition::overwritten_message(service, foreign, managed);
    Notice::warning(Reason::StatusOverwritten, message)
}

/// The event for when another controller has changed the `ipMode` of `addresses`.
pub fn ip_mode_changed(addresses: &[IpAddr]) -> Notice {
    let message = format!(
        "Another controller changed the ipMode of {} in the status, so kube-proxy did not serve the address. The \
         allocator set it back to VIP. Only one controller may handle a Service: turn the other one off for this \
         Service",
        join_limited(addresses, " and ")
    );
    Notice::warning(Reason::StatusOverwritten, message)
}

/// The event for a Service that the allocator should handle, but whose status already has another controller's
/// addresses.
pub fn status_has_foreign_entries(service: &Service, entries: &[String]) -> Notice {
    let advice = condition::other_controller_advice(service);
    let message = format!(
        "The status has {}, which another controller or a person wrote, so this Service gets no address. {advice}. If \
         a person wrote it, empty status.loadBalancer. To take over the address: kubectl purelb move {}",
        join_limited(entries, ", "),
        ServiceKey::of(service)
    );
    Notice::warning(Reason::StatusOverwritten, message)
}

/// The event for Pods that were marked as not ready because most agents cannot reach their node.
pub fn pods_marked_not_ready(node: &str, reporting: usize, total: usize, pods: usize) -> Notice {
    let pods = if pods == 1 { "the Pod" } else { "the Pods" };
    let message = format!(
        "{reporting} of {total} agents cannot reach node {node}. The allocator marked {pods} on it as not ready \
         (condition Ready, reason NodeDead), so Services send them no traffic. If the node returns, its kubelet marks \
         them as ready again"
    );
    Notice::warning(Reason::PodsMarkedNotReady, message)
}

/// The event for a Service that releases its addresses because its type is no longer LoadBalancer.
pub fn type_changed(type_: &str) -> Notice {
    let message = format!("Service is Type {type_}, not LoadBalancer");
    Notice::normal(Reason::AddressReleased, message)
}

/// The event for a deleted Service whose addresses must first be returned to their provider.
pub fn service_deleted() -> Notice {
    Notice::normal(Reason::AddressReleased, "Service is being deleted")
}

/// The event for addresses that can't be returned to their provider because the group is invalid, was deleted or has
/// changed providers. If the group is invalid, `finalizer` blocks the Service's deletion until the group is fixed.
pub fn release_impossible(group: &str, problem: Option<&str>, finalizer: &str) -> Notice {
    let message = if let Some(problem) = problem {
        format!(
            "Addresses of ServiceGroup \"{group}\" cannot be returned, because the group is invalid. Correct it, or \
             remove the finalizer {finalizer} from this Service and release them at the provider by hand. \
             {problem}"
        )
    } else {
        format!(
            "ServiceGroup \"{group}\" was deleted or has a different provider now, so the allocator cannot \
             return this Service's address to the provider: free it there by hand"
        )
    };

    Notice::warning(Reason::ReleaseFailed, message)
}

/// The event for a Service with forged IPAM finalizers. The forgeries keep the allocator from telling which providers
/// have reserved addresses for the Service.
pub fn forged_finalizers() -> Notice {
    let message = format!(
        "This Service has more than {MAX_IPAM_FINALIZERS} finalizers that begin with {IPAM_FINALIZER_PREFIX}, \
         which only the allocator writes. Remove them, and the Service gets its address"
    );
    Notice::warning(Reason::AllocationFailed, message)
}

/// The event for a failure to return addresses to their provider. Set `is_deleted` if the failure blocks the Service's
/// deletion.
pub fn release_failed(refusal: &Refusal, is_deleted: bool) -> Notice {
    let suffix = if is_deleted {
        "; the Service's deletion waits for that"
    } else {
        ""
    };
    let message = format!("Failed to return addresses to the provider, will try again{suffix}: {refusal}");
    Notice::warning(Reason::ReleaseFailed, message)
}

/// The event for when the API server rejects a Service update.
pub fn update_failed(error: &impl std::fmt::Display) -> Notice {
    let message = format!(
        "The allocator cannot update this Service, so its addresses do not change: {error}. It tries again at least \
         once a minute. Look for the admission policy, webhook or role that refuses the update"
    );
    Notice::warning(Reason::NotWritten, message)
}

/// Whether the allocator emits the `NotAnnounced` event for this reason. The agents report all other reasons.
pub fn is_reported_by_allocator(reason: &str) -> bool {
    ["NoAgent", "NoSubnet", "NoEndpoint", "NoInterface", "LinkDown"].contains(&reason)
}

/// The event for unannounced addresses. Each entry contains the address, a reason and a message.
pub fn not_announced(unannounced: &[(IpAddr, &str, &str)]) -> Notice {
    let messages = unannounced
        .iter()
        .map(|(ip, _, message)| format!("{ip} is not announced: {message}"));
    Notice::warning(Reason::NotAnnounced, join_all(messages, ". "))
}

/// The event for routed addresses that a node holds without advertising them.
pub fn not_advertised(routes: &[&MissingRoute]) -> Notice {
    let messages = routes
        .iter()
        .map(|it| format!("Node {} advertises no route to {}: {}", it.node, it.ip, it.message));
    Notice::warning(Reason::NotAdvertised, join_all(messages, ". "))
}

pub fn advertised_again(addresses: &[IpAddr]) -> Notice {
    let addresses = join_limited(addresses, " and ");
    Notice::normal(
        Reason::Advertised,
        format!("All nodes that hold {addresses} advertise a route again"),
    )
}

/// Warns that routers send traffic for these addresses to nodes that drop it. `None` if `causes` is empty.
pub fn misrouted(causes: &[(IpAddr, String)]) -> Option<Notice> {
    let messages = causes.iter().map(|(ip, message)| format!("{ip}: {message}"));
    (!causes.is_empty()).then(|| Notice::warning(Reason::PodsOutOfReach, join_all(messages, ". ")))
}

#[cfg(test)]
mod tests;
