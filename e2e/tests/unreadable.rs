//! Stored values that the programs' types cannot hold.

use anyhow::{Result, ensure};
use e2e::{Lab, failover_fixture, wait_until};
use serde_json::json;

use crate::fixtures::{LONG_TIMEOUT, merge_patch, options_with_nodes};

/// A time that the API server stores and the programs cannot represent.
const UNREPRESENTABLE_TIME: &str = "9999-12-31T23:59:59Z";

const VALID_OBJECTS: &str = "
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: default, namespace: purelb}
spec: {local: {v4pool: {pool: 10.31.200.1-10.31.200.9, subnet: 10.31.0.0/16}}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: typo, namespace: default}
addressType: IPv4
ports: [{port: 70000}]
endpoints: [{addresses: [192.0.2.9]}]
";

/// Objects that only definitions without maxima accept.
const OUT_OF_RANGE_OBJECTS: &str = "
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: big, namespace: purelb}
spec:
  remote: {v4pool: {pool: 198.18.7.0/24, subnet: 198.18.7.0/24}}
  routes: [{med: 4294967296}]
---
apiVersion: purelb.io/v2
kind: LBNodeAgent
metadata: {name: default, namespace: purelb}
spec:
  local: {dummyInterface: other0, addressConfig: {localInterface: {validLifetime: 4294967296}}}
";

async fn add_service(lab: &Lab, name: &str, group: &str) -> Result<()> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": name, "annotations": {"purelb.io/service-group": group}},
        "spec": {"type": "LoadBalancer", "selector": {"app": "web"}, "ports": [{"port": 80}]},
    });
    lab.apply(&service.to_string()).await.map(drop)
}

/// Stores [`OUT_OF_RANGE_OBJECTS`] under definitions without the maxima, and restores the definitions.
async fn store_out_of_range_objects(lab: &Lab) -> Result<()> {
    for (_, definition) in crds::manifest::definitions() {
        let text = json!(definition).to_string();
        lab.apply(&text.replace(r#""maximum":4294967295.0"#, r#""maximum":1e15"#))
            .await?;
    }
    wait_until("the numbers are stored", LONG_TIMEOUT, async || {
        lab.apply(OUT_OF_RANGE_OBJECTS).await
    })
    .await?;
    lab.install().await
}

/// Waits until the output of kubectl contains all of these texts.
async fn wait_for_output(lab: &Lab, command: &str, texts: &[&str]) -> Result<()> {
    wait_until(
        &format!("kubectl {command} shows {texts:?}"),
        LONG_TIMEOUT,
        async || {
            let output = lab.kubectl(command.split(' ')).await?;
            ensure!(texts.iter().all(|text| output.contains(text)), "{output}");
            Ok(())
        },
    )
    .await
}

#[test]
fn unreadable_fields_are_reported_and_stop_no_service() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        wait_until("the group is accepted", LONG_TIMEOUT, async || {
            lab.apply(VALID_OBJECTS).await
        })
        .await?;
        lab.apply(&failover_fixture::web_deployment("default", 1)).await?;
        add_service(&lab, "old", "default").await?;
        lab.wait_for_holders("10.31.200.1", Some("eth0"), &["m"], LONG_TIMEOUT)
            .await?;
        ensure!(
            lab.apply(OUT_OF_RANGE_OBJECTS).await.is_err(),
            "the definitions have maxima"
        );

        // Running programs keep the last readable LBNodeAgent, and use a new group without the field.
        store_out_of_range_objects(&lab).await?;
        wait_for_output(&lab, "get sg big -n purelb", &["spec.routes[0].med cannot be read"]).await?;
        wait_for_output(&lab, "get lbna default -n purelb", &["validLifetime cannot be read"]).await?;
        add_service(&lab, "routed", "big").await?;
        lab.wait_for_holders("198.18.7.0", Some("kube-lb0"), &["m"], LONG_TIMEOUT)
            .await?;

        let condition = json!({"type": "Odd", "status": "True", "reason": "Odd", "message": "",
            "lastTransitionTime": UNREPRESENTABLE_TIME});
        let json_patch = json!([{"op": "add", "path": "/status/conditions/-", "value": condition}]);
        let patch = ["patch", "service/old", "--subresource=status", "--type=json", "-p"];
        lab.kubectl(patch.into_iter().chain([json_patch.to_string().as_str()]))
            .await?;
        let events = "get events -A --field-selector reason=FieldUnreadable";
        wait_for_output(
            &lab,
            events,
            &["servicegroup/big", "lbnodeagent/default", "service/old"],
        )
        .await?;

        // Programs that start use all objects, without these fields.
        for process in product.agents.values().chain([&product.allocator]) {
            process.kill().await?;
        }
        lab.exec("m", "ip address del 10.31.200.1/16 dev eth0".split(' '))
            .await?;
        lab.start_agent("m").await?;

        // The lab itself reads the Node to start an agent.
        let node_patch = json!({"status": {"conditions": [condition]}}).to_string();
        lab.kubectl([
            "patch",
            "node",
            &lab.node("m")?.name,
            "--subresource=status",
            "-p",
            &node_patch,
        ])
        .await?;

        lab.start_allocator().await?;
        wait_for_output(&lab, events, &["node/"]).await?;
        add_service(&lab, "new", "default").await?;
        for ip in ["10.31.200.1", "10.31.200.2"] {
            let url = format!("http://{ip}/");
            wait_until(&format!("{ip} answers"), LONG_TIMEOUT, async || {
                lab.http_get("client", &url).await
            })
            .await?;
        }
        lab.wait_for_holders("198.18.7.0", Some("other0"), &["m"], LONG_TIMEOUT)
            .await?;

        let findings = lab.run_plugin(["check"]).await?.stdout;
        for text in ["PLB110", "ServiceGroup purelb/big", "LBNodeAgent purelb/default"] {
            ensure!(findings.contains(text), "{findings}");
        }

        // The maximum does not lock the object: other fields can be changed, and this one corrected.
        for spec in [json!({"order": 1}), json!({"routes": [{"med": 5}]})] {
            let patch = json!({"spec": spec}).to_string();
            merge_patch(&lab, "sg/big", &patch).await?;
        }
        wait_for_output(&lab, "get sg big -n purelb -o jsonpath=<{.status.problem}>", &["<>"]).await
    })
}
