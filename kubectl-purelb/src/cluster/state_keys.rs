//! The keys that the allocator and the agents publish for authenticating requests to `/state`.

use std::collections::BTreeMap;
use std::fmt;

use crds::LBNode;
use crds::state::KEY_ANNOTATION;
use k8s_openapi::api::coordination::v1::Lease;
use kube::ResourceExt;

#[derive(Clone, Default)]
pub struct StateKeys {
    by_node: BTreeMap<String, String>,
    /// The most recently published agent key. It is used for an agent that has never reached the API server to publish
    /// its own key, which works because the agents normally share one key.
    latest_agent: Option<String>,
    allocators: Option<String>,
}

impl StateKeys {
    /// Removes the keys from the objects, so that no output can contain them.
    pub(crate) fn take_from(lbnodes: &mut [LBNode], lease: Option<&mut Lease>) -> Self {
        let mut published = Vec::new();
        for lbnode in lbnodes {
            let node = lbnode.name_any();
            if let Some(status) = &mut lbnode.status
                && let Some(key) = status.state_key.take()
            {
                published.push((status.renewed.clone(), node, key));
            }
        }

        Self {
            latest_agent: published.iter().max().map(|(_, _, key)| key.clone()),
            by_node: published.into_iter().map(|(_, node, key)| (node, key)).collect(),
            allocators: lease.and_then(|lease| lease.annotations_mut().remove(KEY_ANNOTATION)),
        }
    }

    pub(crate) fn for_program(&self, component: Option<&str>, node: Option<&str>) -> Option<&str> {
        if component == Some("allocator") {
            return self.allocators.as_deref();
        }
        let own = node.and_then(|node| self.by_node.get(node));
        own.or(self.latest_agent.as_ref()).map(String::as_str)
    }
}

impl fmt::Debug for StateKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StateKeys(..)")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn keys_move_from_objects_to_their_pods() {
        let lbnode = |name: &str, minute: u8, key: Option<&str>| -> LBNode {
            let status = json!({"renewed": format!("2026-01-01T00:0{minute}:00Z"), "stateKey": key});
            from_value(json!({"metadata": {"name": name}, "spec": {}, "status": status})).unwrap()
        };
        let mut lbnodes = [
            lbnode("a", 2, Some("secret-new")),
            lbnode("b", 1, Some("secret-old")),
            lbnode("c", 3, None),
        ];
        let annotations = json!({KEY_ANNOTATION: "secret-lease"});
        let mut lease: Lease = from_value(json!({"metadata": {"annotations": annotations}})).unwrap();

        let keys = StateKeys::take_from(&mut lbnodes, Some(&mut lease));

        assert!(!format!("{lbnodes:?} {lease:?} {keys:?}").contains("secret"));
        for (component, node, expected) in [
            ("allocator", "b", "secret-lease"),
            ("lbnodeagent", "b", "secret-old"),
            ("lbnodeagent", "c", "secret-new"),
            ("lbnodeagent", "without-lbnode", "secret-new"),
        ] {
            assert_eq!(
                keys.for_program(Some(component), Some(node)),
                Some(expected),
                "{component} on {node}"
            );
        }
    }
}
