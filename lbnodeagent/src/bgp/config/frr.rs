//! The configuration of FRR, as commands for bgpd and bfdd.
//!
//! FRR has no way to load a whole configuration into a running daemon. So the difference to the last one is sent: a
//! session stays open unless its own options change. Route maps are named after their content and never change.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crds::Family;
use crds::bgp::{RemoteAs, RoutedPrefixes};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::route_policy::{Community, ExportRule};
use super::{BgpSession, DaemonConfig, DaemonSettings, GRACEFUL_RESTART_SECS, SessionPeer, content_hash};
use crate::bgp::status::BgpState;
use crate::bgp::status::frr::family_keyword;

/// A configuration that bgpd and bfdd can have.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FrrConfig {
    /// The AS of `router bgp`.
    asn: u32,
    /// The AS numbers that the node has in its sessions.
    #[serde(default)]
    local_asns: BTreeSet<u32>,
    /// Its options. If one changes, the router is configured from scratch.
    options: Vec<String>,
    /// Lines of bfdd.
    bfd: Vec<String>,
    /// Entries of route maps, by the map's name.
    maps: BTreeMap<String, Vec<String>>,
    /// Prefix lists, by name: their commands.
    lists: BTreeMap<String, Vec<String>>,
    /// The map that selects the addresses to announce.
    source: String,
    /// Prefixes to announce that `redistribute connected` can miss.
    #[serde(default)]
    networks: BTreeSet<IpNet>,
    neighbors: BTreeMap<String, FrrNeighbor>,
}

/// A neighbor of bgpd.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FrrNeighbor {
    /// Lines of `router bgp` after `neighbor NAME`. If one changes, the session is reopened.
    options: Vec<String>,
    /// The address families that the session carries, with the route map for what is sent.
    families: BTreeMap<String, String>,
}

/// Commands for one configuration session of each daemon.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FrrCommands {
    /// FRR 10 rejects these commands, and has their settings by default.
    pub(super) zebra: Vec<String>,
    pub(super) bgpd: Vec<String>,
    pub(super) bfdd: Vec<String>,
}

/// The route map that rejects every route from routers.
const DENY_ALL_MAP: &str = "NOTHING";
/// The option that enables BFD for a neighbor.
const BFD_OPTION: &str = "bfd profile node";
/// The detail of the state `Active` in which FRR's connect timer is off, because the neighbor restarts gracefully.
const WAITS_FOR_RESTARTING_PEER: &str = "passiveNSF";

impl FrrConfig {
    /// The configuration that replaces the `running` one.
    ///
    /// # Errors
    /// If FRR cannot have sessions like these side by side.
    pub(super) fn new(desired: &DaemonConfig, running: Option<&Self>) -> Result<Self, String> {
        let settings = &desired.settings;
        let mut config = Self {
            local_asns: settings.sessions.iter().map(|session| session.local_as).collect(),
            networks: desired.explicit_prefixes.clone(),
            ..Self::default()
        };
        config.asn = router_as(&settings.sessions, &config.router_as_candidates(settings, running))?;

        let (interval, multiplier) = settings.bfd;
        let profile = vec![
            "bfd".to_owned(),
            "profile node".to_owned(),
            format!("transmit-interval {interval}"),
            format!("receive-interval {interval}"),
            format!("detect-multiplier {multiplier}"),
            // Packets from a neighbor several hops away have a lower TTL than 254, FRR's default.
            "minimum-ttl 1".to_owned(),
        ];
        if settings.uses_bfd() {
            config.bfd = profile;
        }

        config.options = vec![
            format!("bgp router-id {}", settings.router_id),
            "bgp log-neighbor-changes".to_owned(),
            "no bgp ebgp-requires-policy".to_owned(),
            "no bgp default ipv4-unicast".to_owned(),
            "no bgp network import-check".to_owned(),
            format!("bgp graceful-restart restart-time {GRACEFUL_RESTART_SECS}"),
            "bgp graceful-restart preserve-fw-state".to_owned(),
        ];

        config.maps.insert(DENY_ALL_MAP.to_owned(), vec!["deny 10".to_owned()]);
        config.source = config.add_route_map(vec![
            "permit 10".to_owned(),
            format!("match interface {}", settings.interface),
            // The metric that marks an address on old kernels would become its MED.
            "set metric 0".to_owned(),
            // BIRD sends this origin too, so routers use nodes with either daemon as equal next hops.
            "set origin igp".to_owned(),
        ]);

        for session in &settings.sessions {
            let families = session.families.iter().map(|&family| {
                let map = config.add_export_map(session, family, desired);
                (family_keyword(family).to_owned(), map)
            });
            let families = families.collect();
            let options = neighbor_options(session, config.asn);
            let neighbor = FrrNeighbor { options, families };
            config.neighbors.insert(neighbor_name(&session.peer), neighbor);
        }
        Ok(config)
    }

    /// Records that bfdd has stopped or is new, while bgpd has kept running.
    pub(super) fn forget_bfd_profile(&mut self) {
        self.bfd.clear();
    }

    /// The AS numbers that `router bgp` can have, the preferred ones first. A change of that number reopens all
    /// sessions.
    fn router_as_candidates(&self, settings: &DaemonSettings, running: Option<&Self>) -> Vec<u32> {
        // If the node has another AS in all sessions, none of them can stay open.
        let running = running.filter(|running| !running.local_asns.is_disjoint(&self.local_asns));
        let configured = settings.asn.filter(|asn| self.local_asns.contains(asn));
        let preferred = running.map(|running| running.asn).into_iter().chain(configured);
        preferred.chain(self.local_asns.iter().copied()).collect()
    }

    /// Adds a route map and returns its name.
    fn add_route_map(&mut self, entries: Vec<String>) -> String {
        let name = format!("MAP-{}", content_hash(&entries.join("\n")));
        self.maps.insert(name.clone(), entries);
        name
    }

    /// Adds a prefix list and returns its name. `ip` is FRR's keyword for the family.
    fn add_prefix_list(&mut self, ip: &str, prefixes: &[RoutedPrefixes]) -> String {
        let lines = prefixes.iter().map(|RoutedPrefixes { net, length }| {
            let exact = format!(" ge {length} le {length}");
            format!("permit {net}{}", if net.prefix_len() < *length { &exact } else { "" })
        });
        let lines: Vec<String> = lines.collect();

        let name = format!("LIST-{}", content_hash(&lines.join("\n")));
        let lines = lines.iter().map(|line| format!("{ip} prefix-list {name} {line}"));
        self.lists.insert(name.clone(), lines.collect());
        name
    }

    /// Adds the route map for the routes of a family that a session exports, and returns its name.
    fn add_export_map(&mut self, session: &BgpSession, family: Family, desired: &DaemonConfig) -> String {
        let global_communities = &desired.settings.communities;
        let filter = desired.policies.export_filter(&session.names, family);
        let next_hop = session.next_hop(family).map(|ip| match family {
            Family::V4 => format!("set ip next-hop {ip}"),
            Family::V6 => format!("set ipv6 next-hop global {ip}"),
        });

        let mut entries = Vec::new();
        let mut sequence = 10;
        for ExportRule { prefixes, attributes } in filter.rules {
            let ip = if family == Family::V4 { "ip" } else { "ipv6" };
            let list = self.add_prefix_list(ip, &prefixes);
            let action = if attributes.is_some() { "permit" } else { "deny" };
            entries.push(format!("{action} {sequence}"));
            entries.push(format!("match {ip} address prefix-list {list}"));
            if let Some(attributes) = attributes {
                entries.extend(next_hop.clone());
                let communities = global_communities.iter().chain(&attributes.communities);
                entries.extend(community_lines(communities));
                let preference = attributes.local_preference;
                entries.extend(preference.map(|value| format!("set local-preference {value}")));
                entries.extend(attributes.med.map(|value| format!("set metric {value}")));
                if attributes.prepend > 0 && !session.is_internal() {
                    let path = format!(" {}", session.local_as).repeat(attributes.prepend.into());
                    entries.push(format!("set as-path prepend{path}"));
                }
            }
            sequence += 10;
        }

        // A route map denies whatever matches no entry.
        if filter.accepts_others {
            entries.push(format!("permit {sequence}"));
            entries.extend(next_hop);
            entries.extend(community_lines(global_communities.iter()));
        }
        self.add_route_map(entries)
    }

    /// The commands that turn the previous configuration into this one. `previous` is `None` if the daemons have just
    /// started.
    pub(super) fn commands_since(&self, previous: Option<&Self>) -> FrrCommands {
        let mut commands = FrrCommands::default();
        if previous.is_none() {
            // Some neighbors are behind the default route.
            commands.zebra = ["ip", "ipv6"].map(|ip| format!("{ip} nht resolve-via-default")).into();
        }
        if previous.map(|previous| &previous.bfd) != Some(&self.bfd) {
            commands.bfdd.clone_from(&self.bfd);
        }

        let empty = Self::default();
        let old = previous.unwrap_or(&empty);
        let restarts_router = self.restarts_router(old);
        let running = if restarts_router { &empty } else { old };
        let bgpd = &mut commands.bgpd;
        if restarts_router && old.asn > 0 {
            bgpd.push(format!("no router bgp {}", old.asn));
        }

        for (_, lines) in self.lists.iter().filter(|(name, _)| !old.lists.contains_key(*name)) {
            bgpd.extend(lines.iter().cloned());
        }
        for (name, entries) in self.maps.iter().filter(|(name, _)| !old.maps.contains_key(*name)) {
            for line in entries {
                match line.split_once(' ') {
                    Some(("permit" | "deny", _)) => bgpd.push(format!("route-map {name} {line}")),
                    _ => bgpd.push(line.clone()),
                }
            }
            bgpd.push("exit".to_owned());
        }

        let has_changes = running.neighbors != self.neighbors || running.networks != self.networks;
        if self.asn > 0 && (restarts_router || has_changes) {
            self.push_router_commands(running, restarts_router, bgpd);
        }

        let unused = old.maps.keys().filter(|name| !self.maps.contains_key(*name));
        bgpd.extend(unused.map(|name| format!("no route-map {name}")));
        for (name, lines) in old.lists.iter().filter(|(name, _)| !self.lists.contains_key(*name)) {
            let ip = lines.first().and_then(|line| line.split(' ').next());
            bgpd.push(format!("no {} prefix-list {name}", ip.unwrap_or_default()));
        }
        commands
    }

    /// Whether [`Self::commands_since`] adds a neighbor whose BFD [`Self::restart_commands`] must enable later.
    ///
    /// FRR recreates a BFD session once the first TCP connection shows its interface. If BFD is up by then, the router
    /// takes that for a failure, and drops the routes that it kept for a graceful restart.
    pub(super) fn defers_bfd(&self, previous: Option<&Self>) -> bool {
        let running = previous.filter(|old| !self.restarts_router(old));
        let mut with_bfd = self.neighbors.iter().filter(|(_, neighbor)| neighbor.has_bfd());
        with_bfd.any(|(name, neighbor)| running.is_none_or(|running| !running.has_same_session(name, neighbor)))
    }

    fn restarts_router(&self, old: &Self) -> bool {
        (old.asn, &old.options, &old.source) != (self.asn, &self.options, &self.source)
    }

    /// The commands that open sessions which FRR does not open by itself, and that enable BFD. `states` is the reply
    /// to `show bgp neighbors json`.
    ///
    /// - FRR 10.3 opens no session while BFD is down, and many routers start BFD only for an open session. If
    ///   `may_pause_bfd`, such a session is restarted without BFD. The next call enables BFD again.
    /// - FRR does not connect to a router that restarts gracefully, although it may not listen either. Only a shutdown
    ///   of the neighbor ends that wait. It discards the router's routes, of which the node accepts none.
    pub(super) fn restart_commands(&self, states: &Value, may_pause_bfd: bool) -> Vec<String> {
        let mut commands = Vec::new();
        for (name, neighbor) in &self.neighbors {
            let Some(state) = states.get(name) else { continue };
            let text_at = |pointer: &str| state.pointer(pointer).and_then(Value::as_str);
            let is_idle = text_at("/bgpState").map(str::parse) == Some(Ok(BgpState::Idle));
            let mut needs_restart = text_at("/bgpStateIs") == Some(WAITS_FOR_RESTARTING_PEER);

            match text_at("/peerBfdInfo/status") {
                _ if !neighbor.has_bfd() => {}
                None => commands.push(format!("neighbor {name} {BFD_OPTION}")),
                Some(bfd) if is_idle && may_pause_bfd && bfd.ends_with("Down") => {
                    commands.push(format!("no neighbor {name} bfd"));
                    needs_restart = true;
                }
                Some(_) => {}
            }
            if needs_restart {
                commands.extend([
                    format!("neighbor {name} shutdown"),
                    format!("no neighbor {name} shutdown"),
                ]);
            }
        }

        if !commands.is_empty() {
            commands.insert(0, format!("router bgp {}", self.asn));
        }
        commands
    }

    /// The commands that add and remove the `network` statements of a family.
    fn network_commands(&self, running: &Self, family: Family) -> Vec<String> {
        let is_in_family = |net: &&IpNet| Family::of(net.addr()) == family;
        let added = self.networks.difference(&running.networks).filter(is_in_family);
        let removed = running.networks.difference(&self.networks).filter(is_in_family);
        added
            .map(|net| format!("network {net}"))
            .chain(removed.map(|net| format!("no network {net}")))
            .collect()
    }

    /// Whether a neighbor is configured with the same options and families, so that its session stays open.
    fn has_same_session(&self, name: &str, other: &FrrNeighbor) -> bool {
        let neighbor = self.neighbors.get(name);
        neighbor.is_some_and(|own| own.options == other.options && own.families.keys().eq(other.families.keys()))
    }

    /// The commands below `router bgp`.
    fn push_router_commands(&self, running: &Self, restarts_router: bool, bgpd: &mut Vec<String>) {
        bgpd.push(format!("router bgp {}", self.asn));
        if restarts_router {
            bgpd.extend(self.options.iter().cloned());
        }

        for (name, neighbor) in &running.neighbors {
            if !self.has_same_session(name, neighbor) {
                let kind = if neighbor.is_interface() { " interface" } else { "" };
                bgpd.push(format!("no neighbor {name}{kind}"));
            }
        }

        let mut added: Vec<_> = self.neighbors.iter().collect();
        added.retain(|(name, neighbor)| !running.has_same_session(name, neighbor));
        for (name, neighbor) in &added {
            let options = neighbor.options.iter().filter(|option| *option != BFD_OPTION);
            for (index, option) in options.enumerate() {
                bgpd.push(format!("neighbor {name} {option}"));
                // A session that opens before all of this is configured may send nothing.
                if index == 0 {
                    bgpd.push(format!("neighbor {name} shutdown"));
                }
            }
        }

        for family in [Family::V4, Family::V6] {
            let networks = self.network_commands(running, family);
            let mut lines = Vec::new();
            let family = family_keyword(family);
            if restarts_router {
                lines.push(format!("redistribute connected route-map {}", self.source));
            }
            for (name, neighbor) in &self.neighbors {
                let Some(map) = neighbor.families.get(family) else {
                    continue;
                };
                let is_unchanged = running.has_same_session(name, neighbor);
                if !is_unchanged {
                    lines.push(format!("neighbor {name} activate"));
                    lines.push(format!("neighbor {name} route-map {DENY_ALL_MAP} in"));
                }
                let old_map = running.neighbors.get(name).and_then(|old| old.families.get(family));
                if !is_unchanged || old_map != Some(map) {
                    lines.push(format!("neighbor {name} route-map {map} out"));
                }
            }
            // FRR applies each command at once, so a new prefix must follow its route maps.
            lines.extend(networks);

            if !lines.is_empty() {
                bgpd.push(format!("address-family {family} unicast"));
                bgpd.extend(lines);
                bgpd.push("exit-address-family".to_owned());
            }
        }

        bgpd.extend(added.iter().map(|(name, _)| format!("no neighbor {name} shutdown")));
        bgpd.push("exit".to_owned());
    }
}

impl FrrNeighbor {
    fn has_bfd(&self) -> bool {
        self.options.iter().any(|option| option == BFD_OPTION)
    }

    fn is_interface(&self) -> bool {
        let first = self.options.first();
        first.is_some_and(|option| option.starts_with("interface remote-as"))
    }
}

/// Lines of a route map that add communities.
fn community_lines<'a>(to_add: impl Iterator<Item = &'a Community>) -> Vec<String> {
    let mut standard = String::new();
    let mut large = String::new();
    // A group can repeat the global communities, and FRR limits a command to 4096 bytes.
    let mut seen = BTreeSet::new();
    for community in to_add.filter(|community| seen.insert(**community)) {
        let _ = match community {
            Community::Standard(a, b) => write!(standard, "{a}:{b} "),
            Community::Large(a, b, c) => write!(large, "{a}:{b}:{c} "),
        };
    }

    let standard = (!standard.is_empty()).then(|| format!("set community {standard}additive"));
    let large = (!large.is_empty()).then(|| format!("set large-community {large}additive"));
    standard.into_iter().chain(large).collect()
}

/// The AS of `router bgp`: that of the internal sessions, since FRR cannot have any in another AS. Without those it is
/// the first suitable candidate, and without any session 0.
fn router_as(sessions: &[BgpSession], candidates: &[u32]) -> Result<u32, String> {
    let mut internal = sessions.iter().filter(|session| session.is_internal());
    if let Some(first) = internal.next() {
        return match internal.find(|other| other.local_as != first.local_as) {
            Some(other) => Err(format!(
                "FRR cannot have internal sessions in two autonomous systems on one node ({} and {}): use BIRD, or one \
                 AS",
                first.local_as, other.local_as
            )),
            None => Ok(first.local_as),
        };
    }

    // FRR 8 would treat a neighbor in this AS as internal.
    let has_no_neighbor = |asn: &&u32| sessions.iter().all(|session| session.asn != RemoteAs::Number(**asn));
    let asn = candidates.iter().find(has_no_neighbor).or(candidates.first());
    Ok(asn.copied().unwrap_or_default())
}

fn neighbor_name(peer: &SessionPeer) -> String {
    match peer {
        SessionPeer::Address(ip, _) => ip.to_string(),
        SessionPeer::Interface(name) => name.clone(),
    }
}

fn neighbor_options(session: &BgpSession, router_as: u32) -> Vec<String> {
    let asn = session.asn;
    let mut lines = match &session.peer {
        SessionPeer::Address(_, None) => vec![format!("remote-as {asn}")],
        SessionPeer::Address(_, Some(interface)) => vec![format!("remote-as {asn}"), format!("interface {interface}")],
        SessionPeer::Interface(_) => vec![format!("interface remote-as {asn}")],
    };

    if session.local_as != router_as {
        lines.push(format!("local-as {} no-prepend replace-as", session.local_as));
    }
    lines.extend(session.port.map(|port| format!("port {port}")));
    lines.extend(session.source.map(|ip| format!("update-source {ip}")));

    lines.push(format!("timers {} {}", session.keepalive_secs(), session.hold_time));
    lines.push("timers connect 5".to_owned());
    lines.extend(session.is_passive.then(|| "passive".to_owned()));
    lines.extend(session.multihop.map(|hops| format!("ebgp-multihop {hops}")));
    lines.extend(session.bfd.then(|| BFD_OPTION.to_owned()));
    lines.extend(session.graceful_restart.then(|| "graceful-restart".to_owned()));
    lines.extend(session.password.iter().map(|password| format!("password {password}")));
    lines
}
