//! `report`: writes objects, program state and logs into one archive for troubleshooting, without Secrets.
//!
//! The objects are those that the plugin reads anyway. Unrelated annotations are removed, and so are environment
//! variables and arguments that are not known to be safe. Only the logs of the programs and of the chart's routing
//! daemons are included.

use std::io::Write;
use std::path::Path;
#[cfg(unix)]
use std::{fs::Permissions, os::unix::fs::PermissionsExt as _};

use anyhow::{Context, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, LogParams};
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::Value;

use super::{check, events, history, nodes, pools, status, version, vips};
use crate::cluster::snapshot::ClusterSnapshot;
use crate::cluster::state_fetcher::pod_containers;
use crate::output::render::{OutputFormat, Report, TextStyle, describe_causes, render_as, sanitize, to_yaml};
use crate::platform::private_file_options;
use crate::view::ClusterView;

/// The size and line limits for each log. The most recent lines are read.
const MAX_LOG_BYTES: i64 = 8 * 1024 * 1024;
const MAX_LOG_LINES: i64 = 20_000;
const REDACTED: &str = "(left out)";
/// Prefixes of variables that contain no secrets.
const SAFE_ENV_PREFIXES: [&str; 2] = ["PURELB_", "DEFAULT_ANNOUNCER"];
/// The allocator and agent flags whose values aren't secret.
const SAFE_FLAGS: [&str; 20] = [
    "--agents",
    "--bypass-dead-nodes",
    "--create-lbnodeagent",
    "--default-announcer",
    "--health-address",
    "--health-port",
    "--host",
    "--kube-proxy-health-port",
    "--kubeconfig",
    "--log-format",
    "--log-level",
    "--mark-pods-of-dead-nodes",
    "--metrics-address",
    "--metrics-auth",
    "--namespace",
    "--node-name",
    "--port",
    "--reset-after-seconds",
    "--routing-daemon",
    "--send-flows-on",
];
const LOGGED_CONTAINERS: [&str; 4] = ["allocator", "lbnodeagent", "bird", "frr"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BundleFile {
    pub path: String,
    pub text: String,
}

impl BundleFile {
    fn new(path: impl Into<String>, text: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            text: text.into(),
        }
    }
}

/// Files of a report, except for the logs.
///
/// # Errors
/// If an object cannot be serialized as YAML.
pub fn collect_files(view: &ClusterView<'_>, namespace: &str) -> Result<Vec<BundleFile>> {
    let cluster = view.cluster;
    let mut files = vec![
        report_file("status", &status::summarize_cluster(view))?,
        report_file("check", &check::check_cluster(view))?,
        report_file("vips", &vips::list_vips(view, &vips::VipFilter::default()))?,
        report_file("pools", &pools::list_pools(view, &pools::PoolsArgs::default()))?,
        report_file("nodes", &nodes::list_nodes(view, None, None)?)?,
        report_file("events", &events::list_events(view, None, namespace, None))?,
        report_file("history", &history::list_history(view, None, namespace, None))?,
        report_file("version", &version::collect_versions(view))?,
    ];

    files.extend(object_files(cluster)?);
    for (node, state) in &cluster.program_states.agents {
        files.push(BundleFile::new(format!("state/agent-{node}.yaml"), to_yaml(state)?));
    }
    for (pod, allocator) in &cluster.program_states.allocators {
        files.push(BundleFile::new(format!("state/{pod}.yaml"), to_yaml(allocator)?));
    }
    Ok(files)
}

/// A command's report as a wide table.
fn report_file(name: &str, report: &impl Report) -> Result<BundleFile> {
    let text = render_as(report, OutputFormat::Wide, TextStyle::default())?;
    Ok(BundleFile::new(format!("{name}.txt"), text))
}

fn object_files(cluster: &ClusterSnapshot) -> Result<Vec<BundleFile>> {
    Ok(vec![
        object_list_file("services", &cluster.services)?,
        object_list_file("servicegroups", &cluster.groups)?,
        object_list_file("lbnodeagents", &cluster.agent_configs)?,
        object_list_file("lbnodes", &cluster.lbnodes)?,
        object_list_file("nodes", &cluster.nodes)?,
        object_list_file("pods", &cluster.pods)?,
        object_list_file("deployments", cluster.allocator_deployment.as_slice())?,
        object_list_file("daemonsets", cluster.agent_daemonset.as_slice())?,
        object_list_file("leases", cluster.lease.as_slice())?,
        object_list_file("events", &cluster.events)?,
    ])
}

fn object_list_file(name: &str, objects: &[impl Serialize]) -> Result<BundleFile> {
    let mut objects = serde_json::to_value(objects)?;
    redact(&mut objects);
    Ok(BundleFile::new(format!("objects/{name}.yaml"), to_yaml(&objects)?))
}

/// Removes possible secrets and useless fields from an object.
pub(crate) fn redact(object: &mut Value) {
    match object {
        Value::Array(items) => items.iter_mut().for_each(redact),
        Value::Object(fields) => {
            fields.remove("managedFields");
            for (name, value) in fields.iter_mut() {
                match (name.as_str(), &mut *value) {
                    ("annotations", Value::Object(annotations)) => {
                        annotations.retain(|key, _| {
                            key.starts_with(&format!("{}/", crds::API_GROUP))
                                || crds::annotations::compatible_key(key).is_some()
                        });
                    }
                    ("env", Value::Array(variables)) => variables.iter_mut().for_each(redact_env_var),
                    ("args" | "command", Value::Array(args)) => redact_args(args),
                    _ => redact(value),
                }
            }
        }
        _ => {}
    }
}

fn redact_env_var(variable: &mut Value) {
    let name = variable.get("name").and_then(Value::as_str).unwrap_or_default();
    let is_safe = SAFE_ENV_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    if !is_safe && let Some(value) = variable.get_mut("value") {
        *value = REDACTED.into();
    }
}

/// Redacts all arguments except the known safe flags and their values.
fn redact_args(args: &mut [Value]) {
    let mut is_value = false;
    for arg in args {
        let text = arg.as_str().unwrap_or_default();
        let (flag, has_value) = text.split_once('=').map_or((text, false), |(flag, _)| (flag, true));
        let is_safe = SAFE_FLAGS.contains(&flag);
        if !is_safe && (!is_value || text.starts_with('-')) {
            *arg = REDACTED.into();
        }
        is_value = is_safe && !has_value;
    }
}

/// Reads the current and the previous log of each container. If a log cannot be read, its file contains the error
/// instead.
pub async fn collect_logs(client: &Client, pods: &[Pod]) -> Vec<BundleFile> {
    let mut reads = Vec::new();
    for (pod, container) in pod_containers(pods) {
        if !LOGGED_CONTAINERS.contains(&container.name.as_str()) {
            continue;
        }
        reads.push(read_log(client, pod, &container.name, false));
        let mut statuses = pod
            .status
            .iter()
            .flat_map(|status| &status.container_statuses)
            .flatten()
            .filter(|status| status.name == container.name);
        if statuses.any(|status| status.restart_count > 0) {
            reads.push(read_log(client, pod, &container.name, true));
        }
    }

    let mut files = futures::future::join_all(reads).await;
    files.sort_by(|a, b| a.path.cmp(&b.path));
    files
}

async fn read_log(client: &Client, pod: &Pod, container: &str, is_previous: bool) -> BundleFile {
    let api: Api<Pod> = Api::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
    let name = pod.name_any();
    let params = LogParams {
        container: Some(container.to_owned()),
        previous: is_previous,
        limit_bytes: Some(MAX_LOG_BYTES),
        tail_lines: Some(MAX_LOG_LINES),
        timestamps: true,
        ..LogParams::default()
    };
    let text = api.logs(&name, &params).await;
    let text = text.unwrap_or_else(|error| format!("not read: {}\n", describe_causes(&error)));

    let suffix = if is_previous { "-before" } else { "" };
    BundleFile::new(format!("logs/{name}-{container}{suffix}.log"), sanitize(&text))
}

/// Creates or truncates the archive's file. On Unix, only its owner may read it.
pub fn create_archive_file(path: &Path) -> Result<std::fs::File> {
    let file = private_file_options()
        .create(true)
        .truncate(true)
        .open(path)
        .with_context(|| format!("writing {}", path.display()))?;
    // Set the mode explicitly, because an existing file would keep its old one. Devices are left alone.
    #[cfg(unix)]
    if file.metadata()?.is_file() {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

/// Writes files into an archive, below a directory of this name.
pub fn write_archive(files: &[BundleFile], directory: &str, mtime: u64, writer: impl Write) -> Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(writer, Compression::default()));
    for file in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(u64::try_from(file.text.len()).unwrap_or(u64::MAX));
        header.set_mode(0o644);
        header.set_mtime(mtime);
        let path = format!("{directory}/{}", file.path);
        let added = archive.append_data(&mut header, &path, file.text.as_bytes());
        added.with_context(|| format!("writing {path}"))?;
    }
    archive.into_inner()?.finish()?.flush()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use serde_json::json;

    use super::*;

    #[test]
    fn possible_secrets_are_redacted() {
        let mut object = json!({
            "metadata": {"managedFields": [1], "annotations": {
                "kubectl.kubernetes.io/last-applied-configuration": "hunter2",
                "purelb.io/addresses": "10.0.0.1",
            }},
            "spec": {"containers": [{
                "args": ["--node-name", "a", "--gossip-key", "hunter2", "--token=hunter2", "--host", "10.0.0.1",
                    "--dsn=postgres://u:hunter2@db", "-phunter2", "--host", "--hunter2", "hunter2", "--port=7472"],
                "command": ["sh", "-c", "exec sidecar hunter2"],
                "env": [
                    {"name": "PURELB_PORT", "value": "7472"},
                    {"name": "ML_GROUP", "value": "hunter2"},
                    {"name": "HTTPS_PROXY", "value": "http://me:hunter2@proxy"},
                    {"name": "NETBOX_USER_TOKEN",
                        "valueFrom": {"secretKeyRef": {"name": "netbox-client", "key": "user-token"}}},
                ],
            }]},
        });

        redact(&mut object);

        let text = object.to_string();
        assert!(!text.contains("hunter2") && !text.contains("managedFields"), "{text}");
        for expected in [
            "7472",
            "purelb.io/addresses",
            "netbox-client",
            "--host",
            "10.0.0.1",
            "--port=7472",
            "--node-name",
        ] {
            assert!(text.contains(expected), "{expected}: {text}");
        }
    }

    #[test]
    #[cfg(unix)]
    fn archive_is_readable_by_owner_only() {
        let path = std::env::temp_dir().join(format!("purelb-report-{}", std::process::id()));
        for old_mode in [None, Some(0o644)] {
            if let Some(mode) = old_mode {
                std::fs::write(&path, "an older report").unwrap();
                std::fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            }
            let metadata = create_archive_file(&path).unwrap().metadata().unwrap();
            assert_eq!((metadata.permissions().mode() & 0o777, metadata.len()), (0o600, 0));
        }
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn archive_round_trips_files() {
        let long_path = format!("state/agent-{}.yaml", "n".repeat(200));
        let files = [
            BundleFile::new("check.txt", "all is well\n"),
            BundleFile::new(long_path, "version: 1\n"),
        ];
        let mut bytes = Vec::new();
        write_archive(&files, "purelb-report", 0, &mut bytes).unwrap();

        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&bytes[..]));
        let unpacked = archive.entries().unwrap().map(|entry| {
            let mut entry = entry.unwrap();
            let path = entry.path().unwrap().to_string_lossy().into_owned();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            BundleFile::new(path.strip_prefix("purelb-report/").unwrap(), text)
        });
        assert_eq!(unpacked.collect::<Vec<_>>(), files);
    }
}
