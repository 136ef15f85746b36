//! Faults that keep the nodes from announcing a ServiceGroup's VIPs.

use std::fmt::Display;

use crds::Pool;
use crds::servicegroup::Group;
use ipnet::IpNet;

const NEED_DAEMON: &str = "need a routing daemon, but no agent has found one. Set bird.enabled or frr.enabled in the \
    chart (docs/routing.md). Ignore this warning if you use a static route or a floating IP, or if Calico or GoBGP \
    advertises the VIPs";

/// Whether one of the nodes' `subnets` contains all of a pool, so that its VIPs can be announced on layer 2.
pub fn is_on_link(pool: &Pool, subnets: impl IntoIterator<Item = IpNet>) -> bool {
    subnets.into_iter().any(|subnet| pool.range.is_inside(subnet))
}

/// Describes the `addresses` of a local group that aren't [on link](is_on_link). `subnet` is their pool's subnet, and
/// `node_subnets` lists those that the nodes have instead.
pub fn no_subnet_message(group: &Group, addresses: impl Display, subnet: IpNet, node_subnets: &str) -> String {
    let instead = describe_node_subnets(node_subnets);
    let cause_and_advice = match &group.interface {
        Some(interface) => describe_missing_interface(interface),
        None if group.following.prefix.map(IpNet::V6) == Some(subnet) => format!(
            "that prefix; {instead}. Check that the router still advertises a prefix, and that the nodes have the \
             sysctl accept_ra=2, because forwarding turns accept_ra=1 off"
        ),
        None => format!(
            "an interface in that subnet; {instead}. Correct the pool, set spec.local.interface to the nodes' \
             interface in that network, or make the group remote"
        ),
    };
    format!("the VIPs in {addresses} are not announced, because no node has {cause_and_advice}")
}

/// Completes the sentence "no node has …" for a group that sets `interface`.
pub fn describe_missing_interface(interface: &str) -> String {
    format!(
        "an interface \"{interface}\" that is up. Correct spec.local.interface, or create the interface on the nodes"
    )
}

/// Describes a remote group in a cluster without a routing daemon.
pub fn no_daemon_message() -> String {
    format!("its VIPs {NEED_DAEMON}")
}

/// Like [`no_daemon_message`], for a `purelb.io/v1` group whose `addresses` are routed because they aren't on link.
pub fn unmatched_pool_message(addresses: impl Display, node_subnets: &str) -> String {
    format!(
        "the VIPs in {addresses} are routed, because no node has an interface in that subnet; {}. Is the pool \
         mistyped? If not, they {NEED_DAEMON}",
        describe_node_subnets(node_subnets)
    )
}

fn describe_node_subnets(listed: &str) -> String {
    match listed {
        "" => "the nodes have no subnet in that IP family".to_owned(),
        listed => format!("the nodes have {listed}"),
    }
}
