//! The interface between an agent and its node.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use daemon::Now;
use dataplane::table_change::TableChange;
use dataplane::table_writer::WriteOutcome;
use linux::kernel::{AddressChange, AddressChangeResult, DummyLink, KernelAddress, KernelError, KernelSnapshot};
use liveness::health::round::{HealthReadings, HealthRound};

use super::context::PeerView;
use super::effect::Effect;

/// The operations that an agent performs on its node. A step waits for each call to complete.
#[expect(async_fn_in_trait, reason = "a step stays on its thread")]
pub trait HostOperations {
    fn now(&self) -> Now;
    /// Returns the current results of gossip and the failure detector.
    fn peer_view(&mut self) -> PeerView;
    /// Lists links, addresses and default routes.
    async fn snapshot(&mut self) -> Result<KernelSnapshot, KernelError>;
    /// Returns the cached kernel addresses for these VIPs, without a netlink dump.
    fn cached_addresses(&mut self, vips: &BTreeSet<IpAddr>) -> Vec<KernelAddress>;
    /// Creates a dummy interface if it doesn't exist, and brings it up.
    fn ensure_dummy(&mut self, name: &str) -> Result<DummyLink, KernelError>;
    /// Like [`Self::ensure_dummy`], but creates a veth pair, which replaces a dummy link and its addresses.
    fn ensure_veth_pair(&mut self, name: &str) -> Result<DummyLink, KernelError>;
    /// Creates the link for hidden VIPs if it doesn't exist, sets it down, and gives it an alias. Returns its index.
    fn ensure_hidden_link(&mut self, alias: &str) -> Result<u32, KernelError>;
    /// Whether a sysctl would break ARP for hidden VIPs on an interface, with or without an IPv4 address of the node.
    fn breaks_arp(&mut self, interface: &str, is_numbered: bool) -> bool;
    async fn write_table(&mut self, change: TableChange) -> WriteOutcome;
    async fn change_addresses(&mut self, changes: Vec<AddressChange>) -> Vec<AddressChangeResult>;
    /// Collects the replies since the last round of health checks, and reads the kernel state that `round` asks for.
    fn read_health(&mut self, round: &HealthRound) -> HealthReadings;
    fn send_health_requests(&mut self, round: &HealthRound);
    /// Sends the requests in `round`, and returns whether any of them gets a reply within `wait`.
    async fn ask_hosts(&mut self, round: &HealthRound, wait: Duration) -> bool;

    /// Whether a new agent is expected to start on this node after this one stops.
    async fn expects_restart(&mut self) -> bool;
    /// Whether the agents' DaemonSet is replacing its Pods. `None` if the API server doesn't respond.
    async fn is_rolling_out(&mut self) -> Option<bool>;
    async fn execute(&mut self, effect: Effect);
}
