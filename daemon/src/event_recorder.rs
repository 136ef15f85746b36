//! Writes Kubernetes events in a background task.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use crds::event::Notice;
use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use kube::api::PostParams;
use kube::core::Request;
use kube::{Client, Resource};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::api_request::{ApiError, send_request};
use crate::backoff::{Backoff, MAX_CONCURRENT_WRITES};

/// The queue fills up while the API server is unreachable, and then drops its oldest events. Each event takes about 700
/// bytes.
const MAX_QUEUED_EVENTS: usize = 5_000;
/// Events stop yielding to other writes when this many are queued, so that the queue doesn't overflow.
const MAX_YIELDED_EVENTS: usize = 4_000;
/// The concurrency from then on. It drains the queue even if each of the other writes causes two events.
const MAX_CATCH_UP_WRITES: usize = 3 * MAX_CONCURRENT_WRITES;
/// How many times an event is tried if the server responds with an internal error. The retries last long enough to
/// cover an etcd leader election.
const MAX_ATTEMPTS: usize = 4;

/// Queues Kubernetes events for writing. Clones share one queue.
#[derive(Clone)]
pub struct EventRecorder {
    controller: &'static str,
    instance: Arc<str>,
    queue: Arc<EventQueue>,
}

/// An event serialized as JSON, which takes a third as much memory as an [`Event`].
#[derive(Debug)]
struct EncodedEvent {
    namespace: Option<String>,
    name: Option<String>,
    json: Box<[u8]>,
}

impl From<Event> for EncodedEvent {
    fn from(event: Event) -> Self {
        Self {
            json: serde_json::to_vec(&event).unwrap_or_default().as_slice().into(),
            namespace: event.metadata.namespace,
            name: event.metadata.name,
        }
    }
}

#[derive(Debug, Default)]
struct EventQueue {
    events: Mutex<VecDeque<EncodedEvent>>,
    not_empty: Notify,
    /// Whether more urgent writes are waiting.
    is_yielding: AtomicBool,
    /// Signals that [`Self::concurrency`] may have grown.
    has_room: Notify,
    /// Events that were evicted from the queue, or rejected by the API server.
    dropped: Counter,
}

impl EventQueue {
    fn push(&self, event: EncodedEvent) {
        let mut events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        if events.len() >= MAX_QUEUED_EVENTS {
            events.pop_front();
            self.dropped.inc();
        }
        events.push_back(event);
        if events.len() == MAX_YIELDED_EVENTS {
            self.has_room.notify_one();
        }
        drop(events);
        self.not_empty.notify_one();
    }

    /// How many events may be written at a time.
    fn concurrency(&self) -> usize {
        if !self.is_yielding.load(Ordering::Relaxed) {
            return MAX_CONCURRENT_WRITES;
        }
        let queued = self.events.lock().unwrap_or_else(PoisonError::into_inner).len();
        if queued < MAX_YIELDED_EVENTS {
            1
        } else {
            MAX_CATCH_UP_WRITES
        }
    }

    /// Puts a failed event back at the front of the queue. If the queue is full, the event is dropped, because it is
    /// the oldest.
    fn requeue(&self, event: EncodedEvent) {
        let mut events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        if events.len() >= MAX_QUEUED_EVENTS {
            self.dropped.inc();
        } else {
            events.push_front(event);
        }
    }

    fn pop(&self) -> Option<EncodedEvent> {
        self.events.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }

    async fn wait_for_event(&self) -> EncodedEvent {
        loop {
            if let Some(event) = self.pop() {
                return event;
            }
            self.not_empty.notified().await;
        }
    }
}

impl EventRecorder {
    /// `controller` is the name that `kubectl describe` shows in the From column, and `instance` is the name of the Pod
    /// or node. `dropped` counts the events that were never written.
    pub fn new(client: Client, controller: &'static str, instance: &str, dropped: Counter) -> Self {
        let queue = Arc::new(EventQueue {
            dropped,
            ..EventQueue::default()
        });
        tokio::spawn(run_event_writer(client, queue.clone()));
        Self {
            controller,
            instance: instance.into(),
            queue,
        }
    }

    /// While `is_yielding` is set, events are written one at a time, which leaves the API server to other writes.
    pub fn set_yielding(&self, is_yielding: bool) {
        if self.queue.is_yielding.swap(is_yielding, Ordering::Relaxed) && !is_yielding {
            self.queue.has_room.notify_one();
        }
    }

    /// Queues an event, which is retried during an outage. A rejected event is only logged, because all essential
    /// information is also in the objects' status.
    pub fn emit_event<K: Resource<DynamicType = ()>>(&self, object: &K, notice: &Notice) {
        self.emit_event_for_ref(object.object_ref(&()), notice);
    }

    pub fn emit_event_for_ref(&self, regarding: ObjectReference, notice: &Notice) {
        let event = notice.event(regarding, self.controller, &self.instance);
        self.queue.push(event.into());
    }
}

/// Writes queued events concurrently. After a failure it writes one at a time, with backoff. Never returns.
async fn run_event_writer(client: Client, queue: Arc<EventQueue>) {
    let mut backoff = Backoff::default();
    let mut not_before = Instant::now();
    let mut in_flight = JoinSet::new();

    loop {
        let max_in_flight = if backoff.is_failing() { 1 } else { queue.concurrency() };
        let next_event = async {
            tokio::time::sleep_until(not_before).await;
            queue.wait_for_event().await
        };

        tokio::select! {
            event = next_event, if in_flight.len() < max_in_flight => {
                _ = in_flight.spawn(write_event(client.clone(), event));
            }
            () = queue.has_room.notified() => {}
            Some(result) = in_flight.join_next() => match result {
                Ok((_, Ok(()))) => _ = backoff.record_success(),
                // An earlier attempt succeeded, but its response was lost.
                Ok((_, Err(error))) if error.code() == Some(409) => _ = backoff.record_success(),
                Ok((event, Err(error))) if error.is_outage() => {
                    queue.requeue(event);
                    // Events that failed together count as one failure.
                    if not_before <= Instant::now() {
                        let retry = backoff.record_failure(&error);
                        not_before = Instant::now() + retry.delay;
                        if retry.is_new_cause {
                            tracing::warn!(%error, "events not written, will try again");
                        }
                    }
                }
                Ok((event, Err(error))) => {
                    queue.dropped.inc();
                    tracing::warn!(event = ?event.name, %error, "event not written");
                }
                Err(error) => tracing::error!(%error, "the task that wrote an event panicked"),
            },
        }
    }
}

/// Writes one event. Internal server errors are retried within this task, so that they don't hold up events for other
/// namespaces.
async fn write_event(client: Client, event: EncodedEvent) -> (EncodedEvent, Result<(), ApiError>) {
    let path = Event::url_path(&(), event.namespace.as_deref());
    let mut backoff = Backoff::default();
    let mut attempts = 1;

    loop {
        let request = Request::new(&path).create(&PostParams::default(), event.json.to_vec());
        match send_request::<serde::de::IgnoredAny>(&client, request).await {
            Err(error) if attempts < MAX_ATTEMPTS && !error.is_outage() && matches!(error.code(), Some(500..)) => {
                attempts += 1;
                tokio::time::sleep(backoff.record_failure(&error).delay).await;
            }
            result => return (event, result.map(drop)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crds::event::Reason;
    use std::sync::atomic::AtomicUsize;
    use std::time::Duration;

    use http::{Request, Response, StatusCode};
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::client::Body;

    /// Responds with 429 until `is_healthy` is set.
    #[derive(Default)]
    struct FakeApiServer {
        is_unreachable: AtomicBool,
        is_healthy: AtomicBool,
        rejected: AtomicUsize,
        written: AtomicUsize,
    }

    impl FakeApiServer {
        fn respond(&self) -> std::io::Result<Response<Body>> {
            if self.is_unreachable.load(Ordering::SeqCst) {
                return Err(std::io::ErrorKind::ConnectionRefused.into());
            }

            let (code, retry_after) = if self.is_healthy.load(Ordering::SeqCst) {
                self.written.fetch_add(1, Ordering::SeqCst);
                (StatusCode::CREATED, "0")
            } else {
                self.rejected.fetch_add(1, Ordering::SeqCst);
                (StatusCode::TOO_MANY_REQUESTS, "1")
            };
            let response = Response::builder().status(code).header("retry-after", retry_after);
            Ok(response.body(Body::from(b"{}".to_vec())).unwrap())
        }
    }

    fn recorder_for(server: &Arc<FakeApiServer>, dropped: &Counter) -> EventRecorder {
        let server = server.clone();
        let service = tower::service_fn(move |_: Request<Body>| std::future::ready(server.respond()));
        EventRecorder::new(Client::new(service, "default"), "test", "node", dropped.clone())
    }

    fn config_map() -> ConfigMap {
        let mut object = ConfigMap::default();
        object.metadata.namespace = Some("default".into());
        object.metadata.name = Some("web".into());
        object
    }

    async fn wait_until_written(server: &FakeApiServer, expected: usize) {
        for _ in 0..600 {
            if server.written.load(Ordering::SeqCst) == expected {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("{} of {expected} written", server.written.load(Ordering::SeqCst));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn overload_delays_events_without_loss() {
        let server = Arc::new(FakeApiServer::default());
        let dropped = Counter::default();
        let recorder = recorder_for(&server, &dropped);

        for number in 0..200 {
            recorder.emit_event(&config_map(), &Notice::normal(Reason::Parsed, format!("{number}")));
        }

        tokio::time::sleep(Duration::from_secs(3)).await;
        let rejected = server.rejected.load(Ordering::SeqCst);
        assert!(
            (1..=MAX_CONCURRENT_WRITES + 4).contains(&rejected),
            "{rejected} requests in three seconds"
        );

        server.is_healthy.store(true, Ordering::SeqCst);
        wait_until_written(&server, 200).await;
        assert_eq!(dropped.get(), 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn queued_events_are_written_after_outage() {
        let server = Arc::new(FakeApiServer::default());
        server.is_unreachable.store(true, Ordering::SeqCst);
        let dropped = Counter::default();
        let recorder = recorder_for(&server, &dropped);

        for number in 0..50 {
            recorder.emit_event(&config_map(), &Notice::normal(Reason::Parsed, format!("{number}")));
        }
        tokio::time::sleep(Duration::from_secs(1)).await;

        server.is_healthy.store(true, Ordering::SeqCst);
        server.is_unreachable.store(false, Ordering::SeqCst);
        wait_until_written(&server, 50).await;
        assert_eq!(dropped.get(), 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn failing_events_do_not_block_others() {
        let server = Arc::new(FakeApiServer::default());
        server.is_healthy.store(true, Ordering::SeqCst);
        let inner = server.clone();
        let service = tower::service_fn(move |request: Request<Body>| {
            std::future::ready(if request.uri().path().contains("/broken/") {
                inner.rejected.fetch_add(1, Ordering::SeqCst);
                Ok(Response::builder().status(500).body(Body::empty()).unwrap())
            } else {
                inner.respond()
            })
        });
        let dropped = Counter::default();
        let recorder = EventRecorder::new(Client::new(service, "default"), "test", "node", dropped.clone());

        let mut broken = config_map();
        broken.metadata.namespace = Some("broken".into());
        for number in 0..MAX_CONCURRENT_WRITES {
            recorder.emit_event(&broken, &Notice::normal(Reason::Parsed, format!("{number}")));
        }
        recorder.emit_event(&config_map(), &Notice::normal(Reason::Parsed, "sound"));
        wait_until_written(&server, 1).await;

        assert!(dropped.get() > 0);
        let rejected = server.rejected.load(Ordering::SeqCst);
        assert!(
            (MAX_CONCURRENT_WRITES + 1..=MAX_CONCURRENT_WRITES * MAX_ATTEMPTS).contains(&rejected),
            "{rejected}"
        );
    }

    #[tokio::test]
    async fn events_yield_to_a_burst_without_loss() {
        const ROUND_TRIP: Duration = Duration::from_millis(2);
        let server = Arc::new(FakeApiServer::default());
        server.is_healthy.store(true, Ordering::SeqCst);
        let inner = server.clone();
        let service = tower::service_fn(move |_: Request<Body>| {
            let server = inner.clone();
            async move {
                tokio::time::sleep(ROUND_TRIP).await;
                server.respond()
            }
        });
        let dropped = Counter::default();
        let recorder = EventRecorder::new(Client::new(service, "default"), "test", "node", dropped.clone());

        // In each round, all write slots finish a Service, which gets two events.
        let (rounds, per_round) = (300, 2 * MAX_CONCURRENT_WRITES);
        recorder.set_yielding(true);
        let start = Instant::now();

        for round in 0..rounds {
            for _ in 0..per_round {
                recorder.emit_event(&config_map(), &Notice::normal(Reason::Parsed, "event"));
            }
            tokio::time::sleep(ROUND_TRIP).await;
            if round == 100 {
                let written = u32::try_from(server.written.load(Ordering::SeqCst)).unwrap();
                assert!(written > 0 && ROUND_TRIP * written <= start.elapsed(), "{written}");
            }
        }

        recorder.set_yielding(false);
        wait_until_written(&server, rounds * per_round).await;
        assert_eq!(dropped.get(), 0);
    }

    #[test]
    fn full_queue_drops_and_counts_oldest() {
        let queue = EventQueue::default();
        let event = |number: usize| EncodedEvent {
            namespace: None,
            name: Some(number.to_string()),
            json: Box::default(),
        };

        for number in 0..MAX_QUEUED_EVENTS + 10 {
            queue.push(event(number));
        }
        queue.requeue(event(0));

        assert_eq!(queue.dropped.get(), 11);
        assert_eq!(queue.pop().and_then(|event| event.name).as_deref(), Some("10"));
    }
}
