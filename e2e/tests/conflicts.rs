//! Addresses that foreign hosts already use.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::annotations;
use decisions::placement::election;
use e2e::{GroupManifest, Lab, LabOptions, ServiceManifest, assert_stays, join_manifests, wait_until};
use linux::neighbor::NeighborAnnouncer;
use serde_json::json;

use crate::fixtures::{
    KubectlQuery, ServiceClient, WAIT_TIMEOUT, annotate_service, check_holders_stay, dual_stack_group, get_field,
    mac_address, wait_for_announced_reason, wait_for_ready_agent, wait_for_sole_holder,
};

/// The group `default` and its Service `web`, with both families.
fn web_objects() -> String {
    join_manifests(&[&dual_stack_group(), &ServiceManifest::new("web").dual_stack()])
}

async fn service_field(lab: &Lab, name: &str, path: &str) -> Result<String> {
    get_field(lab, "default", &format!("service/{name}"), path).await
}

/// Waits until the events about conflicts contain all of these texts.
pub(crate) async fn wait_for_conflict_events(lab: &Lab, texts: &[&str]) -> Result<()> {
    let path = r#"{.items[?(@.reason=="AddressConflict")].message}"#;
    let messages = KubectlQuery::field(lab, "default", "events", path);
    messages.wait_for_texts(texts, WAIT_TIMEOUT).await
}

/// The nodes that have an address on `eth0`.
async fn eth0_holders(lab: &Lab, vip: &str) -> Result<Vec<String>> {
    lab.nodes_with_address(vip, Some("eth0")).await
}

/// No annotation on a Service makes a node announce a foreign host's address.
async fn check_annotation_cannot_skip_probe(lab: &Lab, mac: &str) -> Result<()> {
    let service = ServiceManifest::new("insists")
        .dual_stack()
        .addresses("10.31.200.10,fd00:10:31::c8:a")
        .annotation(annotations::SKIP_IPV6_DAD, "true");
    lab.apply(&service).await?;

    let messages = KubectlQuery::field(lab, "default", "service/insists", "{.status.conditions[*].message}");
    messages.wait_for_text(mac, WAIT_TIMEOUT).await?;

    assert_stays("the host keeps its address", Duration::from_secs(1), async || {
        annotate_service(lab, "insists", "purelb.io/skip-ipv6-dad=true").await?;
        lab.check_holders("fd00:10:31::c8:a", Some("eth0"), &[]).await
    })
    .await
}

/// Checks that the current Service `pinned`, and not an earlier one of that name, has an event about a conflict.
async fn check_conflict_event(lab: &Lab) -> Result<()> {
    let uid = service_field(lab, "pinned", "{.metadata.uid}").await?;
    let command =
        format!("get events.v1.events.k8s.io -o name --field-selector regarding.uid={uid},reason=AddressConflict");
    let events = KubectlQuery::new(lab, &command).read().await?;
    ensure!(!events.trim().is_empty(), "no event");
    Ok(())
}

#[test]
fn conflicting_address_is_replaced_unannounced() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_product().await?;

        let client_addresses = [
            "10.31.200.1/16",
            "fd00:10:31::c8:1/64",
            "10.31.200.9/16",
            "fd00:10:31::c8:a/64",
        ];
        for address in client_addresses {
            lab.exec("client", ["ip", "address", "add", address, "dev", "eth0", "nodad"])
                .await?;
        }
        let mac = mac_address(&lab, "client", "eth0").await?;

        let pinned = ServiceManifest::new("pinned")
            .dual_stack()
            .addresses("10.31.200.9,fd00:10:31::c8:9");
        lab.apply(&join_manifests(&[&web_objects(), &pinned])).await?;

        // The foreign host has the first address of both pools. The highest ones are free.
        wait_until(
            "it has other addresses, and they are announced",
            WAIT_TIMEOUT,
            async || {
                let ingress = service_field(&lab, "web", "{.status.loadBalancer.ingress[*].ip}").await?;
                ensure!(ingress == "10.31.200.30 fd00:10:31::c8:1e", "{ingress}");
                for vip in ingress.split(' ') {
                    ensure!(eth0_holders(&lab, vip).await?.len() == 1, "{vip} is announced once");
                }
                let annotations = service_field(&lab, "web", "{.metadata.annotations}").await?;
                ensure!(!annotations.contains("address-conflict"), "{annotations}");
                let types = service_field(&lab, "web", "{.status.conditions[*].type}").await?;
                ensure!(!types.contains("AddressConflict"), "{types}");
                Ok(())
            },
        )
        .await?;

        for vip in ["10.31.200.1", "fd00:10:31::c8:1", "10.31.200.9"] {
            ensure!(eth0_holders(&lab, vip).await?.is_empty(), "{vip} was announced");
        }
        let events = get_field(&lab, "default", "events", "{.items[*].message}").await?;
        ensure!(events.contains(&mac), "no event names {mac}: {events}");

        // A Service with a pinned address keeps it and gets an event. Its other family works.
        wait_until("the condition says so", WAIT_TIMEOUT, async || {
            let message = service_field(
                &lab,
                "pinned",
                "{.status.conditions[?(@.type==\"purelb.io/AddressConflict\")].message}",
            )
            .await?;
            ensure!(message.contains("10.31.200.9") && message.contains(&mac), "{message}");
            let annotation =
                service_field(&lab, "pinned", "{.metadata.annotations.purelb\\.io/address-conflict}").await?;
            ensure!(annotation.starts_with(&format!("10.31.200.9,{mac},")), "{annotation}");
            ensure!(
                eth0_holders(&lab, "fd00:10:31::c8:9").await?.len() == 1,
                "the other family is announced"
            );
            Ok(())
        })
        .await?;

        check_holders_stay(&lab, "10.31.200.9", &[], 1).await?;

        check_annotation_cannot_skip_probe(&lab, &mac).await?;

        // A Service that is recreated with the same name gets the event again.
        wait_until("an event says so", WAIT_TIMEOUT, || check_conflict_event(&lab)).await?;
        lab.kubectl(["delete", "service", "pinned"]).await?;
        lab.apply(&pinned).await?;
        wait_until("an event says so of the new one", WAIT_TIMEOUT, || {
            check_conflict_event(&lab)
        })
        .await?;

        // The foreign host releases the address.
        lab.exec("client", ["ip", "address", "del", "10.31.200.9/16", "dev", "eth0"])
            .await?;

        wait_until("it is announced", WAIT_TIMEOUT, async || {
            ensure!(eth0_holders(&lab, "10.31.200.9").await?.len() == 1, "it is not");
            let types = service_field(&lab, "pinned", "{.status.conditions[*].type}").await?;
            ensure!(
                !types.contains("AddressConflict") && types.contains("Allocated"),
                "{types}"
            );
            Ok(())
        })
        .await
    })
}

#[test]
fn address_on_peer_node_is_no_conflict() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;

        // As with IPVS and without strict ARP: every node replies for it.
        let ipvs_setup = "ip link add kube-ipvs0 up type veth peer name peer; ip link set peer up; \
                       ip address add 10.31.200.1/32 dev kube-ipvs0";
        for node in lab.nodes() {
            lab.exec(&node.ns, ["sh", "-ec", ipvs_setup]).await?;
        }

        let product = lab.start_product().await?;
        lab.apply(&web_objects()).await?;
        wait_for_sole_holder(&lab, "10.31.200.1", Some("eth0"), WAIT_TIMEOUT).await?;

        let types = service_field(&lab, "web", "{.status.conditions[*].type}").await?;
        ensure!(!types.contains("AddressConflict"), "{types}");

        // The address was announced before, so a takeover does not probe it.
        let holder = eth0_holders(&lab, "10.31.200.1").await?.pop().context("nobody")?;
        lab.unplug(&holder).await?;
        let started = std::time::Instant::now();
        wait_until("another node has it", WAIT_TIMEOUT, async || {
            ensure!(
                eth0_holders(&lab, "10.31.200.1")
                    .await?
                    .iter()
                    .any(|node| *node != holder),
                "none"
            );
            Ok(())
        })
        .await?;
        println!("taken over after {:?}", started.elapsed());

        // A foreign host takes the announced address. The restarted agent detects and reports it, and keeps the
        // address.
        lab.plug_in(&holder).await?;
        lab.wait_for_holders("10.31.200.1", Some("eth0"), &[holder.as_str()], WAIT_TIMEOUT)
            .await?;

        product.agents.get(&holder).context("no agent there")?.kill().await?;
        lab.exec("client", ["ip", "address", "add", "10.31.200.1/16", "dev", "eth0"])
            .await?;
        let mac = mac_address(&lab, "client", "eth0").await?;
        lab.start_agent(&holder).await?;

        let names_owner = format!("is announced by node {}", lab.node(&holder)?.name);
        wait_for_conflict_events(&lab, &[&names_owner, &mac]).await?;
        lab.check_holders("10.31.200.1", Some("eth0"), &[&holder]).await?;
        let types = service_field(&lab, "web", "{.status.conditions[*].type}").await?;
        ensure!(!types.contains("AddressConflict"), "{types}");
        Ok(())
    })
}

#[test]
fn address_left_by_stopped_agent_stays_with_its_service() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_allocator().await?;
        let first_agent = lab.start_agent("w11").await?;
        lab.apply(&web_objects()).await?;
        wait_for_announced_reason(&lab, "web", "Announced").await?;

        // The only agent leaves the address on its node, and the agent of another node starts first.
        first_agent.stop().await?;
        wait_for_announced_reason(&lab, "web", "NoAgent").await?;
        lab.start_agent("w12").await?;
        wait_for_ready_agent(&lab, "w12").await?;
        assert_stays("the Service keeps its address", Duration::from_secs(4), async || {
            let ingress = service_field(&lab, "web", "{.status.loadBalancer.ingress[*].ip}").await?;
            ensure!(ingress == "10.31.200.1 fd00:10:31::c8:1", "{ingress}");
            lab.check_holders("10.31.200.1", Some("eth0"), &["w11"]).await
        })
        .await?;

        // The address is announced as soon as that node has released it.
        lab.exec("w11", "ip address flush to 10.31.200.1/32".split(' ')).await?;
        lab.wait_for_holders("10.31.200.1", Some("eth0"), &["w12"], WAIT_TIMEOUT)
            .await
    })
}

/// Two addresses of the group that w11 wins against w12. They are not among those that are probed in advance.
fn vips_of_w11(lab: &Lab) -> Result<[String; 2]> {
    let names = [lab.node("w11")?.name.as_str(), &lab.node("w12")?.name];
    let addresses = (10..=30).map(|host| IpAddr::from([10, 31, 200, host]));
    let mut won = addresses.filter(|ip| election::elect_owner(names, *ip) == Some(names[0]));
    let mut next = || won.next().map(|ip| ip.to_string()).context("w11 wins too few");
    Ok([next()?, next()?])
}

#[test]
fn failover_waits_for_no_probe_unless_conflict_is_reported() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let allocator = lab.start_allocator().await?;
        lab.start_agent("w11").await?;
        let standby = lab.start_agent("w12").await?;
        lab.apply(&dual_stack_group()).await?;

        let [free, taken] = vips_of_w11(&lab)?;
        lab.exec(
            "client",
            ["ip", "address", "add", &format!("{taken}/16"), "dev", "eth0"],
        )
        .await?;
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        for (name, ip, expected) in [("free", &free, "Announced"), ("taken", &taken, crds::conflict::REASON)] {
            services.create(name, &[("purelb.io/addresses", ip)], json!({})).await?;
            wait_for_announced_reason(&lab, name, expected).await?;
        }

        // The Service names no owner, as just after its first announcement, or after its node has returned.
        allocator.stop().await?;
        let deletion = json!({"status": {"conditions": [{"type": "purelb.io/Announced", "$patch": "delete"}]}});
        lab.kubectl([
            "patch",
            "service/free",
            "--subresource=status",
            "-p",
            &deletion.to_string(),
        ])
        .await?;
        check_holders_stay(&lab, &free, &["w11"], 2).await?;

        let standby_mac = mac_address(&lab, "w12", "eth0").await?;
        let capture = ["tcpdump", "-lnni", "eth0", &format!("arp and ether src {standby_mac}")].map(ToOwned::to_owned);
        let tcpdump = lab.start_process("client", "wire", capture, &[])?;
        tcpdump.wait_for_log("listening on", WAIT_TIMEOUT).await?;

        lab.unplug("w11").await?;
        let announcement = format!("who-has {free} tell {free}");
        tcpdump.wait_for_log(&announcement, WAIT_TIMEOUT).await?;
        let probes = probes_before_announcement(&tcpdump, &free);
        ensure!(probes < 3, "it waited for all probes:\n{}", tcpdump.log());

        let refusal = format!("{taken} is not announced");
        standby.wait_for_log(&refusal, WAIT_TIMEOUT).await?;
        ensure!(!tcpdump.log().contains(&format!("tell {taken}")), "{}", tcpdump.log());
        Ok(())
    })
}

fn node_address_objects() -> String {
    let pools = json!([{"pool": "10.31.188.1-10.31.188.126", "subnet": "10.31.0.0/16"}]);
    let thief = ServiceManifest::new("thief").addresses("10.31.188.1");
    join_manifests(&[
        &GroupManifest::new("default", json!({"local": {"v4pools": pools}})),
        &thief.annotation(annotations::ANNOUNCING_IPV4, "x,y"),
        &ServiceManifest::new("honest").addresses("10.31.188.64"),
    ])
}

#[test]
fn node_address_is_never_announced() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        lab.apply(&node_address_objects()).await?;

        lab.wait_for_holders("10.31.188.64", Some("eth0"), &["w11"], WAIT_TIMEOUT)
            .await?;
        // The API server has its address alone.
        check_holders_stay(&lab, "10.31.188.1", &["m"], 4).await?;

        // A new node has an address that is already announced.
        lab.apply("{apiVersion: v1, kind: Node, metadata: {name: late}}")
            .await?;
        let status = json!({"addresses": [{"type": "InternalIP", "address": "10.31.188.64"}]});
        lab.patch_status("node", "", "late", status).await?;

        lab.wait_for_holders("10.31.188.64", Some("eth0"), &[], WAIT_TIMEOUT)
            .await?;
        wait_until("its Service says why", WAIT_TIMEOUT, async || {
            let events = lab.kubectl(["get", "events", "-A", "-o", "wide"]).await?;
            // The allocator revokes the address, unless an agent detects the conflict first.
            let expected = [
                "10.31.188.64 is not announced: it is",
                "10.31.188.64 is an address of Node late",
            ];
            ensure!(expected.iter().any(|expected| events.contains(expected)), "{events}");
            Ok(())
        })
        .await?;

        lab.kubectl(["delete", "node", "late"]).await?;
        lab.wait_for_holders("10.31.188.64", Some("eth0"), &["w11"], WAIT_TIMEOUT)
            .await
    })
}

/// A kubelet without `--node-ip` takes whatever address it finds on its interface.
#[test]
fn vip_in_node_status_stays_and_fails_over() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        lab.apply(&node_address_objects()).await?;
        lab.wait_for_holders("10.31.188.64", Some("eth0"), &["w11"], WAIT_TIMEOUT)
            .await?;
        lab.kubectl([
            "wait",
            "service/honest",
            "--for=condition=purelb.io/Announced",
            "--timeout=60s",
        ])
        .await?;

        let node = lab.node("w11")?;
        let ips = ["10.31.188.64".to_owned(), node.ipv4.to_string(), node.ipv6.to_string()];
        let addresses = ips.map(|ip| json!({"type": "InternalIP", "address": ip}));
        lab.patch_status("node", "", &node.name, json!({"addresses": addresses}))
            .await?;

        check_holders_stay(&lab, "10.31.188.64", &["w11"], 4).await?;

        // Restarted programs have not seen that w11 already announced the address when its Node began to list it.
        for (node, agent) in &product.agents {
            agent.stop().await?;
            if node == "w11" {
                let moved = format!("by {}", lab.node("w12")?.name);
                let status = KubectlQuery::field(&lab, "default", "service/honest", "{.status}");
                status.wait_for_text(&moved, WAIT_TIMEOUT).await?;
            }
            lab.start_agent(node).await?;
        }

        product.allocator.stop().await?;
        lab.start_allocator().await?;
        lab.wait_for_holders("10.31.188.64", Some("eth0"), &["w11"], WAIT_TIMEOUT)
            .await?;
        check_holders_stay(&lab, "10.31.188.64", &["w11"], 4).await?;

        lab.unplug("w11").await?;
        wait_until("w12 takes over", WAIT_TIMEOUT, async || {
            let holders = eth0_holders(&lab, "10.31.188.64").await?;
            ensure!(holders.iter().any(|node| node == "w12"), "{holders:?}");
            Ok(())
        })
        .await?;
        lab.plug_in("w11").await?;
        lab.wait_for_holders("10.31.188.64", Some("eth0"), &["w11"], WAIT_TIMEOUT)
            .await
    })
}

/// Sends a frame through a host's `eth0`.
pub(crate) fn send_frame(lab: &Lab, ns: &str, frame: &[u8]) -> Result<()> {
    lab.in_netns(ns, || {
        let link = nix::net::if_::if_nametoindex("eth0")?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        // The announcer looks for links in the network of the thread that sends.
        runtime.block_on(NeighborAnnouncer::open()?.send(link, frame))?;
        Ok(())
    })?
}

#[test]
fn foreign_claim_is_reported_and_vip_defended() -> Result<()> {
    check_foreign_claim(LabOptions::default())
}

#[test]
fn foreign_claim_is_reported_and_hidden_vip_defended() -> Result<()> {
    check_foreign_claim(LabOptions::with_hidden_vips())
}

fn check_foreign_claim(options: LabOptions) -> Result<()> {
    Lab::run(options, async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        lab.apply(&dual_stack_group()).await?;
        let vip = create_announced_service(&lab, "web", &[(annotations::ADDRESSES, "10.31.200.7")]).await?;
        let owner = eth0_holders(&lab, &vip).await?.pop().context("nobody")?;

        // The first probes are over: the next one would come in ten minutes.
        tokio::time::sleep(Duration::from_secs(8)).await;
        // Like a second cluster with the same pool, the host sends gratuitous ARP and replies to no probe.
        let foreign_mac = [2, 0, 0, 0, 0x77, 1];
        let claim = linux::neighbor::gratuitous_arp_request(foreign_mac, vip.parse()?);
        let tcpdump = lab.start_process("client", "wire", ["tcpdump", "-lnnei", "eth0", "arp"], &[])?;
        tcpdump.wait_for_log("listening on", WAIT_TIMEOUT).await?;

        send_frame(&lab, "client", &claim)?;
        wait_for_conflict_events(&lab, &[&vip, "02:00:00:00:77:01"]).await?;

        let mac = lab.node(&owner)?.mac();
        wait_until("its owner announces it again", WAIT_TIMEOUT, async || {
            let log = tcpdump.log();
            let mut claims = log.lines().filter(|line| line.contains(&format!("tell {vip}")));
            ensure!(claims.any(|line| line.contains(&mac)), "{log}");
            Ok(())
        })
        .await?;

        ensure!(eth0_holders(&lab, &vip).await? == [owner.as_str()], "it has moved");
        ensure!(
            product.agents.values().all(e2e::Process::is_running),
            "an agent has ended"
        );
        Ok(())
    })
}

/// Creates a Service, waits until a node announces its address, and returns that address.
async fn create_announced_service(lab: &Lab, name: &str, annotations: &[(&str, &str)]) -> Result<String> {
    lab.apply(&ServiceManifest::new(name).annotations(annotations)).await?;

    wait_until("it is announced", WAIT_TIMEOUT, async || {
        let vip = service_field(lab, name, "{.status.loadBalancer.ingress[0].ip}").await?;
        ensure!(eth0_holders(lab, &vip).await?.len() == 1, "{vip} is announced");
        Ok(vip)
    })
    .await
}

/// Counts the probes that were captured before the first announcement.
fn probes_before_announcement(tcpdump: &e2e::Process, vip: &str) -> usize {
    let log = tcpdump.log();
    let before = log
        .split(&format!("who-has {vip} tell {vip}"))
        .next()
        .unwrap_or_default();
    before.matches(&format!("who-has {vip} tell 0.0.0.0")).count()
}

/// The next free addresses of a pool are probed before a Service gets them. A host that appears later is detected when
/// the address is announced.
#[test]
fn next_free_addresses_are_probed_in_advance() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.apply(&dual_stack_group()).await?;
        let tcpdump = lab.start_process("client", "wire", ["tcpdump", "-lnni", "eth0", "arp"], &[])?;
        // RFC 5227: a probe has no sender address.
        let probe_count = |vip: &str| tcpdump.log().matches(&format!("who-has {vip} tell 0.0.0.0")).count();
        let announcement_count = |vip: &str| tcpdump.log().matches(&format!("who-has {vip} tell {vip}")).count();

        lab.start_product().await?;
        wait_until("the next addresses are asked about", WAIT_TIMEOUT, async || {
            for vip in ["10.31.200.1", "10.31.200.2", "10.31.200.3"] {
                ensure!(probe_count(vip) >= 3, "{} questions about {vip}", probe_count(vip));
            }
            Ok(())
        })
        .await?;
        ensure!(probe_count("10.31.200.20") == 0, "one that is not next is asked about");
        tokio::time::sleep(Duration::from_secs(1)).await;

        // The second round of probes starts with the announcement. An agent that stalls may finish that round first.
        let mut host = 0;
        loop {
            host += 1;
            let vip = create_announced_service(&lab, &format!("web-{host}"), &[]).await?;
            ensure!(vip == format!("10.31.200.{host}"), "{vip}");
            wait_until("it is announced and probed again", WAIT_TIMEOUT, async || {
                ensure!(announcement_count(&vip) > 0, "no announcement");
                ensure!(probe_count(&vip) >= 6, "{} probes", probe_count(&vip));
                Ok(())
            })
            .await?;

            let probes = probes_before_announcement(&tcpdump, &vip);
            if (3..6).contains(&probes) {
                break;
            }
            ensure!(probes >= 3 && host < 3, "{probes} probes before {vip} was announced");
        }

        let named = create_announced_service(&lab, "named", &[(annotations::ADDRESSES, "10.31.200.20")]).await?;
        ensure!(
            probe_count(&named) >= 3,
            "a named address is asked about before it is announced"
        );

        // The host does not announce the address. It only replies to probes.
        let taken = format!("10.31.200.{}", host + 1);
        lab.exec(
            "client",
            ["ip", "address", "add", &format!("{taken}/16"), "dev", "eth0"],
        )
        .await?;
        lab.apply(&ServiceManifest::new("second").field("ipFamilyPolicy", "SingleStack"))
            .await?;
        wait_until("it has another address", WAIT_TIMEOUT, async || {
            let vip = service_field(&lab, "second", "{.status.loadBalancer.ingress[0].ip}").await?;
            ensure!(vip == "10.31.200.30", "{vip}");
            ensure!(eth0_holders(&lab, &vip).await?.len() == 1, "{vip} is announced");
            ensure!(eth0_holders(&lab, &taken).await?.is_empty(), "the host's is announced");
            Ok(())
        })
        .await?;
        Ok(())
    })
}
