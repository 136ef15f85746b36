//! The interface between an agent and its node.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::event::Notice;
use decisions::placement::scope::Place;
use k8s_openapi::api::core::v1::ObjectReference;

use super::{Facts, Job, Now};
use crate::dataplane::forwarding::TableUpdate;
use crate::dataplane::port_filter::{FilterChange, Fingerprint};
use crate::liveness::members::{Meta, Peers};
use crate::liveness::standby::{Assignment, Watched};
use crate::vips::kernel::{Address, Applied, Change, DummyLink, KernelError, Snapshot};
use crate::vips::neighbor::{Repetition, Target};
use crate::vips::probe::Question;
use crate::vips::refresh::Held;
use crate::vips::routers::LinkPrefix;

/// The node on which an agent runs. A turn waits for each of these calls.
#[expect(async_fn_in_trait, reason = "a turn stays on its thread")]
pub trait Host {
    /// The time.
    fn now(&self) -> Now;
    /// The state of gossip and of the standby watch.
    fn facts(&mut self) -> Facts;
    /// Lists links, addresses and default routes.
    async fn look(&mut self) -> Result<Snapshot, KernelError>;
    /// The addresses that the kernel holds of these VIPs, as far as is known without a listing.
    fn held(&mut self, vips: &BTreeSet<IpAddr>) -> Vec<Address>;
    /// Creates a dummy interface unless it exists, and sets it up.
    async fn ensure_dummy(&mut self, name: &str) -> Result<DummyLink, KernelError>;
    /// Changes to which nodes the kernel forwards the packets of connections.
    async fn forward(&mut self, update: TableUpdate) -> SentOn;
    /// Changes which ports of VIPs are open.
    async fn filter_ports(&mut self, change: FilterChange) -> io::Result<Fingerprint>;
    /// Changes addresses.
    async fn apply(&mut self, changes: Vec<Change>) -> Vec<Applied>;
    /// Whether another agent follows on this node when this one has stopped.
    async fn expects_restart(&mut self) -> bool;
    /// Carries out an effect.
    async fn act(&mut self, effect: Effect);
}

/// A change of the local VIPs that this node announces.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeldChange {
    /// VIPs that are new or have changed.
    pub new: Vec<Target>,
    /// VIPs that are gone.
    pub gone: Vec<IpAddr>,
}

impl HeldChange {
    /// Applies the change.
    pub fn apply(self, held: &mut Held) {
        for ip in &self.gone {
            held.remove(ip);
        }
        held.extend(self.new.into_iter().map(|target| (target.ip, target)));
    }
}

/// An action whose result the turn does not need.
#[derive(Debug)]
pub enum Effect {
    /// Remove the dummy interface of this name, if an agent has created it.
    RemoveDummy(String),
    /// Update the local VIPs that this node announces.
    SetHeldVips(HeldChange),
    /// Announce to the neighbours where a VIP is now.
    Announce {
        /// The VIP, and the link.
        target: Target,
        /// How often.
        repetition: Repetition,
        /// Only for as long as it is held there.
        verifies: bool,
    },
    /// Announce these VIPs once more.
    AnnounceAgain(Vec<Target>),
    /// Probe whether other hosts have addresses. The result is an [`Input::Asked`](super::Input::Asked).
    Ask(Vec<Place>, Question),
    /// Probe which hosts answer for the VIPs of this isolated node. The result is an [`Input::Rivals`](super::Input::Rivals).
    ProbeRivals(Question),
    /// Solicit the routers that may advertise these prefixes. The result is an [`Input::Advertised`](super::Input::Advertised).
    SolicitRouters(BTreeSet<LinkPrefix>),
    /// Join the gossip of these Nodes.
    SetPeers(Peers),
    /// Accept packets only from these addresses.
    SetAllowlist(BTreeSet<IpAddr>),
    /// Send this node's metadata to the members.
    UpdateMeta(Meta),
    /// Monitor these nodes.
    Watch(Assignment),
    /// Alert these members if a node does not answer.
    SetAlerted(Vec<IpAddr>),
    /// Drop the verdict about a node: it is wrong.
    Forget(Watched),
    /// Write an event about an object.
    EmitEvent(Box<ObjectReference>, Notice),
    /// Report that this node is ready, or what it waits for.
    Ready(Result<(), &'static str>),
    /// Start a job. The result is an [`Input::Done`](super::Input::Done).
    Start(Job),
    /// Wait. Only a node that leaves does.
    Pause(Duration),
}

/// The result of [`Host::forward`].
#[derive(Debug)]
pub enum SentOn {
    /// The kernel has the rules.
    Done,
    /// Not possible while the kernel tracks no connections.
    NotNow,
    /// The kernel refused.
    Refused(io::Error),
}
