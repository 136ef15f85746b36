//! Open connections survive when the spine moves them to another rack, because the agents have the tunnel.

mod faults;
mod site;

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::{CniPlugin, Lab, LabOptions, PodNetwork, ProxyMode, Topology, wait_until};

use self::site::{Clients, RackSite, SiteOptions};
use super::flows::{OpenFlows, QUIC_PORT, check_all_alive};
use super::racks::{VIPS, rack_options};
use crate::fixtures::{LONG_TIMEOUT, annotate_service, get_field, wait_for_check_output};

const UPLOAD_BYTES: usize = 1 << 18;

/// Checks the rack's first Pod, a drain of its only next hop, and that node's return. The rack has no Pod yet.
async fn check_first_pod_and_drain(site: &RackSite) -> Result<()> {
    site.wait_for_racks(2, 1).await?;
    let mut clients = site.open_clients()?;
    site.add_pod("w11").await?;
    site.wait_for_racks(2, 2).await?;
    site.check_moved(&mut clients, "a rack's first Pod").await?;
    drop(clients);

    let before = site.count_tunneled_requests().await?;
    let mut clients = site.open_clients()?;
    ensure!(
        site.count_tunneled_requests().await? == before,
        "new connections have left their rack"
    );

    let output = site.run_verb("drain", "w11").await?;
    ensure!(!output.contains("another subnet"), "{output}");
    site.wait_for_racks(1, 1).await?;
    site.check_moved(&mut clients, "drained").await?;
    check_uploads(&site.lab, &mut clients).await?;

    let mut later = site.open_clients()?;
    site.run_verb("undrain", "w11").await?;
    site.wait_for_racks(2, 2).await?;
    site.check_moved(&mut later, "undrained").await?;
    check_all_alive(&mut clients, "undrained, those opened before the drain")
}

/// Sends 1,500-byte packets from a client that gets no ICMP errors.
async fn check_uploads(lab: &Lab, clients: &mut Clients) -> Result<()> {
    let deaf = "table inet deaf { chain in { type filter hook input priority 0; \
                icmp type destination-unreachable drop; icmpv6 type packet-too-big drop; }; }";
    lab.exec("outside", ["nft", deaf]).await?;
    tokio::task::block_in_place(|| {
        clients
            .iter_mut()
            .try_for_each(|(_, flows)| flows.upload(10, UPLOAD_BYTES))
    })
}

#[test]
fn connections_survive_pods_drains_and_daemon_restarts() -> Result<()> {
    Lab::run(rack_options(), async |lab| {
        let mut site = RackSite::start(&lab, &["w21", "w22"], SiteOptions::default()).await?;
        wait_for_check_output(&lab, &["all is well"], LONG_TIMEOUT).await?;
        check_first_pod_and_drain(&site).await?;

        let mut clients = site.open_clients()?;
        site.stop_daemon("w11").await?;
        site.wait_for_racks(1, 1).await?;
        site.check_moved(&mut clients, "the routing daemon has stopped").await?;
        site.start_daemon("bird-rack1", "w11").await?;
        site.wait_for_racks(2, 2).await?;
        check_all_alive(&mut clients, "the routing daemon is back")?;

        // kube-proxy deletes a terminating Pod's UDP flows.
        let mut clients = site.open_clients()?;
        for (_, flows) in &mut clients {
            flows.close_datagrams();
        }
        lab.kubectl(["delete", "pod", "w11", "--wait=false"]).await?;
        site.wait_for_racks(2, 1).await?;
        site.check_moved(&mut clients, "the rack's last Pod terminates").await
    })
}

/// With the `Local` policy, a connection is served by its Pod's node. A `Cluster` connection may also depend on the node
/// that received it.
#[test]
fn lost_cable_breaks_only_the_nodes_own_connections() -> Result<()> {
    Lab::run(rack_options(), async |lab| {
        let site = RackSite::start(
            &lab,
            &["w11", "w21", "w22"],
            SiteOptions {
                has_bfd: true,
                ..SiteOptions::default()
            },
        )
        .await?;
        site.wait_for_racks(2, 2).await?;

        // These connections are served in the second rack, and half of them then arrive through w11.
        site.run_verb("drain", "w11").await?;
        site.wait_for_racks(1, 1).await?;
        let mut clients = site.open_clients()?;
        site.run_verb("undrain", "w11").await?;
        site.wait_for_racks(2, 2).await?;
        site.check_moved(&mut clients, "undrained").await?;
        clients.extend(site.open_clients()?.into_iter().skip(2));

        let split = |(vip, flows): (_, OpenFlows)| {
            let (lost, living) = flows.split_by_pod("default/w11");
            ((vip, lost), (vip, living))
        };
        let (mut lost, mut living): (Clients, Clients) = clients.into_iter().map(split).unzip();
        lab.unplug("w11").await?;
        site.wait_for_racks(1, 1).await?;
        check_all_alive(&mut living, "w11 has lost its cable")?;

        // Once the dead node is given up, its clients get a reset.
        site.wait_for_queried_peers("w21", 2).await?;
        for (vip, flows) in lost.iter_mut().skip(4) {
            flows.close_datagrams();
            let counts = tokio::task::block_in_place(|| flows.request_all_quietly());
            ensure!(counts.reset > 0 && counts.reset == flows.len(), "{vip}: {counts}");
        }
        let output = lab.run_plugin(["check"]).await?.stdout;
        ensure!(
            !output.contains("PLB233"),
            "a dead node is no fault of the tunnel: {output}"
        );

        let mut later: Clients = site.open_clients()?.into_iter().skip(2).collect();
        lab.plug_in("w11").await?;
        site.wait_for_racks(2, 2).await?;
        site.check_moved(&mut later, "the cable is back").await
    })
}

#[test]
fn connections_survive_in_three_racks() -> Result<()> {
    let options = LabOptions {
        topology: Topology::ThreeRacks,
        ..LabOptions::default()
    };
    Lab::run(options, async |lab| {
        let site = RackSite::start(&lab, &["w11", "w21", "w31"], SiteOptions::default()).await?;
        site.wait_for_racks(3, 3).await?;
        let mut clients = site.open_clients()?;

        // Each step also moves connections between the two other racks.
        for (verb, node, racks) in [
            ("drain", "w21", 2),
            ("drain", "w11", 1),
            ("undrain", "w21", 2),
            ("drain", "w31", 1),
        ] {
            site.run_verb(verb, node).await?;
            site.wait_for_racks(racks, racks).await?;
            site.check_moved(&mut clients, &format!("{verb} {node}")).await?;
        }
        Ok(())
    })
}

/// Counts the replies to the first datagrams of new flows from the host `outside`.
fn count_udp_replies(lab: &Lab) -> Result<usize> {
    lab.in_netns("outside", || {
        let mut replies = 0;
        for _ in 0..10 {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            socket.set_read_timeout(Some(Duration::from_millis(300)))?;
            socket.send_to(b"new", (VIPS[0], QUIC_PORT))?;
            replies += usize::from(socket.recv(&mut [0; 512]).is_ok());
        }
        Ok(replies)
    })?
}

#[test]
fn plain_udp_survives_over_ipv6_and_keeps_source_ranges() -> Result<()> {
    Lab::run(rack_options(), async |lab| {
        let options = SiteOptions {
            has_ipv6_underlay: true,
            has_plain_udp: true,
            ..SiteOptions::default()
        };
        let site = RackSite::start(&lab, &["w21", "w22"], options).await?;
        ensure!(lab.exec("w11", ["ip", "link"]).await?.contains("purelb-tunnel6"));
        check_first_pod_and_drain(&site).await?;
        wait_for_check_output(&lab, &["all is well"], LONG_TIMEOUT).await?;

        // For a minute after a change, a new flow's first datagram is a query, and starts the flow when it returns through
        // the tunnel.
        ensure!(count_udp_replies(&lab)? > 0);
        annotate_service(
            &lab,
            "cluster",
            "service.beta.kubernetes.io/load-balancer-source-ranges=192.0.2.0/24",
        )
        .await?;
        wait_until("the source ranges apply", Duration::from_secs(20), async || {
            ensure!(count_udp_replies(&lab)? == 0);
            Ok(())
        })
        .await
    })
}

/// Calico masquerades a Pod's packets to other nodes.
async fn check_pod_misses_the_port(lab: &Lab) -> Result<()> {
    let counters = "table inet pods { chain count { type filter hook prerouting priority -300; \
                    udp dport 7940 udp length 11 counter; udp dport 7941 udp length 11 counter; }; }";
    lab.exec("w21", ["nft", counters]).await?;
    // The namespace of w11's first Pod.
    let (pod, target) = ("w11-pod2", lab.node("w21")?.ipv4);
    for port in [7940, 7941] {
        lab.in_netns(pod, || UdpSocket::bind("0.0.0.0:0")?.send_to(b"pod", (target, port)))??;
    }

    wait_until(
        "only the datagram for the other port arrives",
        LONG_TIMEOUT,
        async || {
            let listing = lab.exec("w21", ["nft", "list table inet pods"]).await?;
            ensure!(
                listing.contains("7940 udp length 11 counter packets 0 ")
                    && listing.contains("7941 udp length 11 counter packets 1 "),
                "{listing}"
            );
            Ok(())
        },
    )
    .await
}

#[test]
#[ignore = "needs Calico: make calico"]
fn connections_survive_beside_calico_vxlan() -> Result<()> {
    let options = LabOptions {
        topology: Topology::Racks,
        pods: PodNetwork::Cni(CniPlugin::CalicoVxlan),
        proxy: ProxyMode::Iptables,
        ..LabOptions::fresh_api_server()
    };
    Lab::run(options, async |lab| {
        let site = RackSite::start(&lab, &["w21", "w22"], SiteOptions::default()).await?;
        check_first_pod_and_drain(&site).await?;
        check_pod_misses_the_port(&lab).await?;

        // Calico detects the node IP again, and removes the routes that it takes for its own.
        let (node, mut clients) = (lab.node("w21")?, site.open_clients()?);
        CniPlugin::CalicoVxlan.restart(&lab, "w21").await?;
        let path = r"{.metadata.annotations.projectcalico\.org/IPv4Address}";
        let detected = get_field(&lab, "default", &format!("node/{}", node.name), path).await?;
        ensure!(detected == format!("{}/24", node.ipv4), "Calico has chosen {detected}");

        site.run_verb("drain", "w11").await?;
        site.wait_for_racks(1, 1).await?;
        site.check_moved(&mut clients, "Calico has restarted").await?;
        let log = site.agent("w21")?.log();
        ensure!(!log.contains("changed the table purelb-tunnel"), "{log}");
        Ok(())
    })
}
