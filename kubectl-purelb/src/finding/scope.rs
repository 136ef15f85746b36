//! Decides whether a finding's scope includes a Service. `explain` uses this to select the findings that it shows for
//! the Service.

use crds::{Family, ServiceKey};
use ipnet::IpNet;

use super::model::Scope;
use crate::view::{AnnouncementState, AssignedVip, ClusterView, ServiceView};

impl Scope {
    pub(crate) fn includes(&self, view: &ClusterView<'_>, key: &ServiceKey, managed: &ServiceView<'_>) -> bool {
        if !managed.vips.is_empty() {
            return managed.vips.iter().any(|vip| self.includes_vip(view, key, vip));
        }
        match self {
            Self::Service(own) => own == key,
            Self::Group(name) => managed.request().is_some_and(|request| {
                let groups = view.ledger.namespace_rules().group_names_for(request);
                groups.into_iter().any(|group| group == *name)
            }),
            Self::Unserved | Self::Announcers(_) | Self::AllServices => true,
            _ => false,
        }
    }

    pub(crate) fn includes_vip(&self, view: &ClusterView<'_>, key: &ServiceKey, vip: &AssignedVip) -> bool {
        let is_unserved = matches!(
            vip.announcement,
            AnnouncementState::Nobody { .. } | AnnouncementState::Unreported
        );
        let is_routed = vip.announcement.is_routed();
        let holds = |node: &str| {
            vip.announcement.owner() == Some(node)
                || is_routed && view.agents_routing(vip.ip).any(|(hop, _)| hop == node)
        };
        let serves = |node: &str| holds(node) || view.announced_service(key).is_some_and(|it| it.has_pod_on(node));

        match self {
            Self::NoService => false,
            Self::Service(own) => own == key,
            Self::Group(name) => vip.group.as_ref() == Some(name),
            Self::Unserved => is_unserved,
            Self::Announcers(nodes) => is_unserved || nodes.iter().any(|node| holds(node)),
            Self::DataPath(nodes) => nodes.iter().any(|node| serves(node)),
            Self::Subnets(node, subnets) => {
                // Traffic to a Pod also crosses the subnet of its node's IP.
                let node_ips = view.ledger.reserved().node_ips(node);
                let is_used =
                    |net: &IpNet| is_routed || net.contains(&vip.ip) || node_ips.iter().any(|ip| net.contains(ip));
                let mut in_family = subnets.iter().filter(|net| net.addr().is_ipv4() == vip.ip.is_ipv4());
                serves(node) && in_family.any(is_used)
            }
            Self::NextHop(node, family) => is_routed && family.is_none_or(|it| it == Family::of(vip.ip)) && holds(node),
            Self::Addresses(ips) => ips.binary_search(&vip.ip).is_ok(),
            Self::Layer2 => !is_routed,
            Self::AllServices => true,
        }
    }
}
