//! The routing tables and policy rules for return routing. They are tagged with routing protocol 80, so that the agent
//! can find them after a restart.
//!
//! The priorities below are offsets from [`RoutingSettings::rule_priority`]. A *returning request* leaves through the
//! link on which it arrived, to reach a Pod on another node. The first rule is called the *shortcut*.
//!
//! | Offset | Rule | Purpose |
//! |---|---|---|
//! | 0 | no mark: skip to offset 3 | Unrelated packets are checked against only a few rules |
//! | 0 | returning request, to a VLAN's subnet: use the link's table | Lets `rp_filter` accept clients on that VLAN |
//! | 1 | marked, arrived through the link: use the node's routes | Routes requests to their Pods |
//! | 2 | marked: use the link's table | Routes replies, and lets `rp_filter` accept requests |
//! | 3 | no action | The target for rules that skip ahead |
//! | 4 | from a VIP to an otherwise unrouted neighbour: use the link's table | ARP needs this if `rp_filter` is on |

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;

use crds::Family;
use ipnet::IpNet;
use linux::kernel::{ADDRESS_PROTOCOL, BatchSocket, address_family};
use linux::netfilter::uapi::{IFLA_INET_CONF, IPV4_DEVCONF_SRC_VMARK};
use linux::sysctl::read_sysctl;
use nix::errno::Errno;
use rtnetlink::packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_DUMP, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage::{self, DelRoute, DelRule, GetRoute, GetRule, NewRoute, NewRule};
use rtnetlink::packet_route::link::{AfSpecInet, AfSpecUnspec, LinkAttribute, LinkMessage};
use rtnetlink::packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};

use super::mark::{MarkMask, PacketKind};
use super::{MAX_TABLES, ReturnRoute, RoutingSettings};

const PROTOCOL: RouteProtocol = RouteProtocol::Other(ADDRESS_PROTOCOL);

/// The routes and routing rules of one IP family.
#[derive(Default)]
struct Entries {
    routes: Vec<RouteMessage>,
    rules: Vec<RuleMessage>,
}

/// The changes that bring one IP family's routes and routing rules from their current state to the desired state.
pub(super) struct PolicyUpdate<'a> {
    /// The desired routes, keyed by table number. A table number is an offset from [`RoutingSettings::first_table`].
    pub(super) routes: BTreeMap<u8, &'a ReturnRoute>,
    socket: BatchSocket,
    present: Entries,
    desired: Entries,
}

impl<'a> PolicyUpdate<'a> {
    pub(super) fn new(family: Family, routes: Vec<&'a ReturnRoute>, settings: RoutingSettings) -> io::Result<Self> {
        let socket = BatchSocket::open()?;
        let present = read_entries(&socket, family)?;
        let routes = assign_tables(routes, &present.routes, settings);

        let tables = routes
            .iter()
            .flat_map(|(number, route)| table_routes(route, table_id(settings, *number)));
        let desired = Entries {
            routes: tables.collect(),
            rules: build_rules(family, &routes, settings),
        };
        Ok(Self {
            routes,
            socket,
            present,
            desired,
        })
    }

    /// Adds the new routes and rules while keeping the old ones, so that both the old and the new marks work. Attempts
    /// every change, and returns the first error.
    ///
    /// The exception is the shortcut rule, which lets unmarked packets skip the other rules. If the mark mask has
    /// changed, each mask's shortcut would treat the other mask's packets as unmarked. The old shortcut is therefore
    /// removed here, and [`Self::finish`] adds the new one.
    pub(super) fn prepare(&self) -> io::Result<()> {
        let mut results = Vec::new();
        for route in &self.desired.routes {
            if !self.present.routes.iter().any(|present| is_same_route(route, present)) {
                results.push(self.request(NLM_F_CREATE | NLM_F_REPLACE, NewRoute(route.clone())));
            }
        }
        for rule in self.missing_rules().filter(|rule| !is_shortcut(rule)) {
            results.push(self.add_rule(rule));
        }
        for interface in self.desired.rules.iter().filter_map(source_mark_interface) {
            results.push(self.set_source_marks(interface, true));
        }

        // Ignore errors here, because `finish` repeats the deletion and reports any failure.
        for rule in self.outdated_rules().filter(|rule| is_shortcut(rule)) {
            let _ = self.request(0, DelRule(rule.clone()));
        }
        results.into_iter().collect()
    }

    /// Adds the shortcut rule for unmarked packets, and removes the routes and rules that only the old marks needed.
    /// Attempts every change, and returns the first error. It isn't an error if a route or rule is already gone.
    pub(super) fn finish(&self) -> io::Result<()> {
        let shortcuts = self.missing_rules().filter(|rule| is_shortcut(rule));
        let mut results: Vec<io::Result<()>> = shortcuts.map(|rule| self.add_rule(rule)).collect();

        let marked: Vec<&str> = self.desired.rules.iter().filter_map(source_mark_interface).collect();
        for rule in self.outdated_rules() {
            results.push(self.request(0, DelRule(rule.clone())));
            let unmarked = source_mark_interface(rule).filter(|interface| !marked.contains(interface));
            results.extend(unmarked.map(|interface| self.set_source_marks(interface, false)));
        }
        for route in &self.present.routes {
            if !self.desired.routes.iter().any(|desired| is_same_route(desired, route)) {
                let mut route = route.clone();
                route.header.flags &= RouteFlags::Onlink;
                results.push(self.request(0, DelRoute(route)));
            }
        }

        let is_gone = |error: &io::Error| has_errno(error, &[Errno::ESRCH, Errno::ENOENT, Errno::ENODEV]);
        results.retain(|result| !result.as_ref().is_err_and(is_gone));
        results.into_iter().collect()
    }

    fn missing_rules(&self) -> impl Iterator<Item = &RuleMessage> {
        self.desired
            .rules
            .iter()
            .filter(|rule| !self.present.rules.iter().any(|present| is_same_rule(rule, present)))
    }

    fn outdated_rules(&self) -> impl Iterator<Item = &RuleMessage> {
        self.present
            .rules
            .iter()
            .filter(|rule| !self.desired.rules.iter().any(|desired| is_same_rule(desired, rule)))
    }

    fn add_rule(&self, rule: &RuleMessage) -> io::Result<()> {
        self.request(NLM_F_CREATE | NLM_F_EXCL, NewRule(rule.clone()))
    }

    /// Sets an interface's `src_valid_mark`, which makes `rp_filter` look up source IPs with the packet's mark. This
    /// uses netlink, because `/proc/sys` is read-only in a container.
    fn set_source_marks(&self, interface: &str, is_enabled: bool) -> io::Result<()> {
        if read_source_marks(interface) == Some(is_enabled) {
            return Ok(());
        }

        // Encode a netlink attribute by hand: length, type and value.
        let header = [8_u16, IPV4_DEVCONF_SRC_VMARK].map(u16::to_ne_bytes);
        let setting = [header.as_flattened(), &u32::from(is_enabled).to_ne_bytes()].concat();
        let settings = AfSpecInet::Other(DefaultNla::new(IFLA_INET_CONF, setting));
        let mut message = LinkMessage::default();
        message.attributes = vec![
            LinkAttribute::IfName(interface.to_owned()),
            LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet(vec![settings])]),
        ];
        self.request(0, RouteNetlinkMessage::SetLink(message))
    }

    fn request(&self, flags: u16, message: RouteNetlinkMessage) -> io::Result<()> {
        self.socket.request(flags, message).map(drop)
    }
}

/// Counts the agent's routes and routing rules in one IP family. A rule that needs `src_valid_mark` counts twice if
/// that sysctl is on. The total therefore changes if another program removes a route or rule, or resets the sysctl.
pub(crate) fn count_entries(family: Family) -> io::Result<usize> {
    let entries = read_entries(&BatchSocket::open()?, family)?;
    let marked = entries
        .rules
        .iter()
        .filter_map(source_mark_interface)
        .filter(|interface| read_source_marks(interface) == Some(true));
    Ok(entries.routes.len() + entries.rules.len() + marked.count())
}

fn read_source_marks(interface: &str) -> Option<bool> {
    read_sysctl(&format!("ipv4/conf/{interface}/src_valid_mark")).map(|value| value != 0)
}

fn read_entries(socket: &BatchSocket, family: Family) -> io::Result<Entries> {
    let family = address_family(family);
    let mut routes = RouteMessage::default();
    routes.header.address_family = family;
    routes.header.protocol = PROTOCOL;
    let mut rules = RuleMessage::default();
    rules.header.family = family;

    let own_protocol = RuleAttribute::Protocol(PROTOCOL);
    let mut entries = Entries::default();
    for request in [GetRoute(routes), GetRule(rules)] {
        let result = socket.exchange(NLM_F_DUMP, request, |entry| match entry {
            NewRoute(route) if route.header.address_family == family && is_in_own_table(&route) => {
                entries.routes.push(route);
            }
            NewRule(rule) if rule.header.family == family && rule.attributes.contains(&own_protocol) => {
                entries.rules.push(rule);
            }
            _ => {}
        });
        // A kernel that lacks this IP family or policy routing simply has no entries.
        let is_unsupported = |error: &io::Error| has_errno(error, &[Errno::EAFNOSUPPORT, Errno::EOPNOTSUPP]);
        if !result.as_ref().is_err_and(is_unsupported) {
            result?;
        }
    }
    Ok(entries)
}

fn is_in_own_table(route: &RouteMessage) -> bool {
    route.header.protocol == PROTOCOL && route.header.table != RouteHeader::RT_TABLE_MAIN
}

fn has_errno(error: &io::Error, errnos: &[Errno]) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    errno.is_some_and(|errno| errnos.contains(&errno))
}

fn table_id(settings: RoutingSettings, number: u8) -> u32 {
    settings.first_table + u32::from(number)
}

/// Assigns a table number to each route. A route that is already in the kernel keeps its table. New routes get empty
/// tables if possible.
///
/// Marks and routing tables can't be changed in one transaction, so reusing a table for another link would briefly send
/// replies to the wrong network.
fn assign_tables<'a>(
    routes: Vec<&'a ReturnRoute>,
    present: &[RouteMessage],
    settings: RoutingSettings,
) -> BTreeMap<u8, &'a ReturnRoute> {
    let present_in = |number: u8| {
        let table = RouteAttribute::Table(table_id(settings, number));
        present.iter().filter(move |route| route.attributes.contains(&table))
    };
    let mut free: Vec<u8> = (0..).take(MAX_TABLES).collect();
    free.sort_by_key(|number| present_in(*number).count());

    let mut assigned = BTreeMap::new();
    let mut new_routes = Vec::new();
    for route in routes {
        let position = free.iter().position(|number| {
            let desired = table_routes(route, table_id(settings, *number));
            let mut desired = desired.iter();
            present_in(*number).count() == desired.len()
                && desired.all(|desired| present_in(*number).any(|present| is_same_route(desired, present)))
        });
        match position {
            Some(position) => _ = assigned.insert(free.remove(position), route),
            None => new_routes.push(route),
        }
    }
    assigned.extend(free.into_iter().zip(new_routes));
    assigned
}

/// Builds one table's routes: an on-link route to the subnet and, if there is a gateway, a default route through it.
fn table_routes(route: &ReturnRoute, table: u32) -> Vec<RouteMessage> {
    let mut base = RouteMessage::default();
    base.header.address_family = address_family(route.family());
    base.header.protocol = PROTOCOL;
    base.header.kind = RouteType::Unicast;
    base.attributes = vec![RouteAttribute::Table(table), RouteAttribute::Oif(route.link)];

    let on_link = |subnet: IpNet| {
        let mut message = base.clone();
        message.header.scope = RouteScope::Link;
        message.header.destination_prefix_length = subnet.prefix_len();
        let destination = RouteAttribute::Destination(subnet.addr().into());
        message.attributes.push(destination);
        message
    };
    let mut messages = vec![on_link(route.subnet)];
    let Some(gateway) = route.gateway else {
        return messages;
    };

    // The kernel accepts a gateway only if it is known to be on the link. For IPv4, the `onlink` flag declares that.
    // For IPv6, this table needs an on-link route that covers the gateway.
    let mut default = base.clone();
    match gateway {
        IpAddr::V4(_) => default.header.flags = RouteFlags::Onlink,
        IpAddr::V6(ip) if ip.is_unicast_link_local() || route.subnet.contains(&gateway) => {}
        IpAddr::V6(_) => messages.push(on_link(gateway.into())),
    }
    default.attributes.push(RouteAttribute::Gateway(gateway.into()));
    messages.push(default);
    messages
}

/// Builds one IP family's routing rules, as listed in the module documentation. The `goto` target comes first in the
/// result, so that it is added before the rules that jump to it.
fn build_rules(family: Family, routes: &BTreeMap<u8, &ReturnRoute>, settings: RoutingSettings) -> Vec<RuleMessage> {
    use RuleAttribute::{FwMark, FwMask, Goto};

    if routes.is_empty() {
        return Vec::new();
    }
    let flag = settings.mark_mask.flag();
    let first = settings.rule_priority;
    let end = first + 3;

    let selectors = [FwMark(flag), FwMask(flag), Goto(end)];
    let mut unmarked = new_rule(family, first, RuleAction::Goto, &selectors);
    unmarked.header.flags = RuleFlags::Invert;
    let mut rules = vec![new_rule(family, end, RuleAction::Nop, &[]), unmarked];

    for (number, route) in routes {
        rules.extend(route_rules(*number, route, settings));
        for rule in returning_request_rules(*number, route, settings) {
            // Routes on the same link can produce identical rules.
            if !rules.contains(&rule) {
                rules.push(rule);
            }
        }
    }
    rules
}

fn route_rules(number: u8, route: &ReturnRoute, settings: RoutingSettings) -> Vec<RuleMessage> {
    use RuleAttribute::{FwMark, FwMask, Goto, Iifname, Source, Table};

    let (family, mask, first) = (route.family(), settings.mark_mask, settings.rule_priority);
    let table = Table(table_id(settings, number));
    let request = link_selectors(route, mask, PacketKind::Crossing(number), Goto(first + 3));
    let (bits, value) = mask.table_selector(number);
    let answer = [FwMark(value), FwMask(bits), table.clone()];
    let mut rules = vec![
        new_rule(family, first + 1, RuleAction::Goto, &request),
        new_rule(family, first + 2, RuleAction::ToTable, &answer),
    ];

    for neighbors in route.unrouted_neighbors().filter(|_| family == Family::V4) {
        let selectors = [Source(route.subnet.addr()), Iifname("lo".to_owned()), table.clone()];
        let mut from_vip = new_rule(family, first + 4, RuleAction::ToTable, &selectors);
        from_vip.header.src_len = route.subnet.prefix_len();
        rules.push(with_destination(from_vip, neighbors));
    }
    rules
}

/// Builds the rules for a request that arrives and leaves through the same link.
///
/// The kernel looks up both the request's destination (a Pod) and its source (the client). Both lookups have the same
/// link and mark, so the rules can tell them apart only by address. The Pod's IP has a specific route in the main
/// table. The client's IP either matches only the default route, or is in another link's subnet.
fn returning_request_rules(number: u8, route: &ReturnRoute, settings: RoutingSettings) -> Vec<RuleMessage> {
    use RuleAttribute::{SuppressPrefixLen, Table};

    if !route.needs_source_marks() {
        return Vec::new();
    }
    let (mask, first) = (settings.mark_mask, settings.rule_priority);
    let lookup = |priority, table| {
        let selectors = link_selectors(route, mask, PacketKind::ReturningRequest, Table(table));
        new_rule(route.family(), priority, RuleAction::ToTable, &selectors)
    };

    let mut to_pod = lookup(first + 1, RouteHeader::RT_TABLE_MAIN.into());
    to_pod.attributes.push(SuppressPrefixLen(0));

    let table = table_id(settings, number);
    let to_vlans = route
        .vlan_subnets
        .iter()
        .map(|subnet| with_destination(lookup(first, table), *subnet));
    let to_others = (!route.is_default_link).then(|| lookup(first + 2, table));
    to_vlans.chain([to_pod]).chain(to_others).collect()
}

/// Builds the attributes for a rule that matches packets by their input link and their mark. `target` is either the
/// table to look up or the rule to skip to.
fn link_selectors(route: &ReturnRoute, mask: MarkMask, kind: PacketKind, target: RuleAttribute) -> [RuleAttribute; 4] {
    use RuleAttribute::{FwMark, FwMask, Iifname};

    let link = Iifname(route.interface.clone());
    [link, FwMark(mask.mark(kind)), FwMask(mask.bits()), target]
}

fn new_rule(family: Family, priority: u32, action: RuleAction, selectors: &[RuleAttribute]) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = address_family(family);
    rule.header.action = action;
    rule.attributes = vec![RuleAttribute::Priority(priority), RuleAttribute::Protocol(PROTOCOL)];
    rule.attributes.extend_from_slice(selectors);
    rule
}

fn with_destination(mut rule: RuleMessage, subnet: IpNet) -> RuleMessage {
    rule.header.dst_len = subnet.prefix_len();
    rule.attributes.push(RuleAttribute::Destination(subnet.addr()));
    rule
}

/// Whether this is the shortcut rule, which lets unmarked packets skip the other return routing rules.
fn is_shortcut(rule: &RuleMessage) -> bool {
    rule.header.flags.contains(RuleFlags::Invert)
}

/// Returns the rule's interface if the rule needs `src_valid_mark` to be set on it.
fn source_mark_interface(rule: &RuleMessage) -> Option<&str> {
    let needs_marks = rule.attributes.contains(&RuleAttribute::SuppressPrefixLen(0));
    rule.attributes.iter().find_map(|attribute| match attribute {
        RuleAttribute::Iifname(interface) if needs_marks => Some(interface.as_str()),
        _ => None,
    })
}

/// Compares only the attributes in `desired`, because the kernel reports more attributes than were requested.
fn is_same_route(desired: &RouteMessage, present: &RouteMessage) -> bool {
    desired.header.destination_prefix_length == present.header.destination_prefix_length
        && is_subset(&desired.attributes, &present.attributes)
}

fn is_same_rule(desired: &RuleMessage, present: &RuleMessage) -> bool {
    let header = |rule: &RuleMessage| (rule.header.action, rule.header.src_len, rule.header.dst_len);
    header(desired) == header(present) && is_subset(&desired.attributes, &present.attributes)
}

fn is_subset<T: PartialEq>(desired: &[T], present: &[T]) -> bool {
    desired.iter().all(|attribute| present.contains(attribute))
}
