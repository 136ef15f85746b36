//! A Service's address opens the Service's ports, and no other port of the node.

use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, Options, ProxyMode, own_binaries, scene, wait_until};

const SOON: Duration = Duration::from_secs(30);
/// Time for which the client waits for an answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

const LOCAL: [&str; 2] = ["10.31.200.1", "fd00:10:31::c8:1"];
const ROUTED: [&str; 2] = ["10.200.0.1", "fd00:200::1"];

/// Ports of the node: a daemon, the gossip, kube-proxy's health, and a node port.
const NODE_PORTS: [u16; 4] = [22, 7934, 10256, 30080];

/// kube-proxy ignores the Service `direct`. Its packets reach the node's sockets, as with IPVS or a transparent proxy.
const OBJECTS: &str = "
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: default, namespace: purelb}
spec:
  local:
    v4pool: {pool: 10.31.200.1-10.31.200.9, subnet: 10.31.0.0/16}
    v6pool: {pool: 'fd00:10:31::c8:1-fd00:10:31::c8:9', subnet: 'fd00:10:31::/64'}
---
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: routed, namespace: purelb}
spec:
  remote:
    v4pool: {pool: 10.200.0.1-10.200.0.9, subnet: 10.200.0.0/24}
    v6pool: {pool: 'fd00:200::1-fd00:200::9', subnet: 'fd00:200::/64'}
---
apiVersion: v1
kind: Service
metadata: {name: local}
spec: {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, selector: {app: web}, ports: [{name: a, port: 80, nodePort: 30080}]}
---
apiVersion: v1
kind: Service
metadata:
  name: direct
  annotations: {purelb.io/service-group: routed}
  labels: {service.kubernetes.io/service-proxy-name: another}
spec: {type: LoadBalancer, ipFamilyPolicy: RequireDualStack, ports: [{port: 8080}]}
";

/// Services of two types that name the local addresses in `externalIPs`.
const EXTERNAL: &str = "
apiVersion: v1
kind: Service
metadata: {name: inner}
spec:
  ipFamilyPolicy: RequireDualStack
  externalIPs: [10.31.200.1, 'fd00:10:31::c8:1']
  selector: {app: web}
  ports: [{port: 81, targetPort: 80}]
---
apiVersion: v1
kind: Service
metadata: {name: foreign}
spec:
  type: LoadBalancer
  loadBalancerClass: example.com/another
  ipFamilyPolicy: RequireDualStack
  externalIPs: [10.31.200.1, 'fd00:10:31::c8:1']
  selector: {app: web}
  ports: [{port: 82, targetPort: 80}]
";

/// Waits until the client can connect to exactly the `open` ones of these TCP ports, on each address.
pub(crate) async fn expect_open(lab: &Lab, addresses: &[&str], ports: &[u16], open: &[u16]) -> Result<()> {
    for address in addresses {
        let ip: IpAddr = address.parse()?;
        let is_open = |port: u16| TcpStream::connect_timeout(&SocketAddr::new(ip, port), ANSWER_TIMEOUT).is_ok();
        let scan = || {
            std::thread::scope(|scope| {
                let probes: Vec<_> = ports
                    .iter()
                    .map(|port| scope.spawn(move || is_open(*port).then_some(*port)))
                    .collect();
                let found = probes.into_iter().filter_map(|probe| probe.join().ok().flatten());
                found.collect::<Vec<u16>>()
            })
        };
        wait_until(&format!("{ip} opens {open:?} of {ports:?}"), SOON, async || {
            let found = lab.in_network("client", scan)?;
            ensure!(found == open, "open are {found:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

fn is_udp_answered(lab: &Lab, to: SocketAddr) -> Result<bool> {
    lab.in_network("client", || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
        socket.send_to(b"x", to)?;
        Ok(socket.recv(&mut [0; 512]).is_ok())
    })?
}

/// In mode iptables, kube-proxy opens node ports on all addresses of a node.
#[test]
fn address_opens_only_the_ports_of_its_services() -> Result<()> {
    let options = Options {
        nodes: 1,
        proxy: ProxyMode::Iptables,
        ..Options::default()
    };
    Lab::run(options, async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        lab.apply(&format!("{}---{OBJECTS}", scene::web("default", 1))).await?;
        let backend = own_binaries()?.join("e2e-backend");
        let daemon = [&backend.to_string_lossy(), "host/daemon", "m", "22", "8080"];
        let _daemon = lab.start_process("m", "daemon", daemon, &[])?;
        for (vip, node) in ROUTED.into_iter().zip(["10.31.188.1", "fd00:10:31::188:1"]) {
            lab.exec("client", ["ip", "route", "add", vip, "via", node]).await?;
        }

        // The node's own address keeps its ports.
        let all = [&[80, 8080], &NODE_PORTS[..]].concat();
        expect_open(&lab, &["10.31.188.1"], &NODE_PORTS, &NODE_PORTS).await?;
        expect_open(&lab, &LOCAL, &all, &[80]).await?;
        expect_open(&lab, &ROUTED, &all, &[8080]).await?;
        ensure!(
            !is_udp_answered(&lab, "10.200.0.1:8080".parse()?)?,
            "the port is of TCP"
        );
        for vip in LOCAL.into_iter().chain(ROUTED) {
            lab.exec("client", ["ping", "-c", "1", "-w", "10", vip]).await?;
        }

        // The node gets answers to connections that it opens from a Service's address.
        let daemon = [&backend.to_string_lossy(), "client/daemon", "client", "8080"];
        let _server = lab.start_process("client", "server", daemon, &[])?;
        let request = [
            "curl",
            "--fail",
            "--max-time",
            "5",
            "--interface",
            LOCAL[0],
            "10.31.188.200:8080",
        ];
        wait_until("the client answers", SOON, async || lab.exec("m", request).await).await?;

        lab.apply(EXTERNAL).await?;
        let new_port = r#"{"spec":{"ports":[{"name":"b","port":83,"targetPort":80}]}}"#;
        lab.kubectl(["patch", "service", "local", "-p", new_port]).await?;
        expect_open(&lab, &LOCAL, &[80, 81, 82, 83], &[80, 81, 82, 83]).await?;

        let open = r#"{"spec":{"openNodePorts":true}}"#;
        lab.kubectl(["patch", "sg", "default", "-n", "purelb", "--type=merge", "-p", open])
            .await?;
        expect_open(&lab, &LOCAL, &[22, 30080], &[22, 30080]).await?;

        lab.exec("m", ["nft", "flush", "ruleset"]).await?;
        expect_open(&lab, &ROUTED, &[22, 8080], &[8080]).await?;

        // An address that the node has for itself is not filtered, even if a Service has it too.
        lab.exec("m", ["ip", "address", "add", ROUTED[0], "dev", "lo"]).await?;
        expect_open(&lab, &ROUTED[..1], &[22], &[22]).await?;

        // The only node keeps its addresses for the next agent, and their filter with them.
        product.agents.get("m").context("no agent")?.stop().await?;
        expect_open(&lab, &ROUTED[1..], &[22, 8080], &[8080]).await?;
        Ok(())
    })
}
