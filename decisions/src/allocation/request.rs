//! A Service, read once into what it asks for, or into what is wrong with it.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::event::{Notice, Reason};
use crds::record::Announced;
use crds::service::{annotation, is_load_balancer, is_traffic_local};
use crds::slim::MOST_PORTS;
use crds::{Classes, Family, ServiceKey, annotations, class};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use smol_str::SmolStr;

use crate::allocation::claim::{Claim, Endpoints, Port, Ports, Sharing};
use crate::allocation::refusal::Refusal;

/// The group of Services that name none, in namespaces that no group serves.
pub(crate) const DEFAULT_GROUP: &str = "default";

/// Request of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Request {
    /// The Service.
    pub service: ServiceKey,
    /// The groups it names: one address of each. Empty: those for its namespace and its labels.
    pub groups: Vec<String>,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// Addresses it insists on.
    pub pinned: Vec<IpAddr>,
    /// One address of each, in this order. Empty: one of any family.
    pub families: Vec<Family>,
    /// `PreferDualStack`: fewer families than asked are better than none.
    pub may_degrade: bool,
    /// One address of every range (`Some(true)`), one in all, or whatever the group says.
    pub multi_pool: Option<bool>,
    /// Decide again, also about the addresses it has.
    pub re_evaluate: bool,
    /// Its claim on an address.
    pub claim: Claim,
    /// Remarks on how it asks.
    pub remarks: Vec<Notice>,
}

impl Request {
    /// Whether the Service requests an address, as a whole or by its host part.
    pub fn pins(&self, ip: IpAddr) -> bool {
        self.pinned.contains(&ip) || self.pinned.contains(&crds::prefix::host_part(ip))
    }
}

/// Result of reading a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reading {
    /// Another controller's, or nothing that takes an address now; what it holds stays as it is.
    NotOurs,
    /// No longer (or never) of type LoadBalancer: what it holds is given back. With its type.
    OtherType(String),
    /// The Service requests addresses.
    Wants(Request),
    /// The request is invalid.
    Invalid(ServiceKey, Refusal),
}

/// Services that never get an address, as upstream has it.
const NEVER: [(&str, &str); 4] = [
    ("default", "kubernetes"),
    ("kube-system", "kube-dns"),
    ("kube-system", "kube-controller-manager"),
    ("kube-system", "kube-scheduler"),
];

/// Reads a Service. `classes` are those that this installation serves.
pub fn read(service: &Service, classes: &Classes) -> Reading {
    let key = ServiceKey::of(service);
    let Some(spec) = &service.spec else {
        return Reading::NotOurs;
    };
    if NEVER.contains(&(key.namespace.as_str(), key.name.as_str())) {
        return Reading::NotOurs;
    }
    if !is_load_balancer(service) {
        return Reading::OtherType(spec.type_.clone().unwrap_or_else(|| "ClusterIP".into()));
    }
    if !classes.serves(class::of(service)) || matches!(spec.cluster_ip.as_deref(), None | Some("" | "None")) {
        return Reading::NotOurs;
    }
    match ask(service, spec, key.clone()) {
        Ok(request) => Reading::Wants(request),
        Err(refusal) => Reading::Invalid(key, refusal),
    }
}

fn ask(service: &Service, spec: &ServiceSpec, key: ServiceKey) -> Result<Request, Refusal> {
    let mut remarks = Vec::new();
    let groups = groups(service);
    let wanted = annotation(service, annotations::ADDRESSES).filter(|text| listed(text).next().is_some());
    let deprecated = spec.load_balancer_ip.as_deref().filter(|text| !text.is_empty());
    if wanted.is_none() && deprecated.is_some() {
        remarks.push(Notice::normal(
            Reason::DeprecationWarning,
            "Service.Spec.LoadBalancerIP is deprecated, please use the \"purelb.io/addresses\" annotation instead",
        ));
    }
    if (wanted.is_some() || deprecated.is_some()) && !groups.is_empty() {
        remarks.push(Notice::normal(
            Reason::ConfigurationWarning,
            "Both the addresses annotation and the service-group annotation were provided. service-group will be ignored.",
        ));
    }
    let families: Vec<Family> = spec
        .ip_families
        .iter()
        .flatten()
        .filter_map(|family| match family.as_str() {
            "IPv4" => Some(Family::V4),
            "IPv6" => Some(Family::V6),
            _ => None,
        })
        .collect();
    Ok(Request {
        service: key,
        groups,
        labels: service.metadata.labels.clone().unwrap_or_default(),
        pinned: match wanted {
            Some(text) => pinned(Some(text), &families, Refusal::InvalidAddress)?,
            None => pinned(deprecated, &families, Refusal::InvalidLoadBalancerIp)?,
        },
        families,
        may_degrade: spec.ip_family_policy.as_deref() == Some("PreferDualStack"),
        multi_pool: annotation(service, annotations::MULTI_POOL).map(|value| value == "true"),
        re_evaluate: annotation(service, annotations::RE_EVALUATE) == Some("true"),
        claim: claim(service),
        remarks,
    })
}

/// The claim of a Service that holds addresses whatever else it asks for.
pub fn claim(service: &Service) -> Claim {
    Claim {
        sharing: sharing_key(service).map(|key| {
            Sharing {
                key,
                namespaces: named(service, annotations::ALLOW_SHARED_IP_NAMESPACES).collect(),
                endpoints: endpoints(service),
            }
            .into()
        }),
        ports: service.spec.as_ref().map(ports).unwrap_or_default(),
        is_foreign: false,
    }
}

/// The values in a list, which are separated by commas or blanks.
fn listed(text: &str) -> impl Iterator<Item = &str> {
    let values = text.split(|letter: char| letter == ',' || letter.is_whitespace());
    values.filter(|value| !value.is_empty())
}

/// The names in an annotation.
fn named(service: &Service, key: &str) -> impl Iterator<Item = SmolStr> {
    listed(annotation(service, key).unwrap_or_default()).map(SmolStr::from)
}

/// The groups that a Service names, each once.
pub fn groups(service: &Service) -> Vec<String> {
    let mut groups: Vec<String> = Vec::new();
    for name in listed(annotation(service, annotations::SERVICE_GROUP).unwrap_or_default()) {
        if !groups.iter().any(|known| known == name) {
            groups.push(name.to_owned());
        }
    }
    groups
}

/// Whether a Service has more ports than one that shares its address may have.
pub(crate) fn has_too_many_ports(service: &Service) -> bool {
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_ref());
    ports.is_some_and(|ports| ports.len() > MOST_PORTS)
}

/// Which endpoints serve it. An address that a node announces on its interface is served by the Pods of all nodes.
fn endpoints(service: &Service) -> Endpoints {
    if !is_traffic_local(service) || !Announced::owners(service).is_empty() {
        return Endpoints::Everywhere;
    }
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.clone());
    Endpoints::OnTheNode(selector.unwrap_or_default())
}

/// Two keys that are too long may differ in what was not read of them, and of too many ports not all are read.
fn sharing_key(service: &Service) -> Option<String> {
    annotation(service, annotations::ALLOW_SHARED_IP)
        .filter(|_| !has_too_many_ports(service))
        .filter(|key| !key.is_empty() && !annotations::is_too_long(key))
        .map(ToOwned::to_owned)
}

fn ports(spec: &ServiceSpec) -> Ports {
    spec.ports
        .iter()
        .flatten()
        .map(|port| Port {
            protocol: port.protocol.as_deref().unwrap_or("TCP").into(),
            number: port.port,
        })
        .collect()
}

/// Reads addresses of families that the Service has, each once.
fn pinned(text: Option<&str>, families: &[Family], invalid: fn(String) -> Refusal) -> Result<Vec<IpAddr>, Refusal> {
    let mut addresses: Vec<IpAddr> = Vec::new();
    for part in text.into_iter().flat_map(listed) {
        let ip: IpAddr = part.parse().map_err(|_| invalid(part.to_owned()))?;
        if !families.is_empty() && !families.contains(&Family::of(ip)) {
            return Err(Refusal::FamilyNotAsked { ip });
        }
        if !addresses.contains(&ip) {
            addresses.push(ip);
        }
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn service(annotations: &serde_json::Value, spec: &serde_json::Value) -> Service {
        let mut whole = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.1", "ipFamilies": ["IPv4"]});
        for (key, value) in spec.as_object().unwrap() {
            whole[key] = value.clone();
        }
        serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": "web", "annotations": annotations},
            "spec": whole,
        }))
        .unwrap()
    }

    fn read(service: &Service, is_default: bool) -> Reading {
        super::read(service, &Classes::default().with_default(is_default))
    }

    fn wants(service: &Service) -> Request {
        match read(service, true) {
            Reading::Wants(request) => request,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_services_of_our_class_are_ours() {
        for (name, spec, is_default, ours) in [
            ("no class, we are the default", json!({}), true, true),
            ("no class, we are not", json!({}), false, false),
            (
                "v1 class",
                json!({"loadBalancerClass": "purelb.io/purelb"}),
                false,
                true,
            ),
            (
                "v2 class",
                json!({"loadBalancerClass": "purelb.io/purelbv2"}),
                false,
                true,
            ),
            (
                "another's class",
                json!({"loadBalancerClass": "metallb.io/metallb"}),
                true,
                false,
            ),
            ("headless", json!({"clusterIP": "None"}), true, false),
            ("no cluster IP yet", json!({"clusterIP": ""}), true, false),
        ] {
            let reading = read(&service(&json!({}), &spec), is_default);
            assert_eq!(matches!(reading, Reading::Wants(_)), ours, "{name}");
        }
    }

    #[test]
    fn a_service_of_another_type_gives_back_what_it_holds() {
        let reading = read(&service(&json!({}), &json!({"type": "ClusterIP"})), true);
        assert_eq!(reading, Reading::OtherType("ClusterIP".into()));
    }

    #[test]
    fn addresses_are_read_with_blanks_and_in_any_order() {
        let both = json!({"ipFamilies": ["IPv4", "IPv6"]});
        let request = wants(&service(&json!({"purelb.io/addresses": "fd00::1 , 10.0.0.1"}), &both));
        assert_eq!(
            request.pinned,
            ["fd00::1".parse::<IpAddr>().unwrap(), "10.0.0.1".parse().unwrap()]
        );
    }

    #[test]
    fn the_annotation_wins_over_the_deprecated_field_and_both_are_remarked_on() {
        let request = wants(&service(&json!({}), &json!({"loadBalancerIP": "10.0.0.9"})));
        assert_eq!(request.pinned, ["10.0.0.9".parse::<IpAddr>().unwrap()]);
        assert_eq!(request.remarks[0].reason.name(), "DeprecationWarning");
        let request = wants(&service(
            &json!({"purelb.io/addresses": "10.0.0.1", "purelb.io/service-group": "g"}),
            &json!({"loadBalancerIP": "10.0.0.9"}),
        ));
        assert_eq!(request.pinned, ["10.0.0.1".parse::<IpAddr>().unwrap()]);
        assert_eq!(request.remarks[0].reason.name(), "ConfigurationWarning");
    }

    #[test]
    fn a_service_with_too_many_ports_shares_no_address_and_its_author_is_told() {
        for (count, shares) in [(MOST_PORTS, true), (MOST_PORTS + 1, false), (20_000, false)] {
            let ports: Vec<_> = (1..=count).map(|port| json!({"port": port})).collect();
            let whole = service(&json!({"purelb.io/allow-shared-ip": "k"}), &json!({"ports": ports}));
            let crds::Slim(service) = serde_json::from_value(serde_json::to_value(whole).unwrap()).unwrap();
            let claim = claim(&service);
            assert_eq!(
                (claim.sharing.is_some(), claim.ports.iter().count()),
                (shares, count.min(MOST_PORTS + 1))
            );
            let told = crate::allocation::lint::annotations(&service).map(|notice| notice.message);
            let expected = (!shares).then(|| {
                "purelb.io/allow-shared-ip has no effect: only Services with at most 1000 ports can share an address".to_owned()
            });
            assert_eq!(told, expected, "{count}");
        }
    }

    #[test]
    fn an_empty_group_is_no_group_and_several_are_read_however_they_are_separated() {
        for (annotations, groups) in [
            (json!({}), vec![]),
            (json!({"purelb.io/service-group": ""}), vec![]),
            (json!({"purelb.io/service-group": " \n"}), vec![]),
            (json!({"purelb.io/service-group": " , "}), vec![]),
            (json!({"purelb.io/service-group": "g"}), vec!["g"]),
            (json!({"purelb.io/service-group": " g "}), vec!["g"]),
            (json!({"purelb.io/service-group": "g,h"}), vec!["g", "h"]),
            (json!({"purelb.io/service-group": " h , g,,\ng, "}), vec!["h", "g"]),
        ] {
            assert_eq!(wants(&service(&annotations, &json!({}))).groups, groups);
        }
    }

    #[test]
    fn several_addresses_of_a_family_are_read_each_once() {
        for (text, expected) in [
            (" , ", vec![]),
            ("10.0.0.1,", vec!["10.0.0.1"]),
            ("10.0.0.2, 10.0.0.1,10.0.0.2", vec!["10.0.0.2", "10.0.0.1"]),
            ("10.0.0.1 10.0.0.2", vec!["10.0.0.1", "10.0.0.2"]),
        ] {
            let request = wants(&service(&json!({"purelb.io/addresses": text}), &json!({})));
            let expected: Vec<IpAddr> = expected.into_iter().map(|ip| ip.parse().unwrap()).collect();
            assert_eq!(request.pinned, expected, "{text}");
        }
    }

    #[test]
    fn switches_are_read_by_their_exact_words() {
        for (annotations, multi_pool, re_evaluate) in [
            (json!({}), None, false),
            (json!({"purelb.io/multi-pool": "true"}), Some(true), false),
            (json!({"purelb.io/multi-pool": "yes"}), Some(false), false),
            (json!({"purelb.io/re-evaluate": "true"}), None, true),
            (json!({"purelb.io/re-evaluate": "1"}), None, false),
        ] {
            let request = wants(&service(&annotations, &json!({})));
            assert_eq!(
                (request.multi_pool, request.re_evaluate),
                (multi_pool, re_evaluate),
                "{annotations}"
            );
        }
    }

    #[test]
    fn what_cannot_be_is_refused_with_a_reason() {
        for (addresses, sentence) in [
            (
                "10.0.0",
                "invalid user-specified address: \"10.0.0\" in purelb.io/addresses: write IP addresses, separated by commas",
            ),
            (
                "10.0.0.1,10.0.0.x",
                "invalid user-specified address: \"10.0.0.x\" in purelb.io/addresses: write IP addresses, separated by commas",
            ),
            (
                "fd00::1",
                "\"fd00::1\" is an IPv6 address, but spec.ipFamilies has no IPv6: request another address, or add the family",
            ),
        ] {
            let reading = read(&service(&json!({"purelb.io/addresses": addresses}), &json!({})), true);
            let Reading::Invalid(_, refusal) = reading else {
                panic!("{reading:?}")
            };
            assert_eq!(refusal.to_string(), sentence);
        }
    }

    #[test]
    fn a_bad_load_balancer_ip_is_named_by_its_field() {
        let spec = json!({"loadBalancerIP": "10.0.0.256"});
        let Reading::Invalid(_, refusal) = read(&service(&json!({}), &spec), true) else {
            panic!("accepted")
        };
        let sentence = "invalid spec.loadBalancerIP \"10.0.0.256\": write one IPv4 or IPv6 address";
        assert_eq!(refusal.to_string(), sentence);
    }
}
