//! Emits events for Services. Each event is emitted once when its cause appears, and is then repeated for as long as
//! the cause lasts.
//!
//! Repetition is needed because the API server deletes events after an hour, and they are the only place where
//! `kubectl describe` shows why a Service is pending. The repeat times are derived from the Service's condition, so a
//! restart or a change of leader doesn't leave a gap.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use crds::annotations::IgnoredAnnotation;
use crds::event::{Kind, Notice, Reason};
use crds::lbnode::UnadvertisedReason;
use crds::record::{Announcer, ServiceRecord};
use crds::service::{annotation, ingress};
use crds::{ServiceKey, annotations};
use decisions::Uptime;
use decisions::allocation::decide::AddressGrant;
use decisions::allocation::nodes::reports::AnnouncementReports;
use decisions::allocation::report::{events, lint};
use decisions::allocation::request::ParsedService;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use super::context::Context;
use super::service_cache::KeyedService;
use super::timer_key::TimerKey;

/// This is shorter than the API server's default `--event-ttl` of one hour.
pub(super) const REPEAT_INTERVAL: Duration = Duration::from_mins(45);
/// How long a VIP must be unannounced before that is reported. A normal move to another node is faster than this.
const UNANNOUNCED_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct ServiceEventEmitter {
    /// Whether the initial reconcile of all Services, including its queued writes, is still running. Some warnings
    /// aren't emitted during this time, because the previous allocator has already reported them.
    is_starting: bool,
    /// For each Service, the most recent events with each reason.
    emitted: HashMap<ServiceKey, Vec<Notice>>,
    /// The new addresses that are being written to each Service, and the events to emit once the write succeeds.
    pending_grants: HashMap<ServiceKey, (Vec<IpAddr>, Vec<Notice>)>,
    /// When each Service last got an event about a reverted `ipMode`.
    reverted_at: HashMap<ServiceKey, Uptime>,
    unannounced_since: HashMap<ServiceKey, Uptime>,
    /// The reasons that have been reported for each VIP since all its nodes last advertised it.
    missing_routes: HashMap<ServiceKey, Vec<(IpAddr, UnadvertisedReason)>>,
}

impl ServiceEventEmitter {
    pub(super) const fn is_starting(&self) -> bool {
        self.is_starting
    }

    /// Call this before the initial reconcile of all Services.
    pub(super) const fn begin_startup(&mut self) {
        self.is_starting = true;
    }

    /// Ends the startup, unless Services are still waiting for their turn to be written.
    pub(super) const fn try_end_startup(&mut self, has_queued_writes: bool) {
        self.is_starting &= has_queued_writes;
    }

    /// Emits an event, unless it is identical to the Service's last event with the same reason.
    pub(super) fn emit_once(&mut self, ctx: &mut Context, service: &KeyedService, notice: Notice) {
        self.emit_each_once(ctx, service, &[notice]);
    }

    /// Like [`Self::emit_once`], for several events with the same reason.
    pub(super) fn emit_each_once(&mut self, ctx: &mut Context, service: &KeyedService, notices: &[Notice]) {
        for notice in self.record_emitted(&service.key, notices) {
            log_and_emit(ctx, service, notice);
        }
    }

    /// Like [`Self::emit_once`], but if `is_known` is set, the event is only recorded, so that it can be repeated
    /// later.
    pub(super) fn emit_unless_known(
        &mut self,
        is_known: bool,
        ctx: &mut Context,
        service: &KeyedService,
        notice: Notice,
    ) {
        if is_known {
            self.record_emitted(&service.key, &[notice]);
        } else {
            self.emit_once(ctx, service, notice);
        }
    }

    /// Records `notices`, replacing any earlier events with the same reasons. Returns the ones that are new.
    fn record_emitted(&mut self, key: &ServiceKey, notices: &[Notice]) -> Vec<Notice> {
        let mut new = notices.to_vec();
        new.retain(|notice| self.emitted.get(key).is_none_or(|emitted| !emitted.contains(notice)));
        if !new.is_empty() {
            let emitted = self.emitted.entry(key.clone()).or_default();
            emitted.retain(|old| notices.contains(old) || notices.iter().all(|notice| notice.reason != old.reason));
            emitted.extend(new.iter().cloned());
        }
        new
    }

    /// Forgets a Service's events with this reason, so that they can be emitted again.
    pub(super) fn reset_reason(&mut self, key: &ServiceKey, reason: Reason) {
        if let Some(emitted) = self.emitted.get_mut(key) {
            emitted.retain(|notice| notice.reason != reason);
            if emitted.is_empty() {
                self.reset_all_reasons(key);
            }
        }
    }

    pub(super) fn reset_all_reasons(&mut self, key: &ServiceKey) {
        self.emitted.remove(key);
    }

    pub(super) fn report_limits(&mut self, ctx: &mut Context, service: &KeyedService, parsed: &ParsedService) {
        let is_managed = matches!(parsed, ParsedService::Request(_) | ParsedService::Invalid(..));
        match lint::lint_limits(service) {
            Some(notice) if is_managed => self.emit_once(ctx, service, notice),
            _ => self.reset_reason(&service.key, Reason::LimitExceeded),
        }
    }

    pub(super) fn report_node_ports(&mut self, ctx: &mut Context, service: &KeyedService, parsed: &ParsedService) {
        let is_managed = matches!(parsed, ParsedService::Request(_) | ParsedService::Invalid(..));
        match lint::lint_node_ports(service) {
            Some(notice) if is_managed => self.emit_unless_known(self.is_starting, ctx, service, notice),
            _ => self.reset_reason(&service.key, Reason::NodePortsOpen),
        }
    }

    /// Reports mistakes in a Service's annotations or class. Returns whether any of them is a misspelt name.
    pub(super) fn report_lints(&mut self, ctx: &mut Context, service: &KeyedService, parsed: &ParsedService) -> bool {
        let notice = match parsed {
            ParsedService::Request(_) | ParsedService::Invalid(..) => lint::lint_metadata(service, &ctx.ledger),
            ParsedService::Unmanaged => lint::lint_class(service, &ctx.config.classes),
            ParsedService::OtherType(_) => None,
        };
        let Some(notice) = notice else {
            self.reset_reason(&service.key, Reason::AnnotationIgnored);
            return false;
        };
        // A restriction that locks clients out by mistake is worth repeating after a restart.
        let is_unreadable = crds::source_ranges::unreadable_annotation_warning(service).is_some();
        self.emit_unless_known(self.is_starting && !is_unreadable, ctx, service, notice);

        let mut unread = service
            .annotations()
            .keys()
            .filter_map(|key| annotations::diagnose_ignored_key(key));
        matches!(parsed, ParsedService::Unmanaged)
            || unread.any(|unread| matches!(unread, IgnoredAnnotation::Misspelt { .. }))
    }

    /// Reports that the allocator has reverted an `ipMode` that another controller set. That controller may set it
    /// again every second, so this is emitted at most once per `REPEAT_INTERVAL`.
    pub(super) fn report_reverted_ip_mode(&mut self, ctx: &mut Context, service: &KeyedService, notice: Notice) {
        let last = self.reverted_at.get(&service.key);
        if last.is_none_or(|last| ctx.now.uptime >= *last + REPEAT_INTERVAL) {
            self.reverted_at.insert(service.key.clone(), ctx.now.uptime);
            log_and_emit(ctx, service, notice);
        }
    }

    /// Holds back the events about new addresses until those addresses have been written.
    pub(super) fn defer_until_written(&mut self, key: &ServiceKey, grant: &AddressGrant, notices: Vec<Notice>) {
        let pending = (grant.addresses.clone(), notices);
        self.pending_grants.insert(key.clone(), pending);
    }

    /// Emits the deferred events after a successful write, provided that the Service now has the addresses that they
    /// refer to.
    pub(super) fn report_written(&mut self, ctx: &mut Context, key: &ServiceKey, service: &Service) {
        self.reset_reason(key, Reason::NotWritten);
        let Some((addresses, notices)) = self.pending_grants.remove(key) else {
            return;
        };
        if addresses != ingress(service) || ServiceRecord::read(service).granted().is_none() {
            return;
        }

        let pool = annotation(service, annotations::ALLOCATED_FROM).unwrap_or_default();
        tracing::info!(service = %key, ?addresses, pool, "addresses assigned");
        for notice in notices {
            ctx.emit_event(service, notice);
        }
        // Allow a later refusal to be reported again. If the request is only partly met, the Service's condition
        // already shows the refusal, which prevents a duplicate event.
        self.reset_reason(key, Reason::AllocationFailed);
    }

    /// Reports the VIPs that no node has announced for [`UNANNOUNCED_DELAY`], unless the agents report the cause
    /// themselves.
    pub(super) fn report_unannounced(
        &mut self,
        ctx: &mut Context,
        service: &KeyedService,
        reports: &AnnouncementReports,
    ) {
        let key = &service.key;
        let mut unannounced: Vec<_> = reports.unannounced().collect();
        unannounced.retain(|(_, reason, _)| events::is_reported_by_allocator(reason));
        if unannounced.is_empty() {
            if self.unannounced_since.remove(key).is_some() {
                ctx.timers.cancel(&TimerKey::ReportUnannounced(key.clone()));
            }
            return self.reset_reason(key, Reason::NotAnnounced);
        }

        // If the condition has been false for a while, the previous allocator has already emitted the event.
        let notice = events::not_announced(&unannounced);
        let age = age_of(ServiceRecord::read(service).unannounced_since(), ctx.now.wall_clock);
        if !self.unannounced_since.contains_key(key) && age > 2 * UNANNOUNCED_DELAY {
            self.record_emitted(key, std::slice::from_ref(&notice));
        }

        let deadline = *self.unannounced_since.entry(key.clone()).or_insert(ctx.now.uptime) + UNANNOUNCED_DELAY;
        if ctx.now.uptime >= deadline {
            self.emit_once(ctx, service, notice);
        } else {
            let timer = TimerKey::ReportUnannounced(key.clone());
            ctx.timers.set_if_earlier(timer, deadline);
        }
    }

    /// Emits a warning if routers send a Service's traffic to nodes that drop it.
    pub(super) fn report_misrouted(
        &mut self,
        ctx: &mut Context,
        service: &KeyedService,
        reports: &AnnouncementReports,
    ) {
        match events::misrouted(&reports.misrouted) {
            Some(notice) => self.emit_once(ctx, service, notice),
            None => self.reset_reason(&service.key, Reason::PodsOutOfReach),
        }
    }

    /// Reports the VIPs that nodes don't advertise, once for each reason however many nodes are affected. Also reports
    /// when all nodes advertise them again.
    pub(super) fn report_missing_routes(
        &mut self,
        ctx: &mut Context,
        service: &KeyedService,
        reports: &AnnouncementReports,
    ) {
        let mut reported = self.missing_routes.remove(&service.key).unwrap_or_default();
        let is_missing = |ip: IpAddr| reports.unadvertised.iter().any(|route| route.ip == ip);
        let ended = reported.extract_if(.., |(ip, _)| !is_missing(*ip)).map(|(ip, _)| ip);
        let mut recovered: Vec<IpAddr> = ended.collect();
        recovered.retain(|ip| matches!(reports.announced.0.get(ip), Some(Announcer::Routed { .. })));
        recovered.sort_unstable();
        recovered.dedup();
        if !recovered.is_empty() {
            ctx.emit_event(&service.object, events::advertised_again(&recovered));
        }

        let mut new: Vec<_> = reports.unadvertised.iter().collect();
        new.retain(|route| !reported.contains(&(route.ip, route.reason)));
        // If the condition is already up to date, the previous allocator has emitted the event.
        let was_emitted = || self.is_starting && reports.announced.is_set_on(service, ctx.now.wall_clock);
        if !new.is_empty() && !was_emitted() {
            log_and_emit(ctx, service, events::not_advertised(&new));
        }

        reported.extend(new.iter().map(|route| (route.ip, route.reason)));
        if !reported.is_empty() {
            self.missing_routes.insert(service.key.clone(), reported);
        }
    }

    /// Returns the previously emitted events whose cause still applies.
    fn ongoing_events(&self, service: &KeyedService) -> impl Iterator<Item = &Notice> {
        let is_waiting = ServiceRecord::read(service).refused_since().is_some();
        self.emitted
            .get(&service.key)
            .into_iter()
            .flatten()
            .filter(move |notice| match notice.reason {
                Reason::AllocationFailed | Reason::StatusOverwritten => is_waiting,
                Reason::NotAnnounced | Reason::NotWritten | Reason::PodsOutOfReach => true,
                _ => false,
            })
    }

    /// Sets the timer that repeats ongoing events, or cancels it if there are none.
    pub(super) fn schedule_repeat(&self, ctx: &mut Context, service: &KeyedService) {
        let timer = TimerKey::RepeatEvents(service.key.clone());
        if self.ongoing_events(service).next().is_none() {
            ctx.timers.cancel(&timer);
        } else {
            let record = ServiceRecord::read(service);
            let since = record.refused_since().max(record.unannounced_since());
            ctx.set_timer_if_unset(timer, time_until_repeat(since, ctx.now.wall_clock));
        }
    }

    pub(super) fn repeat_ongoing(&self, ctx: &mut Context, service: &KeyedService) {
        for notice in self.ongoing_events(service) {
            ctx.emit_event(&service.object, notice.clone());
        }
        self.schedule_repeat(ctx, service);
    }

    pub(super) fn forget(&mut self, key: &ServiceKey) {
        self.emitted.remove(key);
        self.pending_grants.remove(key);
        self.reverted_at.remove(key);
        self.missing_routes.remove(key);
        self.unannounced_since.remove(key);
    }

    pub(super) fn is_idle(&self) -> bool {
        let has_timestamps = !self.reverted_at.is_empty() || !self.unannounced_since.is_empty();
        self.emitted.is_empty() && self.pending_grants.is_empty() && self.missing_routes.is_empty() && !has_timestamps
    }
}

/// Emits an event, and logs it if it is a warning.
pub(super) fn log_and_emit(ctx: &mut Context, service: &KeyedService, notice: Notice) {
    if notice.kind == Kind::Warning {
        let reason = notice.reason;
        let message = &notice.message;
        tracing::warn!(service = %service.key, %reason, %message, "warning event for a Service");
    }
    ctx.emit_event(&service.object, notice);
}

fn age_of(since: Option<Timestamp>, now: Timestamp) -> Duration {
    since.map_or(Duration::ZERO, |since| now.duration_since(since).unsigned_abs())
}

fn time_until_repeat(since: Option<Timestamp>, now: Timestamp) -> Duration {
    let elapsed = Duration::from_secs(age_of(since, now).as_secs() % REPEAT_INTERVAL.as_secs());
    REPEAT_INTERVAL.saturating_sub(elapsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeat_times_derive_from_condition_age() {
        let since = Timestamp::UNIX_EPOCH;
        for (age, remaining) in [(0, 2_700), (1, 2_699), (2_699, 1), (2_700, 2_700), (10_000, 800)] {
            let now = Timestamp::from_second(age).unwrap();
            assert_eq!(
                time_until_repeat(Some(since), now),
                Duration::from_secs(remaining),
                "{age}"
            );
        }
        assert_eq!(time_until_repeat(None, since), REPEAT_INTERVAL);
    }
}
