//! Effects that the agent wants, and their results.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use crds::event::Notice;
use crds::lbnode::LBNodeStatus;
use decisions::placement::scope::Place;
use k8s_openapi::api::core::v1::ObjectReference;

use crate::dataplane::bypass::{self, Suspects};
use crate::dataplane::director;
use crate::liveness::members::{Meta, Peers};
use crate::liveness::standby::{Assignment, Watched};
use crate::report::lbnode::Owner;
use crate::vips::kernel::{Address, Applied, Change, DummyLink, KernelError, Snapshot};
use crate::vips::neighbor::{Repetition, Target};
use crate::vips::probe::Question;
use crate::vips::refresh::Held;

/// Difference between two sets of addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct News<T> {
    /// Members that are new or have changed.
    pub new: Vec<T>,
    /// Addresses that are gone.
    pub gone: Vec<IpAddr>,
}

impl<T> News<T> {
    /// Whether nothing has become of it.
    pub const fn is_empty(&self) -> bool {
        self.new.is_empty() && self.gone.is_empty()
    }
}

impl News<Target> {
    /// Takes it into what is held.
    pub fn apply(self, held: &mut Held) {
        for ip in &self.gone {
            held.remove(ip);
        }
        held.extend(self.new.into_iter().map(|target| (target.ip, target)));
    }
}

/// One thing to be done. Effects are carried out in the order in which the agent gives them; those that say so have an [`Outcome`], which the
/// agent is told before the next one is taken.
#[derive(Debug)]
pub enum Effect {
    // ---- the kernel -----------------------------------------------------------------------------
    /// List what the kernel holds: [`Outcome::Looked`].
    Look,
    /// Say what it holds of these VIPs, as far as is known without asking it: [`Outcome::Recalled`].
    Recall(BTreeSet<IpAddr>),
    /// Have a dummy interface of this name, and up: [`Outcome::DummyThere`].
    EnsureDummy(String),
    /// Remove the dummy interface of this name, if it is ours.
    RemoveDummy(String),
    /// Change to which nodes the kernel forwards the packets of connections: [`Outcome::SentOn`].
    SendOn(director::News),
    /// Change addresses: [`Outcome::Applied`].
    Apply(Vec<Change>),
    /// Have connections bypass the Pods of dead nodes.
    Bypass(Arc<bypass::Wanted>),

    // ---- neighbours -----------------------------------------------------------------------------
    /// These are the local VIPs to be announced again and again.
    Hold(News<Target>),
    /// Tell the neighbours where a VIP is now.
    Greet {
        /// The VIP, and the link.
        target: Target,
        /// How often.
        repetition: Repetition,
        /// Only for as long as it is held there.
        verifies: bool,
    },
    /// Tell them so of all VIPs that are held.
    GreetAgain,
    /// Ask whether somebody has addresses: an [`Input::Asked`](super::Input::Asked) comes, some time later.
    Ask(Vec<Place>, Question),

    // ---- members --------------------------------------------------------------------------------
    /// These are the other Nodes.
    Meet(Peers),
    /// Hear only who is at one of these addresses.
    Know(BTreeSet<IpAddr>),
    /// Tell the members this about this node.
    Introduce(Meta),
    /// Watch these.
    Watch(Assignment),
    /// Tell these when somebody is missing.
    TellWhenMissing(Vec<IpAddr>),
    /// Drop the verdict about a node: it is wrong.
    Forget(Watched),
    /// Ask these whether they are there.
    Suspect(Suspects),

    // ---- routers --------------------------------------------------------------------------------
    /// These are the routed VIPs here, of which the routing daemon is asked.
    Route(News<IpAddr>),

    // ---- the API --------------------------------------------------------------------------------
    /// No other node is heard (or some are again): ask the API server.
    Alone(bool),
    /// Write an event about an object.
    Tell(Box<ObjectReference>, Notice),
    /// The Node that the LBNode belongs to.
    BelongTo(Option<Owner>),
    /// Write this into the LBNode.
    Say(Box<LBNodeStatus>),
    /// Whether this node is ready, or what it waits for.
    Ready(Result<(), &'static str>),

    /// Wait before the next one. Only when this node leaves.
    Pause(Duration),
}

/// Result of an effect.
#[derive(Debug)]
pub enum Outcome {
    /// Of [`Effect::Look`].
    Looked(Result<Snapshot, KernelError>),
    /// Of [`Effect::Recall`].
    Recalled(Vec<Address>),
    /// Of [`Effect::EnsureDummy`].
    DummyThere(String, Result<DummyLink, KernelError>),
    /// Of [`Effect::SendOn`].
    SentOn(SentOn),
    /// Of [`Effect::Apply`].
    Applied(Vec<Applied>),
}

/// The result of an [`Effect::SendOn`].
#[derive(Debug)]
pub enum SentOn {
    /// The kernel has the rules.
    Done,
    /// Not possible while the kernel tracks no connections.
    NotNow,
    /// The kernel refused.
    Refused(io::Error),
}
