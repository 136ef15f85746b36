//! `bgp`: the sessions of the nodes' routing daemons, and the routes that none of them advertises.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::Serialize;

use crate::render::{Report, TextColor, TextStyle, TextTable, format_age, or_dash};
use crate::view::{AgentLiveness, ClusterView, NodeAgent};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionsReport {
    #[serde(rename = "sessions")]
    pub(crate) all: Vec<SessionRow>,
    pub(crate) without_daemon: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) not_asked: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct SessionRow {
    pub(crate) node: String,
    pub(crate) daemon: String,
    pub(crate) neighbor: String,
    pub(crate) state: String,
    pub(crate) established: bool,
    /// Since when it is established.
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

/// The reporting agents, optionally only those whose node names begin with `node_prefix`.
fn reporting_agents<'v, 'c>(
    view: &'v ClusterView<'c>,
    node_prefix: Option<&str>,
) -> impl Iterator<Item = (&'v String, &'v NodeAgent<'c>)> {
    let is_selected = move |name: &String| node_prefix.is_none_or(|node_prefix| name.starts_with(node_prefix));
    let agents = view.agents.iter();
    agents.filter(move |(name, agent)| agent.liveness == AgentLiveness::Reporting && is_selected(name))
}

/// The sessions of all nodes, or of those whose names begin with `node_prefix`.
pub fn list_sessions(view: &ClusterView<'_>, node_prefix: Option<&str>) -> SessionsReport {
    let (mut sessions, mut without_daemon) = (Vec::new(), Vec::new());
    for (name, agent) in reporting_agents(view, node_prefix) {
        let Some(daemon) = agent.status.and_then(|status| status.routing_daemon.as_ref()) else {
            without_daemon.push(name.clone());
            continue;
        };

        if let Some(problem) = &daemon.problem {
            sessions.push(SessionRow {
                node: name.clone(),
                daemon: daemon.name.clone(),
                neighbor: "–".to_owned(),
                state: problem.clone(),
                established: false,
                since: None,
                age: None,
                prefixes: None,
                last_error: None,
            });
        }

        sessions.extend(daemon.sessions.iter().map(|session| SessionRow {
            node: name.clone(),
            daemon: daemon.name.clone(),
            neighbor: session.neighbor.clone(),
            state: session.state.clone(),
            established: session.state == "Established",
            since: session.since.clone(),
            age: session.since.as_ref().map(|since| view.seconds_since(since.0)),
            prefixes: session.prefixes,
            last_error: session.last_error.clone(),
        }));
    }

    SessionsReport {
        all: sessions,
        without_daemon,
        not_asked: super::check::failed_read_messages(view.cluster),
    }
}

impl SessionsReport {
    /// Whether all are established.
    pub fn is_healthy(&self) -> bool {
        self.all.iter().all(|session| session.established)
    }
}

impl Report for SessionsReport {
    const KIND: &'static str = "Sessions";

    fn to_text(&self, style: TextStyle) -> String {
        let mut table = TextTable::new(&[
            "NODE",
            "DAEMON",
            "NEIGHBOUR",
            "STATE",
            "SINCE",
            "PREFIXES",
            "LAST ERROR",
        ]);

        for session in &self.all {
            let cells = [
                session.node.clone(),
                session.daemon.clone(),
                session.neighbor.clone(),
                session.state.clone(),
                or_dash(session.age.map(format_age)),
                or_dash(session.prefixes.map(|prefixes| prefixes.to_string())),
                or_dash(session.last_error.clone()),
            ];
            table.add_colored_row(cells, (!session.established).then_some(TextColor::Red));
        }

        let mut text = if table.is_empty() {
            "no agent finds a routing daemon\n".to_owned()
        } else {
            table.to_text(style)
        };
        if !self.without_daemon.is_empty() && !table.is_empty() {
            text.push_str("no routing daemon: ");
            text.push_str(&crate::render::join_first(&self.without_daemon, 8, ", "));
            text.push('\n');
        }
        text
    }

    fn object_names(&self) -> Vec<String> {
        self.all
            .iter()
            .map(|session| format!("{} {}", session.node, session.neighbor))
            .collect()
    }
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct RoutesReport {
    nodes: Vec<NodeRoutes>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    not_asked: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct NodeRoutes {
    node: String,
    routed: u32,
    unadvertised: Vec<UnadvertisedRoute>,
}

#[derive(Debug, Serialize)]
struct UnadvertisedRoute {
    address: String,
    reason: String,
    message: String,
}

/// How many routed addresses each node has, and those that its daemon advertises no route to.
pub fn list_routes(view: &ClusterView<'_>, node_prefix: Option<&str>) -> RoutesReport {
    let nodes = reporting_agents(view, node_prefix).filter_map(|(name, agent)| {
        let status = agent.status?;
        let unadvertised = status.unadvertised.iter().map(|route| UnadvertisedRoute {
            address: route.ip.clone(),
            reason: route.reason.clone(),
            message: route.message.clone(),
        });
        Some(NodeRoutes {
            node: name.clone(),
            routed: status.routed,
            unadvertised: unadvertised.collect(),
        })
    });

    RoutesReport {
        nodes: nodes.collect(),
        not_asked: super::check::failed_read_messages(view.cluster),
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
        let mut table = TextTable::new(&["NODE", "ROUTED", "NOT ADVERTISED", "WHY"]);
        for node in &self.nodes {
            if node.unadvertised.is_empty() {
                table.add_row([
                    node.node.clone(),
                    node.routed.to_string(),
                    "0".to_owned(),
                    String::new(),
                ]);
            }

            for route in &node.unadvertised {
                let cells = [
                    node.node.clone(),
                    node.routed.to_string(),
                    route.address.clone(),
                    route.message.clone(),
                ];
                table.add_colored_row(cells, Some(TextColor::Red));
            }
        }
        table.to_text(style)
    }

    fn object_names(&self) -> Vec<String> {
        self.nodes.iter().map(|node| format!("node/{}", node.node)).collect()
    }
}
