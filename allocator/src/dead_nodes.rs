//! Finds the nodes that a majority of agents report as dead, so that their Pods can be marked as not ready.
//!
//! Each agent decides for itself which nodes are dead, and bypasses their Pods in its own kernel. Marking the Pods
//! affects the whole cluster, so it requires more than half of all agents, counting those on dead nodes. In a network
//! partition, the smaller side therefore can't mark anything, and in a two-node cluster, neither node can mark the
//! other.
//!
//! A node's Pods are only marked once per failure. If its kubelet is alive after all, it marks them as ready again
//! within ten seconds, and they stay ready.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use daemon::{ApiError, WriteLimiter, WriteReadiness};
use decisions::Uptime;
use decisions::diagnosis::nodes::REPORT_TTL;

#[derive(Debug, Default)]
struct DeadPeersReport {
    dead: BTreeSet<String>,
    received_at: Uptime,
}

/// A node that a majority of agents report as dead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadNode {
    pub node: String,
    /// The number of agents that report the node as dead.
    pub votes: usize,
    /// The total number of agents.
    pub agents: usize,
}

/// Collects the agents' reports about dead nodes, and decides when to mark their Pods.
#[derive(Debug, Default)]
pub struct DeadNodeTracker {
    reports: BTreeMap<String, DeadPeersReport>,
    /// The dead nodes whose Pods have been marked or are being marked.
    marked: BTreeSet<String>,
    limiter: WriteLimiter<String>,
}

impl DeadNodeTracker {
    /// Records the nodes that the agent on `node` reports as dead. An agent can't vote against its own node.
    pub fn record_report(&mut self, now: Uptime, node: &str, dead: impl IntoIterator<Item = String>) {
        let dead = dead.into_iter().filter(|name| name != node).collect();
        self.reports
            .insert(node.to_owned(), DeadPeersReport { dead, received_at: now });
    }

    pub fn remove_agent(&mut self, node: &str) {
        self.reports.remove(node);
    }

    /// Returns the nodes whose Pods should be marked now, and how soon to call this again. A node is only returned
    /// once, unless a failure is passed to [`DeadNodeTracker::finish_marking`]. `is_node` must check that a Node
    /// exists, because an agent can report any name.
    pub fn nodes_to_mark(&mut self, now: Uptime, is_node: impl Fn(&str) -> bool) -> (Vec<DeadNode>, Option<Duration>) {
        let mut tally: BTreeMap<&String, usize> = BTreeMap::new();
        let is_current = |report: &&DeadPeersReport| report.received_at + REPORT_TTL > now;
        for node in self.reports.values().filter(is_current).flat_map(|report| &report.dead) {
            *tally.entry(node).or_default() += 1;
        }

        let agents = self.reports.len();
        tally.retain(|node, votes| 2 * *votes > agents && is_node(node));
        self.marked.retain(|node| tally.contains_key(node));
        tally.retain(|node, _| !self.marked.contains(*node));

        let mut dead_nodes = Vec::new();
        let mut delays = Vec::new();
        for (node, votes) in tally {
            match self.limiter.readiness(node, now) {
                WriteReadiness::Ready => {
                    self.limiter.begin(node.clone());
                    self.marked.insert(node.clone());
                    let node = node.clone();
                    dead_nodes.push(DeadNode { node, votes, agents });
                }
                WriteReadiness::After(delay) => delays.push(delay),
                WriteReadiness::Busy => {}
            }
        }
        (dead_nodes, delays.into_iter().min())
    }

    /// Records the result of marking a node's Pods. A failure is retried with backoff. Returns whether the failure
    /// should be logged.
    pub fn finish_marking(&mut self, now: Uptime, node: &String, failure: Option<&ApiError>) -> bool {
        if failure.is_some() {
            self.marked.remove(node);
        }
        self.limiter.finish(node, failure, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secs(seconds: u64) -> Uptime {
        Uptime::from_secs(seconds)
    }

    const NANOSECOND: Duration = Duration::from_nanos(1);

    fn forbidden_error() -> ApiError {
        ApiError::Rejected {
            code: 403,
            message: "pods is forbidden".into(),
            retry_after: None,
        }
    }

    fn finish_marking_z(tracker: &mut DeadNodeTracker, now: Uptime, failure: Option<&ApiError>) -> bool {
        tracker.finish_marking(now, &"z".to_owned(), failure)
    }

    fn report_dead(tracker: &mut DeadNodeTracker, now: Uptime, reporters: &[&str], dead: &[&str]) {
        for reporter in reporters {
            tracker.record_report(now, reporter, dead.iter().map(|name| (*name).to_owned()));
        }
    }

    fn nodes_to_mark(tracker: &mut DeadNodeTracker, now: Uptime) -> (Vec<DeadNode>, Option<Duration>) {
        tracker.nodes_to_mark(now, |node| node != "nobody")
    }

    fn node_names(polled: &(Vec<DeadNode>, Option<Duration>)) -> Vec<&str> {
        polled.0.iter().map(|dead_node| dead_node.node.as_str()).collect()
    }

    #[test]
    fn dead_node_needs_majority_of_agents() {
        for (agents, reporters, is_dead) in [
            (&["a", "z"][..], &["a"][..], false),
            (&["a", "b", "z"], &["a"], false),
            (&["a", "b", "z"], &["a", "b"], true),
            (&["a", "b", "c", "z"], &["a", "b"], false),
            (&["a", "b", "c", "z"], &["a", "b", "c"], true),
            // A node's report about itself is ignored.
            (&["a", "b", "z"], &["a", "z"], false),
            // A node without an agent can be dead as well.
            (&["a", "b", "c"], &["a", "b"], true),
        ] {
            let mut tracker = DeadNodeTracker::default();
            report_dead(&mut tracker, secs(0), agents, &[]);
            report_dead(&mut tracker, secs(1), reporters, &["nobody", "z"]);

            assert_eq!(
                node_names(&nodes_to_mark(&mut tracker, secs(1))) == ["z"],
                is_dead,
                "{agents:?} {reporters:?}"
            );
        }
    }

    #[test]
    fn node_is_marked_once_per_failure() {
        let mut tracker = DeadNodeTracker::default();
        report_dead(&mut tracker, secs(0), &["a", "b", "z"], &[]);
        assert_eq!(nodes_to_mark(&mut tracker, secs(0)), (Vec::new(), None));

        report_dead(&mut tracker, secs(1), &["a", "b"], &["z"]);
        let dead_node = DeadNode {
            node: "z".to_owned(),
            votes: 2,
            agents: 3,
        };
        assert_eq!(nodes_to_mark(&mut tracker, secs(1)), (vec![dead_node], None));
        assert_eq!(nodes_to_mark(&mut tracker, secs(1)), (Vec::new(), None), "under way");

        finish_marking_z(&mut tracker, secs(2), None);
        assert_eq!(
            nodes_to_mark(&mut tracker, secs(60)),
            (Vec::new(), None),
            "a kubelet is not contradicted"
        );

        report_dead(&mut tracker, secs(61), &["a"], &[]);
        assert_eq!(nodes_to_mark(&mut tracker, secs(61)), (Vec::new(), None), "it lives");
        report_dead(&mut tracker, secs(62), &["a"], &["z"]);
        assert_eq!(node_names(&nodes_to_mark(&mut tracker, secs(62))), ["z"]);
    }

    #[test]
    fn failed_marking_retries_while_node_is_dead() {
        let mut tracker = DeadNodeTracker::default();
        report_dead(&mut tracker, secs(0), &["a", "b"], &["z"]);
        tracker.record_report(secs(0), "z", []);
        assert_eq!(node_names(&nodes_to_mark(&mut tracker, secs(0))), ["z"]);

        let (mut now, mut attempts, mut log_lines) = (secs(1), 1, 0);
        while now < secs(120) {
            log_lines += usize::from(finish_marking_z(&mut tracker, now, Some(&forbidden_error())));
            let (dead_nodes, wait) = nodes_to_mark(&mut tracker, now);
            assert_eq!(dead_nodes, Vec::new());
            let wait = wait.expect("it is looked again");
            assert_eq!(
                node_names(&nodes_to_mark(&mut tracker, (now + wait).saturating_sub(NANOSECOND))),
                Vec::<&str>::new()
            );

            now += wait;
            // Agents renew their reports every minute.
            report_dead(&mut tracker, now, &["a", "b"], &["z"]);
            assert_eq!(node_names(&nodes_to_mark(&mut tracker, now)), ["z"]);
            attempts += 1;
        }

        assert!(attempts < 15, "{attempts} in two minutes");
        assert_eq!(log_lines, 1, "in the log");

        report_dead(&mut tracker, now, &["a", "b"], &[]);
        assert_eq!(nodes_to_mark(&mut tracker, now), (Vec::new(), None));
        finish_marking_z(&mut tracker, now, Some(&forbidden_error()));
        assert_eq!(
            nodes_to_mark(&mut tracker, now + Duration::from_mins(1)),
            (Vec::new(), None),
            "it came back meanwhile"
        );
    }

    #[test]
    fn failure_during_marking_is_marked_again() {
        let mut tracker = DeadNodeTracker::default();
        report_dead(&mut tracker, secs(0), &["a", "b"], &["z"]);
        assert_eq!(node_names(&nodes_to_mark(&mut tracker, secs(0))), ["z"]);

        report_dead(&mut tracker, secs(1), &["a", "b"], &[]);
        assert_eq!(nodes_to_mark(&mut tracker, secs(1)), (Vec::new(), None));
        report_dead(&mut tracker, secs(2), &["a", "b"], &["z"]);
        assert_eq!(nodes_to_mark(&mut tracker, secs(2)), (Vec::new(), None), "under way");

        finish_marking_z(&mut tracker, secs(3), None);
        assert_eq!(node_names(&nodes_to_mark(&mut tracker, secs(3))), ["z"]);
    }

    #[test]
    fn report_of_silent_agent_expires() {
        let mut tracker = DeadNodeTracker::default();
        report_dead(&mut tracker, secs(0), &["a", "b", "z"], &[]);
        report_dead(&mut tracker, secs(1), &["a", "b"], &["z"]);
        assert_eq!(
            node_names(&nodes_to_mark(&mut tracker, secs(1) + REPORT_TTL)),
            Vec::<&str>::new()
        );

        // Once an agent's Node is deleted, it no longer counts towards the total.
        report_dead(&mut tracker, secs(200), &["a"], &["z"]);
        assert_eq!(node_names(&nodes_to_mark(&mut tracker, secs(200))), Vec::<&str>::new());
        tracker.remove_agent("b");
        tracker.remove_agent("z");
        assert_eq!(node_names(&nodes_to_mark(&mut tracker, secs(200))), ["z"]);
    }
}
