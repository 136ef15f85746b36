//! Writes the bypass table, and deletes the conntrack entries that still lead to dead Pods.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crds::Family;

use super::{BypassedPorts, DeadPodsGetter, VipPort, VipPortPod, conntrack, nft, select_pods};
use crate::kube_proxy::masquerade_mark;

/// New content for the bypass table.
#[derive(Debug)]
pub struct BypassTableUpdate {
    pub bypassed: Arc<BypassedPorts>,
    /// The table's current content in the kernel, if it is known.
    pub previous: Option<Arc<BypassedPorts>>,
}

impl BypassTableUpdate {
    /// Writes the table, then deletes the conntrack entries for Pods that are new in the `dead` or `resetting` lists.
    /// Returns the IP families that have a table.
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
        // A failure is only logged, because the table still protects new connections.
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

    /// Returns the Pods that this update adds, limited to `families`. `select` chooses between the `dead` and
    /// `resetting` lists.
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

/// Lists each port with its `dead` and `resetting` Pods.
fn dead_pods_by_port(bypassed: &BypassedPorts) -> impl Iterator<Item = (&VipPort, &[IpAddr], &[IpAddr])> {
    bypassed
        .iter()
        .map(|(port, pods)| (port, &pods.dead[..], &pods.resetting[..]))
}
