//! Detects the namespace in which the allocator and the agents run.

use std::collections::BTreeSet;

use anyhow::{Result, bail};
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;

use super::snapshot::DEFAULT_NAMESPACE;

/// The allocator's `ClusterRoleBinding` identifies the install namespace, because only administrators can write it. An
/// LBNode or a Deployment wouldn't be reliable, because any user can create those in a namespace of their own.
pub(crate) const ALLOCATOR_BINDING: &str = "purelb:allocator";

/// The namespace of the binding's ServiceAccount, or the default one.
pub(crate) fn bound_namespace(binding: Option<&ClusterRoleBinding>) -> String {
    let namespace = binding
        .iter()
        .flat_map(|binding| binding.subjects.iter().flatten())
        .find_map(|subject| subject.namespace.clone());
    namespace.unwrap_or_else(|| DEFAULT_NAMESPACE.to_owned())
}

/// Guesses the install namespace for a user who may not read the binding. It picks the default namespace or the only
/// candidate, and fails if the choice is ambiguous.
pub(crate) fn guess_install_namespace(namespaces: BTreeSet<String>) -> Result<String> {
    if namespaces.is_empty() || namespaces.contains(DEFAULT_NAMESPACE) {
        return Ok(DEFAULT_NAMESPACE.to_owned());
    }

    let candidates: Vec<String> = namespaces.into_iter().collect();
    match candidates.as_slice() {
        [namespace] => Ok(namespace.clone()),
        several => bail!(
            "the load balancer may run in namespace {}: choose one with --install-namespace, or ask for permission to \
             get the ClusterRoleBinding {ALLOCATOR_BINDING}",
            several.join(" or ")
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn install_namespace_comes_from_role_binding() {
        let binding = serde_json::json!({
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": ALLOCATOR_BINDING},
            "subjects": [{"kind": "ServiceAccount", "name": "allocator", "namespace": "lb"}],
        });
        assert_eq!(bound_namespace(Some(&serde_json::from_value(binding).unwrap())), "lb");

        // Without permission to read the binding, the guess relies on objects that any user can write. If those are
        // ambiguous, the user must choose.
        let guess =
            |namespaces: &[&str]| guess_install_namespace(namespaces.iter().map(ToString::to_string).collect()).ok();
        assert_eq!(guess(&[]).as_deref(), Some("purelb"));
        assert_eq!(guess(&["lb"]).as_deref(), Some("lb"));
        assert_eq!(guess(&["aaa", "purelb", "zzz"]).as_deref(), Some("purelb"));
        assert_eq!(guess(&["aaa", "lb"]), None);
    }
}
