//! The walkthrough's Services and their VIPs, and queries about them.

use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use crds::annotations;
use e2e::{Lab, LabNode};
use k8s_openapi::api::core::v1::Service;
use kube::{Api, ResourceExt};

use crate::printer::DemoPrinter;

/// The namespace of the walkthrough's Services.
pub(crate) const NAMESPACE: &str = "nginx-quic";
/// The label of the walkthrough's web servers, and how many there are.
pub(crate) const BACKENDS: (&str, usize) = ("app=nginx-lb", 4);
/// A Service of the walkthrough and the address it is to get.
pub(crate) struct DemoVip {
    pub(crate) service: &'static str,
    pub(crate) address: &'static str,
    /// Whether one node announces it on the LAN. Otherwise it is routed to all nodes.
    pub(crate) is_local: bool,
}

/// The walkthrough's six Services.
pub(crate) const VIPS: [DemoVip; 6] = [
    demo_vip("nginx-lb-service", "10.31.188.64", true),
    demo_vip("nginx-lb2-service", "10.31.188.65", true),
    demo_vip("nginx-lb3-service", "10.31.188.66", true),
    demo_vip("nginx-lb4-service", "10.31.188.100", true),
    demo_vip("nginx-lb5-service", "10.189.0.0", false),
    demo_vip("nginx-lb6-service", "10.189.100.100", false),
];
/// The local and the routed VIP that the demo shows in detail.
pub(crate) const LOCAL_VIP: &DemoVip = &VIPS[0];
pub(crate) const ROUTED_VIP: &DemoVip = &VIPS[4];

const fn demo_vip(service: &'static str, address: &'static str, is_local: bool) -> DemoVip {
    DemoVip {
        service,
        address,
        is_local,
    }
}

impl DemoVip {
    /// Where its clients are: on the same LAN, or behind the router.
    pub(crate) fn client_ns(&self) -> &'static str {
        if self.is_local { "client" } else { "outside" }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}/", self.address)
    }
}

pub(crate) fn local_vips() -> impl Iterator<Item = &'static DemoVip> {
    VIPS.iter().filter(|vip| vip.is_local)
}

pub(crate) fn routed_vips() -> impl Iterator<Item = &'static DemoVip> {
    VIPS.iter().filter(|vip| !vip.is_local)
}

/// A Service of the walkthrough as the API server has it.
pub(crate) async fn get_service(lab: &Lab, vip: &DemoVip) -> Result<Service> {
    let api: Api<Service> = Api::namespaced(lab.client(), NAMESPACE);
    api.get(vip.service)
        .await
        .with_context(|| format!("getting Service {}", vip.service))
}

/// The interesting part of `kubectl describe` for a Service.
pub(crate) struct DescribeOutput {
    pub(crate) annotations: Vec<String>,
    /// Reason and message of each event.
    pub(crate) events: Vec<(String, String)>,
}

impl DescribeOutput {
    /// Describes a Service. Fails unless it has these events, each given as a reason and a part of the message.
    pub(crate) async fn fetch_with_events(lab: &Lab, vip: &DemoVip, expected: &[(&str, &str)]) -> Result<Self> {
        let output = lab.kubectl(["describe", "svc", "-n", NAMESPACE, vip.service]).await?;
        let description = Self::parse(&output);
        for (reason, message) in expected {
            ensure!(
                description
                    .events
                    .iter()
                    .any(|(actual_reason, actual_message)| actual_reason == reason && actual_message.contains(message)),
                "{} has no event {reason} with {message:?}:\n{output}",
                vip.service
            );
        }
        Ok(description)
    }

    fn parse(output: &str) -> Self {
        let (before, events) = output.split_once("\nEvents:").unwrap_or((output, ""));
        let annotations = before
            .lines()
            .filter_map(|line| line.find("purelb.io/").and_then(|index| line.get(index..)))
            .map(str::to_owned);

        let events = events.lines().filter_map(|line| {
            // Type, reason, age, reporter and message are two spaces apart or more; an age such as `3s (x2 over 4s)` is
            // not.
            let mut columns = line.splitn(2, "purelb-");
            let reason = columns.next()?.split_whitespace().nth(1)?;
            let message = columns.next()?.split_once(' ')?.1.trim();
            Some((reason.to_owned(), message.to_owned()))
        });

        Self {
            annotations: annotations.collect(),
            events: events.collect(),
        }
    }

    pub(crate) fn print(&self, screen: &DemoPrinter) {
        for annotation in &self.annotations {
            screen.print_note(annotation);
        }
        for (reason, message) in &self.events {
            screen.print_event(reason, message);
        }
        screen.print_line("");
    }
}

/// The node that a local Service's annotation names.
pub(crate) async fn owner_node<'a>(lab: &'a Lab, vip: &DemoVip) -> Result<&'a LabNode> {
    let service = get_service(lab, vip).await?;
    let (key, interface) = (annotations::ANNOUNCING_IPV4, "eth0");
    let value = service
        .annotations()
        .get(key)
        .with_context(|| format!("{} has no annotation {key}", vip.service))?;
    let (name, actual_interface) = value.split_once(',').context("an annotation without an interface")?;
    ensure!(actual_interface == interface, "{key} of {} is {value}", vip.service);
    lab.node(name)
}

/// Response from a VIP to curl.
pub(crate) struct CurlResponse {
    /// The client's address and port as the web server saw it.
    pub(crate) body: String,
    /// The namespace of the node that let the request in.
    pub(crate) ingress_node: String,
    /// The namespace of the web server's node.
    pub(crate) backend_node: String,
}

/// Asks a VIP with curl from where its clients are.
pub(crate) async fn curl(lab: &Lab, vip: &DemoVip) -> Result<CurlResponse> {
    let url = vip.url();
    let argv = [
        "curl",
        "--silent",
        "--show-error",
        "--fail",
        "--max-time",
        "5",
        "--include",
        &url,
    ];
    let output = lab.exec(vip.client_ns(), argv).await?;

    let backend_node = output
        .lines()
        .find_map(|line| line.strip_prefix("x-node: "))
        .context("an answer that does not say where from")?;
    let body = output.lines().last().context("an empty answer")?.trim();
    let (source, _) = body.rsplit_once(':').with_context(|| format!("the answer {body:?}"))?;

    Ok(CurlResponse {
        body: body.to_owned(),
        ingress_node: ingress_node_for(lab, source.parse()?)?.ns.clone(),
        backend_node: lab.node(backend_node.trim())?.ns.clone(),
    })
}

/// The node that let a request in, which puts its own address in place of the client's (externalTrafficPolicy Cluster).
pub(crate) fn ingress_node_for(lab: &Lab, source: IpAddr) -> Result<&LabNode> {
    lab.nodes()
        .iter()
        .find(|node| source == node.ipv4)
        .with_context(|| format!("{source}, which the web server saw, is no node's address"))
}

/// The client's neighbor entry and the owner's namespace for each local VIP. Fails if they name different nodes.
pub(crate) async fn neighbor_table(lab: &Lab) -> Result<Vec<(String, String)>> {
    let mut table = Vec::new();
    for vip in local_vips() {
        let owner = owner_node(lab, vip).await?;
        let entry = neighbor_entry(lab, vip.address).await?;
        ensure!(
            entry.contains(&owner.mac()),
            "{} owns {}, the client has {entry}",
            owner.ns,
            vip.address
        );
        table.push((entry, owner.ns.clone()));
    }
    Ok(table)
}

/// A neighbor entry, and the node it leads to.
pub(crate) fn format_neighbor((entry, node): &(String, String)) -> String {
    format!("{entry:<58}  → {node}")
}

/// The client's neighbor entry of an address, as `ip neigh` shows it.
pub(crate) async fn neighbor_entry(lab: &Lab, address: &str) -> Result<String> {
    let output = lab
        .exec("client", ["ip", "neigh", "show", "dev", "eth0", address])
        .await?;
    let line = output.lines().next().map(str::trim);
    line.map(str::to_owned)
        .with_context(|| format!("the client has no neighbour {address}"))
}
