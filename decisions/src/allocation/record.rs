//! Ownership of the addresses in a Service's status: ours by the record, adopted, or another controller's.
//!
//! Only a status says so ([`crds::record`]), since an author can write everything else. A Service that another release of this
//! project, PureLB or a migration left behind has no record: its addresses are *adopted*, once, by the rules of
//! [`Standing::of`], and from then on there is a record. After a rollback and another upgrade the record may be older than the
//! status: see [`outdated`].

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
pub enum Standing {
    /// The Service has no address.
    Bare,
    /// They are those of the record, or the record has them and the status has lost some.
    Ours(Vec<IpAddr>),
    /// There is no record, but they can be taken for ours.
    Adopted(Vec<IpAddr>),
    /// The record has some of ours, and another controller has written others.
    Overwritten {
        /// Addresses of the record.
        ours: Vec<IpAddr>,
        /// The others, as the status has them.
        others: Vec<String>,
    },
    /// Another controller's, or written by hand.
    Foreign(Vec<String>),
}

impl Standing {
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
    /// A class cannot be given up: the addresses of a Service of another class are never ours. If another installation serves it, or this
    /// one did, those of its record are in use as well.
    pub fn of(service: &Service, ledger: &Ledger, classes: &Classes, may_adopt: bool) -> Self {
        if classes.is_another(service) {
            let mut entries: Vec<String> = entries(service).map(shows).collect();
            let recorded = Granted::read(service).filter(|_| class::served_from(service).is_some());
            let recorded = recorded.into_iter().flat_map(|granted| granted.addresses);
            for ip in recorded.map(|(ip, _)| ip.to_string()) {
                if !entries.contains(&ip) {
                    entries.push(ip);
                }
            }
            return if entries.is_empty() {
                Self::Bare
            } else {
                Self::Foreign(entries)
            };
        }
        let shown = ingress(service);
        let others: Vec<String> = foreign(service).iter().map(shows).collect();
        if let Some(granted) = Granted::read(service) {
            let ours = granted.addresses.iter().map(|(ip, _)| *ip).collect();
            return if others.is_empty() {
                Self::Ours(ours)
            } else {
                Self::Overwritten { ours, others }
            };
        }
        if others.is_empty() {
            Self::Bare
        } else if may_adopt && shown.len() == others.len() && is_adoptable(service, &shown, ledger) {
            Self::Adopted(shown)
        } else {
            Self::Foreign(others)
        }
    }

    /// The addresses that are in use by the Service, whoever gave them.
    pub fn in_use(&self) -> Vec<IpAddr> {
        let parsed = |others: &[String]| others.iter().filter_map(|text| text.parse().ok()).collect::<Vec<_>>();
        match self {
            Self::Bare => Vec::new(),
            Self::Ours(ours) | Self::Adopted(ours) => ours.clone(),
            Self::Overwritten { ours, others } => ours.iter().copied().chain(parsed(others)).collect(),
            Self::Foreign(others) => parsed(others),
        }
    }

    /// Whether another controller has a say in the status.
    pub const fn is_shared(&self) -> bool {
        matches!(self, Self::Overwritten { .. } | Self::Foreign(_))
    }
}

/// Orders Services that may not share an address when the allocator starts and has seen none of them get it. The lowest keeps the
/// address; of equal ones the older does. In this order:
///
/// 1. the condition `Allocated` is not `False`,
/// 2. the status shows all addresses of the record,
/// 3. there is a record.
pub fn order(service: &Service) -> (bool, bool, bool) {
    let gives_way = condition::ours(service).is_some_and(|said| said.status == "False");
    let (granted, shown) = (Granted::read(service), ingress(service));
    let is_shown = granted
        .iter()
        .flat_map(|granted| &granted.addresses)
        .all(|(ip, _)| shown.contains(ip));
    (gives_way, !is_shown, granted.is_none())
}

/// The time of a record that is older than the status, `None` where the record holds.
///
/// Releases without a record keep the condition [`GRANTED`] as it is while they give the Service other addresses or none. So a
/// record that a rollback left behind is outdated if
///
/// - the status has other addresses, which can be adopted, and the allocator did not report them as another controller's, or
/// - the status has no address, and the condition `Allocated` does not say that the Service has one.
///
/// This holds for what the allocator finds when it starts. While it runs, no other release of it does.
pub fn outdated(service: &Service, ledger: &Ledger) -> Option<Time> {
    Granted::read(service)?;
    let said = condition::ours(service);
    let is_outdated = if entries(service).next().is_none() {
        said.is_none_or(|said| said.status != "True")
    } else {
        let shown = ingress(service);
        !foreign(service).is_empty()
            && said.is_some_and(|said| said.reason != condition::OVERWRITTEN)
            && shown.len() == entries(service).count()
            && shown.iter().all(|ip| is_known(service, *ip, ledger))
            && is_adoptable(service, &shown, ledger)
    };
    let record = record::condition(service, GRANTED).filter(|_| is_outdated);
    record.map(|record| record.last_transition_time.clone())
}

/// Makes the record of this time count as none on a Service that was read. The condition stays there, so that it is replaced.
pub fn forget(service: &mut Service, outdated: &Time) {
    let conditions = service
        .status
        .iter_mut()
        .flat_map(|status| status.conditions.iter_mut().flatten());
    for condition in conditions.filter(|known| known.type_ == GRANTED && known.last_transition_time == *outdated) {
        "False".clone_into(&mut condition.status);
    }
}

/// Whether an address can only come from us: a group has it, its provider reserves it, or an earlier release says that its group
/// is gone.
fn is_known(service: &Service, ip: IpAddr, ledger: &Ledger) -> bool {
    ledger.pool_of(ip).is_some()
        || is_reserved(service, ledger)
        || condition::ours(service).is_some_and(|said| said.message == "addresses of a pool that is gone")
}

fn is_reserved(service: &Service, ledger: &Ledger) -> bool {
    reserved_in(service).any(|name| ledger.group(name).is_some_and(Group::is_elsewhere))
}

fn entries(service: &Service) -> impl Iterator<Item = &LoadBalancerIngress> {
    let balancers = service.status.iter().filter_map(|status| status.load_balancer.as_ref());
    balancers.flat_map(|balancer| balancer.ingress.iter().flatten())
}

/// The entries of a Service's status that are not in the record.
pub fn foreign(service: &Service) -> Vec<LoadBalancerIngress> {
    let granted = Granted::read(service);
    let is_ours = |entry: &&LoadBalancerIngress| {
        let ip: Option<IpAddr> = entry.ip.as_deref().and_then(|ip| ip.parse().ok());
        ip.is_some_and(|ip| granted.as_ref().is_some_and(|granted| granted.contains(ip)))
    };
    entries(service).filter(|entry| !is_ours(entry)).cloned().collect()
}

fn shows(entry: &LoadBalancerIngress) -> String {
    let shown = entry.ip.as_ref().or(entry.hostname.as_ref());
    shown.map_or_else(|| "an empty entry".to_owned(), |text| text.chars().take(253).collect())
}

fn is_adoptable(service: &Service, addresses: &[IpAddr], ledger: &Ledger) -> bool {
    let is_said = condition::ours(service).is_some_and(|said| said.status == "True");
    // Left by a release that does not serve the class: it removes all other conditions.
    let is_served = condition::ours(service).is_none() && class::served_from(service).is_some();
    if !is_said && !is_served && annotation(service, annotations::ALLOCATED_BY) != Some(BRAND) {
        return false;
    }
    let named: Vec<&str> = allocated_from(service)
        .filter(|name| ledger.group(name).is_some_and(|group| !group.is_elsewhere()))
        .collect();
    let is_of_purelb = allocated_from(service)
        .any(|name| ledger.group(name).is_some_and(Group::is_elsewhere) || ledger.rejected(name).is_some());
    let is_reserved = is_reserved(service, ledger) || is_of_purelb;
    addresses.iter().all(|ip| {
        let group = ledger.pool_of(*ip).map(|(group, _)| group);
        group.map_or(is_reserved || is_said, |group| {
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

    fn said(type_: &str, status: &str, message: &str) -> Value {
        json!([{"type": type_, "status": status, "reason": "Local", "message": message,
            "lastTransitionTime": "2026-01-01T00:00:00Z"}])
    }

    #[test]
    fn without_a_record_addresses_are_adopted_by_the_rules_and_no_others() {
        let by = json!({"purelb.io/allocated-by": "PureLB"});
        let from = |group: &str| json!({"purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": group});
        let allocated = said("purelb.io/Allocated", "True", "addresses of a pool that is gone");
        let refused = said(
            "purelb.io/Allocated",
            "False",
            "10.9.9.9 was written by another controller",
        );
        let none = json!([]);
        for (name, annotations, address, conditions, is_adopted) in [
            ("as PureLB leaves it", from("g"), "10.0.0.7", none.clone(), true),
            ("as a migration leaves it", by.clone(), "10.0.0.7", none.clone(), true),
            ("a group that is gone", from("gone"), "10.0.1.7", none.clone(), true),
            ("another group than named", from("g"), "10.0.1.7", none.clone(), false),
            ("no pool has it", by.clone(), "192.168.1.77", none.clone(), false),
            ("not marked", json!({}), "10.0.0.7", none.clone(), false),
            (
                "marked by another",
                json!({"purelb.io/allocated-by": "x"}),
                "10.0.0.7",
                none.clone(),
                false,
            ),
            ("a name", by.clone(), "lb.example.org", none.clone(), false),
            (
                "an earlier release's, and its pool is gone",
                json!({}),
                "10.9.9.9",
                allocated.clone(),
                true,
            ),
            (
                "an earlier release's, and the group is another",
                from("g"),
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
            ("refused by an earlier release", by, "10.9.9.9", refused, false),
        ] {
            let key = if address.parse::<IpAddr>().is_ok() {
                "ip"
            } else {
                "hostname"
            };
            let mut service = service(&annotations, &json!([{key: address}]), &conditions);
            let expected = if is_adopted {
                Standing::Adopted(vec![ip(address)])
            } else {
                Standing::Foreign(vec![address.to_owned()])
            };
            assert_eq!(
                Standing::of(&service, &ledger(), &Classes::default(), true),
                expected,
                "{name}"
            );
            let foreign = Standing::Foreign(vec![address.to_owned()]);
            assert_eq!(
                Standing::of(&service, &ledger(), &Classes::default(), false),
                foreign,
                "{name}, not served"
            );
            service.spec.as_mut().unwrap().load_balancer_class = Some("example.org/lb".into());
            assert_eq!(
                Standing::of(&service, &ledger(), &Classes::default(), true),
                foreign,
                "{name}, another class"
            );
        }
    }

    #[test]
    fn an_address_that_a_provider_reserves_is_adopted() {
        let mut reserved = service(
            &json!({"purelb.io/allocated-by": "PureLB"}),
            &json!([{"ip": "172.16.0.1"}]),
            &json!([]),
        );
        assert!(matches!(
            Standing::of(&reserved, &ledger(), &Classes::default(), true),
            Standing::Foreign(_)
        ));
        reserved.metadata.finalizers = Some(vec!["ipam.purelb.io/e".into()]);
        assert!(matches!(
            Standing::of(&reserved, &ledger(), &Classes::default(), true),
            Standing::Adopted(_)
        ));
    }

    #[test]
    fn an_address_of_a_purelb_that_read_more_groups_is_adopted() {
        let mut ledger = ledger();
        let elsewhere = ("team".to_owned(), "it is in namespace \"apps\"".to_owned());
        ledger.set_rejected([elsewhere].into());
        for (from, is_adopted) in [("e", true), ("team", true), ("gone", false), ("g", false)] {
            let left = service(
                &json!({"purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": from}),
                &json!([{"ip": "172.16.0.1"}]),
                &json!([]),
            );
            let standing = Standing::of(&left, &ledger, &Classes::default(), true);
            assert_eq!(
                matches!(standing, Standing::Adopted(_)),
                is_adopted,
                "{from}: {standing:?}"
            );
        }
    }

    #[test]
    fn the_record_alone_says_what_is_ours_and_what_is_another_controllers() {
        let granted = said("purelb.io/Granted", "True", "10.0.0.1 from g, fd00::1 from g");
        let ours = vec![ip("10.0.0.1"), ip("fd00::1")];
        let of = |ingress: Value| {
            Standing::of(
                &service(&json!({}), &ingress, &granted),
                &ledger(),
                &Classes::default(),
                false,
            )
        };
        for lost in [
            json!([]),
            json!([{"ip": "fd00::1"}]),
            json!([{"ip": "fd00::1"}, {"ip": "10.0.0.1"}]),
        ] {
            assert_eq!(of(lost.clone()), Standing::Ours(ours.clone()), "{lost}");
        }
        let standing = of(json!([{"ip": "192.168.1.77"}, {"hostname": "lb.example.org"}, {"ip": "fd00::1"}]));
        let others = vec!["192.168.1.77".to_owned(), "lb.example.org".to_owned()];
        assert_eq!(standing, Standing::Overwritten { ours, others });
        let in_use = [ip("10.0.0.1"), ip("fd00::1"), ip("192.168.1.77")];
        assert_eq!(
            (standing.in_use().as_slice(), standing.is_shared()),
            (&in_use[..], true)
        );
    }
}
