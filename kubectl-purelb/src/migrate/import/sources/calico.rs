//! Reads the networks that Calico advertises for Services. In such a setup, the other load balancer typically only
//! assigns the addresses, and Calico announces them.

use crds::pool::AddressRange;
use ipnet::IpNet;

use crate::migrate::import::draft::{ImportDraft, PoolMode, RemarkSeverity};
use crate::migrate::import::dual_announcement::is_on_node_link;
use crate::migrate::import::input::ImportInput;
use crate::migrate::import::tracked_field::InputField;
use crate::output::render::{join_all, text_if};

/// The API group of Calico's custom resources. Calico's own API server serves the same kinds in `projectcalico.org`.
pub(crate) const API_GROUP: &str = "crd.projectcalico.org";

/// Handles the pools that the other load balancer didn't announce itself. If Calico advertises such a pool, the pool
/// becomes routed, unless all of its addresses are in a node subnet, where the agents always use layer 2. If nothing
/// announces the pool, it gets a warning.
pub(crate) fn route_advertised_pools(input: &ImportInput, node_subnets: &[IpNet], draft: &mut ImportDraft) {
    let networks = advertised_networks(input);
    let mut pools = std::mem::take(&mut draft.pools);
    for pool in &mut pools {
        let is_advertised = |range: &AddressRange| networks.iter().any(|net| range.overlaps(&(*net).into()));
        let has_own_announcer =
            pool.missing_announcer.is_none() && (pool.mode == PoolMode::Local || !draft.sessions.is_empty());
        if has_own_announcer || !pool.ranges.iter().any(|written| is_advertised(&written.range)) {
            if let Some(cause) = pool.missing_announcer {
                let message = format!(
                    "{cause}, so its addresses were not announced. Bellwether will announce them on layer 2. If Calico \
                     or another program advertises them by BGP, make the group remote"
                );
                draft.add_warning(&pool.origin, message);
            }
            continue;
        }

        if is_on_node_link(&pool.ranges, node_subnets) {
            let message = "Calico advertises it (serviceLoadBalancerIPs) and will continue to. All its addresses are \
                           in a node subnet, so its group is local: one node also answers ARP or NDP for each";
            draft.add_note(&pool.origin, message);
            continue;
        }

        if pool.mode == PoolMode::Local {
            pool.mode = PoolMode::Routed { v4: 32, v6: 128 };
        }
        let missing = pool
            .ranges
            .iter()
            .filter(|written| !networks.iter().any(|net| written.range.is_inside(*net)));
        let missing = join_all(missing.map(|written| &written.text), ", ");
        let message = format!(
            "Calico advertises it (serviceLoadBalancerIPs) and will continue to, so its group is remote. If you have \
             no other groups, install with lbnodeagent.enabled=false (docs/platform-guides.md#calico-without-agents){}",
            text_if(
                !missing.is_empty(),
                format!(". No entry in serviceLoadBalancerIPs contains all of {missing}")
            )
        );
        draft.add_remark(RemarkSeverity::warning_if(!missing.is_empty()), &pool.origin, message);
    }
    draft.pools = pools;
}

/// Reads `serviceLoadBalancerIPs`. Calico's other settings are not converted, because Calico keeps running.
fn advertised_networks(input: &ImportInput) -> Vec<IpNet> {
    let is_calico = |object: &&InputField| [API_GROUP, "projectcalico.org"].contains(&object.api_group());
    let mut networks = Vec::new();
    for object in input.objects.iter().filter(is_calico) {
        // Calico reads this field only from the BGPConfiguration named `default`.
        if object.kind() == "BGPConfiguration" && object.name() == "default" {
            let entries = object.list("spec.serviceLoadBalancerIPs").iter();
            networks.extend(entries.filter_map(|entry| entry.text("cidr")?.trim().parse::<IpNet>().ok()));
        }
        object.mark_read();
    }
    networks.iter().map(IpNet::trunc).collect()
}
