//! The interface between an agent and its node.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use daemon::Now;

use super::context::PeerView;
use super::effect::Effect;
use crate::dataplane::forwarding::TableUpdate;
use crate::dataplane::port_filter::{FilterChange, TableFingerprint};
use crate::vips::kernel::{AddressChange, AddressChangeResult, DummyLink, KernelAddress, KernelError, KernelSnapshot};

/// The node on which an agent runs. A step waits for each of these calls.
#[expect(async_fn_in_trait, reason = "a step stays on its thread")]
pub trait HostOperations {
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
    async fn update_forwarding(&mut self, update: TableUpdate) -> TableUpdateOutcome;
    async fn update_port_filter(&mut self, change: FilterChange) -> io::Result<TableFingerprint>;
    async fn change_addresses(&mut self, changes: Vec<AddressChange>) -> Vec<AddressChangeResult>;
    /// Whether another agent follows on this node when this one has stopped.
    async fn expects_restart(&mut self) -> bool;
    async fn execute(&mut self, effect: Effect);
}

/// The result of [`HostOperations::update_forwarding`].
#[derive(Debug)]
pub enum TableUpdateOutcome {
    Applied,
    /// Not possible while the kernel tracks no connections.
    NoConntrack,
    Refused(io::Error),
}
