//! Sends single requests to the API server, and classifies their errors.

use std::time::Duration;

use http::Response;
use http_body_util::BodyExt;
use kube::Client;
use kube::client::Body;
use kube::core::Status;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::timeout;
use tower::BoxError;

use crate::error_chain::describe_causes;

/// This is longer than the API server's own write timeout of 34 seconds. The server cancels a write if the client
/// disconnects, so with a shorter timeout, a slow write could never succeed. Dead connections are detected sooner, by
/// TCP timeouts.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(40);

/// Why a write, list or watch request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The API server couldn't be reached, or didn't respond.
    #[error("the API server does not answer: {0}")]
    Unreachable(String),
    #[error("the API server refuses with {code}: {message}")]
    Rejected {
        /// The HTTP status code (RFC 9110).
        code: u16,
        /// The server's message.
        message: String,
        /// How long the server asked the client to wait before retrying.
        retry_after: Option<Duration>,
    },
}

impl ApiError {
    /// Returns the HTTP status code, or `None` if the server didn't respond.
    pub const fn code(&self) -> Option<u16> {
        match self {
            Self::Unreachable(_) => None,
            Self::Rejected { code, .. } => Some(*code),
        }
    }

    pub const fn is_not_found(&self) -> bool {
        matches!(self.code(), Some(404))
    }

    /// Whether the error is caused by this client's credentials, permissions or CA bundle, which means that other
    /// clients may be unaffected.
    pub fn is_access_denied(&self) -> bool {
        match self {
            // Match the messages that rustls uses when either side rejects a certificate.
            Self::Unreachable(cause) => {
                let alert = cause
                    .split_once("received fatal alert: ")
                    .map_or("", |(_, alert)| alert);
                cause.contains("invalid peer certificate") || alert.contains("Certificate") || alert == "UnknownCA"
            }
            Self::Rejected { code, .. } => matches!(code, 401 | 403),
        }
    }

    /// Whether the server is unreachable or overloaded, so that writes to other objects would fail too.
    ///
    /// A 500 or 504 status only counts if it includes `Retry-After`. Without that header, the failure may affect only
    /// some objects, for example if a webhook is broken or slow, or an object is too large for etcd. A denial by a
    /// webhook never counts, because the webhook can choose any status.
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Unreachable(_) => true,
            Self::Rejected { message, .. } if message.starts_with("admission webhook ") => false,
            Self::Rejected {
                code: 500 | 504,
                retry_after,
                ..
            } => retry_after.is_some(),
            Self::Rejected { code, .. } => matches!(code, 408 | 429 | 500..),
        }
    }

    /// Whether the API server seems to be down. That includes 502 and 503 responses, which come from a proxy in front
    /// of it, or from k3s while it starts.
    pub(crate) fn is_server_down(&self) -> bool {
        matches!(self.code(), None | Some(502 | 503)) && self.is_outage()
    }

    /// How long the server asked the client to wait before retrying.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Unreachable(_) => None,
            Self::Rejected { retry_after, .. } => *retry_after,
        }
    }
}

pub(crate) async fn read_rejection(response: Response<Body>) -> Result<ApiError, BoxError> {
    let (head, body) = response.into_parts();
    let body = body.collect().await?.to_bytes();

    // The body may not be a `Status` object, for example if it comes from a proxy.
    let status = serde_json::from_slice::<Status>(&body).ok();
    let details = status.as_ref().and_then(|status| status.details.as_ref());
    let body_seconds = details.map_or(0, |details| details.retry_after_seconds.into());
    let header = head.headers.get("retry-after");
    let header_seconds = header.and_then(|value| value.to_str().ok()?.trim().parse().ok());

    let seconds = header_seconds.or((body_seconds > 0).then_some(body_seconds));
    let message = status.map(|status| status.message);
    Ok(ApiError::Rejected {
        code: head.status.as_u16(),
        message: message.unwrap_or_else(|| String::from_utf8_lossy(&body).trim().to_owned()),
        retry_after: seconds.map(Duration::from_secs),
    })
}

/// Sends a request once, and parses the response. The client must not retry by itself: see
/// [`crate::CommonFlags::connect_without_retries`].
///
/// # Errors
/// Fails if the API server rejects the request, or doesn't respond within 40 seconds.
pub async fn send_request<T: DeserializeOwned>(
    client: &Client,
    request: Result<::http::Request<Vec<u8>>, kube::core::request::Error>,
) -> Result<T, ApiError> {
    let exchange = async {
        let response = client.send(request?.map(Body::from)).await?;
        if !response.status().is_success() {
            return Ok(Err(read_rejection(response).await?));
        }
        let body = response.into_body().collect_bytes().await?;
        Ok::<_, BoxError>(Ok(serde_json::from_slice(&body)?))
    };

    let cause = match timeout(REQUEST_TIMEOUT, exchange).await {
        Ok(Ok(response)) => return response,
        Ok(Err(error)) => describe_causes(&*error),
        Err(_) => format!("no answer within {} seconds", REQUEST_TIMEOUT.as_secs()),
    };
    Err(ApiError::Unreachable(cause))
}

/// If `error` says that a status field isn't declared in the CRD, removes that field from `patch` and returns it.
/// Server-side apply rejects the whole request if any field is unknown.
pub fn remove_undeclared_field(patch: &mut Value, error: &ApiError) -> Option<Value> {
    let ApiError::Rejected { message, .. } = error else {
        return None;
    };
    let (before, _) = message.split_once(": field not declared")?;
    let (parent, field) = before.get(before.rfind(".status.")?..)?.rsplit_once('.')?;
    patch
        .pointer_mut(&parent.replace('.', "/"))?
        .as_object_mut()?
        .remove(field)
}
