//! An API server with its etcd and controllers that labs use one after the other: to start them takes as much as half of the tests do
//! with them.
//!
//! They live in namespaces of its own. A lab's first node passes on to it what comes to its port 6443, so that for whoever is in the lab
//! it is on that node. When the lab has ended etcd is made what it was before anything was made in the cluster, which the API server takes
//! for changes by somebody else. Whoever fails keeps it for himself, and it ends with his lab.
//!
//! The product's definitions stay as labs apply them, unless one changed them: making them takes a quarter of all that the
//! API server does, since it compiles their rules.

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

use crate::anchor::{Anchor, Door, ROOT};
use crate::apply;
use crate::control_plane::{self, Credentials, DIRECTORY};
use crate::lab::{Lab, LogDirectory};
use crate::process::{Process, Program};

/// API servers that no lab uses now.
static IDLE: Mutex<Vec<ApiServer>> = Mutex::new(Vec::new());

/// Where it listens.
const ADDRESS: &str = "10.31.188.1:6443";
/// All that it keeps: the first key, and the one behind the last.
const ALL: (&str, &str) = ("/registry/", "/registry0");
/// The definitions of kinds among that, and how the product's end.
const DEFINITIONS: (&str, &str) = (
    "/registry/apiextensions.k8s.io/customresourcedefinitions/",
    "/registry/apiextensions.k8s.io/customresourcedefinitions0",
);
const OURS: &[u8] = b".purelb.io";
/// The namespaces of an empty cluster, in each of which the controllers make two objects.
const NAMESPACES: [&str; 4] = ["default", "kube-node-lease", "kube-public", "kube-system"];
/// How long that may take.
const SOON: Duration = Duration::from_mins(1);
/// How large the file of etcd's data may be in bytes for another lab to use it: it is in memory, and never becomes smaller.
const MOST: u64 = 256 << 20;
/// Keys that an API server writes now and then about itself and the groups that it serves.
const ITS_OWN: [&str; 3] = [
    "/registry/apiregistration.k8s.io/apiservices/",
    "/registry/leases/kube-system/apiserver-",
    "/registry/masterleases/",
];

pub(crate) struct ApiServer {
    anchor: Anchor,
    pub(crate) credentials: Credentials,
    programs: Vec<Process>,
    logs: LogDirectory,
    /// How long the audit log was when the lab began.
    audited: u64,
    /// Contents of etcd for a new cluster: value and revision by key.
    empty: BTreeMap<Vec<u8>, (Value, Value)>,
}

impl ApiServer {
    /// One that no other lab uses.
    pub(crate) fn take(lab: &Lab) -> Result<Self> {
        let idle = IDLE.lock().unwrap_or_else(PoisonError::into_inner).pop();
        idle.map_or_else(|| Self::start(lab), Ok)
    }

    fn start(lab: &Lab) -> Result<Self> {
        let logs = LogDirectory::claim("api-server")?;
        let anchor = Anchor::start()?;
        let credentials = Credentials::new()?;
        credentials.write_server(|path| anchor.outside(path))?;
        let door = anchor.door(ROOT)?;
        let address = ["ip", "address", "add", "10.31.188.1/32", "dev", "lo"];
        Program::new(address).output(&door)?.success()?;
        let mut server = Self {
            anchor,
            credentials,
            programs: Vec::new(),
            logs,
            audited: 0,
            empty: BTreeMap::new(),
        };
        let audit_log = server.logs.path.join("audit.log");
        server.run("etcd", &control_plane::etcd(lab).on_one_thread())?;
        server.run("kube-apiserver", &control_plane::api_server(lab, &audit_log))?;
        Ok(server)
    }

    /// Has a lab's first node lead to it, for as long as the lab's runtime lives.
    pub(crate) fn join(&self, lab: &Lab) -> Result<()> {
        let first = lab.nodes().first().context("a lab needs a node")?;
        let listener = lab.in_network(&first.ns, || TcpListener::bind(ADDRESS))??;
        listener.set_nonblocking(true)?;
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let door = self.anchor.door(ROOT)?;
        tokio::spawn(async move {
            while let Ok((near, _)) = listener.accept().await {
                if let Ok(far) = connect(&door) {
                    tokio::spawn(pass_on(near, far));
                }
            }
        });
        Ok(())
    }

    /// Starts the controllers of an API server that is ready for the first time, and takes note of what is there before anything is made.
    pub(crate) async fn learn(&mut self, lab: &Lab) -> Result<()> {
        if !self.empty.is_empty() {
            return Ok(());
        }
        self.run("kube-controller-manager", &control_plane::controller_manager(lab))?;
        let (started, mut before) = (Instant::now(), Value::Null);
        loop {
            let now = self.ask("range", &keys(ALL, false))?;
            let (revision, known) = (&now["header"]["revision"], entries(&now)?);
            let is_there = |key: String| known.contains_key(key.as_bytes());
            let is_whole = |namespace: &&str| {
                is_there(format!("/registry/serviceaccounts/{namespace}/default"))
                    && is_there(format!("/registry/configmaps/{namespace}/kube-root-ca.crt"))
            };
            if *revision == before && NAMESPACES.iter().all(is_whole) {
                self.empty = known;
                return Ok(());
            }
            ensure!(
                started.elapsed() < SOON,
                "the controllers do not make what every cluster has"
            );
            before = revision.clone();
            tokio::time::sleep(Duration::from_millis(300)).await;
        }
    }

    fn run(&mut self, name: &str, program: &Program) -> Result<()> {
        let log = self.logs.path.join(format!("{name}.log"));
        self.programs.push(program.start(&self.anchor.door(ROOT)?, name, &log)?);
        Ok(())
    }

    /// Fails when one of its programs has ended.
    pub(crate) fn check(&self) -> Result<()> {
        self.programs.iter().try_for_each(Process::check)
    }

    /// Adds what it logged for this lab to the lab's logs: what was asked of it, and the rest after a failure.
    pub(crate) fn tell(&mut self, audit_log: &Path, has_failed: bool) -> Result<()> {
        let mut audited = std::fs::File::open(self.logs.path.join("audit.log"))?;
        audited.seek(SeekFrom::Start(self.audited))?;
        let mut news = Vec::new();
        audited.read_to_end(&mut news)?;
        self.audited += u64::try_from(news.len())?;
        std::fs::write(audit_log, news)?;
        for program in self.programs.iter().filter(|_| has_failed) {
            let log = format!("{}.log", program.name());
            std::fs::copy(self.logs.path.join(&log), audit_log.with_file_name(log))?;
        }
        Ok(())
    }

    /// Makes it what it was when it had just started, for the next lab. One that has kept much ends.
    pub(crate) fn give_back(mut self) -> Result<()> {
        let data = self.anchor.outside(format!("{DIRECTORY}/etcd/member/snap/db"));
        if std::fs::metadata(data)?.len() > MOST {
            return Ok(());
        }
        // Its controllers may react to the changes, which takes another round.
        for _ in 0..50 {
            let (changes, restored) = self.changes()?;
            if changes.is_empty() {
                IDLE.lock().unwrap_or_else(PoisonError::into_inner).push(self);
                return Ok(());
            }
            let done = self.ask("txn", &json!({ "success": changes }))?;
            for key in restored {
                if let Some((_, revision)) = self.empty.get_mut(&key) {
                    *revision = done["header"]["revision"].clone();
                }
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        bail!("the API server's data do not become what they were")
    }

    /// Changes that restore etcd, and the keys that have their old values again then.
    fn changes(&self) -> Result<(Vec<Value>, Vec<Vec<u8>>)> {
        let now = entries(&self.ask("range", &keys(ALL, true))?)?;
        let mut stay = BTreeSet::new();
        for (key, (value, _)) in entries(&self.ask("range", &keys(DEFINITIONS, false))?)? {
            let ByteString(definition) = serde_json::from_value(value)?;
            if key.ends_with(OURS) && apply::is_as_applied(&definition)? {
                stay.insert(key);
            }
        }
        let is_its_own = |key: &[u8]| ITS_OWN.iter().any(|prefix| key.starts_with(prefix.as_bytes()));
        let added = now
            .keys()
            .filter(|key| !self.empty.contains_key(*key) && !stay.contains(*key) && !is_its_own(key));
        let added = added.map(|key| json!({"request_delete_range": {"key": ByteString(key.clone())}}));
        let changed = self.empty.iter().filter(|(key, (_, revision))| {
            let is_same = now.get(*key).is_some_and(|(_, now)| now == revision);
            !is_same && !is_its_own(key)
        });
        let (restored, changed): (Vec<_>, Vec<_>) = changed
            .map(|(key, (value, _))| {
                let change = json!({"request_put": {"key": ByteString(key.clone()), "value": value}});
                (key.clone(), change)
            })
            .unzip();
        Ok((added.chain(changed).collect(), restored))
    }

    /// Asks etcd (its gRPC gateway, whose bytes are base64).
    fn ask(&self, what: &str, request: &Value) -> Result<Value> {
        let url = format!("http://127.0.0.1:2379/v3/kv/{what}");
        let curl = [
            "curl",
            "--silent",
            "--show-error",
            "--fail-with-body",
            "--data-binary",
            "@-",
            &url,
        ];
        let program = Program {
            stdin: Some(request.to_string()),
            ..Program::new(curl)
        };
        let answer = program.output(&self.anchor.door(ROOT)?)?.success()?;
        serde_json::from_str(&answer).context("reading etcd's answer")
    }
}

fn keys((first, end): (&str, &str), keys_only: bool) -> Value {
    let [first, end] = [first, end].map(|key| ByteString(key.into()));
    json!({"key": first, "range_end": end, "keys_only": keys_only})
}

fn entries(answer: &Value) -> Result<BTreeMap<Vec<u8>, (Value, Value)>> {
    let entries = answer["kvs"].as_array().into_iter().flatten();
    let entries = entries.map(|entry| {
        let ByteString(key) = serde_json::from_value(entry["key"].clone())?;
        Ok((key, (entry["value"].clone(), entry["mod_revision"].clone())))
    });
    entries.collect()
}

fn connect(door: &Door) -> Result<tokio::net::TcpStream> {
    let address: SocketAddr = ADDRESS.parse()?;
    let connection = door.in_network(|| TcpStream::connect(address))??;
    connection.set_nonblocking(true)?;
    Ok(tokio::net::TcpStream::from_std(connection)?)
}

async fn pass_on(mut near: tokio::net::TcpStream, mut far: tokio::net::TcpStream) {
    let _ = (near.set_nodelay(true), far.set_nodelay(true));
    let _ = copy_bidirectional(&mut near, &mut far).await;
}
