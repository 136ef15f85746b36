//! Leader election, which makes sure that only the allocator that holds the Lease makes decisions.
//!
//! As in client-go, only the local clock is used: the Lease is free once this process has seen no change to it for its
//! whole duration. The timestamps in the Lease are only for users.
//!
//! - The leader renews the Lease five times per duration. Each write is conditional on the resourceVersion, so only one
//!   of two competing candidates succeeds, and a leader that has lost the Lease finds out at its next renewal.
//! - A leader that can't renew the Lease steps down `LeaseTiming::safety_margin` before it expires, which leaves time
//!   for its requests in flight to finish.
//! - The other candidates watch the Lease, so that one takes over within milliseconds if the leader releases it. If the
//!   watch is silent for a whole duration, a candidate first rereads the Lease, in case only the watch has failed.
//! - Every request has a timeout (`LeaseTiming::request_timeout`), so a dead connection only costs one timeout.
//!
//! The Lease also publishes the allocators' [`StateKey`], which they share because the standbys have no object of their
//! own.
//!
//! The election has its own thread and connections. Otherwise a leader that is loading thousands of Services on a busy
//! machine could renew too late. It would then start over each time it became leader, and never finish.

use std::time::Duration;

use anyhow::Context;
use crds::state::KEY_ANNOTATION;
use crds::{LEASE, Parsed};
use daemon::{Readiness, StateKey};
use futures::{StreamExt, TryFutureExt};
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams, WatchEvent, WatchParams};
use kube::{Api, Client, ResourceExt};
use serde_json::{Value, json};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// The maximum duration that is accepted from another holder's Lease. Anyone with write access could otherwise set it
/// to a year.
const MAX_LEASE_DURATION: Duration = Duration::from_mins(5);

/// The Lease's duration, and the intervals that are derived from it.
#[derive(Clone, Copy, Debug)]
pub struct LeaseTiming {
    /// The Lease expires if it isn't renewed for this long.
    pub duration: Duration,
}

impl LeaseTiming {
    fn renew_interval(self) -> Duration {
        self.duration / 5
    }

    /// The timeout is short enough that the leader can retry before the Lease expires.
    fn request_timeout(self) -> Duration {
        (self.duration / 4).max(Duration::from_secs(1))
    }

    fn retry_delay(self) -> Duration {
        self.duration / 20
    }

    /// If a leader hasn't been able to renew the Lease, it steps down this long before the Lease expires.
    fn safety_margin(self) -> Duration {
        (self.duration / 5).max(Duration::from_secs(1))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leadership {
    Unknown,
    Following,
    LeadingUntil(Instant),
}

/// A handle to the thread that competes for the Lease.
pub struct LeaderElector {
    leadership: watch::Receiver<Leadership>,
    resign_tx: oneshot::Sender<()>,
}

impl LeaderElector {
    /// Starts competing for the Lease. `identity` should be the Pod's name, so that a restarted container regains
    /// leadership immediately. `make_client` creates the client that only the election uses. `state_key` is kept equal to
    /// the key in the Lease.
    ///
    /// # Errors
    /// Fails if the thread can't be started.
    pub fn new(
        make_client: impl FnOnce() -> anyhow::Result<Client> + Send + 'static,
        namespace: &str,
        identity: &str,
        timing: LeaseTiming,
        state_key: StateKey,
    ) -> anyhow::Result<Self> {
        let (leadership_tx, leadership) = watch::channel(Leadership::Unknown);
        let (resign_tx, resign_rx) = oneshot::channel();
        let namespace = namespace.to_owned();
        let identity = identity.to_owned();

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let election = async move {
            let election = ElectionLoop {
                api: Api::namespaced(make_client()?, &namespace),
                identity,
                timing,
                state_key,
                leadership: leadership_tx,
            };
            election.run(resign_rx).await;
            anyhow::Ok(())
        };

        std::thread::Builder::new().name("lease".into()).spawn(move || {
            if let Err(error) = runtime.block_on(election) {
                tracing::error!(error = format!("{error:#}"), "cannot start leader election");
            }
        })?;

        Ok(Self { leadership, resign_tx })
    }

    /// Waits until this process is the leader. In the meantime, it reports the process as ready while another allocator
    /// is known to be leading.
    ///
    /// # Errors
    /// Fails if the election thread has exited unexpectedly.
    pub async fn wait_until_leading(&mut self, readiness: &Readiness) -> anyhow::Result<()> {
        loop {
            match *self.leadership.borrow_and_update() {
                Leadership::LeadingUntil(until) if until > Instant::now() => return Ok(()),
                Leadership::Following => readiness.set(Ok(())),
                Leadership::LeadingUntil(_) | Leadership::Unknown => {
                    readiness.set(Err("the API server does not respond to Lease requests"));
                }
            }
            self.leadership.changed().await.context("the candidacy ended")?;
        }
    }

    pub async fn wait_until_deposed(&mut self) {
        loop {
            let until = match *self.leadership.borrow_and_update() {
                Leadership::LeadingUntil(until) if until > Instant::now() => until,
                _ => return,
            };
            tokio::select! {
                // Check again after the deadline, because the Lease may have been renewed while this thread was busy.
                () = sleep_until(until) => {}
                changed = self.leadership.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Releases the Lease, so that another candidate doesn't have to wait for it to expire.
    pub async fn resign(mut self) {
        let _ = self.resign_tx.send(());
        // The election loop drops its sender when it is done.
        let closed = self.leadership.wait_for(|_| false);
        if timeout(Duration::from_secs(2), closed).await.is_err() {
            tracing::warn!("Lease not released: the API server does not answer");
        }
    }
}

/// The Lease as this process last read it.
struct ObservedLease {
    version: Option<String>,
    spec: LeaseSpec,
    /// When this process last saw the Lease change.
    changed_at: Instant,
}

impl ObservedLease {
    fn update(&mut self, lease: Lease) {
        let spec = lease.spec.unwrap_or_default();
        if spec != self.spec {
            (self.spec, self.changed_at) = (spec, Instant::now());
        }
        self.version = lease.metadata.resource_version;
    }

    /// Returns the current holder. client-go writes an empty string if there is none.
    fn holder(&self) -> Option<&str> {
        self.spec.holder_identity.as_deref().filter(|holder| !holder.is_empty())
    }

    fn expires_at(&self, timing: LeaseTiming) -> Instant {
        let seconds = u64::try_from(self.spec.lease_duration_seconds.unwrap_or(0)).unwrap_or(0);
        let capped = Duration::from_secs(seconds).min(MAX_LEASE_DURATION.max(timing.duration));
        self.changed_at + if capped.is_zero() { timing.duration } else { capped }
    }
}

struct ElectionLoop {
    api: Api<Parsed<Lease>>,
    identity: String,
    timing: LeaseTiming,
    state_key: StateKey,
    leadership: watch::Sender<Leadership>,
}

impl ElectionLoop {
    async fn run(self, mut resign_rx: oneshot::Receiver<()>) {
        let mut observed = None;
        let mut logged_cause = None;

        loop {
            let attempt = async {
                let Err(error) = self.acquire_or_renew(&mut observed).await else {
                    logged_cause = None;
                    return;
                };

                // Warn only once per cause. A conflict is normal, and the next round finds out who holds the Lease.
                let cause = daemon::describe_causes(&*error);
                if logged_cause.as_ref() == Some(&cause) || is_conflict(&error) {
                    tracing::debug!(error = %cause, lease = LEASE, "Lease request failed again");
                } else {
                    tracing::warn!(error = %cause, lease = LEASE, "Lease request failed, will retry");
                    logged_cause = Some(cause);
                }
                sleep(self.timing.retry_delay()).await;
            };

            tokio::select! {
                () = attempt => {}
                _ = &mut resign_rx => break,
            }
        }

        let was_leading = *self.leadership.borrow() != Leadership::Following;
        self.set_following();
        if was_leading && let Err(error) = self.release_lease().await {
            tracing::warn!(%error, lease = LEASE, "Lease not released");
        }
    }

    /// Reads the Lease, and then either renews it, acquires it, or waits until it might be free.
    async fn acquire_or_renew(&self, observed: &mut Option<ObservedLease>) -> anyhow::Result<()> {
        let Some(lease) = self.with_timeout(self.api.get_opt(LEASE)).await? else {
            let object = Lease {
                metadata: ObjectMeta {
                    name: Some(LEASE.to_owned()),
                    annotations: Some([(KEY_ANNOTATION.to_owned(), self.state_key.generate(Timestamp::now())?)].into()),
                    ..ObjectMeta::default()
                },
                spec: Some(self.claimed_spec(&LeaseSpec::default())),
            };
            let params = PostParams::default();
            let lease = Parsed { object, fault: None };
            let create = self.api.create(&params, &lease);
            let create = create.inspect_ok(|created| self.adopt_state_key(&created.object));
            return self.write_and_lead(create).await;
        };
        let lease = self.ensure_state_key(lease.object).await;
        self.adopt_state_key(&lease);

        let observed = observed.get_or_insert_with(|| ObservedLease {
            version: None,
            spec: LeaseSpec::default(),
            changed_at: Instant::now(),
        });
        observed.update(lease);

        let is_free = observed.holder().is_none() || observed.expires_at(self.timing) <= Instant::now();
        if is_free || observed.holder() == Some(&self.identity) {
            let spec = json!(self.claimed_spec(&observed.spec));
            let patch = self.patch_spec(observed.version.as_deref(), &spec);
            return self.write_and_lead(patch).await;
        }

        self.set_following();
        self.watch_until_free(observed).await
    }

    /// Adds a key to a Lease that has none, and returns the current Lease. Only the holder replaces an outdated key,
    /// because the allocators' clocks may differ. A failure doesn't hold up the election.
    async fn ensure_state_key(&self, lease: Lease) -> Lease {
        let holder = lease.spec.as_ref().and_then(|spec| spec.holder_identity.as_ref());
        let must_replace = |key| holder == Some(&self.identity) && StateKey::is_outdated(key, Timestamp::now());
        if lease
            .annotations()
            .get(KEY_ANNOTATION)
            .is_some_and(|key| !must_replace(key))
        {
            return lease;
        }

        let add_key = async {
            let annotations = json!({KEY_ANNOTATION: self.state_key.generate(Timestamp::now())?});
            let metadata = json!({"resourceVersion": lease.resource_version(), "annotations": annotations});
            let patch = Patch::Merge(json!({"metadata": metadata}));
            self.with_timeout(self.api.patch(LEASE, &PatchParams::default(), &patch))
                .await
        };
        match add_key.await {
            Ok(patched) => patched.object,
            Err(error) => {
                tracing::debug!(%error, lease = LEASE, "state key not published");
                lease
            }
        }
    }

    fn adopt_state_key(&self, lease: &Lease) {
        if let Some(key) = lease.annotations().get(KEY_ANNOTATION) {
            self.state_key.accept(key);
        }
    }

    /// Patches the Lease's spec. This fails with a conflict if its resourceVersion is no longer `version`.
    async fn patch_spec(&self, version: Option<&str>, spec: &Value) -> kube::Result<Parsed<Lease>> {
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version}, "spec": spec}));
        self.api.patch(LEASE, &PatchParams::default(), &patch).await
    }

    async fn with_timeout<T>(&self, request: impl Future<Output = kube::Result<T>>) -> anyhow::Result<T> {
        let result = timeout(self.timing.request_timeout(), request).await;
        Ok(result.context("the API server does not answer")??)
    }

    /// Builds the spec that makes this process the holder. Fields that don't change are omitted.
    fn claimed_spec(&self, current: &LeaseSpec) -> LeaseSpec {
        let now = MicroTime(Timestamp::now());
        let is_new = current.holder_identity.as_ref() != Some(&self.identity);
        let transitions = current.lease_transitions.unwrap_or(0).saturating_add(1);
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(self.timing.duration.as_secs()).ok(),
            acquire_time: is_new.then(|| now.clone()),
            renew_time: Some(now),
            lease_transitions: is_new.then_some(transitions),
            ..LeaseSpec::default()
        }
    }

    /// Writes the Lease as its holder, and then waits until the next renewal is due. This process's leadership is timed
    /// from before the request was sent, so it ends before any other candidate sees the Lease expire.
    async fn write_and_lead(&self, write: impl Future<Output = kube::Result<Parsed<Lease>>>) -> anyhow::Result<()> {
        let started_at = Instant::now();
        self.with_timeout(write).await?;
        let valid_for = self.timing.duration.saturating_sub(self.timing.safety_margin());
        self.leadership
            .send_replace(Leadership::LeadingUntil(started_at + valid_for));
        sleep_until(started_at + self.timing.renew_interval()).await;
        Ok(())
    }

    /// Watches another holder's Lease until it is released or expires.
    async fn watch_until_free(&self, observed: &mut ObservedLease) -> anyhow::Result<()> {
        let params = WatchParams::default().fields(&format!("metadata.name={LEASE}"));
        let version = observed.version.clone().unwrap_or_default();
        let events = self.with_timeout(self.api.watch(&params, &version)).await?;
        let mut events = std::pin::pin!(events);

        while let Ok(event) = timeout_at(observed.expires_at(self.timing), events.next()).await {
            match event.context("the Lease watch ended")?? {
                WatchEvent::Added(lease) | WatchEvent::Modified(lease) => {
                    self.adopt_state_key(&lease.object);
                    observed.update(lease.object);
                }
                WatchEvent::Bookmark(_) => {}
                WatchEvent::Deleted(_) => break,
                WatchEvent::Error(status) => anyhow::bail!("{status}"),
            }
            if observed.holder().is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Releases the Lease by clearing its fields.
    async fn release_lease(&self) -> anyhow::Result<()> {
        let spec = json!({
            "holderIdentity": null, "leaseDurationSeconds": null, "renewTime": null, "acquireTime": null,
        });
        loop {
            let lease = self.with_timeout(self.api.get(LEASE)).await?.object;
            if lease.spec.and_then(|spec| spec.holder_identity).as_ref() != Some(&self.identity) {
                return Ok(());
            }

            let version = lease.metadata.resource_version.as_deref();
            match self.with_timeout(self.patch_spec(version, &spec)).await {
                // A renewal was still in flight and changed the Lease, so try again.
                Err(error) if is_conflict(&error) => {}
                result => return result.map(drop),
            }
        }
    }

    fn set_following(&self) {
        let follow = |leadership: &mut _| std::mem::replace(leadership, Leadership::Following) != Leadership::Following;
        self.leadership.send_if_modified(follow);
    }
}

fn is_conflict(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 409)
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures::future::join_all;
    use futures::stream;
    use http_body_util::{BodyExt, StreamBody};
    use hyper::body::{Bytes, Frame};
    use hyper::{Request, Response};
    use k8s_openapi::jiff::ToSpan;
    use kube::client::Body;
    use tower::service_fn;

    use super::*;

    const TIMING: LeaseTiming = LeaseTiming {
        duration: Duration::from_secs(4),
    };

    /// A fake API server that stores a single Lease.
    struct FakeLeaseServer {
        lease: watch::Sender<(u32, Value)>,
        annotations: watch::Sender<Value>,
        /// Every nth request hangs, as it would on a dead connection. 0 disables this.
        hang_every: u32,
        requests: AtomicU32,
        /// If set, watches are accepted but never deliver an event.
        has_silent_watches: bool,
    }

    fn json_frame(value: &Value) -> Frame<Bytes> {
        Frame::data(Bytes::from(format!("{value}\n")))
    }

    impl FakeLeaseServer {
        fn new(spec: Value) -> Self {
            Self {
                lease: watch::Sender::new((1, spec)),
                annotations: watch::Sender::new(json!({})),
                hang_every: 0,
                requests: AtomicU32::new(0),
                has_silent_watches: false,
            }
        }

        /// Updates the Lease as another allocator would.
        fn write(&self, spec: &Value) {
            self.lease.send_modify(|(version, current)| {
                *version += 1;
                for (key, value) in spec.as_object().unwrap() {
                    current[key] = value.clone();
                }
            });
        }

        fn lease_json(&self) -> Value {
            let (version, spec) = self.lease.borrow().clone();
            json!({
                "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                "metadata": {"name": LEASE, "namespace": "purelb", "resourceVersion": version.to_string(),
                    "annotations": *self.annotations.borrow()},
                "spec": spec,
            })
        }

        async fn respond(
            self: Arc<Self>,
            request: Request<Body>,
        ) -> Response<http_body_util::combinators::UnsyncBoxBody<Bytes, Infallible>> {
            let number = self.requests.fetch_add(1, Ordering::Relaxed) + 1;
            if self.hang_every > 0 && number.is_multiple_of(self.hang_every) {
                std::future::pending::<()>().await;
            }

            if request.uri().query().is_some_and(|query| query.contains("watch=true")) {
                let is_silent = self.has_silent_watches;
                let changes = stream::unfold((self.lease.subscribe(), self), |(mut changes, server)| async move {
                    changes.changed().await.unwrap();
                    Some((
                        Ok(json_frame(&json!({"type": "MODIFIED", "object": server.lease_json()}))),
                        (changes, server),
                    ))
                });
                let silence = stream::pending();
                return Response::new(if is_silent {
                    StreamBody::new(silence).boxed_unsync()
                } else {
                    StreamBody::new(changes).boxed_unsync()
                });
            }

            let is_write = request.method() == "PATCH";
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let mut code = 200;
            if is_write {
                let patch: Value = serde_json::from_slice(&body).unwrap();
                if patch["metadata"]["resourceVersion"] == self.lease_json()["metadata"]["resourceVersion"] {
                    if let Some(annotations) = patch["metadata"].get("annotations") {
                        self.annotations.send_replace(annotations.clone());
                    }
                    self.write(patch.get("spec").unwrap_or(&json!({})));
                } else {
                    code = 409;
                }
            }

            let response = if code == 200 {
                self.lease_json()
            } else {
                json!({"kind": "Status", "status": "Failure", "reason": "Conflict", "code": code})
            };
            let body = StreamBody::new(stream::iter([Ok(json_frame(&response))])).boxed_unsync();
            Response::builder().status(code).body(body).unwrap()
        }

        fn client(self: &Arc<Self>) -> Client {
            let server = self.clone();
            let handler = move |request| {
                let response = server.clone().respond(request);
                async { Ok::<_, Infallible>(response.await) }
            };
            Client::new(service_fn(handler), "purelb")
        }

        /// Starts a candidate on the test's own runtime instead of a separate thread.
        fn spawn_elector(self: &Arc<Self>, identity: &str) -> LeaderElector {
            self.spawn_elector_with(identity, TIMING, StateKey::default())
        }

        fn spawn_elector_with(
            self: &Arc<Self>,
            identity: &str,
            timing: LeaseTiming,
            state_key: StateKey,
        ) -> LeaderElector {
            let (leadership_tx, leadership) = watch::channel(Leadership::Unknown);
            let (resign_tx, resign_rx) = oneshot::channel();
            let election = ElectionLoop {
                api: Api::namespaced(self.client(), "purelb"),
                identity: identity.to_owned(),
                timing,
                state_key,
                leadership: leadership_tx,
            };
            tokio::spawn(election.run(resign_rx));
            LeaderElector { leadership, resign_tx }
        }
    }

    /// Returns the Lease spec that another allocator would write if its clock were `clock_skew` seconds ahead.
    fn foreign_renewal(clock_skew: i64) -> Value {
        let time = Timestamp::now() + clock_skew.seconds();
        json!({
            "holderIdentity": "other", "leaseDurationSeconds": 4, "renewTime": MicroTime(time), "leaseTransitions": 1,
        })
    }

    async fn time_until_leading(elector: &mut LeaderElector) -> Duration {
        let started_at = Instant::now();
        let is_leading = |leadership: &Leadership| matches!(leadership, Leadership::LeadingUntil(_));
        elector.leadership.wait_for(is_leading).await.unwrap();
        started_at.elapsed()
    }

    #[tokio::test]
    async fn dead_leader_is_replaced_despite_clock_skew() {
        let cases = [3_600, 30, 0, -30, -3_600].map(|clock_skew| async move {
            let server = Arc::new(FakeLeaseServer::new(foreign_renewal(clock_skew)));
            let elapsed = time_until_leading(&mut server.spawn_elector("one")).await;
            assert!(
                elapsed >= TIMING.duration && elapsed < 5 * TIMING.duration,
                "{clock_skew} s ahead: {elapsed:?}"
            );
        });
        join_all(cases).await;
    }

    #[tokio::test]
    async fn live_leader_stays_despite_skew_or_dead_watch() {
        let cases = [(0, false), (-3_600, false), (3_600, false), (0, true), (-3_600, true)];
        let cases = cases.map(|(clock_skew, has_silent_watches)| async move {
            let name = format!("{clock_skew} s ahead, silent watches: {has_silent_watches}");
            let mut server = FakeLeaseServer::new(foreign_renewal(clock_skew));
            server.has_silent_watches = has_silent_watches;
            let server = Arc::new(server);
            let mut elector = server.spawn_elector("one");

            for _ in 0..10 {
                server.write(&foreign_renewal(clock_skew));
                sleep(TIMING.duration / 4).await;
                assert_eq!(*elector.leadership.borrow(), Leadership::Following, "{name}");
            }

            time_until_leading(&mut elector).await;
        });
        join_all(cases).await;
    }

    #[tokio::test]
    async fn allocators_share_state_key_and_replace_a_removed_one() {
        let server = Arc::new(FakeLeaseServer::new(foreign_renewal(0)));
        let keys = [StateKey::default(), StateKey::default()];
        let _electors = [("one", &keys[0]), ("two", &keys[1])]
            .map(|(identity, key)| server.spawn_elector_with(identity, TIMING, key.clone()));
        let shared_key = async || loop {
            let published = server.annotations.borrow()[KEY_ANNOTATION].as_str().map(str::to_owned);
            if published.is_some() && keys.iter().all(|key| key.get() == published) {
                return published;
            }
            sleep(Duration::from_millis(50)).await;
        };

        let first = timeout(10 * TIMING.duration, shared_key()).await.unwrap();
        server.annotations.send_replace(json!({}));
        server.write(&json!({}));
        assert_ne!(timeout(10 * TIMING.duration, shared_key()).await.unwrap(), first);
    }

    #[tokio::test]
    async fn leader_replaces_an_outdated_state_key() {
        let yesterday = StateKey::default().generate(Timestamp::now() - 24.hours()).unwrap();
        let cases = [yesterday.as_str(), "key-without-a-day"].map(async |old| {
            let server = Arc::new(FakeLeaseServer::new(json!({"holderIdentity": "one"})));
            server.annotations.send_replace(json!({KEY_ANNOTATION: old}));
            let key = StateKey::default();
            time_until_leading(&mut server.spawn_elector_with("one", TIMING, key.clone())).await;

            assert_eq!(server.annotations.borrow()[KEY_ANNOTATION], json!(key.get()));
            assert_ne!(key.get().unwrap(), old);
        });
        join_all(cases).await;
    }

    #[test]
    fn foreign_lease_duration_is_capped() {
        let mut observed = ObservedLease {
            version: None,
            spec: LeaseSpec::default(),
            changed_at: Instant::now(),
        };

        for (seconds, expected) in [
            (None, 4),
            (Some(0), 4),
            (Some(-1), 4),
            (Some(15), 15),
            (Some(31_536_000), 300),
        ] {
            observed.spec.lease_duration_seconds = seconds;
            assert_eq!(
                (observed.expires_at(TIMING) - observed.changed_at).as_secs(),
                expected,
                "{seconds:?}"
            );
        }
    }

    #[tokio::test]
    async fn released_lease_is_acquired_at_once() {
        let server = Arc::new(FakeLeaseServer::new(json!({})));
        let timing = LeaseTiming {
            duration: Duration::from_mins(5),
        };
        let mut first = server.spawn_elector_with("one", timing, StateKey::default());
        time_until_leading(&mut first).await;
        let mut second = server.spawn_elector_with("two", timing, StateKey::default());
        second
            .leadership
            .wait_for(|leadership| *leadership == Leadership::Following)
            .await
            .unwrap();

        first.resign().await;
        let acquired = timeout(timing.duration / 10, time_until_leading(&mut second)).await;
        assert!(acquired.is_ok(), "the standby waits for the Lease to expire");
        assert_eq!(server.lease_json()["spec"]["leaseTransitions"], 2);
    }

    #[tokio::test]
    async fn leader_survives_hanging_requests() {
        let cases = [3, 4, 7].map(|hang_every| async move {
            let mut server = FakeLeaseServer::new(json!({}));
            server.hang_every = hang_every;
            let server = Arc::new(server);
            let mut elector = server.spawn_elector("one");
            time_until_leading(&mut elector).await;
            let deposed = timeout(3 * TIMING.duration, elector.wait_until_deposed()).await;
            assert!(deposed.is_err(), "each {hang_every}th request is not answered");
        });
        join_all(cases).await;
    }

    #[tokio::test]
    async fn busy_leader_keeps_renewing_lease() {
        let server = Arc::new(FakeLeaseServer::new(json!({})));
        let client_server = server.clone();
        let client = move || Ok(client_server.client());
        let timing = LeaseTiming {
            duration: Duration::from_secs(6),
        };
        let mut elector = LeaderElector::new(client, "purelb", "one", timing, StateKey::default()).unwrap();
        let is_leading = |leadership: &Leadership| matches!(leadership, Leadership::LeadingUntil(_));
        elector.leadership.wait_for(is_leading).await.unwrap();

        std::thread::sleep(Duration::from_secs(7));
        let deposed = tokio::time::timeout(Duration::from_millis(10), elector.wait_until_deposed()).await;
        assert!(deposed.is_err(), "it did not renew its Lease while it was busy");

        // A takeover is noticed at once.
        server.write(&json!({"holderIdentity": "two"}));
        let deposed = tokio::time::timeout(Duration::from_secs(3), elector.wait_until_deposed()).await;
        assert!(deposed.is_ok(), "two of them decide");
    }
}
