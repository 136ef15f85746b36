//! Pods of dead nodes: [`Bypass`] decides, and the kernel handles the packets. This value passes on what it needs in a turn.

use std::collections::BTreeSet;
use std::sync::Arc;

use crds::ServiceKey;

use super::agenda::Agenda;
use super::situation::Situation;
use crate::dataplane::bypass::{self, Bypass, Suspects, Wanted};

/// Decisions about dead nodes and their Pods.
#[derive(Debug, Default)]
pub(super) struct DataPlane {
    nodes: bypass::Nodes,
    bypass: Bypass,
    /// Ports with dead Pods. None while a process before this one knows better.
    bypassed: Option<Arc<Wanted>>,
}

impl DataPlane {
    /// Names of the dead nodes.
    pub(super) fn dead_nodes(&self) -> impl Iterator<Item = &str> {
        self.nodes.names(self.bypass.dead())
    }

    /// Whether neither the agent nor the kernel of a node answers at the moment.
    pub(super) fn seems_dead(&self, known: &Situation, node: &str) -> bool {
        self.nodes.seems_dead(node, &known.observed.answers)
    }

    /// Has new connections bypass Pods of dead nodes. Decides about all Services if other nodes are dead than before, or else about these,
    /// which have changed. Returns whether other nodes are dead.
    pub(super) fn bypass_dead_pods(
        &mut self,
        known: &Situation,
        is_about_all: bool,
        changed: &BTreeSet<ServiceKey>,
        agenda: &mut Agenda,
    ) -> bool {
        let are_nodes_news = is_about_all && self.look_for_dead_nodes(known, agenda);
        let cluster = &known.cluster;
        if are_nodes_news {
            self.bypass.clear();
            for (key, service) in cluster.announced().iter() {
                self.bypass.decide(key, Some(service), cluster.endpoints(key));
            }
        } else {
            let mut is_news = is_about_all;
            for key in changed {
                let service = cluster.announced().get(key);
                is_news |= self.bypass.decide(key, service, cluster.endpoints(key));
            }
            if !is_news {
                return false;
            }
        }
        let is_heard = |name: &str| known.facts.living.contains_key(name) || name == known.node();
        let is_certain = known.now.at > bypass::TIMEOUT || cluster.nodes().all(|(name, _)| is_heard(name));
        if let Some(wanted) = self.bypass.wanted(is_certain) {
            self.bypassed.take_if(|known| *known != wanted);
            self.bypassed.get_or_insert(wanted);
        }
        are_nodes_news
    }

    /// Removes the table of a process before this one that bypassed dead Pods.
    pub(super) fn bypass_nothing(&mut self) {
        self.bypassed.get_or_insert_default();
    }

    /// Ports with dead Pods. The pointer changes only if they do.
    pub(super) const fn bypassed(&self) -> Option<&Arc<Wanted>> {
        self.bypassed.as_ref()
    }

    /// The nodes to probe.
    pub(super) fn suspects(&self) -> &Suspects {
        self.nodes.suspects()
    }

    /// Updates which nodes are probed.
    pub(super) fn suspect(&mut self, known: &Situation) {
        let is_node = |name: &str| known.cluster.node(name).is_some();
        let (living, heard) = (&known.facts.living, &known.facts.heard);
        self.nodes.look(known.now.at, known.node(), living, heard, is_node);
    }

    /// Updates the dead nodes. Returns whether they have changed.
    fn look_for_dead_nodes(&mut self, known: &Situation, agenda: &mut Agenda) -> bool {
        let now = known.now.at;
        let reset_after = known.settings.reset_after.filter(|_| known.is_connected());
        let (dead, again) = self.nodes.dead(now, &known.observed.answers, reset_after);
        if let Some(wait) = again {
            agenda.look_at_all(now + wait);
        }
        let is_news = self.bypass.take(dead);
        if is_news {
            let dead: Vec<&str> = self.dead_nodes().collect();
            tracing::info!(?dead, "the list of dead nodes has changed");
            let count = i64::try_from(dead.len()).unwrap_or(i64::MAX);
            known.metrics.dead_nodes.set(count);
        }
        is_news
    }
}
