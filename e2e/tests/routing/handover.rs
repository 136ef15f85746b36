//! BGP sessions move from another load balancer to BIRD of `install.yaml`, node by node, since a router accepts one from each node.
//!
//! The speakers of the other load balancer are BIRD and GoBGP, which announce addresses that no interface has, as MetalLB's speaker does.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Config, Daemon, Lab, NODES, Node, Options, Probe, Protocol, Speaker, scene, wait_until};
use serde_json::json;

use super::flows::{Flows, HASH};
use super::stage::{SOON, Stage, VIP, VIP6, router};

/// The address of the Service with the traffic policy Local.
const NEAR: &str = "10.200.0.2";
/// Connections to each address that are open all the time.
const OPEN: usize = 40;

/// The settings that `import` reads.
const METALLB: &str = "
{apiVersion: metallb.io/v1beta1, kind: IPAddressPool, metadata: {name: routed}, spec: {addresses: [10.200.0.0/28, 'fd00:200::/124']}}
---
{apiVersion: metallb.io/v1beta1, kind: BGPAdvertisement, metadata: {name: routed}}
---
{apiVersion: metallb.io/v1beta2, kind: BGPPeer, metadata: {name: v4}, spec: {myASN: 64515, peerASN: 64512, peerAddress: 10.31.254.251}}
---
{apiVersion: metallb.io/v1beta2, kind: BGPPeer, metadata: {name: v6}, spec: {myASN: 64515, peerASN: 64512, peerAddress: 'fd00:10:31::254:251'}}
---
";

const SERVICES: &str = "
apiVersion: v1
kind: Service
metadata: {name: both, namespace: web}
spec:
  type: LoadBalancer
  allocateLoadBalancerNodePorts: false
  ipFamilyPolicy: RequireDualStack
  selector: {app: web}
  ports: [{port: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: near, namespace: web}
spec:
  type: LoadBalancer
  externalTrafficPolicy: Local
  selector: {app: web}
  ports: [{port: 80}]
";

/// Starts the speaker of the other load balancer on a node.
async fn start_other(lab: &Lab, node: &Node) -> Result<Speaker> {
    if node.ns == "w12" {
        let config = Config::read("ebgp/node-gobgp.conf")?.of(node);
        let speaker = lab.start_speaker(Daemon::GoBgp, &node.ns, &config).await?;
        for (family, prefix) in [("ipv4", VIP), ("ipv4", NEAR), ("ipv6", VIP6)] {
            let length = if family == "ipv4" { 32 } else { 128 };
            speaker
                .shell(&format!("global rib -a {family} add {prefix}/{length} origin igp"))
                .await?;
        }
        return Ok(speaker);
    }
    let addresses = format!(
        "protocol static {{ ipv4; route {VIP}/32 blackhole; route {NEAR}/32 blackhole; }}
protocol static {{ ipv6; route {VIP6}/128 blackhole; }}"
    );
    let config = Config::read("ebgp/node-bird.conf")?
        .of(node)
        .edited(r#"protocol direct { ipv4; ipv6; interface "kube-lb0"; }"#, &addresses)
        .edited("export where source = RTS_DEVICE", "export all");
    lab.start_speaker(Daemon::Bird, &node.ns, &config).await
}

/// Has `import` read the other's settings and the Services, and applies the result.
async fn import(lab: &Lab) -> Result<()> {
    let services = lab.kubectl(["get", "services", "-n", "web", "-o", "yaml"]).await?;
    let path = "/run/lab/others.yaml";
    std::fs::write(lab.outside(path), format!("{METALLB}{services}"))?;
    let imported = lab.purelb(["import", "-f", path]).await?.success()?;
    let commands = lab.purelb(["import", "--commands", "-f", path]).await?.success()?;
    let path = "/run/lab/imported.yaml";
    std::fs::write(lab.outside(path), imported)?;
    let apply = ["apply", "--server-side", "--field-manager", "purelb-import", "-f", path];
    wait_until("what import prints is applied", SOON, async || lab.kubectl(apply).await).await?;
    lab.kubectl_script(&commands).await.map(drop)
}

#[test]
fn sessions_move_node_by_node_and_no_connection_breaks() -> Result<()> {
    Lab::run(Options::default(), async |lab| {
        lab.exec("router", ["sh", "-c", HASH]).await?;
        let config = Config::read("ebgp/router.conf")?.with_nodes(lab.nodes());
        lab.start_speaker(Daemon::Frr, "router", &config).await?;
        let mut others = BTreeMap::new();
        for node in lab.nodes() {
            others.insert(node.ns.as_str(), start_other(&lab, node).await?);
        }
        lab.kubectl(["create", "namespace", "web"]).await?;
        lab.apply(&format!("{}---{SERVICES}", scene::web("web", 3))).await?;
        for (name, addresses) in [("both", &[VIP, VIP6][..]), ("near", &[NEAR])] {
            let ingress: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
            let status = json!({"loadBalancer": {"ingress": ingress}});
            lab.patch_status("service", "web", name, status).await?;
        }
        lab.ready_pods("web", "app=web", 3).await?;
        let stage = Stage::new(&lab, &NODES, vec![router("router")], &[]).await?;
        let prefixes = [format!("{VIP}/32"), format!("{NEAR}/32"), format!("{VIP6}/128")];
        let all: BTreeMap<_, _> = prefixes.map(|prefix| (prefix, stage.all_nodes())).into();
        stage.routes_are("the other load balancer announces", &all).await?;
        let mut flows = Vec::new();
        for vip in [VIP, VIP6, NEAR] {
            stage.answers(vip).await?;
            let opened = tokio::task::block_in_place(|| Flows::open_streams(&lab, vip, OPEN, SOON));
            flows.push((vip, opened?));
        }
        let mut go_on = |when: &str| -> Result<()> {
            tokio::task::block_in_place(|| {
                for (vip, flows) in &mut flows {
                    let outcome = flows.ask();
                    println!("{when}: {vip}: {outcome}");
                    ensure!(outcome.broken() == 0, "{when}: of those to {vip} {outcome}");
                }
                Ok(())
            })
        };
        let every = Duration::from_millis(20);
        let probe = Probe::start(&lab, "outside", Protocol::Http, VIP.parse()?, 80, every)?;

        lab.install().await?;
        let product = lab.start_product().await?;
        import(&lab).await?;
        for vip in [VIP, VIP6, NEAR] {
            lab.held_by(vip, Some("kube-lb0"), &NODES, SOON).await?;
        }
        go_on("with both load balancers")?;
        for node in ["w11", "w12", "m"] {
            let name = &lab.node(node)?.name;
            lab.kubectl(["label", "node", name, "purelb.io/bgp=true"]).await?;
            // Its BGPPeers no longer select the node.
            others.remove(node).context("no speaker")?.stop().await?;
            lab.run_daemon_pod("purelb-bird", node).await?;
            stage.routes_are(&format!("{node} has moved"), &all).await?;
            go_on(&format!("{node} has moved"))?;
        }
        let report = probe.stop().await?;
        println!("new connections: {report}");
        ensure!(report.sent > 0 && report.lost == 0, "{report}");
        product.allocator.check()?;
        lab.check_processes()
    })
}
