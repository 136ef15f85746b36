//! The ServiceGroup: a named set of address pools.
//!
//! `purelb.io/v1` and `v2` share one structural schema, so a stored object can be read as either version without a
//! conversion webhook.
//!
//! The versions interpret `spec.local` differently. In v1, its pools may be either local (layer 2) or routed. In v2,
//! they are always local. To tell the versions apart, only the v1 schema sets a default for
//! [`ServiceGroupSpec::announce`], and the API server stores that default with the object.
#![allow(unreachable_pub, reason = "KubeSchema repeats each struct inside a block of its own")]

use std::collections::BTreeSet;

use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, LabelSelector, Time};
use kube::core::Selector;
use kube::{CustomResource, KubeSchema};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::bgp::RouteAttributes;
use crate::pool::{AUTO, AddressRange, Aggregation, Family, Pool, PoolError};
use crate::prefix::{self, PrefixPools};
use crate::selector::{self, SelectorError};

/// A named set of address pools for Services of type LoadBalancer.
#[skip_serializing_none]
#[derive(CustomResource, KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "purelb.io",
    version = "v2",
    kind = "ServiceGroup",
    plural = "servicegroups",
    singular = "servicegroup",
    shortname = "sg",
    shortname = "sgs",
    category = "purelb",
    namespaced,
    status = "ServiceGroupStatus",
    derive = "PartialEq",
    doc = "A named set of address pools for Services of type LoadBalancer.",
    printcolumn = r#"{"name":"Announce","type":"string","jsonPath":".status.announce"}"#,
    printcolumn = r#"{"name":"IPAM","type":"string","jsonPath":".status.ipam"}"#,
    printcolumn = r#"{"name":"Allocated-V4","type":"integer","jsonPath":".status.allocatedIPv4"}"#,
    printcolumn = r#"{"name":"Allocated-V6","type":"integer","jsonPath":".status.allocatedIPv6"}"#,
    printcolumn = r#"{"name":"Available-V4","type":"integer","jsonPath":".status.availableIPv4"}"#,
    printcolumn = r#"{"name":"Available-V6","type":"integer","jsonPath":".status.availableIPv6"}"#,
    printcolumn = r#"{"name":"Addresses","type":"string","jsonPath":".status.addresses","priority":1}"#,
    printcolumn = r#"{"name":"Namespaces","type":"string","jsonPath":".spec.namespaces","priority":1}"#,
    printcolumn = r#"{"name":"Enforced","type":"boolean","jsonPath":".spec.enforceNamespaces","priority":1}"#,
    printcolumn = r#"{"name":"Bound","type":"string","jsonPath":".status.boundNamespaces","priority":1}"#,
    printcolumn = r#"{"name":"Order","type":"integer","jsonPath":".spec.order","priority":1}"#,
    printcolumn = r#"{"name":"Disabled","type":"boolean","jsonPath":".spec.disabled","priority":1}"#,
    printcolumn = r#"{"name":"Problem","type":"string","jsonPath":".status.problem"}"#,
    printcolumn = r#"{"name":"Age","type":"date","jsonPath":".metadata.creationTimestamp"}"#
)]
pub struct ServiceGroupSpec {
    /// `Auto` announces an address on one node of its subnet if any node has that subnet, and on all nodes otherwise.
    /// This is the default in purelb.io/v1; use `local` or `remote` in v2.
    pub announce: Option<GroupAnnounce>,
    /// Local (layer 2) VIPs in the nodes' own subnets. One node announces each VIP with ARP or NDP.
    pub local: Option<LocalPools>,
    /// Routed (BGP) VIPs in other subnets. Every node adds them to its dummy interface, and a routing daemon advertises
    /// them.
    pub remote: Option<RemotePools>,
    /// Addresses assigned by an external IPAM provider over a Unix socket.
    pub external: Option<ExternalPool>,
    /// Addresses assigned by NetBox (purelb.io/v1).
    pub netbox: Option<NetboxPool>,
    /// Addresses that only certain Services get. For its Service, a reservation acts like `purelb.io/addresses`.
    #[schemars(length(max = MAX_RESERVATIONS))]
    pub reservations: Option<Vec<Reservation>>,
    /// Namespaces whose Services use this group by default.
    #[schemars(
        length(max = 1024),
        inner(length(max = 63), regex(pattern = r"^[a-z0-9]([-a-z0-9]*[a-z0-9])?$"))
    )]
    pub namespaces: Option<Vec<String>>,
    /// Selects namespaces by label. The result is the same as listing the matching namespaces in `namespaces`, and adds
    /// to that list.
    #[serde(default)]
    #[schemars(schema_with = "crate::selector::namespace_selector_schema")]
    pub namespace_selector: Option<LabelSelector>,
    /// Maximum number of addresses that one namespace can hold from this group, in each IP family. A shared address
    /// counts once. Lowering the limit takes no address away. Default: no limit.
    #[schemars(range(min = 1, max = 1_000_000))]
    pub max_addresses_per_namespace: Option<u32>,
    /// Restrict the listed and selected namespaces to the groups that serve them, and prevent other namespaces from
    /// using any of those groups.
    pub enforce_namespaces: Option<bool>,
    /// Make this group the default for its namespaces if several groups serve the same namespace.
    pub namespace_default: Option<bool>,
    /// Selects the Services that use this group by default, such as a Gateway's Services. Takes precedence over
    /// `namespaces`. If the group also lists or selects namespaces, only Services in those namespaces are selected.
    #[serde(default)]
    #[schemars(schema_with = "crate::selector::service_selector_schema")]
    pub service_selector: Option<LabelSelector>,
    /// Makes this group available to Services that do not specify one. Groups are tried in ascending order until one
    /// can serve the Service, and the `default` group is tried last. With `serviceSelector` or `namespaces`, this
    /// orders the groups that match the same Service.
    #[schemars(range(min = 0, max = 1_000_000))]
    pub order: Option<u32>,
    /// Stop assigning addresses from this group. Services keep their current addresses.
    pub disabled: Option<bool>,
    /// Expose the node's own ports, such as SSH, and node ports on this group's VIPs. Default: false, so a VIP exposes
    /// only its Services' ports.
    pub open_node_ports: Option<bool>,
    /// BGP attributes for a `remote` group's routes. Each neighbor uses the first matching entry, and neighbors without
    /// an entry do not receive the routes. If unset, all neighbors receive them, without attributes.
    #[schemars(length(max = 64))]
    pub routes: Option<Vec<RouteAttributes>>,
    /// Direct server return (DSR): pass connections to the nodes with Pods, which reply directly to clients. If unset,
    /// DSR is used while probes and real connections show that it works. `true` always uses it. With `false`, the node
    /// that receives a connection serves it.
    pub direct_server_return: Option<bool>,
    /// Selects the nodes that may announce this group's VIPs. If unset or empty, all nodes may.
    #[serde(default)]
    #[schemars(schema_with = "crate::selector::node_selector_schema")]
    pub node_selector: Option<LabelSelector>,
    /// Preferred nodes for this group's local (layer 2) VIPs. The weights of all entries that match a node are added
    /// up, and the nodes with the highest total rank first.
    #[schemars(length(max = MAX_NODE_PREFERENCES))]
    pub preferred_nodes: Option<Vec<PreferredNodes>>,
    /// Whether a local (layer 2) VIP moves to a higher-ranked node as soon as one is available. With false, a VIP stays
    /// on its node while that node is healthy and eligible. Default: true.
    pub preempt: Option<bool>,
}

/// Maximum number of entries in `reservations`.
pub const MAX_RESERVATIONS: usize = 4096;

// The schema doesn't check the formats, because the API server would reject the whole group for one bad entry.
/// Addresses for one Service.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// The Service, as NAMESPACE/NAME. It need not exist yet.
    #[schemars(length(max = 256))]
    pub service: String,
    /// Addresses from this group's pools.
    #[schemars(length(max = crate::limits::STATIC_IPS.max), inner(length(max = 96)))]
    pub addresses: Vec<String>,
}

/// Maximum number of entries in `preferredNodes`.
pub const MAX_NODE_PREFERENCES: usize = 16;

/// Nodes that are preferred to others.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PreferredNodes {
    /// Weight of this preference, from 1 to 100.
    #[schemars(range(min = 1, max = 100))]
    pub weight: u32,
    /// Selects the preferred nodes by label.
    #[schemars(schema_with = "crate::selector::node_preference_schema")]
    pub preference: LabelSelector,
}

/// `Auto` announces an address on one node of its subnet if any node has that subnet, and on all nodes otherwise. This
/// is the default in purelb.io/v1; use `local` or `remote` in v2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub enum GroupAnnounce {
    /// Decided for each address when it is announced.
    Auto,
}

/// Pools of addresses in the nodes' own subnets.
#[skip_serializing_none]
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalPools {
    /// The pools.
    #[serde(flatten)]
    pub pools: Pools,
    /// Interface on which nodes announce these addresses, even if they have no address of their own there: a name, a
    /// regular expression, or `default` for the default route's interface. Default: the LBNodeAgent's interface that
    /// has an address in the subnet.
    #[schemars(length(min = 1, max = 256))]
    pub interface: Option<String>,
    /// The pool's subnet as a CIDR, in the single-pool purelb.io/v1 format.
    #[schemars(length(max = 49))]
    pub subnet: Option<String>,
    /// The pool's address range, in the single-pool purelb.io/v1 format.
    #[schemars(length(max = 96))]
    pub pool: Option<String>,
    /// The pool's aggregation, in the single-pool purelb.io/v1 format.
    #[schemars(
        length(max = 7),
        regex(pattern = r"^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$")
    )]
    pub aggregation: Option<String>,
    /// Skip IPv6 duplicate address detection (DAD).
    #[serde(rename = "skipIPv6DAD")]
    pub skip_ipv6_dad: Option<bool>,
    /// Seconds for which Services keep their old address after the nodes' IPv6 prefix has changed. Applies to pools
    /// that specify only the host part, such as `::1:0/112`. Default: 600.
    #[schemars(range(min = 0, max = 2_592_000))]
    pub old_prefix_seconds: Option<u32>,
}

/// Pools of routed (BGP) VIPs.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct RemotePools {
    /// The pools.
    #[serde(flatten)]
    pub pools: Pools,
}

/// A group's pools, by IP family. Lists are used first, in order, and then single pools.
#[skip_serializing_none]
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Pools {
    /// One IPv4 pool, used after the pools in v4pools.
    pub v4pool: Option<AddressPool>,
    /// One IPv6 pool, used after the pools in v6pools.
    pub v6pool: Option<AddressPool>,
    /// IPv4 pools in the order they are used.
    #[schemars(length(max = 64))]
    pub v4pools: Option<Vec<AddressPool>>,
    /// IPv6 pools in the order they are used.
    #[schemars(length(max = 64))]
    pub v6pools: Option<Vec<AddressPool>>,
    /// Give each Service one address from every pool instead of a single address.
    pub multi_pool: Option<bool>,
    /// Allocate from the pool with the fewest addresses in use, instead of the first pool with a free address.
    pub balance_pools: Option<bool>,
}

/// An address range and its subnet.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = ("isCIDR(self.subnet)", "subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64"),
    validation = (
        "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && \
         self.pool.split('-').all(a, isIP(a.trim())))",
        "pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR"
    ),
    // Avoid CEL's `containsCIDR`. In older patch releases of Kubernetes 1.31 and 1.32, it recognises an inner CIDR only
    // if that CIDR starts at the subnet's first address.
    validation = (
        "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || \
         (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && \
         cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : \
         self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))",
        "pool must lie inside subnet"
    ),
    validation = (
        "self.pool.contains('/') || self.pool.contains(':') || !self.pool.split('-').all(a, isIP(a.trim())) || \
         self.pool.split('-').map(a, a.trim().split('.')).map(o, int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) \
         * 256 + int(o[3])).isSorted()",
        "pool must not end before it starts: swap its addresses"
    ),
    validation = (
        "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : \
         self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())",
        "pool must not begin or end with an unspecified, loopback, link-local or multicast address"
    ),
    validation = (
        "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || \
         !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || \
         cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || \
         !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))",
        "pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4"
    ),
    validation = (
        "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || \
         int(self.aggregation.substring(1)) <= 32",
        "aggregation of an IPv4 pool must be default or a length from /8 to /32"
    )
)]
pub struct AddressPool {
    /// An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
    /// assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
    /// nodes' IPv6 prefix.
    #[schemars(length(max = 96))]
    pub pool: String,
    /// The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
    /// `auto`, it is detected from the nodes' interface.
    #[serde(default = "auto")]
    #[schemars(length(max = 49))]
    pub subnet: String,
    /// Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
    /// `auto`. If unset, each VIP gets a host route.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 7),
        regex(pattern = r"^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$")
    )]
    pub aggregation: Option<String>,
    /// Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
    /// default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
    /// any host on the link.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 45))]
    pub gateway: Option<String>,
}

fn auto() -> String {
    AUTO.to_owned()
}

/// An external IPAM provider's socket.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = (
    "!has(self.socket) || self.socket.startsWith('/')",
    "socket must be an absolute path such as /var/run/purelb/ipam.sock"
))]
pub struct ExternalPool {
    /// Display name of the provider.
    #[schemars(length(min = 1, max = 63))]
    pub provider: String,
    /// Path to the provider's socket in the allocator's container. Default: /var/run/purelb/ipam.sock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 107))]
    pub socket: Option<String>,
    /// local: on one node's interface; remote: on the dummy interface of every node.
    pub announce: ExternalAnnounce,
}

/// How the addresses of an external pool are announced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum ExternalAnnounce {
    /// On one node's interface.
    Local,
    /// On the dummy interface of every node.
    Remote,
}

/// A tenant of a NetBox server.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = (
    "isURL(self.url) && url(self.url).getScheme() in ['http', 'https'] && self.url.endsWith('/')",
    "url must start with http:// or https:// and end with /, such as https://netbox.example.com/"
))]
pub struct NetboxPool {
    /// Base URL, up to and including the slash before `api/`.
    #[schemars(length(max = 256))]
    pub url: String,
    /// Slug of the tenant whose reserved addresses are assigned.
    #[schemars(length(min = 1, max = 100))]
    pub tenant: String,
    /// Prefix to advertise for routed IPv4 VIPs: `default` (the single address) or a length such as `/24`.
    #[schemars(
        length(max = 7),
        regex(pattern = r"^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))?$")
    )]
    pub aggregation: String,
}

/// The group's address usage. If the group was rejected, only the reason is reported.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServiceGroupStatus {
    /// The namespaces from spec.namespaces, and the first 1,024 that spec.namespaceSelector selects, whether or not
    /// this group is their default.
    pub bound_namespaces: Option<Vec<String>>,
    /// Local, Remote or Auto.
    pub announce: Option<String>,
    /// Cluster, Netbox, or the name of the external provider.
    pub ipam: Option<String>,
    /// The ranges as written, IPv4 before IPv6.
    pub addresses: Option<Vec<String>>,
    /// Detected node subnets, for pools that do not specify a subnet.
    pub detected: Option<DetectedSubnets>,
    /// IPv4 addresses in use.
    #[serde(default, rename = "allocatedIPv4")]
    #[schemars(range(min = 0))]
    pub allocated_ipv4: i64,
    /// IPv6 addresses in use.
    #[serde(default, rename = "allocatedIPv6")]
    #[schemars(range(min = 0))]
    pub allocated_ipv6: i64,
    /// IPv4 addresses free; absent when the capacity is unknown.
    #[serde(rename = "availableIPv4")]
    #[schemars(range(min = 0))]
    pub available_ipv4: Option<i64>,
    /// IPv6 addresses free; absent when the capacity is unknown.
    #[serde(rename = "availableIPv6")]
    #[schemars(range(min = 0))]
    pub available_ipv6: Option<i64>,
    /// Why addresses aren't assigned or announced, or why routers may learn wrong routes. Absent if nothing is wrong.
    pub problem: Option<String>,
    /// The `metadata.generation` that this status refers to.
    pub observed_generation: Option<i64>,
    /// `Ready`: the group assigns addresses, and nodes can announce them. `AddressesLeftOut`: some addresses in its
    /// ranges are never assigned. `ForeignHosts`: hosts outside the cluster use so many of its addresses that not all
    /// affected Services are reassigned. `AddressesOutside`: Services keep addresses that are no longer in its ranges.
    /// `RemoteInSubnet`: nodes have an interface in this remote group's subnet. `NoRoutingDaemon`: its addresses are
    /// routed, but no agent has found a routing daemon. `NoNodeSelected`: its `nodeSelector` selects no node.
    /// `ReservationsUnmet`: a reservation is invalid, or another Service still has its address.
    #[serde(default)]
    #[schemars(schema_with = "crate::schema::conditions")]
    pub conditions: Option<Vec<Condition>>,
}

/// Detected node subnets, for pools that do not specify a subnet.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DetectedSubnets {
    /// The subnets that contain these pools.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub subnets: Vec<String>,
    /// The IPv6 prefix for pools that specify only the host part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// The previous eight prefixes, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_prefixes: Vec<OldPrefix>,
}

/// An IPv6 prefix that was replaced.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct OldPrefix {
    /// The prefix.
    pub prefix: String,
    /// Services keep their addresses in this prefix until this time. Absent once it has passed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "crate::schema::time")]
    pub until: Option<Time>,
}

impl DetectedSubnets {
    /// Returns the smallest detected subnet that contains the pool's range, if any.
    pub fn subnet_of(&self, pool: &Pool) -> Option<IpNet> {
        self.subnets
            .iter()
            .filter_map(|net| net.parse().ok())
            .filter(|net| pool.range.is_inside(*net))
            .max_by_key(IpNet::prefix_len)
    }
}

/// How a group's VIPs are announced to the network.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Announce {
    /// Layer 2: one node in the VIP's subnet announces the VIP. A node that has the group's `interface` also qualifies.
    /// If no node qualifies, the VIP isn't announced.
    Local,
    /// Routed: every node adds the VIP to its dummy interface. However, a VIP inside a node's subnet is announced like
    /// a local VIP.
    Remote,
    /// Local if any node is in the VIP's subnet, and otherwise routed. Used for `purelb.io/v1` and NetBox groups.
    Auto,
}

impl Announce {
    /// The mode's name, as `kubectl get sg` shows it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Local => "Local",
            Self::Remote => "Remote",
            Self::Auto => "Auto",
        }
    }
}

/// Where a group's addresses come from.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    /// Pools defined in the group's spec, in allocation order.
    Pools(Vec<Pool>),
    /// An external IPAM provider, reached over a Unix socket.
    External(ExternalPool),
    /// A NetBox server. Addresses that are marked as reserved in NetBox are assigned to Services.
    Netbox(NetboxPool),
}

/// A ServiceGroup's validated spec, with defaults applied.
#[derive(Clone, Debug, PartialEq)]
#[allow(clippy::struct_excessive_bools, reason = "independent settings")]
pub struct Group {
    /// Whether the group's VIPs are local or routed.
    pub announce: Announce,
    /// Where the group's addresses are allocated from.
    pub source: Source,
    /// Whether each Service gets one address from every pool.
    pub multi_pool: bool,
    /// Whether to allocate from the pool with the fewest addresses in use, instead of the first pool with a free
    /// address.
    pub balance_pools: bool,
    /// Whether agents skip duplicate address detection (DAD) for the group's IPv6 VIPs (`skipIPv6DAD`).
    pub skip_ipv6_dad: bool,
    /// Which Services use this group when they don't request a specific group.
    pub serves: ServiceScope,
    /// How many of the group's addresses one namespace may hold in each IP family (`maxAddressesPerNamespace`).
    pub namespace_limit: Option<u32>,
    /// Whether node ports (`nodePort`) and the node's own listening ports, such as SSH, are reachable on the group's
    /// VIPs.
    pub opens_node_ports: bool,
    /// Whether the group's local VIPs move to a higher-ranked node as soon as one is available.
    pub preempts: bool,
    /// Whether the group has stopped assigning addresses. Services keep their current addresses.
    pub is_disabled: bool,
    /// Whether DSR is allowed for the group's VIPs. True unless `directServerReturn` is `false`.
    pub returns_directly: bool,
    /// Whether DSR is used even if probes and connections haven't shown that it works (`directServerReturn: true`).
    pub forces_dsr: bool,
    /// Which nodes may announce the group's VIPs, and which are preferred.
    pub nodes: NodeRules,
    /// The interface on which to announce local VIPs: a name, a regular expression, or `default`.
    pub interface: Option<String>,
    /// Which BGP neighbors learn the group's routes, and with which attributes.
    pub routes: Option<Vec<RouteAttributes>>,
    /// The pools that specify only an IPv6 host part. [`Group::resolve`] adds them to `source` once the nodes' prefix
    /// is known.
    pub following: PrefixPools,
    /// The reservations as written. A bad entry doesn't make the group invalid.
    pub reservations: Vec<Reservation>,
}

/// Which nodes may announce a group's VIPs (`nodeSelector`), and which are preferred (`preferredNodes`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeRules {
    /// Selects the eligible nodes. With `None`, all nodes are eligible.
    pub selector: Option<Selector>,
    /// The weight and selector of each `preferredNodes` entry.
    pub preferred: Vec<(u32, Selector)>,
}

impl NodeRules {
    /// Whether the group neither restricts nor prefers any nodes.
    pub const fn is_empty(&self) -> bool {
        self.selector.is_none() && self.preferred.is_empty()
    }

    /// Returns the total weight of the `preferredNodes` entries that match a node, or `None` if the node isn't
    /// eligible. The callback `selects` must return whether a selector matches the node's labels.
    pub fn weight(&self, selects: impl Fn(&Selector) -> bool) -> Option<u32> {
        if self.selector.as_ref().is_some_and(|selector| !selects(selector)) {
            return None;
        }
        let preferred = self.preferred.iter().filter(|(_, selector)| selects(selector));
        Some(preferred.fold(0, |sum, (weight, _)| sum.saturating_add(*weight)))
    }

    fn from_spec(spec: &ServiceGroupSpec) -> Result<Self, SelectorError> {
        let preferred = spec.preferred_nodes.iter().flatten().map(|entry| {
            let selector = selector::read("preferredNodes", &entry.preference)?;
            Ok((entry.weight, selector))
        });
        let selector = spec
            .node_selector
            .as_ref()
            .map(|selector| selector::read("nodeSelector", selector));

        Ok(Self {
            selector: match selector.transpose() {
                // An empty `nodeSelector` selects all nodes, as it does in an LBNodeAgent.
                Err(SelectorError::Empty(_)) => None,
                other => other?,
            },
            preferred: preferred.collect::<Result<_, SelectorError>>()?,
        })
    }
}

/// Which Services use a group when they don't request a specific group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceScope {
    /// Namespaces whose Services use the group by default.
    pub namespaces: BTreeSet<String>,
    /// Selects further namespaces by label. They count as if they were in `namespaces`.
    pub namespace_selector: Option<Selector>,
    /// Whether the namespace list is enforced (`enforceNamespaces`). If so, Services in `namespaces` may use only
    /// groups that list their namespace, and Services in other namespaces may not use those groups.
    pub is_enforced: bool,
    /// Whether this group is chosen when several groups list the same namespace (`namespaceDefault`).
    pub is_default: bool,
    /// Selects Services by label. With `None`, labels are ignored.
    pub selector: Option<Selector>,
    /// The group's priority if several groups match a Service. Groups are tried in ascending order until one can serve
    /// the Service.
    pub order: Option<u32>,
}

impl ServiceScope {
    /// Whether the group is meant for certain namespaces, even if its selector matches none at the moment.
    pub fn is_for_namespaces(&self) -> bool {
        !self.namespaces.is_empty() || self.namespace_selector.is_some()
    }
}

/// Why a ServiceGroup is invalid. The message is shown to the group's author.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GroupError {
    /// A pool is invalid.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// A label selector is invalid.
    #[error(transparent)]
    Selector(#[from] SelectorError),
    /// The spec has none of `local`, `remote`, `external` and `netbox`.
    #[error("Pool must specify local, remote, or external")]
    NoSource,
    /// The group has no pool.
    #[error("no valid address range found")]
    NoPool,
    /// The allocator has no API token for NetBox.
    #[error("NETBOX_USER_TOKEN not set, can't connect to Netbox: put it into the Secret netbox-client, key user-token")]
    NoNetboxToken,
    /// The `netbox-client` Secret in this namespace doesn't say where its token may be sent.
    #[error(
        "the Secret netbox-client has no url, and the token is sent only to that URL. With your NetBox's URL, run: \
         kubectl patch secret netbox-client -n {0} -p '{{\"stringData\":{{\"url\":\"URL\"}}}}' && \
         kubectl rollout restart deployment/allocator -n {0}"
    )]
    NoNetboxUrl(String),
    /// The CA certificates for NetBox cannot be parsed.
    #[error(
        "the certificates for NetBox cannot be read: put its PEM-encoded CA certificates into the Secret \
         netbox-client, key ca.crt"
    )]
    NetboxAuthority,
    /// The group's NetBox URL doesn't match the URL in the `netbox-client` Secret. The API token is sent only to the
    /// Secret's URL.
    #[error(
        "the NetBox at \"{0}\" does not match the url in the Secret netbox-client: correct one of them. The token is \
         sent only to the Secret's URL"
    )]
    OtherNetbox(String),
    /// The NetBox URL doesn't start with `http://` or `https://`, or doesn't end with a slash.
    #[error("Netbox URL invalid: \"{0}\" must start with http:// or https:// and end with /")]
    NetboxUrl(String),
    /// A remote pool has no `subnet`. Only local pools can detect their subnet from the nodes.
    #[error("the remote pool {0} has no subnet: add one")]
    NoSubnet(String),
    /// A remote pool sets `gateway`, which is allowed only in local pools.
    #[error("the remote pool {0} has a gateway, which is for local pools: remove it")]
    RemoteGateway(String),
    /// `spec.local.interface` is not a valid regular expression.
    #[error("spec.local.interface \"{0}\" is neither default, a name nor a regular expression")]
    Interface(String),
    /// Only one of `spec.local.pool` and `spec.local.subnet` is set.
    #[error("spec.local.pool and spec.local.subnet must be set together: add the missing one")]
    HalfFlat,
    /// `spec.local.pool` is set together with the `v4pool` or `v6pool` of the same IP family.
    #[error("Invalid Spec: both legacy Pool and {0}Pool are IP{0}")]
    FlatTwice(&'static str),
    /// Two of the group's ranges overlap.
    #[error("its ranges {0} and {1} overlap; remove the overlap from one of them")]
    OverlapInside(String, String),
}

impl ServiceGroupSpec {
    /// Validates the spec and converts it to a [`Group`].
    ///
    /// # Errors
    /// Returns the first problem found. The CRD's validation rules catch most problems earlier. However, those rules
    /// can't compare IPv6 addresses, and don't cover objects that were stored before the rules existed.
    pub fn parse(&self) -> Result<Group, GroupError> {
        let read_selector =
            |field, written: Option<&LabelSelector>| written.map(|written| selector::read(field, written)).transpose();
        Ok(Group {
            serves: ServiceScope {
                namespaces: self.namespaces.iter().flatten().cloned().collect(),
                namespace_selector: read_selector("namespaceSelector", self.namespace_selector.as_ref())?,
                is_enforced: self.enforce_namespaces.unwrap_or(false),
                is_default: self.namespace_default.unwrap_or(false),
                selector: read_selector("serviceSelector", self.service_selector.as_ref())?,
                order: self.order,
            },
            namespace_limit: self.max_addresses_per_namespace,
            routes: self.routes.clone(),
            reservations: self.reservations.clone().unwrap_or_default(),
            opens_node_ports: self.open_node_ports.unwrap_or(false),
            preempts: self.preempt.unwrap_or(true),
            is_disabled: self.disabled.unwrap_or(false),
            returns_directly: self.direct_server_return.unwrap_or(true),
            forces_dsr: self.direct_server_return == Some(true),
            nodes: NodeRules::from_spec(self)?,
            interface: self.local.as_ref().map_or(Ok(None), LocalPools::parse_interface)?,
            ..self.parse_source()?
        })
    }

    /// Returns the name of the spec field that provides the addresses: `local`, `remote`, `external` or `netbox`.
    /// Returns `"none"` if the spec has none of these fields.
    pub const fn kind(&self) -> &'static str {
        if self.local.is_some() {
            "local"
        } else if self.remote.is_some() {
            "remote"
        } else if self.external.is_some() {
            "external"
        } else if self.netbox.is_some() {
            "netbox"
        } else {
            "none"
        }
    }

    fn parse_source(&self) -> Result<Group, GroupError> {
        let (announce, pools, flat, skip_ipv6_dad) = if let Some(local) = &self.local {
            let announce = if self.announce.is_some() && local.interface.is_none() {
                Announce::Auto
            } else {
                Announce::Local
            };
            (
                announce,
                &local.pools,
                local.flat_pool()?,
                local.skip_ipv6_dad.unwrap_or(false),
            )
        } else if let Some(remote) = &self.remote {
            (Announce::Remote, &remote.pools, None, false)
        } else if let Some(external) = &self.external {
            let announce = match external.announce {
                ExternalAnnounce::Local => Announce::Local,
                ExternalAnnounce::Remote => Announce::Remote,
            };
            return Ok(Group::new(announce, Source::External(external.clone())));
        } else if let Some(netbox) = &self.netbox {
            let has_scheme = ["http://", "https://"]
                .iter()
                .any(|scheme| netbox.url.starts_with(scheme));
            if !(has_scheme && netbox.url.ends_with('/')) {
                return Err(GroupError::NetboxUrl(netbox.url.clone()));
            }
            return Ok(Group::new(Announce::Auto, Source::Netbox(netbox.clone())));
        } else {
            return Err(GroupError::NoSource);
        };

        if let Some(flat) = &flat {
            match flat.range.family() {
                Family::V4 if pools.v4pool.is_some() => return Err(GroupError::FlatTwice("V4")),
                Family::V6 if pools.v6pool.is_some() => return Err(GroupError::FlatTwice("V6")),
                _ => {}
            }
        }

        let mut parsed = pools.parse()?;
        parsed.extend(flat);
        if parsed.is_empty() {
            return Err(GroupError::NoPool);
        }

        for (i, pool) in parsed.iter().enumerate() {
            if let Some(other) = parsed
                .iter()
                .skip(i + 1)
                .find(|other| other.range.overlaps(&pool.range))
            {
                return Err(GroupError::OverlapInside(pool.text.clone(), other.text.clone()));
            }
        }
        if announce == Announce::Remote
            && let Some(pool) = parsed.iter().find(|pool| pool.is_subnet_detected)
        {
            return Err(GroupError::NoSubnet(pool.text.clone()));
        }
        if announce == Announce::Remote
            && let Some(pool) = parsed.iter().find(|pool| pool.gateway.is_some())
        {
            return Err(GroupError::RemoteGateway(pool.text.clone()));
        }

        let follows = |pool: &Pool| pool.is_subnet_detected && prefix::is_host_part(pool.range.last());
        let (following, parsed) = parsed.into_iter().partition(follows);
        let seconds = self.local.as_ref().and_then(|local| local.old_prefix_seconds);
        Ok(Group {
            following: PrefixPools {
                pools: following,
                seconds: seconds.unwrap_or(prefix::OLD_PREFIX_SECONDS),
                ..PrefixPools::default()
            },
            multi_pool: pools.multi_pool.unwrap_or(false),
            balance_pools: pools.balance_pools.unwrap_or(false),
            skip_ipv6_dad,
            ..Group::new(announce, Source::Pools(parsed))
        })
    }
}

impl Group {
    /// Creates a group with defaults for all other settings. Prefer this to a full struct literal, because new releases
    /// add fields.
    ///
    /// ```
    /// use crds::servicegroup::{Announce, Group, Source};
    ///
    /// let group = Group {
    ///     multi_pool: true,
    ///     ..Group::new(Announce::Local, Source::Pools(Vec::new()))
    /// };
    /// assert!(group.preempts && group.returns_directly);
    /// ```
    pub fn new(announce: Announce, source: Source) -> Self {
        Self {
            announce,
            source,
            multi_pool: false,
            balance_pools: false,
            skip_ipv6_dad: false,
            serves: ServiceScope::default(),
            namespace_limit: None,
            routes: None,
            opens_node_ports: false,
            preempts: true,
            is_disabled: false,
            returns_directly: true,
            forces_dsr: false,
            nodes: NodeRules::default(),
            interface: None,
            following: PrefixPools::default(),
            reservations: Vec::new(),
        }
    }

    /// Whether any pool depends on a subnet or IPv6 prefix that must be detected from the nodes.
    pub fn needs_detection(&self) -> bool {
        !self.following.pools.is_empty() || self.pools().iter().any(|pool| pool.is_subnet_detected)
    }

    /// Completes the pools that don't specify a subnet, using the subnets and IPv6 prefix detected from the nodes.
    /// `fixed` holds all groups' ranges that don't depend on the prefix. If applying the prefix would make a pool
    /// overlap one of those ranges, the prefix isn't applied.
    pub fn resolve(&mut self, detected: &DetectedSubnets, fixed: &[AddressRange]) {
        let Source::Pools(pools) = &mut self.source else { return };
        for pool in pools.iter_mut().filter(|pool| pool.is_subnet_detected) {
            pool.subnet = detected.subnet_of(pool).unwrap_or(pool.subnet);
        }

        let Some(prefix) = detected.prefix.as_deref().and_then(prefix::parse) else {
            return;
        };
        let placed: Vec<Pool> = self.following.pools_in(prefix).collect();
        if placed
            .iter()
            .any(|pool| fixed.iter().any(|range| range.overlaps(&pool.range)))
        {
            return;
        }

        pools.extend(placed);
        let old = detected.old_prefixes.iter().take(prefix::MAX_OLD_PREFIXES);
        self.following.old = old
            .filter_map(|old| Some((prefix::parse(&old.prefix)?, old.until.is_some())))
            .collect();
        self.following.prefix = Some(prefix);
    }

    /// Returns an error message if the group has IPv6 pools that specify only the host part, but no prefix could be
    /// applied to them. These pools can't assign addresses without a prefix.
    pub fn prefix_problem(&self, detected: Option<&DetectedSubnets>) -> Option<String> {
        let pool = &self
            .following
            .pools
            .first()
            .filter(|_| self.following.prefix.is_none())?
            .text;
        Some(
            match detected.and_then(|detected| prefix::parse(detected.prefix.as_ref()?)) {
                Some(prefix) => format!(
                    "its pools of host parts overlap another pool in {prefix}, the prefix of the nodes: \
                     change {pool} or the other pool"
                ),
                None => format!(
                    "its pool {pool} has no prefix: no IPv6 /64 is on more than half of the nodes. \
                     kubectl purelb nodes lists their subnets; \
                 select the nodes of one network with nodeSelector"
                ),
            },
        )
    }

    /// Whether the group's addresses come from NetBox or another external IPAM provider, rather than its own pools.
    pub const fn is_external(&self) -> bool {
        !matches!(self.source, Source::Pools(_))
    }

    /// Returns the prefix length to use on the dummy interface for an address from an external IPAM provider. The
    /// address's subnet is unknown, so the result is /32 or /128 unless a NetBox group sets an explicit IPv4
    /// `aggregation`.
    pub fn routed_prefix(&self, family: Family) -> u8 {
        let stated = match &self.source {
            // `aggregation` applies only to IPv4, because NetBox groups originally assigned only IPv4 addresses.
            Source::Netbox(netbox) if family == Family::V4 => Aggregation::parse(&netbox.aggregation, family).ok(),
            _ => None,
        };
        match stated {
            Some(Aggregation::Length(length)) => length,
            Some(Aggregation::Host | Aggregation::Subnet) | None => family.bits(),
        }
    }

    /// The group's own pools. Empty if its addresses come from an external provider.
    pub fn pools(&self) -> &[Pool] {
        match &self.source {
            Source::Pools(pools) => pools,
            Source::External(_) | Source::Netbox(_) => &[],
        }
    }
}

impl LocalPools {
    fn parse_interface(&self) -> Result<Option<String>, GroupError> {
        match &self.interface {
            Some(pattern) if regex::Regex::new(pattern).is_err() => Err(GroupError::Interface(pattern.clone())),
            interface => Ok(interface.clone()),
        }
    }

    fn flat_pool(&self) -> Result<Option<Pool>, GroupError> {
        match (&self.pool, &self.subnet) {
            (Some(pool), Some(subnet)) => Ok(Some(Pool::parse(pool, subnet, self.aggregation.as_deref())?)),
            (None, None) => Ok(None),
            _ => Err(GroupError::HalfFlat),
        }
    }
}

impl Pools {
    /// Parses the pools in allocation order: `v4pools`, `v4pool`, `v6pools`, then `v6pool`.
    fn parse(&self) -> Result<Vec<Pool>, PoolError> {
        let mut parsed = Vec::new();
        let fields: [(&'static str, Family, Vec<&AddressPool>); 4] = [
            ("v4pools", Family::V4, self.v4pools.iter().flatten().collect()),
            ("v4pool", Family::V4, self.v4pool.iter().collect()),
            ("v6pools", Family::V6, self.v6pools.iter().flatten().collect()),
            ("v6pool", Family::V6, self.v6pool.iter().collect()),
        ];

        for (field, family, pools) in fields {
            for written in pools {
                let pool = Pool::parse(&written.pool, &written.subnet, written.aggregation.as_deref())?;
                if pool.range.family() != family {
                    return Err(PoolError::WrongField {
                        field,
                        found: pool.range.family(),
                        pool: pool.text,
                    });
                }
                parsed.push(pool.with_gateway(written.gateway.as_deref())?);
            }
        }
        Ok(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec(yaml: &str) -> ServiceGroupSpec {
        serde_saphyr::from_str(yaml).unwrap()
    }

    fn ranges(yaml: &str) -> Vec<String> {
        spec(yaml)
            .parse()
            .unwrap()
            .pools()
            .iter()
            .map(|pool| pool.text.clone())
            .collect()
    }

    #[test]
    fn pool_lists_precede_single_and_flat_pools() {
        let yaml = r"
local:
  v4pool: {pool: 10.0.3.1-10.0.3.9, subnet: 10.0.3.0/24}
  v4pools:
  - {pool: 10.0.1.1-10.0.1.9, subnet: 10.0.1.0/24}
  - {pool: 10.0.2.0/24, subnet: 10.0.2.0/24}
  v6pools:
  - {pool: fd00::/120, subnet: fd00::/64}
  subnet: fd00:1::/64
  pool: fd00:1::/120
";
        assert_eq!(
            ranges(yaml),
            [
                "10.0.1.1-10.0.1.9",
                "10.0.2.0/24",
                "10.0.3.1-10.0.3.9",
                "fd00::/120",
                "fd00:1::/120"
            ]
        );
    }

    #[test]
    fn announce_default_marks_v1_group() {
        let pool = "v4pool: {pool: 10.0.0.0/24, subnet: 10.0.0.0/24}";
        let announce = |yaml: String| spec(&yaml).parse().unwrap().announce;
        assert_eq!(announce(format!("local: {{{pool}}}\nannounce: Auto")), Announce::Auto);
        assert_eq!(announce(format!("local: {{{pool}}}")), Announce::Local);
        assert_eq!(announce(format!("remote: {{{pool}}}")), Announce::Remote);
    }

    #[test]
    fn netbox_routed_prefix_follows_aggregation() {
        for (aggregation, v4) in [("/24", 24), ("/32", 32), ("default", 32), ("", 32), ("/64", 32)] {
            let group = spec(&format!(
                "netbox: {{url: 'http://n/', tenant: t, aggregation: '{aggregation}'}}"
            ));
            let group = group.parse().unwrap();
            let prefixes = [Family::V4, Family::V6].map(|family| group.routed_prefix(family));
            assert_eq!(prefixes, [v4, 128], "{aggregation}");
        }
    }

    #[test]
    fn auto_subnet_is_assumed_until_detected() {
        for (pool, assumed, detected) in [
            ("10.0.0.1-10.0.0.9", "10.0.0.0/24", "10.0.0.0/25"),
            ("10.0.0.200-10.0.1.9", "10.0.0.0/23", "10.0.0.0/16"),
            ("1.0.0.0-200.0.0.0", "0.0.0.0/0", "0.0.0.0/0"),
        ] {
            let mut group = spec(&format!("local: {{v4pool: {{pool: {pool}}}}}")).parse().unwrap();
            assert_eq!(group.pools()[0].subnet.to_string(), assumed);
            let status = "{subnets: [10.0.0.0/16, nonsense, 10.0.0.0/25, 'fd00::/64'], prefix: nonsense}";
            group.resolve(&serde_saphyr::from_str(status).unwrap(), &[]);
            assert_eq!(group.pools()[0].subnet.to_string(), detected);
            assert_eq!(group.pools()[0].routed_prefix(), 32);
        }
    }

    #[test]
    fn invalid_group_error_messages() {
        for (yaml, message) in [
            ("{}", "Pool must specify local, remote, or external"),
            (
                "remote: {v4pool: {pool: 10.0.0.1}}",
                "the remote pool 10.0.0.1 has no subnet: add one",
            ),
            (
                "{local: {v4pool: {pool: 10.0.0.1}}, namespaceSelector: {}}",
                "spec.namespaceSelector does not specify a label: add one to matchLabels or matchExpressions, or \
                 remove the field",
            ),
            ("local: {}", "no valid address range found"),
            (
                "netbox: {url: 'netbox.example', tenant: k8s, aggregation: /32}",
                "Netbox URL invalid: \"netbox.example\" must start with http:// or https:// and end with /",
            ),
            (
                "local: {pool: 10.0.0.0/24}",
                "spec.local.pool and spec.local.subnet must be set together: add the missing one",
            ),
            (
                "local: {pool: 10.0.0.0/24, subnet: 10.0.0.0/24, v4pool: {pool: 10.1.0.0/24, subnet: 10.1.0.0/24}}",
                "Invalid Spec: both legacy Pool and V4Pool are IPV4",
            ),
            (
                "local: {v4pools: [{pool: 10.0.0.0/24, subnet: 10.0.0.0/16}, {pool: 10.0.0.9, subnet: 10.0.0.0/16}]}",
                "its ranges 10.0.0.0/24 and 10.0.0.9 overlap; remove the overlap from one of them",
            ),
            (
                "remote: {v4pool: {pool: fd00::/120, subnet: fd00::/64}}",
                "v4pool holds the IPv6 pool fd00::/120; move it to the field for its IP family",
            ),
            (
                "remote: {v6pool: {pool: fd00::9-fd00::1, subnet: fd00::/64}}",
                "invalid IP range \"fd00::9-fd00::1\": the start is after the end; swap them",
            ),
        ] {
            assert_eq!(spec(yaml).parse().unwrap_err().to_string(), message, "{yaml}");
        }
    }
}
