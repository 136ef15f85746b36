//! Fixtures for tests with the real kernel, each in a private network namespace.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.
#![allow(dead_code)] // Each test binary compiles this module for itself and uses its own part.

use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use linux::kernel::{AddAddressOutcome, AddressChange, KernelClient, KernelError, Link, VipAddress};
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::socket::{AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, recvfrom, socket};
use serde_json::Value;

pub(crate) const GOSSIP_KEY: &[u8] = b"8sb7ikA5qHwQQqxc";

/// Runs a test on a thread in a network namespace of its own, with loopback up and a tokio runtime. Sockets and child
/// processes made there stay there. Without the right to make namespaces the test fails.
pub(crate) fn in_namespace(test: impl AsyncFnOnce() + Send + 'static) {
    let thread = std::thread::spawn(move || {
        unshare(CloneFlags::CLONE_NEWNET).expect("this test creates a network namespace: run it as root");
        ip("link set lo up");
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(test());
    });
    if let Err(panic) = thread.join() {
        std::panic::resume_unwind(panic);
    }
}

/// Runs the test of this name in a user namespace and a network namespace of its own. That needs a new process.
pub(crate) fn in_user_namespace(name: &str, test: impl FnOnce()) {
    if std::env::var_os("IN_USER_NAMESPACE").is_some() {
        return test();
    }

    let mut command = Command::new("unshare");
    command
        .args(["--map-root-user", "--net"])
        .arg(std::env::current_exe().unwrap());
    let output = command
        .args(["--exact", name])
        .env("IN_USER_NAMESPACE", "1")
        .output()
        .unwrap();
    assert!(
        String::from_utf8_lossy(&output.stdout).contains(" 1 passed"),
        "{output:?}"
    );
}

/// Runs `ip` in the namespace of the calling thread.
pub(crate) fn ip(arguments: &str) -> String {
    run_ip(&mut Command::new("ip"), arguments)
}

/// Adds a host address, and waits for its local route. For IPv6, the kernel creates that route in the background, even
/// without duplicate address detection.
pub(crate) fn add_usable_address(address: &str, link: &str) {
    let (family, flags) = if addr(address).is_ipv4() {
        ("-4", "")
    } else {
        ("-6", "nodad")
    };
    ip(&format!("address add {address} dev {link} {flags}"));
    let deadline = Instant::now() + Duration::from_secs(10);
    while ip(&format!("{family} route show table local {address}")).is_empty() {
        assert!(Instant::now() < deadline, "{address} has no local route");
    }
}

/// Appends the arguments to a command that runs `ip`, and returns its output.
fn run_ip(command: &mut Command, arguments: &str) -> String {
    let output = command.args(arguments.split_whitespace()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "ip {arguments}: {stderr}");
    String::from_utf8(output.stdout).unwrap()
}

pub(crate) fn run_nft(command: &str) -> String {
    let output = Command::new("nft").arg(command).output().unwrap();
    assert!(output.status.success(), "nft {command}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

pub(crate) fn addr(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) async fn find_link(name: &str) -> Link {
    let snapshot = KernelClient::connect().unwrap().snapshot().await.unwrap();
    snapshot.link_by_name(name).unwrap().clone()
}

/// Creates the veth pair, and returns a connection to the kernel and the index of `eth0`.
pub(crate) async fn kernel_with_eth0() -> (KernelClient, u32) {
    create_veth_pair();
    let kernel = KernelClient::connect().unwrap();
    let index = kernel.snapshot().await.unwrap().link_by_name("eth0").unwrap().index;
    (kernel, index)
}

/// The addresses of a link as `ip -j` shows them.
pub(crate) fn ip_addresses(link: &str) -> Vec<Value> {
    let links: Value = serde_json::from_str(&ip(&format!("-j address show dev {link}"))).unwrap();
    links[0]["addr_info"].as_array().cloned().unwrap_or_default()
}

/// A veth pair `eth0`–`far0` in this namespace, up at both ends, `eth0` with `10.31.0.1/16` and `2001:db8::1/64`.
pub(crate) fn create_veth_pair() {
    ip("link add eth0 type veth peer name far0");
    ip("link set eth0 up");
    ip("link set far0 up");
    ip("address add 10.31.0.1/16 dev eth0");
    ip("address add 2001:db8::1/64 dev eth0 nodad");
}

/// Captures every frame that arrives in this namespace.
pub(crate) struct FrameCapture(OwnedFd);

impl FrameCapture {
    pub(crate) fn open() -> Self {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        Self(socket(AddressFamily::Packet, SockType::Raw, flags, SockProtocol::EthAll).unwrap())
    }

    /// The frames that arrived on a link so far and that the filter accepts.
    pub(crate) fn frames(&self, link: u32, accepts: impl Fn(&[u8]) -> bool) -> Vec<Vec<u8>> {
        let frames = self.frames_with_links().into_iter();
        frames
            .filter_map(|(index, frame)| (index == link && accepts(&frame)).then_some(frame))
            .collect()
    }

    /// All frames that arrived so far, each with the index of its link.
    pub(crate) fn frames_with_links(&self) -> Vec<(u32, Vec<u8>)> {
        const PACKET_OUTGOING: u8 = 4;
        let mut frames = Vec::new();
        loop {
            let mut buffer = [0; 2048];
            match recvfrom::<LinkAddr>(self.0.as_raw_fd(), &mut buffer) {
                Ok((length, from)) => {
                    let from = from.unwrap();
                    if from.pkttype() != PACKET_OUTGOING {
                        frames.push((from.ifindex().try_into().unwrap(), buffer[..length].to_vec()));
                    }
                }
                Err(Errno::EAGAIN) => return frames,
                Err(errno) => panic!("{errno}"),
            }
        }
    }
}

/// The IP that a frame asks for, if the frame is an ARP probe from 0.0.0.0 or duplicate address detection.
pub(crate) fn probed_ip(frame: &[u8]) -> Option<IpAddr> {
    match frame[12..14] {
        [0x08, 0x06] if frame[28..32] == [0; 4] => Some(IpAddr::from(*frame[38..].first_chunk::<4>()?)),
        [0x86, 0xdd] if frame[22..38] == [0; 16] && frame[20] == 58 && frame[54] == 135 => {
            Some(IpAddr::from(*frame[62..].first_chunk::<16>()?))
        }
        _ => None,
    }
}

/// A process in a further namespace, with the far end of the veth pair.
pub(crate) struct NeighborHost(Child);

impl NeighborHost {
    pub(crate) fn new() -> Self {
        let neighbor = Self(Command::new("unshare").args(["--net", "sleep", "60"]).spawn().unwrap());
        // The child has its namespace when it has become `sleep`.
        let comm = format!("/proc/{}/comm", neighbor.0.id());
        while std::fs::read_to_string(&comm).unwrap().trim() != "sleep" {
            std::thread::yield_now();
        }

        ip(&format!("link set far0 netns {}", neighbor.0.id()));
        neighbor.ip("address add 10.31.0.2/16 dev far0");
        neighbor.ip("address add 2001:db8::2/64 dev far0 nodad");
        neighbor.ip("link set far0 up");
        neighbor
    }

    /// Runs `work` on a thread in its namespace.
    pub(crate) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let namespace = std::fs::File::open(format!("/proc/{}/ns/net", self.0.id())).unwrap();
        let enter_and_work = || {
            setns(namespace, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter_and_work).join().unwrap())
    }

    pub(crate) fn ip(&self, arguments: &str) -> String {
        let target = self.0.id().to_string();
        run_ip(
            Command::new("nsenter").args(["--net", "--target", &target, "ip"]),
            arguments,
        )
    }
}

impl Drop for NeighborHost {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(crate) async fn add_vip(kernel: &KernelClient, vip: &VipAddress) -> Result<AddAddressOutcome, KernelError> {
    kernel
        .apply(&[AddressChange::Add(*vip)])
        .await
        .remove(0)
        .result
        .map(Option::unwrap)
}
