//! A node that is a virtual machine, on the lab's switch beside the others, for what needs another kernel than this
//! machine's.
//!
//! QEMU emulates it without KVM, and it boots in some seconds. Its kernel is Debian's, with the dummy driver, IPVS,
//! bonds and VLANs; its file system is in memory. See `vm/build`.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use crate::artifact_paths;
use crate::bgp_speaker::SpeakerConfig;
use crate::lab::Lab;
use crate::net::{LabNode, ROUTER_IPV4, ROUTER_IPV6, run_ip_batch};
use crate::process::Process;
use crate::product_launcher::NAMESPACE;
use crate::sandbox::ROOT;
use crate::wait::wait_until;

/// The node's name.
pub const NAME: &str = "tiny-cilium-worker-188-12.k8s.tcinternal";
pub const IPV4: Ipv4Addr = Ipv4Addr::new(10, 31, 188, 12);
pub const IPV6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x10, 0x31, 0, 0, 0, 0x188, 0x12);
/// The MAC address of its `eth0`.
pub const MAC: &str = "02:00:0a:1f:bc:0c";
/// The MAC address of its `eth1`, where it has a bond.
pub const SECOND_MAC: &str = "02:00:0a:1f:bd:0c";
const VLAN_ID: u8 = 7;
const MONITOR_SOCKET: &str = "/run/lab/guest.monitor";

/// Interface of the guest's addresses and its default route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GuestUplink {
    /// `eth0`.
    Nic,
    /// `bond0`, an active-backup bond of `eth0` and `eth1`. On it is the VLAN interface `bond0.7`, 10.32.0.12/16 and
    /// `fd00:10:32::12/64`; in that VLAN there is one other host, the guest's namespace `far`, on a third port of the
    /// switch.
    Bond,
}

impl GuestUplink {
    /// Its network cards, in their order: each with its port on the switch and its MAC address.
    const fn nics(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Self::Nic => &[("guest", MAC)],
            Self::Bond => &[("guest", MAC), ("guest2", SECOND_MAC), ("guest3", "02:00:0a:1f:be:0c")],
        }
    }

    /// The commands that bring up links and addresses.
    fn setup_script(self) -> String {
        let (link, create_link) = match self {
            Self::Nic => ("eth0", String::new()),
            Self::Bond => (
                "bond0",
                // With this policy the bond takes the MAC address of its active port, so a change must be announced.
                "modprobe 8021q\nmodprobe bonding max_bonds=0\n\
                 ip link add bond0 type bond mode active-backup miimon 100 fail_over_mac active\n\
                 ip link set eth0 master bond0\nip link set eth1 master bond0\n"
                    .to_owned(),
            ),
        };

        let mut script = format!(
            "{create_link}ip link set {link} up\n\
             until [ \"$(cat /sys/class/net/{link}/carrier)\" = 1 ]; do sleep 0.1; done\n\
             ip addr add {IPV4}/16 brd + dev {link}\nip addr add {IPV6}/64 dev {link} nodad\n"
        );

        if self == Self::Bond {
            script += "ip netns add far\nip link set eth2 netns far\nip -n far link set eth2 up\n";
            let ends = [("", "bond0", 12), ("-n far", "eth2", 200)].map(|(netns_flag, parent, number)| {
                format!(
                    "ip {netns_flag} link add link {parent} name {parent}.{VLAN_ID} type vlan id {VLAN_ID}\n\
                     ip {netns_flag} link set {parent}.{VLAN_ID} up\n\
                     ip {netns_flag} addr add 10.32.0.{number}/16 brd + dev {parent}.{VLAN_ID}\n\
                     ip {netns_flag} addr add fd00:10:32::{number}/64 dev {parent}.{VLAN_ID} nodad\n"
                )
            });
            script += &ends.concat();
        }
        script
    }
}

/// A running guest with kube-proxy in IPVS mode, the node agent and BIRD. It ends with the lab.
#[expect(missing_debug_implementations, reason = "a lab has none")]
pub struct GuestVm {
    lab: Lab,
    process: Process,
    uplink: GuestUplink,
}

impl Lab {
    /// Registers the guest's Node, boots it and returns when its shell responds.
    pub async fn start_guest(&self, uplink: GuestUplink) -> Result<GuestVm> {
        let directory = artifact_paths::guest_image_dir()?;
        self.register_guest().await?;
        let initrd = self.host_path("/run/lab/guest.initrd");
        self.build_initrd(&directory, &initrd, uplink).await?;

        let (kernel, monitor) = (
            format!("{directory}/vmlinuz"),
            format!("unix:{MONITOR_SOCKET},server=on,wait=off"),
        );
        let mut argv: Vec<String> = [
            "qemu-system-x86_64",
            "-accel",
            "tcg",
            // Vector extensions and five-level paging are slow to emulate.
            "-cpu",
            "qemu64",
            // With two emulated processors, the kernel sometimes locks up on both.
            "-smp",
            "1",
            "-m",
            "1536",
            "-nographic",
            "-no-reboot",
            "-kernel",
            &kernel,
            "-initrd",
            "/run/lab/guest.initrd",
            "-append",
            // An emulated processor does not speculate, so mitigations would only cost time.
            "console=ttyS0 quiet panic=-1 mitigations=off",
            "-qmp",
            &monitor,
        ]
        .map(ToOwned::to_owned)
        .to_vec();

        for (port, mac) in uplink.nics() {
            let tap_commands = [
                format!("tuntap add dev {port} mode tap"),
                format!("link set dev {port} master lan up"),
            ];
            run_ip_batch(self.sandbox(), ROOT, tap_commands)?;
            argv.extend([
                "-netdev".to_owned(),
                format!("tap,id={port},ifname={port},script=no,downscript=no"),
                "-device".to_owned(),
                format!("virtio-net-pci,netdev={port},mac={mac}"),
            ]);
        }

        let process = self.start_process(ROOT, "guest", argv, &[])?;
        let guest = GuestVm {
            lab: self.clone(),
            process,
            uplink,
        };
        wait_until("the guest's shell answers", Duration::from_mins(2), async || {
            guest.run("true").await
        })
        .await?;
        Ok(guest)
    }

    async fn register_guest(&self) -> Result<()> {
        let addresses = json!([
            {"type": "InternalIP", "address": IPV4},
            {"type": "InternalIP", "address": IPV6},
            {"type": "Hostname", "address": NAME},
        ]);
        let labels = json!({"kubernetes.io/hostname": NAME, "kubernetes.io/os": "linux"});
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": NAME, "labels": labels}});
        self.apply(&node.to_string()).await?;
        let status = json!({"status": {"addresses": addresses}}).to_string();
        self.kubectl(["patch", "node", NAME, "--subresource=status", "-p", &status])
            .await
            .map(drop)
    }

    /// Builds the guest's file system: the cached image, followed by this lab's programs and credentials.
    async fn build_initrd(&self, directory: &str, initrd: &Path, uplink: GuestUplink) -> Result<()> {
        let opt_dir = self.host_path("/run/lab/guest/opt");
        std::fs::create_dir_all(&opt_dir)?;

        let strip = Command::new("strip")
            .arg("-o")
            .arg(opt_dir.join("lbnodeagent"))
            .arg(artifact_paths::guest_agent()?)
            .status()
            .context("running strip")?;
        ensure!(strip.success(), "strip failed");

        std::fs::copy(self.kubernetes_binary("kube-proxy"), opt_dir.join("kube-proxy"))?;
        std::fs::copy("/usr/lib/cni/portmap", opt_dir.join("portmap")).context("the CNI plugin portmap")?;
        let agent = self.service_account_kubeconfig(NAMESPACE, "lbnodeagent").await?;
        std::fs::copy(self.host_path(&agent), opt_dir.join("lbnodeagent.kubeconfig"))?;
        std::fs::copy(
            self.host_path("/run/lab/kube-proxy.kubeconfig"),
            opt_dir.join("kube-proxy.kubeconfig"),
        )?;
        std::fs::write(opt_dir.join("kube-proxy.json"), proxy_config().to_string())?;

        let bird = SpeakerConfig::from_file("ebgp/node-bird.conf")?
            .with_value("IPV4", &IPV4.to_string())
            .with_value("IPV6", &IPV6.to_string());
        std::fs::write(opt_dir.join("bird.conf"), bird.text())?;
        std::fs::write(
            opt_dir.join("start"),
            start_script(uplink, self.nodes(), &self.gossip_keys().await?),
        )?;

        // Archives may follow one another, each at a multiple of four bytes (the kernel's initramfs buffer format).
        let pack = format!(
            "cp {directory}/initrd {0} && truncate -s %4 {0} && cd {1} && find . \
             | busybox cpio -o -H newc 2>/dev/null >>{0}",
            initrd.display(),
            opt_dir.parent().context("a parent")?.display()
        );
        let packed = Command::new("sh").args(["-c", &pack]).status()?;
        ensure!(packed.success(), "packing the guest's file system failed");
        Ok(())
    }
}

impl GuestVm {
    /// Runs a line of shell in the guest and returns what it printed; fails when it does.
    pub async fn run(&self, line: &str) -> Result<String> {
        self.process.ensure_running()?;
        let (lab, script) = (self.lab.clone(), format!("{{ {line}\n}} 2>&1; echo \"=$?\"; exit\n"));
        let output = tokio::task::spawn_blocking(move || lab.in_netns(ROOT, || run_in_shell(&script))).await???;
        let (text, status) = output
            .trim_end()
            .rsplit_once('=')
            .context("the guest's shell said nothing")?;
        ensure!(status == "0", "`{line}` in the guest ended with {status}:\n{text}");
        Ok(text.to_owned())
    }

    /// Unplugs these network cards, counted from 0, and plugs the others in. The guest's kernel sees the carrier
    /// change.
    pub async fn unplug_nics(&self, unplugged: &[usize]) -> Result<()> {
        let commands = self.uplink.nics().iter().enumerate().map(|(index, (port, _))| {
            let is_up = !unplugged.contains(&index);
            json!({"execute": "set_link", "arguments": {"name": port, "up": is_up}})
        });
        let (commands, socket): (Vec<_>, _) = (commands.collect(), self.lab.host_path(MONITOR_SOCKET));
        tokio::task::spawn_blocking(move || send_qmp_commands(&socket, &commands)).await?
    }
}

/// Gives QEMU commands (its machine protocol, one line of JSON each).
fn send_qmp_commands(socket: &Path, commands: &[serde_json::Value]) -> Result<()> {
    let mut monitor = UnixStream::connect(socket).context("QEMU's monitor")?;
    monitor.set_read_timeout(Some(Duration::from_secs(30)))?;
    let mut lines = BufReader::new(monitor.try_clone()?).lines();

    for command in [&json!({"execute": "qmp_capabilities"})].into_iter().chain(commands) {
        monitor.write_all(format!("{command}\n").as_bytes())?;
        // QEMU also sends a greeting, and events.
        let response = loop {
            let line = lines.next().context("QEMU's monitor has closed")??;
            let line: serde_json::Value = serde_json::from_str(&line)?;
            if line.get("return").or(line.get("error")).is_some() {
                break line;
            }
        };
        ensure!(response.get("error").is_none(), "{command}: {response}");
    }
    Ok(())
}

fn run_in_shell(script: &str) -> Result<String> {
    let address = SocketAddr::from((IPV4, 2323));
    let mut shell = TcpStream::connect_timeout(&address, Duration::from_secs(2))?;
    // portmap starts iptables dozens of times, which is slow in emulation.
    shell.set_read_timeout(Some(Duration::from_mins(3)))?;
    shell.write_all(script.as_bytes())?;
    let mut output = String::new();
    shell.read_to_string(&mut output).context(script.to_owned())?;
    Ok(output)
}

/// As PureLB's walkthrough has it: IPVS, with strictARP.
fn proxy_config() -> serde_json::Value {
    json!({
        "apiVersion": "kubeproxy.config.k8s.io/v1alpha1",
        "kind": "KubeProxyConfiguration",
        "mode": "ipvs",
        // A sync can take the emulated CPU half a minute, so periodic ones would never end.
        "ipvs": {"strictARP": true, "scheduler": "rr", "minSyncPeriod": "100ms", "syncPeriod": "1h"},
        "hostnameOverride": NAME,
        "clientConnection": {"kubeconfig": "/opt/kube-proxy.kubeconfig"},
        "clusterCIDR": "10.244.0.0/16,fd00:10:244::/48",
        "conntrack": {"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
    })
}

/// Script of the guest after its boot: addresses, routes to Pods, and the programs.
fn start_script(uplink: GuestUplink, nodes: &[LabNode], keys: &[(&str, String)]) -> String {
    let mut script = format!(
        "hostname {NAME}\n\
         for setting in ipv4/ip_forward ipv6/conf/all/forwarding; do echo 1 >/proc/sys/net/$setting; done\n\
         {}\
         ip route add default via {ROUTER_IPV4}\nip -6 route add default via {ROUTER_IPV6}\n",
        uplink.setup_script()
    );

    for node in nodes {
        let [ipv4, ipv6] = node.pod_networks();
        script += &[
            format!("ip route add {ipv4} via {}\n", node.ipv4),
            format!("ip -6 route add {ipv6} via {}\n", node.ipv6),
        ]
        .concat();
    }
    for (variable, key) in keys {
        script += &["export ", variable, "=", key, "\n"].concat();
    }

    script
        + &format!(
            "/opt/kube-proxy --config=/opt/kube-proxy.json 2>&1 | sed 's/^/kube-proxy: /' &\n\
             bird -c /opt/bird.conf\n\
             export KUBECONFIG=/opt/lbnodeagent.kubeconfig PURELB_NAMESPACE={NAMESPACE} PURELB_NODE_NAME={NAME}\n\
             export PURELB_HOST={IPV4}\n\
             /opt/lbnodeagent\n\
             echo \"the agent ended: $?\"\nexec sleep 1000000\n"
        )
}
