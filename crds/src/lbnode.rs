//! The `LBNode`: the report of a node's agent, in one object per node.
//!
//! It has its node's name, and is in the installation's namespace. That node's agent writes it. The allocator
//! reads it, and adds a problem if the agent is down.
//!
//! Failover does not depend on it. Its size is bounded: an agent lists at most [`MOST_VIPS`] addresses and
//! [`MOST_MOVES`] moves, and every text is truncated to [`MOST_TEXT`] bytes.
#![allow(clippy::duplicated_attributes, reason = "two columns may have one type")]
#![allow(unreachable_pub, reason = "KubeSchema repeats each struct inside a block of its own")]

use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

pub use crate::legacy_text::QUERIES_OFF_CAUSE;
use crate::legacy_text::{self, PROBLEM_SEPARATOR};
use crate::problem::NodeProblem;

/// How many addresses an `LBNode` lists of each kind at most.
pub const MOST_VIPS: usize = 10_000;
/// How many of the last moves it lists at most.
pub const MOST_MOVES: usize = 50;
/// How many dead nodes it lists at most.
pub const MOST_DEAD: usize = 1000;
/// Limit of the listed addresses that the agent did not add to the node's interfaces.
pub const MOST_ADDRESSES: usize = 64;
/// Limit of the listed gateways.
pub const MAX_GATEWAYS: usize = 8;
/// Limit of the listed outdated peers.
pub const MAX_OUTDATED_PEERS: usize = 8;
/// How many bytes each text in it has at most.
pub const MOST_TEXT: usize = 512;
/// Limit of the joined problems of a node, in bytes.
pub const MOST_PROBLEM: usize = 1000;
/// Limit of the problems that are read from an `LBNode`.
const MAX_PROBLEMS: usize = 32;
/// Seconds between two writes of an unchanged `LBNode`, so that the allocator detects a silent agent.
pub const RENEW_SECONDS: u64 = 60;
/// Reason of the problem that the allocator adds if the agent is down. The agent's next write removes it.
pub const AGENT_DOWN: &str = "AgentDown";
/// The usual value of [`LBNodeStatus::pod_affinity`].
pub const POD_AFFINITY_PREFERRED: &str = "Preferred";
/// The value of [`LBNodeStatus::pod_affinity`] during and after a DSR failure.
pub const POD_AFFINITY_REQUIRED: &str = "Required";
/// The field manager of the status (server-side apply, KEP-555).
pub const FIELD_MANAGER: &str = "purelb-lbnodeagent";

/// Report of a node agent.
#[derive(CustomResource, KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "purelb.io",
    version = "v2",
    kind = "LBNode",
    plural = "lbnodes",
    singular = "lbnode",
    shortname = "lbn",
    category = "purelb",
    namespaced,
    status = "LBNodeStatus",
    derive = "PartialEq",
    doc = "A node agent's status: its interfaces, the VIPs that it announces, and any problems.",
    printcolumn(
        name = "Local",
        type_ = "integer",
        json_path = ".status.local",
        description = "Number of local (layer 2) VIPs that the node announces"
    ),
    printcolumn(
        name = "Routed",
        type_ = "integer",
        json_path = ".status.routed",
        description = "Addresses on its dummy interface"
    ),
    printcolumn(
        name = "Members",
        type_ = "integer",
        json_path = ".status.members",
        description = "Number of gossip members, including this agent"
    ),
    printcolumn(
        name = "BGP",
        type_ = "string",
        json_path = ".status.routingDaemon.established",
        description = "Established BGP sessions out of the total"
    ),
    printcolumn(
        name = "Forwarding",
        type_ = "string",
        json_path = ".status.forwarding.reason",
        description = "On, or why direct server return (DSR) is off",
        priority = 1
    ),
    printcolumn(
        name = "Problem",
        type_ = "string",
        json_path = ".status.problem",
        description = "Problems of the node"
    ),
    printcolumn(name = "Version", type_ = "string", json_path = ".status.version"),
    printcolumn(
        name = "Renewed",
        type_ = "date",
        json_path = ".status.renewed",
        description = "When it last wrote this"
    ),
    printcolumn(
        name = "Drained",
        type_ = "boolean",
        json_path = ".status.drained",
        description = "Whether a label or taint excludes the node"
    )
)]
pub struct LBNodeSpec {}

/// Status reported by the node's agent.
#[skip_serializing_none]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LBNodeStatus {
    /// Version of the agent.
    pub version: String,
    /// Time of the last report. The agent reports at least once a minute.
    #[schemars(schema_with = "crate::schema::time")]
    pub renewed: Option<Time>,
    /// Number of gossip members, including this agent.
    pub members: u32,
    /// Nodes that this agent considers dead: neither their agents nor their kernels respond.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dead_nodes: Vec<String>,
    /// Nodes whose agents report by gossip that they cannot watch Services or EndpointSlices. At most eight are listed.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub outdated_peers: Vec<String>,
    /// LBNodeAgent in use. Absent if none applies.
    pub configuration: Option<String>,
    /// The node's problems, each with its impact and a fix.
    pub problem: Option<String>,
    /// The node's problems, each with a machine-readable reason.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<NodeProblem>,
    /// True if the node announces no VIPs because its agent is stopping, or a label or taint excludes it.
    #[serde(skip_serializing_if = "is_false")]
    pub withdrawn: bool,
    /// True if a label or taint excludes the node, for example after `kubectl purelb drain`.
    #[serde(skip_serializing_if = "is_false")]
    pub drained: bool,
    /// Interfaces on which the node can announce addresses.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub interfaces: Vec<Interface>,
    /// Interface of the node's default route for IPv4.
    pub default_interface_v4: Option<String>,
    /// Interface of the node's default route for IPv6.
    pub default_interface_v6: Option<String>,
    /// The node's default gateways, and those that ServiceGroups set for its interfaces. They are not assigned to
    /// Services.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<String>,
    /// IPv6 prefixes of these interfaces that the router has deprecated. Pools do not follow them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub deprecated_prefixes: Vec<String>,
    /// Subnets in which this node is demoted, so that healthier nodes are preferred for VIPs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub demoted_subnets: Vec<String>,
    /// Addresses on the node that the agent did not add, such as the node's own and keepalived's. They are not assigned
    /// to Services.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<String>,
    /// The control-plane VIP, while `lbnodeagent api-address` holds it on this node. It is not assigned to Services.
    pub api_address: Option<Announcing>,
    /// Number of local (layer 2) VIPs that the node announces.
    pub local: u32,
    /// Number of routed (BGP) VIPs on the dummy interface.
    pub routed: u32,
    /// Local addresses that the node announces, by interface.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub announcing: Vec<Announcing>,
    /// Addresses that the node does not announce because another host has them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<Found>,
    /// VIPs that the node announces although another host has them too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub duplicates: Vec<Found>,
    /// Addresses that this node cannot announce. If no node can announce an address, one node lists it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unannounced: Vec<Unannounced>,
    /// Routed addresses that the routing daemon does not advertise.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unadvertised: Vec<Unannounced>,
    /// Routing daemon of the node, if the agent can query it.
    pub routing_daemon: Option<RoutingDaemon>,
    /// State of direct server return (DSR) on this node.
    pub forwarding: Option<ForwardingStatus>,
    /// Whether a VIP with `externalTrafficPolicy: Local` needs a node with a Pod: `Preferred`, or `Required` while DSR
    /// fails on this node and for ten minutes afterwards. Absent if the agent is too old to prefer such nodes.
    pub pod_affinity: Option<String>,
    /// Recent VIP moves to this node, newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<Move>,
}

impl LBNodeStatus {
    /// The problems of the node, also if its agent reports only their text.
    pub fn read_problems(&self) -> Vec<NodeProblem> {
        if self.problems.is_empty() {
            let messages = self.problem.iter().flat_map(|text| split_problems(text));
            return messages.take(MAX_PROBLEMS).map(legacy_text::parse_problem).collect();
        }
        self.problems.iter().take(MAX_PROBLEMS).cloned().collect()
    }

    /// Whether the allocator has found the agent down since this report.
    pub fn is_marked_down(&self) -> bool {
        self.problems.iter().any(|problem| problem.reason == AGENT_DOWN)
    }

    /// The valid entries of `api_address`. A node holds at most one of each family.
    pub fn api_addresses(&self) -> impl Iterator<Item = (IpAddr, &Held)> {
        self.api_address
            .iter()
            .flat_map(|held| &held.addresses)
            .take(2)
            .filter_map(|held| Some((held.ip.parse().ok()?, held)))
    }
}

/// Joins the problems of a node into one text.
pub fn join_problems(problems: impl IntoIterator<Item = String>) -> Option<String> {
    let joined = problems.into_iter().collect::<Vec<_>>().join(PROBLEM_SEPARATOR);
    let end = joined.floor_char_boundary(MOST_PROBLEM);
    joined
        .get(..end)
        .filter(|joined| !joined.is_empty())
        .map(ToOwned::to_owned)
}

/// Splits a text from [`join_problems`].
pub fn split_problems(problem: &str) -> impl Iterator<Item = &str> {
    problem.split(PROBLEM_SEPARATOR)
}

/// State of direct server return (DSR) on a node.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ForwardingStatus {
    /// True if the node uses DSR for new connections.
    pub active: bool,
    /// `On`, `FlowTableFull`, `Disabled`, `Idle`, `NoKubeProxy`, `KernelRefused`, `TableFull`, `PacketsDropped`,
    /// `StatefulFirewall`, `DscpRewritten` or `ConnectionsFail`.
    pub reason: String,
    /// The cause and how to fix it.
    pub message: String,
    /// True if flow queries are also off: after a VIP moves, the node does not ask other nodes about its existing
    /// connections.
    #[serde(skip_serializing_if = "is_false")]
    pub queries_disabled: bool,
}

/// Why a node forwards no new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForwardingReason {
    /// A setting turns it off.
    Disabled,
    /// There is no address, or no other node.
    Idle,
    /// The kernel has no rules of kube-proxy.
    NoKubeProxy,
    /// The kernel refuses the table.
    KernelRefused,
    /// The table has no room for all nodes and ports.
    TableFull,
    /// Probes do not come back.
    PacketsDropped,
    /// Only the SYN of a probe comes back.
    StatefulFirewall,
    /// Probes come back with another DSCP.
    DscpRewritten,
    /// Forwarded connections complete less often than others.
    ConnectionsFail,
}

const FLOW_TABLE_FULL_REASON: &str = "FlowTableFull";

impl ForwardingStatus {
    /// The status of a node that forwards.
    pub fn active() -> Self {
        Self {
            active: true,
            reason: "On".to_owned(),
            message: "forwarding is on".to_owned(),
            queries_disabled: false,
        }
    }

    /// The status of a node that forwards, but has no room to remember more flows.
    pub fn flow_table_full() -> Self {
        let message = "forwarding is on, but the flow table is full. Further TCP connections can slow down after a \
                       Pod change, and further UDP sessions don't use DSR. Spread the VIPs across more nodes, or set \
                       directServerReturn: false in the busiest ServiceGroup";
        Self {
            reason: FLOW_TABLE_FULL_REASON.to_owned(),
            message: message.to_owned(),
            ..Self::active()
        }
    }

    /// Whether the node forwards, but has no room to remember more flows.
    pub fn is_flow_table_full(&self) -> bool {
        self.reason == FLOW_TABLE_FULL_REASON
    }

    /// The status of a node that does not forward.
    pub fn inactive(reason: ForwardingReason, cause: &str) -> Self {
        Self {
            active: false,
            reason: format!("{reason:?}"),
            message: crate::event::cut(&format!("forwarding is off: {cause}"), MOST_TEXT),
            queries_disabled: false,
        }
    }

    /// Whether forwarding is off only for groups without `directServerReturn: true`.
    pub fn needs_evidence(&self) -> bool {
        matches!(
            self.reason.as_str(),
            "PacketsDropped" | "StatefulFirewall" | "DscpRewritten" | "ConnectionsFail"
        )
    }

    /// Whether open connections break when an address moves to this node or away from it.
    pub fn moves_break_connections(&self) -> bool {
        match self.reason.as_str() {
            "NoKubeProxy" | "KernelRefused" | "PacketsDropped" | "StatefulFirewall" | "DscpRewritten" => true,
            "Disabled" => self.queries_disabled || self.message.ends_with(QUERIES_OFF_CAUSE),
            _ => false,
        }
    }

    /// Whether the host or the network prevents forwarding, though the cluster is set up for it.
    pub fn is_fault(&self) -> bool {
        !self.active && !matches!(self.reason.as_str(), "Disabled" | "Idle" | "NoKubeProxy")
    }
}

/// An interface whose subnets the node can announce.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Interface {
    /// Name of the interface.
    pub name: String,
    /// The node's own addresses on the interface, with their prefix lengths.
    pub subnets: Vec<String>,
    /// Subnets that a ServiceGroup assigns to the interface, and in which the node has no address.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unnumbered_subnets: Vec<String>,
}

/// Addresses announced on an interface.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Announcing {
    /// The interface.
    pub interface: String,
    /// The addresses.
    pub addresses: Vec<Held>,
}

/// An announced address.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Held {
    /// The address.
    pub ip: String,
    /// When this node started announcing the address.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "crate::schema::time")]
    pub since: Option<Time>,
}

/// An address in use by a host outside the cluster.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Found {
    /// The address.
    pub ip: String,
    /// MAC address of the conflicting host, such as 02:00:00:00:00:01.
    pub mac: String,
    /// The interface it was found on.
    pub interface: String,
}

/// An address that is not announced, or not advertised to routers.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Unannounced {
    /// The address.
    pub ip: String,
    /// Machine-readable reason.
    pub reason: String,
    /// The cause and how to fix it.
    pub message: String,
}

/// Why an address is not announced: the words in [`Unannounced::reason`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Silence {
    /// Its group is local, and no node has its subnet.
    NoSubnet,
    /// No node that could announce it has an endpoint that is asked for.
    NoEndpoint,
    /// Something else in the cluster uses it.
    InUse,
    /// This node has no interface for routed addresses.
    NoInterface,
    /// This node's interface in its subnet is down.
    LinkDown,
    /// This node's kernel refuses it.
    Failed,
    /// Routers send its packets to this node by an aggregated route, and the node reaches no Pod.
    Misrouted,
}

impl Silence {
    const ALL: [Self; 7] = [
        Self::NoSubnet,
        Self::NoEndpoint,
        Self::InUse,
        Self::NoInterface,
        Self::LinkDown,
        Self::Failed,
        Self::Misrouted,
    ];

    /// The value of [`Unannounced::reason`].
    pub const fn word(self) -> &'static str {
        match self {
            Self::NoSubnet => "NoSubnet",
            Self::NoEndpoint => "NoEndpoint",
            Self::InUse => "AddressInUse",
            Self::NoInterface => "NoInterface",
            Self::LinkDown => "LinkDown",
            Self::Failed => "AnnouncementFailed",
            Self::Misrouted => "PodsOutOfReach",
        }
    }

    /// Parses the value of [`Unannounced::reason`].
    pub fn of(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.word() == word)
    }

    /// Whether the reason holds on all nodes. Only one node reports it.
    pub const fn is_for_all(self) -> bool {
        matches!(self, Self::NoSubnet | Self::NoEndpoint | Self::InUse)
    }
}

/// A routing daemon.
#[skip_serializing_none]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RoutingDaemon {
    /// BIRD or FRR.
    pub name: String,
    /// Reason why the agent cannot query the daemon. Absent if it can.
    pub problem: Option<String>,
    /// Error in the LBNodeAgent's `spec.bgp`. The daemon keeps its last valid configuration.
    pub configuration_problem: Option<String>,
    /// Number of established BGP sessions out of the total, such as `1/2`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub established: String,
    /// Its BGP sessions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sessions: Vec<Session>,
}

/// The state of a session that carries routes (RFC 4271).
pub const ESTABLISHED: &str = "Established";

/// A BGP session.
#[skip_serializing_none]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Session {
    /// The neighbour's address or name.
    pub neighbor: String,
    /// Session state as reported by the daemon, such as Established.
    pub state: String,
    /// When the session was established.
    #[schemars(schema_with = "crate::schema::time")]
    pub since: Option<Time>,
    /// Number of prefixes that the daemon sends to this neighbour.
    pub prefixes: Option<u32>,
    /// The session's last error, even if it has since been re-established.
    pub last_error: Option<String>,
}

/// A move of an address to this node.
#[skip_serializing_none]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Move {
    /// Time of the move.
    #[schemars(schema_with = "crate::schema::time")]
    pub time: Option<Time>,
    /// The address.
    pub ip: String,
    /// The previous owner.
    pub from: Option<String>,
    /// Cause, such as silent, departed or handed-over.
    pub cause: String,
    /// Outage in milliseconds, as far as this node knows.
    pub milliseconds: Option<u32>,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it with a reference")]
const fn is_false(value: &bool) -> bool {
    !*value
}
