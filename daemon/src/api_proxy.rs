//! Opens connections to the API server, either directly or through an HTTP, HTTPS or SOCKS5 proxy.

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::{HeaderValue, Uri};
use hyper_rustls::{HttpsConnector, MaybeHttpsStream};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::{SocksV5, Tunnel};
use hyper_util::rt::TokioIo;
use percent_encoding::percent_decode_str;
use tokio::net::TcpStream;
use tokio_rustls::rustls::ClientConfig;
use tower::{BoxError, ServiceExt};

const SOCKS_PORT: u16 = 1080;

/// How to reach the API server. Each proxy variant includes the proxy's URL, without credentials, for use in error
/// messages.
#[derive(Clone)]
pub(crate) enum ApiRoute {
    Direct(HttpConnector),
    HttpProxy(Uri, Tunnel<HttpsConnector<HttpConnector>>),
    SocksProxy(Uri, SocksV5<HttpConnector>),
}

impl ApiRoute {
    /// An HTTPS proxy is verified with the API server's TLS settings, as kubectl does.
    pub(crate) fn new(proxy_url: Option<&Uri>, tcp: HttpConnector, tls: Arc<ClientConfig>) -> Result<Self> {
        let Some(url) = proxy_url else {
            return Ok(Self::Direct(tcp));
        };
        let scheme = url.scheme_str().unwrap_or_default();
        let credentials = read_credentials(url);

        match scheme {
            "http" | "https" => {
                let address = proxy_address(url, default_port(url))?;
                let mut tunnel = Tunnel::new(address.clone(), HttpsConnector::from((tcp, tls)));
                if let Some((user, password)) = credentials {
                    let encoded = STANDARD.encode(format!("{user}:{password}"));
                    tunnel = tunnel.with_auth(HeaderValue::try_from(format!("Basic {encoded}"))?);
                }
                Ok(Self::HttpProxy(address, tunnel))
            }
            "socks5" | "socks5h" => {
                let address = proxy_address(url, SOCKS_PORT)?;
                let mut socks = SocksV5::new(address.clone(), tcp);
                if let Some((user, password)) = credentials {
                    socks = socks.with_auth(user, password);
                }
                Ok(Self::SocksProxy(address, socks))
            }
            _ => bail!(
                "the URL of the proxy {} must start with http://, https:// or socks5://",
                url.host().unwrap_or_default()
            ),
        }
    }

    /// Opens a stream to `server`. The caller then starts TLS on it.
    pub(crate) async fn open_stream(self, server: Uri) -> Result<MaybeHttpsStream<TokioIo<TcpStream>>, BoxError> {
        // Make the port explicit, because both proxy connectors default to 443 regardless of the scheme.
        let port = server.port_u16().unwrap_or_else(|| default_port(&server));
        let target: Uri = format!("{}:{port}", server.host().unwrap_or_default()).parse()?;

        let (address, stream) = match self {
            Self::Direct(tcp) => return Ok(MaybeHttpsStream::Http(tcp.oneshot(server).await?)),
            Self::HttpProxy(address, tunnel) => (address, tunnel.oneshot(target).await.map_err(anyhow::Error::new)),
            Self::SocksProxy(address, socks) => {
                let stream = socks.oneshot(target).await.map(MaybeHttpsStream::Http);
                (address, stream.map_err(anyhow::Error::new))
            }
        };
        Ok(stream.with_context(|| format!("cannot connect through the proxy {address}"))?)
    }
}

fn default_port(url: &Uri) -> u16 {
    if url.scheme_str() == Some("https") { 443 } else { 80 }
}

/// Returns the proxy's URL with an explicit port, and without credentials.
fn proxy_address(url: &Uri, default_port: u16) -> Result<Uri> {
    let scheme = url.scheme_str().unwrap_or_default();
    let host = url.host().unwrap_or_default();
    let port = url.port_u16().unwrap_or(default_port);
    Ok(format!("{scheme}://{host}:{port}").parse()?)
}

/// Extracts the percent-decoded user name and password from a URL.
fn read_credentials(url: &Uri) -> Option<(String, String)> {
    let (credentials, _) = url.authority()?.as_str().rsplit_once('@')?;
    let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    Some((decode(user), decode(password)))
}
