//! Allocation, sharing and release of addresses, on a real API server.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use crds::record::ServiceRecord;
use crds::{annotations, service};
use e2e::product_launcher::ALLOCATOR_NS;
use e2e::{GroupManifest, Lab, ServiceManifest, assert_stays, join_manifests, wait_until};
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use kube::api::ListParams;
use serde_json::json;

use crate::fixtures::{
    KubectlQuery, SHORT_TIMEOUT, ServiceClient, apply_with_retries, dual_stack_group, get_field, in_group, merge_patch,
    options_with_nodes,
};

fn groups_yaml() -> String {
    let tiny = GroupManifest::remote("tiny", "10.200.0.1", "10.200.0.0/24");
    join_manifests(&[&dual_stack_group(), &tiny])
}

#[test]
fn families_pinned_ips_and_classes_are_honored() -> Result<()> {
    Lab::with_allocator(&groups_yaml(), async |lab, _| {
        let services = ServiceClient::new(lab, "default", SHORT_TIMEOUT);
        services.apply("v4", &[], json!({})).await?;
        services.wait_for_ingress("v4", &["10.31.200.1"]).await?;
        services.apply("v6", &[], json!({"ipFamilies": ["IPv6"]})).await?;
        services.wait_for_ingress("v6", &["fd00:10:31::c8:1"]).await?;

        services
            .apply(
                "dual",
                &[],
                json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6", "IPv4"]}),
            )
            .await?;
        services
            .wait_for_ingress("dual", &["fd00:10:31::c8:2", "10.31.200.2"])
            .await?;

        let pinned_pair = [(annotations::ADDRESSES, "10.31.200.20, fd00:10:31::c8:14")];
        services
            .apply("pair", &pinned_pair, json!({"ipFamilyPolicy": "RequireDualStack"}))
            .await?;
        services
            .wait_for_ingress("pair", &["10.31.200.20", "fd00:10:31::c8:14"])
            .await?;

        services
            .apply("old-class", &[], json!({"loadBalancerClass": "purelb.io/purelb"}))
            .await?;
        services.wait_for_ingress("old-class", &["10.31.200.3"]).await?;
        services
            .apply("new-class", &[], json!({"loadBalancerClass": "purelb.io/purelbv2"}))
            .await?;
        services.wait_for_ingress("new-class", &["10.31.200.4"]).await?;

        services
            .apply("foreign", &[], json!({"loadBalancerClass": "example.com/other"}))
            .await?;

        let single_family_group = in_group("tiny");
        services
            .apply(
                "degrades",
                &single_family_group,
                json!({"ipFamilyPolicy": "PreferDualStack"}),
            )
            .await?;
        services.wait_for_ingress("degrades", &["10.200.0.1"]).await?;
        services
            .wait_for_event("degrades", "pool \"tiny\" has no IPv6 range")
            .await?;
        let stored = services.api.get("degrades").await?;
        ensure!(
            service::annotation(&stored, annotations::POOL_TYPE) == Some("remote"),
            "{stored:?}"
        );

        ensure!(
            services.ingress_ips("foreign").await?.is_empty(),
            "another controller's Service was touched"
        );
        Ok(())
    })
}

const CLASSES_ENV: &str = "PURELB_LOAD_BALANCER_CLASSES";

async fn wait_until_announced(lab: &Lab, name: &str) -> Result<()> {
    let path = "{.status.conditions[?(@.type==\"purelb.io/Announced\")].message}";
    let message = KubectlQuery::field(lab, "default", &format!("service/{name}"), path);
    message.wait_for(SHORT_TIMEOUT, |text| text.ends_with("(eth0)")).await?;
    Ok(())
}

async fn resource_versions(services: &ServiceClient<'_>) -> Result<BTreeMap<String, Option<String>>> {
    let items = services.api.list(&ListParams::default()).await?.items;
    let version = |service: Service| (service.name_any(), service.metadata.resource_version);
    Ok(items.into_iter().map(version).collect())
}

#[test]
fn extra_classes_are_served_by_one_installation() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        let lab = &lab;
        let services = ServiceClient::new(lab, "default", SHORT_TIMEOUT);
        let create_with_class =
            async |name: &str, class: &str| services.apply(name, &[], json!({"loadBalancerClass": class})).await;

        lab.install().await?;
        let allocator = lab
            .start_allocator_replica(ALLOCATOR_NS, &[(CLASSES_ENV, "purelb.io/purelb,metallb.io/metallb")])
            .await?;
        apply_with_retries(lab, &groups_yaml(), SHORT_TIMEOUT).await?;
        lab.start_agent("m").await?;

        create_with_class("first", "metallb.io/metallb").await?;
        services.wait_for_ingress("first", &["10.31.200.1"]).await?;
        wait_until_announced(lab, "first").await?;

        // The class list changes while the agent keeps running. A Service whose class is dropped keeps its address.
        allocator.stop().await?;
        lab.start_allocator_replica(ALLOCATOR_NS, &[(CLASSES_ENV, "purelb.io/purelb,example.org/lb")])
            .await?;
        create_with_class("late", "metallb.io/metallb").await?;
        create_with_class("next", "example.org/lb").await?;
        services.wait_for_ingress("next", &["10.31.200.2"]).await?;
        wait_until_announced(lab, "next").await?;
        wait_until_announced(lab, "first").await?;
        ensure!(
            services.ingress_ips("late").await?.is_empty(),
            "its class is not served"
        );

        // Another installation serves one more class.
        lab.kubectl(["create", "namespace", "second"]).await?;
        let group = GroupManifest::local("default", "10.31.210.1-10.31.210.9", "10.31.0.0/16");
        lab.apply(&group.namespace("second")).await?;
        let environment = [
            ("KUBECONFIG", lab.admin_kubeconfig()),
            ("PURELB_NAMESPACE", "second"),
            ("DEFAULT_ANNOUNCER", "none"),
            (CLASSES_ENV, "example.org/second"),
        ];
        lab.start_allocator_replica("second", &environment).await?;
        create_with_class("second", "example.org/second").await?;
        services.wait_for_ingress("second", &["10.31.210.1"]).await?;

        let unknown_group = in_group("nowhere");
        services
            .apply(
                "lost",
                &unknown_group,
                json!({"loadBalancerClass": "example.org/second"}),
            )
            .await?;
        services.wait_for_event("lost", "unknown pool \"nowhere\"").await?;
        services.apply("plain", &[], json!({})).await?;
        services.wait_for_ingress("plain", &["10.31.200.3"]).await?;
        wait_until_announced(lab, "plain").await?;

        let before = resource_versions(&services).await?;
        assert_stays("no Service is written", Duration::from_secs(3), async || {
            let after = resource_versions(&services).await?;
            ensure!(after == before, "{before:?}, then {after:?}");
            Ok(())
        })
        .await?;

        let node_addresses = lab.exec("m", ["ip", "-4", "address"]).await?;
        ensure!(
            node_addresses.contains("10.31.200.3/") && !node_addresses.contains("10.31.210.1/"),
            "{node_addresses}"
        );
        Ok(())
    })
}

const GATEWAY_LABEL: &str = "gateway.networking.k8s.io/gateway-name";

/// Groups for Services that name none: one for a Gateway, two in order, and the default.
fn selecting_groups() -> String {
    let selector = json!({"matchLabels": {GATEWAY_LABEL: "public"}});
    let group = |name, range| GroupManifest::local(name, range, "10.31.0.0/16");
    join_manifests(&[
        &group("gateways", "10.31.201.1").field("serviceSelector", selector),
        &group("first", "10.31.202.1").field("order", 1).v1(),
        &group("second", "10.31.203.1-10.31.203.9").field("order", 2),
        &group("default", "10.31.204.1-10.31.204.9"),
    ])
}

#[test]
fn group_is_chosen_by_labels_then_order() -> Result<()> {
    Lab::with_allocator(&selecting_groups(), async |lab, _| {
        let services = ServiceClient::new(lab, "default", SHORT_TIMEOUT);
        for (name, gateway) in [("gateway", "public"), ("late", "public"), ("private", "private")] {
            let service = ServiceManifest::new(name).label(GATEWAY_LABEL, gateway);
            lab.apply(&service).await?;
        }

        services.wait_for_ingress("gateway", &["10.31.201.1"]).await?;
        services
            .wait_for_event(
                "gateway",
                "from pool gateways, whose serviceSelector selects this Service",
            )
            .await?;
        services.wait_for_event("late", "pool \"gateways\" exhausted").await?;
        services.wait_for_ingress("private", &["10.31.202.1"]).await?;

        services.apply("next", &[], json!({})).await?;
        services.wait_for_ingress("next", &["10.31.203.1"]).await?;
        services
            .wait_for_event("next", "from pool second, which has order 2, because \"first\" is full")
            .await?;

        // Both versions of the API have each field.

        let disable = r#"{"spec": {"disabled": true}}"#;
        merge_patch(lab, "servicegroups.v1.purelb.io/second", disable).await?;
        for resource in ["servicegroups.v1.purelb.io", "servicegroups.v2.purelb.io"] {
            let order = get_field(lab, "purelb", &format!("{resource}/first"), "{.spec.order}").await?;
            ensure!(order == "1", "{resource}");
        }
        // A disabled group gives out nothing.
        let columns = KubectlQuery::new(lab, "get sg second -n purelb -o wide");
        columns.wait_for_text("true", SHORT_TIMEOUT).await?;

        services.apply("last", &[], json!({})).await?;
        services.wait_for_ingress("last", &["10.31.204.1"]).await?;
        services.wait_for_ingress("next", &["10.31.203.1"]).await?;

        services.apply("named", &in_group("second"), json!({})).await?;
        services
            .wait_for_event("named", "ServiceGroup \"second\" is disabled")
            .await
    })
}

#[test]
fn service_gets_every_listed_group_and_address() -> Result<()> {
    Lab::with_allocator(&selecting_groups(), async |lab, _| {
        let services = ServiceClient::new(lab, "default", SHORT_TIMEOUT);
        let groups = in_group("second, default,");
        services.apply("groups", &groups, json!({})).await?;
        services
            .wait_for_ingress("groups", &["10.31.203.1", "10.31.204.1"])
            .await?;
        services.wait_for_event("groups", "from pool second, default").await?;

        let addresses = [(annotations::ADDRESSES, "10.31.203.7 ,10.31.203.8")];
        services.apply("addresses", &addresses, json!({})).await?;
        services
            .wait_for_ingress("addresses", &["10.31.203.7", "10.31.203.8"])
            .await?;

        let third_group = json!({"metadata": {"annotations": {annotations::SERVICE_GROUP: "second,default,first"}}});
        services.patch("groups", third_group).await?;
        services
            .wait_for_ingress("groups", &["10.31.203.1", "10.31.204.1", "10.31.202.1"])
            .await
    })
}

#[test]
fn invalid_selector_or_order_is_rejected() -> Result<()> {
    Lab::with_allocator(&selecting_groups(), async |lab, _| {
        let group = |version: &str, rule: &str| {
            format!(
                "{{apiVersion: purelb.io/{version}, kind: ServiceGroup, metadata: {{name: odd, namespace: purelb}}, \
                 spec: {{{rule}, local: {{v4pool: {{pool: 10.31.205.1, subnet: 10.31.0.0/16}}}}}}}}"
            )
        };
        let requirement = |rest: &str| format!("serviceSelector: {{matchExpressions: [{{{rest}}}]}}");

        for (rule, field) in [
            ("order: -1".to_owned(), "spec.order"),
            ("order: 1000001".to_owned(), "spec.order"),
            ("order: first".to_owned(), "spec.order"),
            ("serviceSelector: {}".to_owned(), "serviceSelector must name a label"),
            (
                "serviceSelector: {matchLabels: {}}".to_owned(),
                "serviceSelector must name a label",
            ),
            (
                "serviceSelector: {matchLabels: {app: '-web'}}".to_owned(),
                "spec.serviceSelector.matchLabels.app",
            ),
            (requirement("key: app, operator: Near"), "operator"),
            (requirement("key: app, operator: In"), "values must have an entry"),
            (
                requirement("key: app, operator: Exists, values: [web]"),
                "values must have an entry",
            ),
        ] {
            for version in ["v1", "v2"] {
                match lab.apply(&group(version, &rule)).await {
                    Ok(output) => anyhow::bail!("{version} {rule}: {output}"),
                    Err(error) => ensure!(format!("{error:#}").contains(field), "{version} {rule}: {error:#}"),
                }
            }
        }

        // The API server cannot check the names of labels.
        lab.apply(&group("v2", "serviceSelector: {matchLabels: {'my app': web}}"))
            .await?;
        let problem = KubectlQuery::field(lab, "purelb", "sg/odd", "{.status.problem}");
        let expected = "spec.serviceSelector: \"my app\" is not a valid label name";
        problem.wait_for_text(expected, SHORT_TIMEOUT).await
    })
}

#[test]
fn released_address_goes_to_pending_service() -> Result<()> {
    Lab::with_allocator(&groups_yaml(), async |lab, _| {
        let services = ServiceClient::new(lab, "default", SHORT_TIMEOUT);
        let tiny = in_group("tiny");
        services.apply("first", &tiny, json!({})).await?;
        services.wait_for_ingress("first", &["10.200.0.1"]).await?;
        services.apply("second", &tiny, json!({})).await?;
        services
            .wait_for_event(
                "second",
                "pool \"tiny\" exhausted: no available addresses for default/second",
            )
            .await?;

        services.apply("lost", &in_group("nowhere"), json!({})).await?;
        services
            .wait_for_event("lost", "unknown pool \"nowhere\"; existing groups: default, tiny")
            .await?;

        // The type changes: the allocator removes its address and annotations.
        let cluster_ip =
            json!({"type": "ClusterIP", "allocateLoadBalancerNodePorts": null, "externalTrafficPolicy": null});
        services.patch("first", json!({"spec": cluster_ip})).await?;
        services.wait_for_ingress("second", &["10.200.0.1"]).await?;
        services
            .wait_for_event("first", "Service is Type ClusterIP, not LoadBalancer")
            .await?;
        wait_until("nothing of ours is left on it", SHORT_TIMEOUT, async || {
            let first = services.api.get("first").await?;
            ensure!(service::ingress(&first).is_empty(), "{first:?}");
            let managed_annotations = [
                annotations::ALLOCATED_BY,
                annotations::ALLOCATED_FROM,
                annotations::POOL_TYPE,
                annotations::LAST_ADDRESSES,
            ];
            ensure!(
                managed_annotations
                    .iter()
                    .all(|key| !first.annotations().contains_key(*key)),
                "{:?}",
                first.annotations()
            );
            Ok(())
        })
        .await?;

        // The next Service gets the address of a deleted one.
        services.apply("third", &tiny, json!({})).await?;
        services.delete("second").await?;
        services.wait_for_ingress("third", &["10.200.0.1"]).await?;

        // The missing group appears: the pending Service gets an address without being edited.
        let group = GroupManifest::local("nowhere", "10.31.201.1-10.31.201.9", "10.31.0.0/16")
            .pool("fd00:10:31::c9:1-fd00:10:31::c9:9", "fd00:10:31::/64");
        lab.apply(&group).await?;
        services.wait_for_ingress("lost", &["10.31.201.1"]).await
    })
}

#[test]
fn sharing_needs_equal_keys_and_different_ports() -> Result<()> {
    Lab::with_allocator(&groups_yaml(), async |lab, _| {
        let services = ServiceClient::new(lab, "default", SHORT_TIMEOUT);
        let key = [(annotations::ALLOW_SHARED_IP, "web")];
        services.apply("a", &key, json!({"ports": [{"port": 80}]})).await?;
        services.wait_for_ingress("a", &["10.31.200.1"]).await?;
        services.apply("b", &key, json!({"ports": [{"port": 443}]})).await?;
        services.wait_for_ingress("b", &["10.31.200.1"]).await?;

        services.apply("c", &key, json!({"ports": [{"port": 80}]})).await?;
        services
            .wait_for_event("c", "port TCP/80 on \"10.31.200.1\" is already in use by default/a")
            .await?;

        services
            .apply(
                "alone",
                &[(annotations::ADDRESSES, "10.31.200.1")],
                json!({"ports": [{"port": 8080}]}),
            )
            .await?;
        services
            .wait_for_event(
                "alone",
                "can't change sharing key for \"default/alone\", address also in use by default/a,default/b",
            )
            .await?;

        services.delete("a").await?;
        services.wait_for_ingress("c", &["10.31.200.1"]).await
    })
}

/// Waits until the group `default` reports these counts of used and free IPv4 addresses.
async fn wait_for_usage(lab: &Lab, expected: &str) -> Result<()> {
    let path = "{.status.allocatedIPv4} {.status.availableIPv4}";
    let usage = KubectlQuery::field(lab, "purelb", "sg/default", path);
    usage.wait_for_value(expected, SHORT_TIMEOUT).await
}

#[test]
fn restart_never_duplicates_or_leaks_addresses() -> Result<()> {
    Lab::with_allocator(&groups_yaml(), async |lab, allocator| {
        let services = ServiceClient::new(lab, "default", SHORT_TIMEOUT);
        let has_address = |service: &Service| {
            ensure!(!service::ingress(service).is_empty(), "it has none");
            Ok(())
        };

        allocator.kill().await?;
        let mut assigned = Vec::new();
        for round in 0..4 {
            for n in 0..5 {
                services.apply(&format!("s{round}-{n}"), &[], json!({})).await?;
            }
            if round > 0 {
                services.delete(&format!("s{}-0", round - 1)).await?;
            }

            // Kill the allocator as soon as it has begun to write. Without the wait, it would still be starting.
            let allocator = lab.start_allocator().await?;
            let name = format!("s{round}-1");
            assigned.push(services.wait_for(&name, "has an address", has_address).await?);
            allocator.kill().await?;
        }
        let _allocator = lab.start_allocator().await?;

        let allocated = wait_until("every Service has an address", SHORT_TIMEOUT, async || {
            let items = services.api.list(&ListParams::default()).await?.items;
            let load_balancers: Vec<Service> = items.into_iter().filter(service::is_load_balancer).collect();
            ensure!(load_balancers.len() == 17, "{} Services", load_balancers.len());
            for service in &load_balancers {
                ensure!(
                    service::ingress(service).len() == 1,
                    "{} has no address",
                    service.name_any()
                );
                ensure!(
                    ServiceRecord::read(service).granted().is_some(),
                    "{} has an address that no record says",
                    service.name_any()
                );
            }
            Ok(load_balancers)
        })
        .await?;

        let mut holders = BTreeMap::new();
        for service in &allocated {
            for ip in service::ingress(service) {
                let other = holders.insert(ip, service.name_any());
                ensure!(other.is_none(), "{ip} is on {} and {other:?}", service.name_any());
            }
        }
        for service in &assigned {
            let name = service.name_any();
            let is_kept = service::ingress(service)
                .iter()
                .all(|ip| holders.get(ip) == Some(&name));
            ensure!(is_kept, "a restart changed the address of {name}: {holders:?}");
        }

        wait_for_usage(lab, "17 13").await?;

        // No address leaked: the rest of the pool can be allocated.
        for n in 0..13 {
            services.apply(&format!("rest-{n}"), &[], json!({})).await?;
        }
        wait_for_usage(lab, "30 0").await
    })
}
