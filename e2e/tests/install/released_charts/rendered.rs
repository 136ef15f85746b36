//! The output of `helm template` installs no hooks, and applies over the last release's.

use anyhow::{Result, ensure};
use e2e::product_launcher::{CHART_DIR, NAMESPACE};
use e2e::{Lab, LabOptions};

use super::extract_released_chart;

const RENDERED_FILE: &str = "/run/lab/rendered.yaml";

/// The tests change the CRDs, which a shared API server would pass on to the next lab.
fn lab_options() -> LabOptions {
    LabOptions {
        dedicated_api_server: true,
        ..LabOptions::one_node()
    }
}

#[test]
fn client_side_upgrade_installs_no_hooks() -> Result<()> {
    Lab::run(lab_options(), async |lab| check_upgrade(&lab, "apply").await)
}

#[test]
fn server_side_upgrade_installs_no_hooks() -> Result<()> {
    Lab::run(lab_options(), async |lab| {
        check_upgrade(&lab, "apply --server-side").await
    })
}

async fn check_upgrade(lab: &Lab, apply: &str) -> Result<()> {
    let released_chart = extract_released_chart(lab)?;
    lab.kubectl_script(&format!(
        "kubectl {apply} -f {released_chart}/crds/
         kubectl wait --for=condition=Established --timeout=60s -f {released_chart}/crds/
         kubectl create namespace {NAMESPACE}"
    ))
    .await?;

    // The upgrade changes the image, which a Job's immutable template would refuse.
    apply_rendered(lab, apply, &released_chart, "first").await?;
    let applied = apply_rendered(lab, apply, CHART_DIR, "second").await?;

    ensure!(applied.contains("daemonset.apps/lbnodeagent"), "{applied}");
    for name in ["purelb-test", "purelb-crds", "purelb:crds"] {
        ensure!(!applied.contains(name), "{applied}");
    }

    let report = lab.run_plugin(["check"]).await?.stdout;
    for leftover in ["PLB119 Service purelb-test", "PLB119 ClusterRoleBinding purelb:crds"] {
        ensure!(report.contains(leftover), "{report}");
    }
    Ok(())
}

/// Renders a chart with this image tag, applies it, and returns kubectl's list of objects.
async fn apply_rendered(lab: &Lab, apply: &str, chart: &str, tag: &str) -> Result<String> {
    let template = format!("template purelb {chart} -n {NAMESPACE} --include-crds --set image.tag={tag}");
    let rendered = lab.helm(template.split(' ')).await?;
    std::fs::write(lab.host_path(RENDERED_FILE), rendered)?;

    let command = format!("{apply} -f {RENDERED_FILE}");
    lab.kubectl(command.split(' ')).await
}
