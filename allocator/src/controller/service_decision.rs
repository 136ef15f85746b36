//! Decides what to do with one Service. Changes nothing.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::class;
use crds::event::Notice;
use crds::service::{is_load_balancer, reserved_in};
use decisions::allocation::decide::{AddressGrant, decide_addresses};
use decisions::allocation::events;
use decisions::allocation::ledger::HolderConflict;
use decisions::allocation::refusal::Refusal;
use decisions::allocation::request::{AddressRequest, ParsedService};
use k8s_openapi::api::core::v1::Service;

use super::context::Context;
use super::service_cache::KeyedService;

pub(super) enum ServiceDecision<'a> {
    /// This allocator does not serve it.
    Ignore,
    /// Another controller serves its class: remove everything that the allocator wrote.
    Disown,
    /// Release its addresses, with this event.
    Release(Notice),
    /// Another controller writes into its status.
    YieldToForeign,
    /// Its request is invalid. It keeps its addresses.
    RefuseInvalid(&'a Refusal),
    CallProvider(ProviderRequest<'a>),
    Assign(Box<AssignmentResult<'a>>),
}

/// A request that the provider of a group has to answer first.
pub(super) struct ProviderRequest<'a> {
    pub(super) request: &'a AddressRequest,
    pub(super) group: String,
    /// The addresses that the Service keeps.
    pub(super) current: Vec<IpAddr>,
}

/// The result of a valid request.
pub(super) struct AssignmentResult<'a> {
    pub(super) request: &'a AddressRequest,
    /// The addresses that the Service should give up: reserved ones, and those of other Services.
    pub(super) contested: BTreeMap<IpAddr, HolderConflict>,
    pub(super) result: Result<AddressGrant, Refusal>,
}

impl ServiceDecision<'_> {
    /// The groups with a provider that the Service waits for.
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

/// `is_foreign`: another controller writes into the Service's status.
pub(super) fn decide_service<'a>(
    ctx: &Context,
    service: &KeyedService,
    parsed: &'a ParsedService,
    is_foreign: bool,
) -> ServiceDecision<'a> {
    match parsed {
        _ if is_finalizing(service) => ServiceDecision::Release(events::service_deleted()),
        // A Service keeps its addresses if its class, or its lack of one, was served before the configuration changed.
        ParsedService::Unmanaged if class::served_from(service).is_some() => ServiceDecision::Ignore,
        ParsedService::Unmanaged if ctx.config.classes.is_another(service) => ServiceDecision::Disown,
        ParsedService::Unmanaged => ServiceDecision::Ignore,
        ParsedService::OtherType(type_) => ServiceDecision::Release(events::type_changed(type_)),
        _ if is_foreign => ServiceDecision::YieldToForeign,
        ParsedService::Invalid(_, refusal) => ServiceDecision::RefuseInvalid(refusal),
        ParsedService::Request(request) => decide_request(ctx, request),
    }
}

/// Replaces contested addresses in the same PATCH, so that the Service is never without one.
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

/// Whether a Service is being deleted, and stays until its addresses are returned to their provider.
pub(super) fn is_finalizing(service: &Service) -> bool {
    service.metadata.deletion_timestamp.is_some() && reserved_in(service).next().is_some()
}

/// Whether the status names another installation in this cluster, and this one does not serve the Service's class.
pub(super) fn is_of_other_installation(ctx: &Context, service: &Service) -> bool {
    let is_served = is_load_balancer(service) && ctx.config.classes.serves(class::of(service));
    !is_served && class::served_from(service).is_some_and(|namespace| namespace != ctx.config.namespace)
}
