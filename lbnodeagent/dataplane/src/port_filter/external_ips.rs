//! Tracks the ports that Services open through `spec.externalIPs`. Services of any type can set this field. Only those
//! that do are stored.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::slim_service::{MAX_PORTS, parse_truncated};
use crds::{ServiceKey, SlimService};
use decisions::endpoint_slice;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::runtime::watcher::Event;
use kube::{Resource, ResourceExt};
use serde::Deserialize;

use super::Port;

/// Maximum number of `spec.externalIPs` entries that are read from a Service.
const MAX_EXTERNAL_IPS: usize = 64;

/// A Service, reduced to its name, its `externalIPs` and its ports.
#[derive(Clone, Debug, Deserialize, Resource)]
#[resource(inherit = Service)]
#[serde(from = "WireService")]
pub struct ExternalIpService {
    metadata: ObjectMeta,
    ports: ExternalIpPorts,
}

/// A Service's external IPs, and the ports that it opens on each of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ExternalIpPorts {
    ips: Box<[IpAddr]>,
    ports: Box<[Port]>,
}

impl ExternalIpPorts {
    fn new<'a>(ips: &[String], ports: impl Iterator<Item = (Option<&'a str>, i32)>) -> Self {
        let ips: Box<[IpAddr]> = ips.iter().filter_map(|ip| ip.parse().ok()).collect();
        if ips.is_empty() {
            return Self::default();
        }

        let parse_port = |(name, port): (_, i32)| Some((endpoint_slice::protocol_number(name)?, port.try_into().ok()?));
        let ports = ports.filter_map(parse_port).collect();
        Self { ips, ports }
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
    #[serde(rename = "externalIPs")]
    #[serde(deserialize_with = "parse_truncated::<_, _, MAX_EXTERNAL_IPS>")]
    external_ips: Option<Vec<String>>,
    #[serde(deserialize_with = "parse_truncated::<_, _, MAX_PORTS>")]
    ports: Option<Vec<WireServicePort>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WireServicePort {
    protocol: Option<String>,
    port: i32,
}

impl From<WireService> for ExternalIpService {
    fn from(wire: WireService) -> Self {
        let spec = wire.spec.unwrap_or_default();
        let ports = spec
            .ports
            .iter()
            .flatten()
            .map(|port| (port.protocol.as_deref(), port.port));
        Self {
            metadata: ObjectMeta {
                name: wire.metadata.name,
                namespace: wire.metadata.namespace,
                resource_version: wire.metadata.resource_version,
                ..ObjectMeta::default()
            },
            ports: ExternalIpPorts::new(spec.external_ips.as_deref().unwrap_or_default(), ports),
        }
    }
}

/// Maps each external IP to the Services that list it in `externalIPs`. Each Service watch has its own index.
#[derive(Debug, Default)]
pub struct ExternalIpIndex {
    services: BTreeMap<ServiceKey, ExternalIpPorts>,
    services_by_ip: BTreeMap<IpAddr, BTreeSet<ServiceKey>>,
    /// Stored Services that haven't yet appeared in the current relist. Any that remain at its end have been deleted.
    pending_relist: BTreeSet<ServiceKey>,
    is_synced: bool,
}

impl ExternalIpIndex {
    /// Whether the watch has finished its initial listing of Services.
    pub const fn is_synced(&self) -> bool {
        self.is_synced
    }

    /// The ports that Services open on an address.
    pub fn ports(&self, ip: IpAddr) -> impl Iterator<Item = Port> {
        self.ports_except(ip, |_| false)
    }

    /// Like [`Self::ports`], without the Services that `is_skipped` accepts.
    pub fn ports_except(&self, ip: IpAddr, is_skipped: impl Fn(&ServiceKey) -> bool) -> impl Iterator<Item = Port> {
        self.services_by_ip
            .get(&ip)
            .into_iter()
            .flatten()
            .filter(move |key| !is_skipped(key))
            .filter_map(|key| self.services.get(key))
            .flat_map(|service| service.ports.iter().copied())
    }

    /// Whether a Service has an address among its `externalIPs`.
    pub fn is_listed_by(&self, ip: IpAddr, service: &ServiceKey) -> bool {
        self.services_by_ip.get(&ip).is_some_and(|keys| keys.contains(service))
    }

    /// Applies a watch event for a Service that isn't a LoadBalancer. Returns the addresses whose ports may have
    /// changed.
    pub fn apply_non_lb_event(&mut self, event: &Event<ExternalIpService>) -> Vec<IpAddr> {
        self.apply_event(event, |service| service.ports.clone())
    }

    /// Applies a watch event for a LoadBalancer Service. Returns the addresses whose ports may have changed.
    pub fn apply_load_balancer_event(&mut self, event: &Event<SlimService>) -> Vec<IpAddr> {
        self.apply_event(event, |SlimService(service)| {
            let Some(spec) = &service.spec else {
                return ExternalIpPorts::default();
            };
            let ports = spec
                .ports
                .iter()
                .flatten()
                .map(|port| (port.protocol.as_deref(), port.port));
            ExternalIpPorts::new(spec.external_ips.as_deref().unwrap_or_default(), ports)
        })
    }

    fn apply_event<K: Resource>(
        &mut self,
        event: &Event<K>,
        read_ports: impl Fn(&K) -> ExternalIpPorts,
    ) -> Vec<IpAddr> {
        let key = |service: &K| ServiceKey::new(service.namespace().unwrap_or_default(), service.name_any());
        match event {
            Event::Init => {
                self.pending_relist = self.services.keys().cloned().collect();
                Vec::new()
            }
            Event::Apply(service) | Event::InitApply(service) => self.set_ports(key(service), read_ports(service)),
            Event::Delete(service) => self.set_ports(key(service), ExternalIpPorts::default()),
            Event::InitDone => {
                self.is_synced = true;
                let deleted = std::mem::take(&mut self.pending_relist).into_iter();
                let affected_ips = deleted.flat_map(|key| self.set_ports(key, ExternalIpPorts::default()));
                affected_ips.collect()
            }
        }
    }

    fn set_ports(&mut self, key: ServiceKey, current: ExternalIpPorts) -> Vec<IpAddr> {
        self.pending_relist.remove(&key);
        let previous = self.services.remove(&key).unwrap_or_default();
        for ip in &previous.ips {
            if let Some(keys) = self.services_by_ip.get_mut(ip)
                && keys.remove(&key)
                && keys.is_empty()
            {
                self.services_by_ip.remove(ip);
            }
        }

        for ip in &current.ips {
            self.services_by_ip.entry(*ip).or_default().insert(key.clone());
        }

        let affected_ips = [&*previous.ips, &*current.ips].concat();
        if !current.ips.is_empty() {
            self.services.insert(key, current);
        }
        affected_ips
    }
}
