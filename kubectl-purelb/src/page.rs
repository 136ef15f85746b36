//! Data of the page of `ui`: the results of the verbs, combined.
//!
//! Nothing is judged here: findings are those of [`check`], addresses those of [`vips`], and so on. What changes with time alone, such as
//! ages, is left out, so that two pages differ only where something has happened. Its size is bounded whatever the cluster's is.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use decisions::allocation::history::What;
use ipnet::IpNet;
use k8s_openapi::jiff::Timestamp;
use serde::Serialize;

use crate::finding::{self, Finding, Severity};
use crate::verb::history::History;
use crate::verb::{bgp, check, history, nodes, pools, status, vips};
use crate::view::View;

/// How many of each there are at most.
pub(crate) const MOST_FINDINGS: usize = 200;
/// Nodes.
pub(crate) const MOST_NODES: usize = 1_000;
/// Addresses, and Services without one.
pub const MOST_VIPS: usize = 5_000;
/// ServiceGroups.
pub(crate) const MOST_GROUPS: usize = 200;
/// Cells of the maps of all groups together.
pub(crate) const MOST_CELLS: usize = 32 * 1024;
/// Addresses with a line of time.
pub const MOST_TRACKS: usize = 400;
/// Spans of all these lines together.
pub const MOST_SPANS: usize = 4_000;
/// Number of recent events on the page.
pub const MOST_HAPPENED: usize = 200;
/// Names in a list, such as the Services that share an address.
const MOST_NAMES: usize = 8;
/// Routers, and sessions of a node.
const MOST_ROUTERS: usize = 64;
/// Bytes of a sentence.
const MOST_TEXT: usize = 2_000;

/// Content of the page.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Page {
    /// Of what is in it. It is raised when a field changes its meaning or goes.
    pub version: u32,
    /// When the cluster was read, by the API server's clock.
    pub time: Timestamp,
    /// The cluster on one line.
    pub header: Header,
    /// Findings, the worst first.
    pub findings: Vec<Found>,
    /// The subnets and who is on them.
    pub segments: Vec<Segment>,
    /// Neighbours of routing daemons that are in no segment.
    pub routers: Vec<Router>,
    /// The nodes.
    pub nodes: Vec<nodes::Row>,
    /// Addresses, and Services that have none.
    pub vips: Vec<vips::Row>,
    /// How full the groups are.
    pub groups: Vec<Group>,
    /// Which node had which address when, the ones that moved last first.
    pub tracks: Vec<Track>,
    /// Events, the latest first.
    pub happened: Vec<Happened>,
    /// From when on that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remembers_since: Option<Timestamp>,
    /// How many there are beside those that are here.
    pub left_out: LeftOut,
    /// Queries that failed.
    pub not_asked: Vec<String>,
}

/// How many there are of what is bounded, beside those that are in the page.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LeftOut {
    /// Findings.
    pub findings: usize,
    /// Nodes.
    pub nodes: usize,
    /// Addresses.
    pub vips: usize,
    /// ServiceGroups.
    pub groups: usize,
    /// Addresses with a line of time.
    pub tracks: usize,
}

/// The cluster on one line.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Header {
    /// Name of the cluster: the context of the kubeconfig.
    pub cluster: String,
    /// The API server's version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kubernetes: Option<String>,
    /// The namespace of the programs.
    pub namespace: String,
    /// Versions of the agents.
    pub versions: Vec<String>,
    /// Agents that are heard.
    pub agents: usize,
    /// Agents that should be.
    pub agents_expected: usize,
    /// The allocator that decides, or did last.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allocator: Option<String>,
    /// Whether it still does.
    pub allocator_alive: bool,
    /// Addresses in use.
    pub addresses: usize,
    /// Number of announced addresses.
    pub announced: usize,
    /// Services that wait for an address.
    pub waiting: usize,
    /// Findings that are errors.
    pub errors: usize,
    /// Findings that are warnings.
    pub warnings: usize,
}

/// A finding of `check`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Found {
    /// How bad it is.
    pub severity: Severity,
    /// Its code.
    pub code: &'static str,
    /// Meaning of the code.
    pub title: &'static str,
    /// The object.
    pub object: String,
    /// Problem and correction.
    pub message: String,
    /// Argument for `explain`, if the finding concerns a Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub explain: Option<String>,
    /// The node it is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// Subnets that the same nodes have on the same interfaces: one wire, as far as anybody knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Segment {
    /// The subnets.
    pub subnets: Vec<String>,
    /// The names of the interfaces.
    pub interfaces: Vec<String>,
    /// The nodes.
    pub nodes: Vec<String>,
    /// Neighbours of routing daemons in one of the subnets.
    pub routers: Vec<Router>,
}

/// A neighbour of routing daemons.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Router {
    /// Its address or name.
    pub neighbor: String,
    /// Sessions with it that are established.
    pub established: usize,
    /// Sessions with it.
    pub sessions: usize,
    /// Nodes without one, each with the state that it is in instead.
    pub down: Vec<Down>,
}

/// A session that is not established.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Down {
    /// The node.
    pub node: String,
    /// The state.
    pub state: String,
}

/// A ServiceGroup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Group {
    /// Its name.
    pub name: String,
    /// `local`, `remote` or `auto`; absent where it gives out nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub announce: Option<String>,
    /// Where its addresses come from.
    pub source: String,
    /// How full it is.
    pub families: Vec<Fullness>,
    /// Services that wait for it.
    pub waiting: usize,
    /// Which nodes can announce its addresses.
    pub served_by: String,
    /// Problem, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Its ranges as cells.
    pub maps: Vec<pools::Cells>,
}

/// How full a group is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Fullness {
    /// IPv4 or IPv6.
    pub family: String,
    /// Addresses that Services have.
    pub used: u64,
    /// Addresses that they could have; absent: too many to count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free: Option<u64>,
    /// Addresses that nobody is given.
    pub left_out: u64,
}

/// Which node had an address when.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Track {
    /// The address.
    pub address: IpAddr,
    /// The spans in the order of time. Between two of them nobody had it.
    pub spans: Vec<Span>,
}

/// A time in which one node had an address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Span {
    /// The node; absent where it is not known, or the address is routed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// A Service that had it then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// From when on; absent: from before what is remembered.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<Timestamp>,
    /// Until when; absent: still.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
    /// Why it came here.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// For how long nobody answered for it before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub milliseconds: Option<u32>,
}

/// Something that happened to an address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Happened {
    /// When.
    pub time: Timestamp,
    /// To which address.
    pub address: IpAddr,
    /// given, taken or moved.
    pub what: &'static str,
    /// The Services that had it.
    pub services: Vec<String>,
    /// The node it moved from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The node it moved to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
    /// Why it moved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// For how long nobody answered for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub milliseconds: Option<u32>,
}

/// Builds the page for the cluster with the name `cluster`.
pub fn page(view: &View<'_>, cluster: &str) -> Page {
    let mut left_out = LeftOut::default();
    let status = status::status(view);
    let rows = vips::vips(view, &vips::Filter::default()).vips;
    let remembered = history::history(view, None, "", None);
    let (segments, routers) = segments(view);
    let tracks = tracks(view, &remembered, &rows, &mut left_out);
    let happened = happened(&remembered);
    Page {
        version: 1,
        time: view.cluster.now,
        header: header(view, &status, cluster),
        findings: findings(view, &mut left_out),
        nodes: nodes(view, &mut left_out),
        vips: addresses(rows, &segments, &mut left_out),
        groups: groups(view, &mut left_out),
        segments,
        routers,
        tracks,
        happened,
        remembers_since: remembered.remembers_since,
        left_out,
        not_asked: check::not_asked(view.cluster),
    }
}

fn header(view: &View<'_>, status: &status::Status, cluster: &str) -> Header {
    Header {
        cluster: cluster.to_owned(),
        kubernetes: view.cluster.version.clone(),
        namespace: status.namespace.clone(),
        versions: status.versions.clone(),
        agents: status.agents.speaking,
        agents_expected: status.agents.expected,
        allocator: status.allocator.decides.clone(),
        allocator_alive: status.allocator.alive,
        addresses: status.addresses.in_use,
        announced: status.addresses.announced,
        waiting: status.addresses.waiting,
        errors: status.errors,
        warnings: status.warnings,
    }
}

fn cut(mut text: String) -> String {
    if text.len() > MOST_TEXT {
        text.truncate(text.floor_char_boundary(MOST_TEXT));
        text.push('…');
    }
    text
}

/// Keeps the first of many, and says how many others there are.
fn bound<T>(all: &mut Vec<T>, most: usize) -> usize {
    let others = all.len().saturating_sub(most);
    all.truncate(most);
    others
}

fn findings(view: &View<'_>, left_out: &mut LeftOut) -> Vec<Found> {
    let mut found = finding::findings(view);
    found.sort_by_key(|finding| finding.severity);
    left_out.findings = bound(&mut found, MOST_FINDINGS);
    found.into_iter().map(told).collect()
}

fn told(finding: Finding) -> Found {
    let code = finding::CODES.iter().find(|code| code.name == finding.code);
    let name = |kind: &str| finding.object.strip_prefix(kind).map(ToOwned::to_owned);
    Found {
        severity: finding.severity,
        code: finding.code,
        title: code.map_or("", |code| code.title),
        explain: name("Service "),
        node: name("Node "),
        message: cut(finding.message),
        object: finding.object,
    }
}

fn segments(view: &View<'_>) -> (Vec<Segment>, Vec<Router>) {
    let mut subnets: BTreeMap<IpNet, (BTreeSet<&str>, BTreeSet<&str>)> = BTreeMap::new();
    for (name, agent) in view.agents.iter().take(MOST_NODES) {
        for (interface, net) in agent.subnets() {
            let (nodes, interfaces) = subnets.entry(net.trunc()).or_default();
            nodes.insert(name);
            interfaces.insert(interface);
        }
    }
    let mut by_nodes: BTreeMap<_, Vec<IpNet>> = BTreeMap::new();
    for (net, who) in subnets {
        by_nodes.entry(who).or_default().push(net);
    }
    let mut wires: Vec<(Vec<IpNet>, Segment)> = by_nodes
        .into_iter()
        .map(|((nodes, interfaces), nets)| {
            let segment = Segment {
                subnets: nets.iter().map(ToString::to_string).collect(),
                interfaces: interfaces.into_iter().map(ToOwned::to_owned).collect(),
                nodes: nodes.into_iter().map(ToOwned::to_owned).collect(),
                routers: Vec::new(),
            };
            (nets, segment)
        })
        .collect();
    wires.sort_by(|(nets, one), (other_nets, other)| {
        let size = other.nodes.len().cmp(&one.nodes.len());
        size.then_with(|| nets.cmp(other_nets))
    });
    let mut elsewhere = Vec::new();
    for router in routers(view) {
        let ip: Option<IpAddr> = router.neighbor.parse().ok();
        let home = ip.and_then(|ip| {
            let mut wires = wires.iter_mut();
            wires.find(|(nets, _)| nets.iter().any(|net| net.contains(&ip)))
        });
        match home {
            Some((_, segment)) => segment.routers.push(router),
            None => elsewhere.push(router),
        }
    }
    (wires.into_iter().map(|(_, segment)| segment).collect(), elsewhere)
}

fn routers(view: &View<'_>) -> Vec<Router> {
    let mut routers: BTreeMap<String, Router> = BTreeMap::new();
    for session in bgp::sessions(view, None).all {
        let router = routers.entry(session.neighbor.clone()).or_insert_with(|| Router {
            neighbor: session.neighbor,
            established: 0,
            sessions: 0,
            down: Vec::new(),
        });
        router.sessions += 1;
        if session.established {
            router.established += 1;
        } else if router.down.len() < MOST_NODES {
            router.down.push(Down {
                node: session.node,
                state: cut(session.state),
            });
        }
    }
    routers.into_values().take(MOST_ROUTERS).collect()
}

fn nodes(view: &View<'_>, left_out: &mut LeftOut) -> Vec<nodes::Row> {
    let mut rows = nodes::rows(view, &BTreeMap::new());
    left_out.nodes = bound(&mut rows, MOST_NODES);
    for row in &mut rows {
        // For how long it is silent changes with time alone.
        row.agent.truncate(row.agent.find(' ').unwrap_or(row.agent.len()));
        row.problem = row.problem.take().map(cut);
    }
    rows
}

fn addresses(mut rows: Vec<vips::Row>, segments: &[Segment], left_out: &mut LeftOut) -> Vec<vips::Row> {
    if rows.len() > MOST_VIPS {
        // Rows with a problem come first; both parts stay in order.
        rows.sort_by_key(|row| row.well);
    }
    left_out.vips = bound(&mut rows, MOST_VIPS);
    let nets: Vec<Vec<IpNet>> = segments
        .iter()
        .map(|segment| segment.subnets.iter().filter_map(|net| net.parse().ok()).collect())
        .collect();
    let on = |row: &vips::Row| {
        let (ip, owner) = (row.address?, row.owner.as_ref()?);
        nets.iter().zip(segments).position(|(nets, segment)| {
            nets.iter().any(|net| net.contains(&ip)) && segment.nodes.binary_search(owner).is_ok()
        })
    };
    for row in &mut rows {
        row.segment = on(row);
        row.more_services = Some(bound(&mut row.services, MOST_NAMES)).filter(|more| *more > 0);
        row.state = cut(std::mem::take(&mut row.state));
        row.seconds = None;
    }
    rows
}

fn groups(view: &View<'_>, left_out: &mut LeftOut) -> Vec<Group> {
    let mut rows = pools::pools(view, &pools::Options::default()).groups;
    left_out.groups = bound(&mut rows, MOST_GROUPS);
    let held = view.by_address();
    let mut cells_left = MOST_CELLS;
    let group = |row: pools::Row| {
        let mut maps = Vec::new();
        let is_valid = row.announce.is_some();
        let pools = view.groups().find(|(name, _)| is_valid && *name == row.name);
        for pool in pools.iter().flat_map(|(_, group)| group.pools()) {
            if cells_left < pools::MOST_CELLS {
                break;
            }
            let cells = pools::cells(view, &row.name, pool, &held);
            cells_left = cells_left.saturating_sub(cells.cells.len());
            maps.push(cells);
        }
        let families = row.families.into_iter().map(|of| Fullness {
            family: of.family,
            used: of.used,
            free: (of.free != u64::MAX).then_some(of.free),
            left_out: of.left_out,
        });
        Group {
            families: families.collect(),
            name: row.name,
            announce: row.announce,
            source: row.source,
            waiting: row.waiting.len(),
            served_by: row.served_by,
            problem: row.problem.map(cut),
            maps,
        }
    };
    rows.into_iter().map(group).collect()
}

fn tracks(view: &View<'_>, history: &History, rows: &[vips::Row], left_out: &mut LeftOut) -> Vec<Track> {
    let mut holders: BTreeMap<IpAddr, Vec<&history::Holder>> = BTreeMap::new();
    for holder in &history.holders {
        holders.entry(holder.address).or_default().push(holder);
    }
    let is_held = |ip: IpAddr, time: Timestamp| {
        let mut holders = holders.get(&ip).into_iter().flatten();
        holders
            .any(|holder| holder.from.is_none_or(|from| from <= time) && holder.until.is_none_or(|until| time < until))
    };
    let mut tracks: BTreeMap<IpAddr, Line> = BTreeMap::new();
    for line in &history.entries {
        let track = tracks.entry(line.entry.ip).or_default();
        let time = line.entry.time;
        match &line.entry.what {
            What::Given { service, .. } => track.given(time, service),
            What::Taken { service, .. } if !is_held(line.entry.ip, time) => track.taken(time, service),
            What::Taken { .. } => {}
            What::Moved {
                from,
                to,
                cause,
                milliseconds,
            } => track.moved(
                from.as_ref(),
                Span {
                    node: Some(to.clone()),
                    service: line.services.first().cloned(),
                    from: Some(time),
                    until: None,
                    cause: Some(cause.clone()),
                    milliseconds: *milliseconds,
                },
            ),
        }
        track.last = Some(time);
    }
    let present: BTreeMap<IpAddr, &vips::Row> = rows.iter().filter_map(|row| Some((row.address?, row))).collect();
    for (ip, track) in &mut tracks {
        track.end(present.get(ip).copied(), view.cluster.now);
    }
    let mut tracks: Vec<(IpAddr, Line)> = tracks.into_iter().collect();
    tracks.sort_by_key(|(ip, track)| (std::cmp::Reverse(track.last), *ip));
    left_out.tracks = bound(&mut tracks, MOST_TRACKS);
    let each = MOST_SPANS / tracks.len().max(1);
    let track = |(address, line): (IpAddr, Line)| {
        let first = line.spans.len().saturating_sub(each.max(2));
        Track {
            address,
            spans: line.spans.into_iter().skip(first).collect(),
        }
    };
    tracks.into_iter().map(track).collect()
}

/// An address's spans while they are gathered.
#[derive(Default)]
struct Line {
    spans: Vec<Span>,
    last: Option<Timestamp>,
}

impl Line {
    fn open(&mut self) -> Option<&mut Span> {
        self.spans.last_mut().filter(|span| span.until.is_none())
    }

    fn given(&mut self, time: Timestamp, service: &str) {
        if self.open().is_none() {
            self.spans.push(Span {
                node: None,
                service: Some(service.to_owned()),
                from: Some(time),
                until: None,
                cause: None,
                milliseconds: None,
            });
        }
    }

    fn taken(&mut self, time: Timestamp, service: &str) {
        let is_first = self.spans.is_empty();
        match self.open() {
            Some(span) => span.until = Some(time),
            None if is_first => self.spans.push(Span {
                node: None,
                service: Some(service.to_owned()),
                from: None,
                until: Some(time),
                cause: None,
                milliseconds: None,
            }),
            None => {}
        }
    }

    fn moved(&mut self, from: Option<&String>, to: Span) {
        let is_first = self.spans.is_empty();
        match self.open() {
            Some(span) => {
                if span.node.is_none() {
                    span.node = from.cloned();
                }
                span.until = to.from;
            }
            None if is_first && from.is_some() => self.spans.push(Span {
                node: from.cloned(),
                service: to.service.clone(),
                from: None,
                until: to.from,
                cause: None,
                milliseconds: None,
            }),
            None => {}
        }
        self.spans.push(to);
    }

    /// Completes it with the present state of the address.
    fn end(&mut self, row: Option<&vips::Row>, now: Timestamp) {
        let Some(row) = row else {
            if let Some(span) = self.open() {
                span.until = Some(now);
            }
            return;
        };
        let Some(owner) = &row.owner else { return };
        let since: Option<Timestamp> = row.since.as_ref().and_then(|since| since.parse().ok());
        match self.open() {
            Some(span) if span.node.as_ref() == Some(owner) => return,
            Some(span) if span.node.is_none() => {
                span.node = Some(owner.clone());
                return;
            }
            // A move that nobody has told of yet.
            Some(span) => span.until = Some(since.filter(|since| Some(*since) > span.from).unwrap_or(now)),
            None => {}
        }
        self.spans.push(Span {
            node: Some(owner.clone()),
            service: row.services.first().cloned(),
            from: since.or(Some(now)),
            until: None,
            cause: None,
            milliseconds: None,
        });
    }
}

fn happened(history: &History) -> Vec<Happened> {
    let latest = history.entries.iter().rev().take(MOST_HAPPENED);
    let told = latest.map(|line| {
        let mut happened = Happened {
            time: line.entry.time,
            address: line.entry.ip,
            what: "moved",
            services: line.services.iter().take(MOST_NAMES).cloned().collect(),
            from: None,
            to: None,
            cause: None,
            milliseconds: None,
        };
        match &line.entry.what {
            What::Given { service, .. } => {
                (happened.what, happened.services) = ("given", vec![service.clone()]);
            }
            What::Taken { service, .. } => {
                (happened.what, happened.services) = ("taken", vec![service.clone()]);
            }
            What::Moved {
                from,
                to,
                cause,
                milliseconds,
            } => {
                happened.from.clone_from(from);
                happened.to = Some(to.clone());
                happened.cause = Some(cause.clone());
                happened.milliseconds = *milliseconds;
            }
        }
        happened
    });
    told.collect()
}
