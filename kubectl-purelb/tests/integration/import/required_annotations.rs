//! Services get only the annotations that the allocator can't do without, and pools keep the names that Services use.

use kubectl_purelb::migrate::import_report::build_report;
use serde_json::{Value, json};

use super::fixtures::{
    assert_remark, copying_allocator, describe_groups, has_remark, import_text, lan_pool, metallb_pool,
    service_manifest,
};

const STATIC_IP: &str = "metallb.io/loadBalancerIPs: 10.0.1.11";
const KUBE_VIP_IP: &str = "kube-vip.io/loadbalancerIPs: 10.0.1.11";

fn pools() -> String {
    metallb_pool("lan", "{addresses: [10.0.1.1-10.0.1.99, 'fd00::1-fd00::99']}")
        + &metallb_pool("dmz", "{addresses: [10.0.2.1-10.0.2.99], autoAssign: false}")
        + &metallb_pool("default", "{addresses: [10.0.3.1-10.0.3.9], autoAssign: false}")
}

/// The annotations that a Service gets, apart from the one that hands it over.
fn added_annotations(annotations: &str, spec: &str, ips: &[&str]) -> Value {
    let import = import_text(&(pools() + &service_manifest("s", &format!("{{{annotations}}}"), spec, ips)));
    let mut added = import.services.first().map(|service| service.annotations.clone());
    let handover = added.get_or_insert_default().remove("purelb.io/allocated-by");
    assert_eq!(handover.is_some(), !ips.is_empty(), "{annotations}{spec}");
    json!(added)
}

#[test]
fn settings_that_the_allocator_reads_are_not_copied() {
    let pair = format!("{STATIC_IP}, metallb.io/allow-shared-ip: k");
    let cilium = "lbipam.cilium.io/ips: 10.0.1.11, lbipam.cilium.io/sharing-key: k, \
                  lbipam.cilium.io/sharing-cross-namespace: '*'";
    let (field, held) = (", loadBalancerIP: 10.0.1.11", &["10.0.1.11"][..]);

    for (annotations, spec, ips) in [
        ("", "", held),
        ("", ", externalTrafficPolicy: Local", held),
        ("metallb.io/loadBalancerIPs: 10.0.2.7", "", &["10.0.2.7"]),
        ("", "", &["10.0.1.8", "fd00::9"]),
        ("", field, held),
        ("", field, &["10.0.1.11", "fd00::8"]),
        (STATIC_IP, "", held),
        (STATIC_IP, "", &[]),
        (STATIC_IP, "", &["10.0.1.7"]),
        (STATIC_IP, "", &["10.0.1.11", "fd00::8"]),
        ("metallb.io/loadBalancerIPs: nonsense", "", held),
        ("metallb.io/address-pool: lan", "", held),
        ("metallb.universe.tf/address-pool: dmz", "", &["10.0.2.7"]),
        (&pair, "", held),
        ("metallb.universe.tf/allow-shared-ip: k", field, held),
        (cilium, "", held),
        (KUBE_VIP_IP, field, held),
    ] {
        let added = added_annotations(annotations, spec, ips);
        assert_eq!(added, json!({}), "{annotations}{spec}, {ips:?}");
    }
}

#[test]
fn settings_that_the_allocator_needs_are_written() {
    let pin = json!({"purelb.io/addresses": "10.0.1.11"});
    let held = &["10.0.1.11"][..];

    for (annotations, spec, ips, expected) in [
        (KUBE_VIP_IP, "", held, pin.clone()),
        ("", "", &["10.0.2.7"], json!({"purelb.io/service-group": "dmz"})),
        (KUBE_VIP_IP, "", &[], pin.clone()),
        (KUBE_VIP_IP, ", loadBalancerIP: 10.0.1.12", held, pin.clone()),
        ("", ", loadBalancerIP: 10.0.1.12", held, pin.clone()),
        ("", ", loadBalancerIP: 0.0.0.0", held, pin),
        (
            "kube-vip.io/loadbalancerIPs: '10.0.1.11,fd00::8'",
            ", loadBalancerIP: 10.0.1.11",
            &["10.0.1.11", "fd00::8"],
            json!({"purelb.io/addresses": "10.0.1.11,fd00::8"}),
        ),
        (
            "metallb.io/allow-shared-ip: k",
            "",
            held,
            json!({"purelb.io/allow-shared-ip": "k"}),
        ),
        (
            "metallb.io/address-pool: default",
            "",
            &["10.0.3.1"],
            json!({"purelb.io/service-group": "default-pool"}),
        ),
    ] {
        let added = added_annotations(annotations, spec, ips);
        assert_eq!(added, expected, "{annotations}{spec}, {ips:?}");
    }
}

#[test]
fn only_the_installed_allocator_turns_copying_on() {
    let service = service_manifest("s", "{}", "", &["10.0.1.11"]);
    for (namespace, is_pinned) in [("purelb", true), ("tenant", false)] {
        let allocator = copying_allocator().replace("namespace: purelb", &format!("namespace: {namespace}"));
        let import = import_text(&(lan_pool() + &allocator + &service));
        let has_pin = import.services[0].annotations.contains_key("purelb.io/addresses");
        assert_eq!(has_pin, is_pinned, "{namespace}");
    }
}

#[test]
fn script_sets_sharing_on_all_partners_before_the_first_handover() {
    let static_partner = format!("{{{STATIC_IP}, metallb.io/allow-shared-ip: k}}");
    let other = service_manifest("b", "{metallb.io/allow-shared-ip: k}", "", &["10.0.1.11"]);
    let text = lan_pool()
        + &service_manifest("a", &static_partner, "", &["10.0.1.11"])
        + &other.replace("namespace: web", "namespace: z");

    let import = import_text(&text);
    assert!(!has_remark(&import, "Service", ""), "{:#?}", import.remarks);
    assert_eq!(
        build_report(&import)
            .annotate_script()
            .replace("kubectl annotate --overwrite service/", ""),
        "a --namespace=web purelb.io/allow-shared-ip-namespaces=z\n\
         b --namespace=z purelb.io/allow-shared-ip=k purelb.io/allow-shared-ip-namespaces=web\n\
         a --namespace=web purelb.io/allocated-by=PureLB\n\
         b --namespace=z purelb.io/allocated-by=PureLB\n"
    );
}

#[test]
fn script_leaves_out_partners_of_a_service_that_stays() {
    let key = "{metallb.io/allow-shared-ip: k}";
    for (annotations, spec, ips) in [
        (key, ", loadBalancerClass: metallb.io/metallb", &["10.0.1.11"][..]),
        (key, "", &["10.0.1.11", "fd77::1"]),
        ("{purelb.io/addresses: 10.0.1.12}", "", &["10.0.1.11"]),
    ] {
        let text = pools()
            + &service_manifest("stays", annotations, spec, ips)
            + &service_manifest("partner", key, "", &["10.0.1.11", "fd00::8"])
            + &service_manifest("indirect", key, "", &["fd00::8"])
            + &service_manifest("alone", "{}", "", &["10.0.1.20"]);

        let import = import_text(&text);
        let script = build_report(&import).annotate_script();
        let handovers: Vec<&str> = script.lines().filter(|line| line.contains("allocated-by")).collect();
        assert!(matches!(handovers[..], [only] if only.contains("/alone ")), "{script}");
        assert_remark(&import, "web/partner", "shares 10.0.1.11");
    }
}

#[test]
fn pool_that_a_service_names_keeps_its_name() {
    let big = metallb_pool("big", "{addresses: [10.0.1.1-10.0.1.99]}");
    let both = big.clone() + &metallb_pool("small", "{addresses: [10.0.2.1-10.0.2.9]}");
    let naming = |annotations: &str| service_manifest("s", annotations, "", &[]);
    let names_big = naming("{metallb.io/address-pool: big}");
    let group = |name: &str, pool: &str| {
        format!(
            "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: {name}, namespace: purelb}}, \
             spec: {{local: {{v4pool: {{pool: {pool}, subnet: 10.0.0.0/16}}}}}}}}\n---\n"
        )
    };
    let imported_as = |name| group(name, "10.0.1.1-10.0.1.99");

    for (text, expected) in [
        (big.clone() + &names_big, "big 1"),
        (both.clone() + &names_big, "big 1, small 2"),
        (
            big.clone() + &naming("{metallb.universe.tf/address-pool: big}"),
            "big 1",
        ),
        (big.clone() + &naming("{purelb.io/service-group: big}"), "big 1"),
        (big.clone() + &imported_as("big"), "big 1"),
        (big.clone() + &naming("{}"), "default"),
        (both + &naming("{metallb.io/address-pool: small}"), "default 1, small 2"),
        (big.clone() + &names_big + &imported_as("default"), "default"),
        (big + &names_big + &group("default", "10.0.9.0/24"), "big"),
    ] {
        let import = import_text(&text);
        let groups = import.groups.iter().map(|group| {
            let order = group.spec.order.map(|order| format!(" {order}"));
            group.metadata.name.clone().unwrap() + &order.unwrap_or_default()
        });
        let groups = groups.collect::<Vec<_>>().join(", ");
        assert_eq!(groups, expected, "{text}{:?}", describe_groups(&import));
    }
}
