use serde_json::json;

use super::*;

fn load_balancer_service(annotations: &serde_json::Value, spec: &serde_json::Value) -> Service {
    let mut full_spec = json!({"type": "LoadBalancer", "clusterIP": "10.96.0.1", "ipFamilies": ["IPv4"]});
    for (key, value) in spec.as_object().unwrap() {
        full_spec[key] = value.clone();
    }
    serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": "web", "annotations": annotations},
        "spec": full_spec,
    }))
    .unwrap()
}

fn parse_with_class(service: &Service, is_default: bool) -> ParsedService {
    super::parse_service(service, &Classes::default().with_default(is_default))
}

fn request_of(service: &Service) -> AddressRequest {
    match parse_with_class(service, true) {
        ParsedService::Request(request) => request,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_served_classes_are_managed() {
    for (name, spec, is_default, is_managed) in [
        ("no class, we are the default", json!({}), true, true),
        ("no class, we are not", json!({}), false, false),
        (
            "v1 class",
            json!({"loadBalancerClass": "purelb.io/purelb"}),
            false,
            true,
        ),
        (
            "v2 class",
            json!({"loadBalancerClass": "purelb.io/purelbv2"}),
            false,
            true,
        ),
        (
            "another's class",
            json!({"loadBalancerClass": "metallb.io/metallb"}),
            true,
            false,
        ),
        ("headless", json!({"clusterIP": "None"}), true, false),
        ("no cluster IP yet", json!({"clusterIP": ""}), true, false),
    ] {
        let parsed = parse_with_class(&load_balancer_service(&json!({}), &spec), is_default);
        assert_eq!(matches!(parsed, ParsedService::Request(_)), is_managed, "{name}");
    }
}

#[test]
fn cluster_ip_service_parses_as_other_type() {
    let parsed = parse_with_class(&load_balancer_service(&json!({}), &json!({"type": "ClusterIP"})), true);
    assert_eq!(parsed, ParsedService::OtherType("ClusterIP".into()));
}

#[test]
fn addresses_allow_spaces_and_any_order() {
    let dual_stack = json!({"ipFamilies": ["IPv4", "IPv6"]});
    let request = request_of(&load_balancer_service(
        &json!({"purelb.io/addresses": "fd00::1 , 10.0.0.1"}),
        &dual_stack,
    ));
    assert_eq!(
        request.pinned,
        ["fd00::1".parse::<IpAddr>().unwrap(), "10.0.0.1".parse().unwrap()]
    );
}

#[test]
fn annotation_overrides_load_balancer_ip() {
    let request = request_of(&load_balancer_service(
        &json!({}),
        &json!({"loadBalancerIP": "10.0.0.9"}),
    ));
    assert_eq!(request.pinned, ["10.0.0.9".parse::<IpAddr>().unwrap()]);
    assert_eq!(request.events[0].reason.name(), "DeprecationWarning");

    let request = request_of(&load_balancer_service(
        &json!({"purelb.io/addresses": "10.0.0.1", "purelb.io/service-group": "g"}),
        &json!({"loadBalancerIP": "10.0.0.9"}),
    ));
    assert_eq!(request.pinned, ["10.0.0.1".parse::<IpAddr>().unwrap()]);
    assert_eq!(request.events[0].reason.name(), "ConfigurationWarning");
}

#[test]
fn too_many_ports_disable_sharing_with_warning() {
    for (count, shares) in [(MAX_PORTS, true), (MAX_PORTS + 1, false), (20_000, false)] {
        let ports: Vec<_> = (1..=count).map(|port| json!({"port": port})).collect();
        let full = load_balancer_service(&json!({"purelb.io/allow-shared-ip": "k"}), &json!({"ports": ports}));
        let crds::SlimService(service) = serde_json::from_value(serde_json::to_value(full).unwrap()).unwrap();

        let claim = parse_claim(&service);
        assert_eq!(
            (claim.sharing.is_some(), claim.ports.iter().count()),
            (shares, count.min(MAX_PORTS + 1))
        );

        let message = crate::allocation::report::lint::lint_annotations(&service).map(|event| event.message);
        let expected = (!shares).then(|| {
            "purelb.io/allow-shared-ip has no effect: only Services with at most 1000 ports can share an address"
                .to_owned()
        });
        assert_eq!(message, expected, "{count}");
    }
}

#[test]
fn group_list_allows_any_separator() {
    for (annotations, groups) in [
        (json!({}), vec![]),
        (json!({"purelb.io/service-group": ""}), vec![]),
        (json!({"purelb.io/service-group": " \n"}), vec![]),
        (json!({"purelb.io/service-group": " , "}), vec![]),
        (json!({"purelb.io/service-group": "g"}), vec!["g"]),
        (json!({"purelb.io/service-group": " g "}), vec!["g"]),
        (json!({"purelb.io/service-group": "g,h"}), vec!["g", "h"]),
        (json!({"purelb.io/service-group": " h , g,,\ng, "}), vec!["h", "g"]),
    ] {
        assert_eq!(
            request_of(&load_balancer_service(&annotations, &json!({}))).groups,
            groups
        );
    }
}

#[test]
fn repeated_addresses_are_deduplicated() {
    for (text, expected) in [
        (" , ", vec![]),
        ("10.0.0.1,", vec!["10.0.0.1"]),
        ("10.0.0.2, 10.0.0.1,10.0.0.2", vec!["10.0.0.2", "10.0.0.1"]),
        ("10.0.0.1 10.0.0.2", vec!["10.0.0.1", "10.0.0.2"]),
    ] {
        let request = request_of(&load_balancer_service(
            &json!({"purelb.io/addresses": text}),
            &json!({}),
        ));
        let expected: Vec<IpAddr> = expected.into_iter().map(|ip| ip.parse().unwrap()).collect();
        assert_eq!(request.pinned, expected, "{text}");
    }
}

#[test]
fn boolean_annotations_need_exact_true() {
    for (annotations, multi_pool, re_evaluate) in [
        (json!({}), None, false),
        (json!({"purelb.io/multi-pool": "true"}), Some(true), false),
        (json!({"purelb.io/multi-pool": "yes"}), Some(false), false),
        (json!({"purelb.io/re-evaluate": "true"}), None, true),
        (json!({"purelb.io/re-evaluate": "1"}), None, false),
    ] {
        let request = request_of(&load_balancer_service(&annotations, &json!({})));
        assert_eq!(
            (request.multi_pool, request.re_evaluate),
            (multi_pool, re_evaluate),
            "{annotations}"
        );
    }
}

#[test]
fn invalid_addresses_are_refused_with_reason() {
    for (addresses, message) in [
        (
            "10.0.0",
            "invalid user-specified address: \"10.0.0\" in purelb.io/addresses: write IP addresses, separated by \
             commas",
        ),
        (
            "10.0.0.1,10.0.0.x",
            "invalid user-specified address: \"10.0.0.x\" in purelb.io/addresses: write IP addresses, separated by \
             commas",
        ),
        (
            "fd00::1",
            "\"fd00::1\" is an IPv6 address, but spec.ipFamilies has no IPv6: request another address, or add the \
             family",
        ),
    ] {
        let parsed = parse_with_class(
            &load_balancer_service(&json!({"purelb.io/addresses": addresses}), &json!({})),
            true,
        );
        let ParsedService::Invalid(_, refusal) = parsed else {
            panic!("{parsed:?}")
        };
        assert_eq!(refusal.to_string(), message);
    }
}

#[test]
fn bad_load_balancer_ip_names_the_field() {
    let spec = json!({"loadBalancerIP": "10.0.0.256"});
    let ParsedService::Invalid(_, refusal) = parse_with_class(&load_balancer_service(&json!({}), &spec), true) else {
        panic!("accepted")
    };
    let message = "invalid spec.loadBalancerIP \"10.0.0.256\": write one IPv4 or IPv6 address";
    assert_eq!(refusal.to_string(), message);
}
