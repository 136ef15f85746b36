//! Leader election: only the allocator that holds the Lease makes decisions.
//!
//! As in client-go, only the local clock counts: a Lease is free when this process has seen no change for its duration.
//! The timestamps in it are for people, and for allocators of earlier releases.
//!
//! - The leader renews the Lease five times in its duration. Each write names the resourceVersion that it follows, so
//!   that of two candidates one gets the Lease, and a leader that has lost it finds out with its next renewal.
//! - A leader that cannot renew stops by itself, `LeaseTiming::safety_margin` before the Lease runs out. The rest is
//!   for its requests in flight.
//! - Other candidates watch the Lease, so that one takes over within milliseconds if the leader releases it. If the
//!   watch is silent for the duration, a candidate reads the Lease: perhaps only the watch is dead.
//! - All requests have a time limit (`LeaseTiming::request_timeout`). A connection whose other end has vanished costs
//!   one of them.
//!
//! Leadership has a thread and connections of its own. Otherwise a leader that reads thousands of Services on a busy
//! machine renews too late, starts again when it next leads, and never finishes.

use std::time::Duration;

use anyhow::Context;
use crds::{LEASE, Parsed};
use daemon::Readiness;
use futures::StreamExt;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams, WatchEvent, WatchParams};
use kube::{Api, Client};
use serde_json::{Value, json};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// Caps the duration of another holder's Lease. Anybody with write access could set it to a year.
const MAX_LEASE_DURATION: Duration = Duration::from_mins(5);

/// The intervals that derive from the Lease's duration.
#[derive(Clone, Copy, Debug)]
pub struct LeaseTiming {
    /// Time without renewal after which the Lease is free.
    pub duration: Duration,
}

impl LeaseTiming {
    fn renew_interval(self) -> Duration {
        self.duration / 5
    }

    /// Leaves the leader time for another request.
    fn request_timeout(self) -> Duration {
        (self.duration / 4).max(Duration::from_secs(1))
    }

    fn retry_delay(self) -> Duration {
        self.duration / 20
    }

    /// How long before the Lease runs out the leader stops by itself.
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

/// Handle of the thread that competes for the Lease.
pub struct LeaderElector {
    leadership: watch::Receiver<Leadership>,
    resign_tx: oneshot::Sender<()>,
}

impl LeaderElector {
    /// Competes for the Lease as `identity`, the Pod's name, so a restarted container leads again at once.
    /// `make_client` creates a client for the election alone.
    ///
    /// # Errors
    /// When no thread can be started.
    pub fn new(
        make_client: impl FnOnce() -> anyhow::Result<Client> + Send + 'static,
        namespace: &str,
        identity: &str,
        timing: LeaseTiming,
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

    /// Waits until this process leads. Reports ready while another one is known to lead.
    ///
    /// # Errors
    /// When the election thread has ended, which it does not by itself.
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
                // A process that was busy may find the Lease renewed meanwhile.
                () = sleep_until(until) => {}
                changed = self.leadership.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Releases the Lease, so that another candidate need not wait until it expires.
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
    /// When this process saw its last change.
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

    /// client-go writes an empty string for no holder.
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

                // One line per cause. After a conflict the next round finds out who has the Lease.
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

    /// Reads the Lease. Then renews it, takes it, or waits until there is a reason to read it again.
    async fn acquire_or_renew(&self, observed: &mut Option<ObservedLease>) -> anyhow::Result<()> {
        let Some(lease) = self.with_timeout(self.api.get_opt(LEASE)).await? else {
            let object = Lease {
                metadata: ObjectMeta {
                    name: Some(LEASE.to_owned()),
                    ..ObjectMeta::default()
                },
                spec: Some(self.claimed_spec(&LeaseSpec::default())),
            };
            let params = PostParams::default();
            let lease = Parsed { object, fault: None };
            return self.write_and_lead(self.api.create(&params, &lease)).await;
        };

        let observed = observed.get_or_insert_with(|| ObservedLease {
            version: None,
            spec: LeaseSpec::default(),
            changed_at: Instant::now(),
        });
        observed.update(lease.object);

        let is_free = observed.holder().is_none() || observed.expires_at(self.timing) <= Instant::now();
        if is_free || observed.holder() == Some(&self.identity) {
            let spec = json!(self.claimed_spec(&observed.spec));
            let patch = self.patch_spec(observed.version.as_deref(), &spec);
            return self.write_and_lead(patch).await;
        }

        self.set_following();
        self.watch_until_free(observed).await
    }

    /// Fails with a conflict if the Lease has another resourceVersion.
    async fn patch_spec(&self, version: Option<&str>, spec: &Value) -> kube::Result<Parsed<Lease>> {
        let patch = Patch::Merge(json!({"metadata": {"resourceVersion": version}, "spec": spec}));
        self.api.patch(LEASE, &PatchParams::default(), &patch).await
    }

    async fn with_timeout<T>(&self, request: impl Future<Output = kube::Result<T>>) -> anyhow::Result<T> {
        let result = timeout(self.timing.request_timeout(), request).await;
        Ok(result.context("the API server does not answer")??)
    }

    /// The Lease with this process as its holder. Fields that do not change are absent.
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

    /// Writes the Lease as its holder, and waits until it has to be renewed. The term counts from before the request,
    /// so it ends before any other candidate sees it expire.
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
                WatchEvent::Added(lease) | WatchEvent::Modified(lease) => observed.update(lease.object),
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

    /// Frees the Lease, in the way that earlier releases understand.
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
                // A renewal was still in flight.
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

    /// An API server that has one Lease.
    struct FakeLeaseServer {
        lease: watch::Sender<(u32, Value)>,
        /// Every nth request hangs, as on a connection whose peer has vanished. With 0 none does.
        hang_every: u32,
        requests: AtomicU32,
        /// Watches begin and stay silent.
        has_silent_watches: bool,
    }

    fn json_frame(value: &Value) -> Frame<Bytes> {
        Frame::data(Bytes::from(format!("{value}\n")))
    }

    impl FakeLeaseServer {
        fn new(spec: Value) -> Self {
            Self {
                lease: watch::Sender::new((1, spec)),
                hang_every: 0,
                requests: AtomicU32::new(0),
                has_silent_watches: false,
            }
        }

        /// Writes as another allocator.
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
                "metadata": {"name": LEASE, "namespace": "purelb", "resourceVersion": version.to_string()},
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
                    self.write(&patch["spec"]);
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

        /// A candidate in the test's own runtime.
        fn spawn_elector(self: &Arc<Self>, identity: &str) -> LeaderElector {
            self.spawn_elector_with(identity, TIMING)
        }

        fn spawn_elector_with(self: &Arc<Self>, identity: &str, timing: LeaseTiming) -> LeaderElector {
            let (leadership_tx, leadership) = watch::channel(Leadership::Unknown);
            let (resign_tx, resign_rx) = oneshot::channel();
            let election = ElectionLoop {
                api: Api::namespaced(self.client(), "purelb"),
                identity: identity.to_owned(),
                timing,
                leadership: leadership_tx,
            };
            tokio::spawn(election.run(resign_rx));
            LeaderElector { leadership, resign_tx }
        }
    }

    /// The Lease as another allocator writes it, whose clock is `clock_skew` seconds ahead.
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
        let mut first = server.spawn_elector_with("one", timing);
        time_until_leading(&mut first).await;
        let mut second = server.spawn_elector_with("two", timing);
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
        let mut elector = LeaderElector::new(client, "purelb", "one", timing).unwrap();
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
