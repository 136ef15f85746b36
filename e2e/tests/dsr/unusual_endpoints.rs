//! Endpoints that DSR would serve worse than plain layer 2 does.

use anyhow::{Result, ensure};
use e2e::{Lab, LabOptions, ROOT, wait_until, workspace_binary};
use serde_json::{Value, json};

use super::networks::{LAN_PREFIXES, start_site};
use crate::fixtures::{LONG_TIMEOUT, get_field};

const MACVLAN_IP: &str = "10.31.189.7";

/// Gives the Service `manual` one endpoint, which is on w12.
async fn set_endpoint(lab: &Lab, address: &str, pod: &str) -> Result<()> {
    let target = json!({"kind": "Pod", "namespace": "default", "name": pod});
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "manual", "labels": {"kubernetes.io/service-name": "manual"}},
        "ports": [{"name": "tcp", "port": 80}],
        "endpoints": [{"addresses": [address], "nodeName": lab.node("w12")?.name, "targetRef": target}],
    });
    lab.apply(&slice).await.map(drop)
}

#[test]
fn macvlans_and_virtual_machines_are_reached_from_the_owner() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let (site, services) = start_site(&lab).await?;
        let script = format!(
            "ip netns add macvlan
            ip -n w12 link add eth1 link eth0 netns macvlan type macvlan mode bridge
            ip -n macvlan link set eth1 up
            ip -n macvlan address add {MACVLAN_IP}/16 dev eth1"
        );
        lab.exec(ROOT, ["sh", "-ec", &script]).await?;
        let backend = workspace_binary("e2e-backend")?.to_string_lossy().into_owned();
        let _server = lab.start_process("macvlan", "macvlan", [&backend, "default/macvlan", "w12", "80"], &[])?;

        set_endpoint(&lab, MACVLAN_IP, "macvlan").await?;
        let without_selector = json!({"selector": Value::Null});
        let server = site.create_service("manual", "10.31.200.23", without_selector).await?;
        site.wait_for_dsr(server, &["macvlan"], "w12", false).await?;
        wait_until("explain names the endpoint", LONG_TIMEOUT, async || {
            let explanation = lab.run_plugin(["explain", "manual"]).await?.stdout;
            ensure!(explanation.contains("is in a node subnet"), "{explanation}");
            Ok(())
        })
        .await?;
        ensure!(site.count_syns_at("w12", services.local, &["w12"]).await? > 0);

        let pod_ip = get_field(&lab, "default", "pod/w12", "{.status.podIP}").await?;
        for (pod, is_forwarded) in [("w12", true), ("virt-launcher-db-x7k2p", false)] {
            set_endpoint(&lab, &pod_ip, pod).await?;
            site.wait_for_dsr(server, &["w12"], "w12", is_forwarded).await?;
        }

        site.apply_group(LAN_PREFIXES, Some(true)).await?;
        site.wait_for_dsr(server, &["w12"], "w12", true).await
    })
}
