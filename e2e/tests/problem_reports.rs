//! How each problem is reported to an operator, and how soon.
//! Each time is the longest of three runs on two busy cores, as the tests print it.
//!
//! - A Service has an unknown annotation, or a class that resembles the allocator's: its event `AnnotationIgnored`,
//!   after 1 s. See `unmet_requests_are_reported_quickly`, `common_tasks`.
//! - Another controller writes its status: its event and condition `StatusOverwritten`, after 1 s. See
//!   `unmet_requests_are_reported_quickly`, `security::forged_annotations`.
//! - No such group, pool full, an address that cannot be had: its event and condition, after 1 s. See
//!   `unmet_requests_are_reported_quickly`, `allocation`.
//! - A foreign host has its address: its event and condition `AddressConflict`, after 2 s. See
//!   `unmet_requests_are_reported_quickly`, `conflicts`.
//! - No allocator decides: alert `PureLBNoLeader`, the Lease's `renewTime`, after 2 min. See `charts/monitoring`,
//!   `allocator_crash`.
//! - No node can announce addresses: agents stopped, all nodes excluded: its event `NotAnnounced`, its condition, after
//!   8 s. See `stopping_all_agents_is_reported`, `unmet_requests_are_reported_quickly`.
//! - A local group whose subnet no node has: its event `NotAnnounced`, its condition, after 6 s. See
//!   `unmet_requests_are_reported_quickly`, `lbnodes`.
//! - An interface pattern that matches nothing: event `ConfigError`, column `PROBLEM` of LBNode and LBNodeAgent, after
//!   1 s. See `unmet_requests_are_reported_quickly`, `interfaces`.
//! - An LBNodeAgent elsewhere, or that selects no node: its event, its column `PROBLEM`, after 1 s. See
//!   `unused_lbnodeagent_is_reported`.
//! - The last LBNodeAgent is deleted, or that which applied to a node: event `NodeProblem` of the LBNode, column
//!   `PROBLEM`, after 11 s. See `node_without_lbnodeagent_is_reported`.
//! - A mistyped range of a v1 group, a routed one without a daemon: the group's event and condition `NoRoutingDaemon`,
//!   after 13 s. See `misplaced_groups_and_moves_are_reported`.
//! - A remote group in the nodes' subnet: the group's event and condition `RemoteInSubnet`, after 3 s. See
//!   `misplaced_groups_and_moves_are_reported`.
//! - An edit that leaves Services outside of a group's ranges: the group's event and condition `AddressesOutside`,
//!   after 3 s. See `edited_group_reports_addresses_outside`.
//! - A routing daemon without a session, with a filter, dead: event `NotAdvertised`, condition, metric, after 15 s. See
//!   `routing::advertised`.
//! - One BGP session of several down: the LBNode's event `BGPSessionDown`, column `BGP`, metric, after 15 s. See
//!   `routing::advertised`.
//! - An agent that reaches no peer, or has another key: the LBNode's event `HearsNobody`, column `MEMBERS`, after
//!   12 s. See `blocked_gossip_port_is_reported`.
//! - An agent that is not there, though its node is: the LBNode's event `AgentSilent`, its column `RENEWED`, the Pod,
//!   after 150 s. See the tests of `decisions::allocation::nodes::health`.
//! - kube-proxy in IPVS mode without `strictARP`: the LBNode's event `NodeProblem`, column `PROBLEM`, after 11 s. See
//!   `ipvs_without_strict_arp_is_reported`.
//! - Only UDP port 7935 closed: event `NodeProblem` of the LBNode of the probing node, column `PROBLEM`, after 21 s.
//!   See `blocked_heartbeat_port_is_reported`.
//! - kube-proxy dead, or not working, where it responded at its health port, or left its rules in the kernel: event
//!   `NodeProblem` of the LBNode, column `PROBLEM`, after 46 s. See `dead_kube_proxy_is_reported`.
//!
//! Two times are not measured here: the alert waits for two minutes, and `AgentSilent` for two and a half.
//!
//! Two problems cannot be detected:
//! - The replacement of kube-proxy is dead on a node where nothing has responded at its health port since the agent
//!   started: it may have no such port.
//! - Port 7935 is closed between nodes of which none watches the other. Each node has two watchers.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use crds::annotations;
use e2e::product_launcher::NAMESPACE;
use e2e::{
    FailoverFixture, GroupManifest, Lab, LabOptions, ProbeMode, ServiceManifest, assert_stays, collect_manifests,
    failover_fixture, join_manifests, wait_until,
};
use k8s_openapi::api::events::v1::Event;
use kube::api::{Api, ListParams};
use serde_json::json;
use tokio::time::sleep;

use crate::fixtures::{
    KUBE_PROXY_CHAIN, KubectlQuery, LONG_TIMEOUT, apply_with_retries, exclude_node, include_node, merge_patch,
    wait_for_takeover,
};

const PROBLEM: &str = "{.status.problem}";

/// The notes of an object's events with a reason.
async fn event_notes(lab: &Lab, kind: &str, name: &str, reason: &str) -> Result<Vec<String>> {
    let events = Api::<Event>::all(lab.client()).list(&ListParams::default()).await?;
    let matching = events.items.into_iter().filter(|event| {
        let regarding = event.regarding.as_ref();
        event.reason.as_deref() == Some(reason)
            && regarding.and_then(|object| object.kind.as_deref()) == Some(kind)
            && regarding.and_then(|object| object.name.as_deref()) == Some(name)
    });
    Ok(matching.filter_map(|event| event.note).collect())
}

/// Waits for an event that contains all fragments, and prints how long after `since` it appeared.
async fn wait_for_event(
    lab: &Lab,
    since: Instant,
    (kind, name): (&str, &str),
    reason: &str,
    fragments: &[&str],
) -> Result<String> {
    let note = wait_until(
        &format!("{reason} of {kind} {name}: {fragments:?}"),
        LONG_TIMEOUT,
        async || {
            let notes = event_notes(lab, kind, name, reason).await?;
            let found = notes
                .iter()
                .find(|note| fragments.iter().all(|fragment| note.contains(fragment)))
                .cloned();
            ensure!(found.is_some(), "there are {notes:#?}");
            Ok(found.unwrap_or_default())
        },
    )
    .await?;

    println!("{reason} of {kind} {name} after {:.1} s", since.elapsed().as_secs_f64());
    Ok(note)
}

/// Waits until a field contains this text. An empty text requires an empty field.
async fn wait_for_field(field: &KubectlQuery<'_>, expected: &str) -> Result<()> {
    if expected.is_empty() {
        field.wait_for_value("", LONG_TIMEOUT).await
    } else {
        field.wait_for_text(expected, LONG_TIMEOUT).await
    }
}

/// A field of an LBNodeAgent in the product's namespace.
fn agent_field<'a>(lab: &'a Lab, name: &str, path: &str) -> KubectlQuery<'a> {
    KubectlQuery::field(lab, NAMESPACE, &format!("lbna/{name}"), path)
}

/// A Service without node ports, with an annotation that the product ignores.
fn annotated_service(name: &str) -> ServiceManifest {
    ServiceManifest::new(name).annotation("a", "b").without_node_ports()
}

#[test]
fn edited_group_reports_addresses_outside() -> Result<()> {
    let group = |range: &str| GroupManifest::local("default", range, "10.31.0.0/16").to_string();
    Lab::with_allocator(&group("10.31.200.1-10.31.200.9"), async |lab, allocator| {
        let names = ["a", "b", "c"];
        lab.apply(&collect_manifests(names.map(annotated_service))).await?;
        for name in names {
            let path = "{.status.loadBalancer.ingress[*].ip}";
            let ingress = KubectlQuery::field(lab, "default", &format!("service/{name}"), path);
            wait_for_field(&ingress, "10.31.200.").await?;
        }

        let edited = Instant::now();
        lab.apply(&group("10.31.220.1-10.31.220.9")).await?;
        let fragments = ["3 Services keep addresses outside of its ranges: 10.31.200.1, 10.31.200.2, 10.31.200.3. "];
        let group_ref = ("ServiceGroup", "default");
        let note = wait_for_event(lab, edited, group_ref, "AddressesOutside", &fragments).await?;
        ensure!(note.contains("purelb.io/re-evaluate=true"), "{note}");
        let path = "{.status.conditions[?(@.type==\"AddressesOutside\")].message}";
        let condition = KubectlQuery::field(lab, NAMESPACE, "sg/default", path);
        wait_for_field(&condition, "3 Services keep").await?;

        // Apply the remedy that the event names. Neither a leaving Service nor a new allocator causes another event.
        lab.kubectl(["annotate", "service", "a", "purelb.io/re-evaluate=true"])
            .await?;
        let remaining = "2 Services keep addresses outside of its ranges: 10.31.200.2, 10.31.200.3";
        wait_for_field(&condition, remaining).await?;

        allocator.kill().await?;
        let _allocator = lab.start_allocator().await?;
        lab.kubectl(["delete", "service", "b"]).await?;
        let remaining = "1 Service keeps addresses outside of its ranges: 10.31.200.3";
        wait_for_field(&condition, remaining).await?;

        let notes = event_notes(lab, group_ref.0, group_ref.1, "AddressesOutside").await?;
        ensure!(notes.len() == 1, "{notes:#?}");
        lab.kubectl(["delete", "service", "a"]).await?;
        lab.apply(&group("10.31.200.1-10.31.200.9")).await?;
        wait_for_field(&condition, "").await
    })
}

fn agent_yaml(namespace: &str, name: &str, selector: &str) -> String {
    format!(
        "
apiVersion: purelb.io/v2
kind: LBNodeAgent
metadata: {{name: {name}, namespace: {namespace}}}
spec: {{local: {{}}{selector}}}
"
    )
}

#[test]
fn unused_lbnodeagent_is_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        FailoverFixture::start(&lab).await?;
        // An LBNodeAgent that applies reports its nodes and interfaces.
        let summary = "{.status.nodes} {.status.interfaces[*]}|{.status.problem}";
        wait_for_field(&agent_field(&lab, "default", summary), "3 eth0|").await?;
        let columns = lab.kubectl(["get", "lbna", "-n", NAMESPACE]).await?;
        ensure!(
            columns.contains("INTERFACES") && columns.contains("PROBLEM"),
            "{columns}"
        );

        let created = Instant::now();
        lab.apply(&agent_yaml("default", "stray", "")).await?;
        let fragments = [
            "only from the PureLB install namespace",
            "kubectl get lbnodeagent stray -n default -o yaml | sed",
        ];
        wait_for_event(
            &lab,
            created,
            ("LBNodeAgent", "stray"),
            "LBNodeAgentOutOfScope",
            &fragments,
        )
        .await?;
        let problem = KubectlQuery::field(&lab, "default", "lbna/stray", PROBLEM);
        wait_for_field(&problem, "it is in namespace \"default\"").await?;

        let created = Instant::now();
        let selector = ", nodeSelector: {matchLabels: {rack: r9}}";
        lab.apply(&agent_yaml(NAMESPACE, "nowhere", selector)).await?;
        let fragments = ["matches none of the 3 nodes", "no node has rack=r9"];
        wait_for_event(&lab, created, ("LBNodeAgent", "nowhere"), "NoNodeSelected", &fragments).await?;
        wait_for_field(&agent_field(&lab, "nowhere", PROBLEM), "matches none of the 3 nodes").await?;

        lab.kubectl(["label", "node", &lab.node("w12")?.name, "rack=r9"])
            .await?;
        wait_for_field(&agent_field(&lab, "nowhere", summary), "1 eth0|").await?;
        wait_for_field(&agent_field(&lab, "default", "{.status.nodes}"), "2").await?;

        for (name, reason) in [("stray", "LBNodeAgentOutOfScope"), ("nowhere", "NoNodeSelected")] {
            let notes = event_notes(&lab, "LBNodeAgent", name, reason).await?;
            ensure!(notes.len() == 1, "{notes:#?}");
        }

        // An invalid duration is rejected.
        let fast = r#"{"spec":{"local":{"garpConfig":{"interval":"fast"}}}}"#;
        let patch = ["patch", "lbna", "default", "-n", NAMESPACE, "--type=merge", "-p", fast];
        ensure!(lab.kubectl(patch).await.is_err(), "an interval \"fast\" was taken");
        Ok(())
    })
}

fn misconfigured_objects() -> String {
    join_manifests(&[
        &GroupManifest::local("mistyped", "10.32.200.1-10.32.200.9", "10.32.0.0/16").v1(),
        &GroupManifest::remote("near", "10.31.210.1-10.31.210.9", "10.31.0.0/16"),
        &annotated_service("typo").group("mistyped"),
    ])
}

#[test]
fn misplaced_groups_and_moves_are_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;

        let created = Instant::now();
        lab.apply(&misconfigured_objects()).await?;

        let near = [
            "its range 10.31.210.1-10.31.210.9 overlaps the node subnet 10.31.0.0/16",
            "Make the group local",
        ];
        wait_for_event(&lab, created, ("ServiceGroup", "near"), "RemoteInSubnet", &near).await?;
        let typo = [
            "the VIPs in 10.32.200.1-10.32.200.9 are routed",
            "no node has an interface in that subnet; the nodes have 10.31.0.0/16",
            "mistyped?",
        ];
        wait_for_event(&lab, created, ("ServiceGroup", "mistyped"), "NoRoutingDaemon", &typo).await?;

        let segment = event_notes(&lab, "ServiceGroup", "segment", "NoRoutingDaemon").await?;
        ensure!(segment.is_empty(), "its addresses are the nodes' own: {segment:#?}");

        // The event of a move names its cause.
        let owner = &lab.node("w11")?.name;
        let moved = Instant::now();
        exclude_node(&lab, owner).await?;
        let vip = failover_fixture::VIP.to_string();
        let fragments = [vip.as_str(), "took announcement of", owner, " (handed over)"];
        wait_for_event(&lab, moved, ("Service", "web"), "AnnounceSlotSteal", &fragments).await?;

        include_node(&lab, owner).await?;
        fixture.wait_for_owner("w11").await?;
        let cut = Instant::now();
        lab.unplug("w11").await?;
        let fragments = [vip.as_str(), owner, " (silent for ", " ms)"];
        wait_for_event(&lab, cut, ("Service", "web"), "AnnounceSlotSteal", &fragments).await?;
        Ok(())
    })
}

/// Blocks gossip and heartbeats in both directions, and nothing else.
const BLOCK_PEER_PORTS: &str = "table inet closed {
    chain incoming {
        type filter hook input priority -300
        tcp dport 7934 drop
        udp dport { 7934, 7935 } drop
    }
    chain outgoing {
        type filter hook output priority -300
        tcp dport 7934 drop
        udp dport { 7934, 7935 } drop
    }
}";

#[test]
fn blocked_gossip_port_is_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let name = &lab.node("w12")?.name;

        let closed = Instant::now();
        lab.exec("w12", ["nft", BLOCK_PEER_PORTS]).await?;
        let fragments = [
            name.as_str(),
            "receives gossip from no other agent",
            "Open TCP and UDP port 7934 and UDP port 7935",
        ];
        wait_for_event(&lab, closed, ("LBNode", name), "HearsNobody", &fragments).await?;
        wait_for_field(&KubectlQuery::lbnode(&lab, name, "{.status.members}")?, "1").await?;
        // `kubectl describe` shows the event too.
        let described = lab.kubectl(["describe", "lbnode", name, "-n", NAMESPACE]).await?;
        ensure!(described.contains("HearsNobody"), "{described}");

        lab.exec("w12", ["nft", "delete table inet closed"]).await?;
        let opened = Instant::now();
        wait_for_event(&lab, opened, ("LBNode", name), "HearsOthers", &["reaches ", " again"]).await?;
        for ns in ["m", "w11"] {
            let notes = event_notes(&lab, "LBNode", &lab.node(ns)?.name, "HearsNobody").await?;
            ensure!(notes.is_empty(), "{ns} heard the other one: {notes:#?}");
        }

        // Readiness can be queried from another node.
        let ready = lab
            .http_get("m", &format!("http://{}:7472/readyz", lab.node("w12")?.ipv4))
            .await?;
        ensure!(ready.body.contains("ready"), "{}", ready.body);
        fixture.wait_for_owner("w11").await
    })
}

#[test]
fn ipvs_without_strict_arp_is_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        FailoverFixture::start(&lab).await?;
        let name = &lab.node("w11")?.name;

        // As kube-proxy in IPVS mode has it. The lab's kernel may have no dummy links.
        let started = Instant::now();
        lab.exec(
            "w11",
            [
                "ip",
                "link",
                "add",
                "kube-ipvs0",
                "type",
                "veth",
                "peer",
                "name",
                "ipvs-peer",
            ],
        )
        .await?;
        let fragments = ["IPVS mode without strictARP", "ipvs.strictARP: true"];
        wait_for_event(&lab, started, ("LBNode", name), "NodeProblem", &fragments).await?;

        // The agent reads the settings again when a link changes. The greater of the global and the interface's setting
        // counts.
        let set_arp_ignore = async |interface: &str, value: &str, state: &str| {
            let setting = format!("net.ipv4.conf.{interface}.arp_ignore={value}");
            lab.exec("w11", ["sysctl", "-qw", &setting]).await?;
            lab.exec("w11", ["ip", "link", "set", "kube-ipvs0", state]).await
        };

        let problem = KubectlQuery::lbnode(&lab, name, PROBLEM)?;
        set_arp_ignore("eth0", "1", "up").await?;
        wait_for_field(&problem, "").await?;
        wait_for_event(
            &lab,
            Instant::now(),
            ("LBNode", name),
            "NodeRight",
            &["All problems of node"],
        )
        .await?;

        set_arp_ignore("eth0", "0", "down").await?;
        wait_for_field(&problem, "IPVS mode without strictARP").await?;
        set_arp_ignore("all", "1", "up").await?;
        wait_for_field(&problem, "").await
    })
}

const BLOCK_HEARTBEAT_PORT: &str = "table inet closed {
    chain incoming {
        type filter hook input priority -300
        udp dport 7935 drop
    }
}";

/// Also blocks the standby's ARP probes of the owner's kernel. All other traffic passes.
const BLOCK_ARP_PROBES: &str = "table arp closed {
    chain incoming {
        type filter hook input priority 0
        arp operation request arp saddr ether MAC drop
    }
}";

#[test]
fn blocked_heartbeat_port_is_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let (owner, standby) = (lab.node("w11")?, lab.node("w12")?);
        let standby_ref = ("LBNode", standby.name.as_str());

        let closed = Instant::now();
        lab.exec("w11", ["nft", BLOCK_HEARTBEAT_PORT]).await?;
        // No VIP is IPv6, so no heartbeat uses IPv6.
        let owner_label = format!("{} ({})", owner.name, owner.ipv4);
        let fragments = [
            "does not answer this node on UDP port 7935, though gossip reaches it: ",
            &owner_label,
            "Only ARP or neighbour discovery detects whether",
            "Open UDP port 7935 between the nodes",
        ];
        wait_for_event(&lab, closed, standby_ref, "NodeProblem", &fragments).await?;

        let columns = lab.kubectl(["get", "lbnodes", "-n", NAMESPACE]).await?;
        ensure!(columns.contains("on UDP port 7935"), "{columns}");
        let problem = KubectlQuery::lbnode(&lab, "w12", PROBLEM)?;
        assert_stays("it is said all the time", Duration::from_secs(12), async || {
            let note = problem.read().await?;
            ensure!(note.contains(&owner_label), "{note:?}");
            fixture.check_sole_owner("w11").await
        })
        .await?;
        measure_failover(&lab, &fixture, "with kernels that answer").await?;

        // As on a segment where ARP is not let through: gossip alone is left.
        lab.exec("w11", ["nft", &BLOCK_ARP_PROBES.replace("MAC", &standby.mac())])
            .await?;
        let static_neighbor = format!(
            "ip neigh replace {} lladdr {} dev eth0 nud permanent",
            owner.ipv4,
            owner.mac()
        );
        lab.exec("w12", ["sh", "-ec", &static_neighbor]).await?;
        wait_for_field(&problem, "Only gossip detects whether").await?;
        fixture.wait_for_owner("w11").await?;
        measure_failover(&lab, &fixture, "with gossip alone").await?;

        lab.exec("w11", ["nft", "delete table arp closed"]).await?;
        lab.exec("w11", ["nft", "delete table inet closed"]).await?;
        wait_for_field(&problem, "").await?;
        let cleared = Instant::now();
        let resolved = ["All problems of node"];
        wait_for_event(&lab, cleared, standby_ref, "NodeRight", &resolved).await?;
        fixture.wait_for_owner("w11").await
    })
}

/// Cuts the owner off, prints how long a client waited, and reconnects the owner.
async fn measure_failover(lab: &Lab, fixture: &FailoverFixture<'_>, how: &str) -> Result<()> {
    fixture.wait_for_neighbor("client", "w11").await?;
    let probe = fixture.start_probe(ProbeMode::Udp, Duration::from_millis(5))?;
    tokio::time::sleep(Duration::from_millis(300)).await;

    lab.unplug("w11").await?;
    wait_for_takeover(fixture, LONG_TIMEOUT).await?;
    tokio::time::sleep(Duration::from_millis(700)).await;

    let report = probe.stop().await?;
    println!("cut {how}: {report}");
    ensure!(report.longest_outage < Duration::from_secs(10), "{report}");
    lab.plug_in("w11").await?;
    fixture.wait_for_owner("w11").await
}

#[test]
fn dead_kube_proxy_is_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let name = &lab.node("w11")?.name;
        // The agent has probed kube-proxy once.
        sleep(Duration::from_secs(11)).await;

        let killed = Instant::now();
        lab.kill_proxy("w11").await?;
        let fragments = [
            "kube-proxy of this node no longer answers on port 10256: \
             connections to addresses that this node announces may fail",
            &format!("--field-selector spec.nodeName={name}"),
        ];
        wait_for_event(&lab, killed, ("LBNode", name), "NodeProblem", &fragments).await?;
        let columns = lab.kubectl(["get", "lbnodes", "-n", NAMESPACE]).await?;
        ensure!(columns.contains("kube-proxy of this node"), "{columns}");

        // The LBNodeAgent does not have this problem.
        wait_for_field(&agent_field(&lab, "default", PROBLEM), "").await?;

        // A restarted agent finds the rules that kube-proxy left.
        fixture.agent("w11")?.stop().await?;
        lab.start_agent("w11").await?;
        let problem = KubectlQuery::lbnode(&lab, name, PROBLEM)?;
        wait_for_field(&problem, "kube-proxy of this node has left its rules").await?;
        assert_stays("it goes on saying so", Duration::from_secs(15), async || {
            let columns = lab.kubectl(["get", "lbnodes", "-n", NAMESPACE]).await?;
            ensure!(
                columns.contains("kube-proxy of this node has left its rules"),
                "{columns}"
            );
            let events = lab.kubectl(["get", "events", "-n", NAMESPACE]).await?;
            ensure!(!events.contains("NodeRight"), "{events}");
            Ok(())
        })
        .await?;

        lab.start_proxy("w11")?;
        let started = Instant::now();
        let resolved = ["All problems of node"];
        wait_for_event(&lab, started, ("LBNode", name), "NodeRight", &resolved).await?;
        Ok(())
    })
}

/// kube-proxy stays healthy, and doesn't write its rules again.
#[test]
fn flush_on_the_only_node_is_reported() -> Result<()> {
    let options = LabOptions {
        nodes: 1,
        ..LabOptions::default()
    };
    Lab::run(options, async |lab| {
        lab.install().await?;
        let _allocator = lab.start_allocator().await?;
        lab.kubectl(["wait", "--for=create", "lbna/default", "-n", NAMESPACE])
            .await?;
        let agent = lab.start_agent("m").await?;
        wait_for_field(&KubectlQuery::lbnode(&lab, "m", "{.status.members}")?, "1").await?;
        let problem = KubectlQuery::lbnode(&lab, "m", PROBLEM)?;
        assert_stays("the node has no problem", Duration::from_secs(15), async || {
            let text = problem.read().await?;
            ensure!(text.is_empty(), "{text}");
            Ok(())
        })
        .await?;

        let message = "kube-proxy of this node runs, but has no rules";
        lab.exec("m", ["nft", "flush", "ruleset"]).await?;
        wait_for_field(&problem, message).await?;

        agent.stop().await?;
        lab.kubectl(["delete", "lbnodes", "--all", "-n", NAMESPACE]).await?;
        let _agent = lab.start_agent("m").await?;
        wait_for_field(&problem, message).await?;

        lab.kill_proxy("m").await?;
        lab.start_proxy("m")?;
        wait_for_field(&problem, "").await
    })
}

/// Docker and other programs leave a table `nat` of legacy iptables, too.
#[test]
fn legacy_iptables_table_is_no_fault() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        if let Err(error) = lab.exec("m", ["iptables-legacy", "-t", "nat", "-L"]).await {
            println!("this kernel has no legacy iptables, so the node is tested without their table: {error:#}");
        }

        lab.install().await?;
        let _allocator = lab.start_allocator().await?;
        lab.kubectl(["wait", "--for=create", "lbna/default", "-n", NAMESPACE])
            .await?;
        let agent = lab.start_agent("m").await?;
        let problem = KubectlQuery::lbnode(&lab, "m", PROBLEM)?;
        wait_for_field(&KubectlQuery::lbnode(&lab, "m", "{.status.members}")?, "1").await?;

        assert_stays("the node has no problem", Duration::from_secs(15), async || {
            let text = problem.read().await?;
            ensure!(text.is_empty(), "{text}");
            Ok(())
        })
        .await?;

        // With rules of kube-proxy itself, the node has a problem.
        agent.stop().await?;
        lab.exec("m", ["nft", KUBE_PROXY_CHAIN]).await?;
        let _agent = lab.start_agent("m").await?;
        wait_for_field(&problem, "kube-proxy of this node has left its rules").await
    })
}

#[test]
fn node_without_lbnodeagent_is_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let lbnode_ref = ("LBNode", lab.node("w11")?.name.as_str());
        let delete = || lab.kubectl(["delete", "lbna", "default", "-n", NAMESPACE]);
        let resolved = ["All problems of node"];

        let deleted = Instant::now();
        delete().await?;
        let fragments = [
            "namespace purelb has no LBNodeAgent, so this node uses the default settings",
            "Apply yours again",
        ];
        wait_for_event(&lab, deleted, lbnode_ref, "NodeProblem", &fragments).await?;
        fixture.check_sole_owner("w11").await?;

        let created = Instant::now();
        lab.apply(&agent_yaml(NAMESPACE, "default", "")).await?;
        wait_for_event(&lab, created, lbnode_ref, "NodeRight", &resolved).await?;

        // Another one is there, for other nodes.
        let selector = ", nodeSelector: {matchLabels: {rack: r9}}";
        lab.apply(&agent_yaml(NAMESPACE, "nowhere", selector)).await?;
        let deleted = Instant::now();
        delete().await?;
        let fragments = [
            "LBNodeAgent purelb/default applied to this node and was deleted, and no other one applies: \
             the node keeps its settings",
            "Create one without a nodeSelector",
        ];
        wait_for_event(&lab, deleted, lbnode_ref, "NodeProblem", &fragments).await?;
        fixture.check_sole_owner("w11").await
    })
}

#[test]
fn unmet_requests_are_reported_quickly() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        FailoverFixture::start(&lab).await?;
        let unreachable = GroupManifest::local("far", "10.77.0.1-10.77.0.9", "10.77.0.0/16");
        lab.apply(&unreachable).await?;

        let (misspelt, group) = ("purelb.io/service-groups", annotations::SERVICE_GROUP);
        for (name, (key, value), reason, fragment) in [
            ("wrong", (misspelt, "segment"), "AnnotationIgnored", group),
            ("nowhere", (group, "nosuch"), "AllocationFailed", "nosuch"),
            ("unseen", (group, "far"), "NotAnnounced", "no node has an interface"),
        ] {
            let created = Instant::now();
            lab.apply(&annotated_service(name).annotation(key, value)).await?;
            wait_for_event(&lab, created, ("Service", name), reason, &[fragment]).await?;
        }

        let foreign = ["ip", "address", "add", "10.31.188.70/16", "dev", "eth0"];
        lab.exec("client", foreign).await?;
        let created = Instant::now();
        let taken = annotated_service("taken").group("segment").addresses("10.31.188.70");
        lab.apply(&taken).await?;
        wait_for_event(
            &lab,
            created,
            ("Service", "taken"),
            "AddressConflict",
            &["10.31.188.70"],
        )
        .await?;

        let written = Instant::now();
        let ingress = serde_json::json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.77"}]}});
        lab.patch_status("service", "default", "unseen", ingress).await?;
        wait_for_event(
            &lab,
            written,
            ("Service", "unseen"),
            "StatusOverwritten",
            &["192.0.2.77"],
        )
        .await?;

        let labeled = Instant::now();
        exclude_node(&lab, "--all").await?;
        let fragments = ["no node can announce addresses"];
        wait_for_event(&lab, labeled, ("Service", "web"), "NotAnnounced", &fragments).await?;
        include_node(&lab, "--all").await?;

        let patched = Instant::now();
        let wrong = r#"{"spec":{"local":{"localInterface":"^wlan"}}}"#;
        merge_patch(&lab, "lbna/default", wrong).await?;
        let fragments = ["matches no interface of this node"];
        wait_for_event(&lab, patched, ("LBNodeAgent", "default"), "ConfigError", &fragments).await?;
        wait_for_field(&agent_field(&lab, "default", PROBLEM), "matches no interface").await
    })
}

#[test]
fn stopping_all_agents_is_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let fixture = FailoverFixture::start(&lab).await?;
        let stopped = Instant::now();
        for node in lab.nodes() {
            fixture.agent(&node.ns)?.stop().await?;
        }
        let fragments = ["no node can announce addresses. Start the Pods of the DaemonSet lbnodeagent"];
        wait_for_event(&lab, stopped, ("Service", "web"), "NotAnnounced", &fragments).await?;

        // Agents that stop gracefully are no problem of a node.
        assert_stays("nothing is told of the LBNodes", Duration::from_secs(10), async || {
            for node in lab.nodes() {
                let notes = event_notes(&lab, "LBNode", &node.name, "HearsNobody").await?;
                ensure!(notes.is_empty(), "{notes:#?}");
            }
            Ok(())
        })
        .await
    })
}

#[test]
fn lbnodeagent_with_only_bgp_counts_its_nodes() -> Result<()> {
    let group = GroupManifest::remote("routed", "10.99.0.1-10.99.0.9", "10.99.0.0/24");
    Lab::with_allocator(&group.to_string(), async |lab, _allocator| {
        let node = &lab.node("m")?.name;
        let object = |kind: &str, name: &str, spec: serde_json::Value| {
            let metadata = json!({"name": name, "namespace": NAMESPACE});
            json!({"apiVersion": "purelb.io/v2", "kind": kind, "metadata": metadata, "spec": spec})
        };
        let bgp = json!({"bgp": {"as": 64515, "neighbors": []}});
        lab.apply(&object("LBNodeAgent", "bgp", bgp)).await?;
        lab.apply(&object("LBNode", node, json!({}))).await?;
        let report = json!({"configuration": "purelb/default", "routingDaemon": {"name": "BIRD"}});
        lab.patch_status("lbnode", NAMESPACE, node, report).await?;

        wait_for_field(&agent_field(lab, "bgp", "{.status.nodes}"), "1").await
    })
}

#[test]
fn event_names_a_misspelt_interface() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        let _product = lab.start_product().await?;
        let created = Instant::now();
        let group = GroupManifest::local("dmz", "192.168.56.10-192.168.56.19", "192.168.56.0/24");
        let objects = join_manifests(&[
            &group.local_field("interface", "eth0.65"),
            &ServiceManifest::new("public").group("dmz"),
        ]);
        apply_with_retries(&lab, &objects, LONG_TIMEOUT).await?;

        let fragments = ["no node has an interface \"eth0.65\"", "Correct spec.local.interface"];
        wait_for_event(&lab, created, ("Service", "public"), "NotAnnounced", &fragments)
            .await
            .map(drop)
    })
}
