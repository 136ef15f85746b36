//! Findings about the Services that a Gateway API controller creates.

use crds::ServiceKey;
use decisions::allocation::gateway_labels::gateway_namespace;
use k8s_openapi::api::core::v1::Service;

use crate::finding::codes::PLB456;
use crate::finding::model::Finding;
use crate::view::ClusterView;

/// Reports a Service that Envoy Gateway has put outside its Gateway's namespace, if any group tells namespaces apart.
pub(crate) fn check_namespace(view: &ClusterView<'_>, key: &ServiceKey, service: &Service) -> Option<Finding> {
    let owner = gateway_namespace(service).filter(|owner| *owner != key.namespace)?;
    let mut groups = view.ledger.group_names().filter_map(|name| view.ledger.group(name));
    if !groups.any(|group| group.serves.is_for_namespaces() || group.namespace_limit.is_some()) {
        return None;
    }

    let message = format!(
        "its Gateway is in namespace {owner}, but the groups, limits and alerts of namespace {} apply to it. Set \
         Envoy Gateway's provider.kubernetes.deploy.type to GatewayNamespace (docs/gateways.md)",
        key.namespace
    );
    Some(PLB456.finding(key, message))
}
