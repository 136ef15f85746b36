//! `lbnodeagent bgp`: the program beside the routing daemon.
//!
//! The program only reads from the API server. The daemon's configuration is in a directory that both containers share, so the daemon starts with the
//! last one. Problems are written to a file that the node agent reads and reports.

use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Parser;
use crds::bgp::SecretKey;
use crds::mirror::Mirror;
use crds::{LBNodeAgent, ServiceGroup};
use daemon::Selection;
use k8s_openapi::api::core::v1::Node as NodeObject;
use kube::Api;
use kube::runtime::watcher::Event;
use serde::{Deserialize, Serialize};
use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::network::NodeRoutes;
use super::{BgpNode, DaemonSettings, Means, bird, decide, frr, read_groups};
use crate::report::routing::socket::{Bird, Frr, in_words};
use crate::report::routing::{Daemon, Kind, problem_file};

/// Writes the configuration of BIRD or FRR from spec.bgp of the LBNodeAgents, and has the daemon load it.
#[derive(Parser)]
#[command(name = "lbnodeagent bgp", version)]
struct BgpFlags {
    #[command(flatten)]
    common: daemon::Common,
    /// Name of this node, as the API server knows it.
    #[arg(long, env = "PURELB_NODE_NAME")]
    node_name: String,
    /// The routing daemon, `bird=SOCKET` or `frr=SOCKET`. FRR's is that of bgpd.
    #[arg(long, env = "PURELB_ROUTING_DAEMON")]
    routing_daemon: Daemon,
    /// Directory of the configuration. BIRD reads bird.conf in it.
    #[arg(long, env = "PURELB_BGP_DIRECTORY", default_value = "/run/bgp")]
    directory: PathBuf,
    /// Directory of the passwords: a directory for each Secret, with a file for each key.
    #[arg(long, env = "PURELB_BGP_PASSWORDS", default_value = "/etc/bgp/passwords")]
    passwords: PathBuf,
}

/// Time between two looks at the node's routes, the passwords and the daemon.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time that BIRD has to load a configuration, and FRR to run one command: a dozen groups need hundreds.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "events are few")]
enum WatchedObject {
    Agent(Event<LBNodeAgent>),
    Group(Event<ServiceGroup>),
    Node(Event<NodeObject>),
}

/// Runs until a signal.
///
/// # Errors
/// If the flags are invalid or there is no API server.
pub async fn run(arguments: impl Iterator<Item = std::ffi::OsString>) -> anyhow::Result<()> {
    let flags = BgpFlags::parse_from(arguments);
    flags.common.start_log()?;
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        node = flags.node_name,
        daemon = %flags.routing_daemon.kind,
        "BGP configuration starts"
    );
    let (client, _) = flags.common.bare_client_and_server().await?;
    let (sender, mut inputs) = mpsc::unbounded_channel();
    daemon::watch(
        Api::namespaced(client.clone(), &flags.common.namespace),
        Selection::default(),
        &sender,
        WatchedObject::Agent,
    );
    daemon::watch(
        Api::namespaced(client.clone(), &flags.common.namespace),
        Selection::default(),
        &sender,
        WatchedObject::Group,
    );
    let own = Selection {
        // Needed as long as the process runs.
        fields: Some(format!("metadata.name={}", flags.node_name).leak()),
        labels: None,
    };
    daemon::watch(Api::all(client), own, &sender, WatchedObject::Node);
    let (mut agents, mut nodes) = (Mirror::<LBNodeAgent>::default(), Mirror::<NodeObject>::default());
    let mut groups = Mirror::<ServiceGroup>::default();
    let mut loader = Loader::new(&flags);
    let mut ticks = interval(INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut stop = std::pin::pin!(daemon::asked_to_stop());
    loop {
        tokio::select! {
            Some(input) = inputs.recv() => {
                let mut input = Some(input);
                while let Some(next) = input {
                    match next {
                        WatchedObject::Agent(event) => drop(agents.apply(event)),
                        WatchedObject::Group(event) => drop(groups.apply(event)),
                        WatchedObject::Node(event) => drop(nodes.apply(event)),
                    }
                    input = inputs.try_recv().ok();
                }
            }
            _ = ticks.tick() => {}
            signal = &mut stop => {
                tracing::info!(signal = signal?, "stopping");
                loader.report(&[]);
                return Ok(());
            }
        }
        let node = nodes
            .objects()
            .values()
            .next()
            .filter(|_| agents.is_ready() && groups.is_ready());
        if let Some(object) = node {
            let agents: Vec<&LBNodeAgent> = agents.objects().values().map(AsRef::as_ref).collect();
            let groups: Vec<&ServiceGroup> = groups.objects().values().map(AsRef::as_ref).collect();
            loader.look(&agents, &groups, &read_node(object)).await;
        }
    }
}

fn read_node(object: &NodeObject) -> BgpNode {
    let status = object.status.as_ref();
    let addresses = status
        .and_then(|status| status.addresses.as_ref())
        .into_iter()
        .flatten();
    let internal = addresses.filter(|address| address.type_ == "InternalIP");
    BgpNode {
        name: object.metadata.name.clone().unwrap_or_default(),
        labels: object.metadata.labels.clone().unwrap_or_default(),
        addresses: internal.filter_map(|address| address.address.parse().ok()).collect(),
        network: NodeRoutes::read(),
    }
}

/// Loads configurations into the routing daemon.
struct Loader {
    daemon: Daemon,
    directory: PathBuf,
    passwords: PathBuf,
    /// The last settings without a problem.
    valid: Option<DaemonSettings>,
    /// The settings that the daemon has, or refused with this error.
    loaded: Option<(DaemonSettings, Result<(), String>)>,
    reported: Option<String>,
}

/// Configuration of FRR's daemons, kept for the next start of this program.
#[derive(Serialize, Deserialize)]
struct Running {
    /// The sockets of bgpd and bfdd, which are new when the daemons are.
    sockets: [(u64, i64); 2],
    config: frr::FrrConfig,
}

impl Loader {
    fn new(flags: &BgpFlags) -> Self {
        Self {
            daemon: flags.routing_daemon.clone(),
            directory: flags.directory.clone(),
            passwords: flags.passwords.clone(),
            valid: None,
            loaded: None,
            reported: None,
        }
    }

    /// Decides on the sessions and loads them if they differ from those of the daemon.
    async fn look(&mut self, agents: &[&LBNodeAgent], groups: &[&ServiceGroup], node: &BgpNode) {
        let (groups, mut problems) = read_groups(groups);
        let means = Means {
            kind: self.daemon.kind,
            groups: &groups,
            password: &|secret| read_password(&self.passwords, secret),
        };
        let decision = decide(agents, node, means);
        problems.extend(decision.problems);
        let settings = if problems.is_empty() {
            self.valid = Some(decision.settings.clone());
            decision.settings
        } else if let Some(valid) = &self.valid {
            problems.push("the node keeps its last valid BGP configuration".to_owned());
            valid.clone()
        } else {
            decision.settings
        };
        if let Err(why) = self.load(settings).await {
            problems.push(why);
        }
        self.report(&problems);
    }

    async fn load(&mut self, settings: DaemonSettings) -> Result<(), String> {
        let is_new = self.loaded.as_ref().is_none_or(|(loaded, _)| *loaded != settings);
        match self.daemon.kind {
            Kind::Bird if !is_new => {}
            Kind::Bird => match self.load_bird(&bird::text(&settings)).await {
                // BIRD is starting: it reads the file by itself, perhaps before it was replaced.
                Load::Absent => return Ok(()),
                Load::Done(result) => self.loaded = Some((settings, result)),
            },
            Kind::Frr => match self.load_frr(&settings, is_new).await {
                Load::Absent => return Ok(()),
                Load::Done(result) if is_new || result.is_err() => self.loaded = Some((settings, result)),
                Load::Done(_) => {}
            },
        }
        self.loaded.as_ref().map_or(Ok(()), |(_, result)| result.clone())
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
            _ => replace().map_or_else(|why| Load::Done(Err(why)), |()| Load::Absent),
        }
    }

    async fn load_frr(&self, settings: &DaemonSettings, is_new: bool) -> Load {
        let bfdd = self.daemon.socket.with_file_name("bfdd.vty");
        let (Ok(one), Ok(other)) = (identity(&self.daemon.socket), identity(&bfdd)) else {
            return Load::Absent;
        };
        let sockets = [one, other];
        let kept = self.directory.join("frr.json");
        let running = std::fs::read(&kept).ok();
        let running = running.and_then(|json| serde_json::from_slice::<Running>(&json).ok());
        let running = running.filter(|running| running.sockets == sockets);
        if !is_new && running.is_some() {
            return Load::Done(Ok(()));
        }
        let config = match frr::FrrConfig::new(settings) {
            Ok(config) => config,
            Err(why) => return Load::Done(Err(why)),
        };
        let commands = config.commands(running.as_ref().map(|running| &running.config));
        let sent = async {
            // bgpd refers to the profile of bfdd.
            let mut refused = send(&self.daemon.socket.with_file_name("zebra.vty"), &commands.zebra).await?;
            refused.extend(send(&bfdd, &commands.bfdd).await?);
            refused.extend(send(&self.daemon.socket, &commands.bgpd).await?);
            Ok::<_, String>(refused)
        };
        // A daemon that ends has another socket when it is back.
        let sent = sent
            .await
            .inspect_err(|error| tracing::warn!(error, "FRR is not configured, will try again"));
        let Ok(refused) = sent else {
            return Load::Absent;
        };
        let running = Running { sockets, config };
        let json = serde_json::to_vec(&running).unwrap_or_default();
        let written = write_secretly(&kept, &json).map_err(|error| format!("cannot write {}: {error}", kept.display()));
        let result = match refused.first() {
            Some(refused) => Err(format!("FRR refuses {refused}")),
            None => written,
        };
        tracing::info!(?result, "FRR has another configuration");
        Load::Done(result)
    }

    /// Writes the problems for the node agent.
    fn report(&mut self, problems: &[String]) {
        let text = problems.join("; ");
        if self.reported.as_ref() == Some(&text) {
            return;
        }
        let file = problem_file(&self.daemon.socket);
        let written = if text.is_empty() {
            match std::fs::remove_file(&file) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(()),
            }
        } else {
            tracing::warn!("{text}");
            std::fs::write(&file, &text)
        };
        if let Err(error) = written {
            tracing::warn!(file = %file.display(), %error, "the node agent cannot report this");
        }
        self.reported = Some(text);
    }
}

/// Result of an attempt to load a configuration.
enum Load {
    /// The daemon is not there yet.
    Absent,
    /// The daemon has it, or refuses it.
    Done(Result<(), String>),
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
