//! Leadership: of several allocators one decides, the one that holds the Lease.
//!
//! As in client-go, nobody's clock counts but one's own: a Lease is free after it has not changed for its duration, since the process
//! saw its last change. The times in it are for readers, and for allocators of earlier releases.
//!
//! - The leader renews the Lease five times in its duration. Each write names the resourceVersion that it follows, so that of two
//!   candidates one gets the Lease, and a leader that has lost it finds out with its next renewal.
//! - A leader that cannot renew stops by itself, [`Times::margin`] before the Lease runs out. The rest is for its requests under way.
//! - Other candidates watch the Lease, so that one takes over within milliseconds if the leader gives it back. If the watch is silent
//!   for the duration, a candidate reads the Lease: perhaps only the watch is dead.
//! - All requests have a time limit ([`Times::patience`]). A connection whose other end has vanished costs one of them.
//!
//! Leadership has a thread and connections of its own. Otherwise a leader that reads thousands of Services on a busy machine renews too
//! late, starts again when it next leads, and never finishes.

use std::time::Duration;

use anyhow::Context;
use crds::{LEASE, Parsed};
use daemon::Ready;
use futures::StreamExt;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams, WatchEvent, WatchParams};
use kube::{Api, Client};
use serde_json::json;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

/// Longest duration that another holder's Lease can have. Anybody with the right may write one of a year.
const LONGEST: Duration = Duration::from_mins(5);

/// How a Lease's duration is divided up.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// Time without renewal after which the Lease is free.
    pub duration: Duration,
}

impl Times {
    /// Time between renewals.
    fn renewal(self) -> Duration {
        self.duration / 5
    }

    /// Time limit of a request. The leader has time for another one after it.
    fn patience(self) -> Duration {
        (self.duration / 4).max(Duration::from_secs(1))
    }

    /// Wait after a request that failed.
    fn pause(self) -> Duration {
        self.duration / 20
    }

    /// How long before the Lease runs out the leader stops by itself.
    fn margin(self) -> Duration {
        (self.duration / 5).max(Duration::from_secs(1))
    }
}

/// The holder of the Lease, as far as is known.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Leadership {
    Unknown,
    Anothers,
    /// This process, until then.
    Ours(Instant),
}

/// A candidate for the Lease.
pub struct Candidate {
    term: watch::Receiver<Leadership>,
    resign: oneshot::Sender<()>,
}

impl Candidate {
    /// Runs for the Lease as `identity`, the Pod's name: a container that is restarted goes on at once. `client` makes a client for this
    /// alone.
    ///
    /// # Errors
    /// When no thread can be started.
    pub fn new(
        client: impl FnOnce() -> anyhow::Result<Client> + Send + 'static,
        namespace: &str,
        identity: &str,
        times: Times,
    ) -> anyhow::Result<Self> {
        let (sender, term) = watch::channel(Leadership::Unknown);
        let (resign, resigned) = oneshot::channel();
        let (namespace, identity) = (namespace.to_owned(), identity.to_owned());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let candidacy = async move {
            let candidacy = Candidacy {
                api: Api::namespaced(client()?, &namespace),
                identity,
                times,
                term: sender,
            };
            candidacy.run(resigned).await;
            anyhow::Ok(())
        };
        std::thread::Builder::new().name("lease".into()).spawn(move || {
            if let Err(error) = runtime.block_on(candidacy) {
                tracing::error!(error = format!("{error:#}"), "cannot run for the Lease");
            }
        })?;
        Ok(Self { term, resign })
    }

    /// Waits until this process leads. Sets `ready` while another one is known to lead.
    ///
    /// # Errors
    /// When the candidacy has ended, which it does not by itself.
    pub async fn elected(&mut self, ready: &Ready) -> anyhow::Result<()> {
        loop {
            match *self.term.borrow_and_update() {
                Leadership::Ours(until) if until > Instant::now() => return Ok(()),
                Leadership::Anothers => ready.set(Ok(())),
                Leadership::Ours(_) | Leadership::Unknown => {
                    ready.set(Err("the API server does not answer about the Lease"));
                }
            }
            self.term.changed().await.context("the candidacy ended")?;
        }
    }

    /// Waits until this process leads no more.
    pub async fn deposed(&mut self) {
        loop {
            let until = match *self.term.borrow_and_update() {
                Leadership::Ours(until) if until > Instant::now() => until,
                _ => return,
            };
            tokio::select! {
                // A process that was busy may find the Lease renewed meanwhile.
                () = sleep_until(until) => {}
                changed = self.term.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Gives the Lease back, so that another candidate need not wait until it runs out.
    pub async fn resign(mut self) {
        let _ = self.resign.send(());
        // The candidacy drops its end of the channel when it is done.
        let end = self.term.wait_for(|_| false);
        if timeout(Duration::from_secs(2), end).await.is_err() {
            tracing::warn!("Lease not released: the API server does not answer");
        }
    }
}

/// The Lease as this process last read it.
struct LeaseState {
    version: Option<String>,
    spec: LeaseSpec,
    /// When this process saw its last change.
    since: Instant,
}

impl LeaseState {
    fn update(&mut self, lease: Lease) {
        let spec = lease.spec.unwrap_or_default();
        if spec != self.spec {
            (self.spec, self.since) = (spec, Instant::now());
        }
        self.version = lease.metadata.resource_version;
    }

    /// The holder; client-go writes an empty one where there is none.
    fn holder(&self) -> Option<&str> {
        self.spec.holder_identity.as_deref().filter(|holder| !holder.is_empty())
    }

    /// When it runs out, unless it is renewed.
    fn end(&self, times: Times) -> Instant {
        let seconds = self
            .spec
            .lease_duration_seconds
            .and_then(|seconds| u64::try_from(seconds).ok());
        let duration = seconds.filter(|seconds| *seconds > 0).map(Duration::from_secs);
        self.since + duration.map_or(times.duration, |duration| duration.min(LONGEST.max(times.duration)))
    }
}

struct Candidacy {
    api: Api<Parsed<Lease>>,
    identity: String,
    times: Times,
    term: watch::Sender<Leadership>,
}

impl Candidacy {
    async fn run(self, mut resigned: oneshot::Receiver<()>) {
        let mut seen = None;
        let mut is_failing = false;
        loop {
            let round = async {
                let result = self.round(&mut seen).await;
                match &result {
                    Ok(()) => {}
                    // One line per interruption. After a conflict the next round finds out who has the Lease.
                    Err(error) if is_failing || is_conflict(error) => {
                        tracing::debug!(%error, lease = LEASE, "request about the Lease failed again");
                    }
                    Err(error) => {
                        tracing::warn!(%error, lease = LEASE, "request about the Lease failed, will retry");
                    }
                }
                is_failing = result.is_err();
                if is_failing {
                    sleep(self.times.pause()).await;
                }
            };
            tokio::select! {
                () = round => {}
                _ = &mut resigned => break,
            }
        }
        let was_leading = *self.term.borrow() != Leadership::Anothers;
        self.lost();
        if was_leading && let Err(error) = self.give_back().await {
            tracing::warn!(%error, lease = LEASE, "Lease not released");
        }
    }

    /// Reads the Lease. Then renews it, takes it, or waits until there is a reason to read it again.
    async fn round(&self, seen: &mut Option<LeaseState>) -> anyhow::Result<()> {
        let Some(lease) = self.limited(self.api.get_opt(LEASE)).await? else {
            let object = Lease {
                metadata: ObjectMeta {
                    name: Some(LEASE.to_owned()),
                    ..ObjectMeta::default()
                },
                spec: Some(self.claim(&LeaseSpec::default())),
            };
            let parameters = PostParams::default();
            return self
                .hold(self.api.create(&parameters, &Parsed { object, fault: None }))
                .await;
        };
        let seen = seen.get_or_insert_with(|| LeaseState {
            version: None,
            spec: LeaseSpec::default(),
            since: Instant::now(),
        });
        seen.update(lease.object);
        let is_free = seen.holder().is_none() || seen.end(self.times) <= Instant::now();
        if is_free || seen.holder() == Some(&self.identity) {
            let patch = json!({"metadata": {"resourceVersion": seen.version}, "spec": self.claim(&seen.spec)});
            let parameters = PatchParams::default();
            return self
                .hold(self.api.patch(LEASE, &parameters, &Patch::Merge(patch)))
                .await;
        }
        self.lost();
        self.watch(seen).await
    }

    async fn limited<T>(&self, request: impl Future<Output = kube::Result<T>>) -> anyhow::Result<T> {
        let answer = timeout(self.times.patience(), request).await;
        Ok(answer.context("the API server does not answer")??)
    }

    /// The Lease with this process as its holder. Fields that do not change are absent.
    fn claim(&self, known: &LeaseSpec) -> LeaseSpec {
        let now = MicroTime(Timestamp::now());
        let is_new = known.holder_identity.as_ref() != Some(&self.identity);
        let transitions = known.lease_transitions.unwrap_or(0).saturating_add(1);
        LeaseSpec {
            holder_identity: Some(self.identity.clone()),
            lease_duration_seconds: i32::try_from(self.times.duration.as_secs()).ok(),
            acquire_time: is_new.then(|| now.clone()),
            renew_time: Some(now),
            lease_transitions: is_new.then_some(transitions),
            ..LeaseSpec::default()
        }
    }

    /// Writes the Lease as its holder, and waits until it has to be renewed. The term counts from before the request: then all other
    /// candidates see the change later.
    async fn hold(&self, write: impl Future<Output = kube::Result<Parsed<Lease>>>) -> anyhow::Result<()> {
        let began = Instant::now();
        self.limited(write).await?;
        let left = self.times.duration.saturating_sub(self.times.margin());
        self.term.send_replace(Leadership::Ours(began + left));
        sleep_until(began + self.times.renewal()).await;
        Ok(())
    }

    /// Watches another holder's Lease until it is given back, or not heard of for its duration.
    async fn watch(&self, seen: &mut LeaseState) -> anyhow::Result<()> {
        let parameters = WatchParams::default().fields(&format!("metadata.name={LEASE}"));
        let version = seen.version.clone().unwrap_or_default();
        let events = self.limited(self.api.watch(&parameters, &version)).await?;
        let mut events = std::pin::pin!(events);
        while let Ok(event) = timeout_at(seen.end(self.times), events.next()).await {
            match event.context("the watch of the Lease ended")?? {
                WatchEvent::Added(lease) | WatchEvent::Modified(lease) => seen.update(lease.object),
                WatchEvent::Bookmark(_) => {}
                WatchEvent::Deleted(_) => break,
                WatchEvent::Error(status) => anyhow::bail!("{status}"),
            }
            if seen.holder().is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Frees the Lease, in the way that earlier releases understand.
    async fn give_back(&self) -> anyhow::Result<()> {
        let none = || serde_json::Value::Null;
        let spec = json!({
            "holderIdentity": none(), "leaseDurationSeconds": none(), "renewTime": none(), "acquireTime": none(),
        });
        loop {
            let lease = self.limited(self.api.get(LEASE)).await?.object;
            if lease.spec.and_then(|spec| spec.holder_identity).as_ref() != Some(&self.identity) {
                return Ok(());
            }
            let patch = json!({"metadata": {"resourceVersion": lease.metadata.resource_version}, "spec": spec});
            let parameters = PatchParams::default();
            let patch = Patch::Merge(patch);
            match self.limited(self.api.patch(LEASE, &parameters, &patch)).await {
                // A renewal was still under way.
                Err(error) if is_conflict(&error) => {}
                done => return done.map(drop),
            }
        }
    }

    fn lost(&self) {
        self.term.send_if_modified(|term| {
            let is_news = *term != Leadership::Anothers;
            *term = Leadership::Anothers;
            is_news
        });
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
    use serde_json::Value;
    use tower::service_fn;

    use super::*;

    const TIMES: Times = Times {
        duration: Duration::from_secs(4),
    };

    /// An API server that has one Lease.
    struct Server {
        lease: watch::Sender<(u32, Value)>,
        /// Each so many-th request is never answered, as by a connection whose other end has vanished. 0: all are answered.
        unanswered: u32,
        requests: AtomicU32,
        /// Watches begin and stay silent.
        has_silent_watches: bool,
    }

    fn frame(answer: &Value) -> Frame<Bytes> {
        Frame::data(Bytes::from(format!("{answer}\n")))
    }

    impl Server {
        fn new(spec: Value) -> Self {
            Self {
                lease: watch::Sender::new((1, spec)),
                unanswered: 0,
                requests: AtomicU32::new(0),
                has_silent_watches: false,
            }
        }

        /// Writes as another allocator.
        fn write(&self, spec: &Value) {
            self.lease.send_modify(|(version, known)| {
                *version += 1;
                for (key, value) in spec.as_object().unwrap() {
                    known[key] = value.clone();
                }
            });
        }

        fn shown(&self) -> Value {
            let (version, spec) = self.lease.borrow().clone();
            json!({
                "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                "metadata": {"name": LEASE, "namespace": "purelb", "resourceVersion": version.to_string()}, "spec": spec,
            })
        }

        async fn answer(
            self: Arc<Self>,
            request: Request<Body>,
        ) -> Response<http_body_util::combinators::UnsyncBoxBody<Bytes, Infallible>> {
            let number = self.requests.fetch_add(1, Ordering::Relaxed) + 1;
            if self.unanswered > 0 && number.is_multiple_of(self.unanswered) {
                std::future::pending::<()>().await;
            }
            if request.uri().query().is_some_and(|query| query.contains("watch=true")) {
                let is_silent = self.has_silent_watches;
                let changes = stream::unfold((self.lease.subscribe(), self), |(mut changes, server)| async move {
                    changes.changed().await.unwrap();
                    Some((
                        Ok(frame(&json!({"type": "MODIFIED", "object": server.shown()}))),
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
                if patch["metadata"]["resourceVersion"] == self.shown()["metadata"]["resourceVersion"] {
                    self.write(&patch["spec"]);
                } else {
                    code = 409;
                }
            }
            let answer = if code == 200 {
                self.shown()
            } else {
                json!({"kind": "Status", "status": "Failure", "reason": "Conflict", "code": code})
            };
            let body = StreamBody::new(stream::iter([Ok(frame(&answer))])).boxed_unsync();
            Response::builder().status(code).body(body).unwrap()
        }

        fn client(self: &Arc<Self>) -> Client {
            let server = self.clone();
            let answer = move |request| {
                let answer = server.clone().answer(request);
                async { Ok::<_, Infallible>(answer.await) }
            };
            Client::new(service_fn(answer), "purelb")
        }

        /// A candidate in the test's own runtime.
        fn candidate(self: &Arc<Self>, identity: &str) -> Candidate {
            let (sender, term) = watch::channel(Leadership::Unknown);
            let (resign, resigned) = oneshot::channel();
            let candidacy = Candidacy {
                api: Api::namespaced(self.client(), "purelb"),
                identity: identity.to_owned(),
                times: TIMES,
                term: sender,
            };
            tokio::spawn(candidacy.run(resigned));
            Candidate { term, resign }
        }
    }

    /// The Lease as another allocator writes it, whose clock is ahead by this much.
    fn renewal(ahead: i64) -> Value {
        let time = Timestamp::now() + ahead.seconds();
        json!({"holderIdentity": "other", "leaseDurationSeconds": 4, "renewTime": MicroTime(time), "leaseTransitions": 1})
    }

    /// Waits until this candidate leads, and returns how long that took.
    async fn leads_after(candidate: &mut Candidate) -> Duration {
        let began = Instant::now();
        let leads = |term: &Leadership| matches!(term, Leadership::Ours(_));
        candidate.term.wait_for(leads).await.unwrap();
        began.elapsed()
    }

    #[tokio::test]
    async fn a_dead_leader_is_followed_after_the_duration_whatever_its_clock_said() {
        let cases = [3_600, 30, 0, -30, -3_600].map(|ahead| async move {
            let server = Arc::new(Server::new(renewal(ahead)));
            let took = leads_after(&mut server.candidate("one")).await;
            assert!(
                took >= TIMES.duration && took < 5 * TIMES.duration,
                "{ahead} s ahead: {took:?}"
            );
        });
        join_all(cases).await;
    }

    #[tokio::test]
    async fn a_living_leader_stays_whatever_its_clock_says_and_though_the_watch_is_dead() {
        let cases = [(0, false), (-3_600, false), (3_600, false), (0, true), (-3_600, true)];
        let cases = cases.map(|(ahead, has_silent_watches)| async move {
            let name = format!("{ahead} s ahead, silent watches: {has_silent_watches}");
            let mut server = Server::new(renewal(ahead));
            server.has_silent_watches = has_silent_watches;
            let server = Arc::new(server);
            let mut candidate = server.candidate("one");
            for _ in 0..10 {
                server.write(&renewal(ahead));
                sleep(TIMES.duration / 4).await;
                assert_eq!(*candidate.term.borrow(), Leadership::Anothers, "{name}");
            }
            leads_after(&mut candidate).await;
        });
        join_all(cases).await;
    }

    #[test]
    fn a_lease_of_a_year_that_nobody_renews_is_free_after_minutes() {
        let mut seen = LeaseState {
            version: None,
            spec: LeaseSpec::default(),
            since: Instant::now(),
        };
        for (seconds, expected) in [
            (None, 4),
            (Some(0), 4),
            (Some(-1), 4),
            (Some(15), 15),
            (Some(31_536_000), 300),
        ] {
            seen.spec.lease_duration_seconds = seconds;
            assert_eq!((seen.end(TIMES) - seen.since).as_secs(), expected, "{seconds:?}");
        }
    }

    #[tokio::test]
    async fn a_lease_that_is_given_back_is_taken_at_once() {
        let server = Arc::new(Server::new(json!({})));
        let mut one = server.candidate("one");
        leads_after(&mut one).await;
        let mut two = server.candidate("two");
        two.term.wait_for(|term| *term == Leadership::Anothers).await.unwrap();
        one.resign().await;
        let took = leads_after(&mut two).await;
        assert!(took < TIMES.duration / 2, "{took:?}");
        assert_eq!(server.shown()["spec"]["leaseTransitions"], 2);
    }

    #[tokio::test]
    async fn a_leader_survives_connections_that_die_in_silence() {
        let cases = [3, 4, 7].map(|unanswered| async move {
            let mut server = Server::new(json!({}));
            server.unanswered = unanswered;
            let server = Arc::new(server);
            let mut candidate = server.candidate("one");
            leads_after(&mut candidate).await;
            let deposed = timeout(3 * TIMES.duration, candidate.deposed()).await;
            assert!(deposed.is_err(), "each {unanswered}th request is not answered");
        });
        join_all(cases).await;
    }

    #[tokio::test]
    async fn a_leader_that_is_busy_for_longer_than_its_lease_lasts_goes_on() {
        let server = Arc::new(Server::new(json!({})));
        let of_client = server.clone();
        let client = move || Ok(of_client.client());
        let times = Times {
            duration: Duration::from_secs(6),
        };
        let mut candidate = Candidate::new(client, "purelb", "one", times).unwrap();
        let leads = |term: &Leadership| matches!(term, Leadership::Ours(_));
        candidate.term.wait_for(leads).await.unwrap();
        std::thread::sleep(Duration::from_secs(7));
        let deposed = tokio::time::timeout(Duration::from_millis(10), candidate.deposed()).await;
        assert!(deposed.is_err(), "it did not renew its Lease while it was busy");

        // Another takes it: that is noticed at once.
        server.write(&json!({"holderIdentity": "two"}));
        let deposed = tokio::time::timeout(Duration::from_secs(3), candidate.deposed()).await;
        assert!(deposed.is_ok(), "two of them decide");
    }
}
