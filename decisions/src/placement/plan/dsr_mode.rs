//! Decides whether elections can rely on DSR for a VIP. If they can, a node may own the VIP without running any of the
//! Service's Pods, even if the traffic policy is `Local`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::vip_policy::named_groups;
use super::{CandidateNode, GroupIndex, ManagedService};
use crate::endpoint_slice::{NamedPort, TCP, UDP};

/// The `directServerReturn` setting that applies to a Service's VIPs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DsrMode {
    /// `directServerReturn` is `false`, so DSR is never used.
    Never,
    /// `directServerReturn` isn't set, so DSR is used only while probes and connections show that it works.
    Auto,
    /// `directServerReturn` is `true`, so DSR is used without proof that it works.
    Always,
}

impl DsrMode {
    /// Returns the most restrictive mode among a Service's groups. A group that is gone still turns DSR off.
    pub fn for_service(groups: &GroupIndex, service: &ManagedService) -> Self {
        let mut without_dsr = service.recorded.iter().flat_map(|it| &it.groups_without_dsr);
        if without_dsr.any(|name| !groups.contains_key(name.as_str())) {
            return Self::Never;
        }

        let modes = named_groups(groups, service).map(|(_, group)| match (group.returns_directly, group.forces_dsr) {
            (false, _) => Self::Never,
            (true, false) => Self::Auto,
            (true, true) => Self::Always,
        });
        modes.min().unwrap_or(Self::Auto)
    }

    /// Whether DSR may be used for a port in this mode. `Auto` excludes UDP, which has no handshake that would reveal a
    /// failure. QUIC is an exception, because its clients fall back to TCP, where a failure is detected.
    pub fn is_safe_for(self, port: &NamedPort) -> bool {
        match port.protocol {
            _ if port.needs_conntrack_helper() => false,
            UDP => self != Self::Auto || port.is_quic(),
            protocol => protocol == TCP,
        }
    }
}

impl ManagedService {
    /// Whether the Service has the FTP control port. Passive FTP opens data connections to the Service's other ports,
    /// and those connections must reach the same Pod as the control connection.
    pub fn has_ftp_port(&self) -> bool {
        self.ports
            .iter()
            .any(|port| port.protocol == TCP && port.needs_conntrack_helper())
    }
}

/// Whether all of a Service's open connections can survive a move of its VIP. The new owner must be able to find each
/// connection with a flow query, which asks another node whether it serves the connection.
pub fn connections_can_follow(service: &ManagedService) -> bool {
    let is_found = |port: &NamedPort| matches!(port.protocol, TCP | UDP) && !port.needs_conntrack_helper();
    !service.has_other_proxy && service.ports.iter().all(is_found)
}

/// Whether a `Cluster` Service's Pods on excluded nodes get no new connections while another of its nodes is drained.
/// Only kube-proxy may reach them, and it would also choose the drained node's Pods. They rest unless that would more
/// than double the load on the `other_pods`. The drained node's Pods are in neither count.
pub const fn excluded_pods_rest(excluded_pods: u32, other_pods: u32) -> bool {
    excluded_pods <= other_pods
}

/// Provides the DSR state for each VIP. DSR forwards packets to a node's own address in the VIP's subnet, so it is
/// disabled in a subnet if any node announces VIPs there without having an address of its own.
pub(super) struct DsrByVip {
    pub(super) state: ClusterDsrState,
    pub(super) unnumbered_subnets: BTreeSet<IpNet>,
}

impl DsrByVip {
    pub(super) fn for_vip(&self, vip: IpAddr) -> ClusterDsrState {
        if self.unnumbered_subnets.iter().any(|net| net.contains(&vip)) {
            ClusterDsrState::Incomplete
        } else {
            self.state
        }
    }
}

/// The state of DSR across all nodes. Every agent derives the same value from the gossip.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClusterDsrState {
    /// At least one node can't use DSR.
    Incomplete,
    /// All nodes can use DSR, but at least one node has detected that DSR is failing.
    Suspect,
    /// All nodes can use DSR, and no node has detected a failure.
    Working,
}

impl ClusterDsrState {
    /// Derives the state from the other nodes that may be holding VIPs.
    pub(super) fn from_peers<'a>(peers: &(impl Iterator<Item = &'a CandidateNode> + Clone)) -> Self {
        let any = |predicate: fn(&CandidateNode) -> bool| peers.clone().any(predicate);
        if any(|node| node.lacks_dsr) {
            Self::Incomplete
        } else if any(|node| node.lacks_evidence) {
            Self::Suspect
        } else {
            Self::Working
        }
    }

    /// Whether a node can expect a reply when it asks a peer about a connection (a flow query).
    pub(super) const fn can_query_peers(self) -> bool {
        matches!(self, Self::Working)
    }

    /// Whether a node without any of a Service's Pods uses DSR to forward the Service's packets to a node with a Pod.
    pub(super) fn forwards(self, mode: DsrMode, service: &ManagedService) -> bool {
        self != Self::Incomplete
            && mode != DsrMode::Never
            && service.ports.iter().all(|port| matches!(port.protocol, TCP | UDP))
    }

    /// Whether elections may rely on DSR for a Service. If `directServerReturn` isn't set, the Service must use only
    /// TCP and have no session affinity, because the agents wouldn't notice DSR failing for other traffic.
    pub(super) fn is_reliable(self, mode: DsrMode, service: &ManagedService) -> bool {
        let is_observable = !service.is_sticky && service.ports.iter().all(|port| port.protocol == TCP);
        let is_trusted = match mode {
            DsrMode::Always => true,
            DsrMode::Auto | DsrMode::Never => self == Self::Working && is_observable,
        };
        let needs_endpoint_node =
            service.has_other_proxy || service.ports.iter().any(NamedPort::needs_conntrack_helper);

        self.forwards(mode, service) && is_trusted && !needs_endpoint_node
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use crds::servicegroup::ServiceGroupSpec;
    use serde_json::json;

    use super::ClusterDsrState::{Incomplete, Suspect, Working};
    use super::*;

    #[test]
    fn only_plain_tcp_and_udp_connections_follow_moves() {
        for (protocol, port, has_other_proxy, expected) in [
            (TCP, 80, false, true),
            (UDP, 53, false, true),
            (132, 80, false, false),
            (TCP, 21, false, false),
            (TCP, 80, true, false),
        ] {
            let name = "".into();
            let service = ManagedService {
                ports: [NamedPort { name, protocol, port }].into(),
                has_other_proxy,
                ..ManagedService::default()
            };
            assert_eq!(connections_can_follow(&service), expected, "{protocol}, port {port}");
        }
    }

    #[test]
    fn recorded_mode_applies_only_without_the_group() {
        let record = json!({"group": {"directServerReturn": false}});
        let restrictions = crds::restrictions::Restrictions(serde_json::from_value(record).unwrap());
        let service = ManagedService {
            groups: ["group".into()].into(),
            recorded: super::super::RecordedRestrictions::from_record(&restrictions),
            ..ManagedService::default()
        };
        assert_eq!(DsrMode::for_service(&GroupIndex::default(), &service), DsrMode::Never);

        let edited = crate::fixtures::parse_groups(&[("group", "local: {v4pool: {pool: 10.0.0.0/28}}")]);
        let groups = GroupIndex::new(edited, BTreeMap::new());
        assert_eq!(DsrMode::for_service(&groups, &service), DsrMode::Auto);
    }

    #[test]
    fn forwarding_is_trusted_if_working_or_forced() {
        // Each row has the `directServerReturn` setting, the port, whether the Service has session affinity, and the
        // states in which elections rely on DSR.
        let rows: [(_, _, _, &[ClusterDsrState]); 8] = [
            (None, (TCP, 80), false, &[Working]),
            (None, (UDP, 53), false, &[]),
            (None, (TCP, 80), true, &[]),
            (None, (132, 80), false, &[]),
            (Some(true), (UDP, 53), true, &[Suspect, Working]),
            (Some(true), (TCP, 21), false, &[]),
            (Some(true), (UDP, 69), false, &[]),
            (Some(false), (TCP, 80), false, &[]),
        ];

        for (setting, (protocol, port), is_sticky, expected) in rows {
            let pool = json!({"v4pool": {"pool": "10.0.0.0/28", "subnet": "10.0.0.0/24"}});
            let spec: ServiceGroupSpec =
                serde_json::from_value(json!({"local": pool, "directServerReturn": setting})).unwrap();
            let groups = GroupIndex::new([("group".to_owned(), spec.parse().unwrap())].into(), BTreeMap::new());
            let name = "".into();
            let service = ManagedService {
                groups: ["group".into()].into(),
                ports: [NamedPort { name, protocol, port }].into(),
                is_sticky,
                ..ManagedService::default()
            };

            let mut states = vec![Incomplete, Suspect, Working];
            states.retain(|state| state.is_reliable(DsrMode::for_service(&groups, &service), &service));
            assert_eq!(states, expected, "{setting:?}, port {port}");
        }
    }
}
