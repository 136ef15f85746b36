//! Addresses from external IPAM providers: reserved, used and released, and never leaked on either side.
#![allow(clippy::indexing_slicing, reason = "tests may panic")]

mod allocator_crash;
mod bad_responses;
mod call_order;
mod conflicts;
mod netbox;
mod provider;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Result, ensure};
use crds::service::{annotation, ingress, reservation_groups};
use crds::{ServiceGroup, ServiceKey, annotations};
use e2e::ipam::{ProviderLedger, read_ledger};
use e2e::{GroupManifest, Lab, Process, join_manifests, wait_until};
use kube::api::{Api, ListParams};
use serde_json::json;

use crate::fixtures::{ServiceClient, WAIT_TIMEOUT, allocated_condition, local_group};

const PROVIDER_SOCKET: &str = "/run/lab/ipam.sock";
const PROVIDER_LEDGER: &str = "/run/lab/ipam.json";
const PROVIDER_POOL: &str = "ext=10.220.0.1-10.220.0.4,fd00:220::1-fd00:220::4";

/// The group `ext` of the provider. `announce` is `local` or `remote`.
fn external_group(announce: &str) -> GroupManifest {
    let external = json!({"provider": "Acme", "socket": PROVIDER_SOCKET, "announce": announce});
    GroupManifest::new("ext", json!({"external": external}))
}

fn groups_yaml() -> String {
    join_manifests(&[&external_group("remote"), &local_group()])
}

/// Starts the reference provider with these pools.
fn start_provider(lab: &Lab, pools: &str) -> Result<Process> {
    let program = e2e::workspace_binary("e2e-ipam")?.display().to_string();
    let argv = [
        &program,
        "--socket",
        PROVIDER_SOCKET,
        "--ledger",
        PROVIDER_LEDGER,
        "--pool",
        pools,
    ];
    lab.start_process("m", "ipam", argv, &[])
}

fn read_provider_ledger(lab: &Lab) -> Result<ProviderLedger> {
    read_ledger(&lab.host_path(PROVIDER_LEDGER))
}

/// Waits until a Service's condition and exactly one event report that it is pending for this reason.
async fn wait_until_pending(services: &ServiceClient<'_>, name: &str, reason: &str, text: &str) -> Result<()> {
    wait_until(&format!("{name} says {text:?}"), WAIT_TIMEOUT, async || {
        let service = services.api.get(name).await?;
        let condition = allocated_condition(&service)?;
        ensure!(
            condition.status == "False" && condition.reason == reason && condition.message.contains(text),
            "{condition:?}"
        );

        let described = services.describe(name).await?;
        let events = described
            .lines()
            .filter(|line| line.contains("AllocationFailed") && line.contains(text));
        ensure!(events.count() == 1, "{described}");
        Ok(())
    })
    .await
}

/// Deletes a Service, and waits until the allocator has removed its finalizer.
async fn delete_and_wait(services: &ServiceClient<'_>, name: &str) -> Result<()> {
    services.delete_if_exists(name).await?;
    services.wait_until_deleted(name).await
}

/// Waits until the cluster and the provider agree. Exactly the group's addresses on Services are reserved, each for
/// its Services. Exactly the Services with a reservation have the finalizer.
async fn wait_until_consistent(services: &ServiceClient<'_>, group: &str) -> Result<()> {
    wait_until("both sides agree", WAIT_TIMEOUT, async || {
        let mut in_cluster: BTreeMap<IpAddr, BTreeSet<String>> = BTreeMap::new();
        for service in services.api.list(&ListParams::default()).await? {
            let is_from_group = annotation(&service, annotations::ALLOCATED_FROM) == Some(group);
            let addresses = if is_from_group { ingress(&service) } else { Vec::new() };
            let key = ServiceKey::of(&service).to_string();
            let has_finalizer = reservation_groups(&service).any(|name| name == group);
            ensure!(
                has_finalizer != addresses.is_empty(),
                "{key} has {addresses:?}, finalizer: {has_finalizer}"
            );
            for ip in addresses {
                in_cluster.entry(ip).or_default().insert(key.clone());
            }
        }

        let at_provider = read_provider_ledger(services.lab)?.remove(group).unwrap_or_default();
        let at_provider: BTreeMap<_, _> = at_provider
            .into_iter()
            .map(|(ip, holding)| (ip, holding.services))
            .collect();
        ensure!(in_cluster == at_provider, "here {in_cluster:?}\nthere {at_provider:?}");
        Ok(())
    })
    .await
}

/// Waits until the group's status has these counts: used and free IPv4, used and free IPv6.
async fn wait_for_usage(lab: &Lab, expected: [i64; 4]) -> Result<()> {
    wait_until(&format!("the group says {expected:?}"), WAIT_TIMEOUT, async || {
        let groups: Api<ServiceGroup> = Api::namespaced(lab.client(), "purelb");
        let status = groups.get("ext").await?.status.unwrap_or_default();
        let available = [status.available_ipv4, status.available_ipv6].map(Option::unwrap_or_default);
        let counts = [status.allocated_ipv4, available[0], status.allocated_ipv6, available[1]];
        ensure!(
            counts == expected && status.ipam.as_deref() == Some("Acme"),
            "{status:?}"
        );
        ensure!(status.announce.as_deref() == Some("Remote"), "{status:?}");
        Ok(())
    })
    .await
}
