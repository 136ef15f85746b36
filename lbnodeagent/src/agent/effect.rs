//! The actions that an agent asks its host to execute.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::event::Notice;
use decisions::placement::reconcile_scope::LinkAddress;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::ObjectReference;

use super::job::Job;
use crate::dataplane::traffic::TrafficInput;
use crate::liveness::detector::{ProbeAssignment, ProbeTarget};
use crate::liveness::members::{HolderMessage, NodeMeta, PeerAddresses};
use crate::vips::conflict_probe::ConflictProbeParams;
use crate::vips::neighbor::{AnnounceSchedule, AnnounceTarget};
use crate::vips::reannounce::AnnouncedVips;
use crate::vips::router_solicitation::LinkPrefix;

/// A change of the local VIPs that this node announces.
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

/// An action whose result the step does not need.
#[derive(Debug)]
pub enum Effect {
    /// Remove the dummy interface of this name, if an agent has created it.
    RemoveDummy(String),
    UpdateAnnouncedVips(AnnouncedVipsDelta),
    /// Announce to the neighbours where a VIP is now.
    Announce {
        target: AnnounceTarget,
        schedule: AnnounceSchedule,
        /// Stop when the VIP has left that link.
        verify_ownership: bool,
    },
    /// Announce these VIPs once more.
    Reannounce(Vec<AnnounceTarget>),
    /// Probe whether foreign hosts use these addresses. The result is an
    /// [`AgentInput::ConflictProbeDone`](super::AgentInput::ConflictProbeDone).
    ProbeConflicts(Vec<LinkAddress>, ConflictProbeParams),
    /// Probe which hosts reply for the VIPs of this isolated node. The result is an
    /// [`AgentInput::IsolationProbeDone`](super::AgentInput::IsolationProbeDone).
    ProbeIsolatedVips(ConflictProbeParams),
    /// Solicit the routers that may advertise these prefixes. The result is an
    /// [`AgentInput::PrefixesAdvertised`](super::AgentInput::PrefixesAdvertised).
    SolicitRouters(BTreeSet<LinkPrefix>),
    /// Join the gossip of these Nodes.
    SetPeers(PeerAddresses),
    /// Accept packets only from these addresses.
    SetAllowlist(BTreeSet<IpAddr>),
    /// Send this node's metadata to the members.
    UpdateMeta(NodeMeta),
    /// Send a message to the gossip port at this address. It arrives as an
    /// [`AgentInput::HolderMessage`](super::AgentInput::HolderMessage).
    SendHolderMessage(IpAddr, HolderMessage),
    /// Have the failure detector reply to the probes of other nodes.
    AnswerProbes,
    /// Have the failure detector probe these nodes.
    SetProbeTargets(ProbeAssignment),
    /// Have the heartbeats carry the penalties of this node in its subnets.
    SetOwnPenalties(BTreeMap<IpNet, u8>),
    /// Alert these members if a node does not reply.
    SetAlertRecipients(Vec<IpAddr>),
    /// Have the failure detector drop its state of a node, which is wrong.
    ResetPeerState(ProbeTarget),
    CountTraffic(Vec<TrafficInput>),
    EmitEvent(Box<ObjectReference>, Notice),
    /// Report that this node is ready, or what it waits for.
    SetReady(Result<(), &'static str>),
    /// The result is an [`AgentInput::JobDone`](super::AgentInput::JobDone).
    StartJob(Job),
    /// Used only during shutdown.
    Sleep(Duration),
}
