//! Reports when a watch stops receiving updates from the API server, and when it has caught up again.

use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use kube::Client;
use kube::runtime::watcher;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use crate::api_client::{IDLE_WATCH_MESSAGE, is_watch_request};

/// How long an accepted watch must stay up before it counts as resumed. The server only sends the missed events, or a
/// 410 error, after it has accepted the watch.
const CATCH_UP_TIME: Duration = Duration::from_secs(1);

/// Wraps a client so that it signals whenever the server accepts a watch request. kube's watcher has no event for that.
pub(super) fn signal_accepted_watches(client: Client) -> (Client, watch::Receiver<()>) {
    let namespace = client.default_namespace().to_owned();
    let (signal, accepted) = watch::channel(());

    let service = tower::service_fn(move |request| {
        let (client, signal) = (client.clone(), signal.clone());
        async move {
            let is_watch = is_watch_request(&request);
            let response = client.send(request).await?;
            if is_watch && response.status().is_success() {
                signal.send_replace(());
            }
            Ok::<_, kube::Error>(response)
        }
    });
    (Client::new(service, namespace), accepted)
}

/// Passes `events` through unchanged. Calls `report` with each error that interrupts the watch, and with `None` when
/// the watch resumes.
pub(super) fn report_interruptions<T>(
    events: impl Stream<Item = Result<T, watcher::Error>> + Unpin,
    accepted: watch::Receiver<()>,
    report: impl Fn(Option<&watcher::Error>),
) -> impl Stream<Item = Result<T, watcher::Error>> {
    let tracker = InterruptionTracker {
        accepted,
        report,
        is_interrupted: false,
        resumes_at: None,
    };
    stream::unfold((tracker, events), |(mut tracker, mut events)| async move {
        let event = tracker.next_event(&mut events).await?;
        Some((event, (tracker, events)))
    })
}

struct InterruptionTracker<Report> {
    accepted: watch::Receiver<()>,
    report: Report,
    is_interrupted: bool,
    resumes_at: Option<Instant>,
}

impl<Report: Fn(Option<&watcher::Error>)> InterruptionTracker<Report> {
    async fn next_event<T>(
        &mut self,
        events: &mut (impl Stream<Item = Result<T, watcher::Error>> + Unpin),
    ) -> Option<Result<T, watcher::Error>> {
        let event = loop {
            tokio::select! {
                event = events.next() => break event?,
                Ok(()) = self.accepted.changed(), if self.is_interrupted => {
                    self.resumes_at.get_or_insert(Instant::now() + CATCH_UP_TIME);
                }
                () = sleep_until(self.resumes_at.unwrap_or_else(Instant::now)), if self.resumes_at.is_some() => {
                    (self.is_interrupted, self.resumes_at) = (false, None);
                    (self.report)(None);
                }
            }
        };

        if let Err(error) = &event
            && !is_idle_timeout(error)
        {
            self.accepted.mark_unchanged();
            (self.is_interrupted, self.resumes_at) = (true, None);
            (self.report)(Some(error));
        }
        Some(event)
    }
}

pub(super) fn is_idle_timeout(error: &watcher::Error) -> bool {
    matches!(error, watcher::Error::WatchError(status) if status.message == IDLE_WATCH_MESSAGE)
}
