//! Addresses from external IPAM providers: reserved, used and released, and never leaked on either side.
#![allow(clippy::indexing_slicing, reason = "tests may panic")]

mod allocator_crash;
mod bad_responses;
mod call_order;
mod conflicts;
mod netbox;
mod start_provider;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use crds::service::{annotation, ingress, reserved_in};
use crds::{ServiceGroup, ServiceKey, annotations};
use e2e::ipam::{Ledger, read_ledger};
use e2e::{Lab, Process, wait_until};
use k8s_openapi::api::core::v1::Service;
use kube::api::{Api, DeleteParams, ListParams, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);
const PROVIDER_SOCKET: &str = "/run/lab/ipam.sock";
const PROVIDER_LEDGER: &str = "/run/lab/ipam.json";
const PROVIDER_POOL: &str = "ext=10.220.0.1-10.220.0.4,fd00:220::1-fd00:220::4";

const GROUPS: &str = "
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: ext, namespace: purelb}
spec:
  external: {provider: Acme, socket: /run/lab/ipam.sock, announce: remote}
---
apiVersion: purelb.io/v2
kind: ServiceGroup
metadata: {name: default, namespace: purelb}
spec:
  local: {v4pool: {pool: 10.31.200.1-10.31.200.30, subnet: 10.31.0.0/16}}
";

/// A cluster's Services, and their provider's reservations.
struct IpamFixture<'a> {
    lab: &'a Lab,
    api: Api<Service>,
}

impl<'a> IpamFixture<'a> {
    fn new(lab: &'a Lab) -> Self {
        Self {
            api: Api::namespaced(lab.client(), "default"),
            lab,
        }
    }

    fn start_provider(&self) -> Result<Process> {
        let program = e2e::workspace_bin_dir()?.join("e2e-ipam").display().to_string();
        let argv = [
            &program,
            "--socket",
            PROVIDER_SOCKET,
            "--ledger",
            PROVIDER_LEDGER,
            "--pool",
            PROVIDER_POOL,
        ];
        self.lab.start_process("m", "ipam", argv, &[])
    }

    fn read_provider_ledger(&self) -> Result<Ledger> {
        read_ledger(&self.lab.host_path(PROVIDER_LEDGER))
    }

    async fn create_service(&self, name: &str, annotations: &[(&str, &str)], spec: Value) -> Result<()> {
        let mut merged_spec =
            json!({"type": "LoadBalancer", "allocateLoadBalancerNodePorts": false, "ports": [{"port": 80}]});
        for (key, value) in spec.as_object().into_iter().flatten() {
            merged_spec[key] = value.clone();
        }
        let annotations: BTreeMap<_, _> = annotations.iter().copied().collect();
        let object = json!({"metadata": {"name": name, "annotations": annotations}, "spec": merged_spec});

        self.api
            .create(&PostParams::default(), &serde_json::from_value(object)?)
            .await?;
        Ok(())
    }

    async fn patch_service(&self, name: &str, patch_service: Value) -> Result<()> {
        self.api
            .patch(name, &PatchParams::default(), &Patch::Merge(patch_service))
            .await?;
        Ok(())
    }

    /// Deletes a Service, unless it is already gone.
    async fn delete_service(&self, name: &str) -> Result<()> {
        match self.api.delete(name, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            result => Ok(result.map(drop)?),
        }
    }

    async fn wait_for_ingress(&self, name: &str, expected: &[&str]) -> Result<()> {
        wait_until(&format!("{name} has {expected:?}"), WAIT_TIMEOUT, async || {
            let service = self.api.get(name).await?;
            let ips: Vec<String> = ingress(&service).iter().map(ToString::to_string).collect();
            ensure!(ips == expected, "{ips:?} {}", allocated_condition(&service));
            Ok(())
        })
        .await
    }

    /// Waits until a Service's condition and exactly one event report that it is pending for this reason.
    async fn wait_until_pending(&self, name: &str, reason: &str, text: &str) -> Result<()> {
        wait_until(&format!("{name} says {text:?}"), WAIT_TIMEOUT, async || {
            let summary = allocated_condition(&self.api.get(name).await?);
            ensure!(
                summary.starts_with(&format!("False {reason}: ")) && summary.contains(text),
                "{summary}"
            );

            let described = self.lab.kubectl(["describe", "service", name]).await?;
            let events = described
                .lines()
                .filter(|line| line.contains("AllocationFailed") && line.contains(text));
            ensure!(events.count() == 1, "{described}");
            Ok(())
        })
        .await
    }

    async fn wait_for_event(&self, name: &str, text: &str) -> Result<()> {
        wait_until(&format!("an event of {name} says {text:?}"), WAIT_TIMEOUT, async || {
            let described = self.lab.kubectl(["describe", "service", name]).await?;
            ensure!(described.contains(text), "{described}");
            Ok(())
        })
        .await
    }

    async fn wait_until_deleted(&self, name: &str) -> Result<()> {
        wait_until(&format!("{name} is gone"), WAIT_TIMEOUT, async || {
            ensure!(self.api.get_opt(name).await?.is_none(), "it is there");
            Ok(())
        })
        .await
    }

    /// Waits until the cluster and the provider agree. Exactly the group's addresses on Services are reserved, each for
    /// its Services. Exactly the Services with a reservation have the finalizer.
    async fn wait_until_consistent(&self, group: &str) -> Result<()> {
        wait_until("both sides agree", WAIT_TIMEOUT, async || {
            let mut in_cluster: BTreeMap<IpAddr, BTreeSet<String>> = BTreeMap::new();
            for service in self.api.list(&ListParams::default()).await? {
                let is_from_group = annotation(&service, annotations::ALLOCATED_FROM) == Some(group);
                let addresses = if is_from_group { ingress(&service) } else { Vec::new() };
                let key = ServiceKey::of(&service).to_string();
                let has_finalizer = reserved_in(&service).any(|name| name == group);
                ensure!(
                    has_finalizer != addresses.is_empty(),
                    "{key} has {addresses:?}, finalizer: {has_finalizer}"
                );
                for ip in addresses {
                    in_cluster.entry(ip).or_default().insert(key.clone());
                }
            }

            let at_provider = self.read_provider_ledger()?.remove(group).unwrap_or_default();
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
    async fn wait_for_usage(&self, expected: [i64; 4]) -> Result<()> {
        wait_until(&format!("the group says {expected:?}"), WAIT_TIMEOUT, async || {
            let groups: Api<ServiceGroup> = Api::namespaced(self.lab.client(), "purelb");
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
}

fn allocated_condition(service: &Service) -> String {
    let status = service.status.iter();
    let mut conditions = status.filter_map(|status| status.conditions.as_ref()).flatten();
    let allocated = conditions.find(|condition| condition.type_ == "purelb.io/Allocated");
    allocated.map_or_else(String::new, |condition| {
        format!("{} {}: {}", condition.status, condition.reason, condition.message)
    })
}

fn in_group(name: &str) -> [(&str, &str); 1] {
    [(annotations::SERVICE_GROUP, name)]
}
