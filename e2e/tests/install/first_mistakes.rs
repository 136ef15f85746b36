//! README's command with a tainted node and with a wrong image, its repetition, and the manual's removal.

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::CHART_DIR;
use e2e::{Lab, LabOptions, wait_until};

use super::cluster::with_kubelets;
use crate::fixtures::{KubectlQuery, VERY_LONG_TIMEOUT};

const README: &str = include_str!("../../../README.md");
const INSTALL_PAGE: &str = include_str!("../../../docs/install.md");

const RIGHT_REGISTRY: &str = "localhost/bellwether";
const WRONG_REGISTRY: &str = "localhost/misspelt";

/// Returns the arguments of README's Helm command, followed by `extra`.
fn helm_arguments(registry: &str, extra: &[&str]) -> Result<Vec<String>> {
    let command = README.lines().find_map(|line| line.strip_prefix("    helm "));
    let command = command.context("README has no Helm command")?;
    let command = command
        .replace("REGISTRY", registry)
        .replace("charts/purelb", CHART_DIR);
    let arguments = command.split(' ').chain(extra.iter().copied());
    Ok(arguments.map(str::to_owned).collect())
}

async fn install(lab: &Lab, registry: &str, extra: &[&str]) -> Result<String> {
    lab.helm(helm_arguments(registry, extra)?).await
}

async fn wait_for_pull_failure(lab: &Lab, component: &str) -> Result<()> {
    let pods = KubectlQuery::new(lab, &format!("get pods -n purelb -l component={component}"));
    pods.wait_for_text("ImagePull", VERY_LONG_TIMEOUT).await?;

    let findings = lab.run_plugin(["check"]).await?.stdout;
    ensure!(findings.contains(WRONG_REGISTRY), "{findings}");
    Ok(())
}

#[test]
fn failed_install_shows_cause_and_can_be_repeated() -> Result<()> {
    let options = LabOptions {
        nodes: 1,
        dedicated_api_server: true,
        ..with_kubelets()
    };
    Lab::run(options, async |lab| {
        let notes = install(&lab, WRONG_REGISTRY, &["--timeout=1m"]).await?;
        let untaint = notes.lines().find(|line| line.contains("kubectl taint"));
        let untaint = untaint.with_context(|| format!("no advice about the taint: {notes}"))?;
        let pods = KubectlQuery::new(&lab, "get pods -n purelb -l component=allocator -o yaml");
        pods.wait_for_text("untolerated taint", VERY_LONG_TIMEOUT).await?;
        let findings = lab.run_plugin(["check"]).await?.stdout;
        ensure!(findings.contains("untolerated"), "{findings}");

        lab.kubectl_script(&untaint.replace("NODE", &lab.node("m")?.name))
            .await?;
        wait_for_pull_failure(&lab, "allocator").await?;
        let notes = install(&lab, RIGHT_REGISTRY, &["--wait"]).await?;
        ensure!(!notes.contains("kubectl taint"), "{notes}");
        lab.kubectl_script("kubectl wait --for=condition=Ready lbna/default -n purelb --timeout=2m")
            .await?;

        // Helm 3 doesn't update the CRDs that another version left behind, so the Job runs before the installation.
        lab.helm(["uninstall", "purelb", "-n", "purelb"]).await?;
        outdate_crd(&lab).await?;
        let result = lab.helm3(helm_arguments(WRONG_REGISTRY, &["--timeout=5s"])?).await;
        check_job_failed(&lab, result, "pre-install").await?;
        lab.helm3(helm_arguments(RIGHT_REGISTRY, &["--wait"])?).await?;

        // Helm 4 updates them itself, but only with the flag that the manual names.
        lab.helm(["uninstall", "purelb", "-n", "purelb"]).await?;
        outdate_crd(&lab).await?;
        check_error(install(&lab, RIGHT_REGISTRY, &[]).await, "conflict")?;
        install(&lab, RIGHT_REGISTRY, &["--wait", "--force-conflicts"]).await?;
        let crd = lab.kubectl(["get", "crd", "lbnodes.purelb.io", "-o", "yaml"]).await?;
        ensure!(crd.contains("additionalPrinterColumns"), "{crd}");

        outdate_crd(&lab).await?;
        let result = install(&lab, WRONG_REGISTRY, &["--timeout=5s"]).await;
        check_job_failed(&lab, result, "pre-upgrade").await?;
        check_removal(&lab).await
    })
}

async fn outdate_crd(lab: &Lab) -> Result<()> {
    let patch = r#"[{"op": "remove", "path": "/spec/versions/0/additionalPrinterColumns"}]"#;
    lab.kubectl(["patch", "crd", "lbnodes.purelb.io", "--type=json", "-p", patch])
        .await?;
    Ok(())
}

fn check_error(result: Result<String>, expected: &str) -> Result<()> {
    let error = format!("{:#}", result.err().context("Helm succeeded")?);
    ensure!(error.contains(expected), "{error}");
    Ok(())
}

/// Checks that Helm failed at `hook`, and that the Job's Pod remains to show the cause.
async fn check_job_failed(lab: &Lab, result: Result<String>, hook: &str) -> Result<()> {
    check_error(result, hook)?;
    wait_for_pull_failure(lab, "crds").await
}

/// Runs the commands of "Remove", and searches all cluster-wide objects and those of `default`.
async fn check_removal(lab: &Lab) -> Result<()> {
    let (_, section) = INSTALL_PAGE.split_once("\n## Remove\n").context("no section Remove")?;
    let lines = section.lines().take_while(|line| !line.starts_with("## "));
    for command in lines.filter_map(|line| line.strip_prefix("    ")) {
        match command.strip_prefix("helm ") {
            Some(arguments) => lab.helm(arguments.split(' ')).await?,
            None => lab.kubectl_script(command).await?,
        };
    }

    let list_all = "kubectl get -o name $(kubectl api-resources --verbs=delete -o name | grep -v events | paste -sd,)";
    wait_until("nothing is left", VERY_LONG_TIMEOUT, async || {
        let objects = lab.kubectl_script(list_all).await?;
        let left: Vec<&str> = objects.lines().filter(|name| name.contains("purelb")).collect();
        ensure!(objects.contains("namespace/default") && left.is_empty(), "{left:?}");
        Ok(())
    })
    .await
}
