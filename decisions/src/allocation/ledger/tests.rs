use proptest::prelude::*;

use super::*;
use crate::fixtures::{claim, ip, parse_groups, service_key};

const NOT_SHARED_MESSAGE: &str = "can't change sharing key for \"default/b\", address also in use by default/a \
    (request another address; to share 10.0.0.1, use the same purelb.io/allow-shared-ip and different ports)";

#[test]
fn sharing_needs_same_key_and_distinct_ports() {
    let mut ledger = Ledger::default();
    ledger.hold_addresses(&service_key("a"), &[ip("10.0.0.1")], &claim("k", 80));

    for (name, req, expected) in [
        ("itself again", ("a", claim("k", 80)), None),
        ("same key, other port", ("b", claim("k", 81)), None),
        (
            "same key, same port",
            ("b", claim("k", 80)),
            Some(
                "port TCP/80 on \"10.0.0.1\" is already in use by default/a: use another port, or another key in \
                 purelb.io/allow-shared-ip",
            ),
        ),
        ("other key", ("b", claim("x", 81)), Some(NOT_SHARED_MESSAGE)),
        ("no key", ("b", claim("", 81)), Some(NOT_SHARED_MESSAGE)),
    ] {
        let refusal = ledger.check_claim(ip("10.0.0.1"), &service_key(req.0), &req.1).err();
        assert_eq!(refusal.map(|error| error.to_string()).as_deref(), expected, "{name}");
    }
}

fn claim_in_namespace(namespace: &str, names: &[&str]) -> (ServiceKey, AddressClaim) {
    let mut claim = claim("k", if namespace == "a" { 80 } else { 81 });
    claim.sharing.as_mut().unwrap().namespaces = names.iter().map(|name| (*name).into()).collect();
    (ServiceKey::new(namespace, "web"), claim)
}

#[test]
fn cross_namespace_sharing_needs_both_sides() {
    for (name, allowed_by_a, allowed_by_b, may_share) in [
        ("neither names the other", &[][..], &[][..], false),
        ("only one does", &["b"], &[], false),
        ("the other does", &[], &["a"], false),
        ("both do", &["b"], &["a"], true),
        ("with all of the world", &["*"], &["*"], true),
        ("one with the world", &["*"], &["x", "a"], true),
        ("a name that begins alike is another", &["bb"], &["a"], false),
    ] {
        let ((a, claim_a), (b, claim_b)) = (
            claim_in_namespace("a", allowed_by_a),
            claim_in_namespace("b", allowed_by_b),
        );
        let mut ledger = Ledger::default();
        ledger.hold_addresses(&a, &[ip("10.0.0.1")], &claim_a);

        let refusal = ledger.check_claim(ip("10.0.0.1"), &b, &claim_b).err();
        assert_eq!(refusal.is_none(), may_share, "{name}");
        if let Some(refusal) = refusal {
            let message = "can't change sharing key for \"b/web\", address also in use by a Service in another \
                namespace (to share 10.0.0.1, each Service must list the other's namespace in \
                purelb.io/allow-shared-ip-namespaces). For this one, run: kubectl annotate service -n b web \
                purelb.io/allow-shared-ip-namespaces=OTHER_NAMESPACE";
            assert_eq!(refusal.to_string(), message, "{name}");
        }

        let bound = ledger.shared_address(&b, &claim_b, Family::V4);
        assert_eq!(bound, may_share.then(|| ip("10.0.0.1")), "{name}");
    }
}

#[test]
fn legacy_sharing_stays_but_refuses_new_services() {
    let mut ledger = Ledger::default();
    let ((a, claim_a), (b, claim_b)) = (claim_in_namespace("a", &[]), claim_in_namespace("b", &[]));
    ledger.hold_addresses(&a, &[ip("10.0.0.1")], &claim_a);
    ledger.hold_addresses(&b, &[ip("10.0.0.1")], &claim_b);
    assert_eq!(ledger.contested_addresses(&b, &claim_b).len(), 1, "before the start");

    ledger.finish_initial_sync();
    let contested = |ledger: &Ledger, claim: &AddressClaim| {
        (
            ledger.contested_addresses(&a, &claim_a).len(),
            ledger.contested_addresses(&b, claim).len(),
        )
    };
    assert_eq!(contested(&ledger, &claim_b), (0, 0));

    // If the Service changes to an unused port, the address stays shared. If it changes to the other Service's port,
    // there is a conflict.
    for (port, expected) in [(82, (0, 0)), (80, (0, 1)), (83, (0, 0))] {
        let changed = AddressClaim {
            ports: claim("k", port).ports,
            ..claim_b.clone()
        };
        ledger.hold_addresses(&b, &[ip("10.0.0.1")], &changed);
        assert_eq!(contested(&ledger, &changed), expected, "{port}");
    }

    let (c, claim_c) = claim_in_namespace("c", &[]);
    assert!(ledger.check_claim(ip("10.0.0.1"), &c, &claim_c).is_err());
    // Once a Service has released the address, it can't share it again.
    ledger.release(&b);
    assert!(ledger.check_claim(ip("10.0.0.1"), &b, &claim_b).is_err());
}

#[test]
fn local_policy_shares_only_with_same_pods() {
    let endpoints = |selector: Option<&str>| {
        let labels = |text: &str| text.split_once('=').map(|(key, value)| (key.into(), value.into()));
        selector.map_or(EndpointPolicy::Cluster, |text| {
            EndpointPolicy::Local(labels(text).into_iter().collect())
        })
    };
    let service_with = |namespace: &str, port, selector: Option<&str>| {
        let mut claim = claim("k", port);
        let sharing = claim.sharing.as_mut().unwrap();
        (sharing.endpoints, sharing.namespaces) = (endpoints(selector), vec!["*".into()]);
        (ServiceKey::new(namespace, port.to_string()), claim)
    };

    // In every case, the two Services may share a layer 2 VIP, because the VIP's owner forwards connections to the
    // nodes that have Pods.
    for (name, selector, other, on_remote) in [
        ("neither", None, ("default", None), true),
        ("one", Some("app=a"), ("default", None), false),
        ("the same Pods", Some("app=a"), ("default", Some("app=a")), true),
        ("other Pods", Some("app=a"), ("default", Some("app=b")), false),
        (
            "the same labels elsewhere",
            Some("app=a"),
            ("team", Some("app=a")),
            false,
        ),
        ("endpoints written by hand", Some(""), ("default", Some("")), false),
    ] {
        for (kind, may_share) in [("local", true), ("remote", on_remote)] {
            let mut ledger = Ledger::default();
            let spec = format!("{kind}: {{v4pool: {{pool: 10.0.0.1-10.0.0.2, subnet: 10.0.0.0/24}}}}");
            ledger.set_groups(parse_groups(&[("g", &spec)]));
            let (a, claim_a) = service_with("default", 80, selector);
            let (b, claim_b) = service_with(other.0, 81, other.1);
            ledger.hold_addresses(&a, &[ip("10.0.0.1")], &claim_a);

            let refusal = ledger.check_claim(ip("10.0.0.1"), &b, &claim_b).err();
            assert_eq!(refusal.is_none(), may_share, "{name}, {kind}: {refusal:?}");
            assert!(refusal.is_none_or(|refusal| refusal.to_string().contains("select the same Pods")));
        }
    }
}

#[test]
fn sharing_key_binds_only_while_held() {
    let mut ledger = Ledger::default();
    let (a, b) = (service_key("a"), service_key("b"));
    ledger.hold_addresses(&a, &[ip("10.0.0.1")], &claim("k", 80));
    ledger.hold_addresses(&b, &[ip("10.0.0.1")], &claim("k", 81));
    ledger.hold_addresses(&a, &[ip("10.0.0.1")], &claim("", 80));

    for (name, key, expected) in [
        ("b", "k", None),
        ("a", "k", Some("10.0.0.1")),
        ("new", "k", Some("10.0.0.1")),
        ("new", "x", None),
    ] {
        let bound = ledger.shared_address(&service_key(name), &claim(key, 99), Family::V4);
        assert_eq!(bound, expected.map(ip), "{name} {key}");
    }
}

#[test]
fn changed_claim_loses_the_conflict() {
    for (name, changed, expected) in [
        ("another port", claim("k", 82), &[][..]),
        ("a port of the other's", claim("k", 81), &[false]),
        ("another key", claim("x", 80), &[true]),
        ("no key", claim("", 80), &[true]),
        ("no key, and a port of the other's", claim("", 81), &[false]),
    ] {
        for first in ["a", "b"] {
            let second = if first == "a" { "b" } else { "a" };
            let mut ledger = Ledger::default();
            let original_claim = |holder: &str| claim("k", if holder == "a" { 80 } else { 81 });
            for holder in [first, second] {
                ledger.hold_addresses(&service_key(holder), &[ip("10.0.0.1")], &original_claim(holder));
            }
            ledger.hold_addresses(&service_key("a"), &[ip("10.0.0.1")], &changed);

            let conflicts: Vec<bool> = ledger
                .contested_addresses(&service_key("a"), &changed)
                .values()
                .map(|conflict| conflict.is_tolerable)
                .collect();
            assert_eq!(conflicts, expected, "{name}, {first} first");
            assert!(
                ledger
                    .contested_addresses(&service_key("b"), &original_claim("b"))
                    .is_empty(),
                "{name}, {first} first"
            );

            // Service b isn't blamed for the conflict unless its own change makes the conflict worse.
            if name == "another key" {
                ledger.hold_addresses(&service_key("b"), &[ip("10.0.0.1")], &claim("k", 83));
                assert!(
                    ledger
                        .contested_addresses(&service_key("b"), &claim("k", 83))
                        .is_empty()
                );
                ledger.hold_addresses(&service_key("b"), &[ip("10.0.0.1")], &claim("k", 80));
                assert_eq!(ledger.contested_addresses(&service_key("b"), &claim("k", 80)).len(), 1);
                assert!(ledger.contested_addresses(&service_key("a"), &changed).is_empty());
            }

            // Restoring the original claim ends the conflict.
            ledger.hold_addresses(&service_key("a"), &[ip("10.0.0.1")], &original_claim("a"));
            assert!(
                ledger
                    .contested_addresses(&service_key("a"), &original_claim("a"))
                    .is_empty()
                    || name == "another key",
                "{name}"
            );
        }
    }
}

#[test]
fn foreign_service_wins_the_conflict() {
    let mut ledger = Ledger::default();
    ledger.hold_addresses(&service_key("a"), &[ip("10.0.0.1")], &claim("", 80));
    let foreign = AddressClaim {
        is_foreign: true,
        ..claim("", 80)
    };
    ledger.hold_addresses(&service_key("b"), &[ip("10.0.0.1")], &foreign);
    assert_eq!(ledger.contested_addresses(&service_key("a"), &claim("", 80)).len(), 1);
}

#[test]
fn node_address_is_refused_and_revoked() {
    use crate::allocation::addresses::reserved::NodeAddresses;
    let mut ledger = Ledger::default();
    ledger.set_groups(parse_groups(&[(
        "g",
        "local: {v4pool: {pool: 10.0.0.252/30, subnet: 10.0.0.0/24}}",
    )]));

    let current_usage = |ledger: &Ledger| ledger.usage("g", Family::V4);
    let usage = |used, free, excluded| PoolUsage { used, free, excluded };
    assert_eq!(current_usage(&ledger), usage(0, 3, 1), "the broadcast address");

    ledger.hold_addresses(&service_key("a"), &[ip("10.0.0.252")], &claim("", 80));
    ledger.reserved_mut().set_node(
        "n",
        Some(NodeAddresses {
            addresses: vec![ip("10.0.0.252"), ip("10.0.0.253")],
            ..NodeAddresses::default()
        }),
    );

    assert!(ledger.apply_reserved_addresses());
    assert_eq!(current_usage(&ledger), usage(1, 1, 2));
    assert_eq!(ledger.lowest_free_address("g", Family::V4), Some(ip("10.0.0.254")));
    assert_eq!(
        ledger
            .check_claim(ip("10.0.0.253"), &service_key("b"), &claim("", 80))
            .unwrap_err()
            .to_string(),
        "10.0.0.253 is an address of Node n and cannot be assigned: request another address"
    );

    let contested = ledger.contested_addresses(&service_key("a"), &claim("", 80));
    assert!(contested.values().all(|conflict| !conflict.is_tolerable) && contested.len() == 1);
    assert_eq!(ledger.holders_of_reserved(), [service_key("a")]);

    ledger.release(&service_key("a"));
    assert_eq!(current_usage(&ledger), usage(0, 1, 3));
    ledger.reserved_mut().set_node("n", None);
    assert!(ledger.apply_reserved_addresses());
    assert_eq!(current_usage(&ledger), usage(0, 3, 1));
}

#[test]
fn quarantined_address_is_excluded_until_pinned() {
    let mut ledger = Ledger::default();
    ledger.set_groups(parse_groups(&[(
        "g",
        "local: {v4pool: {pool: 10.0.0.0-10.0.0.29, subnet: 10.0.0.0/24}}",
    )]));

    let (a, mac) = (service_key("a"), Mac([2, 0, 0, 0, 0, 1]));
    ledger.hold_addresses(&a, &[ip("10.0.0.0")], &claim("", 80));
    assert_eq!(
        ledger.quarantine(&a, (ip("10.0.0.0"), mac, "n"), Timestamp::UNIX_EPOCH),
        Ok(())
    );

    let contested = ledger.contested_addresses(&a, &claim("", 80));
    let (_, conflict) = contested.first_key_value().unwrap();
    assert!(conflict.is_tolerable, "nobody else has it");
    assert_eq!(
        conflict.refusal.to_string(),
        "10.0.0.0 is in use by a host outside the cluster, MAC 02:00:00:00:00:01, until 00:10 UTC: remove it from that \
         host, or request another address"
    );

    ledger.hold_addresses(&a, &[ip("10.0.0.1")], &claim("", 80));
    let usage = |used, free, excluded| PoolUsage { used, free, excluded };
    assert_eq!(ledger.usage("g", Family::V4), usage(1, 28, 1));
    assert_eq!(ledger.lowest_free_address("g", Family::V4), Some(ip("10.0.0.2")));

    // A Service that requests the quarantined address as a static IP gets it. This ends the quarantine, so that the
    // address is probed again.
    assert!(
        ledger
            .check_claim(ip("10.0.0.0"), &service_key("b"), &claim("", 80))
            .is_ok()
    );
    ledger.hold_addresses(&service_key("b"), &[ip("10.0.0.0")], &claim("", 80));
    assert!(ledger.foreign_hosts().by_address().is_empty());
    assert!(ledger.contested_addresses(&service_key("b"), &claim("", 80)).is_empty());
    assert_eq!(ledger.usage("g", Family::V4), usage(2, 28, 0));
}

#[test]
fn services_without_key_never_share() {
    let mut ledger = Ledger::default();
    ledger.hold_addresses(&service_key("a"), &[ip("10.0.0.1")], &claim("", 80));
    assert!(
        ledger
            .check_claim(ip("10.0.0.1"), &service_key("b"), &claim("", 81))
            .is_err()
    );
}

#[test]
fn shared_address_is_freed_by_last_holder() {
    let mut ledger = Ledger::default();
    ledger.set_groups(parse_groups(&[(
        "g",
        "local: {v4pool: {pool: 10.0.0.1, subnet: 10.0.0.0/24}}",
    )]));

    let (a, b) = (service_key("a"), service_key("b"));
    assert!(
        ledger.hold_addresses(&a, &[ip("10.0.0.1")], &claim("k", 80)),
        "others may join it"
    );
    assert!(
        ledger.hold_addresses(&b, &[ip("10.0.0.1")], &claim("k", 81)),
        "the first holder may stay now"
    );
    assert!(!ledger.hold_addresses(&b, &[ip("10.0.0.1")], &claim("k", 81)));

    assert!(ledger.release(&service_key("a")));
    assert_eq!(ledger.lowest_free_address("g", Family::V4), None);
    assert_eq!(
        ledger.shared_address(&service_key("another"), &claim("k", 99), Family::V4),
        Some(ip("10.0.0.1"))
    );

    ledger.release(&service_key("b"));
    assert_eq!(ledger.lowest_free_address("g", Family::V4), Some(ip("10.0.0.1")));
    assert_eq!(
        ledger.shared_address(&service_key("another"), &claim("k", 99), Family::V4),
        None
    );
}

#[test]
fn group_change_releases_no_address() {
    let mut ledger = Ledger::default();
    let pool = "local: {v4pool: {pool: 10.0.0.1-10.0.0.2, subnet: 10.0.0.0/24}}";
    ledger.set_groups(parse_groups(&[("g", pool)]));
    ledger.hold_addresses(&service_key("a"), &[ip("10.0.0.1")], &claim("", 80));
    ledger.set_groups(BTreeMap::new());
    assert_eq!(ledger.addresses_of(&service_key("a")), [ip("10.0.0.1")]);
    ledger.set_groups(parse_groups(&[("other", pool)]));
    assert_eq!(ledger.lowest_free_address("other", Family::V4), Some(ip("10.0.0.2")));
}

#[test]
fn balancing_picks_first_least_used_pool() {
    let mut ledger = Ledger::default();
    ledger.set_groups(parse_groups(&[(
        "g",
        "remote: {balancePools: true, v4pools: [{pool: 10.0.0.0/31, subnet: 10.0.0.0/24}, {pool: 10.1.0.0/24, subnet: \
         10.1.0.0/24}]}",
    )]));

    let mut order = Vec::new();
    for n in 0..6 {
        let ip = ledger.lowest_free_address("g", Family::V4).unwrap();
        ledger.hold_addresses(&service_key(&n.to_string()), &[ip], &claim("", 80));
        order.push(ip.to_string());
    }

    assert_eq!(
        order,
        ["10.0.0.0", "10.1.0.0", "10.0.0.1", "10.1.0.1", "10.1.0.2", "10.1.0.3"]
    );
}

proptest! {
    /// After any sequence of operations, pool usage, address holders and per-Service addresses are consistent.
    #[test]
    fn usage_always_matches_holders(steps in prop::collection::vec((0u8..6, 0u8..8, 0u8..4), 0..120)) {
        let mut ledger = Ledger::default();
        let pool = "local: {v4pool: {pool: 10.0.0.0-10.0.0.5, subnet: 10.0.0.0/24}}";
        ledger.set_groups(parse_groups(&[("g", pool)]));

        for (name, host, action) in steps {
            let name = service_key(&name.to_string());
            match action {
                0 => { ledger.release(&name); }
                1 => ledger.set_groups(parse_groups(&[("g", pool)])),
                _ => { ledger.hold_addresses(&name, &[IpAddr::from([10, 0, 0, host])], &claim("k", 80)); }
            }

            let held: BTreeSet<IpAddr> = ledger.by_service.values().flatten().copied().collect();
            prop_assert_eq!(&held, &ledger.holders.keys().copied().collect::<BTreeSet<_>>());
            let inside = held.iter().filter(|ip| **ip <= IpAddr::from([10, 0, 0, 5])).count() as u64;
            let usage = ledger.usage("g", Family::V4);
            prop_assert_eq!((usage.used, usage.free), (inside, 6 - inside));
            let bound = ledger.shared_address(&service_key("another"), &claim("k", 99), Family::V4);
            prop_assert_eq!(bound.is_some(), !held.is_empty());
            prop_assert!(bound.is_none_or(|ip| held.contains(&ip)));
        }
    }
}
