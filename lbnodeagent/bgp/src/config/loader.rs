//! Loads configurations into BIRD or FRR, and keeps the last valid one.
//!
//! The daemon's configuration and the last valid settings are stored in a Pod directory that both containers share. The
//! route policies of former pools are stored in a directory on the node, so that they outlive the Pod.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crds::bgp::SecretKey;
use crds::problem::ProblemSource;
use crds::{LBNodeAgent, ServiceGroup};
use decisions::placement::kernel::{KernelAddress, KernelSnapshot};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::kernel_addresses::{aggregated_addresses, explicit_prefixes, host_addresses, vip_subnets};
use super::kernel_routes::GatewaysAndSubnets;
use super::listen_port::ListenPort;
use super::recorded_routes::RecordedRoutes;
use super::route_policy::RoutePolicyTable;
use super::state_file::{PersistedValue, describe_write_error, read_json, write_json, write_private_file};
use super::{BgpNode, DaemonConfig, DaemonSettings, SessionInputs, bird, frr, plan_sessions};
use crate::daemon_client::{BirdClient, FrrClient, connect_to_daemon, query_daemon};
use crate::problem_file;
use crate::status::frr::SHOW_NEIGHBORS;
use crate::status::{DaemonKind, DaemonSocket};

/// The timeout for BIRD to load a configuration, or for FRR to run one command. It applies per command because a dozen
/// ServiceGroups need hundreds of FRR commands.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);
/// How often FRR is checked for stalled sessions. This is also how long a restarted session gets to come up before BFD
/// is enabled again.
const BFD_CHECK_INTERVAL: Duration = Duration::from_millis(1500);
/// How long a new neighbor gets to connect before BFD is enabled. FRR makes its first attempt after one or two seconds.
const BFD_START_DELAY: Duration = Duration::from_secs(3);
/// The minimum time between session restarts without BFD. BFD is enabled in between, because some routers won't open a
/// session without it.
const BFD_RESTART_INTERVAL: Duration = Duration::from_secs(7);
/// The maximum number of rejected FRR commands to quote in a problem message.
const MAX_QUOTED_REJECTIONS: usize = 3;
/// The name of the file in the Pod's directory that stores [`SavedFrrState`].
const FRR_STATE_FILE: &str = "frr.json";
/// FRR's start script runs bfdd while this file in the Pod's directory has content.
const BFD_REQUEST_FILE: &str = "bfd";

/// The objects that the BGP configuration of a node depends on.
#[derive(Debug)]
pub struct BgpObjects<'a> {
    /// The LBNodeAgents in the installation namespace.
    pub agents: Vec<&'a LBNodeAgent>,
    /// The ServiceGroups in the installation namespace.
    pub groups: Vec<&'a ServiceGroup>,
    pub node: &'a Node,
}

/// What is wrong with a node's BGP configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConfigProblems {
    pub messages: Vec<String>,
    pub source: ProblemSource,
}

/// Loads configurations into the routing daemon.
pub struct ConfigLoader {
    daemon: DaemonSocket,
    directory: PathBuf,
    passwords: PathBuf,
    /// The last settings that had no problems and that the daemon accepted.
    last_valid: PersistedValue<Option<DaemonSettings>>,
    policies: PersistedValue<RoutePolicyTable>,
    /// All subnets that VIPs have been in since the Pod started: see [`explicit_prefixes`].
    seen_subnets: PersistedValue<BTreeSet<IpNet>>,
    listen_port: ListenPort,
    /// The configuration that was last sent to the daemon.
    loaded: Option<DaemonConfig>,
    /// A configuration that the daemon rejected, with the error. It isn't retried if there are valid settings to fall
    /// back to.
    rejected: Option<(DaemonConfig, String)>,
    next_bfd_check: Instant,
    next_bfd_restart: Instant,
}

/// The configuration that FRR's daemons currently have. It is saved so that a restarted sidecar can send only the
/// differences.
#[derive(Serialize, Deserialize)]
struct SavedFrrState {
    /// The identities of bgpd's and bfdd's sockets, which change when a daemon restarts. The value for bfdd is zero
    /// while BFD isn't used.
    sockets: [(u64, i64); 2],
    config: frr::FrrConfig,
}

/// The result of loading a configuration, if there was no error.
enum ConfigLoadOutcome {
    /// The daemon isn't running yet.
    DaemonAbsent,
    Loaded,
}

impl ConfigLoader {
    /// The loader writes its files to `directory`, and reads the Secrets that are mounted under `passwords`.
    pub fn new(daemon: DaemonSocket, directory: PathBuf, passwords: PathBuf) -> Self {
        let node_file = |name| problem_file::path(&daemon.socket).with_file_name(name);
        Self {
            last_valid: PersistedValue::from_file(directory.join("valid.json")),
            policies: PersistedValue::from_file(node_file("routes.json")),
            seen_subnets: PersistedValue::from_file(directory.join("seen-subnets.json")),
            listen_port: ListenPort::new(daemon.kind, directory.clone(), node_file("active-neighbors.json")),
            daemon,
            directory,
            passwords,
            loaded: None,
            rejected: None,
            next_bfd_check: Instant::now(),
            next_bfd_restart: Instant::now(),
        }
    }

    /// Computes the configuration, loads it if it differs from the daemon's, and returns the problems.
    pub async fn reconcile(
        &mut self,
        objects: &BgpObjects<'_>,
        routes: GatewaysAndSubnets,
        kernel: &KernelSnapshot,
    ) -> ConfigProblems {
        let (policies, mut problems) = self.policies.value.with_groups(&objects.groups);
        self.policies.set(policies);
        if !problems.is_empty() {
            problems.push("the node keeps the last valid routes of the groups".to_owned());
        }

        let ctx = SessionInputs {
            kind: self.daemon.kind,
            kernel,
            read_password: &|secret| read_password(&self.passwords, secret),
        };
        let plan = plan_sessions(&objects.agents, &parse_node(objects.node, routes, kernel), ctx);
        let mut is_valid = plan.problems.is_empty();
        problems.extend(plan.problems);

        // If there are no earlier valid settings to keep, apply the new ones despite their problems, so that at least
        // the valid neighbors get sessions.
        if (is_valid || self.last_valid.value.is_none())
            && let Err(error) = self.apply_settings(plan.settings, is_valid, kernel).await
        {
            problems.push(error);
            is_valid = false;
        }
        if !is_valid && self.last_valid.value.is_some() {
            problems.push("the node keeps its last valid BGP configuration".to_owned());
            // This also rolls back a rejected change, which FRR may have applied in part.
            self.load_last_valid(kernel).await;
        }

        problems.extend(plan.warnings);
        problems.extend(self.listen_port.problems());
        problems.extend(self.policies.read_error.iter().map(|error| {
            format!(
                "{error}. The node has lost the routes of pools that were changed or deleted, and may advertise their \
                 VIPs to other neighbors. Check those VIPs, then delete the node's {} Pod to clear this problem",
                self.daemon.kind
            )
        }));
        ConfigProblems {
            messages: problems,
            source: plan.source.unwrap_or_default(),
        }
    }

    /// Adds the `routes` of groups that were deleted before this node could see them.
    pub(super) fn add_records(&mut self, recorded: &RecordedRoutes, groups: &[&ServiceGroup]) {
        let (current, _) = self.policies.value.with_groups(groups);
        self.policies.set(current.with_records(recorded, groups));
    }

    /// Call this for every kernel snapshot, even before the daemon is configured, because zebra tracks addresses from
    /// the moment that it starts.
    pub(super) fn record_subnets(&mut self, kernel: &KernelSnapshot) {
        self.seen_subnets.set(&self.seen_subnets.value | &vip_subnets(kernel));
    }

    /// Whether the daemon has received a configuration.
    pub(super) const fn is_loaded(&self) -> bool {
        self.loaded.is_some()
    }

    /// Detects the neighbors from which the daemon must accept incoming connections. They are included in the next
    /// configuration.
    pub(super) async fn detect_active_neighbors(&mut self) {
        let settings = self.loaded.as_ref().map(|loaded| &loaded.settings);
        if self.listen_port.record_attempts(settings)
            && let Some(settings) = settings
            && let Ok(Ok(sessions)) = timeout(COMMAND_TIMEOUT, query_daemon(&self.daemon)).await
        {
            self.listen_port.record_sessions(settings, &sessions);
        }
    }

    /// Saves the neighbors that the next Pod should listen for. Call this while the daemon is still running.
    pub(super) fn remember_active_neighbors(&mut self) {
        if let Some(loaded) = &self.loaded {
            self.listen_port.remember_neighbors(&loaded.settings);
        }
    }

    /// Loads the last valid settings, combined with the node's current addresses. This works without the API server.
    pub(super) async fn load_last_valid(&mut self, kernel: &KernelSnapshot) {
        if let Some(settings) = self.last_valid.value.clone() {
            let config = self.build_config(settings, kernel);
            let _ = self.load(&config).await;
        }
    }

    /// Restarts the sessions that FRR won't open by itself: see [`frr::FrrConfig::restart_commands`].
    pub(super) async fn restart_stalled_sessions(&mut self) {
        if self.daemon.kind != DaemonKind::Frr || !self.is_loaded() || Instant::now() < self.next_bfd_check {
            return;
        }
        let Some(saved) = read_json::<SavedFrrState>(&self.directory.join(FRR_STATE_FILE)) else {
            return;
        };

        let socket = &self.daemon.socket;
        let may_restart = Instant::now() >= self.next_bfd_restart;
        let sent = timeout(COMMAND_TIMEOUT, async {
            let mut frr = FrrClient::new(connect_to_daemon(socket).await.ok()?);
            let states = serde_json::from_str(&frr.query(SHOW_NEIGHBORS).await.ok()?).ok()?;
            let commands = saved.config.restart_commands(&states, may_restart);
            let rejected = send_frr_commands(socket, &commands).await.ok()?;
            Some((commands, rejected))
        });

        if let Ok(Some((commands, rejected))) = sent.await
            && !commands.is_empty()
        {
            tracing::debug!(?commands, ?rejected, "restarting sessions that FRR does not open");
            if may_restart {
                self.next_bfd_restart = Instant::now() + BFD_RESTART_INTERVAL;
            }
        }
        self.next_bfd_check = Instant::now() + BFD_CHECK_INTERVAL;
    }

    /// Loads `settings`, and saves them as the last valid settings if `is_valid` is set and the daemon accepts them.
    async fn apply_settings(
        &mut self,
        settings: DaemonSettings,
        is_valid: bool,
        kernel: &KernelSnapshot,
    ) -> Result<(), String> {
        let config = self.build_config(settings, kernel);
        self.rejected
            .take_if(|(rejected, _)| rejected.settings != config.settings || rejected.policies != config.policies);

        if self.rejected.is_none() || self.last_valid.value.is_none() {
            match self.load(&config).await {
                Err(error) => self.rejected = Some((config, error)),
                Ok(ConfigLoadOutcome::Loaded) if is_valid && self.rejected.is_none() => {
                    self.last_valid.set(Some(config.settings));
                }
                Ok(_) => {}
            }
        }
        self.rejected.as_ref().map_or(Ok(()), |(_, error)| Err(error.clone()))
    }

    fn build_config(&mut self, settings: DaemonSettings, kernel: &KernelSnapshot) -> DaemonConfig {
        let aggregated = aggregated_addresses(kernel, &settings.interface);
        DaemonConfig {
            policies: self.policies.value.daemon_policies(&aggregated),
            explicit_prefixes: explicit_prefixes(
                kernel,
                &settings.interface,
                self.daemon.kind,
                &self.seen_subnets.value,
            ),
            listen_for: self.listen_port.select_peers(&settings),
            settings,
        }
    }

    async fn load(&mut self, config: &DaemonConfig) -> Result<ConfigLoadOutcome, String> {
        let is_new = self.loaded.as_ref() != Some(config);
        let outcome = match self.daemon.kind {
            DaemonKind::Bird if is_new => self.load_bird(&bird::render_config(config)).await,
            DaemonKind::Bird => Ok(ConfigLoadOutcome::Loaded),
            DaemonKind::Frr => self.load_frr(config, is_new).await,
        };

        match outcome {
            Ok(ConfigLoadOutcome::DaemonAbsent) => (self.loaded, self.rejected) = (None, None),
            _ if is_new => self.loaded = Some(config.clone()),
            _ => {}
        }
        outcome
    }

    async fn load_bird(&self, text: &str) -> Result<ConfigLoadOutcome, String> {
        let path = self.directory.join("bird.conf");
        let next_path = self.directory.join("bird.conf.next");
        write_private_file(&next_path, text.as_bytes()).map_err(|error| describe_write_error(&next_path, &error))?;

        let install = || std::fs::rename(&next_path, &path).map_err(|error| describe_write_error(&path, &error));
        let command = |action: &str, path: &Path| format!("configure {action}\"{}\"", path.display());

        let configured = timeout(COMMAND_TIMEOUT, async {
            let socket = connect_to_daemon(&self.daemon.socket).await.ok()?;
            let mut bird = BirdClient::new(socket).await.ok()?;
            if let Err(error) = bird.query(&command("check ", &next_path)).await {
                return Some(Err(format!("BIRD refuses the configuration: {error}")));
            }
            if let Err(error) = install() {
                return Some(Err(error));
            }
            Some(bird.query(&command("", &path)).await.map(drop))
        });

        let Ok(Some(result)) = configured.await else {
            // BIRD isn't responding, but will read the file when it starts. It may already have read the old file, so
            // report it as absent to try again later.
            return install().map(|()| ConfigLoadOutcome::DaemonAbsent);
        };
        tracing::info!(?result, "BIRD has another configuration");
        result.map(|()| ConfigLoadOutcome::Loaded)
    }

    async fn load_frr(&mut self, config: &DaemonConfig, is_new: bool) -> Result<ConfigLoadOutcome, String> {
        let uses_bfd = config.settings.uses_bfd();
        let mut bfdd_id = Ok((0, 0));
        if uses_bfd {
            request_bfdd(&self.directory, true);
            bfdd_id = socket_identity(&self.daemon.socket.with_file_name("bfdd.vty"));
        }
        let (Ok(bgpd_id), Ok(bfdd_id)) = (socket_identity(&self.daemon.socket), bfdd_id) else {
            return Ok(ConfigLoadOutcome::DaemonAbsent);
        };
        let sockets = [bgpd_id, bfdd_id];

        let state_file = self.directory.join(FRR_STATE_FILE);
        let mut saved = read_json::<SavedFrrState>(&state_file).filter(|saved| saved.sockets[0] == bgpd_id);
        match &mut saved {
            Some(saved) if saved.sockets != sockets => saved.config.forget_bfd_profile(),
            Some(_) if !is_new => return Ok(ConfigLoadOutcome::Loaded),
            _ => {}
        }

        let running = saved.as_ref().map(|saved| &saved.config);
        let config = frr::FrrConfig::new(config, running)?;
        let mut rejected = match send_to_frr_daemons(&self.daemon.socket, &config.commands_since(running)).await {
            Ok(rejected) => rejected,
            // The daemon is probably restarting. Its new socket will trigger a full configuration.
            Err(error) => {
                tracing::warn!(error, "FRR is not configured, will try again");
                return Ok(ConfigLoadOutcome::DaemonAbsent);
            }
        };

        if config.defers_bfd(running) {
            self.next_bfd_check = Instant::now() + BFD_START_DELAY;
        }
        // Only now tell the start script whether to run bfdd, because bfdd must not stop until bgpd has removed its BFD
        // sessions.
        request_bfdd(&self.directory, uses_bfd);

        let written = write_json(&state_file, &SavedFrrState { sockets, config });
        rejected.truncate(MAX_QUOTED_REJECTIONS);
        let result = if rejected.is_empty() {
            written
        } else {
            Err(format!("FRR refuses {}", rejected.join(", ")))
        };
        tracing::info!(?result, "FRR has another configuration");
        result.map(|()| ConfigLoadOutcome::Loaded)
    }
}

fn request_bfdd(directory: &Path, is_needed: bool) {
    let path = directory.join(BFD_REQUEST_FILE);
    let request: &[u8] = if is_needed { b"on" } else { b"" };
    if std::fs::read(&path).ok().as_deref() != Some(request)
        && let Err(error) = write_private_file(&path, request)
    {
        tracing::warn!("{}", describe_write_error(&path, &error));
    }
}

fn parse_node(object: &Node, mut routes: GatewaysAndSubnets, kernel: &KernelSnapshot) -> BgpNode {
    let own = kernel.addresses.iter().filter(|address| !address.is_managed);
    routes.other_connected.extend(own.filter_map(KernelAddress::subnet));

    let internal = object
        .status
        .iter()
        .flat_map(|status| &status.addresses)
        .flatten()
        .filter(|address| address.type_ == "InternalIP");
    BgpNode {
        name: object.metadata.name.clone().unwrap_or_default(),
        labels: object.metadata.labels.clone().unwrap_or_default(),
        internal_ips: internal.filter_map(|address| address.address.parse().ok()).collect(),
        host_addresses: host_addresses(kernel),
        routes,
    }
}

/// Sends the commands to each of FRR's daemons. Returns the commands that bfdd or bgpd rejected.
async fn send_to_frr_daemons(bgpd_socket: &Path, commands: &frr::FrrCommands) -> Result<Vec<String>, String> {
    send_frr_commands(&bgpd_socket.with_file_name("zebra.vty"), &commands.zebra).await?;
    // Configure bfdd first, because bgpd's commands refer to its profile.
    let mut rejected = send_frr_commands(&bgpd_socket.with_file_name("bfdd.vty"), &commands.bfdd).await?;
    rejected.extend(send_frr_commands(bgpd_socket, &commands.bgpd).await?);
    Ok(rejected)
}

/// Sends commands to one FRR daemon in a single configuration session. Returns the rejected commands, with any
/// passwords removed.
async fn send_frr_commands(socket: &Path, commands: &[String]) -> Result<Vec<String>, String> {
    if commands.is_empty() {
        return Ok(Vec::new());
    }

    let mut frr = FrrClient::new(connect_to_daemon(socket).await?);
    let mut rejected = Vec::new();
    let preamble = ["enable", "configure terminal"].into_iter();
    for command in preamble.chain(commands.iter().map(String::as_str)) {
        let reply = timeout(COMMAND_TIMEOUT, frr.execute(command)).await;
        let (reply, is_accepted) = reply.map_err(|_| format!("no answer within {COMMAND_TIMEOUT:?}"))??;
        if !is_accepted {
            let redacted = command.split(" password ").next().unwrap_or_default();
            rejected.push(format!("{redacted:?}: {}", reply.trim()));
        }
    }
    Ok(rejected)
}

/// Identifies a socket file by its inode and modification time. Both change when the socket is recreated, but not when
/// its owner changes.
fn socket_identity(socket: &Path) -> io::Result<(u64, i64)> {
    let metadata = std::fs::metadata(socket)?;
    Ok((metadata.ino(), metadata.mtime_nsec() ^ metadata.mtime()))
}

/// Reads a password from a Secret that is mounted under `directory`. Trailing newlines are removed, because files often
/// end with one.
fn read_password(directory: &Path, secret: &SecretKey) -> Result<String, String> {
    if [&secret.name, &secret.key]
        .into_iter()
        .any(|name| name.is_empty() || name.starts_with('.') || name.contains('/'))
    {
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a loader in `directory`, and returns its problems with `routes.json`.
    async fn file_problems(directory: &Path) -> Vec<String> {
        let daemon = format!("bird={}/bird.ctl", directory.display()).parse().unwrap();
        let mut loader = ConfigLoader::new(daemon, directory.to_owned(), directory.to_owned());
        let objects = BgpObjects {
            agents: Vec::new(),
            groups: Vec::new(),
            node: &Node::default(),
        };
        let (routes, kernel) = (GatewaysAndSubnets::default(), KernelSnapshot::default());
        let mut problems = loader.reconcile(&objects, routes, &kernel).await.messages;
        assert!(loader.directory.join("bird.conf").exists(), "{problems:?}");
        problems.retain(|problem| problem.contains("routes.json"));
        problems
    }

    #[tokio::test]
    async fn unparsable_routes_file_is_reported_until_a_restart() {
        let directory = std::env::temp_dir().join(format!("purelb-routes-{}", std::process::id()));
        std::fs::create_dir_all(directory.join("expected")).unwrap();
        assert_eq!(file_problems(&directory).await, [""; 0], "a new node has no file");

        for content in [&b""[..], b"{\"pools\":[{\"gro", b"{\"pools\":1}", b"\xff"] {
            std::fs::write(directory.join("expected/routes.json"), content).unwrap();
            std::fs::remove_file(directory.join("bird.conf")).unwrap();
            let problems = file_problems(&directory).await;
            assert!(
                matches!(&problems[..], [text] if text.starts_with("cannot read")),
                "{problems:?}"
            );
            assert_eq!(file_problems(&directory).await, [""; 0]);
        }
        std::fs::remove_dir_all(directory).unwrap();
    }
}
