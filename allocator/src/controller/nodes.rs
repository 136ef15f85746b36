//! Reports in LBNodes: how the controller uses [`decisions::allocation::node_reports`].

use std::collections::BTreeSet;
use std::time::Duration;

use crds::ServiceKey;
use crds::event::Reason;
use crds::record::{self, Granted};
use decisions::allocation::events;
use decisions::allocation::node_reports::{AffectedAddresses, NodeReport};
use k8s_openapi::api::core::v1::Service;

use super::reserved::NamedEvent;
use super::{Controller, Timer};

/// How long nobody announces an address before its author is told: a move takes less.
const PATIENCE: Duration = Duration::from_secs(5);
/// How often all Services are looked at for the sake of the nodes' subnets, at most.
const SUBNETS_EVERY: Duration = Duration::from_secs(1);

impl Controller {
    pub(super) fn lbnode_event(&mut self, event: NamedEvent<NodeReport>) {
        let changes = self.lbnodes.apply(event);
        for (name, report) in changes {
            self.note_node(&name, report.as_ref());
            self.note_deaths(&name, report.as_ref());
            self.note_subnets(&name, report.as_ref());
            let addresses = report.as_ref().map(NodeReport::addresses).unwrap_or_default();
            self.ledger.set_interface_addresses(self.now.uptime, &name, addresses);
            if let Some(report) = &report {
                self.note_moves(&name, report);
            }
            let ledger = &self.ledger;
            let touched = match report {
                Some(report) => self.nodes.apply_report(&name, report, |ip| ledger.holder_count(ip) > 0),
                None => self.nodes.remove_node(&name),
            };
            match touched {
                AffectedAddresses::Only(ips) => {
                    let services: BTreeSet<ServiceKey> = ips
                        .iter()
                        .flat_map(|ip| self.ledger.services_holding(*ip))
                        .cloned()
                        .collect();
                    for key in services {
                        self.reconcile(&key);
                    }
                }
                AffectedAddresses::All => {
                    let at = self.subnets_due.max(self.now.uptime);
                    self.timers.set_if_earlier(Timer::Subnets, at);
                }
            }
        }
        self.forget_gone();
        self.know_nodes();
        self.look_at_deaths();
        self.look_at_troubles();
    }

    /// Looks at all Services after the nodes' subnets have changed. One node can report other subnets as often as it likes.
    pub(super) fn look_at_subnets(&mut self) {
        self.subnets_due = self.now.uptime + SUBNETS_EVERY;
        self.usage_changed();
        self.reconcile_all();
    }

    /// Gives out what has gone from nodes' interfaces for good, and heeds what is news about these.
    pub(super) fn forget_gone(&mut self) {
        if let Some(next) = self.ledger.reserved_mut().expire_removed(self.now.uptime) {
            self.timers.set(Timer::Moving, next);
        }
        if self.is_started && self.ledger.apply_reservations() {
            self.reserved_changed();
        }
    }

    /// Begins to write what nodes say when all of them were heard, and who has which address is known.
    pub(super) fn know_nodes(&mut self) {
        if self.is_started && self.lbnodes.is_ready() && !self.nodes.is_synced() {
            let ledger = &self.ledger;
            self.nodes.finish_initial_sync(|ip| ledger.holder_count(ip) > 0);
            self.know_troubles();
            self.reconcile_all();
        }
    }

    /// Tells the author of a Service when nobody has announced an address of it for [`PATIENCE`]. What nodes tell themselves is
    /// not told twice.
    pub(super) fn tell_of_silence(&mut self, key: &ServiceKey, service: &Service) {
        let said = Granted::read(service).and_then(|granted| self.nodes.for_service(service, &granted));
        let said = said.unwrap_or_default();
        let silences: Vec<_> = said
            .unannounced()
            .filter(|(_, reason, _)| events::is_reported_by_allocator(reason))
            .collect();
        if silences.is_empty() {
            if self.states.get(key).silent.is_some() {
                self.states.change(key, |state| state.silent = None);
                self.timers.cancel(&Timer::Silence(key.clone()));
            }
            self.states.forget_told(key, Reason::NotAnnounced);
            return;
        }
        let notice = events::not_announced(&silences);
        let says_so = record::condition(service, record::ANNOUNCED).filter(|said| said.status == "False");
        let age = says_so.map(|said| {
            self.now
                .wall_clock
                .duration_since(said.last_transition_time.0)
                .unsigned_abs()
        });
        let silent = self.states.get(key).silent;
        // Told before this process started.
        if silent.is_none() && age.is_some_and(|age| age > 2 * PATIENCE) {
            self.states.note_told(key, std::slice::from_ref(&notice));
        }
        let now = self.now.uptime;
        let since = silent.unwrap_or(now);
        if silent.is_none() {
            self.states.change(key, |state| state.silent = Some(now));
        }
        if now >= since + PATIENCE {
            self.tell_once(key, service, notice);
        } else {
            self.timers
                .set_if_earlier(Timer::Silence(key.clone()), since + PATIENCE);
        }
    }
}
