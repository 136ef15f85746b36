//! Allocation, sharing and release of addresses, on a real API server.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use crds::record::Granted;
use crds::{annotations, service};
use e2e::product::ALLOCATOR_NS;
use e2e::{Lab, LabOptions, assert_stays, wait_until};
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams};
use serde_json::json;

const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

const GROUPS: &str = "
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: default, namespace: purelb}
spec:
  local:
    v4pool: {pool: 10.31.200.1-10.31.200.30, subnet: 10.31.0.0/16}
    v6pool: {pool: 'fd00:10:31::c8:1-fd00:10:31::c8:1e', subnet: 'fd00:10:31::/64'}
---
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: tiny, namespace: purelb}
spec:
  remote:
    v4pool: {pool: 10.200.0.1, subnet: 10.200.0.0/24}
";

async fn create_service(lab: &Lab, name: &str, annotations: &[(&str, &str)], spec: serde_json::Value) -> Result<()> {
    let defaults = json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]});
    let fields = |value: &serde_json::Value| value.as_object().cloned().unwrap_or_default();
    let merged_spec: serde_json::Map<_, _> = fields(&defaults).into_iter().chain(fields(&spec)).collect();
    let annotations: BTreeMap<_, _> = annotations.iter().copied().collect();

    let object = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": name, "namespace": "default", "annotations": annotations},
        "spec": merged_spec,
    });
    lab.apply(&object.to_string()).await.map(|_| ())
}

fn service_api(lab: &Lab) -> Api<Service> {
    Api::namespaced(lab.client(), "default")
}

async fn ingress_ips(lab: &Lab, name: &str) -> Result<Vec<String>> {
    let service = service_api(lab).get(name).await?;
    Ok(service::ingress(&service).iter().map(ToString::to_string).collect())
}

/// Waits until a Service has exactly these addresses.
async fn wait_for_ingress(lab: &Lab, name: &str, expected: &[&str]) -> Result<()> {
    wait_until(&format!("{name} has {expected:?}"), WAIT_TIMEOUT, async || {
        let ips = ingress_ips(lab, name).await?;
        ensure!(ips == expected, "{ips:?}");
        Ok(())
    })
    .await
}

async fn wait_for_event(lab: &Lab, name: &str, text: &str) -> Result<()> {
    wait_until(&format!("an event of {name} says {text:?}"), WAIT_TIMEOUT, async || {
        let output = lab.kubectl(["describe", "service", name]).await?;
        ensure!(output.contains(text), "{output}");
        Ok(())
    })
    .await
}

async fn patch_service(lab: &Lab, name: &str, patch_service: serde_json::Value) -> Result<()> {
    service_api(lab)
        .patch(name, &PatchParams::default(), &Patch::Merge(patch_service))
        .await?;
    Ok(())
}

#[test]
fn families_pinned_ips_and_classes_are_honored() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, _| {
        create_service(lab, "v4", &[], json!({})).await?;
        wait_for_ingress(lab, "v4", &["10.31.200.1"]).await?;
        create_service(lab, "v6", &[], json!({"ipFamilies": ["IPv6"]})).await?;
        wait_for_ingress(lab, "v6", &["fd00:10:31::c8:1"]).await?;

        create_service(
            lab,
            "dual",
            &[],
            json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6", "IPv4"]}),
        )
        .await?;
        wait_for_ingress(lab, "dual", &["fd00:10:31::c8:2", "10.31.200.2"]).await?;

        let pinned_pair = [(annotations::ADDRESSES, "10.31.200.20, fd00:10:31::c8:14")];
        create_service(lab, "pair", &pinned_pair, json!({"ipFamilyPolicy": "RequireDualStack"})).await?;
        wait_for_ingress(lab, "pair", &["10.31.200.20", "fd00:10:31::c8:14"]).await?;

        create_service(lab, "old-class", &[], json!({"loadBalancerClass": "purelb.io/purelb"})).await?;
        wait_for_ingress(lab, "old-class", &["10.31.200.3"]).await?;
        create_service(
            lab,
            "new-class",
            &[],
            json!({"loadBalancerClass": "purelb.io/purelbv2"}),
        )
        .await?;
        wait_for_ingress(lab, "new-class", &["10.31.200.4"]).await?;

        create_service(lab, "foreign", &[], json!({"loadBalancerClass": "example.com/other"})).await?;

        let single_family_group = [(annotations::SERVICE_GROUP, "tiny")];
        create_service(
            lab,
            "degrades",
            &single_family_group,
            json!({"ipFamilyPolicy": "PreferDualStack"}),
        )
        .await?;
        wait_for_ingress(lab, "degrades", &["10.200.0.1"]).await?;
        wait_for_event(lab, "degrades", "pool \"tiny\" has no IPv6 range").await?;
        let stored = service_api(lab).get("degrades").await?;
        ensure!(
            service::annotation(&stored, annotations::POOL_TYPE) == Some("remote"),
            "{stored:?}"
        );

        ensure!(
            ingress_ips(lab, "foreign").await?.is_empty(),
            "another controller's Service was touched"
        );
        Ok(())
    })
}

const CLASSES_ENV: &str = "PURELB_LOAD_BALANCER_CLASSES";

/// A ServiceGroup of another installation.
const SECOND_INSTALLATION: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: second}
---
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: default, namespace: second}
spec:
  local: {v4pool: {pool: 10.31.210.1-10.31.210.9, subnet: 10.31.0.0/16}}
";

#[test]
fn extra_classes_are_served_by_one_installation() -> Result<()> {
    let options = LabOptions {
        nodes: 1,
        ..LabOptions::default()
    };

    Lab::run(options, async |lab| {
        let lab = &lab;
        let create_with_class =
            async |name: &str, class: &str| create_service(lab, name, &[], json!({"loadBalancerClass": class})).await;
        let wait_until_announced = async |name: &str| {
            wait_until(&format!("{name} is announced"), WAIT_TIMEOUT, async || {
                let path = "jsonpath={.status.conditions[?(@.type==\"purelb.io/Announced\")].message}";
                let message = lab.kubectl(["get", "service", name, "-o", path]).await?;
                ensure!(message.ends_with("(eth0)"), "{message}");
                Ok(())
            })
            .await
        };

        lab.install().await?;
        let allocator = lab
            .start_allocator_replica(ALLOCATOR_NS, &[(CLASSES_ENV, "purelb.io/purelb,metallb.io/metallb")])
            .await?;
        wait_until("the definitions are served", WAIT_TIMEOUT, async || {
            lab.apply(GROUPS).await
        })
        .await?;
        lab.start_agent("m").await?;

        create_with_class("first", "metallb.io/metallb").await?;
        wait_for_ingress(lab, "first", &["10.31.200.1"]).await?;
        wait_until_announced("first").await?;

        // The class list changes while the agent keeps running. A Service whose class is dropped keeps its address.
        allocator.stop().await?;
        lab.start_allocator_replica(ALLOCATOR_NS, &[(CLASSES_ENV, "purelb.io/purelb,example.org/lb")])
            .await?;
        create_with_class("late", "metallb.io/metallb").await?;
        create_with_class("next", "example.org/lb").await?;
        wait_for_ingress(lab, "next", &["10.31.200.2"]).await?;
        wait_until_announced("next").await?;
        wait_until_announced("first").await?;
        ensure!(ingress_ips(lab, "late").await?.is_empty(), "its class is not served");

        // Another installation serves one more class.
        lab.apply(SECOND_INSTALLATION).await?;
        let environment = [
            ("KUBECONFIG", lab.admin_kubeconfig()),
            ("PURELB_NAMESPACE", "second"),
            ("DEFAULT_ANNOUNCER", "none"),
            (CLASSES_ENV, "example.org/second"),
        ];
        lab.start_allocator_replica("second", &environment).await?;
        create_with_class("second", "example.org/second").await?;
        wait_for_ingress(lab, "second", &["10.31.210.1"]).await?;

        let unknown_group = [(annotations::SERVICE_GROUP, "nowhere")];
        create_service(
            lab,
            "lost",
            &unknown_group,
            json!({"loadBalancerClass": "example.org/second"}),
        )
        .await?;
        wait_for_event(lab, "lost", "unknown pool \"nowhere\"").await?;
        create_service(lab, "plain", &[], json!({})).await?;
        wait_for_ingress(lab, "plain", &["10.31.200.3"]).await?;
        wait_until_announced("plain").await?;

        let resource_versions = async || -> Result<BTreeMap<String, Option<String>>> {
            let items = service_api(lab).list(&ListParams::default()).await?.items;
            let version = |service: Service| (service.name_any(), service.metadata.resource_version);
            Ok(items.into_iter().map(version).collect())
        };
        let before = resource_versions().await?;
        assert_stays("no Service is written", Duration::from_secs(3), async || {
            let after = resource_versions().await?;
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

/// Groups for Services that name none: one for a Gateway, two in order, and the default.
const SELECTING_GROUPS: &str = "
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: gateways, namespace: purelb}
spec:
  serviceSelector: {matchLabels: {gateway.networking.k8s.io/gateway-name: public}}
  local: {v4pool: {pool: 10.31.201.1, subnet: 10.31.0.0/16}}
---
apiVersion: purelb.io/v1
kind: ServiceGroup
metadata: {name: first, namespace: purelb}
spec:
  order: 1
  local: {v4pool: {pool: 10.31.202.1, subnet: 10.31.0.0/16}}
---
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: second, namespace: purelb}
spec:
  order: 2
  local: {v4pool: {pool: 10.31.203.1-10.31.203.9, subnet: 10.31.0.0/16}}
---
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: default, namespace: purelb}
spec:
  local: {v4pool: {pool: 10.31.204.1-10.31.204.9, subnet: 10.31.0.0/16}}
";

#[test]
fn group_is_chosen_by_labels_then_order() -> Result<()> {
    Lab::with_allocator(SELECTING_GROUPS, async |lab, _| {
        for (name, gateway) in [("gateway", "public"), ("late", "public"), ("private", "private")] {
            let label = format!("gateway.networking.k8s.io/gateway-name: {gateway}");
            let service = format!(
                "{{apiVersion: v1, kind: Service, metadata: {{name: {name}, labels: {{{label}}}}}, \
                 spec: {{type: LoadBalancer, ports: [{{port: 80}}]}}}}"
            );
            lab.apply(&service).await?;
        }

        wait_for_ingress(lab, "gateway", &["10.31.201.1"]).await?;
        wait_for_event(
            lab,
            "gateway",
            "from pool gateways, whose serviceSelector selects this Service",
        )
        .await?;
        wait_for_event(lab, "late", "pool \"gateways\" exhausted").await?;
        wait_for_ingress(lab, "private", &["10.31.202.1"]).await?;

        create_service(lab, "next", &[], json!({})).await?;
        wait_for_ingress(lab, "next", &["10.31.203.1"]).await?;
        wait_for_event(lab, "next", "from pool second, of order 2, because \"first\" is full").await?;

        // Both versions of the API have each field.
        let get_spec_field = async |resource: &str, path: &str| {
            let path = format!("jsonpath={{.spec.{path}}}");
            lab.kubectl(["get", resource, "first", "-n", "purelb", "-o", &path])
                .await
        };
        let disable = r#"{"spec": {"disabled": true}}"#;
        lab.kubectl([
            "patch",
            "servicegroups.v1.purelb.io",
            "second",
            "-n",
            "purelb",
            "--type=merge",
            "-p",
            disable,
        ])
        .await?;
        for resource in ["servicegroups.v1.purelb.io", "servicegroups.v2.purelb.io"] {
            ensure!(get_spec_field(resource, "order").await? == "1", "{resource}");
        }
        wait_until("a disabled group gives out nothing", WAIT_TIMEOUT, async || {
            let output = lab
                .kubectl(["get", "sg", "second", "-n", "purelb", "-o", "wide"])
                .await?;
            ensure!(output.contains("true"), "{output}");
            Ok(())
        })
        .await?;

        create_service(lab, "last", &[], json!({})).await?;
        wait_for_ingress(lab, "last", &["10.31.204.1"]).await?;
        wait_for_ingress(lab, "next", &["10.31.203.1"]).await?;

        create_service(lab, "named", &[(annotations::SERVICE_GROUP, "second")], json!({})).await?;
        wait_for_event(lab, "named", "pool \"second\" is disabled").await
    })
}

#[test]
fn service_gets_every_listed_group_and_address() -> Result<()> {
    Lab::with_allocator(SELECTING_GROUPS, async |lab, _| {
        let groups = [(annotations::SERVICE_GROUP, "second, default,")];
        create_service(lab, "groups", &groups, json!({})).await?;
        wait_for_ingress(lab, "groups", &["10.31.203.1", "10.31.204.1"]).await?;
        wait_for_event(lab, "groups", "from pool second, default").await?;

        let addresses = [(annotations::ADDRESSES, "10.31.203.7 ,10.31.203.8")];
        create_service(lab, "addresses", &addresses, json!({})).await?;
        wait_for_ingress(lab, "addresses", &["10.31.203.7", "10.31.203.8"]).await?;

        let third_group = json!({"metadata": {"annotations": {annotations::SERVICE_GROUP: "second,default,first"}}});
        patch_service(lab, "groups", third_group).await?;
        wait_for_ingress(lab, "groups", &["10.31.203.1", "10.31.204.1", "10.31.202.1"]).await
    })
}

#[test]
fn invalid_selector_or_order_is_rejected() -> Result<()> {
    Lab::with_allocator(SELECTING_GROUPS, async |lab, _| {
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
        wait_until("the group says what is wrong", WAIT_TIMEOUT, async || {
            let path = "jsonpath={.status.problem}";
            let problem = lab.kubectl(["get", "sg", "odd", "-n", "purelb", "-o", path]).await?;
            ensure!(
                problem.contains("spec.serviceSelector: \"my app\" cannot be"),
                "{problem}"
            );
            Ok(())
        })
        .await
    })
}

#[test]
fn released_address_goes_to_pending_service() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, _| {
        let tiny = [(annotations::SERVICE_GROUP, "tiny")];
        create_service(lab, "first", &tiny, json!({})).await?;
        wait_for_ingress(lab, "first", &["10.200.0.1"]).await?;
        create_service(lab, "second", &tiny, json!({})).await?;
        wait_for_event(
            lab,
            "second",
            "pool \"tiny\" exhausted: no available addresses for default/second",
        )
        .await?;

        create_service(lab, "lost", &[(annotations::SERVICE_GROUP, "nowhere")], json!({})).await?;
        wait_for_event(
            lab,
            "lost",
            "unknown pool \"nowhere\": the ServiceGroups are default, tiny",
        )
        .await?;

        // The type changes: the allocator removes its address and annotations.
        patch_service(lab, "first", json!({"spec": {"type": "ClusterIP", "allocateLoadBalancerNodePorts": null, "externalTrafficPolicy": null}})).await?;
        wait_for_ingress(lab, "second", &["10.200.0.1"]).await?;
        wait_for_event(lab, "first", "Service is Type ClusterIP, not LoadBalancer").await?;
        wait_until("nothing of ours is left on it", WAIT_TIMEOUT, async || {
            let first = service_api(lab).get("first").await?;
            ensure!(service::ingress(&first).is_empty(), "{first:?}");
            let managed_annotations = [
                annotations::ALLOCATED_BY,
                annotations::ALLOCATED_FROM,
                annotations::POOL_TYPE,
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
        create_service(lab, "third", &tiny, json!({})).await?;
        service_api(lab).delete("second", &DeleteParams::default()).await?;
        wait_for_ingress(lab, "third", &["10.200.0.1"]).await?;

        // The missing group appears: the pending Service gets an address without being edited.
        let group = GROUPS
            .split("---")
            .next()
            .unwrap_or_default()
            .replace("name: default", "name: nowhere");
        lab.apply(
            &group
                .replace("200.1-10.31.200.30", "201.1-10.31.201.9")
                .replace("c8:1-fd00:10:31::c8:1e", "c9:1-fd00:10:31::c9:9"),
        )
        .await?;
        wait_for_ingress(lab, "lost", &["10.31.201.1"]).await
    })
}

#[test]
fn sharing_needs_equal_keys_and_different_ports() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, _| {
        let key = [(annotations::ALLOW_SHARED_IP, "web")];
        create_service(lab, "a", &key, json!({"ports": [{"port": 80}]})).await?;
        wait_for_ingress(lab, "a", &["10.31.200.1"]).await?;
        create_service(lab, "b", &key, json!({"ports": [{"port": 443}]})).await?;
        wait_for_ingress(lab, "b", &["10.31.200.1"]).await?;

        create_service(lab, "c", &key, json!({"ports": [{"port": 80}]})).await?;
        wait_for_event(
            lab,
            "c",
            "port TCP/80 on \"10.31.200.1\" is already in use by default/a",
        )
        .await?;

        create_service(
            lab,
            "alone",
            &[(annotations::ADDRESSES, "10.31.200.1")],
            json!({"ports": [{"port": 8080}]}),
        )
        .await?;
        wait_for_event(
            lab,
            "alone",
            "can't change sharing key for \"default/alone\", address also in use by default/a,default/b",
        )
        .await?;

        service_api(lab).delete("a", &DeleteParams::default()).await?;
        wait_for_ingress(lab, "c", &["10.31.200.1"]).await
    })
}

#[test]
fn restart_never_duplicates_or_leaks_addresses() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, allocator| {
        let mut allocator = allocator;
        for round in 0..4 {
            for n in 0..5 {
                create_service(lab, &format!("s{round}-{n}"), &[], json!({})).await?;
            }
            // Kill the allocator in the middle of its work.
            allocator.kill().await?;
            if round > 0 {
                service_api(lab)
                    .delete(&format!("s{}-0", round - 1), &DeleteParams::default())
                    .await?;
            }
            allocator = lab.start_allocator().await?;
        }

        let services = wait_until("every Service has an address", WAIT_TIMEOUT, async || {
            let items = service_api(lab).list(&ListParams::default()).await?.items;
            let load_balancers: Vec<Service> = items.into_iter().filter(service::is_load_balancer).collect();
            ensure!(load_balancers.len() == 17, "{} Services", load_balancers.len());
            for service in &load_balancers {
                ensure!(
                    service::ingress(service).len() == 1,
                    "{} has no address",
                    service.name_any()
                );
                ensure!(
                    Granted::read(service).is_some(),
                    "{} has an address that no record says",
                    service.name_any()
                );
            }
            Ok(load_balancers)
        })
        .await?;

        let mut holders = BTreeMap::new();
        for service in &services {
            for ip in service::ingress(service) {
                let other = holders.insert(ip, service.name_any());
                ensure!(other.is_none(), "{ip} is on {} and {other:?}", service.name_any());
            }
        }

        let wait_for_usage = async |expected: &str| {
            wait_until("the group shows how full it is", WAIT_TIMEOUT, async || {
                let path = "jsonpath={.status.allocatedIPv4} {.status.availableIPv4}";
                let usage = lab
                    .kubectl(["get", "sg", "default", "-n", "purelb", "-o", path])
                    .await?;
                ensure!(usage == expected, "{usage}");
                Ok(())
            })
            .await
        };
        wait_for_usage("17 13").await?;

        // No address leaked: the rest of the pool can be allocated.
        for n in 0..13 {
            create_service(lab, &format!("rest-{n}"), &[], json!({})).await?;
        }
        wait_for_usage("30 0").await
    })
}
