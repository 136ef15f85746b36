//! Installation from a registry, without sources: one command, and kubelets that pull by digest.
//!
//! `images/test-release` builds and pushes the release. Its registry runs here on every node's loopback, where
//! containerd and Helm need no TLS.

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::NAMESPACE;
use e2e::{Lab, ROOT, wait_until};

use super::cluster::{manifest_path, wait_for_web_vip, with_kubelets};
use crate::fixtures::{VERY_LONG_TIMEOUT, wait_for_http};

#[test]
#[ignore = "images/test-release runs it, with a release that it has pushed to a registry"]
fn release_installs_from_registry() -> Result<()> {
    let required_env = |name| std::env::var(name).with_context(|| format!("{name}: images/test-release sets it"));
    // The configuration of docker-registry, the directory of the release, and the registry that the release names.
    let (config, release, registry) = (
        required_env("PURELB_REGISTRY_CONFIG")?,
        required_env("PURELB_RELEASE")?,
        required_env("PURELB_REGISTRY")?,
    );

    Lab::run(with_kubelets(), async |lab| {
        let hosts = lab.nodes().iter().map(|node| node.ns.as_str()).chain([ROOT]);
        for ns in hosts {
            let serve = "docker-registry serve \"$0\" >/dev/null 2>&1 </dev/null &";
            lab.exec(ns, ["sh", "-c", serve, &config]).await?;
        }

        let chart = format!("oci://{registry}/charts/purelb");
        let install = [
            "install",
            "purelb",
            &chart,
            "--namespace",
            NAMESPACE,
            "--create-namespace",
        ];
        wait_until("Helm pulls the chart", VERY_LONG_TIMEOUT, async || {
            lab.helm(["show", "chart", &chart, "--plain-http"]).await
        })
        .await?;
        lab.helm(install.into_iter().chain(["--plain-http", "--wait", "--timeout", "3m"]))
            .await?;
        check_pulled_by_digest(&lab, &release, &registry)
            .await
            .context("by Helm")?;

        lab.kubectl(["apply", "-f", &manifest_path("web.yaml")]).await?;
        let local = wait_for_web_vip(&lab, "local").await?;
        wait_for_http(&lab, "client", &local, VERY_LONG_TIMEOUT).await?;

        lab.helm(["uninstall", "purelb", "--namespace", NAMESPACE, "--wait"])
            .await?;
        lab.kubectl(["apply", "-f", &format!("{release}/install.yaml")]).await?;
        for workload in ["deployment/allocator", "daemonset/lbnodeagent"] {
            lab.kubectl(["rollout", "status", "-n", NAMESPACE, workload, "--timeout=3m"])
                .await?;
        }
        check_pulled_by_digest(&lab, &release, &registry)
            .await
            .context("by kubectl")?;
        wait_for_http(&lab, "client", &local, VERY_LONG_TIMEOUT).await?;
        lab.check_processes()
    })
}

/// Every container runs an image that the release's notes list, by its digest. Helm waits for most of the agents, not
/// for all.
async fn check_pulled_by_digest(lab: &Lab, release: &str, registry: &str) -> Result<()> {
    let notes = std::fs::read_to_string(format!("{release}/NOTES.md"))?;
    let path = "jsonpath={range .items[*].status.containerStatuses[*]}{.imageID}{\"\\n\"}{end}";
    wait_until(
        "every Pod runs an image of the release",
        VERY_LONG_TIMEOUT,
        async || {
            let image_ids = lab.kubectl(["get", "pods", "-n", NAMESPACE, "-o", path]).await?;
            ensure!(
                image_ids.lines().count() == 5,
                "two allocators and three agents: {image_ids}"
            );
            for image in image_ids.lines() {
                let (name, digest) = image
                    .rsplit_once('@')
                    .with_context(|| format!("a digest in {image:?}"))?;
                ensure!(name.starts_with(registry), "{image} is not from {registry}");
                ensure!(notes.contains(&format!("`{digest}`")), "{image} is not the release's");
            }
            Ok(())
        },
    )
    .await
}
