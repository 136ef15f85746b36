//! `bgp`: the sessions of the nodes' routing daemons, and the routes that none of them advertises.

use std::fmt::Write as _;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Serialize;

use crate::output::render::{Report, TextColor, TextStyle, TextTable, format_age, join_first, or_dash};
use crate::view::ClusterView;

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionsReport {
    pub(crate) sessions: Vec<SessionRow>,
    pub(crate) without_daemon: Vec<String>,
    /// Nodes whose agents are too old to query the routing daemon without a routed VIP.
    #[serde(skip)]
    unqueried: Vec<String>,
    #[serde(skip)]
    without_neighbors: Vec<String>,
    #[serde(rename = "notAsked", skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed_reads: Vec<String>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SessionRow {
    pub(crate) node: String,
    pub(crate) daemon: String,
    pub(crate) neighbor: String,
    pub(crate) state: String,
    pub(crate) established: bool,
    /// The BFD state: `up`, `down`, `off` or `unknown`.
    bfd: &'static str,
    /// When the session was established.
    #[serde(skip_serializing_if = "Option::is_none")]
    since: Option<Time>,
    #[serde(skip)]
    age: Option<i64>,
    /// Number of prefixes that are sent to the neighbour.
    #[serde(skip_serializing_if = "Option::is_none")]
    prefixes: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_error: Option<String>,
}

/// Lists the BGP sessions of all nodes, or of the nodes whose names begin with `node_prefix`.
pub fn list_sessions(view: &ClusterView<'_>, node_prefix: Option<&str>) -> SessionsReport {
    let mut sessions = Vec::new();
    let mut without_daemon = Vec::new();
    let mut unqueried = Vec::new();
    let mut without_neighbors = Vec::new();
    let prefix = node_prefix.unwrap_or_default();
    for (name, agent) in view.reporting_agents().filter(|(name, _)| name.starts_with(prefix)) {
        let Some(daemon) = agent.routing_daemon() else {
            without_daemon.push(name.to_owned());
            continue;
        };

        if agent.has_unqueried_daemon() {
            unqueried.push(name.to_owned());
        } else if daemon.sessions.is_empty() && daemon.problem.is_none() {
            without_neighbors.push(name.to_owned());
        }

        if let Some(problem) = &daemon.problem {
            sessions.push(SessionRow {
                node: name.to_owned(),
                daemon: daemon.name.clone(),
                neighbor: "–".to_owned(),
                state: problem.clone(),
                bfd: "unknown",
                ..SessionRow::default()
            });
        }

        sessions.extend(daemon.sessions.iter().map(|session| SessionRow {
            node: name.to_owned(),
            daemon: daemon.name.clone(),
            neighbor: session.neighbor.clone(),
            state: session.state.clone(),
            established: session.is_established(),
            bfd: bfd_state(view, name, &session.neighbor),
            since: session.since.clone(),
            age: session.since.as_ref().map(|since| view.seconds_since(since.0)),
            prefixes: session.prefixes,
            last_error: session.last_error.clone(),
        }));
    }

    SessionsReport {
        sessions,
        without_daemon,
        unqueried,
        without_neighbors,
        failed_reads: view.cluster.failed_read_messages(),
    }
}

fn bfd_state(view: &ClusterView<'_>, node: &str, neighbor: &str) -> &'static str {
    let Some(sessions) = view.bfd_sessions(node) else {
        return "unknown";
    };
    match sessions.iter().find(|session| session.neighbor == neighbor) {
        Some(session) if session.up => "up",
        Some(_) => "down",
        None => "off",
    }
}

impl SessionsReport {
    /// Whether all sessions are established.
    pub fn is_healthy(&self) -> bool {
        self.sessions.iter().all(|session| session.established)
    }
}

impl Report for SessionsReport {
    const KIND: &'static str = "Sessions";

    fn to_text(&self, style: TextStyle) -> String {
        let mut table = TextTable::new("NODE, DAEMON, NEIGHBOUR, STATE, BFD, SINCE, PREFIXES, LAST ERROR");

        for session in &self.sessions {
            let cells = [
                session.node.clone(),
                session.daemon.clone(),
                session.neighbor.clone(),
                session.state.clone(),
                session.bfd.to_owned(),
                or_dash(session.age.map(format_age)),
                or_dash(session.prefixes),
                or_dash(session.last_error.as_ref()),
            ];
            table.add_colored_row(cells, (!session.established).then_some(TextColor::Red));
        }

        let mut text = if self.sessions.is_empty() {
            "no agent reports a BGP session\n".to_owned()
        } else {
            table.to_text(style)
        };
        for (heading, nodes) in [
            ("no routing daemon", &self.without_daemon),
            ("no BGP neighbour", &self.without_neighbors),
            ("not checked, because their agents are too old", &self.unqueried),
        ] {
            if !nodes.is_empty() {
                let _ = writeln!(text, "{heading}: {}", join_first(nodes, 8, ", "));
            }
        }
        text
    }

    fn object_names(&self) -> Vec<String> {
        self.sessions
            .iter()
            .map(|row| format!("{} {}", row.node, row.neighbor))
            .collect()
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RoutesReport {
    nodes: Vec<NodeRoutesRow>,
    #[serde(rename = "notAsked", skip_serializing_if = "Vec::is_empty")]
    failed_reads: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeRoutesRow {
    node: String,
    routed: u32,
    /// Without a routing daemon, it is unknown whether the node's routed VIPs are advertised.
    #[serde(skip)]
    has_daemon: bool,
    unadvertised: Vec<UnadvertisedRoute>,
}

#[derive(Debug, Serialize)]
struct UnadvertisedRoute {
    address: String,
    reason: String,
    message: String,
}

/// Lists how many routed addresses each node has, and which of them its routing daemon doesn't advertise.
pub fn list_routes(view: &ClusterView<'_>, node_prefix: Option<&str>) -> RoutesReport {
    let prefix = node_prefix.unwrap_or_default();
    let reports = view.agent_reports().filter(|(name, _)| name.starts_with(prefix));
    let nodes = reports.map(|(name, status)| {
        let unadvertised = status.unadvertised.iter().map(|route| UnadvertisedRoute {
            address: route.ip.clone(),
            reason: route.reason.clone(),
            message: route.message.clone(),
        });
        NodeRoutesRow {
            node: name.to_owned(),
            routed: status.routed,
            has_daemon: status.routing_daemon.is_some(),
            unadvertised: unadvertised.collect(),
        }
    });

    RoutesReport {
        nodes: nodes.collect(),
        failed_reads: view.cluster.failed_read_messages(),
    }
}

impl RoutesReport {
    /// Whether each node advertises all its routed addresses.
    pub fn is_healthy(&self) -> bool {
        self.nodes.iter().all(|node| node.unadvertised.is_empty())
    }
}

impl Report for RoutesReport {
    const KIND: &'static str = "Routes";

    fn to_text(&self, style: TextStyle) -> String {
        let mut table = TextTable::new("NODE, ROUTED, NOT ADVERTISED, WHY");
        for node in &self.nodes {
            let routed = node.routed.to_string();
            if node.unadvertised.is_empty() {
                let is_known = node.has_daemon || node.routed == 0;
                let [count, reason] = if is_known {
                    ["0", ""]
                } else {
                    ["unknown", "no routing daemon"]
                };
                table.add_row([&node.node, &routed, count, reason]);
            }
            for route in &node.unadvertised {
                let cells = [&node.node, &routed, &route.address, &route.message];
                table.add_colored_row(cells, Some(TextColor::Red));
            }
        }
        table.to_text(style)
    }

    fn object_names(&self) -> Vec<String> {
        self.nodes.iter().map(|node| format!("node/{}", node.node)).collect()
    }
}
