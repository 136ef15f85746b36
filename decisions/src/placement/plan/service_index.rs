//! The Services that have managed VIPs, indexed by name and by VIP.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::excess_ports::ExcessPorts;
use crds::restrictions::Restrictions;
use crds::source_ranges::{RangeOrigin, SourceRanges};
use crds::{Announce, Family, Pool, ServiceKey};
use kube::core::Selector;
use smol_str::SmolStr;

use crate::endpoint_slice::{NamedPort, protocol_number};

/// A Service that has managed VIPs. Every agent caches every one of these Services, so the lists are boxed slices to
/// save memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Independent settings.
pub struct ManagedService {
    pub vips: Box<[IpAddr]>,
    /// The names of the groups that assigned the VIPs.
    pub groups: Box<[SmolStr]>,
    /// Whether the VIPs are local or routed, as recorded in the Service's `Granted` condition. This is needed if the
    /// VIPs' group has been deleted.
    pub pool_type: Option<Announce>,
    /// `externalTrafficPolicy: Local`: only nodes with a ready endpoint serve the Service.
    pub is_traffic_local: bool,
    /// `purelb.io/node-affinity: service-endpoints`: local VIPs prefer nodes with a ready endpoint.
    pub prefers_endpoint_nodes: bool,
    /// `purelb.io/node-affinity: LABEL=VALUE`: local VIPs prefer nodes that have all of these labels.
    pub preferred_labels: Box<[(SmolStr, SmolStr)]>,
    /// The group's `nodeSelector` for each VIP, as recorded in the Service. It is used if the VIP no longer belongs to
    /// a group.
    pub node_selectors: Box<[(IpAddr, Arc<Selector>)]>,
    /// The other restrictions of the Service's groups, as recorded in the Service. They are used if a group is gone.
    pub recorded: Option<Box<RecordedRestrictions>>,
    /// `purelb.io/announce-without-endpoints: false`: the VIPs are announced only while the Service has an endpoint.
    pub needs_endpoints: bool,
    /// Whether the Service has an endpoint that is ready, or terminating but still serving.
    pub has_endpoints: bool,
    /// Whether the Service has usable endpoints, but none of them names a node. An example is a Cilium Gateway, which
    /// every node serves.
    pub are_endpoints_nodeless: bool,
    /// The nodes that have a ready endpoint. If no endpoint is ready, terminating endpoints that are still serving
    /// count instead. Sorted and without duplicates.
    pub endpoint_nodes: Box<[SmolStr]>,
    /// The nodes with an endpoint that isn't serving. Only filled in if the Service has no usable endpoint. Sorted and
    /// without duplicates.
    pub unready_nodes: Box<[SmolStr]>,
    /// The Service's `spec.clusterIPs`.
    pub cluster_ips: Box<[IpAddr]>,
    /// The node that announces each VIP, according to the Service's status. Sorted by VIP and without duplicates.
    pub owners: Box<[(IpAddr, SmolStr)]>,
    /// Whether the Service's status reports that another host is using one of the VIPs.
    pub has_conflict: bool,
    pub ports: Box<[NamedPort]>,
    /// The ports that don't fit into `ports`.
    pub excess_ports: ExcessPorts,
    /// `sessionAffinity: ClientIP`: a client's connections go to one endpoint.
    pub is_sticky: bool,
    /// Whether `loadBalancerSourceRanges` is set, so that kube-proxy must see each client.
    pub is_restricted: bool,
    /// See [`SourceRanges::read`].
    pub source_ranges: Option<Box<SourceRanges>>,
    /// See [`crds::source_ranges::closed_family`].
    pub closed_family: Option<Family>,
    /// Whether the `service.kubernetes.io/service-proxy-name` label hands the Service to a proxy other than kube-proxy.
    pub has_other_proxy: bool,
}

/// The part of a Service's [`Restrictions`] that agents apply. The BGP sidecar reads the `routes`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordedRestrictions {
    /// The groups that had `directServerReturn: false`.
    pub groups_without_dsr: Box<[SmolStr]>,
    /// The pools that had an interface or a gateway, each with its group's `interface`.
    pub pools: Box<[(Pool, Option<String>)]>,
}

impl RecordedRestrictions {
    /// Returns `None` if none of the restrictions concerns the agents.
    pub fn from_record(Restrictions(groups): &Restrictions) -> Option<Box<Self>> {
        let without_dsr = groups.iter().filter(|(_, it)| it.direct_server_return == Some(false));
        let pools = groups.values().flat_map(|group| {
            let pools = group.pools.iter();
            pools.filter_map(|pool| Some((pool.parse()?, group.interface.clone())))
        });
        let recorded = Self {
            groups_without_dsr: without_dsr.map(|(name, _)| name.into()).collect(),
            pools: pools.collect(),
        };
        (recorded != Self::default()).then(|| Box::new(recorded))
    }
}

impl ManagedService {
    /// The protocol and number of every port, including the excess ones.
    pub fn all_ports(&self) -> impl Iterator<Item = (u8, u16)> {
        let excess = self.excess_ports.iter();
        let excess = excess.filter_map(|(protocol, port)| Some((protocol_number(Some(protocol))?, port)));
        self.ports.iter().map(|port| (port.protocol, port.port)).chain(excess)
    }

    /// Whether the Service's ports on a VIP refuse outside clients, because no source range is in the VIP's IP family.
    pub fn is_closed_on(&self, vip: IpAddr) -> bool {
        self.closed_family == Some(Family::of(vip))
    }

    /// Where the Service lists its source ranges, if it has any.
    pub fn range_origin(&self) -> Option<RangeOrigin> {
        let origin = self.source_ranges.as_ref().map(|ranges| ranges.origin);
        origin.or(self.is_restricted.then_some(RangeOrigin::Field))
    }

    /// Whether the source ranges annotation keeps any client away from a VIP.
    pub fn is_restricted_by_annotation(&self, vip: IpAddr) -> bool {
        self.source_ranges.as_ref().is_some_and(|ranges| {
            ranges.origin == RangeOrigin::Annotation && ranges.admitted_networks(Family::of(vip)).is_some()
        })
    }

    /// The node that announces a VIP, according to the Service's status.
    pub fn recorded_owner(&self, vip: IpAddr) -> Option<&str> {
        let index = self.owners.binary_search_by_key(&vip, |(ip, _)| *ip).ok()?;
        self.owners.get(index).map(|(_, node)| node.as_str())
    }

    /// Whether the traffic policy is `Local`, and the Service has endpoints but none on `node`.
    pub fn is_served_only_elsewhere(&self, node: &str) -> bool {
        self.is_traffic_local && !self.endpoint_nodes.is_empty() && !self.has_endpoint_on(node)
    }

    /// The nodes that run the Service's Pods, sorted. If no Pod is serving, unready Pods count instead, so that a crash
    /// loop doesn't move the VIP.
    pub(crate) fn pod_nodes(&self) -> &[SmolStr] {
        if self.endpoint_nodes.is_empty() {
            &self.unready_nodes
        } else {
            &self.endpoint_nodes
        }
    }

    /// Whether `node` has a serving Pod. If no Pod is serving on any node, an unready Pod also counts.
    pub fn has_pod_on(&self, node: &str) -> bool {
        self.pod_nodes()
            .binary_search_by(|name| name.as_str().cmp(node))
            .is_ok()
    }

    /// Whether a node is in `endpoint_nodes`.
    pub(crate) fn has_endpoint_on(&self, node: &str) -> bool {
        let nodes = &self.endpoint_nodes;
        nodes.binary_search_by(|name| name.as_str().cmp(node)).is_ok()
    }
}

/// An index of the Services that have managed VIPs. The methods that modify it return the VIPs that must be planned
/// again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServiceIndex {
    /// The values are boxed to save memory. The API server lists Services in order, and inserting in order leaves the
    /// B-tree's nodes half empty.
    by_key: BTreeMap<ServiceKey, Box<ManagedService>>,
    /// The Services that use each VIP, sorted by key.
    by_vip: BTreeMap<IpAddr, Vec<ServiceKey>>,
    /// The number of Services that have each cluster IP.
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

    /// The VIPs from `first` upwards, in order.
    pub fn vips_from(&self, first: IpAddr) -> impl Iterator<Item = IpAddr> {
        self.by_vip.range(first..).map(|(vip, _)| *vip)
    }

    /// Whether any Service has this VIP.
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

    /// Like `services_with_vip`, but without the Services' keys.
    pub(super) fn services_sharing(&self, vip: IpAddr) -> Vec<&ManagedService> {
        self.services_with_vip(vip).map(|(_, service)| service).collect()
    }

    /// Whether an address is the cluster IP of any Service in the index.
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
                // Most VIPs have only one Service, so avoid spare capacity.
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
