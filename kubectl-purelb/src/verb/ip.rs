//! `ip`: which addresses the nodes have on their interfaces, as `ip address` would show them there.

use std::net::IpAddr;

use anyhow::Result;
use decisions::placement::config::NodeConfig;
use serde::Serialize;

use crate::render::{Ink, Report, Table, age, count, or_dash};
use crate::verb::nodes::find;
use crate::view::{Agent, View, Voice};

/// The addresses.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Addresses {
    addresses: Vec<Row>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    not_asked: Vec<String>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Row {
    node: String,
    interface: String,
    /// An address; absent where an agent says only how many it has there.
    #[serde(skip_serializing_if = "Option::is_none")]
    address: Option<String>,
    /// The Services that have it: none where it is the node's own.
    services: Vec<String>,
    /// How many addresses it stands for.
    count: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    seconds: Option<i64>,
}

/// The addresses of all nodes, of one of them, or the nodes that have one address.
///
/// # Errors
/// When there is no such node.
pub fn ip(view: &View<'_>, word: Option<&str>) -> Result<Addresses> {
    let ip: Option<IpAddr> = word.and_then(|word| word.parse().ok());
    let node = match (word, ip) {
        (Some(word), None) => Some(find(view, word)?),
        _ => None,
    };
    let is_meant =
        |name: &str, address: IpAddr| node.is_none_or(|node| node == name) && ip.is_none_or(|ip| ip == address);
    let mut rows = Vec::new();
    for (name, agent) in &view.agents {
        for (interface, net) in agent.subnets() {
            if is_meant(name, net.addr()) {
                rows.push(row(name, interface, Some(net.to_string())));
            }
        }
    }
    for (address, users) in view.by_address() {
        let services: Vec<String> = users.iter().map(|(key, _)| key.to_string()).collect();
        match users.first().map(|(_, vip)| &vip.voice) {
            Some(Voice::Local {
                node, interface, since, ..
            }) if is_meant(node, address) => rows.push(Row {
                services,
                seconds: since.map(|since| view.since(since)),
                ..row(node, interface, Some(address.to_string()))
            }),
            // A node says how many of these it has, and not which: one that is asked for is on all that have any.
            Some(Voice::Routed { .. }) if ip == Some(address) => {
                rows.extend(routing(view).map(|(name, agent)| Row {
                    services: services.clone(),
                    ..row(name, &dummy(agent), Some(address.to_string()))
                }));
            }
            _ => {}
        }
    }
    if ip.is_none() {
        let routing = routing(view).filter(|(name, _)| node.is_none_or(|node| node == *name));
        rows.extend(routing.map(|(name, agent)| Row {
            count: agent.said.map_or(0, |said| said.routed),
            ..row(name, &dummy(agent), None)
        }));
    }
    // Of one interface its own address is first, and the others keep their order.
    rows.sort_by(|one, other| (&one.node, &one.interface).cmp(&(&other.node, &other.interface)));
    Ok(Addresses {
        addresses: rows,
        not_asked: super::check::not_asked(view.cluster),
    })
}

fn row(node: &str, interface: &str, address: Option<String>) -> Row {
    Row {
        node: node.to_owned(),
        interface: interface.to_owned(),
        address,
        services: Vec::new(),
        count: 1,
        seconds: None,
    }
}

/// The nodes with routed addresses.
fn routing<'v, 'c>(view: &'v View<'c>) -> impl Iterator<Item = (&'v str, &'v Agent<'c>)> {
    let agents = view.agents.iter().map(|(name, agent)| (name.as_str(), agent));
    agents.filter(|(_, agent)| agent.is_carrying() && agent.said.is_some_and(|said| said.routed > 0))
}

/// The interface on which a node has routed addresses.
fn dummy(agent: &Agent<'_>) -> String {
    let told = agent.config.and_then(|config| config.spec.local.as_ref());
    let config = NodeConfig::read(told.unwrap_or(&crds::lbnodeagent::LocalConfig::default()));
    config.map_or_else(|_| or_dash(None::<String>), |config| config.dummy)
}

impl Report for Addresses {
    const KIND: &'static str = "Addresses";

    fn text(&self, ink: Ink) -> String {
        let mut table = Table::new(&["NODE", "INTERFACE", "ADDRESS", "WHOSE", "SINCE"]);
        for row in &self.addresses {
            let whose = match (&row.address, row.services.is_empty()) {
                (None, _) => "Services, routed".to_owned(),
                (Some(_), true) => "the node".to_owned(),
                (Some(_), false) => row.services.join(", "),
            };
            let number = usize::try_from(row.count).unwrap_or(usize::MAX);
            table.row([
                row.node.clone(),
                row.interface.clone(),
                row.address.clone().unwrap_or_else(|| count(number, "address")),
                whose,
                row.seconds.map_or_else(|| "–".to_owned(), age),
            ]);
        }
        if table.is_empty() {
            return "no node reports this address\n".to_owned();
        }
        table.text(ink)
    }

    fn names(&self) -> Vec<String> {
        let rows = self.addresses.iter();
        rows.filter_map(|row| row.address.clone()).collect()
    }
}
