//! Packets of the failure detectors and announcements, with loss and delay.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use lbnodeagent::agent::AgentInput;
use linux::conflict_probe::ConflictProbeParams;
use liveness::detector::{DETECTOR_PORT, IncomingProbe, NeighborProbeParams, OutgoingMessage};
use liveness::gossip::HolderMessage;

use super::event::{KernelQuery, SimAnswer, SimEvent, SimProbe};
use super::node::mac;
use super::scenario::{FAULT_WINDOW, Illness};
use super::topology::{ArpHandling, address, link_index, link_of};
use super::{MS, SECOND, Simulation};

impl Simulation {
    pub(crate) fn are_connected(&self, first: usize, second: usize, link: usize, family: Family) -> bool {
        let is_available = |index: usize| {
            let node = &self.nodes[index];
            node.is_reachable_by(family) && !node.has_illness(Illness::ReceivesNothing)
        };
        is_available(first) && is_available(second) && !self.is_cut(link, first, second)
    }

    /// Whether the agents of two nodes can exchange IP packets.
    pub(crate) fn passes_ip(&self, first: usize, second: usize, link: usize, family: Family) -> bool {
        !self.nodes[first].is_agent_blocked
            && !self.nodes[second].is_agent_blocked
            && self.are_connected(first, second, link, family)
    }

    /// Sends a packet, which may be lost or delayed.
    fn send(&mut self, from: usize, to: usize, link: usize, family: Family, event: SimEvent) {
        let has_path = match event {
            SimEvent::ProbeArrives {
                kind: SimProbe::Kernel(_),
                ..
            }
            | SimEvent::AnswerArrives {
                kind: SimAnswer::Kernel(_),
                ..
            } => self.are_connected(from, to, link, family),
            _ => self.passes_ip(from, to, link, family),
        };
        if !has_path || self.rng.with_percent_chance(self.options.loss_percent) {
            return;
        }

        if !self.passes_cable(from) || !self.passes_cable(to) {
            return;
        }
        let mut delay = self.rng.between(MS / 10, 2 * MS);
        if self.options.loss_percent > 0 && self.rng.with_percent_chance(2) {
            delay += self.rng.between(MS, 60 * MS);
        }
        self.schedule(delay, event);
    }

    /// Whether a node receives a packet now. While its agent is paused, the packet waits in the socket.
    pub(crate) fn can_receive(&mut self, node: usize, family: Family, event: SimEvent) -> bool {
        let sim_node = &self.nodes[node];
        if sim_node.process.is_none() || !sim_node.is_reachable_by(family) {
            return false;
        }

        !self.defer_while_paused(node, event)
    }

    pub(crate) fn receive_probe(&mut self, event: SimEvent) {
        let SimEvent::ProbeArrives {
            by,
            at,
            link,
            family,
            kind,
        } = event
        else {
            return;
        };
        let target = &self.nodes[at];
        if !target.is_reachable_by(family) {
            return;
        }

        match kind {
            SimProbe::Kernel(query) => {
                if self.kernel_answers(at, query) {
                    self.nodes[at].health_answers.active_links.insert(link_index(link));
                    self.count_frame(at, family, "reply");
                    self.send_answer(at, by, link, family, SimAnswer::Kernel(query));
                }
            }
            SimProbe::Agent(probe, has_taken_over) => {
                if target.is_firewalled || !target.answers_probes || !self.can_receive(at, family, event) {
                    return;
                }
                let process = self.nodes[at].process.as_mut().unwrap();
                process.inbound.probed_at.insert(family, self.now);
                if has_taken_over {
                    self.deliver_input(at, AgentInput::TakenOver);
                }
                self.nodes[at].detector.handle_probe(self.now, probe);
                self.poll_detector(at);
            }
        }
    }

    /// Returns the node that a packet is for, and its question. No node's own IP may get a probe in any scenario.
    fn parse_query(&self, packet: &NeighborProbeParams) -> (usize, KernelQuery) {
        let (ip, is_probe) = (packet.ip, packet.own_ip.is_unspecified());
        let is_node_ip = self.nodes.iter().any(|node| node.has_address(ip));
        assert!(!(is_probe && is_node_ip), "seed {}: {ip} gets a probe", self.seed);
        let at = (0..self.nodes.len()).find(|index| mac(*index) == packet.mac);
        (at.unwrap(), KernelQuery { ip, is_probe })
    }

    fn kernel_answers(&self, at: usize, KernelQuery { ip, is_probe }: KernelQuery) -> bool {
        let target = &self.nodes[at];
        let dropping = if is_probe {
            ArpHandling::Inspection
        } else {
            ArpHandling::StrictRpFilter
        };
        let is_dropped = ip.is_ipv4() && (target.is_firewalled || self.topology().arp == dropping);
        !is_dropped && (target.node_addresses().any(|net| net.addr() == ip) || target.holds(ip))
    }

    fn switch_answers(&self, by: usize, query: KernelQuery) -> bool {
        let is_suppressed = self.topology().arp == ArpHandling::Suppression && query.ip.is_ipv4() && !query.is_probe;
        is_suppressed && self.nodes[by].is_reachable_by(Family::V4)
    }

    fn pass_kernel_answer(&mut self, to: usize, by: usize, link: usize, KernelQuery { ip, is_probe }: KernelQuery) {
        let detector = &mut self.nodes[to].detector;
        if ip.is_ipv4() && !is_probe {
            detector.handle_request_reply(self.now, link_index(link), ip, mac(by));
        } else {
            detector.handle_kernel_answer(self.now, link_index(link), ip, mac(by));
        }
    }

    /// The checks of live peers get their replies at once.
    fn run_arp_checks(&mut self, node: usize) {
        for (_, packet) in self.nodes[node].detector.poll_arp_checks(self.now) {
            let ((at, query), link) = (self.parse_query(&packet), link_of(packet.ip));
            let is_answered = self.are_connected(node, at, link, Family::V4) && self.kernel_answers(at, query);
            if is_answered || self.switch_answers(node, query) {
                self.pass_kernel_answer(node, at, link, query);
            }
        }
    }

    pub(crate) fn receive_answer(&mut self, to: usize, by: usize, link: usize, kind: SimAnswer) {
        let now = self.now;
        let sim_node = &mut self.nodes[to];
        match kind {
            SimAnswer::Kernel(query) => self.pass_kernel_answer(to, by, link, query),
            SimAnswer::Agent {
                session,
                sequence,
                penalty,
            } if session == sim_node.generation => {
                sim_node.detector.handle_agent_answer(now, sequence, penalty);
            }
            // A reply for the previous process.
            SimAnswer::Agent { .. } => {}
        }
        self.poll_detector(to);
    }

    fn send_answer(&mut self, by: usize, to: usize, link: usize, family: Family, kind: SimAnswer) {
        let event = SimEvent::AnswerArrives {
            to,
            by,
            link,
            family,
            kind,
        };
        self.send(by, to, link, family, event);
    }

    pub(crate) fn poll_detector(&mut self, node: usize) {
        let now = self.now;
        if self.nodes[node].process.is_none() {
            return;
        }

        let wait = self.nodes[node].paused_until.saturating_duration_since(now);
        if !wait.is_zero() {
            // After the packets that wait in the socket.
            self.schedule_poll(node, now + wait + MS / 100);
            return;
        }

        let messages = self.nodes[node].detector.poll(now);
        for message in messages {
            let (at, ip, kind) = match message {
                OutgoingMessage::Answer { to, session, sequence } => {
                    let prober = self.nodes.iter().position(|other| other.has_address(to.ip())).unwrap();
                    let penalty = self.nodes[node].detector.own_penalty(to.ip());
                    let answer = SimAnswer::Agent {
                        session,
                        sequence,
                        penalty,
                    };
                    self.send_answer(node, prober, link_of(to.ip()), Family::of(to.ip()), answer);
                    continue;
                }
                OutgoingMessage::Alert {
                    node: missing, silence, ..
                } => {
                    let missing = self.nodes.iter().position(|other| other.name == missing).unwrap();
                    self.rules.alerted_at.insert(missing, self.now);
                    for to in (0..self.nodes.len()).filter(|to| *to != node) {
                        let alert = SimEvent::AlertArrives {
                            to,
                            node: missing,
                            silence,
                        };
                        self.send(node, to, 0, Family::V4, alert);
                    }
                    continue;
                }
                OutgoingMessage::Probe {
                    address: ip,
                    sequence,
                    answer_interval,
                    has_taken_over,
                    ..
                } => {
                    let at = self.nodes.iter().position(|other| other.has_address(ip));
                    let source = address(link_of(ip), Family::of(ip), u16::try_from(node + 1).unwrap()).addr();
                    let sim_node = &self.nodes[node];
                    let probe = IncomingProbe {
                        source: (source, DETECTOR_PORT).into(),
                        session: sim_node.generation,
                        sequence,
                        answer_interval,
                    };
                    (at.unwrap(), ip, SimProbe::Agent(probe, has_taken_over))
                }
                OutgoingMessage::KernelProbe { neighbor_probe, .. } => {
                    let (at, query) = self.parse_query(&neighbor_probe);
                    self.trace(|| format!("node{node} probes the kernel: {query:?}"));
                    self.count_frame(node, Family::of(query.ip), "kernel");
                    if self.switch_answers(node, query) {
                        let answer = SimEvent::AnswerArrives {
                            to: node,
                            by: at,
                            link: link_of(query.ip),
                            family: Family::V4,
                            kind: SimAnswer::Kernel(query),
                        };
                        self.schedule(MS, answer);
                        continue;
                    }
                    (at, query.ip, SimProbe::Kernel(query))
                }
            };

            let family = Family::of(ip);
            let event = SimEvent::ProbeArrives {
                by: node,
                at,
                link: link_of(ip),
                family,
                kind,
            };
            self.send(node, at, link_of(ip), family, event);
        }

        self.run_arp_checks(node);

        let revision = self.nodes[node].detector.revision();
        if std::mem::replace(&mut self.nodes[node].published_revision, revision) != revision {
            self.trace(|| format!("node{node} hears {:?}", self.nodes[node].detector.peer_states()));
            self.schedule(Duration::ZERO, SimEvent::Step(node, true));
        }

        if let Some(at) = self.nodes[node].detector.next_deadline() {
            let sim_node = &mut self.nodes[node];
            sim_node.busy_loops = if at <= now { sim_node.busy_loops + 1 } else { 0 };
            assert!(sim_node.busy_loops < 3, "seed {}: what was due is done", self.seed);
            self.schedule_poll(node, at.max(now));
        }
    }

    fn schedule_poll(&mut self, node: usize, at: Uptime) {
        if self.nodes[node].poll_at.replace(at) != Some(at) {
            self.schedule(at.saturating_duration_since(self.now), SimEvent::PollDetector(node));
        }
    }

    pub(crate) fn send_announcement(&mut self, by: usize, vip: IpAddr, verify_ownership: bool) {
        if self.defer_while_paused(
            by,
            SimEvent::SendAnnouncement {
                by,
                vip,
                verify_ownership,
            },
        ) {
            return;
        }
        let sim_node = &self.nodes[by];
        let Some(process) = &sim_node.process else { return };
        if !sim_node.is_reachable_by(Family::of(vip)) || (verify_ownership && !process.announced.contains_key(&vip)) {
            return;
        }

        for _ in 0..=u8::from(vip.is_ipv4()) {
            self.count_frame(by, Family::of(vip), "announcement");
        }
        self.broadcast_claim(by, vip);
        if self.reaches_router(by, vip) {
            // A switch delivers broadcasts to all hosts in the same order.
            self.schedule(MS, SimEvent::AnnouncementArrives { by, vip });
        }
    }

    pub(crate) fn update_router(&mut self, by: usize, vip: IpAddr) {
        if self.neighbor_cache.insert(vip, by) != Some(by) {
            self.trace(|| format!("the router sends {vip} to node{by}"));
            self.redirects.push((self.now, vip, by));
        }
    }

    pub(crate) fn send_holder_message(&mut self, from: usize, address: IpAddr, message: HolderMessage) {
        let to = self.nodes.iter().position(|node| node.has_address(address)).unwrap();
        self.event_count += 1;
        self.holder_messages.insert(self.event_count, message);
        self.send(
            from,
            to,
            0,
            Family::V4,
            SimEvent::HolderMessageArrives(to, self.event_count),
        );
    }

    pub(crate) fn receive_holder_message(&mut self, node: usize, number: u64) {
        if self.can_receive(node, Family::V4, SimEvent::HolderMessageArrives(node, number)) {
            let message = self.holder_messages.remove(&number).unwrap();
            if let Some(list) = &message.list {
                self.trace(|| format!("node{node} learns that {} has {list:?}", message.sender));
            }
            self.deliver_input(node, AgentInput::HolderMessage(message));
        }
    }

    /// Sends the frames of a conflict probe. Returns the other nodes that reply.
    pub(crate) fn probe_conflicts(&mut self, by: usize, probe: &ConflictProbeParams) -> BTreeMap<IpAddr, usize> {
        let mut holders = BTreeMap::new();
        for ip in probe.targets.iter().map(|target| target.ip) {
            for frame in 0..3 {
                self.schedule(250 * MS * frame, SimEvent::SendConflictProbe(by, Family::of(ip)));
            }
            holders.extend(self.find_holder(by, ip).map(|at| (ip, at)));
        }
        holders
    }

    /// Another node that replies to a probe for this address now.
    pub(crate) fn find_holder(&self, by: usize, ip: IpAddr) -> Option<usize> {
        let answers = |at: &usize| {
            *at != by && self.answers_for(*at, ip) && self.are_connected(by, *at, link_of(ip), Family::of(ip))
        };
        (0..self.nodes.len()).find(answers)
    }

    /// Probes of a starting cluster are short, so that all VIPs have recorded owners when [`FAULT_WINDOW`] begins. A
    /// script that begins earlier gets probes of the full length.
    pub(crate) fn end_probe(&mut self, node: usize, result: AgentInput) {
        let has_early_fault = self.topology().script.iter().any(|(at, _)| *at < FAULT_WINDOW.0);
        let is_short = self.now < FAULT_WINDOW.0 && !has_early_fault;
        let duration = if is_short { MS } else { SECOND };

        self.probe_results
            .insert(self.event_count, (self.nodes[node].generation, result));
        self.schedule(duration, SimEvent::ConflictProbeEnds(node, self.event_count));
    }
}
