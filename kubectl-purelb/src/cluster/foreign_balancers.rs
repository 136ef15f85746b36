//! Detects other load balancers in a cluster, and reads the configuration of kube-proxy and the network plugin.

use crds::Parsed;
use k8s_openapi::api::apps::v1::{DaemonSet, Deployment};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, PodSpec};
use kube::api::{Api, ListParams, ObjectMeta, PartialObjectMeta};
use kube::{Client, Resource, ResourceExt};
use serde_json::Value;

use super::api_client::{get_object, list_by_field, list_newest_version, list_objects, object_key};
use super::network_plugins::{NetworkPlugins, read_network_plugins};
use super::snapshot::{ClusterSnapshot, ForeignBalancer, KubeProxyConfig};
use super::subject::Subject;

/// Each entry has a substring of a workload's name or image, the load balancer's name, and advice on keeping it away
/// from Bellwether's Services. Users also see the advice in the middle of a migration, so it must say in which order
/// its steps are safe.
const KNOWN_BALANCERS: [(&str, &str, &str); 10] = [
    ("metallb", "MetalLB", METALLB_ADVICE),
    ("svclb-", "K3s' servicelb", SERVICELB_ADVICE),
    ("klipper-lb", "K3s' servicelb", SERVICELB_ADVICE),
    ("kube-vip", "kube-vip", KUBE_VIP_ADVICE),
    ("openelb", "OpenELB", GENERIC_ADVICE),
    ("porter-manager", "OpenELB", GENERIC_ADVICE),
    ("purelb/purelb/", "PureLB", PURELB_ADVICE),
    ("purelb/purelb:", "PureLB", PURELB_ADVICE),
    ("purelb/purelb@", "PureLB", PURELB_ADVICE),
    ("cloud-provider-kind", "cloud-provider-kind", GENERIC_ADVICE),
];

const METALLB_ADVICE: &str = "First take over its Services with kubectl purelb move, and its BGP sessions \
    (docs/migrate.md). Then remove it, or start its controller and speakers with --lb-class=metallb.io/metallb";

const KUBE_VIP_ADVICE: &str = "First take over its Services with kubectl purelb move, and its BGP sessions \
    (docs/migrate.md). Then remove its cloud provider, and set kube-vip's variable lb_class_only to \"true\", or \
    svc_enable to \"false\"";

const CILIUM_ADVICE: &str = "First take over its Services with kubectl purelb move, because Cilium clears their \
    addresses when a pool is deleted. Then set defaultLBServiceIPAM: none, restart cilium-operator, and delete the \
    pools (docs/migrate.md)";

/// K3s' `ServiceLB` must be stopped before the move, because it writes the status of every Service, whatever the
/// Service's class.
const SERVICELB_ADVICE: &str = "Start all K3s servers with --disable=servicelb. Its Services keep the node IPs until \
    you then run kubectl purelb move NAMESPACE/NAME";

/// Advice that applies to any other load balancer.
const GENERIC_ADVICE: &str = "First take over its Services with kubectl purelb move, and then remove it. To keep both, \
    set the chart's defaultAnnouncer to something other than PureLB: then only Services that were created with the \
    class purelb.io/purelb are handled here";

const PURELB_ADVICE: &str = "Install into its namespace, where its allocator and agents are replaced \
    (docs/migrate.md#purelb). Don't remove them first, because its agents withdraw their addresses when they stop. \
    Its resources can stay";

const PURELB_SPEAKER_IMAGE: &str = "purelb/k8gobgp";

#[derive(Clone, Copy, strum::IntoStaticStr)]
enum WorkloadKind {
    Deployment,
    DaemonSet,
    Pod,
}

/// Objects of other load balancers, and of kube-proxy.
pub(crate) struct ForeignObjects {
    /// The load balancers that were found in each [`WorkloadKind`], in the order of that enum.
    workloads: [kube::Result<Vec<ForeignBalancer>>; 3],
    /// Cilium and PureLB, which can't be identified by the names of their workloads.
    other_balancers: Vec<ForeignBalancer>,
    purelb_speaker: Option<Subject>,
    kube_proxy_config: kube::Result<Option<ConfigMap>>,
    network_plugins: kube::Result<NetworkPlugins>,
}

pub(crate) async fn read_foreign_objects(client: &Client) -> ForeignObjects {
    let unfiltered = ListParams::default();
    let (deployments, daemonsets, pods, config, cilium, allocators, agents, has_bgp_configuration) = tokio::join!(
        list_objects::<PartialObjectMeta<Deployment>>(Api::all(client.clone()), &unfiltered),
        list_objects::<PartialObjectMeta<DaemonSet>>(Api::all(client.clone()), &unfiltered),
        list_objects::<PartialObjectMeta<Pod>>(Api::namespaced(client.clone(), "kube-system"), &unfiltered),
        get_object::<ConfigMap>(Api::namespaced(client.clone(), "kube-system"), "kube-proxy"),
        detect_cilium(client),
        list_by_field::<Deployment>(client, "metadata.name", "allocator"),
        list_by_field::<DaemonSet>(client, "metadata.name", "lbnodeagent"),
        has_bgp_configuration(client),
    );

    // PureLB's workloads have the same names as Bellwether's, so only their images identify them.
    let allocators = allocators
        .into_iter()
        .flatten()
        .map(|it| ("Deployment", object_key(&it), it.spec.unwrap_or_default().template));
    let agents = agents
        .into_iter()
        .flatten()
        .map(|it| ("DaemonSet", object_key(&it), it.spec.unwrap_or_default().template));
    let mut other_balancers: Vec<ForeignBalancer> = cilium.into_iter().collect();
    let mut purelb_speaker = None;
    for (kind, key, template) in allocators.chain(agents) {
        let containers = template.spec.unwrap_or_default().containers;
        let mut images = containers.iter().filter_map(|container| container.image.as_deref());
        other_balancers.extend(identify_balancer(kind, &key, images.clone()));
        if has_bgp_configuration && images.any(|image| image.contains(PURELB_SPEAKER_IMAGE)) {
            purelb_speaker = Some(Subject::object(kind, key));
        }
    }

    ForeignObjects {
        workloads: [
            identify_workloads(client, WorkloadKind::Deployment, deployments).await,
            identify_workloads(client, WorkloadKind::DaemonSet, daemonsets).await,
            identify_workloads(client, WorkloadKind::Pod, pods).await,
        ],
        other_balancers,
        purelb_speaker,
        kube_proxy_config: config,
        network_plugins: Box::pin(read_network_plugins(client)).await,
    }
}

impl ForeignObjects {
    pub(crate) fn add_to_snapshot(self, cluster: &mut ClusterSnapshot) {
        let [deployments, daemonsets, mut pods] = self.workloads.map(|listed| match listed {
            // Only the first failure is recorded.
            Err(_) if !cluster.was_read("workloads") => Vec::new(),
            listed => cluster.or_record_failure("workloads", listed),
        });

        // Leave out the Pods of load balancers that were already identified by another workload.
        let mut found = [self.other_balancers, deployments, daemonsets].concat();
        pods.retain(|pod| found.iter().all(|balancer| balancer.name != pod.name));
        found.extend(pods);
        found.sort();
        found.dedup();
        cluster.foreign_balancers = found;
        cluster.knows_foreign_balancers = cluster.was_read("workloads");
        cluster.purelb_speaker = self.purelb_speaker;

        let config = cluster.or_record_failure("kube-proxy's ConfigMap", self.kube_proxy_config);
        cluster.kube_proxy = config.as_ref().and_then(parse_kube_proxy_config);
        // If the workloads couldn't be listed, that failure has already been recorded.
        if cluster.was_read("workloads") {
            cluster.network_plugins = cluster.or_record_failure("Cilium's ConfigMap", self.network_plugins);
        }
    }
}

/// Identifies the load balancers among the workloads of one kind.
async fn identify_workloads<K: Clone + Resource>(
    client: &Client,
    kind: WorkloadKind,
    listed: kube::Result<Vec<PartialObjectMeta<K>>>,
) -> kube::Result<Vec<ForeignBalancer>> {
    let mut found = Vec::new();
    for object in listed? {
        let labels = ["app", "app.kubernetes.io/name"].map(|label| object.labels().get(label).map(String::as_str));
        let balancer = identify_balancer(kind.into(), &object_key(&object), labels.into_iter().flatten());
        let Some(mut balancer) = balancer else { continue };
        if ["MetalLB", "kube-vip"].contains(&balancer.name) {
            balancer.class = read_configured_class(client, kind, &object.metadata).await;
        }
        found.push(balancer);
    }
    Ok(found)
}

/// Identifies the known load balancer that a workload belongs to. It matches the workload's name and `images`, in which
/// callers may also pass label values.
pub fn identify_balancer<'a>(
    kind: &str,
    key: &'a str,
    images: impl IntoIterator<Item = &'a str>,
) -> Option<ForeignBalancer> {
    let (_, name) = key.split_once('/').unwrap_or(("", key));
    let texts: Vec<&str> = std::iter::once(name).chain(images).collect();
    let (_, name, advice) = KNOWN_BALANCERS
        .iter()
        .find(|(pattern, ..)| texts.iter().any(|text| text.contains(pattern)))?;

    Some(ForeignBalancer {
        name,
        workload: format!("{kind} {key}"),
        advice,
        class: None,
    })
}

/// The load-balancer class that a Pod of `MetalLB` or kube-vip is configured to serve.
pub fn configured_class(pod: &PodSpec) -> Option<&str> {
    let mut classes = pod.containers.iter().filter_map(|container| {
        let mut args = container
            .command
            .iter()
            .chain(&container.args)
            .flatten()
            .flat_map(|arg| arg.splitn(2, '='));
        let class_flag = args.find(|arg| arg.trim_start_matches('-') == "lb-class");

        let class_variable = container
            .env
            .iter()
            .flatten()
            .find(|variable| variable.name == "lb_class_name");
        let from_flag = class_flag.and_then(|_| args.next());
        from_flag.or_else(|| class_variable?.value.as_deref())
    });
    classes.find(|class| !class.is_empty())
}

/// The load-balancer class that a workload is configured to serve.
async fn read_configured_class(client: &Client, kind: WorkloadKind, workload: &ObjectMeta) -> Option<String> {
    let namespace = workload.namespace.as_deref()?;
    let name = workload.name.as_deref()?;
    let template = match kind {
        WorkloadKind::Deployment => {
            let api: Api<Parsed<Deployment>> = Api::namespaced(client.clone(), namespace);
            api.get(name).await.ok()?.object.spec?.template
        }
        WorkloadKind::DaemonSet => {
            let api: Api<Parsed<DaemonSet>> = Api::namespaced(client.clone(), namespace);
            api.get(name).await.ok()?.object.spec?.template
        }
        WorkloadKind::Pod => return None,
    };
    configured_class(&template.spec?).map(ToOwned::to_owned)
}

/// Whether PureLB's BGP speaker is configured.
async fn has_bgp_configuration(client: &Client) -> bool {
    let found = list_newest_version(client, "bgp.purelb.io", &["v1"], "BGPConfiguration", "").await;
    found.is_ok_and(|(_, objects)| !objects.is_empty())
}

/// Detects Cilium's LB-IPAM by its pools.
async fn detect_cilium(client: &Client) -> Option<ForeignBalancer> {
    let kind = "CiliumLoadBalancerIPPool";
    let listed = list_newest_version(client, "cilium.io", &["v2", "v2alpha1"], kind, "").await;
    let (_, pools) = listed.ok()?;
    Some(ForeignBalancer {
        name: "Cilium LB-IPAM",
        workload: format!("{kind} {}", pools.first()?.name_any()),
        advice: CILIUM_ADVICE,
        class: None,
    })
}

fn parse_kube_proxy_config(config: &ConfigMap) -> Option<KubeProxyConfig> {
    let text = config.data.as_ref()?.get("config.conf")?;
    let value: Value = serde_saphyr::from_str(text).ok()?;
    let mode = value.pointer("/mode").and_then(Value::as_str);
    Some(KubeProxyConfig {
        mode: mode.unwrap_or_default().to_owned(),
        strict_arp: value.pointer("/ipvs/strictARP") == Some(&Value::Bool(true)),
    })
}
