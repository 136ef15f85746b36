//! The end of an agent, or of its work: it withdraws all addresses.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Agent, Effect, Host, Job};
use crate::vips::kernel::{Change, Snapshot, difference};

/// How long a node that stops keeps its addresses after it has told the others.
const HANDOVER: Duration = Duration::from_millis(500);

impl Agent {
    /// Withdraws everything, as no LBNodeAgent applies to this node.
    pub(super) async fn idle(&mut self, host: &mut impl Host, kernel: &Snapshot) {
        self.participation.withdraw(&mut self.agenda);
        self.vips.withdraw(&self.known, &mut self.agenda);
        self.remove(host, difference(&BTreeSet::new(), kernel), "no LBNodeAgent applies")
            .await;
        self.dataplane.clear();
        self.ports.clear();
        self.report.forget_routes();
        self.configuration.remove_dummy(&mut self.agenda);
        self.known.metrics.local_subnets.set(0);
        self.write_status(kernel, None);
    }

    /// Leaves: informs the other nodes, gives them time to take over, and withdraws everything. No turn may follow.
    pub async fn leave(&mut self, host: &mut impl Host, has_others: bool) {
        self.participation.leave(&mut self.agenda);
        // The successor informs the neighbours from now on: further announcements of this node would undo it.
        self.vips.announcements().end_local(&mut self.agenda);
        self.flush(host).await;
        match host.look().await {
            Ok(kernel) => self.hand_over(host, &kernel, has_others).await,
            Err(error) => tracing::warn!(%error, "some addresses may still be on this node"),
        }
        self.remove_port_filter(host).await;
        if let Some(status) = self.report.farewell() {
            self.agenda.act(Effect::Start(Job::write(&self.known, status)));
        }
        self.flush(host).await;
    }

    /// Withdraws the addresses that the kernel holds.
    ///
    /// Routed addresses go first: the other nodes have them already. This node still forwards packets for them, and the last pause gives
    /// routers the time to send these elsewhere: the node itself may be about to stop.
    async fn hand_over(&mut self, host: &mut impl Host, kernel: &Snapshot, has_others: bool) {
        let dummy = self.configuration.dummy(kernel).map(|link| link.index);
        let (routed, local): (Vec<Change>, Vec<Change>) = difference(&BTreeSet::new(), kernel)
            .into_iter()
            .partition(|change| dummy == Some(change.key().0));
        let mut routers_follow_in = self.known.settings.routers_follow_in;
        let has_routed = has_others && !routed.is_empty();
        self.remove(host, routed, "stopping").await;
        if has_others && !local.is_empty() {
            self.agenda.act(Effect::Pause(HANDOVER));
            routers_follow_in = routers_follow_in.saturating_sub(HANDOVER);
        }
        self.remove(host, local, "stopping").await;
        if has_routed {
            self.agenda.act(Effect::Pause(routers_follow_in));
        }
        self.configuration.remove_dummy(&mut self.agenda);
    }

    /// Removes the port filter, unless addresses stay on this node. The next agent may be of a version that does not maintain it.
    async fn remove_port_filter(&mut self, host: &mut impl Host) {
        if self.ports.fingerprint().is_some() && host.look().await.is_ok_and(|kernel| kernel.ours().next().is_none()) {
            self.ports.clear();
            self.filter_ports(host).await;
        }
    }

    /// Removes addresses, after the effects so far.
    async fn remove(&mut self, host: &mut impl Host, changes: Vec<Change>, cause: &str) {
        self.flush(host).await;
        if !changes.is_empty() {
            let applied = host.apply(changes).await;
            let failed = applied.iter().filter(|step| step.result.is_err()).count();
            tracing::info!(addresses = applied.len(), failed, cause, "addresses were withdrawn");
        }
    }
}
