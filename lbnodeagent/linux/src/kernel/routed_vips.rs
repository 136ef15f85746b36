//! Undoes two side effects of adding IPv4 VIPs to the dummy interface: the kernel uses them as the sender in ARP
//! requests, and it creates broadcast routes for their prefixes.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::atomic::Ordering;

use decisions::placement::kernel::{AddressChange, KernelSnapshot};
use ipnet::Ipv4Net;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::RouteNetlinkMessage::DelRoute;
use rtnetlink::packet_route::route::{RouteProtocol, RouteScope, RouteType};

use super::netlink_client::KernelClient;

/// The ID of the `arp_announce` setting, from `linux/ip.h`.
const IPV4_DEVCONF_ARP_ANNOUNCE: u16 = 18;
/// The ID of the `local` routing table, from `linux/rtnetlink.h`.
pub(super) const RT_TABLE_LOCAL: u32 = 255;

impl KernelClient {
    /// Removes the broadcast routes of all routed VIPs in a snapshot, and stops the kernel from using those VIPs as the
    /// sender in ARP requests.
    pub fn correct_routed_vips(&self, kernel: &KernelSnapshot) {
        let vips = kernel.managed_addresses();
        if self.remove_broadcast_routes(vips.map(|vip| (vip.link, vip.ip, vip.prefix_len))) {
            self.restrict_arp_senders(kernel);
        }
    }

    /// Corrects the broadcast routes and ARP settings after routed VIPs have changed. Removals count too, because the
    /// kernel also creates broadcast routes when it promotes a secondary address.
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

    /// Removes the broadcast routes of each routed prefix. They would prevent this node from connecting to the prefix's
    /// last address, and before Linux 5.14 also to its first. Each of `vips` is a link index, an IP and a prefix
    /// length. Returns whether any of them is a routed IPv4 VIP.
    fn remove_broadcast_routes(&self, vips: impl Iterator<Item = (u32, IpAddr, u8)>) -> bool {
        let dummies = [&self.dummy_index, &self.calico_dummy_index].map(|index| index.load(Ordering::Relaxed));
        let prefixes = vips.filter_map(|(link, ip, prefix_len)| match ip {
            IpAddr::V4(ip) if dummies.contains(&link) => Some((link, Ipv4Net::new(ip, prefix_len).ok()?.trunc())),
            _ => None,
        });
        let prefixes: BTreeSet<(u32, Ipv4Net)> = prefixes.collect();

        let wide = prefixes.iter().filter(|(_, prefix)| prefix.prefix_len() < 31);
        let requests = wide
            .flat_map(|(link, prefix)| [(*link, prefix.network()), (*link, prefix.broadcast())])
            .map(|(link, ip)| {
                let route = RouteMessageBuilder::<std::net::Ipv4Addr>::new().destination_prefix(ip, 32);
                let route = route.output_interface(link).table_id(RT_TABLE_LOCAL);
                let route = route.kind(RouteType::Broadcast).protocol(RouteProtocol::Kernel);
                DelRoute(route.scope(RouteScope::Link).build())
            });
        // Ignore errors, because most of these routes have already been removed.
        drop(self.requests.send_batched(0, requests));
        !prefixes.is_empty()
    }

    /// Raises `arp_announce` from 0 to 1 on each link that has one of the node's own IPv4 addresses. With 0, replying
    /// to a client can trigger an ARP request whose sender is the routed VIP. Strict hosts ignore such a request, and
    /// switches report it as a conflict.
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
