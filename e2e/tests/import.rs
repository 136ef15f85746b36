//! `kubectl purelb import` on a MetalLB cluster: its output is applied, and every Service keeps its address.
#![allow(clippy::indexing_slicing, reason = "a test may panic")]

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use e2e::product_launcher::CHART_DIR;
use e2e::{DeploymentManifest, Lab, LabOptions, join_manifests, wait_until};
use k8s_openapi::api::core::v1::Service;
use kube::Api;
use serde_json::{Value, json};

use crate::fixtures::{KubectlQuery, LONG_TIMEOUT, apply_with_retries, get_field, get_ok, web_service_json};

/// MetalLB's kinds as far as their objects need them.
const METALLB_KINDS: [(&str, &str, &str); 4] = [
    ("IPAddressPool", "ipaddresspools", "v1beta1"),
    ("L2Advertisement", "l2advertisements", "v1beta1"),
    ("BGPAdvertisement", "bgpadvertisements", "v1beta1"),
    ("BGPPeer", "bgppeers", "v1beta2"),
];

const METALLB_OBJECTS: &str = "
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: first, namespace: metallb-system}
spec: {addresses: [10.31.188.64-10.31.188.90], avoidBuggyIPs: true}
---
apiVersion: metallb.io/v1beta1
kind: IPAddressPool
metadata: {name: outside, namespace: metallb-system}
spec: {addresses: [10.189.0.0/28], autoAssign: false}
---
apiVersion: metallb.io/v1beta1
kind: L2Advertisement
metadata: {name: l2, namespace: metallb-system}
spec: {ipAddressPools: [first], interfaces: [eth0]}
---
apiVersion: metallb.io/v1beta1
kind: BGPAdvertisement
metadata: {name: bgp, namespace: metallb-system}
spec: {ipAddressPools: [outside], communities: ['64512:1']}
---
apiVersion: metallb.io/v1beta2
kind: BGPPeer
metadata: {name: router, namespace: metallb-system}
spec: {myASN: 64512, peerASN: 64513, peerAddress: 10.31.254.251}
";

const SERVICES: &str = "
apiVersion: v1
kind: Service
metadata: {name: any, namespace: web, annotations: {metallb.io/ip-allocated-from-pool: first}}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: asks, namespace: web,
    annotations: {metallb.io/address-pool: first, metallb.universe.tf/allow-shared-ip: it is one}}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 81, targetPort: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: shares, namespace: web, annotations: {metallb.universe.tf/allow-shared-ip: it is one}}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 82, targetPort: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: insists, namespace: web, annotations: {metallb.io/loadBalancerIPs: 10.31.188.70}}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: near, namespace: web}
spec: {type: LoadBalancer, externalTrafficPolicy: Local, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: routed, namespace: web, annotations: {metallb.io/address-pool: outside}}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: fixed, namespace: web}
spec: {type: LoadBalancer, loadBalancerClass: metallb.io/metallb, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: later, namespace: web}
spec: {type: LoadBalancer, selector: {app: web}, ports: [{port: 80}]}
---
apiVersion: v1
kind: Service
metadata:
  name: halfway
  namespace: web
  annotations:
    purelb.io/addresses: 10.31.188.74
    purelb.io/moving: '{\"externalTrafficPolicy\":\"Cluster\",\
      \"ports\":[{\"port\":80,\"protocol\":\"TCP\",\"nodePort\":31874}]}'
spec: {selector: {app: web}, ports: [{port: 80}]}
";

/// Each Service with its address and the port it responds at.
const IMPORTED_SERVICES: [(&str, &str, u16); 6] = [
    ("any", "10.31.188.66", 80),
    ("asks", "10.31.188.65", 81),
    ("shares", "10.31.188.65", 82),
    ("insists", "10.31.188.70", 80),
    ("near", "10.31.188.71", 80),
    ("routed", "10.189.0.7", 80),
];

/// Services that stay with the other load balancer until they are moved one by one.
const DEFERRED_SERVICES: [(&str, &str); 2] = [("fixed", "10.31.188.72"), ("later", "10.31.188.73")];

fn crd_manifest((kind, plural, version): (&str, &str, &str)) -> String {
    let open_schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let object = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.metallb.io")},
        "spec": {
            "group": "metallb.io", "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural, "singular": kind.to_lowercase(),
                      "listKind": format!("{kind}List")},
            "versions": [{"name": version, "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": open_schema}}}}],
        },
    });
    format!("{object}\n---\n")
}

async fn apply_metallb_objects(lab: &Lab) -> Result<()> {
    lab.apply(&METALLB_KINDS.map(crd_manifest).concat()).await?;
    apply_with_retries(lab, METALLB_OBJECTS, LONG_TIMEOUT).await
}

/// Writes the addresses into the status of the Services, as MetalLB does.
async fn write_ingress_addresses(lab: &Lab) -> Result<()> {
    let imported = IMPORTED_SERVICES.map(|(service, ip, _)| (service, ip));
    for (service, ip) in imported.into_iter().chain(DEFERRED_SERVICES) {
        let status = json!({"loadBalancer": {"ingress": [{"ip": ip, "ipMode": "VIP"}]}});
        lab.patch_status("service", "web", service, status).await?;
    }
    Ok(())
}

/// Runs the commands of the page Migrate in their order, on a cluster that has only MetalLB's objects.
#[test]
fn documented_commands_migrate_from_metallb() -> Result<()> {
    let page = include_str!("../../docs/migrate.md");
    let (steps, _) = page.split_once("\n## 3.").context("the page has no third step")?;
    // MetalLB's speaker and its FRR exporter hold these ports on the nodes.
    ensure!(steps.contains("metricsPort=") && !steps.contains("metricsPort=747"));
    let steps = steps.replace("charts/purelb", CHART_DIR).replace("-f ", "-f /run/lab/");

    Lab::run(LabOptions::one_node(), async |lab| {
        lab.kubectl(["create", "namespace", "metallb-system"]).await?;
        lab.kubectl(["create", "namespace", "web"]).await?;
        apply_metallb_objects(&lab).await?;

        // A server-side apply takes over the fields of a client-side one, and removes those that its file lacks.
        std::fs::write(lab.host_path("/run/lab/services.yaml"), SERVICES)?;
        lab.kubectl(["apply", "-f", "/run/lab/services.yaml"]).await?;
        let edit = r#"[{"op": "replace", "path": "/spec/ports/0/port", "value": 443}]"#;
        lab.kubectl(["patch", "service/any", "-n", "web", "--type=json", "-p", edit])
            .await?;
        write_ingress_addresses(&lab).await?;

        let specs = async || {
            let path = "{.items[*].spec}";
            get_field(&lab, "web", "services", path).await
        };
        let before = specs().await?;

        for command in steps.lines().filter_map(|line| line.strip_prefix("    ")) {
            match command.split_whitespace().collect::<Vec<_>>().as_slice() {
                ["helm", arguments @ ..] => {
                    // The lab has no kubelet for hooks and Pods.
                    lab.helm(arguments.iter().chain(&["--no-hooks"])).await?;
                    lab.start_product().await?;
                }
                ["kubectl", "purelb", arguments @ .., ">", file] => {
                    let output = lab.run_plugin(arguments).await?.into_stdout()?;
                    std::fs::write(lab.host_path(&format!("/run/lab/{file}")), output)?;
                }
                ["kubectl", arguments @ ..] => drop(lab.kubectl(arguments).await?),
                ["sh", file] => drop(lab.kubectl_script(&format!("sh -e /run/lab/{file}")).await?),
                _ => anyhow::bail!("unknown command: {command}"),
            }
        }

        let granted = r#"{.status.conditions[?(@.type=="purelb.io/Granted")].message}"#;
        for (name, ip, _) in IMPORTED_SERVICES {
            let record = KubectlQuery::field(&lab, "web", &format!("service/{name}"), granted);
            record.wait_for(LONG_TIMEOUT, |text| text.starts_with(ip)).await?;
        }

        let interface = get_field(&lab, "purelb", "lbna/default", "{.spec.local.localInterface}").await?;
        ensure!(interface.contains("eth0"), "{interface:?}");

        // No output of import or pin harms a Service, however it is applied. Some of it is rejected.
        lab.kubectl_script(&lab.run_plugin(["pin", "-A"]).await?.into_stdout()?)
            .await?;
        for verb in [
            &["import"][..],
            &["import", "-f", "/run/lab/services.yaml"],
            &["pin", "-A"],
        ] {
            for format in ["table", "yaml"] {
                let output = lab.run_plugin(verb.iter().chain(&["-o", format])).await?;
                std::fs::write(lab.host_path("/run/lab/output.yaml"), output.stdout)?;
                let apply = [
                    "apply",
                    "--server-side",
                    "--validate=false",
                    "-f",
                    "/run/lab/output.yaml",
                ];
                let applied = lab.kubectl(apply).await.unwrap_or_else(|error| format!("{error:#}"));
                ensure!(!applied.contains("service/any serverside"), "{verb:?}: {applied}");
            }
        }

        let after = specs().await?;
        ensure!(after == before, "Services were changed:\n{before}\n{after}");

        compare_check_with_api_server(&lab).await?;
        check_kube_vip_config_map(&lab).await
    })
}

/// `check -f` rejects the objects that a dry run on the API server rejects, and no others.
async fn compare_check_with_api_server(lab: &Lab) -> Result<()> {
    let object = |version: &str, kind: &str, spec: &str| {
        format!("apiVersion: {version}\nkind: {kind}\nmetadata: {{name: a, namespace: purelb}}\nspec: {spec}\n")
    };
    let group = |pool: &str, rest: &str| {
        let spec = format!("{{local: {{v4pool: {{pool: {pool}, subnet: 10.31.0.0/16}}}}{rest}}}");
        object("purelb.io/v2", "ServiceGroup", &spec)
    };
    let agent = |spec: &str| object("purelb.io/v2", "LBNodeAgent", spec);
    let service = |spec: &str| object("v1", "Service", &format!("{{type: LoadBalancer, {spec}}}"));

    let path = "/run/lab/object.yaml";
    for (manifest, is_valid) in [
        (group("10.31.7.0/28", ", namespaces: [shop], order: null"), true),
        (
            group("10.31.7.0/28", ", enforceNamespaces: true").replace("/v2", "/v1"),
            true,
        ),
        (group("10.31.7.0/28", ", enforceNamespaces: true"), false),
        (group("10.31.7.0/28", ", namespace: [shop]"), false),
        (group("10.31.7.0/28", ", routes: [{med: 1}]"), false),
        (group("10.31.7.0/28", "").replace("name: a", "name: Bad_Name"), false),
        (group("10.31.7.9-10.31.7.10", ""), true),
        (group("10.31.7.10-10.31.7.9", ""), false),
        (group("10.32.7.0/28", ""), false),
        (agent("{local: {localinterface: eth0}}"), false),
        (
            agent("{bgp: {as: 4200000000, neighbors: [{address: gateway, as: external}]}}"),
            true,
        ),
        (
            agent("{bgp: {as: 1, neighbors: [{address: 10.0.0.1, interface: eth0, as: 2}]}}"),
            false,
        ),
        (
            service("ports: [{name: a, port: 53}, {name: b, port: 53, protocol: UDP}]"),
            true,
        ),
        (
            service("ports: [{port: 80}], loadBalancerSourceRanges: [10.0.0.1]"),
            false,
        ),
    ] {
        std::fs::write(lab.host_path(path), &manifest)?;
        let applied = lab.kubectl(["apply", "--dry-run=server", "-f", path]).await;
        ensure!(applied.is_ok() == is_valid, "{manifest}{applied:?}");
        let checked = lab.run_plugin(["check", "-f", path]).await?;
        ensure!(checked.stdout.contains("PLB50") != is_valid, "{manifest}{checked:?}");
    }
    Ok(())
}

/// The cloud provider of kube-vip can name any `ConfigMap`, also in another namespace.
async fn check_kube_vip_config_map(lab: &Lab) -> Result<()> {
    let objects = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: provider, namespace: kube-system}
spec:
  replicas: 0
  selector: {matchLabels: {app: provider}}
  template:
    metadata: {labels: {app: provider}}
    spec:
      containers:
      - name: provider
        image: kube-vip-cloud-provider
        env: [{name: KUBEVIP_CONFIG_MAP, value: pools}, {name: KUBEVIP_NAMESPACE, value: web}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: pools, namespace: web}
data: {range-shop: 10.31.9.1-10.31.9.9}
";

    lab.apply(objects).await?;
    let imported = lab.run_plugin(["import", "kube-vip"]).await?.into_stdout()?;
    ensure!(imported.contains("pool: 10.31.9.1-10.31.9.9"), "{imported}");
    ensure!(!imported.contains("carried over"), "{imported}");
    Ok(())
}

#[test]
fn metallb_import_keeps_every_address() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.kubectl(["create", "namespace", "metallb-system"]).await?;
        lab.kubectl(["create", "namespace", "web"]).await?;
        let empty_import = lab.run_plugin(["import"]).await?;
        ensure!(
            empty_import.status.code() == Some(2)
                && empty_import.stderr.contains("found nothing to import from MetalLB"),
            "{empty_import:?}"
        );

        apply_metallb_objects(&lab).await?;
        let pods = DeploymentManifest::web("web", 2);
        lab.apply(&join_manifests(&[&pods, &SERVICES])).await?;
        write_ingress_addresses(&lab).await?;
        lab.wait_for_ready_pods("web", "app=web", 2).await?;
        lab.install().await.context("one apply")?;

        // Importing from files gives the same result.
        let exported = lab
            .kubectl(["get", "ipaddresspools,l2advertisements", "-A", "-o", "yaml"])
            .await?;
        std::fs::write(lab.host_path("/run/lab/metallb.yaml"), exported)?;
        let from_files = lab
            .run_plugin(["import", "-f", "/run/lab/metallb.yaml", "-o", "name"])
            .await?
            .into_stdout()?;
        ensure!(from_files.contains("servicegroup/purelb/default\n"), "{from_files}");

        apply_import(&lab).await?;

        for (_, ip) in DEFERRED_SERVICES {
            let add = ["ip", "addr", "add", &format!("{ip}/32"), "dev", "eth0"];
            lab.exec(FOREIGN_LB_NODE, add).await?;
        }

        for (object, path, expected) in [
            ("lbnodeagent/bgp", "{.spec.bgp.neighbors[0].address}", "10.31.254.251"),
            ("servicegroup/outside", "{.spec.routes[0].communities[0]}", "64512:1"),
        ] {
            let output = get_field(&lab, "purelb", object, path).await?;
            ensure!(output == expected, "{object}: {output}");
        }

        let product = lab.start_product().await?;
        wait_for_imported_services(&lab).await?;

        // The Service of another class is unchanged.
        let fixed = lab
            .kubectl(["get", "service", "fixed", "-n", "web", "-o", "yaml"])
            .await?;
        ensure!(
            fixed.contains("10.31.188.72") && !fixed.contains("purelb.io/"),
            "{fixed}"
        );

        let pools = lab.run_plugin(["pools", "-o", "json"]).await?.into_stdout()?;
        ensure!(pools.contains("\"first\"") && pools.contains("\"outside\""), "{pools}");

        move_deferred_services(&lab).await.context("one by one")?;
        product.allocator.ensure_running()?;
        lab.check_processes()
    })
}

/// Applies the output of `import`, except for the commands of the Service `later`.
async fn apply_import(lab: &Lab) -> Result<()> {
    let import = ["import", "--subnet", "10.31.0.0/16"];
    let imported = lab.run_plugin(import).await?;
    for part in [
        "BGPPeer metallb-system/router: it becomes a neighbor of the LBNodeAgent bgp",
        "Service web/fixed: its loadBalancerClass metallb.io/metallb",
    ] {
        ensure!(
            imported.stdout.contains(part) && imported.stderr.contains(part),
            "{part:?} is missing: {imported:?}"
        );
    }

    let diff = [&import[..], &["--dry-run=diff"]].concat();
    let before = lab.run_plugin(&diff).await?.into_stdout()?;
    ensure!(before.contains("+ ServiceGroup/purelb/first"), "{before}");
    std::fs::write(lab.host_path("/run/lab/imported.yaml"), imported.into_stdout()?)?;
    wait_until("our kinds are served", LONG_TIMEOUT, async || {
        let apply = ["apply", "--server-side", "--field-manager", "purelb-import"];
        lab.kubectl(apply.into_iter().chain(["-f", "/run/lab/imported.yaml"]))
            .await
    })
    .await?;

    let commands = lab.run_plugin(["import", "--commands"]).await?.into_stdout()?;
    let immediate_commands = commands.lines().filter(|line| !line.contains("service/later "));
    lab.kubectl_script(&immediate_commands.collect::<Vec<_>>().join("\n"))
        .await?;
    let after = lab
        .run_plugin(diff.iter().chain(&["--without-services"]))
        .await?
        .into_stdout()?;
    ensure!(after == "no difference\n", "{after}");
    Ok(())
}

async fn wait_for_imported_services(lab: &Lab) -> Result<()> {
    for (name, ip, port) in IMPORTED_SERVICES {
        let via = if name == "routed" { "w11" } else { "client" };
        wait_until(&format!("{name} is ours, and answers"), LONG_TIMEOUT, async || {
            let service = web_service_json(lab, name).await?;
            let is_granted = service["status"]["conditions"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|condition| condition["type"] == "purelb.io/Granted")
                .any(|condition| condition["message"].as_str().is_some_and(|text| text.starts_with(ip)));
            ensure!(is_granted, "{service}");
            ensure!(
                service["spec"]["ports"][0]["port"] == port,
                "its spec was changed: {service}"
            );
            ensure!(service["status"]["loadBalancer"]["ingress"][0]["ip"] == ip, "{service}");
            if name == "near" {
                ensure!(service["spec"]["externalTrafficPolicy"] == "Local", "{service}");
            }
            get_ok(lab, via, &format!("http://{ip}:{port}/")).await?;
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// The node on which the other load balancer has its addresses.
const FOREIGN_LB_NODE: &str = "w12";

/// Moves the remaining Services while the foreign load balancer runs.
async fn move_deferred_services(lab: &Lab) -> Result<()> {
    let before = web_service_json(lab, "fixed").await?;
    let output = lab.run_plugin(["move", "--dry-run"]).await?;
    for part in [
        "web/fixed keeps 10.31.188.72 and gets the class purelb.io/purelb",
        "web/later keeps 10.31.188.73. Both load balancers announce it",
    ] {
        ensure!(output.stderr.contains(part), "{part:?} is missing: {output:?}");
    }
    ensure!(
        web_service_json(lab, "fixed").await? == before,
        "a dry run has changed something"
    );

    let moved = tokio::select! {
        moved = lab.run_plugin(["move", "--yes", "-o", "json"]) => moved?,
        ended = run_foreign_load_balancer(lab) => { ended?; unreachable!() }
    };
    println!("{}", moved.stdout);
    ensure!(moved.stderr.contains("web/halfway: finished the move"), "{moved:?}");
    let report: Value = serde_json::from_str(&moved.clone().into_stdout()?)?;
    let gaps = report["moved"]
        .as_array()
        .into_iter()
        .flatten()
        .map(|moved| &moved["gap"]);
    let is_short = |gap: &Value| gap["measured"] == "byConnections" && gap["milliseconds"].as_u64() < Some(10_000);
    ensure!(gaps.clone().count() == 2 && gaps.clone().all(is_short), "{report}");

    for (name, ip) in DEFERRED_SERVICES.into_iter().chain([("halfway", "10.31.188.74")]) {
        wait_until(&format!("{name} is ours, and answers"), LONG_TIMEOUT, async || {
            let service = web_service_json(lab, name).await?;
            ensure!(service["status"]["loadBalancer"]["ingress"][0]["ip"] == ip, "{service}");
            ensure!(
                service["metadata"]["annotations"]["purelb.io/moving"].is_null(),
                "{service}"
            );
            get_ok(lab, "client", &format!("http://{ip}/")).await?;
            Ok(())
        })
        .await?;
    }

    let after = web_service_json(lab, "fixed").await?;
    ensure!(after["spec"]["loadBalancerClass"] == "purelb.io/purelb", "{after}");
    ensure!(after["spec"]["ports"] == before["spec"]["ports"], "{after}\n{before}");

    // There is nothing left to do.
    let rerun = lab.run_plugin(["move", "--yes"]).await?;
    ensure!(rerun.stderr.contains("0 steps to do"), "{rerun:?}");
    Ok(())
}

/// Imitates a foreign load balancer. When a Service is no longer of type LoadBalancer, its address is removed from the
/// node and from the status.
async fn run_foreign_load_balancer(lab: &Lab) -> Result<()> {
    let services: Api<Service> = Api::namespaced(lab.client(), "web");
    let mut served = DEFERRED_SERVICES.to_vec();
    loop {
        for (name, ip) in served.clone() {
            let service = services.get(name).await?;
            if service.spec.and_then(|spec| spec.type_).as_deref() == Some("LoadBalancer") {
                continue;
            }
            let delete = ["ip", "addr", "del", &format!("{ip}/32"), "dev", "eth0"];
            lab.exec(FOREIGN_LB_NODE, delete).await?;
            lab.patch_status("service", "web", name, json!({"loadBalancer": null}))
                .await?;
            served.retain(|(served_name, _)| *served_name != name);
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
