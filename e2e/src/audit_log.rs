//! Requests of the product from the API server's audit log. `e2e-rights` compares them with the product's rights.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::artifact_paths::target_dir;
use crate::names::NAMESPACE;

/// The `ServiceAccounts` of the product: its two workloads, and the chart's hooks.
const SERVICE_ACCOUNTS: [&str; 4] = ["allocator", "lbnodeagent", "purelb-crds", "purelb-test"];

/// The API server's EndpointSlice, the agents' DaemonSet, and Calico's DaemonSet.
const FIXED_OBJECT_NAMES: [&str; 3] = ["kubernetes", "lbnodeagent", "calico-node"];

/// One kind of request that a `ServiceAccount` of the product made.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AuditedRequest {
    pub account: String,
    /// get, list, watch, create, patch …
    pub verb: String,
    /// The API group; empty for the core.
    pub group: String,
    /// The resource as roles write it: `services`, `services/status`.
    pub resource: String,
    /// The namespace; empty for all of them.
    pub namespace: String,
    /// The object, where it is one of a fixed name.
    pub name: String,
}

/// Where the requests of all labs are kept: `e2e-rights` in cargo's target directory, one file per lab.
pub fn requests_dir() -> Result<PathBuf> {
    Ok(target_dir()?.join("e2e-rights"))
}

/// Audit policy of the API server: it logs the requests of the product without their contents.
pub(crate) fn audit_policy() -> Value {
    let users = SERVICE_ACCOUNTS.map(|account| format!("system:serviceaccount:{NAMESPACE}:{account}"));
    json!({
        "apiVersion": "audit.k8s.io/v1",
        "kind": "Policy",
        "omitStages": ["RequestReceived"],
        "rules": [{"level": "Metadata", "users": users}, {"level": "None"}],
    })
}

/// Saves the requests in a lab's audit log under the name `lab`.
pub(crate) fn save_requests(lab: &str, log: &Path) -> Result<()> {
    let directory = requests_dir()?;
    std::fs::create_dir_all(&directory)?;

    let text = std::fs::read_to_string(log).unwrap_or_default();
    // The last line may be half written.
    let requests: BTreeSet<AuditedRequest> = text
        .lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .flat_map(|event| used_permissions(&event))
        .collect();

    let path = directory.join(format!("{lab}.json"));
    std::fs::write(&path, serde_json::to_vec(&requests)?).with_context(|| format!("writing {}", path.display()))
}

/// The saved requests of all labs.
pub fn load_requests() -> Result<BTreeSet<AuditedRequest>> {
    let directory = requests_dir()?;
    let mut all_requests = BTreeSet::new();
    for entry in std::fs::read_dir(&directory).with_context(|| format!("reading {}", directory.display()))? {
        let path = entry?.path();
        let requests: BTreeSet<AuditedRequest> =
            serde_json::from_slice(&std::fs::read(&path)?).with_context(|| format!("reading {}", path.display()))?;
        all_requests.extend(requests);
    }
    Ok(all_requests)
}

/// The permissions that an allowed request used. An apply that created its object (status 201) also used `create`.
fn used_permissions(event: &Value) -> Vec<AuditedRequest> {
    let Some(request) = parse_request(event) else {
        return Vec::new();
    };
    let is_created = request.verb == "patch" && event["responseStatus"]["code"] == 201;
    let creation = is_created.then(|| AuditedRequest {
        verb: "create".to_owned(),
        ..request.clone()
    });
    creation.into_iter().chain([request]).collect()
}

/// Parses an audit event. `None` if the request was denied, or if kubectl or PureLB sent it.
fn parse_request(event: &Value) -> Option<AuditedRequest> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    // The user agent of Go's Kubernetes client ends with kubernetes/COMMIT.
    let user_agent = text(&event["userAgent"]);
    let is_foreign = user_agent.starts_with("kubectl") || user_agent.contains(" kubernetes/");
    if is_foreign || event["annotations"]["authorization.k8s.io/decision"] != "allow" {
        return None;
    }

    let object = &event["objectRef"];
    let resource = match object["subresource"].as_str() {
        Some(subresource) => format!("{}/{subresource}", text(&object["resource"])),
        None => text(&object["resource"]),
    };
    let name = text(&object["name"]);
    Some(AuditedRequest {
        account: event["user"]["username"].as_str()?.rsplit(':').next()?.to_owned(),
        verb: text(&event["verb"]),
        group: text(&object["apiGroup"]),
        resource,
        namespace: text(&object["namespace"]),
        // Services and events have arbitrary names.
        name: if name.starts_with("purelb")
            || name.ends_with("purelb.io")
            || FIXED_OBJECT_NAMES.contains(&name.as_str())
        {
            name
        } else {
            String::new()
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubectl_uses_no_permission_of_the_product() {
        for (user_agent, expected) in [(None, 1), (Some("kubectl/v1.31.0 (linux/amd64) kubernetes/9edcffc"), 0)] {
            let event = json!({
                "annotations": {"authorization.k8s.io/decision": "allow"},
                "user": {"username": "system:serviceaccount:purelb:allocator"},
                "userAgent": user_agent,
                "verb": "patch",
                "objectRef": {"resource": "services"},
            });
            assert_eq!(used_permissions(&event).len(), expected, "{user_agent:?}");
        }
    }
}
