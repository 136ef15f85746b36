//! Access to the metrics: the API server checks the bearer token, and whether its user may get `/metrics`.

use std::collections::HashMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::AUTHORIZATION;
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, UserInfo};
use k8s_openapi::api::authorization::v1::{NonResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use kube::Client;
use kube::api::{Api, PostParams};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

/// The same as in other controllers.
const TOKEN_CACHE_TTL: Duration = Duration::from_mins(1);
const MAX_CACHED_TOKENS: usize = 32;
/// Keeps clients that guess tokens from overloading the API server.
const DENIAL_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessDecision {
    Allowed,
    Forbidden,
    /// The token is missing or unknown.
    Unauthenticated,
    /// The API server did not answer.
    Unavailable,
}

/// Has the API server review one token at a time.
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
    pub(crate) async fn authorize(&self, headers: &HeaderMap) -> AccessDecision {
        let Some(token) = bearer_token(headers) else {
            return AccessDecision::Unauthenticated;
        };
        if self.is_cached(token) {
            return AccessDecision::Allowed;
        }

        let Ok(_permit) = self.review_lock.acquire().await else {
            return AccessDecision::Unavailable;
        };
        // The previous holder of the lock may have reviewed the same token.
        if self.is_cached(token) {
            return AccessDecision::Allowed;
        }

        let decision = self.review_token(token).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "token review failed: the metrics request gets a 503");
            AccessDecision::Unavailable
        });
        if decision == AccessDecision::Allowed {
            self.cache_token(token);
        } else {
            sleep(DENIAL_DELAY).await;
        }
        decision
    }

    fn is_cached(&self, token: &str) -> bool {
        let allowed_tokens = self.allowed_tokens.lock().unwrap_or_else(PoisonError::into_inner);
        allowed_tokens
            .get(token)
            .is_some_and(|since| since.elapsed() < TOKEN_CACHE_TTL)
    }

    fn cache_token(&self, token: &str) {
        let mut allowed_tokens = self.allowed_tokens.lock().unwrap_or_else(PoisonError::into_inner);
        allowed_tokens.retain(|_, since| since.elapsed() < TOKEN_CACHE_TTL);
        if allowed_tokens.len() < MAX_CACHED_TOKENS {
            allowed_tokens.insert(token.to_owned(), Instant::now());
        }
    }

    async fn review_token(&self, token: &str) -> kube::Result<AccessDecision> {
        let review = TokenReview {
            spec: TokenReviewSpec {
                token: Some(token.to_owned()),
                ..TokenReviewSpec::default()
            },
            ..TokenReview::default()
        };
        let review = Api::all(self.client.clone())
            .create(&PostParams::default(), &review)
            .await?;
        let status = review.status.unwrap_or_default();
        let Some(user) = status.user.filter(|_| status.authenticated == Some(true)) else {
            return Ok(AccessDecision::Unauthenticated);
        };

        let review = SubjectAccessReview {
            spec: metrics_access_review(user),
            ..SubjectAccessReview::default()
        };
        let review = Api::all(self.client.clone())
            .create(&PostParams::default(), &review)
            .await?;
        let is_allowed = review.status.is_some_and(|status| status.allowed);
        Ok(if is_allowed {
            AccessDecision::Allowed
        } else {
            AccessDecision::Forbidden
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

/// The token of `Authorization: Bearer …` (RFC 6750 section 2.1).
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
