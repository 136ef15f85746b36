//! The commands of the quick start, from the installation to a Service that responds. Prints the duration of each.

use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use e2e::Lab;
use e2e::product_launcher::{CHART_DIR, NAMESPACE};

use super::cluster::with_kubelets;
use crate::docs_examples::extract_manifests;
use crate::fixtures::{VERY_LONG_TIMEOUT, wait_for_first_ingress, wait_for_http};

const PAGE: &str = include_str!("../../../docs/quick-start.md");
const GROUP_FILE: &str = "/run/lab/group.yaml";

/// Texts of the page, and their counterparts in a lab, which has another subnet and no nginx.
const REPLACEMENTS: [(&str, &str); 5] = [
    ("192.168.1.", "10.31.200."),
    ("charts/purelb", CHART_DIR),
    ("group.yaml", GROUP_FILE),
    (
        "--image nginx",
        "--image localhost/bellwether/backend:lab -- /backend default/web node 8080",
    ),
    ("--port 80", "--port 80 --target-port 8080"),
];

#[test]
fn quick_start_leads_to_answering_service() -> Result<()> {
    let page = REPLACEMENTS
        .iter()
        .fold(PAGE.to_owned(), |page, (from, to)| page.replace(from, to));
    let group = extract_manifests(&page).pop().context("the page has no ServiceGroup")?;

    Lab::run(with_kubelets(), async |lab| {
        std::fs::write(lab.host_path(GROUP_FILE), &group)?;
        let started = Instant::now();
        for command in extract_cluster_commands(&page) {
            run_timed(&lab, command).await?;
        }

        let vip = wait_for_first_ingress(&lab, "default", "web", VERY_LONG_TIMEOUT).await?;
        ensure!(
            page.contains(&format!("curl http://{vip}/")),
            "the page expects another address than {vip}"
        );
        wait_for_http(&lab, "client", &vip, VERY_LONG_TIMEOUT).await?;
        println!("the Service answers {:.1?} after the first command", started.elapsed());

        run_timed(&lab, &format!("helm test purelb --namespace {NAMESPACE}")).await?;
        lab.check_processes()
    })
}

/// The indented commands of Helm and kubectl, except those with a placeholder for a node.
fn extract_cluster_commands(page: &str) -> Vec<&str> {
    page.lines()
        .filter_map(|line| line.strip_prefix("    "))
        .map(|line| line.trim_start_matches("$ "))
        .filter(|line| line.starts_with("helm ") || line.starts_with("kubectl "))
        .filter(|line| !line.contains(" NODE "))
        .collect()
}

async fn run_timed(lab: &Lab, command: &str) -> Result<()> {
    let started = Instant::now();
    match command.split_once(' ') {
        Some(("helm", arguments)) => lab.helm(arguments.split_whitespace()).await?,
        Some(("kubectl", arguments)) => lab.kubectl(arguments.split_whitespace()).await?,
        _ => bail!("{command} is neither Helm nor kubectl"),
    };
    println!("{:.1?}: {command}", started.elapsed());
    Ok(())
}
