//! `CiliumBGPNodeConfigOverride`: AS numbers and source addresses for individual nodes.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use crate::migrate::import::bgp::read_source_address;
use crate::migrate::import::draft::{BgpSessionSettings, ImportDraft};
use crate::migrate::import::input::ExistingObjects;
use crate::migrate::import::node_selectors::{selector_requirements, with_requirement};
use crate::migrate::import::tracked_field::InputField;

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";

pub(crate) struct NodeOverride<'a> {
    object: &'a InputField,
    hostname: &'a str,
    /// The Node is not in the input, so its hostname label is assumed to equal its name.
    is_hostname_assumed: bool,
}

impl<'a> NodeOverride<'a> {
    pub(crate) fn new(object: &'a InputField, existing: &'a ExistingObjects) -> Self {
        let node = object.text("spec.nodeRef").unwrap_or(object.name());
        let label = existing
            .node_labels
            .get(node)
            .and_then(|labels| labels.get(HOSTNAME_LABEL));
        Self {
            object,
            hostname: label.map_or(node, String::as_str),
            is_hostname_assumed: label.is_none(),
        }
    }

    /// Applies this node's overrides to a session in the named BGP instance. Returns `None` if they change nothing.
    fn override_session(&self, instance: &str, session: &BgpSessionSettings) -> Option<BgpSessionSettings> {
        let instance = self.object.named_item("spec.bgpInstances", instance)?;
        let peer = session
            .name
            .as_ref()
            .and_then(|name| instance.named_item("peers", name));
        let changed = BgpSessionSettings {
            local_as: instance.positive_number("localASN").or(session.local_as),
            source_address: peer.and_then(|peer| read_source_address(peer, "localAddress", session.address.as_deref())),
            ..session.clone()
        };
        (changed != *session).then_some(changed)
    }
}

/// Splits a session into one for each node that overrides it, preceded by one for the remaining nodes.
pub(crate) fn split_session(
    mut session: BgpSessionSettings,
    instance: &str,
    overrides: &[NodeOverride<'_>],
    draft: &mut ImportDraft,
) -> Vec<BgpSessionSettings> {
    let selector = session.selectors.first().cloned().unwrap_or_default();
    let mut hostnames = BTreeSet::new();
    let mut sessions = Vec::new();
    for node in overrides
        .iter()
        .filter(|node| allows_hostname(&selector, node.hostname))
    {
        let Some(mut changed) = node.override_session(instance, &session) else {
            continue;
        };
        changed.selectors = vec![with_requirement(
            selector.clone(),
            (HOSTNAME_LABEL, "In", [node.hostname].into()),
        )];
        sessions.push(changed);
        hostnames.insert(node.hostname);

        if node.is_hostname_assumed {
            let message = format!(
                "its neighbors select the node by the label {HOSTNAME_LABEL}={}",
                node.hostname
            );
            draft.add_note(node.object.title(), message);
        }
    }

    if sessions.is_empty() {
        return vec![session];
    }
    // Keep a session for the remaining nodes only if it has a local AS number. Without one, only the nodes that get
    // their number from an override had a session.
    if session.local_as.is_some() {
        session.selectors = vec![with_requirement(selector, (HOSTNAME_LABEL, "NotIn", hostnames))];
        sessions.insert(0, session);
    }
    sessions
}

fn allows_hostname(selector: &LabelSelector, hostname: &str) -> bool {
    selector_requirements(selector)
        .all(|(key, operator, values)| key != HOSTNAME_LABEL || operator != "In" || values.contains(hostname))
}
