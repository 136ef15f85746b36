//! Selects the LBNodeAgent that applies to this node, and parses it into the node's configuration.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crds::LBNodeAgent;
use crds::lbnodeagent::{
    AddressOptions, DUMMY_INTERFACE, HIDDEN_INTERFACE, LINK_NAME_ADVICE, LocalConfig, is_valid_link_name,
};
use kube::ResourceExt;
use kube::core::{Selector, SelectorExt};
use regex::Regex;

use crate::lbnodeagents::namespaced_name;
use crate::placement::dummy_interface::dummy_interfaces;
use crate::placement::kernel::{AddressLifetime, KernelSnapshot, Link, VipAddress};
use crate::placement::neighbor::AnnounceSchedule;
use crate::placement::node_problem::join_or_none;

/// Default number of announcement rounds (gratuitous ARP or unsolicited neighbour advertisements).
const DEFAULT_GARP_COUNT: u8 = 3;
const DEFAULT_GARP_INTERVAL: Duration = Duration::from_millis(500);

/// Selects the interfaces that local VIPs can be added to.
#[derive(Clone, Debug)]
pub enum InterfaceSelector {
    /// The interfaces that have a default route or one of the Node's addresses, chosen separately for each IP family.
    Default,
    /// The interfaces whose names match this unanchored pattern.
    Matching(Regex),
}

/// This node's settings for announcing VIPs.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The interfaces for local VIPs.
    pub local_interfaces: InterfaceSelector,
    /// Additional interfaces for local VIPs, by exact name.
    pub extra_interfaces: Vec<String>,
    /// Name of the interface for routed VIPs.
    pub dummy_interface: String,
    /// The schedule for gratuitous ARP and neighbour advertisements, or `None` if they are disabled.
    pub announcements: Option<AnnounceSchedule>,
    /// Whether the agent checks that it still owns a VIP before it sends each announcement.
    pub verify_before_send: bool,
    /// Whether a VIP is probed for address conflicts before it is announced for the first time.
    pub detects_conflicts: bool,
    /// Address lifetimes and flags for local VIPs.
    pub local_addresses: AddressSettings,
    /// Address lifetimes and flags for routed VIPs.
    pub routed_addresses: AddressSettings,
    /// Whether to hide all local IPv4 VIPs, or none. `None` leaves that to [`hiding`](super::hiding).
    pub hides_vips: Option<bool>,
}

/// The lifetimes and flags with which local or routed VIPs are added to an interface.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AddressSettings {
    /// How long the kernel keeps a VIP unless the agent refreshes it, if that is configured.
    pub valid: Option<AddressLifetime>,
    /// The preferred lifetime, if one is configured. Local IPv6 VIPs are always deprecated, regardless of this value.
    pub preferred: Option<AddressLifetime>,
    /// Whether to stop the kernel from adding a route for the VIP's prefix (`noprefixroute`). `None` if this isn't
    /// configured.
    pub no_prefix_route: Option<bool>,
}

/// Minimum valid lifetime of a VIP, which limits the refresh rate.
pub const MIN_LIFETIME_SECONDS: u32 = 60;
/// The default lifetime of a local VIP, so that a machine stops answering for its VIPs after its agent has gone for
/// good. It is four times the interval of the agent's periodic full syncs, which therefore do all the refreshing.
const DEFAULT_LOCAL_LIFETIME: AddressLifetime = AddressLifetime::Seconds(20 * 60);

impl AddressSettings {
    fn from_options(options: Option<&AddressOptions>) -> Self {
        let options = options.cloned().unwrap_or_default();
        let valid = options.valid_lifetime.map(|seconds| match seconds {
            0 => AddressLifetime::Forever,
            _ => AddressLifetime::Seconds(seconds.max(MIN_LIFETIME_SECONDS)),
        });
        let preferred = options.preferred_lifetime.filter(|seconds| *seconds > 0);
        let preferred = preferred.map(|preferred| match valid {
            Some(AddressLifetime::Seconds(valid)) => preferred.min(valid),
            _ => preferred,
        });
        Self {
            valid,
            preferred: preferred.map(AddressLifetime::Seconds),
            no_prefix_route: options.no_prefix_route,
        }
    }

    /// Applies these settings to a local (layer 2) VIP.
    pub fn apply_to_local(&self, vip: VipAddress) -> VipAddress {
        let configured = VipAddress {
            is_deprecated: vip.is_deprecated && (vip.ip.is_ipv6() || self.preferred.is_none()),
            ..self.apply(vip)
        };

        // Linux would pass an IPv6 VIP's lifetime on to the prefix route, which the node's own IP shares.
        let has_ipv6_route = vip.ip.is_ipv6() && !configured.no_prefix_route;
        if self.valid.is_some() || has_ipv6_route {
            return configured;
        }
        // A `preferredLifetime` on its own asks for a VIP that is never deprecated, so it must not run out.
        VipAddress {
            valid: DEFAULT_LOCAL_LIFETIME,
            preferred: DEFAULT_LOCAL_LIFETIME,
            ..configured
        }
    }

    /// Applies these settings to a routed VIP, which is on the dummy interface. It has no default lifetime, because
    /// Linux would then leave its IPv6 route behind when the VIP is removed.
    pub fn apply_to_routed(&self, vip: VipAddress) -> VipAddress {
        VipAddress {
            is_deprecated: vip.is_deprecated && self.preferred.is_none(),
            ..self.apply(vip)
        }
    }

    fn apply(&self, vip: VipAddress) -> VipAddress {
        let valid = self.valid.unwrap_or_default();
        VipAddress {
            valid,
            preferred: self.preferred.unwrap_or(valid),
            no_prefix_route: self.no_prefix_route.unwrap_or(vip.no_prefix_route),
            ..vip
        }
    }
}

/// Why an LBNodeAgent is not used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// The LBNodeAgent's `nodeSelector` is invalid.
    #[error("nodeSelector could not be evaluated ({0}); this LBNodeAgent applies to no node")]
    InvalidSelector(String),
    /// `localInterface` isn't a valid regular expression.
    #[error("localInterface \"{name}\" is neither default nor a regular expression ({cause})")]
    InvalidPattern {
        /// The configured value.
        name: String,
        /// The parser's message.
        cause: String,
    },
    /// `localInterface` matches none of this node's interfaces.
    #[error("localInterface \"{name}\" matches no interface of this node, which has {available}")]
    NoMatchingInterface {
        /// The configured value.
        name: String,
        /// The names of the node's interfaces.
        available: String,
    },
    /// The named LBNodeAgent is used instead, because it has equal precedence and its name sorts first.
    #[error("LBNodeAgent {0} takes precedence")]
    Ignored(String),
}

/// Selects the LBNodeAgent for a node with these labels. An LBNodeAgent with a matching selector takes precedence over
/// one without a selector. Ties are broken by name.
///
/// Also returns the LBNodeAgents that are ignored because their selector is invalid or they lost a tie.
pub fn select_agent<'a>(
    agents: impl IntoIterator<Item = &'a LBNodeAgent>,
    labels: &BTreeMap<String, String>,
) -> (Option<&'a LBNodeAgent>, Vec<(&'a LBNodeAgent, ConfigError)>) {
    select_agent_by(agents, |selector| selector.matches(labels))
}

/// Like [`select_agent`], but calls `selects` to test whether a selector matches the node.
pub(crate) fn select_agent_by<'a>(
    agents: impl IntoIterator<Item = &'a LBNodeAgent>,
    selects: impl Fn(&Selector) -> bool,
) -> (Option<&'a LBNodeAgent>, Vec<(&'a LBNodeAgent, ConfigError)>) {
    let mut matching = Vec::new();
    let mut ignored = Vec::new();

    for agent in agents.into_iter().filter(|agent| agent.spec.local.is_some()) {
        match agent.spec.selector() {
            Ok(None) => matching.push((true, agent.name_any(), agent)),
            Ok(Some(selector)) if selects(&selector) => matching.push((false, agent.name_any(), agent)),
            Ok(Some(_)) => {}
            Err(error) => ignored.push((agent, ConfigError::InvalidSelector(error.to_string()))),
        }
    }

    matching.sort_by(|left, right| (left.0, &left.1).cmp(&(right.0, &right.1)));
    let mut matching = matching.into_iter();
    let Some((rank, _, best)) = matching.next() else {
        return (None, ignored);
    };

    // Only ties are reported, because it is normal for an LBNodeAgent without a selector to lose to a more specific
    // one.
    let tied = matching.filter(|(other, _, _)| *other == rank);
    ignored.extend(tied.map(|(_, _, agent)| (agent, ConfigError::Ignored(namespaced_name(best)))));
    (Some(best), ignored)
}

impl NodeConfig {
    /// Parses the settings of an LBNodeAgent.
    ///
    /// # Errors
    /// If `localInterface` isn't a valid regular expression.
    pub fn from_spec(config: &LocalConfig) -> Result<Self, ConfigError> {
        let local_interfaces = match config.local_interface() {
            "default" => InterfaceSelector::Default,
            pattern => InterfaceSelector::Matching(parse_pattern(pattern)?),
        };

        let garp = config.garp_config.clone().unwrap_or_default();
        let interval = garp.interval.as_ref().map(|_| garp.interval());
        let options = config.address_config.clone().unwrap_or_default();
        let local_options = options.local_interface.unwrap_or_default();
        Ok(Self {
            local_interfaces,
            extra_interfaces: config.interfaces.clone().unwrap_or_default(),
            dummy_interface: config.dummy_interface().to_owned(),
            announcements: garp.enabled.unwrap_or(true).then(|| AnnounceSchedule {
                initial_delay: garp.initial_delay(),
                count: garp.count.unwrap_or(DEFAULT_GARP_COUNT).into(),
                interval: interval.unwrap_or(DEFAULT_GARP_INTERVAL),
            }),
            verify_before_send: garp.verify_before_send.unwrap_or(true),
            detects_conflicts: config.detect_conflicts.unwrap_or(true),
            local_addresses: AddressSettings::from_options(Some(&local_options.address)),
            routed_addresses: AddressSettings::from_options(options.dummy_interface.as_ref()),
            hides_vips: local_options.hidden,
        })
    }

    /// Switches to the default dummy interface if the configured one is invalid, or is needed for local VIPs. Returns
    /// what is wrong with it.
    pub fn replace_unusable_dummy(&mut self, kernel: &KernelSnapshot, node_ips: &[IpAddr]) -> Option<String> {
        let name = &self.dummy_interface;
        let is_local_link = |link| self.is_local_link(link, kernel, node_ips);
        let problem = if !is_valid_link_name(name) {
            format!("dummyInterface {name:?} is not a valid interface name: {LINK_NAME_ADVICE}")
        } else if name == HIDDEN_INTERFACE {
            format!("dummyInterface {name:?} is reserved for hidden VIPs: choose another name")
        } else if name != DUMMY_INTERFACE && kernel.link_by_name(name).is_some_and(is_local_link) {
            format!("dummyInterface {name:?} is one of the node's own interfaces: choose a name that isn't in use")
        } else {
            return None;
        };

        DUMMY_INTERFACE.clone_into(&mut self.dummy_interface);
        Some(problem)
    }

    /// Whether a link can carry local VIPs, and is either an uplink or selected for them.
    fn is_local_link(&self, link: &Link, kernel: &KernelSnapshot, node_ips: &[IpAddr]) -> bool {
        let is_matched = matches!(&self.local_interfaces, InterfaceSelector::Matching(it) if it.is_match(&link.name));
        let is_selected = is_matched || self.extra_interfaces.contains(&link.name);
        let has_default_route = kernel.default_routes.iter().any(|route| route.link == link.index);
        let mut own_addresses = kernel.addresses_on(link.index).filter(|address| !address.is_managed);
        let has_node_ip = own_addresses.any(|address| node_ips.contains(&address.ip));

        let uses_arp = !link.is_noarp && !link.is_loopback && link.kind != "dummy";
        uses_arp && (is_selected || has_default_route || has_node_ip)
    }

    /// Whether an interface is reserved for routed VIPs.
    pub fn is_dummy(&self, name: &str) -> bool {
        dummy_interfaces(&self.dummy_interface).any(|dummy| dummy == name)
    }

    /// Whether the link with this index is reserved for routed VIPs.
    pub fn is_dummy_link(&self, kernel: &KernelSnapshot, index: u32) -> bool {
        kernel.link(index).is_some_and(|link| self.is_dummy(&link.name))
    }

    /// Returns an error if `localInterface` is a pattern, and no interface matches either the pattern or a name in
    /// `extra_interfaces`. An interface counts as a match even if it is down.
    pub fn check_interfaces_exist(&self, kernel: &KernelSnapshot) -> Option<ConfigError> {
        let InterfaceSelector::Matching(pattern) = &self.local_interfaces else {
            return None;
        };
        let is_named = |link: &Link| pattern.is_match(&link.name) || self.extra_interfaces.contains(&link.name);
        let links = || kernel.links_matching(|name| !self.is_dummy(name));
        (!links().any(is_named)).then(|| ConfigError::NoMatchingInterface {
            name: pattern.to_string(),
            available: join_or_none(&links().map(|link| link.name.as_str()).collect::<Vec<_>>()),
        })
    }
}

fn parse_pattern(pattern: &str) -> Result<Regex, ConfigError> {
    Regex::new(pattern).map_err(|error| ConfigError::InvalidPattern {
        name: pattern.to_owned(),
        cause: error.to_string().lines().last().unwrap_or_default().to_owned(),
    })
}

#[cfg(test)]
mod tests;
