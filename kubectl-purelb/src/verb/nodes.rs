//! `nodes`: what each node can announce and does, and who would take its addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Result, bail};
use crds::state::AgentState;
use kube::ResourceExt;
use serde::Serialize;

use crate::render::{Colour, Ink, Report, Table, add_line, age, or_dash};
use crate::view::{Agent, Elected, Presence, View};

/// The nodes.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Nodes {
    #[serde(rename = "nodes")]
    pub(crate) all: Vec<Row>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) drain: Option<Drain>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) not_asked: Vec<String>,
}

/// A node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Row {
    pub(crate) name: String,
    pub(crate) ready: bool,
    /// State of its agent: speaking, silent, stopped or missing.
    pub(crate) agent: String,
    pub(crate) version: String,
    pub(crate) members: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) configuration: Option<String>,
    pub(crate) excluded: bool,
    pub(crate) interfaces: BTreeMap<String, Vec<String>>,
    /// Interfaces on which it announces nothing, each with the reason, where its agent says so.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) left_out: BTreeMap<String, String>,
    /// When its agent started, and whom it watches all the time, each with what it hears, where it says so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) started: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) watches: BTreeMap<String, String>,
    pub(crate) owns: u32,
    pub(crate) routes: u32,
    pub(crate) standby_of: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) routing_daemon: Option<String>,
    pub(crate) sessions: usize,
    pub(crate) sessions_established: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) problem: Option<String>,
    pub(crate) well: bool,
}

/// Effects of the loss of a node.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Drain {
    node: String,
    moves: Vec<Moved>,
    lost: Vec<Lost>,
}

#[derive(Debug, Serialize)]
struct Moved {
    address: IpAddr,
    to: String,
}

#[derive(Debug, Serialize)]
struct Lost {
    address: IpAddr,
    why: String,
}

/// All nodes, or those whose names begin with `only`; what happens when `drained` goes, where one is named.
///
/// # Errors
/// When there is no such node.
pub fn nodes(view: &View<'_>, only: Option<&str>, drained: Option<&str>) -> Result<Nodes> {
    let mut standby_of: BTreeMap<String, usize> = BTreeMap::new();
    for standby in view.standbys().into_values() {
        *standby_of.entry(standby).or_default() += 1;
    }
    let mut all = rows(view, &standby_of);
    all.retain(|row| only.is_none_or(|only| row.name.starts_with(only)));
    Ok(Nodes {
        all,
        drain: drained.map(|name| drain(view, name)).transpose()?,
        not_asked: super::check::not_asked(view.cluster),
    })
}

/// The nodes, each with the number of addresses that it would take over.
pub(crate) fn rows(view: &View<'_>, standby_of: &BTreeMap<String, usize>) -> Vec<Row> {
    let rows = view
        .agents
        .iter()
        .map(|(name, agent)| row(name, agent, standby_of.get(name).copied().unwrap_or_default()));
    let mut rows: Vec<Row> = rows.collect();
    for row in &mut rows {
        if let Some(state) = view.cluster.programs.agents.get(&row.name) {
            row.hear(state);
        }
    }
    rows
}

impl Row {
    /// Takes in what the agent says of itself.
    fn hear(&mut self, state: &AgentState) {
        let left_out = state.interfaces.iter();
        let left_out = left_out.filter_map(|interface| Some((interface.name.clone(), interface.why_not.clone()?)));
        self.left_out = left_out.collect();
        let own = state.members.iter().find(|member| member.node == state.node);
        self.started = own.and_then(|own| Some(own.started.as_ref()?.0.to_string()));
        let watches = state.watches.iter().filter(|watch| watch.steady);
        self.watches = watches
            .map(|watch| (format!("{} {}", watch.node, watch.address), watch.verdict.clone()))
            .collect();
    }
}

fn row(name: &str, agent: &Agent<'_>, standby_of: usize) -> Row {
    let said = agent.said.cloned().unwrap_or_default();
    let conditions = agent.node.and_then(|node| node.status.as_ref()?.conditions.as_ref());
    let mut conditions = conditions.into_iter().flatten();
    let daemon = said.routing_daemon.as_ref();
    let sessions = || daemon.into_iter().flat_map(|daemon| &daemon.sessions);
    Row {
        name: name.to_owned(),
        ready: conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True"),
        agent: match agent.presence {
            Presence::Speaking => "speaking".to_owned(),
            Presence::Silent(seconds) => format!("silent {}", age(seconds)),
            Presence::Stopped => "stopped".to_owned(),
            Presence::Missing => "missing".to_owned(),
        },
        members: said.members,
        configuration: agent.config.map(ResourceExt::name_any),
        excluded: agent.is_excluded,
        interfaces: said
            .interfaces
            .iter()
            .map(|interface| (interface.name.clone(), interface.subnets.clone()))
            .collect(),
        owns: said.local,
        routes: said.routed,
        standby_of,
        left_out: BTreeMap::new(),
        started: None,
        watches: BTreeMap::new(),
        routing_daemon: daemon.map(|daemon| daemon.name.clone()),
        sessions: sessions().count(),
        sessions_established: sessions().filter(|session| session.state == "Established").count(),
        well: matches!(agent.presence, Presence::Speaking) && said.problem.is_none(),
        problem: said.problem,
        version: said.version,
    }
}

/// The node that a word means: its whole name, or the beginning of one alone, up to a dot or not.
pub fn find<'v>(view: &'v View<'_>, word: &str) -> Result<&'v str> {
    let names = || view.agents.keys().map(String::as_str);
    if let Some(name) = names().find(|name| *name == word) {
        return Ok(name);
    }
    let like: Vec<&str> = names().filter(|name| name.starts_with(word)).collect();
    match like.as_slice() {
        [one] => Ok(one),
        [] => bail!(
            "there is no node {word}. The nodes are {}",
            crate::render::some(names(), 8, ", ")
        ),
        several => bail!(
            "{word} matches several nodes: {}",
            crate::render::some(several, 8, ", ")
        ),
    }
}

/// Simulates the loss of a node.
///
/// # Errors
/// When there is no such node.
pub fn drain(view: &View<'_>, word: &str) -> Result<Drain> {
    let node = find(view, word)?;
    let now = view.elect(&BTreeSet::new(), None);
    let then = view.elect(&BTreeSet::from([node]), None);
    let (mut moves, mut lost) = (Vec::new(), Vec::new());
    for (ip, before) in now {
        let was_here = before == Elected::Node(node.to_owned());
        match then.get(&ip) {
            Some(Elected::Node(to)) if was_here => moves.push(Moved {
                address: ip,
                to: to.clone(),
            }),
            Some(Elected::Routed) if was_here => moves.push(Moved {
                address: ip,
                to: "all other nodes, routed".to_owned(),
            }),
            Some(Elected::Nobody(why)) if !matches!(before, Elected::Nobody(_)) => lost.push(Lost {
                address: ip,
                why: why.words().to_owned(),
            }),
            _ => {}
        }
    }
    Ok(Drain {
        node: node.to_owned(),
        moves,
        lost,
    })
}

impl Nodes {
    /// Whether nothing is wrong with any of them.
    pub fn are_well(&self) -> bool {
        self.all.iter().all(|row| row.well)
    }
}

impl Drain {
    /// The addresses that nobody would have, each with why.
    pub fn lost(&self) -> Vec<String> {
        let lost = self.lost.iter();
        lost.map(|lost| format!("{} ({})", lost.address, lost.why)).collect()
    }
}

impl Report for Nodes {
    const KIND: &'static str = "Nodes";

    fn text(&self, ink: Ink) -> String {
        let mut heading = vec![
            "NODE",
            "READY",
            "AGENT",
            "MEMBERS",
            "LBNA",
            "INTERFACES",
            "OWNS",
            "STANDBY OF",
            "ROUTES",
            "BGP",
        ];
        if ink.is_wide {
            heading.extend(["WATCHES", "STARTED", "VERSION"]);
        }
        heading.push("PROBLEM");
        let mut table = Table::new(&heading);
        for row in &self.all {
            let interfaces: Vec<String> = row
                .interfaces
                .iter()
                .map(|(name, subnets)| format!("{name} {}", subnets.join(" ")))
                .collect();
            let bgp = row
                .routing_daemon
                .as_ref()
                .map(|_| format!("{}/{}", row.sessions_established, row.sessions));
            let mut cells = vec![
                row.name.clone(),
                if row.ready { "yes" } else { "no" }.to_owned(),
                row.agent.clone(),
                row.members.to_string(),
                or_dash(row.configuration.as_deref()),
                if interfaces.is_empty() {
                    "–".to_owned()
                } else {
                    interfaces.join(", ")
                },
                row.owns.to_string(),
                row.standby_of.to_string(),
                row.routes.to_string(),
                or_dash(bgp),
            ];
            if ink.is_wide {
                let answer = row.watches.values().filter(|verdict| *verdict == "agent").count();
                let watches = (!row.watches.is_empty()).then(|| format!("{answer}/{} answer", row.watches.len()));
                cells.extend([
                    or_dash(watches),
                    or_dash(row.started.as_deref()),
                    or_dash(Some(row.version.as_str())),
                ]);
            }
            let excluded = row.excluded.then(|| "excluded by its label or a taint".to_owned());
            cells.push(row.problem.clone().or(excluded).unwrap_or_default());
            table.painted(cells, (!row.well).then_some(Colour::Red));
        }
        let mut text = table.text(ink);
        for row in self.all.iter().filter(|_| ink.is_wide) {
            for (interface, why) in &row.left_out {
                add_line!(text, "{} announces nothing on {interface}: {why}", row.name);
            }
        }
        if let Some(drain) = &self.drain {
            text.push_str(&said(drain, ink));
        }
        text
    }

    fn names(&self) -> Vec<String> {
        self.all.iter().map(|row| format!("node/{}", row.name)).collect()
    }
}

/// Renders the effects of the loss of a node.
pub(crate) fn said(drain: &Drain, ink: Ink) -> String {
    let mut text = String::new();
    let mut by_node: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for moved in &drain.moves {
        by_node.entry(&moved.to).or_default().push(moved.address.to_string());
    }
    text.push('\n');
    add_line!(text, "if {} fails:", drain.node);
    for (to, addresses) in by_node {
        add_line!(text, "  {} → {to}", crate::render::some(addresses, 12, ", "));
    }
    for lost in &drain.lost {
        let line = format!("no node announces {}: {}", lost.address, lost.why);
        add_line!(text, "  {}", ink.paint(Colour::Red, &line));
    }
    if drain.lost.is_empty() {
        add_line!(text, "  all its addresses remain announced");
    }
    text
}
