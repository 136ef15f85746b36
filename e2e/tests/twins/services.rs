//! The Services of a cluster, their twins and their ServiceGroups. All are dual-stack.

use std::fmt::{self, Display, Formatter};
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result};
use e2e::{GroupManifest, ServiceManifest, collect_manifests};
use serde_json::{Value, json};

use super::pairs::{Combination, Row, Space};
use super::setups::Setups;
use super::traffic::Client;

/// The `targetPort` of Pods on the host network.
pub(super) const HOST_NETWORK_PORT: u16 = 8080;

/// The last part of each pool's shared VIP. The other VIPs follow it.
const SHARED_HOST: u8 = 130;
/// Twins follow the client, which is at 200.
const TWIN_HOST: u8 = 200;
/// The twins of VIPs on VLANs have their own VLAN, because the agents close a link without node IPs.
const TWIN_VLAN: u8 = 58;

const POLICIES: [Policy; 2] = [Policy::Cluster, Policy::Local];
const PODS: [Pods; 4] = [Pods::Everywhere, Pods::OneNode, Pods::HostNetwork, Pods::Nowhere];
const POOLS: [Pool; 4] = [Pool::Lan, Pool::Routed, Pool::Vlan, Pool::VlanWithoutGateway];
const OPTIONS: [ServiceOption; 5] = [
    ServiceOption::Udp,
    ServiceOption::Ranges,
    ServiceOption::ExternalIps,
    ServiceOption::Shared,
    ServiceOption::Affinity,
];

/// The dimensions of a row are the policy, the Pods, the pool, and then the options.
const POLICY_DIMENSION: usize = 0;
const PODS_DIMENSION: usize = 1;
const POOL_DIMENSION: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Policy {
    Cluster,
    Local,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pods {
    Everywhere,
    /// One Pod, which starts on the node that events act on.
    OneNode,
    /// One Pod that stays on another node, if there is one.
    OtherNode,
    HostNetwork,
    Nowhere,
}

impl Pods {
    /// The `app` label of these Pods, which also begins their names.
    pub(super) fn app(self) -> String {
        word(self)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Pool {
    Lan,
    Routed,
    Vlan,
    VlanWithoutGateway,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ServiceOption {
    /// A UDP port beside the TCP port.
    Udp,
    /// Source ranges that list the admitted clients.
    Ranges,
    /// The Service repeats its VIPs in `externalIPs`, as Envoy Gateway's do. Its twin doesn't need to.
    ExternalIps,
    /// The Service uses its pool's shared VIP.
    Shared,
    Affinity,
}

/// A Service, or the twin that plain kube-proxy serves at another address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    Ours,
    Twin,
}

impl Pool {
    fn all_in(setups: &Setups) -> &'static [Self] {
        if setups.has("no-vlan") { &POOLS[..2] } else { &POOLS }
    }

    pub(super) const fn vlan(self, side: Side) -> Option<u8> {
        match (self, side) {
            (Self::Lan | Self::Routed, _) => None,
            (_, Side::Twin) => Some(TWIN_VLAN),
            (Self::Vlan, Side::Ours) => Some(56),
            (Self::VlanWithoutGateway, Side::Ours) => Some(57),
        }
    }

    pub(super) const fn is_on_vlan(self) -> bool {
        self.vlan(Side::Ours).is_some()
    }

    pub(super) fn group_name(self) -> String {
        word(self)
    }

    /// The IPv4 and the IPv6 address that end in `host`.
    pub(super) fn addresses(self, side: Side, host: u8) -> [IpAddr; 2] {
        let routed = if side == Side::Ours { 200 } else { 201 };
        let (ipv4, ipv6) = match self.vlan(side) {
            Some(id) => ([192, 168, id, host], format!("fd00:{id}::{host}")),
            None if self == Self::Routed => ([10, routed, 0, host], format!("fd00:{routed}::{host}")),
            None => ([10, 31, 188, host], format!("fd00:10:31::188:{host}")),
        };
        [Ipv4Addr::from(ipv4).into(), ipv6.parse().expect("a valid address")]
    }

    /// The ranges of the VIPs, which hold no other address.
    pub(super) fn vip_prefixes(self) -> [String; 2] {
        let [ipv4, ipv6] = self.addresses(Side::Ours, SHARED_HOST);
        [format!("{ipv4}/26"), format!("{ipv6}/121")]
    }

    fn manifest(self, setups: &Setups) -> GroupManifest {
        let [first, last, gateways] = [SHARED_HOST, SHARED_HOST + 40, 254].map(|host| self.addresses(Side::Ours, host));
        let ipv4_length = if self == Self::Lan && !setups.has("two-racks") {
            16
        } else {
            24
        };
        let [ipv4, ipv6] = [(0, ipv4_length), (1, 64)].map(|(family, length)| {
            let subnet = ipnet::IpNet::new_assert(first[family], length).trunc();
            (format!("{}-{}", first[family], last[family]), subnet.to_string())
        });
        let gateways = gateways.map(|ip| (self == Self::Vlan).then(|| ip.to_string()));

        let new_group = if self == Self::Routed {
            GroupManifest::remote
        } else {
            GroupManifest::local
        };
        let group = new_group(&self.group_name(), &ipv4.0, &ipv4.1)
            .pool_field("gateway", gateways[0].clone())
            .pool(&ipv6.0, &ipv6.1)
            .pool_field("gateway", gateways[1].clone());
        match self.vlan(Side::Ours) {
            Some(id) => group.local_field("interface", format!("eth0.{id}")),
            // As the manual says, a pool that only one rack can announce selects that rack.
            None if self == Self::Lan && setups.has("two-racks") => {
                let first_rack = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["m", "w11"]});
                group.field("nodeSelector", json!({"matchExpressions": [first_rack]}))
            }
            None => group,
        }
    }
}

pub(super) fn group_manifests(setups: &Setups) -> String {
    collect_manifests(Pool::all_in(setups).iter().map(|pool| pool.manifest(setups)))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TestService {
    /// Counts from 1, and decides the addresses.
    pub(super) number: u8,
    pub(super) policy: Policy,
    pub(super) pods: Pods,
    pub(super) pool: Pool,
    options: [bool; OPTIONS.len()],
}

impl TestService {
    /// Services that together have every pair of properties. On the LAN, each policy also meets each kind of Pods.
    pub(super) fn cover_pairs(setups: &Setups, seed: u64) -> Result<Vec<Self>> {
        let pool_count = Pool::all_in(setups).len();
        let space = Space {
            sizes: [&[POLICIES.len(), PODS.len(), pool_count][..], &[2; OPTIONS.len()]].concat(),
            is_valid: &|row| {
                // The allocator refuses to share a routed VIP that only some nodes would advertise.
                let service = Self::from_row(row, 0);
                !(service.pool == Pool::Routed && service.policy == Policy::Local && service.has(ServiceOption::Shared))
            },
            masks: &|row, combination| {
                let is_about_pods = combination.iter().any(|(dimension, _)| *dimension == PODS_DIMENSION);
                let service = Self::from_row(row, 0);
                // Without Pods, little else matters. A shared VIP doesn't follow a single Pod.
                let is_pinned = service.pods == Pods::OneNode && service.has(ServiceOption::Shared);
                (service.pods == Pods::Nowhere && !is_about_pods) || (is_pinned && combination.len() > 2)
            },
        };
        let is_policy_and_pods = |pair: &Combination| (pair[0].0, pair[1].0) == (POLICY_DIMENSION, PODS_DIMENSION);
        let on_lan = (space.pairs().into_iter().filter(is_policy_and_pods))
            .map(|pair| [pair, vec![(POOL_DIMENSION, 0)]].concat());
        let required = space.pairs().into_iter().chain(on_lan).collect();

        let rows = space.cover(required, PODS.len() * (pool_count + 1) + 1, seed)?;
        let mut services: Vec<_> = rows
            .iter()
            .zip(1..)
            .map(|(row, number)| Self::from_row(row, number))
            .collect();

        // A VIP is only really shared if its Services want it on different nodes.
        for pods in [Pods::OneNode, Pods::OtherNode] {
            services.push(Self {
                number: u8::try_from(services.len() + 1)?,
                policy: Policy::Local,
                pods,
                pool: Pool::Lan,
                options: OPTIONS.map(|option| option == ServiceOption::Shared),
            });
        }
        Ok(services)
    }

    fn from_row(row: &Row, number: u8) -> Self {
        Self {
            number,
            policy: POLICIES[row[POLICY_DIMENSION]],
            pods: PODS[row[PODS_DIMENSION]],
            pool: POOLS[row[POOL_DIMENSION]],
            options: std::array::from_fn(|index| row[POOL_DIMENSION + 1 + index] == 1),
        }
    }

    /// Parses a name such as `s7-local-onenode-lan-udp`.
    pub(super) fn parse(name: &str) -> Result<Self> {
        fn find<T: Copy + fmt::Debug>(values: &[T], words: &[&str]) -> Option<T> {
            values.iter().copied().find(|value| words.contains(&&*word(value)))
        }

        let words: Vec<_> = name.split('-').collect();
        let parse = || {
            Some(Self {
                number: words[0].strip_prefix('s')?.parse().ok()?,
                policy: find(&POLICIES, &words)?,
                pods: find(&PODS, &words).or(find(&[Pods::OtherNode], &words))?,
                pool: find(&POOLS, &words)?,
                options: OPTIONS.map(|option| find(&[option], &words).is_some()),
            })
        };
        let service = parse().filter(|service| service.to_string() == name);
        service.with_context(|| format!("{name:?} is not the name of a test Service"))
    }

    pub(super) fn has(self, option: ServiceOption) -> bool {
        OPTIONS
            .into_iter()
            .zip(self.options)
            .any(|entry| entry == (option, true))
    }

    pub(super) fn shares_vip_with(self, other: Self) -> bool {
        self.addresses(Side::Ours) == other.addresses(Side::Ours)
    }

    pub(super) fn addresses(self, side: Side) -> [IpAddr; 2] {
        let host = match side {
            Side::Ours if self.has(ServiceOption::Shared) => SHARED_HOST,
            Side::Ours => SHARED_HOST + self.number,
            Side::Twin => TWIN_HOST + self.number,
        };
        self.pool.addresses(side, host)
    }

    pub(super) fn port(self) -> u16 {
        if self.has(ServiceOption::Shared) {
            80 + u16::from(self.number)
        } else {
            80
        }
    }

    pub(super) fn name(self, side: Side) -> String {
        match side {
            Side::Ours => self.to_string(),
            Side::Twin => format!("twin{}", self.number),
        }
    }

    pub(super) fn manifest(self, side: Side) -> ServiceManifest {
        let target = if self.pods == Pods::HostNetwork {
            HOST_NETWORK_PORT
        } else {
            80
        };
        let protocols = ["TCP"].into_iter().chain(self.has(ServiceOption::Udp).then_some("UDP"));
        let ports: Value = protocols
            .map(|it| json!({"name": it.to_lowercase(), "protocol": it, "port": self.port(), "targetPort": target}))
            .collect();

        let mut manifest = ServiceManifest::new(&self.name(side))
            .app(&self.pods.app())
            .dual_stack()
            .ports(ports)
            .without_node_ports();
        if self.policy == Policy::Local {
            manifest = manifest.policy_local();
        }
        if self.has(ServiceOption::Ranges) {
            manifest = manifest.field("loadBalancerSourceRanges", Client::admitted_ranges().concat());
        }
        if self.has(ServiceOption::Affinity) {
            manifest = manifest.field("sessionAffinity", "ClientIP");
        }
        if side == Side::Twin {
            return manifest.field("loadBalancerClass", "example.com/plain");
        }

        let vips = self.addresses(side).map(|ip| ip.to_string());
        if self.has(ServiceOption::ExternalIps) {
            manifest = manifest.field("externalIPs", vips.clone());
        }
        if self.has(ServiceOption::Shared) {
            manifest = manifest.annotation(crds::annotations::ALLOW_SHARED_IP, "shared");
        }
        manifest.addresses(&vips.join(","))
    }
}

impl Display for TestService {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        let (policy, pods, pool) = (word(self.policy), word(self.pods), word(self.pool));
        write!(f, "s{}-{policy}-{pods}-{pool}", self.number)?;
        let mut options = OPTIONS.into_iter().filter(|option| self.has(*option));
        options.try_for_each(|option| write!(f, "-{}", word(option)))
    }
}

/// A value as part of a name. Some are abbreviated, because a Service's name has at most 63 characters.
fn word(value: impl fmt::Debug) -> String {
    let word = format!("{value:?}").to_lowercase();
    match word.as_str() {
        "vlanwithoutgateway" => "nogw",
        "everywhere" => "all",
        "hostnetwork" => "host",
        "externalips" => "extips",
        other => other,
    }
    .to_owned()
}

#[test]
fn every_seed_covers_all_pairs_and_names_parse() -> Result<()> {
    for (setups, seed) in ["no-vlan", "vlan-with-node-ips"].repeat(10).into_iter().zip(0..) {
        for service in TestService::cover_pairs(&Setups::parse(setups)?, seed)? {
            assert_eq!(TestService::parse(&service.to_string())?, service);
        }
    }
    Ok(())
}
