//! What a router learns from BIRD and FRR of the chart while Services, groups and Pods change.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::chart::host_path;
use e2e::{Config, Daemon, Lab, Options, Process, ROOT, Speaker, stays, wait_until};
use serde_json::{Value, json};

use super::sessions::{DAEMONS, configure, run_daemons, set_routes, start_agents, with_field};
use super::stage::{SOON, VIP, apply_services};

/// The prefixes of the group `subnet`.
const SUBNET: [&str; 2] = ["10.200.1.0/24", "fd00:200:0:1::/64"];
/// Next hops of the nodes: on the first card, on the second, and on both.
const FIRST_CARD_V6: [&str; 2] = ["fe80::aff:fe1f:bc0b", "fe80::aff:fe1f:bc0c"];
const SECOND_CARD: [&str; 2] = ["192.168.11.2", "192.168.12.2"];
const BOTH_CARDS: [&str; 4] = ["10.31.188.11", "10.31.188.12", "192.168.11.2", "192.168.12.2"];
/// Time in which a wrong update would reach the router.
const SETTLE_TIME: Duration = Duration::from_secs(3);

struct Network {
    lab: Lab,
    router: Speaker,
    processes: BTreeMap<String, Process>,
}

#[test]
fn routes_on_two_cards_outlive_changes_of_services_groups_and_pods() -> Result<()> {
    let options = Options {
        proxy: e2e::ProxyMode::None,
        ..Options::default()
    };
    Lab::run(options, async |lab| {
        let mut network = Network::start(lab).await?;
        network.learns(SUBNET[0], &BOTH_CARDS).await?;
        network.learns(SUBNET[1], &FIRST_CARD_V6).await?;
        for (node, ..) in DAEMONS {
            network.has_problem(node, "").await?;
        }

        network.address_metric_is_no_med().await.context("metric")?;
        network.prefix_stays_with_its_last_address().await.context("prefix")?;
        network.invalid_settings_outlive_a_restart().await.context("restart")?;
        network
            .addresses_need_no_prefix_route()
            .await
            .context("noPrefixRoute")?;
        network.hidden_addresses_stay_hidden().await.context("routes")?;
        network.bird_starts_with_a_refused_file().await.context("refused file")
    })
}

fn neighbors() -> Value {
    json!([
        {"name": "tor", "address": "gateway", "as": 64515},
        {"name": "backup", "address": "192.168.11.1", "as": 64512, "nodeSelector": {"matchLabels": {"purelb.io/bgp": "true"}}},
        {"name": "backup", "address": "192.168.12.1", "as": 64512, "nodeSelector": {"matchLabels": {"daemon": "frr"}}},
    ])
}

impl Network {
    /// Gives two nodes a second card to the router, and the IPv6 default route of a router advertisement.
    async fn start(lab: Lab) -> Result<Self> {
        lab.install().await?;
        lab.start_allocator().await?;
        start_agents(&lab).await?;
        apply_services(&lab).await?;

        let shown = lab
            .exec("router", "ip -6 -brief address show dev eth0 scope link".split(' '))
            .await?;
        let gateway = shown.split([' ', '/']).find(|word| word.starts_with("fe80:"));
        let gateway = gateway.context("the router has no link-local address")?;
        for number in [11, 12] {
            let node = format!("w{number}");
            for (ns, command) in [
                (
                    ROOT,
                    format!("ip link add name eth1 netns {node} type veth peer name {node} netns router"),
                ),
                ("router", format!("ip address add 192.168.{number}.1/24 dev {node}")),
                ("router", format!("ip link set {node} up")),
                (&node, format!("ip address add 192.168.{number}.2/24 dev eth1")),
                (&node, "ip link set eth1 up".to_owned()),
                (
                    &node,
                    format!("ip -6 route add default via {gateway} dev eth0 metric 1"),
                ),
            ] {
                lab.exec(ns, command.split(' ')).await?;
            }
        }

        let config = Config::read("sessions/two-cards.conf")?;
        let router = lab.start_speaker(Daemon::Bird, "router", &config).await?;
        configure(&lab, &json!({"as": 64515, "neighbors": neighbors()})).await?;
        let processes = run_daemons(&lab).await?;
        Ok(Self { lab, router, processes })
    }

    /// Before Linux 5.18, the agent marks its addresses by a metric.
    async fn address_metric_is_no_med(&self) -> Result<()> {
        let add = "ip address add 10.200.9.1/32 dev kube-lb0 metric 1349864513";
        self.lab.exec("w12", add.split(' ')).await?;
        self.learns("10.200.9.1/32", &["10.31.188.12", "192.168.12.2"]).await?;
        let shown = self.routes("10.200.9.1/32").await?;
        ensure!(
            !shown.contains("1349864513") && shown.matches("origin: IGP").count() == 2,
            "{shown}"
        );
        Ok(())
    }

    async fn prefix_stays_with_its_last_address(&self) -> Result<()> {
        self.add_service("second", "subnet").await?;
        let all = ["m", "w11", "w12"];
        for address in ["10.200.1.2", "fd00:200:0:1::2"] {
            self.lab.held_by(address, None, &all, SOON).await?;
        }
        let before = self.withdrawals().await?;
        self.lab.kubectl(["delete", "service", "subnet", "-n", "web"]).await?;
        self.lab.held_by("fd00:200:0:1::1", None, &[], SOON).await?;
        stays("no prefix is withdrawn", SETTLE_TIME, async || {
            ensure!(self.withdrawals().await? == before);
            self.has(SUBNET[0], &BOTH_CARDS).await?;
            self.has(SUBNET[1], &FIRST_CARD_V6).await
        })
        .await?;

        // BIRD withdraws the prefix even while the program beside it is stopped.
        let configurator = self.process("w11 bgp")?;
        configurator.signal(e2e::Signal::SIGSTOP);
        self.lab.kubectl(["delete", "service", "second", "-n", "web"]).await?;
        for prefix in SUBNET {
            self.learns(prefix, &[]).await?;
        }
        configurator.signal(e2e::Signal::SIGCONT);
        Ok(())
    }

    async fn invalid_settings_outlive_a_restart(&mut self) -> Result<()> {
        let mut invalid = neighbors();
        let first = invalid.get_mut(0).context("no neighbor")?;
        *first = with_field(first.take(), "passwordSecret", json!({"name": "bgp", "key": "none"}));
        configure(&self.lab, &json!({"as": 64515, "neighbors": invalid})).await?;
        for (node, set, _) in DAEMONS {
            let name = format!("{node} bgp");
            self.has_problem(node, "is missing").await?;
            self.process(&name)?.stop().await?;
            let process = self.lab.restart_container(set, node, "bgp").await?;
            self.processes.insert(name, process);
            self.has_problem(node, "keeps its last valid BGP configuration").await?;
        }
        self.has(&format!("{VIP}/32"), &BOTH_CARDS).await?;
        configure(&self.lab, &json!({"as": 64515, "neighbors": neighbors()})).await
    }

    async fn addresses_need_no_prefix_route(&self) -> Result<()> {
        let patch =
            json!({"spec": {"local": {"addressConfig": {"dummyInterface": {"noPrefixRoute": true}}}}}).to_string();
        let to = [
            "patch",
            "lbnodeagent",
            "default",
            "-n",
            "purelb",
            "--type=merge",
            "-p",
            &patch,
        ];
        self.lab.kubectl(to).await?;
        wait_until("the addresses have the flag", SOON, async || {
            let shown = self
                .lab
                .exec("w12", "ip -4 address show dev kube-lb0".split(' '))
                .await?;
            ensure!(shown.contains("noprefixroute"), "{shown}");
            Ok(())
        })
        .await?;

        self.add_service("third", "subnet").await?;
        self.learns(SUBNET[0], &BOTH_CARDS).await?;
        self.learns(SUBNET[1], &FIRST_CARD_V6).await?;
        self.learns(&format!("{VIP}/32"), &BOTH_CARDS).await?;
        self.lab.kubectl(["delete", "service", "third", "-n", "web"]).await?;
        self.learns(SUBNET[0], &[]).await
    }

    /// The addresses of a group with aggregation become host routes when their pool goes.
    async fn hidden_addresses_stay_hidden(&mut self) -> Result<()> {
        let (prefix, address) = ("10.200.16.0/20", "10.200.16.1/32");
        set_routes(&self.lab, "wide", &json!([{"neighbors": ["backup"]}])).await?;
        self.learns(prefix, &SECOND_CARD).await?;

        let patch = json!({"spec": {"remote": {"v4pool": {"pool": "10.200.16.20-10.200.16.29"}}}}).to_string();
        let to = [
            "patch",
            "servicegroup",
            "wide",
            "-n",
            "purelb",
            "--type=merge",
            "-p",
            &patch,
        ];
        self.lab.kubectl(to).await?;
        self.learns(address, &SECOND_CARD).await?;
        self.lab
            .kubectl(["delete", "servicegroup", "wide", "-n", "purelb"])
            .await?;

        for process in self.processes.values() {
            process.stop().await?;
        }
        self.learns(address, &[]).await?;
        for (node, set, _) in DAEMONS {
            std::fs::remove_dir_all(self.file(node, "/empty/configuration")?)?;
            self.processes.extend(self.lab.run_daemon_set(set).await?);
        }
        self.learns(&format!("{VIP}/32"), &BOTH_CARDS).await?;
        self.learns("fd00:200::1/128", &FIRST_CARD_V6).await?;
        self.learns(address, &SECOND_CARD).await?;
        stays("the gateway learns neither address", SETTLE_TIME, async || {
            self.has(address, &SECOND_CARD).await?;
            self.has("fd00:200:0:10::1/128", &[]).await
        })
        .await
    }

    async fn bird_starts_with_a_refused_file(&self) -> Result<()> {
        self.process("w11")?.stop().await?;
        std::fs::write(self.file("w11", "/empty/configuration/bird.conf")?, "nonsense;")?;
        let bird = self.lab.restart_container("purelb-bird", "w11", "bird").await?;
        let socket = host_path(self.lab.node("w11")?, "/run/purelb/bird/bird.ctl");
        wait_until("BIRD answers", SOON, async || {
            bird.check()?;
            self.lab.exec("w11", ["birdc", "-s", &socket, "show", "status"]).await
        })
        .await?;

        configure(
            &self.lab,
            &json!({"as": 64515, "communities": ["1:1"], "neighbors": neighbors()}),
        )
        .await?;
        self.learns(&format!("{VIP}/32"), &BOTH_CARDS).await
    }

    async fn add_service(&self, name: &str, group: &str) -> Result<()> {
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": name, "namespace": "web", "annotations": {"purelb.io/service-group": group}},
            "spec": {"type": "LoadBalancer", "ipFamilyPolicy": "RequireDualStack", "ports": [{"port": 80}]},
        });
        self.lab.apply(&service.to_string()).await.map(drop)
    }

    fn process(&self, name: &str) -> Result<&Process> {
        self.processes.get(name).context("no such process")
    }

    fn file(&self, node: &str, path: &str) -> Result<std::path::PathBuf> {
        Ok(self.lab.outside(&host_path(self.lab.node(node)?, path)))
    }

    /// Waits until the container `bgp` reports these words. Empty: no problem.
    async fn has_problem(&self, node: &str, words: &str) -> Result<()> {
        let daemon = if node == "w11" { "bird" } else { "frr" };
        let file = self.file(node, &format!("/run/purelb/{daemon}/expected/problem"))?;
        wait_until(&format!("{node} reports {words:?}"), SOON, async || {
            let problem = std::fs::read_to_string(&file).unwrap_or_default();
            ensure!(
                problem.contains(words) && problem.is_empty() == words.is_empty(),
                "{problem}"
            );
            Ok(())
        })
        .await
    }

    async fn routes(&self, prefix: &str) -> Result<String> {
        self.router.shell(&format!("show route all where net = {prefix}")).await
    }

    /// Checks that the router has a prefix with exactly these next hops.
    async fn has(&self, prefix: &str, expected: &[&str]) -> Result<()> {
        let shown = self.routes(prefix).await?;
        let hops = shown
            .lines()
            .filter_map(|line| line.split_once("next_hop: ")?.1.split(' ').next_back());
        let mut hops: Vec<&str> = hops.collect();
        hops.sort_unstable();
        ensure!(hops == expected, "{shown}");
        Ok(())
    }

    async fn learns(&self, prefix: &str, hops: &[&str]) -> Result<()> {
        let what = format!("the router has {prefix} by {hops:?}");
        wait_until(&what, 2 * SOON, async || self.has(prefix, hops).await).await
    }

    /// The router's counters of withdrawals, one line for each session.
    async fn withdrawals(&self) -> Result<Vec<String>> {
        let shown = self.router.shell("show protocols all").await?;
        let lines = shown.lines().filter(|line| line.contains("Import withdraws"));
        let lines: Vec<String> = lines.map(ToOwned::to_owned).collect();
        ensure!(lines.len() == 6, "{shown}");
        Ok(lines)
    }
}
