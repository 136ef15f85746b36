//! Tracks whether the agent's view of Services and Pods is current, and whether kube-proxy's view is likely to be
//! newer.
//!
//! kube-proxy's view usually isn't newer, because an API server outage affects both programs. Letting kube-proxy choose
//! the Pods would then have only drawbacks: it would send connections to drained nodes, and make each connection depend
//! on two nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use crds::event::truncate;
use crds::lbnode::MAX_TEXT_BYTES;
use daemon::{ApiError, WatchStatus};
use decisions::Uptime;

/// The maximum length of the quoted error, which leaves room for the rest of the problem message.
const MAX_ERROR_LEN: usize = MAX_TEXT_BYTES / 2;
/// If a peer's watches keep working for this long while this agent's don't, the fault is local. This is longer than a
/// peer can take to notice an API server outage.
const MAX_LAG_BEHIND_PEERS: Duration = Duration::from_mins(5);

#[derive(Debug, Default)]
pub(crate) struct InterruptedWatches {
    by_resource: BTreeMap<String, Interruption>,
    /// When this agent's watches were first interrupted while a peer's were still working.
    behind_peers_since: Option<Uptime>,
    /// Whether kube-proxy probably has a newer view of the Services and Pods than this agent. This stays set until all
    /// of the agent's watches have resumed, because kube-proxy stays ahead even if it loses its own watches later.
    is_behind_kube_proxy: bool,
}

#[derive(Debug)]
struct Interruption {
    last_error: ApiError,
    /// When the API server started to deny access. `None` if it isn't denying access now.
    denied_since: Option<Uptime>,
}

impl InterruptedWatches {
    /// Records a change in a watch's status. Returns whether [`Self::problem`] has changed.
    pub(crate) fn update(&mut self, now: Uptime, status: WatchStatus) -> bool {
        let before = self.problem();
        let previous = self.by_resource.remove(&status.resource);

        if let Some(last_error) = status.error {
            let since = previous.and_then(|previous| previous.denied_since).unwrap_or(now);
            let denied_since = last_error.is_access_denied().then_some(since);
            self.is_behind_kube_proxy |= denied_since.is_some_and(|since| now >= since + WatchStatus::DENIAL_GRACE);
            self.by_resource.insert(
                status.resource,
                Interruption {
                    last_error,
                    denied_since,
                },
            );
        } else {
            tracing::info!(resource = status.resource, "watch resumed");
            if self.is_empty() {
                *self = Self::default();
            }
        }
        self.problem() != before
    }

    /// Tracks how long this agent's watches have been down while a peer's are working. Returns when to call this again
    /// if nothing changes.
    pub(crate) fn compare_with_peers(&mut self, now: Uptime, has_current_peer: bool) -> Option<Uptime> {
        let is_behind = has_current_peer && !self.is_empty();
        self.behind_peers_since = is_behind.then(|| self.behind_peers_since.unwrap_or(now));

        let deadline = self.behind_peers_since? + MAX_LAG_BEHIND_PEERS;
        self.is_behind_kube_proxy |= now >= deadline;
        (!self.is_behind_kube_proxy).then_some(deadline)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_resource.is_empty()
    }

    pub(crate) const fn is_behind_kube_proxy(&self) -> bool {
        self.is_behind_kube_proxy
    }

    pub(crate) fn problem(&self) -> Option<String> {
        let (resource, interruption) = self.by_resource.first_key_value()?;
        let pods = if self.is_behind_kube_proxy {
            "kube-proxy chooses the Pods"
        } else {
            "it uses the last known Pods"
        };
        Some(format!(
            "the agent cannot watch {resource}, so its view is outdated: {pods}, and VIPs don't follow changes. Check \
             its connection to the API server and its permissions ({})",
            truncate(&interruption.last_error.to_string(), MAX_ERROR_LEN)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rejected(code: u16) -> ApiError {
        ApiError::Rejected {
            code,
            message: String::new(),
            retry_after: None,
        }
    }

    fn unreachable(cause: &str) -> ApiError {
        ApiError::Unreachable(format!("client error (Connect): {cause}"))
    }

    /// Reports a watch status, and returns whether kube-proxy now chooses the Pods.
    fn report(watches: &mut InterruptedWatches, second: u64, error: Option<ApiError>) -> bool {
        let resource = "services".into();
        watches.update(Uptime::from_secs(second), WatchStatus { resource, error });
        watches.is_behind_kube_proxy()
    }

    #[test]
    fn only_a_lasting_denial_leaves_the_pods_to_kube_proxy() {
        for (error, falls_back) in [
            (rejected(401), true),
            (rejected(403), true),
            (unreachable("invalid peer certificate: UnknownIssuer"), true),
            (unreachable("received fatal alert: CertificateExpired"), true),
            (unreachable("received fatal alert: InternalError"), false),
            (unreachable("Connection refused"), false),
            (rejected(410), false),
            (rejected(429), false),
            (rejected(503), false),
        ] {
            let mut watches = InterruptedWatches::default();
            let states = [0, 4, 5, 600].map(|second| report(&mut watches, second, Some(error.clone())));
            assert_eq!(states, [false, false, falls_back, falls_back], "{error}");
            assert_eq!(report(&mut watches, 601, Some(rejected(503))), falls_back);
            assert!(!report(&mut watches, 602, None));
        }
    }

    #[test]
    fn short_denials_by_a_starting_server_do_not_add_up() {
        let mut watches = InterruptedWatches::default();
        for (second, code) in [(0, 503), (60, 403), (63, 403), (66, 503), (90, 403)] {
            assert!(!report(&mut watches, second, Some(rejected(code))), "{second}");
        }
    }

    #[test]
    fn five_minutes_count_only_while_a_peer_is_current() {
        let mut watches = InterruptedWatches::default();
        report(&mut watches, 0, Some(rejected(503)));
        for (second, has_current_peer, deadline) in [(0, true, Some(300)), (9, false, None), (600, true, Some(900))] {
            let next = watches.compare_with_peers(Uptime::from_secs(second), has_current_peer);
            assert_eq!(next, deadline.map(Uptime::from_secs));
            assert!(!watches.is_behind_kube_proxy(), "{second}");
        }

        assert_eq!(watches.compare_with_peers(Uptime::from_secs(900), true), None);
        assert!(watches.is_behind_kube_proxy());
    }
}
