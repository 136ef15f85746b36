//! `pin`: the addresses of Services as annotations, so that they have them again elsewhere.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::annotations;
use crds::prefix::host_part;
use decisions::allocation::record::Standing;
use decisions::allocation::request::Reading;
use serde::Serialize;

use crate::render::{Ink, Report, add_line, annotate_command};
use crate::view::{Holding, View};

/// Services with the annotation that names their addresses.
#[derive(Debug, Serialize)]
pub struct Pins {
    items: Vec<Item>,
}

/// A Service without `apiVersion` and `kind`, so that `kubectl apply` rejects it.
#[derive(Debug, Serialize)]
struct Item {
    metadata: Metadata,
}

#[derive(Debug, Serialize)]
struct Metadata {
    name: String,
    namespace: String,
    annotations: BTreeMap<&'static str, String>,
}

/// The text that requests an address again: the host part, if the Service follows the nodes' prefix. `None` if the address is replaced.
fn pinned(view: &View<'_>, holding: &Holding<'_>, ip: IpAddr) -> Option<String> {
    if matches!(&holding.reading, Reading::Wants(request) if request.pinned.contains(&ip)) {
        return Some(ip.to_string());
    }
    let is_current = |ip| view.ledger.completed(host_part(ip)) == Some(ip);
    let is_old = view.ledger.retired(ip).is_some();
    if is_old && holding.vips.iter().any(|vip| is_current(vip.ip)) {
        return None;
    }
    Some(if is_old || is_current(ip) { host_part(ip) } else { ip }.to_string())
}

/// The Services of a namespace, or of all.
pub fn pin(view: &View<'_>, namespace: Option<&str>) -> Pins {
    let mut items = Vec::new();
    for (key, holding) in &view.holdings {
        let ips: Vec<String> = holding
            .vips
            .iter()
            .filter_map(|vip| pinned(view, holding, vip.ip))
            .collect();
        if namespace.is_some_and(|namespace| namespace != key.namespace)
            || !matches!(holding.standing, Standing::Ours(_) | Standing::Adopted(_))
            || ips.is_empty()
        {
            continue;
        }
        items.push(Item {
            metadata: Metadata {
                name: key.name.to_string(),
                namespace: key.namespace.to_string(),
                annotations: BTreeMap::from([(annotations::ADDRESSES, ips.join(","))]),
            },
        });
    }
    Pins { items }
}

impl Report for Pins {
    const KIND: &'static str = "Pins";
    const VERSION: u32 = 2;

    fn text(&self, _: Ink) -> String {
        let mut text = String::from("# Addresses of Services. To keep them, run these commands: sh FILE\n");
        for Item { metadata } in &self.items {
            let command = annotate_command(Some(&metadata.namespace), &metadata.name, &metadata.annotations);
            add_line!(text, "{command}");
        }
        text
    }

    fn names(&self) -> Vec<String> {
        let items = self.items.iter();
        items
            .map(|item| format!("service/{}/{}", item.metadata.namespace, item.metadata.name))
            .collect()
    }
}
