//! Calico's BIRD announces the addresses that the allocator assigns. No node agent runs.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};
use e2e::{BgpSpeaker, Lab, LabNode, LabOptions, SpeakerConfig, SpeakerKind};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use kube::api::ListParams;

use super::cluster::{HostNames, RouteTable, RoutedCluster, VIP, VIP6, adjacent_router, apply_services};
use super::{REFLECTORS, start_reflectors, stop_speakers};
use crate::fixtures::WAIT_TIMEOUT;

/// Calico's serviceLoadBalancerIPs.
const POOLS: [&str; 2] = ["10.200.0.0/24", "fd00:200::/64"];

enum PeeringTopology {
    /// All other nodes and the router, in one AS.
    Mesh,
    /// The route reflectors.
    Reflectors,
    /// The router, of another AS, as a top-of-rack switch is.
    Router,
}

/// Calico's side of a cluster: the part of confd that writes BIRD's configuration of each node.
struct FakeConfd {
    lab: Lab,
    peering: PeeringTopology,
    birds: BTreeMap<String, BgpSpeaker>,
}

fn has_ready_endpoint(slice: &EndpointSlice, name: &str, node: &LabNode) -> bool {
    slice
        .metadata
        .labels
        .iter()
        .flatten()
        .into_iter()
        .any(|(key, value)| key == "kubernetes.io/service-name" && value == name)
        && slice.endpoints.iter().any(|endpoint| {
            let is_ready = endpoint.conditions.as_ref().and_then(|conditions| conditions.ready);
            endpoint.node_name.as_deref() == Some(&node.name) && is_ready == Some(true)
        })
}

impl FakeConfd {
    async fn start(lab: &Lab, peering: PeeringTopology) -> Result<Self> {
        let mut confd = Self {
            lab: lab.clone(),
            peering,
            birds: BTreeMap::new(),
        };
        for node in lab.nodes() {
            let config = confd.node_config(node).await?;
            let bird = lab.start_speaker(SpeakerKind::Bird, &node.ns, &config).await?;
            confd.birds.insert(node.ns.clone(), bird);
        }
        Ok(confd)
    }

    /// Rewrites every node's configuration, as confd does when a Service or an EndpointSlice has changed.
    async fn rewrite_configs(&self) -> Result<()> {
        for node in self.lab.nodes() {
            let bird = self.birds.get(&node.ns).context("no BIRD")?;
            bird.reconfigure(&self.node_config(node).await?).await?;
        }
        Ok(())
    }

    async fn node_config(&self, node: &LabNode) -> Result<SpeakerConfig> {
        let vips = self.local_vips(node).await?;
        let (ipv4, ipv6): (Vec<_>, Vec<_>) = vips.into_iter().partition(|vip| vip.contains('.'));
        let config = SpeakerConfig::from_file("calico/node.conf")?
            .for_node(node)
            .with_repeated_lines("LOCAL_IPV4", ipv4)
            .with_repeated_lines("LOCAL_IPV6", ipv6);

        let router = ("router", e2e::net::ROUTER_IPV4, e2e::net::ROUTER_IPV6);
        let others = self
            .lab
            .nodes()
            .iter()
            .filter(|other| other.ns != node.ns)
            .map(|other| (other.ns.as_str(), other.ipv4, other.ipv6));
        Ok(match self.peering {
            PeeringTopology::Mesh => config.with_value("PEER_AS", "64515").with_peers(others.chain([router])),
            PeeringTopology::Reflectors => config.with_value("PEER_AS", "64515").with_peers(REFLECTORS),
            PeeringTopology::Router => config.with_value("PEER_AS", "64512").with_peers([router]),
        })
    }

    /// Addresses of Services whose traffic policy is Local and that have a ready endpoint on the node.
    async fn local_vips(&self, node: &LabNode) -> Result<BTreeSet<String>> {
        let services: Api<Service> = Api::all(self.lab.client());
        let slices: Api<EndpointSlice> = Api::all(self.lab.client());
        let slices = slices.list(&ListParams::default()).await?;

        let mut vips = BTreeSet::new();
        for service in services.list(&ListParams::default()).await? {
            let policy = service.spec.and_then(|spec| spec.external_traffic_policy);
            let name = service.metadata.name.context("a Service without a name")?;

            if policy.as_deref() == Some("Local") && slices.iter().any(|slice| has_ready_endpoint(slice, &name, node)) {
                let status = service.status.and_then(|status| status.load_balancer);
                let ingress = status.and_then(|balancer| balancer.ingress).unwrap_or_default();
                vips.extend(ingress.into_iter().filter_map(|ingress| ingress.ip));
            }
        }
        Ok(vips)
    }

    /// Every node announces the pools. Nodes with an endpoint also announce the addresses with the policy Local.
    async fn check_routes(&self, cluster: &RoutedCluster) -> Result<()> {
        let all_nodes = cluster.all_nodes();
        let pools = || -> RouteTable {
            POOLS
                .iter()
                .map(|pool| ((*pool).to_owned(), all_nodes.clone()))
                .collect()
        };
        let with_vips = |holders: &HostNames| {
            let vips = [format!("{VIP}/32"), format!("{VIP6}/128")];
            pools()
                .into_iter()
                .chain(vips.map(|vip| (vip, holders.clone())))
                .collect::<RouteTable>()
        };

        cluster
            .wait_for_routes("every node announces the pools", &pools())
            .await?;
        for vip in [VIP, VIP6] {
            cluster.wait_for_outside_http(vip).await?;
            cluster.wait_for_entry_nodes("outside", vip, &all_nodes).await?;
        }

        cluster.set_policy("Local").await?;
        self.rewrite_configs().await?;
        cluster
            .wait_for_routes("every node has an endpoint", &with_vips(&all_nodes))
            .await?;

        let pod = cluster.pod_on_node("w12").await?;
        self.lab.set_pod_ready("web", &pod, false).await?;
        let others = all_nodes.iter().filter(|node| *node != "w12").cloned().collect();
        e2e::wait_until("w12 has no endpoint", WAIT_TIMEOUT, async || {
            let vips = self.local_vips(self.lab.node("w12")?).await?;
            anyhow::ensure!(vips.is_empty(), "{vips:?}");
            Ok(())
        })
        .await?;
        self.rewrite_configs().await?;
        cluster
            .wait_for_routes("w12 has no endpoint", &with_vips(&others))
            .await?;
        cluster.wait_for_outside_http(VIP).await?;

        self.lab.set_pod_ready("web", &pod, true).await?;
        cluster.set_policy("Cluster").await?;
        self.rewrite_configs().await?;
        cluster.wait_for_routes("the pools alone", &pools()).await.map(drop)
    }

    async fn stop(self) -> Result<()> {
        stop_speakers(self.birds.into_values().collect()).await
    }
}

#[test]
fn calico_announces_allocated_addresses() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_allocator().await?;
        apply_services(&lab).await?;
        start_reflectors(&lab).await?;
        let all_nodes: Vec<&str> = lab.nodes().iter().map(|node| node.ns.as_str()).collect();
        let cluster = RoutedCluster::new(&lab, &all_nodes, vec![adjacent_router("router")], &[]).await?;

        for (peering, file, description) in [
            (PeeringTopology::Mesh, "ibgp-mesh/router.conf", "in full mesh"),
            (
                PeeringTopology::Reflectors,
                "route-reflectors/router.conf",
                "with route reflectors",
            ),
            (PeeringTopology::Router, "ebgp/router.conf", "with a top-of-rack switch"),
        ] {
            let config = SpeakerConfig::from_file(file)?.with_nodes(lab.nodes());
            let frr = lab.start_speaker(SpeakerKind::Frr, "router", &config).await?;
            let confd = FakeConfd::start(&lab, peering).await?;
            confd.check_routes(&cluster).await.context(description)?;
            confd.stop().await?;
            frr.stop().await?;
        }
        Ok(())
    })
}
