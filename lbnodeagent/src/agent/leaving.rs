//! The end of an agent, or of its work: it withdraws its addresses. Those that no other node takes over stay for the next agent.

use std::collections::BTreeSet;
use std::time::Duration;

use crds::lbnodeagent::LocalConfig;
use decisions::placement::config::NodeConfig;

use super::{Agent, Effect, Host, Job};
use crate::vips::kernel::{Address, Change, Lifetime, Snapshot, VipAddress, difference};

/// How long a node that stops keeps its addresses after it has told the others.
const HANDOVER: Duration = Duration::from_millis(500);
/// Lifetime of the addresses that stay for the next agent. None may come, as when the DaemonSet stops selecting the node.
const KEPT_LIFETIME: Lifetime = Lifetime::Seconds(15 * 60);

impl Agent {
    /// Withdraws everything, as no LBNodeAgent applies to this node.
    pub(super) async fn idle(&mut self, host: &mut impl Host, kernel: &Snapshot) {
        self.participation.withdraw(&mut self.agenda);
        self.vips.withdraw(&self.known, &mut self.agenda);
        self.remove(host, difference(&BTreeSet::new(), kernel), "no LBNodeAgent applies")
            .await;
        self.forwarding.clear();
        self.ports.clear();
        self.report.forget_routes();
        self.configuration.remove_dummy(&mut self.agenda);
        self.known.metrics.local_subnets.set(0);
        self.write_status(kernel, None);
    }

    /// Leaves: informs the other nodes, gives them time to take over, and withdraws its addresses. No turn may follow.
    pub async fn leave(&mut self, host: &mut impl Host, has_others: bool) {
        self.participation.leave(&mut self.agenda);
        // The successor informs the neighbours from now on: further announcements of this node would undo it.
        self.vips.announcements().end_local(&mut self.agenda);
        self.flush(host).await;
        match host.look().await {
            Ok(kernel) => self.hand_over(host, &kernel, has_others).await,
            Err(error) => tracing::warn!(%error, "some addresses may still be on this node"),
        }
        self.release_port_filter(host).await;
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
        let (routed, local): (Vec<Address>, Vec<Address>) =
            kernel.ours().partition(|address| dummy == Some(address.link));
        let mut routers_follow_in = self.known.settings.routers_follow_in;

        let kept_routed = self.release(host, kernel, &routed, has_others).await;
        if has_others && !local.is_empty() {
            self.agenda.act(Effect::Pause(HANDOVER));
            routers_follow_in = routers_follow_in.saturating_sub(HANDOVER);
        }
        self.release(host, kernel, &local, has_others).await;

        if has_others && kept_routed < routed.len() {
            self.agenda.act(Effect::Pause(routers_follow_in));
        }
        if kept_routed == 0 {
            self.configuration.remove_dummy(&mut self.agenda);
        }
    }

    /// Removes addresses, except those that only the next agent of this node can announce. Returns how many stay.
    async fn release(&mut self, host: &mut impl Host, kernel: &Snapshot, held: &[Address], has_others: bool) -> usize {
        // Other agents may have begun to stop during the pause.
        self.flush(host).await;
        self.known.facts = host.facts();
        let mut kept = self.without_successor(kernel, held, has_others);
        if !kept.is_empty() && !host.expects_restart().await {
            kept.clear();
        }

        if !kept.is_empty() {
            tracing::info!(
                addresses = kept.len(),
                "addresses stay for the next agent: no other node takes them over"
            );
            let expire = |address| VipAddress {
                valid: KEPT_LIFETIME,
                ..VipAddress::held(address)
            };
            host.apply(kept.iter().map(expire).map(Change::Refresh).collect()).await;
        }
        let kept: BTreeSet<&Address> = kept.iter().collect();
        let removals = held.iter().filter(|address| !kept.contains(address));
        let removals = removals.map(
            |&Address {
                 link, ip, prefix_len, ..
             }| Change::Remove { link, ip, prefix_len },
        );
        self.remove(host, removals.collect(), "stopping").await;
        kept.len()
    }

    /// The addresses among `held` that no other node takes over.
    fn without_successor(&mut self, kernel: &Snapshot, held: &[Address], has_others: bool) -> Vec<Address> {
        // An agent that stops before its first election has the addresses that the agent before it left.
        if !self.known.cluster.is_ready() {
            return if has_others { Vec::new() } else { held.to_vec() };
        }
        let config = self.basis.as_ref().map(|basis| basis.config.clone());
        let Some(config) = config.or_else(|| NodeConfig::read(&LocalConfig::default()).ok()) else {
            return Vec::new();
        };

        let others = self.liveness.others(&self.known, false);
        self.vips
            .without_successor(&self.known, (kernel, &config), &others, held)
    }

    /// Removes the port filter, because the next agent may be of a version that does not maintain it. If addresses stay on this node, it
    /// is renewed instead, and lasts as long as they do.
    async fn release_port_filter(&mut self, host: &mut impl Host) {
        if self.ports.fingerprint().is_none() {
            return;
        }
        if host.look().await.is_ok_and(|kernel| kernel.ours().next().is_none()) {
            self.ports.clear();
        } else {
            self.ports.renew();
        }
        self.filter_ports(host).await;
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
