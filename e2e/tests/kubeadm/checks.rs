//! The state that the cluster must reach after every step.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::kubeadm_fixture::{KubeadmFixture, Machine};
use e2e::{assert_stays, wait_until};
use serde_json::{Value, json};

use super::START_TIMEOUT;

/// etcd, the API server, the controller manager, the scheduler and `lbnodeagent api-address`.
const PODS_PER_NODE: usize = 5;
/// How long the holder must remain the only one.
const HOLD_TIME: Duration = Duration::from_secs(2);

/// Waits until the cluster consists of these nodes, all are ready with their own addresses, and one is the holder.
pub(super) async fn wait_for_cluster(fixture: &KubeadmFixture<'_>, members: &[&Machine<'_>]) -> Result<()> {
    wait_until(
        "the control plane is ready on the nodes' own addresses",
        START_TIMEOUT,
        async || {
            check_endpoints(fixture, members).await?;
            check_etcd_members(fixture, members).await?;
            for machine in members {
                check_pods(fixture, machine).await?;
                check_node(fixture, machine).await?;
            }
            Ok(())
        },
    )
    .await?;

    let holder = fixture.api_address.wait_for_holder().await?;
    let is_member = members.iter().any(|machine| machine.node.ns == holder);
    ensure!(is_member, "{holder} has the address and is not in the cluster");
    assert_stays(&format!("{holder} is the only holder"), HOLD_TIME, async || {
        for address in fixture.stack.api_addresses() {
            let holders = fixture.lab.nodes_with_address(&address.to_string(), None).await?;
            ensure!(holders == [holder.as_str()], "{address} is on {holders:?}");
        }
        Ok(())
    })
    .await
}

/// The containers that the kubelets have reported.
pub(super) async fn list_container_ids(fixture: &KubeadmFixture<'_>) -> Result<BTreeSet<String>> {
    let path = "--output=jsonpath={.items[*].status.containerStatuses[*].containerID}";
    let ids = fixture.lab.kubectl(["get", "pods", "--all-namespaces", path]).await?;
    Ok(ids.split_whitespace().map(str::to_owned).collect())
}

async fn check_node(fixture: &KubeadmFixture<'_>, machine: &Machine<'_>) -> Result<()> {
    let name = &machine.node.name;
    let status = &get_json(fixture, &format!("/api/v1/nodes/{name}")).await?["status"];
    ensure!(is_ready(status), "Node {name} is not ready");

    let addresses: Vec<_> = items(&status["addresses"])
        .filter(|address| address["type"] != "Hostname")
        .map(|address| &address["address"])
        .collect();
    let expected = fixture.stack.node_addresses(machine.node);
    ensure!(json!(addresses) == json!(expected), "Node {name} has {addresses:?}");
    Ok(())
}

async fn check_pods(fixture: &KubeadmFixture<'_>, machine: &Machine<'_>) -> Result<()> {
    let node = machine.node;
    let list = get_json(
        fixture,
        &format!("/api/v1/pods?fieldSelector=spec.nodeName={}", node.name),
    )
    .await?;
    let count = items(&list["items"]).count();
    ensure!(count == PODS_PER_NODE, "{} has {count} Pods", node.ns);

    for pod in items(&list["items"]) {
        let (name, status) = (pod["metadata"]["name"].to_string(), &pod["status"]);
        ensure!(is_ready(status), "Pod {name} is not ready");

        let addresses: Vec<_> = items(&status["podIPs"]).map(|address| &address["ip"]).collect();
        let expected = fixture.stack.node_addresses(node);
        ensure!(json!(addresses) == json!(expected), "Pod {name} has {addresses:?}");

        // kubeadm writes the address that it detects into arguments, probes and annotations.
        for address in fixture.stack.api_addresses() {
            let names_address = pod.to_string().contains(&address.to_string());
            ensure!(
                name.contains("api-address") || !names_address,
                "Pod {name} names {address}: {pod}"
            );
        }
    }
    Ok(())
}

/// The endpoints of the Service `kubernetes` are the addresses that the API servers advertise.
async fn check_endpoints(fixture: &KubeadmFixture<'_>, members: &[&Machine<'_>]) -> Result<()> {
    let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices/kubernetes";
    let slice = get_json(fixture, path).await?;
    let addresses = collect_strings(&slice["endpoints"], "addresses");

    let expected = members
        .iter()
        .map(|machine| fixture.stack.node_addresses(machine.node)[0].to_string());
    ensure!(
        addresses == expected.collect(),
        "the API servers advertise {addresses:?}"
    );
    Ok(())
}

async fn check_etcd_members(fixture: &KubeadmFixture<'_>, members: &[&Machine<'_>]) -> Result<()> {
    let url_of = |machine: &Machine<'_>, port| {
        let address = fixture.stack.node_addresses(machine.node)[0];
        format!("https://{}", SocketAddr::new(address, port))
    };
    let script = format!(
        "cd /etc/kubernetes/pki/etcd && curl --silent --show-error --fail --max-time 5 --data '{{}}' --cacert ca.crt \
         --cert healthcheck-client.crt --key healthcheck-client.key '{}/v3/cluster/member/list'",
        url_of(members[0], 2379)
    );
    let list: Value = serde_json::from_str(&members[0].exec(["sh", "-c", &script]).await?)?;

    for (field, port) in [("clientURLs", 2379), ("peerURLs", 2380)] {
        let urls = collect_strings(&list["members"], field);
        let expected = members.iter().map(|machine| url_of(machine, port));
        ensure!(urls == expected.collect(), "etcd has the {field} {urls:?}");
    }
    Ok(())
}

async fn get_json(fixture: &KubeadmFixture<'_>, path: &str) -> Result<Value> {
    let arguments = ["get", "--request-timeout=10s", "--raw", path];
    Ok(serde_json::from_str(&fixture.lab.kubectl(arguments).await?)?)
}

fn is_ready(status: &Value) -> bool {
    items(&status["conditions"]).any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// The strings in the list `field` of all these objects.
fn collect_strings(objects: &Value, field: &str) -> BTreeSet<String> {
    items(objects)
        .flat_map(|object| items(&object[field]))
        .filter_map(Value::as_str)
        .map(str::to_owned)
        .collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
