//! The annotations that Services get if the allocator ignores other load balancers' annotations.

use kubectl_purelb::migrate::import::{ImportOptions, import_objects};
use serde_json::{Value, json};

use super::fixtures::{
    ExpectedRemarks, assert_remarks, copying_allocator, default_options, import_as_files, import_text, lan_pool,
    metallb_object, metallb_pool, parse_objects, service_manifest,
};

fn three_pools() -> String {
    metallb_pool("first", "{addresses: [10.0.1.1-10.0.1.99, 'fd00::1-fd00::99']}")
        + &metallb_pool("dmz", "{addresses: [10.0.2.1-10.0.2.99], autoAssign: false}")
        + &metallb_pool(
            "web",
            "{addresses: [10.0.3.1-10.0.3.9], serviceAllocation: {namespaces: [web]}}",
        )
        + &metallb_object("L2Advertisement", "{interfaces: [eth0]}")
        + &copying_allocator()
}

/// A name, a Service, the annotations that it gets, and remarks.
type ServiceCase<'a> = (&'a str, String, Value, ExpectedRemarks<'a>);

fn assert_annotations<'a>(cases: impl IntoIterator<Item = ServiceCase<'a>>) {
    for (name, text, expected, remarks) in cases {
        let import = import_text(&(three_pools() + &text));
        let actual = import.services.first().map(|service| &service.annotations);
        assert_eq!(json!(actual), expected, "{name}: {:#?}", import.remarks);
        assert_remarks(name, &import, remarks);
    }
}

#[test]
fn no_pin_leaves_out_the_addresses() {
    let unpinned = ImportOptions {
        skips_pinning: true,
        ..default_options()
    };
    let text = three_pools() + &service_manifest("s", "{}", "", &["10.0.2.7"]);

    let import = import_objects(&parse_objects(&text), &unpinned);
    assert_eq!(
        json!(import.services[0].annotations),
        json!({"purelb.io/allocated-by": "PureLB", "purelb.io/service-group": "dmz"})
    );
}

#[test]
fn services_are_pinned_to_current_addresses() {
    assert_annotations([
        (
            "named no pool",
            service_manifest("s", "{metallb.io/ip-allocated-from-pool: first}", "", &["10.0.1.7"]),
            json!({"purelb.io/addresses": "10.0.1.7", "purelb.io/allocated-by": "PureLB"}),
            vec![],
        ),
        (
            "named the pool that has another name here",
            service_manifest(
                "s",
                "{metallb.universe.tf/address-pool: first}",
                "",
                &["10.0.1.7", "fd00::7"],
            ) + "{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {name: default, namespace: purelb}, \
                 spec: {local: {v4pool: {pool: 10.0.1.1-10.0.1.99, subnet: 10.0.0.0/16}}}}",
            json!({"purelb.io/addresses": "10.0.1.7,fd00::7", "purelb.io/allocated-by": "PureLB",
                "purelb.io/service-group": "default"}),
            vec![],
        ),
        (
            "got its address from a pool that it does not name",
            service_manifest("s", "{}", "", &["10.0.2.7"]),
            json!({"purelb.io/addresses": "10.0.2.7", "purelb.io/allocated-by": "PureLB",
                "purelb.io/service-group": "dmz"}),
            vec![],
        ),
        (
            "from its namespace's own",
            service_manifest("s", "{}", "", &["10.0.3.7"]),
            json!({"purelb.io/addresses": "10.0.3.7", "purelb.io/allocated-by": "PureLB"}),
            vec![],
        ),
        (
            "traffic policy Local",
            service_manifest("s", "{}", ", externalTrafficPolicy: Local", &["10.0.1.8"]),
            json!({"purelb.io/addresses": "10.0.1.8", "purelb.io/allocated-by": "PureLB", "purelb.io/allow-local": ""}),
            vec![],
        ),
        (
            "two of a family",
            service_manifest("s", "{}", "", &["10.0.1.8", "10.0.1.9"]),
            json!({"purelb.io/addresses": "10.0.1.8,10.0.1.9", "purelb.io/allocated-by": "PureLB"}),
            vec![],
        ),
        (
            "of two pools",
            service_manifest("s", "{}", "", &["10.0.1.8", "10.0.2.9"]),
            json!({"purelb.io/addresses": "10.0.1.8,10.0.2.9", "purelb.io/allocated-by": "PureLB",
                "purelb.io/service-group": "default,dmz"}),
            vec![],
        ),
        (
            "another class, which is served here",
            service_manifest("s", "{}", ", loadBalancerClass: metallb.io/metallb", &["10.0.1.7"]).replace(
                "status: {",
                "status: {conditions: [{type: purelb.io/Served, status: 'True', reason: LoadBalancerClass, \
                 message: metallb.io/metallb by the installation in namespace purelb, \
                 lastTransitionTime: '2026-01-01T00:00:00Z'}], ",
            ),
            json!({"purelb.io/addresses": "10.0.1.7", "purelb.io/allocated-by": "PureLB"}),
            vec![],
        ),
    ]);
}

#[test]
fn foreign_annotations_are_converted() {
    assert_annotations([
        (
            "insists, and has nothing yet",
            service_manifest("s", "{metallb.io/loadBalancerIPs: '10.0.1.8, fd00::8'}", "", &[]),
            json!({"purelb.io/addresses": "10.0.1.8,fd00::8"}),
            vec![],
        ),
        (
            "insists on another",
            service_manifest("s", "{metallb.io/loadBalancerIPs: 10.0.1.8}", "", &["10.0.1.7"]),
            json!({"purelb.io/addresses": "10.0.1.7", "purelb.io/allocated-by": "PureLB"}),
            vec![("web/s", "requests 10.0.1.8 but has 10.0.1.7, which it keeps")],
        ),
        (
            "requests only one of its families",
            service_manifest("s", "{lbipam.cilium.io/ips: 10.0.1.8}", "", &["10.0.1.8", "fd00::8"]),
            json!({"purelb.io/addresses": "10.0.1.8,fd00::8", "purelb.io/allocated-by": "PureLB"}),
            vec![],
        ),
        (
            "spec.loadBalancerIP has another",
            service_manifest(
                "s",
                "{metallb.io/loadBalancerIPs: 10.0.1.8}",
                ", loadBalancerIP: 10.0.1.9",
                &[],
            ),
            json!(null),
            vec![("web/s", "spec.loadBalancerIP takes precedence")],
        ),
        (
            "spec.loadBalancerIP, as kube-vip writes it",
            service_manifest(
                "s",
                "{kube-vip.io/loadbalancerIPs: 10.0.1.8, kube-vip.io/vipHost: node1}",
                ", loadBalancerIP: 10.0.1.8",
                &["10.0.1.8"],
            ),
            json!({"purelb.io/addresses": "10.0.1.8", "purelb.io/allocated-by": "PureLB"}),
            vec![],
        ),
        (
            "Cilium's words",
            service_manifest(
                "s",
                "{lbipam.cilium.io/ips: 10.0.1.8, lbipam.cilium.io/sharing-key: k, \
                 lbipam.cilium.io/sharing-cross-namespace: '*'}",
                "",
                &[],
            ),
            json!({"purelb.io/addresses": "10.0.1.8", "purelb.io/allow-shared-ip": "k",
                "purelb.io/allow-shared-ip-namespaces": "*"}),
            vec![],
        ),
        (
            "older words of Cilium's",
            service_manifest(
                "s",
                "{io.cilium/lb-ipam-ips: 10.0.1.8, io.cilium/lb-ipam-sharing-key: k}",
                "",
                &[],
            ),
            json!({"purelb.io/addresses": "10.0.1.8", "purelb.io/allow-shared-ip": "k"}),
            vec![],
        ),
        (
            "an address of no pool",
            service_manifest("s", "{metallb.io/address-pool: dmz}", "", &["10.9.9.9"]),
            json!({"purelb.io/service-group": "dmz"}),
            vec![("web/s", "10.9.9.9, which is in none of these pools")],
        ),
        (
            "two annotations for one thing",
            service_manifest(
                "s",
                "{metallb.io/loadBalancerIPs: 10.0.1.8, metallb.universe.tf/loadBalancerIPs: 10.0.1.9}",
                "",
                &[],
            ),
            json!({"purelb.io/addresses": "10.0.1.8"}),
            vec![("web/s", "metallb.universe.tf/loadBalancerIPs is left out")],
        ),
    ]);
}

#[test]
fn unconvertible_services_get_no_annotations() {
    assert_annotations([
        (
            "another's altogether",
            service_manifest("s", "{}", "", &["203.0.113.9"]),
            json!(null),
            vec![],
        ),
        (
            "that does not read",
            service_manifest("s", "{a: true}", "", &["10.0.1.7"]),
            json!(null),
            vec![(
                "Service web/s",
                "cannot be parsed: metadata.annotations.a must be a string",
            )],
        ),
        ("of a cloud", service_manifest("s", "{}", "", &[]), json!(null), vec![]),
        (
            "another class",
            service_manifest("s", "{}", ", loadBalancerClass: metallb.io/metallb", &["10.0.1.7"]),
            json!(null),
            vec![
                ("web/s", "kubectl purelb move web/s replaces the class"),
                ("web/s", "add it to the chart's loadBalancerClasses"),
            ],
        ),
        (
            "another class, and no namespace",
            "{apiVersion: v1, kind: Service, metadata: {name: game, annotations: {metallb.io/address-pool: dmz}}, \
             spec: {type: LoadBalancer, loadBalancerClass: metallb.io/metallb}}\n"
                .to_owned(),
            json!(null),
            vec![
                ("Service game", "kubectl purelb move game replaces the class"),
                ("Service game", "add it to the chart's loadBalancerClasses"),
            ],
        ),
        (
            "DHCP",
            service_manifest("s", "{kube-vip.io/loadbalancerIPs: 0.0.0.0}", "", &[]),
            json!(null),
            vec![("web/s", "DHCP")],
        ),
        (
            "nonsense, unknown words and an unknown pool",
            service_manifest(
                "s",
                "{metallb.io/loadBalancerIPs: x, metallb.io/what: v, metallb.io/address-pool: z, \
                 kube-vip.io/serviceInterface: eth1}",
                "",
                &[],
            ),
            json!(null),
            vec![
                ("web/s", "not a list of addresses: x"),
                ("web/s", "metallb.io/what has no equivalent"),
                ("web/s", "pool z, which does not exist"),
                ("web/s", "kube-vip.io/serviceInterface is eth1"),
            ],
        ),
        (
            "ours already",
            "apiVersion: v1\nkind: Service\nmetadata: {name: s, namespace: web}\nspec: {type: LoadBalancer, \
             ports: [{port: 80}]}\nstatus: {loadBalancer: {ingress: [{ip: 10.0.1.7}]}, \
             conditions: [{type: purelb.io/Granted, status: 'True', reason: Local, message: 10.0.1.7 from default, \
             lastTransitionTime: '2026-01-01T00:00:00Z'}]}\n"
                .to_owned(),
            json!(null),
            vec![],
        ),
        (
            "said in our words before",
            service_manifest(
                "s",
                "{purelb.io/service-group: dmz, purelb.io/addresses: 10.0.2.7, purelb.io/allocated-by: PureLB, \
                 metallb.io/address-pool: first}",
                "",
                &["10.0.2.7"],
            ),
            json!(null),
            vec![],
        ),
        (
            "at a node's address",
            "apiVersion: v1\nkind: Node\nmetadata: {name: n}\nstatus: {addresses: [{type: InternalIP, \
             address: 10.0.0.7}]}\n---\napiVersion: apps/v1\nkind: DaemonSet\nmetadata: {name: svclb-s-1, \
             namespace: kube-system}\n---\n"
                .to_owned()
                + &service_manifest("s", "{}", "", &["10.0.0.7"]),
            json!(null),
            vec![("K3s' servicelb", "--disable=servicelb")],
        ),
    ]);
}

#[test]
fn shared_address_stays_shared() {
    let in_shop = |text: String| text.replace("namespace: web", "namespace: shop");
    let text = metallb_pool("default", "{addresses: [10.0.1.1-10.0.1.99]}")
        + &service_manifest("a", "{metallb.io/allow-shared-ip: k}", "", &["10.0.1.7"])
        + &in_shop(service_manifest(
            "b",
            "{metallb.io/allow-shared-ip: k}",
            "",
            &["10.0.1.7"],
        ))
        + &service_manifest("c", "{}", "", &["10.0.1.8"])
        + &service_manifest("d", "{}", "", &["10.0.1.8"]);
    let import = import_text(&text);
    let sharing_of = |name: &str| {
        let annotations = &import
            .services
            .iter()
            .find(|service| service.name == name)
            .unwrap()
            .annotations;
        let get = |key: &str| annotations.get(key).cloned();
        (
            get("purelb.io/allow-shared-ip"),
            get("purelb.io/allow-shared-ip-namespaces"),
        )
    };

    assert_eq!(sharing_of("a"), (Some("k".to_owned()), Some("shop".to_owned())));
    assert_eq!(sharing_of("b"), (Some("k".to_owned()), Some("web".to_owned())));
    assert_eq!(sharing_of("c"), (Some("shared-10.0.1.8".to_owned()), None));
    assert_eq!(sharing_of("d"), (Some("shared-10.0.1.8".to_owned()), None));
}

#[test]
fn requested_address_is_shared_across_namespaces() {
    let metallb = "{metallb.io/allow-shared-ip: k, metallb.io/loadBalancerIPs: 10.0.1.11}";
    let kube_vip = "{kube-vip.io/loadbalancerIPs: 10.0.1.11}";
    let cilium = "{lbipam.cilium.io/sharing-key: k, lbipam.cilium.io/ips: 10.0.1.11}";

    for (first, second, is_shared) in [
        (
            service_manifest("a", metallb, "", &[]),
            service_manifest("b", metallb, "", &[]),
            true,
        ),
        (
            service_manifest("a", metallb, "", &["10.0.1.11"]),
            service_manifest("b", metallb, "", &[]),
            true,
        ),
        (
            service_manifest("a", metallb, "", &[]),
            service_manifest(
                "b",
                "{metallb.universe.tf/allow-shared-ip: k}",
                ", loadBalancerIP: 10.0.1.11",
                &[],
            ),
            true,
        ),
        (
            service_manifest("a", kube_vip, "", &[]),
            service_manifest("b", kube_vip, "", &[]),
            true,
        ),
        (
            service_manifest("a", metallb, "", &[]),
            service_manifest("b", &metallb.replace("ip: k", "ip: j"), "", &[]),
            false,
        ),
        (
            service_manifest("a", cilium, "", &[]),
            service_manifest("b", cilium, "", &[]),
            false,
        ),
    ] {
        let in_shop = second.replace("namespace: web", "namespace: shop");
        let import = import_as_files(&(lan_pool() + &copying_allocator() + &first + &in_shop));
        let annotation = |index: usize, key: &str| import.services[index].annotations.get(key).map(String::as_str);
        let namespaces = [0, 1].map(|index| annotation(index, "purelb.io/allow-shared-ip-namespaces"));
        let expected = if is_shared {
            [Some("web"), Some("shop")]
        } else {
            [None, None]
        };
        assert_eq!(namespaces, expected, "{first}{second}");
        assert!(annotation(0, "purelb.io/allow-shared-ip").is_some(), "{second}");
    }
}

#[test]
fn servicelb_node_pools_are_reported() {
    let objects = "{apiVersion: v1, kind: Node, metadata: {name: n, labels: {svccontroller.k3s.cattle.io/lbpool: a}}}
---
{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: svclb-s-1, namespace: kube-system}}
";
    let remarks = format!("{:?}", import_text(objects).remarks);
    assert!(remarks.contains("lbpool ties Services to pools of nodes"), "{remarks}");
}
