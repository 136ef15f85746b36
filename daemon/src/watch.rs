//! Watches Kubernetes objects, with retries, backoff and relisting.

mod interruptions;

use std::fmt::Debug;
use std::task::{Poll, ready};
use std::time::Duration;

use crds::event::{Notice, Reason};
use crds::parsed::{ParseFault, Parsed};
use futures::{Stream, StreamExt, TryStreamExt, stream};
use kube::api::Api;
use kube::runtime::watcher;
use kube::{Client, Resource};
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use self::interruptions::{is_idle_timeout, report_interruptions, signal_accepted_watches};
use crate::api_request::ApiError;
use crate::backoff::{Backoff, MAX_BACKOFF, MIN_BACKOFF};
use crate::error_chain::describe_causes;
use crate::event_recorder::EventRecorder;
use crate::paging::MIN_PAGE_LIMIT;
use crate::parse_faults::ParseFaultLog;

/// Allows only one list operation at a time, so that only one list's pages are in memory at once.
static LISTING_LOCK: Semaphore = Semaphore::const_new(1);

/// A watch is restarted with a new list request after this many failures without an event in between.
const MAX_FAILURES_PER_VERSION: u32 = 3;

/// The field and label selectors for a watch. The default value selects all objects.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatchSelector {
    pub fields: Option<&'static str>,
    pub labels: Option<&'static str>,
}

impl WatchSelector {
    /// Selects Services of type `LoadBalancer`. This field selector needs Kubernetes 1.31 or later. Resource quotas can
    /// limit the number of these Services separately from other types.
    pub const LOAD_BALANCERS: Self = Self {
        fields: Some("spec.type=LoadBalancer"),
        labels: None,
    };

    /// Selects all other Services that kube-proxy handles, which excludes headless ones.
    pub const OTHER_SERVICES: Self = Self {
        fields: Some("spec.type!=LoadBalancer,spec.clusterIP!=None"),
        labels: None,
    };

    fn watcher_config(self) -> watcher::Config {
        watcher::Config {
            field_selector: self.fields.map(ToOwned::to_owned),
            label_selector: self.labels.map(ToOwned::to_owned),
            page_size: u32::try_from(MIN_PAGE_LIMIT).ok(),
            ..watcher::Config::default()
        }
    }
}

/// A kind of object that can be watched.
pub trait WatchedKind: Resource + Clone + DeserializeOwned + Debug + Send + 'static {}

impl<K: Resource + Clone + DeserializeOwned + Debug + Send + 'static> WatchedKind for K {}

/// Watches one kind of object, and sends each event to `inputs` after passing it through `wrap`. The watch ends when
/// the receiver is dropped. It reconnects with a [`Backoff`], and relists if it keeps failing at the same
/// resourceVersion.
///
/// Managed fields are stripped, and an object that no longer matches the selector counts as deleted. Unreadable fields
/// are omitted and logged: see [`Parsed`].
pub fn spawn_watch<K: WatchedKind, Input: Send + 'static>(
    api: Api<Parsed<K>>,
    selector: WatchSelector,
    inputs: &mpsc::UnboundedSender<Input>,
    wrap: fn(watcher::Event<K>) -> Input,
) {
    spawn_forwarder(
        plural_name(&api),
        relisting_watcher(api, selector),
        inputs,
        wrap,
        |_, _| {},
    );
}

/// Like [`spawn_watch`], but also emits a Kubernetes event for each object with an unreadable field.
pub fn spawn_watch_with_events<K: WatchedKind<DynamicType = ()>, Input: Send + 'static>(
    api: Api<Parsed<K>>,
    selector: WatchSelector,
    recorder: &EventRecorder,
    inputs: &mpsc::UnboundedSender<Input>,
    wrap: fn(watcher::Event<K>) -> Input,
) {
    let report = fault_reporter(Some(recorder.clone()));
    spawn_forwarder(
        plural_name(&api),
        relisting_watcher(api, selector),
        inputs,
        wrap,
        report,
    );
}

/// Reports whether a watch is receiving updates from the API server. A routine renewal or an idle timeout doesn't count
/// as an interruption.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchStatus {
    /// The plural name of the kind, such as `services`.
    pub resource: String,
    /// Why the watch is interrupted. `None` once it has resumed.
    pub error: Option<ApiError>,
}

impl WatchStatus {
    /// A starting API server may deny access for up to this long. A denied watch is retried just after this time,
    /// regardless of its backoff, to find out whether the denial is permanent.
    pub const DENIAL_GRACE: Duration = Duration::from_secs(5);
}

/// Like [`spawn_watch`] across all namespaces, but also sends a [`WatchStatus`] whenever the watch fails or resumes. If
/// a `recorder` is given, unreadable fields are reported as Kubernetes events.
pub fn spawn_watch_with_status<K: WatchedKind<DynamicType = ()>, Input: Send + 'static>(
    client: Client,
    selector: WatchSelector,
    recorder: Option<&EventRecorder>,
    inputs: &mpsc::UnboundedSender<Input>,
    wrap: fn(watcher::Event<K>) -> Input,
    wrap_status: fn(WatchStatus) -> Input,
) {
    let (client, accepted) = signal_accepted_watches(client);
    let api = Api::<Parsed<K>>::all(client);
    let resource = plural_name(&api);

    let (name, sender) = (resource.clone(), inputs.clone());
    let events = report_interruptions(relisting_watcher(api, selector), accepted, move |error| {
        let status = WatchStatus {
            resource: name.clone(),
            error: error.map(to_api_error),
        };
        _ = sender.send(wrap_status(status));
    });
    spawn_forwarder(resource, events, inputs, wrap, fault_reporter(recorder.cloned()));
}

fn plural_name<K: Resource>(api: &Api<K>) -> String {
    api.resource_url().rsplit('/').next().unwrap_or_default().to_owned()
}

fn fault_reporter<K: WatchedKind<DynamicType = ()>>(recorder: Option<EventRecorder>) -> impl Fn(&K, &ParseFault) {
    move |object, fault| {
        if let Some(recorder) = &recorder {
            recorder.emit_event(object, &Notice::warning(Reason::FieldUnreadable, fault.to_string()));
        }
    }
}

fn spawn_forwarder<K: WatchedKind, Input: Send + 'static>(
    resource: String,
    events: impl Stream<Item = Result<watcher::Event<Parsed<K>>, watcher::Error>> + Send + 'static,
    inputs: &mpsc::UnboundedSender<Input>,
    wrap: fn(watcher::Event<K>) -> Input,
    report: impl Fn(&K, &ParseFault) + Send + 'static,
) {
    let mut faults = ParseFaultLog::new(resource.clone());
    let events = events.map_ok(move |event| faults.apply_event(event, &report));

    let inputs = inputs.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = forward_events(&resource, events, &LISTING_LOCK, &inputs, wrap) => {}
            () = inputs.closed() => {}
        }
    });
}

/// Wraps kube's watcher, and restarts it if it gets stuck. Without this wrapper, the watcher would only relist if its
/// resourceVersion had expired.
fn relisting_watcher<K: WatchedKind>(
    api: Api<K>,
    selector: WatchSelector,
) -> impl Stream<Item = Result<watcher::Event<K>, watcher::Error>> {
    let start = move || watcher(api.clone(), selector.watcher_config()).boxed();
    let mut events = start();
    let mut failures = 0;

    stream::poll_fn(move |context| {
        let event = ready!(events.poll_next_unpin(context));
        match &event {
            // Relist immediately, because kube would just skip the event that it can't parse.
            Some(Err(watcher::Error::WatchFailed(kube::Error::SerdeError(_)))) => failures = MAX_FAILURES_PER_VERSION,
            Some(Err(error)) => failures += u32::from(may_depend_on_version(error)),
            _ => failures = 0,
        }

        if failures >= MAX_FAILURES_PER_VERSION {
            events = start();
        }
        Poll::Ready(event)
    })
}

/// Whether the error might go away with a newer resourceVersion. That isn't the case if the API server is unreachable
/// or overloaded, and having every agent relist would only add load when it recovers.
fn may_depend_on_version(error: &watcher::Error) -> bool {
    match error {
        watcher::Error::WatchFailed(_) => true,
        watcher::Error::WatchError(_) | watcher::Error::WatchStartFailed(_) => {
            !matches!(to_api_error(error).code(), None | Some(401 | 403 | 429 | 502 | 503))
        }
        watcher::Error::InitialListFailed(_) | watcher::Error::NoResourceVersion => false,
    }
}

async fn forward_events<K, Input>(
    resource: &str,
    events: impl Stream<Item = Result<watcher::Event<K>, watcher::Error>>,
    listing_lock: &Semaphore,
    inputs: &mpsc::UnboundedSender<Input>,
    wrap: fn(watcher::Event<K>) -> Input,
) {
    let mut events = std::pin::pin!(events);
    let mut permit = None;
    let mut backoff = Backoff::default();
    let mut resumed_at = Instant::now();
    let mut was_stuck = false;
    let mut recheck_at = None;

    while let Some(event) = events.next().await {
        match event {
            // Take the lock here, because the first page is only requested when the stream is polled again after
            // `Init`.
            Ok(watcher::Event::Init) => permit = listing_lock.acquire().await.ok(),
            Ok(watcher::Event::InitApply(_)) => {}
            // Don't reset the backoff. The next watch may fail in the same way, which must not cause a rapid series of
            // relists.
            Ok(watcher::Event::InitDone) if was_stuck => drop(permit.take()),
            // Only a complete list or a watch event counts as success. A failed list starts over with another `Init`.
            Ok(_) => {
                drop(permit.take());
                backoff.record_success();
            }
            Err(_) => drop(permit.take()),
        }

        match event {
            Ok(event) => {
                if inputs.send(wrap(event)).is_err() {
                    return;
                }
            }
            Err(error) => {
                // A watch that lasted this long was working, even if it delivered no events.
                if resumed_at.elapsed() > 2 * MAX_BACKOFF {
                    backoff.record_success();
                }

                was_stuck = may_depend_on_version(&error);
                let was_idle = is_idle_timeout(&error);
                let error = to_api_error(&error);
                if !error.is_access_denied() || !backoff.is_failing() {
                    recheck_at = None;
                }
                let retry = backoff.record_failure(&error);
                if was_idle {
                    // An API server sends no bookmarks for a kind that doesn't change. If it is down, the list fails.
                    tracing::debug!(resource, "watch idle, listing again");
                } else if retry.is_new_cause {
                    tracing::warn!(resource, %error, "watch interrupted, will retry");
                } else {
                    tracing::debug!(resource, %error, "watch still interrupted");
                }

                let now = Instant::now();
                if error.is_access_denied() {
                    recheck_at.get_or_insert(now + WatchStatus::DENIAL_GRACE + MIN_BACKOFF);
                }
                let retry_at = now + retry.delay;
                tokio::time::sleep_until(recheck_at.filter(|at| now < *at && *at < retry_at).unwrap_or(retry_at)).await;
                resumed_at = Instant::now();
            }
        }
    }
}

fn to_api_error(error: &watcher::Error) -> ApiError {
    use watcher::Error::{InitialListFailed, WatchError, WatchFailed, WatchStartFailed};
    match error {
        InitialListFailed(kube::Error::Service(error)) | WatchStartFailed(kube::Error::Service(error))
            if let Some(rejection) = error.downcast_ref::<ApiError>() =>
        {
            rejection.clone()
        }
        WatchError(status) => ApiError::Rejected {
            code: status.code,
            message: status.message.clone(),
            retry_after: None,
        },
        InitialListFailed(cause) | WatchStartFailed(cause) | WatchFailed(cause) => {
            ApiError::Unreachable(describe_causes(cause))
        }
        watcher::Error::NoResourceVersion => ApiError::Unreachable(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use crds::store::{Store, StoredObject};
    use http_body_util::StreamBody;
    use hyper::body::{Bytes, Frame};
    use k8s_openapi::api::core::v1::ConfigMap;
    use watcher::Event::{Apply, Init, InitApply, InitDone};

    use super::*;
    use crate::api_client::{ClientTimeouts, wrap_for_watches};

    fn config_map(name: &str, version: u64) -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.namespace = Some("ns".into());
        object.metadata.name = Some(name.into());
        object.metadata.uid = Some(name.into());
        object.metadata.resource_version = Some(version.to_string());
        object
    }

    #[tokio::test]
    async fn kinds_are_listed_one_at_a_time() {
        let listing_lock: &'static Semaphore = Box::leak(Box::new(Semaphore::new(1)));
        let (sender, mut received) = mpsc::unbounded_channel();
        let spawn_kind = |name: &'static str, wrap: fn(watcher::Event<ConfigMap>) -> (&'static str, bool)| {
            let (events, source) = mpsc::unbounded_channel();
            let source = futures::stream::unfold(source, async |mut source| Some((source.recv().await?, source)));
            let sender = sender.clone();
            tokio::spawn(async move { forward_events("services", source, listing_lock, &sender, wrap).await });
            move |event| events.send(event).unwrap_or_else(|_| panic!("{name} has ended"))
        };
        let first = spawn_kind("first", |event| ("first", matches!(event, Init)));
        let second = spawn_kind("second", |event| ("second", matches!(event, Init)));

        first(Ok(Init));
        assert_eq!(received.recv().await, Some(("first", true)));
        second(Ok(Init));
        first(Ok(InitApply(config_map("a", 1))));
        assert_eq!(received.recv().await, Some(("first", false)));
        tokio::task::yield_now().await;
        assert!(received.try_recv().is_err(), "the second waits");

        first(Err(watcher::Error::NoResourceVersion));
        first(Ok(Init));
        assert_eq!(received.recv().await, Some(("second", true)));
        second(Ok(InitDone));
        assert_eq!(received.recv().await, Some(("second", false)));
        assert_eq!(received.recv().await, Some(("first", true)));

        second(Ok(Apply(config_map("b", 2))));
        assert_eq!(received.recv().await, Some(("second", false)), "what is listed goes on");
    }

    /// A canned HTTP response. If `stays_open` is set, its body never ends.
    struct FakeResponse {
        code: u16,
        retry_after: Option<u32>,
        body: String,
        stays_open: bool,
    }

    impl FakeResponse {
        fn new(code: u16, body: &str) -> Self {
            Self {
                code,
                retry_after: None,
                body: body.to_string(),
                stays_open: false,
            }
        }
    }

    /// Returns a client for a fake server that responds with `respond(is_watch, request_number)`, and counters for its
    /// list and watch requests.
    fn fake_server(
        respond: impl Fn(bool, usize) -> FakeResponse + Send + Sync + 'static,
    ) -> (Client, Arc<[AtomicUsize; 2]>) {
        let requests: Arc<[AtomicUsize; 2]> = Arc::default();
        let (respond, counters) = (Arc::new(respond), requests.clone());
        let client = kube::Client::new(
            tower::service_fn(move |request: http::Request<kube::client::Body>| {
                let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
                let number = counters[usize::from(is_watch)].fetch_add(1, Ordering::Relaxed);
                let reply = respond(is_watch, number);

                let mut response = http::Response::builder().status(reply.code);
                if let Some(seconds) = reply.retry_after {
                    response = response.header("retry-after", seconds);
                }

                let frame = Some(reply.body).filter(|body| !body.is_empty());
                let frame = frame.map(|body| Ok::<_, Infallible>(Frame::data(Bytes::from(body))));
                let rest = if reply.stays_open {
                    futures::stream::pending().left_stream()
                } else {
                    futures::stream::empty().right_stream()
                };
                let body = StreamBody::new(futures::stream::iter(frame).chain(rest));
                std::future::ready(Ok::<_, Infallible>(response.body(body).unwrap()))
            }),
            "default",
        );

        // These timeouts are short, but long enough for a busy test machine.
        let timeouts = ClientTimeouts {
            response: Duration::from_secs(1),
            watch_idle: Duration::from_secs(1),
        };
        (wrap_for_watches(client, timeouts), requests)
    }

    /// Runs a watcher against a server that responds with `respond(is_watch, request_number)`. Returns its events, and
    /// counters for the list and watch requests.
    fn watch_fake_server(
        respond: impl Fn(bool, usize) -> FakeResponse + Send + Sync + 'static,
    ) -> (
        mpsc::UnboundedReceiver<watcher::Event<ConfigMap>>,
        Arc<[AtomicUsize; 2]>,
    ) {
        let (client, requests) = fake_server(respond);
        let (sender, events) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            let api = Api::all(client);
            let listing_lock = Semaphore::new(1);
            forward_events(
                "services",
                relisting_watcher(api, WatchSelector::default()),
                &listing_lock,
                &sender,
                |event| event,
            )
            .await;
        });
        (events, requests)
    }

    fn list_response(version: u64) -> FakeResponse {
        let metadata = serde_json::json!({"resourceVersion": version.to_string()});
        let list = serde_json::json!({"metadata": metadata, "items": [config_map("a", version)]});
        FakeResponse::new(200, &list.to_string())
    }

    fn silent_response() -> FakeResponse {
        FakeResponse {
            stays_open: true,
            ..FakeResponse::new(200, "")
        }
    }

    #[tokio::test]
    async fn backoff_grows_across_failed_listings() {
        let (mut events, _) = watch_fake_server(|_, _| FakeResponse::new(500, "no"));

        let mut started_at = Vec::new();
        for _ in 0..5 {
            assert!(matches!(events.recv().await, Some(Init)));
            started_at.push(Instant::now());
        }

        let last_delay = started_at[4] - started_at[3];
        assert!(
            last_delay >= Duration::from_secs(2),
            "the fourth pause takes {last_delay:?}"
        );
    }

    #[tokio::test]
    async fn listing_and_watch_honor_retry_after() {
        let busy = || FakeResponse {
            retry_after: Some(3),
            ..FakeResponse::new(429, "Too many requests, please try again later.")
        };
        let (_first, listings) = watch_fake_server(move |_, _| busy());
        let (_second, watches) = watch_fake_server(move |is_watch, _| if is_watch { busy() } else { list_response(1) });

        tokio::time::sleep(Duration::from_millis(2_500)).await;
        assert_eq!(listings[0].load(Ordering::Relaxed), 1);
        assert_eq!([0, 1].map(|kind| watches[kind].load(Ordering::Relaxed)), [1, 1]);
    }

    #[tokio::test]
    async fn empty_watch_restarts_with_backoff() {
        let (_events, requests) = watch_fake_server(|is_watch, _| {
            if is_watch {
                FakeResponse::new(200, "")
            } else {
                list_response(1)
            }
        });
        tokio::time::sleep(Duration::from_secs(2)).await;
        let watches = requests[1].load(Ordering::Relaxed);
        assert!((2..=5).contains(&watches), "{watches}");
    }

    #[tokio::test]
    async fn watch_that_is_stuck_at_a_version_lists_again() {
        let error_event = r#"{"type":"ERROR","object":{"status":"Failure","code":500,"message":"cannot encode"}}"#;
        let failures = [
            (200, format!("{error_event}\n")),
            (200, "{\"type\":\"UNKNOWN\"}\n".to_owned()),
            (200, r#"{"type":"ADDED","object":{"#.to_owned()),
            (410, "too old".to_owned()),
            (504, "too large resource version".to_owned()),
        ];

        let cases = failures.map(async |(code, body)| {
            let name = format!("{code} {body}");
            let (mut events, _) = watch_fake_server(move |is_watch, number| {
                if is_watch {
                    FakeResponse::new(code, &body)
                } else {
                    list_response(number as u64 + 1)
                }
            });

            let mut store = Store::<ConfigMap>::default();
            while !store.objects().values().any(|object| object.resource_version() == 2) {
                let event = tokio::time::timeout(Duration::from_secs(30), events.recv()).await;
                store.apply_event(event.unwrap_or_else(|_| panic!("no listing after {name}")).unwrap());
            }
        });
        futures::future::join_all(cases).await;
    }

    #[tokio::test]
    async fn listings_of_a_stuck_watch_back_off() {
        let (mut events, _) = watch_fake_server(|is_watch, _| {
            if is_watch {
                FakeResponse::new(200, "no JSON\n")
            } else {
                list_response(1)
            }
        });

        let mut listed_at = Vec::new();
        while listed_at.len() < 5 {
            if matches!(events.recv().await, Some(Init)) {
                listed_at.push(Instant::now());
            }
        }
        assert!(listed_at[4] - listed_at[3] >= Duration::from_secs(2), "{listed_at:?}");
    }

    #[tokio::test]
    async fn unavailable_server_causes_no_listing() {
        let (_events, requests) = watch_fake_server(|is_watch, _| {
            if is_watch {
                FakeResponse::new(503, "shutting down")
            } else {
                list_response(1)
            }
        });

        while requests[1].load(Ordering::Relaxed) <= MAX_FAILURES_PER_VERSION as usize {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(requests[0].load(Ordering::Relaxed), 1);
    }

    #[tokio::test]
    async fn stalled_listing_times_out() {
        let (mut events, _) = watch_fake_server(|is_watch, number| match (is_watch, number) {
            (false, 1..) => list_response(1),
            _ => silent_response(),
        });
        assert!(matches!(events.recv().await, Some(Init)));
        assert!(matches!(events.recv().await, Some(Init)), "it begins anew");
        assert!(matches!(events.recv().await, Some(InitApply(_))));
        assert!(matches!(events.recv().await, Some(InitDone)));
    }

    /// After etcd is restored from a snapshot, a watch with a newer resourceVersion delivers neither events nor an
    /// error.
    #[tokio::test]
    async fn etcd_restore_replaces_cached_objects() {
        let (mut events, _) = watch_fake_server(|is_watch, number| match (is_watch, number) {
            (false, 0) => list_response(900),
            (false, _) => list_response(5),
            (true, _) => silent_response(),
        });
        let mut store = Store::<ConfigMap>::default();
        let version = |store: &Store<ConfigMap>| store.objects().values().next().map(StoredObject::resource_version);

        let mut versions = Vec::new();
        while version(&store) != Some(5) {
            store.apply_event(events.recv().await.unwrap());
            versions.extend(version(&store));
        }

        assert_eq!(versions.first(), Some(&900));
    }

    /// Counts the messages that the default log level shows.
    struct LogCounter(Arc<AtomicUsize>);

    impl<S: tracing::Subscriber> tracing_subscriber::Layer<S> for LogCounter {
        fn on_event(&self, event: &tracing::Event<'_>, _: tracing_subscriber::layer::Context<'_, S>) {
            let is_shown = *event.metadata().level() <= tracing::Level::INFO;
            self.0.fetch_add(usize::from(is_shown), Ordering::Relaxed);
        }
    }

    #[tokio::test]
    async fn idle_watch_logs_nothing_until_the_server_fails() {
        use tracing_subscriber::layer::SubscriberExt as _;
        const IDLE_PERIODS: usize = 3;

        let messages = Arc::new(AtomicUsize::new(0));
        // With only one subscriber, tracing would let the other tests' threads disable the messages for this one too.
        let _second = tracing::Dispatch::new(tracing_subscriber::registry());
        let subscriber = tracing_subscriber::registry().with(LogCounter(messages.clone()));
        let _default = tracing::subscriber::set_default(subscriber);
        let (_events, requests) = watch_fake_server(|is_watch, number| match (is_watch, number) {
            (true, _) => silent_response(),
            (false, ..IDLE_PERIODS) => list_response(1),
            (false, _) => FakeResponse::new(503, "shutting down"),
        });

        let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
        while count(&messages) == 0 && count(&requests[0]) <= IDLE_PERIODS + 1 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(count(&messages), 1);
        assert_eq!(count(&requests[1]), IDLE_PERIODS, "an idle period was logged");
        assert!(count(&requests[0]) > IDLE_PERIODS, "the last idle period was logged");
    }

    #[tokio::test]
    async fn connection_error_names_its_cause() {
        let closed_port = std::net::TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let config = kube::Config::new(format!("http://{closed_port}").parse().unwrap());
        let client = wrap_for_watches(crate::connect(config).unwrap(), ClientTimeouts::DEFAULT);

        let events = relisting_watcher(Api::<ConfigMap>::all(client.clone()), WatchSelector::default());
        let watch_error = to_api_error(&events.try_collect::<Vec<_>>().await.unwrap_err());
        let request = http::Request::get("/api").body(Vec::new()).unwrap();
        let request_error = crate::send_request::<()>(&client, Ok(request)).await.unwrap_err();

        for error in [watch_error, request_error] {
            assert!(error.to_string().contains("Connection refused"), "{error}");
        }
    }

    /// Runs until `watch_count` watches have started. Returns the HTTP status of each reported interruption, and `None`
    /// for each resumption.
    async fn watch_statuses(watch_count: usize, respond: fn(usize) -> FakeResponse) -> Vec<Option<u16>> {
        let (client, requests) =
            fake_server(move |is_watch, number| if is_watch { respond(number) } else { list_response(1) });
        let (sender, mut inputs) = mpsc::unbounded_channel();
        spawn_watch_with_status::<ConfigMap, _>(client, WatchSelector::default(), None, &sender, |_| None, Some);

        while requests[1].load(Ordering::Relaxed) < watch_count {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        std::iter::from_fn(|| inputs.try_recv().ok())
            .flatten()
            .map(|status| status.error.map(|error| error.code().unwrap()))
            .collect()
    }

    #[tokio::test]
    async fn interruption_lasts_until_a_watch_stays_open() {
        let statuses = watch_statuses(5, |number| match number {
            0 => FakeResponse::new(403, "starting"),
            1 => FakeResponse::new(200, "{\"type\":\"ERROR\",\"object\":{\"code\":410}}\n"),
            _ => silent_response(),
        });
        assert_eq!(statuses.await, [Some(403), Some(410), None]);
    }

    #[tokio::test]
    async fn renewal_and_idle_timeout_are_no_interruptions() {
        let statuses = watch_statuses(3, |number| {
            let event = serde_json::json!({"type": "ADDED", "object": config_map("b", 2)});
            match number {
                0 => FakeResponse::new(200, &format!("{event}\n")),
                _ => silent_response(),
            }
        });
        assert_eq!(statuses.await, []);
    }
}
