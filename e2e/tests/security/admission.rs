//! The chart's admission policies: each party writes only its own fields, and everyday tools keep working.

use std::fmt::Display;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use crds::{LBNode, LBNodeSpec, annotations};
use e2e::{GroupManifest, Lab, LabOptions, ProxyMode, ServiceManifest, wait_until};
use k8s_openapi::api::core::v1::{Node, Secret, Service};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt};
use serde_json::{Value, json};

use crate::fixtures::{KubectlQuery, VERY_LONG_TIMEOUT, WAIT_TIMEOUT, annotate_service};

/// An author: may do anything with the Services of one namespace, and nothing with their status.
const AUTHOR_RBAC: &str = "
apiVersion: v1
kind: ServiceAccount
metadata: {name: author}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: author}
rules:
  - {apiGroups: [''], resources: [services], verbs: ['*']}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: author}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: author}
subjects: [{kind: ServiceAccount, name: author, namespace: default}]
";

fn plain_service(name: &str) -> ServiceManifest {
    ServiceManifest::web(name).namespace("default")
}

/// The annotations of a Service that only the allocator may change.
const MANAGED_ANNOTATIONS: [&str; 7] = [
    "purelb.io/allocated-by=PureLB",
    "purelb.io/allocated-from=default",
    "purelb.io/pool-type=local",
    "purelb.io/skip-ipv6-dad=true",
    "purelb.io/announcing-IPv4=node,eth0",
    "purelb.io/announcing-IPv6=node,eth0",
    "purelb.io/address-conflict=10.31.200.1,02:00:00:00:00:01,node",
];

/// Patches of a Service's metadata that the allocator may not apply, each with a part of the refusal.
const FORBIDDEN_METADATA: [(&str, &str); 6] = [
    (
        r#"{"metadata":{"labels":{"team":"other"}}}"#,
        "may not change labels or owners",
    ),
    (
        r#"{"metadata":{"labels":{"team":null}}}"#,
        "may not change labels or owners",
    ),
    (
        r#"{"metadata":{"labels":{"service.kubernetes.io/service-proxy-name":"none"}}}"#,
        "may not set service.kubernetes.io/service-proxy-name",
    ),
    (
        r#"{"metadata":{"annotations":{"example.org/user":null}}}"#,
        "may remove annotations of purelb.io only",
    ),
    (
        r#"{"metadata":{"annotations":{"external-dns.alpha.kubernetes.io/hostname":"bank.example"}}}"#,
        "may not set external-dns.alpha.kubernetes.io/hostname",
    ),
    (
        r#"{"metadata":{"finalizers":["example.org/other"]}}"#,
        "may change finalizers of ipam.purelb.io only",
    ),
];

struct KubectlUser<'a> {
    lab: &'a Lab,
    kubeconfig: String,
}

impl KubectlUser<'_> {
    async fn kubectl(&self, arguments: &str) -> Result<String> {
        let credentials = ["--kubeconfig", &self.kubeconfig];
        self.lab
            .kubectl(credentials.into_iter().chain(arguments.split_whitespace()))
            .await
    }

    async fn expect_denied(&self, arguments: &str, message: &str) -> Result<()> {
        match self.kubectl(arguments).await {
            Ok(output) => anyhow::bail!("kubectl {arguments}: {output}"),
            Err(error) => {
                let error = format!("{error:#}");
                ensure!(error.contains(message), "kubectl {arguments}: {error}");
                Ok(())
            }
        }
    }
}

fn write_manifest(lab: &Lab, name: &str, manifest: &impl Display) -> Result<String> {
    let path = format!("/run/lab/{name}.yaml");
    std::fs::write(lab.host_path(&path), manifest.to_string())?;
    Ok(path)
}

/// Waits until a new policy takes effect. Each attempt gets its own number, since repeating a change that was admitted
/// would change nothing.
async fn wait_for_policy(check_denied: impl AsyncFn(u128) -> Result<()>) -> Result<()> {
    let started = Instant::now();
    wait_until("the policy is in force", WAIT_TIMEOUT, async || {
        check_denied(started.elapsed().as_nanos()).await
    })
    .await
}

#[test]
fn authors_cannot_write_managed_annotations() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        lab.apply(AUTHOR_RBAC).await?;
        let kubeconfig = lab.service_account_kubeconfig("default", "author").await?;
        let author = KubectlUser { lab, kubeconfig };

        let plain = write_manifest(lab, "plain", &plain_service("web"))?;
        let message = "PureLB writes this annotation to say what it did; take it out of the manifest";
        author.kubectl(&format!("apply -f {plain}")).await?;
        wait_for_policy(async |number| {
            let annotate = format!("annotate --overwrite service web purelb.io/allocated-by=early-{number}");
            author.expect_denied(&annotate, message).await
        })
        .await?;

        for annotation in MANAGED_ANNOTATIONS {
            let key = annotation.split('=').next().unwrap_or_default();
            author
                .expect_denied(
                    &format!("annotate --overwrite service web {annotation}"),
                    &format!("{key}: {message}"),
                )
                .await?;
            // As the allocator would.
            annotate_service(lab, "web", annotation).await?;
            author
                .expect_denied(
                    &format!("annotate --overwrite service web {key}=other"),
                    &format!("{key}: {message}"),
                )
                .await?;
            // A removed annotation comes back by itself.
            author.kubectl(&format!("annotate service web {key}-")).await?;
            annotate_service(lab, "web", annotation).await?;
        }

        let forged = plain_service("web").annotation(annotations::ANNOUNCING_IPV4, "x,y");
        let forged = write_manifest(lab, "forged", &forged)?;
        author.expect_denied(&format!("apply -f {forged}"), message).await?;
        author
            .expect_denied(&format!("apply --server-side --force-conflicts -f {forged}"), message)
            .await?;

        // Everyday tools, with all of the allocator's annotations there.
        author.kubectl(&format!("apply -f {plain}")).await?;
        author
            .kubectl(&format!("apply --server-side --force-conflicts -f {plain}"))
            .await?;
        author
            .kubectl("annotate --overwrite service web purelb.io/service-group=other")
            .await?;
        author.kubectl("label --overwrite service web a=b").await?;
        author
            .kubectl("patch service web --type=merge -p {\"spec\":{\"sessionAffinity\":\"ClientIP\"}}")
            .await?;

        let stored = author.kubectl("get service web -o yaml").await?;
        ensure!(stored.contains("purelb.io/announcing-IPv4"), "{stored}");
        let exported = write_manifest(lab, "exported", &stored)?;
        author.kubectl(&format!("replace -f {exported}")).await?;

        // Argo CD's Replace=true, of a manifest that knows nothing of these annotations.
        author.kubectl(&format!("replace -f {plain}")).await?;
        author.kubectl(&format!("replace --force -f {plain}")).await?;
        author.kubectl("delete service web").await?;
        Ok(())
    })
}

fn error_message<T>(result: kube::Result<T>) -> Option<String> {
    match result {
        Ok(_) => None,
        Err(kube::Error::Api(status)) => Some(status.message.clone()),
        Err(error) => Some(error.to_string()),
    }
}

/// `owner` is the kind, API version and name of the owner reference.
fn lbnode_with_owner(uid: &str, name: &str, owner: Option<(&str, &str, &str)>) -> LBNode {
    let mut node = LBNode::new(name, LBNodeSpec::default());
    node.metadata.owner_references = owner.map(|(kind, version, name)| {
        vec![OwnerReference {
            api_version: version.into(),
            kind: kind.into(),
            name: name.into(),
            uid: uid.into(),
            ..OwnerReference::default()
        }]
    });
    node
}

#[test]
fn agent_writes_only_its_own_lbnode() -> Result<()> {
    let options = LabOptions {
        nodes: 2,
        proxy: ProxyMode::None,
        ..LabOptions::default()
    };
    Lab::run(options, async |lab| {
        lab.install().await?;
        lab.apply(&plain_service("web")).await?;

        let (own_node, other_node) = (&lab.node("m")?.name, &lab.node("w11")?.name);
        let client = lab.node_client("purelb", "lbnodeagent", own_node).await?;
        let nodes = Api::<LBNode>::namespaced(client.clone(), "purelb");

        // The garbage collector deletes an object whose owner does not exist.
        let uid = Api::<Node>::all(lab.client())
            .get(own_node)
            .await?
            .uid()
            .unwrap_or_default();
        let create = async |node: LBNode| error_message(nodes.create(&PostParams::default(), &node).await);

        let message = format!("the agent of node {own_node} may write the LBNode of its own node only");
        wait_for_policy(async |_| {
            let refused = create(lbnode_with_owner(&uid, other_node, None))
                .await
                .context("it was made")?;
            ensure!(refused.contains(&message), "{refused}");
            Ok(())
        })
        .await?;

        for owner in [
            ("ConfigMap", "v1", own_node.as_str()),
            ("Node", "v1", other_node),
            ("Node", "apps/v1", own_node),
        ] {
            let refused = create(lbnode_with_owner(&uid, own_node, Some(owner)))
                .await
                .unwrap_or_default();
            let message = "an LBNode belongs to the Node of its name and to nothing else";
            ensure!(refused.contains(message), "{owner:?}: {refused}");
        }

        let created = create(lbnode_with_owner(&uid, own_node, Some(("Node", "v1", own_node)))).await;
        ensure!(created.is_none(), "{created:?}");
        let admin_api = Api::<LBNode>::namespaced(lab.client(), "purelb");
        // It may exist already, from an attempt before the policy took effect.
        let _ = admin_api
            .create(&PostParams::default(), &lbnode_with_owner(&uid, other_node, None))
            .await;

        let status_patch = |name: &str| {
            Patch::Apply(json!({
                "apiVersion": "purelb.io/v2", "kind": "LBNode", "metadata": {"name": name}, "status": {"version": "1"},
            }))
        };
        let params = PatchParams::apply("test").force();
        let written = error_message(nodes.patch_status(own_node, &params, &status_patch(own_node)).await);
        ensure!(written.is_none(), "{written:?}");
        let refused =
            error_message(nodes.patch_status(other_node, &params, &status_patch(other_node)).await).unwrap_or_default();
        ensure!(refused.contains(&message), "{refused}");

        let deleted = error_message(nodes.delete(own_node, &DeleteParams::default()).await).unwrap_or_default();
        ensure!(deleted.contains("cannot delete resource"), "{deleted}");

        // RBAC forbids this, whatever the policies say.
        let services = Api::<Service>::namespaced(client, "default");
        let params = PatchParams::default();
        let forged = Patch::Merge(
            json!({"metadata": {"annotations": {"purelb.io/announcing-IPv4": "x,eth0"}},
            "status": {"loadBalancer": {"ingress": [{"ip": "10.31.200.9"}]}}}),
        );
        for refused in [
            error_message(services.patch("web", &params, &forged).await),
            error_message(services.delete("web", &DeleteParams::default()).await),
        ] {
            ensure!(
                refused.as_ref().is_some_and(|reason| reason.contains("forbidden")),
                "{refused:?}"
            );
        }

        let agent = "--as=system:serviceaccount:purelb:lbnodeagent";
        let can_patch = lab
            .kubectl([
                "auth",
                "can-i",
                "patch",
                "services",
                "--subresource=status",
                "-A",
                agent,
            ])
            .await;
        ensure!(can_patch.is_err(), "{can_patch:?}");
        Ok(())
    })
}

#[test]
fn allocator_changes_only_its_service_fields() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        lab.apply(&plain_service("web")).await?;

        let kubeconfig = lab.service_account_kubeconfig("purelb", "allocator").await?;
        let allocator = KubectlUser { lab, kubeconfig };
        let services = Api::<Service>::namespaced(lab.service_account_client("purelb", "allocator").await?, "default");
        // kubectl would read the subresource first, which the allocator may not.
        let patch_status = async |patch: &str| -> Result<Option<String>> {
            let patch: serde_json::Value = serde_json::from_str(patch)?;
            let params = PatchParams::default();
            Ok(error_message(
                services.patch_status("web", &params, &Patch::Merge(patch)).await,
            ))
        };
        let patch_command = |patch: &str| format!("patch service web --type=merge -p {patch}");

        let set_local = patch_command(r#"{"spec":{"externalTrafficPolicy":"Local"}}"#);
        wait_for_policy(async |_| allocator.expect_denied(&set_local, "cannot patch resource").await).await?;

        // The policy also limits a wider role.
        lab.kubectl_script(
            "kubectl create role wider --verb patch --resource services
             kubectl create rolebinding wider --role wider --serviceaccount purelb:allocator",
        )
        .await?;
        wait_for_policy(async |number| {
            let patch = format!("{{\"spec\":{{\"selector\":{{\"a\":\"b{number}\"}}}}}}");
            allocator
                .expect_denied(&patch_command(&patch), "may not change spec.selector")
                .await
        })
        .await?;

        // The message names all fields that change, in any order.
        for (patch, field) in [
            ("{\"ports\":[{\"port\":81}]}", "spec.ports"),
            ("{\"externalIPs\":[\"8.8.8.8\"]}", "spec.externalIPs"),
            ("{\"type\":\"ClusterIP\"}", "spec.type"),
            ("{\"selector\":null}", "spec.selector"),
            ("{\"sessionAffinity\":\"ClientIP\"}", "spec.sessionAffinity"),
            ("{\"externalTrafficPolicy\":\"Local\"}", "spec.externalTrafficPolicy"),
            // Fields that came with newer versions of Kubernetes.
            ("{\"internalTrafficPolicy\":\"Local\"}", "spec.internalTrafficPolicy"),
            ("{\"publishNotReadyAddresses\":true}", "spec.publishNotReadyAddresses"),
            ("{\"trafficDistribution\":\"PreferClose\"}", "spec.trafficDistribution"),
            (
                "{\"allocateLoadBalancerNodePorts\":false}",
                "spec.allocateLoadBalancerNodePorts",
            ),
        ] {
            for part in ["the allocator may not change spec.", field] {
                allocator
                    .expect_denied(&patch_command(&format!("{{\"spec\":{patch}}}")), part)
                    .await?;
            }
        }

        // A mutating webhook's additions look like these.
        for metadata in [
            json!({"labels": {"team": "web"}, "annotations": {"example.org/user": "first"}}),
            json!({"annotations": {"example.org/user": "second"}}),
        ] {
            let refused = patch_status(&json!({"metadata": metadata}).to_string()).await?;
            ensure!(refused.is_none(), "{refused:?}");
        }

        for (patch, message) in FORBIDDEN_METADATA {
            allocator.expect_denied(&patch_command(patch), message).await?;
            let refused = patch_status(patch).await?.unwrap_or_default();
            ensure!(refused.contains(message), "{patch}: {refused}");
        }

        let owner = "[{\"apiVersion\":\"v1\",\"kind\":\"ConfigMap\",\"name\":\"gone\",\"uid\":\"0-0\"}]";
        let refused = patch_status(&format!("{{\"metadata\":{{\"ownerReferences\":{owner}}}}}"))
            .await?
            .unwrap_or_default();
        ensure!(refused.contains("may not change labels or owners"), "{refused}");

        for patch in [
            "{\"metadata\":{\"finalizers\":[\"ipam.purelb.io/default\"]}}",
            "{\"metadata\":{\"finalizers\":null}}",
        ] {
            allocator.kubectl(&patch_command(patch)).await?;
        }

        let granted = "{\"metadata\":{\"annotations\":{\"purelb.io/allocated-by\":\"PureLB\"}},\
                       \"status\":{\"loadBalancer\":{\"ingress\":[{\"ip\":\"10.31.200.1\"}]}}}";
        let refused = patch_status(granted).await?;
        ensure!(refused.is_none(), "{refused:?}");
        Ok(())
    })
}

/// Helm applies what the latest of its Secrets contains, with the rights of the administrator who runs it.
#[test]
fn allocator_creates_only_the_gossip_secret() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        let secrets = Api::<Secret>::namespaced(lab.service_account_client("purelb", "allocator").await?, "purelb");
        let create = async |metadata: Value, kind: &str, data: Value| -> Result<Option<String>> {
            let secret = json!({"metadata": metadata, "type": kind, "stringData": data});
            let secret: Secret = serde_json::from_value(secret)?;
            Ok(error_message(secrets.create(&PostParams::default(), &secret).await))
        };

        let key = || json!({"secretkey": "0123456789abcdef"});
        let message = "the allocator may create one Secret only, purelb-memberlist";
        wait_for_policy(async |number| {
            let refused = create(json!({"name": format!("x-{number}")}), "Opaque", key()).await?;
            ensure!(
                refused.context("it was created")?.contains(message),
                "refused otherwise"
            );
            Ok(())
        })
        .await?;

        let name = "purelb-memberlist";
        let release = json!({"name": "sh.helm.release.v1.purelb.v99", "labels": {"owner": "helm", "name": "purelb"}});
        let owner = json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": "x", "uid": "0-0"}]);
        let account = json!({"kubernetes.io/service-account.name": "purelb-crds"});
        for (metadata, kind, data) in [
            (release, "helm.sh/release.v1", json!({"release": "x"})),
            (json!({"name": name}), "helm.sh/release.v1", key()),
            (json!({"name": name}), "bootstrap.kubernetes.io/token", key()),
            (json!({"name": name, "labels": {"owner": "helm"}}), "Opaque", key()),
            (json!({"name": name, "annotations": account}), "Opaque", key()),
            (json!({"name": name, "ownerReferences": owner}), "Opaque", key()),
            (json!({"name": name, "finalizers": ["example.org/x"]}), "Opaque", key()),
            (
                json!({"name": name}),
                "Opaque",
                json!({"secretkey": "x", "release": "x"}),
            ),
            (json!({"name": name}), "Opaque", json!({"release": "x"})),
            (json!({"name": name}), "Opaque", json!({})),
            (json!({"generateName": name}), "Opaque", key()),
        ] {
            let refused = create(metadata.clone(), kind, data.clone()).await?.unwrap_or_default();
            ensure!(refused.contains(message), "{metadata} {kind} {data}: {refused:?}");
        }

        // A mutating webhook's additions look like these.
        let metadata = json!({"name": name, "labels": {"owner": "platform"}, "annotations": {"example.org/user": "x"}});
        let refused = create(metadata, "Opaque", key()).await?;
        ensure!(refused.is_none(), "{refused:?}");
        Ok(())
    })
}

#[test]
fn allocator_serves_and_retries_while_a_quota_refuses_its_secret() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install().await?;
        // The lab has no quota controller, so the test writes the status.
        let script = r#"kubectl create quota secrets -n purelb --hard secrets=0
            kubectl patch quota secrets -n purelb --subresource status --type merge \
              -p '{"status": {"hard": {"secrets": "0"}, "used": {"secrets": "0"}}}'"#;
        lab.kubectl_script(script).await?;
        let secret = async || {
            lab.kubectl(["get", "secret", "-n", "purelb", "purelb-memberlist"])
                .await
        };

        lab.apply(&GroupManifest::local(
            "default",
            "10.31.200.1-10.31.200.9",
            "10.31.0.0/16",
        ))
        .await?;
        lab.apply(&plain_service("web")).await?;
        let _allocator = lab.start_allocator().await?;
        let address = KubectlQuery::new(&lab, "get service web -o jsonpath={.status.loadBalancer.ingress[0].ip}");
        address.wait_for_value("10.31.200.1", WAIT_TIMEOUT).await?;
        ensure!(secret().await.is_err(), "the quota refused nothing");

        lab.kubectl(["delete", "quota", "secrets", "-n", "purelb"]).await?;
        wait_until("the Secret exists", VERY_LONG_TIMEOUT, secret).await?;
        Ok(())
    })
}
