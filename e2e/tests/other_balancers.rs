//! Follows `docs/migrate.md` beside the real MetalLB and kube-vip, with clients throughout.
//!
//! `OTHER_BALANCERS` names a directory with `bin/metallb-controller`, `bin/metallb-speaker`, `bin/kube-vip` and
//! `metallb/config/crd/bases`. Without it, `e2e/labs` lists these tests as not run.

mod clients;
mod guide;
mod programs;
mod purelb;
mod shared_addresses;

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::routing_daemon_pods::node_path;
use e2e::{
    DeploymentManifest, Lab, LabOptions, NODES, ProductProcesses, ServiceManifest, SpeakerConfig, SpeakerKind,
    collect_manifests, wait_until,
};
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use serde_json::json;

use self::clients::{Clients, Disruption};
use self::programs::{OtherBalancer, metallb_object};
use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, ServiceClient, apply_with_retries, get_field, wait_for_http, wait_for_next_hops,
    wait_for_ready_agent, wait_for_sole_holder,
};

/// How long both load balancers run side by side after the move. kube-vip repeats its gratuitous ARP every 3 s.
const OVERLAP: Duration = Duration::from_secs(10);
const METALLB_CLASS: &str = "metallb.io/metallb";

/// A Service, and the address that the other load balancer gives it.
struct OldService {
    name: &'static str,
    ip: &'static str,
    manifest: ServiceManifest,
}

fn old_service(name: &'static str, ip: &'static str, edit: impl Fn(ServiceManifest) -> ServiceManifest) -> OldService {
    let manifest = edit(ServiceManifest::web(name));
    OldService { name, ip, manifest }
}

/// Services with each of MetalLB's annotations. The first three have port 80, and get clients.
fn layer2_services() -> Vec<OldService> {
    let dns = [
        ("metallb.io/loadBalancerIPs", "10.31.200.53"),
        ("metallb.io/allow-shared-ip", "dns"),
    ];
    let ingress = [
        ("metallb.io/loadBalancerIPs", "10.31.200.20"),
        ("metallb.io/address-pool", "lan"),
    ];
    let on_port = |protocol: &str| json!([{"port": 53, "protocol": protocol}]);
    vec![
        old_service("web", "10.31.200.1", |it| it),
        old_service("ingress", "10.31.200.20", |it| it.annotations(&ingress).policy_local()),
        old_service("db", "10.31.200.211", |it| {
            it.annotation("metallb.io/address-pool", "internal")
        }),
        old_service("dns-tcp", "10.31.200.53", |it| {
            it.annotations(&dns).ports(on_port("TCP"))
        }),
        old_service("dns-udp", "10.31.200.53", |it| {
            it.annotations(&dns).ports(on_port("UDP"))
        }),
    ]
}

fn layer2_pools() -> String {
    collect_manifests([
        metallb_object("IPAddressPool", "lan", "addresses: [10.31.200.1-10.31.200.100]"),
        metallb_object(
            "IPAddressPool",
            "internal",
            "addresses: [10.31.200.211-10.31.200.220], autoAssign: false",
        ),
        metallb_object("L2Advertisement", "all", ""),
    ])
}

struct Migration<'a> {
    lab: &'a Lab,
    services: Vec<OldService>,
}

impl<'a> Migration<'a> {
    /// Creates the Services one by one, so that the other load balancer's choice is predictable.
    async fn start(lab: &'a Lab, services: Vec<OldService>) -> Result<Self> {
        lab.apply(&DeploymentManifest::web("default", 3)).await?;
        lab.wait_for_ready_pods("default", "app=web", 3).await?;

        let client = ServiceClient::new(lab, "default", LONG_TIMEOUT);
        for service in &services {
            lab.apply(&service.manifest).await?;
            client.wait_for_ingress(service.name, &[service.ip]).await?;
        }
        Ok(Self { lab, services })
    }

    fn client_vips(&self) -> Vec<&'static str> {
        self.services.iter().take(3).map(|service| service.ip).collect()
    }

    /// Runs a step while clients use the VIPs, and checks that no address has changed.
    async fn measure<T>(&self, name: &str, step: LocalBoxFuture<'_, Result<T>>) -> Result<(T, Disruption)> {
        for vip in self.client_vips() {
            wait_for_http(self.lab, "outside", vip, LONG_TIMEOUT).await?;
        }
        let clients = Clients::start(self.lab, &self.client_vips())?;
        let result = step.await.with_context(|| name.to_owned())?;
        let disruption = clients.stop().await?;
        println!("{name}: {disruption}");

        self.check_addresses().await.with_context(|| name.to_owned())?;
        disruption.check_outage().with_context(|| name.to_owned())?;
        Ok((result, disruption))
    }

    /// Like [`Self::measure`], for a step that must break no connection.
    async fn run_hitless<T>(&self, name: &str, step: LocalBoxFuture<'_, Result<T>>) -> Result<T> {
        let (result, disruption) = self.measure(name, step).await?;
        ensure!(disruption.broken == 0, "{name}: {disruption}");
        Ok(result)
    }

    async fn check_addresses(&self) -> Result<()> {
        let client = ServiceClient::new(self.lab, "default", LONG_TIMEOUT);
        for OldService { name, ip, .. } in &self.services {
            let ips = client.ingress_ips(name).await?;
            ensure!(ips == [*ip], "{name} has {ips:?} instead of {ip}");
        }
        Ok(())
    }

    async fn install_and_import(&self) -> Result<ProductProcesses> {
        let commands = guide::commands("## 1.")?;
        let (install, import) = commands.split_first().context("step 1 has no commands")?;
        guide::run(self.lab, install).await?;
        let product = self.lab.start_product().await?;
        for node in NODES {
            wait_for_ready_agent(self.lab, node).await?;
        }
        for command in import {
            guide::run(self.lab, command).await?;
        }

        // It fails until the agents have reported their subnets.
        wait_until("all Services can move", LONG_TIMEOUT, async || {
            self.lab.run_plugin(["move", "--dry-run"]).await?.into_stdout()
        })
        .await?;
        let report = self.lab.run_plugin(["check"]).await?.stdout;
        ensure!(!report.contains("no other load balancer"), "{report}");
        Ok(product)
    }

    /// Also checks that the two controllers come to rest, and that the move causes no misleading event.
    async fn move_services(&self) -> Result<()> {
        let command = guide::inline_code("## 2.", "kubectl purelb move")?;
        println!("{}", guide::run(self.lab, &format!("{command} --yes")).await?);

        let versions =
            async || get_field(self.lab, "default", "services", "{.items[*].metadata.resourceVersion}").await;
        wait_until("nobody writes the Services", LONG_TIMEOUT, async || {
            let before = versions().await?;
            tokio::time::sleep(OVERLAP).await;
            ensure!(versions().await? == before, "they have changed");
            Ok(())
        })
        .await?;

        let events = self.lab.kubectl(["get", "events", "-n", "default"]).await?;
        for text in ["AnnotationIgnored", "will be ignored", "left the gossip"] {
            ensure!(!events.contains(text), "{events}");
        }
        Ok(())
    }

    /// Runs the check with which a step begins.
    async fn check_all_moved(&self, step: &str) -> Result<()> {
        let output = guide::run(self.lab, guide::inline_code(step, "kubectl purelb move --dry-run")?).await?;
        ensure!(output.contains("0 steps to do"), "{output}");
        Ok(())
    }

    async fn remove(&self, other: &OtherBalancer) -> Result<()> {
        self.check_all_moved("## 4.").await?;
        other.uninstall(self.lab).await?;
        // Clients must find the remaining load balancer without their neighbour caches.
        self.lab.exec("router", ["ip", "neighbour", "flush", "all"]).await?;

        let check = guide::inline_code("## 4.", "kubectl purelb check")?;
        wait_until("check finds no error", LONG_TIMEOUT, async || {
            guide::run(self.lab, check).await
        })
        .await?;
        tokio::time::sleep(OVERLAP / 2).await;
        Ok(())
    }

    /// Changes MetalLB's annotation of the Service `ingress`, and changes it back.
    async fn edit_static_ip(&self) -> Result<()> {
        let client = ServiceClient::new(self.lab, "default", LONG_TIMEOUT);
        for ip in ["10.31.200.21", "10.31.200.20"] {
            let edit = json!({"metadata": {"annotations": {"metallb.io/loadBalancerIPs": ip}}});
            client.patch("ingress", edit).await?;
            client.wait_for_ingress("ingress", &[ip]).await?;
        }
        Ok(())
    }

    /// Recreates the Services from their unchanged manifests, in another order.
    async fn reinstall_services(&self) -> Result<()> {
        let client = ServiceClient::new(self.lab, "default", LONG_TIMEOUT);
        for service in &self.services {
            client.delete(service.name).await?;
        }
        for service in self.services.iter().rev() {
            self.lab.apply(&service.manifest).await?;
            client.wait_for_ingress(service.name, &[service.ip]).await?;
        }
        Ok(())
    }
}

#[test]
fn metallb_with_layer2_and_back() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let metallb = OtherBalancer::start_metallb(&lab, None).await?;
        apply_with_retries(&lab, &layer2_pools(), LONG_TIMEOUT).await?;
        let migration = Migration::start(&lab, layer2_services()).await?;

        let product = migration
            .run_hitless("step 1", migration.install_and_import().boxed_local())
            .await?;
        migration
            .run_hitless("step 2", migration.move_services().boxed_local())
            .await?;
        migration
            .run_hitless("step 4", migration.remove(&metallb).boxed_local())
            .await?;
        migration.edit_static_ip().await?;
        migration.reinstall_services().await?;

        let way_back = async {
            OtherBalancer::start_metallb(&lab, None).await?;
            let restore = guide::inline_code("## 4.", "kubectl apply")?;
            wait_until("MetalLB's objects are back", LONG_TIMEOUT, async || {
                guide::run(&lab, restore).await
            })
            .await?;
            let announcing = KubectlQuery::new(&lab, "get servicel2statuses.metallb.io -n metallb-system -o name");
            let has_all = |names: &str| names.lines().count() >= migration.services.len();
            announcing.wait_for(LONG_TIMEOUT, has_all).await?;

            lab.helm(["uninstall", "purelb", "--namespace", "purelb", "--no-hooks"])
                .await?;
            product.allocator.stop().await?;
            futures::future::try_join_all(product.agents.values().map(e2e::Process::stop)).await?;
            for vip in migration.client_vips() {
                lab.wait_for_holders(vip, None, &[], LONG_TIMEOUT).await?;
            }
            tokio::time::sleep(OVERLAP).await;
            Ok(())
        };
        migration
            .measure("the way back", way_back.boxed_local())
            .await
            .map(drop)
    })
}

#[test]
fn metallb_with_a_class() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let metallb = OtherBalancer::start_metallb(&lab, Some(METALLB_CLASS)).await?;
        apply_with_retries(&lab, &layer2_pools(), LONG_TIMEOUT).await?;
        let with_class = layer2_services().into_iter().map(|service| OldService {
            manifest: service.manifest.field("loadBalancerClass", METALLB_CLASS),
            ..service
        });
        let migration = Migration::start(&lab, with_class.collect()).await?;

        let _product = migration
            .run_hitless("step 1", migration.install_and_import().boxed_local())
            .await?;
        migration
            .measure("step 2", migration.move_services().boxed_local())
            .await?;
        migration
            .run_hitless("step 4", migration.remove(&metallb).boxed_local())
            .await?;
        migration.edit_static_ip().await
    })
}

#[test]
fn metallb_with_bgp() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let config = SpeakerConfig::from_file("ebgp/router.conf")?.with_nodes(lab.nodes());
        lab.exec("router", ["sh", "-c", HASH_BY_PORTS]).await?;
        lab.start_speaker(SpeakerKind::Frr, "router", &config).await?;

        let metallb = OtherBalancer::start_metallb(&lab, None).await?;
        let objects = collect_manifests([
            metallb_object(
                "IPAddressPool",
                "public",
                "addresses: [10.200.0.0/24], avoidBuggyIPs: true",
            ),
            metallb_object("BGPAdvertisement", "all", ""),
            metallb_object(
                "BGPPeer",
                "router",
                "myASN: 64515, peerASN: 64512, peerAddress: 10.31.254.251",
            ),
        ]);
        apply_with_retries(&lab, &objects, LONG_TIMEOUT).await?;
        let services = vec![
            old_service("web", "10.200.0.1", |it| it),
            old_service("ingress", "10.200.0.20", |it| {
                it.annotation("metallb.io/loadBalancerIPs", "10.200.0.20")
                    .policy_local()
            }),
        ];
        let migration = Migration::start(&lab, services).await?;
        wait_for_routes(&migration).await?;

        let product = migration
            .run_hitless("step 1", migration.install_and_import().boxed_local())
            .await?;
        migration
            .run_hitless("step 2", migration.move_services().boxed_local())
            .await?;
        migration
            .run_hitless("step 3", move_sessions(&migration, &product).boxed_local())
            .await?;
        migration
            .run_hitless("step 4", migration.remove(&metallb).boxed_local())
            .await
    })
}

/// Makes the router spread one client's connections across the nodes.
const HASH_BY_PORTS: &str =
    "cd /proc/sys/net/ipv4; echo 3 >fib_multipath_hash_policy; echo 0x37 >fib_multipath_hash_fields";

async fn wait_for_routes(migration: &Migration<'_>) -> Result<()> {
    for vip in migration.client_vips() {
        wait_for_next_hops(migration.lab, &format!("{vip}/32"), &NODES, LONG_TIMEOUT).await?;
    }
    Ok(())
}

async fn move_sessions(migration: &Migration<'_>, product: &ProductProcesses) -> Result<()> {
    let (lab, step) = (migration.lab, "## 3.");
    migration.check_all_moved(step).await?;

    let selectors = format!("spec: {{{}}}", guide::inline_code(step, "nodeSelectors:")?);
    let peer = ["patch", "bgppeers.metallb.io/router", "-n", "metallb-system"];
    lab.kubectl(peer.into_iter().chain(["--type=merge", "-p", &selectors]))
        .await?;

    let mut upgrade = "helm upgrade purelb charts/purelb --namespace purelb".to_owned();
    for flag in ["--reset-then", "--set bird", "--set-string"] {
        upgrade = format!("{upgrade} {}", guide::inline_code(step, flag)?);
    }
    // Without kubelets, the nodes keep the taint `not-ready`.
    guide::run(lab, &format!("{upgrade} --set bird.tolerations[0].operator=Exists")).await?;
    // The upgrade tells the agents where BIRD is, which replaces their Pods.
    for node in NODES {
        product.agent(node)?.stop().await?;
        let daemon = format!("bird={}", node_path(lab.node(node)?, "/run/purelb/bird/bird.ctl"));
        lab.start_agent_with_env(node, &[("PURELB_ROUTING_DAEMON", &daemon)])
            .await?;
        wait_for_ready_agent(lab, node).await?;
    }

    for node in NODES {
        let name = &lab.node(node)?.name;
        guide::run(lab, &guide::inline_code(step, "kubectl label")?.replace("NODE", name)).await?;
        lab.run_daemon_pod("bird", node).await?;

        let lbnodes = guide::inline_code(step, "kubectl get lbnodes")?;
        wait_until("the node has its session", LONG_TIMEOUT, async || {
            let table = guide::run(lab, lbnodes).await?;
            ensure!(
                table.lines().any(|row| row.contains(name) && row.contains("1/1")),
                "{table}"
            );
            Ok(())
        })
        .await?;
    }
    wait_for_routes(migration).await
}

/// The cloud provider isn't running, so the Services have what it would write.
#[test]
fn kube_vip_with_arp() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let pools = "{apiVersion: v1, kind: ConfigMap, metadata: {name: kubevip, namespace: kube-system}, \
                     data: {range-global: 10.31.200.1-10.31.200.100}}";
        lab.apply(pools).await?;
        let kube_vip = OtherBalancer::start_kube_vip(&lab).await?;

        let assigned = |name, ip: &'static str| {
            old_service(name, ip, |it| {
                let service = it
                    .annotation("kube-vip.io/loadbalancerIPs", ip)
                    .field("loadBalancerIP", ip);
                if name == "ingress" {
                    service.policy_local()
                } else {
                    service
                }
            })
        };
        let services = vec![
            assigned("web", "10.31.200.1"),
            assigned("db", "10.31.200.2"),
            assigned("ingress", "10.31.200.4"),
        ];
        let migration = Migration::start(&lab, services).await?;

        let _product = migration
            .run_hitless("step 1", migration.install_and_import().boxed_local())
            .await?;
        migration
            .run_hitless("step 2", migration.move_services().boxed_local())
            .await?;
        migration
            .measure("step 4", migration.remove(&kube_vip).boxed_local())
            .await?;
        for vip in migration.client_vips() {
            wait_for_sole_holder(&lab, vip, None, LONG_TIMEOUT).await?;
        }
        Ok(())
    })
}
