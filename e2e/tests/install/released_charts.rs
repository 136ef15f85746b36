//! The manual's upgrade command leads from the last release's chart to the defaults of this one, and keeps the user's
//! values.

mod rendered;

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::{CHART_DIR, MISSING_HISTORY, NAMESPACE};
use e2e::{Lab, LabOptions};

const UPGRADING_PAGE: &str = include_str!("../../../docs/upgrading.md");
const RELEASE_SCRIPT: &str = include_str!("../../released/build");
/// The defaults that a cluster still has if it was always upgraded with `--reuse-values`.
const OLD_DEFAULTS: &str = include_str!("../../../charts/golden/reused/ec97831.yaml");
/// A changed default, a removed one, and an added value.
const USER_VALUES: &str =
    "--set logLevel=debug,allocator.securityContext.runAsUser=null,lbnodeagent.nodeSelector.rack=a";

#[test]
fn helm_3_upgrade_brings_new_defaults() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let helm = async |command: &str| lab.helm3(command.split_whitespace()).await;
        check_upgrades(&lab, helm).await
    })
}

#[test]
fn helm_4_upgrade_brings_new_defaults() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let helm = async |command: &str| lab.helm(command.split_whitespace()).await;
        check_upgrades(&lab, helm).await
    })
}

/// Upgrades from the last release in several ways, and compares each result with a new installation.
async fn check_upgrades(lab: &Lab, helm: impl AsyncFn(&str) -> Result<String>) -> Result<()> {
    let upgrade = UPGRADING_PAGE.lines().find_map(|line| line.strip_prefix("    $ helm "));
    let upgrade = upgrade.context("the page has no command")?;
    let upgrade = upgrade.replace("charts/purelb", CHART_DIR);

    // Hooks need a kubelet, so the test applies the definitions.
    lab.kubectl_script(&format!(
        "kubectl apply --server-side --force-conflicts -f {CHART_DIR}/crds/
         kubectl wait --for=condition=Established --timeout=60s -f {CHART_DIR}/crds/
         kubectl create namespace {NAMESPACE}"
    ))
    .await?;
    let options = format!("--namespace {NAMESPACE} --no-hooks");
    let install =
        async |chart: &str| helm(&format!("install purelb {chart} {options} --skip-crds {USER_VALUES}")).await;
    let uninstall = format!("uninstall purelb {options}");

    install(CHART_DIR).await?;
    let expected = read_pod_templates(lab).await?;
    ensure!(
        expected.contains("debug") && expected.contains(r#""rack":"a""#),
        "{expected}"
    );

    helm(&uninstall).await?;
    let released_chart = extract_released_chart(lab)?;
    install(&released_chart).await?;
    helm(&format!("{upgrade} --no-hooks")).await?;
    let actual = read_pod_templates(lab).await?;
    ensure!(actual == expected, "{actual}\ninstead of\n{expected}");

    // The old defaults leave the metrics open, so the notes warn if they are reused.
    helm(&uninstall).await?;
    std::fs::write(lab.host_path(&format!("{released_chart}/values.yaml")), OLD_DEFAULTS)?;
    install(&released_chart).await?;
    let old_templates = read_pod_templates(lab).await?;
    let notes = helm(&format!("upgrade purelb {CHART_DIR} {options} --reuse-values")).await?;
    ensure!(notes.contains("any Pod or host can read"), "{notes}");
    ensure!(notes.contains("follow the upgrade steps"), "{notes}");
    ensure!(read_pod_templates(lab).await? != expected, "nothing was reused");
    helm(&format!("{upgrade} --no-hooks")).await?;
    ensure!(read_pod_templates(lab).await? == expected, "old defaults stay");

    helm(&format!("rollback purelb 1 {options}")).await?;
    ensure!(read_pod_templates(lab).await? == old_templates, "new settings stay");
    helm(&format!("{upgrade} --no-hooks")).await?;
    ensure!(
        read_pod_templates(lab).await? == expected,
        "the rollback's settings stay"
    );

    // The user chooses an old default.
    helm(&format!(
        "{upgrade} --no-hooks --set-string lbnodeagent.replyRouting.markMask=0x107f"
    ))
    .await?;
    helm(&format!("{upgrade} --no-hooks")).await?;
    let actual = read_pod_templates(lab).await?;
    ensure!(actual.contains("0x107f"), "the user's mask is lost: {actual}");
    Ok(())
}

async fn read_pod_templates(lab: &Lab) -> Result<String> {
    let workloads = "daemonset/lbnodeagent deployment/allocator";
    let command = format!("get {workloads} -n {NAMESPACE} -o jsonpath={{.items[*].spec.template}}");
    lab.kubectl(command.split(' ')).await
}

/// Copies the last release's chart into the lab, and returns its path there.
fn extract_released_chart(lab: &Lab) -> Result<String> {
    let commit = RELEASE_SCRIPT.lines().find_map(|line| line.strip_prefix("last="));
    let commit = commit.context("no last release")?;
    let directory = format!("/run/lab/{commit}");
    std::fs::create_dir_all(lab.host_path(&directory))?;

    let script = r#"git archive "$0" charts/purelb | tar -x -C "$1""#;
    let status = Command::new("bash")
        .args(["-o", "pipefail", "-c", script, commit])
        .arg(lab.host_path(&directory))
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."))
        .status()?;
    ensure!(status.success(), "{commit}: {MISSING_HISTORY}");
    Ok(format!("{directory}/charts/purelb"))
}
