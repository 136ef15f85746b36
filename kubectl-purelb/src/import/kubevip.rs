//! kube-vip and its cloud provider: a `ConfigMap` with pools by namespace, and a `DaemonSet` whose environment says how it announces.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use crds::pool::{address, number};
use serde_json::{Value, json};

use super::bgp::{self, FAR, PeerSettings, others};
use super::{
    Announcer, ControllerNamespaces, Draft, Peer, Pool, Way, Written, called, exactly, list, of_kind, ranges, text,
    united,
};

const CONFIG: &str = "kubevip";
/// The interface that hosts talk to themselves on: with BGP kube-vip keeps the addresses there.
const LOOPBACK: &str = "lo";

/// Variables that are translated, or concern kube-vip's own working alone.
const KNOWN: [&str; 46] = [
    "address",
    "annotation",
    "backend_health_check_interval",
    "bgp_as",
    "bgp_enable",
    "bgp_multihop",
    "bgp_peeraddress",
    "bgp_peeras",
    "bgp_peerpass",
    "bgp_peers",
    "config_file",
    "cp_detect",
    "cp_enable",
    "cp_namespace",
    "disable_service_updates",
    "dns_mode",
    "enable_endpoints",
    "enable_node_labeling",
    "health_check_port",
    "iptables_backend",
    "k8s_config_file",
    "kubernetes_addr",
    "lb_enable",
    "lb_fwdmethod",
    "lb_port",
    "port",
    "prometheus_server",
    "svc_election",
    "svc_enable",
    "svc_leasename",
    "vip_address",
    "vip_arp",
    "vip_arpRate",
    "vip_cidr",
    "vip_interface",
    "vip_interfaceloglobal",
    "vip_leaderelection",
    "vip_leaseannotations",
    "vip_leaseduration",
    "vip_leasename",
    "vip_loglevel",
    "vip_nodename",
    "vip_renewdeadline",
    "vip_retryperiod",
    "vip_servicesinterface",
    "vip_subnet",
];

pub(super) fn read(objects: &[Value], draft: &mut Draft) {
    let home = ControllerNamespaces::of(objects, Peer::KubeVip);
    let is_it = |container: &&Value| text(container, "/image").is_some_and(|image| image.contains("kube-vip"));
    let workloads = of_kind(objects, "apps", "DaemonSet").chain(of_kind(objects, "", "Pod"));
    let workloads = home.own(
        workloads.filter(|workload| containers(workload).any(|it| is_it(&it))),
        draft,
    );
    let containers = workloads
        .into_iter()
        .flat_map(|workload| containers(workload).map(move |container| (workload, container)));
    let mut way = Way::Local;
    // Static Pods are one for each node, and all alike.
    let mut seen = BTreeSet::new();
    for (workload, container) in containers.filter(|(_, container)| is_it(container)) {
        draft.peers.insert(Peer::KubeVip);
        let env: BTreeMap<&str, &str> = list(container, "/env")
            .filter_map(|variable| Some((text(variable, "/name")?, text(variable, "/value")?)))
            .collect();
        let is_routed = env.get("bgp_enable").is_some_and(|value| *value == "true");
        if is_routed {
            way = Way::Routed { v4: 32, v6: 128 };
        }
        if seen.insert(env.clone()) {
            announced(workload, &env, is_routed, draft);
        }
    }
    let configs = of_kind(objects, "", "ConfigMap").filter(|config| super::name_of(config) == CONFIG);
    for config in home.own(configs, draft) {
        draft.peers.insert(Peer::KubeVip);
        pools(config, way, draft);
    }
}

/// The containers of a workload or a Pod.
fn containers(workload: &Value) -> impl Iterator<Item = &Value> {
    let pods = ["/spec/template/spec/containers", "/spec/containers"];
    pods.into_iter().flat_map(|at| list(workload, at))
}

/// How its environment has it announce.
fn announced(workload: &Value, env: &BTreeMap<&str, &str>, is_routed: bool, draft: &mut Draft) {
    let origin = called(workload);
    if env.get("cp_enable").is_some_and(|value| *value == "true") {
        draft.remark(
            &origin,
            "it serves the API server's address, which belongs to no Service: keep kube-vip for that, with svc_enable: \"false\"",
        );
    }
    let settings = json!(env);
    let (of_sessions, others): (Vec<String>, Vec<String>) = others(Some(&settings), &KNOWN)
        .into_iter()
        .partition(|setting| setting.starts_with("bgp_") || setting.starts_with("mpbgp_"));
    if !others.is_empty() {
        draft.remark(&origin, format!("not carried over: {}", others.join(", ")));
    }
    if is_routed {
        for (name, session) in sessions(env) {
            let others = [session.others.clone(), of_sessions.clone()].concat();
            bgp::add(
                draft,
                &format!("{origin}, peer {name}"),
                PeerSettings { others, ..session },
            );
        }
        return;
    }
    let given = |key: &str| {
        env.get(key)
            .copied()
            .filter(|name| !name.is_empty() && *name != LOOPBACK)
    };
    if let Some(interface) = given("vip_servicesinterface").or_else(|| given("vip_interface")) {
        draft.announcers.push(Announcer {
            origin,
            interfaces: exactly(&[interface]),
            selectors: Vec::new(),
        });
    }
}

/// The routers: those of `bgp_peers`, each as `address:AS:password:multihop`, else the one that has variables of its own.
fn sessions(env: &BTreeMap<&str, &str>) -> Vec<(String, PeerSettings)> {
    let of = |key: &str| env.get(key).copied().filter(|value| !value.is_empty());
    let local_as = of("bgp_as").and_then(|number| number.parse().ok());
    let session = |address: &str, number: Option<&str>, password: Option<&str>, multihop: Option<&str>| PeerSettings {
        local_as,
        address: address.parse().ok().map(|address: IpAddr| address.to_string()),
        peer_as: number.and_then(|number| number.parse().ok()),
        multihop: multihop.filter(|value| *value == "true").map(|_| FAR),
        others: password
            .filter(|password| !password.is_empty())
            .map(|_| {
                "the password: store it in a Secret, and name the Secret in passwordSecret of the neighbor".to_owned()
            })
            .into_iter()
            .collect(),
        ..PeerSettings::default()
    };
    let Some(peers) = of("bgp_peers") else {
        let address = of("bgp_peeraddress").unwrap_or_default();
        let one = session(address, of("bgp_peeras"), of("bgp_peerpass"), of("bgp_multihop"));
        return vec![(address.to_owned(), one)];
    };
    let peers = peers.split(',').map(str::trim).filter(|peer| !peer.is_empty());
    let read = |peer: &str| {
        // IPv6 is in brackets.
        let (address, rest) = match peer.strip_prefix('[').and_then(|peer| peer.split_once(']')) {
            Some((address, rest)) => (address, rest.strip_prefix(':').unwrap_or_default()),
            None => peer.split_once(':').unwrap_or((peer, "")),
        };
        let parts: Vec<&str> = rest.split(':').collect();
        let part = |number: usize| parts.get(number).copied().filter(|part| !part.is_empty());
        let mut session = session(address, part(0), part(1), part(2));
        session.others.extend(parts.iter().skip(3).map(ToString::to_string));
        (address.to_owned(), session)
    };
    peers.map(read).collect()
}

fn pools(config: &Value, way: Way, draft: &mut Draft) {
    let data: BTreeMap<&str, &str> = config
        .get("data")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .filter_map(|(key, value)| Some((key.as_str(), value.as_str()?)))
        .collect();
    let is_trimmed = data.get("skip-end-ips-in-cidr").is_some_and(|value| *value == "true");
    let mut keys: Vec<(&str, &str)> = data.iter().map(|(key, value)| (*key, *value)).collect();
    keys.sort_by_key(|(key, _)| key.split_once('-').map(|(_, namespace)| namespace));
    for (key, value) in keys {
        let namespace = match key.split_once('-') {
            Some(("cidr" | "range", namespace)) => namespace,
            _ if key == "skip-end-ips-in-cidr" => continue,
            _ => {
                other(config, key, draft);
                continue;
            }
        };
        let is_global = namespace == "global";
        // The cloud provider takes the first of these that is there, and looks at no other.
        let own = format!("cidr-{namespace}");
        let order = [own.as_str(), "cidr-global", key];
        let used = order.into_iter().find(|key| data.contains_key(key));
        let origin = format!("{}, {key}", called(config));
        if let Some(used) = used.filter(|used| *used != key) {
            draft.remark(
                origin,
                format!("left out: kube-vip never used it, since {used} comes first"),
            );
            continue;
        }
        let found = addresses(&origin, value, key.starts_with("cidr") && is_trimmed, draft);
        let name = if is_global { super::DEFAULT } else { namespace };
        draft.pools.push(Pool {
            origin,
            name: name.to_owned(),
            ranges: united(found),
            way,
            is_open: is_global,
            priority: 0,
            namespaces: (!is_global).then(|| namespace.to_owned()).into_iter().collect(),
            is_enforced: !is_global,
            ..Pool::default()
        });
    }
}

fn addresses(origin: &str, value: &str, is_trimmed: bool, draft: &mut Draft) -> Vec<Written> {
    let is_dhcp = |part: &&str| part.split(['/', '-']).any(|ip| ip.trim() == "0.0.0.0");
    let parts = || value.split(',').map(str::trim).filter(|part| !part.is_empty());
    if parts().any(|part| is_dhcp(&part)) {
        draft.remark(
            origin,
            "0.0.0.0 requests an address from DHCP, which Bellwether does not support. Write a range that your DHCP server does not \
             assign, or use an external IPAM (docs/ipam.md)",
        );
    }
    let found = ranges(origin, parts().filter(|part| !is_dhcp(part)), draft);
    if is_trimmed {
        found.into_iter().map(trimmed).collect()
    } else {
        found
    }
}

/// A key that is no pool.
fn other(config: &Value, key: &str, draft: &mut Draft) {
    let message = if key.starts_with("interface-") {
        "it names an interface for a namespace, but localInterface of an LBNodeAgent applies to all addresses of a node"
    } else if key.starts_with("allow-share-") {
        "Services need the same annotation purelb.io/allow-shared-ip to share an address. Services that already share one get the \
         annotation"
    } else if key.starts_with("search-order") {
        "Bellwether assigns the lowest free address first. With balancePools, it uses the range with the fewest addresses in use"
    } else {
        "it has no equivalent"
    };
    draft.remark(format!("{}, {key}", called(config)), message);
}

/// A CIDR without its first and its last address.
fn trimmed(written: Written) -> Written {
    let range = written.range;
    let ends = (
        number(range.first()).checked_add(1),
        number(range.last()).checked_sub(1),
    );
    let (Some(first), Some(last)) = ends else {
        return written;
    };
    if range.family() != Family::V4 || first > last {
        return written;
    }
    let of = |number| address(range.family(), number);
    match (of(first), of(last)) {
        (Some(first), Some(last)) => format!("{first}-{last}").parse().map_or(written, Written::of_range),
        _ => written,
    }
}
