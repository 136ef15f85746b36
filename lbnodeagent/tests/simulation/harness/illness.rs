//! Faults of living nodes, and what their health checks see of them.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crds::Family;
use linux::neighbor::claim_listener::BEACON_ADDRESS;
use liveness::health::round::{
    EchoCount, EchoRequest, FirewallReading, FirewallVerdict, HealthReadings, HealthRound, HostQuery, HostReading,
};

use super::event::SimEvent;
use super::node::ETH_LINK;
use super::scenario::{FAULT_WINDOW, Illness, Scenario};
use super::topology::{NodeSetup, link_of};
use super::{MS, SECOND, Simulation};

impl Simulation {
    pub(crate) fn schedule_illness(&mut self) {
        let count = self.nodes.len();
        let first = self.rng.index_below(count);
        let at = self.rng.time_between(FAULT_WINDOW.0, FAULT_WINDOW.1);
        match self.options.scenario {
            Scenario::IllNodes(illness) => {
                self.schedule_at(at, SimEvent::SetIllness(first, Some(illness)));
                if count > 3 {
                    self.schedule_at(
                        at + 5 * SECOND,
                        SimEvent::SetIllness((first + 1) % count, Some(illness)),
                    );
                }
                // Without the API server, no agent could start there.
                if illness != Illness::ReceivesNothing {
                    self.schedule_at(at + 16 * SECOND, SimEvent::Stop(first));
                    self.schedule_at(at + 18 * SECOND, SimEvent::Restart(first));
                }
            }
            Scenario::SharedIllness(illness) => {
                let end = at + self.rng.between(SECOND, 8 * SECOND);
                for node in 0..count {
                    self.schedule_at(at, SimEvent::SetIllness(node, Some(illness)));
                    self.schedule_at(end, SimEvent::SetIllness(node, None));
                }
            }
            _ => {
                self.schedule_at(at, SimEvent::Crash(first));
                self.schedule_at(at + 3 * SECOND, SimEvent::Restart(first));
            }
        }
    }

    pub(crate) fn change_illnesses(&mut self, node: usize, change: impl FnOnce(&mut BTreeSet<Illness>)) {
        let received_nothing = self.nodes[node].has_illness(Illness::ReceivesNothing);
        change(&mut self.nodes[node].illnesses);
        if received_nothing != self.nodes[node].has_illness(Illness::ReceivesNothing) {
            self.spread_membership(node);
        }
        self.schedule(MS, SimEvent::Step(node, true));
    }

    /// Whether a packet passes the cable of a node.
    pub(crate) fn passes_cable(&mut self, node: usize) -> bool {
        !self.nodes[node].has_illness(Illness::PacketLoss) || !self.rng.with_percent_chance(30)
    }

    /// Sends the requests of a round. Returns their replies.
    pub(crate) fn send_requests(&mut self, node: usize, round: &HealthRound) -> HealthReadings {
        let mut readings = HealthReadings::default();
        for request in &round.requests {
            let family = Family::of(request.ip);
            self.count_frame(node, family, "health");
            if request.ip == BEACON_ADDRESS {
                for to in self.broadcast(node, usize::try_from(request.link - ETH_LINK).unwrap(), family) {
                    self.nodes[to].health_answers.answers.insert((request.link, request.ip));
                }
            } else if self.are_connected(node, node, 0, family)
                && self.reaches_router(node, request.ip)
                && (0..2).all(|_| self.passes_cable(node))
                && self.router_answers(family)
            {
                readings.answers.insert((request.link, request.ip));
            }
        }

        for EchoRequest { ip, count, .. } in &round.echoes {
            let peer = self.nodes.iter().position(|peer| peer.has_address(*ip)).unwrap();
            let mut answers = |probes| (0..probes).map(|_| u32::from(self.is_echoed(node, peer, *ip))).sum();
            let (short, long) = (answers(count.short), answers(count.long));
            readings
                .echoes
                .extend((short + long > 0).then_some((*ip, EchoCount { short, long })));
        }
        readings
    }

    fn is_echoed(&mut self, node: usize, peer: usize, ip: IpAddr) -> bool {
        let sim_peer = &self.nodes[peer];
        sim_peer.process.is_some()
            && sim_peer.answers_probes
            && !sim_peer.is_firewalled
            && !self.is_paused(peer)
            && self.passes_ip(node, peer, link_of(ip), Family::of(ip))
            && (0..2).all(|_| {
                self.passes_cable(node)
                    && self.passes_cable(peer)
                    && !self.rng.with_percent_chance(self.options.loss_percent)
            })
    }

    pub(crate) fn read_health(&mut self, node: usize, round: &HealthRound) -> HealthReadings {
        let setup = self.topology().setup;
        let is_closed = self.nodes[node].has_illness(Illness::Firewall);
        let firewall = FirewallReading {
            verdict: if is_closed {
                FirewallVerdict::Closed
            } else {
                FirewallVerdict::Open
            },
            // The firewall or a network policy drops 50 connections a second.
            reached: u64::try_from(self.now.since_start().as_millis() / 20).unwrap(),
            passed: 0,
        };
        let to_reading = |query: &HostQuery| HostReading {
            firewall: query.probes_firewall.then_some(firewall),
            has_router: setup == NodeSetup::RouteInOtherTable,
            ..HostReading::default()
        };

        let mut not_forwarding = round.interfaces.clone();
        not_forwarding.retain(|(_, name)| {
            self.nodes[node].has_illness(Illness::NoForwarding)
                || (setup == NodeSetup::ManagementCard && node == 0 && name == "eth1")
        });
        HealthReadings {
            not_forwarding,
            hosts: round
                .hosts
                .iter()
                .map(|(family, query)| (*family, to_reading(query)))
                .collect(),
            ..std::mem::take(&mut self.nodes[node].health_answers)
        }
    }
}
