//! Tests of the lab itself.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use e2e::{
    DeploymentManifest, Lab, LabOptions, ProbeMode, ServiceManifest, Signal, TrafficProbe, join_manifests, wait_until,
};
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::{Api, ResourceExt};
use serde_json::json;

use crate::fixtures::{SHORT_TIMEOUT, apply_with_retries, http_url, options_with_proxy, wait_for_next_hop_count};

fn backends_yaml() -> String {
    let ports = json!([{"name": "http", "port": 80}, {"name": "echo", "port": 80, "protocol": "UDP"}]);
    let service = ServiceManifest::cluster_ip("web").namespace("web");
    join_manifests(&[
        &"{apiVersion: v1, kind: Namespace, metadata: {name: web}}",
        &DeploymentManifest::web("web", 4).container("any"),
        &service.dual_stack().app("web").ports(ports),
    ])
}

/// Applies the backends and returns the addresses of their Service, IPv4 first.
async fn deploy_backends(lab: &Lab) -> Result<Vec<String>> {
    lab.apply(&backends_yaml()).await?;
    lab.wait_for_ready_pods("web", "app=web", 4).await?;
    let service = Api::<Service>::namespaced(lab.client(), "web").get("web").await?;
    service
        .spec
        .and_then(|spec| spec.cluster_ips)
        .context("a Service without addresses")
}

#[test]
fn lab_starts_quickly_with_all_nodes() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let timeline = lab.timeline();
        let (_, elapsed) = timeline.last().context("an empty timeline")?;
        println!("the lab came up in {:.1} s: {timeline:?}", elapsed.as_secs_f64());
        ensure!(*elapsed < Duration::from_mins(1));

        let nodes = lab.kubectl(["get", "nodes", "-o", "wide"]).await?;
        for node in lab.nodes() {
            ensure!(
                nodes.contains(&node.name) && nodes.contains(&node.ipv4.to_string()),
                "{nodes}"
            );
        }
        lab.check_processes()
    })
}

#[test]
fn fields_are_read_as_kubectl_reads_them() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        deploy_backends(&lab).await?;
        for (object, template) in [
            (
                "service/web",
                "{.spec.clusterIPs[*]}|{.spec.ports[0].port} {.spec.missing}",
            ),
            ("service/web", "{.spec.ports}{.spec.selector}"),
            ("service/web", r#"{.spec.ports[?(@.protocol=="UDP")].name}"#),
            ("service/web", "{.spec.ports[?(@.name=='http')]['port','protocol']}"),
            ("pods", "{.items[*].status.podIPs[*].ip}"),
            ("pods", "{range .items[*]}{.metadata.name},{end}"),
        ] {
            let output = format!("--output=jsonpath={template}");
            let expected = lab.kubectl(["get", object, "--namespace=web", &output]).await?;
            let actual = lab.read_field("web", object, template).await?;
            ensure!(actual == expected && !actual.is_empty(), "{actual} is not {expected}");
        }

        ensure!(lab.read_field("web", "service/missing", "{.spec}").await.is_err());
        Ok(())
    })
}

#[test]
fn api_server_with_many_objects_is_not_reused() -> Result<()> {
    let run_with_objects = |count: usize| {
        Lab::run(LabOptions::one_node(), async |lab| {
            let object = |number| format!("{{apiVersion: v1, kind: ConfigMap, metadata: {{name: c{number}}}}}");
            lab.apply(&e2e::collect_manifests((0..count).map(object))).await?;
            lab.read_field("default", "service/kubernetes", "{.metadata.uid}").await
        })
    };
    ensure!(
        run_with_objects(600)? != run_with_objects(1)?,
        "both labs had one server"
    );
    Ok(())
}

fn check_service_reaches_all_pods(proxy: e2e::ProxyMode) -> Result<()> {
    Lab::run(options_with_proxy(proxy), async |lab| {
        for address in deploy_backends(&lab).await? {
            let url = http_url(&address);
            wait_until(
                "all four Pods have answered, on all three nodes",
                SHORT_TIMEOUT,
                async || {
                    let (mut pods, mut nodes) = (BTreeSet::new(), BTreeSet::new());
                    for _ in 0..40 {
                        let response = lab.http_get("w12", &url).await?;
                        ensure!(response.status == 200 && response.client.is_some(), "{response:?}");
                        pods.insert(response.pod);
                        nodes.insert(response.node);
                    }
                    ensure!(pods.len() == 4 && nodes.len() == 3, "{pods:?} {nodes:?}");
                    Ok(())
                },
            )
            .await?;
            println!("{address}: {}", lab.curl("w11", &url).await?.trim());

            let interval = Duration::from_millis(10);
            for protocol in [ProbeMode::Http, ProbeMode::Udp] {
                let probe = TrafficProbe::start(&lab, "m", protocol, address.parse()?, 80, interval)?;
                wait_until("the probe has 50 answers", Duration::from_secs(10), async || {
                    ensure!(probe.report().answered >= 50);
                    Ok(())
                })
                .await?;
                let report = probe.stop().await?;
                println!("{address} {protocol:?}: {report}");
                ensure!(
                    report.lost == 0 && report.longest_outage < Duration::from_secs(1),
                    "{report:?}"
                );
            }
        }
        Ok(())
    })
}

#[test]
fn service_reaches_all_pods_with_nftables() -> Result<()> {
    check_service_reaches_all_pods(e2e::ProxyMode::Nftables)
}

#[test]
fn service_reaches_all_pods_with_iptables() -> Result<()> {
    check_service_reaches_all_pods(e2e::ProxyMode::Iptables)
}

async fn ready_pod_names(lab: &Lab) -> Result<BTreeSet<String>> {
    let template =
        "{{range .items}}{{range .endpoints}}{{if .conditions.ready}}{{.targetRef.name}} {{end}}{{end}}{{end}}";
    let output = format!("go-template={template}");
    let names = lab
        .kubectl(["get", "endpointslices", "-n", "web", "-o", &output])
        .await?;
    Ok(names.split_whitespace().map(str::to_owned).collect())
}

#[test]
fn unready_and_deleted_pods_are_removed() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        deploy_backends(&lab).await?;

        let all_pods = wait_until("the slices have all Pods", Duration::from_secs(10), async || {
            let names = ready_pod_names(&lab).await?;
            ensure!(names.len() == 4, "{names:?}");
            Ok(names)
        })
        .await?;

        let unready = all_pods.first().context("no Pod")?;
        lab.set_pod_ready("web", unready, false).await?;
        wait_until("the unready Pod has left", Duration::from_secs(10), async || {
            let names = ready_pod_names(&lab).await?;
            ensure!(names.len() == 3 && !names.contains(unready), "{names:?}");
            Ok(())
        })
        .await?;

        lab.kubectl(["delete", "deployment", "-n", "web", "web", "--wait=false"])
            .await?;
        wait_until(
            "no Pod and none of their namespaces is left",
            SHORT_TIMEOUT,
            async || {
                let pods = Api::<Pod>::namespaced(lab.client(), "web")
                    .list(&kube::api::ListParams::default())
                    .await?;
                ensure!(
                    pods.items.is_empty(),
                    "{:?}",
                    pods.items.iter().map(ResourceExt::name_any).collect::<Vec<_>>()
                );
                let namespaces = lab.exec(e2e::ROOT, ["ip", "netns"]).await?;
                ensure!(!namespaces.contains("pod"), "{namespaces}");
                Ok(())
            },
        )
        .await
    })
}

#[test]
fn pinned_pod_runs_on_its_node() -> Result<()> {
    Lab::run(options_with_proxy(e2e::ProxyMode::None), async |lab| {
        let name = &lab.node("w12")?.name;
        let containers = "containers: [{name: web, image: any, ports: [{containerPort: 8080}]}]";
        let pod = |pod: &str, pin: &str| {
            format!(
                "{{apiVersion: v1, kind: Pod, metadata: {{name: {pod}, labels: {{app: pinned}}}}, \
                 spec: {{{pin}, {containers}}}}}\n---\n"
            )
        };

        let pods = pod("by-name", &format!("nodeName: {name}"))
            + &pod(
                "by-selector",
                &format!("nodeSelector: {{kubernetes.io/hostname: {name}}}"),
            );

        // Pods need their namespace's ServiceAccount, which a controller makes.
        apply_with_retries(&lab, &pods, Duration::from_secs(10)).await?;

        for pod in lab.wait_for_ready_pods("default", "app=pinned", 2).await? {
            let status = pod.status.clone().unwrap_or_default();
            ensure!(
                pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref()) == Some(name),
                "{status:?}"
            );
            ensure!(status.pod_ips.as_ref().is_some_and(|ips| ips.len() == 2), "{status:?}");
            let response = lab
                .http_get("m", &format!("http://{}:8080/", status.pod_ip.unwrap_or_default()))
                .await?;
            ensure!(
                response.pod == format!("default/{}", pod.name_any()) && response.node == *name,
                "{response:?}"
            );
        }
        Ok(())
    })
}

#[test]
fn service_account_has_no_extra_rights() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.kubectl(["create", "serviceaccount", "nobody"]).await?;
        let kubeconfig = lab.service_account_kubeconfig("default", "nobody").await?;
        let user = lab.kubectl(["--kubeconfig", &kubeconfig, "auth", "whoami"]).await?;
        ensure!(user.contains("system:serviceaccount:default:nobody"), "{user}");

        let client = lab.service_account_client("default", "nobody").await?;
        let refused = Api::<Pod>::namespaced(client, "default")
            .list(&kube::api::ListParams::default())
            .await;
        ensure!(
            matches!(&refused, Err(kube::Error::Api(status)) if status.code == 403),
            "{refused:?}"
        );
        Ok(())
    })
}

#[test]
fn cut_cable_isolates_host_until_restored() -> Result<()> {
    Lab::run(options_with_proxy(e2e::ProxyMode::None), async |lab| {
        let w11 = lab.node("w11")?.ipv4.to_string();
        let ping = async || {
            lab.try_exec("client", ["ping", "-c1", "-W1", &w11])
                .await?
                .into_stdout()
        };
        ping().await?;

        lab.unplug("w11").await?;
        ensure!(ping().await.is_err());

        lab.plug_in("w11").await?;
        wait_until("w11 is back", Duration::from_secs(10), ping).await?;
        // From behind the router, by both families.
        lab.exec("outside", ["ping", "-c1", "-W2", "10.31.188.12"]).await?;
        lab.exec("outside", ["ping", "-c1", "-W2", "fd00:10:31::188:12"])
            .await?;
        Ok(())
    })
}

#[test]
fn bird_advertises_kube_lb0_routes() -> Result<()> {
    Lab::run(options_with_proxy(e2e::ProxyMode::None), async |lab| {
        let frr = lab.start_frr(&["w11", "w12"]).await?;
        let birds = (lab.start_bird("w11").await?, lab.start_bird("w12").await?);

        for node in ["w11", "w12"] {
            // Not every kernel has the dummy driver.
            lab.exec(
                node,
                [
                    "ip",
                    "link",
                    "add",
                    "kube-lb0",
                    "type",
                    "veth",
                    "peer",
                    "name",
                    "kube-lb0-peer",
                ],
            )
            .await?;
            lab.exec(node, ["ip", "link", "set", "dev", "kube-lb0-peer", "up"])
                .await?;
            lab.exec(node, ["ip", "link", "set", "dev", "kube-lb0", "up", "arp", "off"])
                .await?;
            lab.exec(node, ["ip", "addr", "add", "10.189.0.0/32", "dev", "kube-lb0"])
                .await?;
            lab.exec(node, ["ip", "addr", "add", "fd00:10:189::1/128", "dev", "kube-lb0"])
                .await?;
            lab.exec(node, ["ip", "addr", "add", "10.31.188.64/16", "dev", "eth0"])
                .await?;
        }

        let wait_for_hops = |prefix, count| wait_for_next_hop_count(&lab, prefix, count, SHORT_TIMEOUT);
        let nodes = [lab.node("w11")?, lab.node("w12")?];

        ensure!(wait_for_hops("10.189.0.0/32", 2).await? == nodes.map(|node| std::net::IpAddr::from(node.ipv4)));
        ensure!(wait_for_hops("fd00:10:189::1/128", 2).await?.len() == 2);
        ensure!(wait_for_hops("10.31.188.64/32", 0).await?.is_empty());
        lab.exec("outside", ["ping", "-c1", "-W2", "10.189.0.0"]).await?;
        println!("{}", frr.vtysh("show ip route bgp").await?);
        ensure!(frr.vtysh("show ip bgp summary").await?.contains("10.31.188.11"));
        println!("{}", birds.0.birdc("show protocols").await?);

        birds.0.stop().await?;
        ensure!(wait_for_hops("10.189.0.0/32", 1).await? == [nodes[1].ipv4]);
        birds.1.stop().await?;
        frr.stop().await
    })
}

#[test]
fn two_labs_run_in_parallel() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.kubectl(["create", "namespace", "only-here"]).await?;
        let other = tokio::task::spawn_blocking(|| {
            let options = LabOptions {
                name: Some("two_labs_second".to_owned()),
                ..LabOptions::default()
            };
            Lab::run(options, async |other| other.kubectl(["get", "namespaces"]).await)
        });

        let other_namespaces = other.await??;
        ensure!(
            other_namespaces.contains("kube-system") && !other_namespaces.contains("only-here"),
            "{other_namespaces}"
        );
        ensure!(lab.kubectl(["get", "namespaces"]).await?.contains("only-here"));
        Ok(())
    })
}

#[test]
fn shell_command_enters_namespace() -> Result<()> {
    Lab::run(
        LabOptions {
            nodes: 2,
            proxy: e2e::ProxyMode::None,
            ..LabOptions::default()
        },
        async |lab| {
            let shell = format!(
                "{} -c 'ip -o addr show eth0; kubectl get nodes'",
                lab.shell_command("w11")
            );
            let output = Command::new("sh").args(["-c", &shell]).output()?;
            let stdout = String::from_utf8_lossy(&output.stdout);
            ensure!(
                stdout.contains("10.31.188.11/16") && stdout.contains("Ready"),
                "{output:?}"
            );
            Ok(())
        },
    )
}

#[test]
fn process_can_be_stopped_and_killed() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let script = "trap 'echo bye; exit 3' TERM; echo $WORD; while :; do sleep 0.05; done";
        let process = lab.start_process("m", "script", ["sh", "-c", script], &[("WORD", "hello")])?;
        process.wait_for_log("hello", Duration::from_secs(5)).await?;

        ensure!(process.is_running());
        ensure!(process.stop().await?.code() == Some(3));
        ensure!(!process.is_running() && process.log().contains("bye") && process.ensure_running().is_err());

        let process = lab.start_process("m", "sleep", ["sleep", "1000"], &[])?;
        process.signal(Signal::SIGSTOP);
        process.signal(Signal::SIGCONT);
        process.kill().await?;
        ensure!(!process.is_running());
        Ok(())
    })
}

/// The child process of the next test. An environment variable selects how its lab ends.
#[test]
#[ignore = "the next test runs it"]
fn child_lab_panics_or_hangs() -> Result<()> {
    let Some(end) = std::env::var_os("E2E_END") else {
        return Ok(());
    };
    Lab::run(
        LabOptions {
            name: Some("ends".to_owned()),
            ..LabOptions::default()
        },
        async |lab| {
            lab.start_process("client", "forks", ["sh", "-c", "setsid sleep 1000 & sleep 1001"], &[])?;
            let pid = lab
                .shell_command("root")
                .split_whitespace()
                .nth(2)
                .map(str::to_owned)
                .context("no pid")?;
            eprintln!("anchor {pid}");
            assert!(end != "panic", "told to");
            std::future::pending().await
        },
    )
}

#[test]
fn aborted_test_leaves_nothing_behind() -> Result<()> {
    for end in ["panic", "SIGKILL", "SIGINT"] {
        // A shell's background job, and all that it starts, ignores the signal.
        let mut child = Command::new("env")
            .arg("--default-signal=INT")
            .arg(std::env::current_exe()?)
            .args([
                "--exact",
                "harness::child_lab_panics_or_hangs",
                "--nocapture",
                "--ignored",
            ])
            .env("E2E_END", end)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;

        let stderr = BufReader::new(child.stderr.take().context("no standard error")?);
        let anchor = stderr
            .lines()
            .map_while(Result::ok)
            .find_map(|line| line.strip_prefix("anchor ").map(str::to_owned))
            .context("the lab did not come up")?;

        // While a namespace is open, the kernel doesn't reuse its number for another lab.
        let files = ["net", "mnt", "pid"].map(|kind| File::open(format!("/proc/{anchor}/ns/{kind}")));
        let mut namespaces = BTreeSet::new();
        for file in files.iter().flatten() {
            let link = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd()))?;
            namespaces.insert(link.display().to_string());
        }
        // After a panic they may be gone already.
        ensure!(end == "panic" || namespaces.len() == 3);

        let pid = child.id().to_string();
        match end {
            "panic" => {}
            signal => ensure!(
                Command::new("kill")
                    .args([&format!("-{signal}"), &pid])
                    .status()?
                    .success()
            ),
        }
        ensure!(!child.wait()?.success());

        let deadline = std::time::Instant::now() + Duration::from_secs(10);
        while let Some(leftover) = find_leftover(&anchor, &namespaces)? {
            if std::time::Instant::now() > deadline {
                bail!("after {end}: {leftover}");
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        ensure!(!Path::new("/run/lab").exists());
    }
    Ok(())
}

/// Finds a process that is still in one of the namespaces. A namespace ends with its last process.
fn find_leftover(anchor: &str, namespaces: &BTreeSet<String>) -> Result<Option<String>> {
    if Path::new("/proc").join(anchor).join("ns/net").exists() {
        return Ok(Some(format!("the anchor {anchor} still runs")));
    }

    for entry in std::fs::read_dir("/proc")? {
        let process = entry?.path();
        for kind in ["net", "mnt", "pid"] {
            let Ok(namespace) = std::fs::read_link(process.join("ns").join(kind)) else {
                continue;
            };
            if namespaces.contains(&namespace.display().to_string()) {
                return Ok(Some(format!("{} is in {}", process.display(), namespace.display())));
            }
        }
    }
    Ok(None)
}

/// The child process of the next test. Its lab prints its log directory, and runs until standard input ends.
#[test]
#[ignore = "the next test runs it"]
fn child_lab_prints_log_directory() -> Result<()> {
    if std::env::var_os("E2E_SAY_LOGS").is_none() {
        return Ok(());
    }
    let options = LabOptions {
        name: Some("logs".to_owned()),
        ..LabOptions::one_node()
    };
    Lab::run(options, async |lab| {
        let log = lab.log_dir().join("own.log");
        std::fs::write(&log, "")?;
        eprintln!("logs {}", lab.log_dir().display());
        std::io::stdin().read_line(&mut String::new())?;
        ensure!(log.exists(), "the logs are gone");
        Ok(())
    })
}

#[test]
fn parallel_processes_use_separate_logs() -> Result<()> {
    let mut labs = Vec::new();
    for _ in 0..2 {
        let child = Command::new(std::env::current_exe()?)
            .args([
                "--exact",
                "harness::child_lab_prints_log_directory",
                "--nocapture",
                "--ignored",
            ])
            .env("E2E_SAY_LOGS", "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()?;
        labs.push(child);
    }

    let mut directories = BTreeSet::new();
    for lab in &mut labs {
        let stderr = BufReader::new(lab.stderr.take().context("no standard error")?);
        let line = stderr
            .lines()
            .map_while(Result::ok)
            .find(|line| line.starts_with("logs "));
        directories.insert(line.context("the lab did not come up")?);
    }
    ensure!(directories.len() == 2, "{directories:?}");

    for mut lab in labs {
        drop(lab.stdin.take());
        ensure!(lab.wait()?.success());
    }
    Ok(())
}

/// The child process of the next test. Its lab requests tools that the cache lacks.
#[test]
#[ignore = "the next test runs it"]
fn child_lab_requests_uncached_tools() -> Result<()> {
    if std::env::var_os("E2E_NOT_THERE").is_none() {
        return Ok(());
    }
    let options = LabOptions {
        name: Some("not-there".to_owned()),
        ..LabOptions::one_node()
    };
    Lab::run(options, async |lab| {
        let attempts = [
            (
                "Helm",
                e2e::routing_daemon_pods::render_chart_templates(&["bird.yaml"], &[]).map(drop),
            ),
            ("the images", e2e::routing_images().map(drop)),
            (
                "the kernel",
                lab.start_guest(e2e::guest_vm::GuestUplink::Nic).await.map(drop),
            ),
        ];

        for (tool, outcome) in attempts {
            let error = outcome.err().with_context(|| format!("{tool}: made in the lab"))?;
            let error = format!("{error:#}");
            ensure!(error.contains(tool) && error.contains(": make "), "{tool}: {error}");
        }
        Ok(())
    })
}

fn run_with_cache(cache: &Path, test: &str, variable: &str) -> std::io::Result<std::process::Output> {
    Command::new(std::env::current_exe()?)
        .args(["--exact", test, "--nocapture", "--ignored"])
        .env(variable, "1")
        .env("PURELB_CACHE", cache)
        .env_remove("KUBEBUILDER_ASSETS")
        .env_remove("HELM")
        .output()
}

#[test]
fn lab_never_fetches_or_builds_missing_tools() -> Result<()> {
    let cache = Path::new(env!("CARGO_TARGET_TMPDIR")).join("empty-cache");
    let _ = std::fs::remove_dir_all(&cache);
    std::fs::create_dir_all(&cache)?;

    let count_cache_entries = || Ok::<_, std::io::Error>(std::fs::read_dir(&cache)?.count());

    let output = run_with_cache(&cache, "harness::child_lab_requests_uncached_tools", "E2E_NOT_THERE")?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    ensure!(
        !output.status.success() && text.contains("of Kubernetes v") && text.contains("make fetch"),
        "{text}"
    );
    ensure!(count_cache_entries()? == 0, "something was put into the cache");

    let kubernetes = e2e::kubernetes_dir()?;
    let name = kubernetes.file_name().context("a directory without a name")?;
    std::os::unix::fs::symlink(&kubernetes, cache.join(name))?;
    let output = run_with_cache(&cache, "harness::child_lab_requests_uncached_tools", "E2E_NOT_THERE")?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{text}");
    ensure!(count_cache_entries()? == 1, "something was put into the cache");
    Ok(())
}
