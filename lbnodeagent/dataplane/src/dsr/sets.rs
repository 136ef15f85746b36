//! The sets and maps of the nftables table `purelb-flows`.
//!
//! A *hop* is the path to one peer over one link. A *slot* is a hash bucket of clients that is assigned to one node. In
//! a *search*, this node asks its peers one at a time whether they track a flow.

use std::time::Duration;

use linux::netfilter::table::{NftDataType, NftTable, SetSpec};

// Sets that the agent writes.

/// Maps a VIP, protocol and port to the ID of the port's backends.
pub(super) const SERVICES_MAP: &str = "services";
/// The VIPs in [`SERVICES_MAP`].
pub(super) const VIPS_SET: &str = "addresses";
/// The VIPs and UDP ports that carry QUIC.
pub(super) const QUIC_PORTS_SET: &str = "quic";
/// Maps a VIP, protocol, port and index to a local Pod's IP and port.
pub(super) const LOCAL_PODS_MAP: &str = "pods";
/// Maps a VIP to the peer that owned it before this node.
pub(super) const PREVIOUS_OWNERS_MAP: &str = "former";
/// VIPs whose traffic has recently started arriving at this node.
pub(super) const MOVED_VIPS_SET: &str = "moved";
/// The VIPs in [`MOVED_VIPS_SET`] that this node announces as local VIPs.
pub(super) const MOVED_LOCAL_VIPS_SET: &str = "moved-local";
/// Maps a backend ID and a hash slot to the peer that gets the slot's new connections. Slots that are assigned to this
/// node have no element.
pub(super) const SLOT_PEERS_MAP: &str = "first";
pub(super) const PEERS_BY_MAC_MAP: &str = "peers";
/// The keys of [`PEERS_BY_MAC_MAP`], as a set. Older kernels cannot test whether a map has a key.
pub(super) const PEER_MACS_SET: &str = "senders";
/// Maps a link and a peer to the peer's address on that link.
pub(super) const HOP_ADDRESSES_MAP: &str = "hops";
/// Maps a peer to one of its addresses, for packets that arrive on a link that the peer isn't on.
pub(super) const PEER_ADDRESSES_MAP: &str = "nodes";
/// Peers that do not seem dead.
pub(super) const LIVE_PEERS_SET: &str = "alive";
/// The hops (pairs of a link and a peer) over which a live peer is reachable.
pub(super) const LIVE_HOPS_SET: &str = "near";
/// The hops in [`LIVE_HOPS_SET`] that have passed their last probe.
pub(super) const VERIFIED_HOPS_SET: &str = "verified";
/// Peers that don't echo this node's probes.
pub(super) const UNREACHABLE_PEERS_SET: &str = "unreachable-peers";
/// Maps each peer to the peer that is queried after it about an unknown flow. The key 0 maps to the first peer.
pub(super) const NEXT_PEER_MAP: &str = "next";
/// Like [`NEXT_PEER_MAP`], but with a separate order for each link. A link's order includes only the peers that are
/// reachable on that link.
pub(super) const NEXT_ON_LINK_MAP: &str = "next-on-link";
/// Peers that seem dead, but whose silence could still be explained by a paused VM or a full queue.
pub(super) const LATE_PEERS_SET: &str = "late-peers";
/// Peers that are expected to reply to probes. No rule uses this set. It is stored so that the agent can read it after
/// a restart.
pub(super) const PROBEABLE_PEERS_SET: &str = "probeable-peers";
/// The interfaces on which traffic from external clients arrives.
pub(super) const EXTERNAL_LINKS_SET: &str = "links";
/// The links in [`EXTERNAL_LINKS_SET`], and this node's other [Ethernet links](super::ethernet_links).
pub(super) const LAN_LINKS_SET: &str = "lan-links";
/// This node's Linux bridges.
pub(super) const BRIDGES_SET: &str = "bridges";
/// The MAC addresses at which this node receives frames through a bridge.
pub(super) const LOCAL_MACS_SET: &str = "local-macs";
/// The MAC addresses from which this node forwards packets. They identify its own frames if a switch floods them back.
pub(super) const SOURCE_MACS_SET: &str = "source-macs";

// Sets that the agent writes only if the tunnel is enabled.

/// The VIPs in [`VIPS_SET`] whose flows may be in another subnet.
pub(super) const ROUTED_VIPS_SET: &str = "routed";
/// Like [`NEXT_PEER_MAP`], for the VIPs in [`ROUTED_VIPS_SET`]. It includes the peers behind the tunnel.
pub(super) const NEXT_ROUTED_MAP: &str = "next-routed";

// Sets that the rules update as packets pass.

/// Maps a forwarded flow to its peer.
pub(super) const FLOWS_MAP: &str = "flows";
/// Maps a forwarded connection to its peer until the handshake is complete. It is separate from [`FLOWS_MAP`], so that
/// a SYN flood doesn't displace open connections.
pub(super) const PENDING_FLOWS_MAP: &str = "pending";
/// Maps a forwarded connection to its peer after the client has retransmitted its SYN.
pub(super) const REPEATED_FLOWS_MAP: &str = "repeats";
/// Maps a forwarded connection to its peer after the client has sent a FIN or a reset.
pub(super) const CLOSING_FLOWS_MAP: &str = "closing";
/// Connections whose peer has confirmed that the SYN reached its Pod. If their handshake is slow, that doesn't count as
/// a DSR failure.
pub(super) const DELIVERED_FLOWS_SET: &str = "delivered";
/// The (client, VIP) pairs of SYNs that peers have forwarded here. This node watches for its Pod's reply to each SYN.
pub(super) const WATCHED_CLIENTS_SET: &str = "watched";
/// VIPs whose Pod has replied to a forwarded SYN in the last few seconds.
pub(super) const RESPONSIVE_VIPS_SET: &str = "responsive";
/// VIPs whose Pod has received a forwarded SYN and hasn't replied yet. A VIP isn't added while it is in
/// [`RESPONSIVE_VIPS_SET`].
pub(super) const UNRESPONSIVE_VIPS_SET: &str = "unresponsive";
/// Connections that were forwarded to a peer, but whose SYN this node has also replied to. The client may accept either
/// node's SYN-ACK.
pub(super) const CONTESTED_FLOWS_SET: &str = "contests";
/// For each connection in [`CONTESTED_FLOWS_SET`]: the client's IP and port, and the acknowledgement number that the
/// client will send if it accepts this node's SYN-ACK.
pub(super) const EXPECTED_ACKS_SET: &str = "expected-acks";
/// Maps a connection that this node serves itself, because the path to its slot's peer is being tested, to that peer.
/// The element is removed when the handshake completes, or when the connection is forwarded after all.
pub(super) const HELD_FLOWS_MAP: &str = "kept";
/// Connections that were picked at random to test the path to a peer, and haven't completed their handshake yet.
pub(super) const SAMPLED_FLOWS_SET: &str = "samples";
/// Flows whose peer is unknown, and that this node is currently asking its peers about.
pub(super) const SEARCHED_FLOWS_SET: &str = "searches";
/// The client IPs and ports, VIPs and ports of flows that a peer has just claimed, each with that peer.
pub(super) const FOUND_FLOWS_SET: &str = "found-flows";
/// Implements session affinity: maps a client IP, VIP and port to the peer that serves the client, or to 0 for this
/// node.
pub(super) const STICKY_CLIENTS_MAP: &str = "clients";
/// Clients whose new connections are left to kube-proxy, because they have just retransmitted a SYN.
pub(super) const FALLBACK_CLIENTS_SET: &str = "fallbacks";
/// Clients that already count as a DSR failure. Either this node had to serve one of their connections after forwarding
/// it, or their test connection in [`SAMPLED_FLOWS_SET`] hasn't completed. Their new connections are left to
/// kube-proxy, so that each client counts only once.
pub(super) const COUNTED_CLIENTS_SET: &str = "counted";
/// The (link, peer) pairs over which a connection has completed its handshake in the last few seconds.
pub(super) const PROVEN_HOPS_SET: &str = "proven";
/// The (link, peer) pairs over which a connection has completed its handshake, with no failure since. Peer number 0
/// means that a handshake has completed with any peer on the link.
pub(super) const TRUSTED_HOPS_SET: &str = "trusted";
/// The (client, peer) pairs that have completed a handshake in the last few seconds.
pub(super) const PROVEN_CLIENTS_SET: &str = "proven-clients";
/// The (link, peer) pairs that have had no recent success and are being tested. One connection has been forwarded over
/// each pair, and hasn't completed its handshake yet.
pub(super) const TRIAL_HOPS_SET: &str = "trials";
/// The (link, peer) pairs that were trusted a moment ago, when their burst began or a SYN went unanswered. They take a
/// burst of connections if they are still trusted.
pub(super) const BURST_HOPS_SET: &str = "bursts";
/// The (link, peer) pairs that have taken a burst, and haven't completed a handshake since.
pub(super) const SPENT_BURSTS_SET: &str = "spent-bursts";
/// The client IPs, VIPs and ports of flows that cross a bridge on this node on their way to a peer. Conntrack tracks
/// these flows in a zone of their own.
pub(super) const BRIDGED_CLIENTS_SET: &str = "bridged-clients";
/// Connections whose SYN has entered this node's firewall, and hasn't left it.
pub(super) const STOPPED_SYNS_SET: &str = "stopped-syns";
/// The client IPs, VIPs and ports for which a SYN has entered this node's firewall, and none has left it since.
pub(super) const STOPPED_CLIENTS_SET: &str = "stopped-clients";
/// The elements that have only just been added to [`STOPPED_CLIENTS_SET`], so that their SYN may still pass.
pub(super) const ENTERING_CLIENTS_SET: &str = "entering-clients";
/// The client IPs, VIPs and ports for which a Pod on this node has just answered a SYN.
pub(super) const ANSWERED_CLIENTS_SET: &str = "answered-clients";
/// The client IPs, VIPs and ports that are left to kube-proxy, because this node's or a peer's firewall stops them.
pub(super) const RETURNED_CLIENTS_SET: &str = "returned-clients";
/// The VIPs, ports and Pod IPs for which a client in [`RETURNED_CLIENTS_SET`] has got a SYN-ACK. The agent reads them.
pub(super) const FALLBACK_ANSWERS_SET: &str = "fallback-answers";
/// Records the probes that peers have echoed. The value is 1 if the DSCP survived the round trip, and 0 otherwise.
pub(super) const PROBE_ECHOES_MAP: &str = "echoes";
/// Has one element while an agent keeps renewing its [lease](super::lease). The key is the Ethernet type of the table's
/// IP family.
pub(super) const LEASE_SET: &str = "lease";

// Sets for the rate limits on DSR messages and bursts. The rules update these sets too.

/// One token bucket per flow, which measures how often the flow triggers a search for its peer.
pub(super) const SEARCH_RATES_SET: &str = "search-rates";
/// Flows that have recently emptied their token bucket in [`SEARCH_RATES_SET`]. They may send more queries than other
/// flows.
pub(super) const BUSY_FLOWS_SET: &str = "busy-flows";
/// One token bucket per flow and peer, which limits flow queries, ICMP errors or probes.
pub(super) const SMALL_BUDGETS_SET: &str = "small-budgets";
/// One token bucket per flow and peer, which limits all DSR messages.
pub(super) const LARGE_BUDGETS_SET: &str = "large-budgets";
/// One token bucket per pair in [`BURST_HOPS_SET`], which limits the size of its burst.
pub(super) const BURST_BUDGETS_SET: &str = "burst-budgets";

/// The maximum number of remembered flows per IP family. When the table is full, a TCP connection's peer is found by
/// hashing or by querying the peers, and this node serves new UDP flows itself if it can.
pub const MAX_FLOWS: u32 = 1 << 17;
/// The default maximum number of elements in a set that the rules update.
const MAX_DYNAMIC_ELEMENTS: u32 = 1 << 16;
/// How long an idle flow is remembered. This is longer than conntrack's timeout for a UDP flow.
const FLOW_TIMEOUT: Duration = Duration::from_mins(3);
/// How long a flow is remembered after the client's FIN or reset. Each packet restarts this timeout, so a half-closed
/// connection keeps its peer during a download. After a longer pause, the peer is found again by hashing or by querying
/// the peers.
pub const CLOSING_FLOW_TIMEOUT: Duration = Duration::from_secs(8);
/// The largest `timeoutSeconds` that Kubernetes allows for session affinity.
const STICKY_CLIENT_TIMEOUT: Duration = Duration::from_hours(24);
/// How long a port is left to kube-proxy after that has helped a client that a firewall stops.
const FALLBACK_ANSWER_TIMEOUT: Duration = Duration::from_mins(5);
/// How long a stopped SYN is remembered for the client's next connection.
const STOPPED_CLIENT_TIMEOUT: Duration = Duration::from_mins(5);
/// How long a Pod's answer excuses its client's stopped SYNs. If a new policy stops them all, the receiver serves each
/// excused connection 2 s later. That is still within [`HOP_EVIDENCE_TIMEOUT`], so it doesn't count as a DSR failure.
const ANSWERED_CLIENT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a SYN may take to pass a firewall. Some network plugins queue it for a program to decide.
const FIREWALL_TIMEOUT: Duration = Duration::from_millis(250);
/// kube-proxy's default conntrack timeout for an idle TCP connection.
const BRIDGED_CLIENT_TIMEOUT: Duration = Duration::from_hours(24);
/// How long an incomplete handshake is remembered. Every client retransmits its first SYN within this time.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a connection is remembered after a retransmitted SYN. This exceeds the round-trip time of a slow client.
const REPEATED_SYN_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a peer's confirmation of a SYN is remembered. It must outlast the flow's entry in [`REPEATED_FLOWS_MAP`].
const DELIVERED_FLOW_TIMEOUT: Duration = Duration::from_mins(1);
/// How long a Pod counts as responsive after a reply. This is shorter than [`HOP_EVIDENCE_TIMEOUT`], so that a node
/// notices that its Pod hangs before its peers start testing the path to it.
const RESPONSIVE_VIP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a Pod counts as unresponsive, unless it replies sooner. This must span the gap between a peer's first test
/// connection and its later ones.
const UNRESPONSIVE_VIP_TIMEOUT: Duration = Duration::from_mins(1);
/// Elements of [`TRUSTED_HOPS_SET`] aren't meant to expire. This timeout only cleans up after nodes that are gone.
const TRUSTED_HOP_TIMEOUT: Duration = Duration::from_hours(30 * 24);
/// How long a connection stays in [`CONTESTED_FLOWS_SET`]. This is longer than conntrack's timeout for a half-open
/// connection (`nf_conntrack_tcp_timeout_syn_recv`).
const CONTEST_TIMEOUT: Duration = Duration::from_mins(2);
/// How long a client is left to kube-proxy after DSR has failed for it. Only then can the client count as a failure
/// again. This equals the time for which DSR first stays off after failures, not counting early retries.
pub(super) const COUNTED_CLIENT_TIMEOUT: Duration = Duration::from_mins(5);
/// Kept small because the agent empties [`COUNTED_CLIENTS_SET`] when its peers change, which must not delay a failover.
const MAX_COUNTED_CLIENTS: u32 = 1 << 12;
/// How long a completed handshake shows that the path to a peer works. An incomplete test connection is remembered for
/// the same time.
const HOP_EVIDENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a burst lasts. Clients retransmit an unanswered SYN after this time.
const BURST_TIMEOUT: Duration = Duration::from_secs(1);
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(10);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long further replies from a flow's peer leave the flow's entry as it is.
const FOUND_FLOW_TIMEOUT: Duration = Duration::from_secs(1);
/// An idle token bucket refills completely within this time, so its element can then expire.
const BUDGET_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the rules keep using the agent's peer assignments and Pod lists after the agent has crashed. A running
/// agent renews the lease every second.
pub const LEASE_TIMEOUT: Duration = Duration::from_secs(8);
/// [`LEASE_SET`] has only one live element, but expired elements take up room until the kernel collects them.
const MAX_LEASE_ELEMENTS: u32 = 16;

/// All sets and maps except those in [`budget_set_specs`]. The elements that describe VIPs expire after `vip_timeout`.
pub(super) fn set_specs(table: NftTable, vip_timeout: Duration) -> [SetSpec; 57] {
    use NftDataType as Type;

    // Peer numbers and backend IDs have the type of the packet's priority field, because rules store them there.
    let address = table.address_type();
    let number = Type::CLASS_ID;
    let hop = Type::concat(&[Type::INTERFACE_INDEX, number]);
    let flow = Type::concat(&[address, Type::PORT, address, Type::PROTOCOL, Type::PORT]);
    let client = Type::concat(&[address, address, Type::PROTOCOL, Type::PORT]);
    let client_and_peer = Type::concat(&[address, number]);
    let client_and_vip = Type::concat(&[address, address]);
    let port = Type::concat(&[address, Type::PORT]);
    let client_and_port = Type::concat(&[address, address, Type::PORT]);
    let port_and_pod = Type::concat(&[address, Type::PORT, address]);
    let connection = Type::concat(&[address, Type::PORT, address, Type::PORT]);
    let ack = Type::concat(&[address, Type::PORT, Type::MARK]);
    let echo = Type::concat(&[Type::INTERFACE_INDEX, number, Type::PORT]);

    [
        SetSpec::new(SERVICES_MAP, table.vip_port_type(), Some(number)).with_timeout(vip_timeout),
        SetSpec::new(VIPS_SET, address, None).with_timeout(vip_timeout),
        SetSpec::new(QUIC_PORTS_SET, port, None).with_timeout(vip_timeout),
        table.pod_map(LOCAL_PODS_MAP).with_timeout(vip_timeout),
        SetSpec::new(PREVIOUS_OWNERS_MAP, address, Some(number)).with_timeout(vip_timeout),
        SetSpec::new(MOVED_VIPS_SET, address, None).with_timeout(vip_timeout),
        SetSpec::new(MOVED_LOCAL_VIPS_SET, address, None).with_timeout(vip_timeout),
        SetSpec::new(SLOT_PEERS_MAP, Type::concat(&[number, Type::MARK]), Some(number)),
        SetSpec::new(PEERS_BY_MAC_MAP, Type::MAC_ADDRESS, Some(number)),
        SetSpec::new(PEER_MACS_SET, Type::MAC_ADDRESS, None),
        SetSpec::new(HOP_ADDRESSES_MAP, hop, Some(address)),
        SetSpec::new(PEER_ADDRESSES_MAP, number, Some(address)),
        SetSpec::new(LIVE_PEERS_SET, number, None),
        SetSpec::new(LIVE_HOPS_SET, hop, None),
        SetSpec::new(VERIFIED_HOPS_SET, hop, None),
        SetSpec::new(UNREACHABLE_PEERS_SET, number, None),
        SetSpec::new(NEXT_PEER_MAP, number, Some(number)),
        SetSpec::new(NEXT_ON_LINK_MAP, hop, Some(number)),
        SetSpec::new(LATE_PEERS_SET, number, None),
        SetSpec::new(PROBEABLE_PEERS_SET, number, None),
        SetSpec::new(EXTERNAL_LINKS_SET, Type::INTERFACE_INDEX, None),
        SetSpec::new(LAN_LINKS_SET, Type::INTERFACE_INDEX, None),
        SetSpec::new(BRIDGES_SET, Type::INTERFACE_INDEX, None),
        SetSpec::new(LOCAL_MACS_SET, Type::MAC_ADDRESS, None),
        SetSpec::new(SOURCE_MACS_SET, Type::MAC_ADDRESS, None),
        dynamic_set(FLOWS_MAP, flow, Some(number), FLOW_TIMEOUT).with_dynamic_size(MAX_FLOWS),
        dynamic_set(PENDING_FLOWS_MAP, flow, Some(number), HANDSHAKE_TIMEOUT),
        dynamic_set(REPEATED_FLOWS_MAP, flow, Some(number), REPEATED_SYN_TIMEOUT),
        dynamic_set(CLOSING_FLOWS_MAP, flow, Some(number), CLOSING_FLOW_TIMEOUT).with_dynamic_size(MAX_FLOWS),
        dynamic_set(DELIVERED_FLOWS_SET, flow, None, DELIVERED_FLOW_TIMEOUT),
        dynamic_set(WATCHED_CLIENTS_SET, client_and_vip, None, HANDSHAKE_TIMEOUT),
        dynamic_set(RESPONSIVE_VIPS_SET, address, None, RESPONSIVE_VIP_TIMEOUT),
        dynamic_set(UNRESPONSIVE_VIPS_SET, address, None, UNRESPONSIVE_VIP_TIMEOUT),
        dynamic_set(CONTESTED_FLOWS_SET, flow, None, CONTEST_TIMEOUT),
        dynamic_set(EXPECTED_ACKS_SET, ack, None, CONTEST_TIMEOUT),
        dynamic_set(HELD_FLOWS_MAP, flow, Some(number), HANDSHAKE_TIMEOUT),
        dynamic_set(SAMPLED_FLOWS_SET, flow, None, HANDSHAKE_TIMEOUT),
        dynamic_set(SEARCHED_FLOWS_SET, flow, None, SEARCH_TIMEOUT),
        dynamic_set(
            FOUND_FLOWS_SET,
            Type::concat(&[connection, number]),
            None,
            FOUND_FLOW_TIMEOUT,
        ),
        dynamic_set(STICKY_CLIENTS_MAP, client, Some(number), STICKY_CLIENT_TIMEOUT),
        dynamic_set(FALLBACK_CLIENTS_SET, address, None, FALLBACK_TIMEOUT),
        dynamic_set(COUNTED_CLIENTS_SET, address, None, COUNTED_CLIENT_TIMEOUT).with_dynamic_size(MAX_COUNTED_CLIENTS),
        dynamic_set(PROVEN_HOPS_SET, hop, None, HOP_EVIDENCE_TIMEOUT),
        dynamic_set(TRUSTED_HOPS_SET, hop, None, TRUSTED_HOP_TIMEOUT),
        dynamic_set(PROVEN_CLIENTS_SET, client_and_peer, None, HOP_EVIDENCE_TIMEOUT),
        dynamic_set(TRIAL_HOPS_SET, hop, None, HOP_EVIDENCE_TIMEOUT),
        dynamic_set(BURST_HOPS_SET, hop, None, BURST_TIMEOUT),
        dynamic_set(SPENT_BURSTS_SET, hop, None, TRUSTED_HOP_TIMEOUT),
        dynamic_set(BRIDGED_CLIENTS_SET, client, None, BRIDGED_CLIENT_TIMEOUT),
        dynamic_set(STOPPED_SYNS_SET, connection, None, HANDSHAKE_TIMEOUT),
        dynamic_set(STOPPED_CLIENTS_SET, client_and_port, None, STOPPED_CLIENT_TIMEOUT),
        dynamic_set(ENTERING_CLIENTS_SET, client_and_port, None, FIREWALL_TIMEOUT),
        dynamic_set(ANSWERED_CLIENTS_SET, client_and_port, None, ANSWERED_CLIENT_TIMEOUT),
        dynamic_set(RETURNED_CLIENTS_SET, client_and_port, None, FALLBACK_TIMEOUT),
        dynamic_set(FALLBACK_ANSWERS_SET, port_and_pod, None, FALLBACK_ANSWER_TIMEOUT),
        dynamic_set(PROBE_ECHOES_MAP, echo, Some(number), SEARCH_TIMEOUT),
        dynamic_set(LEASE_SET, Type::ETHER_TYPE, None, LEASE_TIMEOUT).with_dynamic_size(MAX_LEASE_ELEMENTS),
    ]
}

pub(super) const fn tunnel_set_specs(table: NftTable) -> [SetSpec; 2] {
    [
        SetSpec::new(ROUTED_VIPS_SET, table.address_type(), None),
        SetSpec::new(NEXT_ROUTED_MAP, NftDataType::CLASS_ID, Some(NftDataType::CLASS_ID)),
    ]
}

/// The sets for the rate limits on DSR messages and bursts. The table also works without them.
pub(super) fn budget_set_specs(table: NftTable) -> [SetSpec; 5] {
    use NftDataType as Type;

    let address = table.address_type();
    let flow = Type::concat(&[address, Type::PORT, address, Type::PROTOCOL]);
    let flow_and_peer = Type::concat(&[flow, Type::CLASS_ID]);
    let hop = Type::concat(&[Type::INTERFACE_INDEX, Type::CLASS_ID]);
    [
        dynamic_set(SEARCH_RATES_SET, flow, None, BUDGET_TIMEOUT),
        dynamic_set(BUSY_FLOWS_SET, flow, None, BUDGET_TIMEOUT),
        dynamic_set(SMALL_BUDGETS_SET, flow_and_peer, None, BUDGET_TIMEOUT),
        dynamic_set(LARGE_BUDGETS_SET, flow_and_peer, None, BUDGET_TIMEOUT),
        dynamic_set(BURST_BUDGETS_SET, hop, None, BURST_TIMEOUT),
    ]
}

const fn dynamic_set(name: &'static str, key: NftDataType, value: Option<NftDataType>, timeout: Duration) -> SetSpec {
    let set = SetSpec::new(name, key, value).with_timeout(timeout);
    set.with_dynamic_size(MAX_DYNAMIC_ELEMENTS)
}
