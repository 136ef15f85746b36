//! Finds the chart's hooks that have outlived their run. Up to 0.13.0, a rendered chart installed them for good.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::rbac::v1::ClusterRoleBinding;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::ListParams;
use kube::{Api, Client};

use super::subject::Subject;

/// No test or CRD upgrade takes this long.
const MAX_HOOK_TIME: SignedDuration = SignedDuration::from_hours(1);

/// Looks for the test's Service, and for the binding that may create CRDs. A failure isn't reported, because a user's
/// own role may not cover them.
pub(super) async fn read_leftover_hooks(client: &Client, namespace: &str, now: Timestamp) -> Vec<Subject> {
    let by_name = ListParams::default().fields("metadata.name=purelb-test");
    let services = Api::<Service>::namespaced(client.clone(), namespace);
    let bindings = Api::<ClusterRoleBinding>::all(client.clone());
    let (services, binding) = tokio::join!(
        services.list_metadata(&by_name),
        bindings.get_metadata_opt("purelb:crds")
    );
    let service = services.ok().and_then(|mut list| list.items.pop());

    let hooks = [
        ("Service", service.map(|it| it.metadata)),
        ("ClusterRoleBinding", binding.ok().flatten().map(|it| it.metadata)),
    ];

    let leftovers = hooks.into_iter().filter_map(|(kind, metadata)| {
        let name = metadata.filter(|metadata| is_leftover(metadata, now))?.name?;
        Some(Subject::object(kind, &name))
    });
    leftovers.collect()
}

/// Helm deletes a hook after its run, but kubectl never does.
fn is_leftover(metadata: &ObjectMeta, now: Timestamp) -> bool {
    let is_hook = metadata
        .annotations
        .as_ref()
        .is_some_and(|it| it.contains_key("helm.sh/hook"));
    let mut managers = metadata
        .managed_fields
        .iter()
        .flatten()
        .filter_map(|entry| entry.manager.as_deref());
    let is_old = metadata
        .creation_timestamp
        .as_ref()
        .is_some_and(|time| now.duration_since(time.0) > MAX_HOOK_TIME);
    is_hook && (is_old || managers.any(|name| ["kubectl", "kubectl-client-side-apply"].contains(&name)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn running_hook_is_no_leftover() {
        for (annotation, manager, created, expected) in [
            ("helm.sh/hook", "helm", "11:55", false),
            ("helm.sh/hook", "kustomize-controller", "10:55", true),
            ("helm.sh/hook", "kubectl-client-side-apply", "11:55", true),
            ("example.org/mine", "kubectl", "10:55", false),
        ] {
            let metadata = json!({"annotations": {annotation: "test"}, "managedFields": [{"manager": manager}],
                "creationTimestamp": format!("2026-01-01T{created}:00Z")});
            let now = "2026-01-01T12:00:00Z".parse().unwrap();
            assert_eq!(
                is_leftover(&serde_json::from_value(metadata).unwrap(), now),
                expected,
                "{manager}"
            );
        }
    }
}
