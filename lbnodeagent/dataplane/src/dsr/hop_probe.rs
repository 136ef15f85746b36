//! Probes the path to a peer and back, using packets that look like a forwarded connection.
//!
//! The agent sends a SYN and an ACK to its own loopback interface, from a dummy address to a VIP's port. This node's
//! DSR table forwards them, the peer's table returns them, and this node's table records them in a map. They therefore
//! pass the same firewalls and switches as a client's packets, but reach no Pod.
//!
//! No SYN-ACK is sent between the SYN and the ACK. A real forwarded connection looks the same to a firewall between the
//! nodes, because the replies go directly to the client.
//!
//! No firewall sees the packets inside the tunnel, so the ACK has another job there: it is a full-size packet.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crds::Family;
use linux::neighbor::NeighborAnnouncer;
use linux::netfilter::expr::{LOOPBACK_IFINDEX, TCP_ACK, TCP_SYN};
use linux::netfilter::table::port_key;
use liveness::health::round::{FirewallReading, FirewallVerdict, HostQuery};

use super::counters::FlowCounter;
use super::health::{HopProbe, ProbeFault};
use super::nft;
use super::probe_packet::ProbePacket;
use super::rules::probe_source;
use super::tunnel::addresses::is_next_hop;
use crate::kube_proxy::masquerade_mark;

/// How long each attempt waits for the packets to return. The next attempt resends the probes that haven't passed.
const ECHO_TIMEOUTS: [Duration; 3] = [
    Duration::from_millis(20),
    Duration::from_millis(100),
    Duration::from_millis(300),
];
/// The start of the dynamic port range (RFC 6335).
const FIRST_DYNAMIC_PORT: u16 = 0xc000;
const DISCARD_PORT: u16 = 9;

/// Runs probes, and returns the result of each.
///
/// # Errors
/// If the packets cannot be sent, or the table cannot be read.
pub async fn run_probes(
    socket: &NeighborAnnouncer,
    probes: &[HopProbe],
) -> io::Result<Vec<(HopProbe, Result<(), ProbeFault>)>> {
    let nonce = getrandom::u32().map_err(|error| io::Error::other(error.to_string()))?;
    let [a, b, c, d] = nonce.to_be_bytes();
    let packets = ProbePacketBuilder {
        source_port: FIRST_DYNAMIC_PORT | u16::from_be_bytes([a, b]),
        nonce: u16::from_be_bytes([c, d]),
    };

    let mut results: Vec<_> = probes.iter().map(|probe| (*probe, Err(ProbeFault::Dropped))).collect();
    for wait in ECHO_TIMEOUTS {
        let missing = results.iter().filter(|(_, result)| result.is_err());
        let frames = missing.flat_map(|(HopProbe { hop, target }, _)| {
            [TCP_SYN, TCP_ACK].map(|flags| packets.build_frame(*target, hop.peer, hop.link, flags))
        });
        let frames: Vec<Vec<u8>> = frames.collect();
        if frames.is_empty() {
            break;
        }

        for frame in frames {
            socket.send(LOOPBACK_IFINDEX, &frame).await.map_err(io::Error::other)?;
        }

        tokio::time::sleep(wait).await;
        let echoes = nft::read_probe_echoes()?;
        for (probe, result) in &mut results {
            *result = packets.check_echoes(probe, &echoes);
        }
    }
    Ok(results)
}

/// Tests whether the node's firewall passes routed packets, and reads the firewall counters for real connections.
/// Probes are sent, as needed, to a dummy address, to remote Pods, to local Pods, and to remote Pods with kube-proxy's
/// masquerade mark set. Returns `None` if the DSR table is missing, or if a verdict needs a Pod and no Pod can be
/// probed.
pub fn probe_firewall(socket: &NeighborAnnouncer, family: Family, query: &HostQuery) -> Option<FirewallReading> {
    let passes_any = |targets: &[IpAddr], mark| {
        let mut results = targets
            .iter()
            .filter_map(|ip| passes_firewall(socket, *ip, mark))
            .peekable();
        results.peek().is_some().then(|| results.any(|has_passed| has_passed))
    };
    let passes_marked = || passes_any(&query.remote_pods, masquerade_mark(family).unwrap_or(0));

    let passes_unknown = passes_any(&[probe_source(family)], 0);
    let verdict = if passes_unknown == Some(true) || passes_any(&query.remote_pods, 0) == Some(true) {
        FirewallVerdict::Open
    } else {
        match (passes_any(&query.local_pods, 0), passes_marked()) {
            (Some(true), _) | (None, Some(true)) => FirewallVerdict::Open,
            (_, Some(false)) => FirewallVerdict::Closed,
            (Some(false), _) => FirewallVerdict::DropsForLocalPods,
            (None, None) => return None,
        }
    };

    let counters = nft::read_counters(family)?;
    Some(FirewallReading {
        verdict,
        reached: counters.get(FlowCounter::BeforeFirewall),
        passed: counters.get(FlowCounter::AfterFirewall),
    })
}

/// Makes the kernel route a SYN to `ip`, and returns whether the SYN passes the node's firewall. The DSR table drops
/// the SYN afterwards. Returns `None` if the SYN doesn't reach the firewall.
fn passes_firewall(socket: &NeighborAnnouncer, ip: IpAddr, mark: u32) -> Option<bool> {
    let family = Family::of(ip);
    let frame = local_syn_frame((ip, DISCARD_PORT).into());

    // The loopback interface delivers the packet before the call returns.
    let before = nft::read_counters(family)?;
    socket.send_marked(LOOPBACK_IFINDEX, &frame, mark).ok()?;
    let after = nft::read_counters(family)?;

    let has_grown = |counter| after.get(counter) > before.get(counter);
    has_grown(FlowCounter::ProbeBeforeFirewall).then(|| has_grown(FlowCounter::ProbeAfterFirewall))
}

/// Builds a SYN to send on the loopback interface. It carries no peer number, so it never leaves this node.
pub(crate) fn local_syn_frame(target: SocketAddr) -> Vec<u8> {
    let packets = ProbePacketBuilder {
        source_port: FIRST_DYNAMIC_PORT,
        nonce: 0,
    };
    packets.build_frame(target, 0, 0, TCP_SYN)
}

/// Builds the packets for one batch of probes. Each packet carries the link index in its TCP acknowledgement number and
/// the peer's number in its sequence number, where the DSR rules read them.
struct ProbePacketBuilder {
    source_port: u16,
    nonce: u16,
}

impl ProbePacketBuilder {
    /// The value for the TCP window field, which serves as a packet ID. It distinguishes the SYN from the ACK, and both
    /// from earlier probes.
    fn tcp_window(&self, flags: u8) -> u16 {
        self.nonce ^ u16::from(flags)
    }

    fn check_echoes(&self, probe: &HopProbe, echoes: &BTreeMap<(Family, Vec<u8>), bool>) -> Result<(), ProbeFault> {
        let hop = probe.hop;
        let echo = |flags: u8| {
            let key = [
                hop.link.to_ne_bytes(),
                hop.peer.to_ne_bytes(),
                port_key(self.tcp_window(flags)),
            ];
            echoes.get(&(hop.family, key.concat())).copied()
        };
        match (echo(TCP_SYN), echo(TCP_ACK)) {
            (None, _) => Err(ProbeFault::Dropped),
            (Some(false), _) | (_, Some(false)) => Err(ProbeFault::DscpRewritten),
            (Some(true), None) if is_next_hop(probe.target.ip()) => Err(ProbeFault::LargePacketDropped),
            (Some(true), None) => Err(ProbeFault::StatefulFirewall),
            (Some(true), Some(true)) => Ok(()),
        }
    }

    fn build_frame(&self, target: SocketAddr, peer: u32, link: u32, flags: u8) -> Vec<u8> {
        let packet = ProbePacket {
            source: SocketAddr::new(probe_source(Family::of(target.ip())), self.source_port),
            target,
            numbers: [peer, link],
            flags,
            window: self.tcp_window(flags),
            is_full_size: flags == TCP_ACK && is_next_hop(target.ip()),
        };
        packet.to_frame([[0; 6]; 2])
    }
}
