//! The examples of `docs/gateways.md`, with the real Envoy Gateway controller and external-dns. The proxies are
//! stand-in Pods.

mod programs;

use anyhow::{Context, Result, ensure};
use e2e::{GroupManifest, Lab, LabOptions, Process, ServiceManifest, join_manifests, wait_until};
use serde_json::{Value, json};

use self::programs::{CONTROLLER_NAMESPACE, ExternalDns, start_envoy_gateway};
use crate::docs_examples::extract_yaml_blocks;
use crate::fixtures::{
    KubectlQuery, Prometheus, ServiceClient, VERY_LONG_TIMEOUT, apply_with_retries, wait_for_check_output,
    wait_for_http,
};

const GUIDE: &str = include_str!("../../docs/gateways.md");

/// The guide's example that contains `text`, with the lab's addresses.
fn example(text: &str) -> Result<String> {
    let block = extract_yaml_blocks(GUIDE).into_iter().find(|it| it.contains(text));
    let block = block.with_context(|| format!("the guide has no example with {text}"))?;
    Ok(block
        .replace("192.168.1.0/24", "10.31.0.0/16")
        .replace("192.168.1.", "10.31.200."))
}

/// A Gateway with one HTTP listener. `name` is written as `NAMESPACE/NAME`.
fn gateway(name: &str, mut spec: Value) -> Value {
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    if let Some(fields) = spec.as_object_mut() {
        let listener = json!({"name": "http", "port": 80, "protocol": "HTTP"});
        fields.insert("gatewayClassName".to_owned(), json!("eg"));
        fields.insert("listeners".to_owned(), json!([listener]));
    }
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1",
        "kind": "Gateway",
        "metadata": {"namespace": namespace, "name": name},
        "spec": spec,
    })
}

/// Waits until a Gateway's status shows exactly this address, and a client reaches that Gateway's proxy there.
async fn wait_for_gateway(lab: &Lab, name: &str, address: &str) -> Result<()> {
    let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
    let path = "jsonpath={.status.addresses[*].value}";
    let status = KubectlQuery::new(lab, &format!("get gateway {name} -n {namespace} -o {path}"));
    status.wait_for_value(address, VERY_LONG_TIMEOUT).await?;

    wait_for_http(lab, "client", address, VERY_LONG_TIMEOUT).await?;
    let pod = lab.http_get("client", &format!("http://{address}/")).await?.pod;
    ensure!(pod.contains(&format!("{name}-")), "{pod} responds");
    Ok(())
}

async fn create_gateway(lab: &Lab, name: &str, address: &str) -> Result<()> {
    lab.apply(&gateway(name, json!({}))).await?;
    wait_for_gateway(lab, name, address).await
}

/// Starts Bellwether with a `default` group, and a pool for each of the teams `shop` and `hr`. Returns the agents.
async fn start_with_teams(lab: &Lab) -> Result<Vec<Process>> {
    lab.install().await?;
    lab.start_allocator().await?;
    let mut agents = Vec::new();
    for node in lab.nodes() {
        agents.push(lab.start_agent(&node.name).await?);
    }

    let team_group = |team: &str, pool: &str, limit: u32| {
        GroupManifest::local(team, pool, "10.31.0.0/16")
            .field("namespaces", json!([team]))
            .field("enforceNamespaces", true)
            .field("maxAddressesPerNamespace", limit)
    };
    for team in ["shop", "hr"] {
        lab.kubectl(["create", "namespace", team]).await?;
    }
    let groups = join_manifests(&[
        &GroupManifest::local("default", "10.31.200.200-10.31.200.230", "10.31.0.0/16"),
        &team_group("shop", "10.31.201.1-10.31.201.9", 2),
        &team_group("hr", "10.31.202.1-10.31.202.9", 1),
        &example("kind: ServiceGroup")?,
    ]);
    apply_with_retries(lab, &groups, VERY_LONG_TIMEOUT).await?;
    Ok(agents)
}

async fn check_static_ip(lab: &Lab, dns: &ExternalDns) -> Result<()> {
    let public = example("kind: Gateway\n")?;
    lab.apply(&join_manifests(&[&public, &example("kind: HTTPRoute")?]))
        .await?;
    wait_for_gateway(lab, "public", "10.31.200.211").await?;
    dns.wait_for_record("www.example.com", "10.31.200.211").await?;

    lab.apply(&public.replace(".211", ".212")).await?;
    wait_for_gateway(lab, "public", "10.31.200.212").await?;
    dns.wait_for_record("www.example.com", "10.31.200.212").await?;

    let hostname = [("external-dns.kubernetes.io/hostname", "db.example.com")];
    let service = ServiceManifest::new("db").annotations(&hostname);
    lab.apply(&service.addresses("10.31.200.213")).await?;
    dns.wait_for_record("db.example.com", "10.31.200.213").await
}

/// A Gateway gets the address in its `spec.addresses`, and follows an edit.
async fn check_spec_addresses(lab: &Lab) -> Result<()> {
    for address in ["10.31.200.220", "10.31.200.221"] {
        lab.apply(&gateway("fixed", json!({"addresses": [{"value": address}]})))
            .await?;
        wait_for_gateway(lab, "fixed", address).await?;
    }
    Ok(())
}

async fn check_pool_by_label(lab: &Lab) -> Result<()> {
    let labeled = json!({"infrastructure": {"labels": {"exposure": "public"}}});
    lab.apply(&gateway("labeled", labeled)).await?;
    wait_for_gateway(lab, "labeled", "10.31.200.250").await
}

async fn check_pools_and_limits(lab: &Lab) -> Result<()> {
    create_gateway(lab, "shop/store", "10.31.201.1").await?;
    create_gateway(lab, "shop/admin", "10.31.201.2").await?;
    create_gateway(lab, "hr/portal", "10.31.202.1").await?;

    let hr = ServiceClient::new(lab, "hr", VERY_LONG_TIMEOUT);
    lab.apply(&gateway("hr/second", json!({}))).await?;
    hr.wait_for_condition("second", ("False", "NamespaceLimitReached", "\"hr\" has 1"))
        .await?;

    let other_pool = json!({"infrastructure": {"annotations": {"purelb.io/service-group": "shop"}}});
    lab.apply(&gateway("hr/second", other_pool)).await?;
    hr.wait_for_condition("second", ("False", "NamespaceDenied", "shop"))
        .await?;
    Ok(())
}

/// Deletes the Gateways of `shop`, and applies them again in the opposite order.
async fn check_recreated_gateways(lab: &Lab) -> Result<()> {
    lab.kubectl(["delete", "gateway", "--all", "-n", "shop"]).await?;
    let shop = ServiceClient::new(lab, "shop", VERY_LONG_TIMEOUT);
    for name in ["store", "admin"] {
        shop.wait_until_deleted(name).await?;
    }

    create_gateway(lab, "shop/admin", "10.31.201.2").await?;
    create_gateway(lab, "shop/store", "10.31.201.1").await
}

#[test]
#[ignore = "needs Envoy Gateway and external-dns: make gateways"]
fn teams_use_gateways_in_their_own_namespaces() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        start_envoy_gateway(&lab, &example("GatewayNamespace")?).await?;
        let agents = start_with_teams(&lab).await?;
        let dns = ExternalDns::start(&lab)?;

        check_static_ip(&lab, &dns).await?;
        check_pool_by_label(&lab).await?;
        check_pools_and_limits(&lab).await?;
        check_recreated_gateways(&lab).await?;
        let report = lab.run_plugin(["check"]).await?.stdout;
        ensure!(report.contains("PLB416") && !report.contains("PLB456"), "{report}");

        let prometheus = Prometheus::start(&lab).await?;
        for agent in &agents {
            agent.kill().await?;
        }
        for labels in ["namespace='shop',service='store'", "namespace='hr',service='portal'"] {
            prometheus.wait_for_alert(&format!("ServiceDown,{labels}")).await?;
        }
        Ok(())
    })
}

#[test]
#[ignore = "needs Envoy Gateway and external-dns: make gateways"]
fn plugin_names_the_mode_if_services_are_in_the_controllers_namespace() -> Result<()> {
    Lab::run(LabOptions::fresh_api_server(), async |lab| {
        start_envoy_gateway(&lab, "{}").await?;
        start_with_teams(&lab).await?;

        // The team's Gateway gets an address from `default`, not from its own pool.
        create_gateway(&lab, "shop/store", "10.31.200.200").await?;
        wait_for_check_output(&lab, &["PLB456", "GatewayNamespace"], VERY_LONG_TIMEOUT).await?;
        wait_until("explain names the mode", VERY_LONG_TIMEOUT, async || {
            let output = lab.run_plugin(["explain", "10.31.200.200"]).await?.stdout;
            let parts = [CONTROLLER_NAMESPACE, "GatewayNamespace"];
            ensure!(parts.iter().all(|part| output.contains(part)), "{output}");
            Ok(())
        })
        .await?;

        check_pool_by_label(&lab).await?;
        check_spec_addresses(&lab).await
    })
}
