//! The symptom that a Service's clients experience. `explain` and the overview commands start from the symptom instead
//! of from the findings.

use crds::ServiceKey;
use crds::lbnode::AnnouncementProblem;
use serde::Serialize;

use super::verdict::{PortVerdict, Verdict};
use super::{AnnouncementState, AssignedVip, ClusterView, ServiceView};

/// The first step that fails on the way from a client to a Pod. The worst symptoms come first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Symptom {
    NoAddress,
    NotAnnounced,
    /// No Pod can receive the connections: none is ready, none has the port, or none is reachable.
    NoEndpoints,
    Refused,
    NoReply,
    /// The Pods reply, but clients don't acknowledge the replies.
    RepliesLost,
    /// The counted traffic gets replies. This says nothing about clients whose packets never reach a node that counts
    /// traffic.
    Answered,
    NoPackets,
    /// The traffic isn't counted.
    Unknown,
}

impl Symptom {
    fn from_traffic(port: &PortVerdict<'_>) -> Self {
        match port.verdict {
            Verdict::Unknown => Self::Unknown,
            Verdict::NoNewConnections if port.counts.is_zero() => Self::NoPackets,
            Verdict::NoNewConnections | Verdict::Answered => Self::Answered,
            Verdict::NoReply => Self::NoReply,
            Verdict::Unacknowledged => Self::RepliesLost,
            Verdict::Refused => Self::Refused,
        }
    }
}

impl AssignedVip {
    pub(crate) const fn is_unannounced(&self) -> bool {
        let lacks_owner = matches!(
            self.announcement,
            AnnouncementState::Nobody { .. } | AnnouncementState::Unreported
        );
        lacks_owner && !self.is_contested
    }
}

impl ClusterView<'_> {
    /// Determines a Service's symptom. `port` is the verdict on the Service's traffic.
    pub(crate) fn symptom(&self, key: &ServiceKey, port: &PortVerdict<'_>) -> Symptom {
        let Some(managed) = self.services.get(key).filter(|it| !it.vips.is_empty()) else {
            return Symptom::NoAddress;
        };

        // A VIP that is withdrawn only because no Pod is ready counts as `NoEndpoints`, and not as `NotAnnounced`.
        let has_endpoint_fault = self.endpoint_fault(key).is_some();
        let waits_for_pods = |vip: &AssignedVip| {
            has_endpoint_fault && vip.announcement.reason() == Some(AnnouncementProblem::NoEndpoint.as_str())
        };
        if managed.vips.iter().any(|it| it.is_unannounced() && !waits_for_pods(it)) {
            return Symptom::NotAnnounced;
        }

        if has_endpoint_fault || self.reaches_no_pod(key, managed) || self.lacks_target_port(managed, port) {
            return Symptom::NoEndpoints;
        }
        Symptom::from_traffic(port)
    }

    /// Whether the owner of one of the Service's VIPs can't reach any of its Pods.
    pub(crate) fn reaches_no_pod(&self, key: &ServiceKey, managed: &ServiceView<'_>) -> bool {
        let mut vips = managed.vips.iter();
        vips.any(|vip| self.unreachable_reason(key, vip.ip).is_some())
    }

    /// Whether the Pods lack the `targetPort` of every port, or of the port whose connections fail.
    fn lacks_target_port(&self, managed: &ServiceView<'_>, port: &PortVerdict<'_>) -> bool {
        let unresolved = self.unresolved_target_ports(managed.service);
        let ports = managed.service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        let is_failing =
            |(number, _): &(i32, &str)| port.verdict > Verdict::Answered && *number == i32::from(port.port);
        !unresolved.is_empty() && (unresolved.len() == ports.count() || unresolved.iter().any(is_failing))
    }
}
