//! Schedules and applies the faults of a scenario.

use crds::Family;

use super::event::SimEvent;
use super::scenario::{ALLOCATOR_DOWNTIME, BURST_VIPS, FAULT_WINDOW, IMAGE_PULL_TIME, Scenario, TIERS};
use super::{MS, SECOND, Simulation};

impl Simulation {
    pub(crate) fn schedule_faults(&mut self) {
        let count = self.options.nodes;
        let (begin, end) = FAULT_WINDOW;

        match self.options.scenario {
            Scenario::BusyNodes | Scenario::PacedBusyNodes => {
                for _ in 0..count * 10 {
                    let node = self.rng.index_below(count);
                    let at = self.rng.time_between(begin, end);
                    let time = self.rng.between(MS, 400 * MS);
                    self.schedule_at(at, SimEvent::Pause(node, time));
                }
            }
            Scenario::RandomFailures => {
                self.random_faults = 1 + self.rng.below(4);
                for _ in 0..self.random_faults {
                    self.schedule_random_failure();
                }
            }
            Scenario::RecreatedService => {
                let at = self.rng.time_between(begin, end);
                self.schedule_at(at, SimEvent::RecreateService);
            }
            Scenario::GrowingService => {
                for i in 0..BURST_VIPS {
                    self.schedule_at(begin + 5 * MS * i.into(), SimEvent::AddVips);
                }
                self.schedule_at(end, SimEvent::AddVips);
            }
            Scenario::FirewalledNode => {
                let node = self.rng.index_below(count);
                let at = self.rng.time_between(begin, end);
                self.schedule_at(at, SimEvent::BlockDetector(node, true));
            }
            Scenario::LateProxy => {
                let node = self.rng.index_below(count);
                let at = self.rng.time_between(begin, end);
                let back = at + self.rng.between(SECOND, 5 * SECOND);
                self.schedule_at(at, SimEvent::Crash(node));
                self.schedule_at(back, SimEvent::Restart(node));
                let wait = self.rng.between(4 * SECOND, 10 * SECOND);
                self.schedule_at(back + wait, SimEvent::ProxyReady(node));
            }
            Scenario::IllNodes(_) | Scenario::SharedIllness(_) | Scenario::RebootWithoutApi => self.schedule_illness(),
            Scenario::NoProxy => {}
            Scenario::Network(topology) => self.schedule_network_faults(topology),
            Scenario::SlowUpgrade => {
                let mut at = self.rng.time_between(begin, end);
                for node in 0..count {
                    self.schedule_at(at, SimEvent::Stop(node));
                    self.schedule_at(at + IMAGE_PULL_TIME, SimEvent::Restart(node));
                    at += IMAGE_PULL_TIME + 4 * SECOND;
                }
            }
            Scenario::LateAllocator => {
                self.schedule_at(begin, SimEvent::Stop(0));
                self.schedule_at(begin + 2 * SECOND, SimEvent::Restart(0));
                self.schedule_at(begin + ALLOCATOR_DOWNTIME, SimEvent::AllocatorAdopts);
            }
            Scenario::ChangingLabels => {
                for _ in 0..8 {
                    let node = self.rng.index_below(count);
                    let event = if self.rng.with_percent_chance(60) {
                        SimEvent::Relabel(node)
                    } else {
                        SimEvent::ChangeAffinity
                    };
                    let at = self.rng.time_between(begin, end);
                    self.schedule_at(at, event);
                }
            }
            Scenario::MovingPods => {
                for _ in 0..6 {
                    let at = self.rng.time_between(begin, end);
                    self.schedule_at(at, SimEvent::MovePods);
                }
            }
            Scenario::PreferredNodeCrashes => {
                for node in (0..self.options.nodes).step_by(TIERS.len()) {
                    let at = self.rng.time_between(begin, end);
                    self.schedule_at(at, SimEvent::Crash(node));
                    self.schedule_at(at + 4 * SECOND, SimEvent::Restart(node));
                }
            }
            Scenario::RollingUpgrade | Scenario::SelectorUpgrade => {
                let mut at = begin;
                for node in 0..self.options.nodes {
                    self.schedule_at(at, SimEvent::Stop(node));
                    let time = self.rng.between(1000 * MS, 3000 * MS);
                    self.schedule_at(at + time, SimEvent::Restart(node));
                    // A DaemonSet goes on when the Pod is ready.
                    at += time + 4 * SECOND;
                }
            }
        }
    }

    fn schedule_random_failure(&mut self) {
        let node = self.rng.index_below(self.options.nodes);
        let at = self.rng.time_between(FAULT_WINDOW.0, FAULT_WINDOW.1);
        let time = self.rng.between(20 * MS, 3000 * MS);

        let (fault, recovery) = match self.rng.below(7) {
            6 => (SimEvent::Stop(node), SimEvent::Restart(node)),
            4 => (
                SimEvent::LoseFamily(node, Family::V4),
                SimEvent::RegainFamily(node, Family::V4),
            ),
            5 => (
                SimEvent::LoseFamily(node, Family::V6),
                SimEvent::RegainFamily(node, Family::V6),
            ),
            0 => (SimEvent::Disconnect(node), SimEvent::Reconnect(node)),
            1 => (SimEvent::Kill(node), SimEvent::Restart(node)),
            2 => (SimEvent::Crash(node), SimEvent::Restart(node)),
            _ => (SimEvent::Pause(node, time), SimEvent::Resume(node)),
        };

        self.schedule_at(at, fault);
        self.schedule_at(at + time, recovery);
    }

    pub(crate) fn apply_fault(&mut self, event: SimEvent) {
        self.rules.disturbed_at = self.now;
        match event {
            SimEvent::Disconnect(node) => {
                self.nodes[node].is_disconnected = true;
                self.spread_membership(node);
            }
            SimEvent::Reconnect(node) => {
                self.nodes[node].is_disconnected = false;
                self.spread_membership(node);
                self.spread_false_deaths(node);
            }
            SimEvent::SetCarrier(node, has_carrier) => {
                self.nodes[node].has_carrier = has_carrier;
                self.spread_membership(node);
                if has_carrier {
                    self.spread_false_deaths(node);
                }
                self.schedule(MS, SimEvent::Step(node, true));
            }

            // The VIPs go too, as with `ip address flush`.
            SimEvent::LoseFamily(node, family) => {
                let sim_node = &mut self.nodes[node];
                sim_node.lost_families.insert(family);
                sim_node.vips.retain(|(_, vip), _| Family::of(*vip) != family);
                if family == Family::V4 {
                    self.spread_membership(node);
                }
                self.schedule(MS, SimEvent::Step(node, true));
            }
            SimEvent::RegainFamily(node, family) => {
                let now = self.now;
                self.nodes[node].lost_families.remove(&family);
                self.nodes[node].regained_at.insert(family, now);
                if family == Family::V4 {
                    self.spread_membership(node);
                }
                self.schedule(MS, SimEvent::Step(node, true));
            }

            SimEvent::Kill(node) => {
                self.stop_renewing_lease(node);
                self.nodes[node].process = None;
                self.spread_membership(node);
            }
            SimEvent::Stop(node) => {
                if self.defer_while_paused(node, event) {
                    return;
                }
                let has_peers = self.nodes[node].live_members.len() > 1;
                if let Some(process) = self.nodes[node].process.as_mut().filter(|process| !process.is_leaving) {
                    process.is_leaving = true;
                    self.with_host(node, async |agent, host| agent.shut_down(host, has_peers).await);
                    self.continue_shutdown(node);
                }
            }

            SimEvent::SetCut(cut, is_cut) => self.set_cut(cut, is_cut),
            SimEvent::SetIllness(node, illness) => self.change_illnesses(node, |all| match illness {
                Some(illness) => _ = all.insert(illness),
                None => all.clear(),
            }),
            SimEvent::EndIllness(node, illness) => self.change_illnesses(node, |all| _ = all.remove(&illness)),
            SimEvent::SetApiFault(node, fault, true) => _ = self.nodes[node].api_faults.insert(fault),
            SimEvent::SetApiFault(node, fault, false) => _ = self.nodes[node].api_faults.remove(&fault),
            SimEvent::ProxyReady(node) => self.nodes[node].has_proxy_rules = true,
            SimEvent::AllocatorAdopts => {
                if let Some(node) = self.awaiting_adoption.take() {
                    self.schedule(MS, SimEvent::SyncService(node));
                }
            }

            SimEvent::Crash(node) => {
                let is_late = self.options.scenario == Scenario::LateProxy;
                let sim_node = &mut self.nodes[node];
                sim_node.has_proxy_rules &= !is_late;
                sim_node.is_up = false;
                sim_node.process = None;
                sim_node.vips.clear();
                sim_node.yield_table = None;
                sim_node.has_dummy = false;
                self.spread_membership(node);
            }
            SimEvent::Restart(node) => match &self.nodes[node].process {
                // A paused agent has not handled its stop signal yet.
                Some(process) if process.is_leaving || self.is_paused(node) => self.schedule(100 * MS, event),
                Some(_) => {}
                None => self.start_agent(node),
            },

            SimEvent::Pause(node, time) => {
                self.stop_renewing_lease(node);
                let until = self.now + time;
                let sim_node = &mut self.nodes[node];
                sim_node.paused_until = sim_node.paused_until.max(until);
                // Its part of the gossip is paused too.
                self.spread_membership(node);
                self.schedule(time, SimEvent::Resume(node));
            }
            SimEvent::BlockAgent(node, is_blocked) => {
                self.nodes[node].is_agent_blocked = is_blocked;
                self.spread_membership(node);
            }
            SimEvent::Resume(node) => self.spread_membership(node),
            SimEvent::BlockDetector(node, is_blocked) => self.nodes[node].is_firewalled = is_blocked,
            _ => {}
        }
    }
}
