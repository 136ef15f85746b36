//! Keeps the nftables counter table up to date, and attributes its counts to Services.

use std::io;
use std::time::{Duration, Instant};

use crds::traffic::READ_INTERVAL;

use super::history::IDLE_TIMEOUT;
use super::nft::{self, TrafficTables};
use super::ports::PortIndex;
use super::{TrafficInput, TrafficMetrics, Visibility};

const RETRY_INTERVAL: Duration = Duration::from_mins(1);

#[derive(Debug)]
struct Counting {
    tables: TrafficTables,
    interval_start: Instant,
    last_cleanup: Instant,
}

#[derive(Debug)]
struct Refusal {
    error: io::Error,
    retry_at: Instant,
}

#[derive(Debug)]
pub struct TrafficCounter {
    metrics: TrafficMetrics,
    services: PortIndex,
    visibility: Visibility,
    /// Set once reply bytes have been counted, which proves that Service traffic passes the netfilter hooks.
    has_seen_reply: bool,
    counting: Option<Counting>,
    refusal: Option<Refusal>,
}

impl TrafficCounter {
    pub fn new(node: &str, metrics: TrafficMetrics) -> Self {
        node.clone_into(&mut metrics.lock().node);
        let counter = Self {
            metrics,
            services: PortIndex::default(),
            visibility: Visibility::Starting,
            has_seen_reply: false,
            counting: None,
            refusal: None,
        };
        counter.publish_availability();
        counter
    }

    /// Applies the inputs, and reads the counters once every [`READ_INTERVAL`]. Blocks for a few milliseconds.
    pub fn step(&mut self, now: Instant, inputs: impl IntoIterator<Item = TrafficInput>) {
        let mut has_changes = false;
        for input in inputs {
            match input {
                TrafficInput::Visibility(visibility) => self.set_visibility(visibility),
                TrafficInput::Service(key, service) if self.services.get(&key) == service.as_ref() => {}
                TrafficInput::Service(key, service) => {
                    // Read the counters before applying the first change. If a port moves to another Service, its
                    // earlier traffic is then still attributed to the old Service.
                    if !std::mem::replace(&mut has_changes, true) {
                        self.try_with_tables(Self::read_counters);
                    }
                    let ports = service.as_ref().map(|service| &*service.ports);
                    self.metrics.lock().retain_ports(&key, ports.unwrap_or_default());
                    self.services.set(key, service);
                }
            }
        }

        if has_changes {
            self.try_with_tables(|counter, counting| counter.write_ports(&mut counting.tables));
        }
        self.try_with_tables(|counter, counting| counter.end_interval_if_due(now, counting));
        let is_paused = self.refusal.as_ref().is_some_and(|refusal| now < refusal.retry_at);
        if self.counting.is_none() && self.visibility.needs_table() && !is_paused {
            self.start_counting(now);
        }
        self.publish_availability();
    }

    fn set_visibility(&mut self, visibility: Visibility) {
        if std::mem::replace(&mut self.visibility, visibility) != visibility && !visibility.needs_table() {
            self.counting = None;
            self.refusal = None;
            let _ = nft::delete_tables();
        }
    }

    /// Runs `work` if counting is active. If `work` fails, the tables' state is unknown, so counting stops until `step`
    /// recreates them.
    fn try_with_tables(&mut self, work: impl FnOnce(&mut Self, &mut Counting) -> io::Result<()>) {
        let Some(mut counting) = self.counting.take() else {
            return;
        };
        match work(self, &mut counting) {
            Ok(()) => self.counting = Some(counting),
            Err(error) => tracing::info!(%error, "replacing the traffic counters"),
        }
    }

    fn start_counting(&mut self, now: Instant) {
        self.metrics.lock().restart();
        match TrafficTables::reset().and_then(|mut tables| self.write_ports(&mut tables).map(|()| tables)) {
            Ok(tables) => {
                self.refusal = None;
                self.counting = Some(Counting {
                    tables,
                    interval_start: now,
                    last_cleanup: now,
                });
            }
            Err(error) => {
                if self.refusal.is_none() {
                    tracing::warn!(%error, "the kernel refuses the traffic counters; traffic itself is unaffected");
                }
                let retry_at = now + RETRY_INTERVAL;
                self.refusal = Some(Refusal { error, retry_at });
            }
        }
    }

    fn write_ports(&self, tables: &mut TrafficTables) -> io::Result<()> {
        tables.set_ports(self.services.counted_ports().map(|(_, key)| key).collect())
    }

    fn read_counters(&mut self, counting: &mut Counting) -> io::Result<()> {
        let mut increases = counting.tables.read_increase()?;
        self.has_seen_reply |= increases.values().any(|increase| increase.sent_bytes > 0);
        for (service, key) in self.services.counted_ports() {
            if increases.is_empty() {
                break;
            }
            if let Some(increase) = increases.remove(&key) {
                self.metrics.lock().add(service, key, increase);
            }
        }
        Ok(())
    }

    fn end_interval_if_due(&mut self, now: Instant, counting: &mut Counting) -> io::Result<()> {
        let length = now - counting.interval_start;
        if length < READ_INTERVAL {
            return Ok(());
        }

        self.read_counters(counting)?;
        counting.interval_start = now;
        if now - counting.last_cleanup >= IDLE_TIMEOUT {
            counting.last_cleanup = now;
            counting.tables.remove_idle_counters()?;
        }

        let is_table_full = counting.tables.is_full() || self.services.is_truncated();
        let mut history = self.metrics.lock();
        history.is_table_full = is_table_full;
        history.end_interval(length);
        Ok(())
    }

    fn publish_availability(&self) {
        self.metrics.lock().unavailable = match (&self.refusal, self.visibility) {
            (Some(refusal), _) => Some(format!("the kernel refuses the counters: {}", refusal.error)),
            (None, Visibility::Uncertain) if self.has_seen_reply => None,
            (None, visibility) => visibility.obstacle().map(ToOwned::to_owned),
        };
    }
}
