//! `pin`: the addresses of Services as annotations, so that they have them again elsewhere.

use std::collections::BTreeMap;

use crds::annotations;
use decisions::allocation::record::Standing;
use serde::Serialize;
use serde_json::json;

use crate::render::{Ink, Report, document};
use crate::view::View;

/// Services with the annotation that names their addresses.
#[derive(Debug, Serialize)]
pub struct Pins {
    items: Vec<Item>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct Item {
    api_version: &'static str,
    kind: &'static str,
    metadata: Metadata,
}

#[derive(Debug, Serialize)]
struct Metadata {
    name: String,
    namespace: String,
    annotations: BTreeMap<&'static str, String>,
}

/// The Services of a namespace, or of all.
pub fn pin(view: &View<'_>, namespace: Option<&str>) -> Pins {
    let mut items = Vec::new();
    for (key, holding) in &view.holdings {
        let ips: Vec<String> = holding.vips.iter().map(|vip| vip.ip.to_string()).collect();
        if namespace.is_some_and(|namespace| namespace != key.namespace)
            || !matches!(holding.standing, Standing::Ours(_) | Standing::Adopted(_))
            || ips.is_empty()
        {
            continue;
        }
        items.push(Item {
            api_version: "v1",
            kind: "Service",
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
    const KIND: &'static str = "List";

    fn text(&self, _: Ink) -> String {
        let mut text = String::from(
            "# Addresses of Services. To keep them: kubectl apply --server-side --field-manager purelb-pins -f FILE\n",
        );
        text.extend(self.items.iter().filter_map(|item| document(&json!(item)).ok()));
        text
    }

    fn names(&self) -> Vec<String> {
        let items = self.items.iter();
        items
            .map(|item| format!("service/{}/{}", item.metadata.namespace, item.metadata.name))
            .collect()
    }
}
