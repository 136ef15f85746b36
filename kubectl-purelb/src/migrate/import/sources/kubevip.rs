//! Converts the settings of kube-vip and its cloud provider. They consist of a `ConfigMap` with pools by namespace, and
//! a `DaemonSet` whose environment configures the announcements.

use std::collections::BTreeMap;

use crds::Family;
use crds::bgp::{RemoteAs, SecretKey};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::migrate::import::bgp::MAX_HOPS;
use crate::migrate::import::draft::{
    BgpSessionSettings, DEFAULT_GROUP, ForeignPool, ImportDraft, L2Settings, PoolMode, RangeWithText, RemarkSeverity,
};
use crate::migrate::import::input::{ImportInput, SourceBalancer, TrustedNamespaces};
use crate::migrate::import::node_selectors::{join_alternatives, requires_control_plane};
use crate::migrate::import::ranges::{merge_overlapping, parse_ranges, remove_first_and_last, without_buggy_ips};
use crate::migrate::import::selectors::exact_name_regex;
use crate::migrate::import::tracked_field::{FieldReadState, InputField, filter_by_kind};
use crate::migrate::import::{bgp, unread_fields};

/// The name of the `ConfigMap`, unless the cloud provider is configured with another name.
const DEFAULT_CONFIG_MAP: &str = "kubevip";
/// With BGP, kube-vip keeps the addresses on this interface.
const LOOPBACK_INTERFACE: &str = "lo";
/// kube-vip's default AS number, both for itself and for the router in `bgp_peeraddress`.
const DEFAULT_AS: u32 = 65_000;
const HOST_ROUTES: PoolMode = PoolMode::Routed { v4: 32, v6: 128 };
const BFD_TIMER_KEYS: [&str; 3] = ["receive_interval", "transmit_interval", "detect_multiplier"];

/// kube-vip's flags, each with the environment variable that overrides it.
const FLAG_VARIABLES: [(&str, &str); 13] = [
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

/// How one kube-vip workload announces Service addresses.
#[derive(Clone, Debug, Default, PartialEq)]
struct AnnounceSettings {
    pool_mode: PoolMode,
    /// kube-vip runs on the nodes that match any of these selectors. An empty list selects all nodes.
    node_selectors: Vec<LabelSelector>,
    /// The interface for addresses of Services, if one is set.
    interfaces: Vec<String>,
}

pub(crate) fn read_objects(input: &ImportInput, draft: &mut ImportDraft) {
    let mut trusted = TrustedNamespaces::for_balancer(input, SourceBalancer::KubeVip);
    let workloads = input.objects.iter().filter(|object| find_container(object).is_some());
    let workloads = trusted.select_trusted(workloads, draft);
    let (providers, speakers): (Vec<&InputField>, Vec<&InputField>) =
        workloads.into_iter().partition(|workload| is_cloud_provider(workload));

    let modes: Vec<AnnounceSettings> = speakers
        .iter()
        .filter_map(|workload| read_speaker(workload, &speakers, draft))
        .collect();
    let routed = modes.iter().find(|mode| mode.pool_mode != PoolMode::Local);
    let mut mode = routed.or(modes.first()).cloned().unwrap_or_default();
    mode.node_selectors = join_alternatives(modes.iter().map(|other| other.node_selectors.clone()));
    if modes.iter().any(|other| other.interfaces != mode.interfaces) {
        mode.interfaces.clear();
        for announcer in &mut draft.announcers {
            announcer.pools_have_interfaces &= speakers.iter().all(|workload| workload.title() != announcer.origin);
        }
    }

    trusted.namespaces.extend(config_namespaces(input));
    let configs = trusted.select_trusted(find_config_maps(input, &providers, draft), draft);
    // Only files get kube-vip's rule that Services share an address without a key. If the rule applied to a cluster's
    // objects, a tenant could get a share of any address just by requesting it.
    draft.shares_by_request = input.is_from_files && !(configs.is_empty() && modes.is_empty());
    if configs.is_empty() && !modes.is_empty() {
        let message = "the input has no ConfigMap for its cloud provider, so there is no pool to convert. Create a \
                       ServiceGroup that contains the Services' addresses";
        draft.add_warning("kube-vip", message);
    }
    for config in configs {
        if modes.is_empty() {
            let message = "the input has no kube-vip with svc_enable, so the groups are assumed to be local. If \
                           kube-vip uses BGP, add its DaemonSet to the input";
            draft.add_warning(config.title(), message);
        }
        read_pools(config, &mode, draft);
        unread_fields::report_object(config, draft);
    }
}

/// The namespaces in which the cloud providers look for their `ConfigMap`.
pub(crate) fn config_namespaces(input: &ImportInput) -> Vec<String> {
    let trusted = TrustedNamespaces::for_balancer(input, SourceBalancer::KubeVip);
    let providers = input
        .objects
        .iter()
        .filter(|workload| is_cloud_provider(workload) && trusted.contains(workload));
    let namespace = |provider| Some(container_settings(provider).peek_text("KUBEVIP_NAMESPACE")?.to_owned());
    providers.filter_map(namespace).collect()
}

/// Finds the `ConfigMap`s that define pools, by the names that the cloud providers use. If the input has no provider
/// and no `ConfigMap` with the default name, any `ConfigMap` with a global pool is used.
fn find_config_maps<'a>(
    input: &'a ImportInput,
    providers: &[&InputField],
    draft: &mut ImportDraft,
) -> Vec<&'a InputField> {
    let mut names = Vec::new();
    for provider in providers {
        let settings = container_settings(provider);
        let name = settings.text("KUBEVIP_CONFIG_MAP");
        names.push(name.unwrap_or(DEFAULT_CONFIG_MAP).to_owned());
        unread_fields::report_unread_fields(&provider.title(), "kube-vip", &settings, draft);
        provider.mark_read();
    }
    if names.is_empty() {
        names.push(DEFAULT_CONFIG_MAP.to_owned());
    }

    let config_maps = filter_by_kind(&input.objects, "", "ConfigMap").into_iter();
    let (configs, mut others): (Vec<&InputField>, Vec<&InputField>) =
        config_maps.partition(|config| names.iter().any(|name| name == config.name()));
    if !configs.is_empty() || !providers.is_empty() {
        return configs;
    }
    let global_pools = ["data.range-global", "data.cidr-global"];
    others.retain(|config| global_pools.iter().any(|path| config.get_path(path).is_some()));
    others
}

/// Returns a workload's Pod spec. Returns `None` for a Pod that belongs to a workload, because it only repeats the
/// workload's template.
fn pod_spec(object: &InputField) -> Option<&InputField> {
    let is_owned = |owner: &InputField| owner.kind() != "Node";
    match (object.api_group(), object.kind()) {
        ("apps", "DaemonSet" | "Deployment" | "StatefulSet") => object.get_path("spec.template.spec"),
        ("", "Pod") if !object.list("metadata.ownerReferences").iter().any(is_owned) => object.get_path("spec"),
        _ => None,
    }
}

/// The container of kube-vip or of its cloud provider.
fn find_container(workload: &InputField) -> Option<&InputField> {
    pod_spec(workload)?
        .list("containers")
        .iter()
        .find(|container| has_name_part(container, "kube-vip"))
}

fn is_cloud_provider(workload: &InputField) -> bool {
    find_container(workload).is_some_and(|container| has_name_part(container, "cloud-provider"))
}

/// Whether the image or the name of a container contains `part`.
fn has_name_part(container: &InputField, part: &str) -> bool {
    ["image", "name"]
        .into_iter()
        .filter_map(|key| container.peek_text(key))
        .any(|name| name.contains(part))
}

/// Collects a container's flags and environment variables into one map, keyed by the variable names.
fn container_settings(workload: &InputField) -> InputField {
    let mut settings: BTreeMap<&str, InputField> = BTreeMap::new();
    let Some(container) = find_container(workload) else {
        return settings.into_iter().collect();
    };

    let args = [container.texts("command"), container.texts("args")].concat();
    for (index, arg) in args.iter().enumerate().filter(|(_, arg)| arg.starts_with("--")) {
        let next = args
            .get(index + 1)
            .filter(|next| !next.starts_with('-') && **next != "manager");
        let (flag, value) = arg.split_once('=').unwrap_or((arg, next.copied().unwrap_or("true")));
        match FLAG_VARIABLES.iter().find(|(known, _)| *known == flag) {
            Some((_, variable)) => _ = settings.insert(variable, value.into()),
            // Ignore the cloud provider's flags, which are the standard flags of any cloud controller manager.
            None if is_cloud_provider(workload) => {}
            None => _ = settings.insert(flag, value.into()),
        }
    }

    for variable in container.list("env") {
        let value = variable.get_path("value").or(variable.get_path("valueFrom"));
        settings.extend(variable.peek_text("name").zip(value.cloned()));
    }
    if let Some(sources) = container.get_path("envFrom") {
        settings.insert("envFrom", sources.clone());
    }
    settings.into_iter().collect()
}

/// Reads a workload that runs kube-vip itself. Returns `None` if it serves no Services.
fn read_speaker(workload: &InputField, speakers: &[&InputField], draft: &mut ImportDraft) -> Option<AnnounceSettings> {
    let origin = workload.title();
    let settings = container_settings(workload);
    workload.mark_read();

    let serves_api = settings.is_enabled("cp_enable");
    if !settings.is_enabled("svc_enable") {
        let mut fields = ["svc_enable", "envFrom", "config_file"]
            .into_iter()
            .filter_map(|key| Some((key, settings.get_path(key)?)));
        if let Some((key, _)) = fields.find(|(_, field)| field.state() != FieldReadState::Read && !field.is_empty()) {
            let message = format!(
                "it is left out: import cannot read {key}, so it is unknown whether this kube-vip serves Services"
            );
            draft.add_failure(origin, message);
        } else if speakers.iter().any(|base| is_patch_of(workload, base)) {
            let message = "the input has a second object with this name, probably a Kustomize patch, whose settings \
                           are ignored. Pass the output of kustomize build";
            draft.add_warning(origin, message);
        } else {
            let message = "it serves no Services (svc_enable), so it needs no conversion and can stay";
            draft.add_note(origin, message);
        }
        return None;
    }
    if serves_api {
        let message = "it also serves the control plane VIP, which is not converted. Keep kube-vip for that, or \
                       replace it with `lbnodeagent api-address`. Set svc_enable: \"false\" only after kubectl purelb \
                       move has taken over every Service, because kube-vip then withdraws their addresses";
        draft.add_warning(&origin, message);
    }

    // Drop a static Pod's source IP. That IP belongs to a single node, usually in the control plane, but the converted
    // sessions apply to all nodes.
    let keeps_source = workload.kind() != "Pod";
    let mode = read_announce_mode(
        &origin,
        &settings,
        read_node_selectors(workload, draft),
        keeps_source,
        draft,
    );
    unread_fields::report_unread_fields(&origin, "kube-vip", &settings, draft);
    Some(mode)
}

/// Whether `base` is the same object as `workload`, and serves Services. A patch may omit the namespace.
fn is_patch_of(workload: &InputField, base: &InputField) -> bool {
    (workload.kind(), workload.name()) == (base.kind(), base.name())
        && workload.namespace().zip(base.namespace()).is_none_or(|(a, b)| a == b)
        && container_settings(base).is_enabled("svc_enable")
}

/// Adds the BGP sessions or the interface that kube-vip uses for announcements on the nodes that match `selectors`.
fn read_announce_mode(
    origin: &str,
    settings: &InputField,
    mut selectors: Vec<LabelSelector>,
    keeps_source: bool,
    draft: &mut ImportDraft,
) -> AnnounceSettings {
    let has_bgp = settings.is_enabled("bgp_enable");
    let has_table = settings.is_enabled("vip_routingtable");
    let is_routed = has_bgp || has_table;
    let interfaces = ["vip_servicesinterface", "vip_interface"].map(|key| settings.text(key));
    let interface = interfaces
        .into_iter()
        .flatten()
        .find(|name| *name != LOOPBACK_INTERFACE && !is_routed);

    if has_bgp {
        read_sessions(origin, settings, &selectors, keeps_source, draft);
    } else if has_table {
        let message = "it writes routes into a table for your routing daemon (vip_routingtable). Configure that daemon \
                       to also advertise the addresses on kube-lb0 (docs/routing.md). Keep advertising the table until \
                       kubectl purelb move has taken over every Service";
        draft.add_warning(origin, message);
    }

    if selectors.iter().any(requires_control_plane) {
        // Drop the selector. kube-vip typically runs on the control plane only because it also serves the API server's
        // VIP. kubeadm excludes those nodes from load balancing, so with this selector no node would announce the
        // groups' addresses.
        let message = "it runs on the control plane, which kubeadm excludes from load balancers. Its groups therefore \
                       have no nodeSelector, and other nodes can announce their addresses";
        draft.add_note(origin, message);
        selectors.clear();
    }

    if interface.is_some() || !has_bgp && !selectors.is_empty() {
        draft.announcers.push(L2Settings {
            origin: origin.to_owned(),
            interfaces: exact_name_regex(interface.as_slice()),
            pools_have_interfaces: true,
            selectors: selectors.clone(),
        });
    }
    AnnounceSettings {
        pool_mode: if is_routed { HOST_ROUTES } else { PoolMode::Local },
        node_selectors: selectors,
        interfaces: interface.into_iter().map(ToOwned::to_owned).collect(),
    }
}

/// Converts a workload's `nodeSelector` and required node affinity to label selectors. A node is selected if any of
/// them matches it, and an empty list selects all nodes.
fn read_node_selectors(workload: &InputField, draft: &mut ImportDraft) -> Vec<LabelSelector> {
    let Some(spec) = pod_spec(workload) else {
        return Vec::new();
    };
    if workload.kind() == "Pod" {
        let message = "this Pod runs only on some nodes, but Bellwether announces from all nodes. To limit them, set \
                       nodeSelector in the groups and neighbors";
        draft.add_warning(workload.title(), message);
        return Vec::new();
    }

    let mut labels = spec.labels("nodeSelector");
    labels.remove("kubernetes.io/os");
    let labels = Some(labels).filter(|labels| !labels.is_empty());
    let affinity = spec.get_path("affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution");
    let mut selectors = Vec::new();
    if let Some(affinity) = affinity {
        selectors = affinity.selectors("nodeSelectorTerms");
        unread_fields::report_unread_fields(&workload.title(), "affinity", affinity, draft);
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

/// Adds a session for each router in `bgp_peers`, and one for the router in `bgp_peeraddress`.
fn read_sessions(
    origin: &str,
    settings: &InputField,
    selectors: &[LabelSelector],
    keeps_source: bool,
    draft: &mut ImportDraft,
) {
    let common = BgpSessionSettings {
        local_as: Some(settings.positive_number("bgp_as").unwrap_or(DEFAULT_AS)),
        hold_time: bgp::read_hold_time(settings, "bgp_hold_time"),
        selectors: selectors.to_vec(),
        ..BgpSessionSettings::default()
    };
    bgp::accept_default_keepalive(settings, "bgp_keepalive_interval", common.hold_time);
    let with_source = |session: BgpSessionSettings| BgpSessionSettings {
        source_address: bgp::read_source_address(
            settings,
            "bgp_sourceip",
            session.address.as_deref().filter(|_| keeps_source),
        ),
        ..session
    };

    let entries: Vec<&str> = settings
        .text("bgp_peers")
        .unwrap_or_default()
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.is_empty())
        .collect();
    for (entry, number) in entries.iter().zip(1..) {
        let origin = format!("{origin}, entry {number} of bgp_peers");
        let fields = split_peer_entry(entry);
        let session = read_peer_entry(&origin, &fields, &common, draft);
        // A password that contains a colon or a comma shifts the other fields, so an invalid entry is skipped entirely.
        let mut states = fields.entries("").into_iter().map(|(_, field)| field.state());
        if !states.any(|state| matches!(state, FieldReadState::Invalid(_))) {
            bgp::add_session(draft, &origin, with_source(session));
        }
        unread_fields::report_unread_fields(&origin, "bgp_peers", &fields, draft);
    }

    let secret = settings.get_path("bgp_peerpass.secretKeyRef").and_then(|reference| {
        let name = reference.text("name")?.to_owned();
        let key = reference.text("key")?.to_owned();
        Some(SecretKey { name, key })
    });
    let single = BgpSessionSettings {
        address: bgp::read_router_address(settings, "bgp_peeraddress"),
        peer_as: Some(RemoteAs::Number(
            settings.positive_number("bgp_peeras").unwrap_or(DEFAULT_AS),
        )),
        multihop: settings.is_enabled("bgp_multihop").then_some(MAX_HOPS),
        has_inline_password: secret.is_none() && settings.has_secret("bgp_peerpass"),
        secret,
        ..common
    };
    if single.address.is_some() {
        bgp::add_session(draft, &format!("{origin}, bgp_peeraddress"), with_source(single));
    } else if entries.is_empty() {
        let message = "it uses BGP, but neither bgp_peers nor bgp_peeraddress names a router. Set spec.bgp in an \
                       LBNodeAgent";
        draft.add_failure(origin, message);
    }
}

/// Splits an entry of the form `address:AS:password:multihop:port:MP-BGP:BFD` into named fields. The address can be
/// `[IPv6]` or `unnumbered:INTERFACE`.
fn split_peer_entry(entry: &str) -> InputField {
    let (key, entry) = entry
        .strip_prefix("unnumbered:")
        .map_or(("address", entry), |rest| ("interface", rest));
    let (router, rest) = match entry.strip_prefix('[').and_then(|entry| entry.split_once(']')) {
        Some((address, rest)) => (address, rest.strip_prefix(':').unwrap_or(rest)),
        None => entry.split_once(':').unwrap_or((entry, "")),
    };

    let mut parts = rest.splitn(6, ':');
    let mut fields = vec![(key, router)];
    let keys = ["as", "password", "multihop", "port", "mpbgp"];
    fields.extend(keys.into_iter().zip(&mut parts));
    let bfd = parts.next().unwrap_or_default().splitn(5, ';');
    let keys = ["bfd"].into_iter().chain(BFD_TIMER_KEYS).chain(["rest"]);
    fields.extend(keys.zip(bfd));
    fields.into_iter().map(|(key, value)| (key, value.into())).collect()
}

fn read_peer_entry(
    origin: &str,
    fields: &InputField,
    common: &BgpSessionSettings,
    draft: &mut ImportDraft,
) -> BgpSessionSettings {
    let interface = fields.text("interface").map(ToOwned::to_owned);
    let any_as = interface.as_ref().map(|_| RemoteAs::External);
    BgpSessionSettings {
        address: bgp::read_router_address(fields, "address"),
        interface,
        peer_as: fields.positive_number("as").map(RemoteAs::Number).or(any_as),
        has_inline_password: fields.has_secret("password"),
        multihop: fields.is_enabled("multihop").then_some(MAX_HOPS),
        port: fields.positive_number("port"),
        bfd: fields
            .is_enabled("bfd")
            .then(|| bgp::read_bfd_timers(origin, fields, BFD_TIMER_KEYS, draft)),
        ..common.clone()
    }
}

fn read_pools(config: &InputField, mode: &AnnounceSettings, draft: &mut ImportDraft) {
    let skips_ends = config.text("data.skip-end-ips-in-cidr") == Some("true");
    let mut entries = config.entries("data");
    entries.sort_by_key(|(key, _)| key.split_once('-').map(|(_, namespace)| namespace));

    let find_entry = |key: String| entries.iter().find(|(known, _)| *known == key).map(|(_, value)| value);
    let has_pool = |namespace| {
        ["cidr", "range"]
            .iter()
            .any(|kind| find_entry(format!("{kind}-{namespace}")).is_some())
    };

    for (key, value) in &entries {
        let origin = format!("{}, {key}", config.title());
        if key.strip_prefix("interface-").is_some_and(has_pool) {
            continue;
        }
        let Some(("cidr" | "range", namespace)) = key.split_once('-') else {
            if let Some(message) = advice_for_key(key) {
                value.mark_read();
                draft.add_remark(RemarkSeverity::warning_if(*key != "search-order"), origin, message);
            }
            continue;
        };
        let Some(value) = value.text("") else { continue };

        // The cloud provider uses the first of these keys that exists, and ignores all others.
        let used = [format!("cidr-{namespace}"), "cidr-global".to_owned()]
            .into_iter()
            .find(|first| entries.iter().any(|(known, _)| known == first));
        if let Some(used) = used.filter(|used| used != key) {
            let message = format!("left out: kube-vip never used it, since {used} comes first");
            draft.add_note(origin, message);
            continue;
        }

        let interface = find_entry(format!("interface-{namespace}")).or_else(|| find_entry("interface-global".into()));
        let interface = interface.and_then(|value| value.text(""));
        let is_global = namespace == "global";
        let assignable = assignable_ranges(&origin, value, key.starts_with("cidr") && skips_ends, draft);
        draft.pools.push(ForeignPool {
            origin,
            name: if is_global { DEFAULT_GROUP } else { namespace }.to_owned(),
            ranges: assignable,
            mode: mode.pool_mode,
            node_selectors: mode.node_selectors.clone(),
            interfaces: interface.map_or_else(|| mode.interfaces.clone(), |name| vec![name.to_owned()]),
            is_auto_assigned: is_global,
            namespaces: (!is_global).then(|| namespace.to_owned()).into_iter().collect(),
            is_enforced: !is_global,
            ..ForeignPool::default()
        });
    }
}

/// The addresses that the cloud provider assigns from a pool. It never assigns IPv4 addresses that end in 0 or 255.
fn assignable_ranges(origin: &str, value: &str, skips_ends: bool, draft: &mut ImportDraft) -> Vec<RangeWithText> {
    let is_dhcp = |part: &&str| part.split(['/', '-']).any(|ip| ip.trim() == "0.0.0.0");
    let (dhcp, parts): (Vec<&str>, Vec<&str>) = value.split(',').partition(is_dhcp);
    if !dhcp.is_empty() {
        let message = "0.0.0.0 requests an address from DHCP, which Bellwether does not support. Write a range that \
                       your DHCP server does not assign, or use an external IPAM (docs/ipam.md)";
        draft.add_warning(origin, message);
    }

    let mut ranges = parse_ranges(origin, parts, draft);
    if skips_ends {
        let ipv4 = ranges.iter_mut().filter(|written| written.range.family() == Family::V4);
        ipv4.for_each(remove_first_and_last);
    }
    without_buggy_ips(origin, merge_overlapping(ranges), draft)
}

/// Returns advice for a `ConfigMap` key that doesn't define a pool.
fn advice_for_key(key: &str) -> Option<&'static str> {
    Some(if key.starts_with("interface-") {
        "it names an interface for a namespace that has no pool. Create a group with spec.local.interface for those \
         Services"
    } else if key.starts_with("allow-share-") {
        "Services need the same annotation purelb.io/allow-shared-ip to share an address. Services that already share \
         one get the annotation"
    } else if key == "search-order" {
        "Bellwether assigns the lowest free address first. With balancePools, it uses the range with the fewest \
         addresses in use"
    } else {
        return None;
    })
}
