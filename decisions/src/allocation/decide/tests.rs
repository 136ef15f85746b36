use super::*;
use crate::fixtures::{claim, ip, ips, parse_groups, request, service_key};

const DUAL_STACK_SPEC: &str = "{announce: Auto, local: {v4pool: {pool: 10.0.0.1-10.0.0.3, subnet: 10.0.0.0/24}, \
    v6pool: {pool: fd00::1-fd00::3, subnet: fd00::/64}}}";
const IPV4_SPEC: &str = "remote: {v4pool: {pool: 10.1.0.1-10.1.0.1, subnet: 10.1.0.0/24}}";

fn ledger_with_groups() -> Ledger {
    let mut ledger = Ledger::default();
    ledger.set_groups(parse_groups(&[("default", DUAL_STACK_SPEC), ("v4", IPV4_SPEC)]));
    ledger
}

/// Decides on addresses and records a successful result in the ledger, as the controller does.
fn allocate(ledger: &mut Ledger, request: &AddressRequest) -> Result<Vec<IpAddr>, String> {
    let current = ledger.addresses_of(&request.service).to_vec();
    let grant = decide_addresses(ledger, request, &current).map_err(|refusal| refusal.to_string())?;
    ledger.hold_addresses(&request.service, &grant.addresses, &request.claim);
    Ok(grant.addresses)
}

#[test]
fn each_family_gets_one_address_in_order() {
    use Family::{V4, V6};
    for (families, expected) in [
        (vec![V4], vec!["10.0.0.1"]),
        (vec![V6], vec!["fd00::1"]),
        (vec![V4, V6], vec!["10.0.0.1", "fd00::1"]),
        (vec![V6, V4], vec!["fd00::1", "10.0.0.1"]),
        (vec![], vec!["fd00::1"]),
    ] {
        let result = decide_addresses(&ledger_with_groups(), &request("a", "default", &families), &[]).unwrap();
        assert_eq!(result.addresses, ips(&expected), "{families:?}");
        assert_eq!(result.groups, ["default"]);
        assert_eq!(result.announce, Some(Announce::Auto));
    }
}

#[test]
fn family_change_keeps_other_address() {
    use Family::{V4, V6};
    let mut ledger = ledger_with_groups();
    allocate(&mut ledger, &request("other", "default", &[V4, V6])).unwrap();

    assert_eq!(
        allocate(&mut ledger, &request("a", "default", &[V4])).unwrap(),
        ips(&["10.0.0.2"])
    );
    assert_eq!(
        allocate(&mut ledger, &request("a", "default", &[V4, V6])).unwrap(),
        ips(&["10.0.0.2", "fd00::2"])
    );
    assert_eq!(
        allocate(&mut ledger, &request("a", "default", &[V6])).unwrap(),
        ips(&["fd00::2"])
    );
    assert_eq!(ledger.lowest_free_address("default", V4), Some(ip("10.0.0.2")));
}

#[test]
fn prefer_dual_stack_reports_missing_family() {
    let mut req = request("a", "v4", &[Family::V4, Family::V6]);
    assert!(decide_addresses(&ledger_with_groups(), &req, &[]).is_err());

    req.may_degrade = true;
    let grant = decide_addresses(&ledger_with_groups(), &req, &[]).unwrap();
    assert_eq!(grant.addresses, ips(&["10.1.0.1"]));
    assert!(grant.shortfall.unwrap().to_string().contains("no IPv6 range"));

    let mut full = ledger_with_groups();
    allocate(&mut full, &request("b", "v4", &[Family::V4])).unwrap();
    assert!(
        decide_addresses(&full, &req, &[]).is_err(),
        "nothing at all is no shortfall"
    );
}

#[test]
fn pinned_address_selects_its_group() {
    let mut req = request("a", "default", &[Family::V4]);
    req.pinned = ips(&["10.1.0.1"]);
    let grant = decide_addresses(&ledger_with_groups(), &req, &[]).unwrap();
    assert_eq!(
        (grant.addresses, grant.groups),
        (ips(&["10.1.0.1"]), vec!["v4".to_owned()])
    );
}

#[test]
fn dual_stack_may_pin_one_or_both_families() {
    let mut ledger = ledger_with_groups();
    let mut pair = request("pair", "default", &[Family::V4, Family::V6]);
    pair.pinned = ips(&["fd00::3", "10.0.0.3"]);
    assert_eq!(allocate(&mut ledger, &pair).unwrap(), ips(&["10.0.0.3", "fd00::3"]));

    let mut half = request("half", "v4", &[Family::V4, Family::V6]);
    half.pinned = ips(&["10.0.0.2"]);
    assert_eq!(allocate(&mut ledger, &half).unwrap(), ips(&["10.0.0.2", "fd00::1"]));
    assert_eq!(
        allocate(&mut ledger, &half).unwrap(),
        ips(&["10.0.0.2", "fd00::1"]),
        "and it stays so"
    );
}

#[test]
fn changed_pin_moves_service_only_if_valid() {
    let mut ledger = ledger_with_groups();
    let mut req = request("a", "default", &[Family::V4]);
    assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.0.0.1"]));

    req.pinned = ips(&["10.0.0.3"]);
    assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.0.0.3"]));

    req.pinned = ips(&["192.0.2.1"]);
    assert_eq!(
        allocate(&mut ledger, &req).unwrap_err(),
        "\"192.0.2.1\" does not belong to any group: request one of 10.0.0.1-10.0.0.3 (default), 10.1.0.1-10.1.0.1 (v4)"
    );
    assert_eq!(ledger.addresses_of(&req.service), ips(&["10.0.0.3"]));
}

#[test]
fn deleted_group_releases_no_address() {
    let mut ledger = ledger_with_groups();
    let req = request("a", "v4", &[Family::V4]);
    allocate(&mut ledger, &req).unwrap();
    ledger.set_groups(parse_groups(&[]));
    let grant = decide_addresses(&ledger, &req, &ips(&["10.1.0.1"])).unwrap();
    assert_eq!((grant.addresses, grant.groups.len()), (ips(&["10.1.0.1"]), 0));
}

#[test]
fn reevaluation_replaces_out_of_range_address() {
    let mut ledger = ledger_with_groups();
    let mut req = request("a", "v4", &[Family::V4]);
    allocate(&mut ledger, &req).unwrap();

    let other = [("v4", "remote: {v4pool: {pool: 10.2.0.5-10.2.0.9, subnet: 10.2.0.0/24}}")];
    ledger.set_groups(parse_groups(&other));
    assert_eq!(
        allocate(&mut ledger, &req).unwrap(),
        ips(&["10.1.0.1"]),
        "unasked it stays"
    );

    req.re_evaluate = true;
    assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.2.0.5"]));
    assert_eq!(
        allocate(&mut ledger, &req).unwrap(),
        ips(&["10.2.0.5"]),
        "once there it stays"
    );

    ledger.set_groups(parse_groups(&[]));
    assert!(allocate(&mut ledger, &req).is_err());
    assert_eq!(
        ledger.addresses_of(&req.service),
        ips(&["10.2.0.5"]),
        "nothing to move to"
    );
}

#[test]
fn reevaluation_moves_to_named_group() {
    let mut ledger = ledger_with_groups();
    let mut req = request("a", "default", &[Family::V4]);
    allocate(&mut ledger, &req).unwrap();

    req.groups = vec!["v4".into()];
    assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.0.0.1"]));
    req.re_evaluate = true;
    assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.1.0.1"]));

    allocate(&mut ledger, &request("b", "default", &[Family::V4])).unwrap();
    let mut late = request("b", "v4", &[Family::V4]);
    late.re_evaluate = true;
    assert!(allocate(&mut ledger, &late).is_err(), "the other group is full");
    assert_eq!(ledger.addresses_of(&late.service), ips(&["10.0.0.1"]));
}

#[test]
fn confinement_applies_only_to_new_addresses() {
    let mut ledger = ledger_with_groups();
    let req = request("a", "v4", &[Family::V4]);
    allocate(&mut ledger, &req).unwrap();

    let enforced = DUAL_STACK_SPEC.replacen(
        "announce",
        "namespaces: [default], enforceNamespaces: true, announce",
        1,
    );
    ledger.set_groups(parse_groups(&[("own", &enforced), ("v4", IPV4_SPEC)]));

    assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.1.0.1"]));
    let denied = "namespace denied: namespace \"default\" may only use [own], not ServiceGroup \"v4\", because \
        ServiceGroup \"own\" confines it. For other addresses, create a second group that lists only this namespace, \
        and set namespaceDefault in one of its groups";
    assert_eq!(
        allocate(&mut ledger, &request("b", "v4", &[Family::V4])).unwrap_err(),
        denied
    );

    let mut unnamed = request("b", "v4", &[Family::V4]);
    unnamed.groups.clear();
    assert_eq!(allocate(&mut ledger, &unnamed).unwrap(), ips(&["10.0.0.1"]));
    unnamed.pinned = ips(&["10.1.0.1"]);
    assert_eq!(
        allocate(&mut ledger, &unnamed).unwrap_err(),
        format!("10.1.0.1: {denied}")
    );
}

const MULTI_POOL_SPEC: &str = "remote: {multiPool: true, v4pools: [{pool: 10.3.0.1, subnet: 10.3.0.0/24}, {pool: \
    10.4.0.1-10.4.0.9, subnet: 10.4.0.0/24}], v6pool: {pool: fd03::1, subnet: fd03::/64}}";

#[test]
fn multi_pool_assigns_one_address_per_range() {
    let mut ledger = ledger_with_groups();
    ledger.set_groups(parse_groups(&[("many", MULTI_POOL_SPEC)]));

    let both = [Family::V4, Family::V6];
    let expected = ips(&["10.3.0.1", "10.4.0.1", "fd03::1"]);
    assert_eq!(allocate(&mut ledger, &request("a", "many", &both)).unwrap(), expected);

    let second = request("b", "many", &[Family::V4]);
    let grant = decide_addresses(&ledger, &second, &[]).unwrap();
    assert_eq!(grant.addresses, ips(&["10.4.0.2"]));
    assert!(
        grant
            .shortfall
            .unwrap()
            .to_string()
            .starts_with("no free address in 10.3.0.1 of pool \"many\"")
    );

    allocate(&mut ledger, &second).unwrap();
    ledger.release(&service_key("a"));
    assert_eq!(
        allocate(&mut ledger, &second).unwrap(),
        ips(&["10.3.0.1", "10.4.0.2"]),
        "it gets what came free"
    );

    ledger.set_groups(parse_groups(&[(
        "many",
        &MULTI_POOL_SPEC.replace("multiPool: true, ", ""),
    )]));
    assert_eq!(
        allocate(&mut ledger, &second).unwrap().len(),
        2,
        "and keeps it when the group changes"
    );

    let reevaluated = AddressRequest {
        re_evaluate: true,
        ..second
    };
    assert_eq!(
        allocate(&mut ledger, &reevaluated).unwrap(),
        ips(&["10.3.0.1"]),
        "until it asks again"
    );
}

#[test]
fn reevaluation_moves_to_shared_address() {
    let mut ledger = ledger_with_groups();
    let mut first = request("one", "default", &[Family::V4]);
    assert_eq!(allocate(&mut ledger, &first).unwrap(), ips(&["10.0.0.1"]));
    let second = AddressRequest {
        claim: claim("k", 81),
        ..request("two", "v4", &[Family::V4])
    };
    let shared = allocate(&mut ledger, &second).unwrap();

    first.claim = claim("k", 80);
    assert_eq!(
        allocate(&mut ledger, &first).unwrap(),
        ips(&["10.0.0.1"]),
        "addresses do not move"
    );

    first.groups = vec!["v4".into()];
    first.re_evaluate = true;
    assert_eq!(allocate(&mut ledger, &first).unwrap(), shared);

    // If the Service names no group, it can leave a shared address only after all other Services have left.
    first.groups.clear();
    assert_eq!(allocate(&mut ledger, &first).unwrap(), shared);
    assert!(ledger.release(&service_key("two")));
    assert_ne!(allocate(&mut ledger, &first).unwrap(), shared);
}

#[test]
fn multi_pool_annotation_overrides_or_is_refused() {
    let mut ledger = ledger_with_groups();
    let balanced = MULTI_POOL_SPEC.replace("multiPool", "balancePools");
    let plain = MULTI_POOL_SPEC.replace("multiPool: true, ", "");
    for (name, group, switch, key, expected) in [
        ("off by the Service", MULTI_POOL_SPEC, Some(false), "", Ok(1)),
        ("on by the Service", &plain, Some(true), "", Ok(2)),
        ("off", &plain, None, "", Ok(1)),
        (
            "balanced",
            &balanced,
            Some(true),
            "",
            Err(
                "multi-pool and balancePools allocation are mutually exclusive for pool many: unset balancePools \
                 there, or purelb.io/multi-pool here",
            ),
        ),
        (
            "shared",
            MULTI_POOL_SPEC,
            None,
            "k",
            Err(
                "multi-pool allocation cannot be combined with IP sharing (annotation purelb.io/allow-shared-ip): \
                 remove it, or set purelb.io/multi-pool to \"false\"",
            ),
        ),
    ] {
        ledger.set_groups(parse_groups(&[("many", group)]));
        let req = AddressRequest {
            multi_pool: switch,
            claim: claim(key, 80),
            ..request("a", "many", &[Family::V4])
        };

        let result = decide_addresses(&ledger, &req, &[]).map(|grant| grant.addresses.len());
        assert_eq!(
            result.map_err(|refusal| refusal.to_string()),
            expected.map_err(ToOwned::to_owned),
            "{name}"
        );
    }
}

#[test]
fn sharing_key_binds_services_to_one_address() {
    let mut ledger = ledger_with_groups();
    let shared = |name: &str, port| AddressRequest {
        claim: claim("k", port),
        ..request(name, "default", &[Family::V4])
    };

    assert_eq!(allocate(&mut ledger, &shared("a", 80)).unwrap(), ips(&["10.0.0.1"]));
    assert_eq!(allocate(&mut ledger, &shared("b", 81)).unwrap(), ips(&["10.0.0.1"]));
    assert_eq!(
        allocate(&mut ledger, &shared("c", 80)).unwrap_err(),
        "port TCP/80 on \"10.0.0.1\" is already in use by default/a: use another port, or another key in \
         purelb.io/allow-shared-ip"
    );

    let mut bound_elsewhere = shared("b", 81);
    bound_elsewhere.pinned = ips(&["10.0.0.2"]);
    assert_eq!(
        allocate(&mut ledger, &bound_elsewhere).unwrap_err(),
        "sharing key \"k\" is bound to 10.0.0.1, cannot use 10.0.0.2: request the same address in all Services that \
         share it, or use another key"
    );
}

/// A ledger with the single-address groups `a`, `b`, `c` and `default`. `rules` has extra spec fields for each group,
/// in that order.
fn ledger_with_rules(rules: [&str; 4]) -> Ledger {
    let pool = |n: usize, rule: &str| {
        let separator = if rule.is_empty() { "" } else { ", " };
        format!("{{local: {{v4pool: {{pool: 10.{n}.0.1, subnet: 10.{n}.0.0/24}}}}{separator}{rule}}}")
    };
    let specs: Vec<String> = rules.iter().enumerate().map(|(n, rule)| pool(n, rule)).collect();
    let names = ["a", "b", "c", "default"];
    let specs: Vec<(&str, &str)> = names.into_iter().zip(specs.iter().map(String::as_str)).collect();
    let mut ledger = Ledger::default();
    ledger.set_groups(parse_groups(&specs));
    ledger
}

#[test]
fn full_group_falls_back_to_next_in_order() {
    let mut ledger = ledger_with_rules(["order: 2", "order: 1", "order: 3, disabled: true", ""]);
    for (name, expected, skipped) in [
        ("s1", "10.1.0.1", ""),
        ("s2", "10.0.0.1", "\"b\" is full"),
        ("s3", "10.3.0.1", "\"b\" is full, \"a\" is full"),
    ] {
        let req = request(name, "", &[Family::V4]);
        let grant = decide_addresses(&ledger, &req, &[]).unwrap();
        let selection = grant.selection.unwrap();
        assert_eq!((grant.addresses, selection.ambiguity), (ips(&[expected]), None));
        assert_eq!(
            crate::allocation::refusal::summarize_refusals(&selection.skipped),
            skipped
        );
        allocate(&mut ledger, &req).unwrap();
    }

    let last = decide_addresses(&ledger, &request("s4", "", &[Family::V4]), &[]).unwrap_err();
    assert_eq!(
        (last.condition_reason(), last.metric_label()),
        ("PoolExhausted", "exhausted")
    );
    assert_eq!(
        last.to_string(),
        "no ServiceGroup can serve default/s4: \"b\" is full, \"a\" is full, \"default\" is full; name another one in \
         purelb.io/service-group, or add a range to one of these"
    );

    ledger.release(&service_key("s1"));
    let mut moved = request("s3", "", &[Family::V4]);
    assert_eq!(
        allocate(&mut ledger, &moved).unwrap(),
        ips(&["10.3.0.1"]),
        "unasked it stays"
    );
    moved.re_evaluate = true;
    assert_eq!(allocate(&mut ledger, &moved).unwrap(), ips(&["10.1.0.1"]));
}

#[test]
fn each_family_uses_first_group_that_has_it() {
    let mut ledger = Ledger::default();
    let v6 = "{order: 1, remote: {v6pool: {pool: fd01::1, subnet: fd01::/64}}}";
    ledger.set_groups(parse_groups(&[("default", DUAL_STACK_SPEC), ("v6", v6)]));
    let both = request("a", "", &[Family::V4, Family::V6]);
    assert_eq!(allocate(&mut ledger, &both).unwrap(), ips(&["10.0.0.1", "fd01::1"]));
    let both = request("b", "", &[Family::V4, Family::V6]);
    assert_eq!(allocate(&mut ledger, &both).unwrap(), ips(&["10.0.0.2", "fd00::1"]));
}

#[test]
fn disabled_group_neither_assigns_nor_releases() {
    let mut ledger = ledger_with_rules(["", "", "", ""]);
    let named = request("old", "a", &[Family::V4]);
    allocate(&mut ledger, &named).unwrap();
    let unnamed = request("unnamed", "", &[Family::V4]);
    allocate(&mut ledger, &unnamed).unwrap();

    let held = [(named.clone(), "10.0.0.1"), (unnamed.clone(), "10.3.0.1")];
    for service in ["old", "unnamed"] {
        assert!(!ledger.addresses_of(&service_key(service)).is_empty());
    }

    let specs = ["a", "b", "default"].map(|name| {
        let n = if name == "default" { 3 } else { usize::from(name == "b") };
        let disabled = name != "b";
        let pool = format!("{{pool: 10.{n}.0.1-10.{n}.0.3, subnet: 10.{n}.0.0/24}}");
        (name, format!("{{disabled: {disabled}, local: {{v4pool: {pool}}}}}"))
    });
    let specs: Vec<(&str, &str)> = specs.iter().map(|(name, spec)| (*name, spec.as_str())).collect();
    ledger.set_groups(parse_groups(&specs));

    for (mut req, address) in held {
        assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&[address]));
        req.re_evaluate = true;
        let refused = allocate(&mut ledger, &req).unwrap_err();
        assert!(refused.ends_with("is disabled: use another ServiceGroup, or remove spec.disabled from this one"));
        assert_eq!(ledger.addresses_of(&req.service), ips(&[address]));
    }

    let mut pinned = request("new", "b", &[Family::V4]);
    for (req, expected) in [
        (
            request("new", "a", &[Family::V4]),
            Err("ServiceGroup \"a\" is disabled"),
        ),
        (
            request("new", "", &[Family::V4]),
            Err("ServiceGroup \"default\" is disabled"),
        ),
        (request("new", "b", &[Family::V4]), Ok("10.1.0.1")),
        (
            {
                pinned.pinned = ips(&["10.0.0.2"]);
                pinned
            },
            Err("ServiceGroup \"a\" is disabled"),
        ),
    ] {
        let result = decide_addresses(&ledger, &req, &[]).map(|grant| grant.addresses);
        match (result, expected) {
            (Ok(result), Ok(expected)) => assert_eq!(result, ips(&[expected])),
            (Err(result), Err(expected)) => assert!(result.to_string().starts_with(expected), "{result}"),
            other => panic!("{other:?}"),
        }
    }

    // On re-evaluation, a Service that names no group leaves a disabled group if another group is available.
    let specs: Vec<(&str, String)> = specs
        .iter()
        .map(|(name, spec)| {
            (
                *name,
                if *name == "b" {
                    spec.replacen('{', "{order: 1, ", 1)
                } else {
                    (*spec).to_owned()
                },
            )
        })
        .collect();
    let specs: Vec<(&str, &str)> = specs.iter().map(|(name, spec)| (*name, spec.as_str())).collect();
    ledger.set_groups(parse_groups(&specs));

    let reevaluated = AddressRequest {
        re_evaluate: true,
        ..unnamed
    };
    assert_eq!(allocate(&mut ledger, &reevaluated).unwrap(), ips(&["10.1.0.1"]));
}

#[test]
fn several_groups_assign_one_address_each() {
    let mut ledger = ledger_with_rules(["", "", "", ""]);
    let named = |name: &str, names: &[&str]| AddressRequest {
        groups: names.iter().map(|name| (*name).to_owned()).collect(),
        ..request(name, "", &[Family::V4])
    };

    let req = named("s1", &["b", "a"]);
    assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.1.0.1", "10.0.0.1"]));
    assert_eq!(
        allocate(&mut ledger, &req).unwrap(),
        ips(&["10.1.0.1", "10.0.0.1"]),
        "and keeps them"
    );

    // The second group is full in the first case, and doesn't exist in the second case.
    for (groups, missing) in [(["c", "a"], "pool \"a\" exhausted"), (["c", "x"], "unknown pool \"x\"")] {
        let grant = decide_addresses(&ledger, &named("s2", &groups), &[]).unwrap();
        assert_eq!(grant.addresses, ips(&["10.2.0.1"]));
        assert!(grant.shortfall.unwrap().to_string().starts_with(missing));
    }

    allocate(&mut ledger, &named("s2", &["c", "a"])).unwrap();
    assert!(decide_addresses(&ledger, &named("s3", &["c", "a"]), &[]).is_err());
    ledger.release(&service_key("s1"));
    let both = ips(&["10.2.0.1", "10.0.0.1"]);
    assert_eq!(allocate(&mut ledger, &named("s2", &["c", "a"])).unwrap(), both);

    // The Service keeps the address from a group that it no longer names until it is re-evaluated.
    assert_eq!(allocate(&mut ledger, &named("s2", &["a"])).unwrap(), both);
    let reevaluated = AddressRequest {
        re_evaluate: true,
        ..named("s2", &["a", "b"])
    };
    assert_eq!(
        allocate(&mut ledger, &reevaluated).unwrap(),
        ips(&["10.0.0.1", "10.1.0.1"])
    );
}

#[test]
fn single_family_groups_serve_dual_stack() {
    let mut ledger = Ledger::default();
    let v6 = "remote: {v6pool: {pool: fd01::1, subnet: fd01::/64}}";
    ledger.set_groups(parse_groups(&[("v4", IPV4_SPEC), ("v6", v6)]));
    let req = |families: &[Family]| AddressRequest {
        groups: vec!["v4".into(), "v6".into()],
        ..request("a", "", families)
    };

    let both = decide_addresses(&ledger, &req(&[Family::V4, Family::V6]), &[]).unwrap();
    assert_eq!((both.addresses, both.shortfall), (ips(&["10.1.0.1", "fd01::1"]), None));

    let single_stack = decide_addresses(&ledger, &req(&[Family::V4]), &[]).unwrap();
    assert!(
        single_stack
            .shortfall
            .unwrap()
            .to_string()
            .starts_with("pool \"v6\" has no IPv4 range")
    );
}

#[test]
fn sharing_works_across_several_groups() {
    let mut ledger = ledger_with_rules(["", "", "", ""]);

    for (name, names, port, expected) in [
        ("s1", ["a", "b"], 80, ["10.0.0.1", "10.1.0.1"]),
        ("s2", ["b", "a"], 81, ["10.1.0.1", "10.0.0.1"]),
        ("s3", ["a", "c"], 82, ["10.0.0.1", "10.2.0.1"]),
    ] {
        let req = AddressRequest {
            groups: names.map(ToOwned::to_owned).into(),
            claim: claim("k", port),
            ..request(name, "", &[Family::V4])
        };
        assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&expected), "{name}");
    }

    let single_group = AddressRequest {
        claim: claim("k", 83),
        ..request("s4", "b", &[Family::V4])
    };
    assert_eq!(allocate(&mut ledger, &single_group).unwrap(), ips(&["10.1.0.1"]));

    let pinned = AddressRequest {
        pinned: ips(&["10.2.0.1", "10.0.0.1"]),
        claim: claim("k", 84),
        ..request("s5", "", &[Family::V4])
    };
    assert_eq!(allocate(&mut ledger, &pinned).unwrap(), ips(&["10.2.0.1", "10.0.0.1"]));
}

#[test]
fn unavailable_pin_keeps_current_addresses() {
    let mut ledger = ledger_with_groups();
    allocate(&mut ledger, &request("other", "default", &[Family::V4])).unwrap();

    let mut req = request("a", "", &[Family::V4]);
    req.pinned = ips(&["10.0.0.3", "10.1.0.1"]);
    assert_eq!(allocate(&mut ledger, &req).unwrap(), req.pinned);

    req.pinned = ips(&["10.0.0.3", "10.0.0.1"]);
    let grant = decide_addresses(&ledger, &req, &ips(&["10.0.0.3", "10.1.0.1"])).unwrap();
    assert_eq!(grant.addresses, ips(&["10.0.0.3", "10.1.0.1"]), "it keeps what it has");
    assert_eq!(grant.shortfall.unwrap().condition_reason(), "SharingKeyConflict");

    ledger.release(&service_key("other"));
    assert_eq!(allocate(&mut ledger, &req).unwrap(), req.pinned);
}

#[test]
fn rejected_group_refusal_has_the_reason() {
    let mut ledger = ledger_with_groups();
    ledger.set_rejected_groups(
        [(
            "bad".to_owned(),
            "Pool overlaps with already defined pool \"v4\"".to_owned(),
        )]
        .into(),
    );

    assert_eq!(
        allocate(&mut ledger, &request("a", "bad", &[Family::V4])).unwrap_err(),
        "no usable pool: ServiceGroup \"bad\" assigns no addresses: Pool overlaps with already defined pool \"v4\""
    );
}

#[test]
fn pin_outside_groups_lists_the_ranges() {
    let mut ledger = ledger_with_groups();
    for (pin, message) in [
        (
            "10.9.9.9",
            "\"10.9.9.9\" does not belong to any group: request one of 10.0.0.1-10.0.0.3 (default), 10.1.0.1-10.1.0.1 \
             (v4)",
        ),
        (
            "fd09::",
            "\"fd09::\" does not belong to any group: request one of fd00::1-fd00::3 (default)",
        ),
    ] {
        let mut req = request("a", "default", &[]);
        req.pinned = ips(&[pin]);
        assert_eq!(allocate(&mut ledger, &req).unwrap_err(), message);
    }
}

#[test]
fn refusals_name_group_and_fix() {
    let mut ledger = ledger_with_groups();
    allocate(&mut ledger, &request("first", "v4", &[Family::V4])).unwrap();
    for (group, family, message) in [
        (
            "nowhere",
            Family::V4,
            "unknown pool \"nowhere\"; existing groups: default, v4",
        ),
        (
            "v4",
            Family::V4,
            "pool \"v4\" exhausted: no available addresses for default/a (all 1 IPv4 addresses are in use, by \
             default/first; add a range to the ServiceGroup, delete a Service, or share an address with \
             purelb.io/allow-shared-ip)",
        ),
        (
            "v4",
            Family::V6,
            "pool \"v4\" has no IPv6 range for default/a: add one to the ServiceGroup, or change spec.ipFamilyPolicy \
             or spec.ipFamilies",
        ),
    ] {
        assert_eq!(
            allocate(&mut ledger, &request("a", group, &[family])).unwrap_err(),
            message
        );
    }
}

const EXTERNAL_SPEC: &str = "external: {provider: Acme, announce: remote}";

fn ledger_with_offers(offered: &[&str]) -> Ledger {
    let mut ledger = Ledger::default();
    ledger.set_groups(parse_groups(&[("default", DUAL_STACK_SPEC), ("ext", EXTERNAL_SPEC)]));
    ledger.offers_mut().reservation_mut(&service_key("a"), "ext").addresses = ips(offered);
    ledger
}

#[test]
fn external_address_is_awaited_until_offered() {
    use Family::{V4, V6};
    let awaited = Refusal::Awaited { group: "ext".into() };

    for (offered, families, expected) in [
        (&[][..], &[V4][..], None),
        (&["10.9.0.1"], &[V4], Some(&["10.9.0.1"][..])),
        (&["10.9.0.1"], &[V4, V6], None),
        (&["fd09::1", "10.9.0.1"], &[V4, V6], Some(&["10.9.0.1", "fd09::1"])),
        (&["10.9.0.1", "10.9.0.2"], &[V4], Some(&["10.9.0.1", "10.9.0.2"])),
    ] {
        for may_degrade in [false, true] {
            let req = AddressRequest {
                may_degrade,
                ..request("a", "ext", families)
            };
            let result = decide_addresses(&ledger_with_offers(offered), &req, &[]).map(|grant| {
                assert_eq!(
                    (grant.groups, grant.announce),
                    (vec!["ext".to_owned()], Some(Announce::Remote))
                );
                grant.addresses
            });
            assert_eq!(
                result,
                expected.map(ips).ok_or_else(|| awaited.clone()),
                "{offered:?} {families:?}"
            );
        }
    }
}

#[test]
fn offer_of_used_address_is_refused() {
    let mut ledger = ledger_with_offers(&["10.9.0.1"]);
    ledger.hold_addresses(&service_key("b"), &ips(&["10.9.0.1"]), &claim("", 80));
    let req = request("a", "ext", &[Family::V4]);
    assert_eq!(
        allocate(&mut ledger, &req).unwrap_err(),
        "pool \"ext\": its provider \"Acme\" gave 10.9.0.1, which is in use by default/b; correct its records"
    );

    let mut ledger = ledger_with_offers(&["10.0.0.2"]);
    assert_eq!(
        allocate(&mut ledger, &req).unwrap_err(),
        "pool \"ext\": its provider \"Acme\" gave 10.0.0.2, which is in a range of ServiceGroup \"default\"; \
         remove it from that range or from the provider"
    );
}

#[test]
fn external_address_survives_group_changes() {
    let mut ledger = ledger_with_offers(&["10.9.0.1"]);
    let mut req = request("a", "ext", &[Family::V4]);
    allocate(&mut ledger, &req).unwrap();

    ledger.set_groups(parse_groups(&[("default", DUAL_STACK_SPEC)]));
    let grant = decide_addresses(&ledger, &req, &ips(&["10.9.0.1"])).unwrap();
    assert_eq!((grant.addresses, grant.announce), (ips(&["10.9.0.1"]), None));

    ledger.set_groups(parse_groups(&[("default", DUAL_STACK_SPEC), ("ext", EXTERNAL_SPEC)]));
    req.re_evaluate = true;
    assert_eq!(
        allocate(&mut ledger, &req).unwrap(),
        ips(&["10.9.0.1"]),
        "it is at home there"
    );

    req.groups = vec!["default".into()];
    assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.0.0.1"]));
}

#[test]
fn pin_outside_ranges_goes_to_provider() {
    let mut ledger = ledger_with_offers(&["10.9.0.7"]);
    let mut req = request("a", "ext", &[Family::V4]);
    req.pinned = ips(&["10.9.0.7"]);
    assert_eq!(allocate(&mut ledger, &req).unwrap(), ips(&["10.9.0.7"]));

    req.pinned = ips(&["10.9.0.8"]);
    assert_eq!(
        decide_addresses(&ledger, &req, &[]).unwrap_err(),
        Refusal::Awaited { group: "ext".into() }
    );

    req.groups.clear();
    assert_eq!(
        allocate(&mut ledger, &req).unwrap_err(),
        "\"10.9.0.8\" does not belong to any group: request one of 10.0.0.1-10.0.0.3 (default)"
    );
}
