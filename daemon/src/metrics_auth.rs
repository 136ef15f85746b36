//! Authorizes requests for metrics. The API server checks the bearer token, and whether its user may get `/metrics`.

use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hyper::header::AUTHORIZATION;
use hyper::{HeaderMap, StatusCode};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, UserInfo};
use k8s_openapi::api::authorization::v1::{NonResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use kube::api::{Api, PostParams};
use kube::{Client, Resource};
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// How long an authorized token is cached. Other Kubernetes controllers use the same value.
const TOKEN_CACHE_TTL: Duration = Duration::from_mins(1);
const MAX_CACHED_TOKENS: usize = 32;
/// The delay after a denied request, which keeps clients that guess tokens from overloading the API server.
const DENIAL_DELAY: Duration = Duration::from_millis(100);

/// The HTTP status and response body for a denied request.
pub(crate) struct AccessDenial(pub(crate) StatusCode, pub(crate) &'static str);

const UNAUTHENTICATED: AccessDenial = AccessDenial(
    StatusCode::UNAUTHORIZED,
    "a bearer token that the API server knows is needed\n",
);
const FORBIDDEN: AccessDenial = AccessDenial(
    StatusCode::FORBIDDEN,
    "the token's user may not get the non-resource URL /metrics\n",
);
const UNAVAILABLE: AccessDenial = AccessDenial(StatusCode::SERVICE_UNAVAILABLE, "the API server does not answer\n");

/// Asks the API server to review tokens, one at a time, and caches the authorized ones.
pub(crate) struct MetricsAuthorizer {
    client: Client,
    review_lock: Semaphore,
    allowed_tokens: Mutex<HashMap<String, Instant>>,
}

impl MetricsAuthorizer {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            review_lock: Semaphore::new(1),
            allowed_tokens: Mutex::default(),
        }
    }

    /// Checks whether the sender of these headers may get `/metrics`.
    pub(crate) async fn authorize(&self, headers: &HeaderMap) -> Result<(), AccessDenial> {
        let token = bearer_token(headers).ok_or(UNAUTHENTICATED)?;
        if self.is_cached(token) {
            return Ok(());
        }

        let _permit = self.review_lock.acquire().await.map_err(|_| UNAVAILABLE)?;
        // Another request may have reviewed the same token while this one waited for the lock.
        if self.is_cached(token) {
            return Ok(());
        }

        let result = self.review_token(token).await;
        match result {
            Ok(()) => self.cache_token(token),
            Err(_) => sleep(DENIAL_DELAY).await,
        }
        result
    }

    fn is_cached(&self, token: &str) -> bool {
        let allowed_tokens = self.allowed_tokens.lock().unwrap_or_else(PoisonError::into_inner);
        let cached_at = allowed_tokens.get(token);
        cached_at.is_some_and(|since| since.elapsed() < TOKEN_CACHE_TTL)
    }

    fn cache_token(&self, token: &str) {
        let mut allowed_tokens = self.allowed_tokens.lock().unwrap_or_else(PoisonError::into_inner);
        allowed_tokens.retain(|_, since| since.elapsed() < TOKEN_CACHE_TTL);
        if allowed_tokens.len() < MAX_CACHED_TOKENS {
            allowed_tokens.insert(token.to_owned(), Instant::now());
        }
    }

    async fn review_token(&self, token: &str) -> Result<(), AccessDenial> {
        let review = TokenReview {
            spec: TokenReviewSpec {
                token: Some(token.to_owned()),
                ..TokenReviewSpec::default()
            },
            ..TokenReview::default()
        };
        let status = self.submit_review(&review).await?.status.unwrap_or_default();
        let user = status.user.filter(|_| status.authenticated == Some(true));

        let review = SubjectAccessReview {
            spec: metrics_access_review(user.ok_or(UNAUTHENTICATED)?),
            ..SubjectAccessReview::default()
        };
        let status = self.submit_review(&review).await?.status;
        status.filter(|status| status.allowed).map(drop).ok_or(FORBIDDEN)
    }

    async fn submit_review<K>(&self, review: &K) -> Result<K, AccessDenial>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned,
    {
        let api = Api::all(self.client.clone());
        api.create(&PostParams::default(), review).await.map_err(|error| {
            tracing::warn!(%error, "token review failed: the metrics request gets a 503");
            UNAVAILABLE
        })
    }
}

fn metrics_access_review(user: UserInfo) -> SubjectAccessReviewSpec {
    SubjectAccessReviewSpec {
        user: user.username,
        uid: user.uid,
        groups: user.groups,
        extra: user.extra,
        non_resource_attributes: Some(NonResourceAttributes {
            path: Some("/metrics".into()),
            verb: Some("get".into()),
        }),
        resource_attributes: None,
    }
}

/// Extracts the token from an `Authorization: Bearer …` header (RFC 6750 section 2.1).
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::header::HeaderValue;

    #[test]
    fn only_bearer_scheme_yields_token() {
        for (header, expected) in [
            (Some("Bearer abc"), Some("abc")),
            (Some("bearer  abc "), Some("abc")),
            (Some("Basic abc"), None),
            (Some("Bearer "), None),
            (Some("Bearer"), None),
            (None, None),
        ] {
            let headers = header.map(|text| (AUTHORIZATION, HeaderValue::from_static(text)));
            let headers: HeaderMap = headers.into_iter().collect();
            assert_eq!(bearer_token(&headers), expected, "{header:?}");
        }
    }
}
