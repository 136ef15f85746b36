//! One request to the API server, and why it failed.

use std::time::Duration;

use http::Response;
use http_body_util::BodyExt;
use kube::Client;
use kube::client::Body;
use kube::core::Status;
use serde::de::DeserializeOwned;
use tower::BoxError;

/// Longest time of a request: more than the 34 seconds after which the API server ends a write itself. The server drops a write if its
/// client hangs up, so with a shorter limit a slow write would never succeed. The kernel closes dead connections sooner.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Why a write, a listing or a watch failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The API server was not reached, or did not answer.
    #[error("the API server does not answer: {0}")]
    Away(String),
    /// The API server refused.
    #[error("the API server refuses with {code}: {message}")]
    Refused {
        /// The HTTP status (RFC 9110).
        code: u16,
        /// Reason, in the server's words.
        message: String,
        /// Time for which the server wants no further request.
        retry_after: Option<Duration>,
    },
}

impl WriteError {
    /// HTTP status of a refusal.
    pub const fn code(&self) -> Option<u16> {
        match self {
            Self::Away(_) => None,
            Self::Refused { code, .. } => Some(*code),
        }
    }

    /// Whether writes of other objects would fail too: the server is unreachable or overloaded.
    ///
    /// 500 and 504 alone do not show that. A broken or slow webhook causes them for its own objects, and so does an object that is too
    /// large for etcd. A webhook that denies a request can choose any status.
    pub fn is_outage(&self) -> bool {
        match self {
            Self::Away(_) => true,
            Self::Refused { message, .. } if message.starts_with("admission webhook ") => false,
            Self::Refused {
                code: 500 | 504,
                retry_after,
                ..
            } => retry_after.is_some(),
            Self::Refused { code, .. } => matches!(code, 408 | 429 | 500..),
        }
    }

    /// Time for which the server wants no further request.
    pub const fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Away(_) => None,
            Self::Refused { retry_after, .. } => *retry_after,
        }
    }
}

/// Reads why a request was refused.
pub(crate) async fn refusal(answer: Response<Body>) -> Result<WriteError, BoxError> {
    let (head, body) = answer.into_parts();
    let body = body.collect().await?.to_bytes();
    // Not all refusals come from the API server's own code.
    let status = serde_json::from_slice::<Status>(&body).ok();
    let details = status.as_ref().and_then(|status| status.details.as_ref());
    let named = details.map_or(0, |details| details.retry_after_seconds.into());
    let header = head
        .headers
        .get("retry-after")
        .and_then(|value| value.to_str().ok()?.trim().parse().ok());
    Ok(WriteError::Refused {
        code: head.status.as_u16(),
        message: status.map_or_else(
            || String::from_utf8_lossy(&body).trim().to_owned(),
            |status| status.message,
        ),
        retry_after: header.or((named > 0).then_some(named)).map(Duration::from_secs),
    })
}

/// Sends a request once and reads the object in the answer. The client must not retry by itself: see
/// [`crate::Common::bare_client_and_server`].
///
/// # Errors
/// When the API server refuses, or does not answer within 40 seconds.
pub async fn send<T: DeserializeOwned>(
    client: &Client,
    request: Result<::http::Request<Vec<u8>>, kube::core::request::Error>,
) -> Result<T, WriteError> {
    let away = |error: &dyn std::fmt::Display| WriteError::Away(error.to_string());
    let request = request.map_err(|error| away(&error))?.map(Body::from);
    let answer = async {
        let response = client.send(request).await.map_err(|error| away(&error))?;
        if !response.status().is_success() {
            return Err(refusal(response).await.unwrap_or_else(|error| away(&error)));
        }
        let body = response
            .into_body()
            .collect_bytes()
            .await
            .map_err(|error| away(&error))?;
        serde_json::from_slice(&body).map_err(|error| away(&error))
    };
    let answer = tokio::time::timeout(TIMEOUT, answer).await;
    answer.unwrap_or_else(|_| {
        Err(WriteError::Away(format!(
            "no answer within {} seconds",
            TIMEOUT.as_secs()
        )))
    })
}
