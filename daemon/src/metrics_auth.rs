//! Authorizes bearer tokens. The API server checks the token, and whether its user may get the requested path.
//!
//! - A token that was authorized is *known*. It is reviewed again once a minute, and only a denial ends its access, so
//!   metrics stay available while the API server is unreachable.
//! - Unknown tokens queue for their reviews, which are rate-limited. Known tokens never wait in that queue.

use std::collections::HashMap;
use std::fmt::Debug;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hyper::header::AUTHORIZATION;
use hyper::{HeaderMap, StatusCode};
use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, UserInfo};
use k8s_openapi::api::authorization::v1::{NonResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use kube::api::{Api, PostParams};
use kube::{Client, Resource};
use serde::{Serialize, de::DeserializeOwned};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::error_chain::describe_causes;

/// How often a known token is reviewed. Other Kubernetes controllers use the same value.
const KNOWN_REVIEW_INTERVAL: Duration = Duration::from_mins(1);
/// How long a request with a known token waits for that review. It is below the shortest usual scrape timeout, 1 s.
const KNOWN_REVIEW_WAIT: Duration = Duration::from_millis(500);
/// A known token is forgotten if it isn't used for this long.
const MAX_IDLE_TIME: Duration = Duration::from_hours(1);
const MAX_KNOWN_TOKENS: usize = 32;
/// The minimum time between reviews of unknown tokens. A request behind a full queue of 15 others waits under 4 s.
const UNKNOWN_REVIEW_SPACING: Duration = Duration::from_millis(250);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessDenial {
    Unauthenticated,
    Forbidden,
    Unavailable,
}

impl AccessDenial {
    pub(crate) const fn status_and_text(self) -> (StatusCode, &'static str) {
        match self {
            Self::Unauthenticated => (
                StatusCode::UNAUTHORIZED,
                "a bearer token that the API server knows is needed\n",
            ),
            Self::Forbidden => (
                StatusCode::FORBIDDEN,
                "the token's user may not get this non-resource URL: bind the ClusterRole purelb:metrics-reader\n",
            ),
            Self::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "the API server does not answer\n"),
        }
    }
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct AccessRequest {
    token: String,
    path: String,
}

struct KnownToken {
    review_at: Instant,
    used_at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TokenState {
    Unknown,
    Known,
    /// Known, and the caller must review it.
    Due,
}

#[derive(Default)]
struct KnownTokens(HashMap<AccessRequest, KnownToken>);

impl KnownTokens {
    fn record_use(&mut self, request: &AccessRequest, now: Instant) -> TokenState {
        self.0.retain(|_, known| now < known.used_at + MAX_IDLE_TIME);
        let Some(known) = self.0.get_mut(request) else {
            return TokenState::Unknown;
        };

        known.used_at = now;
        if now < known.review_at {
            return TokenState::Known;
        }
        known.review_at = now + KNOWN_REVIEW_INTERVAL;
        TokenState::Due
    }

    fn insert(&mut self, request: AccessRequest, now: Instant, review_after: Duration) {
        if self.0.len() >= MAX_KNOWN_TOKENS {
            let least_recent = self.0.iter().min_by_key(|(_, known)| known.used_at);
            if let Some(evicted) = least_recent.map(|(request, _)| request.clone()) {
                self.0.remove(&evicted);
            }
        }
        let (review_at, used_at) = (now + review_after, now);
        self.0.insert(request, KnownToken { review_at, used_at });
    }
}

/// Asks the API server to review tokens, and remembers the authorized ones.
pub(crate) struct MetricsAuthorizer {
    client: Client,
    /// The runtime that sends the reviews. A new connection stays on the runtime that opened it, and the program's
    /// other requests may reuse it, so this must not be the metrics thread.
    client_runtime: Handle,
    known_tokens: Mutex<KnownTokens>,
    /// When the next unknown token may be reviewed. The lock is the queue.
    next_unknown_review: tokio::sync::Mutex<Instant>,
    is_failing: AtomicBool,
}

impl MetricsAuthorizer {
    /// `client` must not retry by itself, and must belong to the current runtime.
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            client_runtime: Handle::current(),
            known_tokens: Mutex::default(),
            next_unknown_review: tokio::sync::Mutex::new(Instant::now()),
            is_failing: AtomicBool::new(false),
        }
    }

    /// Treats a token as known until the API server denies it. It is reviewed when it is first used.
    pub(crate) fn presume_authorized(&self, token: &str, path: &str) {
        let (token, path) = (token.trim().to_owned(), path.to_owned());
        self.known_tokens()
            .insert(AccessRequest { token, path }, Instant::now(), Duration::ZERO);
    }

    /// Checks whether the sender of these headers may get the non-resource URL `path`.
    pub(crate) async fn authorize(self: &Arc<Self>, headers: &HeaderMap, path: &str) -> Result<(), AccessDenial> {
        let request = AccessRequest {
            token: bearer_token(headers).ok_or(AccessDenial::Unauthenticated)?.to_owned(),
            path: path.to_owned(),
        };
        let state = self.known_tokens().record_use(&request, Instant::now());
        match state {
            TokenState::Known => Ok(()),
            TokenState::Due => self.review_known(request).await,
            TokenState::Unknown => self.review_unknown(request).await,
        }
    }

    fn known_tokens(&self) -> MutexGuard<'_, KnownTokens> {
        self.known_tokens.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The review has its own task, so that a denial takes effect even if it is late or the client has disconnected.
    async fn review_known(self: &Arc<Self>, request: AccessRequest) -> Result<(), AccessDenial> {
        let authorizer = Arc::clone(self);
        let review = tokio::spawn(async move {
            match authorizer.review(&request).await {
                Ok(()) | Err(AccessDenial::Unavailable) => Ok(()),
                Err(denial) => {
                    authorizer.known_tokens().0.remove(&request);
                    Err(denial)
                }
            }
        });
        match timeout(KNOWN_REVIEW_WAIT, review).await {
            Ok(Ok(result)) => result,
            _ => Ok(()),
        }
    }

    async fn review_unknown(&self, request: AccessRequest) -> Result<(), AccessDenial> {
        let mut next_review = self.next_unknown_review.lock().await;
        // Another request may have had the same token reviewed while this one waited.
        if self.known_tokens().0.contains_key(&request) {
            return Ok(());
        }

        // Count the review before it starts, because a client that disconnects cancels this future.
        sleep_until(*next_review).await;
        *next_review = Instant::now() + UNKNOWN_REVIEW_SPACING;

        self.review(&request).await?;
        self.known_tokens()
            .insert(request, Instant::now(), KNOWN_REVIEW_INTERVAL);
        Ok(())
    }

    async fn review(&self, request: &AccessRequest) -> Result<(), AccessDenial> {
        let review = TokenReview {
            spec: TokenReviewSpec {
                token: Some(request.token.clone()),
                ..TokenReviewSpec::default()
            },
            ..TokenReview::default()
        };
        let status = self.submit_review(review).await?.status.unwrap_or_default();
        let (Some(user), Some(true)) = (status.user, status.authenticated) else {
            return Err(AccessDenial::Unauthenticated);
        };

        let review = SubjectAccessReview {
            spec: access_review(user, &request.path),
            ..SubjectAccessReview::default()
        };
        let status = self.submit_review(review).await?.status.unwrap_or_default();
        status.allowed.then_some(()).ok_or(AccessDenial::Forbidden)
    }

    async fn submit_review<K>(&self, review: K) -> Result<K, AccessDenial>
    where
        K: Resource<DynamicType = ()> + Clone + Debug + Serialize + DeserializeOwned + Send + Sync + 'static,
    {
        let api = Api::all(self.client.clone());
        // Dropping the set cancels the request.
        let mut request = JoinSet::new();
        let create = async move { api.create(&PostParams::default(), &review).await };
        request.spawn_on(create, &self.client_runtime);

        let result = match timeout(REQUEST_TIMEOUT, request.join_next()).await {
            Ok(Some(Ok(result))) => result.map_err(|error| describe_causes(&error)),
            _ => Err(format!("no answer within {REQUEST_TIMEOUT:?}")),
        };

        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        result.map_err(|error| {
            if !was_failing {
                tracing::warn!(%error, "token review failed: only known tokens can read the metrics");
            }
            AccessDenial::Unavailable
        })
    }
}

fn access_review(user: UserInfo, path: &str) -> SubjectAccessReviewSpec {
    SubjectAccessReviewSpec {
        user: user.username,
        uid: user.uid,
        groups: user.groups,
        extra: user.extra,
        non_resource_attributes: Some(NonResourceAttributes {
            path: Some(path.to_owned()),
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
    use kube::client::Body;
    use serde_json::{Value, json};
    use tokio::time::sleep;

    /// Authenticates tokens that start with `user`, and lets those users get `/metrics`.
    #[derive(Clone, Copy, Debug, Default)]
    struct FakeApiServer {
        delay: Duration,
        is_down: bool,
        is_revoked: bool,
        token_reviews: u32,
    }

    struct Fixture {
        server: Arc<Mutex<FakeApiServer>>,
        authorizer: Arc<MetricsAuthorizer>,
    }

    async fn respond(server: Arc<Mutex<FakeApiServer>>, body: Body) -> Result<http::Response<Body>, tower::BoxError> {
        let mut review: Value = serde_json::from_slice(&body.collect_bytes().await?)?;
        let token = review["spec"]["token"].as_str();
        server.lock().unwrap().token_reviews += u32::from(token.is_some());
        let server = *server.lock().unwrap();
        sleep(server.delay).await;
        if server.is_down {
            return Err("connection refused".into());
        }

        let is_metrics = review["spec"]["nonResourceAttributes"]["path"] == "/metrics";
        review["status"] = match token {
            Some(token) => json!({"authenticated": token.starts_with("user"), "user": {"username": token}}),
            None => json!({"allowed": is_metrics && !server.is_revoked}),
        };
        Ok(http::Response::new(Body::from(review.to_string().into_bytes())))
    }

    impl Fixture {
        fn new() -> Self {
            let server = Arc::<Mutex<FakeApiServer>>::default();
            let shared = Arc::clone(&server);
            let service = tower::service_fn(move |request: http::Request<Body>| {
                respond(Arc::clone(&shared), request.into_body())
            });
            let authorizer = Arc::new(MetricsAuthorizer::new(Client::new(service, "default")));
            Self { server, authorizer }
        }

        fn server(&self) -> MutexGuard<'_, FakeApiServer> {
            self.server.lock().unwrap()
        }

        async fn get(&self, token: &str, path: &str) -> Result<(), AccessDenial> {
            let headers = HeaderMap::from_iter([(AUTHORIZATION, format!("Bearer {token}").parse().unwrap())]);
            self.authorizer.authorize(&headers, path).await
        }

        async fn scrape(&self, token: &str) -> Result<(), AccessDenial> {
            self.get(token, "/metrics").await
        }

        fn make_reviews_due(&self) {
            for known in self.authorizer.known_tokens().0.values_mut() {
                known.review_at = Instant::now();
            }
        }

        async fn wait_for_denial(&self, token: &str) -> AccessDenial {
            for _ in 0..300 {
                match self.scrape(token).await {
                    Ok(()) => sleep(Duration::from_millis(100)).await,
                    Err(denial) => return denial,
                }
            }
            panic!("{token} still has access");
        }

        /// Sends new invalid tokens on 15 connections for ever. Each client disconnects after `patience`.
        async fn send_invalid_tokens(&self, patience: Duration) {
            let clients = (0..15).map(async |client| {
                for attempt in 0..u32::MAX {
                    let _ = timeout(patience, self.get(&format!("{client}-{attempt}"), "/metrics")).await;
                }
            });
            futures::future::join_all(clients).await;
        }
    }

    fn metrics_request(token: &str) -> AccessRequest {
        let (token, path) = (token.to_owned(), "/metrics".to_owned());
        AccessRequest { token, path }
    }

    #[test]
    fn known_token_is_reviewed_each_minute_and_kept_while_in_use() {
        let (mut known, request, start) = (KnownTokens::default(), metrics_request("user"), Instant::now());
        known.insert(request.clone(), start, KNOWN_REVIEW_INTERVAL);

        let mut now = start;
        for scrape in 1..=1000 {
            now += Duration::from_secs(15);
            let expected = if scrape % 4 == 0 {
                TokenState::Due
            } else {
                TokenState::Known
            };
            assert_eq!(known.record_use(&request, now), expected, "{scrape}");
        }
        assert_eq!(known.record_use(&request, now + MAX_IDLE_TIME), TokenState::Unknown);
    }

    #[test]
    fn least_recently_used_token_makes_room() {
        let (mut known, mut now) = (KnownTokens::default(), Instant::now());
        known.insert(metrics_request("steady"), now, MAX_IDLE_TIME);
        for index in 0..2 * MAX_KNOWN_TOKENS {
            now += Duration::from_secs(1);
            let rotated = metrics_request(&index.to_string());
            known.insert(rotated.clone(), now, MAX_IDLE_TIME);
            assert_eq!(known.record_use(&rotated, now), TokenState::Known);
            assert_eq!(known.record_use(&metrics_request("steady"), now), TokenState::Known);
        }
        assert_eq!(known.0.len(), MAX_KNOWN_TOKENS);
    }

    #[tokio::test]
    async fn token_is_authorized_for_each_path() {
        let fixture = Fixture::new();
        assert_eq!(fixture.scrape("user").await, Ok(()));
        assert_eq!(fixture.get("user", "/state").await, Err(AccessDenial::Forbidden));
        assert_eq!(fixture.scrape("nonsense").await, Err(AccessDenial::Unauthenticated));
    }

    #[tokio::test]
    async fn known_token_outlasts_api_server_outage() {
        let fixture = Fixture::new();
        assert_eq!(fixture.scrape("user").await, Ok(()));
        fixture.server().is_down = true;
        assert_eq!(fixture.scrape("user2").await, Err(AccessDenial::Unavailable));

        for delay in [Duration::ZERO, Duration::from_hours(1), Duration::ZERO] {
            fixture.server().delay = delay;
            fixture.make_reviews_due();
            assert_eq!(timeout(REQUEST_TIMEOUT, fixture.scrape("user")).await, Ok(Ok(())));
        }
    }

    #[tokio::test]
    async fn presumed_token_works_until_it_is_denied() {
        let fixture = Fixture::new();
        fixture.authorizer.presume_authorized("stale\n", "/metrics");
        fixture.server().is_down = true;
        assert_eq!(fixture.scrape("stale").await, Ok(()));

        fixture.server().is_down = false;
        fixture.make_reviews_due();
        assert_eq!(fixture.wait_for_denial("stale").await, AccessDenial::Unauthenticated);
        fixture.server().is_down = true;
        assert_eq!(fixture.scrape("stale").await, Err(AccessDenial::Unavailable));
    }

    #[tokio::test]
    async fn late_denial_ends_access() {
        let fixture = Fixture::new();
        assert_eq!(fixture.scrape("user").await, Ok(()));
        fixture.server().is_revoked = true;
        fixture.server().delay = KNOWN_REVIEW_WAIT;

        fixture.make_reviews_due();
        assert_eq!(fixture.wait_for_denial("user").await, AccessDenial::Forbidden);
    }

    #[tokio::test]
    async fn unknown_tokens_are_rate_limited_and_block_no_scraper() {
        let cases = [Duration::from_millis(10), Duration::from_secs(10)].map(async |patience| {
            let fixture = Fixture::new();
            fixture.server().delay = Duration::from_millis(20);
            let started = Instant::now();
            let scrape = async {
                sleep(Duration::from_secs(1)).await;
                fixture.scrape("user").await
            };
            tokio::select! {
                () = fixture.send_invalid_tokens(patience) => unreachable!(),
                result = scrape => assert_eq!(result, Ok(())),
            }

            let reviews = fixture.server().token_reviews;
            assert!(UNKNOWN_REVIEW_SPACING * (reviews - 1) <= started.elapsed(), "{reviews}");

            let _busy_queue = fixture.authorizer.next_unknown_review.lock().await;
            fixture.make_reviews_due();
            assert_eq!(timeout(REQUEST_TIMEOUT, fixture.scrape("user")).await, Ok(Ok(())));
        });
        futures::future::join_all(cases).await;
    }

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
