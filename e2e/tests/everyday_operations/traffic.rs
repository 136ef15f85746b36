//! Clients that open new connections and record which Pods respond.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use e2e::{HttpSession, Lab, retry_interrupted};
use futures::future::try_join_all;

use super::services::{TestService, Traffic};

/// Enough to miss a fault on one of three paths only once in 3,000 samples.
const CONNECTIONS_PER_SAMPLE: usize = 20;
/// Shorter than TCP's first retransmission, which could hide a broken path. A sample that fails is repeated.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(900);

/// The Pods that responded to a series of new connections. The series ends at the first failure.
#[derive(Debug, Default)]
pub(super) struct TrafficSample {
    pub(super) tcp_pods: BTreeSet<String>,
    pub(super) udp_pods: BTreeSet<String>,
    pub(super) failure: Option<String>,
}

impl TrafficSample {
    pub(super) fn pods(&self) -> impl Iterator<Item = &String> {
        self.tcp_pods.union(&self.udp_pods)
    }

    pub(super) const fn responds(&self) -> bool {
        self.failure.is_none()
    }

    fn collect(&mut self, server: SocketAddr, uses_udp: bool) -> Result<()> {
        for _ in 0..CONNECTIONS_PER_SAMPLE {
            self.tcp_pods
                .insert(HttpSession::open(server, RESPONSE_TIMEOUT).context("TCP")?.pod);
            if uses_udp {
                self.udp_pods.insert(query_by_udp(server).context("UDP")?);
            }
        }
        Ok(())
    }
}

pub(super) async fn sample_vip(lab: &Lab, service: TestService, uses_udp: bool) -> Result<TrafficSample> {
    run_client(lab, service.client(), move || {
        let mut sample = TrafficSample::default();
        let result = sample.collect(
            (service.vip(), 80).into(),
            uses_udp && service.traffic == Traffic::TcpAndUdp,
        );
        sample.failure = result.err().map(|error| format!("{error:#}"));
        sample
    })
    .await
}

/// Whether kube-proxy alone serves a Service on any node.
pub(super) async fn node_port_responds(lab: &Lab, service: TestService) -> Result<bool> {
    let attempts = lab.nodes().iter().map(|node| {
        let ip: IpAddr = if service.vip().is_ipv4() {
            node.ipv4.into()
        } else {
            node.ipv6.into()
        };
        let server = (ip, service.node_port()).into();
        run_client(lab, "client", move || {
            HttpSession::open(server, RESPONSE_TIMEOUT).is_ok()
        })
    });
    Ok(try_join_all(attempts).await?.contains(&true))
}

async fn run_client<T: Send + 'static>(
    lab: &Lab,
    host: &'static str,
    client: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    let lab = lab.clone();
    tokio::task::spawn_blocking(move || lab.in_netns(host, client)).await?
}

fn query_by_udp(server: SocketAddr) -> Result<String> {
    // A random source port would sometimes continue an earlier flow, which may stay with its Pod.
    static FLOW_COUNT: AtomicU16 = AtomicU16::new(0);
    let port = FLOW_COUNT.fetch_add(1, Ordering::Relaxed) | 0x8000;

    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?;
    socket.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    socket.connect(server)?;
    socket.send(b"echo")?;

    let mut buffer = [0; 512];
    retry_interrupted(|| socket.recv(&mut buffer))?;
    let response = String::from_utf8_lossy(&buffer);
    Ok(response.split(' ').nth(1).context("no Pod name")?.to_owned())
}
