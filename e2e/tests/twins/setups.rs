//! The table of host setups. A cluster has one combination of them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::sync::LazyLock;

use anyhow::{Context, Result, ensure};
use e2e::{LabNode, LabOptions, NodeNames, ProxyMode, Topology};

use super::pairs::{Row, Space};
use super::services::{Pods, Policy};
use super::traffic::{Client, Path};
use crate::fixtures::host_scripts::{FORWARD_ONLY_DNAT, INPUT_ONLY_DOCUMENTED, STRICT_SOURCE_CHECKS};

/// The fewest clusters that can cover every pair: four sizes times three values of `rp_filter`. Each has a test.
pub(super) const CLUSTER_COUNT: usize = 12;

/// The search arranges this many lines of the table. Later lines must be optional setups that need no other. They are
/// added to the clusters afterwards, so that a new row doesn't change the combinations that have been passing.
const SEARCHED_LINES: usize = 14;

/// A cluster has one setup of each line with several, by default the first. A setup on its own line is optional.
/// Scripts run in this order, and a setup without scripts is applied by its name.
#[rustfmt::skip]
static TABLE: LazyLock<Vec<Vec<Setup>>> = LazyLock::new(|| vec![
    vec![row("three-nodes"), row("two-nodes"), row("one-node"), row("two-racks")],
    vec![row("nftables"), row("iptables")],
    vec![row("excluded-control-plane").needs_any(&["three-nodes", "two-nodes", "two-racks"])],
    vec![row("hidden-vips")],
    vec![row("second-nic").on(Stage::Switch, "for ip in $NODE_IPS; do add_card $(name_of $ip) 10.50.${ip#10.31.}/24; done")],
    vec![
        row("no-vlan"),
        row("vlan-with-node-ips").on(Stage::Switch, ADD_VLANS)
            .on(Stage::Node, "for id in $VLANS; do number_link $NODE $id $NUMBER; done"),
        row("vlan-without-node-ips").on(Stage::Switch, ADD_VLANS),
    ],
    vec![row("slaac").needs_any(&["vlan-with-node-ips", "vlan-without-node-ips"])
        .on(Stage::Node, "for id in $VLANS; do sysctl -qw net/ipv6/conf/eth0.$id/accept_ra=2; done")
        .on(Stage::Switch, ADVERTISE_PREFIXES)],
    // With `br_netfilter`, the bridge drops a packet that kube-proxy sends back through the port where it arrived.
    vec![row("bridge").needs_any(&["overlay"]).on(Stage::Node, MOVE_TO_BRIDGE)
        .breaks(|_, path| path.service.pods == Pods::HostNetwork && path.service.policy == Policy::Cluster)],
    vec![row("node-ip-on-lo").on(Stage::Node, MOVE_NODE_IP_TO_LO)],
    vec![row("overlay").on(Stage::Node, ADD_OVERLAY)],
    // The route back to a client on another link, or to any client on a link without node IPs, is the default route.
    vec![
        row("rp-filter-0"),
        row("rp-filter-1").on(Stage::Rules, STRICT_SOURCE_CHECKS).breaks(|setups, path| {
            path.service.pool.is_on_vlan() && (path.client != Client::OnLink || setups.has("vlan-without-node-ips"))
        }),
        row("rp-filter-2").on(Stage::Node, "sysctl -qw net.ipv4.conf.all.rp_filter=2").breaks(|setups, path| {
            path.service.pool.is_on_vlan() && path.is_ipv4() && setups.has("vlan-without-node-ips")
        }),
    ],
    // The firewall drops a connection before kube-proxy's chain of the same priority can refuse it.
    vec![row("firewall").on(Stage::Rules, FORWARD_ONLY_DNAT).on(Stage::Rules, INPUT_ONLY_DOCUMENTED)
        .breaks(|_, path| path.service.pods == Pods::Nowhere)],
    // kube-proxy replaces the client's IP before it sends a connection to another node.
    vec![row("network-policy").on(Stage::Rules, ADMIT_ONLY_CLIENTS)
        .breaks(|_, path| path.service.pods != Pods::HostNetwork && path.service.policy == Policy::Cluster)],
    vec![row("host-ports").on(Stage::Rules, ADD_HOST_PORTS)],
    // Calico's default autodetection makes the agents hide IPv6 VIPs as anycast addresses.
    vec![row("calico-first-found")],
]);

/// Follows the helpers of `host_scripts`. The VLANs are those of [`super::services::Pool::vlan`]. The firewall also
/// admits BGP, the overlay and the hosts' servers.
const PRELUDE: &str = r#"
VLANS='56 57 58'
FROM_NODES='ip saddr { 10.31.188.0/25, 10.31.189.0/25, 10.244.0.0/16 } accept
    ip6 saddr { fd00:10:31::188:0/120, fd00:10:31:1::189:0/120, fd00:10:244::/48 } accept'
FOR_KUBERNETES="$FOR_KUBERNETES; meta l4proto { tcp, udp } th dport { 22, 179, 8080, 8472 } accept"
UPLINK=$(ip route show default | awk '{print $5}')
# NODE_IP
name_of() { [ ${1##*.} = 1 ] && echo m || echo w${1##*.}; }
# HOST VLAN NUMBER
number_link() {
    ip -n $1 address add 192.168.$2.$3/24 dev eth0.$2; ip -n $1 address add fd00:$2::$3/64 dev eth0.$2 nodad
}
"#;

/// Each VLAN is another switch, because the kernel may lack 802.1Q. As on a real VLAN, a node's link has the MAC
/// address of its NIC.
const ADD_VLANS: &str = "
for id in $VLANS; do
    ip link add vlan$id up type bridge forward_delay 0 mcast_snooping 0
    for host in $NODES client router; do
        mac=$(ip -n $host -brief link show | awk '/^(eth0|tor1)@/ {print $3}')
        ip link add $host-$id up master vlan$id type veth peer name eth0.$id address $mac netns $host
        ip -n $host link set eth0.$id up
    done
    ip netns exec client sysctl -qw net/ipv6/conf/eth0.$id/accept_ra=0
    number_link client $id 200; number_link router $id 254
done";

const ADVERTISE_PREFIXES: &str = r#"
echo 'router id 1; protocol device {}
    protocol radv { interface "eth0.*" { max ra interval 4; default preference low; default lifetime 1800; }; }' >/run/lab/radv.conf
ip netns exec router bird -c /run/lab/radv.conf -s /run/lab/radv.ctl
for node in $NODES; do
    timeout 30 sh -c "until [ \$(ip -n $node -o address show dynamic -tentative | wc -l) = 3 ]; do sleep 0.3; done"
done"#;

const MOVE_TO_BRIDGE: &str = r#"
sysctl -qw net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1
addresses=$(ip -o address show dev eth0 scope global | awk '{print "address add", $4, "dev br0", $3 == "inet6" ? "nodad" : ""}')
routes=$( (ip -4 route; ip -6 route) | awk '$2 == "via" && $5 == "eth0" {print "route replace", $1, "via", $3}')
ip link add br0 address $MAC up type bridge mcast_snooping 0
ip address flush dev eth0; ip link set dev eth0 master br0
printf '%s\n' "$addresses" "$routes" | ip -batch -"#;

/// As in a routed fabric, the uplink has another address.
const MOVE_NODE_IP_TO_LO: &str = "
old=$(ip -o -4 address show dev $UPLINK | awk '{print $4}')
sysctl -qw net.ipv4.conf.$UPLINK.promote_secondaries=1
ip address add $IPV4/32 dev lo; ip address add ${IPV4%.*}.$((NUMBER + 100))/${old#*/} dev $UPLINK
ip address del $old dev $UPLINK
ip route replace $(ip route show default) src $IPV4";

/// VXLAN between all nodes, as Flannel sets it up.
const ADD_OVERLAY: &str = "
ip link add flannel.1 address 02:00:00:00:44:$NUMBER mtu 1450 up type vxlan id 1 local $IPV4 dstport 8472 nolearning
ip address add 10.244.$NUMBER.0/32 dev flannel.1; ip address add fd00:10:244:$NUMBER::/128 dev flannel.1 nodad
for peer in $NODE_IPS; do
    [ $peer != $IPV4 ] || continue
    number=${peer##*.}; mac=02:00:00:00:44:$number
    bridge fdb add $mac dev flannel.1 dst $peer
    for pods in 10.244.$number.0/24 fd00:10:244:$number::/64; do
        ip route del $pods || true
        ip neighbour add ${pods%/*} lladdr $mac dev flannel.1; ip route add $pods via ${pods%/*} dev flannel.1 onlink
    done
done";

/// The rules that a CNI plugin writes for a network policy. They don't apply to the host network.
const ADMIT_ONLY_CLIENTS: &str = r#"
nft "table inet cni { chain forward { type filter hook forward priority 0; ct state established,related accept
    ip daddr 10.244.$NUMBER.0/24 ip saddr != { $CLIENTS_IPV4 } drop
    ip6 daddr fd00:10:244:$NUMBER::/64 ip6 saddr != { $CLIENTS_IPV6 } drop; }; }""#;

/// The real portmap plugin maps a Service's port and an unrelated port to the node's first Pod.
const ADD_HOST_PORTS: &str = r#"
mapping() { echo "{\"hostPort\": $1, \"containerPort\": 80, \"protocol\": \"tcp\"}"; }
echo "{\"cniVersion\": \"1.0.0\", \"name\": \"pods\", \"type\": \"portmap\",
    \"runtimeConfig\": {\"portMappings\": [$(mapping 80), $(mapping 8443)]},
    \"prevResult\": {\"cniVersion\": \"1.0.0\",
        \"ips\": [{\"address\": \"10.244.$NUMBER.2/32\"}, {\"address\": \"fd00:10:244:$NUMBER::2/128\"}]}}" |
    CNI_COMMAND=ADD CNI_CONTAINERID=ingress CNI_NETNS=/run/netns/client CNI_IFNAME=eth0 CNI_PATH=/ /usr/lib/cni/portmap"#;

/// Where and when a script runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Switch,
    /// On each node, before it has Pods.
    Node,
    /// On each node once it has Pods, and again after a reboot or a flush.
    Rules,
}

type PathTest = fn(&Setups, &Path) -> bool;

struct Setup {
    name: &'static str,
    scripts: Vec<(Stage, &'static str)>,
    needs_any: &'static [&'static str],
    breaks: PathTest,
}

fn row(name: &'static str) -> Setup {
    Setup {
        name,
        scripts: Vec::new(),
        needs_any: &[],
        breaks: |_, _| false,
    }
}

impl Setup {
    fn on(mut self, stage: Stage, script: &'static str) -> Self {
        self.scripts.push((stage, script));
        self
    }

    fn needs_any(self, needs_any: &'static [&'static str]) -> Self {
        Self { needs_any, ..self }
    }

    /// Names the paths on which plain kube-proxy can fail with this setup. They aren't compared with their twins.
    /// Any other failure means that the setup is wrong.
    fn breaks(self, breaks: PathTest) -> Self {
        Self { breaks, ..self }
    }
}

/// The setups of one cluster.
#[derive(Clone)]
pub(super) struct Setups(Vec<&'static Setup>);

impl Setups {
    /// Clusters that together have every possible pair of setups.
    pub(super) fn cover_pairs(seed: u64) -> Result<Vec<Self>> {
        let space = Space {
            sizes: TABLE[..SEARCHED_LINES].iter().map(|line| line.len().max(2)).collect(),
            is_valid: &|row| Self::from_row(row).is_valid(),
            masks: &|_, _| false,
        };
        let mut rows = space.cover(space.pairs(), CLUSTER_COUNT, seed)?;
        for line in &TABLE[SEARCHED_LINES..] {
            add_optional_setup(&mut rows).with_context(|| format!("no clusters suit {}", line[0].name))?;
        }
        Ok(rows.iter().map(Self::from_row).collect())
    }

    /// Parses names that are separated by commas.
    pub(super) fn parse(text: &str) -> Result<Self> {
        let names: Vec<_> = text.split(',').collect();
        let choose = |line: &'static Vec<Setup>| {
            let chosen = line.iter().find(|setup| names.contains(&setup.name));
            chosen.or(line.first().filter(|_| line.len() > 1))
        };
        let setups = Self(TABLE.iter().filter_map(choose).collect());

        let unused = names.iter().find(|name| !setups.contains(name));
        ensure!(unused.is_none(), "{unused:?} is unknown, or excludes another setup");
        setups.is_valid().then_some(setups).context("a setup needs another one")
    }

    fn from_row(row: &Row) -> Self {
        let chosen = TABLE.iter().zip(row).filter_map(|(line, index)| line.get(*index));
        Self(chosen.collect())
    }

    fn is_valid(&self) -> bool {
        let is_satisfied = |needs: &[&str]| needs.is_empty() || needs.iter().any(|name| self.contains(name));
        self.0.iter().all(|setup| is_satisfied(setup.needs_any))
    }

    fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|setup| setup.name == name)
    }

    pub(super) fn has(&self, name: &str) -> bool {
        let is_known = TABLE.iter().flatten().any(|setup| setup.name == name);
        assert!(is_known, "there is no setup {name:?}");
        self.contains(name)
    }

    pub(super) fn breaks_plain_layer_2(&self, path: &Path) -> bool {
        self.0.iter().any(|setup| (setup.breaks)(self, path))
    }

    pub(super) fn scripts(&self) -> impl Iterator<Item = (Stage, &'static str)> {
        self.0.iter().flat_map(|setup| setup.scripts.iter().copied())
    }

    pub(super) fn lab_options(&self) -> LabOptions {
        let mut options = LabOptions {
            node_names: NodeNames::Short,
            hidden_vips: false,
            // A new one starts faster than a shared one is reset after so many Services.
            dedicated_api_server: true,
            ..LabOptions::default()
        };
        for setup in &self.0 {
            match setup.name {
                "one-node" => options.nodes = 1,
                "two-nodes" => options.nodes = 2,
                "two-racks" => options.topology = Topology::Racks,
                "iptables" => options.proxy = ProxyMode::Iptables,
                _ => {}
            }
        }
        options
    }
}

impl Display for Setups {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.0.iter().map(|setup| setup.name).collect();
        f.write_str(&names.join(","))
    }
}

/// Adds a setup to as few clusters as possible, so that every other setup occurs both with and without it.
fn add_optional_setup(rows: &mut [Row]) -> Option<()> {
    let value = |mask: u32, cluster: usize| usize::from(mask >> cluster & 1 == 0);
    let covers_pairs = |mask: &u32| {
        let mut values = BTreeMap::<_, BTreeSet<_>>::new();
        for (cluster, row) in rows.iter().enumerate() {
            for setup in row.iter().enumerate() {
                values.entry(setup).or_default().insert(value(*mask, cluster));
            }
        }
        values.values().all(|values| values.len() == 2)
    };

    let mask = (0..1 << rows.len())
        .filter(covers_pairs)
        .min_by_key(|mask| mask.count_ones())?;
    for (cluster, row) in rows.iter_mut().enumerate() {
        row.push(value(mask, cluster));
    }
    Some(())
}

/// Puts the variables and helpers before a script. `node` is the node that runs it, if any.
pub(super) fn with_prelude(script: &str, nodes: &[LabNode], node: Option<&LabNode>) -> String {
    let list = |item: fn(&LabNode) -> String| nodes.iter().map(item).collect::<Vec<_>>().join(" ");
    let (names, ips) = (list(|node| node.ns.clone()), list(|node| node.ipv4.to_string()));
    let [ipv4_clients, ipv6_clients] = Client::admitted_ranges().map(|ranges| ranges.join(", "));
    let own = node.map_or_else(String::new, |node| {
        let LabNode { ns, ipv4, ipv6, .. } = node;
        format!(
            "NODE={ns} IPV4={ipv4} IPV6={ipv6} NUMBER={} MAC={}",
            ipv4.octets()[3],
            node.mac()
        )
    });
    format!(
        "NODES='{names}' NODE_IPS='{ips}' CLIENTS_IPV4='{ipv4_clients}' CLIENTS_IPV6='{ipv6_clients}' {own}\n\
         {PRELUDE}{script}"
    )
}

#[test]
fn every_seed_covers_all_pairs_and_names_parse() -> Result<()> {
    for seed in 0..5 {
        for setups in Setups::cover_pairs(seed)? {
            println!("seed {seed}: {setups}");
            assert_eq!(Setups::parse(&setups.to_string())?.to_string(), setups.to_string());
        }
    }
    assert!(Setups::parse("iptables,nftables").is_err() && Setups::parse("slaac").is_err());
    Ok(())
}
