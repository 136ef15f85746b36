//! `status --all-contexts`: prints one line for each cluster in the kubeconfig.

use anyhow::Result;
use serde::Serialize;
use serde_with::skip_serializing_none;

use crate::cluster::snapshot::ClusterSnapshot;
use crate::commands::status::{StatusReport, summarize_cluster};
use crate::output::render::{DASH, Report, TextColor, TextStyle, TextTable, describe_error, or_dash, text_if};
use crate::view::ClusterView;

/// Longer problem descriptions are truncated, except with `-o wide`.
const MAX_PROBLEM_CHARS: usize = 100;

#[derive(Debug, Serialize)]
pub struct ClustersReport {
    clusters: Vec<ClusterRow>,
}

#[skip_serializing_none]
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct ClusterRow {
    context: String,
    /// Whether the cluster could be read.
    #[serde(rename = "lookedAt")]
    was_read: bool,
    status: Option<StatusReport>,
    problem: Option<String>,
}

/// Summarizes clusters, each under the name of its context.
pub fn summarize_clusters(snapshots: &[(String, Result<ClusterSnapshot>)]) -> ClustersReport {
    let clusters = snapshots.iter().map(cluster_row).collect();
    ClustersReport { clusters }
}

fn cluster_row((context, snapshot): &(String, Result<ClusterSnapshot>)) -> ClusterRow {
    let (status, problem) = match snapshot {
        Ok(cluster) if cluster.has_crds => (Some(summarize_cluster(&ClusterView::new(cluster))), None),
        Ok(_) => (None, Some("nothing is installed".to_owned())),
        Err(error) => (None, Some(describe_error(error))),
    };
    ClusterRow {
        context: context.clone(),
        was_read: snapshot.is_ok(),
        status,
        problem,
    }
}

impl ClustersReport {
    /// Whether all clusters are healthy; `None` if one could not be read. A cluster without an installation counts as
    /// healthy.
    pub fn all_healthy(&self) -> Option<bool> {
        let mut statuses = self.clusters.iter().filter_map(|row| row.status.as_ref());
        let all_read = self.clusters.iter().all(|row| row.was_read);
        all_read.then(|| statuses.all(StatusReport::is_healthy))
    }
}

/// Returns the text and colour of the STATE column, which includes the worst problem, truncated to fit.
fn state_cell(status: &StatusReport, style: TextStyle) -> (String, TextColor) {
    let worst = status.worst_finding.as_deref().unwrap_or_default();
    let shortened = if style.is_wide || worst.chars().count() <= MAX_PROBLEM_CHARS {
        worst.to_owned()
    } else {
        worst.chars().take(MAX_PROBLEM_CHARS - 1).chain(['…']).collect()
    };
    status.summary(&format!(", first {shortened}"))
}

impl Report for ClustersReport {
    const KIND: &'static str = "Clusters";

    fn to_text(&self, style: TextStyle) -> String {
        let mut table = TextTable::new("CONTEXT, VERSION, AGENTS, ANNOUNCED, PENDING, STATE");
        for row in &self.clusters {
            if let Some(status) = &row.status {
                let (state, color) = state_cell(status, style);
                let cells = [
                    row.context.clone(),
                    or_dash(Some(status.versions.join(" "))),
                    format!("{}/{}", status.agents.reporting, status.agents.expected),
                    format!("{}/{}", status.addresses.announced, status.addresses.in_use),
                    status.addresses.pending().to_string(),
                    state,
                ];
                table.add_colored_row(cells, Some(color));
            } else {
                let problem = row.problem.as_deref().unwrap_or_default();
                let state = text_if(!row.was_read, "not reachable: ") + problem;
                let color = if row.was_read { TextColor::Gray } else { TextColor::Red };
                table.add_colored_row([&row.context, DASH, DASH, DASH, DASH, &state], Some(color));
            }
        }

        table.to_text(style)
    }

    fn object_names(&self) -> Vec<String> {
        self.clusters.iter().map(|row| row.context.clone()).collect()
    }
}
