//! The allocator records its decisions in the status, which authors cannot write. Removed, changed or forged
//! annotations move no address.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::annotations;
use crds::event::ALLOCATOR;
use crds::record::{Granted, ServiceRecord};
use crds::service::{annotation, ingress};
use e2e::{GroupManifest, Lab, LabOptions, ServiceManifest, assert_stays, join_manifests, wait_until};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use serde_json::{Value, json};

use crate::fixtures::{WAIT_TIMEOUT, annotate_service, apply_with_retries, dual_stack_group};

fn remote_group(name: &str) -> GroupManifest {
    GroupManifest::remote(name, "10.201.0.1-10.201.0.9", "10.201.0.0/24")
}

fn groups_yaml() -> String {
    join_manifests(&[&dual_stack_group(), &remote_group("routed")])
}

const MANAGED_ANNOTATIONS: [&str; 3] = [
    "purelb.io/allocated-by",
    "purelb.io/allocated-from",
    "purelb.io/pool-type",
];

/// A Service with the annotations that PureLB has written.
fn leftover_service(name: &str) -> ServiceManifest {
    ServiceManifest::new(name)
        .annotation(annotations::ALLOCATED_BY, "PureLB")
        .annotation(annotations::ALLOCATED_FROM, "default")
        .annotation(annotations::ANNOUNCING_IPV4, "x,eth0")
}

async fn get_service(lab: &Lab, name: &str) -> Result<Service> {
    Ok(Api::namespaced(lab.client(), "default").get(name).await?)
}

/// Events of the allocator about a Service; the API server may have one about its cluster IP.
async fn allocator_events(lab: &Lab, name: &str) -> Result<String> {
    let selector = format!("involvedObject.name={name},reportingComponent={ALLOCATOR}");
    let path = "jsonpath={range .items[*]}{.type} {.reason} {.message}{\"\\n\"}{end}";
    lab.kubectl(["get", "events", "--field-selector", &selector, "-o", path])
        .await
}

/// Checks that a Service's status, record and annotations agree, and returns its addresses.
async fn check_consistent(lab: &Lab, name: &str) -> Result<Vec<String>> {
    let service = get_service(lab, name).await?;
    let ips = ingress(&service);
    ensure!(!ips.is_empty(), "{name} has no address");

    let granted = ServiceRecord::read(&service)
        .granted()
        .with_context(|| format!("{name} has no record"))?;
    let recorded: Vec<_> = granted.addresses.iter().map(|(ip, _)| *ip).collect();
    ensure!(recorded == ips, "{name}: {ips:?}, and in the record {granted:?}");
    let group = if name == "routed" { "routed" } else { "default" };
    ensure!(granted.groups() == [group], "{name}: {granted:?}");

    let kind = if name == "routed" { "remote" } else { "local" };
    for (key, value) in MANAGED_ANNOTATIONS.into_iter().zip(["PureLB", group, kind]) {
        ensure!(
            annotation(&service, key) == Some(value),
            "{name}: {:?}",
            service.metadata.annotations
        );
    }
    Ok(ips.iter().map(ToString::to_string).collect())
}

/// Waits until [`check_consistent`] passes, and returns the Service's addresses.
async fn wait_until_consistent(lab: &Lab, name: &str) -> Result<Vec<String>> {
    let description = format!("{name} has an address");
    wait_until(&description, WAIT_TIMEOUT, || check_consistent(lab, name)).await
}

async fn wait_until_restored(lab: &Lab, change: &str, name: &str, addresses: &[String]) -> Result<()> {
    wait_until(&format!("{name} is whole again: {change}"), WAIT_TIMEOUT, async || {
        let current = check_consistent(lab, name).await?;
        ensure!(current == addresses, "{current:?}, not {addresses:?}");
        Ok(())
    })
    .await
}

#[test]
fn removed_fields_are_restored_with_same_address() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        let allocator = lab.start_allocator().await?;
        lab.apply(&groups_yaml()).await?;

        let mut created = Vec::new();
        let shares = ServiceManifest::new("shares").annotation(annotations::ALLOW_SHARED_IP, "k");
        for (name, service) in [
            ("plain", ServiceManifest::new("plain")),
            ("pinned", ServiceManifest::new("pinned").addresses("10.31.200.9")),
            ("shares", shares),
            ("routed", ServiceManifest::new("routed").group("routed")),
            ("dual", ServiceManifest::new("dual").dual_stack()),
        ] {
            let path = format!("/run/lab/{name}.yaml");
            std::fs::write(lab.host_path(&path), service.to_string())?;
            lab.kubectl(["create", "-f", &path]).await?;
            let addresses = wait_until_consistent(lab, name).await?;
            created.push((name, path, addresses));
        }

        for (name, path, addresses) in &created {
            lab.kubectl(["replace", "-f", path]).await?;
            wait_until_restored(lab, "replaced by its own manifest", name, addresses).await?;
            for key in MANAGED_ANNOTATIONS {
                lab.kubectl(["annotate", "service", name, &format!("{key}-")]).await?;
                wait_until_restored(lab, &format!("without {key}"), name, addresses).await?;
                annotate_service(lab, name, &format!("{key}=forged")).await?;
                wait_until_restored(lab, &format!("{key} forged"), name, addresses).await?;
            }
            for (change, status) in [
                ("no address in the status", json!({"loadBalancer": null})),
                ("no conditions", json!({"conditions": null})),
                (
                    "nothing in the status",
                    json!({"loadBalancer": null, "conditions": null}),
                ),
            ] {
                lab.patch_status("service", "default", name, status).await?;
                wait_until_restored(lab, change, name, addresses).await?;
            }

            let events = allocator_events(lab, name).await?;
            let assignments = events.lines().filter(|event| event.contains("AddressAssigned"));
            ensure!(assignments.count() == 1, "{name} has moved: {events}");
        }

        // All of it at once, while no allocator runs.
        allocator.kill().await?;
        for (name, path, _) in &created {
            lab.kubectl(["replace", "-f", path]).await?;
            lab.patch_status("service", "default", name, json!({"loadBalancer": null}))
                .await?;
        }

        lab.start_allocator().await?;
        for (name, _, addresses) in &created {
            wait_until_restored(lab, "after a restart", name, addresses).await?;
        }

        let managers = lab
            .kubectl(["get", "service", "plain", "-o", "yaml", "--show-managed-fields"])
            .await?;
        ensure!(managers.contains("manager: purelb-allocator"), "{managers}");

        // A Service that is no longer a load balancer keeps no managed annotation, not even a forged one.
        lab.kubectl([
            "annotate",
            "service",
            "plain",
            "purelb.io/address-conflict=10.31.200.1,x,y",
        ])
        .await?;
        lab.kubectl([
            "patch",
            "service",
            "plain",
            "--type=merge",
            "-p",
            "{\"spec\":{\"type\":\"ClusterIP\"}}",
        ])
        .await?;

        wait_until("nothing is left", WAIT_TIMEOUT, async || {
            let plain = get_service(lab, "plain").await?;
            let status = plain.status.unwrap_or_default();
            ensure!(status.conditions.unwrap_or_default().is_empty());
            let annotations = plain.metadata.annotations.unwrap_or_default();
            ensure!(
                annotations.keys().all(|key| !key.starts_with("purelb.io/")),
                "{annotations:?}"
            );
            Ok(())
        })
        .await
    })
}

/// Creates a [`leftover_service`] while no allocator runs, with a status that another controller wrote.
async fn create_with_ingress(lab: &Lab, name: &str, extra_spec: Value, ingress: Value) -> Result<()> {
    lab.apply(&leftover_service(name).fields(extra_spec)).await?;
    let status = json!({"loadBalancer": {"ingress": ingress}});
    lab.patch_status("service", "default", name, status).await
}

#[test]
fn only_genuine_leftovers_are_adopted() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        apply_with_retries(lab, &groups_yaml(), WAIT_TIMEOUT).await?;

        let node = lab.node("m")?.ipv4.to_string();
        let class = json!({"loadBalancerClass": "example.org/lb"});
        for (name, extra_spec, ingress) in [
            ("mine", json!({}), json!([{"ip": "10.31.200.5"}])),
            ("node", json!({}), json!([{"ip": node}])),
            ("other-pool", json!({}), json!([{"ip": "10.201.0.3"}])),
            ("named", json!({}), json!([{"hostname": "lb.example.org"}])),
            ("class", class, json!([{"ip": "10.31.200.6"}])),
        ] {
            create_with_ingress(lab, name, extra_spec, ingress).await?;
        }

        let allocator = lab.start_allocator().await?;
        let adopted_ips = wait_until_consistent(lab, "mine").await?;
        ensure!(adopted_ips == ["10.31.200.5"], "{adopted_ips:?}");

        // A Service shows an address that is in another Service's record.
        allocator.kill().await?;
        create_with_ingress(lab, "thief", json!({}), json!([{"ip": "10.31.200.5"}])).await?;
        // The record decides, not the age of the Services.
        lab.kubectl(["delete", "service", "mine"]).await?;
        create_with_ingress(lab, "mine", json!({}), json!([{"ip": "10.31.200.5"}])).await?;
        let granted = Granted {
            announce: crds::Announce::Local,
            addresses: vec![("10.31.200.5".parse()?, Some("default".into()))],
        };
        let record = json!({"conditions": [granted.condition(&Service::default(), Timestamp::now())]});
        lab.patch_status("service", "default", "mine", record).await?;

        lab.start_allocator().await?;
        let thief = wait_until_consistent(lab, "thief").await?;
        ensure!(thief == ["10.31.200.1"], "{thief:?}");
        wait_until_restored(lab, "after a restart beside a thief", "mine", &adopted_ips).await?;

        for (name, expected) in [
            ("node", json!([{"ip": node, "ipMode": "VIP"}])),
            ("other-pool", json!([{"ip": "10.201.0.3", "ipMode": "VIP"}])),
            ("named", json!([{"hostname": "lb.example.org"}])),
            ("class", json!([{"ip": "10.31.200.6", "ipMode": "VIP"}])),
        ] {
            let service = get_service(lab, name).await?;
            let status = serde_json::to_value(&service.status)?;
            let found = status.pointer("/loadBalancer/ingress");
            ensure!(found == Some(&expected), "{name}: {status}");
            ensure!(ServiceRecord::read(&service).granted().is_none(), "{name} was adopted");
        }

        wait_until(
            "the other class's Service has lost our marks",
            WAIT_TIMEOUT,
            async || {
                let class = get_service(lab, "class").await?;
                let annotations = class.metadata.annotations.unwrap_or_default();
                ensure!(
                    annotations.keys().all(|key| !key.starts_with("purelb.io/")),
                    "{annotations:?}"
                );
                Ok(())
            },
        )
        .await?;
        check_foreign_addresses_respected(lab).await
    })
}

/// Addresses of another controller count as used. They are adopted once a group contains them and the annotations name
/// it.
async fn check_foreign_addresses_respected(lab: &Lab) -> Result<()> {
    lab.apply(&ServiceManifest::new("wants").addresses("10.31.200.6"))
        .await?;
    wait_until("it is told who has it", WAIT_TIMEOUT, async || {
        let events = allocator_events(lab, "wants").await?;
        ensure!(events.contains("default/class"), "{events}");
        Ok(())
    })
    .await?;

    // A later group adopts the addresses in its range, if their annotations name it.
    annotate_service(lab, "other-pool", "purelb.io/allocated-from=late").await?;
    lab.kubectl(["delete", "servicegroup", "-n", "purelb", "routed"])
        .await?;
    lab.apply(&remote_group("late")).await?;

    wait_until("it is adopted", WAIT_TIMEOUT, async || {
        let granted = ServiceRecord::read(&get_service(lab, "other-pool").await?)
            .granted()
            .context("no record")?;
        ensure!(granted.groups() == ["late"], "{granted:?}");
        Ok(())
    })
    .await
}

#[test]
fn overwritten_status_is_reported_not_fought() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let lab = &lab;
        lab.install().await?;
        lab.start_allocator().await?;
        lab.apply(&groups_yaml()).await?;
        lab.apply(&ServiceManifest::new("plain")).await?;
        let addresses = wait_until_consistent(lab, "plain").await?;

        for foreign_ingress in [json!([{"ip": "192.0.2.77"}]), json!([{"hostname": "lb.example.org"}])] {
            let value = foreign_ingress
                .pointer("/0/ip")
                .or(foreign_ingress.pointer("/0/hostname"));
            let value = value.and_then(Value::as_str).context("a name")?.to_owned();
            lab.patch_status(
                "service",
                "default",
                "plain",
                json!({"loadBalancer": {"ingress": foreign_ingress}}),
            )
            .await?;

            wait_until("it says so", WAIT_TIMEOUT, async || {
                let events = allocator_events(lab, "plain").await?;
                let expected = format!("Warning StatusOverwritten another controller wrote {value} into the status");
                ensure!(events.contains(&expected) && events.contains(&addresses[0]), "{events}");
                Ok(())
            })
            .await?;

            let version = get_service(lab, "plain").await?.metadata.resource_version;
            assert_stays("nobody writes", Duration::from_secs(2), async || {
                let current = get_service(lab, "plain").await?;
                ensure!(current.metadata.resource_version == version, "{current:?}");
                Ok(())
            })
            .await?;

            // Nobody else gets the address meanwhile.
            let name = format!("other-{}", value.replace('.', "-"));
            lab.apply(&ServiceManifest::new(&name)).await?;
            let other = wait_until_consistent(lab, &name).await?;
            ensure!(other != addresses, "{other:?}");

            lab.patch_status("service", "default", "plain", json!({"loadBalancer": null}))
                .await?;
            wait_until_restored(lab, "the other controller is gone", "plain", &addresses).await?;
        }
        Ok(())
    })
}
