//! ServiceGroups, LBNodeAgents and LBNodes show whether they work.

use anyhow::{Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::{GroupManifest, Lab, ServiceManifest, join_manifests};

use crate::fixtures::{
    KubectlQuery, LONG_TIMEOUT, ServiceClient, annotate_service, apply_with_retries, exclude_node, get_field,
    local_group, merge_patch, options_with_nodes, shared_dns_services, wait_for_first_ingress,
};

/// Waits for the status and the reason of `Ready`, for the object's present generation.
async fn wait_for_ready(lab: &Lab, object: &str, expected: &str) -> Result<()> {
    let generation = get_field(lab, NAMESPACE, object, "{.metadata.generation}").await?;
    let path = "{.status.observedGeneration} \
        {.status.conditions[?(@.type=='Ready')]['observedGeneration','status','reason']}";
    let ready = KubectlQuery::field(lab, NAMESPACE, object, path);
    ready
        .wait_for_value(&format!("{generation} {generation} {expected}"), LONG_TIMEOUT)
        .await
}

async fn wait_until_all_ready(lab: &Lab) -> Result<String> {
    lab.kubectl_script("kubectl wait --for=condition=Ready sg,lbna --all -n purelb --timeout=1m")
        .await
}

#[test]
fn objects_show_mistakes() -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        lab.install().await?;
        lab.start_allocator().await?;
        apply_with_retries(&lab, &local_group(), LONG_TIMEOUT).await?;
        wait_for_ready(&lab, "sg/default", "Unknown Pending").await?;
        for node in ["m", "w11"] {
            lab.start_agent(node).await?;
        }
        wait_until_all_ready(&lab).await?;

        lab.apply(&GroupManifest::local("default", "192.168.1.0/28", "192.168.1.0/24"))
            .await?;
        wait_for_ready(&lab, "sg/default", "False NoSubnet").await?;
        let table = lab.kubectl(["get", "sg", "-n", NAMESPACE]).await?;
        ensure!(
            table.contains("no node has an interface in that subnet; the nodes have 10.31.0.0/16"),
            "{table}"
        );

        // The nodes need no address in the subnet of a group with an interface.
        merge_patch(&lab, "sg/default", r#"{"spec":{"local":{"interface":"eth0"}}}"#).await?;
        wait_for_ready(&lab, "sg/default", "True Accepted").await?;
        merge_patch(&lab, "sg/default", r#"{"spec":{"local":{"interface":null}}}"#).await?;
        lab.apply(&local_group()).await?;

        merge_patch(&lab, "lbna/default", r#"{"spec":{"local":{"localInterface":"eht0"}}}"#).await?;
        wait_for_ready(&lab, "lbna/default", "False NodeProblem").await?;
        merge_patch(&lab, "lbna/default", r#"{"spec":{"local":{"localInterface":"eth0"}}}"#).await?;
        wait_until_all_ready(&lab).await?;

        check_kept_addresses(&lab).await?;
        check_drained_node(&lab).await
    })
}

async fn check_kept_addresses(lab: &Lab) -> Result<()> {
    let fixed = ServiceManifest::new("fixed").addresses("10.31.200.20");
    lab.apply(&join_manifests(&[
        &fixed,
        &shared_dns_services(),
        &ServiceManifest::new("plain"),
    ]))
    .await?;
    let services = ServiceClient::new(lab, "default", LONG_TIMEOUT);
    for (name, cause) in [
        ("plain", "stays, because it belongs to ServiceGroup default"),
        ("fixed", "10.31.200.20 stays, because the Service requests it"),
        ("dns-tcp", "stays, because other Services share it"),
    ] {
        wait_for_first_ingress(lab, "default", name, LONG_TIMEOUT).await?;
        annotate_service(lab, name, "purelb.io/re-evaluate=true").await?;
        services.wait_for_event(name, cause).await?;

        // The other two are outside of their group.
        lab.apply(&GroupManifest::local("default", "10.31.202.0/28", "10.31.0.0/16"))
            .await?;
        wait_for_ready(lab, "sg/default", "True Accepted").await?;
    }

    lab.kubectl(["delete", "sg", "default", "-n", NAMESPACE]).await?;
    let findings = lab.run_plugin(["check"]).await?.stdout;
    ensure!(
        findings.contains("PLB447") && findings.contains("default/dns-tcp"),
        "{findings}"
    );
    Ok(())
}

async fn check_drained_node(lab: &Lab) -> Result<()> {
    let name = &lab.node("w11")?.name;
    exclude_node(lab, name).await?;

    let table = KubectlQuery::new(lab, &format!("get lbnode {name} -n {NAMESPACE}"));
    table.wait_for_texts(&["DRAINED\n", " true\n"], LONG_TIMEOUT).await?;
    let status = lab.run_plugin(["status"]).await?.stdout;
    ensure!(status.contains(&format!("drained: {name}")), "{status}");
    Ok(())
}
