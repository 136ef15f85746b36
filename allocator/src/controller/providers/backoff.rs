//! Backoff for failed calls to IPAM providers.

use std::collections::BTreeMap;
use std::time::Duration;

use decisions::{Uptime, backoff_delay};

use crate::controller::context::Context;
use crate::controller::timer_key::{ProviderCallKey, ProviderMethod, TimerKey};
use crate::ipam::IpamError;

/// The initial and maximum delay after a transient error.
const TRANSIENT_BACKOFF: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(30));
/// The initial and maximum delay after an error that someone has to fix.
const PERSISTENT_BACKOFF: (Duration, Duration) = (Duration::from_secs(10), Duration::from_mins(5));

#[derive(Debug)]
struct CallBackoff {
    failures: u32,
    until: Uptime,
    error: Option<IpamError>,
}

#[derive(Debug, Default)]
pub(super) struct ProviderBackoffs(BTreeMap<ProviderCallKey, CallBackoff>);

impl ProviderBackoffs {
    pub(super) fn is_delayed(&self, ctx: &Context, call: &ProviderCallKey) -> bool {
        self.0.get(call).is_some_and(|backoff| backoff.until > ctx.now.uptime)
    }

    pub(super) fn record_failure(&mut self, ctx: &mut Context, call: ProviderCallKey, error: Option<IpamError>) {
        let (first, longest) = match &error {
            Some(error) if error.is_transient() => TRANSIENT_BACKOFF,
            _ => PERSISTENT_BACKOFF,
        };
        let failures = self.0.get(&call).map_or(0, |backoff| backoff.failures);
        let until = ctx.now.uptime + backoff_delay(first, longest, failures);

        ctx.timers.set(TimerKey::RetryProviderCall(call.clone()), until);
        let failures = failures + 1;
        self.0.insert(call, CallBackoff { failures, until, error });
    }

    /// Clears a call's backoff, and immediately retries the group's other calls that are now likely to succeed. A call
    /// is retried if it got no response. After a successful release, a call is also retried if it found the pool
    /// exhausted.
    pub(super) fn record_success(&mut self, ctx: &mut Context, succeeded: &ProviderCallKey) {
        self.cancel(ctx, succeeded.clone());

        for (call, backoff) in self.0.iter_mut().filter(|(call, _)| call.group == succeeded.group) {
            let is_resolved = match &backoff.error {
                Some(IpamError::Exhausted(_)) => succeeded.method == ProviderMethod::Release,
                error => error.as_ref().is_some_and(IpamError::is_unanswered),
            };
            let timer = TimerKey::RetryProviderCall(call.clone());
            if is_resolved && ctx.timers.is_set(&timer) {
                backoff.until = ctx.now.uptime;
                ctx.timers.set(timer, backoff.until);
            }
        }
    }

    pub(super) fn cancel(&mut self, ctx: &mut Context, call: ProviderCallKey) {
        self.0.remove(&call);
        ctx.timers.cancel(&TimerKey::RetryProviderCall(call));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}
