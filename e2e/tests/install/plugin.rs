//! `kubectl purelb` asks the programs themselves, through the API server: on real Pods.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, ROOT, wait_until};
use serde_json::Value;

/// Output of a verb.
async fn says(lab: &Lab, arguments: &[&str]) -> Result<String> {
    lab.purelb(arguments.iter().copied()).await?.success()
}

/// Checks that verbs show the programs' state. `vip` is an address of the Service `local`.
pub(crate) async fn asks_the_programs(lab: &Lab, vip: &str) -> Result<()> {
    known_to_the_programs_alone(lab, vip).await?;
    report(lab).await?;
    the_sample_roles_suffice(lab, vip).await.context("role.yaml")
}

/// The roles of `role.yaml` suffice for all queries. Without the second role, only the programs' state is missing.
async fn the_sample_roles_suffice(lab: &Lab, vip: &str) -> Result<()> {
    const READER: &str = "/run/lab/reader.kubeconfig";
    let act_as = format!(r#"sed 's/"user":{{/"user":{{"as":"reader",/' "$0" >{READER}"#);
    lab.exec(ROOT, ["sh", "-c", &act_as, lab.admin_kubeconfig()]).await?;
    let roles = concat!(env!("CARGO_MANIFEST_DIR"), "/../kubectl-purelb/role.yaml");
    lab.kubectl(["apply", "-f", roles]).await?;
    // Whatever is wrong: what could not be asked for it.
    let not_asked = async |verb: &str| -> Result<String> {
        let reading = ["--kubeconfig", READER, "-o", "json"];
        let said = lab.purelb(verb.split(' ').chain(reading)).await?;
        let shown: Value = serde_json::from_str(&said.stdout).with_context(|| format!("{verb}: {said:?}"))?;
        // An address may have several Services, each explained by itself.
        let items = shown.get("items").and_then(Value::as_array).into_iter().flatten();
        let lacks = items
            .chain([&shown])
            .filter_map(|item| item.get("notAsked")?.as_array());
        Ok(lacks.flatten().map(Value::to_string).collect())
    };

    let bind = "create clusterrolebinding purelb:plugin --clusterrole purelb:plugin --user reader";
    lab.kubectl(bind.split(' ')).await?;
    let explain = format!("explain {vip}");
    let lacks = not_asked(&explain).await?;
    let asked = "you may not get pods/proxy in namespace purelb";
    ensure!(lacks.contains(asked), "{lacks}");

    let bind = "create rolebinding purelb:plugin --clusterrole purelb:plugin-programs --user reader --namespace purelb";
    lab.kubectl(bind.split(' ')).await?;
    let verbs = "status,check,vips,pools,nodes,ip,events,history,bgp sessions";
    for verb in verbs.split(',').chain([explain.as_str()]) {
        // An agent that gets little processor time beside other labs may not answer in time.
        wait_until("all may be asked", Duration::from_mins(1), async || {
            let lacks = not_asked(verb).await?;
            ensure!(lacks.is_empty(), "{verb}: {lacks}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn known_to_the_programs_alone(lab: &Lab, vip: &str) -> Result<()> {
    let explained = says(lab, &["explain", vip]).await?;
    ensure!(
        explained.contains(", which has watched ") && explained.contains(": its agent answers"),
        "{explained}"
    );
    let nodes: Value = serde_json::from_str(&says(lab, &["nodes", "-o", "json"]).await?)?;
    let rows = nodes.get("nodes").and_then(Value::as_array).context("no nodes")?;
    for row in rows {
        ensure!(row.get("watches").is_some() && row.get("started").is_some(), "{row}");
    }
    let vips: Value = serde_json::from_str(&says(lab, &["vips", "-o", "json"]).await?)?;
    let rows = vips.get("vips").and_then(Value::as_array).context("no vips")?;
    let row = rows
        .iter()
        .find(|row| row.get("address").and_then(Value::as_str) == Some(vip));
    ensure!(row.is_some_and(|row| row.get("watchedSince").is_some()), "{vips}");
    for shown in [&explained, &nodes.to_string(), &vips.to_string()] {
        ensure!(!shown.contains("not asked") && !shown.contains("notAsked"), "{shown}");
    }
    // Both programs name it, the allocator first.
    let logged = says(lab, &["logs", vip]).await?;
    let given = logged.find("allocator-").context("the allocator does not name it")?;
    let owner = row.and_then(|row| row.get("owner")?.as_str()).context("no owner")?;
    let announced = logged.find(owner).context("its owner does not name it")?;
    ensure!(
        given < announced && logged.lines().all(|line| line.contains(vip)),
        "{logged}"
    );
    Ok(())
}

/// An archive with everything but Secrets.
async fn report(lab: &Lab) -> Result<()> {
    let path = "/run/lab/report.tar.gz";
    says(lab, &["report", path]).await?;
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
    let all = lab.exec(ROOT, ["tar", "-xzOf", path]).await?;
    ensure!(all.contains("leads: true") && !all.contains("not read: "), "{files}");
    let key = [
        "get",
        "secret",
        "-n",
        "purelb",
        "purelb-memberlist",
        "-o",
        "jsonpath={.data.secretkey}",
    ];
    let key = lab.kubectl(key).await?;
    let plain = lab
        .exec(ROOT, ["sh", "-c", "printf %s \"$0\" | base64 -d", &key])
        .await?;
    ensure!(
        plain.len() >= 16 && !all.contains(&key) && !all.contains(&plain),
        "the gossip key is in it"
    );
    Ok(())
}
