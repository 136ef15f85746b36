//! BIRD and FRR of the chart's images accept the configurations for generated settings within the limits of the CRDs.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use bgp::config::{BgpObjects, ConfigLoader, GatewaysAndSubnets};
use crds::{LBNodeAgent, ServiceGroup};
use decisions::placement::kernel::{KernelAddress, KernelSnapshot, Link};
use e2e::{BgpSpeaker, Lab, LabOptions, SpeakerConfig, SpeakerKind};
use k8s_openapi::api::core::v1::Node;
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};

use super::sessions::with_field;

/// Number of settings for each daemon. FRR runs each command, which takes longer than BIRD's check.
const BIRD_CASES: usize = 400;
const FRR_CASES: usize = 60;

const CONFIG_DIR: &str = "/run/lab/generated";
/// Keys of the Secret `bgp`, with their passwords.
const PASSWORDS: [(&str, &str); 2] = [("plain", "correct-horse"), ("odd", "!#?|\\$';{}ä")];

/// The node has a second card, and a link-local gateway for IPv6.
const IPV4_ROUTES: &str = "eth0 00000000 FBFE1F0A 3 0 0 0 00000000\neth0 00001F0A 00000000 1 0 0 0 0000FFFF\n\
                           eth1 0038A8C0 00000000 1 0 0 0 00FFFFFF\n";
const IPV6_ROUTES: &str = "\
    00000000000000000000000000000000 00 0 0 fe800000000000000000000000000001 00000400 0 0 0 eth0\n\
    fd000010003100000000000000000000 40 0 0 00000000000000000000000000000000 00000100 0 0 0 eth0\n";

/// Settings and the state of a node.
#[derive(Clone, Debug, Default)]
struct SettingsCase {
    bgp: Value,
    groups: Vec<Value>,
    internal_ips: Vec<&'static str>,
    vips: Vec<&'static str>,
}

/// An object with one of the listed values in each field.
fn any_object(fields: &Value) -> impl Strategy<Value = Value> + use<> {
    let fields = fields.as_object().into_iter().flatten().map(|(name, values)| {
        let values = values.as_array().cloned().unwrap_or_default();
        (Just(name.clone()), select(values))
    });
    fields.collect::<Vec<_>>().prop_map(Value::from_iter)
}

fn community_lists() -> Value {
    let longest: Vec<String> = (0..64)
        .map(|n| format!("4294967295:4294967295:{}", u32::MAX - n))
        .collect();
    json!([
        null,
        [],
        ["0:0", "65535:65535", "0:0:0"],
        ["no-export", "no-export", "blackhole", "graceful-shutdown"],
        longest
    ])
}

fn any_neighbors() -> impl Strategy<Value = Vec<Value>> {
    let addresses = [
        "gateway",
        "10.31.254.1",
        "192.168.56.1",
        "172.31.0.2",
        "169.254.0.1",
        "240.0.0.1",
        "10.31.188.1",
        "::ffff:10.31.254.2",
        "fd00:10:31::254:251",
        "2001:db8:1111:2222:3333:4444:5555:6666",
        "fe80::2",
    ];
    let addresses = addresses.map(|address| ("address", address));
    let interfaces = ["eth1", "bond0.100", "bgp", "1"].map(|name| ("interface", name));

    let secrets = PASSWORDS.map(|(key, _)| json!({"name": "bgp", "key": key}));
    let options = any_object(&json!({
        "name": [null, "tor"],
        "as": [64515, 64515, 1, 64601, u32::MAX, "external"],
        "localAS": [null, null, null, 64601, u32::MAX],
        "port": [null, null, 1, 65535],
        "multihop": [null, null, 1, 255],
        "bfd": [null, true],
        "holdTime": [null, 0, 3, 65535],
        "gracefulRestart": [null, true],
        "families": [null, null, ["IPv4"], ["IPv6"], ["IPv4", "IPv6"]],
        "sourceAddress": [null, null, null, null, null, null, "192.168.56.11", "fd00::/16"],
        "passwordSecret": [null, null, secrets[0], secrets[1]],
    }));

    let peers = subsequence([&addresses[..], &interfaces].concat(), 0..5).prop_shuffle();
    (peers, vec(options, 4)).prop_map(|(peers, options)| {
        let neighbors = peers
            .into_iter()
            .zip(options)
            .map(|((field, peer), neighbor)| with_field(neighbor, field, json!(peer)));
        neighbors.collect()
    })
}

fn any_group(number: usize) -> impl Strategy<Value = Value> {
    let route = any_object(&json!({
        "neighbors": [null, ["tor"], ["gateway", "eth1"]], "communities": community_lists(),
        "localPreference": [null, 0, u32::MAX], "med": [null, 0, u32::MAX], "prepend": [null, 0, 10],
    }));

    let (v4, v6) = (format!("10.20{number}.0"), format!("fd00:20{number}::"));
    let v4pool = any_object(&json!({
        "subnet": [format!("{v4}.0/24")], "pool": [format!("{v4}.0/24"), format!("{v4}.1-{v4}.6")],
        "aggregation": ["default", "/32", "/31"],
    }));
    let v6pool = any_object(&json!({
        "subnet": [format!("{v6}/64")], "pool": [format!("{v6}/112"), format!("{v6}1")],
        "aggregation": ["default", "/128", "/48"],
    }));

    (v4pool, v6pool, proptest::option::of(vec(route, 0..3)))
        .prop_map(|(v4pool, v6pool, routes)| json!({"remote": {"v4pool": v4pool, "v6pool": v6pool}, "routes": routes}))
}

fn any_case() -> impl Strategy<Value = SettingsCase> {
    let timers = [(1, 1), (10, 1), (10, 255), (60000, 2)]
        .map(|(interval, multiplier)| json!({"interval": interval, "multiplier": multiplier}));
    let bgp = any_object(&json!({
        "as": [64515, 64515, 1], "communities": community_lists(), "holdTime": [null, 0, 65535], "bfd": timers,
    }));

    let internal_ips = subsequence(vec!["10.31.188.1", "fd00:10:31::188:1"], 0..=2);
    let vips = subsequence(
        vec![
            "10.200.0.0/24",
            "10.200.0.2/31",
            "10.201.0.1/32",
            "fd00:200::1/64",
            "fd00:201::1/127",
        ],
        0..4,
    );

    let groups = (any_group(0), any_group(1), 0..3_usize);
    (bgp, any_neighbors(), groups, internal_ips, vips).prop_map(
        |(bgp, neighbors, (one, other, count), internal_ips, vips)| {
            let bgp = with_field(bgp, "neighbors", json!(neighbors));
            let groups = [one, other].into_iter().take(count).collect();
            SettingsCase {
                bgp,
                groups,
                internal_ips,
                vips,
            }
        },
    )
}

/// Returns the same cases in each run.
fn generate_cases(count: usize) -> Result<Vec<SettingsCase>> {
    let (mut runner, strategy) = (TestRunner::deterministic(), any_case());
    let trees = (0..count).map(|_| {
        strategy
            .new_tree(&mut runner)
            .map_err(|error| anyhow::anyhow!("{error}"))
    });
    trees.map(|tree| Ok(tree?.current())).collect()
}

impl SettingsCase {
    /// Passes the case to a loader, and returns the problems.
    async fn load(&self, loader: &mut ConfigLoader) -> Result<String> {
        let object = |kind: &str, name: &str, spec: &Value| {
            let metadata = json!({"name": name, "namespace": "purelb"});
            json!({"apiVersion": "purelb.io/v2", "kind": kind, "metadata": metadata, "spec": spec})
        };
        let agent: LBNodeAgent = serde_json::from_value(object("LBNodeAgent", "default", &json!({"bgp": self.bgp})))?;
        let groups = ["one", "other"].into_iter().zip(&self.groups);
        let groups = groups.map(|(name, spec)| serde_json::from_value(object("ServiceGroup", name, spec)));
        let groups: Vec<ServiceGroup> = groups.collect::<Result<_, _>>()?;

        let addresses: Vec<_> = self
            .internal_ips
            .iter()
            .map(|ip| json!({"type": "InternalIP", "address": ip}))
            .collect();
        let node: Node =
            serde_json::from_value(json!({"metadata": {"name": "m"}, "status": {"addresses": addresses}}))?;

        let objects = BgpObjects {
            agents: vec![&agent],
            groups: groups.iter().collect(),
            node: &node,
        };
        let routes = GatewaysAndSubnets::parse(IPV4_ROUTES, IPV6_ROUTES);
        Ok(loader
            .reconcile(&objects, routes, &self.kernel_snapshot()?)
            .await
            .messages
            .join("; "))
    }

    fn kernel_snapshot(&self) -> Result<KernelSnapshot> {
        let mut kernel = KernelSnapshot::default();
        let own = ["10.31.188.1/16", "192.168.56.11/24", "fd00:10:31::188:1/64"];
        for (index, name, addresses) in [(1, "eth0", &own[..]), (2, "kube-lb0", &self.vips)] {
            kernel.links.push(Link {
                index,
                name: name.to_owned(),
                is_up: true,
                ..Link::default()
            });
            for address in addresses {
                let net: ipnet::IpNet = address.parse()?;
                let mut address = KernelAddress::new(index, net.addr(), net.prefix_len());
                (address.is_managed, address.has_no_prefix_route) = (index == 2, index == 2);
                kernel.addresses.push(address);
            }
        }
        Ok(kernel)
    }
}

#[test]
fn bird_and_frr_accept_generated_settings() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let directory = lab.host_path(CONFIG_DIR);
        std::fs::create_dir_all(directory.join("bgp"))?;
        for (key, password) in PASSWORDS {
            std::fs::write(directory.join("bgp").join(key), password)?;
        }

        let new_loader = |daemon: &str, socket: &str| -> Result<ConfigLoader> {
            let socket = lab.host_path(socket);
            std::fs::create_dir_all(socket.with_file_name("expected"))?;
            let daemon = format!("{daemon}={}", socket.display()).parse()?;
            Ok(ConfigLoader::new(daemon, directory.clone(), directory.clone()))
        };

        // No BIRD listens at this socket, so each configuration is written unchecked, as in a new Pod.
        let mut writer = new_loader("bird", &format!("{CONFIG_DIR}/bird.ctl"))?;
        for (number, case) in generate_cases(BIRD_CASES)?.iter().enumerate() {
            case.load(&mut writer).await?;
            std::fs::rename(directory.join("bird.conf"), directory.join(format!("{number}.conf")))?;
        }
        let check = r#"for file in "$0"/*.conf; do bird -p -c "$file" || { cat -n "$file"; exit 1; }; done"#;
        lab.exec_in_image("m", "bird", ["sh", "-c", check, CONFIG_DIR]).await?;

        let frr = lab
            .start_speaker(SpeakerKind::Frr, "m", &SpeakerConfig::default())
            .await?;
        let socket = frr.control_socket();
        let mut loader = new_loader("frr", socket.strip_prefix("frr=").context("no socket")?)?;
        let mut valid = 0;
        for case in generate_cases(FRR_CASES)? {
            let problems = case.load(&mut loader).await?;
            ensure!(!problems.contains("FRR refuses"), "{problems}\n{case:?}");
            valid += usize::from(!problems.contains("keeps"));
        }
        ensure!(valid > FRR_CASES / 2, "only {valid} cases were valid");
        check_rejected_change_is_reverted(&lab, &frr, &mut loader).await
    })
}

/// FRR rejects an address of its host as a neighbor. The loader's snapshot lacks this address.
async fn check_rejected_change_is_reverted(lab: &Lab, frr: &BgpSpeaker, loader: &mut ConfigLoader) -> Result<()> {
    lab.exec("m", "ip address add 10.31.254.7/32 dev lo".split(' ')).await?;
    let case = |address: &str, community: &str| SettingsCase {
        bgp: json!({"as": 64515, "communities": [community], "neighbors": [{"address": address, "as": 1}]}),
        ..SettingsCase::default()
    };

    let problems = case("10.31.254.1", "1:1").load(loader).await?;
    let before = frr.run_cli("show running-config bgpd").await?;
    ensure!(
        problems.is_empty() && before.matches("remote-as").count() == 1,
        "{problems}\n{before}"
    );

    let problems = case("10.31.254.7", "1:2").load(loader).await?;
    ensure!(
        problems.contains("FRR refuses") && problems.contains("keeps its last valid"),
        "{problems}"
    );
    let after = frr.run_cli("show running-config bgpd").await?;
    let lines = |text: &str| text.lines().map(ToOwned::to_owned).collect::<BTreeSet<_>>();
    ensure!(lines(&after) == lines(&before), "{after}\nis not\n{before}");
    Ok(())
}
