//! Routing daemons with a test's own configuration, on any host of the lab.
//!
//! Nodes run BIRD and FRR of the chart's images. Other hosts run those of the machine, so sessions connect different
//! versions.
//!
//! The configurations are the files under `topologies/`, in the daemons' own languages, so that they can be read and
//! copied. Two things are filled in: `$NAME` becomes a value, and lines with `$PEER` are repeated for each peer.

use std::net::{Ipv4Addr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};

use crate::lab::Lab;
use crate::net::LabNode;
use crate::process::Process;
use crate::routing_daemon_pods::image_command;
use crate::wait::wait_until;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SpeakerKind {
    /// BIRD 2.
    Bird,
    /// FRR: zebra, bgpd and bfdd.
    Frr,
    /// `GoBGP`. On nodes, `topologies/ebgp/gobgp-feed` passes it the addresses of kube-lb0.
    GoBgp,
}

/// A running routing daemon. Dropping the handle leaves it running.
#[derive(Clone)]
pub struct BgpSpeaker {
    lab: Lab,
    daemon: SpeakerKind,
    ns: String,
    /// Arguments before each command. They enter the daemon's image on a node, and are empty on other hosts.
    command_prefix: Vec<String>,
    processes: Vec<Process>,
}

/// A configuration of `topologies/`, filled in.
#[derive(Debug, Clone, Default)]
pub struct SpeakerConfig(String);

impl SpeakerConfig {
    /// Reads `topologies/FILE`.
    pub fn from_file(file: &str) -> Result<Self> {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("topologies").join(file);
        let text = std::fs::read_to_string(&path).with_context(|| format!("reading {}", path.display()))?;
        Ok(Self(text))
    }

    pub const fn from_text(text: String) -> Self {
        Self(text)
    }

    /// Replaces `$NAME` by a value.
    #[must_use]
    pub fn with_value(self, name: &str, value: &str) -> Self {
        Self(self.0.replace(&format!("${name}"), value))
    }

    /// Repeats the lines with `$NAME` for each of these values; without any they are gone.
    #[must_use]
    pub fn with_repeated_lines<S: AsRef<str>>(self, name: &str, values: impl IntoIterator<Item = S>) -> Self {
        let rows = values
            .into_iter()
            .map(|value| vec![(name.to_owned(), value.as_ref().to_owned())]);
        self.repeat_lines(name, &rows.collect::<Vec<_>>())
    }

    /// Repeats the lines with `$PEER` (a name), `$PEER_IPV4` and `$PEER_IPV6` for each of these nodes.
    #[must_use]
    pub fn with_nodes<'a>(self, nodes: impl IntoIterator<Item = &'a LabNode>) -> Self {
        self.with_peers(nodes.into_iter().map(|node| (node.ns.as_str(), node.ipv4, node.ipv6)))
    }

    /// Repeats the lines with `$PEER` (a name), `$PEER_IPV4` and `$PEER_IPV6` for each of these hosts.
    #[must_use]
    pub fn with_peers<'a>(self, peers: impl IntoIterator<Item = (&'a str, Ipv4Addr, Ipv6Addr)>) -> Self {
        self.with_hosts("PEER", peers)
    }

    /// Repeats the lines with `$NAME`, `$NAME_IPV4` and `$NAME_IPV6` for each host. Without hosts, the lines are
    /// removed.
    #[must_use]
    pub fn with_hosts<'a>(
        self,
        placeholder: &str,
        hosts: impl IntoIterator<Item = (&'a str, Ipv4Addr, Ipv6Addr)>,
    ) -> Self {
        let rows = hosts.into_iter().map(|(name, ipv4, ipv6)| {
            vec![
                (format!("{placeholder}_IPV4"), ipv4.to_string()),
                (format!("{placeholder}_IPV6"), ipv6.to_string()),
                (placeholder.to_owned(), name.to_owned()),
            ]
        });
        self.repeat_lines(placeholder, &rows.collect::<Vec<_>>())
    }

    /// Repeats the lines with `$NAME` for each row of names and values.
    fn repeat_lines(self, name: &str, rows: &[Vec<(String, String)>]) -> Self {
        let placeholder = format!("${name}");
        let mut filled = Self(String::new());

        for line in self.0.split_inclusive('\n') {
            if line.contains(&placeholder) {
                for row in rows {
                    let line = Self(line.to_owned());
                    let line = row
                        .iter()
                        .fold(line, |line, (name, value)| line.with_value(name, value));
                    filled.0 += &line.0;
                }
            } else {
                filled.0 += line;
            }
        }
        filled
    }

    /// Adds a prefix to FRR's prefix list `VIPS`, or `VIPS6` for IPv6.
    #[must_use]
    pub fn with_permitted_prefix(self, prefix: &str) -> Self {
        let (list, max_length) = if prefix.contains(':') {
            ("ipv6 prefix-list VIPS6", 128)
        } else {
            ("ip prefix-list VIPS", 32)
        };
        Self(format!("{}{list} permit {prefix} le {max_length}\n", self.0))
    }

    /// Replaces a part of the text, as an operator does who edits the file.
    #[must_use]
    pub fn with_replacement(self, from: &str, to: &str) -> Self {
        Self(self.0.replace(from, to))
    }

    pub fn text(&self) -> &str {
        &self.0
    }

    /// Fills in a node's own `$IPV4` and `$IPV6`.
    #[must_use]
    pub fn for_node(self, node: &LabNode) -> Self {
        self.with_value("IPV4", &node.ipv4.to_string())
            .with_value("IPV6", &node.ipv6.to_string())
    }
}

impl Lab {
    /// Starts a routing daemon in a namespace and returns when it responds.
    pub async fn start_speaker(&self, daemon: SpeakerKind, ns: &str, config: &SpeakerConfig) -> Result<BgpSpeaker> {
        self.start_speaker_from(self.node(ns).is_ok(), daemon, ns, config).await
    }

    /// Starts the version of the chart's image, also on a host that is no node.
    pub async fn start_image_speaker(
        &self,
        daemon: SpeakerKind,
        ns: &str,
        config: &SpeakerConfig,
    ) -> Result<BgpSpeaker> {
        self.start_speaker_from(true, daemon, ns, config).await
    }

    async fn start_speaker_from(
        &self,
        uses_image: bool,
        daemon: SpeakerKind,
        ns: &str,
        config: &SpeakerConfig,
    ) -> Result<BgpSpeaker> {
        let mut command_prefix = match daemon {
            SpeakerKind::Bird if uses_image => image_command("bird")?,
            SpeakerKind::Frr if uses_image => image_command("frr")?,
            _ => Vec::new(),
        };
        if !command_prefix.is_empty() {
            command_prefix.push("--".to_owned());
        }

        let mut speaker = BgpSpeaker {
            lab: self.clone(),
            daemon,
            ns: ns.to_owned(),
            command_prefix,
            processes: Vec::new(),
        };
        match daemon {
            SpeakerKind::Bird => speaker.start_bird(config).await,
            SpeakerKind::Frr => speaker.start_frr(config).await,
            SpeakerKind::GoBgp => speaker.start_gobgp(config).await,
        }
        .with_context(|| format!("starting {daemon:?} in {ns}"))?;
        Ok(speaker)
    }
}

impl BgpSpeaker {
    /// Runs a command of the daemon's own shell: `birdc`, `vtysh` or `gobgp`.
    pub async fn run_cli(&self, command: &str) -> Result<String> {
        let words = command.split_whitespace();
        match self.daemon {
            SpeakerKind::Bird => {
                let socket = self.bird_socket();
                let argv = ["birdc", "-s", &socket].into_iter().chain(words);
                self.exec(argv).await
            }
            SpeakerKind::Frr => {
                self.exec(["vtysh", "--vty_socket", &self.frr_directory(), "-c", command])
                    .await
            }
            SpeakerKind::GoBgp => self.exec(["gobgp"].into_iter().chain(words)).await,
        }
    }

    /// The control socket, in the format of the node agent's flag. `GoBGP` has none.
    pub fn control_socket(&self) -> String {
        match self.daemon {
            SpeakerKind::Bird => format!("bird={}", self.bird_socket()),
            SpeakerKind::Frr | SpeakerKind::GoBgp => format!("frr={}/bgpd.vty", self.frr_directory()),
        }
    }

    /// Gives BIRD another configuration, as an operator does who edits the file.
    pub async fn reconfigure(&self, config: &SpeakerConfig) -> Result<()> {
        anyhow::ensure!(
            self.daemon == SpeakerKind::Bird,
            "only BIRD reads its configuration anew"
        );
        std::fs::write(self.lab.host_path(&self.file_path("conf")), &config.0)?;
        self.run_cli("configure").await.map(drop)
    }

    /// Stops it, the last daemon first: sessions end in order, and routes are taken out of the kernel.
    pub async fn stop(&self) -> Result<()> {
        for process in self.processes.iter().rev() {
            process.stop().await?;
        }
        Ok(())
    }

    fn file_path(&self, extension: &str) -> String {
        format!("/run/lab/{:?}-{}.{extension}", self.daemon, self.ns).to_lowercase()
    }

    fn bird_socket(&self) -> String {
        self.file_path("ctl")
    }

    fn frr_directory(&self) -> String {
        format!("/run/frr/{}", self.ns)
    }

    /// Runs a program beside the daemon. On a node, that is a program of the daemon's image.
    async fn exec<'a>(&'a self, argv: impl IntoIterator<Item = &'a str>) -> Result<String> {
        self.lab.exec(&self.ns, self.prefixed_command(argv)).await
    }

    fn prefixed_command<'a>(&'a self, argv: impl IntoIterator<Item = &'a str>) -> Vec<&'a str> {
        self.command_prefix.iter().map(String::as_str).chain(argv).collect()
    }

    fn start_program(&mut self, name: &str, argv: &[&str]) -> Result<()> {
        let name = format!("{name}-{}", self.ns);
        let argv = self.prefixed_command(argv.iter().copied());
        let process = self.lab.start_process(&self.ns, &name, argv, &[])?;
        self.processes.push(process);
        Ok(())
    }

    /// Waits until a program that talks to the daemon succeeds.
    async fn wait_for_success(&self, argv: &[&str]) -> Result<()> {
        wait_until(
            &format!("`{}` succeeds", argv.join(" ")),
            Duration::from_secs(30),
            async || {
                self.processes.iter().try_for_each(Process::ensure_running)?;
                self.exec(argv.iter().copied()).await.map(drop)
            },
        )
        .await
    }

    async fn start_bird(&mut self, config: &SpeakerConfig) -> Result<()> {
        let (path, socket) = (self.file_path("conf"), self.bird_socket());
        std::fs::write(self.lab.host_path(&path), &config.0)?;
        self.start_program("bird", &["bird", "-f", "-c", &path, "-s", &socket])?;
        self.wait_for_success(&["birdc", "-s", &socket, "show", "status"]).await
    }

    /// Starts FRR's daemons empty and configures them with vtysh, as FRR's own start script does.
    async fn start_frr(&mut self, config: &SpeakerConfig) -> Result<()> {
        let directory = self.frr_directory();
        std::fs::create_dir_all(self.lab.host_path(&directory))?;
        self.exec(["chown", "frr:frr", &directory]).await?;

        // In FRR 10, mgmtd configures zebra.
        let has_mgmtd = self.exec(["test", "-x", "/usr/lib/frr/mgmtd"]).await.is_ok();
        let mgmtd = has_mgmtd.then_some("mgmtd");
        for daemon in mgmtd.into_iter().chain(["zebra", "bgpd", "bfdd"]) {
            let pid_file = format!("{directory}/{daemon}.pid");
            let program = format!("/usr/lib/frr/{daemon}");
            let bfd = format!("{directory}/bfdd.sock");
            let mut argv = vec![&program as &str, "-N", &self.ns, "-u", "frr", "-g", "frr"];
            argv.extend(["--vty_socket", &directory, "-i", &pid_file, "--log", "stdout"]);
            if daemon != "mgmtd" {
                argv.extend(["-f", "/dev/null"]);
            }
            // FRR 10 has no such socket.
            if daemon == "bfdd" && self.command_prefix.is_empty() {
                argv.extend(["--bfdctl", &bfd]);
            }
            let argv: Vec<String> = argv.into_iter().map(ToOwned::to_owned).collect();
            let argv: Vec<&str> = argv.iter().map(String::as_str).collect();

            self.start_program(daemon, &argv)?;
            // bgpd gives up for a while when zebra is not there yet.
            let version = ["vtysh", "--vty_socket", &directory, "-d", daemon, "-c", "show version"];
            self.wait_for_success(&version).await?;
        }

        let path = self.file_path("conf");
        std::fs::write(self.lab.host_path(&path), &config.0)?;
        let argv = ["vtysh", "--vty_socket", &directory, "-f", &path];
        self.exec(argv).await.map(drop)
    }

    async fn start_gobgp(&mut self, config: &SpeakerConfig) -> Result<()> {
        let path = self.file_path("toml");
        std::fs::write(self.lab.host_path(&path), &config.0)?;
        self.start_program("gobgpd", &["gobgpd", "-f", &path, "--api-hosts", "127.0.0.1:50051"])?;
        self.wait_for_success(&["gobgp", "global"]).await?;
        self.start_program(
            "gobgp-feed",
            &[concat!(env!("CARGO_MANIFEST_DIR"), "/topologies/ebgp/gobgp-feed")],
        )
    }
}
