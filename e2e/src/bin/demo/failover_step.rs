//! The unplugged cable: how long a client loses a VIP when its node dies, and when the node returns.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabNode, ProbeMode, ProbeReport, TrafficProbe, wait_until};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use crate::printer::DemoPrinter;
use crate::vips::{
    BACKENDS, DescribeOutput, LOCAL_VIP, NAMESPACE, VIPS, curl, format_neighbor, neighbor_entry, neighbor_table,
    owner_node,
};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// How long a VIP may take to move.
const MOVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Responses that the probe waits for before and after a move.
const MIN_RESPONSES: usize = 50;

/// Cuts the cable of the owner of a VIP and plugs it in again, while a client keeps asking.
pub(crate) async fn show_failover(lab: &Lab, screen: &mut DemoPrinter) -> Result<()> {
    let original_owner = owner_node(lab, LOCAL_VIP).await?;
    screen
        .run_step(
            &format!("{} loses its cable", original_owner.ns),
            &format!(
                "A client asks {} every {} ms, over a new connection each time, while its owner {} is cut off.",
                LOCAL_VIP.address,
                PROBE_INTERVAL.as_millis(),
                original_owner.ns
            ),
            async |screen| unplug_owner(lab, screen, original_owner).await,
        )
        .await?;

    screen
        .run_step(
            &format!("{} comes back", original_owner.ns),
            "The same client while the cable is plugged in again and the VIP moves back.",
            async |screen| plug_in_owner(lab, screen, original_owner).await,
        )
        .await
}

async fn unplug_owner(lab: &Lab, screen: &mut DemoPrinter, original_owner: &LabNode) -> Result<String> {
    // Kubernetes takes long to detect a dead node and its Pods. That time must not be measured.
    set_backends_ready(lab, original_owner, false).await?;
    screen.print_note(&format!(
        "The web server on {} is unready first: what is lost below is lost for the VIP alone.",
        original_owner.ns
    ));

    let probe = start_probe(lab).await?;
    screen.print_command("switch", &format!("ip link set dev {} down", original_owner.ns));
    lab.unplug(&original_owner.ns).await?;
    let new_owner = wait_for_move(lab, |node| node.ns != original_owner.ns).await?;
    let report = stop_probe(probe).await?;
    screen.print_output([
        format!("{report}"),
        format!("The client was without the VIP for {}.", format_outage(&report)),
    ]);
    show_owner(lab, screen, new_owner).await?;
    Ok(format!(
        "{} moved to {}, lost for {} ({} requests of {})",
        LOCAL_VIP.address,
        new_owner.ns,
        format_outage(&report),
        report.lost,
        report.sent
    ))
}

async fn plug_in_owner(lab: &Lab, screen: &mut DemoPrinter, original_owner: &LabNode) -> Result<String> {
    let probe = start_probe(lab).await?;
    screen.print_command("switch", &format!("ip link set dev {} up", original_owner.ns));
    lab.plug_in(&original_owner.ns).await?;
    wait_for_move(lab, |node| node.ns == original_owner.ns).await?;
    let report = stop_probe(probe).await?;

    screen.print_output([format!("{report}")]);
    show_owner(lab, screen, original_owner).await?;

    set_backends_ready(lab, original_owner, true).await?;
    let table = wait_until(
        "the client finds every local VIP at its owner",
        MOVE_TIMEOUT,
        async || neighbor_table(lab).await,
    )
    .await?;
    screen.print_command("client", "ip neigh show dev eth0");
    screen.print_output(table.iter().map(format_neighbor));

    for vip in &VIPS {
        wait_until(&format!("{} answers", vip.address), MOVE_TIMEOUT, async || {
            curl(lab, vip).await
        })
        .await?;
    }
    screen.print_note("All six VIPs answer again.\n");

    Ok(format!(
        "{} moved back to {}, lost for {} ({} requests of {})",
        LOCAL_VIP.address,
        original_owner.ns,
        format_outage(&report),
        report.lost,
        report.sent
    ))
}

fn format_outage(report: &ProbeReport) -> String {
    format!("{} ms", report.longest_outage.as_millis())
}

/// A probe of the VIP from the client, once it has been answered often enough.
async fn start_probe(lab: &Lab) -> Result<TrafficProbe> {
    let probe = TrafficProbe::start(
        lab,
        LOCAL_VIP.client_ns(),
        ProbeMode::Http,
        LOCAL_VIP.address.parse()?,
        80,
        PROBE_INTERVAL,
    )?;
    wait_for_responses(&probe, MIN_RESPONSES).await?;
    Ok(probe)
}

/// Stops a probe once it has been answered often enough again, and returns its result.
async fn stop_probe(probe: TrafficProbe) -> Result<ProbeReport> {
    wait_for_responses(&probe, probe.report().answered + MIN_RESPONSES).await?;
    probe.stop().await
}

async fn wait_for_responses(probe: &TrafficProbe, count: usize) -> Result<()> {
    wait_until(&format!("{} answers", LOCAL_VIP.address), MOVE_TIMEOUT, async || {
        let report = probe.report();
        ensure!(report.answered >= count, "{report}");
        Ok(())
    })
    .await
}

/// Waits until the VIP is where it should be for the client, on the interface and in the annotation; returns the node.
async fn wait_for_move(lab: &Lab, is_expected: impl Fn(&LabNode) -> bool) -> Result<&LabNode> {
    wait_until("the VIP has moved", MOVE_TIMEOUT, async || {
        let node = owner_node(lab, LOCAL_VIP).await?;
        ensure!(is_expected(node), "the annotation names {}", node.ns);
        let entry = neighbor_entry(lab, LOCAL_VIP.address).await?;
        ensure!(entry.contains(&node.mac()), "{}'s MAC is not in {entry:?}", node.ns);
        let output = lab.exec(&node.ns, ["ip", "addr", "show", "eth0"]).await?;
        ensure!(
            output.contains(&format!(" {}/", LOCAL_VIP.address)),
            "{} does not hold it",
            node.ns
        );
        Ok(node)
    })
    .await
}

/// Shows the new owner in the client's neighbor table and in the Service.
async fn show_owner(lab: &Lab, screen: &mut DemoPrinter, node: &LabNode) -> Result<()> {
    screen.print_command("client", &format!("ip neigh show dev eth0 {}", LOCAL_VIP.address));
    let entry = neighbor_entry(lab, LOCAL_VIP.address).await?;
    screen.print_output([format_neighbor(&(entry, node.ns.clone()))]);

    let message = wait_until("the Service's last event tells", MOVE_TIMEOUT, async || {
        let expected = format!("Node {} announcing {} on interface eth0", node.name, LOCAL_VIP.address);
        let description = DescribeOutput::fetch_with_events(lab, LOCAL_VIP, &[("AnnouncingLocal", &expected)]).await?;
        let (_, last) = description
            .events
            .iter()
            .rfind(|(reason, _)| reason.starts_with("Announcing"))
            .context("no event of an announcement")?;
        ensure!(*last == expected, "it is {last:?}");
        Ok(expected)
    })
    .await?;

    screen.print_command(
        "root",
        &format!("kubectl describe svc -n {NAMESPACE} {}", LOCAL_VIP.service),
    );
    screen.print_note(&format!("{}: {},eth0", crds::annotations::ANNOUNCING_IPV4, node.name));
    screen.print_event("AnnouncingLocal", &message);
    screen.print_line("");
    Ok(())
}

/// Makes a node's web servers ready or not, and waits until requests get there again, or no longer.
async fn set_backends_ready(lab: &Lab, node: &LabNode, ready: bool) -> Result<()> {
    let (selector, count) = BACKENDS;
    let pods: Api<Pod> = Api::namespaced(lab.client(), NAMESPACE);
    for pod in pods.list(&ListParams::default().labels(selector)).await? {
        if pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref()) == Some(&node.name) {
            lab.set_pod_ready(NAMESPACE, &pod.name_any(), ready).await?;
        }
    }

    if ready {
        return lab.wait_for_ready_pods(NAMESPACE, selector, count).await.map(drop);
    }

    let description = format!("no kube-proxy sends requests to {}", node.ns);
    wait_until(&description, MOVE_TIMEOUT, async || {
        for via in lab.nodes() {
            for _ in 0..20 {
                let response = lab.http_get(&via.ns, &LOCAL_VIP.url()).await?;
                ensure!(response.node != node.name, "{} does", via.ns);
            }
        }
        Ok(())
    })
    .await
}
