//! The chains of the table `purelb-flows`. `docs/dsr-protocol.md` has the states of a flow.

use strum::{AsRefStr, EnumIter};

use crate::dataplane::netfilter::table::ChainHook;
use crate::dataplane::netfilter::uapi::{
    NF_INET_FORWARD, NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT, NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING,
};

/// A chain of the table. `nft list` shows its name in kebab case, such as `serve-locally`. The kernel rejects any path
/// through more than 16 chains.
///
/// If a chain reads the packet's priority field, its comment ends with what that field holds on entry: usually the ID
/// of the port's backends, or a peer's number.
#[derive(Clone, Copy, Debug, EnumIter, AsRefStr)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Chain {
    // Hooks
    /// Consumes the packets with which the agent renews its lease.
    RenewLease,
    /// Finds packets of peers' connections that conntrack would mistake for packets of a local connection.
    BeforeConntrack,
    /// Finds packets for Service ports, ICMP errors about those ports, and probes.
    Prerouting,
    /// Translates a new connection that this node serves to one of its own Pods.
    DnatToLocalPod,
    /// Sends a forwarded new flow back to its sender if kube-proxy knows no Pod for it.
    ReturnUntranslated,
    /// Changes the destination of a copy that is on its way to a peer, so that IPVS ignores it.
    BeforeIpvs,
    /// Restores the destination that [`Self::BeforeIpvs`] has changed.
    AfterIpvs,
    /// Counts new connections to VIPs and probes that reach the node's firewall.
    BeforeFirewall,
    /// Counts new connections to VIPs and probes that have passed the node's firewall.
    AfterFirewall,
    /// Finds SYNs on their way to a Pod, and SYN-ACKs that leave this node.
    Postrouting,
    /// Finds SYNs on their way to a Pod in the host network.
    Input,
    /// Finds SYN-ACKs from Pods in the host network.
    Output,

    // Packets of clients
    /// Branches by the state of the packet's flow. Priority: backend ID.
    Classify,
    /// Branches by the state of a UDP packet's flow. Priority: backend ID.
    ClassifyDatagram,
    /// Serves a packet of a connection that this node tracks.
    AcceptTracked,
    /// Counts a completed connection that this node has served instead of forwarding it. Priority: the reason for
    /// serving it.
    CompleteLocalHandshake,

    // New flows
    /// Branches by the port's forwarding mode. Priority: backend ID.
    BeginFlow,
    /// Forwards a new flow if its hop is known to work, or to test the hop as a trial or a sample. Priority: backend
    /// ID.
    ForwardByEvidence,
    /// Forwards a new flow without evidence that its hop works. Priority: backend ID.
    ForwardAlways,
    /// Forwards a new flow that this node cannot serve. Priority: backend ID.
    ForwardRemoteOnly,
    /// Lets kube-proxy choose among all Pods.
    ServeByAnyPod,
    /// Sets the priority to a sticky client's remembered peer, or else to the slot's peer. Priority: backend ID.
    ChoosePeer,
    /// Keeps a sticky client's node if it is alive, and otherwise chooses the slot's peer. Priority: peer.
    KeepStickyPeer,
    /// Sets the priority to the peer of the packet's slot, or to 0 for this node. Priority: backend ID.
    LookupSlot,
    /// Remembers a new flow's peer, and sends the packet there. Priority: peer.
    AssignPeer,
    /// Remembers the connection as open, and records that its hop works. Priority: peer.
    CompleteHandshake,

    // Repeated SYNs
    /// Sends the second SYN to the peer that got the first. Priority: peer.
    ResendSyn,
    /// Serves the third or a later SYN on this node, if the port allows it. Priority: peer.
    HandleThirdSyn,
    /// Counts a further SYN that this node cannot serve, and sends it to the same peer.
    ResendUnanswered,
    /// Separates SYNs from SYN-ACKs.
    CheckHandshake,
    /// Finds this node's SYN-ACKs for flows that have also been forwarded to a peer.
    CheckSynAck,
    /// Records the acknowledgement number with which the client would accept this SYN-ACK.
    RecordExpectedAck,
    /// Marks the flow as contested.
    MarkContested,
    /// Determines whether the client has accepted this node's SYN-ACK or the peer's. Priority: backend ID.
    ResolveContest,
    /// Forgets the flow's peer, because the client has accepted this node's SYN-ACK.
    EndContestLocally,
    /// Counts the client as evidence against forwarding, unless it is already counted. Priority: peer.
    CountRescued,

    // Slow Pods
    /// Records that a Pod gets a forwarded SYN.
    RecordPodSyn,
    /// Records that a Pod has replied to a forwarded SYN.
    RecordPodAnswer,
    /// Tells the node that forwarded a SYN that the SYN has arrived, and that the Pod isn't replying. Priority: backend
    /// ID.
    SendReceipt,
    /// Handles a peer's receipt, after which the connection no longer counts as evidence against forwarding.
    AcceptReceipt,

    // Open flows
    /// Sends a packet of an open flow to the remembered peer, the slot's peer or the VIP's previous owner. Priority:
    /// backend ID.
    ContinueFlow,
    /// Remembers the flow's peer, or counts that the flow table is full. Priority: peer.
    RememberFlow,
    /// Moves the flow to the closing state, in which it expires after a few idle seconds. Priority: peer.
    CloseFlow,
    /// Sends the packet to its flow's peer, or begins a search if that peer is gone. Priority: peer.
    SendToRemembered,
    /// Forwards a datagram of a remembered UDP flow. Priority: peer.
    ContinueSession,
    /// Forgets a UDP flow whose peer fails its probes. Priority: peer.
    EndUnreachableSession,
    /// Begins a UDP flow, or searches for it first if its VIP has just moved. Priority: backend ID.
    BeginSession,
    /// Hides a peer's reply from conntrack while it crosses a bridge of this node. Priority: backend ID.
    SkipBridgedReply,

    // Searches
    /// Marks the flow as searched.
    BeginSearch,
    /// Finds the next peer to query. Priority: the peer that was queried last, or 0 at the start of a search.
    QueryNextPeer,
    /// Queries the peer if it seems alive, and otherwise decides whether to continue the search. Priority: peer.
    QueryPeer,
    /// Queries the next peer although it seems dead.
    QueryDeadPeer,
    /// Sends the packet to the peer as a query. Priority: peer.
    SendQuery,
    /// Remembers the peer that has reported that it tracks the flow. Priority: peer.
    RememberFoundPeer,
    /// Begins a new UDP flow or drops the packet, because this node is searching too much.
    AbandonSearch,
    /// Handles a packet whose search has found no peer. It begins a new flow, unless it is from the middle of a TCP or
    /// QUIC connection.
    EndSearch,
    /// Chooses the node that rejects a packet whose connection no node tracks. Priority: backend ID.
    DeliverUntracked,

    // Packets of peers
    /// Branches by the message in the DSCP. Priority: backend ID.
    ClassifyFromPeer,
    /// Sends a packet that this node cannot serve back to the peer that forwarded it.
    ReturnToSender,
    /// Handles a packet that a peer has sent back: searches for an open flow, or assigns a new flow again. Priority:
    /// backend ID.
    HandleReturned,
    /// Tells the querying peer whether this node tracks the flow.
    AnswerQuery,
    /// Tells the querying peer that this node tracks the flow, and serves the packet. Priority: peer.
    ClaimFlow,
    /// Sends an ICMP error to the peer of its flow, or a copy to the first peer.
    ForwardIcmpError,
    /// Sends a copy of an ICMP error to the first peer, and serves the original if this node has the VIP. Priority:
    /// peer.
    BeginIcmpRelay,
    /// Serves or returns an ICMP error, or sends a returned one to the next peer.
    RelayIcmpError,
    /// Sends a returned ICMP error to the next peer. Priority: peer.
    ContinueIcmpRelay,
    /// Separates the agent's probes from those of peers.
    SendProbe,
    /// Sends the agent's probe to its peer.
    CopyProbe,
    /// Returns a peer's probe, or records one that has come back.
    AnswerProbe,

    // Loop prevention
    /// Adds 1 to the TTL, and returns.
    RefundHop,
    /// Removes a message that didn't come from a peer, and returns. Drops it if its TTL has run out.
    ClearStrayMessage,
    /// Drops or serves a packet whose TTL has run out. Returns to the calling chain if the packet may take one more
    /// hop.
    ExpirePacket,
    /// Returns unless a frame for another MAC address is a DSR packet from another node.
    CheckBridgedFrame,
    /// Leaves a DSR frame for another host to the bridge, and hides it from conntrack.
    PassBridgedFrame,
    /// Marks the flow as busy if it begins many searches, and returns.
    MeterSearch,
    /// Drops a message if its flow has used up its budget for the peer, and returns otherwise. Priority: peer.
    SpendBudget,

    // Ends of a packet's path
    /// Sends the packet to the peer. Returns to the calling chain only if the peer is gone. Priority: peer.
    SendToPeer,
    /// Sends a copy to the peer, resets the priority to 0, and returns. Priority: peer.
    CopyToPeer,
    /// Removes the message from the DSCP, and serves the packet.
    ClearAndServe,
    /// Leaves the packet to kube-proxy, with the priority 0.
    ServeLocally,
}

impl Chain {
    /// The hook of a base chain. `None` for a chain that is only entered from other chains.
    pub(super) const fn hook(self) -> Option<ChainHook> {
        Some(match self {
            // Before `raw` (-300), where the earliest firewalls drop packets.
            Self::RenewLease => ChainHook("filter", NF_INET_PRE_ROUTING, -390),
            // Connection tracking is at -200.
            Self::BeforeConntrack => ChainHook("filter", NF_INET_PRE_ROUTING, -201),
            Self::Prerouting => ChainHook("filter", NF_INET_PRE_ROUTING, -199),
            // Before kube-proxy, and before new connections bypass Pods of dead nodes (-105).
            Self::DnatToLocalPod => ChainHook("nat", NF_INET_PRE_ROUTING, -106),
            // After kube-proxy (-100). The kernel skips this chain once an earlier one has translated the flow.
            Self::ReturnUntranslated => ChainHook("nat", NF_INET_PRE_ROUTING, 0),
            // IPVS is at -99 and -98.
            Self::BeforeIpvs => ChainHook("filter", NF_INET_LOCAL_OUT, -100),
            Self::AfterIpvs => ChainHook("filter", NF_INET_LOCAL_OUT, -97),
            // After source NAT (100) has changed the source of a Pod's reply to the VIP.
            Self::Postrouting => ChainHook("filter", NF_INET_POST_ROUTING, 200),
            // After any firewall.
            Self::Input => ChainHook("filter", NF_INET_LOCAL_IN, 1000),
            // Before any firewall.
            Self::Output => ChainHook("filter", NF_INET_LOCAL_OUT, -199),
            Self::BeforeFirewall => ChainHook("filter", NF_INET_FORWARD, -1000),
            Self::AfterFirewall => ChainHook("filter", NF_INET_FORWARD, 1000),
            _ => return None,
        })
    }
}
