//! The inputs and effects of a controller step.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::event::Notice;
use crds::servicegroup::Source;
use crds::store::ObjectKey;
use crds::{LBNodeAgent, LBNodeAgentStatus, ServiceGroup, ServiceGroupStatus, ServiceKey, SlimService};
use daemon::ApiError;
use decisions::allocation::addresses::reserved::NodeAddresses;
use decisions::allocation::groups::validation::GroupKey;
use decisions::allocation::history::{SegmentIndex, SegmentWrite, StoredSegment};
use decisions::allocation::nodes::lbnodeagent_status::NodeLabels;
use decisions::allocation::nodes::reports::NodeReport;
use decisions::allocation::report::other_writers::{OtherWriters, UndonePart};
use decisions::endpoint_slice::SlimEndpointSlice;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Namespace, ObjectReference};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::watcher;
use serde_json::Value;

use super::name_tracker::NamedWatchEvent;
use crate::dead_nodes::DeadNode;
use crate::ipam::{IpamError, IpamQuery, IpamResponse, IpamStats, ReleaseTarget};

/// A watch event, or the result of an [`Effect`].
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "moved once per event")]
pub enum Input {
    Service(watcher::Event<SlimService>),
    ServiceGroup(watcher::Event<ServiceGroup>),
    Namespace(NamedWatchEvent<NamespaceLabels>),
    Node(NamedWatchEvent<(NodeAddresses, NodeLabels)>),
    /// A change to the EndpointSlice that lists the API servers' addresses.
    ApiServerEndpoints(NamedWatchEvent<Vec<IpAddr>>),
    EndpointSlice(watcher::Event<SlimEndpointSlice>),
    ServiceCidr(NamedWatchEvent<Vec<IpNet>>),
    ServiceCidrsUnsupported,
    LBNode(NamedWatchEvent<NodeReport>),
    LBNodeAgent(watcher::Event<LBNodeAgent>),
    ServiceWritten(ServiceKey, Result<ServiceWriteOutcome, ApiError>),
    /// The other field managers of a Service. The list is empty if the Service couldn't be read.
    WritersRead(ServiceKey, UndonePart, OtherWriters),
    NamespaceRead(String, Result<NamespaceLabels, ApiError>),
    GroupStatusWritten(GroupKey, Result<(), ApiError>),
    AgentStatusWritten(ObjectKey, Result<(), ApiError>),
    AgentMarkedDown(ObjectKey, Result<(), ApiError>),
    /// The result holds the number of ready Pods that were marked as not ready.
    PodsMarked(DeadNode, Result<usize, ApiError>),
    /// An IPAM provider's response for a Service. The string is the ServiceGroup's name.
    Allocated(ServiceKey, String, Result<IpamResponse, IpamError>),
    Released(ServiceKey, String, ReleaseTarget, Result<(), IpamError>),
    StatsFetched(String, Result<Option<IpamStats>, IpamError>),
    HistoryRead(Result<Vec<StoredSegment>, ApiError>),
    HistoryWritten(Vec<SegmentWriteResult>),
}

/// The labels of one version of a Namespace.
#[derive(Clone, Debug, Default)]
pub struct NamespaceLabels {
    pub resource_version: u64,
    pub labels: BTreeMap<String, String>,
}

impl NamespaceLabels {
    pub fn from_namespace(namespace: &Namespace) -> Self {
        Self {
            resource_version: crds::store::resource_version(namespace),
            labels: namespace.labels().clone(),
        }
    }
}

/// The result of writing one segment of the address history: its new resourceVersion, or an error.
pub(super) type SegmentWriteResult = (SegmentIndex, Result<Option<String>, ApiError>);

#[derive(Debug)]
pub enum ServiceWriteOutcome {
    /// The write succeeded, and this is the resulting Service.
    Applied(Box<SlimService>),
    /// The write failed because another client had changed the Service. This is its current version.
    Conflict(Box<SlimService>),
}

/// The part of a Service that a write changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchTarget {
    /// The addresses, conditions and annotations. They are written with a JSON merge patch (RFC 7386).
    Status,
    /// The allocator's finalizers. They are written with a strategic merge patch. That leaves other controllers'
    /// finalizers alone, so the cache doesn't need to store them.
    Finalizers,
}

/// An action for the runtime to execute. If it has a result, that arrives as an [`Input`] in a later step.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// Patch a Service, conditional on its resourceVersion. After a conflict, read the current Service.
    WriteService {
        service: ServiceKey,
        target: PatchTarget,
        patch: Value,
    },
    /// Find out which other clients write a Service. This needs a request, because the cache doesn't store managed
    /// fields.
    ReadWriters(ServiceKey, UndonePart),
    /// Read a Namespace's current labels, which the watch may not have delivered yet.
    ReadNamespace(String),
    WriteGroupStatus(GroupKey, Box<ServiceGroupStatus>),
    WriteAgentStatus(ObjectKey, Box<LBNodeAgentStatus>),
    /// Mark an LBNode's agent as down, unless its status has been renewed since this time.
    MarkAgentDown(ObjectKey, Timestamp),
    /// Emit a Kubernetes event. This effect has no result.
    EmitEvent(Box<ObjectReference>, Notice),
    MarkPodsNotReady(DeadNode),
    ReadHistory,
    WriteHistory(Vec<SegmentWrite>),
    /// Use this IPAM provider for a ServiceGroup from now on. This effect has no result.
    SetProvider(String, Box<Source>),
    /// Request addresses from a ServiceGroup's IPAM provider.
    Allocate {
        query: Box<IpamQuery>,
        /// The addresses that the Service already has from this provider. They aren't released even if the response is
        /// invalid.
        in_use: Vec<IpAddr>,
    },
    /// Return addresses to a ServiceGroup's IPAM provider.
    Release {
        service: ServiceKey,
        group: String,
        scope: ReleaseTarget,
    },
    /// Fetch a ServiceGroup's usage statistics from its IPAM provider.
    FetchStats(String),
    /// Report the allocator as ready, because the initial sync and the first decisions are complete. This effect has no
    /// result.
    SetReady,
}
