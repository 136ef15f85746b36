//! The interface between an agent and its node.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::event::Notice;
use decisions::placement::scope::LinkAddress;
use k8s_openapi::api::core::v1::ObjectReference;

use super::{Job, Now, PeerView};
use crate::dataplane::forwarding::TableUpdate;
use crate::dataplane::port_filter::{FilterChange, TableFingerprint};
use crate::liveness::detector::{ProbeAssignment, ProbeTarget};
use crate::liveness::members::{NodeMeta, PeerAddresses};
use crate::vips::conflict_probe::ConflictProbe;
use crate::vips::kernel::{AddressChange, AppliedChange, DummyLink, KernelAddress, KernelError, KernelSnapshot};
use crate::vips::neighbor::{AnnounceSchedule, AnnounceTarget};
use crate::vips::reannounce::AnnouncedVips;
use crate::vips::routers::LinkPrefix;

/// The node on which an agent runs. A step waits for each of these calls.
#[expect(async_fn_in_trait, reason = "a turn stays on its thread")]
pub trait Host {
    fn now(&self) -> Now;
    /// The state of gossip and of the failure detector.
    fn peer_view(&mut self) -> PeerView;
    /// Lists links, addresses and default routes.
    async fn snapshot(&mut self) -> Result<KernelSnapshot, KernelError>;
    /// The kernel's addresses for these VIPs, as far as they are known without a dump.
    fn cached_addresses(&mut self, vips: &BTreeSet<IpAddr>) -> Vec<KernelAddress>;
    /// Creates a dummy interface unless it exists, and sets it up.
    async fn ensure_dummy(&mut self, name: &str) -> Result<DummyLink, KernelError>;
    /// Changes to which nodes the kernel forwards the packets of connections.
    async fn update_forwarding(&mut self, update: TableUpdate) -> ForwardingOutcome;
    async fn update_port_filter(&mut self, change: FilterChange) -> io::Result<TableFingerprint>;
    async fn change_addresses(&mut self, changes: Vec<AddressChange>) -> Vec<AppliedChange>;
    /// Whether another agent follows on this node when this one has stopped.
    async fn expects_restart(&mut self) -> bool;
    async fn execute(&mut self, effect: Effect);
}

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
        repetition: AnnounceSchedule,
        /// Stop when the VIP has left that link.
        verify_ownership: bool,
    },
    /// Announce these VIPs once more.
    Reannounce(Vec<AnnounceTarget>),
    /// Probe whether foreign hosts use these addresses. The result is an
    /// [`AgentInput::ConflictProbeDone`](super::AgentInput::ConflictProbeDone).
    ProbeConflicts(Vec<LinkAddress>, ConflictProbe),
    /// Probe which hosts answer for the VIPs of this isolated node. The result is an
    /// [`AgentInput::IsolationProbeDone`](super::AgentInput::IsolationProbeDone).
    ProbeIsolatedVips(ConflictProbe),
    /// Solicit the routers that may advertise these prefixes. The result is an
    /// [`AgentInput::PrefixesAdvertised`](super::AgentInput::PrefixesAdvertised).
    SolicitRouters(BTreeSet<LinkPrefix>),
    /// Join the gossip of these Nodes.
    SetPeers(PeerAddresses),
    /// Accept packets only from these addresses.
    SetAllowlist(BTreeSet<IpAddr>),
    /// Send this node's metadata to the members.
    UpdateMeta(NodeMeta),
    /// Have the failure detector probe these nodes.
    SetProbeTargets(ProbeAssignment),
    /// Alert these members if a node does not answer.
    SetAlertRecipients(Vec<IpAddr>),
    /// Have the failure detector drop its state of a node, which is wrong.
    ResetPeerState(ProbeTarget),
    /// Write an event about an object.
    EmitEvent(Box<ObjectReference>, Notice),
    /// Report that this node is ready, or what it waits for.
    SetReady(Result<(), &'static str>),
    /// The result is an [`AgentInput::JobDone`](super::AgentInput::JobDone).
    StartJob(Job),
    /// Used only during shutdown.
    Sleep(Duration),
}

/// The result of [`Host::update_forwarding`].
#[derive(Debug)]
pub enum ForwardingOutcome {
    Applied,
    /// Not possible while the kernel tracks no connections.
    NoConntrack,
    Refused(io::Error),
}
