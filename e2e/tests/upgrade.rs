//! Upgrades from the last release and back, while programs of both versions run side by side.
//!
//! The lab replaces one program after the other, as a rollout does, and changes Services in between. After each
//! replacement every Service must have its address, one node alone must reply for each local address, and all open
//! connections must continue.

mod foreign_annotations;
mod local_vips;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::service::ingress;
use e2e::failover_fixture::{v1_segment_group, web_pods_on_master};
use e2e::{
    GroupManifest, Lab, LabOptions, NODES, Process, ProductVersion, ServiceManifest, collect_manifests, join_manifests,
    wait_until,
};
use k8s_openapi::api::core::v1::Service;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::dsr::site::{DsrFixture, check_alive};
use crate::fixtures::{LONG_TIMEOUT, annotate_service, dual_stack_group, open_sessions};
use crate::routing::flows::{OpenFlows, QUIC_PORT};

/// Longer than an address may be on two nodes when it moves.
const SETTLE_TIME: Duration = Duration::from_secs(2);

/// Local addresses of both families, and routed ones. The Pods are on m.
fn objects_yaml() -> String {
    let with_key = |name| ServiceManifest::web(name).annotation("purelb.io/allow-shared-ip", "true");
    join_manifests(&[
        &v1_segment_group().name("default"),
        &dual_stack_group().name("both"),
        &GroupManifest::remote("routed", "10.189.0.1-10.189.0.30", "10.189.0.0/24").aggregation("/32"),
        &web_pods_on_master(2),
        &collect_manifests((0..CONNECTED_SERVICES).map(|number| quic_service(&format!("open{number}")))),
        &quic_service("both").group("both").dual_stack(),
        &quic_service("routed").group("routed"),
        &quic_service("changing").addresses("10.31.188.100"),
        &with_key("site").group("default"),
        &with_key("database").group("both").ports(json!([{"port": 5432}])),
    ])
}

/// Services with open connections. Each node announces some.
const CONNECTED_SERVICES: u8 = 6;
const CONNECTIONS_PER_PROTOCOL: usize = 5;

/// A Service of the Pods, for HTTP and QUIC.
fn quic_service(name: &str) -> ServiceManifest {
    let quic = json!({"name": "quic", "protocol": "UDP", "port": QUIC_PORT, "targetPort": 80});
    ServiceManifest::web(name).ports(json!([{"name": "http", "port": 80}, quic]))
}

type AddressesByService = BTreeMap<String, BTreeSet<IpAddr>>;

struct RolloutFixture<'a> {
    lab: &'a Lab,
    programs: BTreeMap<&'static str, Process>,
    /// Addresses that Services must keep.
    expected: AddressesByService,
    connections: Vec<(IpAddr, OpenFlows)>,
    /// Programs replaced so far.
    replaced: u8,
}

const PROGRAMS: [&str; 4] = ["allocator", "w11", "w12", "m"];

async fn start_program(lab: &Lab, version: &ProductVersion, program: &str) -> Result<Process> {
    if program == "allocator" {
        return lab.start_allocator_version(version).await;
    }
    let agent = lab.start_agent_version(version, program).await?;
    // A DaemonSet continues with the next node once the agent is ready.
    let url = format!("http://{}:7472/readyz", lab.node(program)?.ipv4);
    wait_until(&format!("{program} is ready"), LONG_TIMEOUT, async || {
        let ready = lab.http_get(program, &url).await?;
        ensure!(ready.status == 200, "{ready:?}");
        Ok(())
    })
    .await?;
    Ok(agent)
}

async fn list_addresses(lab: &Lab) -> Result<AddressesByService> {
    let services = Api::<Service>::namespaced(lab.client(), "default");
    let services = services.list(&ListParams::default()).await?;
    let addresses = services
        .iter()
        .map(|service| (service.name_any(), ingress(service).into_iter().collect()));
    Ok(addresses
        .filter(|(_, addresses): &(_, BTreeSet<_>)| !addresses.is_empty())
        .collect())
}

impl<'a> RolloutFixture<'a> {
    /// Installs a version, with Services of all kinds.
    async fn start(lab: &'a Lab, version: &ProductVersion) -> Result<Self> {
        lab.install_version(version).await?;
        let mut programs = BTreeMap::new();
        for program in PROGRAMS {
            programs.insert(program, start_program(lab, version, program).await?);
        }

        lab.apply(&objects_yaml()).await?;
        lab.wait_for_ready_pods("default", "app=web", 2).await?;

        let mut rollout = Self {
            lab,
            programs,
            expected: AddressesByService::new(),
            connections: Vec::new(),
            replaced: 0,
        };
        rollout.expected = wait_until("all have addresses", LONG_TIMEOUT, async || {
            let addresses = list_addresses(lab).await?;
            ensure!(addresses.len() == usize::from(CONNECTED_SERVICES) + 5, "{addresses:?}");
            Ok(addresses)
        })
        .await?;
        rollout.check_stable("at first").await?;

        for (name, addresses) in &rollout.expected {
            for address in addresses.iter().filter(|_| name.starts_with("open") || name == "both") {
                let vip = address.to_string();
                let flows = wait_until("connections are open", LONG_TIMEOUT, async || {
                    OpenFlows::open(lab, &vip, CONNECTIONS_PER_PROTOCOL, CONNECTIONS_PER_PROTOCOL)
                });
                rollout.connections.push((*address, flows.await?));
            }
        }
        Ok(rollout)
    }

    /// Installs another version, and replaces the programs in this order.
    async fn roll_to(&mut self, version: &ProductVersion, order: [&'static str; 4]) -> Result<()> {
        self.lab.install_version(version).await?;
        for program in order {
            let old = self.programs.get(program).context("no such program")?;
            old.stop().await?;
            self.programs
                .insert(program, start_program(self.lab, version, program).await?);
            self.replaced += 1;

            let stage = format!("{program} is replaced, the {}th", self.replaced);
            self.check_stable(&stage).await?;
            self.change_services().await?;
            self.check_stable(&format!("{stage}, and Services have changed"))
                .await?;
        }
        Ok(())
    }

    /// Gives one Service another address, and replaces another Service.
    async fn change_services(&mut self) -> Result<()> {
        let address = format!("10.31.188.{}", 100 + self.replaced);
        annotate_service(self.lab, "changing", &format!("purelb.io/addresses={address}")).await?;
        self.expected.insert("changing".into(), [address.parse()?].into());

        if self.replaced > 1 {
            let old = format!("new{}", self.replaced - 1);
            self.lab.kubectl(["delete", "service", &old]).await?;
            self.expected.remove(&old);
        }

        let new = format!("new{}", self.replaced);
        self.lab.apply(&quic_service(&new)).await?;
        let allocated = wait_until(&format!("{new} has an address"), LONG_TIMEOUT, async || {
            list_addresses(self.lab).await?.remove(&new).context("none")
        })
        .await?;
        self.expected.insert(new, allocated);
        Ok(())
    }

    /// Waits until all addresses are in place, and checks that they stay there and that no connection broke.
    async fn check_stable(&mut self, when: &str) -> Result<()> {
        wait_until(&format!("all is well: {when}"), LONG_TIMEOUT, || self.check_addresses()).await?;
        tokio::time::sleep(SETTLE_TIME).await;
        self.check_addresses()
            .await
            .with_context(|| format!("no longer well: {when}"))?;

        for (address, flows) in &mut self.connections {
            flows.check_alive(&format!("{when}: connections to {address}"))?;
        }
        Ok(())
    }

    async fn check_addresses(&self) -> Result<()> {
        let actual = list_addresses(self.lab).await?;
        ensure!(
            actual == self.expected,
            "Services have {actual:?}, not {:?}",
            self.expected
        );

        let mut held: BTreeMap<(IpAddr, &str), Vec<&str>> = BTreeMap::new();
        for node in self.lab.nodes() {
            for interface in ["eth0", "kube-lb0"] {
                for address in self.lab.addresses(&node.ns, Some(interface))? {
                    held.entry((address, interface)).or_default().push(&node.ns);
                }
            }
        }

        let mut errors = String::new();
        let mut local = Vec::new();
        for (name, addresses) in &self.expected {
            let (interface, count) = if name == "routed" { ("kube-lb0", 3) } else { ("eth0", 1) };
            for address in addresses {
                let holders = held.get(&(*address, interface)).map_or(&[][..], Vec::as_slice);
                if holders.len() != count {
                    let _ = writeln!(errors, "{address} of {name} is on {holders:?}");
                }
                if interface == "eth0" && address.is_ipv4() {
                    local.push((*address, *holders.first().unwrap_or(&"m")));
                }
            }
        }
        ensure!(errors.is_empty(), "{errors}");
        self.check_arp_replies(&local).await
    }

    /// Checks that the owner of each address, and no other node, replies for it.
    async fn check_arp_replies(&self, owners: &[(IpAddr, &str)]) -> Result<()> {
        let addresses: Vec<String> = owners.iter().map(|(address, _)| address.to_string()).collect();
        let script = format!(
            "for ip in {}; do arping -b -w 1 -I eth0 $ip & done; wait",
            addresses.join(" ")
        );
        let answers = self.lab.exec("client", ["sh", "-c", &script]).await?;

        for (address, owner) in owners {
            let from = format!("reply from {address} [");
            let macs: BTreeSet<String> = answers
                .lines()
                .filter_map(|line| line.split_once(&from)?.1.split(']').next())
                .map(str::to_lowercase)
                .collect();
            let expected = self.lab.node(owner)?.mac();
            ensure!(
                macs == [expected.clone()].into(),
                "{owner} has {address}, and {macs:?} answer"
            );
        }
        Ok(())
    }
}

/// Upgrades, goes back to the release, and upgrades again in another order.
#[test]
fn upgrade_and_rollback_keep_connections() -> Result<()> {
    check_upgrade_and_rollback(LabOptions::default())
}

#[test]
fn upgrade_and_rollback_keep_connections_to_hidden_vips() -> Result<()> {
    check_upgrade_and_rollback(LabOptions::with_hidden_vips())
}

fn check_upgrade_and_rollback(options: LabOptions) -> Result<()> {
    let (released, current) = (ProductVersion::last_release()?, ProductVersion::current()?);
    Lab::run(options, async |lab| {
        let mut rollout = RolloutFixture::start(&lab, &released).await?;
        rollout.roll_to(&current, ["allocator", "w11", "w12", "m"]).await?;
        rollout.roll_to(&released, ["w12", "m", "w11", "allocator"]).await?;
        rollout.roll_to(&current, ["m", "w11", "allocator", "w12"]).await
    })
}

/// Old and new agents may give some slots to different nodes. Each stage adds enough connections to use these slots.
#[test]
fn upgrade_and_rollback_keep_connections_in_reassigned_slots() -> Result<()> {
    let (released, current) = (ProductVersion::last_release()?, ProductVersion::current()?);
    Lab::run(LabOptions::default(), async |lab| {
        lab.install_version(&released).await?;
        let mut programs = BTreeMap::new();
        for program in PROGRAMS {
            programs.insert(program, start_program(&lab, &released, program).await?);
        }
        let site = DsrFixture {
            lab: &lab,
            client_ns: "client",
        };
        site.apply_group(["10.31.200.", "fd00:10:31::200:"], None).await?;
        for node in NODES {
            site.start_pod(node, "web", node).await?;
        }
        let local = json!({"externalTrafficPolicy": "Local"});
        let servers = [
            site.create_service("cluster", "10.31.200.21", json!({})).await?,
            site.create_service("local", "fd00:10:31::200:21", local).await?,
        ];

        let mut sessions = Vec::new();
        let upgrade = ["w11", "w12", "m"].map(|node| (&current, node));
        let rollback = ["w11", "m", "w12"].map(|node| (&released, node));
        for (version, node) in upgrade.into_iter().chain(rollback) {
            for server in servers {
                site.wait_for_pods(server, &NODES).await?;
                sessions.extend(open_sessions(&lab, "client", server, 60, LONG_TIMEOUT)?);
            }

            programs.get(node).context("no such program")?.stop().await?;
            check_alive(&mut sessions, &format!("{node} has no agent"))?;
            programs.insert(node, start_program(&lab, version, node).await?);
            for server in servers {
                let vip = server.ip().to_string();
                lab.wait_for_holders(&vip, None, &["w11"], LONG_TIMEOUT).await?;
            }
            check_alive(&mut sessions, &format!("{node} is replaced"))?;
        }
        Ok(())
    })
}

#[test]
fn upgrade_and_rollback_keep_local_vips_with_their_pods() -> Result<()> {
    local_vips::upgrade_and_roll_back()
}

#[test]
fn upgrade_and_rollback_keep_addresses_despite_foreign_annotations() -> Result<()> {
    foreign_annotations::upgrade_and_roll_back()
}
