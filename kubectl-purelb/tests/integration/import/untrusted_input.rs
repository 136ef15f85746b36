//! Input that is hostile, secret or unreadable.

use kubectl_purelb::migrate::import::import_objects;
use kubectl_purelb::migrate::import_report::{build_report, diff_with_cluster};
use kubectl_purelb::output::render::{OutputFormat, TextStyle, render_as};
use serde_json::{Value, json};

use super::fixtures::{
    LOCAL_LAN, ROUTED_GROUP, assert_remark, config_map, copying_allocator, custom_resource, default_options,
    describe_groups, has_remark, has_warning, import_as_files, import_text, kube_vip_daemonset, kube_vip_range,
    lan_pool, metallb_object, metallb_pool, outside_node_subnet, parse_objects, service_manifest,
};
use crate::fixtures::is_sanitized;

/// The line endings of all YAML parsers.
const LINE_ENDINGS: [&str; 6] = ["\n", "\r", "\r\n", "\u{85}", "\u{2028}", "\u{2029}"];

#[test]
fn untrusted_text_cannot_inject_yaml() {
    let pools = metallb_pool("first", "{addresses: [10.0.1.1-10.0.1.99]}")
        + &metallb_object("L2Advertisement", "{interfaces: [eth0]}");
    let config = |config: Value| {
        json!({"apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"name": "config", "namespace": "metallb-system"}, "data": config})
    };

    for end in LINE_ENDINGS {
        let hostile = [
            "x",
            "---",
            "apiVersion: v1",
            "kind: ConfigMap",
            "metadata: {name: injected}",
            "#\u{1b}[2J\u{202e}",
        ]
        .join(end);
        let service = |key: &str| {
            json!({"apiVersion": "v1", "kind": "Service",
                "metadata": {"name": "s", "namespace": "web", "annotations": {key: hostile}},
                "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]},
                "status": {"loadBalancer": {"ingress": [{"ip": "10.0.1.7"}]}}})
        };

        let keys = [
            "metallb.io/address-pool",
            "metallb.universe.tf/address-pool",
            "metallb.io/loadBalancerIPs",
            "metallb.io/allow-shared-ip",
            "metallb.io/unknown",
            "kube-vip.io/loadbalancerIPs",
            "kube-vip.io/serviceInterface",
            "lbipam.cilium.io/ips",
            "lbipam.cilium.io/sharing-key",
            "lbipam.cilium.io/sharing-cross-namespace",
        ];
        let mut written: Vec<Value> = keys.iter().map(|key| service(key)).collect();
        written.push(
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": hostile, "namespace": hostile},
            "spec": {"type": "LoadBalancer", "loadBalancerClass": hostile},
            "status": {"loadBalancer": {"ingress": [{"ip": "10.0.1.7"}]}}}),
        );
        written.push(config(
            json!({"config": json!({"address-pools": [{"name": hostile, "protocol": "layer2",
            "addresses": [hostile, "10.0.2.1-10.0.2.9"]}],
            "peers": [{"peer-address": hostile, "my-asn": hostile}]}).to_string()}),
        ));
        written.push(config(json!({"config": format!("address-pools: [}} {hostile}")})));
        written.push(
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "kubevip", "namespace": "kube-system"},
            "data": {format!("cidr-{hostile}"): hostile, hostile.clone(): hostile, "range-shop": "10.0.3.1-10.0.3.9"}}),
        );

        for object in written {
            let mut objects = parse_objects(&pools);
            objects.push(object.clone());
            let import = import_objects(&objects, &default_options());
            let result = build_report(&import);
            assert!(!result.is_empty());
            for format in [
                OutputFormat::Table,
                OutputFormat::Yaml,
                OutputFormat::Json,
                OutputFormat::Name,
            ] {
                let text = render_as(&result, format, TextStyle::default()).unwrap();
                assert!(is_sanitized(&text), "{object}: {text:?}");
                if format == OutputFormat::Table {
                    let parsed: Vec<Value> =
                        serde_saphyr::from_multiple(&text).unwrap_or_else(|error| panic!("{error}: {text}"));
                    let kinds = parsed.iter().map(|object| object["kind"].as_str().unwrap_or_default());
                    let known = ["ServiceGroup", "LBNodeAgent", ""];
                    assert!(kinds.into_iter().all(|kind| known.contains(&kind)), "{object}: {text}");
                }
            }
            let commands = result.annotate_script();
            assert!(is_sanitized(&commands), "{commands:?}");
            assert_eq!(commands.lines().count(), import.services.len(), "{commands:?}");
            let difference = render_as(
                &diff_with_cluster(&result, &[]),
                OutputFormat::Table,
                TextStyle::default(),
            )
            .unwrap();
            assert!(is_sanitized(&difference), "{difference:?}");
            for remark in &import.remarks {
                assert!(
                    is_sanitized(&remark.to_string()) && !remark.to_string().contains('\n'),
                    "{remark:?}"
                );
            }
        }
    }
}

#[test]
fn only_controller_namespaces_are_trusted() {
    let binding = |name: &str, namespace: &str| {
        format!(
            "apiVersion: rbac.authorization.k8s.io/v1\nkind: ClusterRoleBinding\nmetadata: {{name: '{name}'}}\n\
             subjects: [{{kind: ServiceAccount, name: controller, namespace: {namespace}}}]\n---\n"
        )
    };
    let config = |namespace: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: config, namespace: {namespace}}}\n\
             data: {{config: 'address-pools: [{{name: default, protocol: layer2, \
             addresses: [10.0.1.1-10.0.1.9]}}]'}}\n---\n"
        )
    };
    let kube_vip = |namespace: &str| {
        format!(
            "apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: kubevip, namespace: {namespace}}}\n\
             data: {{range-global: 10.0.1.1-10.0.1.9}}\n---\n"
        )
    };
    let daemonset = |namespace: &str| {
        format!(
            "apiVersion: apps/v1\nkind: DaemonSet\nmetadata: {{name: kube-vip-ds, namespace: {namespace}}}\n\
             spec: {{template: {{spec: {{containers: [{{image: kube-vip, env: [{{name: svc_enable, value: 'true'}}, \
             {{name: vip_interface, value: eth9}}]}}]}}}}}}\n---\n"
        )
    };
    let in_untrusted_namespace = |text: String| text.replace("metallb-system", "evil");

    for (name, text, count, ignored) in [
        ("the usual namespace", config("metallb-system"), 1, None),
        ("another one", config("evil"), 0, Some("ConfigMap evil/config")),
        (
            "one that its binding names",
            binding("lb-metallb:controller", "lb") + &config("lb"),
            1,
            None,
        ),
        (
            "not where its binding names another",
            binding("metallb:controller", "lb") + &config("metallb-system"),
            0,
            Some("metallb-system/config"),
        ),
        (
            "a binding of something else",
            binding("shop:controller", "evil") + &config("evil"),
            0,
            Some("evil/config"),
        ),
        (
            "pools of another namespace",
            in_untrusted_namespace(metallb_pool("default", "{addresses: [10.0.1.1-10.0.1.9]}")),
            0,
            Some("IPAddressPool evil/default"),
        ),
        ("kube-vip's usual namespace", kube_vip("kube-system"), 1, None),
        ("another one of kube-vip", kube_vip("evil"), 0, Some("evil/kubevip")),
        (
            "that kube-vip's binding names",
            binding("system:kube-vip-cloud-controller-binding", "vip") + &kube_vip("vip"),
            1,
            None,
        ),
        (
            "a DaemonSet with kube-vip's image",
            daemonset("evil"),
            0,
            Some("DaemonSet evil/kube-vip-ds"),
        ),
        ("its own DaemonSet", daemonset("kube-system"), 1, None),
        (
            "a file without namespaces",
            config("evil").replace(", namespace: evil", ""),
            1,
            None,
        ),
    ] {
        let import = import_text(&text);
        assert_eq!(import.groups.len() + import.agents.len(), count, "{name}: {import:?}");
        let is_ignored = |object: &str| has_remark(&import, object, "ignored");
        assert!(ignored.is_none_or(is_ignored), "{name}: {:#?}", import.remarks);
        assert_eq!(
            has_remark(&import, "", "ignored"),
            ignored.is_some(),
            "{name}: {:#?}",
            import.remarks
        );
    }
}

#[test]
fn files_may_use_one_namespace_or_none() {
    let l2 = lan_pool() + &metallb_object("L2Advertisement", "{}");
    assert_eq!(
        describe_groups(&import_as_files(&l2.replace("metallb-system", "metallb"))),
        [LOCAL_LAN]
    );
    let elsewhere = (outside_node_subnet(&kube_vip_range())
        + &kube_vip_daemonset("svc_enable=true vip_routingtable=true", ""))
        .replace("{name: kube-vip}", "{name: kube-vip, namespace: vip}")
        .replace(r#""name":"kubevip""#, r#""name":"kubevip","namespace":"vip""#);
    assert_eq!(describe_groups(&import_as_files(&elsewhere)), [ROUTED_GROUP]);

    let two =
        import_as_files(&(lan_pool().replace("metallb-system", "a") + &lan_pool().replace("metallb-system", "b")));
    assert!(two.groups.is_empty() && two.failure.is_some(), "{two:?}");

    let without = outside_node_subnet(&lan_pool()) + &custom_resource("BGPAdvertisement", "a", "{}");
    assert_eq!(describe_groups(&import_as_files(&without)), [ROUTED_GROUP]);

    let web =
        service_manifest("s", "{kube-vip.io/loadbalancerIPs: 10.0.1.11}", "", &[]).replace("namespace: web, ", "");
    let import = import_as_files(&(lan_pool() + &web));
    assert_eq!(
        build_report(&import).annotate_script(),
        "kubectl annotate --overwrite service/s purelb.io/addresses=10.0.1.11\n"
    );
    assert_remark(&import, "Service s", "no namespace");
}

#[test]
fn unreadable_input_makes_import_incomplete() {
    let second = |spec: &str| metallb_pool("b", spec);
    let good = || second("{addresses: [10.0.2.0/28]}");

    for (text, part) in [
        (second("{addresses: 10.0.2.0/28}"), "addresses must be a list"),
        (second("{adresses: [10.0.2.0/28]}"), "no usable range"),
        (second("{addresses: ['${RANGE}']}"), "fill in variables first"),
        (
            second("{addresses: [10.0.2.0/28], autoAssign: 'no'}"),
            "autoAssign must be true or false",
        ),
        (
            good().replace("IPAddressPool", "IPADDRESSPOOL"),
            "write kind: IPAddressPool",
        ),
        (good().replace("IPAddressPool", "Pool"), "does not know this kind"),
        (
            good().replace("apiVersion: metallb.io/v1beta1\n", ""),
            "apiVersion: metallb.io/",
        ),
        (
            kube_vip_range().replace("ConfigMap", "configmap"),
            "write kind: ConfigMap",
        ),
        (
            metallb_object("BGPAdvertisement", "{aggregationLength: 33}"),
            "from 8 to 32",
        ),
        (
            custom_resource(
                "BGPPeer",
                "r",
                "{myASN: 1, peerASN: 2, peerAddress: 10.0.0.1, peerPort: 70000}",
            ),
            "peerPort must be",
        ),
        (
            custom_resource("BGPPeer", "r", "{myASN: 1, peerASN: 2, interface: 'a b'}"),
            "interface must match",
        ),
    ] {
        let import = import_as_files(&(lan_pool() + &text));
        assert_remark(&import, "", part);
        assert!(import.failure.is_some() && !import.groups.is_empty(), "{text}");
    }

    let quoted = import_text(
        &(outside_node_subnet(&lan_pool()) + &metallb_object("BGPAdvertisement", "{aggregationLength: '30'}")),
    );
    assert_eq!(describe_groups(&quoted), [ROUTED_GROUP.replace("/32", "/30")]);
    assert!(quoted.failure.is_none());
}

#[test]
fn embedded_annotations_get_a_warning_only_if_the_allocator_ignores_them() {
    let pools = lan_pool() + &metallb_pool("Old_Name", "{addresses: [10.0.2.0/28]}");
    for (annotation, is_warning, remark) in [
        ("metallb.io/loadBalancerIPs: 10.0.1.11", false, None),
        ("io.cilium/lb-ipam-ips: 10.0.1.11", false, None),
        ("lbipam.cilium.io/sharing-cross-namespace: shop", false, None),
        ("metallb.universe.tf/address-pool: default", false, None),
        ("metallb.io/address-pool: Old_Name", false, Some("old-name")),
        ("metallb.io/allow-shared-ip: dns", false, Some("static IP")),
        (
            "kube-vip.io/loadbalancerIPs: 10.0.1.11",
            true,
            Some("purelb.io/addresses"),
        ),
    ] {
        let release = format!(
            "{{apiVersion: helm.toolkit.fluxcd.io/v2, kind: HelmRelease, metadata: {{name: r}}, \
             spec: {{values: {{service: {{annotations: {{{annotation}}}}}}}}}}}"
        );
        let import = import_as_files(&(pools.clone() + &release));
        assert_eq!(has_warning(&import, "HelmRelease r"), is_warning, "{annotation}");
        match remark {
            Some(part) => assert_remark(&import, "HelmRelease r", part),
            None => assert!(
                import.remarks.iter().all(|it| it.object != "HelmRelease r"),
                "{annotation}"
            ),
        }
    }
}

#[test]
fn embedded_settings_are_reported() {
    let gateway = "{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: g}, \
                   spec: {infrastructure: {annotations: {lbipam.cilium.io/ips: 10.0.1.11}}}}\n---\n";
    let release = |values: &str| {
        format!(
            "{{apiVersion: helm.toolkit.fluxcd.io/v2, kind: HelmRelease, metadata: {{name: r}}, \
             spec: {{values: {values}}}}}\n---\n"
        )
    };
    let annotated = release("{service: {annotations: {metallb.io/address-pool: default}}}");
    let import = import_as_files(&(lan_pool() + gateway + &annotated + &copying_allocator()));
    assert_remark(&import, "Gateway g", "purelb.io/addresses for lbipam.cilium.io/ips");
    assert_remark(
        &import,
        "HelmRelease r",
        "purelb.io/service-group for metallb.io/address-pool",
    );
    assert!(import.failure.is_none());

    for values in [
        "{configInline: {address-pools: [{name: a}]}}",
        "{extra: [{kind: IPAddressPool, spec: {}}]}",
    ] {
        let import = import_as_files(&release(values));
        assert_remark(&import, "HelmRelease r", "helm template");
        assert!(import.failure.is_some());
    }
    assert_remark(
        &import_as_files("env: {svc_enable: 'true'}"),
        "without a kind in -",
        "svc_enable",
    );
}

#[test]
fn passwords_are_never_printed() {
    let old = |password: &str| {
        let config = format!("peers:\n- peer-address: 10.0.0.1\n  my-asn: 1\n  peer-asn: 2\n  {password}\n");
        config_map("config", &json!({"config": config}))
    };
    let peers = |password: &str| {
        kube_vip_daemonset(
            &format!("svc_enable=true bgp_enable=true bgp_peers=10.0.0.1:2:{password}:false"),
            "",
        )
    };

    for text in [
        old("password: 73915528"),
        old("pasword: 73915528"),
        old("password: 73915528\n    wrong: indentation"),
        old("password: *73915528"),
        custom_resource(
            "BGPPeer",
            "r",
            "{myASN: 1, peerASN: 2, peerAddress: 10.0.0.1, password: 73915528, md5: '73915528'}",
        ),
        peers("73915528"),
        peers("7391:5528"),
        peers("7391:x:5528"),
        peers("7391,5528"),
        kube_vip_daemonset("svc_enable=true bgp_peers=10.0.0.1:2:73915528 token=73915528", ""),
        kube_vip_daemonset("svc_enable=true", "").replace("[manager]", "[manager, --peerPass=73915528]"),
    ] {
        let import = import_as_files(&text);
        let output = render_as(&build_report(&import), OutputFormat::Json, TextStyle::default()).unwrap();
        assert!(!import.remarks.is_empty(), "{text}");
        assert!(!output.contains("7391") && !output.contains("5528"), "{output}");
    }
}
