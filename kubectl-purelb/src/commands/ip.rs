//! `ip`: lists the addresses on the nodes' interfaces, much like running `ip address` on each node.

use std::net::IpAddr;

use anyhow::Result;
use decisions::placement::config::NodeConfig;
use serde::Serialize;
use serde_with::skip_serializing_none;

use crate::commands::nodes::find_node;
use crate::output::render::{DASH, Report, TextStyle, TextTable, format_age, or_dash, pluralize};
use crate::view::{AgentView, AnnouncementState, ClusterView};

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct IpReport {
    addresses: Vec<InterfaceAddressRow>,
    #[serde(rename = "notAsked", skip_serializing_if = "Vec::is_empty")]
    failed_reads: Vec<String>,
}

#[skip_serializing_none]
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct InterfaceAddressRow {
    node: String,
    interface: String,
    /// The address, or `None` if the agent reports only the number of addresses.
    address: Option<String>,
    /// The Services that use the address. It is empty for the node's own address.
    services: Vec<String>,
    /// Whether this is the control-plane VIP, which `lbnodeagent api-address` holds.
    #[serde(rename = "apiAddress", skip_serializing_if = "std::ops::Not::not")]
    is_control_plane_vip: bool,
    /// The number of addresses that this row represents.
    count: u32,
    seconds: Option<i64>,
}

/// Lists the addresses on all nodes. `target` can restrict the list to one node or one address.
///
/// # Errors
/// If there is no such node.
pub fn list_addresses(view: &ClusterView<'_>, target: Option<&str>) -> Result<IpReport> {
    let ip: Option<IpAddr> = target.and_then(|target| target.parse().ok());
    let node = match (target, ip) {
        (Some(target), None) => Some(find_node(view, target)?),
        _ => None,
    };
    let is_selected =
        |name: &str, address: IpAddr| node.is_none_or(|node| node == name) && ip.is_none_or(|ip| ip == address);

    let mut rows = Vec::new();
    for (name, agent) in &view.agents {
        for (interface, net) in agent.numbered_subnets() {
            if is_selected(name, net.addr()) {
                rows.push(interface_row(name, interface, Some(net.to_string())));
            }
        }
    }

    for (address, mut holders) in view.api_address_holders() {
        holders.retain(|holder| holder.is_current && is_selected(holder.node, address));
        rows.extend(holders.iter().map(|holder| InterfaceAddressRow {
            is_control_plane_vip: true,
            seconds: holder.since.map(|since| view.seconds_since(since)),
            ..interface_row(holder.node, holder.interface, Some(address.to_string()))
        }));
    }

    for (address, holders) in view.services_by_address() {
        let services: Vec<String> = holders.iter().map(|(key, _)| key.to_string()).collect();
        match holders.first().map(|(_, vip)| &vip.announcement) {
            Some(AnnouncementState::Local {
                node, interface, since, ..
            }) if is_selected(node, address) => rows.push(InterfaceAddressRow {
                services,
                seconds: since.map(|since| view.seconds_since(since)),
                ..interface_row(node, interface, Some(address.to_string()))
            }),
            Some(AnnouncementState::Routed { .. }) if ip == Some(address) => {
                rows.extend(view.agents_routing(address).map(|(name, agent)| InterfaceAddressRow {
                    services: services.clone(),
                    ..interface_row(name, &dummy_interface(agent), Some(address.to_string()))
                }));
            }
            _ => {}
        }
    }

    if ip.is_none() {
        let routing = view.routing_agents();
        let routing = routing.filter(|(name, _)| node.is_none_or(|node| node == *name));
        rows.extend(routing.map(|(name, agent)| InterfaceAddressRow {
            count: agent.status.map_or(0, |status| status.routed),
            ..interface_row(name, &dummy_interface(agent), None)
        }));
    }

    // The sort is stable, so an interface's own address stays first.
    rows.sort_by(|a, b| (&a.node, &a.interface).cmp(&(&b.node, &b.interface)));
    Ok(IpReport {
        addresses: rows,
        failed_reads: view.cluster.failed_read_messages(),
    })
}

fn interface_row(node: &str, interface: &str, address: Option<String>) -> InterfaceAddressRow {
    InterfaceAddressRow {
        node: node.to_owned(),
        interface: interface.to_owned(),
        address,
        count: 1,
        ..InterfaceAddressRow::default()
    }
}

/// Returns the name of the interface that holds a node's routed addresses.
fn dummy_interface(agent: &AgentView<'_>) -> String {
    if let Some(status) = agent.status.filter(|status| !status.dummy_interfaces.is_empty()) {
        return status.dummy_interfaces.join(",");
    }

    let local_config = agent.config.and_then(|config| config.spec.local.as_ref());
    let config = NodeConfig::from_spec(local_config.unwrap_or(&crds::lbnodeagent::LocalConfig::default()));
    config.map_or_else(|_| DASH.to_owned(), |config| config.dummy_interface)
}

impl Report for IpReport {
    const KIND: &'static str = "Addresses";

    fn to_text(&self, style: TextStyle) -> String {
        let mut table = TextTable::new("NODE, INTERFACE, ADDRESS, USED BY, SINCE");
        for row in &self.addresses {
            let holder = match (&row.address, row.services.is_empty()) {
                (None, _) => "Services, routed".to_owned(),
                (Some(_), true) if row.is_control_plane_vip => "the API server".to_owned(),
                (Some(_), true) => "the node".to_owned(),
                (Some(_), false) => row.services.join(", "),
            };
            let count = pluralize(row.count as usize, "address");
            let address = row.address.as_ref().unwrap_or(&count);
            let age = or_dash(row.seconds.map(format_age));
            table.add_row([&row.node, &row.interface, address, &holder, &age]);
        }

        if self.addresses.is_empty() {
            return "no node reports this address\n".to_owned();
        }
        table.to_text(style)
    }

    fn object_names(&self) -> Vec<String> {
        self.addresses.iter().filter_map(|row| row.address.clone()).collect()
    }
}
