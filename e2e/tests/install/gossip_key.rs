//! The Helm commands of the manual that take objects over from another manager, with Helm 3 and Helm 4: the take-over
//! of an installation from a manifest, and the change of the gossip key. `membership` shows that agents lose nothing in
//! these steps.

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::{CHART_DIR, NAMESPACE};
use e2e::{Lab, LabOptions};

const INSTALL_PAGE: &str = include_str!("../../../docs/install.md");
const OLD_KEY: &str = "old-key-16-bytes";
const NEW_KEY: &str = "new-key-16-bytes";
/// The flag that the manual adds for Helm 4.
const HELM4_FLAG: &str = "--force-conflicts";

/// The tests change a definition, which a shared API server would pass on to the next lab.
fn lab_options() -> LabOptions {
    LabOptions {
        dedicated_api_server: true,
        ..LabOptions::one_node()
    }
}

#[test]
fn helm_3_adopts_manifest_and_rotates_key() -> Result<()> {
    Lab::run(lab_options(), async |lab| {
        adopt_and_rotate_key(&lab, async |command| lab.helm3(command.split_whitespace()).await).await
    })
}

#[test]
fn helm_4_adopts_manifest_and_rotates_key() -> Result<()> {
    ensure!(INSTALL_PAGE.contains(&format!("With Helm 4, add `{HELM4_FLAG}`")));
    Lab::run(lab_options(), async |lab| {
        let helm = async |command: &str| lab.helm(command.split_whitespace().chain([HELM4_FLAG])).await;
        adopt_and_rotate_key(&lab, helm).await
    })
}

async fn adopt_and_rotate_key(lab: &Lab, helm: impl AsyncFn(&str) -> Result<String>) -> Result<()> {
    let get = async |object: &str, output: &str| lab.kubectl(["get", object, "-n", NAMESPACE, "-o", output]).await;
    let pod_template = async || get("daemonset/lbnodeagent", "jsonpath={.spec.template}").await;

    // A definition and a Role differ from the chart's, as those of another version do.
    lab.install().await?;
    let column = r#"[{"op": "replace", "path": "/spec/versions/1/additionalPrinterColumns/0/name", "value": "Old"}]"#;
    lab.kubectl(["patch", "crd", "servicegroups.purelb.io", "--type=json", "-p", column])
        .await?;
    let rules = r#"{"rules": [{"apiGroups": [""], "resources": ["endpoints"], "verbs": ["get"]}]}"#;
    lab.kubectl(["patch", "role", "purelb:lbnodeagent", "-n", NAMESPACE, "-p", rules])
        .await?;

    let delete = format!("delete deployment/allocator daemonset/lbnodeagent -n {NAMESPACE}");
    lab.kubectl(delete.split(' ')).await?;
    // Hooks need a kubelet.
    helm(&format!(
        "install purelb {CHART_DIR} -n {NAMESPACE} --take-ownership --no-hooks"
    ))
    .await?;
    let rules = get("role/purelb:lbnodeagent", "jsonpath={.rules}").await?;
    ensure!(rules.contains("lbnodes"), "the Role is not replaced: {rules}");

    // Like the allocator's Secret, this one does not belong to Helm.
    let create = format!("create secret generic purelb-memberlist -n {NAMESPACE} --from-literal secretkey={OLD_KEY}");
    lab.kubectl(create.split(' ')).await?;

    let page = INSTALL_PAGE.replace("\\\n", "").replace("charts/purelb", CHART_DIR);
    let commands: Vec<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("    helm "))
        .filter(|line| line.contains("memberlistSecretKey"))
        .collect();
    let commands: [&str; 3] = commands.try_into().ok().context("the page lacks three steps")?;
    let steps = [
        format!("secondarykey={NEW_KEY};secretkey={OLD_KEY};"),
        format!("secondarykey={OLD_KEY};secretkey={NEW_KEY};"),
        format!("secretkey={NEW_KEY};"),
    ];
    for (command, expected) in commands.iter().zip(steps) {
        let before = pod_template().await?;
        helm(&format!("{command} --no-hooks")).await?;
        let template = "go-template={{range $name, $key := .data}}{{$name}}={{base64decode $key}};{{end}}";
        let keys = get("secret/purelb-memberlist", template).await?;
        ensure!(keys == expected, "{command}: the Secret has {keys}");
        ensure!(pod_template().await? != before, "{command} replaces no agent");
    }
    Ok(())
}
