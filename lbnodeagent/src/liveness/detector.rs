//! The failure detector: a state machine on injected time.
//!
//! A few nodes probe each node over each of its subnets (see `probe_assignment`). All other nodes check it after an
//! alert. There is one monitor for each node, local link and remote address, however many VIPs they share: a node can
//! lose IPv4 and keep IPv6, or lose one of several subnets. [`FailureDetector`] has no clock and no socket. Times are
//! durations since some start, packets to send are returned, and only `thread` does I/O.
//!
//! With [`ProbeMode::Continuous`]:
//!
//! - The target's agent sends a heartbeat every [`HEARTBEAT_INTERVAL`], or at the requested interval. Without a failure
//!   the only other traffic is an occasional ARP request: see `arp_checks`.
//! - If a heartbeat is late, the target is *suspect*, and its agent is probed every 10 ms. From the second probe on its
//!   kernel is probed too, by ARP or neighbour solicitation. A kernel replies at once even if its CPUs are busy or the
//!   agent was killed. Its VIPs work then, so nothing has to move.
//! - A kernel gets at most three probes a second in each family, or eight while heartbeats get lost. Its reply counts
//!   for a second.
//! - A node may be checking its own IP for conflicts, so ARP probes from 0.0.0.0 only confirm its reply to an ordinary
//!   request: see `arp_confirmation`.
//! - Other packets of a suspect delay its timeout by up to a second: its heartbeats may wait in a full queue.
//! - If neither replies within the timeout, the target is silent. The timeout is 100 ms. It grows with the mean, the
//!   deviation and the worst of the gaps between replies, and by 50 ms while heartbeats get lost.
//! - If this node lags because its CPUs are busy, it probes less often and decides later.
//! - Time in which this node did not run is subtracted from every silence. It is measured against
//!   [`FailureDetector::next_deadline`].
//! - Only three replies from the agent in a row end a silence: the kernel of a rebooted node replies before the node
//!   has any VIP.
//!
//! With [`ProbeMode::OnAlert`]:
//!
//! - The agent is probed once at the start, and then only after an alert.
//! - Nodes that probe a target continuously send an *alert* to all other members shortly before its timeout, and a
//!   second one at the timeout.
//! - Each receiver of an alert probes agent and kernel itself, at all addresses of the node. It waits for
//!   30 ms, or longer if its own targets reply irregularly. Successors start at once, other nodes
//!   after their [`ProbeConfig::alert_delay`].
//! - While a node is silent at one address, it is probed slowly at its other addresses.

mod adaptive_timeout;
mod arp_checks;
mod arp_confirmation;
mod arp_probe_check;
mod counters;
mod heartbeat;
mod kernel_probe_budget;
pub mod packet;
mod replay_window;
mod state_machine;
mod target_monitor;
mod thread;

pub use counters::DetectorCounters;
pub use decisions::placement::peer_state::*;
pub use heartbeat::{HEARTBEAT_INTERVAL, IncomingProbe};
pub use packet::DETECTOR_PORT;
pub(crate) use replay_window::ReplayWindow;
pub use state_machine::FailureDetector;
pub use target_monitor::{ALERT_STAGGER, OutgoingMessage, ProbeAssignment, ProbeConfig, ProbeMode};
pub use thread::{DetectorConfig, DetectorError, DetectorHandle, TargetTimings};
