//! `logs`: merges the logs of all programs by time, optionally only the lines about one Service or address.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, bail};
use decisions::Uptime;
use futures::{AsyncBufReadExt, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, LogParams};
use kube::{Client, ResourceExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::cluster::snapshot::{component_label, parse_service_key, pod_node};
use crate::cluster::state_fetcher::pod_containers;
use crate::output::render::{describe_causes, join_first, print_stdout, sanitize};
use crate::output::search::contains_term;
use crate::view::ClusterView;

/// How long a line is held back, in case another container's log still has an older line.
const REORDER_DELAY: Duration = Duration::from_millis(500);
/// The number of lines to read from the end of each container's log.
const TAIL_LINES: i64 = 5_000;

#[derive(Clone, Debug, Default)]
pub(crate) struct LogOptions {
    /// Only lines that contain one of these terms are shown. If the list is empty, all lines are shown.
    pub(crate) terms: Vec<String>,
    pub(crate) follow: bool,
    pub(crate) since: Option<Duration>,
}

/// Returns the terms to search the logs for. For a Service, these are its name and its addresses.
///
/// # Errors
/// If there is no such Service.
pub(crate) fn search_terms(view: &ClusterView<'_>, target: &str, namespace: &str) -> Result<Vec<String>> {
    if let Ok(ip) = target.parse::<IpAddr>() {
        return Ok(vec![ip.to_string()]);
    }
    let key = parse_service_key(target, namespace);

    let ips = view.ledger.addresses_of(&key).iter().map(ToString::to_string);
    let terms: Vec<String> = std::iter::once(key.to_string()).chain(ips).collect();
    // A Service with an explicit namespace doesn't have to exist, because the logs can still mention a deleted Service.
    if terms.len() == 1 && view.cluster.find_service(&key).is_none() && !target.contains('/') {
        bail!("there is no Service {key}. For a deleted Service, add the namespace: NAMESPACE/{target}");
    }
    Ok(terms)
}

/// Sorts the lines of several programs by time.
#[derive(Debug, Default)]
pub(crate) struct LogMerger {
    pending: BTreeMap<(Timestamp, u64), (Uptime, String)>,
    sequence: u64,
    last_time_by_source: BTreeMap<String, Timestamp>,
}

impl LogMerger {
    /// Adds a line that begins with the kubelet's timestamp.
    pub(crate) fn push_line(&mut self, now: Uptime, source: &str, line: &str) {
        let (time, text) = line.split_once(' ').unwrap_or((line, ""));
        let last = self.last_time_by_source.entry(source.to_owned()).or_default();
        // A line without a timestamp takes the time of the previous line.
        let (time, text) = time.parse().map_or((*last, line), |time: Timestamp| (time, text));
        *last = time;
        self.sequence += 1;
        self.pending
            .insert((time, self.sequence), (now, format!("{source}  {text}")));
    }

    /// Removes and returns the lines that have waited long enough, and all older ones, in chronological order.
    pub(crate) fn pop_ready(&mut self, now: Uptime) -> Vec<String> {
        let Some((&(time, sequence), _)) = self
            .pending
            .iter()
            .rfind(|(_, (received, _))| *received + REORDER_DELAY <= now)
        else {
            return Vec::new();
        };
        let later = self.pending.split_off(&(time, sequence + 1));
        let ready = std::mem::replace(&mut self.pending, later);
        ready.into_values().map(|(_, line)| line).collect()
    }

    pub(crate) fn drain_all(&mut self) -> Vec<String> {
        let remaining = std::mem::take(&mut self.pending);
        remaining.into_values().map(|(_, line)| line).collect()
    }

    /// Returns the time at which the next line will have waited long enough.
    fn next_deadline(&self) -> Option<Uptime> {
        let oldest = self.pending.values().map(|(received, _)| *received).min()?;
        Some(oldest + REORDER_DELAY)
    }
}

/// Returns the label for a container's lines, which is the node name for an agent and the Pod name otherwise.
fn source_name(pod: &Pod, container: &str) -> String {
    match (component_label(pod), pod_node(pod)) {
        (Some("lbnodeagent"), Some(node)) => node.to_owned(),
        (Some("lbnodeagent" | "allocator"), _) => pod.name_any(),
        _ => format!("{}/{container}", pod.name_any()),
    }
}

/// Prints the Pods' logs. Returns an error message for each log that could not be read.
///
/// # Errors
/// If no log can be read, or printing fails.
pub(crate) async fn print_logs(client: &Client, pods: &[Pod], options: &LogOptions) -> Result<Vec<String>> {
    let (sender, mut lines) = mpsc::channel(1024);
    let mut stream_count = 0;
    for (pod, container) in pod_containers(pods) {
        let api: Api<Pod> = Api::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
        let source = source_name(pod, &container.name);
        let params = LogParams {
            container: Some(container.name.clone()),
            follow: options.follow,
            since_seconds: options.since.and_then(|since| i64::try_from(since.as_secs()).ok()),
            tail_lines: Some(TAIL_LINES),
            timestamps: true,
            ..LogParams::default()
        };

        stream_count += 1;
        tokio::spawn(forward_log(api, pod.name_any(), params, source, sender.clone()));
    }
    drop(sender);

    let started = Instant::now();
    let mut merger = LogMerger::default();
    let mut failures = Vec::new();
    let is_wanted = |line: &str| options.terms.is_empty() || options.terms.iter().any(|term| contains_term(line, term));

    loop {
        let deadline = merger.next_deadline().filter(|_| options.follow);
        tokio::select! {
            line = lines.recv() => match line {
                Some((source, Ok(line))) if is_wanted(&line) => merger.push_line(Uptime::ZERO + started.elapsed(), &source, &line),
                Some((_, Ok(_))) => {}
                Some((source, Err(reason))) => failures.push(format!("the log of {source}: {reason}")),
                None => break,
            },
            () = sleep_until(started + deadline.unwrap_or_default().since_start()), if deadline.is_some() => {
                print_lines(&merger.pop_ready(Uptime::ZERO + started.elapsed()))?;
            }
            _ = tokio::signal::ctrl_c() => break,
        }
    }
    print_lines(&merger.drain_all())?;

    if stream_count == 0 {
        bail!("no load balancer Pods found");
    }
    if failures.len() == stream_count {
        bail!("{}", join_first(failures, 2, "; "));
    }
    Ok(failures)
}

fn print_lines(lines: &[String]) -> Result<()> {
    print_stdout(&lines.iter().map(|line| sanitize(line) + "\n").collect::<String>())
}

/// Sends each line of a container's log, or the reason why it cannot be read.
async fn forward_log(
    api: Api<Pod>,
    pod: String,
    params: LogParams,
    source: String,
    sender: mpsc::Sender<(String, Result<String, String>)>,
) {
    let mut lines = match api.log_stream(&pod, &params).await {
        Ok(stream) => stream.lines(),
        Err(error) => {
            let _ = sender.send((source, Err(describe_causes(&error)))).await;
            return;
        }
    };

    while let Some(Ok(line)) = lines.next().await {
        if sender.send((source.clone(), Ok(line))).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_lines_are_sorted_by_time() {
        let mut merger = LogMerger::default();
        merger.push_line(Uptime::from_millis(0), "a", "2026-01-01T00:00:02Z second");
        merger.push_line(Uptime::from_millis(10), "b", "2026-01-01T00:00:01Z first");
        merger.push_line(Uptime::from_millis(10), "b", "  of two lines");
        merger.push_line(Uptime::from_millis(400), "a", "2026-01-01T00:00:03Z third");

        assert_eq!(merger.pop_ready(Uptime::from_millis(499)), [""; 0]);
        assert_eq!(
            merger.pop_ready(Uptime::from_millis(500)),
            ["b  first", "b    of two lines", "a  second"]
        );
        assert_eq!(merger.next_deadline(), Some(Uptime::from_millis(900)));
        assert_eq!(merger.drain_all(), ["a  third"]);
    }
}
