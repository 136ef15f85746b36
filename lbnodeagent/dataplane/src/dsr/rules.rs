//! The nftables rules that implement DSR. `nft list table ip purelb-flows` shows them on a node, and
//! `docs/dsr-protocol.md` describes the protocol.
//!
//! The rules run right after connection tracking. They must see a packet before kube-proxy chooses a Pod for it, and
//! before a firewall drops it for belonging to an untracked connection. Only a new flow that this node cannot serve
//! waits until the `mangle` filters have seen it.
//!
//! The *receiver* is the node where a client's packets arrive, and a *peer* is any other node. A *hop* is the path to
//! one peer over one link. A hash of the client's IP and port selects a *slot*, and each slot is assigned to a node. A
//! node *serves* a packet if it delivers the packet to a Pod instead of forwarding it to a peer.
//!
//! **A new connection** is forwarded to its slot's peer, over the link on which it arrived, and the receiver remembers
//! that peer. In Auto mode, the hop must have passed a probe. If no connection has completed its handshake over the hop
//! in the last few seconds, the receiver tests the hop. It forwards one TCP connection and a random sample of the
//! following ones, and serves the rest itself unless their SYN goes unanswered. If the hop's last TCP connection
//! succeeded, however long ago that was, the test begins with a burst of connections. UDP flows are forwarded only under
//! the same condition.
//!
//! **A retransmitted SYN** goes to the same peer as the first SYN, since the client may only be slow. In Auto mode, the
//! receiver serves the third SYN itself. The flow is then *contested*, because both nodes may have replied. The
//! client's acknowledgement number shows which reply the client has accepted.
//!
//! **A slow Pod** also makes clients retransmit their SYNs. The Pod's node then confirms each SYN with a *receipt*, so
//! that the receiver doesn't blame the delay on the network. The receipt changes nothing else, so a late reply from the
//! Pod still works.
//!
//! **A firewall** on the serving node sees the client's IP, and may stop a SYN that it would admit from kube-proxy. The
//! client is then left to kube-proxy for a while. See [`stopped_syns`].
//!
//! **Later packets** go to the remembered peer. No peer is remembered if the VIP has just moved, or if the flow was
//! idle for minutes. The packet then goes to its slot's peer or to the VIP's previous owner. If that peer doesn't track
//! the connection, it sends the packet back, and the receiver starts a *search*: it queries its peers one at a time,
//! and remembers the peer that tracks the connection. If no peer does, kube-proxy rejects the packet.
//!
//! The rules use the packet's priority field as a variable. It holds the ID of the port's backends, a peer's number or a
//! mark, as each [`Chain`] declares. The field is needed because `nft` cannot list a rule that uses one lookup's result
//! as the key for another lookup.
//!
//! [`ttl`] explains why no packet loops forever, and [`budget`] limits how often a packet can be copied.

#![allow(clippy::enum_glob_use, reason = "rules name chains as `nft list` does")]

mod bridged_flows;
mod bridged_frames;
mod budget;
mod classify;
mod delivery;
mod flow_state;
mod from_peers;
mod icmp_errors;
mod lease;
mod messages;
#[cfg(test)]
mod names;
mod new_flows;
mod open_flows;
mod packet;
mod priority;
mod probes;
mod receipts;
mod repeated_syns;
mod search;
mod stopped_syns;
mod ttl;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crds::Family;
use linux::netfilter::NftBatch;
use linux::netfilter::expr::{NftExpr, named_counter};
use linux::netfilter::table::NftTable;
use strum::IntoEnumIterator;

use super::chains::Chain;
use super::counters::FlowCounter;
use super::probe_packet::PROBE_TTL;

/// The destination port of the packet with which the agent renews the [`lease`] that marks the table as up to date. No
/// Service can use port 0, so a probe is never mistaken for a renewal.
pub(super) const LEASE_PORT: u16 = 0;

/// Writes the chains and rules for one IP family into a batch.
pub(super) struct ChainWriter<'a> {
    table: NftTable,
    batch: &'a mut NftBatch,
    /// Whether routed VIPs have their own order of flow queries, which includes the peers behind the tunnel.
    has_tunnel: bool,
}

impl<'a> ChainWriter<'a> {
    pub(super) const fn new(table: NftTable, batch: &'a mut NftBatch) -> Self {
        Self {
            table,
            batch,
            has_tunnel: false,
        }
    }

    pub(super) fn create_chains(&mut self) {
        for chain in Chain::iter() {
            self.table.add_chain(self.batch, chain.as_ref(), chain.hook());
        }
    }

    /// Writes the chains that do not depend on Services.
    pub(super) fn write_fixed_chains(&mut self, has_tunnel: bool) {
        self.has_tunnel = has_tunnel;
        self.write_lease_chain();
        self.write_bridged_frame_chains();
        self.write_copy_check();
        self.write_classify_chains();
        self.write_new_flow_chains();
        self.write_hop_health_chains();
        self.write_repeated_syn_chains();
        self.write_slow_pod_chains();
        self.write_syn_ack_chains();
        self.write_before_conntrack_chains();
        self.write_sticky_chains();
        self.write_open_flow_chains();
        self.write_search_chains();
        self.write_ttl_chains();
        self.write_peer_reply_chains();
        self.write_icmp_error_chains();
        self.write_firewall_chains();
        self.write_stopped_syn_chains();
        self.write_probe_chains();
        self.write_delivery_chains();
        self.write_ipvs_chains();
    }
}

/// The source IP of probes. It is a reserved dummy address that no client has (RFC 7600, RFC 9780).
pub(crate) fn probe_source(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::new(192, 0, 0, 8).into(),
        Family::V6 => Ipv6Addr::new(0x100, 0, 0, 1, 0, 0, 0, 1).into(),
    }
}

fn increment(counter: FlowCounter) -> NftExpr {
    named_counter(counter.into())
}
