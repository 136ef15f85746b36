//! Pools that name no subnet: how the controller uses [`decisions::allocation::subnet_detection`].

use std::collections::BTreeMap;

use crds::servicegroup::Detected;
use decisions::allocation::groups::{GroupKey, GroupValidity};
use decisions::allocation::node_reports::NodeReport;

use super::{Controller, Timer};
use decisions::allocation::subnet_detection::{detect_subnets, next_prefix_expiry};

impl Controller {
    /// Records the subnets of a node, or that its LBNode is gone.
    pub(super) fn note_subnets(&mut self, node: &str, report: Option<&NodeReport>) {
        let vote = report.map(NodeReport::subnets).unwrap_or_default();
        if self.votes.record_report(self.now.uptime, node, vote) {
            self.usage_changed();
        }
    }

    /// The subnets in a group's status, as the API server has them.
    fn stored_subnets(&self, key: &GroupKey) -> Option<&Detected> {
        self.groups.get(key)?.status.as_ref()?.detected.as_ref()
    }

    /// The subnets to write into the status of each group.
    pub(super) fn detect_subnets(&mut self) -> BTreeMap<GroupKey, Detected> {
        let (mut all, nothing) = (BTreeMap::new(), Detected::default());
        for (key, verdict) in &self.verdicts {
            let group = match verdict {
                GroupValidity::Valid(group) if group.needs_detection() => group,
                _ => continue,
            };
            let written = self.statuses.get(key).and_then(|status| status.detected.as_ref());
            let known = written.or_else(|| self.stored_subnets(key)).unwrap_or(&nothing);
            // A part of the LBNodes is no majority.
            let votes = self
                .votes
                .selected_votes(|node| self.nodes.is_synced() && self.agents.is_selected(node, group));
            let detected = detect_subnets(group, known, &votes, self.now.wall_clock);
            if detected.prefix != known.prefix {
                tracing::info!(group = %key.1, old = known.prefix, new = detected.prefix, "IPv6 prefix of the nodes changed");
            }
            if let Some(wait) = next_prefix_expiry(&detected, self.now.wall_clock) {
                self.timers.set_if_earlier(Timer::OldPrefix, self.now.uptime + wait);
            }
            if detected != nothing {
                all.insert(key.clone(), detected);
            }
        }
        all
    }

    /// Why a group's pools of host parts assign nothing. A prefix that is about to be stored is no problem.
    pub(super) fn prefix_problem(&self, key: &GroupKey, detected: Option<&Detected>) -> Option<String> {
        match self.verdicts.get(key)? {
            GroupValidity::Valid(group) if detected == self.stored_subnets(key) => group.prefix_problem(detected),
            _ => None,
        }
    }
}
