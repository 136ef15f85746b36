//! The set-up of the tests that compare forwarding with plain layer 2: Services whose addresses are all on w11.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{GroupManifest, HttpSession, Lab, ServiceManifest, wait_until};
use serde_json::{Value, json};

use crate::fixtures::{KubectlQuery, LONG_TIMEOUT};

/// Connections that are opened at once.
pub(crate) const BURST_SIZE: usize = 30;
/// Long enough for a repeated SYN on a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A cluster with a group `default` that prefers w11.
pub(crate) struct DsrFixture<'a> {
    pub(crate) lab: &'a Lab,
    /// The namespace of the clients.
    pub(crate) client_ns: &'a str,
}

impl DsrFixture<'_> {
    /// Creates the group with pools of a /24 and a /120, or sets its `directServerReturn`.
    pub(crate) async fn apply_group(&self, prefixes: [&str; 2], setting: Option<bool>) -> Result<()> {
        let [v4, v6] = prefixes.map(|prefix| json!({"pool": format!("{prefix}20-{prefix}199")}));
        let w11 = json!({"matchLabels": {"kubernetes.io/hostname": self.lab.node("w11")?.name}});
        let mut group = GroupManifest::new("default", json!({"local": {"v4pool": v4, "v6pool": v6}}))
            .field("preferredNodes", json!([{"weight": 1, "preference": w11}]));
        if let Some(setting) = setting {
            group = group.field("directServerReturn", setting);
        }
        self.lab.apply(&group).await.map(drop)
    }

    /// Starts a Pod with the label `app` on a node, and waits until it is ready.
    pub(crate) async fn start_pod(&self, name: &str, app: &str, node: &str) -> Result<()> {
        let metadata = json!({"name": name, "labels": {"app": app, "name": name}});
        let spec = json!({"nodeName": self.lab.node(node)?.name, "containers": [{"name": "web", "image": "web"}]});
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
        self.lab.apply(&pod).await?;
        self.lab
            .wait_for_ready_pods("default", &format!("name={name}"), 1)
            .await
            .map(drop)
    }

    /// Creates a Service of the Pods `web` on port 80, with `extra` merged into its spec. Returns when w11 has its
    /// address.
    pub(crate) async fn create_service(&self, name: &str, ip: &str, extra: Value) -> Result<SocketAddr> {
        let address: IpAddr = ip.parse()?;
        let service = ServiceManifest::web(name)
            .addresses(ip)
            .family_of(ip)
            .ports(json!([{"name": "tcp", "port": 80}]));
        self.lab.apply(&service.fields(extra)).await?;
        self.lab.wait_for_holders(ip, None, &["w11"], LONG_TIMEOUT).await?;
        Ok((address, 80).into())
    }

    /// Runs a shell script on each node.
    pub(super) async fn run_on_nodes(&self, script: &str) -> Result<()> {
        for node in self.lab.nodes() {
            self.lab.exec(&node.ns, ["sh", "-ec", script]).await?;
        }
        Ok(())
    }

    /// Waits until the LBNode of w11 has this state of forwarding.
    pub(crate) async fn wait_for_state(&self, reason: &str) -> Result<()> {
        let status = KubectlQuery::lbnode(self.lab, "w11", "{.status.forwarding}")?;
        let expected = format!(r#""reason":"{reason}""#);
        status.wait_for_text(&expected, LONG_TIMEOUT).await
    }

    /// Opens connections all at once. Fails unless each gets a response.
    pub(crate) fn open_burst(&self, server: SocketAddr) -> Result<Vec<HttpSession>> {
        let open = || {
            std::thread::scope(|scope| {
                let threads: Vec<_> = (0..BURST_SIZE)
                    .map(|_| scope.spawn(|| HttpSession::open(server, RESPONSE_TIMEOUT)))
                    .collect();
                threads
                    .into_iter()
                    .map(|thread| Ok(thread.join().ok().context("a client panicked")??))
                    .collect::<Result<_>>()
            })
        };
        let sessions = tokio::task::block_in_place(|| self.lab.in_netns(self.client_ns, open))?;
        sessions.with_context(|| format!("connections to {server}"))
    }

    /// Waits until new connections reach exactly these Pods, and returns them.
    pub(crate) async fn wait_for_pods(&self, server: SocketAddr, pods: &[&str]) -> Result<Vec<HttpSession>> {
        let sessions = wait_until(&format!("{server} reaches {pods:?}"), LONG_TIMEOUT, async || {
            let sessions = self.open_burst(server)?;
            let mut shares = BTreeMap::<&str, usize>::new();
            for session in &sessions {
                *shares.entry(session.pod.trim_start_matches("default/")).or_default() += 1;
            }
            ensure!(shares.keys().eq(pods), "{shares:?}");
            Ok(sessions)
        })
        .await?;
        self.lab.wait_for_proxies(server.ip()).await?;
        Ok(sessions)
    }

    /// Opens connections until exactly these Pods have answered, and returns how many SYNs for the VIP have arrived at
    /// `node`. The agents' probes don't count.
    pub(super) async fn count_syns_at(&self, node: &str, server: SocketAddr, pods: &[&str]) -> Result<u64> {
        let rule = format!(
            "ip saddr != 192.0.0.8 ip daddr {} tcp flags syn counter name syns",
            server.ip()
        );
        let table = format!(
            "table ip arrivals; delete table ip arrivals; table ip arrivals {{ counter syns {{}}; \
             chain count {{ type filter hook prerouting priority -500; iifname eth0 {rule}; }}; }}"
        );
        self.lab.exec(node, ["nft", &table]).await?;
        self.wait_for_pods(server, pods).await?;

        let list = ["nft", "--json", "list counter ip arrivals syns"];
        let counter: Value = serde_json::from_str(&self.lab.exec(node, list).await?)?;
        let packets = counter.pointer("/nftables/1/counter/packets");
        packets.and_then(Value::as_u64).context("no counter")
    }

    /// Waits until the owner forwards some new connections to `node`, or none.
    pub(super) async fn wait_for_dsr(
        &self,
        server: SocketAddr,
        pods: &[&str],
        node: &str,
        is_expected: bool,
    ) -> Result<()> {
        let description = format!("forwarding of {server} to {node} is {is_expected}");
        wait_until(&description, LONG_TIMEOUT, async || {
            let syns = self.count_syns_at(node, server, pods).await?;
            ensure!((syns > 0) == is_expected, "{syns} SYNs have arrived");
            Ok(())
        })
        .await
    }

    /// Opens UDP sessions.
    pub(crate) fn open_udp_sockets(&self, server: SocketAddr) -> Result<Vec<UdpSocket>> {
        let open = || -> Result<UdpSocket> {
            let socket = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
            socket.connect(server)?;
            socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
            Ok(socket)
        };
        self.lab
            .in_netns(self.client_ns, || (0..BURST_SIZE).map(|_| open()).collect())?
    }
}

/// The ports of a Service for TCP and UDP.
pub(crate) fn tcp_and_udp_ports() -> Value {
    json!([{"name": "tcp", "port": 80}, {"name": "udp", "port": 80, "protocol": "UDP"}])
}

fn query_pod(socket: &UdpSocket) -> Result<String> {
    socket.send(b"x")?;
    let mut response = [0; 512];
    e2e::retry_interrupted(|| socket.recv(&mut response)).context("a datagram is not answered")?;
    Ok(String::from_utf8_lossy(&response)
        .split(' ')
        .nth(1)
        .context("no Pod")?
        .to_owned())
}

/// The Pod that replies to each UDP session. No datagram is repeated.
pub(crate) fn answering_pods(sockets: &[UdpSocket]) -> Result<Vec<String>> {
    tokio::task::block_in_place(|| sockets.iter().map(query_pod).collect())
}

/// Sends a request over each connection.
pub(crate) fn check_alive(sessions: &mut [HttpSession], when: &str) -> Result<()> {
    let request_all = || sessions.iter_mut().try_for_each(HttpSession::round_trip);
    tokio::task::block_in_place(request_all).with_context(|| format!("an open connection broke: {when}"))
}
