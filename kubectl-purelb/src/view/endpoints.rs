//! A Service's endpoints and target ports.

use crds::ServiceKey;
use crds::traffic::READ_INTERVAL;

use decisions::endpoint_slice::{NamedPort, protocol_number};
use k8s_openapi::api::core::v1::{Service, ServicePort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::ClusterView;
use super::verdict::{Health, MIN_ATTEMPTS};
use crate::cluster::pod_sample::describe_port;
use crate::cluster::refusals::ServiceRefusals;
use crate::output::render::join_first;

/// A Service port whose `targetPort` no Pod declares, although the Pods declare other ports.
#[derive(Debug)]
pub(crate) struct UndeclaredPort {
    pub(crate) port: i32,
    /// The `targetPort`, such as `8080/TCP`.
    pub(crate) target: String,
    /// The ports that the Pods do declare, as a list.
    pub(crate) declared: String,
    pub(crate) is_tcp: bool,
    /// Whether clients were refused recently, and none has been served since.
    pub(crate) has_refused: bool,
}

impl ClusterView<'_> {
    pub(crate) fn lacks_endpoints(&self, key: &ServiceKey) -> bool {
        let needs_endpoints = self.announced_service(key).is_none_or(|it| !it.has_other_proxy);
        let has_endpoints = self.api_cache.endpoints(key).any(|slice| slice.has_usable);
        needs_endpoints && !has_endpoints && self.cluster.was_read("endpointslices")
    }

    /// If none of a Service's Pods can reply, returns the reason and the next step. The traffic counters are not
    /// considered.
    pub(crate) fn endpoint_fault(&self, key: &ServiceKey) -> Option<(&'static str, String)> {
        if self.lacks_endpoints(key) {
            let has_unready = self.api_cache.endpoints(key).any(|slice| !slice.draining.is_empty());
            let step = match self.cluster.full_specs.get(key) {
                _ if has_unready => "Its Pods are not ready: check their readiness probes and logs",
                Some(spec) if spec.selector.is_none() => "It has no selector: add one, or create an EndpointSlice",
                _ => "Its selector matches no running Pod: compare it with the Pods' labels, and check that they run",
            };
            return Some(("no ready endpoint", step.to_owned()));
        }
        let nodes = &self.announced_service(key)?.endpoint_nodes;
        let are_dead = !nodes.is_empty() && nodes.iter().all(|node| self.dead_nodes.contains(node.as_str()));
        let step = |nodes| format!("Check node {nodes}: the other nodes can't reach it");
        are_dead.then(|| ("Pods only on unreachable nodes", step(join_first(nodes, 2, ", "))))
    }

    /// Returns the health of a Service that has an [`Self::endpoint_fault`]. If the Service has neither endpoints nor
    /// recent traffic, it may be scaled to zero on purpose, so it counts as degraded. In every other case, it is
    /// failing.
    pub(crate) fn health_without_pods(&self, key: &ServiceKey) -> Health {
        if self.lacks_endpoints(key) && self.traffic_by_node(key).is_empty() {
            Health::Degraded
        } else {
            Health::Failing
        }
    }

    /// Returns the number and protocol of each of a Service's ports.
    pub(crate) fn service_ports(&self, key: &ServiceKey) -> impl Iterator<Item = (i32, &str)> {
        let served = self.services.get(key).map(|managed| managed.service);
        let service = served.or_else(|| self.cluster.find_service(key));
        let spec = service.and_then(|service| service.spec.as_ref());
        let ports = spec.into_iter().flat_map(|spec| spec.ports.iter().flatten());
        ports.map(|port| (port.port, port.protocol.as_deref().unwrap_or("TCP")))
    }

    /// Returns the target port for a Service port. It comes from the EndpointSlices if possible, and otherwise from the
    /// Service's spec.
    pub(crate) fn target_port(&self, key: &ServiceKey, port: i32, protocol: &str) -> Option<String> {
        let slim = || self.services.get(key)?.service.spec.as_ref();
        let mut ports = self.cluster.full_specs.get(key).or_else(slim)?.ports.iter().flatten();
        let port = ports.find(|it| it.port == port && it.protocol.as_deref().unwrap_or("TCP") == protocol)?;
        let (wanted, mut slices) = (to_named_port(port)?, self.api_cache.endpoints(key));
        match (slices.find_map(|slice| slice.ports.find(&wanted)), &port.target_port) {
            (Some(resolved), _) => Some(resolved.port.to_string()),
            (None, Some(IntOrString::Int(number))) => Some(number.to_string()),
            (None, Some(IntOrString::String(name))) => Some(name.clone()),
            (None, None) => None,
        }
    }

    /// Finds a port with an undeclared `targetPort`, unless its replies show that the Pods listen there. A port that
    /// has refused connections comes first.
    pub(crate) fn undeclared_target_port(&self, key: &ServiceKey) -> Option<UndeclaredPort> {
        let declared = self.cluster.pod_samples.get(key).filter(|it| !it.ports.is_empty())?;
        let has_replied = |port: i32, protocol: &str| {
            let counted = self.traffic_by_node(key).iter().flat_map(|traffic| traffic.ports);
            let mut counted = counted.filter(|it| i32::from(it.port) == port && it.protocol == protocol);
            counted.any(|it| it.last_minute.answered > 0 || protocol != "TCP" && it.last_minute.sent_bytes > 0)
        };

        let target_of = |port: i32, protocol: &str| {
            let number = self.target_port(key, port, protocol)?.parse().ok()?;
            Some(describe_port(number, Some(protocol)))
        };
        let mut targets = self
            .service_ports(key)
            .filter_map(|(port, protocol)| target_of(port, protocol));
        let has_declared_target = targets.any(|target| declared.ports.contains(&target));

        // The port filter also refuses clients: if there is no endpoint, or if source ranges deny a whole IP family.
        let may_deny_family = self
            .announced_service(key)
            .is_some_and(|it| it.range_origin().is_some() && it.vips.len() > 1);
        let was_unready = |refusals: &ServiceRefusals| {
            let ready_for = declared.ready_since.map(|time| self.seconds_since(time).unsigned_abs());

            let age = refusals.seconds_ago.saturating_add(READ_INTERVAL.as_secs());
            ready_for.is_some_and(|ready_for| ready_for < age)
        };
        let is_filtered =
            may_deny_family || self.lacks_endpoints(key) || self.traffic.refusals.get(key).is_some_and(was_unready);

        // A Service that may work needs more refusals than a scanner causes, because gateways often have a spare port.
        let has_refused = |port: i32| {
            self.traffic.refusals.get(key).is_some_and(|refusals| {
                let may_work = refusals.has_answered || has_declared_target;
                let count = u16::try_from(port).ok().and_then(|port| refusals.by_port.get(&port));
                count.is_some_and(|count| *count >= MIN_ATTEMPTS || !may_work)
            })
        };

        let undeclared = self.service_ports(key).filter_map(|(port, protocol)| {
            let target = target_of(port, protocol)?;
            (!declared.ports.contains(&target) && !has_replied(port, protocol)).then(|| UndeclaredPort {
                port,
                target,
                declared: join_first(&declared.ports, 4, ", "),
                is_tcp: protocol == "TCP",
                has_refused: protocol == "TCP" && !is_filtered && has_refused(port),
            })
        });
        undeclared.min_by_key(|port| (!port.has_refused, !port.is_tcp))
    }

    /// Finds the ports whose named `targetPort` doesn't resolve although the Service has ready Pods. Returns each port
    /// number with that name.
    pub(crate) fn unresolved_target_ports<'s>(&self, service: &'s Service) -> Vec<(i32, &'s str)> {
        let key = ServiceKey::of(service);
        let slices: Vec<_> = self.api_cache.endpoints(&key).filter(|it| it.has_usable).collect();
        // Skip the check if no ready endpoint names a node. Such endpoints aren't Pods, and something other than
        // kube-proxy may serve them.
        if slices.iter().all(|slice| slice.ready.is_empty()) {
            return Vec::new();
        }

        let to_unresolved = |port: &'s ServicePort| {
            let Some(IntOrString::String(target)) = &port.target_port else {
                return None;
            };
            let wanted = to_named_port(port)?;
            let is_missing = slices
                .iter()
                .all(|slice| slice.is_complete && slice.ports.find(&wanted).is_none());
            is_missing.then_some((port.port, target.as_str()))
        };
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        ports.filter_map(to_unresolved).collect()
    }
}

fn to_named_port(port: &ServicePort) -> Option<NamedPort> {
    Some(NamedPort {
        name: port.name.as_deref().unwrap_or_default().into(),
        protocol: protocol_number(port.protocol.as_deref())?,
        port: u16::try_from(port.port).ok()?,
    })
}
