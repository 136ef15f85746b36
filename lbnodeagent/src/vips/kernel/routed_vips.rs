//! Undoes two side effects of IPv4 addresses on the dummy interface: their use in ARP requests, and broadcast routes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::Ordering;

use decisions::placement::kernel::{AddressChange, KernelSnapshot};
use ipnet::Ipv4Net;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::RouteNetlinkMessage::DelRoute;
use rtnetlink::packet_route::route::{RouteProtocol, RouteScope, RouteType};

use super::netlink_client::KernelClient;

/// From `linux/ip.h`.
const IPV4_DEVCONF_ARP_ANNOUNCE: u16 = 18;
/// From `linux/rtnetlink.h`.
const RT_TABLE_LOCAL: u32 = 255;

impl KernelClient {
    /// Corrects the kernel for the routed VIPs and the links of a snapshot.
    pub fn correct_routed_vips(&self, kernel: &KernelSnapshot) {
        let vips = kernel.managed_addresses();
        if self.remove_broadcast_routes(vips.map(|vip| (vip.link, vip.ip, vip.prefix_len))) {
            self.restrict_arp_senders(kernel);
        }
    }

    /// Corrects the kernel after changes. It also creates broadcast routes when it promotes an address after a removal.
    pub(super) async fn correct_changed_vips(&self, changes: &[AddressChange]) {
        let vips = changes.iter().map(|change| match *change {
            AddressChange::Add(vip) | AddressChange::Refresh(vip) | AddressChange::Replace { new: vip, .. } => {
                (vip.link, vip.ip, vip.prefix_len)
            }
            AddressChange::Remove { link, ip, prefix_len } => (link, ip, prefix_len),
        });

        if self.remove_broadcast_routes(vips)
            && !self.has_restricted_arp.load(Ordering::Relaxed)
            && let Ok(kernel) = self.snapshot().await
        {
            self.restrict_arp_senders(&kernel);
        }
    }

    /// Lets the node connect to the last address of each routed prefix, and before Linux 5.14 to the first. Returns
    /// whether any of these addresses, given by link and prefix, is a routed IPv4 address.
    fn remove_broadcast_routes(&self, vips: impl Iterator<Item = (u32, IpAddr, u8)>) -> bool {
        let dummy = self.dummy_index.load(Ordering::Relaxed);
        let prefixes = vips.filter_map(|(link, ip, prefix_len)| match ip {
            IpAddr::V4(ip) if link == dummy => Some(Ipv4Net::new(ip, prefix_len).ok()?.trunc()),
            _ => None,
        });
        let prefixes: BTreeSet<Ipv4Net> = prefixes.collect();

        let wide = prefixes.iter().filter(|prefix| prefix.prefix_len() < 31);
        let requests = wide
            .flat_map(|prefix| [prefix.network(), prefix.broadcast()])
            .map(|ip| {
                let route = RouteMessageBuilder::<std::net::Ipv4Addr>::new().destination_prefix(ip, 32);
                let route = route.output_interface(dummy).table_id(RT_TABLE_LOCAL);
                let route = route.kind(RouteType::Broadcast).protocol(RouteProtocol::Kernel);
                DelRoute(route.scope(RouteScope::Link).build())
            });
        // Most of them are gone already.
        drop(self.requests.send_batched(0, requests));
        !prefixes.is_empty()
    }

    /// Sets `arp_announce` to 1 on the links with an IPv4 address of the node, unless it is higher. With 0, the reply
    /// to a client causes an ARP request from the routed address. Strict hosts ignore it, and switches report a conflict.
    fn restrict_arp_senders(&self, kernel: &KernelSnapshot) {
        self.has_restricted_arp.store(true, Ordering::Relaxed);
        let ipv4 = kernel.addresses.iter().filter(|address| address.ip.is_ipv4());
        let own = ipv4.filter(|address| !address.is_managed);
        let indexes: BTreeSet<u32> = own.map(|own| own.link).collect();

        let links = kernel.links.iter().filter(|link| indexes.contains(&link.index));
        for link in links.filter(|link| !link.is_noarp && !link.is_loopback) {
            let value = std::fs::read(format!("/proc/sys/net/ipv4/conf/{}/arp_announce", link.name));
            if value.is_ok_and(|value| value == b"0\n")
                && let Err(error) = self.enable_ipv4_setting(link.index, IPV4_DEVCONF_ARP_ANNOUNCE, "set arp_announce")
            {
                tracing::warn!(interface = link.name, %error, "ARP requests can have a routed address as their sender");
            }
        }
    }
}
