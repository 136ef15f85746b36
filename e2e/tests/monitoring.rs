//! Documentation, dashboards and alerts use the metrics that the programs have.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::ALLOCATOR_NS;
use e2e::{Lab, ROOT, wait_until};

use crate::fixtures::{WAIT_TIMEOUT, options_with_nodes};

const METRICS_PAGE: &str = "docs/metrics.md";

const METRIC_CONSUMERS: [&str; 3] = [
    "charts/purelb/files/allocator-rules.yaml",
    "charts/purelb/files/lbnodeagent-rules.yaml",
    "charts/purelb/files/dashboard.json",
];

/// Files that register metrics.
const METRIC_SOURCES: [&str; 6] = [
    "allocator/src/ipam/rpc_metrics.rs",
    "allocator/src/metrics.rs",
    "lbnodeagent/dataplane/src/traffic/metrics.rs",
    "lbnodeagent/src/report/metrics.rs",
    "lbnodeagent/liveness/src/gossip/counters.rs",
    "daemon/src/http.rs",
];

#[test]
fn alerts_and_dashboard_use_documented_metrics() -> Result<()> {
    let documented = mentioned_metrics(&read_repo_file(METRICS_PAGE)?);
    for file in METRIC_CONSUMERS {
        let used = mentioned_metrics(&read_repo_file(file)?);
        ensure!(!used.is_empty(), "{file} uses no metric");
        let unknown: Vec<_> = used.difference(&documented).collect();
        ensure!(
            unknown.is_empty(),
            "{file} uses {unknown:?}, which {METRICS_PAGE} does not know"
        );
    }
    Ok(())
}

#[test]
fn served_and_documented_metrics_match() -> Result<()> {
    let options = options_with_nodes(2);
    let documented = mentioned_metrics(&read_repo_file(METRICS_PAGE)?);
    Lab::run(options, async |lab| {
        lab.install().await?;
        let _product = lab.start_product().await?;

        let agent = lab.node("w11")?.ipv4;
        let mut served = BTreeSet::new();
        for (ns, host) in [(ALLOCATOR_NS, Ipv4Addr::LOCALHOST), ("w11", agent)] {
            let text = wait_until("metrics are served", WAIT_TIMEOUT, async || lab.scrape(ns, host).await).await?;
            check_with_promtool(&lab, &text).await?;
            served.extend(served_metrics(&text));
        }

        ensure!(!served.is_empty(), "no metric is served");
        let missing: Vec<_> = served.difference(&documented).collect();
        ensure!(missing.is_empty(), "{METRICS_PAGE} does not name {missing:?}");

        // The other metrics are served only once they have a value. Their registration has the end of their name as a
        // literal.
        let sources: String = METRIC_SOURCES
            .iter()
            .map(|file| read_repo_file(file))
            .collect::<Result<_>>()?;
        for name in documented.difference(&served) {
            let name = name.strip_suffix("_total").unwrap_or(name);
            let mut suffixes = name
                .match_indices('_')
                .map(|(index, _)| format!("\"{}\"", &name[index + 1..]));
            ensure!(
                suffixes.any(|suffix| sources.contains(&suffix)),
                "{METRICS_PAGE} knows {name}, which nobody measures"
            );
        }
        Ok(())
    })
}

fn read_repo_file(file: &str) -> Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file);
    std::fs::read_to_string(&path).with_context(|| format!("reading {file}"))
}

/// The metric names in a response in the Prometheus text format.
fn served_metrics(text: &str) -> BTreeSet<String> {
    text.lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
        .map(|(name, _)| name.to_owned())
        .collect()
}

/// Fails unless `promtool check metrics` parses the text and has no complaint.
async fn check_with_promtool(lab: &Lab, text: &str) -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../charts/monitoring/promtool");
    let output = Command::new(script).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let output = String::from_utf8(output.stdout)?;
    let promtool = output.lines().last().context("no promtool")?;

    std::fs::write(lab.host_path("/run/lab/metrics"), text)?;
    let command = ["sh", "-c", "\"$0\" check metrics </run/lab/metrics", promtool];
    lab.exec(ROOT, command).await.map(drop)
}

fn mentioned_metrics(text: &str) -> BTreeSet<String> {
    text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
        .filter(|word| word.starts_with("purelb_"))
        .map(|word| {
            word.replace("_seconds_sum", "_seconds")
                .replace("_seconds_count", "_seconds")
        })
        .collect()
}
