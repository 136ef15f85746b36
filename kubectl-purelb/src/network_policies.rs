//! Reads network policies, and the objects that show which Services they cover.

use std::collections::{BTreeMap, BTreeSet};

use crds::ServiceKey;
use crds::service::is_load_balancer;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use k8s_openapi::api::core::v1::{Pod, Service, ServiceSpec};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::{Api, ListParams, PartialObjectMeta};
use kube::{Client, ResourceExt};

use crate::api_client::list_objects;

const MAX_CONCURRENT_NAMESPACES: usize = 8;

pub type Labels = BTreeMap<String, String>;

/// A namespace that has LoadBalancer Services, and a policy that admits traffic by IP address.
#[derive(Clone, Debug, Default)]
pub struct PolicyNamespace {
    pub policies: Vec<NetworkPolicy>,
    /// The Services' unreduced specs, which have their selectors and target ports.
    pub specs: BTreeMap<ServiceKey, ServiceSpec>,
    /// The distinct label sets of the namespace's Pods.
    pub pod_labels: BTreeSet<Labels>,
}

/// Only an `ipBlock` can admit the nodes, so namespaces without one are skipped.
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
