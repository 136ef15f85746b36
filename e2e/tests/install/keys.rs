//! The Helm commands of `docs/install.md` that change the gossip key. `membership` shows that agents lose nothing in these steps.

use anyhow::{Context, Result, ensure};
use e2e::product::{CHART, NAMESPACE};
use e2e::{Lab, Options};

const PAGE: &str = include_str!("../../../docs/install.md");
const OLD: &str = "old-key-16-bytes";
const NEW: &str = "new-key-16-bytes";

#[test]
fn the_documented_commands_change_the_gossip_key_in_three_rollouts() -> Result<()> {
    let page = PAGE.replace("\\\n", "").replace("charts/purelb", CHART);
    let commands = page.lines().filter_map(|line| line.strip_prefix("    helm "));
    let commands: Vec<&str> = commands.filter(|line| line.contains("memberlistSecretKey")).collect();
    let commands: [&str; 3] = commands.try_into().ok().context("the page lacks three steps")?;
    Lab::run(Options::one_node(), async |lab| {
        // Hooks need a kubelet.
        lab.helm([
            "install",
            "purelb",
            CHART,
            "-n",
            NAMESPACE,
            "--create-namespace",
            "--no-hooks",
        ])
        .await?;
        // Like the allocator's Secret, this one does not belong to Helm.
        let create = format!("create secret generic purelb-memberlist -n {NAMESPACE} --from-literal secretkey={OLD}");
        lab.kubectl(create.split(' ')).await?;
        let get = async |object: &str, output: &str| lab.kubectl(["get", object, "-n", NAMESPACE, "-o", output]).await;
        let steps = [
            format!("secondarykey={NEW};secretkey={OLD};"),
            format!("secondarykey={OLD};secretkey={NEW};"),
            format!("secretkey={NEW};"),
        ];
        let pods = async || get("daemonset/lbnodeagent", "jsonpath={.spec.template}").await;
        for (command, expected) in commands.iter().zip(steps) {
            let before = pods().await?;
            lab.helm(command.split_whitespace().chain(["--no-hooks"])).await?;
            let all = "go-template={{range $name, $key := .data}}{{$name}}={{base64decode $key}};{{end}}";
            let keys = get("secret/purelb-memberlist", all).await?;
            ensure!(keys == expected, "{command}: the Secret has {keys}");
            ensure!(pods().await? != before, "{command} replaces no agent");
        }
        Ok(())
    })
}
