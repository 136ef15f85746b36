//! The chart grants the permissions of PureLB's agents only while such agents exist.

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::{CHART_DIR, NAMESPACE};
use e2e::{Lab, LabOptions};

use crate::fixtures::{WAIT_TIMEOUT, apply_with_retries};

/// The variables that identify an agent.
const PURELB_0_15: &str = "[{name: PURELB_LEASE_DURATION, value: 10s}]";
const PURELB_0_14: &str = "[{name: ML_GROUP, value: key}]";
const BELLWETHER_WITH_LEFTOVER: &str = "[{name: ML_GROUP, value: key}, {name: PURELB_LEASE_DURATION, value: 10s}]";

fn daemon_set(variables: &str) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: lbnodeagent, namespace: {NAMESPACE}}}, \
         spec: {{selector: {{matchLabels: {{app: agent}}}}, template: {{metadata: {{labels: {{app: agent}}}}, \
         spec: {{containers: [{{name: lbnodeagent, image: agent, env: {variables}}}]}}}}}}}}"
    )
}

/// The finalizer keeps the deleted Pod, as a dead node would.
fn pod(variables: &str) -> String {
    format!(
        "{{apiVersion: v1, kind: Pod, metadata: {{name: old, namespace: {NAMESPACE}, finalizers: [example.com/keep]}}, \
         spec: {{containers: [{{name: lbnodeagent, image: agent, env: {variables}}}, {{name: other, image: other}}]}}}}"
    )
}

/// Renders an upgrade against the cluster, and checks whether it supports PureLB's agents.
async fn check_upgrade(lab: &Lab, supports_purelb: bool) -> Result<()> {
    let template = ["template", "purelb", CHART_DIR, "--namespace", NAMESPACE];
    let options = ["--is-upgrade", "--dry-run=server", "--no-hooks"];
    let rendered = lab.helm(template.into_iter().chain(options)).await?;

    for text in ["name: purelb:old-agents", "dummyInterface: \"kube-lb0\""] {
        ensure!(
            rendered.contains(text) == supports_purelb,
            "{text} should be rendered: {supports_purelb}"
        );
    }
    Ok(())
}

#[test]
fn only_purelb_agents_get_extra_permissions() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.kubectl(["create", "namespace", NAMESPACE]).await?;
        lab.kubectl(["apply", "--server-side", "-f", &format!("{CHART_DIR}/crds")])
            .await?;
        lab.kubectl(["wait", "--for=condition=Established", "crd", "--all"])
            .await?;
        check_upgrade(&lab, false).await.context("an empty cluster")?;

        for (variables, is_purelb) in [
            (PURELB_0_14, false),
            (PURELB_0_15, true),
            (BELLWETHER_WITH_LEFTOVER, false),
        ] {
            lab.apply(&daemon_set(variables)).await?;
            check_upgrade(&lab, is_purelb).await.context(variables)?;
        }

        apply_with_retries(&lab, &pod(PURELB_0_15), WAIT_TIMEOUT).await?;
        check_upgrade(&lab, true).await.context("an unfinished rollout")?;

        lab.kubectl(["delete", "pod", "old", "-n", NAMESPACE, "--wait=false"])
            .await?;
        check_upgrade(&lab, false).await.context("a deleted Pod")
    })
}
