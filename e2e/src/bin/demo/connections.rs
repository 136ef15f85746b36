//! Direct server return: whether it works on this machine, the client source IP, and connections that stay open.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::LBNode;
use e2e::{HttpSession, Lab, LabNode, wait_until};
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use crate::printer::DemoPrinter;
use crate::vips::{LOCAL_VIP, NAMESPACE};

/// Enough that every node almost certainly serves some.
pub(crate) const CONNECTION_COUNT: usize = 30;
const CLIENT_IP: &str = "10.31.188.200";
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// A connection that doesn't respond within this time counts as lost.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether all nodes use direct server return. If one doesn't, prints its reason.
pub(crate) async fn detect_dsr(lab: &Lab, screen: &DemoPrinter) -> Result<bool> {
    let api: Api<LBNode> = Api::all(lab.client());
    let statuses = wait_until(
        "the nodes have tried direct server return",
        SETTLE_TIMEOUT,
        async || {
            let mut statuses = Vec::new();
            for node in api.list(&ListParams::default()).await? {
                let name = node.name_any();
                let status = node.status.and_then(|status| status.forwarding);
                let status = status.with_context(|| format!("{name} reports nothing"))?;
                ensure!(status.reason != "Idle", "{name}: {}", status.message);
                statuses.push(status);
            }
            ensure!(statuses.len() == lab.nodes().len(), "an LBNode is missing");
            Ok(statuses)
        },
    )
    .await?;

    let Some(status) = statuses.iter().find(|status| !status.active) else {
        return Ok(true);
    };
    screen.print_paragraph(&format!(
        "Direct server return is unavailable on this machine ({}: {}). The demo continues with plain layer 2: VIPs \
         still fail over, but open connections don't survive.",
        status.reason, status.message
    ));
    Ok(false)
}

pub(crate) async fn show_source_ip(lab: &Lab, screen: &DemoPrinter, has_dsr: bool) -> Result<String> {
    let (service, patch) = (LOCAL_VIP.service, r#"{"spec":{"externalTrafficPolicy":"Local"}}"#);
    screen.print_command(
        "root",
        &format!("kubectl patch svc -n {NAMESPACE} {service} -p '{patch}'"),
    );
    lab.kubectl(["patch", "svc", "-n", NAMESPACE, service, "-p", patch])
        .await?;

    let expected_nodes = if has_dsr { lab.nodes().len() } else { 1 };
    let counts = wait_until("the Pods see the client's IP", SETTLE_TIMEOUT, async || {
        let mut counts = BTreeMap::<String, usize>::new();
        for _ in 0..CONNECTION_COUNT {
            let response = lab.http_get(LOCAL_VIP.client_ns(), &LOCAL_VIP.url()).await?;
            check_source_ip(&response.body)?;
            *counts.entry(lab.node(&response.node)?.ns.clone()).or_default() += 1;
        }
        ensure!(counts.len() >= expected_nodes, "the requests were served by {counts:?}");
        Ok(counts)
    })
    .await?;

    let command = format!("for i in {{1..{CONNECTION_COUNT}}}; do curl {}; done", LOCAL_VIP.url());
    screen.print_command(LOCAL_VIP.client_ns(), &command);
    let rows = counts.iter();
    screen.print_output(rows.map(|(node, count)| format!("Pods on {node:<4} {count:>2} requests from {CLIENT_IP}")));
    Ok(format!(
        "Pods on {} of {} nodes see {CLIENT_IP}",
        counts.len(),
        lab.nodes().len()
    ))
}

/// The last line of a response is the client's address as the Pod saw it.
fn check_source_ip(response: &str) -> Result<()> {
    let source: SocketAddr = response.lines().last().context("an empty response")?.parse()?;
    ensure!(
        source.ip() == CLIENT_IP.parse::<IpAddr>()?,
        "a Pod saw the source IP {}",
        source.ip()
    );
    Ok(())
}

pub(crate) fn open_connections(lab: &Lab) -> Result<Vec<HttpSession>> {
    let server = SocketAddr::new(LOCAL_VIP.address.parse()?, 80);
    let open = |_| HttpSession::open(server, RESPONSE_TIMEOUT).context("opening a connection");
    lab.in_netns(LOCAL_VIP.client_ns(), || (0..CONNECTION_COUNT).map(open).collect())?
}

/// The state of a connection after a failover.
pub(crate) struct ConnectionOutcome {
    /// The name of its Pod's node.
    node: String,
    has_survived: bool,
}

/// Sends a request on all connections at once.
pub(crate) async fn test_connections(connections: Vec<HttpSession>) -> Result<Vec<ConnectionOutcome>> {
    let mut requests = tokio::task::JoinSet::new();
    for mut connection in connections {
        requests.spawn_blocking(move || {
            let response = connection.send_request().and_then(|()| connection.read_response());
            if let Ok(response) = &response {
                check_source_ip(response)?;
            }
            Ok(ConnectionOutcome {
                node: connection.node,
                has_survived: response.is_ok(),
            })
        });
    }
    requests.join_all().await.into_iter().collect()
}

/// Prints the connections by their Pod's node, and returns how many survived. With direct server return, only the
/// connections to Pods on the unplugged node may be lost.
pub(crate) fn show_survivors(
    lab: &Lab,
    screen: &DemoPrinter,
    outcomes: &[ConnectionOutcome],
    unplugged: &LabNode,
    has_dsr: bool,
) -> Result<usize> {
    let names: BTreeSet<&str> = outcomes.iter().map(|outcome| outcome.node.as_str()).collect();
    screen.print_note("POD ON   CONNECTIONS   SURVIVED   SOURCE IP SEEN BY THE POD");
    for name in names {
        let on_node = outcomes.iter().filter(|outcome| outcome.node == name);
        let (open, survived) = (
            on_node.clone().count(),
            on_node.filter(|outcome| outcome.has_survived).count(),
        );
        let (node, is_unplugged) = (&lab.node(name)?.ns, name == unplugged.name);
        let source = match survived {
            0 if is_unplugged => "- (unplugged with its node)",
            0 => "-",
            _ => CLIENT_IP,
        };

        screen.print_note(&format!("{node:<8} {open:<13} {survived:<10} {source}"));
        ensure!(
            !has_dsr || is_unplugged || survived == open,
            "connections to Pods on {node} broke"
        );
    }
    screen.print_line("");
    Ok(outcomes.iter().filter(|outcome| outcome.has_survived).count())
}
