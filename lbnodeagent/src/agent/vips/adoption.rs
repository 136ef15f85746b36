//! Adopts unmarked addresses as this agent's VIPs: those that a killed PureLB agent left on this node, and copies that
//! another program has made of this agent's own.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::servicegroup::Group;
use decisions::Uptime;
use decisions::placement::config::NodeConfig;
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::reconcile_scope::LinkAddress;
use linux::kernel::{IPVS_INTERFACE, KernelAddress, KernelSnapshot, Link};

use crate::agent::context::Context;

/// How long after this node has released a VIP a copy of it can still appear. A program that moves a link's addresses
/// lists them first and then moves the node IP, so the agent may release the VIPs before their turn comes.
const COPY_DELAY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct VipAdopter {
    /// The addresses of the node and its other programs at the last full sync. A copy is never among them.
    foreign: BTreeSet<IpAddr>,
    /// The addresses that the last full sync adopted. They stay adopted until they are marked or removed.
    adopted: BTreeSet<LinkAddress>,
    /// The local VIPs that this node has stopped announcing, each with the time.
    released: BTreeMap<IpAddr, Uptime>,
}

impl VipAdopter {
    pub(super) fn record_release(&mut self, now: Uptime, vip: IpAddr) {
        self.released.insert(vip, now);
    }

    /// Separates the VIPs in `kernel` from the other addresses, and counts copies as VIPs. Kube-OVN, for example, moves
    /// all addresses of a NIC to its bridge, without their marks and lifetimes.
    ///
    /// An unmarked address is a copy if it has appeared while this node was announcing that local VIP. Routed VIPs
    /// don't count, because every node has them, and a tool for floating IPs may add one to a NIC on purpose.
    pub(super) fn adopt_copies(
        &mut self,
        ctx: &Context,
        kernel: KernelSnapshot,
        is_announced: impl Fn(IpAddr) -> bool,
    ) -> NodeNetwork {
        self.released.retain(|_, at| ctx.now.uptime < *at + COPY_DELAY);

        // Service proxies such as kube-proxy and kube-router keep all VIPs on a dummy interface of their own.
        let is_proxy_link = |link: &Link| link.is_loopback || link.is_noarp || link.name == IPVS_INTERFACE;
        let links = kernel.links.iter().filter(|link| !is_proxy_link(link));
        let links: BTreeSet<u32> = links.map(|link| link.index).collect();

        let node_ips = node_ips(ctx);
        let is_copy = |&KernelAddress { link, ip, .. }: &KernelAddress| {
            let was_held = is_announced(ip) || self.released.contains_key(&ip);
            let is_new_copy = was_held && !self.foreign.contains(&ip) && ctx.cluster.managed_services().has_vip(ip);
            links.contains(&link) && !node_ips.contains(&ip) && (is_new_copy || self.adopted.contains(&(link, ip)))
        };
        let network = NodeNetwork::adopting(kernel, is_copy);
        self.record(&network, "found a copy of a VIP: taken over");
        network
    }

    /// Separates the VIPs in `kernel` from the other addresses, and counts PureLB's addresses as VIPs.
    ///
    /// PureLB doesn't mark its addresses, so they have to be inferred. An address on the dummy interface is adopted if
    /// it is a Service's VIP or belongs to a pool. On other interfaces, it must be a Service's VIP, and must not be a
    /// primary IPv4 address. The node's own addresses are never adopted, even if a pool contains them.
    pub(super) fn adopt_leftovers(
        &mut self,
        ctx: &Context,
        config: &NodeConfig,
        kernel: KernelSnapshot,
    ) -> NodeNetwork {
        let cluster = &ctx.cluster;
        let services = cluster.managed_services();
        let node_ips = node_ips(ctx);
        let is_pooled = |ip| {
            cluster
                .groups()
                .values()
                .flat_map(Group::pools)
                .any(|pool| pool.range.contains(ip))
        };

        let dummy = kernel.link_by_name(&config.dummy_interface).map(|link| link.index);
        let is_leftover = |address: &KernelAddress| {
            if node_ips.contains(&address.ip) {
                return false;
            }
            if Some(address.link) == dummy {
                return services.has_vip(address.ip) || is_pooled(address.ip);
            }
            let is_primary = address.ip.is_ipv4() && !address.is_secondary;
            !is_primary && services.has_vip(address.ip)
        };

        let network = NodeNetwork::adopting(kernel, is_leftover);
        self.record(&network, "found an address of another load balancer: taken over");
        network
    }

    fn record(&mut self, network: &NodeNetwork, message: &str) {
        let adopted = network.vips.adopted().map(|address| (address.link, address.ip));
        let adopted: BTreeSet<LinkAddress> = adopted.collect();
        for (link, address) in adopted.difference(&self.adopted) {
            let interface = network.kernel.link(*link).map(|link| &link.name);
            tracing::info!(%address, interface, "{message}");
        }

        self.adopted = adopted;
        self.foreign = network.kernel.foreign_addresses();
    }
}

fn node_ips(ctx: &Context) -> BTreeSet<IpAddr> {
    let listed = ctx.cluster.internal_ips(ctx.node_name());
    listed.into_iter().chain([ctx.settings.host]).collect()
}
