//! Compares the plugin's output and the events with the real state of the VIPs.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use crds::record;
use e2e::{Lab, wait_until};
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{Event, Service};
use k8s_openapi::jiff::Timestamp;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use serde_json::Value;

use super::cluster::Cluster;
use super::services::TestService;
use super::traffic::node_port_responds;
use crate::fixtures::LONG_TIMEOUT;

/// Its owner depends on whether the nodes forward.
const EXPLAINED_SERVICE: &str = "lan-local-web-tcp";
const OUTAGE_REASONS: [&str; 2] = ["PodsOutOfReach", "NotAnnounced"];

/// `unserved` lists the only Services whose VIPs may fail.
pub(super) async fn wait_until_accurate(cluster: &Cluster<'_>, unserved: &[TestService]) -> Result<()> {
    let outages = wait_until("kube-proxy is up to date", LONG_TIMEOUT, || {
        find_outages(cluster, unserved)
    })
    .await?;
    wait_until("events explain each outage", LONG_TIMEOUT, || {
        check_events(cluster, &outages)
    })
    .await?;
    wait_until("`check` reports the outages", LONG_TIMEOUT, || {
        check_findings(cluster, unserved, &outages)
    })
    .await?;
    wait_until("the conditions are current", LONG_TIMEOUT, || {
        check_conditions(cluster, unserved)
    })
    .await?;
    wait_until("the plugin names the owners", LONG_TIMEOUT, || check_owners(cluster)).await
}

/// The unserved Services whose node port responds.
async fn find_outages(cluster: &Cluster<'_>, unserved: &[TestService]) -> Result<Vec<TestService>> {
    let attempts = unserved.iter().map(|service| node_port_responds(cluster.lab, *service));
    let mut outages = Vec::new();
    for (service, responds) in unserved.iter().zip(try_join_all(attempts).await?) {
        let has_pods = cluster.endpoints_of(service.app).next().is_some();
        ensure!(
            responds == has_pods,
            "{}: node port responds: {responds}",
            service.name()
        );
        if responds {
            outages.push(*service);
        }
    }
    Ok(outages)
}

async fn check_events(cluster: &Cluster<'_>, outages: &[TestService]) -> Result<()> {
    let api: Api<Event> = Api::namespaced(cluster.lab.client(), "default");
    let warnings = api.list(&ListParams::default().fields("type=Warning")).await?;

    for service in outages {
        let name = service.name();
        let explains = |event: &Event| {
            event.involved_object.name.as_ref() == Some(&name)
                && OUTAGE_REASONS.contains(&event.reason.as_deref().unwrap_or_default())
                && last_seen(event) >= cluster.last_served.get(&service.vip()).copied()
        };
        ensure!(warnings.iter().any(explains), "{name} has no new warning");
    }
    Ok(())
}

/// Checks that each Service that responds has the condition `Announced`.
async fn check_conditions(cluster: &Cluster<'_>, unserved: &[TestService]) -> Result<()> {
    let api: Api<Service> = Api::namespaced(cluster.lab.client(), "default");
    for service in api
        .list(&ListParams::default().fields("metadata.name!=kubernetes"))
        .await?
    {
        let name = service.name_any();
        let condition = record::condition(&service, record::ANNOUNCED);
        let is_announced = condition.is_some_and(|condition| condition.status == "True");
        let is_unserved = unserved.iter().any(|other| other.name() == name);
        ensure!(is_announced || is_unserved, "{name} has {condition:?}");
    }
    Ok(())
}

fn last_seen(event: &Event) -> Option<Timestamp> {
    let repeated = event
        .series
        .as_ref()
        .and_then(|series| series.last_observed_time.as_ref());
    repeated.or(event.event_time.as_ref()).map(|time| time.0)
}

async fn check_findings(cluster: &Cluster<'_>, unserved: &[TestService], outages: &[TestService]) -> Result<()> {
    let findings = read_list(cluster.lab, &["check"], "/findings").await?;
    let find_error = |service: TestService| {
        let object = format!("Service default/{}", service.name());
        findings
            .iter()
            .find(|finding| text(finding, "object") == object && text(finding, "severity") == "error")
    };

    for service in outages {
        ensure!(find_error(*service).is_some(), "{} has no error", service.name());
    }
    for service in cluster.services_and_twins() {
        let error = find_error(service);
        let is_unserved = unserved.iter().any(|other| other.vip() == service.vip());
        ensure!(error.is_none() || is_unserved, "false alarm: {error:?}");
    }
    Ok(())
}

/// `vips` repeats the agents' reports, while `explain` and `--simulate-drain` run the election themselves.
async fn check_owners(cluster: &Cluster<'_>) -> Result<()> {
    let (lab, target) = (cluster.lab, cluster.target.name.as_str());
    let holders = cluster.read_holders()?;
    let rows = read_list(lab, &["vips"], "/vips").await?;

    let mut on_target = BTreeSet::new();
    for service in cluster.services_and_twins().filter(|service| !service.is_routed()) {
        let (name, vip) = (service.name(), service.vip().to_string());
        let holder = holders.get(&service.vip()).and_then(|nodes| nodes.first());
        let holder = holder.map_or("", |node| &node.name);
        let row = rows.iter().find(|row| text(row, "address") == vip);
        ensure!(
            row.map(|row| text(row, "owner")) == Some(holder),
            "{name} is on {holder:?}: {row:?}"
        );

        if name == EXPLAINED_SERVICE && !holder.is_empty() {
            let facts = read_list(lab, &["explain", &name], "/items/0/facts").await?;
            let election = facts.iter().find(|fact| text(fact, "about") == "election");
            let election = text(election.context("`explain` shows no election")?, "said");
            ensure!(
                election.contains(&format!("→ {holder}")),
                "{name} is on {holder}, but `explain` says {election}"
            );
        }
        if holder == target {
            on_target.insert(vip);
        }
    }

    if lab.nodes().len() > 1 {
        let moves = read_list(lab, &["nodes", "--simulate-drain", target], "/drain/moves").await?;
        let elected: BTreeSet<_> = moves.iter().map(|entry| text(entry, "address").to_owned()).collect();
        ensure!(
            elected == on_target,
            "`--simulate-drain` has the wrong owner for {:?}",
            &elected ^ &on_target
        );
    }
    Ok(())
}

/// Runs the plugin, and returns the list at a JSON pointer. The exit code is ignored, because problems set it.
async fn read_list(lab: &Lab, arguments: &[&str], pointer: &str) -> Result<Vec<Value>> {
    let output = lab.run_plugin(arguments.iter().chain(&["-o", "json"])).await?;
    let report: Value = serde_json::from_str(&output.stdout).context(output.stderr)?;
    let list = report.pointer(pointer).and_then(Value::as_array);
    list.cloned().with_context(|| format!("no {pointer} in {report}"))
}

fn text<'a>(object: &'a Value, key: &str) -> &'a str {
    object.get(key).and_then(Value::as_str).unwrap_or_default()
}
