//! An API server with etcd and controllers, which labs reuse one after the other. Starting them takes as long as half
//! of the tests.
//!
//! They run in their own sandbox. A lab's first node relays port 6443 to it, so the API server seems to run on that
//! node. After a lab, etcd is restored to the empty cluster, which the API server sees as ordinary changes. The API
//! server of a failed lab is not reused.
//!
//! The product's CRDs stay installed unless a lab changed them. Compiling their rules is a quarter of the API server's
//! work.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek, SeekFrom};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use k8s_openapi::ByteString;
use serde_json::{Value, json};
use tokio::io::copy_bidirectional;

use crate::credentials::ServerCredentials;
use crate::log_directory::LogDirectory;
use crate::manifest_applier;
use crate::names::LAB_DIR;
use crate::process::{CommandSpec, Process};
use crate::sandbox::{NamespaceHandles, ROOT, Sandbox};

/// API servers that no lab uses now.
static IDLE_SERVERS: Mutex<Vec<SharedApiServer>> = Mutex::new(Vec::new());

const LISTEN_ADDRESS: &str = "10.31.188.1:6443";
/// The range of all etcd keys: the first, and the one after the last.
const ALL_KEYS: (&str, &str) = ("/registry/", "/registry0");
/// The range of the CRDs' keys.
const CRD_KEYS: (&str, &str) = (
    "/registry/apiextensions.k8s.io/customresourcedefinitions/",
    "/registry/apiextensions.k8s.io/customresourcedefinitions0",
);
const PRODUCT_CRD_SUFFIX: &[u8] = b".purelb.io";
/// The namespaces of an empty cluster, in each of which the controllers make two objects.
const INITIAL_NAMESPACES: [&str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_mins(3);
/// A server with a larger etcd file is not reused. The file is in memory and never shrinks.
const MAX_ETCD_BYTES: u64 = 256 << 20;
/// A server whose reset needs more changes is not reused. They share one revision, and a watch that falls behind
/// resumes after it. The server's controllers then keep deleted objects, and try to remove them without end.
const MAX_RESET_CHANGES: usize = 500;
/// Keys that an API server writes now and then about itself and the groups that it serves.
const SELF_MANAGED_PREFIXES: [&str; 3] = [
    "/registry/apiregistration.k8s.io/apiservices/",
    "/registry/leases/kube-system/apiserver-",
    "/registry/masterleases/",
];
/// Key prefixes of the objects that own Pods. They are deleted first, in this order. A controller that loses its Pods
/// first creates new ones, which a busy machine may store only after the next lab has begun.
const POD_OWNER_PREFIXES: [&[&str]; 2] = [
    &[
        "/registry/daemonsets/",
        "/registry/deployments/",
        "/registry/jobs/",
        "/registry/statefulsets/",
    ],
    &["/registry/replicasets/"],
];

pub(crate) struct SharedApiServer {
    sandbox: Sandbox,
    pub(crate) credentials: ServerCredentials,
    processes: Vec<Process>,
    logs: LogDirectory,
    /// How long the audit log was when the lab began.
    audit_offset: u64,
    /// Contents of etcd for a new cluster: value and revision by key.
    baseline: BTreeMap<Vec<u8>, (Value, Value)>,
}

impl SharedApiServer {
    pub(crate) fn take_idle() -> Option<Self> {
        IDLE_SERVERS.lock().unwrap_or_else(PoisonError::into_inner).pop()
    }

    /// Starts etcd and an API server. `api_server` is given the path of the audit log.
    pub(crate) fn start(
        credentials: ServerCredentials,
        etcd: &CommandSpec,
        api_server: impl FnOnce(&Path) -> CommandSpec,
    ) -> Result<Self> {
        let logs = LogDirectory::claim("api-server")?;
        let sandbox = Sandbox::start()?;
        credentials.write_files(|path| sandbox.host_path(path))?;

        let namespaces = sandbox.namespaces(ROOT)?;
        let address = ["ip", "address", "add", "10.31.188.1/32", "dev", "lo"];
        CommandSpec::new(address).output(&namespaces)?.into_stdout()?;

        let mut server = Self {
            sandbox,
            credentials,
            processes: Vec::new(),
            logs,
            audit_offset: 0,
            baseline: BTreeMap::new(),
        };
        let audit_log = server.logs.path.join("audit.log");
        server.start_program("etcd", etcd)?;
        server.start_program("kube-apiserver", &api_server(&audit_log))?;
        Ok(server)
    }

    /// Relays connections from the lab's first node to this server, as long as the lab's runtime lives.
    pub(crate) fn attach(&self, first_node: &NamespaceHandles) -> Result<()> {
        let listener = first_node.in_netns(|| TcpListener::bind(LISTEN_ADDRESS))??;
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener)?;

        let namespaces = self.sandbox.namespaces(ROOT)?;
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                if let Ok(upstream) = connect_upstream(&namespaces) {
                    tokio::spawn(relay_connection(client, upstream));
                }
            }
        });
        Ok(())
    }

    /// On first use, starts the controllers and records the contents of the empty cluster.
    pub(crate) async fn record_baseline(&mut self, controller_manager: &CommandSpec) -> Result<()> {
        if !self.baseline.is_empty() {
            return Ok(());
        }
        self.start_program("kube-controller-manager", controller_manager)?;

        let (started, mut last_revision) = (Instant::now(), Value::Null);
        loop {
            let response = self.call_etcd("range", &range_request(ALL_KEYS, false))?;
            let (revision, contents) = (&response["header"]["revision"], parse_entries(&response)?);
            let exists = |key: String| contents.contains_key(key.as_bytes());
            let is_populated = |namespace: &&str| {
                exists(format!("/registry/serviceaccounts/{namespace}/default"))
                    && exists(format!("/registry/configmaps/{namespace}/kube-root-ca.crt"))
            };

            if *revision == last_revision && INITIAL_NAMESPACES.iter().all(is_populated) {
                self.baseline = contents;
                return Ok(());
            }

            ensure!(
                started.elapsed() < BOOTSTRAP_TIMEOUT,
                "the controllers do not make what every cluster has"
            );
            last_revision = revision.clone();
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }

    fn start_program(&mut self, name: &str, program: &CommandSpec) -> Result<()> {
        let log = self.logs.path.join(format!("{name}.log"));
        self.processes
            .push(program.start(&self.sandbox.namespaces(ROOT)?, name, &log)?);
        Ok(())
    }

    /// Fails when one of its programs has ended.
    pub(crate) fn ensure_running(&self) -> Result<()> {
        self.processes.iter().try_for_each(Process::ensure_running)
    }

    /// Copies this lab's part of the audit log to the lab's logs. After a failure, also copies the other logs.
    pub(crate) fn export_logs(&mut self, audit_log: &Path, has_failed: bool) -> Result<()> {
        let mut audit_file = std::fs::File::open(self.logs.path.join("audit.log"))?;
        audit_file.seek(SeekFrom::Start(self.audit_offset))?;
        let mut new_entries = Vec::new();
        audit_file.read_to_end(&mut new_entries)?;
        self.audit_offset += u64::try_from(new_entries.len())?;
        std::fs::write(audit_log, new_entries)?;

        for process in self.processes.iter().filter(|_| has_failed) {
            let log = format!("{}.log", process.name());
            std::fs::copy(self.logs.path.join(&log), audit_log.with_file_name(log))?;
        }
        Ok(())
    }

    /// Restores the empty cluster for the next lab. A server with too much data is dropped.
    pub(crate) fn release(mut self) -> Result<()> {
        let data = self.sandbox.host_path(format!("{LAB_DIR}/etcd/member/snap/db"));
        if std::fs::metadata(data)?.len() > MAX_ETCD_BYTES {
            return Ok(());
        }

        // Its controllers may react to the changes, which takes another round.
        for _ in 0..50 {
            let (changes, restored) = self.restore_operations()?;
            if changes.is_empty() {
                IDLE_SERVERS.lock().unwrap_or_else(PoisonError::into_inner).push(self);
                return Ok(());
            }
            if changes.len() > MAX_RESET_CHANGES {
                return Ok(());
            }

            let response = self.call_etcd("txn", &json!({ "success": changes }))?;
            for key in restored {
                if let Some((_, revision)) = self.baseline.get_mut(&key) {
                    *revision = response["header"]["revision"].clone();
                }
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        bail!("the API server's data do not become what they were")
    }

    /// Changes that restore etcd, and the keys that have their old values again then.
    fn restore_operations(&self) -> Result<(Vec<Value>, Vec<Vec<u8>>)> {
        let current = parse_entries(&self.call_etcd("range", &range_request(ALL_KEYS, true))?)?;
        let delete_request = |key: &Vec<u8>| json!({"request_delete_range": {"key": ByteString(key.clone())}});
        for prefixes in POD_OWNER_PREFIXES {
            let is_owner = |key: &&Vec<u8>| prefixes.iter().any(|prefix| key.starts_with(prefix.as_bytes()));
            let deletions: Vec<Value> = current.keys().filter(is_owner).map(delete_request).collect();
            if !deletions.is_empty() {
                return Ok((deletions, Vec::new()));
            }
        }

        let mut kept_crds = BTreeSet::new();
        for (key, (value, _)) in parse_entries(&self.call_etcd("range", &range_request(CRD_KEYS, false))?)? {
            let ByteString(definition) = serde_json::from_value(value)?;
            if key.ends_with(PRODUCT_CRD_SUFFIX) && manifest_applier::is_unchanged_json(&definition)? {
                kept_crds.insert(key);
            }
        }

        let added = current
            .keys()
            .filter(|key| !self.baseline.contains_key(*key) && !kept_crds.contains(*key) && !is_self_managed(key))
            .map(delete_request);

        let changed = self.baseline.iter().filter(|(key, (_, revision))| {
            let is_same = current
                .get(*key)
                .is_some_and(|(_, current_revision)| current_revision == revision);
            !is_same && !is_self_managed(key)
        });
        let (restored, changed): (Vec<_>, Vec<_>) = changed
            .map(|(key, (value, _))| {
                let change = json!({"request_put": {"key": ByteString(key.clone()), "value": value}});
                (key.clone(), change)
            })
            .unzip();
        Ok((added.chain(changed).collect(), restored))
    }

    /// Calls etcd's gRPC gateway, which encodes bytes as base64.
    fn call_etcd(&self, method: &str, request: &Value) -> Result<Value> {
        let url = format!("http://127.0.0.1:2379/v3/kv/{method}");
        let curl = [
            "curl",
            "--silent",
            "--show-error",
            "--fail-with-body",
            "--data-binary",
            "@-",
            &url,
        ];

        let program = CommandSpec {
            stdin: Some(request.to_string()),
            ..CommandSpec::new(curl)
        };
        let response = program.output(&self.sandbox.namespaces(ROOT)?)?.into_stdout()?;
        serde_json::from_str(&response).context("reading etcd's answer")
    }
}

fn is_self_managed(key: &[u8]) -> bool {
    SELF_MANAGED_PREFIXES
        .iter()
        .any(|prefix| key.starts_with(prefix.as_bytes()))
}

fn range_request((first, end): (&str, &str), keys_only: bool) -> Value {
    let [first, end] = [first, end].map(|key| ByteString(key.into()));
    json!({"key": first, "range_end": end, "keys_only": keys_only})
}

fn parse_entries(response: &Value) -> Result<BTreeMap<Vec<u8>, (Value, Value)>> {
    let entries = response["kvs"].as_array().into_iter().flatten().map(|entry| {
        let ByteString(key) = serde_json::from_value(entry["key"].clone())?;
        Ok((key, (entry["value"].clone(), entry["mod_revision"].clone())))
    });
    entries.collect()
}

fn connect_upstream(namespaces: &NamespaceHandles) -> Result<tokio::net::TcpStream> {
    let address: SocketAddr = LISTEN_ADDRESS.parse()?;
    let connection = namespaces.in_netns(|| TcpStream::connect(address))??;
    connection.set_nonblocking(true)?;
    Ok(tokio::net::TcpStream::from_std(connection)?)
}

async fn relay_connection(mut client: tokio::net::TcpStream, mut upstream: tokio::net::TcpStream) {
    let _ = (client.set_nodelay(true), upstream.set_nodelay(true));
    let _ = copy_bidirectional(&mut client, &mut upstream).await;
}
