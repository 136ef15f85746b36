//! A hung Pod behind IPVS is not mistaken for a network fault, whether the guest owns the VIP or is the owner's peer.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::guest_vm::{self, GuestUplink};
use e2e::product_launcher::NAMESPACE;
use e2e::{GroupManifest, Lab, assert_stays, join_manifests};
use futures::future::{try_join, try_join_all};
use serde_json::json;

use super::{pinned_service, wait_for_guest_address, wait_for_only_pod};
use crate::dsr::site::DsrFixture;
use crate::fixtures::{Clients, KubectlQuery, Load, PausedPod, VERY_LONG_TIMEOUT, add_crowd, options_with_nodes};

const PODS: [&str; 2] = ["healthy", "hung"];
const HOST_VIPS: [&str; 2] = ["10.31.200.1", "fd00:10:31::200:1"];
const GUEST_VIPS: [&str; 2] = ["10.31.201.1", "fd00:10:31::201:1"];
const HANG_TIME: Duration = Duration::from_secs(20);

/// The guest runs no Pods. The source ranges make it serve connections anyway.
async fn create_service(lab: &Lab, name: &str, owner: &str, vips: [&str; 2]) -> Result<()> {
    let preference = json!({"matchLabels": {"kubernetes.io/hostname": owner}});
    let group = GroupManifest::local(name, &format!("{}/32", vips[0]), "10.31.0.0/16")
        .pool(&format!("{}/128", vips[1]), "fd00:10:31::/64")
        .field("preferredNodes", json!([{"weight": 1, "preference": preference}]));
    let ranges = json!(["172.30.0.0/15", "fd00:172::/32"]);
    let service = pinned_service(name, name, &vips).field("loadBalancerSourceRanges", ranges);
    lab.apply(&join_manifests(&[&group, &service])).await.map(drop)
}

/// Checks that the guest has sent receipts, and that the owner has blamed no connection on the network.
async fn check_receipts(lab: &Lab) -> Result<()> {
    for family in ["ip", "ip6"] {
        for (counter, is_zero) in [("delivered", false), ("rescued", true)] {
            let command = format!("list counter {family} purelb-flows {counter}");
            let output = lab.exec("m", ["nft", &command]).await?;
            ensure!(output.contains("packets 0 ") == is_zero, "{output}");
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs QEMU: make vm"]
fn hung_pod_leaves_forwarding_on_with_ipvs() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        add_crowd(&lab).await?;
        let site = DsrFixture {
            lab: &lab,
            client_ns: "outside",
        };
        try_join_all(PODS.map(|pod| site.start_pod(pod, "web", "m"))).await?;
        create_service(&lab, "host", &lab.node("m")?.name, HOST_VIPS).await?;
        create_service(&lab, "guest", guest_vm::NAME, GUEST_VIPS).await?;

        let guest = lab.start_guest(GuestUplink::Nic).await?;
        wait_for_guest_address(&guest, "eth0", &format!("{}/16", GUEST_VIPS[0])).await?;
        wait_for_guest_address(&guest, "eth0", &format!("{}/128", GUEST_VIPS[1])).await?;
        let reasons = KubectlQuery::field(&lab, NAMESPACE, "lbnodes", "{.items[*].status.forwarding.reason}");
        reasons.wait_for_value("On On", VERY_LONG_TIMEOUT).await?;

        // The guest's kube-proxy must finish its first sync before the load takes the emulated CPU.
        let mut loads = Vec::new();
        for vip in [GUEST_VIPS, HOST_VIPS].concat() {
            wait_for_only_pod(&lab, "outside", vip, "").await?;
            loads.push(Load::new(Clients::Crowd, SocketAddr::new(vip.parse()?, 80), 5));
        }

        let run_loads = |duration| {
            let traffic = try_join_all(loads.iter().map(|load| load.run(&lab, duration)));
            let stays_on = assert_stays("no node blames the network", duration, async || {
                let reasons = reasons.read().await?;
                ensure!(!reasons.contains("ConnectionsFail"), "{reasons}");
                Ok(())
            });
            try_join(traffic, stays_on)
        };
        let pod = PausedPod::new(&lab, "hung").await?;
        run_loads(HANG_TIME).await?;
        check_receipts(&lab).await?;

        pod.resume(&lab).await?;
        let (results, ()) = run_loads(Duration::from_secs(30)).await?;
        for (load, shares) in loads.iter().zip(results) {
            ensure!(shares.failed == 0, "{load:?}: {shares:?}");
            shares.check_even(PODS.len(), 0.4).context(format!("{load:?}"))?;
        }
        lab.check_processes()
    })
}
