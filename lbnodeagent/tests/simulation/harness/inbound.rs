//! What an agent's runtime hears from other nodes: their announcements, and whether gossip and probes arrive at all.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use lbnodeagent::agent::AgentInput;

use super::event::SimEvent;
use super::node::mac;
use super::scenario::Illness;
use super::topology::{link_index, link_of};
use super::{MS, Simulation};

// The intervals of the Linux runtime.
const CLAIM_READ_INTERVAL: Duration = Duration::from_millis(100);
const INBOUND_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const RECENT_PROBE_WINDOW: Duration = Duration::from_secs(3);

#[derive(Default)]
pub(crate) struct InboundTraffic {
    /// The unread announcements in the socket, with the last sender for each VIP.
    claims: BTreeMap<IpAddr, usize>,
    next_read_at: Uptime,
    pub(crate) probed_at: BTreeMap<Family, Uptime>,
    gossip_bytes: u64,
    had_gossip: bool,
}

impl Simulation {
    /// Broadcasts a frame and returns the nodes that receive it. A node that receives nothing still sends.
    pub(crate) fn broadcast(&mut self, by: usize, link: usize, family: Family) -> Vec<usize> {
        let mut receivers: Vec<usize> = (0..self.nodes.len()).filter(|to| *to != by).collect();
        receivers.retain(|&to| {
            [by, to].iter().all(|node| self.nodes[*node].is_reachable_by(family))
                && !self.nodes[to].has_illness(Illness::ReceivesNothing)
                && !self.is_cut(link, by, to)
                && self.passes_cable(by)
                && self.passes_cable(to)
                && !self.rng.with_percent_chance(self.options.loss_percent)
        });

        for to in &receivers {
            self.nodes[*to].health_answers.active_links.insert(link_index(link));
        }
        receivers
    }

    pub(crate) fn broadcast_claim(&mut self, by: usize, vip: IpAddr) {
        for to in self.broadcast(by, link_of(vip), Family::of(vip)) {
            self.yield_to_announcement(to, by, vip);
            let Some(process) = &mut self.nodes[to].process else {
                continue;
            };
            let is_first = process.inbound.claims.is_empty();
            process.inbound.claims.insert(vip, by);

            if is_first {
                let wait = process
                    .inbound
                    .next_read_at
                    .saturating_duration_since(self.now)
                    .max(2 * MS);
                self.schedule(wait, SimEvent::ReadClaims(to));
            }
        }
    }

    pub(crate) fn read_claims(&mut self, node: usize) {
        if self.defer_while_paused(node, SimEvent::ReadClaims(node)) {
            return;
        }
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };
        process.inbound.next_read_at = self.now + CLAIM_READ_INTERVAL;
        let mut claims = std::mem::take(&mut process.inbound.claims);
        claims.retain(|vip, _| process.announced.contains_key(vip));

        for (vip, by) in claims {
            self.trace(|| format!("node{node} hears node{by} claim {vip}"));
            self.deliver_input(
                node,
                AgentInput::AddressClaimed((link_index(link_of(vip)), vip), mac(by)),
            );
        }
    }

    pub(crate) fn check_inbound(&mut self, node: usize, generation: u64) {
        let event = SimEvent::CheckInbound(node, generation);
        if generation != self.nodes[node].generation || self.defer_while_paused(node, event) {
            return;
        }
        let has_gossip = (0..self.nodes.len()).any(|other| other != node && self.can_gossip(node, other));
        let Some(process) = &mut self.nodes[node].process else {
            return;
        };

        let inbound = &mut process.inbound;
        inbound.gossip_bytes += u64::from(has_gossip || inbound.had_gossip);
        inbound.had_gossip = has_gossip;
        inbound.probed_at.retain(|_, at| self.now < *at + RECENT_PROBE_WINDOW);
        let families = inbound.probed_at.keys().copied().collect();

        let agent = process.agent.as_mut().unwrap();
        if agent.record_inbound_traffic(families, inbound.gossip_bytes) {
            self.schedule(Duration::ZERO, SimEvent::Step(node, true));
        }
        self.schedule(INBOUND_CHECK_INTERVAL, event);
    }
}
