//! The LBNodeAgent resource, which configures how node agents announce VIPs.
#![allow(clippy::duplicated_attributes, reason = "two columns may have one type")]
#![allow(unreachable_pub, reason = "KubeSchema repeats each struct inside a block of its own")]

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, LabelSelector};
use kube::core::{ParseExpressionError, Selector};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::bgp::BgpConfig;
use crate::duration::parse_duration;

/// Configures how agents announce VIPs, on all nodes or on selected nodes.
#[skip_serializing_none]
#[derive(CustomResource, KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[kube(
    group = "purelb.io",
    version = "v2",
    kind = "LBNodeAgent",
    plural = "lbnodeagents",
    singular = "lbnodeagent",
    shortname = "lbna",
    shortname = "lbnas",
    category = "purelb",
    namespaced,
    status = "LBNodeAgentStatus",
    derive = "PartialEq",
    doc = "Configures how agents announce VIPs, on all nodes or on selected nodes.",
    printcolumn(
        name = "Interfaces",
        type_ = "string",
        json_path = ".status.interfaces",
        description = "Interfaces on which these nodes announce local VIPs"
    ),
    printcolumn(
        name = "Nodes",
        type_ = "integer",
        json_path = ".status.nodes",
        description = "Number of nodes that use it"
    ),
    printcolumn(
        name = "Problem",
        type_ = "string",
        json_path = ".status.problem",
        description = "Problem of the object"
    ),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
pub struct LBNodeAgentSpec {
    /// Selects the nodes that this object applies to. If unset or empty, it applies to all nodes that no other
    /// LBNodeAgent selects.
    #[serde(default)]
    #[schemars(schema_with = "crate::schema::label_selector")]
    pub node_selector: Option<LabelSelector>,
    /// Which interfaces to use, and how VIPs are added to them.
    pub local: Option<LocalConfig>,
    /// BGP sessions for routed VIPs. A node chooses its BGP settings by the usual precedence, but only among
    /// LBNodeAgents that set `bgp`.
    pub bgp: Option<BgpConfig>,
    /// Let nodes with the label node.kubernetes.io/exclude-from-external-load-balancers announce addresses. kubeadm and
    /// others set it on control-plane nodes. Default: false.
    pub ignore_exclude_label: Option<bool>,
}

/// Which interfaces to use, and how VIPs are added to them. Both purelb.io/v1 and v2 fields are accepted, because one
/// stored object serves both versions. If both are set, the v2 field takes precedence.
#[skip_serializing_none]
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LocalConfig {
    /// Interfaces for local (layer 2) VIPs: an unanchored regular expression for interface names, or `default` for the
    /// interfaces with a default route or a node IP in each IP family. Default: `default`.
    #[schemars(length(max = 256))]
    pub local_interface: Option<String>,
    /// Name of the dummy interface for routed addresses. Default: kube-lb0, which becomes dummy-lb0 where Calico would
    /// adopt a VIP. If the name is invalid or belongs to an interface for local VIPs, the node uses the default.
    #[schemars(length(max = 15))]
    pub dummy_interface: Option<String>,
    /// Additional interfaces by exact name, tried in order; missing ones are skipped.
    #[schemars(length(max = 64))]
    pub interfaces: Option<Vec<String>>,
    /// Gratuitous ARP and unsolicited neighbour advertisements. They are sent by default.
    pub garp_config: Option<GarpConfig>,
    /// Probe for address conflicts (RFC 5227, RFC 4862) before announcing a VIP for the first time, and do not announce
    /// it if another host uses it. Default: true.
    pub detect_conflicts: Option<bool>,
    /// Address lifetimes and prefix routes for VIPs.
    pub address_config: Option<AddressConfig>,
    /// The purelb.io/v1 name for `localInterface`.
    #[schemars(length(max = 256))]
    pub localint: Option<String>,
    /// The purelb.io/v1 name for `dummyInterface`.
    #[schemars(length(max = 15))]
    pub extlbint: Option<String>,
    /// Ignored, because old PureLB releases always stored false in this purelb.io/v1 field. Use `garpConfig.enabled`
    /// instead.
    pub sendgarp: Option<bool>,
}

/// Gratuitous ARP (RFC 5227) and unsolicited neighbour advertisements (RFC 4861 section 7.2.6).
#[skip_serializing_none]
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GarpConfig {
    /// Whether to send these announcements. Default: true.
    pub enabled: Option<bool>,
    /// Delay before the first announcement, such as 100ms. Default: none, because any delay lengthens a failover.
    #[schemars(length(max = 32), regex(pattern = DURATION_PATTERN))]
    pub initial_delay: Option<String>,
    /// Time between rounds of announcements. Default: 500ms.
    #[schemars(length(max = 32), regex(pattern = DURATION_PATTERN))]
    pub interval: Option<String>,
    /// Number of rounds. Default: 3.
    #[schemars(range(min = 1, max = 10))]
    pub count: Option<u8>,
    /// Check that this node still owns the VIP before each round. Default: true.
    pub verify_before_send: Option<bool>,
}

/// VIP lifetimes and routes, by interface type.
#[skip_serializing_none]
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AddressConfig {
    /// Settings for VIPs on the nodes' own interfaces.
    pub local_interface: Option<LocalAddressOptions>,
    /// Settings for VIPs on the dummy interface.
    pub dummy_interface: Option<AddressOptions>,
}

/// Lifetimes, prefix route and visibility of a local (layer 2) VIP.
#[skip_serializing_none]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct LocalAddressOptions {
    /// The lifetimes and the prefix route.
    #[serde(flatten)]
    pub address: AddressOptions,
    /// Hide IPv4 VIPs from the node's other programs, on the link dummy-vip0, which stays down. Default: only where a
    /// program would mistake the VIP for the node IP. false also keeps IPv6 VIPs from being hidden, and on Talos
    /// keeps the global scope of routed VIPs.
    pub hidden: Option<bool>,
}

// The derived code for `flatten` loses the path of an unreadable field, so all of `localInterface` would be ignored.
impl<'de> Deserialize<'de> for LocalAddressOptions {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Fields {
            valid_lifetime: Option<u32>,
            preferred_lifetime: Option<u32>,
            no_prefix_route: Option<bool>,
            hidden: Option<bool>,
        }

        let fields = Fields::deserialize(deserializer)?;
        let address = AddressOptions {
            valid_lifetime: fields.valid_lifetime,
            preferred_lifetime: fields.preferred_lifetime,
            no_prefix_route: fields.no_prefix_route,
        };
        Ok(Self {
            address,
            hidden: fields.hidden,
        })
    }
}

/// Lifetimes and prefix route of a VIP.
#[skip_serializing_none]
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AddressOptions {
    /// Seconds until the kernel removes the address. The agent refreshes it within half that time. With 0, the address
    /// never expires, and other values below 60 are treated as 60. Default: 1200 on the nodes' own interfaces, and 0 on
    /// the dummy interface and for IPv6 addresses with a prefix route.
    pub valid_lifetime: Option<u32>,
    /// Seconds until the kernel marks the address as deprecated, at most `validLifetime`. If unset or 0, it is
    /// deprecated immediately, so that other software does not mistake it for the node IP; IPv4 addresses on the dummy
    /// interface use `validLifetime` instead. IPv6 addresses on the nodes' own interfaces are always deprecated, so
    /// that they are not used as source addresses.
    pub preferred_lifetime: Option<u32>,
    /// Do not let the kernel add a prefix route for the address. Default: true for IPv6 addresses on nodes' own
    /// interfaces, otherwise false.
    pub no_prefix_route: Option<bool>,
}

/// Where this object is used, and any problems with it. Written by the allocator.
#[skip_serializing_none]
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LBNodeAgentStatus {
    /// Number of nodes that use this LBNodeAgent.
    #[serde(default)]
    #[schemars(range(min = 0))]
    pub nodes: i64,
    /// The interfaces on which these nodes announce local addresses.
    pub interfaces: Option<Vec<String>>,
    /// What is wrong with this LBNodeAgent, if anything.
    pub problem: Option<String>,
    /// The `metadata.generation` that this status refers to.
    pub observed_generation: Option<i64>,
    /// `Ready`: the spec is valid, and no node reports problems with it.
    #[serde(default)]
    #[schemars(schema_with = "crate::schema::conditions")]
    pub conditions: Option<Vec<Condition>>,
}

// `Eq` can't be derived because `Condition` doesn't implement it. Implementing `Eq` here is still correct, because
// every field of `Condition` is `Eq`.
impl Eq for LBNodeAgentStatus {}

impl LBNodeAgentSpec {
    /// Parses `nodeSelector`. Returns `None` if the selector is unset or empty, in which case this LBNodeAgent applies
    /// to all nodes that no other LBNodeAgent selects.
    ///
    /// # Errors
    /// Fails if the selector is invalid.
    pub fn selector(&self) -> Result<Option<Selector>, ParseExpressionError> {
        let selector = self.node_selector.clone().unwrap_or_default();
        let is_empty = selector.match_labels.as_ref().is_none_or(BTreeMap::is_empty)
            && selector.match_expressions.as_ref().is_none_or(Vec::is_empty);
        if is_empty {
            Ok(None)
        } else {
            Selector::try_from(selector).map(Some)
        }
    }
}

/// Default name of the dummy interface that holds routed VIPs.
pub const DUMMY_INTERFACE: &str = "kube-lb0";
/// The interface that takes the place of [`DUMMY_INTERFACE`] where Calico would adopt a VIP as the node IP. Calico skips
/// names that start with `dummy`.
pub const CALICO_DUMMY_INTERFACE: &str = "dummy-lb0";
/// The link that holds hidden VIPs. It stays down, and Calico skips its name.
pub const HIDDEN_INTERFACE: &str = "dummy-vip0";

/// Says which names [`is_valid_link_name`] accepts.
pub const LINK_NAME_ADVICE: &str = "use up to 15 ASCII characters without spaces, /, : or %, such as kube-lb0. Linux \
                                    reserves 'all', 'default', '.' and '..'";

/// Whether Linux can create an interface with exactly this name. It would replace `%d` with a number.
pub fn is_valid_link_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_graphic() && !"/:%".contains(c);
    (1..=15).contains(&name.len()) && name.chars().all(is_allowed) && !["all", "default", ".", ".."].contains(&name)
}

impl LocalConfig {
    /// Returns the setting that selects the interfaces for local VIPs: either `default` or a regular expression. The v2
    /// field `localInterface` takes precedence over the v1 field `localint`.
    pub fn local_interface(&self) -> &str {
        self.local_interface
            .as_deref()
            .or(self.localint.as_deref())
            .filter(|name| !name.is_empty())
            .unwrap_or("default")
    }

    /// Returns the dummy interface's name. The v2 field `dummyInterface` takes precedence over the v1 field `extlbint`,
    /// and the default is [`DUMMY_INTERFACE`].
    pub fn dummy_interface(&self) -> &str {
        self.dummy_interface
            .as_deref()
            .or(self.extlbint.as_deref())
            .filter(|name| !name.is_empty())
            .unwrap_or(DUMMY_INTERFACE)
    }
}

impl GarpConfig {
    /// Returns the delay before the first round of announcements, or zero if `initialDelay` is unset or invalid.
    pub fn initial_delay(&self) -> Duration {
        self.initial_delay
            .as_deref()
            .and_then(parse_duration)
            .unwrap_or_default()
    }

    /// Returns the time between rounds of announcements, or 500 ms if `interval` is unset or invalid.
    pub fn interval(&self) -> Duration {
        let interval = self.interval.as_deref().and_then(parse_duration);
        interval.unwrap_or(Duration::from_millis(500))
    }
}

/// The API server validates duration fields against this pattern. The pattern accepts an empty string, `0`, or numbers
/// with units. Unlike [`parse_duration`], it doesn't accept `d` for days.
const DURATION_PATTERN: &str = "^(0|(([0-9]+([.][0-9]*)?|[.][0-9]+)(ns|us|µs|ms|s|m|h))*)$";

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn v2_fields_override_v1_fields() {
        let config = |yaml: &str| serde_saphyr::from_str::<LocalConfig>(yaml).unwrap();
        let both = config("{localint: eth1, localInterface: eth2, extlbint: lb1}");
        assert_eq!((both.local_interface(), both.dummy_interface()), ("eth2", "lb1"));
        let empty = config("{localInterface: ''}");
        assert_eq!(
            (empty.local_interface(), empty.dummy_interface()),
            ("default", "kube-lb0")
        );
    }

    proptest! {
        #[test]
        fn duration_pattern_matches_parser(text in "[0-9]?[0-9.nuµmsh]{0,6}") {
            let is_accepted = regex::Regex::new(DURATION_PATTERN).unwrap().is_match(&text);
            prop_assert_eq!(is_accepted, text.is_empty() || parse_duration(&text).is_some(), "{}", text);
        }
    }
}
