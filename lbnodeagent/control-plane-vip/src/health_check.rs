//! Checks the `/readyz` endpoint of this node's API server, and the ports given with `--check-port`.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use http::StatusCode;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::connections::list_listeners;
use crate::election::ServerHealth;
use crate::flags::{AddressList, ControlPlaneVipFlags};
use crate::readiness_client::{CertificateFault, ReadinessClient, is_port_closed};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The server counts as unready if a response takes longer than this. The limit is short so that all nodes notice an
/// etcd stall at about the same time.
const SLOW_ANSWER: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// A starting API server responds with 403 until it has loaded its RBAC roles. If that lasts longer than this, the
/// request really is forbidden.
const MAX_STARTUP_TIME: Duration = Duration::from_mins(1);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthReport {
    pub(crate) health: ServerHealth,
    /// The reason for `health`.
    pub(crate) cause: String,
    /// Messages about closed ports and an unusable client certificate. They have already been logged.
    pub(crate) problems: Vec<String>,
}

struct HealthCheck {
    addresses: AddressList,
    check_ports: Vec<u16>,
    client: ReadinessClient,
    forbidden_since: Option<Instant>,
    report_tx: watch::Sender<HealthReport>,
    logged_health: Option<ServerHealth>,
}

/// Starts checking in a background task, and returns a receiver for the results.
pub(crate) fn spawn(flags: &ControlPlaneVipFlags) -> watch::Receiver<HealthReport> {
    let server = SocketAddr::new(loopback_for(flags.addresses.first), flags.port);
    let certificate_and_key = flags.client_cert.clone().zip(flags.client_key.clone());
    let (report_tx, report_rx) = watch::channel(HealthReport::default());
    let check = HealthCheck {
        addresses: flags.addresses.clone(),
        check_ports: flags.check_ports.clone(),
        client: ReadinessClient::new(server, certificate_and_key),
        forbidden_since: None,
        report_tx,
        logged_health: None,
    };
    tokio::spawn(check.run());
    report_rx
}

impl HealthCheck {
    async fn run(mut self) {
        loop {
            let was_connected = self.client.is_connected();
            let report = self.check().await;
            self.publish(report);

            // If the connection has just broken, reconnect immediately to find out whether the server has died.
            if !was_connected || self.client.is_connected() {
                sleep(CHECK_INTERVAL).await;
            }
        }
    }

    async fn check(&mut self) -> HealthReport {
        self.select_server();
        let (mut health, mut cause) = self.check_server().await;
        let mut problems = Vec::from_iter(self.describe_certificate_fault(health));

        let address = self.addresses.first;
        for port in &self.check_ports {
            if !is_port_open(address, *port).await {
                (health, cause) = (ServerHealth::Down, format!("port {port} is closed"));
                problems.push(format!(
                    "port {port} (--check-port) accepts no connections to {address} on this node"
                ));
            }
        }
        HealthReport {
            health,
            cause,
            problems,
        }
    }

    fn select_server(&mut self) {
        // Listing sockets is slow, so skip the search while the server is reachable on loopback.
        let server = self.client.server();
        if server.ip().is_loopback() && self.report_tx.borrow().health != ServerHealth::Down {
            return;
        }
        let listeners = list_listeners(self.addresses.first, server.port()).unwrap_or_default();
        let ip = find_server(&self.addresses, &listeners);
        self.client.set_server(SocketAddr::new(ip, server.port()));
    }

    /// Returns the server's health, and the reason for it.
    async fn check_server(&mut self) -> (ServerHealth, String) {
        let result = {
            let mut answer = std::pin::pin!(timeout(ANSWER_TIMEOUT, self.client.query()));
            if let Ok(result) = timeout(SLOW_ANSWER, &mut answer).await {
                result
            } else {
                self.report_tx
                    .send_modify(|report| report.health = report.health.min(ServerHealth::Unready));
                answer.await
            }
        };

        let is_forbidden = matches!(result, Ok(Ok((StatusCode::FORBIDDEN, _))));
        self.forbidden_since = is_forbidden.then(|| self.forbidden_since.unwrap_or_else(Instant::now));
        let forbidden_for = self.forbidden_since.map(|since| since.elapsed()).unwrap_or_default();

        match result {
            Ok(Ok((status, body))) => (
                health_from_answer(status, &body, forbidden_for, self.client.certificate().is_some()),
                format!("/readyz answers {status}"),
            ),
            Ok(Err(error)) if is_port_closed(&error) => {
                let cause = format!("its port is closed on {}", self.client.server());
                (ServerHealth::Down, cause)
            }
            Ok(Err(error)) => (ServerHealth::Unready, format!("{error:#}")),
            Err(_) => (ServerHealth::Unready, "it does not answer".to_owned()),
        }
    }

    fn describe_certificate_fault(&self, health: ServerHealth) -> Option<String> {
        let forbidden = (health == ServerHealth::Unverified).then_some(&CertificateFault::Forbidden);
        let fault = self.client.fault.as_ref().or(forbidden)?;
        let path = self.client.certificate()?.display();
        Some(format!("the client certificate {path} (--client-cert) {fault}"))
    }

    fn publish(&mut self, report: HealthReport) {
        let last = self.report_tx.borrow().clone();
        if self.logged_health.replace(report.health) != Some(report.health) {
            tracing::info!(health = ?report.health, cause = report.cause, "state of this node's API server");
        }
        for problem in report.problems.iter().filter(|new| !last.problems.contains(new)) {
            tracing::warn!("{problem}");
        }
        if report.problems.is_empty() && !last.problems.is_empty() {
            tracing::info!("the health check's problems have ended");
        }

        if report != last {
            self.report_tx.send_replace(report);
        }
    }
}

fn health_from_answer(status: StatusCode, body: &[u8], forbidden_for: Duration, has_certificate: bool) -> ServerHealth {
    // k3s and RKE2 reject anonymous requests. A rejection at least shows that the server is running.
    let refused = if has_certificate {
        ServerHealth::Unverified
    } else {
        ServerHealth::Ready
    };
    match status {
        StatusCode::OK => ServerHealth::Ready,
        StatusCode::UNAUTHORIZED => refused,
        StatusCode::FORBIDDEN if forbidden_for > MAX_STARTUP_TIME => refused,
        _ if String::from_utf8_lossy(body).contains("[-]shutdown") => ServerHealth::Down,
        _ => ServerHealth::Unready,
    }
}

/// Returns the IP at which to check the API server. That is loopback, unless a proxy listens on the VIP with the same
/// port and the server is bound to another address.
fn find_server(addresses: &AddressList, listeners: &[IpAddr]) -> IpAddr {
    let has_proxy = listeners.contains(&addresses.first);
    let is_other = |ip: &&IpAddr| !ip.is_unspecified() && !addresses.all.contains(ip);
    let server = listeners.iter().find(is_other).filter(|_| has_proxy);
    server.copied().unwrap_or(loopback_for(addresses.first))
}

/// Whether a local program accepts connections to `address` on `port`. This looks for a listening socket first. Test
/// connections would flood a TLS server's log, and can't reach a socket that is bound to the VIP while another node
/// holds it.
async fn is_port_open(address: IpAddr, port: u16) -> bool {
    let listeners = list_listeners(address, port).unwrap_or_default();
    if !listeners.is_empty() {
        return listeners.iter().any(|ip| ip.is_unspecified() || *ip == address);
    }

    // Fall back to connecting, because a `hostPort` has no socket, and a kernel without `tcp_diag` can't list any.
    let connection = TcpStream::connect((loopback_for(address), port));
    matches!(timeout(SLOW_ANSWER, connection).await, Ok(Ok(stream)) if !is_self_connected(&stream))
}

/// Detects a TCP self-connection. Connecting to a closed local port in the ephemeral range succeeds if the kernel
/// happens to pick the same port as the source.
fn is_self_connected(stream: &TcpStream) -> bool {
    stream.local_addr().ok() == stream.peer_addr().ok()
}

const fn loopback_for(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
        IpAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_map_to_health() {
        for (status, body, health) in [
            (200, "ok", ServerHealth::Ready),
            (403, "Forbidden", ServerHealth::Unready),
            (429, "Too many requests", ServerHealth::Unready),
            (500, "[-]etcd failed\n[+]shutdown ok\n", ServerHealth::Unready),
            (500, "[+]etcd ok\n[-]shutdown failed\n", ServerHealth::Down),
            (503, "", ServerHealth::Unready),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            for has_certificate in [false, true] {
                let found = health_from_answer(status, body.as_bytes(), Duration::ZERO, has_certificate);
                assert_eq!(found, health, "{status} {body}");
            }
        }
    }

    #[test]
    fn refusal_is_ready_only_without_certificate() {
        for status in [StatusCode::UNAUTHORIZED, StatusCode::FORBIDDEN] {
            let health = |has_certificate| health_from_answer(status, b"", 2 * MAX_STARTUP_TIME, has_certificate);
            assert_eq!(health(false), ServerHealth::Ready);
            assert_eq!(health(true), ServerHealth::Unverified);
        }
    }

    #[test]
    fn server_is_on_loopback_unless_proxy_has_its_port() {
        let parse = |list: &str| -> Vec<IpAddr> { list.split_whitespace().map(|ip| ip.parse().unwrap()).collect() };
        let all = parse("10.0.0.5 fd00::a");
        let addresses = AddressList { first: all[0], all };
        for (listeners, server) in [
            ("", "127.0.0.1"),
            ("::", "127.0.0.1"),
            ("10.0.0.1", "127.0.0.1"),
            ("10.0.0.5", "127.0.0.1"),
            ("10.0.0.5 fd00::a 10.0.0.1", "10.0.0.1"),
        ] {
            assert_eq!(find_server(&addresses, &parse(listeners)).to_string(), server);
        }
    }
}
