//! The clients. They record what happens to new connections, open connections and UDP sessions, and judge nothing.

use std::fmt::{self, Display, Formatter};
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use e2e::Lab;
use e2e::net::{CLIENT_IPV4, CLIENT_IPV6, OUTSIDE_IPV4, OUTSIDE_IPV6};
use futures::future::join_all;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream, UdpSocket};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::services::{Pool, ServiceOption, Side, TestService};

/// The stranger is a second address of the host `outside`.
pub(super) const STRANGER_IPS: [&str; 2] = ["172.31.0.3", "fd00:172:31::3"];
/// A daemon, a host port and another Service's node port.
pub(super) const NODE_PORTS: [u16; 3] = [22, 8443, 30080];
pub(super) const DATAGRAM_INTERVAL: Duration = Duration::from_millis(500);

/// Leaves time for one retransmitted SYN.
const PATIENCE: Duration = Duration::from_millis(2500);
/// A connection that takes this long has needed a retransmission.
const LATE: Duration = Duration::from_secs(1);
const REQUEST_INTERVAL: Duration = Duration::from_secs(2);
/// An open connection is broken if a response takes this long. TCP retransmits after 6 and 13 s.
const STALL_LIMIT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Client {
    /// On the VIP's LAN or VLAN.
    OnLink,
    /// Behind the router.
    Outside,
    /// Behind the router, and in no source range or network policy.
    Stranger,
}

impl Client {
    /// The IPv4 and the IPv6 ranges of the admitted clients.
    pub(super) fn admitted_ranges() -> [Vec<String>; 2] {
        let vlans = [
            (Pool::Vlan, Side::Ours),
            (Pool::VlanWithoutGateway, Side::Ours),
            (Pool::Vlan, Side::Twin),
        ];
        let on_link = vlans.into_iter().chain([(Pool::Lan, Side::Ours)]);
        let sources: Vec<_> = (on_link.map(|(pool, side)| Self::OnLink.sources(pool, side)))
            .chain([Self::Outside.sources(Pool::Lan, Side::Ours)])
            .collect();
        [0, 1].map(|family| {
            sources
                .iter()
                .map(|ips| ipnet::IpNet::from(ips[family]).to_string())
                .collect()
        })
    }

    fn sources(self, pool: Pool, side: Side) -> [IpAddr; 2] {
        match self {
            Self::OnLink if pool.is_on_vlan() => pool.addresses(side, 200),
            Self::OnLink => [CLIENT_IPV4.into(), CLIENT_IPV6.into()],
            Self::Outside => [OUTSIDE_IPV4.into(), OUTSIDE_IPV6.into()],
            Self::Stranger => STRANGER_IPS.map(|ip| ip.parse().expect("a valid address")),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Port {
    Tcp,
    Udp,
    /// A TCP port of the node. The twin's address is on no interface, so it has no such port.
    OfNode(u16),
}

/// One way to reach a Service or its twin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Path {
    pub(super) service: TestService,
    pub(super) client: Client,
    /// 0 for IPv4, and 1 for IPv6.
    family: usize,
    pub(super) port: Port,
}

impl Path {
    /// The paths to a Service. `is_restricted` adds the stranger, who otherwise tries only a port of the node.
    pub(super) fn all_to(service: TestService, is_restricted: bool) -> Vec<Self> {
        let mut paths = Vec::new();
        for family in [0, 1] {
            let mut add = |client, port| {
                paths.push(Self {
                    service,
                    client,
                    family,
                    port,
                });
            };
            for client in [Client::OnLink, Client::Outside]
                .into_iter()
                .chain(is_restricted.then_some(Client::Stranger))
            {
                add(client, Port::Tcp);
                if service.has(ServiceOption::Udp) {
                    add(client, Port::Udp);
                }
            }
            add(
                Client::Stranger,
                Port::OfNode(NODE_PORTS[(usize::from(service.number) + family) % NODE_PORTS.len()]),
            );
        }
        paths
    }

    pub(super) const fn is_ipv4(&self) -> bool {
        self.family == 0
    }

    pub(super) fn client_ip(&self) -> IpAddr {
        self.endpoints(Side::Ours).0.ip()
    }

    fn endpoints(&self, side: Side) -> (SocketAddr, SocketAddr) {
        let port = match self.port {
            Port::Tcp | Port::Udp => self.service.port(),
            Port::OfNode(port) => port,
        };
        let source = self.client.sources(self.service.pool, side)[self.family];
        (
            (source, 0).into(),
            (self.service.addresses(side)[self.family], port).into(),
        )
    }
}

impl Display for Path {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let protocol = if self.port == Port::Udp { "UDP" } else { "TCP" };
        write!(f, "{:?} to {} {protocol}", self.client, self.endpoints(Side::Ours).1)
    }
}

/// The result of a new connection or a single datagram.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Served(Reply),
    /// Served, but only after a retransmission.
    Late(Reply),
    Refused,
    Unanswered,
}

impl Outcome {
    pub(super) const fn reply(&self) -> Option<&Reply> {
        match self {
            Self::Served(reply) | Self::Late(reply) => Some(reply),
            Self::Refused | Self::Unanswered => None,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) pod: String,
    /// The source IP that the Pod saw. If kube-proxy has replaced the client's, this is an IP of its node.
    pub(super) source: Option<IpAddr>,
}

impl Reply {
    fn new(pod: &str, client: &str) -> Self {
        Self {
            pod: pod.trim_start_matches("default/").to_owned(),
            source: client.parse().ok().map(|client: SocketAddr| client.ip()),
        }
    }
}

/// Attempts that were made at the same time.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    pub(super) ours: Outcome,
    pub(super) twin: Outcome,
}

/// A connection that sends requests until the step ends.
pub(super) struct OpenConnection {
    pub(super) path: Path,
    pub(super) first_reply: Reply,
    /// Ends with an error if the connection breaks.
    pub(super) task: JoinHandle<io::Result<()>>,
}

/// Runtimes whose threads are in the clients' network namespaces.
#[derive(Clone)]
pub(super) struct Clients(Arc<ClientRuntimes>);

struct ClientRuntimes(Vec<Runtime>);

impl Drop for ClientRuntimes {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Runtime::shutdown_background);
    }
}

impl Clients {
    pub(super) fn start(lab: &Lab) -> Result<Self> {
        let mut runtimes = ClientRuntimes(Vec::new());
        for host in ["client", "outside"] {
            let build = || Builder::new_multi_thread().worker_threads(1).enable_all().build();
            runtimes.0.push(lab.in_netns(host, build)??);
        }
        Ok(Self(Arc::new(runtimes)))
    }

    fn spawn<T: Send + 'static>(&self, path: Path, task: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
        self.0.0[usize::from(path.client != Client::OnLink)].spawn(task)
    }

    /// Makes `count` attempts on one side of a path, `pause` apart. They start without being polled.
    pub(super) fn sample(
        &self,
        (path, side): (Path, Side),
        count: u32,
        pause: Duration,
    ) -> impl Future<Output = Vec<Outcome>> + use<> {
        let task = self.spawn(path, async move {
            let attempts = (0..count).map(async |index| {
                sleep(pause * index).await;
                try_path(path, side).await
            });
            join_all(attempts).await
        });
        async { task.await.expect("clients don't panic") }
    }

    /// Like [`Self::sample`], on both sides at once.
    pub(super) fn compare(
        &self,
        path: Path,
        count: u32,
        pause: Duration,
    ) -> impl Future<Output = Vec<Attempt>> + use<> {
        let [ours, twin] = [Side::Ours, Side::Twin].map(|side| self.sample((path, side), count, pause));
        async {
            let outcomes = ours.await.into_iter().zip(twin.await);
            outcomes.map(|(ours, twin)| Attempt { ours, twin }).collect()
        }
    }

    /// Returns `None` if the Service doesn't serve the path now.
    pub(super) async fn open_connection(&self, path: Path, done: watch::Receiver<bool>) -> Option<OpenConnection> {
        let (source, server) = path.endpoints(Side::Ours);
        let open = self.spawn(path, async move { timeout(LATE, connect(source, server)).await });
        let (mut stream, first_reply) = open.await.ok()?.ok()?.ok()?;

        let task = self.spawn(path, async move {
            loop {
                let is_last = *done.borrow();
                timeout(STALL_LIMIT, request(&mut stream)).await??;
                if is_last {
                    return Ok(());
                }
                let _ = timeout(REQUEST_INTERVAL, done.clone().wait_for(|done| *done)).await;
            }
        });
        Some(OpenConnection {
            path,
            first_reply,
            task,
        })
    }

    /// Sends datagrams from one port until the step ends.
    pub(super) fn start_udp_session(
        &self,
        (path, side): (Path, Side),
        done: watch::Receiver<bool>,
    ) -> JoinHandle<io::Result<UdpSession>> {
        self.spawn(path, async move {
            let (source, server) = path.endpoints(side);
            let socket = UdpSocket::bind(source).await?;
            socket.connect(server).await?;

            let mut pods = Vec::new();
            while !*done.borrow() {
                pods.push(send_datagram(&socket).await);
            }
            Ok(UdpSession { socket, pods })
        })
    }
}

pub(super) struct UdpSession {
    socket: UdpSocket,
    /// The Pod that answered each datagram.
    pub(super) pods: Vec<Option<String>>,
}

impl UdpSession {
    /// Sends up to `count` more datagrams, and returns the first Pod that answers.
    pub(super) async fn resume(&self, count: usize) -> Option<String> {
        for _ in 0..count {
            if let Some(pod) = send_datagram(&self.socket).await {
                return Some(pod);
            }
        }
        None
    }
}

/// Returns the Pod that answered, once the next datagram is due.
async fn send_datagram(socket: &UdpSocket) -> Option<String> {
    let next = Instant::now() + DATAGRAM_INTERVAL;
    let reply = timeout_at(next, echo(socket)).await;
    tokio::time::sleep_until(next).await;
    Some(reply.ok()?.ok()?.pod)
}

async fn try_path(path: Path, side: Side) -> Outcome {
    let (source, server) = path.endpoints(side);
    let attempt = async {
        match path.port {
            Port::OfNode(_) if side == Side::Twin => Err(ErrorKind::TimedOut.into()),
            Port::Tcp | Port::OfNode(_) => Ok(connect(source, server).await?.1),
            Port::Udp => {
                let socket = UdpSocket::bind(source).await?;
                socket.connect(server).await?;
                echo(&socket).await
            }
        }
    };

    let started = Instant::now();
    match timeout(PATIENCE, attempt).await {
        Ok(Ok(reply)) if started.elapsed() < LATE => Outcome::Served(reply),
        Ok(Ok(reply)) => Outcome::Late(reply),
        Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused => Outcome::Refused,
        _ => Outcome::Unanswered,
    }
}

async fn connect(source: SocketAddr, server: SocketAddr) -> io::Result<(TcpStream, Reply)> {
    let socket = if server.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.bind(source)?;
    let mut stream = socket.connect(server).await?;
    let reply = request(&mut stream).await?;
    Ok((stream, reply))
}

async fn request(stream: &mut TcpStream) -> io::Result<Reply> {
    stream.write_all(b"HEAD / HTTP/1.1\r\nHost: web\r\n\r\n").await?;
    let mut response = Vec::with_capacity(512);
    while !response.ends_with(b"\r\n\r\n") {
        if stream.read_buf(&mut response).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }

    let response = String::from_utf8_lossy(&response);
    let header = |name| {
        response
            .lines()
            .find_map(|line| line.strip_prefix(name))
            .unwrap_or_default()
    };
    Ok(Reply::new(header("x-pod: "), header("x-client: ")))
}

async fn echo(socket: &UdpSocket) -> io::Result<Reply> {
    socket.send(b"echo").await?;
    let mut buffer = [0; 256];
    let length = socket.recv(&mut buffer).await?;

    let text = String::from_utf8_lossy(&buffer[..length]);
    let mut words = text.split(' ');
    let client = words.next().unwrap_or_default();
    Ok(Reply::new(words.next().unwrap_or_default(), client))
}
