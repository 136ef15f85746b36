//! An HTTP, HTTPS and SOCKS5 proxy on one port, which records its requests and leads them all to the API server.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, bail};
use e2e::Lab;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

use super::API_SERVER;

const SOCKS_VERSION: u8 = 5;
const SOCKS_PASSWORD_METHOD: u8 = 2;
const TLS_HANDSHAKE: u8 = 22;

trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

#[derive(Clone)]
pub(super) struct ForwardProxy {
    pub(super) address: SocketAddr,
    tls: TlsAcceptor,
    /// The protocol, target and credentials of the last request.
    last_request: Arc<Mutex<Option<String>>>,
}

impl ForwardProxy {
    /// For HTTPS, the proxy uses the API server's certificate.
    pub(super) async fn start(lab: &Lab) -> Result<Self> {
        let chain = vec![CertificateDer::from_pem_file(lab.host_path("/run/lab/server.crt"))?];
        let key = PrivateKeyDer::from_pem_file(lab.host_path("/run/lab/server.key"))?;
        let tls = ServerConfig::builder()
            .with_no_client_auth()
            .with_single_cert(chain, key)?;

        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let proxy = Self {
            address: listener.local_addr()?,
            tls: Arc::new(tls).into(),
            last_request: Arc::default(),
        };

        let server = proxy.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(server.clone().serve_client(client));
            }
        });
        Ok(proxy)
    }

    pub(super) fn take_last_request(&self) -> Option<String> {
        self.last_request.lock().unwrap_or_else(PoisonError::into_inner).take()
    }

    async fn serve_client(self, mut client: TcpStream) -> Result<()> {
        let mut first_byte = [0];
        client.peek(&mut first_byte).await?;
        let (request, mut client): (String, Box<dyn Stream>) = match first_byte {
            [SOCKS_VERSION] => (format!("socks5 {}", accept_socks(&mut client).await?), Box::new(client)),
            [TLS_HANDSHAKE] => {
                let mut client = self.tls.accept(client).await?;
                (
                    format!("https {}", accept_connect(&mut client).await?),
                    Box::new(client),
                )
            }
            _ => (format!("http {}", accept_connect(&mut client).await?), Box::new(client)),
        };

        *self.last_request.lock().unwrap_or_else(PoisonError::into_inner) = Some(request);
        copy_bidirectional(&mut client, &mut TcpStream::connect(API_SERVER).await?).await?;
        Ok(())
    }
}

/// Responds to a `CONNECT` request, and returns its target and credentials.
async fn accept_connect(client: &mut impl Stream) -> Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(client.read_u8().await?.into());
    }
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await?;
    client.flush().await?;

    let target = head.split(' ').nth(1).context("no target")?;
    let credentials = head.lines().find_map(|line| line.strip_prefix("Proxy-Authorization:"));
    Ok(format!("{target}{}", credentials.unwrap_or_default()))
}

/// Responds to a SOCKS5 handshake (RFC 1928 and 1929), and returns its target and credentials.
async fn accept_socks(client: &mut TcpStream) -> Result<String> {
    let _version = client.read_u8().await?;
    let mut credentials = String::new();
    if read_field(client).await?.contains(char::from(SOCKS_PASSWORD_METHOD)) {
        client.write_all(&[SOCKS_VERSION, SOCKS_PASSWORD_METHOD]).await?;
        let _version = client.read_u8().await?;
        credentials = format!(" {}:{}", read_field(client).await?, read_field(client).await?);
        client.write_all(&[1, 0]).await?;
    } else {
        client.write_all(&[SOCKS_VERSION, 0]).await?;
    }

    let [.., address_type] = client.read_u32().await?.to_be_bytes();
    let host = match address_type {
        1 => Ipv4Addr::from(client.read_u32().await?).to_string(),
        3 => read_field(client).await?,
        4 => format!("[{}]", Ipv6Addr::from(client.read_u128().await?)),
        _ => bail!("unknown address type {address_type}"),
    };
    let port = client.read_u16().await?;
    client.write_all(&[SOCKS_VERSION, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await?;
    Ok(format!("{host}:{port}{credentials}"))
}

/// Reads a field whose first byte is its length.
async fn read_field(client: &mut TcpStream) -> Result<String> {
    let mut bytes = vec![0; client.read_u8().await?.into()];
    client.read_exact(&mut bytes).await?;
    Ok(String::from_utf8(bytes)?)
}
