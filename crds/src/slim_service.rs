//! Parses Services, keeping only the fields that the allocator and the agent need.
//!
//! Users control the number and size of Services, so unused fields must take no memory, not even temporarily while a
//! list response is parsed.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;
use std::net::IpAddr;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Service, ServicePort, ServiceSpec, ServiceStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::Resource;
use serde::de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use crate::annotations::{self, ADDRESSES, truncate_value};
use crate::excess_ports::ExcessPortsBuilder;
pub use crate::excess_ports::MAX_PORTS;
use crate::limits;
use crate::service::{IPAM_FINALIZER_PREFIX, MAX_IPAM_FINALIZERS, is_load_balancer};
use crate::source_ranges::{self, RangeKind};

/// Maximum number of misspelt or unsupported annotation keys to keep per Service. They are kept so that a warning can
/// name them.
const MAX_REPORTED_KEYS: usize = 8;
/// Maximum number of unknown annotation keys per Service that are compared with known keys, to detect typos and other
/// load balancers' annotations.
const MAX_INSPECTED_KEYS: usize = 64;
/// If a Service's type isn't LoadBalancer, its annotation values are truncated to this length to save memory.
const MAX_SHRUNK_VALUE_BYTES: usize = 64;
/// One more than the limit, so that callers can tell when it is exceeded.
const MAX_EXTERNAL_IPS: usize = limits::EXTERNAL_IPS.max + 1;
/// A Service's Pod selector is treated as empty if it has more labels than this.
const MAX_SELECTOR_LABELS: usize = limits::SELECTOR_LABELS.max;
/// Maximum number of labels kept per Service. If a Service has more, the labels whose keys sort first are kept. This
/// is one more than the limit, so that callers can tell when it is exceeded.
const MAX_LABELS: usize = limits::SERVICE_LABELS.max + 1;
/// Maximum combined length of a label's key and value. Longer labels are dropped.
const MAX_LABEL_BYTES: usize = 512;

/// A Service with only the fields that the allocator and the agent use. Always update the Service with a patch. Writing
/// this object back in full would erase the other fields.
#[derive(Clone, Debug, Deserialize)]
#[serde(from = "WireService")]
pub struct SlimService(pub Service);

/// The Service fields that are deserialized from the API server's JSON. Other fields are skipped, notably
/// `managedFields`, which alone would take ten times as much memory.
#[derive(Deserialize)]
struct WireService {
    #[serde(default)]
    metadata: WireMetadata,
    spec: Option<WireSpec>,
    status: Option<ServiceStatus>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct WireMetadata {
    name: Option<String>,
    namespace: Option<String>,
    uid: Option<String>,
    resource_version: Option<String>,
    creation_timestamp: Option<Time>,
    deletion_timestamp: Option<Time>,
    #[serde(default, deserialize_with = "parse_finalizers")]
    finalizers: Option<Vec<String>>,
    #[serde(default, deserialize_with = "parse_labels")]
    labels: Option<BTreeMap<String, String>>,
    #[serde(deserialize_with = "parse_annotations")]
    annotations: BTreeMap<String, String>,
}

impl From<WireService> for SlimService {
    fn from(wire: WireService) -> Self {
        let mut service = Service {
            metadata: ObjectMeta {
                name: wire.metadata.name,
                namespace: wire.metadata.namespace,
                uid: wire.metadata.uid,
                resource_version: wire.metadata.resource_version,
                creation_timestamp: wire.metadata.creation_timestamp,
                deletion_timestamp: wire.metadata.deletion_timestamp,
                finalizers: wire.metadata.finalizers.filter(|finalizers| !finalizers.is_empty()),
                labels: wire.metadata.labels.filter(|labels| !labels.is_empty()),
                annotations: Some(wire.metadata.annotations).filter(|annotations| !annotations.is_empty()),
                ..ObjectMeta::default()
            },
            spec: wire.spec.map(ServiceSpec::from),
            status: wire.status,
        };

        if !is_load_balancer(&service) {
            shrink_non_load_balancer(&mut service);
        }
        Self(service)
    }
}

/// Drops most fields of a Service whose type isn't LoadBalancer, keeping those that show whether it still has an
/// address to release. This saves memory, because users can create any number of Services.
fn shrink_non_load_balancer(service: &mut Service) {
    service.metadata.labels = None;
    if let Some(stored) = &mut service.metadata.annotations {
        stored.retain(|key, _| annotations::compatible_key(key).is_none() && annotations::foreign_mark(key).is_none());
        stored.remove(source_ranges::LEGACY_ANNOTATION);
    }
    service.metadata.annotations.take_if(|stored| stored.is_empty());
    for value in service.metadata.annotations.iter_mut().flat_map(BTreeMap::values_mut) {
        value.truncate(value.floor_char_boundary(MAX_SHRUNK_VALUE_BYTES));
        value.shrink_to_fit();
    }

    service.spec = service.spec.take().map(|spec| ServiceSpec {
        type_: spec.type_,
        cluster_ip: spec.cluster_ip,
        cluster_ips: spec.cluster_ips,
        external_ips: spec.external_ips,
        ..ServiceSpec::default()
    });
}

/// Parses a list, keeping only the first `limit` elements that pass `filter`.
struct BoundedListVisitor<T> {
    limit: usize,
    filter: fn(&T) -> bool,
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for BoundedListVisitor<T> {
    type Value = Option<Vec<T>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Self::Value, A::Error> {
        let mut elements = Vec::new();
        while elements.len() < self.limit
            && let Some(element) = seq.next_element()?
        {
            elements.extend(Some(element).filter(self.filter));
        }

        while seq.next_element::<IgnoredAny>()?.is_some() {}
        Ok(Some(elements))
    }
}

/// Parses a map of labels, keeping at most the given number of entries.
struct BoundedLabelsVisitor(usize);

impl<'de> Visitor<'de> for BoundedLabelsVisitor {
    type Value = Option<BTreeMap<String, String>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("labels")
    }

    fn visit_unit<E>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let mut labels = BTreeMap::new();
        while labels.len() < self.0
            && let Some((name, value)) = map.next_entry::<String, String>()?
        {
            if name.len() + value.len() <= MAX_LABEL_BYTES {
                labels.insert(name, value);
            }
        }

        while map.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
        Ok(Some(labels))
    }
}

/// Parses a Service's finalizers, keeping only the IPAM finalizers. At most [`MAX_IPAM_FINALIZERS`] + 1 are kept, so
/// that callers can still tell when the limit is exceeded.
fn parse_finalizers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    deserializer.deserialize_any(BoundedListVisitor {
        limit: MAX_IPAM_FINALIZERS + 1,
        filter: |name: &String| name.starts_with(IPAM_FINALIZER_PREFIX),
    })
}

fn parse_external_ips<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    deserializer.deserialize_any(BoundedListVisitor {
        limit: MAX_EXTERNAL_IPS,
        filter: |text: &String| text.parse::<IpAddr>().is_ok(),
    })
}

/// Parses the first `MAX` elements of a list, and skips the rest.
pub fn parse_truncated<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    deserializer: D,
) -> Result<Option<Vec<T>>, D::Error> {
    deserializer.deserialize_any(BoundedListVisitor::<T> {
        limit: MAX,
        filter: |_| true,
    })
}

/// Parses up to [`MAX_LABELS`] of a Service's labels, for matching against a ServiceGroup's `serviceSelector`.
fn parse_labels<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<BTreeMap<String, String>>, D::Error> {
    deserializer.deserialize_any(BoundedLabelsVisitor(MAX_LABELS))
}

/// Parses a Service's Pod selector. A selector with more than [`MAX_SELECTOR_LABELS`] labels is replaced with an empty
/// one, which selects nothing.
fn parse_selector<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<BTreeMap<String, String>>, D::Error> {
    let mut selector = deserializer.deserialize_any(BoundedLabelsVisitor(MAX_SELECTOR_LABELS + 1))?;
    if let Some(labels) = selector.as_mut().filter(|labels| labels.len() > MAX_SELECTOR_LABELS) {
        labels.clear();
    }
    Ok(selector)
}

/// The Service spec fields that are deserialized.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct WireSpec {
    r#type: Option<String>,
    #[serde(rename = "clusterIP")]
    cluster_ip: Option<String>,
    #[serde(rename = "clusterIPs")]
    cluster_ips: Option<Vec<String>>,
    #[serde(rename = "externalIPs", default, deserialize_with = "parse_external_ips")]
    external_ips: Option<Vec<String>>,
    #[serde(default, deserialize_with = "parse_selector")]
    selector: Option<BTreeMap<String, String>>,
    external_traffic_policy: Option<String>,
    ip_families: Option<Vec<String>>,
    ip_family_policy: Option<String>,
    load_balancer_class: Option<String>,
    /// The API server doesn't limit this field's length, so it is truncated like the `purelb.io/addresses` annotation.
    #[serde(rename = "loadBalancerIP")]
    load_balancer_ip: Option<String>,
    #[serde(default, deserialize_with = "parse_ports")]
    ports: Option<Vec<ServicePort>>,
    session_affinity: Option<String>,
    #[serde(default, deserialize_with = "parse_source_ranges")]
    load_balancer_source_ranges: Option<Vec<String>>,
}

/// Parses a Service's ports. At most [`MAX_PORTS`] + 1 are kept, so that callers can still tell when the limit is
/// exceeded. The rest become [`ExcessPorts`](crate::excess_ports::ExcessPorts).
fn parse_ports<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<ServicePort>>, D::Error> {
    let mut ports = Vec::new();
    let mut excess = ExcessPortsBuilder::default();
    let is_list = visit_elements(deserializer, |port: WirePort| {
        if ports.len() <= MAX_PORTS {
            ports.push(ServicePort::from(port));
        } else {
            excess.insert(port.protocol.as_deref(), port.number);
        }
    })?;

    if let Some(last) = ports.last_mut() {
        excess.store_in(last);
    }
    ports.shrink_to_fit();
    Ok(is_list.then_some(ports))
}

/// Parses `loadBalancerSourceRanges` without duplicates. One range more than the limit is kept, so that callers can
/// tell when it is exceeded. After that, only the first range of each [`RangeKind`] is kept.
fn parse_source_ranges<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    let mut ranges: Vec<String> = Vec::new();
    let mut kinds = Vec::new();
    visit_elements(deserializer, |range: String| {
        let range = source_ranges::shorten_range(&range);
        let kind = RangeKind::of(range);
        let is_new_kind = !kinds.contains(&kind);
        kinds.extend(is_new_kind.then_some(kind));
        if is_new_kind || (ranges.len() <= source_ranges::MAX_RANGES && ranges.iter().all(|kept| kept != range)) {
            ranges.push(range.to_owned());
        }
    })?;
    ranges.shrink_to_fit();
    Ok(Some(ranges).filter(|ranges| !ranges.is_empty()))
}

/// Passes each element of a list to `on_element`, without storing the list. Returns false if the list is null.
fn visit_elements<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
    on_element: impl FnMut(T),
) -> Result<bool, D::Error> {
    struct ElementVisitor<T, F>(F, PhantomData<T>);

    impl<'de, T: Deserialize<'de>, F: FnMut(T)> Visitor<'de> for ElementVisitor<T, F> {
        type Value = bool;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list")
        }

        fn visit_unit<E>(self) -> Result<bool, E> {
            Ok(false)
        }

        fn visit_seq<A: SeqAccess<'de>>(mut self, mut seq: A) -> Result<bool, A::Error> {
            while let Some(element) = seq.next_element()? {
                self.0(element);
            }
            Ok(true)
        }
    }

    deserializer.deserialize_any(ElementVisitor(on_element, PhantomData))
}

const MAX_PORT_NAME_BYTES: usize = 63;

#[derive(Deserialize)]
struct WirePort {
    name: Option<String>,
    #[serde(rename = "port")]
    number: i32,
    protocol: Option<String>,
    #[serde(rename = "targetPort")]
    target: Option<IntOrString>,
    #[serde(rename = "nodePort")]
    node_port: Option<i32>,
}

impl From<WirePort> for ServicePort {
    fn from(port: WirePort) -> Self {
        // Keep `targetPort` only if it is a name, because only a named port can fail to resolve to a Pod's port.
        let is_name = |target: &_| matches!(target, IntOrString::String(name) if name.len() <= MAX_PORT_NAME_BYTES);
        Self {
            name: port.name.filter(|name| name.len() <= MAX_PORT_NAME_BYTES),
            port: port.number,
            node_port: port.node_port,
            protocol: port.protocol,
            target_port: port.target.filter(is_name),
            ..Self::default()
        }
    }
}

impl From<WireSpec> for ServiceSpec {
    fn from(spec: WireSpec) -> Self {
        // The Pod selector matters only with `externalTrafficPolicy: Local`, where it decides whether Services can
        // share an address.
        let is_local = spec.external_traffic_policy.as_deref() == Some("Local");

        Self {
            type_: spec.r#type,
            cluster_ip: spec.cluster_ip,
            cluster_ips: spec.cluster_ips,
            external_ips: spec.external_ips,
            selector: spec.selector.filter(|_| is_local),
            external_traffic_policy: spec.external_traffic_policy,
            ip_families: spec.ip_families,
            ip_family_policy: spec.ip_family_policy,
            load_balancer_class: spec.load_balancer_class,
            load_balancer_ip: spec.load_balancer_ip.map(|text| truncate_value(ADDRESSES, &text)),
            ports: spec.ports,
            session_affinity: spec.session_affinity.filter(|affinity| affinity == "ClientIP"),
            load_balancer_source_ranges: spec.load_balancer_source_ranges,
            ..Self::default()
        }
    }
}

impl Resource for SlimService {
    type DynamicType = ();
    type Scope = NamespaceResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        Service::kind(&())
    }

    fn group((): &()) -> Cow<'_, str> {
        Service::group(&())
    }

    fn version((): &()) -> Cow<'_, str> {
        Service::version(&())
    }

    fn plural((): &()) -> Cow<'_, str> {
        Service::plural(&())
    }

    fn meta(&self) -> &ObjectMeta {
        &self.0.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.0.metadata
    }
}

/// Parses a Service's annotations. Keeps [Bellwether's own](annotations::known_key) annotations, their
/// [aliases](annotations::compatible_key) and [`source_ranges::LEGACY_ANNOTATION`], and
/// [truncates](annotations::truncate_value) long values. Also keeps other load balancers'
/// [marks](annotations::FOREIGN_MARKS) and a few misspelt or unsupported keys, with empty values, so that a warning can
/// name them.
fn parse_annotations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, String>, D::Error> {
    struct AnnotationsVisitor;

    impl<'de> Visitor<'de> for AnnotationsVisitor {
        type Value = BTreeMap<String, String>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("annotations")
        }

        fn visit_unit<E>(self) -> Result<Self::Value, E> {
            Ok(BTreeMap::new())
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
            let mut stored = BTreeMap::new();
            let mut reported = 0;
            let mut skipped = 0;

            while let Some(key) = map.next_key_seed(AnnotationKeySeed {
                should_inspect: skipped < MAX_INSPECTED_KEYS,
            })? {
                if let AnnotationKeyKind::Known(key) = key {
                    stored.insert(key.to_owned(), map.next_value_seed(AnnotationValueSeed(key))?);
                    continue;
                }

                map.next_value::<IgnoredAny>()?;
                if let AnnotationKeyKind::Mark(key) = key {
                    stored.insert(key.to_owned(), String::new());
                    continue;
                }

                skipped += 1;
                if let AnnotationKeyKind::Unsupported(key) = key
                    && reported < MAX_REPORTED_KEYS
                {
                    reported += 1;
                    stored.insert(key, String::new());
                }
            }
            Ok(stored)
        }
    }

    deserializer.deserialize_any(AnnotationsVisitor)
}

enum AnnotationKeyKind {
    /// A supported annotation, whose value is kept.
    Known(&'static str),
    /// An annotation that shows which other load balancer manages the Service. Only the key is kept.
    Mark(&'static str),
    /// A misspelt annotation, or another load balancer's unsupported annotation. Only the key is kept, for a warning to
    /// the Service's author.
    Unsupported(String),
    /// An unrelated annotation, which is dropped.
    Other,
}

struct AnnotationKeySeed {
    should_inspect: bool,
}

impl<'de> DeserializeSeed<'de> for AnnotationKeySeed {
    type Value = AnnotationKeyKind;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for AnnotationKeySeed {
    type Value = AnnotationKeyKind;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the key of an annotation")
    }

    fn visit_str<E>(self, text: &str) -> Result<Self::Value, E> {
        if let Some(mark) = annotations::foreign_mark(text) {
            return Ok(AnnotationKeyKind::Mark(mark));
        }

        let known = annotations::known_key(text).or_else(|| annotations::compatible_key(text));
        let known = known.or((text == source_ranges::LEGACY_ANNOTATION).then_some(source_ranges::LEGACY_ANNOTATION));
        Ok(match known {
            Some(known) => AnnotationKeyKind::Known(known),
            None if self.should_inspect && annotations::diagnose_ignored_key(text).is_some() => {
                AnnotationKeyKind::Unsupported(text.to_owned())
            }
            None => AnnotationKeyKind::Other,
        })
    }
}

/// Parses an annotation's value and truncates it. The field is the annotation's key, which determines the length limit.
struct AnnotationValueSeed(&'static str);

impl<'de> DeserializeSeed<'de> for AnnotationValueSeed {
    type Value = String;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<String, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for AnnotationValueSeed {
    type Value = String;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the value of an annotation")
    }

    fn visit_str<E>(self, text: &str) -> Result<String, E> {
        if self.0 == source_ranges::LEGACY_ANNOTATION {
            return Ok(source_ranges::shorten_annotation(text));
        }
        Ok(truncate_value(self.0, text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::annotations::KEY_PREFIX;
    use crate::service::{annotation, reservation_groups};
    use serde_json::json;

    fn parse_service(value: serde_json::Value) -> Service {
        let SlimService(service) = serde_json::from_value(value).unwrap();
        service
    }

    #[test]
    fn annotations_are_filtered_and_truncated() {
        let long = "x".repeat(200_000);
        let service = parse_service(json!({
            "metadata": {"name": "web", "labels": {"a": long}, "annotations": {
                "other.io/any": long,
                annotations::SERVICE_GROUP: long,
                annotations::ALLOW_SHARED_IP: "key",
                annotations::ANNOUNCING_IPV4: long,
            }},
            "spec": {"type": "LoadBalancer", "loadBalancerIP": long, "externalIPs": [long], "selector": {"a": long},
                "ports": [{"port": 80, "name": long}]},
        }));

        assert_eq!(annotation(&service, "other.io/any"), None);
        assert_eq!(annotation(&service, annotations::ALLOW_SHARED_IP), Some("key"));
        let group = annotation(&service, annotations::SERVICE_GROUP).unwrap();
        assert!(annotations::is_too_long(group) && group.len() < annotations::MAX_USER_VALUE_BYTES + 10);
        let announced = annotation(&service, annotations::ANNOUNCING_IPV4).unwrap();
        assert!(announced.len() < annotations::MAX_MANAGED_VALUE_BYTES + 10);
        assert!(serde_json::to_vec(&service).unwrap().len() < 12_000);
    }

    #[test]
    fn external_ips_and_selector_are_bounded() {
        let labels =
            |count: usize| -> serde_json::Map<_, _> { (0..count).map(|n| (n.to_string(), json!("x"))).collect() };

        for (type_, policy, count, expected) in [
            ("LoadBalancer", "Local", MAX_SELECTOR_LABELS, Some(MAX_SELECTOR_LABELS)),
            ("LoadBalancer", "Local", MAX_SELECTOR_LABELS + 1, Some(0)),
            ("LoadBalancer", "Local", 10_000, Some(0)),
            ("LoadBalancer", "Cluster", 1, None),
            ("ClusterIP", "Local", 1, None),
        ] {
            let addresses: Vec<String> = (0..=255).map(|last| format!("10.0.0.{last}")).collect();
            let spec = parse_service(json!({"metadata": {}, "spec": {
                "type": type_, "externalTrafficPolicy": policy, "externalIPs": addresses, "selector": labels(count),
            }}))
            .spec
            .unwrap();
            assert_eq!(spec.external_ips.unwrap(), addresses[..MAX_EXTERNAL_IPS]);
            assert_eq!(
                spec.selector.map(|selector| selector.len()),
                expected,
                "{type_}, {policy}, {count}"
            );
        }
    }

    #[test]
    fn load_balancer_labels_are_bounded() {
        let labels = |count: usize, length: usize| -> serde_json::Map<_, _> {
            (0..count)
                .map(|n| (format!("{n:05}"), json!("x".repeat(length))))
                .collect()
        };

        for (type_, labels, expected) in [
            ("LoadBalancer", labels(0, 1), None),
            ("LoadBalancer", labels(3, 63), Some(3)),
            ("LoadBalancer", labels(10_000, 1), Some(MAX_LABELS)),
            ("LoadBalancer", labels(1, 10_000), None),
            ("ClusterIP", labels(3, 1), None),
        ] {
            let service = parse_service(json!({"metadata": {"labels": labels}, "spec": {"type": type_}}));
            let stored = service.metadata.labels;
            assert_eq!(stored.as_ref().map(BTreeMap::len), expected);
            assert!(
                stored
                    .iter()
                    .flatten()
                    .all(|(name, value)| labels[name] == json!(value))
            );
        }

        assert_eq!(
            parse_service(json!({"metadata": {"labels": null}})).metadata.labels,
            None
        );
    }

    #[test]
    fn unsupported_annotations_keep_only_keys() {
        let unknown = |n: usize| (format!("{KEY_PREFIX}unknown-{n}"), json!("x".repeat(1000)));
        let foreign = ("kube-vip.io/loadbalancerIPs".to_owned(), json!("x"));
        let many: serde_json::Map<_, _> = (0..1000).map(unknown).collect();
        let few: serde_json::Map<_, _> = [unknown(1), foreign].into_iter().collect();
        let other = |n: usize| (format!("example.org/{n}"), json!("x"));
        let late: serde_json::Map<_, _> = (0..MAX_INSPECTED_KEYS - 1)
            .map(other)
            .chain([unknown(1), unknown(2)])
            .collect();

        for (annotations, expected) in [(many, MAX_REPORTED_KEYS), (few, 2), (late, 1)] {
            let service =
                parse_service(json!({"metadata": {"annotations": annotations}, "spec": {"type": "LoadBalancer"}}));
            let remaining = service.metadata.annotations.unwrap();
            assert_eq!(remaining.len(), expected);
            assert!(remaining.values().all(String::is_empty));
        }
    }

    #[test]
    fn compatible_annotations_are_truncated_and_kept_only_for_load_balancers() {
        let key = "metallb.io/loadBalancerIPs";
        let others = (0..2 * MAX_INSPECTED_KEYS).map(|n| (format!("example.org/{n}"), json!("x")));
        let stored: serde_json::Map<_, _> = others.chain([(key.to_owned(), json!("x".repeat(200_000)))]).collect();

        for (type_, expected) in [
            ("LoadBalancer", Some(annotations::MAX_USER_VALUE_BYTES + 3)),
            ("ClusterIP", None),
        ] {
            let service = parse_service(json!({"metadata": {"annotations": stored}, "spec": {"type": type_}}));
            assert_eq!(annotation(&service, key).map(str::len), expected);
        }
    }

    #[test]
    fn marks_keep_only_keys_and_only_for_load_balancers() {
        for (mark, _) in annotations::FOREIGN_MARKS {
            let others = (0..2 * MAX_INSPECTED_KEYS).map(|n| (format!("example.org/{n}"), json!("x")));
            let stored: serde_json::Map<_, _> = others.chain([(mark.to_owned(), json!("value"))]).collect();

            for (type_, expected) in [("LoadBalancer", Some("")), ("ClusterIP", None)] {
                let service = parse_service(json!({"metadata": {"annotations": stored}, "spec": {"type": type_}}));
                assert_eq!(annotation(&service, mark), expected);
            }
        }
    }

    #[test]
    fn large_cluster_ip_service_is_shrunk() {
        let long = "x".repeat(20_000);
        let annotations: serde_json::Map<_, _> = annotations::USER_KEYS
            .iter()
            .chain(&annotations::MANAGED_KEYS)
            .map(|key| ((*key).to_owned(), json!(long)))
            .collect();
        let ports: Vec<_> = (1..10_000)
            .map(|port| json!({"port": port, "protocol": "TCP"}))
            .collect();
        let service_json = |finalizers: &[&str]| {
            json!({
                "metadata": {"annotations": annotations, "finalizers": finalizers},
                "spec": {"type": "ClusterIP", "clusterIP": "None", "loadBalancerIP": long, "ports": ports},
            })
        };

        let service = parse_service(service_json(&["example.org/a", "example.org/b"]));

        let length = serde_json::to_vec(&service).unwrap().len();
        assert!(length < 2_000, "{length}");
        assert_eq!(service.metadata.finalizers, None);
        assert!(annotation(&service, annotations::ALLOCATED_BY).is_some());
    }

    #[test]
    fn finalizers_are_filtered_and_bounded() {
        let finalizer_names = |name: &str| (0..60_000).map(|n| format!("{name}{n}")).collect::<Vec<_>>();
        for (finalizers, expected) in [
            (finalizer_names("example.org/"), 0),
            (finalizer_names(IPAM_FINALIZER_PREFIX), MAX_IPAM_FINALIZERS + 1),
            (
                [
                    finalizer_names("example.org/"),
                    vec![format!("{IPAM_FINALIZER_PREFIX}e")],
                ]
                .concat(),
                1,
            ),
        ] {
            for type_ in ["ClusterIP", "LoadBalancer"] {
                let service = parse_service(json!({"metadata": {"finalizers": finalizers}, "spec": {"type": type_}}));
                let remaining = service.metadata.finalizers.as_deref().unwrap_or_default();
                assert_eq!(remaining.len(), expected);
                assert!(remaining.iter().all(|name| name.starts_with(IPAM_FINALIZER_PREFIX)));
                let is_forged = expected > MAX_IPAM_FINALIZERS;
                assert_eq!(
                    reservation_groups(&service).count(),
                    if is_forged { 0 } else { expected }
                );
            }
        }
    }

    #[test]
    fn service_without_annotations_parses() {
        for metadata in [json!({}), json!({"annotations": null}), json!({"annotations": {}})] {
            assert_eq!(parse_service(json!({"metadata": metadata})).metadata.annotations, None);
        }
    }
}
