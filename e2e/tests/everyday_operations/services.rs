//! The table of Services, and their ServiceGroups.

use std::net::IpAddr;

use e2e::{GroupManifest, ServiceManifest, collect_manifests};
use serde_json::json;

use crate::dsr::site::tcp_and_udp_ports;

/// The Deployment, which has one Pod unless it is scaled.
pub(super) const DEPLOYMENT: &str = "web";
/// The DaemonSet, which has a Pod on every node.
pub(super) const DAEMON_SET: &str = "daemon";
/// These prefixes contain all VIPs.
pub(super) const VIP_PREFIXES: [&str; 3] = ["10.31.200.0/23", "10.200.0.0/24", "fd00:10:31::c8:0/112"];
/// A twin's host number and node port are higher by this amount.
const TWIN_OFFSET: u8 = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pool {
    Lan,
    Lan6,
    /// Like `Lan`, but its group prefers no node.
    Unpinned,
    Routed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Policy {
    Cluster,
    Local,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Traffic {
    Tcp,
    TcpAndUdp,
    /// TCP with `sessionAffinity: ClientIP`.
    Affinity,
    /// Port 21, with port 80 as the passive data port.
    Ftp,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TestService {
    pub(super) pool: Pool,
    pub(super) policy: Policy,
    pub(super) app: &'static str,
    pub(super) traffic: Traffic,
    number: u8,
}

pub(super) const FTP_SERVICE: TestService = TestService {
    pool: Pool::Lan,
    policy: Policy::Local,
    app: DAEMON_SET,
    traffic: Traffic::Ftp,
    number: 100,
};

/// A `Local` Service with one replica and default placement.
const UNPINNED_SERVICE: TestService = TestService {
    pool: Pool::Unpinned,
    policy: Policy::Local,
    app: DEPLOYMENT,
    traffic: Traffic::Tcp,
    number: 101,
};

/// Every row with both policies and both workloads. Twins are not listed.
pub(super) fn service_table() -> Vec<TestService> {
    let rows = [
        (Pool::Lan, Traffic::Tcp),
        (Pool::Lan, Traffic::TcpAndUdp),
        (Pool::Lan, Traffic::Affinity),
        (Pool::Lan6, Traffic::Tcp),
        (Pool::Routed, Traffic::Tcp),
        (Pool::Routed, Traffic::TcpAndUdp),
        (Pool::Routed, Traffic::Affinity),
    ];

    let mut services = vec![UNPINNED_SERVICE];
    let mut number = 0;
    for (pool, traffic) in rows {
        for policy in [Policy::Cluster, Policy::Local] {
            for app in [DEPLOYMENT, DAEMON_SET] {
                number += 1;
                services.push(TestService {
                    pool,
                    policy,
                    app,
                    traffic,
                    number,
                });
            }
        }
    }
    services
}

impl TestService {
    /// The same Service in a group with `directServerReturn: false`.
    pub(super) const fn twin(self) -> Self {
        Self {
            number: self.number + TWIN_OFFSET,
            ..self
        }
    }

    pub(super) const fn is_twin(self) -> bool {
        self.number >= TWIN_OFFSET
    }

    pub(super) fn is_routed(self) -> bool {
        self.pool == Pool::Routed
    }

    /// The host from which tests connect.
    pub(super) fn client(self) -> &'static str {
        if self.is_routed() { "outside" } else { "client" }
    }

    /// For example `lan-local-web-tcp-twin`.
    pub(super) fn name(self) -> String {
        let name = format!("{:?}-{:?}-{}-{:?}", self.pool, self.policy, self.app, self.traffic);
        name.to_lowercase() + self.suffix()
    }

    const fn suffix(self) -> &'static str {
        if self.is_twin() { "-twin" } else { "" }
    }

    pub(super) fn vip(self) -> IpAddr {
        match self.pool {
            Pool::Lan => [10, 31, 200, self.number].into(),
            Pool::Lan6 => [0xfd00, 0x10, 0x31, 0, 0, 0, 0xc8, u16::from(self.number)].into(),
            Pool::Unpinned => [10, 31, 201, self.number].into(),
            Pool::Routed => [10, 200, 0, self.number].into(),
        }
    }

    pub(super) fn node_port(self) -> u16 {
        30000 + u16::from(self.number)
    }

    pub(super) fn manifest(self) -> ServiceManifest {
        // All node ports are fixed, because a random one could take the port of a later Service.
        let mut ports = match self.traffic {
            Traffic::Tcp | Traffic::Affinity => json!([{"port": 80}]),
            Traffic::TcpAndUdp => tcp_and_udp_ports(),
            Traffic::Ftp => json!([{"name": "data", "port": 80}, {"name": "ftp", "port": 21, "targetPort": 80}]),
        };
        if let Some(first) = ports.get_mut(0).and_then(|port| port.as_object_mut()) {
            first.insert("nodePort".to_owned(), self.node_port().into());
        }

        let vip = self.vip().to_string();
        let group = match self.pool {
            Pool::Lan | Pool::Lan6 => "lan",
            Pool::Unpinned => "unpinned",
            Pool::Routed => "routed",
        };
        let mut manifest = ServiceManifest::new(&self.name())
            .app(self.app)
            .group(&format!("{group}{}", self.suffix()))
            .addresses(&vip)
            .family_of(&vip)
            .ports(ports)
            .without_node_ports();
        if self.policy == Policy::Local {
            manifest = manifest
                .policy_local()
                .field("healthCheckNodePort", self.node_port() + 1000);
        }
        if self.traffic == Traffic::Affinity {
            manifest = manifest.field("sessionAffinity", "ClientIP");
        }
        manifest
    }
}

/// The groups. `lan` and its twin prefer `node`. Unless `is_selected`, all have a `nodeSelector` that leaves it out.
pub(super) fn group_manifests(node: &str, is_selected: bool) -> String {
    let selector = |operator| json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": operator, "values": [node]}]});
    let lan = |name, ipv4, ipv6| {
        let group = GroupManifest::local(name, ipv4, "10.31.0.0/16").pool(ipv6, "fd00:10:31::/64");
        group.field("preferredNodes", json!([{"weight": 1, "preference": selector("In")}]))
    };
    let routed = |name, range| GroupManifest::remote(name, range, "10.200.0.0/24").aggregation("/32");

    let mut groups = [
        lan("lan", "10.31.200.0/25", "fd00:10:31::c8:0/121"),
        lan("lan-twin", "10.31.200.128/25", "fd00:10:31::c8:80/121").field("directServerReturn", false),
        GroupManifest::local("unpinned", "10.31.201.0/25", "10.31.0.0/16"),
        GroupManifest::local("unpinned-twin", "10.31.201.128/25", "10.31.0.0/16").field("directServerReturn", false),
        routed("routed", "10.200.0.0/25"),
        routed("routed-twin", "10.200.0.128/25").field("directServerReturn", false),
    ];
    if !is_selected {
        groups = groups.map(|group| group.field("nodeSelector", selector("NotIn")));
    }
    collect_manifests(groups)
}
