//! The controller's timers. Timers with the same deadline fire in the order of their variants.

use std::net::IpAddr;

use crds::ServiceKey;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TimerKey {
    /// The backoff after a failed or reverted write to the Service has ended.
    RetryWrite(ServiceKey),
    /// No other client has reverted a write to the Service for a while.
    EndRepairs(ServiceKey),
    /// One of the Service's VIPs has been unannounced for long enough to report.
    ReportUnannounced(ServiceKey),
    /// One of the Service's routed VIPs may have worked for long enough to count as having served.
    ConfirmRoutes(ServiceKey),
    /// An unresolved conflict with a foreign host is due for another check.
    RecheckForeignHost(ServiceKey),
    /// The wait for the initial list of LBNodes has timed out.
    EndLBNodeWait,
    /// The wait for the initial list of Namespaces has timed out.
    EndNamespaceWait,
    RetryNamespaceRead(String),
    /// The ServiceGroups may be validated again.
    EndGroupBatch,
    /// No further ServiceGroup has been created for a while, so any restore from a backup is probably complete.
    EndGroupWait,
    /// All Services must be reconciled, because the nodes' subnets have changed or a Service holds the control-plane
    /// VIP.
    ReconcileAll,
    /// The grace period for an old IPv6 prefix has ended.
    ExpireOldPrefix,
    /// The Service's events are about to expire, and must be emitted again.
    RepeatEvents(ServiceKey),
    RetryProviderCall(ProviderCallKey),
    EndQuarantine(IpAddr),
    /// Addresses that were removed from node interfaces a while ago no longer need to be reserved.
    ExpireNodeAddresses,
    /// A node released a VIP, and no other node has announced it in time.
    ExpireMoves,
    /// The nodes have changed, so any Service may have lost or regained its last working VIP.
    CheckOutages,
    FetchProviderStats,
    ReportNodeHealth,
    /// An agent may have failed to renew its LBNode in time.
    ExpireAgents,
    /// The wait for a new installation's agents to report has ended.
    EndAgentWait,
    MarkDeadNodes,
    ReadHistory,
    WriteHistory,
    /// The statuses of ServiceGroups and LBNodeAgents are due for an update.
    WriteStatuses,
}

impl TimerKey {
    /// Returns the timers to cancel when a Service is deleted. Timers for provider calls aren't included, because its
    /// addresses must still be released.
    pub(super) fn all_for_service(key: &ServiceKey) -> [Self; 6] {
        [
            Self::RetryWrite(key.clone()),
            Self::EndRepairs(key.clone()),
            Self::ReportUnannounced(key.clone()),
            Self::ConfirmRoutes(key.clone()),
            Self::RecheckForeignHost(key.clone()),
            Self::RepeatEvents(key.clone()),
        ]
    }

    pub(super) const fn is_for_service(&self) -> bool {
        matches!(
            self,
            Self::RetryWrite(_)
                | Self::EndRepairs(_)
                | Self::ReportUnannounced(_)
                | Self::ConfirmRoutes(_)
                | Self::RecheckForeignHost(_)
                | Self::RepeatEvents(_)
                | Self::RetryProviderCall(_)
        )
    }
}

/// Identifies a call to a ServiceGroup's IPAM provider on behalf of a Service.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProviderCallKey {
    pub(super) group: String,
    pub(super) service: ServiceKey,
    pub(super) method: ProviderMethod,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProviderMethod {
    Allocate,
    Release,
}

impl ProviderMethod {
    pub(super) fn call_for(self, service: &ServiceKey, group: &str) -> ProviderCallKey {
        ProviderCallKey {
            group: group.to_owned(),
            service: service.clone(),
            method: self,
        }
    }
}
