//! LBNodeAgents and the nodes that use them: what the controller makes of [`decisions::allocation::agent_status`] and [`decisions::allocation::troubles`].

use std::collections::BTreeMap;
use std::time::Duration;

use crds::event::{LONGEST, Notice, cut};
use crds::lbnodeagent::LBNodeAgentSpec;
use crds::servicegroup::Group;
use crds::store::{Store, StoreChange};
use crds::{LBNode, LBNodeAgent, LBNodeAgentStatus, LBNodeSpec};
use daemon::{ApiError, WriteLimiter, WriteSlot};
use decisions::allocation::agent_status::{AgentUsage, NodeLabels, check_selector_matches, evaluate_agent};
use decisions::allocation::node_health::NodeHealth;
use decisions::allocation::node_reports::NodeReport;
use kube::core::SelectorExt;
use kube::runtime::watcher;

use super::groups::STATUS_DELAY;
use super::packed::strip_metadata;
use super::{Controller, Effect, Timer};

/// LBNodeAgents, and the nodes that use them.
#[derive(Debug, Default)]
pub(super) struct Agents {
    objects: Store<LBNodeAgent>,
    statuses: BTreeMap<crds::store::ObjectKey, LBNodeAgentStatus>,
    writes: WriteLimiter<crds::store::ObjectKey>,
    labels: BTreeMap<String, NodeLabels>,
    uses: BTreeMap<String, AgentUsage>,
    uids: BTreeMap<String, String>,
    troubles: NodeHealth,
}

impl Agents {
    /// Whether there is a Node of this name.
    pub(super) fn is_node(&self, name: &str) -> bool {
        self.labels.contains_key(name)
    }

    /// Whether a Node exists and may announce the addresses of a group.
    pub(super) fn is_selected(&self, node: &str, group: &Group) -> bool {
        let labels = self.labels.get(node);
        labels.is_some_and(|labels| group.nodes.selector.iter().all(|selector| selector.matches(labels)))
    }

    /// Problem of a ServiceGroup that selects no node.
    pub(super) fn unselected(&self, group: &Group) -> Option<String> {
        let selector = group.nodes.selector.as_ref()?;
        check_selector_matches(selector, &self.labels, "no node announces its addresses")
    }
}

impl Controller {
    pub(super) fn agent_event(&mut self, event: watcher::Event<LBNodeAgent>) {
        let install = &self.config.namespace;
        let event = event.modify(|agent| {
            agent.metadata = strip_metadata(&mut agent.metadata);
            // An LBNodeAgent in another namespace gets an event, whatever it contains.
            if agent.metadata.namespace.as_ref() != Some(install) {
                agent.spec = LBNodeAgentSpec::default();
                agent.status = agent.status.take().map(|status| LBNodeAgentStatus {
                    problem: status.problem.map(|problem| cut(&problem, LONGEST)),
                    ..LBNodeAgentStatus::default()
                });
            }
        });
        for change in self.agents.objects.apply_event(event) {
            if let StoreChange::Deleted(key, _) = change {
                self.agents.statuses.remove(&key);
                self.agents.writes.forget(&key);
            }
        }
        self.usage_changed();
    }

    /// Takes note of a Node's labels, or that it is gone.
    pub(super) fn note_labels(&mut self, node: &str, labels: Option<NodeLabels>) {
        let known = self.agents.labels.get(node);
        if known == labels.as_ref() {
            return;
        }
        match labels {
            Some(labels) => _ = self.agents.labels.insert(node.to_owned(), labels),
            None => _ = self.agents.labels.remove(node),
        }
        self.usage_changed();
    }

    /// Takes note of what an LBNode says of its node, or that it is gone.
    pub(super) fn note_node(&mut self, node: &str, report: Option<&NodeReport>) {
        let Some(report) = report else {
            self.agents.uids.remove(node);
            self.agents.troubles.remove_node(node);
            if self.agents.uses.remove(node).is_some() {
                self.usage_changed();
            }
            return;
        };
        let now = self.now.uptime;
        if let Some(uid) = report.uid() {
            self.agents.uids.insert(node.to_owned(), uid.to_owned());
        }
        let is_listed = !self.nodes.is_synced();
        self.agents
            .troubles
            .apply_report(now, node, report.health().clone(), is_listed);
        if self.agents.uses.get(node) != Some(report.agent_usage()) {
            self.agents.uses.insert(node.to_owned(), report.agent_usage().clone());
            self.usage_changed();
        }
    }

    /// All LBNodes were read once.
    pub(super) fn know_troubles(&mut self) {
        self.agents.troubles.finish_initial_sync(self.now.uptime);
        self.usage_changed();
    }

    /// Tells of troubles of whole nodes that have lasted, and of those that are over.
    pub(super) fn look_at_troubles(&mut self) {
        if !self.nodes.is_synced() {
            return;
        }
        let now = self.now.uptime;
        for (node, notice) in self.agents.troubles.due_events(now) {
            tracing::info!(node, reason = %notice.reason, message = %notice.message, "event for a node");
            self.tell_of_node(&node, notice);
        }
        if let Some(next) = self.agents.troubles.next_deadline(now) {
            self.timers.set_if_earlier(Timer::Troubles, next);
        }
    }

    /// Tells whoever looks at a node's LBNode.
    pub(super) fn tell_of_node(&mut self, node: &str, notice: Notice) {
        let mut object = LBNode::new(node, LBNodeSpec {});
        object.metadata.namespace = Some(self.config.namespace.clone());
        object.metadata.uid = self.agents.uids.get(node).cloned();
        self.effects.emit_event(&object, notice);
    }

    /// Writes what has become of the LBNodeAgents, where that is news. Returns when to try those whose turn it is not.
    pub(super) fn write_agent_statuses(&mut self) -> Option<Duration> {
        if !self.is_started || !self.agents.objects.is_synced() || !self.nodes.is_synced() {
            return None;
        }
        let mut again: Option<Duration> = None;
        for (key, object) in self.agents.objects.objects() {
            let known = self.agents.statuses.get(key).or(object.status.as_ref());
            let (mut current, told) =
                evaluate_agent(object, &self.config.namespace, &self.agents.labels, &self.agents.uses);
            current.problem = self.spec_fault(&self.agents.objects, key).or(current.problem);
            if known == Some(&current) {
                continue;
            }
            let wait = match self.agents.writes.slot(key, self.now.uptime) {
                WriteSlot::Ready => None,
                WriteSlot::After(pause) => Some(pause),
                WriteSlot::Busy => Some(STATUS_DELAY),
            };
            if let Some(wait) = wait {
                again = Some(again.map_or(wait, |other| other.min(wait)));
                continue;
            }
            // No event for a problem that the status shows already.
            if let Some(notice) = told
                && known.and_then(|known| known.problem.as_ref()) != current.problem.as_ref()
            {
                tracing::info!(lbnodeagent = %key.1, namespace = %key.0, message = %notice.message, "event for an LBNodeAgent");
                self.effects.emit_event(object.as_ref(), notice);
            }
            self.agents.statuses.insert(key.clone(), current.clone());
            self.agents.writes.begin(key.clone());
            let status = Box::new(current);
            self.effects.push(Effect::WriteAgentStatus(key.clone(), status));
        }
        again
    }

    pub(super) fn agent_written(&mut self, key: &crds::store::ObjectKey, result: &Result<(), ApiError>) {
        let failure = result.as_ref().err().filter(|error| error.code() != Some(404));
        let is_news = self.agents.writes.finish(key, failure, self.now.uptime);
        if let Some(error) = failure {
            if is_news {
                tracing::warn!(lbnodeagent = %key.1, %error, "status of LBNodeAgent not written, will try again");
            }
            self.agents.statuses.remove(key);
            self.usage_changed();
        }
    }
}
