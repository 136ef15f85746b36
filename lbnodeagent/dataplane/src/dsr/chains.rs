//! The chains of the DSR table, `purelb-flows`. The [parent module](super) defines *peer*, *hop*, *slot* and *search*,
//! and `docs/dsr-protocol.md` describes the states of a flow.

use linux::netfilter::table::ChainHook;
use linux::netfilter::uapi::{
    NF_INET_FORWARD, NF_INET_LOCAL_IN, NF_INET_LOCAL_OUT, NF_INET_POST_ROUTING, NF_INET_PRE_ROUTING,
};
use strum::{AsRefStr, EnumIter};

/// A chain of the table. `nft list` shows its name in kebab case, such as `serve-locally`.
///
/// Chains pass a value to each other in the packet's priority field. `Chain::priority_on_entry` declares which. The
/// tests in `nft/control_flow.rs` check every jump against it, and limit the number of chains on a path.
#[derive(Clone, Copy, Debug, EnumIter, AsRefStr)]
#[strum(serialize_all = "kebab-case")]
pub(super) enum Chain {
    // Hooks
    /// Consumes the keepalive packets that show that the agent is still maintaining the table. See [`super::lease`].
    RenewLease,
    /// Catches packets that belong to a peer's connection, before conntrack can mistake them for part of a local
    /// connection.
    BeforeConntrack,
    /// Picks out the packets that DSR handles: probes, packets for Service ports, and ICMP errors about Service ports.
    Prerouting,
    /// Resumes the new flows that this node cannot serve, after its own `prerouting` filters have seen them.
    AfterMangle,
    /// Keeps kube-proxy from translating a flow that only crosses a bridge.
    KeepBridgedDestination,
    /// Keeps the host from masquerading a flow that only crosses a bridge.
    KeepBridgedSource,
    /// Applies DNAT to a new connection that this node serves, directing it to a Pod on this node.
    DnatToLocalPod,
    /// Returns a new flow to the peer that forwarded it, if kube-proxy has no Pod for the flow.
    ReturnUntranslated,
    /// Temporarily changes the destination address of a packet that is being copied to a peer, so that IPVS ignores the
    /// copy.
    BeforeIpvs,
    /// Restores the destination that [`Self::BeforeIpvs`] has changed.
    AfterIpvs,
    /// Counts the probes and new VIP connections that reach the node's firewall, and finds SYNs on their way to a Pod.
    BeforeFirewall,
    /// Counts the probes and new VIP connections that have passed the node's firewall.
    AfterFirewall,
    /// Finds SYNs for Pods in the host network before they reach the node's firewall.
    BeforeInputFirewall,
    /// Finds copies on their way to a peer, SYNs on their way to a Pod, and SYN-ACKs that leave this node.
    Postrouting,
    /// Finds SYNs on their way to a Pod in the host network.
    Input,
    /// Finds SYN-ACKs from Pods in the host network, SYNs that IPVS has sent on, and the firewall's rejections.
    Output,

    // Packets from clients
    /// Dispatches a packet according to its flow's state.
    Classify,
    /// Dispatches a UDP packet according to its flow's state.
    ClassifyDatagram,
    /// Accepts a packet that belongs to a connection in this node's conntrack table.
    AcceptTracked,
    /// Serves a flow's first packet locally, unless it comes from an external client. Returns to the calling chain
    /// otherwise.
    CheckNewFlow,

    // New flows
    /// Dispatches a new flow according to the port's DSR mode.
    BeginFlow,
    /// Forwards a new flow if the path to its peer is known to work. Also tests unproven paths, by forwarding one trial
    /// connection or a burst, and a random sample of the rest.
    ForwardByEvidence,
    /// Ends a burst once it has reached its maximum size, and returns to the calling chain.
    MeterBurst,
    /// Forwards a new flow without checking that DSR works on the path to its peer.
    ForwardAlways,
    /// Forwards a new flow that this node cannot serve.
    ForwardRemoteOnly,
    /// Lets kube-proxy choose among all Pods.
    ServeByAnyPod,
    /// Chooses a new flow's peer, and stores it in the priority field. With session affinity, a known client keeps its
    /// peer. Otherwise the packet's hash slot decides.
    ChoosePeer,
    /// Implements session affinity: keeps the client's previous node if that node is alive, and otherwise chooses a new
    /// one by hash.
    KeepStickyPeer,
    /// Hashes the packet to a slot, and stores the slot's peer in the priority field (0 for this node).
    LookupSlot,
    /// Remembers a new flow's peer, and sends the packet to that peer.
    AssignPeer,
    /// Records that a forwarded connection is open, which also proves that the path to its peer works.
    CompleteHandshake,

    // Repeated SYNs
    /// Sends a client's second SYN to the peer that got the first SYN.
    ResendSyn,
    /// Handles a client's third SYN and any later ones. They are served on this node if the port allows it.
    HandleThirdSyn,
    /// Handles a third or later SYN that this node cannot serve: counts the SYN, and sends it to the same peer as
    /// before.
    ResendUnanswered,
    /// Separates SYNs from SYN-ACKs.
    CheckHandshake,
    /// Finds this node's SYN-ACKs for flows that have also been forwarded to a peer.
    CheckSynAck,
    /// Records the acknowledgement number with which the client would accept this SYN-ACK.
    RecordExpectedAck,
    /// Marks the flow as contested, which means that both this node and a peer may have replied to its SYN.
    MarkContested,
    /// Determines whether the client has accepted this node's SYN-ACK or the peer's.
    ResolveContest,
    /// Forgets the flow's peer, because the client has accepted this node's SYN-ACK.
    EndContestLocally,
    /// Counts a DSR failure: the peer didn't reply, so this node served the connection. A client that has failed
    /// recently isn't counted again.
    CountRescued,

    // Slow Pods
    /// Records that a forwarded SYN is being delivered to a Pod.
    RecordPodSyn,
    /// Records that a Pod has replied to a SYN.
    RecordPodAnswer,
    /// Sends a receipt to the node that forwarded a SYN. The receipt reports that the SYN has arrived, but the Pod
    /// isn't replying.
    SendReceipt,
    /// Handles a peer's report that it has delivered a SYN to a slow Pod. The connection then no longer counts as a DSR
    /// failure.
    AcceptReceipt,

    // Firewalls that stop SYNs
    /// Finds the SYNs that are about to enter this node's firewall, and whose client may fall back to kube-proxy.
    WatchSyn,
    /// Records a SYN and its client before the firewall sees them.
    RecordFirewallEntry,
    /// Leaves a client to kube-proxy if the firewall has stopped its last SYN. Returns to the calling chain.
    CheckStoppedSyn,
    /// Drops a packet that this node sends in reply to a SYN that its firewall has stopped.
    HideRejection,

    // Open flows
    /// Forwards a packet that belongs to an open flow. It goes to the flow's remembered peer if there is one, and
    /// otherwise to the peer chosen by hash or to the VIP's previous owner.
    ContinueFlow,
    /// Records the flow's peer in the flow table. If the table is full, counts an overflow instead.
    RememberFlow,
    /// Moves the flow to the closing state, in which it expires after a few idle seconds.
    CloseFlow,
    /// Sends the packet to its flow's peer. If that peer is gone, starts querying the other peers for the flow.
    SendToRemembered,
    /// Forwards a datagram of a remembered UDP flow. If the peer is dead or fails its probes, forgets the flow, and
    /// returns to the calling chain with the backend ID.
    ContinueSession,
    /// Starts a new UDP flow. If the VIP has just moved, first asks the peers whether one of them already serves the
    /// flow.
    BeginSession,
    /// Hides a peer's reply from conntrack if the reply is only crossing one of this node's bridges.
    SkipBridgedReply,

    // Searches, which query one peer after another to find the node that serves a flow
    /// Records that a search for the flow's peer is in progress, and starts querying peers.
    BeginSearch,
    /// Finds the peer to query after the one in the priority field, which holds 0 for the first query.
    QueryNextPeer,
    /// Queries the peer if it seems alive, and otherwise decides whether to continue the search.
    QueryPeer,
    /// Queries the next peer even though that peer seems dead.
    QueryDeadPeer,
    /// Sends the packet to the peer as a query.
    SendQuery,
    /// Remembers the flow's peer after that peer has confirmed that it tracks the flow.
    RememberFoundPeer,
    /// Stops querying peers for a flow because this node has hit a limit on queries. TCP and QUIC packets are dropped,
    /// and other UDP packets start a new flow.
    AbandonSearch,
    /// Handles a packet after no queried peer has recognised its flow. The packet starts a new flow, unless it is from
    /// the middle of a TCP or QUIC connection.
    EndSearch,
    /// Handles a packet from a connection that no node tracks, by choosing the node that will reject it.
    DeliverUntracked,

    // Packets from peers
    /// Dispatches a peer's packet according to the message type that is encoded in its DSCP field.
    ClassifyFromPeer,
    /// Sends a packet that this node cannot serve back to the peer that forwarded it.
    ReturnToSender,
    /// Handles a packet that a peer has sent back. For an open flow, queries the other peers. For a new flow, chooses a
    /// node again.
    HandleReturned,
    /// Tells the querying peer whether this node tracks the flow.
    AnswerQuery,
    /// Tells the querying peer that this node tracks the flow, and serves the packet.
    ClaimFlow,
    /// Sends an ICMP error to the peer that serves the affected flow. If that peer is unknown, starts offering a copy
    /// to each peer in turn.
    ForwardIcmpError,
    /// Starts offering an ICMP error to each peer in turn, by sending a copy to the first peer. The original is
    /// delivered locally if this node has the VIP.
    BeginIcmpRelay,
    /// Handles an ICMP error from a peer. Delivers it locally if this node tracks the flow, and otherwise sends it
    /// back. An error that a peer has sent back is offered to the next peer.
    RelayIcmpError,
    /// Offers an ICMP error to the next peer, after the previous peer has sent it back.
    ContinueIcmpRelay,
    /// Separates the local agent's probes from probes that arrive from peers.
    SendProbe,
    /// Sends the local agent's probe to the peer that it is meant to test.
    CopyProbe,
    /// Echoes a peer's probe, or records the echo of one of this node's probes.
    AnswerProbe,

    // Flows that cross a bridge between a client and a peer
    /// Moves a client's frame for a peer, or the reply to it, to the conntrack zone for bridged flows. All other frames
    /// return to the calling chain.
    TrackBridgedFrame,
    /// The part of [`Self::TrackBridgedFrame`] for a client's frame.
    TrackBridgedRequest,
    /// Accepts a packet in the conntrack zone for bridged flows. All other packets return to the calling chain.
    AcceptBridgedFlow,

    // Loop prevention
    /// Adds 1 to the TTL, because the peer that sent the packet back has decremented it. Returns to the calling chain.
    RefundHop,
    /// Handles a packet whose DSCP looks like a DSR message but that didn't come from a peer. Clears the DSCP and
    /// returns to the calling chain, or drops the packet if its TTL has run out. Also turns the last reply of a search
    /// back into an ordinary datagram.
    ClearStrayMessage,
    /// Drops a packet whose TTL has run out, or serves it locally. Returns to the calling chain if the packet can still
    /// be forwarded once more.
    ExpirePacket,
    /// Checks a bridged frame that is addressed to another host. Packets for a VIP go to
    /// [`Self::PassBridgedFrame`] if they are addressed to a peer or come from a node. All other frames return to the
    /// calling chain.
    CheckBridgedFrame,
    /// Lets a DSR frame that is addressed to another host cross the bridge, and hides it from conntrack.
    PassBridgedFrame,
    /// Drops a copy that would return to this node. Otherwise resets the priority field to 0, and returns to the
    /// calling chain.
    CheckCopy,
    /// Marks a flow as busy if it often triggers peer queries. A busy flow gets a higher message rate limit. Returns to
    /// the calling chain.
    MeterSearch,
    /// Drops a DSR message if its flow has exceeded the rate limit for messages to this peer. Otherwise returns to the
    /// calling chain.
    SpendBudget,
    /// Drops a probe that has exceeded its rate limit. Otherwise returns to the calling chain.
    SpendProbeBudget,

    // Final delivery
    /// Sends the packet to the peer. Returns to the calling chain only if the peer is gone.
    SendToPeer,
    /// Sends a copy of the packet to the peer, resets the priority field to 0, and returns to the calling chain.
    CopyToPeer,
    /// Clears any DSR message from the DSCP field, and serves the packet locally.
    ClearAndServe,
    /// Resets the priority field to 0, and leaves the packet to kube-proxy.
    ServeLocally,
}

/// The kind of value in the packet's priority field.
#[cfg(test)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum PriorityContent {
    /// Anything, so the chain must write the field before it reads it.
    Unspecified,
    /// The [ID](super::backend_ids::BackendsId) of the port's backends.
    BackendId,
    /// A peer's number, or 0 for this node.
    Peer,
    /// A constant that an earlier chain has left for this one. A hook's chain also sees packets without a mark.
    Mark,
}

impl Chain {
    #[cfg(test)]
    pub(super) const fn priority_on_entry(self) -> PriorityContent {
        match self {
            Self::Classify
            | Self::ClassifyDatagram
            | Self::CheckNewFlow
            | Self::BeginFlow
            | Self::ForwardByEvidence
            | Self::ForwardAlways
            | Self::ForwardRemoteOnly
            | Self::ChoosePeer
            | Self::LookupSlot
            | Self::ResolveContest
            | Self::SendReceipt
            | Self::WatchSyn
            | Self::ContinueFlow
            | Self::BeginSession
            | Self::SkipBridgedReply
            | Self::ClassifyFromPeer
            | Self::HandleReturned
            | Self::TrackBridgedRequest => PriorityContent::BackendId,
            Self::MeterBurst
            | Self::KeepStickyPeer
            | Self::AssignPeer
            | Self::CompleteHandshake
            | Self::ResendSyn
            | Self::HandleThirdSyn
            | Self::CountRescued
            | Self::RememberFlow
            | Self::CloseFlow
            | Self::SendToRemembered
            | Self::ContinueSession
            | Self::QueryNextPeer
            | Self::QueryPeer
            | Self::SendQuery
            | Self::RememberFoundPeer
            | Self::ClaimFlow
            | Self::BeginIcmpRelay
            | Self::ContinueIcmpRelay
            | Self::SpendBudget
            | Self::SendToPeer
            | Self::CopyToPeer => PriorityContent::Peer,
            Self::AfterMangle
            | Self::DnatToLocalPod
            | Self::ReturnUntranslated
            | Self::BeforeIpvs
            | Self::AfterIpvs
            | Self::Postrouting => PriorityContent::Mark,
            _ => PriorityContent::Unspecified,
        }
    }

    /// The hook of a base chain. `None` for a chain that is only entered from other chains.
    pub(super) const fn hook(self) -> Option<ChainHook> {
        Some(match self {
            // Before `raw` (-300), where the earliest firewalls drop packets.
            Self::RenewLease => ChainHook("filter", NF_INET_PRE_ROUTING, -390),
            // Connection tracking is at -200.
            Self::BeforeConntrack => ChainHook("filter", NF_INET_PRE_ROUTING, -201),
            Self::Prerouting => ChainHook("filter", NF_INET_PRE_ROUTING, -199),
            // After `mangle` (-150, or -140 in firewalld), and before the traffic counters (-120).
            Self::AfterMangle => ChainHook("filter", NF_INET_PRE_ROUTING, -130),
            // The first NAT chain that translates a flow ends the NAT hook.
            Self::KeepBridgedDestination => ChainHook("nat", NF_INET_PRE_ROUTING, -190),
            Self::KeepBridgedSource => ChainHook("nat", NF_INET_POST_ROUTING, -190),
            // Before kube-proxy, and before the rules that steer new connections away from dead nodes' Pods (-105).
            Self::DnatToLocalPod => ChainHook("nat", NF_INET_PRE_ROUTING, -106),
            // After kube-proxy (-100). The kernel skips this chain once an earlier one has translated the flow.
            Self::ReturnUntranslated => ChainHook("nat", NF_INET_PRE_ROUTING, 0),
            // IPVS is at -99 and -98.
            Self::BeforeIpvs => ChainHook("filter", NF_INET_LOCAL_OUT, -100),
            Self::AfterIpvs => ChainHook("filter", NF_INET_LOCAL_OUT, -97),
            // After source NAT (100), so that a Pod's reply already has the VIP as its source.
            Self::Postrouting => ChainHook("filter", NF_INET_POST_ROUTING, 200),
            // After any firewall.
            Self::Input => ChainHook("filter", NF_INET_LOCAL_IN, 1000),
            // Before any firewall.
            Self::Output => ChainHook("filter", NF_INET_LOCAL_OUT, -199),
            Self::BeforeFirewall => ChainHook("filter", NF_INET_FORWARD, -1000),
            Self::BeforeInputFirewall => ChainHook("filter", NF_INET_LOCAL_IN, -1000),
            Self::AfterFirewall => ChainHook("filter", NF_INET_FORWARD, 1000),
            _ => return None,
        })
    }
}
