//! Backup and restore by the steps of the manual.
#![expect(clippy::indexing_slicing, reason = "a missing JSON field is null")]

use anyhow::{Context, Result, ensure};
use crds::annotations;
use e2e::{GroupManifest, Lab, LabOptions, ServiceManifest, collect_manifests, join_manifests, wait_until};
use serde_json::{Value, json};

use crate::fixtures::{
    KubectlQuery, ServiceClient, WAIT_TIMEOUT, dual_stack_group, get_field, local_group, merge_patch,
    shared_dns_services, wait_for_announced_reason, wait_for_first_ingress,
};

const PAGE: &str = include_str!("../../docs/install.md");
const ADDRESS_LIST: &str =
    r#"{range .items[?(@.spec.type=="LoadBalancer")]}{.metadata.name}={.status.loadBalancer.ingress[*].ip} {end}"#;

/// Exports objects as a backup tool does, and returns the path of the file.
async fn export(lab: &Lab, namespace: &str, kind: &str, is_wanted: fn(&Value) -> bool) -> Result<String> {
    let list: Value = serde_json::from_str(&lab.kubectl(["get", kind, "-n", namespace, "-o", "json"]).await?)?;
    let mut text = String::new();
    for item in list["items"]
        .as_array()
        .context("no items")?
        .iter()
        .filter(|item| is_wanted(item))
    {
        let mut item = item.clone();
        let kept = ["name", "namespace", "labels", "annotations"].map(|field| (field, item["metadata"][field].take()));
        item["metadata"] = kept.into_iter().collect();
        item.as_object_mut().context("no object")?.remove("status");
        if let Some(spec) = item.get_mut("spec").and_then(Value::as_object_mut) {
            spec.retain(|field, _| !field.starts_with("clusterIP"));
        }
        text += &item.to_string();
    }

    let path = format!("/run/lab/{kind}.json");
    std::fs::write(lab.host_path(&path), text)?;
    Ok(path)
}

async fn export_services(lab: &Lab) -> Result<String> {
    export(lab, "default", "services", |item| {
        item["spec"]["type"] == "LoadBalancer"
    })
    .await
}

/// Creates an account that can write the Services and `ConfigMap`s of one namespace, and returns its kubeconfig.
async fn namespace_administrator(lab: &Lab, namespace: &str) -> Result<String> {
    for command in [
        "create serviceaccount team",
        "create role team --verb=* --resource=services,configmaps",
        &format!("create rolebinding team --role=team --serviceaccount={namespace}:team"),
    ] {
        lab.kubectl(command.split(' ').chain(["-n", namespace])).await?;
    }
    lab.service_account_kubeconfig(namespace, "team").await
}

/// The manual's loop that writes the backup files.
fn backup_command() -> Result<String> {
    let (_, rest) = PAGE.split_once("for kind in").context("no backup command")?;
    let (body, _) = rest.split_once("done\n").context("the loop has no end")?;
    Ok(format!("for kind in{body}done"))
}

/// The manual's commands that read the backup files, in order.
fn restore_commands() -> Vec<&'static str> {
    PAGE.split(['`', '\n'])
        .map(str::trim)
        .filter(|part| part.starts_with("kubectl ") && part.contains("s.json"))
        .collect()
}

/// Creates objects as Velero does: it writes their former `managedFields` in a second request.
async fn create_then_patch(lab: &Lab, file: &str) -> Result<()> {
    let entry = json!({"manager": "backup", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
        "fieldsV1": {"f:metadata": {"f:labels": {}}}});
    let patch = json!({"metadata": {"managedFields": [entry]}}).to_string();
    lab.kubectl(["create", "-f", file]).await?;
    lab.kubectl(["patch", "-f", file, "--type=merge", "-p", &patch]).await?;
    Ok(())
}

#[test]
fn documented_restore_survives_applying_the_manifests() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        lab.start_allocator().await?;
        lab.apply(&local_group()).await?;
        let run = async |command: &str| lab.kubectl_script(&format!("cd /run/lab\n{command}")).await;

        // The Services are restored in alphabetical order, which is the reverse of this one.
        for name in ["web", "mail", "db"] {
            let path = lab.host_path(&format!("/run/lab/{name}.yaml"));
            std::fs::write(path, ServiceManifest::new(name).to_string())?;
            run(&format!("kubectl apply -f {name}.yaml")).await?;
            wait_for_first_ingress(lab, "default", name, WAIT_TIMEOUT).await?;
        }
        let pin = get_field(lab, "default", "service/mail", "{.status.loadBalancer.ingress[0].ip}").await?;
        run(&format!("kubectl annotate service mail purelb.io/addresses={pin}")).await?;
        let addresses = KubectlQuery::field(lab, "default", "services", ADDRESS_LIST);
        let before = addresses.read().await?;

        run(&backup_command()?).await?;
        run("kubectl delete -f services.json -f servicegroups.json").await?;
        let commands = restore_commands();
        ensure!(commands.len() == 3, "{commands:?}");
        for command in commands {
            run(command).await?;
            if command.contains("services.json") {
                run("kubectl apply -f web.yaml -f mail.yaml -f db.yaml").await?;
            }
        }

        let kept = run(r"kubectl get service mail -o 'jsonpath={.metadata.annotations.purelb\.io/addresses}'").await?;
        ensure!(kept.trim() == pin, "the pin {pin} is now {kept:?}");
        addresses.wait_for_value(&before, WAIT_TIMEOUT).await
    })
}

#[test]
fn namespace_administrator_restores_services_before_their_groups() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        let allocator = lab.start_allocator().await?;
        let team = namespace_administrator(lab, "default").await?;
        let routed = GroupManifest::local("routed", "10.200.0.1-10.200.0.9", "10.200.0.0/24");
        lab.apply(&join_manifests(&[&dual_stack_group(), &routed.aggregation("/32").v1()]))
            .await?;

        // The order of creation is the reverse of the restore's.
        for (name, manifest) in [
            ("web", ServiceManifest::new("web").dual_stack().to_string()),
            ("vpn", ServiceManifest::new("vpn").group("routed").to_string()),
            ("game", ServiceManifest::new("game").group("routed").to_string()),
            ("dns-udp", shared_dns_services()),
            ("db", ServiceManifest::new("db").dual_stack().to_string()),
        ] {
            lab.apply(&manifest).await?;
            wait_for_first_ingress(lab, "default", name, WAIT_TIMEOUT).await?;
        }
        let addresses = KubectlQuery::field(lab, "default", "services", ADDRESS_LIST);
        let before = addresses.read().await?;

        let services = export_services(lab).await?;
        let groups = export(lab, "purelb", "servicegroups", |_| true).await?;
        lab.kubectl(["delete", "-f", &services, "-f", &groups]).await?;

        lab.kubectl(["apply", "--kubeconfig", &team, "-f", &services]).await?;
        ServiceClient::new(lab, "default", WAIT_TIMEOUT)
            .wait_for_condition("web", ("False", "UnknownPool", "default"))
            .await?;
        allocator.kill().await?;
        lab.start_allocator().await?;

        lab.kubectl(["apply", "-f", &groups]).await?;
        addresses.wait_for_value(&before, WAIT_TIMEOUT).await
    })
}

#[test]
fn cluster_administrator_restores_history_and_agent_settings() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        let allocator = lab.start_allocator().await?;
        let team = namespace_administrator(lab, "purelb").await?;
        lab.apply(&join_manifests(&[&local_group(), &ServiceManifest::new("web")]))
            .await?;
        let entries = KubectlQuery::field(lab, "purelb", "configmap/purelb-history-given-0", "{.data.entries}");
        entries.wait_for_text("web", WAIT_TIMEOUT).await?;

        let set_bgp = async |bgp: Value| {
            let patch = json!({"spec": {"bgp": bgp}}).to_string();
            merge_patch(lab, "lbna/default", &patch).await
        };
        set_bgp(json!({"as": 64515, "neighbors": [{"address": "gateway", "as": 64512}]})).await?;

        let is_history = |item: &Value| item["metadata"]["labels"]["app"] == "purelb";
        let history = export(lab, "purelb", "configmaps", is_history).await?;
        let agents = export(lab, "purelb", "lbnodeagents", |_| true).await?;
        let services = export_services(lab).await?;
        allocator.kill().await?;
        lab.kubectl(["delete", "-f", &history, "-f", &services]).await?;
        set_bgp(Value::Null).await?;

        wait_until(
            "the policy rejects the namespace's administrator",
            WAIT_TIMEOUT,
            async || {
                let result = lab
                    .kubectl(["create", "--dry-run=server", "--kubeconfig", &team, "-f", &history])
                    .await;
                let error = format!("{:#}", result.err().context("it is admitted")?);
                ensure!(error.contains("only the allocator writes"), "{error}");
                Ok(())
            },
        )
        .await?;

        create_then_patch(lab, &history).await?;
        create_then_patch(lab, &services).await?;
        let admin = lab.admin_kubeconfig().to_owned();
        for (user, patch) in [
            (&admin, r#"{"data": {"entries": "forged"}}"#),
            (&admin, r#"{"data": null}"#),
            (&admin, r#"{"binaryData": {"more": "AA=="}}"#),
            (&admin, r#"{"immutable": true}"#),
            (&team, r#"{"metadata": {"labels": {"a": "b"}}}"#),
        ] {
            let command = [
                "patch",
                "--kubeconfig",
                user,
                "-f",
                &history,
                "--type=merge",
                "-p",
                patch,
            ];
            let error = lab.kubectl(command).await.err().context(patch)?;
            ensure!(format!("{error:#}").contains("only the allocator writes"), "{error:#}");
        }

        lab.kubectl(["apply", "-f", &agents]).await?;
        entries.wait_for_text("web", WAIT_TIMEOUT).await?;
        let number = get_field(lab, "purelb", "lbnodeagent/default", "{.spec.bgp.as}").await?;
        ensure!(number == "64515", "{number}");
        Ok(())
    })
}

/// The client stands for a node of the first cluster, and has more addresses than a foreign host may block.
#[test]
fn second_cluster_on_the_link_gets_other_addresses() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        lab.start_product().await?;
        lab.apply(&local_group()).await?;

        let mut exports = Vec::new();
        for number in 0..8 {
            // The first two Services share an address.
            let former = format!("10.31.200.{}", 20 + number.max(1));
            let service = ServiceManifest::new(&format!("s{number}"))
                .ports(json!([{"port": 80 + number}]))
                .annotation(annotations::ALLOW_SHARED_IP, &former)
                .annotation(annotations::ALLOCATED_BY, annotations::BRAND)
                .annotation(
                    annotations::ANNOUNCING_IPV4,
                    &format!("{},eth0,{former}", lab.node("m")?.name),
                )
                .annotation(annotations::LAST_ADDRESSES, &former);
            lab.exec(
                "client",
                ["ip", "address", "replace", &format!("{former}/16"), "dev", "eth0"],
            )
            .await?;
            exports.push((service, former));
        }
        lab.apply(&collect_manifests(exports.iter().map(|(service, _)| service)))
            .await?;

        let services = ServiceClient::new(lab, "default", WAIT_TIMEOUT);
        for (number, (_, former)) in exports.iter().enumerate() {
            let name = format!("s{number}");
            services.wait_for_event(&name, former).await?;
            wait_for_announced_reason(lab, &name, "Announced").await?;
            let addresses = services.ingress_ips(&name).await?;
            ensure!(!addresses.contains(former), "{name} has {addresses:?}");
            lab.check_holders(former, Some("eth0"), &[]).await?;
        }
        ensure!(services.ingress_ips("s0").await? == services.ingress_ips("s1").await?);
        Ok(())
    })
}
