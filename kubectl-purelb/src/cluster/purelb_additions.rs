//! Finds the objects and fields from newer PureLB versions that Bellwether doesn't support.

use kube::Client;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use super::api_client::list_newest_version;
use super::subject::Subject;
use crate::input::schema::KindSchema;

const API_VERSION: &str = "v2";
const EGRESS_KINDS: [&str; 2] = ["Egress", "ClusterEgress"];
const COMMON_KINDS: [&str; 2] = ["ServiceGroup", "LBNodeAgent"];

/// The parts of a configuration that stop working when Bellwether replaces PureLB.
#[derive(Clone, Debug, Default)]
pub struct PurelbAdditions {
    /// Egresses and `ClusterEgress`es, each with its addresses.
    pub(crate) egresses: Vec<(Subject, Vec<String>)>,
    /// ServiceGroups and LBNodeAgents, each with the messages about its unknown fields.
    pub(crate) unknown_fields: Vec<(Subject, Vec<String>)>,
}

impl PurelbAdditions {
    pub fn add_object(&mut self, kind: &str, object: &DynamicObject) {
        let subject = Subject::for_resource(kind, object);
        if EGRESS_KINDS.contains(&kind) {
            let entries = object.data.pointer("/status/addresses").and_then(Value::as_array);
            let addresses = entries
                .into_iter()
                .flatten()
                .filter_map(|entry| Some(entry.get("address")?.as_str()?.to_owned()));
            return self.egresses.push((subject, addresses.collect()));
        }

        let api_version = format!("{}/{API_VERSION}", crds::API_GROUP);
        let manifest = json!({"apiVersion": api_version, "kind": kind, "spec": object.data.get("spec")});
        let schema = KindSchema::for_object(&manifest);
        let messages = schema
            .map(|schema| schema.unknown_fields(&manifest))
            .unwrap_or_default();
        if !messages.is_empty() {
            self.unknown_fields.push((subject, messages));
        }
    }
}

pub(crate) async fn read_purelb_additions(client: &Client) -> kube::Result<PurelbAdditions> {
    // Check discovery first. If the user lacks permission, listing fails as forbidden even when the kind doesn't exist.
    let api_version = format!("{}/{API_VERSION}", crds::API_GROUP);
    let served = match client.list_api_group_resources(&api_version).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Vec::new(),
        listed => listed?.resources,
    };

    let mut additions = PurelbAdditions::default();
    for kind in EGRESS_KINDS.into_iter().chain(COMMON_KINDS) {
        if served.iter().any(|resource| resource.kind == kind) {
            let (_, objects) = list_newest_version(client, crds::API_GROUP, &[API_VERSION], kind, "").await?;
            for object in &objects {
                additions.add_object(kind, object);
            }
        }
    }
    Ok(additions)
}
