//! Upgrades from the last release and back, while programs of both versions run side by side.
//!
//! The lab replaces one program after the other, as a rollout does, and changes Services in between. After each replacement every
//! Service must have its address, one node alone must answer for each local address, and all open connections must go on.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::service::ingress;
use e2e::{Lab, Options, Process, Version, wait_until};
use k8s_openapi::api::core::v1::Service;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use crate::routing::flows::{Flows, QUIC};

const SOON: Duration = Duration::from_mins(1);
/// Longer than an address may be on two nodes when it moves.
const AT_REST: Duration = Duration::from_secs(2);

/// Local addresses of both families, and routed ones. The Pods are on m.
const OBJECTS: &str = "
apiVersion: purelb.io/v1
kind: ServiceGroup
metadata: {name: default, namespace: purelb}
spec:
  local:
    v4pool: {subnet: 10.31.188.64/26, pool: 10.31.188.64-10.31.188.126, aggregation: /32}
---
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: both, namespace: purelb}
spec:
  local:
    v4pool: {pool: 10.31.200.1-10.31.200.30, subnet: 10.31.0.0/16}
    v6pool: {pool: 'fd00:10:31::c8:1-fd00:10:31::c8:1e', subnet: 'fd00:10:31::/64'}
---
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: routed, namespace: purelb}
spec:
  remote:
    v4pool: {pool: 10.189.0.1-10.189.0.30, subnet: 10.189.0.0/24, aggregation: /32}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: default}
spec:
  replicas: 2
  selector: {matchLabels: {app: web}}
  template:
    metadata: {labels: {app: web}}
    spec:
      nodeSelector: {kubernetes.io/hostname: tiny-cilium-master-188-1.k8s.tcinternal}
      containers: [{name: web, image: web}]
";

/// Services with open connections. Each node announces some.
const OPEN: u8 = 6;
/// Connections to each, of TCP and of UDP.
const CONNECTIONS: usize = 5;

/// A Service of the Pods, with annotations and more of its spec.
fn service(name: &str, annotations: &str, spec: &str) -> String {
    format!(
        "
---
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: default, annotations: {{{annotations}}}}}
spec:
  type: LoadBalancer
  selector: {{app: web}}
  ports: [{{name: http, port: 80}}, {{name: quic, protocol: UDP, port: {QUIC}, targetPort: 80}}]
  {spec}
"
    )
}

type Addresses = BTreeMap<String, BTreeSet<IpAddr>>;

struct Rollout<'a> {
    lab: &'a Lab,
    programs: BTreeMap<&'static str, Process>,
    /// Addresses that Services must keep.
    expected: Addresses,
    connections: Vec<(IpAddr, Flows)>,
    /// Programs replaced so far.
    replaced: u8,
}

const PROGRAMS: [&str; 4] = ["allocator", "w11", "w12", "m"];

async fn start(lab: &Lab, version: &Version, program: &str) -> Result<Process> {
    if program == "allocator" {
        return lab.start_allocator_of(version).await;
    }
    let agent = lab.start_agent_of(version, program).await?;
    // A DaemonSet goes on to the next node then. The first release answers on this port only.
    let url = format!("http://{}:7472/readyz", lab.node(program)?.ipv4);
    wait_until(&format!("{program} is ready"), SOON, async || {
        let ready = lab.get(program, &url).await?;
        ensure!(ready.status == 200, "{ready:?}");
        Ok(())
    })
    .await?;
    Ok(agent)
}

async fn addresses(lab: &Lab) -> Result<Addresses> {
    let services = Api::<Service>::namespaced(lab.client(), "default");
    let services = services.list(&ListParams::default()).await?;
    let addresses = services
        .iter()
        .map(|service| (service.name_any(), ingress(service).into_iter().collect()));
    Ok(addresses
        .filter(|(_, addresses): &(_, BTreeSet<_>)| !addresses.is_empty())
        .collect())
}

impl<'a> Rollout<'a> {
    /// Installs a version, with Services of all kinds.
    async fn start(lab: &'a Lab, version: &Version) -> Result<Self> {
        lab.install_version(version).await?;
        let mut programs = BTreeMap::new();
        for program in PROGRAMS {
            programs.insert(program, start(lab, version, program).await?);
        }
        let mut objects = OBJECTS.to_owned();
        for number in 0..OPEN {
            objects += &service(&format!("open{number}"), "", "");
        }
        let both = "ipFamilyPolicy: RequireDualStack";
        objects += &service("both", "purelb.io/service-group: both", both);
        objects += &service("routed", "purelb.io/service-group: routed", "");
        objects += &service("changing", "purelb.io/addresses: 10.31.188.100", "");
        lab.apply(&objects).await?;
        lab.ready_pods("default", "app=web", 2).await?;
        let mut rollout = Self {
            lab,
            programs,
            expected: Addresses::new(),
            connections: Vec::new(),
            replaced: 0,
        };
        rollout.expected = wait_until("all have addresses", SOON, async || {
            let addresses = addresses(lab).await?;
            ensure!(addresses.len() == usize::from(OPEN) + 3, "{addresses:?}");
            Ok(addresses)
        })
        .await?;
        rollout.is_well("at first").await?;
        for (name, addresses) in &rollout.expected {
            for address in addresses.iter().filter(|_| name.starts_with("open") || name == "both") {
                let vip = address.to_string();
                let flows = wait_until("connections are open", SOON, async || {
                    Flows::open(lab, &vip, CONNECTIONS, CONNECTIONS)
                });
                rollout.connections.push((*address, flows.await?));
            }
        }
        Ok(rollout)
    }

    /// Installs another version, and replaces the programs in this order.
    async fn to(&mut self, version: &Version, order: [&'static str; 4]) -> Result<()> {
        self.lab.install_version(version).await?;
        for program in order {
            let old = self.programs.get(program).context("no such program")?;
            old.stop().await?;
            self.programs.insert(program, start(self.lab, version, program).await?);
            self.replaced += 1;
            let what = format!("{program} is replaced, the {}th", self.replaced);
            self.is_well(&what).await?;
            self.change_services().await?;
            self.is_well(&format!("{what}, and Services have changed")).await?;
        }
        Ok(())
    }

    /// Gives one Service another address, and replaces another Service.
    async fn change_services(&mut self) -> Result<()> {
        let address = format!("10.31.188.{}", 100 + self.replaced);
        let annotation = format!("purelb.io/addresses={address}");
        self.lab
            .kubectl(["annotate", "--overwrite", "service", "changing", &annotation])
            .await?;
        self.expected.insert("changing".into(), [address.parse()?].into());
        if self.replaced > 1 {
            let old = format!("new{}", self.replaced - 1);
            self.lab.kubectl(["delete", "service", &old]).await?;
            self.expected.remove(&old);
        }
        let new = format!("new{}", self.replaced);
        self.lab.apply(&service(&new, "", "")).await?;
        let given = wait_until(&format!("{new} has an address"), SOON, async || {
            addresses(self.lab).await?.remove(&new).context("none")
        })
        .await?;
        self.expected.insert(new, given);
        Ok(())
    }

    /// Waits until all is as it must be at rest, and checks that it stays so.
    async fn is_well(&mut self, when: &str) -> Result<()> {
        wait_until(&format!("all is well: {when}"), SOON, || self.check()).await?;
        tokio::time::sleep(AT_REST).await;
        self.check().await.with_context(|| format!("no longer well: {when}"))?;
        for (address, flows) in &mut self.connections {
            let outcome = tokio::task::block_in_place(|| flows.ask());
            ensure!(outcome.broken() == 0, "{when}: connections to {address}: {outcome}");
        }
        Ok(())
    }

    async fn check(&self) -> Result<()> {
        let now = addresses(self.lab).await?;
        ensure!(now == self.expected, "Services have {now:?}, not {:?}", self.expected);
        let mut held: BTreeMap<(IpAddr, &str), Vec<&str>> = BTreeMap::new();
        for node in self.lab.nodes() {
            for interface in ["eth0", "kube-lb0"] {
                let show = ["ip", "-brief", "address", "show", "dev", interface];
                let shown = self.lab.exec(&node.ns, show).await?;
                let own = shown
                    .split_whitespace()
                    .filter_map(|word| word.split('/').next()?.parse().ok());
                for address in own {
                    held.entry((address, interface)).or_default().push(&node.ns);
                }
            }
        }
        let mut wrong = String::new();
        let mut local = Vec::new();
        for (name, addresses) in &self.expected {
            let (interface, count) = if name == "routed" { ("kube-lb0", 3) } else { ("eth0", 1) };
            for address in addresses {
                let holders = held.get(&(*address, interface)).map_or(&[][..], Vec::as_slice);
                if holders.len() != count {
                    let _ = writeln!(wrong, "{address} of {name} is on {holders:?}");
                }
                if interface == "eth0" && address.is_ipv4() {
                    local.push((*address, *holders.first().unwrap_or(&"m")));
                }
            }
        }
        ensure!(wrong.is_empty(), "{wrong}");
        self.answer_arp(&local).await
    }

    /// Checks that the owner of each address, and no other node, answers for it.
    async fn answer_arp(&self, owners: &[(IpAddr, &str)]) -> Result<()> {
        let addresses: Vec<String> = owners.iter().map(|(address, _)| address.to_string()).collect();
        let ask = format!(
            "for ip in {}; do arping -b -w 1 -I eth0 $ip & done; wait",
            addresses.join(" ")
        );
        let answers = self.lab.exec("client", ["sh", "-c", &ask]).await?;
        for (address, owner) in owners {
            let from = format!("reply from {address} [");
            let macs = answers
                .lines()
                .filter_map(|line| line.split_once(&from)?.1.split(']').next());
            let macs: BTreeSet<String> = macs.map(str::to_lowercase).collect();
            let expected = self.lab.node(owner)?.mac();
            ensure!(
                macs == [expected.clone()].into(),
                "{owner} has {address}, and {macs:?} answer"
            );
        }
        Ok(())
    }
}

#[test]
fn a_rollout_back_and_forth_keeps_addresses_and_connections() -> Result<()> {
    roll_back_and_forth(None, ["m", "w11", "allocator", "w12"])
}

/// The oldest release whose clusters can be upgraded without steps in between.
const FIRST: &str = "7429643";

#[test]
#[ignore = "compiles the first release, which takes minutes: e2e/released/build 7429643"]
fn a_rollout_from_the_first_release_keeps_addresses_and_connections() -> Result<()> {
    // Its Services have no record, so a new agent is not ready until the new allocator has written one.
    roll_back_and_forth(Some(FIRST), ["allocator", "m", "w11", "w12"])
}

/// Upgrades, goes back to the release, and upgrades again in another order.
fn roll_back_and_forth(release: Option<&str>, second: [&'static str; 4]) -> Result<()> {
    let released = Version::released(release)?.context("this clone lacks the release: git fetch --unshallow")?;
    Lab::run(Options::default(), async |lab| {
        let current = Version::current()?;
        let mut rollout = Rollout::start(&lab, &released).await?;
        rollout.to(&current, ["allocator", "w11", "w12", "m"]).await?;
        rollout.to(&released, ["w12", "m", "w11", "allocator"]).await?;
        rollout.to(&current, second).await
    })
}
