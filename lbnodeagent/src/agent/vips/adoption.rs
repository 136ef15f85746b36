//! Adopts the addresses that a killed PureLB agent left on this node.

use std::net::IpAddr;

use crds::servicegroup::Group;
use decisions::placement::config::NodeConfig;
use decisions::placement::node_network::NodeNetwork;
use linux::kernel::{KernelAddress, KernelSnapshot};

use crate::agent::context::Context;

/// Separates the VIPs in `kernel` from the other addresses, and counts PureLB's addresses as VIPs.
///
/// PureLB doesn't mark its addresses, so they have to be inferred. An address on the dummy interface is adopted if
/// it is a Service's VIP or belongs to a pool. On other interfaces, it must be a Service's VIP, and must not be a
/// primary IPv4 address. The node's own addresses are never adopted, even if a pool contains them.
pub(super) fn adopt_leftovers(ctx: &Context, config: &NodeConfig, kernel: KernelSnapshot) -> NodeNetwork {
    let cluster = &ctx.cluster;
    let services = cluster.managed_services();
    let local_addresses = cluster.internal_ips(ctx.node_name());
    let is_node_address = |ip: IpAddr| ip == ctx.settings.host || local_addresses.contains(&ip);
    let is_pooled = |ip| {
        cluster
            .groups()
            .values()
            .flat_map(Group::pools)
            .any(|pool| pool.range.contains(ip))
    };

    let dummy = kernel.link_by_name(&config.dummy_interface).map(|link| link.index);
    let is_leftover = |address: &KernelAddress| {
        if is_node_address(address.ip) {
            return false;
        }
        if Some(address.link) == dummy {
            return services.has_vip(address.ip) || is_pooled(address.ip);
        }
        let is_primary = address.ip.is_ipv4() && !address.is_secondary;
        !is_primary && services.has_vip(address.ip)
    };

    let network = NodeNetwork::adopting(kernel, is_leftover);
    for address in network.vips.adopted() {
        let interface = network.kernel.link(address.link).map(|link| &link.name);
        tracing::info!(address = %address.ip, interface, "found an address of another load balancer: taken over");
    }
    network
}
