//! One `kubectl apply`. The numbers (T2 …) are those of `walkthrough.rs`.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, ROOT, wait_until};

use crate::fixtures::{KubectlQuery, VERY_LONG_TIMEOUT, wait_for_http};
use crate::install::cluster::{manifest_path, wait_for_web_vip, with_kubelets};
use crate::install::plugin::check_program_queries;
use crate::install::removal::check_nodes_clean_after;

const INSTALL_MANIFEST: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../install.yaml");

#[test]
fn single_apply_runs_on_real_kubelets() -> Result<()> {
    Lab::run(with_kubelets(), async |lab| {
        check_apply_is_idempotent(&lab).await.context("T2, T3")?;
        check_workloads_run(&lab).await.context("T4 – T6")?;
        check_capabilities_and_listeners(&lab).await?;

        lab.kubectl(["apply", "-f", &manifest_path("web.yaml")]).await?;
        let local = wait_for_web_vip(&lab, "local").await?;
        wait_for_http(&lab, "client", &local, VERY_LONG_TIMEOUT).await?;
        wait_for_http(&lab, "outside", &local, VERY_LONG_TIMEOUT).await?;

        check_kubectl_output(&lab).await?;
        check_traffic_probe(&lab).await.context("check --traffic")?;
        check_program_queries(&lab, &local).await.context("kubectl purelb")?;

        check_bird_daemon_set(&lab).await.context("T22")?;
        let frr = lab.start_frr(&["w11", "w12"]).await?;
        let routed = wait_for_web_vip(&lab, "routed").await?;
        wait_for_http(&lab, "outside", &routed, VERY_LONG_TIMEOUT)
            .await
            .context("by BGP")?;
        frr.stop().await?;

        let delete_manifest = lab.kubectl(["delete", "-f", INSTALL_MANIFEST, "--ignore-not-found", "--timeout=3m"]);
        check_nodes_clean_after(&lab, delete_manifest)
            .await
            .context("kubectl delete")?;
        lab.check_processes()
    })
}

/// Test Pods connect to the addresses, and are removed afterwards.
async fn check_traffic_probe(lab: &Lab) -> Result<()> {
    let expose = [
        "expose",
        "deployment",
        "web",
        "-n",
        "web",
        "--name",
        "deaf",
        "--type",
        "LoadBalancer",
    ];
    lab.kubectl(expose.into_iter().chain(["--port", "80", "--target-port", "1"]))
        .await?;
    let closed_vip = wait_for_web_vip(lab, "deaf").await?;

    let output = wait_until("what does not answer is found", VERY_LONG_TIMEOUT, async || {
        let output = lab.run_plugin(["check", "--traffic"]).await?;
        ensure!(
            output.stdout.matches("PLB436 Service web/deaf: ").count() == 2,
            "{output:?}"
        );
        Ok(output)
    })
    .await?;
    let refused = format!("cannot connect to {closed_vip}:80 (Connection refused");
    ensure!(
        output.stdout.contains(&refused) && output.status.code() == Some(1),
        "{output:?}"
    );
    ensure!(
        output.stdout.matches("PLB436").count() == 2,
        "others answer: {output:?}"
    );

    lab.kubectl(["delete", "service", "deaf", "-n", "web"]).await?;
    let output = lab.run_plugin(["check", "--traffic"]).await?;
    ensure!(
        output.stdout.contains("√ a Pod on node ") && output.stdout.contains("√ node "),
        "{output:?}"
    );

    let list_leftovers = "get jobs,pods -n purelb -l app.kubernetes.io/managed-by=kubectl-purelb -o name";
    let leftovers = KubectlQuery::new(lab, list_leftovers);
    leftovers.wait_for_value("", VERY_LONG_TIMEOUT).await
}

async fn check_apply_is_idempotent(lab: &Lab) -> Result<()> {
    let first = lab.install_with_kubectl().await?;
    for line in [
        "namespace/purelb",
        "customresourcedefinition.apiextensions.k8s.io/lbnodeagents.purelb.io",
        "customresourcedefinition.apiextensions.k8s.io/lbnodes.purelb.io",
        "customresourcedefinition.apiextensions.k8s.io/servicegroups.purelb.io",
        "serviceaccount/allocator",
        "serviceaccount/lbnodeagent",
        "clusterrole.rbac.authorization.k8s.io/purelb:allocator",
        "clusterrole.rbac.authorization.k8s.io/purelb:lbnodeagent",
        "deployment.apps/allocator",
        "daemonset.apps/lbnodeagent",
    ] {
        ensure!(first.contains(&format!("{line} created\n")), "no {line} in:\n{first}");
    }

    let second = lab.install_with_kubectl().await?;
    ensure!(!second.contains("created"), "the second apply is idempotent:\n{second}");
    wait_until("there is an LBNodeAgent", VERY_LONG_TIMEOUT, async || {
        lab.kubectl(["get", "lbnodeagent", "default", "-n", "purelb"]).await
    })
    .await
    .map(drop)
}

async fn check_workloads_run(lab: &Lab) -> Result<()> {
    for workload in ["deployment/allocator", "daemonset/lbnodeagent"] {
        lab.kubectl(["rollout", "status", "-n", "purelb", workload, "--timeout=120s"])
            .await?;
    }

    let pods = lab
        .kubectl(["get", "pods", "-n", "purelb", "-o", "wide", "--no-headers"])
        .await?;
    for line in pods.lines() {
        let fields: Vec<_> = line.split_whitespace().collect();
        let [name, ready, status, ..] = fields[..] else {
            anyhow::bail!("{line}");
        };
        ensure!((ready, status) == ("1/1", "Running"), "{line}");
        let is_agent = name.starts_with("lbnodeagent-");
        ensure!(is_agent || name.starts_with("allocator-"), "{line}");
        let node = lab.nodes().iter().find(|node| fields.contains(&node.name.as_str()));
        let on_node = fields.contains(&node.context("no node")?.ipv4.to_string().as_str());
        ensure!(
            on_node == is_agent,
            "agents have their node's address, allocators their own: {line}"
        );
    }
    ensure!(
        pods.matches("lbnodeagent-").count() == 3,
        "one agent on each node: {pods}"
    );

    let output = lab
        .kubectl(["get", "ds", "-n", "purelb", "lbnodeagent", "--no-headers"])
        .await?;
    let fields: Vec<_> = output.split_whitespace().take(7).collect();
    ensure!(
        fields == ["lbnodeagent", "3", "3", "3", "3", "3", "kubernetes.io/os=linux"],
        "{output}"
    );

    let crds = lab.kubectl(["get", "crd", "-o", "name"]).await?;
    for name in ["lbnodeagents.purelb.io", "lbnodes.purelb.io", "servicegroups.purelb.io"] {
        ensure!(crds.lines().any(|line| line.ends_with(name)), "{crds}");
    }
    Ok(())
}

/// The capabilities of the running programs, and where they listen, as `docs/security.md` lists them.
async fn check_capabilities_and_listeners(lab: &Lab) -> Result<()> {
    const NET_ADMIN: u64 = 1 << 12;
    const NET_RAW: u64 = 1 << 13;
    let documented = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/security.md"))?;
    for (program, capabilities) in [("allocator", 0), ("lbnodeagent", NET_ADMIN | NET_RAW)] {
        let script =
            "for pid in $(pgrep -x \"$0\"); do grep Cap.*: /proc/$pid/status; nsenter -t $pid -n ss -Hlntup; done";
        let output = lab.exec(ROOT, ["sh", "-c", script, program]).await?;

        let sets: BTreeSet<_> = output.lines().filter_map(|line| line.strip_prefix("CapBnd:")).collect();
        ensure!(sets.len() == 1, "{program}: {output}");
        for set in sets {
            let set = u64::from_str_radix(set.trim(), 16)?;
            ensure!(
                set == capabilities,
                "{program} has the capabilities {set:#x}, not {capabilities:#x}"
            );
        }

        let mut listeners: BTreeSet<_> = output
            .lines()
            .filter(|line| line.contains(&format!("\"{program}\"")))
            .filter_map(parse_listener)
            .collect();
        if program == "lbnodeagent" {
            // Each agent sends its probes for packet loss from a port of each family that the kernel chooses.
            let is_client = |(protocol, port): &(String, u16)| protocol == "UDP" && *port >= 32768;
            let client_count = listeners.extract_if(.., is_client).count();
            ensure!(client_count <= 2 * output.matches("CapBnd:").count(), "{output}");
        }

        let expected: BTreeSet<_> = documented
            .lines()
            .flat_map(|line| documented_listeners(line, program))
            .collect();
        ensure!(
            listeners == expected,
            "{program} listens on {listeners:?}, and docs/security.md says {expected:?}:\n{output}"
        );
    }
    Ok(())
}

/// Protocol and port of a line of `ss`.
fn parse_listener(line: &str) -> Option<(String, u16)> {
    let fields: Vec<_> = line.split_whitespace().collect();
    let port = fields.get(4)?.rsplit_once(':')?.1.parse().ok()?;
    Some((fields.first()?.to_uppercase(), port))
}

/// Listeners in a row of the table: program, port, protocols …
fn documented_listeners(line: &str, program: &str) -> Vec<(String, u16)> {
    let cells: Vec<_> = line.split('|').map(str::trim).collect();
    let [_, name, port, protocols, ..] = cells[..] else {
        return Vec::new();
    };
    match port.parse() {
        Ok(port) if name == format!("`{program}`") => protocols
            .split(", ")
            .map(|protocol| (protocol.to_owned(), port))
            .collect(),
        _ => Vec::new(),
    }
}

/// `kubectl get purelb` lists both kinds, fields are explained, and a Service shows its annotations and events.
async fn check_kubectl_output(lab: &Lab) -> Result<()> {
    let names = lab.kubectl(["get", "purelb", "-n", "purelb", "-o", "name"]).await?;
    for name in ["lbnodeagent.purelb.io/default", "servicegroup.purelb.io/default"] {
        ensure!(names.lines().any(|line| line == name), "kubectl get purelb: {names}");
    }

    for field in [
        "sg.spec.local.v4pool.pool",
        "sg.status.availableIPv4",
        "lbna.spec.local.garpConfig.count",
    ] {
        let explained = lab.kubectl(["explain", field]).await?;
        ensure!(!explained.contains("<empty>"), "kubectl explain {field}: {explained}");
    }

    let expected = [
        "purelb.io/allocated-from: default",
        "AddressAssigned",
        "AnnouncingLocal",
        "purelb-lbnodeagent",
    ];
    let description = KubectlQuery::new(lab, "describe service local -n web");
    description.wait_for_texts(&expected, VERY_LONG_TIMEOUT).await
}

/// A routing daemon on the workers; on the control plane too once it tolerates its taint.
async fn check_bird_daemon_set(lab: &Lab) -> Result<()> {
    lab.kubectl(["apply", "-f", &manifest_path("bird.yaml")]).await?;
    wait_for_bird_nodes(lab, 2).await?;
    let toleration = r#"{"spec":{"template":{"spec":{"tolerations":[
        {"key": "node-role.kubernetes.io/control-plane", "effect": "NoSchedule"}]}}}}"#;
    lab.kubectl(["patch", "ds", "bird", "-n", "purelb", "-p", toleration])
        .await?;
    wait_for_bird_nodes(lab, 3).await
}

async fn wait_for_bird_nodes(lab: &Lab, nodes: usize) -> Result<()> {
    let status = "{.status.desiredNumberScheduled} {.status.currentNumberScheduled} {.status.numberReady} \
                  {.status.updatedNumberScheduled}";
    let expected = [nodes.to_string().as_str(); 4].join(" ");
    let counts = KubectlQuery::field(lab, "purelb", "ds/bird", status);
    counts.wait_for_value(&expected, VERY_LONG_TIMEOUT).await
}
