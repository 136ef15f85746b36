//! Groups for teams on a real API server: `namespaceSelector`, `maxAddressesPerNamespace`, and their RBAC.

use anyhow::{Result, ensure};
use e2e::{GroupManifest, Lab, ServiceManifest, join_manifests, wait_until};
use serde_json::json;

use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, ServiceClient, apply_with_retries, in_group};

async fn kubectl(lab: &Lab, command: &str) -> Result<()> {
    lab.kubectl(command.split(' ')).await.map(drop)
}

/// Removes a `ClusterRole`'s right to read Namespaces, as in the roles of earlier releases.
async fn forbid_namespaces(lab: &Lab, role: &str) -> Result<()> {
    let text = lab.kubectl(["get", "clusterrole", role, "-o", "json"]).await?;
    ensure!(text.contains("\"namespaces\""), "{text}");
    std::fs::write(
        lab.host_path("/run/lab/role.json"),
        text.replace("\"namespaces\"", "\"nothing\""),
    )?;
    kubectl(lab, "replace -f /run/lab/role.json").await
}

/// With and without the right to list Namespaces, the plugin knows who may use the group.
async fn check_plugin(lab: &Lab) -> Result<()> {
    let role = concat!(env!("CARGO_MANIFEST_DIR"), "/../kubectl-purelb/role.yaml");
    lab.kubectl(["apply", "-f", role]).await?;
    kubectl(lab, "create serviceaccount reader").await?;
    kubectl(
        lab,
        "create clusterrolebinding reader --clusterrole=purelb:plugin --serviceaccount=default:reader",
    )
    .await?;
    let kubeconfig = lab.service_account_kubeconfig("default", "reader").await?;

    for is_forbidden in [false, true] {
        if is_forbidden {
            forbid_namespaces(lab, "purelb:plugin").await?;
        }
        for (command, expected) in [
            ("pools", "shop IPv4 by namespace (limit 1): default 1, review 1"),
            ("explain review/second", "allows 1 IPv4 address per namespace"),
        ] {
            let arguments = command.split(' ').chain(["--kubeconfig", &kubeconfig]);
            let output = lab.run_plugin(arguments).await?;
            let words: Vec<&str> = output.stdout.split_whitespace().collect();
            ensure!(words.join(" ").contains(expected), "{command}: {output:?}");
        }
    }
    Ok(())
}

#[test]
fn selected_namespaces_share_a_limited_group() -> Result<()> {
    let groups = join_manifests(&[
        &GroupManifest::remote("default", "10.200.0.1-10.200.0.9", "10.200.0.0/24"),
        &GroupManifest::remote("shop", "10.201.0.1-10.201.0.9", "10.201.0.0/24")
            .field("namespaceSelector", json!({"matchLabels": {"team": "shop"}}))
            .field("enforceNamespaces", true)
            .field("maxAddressesPerNamespace", 1),
    ]);
    Lab::with_allocator(&groups, async |lab, allocator| {
        let services = ServiceClient::new(lab, "default", LONG_TIMEOUT);
        let review = ServiceClient::new(lab, "review", LONG_TIMEOUT);
        services.create("guest", &in_group("shop"), json!({})).await?;
        services
            .wait_for_condition("guest", ("False", "NamespaceDenied", "team=shop"))
            .await?;

        lab.apply("{apiVersion: v1, kind: Namespace, metadata: {name: review, labels: {team: shop}}}")
            .await?;
        review.create("first", &[], json!({})).await?;
        review.wait_for_ingress("first", &["10.201.0.1"]).await?;
        review.delete("first").await?;

        // The label serves the pending Service, but not with the address that has just been freed.
        kubectl(lab, "label namespace default team=shop").await?;
        services.wait_for_ingress("guest", &["10.201.0.2"]).await?;

        review.create("first", &[], json!({})).await?;
        review.wait_for_ingress("first", &["10.201.0.1"]).await?;
        review.create("second", &[], json!({})).await?;
        review
            .wait_for_condition("second", ("False", "NamespaceLimitReached", "\"review\" has 1"))
            .await?;
        let bound = KubectlQuery::field(lab, "purelb", "sg/shop", "{.status.boundNamespaces}");
        bound.wait_for_value(r#"["default","review"]"#, LONG_TIMEOUT).await?;
        check_plugin(lab).await?;

        review.delete("first").await?;
        review.wait_for_ingress("second", &["10.201.0.3"]).await?;

        // An allocator that may not read Namespaces keeps the addresses, and assigns none until it may.
        allocator.kill().await?;
        forbid_namespaces(lab, "purelb:allocator").await?;
        let _allocator = lab.start_allocator().await?;
        services.delete("guest").await?;
        services.create("late", &[], json!({})).await?;
        services
            .wait_for_condition("late", ("False", "NamespaceUnknown", "ClusterRole"))
            .await?;
        review.wait_for_ingress("second", &["10.201.0.3"]).await?;

        lab.install().await?;
        services.wait_for_ingress("late", &["10.201.0.1"]).await
    })
}

const SHOP_OBJECTS: &str = "
{apiVersion: v1, kind: Pod, metadata: {name: web, labels: {app: web}},
 spec: {containers: [{name: web, image: web, ports: [{containerPort: 8080}]}]}}
---
{apiVersion: discovery.k8s.io/v1, kind: EndpointSlice, addressType: IPv4, endpoints: [{addresses: [10.244.0.2]}],
 metadata: {name: own, labels: {kubernetes.io/service-name: web}}, ports: [{port: 80}]}
---
{apiVersion: networking.k8s.io/v1, kind: NetworkPolicy, metadata: {name: deny-all}, spec: {podSelector: {}}}
---
{apiVersion: rbac.authorization.k8s.io/v1, kind: RoleBinding, metadata: {name: member},
 subjects: [{kind: User, name: member}], roleRef: {kind: ClusterRole, name: 'system:aggregate-to-view'}}
";

/// Waits until a command's output has all `parts`, and returns whether the command succeeded.
async fn wait_for_plugin(lab: &Lab, command: &str, parts: &[&str]) -> Result<bool> {
    wait_until(command, LONG_TIMEOUT, async || {
        let output = lab.run_plugin(command.split(' ')).await?;
        let text = output.stdout.split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(parts.iter().all(|part| text.contains(part)), "{output:?}");
        Ok(output.into_stdout().is_ok())
    })
    .await
}

#[test]
fn team_member_with_view_gets_hints_and_checks_files() -> Result<()> {
    let group = GroupManifest::remote("default", "10.200.0.1-10.200.0.9", "10.200.0.0/24");
    Lab::with_allocator(&join_manifests(&[&group]), async |lab, _allocator| {
        let web = ServiceManifest::web("web").without_node_ports();
        let web = web.fields(json!({"loadBalancerSourceRanges": ["10.1.0.0/16"]}));
        let objects = join_manifests(&[&web, &SHOP_OBJECTS]);
        apply_with_retries(lab, &objects, LONG_TIMEOUT).await?;
        lab.patch_status("pod", "default", "web", json!({"phase": "Running"}))
            .await?;

        let hints = [
            "don't declare the targetPort 80/TCP",
            "NetworkPolicy deny-all admits no client",
            "loadBalancerSourceRanges admits only 10.1.0.0/16",
            "AddressAssigned",
        ];
        wait_for_plugin(lab, "explain web --as member", &hints).await?;
        wait_for_plugin(lab, "explain web", &["AddressAssigned"]).await?;

        let (path, check) = (
            lab.host_path("/run/lab/web.yaml"),
            "check -f /run/lab/web.yaml --as member",
        );
        std::fs::write(&path, &objects)?;
        ensure!(wait_for_plugin(lab, check, &["not checked: free addresses", "no problem"]).await?);
        std::fs::write(&path, ServiceManifest::web("web").addresses("10.200.0.300").to_string())?;
        ensure!(!wait_for_plugin(lab, check, &["PLB414"]).await?);
        Ok(())
    })
}
