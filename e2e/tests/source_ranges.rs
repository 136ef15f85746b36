//! Restrictions that kube-proxy alone doesn't keep: source ranges in the other IP family, in the older annotation, or
//! beside a host port.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{
    DeploymentManifest, GroupManifest, HttpSession, Lab, LabOptions, ProxyMode, ServiceManifest, join_manifests,
    wait_until,
};
use serde_json::{Value, json};

use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, WAIT_TIMEOUT, annotate_service, dual_stack_group, get_ok, local_group, merge_patch,
    wait_for_ready_agent,
};
use crate::ports::{start_pod_for_host_port, wait_for_open_ports};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const DROP_TIMEOUT: Duration = Duration::from_millis(1500);
const ANNOTATION: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const LAN_RANGES: [&str; 2] = ["10.31.0.0/16", "fd00:10:31::/64"];
const VIPS: &str = "10.31.200.1,fd00:10:31::c8:1";
const ADMIN_V4: &str = "10.31.200.1:80";
const ADMIN_V6: &str = "[fd00:10:31::c8:1]:80";
const LOCAL: &str = "10.31.200.2:80";
const PUBLIC_V6: &str = "[fd00:10:31::c8:1]:81";

fn shared_service(name: &str, port: u16) -> ServiceManifest {
    let service = ServiceManifest::web(name).dual_stack().addresses(VIPS);
    let ports = json!([{"port": port, "targetPort": 80}]);
    service.annotation("purelb.io/allow-shared-ip", "key").ports(ports)
}

async fn set_ranges(lab: &Lab, ranges: Value) -> Result<()> {
    let patch = json!({"spec": {"loadBalancerSourceRanges": ranges}}).to_string();
    lab.kubectl(["patch", "service/admin", "-p", &patch]).await.map(drop)
}

async fn wait_for_reply(lab: &Lab, ns: &str, server: &str) -> Result<()> {
    let url = format!("http://{server}/");
    let request = async || lab.http_get(ns, &url).await.map(drop);
    wait_until(&format!("{ns} reaches {server}"), WAIT_TIMEOUT, request).await
}

/// Waits until enough connections in a row are reset that DSR would have sent some to each node.
async fn wait_for_refusals(lab: &Lab) -> Result<()> {
    let server: SocketAddr = ADMIN_V6.parse()?;
    wait_until("outside clients are refused", WAIT_TIMEOUT, async || {
        for ns in ["client", "outside"].repeat(15) {
            let result = lab.in_netns(ns, || TcpStream::connect_timeout(&server, CONNECT_TIMEOUT))?;
            let error = result.err().map(|error| error.kind());
            ensure!(error == Some(ErrorKind::ConnectionRefused), "{ns} gets {error:?}");
        }
        Ok(())
    })
    .await
}

#[test]
fn family_without_a_range_refuses_only_new_outside_connections() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let _product = lab.start_product().await?;
        let group = dual_stack_group().field("directServerReturn", true);
        let (admin, public) = (shared_service("admin", 80), shared_service("public", 81));
        let pods = DeploymentManifest::web("default", 1).on_node(&lab.node("w11")?.name);
        lab.apply(&join_manifests(&[&pods, &group, &admin, &public])).await?;
        lab.wait_for_ready_pods("default", "app=web", 1).await?;
        for ns in ["client", "outside", "m", "w11", "w12"] {
            wait_for_reply(&lab, ns, ADMIN_V6).await?;
        }
        let server: SocketAddr = ADMIN_V6.parse()?;
        let open = || (0..12).map(|_| HttpSession::open(server, CONNECT_TIMEOUT)).collect();
        let sessions: io::Result<Vec<HttpSession>> = lab.in_netns("client", open)?;

        set_ranges(&lab, json!(["10.31.0.0/16"])).await?;
        wait_for_refusals(&lab).await?;
        for session in &mut sessions? {
            session.send_request()?;
            session.read_response()?;
        }
        wait_for_reply(&lab, "client", ADMIN_V4).await?;
        wait_for_reply(&lab, "outside", PUBLIC_V6).await?;
        for ns in ["m", "w11", "w12", "w11-pod2"] {
            wait_for_reply(&lab, ns, ADMIN_V6).await?;
        }

        let events = KubectlQuery::new(&lab, "get events --field-selector=reason=NoSourceRange");
        events.wait_for_text("fd00:10:31::c8:1 refuses", WAIT_TIMEOUT).await?;
        let explanation = lab.run_plugin(["explain", "admin"]).await?.stdout;
        ensure!(explanation.contains("fd00:10:31::c8:1 refuses"), "{explanation}");

        set_ranges(&lab, json!(["10.31.0.0/16", "0.0.0.0/0"])).await?;
        wait_for_reply(&lab, "outside", ADMIN_V6).await?;

        merge_patch(&lab, "sg/default", r#"{"spec":{"openNodePorts":true}}"#).await?;
        wait_for_open_ports(&lab, &["10.31.200.1"], &[10256], &[10256]).await?;
        set_ranges(&lab, json!(["10.31.0.0/16"])).await?;
        wait_for_refusals(&lab).await
    })
}

/// Opens enough connections at once that DSR would send some to each node. Each must fail with `expected`.
fn check_failures(lab: &Lab, ns: &str, server: &str, expected: ErrorKind) -> Result<()> {
    let server: SocketAddr = server.parse()?;
    let errors: Vec<_> = lab.in_netns(ns, || {
        std::thread::scope(|scope| {
            let connect = || {
                TcpStream::connect_timeout(&server, DROP_TIMEOUT)
                    .err()
                    .map(|error| error.kind())
            };
            let attempts: Vec<_> = (0..12).map(|_| scope.spawn(connect)).collect();
            attempts
                .into_iter()
                .map(|attempt| attempt.join().ok().flatten())
                .collect()
        })
    })?;
    ensure!(
        errors.iter().all(|error| *error == Some(expected)),
        "{ns} gets {errors:?}"
    );
    Ok(())
}

async fn wait_for_failures(lab: &Lab, ns: &str, server: &str, expected: ErrorKind) -> Result<()> {
    let check = async || check_failures(lab, ns, server, expected);
    wait_until(&format!("{server} denies {ns}"), WAIT_TIMEOUT, check).await
}

fn check_host_port_admits_no_denied_client(proxy: ProxyMode) -> Result<()> {
    const EMPTY: [&str; 2] = ["10.31.200.3:80", "[fd00:10:31::c8:3]:80"];
    let options = LabOptions {
        proxy,
        ..LabOptions::one_node()
    };
    Lab::run(options, async |lab| {
        lab.install().await?;
        let mut product = lab.start_product().await?;
        let restrict = |service: ServiceManifest| service.field("loadBalancerSourceRanges", json!(LAN_RANGES));
        let admin = restrict(shared_service("admin", 80));
        let local = restrict(ServiceManifest::web("local").addresses("10.31.200.2").policy_local());
        let empty = ServiceManifest::web("empty")
            .dual_stack()
            .addresses("10.31.200.3,fd00:10:31::c8:3");
        let empty = empty.field("selector", json!({"app": "none"}));
        let (pods, public) = (DeploymentManifest::web("default", 1), shared_service("public", 81));
        lab.apply(&join_manifests(&[
            &pods,
            &dual_stack_group(),
            &admin,
            &public,
            &local,
            &empty,
        ]))
        .await?;
        wait_for_reply(&lab, "client", ADMIN_V4).await?;

        let add_host_port = start_pod_for_host_port(&lab, "/usr/lib/cni/portmap").await?;
        lab.exec("m", ["sh", "-ec", &add_host_port]).await?;
        wait_for_reply(&lab, "outside", "10.31.188.1:80").await?;
        for server in [ADMIN_V4, ADMIN_V6, LOCAL] {
            wait_for_reply(&lab, "client", server).await?;
            wait_for_failures(&lab, "outside", server, ErrorKind::TimedOut).await?;
        }
        wait_for_reply(&lab, "m", ADMIN_V4).await?;
        wait_for_reply(&lab, "outside", PUBLIC_V6).await?;
        for server in EMPTY {
            for ns in ["outside", "m", "m-pod2"] {
                wait_for_failures(&lab, ns, server, ErrorKind::ConnectionRefused).await?;
            }
        }

        product.agents.remove("m").context("no agent")?.stop().await?;
        let _agent = lab.start_agent("m").await?;
        check_failures(&lab, "outside", ADMIN_V4, ErrorKind::TimedOut)?;
        wait_for_ready_agent(&lab, "m").await?;
        check_failures(&lab, "outside", ADMIN_V4, ErrorKind::TimedOut)?;

        // The filter follows a new range and a Service's first Pod.
        set_ranges(&lab, json!(["172.31.0.0/16"])).await?;
        wait_for_reply(&lab, "outside", ADMIN_V4).await?;
        lab.apply(&empty.field("selector", json!({"app": "web"}))).await?;
        for server in EMPTY {
            wait_for_reply(&lab, "outside", server).await?;
            wait_for_reply(&lab, "m", server).await?;
        }
        Ok(())
    })
}

#[test]
fn host_port_admits_no_denied_client_with_iptables() -> Result<()> {
    check_host_port_admits_no_denied_client(ProxyMode::Iptables)
}

#[test]
fn host_port_admits_no_denied_client_with_nftables() -> Result<()> {
    check_host_port_admits_no_denied_client(ProxyMode::Nftables)
}

#[test]
fn older_annotation_drops_only_other_outside_clients() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let _product = lab.start_product().await?;
        let admin = shared_service("admin", 80).annotation(ANNOTATION, &LAN_RANGES.join(", "));
        let (pods, public) = (DeploymentManifest::web("default", 3), shared_service("public", 81));
        lab.apply(&join_manifests(&[&pods, &dual_stack_group(), &admin, &public]))
            .await?;
        let local = ServiceManifest::web("local").addresses("10.31.200.2").policy_local();
        lab.apply(&local.annotation(ANNOTATION, "10.31.0.0/16")).await?;
        lab.wait_for_ready_pods("default", "app=web", 3).await?;

        for server in [LOCAL, ADMIN_V4, ADMIN_V6] {
            // With the Local policy, only DSR reaches all Pods.
            let check_pods = async || {
                let mut pods = BTreeSet::new();
                for _ in 0..30 {
                    let response = get_ok(&lab, "client", &format!("http://{server}/")).await?;
                    pods.insert(response.pod);
                }
                ensure!(pods.len() == 3, "{pods:?}");
                Ok(())
            };
            wait_until("all Pods serve the listed client", LONG_TIMEOUT, check_pods).await?;
            for _ in 0..2 {
                check_failures(&lab, "outside", server, ErrorKind::TimedOut)?;
                check_pods().await?;
            }
        }
        wait_for_reply(&lab, "outside", PUBLIC_V6).await?;

        annotate_service(&lab, "admin", &format!("{ANNOTATION}=172.31.0.0/16")).await?;
        wait_for_reply(&lab, "outside", ADMIN_V4).await?;
        wait_for_failures(&lab, "client", ADMIN_V4, ErrorKind::TimedOut).await?;
        wait_for_refusals(&lab).await?;
        for ns in ["m", "w11", "w12", "w11-pod2"] {
            wait_for_reply(&lab, ns, ADMIN_V4).await?;
        }

        // The field takes precedence.
        set_ranges(&lab, json!(LAN_RANGES)).await?;
        wait_for_reply(&lab, "client", ADMIN_V4).await?;
        wait_for_reply(&lab, "client", ADMIN_V6).await
    })
}

/// The API server allows the annotation only on a load balancer, and `move` changes the type to change the class.
#[test]
fn older_annotation_moves_with_the_field() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        let _product = lab.start_product().await?;
        let foreign = ServiceManifest::web("admin").annotation(ANNOTATION, "10.31.0.0/16");
        let foreign = foreign.field("loadBalancerClass", "metallb.io/metallb");
        let group = GroupManifest::local("old", "10.31.200.77/32", "10.31.0.0/16");
        lab.apply(&join_manifests(&[&local_group(), &group, &foreign])).await?;
        let status = json!({"loadBalancer": {"ingress": [{"ip": "10.31.200.77"}]}});
        lab.patch_status("service", "default", "admin", status).await?;

        let plan = wait_until("the Service can move", WAIT_TIMEOUT, async || {
            let output = lab.run_plugin(["move", "--dry-run"]).await?;
            let plan = output.stderr.clone();
            output.into_stdout().map(|_| plan)
        })
        .await?;
        ensure!(plan.contains("will be enforced"), "{plan}");

        set_ranges(&lab, json!(["10.31.0.0/16"])).await?;
        lab.run_plugin(["move", "--yes"]).await?.into_stdout()?;
        let moved: Value = serde_json::from_str(&lab.kubectl(["get", "service/admin", "-o", "json"]).await?)?;
        ensure!(moved.pointer("/spec/loadBalancerSourceRanges/0") == Some(&json!("10.31.0.0/16")));
        ensure!(
            moved
                .pointer("/metadata/annotations")
                .and_then(|all| all.get(ANNOTATION))
                .is_some(),
            "{moved}"
        );
        Ok(())
    })
}
