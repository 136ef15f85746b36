//! The local VIPs of an isolated node: it releases those for which another host answers, and announces the others.
//!
//! A node that reaches neither the API server nor another node may be the broken one, or the last one of a small
//! cluster. Only the segment shows which: the node probes it for each VIP, again and again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::placement::plan::{Candidate, Plan, Verdict};

use super::Effect;
use super::agenda::Agenda;
use crate::vips::neighbor::Target;
use crate::vips::neighbor::frame::Mac;
use crate::vips::probe::Question;

/// Time between two probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// Addition for each VIP, which limits the probes to 100 frames a second on average.
const INTERVAL_PER_VIP: Duration = Duration::from_millis(30);

/// Hosts that answer for the VIPs of an isolated node.
#[derive(Debug, Default)]
pub(super) struct Rivals {
    /// Families in which this node is isolated.
    families: BTreeSet<Family>,
    /// VIPs of these families that this node may announce.
    kept: BTreeSet<IpAddr>,
    /// For each VIP of the last probe, whether a host answered.
    answered: BTreeMap<IpAddr, bool>,
    /// Ethernet addresses of the other nodes. The candidates are forgotten after some minutes.
    node_macs: BTreeSet<Mac>,
    /// Whether other hosts' answers are ignored: with `detectConflicts: false` a router may answer for all addresses.
    counts_nodes_only: bool,
    /// The VIPs of the probe in progress.
    probing: Option<Vec<Target>>,
    next_probe: Duration,
}

impl Rivals {
    /// The VIPs that this node may announce although it is isolated.
    pub(super) const fn kept(&self) -> &BTreeSet<IpAddr> {
        &self.kept
    }

    /// Updates the families in which this node is isolated. It keeps the VIPs of `plan` until a probe is answered.
    pub(super) fn isolate(&mut self, families: &BTreeSet<Family>, plan: &Plan, nodes: &BTreeMap<String, Candidate>) {
        if families.is_empty() {
            self.node_macs.clear();
        } else {
            self.node_macs
                .extend(nodes.values().flat_map(|node| node.macs.values()));
        }
        if *families == self.families {
            return;
        }

        let begun = families - &self.families;
        if !begun.is_empty() {
            tracing::warn!(
                families = ?begun,
                "no contact to the API server and other nodes: releasing local addresses for which another host answers"
            );
        }
        let local = plan
            .verdicts
            .iter()
            .filter(|(_, verdict)| matches!(verdict, Verdict::Local(_)));
        self.kept
            .extend(local.map(|(ip, _)| *ip).filter(|ip| begun.contains(&Family::of(*ip))));
        self.kept.retain(|ip| families.contains(&Family::of(*ip)));
        self.answered.retain(|ip, _| families.contains(&Family::of(*ip)));
        self.families.clone_from(families);
    }

    /// Starts a probe if one is due. `own` are the Ethernet addresses of this node.
    pub(super) fn probe(
        &mut self,
        now: Duration,
        targets: Vec<Target>,
        own: BTreeSet<Mac>,
        detects_conflicts: bool,
        agenda: &mut Agenda,
    ) {
        if targets.is_empty() || self.probing.is_some() {
            return;
        }
        if now < self.next_probe {
            return agenda.look_at_all(self.next_probe);
        }

        self.counts_nodes_only = !detects_conflicts;
        self.probing = Some(targets.clone());
        agenda.act(Effect::ProbeRivals(Question {
            targets,
            own,
            ..Question::default()
        }));
    }

    /// Takes the result of a probe: the host that answers for each VIP.
    pub(super) fn answered(&mut self, now: Duration, hosts: &BTreeMap<IpAddr, Mac>, agenda: &mut Agenda) {
        let mut targets = self.probing.take().unwrap_or_default();
        let count = u32::try_from(targets.len()).unwrap_or(u32::MAX);
        self.next_probe = now + PROBE_INTERVAL + INTERVAL_PER_VIP.saturating_mul(count);
        targets.retain(|target| self.families.contains(&Family::of(target.ip)));

        let before = std::mem::take(&mut self.answered);
        let mut uncontested = Vec::new();
        for target in targets {
            let (ip, was_answered) = (target.ip, before.get(&target.ip).copied());
            let rival = hosts
                .get(&ip)
                .filter(|mac| !self.counts_nodes_only || self.node_macs.contains(*mac));
            self.answered.insert(ip, rival.is_some());
            match rival {
                // The rival may be isolated too. Then the lower Ethernet address yields first, or both would.
                Some(mac) if *mac < target.mac && was_answered != Some(true) => {}
                Some(_) => _ = self.kept.remove(&ip),
                None if was_answered == Some(false) => _ = self.kept.insert(ip),
                None => {
                    self.kept.insert(ip);
                    uncontested.push(target);
                }
            }
        }

        // Neighbours may still send to a rival that has yielded.
        if !uncontested.is_empty() {
            agenda.act(Effect::AnnounceAgain(uncontested));
        }
        agenda.look_at_all(now);
    }
}

#[cfg(test)]
mod tests {
    use decisions::placement::kernel::VipAddress;
    use decisions::placement::plan::Placed;

    use super::*;

    const VIP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(192, 0, 2, 9));
    const OWN: Mac = [2, 0, 0, 0, 0, 5];
    const LOWER: Mac = [2, 0, 0, 0, 0, 1];
    const HIGHER: Mac = [2, 0, 0, 0, 0, 9];
    const ROUTER: Mac = [4; 6];

    /// Whether an isolated node keeps the VIP: at first, and after each probe with these answers.
    fn kept_after(is_owner: bool, detects_conflicts: bool, answers: &[Option<Mac>]) -> Vec<bool> {
        let placed = Placed {
            address: VipAddress::local(2, VIP, 24),
            interface: "eth0".into(),
        };
        let mut plan = Plan::default();
        plan.verdicts.extend(is_owner.then_some((VIP, Verdict::Local(placed))));
        let other = Candidate {
            macs: [([192, 0, 2, 2].into(), HIGHER)].into(),
            ..Candidate::default()
        };
        let target = Target {
            link: 2,
            mac: OWN,
            ip: VIP,
            is_router: false,
        };
        let mut rivals = Rivals::default();
        rivals.isolate(&[Family::V4].into(), &plan, &[("other".to_owned(), other)].into());

        let mut kept = vec![rivals.kept().contains(&VIP)];
        for answer in answers {
            let (now, mut agenda) = (rivals.next_probe, Agenda::default());
            rivals.probe(now, vec![target], [OWN].into(), detects_conflicts, &mut agenda);
            assert!(matches!(agenda.take_effects()[..], [Effect::ProbeRivals(_)]));
            rivals.answered(now, &answer.iter().map(|mac| (VIP, *mac)).collect(), &mut agenda);
            kept.push(rivals.kept().contains(&VIP));
        }
        kept
    }

    #[test]
    fn isolated_owner_releases_only_while_another_host_answers() {
        let answers = [None, Some(HIGHER), Some(HIGHER), None];
        assert_eq!(kept_after(true, true, &answers), [true, true, false, false, true]);
    }

    #[test]
    fn isolated_node_takes_no_vip_before_a_probe() {
        assert_eq!(kept_after(false, true, &[Some(LOWER), None]), [false, false, true]);
    }

    #[test]
    fn higher_ethernet_address_yields_one_probe_later() {
        let answers = [Some(LOWER), None, Some(LOWER), Some(LOWER)];
        assert_eq!(kept_after(true, true, &answers), [true, true, true, true, false]);
    }

    #[test]
    fn only_nodes_count_without_conflict_detection() {
        let answers = [Some(ROUTER), Some(ROUTER), Some(HIGHER)];
        assert_eq!(kept_after(true, false, &answers), [true, true, true, false]);
    }
}
