//! `kubectl purelb` queries the programs in real Pods, through the API server.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, ROOT, wait_until};
use serde_json::Value;

use crate::fixtures::get_field;

const READER_KUBECONFIG: &str = "/run/lab/reader.kubeconfig";

async fn plugin_stdout(lab: &Lab, arguments: &[&str]) -> Result<String> {
    lab.run_plugin(arguments.iter().copied()).await?.into_stdout()
}

/// Checks that verbs show the programs' state. `vip` is an address of the Service `local`.
pub(crate) async fn check_program_queries(lab: &Lab, vip: &str) -> Result<()> {
    check_program_state_shown(lab, vip).await?;
    check_report_archive(lab).await?;
    check_sample_roles(lab, vip).await.context("role.yaml")
}

/// Returns the reads that failed, whatever the exit status.
async fn failed_reads(lab: &Lab, verb: &str) -> Result<String> {
    let reading = ["--kubeconfig", READER_KUBECONFIG, "-o", "json"];
    let output = lab.run_plugin(verb.split(' ').chain(reading)).await?;
    let json: Value = serde_json::from_str(&output.stdout).with_context(|| format!("{verb}: {output:?}"))?;
    // An address may have several Services, each explained by itself.
    let failures = json
        .get("items")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .chain([&json])
        .filter_map(|item| item.get("notAsked")?.as_array());
    Ok(failures.flatten().map(Value::to_string).collect())
}

/// The roles of `role.yaml` suffice for all queries. Without the second role, only the programs' state is missing.
async fn check_sample_roles(lab: &Lab, vip: &str) -> Result<()> {
    let act_as = format!(r#"sed 's/"user":{{/"user":{{"as":"reader",/' "$0" >{READER_KUBECONFIG}"#);
    lab.exec(ROOT, ["sh", "-c", &act_as, lab.admin_kubeconfig()]).await?;
    let roles = concat!(env!("CARGO_MANIFEST_DIR"), "/../kubectl-purelb/role.yaml");
    lab.kubectl(["apply", "-f", roles]).await?;

    let bind = "create clusterrolebinding purelb:plugin --clusterrole purelb:plugin --user reader";
    lab.kubectl(bind.split(' ')).await?;
    let explain = format!("explain {vip}");
    let failures = failed_reads(lab, &explain).await?;
    let expected = "you may not get pods/proxy in namespace purelb";
    ensure!(failures.contains(expected), "{failures}");

    let bind = "create rolebinding purelb:plugin --clusterrole purelb:plugin-programs --user reader --namespace purelb";
    lab.kubectl(bind.split(' ')).await?;
    let verbs = "status,check,vips,pools,nodes,ip,events,history,bgp sessions";
    for verb in verbs.split(',').chain([explain.as_str()]) {
        // An agent that gets little processor time beside other labs may not respond in time.
        wait_until("all may be asked", Duration::from_mins(1), async || {
            let failures = failed_reads(lab, verb).await?;
            ensure!(failures.is_empty(), "{verb}: {failures}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn check_program_state_shown(lab: &Lab, vip: &str) -> Result<()> {
    let explained = plugin_stdout(lab, &["explain", vip, "-owide"]).await?;
    ensure!(
        explained.contains("has monitored the owner") && explained.contains(": its agent answers"),
        "{explained}"
    );

    let nodes: Value = serde_json::from_str(&plugin_stdout(lab, &["nodes", "-o", "json"]).await?)?;
    let rows = nodes.get("nodes").and_then(Value::as_array).context("no nodes")?;
    for row in rows {
        ensure!(row.get("watches").is_some() && row.get("started").is_some(), "{row}");
    }

    let vips: Value = serde_json::from_str(&plugin_stdout(lab, &["vips", "-o", "json"]).await?)?;
    let rows = vips.get("vips").and_then(Value::as_array).context("no vips")?;
    let row = rows
        .iter()
        .find(|row| row.get("address").and_then(Value::as_str) == Some(vip));
    ensure!(row.is_some_and(|row| row.get("watchedSince").is_some()), "{vips}");

    for output in [&explained, &nodes.to_string(), &vips.to_string()] {
        ensure!(
            !output.contains("not checked") && !output.contains("notAsked"),
            "{output}"
        );
    }

    let owner = row.and_then(|row| row.get("owner")?.as_str()).context("no owner")?;
    check_merged_logs(lab, vip, owner).await
}

/// Both programs name the VIP, in the order of the kubelets' timestamps. The agent may be first: its watch can deliver
/// the address before the allocator has the response to its write.
async fn check_merged_logs(lab: &Lab, vip: &str, owner: &str) -> Result<()> {
    let logged = plugin_stdout(lab, &["logs", vip]).await?;
    ensure!(logged.contains("allocator-") && logged.contains(owner), "{logged}");
    ensure!(logged.lines().all(|line| line.contains(vip)), "{logged}");

    let read_all = "logs -n purelb -l !job-name --timestamps --tail=-1";
    let all = lab.kubectl(read_all.split(' ')).await?;
    let time_of = |line: &str| {
        let mut entries = all.lines().filter_map(|entry| entry.split_once(' '));
        Some(entries.find(|(_, text)| text.contains(vip) && line.ends_with(text))?.0)
    };
    let times: Option<Vec<&str>> = logged.lines().map(time_of).collect();
    ensure!(times.is_some_and(|times| times.is_sorted()), "{logged}\n{all}");
    Ok(())
}

/// The archive has everything but Secrets.
async fn check_report_archive(lab: &Lab) -> Result<()> {
    let path = "/run/lab/report.tar.gz";
    plugin_stdout(lab, &["report", path]).await?;
    let files = lab.exec(ROOT, ["tar", "-tzf", path]).await?;
    for part in [
        "/check.txt",
        "/objects/servicegroups.yaml",
        "/state/agent-",
        "/state/allocator-",
        "/logs/lbnodeagent-",
    ] {
        ensure!(files.contains(part), "{part} is missing:\n{files}");
    }

    let contents = lab.exec(ROOT, ["tar", "-xzOf", path]).await?;
    ensure!(
        contents.contains("leads: true") && !contents.contains("not read: "),
        "{files}"
    );

    let key = get_field(lab, "purelb", "secret/purelb-memberlist", "{.data.secretkey}").await?;
    let plain = lab
        .exec(ROOT, ["sh", "-c", "printf %s \"$0\" | base64 -d", &key])
        .await?;
    ensure!(
        plain.len() >= 16 && !contents.contains(&key) && !contents.contains(&plain),
        "the gossip key is in it"
    );
    Ok(())
}
