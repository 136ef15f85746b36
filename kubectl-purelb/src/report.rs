//! `report`: all that somebody needs who is to find out what is wrong, in one archive, and no Secret.
//!
//! The objects are those that the plugin reads anyway. Left out are annotations of others, and environment variables and arguments that are
//! not known to hold no secret. Logs are those of the programs and the chart's routing daemons, not of containers that somebody added.

use std::fs::{OpenOptions, Permissions};
use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

use anyhow::{Context, Result};
use flate2::Compression;
use flate2::write::GzEncoder;
use k8s_openapi::api::core::v1::{Container, Pod};
use kube::api::{Api, LogParams};
use kube::{Client, ResourceExt};
use serde::Serialize;
use serde_json::Value;
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::programs::containers;
use crate::render::{Format, Ink, Report, harmless, render, to_yaml};
use crate::verb::{check, events, history, nodes, pools, status, version, vips};
use crate::view::View;

/// How much of each log is read, in bytes, and how many lines, the last ones.
const LOG_BYTES: i64 = 8 * 1024 * 1024;
const LOG_LINES: i64 = 20_000;
/// In the place of what is left out.
const LEFT_OUT: &str = "(left out)";
/// Prefixes of variables that contain no secrets.
const KNOWN: [&str; 2] = ["PURELB_", "DEFAULT_ANNOUNCER"];
/// Flags of the programs whose values are no secrets.
const FLAGS: [&str; 20] = [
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
/// Containers whose logs are read.
const CONTAINERS: [&str; 4] = ["allocator", "lbnodeagent", "bird", "frr"];

/// A file of the archive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct File {
    /// Its path.
    pub path: String,
    /// Content of the file.
    pub text: String,
}

impl File {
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
/// When something cannot be written as YAML, which does not happen.
pub fn files(view: &View<'_>, namespace: &str) -> Result<Vec<File>> {
    let cluster = view.cluster;
    let mut files = vec![
        said("status", &status::status(view))?,
        said("check", &check::check(view))?,
        said("vips", &vips::vips(view, &vips::Filter::default()))?,
        said("pools", &pools::pools(view, &pools::Options::default()))?,
        said("nodes", &nodes::nodes(view, None, None)?)?,
        said("events", &events::events(view, None, namespace, None)?)?,
        said("history", &history::history(view, None, namespace, None))?,
        said("version", &version::version(view))?,
    ];
    files.extend(objects(cluster)?);
    for (node, agent) in &cluster.programs.agents {
        files.push(File::new(format!("state/agent-{node}.yaml"), yaml(agent)?));
    }
    for (pod, allocator) in &cluster.programs.allocators {
        files.push(File::new(format!("state/{pod}.yaml"), yaml(allocator)?));
    }
    Ok(files)
}

/// A report as people read it.
fn said(name: &str, report: &impl Report) -> Result<File> {
    Ok(File::new(
        format!("{name}.txt"),
        render(report, Format::Wide, Ink::default())?,
    ))
}

fn objects(cluster: &Cluster) -> Result<Vec<File>> {
    Ok(vec![
        listed("services", &cluster.services)?,
        listed("servicegroups", &cluster.groups)?,
        listed("lbnodeagents", &cluster.agents)?,
        listed("lbnodes", &cluster.lbnodes)?,
        listed("nodes", &cluster.nodes)?,
        listed("pods", &cluster.pods)?,
        listed("deployments", cluster.allocator.as_slice())?,
        listed("daemonsets", cluster.lbnodeagent.as_slice())?,
        listed("leases", cluster.lease.as_slice())?,
        listed("events", &cluster.events)?,
    ])
}

fn listed(name: &str, objects: &[impl Serialize]) -> Result<File> {
    let objects: serde_json::Result<Vec<Value>> = objects.iter().map(serde_json::to_value).collect();
    let mut objects = objects?;
    objects.iter_mut().for_each(clean);
    Ok(File::new(format!("objects/{name}.yaml"), yaml(&objects)?))
}

fn yaml(what: &impl Serialize) -> Result<String> {
    to_yaml(what)
}

/// Leaves out of an object what may be a secret, or is of no use.
pub(crate) fn clean(object: &mut Value) {
    match object {
        Value::Array(items) => items.iter_mut().for_each(clean),
        Value::Object(fields) => {
            fields.remove("managedFields");
            for (name, value) in fields.iter_mut() {
                match (name.as_str(), &mut *value) {
                    ("annotations", Value::Object(annotations)) => {
                        annotations.retain(|key, _| key.starts_with(&format!("{}/", crds::API_GROUP)));
                    }
                    ("env", Value::Array(variables)) => variables.iter_mut().for_each(clean_variable),
                    ("args" | "command", Value::Array(words)) => clean_words(words),
                    _ => clean(value),
                }
            }
        }
        _ => {}
    }
}

fn clean_variable(variable: &mut Value) {
    let name = variable.get("name").and_then(Value::as_str).unwrap_or_default();
    let is_known = KNOWN.iter().any(|known| name.starts_with(known));
    if !is_known && let Some(value) = variable.get_mut("value") {
        *value = LEFT_OUT.into();
    }
}

/// Leaves out all arguments but known flags with their values.
fn clean_words(words: &mut [Value]) {
    let mut is_value = false;
    for word in words {
        let text = word.as_str().unwrap_or_default();
        let (flag, has_value) = text.split_once('=').map_or((text, false), |(flag, _)| (flag, true));
        let is_known = FLAGS.contains(&flag);
        if !is_known && (!is_value || text.starts_with('-')) {
            *word = LEFT_OUT.into();
        }
        is_value = is_known && !has_value;
    }
}

/// Reads the logs of all programs, and of those that ran before them in their Pods. Those that cannot be read say why.
pub async fn logs(client: &Client, pods: &[Pod]) -> Vec<File> {
    let mut reading = JoinSet::new();
    let is_ours = |(_, container): &(&Pod, &Container)| CONTAINERS.contains(&container.name.as_str());
    for (pod, container) in containers(pods).filter(is_ours) {
        let api: Api<Pod> = Api::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
        let statuses = pod
            .status
            .iter()
            .flat_map(|status| status.container_statuses.iter().flatten());
        let mut statuses = statuses.filter(|status| status.name == container.name);
        let has_restarted = statuses.any(|status| status.restart_count > 0);
        for is_previous in [false, true].into_iter().take(1 + usize::from(has_restarted)) {
            let (api, name, container) = (api.clone(), pod.name_any(), container.name.clone());
            reading.spawn(async move {
                let params = LogParams {
                    container: Some(container.clone()),
                    previous: is_previous,
                    limit_bytes: Some(LOG_BYTES),
                    tail_lines: Some(LOG_LINES),
                    timestamps: true,
                    ..LogParams::default()
                };
                let end = if is_previous { "-before" } else { "" };
                let text = api.logs(&name, &params).await;
                let text = text.unwrap_or_else(|error| format!("not read: {error}\n"));
                File::new(format!("logs/{name}-{container}{end}.log"), harmless(&text))
            });
        }
    }
    let mut files = reading.join_all().await;
    files.sort_by(|one, other| one.path.cmp(&other.path));
    files
}

/// Opens the archive's file, anew where there is one. Only its owner may read it.
///
/// # Errors
/// When it cannot be written.
pub fn create(path: &Path) -> Result<std::fs::File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(true).mode(0o600);
    let file = options
        .open(path)
        .with_context(|| format!("writing {}", path.display()))?;
    // One that was there keeps its mode otherwise; a device has none to change.
    if file.metadata()?.is_file() {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(file)
}

/// Writes files into an archive, below a directory of this name.
///
/// # Errors
/// When it cannot be written.
pub fn write(files: &[File], directory: &str, seconds: u64, into: impl Write) -> Result<()> {
    let mut archive = tar::Builder::new(GzEncoder::new(into, Compression::default()));
    for file in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(u64::try_from(file.text.len()).unwrap_or(u64::MAX));
        header.set_mode(0o644);
        header.set_mtime(seconds);
        let path = format!("{directory}/{}", file.path);
        let added = archive.append_data(&mut header, &path, file.text.as_bytes());
        added.with_context(|| format!("writing {path}"))?;
    }
    archive.into_inner()?.finish()?.flush()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::io::Read;

    #[test]
    fn what_may_be_a_secret_is_left_out() {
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
                    {"name": "NETBOX_USER_TOKEN", "valueFrom": {"secretKeyRef": {"name": "netbox-client", "key": "user-token"}}},
                ],
            }]},
        });
        clean(&mut object);
        let text = object.to_string();
        assert!(!text.contains("hunter2") && !text.contains("managedFields"), "{text}");
        for kept in [
            "7472",
            "purelb.io/addresses",
            "netbox-client",
            "--host",
            "10.0.0.1",
            "--port=7472",
            "--node-name",
        ] {
            assert!(text.contains(kept), "{kept}: {text}");
        }
    }

    #[test]
    fn nobody_else_may_read_the_archive() {
        let path = std::env::temp_dir().join(format!("purelb-report-{}", std::process::id()));
        for before in [None, Some(0o644)] {
            if let Some(mode) = before {
                std::fs::write(&path, "an older report").unwrap();
                std::fs::set_permissions(&path, Permissions::from_mode(mode)).unwrap();
            }
            let made = create(&path).unwrap().metadata().unwrap();
            assert_eq!((made.permissions().mode() & 0o777, made.len()), (0o600, 0));
        }
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn an_archive_has_what_was_put_into_it() {
        let long = format!("state/agent-{}.yaml", "n".repeat(200));
        let files = [File::new("check.txt", "all is well\n"), File::new(long, "version: 1\n")];
        let mut bytes = Vec::new();
        write(&files, "purelb-report", 0, &mut bytes).unwrap();
        let mut archive = tar::Archive::new(flate2::read::GzDecoder::new(&bytes[..]));
        let read = archive.entries().unwrap().map(|entry| {
            let mut entry = entry.unwrap();
            let path = entry.path().unwrap().to_string_lossy().into_owned();
            let mut text = String::new();
            entry.read_to_string(&mut text).unwrap();
            File::new(path.strip_prefix("purelb-report/").unwrap(), text)
        });
        assert_eq!(read.collect::<Vec<_>>(), files);
    }
}
