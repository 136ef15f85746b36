//! The Services with managed addresses, by name and by address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::{Announce, ServiceKey};
use kube::core::Selector;
use smol_str::SmolStr;

use crate::placement::endpoint_slice::NamedPort;

/// A Service with managed addresses. Each node caches all of them, so its fields have no spare capacity.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Independent settings.
pub struct ManagedService {
    pub vips: Box<[IpAddr]>,
    /// The groups they came from.
    pub groups: Box<[SmolStr]>,
    /// `purelb.io/pool-type`, for groups that are gone.
    pub pool_type: Option<Announce>,
    /// `externalTrafficPolicy: Local`: only nodes with a ready endpoint serve it.
    pub is_traffic_local: bool,
    /// `purelb.io/node-affinity: service-endpoints`: nodes with a ready endpoint are preferred for its local addresses.
    pub prefers_endpoint_nodes: bool,
    /// `purelb.io/node-affinity: LABEL=VALUE`: nodes with all of these labels are preferred for its local addresses.
    pub preferred_labels: Box<[(SmolStr, SmolStr)]>,
    /// The recorded `nodeSelector` of each address. It applies once no group contains the address.
    pub node_selectors: Box<[(IpAddr, Arc<Selector>)]>,
    /// `purelb.io/announce-without-endpoints: false`: it is announced only while it has an endpoint.
    pub needs_endpoints: bool,
    /// The Service has an endpoint that is ready, or serving while it terminates.
    pub has_endpoints: bool,
    /// The Service has such endpoints, and none of them names a node, as with a Gateway of Cilium, which every node
    /// serves.
    pub are_endpoints_nodeless: bool,
    /// Nodes with an endpoint that is ready; where there is none, with one that serves while it terminates. In order,
    /// each once.
    pub endpoint_nodes: Box<[SmolStr]>,
    /// If `endpoint_nodes` is empty, the nodes with an endpoint that doesn't serve. In order, each once.
    pub unready_nodes: Box<[SmolStr]>,
    /// Its own addresses in the cluster.
    pub cluster_ips: Box<[IpAddr]>,
    /// Announcing node of each address, from the status. In the order of the addresses, each once.
    pub owners: Box<[(IpAddr, SmolStr)]>,
    /// The status reports that a foreign host has one of its addresses.
    pub has_conflict: bool,
    pub ports: Box<[NamedPort]>,
    /// `sessionAffinity: ClientIP`: a client's connections go to one endpoint.
    pub is_sticky: bool,
    /// `loadBalancerSourceRanges`: not everybody may connect.
    pub is_restricted: bool,
    /// The label `service.kubernetes.io/service-proxy-name`: another program than kube-proxy handles its packets.
    pub has_other_proxy: bool,
}

impl ManagedService {
    /// Node that announces an address, according to the Service's status.
    pub fn recorded_owner(&self, vip: IpAddr) -> Option<&str> {
        let index = self.owners.binary_search_by_key(&vip, |(ip, _)| *ip).ok()?;
        self.owners.get(index).map(|(_, node)| node.as_str())
    }

    /// Whether its traffic policy is Local, and only other nodes than this one have endpoints.
    pub(super) fn is_served_only_elsewhere(&self, node: &str) -> bool {
        self.is_traffic_local && !self.endpoint_nodes.is_empty() && !self.has_endpoint_on(node)
    }

    /// The nodes with a Pod, in order. Pods that don't serve count only if none does, so that a crash loop changes nothing.
    pub(crate) fn pod_nodes(&self) -> &[SmolStr] {
        if self.endpoint_nodes.is_empty() {
            &self.unready_nodes
        } else {
            &self.endpoint_nodes
        }
    }

    /// Whether a node has a Pod that serves, or any Pod if none does.
    pub fn has_pod_on(&self, node: &str) -> bool {
        self.pod_nodes()
            .binary_search_by(|name| name.as_str().cmp(node))
            .is_ok()
    }

    /// Whether a node has one of the endpoints that count.
    pub(crate) fn has_endpoint_on(&self, node: &str) -> bool {
        let nodes = &self.endpoint_nodes;
        nodes.binary_search_by(|name| name.as_str().cmp(node)).is_ok()
    }
}

/// The Services with managed addresses. Each change returns the VIPs that must be planned again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceIndex {
    /// Boxed, because a listing leaves the nodes of the map half empty.
    by_key: BTreeMap<ServiceKey, Box<ManagedService>>,
    /// Services of each VIP, sorted.
    by_vip: BTreeMap<IpAddr, Vec<ServiceKey>>,
    /// How many Services have a cluster address.
    cluster_ips: BTreeMap<IpAddr, usize>,
}

impl FromIterator<(ServiceKey, ManagedService)> for ServiceIndex {
    fn from_iter<I: IntoIterator<Item = (ServiceKey, ManagedService)>>(entries: I) -> Self {
        let mut services = Self::default();
        for (key, service) in entries {
            services.insert(key, service);
        }
        services
    }
}

impl ServiceIndex {
    pub fn get(&self, key: &ServiceKey) -> Option<&ManagedService> {
        self.by_key.get(key).map(AsRef::as_ref)
    }

    pub fn iter(&self) -> impl Iterator<Item = (&ServiceKey, &ManagedService)> {
        self.by_key.iter().map(|(key, service)| (key, service.as_ref()))
    }

    /// All VIPs, in order.
    pub fn vips(&self) -> impl Iterator<Item = IpAddr> {
        self.by_vip.keys().copied()
    }

    /// The VIPs from this one on, in order.
    pub fn vips_from(&self, first: IpAddr) -> impl Iterator<Item = IpAddr> {
        self.by_vip.range(first..).map(|(vip, _)| *vip)
    }

    /// Whether a Service has this VIP.
    pub fn has_vip(&self, vip: IpAddr) -> bool {
        self.by_vip.contains_key(&vip)
    }

    /// The Services that have a VIP, in the order of their names.
    pub fn services_with_vip(&self, vip: IpAddr) -> impl Iterator<Item = (&ServiceKey, &ManagedService)> {
        self.by_vip
            .get(&vip)
            .into_iter()
            .flatten()
            .filter_map(|key| Some((key, self.get(key)?)))
    }

    /// The same without their names.
    pub(super) fn services_sharing(&self, vip: IpAddr) -> Vec<&ManagedService> {
        self.services_with_vip(vip).map(|(_, service)| service).collect()
    }

    /// Whether it is the cluster address of one of them.
    pub(crate) fn is_cluster_ip(&self, ip: IpAddr) -> bool {
        self.cluster_ips.contains_key(&ip)
    }

    /// Adds or updates a Service, and returns the affected VIPs.
    pub fn insert(&mut self, key: ServiceKey, service: ManagedService) -> BTreeSet<IpAddr> {
        if self.get(&key) == Some(&service) {
            return BTreeSet::new();
        }

        let mut affected = self.remove(&key);
        for vip in &service.vips {
            let keys = self.by_vip.entry(*vip).or_default();
            if let Err(index) = keys.binary_search(&key) {
                // Nearly all have one.
                keys.reserve_exact(1);
                keys.insert(index, key.clone());
            }
        }

        for ip in &service.cluster_ips {
            *self.cluster_ips.entry(*ip).or_default() += 1;
        }

        affected.extend(&service.vips);
        affected.extend(service.cluster_ips.iter().filter(|ip| self.has_vip(**ip)));
        self.by_key.insert(key, Box::new(service));
        affected
    }

    /// Removes a Service, and returns the affected VIPs.
    pub fn remove(&mut self, key: &ServiceKey) -> BTreeSet<IpAddr> {
        let Some(before) = self.by_key.remove(key) else {
            return BTreeSet::new();
        };

        for vip in &before.vips {
            let keys = self.by_vip.entry(*vip).or_default();
            keys.retain(|other| other != key);
            if keys.is_empty() {
                self.by_vip.remove(vip);
            }
        }

        for ip in &before.cluster_ips {
            match self.cluster_ips.get_mut(ip) {
                Some(count) if *count > 1 => *count -= 1,
                _ => _ = self.cluster_ips.remove(ip),
            }
        }

        let mut affected: BTreeSet<IpAddr> = before.vips.into_iter().collect();
        affected.extend(before.cluster_ips.into_iter().filter(|ip| self.has_vip(*ip)));
        affected
    }
}
