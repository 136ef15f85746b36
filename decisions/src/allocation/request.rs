//! Parses a Service into its request, or into the reason why that is invalid.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::event::{Notice, Reason};
use crds::record::Announced;
use crds::service::{annotation, is_load_balancer, is_traffic_local};
use crds::slim::MAX_PORTS;
use crds::{Classes, Family, ServiceKey, annotations, class};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use smol_str::SmolStr;

use crate::allocation::claim::{AddressClaim, EndpointPolicy, PortSet, ServicePort, SharingRules};
use crate::allocation::refusal::Refusal;

/// The group of Services that name none, in namespaces that no group serves.
pub(crate) const DEFAULT_GROUP: &str = "default";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressRequest {
    pub service: ServiceKey,
    /// The groups it names: one address of each. Empty: those for its namespace and its labels.
    pub groups: Vec<String>,
    pub labels: BTreeMap<String, String>,
    /// Addresses that it requests explicitly.
    pub pinned: Vec<IpAddr>,
    /// One address of each, in this order. Empty: one of any family.
    pub families: Vec<Family>,
    /// `PreferDualStack`: fewer families than requested are accepted.
    pub may_degrade: bool,
    /// Overrides the group's `multiPool`, which assigns one address of every range.
    pub multi_pool: Option<bool>,
    /// Whether its current addresses are decided again too.
    pub re_evaluate: bool,
    pub claim: AddressClaim,
    /// Events about the form of the request, such as a deprecated field.
    pub events: Vec<Notice>,
}

impl AddressRequest {
    /// Whether the Service requests an address, as a whole or by its host part.
    pub fn is_pinned(&self, ip: IpAddr) -> bool {
        self.pinned.contains(&ip) || self.pinned.contains(&crds::prefix::host_part(ip))
    }
}

/// Result of reading a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParsedService {
    /// The Service is another controller's, or takes no address now. Its addresses stay as they are.
    Unmanaged,
    /// The Service has this type instead of LoadBalancer. Its addresses are released.
    OtherType(String),
    /// The Service requests addresses.
    Request(AddressRequest),
    /// The request is invalid.
    Invalid(ServiceKey, Refusal),
}

/// Services that never get an address, as in PureLB.
const IGNORED_SERVICES: [(&str, &str); 4] = [
    ("default", "kubernetes"),
    ("kube-system", "kube-dns"),
    ("kube-system", "kube-controller-manager"),
    ("kube-system", "kube-scheduler"),
];

/// Reads a Service. `classes` are those that this installation serves.
pub fn parse_service(service: &Service, classes: &Classes) -> ParsedService {
    let key = ServiceKey::of(service);
    let Some(spec) = &service.spec else {
        return ParsedService::Unmanaged;
    };
    if IGNORED_SERVICES.contains(&(key.namespace.as_str(), key.name.as_str())) {
        return ParsedService::Unmanaged;
    }

    if !is_load_balancer(service) {
        return ParsedService::OtherType(spec.type_.clone().unwrap_or_else(|| "ClusterIP".into()));
    }
    if !classes.serves(class::of(service)) || matches!(spec.cluster_ip.as_deref(), None | Some("" | "None")) {
        return ParsedService::Unmanaged;
    }

    match parse_request(service, spec, key.clone()) {
        Ok(request) => ParsedService::Request(request),
        Err(refusal) => ParsedService::Invalid(key, refusal),
    }
}

fn parse_request(service: &Service, spec: &ServiceSpec, key: ServiceKey) -> Result<AddressRequest, Refusal> {
    let mut events = Vec::new();
    let groups = named_groups(service);
    let annotated = annotation(service, annotations::ADDRESSES).filter(|text| split_list(text).next().is_some());
    let deprecated = spec.load_balancer_ip.as_deref().filter(|text| !text.is_empty());

    if annotated.is_none() && deprecated.is_some() {
        events.push(Notice::normal(
            Reason::DeprecationWarning,
            "Service.Spec.LoadBalancerIP is deprecated, please use the \"purelb.io/addresses\" annotation instead",
        ));
    }
    if (annotated.is_some() || deprecated.is_some()) && !groups.is_empty() {
        events.push(Notice::normal(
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

    Ok(AddressRequest {
        service: key,
        groups,
        labels: service.metadata.labels.clone().unwrap_or_default(),
        pinned: match annotated {
            Some(text) => parse_pinned(Some(text), &families, Refusal::InvalidAddress)?,
            None => parse_pinned(deprecated, &families, Refusal::InvalidLoadBalancerIp)?,
        },
        families,
        may_degrade: spec.ip_family_policy.as_deref() == Some("PreferDualStack"),
        multi_pool: annotation(service, annotations::MULTI_POOL).map(|value| value == "true"),
        re_evaluate: annotation(service, annotations::RE_EVALUATE) == Some("true"),
        claim: parse_claim(service),
        events,
    })
}

/// The claim of a Service, even if its request is invalid.
pub fn parse_claim(service: &Service) -> AddressClaim {
    AddressClaim {
        sharing: sharing_key(service).map(|key| {
            SharingRules {
                key,
                namespaces: annotation_names(service, annotations::ALLOW_SHARED_IP_NAMESPACES).collect(),
                endpoints: endpoint_policy(service),
            }
            .into()
        }),
        ports: service.spec.as_ref().map(parse_ports).unwrap_or_default(),
        is_foreign: false,
    }
}

/// The values in a list, which are separated by commas or blanks.
fn split_list(text: &str) -> impl Iterator<Item = &str> {
    let values = text.split(|letter: char| letter == ',' || letter.is_whitespace());
    values.filter(|value| !value.is_empty())
}

/// The names in an annotation.
fn annotation_names(service: &Service, key: &str) -> impl Iterator<Item = SmolStr> {
    split_list(annotation(service, key).unwrap_or_default()).map(SmolStr::from)
}

/// The groups that a Service names, each once.
pub fn named_groups(service: &Service) -> Vec<String> {
    let mut groups: Vec<String> = Vec::new();
    for name in split_list(annotation(service, annotations::SERVICE_GROUP).unwrap_or_default()) {
        if !groups.iter().any(|existing| existing == name) {
            groups.push(name.to_owned());
        }
    }
    groups
}

/// Whether a Service has more ports than one that shares its address may have.
pub(crate) fn has_too_many_ports(service: &Service) -> bool {
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_ref());
    ports.is_some_and(|ports| ports.len() > MAX_PORTS)
}

/// Which endpoints serve it. An address that a node announces on its interface is served by the Pods of all nodes.
fn endpoint_policy(service: &Service) -> EndpointPolicy {
    if !is_traffic_local(service) || !Announced::owners(service).is_empty() {
        return EndpointPolicy::Cluster;
    }
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.clone());
    EndpointPolicy::Local(selector.unwrap_or_default())
}

/// Overlong keys and Services with too many ports are read only in part, so they cannot share.
fn sharing_key(service: &Service) -> Option<String> {
    annotation(service, annotations::ALLOW_SHARED_IP)
        .filter(|_| !has_too_many_ports(service))
        .filter(|key| !key.is_empty() && !annotations::is_too_long(key))
        .map(ToOwned::to_owned)
}

fn parse_ports(spec: &ServiceSpec) -> PortSet {
    spec.ports
        .iter()
        .flatten()
        .map(|port| ServicePort {
            protocol: port.protocol.as_deref().unwrap_or("TCP").into(),
            number: port.port,
        })
        .collect()
}

/// Reads addresses of families that the Service has, each once.
fn parse_pinned(
    text: Option<&str>,
    families: &[Family],
    to_refusal: fn(String) -> Refusal,
) -> Result<Vec<IpAddr>, Refusal> {
    let mut addresses: Vec<IpAddr> = Vec::new();
    for part in text.into_iter().flat_map(split_list) {
        let ip: IpAddr = part.parse().map_err(|_| to_refusal(part.to_owned()))?;
        if !families.is_empty() && !families.contains(&Family::of(ip)) {
            return Err(Refusal::FamilyNotRequested { ip });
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
        let mut full_spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.1", "ipFamilies": ["IPv4"]});
        for (key, value) in spec.as_object().unwrap() {
            full_spec[key] = value.clone();
        }
        serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": "web", "annotations": annotations},
            "spec": full_spec,
        }))
        .unwrap()
    }

    fn parse(service: &Service, is_default: bool) -> ParsedService {
        super::parse_service(service, &Classes::default().with_default(is_default))
    }

    fn request_of(service: &Service) -> AddressRequest {
        match parse(service, true) {
            ParsedService::Request(request) => request,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_served_classes_are_managed() {
        for (name, spec, is_default, is_managed) in [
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
            let parsed = parse(&service(&json!({}), &spec), is_default);
            assert_eq!(matches!(parsed, ParsedService::Request(_)), is_managed, "{name}");
        }
    }

    #[test]
    fn cluster_ip_service_parses_as_other_type() {
        let parsed = parse(&service(&json!({}), &json!({"type": "ClusterIP"})), true);
        assert_eq!(parsed, ParsedService::OtherType("ClusterIP".into()));
    }

    #[test]
    fn addresses_allow_spaces_and_any_order() {
        let dual_stack = json!({"ipFamilies": ["IPv4", "IPv6"]});
        let request = request_of(&service(
            &json!({"purelb.io/addresses": "fd00::1 , 10.0.0.1"}),
            &dual_stack,
        ));
        assert_eq!(
            request.pinned,
            ["fd00::1".parse::<IpAddr>().unwrap(), "10.0.0.1".parse().unwrap()]
        );
    }

    #[test]
    fn annotation_overrides_load_balancer_ip() {
        let request = request_of(&service(&json!({}), &json!({"loadBalancerIP": "10.0.0.9"})));
        assert_eq!(request.pinned, ["10.0.0.9".parse::<IpAddr>().unwrap()]);
        assert_eq!(request.events[0].reason.name(), "DeprecationWarning");

        let request = request_of(&service(
            &json!({"purelb.io/addresses": "10.0.0.1", "purelb.io/service-group": "g"}),
            &json!({"loadBalancerIP": "10.0.0.9"}),
        ));
        assert_eq!(request.pinned, ["10.0.0.1".parse::<IpAddr>().unwrap()]);
        assert_eq!(request.events[0].reason.name(), "ConfigurationWarning");
    }

    #[test]
    fn too_many_ports_disable_sharing_with_warning() {
        for (count, shares) in [(MAX_PORTS, true), (MAX_PORTS + 1, false), (20_000, false)] {
            let ports: Vec<_> = (1..=count).map(|port| json!({"port": port})).collect();
            let full = service(&json!({"purelb.io/allow-shared-ip": "k"}), &json!({"ports": ports}));
            let crds::SlimService(service) = serde_json::from_value(serde_json::to_value(full).unwrap()).unwrap();

            let claim = parse_claim(&service);
            assert_eq!(
                (claim.sharing.is_some(), claim.ports.iter().count()),
                (shares, count.min(MAX_PORTS + 1))
            );

            let message = crate::allocation::lint::lint_annotations(&service).map(|notice| notice.message);
            let expected = (!shares).then(|| {
                "purelb.io/allow-shared-ip has no effect: only Services with at most 1000 ports can share an address".to_owned()
            });
            assert_eq!(message, expected, "{count}");
        }
    }

    #[test]
    fn group_list_allows_any_separator() {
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
            assert_eq!(request_of(&service(&annotations, &json!({}))).groups, groups);
        }
    }

    #[test]
    fn repeated_addresses_are_deduplicated() {
        for (text, expected) in [
            (" , ", vec![]),
            ("10.0.0.1,", vec!["10.0.0.1"]),
            ("10.0.0.2, 10.0.0.1,10.0.0.2", vec!["10.0.0.2", "10.0.0.1"]),
            ("10.0.0.1 10.0.0.2", vec!["10.0.0.1", "10.0.0.2"]),
        ] {
            let request = request_of(&service(&json!({"purelb.io/addresses": text}), &json!({})));
            let expected: Vec<IpAddr> = expected.into_iter().map(|ip| ip.parse().unwrap()).collect();
            assert_eq!(request.pinned, expected, "{text}");
        }
    }

    #[test]
    fn boolean_annotations_need_exact_true() {
        for (annotations, multi_pool, re_evaluate) in [
            (json!({}), None, false),
            (json!({"purelb.io/multi-pool": "true"}), Some(true), false),
            (json!({"purelb.io/multi-pool": "yes"}), Some(false), false),
            (json!({"purelb.io/re-evaluate": "true"}), None, true),
            (json!({"purelb.io/re-evaluate": "1"}), None, false),
        ] {
            let request = request_of(&service(&annotations, &json!({})));
            assert_eq!(
                (request.multi_pool, request.re_evaluate),
                (multi_pool, re_evaluate),
                "{annotations}"
            );
        }
    }

    #[test]
    fn invalid_addresses_are_refused_with_reason() {
        for (addresses, message) in [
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
            let parsed = parse(&service(&json!({"purelb.io/addresses": addresses}), &json!({})), true);
            let ParsedService::Invalid(_, refusal) = parsed else {
                panic!("{parsed:?}")
            };
            assert_eq!(refusal.to_string(), message);
        }
    }

    #[test]
    fn bad_load_balancer_ip_names_the_field() {
        let spec = json!({"loadBalancerIP": "10.0.0.256"});
        let ParsedService::Invalid(_, refusal) = parse(&service(&json!({}), &spec), true) else {
            panic!("accepted")
        };
        let message = "invalid spec.loadBalancerIP \"10.0.0.256\": write one IPv4 or IPv6 address";
        assert_eq!(refusal.to_string(), message);
    }
}
