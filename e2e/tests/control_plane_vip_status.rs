//! `lbnodeagent api-address` beside the agents and the allocator.

use std::time::Duration;

use anyhow::{Result, ensure};
use crds::annotations;
use e2e::{Lab, LabOptions, Process, assert_stays, wait_until, workspace_binary};
use serde_json::{Value, json};

use crate::fixtures::{
    KubectlQuery, ServiceClient, WAIT_TIMEOUT, dedicated_one_node, dual_stack_group, wait_for_announced_reason,
    wait_for_ready_agent,
};

/// The first addresses of the group.
const API_ADDRESSES: [&str; 2] = ["10.31.200.1", "fd00:10:31::c8:1"];

const REFUSAL: (&str, &str, &str) = ("False", "AddressReserved", "is the control-plane VIP");

fn start_api_address(lab: &Lab, node: &str) -> Result<Process> {
    let program = workspace_binary("lbnodeagent")?;
    let argv = [&*program.to_string_lossy(), "api-address", &API_ADDRESSES.join(",")].map(ToOwned::to_owned);
    lab.start_process(node, &format!("api-address-{node}"), argv, &[])
}

/// Checks that only `node` has the addresses.
async fn check_holder(lab: &Lab, node: &str) -> Result<()> {
    for address in API_ADDRESSES {
        lab.check_holders(address, None, &[node]).await?;
    }
    Ok(())
}

/// Waits until `kubectl purelb status` shows these entries.
async fn wait_for_status(lab: &Lab, expected: Value) -> Result<()> {
    wait_until(&format!("status shows {expected}"), WAIT_TIMEOUT, async || {
        let status: Value = serde_json::from_str(&lab.run_plugin(["status", "-o", "json"]).await?.stdout)?;
        ensure!(
            status.get("apiAddresses").unwrap_or(&Value::Null) == &expected,
            "{status}"
        );
        Ok(())
    })
    .await
}

async fn wait_for_reported_holder(lab: &Lab, node: &str) -> Result<()> {
    let name = &lab.node(node)?.name;
    let entries = API_ADDRESSES.map(|address| json!({"address": address, "holders": [name]}));
    wait_for_status(lab, json!(entries)).await
}

#[test]
fn services_and_agents_leave_api_address_alone() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.apply(&dual_stack_group()).await?;
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        let dual_stack = json!({"ipFamilyPolicy": "RequireDualStack"});
        let role = "node-role.kubernetes.io/control-plane=";
        lab.kubectl(["label", "node", &lab.node("w11")?.name, role]).await?;

        // A Service has the addresses first, and no agent announces them yet.
        let allocator = lab.start_allocator().await?;
        services.create("early", &[], dual_stack).await?;
        services.wait_for_ingress("early", &API_ADDRESSES).await?;
        let first = start_api_address(&lab, "w11")?;
        wait_until("w11 holds them", WAIT_TIMEOUT, || check_holder(&lab, "w11")).await?;

        // The holder's agent refuses them, and the allocator revokes them.
        allocator.stop().await?;
        let agent = lab.start_agent("w11").await?;
        services.wait_for_event("early", "it is the control-plane VIP").await?;
        lab.start_allocator().await?;
        let replacements = ["10.31.200.2", "fd00:10:31::c8:2"];
        services.wait_for_ingress("early", &replacements).await?;
        wait_for_reported_holder(&lab, "w11").await?;
        lab.start_agent("m").await?;

        // The addresses move to a node without an agent. The wait is longer than other addresses stay reserved.
        let pinned = [(annotations::ADDRESSES, API_ADDRESSES[0])];
        services.create("pinned", &pinned, json!({})).await?;
        start_api_address(&lab, "w12")?;
        first.stop().await?;
        wait_until("w12 holds them", WAIT_TIMEOUT, || check_holder(&lab, "w12")).await?;
        wait_for_status(&lab, Value::Null).await?;
        assert_stays("w12 holds them", Duration::from_secs(12), || check_holder(&lab, "w12")).await?;
        services.wait_for_condition("pinned", REFUSAL).await?;

        // An agent starts and stops beside the holder.
        agent.stop().await?;
        let agent = lab.start_agent("w12").await?;
        wait_for_reported_holder(&lab, "w12").await?;
        agent.stop().await?;
        check_holder(&lab, "w12").await?;

        let events = lab.kubectl(["get", "events", "-o", "wide"]).await?;
        let mut from_agents = events.lines().filter(|event| event.contains("purelb-lbnodeagent"));
        ensure!(!from_agents.any(|event| event.contains("AddressConflict")), "{events}");
        Ok(())
    })
}

/// The agent of w12 is the only one, so no LBNode reports the addresses.
#[test]
fn api_address_on_node_without_agent_is_not_announced() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        start_api_address(&lab, "w11")?;
        wait_until("w11 holds them", WAIT_TIMEOUT, || check_holder(&lab, "w11")).await?;
        lab.start_allocator().await?;
        let agent = lab.start_agent("w12").await?;
        wait_for_ready_agent(&lab, "w12").await?;
        lab.apply(&dual_stack_group()).await?;

        // A Service that requests an address reports the conflict. Another one gets the highest address.
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        let pinned = [(annotations::ADDRESSES, API_ADDRESSES[0])];
        services.create("pinned", &pinned, json!({})).await?;
        services.create("six", &[], json!({"ipFamilies": ["IPv6"]})).await?;
        services.wait_for_event("pinned", "has it already").await?;
        services.wait_for_ingress("six", &["fd00:10:31::c8:1e"]).await?;
        check_holder(&lab, "w11").await?;

        // The conflict is forgotten while no agent runs. The next agent finds the node again.
        agent.stop().await?;
        wait_for_announced_reason(&lab, "pinned", "NoAgent").await?;
        lab.start_agent("w12").await?;
        services.wait_for_event("pinned", "no agent runs there").await?;
        check_holder(&lab, "w11").await
    })
}

#[test]
fn crd_without_field_still_gets_report() -> Result<()> {
    Lab::run(dedicated_one_node(), async |lab| {
        lab.install().await?;
        let path = "/spec/versions/0/schema/openAPIV3Schema/properties/status/properties/apiAddress";
        let removal = json!([{"op": "remove", "path": path}]).to_string();
        lab.kubectl(["patch", "crd", "lbnodes.purelb.io", "--type=json", "-p", &removal])
            .await?;

        start_api_address(&lab, "m")?;
        wait_until("m holds them", WAIT_TIMEOUT, || check_holder(&lab, "m")).await?;
        lab.start_product().await?;

        let listed = KubectlQuery::lbnode(&lab, "m", "{.status.addresses}")?;
        listed.wait_for_text(API_ADDRESSES[0], WAIT_TIMEOUT).await?;
        wait_for_status(&lab, Value::Null).await
    })
}
