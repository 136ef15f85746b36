//! The actions that an agent asks its host to execute.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::event::Notice;
use dataplane::traffic::TrafficInput;
use decisions::placement::reconcile_scope::LinkAddress;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::ObjectReference;
use linux::conflict_probe::ConflictProbeParams;
use linux::kernel::LinkSelection;
use linux::neighbor::{AnnounceSchedule, AnnounceTarget};
use linux::reannounce::AnnouncedVips;
use linux::router_solicitation::LinkPrefix;
use liveness::detector::{ProbeAssignment, ProbeTarget};
use liveness::gossip::{HolderMessage, NodeMeta, PeerAddresses};

use super::job::Job;

/// A change to the set of local VIPs that this node announces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnnouncedVipsDelta {
    pub updated: Vec<AnnounceTarget>,
    pub removed: Vec<IpAddr>,
}

impl AnnouncedVipsDelta {
    pub fn apply(self, announced: &mut AnnouncedVips) {
        for ip in &self.removed {
            announced.remove(ip);
        }
        announced.extend(self.updated.into_iter().map(|target| (target.ip, target)));
    }
}

/// An action that a step requests without needing its result.
#[derive(Debug)]
pub enum Effect {
    /// Remove the named dummy interface, if it was created by an agent.
    RemoveDummy(String),
    /// Start watching the `calico-node` DaemonSet in any namespace.
    WatchCalico,
    /// Set which links the following snapshots must include, even if they look like Pod links.
    SelectLinks(LinkSelection),
    UpdateAnnouncedVips(AnnouncedVipsDelta),
    /// Send gratuitous ARP or unsolicited neighbour advertisements for a VIP.
    Announce {
        target: AnnounceTarget,
        schedule: AnnounceSchedule,
        /// Whether to stop announcing as soon as the VIP is removed from its link.
        verify_ownership: bool,
    },
    /// Send one more announcement for each of these VIPs.
    Reannounce(Vec<AnnounceTarget>),
    /// Check whether foreign hosts use these addresses. The result arrives as an
    /// [`AgentInput::ConflictProbeDone`](super::AgentInput::ConflictProbeDone).
    ProbeConflicts(Vec<LinkAddress>, ConflictProbeParams),
    /// Check whether other hosts answer for the VIPs of this isolated node. The result arrives as an
    /// [`AgentInput::IsolationProbeDone`](super::AgentInput::IsolationProbeDone).
    ProbeIsolatedVips(ConflictProbeParams),
    /// Send router solicitations to check whether these prefixes are still advertised. The result arrives as an
    /// [`AgentInput::PrefixesAdvertised`](super::AgentInput::PrefixesAdvertised).
    SolicitRouters(BTreeSet<LinkPrefix>),
    /// Set the Nodes that the agent tries to join in the gossip.
    SetPeers(PeerAddresses),
    /// Accept packets only from these addresses.
    SetAllowlist(BTreeSet<IpAddr>),
    /// Publish this node's metadata to the gossip members.
    UpdateMeta(NodeMeta),
    /// Send a message to the gossip port at this address. It arrives as an
    /// [`AgentInput::HolderMessage`](super::AgentInput::HolderMessage).
    SendHolderMessage(IpAddr, HolderMessage),
    /// Tell the failure detector to start answering other nodes' probes.
    AnswerProbes,
    /// Set the targets that the failure detector probes.
    SetProbeTargets(ProbeAssignment),
    /// Set the health penalty that this node's heartbeats report in each subnet.
    SetOwnPenalties(BTreeMap<IpNet, u8>),
    /// Set the members that are alerted when a probed node stops responding.
    SetAlertRecipients(Vec<IpAddr>),
    /// Reset the failure detector's state for a target, because gossip contradicts that state.
    ResetPeerState(ProbeTarget),
    CountTraffic(Vec<TrafficInput>),
    EmitEvent(Box<ObjectReference>, Notice),
    /// Set the agent's readiness. An error says what the agent is waiting for.
    SetReady(Result<(), &'static str>),
    /// Start a background job. The result arrives as an [`AgentInput::JobDone`](super::AgentInput::JobDone).
    StartJob(Job),
    /// Wait before the next effect. This is only used during shutdown.
    Sleep(Duration),
}
