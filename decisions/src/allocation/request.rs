//! Parses a Service into an address request, or into the reason why its request is invalid.

pub mod last_addresses;

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::event::{Notice, Reason};
use crds::record::{FOREIGN_OWNER, ServiceRecord};
use crds::service::{annotation, is_load_balancer, is_traffic_local};
use crds::slim_service::MAX_PORTS;
use crds::{Classes, Family, ServiceKey, annotations, class};
use k8s_openapi::api::core::v1::{Service, ServiceSpec};
use smol_str::SmolStr;

use super::addresses::claim::{AddressClaim, EndpointPolicy, PortSet, ServicePort, SharingRules};
use super::request::last_addresses::former_addresses;
use crate::allocation::refusal::Refusal;
use crate::lists::{parse_valid, unique};

/// The group that a Service uses if it doesn't name one and no other group applies to it.
pub(crate) const DEFAULT_GROUP: &str = "default";

/// The [`AddressRequest::pin_source`] of addresses that a group reserves for the Service.
pub const RESERVATION: &str = "spec.reservations of its ServiceGroup";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressRequest {
    pub service: ServiceKey,
    /// The groups that the Service names. The Service gets an address from each of them. If the list is empty, groups
    /// are selected by the Service's namespace and labels.
    pub groups: Vec<String>,
    /// The MetalLB annotation that `groups` was read from, or `None` for `purelb.io/service-group`.
    pub group_source: Option<&'static str>,
    pub labels: BTreeMap<String, String>,
    /// The static IPs that the Service requests.
    pub pinned: Vec<IpAddr>,
    /// The setting that `pinned` was read from, or `None` for `purelb.io/addresses` and `spec.loadBalancerIP`. Only
    /// those two settings override `groups`.
    pub pin_source: Option<&'static str>,
    /// The addresses that the Service had before it was restored from a backup. They are preferred over other free
    /// addresses.
    pub former: Vec<IpAddr>,
    /// The requested IP families, in order. If empty, the Service gets one address in any family.
    pub families: Vec<Family>,
    /// Whether the Service accepts fewer IP families than it requests (`PreferDualStack`).
    pub may_degrade: bool,
    /// Overrides the group's `multiPool` setting, which assigns one address from each range.
    pub multi_pool: Option<bool>,
    /// Whether the Service's current addresses are reconsidered instead of simply kept. The cause is
    /// `purelb.io/re-evaluate`, or an edit of a group annotation.
    pub re_evaluate: bool,
    /// Whether an edit of `purelb.io/service-group` is the only cause of `re_evaluate`. The Service then releases no
    /// address while one of the new groups can't serve it.
    pub is_changing_groups: bool,
    pub claim: AddressClaim,
    /// Events about how the request is written, for example because it uses a deprecated field.
    pub events: Vec<Notice>,
}

impl AddressRequest {
    /// Whether the Service requests `ip`, either in full or by its IPv6 host part.
    pub fn is_pinned(&self, ip: IpAddr) -> bool {
        self.pinned.contains(&ip) || self.pinned.contains(&crds::prefix::host_part(ip))
    }

    pub(crate) fn has_reserved_pins(&self) -> bool {
        self.pin_source == Some(RESERVATION)
    }

    /// Removes the former addresses that a static IP in their family, or a re-evaluation, overrides.
    pub(crate) fn drop_overridden_former(&mut self) {
        let is_pinned = |ip: &IpAddr| self.pinned.iter().any(|pin| Family::of(*pin) == Family::of(*ip));
        self.former.retain(|ip| !self.re_evaluate && !is_pinned(ip));
    }

    /// Adds the reservation, or the MetalLB or Cilium annotation, to a refusal of what it requests.
    pub(crate) fn name_source(&self, refusal: Refusal) -> Refusal {
        let source = match refusal {
            Refusal::Awaited { .. } | Refusal::MultiPoolBalanced(_) | Refusal::MultiPoolShared => None,
            _ => self.foreign_source(refusal.group().is_some()),
        };
        refusal.requested_by(source)
    }

    /// The reservation, or the MetalLB or Cilium annotation, that is responsible for a refusal, if any.
    pub fn foreign_source(&self, is_refused_by_group: bool) -> Option<&'static str> {
        if self.has_reserved_pins() {
            self.pin_source
        } else if is_refused_by_group && !self.groups.is_empty() {
            self.group_source
        } else {
            self.pin_source.and_then(annotations::compatible_key)
        }
    }

    /// Whether the Service accepts addresses in this IP family.
    pub(crate) fn accepts(&self, family: Family) -> bool {
        self.families.is_empty() || self.families.contains(&family)
    }
}

/// The result of parsing a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParsedService {
    /// The Service belongs to another controller or isn't eligible for an address. Its addresses stay unchanged.
    Unmanaged,
    /// The Service's type isn't LoadBalancer, so its addresses are released. Contains the actual type.
    OtherType(String),
    /// The Service requests addresses.
    Request(AddressRequest),
    /// The request is invalid.
    Invalid(ServiceKey, Refusal),
}

/// Parses a Service, ignoring other load balancers' annotations. `classes` lists the load balancer classes that this
/// installation serves.
pub fn parse_service(service: &Service, classes: &Classes) -> ParsedService {
    let key = ServiceKey::of(service);
    let Some(spec) = &service.spec else {
        return ParsedService::Unmanaged;
    };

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
    let annotated = annotated_addresses(service);
    let deprecated = load_balancer_ip(service);

    if annotated.is_none() && deprecated.is_some() {
        events.push(Notice::normal(
            Reason::DeprecationWarning,
            "Service.Spec.LoadBalancerIP is deprecated, please use the \"purelb.io/addresses\" annotation instead",
        ));
    }
    if (annotated.is_some() || deprecated.is_some()) && !groups.is_empty() {
        events.push(Notice::normal(
            Reason::ConfigurationWarning,
            "Both the addresses annotation and the service-group annotation were provided. service-group will be \
             ignored.",
        ));
    }

    let families = parse_families(spec);
    let mut request = AddressRequest {
        service: key,
        groups,
        group_source: None,
        labels: service.metadata.labels.clone().unwrap_or_default(),
        pinned: match annotated {
            Some(text) => parse_pinned(Some(text), &families, Refusal::InvalidAddress)?,
            None => parse_pinned(deprecated, &families, Refusal::InvalidLoadBalancerIp)?,
        },
        pin_source: None,
        former: Vec::new(),
        families,
        may_degrade: spec.ip_family_policy.as_deref() == Some("PreferDualStack"),
        multi_pool: annotation(service, annotations::MULTI_POOL).map(|value| value == "true"),
        re_evaluate: requests_reevaluation(service),
        is_changing_groups: false,
        claim: parse_claim(service),
        events,
    };

    let mut former = former_addresses(service);
    former.retain(|ip| request.accepts(Family::of(*ip)));
    request.former = former;
    request.drop_overridden_former();
    Ok(request)
}

/// Whether the Service has `purelb.io/re-evaluate: "true"`.
pub fn requests_reevaluation(service: &Service) -> bool {
    annotation(service, annotations::RE_EVALUATE) == Some("true")
}

fn annotated_addresses(service: &Service) -> Option<&str> {
    annotation(service, annotations::ADDRESSES).filter(|text| split_list(text).next().is_some())
}

pub(crate) fn load_balancer_ip(service: &Service) -> Option<&str> {
    let text = service.spec.as_ref()?.load_balancer_ip.as_deref();
    text.filter(|text| !text.is_empty())
}

/// The static IPs that a Service requests, as unparsed text.
pub fn requested_addresses(service: &Service) -> Option<&str> {
    annotated_addresses(service).or_else(|| load_balancer_ip(service))
}

/// Returns `spec.loadBalancerIP` if it is overridden by a `purelb.io/addresses` annotation that doesn't include that
/// IP.
pub(crate) fn overridden_load_balancer_ip(service: &Service) -> Option<&str> {
    let field = load_balancer_ip(service)?;
    let annotated: Vec<IpAddr> = parse_valid(split_list(annotated_addresses(service)?)).collect();
    let is_annotated = |text: &str| text.parse().is_ok_and(|ip| annotated.contains(&ip));
    (!split_list(field).all(is_annotated)).then_some(field)
}

pub(crate) fn parse_families(spec: &ServiceSpec) -> Vec<Family> {
    let names = spec.ip_families.iter().flatten();
    names.filter_map(|name| parse_family(name)).collect()
}

fn parse_family(name: &str) -> Option<Family> {
    match name {
        "IPv4" => Some(Family::V4),
        "IPv6" => Some(Family::V6),
        _ => None,
    }
}

/// Parses a Service's ports and sharing rules, ignoring other load balancers' annotations. This works even if the rest
/// of the request is invalid.
pub fn parse_claim(service: &Service) -> AddressClaim {
    SharingSettings::read(service).to_claim(service)
}

/// A Service's address sharing settings, before they are parsed.
pub(crate) struct SharingSettings<'a> {
    pub(crate) key: Option<&'a str>,
    pub(crate) is_permissive: bool,
    pub(crate) namespaces: Option<&'a str>,
    pub(crate) addresses: Option<&'a str>,
}

impl<'a> SharingSettings<'a> {
    pub(crate) fn read(service: &'a Service) -> Self {
        let text = |key| annotation(service, key).filter(|text| !text.is_empty());
        Self {
            key: text(annotations::ALLOW_SHARED_IP),
            is_permissive: false,
            namespaces: text(annotations::ALLOW_SHARED_IP_NAMESPACES),
            addresses: requested_addresses(service),
        }
    }

    pub(crate) fn to_claim(&self, service: &Service) -> AddressClaim {
        // An overlong key or port list is truncated when the Service is read. Sharing can't be checked in that case, so
        // it isn't allowed.
        let is_complete = |key: &&str| !annotations::is_too_long(key) && !has_too_many_ports(service);
        let namespaces = split_list(self.namespaces.unwrap_or_default());
        let sharing = self.key.filter(is_complete).map(|key| SharingRules {
            key: key.to_owned(),
            is_permissive: self.is_permissive,
            namespaces: namespaces.map(SmolStr::from).collect(),
            endpoints: endpoint_policy(service),
            pinned: parse_valid(split_list(self.addresses.unwrap_or_default())).collect(),
            next_groups: Vec::new(),
        });

        AddressClaim {
            sharing: sharing.map(Box::new),
            ports: service.spec.as_ref().map(parse_ports).unwrap_or_default(),
            is_foreign: false,
        }
    }
}

/// Splits a list at commas and whitespace.
pub(crate) fn split_list(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| letter == ',' || letter.is_whitespace())
        .filter(|value| !value.is_empty())
}

/// Splits the value of a Service's annotation into list items.
fn annotation_list<'a>(service: &'a Service, key: &str) -> impl Iterator<Item = &'a str> {
    split_list(annotation(service, key).unwrap_or_default())
}

/// The groups that a Service names in `purelb.io/service-group`, without duplicates.
pub fn named_groups(service: &Service) -> Vec<String> {
    unique(annotation_list(service, annotations::SERVICE_GROUP).map(str::to_owned))
}

/// Whether a Service exceeds the port limit for sharing an address.
pub(crate) fn has_too_many_ports(service: &Service) -> bool {
    let ports = service.spec.as_ref().and_then(|spec| spec.ports.as_ref());
    ports.is_some_and(|ports| ports.len() > MAX_PORTS)
}

/// The Service's effective external traffic policy. A Service with a layer 2 VIP counts as `Cluster`, because Pods on
/// all nodes serve that VIP.
fn endpoint_policy(service: &Service) -> EndpointPolicy {
    let is_node = |(node, _): &(String, String)| node != FOREIGN_OWNER;
    if !is_traffic_local(service) || ServiceRecord::read(service).owners().values().any(is_node) {
        return EndpointPolicy::Cluster;
    }
    let selector = service.spec.as_ref().and_then(|spec| spec.selector.clone());
    EndpointPolicy::Local(selector.unwrap_or_default())
}

fn parse_ports(spec: &ServiceSpec) -> PortSet {
    let ports = spec.ports.iter().flatten().map(|port| ServicePort {
        protocol: port.protocol.as_deref().unwrap_or("TCP").into(),
        number: port.port,
    });
    ports.collect()
}

/// Parses a list of static IPs and removes duplicates. Fails if an IP is invalid or its family isn't in `families`. An
/// empty `families` allows both families.
pub(crate) fn parse_pinned(
    text: Option<&str>,
    families: &[Family],
    to_refusal: impl Fn(String) -> Refusal,
) -> Result<Vec<IpAddr>, Refusal> {
    let mut addresses: Vec<IpAddr> = Vec::new();
    for part in text.into_iter().flat_map(split_list) {
        let ip: IpAddr = part.parse().map_err(|_| to_refusal(part.to_owned()))?;
        if !families.is_empty() && !families.contains(&Family::of(ip)) {
            return Err(Refusal::FamilyNotRequested { ip });
        }
        addresses.push(ip);
    }
    Ok(unique(addresses))
}

#[cfg(test)]
mod tests;
