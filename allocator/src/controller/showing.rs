//! State of the allocator for `/state`, built on request.

use crds::Family;
use crds::event::cut;
use crds::lbnode::MOST_TEXT;
use crds::state::{AllocatorState, Change, ForeignHost, Group, MOST, MOST_PAST, VERSION, Waiting};
use decisions::allocation::condition;
use decisions::allocation::groups::{GroupKey, GroupValidity};
use decisions::allocation::history::{HistoryEntry, HistoryEvent};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

use super::{Controller, Now};

/// State of an allocator that does not lead.
pub fn standby_state(instance: &str, now: Timestamp) -> AllocatorState {
    AllocatorState {
        version: VERSION,
        program_version: env!("CARGO_PKG_VERSION").to_owned(),
        time: Some(Time(now)),
        instance: instance.to_owned(),
        ..AllocatorState::default()
    }
}

impl Controller {
    /// State of this allocator.
    pub fn state(&self, now: Now) -> AllocatorState {
        let waiting = self.states.waiting().into_iter().filter_map(|key| {
            let service = self.service(&key)?;
            let said = condition::allocated_condition(&service).filter(|said| said.reason != "Assigned");
            Some(Waiting {
                service: key.to_string(),
                since: said.map(|said| said.last_transition_time.clone()),
                reason: said.map_or_else(String::new, |said| said.reason.clone()),
                message: said.map_or_else(String::new, |said| cut(&said.message, MOST_TEXT)),
            })
        });
        let hosts = self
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
        AllocatorState {
            leads: true,
            groups: self
                .verdicts
                .iter()
                .take(MOST)
                .map(|(key, verdict)| self.shown(key, verdict))
                .collect(),
            waiting: waiting.take(MOST).collect(),
            foreign_hosts: hosts.take(MOST).collect(),
            changes: self
                .history
                .latest_assignments()
                .take(MOST_PAST)
                .filter_map(change)
                .collect(),
            ..standby_state(&self.config.instance, now.wall_clock)
        }
    }

    fn shown(&self, key: &GroupKey, verdict: &GroupValidity) -> Group {
        let (namespace, name) = key;
        let usage = [Family::V4, Family::V6].map(|family| match verdict {
            GroupValidity::Valid(_) => self.ledger.usage(name, family),
            _ => decisions::allocation::usage::PoolUsage::default(),
        });
        let conditions = self.statuses.get(key).and_then(|status| status.conditions.as_ref());
        Group {
            namespace: namespace.to_string(),
            name: name.to_string(),
            fault: verdict.problem(namespace).map(|fault| cut(&fault, MOST_TEXT)),
            remarks: conditions
                .into_iter()
                .flatten()
                .map(|said| cut(&said.message, MOST_TEXT))
                .collect(),
            used: usage.iter().fold(0, |sum, usage| usage.used.saturating_add(sum)),
            free: usage.iter().fold(0, |sum, usage| usage.free.saturating_add(sum)),
        }
    }
}

fn change(entry: &HistoryEntry) -> Option<Change> {
    let (what, service, group) = match &entry.what {
        HistoryEvent::Given { service, group, .. } => ("given", service, group.clone()),
        HistoryEvent::Taken { service, .. } => ("taken", service, None),
        HistoryEvent::Moved { .. } => return None,
    };
    Some(Change {
        time: Some(Time(entry.time)),
        ip: entry.ip.to_string(),
        service: service.clone(),
        what: what.to_owned(),
        group,
    })
}
