//! The interface between an agent and its node.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use daemon::Now;

use super::context::PeerView;
use super::effect::Effect;
use crate::dataplane::table_change::TableChange;
use crate::dataplane::table_writer::WriteOutcome;
use crate::liveness::health::round::{HealthReadings, HealthRound};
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
    fn ensure_dummy(&mut self, name: &str) -> Result<DummyLink, KernelError>;
    async fn write_table(&mut self, change: TableChange) -> WriteOutcome;
    async fn change_addresses(&mut self, changes: Vec<AddressChange>) -> Vec<AddressChangeResult>;
    /// Reads the replies since the last round of health checks, and the state of the kernel.
    fn read_health(&mut self, round: &HealthRound) -> HealthReadings;
    fn send_health_requests(&mut self, round: &HealthRound);
    /// Sends the requests of a round, and returns whether one gets a reply within this time.
    async fn ask_hosts(&mut self, round: &HealthRound, wait: Duration) -> bool;

    /// Whether another agent follows on this node when this one has stopped.
    async fn expects_restart(&mut self) -> bool;
    /// Whether the agents' DaemonSet is replacing its Pods. `None` if the API server doesn't respond.
    async fn is_rolling_out(&mut self) -> Option<bool>;
    async fn execute(&mut self, effect: Effect);
}
