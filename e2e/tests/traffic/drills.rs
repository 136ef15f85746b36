//! In everyday incidents, the first two lines of `explain` lead to the cause. Healthy Services raise no finding.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{
    GroupManifest, HttpSession, Lab, LabOptions, NODES, ServiceManifest, collect_manifests, join_manifests, wait_until,
};
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::start_site;
use crate::dsr::site::DsrFixture;
use crate::fixtures::{
    Clients, LONG_TIMEOUT, Load, TrafficCounters, VERY_LONG_TIMEOUT, add_crowd, expose_agent_state, http_url,
    routed_dual_stack_group, wait_for_check_output, wait_for_http,
};

const CLIENT: Clients = Clients::Single("client");
const OUTSIDE: Clients = Clients::Single("outside");

/// Name, VIP and spec. 10.31.201.0/24 has no DSR.
fn services() -> Vec<(&'static str, &'static str, Value)> {
    let app = |app: &str| json!({"selector": {"app": app}});
    let port = |port: u16, protocol: &str| json!({"ports": [{"port": port, "protocol": protocol, "targetPort": 8080}]});
    vec![
        ("syslog", "10.31.200.30", port(514, "UDP")),
        ("idle", "10.31.200.31", app("web")),
        ("stream", "10.31.200.32", app("web")),
        ("lossy", "10.31.200.33", app("web")),
        ("rollout", "10.31.200.34", app("rollout")),
        (
            "ranges",
            "10.31.200.35",
            json!({"loadBalancerSourceRanges": ["10.31.188.200/32"], "allocateLoadBalancerNodePorts": false}),
        ),
        ("scanned", "10.31.200.36", app("web")),
        ("scanned-remote", "10.31.200.37", json!({"selector": {"name": "w12"}})),
        ("target-port", "10.31.200.40", port(80, "TCP")),
        ("three-curls", "10.31.200.41", port(80, "TCP")),
        ("no-pods", "10.31.200.42", app("typo")),
        ("policy", "10.31.200.43", app("web")),
        ("return-route", "10.31.200.44", app("web")),
        ("other-port", "10.31.200.45", app("web")),
        ("dns", "10.31.200.46", port(53, "UDP")),
        ("half", "10.31.200.47", app("half")),
        ("pod-network", "10.31.201.1", app("web")),
        ("no-route", "10.200.0.1", app("web")),
    ]
}

fn server(name: &str, port: u16) -> Result<SocketAddr> {
    let (_, vip, _) = services()
        .into_iter()
        .find(|it| it.0 == name)
        .context("no such Service")?;
    Ok(SocketAddr::new(vip.parse()?, port))
}

/// Drops forwarded packets to or from a Service, as a `NetworkPolicy` does.
async fn drop_packets(lab: &Lab, hosts: &[&str], service: &str, condition: &str) -> Result<()> {
    let rule = format!(
        "add table ip drill; add chain ip drill drops {{ type filter hook forward priority -1; }}
        add rule ip drill drops ct original ip daddr {} {condition} drop",
        server(service, 80)?.ip()
    );
    try_join_all(hosts.iter().map(|host| lab.exec(host, ["nft", &rule])))
        .await
        .map(drop)
}

/// Runs `checks` while clients send five requests per second to each port.
async fn with_clients(
    lab: &Lab,
    clients: &[(Clients, &str, u16)],
    checks: impl Future<Output = Result<()>>,
) -> Result<()> {
    let loads = try_join_all(clients.iter().map(async |&(clients, name, port)| -> Result<()> {
        let server = server(name, port)?;
        let load = Load {
            patience: Duration::from_millis(3500),
            ..Load::new(clients, server, 5)
        };
        loop {
            if matches!(port, 53 | 514) {
                lab.in_netns("client", || UdpSocket::bind("0.0.0.0:0")?.send_to(b"x", server))??;
                sleep(Duration::from_millis(200)).await;
            } else {
                load.run(lab, Duration::from_secs(8)).await?;
            }
        }
    }));
    tokio::select! {
        result = loads => result.map(drop),
        result = Box::pin(checks) => result,
    }
}

async fn wait_for_verdict(lab: &Lab, arguments: &str, observed: &str, step: &str) -> Result<String> {
    wait_until(
        &format!("explain {arguments} says {observed:?} and {step:?}"),
        VERY_LONG_TIMEOUT,
        async || {
            let output = lab.run_plugin(format!("explain {arguments}").split(' ')).await?;
            let mut lines = output.stdout.lines();
            let is_right = [observed, step].iter().all(|text| {
                lines
                    .next()
                    .is_some_and(|line| line.contains(text) && line.is_empty() == text.is_empty())
            });
            if !is_right {
                sleep(Duration::from_secs(2)).await;
            }
            ensure!(is_right, "{}{}", output.stdout, output.stderr);
            println!("{}", output.stdout);
            Ok(output.stdout)
        },
    )
    .await
}

async fn check_healthy_services(site: &DsrFixture<'_>) -> Result<()> {
    let lab = site.lab;
    let open = |name| -> Result<HttpSession> {
        let server = server(name, 80)?;
        Ok(lab.in_netns("client", || HttpSession::open(server, LONG_TIMEOUT))??)
    };
    let (mut idle, mut stream) = (open("idle")?, open("stream")?);

    // This outlasts the minute in which the two connections count as new.
    for round in 1..=7 {
        let node = if round % 2 == 0 { "m" } else { "w12" };
        site.start_pod(&format!("rollout-{round}"), "rollout", node).await?;
        lab.kubectl(["delete", "pod", &format!("rollout-{}", round - 1)])
            .await?;
        for _ in 0..2 {
            sleep(Duration::from_secs(4)).await;
            stream.round_trip()?;
            let check = lab.run_plugin(["check"]).await?.stdout;
            ensure!(check.contains("announced") && !check.contains("PLB449"), "{check}");
        }
    }

    for (name, observed, step) in [
        ("syslog", "sent no replies", "one-way"),
        ("lossy", "were answered", ""),
        ("ranges", "got no reply", "loadBalancerSourceRanges"),
        ("scanned", "got no reply", "NetworkPolicy"),
        ("scanned-remote", "got no reply", "NetworkPolicy"),
        ("stream", "had traffic, but no new connections", "Long-lived"),
        ("idle", "no new connections, and no packets", "arping 10.31.200.31"),
    ] {
        let output = wait_for_verdict(lab, name, observed, step).await?;
        ensure!(!output.contains("Problems:"), "{output}");
    }
    Ok(idle.round_trip()?)
}

async fn check_incidents(lab: &Lab) -> Result<()> {
    for _ in 0..3 {
        let url = format!("http://{}/", server("three-curls", 80)?);
        ensure!(lab.curl("client", &url).await.is_err());
    }
    for (name, observed, step) in [
        (
            "three-curls",
            "3 of 3 connection attempts to 80/TCP (100%) were refused",
            "8080",
        ),
        ("target-port", "(100%) were refused", "listen on port 8080"),
        ("no-pods", "no ready endpoint", "selector"),
        ("policy", "(100%) got no reply", "NetworkPolicy"),
        ("return-route", "didn't acknowledge", "return route"),
        ("other-port", "no packets to 80/TCP", "Only 80/TCP is open"),
        (
            "dns",
            "53/UDP received packets, but sent no replies",
            "listen on port 8080",
        ),
        ("half", "were refused", "every Pod listens on port 80"),
        ("pod-network", "got no reply", "Pod network"),
        ("no-route", "no packets to 80/TCP", "routing daemon"),
    ] {
        wait_for_verdict(lab, name, observed, step).await?;
    }

    wait_for_check_output(lab, &["5 Services with failed connections"], LONG_TIMEOUT).await?;
    let problems = lab.run_plugin(["vips", "-A", "--problems"]).await?.stdout;
    let reported = ["target-port", "no-pods", "policy", "return-route", "half"];
    ensure!(reported.iter().all(|name| problems.contains(name)), "{problems}");
    Ok(())
}

/// `viewer` has the rules of `view` in all namespaces, `tenant` has all rights in one, and `guest` reads only Services.
async fn check_application_teams(lab: &Lab) -> Result<()> {
    let script = "kubectl create clusterrolebinding viewer --clusterrole system:aggregate-to-view --user viewer
        kubectl create rolebinding tenant --clusterrole cluster-admin --user tenant
        kubectl create role guest --verb get --resource services
        kubectl create rolebinding guest --role guest --user guest";
    lab.kubectl_script(script).await?;
    lab.apply(&ServiceManifest::web("pending").group("typo")).await?;

    for user in ["viewer", "tenant"] {
        wait_for_verdict(lab, &format!("no-pods --as {user}"), "no ready endpoint", "selector").await?;
        wait_for_verdict(lab, &format!("pending --as {user}"), "typo", "administrator").await?;
        for target in ["svc target-port", "services/target-port", "10.31.200.40"] {
            let output =
                wait_for_verdict(lab, &format!("{target} --as {user}"), "allowed to read", "targetPort").await?;
            let parts = [
                "targetPort 8080",
                "3 ready (selector app=web)",
                "AddressAssigned",
                "not checked",
            ];
            ensure!(parts.iter().all(|part| output.contains(part)), "{output}");
        }
    }
    let output = wait_for_verdict(lab, "web --as guest", "allowed to read", "administrator").await?;
    ensure!(output.contains("Endpoints:  unknown"), "{output}");
    let error = lab.run_plugin(["explain", "other/web", "--as", "tenant"]).await?.stderr;
    ensure!(error.contains("forbidden"), "{error}");
    Ok(())
}

async fn check_dead_node(lab: &Lab) -> Result<()> {
    let node = &lab.node("w11")?.name;
    lab.unplug("w11").await?;
    let step = format!("Check node {node}");
    let finding = format!("PLB201 Node {node}: ");
    let expected = [finding.as_str(), "can't reach"];
    tokio::try_join!(
        wait_for_verdict(lab, "half", "only on unreachable nodes", &step),
        wait_for_verdict(lab, "idle", "to 80/TCP", &step),
        wait_for_check_output(lab, &expected, LONG_TIMEOUT),
    )?;
    wait_for_check_output(lab, &["TCP port 7472"], LONG_TIMEOUT).await
}

async fn create_services(site: &DsrFixture<'_>) -> Result<()> {
    let lab = site.lab;
    let plain = GroupManifest::local("plain", "10.31.201.0/24", "10.31.0.0/16").field("directServerReturn", false);
    let container = json!({"name": "web", "image": "web", "ports": [{"containerPort": 81}]});
    let refusing_pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "bad", "labels": {"app": "half"}},
        "spec": {"nodeName": lab.node("w11")?.name, "containers": [container]}});
    lab.apply(&join_manifests(&[&plain, &routed_dual_stack_group(), &refusing_pod]))
        .await?;
    site.start_pod("good", "half", "w11").await?;
    site.start_pod("rollout-0", "rollout", "m").await?;

    let manifests = services()
        .into_iter()
        .map(|(name, vip, spec)| ServiceManifest::web(name).addresses(vip).fields(spec));
    lab.apply(&collect_manifests(manifests)).await?;
    for node in NODES {
        expose_agent_state(lab, node).await?;
    }
    lab.run_plugin(["status", "--wait=60s"]).await?;
    lab.wait_for_proxies(server("no-route", 80)?.ip()).await?;
    add_crowd(lab).await
}

#[test]
fn explain_leads_to_the_cause() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let (site, _product) = start_site(&lab).await?;
        create_services(&site).await?;
        check_application_teams(&lab).await?;

        drop_packets(&lab, &["router"], "lossy", "numgen random mod 10 0").await?;
        let mut clients = vec![
            (CLIENT, "syslog", 514),
            (Clients::Crowd, "lossy", 80),
            (CLIENT, "rollout", 80),
        ];
        for name in ["ranges", "scanned", "scanned-remote"] {
            clients.extend([(CLIENT, name, 80), (OUTSIDE, name, 80)]);
        }
        for name in ["scanned", "scanned-remote"] {
            drop_packets(&lab, &NODES, name, "ip saddr 172.31.0.2").await?;
        }
        with_clients(&lab, &clients, check_healthy_services(&site)).await?;
        lab.kubectl(["delete", "service", "scanned", "scanned-remote", "pending"])
            .await?;

        drop_packets(&lab, &NODES, "policy", "").await?;
        drop_packets(&lab, &NODES, "pod-network", "iifname eth0 oifname eth0").await?;
        lab.exec("client", ["sysctl", "-qw", "net.ipv4.ip_forward=0"]).await?;
        for node in NODES {
            lab.exec(node, "ip route add 172.30.0.0/16 via 10.31.188.200".split(' '))
                .await?;
        }
        let mut clients = vec![
            (Clients::Crowd, "return-route", 80),
            (CLIENT, "other-port", 443),
            (CLIENT, "dns", 53),
        ];
        clients.extend(
            ["target-port", "no-pods", "policy", "half", "pod-network", "no-route"].map(|name| (OUTSIDE, name, 80)),
        );
        with_clients(&lab, &clients, check_incidents(&lab)).await?;

        with_clients(&lab, &[(CLIENT, "idle", 80)], check_dead_node(&lab)).await
    })
}

async fn check_repair(lab: &Lab) -> Result<()> {
    const VIP: &str = "10.31.200.51";
    let service = |port: u16| {
        let ports = json!([{"port": 80, "targetPort": port}]);
        ServiceManifest::web("repaired").addresses(VIP).ports(ports)
    };
    lab.apply(&service(8080)).await?;
    lab.wait_for_proxies(VIP.parse()?).await?;
    wait_until("a connection is refused", LONG_TIMEOUT, async || {
        sleep(Duration::from_secs(2)).await;
        ensure!(lab.curl("client", &http_url(VIP)).await.is_err());
        let output = lab.run_plugin(["explain", "repaired"]).await?.stdout;
        ensure!(output.contains("were refused"), "{output}");
        Ok(())
    })
    .await?;

    lab.apply(&service(80)).await?;
    wait_for_http(lab, "client", VIP, LONG_TIMEOUT).await?;
    TrafficCounters::wait_for_reading().await;
    lab.curl("client", &http_url(VIP)).await?;
    wait_for_verdict(lab, "repaired", "were refused", "answered, so a Pod")
        .await
        .map(drop)
}

async fn check_dead_ipv6(lab: &Lab) -> Result<()> {
    const VIPS: [&str; 2] = ["10.31.200.50", "fd00:10:31::200:50"];
    lab.apply(&ServiceManifest::web("dual").dual_stack().addresses(&VIPS.join(",")))
        .await?;
    wait_for_http(lab, "client", VIPS[0], LONG_TIMEOUT).await?;
    // Counting starts a moment after a Service works.
    TrafficCounters::wait_for_reading().await;
    lab.curl("client", &http_url(VIPS[0])).await?;
    wait_for_verdict(lab, "dual", "nothing arrived over IPv6", "firewalls and routes").await?;

    let rule = format!(
        "table ip6 drill {{ chain drops {{ type filter hook forward priority -1; ct original ip6 daddr {} drop; }}; }}",
        VIPS[1]
    );
    try_join_all(NODES.map(|node| lab.exec(node, ["nft", &rule]))).await?;
    let loads = try_join_all(VIPS.map(async |vip| {
        let load = Load {
            patience: Duration::from_millis(900),
            ..Load::new(CLIENT, SocketAddr::new(vip.parse()?, 80), 5)
        };
        load.run(lab, Duration::from_secs(8)).await
    }));
    loads.await?;

    wait_for_verdict(lab, "dual", "IPv4 works, but", "IPv6 routes").await?;
    wait_for_check_output(lab, &["PLB449", "over IPv6"], LONG_TIMEOUT).await?;
    let problems = lab.run_plugin(["vips", "--problems"]).await?.stdout;
    ensure!(
        problems.contains("IPv6 no reply") && !problems.contains(VIPS[0]),
        "{problems}"
    );
    Ok(())
}

/// Split brain is the next step while clients are answered, but it can't explain missing endpoints.
async fn check_split_brain(lab: &Lab) -> Result<()> {
    let services = services().into_iter().filter(|it| ["idle", "no-pods"].contains(&it.0));
    let manifests = services.map(|(name, vip, spec)| ServiceManifest::web(name).addresses(vip).fields(spec));
    lab.apply(&collect_manifests(manifests)).await?;
    lab.run_plugin(["status", "--wait=60s"]).await?;

    let firewall = "table inet host { chain input { type filter hook input priority 0; \
        meta l4proto { tcp, udp } th dport { 7934, 7935 } drop; }; }";
    try_join_all(NODES.map(|node| lab.exec(node, ["nft", firewall]))).await?;
    let clients = [(CLIENT, "idle", 80)];
    let answered = async {
        let output = wait_for_verdict(lab, "idle", "to 80/TCP", "port 7934").await?;
        ensure!(output.contains("split brain"), "{output}");
        Ok(())
    };
    with_clients(lab, &clients, answered).await?;

    let output = wait_for_verdict(lab, "no-pods", "no ready endpoint", "selector").await?;
    let third_line = output.lines().nth(2).unwrap_or_default();
    ensure!(
        third_line.starts_with("Also") && third_line.contains("split brain"),
        "{output}"
    );
    Ok(())
}

#[test]
fn explain_names_repairs_dead_ipv6_and_split_brain() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        let (_site, _product) = start_site(&lab).await?;
        for node in NODES {
            expose_agent_state(&lab, node).await?;
        }
        check_repair(&lab).await?;
        check_dead_ipv6(&lab).await?;
        check_split_brain(&lab).await
    })
}
