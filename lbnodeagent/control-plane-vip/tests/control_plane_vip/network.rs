//! Hosts in network namespaces, and the bridge between them.

use std::fs::File;
use std::net::IpAddr;
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use nix::ifaddrs::getifaddrs;
use nix::sched::{CloneFlags, setns, unshare};

use crate::common::{addr, ip};

pub(crate) const VIP_V4: &str = "10.31.0.100";
pub(crate) const VIP_V6: &str = "2001:db8::100";
pub(crate) const BOTH_VIPS: &str = "10.31.0.100,2001:db8::100";

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A network namespace with strict reverse path filtering.
#[derive(Clone)]
pub(crate) struct Host {
    namespace: Arc<File>,
    /// The last part of its addresses.
    number: u8,
}

impl Host {
    fn new(number: u8) -> Self {
        let thread = thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("this test creates network namespaces: run it as root");
            std::fs::write("/proc/sys/net/ipv6/conf/default/accept_dad", "0").unwrap();
            std::fs::write("/proc/sys/net/ipv4/conf/all/rp_filter", "1").unwrap();
            ip("link set lo up");
            File::open("/proc/thread-self/ns/net").unwrap()
        });
        let namespace = Arc::new(thread.join().unwrap());
        Self { namespace, number }
    }

    /// Runs a function in the namespace. Sockets, threads and child processes made there stay there.
    pub(crate) fn enter<T: Send>(&self, function: impl FnOnce() -> T + Send) -> T {
        let result = thread::scope(|scope| {
            let thread = scope.spawn(|| {
                setns(&self.namespace, CloneFlags::CLONE_NEWNET).unwrap();
                function()
            });
            thread.join()
        });
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    pub(crate) fn ip(&self, arguments: &str) -> String {
        self.enter(|| ip(arguments))
    }

    pub(crate) fn nft(&self, commands: &str) -> String {
        let output = self.enter(|| Command::new("nft").arg(commands).output().unwrap());
        assert!(output.status.success(), "nft {commands}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Applies rules of nftables to the packets for this host.
    pub(crate) fn filter_input(&self, rules: &str) {
        self.nft(&format!(
            "table inet firewall {{ chain input {{ type filter hook input priority 0; {rules}; }}; }}"
        ));
    }

    /// Connects `interface` to a new port of another host.
    pub(crate) fn connect(&self, interface: &str, other: &Self, port: &str) {
        let path = format!("/proc/{}/fd/{}", std::process::id(), self.namespace.as_raw_fd());
        other.ip(&format!("link add {port} up type veth peer {interface} netns {path}"));
        self.ip(&format!("link set {interface} up"));
    }

    /// Adds a host in another subnet, for which this one is the router.
    pub(crate) fn add_routed_host(&self) -> Self {
        self.enter(|| {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
            std::fs::write("/proc/sys/net/ipv6/conf/all/forwarding", "1").unwrap();
        });
        let host = Self::new(0);
        host.connect("eth0", self, "eth1");
        for (subnet, prefix_len) in [("10.32.0.", 24), ("2001:db8:1::", 64)] {
            self.ip(&format!("address add {subnet}1/{prefix_len} dev eth1"));
            host.ip(&format!("address add {subnet}2/{prefix_len} dev eth0"));
            host.ip(&format!("route add default via {subnet}1"));
        }
        host
    }

    /// Its own address in the family of `vip`.
    pub(crate) fn address(&self, vip: &str) -> IpAddr {
        let subnet = if addr(vip).is_ipv4() { "10.31.0." } else { "2001:db8::" };
        addr(&format!("{subnet}{}", self.number))
    }

    /// Adds its own address in the family of `vip` to `eth0`.
    pub(crate) fn add_own_address(&self, vip: &str) {
        let suffix = if addr(vip).is_ipv4() { "24" } else { "64 nodad" };
        self.ip(&format!("address add dev eth0 {}/{suffix}", self.address(vip)));
    }

    /// The name of its port on the bridge.
    pub(crate) fn port(&self) -> String {
        format!("port{}", self.number)
    }

    /// Whether its kernel has all addresses of a list.
    pub(crate) fn has(&self, addresses: &str) -> bool {
        let present: Vec<IpAddr> = self.enter(|| {
            let ips = getifaddrs()
                .unwrap()
                .filter_map(|entry| entry.address)
                .filter_map(|address| {
                    let v4 = address.as_sockaddr_in().map(|address| address.ip().into());
                    v4.or(address.as_sockaddr_in6().map(|address| address.ip().into()))
                });
            ips.collect()
        });
        addresses.split(',').all(|address| present.contains(&addr(address)))
    }
}

/// A bridge in a namespace of its own.
pub(crate) struct Network {
    pub(crate) switch: Host,
}

impl Network {
    pub(crate) fn new() -> Self {
        let switch = Host::new(0);
        switch.ip("link add bridge0 up type bridge mcast_snooping 0");
        Self { switch }
    }

    /// Adds a host with `10.31.0.NUMBER/24` and `2001:db8::NUMBER/64` on `eth0`.
    pub(crate) fn add_host(&self, number: u8) -> Host {
        let host = Host::new(number);
        host.connect("eth0", &self.switch, &host.port());
        self.switch.ip(&format!("link set {} master bridge0", host.port()));
        host.add_own_address(VIP_V4);
        host.add_own_address(VIP_V6);
        host
    }

    /// Connects the host's port to the bridge, or disconnects it. The host's carrier stays.
    pub(crate) fn set_forwarding(&self, host: &Host, is_forwarding: bool) {
        let master = if is_forwarding { "master bridge0" } else { "nomaster" };
        self.switch.ip(&format!("link set {} {master}", host.port()));
    }

    /// Sets the host's port `up` or `down`. The host sees its carrier change.
    pub(crate) fn set_port(&self, host: &Host, state: &str) {
        self.switch.ip(&format!("link set {} {state}", host.port()));
    }
}

#[track_caller]
pub(crate) fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {what}");
        thread::sleep(POLL_INTERVAL);
    }
}

#[track_caller]
pub(crate) fn assert_stays(what: &str, duration: Duration, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while start.elapsed() < duration {
        assert!(condition(), "no longer true after {:?}: {what}", start.elapsed());
        thread::sleep(POLL_INTERVAL);
    }
}

/// Runs a test for all cases at the same time, because it mostly waits.
pub(crate) fn for_each_case<T: std::fmt::Debug + Send>(cases: impl IntoIterator<Item = T>, test: impl Fn(T) + Sync) {
    thread::scope(|scope| {
        for case in cases {
            let thread = thread::Builder::new().name(format!("{case:?}"));
            thread.spawn_scoped(scope, || test(case)).unwrap();
        }
    });
}
