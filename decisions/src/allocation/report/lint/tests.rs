use crds::annotations::{FOREIGN_KEYS, KEY_PREFIX};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;

fn lint_message(annotations: &Value) -> Option<String> {
    let service = serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap();
    super::lint_annotations(&service).map(|event| event.message)
}

#[test]
fn unknown_key_suggests_nearest_key() {
    for (key, suggestion) in [
        ("service-groups", Some("service-group")),
        ("servicegroup", Some("service-group")),
        ("service-grp", Some("service-group")),
        ("address", Some("addresses")),
        ("adresses", Some("addresses")),
        ("allow-shared-ips", Some("allow-shared-ip")),
        ("multipool", Some("multi-pool")),
        ("reevaluate", Some("re-evaluate")),
        ("allow_local", Some("allow-local")),
        ("node-afinity", Some("node-affinity")),
        ("quota", None),
    ] {
        let message = lint_message(&json!({format!("purelb.io/{key}"): "x"})).unwrap();

        let expected = match suggestion {
            Some(suggestion) => format!("unknown annotation purelb.io/{key}: did you mean purelb.io/{suggestion}?"),
            None => format!("unknown annotation purelb.io/{key}"),
        };
        assert_eq!(message, expected);
    }
}

#[test]
fn setting_under_labels_is_reported() {
    for (label, annotations, meant) in [
        ("purelb.io/addresses", json!(null), Some(keys::ADDRESSES)),
        ("purelb.io/address", json!({}), Some(keys::ADDRESSES)),
        ("purelb.io/allow-shared-ip", json!({}), Some(keys::ALLOW_SHARED_IP)),
        ("metallb.io/address-pool", json!({}), Some(keys::SERVICE_GROUP)),
        ("purelb.io/service-group", json!({"purelb.io/service-group": "x"}), None),
        ("purelb.io/pool", json!({}), None),
        ("service-group", json!({}), None),
    ] {
        let metadata = json!({"labels": {label: "x"}, "annotations": annotations});
        let service = serde_json::from_value(json!({"metadata": metadata})).unwrap();
        let expected = meant
            .map(|key| format!("{label} is a label and has no effect there: set {key} under metadata.annotations"));
        assert_eq!(lint_annotations(&service).map(|event| event.message), expected);
    }
}

#[test]
fn label_that_a_group_selects_on_is_accepted() {
    let spec = json!({
        "local": {"v4pool": {"pool": "10.0.0.0/28", "subnet": "10.0.0.0/24"}},
        "serviceSelector": {"matchLabels": {"purelb.io/service-group": "dmz"}},
    });
    let group = serde_json::from_value::<crds::ServiceGroupSpec>(spec)
        .unwrap()
        .parse()
        .unwrap();
    let mut ledger = crate::allocation::ledger::Ledger::default();
    ledger.set_groups([("dmz".to_owned(), group)].into());

    for (label, is_reported) in [("purelb.io/service-group", false), ("purelb.io/addresses", true)] {
        let service = serde_json::from_value(json!({"metadata": {"labels": {label: "dmz"}}})).unwrap();
        let notice = super::lint_metadata(&service, &ledger);
        assert_eq!(notice.is_some(), is_reported, "{label}");
    }
}

/// Generates misspellings of `name`, with each kind of typo at each position.
fn misspellings(name: &str) -> Vec<String> {
    let letters: Vec<char> = name.chars().collect();
    let mut variants = vec![
        format!("{name}s"),
        name.replace('-', ""),
        name.replace('-', "_"),
        name.replace('-', "."),
        name.to_uppercase(),
    ];

    for index in 0..letters.len() {
        let (before, after) = letters.split_at(index);
        let (before, after): (String, String) = (before.iter().collect(), after.iter().skip(1).collect());
        variants.push(format!("{before}{after}"));
        variants.push(format!("{before}xy{after}"));
        if let Some(next) = after.chars().next() {
            let rest: String = after.chars().skip(1).collect();
            variants.push(format!("{before}{next}{}{rest}", letters[index]));
        }
    }

    // Drop the names that the API server would reject. Also drop the original name, which results from swapping two
    // identical letters.
    let is_name = |text: &String| text.starts_with(char::is_alphanumeric) && text.ends_with(char::is_alphanumeric);
    variants.retain(|text| text != name && is_name(text));
    variants
}

#[test]
fn every_misspelling_suggests_right_key() {
    for right_key in USER_KEYS {
        let name = right_key.strip_prefix(KEY_PREFIX).unwrap();
        let prefixes = [
            "PureLB.io/",
            "PURELB.IO/",
            "purelb/",
            "purelb.com/",
            "purelb.k8s.io/",
            "purlb.io/",
            "pruelb.io/",
            "pure-lb.io/",
            "purelb.oi/",
            "purelb.io.",
            "purelb-",
            "purelb_",
            "purelb.",
            "",
        ];

        let wrong_prefix = prefixes.map(|prefix| format!("{prefix}{name}"));
        let unseparated = ["_", "", "."].map(|separator| name.replace('-', separator));
        let misnamed = misspellings(name).into_iter().map(|name| format!("{KEY_PREFIX}{name}"));
        let wrong_both = misspellings(name).into_iter().map(|name| format!("purelb/{name}"));
        let variants = wrong_prefix.into_iter().chain(misnamed).chain(wrong_both);

        for key in variants.chain(unseparated.into_iter().filter(|key| key != name)) {
            let message = lint_message(&json!({key.clone(): "x"}));
            let expected = format!("unknown annotation {key}: did you mean {right_key}?");
            assert_eq!(message, Some(expected));
        }
    }
}

#[test]
fn foreign_name_with_own_prefix_gets_suggestion() {
    for (name, suggestion) in [
        ("address-pool", "service-group"),
        ("loadBalancerIPs", "addresses"),
        ("loadbalancer-ip", "addresses"),
        ("ips", "addresses"),
        ("sharing-key", "allow-shared-ip"),
    ] {
        let message = lint_message(&json!({format!("purelb.io/{name}"): "x"})).unwrap();
        assert!(
            message.ends_with(&format!("did you mean purelb.io/{suggestion}?")),
            "{message}"
        );
    }
}

#[test]
fn valid_and_unrelated_keys_are_not_reported() {
    let valid = json!({
        "purelb.io/service-group": "any", "purelb.io/addresses": "any", "purelb.io/allow-shared-ip": "any",
        "purelb.io/allow-local": "", "purelb.io/multi-pool": "false", "purelb.io/re-evaluate": "true",
        "purelb.io/skip-ipv6-dad": "true", "purelb.io/node-affinity": "service-endpoints",
        "purelb.io/announce-without-endpoints": "false", "purelb.io/allocated-by": "PureLB",
        "purelb.io/allocated-from": "default", "purelb.io/pool-type": "local", "purelb.io/announcing-IPv4": "n,eth0",
        "purelb.io/announcing-IPv6": "n,eth0", "purelb.io/address-conflict": "x", "example.org/service-groups": "x",
        "metallb.io/ip-allocated-from-pool": "x",
        // These leftover annotations cause no warning, because the Service also has Bellwether's equivalents.
        "metallb.io/address-pool": "x", "kube-vip.io/loadbalancerIPs": "x", "service-group": "x",
    });

    assert_eq!(lint_message(&valid), None);
    assert_eq!(lint_message(&json!({})), None);

    for key in [
        "service.beta.kubernetes.io/aws-load-balancer-type",
        "external-dns.alpha.kubernetes.io/hostname",
        "kubectl.kubernetes.io/last-applied-configuration",
        "meta.helm.sh/release-name",
        "prometheus.io/port",
        "kube-vip.io/vipHost",
        "kube-vip.io/hwaddr",
        "kube-vip.io/ignore",
        "lbipam.cilium.io/id",
        "service.cilium.io/global",
        "projectcalico.org/natOutgoing",
        "purelb.example.com/owner",
        "example.com/service-group",
        "address",
        "group",
        "ips",
    ] {
        assert_eq!(lint_message(&json!({key: "x"})), None, "{key}");
    }
}

#[test]
fn invalid_value_names_expected_values() {
    let long = "x".repeat(2_000);
    for key in ["multi-pool", "re-evaluate", "announce-without-endpoints"] {
        for value in [
            "yes", "no", "True", "FALSE", "1", "0", "on", "true ", " false", "\"true\"", "", " ",
        ] {
            let message = lint_message(&json!({format!("purelb.io/{key}"): value})).unwrap();
            assert!(
                message.contains("it has to be \"true\" or \"false\"") && message.contains(key),
                "{message}"
            );
        }
    }

    for (key, value, expected) in [
        ("node-affinity", "endpoints", "it has to be \"service-endpoints\""),
        (
            "node-affinity",
            "Service-Endpoints",
            "it has to be \"service-endpoints\"",
        ),
        (
            "node-affinity",
            "service-endpoints ",
            "it has to be \"service-endpoints\"",
        ),
        ("node-affinity", "", "it has to be \"service-endpoints\""),
        (
            "service-group",
            "",
            "has no effect: it has to be names of ServiceGroups",
        ),
        (
            "service-group",
            "  ",
            "has no effect: it has to be names of ServiceGroups",
        ),
        ("addresses", " ", "has no effect: it has to be IP addresses"),
        ("allow-shared-ip", "", "has no effect: it has to be a sharing key"),
        ("allow-shared-ip", "false", "remove the annotation"),
        ("allow-shared-ip", "web ", "with leading or trailing spaces"),
        (
            "allow-shared-ip-namespaces",
            "a",
            "has no effect without purelb.io/allow-shared-ip",
        ),
        ("allow-shared-ip", &long, "is longer than 1024 bytes"),
        ("service-group", &long, "is longer than 1024 bytes"),
    ] {
        let message = lint_message(&json!({format!("purelb.io/{key}"): value})).unwrap();
        assert!(message.contains(expected) && message.contains(key), "{message}");
    }
}

#[test]
fn invalid_namespace_names_are_reported() {
    let key = keys::ALLOW_SHARED_IP_NAMESPACES;
    for (value, expected) in [
        ("a", None),
        ("*", None),
        ("a,b", None),
        ("a, b c", None),
        ("team-1, 2", None),
        ("", Some("has no effect: it has to be names of namespaces")),
        (" ", Some("has no effect: it has to be names of namespaces")),
        (",", Some("is a name missing between the commas?")),
        ("a,", Some("is a name missing between the commas?")),
        ("a,,b", Some("is a name missing between the commas?")),
        ("a;b", Some("has \"a;b\"")),
        ("Team", Some("has \"Team\"")),
        ("[\"a\"]", Some("has \"[\\\"a\\\"]\"")),
        ("a\nb", Some("has \"a\\nb\"")),
        ("team-*", Some("has \"team-*\"")),
    ] {
        let message = lint_message(&json!({keys::ALLOW_SHARED_IP: "k", key: value}));

        let is_expected = match (&message, expected) {
            (None, None) => true,
            (Some(message), Some(expected)) => message.starts_with(key) && message.contains(expected),
            _ => false,
        };
        assert!(is_expected, "{value:?}: {message:?}");
    }
}

#[test]
fn foreign_keys_suggest_equivalent() {
    for (key, product, equivalent) in FOREIGN_KEYS {
        let (prefix, name) = key.split_once('/').unwrap();
        let misspelled = [
            name.to_lowercase(),
            name.replace('-', "_"),
            format!("{name}x"),
            name[..name.len() - 1].into(),
        ];

        for key in misspelled
            .iter()
            .map(|name| format!("{prefix}/{name}"))
            .chain([key.to_owned()])
            .filter(|key| keys::compatible_key(key).is_none())
        {
            let expected = format!("{key} is {product}'s and is not read here: use {equivalent}");
            assert_eq!(lint_message(&json!({key: "x"})), Some(expected));
        }
    }
}

#[test]
fn only_misspelled_class_is_reported() {
    for (class_name, is_reported) in [
        ("purelb", true),
        ("purelb.io/PureLB", true),
        ("purelb.io/purelbv3", true),
        ("purelb.io", true),
        ("PureLB", true),
        ("purlb", true),
        ("pure-lb.io/pure-lb", true),
        ("purlb.io/purlb", true),
        ("example.org/purelb", true),
        ("io.cilium/bgp-control-plane", false),
        ("kube-vip.io/kube-vip-class", false),
        ("service.k8s.aws/nlb", false),
        ("calico", false),
        ("tailscale", false),
        ("purelb.io/purelb", false),
        ("purelb.io/purelbv2", false),
        ("metallb.io/metallb", false),
    ] {
        let service = serde_json::from_value(json!({"spec": {"loadBalancerClass": class_name}})).unwrap();
        assert_eq!(
            lint_class(&service, &Classes::default()).is_some(),
            is_reported,
            "{class_name}"
        );
    }

    let classes: Classes = "purelb.io/purelb,example.org/internal,lb".parse().unwrap();
    for (class_name, is_reported) in [
        ("example.org/internal", false),
        ("lb", false),
        ("example.org/Internal", true),
        ("example.org/interal", true),
        ("purelb.io/purelbv2", false),
        ("purelb.io/purelbv3", true),
        ("example.org/public", false),
        ("nlb", false),
    ] {
        let service = serde_json::from_value(json!({"spec": {"loadBalancerClass": class_name}})).unwrap();
        let message = lint_class(&service, &classes).map(|event| event.message);
        assert_eq!(message.is_some(), is_reported, "{class_name}");
        let names = "Served classes: purelb.io/purelb and example.org/internal and lb.";
        assert!(message.is_none_or(|message| message.contains(names)), "{class_name}");
    }
}

proptest! {
    #[test]
    fn event_length_is_bounded(
        keys in prop::collection::btree_map("purelb.io/.{0,300}", ".{0,300}", 0..40)
    ) {
        if let Some(message) = lint_message(&json!(keys)) {
            prop_assert!(message.len() < 8 * 1024);
        }
    }
}

#[test]
fn limits_are_reported_only_when_exceeded() {
    for (excess, expected) in [(0, 0), (1, 5), (100, 5)] {
        let numbers = |limit: limits::Limit| 1..=limit.max + excess;
        let labels = |limit| -> Value { numbers(limit).map(|n| (format!("l{n}"), "x")).collect() };
        let ips = |limit| -> Vec<String> { numbers(limit).map(|n| format!("fd::{n}")).collect() };
        let ports: Vec<_> = numbers(limits::SERVICE_PORTS).map(|n| json!({"port": n})).collect();
        let service = json!({
            "metadata": {"labels": labels(limits::SERVICE_LABELS),
                "annotations": {keys::ADDRESSES: ips(limits::STATIC_IPS).join(",")}},
            "spec": {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "ports": ports,
                "selector": labels(limits::SELECTOR_LABELS), "externalIPs": ips(limits::EXTERNAL_IPS)},
        });

        let crds::SlimService(service) = serde_json::from_value(service).unwrap();
        let message = lint_limits(&service).map(|notice| notice.message).unwrap_or_default();
        assert_eq!(message.matches("more than").count(), expected, "{message}");
    }
}
