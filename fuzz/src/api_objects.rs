//! Objects that others write, as the API server sends them.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::net::IpAddr;
use std::sync::Arc;

use crds::annotations::{
    FOREIGN_KEYS, LAST_ADDRESSES, MANAGED_KEYS, MAX_MANAGED_VALUE_BYTES, MAX_USER_VALUE_BYTES, USER_KEYS,
    compatible_key,
};
use crds::event::sanitize_line;
use crds::record::{ANNOUNCED, Announced, Announcer, GRANTED, Granted, ServiceRecord};
use crds::service::{allocated_from, is_load_balancer, reservation_groups};
use crds::servicegroup::{ServiceGroupSpec, Source};
use crds::{Announce, Classes, Family, LBNode, SlimService, conflict};
use decisions::allocation::ledger::Ledger;
use decisions::allocation::nodes::reports::{NodeReport, NodeReports};
use decisions::allocation::request::{AddressRequest, ParsedService};
use decisions::allocation::service_request::read_service;
use decisions::endpoint_slice;
use decisions::endpoint_slice::NodeNameHash;
use decisions::placement::api_cache::node;
use k8s_openapi::api::core::v1::{Service, ServiceStatus};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use serde_json::{Map, Value, json};

use crate::pools_and_ipam::check_pool;

/// Each line is the value of an annotation. Further lines are the conditions' messages and some fields.
pub(crate) fn fuzz_annotations(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.split('\n');
    let annotations: Map<String, Value> = USER_KEYS
        .iter()
        .chain(&MANAGED_KEYS)
        .filter_map(|key| Some(((*key).to_owned(), lines.next().filter(|line| !line.is_empty())?.into())))
        .collect();

    let mut line = || lines.next().unwrap_or_default();
    let condition = |type_: &str, reason: &str, message: &str| {
        json!({"type": type_, "status": "True", "reason": reason, "message": message,
            "lastTransitionTime": "2026-01-01T00:00:00Z"})
    };
    let list = |text: &str| -> Vec<Value> {
        let parts = text.split(',').filter(|part| !part.is_empty());
        parts.map(Value::from).collect()
    };

    let conditions = [
        condition(GRANTED, ["Local", "Remote", "Auto"][text.len() % 3], line()),
        condition(ANNOUNCED, "Announced", line()),
        condition(conflict::CONDITION, "HeldByAnotherHost", line()),
    ];
    let ingress: Vec<Value> = list(line()).into_iter().map(|ip| json!({"ip": ip})).collect();

    let full = json!({
        "metadata": {"namespace": "default", "name": "web", "annotations": annotations, "finalizers": list(line())},
        "spec": {
            "type": "LoadBalancer", "clusterIP": "10.96.0.1", "loadBalancerIP": line(), "ipFamilies": list(line()),
            "externalTrafficPolicy": line(), "ipFamilyPolicy": line(), "selector": {"app": line()},
            "ports": [{"port": text.len(), "protocol": "TCP"}],
        },
        "status": {"loadBalancer": {"ingress": ingress}, "conditions": conditions},
    });
    check_service(&serde_json::to_vec(&full).unwrap());
}

/// A Service in JSON.
pub(crate) fn fuzz_service(bytes: &[u8]) {
    check_service(bytes);
}

fn check_service(json: &[u8]) {
    let Ok(SlimService(service)) = serde_json::from_slice(json) else {
        return;
    };
    check_service_limits(&service);
    let written = serde_json::to_vec(&service).expect("what was read from JSON can be written");
    let SlimService(reparsed) = serde_json::from_slice(&written).expect("and read again");
    assert_eq!(serde_json::to_vec(&reparsed).unwrap(), written);

    for is_default in [false, true] {
        let classes = Classes::default().with_default(is_default);
        let reading = read_service(&service, &classes, &Ledger::default());
        if let ParsedService::Request(request) = &reading {
            check_request(request);
        }
        // The request is the same as that of the whole Service, unless a text in it is too long.
        if let Ok(full) = serde_json::from_slice::<Service>(json)
            && is_within_limits(&full)
        {
            assert_eq!(reading, read_service(&full, &classes, &Ledger::default()));
        }
    }

    check_granted_record(&service);
    check_conflicts(&service);
    assert!(allocated_from(&service).all(|name| !name.is_empty() && name.trim() == name));
    assert!(reservation_groups(&service).count() <= service.metadata.finalizers.iter().flatten().count());
}

fn assert_round_trip<T: Debug + PartialEq>(read: &T, written: &T) {
    assert_eq!(read, written, "what is written is read");
}

/// The parsed Service stays within the documented limits.
fn check_service_limits(service: &Service) {
    let annotations = service.metadata.annotations.iter().flatten();
    let foreign_count = FOREIGN_KEYS.len() + crds::annotations::FOREIGN_MARKS.len();
    assert!(annotations.clone().count() <= USER_KEYS.len() + MANAGED_KEYS.len() + foreign_count + 1 + 8);
    for (key, value) in annotations {
        let limit = match &**key {
            _ if !is_load_balancer(service) => 64,
            key if MANAGED_KEYS.contains(&key) || key == LAST_ADDRESSES => MAX_MANAGED_VALUE_BYTES + 8,
            key if USER_KEYS.contains(&key) || compatible_key(key).is_some() => MAX_USER_VALUE_BYTES + 8,
            _ => 0,
        };
        assert!(value.len() <= limit, "{key} of {}", value.len());
    }

    let Some(spec) = &service.spec else { return };
    assert!(spec.external_ips.iter().flatten().count() <= crds::limits::EXTERNAL_IPS.max);
    assert!(spec.selector.iter().flatten().count() <= 32);
    assert!(
        spec.load_balancer_ip
            .as_ref()
            .is_none_or(|text| text.len() <= MAX_USER_VALUE_BYTES + 8)
    );
}

fn is_within_limits(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    let selector = spec.and_then(|spec| spec.selector.as_ref());
    service
        .metadata
        .annotations
        .iter()
        .flatten()
        .all(|(_, value)| value.len() <= MAX_USER_VALUE_BYTES && sanitize_line(value) == value.as_str())
        && selector.is_none_or(|selector| selector.len() <= 32)
        && spec.is_none_or(|spec| {
            spec.load_balancer_ip
                .as_ref()
                .is_none_or(|text| text.len() <= MAX_USER_VALUE_BYTES)
        })
        && service
            .metadata
            .labels
            .iter()
            .flatten()
            .all(|(name, value)| name.len() + value.len() <= 512)
        && service.metadata.labels.as_ref().is_none_or(|labels| labels.len() <= 64)
}

fn check_request(request: &AddressRequest) {
    let families: BTreeSet<Family> = request.pinned.iter().map(|ip| Family::of(*ip)).collect();
    assert!(families.len() <= request.pinned.len());
    assert!(request.families.is_empty() || families.iter().all(|family| request.families.contains(family)));
    assert!(
        request
            .groups
            .iter()
            .all(|group| !group.is_empty() && group.trim() == group)
    );
    let sharing = request.claim.sharing.as_ref();
    assert!(sharing.is_none_or(|sharing| !sharing.key.is_empty() && sharing.key.len() <= MAX_USER_VALUE_BYTES));
}

fn with_condition(service: &Service, condition: Condition) -> Service {
    Service {
        status: Some(ServiceStatus {
            conditions: Some(vec![condition]),
            ..ServiceStatus::default()
        }),
        ..service.clone()
    }
}

fn check_granted_record(service: &Service) {
    if let Some(granted) = ServiceRecord::read(service).granted() {
        assert!(granted.addresses.iter().all(|(ip, _)| granted.contains(*ip)));
        assert!(granted.groups().len() <= granted.addresses.len());
        let condition = granted.condition(service, Timestamp::UNIX_EPOCH);
        assert_round_trip(
            &ServiceRecord::read(&with_condition(service, condition)).granted(),
            &Some(granted),
        );
    }

    let owners = ServiceRecord::read(service).owners();
    let announcers = owners.iter().map(|(ip, (node, interface))| {
        let (node, interface) = (node.clone(), interface.clone());
        (*ip, Announcer::Local { node, interface })
    });
    let condition = Announced(announcers.collect()).condition(service, Timestamp::UNIX_EPOCH);
    assert_round_trip(
        &ServiceRecord::read(&with_condition(service, condition)).owners(),
        &owners,
    );
}

fn check_conflicts(service: &Service) {
    let conflicts = ServiceRecord::read(service).conflicts();
    let condition = conflict::condition(service, &conflicts, Timestamp::UNIX_EPOCH);
    assert_eq!(condition.is_some(), !conflicts.is_empty());
    if let Some(condition) = condition {
        assert_round_trip(
            &ServiceRecord::read(&with_condition(service, condition)).conflicts(),
            &conflicts,
        );
    }
}

/// An LBNode in JSON, possibly from a compromised node. It affects only its own node's entries, with bounded messages.
pub(crate) fn fuzz_lbnode(bytes: &[u8]) {
    let Ok(object) = serde_json::from_slice::<LBNode>(bytes) else {
        return;
    };
    let mut nodes = NodeReports::default();
    nodes.finish_initial_sync(|_| true);
    nodes.apply_report("n", NodeReport::from_lbnode(&object), |_| true);

    let addresses = ["10.0.0.1", "10.9.0.1", "fd00::1"].map(|ip| (ip.parse().unwrap(), None));
    for announce in [Announce::Local, Announce::Remote, Announce::Auto] {
        let granted = Granted {
            announce,
            addresses: addresses.to_vec(),
        };
        let reports = nodes
            .for_service(&Service::default(), &granted)
            .expect("all nodes were heard");
        assert!(reports.conflicts.values().all(|conflict| conflict.node == "n"));

        for (_, condition) in reports.conditions(&Service::default(), Timestamp::UNIX_EPOCH) {
            let Some(condition) = condition else { continue };
            assert!(condition.message.len() <= 3 * 1_024 && !condition.message.contains('\n'));
            let service = with_condition(&Service::default(), condition);
            let owners = ServiceRecord::read(&service).owners();
            assert!(
                owners
                    .iter()
                    .all(|(ip, (node, _))| node == "n" && granted.contains(*ip))
            );
            assert!(
                ServiceRecord::read(&service)
                    .conflicts()
                    .keys()
                    .all(|ip| granted.contains(*ip))
            );
        }
    }
}

/// A ServiceGroup's spec in JSON: its pools lie in their subnets and share nothing.
pub(crate) fn fuzz_service_group(bytes: &[u8]) {
    let Ok(spec) = serde_json::from_slice::<ServiceGroupSpec>(bytes) else {
        return;
    };
    let written = serde_json::to_vec(&spec).unwrap();
    assert_round_trip(&serde_json::from_slice(&written).unwrap(), &spec);

    let group = match spec.parse() {
        Ok(group) => group,
        Err(error) => return assert!(error.to_string().len() <= 4 * bytes.len() + 256),
    };
    if let Source::Pools(pools) = &group.source {
        assert!(!pools.is_empty() || !group.following.pools.is_empty());
        pools.iter().for_each(check_pool);
        for (index, pool) in pools.iter().enumerate() {
            assert!(pools[..index].iter().all(|other| !other.range.overlaps(&pool.range)));
        }
    }
}

/// An EndpointSlice in JSON. The cached form agrees with the full object.
pub(crate) fn fuzz_endpoint_slice(bytes: &[u8]) {
    let Ok(wire) = serde_json::from_slice::<endpoint_slice::SlimEndpointSlice>(bytes) else {
        return;
    };
    let cached: Arc<endpoint_slice::CachedSlice> = wire.into();
    let usable = &cached.endpoints;
    assert!(usable.addresses.len() <= 128);
    assert!(usable.has_usable || (usable.ready.is_empty() && usable.serving.is_empty()));

    let Ok(full) = serde_json::from_slice::<EndpointSlice>(bytes) else {
        return;
    };

    let ready: BTreeSet<NodeNameHash> = usable.ready.iter().copied().collect();
    let serving: BTreeSet<NodeNameHash> = usable.serving.iter().copied().collect();
    assert_eq!(ready, endpoint_nodes(&full, |ready, _| ready));
    assert_eq!(serving, endpoint_nodes(&full, |ready, serving| !ready && serving));
    let labels = full.metadata.labels.as_ref();
    let service = labels.and_then(|labels| labels.get("kubernetes.io/service-name"));
    assert_eq!(cached.service.as_deref(), service.map(String::as_str));
}

/// The nodes of the endpoints whose conditions `ready` and `serving` satisfy `predicate`.
fn endpoint_nodes(full: &EndpointSlice, predicate: fn(bool, bool) -> bool) -> BTreeSet<NodeNameHash> {
    let endpoints = full.endpoints.iter().filter(|endpoint| {
        let conditions = endpoint.conditions.as_ref();
        let ready = conditions.and_then(|conditions| conditions.ready).unwrap_or(true);
        let serving = conditions.and_then(|conditions| conditions.serving).unwrap_or(false);
        predicate(ready, serving)
    });
    endpoints
        .filter_map(|endpoint| endpoint.node_name.as_deref().map(NodeNameHash::from_name))
        .collect()
}

/// A Node in JSON.
pub(crate) fn fuzz_node(bytes: &[u8]) {
    let Ok(wire) = serde_json::from_slice::<node::SlimNode>(bytes) else {
        return;
    };
    let cached: Arc<node::CachedNode> = wire.into();
    let addresses: [&[IpAddr]; 2] = [&cached.internal_ips, &cached.external_ips];
    assert!(addresses.iter().all(|addresses| addresses.len() <= 64) && cached.pod_networks.len() <= 64);
}
