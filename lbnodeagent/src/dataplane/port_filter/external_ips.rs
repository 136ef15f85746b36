//! Ports that Services open on addresses by `spec.externalIPs`. Services of any type can, and those without such addresses take no memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;
use std::net::IpAddr;

use crds::slim::MOST_PORTS;
use crds::{ServiceKey, Slim};
use decisions::placement::slice;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt};
use serde::de::{IgnoredAny, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::OpenPort;

/// Entries of `spec.externalIPs` that are read.
const MAX_EXTERNAL_IPS: usize = 64;

/// A Service, reduced to its name, its `externalIPs` and its ports.
#[derive(Clone, Debug, Deserialize, Resource)]
#[resource(inherit = Service)]
#[serde(from = "WireService")]
pub struct ExternalService {
    metadata: ObjectMeta,
    ports: ExternalPorts,
}

/// Ports that a Service opens on each of some addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ExternalPorts {
    ips: Box<[IpAddr]>,
    ports: Box<[OpenPort]>,
}

impl ExternalPorts {
    fn new<'a>(ips: &[String], ports: impl Iterator<Item = (Option<&'a str>, i32)>) -> Self {
        let ips: Box<[IpAddr]> = ips.iter().filter_map(|ip| ip.parse().ok()).collect();
        if ips.is_empty() {
            return Self::default();
        }
        let ports = ports.filter_map(|(name, port)| Some((slice::protocol(name)?, port.try_into().ok()?)));
        Self {
            ips,
            ports: ports.collect(),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WireService {
    metadata: WireMetadata,
    spec: Option<WireSpec>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct WireMetadata {
    name: Option<String>,
    namespace: Option<String>,
    resource_version: Option<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WireSpec {
    #[serde(rename = "externalIPs", deserialize_with = "read_first::<_, _, MAX_EXTERNAL_IPS>")]
    external_ips: Vec<String>,
    #[serde(deserialize_with = "read_first::<_, _, MOST_PORTS>")]
    ports: Vec<WireServicePort>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WireServicePort {
    protocol: Option<String>,
    port: i32,
}

/// Reads the first `MAX` elements of a list, and skips the rest.
fn read_first<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(from: D) -> Result<Vec<T>, D::Error> {
    struct ListVisitor<T>(usize, PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for ListVisitor<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list")
        }

        fn visit_unit<E>(self) -> Result<Vec<T>, E> {
            Ok(Vec::new())
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Vec<T>, A::Error> {
            let mut first = Vec::new();
            while first.len() < self.0 {
                let Some(element) = list.next_element()? else {
                    return Ok(first);
                };
                first.push(element);
            }
            while list.next_element::<IgnoredAny>()?.is_some() {}
            Ok(first)
        }
    }

    from.deserialize_any(ListVisitor(MAX, PhantomData))
}

impl From<WireService> for ExternalService {
    fn from(wire: WireService) -> Self {
        let spec = wire.spec.unwrap_or_default();
        let ports = spec.ports.iter().map(|port| (port.protocol.as_deref(), port.port));
        Self {
            metadata: ObjectMeta {
                name: wire.metadata.name,
                namespace: wire.metadata.namespace,
                resource_version: wire.metadata.resource_version,
                ..ObjectMeta::default()
            },
            ports: ExternalPorts::new(&spec.external_ips, ports),
        }
    }
}

/// The `externalIPs` of the Services of one watch.
#[derive(Debug, Default)]
pub struct ExternalIps {
    services: BTreeMap<ServiceKey, ExternalPorts>,
    users: BTreeMap<IpAddr, BTreeSet<ServiceKey>>,
    /// Services that the running listing has not shown yet.
    unlisted: BTreeSet<ServiceKey>,
    is_ready: bool,
}

impl ExternalIps {
    /// Whether the Services have been listed once.
    pub const fn is_ready(&self) -> bool {
        self.is_ready
    }

    /// The ports that Services open on an address.
    pub fn ports(&self, ip: IpAddr) -> impl Iterator<Item = OpenPort> {
        let users = self.users.get(&ip).into_iter().flatten();
        let services = users.filter_map(|key| self.services.get(key));
        services.flat_map(|service| service.ports.iter().copied())
    }

    /// Applies an event of the watch of other Services. Returns the addresses whose ports may have changed.
    pub fn apply_other(&mut self, event: &Event<ExternalService>) -> Vec<IpAddr> {
        self.apply(event, |service| service.ports.clone())
    }

    /// Applies an event of the watch of load balancers. Returns the addresses whose ports may have changed.
    pub fn apply_load_balancer(&mut self, event: &Event<Slim>) -> Vec<IpAddr> {
        self.apply(event, |Slim(service)| {
            let Some(spec) = &service.spec else {
                return ExternalPorts::default();
            };
            let ports = spec.ports.iter().flatten();
            let ports = ports.map(|port| (port.protocol.as_deref(), port.port));
            ExternalPorts::new(spec.external_ips.as_deref().unwrap_or_default(), ports)
        })
    }

    fn apply<K: Resource>(&mut self, event: &Event<K>, read: impl Fn(&K) -> ExternalPorts) -> Vec<IpAddr> {
        let key = |service: &K| ServiceKey::new(service.namespace().unwrap_or_default(), service.name_any());
        match event {
            Event::Init => {
                self.unlisted = self.services.keys().cloned().collect();
                Vec::new()
            }
            Event::Apply(service) | Event::InitApply(service) => self.set(key(service), read(service)),
            Event::Delete(service) => self.set(key(service), ExternalPorts::default()),
            Event::InitDone => {
                self.is_ready = true;
                let gone = std::mem::take(&mut self.unlisted).into_iter();
                gone.flat_map(|key| self.set(key, ExternalPorts::default())).collect()
            }
        }
    }

    fn set(&mut self, key: ServiceKey, after: ExternalPorts) -> Vec<IpAddr> {
        self.unlisted.remove(&key);
        let before = self.services.remove(&key).unwrap_or_default();
        for ip in &before.ips {
            if let Some(users) = self.users.get_mut(ip)
                && users.remove(&key)
                && users.is_empty()
            {
                self.users.remove(ip);
            }
        }

        for ip in &after.ips {
            self.users.entry(*ip).or_default().insert(key.clone());
        }
        let touched = [&*before.ips, &*after.ips].concat();
        if !after.ips.is_empty() {
            self.services.insert(key, after);
        }
        touched
    }
}
