//! `status --all-contexts`: each cluster of a kubeconfig on one line.

use anyhow::Result;
use serde::Serialize;

use crate::cluster::Cluster;
use crate::render::{Colour, Ink, Report, Table, count, or_dash};
use crate::verb::status::{Status, status};
use crate::view::View;

/// Letters of a problem that are shown where the table is not wide.
const SHOWN: usize = 100;

/// The clusters.
#[derive(Debug, Serialize)]
pub struct Clusters {
    clusters: Vec<Row>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    context: String,
    /// Whether its API server could be asked.
    looked_at: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<Status>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<String>,
}

/// Sums clusters up, each with the context that leads to it.
pub fn clusters(read: &[(String, Result<Cluster>)]) -> Clusters {
    let row = |(context, read): &(String, Result<Cluster>)| {
        let (status, problem) = match read {
            Ok(cluster) if cluster.has_kinds => (Some(status(&View::of(cluster))), None),
            Ok(_) => (None, Some("nothing is installed".to_owned())),
            Err(error) => (None, Some(format!("{error:#}"))),
        };
        Row {
            context: context.clone(),
            looked_at: read.is_ok(),
            status,
            problem,
        }
    };
    Clusters {
        clusters: read.iter().map(row).collect(),
    }
}

impl Clusters {
    /// Whether all is well with all of them; `None` where one could not be looked at. One in which nothing is installed is well.
    pub fn are_well(&self) -> Option<bool> {
        let is_well = |row: &Row| row.status.as_ref().is_none_or(Status::is_well);
        let all = self.clusters.iter().all(|row| row.looked_at);
        all.then(|| self.clusters.iter().all(is_well))
    }
}

/// The worst problem, shortened to fit.
fn state(status: &Status, ink: Ink) -> (String, Option<Colour>) {
    let (found, colour) = match (status.errors, status.warnings) {
        (0, 0) => return ("all is well".to_owned(), Some(Colour::Green)),
        (0, warnings) => (count(warnings, "warning"), Colour::Yellow),
        (errors, _) => (count(errors, "error"), Colour::Red),
    };
    let worst = status.first.as_deref().unwrap_or_default();
    let shown = if ink.is_wide || worst.chars().count() <= SHOWN {
        worst.to_owned()
    } else {
        worst.chars().take(SHOWN - 1).chain(['…']).collect()
    };
    (format!("{found}, first {shown}"), Some(colour))
}

impl Report for Clusters {
    const KIND: &'static str = "Clusters";

    fn text(&self, ink: Ink) -> String {
        let mut table = Table::new(&["CONTEXT", "VERSION", "AGENTS", "ANNOUNCED", "WAIT", "STATE"]);
        for row in &self.clusters {
            let context = row.context.clone();
            if let Some(status) = &row.status {
                let (state, colour) = state(status, ink);
                let cells = [
                    context,
                    or_dash(Some(status.versions.join(" "))),
                    format!("{}/{}", status.agents.speaking, status.agents.expected),
                    format!("{}/{}", status.addresses.announced, status.addresses.in_use),
                    status.addresses.waiting.to_string(),
                    state,
                ];
                table.painted(cells, colour);
            } else {
                let dash = || or_dash(None::<String>);
                let (state, colour) = if row.looked_at {
                    (row.problem.clone().unwrap_or_default(), Colour::Grey)
                } else {
                    let why = row.problem.as_deref().unwrap_or_default();
                    (format!("not reachable: {why}"), Colour::Red)
                };
                table.painted([context, dash(), dash(), dash(), dash(), state], Some(colour));
            }
        }
        table.text(ink)
    }

    fn names(&self) -> Vec<String> {
        self.clusters.iter().map(|row| row.context.clone()).collect()
    }
}
