//! Tracks Services whose addresses are outside their group's ranges after the group was edited. Editing a group never
//! releases an address, so these Services are reported in the group's status.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::ServiceKey;
use crds::record::Granted;

use crate::allocation::ledger::Ledger;
use crate::allocation::message_parts;

/// For each group, the Services whose addresses are outside the group's ranges.
#[derive(Debug, Default)]
pub struct OutOfRangeTracker {
    groups: BTreeMap<String, BTreeMap<ServiceKey, BTreeSet<IpAddr>>>,
    /// For each group, the out-of-range addresses that have already been reported in an event.
    reported: BTreeMap<String, BTreeSet<IpAddr>>,
}

impl OutOfRangeTracker {
    /// Records which of a Service's addresses are out of range. Returns whether that may change a group's warning.
    pub fn update_service(&mut self, service: &ServiceKey, granted: Option<&Granted>, ledger: &Ledger) -> bool {
        let mut current: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
        for (ip, group) in granted.into_iter().flat_map(|granted| &granted.addresses) {
            let Some(name) = group else { continue };
            let has_ranges = ledger.group(name).is_some_and(|group| !group.is_external());
            let keeps_old = ledger.old_prefix_address(*ip).is_some_and(|retired| retired.keeps_old);
            // An address that is now in another group's range belongs to that group, and is not out of range.
            if has_ranges && !keeps_old && ledger.pool_of(*ip).is_none() {
                current.entry(name.clone()).or_default().insert(*ip);
            }
        }

        let mut before = BTreeMap::new();
        self.groups.retain(|name, services| {
            before.extend(services.remove(service).map(|ips| (name.clone(), ips)));
            !services.is_empty()
        });

        let is_changed = before != current;
        for (name, ips) in current {
            self.groups.entry(name).or_default().insert(service.clone(), ips);
        }
        is_changed
    }

    /// The warning for a group, with the affected addresses and the fix. `None` if all addresses are in range.
    pub fn warning(&self, group: &str) -> Option<String> {
        let services = self.groups.get(group)?;
        let ips: BTreeSet<IpAddr> = services.values().flatten().copied().collect();
        let ips: Vec<IpAddr> = ips.into_iter().take(message_parts::MAX_LISTED + 1).collect();

        let subject = match services.len() {
            1 => "1 Service keeps".to_owned(),
            count => format!("{count} Services keep"),
        };
        Some(format!(
            "{subject} addresses outside of its ranges: {}. They stay assigned. To move a Service into the \
             ranges, run this once: kubectl annotate service NAME purelb.io/re-evaluate=true; or put the range back",
            message_parts::join_limited(&ips, ", ")
        ))
    }

    /// Marks a group's out-of-range addresses as reported, and returns whether any are new and need an event. Set
    /// `is_in_status` if the group's status already shows the warning, which means that a previous allocator process
    /// emitted the event.
    pub fn mark_reported(&mut self, group: &str, is_in_status: bool) -> bool {
        let current: BTreeSet<IpAddr> = self
            .groups
            .get(group)
            .into_iter()
            .flat_map(BTreeMap::values)
            .flatten()
            .copied()
            .collect();

        if current.is_empty() {
            self.reported.remove(group);
            return false;
        }

        let previous = self.reported.insert(group.to_owned(), current.clone());
        previous.map_or(!is_in_status, |previous| !current.is_subset(&previous))
    }
}

#[cfg(test)]
mod tests {
    use crds::Announce;

    use super::*;
    use crate::fixtures::{ip, parse_groups};

    fn ledger_with_pool(pool: &str) -> Ledger {
        let mut ledger = Ledger::default();
        let spec = format!("local: {{v4pool: {{pool: {pool}, subnet: 10.0.0.0/16}}}}");
        ledger.set_groups(parse_groups(&[
            ("g", &spec),
            ("h", "local: {v4pool: {pool: 10.0.1.0/24, subnet: 10.0.0.0/16}}"),
            ("e", "external: {announce: remote, provider: p}"),
        ]));
        ledger
    }

    fn granted_record(addresses: &[(&str, Option<&str>)]) -> Granted {
        Granted {
            announce: Announce::Local,
            addresses: addresses
                .iter()
                .map(|(address, group)| (ip(address), group.map(Into::into)))
                .collect(),
        }
    }

    fn service_key(name: &str) -> ServiceKey {
        ServiceKey::new("default", name)
    }

    #[test]
    fn only_addresses_outside_own_group_count() {
        let ledger = ledger_with_pool("10.0.0.0/28");
        for (name, address, group, expected) in [
            ("in it", "10.0.0.1", Some("g"), false),
            ("outside", "10.0.0.99", Some("g"), true),
            ("in another group now", "10.0.1.7", Some("g"), false),
            ("of no known group", "10.0.0.99", None, false),
            ("of a group that is gone", "10.0.0.99", Some("gone"), false),
            ("of a provider", "10.9.0.1", Some("e"), false),
        ] {
            let mut tracker = OutOfRangeTracker::default();
            let record = granted_record(&[(address, group)]);
            assert_eq!(
                tracker.update_service(&service_key("a"), Some(&record), &ledger),
                expected,
                "{name}"
            );
            assert_eq!(tracker.warning("g").is_some(), expected, "{name}");
            assert!(
                !tracker.update_service(&service_key("a"), Some(&record), &ledger),
                "{name}: the same again"
            );
        }
    }

    #[test]
    fn group_edit_is_reported_once() {
        let (wide, narrow) = (ledger_with_pool("10.0.0.0/24"), ledger_with_pool("10.0.0.0/30"));
        let mut tracker = OutOfRangeTracker::default();
        let records: Vec<(String, Granted)> = (8..20)
            .map(|n| (format!("s{n}"), granted_record(&[(&format!("10.0.0.{n}"), Some("g"))])))
            .collect();
        let update = |tracker: &mut OutOfRangeTracker, ledger: &Ledger, range: std::ops::Range<usize>| {
            for (name, granted) in records.get(range).unwrap_or_default() {
                tracker.update_service(&service_key(name), Some(granted), ledger);
            }
        };

        update(&mut tracker, &wide, 0..12);
        assert!(!tracker.mark_reported("g", false) && tracker.warning("g").is_none());

        update(&mut tracker, &narrow, 0..12);
        let warning = tracker.warning("g").unwrap();
        let prefix = "12 Services keep addresses outside of its ranges: 10.0.0.8, 10.0.0.9, ";
        assert!(
            warning.starts_with(prefix) && warning.contains("10.0.0.15, …. They stay"),
            "{warning}"
        );

        assert!(tracker.mark_reported("g", false));
        assert!(!tracker.mark_reported("g", false), "the same");

        assert!(tracker.update_service(&service_key("s8"), None, &narrow), "one leaves");
        assert!(tracker.warning("g").unwrap().starts_with("11 Services keep"));
        assert!(!tracker.mark_reported("g", false));
        update(&mut tracker, &narrow, 0..1);
        assert!(tracker.mark_reported("g", false), "one that comes is news");

        update(&mut tracker, &wide, 0..12);
        assert!(!tracker.mark_reported("g", true) && tracker.warning("g").is_none());
        update(&mut tracker, &narrow, 0..1);
        assert!(tracker.mark_reported("g", false), "edited again");
        let singular = "1 Service keeps addresses outside of its ranges: 10.0.0.8. They stay";
        assert!(tracker.warning("g").unwrap().starts_with(singular));
    }

    #[test]
    fn existing_condition_suppresses_event() {
        let narrow = ledger_with_pool("10.0.0.0/30");
        let mut tracker = OutOfRangeTracker::default();
        tracker.update_service(
            &service_key("a"),
            Some(&granted_record(&[("10.0.0.9", Some("g"))])),
            &narrow,
        );
        assert!(!tracker.mark_reported("g", true));
        tracker.update_service(
            &service_key("b"),
            Some(&granted_record(&[("10.0.0.10", Some("g"))])),
            &narrow,
        );
        assert!(tracker.mark_reported("g", true));
    }
}
