//! Generates the configuration file for BIRD 2 and 3.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use crds::Family;
use crds::bgp::{RemoteAs, RoutedPrefixes};
use decisions::allocation::message_parts::join_all;
use decisions::placement::dummy_interface::dummy_interfaces;
use ipnet::IpNet;

use super::route_policy::{Community, ExportRule};
use super::{BgpSession, DaemonConfig, GRACEFUL_RESTART_SECS, SessionPeer, content_hash};
use crate::status::frr::family_keyword;

/// BIRD won't open a session without a listening socket. Sessions that only make outgoing connections listen on this
/// port, which leaves port 179 free.
const UNUSED_LISTEN_PORT: u16 = 7940;
/// After a restart, BIRD waits up to this many seconds for all of its sessions to come back before it sends any routes.
const RECOVERY_WAIT_SECS: u16 = 10;

pub(super) fn render_config(config: &DaemonConfig) -> String {
    let settings = &config.settings;
    let router_id = settings.router_id;
    let interfaces: Vec<_> = dummy_interfaces(&settings.interface).collect();
    let interfaces = interfaces.join("\", \"");
    let mut text = format!(
        "# Written by `lbnodeagent bgp` from spec.bgp of the LBNodeAgents.\n\
         log stderr all;\n\
         router id {router_id};\n\
         graceful restart wait {RECOVERY_WAIT_SECS};\n\
         protocol device {{ scan time 10; }}\n\
         \n\
         # Only addresses that the node agent adds to these interfaces are announced.\n\
         protocol direct {{ ipv4; ipv6; interface \"{interfaces}\"; }}\n"
    );

    if settings.uses_bfd() {
        push_bfd_protocol(&mut text, settings.bfd);
    }
    push_static_protocols(&mut text, &config.explicit_prefixes);
    push_radv_protocol(&mut text, &settings.sessions);

    let mut filters = BTreeMap::new();
    let protocols: String = settings
        .sessions
        .iter()
        .map(|session| render_protocol(session, config, &mut filters))
        .collect();

    for (name, lines) in filters {
        let _ = write!(text, "\nfilter {name} {{\n{lines}}}\n");
    }
    text + &protocols
}

fn push_bfd_protocol(text: &mut String, (interval, multiplier): (u16, u8)) {
    let timers = format!("{{ interval {interval} ms; multiplier {multiplier}; }}");
    let _ = write!(
        text,
        "\nprotocol bfd {{\n  interface \"*\" {timers};\n  multihop {timers};\n}}\n"
    );
}

/// Adds a static route for each prefix. The next hop is inside the prefix, so BIRD withdraws the route by itself when
/// the prefix's last address is removed.
fn push_static_protocols(text: &mut String, prefixes: &BTreeSet<IpNet>) {
    for family in [Family::V4, Family::V6] {
        let channel = family_keyword(family);
        let _ = write!(text, "\nprotocol static prefixes_{channel} {{\n  {channel};\n");
        for prefix in prefixes.iter().filter(|prefix| Family::of(prefix.addr()) == family) {
            // A subnet's network address isn't a valid next hop.
            let next_hop = prefix.hosts().find(|host| *host != prefix.network());
            let _ = writeln!(text, "  route {prefix} via {};", next_hop.unwrap_or(prefix.network()));
        }
        text.push_str("}\n");
    }
}

/// Adds the export filter for one IP family of a session to `filters`, and returns its name.
fn add_export_filter(
    session: &BgpSession,
    family: Family,
    config: &DaemonConfig,
    filters: &mut BTreeMap<String, String>,
) -> String {
    let mut lines = String::from("  if source != RTS_DEVICE && source != RTS_STATIC then reject;\n");
    for community in &config.settings.communities {
        let _ = writeln!(lines, "  {}", add_community_statement(community));
    }

    let filter = config.policies.export_filter(&session.names, family);
    for ExportRule { prefixes, attributes } in filter.rules {
        let set = |RoutedPrefixes { net, length }| format!("{net}{{{length},{length}}}");
        let sets = join_all(prefixes.into_iter().map(set), ", ");
        let _ = write!(lines, "  if net ~ [ {sets} ] then ");
        let Some(attributes) = attributes else {
            lines.push_str("reject;\n");
            continue;
        };

        let mut actions: Vec<String> = attributes.communities.iter().map(add_community_statement).collect();
        let preference = attributes.local_preference;
        actions.extend(preference.map(|value| format!("bgp_local_pref = {value};")));
        actions.extend(attributes.med.map(|med| format!("bgp_med = {med};")));
        if !session.is_internal() {
            let prepend = format!("bgp_path.prepend({});", session.local_as);
            actions.extend((0..attributes.prepend).map(|_| prepend.clone()));
        }
        actions.push("accept;".to_owned());
        let _ = writeln!(lines, "{{ {} }}", actions.join(" "));
    }

    lines.push_str(if filter.accepts_others {
        "  accept;\n"
    } else {
        "  reject;\n"
    });
    let name = format!("announced_{}", content_hash(&lines));
    filters.insert(name.clone(), lines);
    name
}

fn add_community_statement(community: &Community) -> String {
    match community {
        Community::Standard(a, b) => format!("bgp_community.add(({a}, {b}));"),
        Community::Large(a, b, c) => format!("bgp_large_community.add(({a}, {b}, {c}));"),
    }
}

/// Enables router advertisements on the interfaces of unnumbered sessions, because that is how the router discovers
/// this node. The advertisements offer neither a route nor a prefix.
fn push_radv_protocol(text: &mut String, sessions: &[BgpSession]) {
    let mut interfaces = String::new();
    for session in sessions {
        if let SessionPeer::Interface(name) = &session.peer {
            let options = "max ra interval 10; default lifetime 0; prefix ::/0 { skip; };";
            let _ = writeln!(interfaces, "  interface \"{name}\" {{ {options} }};");
        }
    }

    if !interfaces.is_empty() {
        let _ = write!(text, "\nprotocol radv {{\n{interfaces}}}\n");
    }
}

/// Renders the `protocol bgp` block for one session. BIRD keeps the session up across reloads as long as the block's
/// name and options are unchanged.
fn render_protocol(session: &BgpSession, config: &DaemonConfig, filters: &mut BTreeMap<String, String>) -> String {
    let mut local = session.source.map_or_else(String::new, |ip| format!("{ip} "));
    if !config.listen_for.contains(&session.peer) {
        let _ = write!(local, "port {UNUSED_LISTEN_PORT} ");
    }
    let mut lines = vec![format!("local {local}as {}", session.local_as)];

    let port = session.port.map_or_else(String::new, |port| format!(" port {port}"));
    let asn = match session.asn {
        RemoteAs::Number(number) => format!("as {number}"),
        RemoteAs::External => "external".to_owned(),
    };
    match &session.peer {
        SessionPeer::Address(ip, interface) => {
            lines.push(format!("neighbor {ip}{port} {asn}"));
            lines.extend(interface.iter().map(|name| format!("interface \"{name}\"")));
        }
        SessionPeer::Interface(name) => {
            lines.push(format!("neighbor range fe80::/10{port} {asn}"));
            lines.push(format!("interface \"{name}\""));
            lines.push(format!("dynamic name \"{name}-\""));
        }
    }

    // By default, BIRD treats an iBGP neighbor as multihop, and sends BFD packets to port 4784. FRR and most switches
    // expect port 3784 from a neighbor in their own subnet, so mark those sessions as `direct`. BIRD also rejects
    // multihop for a session that is bound to an interface.
    if let Some(hops) = session.multihop {
        lines.push(format!("multihop {hops}"));
    } else if session.is_internal() && (session.peer.has_interface() || session.bfd && session.is_on_link) {
        lines.push("direct".to_owned());
    }

    lines.push(format!("hold time {}", session.hold_time));
    lines.push("connect delay time 1".to_owned());
    lines.push("connect retry time 5".to_owned());
    lines.push("error wait time 5, 30".to_owned());
    lines.extend(session.is_passive.then(|| "passive".to_owned()));
    lines.extend(session.bfd.then(|| "bfd".to_owned()));
    lines.extend(session.password.iter().map(|text| format!("password \"{text}\"")));
    if session.graceful_restart {
        lines.push("graceful restart on".to_owned());
        lines.push(format!("graceful restart time {GRACEFUL_RESTART_SECS}"));
    }

    for &family in &session.families {
        let filter = add_export_filter(session, family, config, filters);
        let is_extended = family == Family::V4 && matches!(session.peer, SessionPeer::Interface(_));
        let extended = if is_extended { "extended next hop; " } else { "" };
        let address = session
            .next_hop(family)
            .map_or_else(String::new, |ip| format!("next hop address {ip}; "));
        // Without `next hop self`, iBGP neighbors would receive the static routes' next hops.
        let options = format!("{extended}{address}next hop self; import none; export filter {filter};");
        lines.push(format!("{} {{ {options} }}", family_keyword(family)));
    }

    let name = protocol_name(&session.peer);
    let body = lines.join(";\n  ");
    format!("\nprotocol bgp '{name}' {{\n  {body};\n}}\n")
}

/// Names the protocol after its peer, so that reordering the neighbors doesn't restart any session.
fn protocol_name(peer: &SessionPeer) -> String {
    match peer {
        SessionPeer::Address(ip, None) => ip.to_string(),
        SessionPeer::Address(ip, Some(interface)) => format!("{ip}-{interface}"),
        SessionPeer::Interface(name) => format!("{name}-"),
    }
}
