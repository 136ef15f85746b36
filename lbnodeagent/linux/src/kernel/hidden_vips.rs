//! Manages the link for hidden VIPs, and the *source routes* of those in IPv4.
//!
//! A source route precedes the kernel's own `local` route for a VIP, and makes the node IP the source of the node's own
//! connections to that VIP. It also keeps the VIP local, so it must never outlive the address for long. The kernel
//! removes all of the link's routes together with its last address, which covers expiry and agents that don't know
//! these routes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{MutexGuard, PoisonError};

use crds::lbnodeagent::HIDDEN_INTERFACE;
use decisions::placement::kernel::{AddressChange, KernelSnapshot, OwnSources};
use nix::errno::Errno;
use rtnetlink::LinkUnspec;
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_DUMP};
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage::{DelRoute, GetRoute, NewLink, NewRoute};
use rtnetlink::packet_route::link::LinkAttribute;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteProtocol, RouteScope, RouteType,
};

use super::address_changes::AddressChangeResult;
use super::netlink_client::{KernelClient, KernelError};
use super::routed_vips::RT_TABLE_LOCAL;

/// Marks source routes. It differs from the protocol of return routing, which removes the routes that it doesn't know.
const SOURCE_ROUTE_PROTOCOL: RouteProtocol = RouteProtocol::Other(0x52);

/// A VIP, and the source IP for connections to it.
type SourceRoute = (IpAddr, IpAddr);

impl KernelClient {
    /// Makes sure that the link for hidden VIPs exists, is down and has this alias. Returns its index.
    pub fn ensure_hidden_link(&self, alias: &str) -> Result<u32, KernelError> {
        let link = match self.find_link(HIDDEN_INTERFACE)? {
            Some(link) => link,
            None => self.create_dummy(HIDDEN_INTERFACE)?,
        };

        if link.is_up || !link.is_noarp || link.alias != alias {
            let change = LinkUnspec::new_with_index(link.index).down().arp(false);
            let change = change.append_extra_attribute(LinkAttribute::IfAlias(alias.to_owned()));
            self.request(format_args!("set up {HIDDEN_INTERFACE}"), 0, NewLink(change.build()))?;
        }
        Ok(link.index)
    }

    /// Makes the source routes match the hidden VIPs and the node's addresses in a snapshot.
    pub fn correct_hidden_vips(&self, kernel: &KernelSnapshot) {
        let mut state = self.lock_hidden_sources();
        *state = kernel.hidden_link().map(|link| (link.index, OwnSources::new(kernel)));
        let Some((link, sources)) = &*state else {
            return;
        };

        let vips = kernel.managed_addresses().filter(|address| address.link == *link);
        let desired = source_routes(sources, vips.map(|address| address.ip));
        match self.list_source_routes(*link) {
            Ok(actual) => {
                self.add_source_routes(*link, desired.difference(&actual));
                let outdated = actual.difference(&desired);
                self.remove_source_routes(*link, outdated.map(|(vip, source)| (*vip, Some(*source))));
            }
            Err(error) => tracing::warn!(%error, "cannot list the routes of hidden VIPs"),
        }
    }

    /// Adds the routes of the hidden VIPs that have just been added, and removes those of the VIPs in `removals`.
    pub(super) fn update_source_routes(&self, applied: &[AddressChangeResult], removals: &[(u32, IpAddr, u8)]) {
        let Some((link, sources)) = &*self.lock_hidden_sources() else {
            return;
        };

        let added = applied.iter().filter_map(|outcome| match outcome.change {
            AddressChange::Add(vip) if vip.link == *link && outcome.result.is_ok() => Some(vip.ip),
            _ => None,
        });
        self.add_source_routes(*link, source_routes(sources, added).iter());
        let removed = removals.iter().filter(|(index, vip, _)| index == link && vip.is_ipv4());
        self.remove_source_routes(*link, removed.map(|(_, vip, _)| (*vip, None)));
    }

    fn lock_hidden_sources(&self) -> MutexGuard<'_, Option<(u32, OwnSources)>> {
        self.hidden_sources.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn add_source_routes<'a>(&self, link: u32, routes: impl Iterator<Item = &'a SourceRoute>) {
        // Without `NLM_F_APPEND`, the kernel puts a new route before the others for the same destination.
        let requests = routes.map(|(vip, source)| NewRoute(route_message(link, *vip, Some(*source))));
        if let Some(error) = first_error(self.requests.send_batched(NLM_F_CREATE, requests), Errno::EEXIST) {
            tracing::warn!(%error, "this node's own connections to a hidden VIP will break when the VIP moves");
        }
    }

    fn remove_source_routes(&self, link: u32, routes: impl Iterator<Item = (IpAddr, Option<IpAddr>)>) {
        let requests = routes.map(|(vip, source)| DelRoute(route_message(link, vip, source)));
        if let Some(error) = first_error(self.requests.send_batched(0, requests), Errno::ESRCH) {
            tracing::warn!(%error, "cannot remove the route of a hidden VIP");
        }
    }

    fn list_source_routes(&self, link: u32) -> std::io::Result<BTreeSet<SourceRoute>> {
        let mut request = RouteMessage::default();
        request.header.address_family = AddressFamily::Inet;
        request.header.protocol = SOURCE_ROUTE_PROTOCOL;
        request.attributes = vec![RouteAttribute::Table(RT_TABLE_LOCAL), RouteAttribute::Oif(link)];

        let mut routes = BTreeSet::new();
        self.requests.exchange(NLM_F_DUMP, GetRoute(request), |entry| {
            if let NewRoute(route) = entry {
                routes.extend(parse_source_route(&route, link));
            }
        })?;
        Ok(routes)
    }
}

fn source_routes(sources: &OwnSources, vips: impl Iterator<Item = IpAddr>) -> BTreeSet<SourceRoute> {
    let ipv4 = vips.filter(IpAddr::is_ipv4);
    ipv4.filter_map(|vip| Some((vip, sources.source_for(vip)?))).collect()
}

/// A removal without a `source` matches any.
fn route_message(link: u32, vip: IpAddr, source: Option<IpAddr>) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = AddressFamily::Inet;
    route.header.destination_prefix_length = 32;
    route.header.protocol = SOURCE_ROUTE_PROTOCOL;
    route.header.scope = RouteScope::Host;
    route.header.kind = RouteType::Local;

    route.attributes = vec![
        RouteAttribute::Table(RT_TABLE_LOCAL),
        RouteAttribute::Destination(vip.into()),
        RouteAttribute::Oif(link),
    ];
    let source = source.map(|ip| RouteAttribute::PrefSource(ip.into()));
    route.attributes.extend(source);
    route
}

/// Returns `None` for other routes, which kernels before 4.20 don't filter out.
fn parse_source_route(route: &RouteMessage, link: u32) -> Option<SourceRoute> {
    if route.header.protocol != SOURCE_ROUTE_PROTOCOL || !route.attributes.contains(&RouteAttribute::Oif(link)) {
        return None;
    }

    let (mut vip, mut source) = (None, None);
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Destination(RouteAddress::Inet(ip)) => vip = Some(IpAddr::V4(*ip)),
            RouteAttribute::PrefSource(RouteAddress::Inet(ip)) => source = Some(IpAddr::V4(*ip)),
            _ => {}
        }
    }
    vip.zip(source)
}

fn first_error(results: Vec<std::io::Result<()>>, harmless: Errno) -> Option<std::io::Error> {
    let mut errors = results.into_iter().filter_map(Result::err);
    errors.find(|error| error.raw_os_error() != Some(harmless as i32))
}
