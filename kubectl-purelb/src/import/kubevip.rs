//! kube-vip and its cloud provider: a `ConfigMap` with pools by namespace, and a `DaemonSet` whose environment says how it announces.

use std::collections::BTreeMap;

use crds::Family;
use crds::bgp::{As, SecretKey};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::bgp::{self, MAX_HOPS, PeerSettings};
use super::field::{Field, ReadState, of_kind};
use super::{
    Announcer, ControllerNamespaces, Draft, ImportInput, Peer, Pool, Way, WrittenRange, exactly, ranges, united,
    unread, without_buggy, without_ends,
};

/// Name of the `ConfigMap`, unless the cloud provider has another.
const CONFIG_MAP: &str = "kubevip";
/// With BGP, kube-vip keeps the addresses on this interface.
const LOOPBACK: &str = "lo";
/// kube-vip's default for its own AS number and that of `bgp_peeraddress`.
const DEFAULT_AS: u32 = 65_000;
const HOST_ROUTES: Way = Way::Routed { v4: 32, v6: 128 };

/// Flags of kube-vip, with the variables that override them.
const FLAGS: [(&str, &str); 13] = [
    ("--arp", "vip_arp"),
    ("--bgp", "bgp_enable"),
    ("--bgpHoldTimer", "bgp_hold_time"),
    ("--controlplane", "cp_enable"),
    ("--interface", "vip_interface"),
    ("--localAS", "bgp_as"),
    ("--log", "vip_loglevel"),
    ("--prometheusHTTPServer", "prometheus_server"),
    ("--serviceInterface", "vip_servicesinterface"),
    ("--services", "svc_enable"),
    ("--servicesElection", "svc_election"),
    ("--leaderElection", "vip_leaderelection"),
    ("--table", "vip_routingtable"),
];

/// How a kube-vip announces the addresses of Services.
#[derive(Clone, Debug, Default, PartialEq)]
struct AnnounceMode {
    way: Way,
    /// Labels of its nodes, if one selector describes them.
    nodes: Option<LabelSelector>,
}

pub(super) fn read(input: &ImportInput, draft: &mut Draft) {
    let mut home = ControllerNamespaces::of(input, Peer::KubeVip);
    let workloads = input.objects.iter().filter(|object| container(object).is_some());
    let workloads = home.own(workloads, draft);
    let (providers, speakers): (Vec<&Field>, Vec<&Field>) = workloads.into_iter().partition(|one| is_provider(one));

    let modes: Vec<AnnounceMode> = speakers.iter().filter_map(|one| speaker(one, draft)).collect();
    let mode = modes.iter().find(|mode| mode.way != Way::Local).or(modes.first());
    let mut mode = mode.cloned().unwrap_or_default();
    mode.nodes
        .take_if(|nodes| modes.iter().any(|other| other.nodes.as_ref() != Some(nodes)));

    home.namespaces.extend(config_namespaces(input));
    let configs = home.own(config_maps(input, &providers, draft).into_iter(), draft);
    if configs.is_empty() && !modes.is_empty() {
        draft.remark(
            "kube-vip",
            "the input has no ConfigMap of its cloud provider, so there is no pool. Write a ServiceGroup with the addresses of the \
             Services",
        );
    }
    for config in configs {
        if modes.is_empty() {
            let message =
                "the input has no kube-vip with svc_enable, so its groups are local. If it uses BGP, add its DaemonSet";
            draft.remark(config.title(), message);
        }
        pools(config, &mode, draft);
        unread::report_object(config, draft);
    }
}

/// The namespaces in which the cloud providers look for their `ConfigMap`.
pub(super) fn config_namespaces(input: &ImportInput) -> Vec<String> {
    let home = ControllerNamespaces::of(input, Peer::KubeVip);
    let providers = input
        .objects
        .iter()
        .filter(|one| is_provider(one) && home.contains(one));
    let namespace = |provider| Some(settings(provider).peek("KUBEVIP_NAMESPACE")?.to_owned());
    providers.filter_map(namespace).collect()
}

/// The `ConfigMap`s with pools: those that the cloud providers name, or any with a global pool if the input has no provider.
fn config_maps<'a>(input: &'a ImportInput, providers: &[&Field], draft: &mut Draft) -> Vec<&'a Field> {
    let mut names = Vec::new();
    for provider in providers {
        let settings = settings(provider);
        names.push(settings.text("KUBEVIP_CONFIG_MAP").unwrap_or(CONFIG_MAP).to_owned());
        unread::report_fields(&provider.title(), "kube-vip", &settings, draft);
        provider.mark_read();
    }
    if names.is_empty() {
        names.push(CONFIG_MAP.to_owned());
    }

    let all = of_kind(&input.objects, "", "ConfigMap").into_iter();
    let (configs, mut others): (Vec<&Field>, Vec<&Field>) =
        all.partition(|one| names.iter().any(|name| name == one.name()));
    if !configs.is_empty() || !providers.is_empty() {
        return configs;
    }
    others.retain(|config| {
        config
            .at("data.range-global")
            .or(config.at("data.cidr-global"))
            .is_some()
    });
    others
}

/// The Pod spec of a workload. A Pod that belongs to a workload has none: it repeats the template.
fn pod_spec(object: &Field) -> Option<&Field> {
    let is_owned = |owner: &Field| owner.kind() != "Node";
    match (object.group(), object.kind()) {
        ("apps", "DaemonSet" | "Deployment" | "StatefulSet") => object.at("spec.template.spec"),
        ("", "Pod") if !object.list("metadata.ownerReferences").iter().any(is_owned) => object.at("spec"),
        _ => None,
    }
}

/// The container of kube-vip or of its cloud provider.
fn container(workload: &Field) -> Option<&Field> {
    let is_kube_vip = |container: &&Field| {
        let names = ["image", "name"].into_iter().filter_map(|key| container.peek(key));
        names.into_iter().any(|name| name.contains("kube-vip"))
    };
    pod_spec(workload)?.list("containers").iter().find(is_kube_vip)
}

fn is_provider(workload: &Field) -> bool {
    let names = container(workload)
        .into_iter()
        .flat_map(|one| [one.peek("image"), one.peek("name")]);
    names.flatten().any(|name| name.contains("cloud-provider"))
}

/// The flags and variables of the container, as one map with the names of the variables.
fn settings(workload: &Field) -> Field {
    let mut settings: BTreeMap<&str, Field> = BTreeMap::new();
    let Some(container) = container(workload) else {
        return settings.into_iter().collect();
    };

    let words = [container.texts("command"), container.texts("args")].concat();
    for (index, word) in words.iter().enumerate().filter(|(_, word)| word.starts_with("--")) {
        let next = words
            .get(index + 1)
            .filter(|next| !next.starts_with('-') && **next != "manager");
        let (flag, value) = word.split_once('=').unwrap_or((word, next.copied().unwrap_or("true")));
        match FLAGS.iter().find(|(known, _)| *known == flag) {
            Some((_, variable)) => _ = settings.insert(variable, value.into()),
            // The flags of the provider are those of every cloud controller manager.
            None if is_provider(workload) => {}
            None => _ = settings.insert(flag, value.into()),
        }
    }

    for variable in container.list("env") {
        if let (Some(name), Some(value)) = (variable.peek("name"), variable.at("value").or(variable.at("valueFrom"))) {
            settings.insert(name, value.clone());
        }
    }
    settings.extend(container.at("envFrom").map(|sources| ("envFrom", sources.clone())));
    settings.into_iter().collect()
}

/// Reads a workload of kube-vip itself; `None` if it serves no Services.
fn speaker(workload: &Field, draft: &mut Draft) -> Option<AnnounceMode> {
    let (origin, settings) = (workload.title(), settings(workload));
    workload.mark_read();

    let serves_api = settings.is_on("cp_enable");
    if !settings.is_on("svc_enable") {
        let is_unclear = |key| {
            settings
                .at(key)
                .is_some_and(|one| one.state() != ReadState::Read && !one.is_empty())
        };
        if let Some(key) = ["svc_enable", "envFrom", "config_file"]
            .into_iter()
            .find(|key| is_unclear(key))
        {
            let message = format!(
                "it is left out: import cannot read {key}, so it is unknown whether this kube-vip serves Services"
            );
            draft.fail(origin, message);
        } else {
            draft.remark(
                origin,
                "it serves no Services (svc_enable), so nothing of it is converted and it can stay",
            );
        }
        return None;
    }
    if serves_api {
        draft.remark(
            &origin,
            "it serves the API server's address, which belongs to no Service: keep kube-vip for that, with svc_enable: \"false\"",
        );
    }

    let mode = announce(&origin, &settings, node_selectors(workload, draft), draft);
    unread::report_fields(&origin, "kube-vip", &settings, draft);
    Some(mode)
}

/// Adds the sessions or the interface by which a kube-vip announces on the nodes with these labels.
fn announce(origin: &str, settings: &Field, mut selectors: Vec<LabelSelector>, draft: &mut Draft) -> AnnounceMode {
    let (has_bgp, has_table) = (settings.is_on("bgp_enable"), settings.is_on("vip_routingtable"));
    let way = if has_bgp || has_table { HOST_ROUTES } else { Way::Local };
    let interfaces = ["vip_servicesinterface", "vip_interface"].map(|key| settings.text(key));
    let interface = interfaces
        .into_iter()
        .flatten()
        .find(|name| *name != LOOPBACK && way == Way::Local);

    if has_bgp {
        sessions(origin, settings, &selectors, draft);
    } else if has_table {
        draft.remark(
            origin,
            "it writes routes into a table for your routing daemon (vip_routingtable). Make that daemon announce the addresses of \
             kube-lb0 (docs/routing.md)",
        );
    }

    if selectors.iter().any(selects_control_plane) {
        // kube-vip is there for the API server. With its selector, a cluster of kubeadm would have no node that announces.
        let effect = if has_bgp {
            "so do the sessions of its neighbors. Remove that label from these nodes, or set ignoreExcludeLabel of an LBNodeAgent"
        } else {
            "its groups have no nodeSelector, so all other nodes can announce"
        };
        let message = format!(
            "Bellwether does not use nodes with the label node.kubernetes.io/exclude-from-external-load-balancers, which kubeadm puts \
             on the control plane. This kube-vip runs only there; {effect}"
        );
        draft.remark(origin, message);
        selectors.clear();
    }

    let nodes = match selectors.as_slice() {
        [only] => Some(only.clone()),
        _ => None,
    };
    if interface.is_some() || !has_bgp && !selectors.is_empty() {
        draft.announcers.push(Announcer {
            origin: origin.to_owned(),
            interfaces: exactly(interface.as_slice()),
            selectors,
        });
    }
    AnnounceMode { way, nodes }
}

fn selects_control_plane(selector: &LabelSelector) -> bool {
    let expressions = selector.match_expressions.iter().flatten();
    let required = expressions.filter(|one| ["In", "Exists"].contains(&one.operator.as_str()));
    let labels = selector.match_labels.iter().flat_map(BTreeMap::keys);
    let mut keys = labels.chain(required.map(|one| &one.key));
    keys.any(|key| {
        matches!(
            key.strip_prefix("node-role.kubernetes.io/"),
            Some("control-plane" | "master")
        )
    })
}

/// The nodes of a workload by its `nodeSelector` and its required node affinity. Any of the selectors selects a node; none: all nodes.
fn node_selectors(workload: &Field, draft: &mut Draft) -> Vec<LabelSelector> {
    let Some(spec) = pod_spec(workload) else {
        return Vec::new();
    };
    if workload.kind() == "Pod" {
        let message = "it is a Pod of some nodes, but here all nodes announce. To choose nodes, set nodeSelector of the groups and neighbors";
        draft.remark(workload.title(), message);
        return Vec::new();
    }

    let mut labels = spec.labels("nodeSelector");
    labels.remove("kubernetes.io/os");
    let labels = Some(labels).filter(|labels| !labels.is_empty());
    let affinity = spec.at("affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution");
    let mut selectors = affinity
        .map(|one| one.selectors("nodeSelectorTerms"))
        .unwrap_or_default();
    if let Some(affinity) = affinity {
        unread::report_fields(&workload.title(), "affinity", affinity, draft);
    }

    if selectors.is_empty() {
        selectors.push(LabelSelector::default());
    }
    for selector in &mut selectors {
        selector.match_labels.clone_from(&labels);
    }
    if selectors.contains(&LabelSelector::default()) {
        selectors.clear();
    }
    selectors
}

/// Adds the routers of `bgp_peers`, and the one that has variables of its own.
fn sessions(origin: &str, settings: &Field, selectors: &[LabelSelector], draft: &mut Draft) {
    let common = PeerSettings {
        local_as: Some(settings.positive("bgp_as").unwrap_or(DEFAULT_AS)),
        hold_time: bgp::hold_time(settings, "bgp_hold_time"),
        selectors: selectors.to_vec(),
        ..PeerSettings::default()
    };

    let entries = settings.text("bgp_peers").unwrap_or_default().split(',').map(str::trim);
    let entries: Vec<&str> = entries.filter(|entry| !entry.is_empty()).collect();
    for (entry, number) in entries.iter().zip(1..) {
        let origin = format!("{origin}, entry {number} of bgp_peers");
        let fields = split_peer(entry);
        let session = listed_peer(&origin, &fields, &common, draft);
        // A password with a colon or a comma shifts the other fields, so nothing of an invalid entry is used.
        if fields
            .entries("")
            .iter()
            .all(|(_, field)| !matches!(field.state(), ReadState::Invalid(_)))
        {
            bgp::add(draft, &origin, session);
        }
        unread::report_fields(&origin, "bgp_peers", &fields, draft);
    }

    let secret = settings.at("bgp_peerpass.secretKeyRef").and_then(|reference| {
        let (name, key) = (reference.text("name")?.to_owned(), reference.text("key")?.to_owned());
        Some(SecretKey { name, key })
    });
    let single = PeerSettings {
        address: bgp::address(settings, "bgp_peeraddress"),
        peer_as: Some(As::Number(settings.positive("bgp_peeras").unwrap_or(DEFAULT_AS))),
        multihop: settings.is_on("bgp_multihop").then_some(MAX_HOPS),
        has_inline_password: secret.is_none() && settings.has_secret("bgp_peerpass"),
        secret,
        ..common
    };
    if single.address.is_some() {
        bgp::add(draft, &format!("{origin}, bgp_peeraddress"), single);
    } else if entries.is_empty() {
        draft.fail(
            origin,
            "it uses BGP, but bgp_peers and bgp_peeraddress name no router: write spec.bgp of an LBNodeAgent",
        );
    }
}

/// Names the parts of `address:AS:password:multihop:port:MP-BGP:BFD`. The address can be `[IPv6]` or `unnumbered:INTERFACE`.
fn split_peer(entry: &str) -> Field {
    let (key, entry) = entry
        .strip_prefix("unnumbered:")
        .map_or(("address", entry), |rest| ("interface", rest));
    let (router, rest) = match entry.strip_prefix('[').and_then(|entry| entry.split_once(']')) {
        Some((address, rest)) => (address, rest.strip_prefix(':').unwrap_or(rest)),
        None => entry.split_once(':').unwrap_or((entry, "")),
    };

    let mut parts = rest.splitn(6, ':');
    let mut fields = vec![(key, router)];
    fields.extend(
        ["as", "password", "multihop", "port", "mpbgp"]
            .into_iter()
            .zip(&mut parts),
    );
    let bfd = parts.next().unwrap_or_default().splitn(5, ';');
    let keys = [
        "bfd",
        "receive_interval",
        "transmit_interval",
        "detect_multiplier",
        "rest",
    ];
    fields.extend(keys.into_iter().zip(bfd));
    fields.into_iter().map(|(key, value)| (key, value.into())).collect()
}

fn listed_peer(origin: &str, fields: &Field, common: &PeerSettings, draft: &mut Draft) -> PeerSettings {
    let interface = fields.text("interface").map(ToOwned::to_owned);
    let any_as = interface.as_ref().map(|_| As::External);
    let timers = ["receive_interval", "transmit_interval", "detect_multiplier"];
    PeerSettings {
        address: bgp::address(fields, "address"),
        interface,
        peer_as: fields.positive("as").map(As::Number).or(any_as),
        has_inline_password: fields.has_secret("password"),
        multihop: fields.is_on("multihop").then_some(MAX_HOPS),
        port: fields.positive("port"),
        bfd: fields
            .is_on("bfd")
            .then(|| bgp::bfd_timers(origin, fields, timers, draft)),
        ..common.clone()
    }
}

fn pools(config: &Field, mode: &AnnounceMode, draft: &mut Draft) {
    let skips_ends = config.text("data.skip-end-ips-in-cidr") == Some("true");
    let mut entries = config.entries("data");
    entries.sort_by_key(|(key, _)| key.split_once('-').map(|(_, namespace)| namespace));

    for (key, value) in &entries {
        let origin = format!("{}, {key}", config.title());
        let Some(("cidr" | "range", namespace)) = key.split_once('-') else {
            if let Some(message) = advice(key) {
                value.mark_read();
                draft.remark(origin, message);
            }
            continue;
        };
        let Some(value) = value.text("") else { continue };

        // The cloud provider takes the first of these that is there, and looks at no other.
        let order = [&format!("cidr-{namespace}"), "cidr-global", key];
        let used = order
            .into_iter()
            .find(|key| entries.iter().any(|(known, _)| known == key));
        if let Some(used) = used.filter(|used| used != key) {
            draft.remark(
                origin,
                format!("left out: kube-vip never used it, since {used} comes first"),
            );
            continue;
        }

        let is_global = namespace == "global";
        let found = addresses(&origin, value, key.starts_with("cidr") && skips_ends, draft);
        draft.pools.push(Pool {
            origin,
            name: if is_global { super::DEFAULT } else { namespace }.to_owned(),
            ranges: found,
            way: mode.way,
            nodes: mode.nodes.clone(),
            is_open: is_global,
            namespaces: (!is_global).then(|| namespace.to_owned()).into_iter().collect(),
            is_enforced: !is_global,
            ..Pool::default()
        });
    }
}

/// The addresses that the cloud provider assigns from a pool. It never assigns IPv4 addresses that end in 0 or 255.
fn addresses(origin: &str, value: &str, skips_ends: bool, draft: &mut Draft) -> Vec<WrittenRange> {
    let is_dhcp = |part: &&str| part.split(['/', '-']).any(|ip| ip.trim() == "0.0.0.0");
    let (dhcp, parts): (Vec<&str>, Vec<&str>) = value.split(',').partition(is_dhcp);
    if !dhcp.is_empty() {
        draft.remark(
            origin,
            "0.0.0.0 requests an address from DHCP, which Bellwether does not support. Write a range that your DHCP server does not \
             assign, or use an external IPAM (docs/ipam.md)",
        );
    }

    let trim = |written: WrittenRange| {
        let is_trimmed = skips_ends && written.range.family() == Family::V4;
        if is_trimmed { without_ends(written) } else { written }
    };
    let found = united(ranges(origin, parts, draft).into_iter().map(trim).collect());
    without_buggy(origin, found, draft)
}

/// Advice for a key of the `ConfigMap` that is no pool.
fn advice(key: &str) -> Option<&'static str> {
    if key.starts_with("interface-") {
        Some(
            "it names an interface for a namespace, but localInterface of an LBNodeAgent applies to all addresses of a node",
        )
    } else if key.starts_with("allow-share-") {
        Some(
            "Services need the same annotation purelb.io/allow-shared-ip to share an address. Services that already share one get \
             the annotation",
        )
    } else if key == "search-order" {
        Some(
            "Bellwether assigns the lowest free address first. With balancePools, it uses the range with the fewest addresses in use",
        )
    } else {
        None
    }
}
