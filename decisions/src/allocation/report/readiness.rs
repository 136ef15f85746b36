//! Builds the `Ready` condition of ServiceGroups and LBNodeAgents, which `kubectl wait` and deployment tools read.

use crds::event::{MAX_MESSAGE_BYTES, truncate};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;

pub const READY: &str = "Ready";

/// Whether a ServiceGroup or LBNodeAgent is ready for use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ObjectReadiness {
    Ready,
    /// The nodes may not have reported on the object's current generation yet.
    Pending,
    /// Contains the condition's reason and message.
    NotReady(&'static str, String),
}

impl ObjectReadiness {
    /// The state of an object when none of its nodes has an active agent.
    pub fn without_agents() -> Self {
        let message = "no node can announce addresses for it. Check that the lbnodeagent Pods are running, and see \
            the PROBLEM and DRAINED columns of kubectl get lbnodes -A";
        Self::NotReady("NoAgent", message.to_owned())
    }

    /// Replaces a failure with [`Self::Pending`] if it may only mean that the agents haven't reported yet. The failure
    /// is kept if the `old` conditions already show it.
    #[must_use]
    pub fn until_agents_report(self, old: Option<&[Condition]>) -> Self {
        match self {
            Self::NotReady(reason @ ("NoAgent" | "NoSubnet" | "NoPrefix"), _)
                if not_ready_reason(old) != Some(reason) =>
            {
                Self::Pending
            }
            other => other,
        }
    }

    /// Builds the `Ready` condition. If the status is unchanged, the transition time is kept from `old`.
    pub fn to_condition(&self, generation: Option<i64>, old: Option<&[Condition]>, now: Timestamp) -> Condition {
        let (status, reason, message) = match self {
            Self::Ready => ("True", "Accepted", "the configuration is accepted"),
            Self::Pending => ("Unknown", "Pending", "waiting for the nodes to report"),
            Self::NotReady(reason, message) => ("False", *reason, message.as_str()),
        };
        let unchanged = ready_condition(old).filter(|old| old.status == status);

        Condition {
            type_: READY.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: truncate(message, MAX_MESSAGE_BYTES),
            last_transition_time: unchanged.map_or(Time(now), |old| old.last_transition_time.clone()),
            observed_generation: generation,
        }
    }
}

pub fn ready_condition(conditions: Option<&[Condition]>) -> Option<&Condition> {
    conditions?.iter().find(|condition| condition.type_ == READY)
}

/// The `Ready` condition's reason, if its status is `False`.
pub fn not_ready_reason(conditions: Option<&[Condition]>) -> Option<&str> {
    let failed = ready_condition(conditions).filter(|condition| condition.status == "False")?;
    Some(&failed.reason)
}

/// Keeps only the `Ready` condition, and drops that too if it is oversized. Use this for untrusted objects.
pub fn strip_conditions(conditions: Option<&[Condition]>) -> Option<Vec<Condition>> {
    let ready = ready_condition(conditions)?;
    let length = ready.status.len() + ready.reason.len() + ready.message.len();
    (length <= MAX_MESSAGE_BYTES).then(|| vec![ready.clone()])
}
