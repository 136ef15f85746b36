//! Allocation rules and the conditions of Services, on a real API server.
#![allow(clippy::indexing_slicing, reason = "tests may panic")]

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::{annotations, service};
use e2e::{Lab, assert_stays, wait_until};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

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
metadata: {name: team, namespace: purelb}
spec:
  namespaces: [team]
  enforceNamespaces: true
  remote: {v4pool: {pool: 10.201.0.1-10.201.0.2, subnet: 10.201.0.0/24}}
---
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: many, namespace: purelb}
spec:
  remote:
    multiPool: true
    v4pools:
    - {pool: 10.202.0.1-10.202.0.9, subnet: 10.202.0.0/24}
    - {pool: 10.203.0.1-10.203.0.9, subnet: 10.203.0.0/24}
---
apiVersion: v1
kind: Namespace
metadata: {name: team}
";

fn service_api(lab: &Lab, namespace: &str) -> Api<Service> {
    Api::namespaced(lab.client(), namespace)
}

/// A Service of type `LoadBalancer` with one port. `extra` is merged into it.
fn service_object(name: &str, extra: &Value) -> Result<Service> {
    let mut object = json!({
        "metadata": {"name": name},
        "spec": {"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]},
    });
    for part in ["metadata", "spec"] {
        for (key, value) in extra[part].as_object().into_iter().flatten() {
            object[part][key] = value.clone();
        }
    }
    Ok(serde_json::from_value(object)?)
}

async fn create_service(lab: &Lab, namespace: &str, name: &str, extra: Value) -> Result<Service> {
    Ok(service_api(lab, namespace)
        .create(&PostParams::default(), &service_object(name, &extra)?)
        .await?)
}

async fn patch_service(lab: &Lab, name: &str, patch_service: Value) -> Result<()> {
    service_api(lab, "default")
        .patch(name, &PatchParams::default(), &Patch::Merge(patch_service))
        .await?;
    Ok(())
}

/// Waits until a Service has exactly these addresses.
async fn wait_for_ingress(lab: &Lab, namespace: &str, name: &str, expected: &[&str]) -> Result<Service> {
    wait_until(&format!("{name} has {expected:?}"), WAIT_TIMEOUT, async || {
        let stored = service_api(lab, namespace).get(name).await?;
        let addresses: Vec<String> = service::ingress(&stored).iter().map(ToString::to_string).collect();
        ensure!(addresses == expected, "{addresses:?}");
        Ok(stored)
    })
    .await
}

fn allocated_condition(service: &Service) -> Result<&Condition> {
    let mut conditions = service.status.iter().flat_map(|s| s.conditions.iter().flatten());
    conditions
        .find(|condition| condition.type_ == "purelb.io/Allocated")
        .context("no condition purelb.io/Allocated")
}

/// Waits until a Service's condition has this status and reason, and a message with `text`.
async fn wait_for_condition(lab: &Lab, namespace: &str, name: &str, expected: (&str, &str, &str)) -> Result<Service> {
    wait_until(&format!("{name} says {expected:?}"), WAIT_TIMEOUT, async || {
        let stored = service_api(lab, namespace).get(name).await?;
        let actual = allocated_condition(&stored)?;
        ensure!(
            actual.status == expected.0 && actual.reason == expected.1 && actual.message.contains(expected.2),
            "{actual:?}"
        );
        Ok(stored)
    })
    .await
}

async fn list_events(lab: &Lab, namespace: &str, name: &str) -> Result<String> {
    let selector = format!("involvedObject.name={name}");
    lab.kubectl(["get", "events", "-n", namespace, "--field-selector", &selector])
        .await
}

async fn wait_for_event(lab: &Lab, namespace: &str, name: &str, text: &str) -> Result<()> {
    wait_until(&format!("an event of {name} says {text:?}"), WAIT_TIMEOUT, async || {
        let output = list_events(lab, namespace, name).await?;
        ensure!(output.contains(text), "{output}");
        Ok(())
    })
    .await
}

fn in_group(name: &str) -> Value {
    json!({"metadata": {"annotations": {annotations::SERVICE_GROUP: name}}})
}

#[test]
fn namespace_bound_group_is_enforced() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, _| {
        create_service(lab, "team", "own", json!({})).await?;
        wait_for_ingress(lab, "team", "own", &["10.201.0.1"]).await?;

        create_service(lab, "team", "stray", in_group("default")).await?;
        let confined_message = "namespace denied: namespace \"team\" may only use [team], not ServiceGroup \"default\"";
        wait_for_condition(lab, "team", "stray", ("False", "NamespaceDenied", confined_message)).await?;
        wait_for_event(lab, "team", "stray", confined_message).await?;

        create_service(lab, "default", "guest", in_group("team")).await?;
        let closed_message =
            "namespace denied: ServiceGroup \"team\" serves a confined namespace and does not serve \"default\"";
        wait_for_condition(lab, "default", "guest", ("False", "NamespaceDenied", closed_message)).await?;

        let get_bound = [
            "get",
            "sg",
            "team",
            "-n",
            "purelb",
            "-o",
            "jsonpath={.status.boundNamespaces}",
        ];
        wait_until("the group says whom it serves", WAIT_TIMEOUT, async || {
            let bound = lab.kubectl(get_bound).await?;
            ensure!(bound == "[\"team\"]", "{bound}");
            Ok(())
        })
        .await
    })
}

#[test]
fn multi_pool_service_gets_each_range() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, _| {
        create_service(lab, "default", "wide", in_group("many")).await?;
        wait_for_ingress(lab, "default", "wide", &["10.202.0.1", "10.203.0.1"]).await?;
        wait_for_event(lab, "default", "wide", "Multi-pool: assigned 2 IPs from pool many").await?;

        let range = json!([{"op": "add", "path": "/spec/remote/v4pools/-", "value": {"pool": "10.204.0.1-10.204.0.9", "subnet": "10.204.0.0/24"}}]);
        lab.kubectl([
            "patch",
            "sg",
            "many",
            "-n",
            "purelb",
            "--type=json",
            "-p",
            &range.to_string(),
        ])
        .await?;
        wait_for_ingress(lab, "default", "wide", &["10.202.0.1", "10.203.0.1", "10.204.0.1"]).await?;
        wait_for_event(
            lab,
            "default",
            "wide",
            "Incremental multi-pool: added 1 IPs (total 3) from pool many",
        )
        .await
    })
}

#[test]
fn family_change_and_re_evaluate_reallocate() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, _| {
        create_service(
            lab,
            "default",
            "web",
            json!({"spec": {"ipFamilyPolicy": "RequireDualStack"}}),
        )
        .await?;
        wait_for_ingress(lab, "default", "web", &["10.31.200.1", "fd00:10:31::c8:1"]).await?;

        patch_service(
            lab,
            "web",
            json!({"spec": {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4"], "clusterIPs": null}}),
        )
        .await?;
        wait_for_ingress(lab, "default", "web", &["10.31.200.1"]).await?;
        wait_for_event(
            lab,
            "default",
            "web",
            "Released addresses no longer needed after IP family transition: [fd00:10:31::c8:1]",
        )
        .await?;

        patch_service(lab, "web", in_group("many")).await?;
        patch_service(
            lab,
            "web",
            json!({"metadata": {"annotations": {annotations::RE_EVALUATE: "true"}}}),
        )
        .await?;
        let moved = wait_for_ingress(lab, "default", "web", &["10.202.0.1", "10.203.0.1"]).await?;
        ensure!(
            service::annotation(&moved, annotations::RE_EVALUATE).is_none(),
            "{moved:?}"
        );
        ensure!(
            service::annotation(&moved, annotations::ALLOCATED_FROM) == Some("many"),
            "{moved:?}"
        );
        Ok(())
    })
}

#[test]
fn traffic_policy_local_is_preserved() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, _| {
        let local = json!({"spec": {"externalTrafficPolicy": "Local"}});
        create_service(lab, "default", "plain", local).await?;
        let routed = json!({
            "metadata": {"annotations": {annotations::SERVICE_GROUP: "many"}}, "spec": {"externalTrafficPolicy": "Local"},
        });

        create_service(lab, "default", "routed", routed).await?;
        wait_for_ingress(lab, "default", "routed", &["10.202.0.1", "10.203.0.1"]).await?;
        wait_for_condition(lab, "default", "plain", ("True", "Assigned", "")).await?;

        assert_stays("both policies stay Local", Duration::from_secs(2), async || {
            for name in ["plain", "routed"] {
                let service = service_api(lab, "default").get(name).await?;
                ensure!(!service::ingress(&service).is_empty(), "{name} has no address");
                let policy = service.spec.unwrap_or_default().external_traffic_policy;
                ensure!(policy.as_deref() == Some("Local"), "{name} is {policy:?}");
            }
            Ok(())
        })
        .await
    })
}

#[test]
fn pending_reason_is_reported_once() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, allocator| {
        for name in ["a", "b"] {
            create_service(lab, "team", name, json!({})).await?;
        }
        create_service(lab, "team", "late", json!({})).await?;

        let full = (
            "False",
            "PoolExhausted",
            "pool \"team\" exhausted: no available addresses for team/late",
        );
        let waiting = wait_for_condition(lab, "team", "late", full).await?;
        wait_for_condition(
            lab,
            "team",
            "late",
            ("False", "PoolExhausted", "in use, by team/a, team/b; add a range"),
        )
        .await?;
        wait_for_event(lab, "team", "late", full.2).await?;

        allocator.stop().await?;
        let _restarted = lab.start_allocator().await?;
        create_service(lab, "default", "other", json!({})).await?;
        wait_for_ingress(lab, "default", "other", &["10.31.200.1"]).await?;

        let current = service_api(lab, "team").get("late").await?;
        ensure!(
            current.metadata.resource_version == waiting.metadata.resource_version,
            "{current:?}"
        );
        let late_events = list_events(lab, "team", "late").await?;
        ensure!(late_events.matches("AllocationFailed").count() == 1, "{late_events}");

        service_api(lab, "team")
            .delete("a", &kube::api::DeleteParams::default())
            .await?;
        wait_for_ingress(lab, "team", "late", &["10.201.0.1"]).await?;
        wait_for_condition(lab, "team", "late", ("True", "Assigned", "from pool team")).await?;
        Ok(())
    })
}

#[test]
fn older_service_keeps_duplicate_address() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, allocator| {
        create_service(lab, "default", "older", json!({})).await?;
        wait_for_ingress(lab, "default", "older", &["10.31.200.1"]).await?;

        // Times of creation have whole seconds.
        tokio::time::sleep(Duration::from_millis(1100)).await;
        allocator.kill().await?;
        let claim = json!({
            "metadata": {"annotations": {annotations::ALLOCATED_BY: annotations::BRAND, annotations::ALLOCATED_FROM: "default"}},
            "status": {"loadBalancer": {"ingress": [{"ip": "10.31.200.1"}]}},
        });
        for name in ["another", "younger"] {
            create_service(lab, "default", name, json!({})).await?;
            service_api(lab, "default")
                .patch_status(name, &PatchParams::default(), &Patch::Merge(claim.clone()))
                .await?;
        }

        let _restarted = lab.start_allocator().await?;
        wait_for_ingress(lab, "default", "another", &["10.31.200.2"]).await?;
        wait_for_ingress(lab, "default", "younger", &["10.31.200.3"]).await?;
        wait_for_ingress(lab, "default", "older", &["10.31.200.1"]).await?;
        wait_for_event(
            lab,
            "default",
            "younger",
            "Another Service also has 10.31.200.1 and keeps it",
        )
        .await
    })
}

const DENY_STATUS_POLICY: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: refusing}
spec:
  matchConstraints:
    resourceRules: [{apiGroups: [''], apiVersions: [v1], operations: [UPDATE], resources: [services/status]}]
  validations: [{expression: 'object.metadata.name != \"refused\"', message: 'no status for this one'}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: refusing}
spec: {policyName: refusing, validationActions: [Deny]}
";

#[test]
fn denied_write_is_reported_and_retried() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, _| {
        lab.apply(DENY_STATUS_POLICY).await?;
        lab.apply("{apiVersion: v1, kind: Service, metadata: {name: refused}, spec: {ports: [{port: 80}]}}")
            .await?;

        let attempts = std::cell::Cell::new(0);
        wait_until("the policy is in force", WAIT_TIMEOUT, async || {
            attempts.set(attempts.get() + 1);
            let condition = json!({"type": "test", "status": "True", "reason": "Test", "message": attempts.get().to_string(),
                "lastTransitionTime": "2026-01-01T00:00:00Z"});
            let status = json!({"conditions": [condition]});
            let written = lab.patch_status("service", "default", "refused", status).await;
            ensure!(written.is_err(), "it was written");
            Ok(())
        })
        .await?;

        lab.kubectl(["delete", "service", "refused"]).await?;
        create_service(lab, "default", "refused", json!({})).await?;
        wait_for_event(lab, "default", "refused", "NotWritten").await?;
        wait_for_event(lab, "default", "refused", "no status for this one").await?;

        create_service(lab, "default", "let", json!({})).await?;
        wait_for_ingress(lab, "default", "let", &["10.31.200.2"]).await?;

        lab.kubectl(["delete", "validatingadmissionpolicybinding", "refusing"])
            .await?;
        let retry_timeout = Duration::from_secs(90);
        wait_until("it has its address", retry_timeout, async || {
            let ips = service::ingress(&service_api(lab, "default").get("refused").await?);
            ensure!(ips.len() == 1, "{ips:?}");
            Ok(())
        })
        .await
    })
}

#[test]
fn both_programs_serve_metrics_and_health() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, allocator| {
        create_service(
            lab,
            "default",
            "web",
            json!({"spec": {"ipFamilyPolicy": "RequireDualStack"}}),
        )
        .await?;
        create_service(lab, "default", "lost", in_group("nowhere")).await?;
        wait_for_ingress(lab, "default", "web", &["10.31.200.1", "fd00:10:31::c8:1"]).await?;

        // A Service that only prefers a second family is not pending, so it must not trigger an alert.
        let mut prefers_dual_stack = in_group("many");
        prefers_dual_stack["spec"] = json!({"ipFamilyPolicy": "PreferDualStack"});
        create_service(lab, "default", "half", prefers_dual_stack).await?;
        wait_for_condition(lab, "default", "half", ("True", "Incomplete", "no IPv6 range")).await?;
        wait_for_condition(
            lab,
            "default",
            "lost",
            ("False", "UnknownPool", "unknown pool \"nowhere\""),
        )
        .await?;

        let metrics_url = "http://127.0.0.1:7472";
        wait_until("the allocator tells all of it", WAIT_TIMEOUT, async || {
            let scraped = lab.curl("allocator", &format!("{metrics_url}/metrics")).await?;
            for line in [
                "purelb_address_pool_size{pool=\"default\"} 60.0",
                "purelb_address_pool_addresses_in_use{pool=\"default\"} 2.0",
                "purelb_address_pool_used{pool=\"default\",family=\"IPv6\"} 1.0",
                "purelb_address_pool_free{pool=\"default\",family=\"IPv6\"} 29.0",
                "purelb_address_pool_allocation_rejected_total{pool=\"<unknown>\",reason=\"unknown_pool\"} 1",
                "purelb_allocator_services_waiting 1",
                "purelb_k8s_client_config_loaded_bool 1",
            ] {
                ensure!(
                    scraped.lines().any(|scraped_line| scraped_line == line),
                    "{line} is not in\n{scraped}"
                );
            }
            Ok(())
        })
        .await?;

        let health_url = "http://127.0.0.1:7936";
        ensure!(lab.curl("allocator", &format!("{health_url}/readyz")).await? == "ready\n");
        ensure!(lab.curl("allocator", &format!("{health_url}/healthz")).await? == "ok\n");

        let _agent = lab.start_agent("m").await?;
        wait_until("the agent is ready", WAIT_TIMEOUT, async || {
            let state = lab.curl("m", &format!("{health_url}/readyz")).await?;
            ensure!(state == "ready\n", "{state}");
            Ok(())
        })
        .await?;
        let scraped = lab.curl("m", "http://10.31.188.1:7472/metrics").await?;
        ensure!(scraped.contains("purelb_k8s_client_config_loaded_bool 1"), "{scraped}");
        allocator.ensure_running()
    })
}

#[test]
fn overlapping_group_is_rejected() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, _| {
        create_service(lab, "default", "web", in_group("team2")).await?;
        wait_for_condition(
            lab,
            "default",
            "web",
            (
                "False",
                "UnknownPool",
                "unknown pool \"team2\": the ServiceGroups are default, many, team",
            ),
        )
        .await?;

        // Times of creation have whole seconds: the younger one is refused.
        tokio::time::sleep(Duration::from_millis(1100)).await;
        let group = |range: &str| {
            let pool = format!("{{pool: {range}, subnet: 10.201.0.0/24}}");
            format!(
                "{{apiVersion: purelb.io/v2, kind: ServiceGroup, metadata: {{name: team2, namespace: purelb}}, spec: {{remote: {{v4pool: {pool}}}}}}}"
            )
        };
        lab.apply(&group("10.201.0.2-10.201.0.9")).await?;
        let fault = "Pool overlaps with already defined pool \"team\"";
        wait_for_event(lab, "purelb", "team2", fault).await?;
        wait_for_condition(lab, "default", "web", ("False", "NoUsablePool", fault)).await?;

        lab.apply(&group("10.201.0.3-10.201.0.9")).await?;
        wait_for_ingress(lab, "default", "web", &["10.201.0.3"]).await?;
        wait_for_event(lab, "purelb", "team2", "ServiceGroup parsed successfully").await?;

        let columns = ["get", "sg", "team2", "-n", "purelb", "-o", "wide"];
        wait_until("the group shows how full it is", WAIT_TIMEOUT, async || {
            let output = lab.kubectl(columns).await?;
            let words: Vec<&str> = output.lines().nth(1).unwrap_or_default().split_whitespace().collect();
            let expected = [
                "team2",
                "Remote",
                "Cluster",
                "1",
                "0",
                "[\"10.201.0.3-10.201.0.9\"]",
                "6",
            ];
            ensure!(words.starts_with(&expected), "{output}");
            Ok(())
        })
        .await
    })
}

#[test]
fn load_balancer_ip_works_with_warnings() -> Result<()> {
    Lab::with_allocator(GROUPS, async |lab, _| {
        let request = json!({
            "metadata": {"annotations": {annotations::SERVICE_GROUP: "many"}}, "spec": {"loadBalancerIP": "10.31.200.20"},
        });
        create_service(lab, "default", "old", request).await?;
        wait_for_ingress(lab, "default", "old", &["10.31.200.20"]).await?;
        wait_for_event(
            lab,
            "default",
            "old",
            "Service.Spec.LoadBalancerIP is deprecated, please use the",
        )
        .await?;
        wait_for_event(lab, "default", "old", "service-group will be ignored").await?;

        for (name, ip, expected) in [
            (
                "nobodys",
                "10.99.0.1",
                (
                    "AddressNotInPool",
                    "\"10.99.0.1\" does not belong to any group: request one of ",
                ),
            ),
            (
                "no-ip",
                "10.99.0",
                ("InvalidAddresses", "invalid spec.loadBalancerIP \"10.99.0\""),
            ),
        ] {
            create_service(lab, "default", name, json!({"spec": {"loadBalancerIP": ip}})).await?;
            wait_for_condition(lab, "default", name, ("False", expected.0, expected.1)).await?;
        }

        // A request that cannot be met removes no address.
        patch_service(lab, "old", json!({"spec": {"loadBalancerIP": "10.99.0.1"}})).await?;
        wait_for_condition(lab, "default", "old", ("False", "AddressNotInPool", "\"10.99.0.1\"")).await?;
        wait_for_ingress(lab, "default", "old", &["10.31.200.20"]).await?;
        Ok(())
    })
}
