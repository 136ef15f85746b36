//! A node or router of a test network, with its own network stack. The other ends of its links are in the namespace of
//! the test.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::Stdio;

use nix::net::if_::if_nametoindex;
use nix::sched::{CloneFlags, setns, unshare};

use super::*;

pub(super) const ROUTER: u8 = ROUTER_MAC[5];
const POD: u8 = 100;

pub(super) const fn mac_of(host: u8) -> Mac {
    [2, 0, 0, 0, 0, host]
}

pub(super) fn mac_text(host: u8) -> String {
    format!("02:00:00:00:00:{host:02x}")
}

/// The same addresses as in [`table_with_peers`].
pub(super) fn addresses_of(host: u8) -> [String; 2] {
    ["10.31.0.", "2001:db8::"].map(|prefix| format!("{prefix}{}", host + 1))
}

/// Loads `br_netfilter`. If the kernel lacks it, reports the current test as not run.
pub(super) fn has_bridge_netfilter() -> bool {
    let is_loaded = Path::new("/proc/sys/net/bridge/bridge-nf-call-iptables").exists();
    if is_loaded
        || Command::new("modprobe")
            .arg("br_netfilter")
            .status()
            .is_ok_and(|status| status.success())
    {
        return true;
    }

    let mut report = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../../.ci/not-run"));
    report.arg("the kernel module br_netfilter cannot be loaded");
    assert!(
        report
            .arg(std::thread::current().name().unwrap())
            .status()
            .unwrap()
            .success()
    );
    false
}

pub(super) struct TestHost {
    namespace: File,
    /// The far end of its link to the LAN, whose name is `eth` and the host's number.
    pub(super) port: u32,
    pub(super) pod_port: u32,
    /// The far end of its bridge's second port, if it has a bridge.
    pub(super) guest_port: Option<u32>,
}

impl TestHost {
    /// The host's addresses are on `eth0`. If it `is_bridged`, that is a bridge with the ports `wire0` and `guest0`.
    pub(super) fn new(number: u8, is_bridged: bool, nodes: &[u8]) -> Self {
        let namespace = create_namespace();
        let add_port = |name: &str, inner_name: &str, mac: String| {
            add_veth(&namespace, &format!("{name}{number}"), inner_name, &mac)
        };

        let host = Self {
            port: add_port("eth", if is_bridged { "wire0" } else { "eth0" }, mac_text(number)),
            pod_port: add_port("pod", "pod0", mac_text(number)),
            guest_port: is_bridged.then(|| add_port("guest", "guest0", format!("fe:00:00:00:00:{number:02x}"))),
            namespace,
        };
        host.run(|| {
            if is_bridged {
                create_bridge("eth0", number, ["wire0", "guest0"]);
            }
            run_ip_batch(&host_configuration(number, nodes));
        });
        host
    }

    /// Adds a bridge that has two ports and no IP, and the MAC address [`mac_of`] `number`. Returns the far end of its
    /// first port.
    pub(super) fn add_bridge(&self, number: u8) -> u32 {
        let names = ["wire", "guest"].map(|name| format!("{name}-{number}"));
        let [port, _] = [0, 1].map(|index| {
            let mac = format!("fe:00:00:00:{:02x}:{number:02x}", index + 1);
            add_veth(&self.namespace, &names[index], &names[index], &mac)
        });
        self.run(|| create_bridge(&format!("br{number}"), number, names.each_ref().map(String::as_str)));
        port
    }

    /// Runs `work` in the host's namespace. It gets a new thread, because each thread keeps its first netfilter socket.
    pub(super) fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let enter_and_work = || {
            setns(&self.namespace, CloneFlags::CLONE_NEWNET).unwrap();
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter_and_work).join().unwrap())
    }
}

/// Links the current namespace to `namespace`, and returns the index of the local end.
fn add_veth(namespace: &File, name: &str, inner_name: &str, inner_mac: &str) -> u32 {
    let path = format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd());
    ip(&format!(
        "link add {name} up type veth peer name {inner_name} address {inner_mac} netns {path}"
    ));
    if_nametoindex(name).unwrap()
}

fn create_namespace() -> File {
    let switch = current_namespace();
    unshare(CloneFlags::CLONE_NEWNET).unwrap();
    let namespace = current_namespace();
    for name in [
        "ipv4/ip_forward",
        "ipv6/conf/all/forwarding",
        "ipv4/fib_multipath_hash_policy",
    ] {
        set_sysctl(name, "1");
    }
    for name in [
        "ipv4/conf/all/rp_filter",
        "ipv4/conf/default/rp_filter",
        "ipv6/conf/default/accept_dad",
    ] {
        set_sysctl(name, "0");
    }
    setns(switch, CloneFlags::CLONE_NEWNET).unwrap();
    namespace
}

/// `br_netfilter` is on by default in a new namespace.
fn create_bridge(name: &str, number: u8, [wire, guest]: [&str; 2]) {
    run_ip_batch(&[
        format!(
            "link add {name} address {} type bridge mcast_snooping 0",
            mac_text(number)
        ),
        format!("link set {wire} master {name} up"),
        format!("link set {guest} master {name} up"),
        format!("link set {name} up"),
    ]);

    // The kernel reports a new carrier to the bridge asynchronously.
    let deadline = Instant::now() + MINUTE;
    while ip(&format!("-d link show master {name}"))
        .matches("state forwarding")
        .count()
        < 2
        || !ip(&format!("link show {name}")).contains("state UP")
    {
        assert!(Instant::now() < deadline, "the bridge doesn't forward");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// All neighbours are permanent, so the switch needs no broadcasts.
fn host_configuration(host: u8, nodes: &[u8]) -> Vec<String> {
    let [ipv4, ipv6] = addresses_of(host);
    let mut commands: Vec<_> = ["lo", "eth0", "pod0"].map(|link| format!("link set {link} up")).into();
    commands.push(format!("address add {ipv4}/16 dev eth0"));
    commands.push(format!("address add {ipv6}/64 dev eth0 nodad"));

    commands.extend(nodes.iter().copied().chain([ROUTER]).flat_map(neighbor_commands));
    for pod in ["10.244.0.2", "fd00:244::2"] {
        commands.push(format!("route add {pod} dev pod0"));
        commands.push(format!("neighbour add {pod} lladdr {} dev pod0", mac_text(POD)));
    }

    commands.extend(if host == ROUTER {
        ["0.0.0.0/0", "::/0"].map(|clients| format!("route add blackhole {clients}"))
    } else {
        addresses_of(ROUTER).map(|router| format!("route add default via {router}"))
    });
    commands
}

pub(super) fn neighbor_commands(host: u8) -> [String; 2] {
    addresses_of(host).map(|ip| format!("neighbour replace {ip} lladdr {} dev eth0", mac_text(host)))
}

fn current_namespace() -> File {
    File::open("/proc/thread-self/ns/net").unwrap()
}

pub(super) fn set_sysctl(name: &str, value: &str) {
    std::fs::write(format!("/proc/sys/net/{name}"), value).unwrap();
}

pub(super) fn run_ip_batch(commands: &[String]) {
    let mut ip = Command::new("ip")
        .args(["-batch", "-"])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    writeln!(ip.stdin.take().unwrap(), "{}", commands.join("\n")).unwrap();
    assert!(ip.wait().unwrap().success(), "{commands:#?}");
}
