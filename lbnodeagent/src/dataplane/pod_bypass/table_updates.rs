//! Writes the bypass table, and removes the connections that it makes obsolete.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::Family;

use super::{BypassedPorts, DeadPodsGetter, VipPort, VipPortPod, conntrack, nft, select_pods};
use crate::dataplane::kube_proxy::masquerade_mark;

/// A change of the kernel's table.
#[derive(Debug)]
pub struct BypassTableUpdate {
    pub(crate) bypassed: Arc<BypassedPorts>,
    /// The ports that the kernel has, if they are known.
    pub(crate) previous: Option<Arc<BypassedPorts>>,
}

impl BypassTableUpdate {
    /// Programs the kernel, and removes connections to Pods that have just died, or whose connections are reset from
    /// now on. Returns the families that have a table.
    pub fn apply(self, timeout: Duration) -> io::Result<BTreeSet<Family>> {
        let started_at = Instant::now();
        let bypassed = &self.bypassed;
        let previous = self.previous.as_ref();
        let families = BTreeSet::from_iter(nft::replace_tables(bypassed, masquerade_mark, timeout)?);

        if previous.is_some_and(|previous| dead_pods_by_port(previous).eq(dead_pods_by_port(bypassed))) {
            return Ok(families);
        }
        if families.is_empty() && !bypassed.is_empty() {
            tracing::info!("dead Pods are not bypassed: this node has no kube-proxy in mode nftables or iptables");
            return Ok(families);
        }

        let newly_dead = self.added_pods(&families, |pods| &pods.dead);
        let newly_resetting = self.added_pods(&families, |pods| &pods.resetting);
        // The table is useful without this.
        let forgotten = conntrack::delete_connections(&newly_dead, &newly_resetting)
            .inspect_err(|error| tracing::warn!(%error, "cannot remove the connections to dead Pods"))
            .unwrap_or_default();

        let dead: usize = bypassed.values().map(|pods| pods.dead.len()).sum();
        let gone: usize = bypassed.values().map(|pods| pods.resetting.len()).sum();
        let ports = bypassed.len();
        let took = started_at.elapsed();
        tracing::info!(ports, dead, gone, forgotten, ?took, "new connections bypass dead Pods");
        Ok(families)
    }

    /// The selected Pods of these families that the previous table did not have.
    fn added_pods(&self, families: &BTreeSet<Family>, select: DeadPodsGetter) -> BTreeSet<VipPortPod> {
        let previous: BTreeSet<_> = self
            .previous
            .iter()
            .flat_map(|ports| select_pods(ports, select))
            .collect();
        select_pods(&self.bypassed, select)
            .filter(|(port, _)| families.contains(&Family::of(port.vip)))
            .filter(|target| !previous.contains(target))
            .collect()
    }
}

/// The ports, each with its dead Pods and the Pods whose connections are reset.
fn dead_pods_by_port(bypassed: &BypassedPorts) -> impl Iterator<Item = (&VipPort, &[IpAddr], &[IpAddr])> {
    bypassed
        .iter()
        .map(|(port, pods)| (port, &pods.dead[..], &pods.resetting[..]))
}
