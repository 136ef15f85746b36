//! A model of the yield table, and of the exit probes that it filters.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use dataplane::owned_table::TableFingerprint;
use dataplane::table_writer::WriteOutcome;
use dataplane::yielding::{YieldChange, YieldElements};
use decisions::Uptime;
use liveness::agent_exit::ExitProbe;
use liveness::timers::YIELD_LEASE_TIMEOUT;

use super::node::mac;
use super::{MS, Simulation};

pub(crate) struct YieldTable {
    elements: YieldElements,
    /// When the router learned of each yielded VIP's new owner.
    pub(crate) yielded: BTreeMap<IpAddr, Uptime>,
    /// The generation of the agent that renews the lease.
    writer: u64,
    /// When that agent was last killed or paused.
    stalled_at: Uptime,
}

impl Simulation {
    pub(crate) fn write_yield_table(&mut self, node: usize, change: YieldChange) -> WriteOutcome {
        let has_rules = self.topology().has_yield_rules;
        let node = &mut self.nodes[node];
        match change {
            YieldChange::Remove => {
                node.yield_table = None;
                WriteOutcome::Written(Some(TableFingerprint::default()))
            }
            _ if !has_rules => WriteOutcome::Refused(std::io::ErrorKind::Unsupported.into()),
            YieldChange::Replace(elements) => {
                node.yield_table = Some(YieldTable {
                    elements,
                    yielded: BTreeMap::new(),
                    writer: node.generation,
                    stalled_at: Uptime::ZERO,
                });
                WriteOutcome::Written(Some(TableFingerprint(vec![(Family::V4, 1, 0, 1)])))
            }
            YieldChange::Update { removed, added } => {
                let YieldElements { vips, peers } = &mut node.yield_table.as_mut().unwrap().elements;
                assert!(
                    removed
                        .vips
                        .iter()
                        .all(|(vip, source)| vips.remove(vip) == Some(*source))
                );
                assert!(removed.peers.iter().all(|mac| peers.remove(mac)));
                vips.extend(added.vips);
                peers.extend(added.peers);
                WriteOutcome::Written(None)
            }
        }
    }

    /// Returns the yielded VIPs to an agent that starts, and that renews the lease from now on.
    pub(crate) fn inherit_yield_table(&mut self, node: usize) -> BTreeSet<IpAddr> {
        let node = &mut self.nodes[node];
        let Some(table) = node.yield_table.as_mut() else {
            return BTreeSet::new();
        };
        table.writer = node.generation;
        table.yielded.keys().copied().collect()
    }

    fn renews_lease(&self, index: usize) -> bool {
        let node = &self.nodes[index];
        let is_writer = node.yield_table.as_ref().is_some_and(|it| it.writer == node.generation);
        is_writer && node.process.is_some() && !self.is_paused(index)
    }

    /// Call this before an agent is killed or paused.
    pub(crate) fn stop_renewing_lease(&mut self, node: usize) {
        if self.renews_lease(node) {
            self.nodes[node].yield_table.as_mut().unwrap().stalled_at = self.now;
        }
    }

    fn expired_table(&self, node: usize) -> Option<&YieldTable> {
        let table = self.nodes[node].yield_table.as_ref();
        table.filter(|table| !self.renews_lease(node) && self.now >= table.stalled_at + YIELD_LEASE_TIMEOUT)
    }

    pub(crate) fn yield_to_announcement(&mut self, node: usize, by: usize, vip: IpAddr) {
        let elements = self.expired_table(node).map(|table| &table.elements);
        if elements.is_some_and(|it| it.vips.contains_key(&vip) && it.peers.contains(&mac(by))) {
            self.trace(|| format!("node{node} yields {vip}"));
            let table = self.nodes[node].yield_table.as_mut().unwrap();
            table.yielded.entry(vip).or_insert(self.now + MS);
        }
    }

    /// Whether a node's kernel answers other hosts' requests for a VIP.
    pub(crate) fn answers_for(&self, node: usize, vip: IpAddr) -> bool {
        let yielded_at = self.expired_table(node).and_then(|table| table.yielded.get(&vip));
        self.nodes[node].holds(vip) && yielded_at.is_none_or(|at| self.now <= *at)
    }

    pub(crate) fn run_exit_probe(&self, by: usize, probe: &ExitProbe) -> bool {
        let at = self.nodes.iter().position(|node| node.name == probe.node).unwrap();
        self.passes_ip(by, at, 0, Family::V4) && self.nodes[at].process.is_none() && self.expired_table(at).is_some()
    }
}
