//! The controller's timers. Those with the same deadline fire in the order of the variants.

use std::net::IpAddr;

use crds::ServiceKey;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TimerKey {
    /// The backoff after a failed or undone write of a Service ends.
    RetryWrite(ServiceKey),
    /// No other client has undone a write of the Service for a while.
    EndRepairs(ServiceKey),
    /// No node has announced an address of the Service for too long.
    ReportUnannounced(ServiceKey),
    /// The Service keeps an address that a foreign host uses.
    RecheckForeignHost(ServiceKey),
    /// The wait for the first list of LBNodes ends.
    EndLBNodeWait,
    /// No further ServiceGroup of a restore has arrived.
    EndGroupWait,
    /// The nodes' subnets have changed, or a Service has the API address.
    ReconcileAll,
    /// The grace period of an old IPv6 prefix ends.
    ExpireOldPrefix,
    /// The events of a Service are about to expire.
    RepeatEvents(ServiceKey),
    RetryProviderCall(ProviderCallKey),
    EndQuarantine(IpAddr),
    /// Addresses that were removed from nodes' interfaces stop being reserved.
    ExpireNodeAddresses,
    /// No node has taken a released address in time.
    ExpireMoves,
    FetchProviderStats,
    ReportNodeHealth,
    /// An agent may have missed a write of its LBNode.
    ExpireAgents,
    /// The agents of a new installation have had their time to report.
    EndAgentWait,
    MarkDeadNodes,
    ReadHistory,
    WriteHistory,
    /// The statuses of ServiceGroups and LBNodeAgents.
    WriteStatuses,
}

impl TimerKey {
    /// The timers that end with a Service. Those of provider calls outlive it.
    pub(super) fn all_for_service(key: &ServiceKey) -> [Self; 5] {
        [
            Self::RetryWrite(key.clone()),
            Self::EndRepairs(key.clone()),
            Self::ReportUnannounced(key.clone()),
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
                | Self::RecheckForeignHost(_)
                | Self::RepeatEvents(_)
                | Self::RetryProviderCall(_)
        )
    }
}

/// A request to the IPAM provider of a group, on behalf of a Service.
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
