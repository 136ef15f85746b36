//! The unplugged cable: how long a client loses a VIP when its node dies, and when the node returns.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabNode, ProbeMode, ProbeReport, TrafficProbe, wait_until};

use crate::connections::{CONNECTION_COUNT, open_connections, show_survivors, test_connections};
use crate::printer::DemoPrinter;
use crate::vips::{
    DescribeOutput, LOCAL_VIP, NAMESPACE, VIPS, format_neighbor, neighbor_entry, neighbor_table, owner_node,
};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// How long a VIP may take to move.
const MOVE_TIMEOUT: Duration = Duration::from_secs(15);
/// Responses that the probe waits for before and after a move.
const MIN_RESPONSES: usize = 50;

/// Cuts the cable of the owner of a VIP and plugs it in again, while a client keeps asking.
pub(crate) async fn show_failover(lab: &Lab, screen: &mut DemoPrinter, has_dsr: bool) -> Result<()> {
    let original_owner = owner_node(lab, LOCAL_VIP).await?;
    screen
        .run_step(
            &format!("{} loses its cable", original_owner.ns),
            &format!(
                "A client holds {CONNECTION_COUNT} connections to {} open, and sends a request on a new connection \
                 every {} ms. Then the VIP's owner, {}, is unplugged. With plain layer 2, all open connections break.",
                LOCAL_VIP.address,
                PROBE_INTERVAL.as_millis(),
                original_owner.ns
            ),
            async |screen| unplug_owner(lab, screen, original_owner, has_dsr).await,
        )
        .await?;

    screen
        .run_step(
            &format!("{} comes back", original_owner.ns),
            "The client keeps sending requests while the cable is plugged in again and the VIP moves back.",
            async |screen| plug_in_owner(lab, screen, original_owner).await,
        )
        .await
}

async fn unplug_owner(lab: &Lab, screen: &mut DemoPrinter, original_owner: &LabNode, has_dsr: bool) -> Result<String> {
    let connections = open_connections(lab)?;
    let probe = start_probe(lab).await?;
    screen.print_command("switch", &format!("ip link set dev {} down", original_owner.ns));
    lab.unplug(&original_owner.ns).await?;

    let new_owner = wait_for_move(lab, |node| node.ns != original_owner.ns).await?;
    let (report, outcomes) = tokio::try_join!(stop_probe(probe), test_connections(connections))?;
    screen.print_line("");
    show_owner(lab, screen, new_owner).await?;
    let survived = show_survivors(lab, screen, &outcomes, original_owner, has_dsr)?;

    Ok(format!(
        "moved to {}; {survived} of {CONNECTION_COUNT} connections survived; {}",
        new_owner.ns,
        describe_losses(&report)
    ))
}

async fn plug_in_owner(lab: &Lab, screen: &mut DemoPrinter, original_owner: &LabNode) -> Result<String> {
    let probe = start_probe(lab).await?;
    screen.print_command("switch", &format!("ip link set dev {} up", original_owner.ns));
    lab.plug_in(&original_owner.ns).await?;
    wait_for_move(lab, |node| node.ns == original_owner.ns).await?;
    let report = stop_probe(probe).await?;

    screen.print_line("");
    show_owner(lab, screen, original_owner).await?;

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
            lab.http_get(vip.client_ns(), &vip.url()).await
        })
        .await?;
    }
    screen.print_note("All six VIPs respond again.\n");

    Ok(format!(
        "moved back to {}; {}",
        original_owner.ns,
        describe_losses(&report)
    ))
}

fn describe_losses(report: &ProbeReport) -> String {
    let (sent, outage) = (report.sent, report.longest_outage.as_millis());
    match report.lost {
        0 => format!("none of {sent} requests lost"),
        lost => format!("{lost} of {sent} requests lost, {outage} ms outage"),
    }
}

/// A probe of the VIP from the client, once it has received enough responses.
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

/// Stops a probe once it has received enough responses again, and returns its result.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_between_responses_is_an_outage_only_if_requests_were_lost() {
        for (lost, expected) in [
            (0, "none of 100 requests lost"),
            (3, "3 of 100 requests lost, 43 ms outage"),
        ] {
            let report = ProbeReport {
                sent: 100,
                answered: 100 - lost,
                lost,
                longest_outage: Duration::from_millis(43),
                outage_start: Duration::ZERO,
                lost_at: Vec::new(),
                nodes: [].into(),
            };
            assert_eq!(describe_losses(&report), expected);
        }
    }
}
