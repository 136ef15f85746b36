//! Generates FRR's configuration, as commands for its bgpd and bfdd daemons.
//!
//! FRR can't load a complete configuration into a running daemon, so only the differences from the previous
//! configuration are sent. A session stays up unless its own options change. Route maps are named after a hash of their
//! content, and are never modified.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crds::Family;
use crds::bgp::{RemoteAs, RoutedPrefixes};
use decisions::placement::dummy_interface::dummy_interfaces;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::route_policy::{Community, ExportRule};
use super::{BgpSession, DaemonConfig, DaemonSettings, GRACEFUL_RESTART_SECS, SessionPeer, content_hash};
use crate::status::BgpState;
use crate::status::frr::family_keyword;

/// A complete configuration for bgpd and bfdd.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FrrConfig {
    /// The AS number in the `router bgp` command.
    asn: u32,
    /// The local AS numbers of all sessions.
    #[serde(default)]
    local_asns: BTreeSet<u32>,
    /// The options under `router bgp`. If any of them changes, the whole router is reconfigured from scratch.
    options: Vec<String>,
    /// The configuration commands for bfdd.
    bfd: Vec<String>,
    /// The lines of each route map, by name.
    maps: BTreeMap<String, Vec<String>>,
    /// The commands that define each prefix list, by name.
    lists: BTreeMap<String, Vec<String>>,
    /// The name of the route map that selects which connected routes to advertise.
    source: String,
    /// The prefixes that need a `network` statement, because `redistribute connected` can miss them.
    #[serde(default)]
    networks: BTreeSet<IpNet>,
    neighbors: BTreeMap<String, FrrNeighbor>,
}

/// The configuration of one bgpd neighbor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct FrrNeighbor {
    /// The arguments of each `neighbor NAME` command under `router bgp`. If any of them changes, the session is
    /// restarted.
    options: Vec<String>,
    /// The session's address families, each with the name of its outbound route map.
    families: BTreeMap<String, String>,
}

/// The commands to send to each of FRR's daemons.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct FrrCommands {
    /// Errors from these commands are ignored. FRR 10 rejects them, but their settings are its defaults.
    pub(super) zebra: Vec<String>,
    pub(super) bgpd: Vec<String>,
    pub(super) bfdd: Vec<String>,
}

/// The inbound route map, which rejects every route that a neighbor sends.
const DENY_ALL_MAP: &str = "NOTHING";
/// The option that enables BFD for a neighbor.
const BFD_OPTION: &str = "bfd profile node";
/// The `bgpStateIs` value that FRR reports while it waits for a neighbor's graceful restart. Its connect timer is
/// stopped during that time.
const WAITS_FOR_RESTARTING_PEER: &str = "passiveNSF";

impl FrrConfig {
    /// Builds the configuration that should replace `running`.
    ///
    /// # Errors
    /// Fails if FRR doesn't support this combination of sessions.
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
            // FRR's default minimum TTL is 254, which would drop packets from multihop neighbors.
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
        let interfaces = dummy_interfaces(&settings.interface).zip((10..).step_by(10));
        let entries = interfaces.flat_map(|(interface, sequence)| {
            [
                format!("permit {sequence}"),
                format!("match interface {interface}"),
                // On old kernels, VIPs are marked with a route metric, which FRR would otherwise advertise as the MED.
                "set metric 0".to_owned(),
                // Use the same origin as BIRD, so that routers treat BIRD nodes and FRR nodes as equal-cost next hops.
                "set origin igp".to_owned(),
            ]
        });
        config.source = config.add_route_map(entries.collect());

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

    /// Records that bfdd has lost its configuration, because it stopped or restarted while bgpd kept running.
    pub(super) fn forget_bfd_profile(&mut self) {
        self.bfd.clear();
    }

    /// Returns the AS numbers that `router bgp` could use, in order of preference. The current number comes first,
    /// because changing it restarts all sessions.
    fn router_as_candidates(&self, settings: &DaemonSettings, running: Option<&Self>) -> Vec<u32> {
        // If every session's local AS has changed, all sessions restart anyway, so the current number isn't preferred.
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

    /// Adds a prefix list and returns its name. `ip` is FRR's keyword for the IP family: `ip` or `ipv6`.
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

    /// Adds the outbound route map for one IP family of a session, and returns its name.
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

        // A route map denies any route that matches none of its entries, so add a catch-all entry if needed.
        if filter.accepts_others {
            entries.push(format!("permit {sequence}"));
            entries.extend(next_hop);
            entries.extend(community_lines(global_communities.iter()));
        }
        self.add_route_map(entries)
    }

    /// Returns the commands that change the `previous` configuration into this one. `previous` is `None` if the daemons
    /// have just started.
    pub(super) fn commands_since(&self, previous: Option<&Self>) -> FrrCommands {
        let mut commands = FrrCommands::default();
        if previous.is_none() {
            // Some neighbors are only reachable through the default route, which older FRR versions don't use for next
            // hop tracking by default.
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

    /// Whether [`Self::commands_since`] adds a neighbor without its BFD option, which [`Self::restart_commands`] must
    /// then enable later.
    ///
    /// FRR recreates a BFD session once the first TCP connection reveals its interface. If BFD is already up by then,
    /// the router sees a failure, and drops the routes that it was keeping for a graceful restart.
    pub(super) fn defers_bfd(&self, previous: Option<&Self>) -> bool {
        let running = previous.filter(|old| !self.restarts_router(old));
        let mut with_bfd = self.neighbors.iter().filter(|(_, neighbor)| neighbor.has_bfd());
        with_bfd.any(|(name, neighbor)| running.is_none_or(|running| !running.has_same_session(name, neighbor)))
    }

    fn restarts_router(&self, old: &Self) -> bool {
        (old.asn, &old.options, &old.source) != (self.asn, &self.options, &self.source)
    }

    /// Returns the commands that restart stalled sessions, and enable BFD for neighbors that were added without it.
    /// `states` is the reply to `show bgp neighbors json`. FRR won't open a session by itself in two cases:
    ///
    /// - FRR 10.3 doesn't open a session while BFD is down, but many routers only start BFD once the session is up. If
    ///   `may_pause_bfd` is set, the session is restarted without BFD, and the next call enables BFD again.
    /// - FRR doesn't connect to a router that is in a graceful restart, even if FRR isn't listening for it either. The
    ///   only way to end that wait is to shut the neighbor down. That discards the router's routes, which is harmless
    ///   because the node accepts none.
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

    /// Returns the commands that add and remove `network` statements for one IP family.
    fn network_commands(&self, running: &Self, family: Family) -> Vec<String> {
        let is_in_family = |net: &&IpNet| Family::of(net.addr()) == family;
        let added = self.networks.difference(&running.networks).filter(is_in_family);
        let removed = running.networks.difference(&self.networks).filter(is_in_family);
        added
            .map(|net| format!("network {net}"))
            .chain(removed.map(|net| format!("no network {net}")))
            .collect()
    }

    /// Whether the neighbor `name` has the same options and families as `other`, so that its session can stay up.
    fn has_same_session(&self, name: &str, other: &FrrNeighbor) -> bool {
        let neighbor = self.neighbors.get(name);
        neighbor.is_some_and(|own| own.options == other.options && own.families.keys().eq(other.families.keys()))
    }

    /// Appends the commands for the `router bgp` section.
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
                // Keep the neighbor shut down until it is fully configured. A session that comes up earlier may not
                // send any routes.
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
            // FRR applies each command immediately, so add new prefixes only after the route maps that apply to them.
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

/// Returns the route map lines that add these communities.
fn community_lines<'a>(to_add: impl Iterator<Item = &'a Community>) -> Vec<String> {
    let mut standard = String::new();
    let mut large = String::new();
    // Remove duplicates, because a ServiceGroup can repeat the global communities and FRR limits a command to 4096
    // bytes.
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

/// Chooses the AS number for `router bgp`. If there are iBGP sessions, it must be their AS, because FRR supports iBGP
/// only in the router's own AS. Otherwise it is the first suitable candidate, or 0 if there are no sessions.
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

    // Avoid an AS that any neighbor is in, because FRR 8 would treat that neighbor as iBGP.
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
