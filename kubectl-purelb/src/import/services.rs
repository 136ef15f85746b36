//! Services: what they ask another load balancer for, and the addresses that they have, as annotations of ours.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::annotations::{self, BRAND, FOREIGN, OURS};
use crds::record::Granted;
use crds::service::{ingress, is_load_balancer, is_traffic_local};
use crds::servicegroup::Group;
use crds::{ServiceKey, class};
use decisions::allocation::lint;
use k8s_openapi::api::core::v1::Service;
use serde_json::Value;

use super::field::Field;
use super::{Annotated, DEFAULT, Draft, Known, Options, Peer, Pool, Way, variable_hint};
use crate::schema::KindSchema;

/// How annotations of others begin.
const PREFIXES: [&str; 5] = [
    "metallb.io/",
    "metallb.universe.tf/",
    "kube-vip.io/",
    "lbipam.cilium.io/",
    "io.cilium/lb-ipam-",
];
/// Annotations that other load balancers write for themselves. They need no conversion.
const WRITTEN_BY_OTHERS: [&str; 4] = ["ip-allocated-from-pool", "vipHost", "requestedIP", "announced"];

/// Computes the annotations for the Services of these load balancers.
pub(super) fn annotate<'a>(
    objects: impl Iterator<Item = (&'a Field, &'a Value)>,
    peers: &[Peer],
    draft: &mut Draft,
    known: &Known,
    options: &Options,
) -> Vec<Annotated> {
    let mut services: Vec<Service> = Vec::new();
    for (field, object) in objects {
        match serde_json::from_value(object.clone()) {
            Ok(service) if is_load_balancer(&service) => services.push(service),
            Err(error) if field.peek("spec.type") == Some("LoadBalancer") => {
                let errors = KindSchema::of(object).map(|schema| schema.check_fields(object));
                let cause = errors.filter(|errors| !errors.is_empty());
                let cause = cause.map_or_else(|| error.to_string(), |errors| errors.join("; "));
                draft.fail(
                    field.title(),
                    format!("it is left out, because it cannot be parsed: {cause}"),
                );
            }
            _ => continue,
        }
        field.mark_read();
    }

    let users = users(&services);
    let mut found = Vec::new();
    for service in &services {
        if Granted::read(service).is_some() {
            continue;
        }
        let annotations = one(service, peers, draft, known, options, &users);
        if !annotations.is_empty() {
            let metadata = &service.metadata;
            if metadata.namespace.is_none() {
                let message = "its file has no namespace, so its command uses that of your context. Add --namespace, or pass the output of \
                               kustomize build";
                draft.remark(title(service), message);
            }
            found.push(Annotated {
                namespace: metadata.namespace.clone(),
                name: metadata.name.clone().unwrap_or_default(),
                annotations,
            });
        }
    }
    found.sort_by(|one, other| (&one.namespace, &one.name).cmp(&(&other.namespace, &other.name)));
    found
}

/// A Service as remarks name it.
fn title(service: &Service) -> String {
    match &service.metadata.namespace {
        Some(_) => format!("Service {}", ServiceKey::of(service)),
        None => format!("Service {}", service.metadata.name.as_deref().unwrap_or_default()),
    }
}

/// The value of the first annotation of this other load balancer that stands for the annotation `ours`.
fn foreign_value<'a>(service: &'a Service, peer: Peer, ours: &str) -> Option<&'a String> {
    let mut keys = FOREIGN
        .iter()
        .filter(|(_, whose, meaning)| *whose == peer.name() && *meaning == ours);
    keys.find_map(|(key, ..)| service.metadata.annotations.as_ref()?.get(*key))
}

/// The addresses that a Service requests by annotations of other load balancers, or by `spec.loadBalancerIP`.
fn requested(service: &Service) -> Vec<IpAddr> {
    let mut peers = Peer::ALL.into_iter();
    let annotation = peers.find_map(|peer| foreign_value(service, peer, annotations::ADDRESSES));
    let text = annotation.or_else(|| service.spec.as_ref()?.load_balancer_ip.as_ref());
    let ips = text.into_iter().flat_map(|text| text.split(','));
    let ips = ips.filter_map(|ip| ip.trim().parse::<IpAddr>().ok());
    ips.filter(|ip| !ip.is_unspecified()).collect()
}

/// An address, with the key under which a Service shares it. Services that have an address share it whatever their keys are.
type SharedAddress<'a> = (IpAddr, Option<&'a str>);

/// The addresses that a Service has, or that it would share with other Services of the same request.
///
/// Services in files have no status. MetalLB shares a requested address across namespaces by key, and kube-vip without one. Cilium has
/// its own annotation for this.
fn shared_addresses(service: &Service) -> Vec<SharedAddress<'_>> {
    let key = foreign_value(service, Peer::Metallb, annotations::ALLOW_SHARED_IP).map(String::as_str);
    let key = key.or_else(|| foreign_value(service, Peer::KubeVip, annotations::ADDRESSES).map(|_| ""));

    let has = ingress(service);
    let used = if has.is_empty() {
        requested(service)
    } else {
        has.clone()
    };
    let by_key = used.into_iter().filter_map(|ip| Some((ip, Some(key?))));
    has.into_iter().map(|ip| (ip, None)).chain(by_key).collect()
}

/// The Services that use each address.
type AddressUsers<'a> = BTreeMap<SharedAddress<'a>, BTreeSet<ServiceKey>>;

fn users(services: &[Service]) -> AddressUsers<'_> {
    let mut users = AddressUsers::new();
    for service in services {
        for address in shared_addresses(service) {
            users.entry(address).or_default().insert(ServiceKey::of(service));
        }
    }
    users
}

/// Reports addresses that a Service without an address requests, and that no group contains.
fn report_missing_group(service: &Service, known: &Known, draft: &mut Draft) {
    let groups: Vec<_> = known
        .groups
        .iter()
        .filter_map(|group| group.spec.parse().ok())
        .collect();
    let is_known = |ip: IpAddr| groups.iter().flat_map(Group::pools).any(|pool| pool.range.contains(ip));
    for ip in requested(service) {
        if pool_of(&draft.pools, ip).is_none() && !is_known(ip) {
            let message = format!(
                "it requests {ip}, which is in none of these pools. Add it to a ServiceGroup, or it gets no address"
            );
            draft.remark(title(service), message);
        }
    }
}

fn one(
    service: &Service,
    peers: &[Peer],
    draft: &mut Draft,
    known: &Known,
    options: &Options,
    users: &AddressUsers<'_>,
) -> BTreeMap<&'static str, String> {
    let key = ServiceKey::of(service);
    let object = title(service);
    let has = ingress(service);
    let empty = BTreeMap::new();
    let there = service.metadata.annotations.as_ref().unwrap_or(&empty);
    let mut wanted = asked(&object, service, peers, draft);
    if let Some(class) = class::of(service).filter(|_| class::is_left_alone(service, &options.namespace)) {
        if !wanted.is_empty() || has.iter().any(|ip| pool_of(&draft.pools, *ip).is_some()) {
            draft.remark(
                object,
                format!(
                    "its loadBalancerClass {class} belongs to another load balancer and cannot be edited. kubectl purelb move {key} \
                     replaces the class and keeps the address. To keep the class, add it to the chart's loadBalancerClasses"
                ),
            );
        }
        return BTreeMap::new();
    }
    if !has.is_empty() && has.iter().all(|ip| known.nodes.contains(ip)) {
        // K3s' servicelb: told once for all of them.
        return BTreeMap::new();
    }
    let pools: Vec<&Pool> = has.iter().filter_map(|ip| pool_of(&draft.pools, *ip)).collect();
    let groups: Vec<(String, Way)> = pools.iter().map(|pool| (pool.group.clone(), pool.way)).collect();
    let is_all = !has.is_empty() && pools.len() == has.len();
    let lost: Vec<String> = has
        .iter()
        .filter(|ip| pool_of(&draft.pools, **ip).is_none())
        .map(ToString::to_string)
        .collect();
    if !lost.is_empty() && (!wanted.is_empty() || !pools.is_empty()) {
        draft.remark(
            &object,
            format!(
                "it has {}, which is in none of these pools, so Bellwether ignores the Service. Add a range with this address, and \
                 import again",
                lost.join(" and ")
            ),
        );
    }
    if is_all {
        wanted.insert(annotations::ALLOCATED_BY, BRAND.to_owned());
        let is_unnamed = |group: &str| {
            let mut of_group = draft.pools.iter().filter(|pool| pool.group == group);
            group == DEFAULT || of_group.any(|pool| pool.namespaces.contains(key.namespace.as_str()))
        };
        let mut names: Vec<&str> = groups.iter().map(|(group, _)| group.as_str()).collect();
        names.dedup();
        if names.len() > 1 || !names.iter().copied().all(is_unnamed) {
            wanted
                .entry(annotations::SERVICE_GROUP)
                .or_insert_with(|| names.join(","));
        }
        pin(&object, &has, draft, options, &mut wanted);
        if groups.iter().any(|(_, way)| *way == Way::Local) && is_traffic_local(service) {
            wanted.insert(annotations::ALLOW_LOCAL, String::new());
        }
    } else if let Some(ips) = service.spec.as_ref().and_then(|spec| spec.load_balancer_ip.as_deref())
        && ips == "0.0.0.0"
    {
        draft.remark(
            &object,
            "spec.loadBalancerIP 0.0.0.0 requests an address from DHCP, which Bellwether does not support: remove the field",
        );
    }
    if has.is_empty() && (!wanted.is_empty() || !draft.pools.is_empty()) {
        report_missing_group(service, known, draft);
    }
    if is_all || has.is_empty() && !wanted.is_empty() {
        share(service, users, &mut wanted);
    }
    wanted.retain(|key, value| {
        there.get(*key) != Some(value) && (*key == annotations::ALLOCATED_BY || !there.contains_key(*key))
    });
    // Check the result with the allocator's parser.
    let mut after = service.clone();
    let all = wanted.iter().map(|(key, value)| ((*key).to_owned(), value.clone()));
    let ours = there
        .iter()
        .filter(|(key, _)| key.starts_with(OURS))
        .map(|(key, value)| (key.clone(), value.clone()));
    after.metadata.annotations = Some(ours.chain(all).collect());
    if let Some(notice) = lint::annotations(&after) {
        draft.remark(&object, notice.message);
    }
    wanted
}

/// Converts the requests in a Service's annotations.
fn asked(object: &str, service: &Service, peers: &[Peer], draft: &mut Draft) -> BTreeMap<&'static str, String> {
    let mut wanted = BTreeMap::new();
    for (key, value) in service.metadata.annotations.iter().flatten() {
        if !PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
            continue;
        }
        let Some((_, whose, ours)) = FOREIGN.iter().find(|(foreign, ..)| foreign == key) else {
            if !WRITTEN_BY_OTHERS.iter().any(|written| key.ends_with(written)) {
                draft.remark(object, format!("{key} has no equivalent here"));
            }
            continue;
        };
        if !peers.iter().any(|peer| peer.name() == *whose) {
            continue;
        }
        let first = peers.iter().find_map(|peer| foreign_value(service, *peer, ours));
        if first != Some(value) {
            draft.remark(
                object,
                format!("{key} is left out: another annotation has a different value for {ours}"),
            );
            continue;
        }
        match *ours {
            annotations::ADDRESSES => {
                let ips: Vec<&str> = value.split(',').map(str::trim).filter(|ip| !ip.is_empty()).collect();
                if ips.contains(&"0.0.0.0") {
                    draft.remark(
                        object,
                        format!(
                            "{key} requests an address from DHCP, which Bellwether does not support: the Service gets an address of \
                             its group"
                        ),
                    );
                } else if ips.iter().all(|ip| ip.parse::<IpAddr>().is_ok()) {
                    wanted.insert(*ours, ips.join(","));
                } else {
                    draft.remark(
                        object,
                        format!("{key} is not a list of addresses: {value}{}", variable_hint(value)),
                    );
                }
            }
            annotations::SERVICE_GROUP => {
                let pool = draft.pools.iter().find(|pool| pool.name == value.trim());
                if let Some(pool) = pool {
                    wanted.insert(*ours, pool.group.clone());
                } else {
                    draft.remark(object, format!("{key} names the pool {value}, which does not exist"));
                }
            }
            ours if ours.starts_with(OURS) => _ = wanted.insert(ours, value.clone()),
            ours => draft.remark(object, format!("{key} is {value}: that is {ours} here")),
        }
    }
    wanted
}

/// Asks for the addresses that it has, so that it has them again whatever becomes of its status.
fn pin(
    object: &str,
    has: &[IpAddr],
    draft: &mut Draft,
    options: &Options,
    wanted: &mut BTreeMap<&'static str, String>,
) {
    let ips: Vec<String> = has.iter().map(ToString::to_string).collect();
    let ips = ips.join(",");
    match wanted.get(annotations::ADDRESSES) {
        Some(other) if *other != ips => draft.remark(
            object,
            format!("it requests {other} but has {ips}: it moves to the requested address as soon as that is free"),
        ),
        _ if !options.is_loose => _ = wanted.insert(annotations::ADDRESSES, ips),
        _ => {}
    }
}

/// Sees to it that Services which have one address may go on sharing it.
fn share(service: &Service, users: &AddressUsers<'_>, wanted: &mut BTreeMap<&'static str, String>) {
    let key = ServiceKey::of(service);
    let addresses = shared_addresses(service);
    let others = addresses.iter().filter_map(|address| users.get(address)).flatten();
    let others: BTreeSet<&ServiceKey> = others.filter(|other| **other != key).collect();
    let Some((ip, _)) = addresses.first().filter(|_| !others.is_empty()) else {
        return;
    };

    // kube-vip asks for no key.
    wanted
        .entry(annotations::ALLOW_SHARED_IP)
        .or_insert_with(|| format!("shared-{ip}"));
    let elsewhere: BTreeSet<&str> = others
        .iter()
        .map(|other| other.namespace.as_str())
        .filter(|namespace| *namespace != key.namespace && !namespace.is_empty())
        .collect();
    if !elsewhere.is_empty() {
        let names: Vec<&str> = elsewhere.into_iter().collect();
        wanted
            .entry(annotations::ALLOW_SHARED_IP_NAMESPACES)
            .or_insert_with(|| names.join(","));
    }
}

fn pool_of(pools: &[Pool], ip: IpAddr) -> Option<&Pool> {
    pools
        .iter()
        .find(|pool| pool.ranges.iter().any(|written| written.range.contains(ip)))
}
