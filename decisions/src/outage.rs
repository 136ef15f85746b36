//! Detects Services that have no working VIP, or have lost an IP family.
//!
//! The `Announced` condition isn't enough for this. It keeps a dead owner until another node reports the VIP, and it
//! assumes that every routing node holds every routed VIP.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::lbnode::UnadvertisedReason;
use crds::record::{Announcer, ServiceRecord};
use crds::service::{ingress, is_traffic_local};
use crds::{Family, ServiceKey, conflict};
use k8s_openapi::api::core::v1::Service;
use kube::core::SelectorExt;

use crate::allocation::ledger::Ledger;
use crate::allocation::nodes::agent_presence::AgentPresence;
use crate::allocation::nodes::lbnodeagent_status::NodeLabels;
use crate::allocation::nodes::reports::{AnnouncementReports, NodeReports};
use crate::endpoint_slice::NodeNameHash;

/// The cluster state that decides whether a VIP works.
#[derive(Clone, Copy, Debug)]
pub struct OutageContext<'a> {
    pub ledger: &'a Ledger,
    pub reports: &'a NodeReports,
    pub presence: &'a AgentPresence,
    pub labels: &'a BTreeMap<String, NodeLabels>,
}

/// Why a Service is down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutageCause {
    pub reason: &'static str,
    /// Set if only this IP family of a dual-stack Service is down.
    pub family: Option<Family>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum VipState {
    /// No node has reported on the VIP yet.
    Unknown,
    Announced,
    Routed,
    Down(&'static str),
}

/// What a check of a Service's VIPs has found.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VipCheck {
    /// Set if none of the Service's VIPs works, or none in an IP family that has worked before.
    pub outage: Option<OutageCause>,
    /// The routed VIPs that work now, but aren't recorded as having served. Only a Service with several VIPs needs that
    /// record, because its `Announced` condition doesn't say which of them have worked.
    pub new_routes: Vec<IpAddr>,
}

impl OutageContext<'_> {
    pub fn check_vips(&self, key: &ServiceKey, service: &Service, announcements: &AnnouncementReports) -> VipCheck {
        let record = ServiceRecord::read(service);
        let Some(granted) = record.granted() else {
            let has_lost_addresses = ingress(service).is_empty() && record.was_announced() == Some(true);
            return VipCheck {
                outage: has_lost_addresses.then_some(OutageCause {
                    reason: "NoAddress",
                    family: None,
                }),
                new_routes: Vec::new(),
            };
        };

        let states = granted.addresses.iter().map(|(ip, group)| {
            let state = match announcements.announced.0.get(ip) {
                None => VipState::Unknown,
                Some(announcer) => self.vip_state(key, service, (*ip, group.as_deref()), announcer),
            };
            (*ip, state)
        });
        let states: Vec<(IpAddr, VipState)> = states.collect();
        let whole = find_outage(&states, None);
        if whole.is_some() || states.len() == 1 {
            return VipCheck {
                outage: whole,
                new_routes: Vec::new(),
            };
        }

        let addresses: Vec<IpAddr> = states.iter().map(|(ip, _)| *ip).collect();
        let served = self.ledger.first_checks().served(service, &addresses);
        let outage = served.iter().find_map(|ip| find_outage(&states, Some(Family::of(*ip))));

        // Without a routing daemon, routes are only assumed to work, and the first daemon may lack one family's
        // sessions. That assumption is recorded only if a false `Announced` condition would hide it.
        let is_credible = self.reports.has_routing_daemon() || announcements.unannounced().next().is_some();
        let routes = states
            .iter()
            .filter(|(ip, state)| is_credible && *state == VipState::Routed && !served.contains(ip));
        VipCheck {
            outage,
            new_routes: routes.map(|(ip, _)| *ip).collect(),
        }
    }

    fn vip_state(
        &self,
        key: &ServiceKey,
        service: &Service,
        (ip, group): (IpAddr, Option<&str>),
        announcer: &Announcer,
    ) -> VipState {
        match announcer {
            Announcer::Nobody { reason, .. } => VipState::Down(reason),
            Announcer::Local { node, .. } if self.is_abandoned(ip, node) => VipState::Down("NoAgent"),
            Announcer::Local { node, .. } if self.reports.has_duplicate(node, ip) => VipState::Down(conflict::REASON),
            Announcer::Local { .. } => VipState::Announced,
            Announcer::Routed { .. } => match self.routing_nodes(key, service, ip, group).next() {
                Some(_) => VipState::Routed,
                None => VipState::Down(UnadvertisedReason::NotAdvertised.as_str()),
            },
        }
    }

    /// Whether a local VIP's owner is gone, and no other node could succeed it. If another agent runs in the VIP's
    /// subnet and reports nothing, then the owner's kernel still answers it, and the VIP works.
    fn is_abandoned(&self, ip: IpAddr, owner: &str) -> bool {
        let mut subnets = self.presence.announcing_nodes().flat_map(|(_, subnets)| subnets);
        !self.presence.is_running(owner) && !subnets.any(|subnet| subnet.contains(&ip))
    }

    /// Returns a node that advertises a routed VIP, and prefers `previous`.
    pub fn find_routing_node(
        &self,
        key: &ServiceKey,
        service: &Service,
        ip: IpAddr,
        previous: Option<NodeNameHash>,
    ) -> Option<NodeNameHash> {
        let granted = ServiceRecord::read(service).granted()?;
        let (_, group) = granted.addresses.iter().find(|(granted, _)| *granted == ip)?;
        let nodes = || {
            self.routing_nodes(key, service, ip, group.as_deref())
                .map(NodeNameHash::from_name)
        };
        previous
            .filter(|previous| nodes().any(|node| node == *previous))
            .or_else(|| nodes().next())
    }

    /// The live nodes that hold a routed VIP and advertise it.
    fn routing_nodes(
        &self,
        key: &ServiceKey,
        service: &Service,
        ip: IpAddr,
        group: Option<&str>,
    ) -> impl Iterator<Item = &str> {
        let group = group.and_then(|name| self.ledger.group(name));
        let selector = group.and_then(|group| group.nodes.selector.as_ref());
        let is_selected = move |node: &&str| {
            selector.is_none_or(|selector| self.labels.get(*node).is_some_and(|labels| selector.matches(labels)))
        };

        // All nodes route a VIP whose endpoints name no nodes, such as a Cilium Gateway's.
        let endpoint_nodes = self.reports.endpoints.nodes(key);
        let needs_pod =
            is_traffic_local(service) && !(endpoint_nodes.is_empty() && self.reports.endpoints.has_any(key));
        let nodes = self.reports.advertising_nodes(ip).filter(is_selected);
        nodes.filter(move |node| {
            if needs_pod {
                // A ready Pod shows that its node is alive, and routes stay while an agent is down.
                endpoint_nodes.contains(&NodeNameHash::from_name(node))
            } else {
                self.presence.is_running(node)
            }
        })
    }
}

/// Returns the first VIP's reason if all VIPs are down, or all those in `family`.
fn find_outage(states: &[(IpAddr, VipState)], family: Option<Family>) -> Option<OutageCause> {
    let mut first_reason = None;
    for (ip, state) in states {
        if family.is_none_or(|family| family == Family::of(*ip)) {
            let VipState::Down(reason) = *state else { return None };
            first_reason.get_or_insert(reason);
        }
    }
    first_reason.map(|reason| OutageCause { reason, family })
}
