use crds::event::Kind;
use serde_json::json;

use super::*;
use crate::allocation::message_parts::RedactedServices;
use crate::allocation::refusal::AmbiguousDefaultGroup;
use crate::fixtures::{ip, request};

fn service_with_ingress(addresses: &[&str]) -> Service {
    let ingress: Vec<_> = addresses.iter().map(|ip| json!({"ip": ip, "ipMode": "VIP"})).collect();
    serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": "web"},
        "status": {"loadBalancer": {"ingress": ingress}},
    }))
    .unwrap()
}

fn grant_of(addresses: &[&str], is_multi_pool: bool) -> AddressGrant {
    AddressGrant {
        addresses: addresses.iter().map(|text| ip(text)).collect(),
        origins: Vec::new(),
        groups: vec!["g".into(), "h".into()],
        announce: None,
        skip_ipv6_dad: false,
        is_multi_pool,
        ..AddressGrant::default()
    }
}

/// Returns the events for an IPv4 Service whose addresses change from `before` to those in `grant`.
fn assignment_events(before: &[&str], grant: &AddressGrant) -> Vec<(Kind, &'static str, String)> {
    let events = addresses_assigned(
        &service_with_ingress(before),
        &request("web", "g", &[Family::V4]),
        grant,
    );
    events
        .into_iter()
        .map(|event| (event.kind, event.reason.name(), event.message))
        .collect()
}

#[test]
fn assignment_events_have_purelb_text() {
    let one_address = ["10.0.0.1"].as_slice();
    let two_addresses = ["10.0.0.1", "10.0.1.1"].as_slice();

    for (name, before, now, is_multi_pool, reason, message) in [
        (
            "one",
            &[][..],
            one_address,
            false,
            "AddressAssigned",
            "Assigned {Ingress:[{IP:10.0.0.1 Hostname: Ports:[]}]} from pool g, h",
        ),
        (
            "both families",
            &[],
            &["10.0.0.1", "fd00::1"],
            false,
            "AddressAssigned",
            "Assigned {Ingress:[{IP:10.0.0.1 Hostname: Ports:[]} {IP:fd00::1 Hostname: Ports:[]}]} from pool g, h",
        ),
        (
            "multi-pool",
            &[],
            two_addresses,
            true,
            "AddressAssigned",
            "Multi-pool: assigned 2 IPs from pool g, h",
        ),
        (
            "a range more",
            one_address,
            two_addresses,
            true,
            "AddressAssigned",
            "Incremental multi-pool: added 1 IPs (total 2) from pool g, h",
        ),
        (
            "a family less",
            &["10.0.0.1", "fd00::1"],
            one_address,
            false,
            "AddressReleased",
            "Released addresses no longer needed after IP family transition: [fd00::1]",
        ),
    ] {
        let expected = vec![(Kind::Normal, reason, message.to_owned())];
        assert_eq!(
            assignment_events(before, &grant_of(now, is_multi_pool)),
            expected,
            "{name}"
        );
    }

    assert_eq!(
        assignment_events(one_address, &grant_of(one_address, false)),
        [],
        "nothing new"
    );

    let reevaluation = AddressRequest {
        re_evaluate: true,
        ..request("web", "g", &[Family::V4])
    };
    let moved = addresses_assigned(
        &service_with_ingress(one_address),
        &reevaluation,
        &grant_of(&["10.0.1.1"], false),
    );
    let moved: Vec<_> = moved
        .into_iter()
        .map(|event| (event.reason.name(), event.message))
        .collect();
    assert_eq!(moved.len(), 2);
    assert_eq!(
        moved[1],
        ("AddressReleased", "Released [10.0.0.1] after re-evaluation".to_owned())
    );

    let ambiguous = AddressGrant {
        groups: vec!["default".into()],
        selection: Some(GroupSelection {
            rule: SelectionRule::Default,
            skipped: Vec::new(),
            ambiguity: Some(AmbiguousDefaultGroup::NoDefault {
                namespace: "default".into(),
                groups: vec!["g".into(), "h".into()],
            }),
        }),
        ..grant_of(one_address, false)
    };

    let message = "namespace \"default\" is served by [g h] and none sets namespaceDefault; exactly one must; \
        allocated from \"default\" instead";
    let warning = (Kind::Warning, "ConfigurationWarning", message.to_owned());
    assert_eq!(assignment_events(one_address, &ambiguous), [warning]);
}

#[test]
fn assignment_event_explains_group_selection() {
    let disabled = |name: &str| Refusal::Disabled(name.into());
    for (rule, skipped, expected) in [
        (SelectionRule::Default, vec![], "from pool g"),
        (SelectionRule::Namespace, vec![], "from pool g"),
        (SelectionRule::Order(2), vec![], "from pool g, which has order 2"),
        (
            SelectionRule::Selector,
            vec![],
            "from pool g, whose serviceSelector selects this Service",
        ),
        (
            SelectionRule::Default,
            vec![disabled("a"), disabled("b")],
            "from pool g, because \"a\" is disabled, \"b\" is disabled",
        ),
    ] {
        let grant = AddressGrant {
            groups: vec!["g".into()],
            selection: Some(GroupSelection {
                rule,
                skipped,
                ambiguity: None,
            }),
            ..grant_of(&["10.0.0.1"], false)
        };

        let events = assignment_events(&[], &grant);
        assert_eq!(events.len(), 1);
        let expected = format!("Assigned {{Ingress:[{{IP:10.0.0.1 Hostname: Ports:[]}}]}} {expected}");
        assert_eq!(events[0].2, expected);
    }
}

#[test]
fn failure_and_release_events_have_reasons() {
    let refusal = Refusal::MultiPoolBalanced("g".into());
    let full = Refusal::RangesFull {
        group: "g".into(),
        ranges: vec!["10.0.0.0/24".into()],
    };
    let port_in_use = Refusal::PortInUse {
        port: crate::allocation::ledger::ServicePort {
            protocol: "TCP".into(),
            number: 80,
        },
        ip: ip("10.0.0.1"),
        holder: RedactedServices::visible_to(
            &ServiceKey::new("default", "web"),
            [&ServiceKey::new("default", "other")],
        ),
    };

    for (event, kind, reason, message) in [
        (
            allocation_failed(&service_with_ingress(&[]), &refusal),
            Kind::Warning,
            "AllocationFailed",
            "Failed to allocate IP for \"default/web\": multi-pool and balancePools allocation are mutually exclusive \
             for pool g: ",
        ),
        (
            allocation_failed(&service_with_ingress(&["10.0.0.1"]), &refusal),
            Kind::Warning,
            "AllocationFailed",
            "Incremental multi-pool allocation refused for \"default/web\": multi-pool and balancePools ",
        ),
        (
            allocation_incomplete(&full),
            Kind::Warning,
            "AllocationIncomplete",
            "Only some of the requested addresses are assigned: no free address in 10.0.0.0/24 of pool \"g\"; add a \
             range ",
        ),
        (
            address_conflict(ip("10.0.0.1"), &port_in_use, &[ip("10.0.0.2")]),
            Kind::Warning,
            "AddressConflict",
            "Another Service also has 10.0.0.1 and keeps it: port TCP/80 on \"10.0.0.1\" is already in use by \
             default/other",
        ),
        (
            type_changed("ClusterIP"),
            Kind::Normal,
            "AddressReleased",
            "Service is Type ClusterIP, not LoadBalancer",
        ),
        (
            service_deleted(),
            Kind::Normal,
            "AddressReleased",
            "Service is being deleted",
        ),
        (
            release_impossible("g", Some("It has no url"), "purelb.io/ipam.g"),
            Kind::Warning,
            "ReleaseFailed",
            "Addresses of ServiceGroup \"g\" cannot be returned, because the group is invalid. Correct it, or remove \
             the finalizer purelb.io/ipam.g from this Service and release them at the provider by hand. It has no url",
        ),
        (
            release_impossible("g", None, "purelb.io/ipam.g"),
            Kind::Warning,
            "ReleaseFailed",
            "ServiceGroup \"g\" was deleted or has a different provider now, so the allocator cannot return this \
             Service's address to the provider: free it there by hand",
        ),
        (
            release_failed(&full, true),
            Kind::Warning,
            "ReleaseFailed",
            "Failed to return addresses to the provider, will try again; the Service's deletion waits for that: no \
             free address in ",
        ),
        (
            release_failed(&full, false),
            Kind::Warning,
            "ReleaseFailed",
            "Failed to return addresses to the provider, will try again: no free address in ",
        ),
    ] {
        assert_eq!((event.kind, event.reason.name()), (kind, reason), "{message}");
        assert!(event.message.starts_with(message), "{}", event.message);
    }
}
