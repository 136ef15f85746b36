//! Program in a Pod of the lab: a web server that returns the client's address, and an echo for datagrams.
//!
//! `e2e-backend NAMESPACE/POD NODE PORT…` responds on every port, by IPv4 and IPv6, or only at `IP:PORT`:
//! - HTTP/1.1 with keep-alive: the body is the client's `address:port` and a newline; the headers `x-client`, `x-pod`,
//!   `x-node` name the client, the Pod and its node; the path `/headers` responds with the request's headers instead,
//!   `/megabytes/N` with so many of the letter `x`, 64 at most, `/length` with the length of the request's body;
//! - UDP: `CLIENT POD NODE`, a space and the datagram itself.

use std::convert::Infallible;
use std::net::{Ipv6Addr, SocketAddr};

use anyhow::{Context, Result};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper::{Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, UdpSocket};

const MAX_RESPONSE_MEGABYTES: usize = 64;

#[derive(Clone)]
struct PodIdentity {
    pod: String,
    node: String,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let mut next = || arguments.next().context("usage: e2e-backend NAMESPACE/POD NODE PORT…");
    let identity = PodIdentity {
        pod: next()?,
        node: next()?,
    };

    let mut servers = tokio::task::JoinSet::new();
    for port in arguments {
        let address: SocketAddr = match port.parse() {
            Ok(number) => SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), number),
            Err(_) => port.parse().with_context(|| format!("the port {port:?}"))?,
        };
        let listener = TcpListener::bind(address).await?;
        let udp_socket = UdpSocket::bind(address).await?;
        e2e::enlarge_receive_buffer(&udp_socket);
        servers.spawn(serve_http(listener, identity.clone()));
        servers.spawn(serve_udp(udp_socket, identity.clone()));
    }

    // A server ends only with an error.
    servers.join_next().await.context("no port to serve")??
}

async fn serve_http(listener: TcpListener, identity: PodIdentity) -> Result<()> {
    loop {
        let (stream, client) = listener.accept().await?;
        let client = unmap_address(client);
        let identity = identity.clone();
        tokio::spawn(async move {
            let identity = &identity;
            let service =
                service_fn(
                    |request| async move { Ok::<_, Infallible>(handle_request(request, client, identity).await) },
                );
            // Ignore clients that disconnect.
            let _ = hyper::server::conn::http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service)
                .await;
        });
    }
}

async fn handle_request(
    request: Request<Incoming>,
    client: SocketAddr,
    identity: &PodIdentity,
) -> Response<Full<Bytes>> {
    let body = if request.uri().path() == "/headers" {
        let lines = request
            .headers()
            .iter()
            .map(|(name, value)| format!("{name}: {}\n", value.to_str().unwrap_or("?")));
        lines.collect()
    } else if let Some(count) = request.uri().path().strip_prefix("/megabytes/") {
        let count = count.parse().unwrap_or_default();
        "x".repeat(usize::min(count, MAX_RESPONSE_MEGABYTES) << 20)
    } else if request.uri().path() == "/length" {
        let body = request.into_body().collect().await;
        body.map_or_else(|error| error.to_string(), |body| body.to_bytes().len().to_string())
    } else {
        format!("{client}\n")
    };

    Response::builder()
        .header("content-type", "text/plain")
        .header("x-client", client.to_string())
        .header("x-pod", &identity.pod)
        .header("x-node", &identity.node)
        .body(Full::new(body.clone().into()))
        .unwrap_or_else(|_| Response::new(Full::new(body.into())))
}

async fn serve_udp(socket: UdpSocket, identity: PodIdentity) -> Result<()> {
    let mut buffer = vec![0; 65536];
    loop {
        let (length, client) = socket.recv_from(&mut buffer).await?;
        let mut reply = format!("{} {} {} ", unmap_address(client), identity.pod, identity.node).into_bytes();
        reply.extend_from_slice(buffer.get(..length).unwrap_or_default());
        // Ignore clients that are gone.
        let _ = socket.send_to(&reply, client).await;
    }
}

/// IPv4 clients of a socket for both families have mapped addresses.
fn unmap_address(client: SocketAddr) -> SocketAddr {
    SocketAddr::new(client.ip().to_canonical(), client.port())
}
