//! Inputs and effects of a turn of the controller.

use std::net::IpAddr;

use crds::event::Notice;
use crds::servicegroup::Source;
use crds::{LBNodeAgent, LBNodeAgentStatus, ServiceGroup, ServiceGroupStatus, ServiceKey, SlimService};
use daemon::ApiError;
use decisions::allocation::agent_status::NodeLabels;
use decisions::allocation::groups::GroupKey;
use decisions::allocation::history::{RingSlot, SegmentWrite, StoredSegment};
use decisions::allocation::node_reports::NodeReport;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::Resource;
use kube::runtime::watcher;
use serde_json::Value;

use super::reserved::NamedEvent;
use crate::dead_nodes::DeadNode;
use crate::ipam::{IpamError, IpamQuery, IpamResponse, IpamStats, ReleaseTarget};

/// Something that has happened.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "moved once per event")]
pub enum Input {
    /// A watch of Services.
    Service(watcher::Event<SlimService>),
    /// A watch of ServiceGroups.
    ServiceGroup(watcher::Event<ServiceGroup>),
    /// A watch of Nodes.
    Node(NamedEvent<(decisions::allocation::reserved::NodeAddresses, NodeLabels)>),
    /// A watch of the API server's own EndpointSlices.
    ApiServerEndpoints(NamedEvent<Vec<IpAddr>>),
    /// A watch of `ServiceCIDR`s.
    ServiceCidr(NamedEvent<Vec<IpNet>>),
    /// The API server has no `ServiceCIDR`s.
    ServiceCidrsUnsupported,
    /// A watch of LBNodes.
    LBNode(NamedEvent<NodeReport>),
    /// A watch of LBNodeAgents.
    LBNodeAgent(watcher::Event<LBNodeAgent>),
    /// Result of [`Effect::WriteService`].
    ServiceWritten(ServiceKey, Result<WriteOutcome, ApiError>),
    /// Result of [`Effect::WriteGroupStatus`].
    GroupStatusWritten(GroupKey, Result<(), ApiError>),
    /// Result of [`Effect::WriteAgentStatus`].
    AgentStatusWritten(crds::store::ObjectKey, Result<(), ApiError>),
    /// Result of [`Effect::MarkPodsNotReady`]: how many Pods were ready before.
    PodsMarked(DeadNode, Result<usize, ApiError>),
    /// Result of [`Effect::Allocate`], for a Service and a group.
    Allocated(ServiceKey, String, Result<IpamResponse, IpamError>),
    /// Result of [`Effect::Release`].
    Released(ServiceKey, String, ReleaseTarget, Result<(), IpamError>),
    /// Result of [`Effect::FetchStats`].
    StatsFetched(String, Result<Option<IpamStats>, IpamError>),
    /// Result of [`Effect::ReadHistory`].
    HistoryRead(Result<Vec<StoredSegment>, ApiError>),
    /// Result of [`Effect::WriteHistory`]: the version of each object, or the error.
    HistoryWritten(Vec<(RingSlot, Result<Option<String>, ApiError>)>),
}

/// Result of a write of a Service.
#[derive(Debug)]
pub enum WriteOutcome {
    /// The Service as it was written.
    Applied(Box<SlimService>),
    /// Someone else had changed it: the Service as it is now.
    Conflict(Box<SlimService>),
}

/// The part of a Service that a write changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchTarget {
    /// `services/status`: addresses, conditions and annotations.
    Status,
    /// Which of its finalizers are ours: a strategic merge patch, which names no others, so that nobody has to remember those.
    Finalizers,
}

/// Something that is to be done. What becomes of it comes back as an [`Input`] of a later turn.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Patch a Service, guarded by its resourceVersion; where somebody else was faster, read it.
    WriteService {
        /// Which.
        service: ServiceKey,
        /// Part of it that changes.
        target: PatchTarget,
        /// A merge patch (RFC 7386).
        patch: Value,
    },
    /// Write the status of a ServiceGroup.
    WriteGroupStatus(GroupKey, Box<ServiceGroupStatus>),
    /// Write the status of an LBNodeAgent.
    WriteAgentStatus(crds::store::ObjectKey, Box<LBNodeAgentStatus>),
    /// Tell the author of an object, by an event. Nothing comes back.
    EmitEvent(Box<ObjectReference>, Notice),
    /// Mark the Pods of a dead node not ready.
    MarkPodsNotReady(DeadNode),
    /// Read who had which address when.
    ReadHistory,
    /// Write it.
    WriteHistory(Vec<SegmentWrite>),
    /// From now on the addresses of a group come from there. Nothing comes back.
    SetProvider(String, Box<Source>),
    /// Ask the provider of a group for addresses. `kept` are those that the Service has from it already.
    Allocate {
        /// The request.
        query: Box<IpamQuery>,
        /// Addresses that stay even if the answer is wrong.
        in_use: Vec<IpAddr>,
    },
    /// Give addresses back to the provider of a group.
    Release {
        /// The Service that had them.
        service: ServiceKey,
        /// The group.
        group: String,
        /// Which.
        scope: ReleaseTarget,
    },
    /// Ask the provider of a group how full it is.
    FetchStats(String),
    /// The whole picture was read, and the first decisions are made. Nothing comes back.
    SetReady,
}

/// The effects of a turn so far, in the order in which they were decided.
#[derive(Debug, Default)]
pub(super) struct EffectQueue(Vec<Effect>);

impl EffectQueue {
    pub(super) fn push(&mut self, effect: Effect) {
        self.0.push(effect);
    }

    /// Tells the author of an object.
    pub(super) fn emit_event<K: Resource<DynamicType = ()>>(&mut self, object: &K, notice: Notice) {
        self.0.push(Effect::EmitEvent(Box::new(object.object_ref(&())), notice));
    }

    pub(super) fn take(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.0)
    }
}
