//! Reads network policies, and the objects that show which Services they cover.

use std::collections::{BTreeMap, BTreeSet};

use crds::ServiceKey;
use crds::service::is_load_balancer;
use decisions::endpoint_slice::protocol_number;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{Pod, Service, ServicePort, ServiceSpec};
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPort, NetworkPolicySpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kube::api::{Api, ListParams, PartialObjectMeta};
use kube::core::{Selector, SelectorExt as _};
use kube::{Client, ResourceExt};

use super::api_client::list_objects;

const MAX_CONCURRENT_NAMESPACES: usize = 8;

pub type Labels = BTreeMap<String, String>;

/// The networks that a Pod's policies admit to one port, each with its policy's name.
pub(crate) type AdmittedNetworks = BTreeSet<(String, IpNet)>;

/// The network policies of a namespace that has LoadBalancer Services.
#[derive(Clone, Debug, Default)]
pub struct PolicyNamespace {
    pub policies: Vec<NetworkPolicy>,
    /// The Services' complete specs, which include their selectors and target ports.
    pub specs: BTreeMap<ServiceKey, ServiceSpec>,
    /// The distinct label sets of the namespace's Pods.
    pub pod_labels: BTreeSet<Labels>,
}

impl PolicyNamespace {
    /// The policies that restrict the traffic to a Pod.
    pub(crate) fn ingress_policies(&self, pod: &Labels) -> impl Iterator<Item = &NetworkPolicy> {
        let policies = self.policies.iter();
        policies.filter(|policy| policy.spec.as_ref().is_some_and(|spec| restricts_ingress(spec, pod)))
    }

    /// Returns the networks that any of a Pod's policies admits to a port, or `None` if one of the policies admits
    /// every source.
    pub(crate) fn admitted_networks(&self, pod: &Labels, port: &ServicePort) -> Option<AdmittedNetworks> {
        let mut admitted = AdmittedNetworks::new();
        for policy in self.ingress_policies(pod) {
            for rule in policy.spec.iter().flat_map(|spec| spec.ingress.iter().flatten()) {
                let ports = rule.ports.as_deref().unwrap_or_default();
                if !ports.is_empty() && !ports.iter().any(|allowed| may_match_port(allowed, port)) {
                    continue;
                }

                let peers = rule.from.as_ref().filter(|peers| !peers.is_empty())?;
                let networks = peers.iter().filter_map(|it| it.ip_block.as_ref()?.cidr.parse().ok());
                admitted.extend(networks.map(|network| (policy.name_any(), network)));
            }
        }
        Some(admitted)
    }
}

fn restricts_ingress(spec: &NetworkPolicySpec, pod: &Labels) -> bool {
    let types = spec.policy_types.as_ref();
    let selector = Selector::try_from(spec.pod_selector.clone().unwrap_or_default());
    types.is_none_or(|types| types.iter().any(|it| it == "Ingress")) && selector.is_ok_and(|it| it.matches(pod))
}

/// Whether a policy's port may match a Service's target port. The Pods' port names aren't read, so a name is assumed to
/// match any number.
fn may_match_port(allowed: &NetworkPolicyPort, port: &ServicePort) -> bool {
    let target = port.target_port.clone().unwrap_or(IntOrString::Int(port.port));
    let is_same_port = match (&allowed.port, &target) {
        (Some(IntOrString::Int(first)), IntOrString::Int(number)) => {
            (*first..=allowed.end_port.unwrap_or(*first)).contains(number)
        }
        (Some(IntOrString::String(name)), IntOrString::String(target)) => name == target,
        _ => true,
    };
    is_same_port && protocol_number(allowed.protocol.as_deref()) == protocol_number(port.protocol.as_deref())
}

/// Reads the policies in the namespaces that have LoadBalancer Services.
///
/// `check` looks for policies that admit the nodes' IPs but not the clients'. A policy can admit node IPs only with an
/// `ipBlock`, so namespaces in which no policy has one are skipped.
pub(crate) async fn read_policy_namespaces(
    client: &Client,
    services: &[Service],
) -> kube::Result<Vec<PolicyNamespace>> {
    let balancers = services.iter().filter(|service| is_load_balancer(service));
    let used: BTreeSet<String> = balancers.filter_map(ResourceExt::namespace).collect();

    let mut by_namespace: BTreeMap<String, Vec<NetworkPolicy>> = BTreeMap::new();
    for policy in list_objects::<NetworkPolicy>(Api::all(client.clone()), &ListParams::default()).await? {
        let namespace = policy.namespace().unwrap_or_default();
        by_namespace.entry(namespace).or_default().push(policy);
    }
    by_namespace.retain(|namespace, policies| used.contains(namespace) && policies.iter().any(has_ip_block));

    let mut reads = Vec::new();
    for (namespace, policies) in by_namespace {
        reads.push(read_namespace(client, namespace, policies));
    }
    stream::iter(reads)
        .buffered(MAX_CONCURRENT_NAMESPACES)
        .try_collect()
        .await
}

fn has_ip_block(policy: &NetworkPolicy) -> bool {
    let rules = policy.spec.iter().flat_map(|spec| spec.ingress.iter().flatten());
    let mut peers = rules.flat_map(|rule| rule.from.iter().flatten());
    peers.any(|peer| peer.ip_block.is_some())
}

async fn read_namespace(client: &Client, name: String, policies: Vec<NetworkPolicy>) -> kube::Result<PolicyNamespace> {
    let all = ListParams::default();
    let (services, pods) = tokio::try_join!(
        list_objects::<Service>(Api::namespaced(client.clone(), &name), &all),
        list_objects::<PartialObjectMeta<Pod>>(Api::namespaced(client.clone(), &name), &all),
    )?;

    let specs = services
        .into_iter()
        .filter_map(|it| Some((ServiceKey::of(&it), it.spec?)));
    Ok(PolicyNamespace {
        policies,
        specs: specs.collect(),
        pod_labels: pods.into_iter().filter_map(|pod| pod.metadata.labels).collect(),
    })
}
