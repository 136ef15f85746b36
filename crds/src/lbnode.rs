//! The LBNode resource, in which each node's agent reports its status.
//!
//! An LBNode is named after its node and lives in the installation's namespace. The node's agent writes the LBNode, and
//! the allocator reads it. If the agent is down, the allocator adds an entry to `status.problems` that says so.
//!
//! Failover doesn't depend on LBNodes.
//!
//! An LBNode's size is bounded. Each VIP list has at most [`MAX_VIPS`] entries, the history of VIP moves has at most
//! [`MAX_MOVES`], and each message is truncated to [`MAX_TEXT_BYTES`] bytes.
#![allow(clippy::duplicated_attributes, reason = "two columns may have one type")]
#![allow(unreachable_pub, reason = "KubeSchema repeats each struct inside a block of its own")]

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::limits;
use crate::problem::{NodeProblem, ProblemSource};

/// Maximum number of VIPs in each of an LBNode's lists, such as `announcing` or `conflicts`.
pub const MAX_VIPS: usize = limits::LISTED_VIPS.max;
/// Maximum number of recent VIP moves in [`LBNodeStatus::moves`].
pub const MAX_MOVES: usize = 50;
/// Maximum number of entries in [`LBNodeStatus::dead_nodes`].
pub const MAX_DEAD_NODES: usize = limits::DEAD_NODES.max;
/// Maximum number of entries in [`LBNodeStatus::addresses`], which lists the node's addresses other than those added by
/// the agent.
pub const MAX_HOST_ADDRESSES: usize = limits::HOST_ADDRESSES.max;
/// Maximum number of entries in [`LBNodeStatus::gateways`].
pub const MAX_GATEWAYS: usize = limits::GATEWAYS.max;
/// Maximum number of entries in [`LBNodeStatus::outdated_peers`].
pub const MAX_OUTDATED_PEERS: usize = 8;
/// Maximum number of entries in [`LBNodeStatus::truncated_source_ranges`].
pub const MAX_TRUNCATED_VIPS: usize = 100;
/// Maximum length in bytes of a single message or name in an LBNode.
pub const MAX_TEXT_BYTES: usize = 512;
/// Maximum length in bytes of [`LBNodeStatus::problem`], which joins all of a node's problem messages.
pub const MAX_PROBLEM_BYTES: usize = 1000;
/// Separates the individual messages in [`LBNodeStatus::problem`].
const PROBLEM_SEPARATOR: &str = ". Also: ";
/// Maximum number of problems that are read from an LBNode. Further problems are ignored.
const MAX_PROBLEMS: usize = 32;
/// Interval in seconds at which an agent rewrites its LBNode even if nothing has changed, so that the allocator can
/// detect an unresponsive agent.
pub const RENEW_SECONDS: u64 = 60;
/// The `reason` that the allocator adds to an LBNode's `status.problems` when the node's agent is down. The agent's
/// next status update removes the entry.
pub const AGENT_DOWN: &str = "AgentDown";
/// The normal value of [`LBNodeStatus::pod_affinity`]. It means that a VIP with `externalTrafficPolicy: Local` prefers
/// a node that runs one of the Service's Pods, but can also use other nodes.
pub const POD_AFFINITY_PREFERRED: &str = "Preferred";
/// The value of [`LBNodeStatus::pod_affinity`] while DSR is failing on the node, and for ten minutes afterwards.
pub const POD_AFFINITY_REQUIRED: &str = "Required";
/// The field manager that an agent uses to write its LBNode's status with server-side apply (KEP-555).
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
    pub api_address: Option<AnnouncingInterface>,
    /// Number of local (layer 2) VIPs that the node announces.
    pub local: u32,
    /// Number of routed (BGP) VIPs on the dummy interface.
    pub routed: u32,
    /// Interfaces that hold the routed VIPs, or will hold new ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dummy_interfaces: Vec<String>,
    /// Local addresses that the node announces, by interface.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub announcing: Vec<AnnouncingInterface>,
    /// Present if the node has a reason to hide local VIPs.
    pub hiding: Option<HidingStatus>,
    /// Subnets in which the node announces no VIPs, because a program would mistake them for the node IP.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub withheld_subnets: Vec<String>,
    /// Addresses that the node does not announce because another host has them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conflicts: Vec<AddressConflict>,
    /// VIPs that the node announces although another host has them too.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub duplicates: Vec<AddressConflict>,
    /// Addresses that this node cannot announce. If no node can announce an address, one node lists it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unannounced: Vec<UnannouncedAddress>,
    /// Routed addresses that the routing daemon does not advertise. An entry can be a range, `first-last`. It applies
    /// to a Service with `externalTrafficPolicy: Local` only if the node has one of its endpoints.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unadvertised: Vec<UnannouncedAddress>,
    /// Routing daemon of the node, if the agent can query it.
    pub routing_daemon: Option<RoutingDaemon>,
    /// State of direct server return (DSR) on this node.
    pub forwarding: Option<DsrStatus>,
    /// Service ports, as `IP:port`, that this node leaves to kube-proxy because a policy or firewall stops DSR.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub dsr_fallback_ports: Vec<String>,
    /// Whether a VIP with `externalTrafficPolicy: Local` needs a node with a Pod: `Preferred`, or `Required` while DSR
    /// fails on this node and for ten minutes afterwards.
    pub pod_affinity: Option<String>,
    /// What the agent tells its peers for VIP elections, apart from its subnets. `kubectl purelb` needs this to predict
    /// an election.
    pub election: Option<ElectionInputs>,
    /// True if the node refuses outside clients on a VIP whose Service has `loadBalancerSourceRanges`, but none in the
    /// VIP's IP family. Absent if an eBPF proxy may see the traffic first, or the kernel rejects the port filter.
    #[serde(skip_serializing_if = "is_false")]
    pub enforces_source_ranges: bool,
    /// The first VIPs on which the port filter denies listed clients, because it has no room for all source ranges.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub truncated_source_ranges: Vec<String>,
    /// Recent VIP moves to this node, newest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub moves: Vec<VipMove>,
    /// Key with which `kubectl purelb` reads the agents' state. It changes daily. Remove it before you share this
    /// object.
    pub state_key: Option<String>,
}

impl LBNodeStatus {
    /// Returns the node's problems. LBNodes that were stored before 0.3 have no `problems` list, so if that list is
    /// empty, the `problem` text is parsed instead.
    pub fn read_problems(&self) -> Vec<NodeProblem> {
        if self.problems.is_empty() {
            let messages = self.problem.iter().flat_map(|text| split_problems(text));
            return messages
                .take(MAX_PROBLEMS)
                .map(NodeProblem::from_stored_message)
                .collect();
        }
        self.problems.iter().take(MAX_PROBLEMS).cloned().collect()
    }

    /// Whether the allocator has marked the agent as down since the agent last wrote this status.
    pub fn is_marked_down(&self) -> bool {
        self.problems.iter().any(|problem| problem.reason == AGENT_DOWN)
    }

    /// Returns the control-plane VIPs that the node holds, skipping entries that aren't IP addresses. Only the first
    /// two entries are read, because a node holds at most one control-plane VIP per IP family.
    pub fn api_addresses(&self) -> impl Iterator<Item = (IpAddr, &AnnouncedAddress)> {
        self.api_address
            .iter()
            .flat_map(|held| &held.addresses)
            .take(2)
            .filter_map(|held| Some((held.ip.parse().ok()?, held)))
    }
}

/// Joins problem messages into the text for [`LBNodeStatus::problem`], truncated to [`MAX_PROBLEM_BYTES`] bytes.
/// Returns `None` if there are no messages.
pub fn join_problems(problems: impl IntoIterator<Item = String>) -> Option<String> {
    let joined = problems.into_iter().collect::<Vec<_>>().join(PROBLEM_SEPARATOR);
    let end = joined.floor_char_boundary(MAX_PROBLEM_BYTES);
    joined
        .get(..end)
        .filter(|joined| !joined.is_empty())
        .map(ToOwned::to_owned)
}

/// Splits the output of [`join_problems`] back into individual messages.
pub fn split_problems(problem: &str) -> impl Iterator<Item = &str> {
    problem.split(PROBLEM_SEPARATOR)
}

/// A node's inputs to VIP elections. They describe only this node, so another node's failure doesn't change them.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ElectionInputs {
    /// The state of DSR and of the routing daemon.
    #[serde(flatten)]
    pub flags: ElectionFlags,
    /// The node's penalty in each subnet in which it is demoted. Nodes with a lower penalty are preferred.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub penalties: BTreeMap<String, u32>,
}

/// The state of DSR and of the routing daemon, as a node gossips it.
#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[expect(clippy::struct_excessive_bools, reason = "independent flags")]
pub struct ElectionFlags {
    /// True if the node can forward packets to other nodes' Pods, and serve the packets that other nodes forward.
    pub reaches_pods: bool,
    /// True while DSR fails on the node, and for ten minutes afterwards.
    pub dsr_failed: bool,
    /// True if the agent finds no routing daemon.
    pub no_routing_daemon: bool,
    /// True if the routing daemon advertises none of the node's routed VIPs.
    pub advertises_nothing: bool,
    /// True if the routing daemon advertises all of the node's routed VIPs.
    pub advertises_all: bool,
}

/// State of direct server return (DSR) on a node.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DsrStatus {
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
    /// True if the node has the tunnel between racks, through which it finds connections in other subnets.
    #[serde(skip_serializing_if = "is_false")]
    pub tunnel: bool,
}

/// Why a node doesn't use direct server return (DSR) for new connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DsrReason {
    /// The configuration disables DSR.
    Disabled,
    /// DSR has nothing to do yet, for example because there is no VIP or no other node.
    Idle,
    /// DSR depends on kube-proxy, but the node has no kube-proxy rules or uses an eBPF kube-proxy replacement.
    NoKubeProxy,
    /// The kernel rejected the nftables table that implements DSR.
    KernelRefused,
    /// There are more nodes or Service ports than the DSR table can hold. DSR still works for the nodes and ports that
    /// fit.
    TableFull,
    /// DSR probe packets between the nodes are dropped.
    PacketsDropped,
    /// A DSR probe's SYN gets through but its later packets are dropped, which indicates a stateful firewall between
    /// the nodes.
    StatefulFirewall,
    /// The network between the nodes rewrites the DSCP field of DSR probes.
    DscpRewritten,
    /// Connections that are forwarded with DSR fail more often than other connections.
    ConnectionsFail,
}

impl DsrReason {
    const ALL: [Self; 9] = [
        Self::Disabled,
        Self::Idle,
        Self::NoKubeProxy,
        Self::KernelRefused,
        Self::TableFull,
        Self::PacketsDropped,
        Self::StatefulFirewall,
        Self::DscpRewritten,
        Self::ConnectionsFail,
    ];

    /// Returns the string that represents this reason in [`DsrStatus::reason`].
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Disabled => "Disabled",
            Self::Idle => "Idle",
            Self::NoKubeProxy => "NoKubeProxy",
            Self::KernelRefused => "KernelRefused",
            Self::TableFull => "TableFull",
            Self::PacketsDropped => "PacketsDropped",
            Self::StatefulFirewall => "StatefulFirewall",
            Self::DscpRewritten => "DscpRewritten",
            Self::ConnectionsFail => "ConnectionsFail",
        }
    }

    /// Parses the value of [`DsrStatus::reason`].
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.as_str() == name)
    }
}

const FLOW_TABLE_FULL_REASON: &str = "FlowTableFull";

impl DsrStatus {
    /// The status of a node on which DSR is active.
    pub fn active() -> Self {
        Self {
            active: true,
            reason: "On".to_owned(),
            message: "forwarding is on".to_owned(),
            ..Self::default()
        }
    }

    /// The status of a node that uses DSR but has no room for more flows in its flow table.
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

    /// Whether DSR is active, but the node's flow table has no room for new flows.
    pub fn is_flow_table_full(&self) -> bool {
        self.reason == FLOW_TABLE_FULL_REASON
    }

    /// The status of a node on which DSR is off. `cause` explains why to the user, and is truncated if it is too long.
    pub fn inactive(reason: DsrReason, cause: &str) -> Self {
        Self {
            active: false,
            reason: reason.as_str().to_owned(),
            message: crate::event::truncate(&format!("forwarding is off: {cause}"), MAX_TEXT_BYTES),
            ..Self::default()
        }
    }

    /// Why DSR is off. Returns `None` if DSR is on, or if the reason is unknown because a newer agent wrote it.
    pub fn known_reason(&self) -> Option<DsrReason> {
        DsrReason::from_name(&self.reason)
    }

    /// Whether DSR is off only because its probes or forwarded connections fail. In that case, a ServiceGroup with
    /// `directServerReturn: true` still uses DSR.
    pub fn is_overridable(&self) -> bool {
        use DsrReason::{ConnectionsFail, DscpRewritten, PacketsDropped, StatefulFirewall};

        matches!(
            self.known_reason(),
            Some(PacketsDropped | StatefulFirewall | DscpRewritten | ConnectionsFail)
        )
    }

    /// Whether established connections break when a VIP moves to or from this node.
    pub fn moves_break_connections(&self) -> bool {
        use DsrReason::{Disabled, DscpRewritten, KernelRefused, NoKubeProxy, PacketsDropped, StatefulFirewall};

        match self.known_reason() {
            Some(NoKubeProxy | KernelRefused | PacketsDropped | StatefulFirewall | DscpRewritten) => true,
            Some(Disabled) => self.queries_disabled,
            _ => false,
        }
    }

    /// Whether DSR is off because of a fault on the node or in the network. It isn't a fault if DSR is disabled or
    /// idle, or if the node has no kube-proxy.
    pub fn is_fault(&self) -> bool {
        use DsrReason::{Disabled, Idle, NoKubeProxy};

        !self.active && !matches!(self.known_reason(), Some(Disabled | Idle | NoKubeProxy))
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
pub struct AnnouncingInterface {
    /// The interface.
    pub interface: String,
    /// The addresses.
    pub addresses: Vec<AnnouncedAddress>,
}

/// An announced address.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AnnouncedAddress {
    /// The address.
    pub ip: String,
    /// When this node started announcing the address.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "crate::schema::time")]
    pub since: Option<Time>,
    /// Why the VIP is hidden on dummy-vip0, if it is. The values are those of `status.hiding.reason`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hidden: Option<String>,
}

/// Why a node hides local VIPs from its other programs. If both IP families have a reason or an obstacle, the
/// one for IPv4 is shown.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct HidingStatus {
    /// `Configured`, `AdoptedByCalico`, `AdoptedByFlannel`, `AdoptedByKubelet`, `MicroK8s`, `TalosControlPlane`,
    /// `KubeSpan`, `Talos`, `K3s` or `CalicoFirstFound`. The last three apply only to some VIPs.
    pub reason: String,
    /// Why some or all of those VIPs can't be hidden: `ArpIgnore`, `NoLinkLocalAddress`, `CalicoMethod`,
    /// `CalicoUnreadable` or `NoLink`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub obstacle: Option<String>,
}

/// An address in use by a host outside the cluster.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct AddressConflict {
    /// The address.
    pub ip: String,
    /// MAC address of the conflicting host, such as 02:00:00:00:00:01.
    pub mac: String,
    /// Interface with the conflict.
    pub interface: String,
}

/// An address that is not announced, or not advertised to routers.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct UnannouncedAddress {
    /// The address.
    pub ip: String,
    /// Machine-readable reason.
    pub reason: String,
    /// The cause and how to fix it.
    pub message: String,
}

/// Why a VIP isn't announced or isn't reachable. [`UnannouncedAddress::reason`] stores this value as a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AnnouncementProblem {
    /// The VIP is local (layer 2), but no eligible node is in its subnet.
    NoSubnet,
    /// The Service has no usable endpoint, and its VIP must not be announced without one. This applies to Services with
    /// `externalTrafficPolicy: Local` or `purelb.io/announce-without-endpoints: "false"`.
    NoEndpoint,
    /// The address already has another purpose in the cluster, for example as a node IP or cluster IP.
    InUse,
    /// This node has no interface that it may add the VIP to.
    NoInterface,
    /// This node's interface in the VIP's subnet is down.
    LinkDown,
    /// This node's kernel refused to add the VIP to the interface.
    Failed,
    /// This node receives the VIP's traffic because it advertises a prefix that covers the VIP, but the node can't
    /// reach any of the Service's Pods.
    Misrouted,
}

impl AnnouncementProblem {
    const ALL: [Self; 7] = [
        Self::NoSubnet,
        Self::NoEndpoint,
        Self::InUse,
        Self::NoInterface,
        Self::LinkDown,
        Self::Failed,
        Self::Misrouted,
    ];

    /// Returns the string that represents this reason in [`UnannouncedAddress::reason`].
    pub const fn as_str(self) -> &'static str {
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

    /// Parses the value of [`UnannouncedAddress::reason`].
    pub fn from_name(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.as_str() == word)
    }

    /// Whether the reason applies to the whole cluster rather than to one node. A cluster-wide reason appears in only
    /// one node's LBNode.
    pub const fn is_cluster_wide(self) -> bool {
        matches!(self, Self::NoSubnet | Self::NoEndpoint | Self::InUse)
    }
}

/// Why no routing daemon advertises a routed VIP. The entries of [`LBNodeStatus::unadvertised`] and a Service's
/// `purelb.io/Announced` condition store this value as a string.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnadvertisedReason {
    /// The routing daemon doesn't respond to the agent.
    NoAnswer,
    /// The daemon has no established BGP session for the VIP's IP family.
    NoSession,
    /// The daemon has established sessions, but none of them exports a prefix that covers the VIP.
    NotExported,
    /// Only the allocator uses this reason: all nodes with a routing daemon are drained, or a newer agent has reported
    /// an unknown reason.
    NotAdvertised,
}

impl UnadvertisedReason {
    const ALL: [Self; 4] = [Self::NoAnswer, Self::NoSession, Self::NotExported, Self::NotAdvertised];

    /// Returns the string that represents this reason in an LBNode or a condition.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::NoAnswer => "NoAnswer",
            Self::NoSession => "NoSession",
            Self::NotExported => "NotExported",
            Self::NotAdvertised => "NotAdvertised",
        }
    }

    /// Parses the reason of a Service's `purelb.io/Announced` condition. If the result is `Some`, the VIP is routed:
    /// nodes hold it for their routing daemons, although no daemon advertises it.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.as_str() == name)
    }

    /// Returns the reason for an entry of [`LBNodeStatus::unadvertised`]. An unknown reason becomes
    /// [`Self::NotAdvertised`].
    pub fn for_entry(entry: &UnannouncedAddress) -> Self {
        Self::from_name(&entry.reason).unwrap_or(Self::NotAdvertised)
    }
}

/// A routing daemon.
#[skip_serializing_none]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RoutingDaemon {
    /// BIRD or FRR.
    pub name: String,
    /// True if the agent has queried the daemon. Agents up to 0.13.0 omit it, and query only while they have routed
    /// VIPs.
    #[serde(skip_serializing_if = "is_false")]
    pub queried: bool,
    /// Reason why the agent cannot query the daemon. Absent if it can.
    pub problem: Option<String>,
    /// Error in the LBNodeAgent's `spec.bgp`. The daemon keeps its last valid configuration.
    pub configuration_problem: Option<String>,
    /// Where the cause of that error lies. The agent publishes it in [`LBNodeStatus::problems`].
    #[serde(skip)]
    pub problem_source: Option<ProblemSource>,
    /// Number of established BGP sessions out of the total, such as `1/2`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub established: String,
    /// BGP sessions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub sessions: Vec<BgpSession>,
}

/// The BGP session state in which peers exchange routes (RFC 4271).
pub const ESTABLISHED: &str = "Established";

/// A BGP session.
#[skip_serializing_none]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[schemars(rename = "Session")] // Its name in docs/state.schema.json.
pub struct BgpSession {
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

impl BgpSession {
    /// Whether the peers exchange routes.
    pub fn is_established(&self) -> bool {
        self.state == ESTABLISHED
    }
}

/// A move of an address to this node.
#[skip_serializing_none]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[schemars(rename = "Move")] // Its name in docs/state.schema.json.
pub struct VipMove {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_keep_their_stored_names() {
        let forwarding = DsrReason::ALL.map(|reason| DsrStatus::inactive(reason, "").reason);
        assert_eq!(
            forwarding.join(" "),
            "Disabled Idle NoKubeProxy KernelRefused TableFull PacketsDropped StatefulFirewall DscpRewritten \
             ConnectionsFail"
        );
        for reason in DsrReason::ALL {
            assert_eq!(DsrStatus::inactive(reason, "").known_reason(), Some(reason));
        }

        let unadvertised = UnadvertisedReason::ALL.map(UnadvertisedReason::as_str);
        assert_eq!(unadvertised, ["NoAnswer", "NoSession", "NotExported", "NotAdvertised"]);
    }

    #[test]
    fn unknown_reason_from_newer_agent_is_still_a_fault() {
        let reason = "FromTheFuture".to_owned();
        let status = DsrStatus {
            reason: reason.clone(),
            ..DsrStatus::default()
        };
        assert!(status.is_fault() && !status.is_overridable() && !status.moves_break_connections());

        let entry = UnannouncedAddress {
            reason,
            ..UnannouncedAddress::default()
        };
        assert_eq!(UnadvertisedReason::for_entry(&entry), UnadvertisedReason::NotAdvertised);
    }
}
