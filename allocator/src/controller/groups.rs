//! ServiceGroups: which count, and how full they are.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::event::{LONGEST, cut};
use crds::record::Granted;
use crds::servicegroup::{LocalPools, RemotePools};
use crds::store::StoreChange;
use crds::{Family, ServiceGroup, ServiceGroupSpec, ServiceGroupStatus, ServiceKey};
use daemon::{ApiError, WriteSlot};
use decisions::allocation::group_status::GroupWarnings;
use decisions::allocation::groups::{GroupKey, GroupValidity, conflicting_routes, validate_groups};
use decisions::allocation::{events, group_status, text};
use k8s_openapi::api::core::v1::Service;
use kube::runtime::watcher;

use super::packed::strip_metadata;
use super::{Controller, Effect, Timer};

/// How long changes of a group's usage are gathered before its status is written.
pub(super) const STATUS_DELAY: Duration = Duration::from_millis(250);

/// Which groups there is news of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum News {
    /// None.
    None,
    /// Groups of other namespaces, which assign nothing: anybody may have as many as they like, and no Service is decided about
    /// for their sake that has what it asks for.
    OutOfScope,
    /// Groups of the install namespace.
    InScope,
}

/// The message of a group's condition.
fn says<'a>(status: &'a ServiceGroupStatus, type_: &str) -> Option<&'a str> {
    let mut said = status.conditions.iter().flatten();
    Some(said.find(|said| said.type_ == type_)?.message.as_str())
}

/// Leaves of a group in another namespace what its author is told by: who may write such decides how many there are and what is in
/// them.
fn reduce(group: &mut ServiceGroup) {
    let spec = std::mem::take(&mut group.spec);
    group.spec = ServiceGroupSpec {
        local: spec.local.map(|_| LocalPools::default()),
        remote: spec.remote.map(|_| RemotePools::default()),
        external: spec.external,
        netbox: spec.netbox,
        ..ServiceGroupSpec::default()
    };
    group.status = group.status.take().map(|status| ServiceGroupStatus {
        problem: status.problem.map(|problem| cut(&problem, LONGEST)),
        ..ServiceGroupStatus::default()
    });
}

/// Which groups give out nothing, and why. Of several of a name that of the install namespace counts.
fn rejected(verdicts: &BTreeMap<GroupKey, GroupValidity>) -> BTreeMap<String, String> {
    let mut all: Vec<_> = verdicts.iter().collect();
    all.sort_by_key(|(_, verdict)| !matches!(verdict, GroupValidity::OutOfScope { .. }));
    let all = all.into_iter();
    all.filter_map(|((namespace, name), verdict)| Some((name.to_string(), verdict.problem(namespace)?)))
        .collect()
}

impl Controller {
    pub(super) fn group_event(&mut self, event: watcher::Event<ServiceGroup>) {
        let install = &self.config.namespace;
        let event = event.modify(|group| {
            group.metadata = strip_metadata(&mut group.metadata);
            if group.metadata.namespace.as_ref() != Some(install) {
                reduce(group);
            }
        });
        for change in self.groups.apply_event(event) {
            match change {
                // Its own status comes back as a change too: judging again is cheap and finds no news.
                StoreChange::Set(..) => self.groups_changed(),
                StoreChange::Deleted(key, _) => {
                    self.statuses.remove(&key);
                    self.status_writes.forget(&key);
                    self.groups_changed();
                }
                StoreChange::Synced => self.start(),
            }
        }
    }

    fn groups_changed(&mut self) {
        if !self.is_started {
            return;
        }
        match self.judge_groups() {
            // Its routes may have changed, of which the verdicts say nothing.
            News::None => self.usage_changed(),
            // Somebody may have asked for one of them by name.
            News::OutOfScope => {
                self.usage_changed();
                self.reconcile_waiting();
            }
            News::InScope => {
                self.usage_changed();
                // Addresses that no group had may lie in one now: then their Services are adopted.
                for key in self.states.foreign() {
                    self.adopt(&key);
                }
                self.note_all_outside();
                // Also those that have all they asked for: with multi-pool a new range is one more address.
                self.reconcile_all();
            }
        }
    }

    /// Judges all groups and tells what is news.
    pub(super) fn judge_groups(&mut self) -> News {
        let verdicts = validate_groups(self.groups.objects(), &self.config.namespace, |url| {
            self.config.netbox.validate_for_url(url)
        });
        if verdicts == self.verdicts {
            return News::None;
        }
        for (key, verdict) in &verdicts {
            let Some(object) = self.groups.get(key) else { continue };
            let is_news = match self.verdicts.get(key) {
                Some(known) => known != verdict,
                // After a restart: a group whose status says it was parsed needs no telling.
                None => {
                    !matches!((verdict, &object.status), (GroupValidity::Valid(_), Some(status)) if status.ipam.is_some())
                }
            };
            if is_news {
                let notice = verdict.to_event(key);
                tracing::info!(group = %key.1, namespace = %key.0, verdict = %notice.message, "ServiceGroup read");
                self.effects.emit_event(object.as_ref(), notice);
            }
        }
        let valid = verdicts
            .iter()
            .filter_map(|(key, verdict)| match verdict {
                GroupValidity::Valid(group) => Some((key.1.to_string(), group.clone())),
                _ => None,
            })
            .collect();
        self.ledger.set_rejected(rejected(&verdicts));
        let is_in_scope = in_scope(&verdicts).ne(in_scope(&self.verdicts));
        self.verdicts = verdicts;
        if is_in_scope {
            self.note_providers(&valid);
            self.ledger.set_groups(valid);
        }
        self.metrics
            .reset_groups(self.verdicts.iter().filter_map(|(key, verdict)| {
                let object = self.groups.get(key)?;
                Some((key, verdict, object.spec.kind()))
            }));
        self.measure();
        if is_in_scope { News::InScope } else { News::OutOfScope }
    }

    /// Tells Prometheus how full the groups are.
    fn measure(&self) {
        for (key, verdict) in &self.verdicts {
            self.metrics.set_group_usage(&key.1, verdict, &self.ledger);
        }
    }

    pub(super) fn usage_changed(&mut self) {
        if !self.timers.is_set(&Timer::Statuses) {
            self.timers.set(Timer::Statuses, self.now.uptime + STATUS_DELAY);
        }
    }

    pub(super) fn write_statuses(&mut self) {
        self.measure();
        self.ask_stats();
        let mut again = self.write_agent_statuses();
        self.unrouted.retain(|key| self.verdicts.contains_key(key));
        let routes = conflicting_routes(self.groups.objects(), &self.verdicts);
        let detected = self.detect_subnets();
        for (key, verdict) in &self.verdicts {
            let known = self
                .statuses
                .get(key)
                .or_else(|| self.groups.get(key).and_then(|group| group.status.as_ref()));
            let hosts = self.hosts_of(&key.1);
            let outside = self
                .outside
                .warning(&key.1)
                .filter(|_| matches!(verdict, GroupValidity::Valid(_)));
            let (near, unrouted) = match verdict {
                // Before the nodes were heard it is as it was.
                GroupValidity::Valid(_) if self.config.has_agents && !self.nodes.is_synced() => {
                    let said = |type_| known.and_then(|known| says(known, type_)).map(ToOwned::to_owned);
                    (
                        said(group_status::REMOTE_IN_SUBNET),
                        said(group_status::NO_ROUTING_DAEMON),
                    )
                }
                GroupValidity::Valid(group) => {
                    let is_used = [Family::V4, Family::V6].map(|family| self.ledger.usage(&key.1, family).used > 0);
                    let unrouted = self
                        .nodes
                        .no_routing_daemon_warning(group)
                        .filter(|_| is_used.contains(&true));
                    let is_said = known.is_some_and(|known| says(known, group_status::NO_ROUTING_DAEMON).is_some());
                    let lasts = self.unrouted.update(key, unrouted.is_some(), self.now.uptime);
                    if let Err(wait) = lasts
                        && !is_said
                    {
                        again = Some(again.map_or(wait, |other: Duration| other.min(wait)));
                    }
                    (
                        self.nodes.remote_in_subnet_warning(group),
                        unrouted.filter(|_| is_said || lasts.is_ok()),
                    )
                }
                _ => (None, None),
            };
            let no_node = match verdict {
                GroupValidity::Valid(group) => self.agents.unselected(group),
                _ => None,
            };
            let no_prefix = self.prefix_problem(key, detected.get(key));
            let remarks = GroupWarnings {
                detected: detected.get(key),
                no_prefix: no_prefix.as_deref(),
                no_node_selected: no_node.as_deref(),
                route_conflict: routes.get(key.1.as_str()).map(String::as_str),
                foreign_hosts: hosts.as_deref(),
                out_of_range: outside.as_deref(),
                remote_in_subnet: near.as_deref(),
                no_routing_daemon: unrouted.as_deref(),
            };
            let mut current = group_status::build_status(
                verdict,
                (&key.0, &key.1),
                &self.ledger,
                remarks,
                known,
                self.now.wall_clock,
            );
            current.problem = self.spec_fault(&self.groups, key).or(current.problem);
            if known == Some(&current) {
                continue;
            }
            let wait = match self.status_writes.slot(key, self.now.uptime) {
                WriteSlot::Ready => None,
                WriteSlot::After(pause) => Some(pause),
                WriteSlot::Busy => Some(STATUS_DELAY),
            };
            if let Some(wait) = wait {
                again = Some(again.map_or(wait, |other: Duration| other.min(wait)));
                continue;
            }
            // Write events about new conditions of its ranges.
            let before = |type_| known.and_then(|known| says(known, type_));
            let object = self.groups.get(key);
            if let Some(said) = says(&current, group_status::ADDRESSES_LEFT_OUT)
                && before(group_status::ADDRESSES_LEFT_OUT) != Some(said)
                && let Some(object) = object
            {
                self.effects
                    .emit_event(object.as_ref(), events::addresses_excluded(said.to_owned()));
            }
            let told = [
                (group_status::REMOTE_IN_SUBNET, near.map(events::remote_in_subnet)),
                (group_status::NO_ROUTING_DAEMON, unrouted.map(events::no_routing_daemon)),
                (group_status::NO_NODE_SELECTED, no_node.map(events::no_node_selected)),
            ];
            for (type_, notice) in told {
                if let (Some(notice), Some(object)) = (notice, object)
                    && before(type_) != Some(&notice.message)
                {
                    self.effects.emit_event(object.as_ref(), notice);
                }
            }
            if self
                .outside
                .mark_reported(&key.1, before(group_status::ADDRESSES_OUTSIDE).is_some())
                && let (Some(object), Some(said)) = (object, outside)
            {
                self.effects
                    .emit_event(object.as_ref(), events::addresses_out_of_range(said));
            }
            self.statuses.insert(key.clone(), current.clone());
            self.status_writes.begin(key.clone());
            let status = Box::new(current);
            self.effects.push(Effect::WriteGroupStatus(key.clone(), status));
        }
        if let Some(wait) = again {
            self.timers.set(Timer::Statuses, self.now.uptime + wait);
        }
    }

    /// Which hosts outside the cluster have addresses of a group that its Services keep; `None` where there are none.
    fn hosts_of(&self, name: &str) -> Option<String> {
        let all = self.states.unheeded().filter(|unheeded| unheeded.group == *name);
        let all: BTreeSet<String> = all
            .map(|unheeded| format!("{} has {}", unheeded.mac, unheeded.ip))
            .collect();
        let all: Vec<String> = all.into_iter().take(text::MAX_LISTED + 1).collect();
        (!all.is_empty()).then(|| events::foreign_hosts_message(&text::join_limited(&all, ", ")))
    }

    /// Takes note of all Services that have addresses outside of their groups' ranges.
    pub(super) fn note_all_outside(&mut self) {
        let keys: Vec<_> = self.services.objects().keys().cloned().collect();
        for (namespace, name) in keys {
            let key = ServiceKey::new(namespace, name);
            if let Some(service) = self.service(&key) {
                self.note_outside(&key, &service);
            }
        }
    }

    /// Takes note of the addresses of a Service outside of its group's ranges.
    pub(super) fn note_outside(&mut self, key: &ServiceKey, service: &Service) {
        if self
            .outside
            .update_service(key, Granted::read(service).as_ref(), &self.ledger)
        {
            self.usage_changed();
        }
    }

    pub(super) fn group_written(&mut self, key: &GroupKey, result: &Result<(), ApiError>) {
        self.metrics.record_status_write(result);
        let failure = result.as_ref().err().filter(|error| error.code() != Some(404));
        let is_news = self.status_writes.finish(key, failure, self.now.uptime);
        match result {
            Ok(()) => {}
            Err(error) if error.code() == Some(404) => {}
            Err(error) => {
                if is_news {
                    tracing::warn!(group = %key.1, %error, "status of ServiceGroup not written, will try again");
                }
                self.statuses.remove(key);
                self.usage_changed();
            }
        }
    }
}

/// Verdicts on groups of the install namespace. Others do not count.
fn in_scope(verdicts: &BTreeMap<GroupKey, GroupValidity>) -> impl Iterator<Item = (&GroupKey, &GroupValidity)> {
    let verdicts = verdicts.iter();
    verdicts.filter(|(_, verdict)| !matches!(verdict, GroupValidity::OutOfScope { .. }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn of_a_group_of_another_namespace_is_left_what_its_author_is_told_by() {
        let long = "x".repeat(200_000);
        let pool = json!({"pool": "10.0.0.0/24", "subnet": "10.0.0.0/24"});
        let object = json!({
            "apiVersion": "purelb.io/v2", "kind": "ServiceGroup",
            "metadata": {
                "namespace": "team", "name": "a", "uid": "u", "annotations": {"a": long}, "labels": {"a": long}, "finalizers": [long],
            },
            "spec": {"namespaces": vec![&long; 9], "remote": {"v4pools": vec![pool; 64]}, "nodeSelector": {"matchLabels": {"a": long}}},
            "status": {"allocatedIPv4": 0, "allocatedIPv6": 0, "problem": long, "addresses": [long]},
        });
        let mut group: ServiceGroup = serde_json::from_value(object).unwrap();
        group.metadata = strip_metadata(&mut group.metadata);
        reduce(&mut group);
        let length = serde_json::to_vec(&group).unwrap().len();
        assert!(length < 1_500, "{length}");
        assert_eq!(
            (group.spec.kind(), group.metadata.uid.as_deref()),
            ("remote", Some("u"))
        );
    }
}
