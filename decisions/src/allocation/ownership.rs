//! Ownership of the addresses in a Service's status: managed according to the record, adopted, or foreign.
//!
//! Only the status counts ([`crds::record`]), since a Service's author can write everything else. A Service from
//! another release, from PureLB or from a migration has no record. Its addresses are *adopted* once, by the rules of
//! [`Ownership::for_service`], and then recorded. After a rollback and another upgrade the record may be older than the
//! status: see [`stale_record_time`].

use std::net::IpAddr;

use crds::annotations::{self, BRAND};
use crds::record::{self, GRANTED, Granted};
use crds::service::{allocated_from, annotation, ingress, reserved_in};
use crds::servicegroup::Group;
use crds::{Classes, class};
use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::allocation::condition;
use crate::allocation::ledger::Ledger;

/// Ownership of a Service's addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ownership {
    /// The Service has no address.
    NoAddress,
    /// The addresses of the record. The status has the same ones, or has lost some.
    Managed(Vec<IpAddr>),
    /// There is no record, but the addresses qualify for adoption.
    Adopted(Vec<IpAddr>),
    /// There is a record, and another controller has written other entries.
    Overwritten {
        /// Addresses of the record.
        managed: Vec<IpAddr>,
        /// The other entries of the status.
        foreign: Vec<String>,
    },
    /// Another controller's, or written by hand.
    Foreign(Vec<String>),
}

impl Ownership {
    /// Ownership of a Service's addresses; `may_adopt` if its class is served. Without a record they are adopted
    /// where
    ///
    /// - the annotation `allocated-by` says `PureLB`, or the condition `purelb.io/Allocated` is `True`, or of all conditions only
    ///   `purelb.io/Served` is left,
    /// - every entry of the status is an IP address, and
    /// - each lies in a pool of a group: of the groups that `allocated-from` names where there are any of them, else of any; or
    ///   a finalizer says that an external group's provider reserves it; or no pool has it and
    ///   - `allocated-from` names a group whose addresses come from elsewhere, or one that does not count, since it is in another
    ///     namespace or was rejected: PureLB gave out its addresses, or
    ///   - the condition is `True`, which an earlier release wrote and no author can, so that a Service keeps an address whose
    ///     group is gone.
    ///
    /// A class cannot be removed, so the addresses of a Service of another class are always foreign. If another
    /// installation serves it, or this one did, those of its record are in use as well.
    pub fn for_service(service: &Service, ledger: &Ledger, classes: &Classes, may_adopt: bool) -> Self {
        if classes.is_another(service) {
            let mut entries: Vec<String> = ingress_entries(service).map(entry_text).collect();
            let recorded = Granted::read(service).filter(|_| class::served_from(service).is_some());
            let recorded = recorded.into_iter().flat_map(|granted| granted.addresses);
            for ip in recorded.map(|(ip, _)| ip.to_string()) {
                if !entries.contains(&ip) {
                    entries.push(ip);
                }
            }

            return if entries.is_empty() {
                Self::NoAddress
            } else {
                Self::Foreign(entries)
            };
        }

        let ingress_ips = ingress(service);
        let foreign: Vec<String> = foreign_entries(service).iter().map(entry_text).collect();
        if let Some(granted) = Granted::read(service) {
            let managed = granted.addresses.iter().map(|(ip, _)| *ip).collect();
            return if foreign.is_empty() {
                Self::Managed(managed)
            } else {
                Self::Overwritten { managed, foreign }
            };
        }

        if foreign.is_empty() {
            Self::NoAddress
        } else if may_adopt && ingress_ips.len() == foreign.len() && is_adoptable(service, &ingress_ips, ledger) {
            Self::Adopted(ingress_ips)
        } else {
            Self::Foreign(foreign)
        }
    }

    /// The addresses that the Service uses, managed or foreign.
    pub fn addresses_in_use(&self) -> Vec<IpAddr> {
        let parsed = |foreign: &[String]| foreign.iter().filter_map(|text| text.parse().ok()).collect::<Vec<_>>();
        match self {
            Self::NoAddress => Vec::new(),
            Self::Managed(managed) | Self::Adopted(managed) => managed.clone(),
            Self::Overwritten { managed, foreign } => managed.iter().copied().chain(parsed(foreign)).collect(),
            Self::Foreign(foreign) => parsed(foreign),
        }
    }

    /// Whether the status has entries of another controller.
    pub const fn has_foreign_entries(&self) -> bool {
        matches!(self, Self::Overwritten { .. } | Self::Foreign(_))
    }
}

/// Sort key for Services that conflict over an address when the allocator starts. The lowest keeps the address; of
/// equal ones the older does. In this order:
///
/// 1. the condition `Allocated` is not `False`,
/// 2. the status shows all addresses of the record,
/// 3. there is a record.
pub fn startup_priority(service: &Service) -> (bool, bool, bool) {
    let is_refused = condition::allocated_condition(service).is_some_and(|allocated| allocated.status == "False");
    let (granted, ingress_ips) = (Granted::read(service), ingress(service));
    let is_in_status = granted
        .iter()
        .flat_map(|granted| &granted.addresses)
        .all(|(ip, _)| ingress_ips.contains(ip));
    (is_refused, !is_in_status, granted.is_none())
}

/// The time of a record that is older than the status, `None` where the record holds.
///
/// Releases without a record keep the condition [`GRANTED`] as it is while they give the Service other addresses or none. So a
/// record that a rollback left behind is outdated if
///
/// - the status has other addresses, which can be adopted, and the allocator did not report them as another controller's, or
/// - the status has no address, and the condition `Allocated` does not say that the Service has one.
///
/// This applies only at startup: while the allocator runs, no other release of it does.
pub fn stale_record_time(service: &Service, ledger: &Ledger) -> Option<Time> {
    Granted::read(service)?;
    let allocated = condition::allocated_condition(service);
    let is_stale = if ingress_entries(service).next().is_none() {
        allocated.is_none_or(|allocated| allocated.status != "True")
    } else {
        let ingress_ips = ingress(service);
        !foreign_entries(service).is_empty()
            && allocated.is_some_and(|allocated| allocated.reason != condition::REASON_OVERWRITTEN)
            && ingress_ips.len() == ingress_entries(service).count()
            && ingress_ips.iter().all(|ip| is_from_allocator(service, *ip, ledger))
            && is_adoptable(service, &ingress_ips, ledger)
    };

    let record = record::condition(service, GRANTED).filter(|_| is_stale);
    record.map(|record| record.last_transition_time.clone())
}

/// Invalidates the record of this time in a cached Service. The condition stays, so that the next patch replaces it.
pub fn invalidate_record(service: &mut Service, stale_time: &Time) {
    let conditions = service
        .status
        .iter_mut()
        .flat_map(|status| status.conditions.iter_mut().flatten());
    for condition in
        conditions.filter(|condition| condition.type_ == GRANTED && condition.last_transition_time == *stale_time)
    {
        "False".clone_into(&mut condition.status);
    }
}

/// Whether an address must come from this allocator: a group contains it, a provider reserves it, or an earlier release
/// reported that its group is gone.
fn is_from_allocator(service: &Service, ip: IpAddr, ledger: &Ledger) -> bool {
    ledger.pool_of(ip).is_some()
        || is_reserved_by_provider(service, ledger)
        || condition::allocated_condition(service)
            .is_some_and(|allocated| allocated.message == "addresses of a pool that is gone")
}

fn is_reserved_by_provider(service: &Service, ledger: &Ledger) -> bool {
    reserved_in(service).any(|name| ledger.group(name).is_some_and(Group::is_elsewhere))
}

fn ingress_entries(service: &Service) -> impl Iterator<Item = &LoadBalancerIngress> {
    let balancers = service.status.iter().filter_map(|status| status.load_balancer.as_ref());
    balancers.flat_map(|balancer| balancer.ingress.iter().flatten())
}

/// The entries of a Service's status that are not in the record.
pub fn foreign_entries(service: &Service) -> Vec<LoadBalancerIngress> {
    let granted = Granted::read(service);
    let is_recorded = |entry: &&LoadBalancerIngress| {
        let ip: Option<IpAddr> = entry.ip.as_deref().and_then(|ip| ip.parse().ok());
        ip.is_some_and(|ip| granted.as_ref().is_some_and(|granted| granted.contains(ip)))
    };
    ingress_entries(service)
        .filter(|entry| !is_recorded(entry))
        .cloned()
        .collect()
}

fn entry_text(entry: &LoadBalancerIngress) -> String {
    let address = entry.ip.as_ref().or(entry.hostname.as_ref());
    address.map_or_else(|| "an empty entry".to_owned(), |text| text.chars().take(253).collect())
}

fn is_adoptable(service: &Service, addresses: &[IpAddr], ledger: &Ledger) -> bool {
    let is_allocated = condition::allocated_condition(service).is_some_and(|allocated| allocated.status == "True");
    // Left by a release that does not serve the class: it removes all other conditions.
    let is_served = condition::allocated_condition(service).is_none() && class::served_from(service).is_some();
    if !is_allocated && !is_served && annotation(service, annotations::ALLOCATED_BY) != Some(BRAND) {
        return false;
    }

    let named: Vec<&str> = allocated_from(service)
        .filter(|name| ledger.group(name).is_some_and(|group| !group.is_elsewhere()))
        .collect();
    let is_from_purelb = allocated_from(service)
        .any(|name| ledger.group(name).is_some_and(Group::is_elsewhere) || ledger.rejection_reason(name).is_some());
    let is_reserved = is_reserved_by_provider(service, ledger) || is_from_purelb;

    addresses.iter().all(|ip| {
        let group = ledger.pool_of(*ip).map(|(group, _)| group);
        group.map_or(is_reserved || is_allocated, |group| {
            named.is_empty() || named.contains(&group)
        })
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::allocation::ledger::tests::{groups, ip};

    fn ledger() -> Ledger {
        let mut ledger = Ledger::default();
        ledger.set_groups(groups(&[
            ("g", "local: {v4pool: {pool: 10.0.0.0/24, subnet: 10.0.0.0/16}}"),
            ("h", "local: {v4pool: {pool: 10.0.1.0/24, subnet: 10.0.0.0/16}}"),
            ("e", "external: {announce: remote, provider: p}"),
        ]));
        ledger
    }

    fn service(annotations: &Value, ingress: &Value, conditions: &Value) -> Service {
        serde_json::from_value(json!({
            "metadata": {"namespace": "default", "name": "web", "annotations": annotations},
            "spec": {"type": "LoadBalancer"},
            "status": {"loadBalancer": {"ingress": ingress}, "conditions": conditions},
        }))
        .unwrap()
    }

    fn conditions_with(type_: &str, status: &str, message: &str) -> Value {
        json!([{"type": type_, "status": status, "reason": "Local", "message": message,
            "lastTransitionTime": "2026-01-01T00:00:00Z"}])
    }

    #[test]
    fn unrecorded_addresses_are_adopted_by_rule() {
        let marked = json!({"purelb.io/allocated-by": "PureLB"});
        let from_group = |group: &str| json!({"purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": group});
        let allocated = conditions_with("purelb.io/Allocated", "True", "addresses of a pool that is gone");
        let refused = conditions_with(
            "purelb.io/Allocated",
            "False",
            "10.9.9.9 was written by another controller",
        );
        let none = json!([]);

        for (name, annotations, address, conditions, is_adopted) in [
            ("as PureLB leaves it", from_group("g"), "10.0.0.7", none.clone(), true),
            (
                "as a migration leaves it",
                marked.clone(),
                "10.0.0.7",
                none.clone(),
                true,
            ),
            (
                "a group that is gone",
                from_group("gone"),
                "10.0.1.7",
                none.clone(),
                true,
            ),
            (
                "another group than named",
                from_group("g"),
                "10.0.1.7",
                none.clone(),
                false,
            ),
            ("no pool has it", marked.clone(), "192.168.1.77", none.clone(), false),
            ("not marked", json!({}), "10.0.0.7", none.clone(), false),
            (
                "marked by another",
                json!({"purelb.io/allocated-by": "x"}),
                "10.0.0.7",
                none.clone(),
                false,
            ),
            ("a name", marked.clone(), "lb.example.org", none.clone(), false),
            (
                "an earlier release's, and its pool is gone",
                json!({}),
                "10.9.9.9",
                allocated.clone(),
                true,
            ),
            (
                "an earlier release's, and the group is another",
                from_group("g"),
                "10.0.1.7",
                allocated.clone(),
                false,
            ),
            (
                "an earlier release's, with its annotations replaced",
                json!({}),
                "10.0.0.7",
                allocated.clone(),
                true,
            ),
            ("refused by an earlier release", marked, "10.9.9.9", refused, false),
        ] {
            let key = if address.parse::<IpAddr>().is_ok() {
                "ip"
            } else {
                "hostname"
            };
            let mut service = service(&annotations, &json!([{key: address}]), &conditions);

            let expected = if is_adopted {
                Ownership::Adopted(vec![ip(address)])
            } else {
                Ownership::Foreign(vec![address.to_owned()])
            };
            assert_eq!(
                Ownership::for_service(&service, &ledger(), &Classes::default(), true),
                expected,
                "{name}"
            );

            let foreign = Ownership::Foreign(vec![address.to_owned()]);
            assert_eq!(
                Ownership::for_service(&service, &ledger(), &Classes::default(), false),
                foreign,
                "{name}, not served"
            );

            service.spec.as_mut().unwrap().load_balancer_class = Some("example.org/lb".into());
            assert_eq!(
                Ownership::for_service(&service, &ledger(), &Classes::default(), true),
                foreign,
                "{name}, another class"
            );
        }
    }

    #[test]
    fn address_reserved_by_provider_is_adopted() {
        let mut reserved = service(
            &json!({"purelb.io/allocated-by": "PureLB"}),
            &json!([{"ip": "172.16.0.1"}]),
            &json!([]),
        );
        assert!(matches!(
            Ownership::for_service(&reserved, &ledger(), &Classes::default(), true),
            Ownership::Foreign(_)
        ));

        reserved.metadata.finalizers = Some(vec!["ipam.purelb.io/e".into()]);
        assert!(matches!(
            Ownership::for_service(&reserved, &ledger(), &Classes::default(), true),
            Ownership::Adopted(_)
        ));
    }

    #[test]
    fn address_of_rejected_group_is_adopted() {
        let mut ledger = ledger();
        let elsewhere = ("team".to_owned(), "it is in namespace \"apps\"".to_owned());
        ledger.set_rejected([elsewhere].into());

        for (from, is_adopted) in [("e", true), ("team", true), ("gone", false), ("g", false)] {
            let service_from_purelb = service(
                &json!({"purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": from}),
                &json!([{"ip": "172.16.0.1"}]),
                &json!([]),
            );
            let ownership = Ownership::for_service(&service_from_purelb, &ledger, &Classes::default(), true);
            assert_eq!(
                matches!(ownership, Ownership::Adopted(_)),
                is_adopted,
                "{from}: {ownership:?}"
            );
        }
    }

    #[test]
    fn record_separates_managed_from_foreign() {
        let granted = conditions_with("purelb.io/Granted", "True", "10.0.0.1 from g, fd00::1 from g");
        let managed = vec![ip("10.0.0.1"), ip("fd00::1")];
        let ownership_of = |ingress: Value| {
            Ownership::for_service(
                &service(&json!({}), &ingress, &granted),
                &ledger(),
                &Classes::default(),
                false,
            )
        };

        for ingress in [
            json!([]),
            json!([{"ip": "fd00::1"}]),
            json!([{"ip": "fd00::1"}, {"ip": "10.0.0.1"}]),
        ] {
            assert_eq!(
                ownership_of(ingress.clone()),
                Ownership::Managed(managed.clone()),
                "{ingress}"
            );
        }

        let ownership =
            ownership_of(json!([{"ip": "192.168.1.77"}, {"hostname": "lb.example.org"}, {"ip": "fd00::1"}]));
        let foreign = vec!["192.168.1.77".to_owned(), "lb.example.org".to_owned()];
        assert_eq!(ownership, Ownership::Overwritten { managed, foreign });
        let addresses_in_use = [ip("10.0.0.1"), ip("fd00::1"), ip("192.168.1.77")];
        assert_eq!(
            (ownership.addresses_in_use().as_slice(), ownership.has_foreign_entries()),
            (&addresses_in_use[..], true)
        );
    }
}
