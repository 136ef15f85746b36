//! `nodes`: what each node announces and can announce, and which nodes would take over its addresses.

use std::collections::BTreeMap;
use std::net::IpAddr;

use anyhow::{Result, bail, ensure};
use crds::state::AgentState;
use kube::ResourceExt;
use serde::{Serialize, Serializer};
use serde_with::skip_serializing_none;

use crate::output::render::{
    Report, TextColor, TextStyle, TextTable, add_line, format_age, join_all, join_first, or_dash, text_if,
};
use crate::view::{AgentLiveness, AgentView, ClusterView, ElectionResult};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct NodesReport {
    nodes: Vec<NodeRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) drain: Option<DrainSimulation>,
    #[serde(rename = "notAsked", skip_serializing_if = "Vec::is_empty")]
    pub(crate) failed_reads: Vec<String>,
}

#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
#[expect(clippy::struct_excessive_bools, reason = "keys of the JSON output")]
pub struct NodeRow {
    pub(crate) name: String,
    pub(crate) ready: bool,
    /// Whether the other nodes can't reach this node. If so, its last report and `ready` may be minutes out of date.
    pub(crate) unreachable: bool,
    pub(crate) agent: AgentColumn,
    pub(crate) version: String,
    pub(crate) members: u32,
    pub(crate) configuration: Option<String>,
    pub(crate) excluded: bool,
    pub(crate) interfaces: BTreeMap<String, Vec<String>>,
    /// Interfaces on which the agent announces nothing, with the reasons, if it reports them.
    #[serde(rename = "leftOut", skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) unused_interfaces: BTreeMap<String, String>,
    /// The agent's start time, if the agent reports it.
    pub(crate) started: Option<String>,
    /// The state of each peer that the agent probes continuously.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) watches: BTreeMap<String, String>,
    pub(crate) owns: u32,
    pub(crate) routes: u32,
    pub(crate) standby_of: usize,
    pub(crate) routing_daemon: Option<String>,
    pub(crate) sessions: usize,
    pub(crate) sessions_established: usize,
    pub(crate) problem: Option<String>,
    #[serde(rename = "well")]
    pub(crate) is_healthy: bool,
}

/// The state of a node's agent in a [`NodeRow`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum AgentColumn {
    Running,
    /// The agent is down. Has the age of its last report in seconds, if the row shows it.
    Silent(Option<i64>),
    Stopped,
    #[default]
    Missing,
}

impl AgentColumn {
    pub(crate) const fn without_age(self) -> Self {
        match self {
            Self::Silent(_) => Self::Silent(None),
            other => other,
        }
    }

    fn text(self) -> String {
        match self {
            Self::Running => "running".to_owned(),
            Self::Silent(Some(seconds)) => format!("silent {}", format_age(seconds)),
            Self::Silent(None) => "silent".to_owned(),
            Self::Stopped => "stopped".to_owned(),
            Self::Missing => "missing".to_owned(),
        }
    }
}

/// JSON has the table's text, except that a running agent is `speaking`. Scripts depend on that value.
impl Serialize for AgentColumn {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Running => serializer.serialize_str("speaking"),
            other => serializer.serialize_str(&other.text()),
        }
    }
}

/// What would happen to the VIPs if a node were lost.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DrainSimulation {
    node: String,
    moves: Vec<SimulatedMove>,
    lost: Vec<OrphanedVip>,
    /// The failures to expect once the node's Pods are evicted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
struct SimulatedMove {
    address: IpAddr,
    to: String,
}

#[derive(Debug, Serialize)]
struct OrphanedVip {
    address: IpAddr,
    #[serde(rename = "why")]
    reason: String,
}

/// Lists all nodes, or those whose names begin with `node_prefix`. If `drained` names a node, it also simulates the
/// loss of that node.
///
/// # Errors
/// If there is no such node.
pub fn list_nodes(view: &ClusterView<'_>, node_prefix: Option<&str>, drained: Option<&str>) -> Result<NodesReport> {
    let mut standby_of: BTreeMap<String, usize> = BTreeMap::new();
    for standby in view.standby_nodes().into_values() {
        *standby_of.entry(standby).or_default() += 1;
    }
    let mut rows = node_rows(view, &standby_of);
    rows.retain(|row| node_prefix.is_none_or(|node_prefix| row.name.starts_with(node_prefix)));
    Ok(NodesReport {
        nodes: rows,
        drain: drained.map(|name| simulate_drain(view, name)).transpose()?,
        failed_reads: view.cluster.failed_read_messages(),
    })
}

/// Builds a row for each node. `standby_of` has the number of addresses for which each node is the standby.
pub(crate) fn node_rows(view: &ClusterView<'_>, standby_of: &BTreeMap<String, usize>) -> Vec<NodeRow> {
    let mut rows = Vec::new();
    for (name, agent) in &view.agents {
        let mut row = build_node_row(name, agent, standby_of.get(name).copied().unwrap_or_default());
        if let Some(state) = view.cluster.program_states.agents.get(name) {
            row.apply_agent_state(state);
        }
        if view.dead_nodes.contains(name.as_str()) {
            (row.unreachable, row.is_healthy) = (true, false);
            row.problem = Some("unreachable: the other nodes get no reply from it".to_owned());
        }
        rows.push(row);
    }
    rows
}

impl NodeRow {
    fn apply_agent_state(&mut self, state: &AgentState) {
        let left_out = state
            .interfaces
            .iter()
            .filter_map(|interface| Some((interface.name.clone(), interface.why_not.clone()?)));
        self.unused_interfaces = left_out.collect();

        let local = state.members.iter().find(|member| member.node == state.node);
        self.started = local.and_then(|local| Some(local.started.as_ref()?.0.to_string()));

        self.watches = state
            .watches
            .iter()
            .filter(|probe| probe.steady)
            .map(|probe| (format!("{} {}", probe.node, probe.address), probe.verdict.clone()))
            .collect();
    }

    fn cells(&self, style: TextStyle) -> Vec<String> {
        let interfaces = self
            .interfaces
            .iter()
            .map(|(name, subnets)| format!("{name} {}", subnets.join(" ")));
        let sessions = format!("{}/{}", self.sessions_established, self.sessions);
        let mut cells = vec![
            self.name.clone(),
            if self.ready { "yes" } else { "no" }.to_owned(),
            match self.agent {
                AgentColumn::Running if self.unreachable => "unreachable".to_owned(),
                agent => agent.text(),
            },
            self.members.to_string(),
            or_dash(self.configuration.as_deref()),
            or_dash(Some(join_all(interfaces, ", "))),
            self.owns.to_string(),
            self.standby_of.to_string(),
            self.routes.to_string(),
            or_dash(self.routing_daemon.as_ref().map(|_| sessions)),
        ];

        if style.is_wide {
            let answering = self.watches.values().filter(|state| *state == "agent").count();
            let probes = (!self.watches.is_empty()).then(|| format!("{answering}/{} answer", self.watches.len()));
            cells.extend([probes, self.started.clone(), Some(self.version.clone())].map(or_dash));
        }

        let excluded = text_if(self.excluded, "excluded by its label or a taint");
        cells.push(self.problem.clone().unwrap_or(excluded));
        cells
    }
}

fn build_node_row(name: &str, agent: &AgentView<'_>, standby_of: usize) -> NodeRow {
    let status = agent.status.cloned().unwrap_or_default();
    let conditions = agent.node.and_then(|node| node.status.as_ref()?.conditions.as_ref());
    let is_ready = conditions
        .into_iter()
        .flatten()
        .any(|condition| condition.type_ == "Ready" && condition.status == "True");
    let interfaces = status.interfaces.into_iter().map(|interface| {
        (
            interface.name,
            [interface.subnets, interface.unnumbered_subnets].concat(),
        )
    });
    let daemon = agent.routing_daemon();
    let sessions = daemon.map(|daemon| daemon.sessions.as_slice()).unwrap_or_default();

    NodeRow {
        name: name.to_owned(),
        ready: is_ready,
        agent: match agent.liveness {
            AgentLiveness::Reporting => AgentColumn::Running,
            AgentLiveness::Stale(seconds) => AgentColumn::Silent(Some(seconds)),
            AgentLiveness::Stopped => AgentColumn::Stopped,
            AgentLiveness::Missing => AgentColumn::Missing,
        },
        members: status.members,
        configuration: agent.config.map(ResourceExt::name_any),
        excluded: agent.is_excluded,
        interfaces: interfaces.collect(),
        owns: status.local,
        routes: status.routed,
        standby_of,
        routing_daemon: daemon.map(|daemon| daemon.name.clone()),
        sessions: sessions.len(),
        sessions_established: sessions.iter().filter(|session| session.is_established()).count(),
        is_healthy: matches!(agent.liveness, AgentLiveness::Reporting) && status.problem.is_none(),
        problem: status.problem,
        version: status.version,
        ..NodeRow::default()
    }
}

/// Finds a node by its name, or by a prefix that matches only one node.
pub fn find_node<'v>(view: &'v ClusterView<'_>, prefix: &str) -> Result<&'v str> {
    let names = view.agents.keys().map(String::as_str);
    let matching: Vec<&str> = names.clone().filter(|name| name.starts_with(prefix)).collect();
    match matching.as_slice() {
        [name] => Ok(name),
        // The names are sorted, so an exact match comes before longer names with the same prefix.
        [name, ..] if *name == prefix => Ok(name),
        [] => bail!(
            "there is no node {prefix}. The nodes are {}",
            join_first(names, 8, ", ")
        ),
        several => bail!("{prefix} matches several nodes: {}", join_first(several, 8, ", ")),
    }
}

/// Simulates the loss of a node.
///
/// # Errors
/// If there is no such node.
pub fn simulate_drain(view: &ClusterView<'_>, prefix: &str) -> Result<DrainSimulation> {
    let node = find_node(view, prefix)?;
    ensure!(
        view.cluster.was_read("lbnodes"),
        "the LBNodes can't be read, so the VIPs' owners are unknown"
    );
    Ok(DrainSimulation {
        warnings: view.eviction_risks(node),
        ..compare_elections(view, node)
    })
}

/// Returns the addresses that no node would announce without `node`, each with the reason.
pub(crate) fn lost_addresses(view: &ClusterView<'_>, node: &str) -> Vec<String> {
    let lost = compare_elections(view, node).lost.into_iter();
    lost.map(|lost| format!("{} ({})", lost.address, lost.reason)).collect()
}

/// Runs the elections with and without `node`.
fn compare_elections(view: &ClusterView<'_>, node: &str) -> DrainSimulation {
    let without_node = view.run_elections(Some(node), None);

    let mut moves = Vec::new();
    let mut lost = Vec::new();
    for (address, before) in view.run_elections(None, None) {
        let was_owner = before == ElectionResult::Node(node.to_owned());
        let to = match without_node.get(&address) {
            Some(ElectionResult::Node(to)) if was_owner => to.clone(),
            Some(ElectionResult::Routed) if was_owner => "all other nodes, routed".to_owned(),
            Some(ElectionResult::Nobody(reason)) if !matches!(before, ElectionResult::Nobody(_)) => {
                let reason = reason.description().to_owned();
                lost.push(OrphanedVip { address, reason });
                continue;
            }
            _ => continue,
        };
        moves.push(SimulatedMove { address, to });
    }

    DrainSimulation {
        node: node.to_owned(),
        moves,
        lost,
        warnings: Vec::new(),
    }
}

impl NodesReport {
    pub fn is_healthy(&self) -> bool {
        self.nodes.iter().all(|row| row.is_healthy)
    }
}

impl Report for NodesReport {
    const KIND: &'static str = "Nodes";

    fn to_text(&self, style: TextStyle) -> String {
        let wide = text_if(style.is_wide, "WATCHES, STARTED, VERSION, ");
        let heading =
            format!("NODE, READY, AGENT, MEMBERS, CONFIG, INTERFACES, VIPS, STANDBY FOR, ROUTES, BGP, {wide}PROBLEM");
        let mut table = TextTable::new(&heading);
        for row in &self.nodes {
            table.add_colored_row(row.cells(style), (!row.is_healthy).then_some(TextColor::Red));
        }

        let mut text = table.to_text(style);
        for row in self.nodes.iter().filter(|_| style.is_wide) {
            for (interface, reason) in &row.unused_interfaces {
                add_line!(text, "{} announces nothing on {interface}: {reason}", row.name);
            }
        }
        if let Some(drain) = &self.drain {
            text.push_str(&render_simulation(drain, style));
        }
        text
    }

    fn object_names(&self) -> Vec<String> {
        self.nodes.iter().map(|row| format!("node/{}", row.name)).collect()
    }
}

/// Renders the effects of the loss of a node.
pub(crate) fn render_simulation(drain: &DrainSimulation, style: TextStyle) -> String {
    let mut text = String::new();
    let mut by_node: BTreeMap<&str, Vec<IpAddr>> = BTreeMap::new();
    for moved in &drain.moves {
        by_node.entry(&moved.to).or_default().push(moved.address);
    }

    text.push('\n');
    add_line!(text, "if {} fails:", drain.node);
    for (to, addresses) in by_node {
        add_line!(text, "  {} → {to}", join_first(addresses, 12, ", "));
    }
    for lost in &drain.lost {
        let line = format!("no node announces {}: {}", lost.address, lost.reason);
        add_line!(text, "  {}", style.paint(TextColor::Red, &line));
    }

    if drain.lost.is_empty() {
        add_line!(text, "  all its addresses remain announced");
    }
    for warning in &drain.warnings {
        text += &style.paragraph(4, &format!("  warning: {warning}"));
    }
    text
}
