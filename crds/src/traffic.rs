//! The traffic counters in a node agent's [state](crate::state).

use std::iter::Sum;
use std::ops::Add;
use std::time::Duration;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::Family;

/// How often an agent reads its counters.
pub const READ_INTERVAL: Duration = Duration::from_secs(5);
/// How long an agent remembers a [`PortOutcome`].
pub const OUTCOME_LIFETIME: Duration = Duration::from_hours(1);
/// The overview commands ignore failures if a minute had fewer attempts than this, because they may come from a port
/// scanner.
pub const MIN_ATTEMPTS: u64 = 20;

/// Recent traffic on one node.
#[skip_serializing_none]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Traffic {
    /// Why the node has no counters. Absent if it has them.
    pub unavailable: Option<String>,
    /// Whether some ports aren't counted, because the node has reached its limit.
    pub limit_reached: bool,
    /// Seconds that `lastMinute` covers. Below 60 after a restart.
    pub last_minute_seconds: f64,
    /// Seconds that `lastInterval` covers.
    pub last_interval_seconds: f64,
    /// Service ports that had traffic in the last minute.
    pub ports: Vec<PortTraffic>,
    /// TCP ports that answered or refused a connection in the last hour.
    pub outcomes: Vec<PortOutcome>,
}

/// How the latest connection attempts to a Service's TCP port ended.
#[skip_serializing_none]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PortOutcome {
    /// Service, as `namespace/name`.
    pub service: String,
    /// Port number.
    pub port: u16,
    /// Seconds since the port last answered an attempt.
    pub answered_seconds_ago: Option<u64>,
    /// The attempts that were refused in one minute since then. A minute with only a few doesn't replace a worse one.
    pub refused: u64,
    /// Seconds since that minute ended.
    pub refused_seconds_ago: Option<u64>,
}

/// Traffic of a Service port, summed over its VIPs.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct PortTraffic {
    /// Service, as `namespace/name`.
    pub service: String,
    /// Port number.
    pub port: u16,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// Traffic of about the last minute.
    pub last_minute: TrafficCounts,
    /// Traffic between the last two readings of the counters.
    pub last_interval: TrafficCounts,
}

/// Traffic of a Service port over one IP family.
#[derive(JsonSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FamilyTraffic {
    /// `IPv4` or `IPv6`.
    #[schemars(with = "String")]
    pub family: Family,
    /// The port, and its traffic over this family.
    #[serde(flatten)]
    pub port: PortTraffic,
    /// `attempts` and `answered` in each interval of the last minute, newest first.
    #[serde(default)]
    #[schemars(with = "Vec<Vec<u64>>")]
    pub intervals: Vec<(u64, u64)>,
}

/// Traffic in a period of time.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TrafficCounts {
    /// TCP connection attempts, or new flows of another protocol.
    pub attempts: u64,
    /// TCP attempts that were answered with a SYN-ACK.
    pub answered: u64,
    /// TCP attempts that were refused with a reset.
    pub refused: u64,
    /// Bytes from clients, including IP headers.
    pub received_bytes: u64,
    /// Bytes to clients, including IP headers.
    pub sent_bytes: u64,
}

impl TrafficCounts {
    /// Whether there was no traffic.
    pub fn is_zero(&self) -> bool {
        *self == Self::default()
    }

    /// Combines each field with the same field of `other`.
    #[must_use]
    pub fn zip_with(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            attempts: combine(self.attempts, other.attempts),
            answered: combine(self.answered, other.answered),
            refused: combine(self.refused, other.refused),
            received_bytes: combine(self.received_bytes, other.received_bytes),
            sent_bytes: combine(self.sent_bytes, other.sent_bytes),
        }
    }
}

impl Add for TrafficCounts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        self.zip_with(other, u64::saturating_add)
    }
}

impl Sum for TrafficCounts {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), Add::add)
    }
}
