//! Decides what to do with one Service. This module has no side effects.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crds::class;
use crds::event::Notice;
use crds::service::{is_load_balancer, reservation_groups};
use decisions::allocation::decide::{AddressGrant, decide_addresses};
use decisions::allocation::ledger::HolderConflict;
use decisions::allocation::refusal::Refusal;
use decisions::allocation::report::events;
use decisions::allocation::request::{AddressRequest, ParsedService, named_groups};
use decisions::allocation::service_request::read_service;
use k8s_openapi::api::core::v1::Service;

use super::context::Context;
use super::service_cache::KeyedService;
use super::timer_key::TimerKey;

/// Restoring a backup creates the ServiceGroups one at a time. After each one, a waiting Service waits this long for
/// the group that contains its former address.
pub(super) const GROUP_WAIT: Duration = Duration::from_secs(5);

pub(super) enum ServiceDecision<'a> {
    /// This allocator doesn't serve the Service.
    Ignore,
    /// Another controller serves the Service's class, so remove everything that the allocator wrote.
    Disown,
    /// Release the Service's addresses, and emit this event.
    Release(Notice),
    /// Another controller writes the Service's status, so leave it alone.
    YieldToForeign,
    /// The Service's request is invalid. It keeps its current addresses.
    RefuseInvalid(&'a Refusal),
    /// The Service could get an address now, but waits for up to [`GROUP_WAIT`], because the ServiceGroup with its
    /// former address may still be created.
    AwaitGroups,
    CallProvider(ProviderRequest<'a>),
    Assign(Box<AssignmentResult<'a>>),
}

/// A request that can't be decided until a ServiceGroup's IPAM provider has responded.
pub(super) struct ProviderRequest<'a> {
    pub(super) request: &'a AddressRequest,
    pub(super) group: String,
    /// The addresses that the Service keeps.
    pub(super) current: Vec<IpAddr>,
}

/// The result of a valid request.
pub(super) struct AssignmentResult<'a> {
    pub(super) request: &'a AddressRequest,
    /// The addresses that the Service should give up, because they are reserved or belong to other Services.
    pub(super) contested: BTreeMap<IpAddr, HolderConflict>,
    pub(super) result: Result<AddressGrant, Refusal>,
}

impl ServiceDecision<'_> {
    /// Returns the ServiceGroups whose IPAM providers the Service is waiting for.
    pub(super) fn awaited_groups(&self) -> Vec<&str> {
        match self {
            Self::CallProvider(call) => vec![&call.group],
            Self::Assign(assignment) => {
                let result = assignment.result.as_ref();
                let refusal = result.map_or_else(Some, |grant| grant.shortfall.as_ref());
                refusal.map(Refusal::awaited_groups).unwrap_or_default()
            }
            _ => Vec::new(),
        }
    }
}

/// Decides what to do with a Service. `is_foreign` says whether another controller writes its status. `is_waiting` says
/// whether the previous decision left it waiting.
pub(super) fn decide_service<'a>(
    ctx: &Context,
    service: &KeyedService,
    parsed: &'a ParsedService,
    is_foreign: bool,
    is_waiting: bool,
) -> ServiceDecision<'a> {
    match parsed {
        _ if is_finalizing(service) => ServiceDecision::Release(events::service_deleted()),
        // If another installation serves the Service, or this one did before the configured classes changed, let the
        // Service keep its addresses.
        ParsedService::Unmanaged if class::serving_namespace(service).is_some() => ServiceDecision::Ignore,
        ParsedService::Unmanaged if ctx.config.classes.excludes(service) => ServiceDecision::Disown,
        ParsedService::Unmanaged => ServiceDecision::Ignore,
        ParsedService::OtherType(type_) => ServiceDecision::Release(events::type_changed(type_)),
        _ if is_foreign => ServiceDecision::YieldToForeign,
        ParsedService::Invalid(_, refusal) => ServiceDecision::RefuseInvalid(refusal),
        ParsedService::Request(request) => match decide_request(ctx, request) {
            decision if is_waiting && awaits_groups(ctx, service, request, &decision) => ServiceDecision::AwaitGroups,
            decision => decision,
        },
    }
}

/// Whether to postpone a decision that would assign a new address, because the ServiceGroup with the Service's former
/// address may still be created.
///
/// This doesn't apply to a Service that names its groups, since it waits for them anyway. It also doesn't apply to a
/// Service with a reservation at an IPAM provider, because waiting would release that reservation.
fn awaits_groups(ctx: &Context, service: &Service, request: &AddressRequest, decision: &ServiceDecision<'_>) -> bool {
    let ledger = &ctx.ledger;
    let is_new = |ip| !ledger.addresses_of(&request.service).contains(ip);
    let takes_address = || match decision {
        ServiceDecision::Assign(assignment) => assignment.result.iter().flat_map(|grant| &grant.addresses).any(is_new),
        _ => true,
    };

    named_groups(service).is_empty()
        && request.former.iter().any(|ip| ledger.pool_of(*ip).is_none())
        && ctx.timers.is_set(&TimerKey::EndGroupWait)
        && ledger.offers().groups(&request.service).next().is_none()
        && takes_address()
}

/// Whether a Service would get one of its former addresses now.
pub(super) fn regains_former_address(ctx: &Context, service: &Service) -> bool {
    let ParsedService::Request(request) = read_service(service, &ctx.config.classes, &ctx.ledger) else {
        return false;
    };
    let grant = decide_addresses(&ctx.ledger, &request, ctx.ledger.addresses_of(&request.service));
    grant.is_ok_and(|grant| request.former.iter().any(|ip| grant.addresses.contains(ip)))
}

/// Decides the addresses for a valid request. An address that is reserved or belongs to another Service is replaced in
/// a single PATCH, so that the Service is never left without an address.
fn decide_request<'a>(ctx: &Context, request: &'a AddressRequest) -> ServiceDecision<'a> {
    let contested = ctx.ledger.contested_addresses(&request.service, &request.claim);
    let mut current = ctx.ledger.addresses_of(&request.service).to_vec();
    current.retain(|ip| !contested.contains_key(ip));

    match decide_addresses(&ctx.ledger, request, &current) {
        Err(Refusal::Awaited { group }) => ServiceDecision::CallProvider(ProviderRequest {
            request,
            group,
            current,
        }),
        result => ServiceDecision::Assign(Box::new(AssignmentResult {
            request,
            contested,
            result,
        })),
    }
}

/// Whether a Service is being deleted, but its finalizers keep it until its addresses have been returned to their IPAM
/// provider.
pub(super) fn is_finalizing(service: &Service) -> bool {
    service.metadata.deletion_timestamp.is_some() && reservation_groups(service).next().is_some()
}

/// Whether the Service belongs to another installation in this cluster. That is the case if the Service's status names
/// another installation, and this allocator doesn't serve the Service's class.
pub(super) fn is_of_other_installation(ctx: &Context, service: &Service) -> bool {
    let is_served = is_load_balancer(service) && ctx.config.classes.serves(class::of(service));
    !is_served && class::serving_namespace(service).is_some_and(|namespace| namespace != ctx.config.namespace)
}
