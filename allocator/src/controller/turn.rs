//! Inputs and effects of a turn of the controller.

use std::net::IpAddr;

use crds::event::Notice;
use crds::servicegroup::Source;
use crds::{LBNodeAgent, LBNodeAgentStatus, ServiceGroup, ServiceGroupStatus, ServiceKey, Slim};
use daemon::WriteError;
use decisions::allocation::agents::Labels;
use decisions::allocation::groups::GroupKey;
use decisions::allocation::history::{Place, Saved, Write};
use decisions::allocation::nodes::Report;
use ipnet::IpNet;
use k8s_openapi::api::core::v1::ObjectReference;
use kube::Resource;
use kube::runtime::watcher;
use serde_json::Value;

use super::reserved::Named;
use crate::deaths::Death;
use crate::ipam::{Answer, Problem, Query, Return, Stats};

/// Something that has happened.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "moved once per event")]
pub enum Input {
    /// A watch of Services.
    Service(watcher::Event<Slim>),
    /// A watch of ServiceGroups.
    Group(watcher::Event<ServiceGroup>),
    /// A watch of Nodes.
    Node(Named<(decisions::allocation::reserved::Node, Labels)>),
    /// A watch of the API server's own EndpointSlices.
    ApiServer(Named<Vec<IpAddr>>),
    /// A watch of `ServiceCIDR`s.
    ServiceNetwork(Named<Vec<IpNet>>),
    /// The API server has no `ServiceCIDR`s.
    NoServiceNetworks,
    /// A watch of LBNodes.
    LBNode(Named<Report>),
    /// A watch of LBNodeAgents.
    Agent(watcher::Event<LBNodeAgent>),
    /// Result of [`Effect::WriteService`].
    ServiceWritten(ServiceKey, Result<Written, WriteError>),
    /// Result of [`Effect::WriteGroup`].
    GroupWritten(GroupKey, Result<(), WriteError>),
    /// Result of [`Effect::WriteAgent`].
    AgentWritten(crds::mirror::Key, Result<(), WriteError>),
    /// Result of [`Effect::MarkPods`]: how many Pods were ready before.
    PodsMarked(Death, Result<usize, WriteError>),
    /// Result of [`Effect::Ask`], for a Service and a group.
    Answered(ServiceKey, String, Result<Answer, Problem>),
    /// Result of [`Effect::GiveBack`].
    GivenBack(ServiceKey, String, Return, Result<(), Problem>),
    /// Result of [`Effect::AskStats`].
    Stats(String, Result<Option<Stats>, Problem>),
    /// Result of [`Effect::ReadHistory`].
    HistoryRead(Result<Vec<Saved>, WriteError>),
    /// Result of [`Effect::WriteHistory`]: the version of each object, or the error.
    HistoryWritten(Vec<(Place, Result<Option<String>, WriteError>)>),
}

/// Result of a write of a Service.
#[derive(Debug)]
pub enum Written {
    /// The Service as it was written.
    Done(Box<Slim>),
    /// Someone else had changed it: the Service as it is now.
    Outrun(Box<Slim>),
}

/// The part of a Service that a write changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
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
        part: Part,
        /// A merge patch (RFC 7386).
        patch: Value,
    },
    /// Write the status of a ServiceGroup.
    WriteGroup(GroupKey, Box<ServiceGroupStatus>),
    /// Write the status of an LBNodeAgent.
    WriteAgent(crds::mirror::Key, Box<LBNodeAgentStatus>),
    /// Tell the author of an object, by an event. Nothing comes back.
    Tell(Box<ObjectReference>, Notice),
    /// Mark the Pods of a dead node not ready.
    MarkPods(Death),
    /// Read who had which address when.
    ReadHistory,
    /// Write it.
    WriteHistory(Vec<Write>),
    /// From now on the addresses of a group come from there. Nothing comes back.
    Provide(String, Box<Source>),
    /// Ask the provider of a group for addresses. `kept` are those that the Service has from it already.
    Ask {
        /// The request.
        query: Box<Query>,
        /// Addresses that stay even if the answer is wrong.
        kept: Vec<IpAddr>,
    },
    /// Give addresses back to the provider of a group.
    GiveBack {
        /// The Service that had them.
        service: ServiceKey,
        /// The group.
        group: String,
        /// Which.
        what: Return,
    },
    /// Ask the provider of a group how full it is.
    AskStats(String),
    /// The whole picture was read, and the first decisions are made. Nothing comes back.
    BeReady,
}

/// The effects of a turn so far, in the order in which they were decided.
#[derive(Debug, Default)]
pub(super) struct Outbox(Vec<Effect>);

impl Outbox {
    pub(super) fn push(&mut self, effect: Effect) {
        self.0.push(effect);
    }

    /// Tells the author of an object.
    pub(super) fn tell<K: Resource<DynamicType = ()>>(&mut self, object: &K, notice: Notice) {
        self.0.push(Effect::Tell(Box::new(object.object_ref(&())), notice));
    }

    pub(super) fn take(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.0)
    }
}
