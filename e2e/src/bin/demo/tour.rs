//! Steps of the demo: from an empty cluster to six reachable VIPs. The failover is in `failover`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::annotations;
use e2e::{FrrRouter, Lab, LabNode, wait_until};

use crate::connections::{detect_dsr, show_source_ip};
use crate::failover_step;
use crate::printer::{AnsiStyle, DemoPrinter};
use crate::vips::{
    BACKENDS, DescribeOutput, LOCAL_VIP, NAMESPACE, ROUTED_VIP, VIPS, curl, format_neighbor, get_service,
    ingress_node_for, local_vips, neighbor_table, owner_node, routed_vips,
};

const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
/// How many requests are sent to see how they spread.
const SPREAD_REQUESTS: usize = 40;

const NETWORK_DIAGRAM: &str = "\
outside ───── router ──────┬────────────┬────────────┬────────────┐     one LAN, 10.31.0.0/16
172.31.0.2    FRR          │            │            │            │
                           m           w11          w12         client
                      10.31.188.1  10.31.188.11  10.31.188.12  10.31.188.200
                      API server   kube-proxy    kube-proxy
                      kube-proxy   BIRD          BIRD";

const CLUSTER_STEP: (&str, &str) = (
    "A Kubernetes cluster",
    "Three nodes, a router and two clients, each in its own network namespace. The cluster runs real Kubernetes: \
     etcd, the API server, the controllers and kube-proxy.",
);

/// The words before the first step, and its heading: what follows takes seconds.
pub(crate) fn print_intro(screen: &mut DemoPrinter) {
    for vip in &VIPS {
        screen.highlight(vip.address, AnsiStyle::Green);
    }
    for node in ["m", "w11", "w12"] {
        screen.highlight(node, AnsiStyle::Yellow);
    }
    screen.print_line("This demo runs LoadBalancer Services on a real cluster and checks the result of each step.");
    screen.begin_step(CLUSTER_STEP.0, CLUSTER_STEP.1);
}

/// Everything, from the cluster that has just come up to the summary.
pub(crate) async fn run(lab: &Lab, screen: &mut DemoPrinter) -> Result<()> {
    show_cluster(lab, screen).await.context(CLUSTER_STEP.0)?;
    screen
        .run_step(
            "Installation",
            "One kubectl apply installs Bellwether. The allocator runs on m and an agent on every node, each with only \
             its ServiceAccount's permissions.",
            async |screen| show_install(lab, screen).await,
        )
        .await?;

    screen
        .run_step(
            "Two ServiceGroups, six Services",
            "Look at EXTERNAL-IP: four Services get the next free address in their pool, and two get the static IP \
             that they requested. No NodePorts are needed.",
            async |screen| show_services(lab, screen).await,
        )
        .await?;

    screen
        .run_step(
            "Annotations and events",
            "Look at the annotations and events of one local and one routed Service: one node announces the local VIP, \
             and all nodes announce the routed VIP.",
            async |screen| show_descriptions(lab, screen).await,
        )
        .await?;

    show_routing(lab, screen).await?;
    let mut has_dsr = false;
    screen
        .run_step(
            "Every VIP responds",
            "The Pods respond with the source IP that they see. With externalTrafficPolicy: Cluster, that is a node's \
             IP. Requests to local VIPs come from the LAN, and requests to routed VIPs from behind the router.",
            async |screen| {
                has_dsr = detect_dsr(lab, screen).await?;
                show_responses(lab, screen, has_dsr).await
            },
        )
        .await?;

    screen
        .run_step(
            "Local VIPs: a client's ARP cache",
            "Each local VIP resolves to one node's MAC address.",
            async |screen| show_neighbors(lab, screen).await,
        )
        .await?;

    screen
        .run_step(
            "VIPs in the kernel",
            "Local VIPs are on the owner's eth0 with the subnet's prefix length. \
             Routed VIPs are on every node's kube-lb0.",
            async |screen| show_addresses(lab, screen).await,
        )
        .await?;

    screen
        .run_step(
            "Requests spread over the nodes",
            "Every request below uses a different source port, which selects the node that serves it.",
            async |screen| show_request_spread(lab, screen, has_dsr).await,
        )
        .await?;

    screen
        .run_step(
            "Pods see the client's source IP",
            "externalTrafficPolicy: Local preserves the source IP. With plain layer 2, only Pods on the VIP's owner \
             get traffic. With direct server return, Pods on every node do.",
            async |screen| show_source_ip(lab, screen, has_dsr).await,
        )
        .await?;

    failover_step::show_failover(lab, screen, has_dsr).await?;
    screen.print_summary();
    Ok(())
}

async fn show_cluster(lab: &Lab, screen: &mut DemoPrinter) -> Result<()> {
    screen.print_output(NETWORK_DIAGRAM.lines());
    screen.print_command("root", "kubectl get nodes");
    screen.print_output(lab.kubectl(["get", "nodes"]).await?.lines());
    lab.check_processes()?;
    let (_, elapsed) = lab.timeline().last().copied().context("an empty timeline")?;
    let version = lab.client().apiserver_version().await?.git_version;
    screen.end_step(CLUSTER_STEP.0, format!("3 nodes, Kubernetes {version}"), elapsed);
    Ok(())
}

async fn show_install(lab: &Lab, screen: &mut DemoPrinter) -> Result<String> {
    screen.print_command("root", "kubectl apply -f install.yaml");
    let applied = lab.install_with_kubectl().await?;
    let created = applied.lines().filter(|line| line.ends_with(" created")).count();
    ensure!(
        created == applied.lines().count(),
        "not everything was created:\n{applied}"
    );
    screen.print_output(applied.lines());

    let product = lab.start_product().await?;
    for (node, agent) in &product.agents {
        wait_until(&format!("the agent on {node} is at work"), SETTLE_TIMEOUT, async || {
            product.allocator.ensure_running()?;
            agent.ensure_running()?;
            lab.exec(node, ["ip", "link", "show", "kube-lb0"]).await
        })
        .await?;
        screen.print_note(&format!("{node}: the node agent has created kube-lb0"));
    }

    screen.print_line("");
    Ok(format!(
        "{created} objects created, {} node agents",
        product.agents.len()
    ))
}

async fn show_services(lab: &Lab, screen: &mut DemoPrinter) -> Result<String> {
    for file in [
        "backends.yaml",
        "layer2-ippool.yaml",
        "bgp-ippool.yaml",
        "local-services.yaml",
        "pinned-service.yaml",
        "routed-services.yaml",
    ] {
        screen.print_command("root", &format!("kubectl apply -f e2e/walkthrough/{file}"));
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("walkthrough").join(file);
        lab.kubectl(["apply", "-f", &path.to_string_lossy()]).await?;
    }

    lab.wait_for_ready_pods(NAMESPACE, BACKENDS.0, BACKENDS.1).await?;
    wait_until("every Service has its address", SETTLE_TIMEOUT, async || {
        for vip in &VIPS {
            let service = get_service(lab, vip).await?;
            let status = service.status.unwrap_or_default().load_balancer.unwrap_or_default();
            let addresses: Vec<_> = status
                .ingress
                .unwrap_or_default()
                .into_iter()
                .filter_map(|ingress| ingress.ip)
                .collect();
            ensure!(
                addresses == [vip.address],
                "{} has {addresses:?} instead of {}",
                vip.service,
                vip.address
            );
        }
        Ok(())
    })
    .await?;

    screen.print_command("root", &format!("kubectl get svc -n {NAMESPACE}"));
    let output = lab.kubectl(["get", "svc", "-n", NAMESPACE]).await?;
    for vip in &VIPS {
        ensure!(
            output.contains(vip.address),
            "kubectl does not show {}:\n{output}",
            vip.address
        );
    }

    ensure!(
        output.lines().skip(1).all(|line| line.contains(" 80/TCP ")),
        "there are node ports:\n{output}"
    );
    screen.print_output(output.lines());
    Ok(format!("{} Services have the expected addresses", VIPS.len()))
}

async fn show_descriptions(lab: &Lab, screen: &mut DemoPrinter) -> Result<String> {
    let local = wait_until("the local Service is announced", SETTLE_TIMEOUT, async || {
        let owner = owner_node(lab, LOCAL_VIP).await?;
        let message = format!("Node {} announcing {} on interface eth0", owner.name, LOCAL_VIP.address);
        DescribeOutput::fetch_with_events(
            lab,
            LOCAL_VIP,
            &[("AddressAssigned", LOCAL_VIP.address), ("AnnouncingLocal", &message)],
        )
        .await
    })
    .await?;

    let routed = wait_until("all nodes announce the routed Service", SETTLE_TIMEOUT, async || {
        let messages = lab
            .nodes()
            .iter()
            .map(|node| {
                format!(
                    "Announcing {} from node {} interface kube-lb0",
                    ROUTED_VIP.address, node.name
                )
            })
            .collect::<Vec<_>>();
        let mut expected = vec![("AddressAssigned", ROUTED_VIP.address)];
        expected.extend(messages.iter().map(|message| ("AnnouncingNonLocal", message.as_str())));
        DescribeOutput::fetch_with_events(lab, ROUTED_VIP, &expected).await
    })
    .await?;

    let announcing = annotations::ANNOUNCING_IPV4;
    ensure!(
        !routed.annotations.iter().any(|line| line.contains(announcing)),
        "the routed Service has an annotation {announcing}"
    );

    for (vip, description) in [(LOCAL_VIP, &local), (ROUTED_VIP, &routed)] {
        screen.print_command("root", &format!("kubectl describe svc -n {NAMESPACE} {}", vip.service));
        description.print(screen);
    }
    Ok(format!(
        "the local VIP is announced by 1 node, the routed one by {}",
        lab.nodes().len()
    ))
}

/// BGP, from which the router learns the way to the routed VIPs.
async fn show_routing(lab: &Lab, screen: &mut DemoPrinter) -> Result<()> {
    screen
        .run_step(
            "Routed VIPs: the router's next hops",
            "BIRD on w11 and w12 advertises the routed VIPs to the router (FRR) over BGP, so each has two next hops. \
             Local VIPs are not advertised.",
            async |screen| {
                for node in ["w11", "w12"] {
                    lab.start_bird(node).await?;
                }
                let frr = lab.start_frr(&["w11", "w12"]).await?;
                show_next_hops(lab, &frr, screen).await
            },
        )
        .await
}

async fn show_next_hops(lab: &Lab, frr: &FrrRouter, screen: &mut DemoPrinter) -> Result<String> {
    let expected = [lab.node("w11")?.ipv4, lab.node("w12")?.ipv4].map(IpAddr::from);
    for vip in routed_vips() {
        let destination = format!("{}/32", vip.address);
        wait_until(
            &format!("the router has both next hops of {destination}"),
            SETTLE_TIMEOUT,
            async || {
                let hops = lab.next_hops("router", &destination).await?;
                ensure!(hops == expected, "it has {hops:?}");
                Ok(())
            },
        )
        .await?;
    }

    for vip in local_vips() {
        let hops = lab.next_hops("router", &format!("{}/32", vip.address)).await?;
        ensure!(
            hops.is_empty(),
            "the router has a route to {}, a local VIP",
            vip.address
        );
    }

    screen.print_command("router", "vtysh -c 'show ip route bgp'");
    let output = frr.vtysh("show ip route bgp").await?;
    let routes = output.lines().filter(|line| line.contains("via "));
    screen.print_output(routes);
    for vip in routed_vips() {
        screen.print_command("router", &format!("ip route show {}", vip.address));
        let output = lab.exec("router", ["ip", "route", "show", vip.address]).await?;
        screen.print_output(output.lines());
    }

    Ok(format!(
        "{} next hops for each of {} routed VIPs",
        expected.len(),
        routed_vips().count()
    ))
}

async fn show_responses(lab: &Lab, screen: &mut DemoPrinter, has_dsr: bool) -> Result<String> {
    for vip in &VIPS {
        let description = format!("{} answers to curl", vip.address);
        // kube-proxy may still be on its way.
        let response = wait_until(&description, SETTLE_TIMEOUT, async || {
            let response = curl(lab, vip).await?;
            let (node, pod) = (&response.ingress_node, &response.backend_node);
            ensure!(!has_dsr || node == pod, "{node} has served it by a Pod on {pod}");
            Ok(response)
        })
        .await?;

        screen.print_command(vip.client_ns(), &format!("curl {}", vip.url()));
        screen.print_note(&format!("{:<22} served by {}", response.body, response.backend_node));
    }
    screen.print_line("");
    Ok(format!("{} of {} respond", VIPS.len(), VIPS.len()))
}

async fn show_neighbors(lab: &Lab, screen: &mut DemoPrinter) -> Result<String> {
    screen.print_command("client", "ip neigh show dev eth0");
    let table = neighbor_table(lab).await?;
    let mut counts = BTreeMap::<_, usize>::new();
    for (_, node) in &table {
        *counts.entry(node).or_default() += 1;
    }

    let counts: Vec<_> = counts
        .iter()
        .map(|(node, count)| format!("{count} on {node}"))
        .collect();
    screen.print_output(table.iter().map(format_neighbor));
    Ok(format!("VIPs: {}", counts.join(", ")))
}

async fn show_addresses(lab: &Lab, screen: &mut DemoPrinter) -> Result<String> {
    let owner = owner_node(lab, LOCAL_VIP).await?;
    for node in lab.nodes() {
        let lines = ipv4_lines(lab, node, "eth0").await?;
        for vip in local_vips() {
            let is_present = lines.iter().any(|line| line.contains(&format!(" {}/16 ", vip.address)));
            let is_owner = crate::vips::owner_node(lab, vip).await?.ns == node.ns;
            ensure!(
                is_present == is_owner,
                "{} on eth0 of {}: {is_present}",
                vip.address,
                node.ns
            );
        }
        if node.ns == owner.ns {
            screen.print_command(&node.ns, "ip addr show eth0");
            screen.print_output(lines);
        }
    }

    for node in lab.nodes() {
        let lines = ipv4_lines(lab, node, "kube-lb0").await?;
        for vip in routed_vips() {
            let is_present = lines.iter().any(|line| line.contains(&format!(" {}/32 ", vip.address)));
            ensure!(is_present, "{} is not on kube-lb0 of {}", vip.address, node.ns);
        }
        screen.print_command(&node.ns, "ip addr show kube-lb0");
        screen.print_output(lines);
    }
    Ok(format!(
        "{} VIPs on one eth0 each, {} on every kube-lb0",
        local_vips().count(),
        routed_vips().count()
    ))
}

/// The lines with IPv4 addresses of what `ip addr show` prints.
async fn ipv4_lines(lab: &Lab, node: &LabNode, interface: &str) -> Result<Vec<String>> {
    let output = lab.exec(&node.ns, ["ip", "addr", "show", interface]).await?;
    let lines = output.lines().filter(|line| line.trim_start().starts_with("inet "));
    Ok(lines.map(str::to_owned).collect())
}

async fn show_request_spread(lab: &Lab, screen: &mut DemoPrinter, has_dsr: bool) -> Result<String> {
    let mut counts = BTreeMap::<String, usize>::new();
    screen.print_command(
        ROUTED_VIP.client_ns(),
        &format!("for i in {{1..{SPREAD_REQUESTS}}}; do curl {}; done", ROUTED_VIP.url()),
    );

    for _ in 0..SPREAD_REQUESTS {
        let response = lab.http_get(ROUTED_VIP.client_ns(), &ROUTED_VIP.url()).await?;
        let source = response.client.context("an answer that does not say from whom")?;
        *counts
            .entry(ingress_node_for(lab, source.ip())?.ns.clone())
            .or_default() += 1;
    }

    screen.print_output(
        counts
            .iter()
            .map(|(node, count)| format!("{node:<4} {count:>3} {}", "■".repeat(*count))),
    );

    let nodes: Vec<_> = counts.keys().map(String::as_str).collect();
    // m has no BGP session, so only direct server return brings requests there.
    let expected: &[&str] = if has_dsr { &["m", "w11", "w12"] } else { &["w11", "w12"] };
    ensure!(
        expected.iter().all(|node| nodes.contains(node)),
        "the requests were served by {nodes:?}"
    );
    let counts: Vec<_> = counts
        .iter()
        .map(|(node, count)| format!("{count} by {node}"))
        .collect();
    Ok(format!("{SPREAD_REQUESTS} requests, {}", counts.join(", ")))
}
