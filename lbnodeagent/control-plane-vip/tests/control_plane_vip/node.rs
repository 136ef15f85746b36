//! The program on one host.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::sync::atomic::{AtomicUsize, Ordering};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use crate::network::{Host, Network, wait_until};

/// Starts a program with the capabilities of the static Pod.
const POD_LAUNCHER: &str = "setpriv --bounding-set=-all,+net_admin,+net_raw";

/// A file that is removed when it is dropped.
pub(crate) struct TempFile(PathBuf);

impl TempFile {
    pub(crate) fn new(content: &str) -> Self {
        static COUNT: AtomicUsize = AtomicUsize::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = std::env::temp_dir().join(format!("api-address-{}-{number}", std::process::id()));
        fs::write(&path, content).unwrap();
        Self(path)
    }

    pub(crate) fn path(&self) -> &str {
        self.0.to_str().unwrap()
    }
}

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

/// Prints its log if the test fails.
pub(crate) struct Node {
    pub(crate) host: Host,
    process: Child,
    /// Shared by all processes of this node.
    log: TempFile,
}

impl Node {
    pub(crate) fn start(host: &Host, arguments: &str) -> Self {
        Self::start_with_launcher(host, POD_LAUNCHER, arguments)
    }

    pub(crate) fn start_with_launcher(host: &Host, launcher: &str, arguments: &str) -> Self {
        let log = TempFile::new("");
        Self {
            host: host.clone(),
            process: spawn_process(host, launcher, arguments, &log),
            log,
        }
    }

    /// Starts nodes on new hosts.
    pub(crate) fn start_all<const N: usize>(network: &Network, numbers: [u8; N], arguments: &str) -> [Self; N] {
        let hosts = numbers.map(|number| network.add_host(number));
        hosts.map(|host| Self::start(&host, arguments))
    }

    pub(crate) fn kill(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }

    /// Kills the process, and starts another at once.
    pub(crate) fn restart(&mut self, arguments: &str) {
        self.kill();
        self.process = spawn_process(&self.host, POD_LAUNCHER, arguments, &self.log);
    }

    pub(crate) fn terminate(&mut self) {
        kill(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGTERM).unwrap();
        assert!(self.wait_for_exit().success());
    }

    pub(crate) fn wait_for_exit(&mut self) -> ExitStatus {
        wait_until("the process ends", || self.process.try_wait().unwrap().is_some());
        self.process.wait().unwrap()
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.log.path()).unwrap()
    }

    #[track_caller]
    pub(crate) fn wait_for_log(&self, text: &str) {
        wait_until(&format!("the log has {text:?}"), || self.log().contains(text));
    }

    /// Waits until both the log and `/readyz` name a problem.
    #[track_caller]
    pub(crate) fn wait_for_problem(&self, text: &str) {
        self.wait_for_log(text);
        wait_until(&format!("/readyz fails with {text:?}"), || {
            let response = self.get("/readyz");
            response.contains(" 503 ") && response.contains(text)
        });
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.get("/readyz").contains(" 200 ")
    }

    /// The value of `purelb_api_address_NAME`; `None` until the process serves it.
    pub(crate) fn metric(&self, name: &str) -> Option<u64> {
        let prefix = format!("purelb_api_address_{name} ");
        let response = self.get("/metrics");
        response
            .lines()
            .find_map(|line| line.strip_prefix(&prefix)?.parse().ok())
    }

    #[track_caller]
    pub(crate) fn wait_for_metric(&self, name: &str, value: u64) {
        wait_until(&format!("{name} is {value}"), || self.metric(name) == Some(value));
    }

    /// The whole response; empty if the port is closed.
    fn get(&self, path: &str) -> String {
        let mut response = String::new();
        if let Ok(mut stream) = self.host.enter(|| TcpStream::connect("127.0.0.1:7939")) {
            let _ = stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes());
            let _ = stream.read_to_string(&mut response);
        }
        response
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let thread = std::thread::current();
            let case = thread.name().unwrap_or_default();
            eprintln!("Log of the node on {} in {case}:\n{}", self.host.port(), self.log());
        }
    }
}

fn spawn_process(host: &Host, launcher: &str, arguments: &str, log: &TempFile) -> Child {
    let mut launcher = launcher.split_whitespace();
    let mut command = Command::new(launcher.next().unwrap());
    command
        .args(launcher)
        .args([env!("CARGO_BIN_EXE_lbnodeagent"), "api-address"])
        .args(arguments.split_whitespace())
        .stderr(File::options().append(true).open(log.path()).unwrap());
    host.enter(|| command.spawn().unwrap())
}

/// The indexes of the nodes whose kernel has the addresses.
pub(crate) fn holders(nodes: &[Node], addresses: &str) -> Vec<usize> {
    let indexes = 0..nodes.len();
    indexes.filter(|index| nodes[*index].host.has(addresses)).collect()
}

/// Waits until exactly one node has the addresses and all nodes name it. Returns its index.
#[track_caller]
pub(crate) fn wait_for_holder(nodes: &[Node], addresses: &str) -> usize {
    let first = addresses.split(',').next().unwrap();
    let mut found = Vec::new();
    wait_until("all nodes follow one holder", || {
        found = holders(nodes, addresses);
        let [holder] = found[..] else { return false };
        let metric = format!("holder{{node=\"{}\"}}", nodes[holder].host.address(first));
        let peers = Some(nodes.len() as u64 - 1);
        let agrees = |node: &Node| node.metric(&metric) == Some(1) && node.metric("peers") == peers && node.is_ready();
        nodes.iter().all(agrees)
    });
    found[0]
}
