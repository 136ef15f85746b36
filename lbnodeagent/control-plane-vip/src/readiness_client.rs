//! Queries the `/readyz` endpoint of this node's API server. It uses the client certificate for as long as the server
//! accepts it.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::{Request, StatusCode};
use http_body_util::{BodyExt, Limited};
use kube::client::Body;
use kube::{Client, Config};
use tokio::time::Instant;

/// How long to wait before retrying an unusable certificate. The API server logs an error for every attempt.
const CERTIFICATE_RETRY_INTERVAL: Duration = Duration::from_secs(5);
const MAX_BODY_BYTES: usize = 1 << 16;

/// An HTTP status and response body.
pub(crate) type Answer = (StatusCode, Vec<u8>);

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CertificateFault {
    #[error("or its key cannot be read: {0}")]
    Unreadable(String),
    #[error("is refused by the API server: it may have expired, or be signed by a different CA")]
    Refused,
    #[error("may not get /readyz: give its user the ClusterRole system:public-info-viewer")]
    Forbidden,
}

/// This client doesn't verify the server's certificate, because the server is on the same node and no secret is sent to
/// it.
pub(crate) struct ReadinessClient {
    server: SocketAddr,
    certificate_and_key: Option<(PathBuf, PathBuf)>,
    /// The client that received the last response, kept for reuse. It uses the certificate unless `fault` is set.
    kept: Option<Client>,
    pub(crate) fault: Option<CertificateFault>,
    retry_at: Instant,
}

impl ReadinessClient {
    pub(crate) fn new(server: SocketAddr, certificate_and_key: Option<(PathBuf, PathBuf)>) -> Self {
        Self {
            server,
            certificate_and_key,
            kept: None,
            fault: None,
            retry_at: Instant::now(),
        }
    }

    pub(crate) fn set_server(&mut self, server: SocketAddr) {
        if std::mem::replace(&mut self.server, server) != server {
            self.kept = None;
        }
    }

    pub(crate) const fn server(&self) -> SocketAddr {
        self.server
    }

    pub(crate) const fn is_connected(&self) -> bool {
        self.kept.is_some()
    }

    pub(crate) fn certificate(&self) -> Option<&Path> {
        self.certificate_and_key.as_ref().map(|(path, _)| path.as_path())
    }

    /// Requests `/readyz`. While the certificate is unusable, the request is anonymous, which most servers also allow.
    pub(crate) async fn query(&mut self) -> anyhow::Result<Answer> {
        let has_certificate = self.certificate_and_key.is_some();
        let is_retry_due = self.fault.is_some() && Instant::now() >= self.retry_at;
        if let Some(client) = self.kept.take().filter(|_| !is_retry_due) {
            let answer = self.send(client).await?;
            // The cached client's certificate may have expired while the file already has a new one, so reload it.
            let is_refused = answer.0 == StatusCode::UNAUTHORIZED && has_certificate && self.fault.is_none();
            if !is_refused {
                return Ok(answer);
            }
        }

        if has_certificate && (self.fault.is_none() || is_retry_due) {
            self.query_with_certificate().await
        } else {
            self.query_anonymously().await
        }
    }

    /// Rereads the certificate and key before the request, because the files may have been renewed or only just
    /// created.
    async fn query_with_certificate(&mut self) -> anyhow::Result<Answer> {
        self.kept = None;
        self.retry_at = Instant::now() + CERTIFICATE_RETRY_INTERVAL;
        let client = match self.connect(self.certificate_and_key.as_ref()) {
            Ok(client) => client,
            Err(error) => {
                self.fault = Some(CertificateFault::Unreadable(error.root_cause().to_string()));
                return self.query_anonymously().await;
            }
        };
        self.fault.take_if(|fault| *fault != CertificateFault::Refused);

        match self.send(client).await {
            Ok(answer) if answer.0 != StatusCode::UNAUTHORIZED => {
                self.fault = None;
                Ok(answer)
            }
            Err(error) if is_port_closed(&error) => Err(error),
            // A proxy may reject the certificate during the TLS handshake. If an anonymous request succeeds, the
            // certificate is at fault.
            _ => {
                self.kept = None;
                let answer = self.query_anonymously().await?;
                self.fault = Some(CertificateFault::Refused);
                Ok(answer)
            }
        }
    }

    async fn query_anonymously(&mut self) -> anyhow::Result<Answer> {
        self.send(self.connect(None)?).await
    }

    fn connect(&self, certificate_and_key: Option<&(PathBuf, PathBuf)>) -> anyhow::Result<Client> {
        let mut config = Config::new(format!("https://{}", self.server).parse()?);
        config.accept_invalid_certs = true;
        config.root_cert = Some(Vec::new());
        config.default_retry = false;
        if let Some((certificate, key)) = certificate_and_key {
            config.auth_info.client_certificate = Some(certificate.display().to_string());
            config.auth_info.client_key = Some(key.display().to_string());
        }
        daemon::connect(config)
    }

    /// Sends the request, and keeps `client` for reuse if it gets a response.
    async fn send(&mut self, client: Client) -> anyhow::Result<Answer> {
        let request = Request::get("/readyz").body(Body::empty())?;
        let (head, body) = client.send(request).await?.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES).collect().await;
        let body = body.map_err(anyhow::Error::from_boxed)?.to_bytes().to_vec();

        self.kept = Some(client);
        Ok((head.status, body))
    }
}

pub(crate) fn is_port_closed(error: &anyhow::Error) -> bool {
    let mut io_errors = error.chain().filter_map(<dyn Error>::downcast_ref::<io::Error>);
    io_errors.any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}
