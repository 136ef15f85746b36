//! Faults that show in a node's LBNode.

use std::time::Duration;

use crds::lbnode::{BgpSession, DsrStatus, LBNodeStatus, RENEW_SECONDS, RoutingDaemon};
use crds::list::join_first;

/// A running agent renews its LBNode well within this time.
pub const RENEWAL_TIMEOUT: Duration = Duration::from_secs(RENEW_SECONDS * 3 / 2);
/// The allocator still acts on a node's subnets and dead peers until its agent has missed two renewals.
pub const REPORT_TTL: Duration = Duration::from_secs(RENEW_SECONDS * 5 / 2);

pub const AGENT_DOWN_MESSAGE: &str = "the agent is down or cannot reach the API server";
pub const DOWN_SESSION_ADVICE: &str = "Check the neighbour, the link to it, and the settings of both sides";

const MAX_LISTED_NODES: usize = 4;
const MAX_LISTED_SESSIONS: usize = 8;
/// How the agents' messages about direct server return (DSR) begin.
const DSR_MESSAGE_PREFIX: &str = "forwarding is ";

/// Whether an agent whose last report is this old is down.
pub fn has_missed_renewal(report_age: Duration) -> bool {
    report_age >= RENEWAL_TIMEOUT
}

/// Whether an LBNode shows that its agent is down. The allocator can detect that before a renewal is missed, and then
/// marks the LBNode (see `AgentPresence`).
pub fn is_agent_down(status: &LBNodeStatus, report_age: Duration) -> bool {
    status.is_marked_down() || has_missed_renewal(report_age)
}

/// Whether an agent that has this many gossip members, including itself, is cut off from some of the running agents.
pub fn is_partitioned(members: u32, running_agents: usize) -> bool {
    usize::try_from(members).is_ok_and(|members| members < running_agents)
}

/// Describes partitioned nodes that all have this many gossip members. The message begins with their names.
pub fn partition_message(nodes: &[&str], members: u32) -> String {
    let (verb, reflexive) = match nodes {
        [_] => ("receives", "itself"),
        _ => ("receive", "themselves"),
    };
    let peers = match members {
        0 | 1 => "no other agent, although others are running".to_owned(),
        _ => format!("only {members} agents including {reflexive}, although more are running"),
    };
    format!(
        "{} {verb} gossip from {peers}. So a VIP may be on two nodes. Open TCP and UDP port 7934 and UDP port 7935 \
         between the nodes, in firewalls and host network policies, and check that all agents use the same key, which \
         is in the Secret purelb-memberlist",
        join_first(nodes, MAX_LISTED_NODES, ", ")
    )
}

/// Returns a message if the routing daemon doesn't answer its agent.
pub fn silent_daemon_message(daemon: &RoutingDaemon) -> Option<String> {
    let (name, problem) = (&daemon.name, daemon.problem.as_ref()?);
    Some(format!(
        "{name} does not answer the agent, so it is unknown whether routers learn this node's VIPs: {problem}. Check \
         that it is running and that its socket is where lbnodeagent.routingDaemon says"
    ))
}

/// The BGP sessions that aren't established.
pub fn down_sessions(daemon: &RoutingDaemon) -> impl Iterator<Item = &BgpSession> {
    daemon.sessions.iter().filter(|session| !session.is_established())
}

/// Describes some of a daemon's [`down_sessions`].
pub fn down_sessions_message(daemon: &RoutingDaemon, sessions: &[&BgpSession]) -> String {
    let (noun, verb, routers) = match sessions {
        [_] => ("session", "is", "that router does"),
        _ => ("sessions", "are", "those routers do"),
    };
    let neighbors = sessions.iter().map(|it| format!("{} ({})", it.neighbor, it.state));
    format!(
        "{}'s BGP {noun} with {} {verb} not established, so {routers} not learn this node's VIPs",
        daemon.name,
        join_first(neighbors, MAX_LISTED_SESSIONS, ", ")
    )
}

/// A node's message about DSR, such as `DSR is off: CAUSE`. [`DsrStatus::is_fault`] says whether it reports a fault.
pub fn describe_dsr(status: &DsrStatus) -> String {
    status.message.replacen(DSR_MESSAGE_PREFIX, "DSR is ", 1)
}

/// Like [`describe_dsr`], without the subject: `off: CAUSE`.
pub fn describe_dsr_state(status: &DsrStatus) -> &str {
    status.message.trim_start_matches(DSR_MESSAGE_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_message_agrees_with_the_number_of_nodes() {
        for (nodes, members, expected) in [
            (
                &["a"][..],
                1,
                "a receives gossip from no other agent, although others are running.",
            ),
            (
                &["a", "b"],
                2,
                "a, b receive gossip from only 2 agents including themselves, although more are running.",
            ),
        ] {
            let message = partition_message(nodes, members);
            assert!(message.starts_with(expected), "{message}");
        }
    }
}
