//! The data plane: the nodes that serve the connections of a VIP, and Pods of dead nodes.
//!
//! [`Director`] and [`Bypass`] decide, and the kernel handles the packets. This value passes on what they need, at the right moments of a
//! turn.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::{Family, ServiceKey};
use decisions::placement::api_cache::ApiCache;
use decisions::placement::config::NodeConfig;
use decisions::placement::plan::{self, Verdict};
use decisions::placement::scope::Scope;
use decisions::placement::slice::{NodeId, TCP, UDP, Usable};

use super::SentOn;
use super::agenda::Agenda;
use super::participation::Introduced;
use super::situation::Situation;
use super::vips::Decided;
use crate::dataplane::bypass::{self, Bypass, Suspects, Wanted};
use crate::dataplane::director::{self, Director, ServedPort};
use crate::report::metrics::Cause;
use crate::vips::kernel::Snapshot;

/// If the feature is off, the table of a process before this one is removed after this time, when the peers know.
const KNOWN: Duration = Duration::from_secs(5);
/// Services of which each may have nodes of its own in the kernel's table.
const MANY: usize = 100;

/// Decisions about connections.
#[derive(Debug, Default)]
pub(super) struct DataPlane {
    director: Director,
    nodes: bypass::Nodes,
    bypass: Bypass,
    /// The limit of forwarding that was logged last.
    limit: Option<&'static str>,
    /// Ports with dead Pods. None while a process before this one knows better.
    bypassed: Option<Arc<Wanted>>,
}

impl DataPlane {
    /// Whether peers may forward packets to this node.
    pub(super) const fn is_answering(&self) -> bool {
        self.director.is_answering()
    }

    /// Whether packets reach a node with a Pod, whichever node receives them. With eBPF in kube-proxy's place the kernel's table sees none.
    pub(super) fn directs(&self, known: &Situation) -> bool {
        self.director.is_complete() && known.observed.has_rules == Some(true)
    }

    /// Reports and returns whether this node [directs](Self::directs) packets.
    pub(super) fn report(&mut self, known: &Situation) -> bool {
        let directs = self.directs(known);
        known.metrics.forwarding.set(directs.into());
        let limit = match known.observed.has_rules {
            _ if directs || !self.is_answering() => None,
            Some(true) => Some("the kernel's table has no room for all nodes and ports"),
            Some(false) | None => Some("no rules of kube-proxy were found, as with eBPF in its place"),
        };
        if std::mem::replace(&mut self.limit, limit) != limit
            && let Some(cause) = limit
        {
            tracing::info!(
                cause,
                "forwarding is limited: addresses with policy Local follow their Pods"
            );
        }
        directs
    }

    /// Names of the dead nodes.
    pub(super) fn dead_nodes(&self) -> impl Iterator<Item = &str> {
        self.nodes.names(self.bypass.dead())
    }

    /// Updates this node and its peers.
    pub(super) fn meet(&mut self, known: &Situation, kernel: &Snapshot, config: &NodeConfig, this: &Introduced) {
        let offered = plan::offered(kernel, config);
        let offered = offered.keys().filter_map(|name| kernel.link_named(name));
        let families = [Family::V4, Family::V6].into_iter();
        let of_routes = families.flat_map(|family| kernel.default_interfaces(family));
        let links = offered.chain(of_routes).map(|link| link.index).collect();
        let serves = !this.meta.is_drained && !this.meta.subnets.is_empty();
        self.director.set_this(known.node(), serves, links);
        self.director
            .meet(known.now.at, known.node(), &this.subnets, &known.facts.living);
    }

    /// Updates the VIPs of a turn, and the nodes from which they come.
    pub(super) fn prepare(&mut self, known: &Situation, decided: &Decided) {
        self.serve(known, &decided.scope, &decided.plan.verdicts);
        for (vip, takeover) in &decided.takeovers {
            let is_living = matches!(takeover.cause, Cause::HandedOver | Cause::Elected);
            if let Some(from) = takeover.watched.as_ref().filter(|_| is_living) {
                self.director.take_over(*vip, &from.node);
            }
        }
    }

    /// Updates the nodes that serve these VIPs.
    fn serve(&mut self, known: &Situation, scope: &Scope, verdicts: &BTreeMap<IpAddr, Verdict>) {
        let cluster = &known.cluster;
        // The kernel has no room for the nodes of each of many Services.
        let has_many = cluster.announced().iter().nth(MANY).is_some();
        let near = if has_many {
            BTreeSet::new()
        } else {
            self.director.near()
        };
        self.director
            .decided(scope, verdicts, |vip| ports(cluster, known.node(), &near, vip));
    }

    /// Updates the nodes that serve these Services, of which Pods have moved. `verdicts` are those of all VIPs.
    pub(super) fn follow_pods(
        &mut self,
        known: &Situation,
        services: &BTreeSet<ServiceKey>,
        verdicts: &BTreeMap<IpAddr, Verdict>,
    ) {
        let announced = known.cluster.announced();
        let moved = services.iter().filter_map(|key| announced.get(key));
        let vips: BTreeSet<IpAddr> = moved.flat_map(|service| &service.vips).copied().collect();
        let verdict = |vip: &IpAddr| Some((*vip, verdicts.get(vip)?.clone()));
        let verdicts: BTreeMap<IpAddr, Verdict> = vips.iter().filter_map(verdict).collect();
        if !verdicts.is_empty() {
            let scope = Scope::Vips(verdicts.keys().copied().collect());
            self.serve(known, &scope, &verdicts);
        }
    }

    /// Updates which peers seem dead: new connections go to others.
    pub(super) fn give_up(&mut self, known: &Situation) {
        if known.is_connected() {
            let (nodes, answers) = (&self.nodes, &known.observed.answers);
            let is_dead = |name: &str| nodes.seems_dead(name, answers);
            self.director.give_up(known.now.at, patience(known), is_dead);
        }
    }

    /// The next change of the kernel's table, if any.
    pub(super) fn direct(&mut self, known: &Situation, agenda: &mut Agenda) -> Option<director::News> {
        let now = known.now.at;
        if !known.settings.sends_flows_on {
            if now < KNOWN {
                agenda.look_at_all(KNOWN);
                return None;
            }
            self.director.clear();
        }
        let news = self.director.news(now);
        self.look_at_table_again(known, agenda);
        news
    }

    /// Handles the result of a change of the kernel's table.
    pub(super) fn sent_on(&mut self, known: &Situation, result: SentOn, agenda: &mut Agenda) {
        let now = known.now.at;
        match result {
            SentOn::Done => {
                let was_answering = self.director.is_answering();
                self.director.told();
                if !was_answering && self.director.is_answering() {
                    tracing::info!("packets are forwarded to the nodes that serve their connections");
                }
            }
            SentOn::NotNow => self.director.not_now(now),
            SentOn::Refused(error) => {
                if self.director.failed(now) {
                    tracing::warn!(%error, "cannot program nf_tables: this node serves whatever it receives, and open connections break when a VIP moves or a next hop changes");
                }
            }
        }
        self.look_at_table_again(known, agenda);
    }

    fn look_at_table_again(&self, known: &Situation, agenda: &mut Agenda) {
        if let Some(wait) = self.director.wake_in(known.now.at, patience(known)) {
            agenda.look_at_all(known.now.at + wait);
        }
    }

    /// Removes all VIPs: this node serves none.
    pub(super) fn clear(&mut self) {
        self.director.clear();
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

/// How long a node that seems dead may still be alive.
fn patience(known: &Situation) -> Duration {
    let reset_after = known.settings.reset_after;
    reset_after.map_or(director::ABSENCE, |after| after.min(director::ABSENCE))
}

/// The ports of a VIP, each with the nodes that serve it. None if its group wants it to be served by the node that receives its packets.
fn ports<'a>(cluster: &'a ApiCache, this: &str, near: &BTreeSet<NodeId>, vip: IpAddr) -> Vec<ServedPort<'a>> {
    let this = Some(NodeId::of(this));
    let services = cluster.announced();
    let mut ports = Vec::new();
    for (key, service) in services.users(vip) {
        let mut groups = service
            .groups
            .iter()
            .filter_map(|name| cluster.groups().get(name.as_str()));
        if groups.any(|group| !group.returns_directly) {
            continue;
        }
        let slices: Vec<&Usable> = cluster.endpoints(key).collect();
        let served = director::serve(service, vip, &slices, this, near).into_iter();
        ports.extend(served.filter(|served| matches!(served.port.protocol, TCP | UDP)));
        // Any number of Services may share the VIP.
        if ports.len() >= director::MOST_PORTS {
            break;
        }
    }
    ports
}
