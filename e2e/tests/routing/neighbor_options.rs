//! `families`, `sourceAddress`, overlapping selectors and BGP unnumbered, with BIRD on w11 and FRR on w12.

use anyhow::{Context, Result, ensure};
use e2e::{BgpSpeaker, Lab, LabOptions, SpeakerConfig, SpeakerKind, wait_until};
use serde_json::{Value, json};

use super::cluster::{RoutedCluster, VIP, VIP6, adjacent_router, apply_services, host_names};
use super::daemon_site::{start_restart_helper, wait_for_sessions};
use super::sessions::{install_and_start, run_daemons, set_bgp_config, set_routes};
use crate::fixtures::{KubectlQuery, LONG_TIMEOUT};

const WORKERS: [&str; 2] = ["w11", "w12"];
const ROUTER: &str = "10.31.254.251";
const ROUTER6: &str = "fd00:10:31::254:251";
const WORKER_IPS: [&str; 2] = ["10.31.188.11", "10.31.188.12"];
const WORKER_IPS6: [&str; 2] = ["fd00:10:31::188:11", "fd00:10:31::188:12"];
const SECOND_IPS: [&str; 2] = ["10.31.77.11", "10.31.77.12"];
const SECOND_IPS6: [&str; 2] = ["fd00:10:31::777:11", "fd00:10:31::777:12"];

async fn start_cluster(lab: &Lab) -> Result<RoutedCluster> {
    install_and_start(lab).await?;
    apply_services(lab).await?;
    set_neighbors(lab, &json!([])).await?;
    run_daemons(lab).await?;
    RoutedCluster::new(lab, &WORKERS, vec![adjacent_router("router")], &[]).await
}

async fn set_neighbors(lab: &Lab, neighbors: &Value) -> Result<()> {
    set_bgp_config(lab, &json!({"as": 64515, "neighbors": neighbors})).await
}

/// Waits until a part of each worker's LBNode contains a text.
async fn wait_for_status(lab: &Lab, path: &str, text: &str) -> Result<()> {
    for node in WORKERS {
        let object = format!("lbnode/{}", lab.node(node)?.name);
        KubectlQuery::field(lab, "purelb", &object, path)
            .wait_for_text(text, LONG_TIMEOUT)
            .await?;
    }
    Ok(())
}

async fn wait_for_next_hops(router: &BgpSpeaker, vip: &str, expected: [&str; 2]) -> Result<()> {
    wait_until(&format!("{vip} is routed to {expected:?}"), LONG_TIMEOUT, async || {
        let output = router.run_cli(&format!("show route all for {vip}")).await?;
        let hops = output
            .lines()
            .filter_map(|line| line.split_once("next_hop: ")?.1.split(' ').next());
        ensure!(host_names(hops) == host_names(expected), "{output}");
        Ok(())
    })
    .await
}

#[test]
fn one_session_from_chosen_source_carries_both_families() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        for ((node, ipv4), ipv6) in WORKERS.into_iter().zip(SECOND_IPS).zip(SECOND_IPS6) {
            let add = format!("ip address add {ipv4}/16 dev eth0 && ip address add {ipv6}/64 dev eth0 nodad");
            lab.exec(node, ["sh", "-c", &add]).await?;
        }
        let cluster = start_cluster(&lab).await?;
        // Routes with attributes have their own entries in the filters.
        set_routes(&lab, "subnet", &json!([{"med": 5}])).await?;

        let both = ["IPv4", "IPv6"];
        let unusable = json!({"address": "10.31.254.9", "as": 1, "sourceAddress": "192.0.2.1"});
        for (address, asn, source, peers, next_hops) in [
            (
                ROUTER,
                64512,
                Some("10.31.77.0/24"),
                SECOND_IPS,
                [SECOND_IPS, WORKER_IPS6],
            ),
            (ROUTER6, 64512, None, WORKER_IPS6, [WORKER_IPS, WORKER_IPS6]),
            (
                ROUTER6,
                64515,
                Some("fd00:10:31::777:0/112"),
                SECOND_IPS6,
                [WORKER_IPS, SECOND_IPS6],
            ),
            (ROUTER, 64515, None, WORKER_IPS, [WORKER_IPS, WORKER_IPS6]),
        ] {
            let config = SpeakerConfig::from_file("sessions/both-families.conf")?;
            let config = config
                .with_value("AS", &asn.to_string())
                .with_repeated_lines("PEER", peers);
            let router = lab.start_speaker(SpeakerKind::Bird, "router", &config).await?;
            let neighbor = json!({"address": address, "as": asn, "families": both, "sourceAddress": source});
            set_neighbors(&lab, &json!([unusable, neighbor])).await?;

            wait_for_sessions(&router, 2).await.context(neighbor.clone())?;
            for (vip, hops) in [VIP, VIP6, "10.200.1.1", "fd00:200:0:1::1"]
                .into_iter()
                .zip(next_hops.repeat(2))
            {
                wait_for_next_hops(&router, vip, hops).await.context(neighbor.clone())?;
            }
            cluster
                .wait_for_routes(&neighbor.to_string(), &cluster.baseline_routes())
                .await?;
            for vip in [VIP, VIP6] {
                cluster.wait_for_outside_http(vip).await?;
            }
            router.stop().await?;
        }
        wait_for_status(
            &lab,
            "{.status.problem}",
            "no address that matches sourceAddress 192.0.2.1",
        )
        .await?;

        // This router has only IPv4 in its IPv4 sessions. Once it starts, the reported cause must change.
        set_neighbors(&lab, &json!([{"address": ROUTER, "as": 64512, "families": both}])).await?;
        let session_down = format!("no established IPv6 BGP session ({ROUTER}");
        wait_for_status(&lab, "{.status}", &session_down).await?;
        start_restart_helper(&lab).await?;
        wait_for_status(&lab, "{.status}", "has not enabled this address family").await
    })
}

#[test]
fn api_server_rejects_invalid_families_and_source_address() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        for (fields, expected) in [
            ("address: gateway, families: []", "at least 1"),
            ("address: gateway, families: [IPv4, IPv4]", "duplicate entries"),
            ("address: gateway, families: [ipv4]", "Unsupported value"),
            ("address: gateway, sourceAddress: eth0", "an IP address or a CIDR"),
            ("address: 10.0.0.1, sourceAddress: 'fd00::/64'", "same IP family"),
            (
                "interface: eth0, sourceAddress: 10.0.0.2",
                "cannot be used with interface",
            ),
        ] {
            let agent = format!(
                "apiVersion: purelb.io/v2\nkind: LBNodeAgent\nmetadata: {{name: bgp, namespace: purelb}}\n\
                 spec: {{bgp: {{as: 1, neighbors: [{{as: 2, {fields}}}]}}}}"
            );
            let error = lab.apply(&agent).await.err().context(fields)?;
            ensure!(format!("{error:#}").contains(expected), "{fields}: {error:#}");
        }
        Ok(())
    })
}

#[test]
fn overlapping_selectors_give_one_session() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let router = start_restart_helper(&lab).await?;
        start_cluster(&lab).await?;
        set_neighbors(&lab, &json!([{"address": ROUTER6, "as": 64512}])).await?;
        wait_for_next_hops(&router, VIP6, WORKER_IPS6).await?;

        let neighbors = ["first", "second"].map(|name| {
            let selector = json!({"matchExpressions": [{"key": name, "operator": "DoesNotExist"}]});
            json!({"name": name, "address": ROUTER, "as": 64512, "nodeSelector": selector})
        });
        set_routes(&lab, "subnet", &json!([{"neighbors": ["second"]}])).await?;
        set_neighbors(&lab, &json!(neighbors)).await?;
        wait_for_next_hops(&router, "10.200.1.1", WORKER_IPS).await
    })
}

#[test]
fn healthy_unnumbered_session_is_the_only_one_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        for node in WORKERS {
            let add = format!("ip link add {node} up type veth peer name fabric netns {node}");
            lab.exec("router", add.split(' ')).await?;
            lab.exec(node, ["ip", "link", "set", "fabric", "up"]).await?;
        }
        start_cluster(&lab).await?;
        set_neighbors(&lab, &json!([{"interface": "fabric", "as": "external"}])).await?;
        let established = "{.status.routingDaemon.established}";
        wait_for_status(&lab, established, "0/1").await?;

        let config = SpeakerConfig::from_file("sessions/unnumbered.conf")?;
        let config = config
            .with_replacement("eth0", "$LINK")
            .with_repeated_lines("LINK", WORKERS);
        let router = lab.start_speaker(SpeakerKind::Frr, "router", &config).await?;
        wait_for_status(&lab, established, "1/1").await?;

        router.stop().await?;
        wait_for_status(&lab, established, "0/1").await
    })
}
