//! A Service's address opens the Service's ports, and no other port of the node.

use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{
    DeploymentManifest, GroupManifest, HttpSession, Lab, LabOptions, ProxyMode, ServiceManifest, join_manifests,
    wait_until, workspace_binary,
};
use serde_json::json;

use crate::dsr::site::tcp_and_udp_ports;
use crate::fixtures::{WAIT_TIMEOUT, get_field, merge_patch};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

const LOCAL_VIPS: [&str; 2] = ["10.31.200.1", "fd00:10:31::c8:1"];
const ROUTED_VIPS: [&str; 2] = ["10.200.0.1", "fd00:200::1"];

/// Ports of the node: a daemon, the gossip, kube-proxy's health, and a node port.
const NODE_PORTS: [u16; 4] = [22, 7934, 10256, 30080];

fn small_group() -> GroupManifest {
    GroupManifest::local("default", "10.31.200.1-10.31.200.9", "10.31.0.0/16")
        .pool("fd00:10:31::c8:1-fd00:10:31::c8:9", "fd00:10:31::/64")
}

/// kube-proxy ignores the Service `direct`. Its packets reach the node's sockets, as with IPVS or a transparent proxy.
fn objects_yaml() -> String {
    let local_ports = json!([{"name": "a", "port": 80, "nodePort": 30080}]);
    let direct = ServiceManifest::new("direct").label("service.kubernetes.io/service-proxy-name", "another");
    join_manifests(&[
        &DeploymentManifest::web("default", 1),
        &small_group(),
        &GroupManifest::remote("routed", "10.200.0.1-10.200.0.9", "10.200.0.0/24")
            .pool("fd00:200::1-fd00:200::9", "fd00:200::/64"),
        &ServiceManifest::web("local").dual_stack().ports(local_ports),
        &direct.group("routed").dual_stack().ports(json!([{"port": 8080}])),
    ])
}

/// Services of two types that name the local addresses in `externalIPs`.
fn external_ip_services() -> String {
    let spec = |port: u16| json!({"externalIPs": LOCAL_VIPS, "ports": [{"port": port, "targetPort": 80}]});
    let inner = ServiceManifest::cluster_ip("inner").app("web");
    let foreign = ServiceManifest::web("foreign").field("loadBalancerClass", "example.com/another");
    join_manifests(&[
        &inner.dual_stack().fields(spec(81)),
        &foreign.dual_stack().fields(spec(82)),
    ])
}

/// Returns the TCP ports that accept a connection. Tries all of them at once.
fn scan_ports(ip: IpAddr, ports: &[u16]) -> Vec<u16> {
    let is_open = |port: u16| TcpStream::connect_timeout(&SocketAddr::new(ip, port), RESPONSE_TIMEOUT).is_ok();
    std::thread::scope(|scope| {
        let probes: Vec<_> = ports
            .iter()
            .map(|port| scope.spawn(move || is_open(*port).then_some(*port)))
            .collect();
        probes
            .into_iter()
            .filter_map(|probe| probe.join().ok().flatten())
            .collect::<Vec<u16>>()
    })
}

/// Waits until the client can connect to exactly the `open` ones of these TCP ports, on each address.
pub(crate) async fn wait_for_open_ports(lab: &Lab, addresses: &[&str], ports: &[u16], open: &[u16]) -> Result<()> {
    for address in addresses {
        let ip: IpAddr = address.parse()?;

        wait_until(&format!("{ip} opens {open:?} of {ports:?}"), WAIT_TIMEOUT, async || {
            let found = lab.in_netns("client", || scan_ports(ip, ports))?;
            ensure!(found == open, "open are {found:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

fn is_udp_answered(lab: &Lab, server: SocketAddr) -> Result<bool> {
    Ok(query_udp(lab, "client", server)?.is_some())
}

/// The reply to a datagram, if there is one.
fn query_udp(lab: &Lab, ns: &str, server: SocketAddr) -> Result<Option<String>> {
    lab.in_netns(ns, || {
        let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        socket.send_to(b"x", server)?;

        let mut answer = [0; 512];
        let length = e2e::retry_interrupted(|| socket.recv(&mut answer)).ok();
        Ok(length.and_then(|length| Some(String::from_utf8_lossy(answer.get(..length)?).into_owned())))
    })?
}

/// Waits until the agent of `m` reports more dropped packets than `previous`, and returns their number.
async fn wait_for_more_drops(lab: &Lab, previous: u64) -> Result<u64> {
    wait_until("the metric counts dropped packets", WAIT_TIMEOUT, async || {
        let metrics = lab.agent_metrics("m").await?;
        let value = metrics
            .lines()
            .find_map(|line| line.strip_prefix("purelb_lbnodeagent_port_filter_dropped_packets_total "));
        let count: u64 = value.context("no such metric")?.parse()?;
        ensure!(count > previous, "{count} packets, after {previous}");
        Ok(count)
    })
    .await
}

/// In mode iptables, kube-proxy opens node ports on all addresses of a node.
#[test]
fn vip_opens_only_service_ports() -> Result<()> {
    let options = LabOptions {
        nodes: 1,
        proxy: ProxyMode::Iptables,
        ..LabOptions::default()
    };
    Lab::run(options, async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        lab.apply(&objects_yaml()).await?;

        let backend = workspace_binary("e2e-backend")?;
        let daemon = [&backend.to_string_lossy(), "host/daemon", "m", "22", "8080"];
        let _daemon = lab.start_process("m", "daemon", daemon, &[])?;
        for (vip, node) in ROUTED_VIPS.into_iter().zip(["10.31.188.1", "fd00:10:31::188:1"]) {
            lab.exec("client", ["ip", "route", "add", vip, "via", node]).await?;
        }

        // The node's own address keeps its ports.
        let scanned_ports = [&[80, 8080], &NODE_PORTS[..]].concat();
        wait_for_open_ports(&lab, &["10.31.188.1"], &NODE_PORTS, &NODE_PORTS).await?;
        wait_for_open_ports(&lab, &LOCAL_VIPS, &scanned_ports, &[80]).await?;
        wait_for_open_ports(&lab, &ROUTED_VIPS, &scanned_ports, &[8080]).await?;
        ensure!(
            !is_udp_answered(&lab, "10.200.0.1:8080".parse()?)?,
            "the port is of TCP"
        );
        for vip in LOCAL_VIPS.into_iter().chain(ROUTED_VIPS) {
            lab.exec("client", ["ping", "-c", "1", "-w", "10", vip]).await?;
        }

        // The node gets replies to connections that it opens from a Service's address.
        let daemon = [&backend.to_string_lossy(), "client/daemon", "client", "8080"];
        let _server = lab.start_process("client", "server", daemon, &[])?;
        let request = [
            "curl",
            "--fail",
            "--max-time",
            "5",
            "--interface",
            LOCAL_VIPS[0],
            "10.31.188.200:8080",
        ];
        wait_until("the client answers", WAIT_TIMEOUT, async || {
            lab.exec("m", request).await
        })
        .await?;

        lab.apply(&external_ip_services()).await?;
        let new_port = r#"{"spec":{"ports":[{"name":"b","port":83,"targetPort":80}]}}"#;
        lab.kubectl(["patch", "service", "local", "-p", new_port]).await?;
        wait_for_open_ports(&lab, &LOCAL_VIPS, &[80, 81, 82, 83], &[80, 81, 82, 83]).await?;

        let open = r#"{"spec":{"openNodePorts":true}}"#;
        merge_patch(&lab, "sg/default", open).await?;
        wait_for_open_ports(&lab, &LOCAL_VIPS, &[22, 30080], &[22, 30080]).await?;

        let drops = wait_for_more_drops(&lab, 0).await?;
        lab.exec("m", ["nft", "flush", "ruleset"]).await?;
        wait_for_open_ports(&lab, &ROUTED_VIPS, &[22, 8080], &[8080]).await?;
        wait_for_more_drops(&lab, drops).await?;

        // An address that the node has for itself is not filtered, even if a Service has it too.
        lab.exec("m", ["ip", "address", "add", ROUTED_VIPS[0], "dev", "lo"])
            .await?;
        wait_for_open_ports(&lab, &ROUTED_VIPS[..1], &[22], &[22]).await?;

        // The only node keeps its addresses for the next agent, and their filter with them.
        product.agents.get("m").context("no agent")?.stop().await?;
        wait_for_open_ports(&lab, &ROUTED_VIPS[1..], &[22, 8080], &[8080]).await?;
        Ok(())
    })
}

/// A daemon of the node has the port of a Service, as sshd beside a Git server.
#[test]
fn daemon_stays_hidden_while_proxy_rules_are_missing() -> Result<()> {
    let options = LabOptions {
        proxy: ProxyMode::Iptables,
        ..LabOptions::one_node()
    };
    Lab::run(options, async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        let web = ServiceManifest::web("web").dual_stack().ports(tcp_and_udp_ports());
        lab.apply(&join_manifests(&[
            &DeploymentManifest::web("default", 1),
            &small_group(),
            &web,
        ]))
        .await?;
        let backend = workspace_binary("e2e-backend")?;
        let _daemon = lab.start_process(
            "m",
            "daemon",
            [&backend.to_string_lossy(), "host/daemon", "m", "80"],
            &[],
        )?;
        wait_for_pod_at(&lab, "client", "10.31.188.1", "host/daemon").await?;
        for vip in LOCAL_VIPS {
            wait_for_pod_at(&lab, "client", vip, "default/web").await?;
        }

        // kube-proxy watches a chain of another table, so it does not notice this.
        lab.exec("m", ["nft", "delete table ip nat; delete table ip6 nat"])
            .await?;
        let check_closed = async || {
            wait_for_open_ports(&lab, &LOCAL_VIPS, &[80], &[]).await?;
            for vip in LOCAL_VIPS {
                ensure!(
                    !is_udp_answered(&lab, SocketAddr::new(vip.parse()?, 80))?,
                    "{vip} answers UDP"
                );
                lab.check_holders(vip, None, &["m"]).await?;
            }
            wait_for_more_drops(&lab, 0).await
        };
        check_closed().await?;

        product.agents.get("m").context("no agent")?.kill().await?;
        lab.exec(
            "m",
            ["nft", "delete table ip purelb-ports; delete table ip6 purelb-ports"],
        )
        .await?;
        lab.start_agent("m").await?;
        check_closed().await?;

        lab.kubectl([
            "label",
            "service/web",
            "service.kubernetes.io/service-proxy-name=another",
        ])
        .await?;
        wait_for_pod_at(&lab, "client", LOCAL_VIPS[0], "host/daemon").await
    })
}

/// Returns the Pod's IPs.
pub(crate) async fn start_ingress_pod(lab: &Lab) -> Result<String> {
    let ingress = "{apiVersion: v1, kind: Pod, metadata: {name: ingress, labels: {app: ingress}}, \
        spec: {containers: [{name: web, image: web}]}}";
    lab.apply(ingress).await?;
    lab.wait_for_ready_pods("default", "app=ingress", 1).await?;
    get_field(lab, "default", "pod/ingress", "{.status.podIPs[*].ip}").await
}

/// Starts the Pod `ingress`. Returns the command that makes its port 80 a host port, by the CNI plugin at this path.
pub(crate) async fn start_pod_for_host_port(lab: &Lab, portmap: &str) -> Result<String> {
    let pod_ips = start_ingress_pod(lab).await?;
    let mappings = ["tcp", "udp"].map(|protocol| json!({"hostPort": 80, "containerPort": 80, "protocol": protocol}));
    let ips: Vec<_> = pod_ips
        .split_whitespace()
        .map(|ip| json!({"address": format!("{ip}/{}", if ip.contains(':') { 128 } else { 32 })}))
        .collect();
    let config = json!({
        "cniVersion": "1.0.0", "name": "pods", "type": "portmap",
        "runtimeConfig": {"portMappings": mappings},
        "prevResult": {"cniVersion": "1.0.0", "ips": ips},
    });

    let variables = "CNI_COMMAND=ADD CNI_CONTAINERID=ingress CNI_NETNS=/run/netns/client CNI_IFNAME=eth0 CNI_PATH=/";
    Ok(format!("echo '{config}' | {variables} {portmap}"))
}

/// Waits until TCP and UDP from a namespace to port 80 of an address reach a Pod whose name has this prefix.
async fn wait_for_pod_at(lab: &Lab, ns: &str, address: &str, pod: &str) -> Result<()> {
    let server = SocketAddr::new(address.parse()?, 80);
    wait_until(&format!("{ns} reaches {pod} at {server}"), WAIT_TIMEOUT, async || {
        let session = lab.in_netns(ns, || HttpSession::open(server, RESPONSE_TIMEOUT))??;
        ensure!(session.pod.starts_with(pod), "TCP reaches {}", session.pod);
        let answer = query_udp(lab, ns, server)?.context("UDP is not answered")?;
        ensure!(answer.contains(pod), "UDP gets {answer}");
        Ok(())
    })
    .await
}

/// Creates a Service with TCP and UDP on port 80 for each policy and for affinity. Returns their addresses.
async fn create_services_on_port_80(lab: &Lab) -> Result<Vec<String>> {
    let mut vips = Vec::new();
    for (number, (field, value)) in (2..).zip([
        ("externalTrafficPolicy", "Cluster"),
        ("externalTrafficPolicy", "Local"),
        ("sessionAffinity", "ClientIP"),
    ]) {
        let addresses = [format!("10.31.200.{number}"), format!("fd00:10:31::c8:{number}")];
        let service = ServiceManifest::web(&format!("web{number}"))
            .addresses(&addresses.join(","))
            .dual_stack()
            .ports(tcp_and_udp_ports());
        lab.apply(&service.field(field, value)).await?;
        vips.extend(addresses);
    }
    Ok(vips)
}

async fn start_pod_for_portmap(lab: &Lab) -> Result<String> {
    start_pod_for_host_port(lab, "/usr/lib/cni/portmap").await
}

/// Starts the Pod `ingress`. Returns the commands with which Docker would publish its port 80.
async fn start_pod_for_docker(lab: &Lab) -> Result<String> {
    let pod_ips = start_ingress_pod(lab).await?;
    let commands = pod_ips.split_whitespace().map(|ip| {
        let program = if ip.contains(':') { "ip6tables" } else { "iptables" };
        format!(
            "{program} -t nat -N DOCKER; \
             for chain in PREROUTING OUTPUT; do {program} -t nat -A $chain -m addrtype --dst-type LOCAL -j DOCKER; done; \
             for protocol in tcp udp; do {program} -t nat -A DOCKER -p $protocol --dport 80 -j DNAT --to {ip}; done"
        )
    });
    Ok(commands.collect::<Vec<_>>().join("; "))
}

/// `start_pod` returns the script that publishes the Pod's port on the node.
fn check_host_port_leaves_services_alone(
    proxy: ProxyMode,
    start_pod: impl AsyncFnOnce(&Lab) -> Result<String> + Send + 'static,
) -> Result<()> {
    let options = LabOptions {
        proxy,
        ..LabOptions::one_node()
    };
    Lab::run(options, async move |lab| {
        lab.install().await?;
        let _product = lab.start_product().await?;
        let web = DeploymentManifest::web("default", 1);
        lab.apply(&join_manifests(&[&web, &small_group()])).await?;

        let vips = create_services_on_port_80(&lab).await?;
        for vip in &vips {
            wait_for_pod_at(&lab, "client", vip, "default/web").await?;
        }
        let list_proxy_chain = ["nft", "list chain ip6 kube-proxy nat-prerouting"];
        let proxy_chain = lab.try_exec("m", list_proxy_chain).await?.stdout;

        let script = start_pod(&lab).await?;
        lab.exec("m", ["sh", "-ec", &script]).await?;
        for ns in ["client", "m"] {
            for vip in &vips {
                wait_for_pod_at(&lab, ns, vip, "default/web").await?;
            }
        }
        for node_address in ["10.31.188.1", "fd00:10:31::188:1"] {
            wait_for_pod_at(&lab, "client", node_address, "default/ingress").await?;
        }

        // kube-proxy has the same rules, and still changes them.
        ensure!(lab.try_exec("m", list_proxy_chain).await?.stdout == proxy_chain);
        let selector = r#"{"spec":{"selector":{"app":"ingress"}}}"#;
        lab.kubectl(["patch", "service", "web3", "-p", selector]).await?;
        wait_for_pod_at(&lab, "client", "10.31.200.3", "default/ingress").await
    })
}

#[test]
fn host_port_leaves_services_alone_with_nftables() -> Result<()> {
    check_host_port_leaves_services_alone(ProxyMode::Nftables, start_pod_for_portmap)
}

#[test]
fn host_port_leaves_services_alone_with_iptables() -> Result<()> {
    check_host_port_leaves_services_alone(ProxyMode::Iptables, start_pod_for_portmap)
}

#[test]
fn docker_port_leaves_services_alone_with_nftables() -> Result<()> {
    check_host_port_leaves_services_alone(ProxyMode::Nftables, start_pod_for_docker)
}
