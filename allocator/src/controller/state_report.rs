//! Builds the allocator's response for the `/state` endpoint.

use crds::event::truncate;
use crds::lbnode::MAX_TEXT_BYTES;
use crds::state::{
    AddressChange, AllocatorState, ForeignHost, Group, MAX_HISTORY_ENTRIES, MAX_LIST_ENTRIES, PendingService, VERSION,
};
use crds::{Family, ServiceGroupStatus};
use decisions::allocation::groups::validation::{GroupKey, GroupValidity};
use decisions::allocation::history::{AddressHistory, HistoryEntry, HistoryEvent};
use decisions::allocation::ledger::Ledger;
use decisions::allocation::ledger::pool_usage::PoolUsage;
use decisions::allocation::report::readiness::READY;
use decisions::allocation::service_status::condition::allocated_condition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

use super::context::Context;
use super::group_catalog::GroupCatalog;
use super::group_status::GroupStatusWriter;
use super::service_cache::KeyedService;

/// Builds the state of an allocator that isn't the leader.
pub fn standby_state(instance: &str, now: Timestamp) -> AllocatorState {
    AllocatorState {
        version: VERSION,
        program_version: env!("CARGO_PKG_VERSION").to_owned(),
        time: Some(Time(now)),
        instance: instance.to_owned(),
        ..AllocatorState::default()
    }
}

pub(super) fn leader_state(
    ctx: &Context,
    groups: &GroupCatalog,
    statuses: &GroupStatusWriter,
    waiting: impl Iterator<Item = KeyedService>,
    history: &AddressHistory,
    now: Timestamp,
) -> AllocatorState {
    let groups = groups.validity_by_group().iter();
    let groups = groups.map(|(key, validity)| group_state(&ctx.ledger, key, validity, statuses.last_written(key)));
    let hosts = ctx
        .ledger
        .foreign_hosts()
        .by_address()
        .iter()
        .map(|(ip, host)| ForeignHost {
            ip: ip.to_string(),
            mac: host.mac.to_string(),
            node: host.node.clone(),
            until: Some(Time(host.until)),
        });
    let assignments = history.latest_assignments().take(MAX_HISTORY_ENTRIES);

    AllocatorState {
        leads: true,
        groups: groups.take(MAX_LIST_ENTRIES).collect(),
        waiting: waiting
            .take(MAX_LIST_ENTRIES)
            .map(|service| waiting_state(&service))
            .collect(),
        foreign_hosts: hosts.take(MAX_LIST_ENTRIES).collect(),
        changes: assignments.filter_map(change_from_history).collect(),
        ..standby_state(&ctx.config.instance, now)
    }
}

fn waiting_state(service: &KeyedService) -> PendingService {
    let condition = allocated_condition(service).filter(|condition| condition.reason != "Assigned");
    PendingService {
        service: service.key.to_string(),
        since: condition.map(|condition| condition.last_transition_time.clone()),
        reason: condition.map_or_else(String::new, |condition| condition.reason.clone()),
        message: condition.map_or_else(String::new, |condition| truncate(&condition.message, MAX_TEXT_BYTES)),
    }
}

fn group_state(
    ledger: &Ledger,
    key: &GroupKey,
    validity: &GroupValidity,
    status: Option<&ServiceGroupStatus>,
) -> Group {
    let (namespace, name) = key;
    let [v4, v6] = [Family::V4, Family::V6].map(|family| match validity {
        GroupValidity::Valid(_) => ledger.usage(name, family),
        _ => PoolUsage::default(),
    });
    let conditions = status
        .iter()
        .flat_map(|status| status.conditions.iter().flatten())
        .filter(|condition| condition.type_ != READY);

    Group {
        namespace: namespace.to_string(),
        name: name.to_string(),
        fault: validity
            .problem(namespace)
            .map(|fault| truncate(&fault, MAX_TEXT_BYTES)),
        remarks: conditions
            .map(|condition| truncate(&condition.message, MAX_TEXT_BYTES))
            .collect(),
        used: v4.used.saturating_add(v6.used),
        free: v4.free.saturating_add(v6.free),
    }
}

fn change_from_history(entry: &HistoryEntry) -> Option<AddressChange> {
    let (what, service, group) = match &entry.event {
        HistoryEvent::Given { service, group, .. } => ("given", service, group.clone()),
        HistoryEvent::Taken { service, .. } => ("taken", service, None),
        HistoryEvent::Moved { .. } => return None,
    };
    Some(AddressChange {
        time: Some(Time(entry.time)),
        ip: entry.ip.to_string(),
        service: service.clone(),
        what: what.to_owned(),
        group,
    })
}
