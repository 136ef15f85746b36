use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;

use super::*;
use crate::allocation::addresses::claim::{AddressClaim, EndpointPolicy};
use crate::allocation::addresses::reserved::ServiceSpecAddresses;
use crate::allocation::decide::decide_addresses;
use crate::allocation::ledger::Ledger;
use crate::allocation::report::events;
use crate::allocation::request::AddressRequest;
use crate::allocation::service_status::condition;
use crate::allocation::service_status::condition::AllocatedCondition;
use crate::fixtures::{claim, ip, parse_groups, request};

const GROUP_SPECS: [(&str, &str); 3] = [
    ("pool", "remote: {v4pool: {pool: 10.0.0.0/24, subnet: 10.0.0.0/24}}"),
    ("full", "remote: {v4pool: {pool: 10.1.0.0/32, subnet: 10.1.0.0/24}}"),
    ("ext", "external: {provider: Acme, announce: remote}"),
];

/// A request, the address that it competes for, and that address's holders.
type RefusalCase<'a> = (AddressRequest, &'a str, Vec<(&'a ServiceKey, AddressClaim)>);

/// Returns a label for a refusal that can mention other Services, and `None` for any other refusal. The match has no
/// wildcard, so each new variant must be classified.
const fn kind_if_naming_services(refusal: &Refusal) -> Option<&'static str> {
    match refusal {
        Refusal::Exhausted { .. } => Some("full"),
        Refusal::NotShared { .. } => Some("key"),
        Refusal::ServedByOther { .. } => Some("foreign"),
        Refusal::Deadlock { .. } => Some("deadlock"),
        Refusal::OtherNamespace { .. } => Some("namespace"),
        Refusal::OtherEndpoints { .. } => Some("endpoints"),
        Refusal::PortInUse { .. } => Some("port"),
        Refusal::Reserved { .. } => Some("reserved"),
        Refusal::Provider { .. } => Some("provider"),
        // `AllGroupsFailed` and `Requested` only wrap other refusals, which are tested individually.
        Refusal::AllGroupsFailed { .. }
        | Refusal::Requested { .. }
        | Refusal::Disabled(_)
        | Refusal::NoPrefix(_)
        | Refusal::NotSelected(_)
        | Refusal::UnknownGroup { .. }
        | Refusal::NamespaceUnserved { .. }
        | Refusal::Rejected { .. }
        | Refusal::Awaited { .. }
        | Refusal::NoFamily { .. }
        | Refusal::NotInAnyGroup { .. }
        | Refusal::InvalidAddress(_)
        | Refusal::InvalidForeignAddress { .. }
        | Refusal::InvalidLoadBalancerIp(_)
        | Refusal::FamilyNotRequested { .. }
        | Refusal::ForeignHost { .. }
        | Refusal::KeyBoundElsewhere { .. }
        | Refusal::GroupClosed { .. }
        | Refusal::NamespaceConfined { .. }
        | Refusal::Ambiguous(_)
        | Refusal::MultiPoolBalanced(_)
        | Refusal::MultiPoolShared
        | Refusal::NamespaceUnknown(_)
        | Refusal::NamespaceLimit { .. }
        | Refusal::RangesFull { .. } => None,
    }
}

/// Provokes every refusal that `default/web` can get because of Services in `namespace`.
fn provoke_refusals(namespace: &str) -> Vec<Refusal> {
    let others: Vec<ServiceKey> = (0..12)
        .map(|n| ServiceKey::new(namespace, format!("hidden-{n}")))
        .collect();
    let (other, many) = (&others[0], &others);
    let shared = |key: &str, port, allowed: &str| {
        let mut claim = claim(key, port);
        claim.sharing.as_mut().unwrap().namespaces = vec![allowed.into()];
        claim
    };
    let with_local_policy = |mut claim: AddressClaim| {
        claim.sharing.as_mut().unwrap().endpoints = EndpointPolicy::Local([("app".into(), "a".into())].into());
        claim
    };
    let unshared = || claim("", 80);
    let request_with = |address: Option<&str>, group: &str, claim: AddressClaim| AddressRequest {
        pinned: address.map(ip).into_iter().collect(),
        claim,
        ..request("web", group, &[Family::V4])
    };
    let pinning = |claim| request_with(Some("10.0.0.1"), "pool", claim);

    let foreign = AddressClaim {
        is_foreign: true,
        ..unshared()
    };

    let cases: Vec<RefusalCase> = vec![
        (pinning(unshared()), "10.0.0.1", vec![(other, foreign)]),
        (pinning(unshared()), "10.0.0.1", vec![(other, unshared())]),
        (
            pinning(unshared()),
            "10.0.0.1",
            many.iter()
                .zip(80..)
                .map(|(key, port)| (key, claim("k", port)))
                .collect(),
        ),
        (pinning(claim("k", 80)), "10.0.0.1", vec![(other, claim("k", 81))]),
        (
            pinning(shared("k", 80, "*")),
            "10.0.0.1",
            vec![(other, shared("k", 80, "*"))],
        ),
        (
            pinning(with_local_policy(shared("k", 80, "*"))),
            "10.0.0.1",
            vec![(other, shared("k", 81, "*"))],
        ),
        (
            request_with(None, "full", unshared()),
            "10.1.0.0",
            vec![(other, unshared())],
        ),
        (
            request_with(None, "full", unshared()),
            "10.1.0.0",
            many.iter()
                .zip(80..)
                .map(|(key, port)| (key, claim("k", port)))
                .collect(),
        ),
        (
            request_with(None, "ext", unshared()),
            "10.9.0.1",
            vec![(other, unshared())],
        ),
    ];

    let mut found = Vec::new();
    for (request, address, holders) in cases {
        let mut ledger = Ledger::default();
        ledger.set_groups(parse_groups(&GROUP_SPECS));
        for (holder, claim) in &holders {
            ledger.hold_addresses(holder, &[ip(address)], claim);
        }

        let key = &request.service;
        ledger.offers_mut().reservation_mut(key, "ext").addresses = vec![ip("10.9.0.1")];
        found.extend(decide_addresses(&ledger, &request, &[]).err());
        ledger.hold_addresses(key, &[ip(address)], &request.claim);
        let contested = ledger.contested_addresses(key, &request.claim);
        found.extend(contested.into_values().map(|conflict| conflict.refusal));
    }

    for addresses in [
        ServiceSpecAddresses {
            cluster_ips: vec![ip("10.0.0.1")],
            ..ServiceSpecAddresses::default()
        },
        ServiceSpecAddresses {
            external_ips: vec![ip("10.0.0.1")],
            ..ServiceSpecAddresses::default()
        },
    ] {
        let mut ledger = Ledger::default();
        ledger.set_groups(parse_groups(&GROUP_SPECS));
        ledger.reserve_service_addresses(other, addresses);

        let request = pinning(unshared());
        found.extend(decide_addresses(&ledger, &request, &[]).err());
        ledger.hold_addresses(&request.service, &[ip("10.0.0.1")], &request.claim);
        let contested = ledger.contested_addresses(&request.service, &request.claim);
        found.extend(contested.into_values().map(|conflict| conflict.refusal));
    }

    found.push(provoke_deadlock(other));
    found
}

/// Returns the refusal that results when `default/web` and `other` request each other's addresses.
fn provoke_deadlock(other: &ServiceKey) -> Refusal {
    let mut ledger = Ledger::default();
    ledger.set_groups(parse_groups(&GROUP_SPECS));
    let mut hold_and_request = |service: &ServiceKey, held, wanted| {
        let request = AddressRequest {
            service: service.clone(),
            pinned: vec![ip(wanted)],
            ..request("web", "pool", &[Family::V4])
        };
        ledger.hold_addresses(service, &[ip(held)], &request.claim);
        ledger.set_requested_addresses(service, Some(&request));
        request
    };

    hold_and_request(other, "10.0.0.1", "10.0.0.2");
    let request = hold_and_request(&ServiceKey::new("default", "web"), "10.0.0.2", "10.0.0.1");
    decide_addresses(&ledger, &request, &[ip("10.0.0.2")]).unwrap_err()
}

/// All user-visible text that a refusal produces.
fn user_messages(refusal: &Refusal) -> String {
    let service: Service = serde_json::from_str(r#"{"metadata": {"namespace": "default", "name": "web"}}"#).unwrap();
    let warnings = [
        events::allocation_failed(&service, refusal),
        events::allocation_incomplete(refusal),
        events::address_conflict(ip("10.0.0.1"), refusal, &[]),
        events::address_conflict(ip("10.0.0.1"), refusal, &[ip("10.0.0.2")]),
        events::release_failed(refusal, true),
    ];

    let conditions = [
        AllocatedCondition::refused(refusal),
        AllocatedCondition::incomplete(refusal),
    ]
    .map(|text| text.to_condition(&service, Timestamp::now()));
    assert!(
        conditions
            .iter()
            .all(|condition| condition.type_ == condition::CONDITION_TYPE)
    );

    let events = warnings.into_iter().map(|event| event.message);
    let messages: Vec<String> = events.chain(conditions.map(|condition| condition.message)).collect();
    messages.join("\n")
}

#[test]
fn refusals_hide_names_of_other_namespaces() {
    let kinds = [
        "full",
        "key",
        "foreign",
        "deadlock",
        "namespace",
        "endpoints",
        "port",
        "reserved",
        "provider",
    ];
    let mut seen = BTreeSet::new();

    for refusal in provoke_refusals("secret") {
        let messages = user_messages(&refusal);
        assert!(
            !messages.contains("secret") && !messages.contains("hidden"),
            "{messages}"
        );
        assert!(
            messages.contains("in another namespace") || messages.contains("in other namespaces"),
            "{messages}"
        );
        seen.extend(kind_if_naming_services(&refusal));
    }

    assert_eq!(seen, BTreeSet::from(kinds), "not all were tried");

    // Services in the requester's own namespace are named.
    let named = provoke_refusals("default");
    assert!(named.len() > kinds.len());
    for refusal in named {
        let messages = user_messages(&refusal);
        assert!(
            messages.contains("default/hidden-0") && !messages.contains("namespaces,"),
            "{messages}"
        );
    }
}

#[test]
fn other_namespaces_are_counted_not_named() {
    let key = |text: &str| {
        let (namespace, name) = text.split_once('/').unwrap();
        ServiceKey::new(namespace, name)
    };

    for (others, expected) in [
        (&["default/a"][..], "default/a"),
        (&["default/a", "default/b"], "default/a, default/b"),
        (&["x/a"], "a Service in another namespace"),
        (&["x/a", "y/a"], "2 Services in other namespaces"),
        (&["x/a", "default/b"], "default/b and a Service in another namespace"),
        (
            &[
                "a/1",
                "a/2",
                "a/3",
                "default/4",
                "default/5",
                "x/6",
                "x/7",
                "x/8",
                "x/9",
            ],
            "default/4, default/5, 6 Services in other namespaces, …",
        ),
    ] {
        let others: Vec<ServiceKey> = others.iter().map(|text| key(text)).collect();
        assert_eq!(
            RedactedServices::visible_to(&key("default/web"), &others).to_string(),
            expected
        );
    }
}
