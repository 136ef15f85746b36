//! Makes the kernel answer neighbour solicitations for hidden IPv6 VIPs.
//!
//! Linux answers only for the unicast and anycast addresses of the link that a solicitation arrives on. Programs don't
//! see anycast addresses, so the agent *joins* each hidden VIP as one on its uplink. An anycast address belongs to a
//! socket, and ends with the process. The /128 on the link for hidden VIPs makes the VIP local.
//!
//! The kernel refuses to join an address that the node already has, so the /128 must be added afterwards.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::{MutexGuard, PoisonError};

use decisions::placement::kernel::{IPVS_INTERFACE, VipAddress};
use nix::errno::Errno;
use rtnetlink::RouteMessageBuilder;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::RouteNetlinkMessage::{DelRoute, SetNeighbourTable};
use rtnetlink::packet_route::neighbour_table::{
    NeighbourTableAttribute, NeighbourTableMessage, NeighbourTableParameter,
};
use rtnetlink::packet_route::route::{RouteProtocol, RouteType};

use super::anycast_sockets::AnycastAddresses;
use super::netlink_client::{KernelClient, KernelError, ignore_errnos};
use super::routed_vips::RT_TABLE_LOCAL;

/// The kernel's name for its IPv6 neighbour table.
const NEIGHBOR_TABLE: &str = "ndisc_cache";

impl KernelClient {
    pub(super) fn lock_anycast(&self) -> MutexGuard<'_, AnycastAddresses> {
        self.anycast.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Joins a VIP that is about to be added, if it needs that. Returns whether it has been joined just now.
    pub(super) fn join_anycast(&self, vip: &VipAddress) -> Result<bool, KernelError> {
        let (IpAddr::V6(ip), Some(uplink)) = (vip.ip, vip.anycast_link) else {
            return Ok(false);
        };
        if self.lock_anycast().uplink_of(vip.link, vip.ip) == Some(uplink) {
            return Ok(false);
        }
        self.lock_anycast().leave(vip.link, vip.ip);

        // kube-proxy doesn't restore the address while another link has it.
        if let Some(ipvs) = self.find_link(IPVS_INTERFACE)? {
            self.request_remove(ipvs.index, vip.ip, vip.prefix_len)?;
        }
        self.disable_reply_delay(uplink)?;

        let result = self.lock_anycast().join(vip.link, ip, uplink);
        result.map_err(|reason| {
            let lacks_prefix = reason.raw_os_error() == Some(Errno::EADDRNOTAVAIL as i32);
            let advice = if lacks_prefix {
                " (enable IPv6 forwarding on that link)"
            } else {
                ""
            };
            KernelError::refused(
                format_args!("add {ip} as an anycast address on link {uplink}{advice}"),
                reason,
            )
        })?;
        Ok(true)
    }

    /// Removes the route that the kernel creates for an anycast address. It would take precedence over the `local`
    /// route, and both TCP and the port filter would treat the VIP as not local.
    pub(super) fn remove_anycast_route(&self, vip: &VipAddress) -> Result<(), KernelError> {
        let (IpAddr::V6(ip), Some(uplink)) = (vip.ip, vip.anycast_link) else {
            return Ok(());
        };
        let route = RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(ip, vip.prefix_len);
        let route = route.output_interface(uplink).table_id(RT_TABLE_LOCAL);
        let route = route.kind(RouteType::Anycast).protocol(RouteProtocol::Unspec);
        let result = self.request(
            format_args!("remove the anycast route to {ip}"),
            0,
            DelRoute(route.build()),
        );
        ignore_errnos(result.map(drop), &[Errno::ESRCH])
    }

    /// Sets a link's `proxy_delay` to 0. By default, the kernel delays replies for anycast addresses by up to 0.8 s.
    fn disable_reply_delay(&self, uplink: u32) -> Result<(), KernelError> {
        let parameters = vec![
            NeighbourTableParameter::Ifindex(uplink),
            NeighbourTableParameter::ProxyDelay(0),
        ];
        let mut message = NeighbourTableMessage::default();
        message.header.family = AddressFamily::Inet6;
        message.attributes = vec![
            NeighbourTableAttribute::Name(NEIGHBOR_TABLE.to_owned()),
            NeighbourTableAttribute::Parms(parameters),
        ];
        let operation = format_args!("set proxy_delay on link {uplink}");
        self.request(operation, 0, SetNeighbourTable(message)).map(drop)
    }
}
