//! Compares the findings of `kubectl purelb check` with what the clients saw.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde::Deserialize;

use super::alarm::{Alarm, Fault};
use super::cluster::Cluster;
use super::events::Step;
use super::report::Report;
use super::services::{Side, TestService};
use super::traffic::Path;

/// How long the reports may lag behind the clients, who have already watched for ten seconds.
const MAX_REPORT_LAG: Duration = Duration::from_secs(20);
/// How long a healthy cluster may take to settle. Some warnings cover the last minute.
const MAX_SETTLE_TIME: Duration = Duration::from_secs(90);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
struct CheckOutput {
    findings: Vec<Finding>,
}

#[derive(Debug, Deserialize)]
struct Finding {
    severity: String,
    code: String,
    object: String,
    message: String,
}

impl Finding {
    fn is_about(&self, service: TestService, side: Side) -> bool {
        self.object == format!("Service default/{}", service.name(side))
    }

    fn can_explain(&self, service: TestService) -> bool {
        self.is_about(service, Side::Ours)
            || self.object == format!("ServiceGroup {}", service.pool.group_name())
            || self.object.starts_with("Node")
    }
}

/// Repeats `check` until it agrees with the clients, or until its only disagreements are known.
pub(super) async fn compare(
    cluster: &Cluster<'_>,
    (step, is_healthy): (Step, bool),
    unserved: &[Path],
    report: &Report,
) -> Result<Vec<Alarm>> {
    if unserved.is_empty() && !is_healthy {
        return Ok(Vec::new());
    }

    let is_justified = |finding: &Finding| {
        let mut empty = cluster
            .services
            .iter()
            .filter(|service| !cluster.has_live_pod(**service));
        unserved.iter().any(|path| finding.can_explain(path.service))
            || empty.any(|service| finding.is_about(*service, Side::Ours))
    };
    let started = Instant::now();
    loop {
        let findings = read_problems(cluster).await?;
        let alarm = |fault, path, detail| Alarm {
            setups: cluster.setups.clone(),
            step,
            fault,
            path,
            detail,
        };

        let silent = unserved
            .iter()
            .filter(|path| !findings.iter().any(|it| it.can_explain(path.service)));
        let codes: Vec<_> = findings.iter().map(|it| format!("{} {}", it.code, it.object)).collect();
        let mut alarms: Vec<_> = silent
            .map(|path| alarm(Fault::SilentCheck, Some(*path), format!("check reports {codes:?}")))
            .collect();

        let needless = findings.iter().filter(|it| is_healthy && !is_justified(it));
        alarms.extend(needless.map(|it| {
            alarm(
                Fault::NeedlessWarning,
                None,
                format!("{} {}: {}", it.code, it.object, it.message),
            )
        }));

        let may_change = |alarm: &Alarm| {
            let limit = if alarm.fault == Fault::SilentCheck {
                MAX_REPORT_LAG
            } else {
                MAX_SETTLE_TIME
            };
            !report.knows(alarm) && started.elapsed() < limit
        };
        if !alarms.iter().any(may_change) {
            return Ok(alarms);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The errors and warnings, except those about twins. The exit code is ignored, because problems set it.
async fn read_problems(cluster: &Cluster<'_>) -> Result<Vec<Finding>> {
    let output = cluster.lab.run_plugin(["check", "-o", "json"]).await?;
    let CheckOutput { mut findings } = serde_json::from_str(&output.stdout).context(output.stderr)?;
    findings.retain(|it| {
        it.severity != "note" && !cluster.services.iter().any(|service| it.is_about(*service, Side::Twin))
    });
    Ok(findings)
}
