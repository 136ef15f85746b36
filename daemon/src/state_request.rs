//! Passes `/state` requests from the HTTP server to the program's main loop, which is the only place that has the
//! state.
//!
//! The state is built on demand, for one request at a time, and is cached for [`CACHE_TTL`]. However often clients
//! poll, the main loop builds it at most once per second.

use std::time::Duration;

use hyper::body::Bytes;
use serde::Serialize;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::{Instant, timeout};

const CACHE_TTL: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A closure that serializes the state later, outside the main loop.
type LazyJson = Box<dyn FnOnce() -> serde_json::Result<Vec<u8>> + Send>;

pub struct StateRequest(oneshot::Sender<LazyJson>);

impl StateRequest {
    /// Replies with `state` as JSON.
    pub fn reply(self, state: impl Serialize + Send + 'static) {
        // The client may have disconnected.
        let _ = self.0.send(Box::new(move || serde_json::to_vec(&state)));
    }
}

/// The main loop's end of the channel.
#[derive(Debug)]
pub struct StateRequestReceiver(mpsc::Receiver<StateRequest>);

impl StateRequestReceiver {
    /// Waits for the next request. If no server is running, this never returns. This method is cancel-safe.
    pub async fn next(&mut self) -> StateRequest {
        match self.0.recv().await {
            Some(request) => request,
            None => std::future::pending().await,
        }
    }
}

/// The HTTP server's end of the channel, with the cached reply.
#[derive(Debug)]
pub(crate) struct StateRequester {
    tx: mpsc::Sender<StateRequest>,
    cached: Mutex<Option<(Instant, Bytes)>>,
}

impl StateRequester {
    pub(crate) fn new() -> (Self, StateRequestReceiver) {
        let (tx, rx) = mpsc::channel(1);
        let cached = Mutex::default();
        (Self { tx, cached }, StateRequestReceiver(rx))
    }

    /// Returns the state as JSON, or `None` if the main loop doesn't reply in time.
    pub(crate) async fn request_state(&self) -> Option<Bytes> {
        let mut cached = self.cached.lock().await;
        if let Some((cached_at, json)) = &*cached
            && cached_at.elapsed() < CACHE_TTL
        {
            return Some(json.clone());
        }
        *cached = None;

        let (reply_tx, reply_rx) = oneshot::channel();
        let reply = async {
            self.tx.send(StateRequest(reply_tx)).await.ok()?;
            reply_rx.await.ok()
        };
        let serialize = timeout(REPLY_TIMEOUT, reply).await.ok()??;

        let json = Bytes::from(serialize().ok()?);
        *cached = Some((Instant::now(), json.clone()));
        Some(json)
    }
}
