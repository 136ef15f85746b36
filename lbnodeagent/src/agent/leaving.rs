//! The end of an agent, or of its work: it withdraws all addresses.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Agent, Effect, Now, Stage};
use crate::vips::kernel::{Applied, Change, Snapshot, difference};

/// How long a node that stops keeps its addresses after it has told the others.
const HANDOVER: Duration = Duration::from_millis(500);

impl Agent {
    /// Withdraws everything, as no LBNodeAgent applies to this node.
    pub(super) fn idle(&mut self, kernel: &Snapshot) {
        let Self { known, agenda, .. } = self;
        self.participation.withdraw(agenda);
        self.vips.withdraw(known, kernel, agenda);
        self.dataplane.clear();
        self.report.forget_routes();
        self.configuration.remove_dummy(agenda);
        known.metrics.local_subnets.set(0);
        self.write_status(kernel, None);
        self.direct_connections(true);
    }

    /// Begins to leave: informs the other nodes, gives them time to take over, and withdraws everything. The agent does nothing else.
    pub fn leave(&mut self, now: Now, has_others: bool) {
        self.known.now = now;
        let agenda = &mut self.agenda;
        agenda.drop_effects();
        self.participation.leave(agenda);
        // The successor informs the neighbours from now on: further announcements of this node would undo it.
        self.vips.announcements().end_local(agenda);
        agenda.act(Effect::Look);
        self.stage = Stage::Leaving { has_others };
    }

    /// Withdraws the addresses that the kernel holds, if that is known.
    ///
    /// Routed addresses go first: the other nodes have them already. This node still forwards packets for them, and the last pause gives
    /// routers the time to send these elsewhere: the node itself may be about to stop.
    pub(super) fn withdraw_all(&mut self, kernel: Option<Snapshot>, has_others: bool) {
        self.stage = Stage::Left;
        let agenda = &mut self.agenda;
        if let Some(kernel) = kernel {
            let dummy = self.configuration.dummy(&kernel).map(|link| link.index);
            let (routed, local): (Vec<Change>, Vec<Change>) = difference(&BTreeSet::new(), &kernel)
                .into_iter()
                .partition(|change| dummy == Some(change.key().0));
            self.vips.announcements().end_routed(agenda);
            let mut routers_follow_in = self.known.settings.routers_follow_in;
            let has_routed = has_others && !routed.is_empty();
            agenda.act(Effect::Apply(routed));
            if has_others && !local.is_empty() {
                agenda.act(Effect::Pause(HANDOVER));
                routers_follow_in = routers_follow_in.saturating_sub(HANDOVER);
            }
            agenda.act(Effect::Apply(local));
            if has_routed {
                agenda.act(Effect::Pause(routers_follow_in));
            }
            self.configuration.remove_dummy(agenda);
        }
        self.report.write_farewell(agenda);
    }
}

/// Logs that this node has withdrawn addresses as it leaves.
pub(super) fn log(applied: &[Applied]) {
    let failed = applied.iter().filter(|step| step.result.is_err()).count();
    if !applied.is_empty() {
        tracing::info!(
            addresses = applied.len(),
            failed,
            cause = "stopping",
            "addresses were withdrawn"
        );
    }
}
