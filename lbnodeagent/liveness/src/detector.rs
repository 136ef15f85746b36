//! The failure detector, which uses heartbeats and probes to notice a failed node within about 0.1 s.
//!
//! In each of a node's subnets, a few other nodes probe it continuously (see `probe_assignment`). The remaining nodes
//! only check it after an alert. A *target* is a combination of node, local link and remote address, regardless of how
//! many VIPs depend on it. Targets are monitored separately because a node can lose IPv4 but keep IPv6, or lose only
//! one of its subnets. [`FailureDetector`] is a state machine without a clock or sockets: callers pass in the time, and
//! it returns the packets to send. Only `thread` does I/O.
//!
//! With [`ProbeMode::Continuous`]:
//!
//! - The target's agent sends a heartbeat every [`HEARTBEAT_INTERVAL`], or at the requested interval. While nothing
//!   fails, the only other traffic is the probes that request the heartbeats, and an occasional ARP packet: see
//!   `arp_checks`.
//! - If a heartbeat is late, the target becomes *suspect*, and its agent is probed every 10 ms. Starting with the
//!   second probe, its kernel is also probed with ARP or NDP. A kernel replies immediately even if its CPUs are busy or
//!   its agent was killed. In that case its VIPs still work, so they don't have to move.
//! - A kernel gets at most three probes per second in each IP family, or eight while heartbeats are being lost. Its
//!   reply is valid for one second.
//! - A node may be checking its own IP for conflicts, so that IP never gets an ARP probe from 0.0.0.0. If ordinary
//!   requests can't decide, one of the node's VIPs is probed: see `arp_checks`.
//! - Any other packet from a suspect postpones its timeout by up to a second, because its heartbeats may be stuck in a
//!   full queue.
//! - If neither the agent nor the kernel replies within the timeout, the target is *silent*. The timeout is normally
//!   100 ms. It grows with the mean, deviation and maximum of the gaps between replies, and by another 50 ms while
//!   heartbeats are being lost.
//! - If this node runs late because its CPUs are busy, it probes less often and waits longer.
//! - Time in which this node was stalled doesn't count towards any target's timeout. A stall is measured as the delay
//!   past [`FailureDetector::next_deadline`].
//! - A silent target only recovers after three consecutive replies from its agent. Kernel replies don't count, because
//!   a rebooted node's kernel replies before the node has any VIPs.
//!
//! With [`ProbeMode::OnAlert`]:
//!
//! - The target's agent is probed once at the start, and afterwards only in response to an alert.
//! - A node that probes the target continuously sends an *alert* to all other members shortly before the target's
//!   timeout, and another one at the timeout.
//! - Each node that receives an alert probes the agent and the kernel itself, at all of the failing node's addresses.
//!   It waits 30 ms for a reply, or longer if its own targets reply irregularly. A *successor*, which would take over
//!   the node's VIPs, starts immediately. Other nodes start after their [`ProbeConfig::alert_delay`].
//! - While a node is silent at one address, its other addresses are probed at a slow rate.

mod adaptive_timeout;
mod arp_checks;
mod arp_schedule;
mod counters;
mod heartbeat;
mod kernel_probe_budget;
pub mod packet;
mod replay_window;
mod state_machine;
mod target_monitor;
mod thread;

pub use decisions::placement::peer_state::*;

pub use self::counters::DetectorCounters;
pub use self::heartbeat::{HEARTBEAT_INTERVAL, IncomingProbe};
pub use self::packet::DETECTOR_PORT;
pub use self::replay_window::ReplayWindow;
pub use self::state_machine::FailureDetector;
pub(crate) use self::target_monitor::ALERT_STAGGER;
pub use self::target_monitor::{OutgoingMessage, ProbeAssignment, ProbeConfig, ProbeMode};
pub use self::thread::{DetectorConfig, DetectorError, DetectorHandle, TargetTimings};
