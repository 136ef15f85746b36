//! Loads configurations into BIRD or FRR, and keeps the last valid one.
//!
//! The daemon's configuration and the last valid settings are in a directory of the Pod, which both containers share. The rules of former
//! pools are in a directory of the node, so they outlive the Pod.

use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crds::bgp::SecretKey;
use crds::{LBNodeAgent, ServiceGroup};
use decisions::placement::kernel::Snapshot;
use k8s_openapi::api::core::v1::Node;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::network::{NodeRoutes, explicit_prefixes, host_addresses};
use super::routes::RouteTable;
use super::{BgpNode, DaemonConfig, DaemonSettings, Means, bird, decide, frr};
use crate::report::routing::socket::{Bird, Frr, in_words};
use crate::report::routing::{Daemon, Kind, problem_file};

/// Time that BIRD has to load a configuration, and FRR to run one command: a dozen groups need hundreds.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Time that a session of FRR has to open without BFD.
const BFD_CHECK_INTERVAL: Duration = Duration::from_millis(1500);
/// Time between two such attempts. Routers that open no session without BFD need it in between.
const BFD_RESTART_INTERVAL: Duration = Duration::from_secs(7);
/// Number of FRR's refusals that a problem quotes.
const MAX_QUOTED_REFUSALS: usize = 3;

/// The objects that the BGP configuration of a node depends on.
#[derive(Debug)]
pub struct ApiObjects<'a> {
    /// The LBNodeAgents of the install namespace.
    pub agents: Vec<&'a LBNodeAgent>,
    /// Its ServiceGroups.
    pub groups: Vec<&'a ServiceGroup>,
    /// This node.
    pub node: &'a Node,
}

/// Loads configurations into the routing daemon.
pub struct Loader {
    daemon: Daemon,
    directory: PathBuf,
    passwords: PathBuf,
    /// The last settings without a problem that the daemon accepted.
    valid: Stored<Option<DaemonSettings>>,
    routes: Stored<RouteTable>,
    /// The configuration that the daemon was given last.
    loaded: Option<DaemonConfig>,
    /// A configuration that the daemon refused, with the reason. It is not tried again.
    refused: Option<(DaemonConfig, String)>,
    /// The earliest times of the next check of FRR's sessions with BFD, and of their next restart.
    next_bfd_check: Instant,
    next_bfd_restart: Instant,
}

/// A value with a copy in a file, for the next start of this program.
struct Stored<T> {
    path: PathBuf,
    value: T,
}

impl<T: Default + PartialEq + Serialize + DeserializeOwned> Stored<T> {
    fn read(path: PathBuf) -> Self {
        let value = read_json(&path).unwrap_or_default();
        Self { path, value }
    }

    fn set(&mut self, value: T) {
        if self.value != value {
            self.value = value;
            if let Err(error) = write_json(&self.path, &self.value) {
                tracing::warn!("{error}");
            }
        }
    }
}

/// Configuration of FRR's daemons, kept for the next start of this program.
#[derive(Serialize, Deserialize)]
struct Running {
    /// The sockets of bgpd and bfdd, which are new when the daemons are.
    sockets: [(u64, i64); 2],
    config: frr::FrrConfig,
}

/// Result of an attempt to load a configuration.
enum Load {
    /// The daemon is not there yet.
    Absent,
    /// The daemon has it, or refuses it.
    Done(Result<(), String>),
}

impl Loader {
    /// A loader that writes into `directory`, and reads the Secrets that are mounted below `passwords`.
    pub fn new(daemon: Daemon, directory: PathBuf, passwords: PathBuf) -> Self {
        Self {
            valid: Stored::read(directory.join("valid.json")),
            routes: Stored::read(problem_file(&daemon.socket).with_file_name("routes.json")),
            daemon,
            directory,
            passwords,
            loaded: None,
            refused: None,
            next_bfd_check: Instant::now(),
            next_bfd_restart: Instant::now(),
        }
    }

    /// Decides on the configuration, loads it if it differs from the daemon's, and returns the problems.
    pub async fn reconcile(&mut self, objects: &ApiObjects<'_>, network: NodeRoutes, kernel: &Snapshot) -> Vec<String> {
        let (routes, mut problems) = self.routes.value.updated(&objects.groups);
        self.routes.set(routes);
        if !problems.is_empty() {
            problems.push("the node keeps the last valid routes of the groups".to_owned());
        }

        let means = Means {
            kind: self.daemon.kind,
            password: &|secret| read_password(&self.passwords, secret),
        };
        let plan = decide(&objects.agents, &read_node(objects.node, network, kernel), means);
        let mut is_valid = plan.problems.is_empty();
        problems.extend(plan.problems);

        // Without valid settings to keep, the valid neighbours are better than none.
        if (is_valid || self.valid.value.is_none())
            && let Err(why) = self.try_settings(plan.settings, is_valid, kernel).await
        {
            problems.push(why);
            is_valid = false;
        }
        if !is_valid && self.valid.value.is_some() {
            problems.push("the node keeps its last valid BGP configuration".to_owned());
            // FRR has applied all commands that it did not refuse. This takes them back.
            self.follow_addresses(kernel).await;
        }
        problems.extend(plan.warnings);
        problems
    }

    /// Loads the last valid settings with the present addresses. This needs no API server.
    pub(super) async fn follow_addresses(&mut self, kernel: &Snapshot) {
        if let Some(valid) = self.valid.value.clone() {
            self.load(&self.config(valid, kernel)).await;
        }
    }

    /// Opens the sessions of FRR that wait for BFD.
    pub(super) async fn check_bfd(&mut self) {
        let mut sessions = self.loaded.iter().flat_map(|loaded| &loaded.settings.sessions);
        if self.daemon.kind != Kind::Frr || Instant::now() < self.next_bfd_check || !sessions.any(|session| session.bfd)
        {
            return;
        }
        let Some(running) = read_json::<Running>(&self.directory.join("frr.json")) else {
            return;
        };

        let socket = &self.daemon.socket;
        let may_restart = Instant::now() >= self.next_bfd_restart;
        let checked = timeout(TIMEOUT, async {
            let mut frr = Frr::new(UnixStream::connect(socket).await.ok()?);
            let shown = serde_json::from_str(&frr.ask("show bgp neighbors json").await.ok()?).ok()?;
            let commands = running.config.bfd_commands(&shown, may_restart);
            let refused = send(socket, &commands).await.ok()?;
            Some((commands, refused))
        });
        if let Ok(Some((commands, refused))) = checked.await
            && !commands.is_empty()
        {
            tracing::debug!(?commands, ?refused, "restarting sessions that wait for BFD");
            if may_restart {
                self.next_bfd_restart = Instant::now() + BFD_RESTART_INTERVAL;
            }
        }
        self.next_bfd_check = Instant::now() + BFD_CHECK_INTERVAL;
    }

    /// Loads settings, and keeps them if they are valid and the daemon accepts them.
    async fn try_settings(
        &mut self,
        settings: DaemonSettings,
        is_valid: bool,
        kernel: &Snapshot,
    ) -> Result<(), String> {
        let config = self.config(settings, kernel);
        self.refused
            .take_if(|(refused, _)| refused.settings != config.settings || refused.groups != config.groups);
        if self.refused.is_none() || self.valid.value.is_none() {
            match self.load(&config).await {
                Load::Done(Err(why)) => self.refused = Some((config, why)),
                Load::Done(Ok(())) if is_valid && self.refused.is_none() => self.valid.set(Some(config.settings)),
                Load::Done(Ok(())) | Load::Absent => {}
            }
        }
        self.refused.as_ref().map_or(Ok(()), |(_, why)| Err(why.clone()))
    }

    fn config(&self, settings: DaemonSettings, kernel: &Snapshot) -> DaemonConfig {
        DaemonConfig {
            groups: self.routes.value.groups(),
            prefixes: explicit_prefixes(kernel, &settings.interface, self.daemon.kind),
            settings,
        }
    }

    async fn load(&mut self, config: &DaemonConfig) -> Load {
        let is_new = self.loaded.as_ref() != Some(config);
        let load = match self.daemon.kind {
            Kind::Bird if is_new => self.load_bird(&bird::text(config)).await,
            Kind::Bird => Load::Done(Ok(())),
            Kind::Frr => self.load_frr(config, is_new).await,
        };
        match load {
            Load::Absent => (self.loaded, self.refused) = (None, None),
            Load::Done(_) if is_new => self.loaded = Some(config.clone()),
            Load::Done(_) => {}
        }
        load
    }

    async fn load_bird(&self, text: &str) -> Load {
        let path = self.directory.join("bird.conf");
        let next = self.directory.join("bird.conf.next");
        if let Err(error) = write_secretly(&next, text.as_bytes()) {
            return Load::Done(Err(format!("cannot write {}: {error}", next.display())));
        }
        let replace =
            || std::fs::rename(&next, &path).map_err(|error| format!("cannot write {}: {error}", path.display()));
        let command = |action: &str, path: &Path| format!("configure {action}\"{}\"", path.display());
        let configured = timeout(TIMEOUT, async {
            let socket = UnixStream::connect(&self.daemon.socket).await.ok()?;
            let mut bird = Bird::new(socket).await.ok()?;
            if let Err(why) = bird.ask(&command("check ", &next)).await {
                return Some(Err(format!("BIRD refuses the configuration: {why}")));
            }
            if let Err(why) = replace() {
                return Some(Err(why));
            }
            Some(bird.ask(&command("", &path)).await.map(drop))
        });
        match configured.await {
            Ok(Some(result)) => {
                tracing::info!(?result, "BIRD has another configuration");
                Load::Done(result)
            }
            // A BIRD that starts reads the file by itself, perhaps before it was replaced.
            _ => replace().map_or_else(|why| Load::Done(Err(why)), |()| Load::Absent),
        }
    }

    async fn load_frr(&self, config: &DaemonConfig, is_new: bool) -> Load {
        let bfdd = self.daemon.socket.with_file_name("bfdd.vty");
        let (Ok(one), Ok(other)) = (identity(&self.daemon.socket), identity(&bfdd)) else {
            return Load::Absent;
        };
        let sockets = [one, other];
        let kept = self.directory.join("frr.json");
        let running = read_json::<Running>(&kept).filter(|running| running.sockets == sockets);
        let running = running.as_ref().map(|running| &running.config);
        if !is_new && running.is_some() {
            return Load::Done(Ok(()));
        }

        let config = match frr::FrrConfig::new(config, running) {
            Ok(config) => config,
            Err(why) => return Load::Done(Err(why)),
        };
        let commands = config.commands(running);
        let sent = async {
            send(&self.daemon.socket.with_file_name("zebra.vty"), &commands.zebra).await?;
            // bgpd refers to the profile of bfdd.
            let mut refused = send(&bfdd, &commands.bfdd).await?;
            refused.extend(send(&self.daemon.socket, &commands.bgpd).await?);
            Ok::<_, String>(refused)
        };
        // A daemon that ends has another socket when it is back.
        let sent = sent
            .await
            .inspect_err(|error| tracing::warn!(error, "FRR is not configured, will try again"));
        let Ok(mut refused) = sent else {
            return Load::Absent;
        };

        let written = write_json(&kept, &Running { sockets, config });
        refused.truncate(MAX_QUOTED_REFUSALS);
        let result = if refused.is_empty() {
            written
        } else {
            Err(format!("FRR refuses {}", refused.join(", ")))
        };
        tracing::info!(?result, "FRR has another configuration");
        Load::Done(result)
    }
}

fn read_node(object: &Node, network: NodeRoutes, kernel: &Snapshot) -> BgpNode {
    let addresses = object
        .status
        .iter()
        .flat_map(|status| status.addresses.iter().flatten());
    let internal = addresses.filter(|address| address.type_ == "InternalIP");
    BgpNode {
        name: object.metadata.name.clone().unwrap_or_default(),
        labels: object.metadata.labels.clone().unwrap_or_default(),
        addresses: internal.filter_map(|address| address.address.parse().ok()).collect(),
        host_addresses: host_addresses(kernel),
        network,
    }
}

/// Sends commands in one configuration session of a daemon of FRR. Returns those that it refused, without passwords.
async fn send(socket: &Path, commands: &[String]) -> Result<Vec<String>, String> {
    if commands.is_empty() {
        return Ok(Vec::new());
    }
    let mut frr = Frr::new(UnixStream::connect(socket).await.map_err(in_words)?);
    let mut refused = Vec::new();
    for command in ["enable", "configure terminal"]
        .into_iter()
        .chain(commands.iter().map(String::as_str))
    {
        let answer = timeout(TIMEOUT, frr.run(command)).await;
        let (answer, is_done) = answer.map_err(|_| format!("no answer within {TIMEOUT:?}"))??;
        if !is_done {
            let shown = command.split(" password ").next().unwrap_or_default();
            refused.push(format!("{shown:?}: {}", answer.trim()));
        }
    }
    Ok(refused)
}

fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

fn write_json(path: &Path, value: &impl Serialize) -> Result<(), String> {
    let json = serde_json::to_vec(value).map_err(io::Error::from);
    json.and_then(|json| write_secretly(path, &json))
        .map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Writes a file that only root can read, whole or not at all.
fn write_secretly(path: &Path, content: &[u8]) -> io::Result<()> {
    let part = path.with_extension("part");
    let _ = std::fs::remove_file(&part);
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&part)?;
    file.write_all(content)?;
    std::fs::rename(&part, path)
}

/// Inode and time of a socket.
fn identity(socket: &Path) -> io::Result<(u64, i64)> {
    let metadata = std::fs::metadata(socket)?;
    Ok((metadata.ino(), metadata.ctime_nsec() ^ metadata.ctime()))
}

/// Reads a key of a Secret that is mounted below `directory`. Files often end with a newline, which is not part of the password.
fn read_password(directory: &Path, secret: &SecretKey) -> Result<String, String> {
    let is_plain = |name: &str| !name.is_empty() && !name.starts_with('.') && !name.contains('/');
    if !is_plain(&secret.name) || !is_plain(&secret.key) {
        return Err("cannot be read: the name of the Secret or of the key is invalid".to_owned());
    }
    let mounted = directory.join(&secret.name);
    let bytes = std::fs::read(mounted.join(&secret.key)).map_err(|error| match error.kind() {
        io::ErrorKind::NotFound if mounted.is_dir() => {
            "is missing: there is no such Secret, or it lacks the key".to_owned()
        }
        io::ErrorKind::NotFound => {
            "cannot be read: use the Secret bgp, or name this one in bgp.passwordSecrets of the chart".to_owned()
        }
        _ => format!("cannot be read: {error}"),
    })?;
    let text = String::from_utf8(bytes).map_err(|_| "is not UTF-8".to_owned())?;
    Ok(text.trim_end_matches('\n').to_owned())
}
