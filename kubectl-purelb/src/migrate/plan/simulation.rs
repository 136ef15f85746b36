//! Simulates the steps of a move on a ledger, using the allocator's own code.

use std::net::IpAddr;

use crds::annotations::{ADDRESSES, LOAD_BALANCER_CLASSES, RE_EVALUATE};
use crds::service::ingress;
use crds::{Announce, Family, ServiceKey};
use decisions::allocation::decide::decide_addresses;
use decisions::allocation::ledger::{AddressClaim, Ledger};
use decisions::allocation::refusal::Refusal;
use decisions::allocation::request::ParsedService;
use decisions::allocation::service_request::{read_claim, read_service};
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;

use super::{MigrationStep, MigrationStrategy};
use crate::output::render::{AnnotationMap, join_all};
use crate::view::ClusterView;

/// Applies a step to the ledger, or fails if a Service would lose its address or not get a working one. This has to be
/// checked in advance, because a real move can't be undone: once a Service's class has changed, the other load balancer
/// ignores it.
pub(super) fn simulate_step(view: &ClusterView<'_>, ledger: &mut Ledger, step: &MigrationStep) -> Result<(), String> {
    let class = LOAD_BALANCER_CLASSES[0];
    let is_release = step.strategy == MigrationStrategy::Release;
    if is_release && !view.classes.serves(Some(class)) {
        return Err(format!(
            "it would get the class {class}. Add that to the chart's loadBalancerClasses first"
        ));
    }

    let edited_services = |annotations_of: &dyn Fn(&ServiceKey) -> AnnotationMap| -> Vec<Service> {
        let services = step.services.keys().filter_map(|key| {
            let mut service = view.cluster.find_service(key)?.clone();
            let added = annotations_of(key).into_iter();
            service
                .annotations_mut()
                .extend(added.map(|(name, value)| (name.to_owned(), value)));
            if is_release {
                service.spec.get_or_insert_default().load_balancer_class = Some(class.to_owned());
            }
            Some(service)
        });
        services.collect()
    };

    let mut result = Ok(());
    if !step.addresses.is_empty() {
        let moved = edited_services(&|key| step.lasting_annotations(key));
        result = simulate_adoption(view, ledger, &moved);
    }
    if is_release && result.is_ok() {
        let released = edited_services(&|key| step.services.get(key).cloned().unwrap_or_default());
        result = simulate_release(view, ledger, &released);
    }

    if result.is_err() {
        for service in step.services.keys().filter_map(|key| view.cluster.find_service(key)) {
            hold_current_addresses(ledger, service, true);
        }
    }
    result
}

fn hold_current_addresses(ledger: &mut Ledger, service: &Service, is_foreign: bool) {
    let claim = AddressClaim {
        is_foreign,
        ..read_claim(service, ledger)
    };
    ledger.hold_addresses(&ServiceKey::of(service), &ingress(service), &claim);
}

/// Returns the Service's current addresses that belong to one of its `ipFamilies`. The filter is needed because Cilium
/// can also assign addresses in other families.
pub(super) fn usable_addresses(service: &Service) -> Vec<IpAddr> {
    let families = service.spec.as_ref().and_then(|spec| spec.ip_families.as_deref());
    let families = families.unwrap_or_default();
    let mut addresses = ingress(service);
    addresses.retain(|ip| {
        let name = if Family::of(*ip) == Family::V4 { "IPv4" } else { "IPv6" };
        families.is_empty() || families.iter().any(|family| family == name)
    });
    addresses
}

/// Checks that the allocator would let the moved Services keep their addresses.
fn simulate_adoption(view: &ClusterView<'_>, ledger: &mut Ledger, services: &[Service]) -> Result<(), String> {
    for service in services {
        hold_current_addresses(ledger, service, false);
    }

    for service in services {
        let ParsedService::Request(request) = read_service(service, &view.classes, ledger) else {
            continue;
        };
        let key = &request.service;
        if let Some((ip, conflict)) = ledger.contested_addresses(key, &request.claim).pop_first() {
            return Err(format!("{key} would lose {ip}: {}", conflict.refusal));
        }

        // If the request is refused, the Service keeps its addresses.
        let Ok(grant) = decide_addresses(ledger, &request, &ingress(service)) else {
            continue;
        };
        if let Some(ip) = usable_addresses(service)
            .iter()
            .find(|ip| !grant.addresses.contains(ip))
        {
            return Err(format!(
                "{key} would get {} instead of {ip}. Check its annotations {ADDRESSES} and {RE_EVALUATE}",
                join_all(&grant.addresses, " and ")
            ));
        }
    }
    Ok(())
}

/// Releases the Services' addresses, and then allocates addresses as if the Services were new.
fn simulate_release(view: &ClusterView<'_>, ledger: &mut Ledger, services: &[Service]) -> Result<(), String> {
    let pending: Vec<(&ServiceKey, &Service)> = view
        .services_without_address()
        .map(|(key, managed)| (key, managed.service))
        .filter(|(key, _)| ledger.addresses_of(key).is_empty())
        .collect();
    for service in services {
        // Record the addresses as another load balancer's before releasing them. As in the allocator, they are then
        // exempt from the namespace's limit.
        hold_current_addresses(ledger, service, true);
        ledger.release(&ServiceKey::of(service));
    }

    // Allocate for the pending Services first. This is the worst case, in which one of them takes a released address
    // before the moved Service requests it again.
    for (_, service) in &pending {
        let _ = simulate_allocation(view, ledger, service);
    }

    let result = services.iter().try_for_each(|service| {
        simulate_allocation(view, ledger, service)
            .map_err(|reason| format!("{} would have no working address: {reason}", ServiceKey::of(service)))
    });
    if result.is_err() {
        for (key, _) in pending {
            ledger.release(key);
        }
    }
    result
}

/// Assigns addresses to a Service that has none, as the allocator would.
fn simulate_allocation(view: &ClusterView<'_>, ledger: &mut Ledger, service: &Service) -> Result<(), String> {
    let request = match read_service(service, &view.classes, ledger) {
        ParsedService::Request(request) => request,
        ParsedService::Invalid(_, refusal) => return Err(refusal.to_string()),
        ParsedService::Unmanaged | ParsedService::OtherType(_) => return Ok(()),
    };
    let grant = match decide_addresses(ledger, &request, &[]) {
        Ok(grant) => grant,
        // Only the allocator can ask an IPAM provider.
        Err(Refusal::Awaited { .. }) => return Ok(()),
        Err(refusal) => return Err(refusal.to_string()),
    };

    let needs_owner = grant.announce == Some(Announce::Local) && view.cluster.has_agents();
    if needs_owner && grant.addresses.iter().all(|ip| view.ranked_candidates(*ip).is_empty()) {
        let addresses = join_all(&grant.addresses, " or ");
        return Err(format!(
            "no node can announce {addresses}. kubectl purelb check says why"
        ));
    }
    ledger.hold_addresses(&request.service, &grant.addresses, &request.claim);
    Ok(())
}
