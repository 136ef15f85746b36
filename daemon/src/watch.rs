//! Watches of the API server.

use std::fmt::Debug;

use crds::event::{Notice, Reason};
use crds::parsed::{ParseFault, Parsed};
use futures::{Stream, StreamExt, TryStreamExt};
use kube::Resource;
use kube::api::Api;
use kube::runtime::watcher;
use serde::de::DeserializeOwned;
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use crate::faults::FaultLog;
use crate::pace::{LONGEST, Pace};
use crate::pages::FEWEST;
use crate::report::Reporter;
use crate::write::WriteError;

/// One listing at a time: the pages of several would be in memory together.
static LISTING: Semaphore = Semaphore::const_new(1);

/// Selects the objects of a kind that are watched; all by default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Selection {
    /// A field selector.
    pub fields: Option<&'static str>,
    /// A label selector.
    pub labels: Option<&'static str>,
}

impl Selection {
    /// Services of type `LoadBalancer`. API servers select by type from Kubernetes 1.31 on. Quotas limit these Services, and not those of
    /// other types.
    pub const LOAD_BALANCERS: Self = Self {
        fields: Some("spec.type=LoadBalancer"),
        labels: None,
    };

    /// Services of other types that kube-proxy serves: it ignores headless ones.
    pub const OTHER_SERVICES: Self = Self {
        fields: Some("spec.type!=LoadBalancer,spec.clusterIP!=None"),
        labels: None,
    };

    fn config(self) -> watcher::Config {
        watcher::Config {
            field_selector: self.fields.map(ToOwned::to_owned),
            label_selector: self.labels.map(ToOwned::to_owned),
            page_size: u32::try_from(FEWEST).ok(),
            ..watcher::Config::default()
        }
    }
}

/// Watches a kind and sends its events, wrapped, until the receiver is dropped. It recovers by itself, with a [`Pace`]. Managed fields are
/// dropped. An object that leaves the selection counts as deleted. Unreadable fields are left out and logged: see [`Parsed`].
pub fn watch<K, Input>(
    api: Api<Parsed<K>>,
    selection: Selection,
    inputs: &mpsc::UnboundedSender<Input>,
    wrap: fn(watcher::Event<K>) -> Input,
) where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
    Input: Send + 'static,
{
    start(api, selection, inputs, wrap, |_, _| {});
}

/// The same as [`watch`]. An object with an unreadable field also gets an event.
pub fn watch_and_report<K, Input>(
    api: Api<Parsed<K>>,
    selection: Selection,
    reporter: &Reporter,
    inputs: &mpsc::UnboundedSender<Input>,
    wrap: fn(watcher::Event<K>) -> Input,
) where
    K: Resource<DynamicType = ()> + Clone + DeserializeOwned + Debug + Send + 'static,
    Input: Send + 'static,
{
    let reporter = reporter.clone();
    start(api, selection, inputs, wrap, move |object, fault| {
        reporter.tell(object, &Notice::warning(Reason::FieldUnreadable, fault.to_string()));
    });
}

fn start<K, Input>(
    api: Api<Parsed<K>>,
    selection: Selection,
    inputs: &mpsc::UnboundedSender<Input>,
    wrap: fn(watcher::Event<K>) -> Input,
    report: impl Fn(&K, &ParseFault) + Send + 'static,
) where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
    Input: Send + 'static,
{
    // The plural name of the kind, such as `services`.
    let resource = api.resource_url().rsplit('/').next().unwrap_or_default().to_owned();

    let mut faults = FaultLog::new(resource.clone());
    let events = watcher(api, selection.config()).map_ok(move |event| faults.check(event, &report));

    let inputs = inputs.clone();
    tokio::spawn(async move {
        tokio::select! {
            () = forward(&resource, events, &LISTING, &inputs, wrap) => {}
            () = inputs.closed() => {}
        }
    });
}

async fn forward<K, Input>(
    resource: &str,
    events: impl Stream<Item = Result<watcher::Event<K>, watcher::Error>>,
    listing: &Semaphore,
    inputs: &mpsc::UnboundedSender<Input>,
    wrap: fn(watcher::Event<K>) -> Input,
) {
    let mut events = std::pin::pin!(events);
    let mut turn = None;
    let mut pace = Pace::default();
    let mut resumed = Instant::now();
    while let Some(event) = events.next().await {
        match event {
            // The first page is requested when the stream is polled again after `Init`.
            Ok(watcher::Event::Init) => turn = listing.acquire().await.ok(),
            Ok(watcher::Event::InitApply(_)) => {}
            // Only a complete listing is a success: a failed one begins anew, with another `Init`.
            Ok(_) => {
                drop(turn.take());
                pace.succeeded();
            }
            Err(_) => drop(turn.take()),
        }
        match event {
            Ok(event) => {
                if inputs.send(wrap(event)).is_err() {
                    return;
                }
            }
            Err(error) => {
                // A watch can succeed in silence.
                if resumed.elapsed() > 2 * LONGEST {
                    pace.succeeded();
                }
                let error = cause(&error);
                let pause = pace.failed(&error);
                if pause.is_news {
                    tracing::warn!(resource, %error, "watch interrupted, will retry");
                } else {
                    tracing::debug!(resource, %error, "watch still interrupted");
                }
                tokio::time::sleep(pause.wait).await;
                resumed = Instant::now();
            }
        }
    }
}

/// Finds out whether the API server refused a listing or watch, or did not answer.
fn cause(error: &watcher::Error) -> WriteError {
    use watcher::Error::{InitialListFailed, WatchError, WatchFailed, WatchStartFailed};
    match error {
        InitialListFailed(kube::Error::Service(error)) | WatchStartFailed(kube::Error::Service(error))
            if let Some(refused) = error.downcast_ref::<WriteError>() =>
        {
            refused.clone()
        }
        WatchError(status) => WriteError::Refused {
            code: status.code,
            message: status.message.clone(),
            retry_after: None,
        },
        InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error) => WriteError::Away(error.to_string()),
        watcher::Error::NoResourceVersion => WriteError::Away(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use crds::mirror::{Keep, Mirror};
    use http_body_util::StreamBody;
    use hyper::body::{Bytes, Frame};
    use k8s_openapi::api::core::v1::ConfigMap;
    use watcher::Event::{Apply, Init, InitApply, InitDone};

    use super::*;
    use crate::client::{Patience, for_watches};

    fn object(name: &str, version: u64) -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.namespace = Some("ns".into());
        object.metadata.name = Some(name.into());
        object.metadata.uid = Some(name.into());
        object.metadata.resource_version = Some(version.to_string());
        object
    }

    #[tokio::test]
    async fn one_kind_is_listed_after_the_other_and_one_whose_listing_fails_lets_the_other_go_first() {
        let listing: &'static Semaphore = Box::leak(Box::new(Semaphore::new(1)));
        let (sender, mut seen) = mpsc::unbounded_channel();
        let kind = |name: &'static str, wrap: fn(watcher::Event<ConfigMap>) -> (&'static str, bool)| {
            let (events, source) = mpsc::unbounded_channel();
            let source = futures::stream::unfold(source, async |mut source| Some((source.recv().await?, source)));
            let sender = sender.clone();
            tokio::spawn(async move { forward("services", source, listing, &sender, wrap).await });
            move |event| events.send(event).unwrap_or_else(|_| panic!("{name} has ended"))
        };
        let first = kind("first", |event| ("first", matches!(event, Init)));
        let second = kind("second", |event| ("second", matches!(event, Init)));
        first(Ok(Init));
        assert_eq!(seen.recv().await, Some(("first", true)));
        second(Ok(Init));
        first(Ok(InitApply(object("a", 1))));
        assert_eq!(seen.recv().await, Some(("first", false)));
        tokio::task::yield_now().await;
        assert!(seen.try_recv().is_err(), "the second waits");
        first(Err(watcher::Error::NoResourceVersion));
        first(Ok(Init));
        assert_eq!(seen.recv().await, Some(("second", true)));
        second(Ok(InitDone));
        assert_eq!(seen.recv().await, Some(("second", false)));
        assert_eq!(seen.recv().await, Some(("first", true)));
        second(Ok(Apply(object("b", 2))));
        assert_eq!(seen.recv().await, Some(("second", false)), "what is listed goes on");
    }

    /// An answer of the server: a status, a time for which it wants no further request, and a body that may stay open.
    struct Answer {
        code: u16,
        retry_after: Option<u32>,
        body: String,
        is_open: bool,
    }

    impl Answer {
        fn new(code: u16, body: &str) -> Self {
            Self {
                code,
                retry_after: None,
                body: body.to_string(),
                is_open: false,
            }
        }
    }

    /// Watches a server that answers listings and watches so, by how many of either there were. Returns the events.
    fn served(
        answer: impl Fn(bool, usize) -> Answer + Send + Sync + 'static,
    ) -> (
        mpsc::UnboundedReceiver<watcher::Event<ConfigMap>>,
        Arc<[AtomicUsize; 2]>,
    ) {
        let requests: Arc<[AtomicUsize; 2]> = Arc::default();
        let (answer, counted) = (Arc::new(answer), requests.clone());
        let client = kube::Client::new(
            tower::service_fn(move |request: http::Request<kube::client::Body>| {
                let is_watch = request.uri().query().is_some_and(|query| query.contains("watch=true"));
                let number = counted[usize::from(is_watch)].fetch_add(1, Ordering::Relaxed);
                let answer = answer(is_watch, number);
                let mut response = http::Response::builder().status(answer.code);
                if let Some(seconds) = answer.retry_after {
                    response = response.header("retry-after", seconds);
                }
                let frame = Some(answer.body).filter(|body| !body.is_empty());
                let frame = frame.map(|body| Ok::<_, Infallible>(Frame::data(Bytes::from(body))));
                let rest = if answer.is_open {
                    futures::stream::pending().left_stream()
                } else {
                    futures::stream::empty().right_stream()
                };
                let body = StreamBody::new(futures::stream::iter(frame).chain(rest));
                std::future::ready(Ok::<_, Infallible>(response.body(body).unwrap()))
            }),
            "default",
        );
        let (sender, events) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            // Long enough for a busy machine to answer itself.
            let patience = Patience {
                answer: Duration::from_secs(1),
                quiet: Duration::from_secs(1),
            };
            let api = Api::all(for_watches(client, patience));
            let listing = Semaphore::new(1);
            forward(
                "services",
                watcher(api, Selection::default().config()),
                &listing,
                &sender,
                |event| event,
            )
            .await;
        });
        (events, requests)
    }

    /// A listing of one object.
    fn list(version: u64) -> Answer {
        let list =
            serde_json::json!({"metadata": {"resourceVersion": version.to_string()}, "items": [object("a", version)]});
        Answer::new(200, &list.to_string())
    }

    fn silence() -> Answer {
        Answer {
            is_open: true,
            ..Answer::new(200, "")
        }
    }

    #[tokio::test]
    async fn pauses_grow_though_each_listing_begins_anew() {
        let (mut events, _) = served(|_, _| Answer::new(500, "no"));
        let mut began = Vec::new();
        for _ in 0..5 {
            assert!(matches!(events.recv().await, Some(Init)));
            began.push(Instant::now());
        }
        let last = began[4] - began[3];
        assert!(last >= Duration::from_secs(2), "the fourth pause takes {last:?}");
    }

    #[tokio::test]
    async fn a_server_is_left_alone_for_as_long_as_it_asks() {
        let busy = || Answer {
            retry_after: Some(3),
            ..Answer::new(429, "Too many requests, please try again later.")
        };
        let (_first, listings) = served(move |_, _| busy());
        let (_second, watches) = served(move |is_watch, _| if is_watch { busy() } else { list(1) });
        tokio::time::sleep(Duration::from_millis(2_500)).await;
        assert_eq!(listings[0].load(Ordering::Relaxed), 1);
        assert_eq!([0, 1].map(|kind| watches[kind].load(Ordering::Relaxed)), [1, 1]);
    }

    #[tokio::test]
    async fn watches_that_end_at_once_do_not_follow_each_other_at_once() {
        let (_events, requests) = served(|is_watch, _| if is_watch { Answer::new(200, "") } else { list(1) });
        tokio::time::sleep(Duration::from_secs(2)).await;
        let watches = requests[1].load(Ordering::Relaxed);
        assert!((2..=5).contains(&watches), "{watches}");
    }

    #[tokio::test]
    async fn a_listing_that_never_ends_is_given_up() {
        let (mut events, _) = served(|is_watch, number| match (is_watch, number) {
            (false, 1..) => list(1),
            _ => silence(),
        });
        assert!(matches!(events.recv().await, Some(Init)));
        assert!(matches!(events.recv().await, Some(Init)), "it begins anew");
        assert!(matches!(events.recv().await, Some(InitApply(_))));
        assert!(matches!(events.recv().await, Some(InitDone)));
    }

    /// When etcd is restored from a snapshot, a watch that goes on from a version of the lost future brings nothing, and no error.
    #[tokio::test]
    async fn objects_of_a_restored_server_replace_those_that_were_there() {
        let (mut events, _) = served(|is_watch, number| match (is_watch, number) {
            (false, 0) => list(900),
            (false, _) => list(5),
            (true, _) => silence(),
        });
        let mut mirror = Mirror::<ConfigMap>::default();
        let version = |mirror: &Mirror<ConfigMap>| mirror.objects().values().next().map(Keep::version);
        let mut seen = Vec::new();
        while version(&mirror) != Some(5) {
            mirror.apply(events.recv().await.unwrap());
            seen.extend(version(&mirror));
        }
        assert_eq!(seen.first(), Some(&900));
    }
}
