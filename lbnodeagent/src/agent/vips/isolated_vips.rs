//! Manages the local VIPs of an isolated node. The node releases each VIP that another host answers for, and announces
//! the rest.
//!
//! A node that can reach neither the API server nor another node may be faulty, or it may be the last survivor of a
//! small cluster. The only way to tell is to ask the local network, so the node probes for its VIPs periodically.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use decisions::placement::plan::{CandidateNode, Placement, VipPlan};
use linux::conflict_probe::ConflictProbeParams;
use linux::neighbor::AnnounceTarget;
use linux::neighbor::frame::Mac;
use liveness::timers::ISOLATION_PROBE_INTERVAL;

use crate::agent::effect::Effect;
use crate::agent::effect_queue::EffectQueue;

/// Added to the probe interval for each VIP, which limits the probes to an average of 100 frames per second.
const PROBE_INTERVAL_PER_VIP: Duration = Duration::from_millis(30);

/// Tracks, for each VIP of an isolated node, whether another host answers for it.
#[derive(Debug, Default)]
pub(super) struct IsolatedVipProber {
    /// Families in which this node is isolated.
    families: BTreeSet<Family>,
    /// The VIPs in the isolated families that this node may announce.
    uncontested: BTreeSet<IpAddr>,
    /// For each VIP, whether another host answered its latest probe.
    contested: BTreeMap<IpAddr, bool>,
    /// The MAC addresses of the other nodes. They are stored here because departed candidates are forgotten after a few
    /// minutes.
    node_macs: BTreeSet<Mac>,
    /// Whether only replies from other nodes count. This is set with `detectConflicts: false`, because the network may
    /// have a router that answers for every address.
    counts_nodes_only: bool,
    /// The VIPs that are currently being probed.
    pending_targets: Option<Vec<AnnounceTarget>>,
    next_probe_at: Uptime,
    turn: usize,
}

impl IsolatedVipProber {
    pub(super) const fn uncontested(&self) -> &BTreeSet<IpAddr> {
        &self.uncontested
    }

    /// Updates the IP families in which this node is isolated. The node keeps the VIPs that it has in `plan` until
    /// another host answers for them.
    pub(super) fn set_isolated_families(
        &mut self,
        families: &BTreeSet<Family>,
        plan: &VipPlan,
        nodes: &BTreeMap<String, CandidateNode>,
    ) {
        if families.is_empty() {
            self.node_macs.clear();
        } else {
            self.node_macs.extend(nodes.values().flat_map(CandidateNode::all_macs));
        }
        if *families == self.families {
            return;
        }

        let newly_isolated = families - &self.families;
        if !newly_isolated.is_empty() {
            tracing::warn!(
                families = ?newly_isolated,
                "no contact to the API server and other nodes: releasing local addresses for which another host answers"
            );
        }

        for (ip, placement) in &plan.placements {
            if matches!(placement, Placement::Local(_)) && newly_isolated.contains(&Family::of(*ip)) {
                self.uncontested.insert(*ip);
            }
        }
        self.uncontested.retain(|ip| families.contains(&Family::of(*ip)));
        self.contested.retain(|ip, _| families.contains(&Family::of(*ip)));
        self.families.clone_from(families);
        self.next_probe_at = Uptime::ZERO;
    }

    /// Gives up a VIP because another node has announced it. Returns whether this node held the VIP while isolated.
    pub(super) fn yield_vip(&mut self, ip: IpAddr) -> bool {
        if let Some(targets) = &mut self.pending_targets {
            targets.retain(|target| target.ip != ip);
        }
        self.uncontested.remove(&ip)
    }

    pub(super) fn probe_if_due(
        &mut self,
        now: Uptime,
        mut probe: ConflictProbeParams,
        detects_conflicts: bool,
        effects: &mut EffectQueue,
    ) {
        if probe.targets.is_empty() || self.pending_targets.is_some() {
            return;
        }
        if now < self.next_probe_at {
            return effects.requeue_all(self.next_probe_at);
        }

        // As long as no other host answers for any VIP, save traffic by probing only one VIP per round, in rotation.
        let ips: BTreeSet<IpAddr> = probe.targets.iter().map(|target| target.ip).collect();
        self.contested.retain(|ip, _| ips.contains(ip));
        if ips.is_subset(&self.uncontested) && !self.contested.values().any(|is_contested| *is_contested) {
            self.turn = (self.turn + 1) % probe.targets.len();
            probe.targets = probe.targets.drain(self.turn..=self.turn).collect();
        }

        self.counts_nodes_only = !detects_conflicts;
        self.pending_targets = Some(probe.targets.clone());
        effects.push(Effect::ProbeIsolatedVips(probe));
    }

    /// Applies the result of a probe. `hosts` has the MAC address that answered for each VIP.
    pub(super) fn handle_probe_result(
        &mut self,
        now: Uptime,
        hosts: &BTreeMap<IpAddr, Mac>,
        effects: &mut EffectQueue,
    ) {
        let mut targets = self.pending_targets.take().unwrap_or_default();
        let count = u32::try_from(targets.len()).unwrap_or(u32::MAX);
        self.next_probe_at = now + ISOLATION_PROBE_INTERVAL + PROBE_INTERVAL_PER_VIP.saturating_mul(count);
        targets.retain(|target| self.families.contains(&Family::of(target.ip)));

        let mut regained = Vec::new();
        for target in targets {
            let ip = target.ip;
            let is_rival = |mac: &&Mac| !self.counts_nodes_only || self.node_macs.contains(*mac);
            let other_mac = hosts.get(&ip).filter(is_rival);
            let was_contested = self.contested.insert(ip, other_mac.is_some());
            match other_mac {
                // The other host may be isolated too. To keep both from releasing the VIP at once, the host with the
                // lower MAC address releases it first, and the other waits for one more probe.
                Some(mac) if *mac < target.mac && was_contested != Some(true) => {}
                Some(_) => _ = self.uncontested.remove(&ip),
                None if was_contested == Some(false) => _ = self.uncontested.insert(ip),
                None => {
                    self.uncontested.insert(ip);
                    regained.push(target);
                }
            }
        }

        // Neighbours may still be sending traffic to the host that has released these VIPs.
        if !regained.is_empty() {
            effects.push(Effect::Reannounce(regained));
        }
        effects.requeue_all(now);
    }
}

#[cfg(test)]
mod tests {
    use decisions::placement::kernel::VipAddress;
    use decisions::placement::plan::InterfaceVip;

    use super::*;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 9));
    const LOCAL_MAC: Mac = [2, 0, 0, 0, 0, 5];
    const LOWER_MAC: Mac = [2, 0, 0, 0, 0, 1];
    const HIGHER_MAC: Mac = [2, 0, 0, 0, 0, 9];
    const ROUTER_MAC: Mac = [4; 6];

    /// Returns whether an isolated node holds the VIP initially, and after each of the probe results in `answers`.
    fn ownership_after(is_owner: bool, detects_conflicts: bool, answers: &[Option<Mac>]) -> Vec<bool> {
        let placed = InterfaceVip {
            address: VipAddress::local(2, VIP, 24),
            interface: "eth0".into(),
            hidden: None,
        };
        let mut plan = VipPlan::default();
        plan.placements
            .extend(is_owner.then_some((VIP, Placement::Local(placed))));
        let other = CandidateNode {
            macs: [([192, 0, 2, 2].into(), HIGHER_MAC)].into(),
            ..CandidateNode::default()
        };
        let target = AnnounceTarget {
            link: 2,
            mac: LOCAL_MAC,
            ip: VIP,
            is_router: false,
        };
        let mut isolated = IsolatedVipProber::default();
        isolated.set_isolated_families(&[Family::V4].into(), &plan, &[("other".to_owned(), other)].into());

        let mut history = vec![isolated.uncontested.contains(&VIP)];
        for answer in answers {
            let (now, mut effects) = (isolated.next_probe_at, EffectQueue::default());
            let probe = ConflictProbeParams {
                targets: vec![target],
                ..ConflictProbeParams::default()
            };
            isolated.probe_if_due(now, probe, detects_conflicts, &mut effects);
            assert!(matches!(effects.take_effects()[..], [Effect::ProbeIsolatedVips(_)]));
            isolated.handle_probe_result(now, &answer.iter().map(|mac| (VIP, *mac)).collect(), &mut effects);
            history.push(isolated.uncontested.contains(&VIP));
        }
        history
    }

    #[test]
    fn owner_releases_only_while_contested() {
        let answers = [None, Some(HIGHER_MAC), Some(HIGHER_MAC), None];
        assert_eq!(ownership_after(true, true, &answers), [true, true, false, false, true]);
    }

    #[test]
    fn isolated_node_takes_no_vip_before_a_probe() {
        assert_eq!(
            ownership_after(false, true, &[Some(LOWER_MAC), None]),
            [false, false, true]
        );
    }

    #[test]
    fn higher_ethernet_address_yields_one_probe_later() {
        let answers = [Some(LOWER_MAC), None, Some(LOWER_MAC), Some(LOWER_MAC)];
        assert_eq!(ownership_after(true, true, &answers), [true, true, true, true, false]);
    }

    #[test]
    fn only_nodes_count_without_conflict_detection() {
        let answers = [Some(ROUTER_MAC), Some(ROUTER_MAC), Some(HIGHER_MAC)];
        assert_eq!(ownership_after(true, false, &answers), [true, true, true, false]);
    }
}
