//! The control-plane VIP that `lbnodeagent api-address` holds, as the agents report it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::jiff::Timestamp;

use super::{AgentLiveness, ClusterView};

/// For this long, it is normal that two nodes have the address. If the holder's process is killed, the address stays on
/// that node's interface until its lifetime expires.
const MAX_OVERLAP_SECONDS: i64 = 15;

/// A node's report that it holds an API address.
#[derive(Debug)]
pub(crate) struct ControlPlaneVipHolder<'a> {
    pub(crate) node: &'a str,
    pub(crate) interface: &'a str,
    pub(crate) since: Option<Timestamp>,
    pub(crate) renewed: Timestamp,
    /// Whether the node's agent is running, so that it would report losing the address.
    pub(crate) is_current: bool,
}

impl ControlPlaneVipHolder<'_> {
    /// Whether this node's agent is running, and both nodes still reported the address well after the second one got
    /// it.
    fn overlaps(&self, other: &Self) -> bool {
        let end = self.renewed.min(other.renewed);
        let start = self.since.max(other.since);
        self.is_current && start.is_some_and(|start| end.duration_since(start).as_secs() > MAX_OVERLAP_SECONDS)
    }
}

impl ClusterView<'_> {
    /// Returns the holders of each API address, with the latest report first. A dead node's LBNode still lists the
    /// address, so an older report counts only if it overlaps with the latest one.
    pub(crate) fn api_address_holders(&self) -> BTreeMap<IpAddr, Vec<ControlPlaneVipHolder<'_>>> {
        let mut by_address: BTreeMap<IpAddr, Vec<ControlPlaneVipHolder<'_>>> = BTreeMap::new();
        for (node, agent) in &self.agents {
            let Some(status) = agent.status else { continue };
            let (Some(report), Some(renewed)) = (&status.api_address, &status.renewed) else {
                continue;
            };
            for (ip, held) in status.api_addresses() {
                by_address.entry(ip).or_default().push(ControlPlaneVipHolder {
                    node,
                    interface: &report.interface,
                    since: held.since.as_ref().map(|since| since.0),
                    renewed: renewed.0,
                    is_current: agent.liveness == AgentLiveness::Reporting,
                });
            }
        }

        for holders in by_address.values_mut() {
            holders.sort_by_key(|holder| Reverse((holder.is_current, holder.renewed, holder.since)));
            let mut older = holders.split_off(1);
            older.retain(|holder| holders.iter().all(|latest| holder.overlaps(latest)));
            holders.extend(older);
        }
        by_address
    }
}
