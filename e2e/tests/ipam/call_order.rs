//! The order of calls to a provider: `Allocate` after the finalizer is written, `Release` after the address has left
//! the Service, and one call per Service at a time.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use crds::service::{ingress, reservation_groups};
use e2e::ipam::{ReferenceIpamProvider, serve};
use e2e::{Lab, LabOptions, wait_until};
use ipam::release_request::What;
use ipam::{AllocateRequest, AllocateResponse, ReleaseRequest, ReleaseResponse, StatsRequest, StatsResponse};
use k8s_openapi::api::core::v1::Service;
use kube::api::Api;
use serde_json::json;
use tonic::{Request, Response, Status};

use super::{PROVIDER_LEDGER, PROVIDER_SOCKET, delete_and_wait, groups_yaml, wait_until_consistent};
use crate::fixtures::{ServiceClient, WAIT_TIMEOUT, in_group};

/// A slow provider that checks the state of each Service that it is called for.
#[derive(Clone)]
struct OrderCheckingProvider {
    provider: Arc<ReferenceIpamProvider>,
    services: Api<Service>,
    in_flight: Arc<Mutex<BTreeSet<String>>>,
    violations: Arc<Mutex<Vec<String>>>,
    completed_calls: Arc<Mutex<Vec<String>>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl OrderCheckingProvider {
    async fn get_service(&self, key: &str) -> Option<Service> {
        let found = self.services.get_opt(key.trim_start_matches("default/")).await;
        found.ok().flatten()
    }

    fn record_violation_if(&self, is_violated: bool, message: String) {
        if is_violated {
            lock(&self.violations).push(message);
        }
    }

    /// Records that a call for a Service is in flight.
    async fn begin_call(&self, call: &str, service: &str) {
        let is_free = lock(&self.in_flight).insert(service.to_owned());
        self.record_violation_if(!is_free, format!("{call} of {service} before the last was answered"));
        tokio::time::sleep(Duration::from_millis(500)).await;
    }

    fn end_call(&self, call: &str, service: &str) {
        lock(&self.in_flight).remove(service);
        lock(&self.completed_calls).push(format!("{call} {service}"));
    }
}

#[tonic::async_trait]
impl ipam::ipam_server::Ipam for OrderCheckingProvider {
    async fn allocate(&self, request: Request<AllocateRequest>) -> Result<Response<AllocateResponse>, Status> {
        let key = request.get_ref().service.clone();
        let service = self.get_service(&key).await;
        let has_finalizer = service.is_some_and(|service| reservation_groups(&service).any(|group| group == "ext"));
        self.record_violation_if(!has_finalizer, format!("{key} has no finalizer when it is asked for"));

        self.begin_call("Allocate", &key).await;
        let response = self.provider.allocate(request).await;
        self.end_call("Allocate", &key);
        response
    }

    async fn release(&self, request: Request<ReleaseRequest>) -> Result<Response<ReleaseResponse>, Status> {
        let (key, what) = (request.get_ref().service.clone(), request.get_ref().what.clone());
        let ingress_ips = self
            .get_service(&key)
            .await
            .map(|service| ingress(&service))
            .unwrap_or_default();
        let is_still_listed = match &what {
            Some(What::Ip(ip)) => ingress_ips.iter().any(|listed| listed.to_string() == *ip),
            _ => !ingress_ips.is_empty(),
        };
        self.record_violation_if(
            is_still_listed,
            format!("{key} shows {ingress_ips:?} and {what:?} is given back"),
        );

        self.begin_call("Release", &key).await;
        let response = self.provider.release(request).await;
        self.end_call("Release", &key);
        response
    }

    async fn stats(&self, request: Request<StatsRequest>) -> Result<Response<StatsResponse>, Status> {
        self.provider.stats(request).await
    }
}

#[test]
fn calls_are_serial_and_follow_service_writes() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        lab.install().await?;
        lab.apply(&groups_yaml()).await?;

        let ranges = ["10.220.0.1-10.220.0.4".parse()?, "fd00:220::1-fd00:220::4".parse()?];
        let pools = [("ext".to_owned(), ranges.to_vec())].into();
        let observer = OrderCheckingProvider {
            provider: Arc::new(ReferenceIpamProvider::new(pools, &lab.host_path(PROVIDER_LEDGER))?),
            services: services.api.clone(),
            in_flight: Arc::default(),
            violations: Arc::default(),
            completed_calls: Arc::default(),
        };
        let (provider, socket) = (observer.clone(), lab.host_path(PROVIDER_SOCKET));
        tokio::spawn(async move { serve(provider, Path::new(&socket)).await });
        lab.start_allocator().await?;

        let dual_stack = json!({"ipFamilyPolicy": "RequireDualStack"});
        services.create("web", &in_group("ext"), dual_stack).await?;
        // The Service changes while the call is in flight.
        wait_until("the provider thinks", WAIT_TIMEOUT, async || {
            ensure!(lock(&observer.in_flight).contains("default/web"), "not yet");
            Ok(())
        })
        .await?;
        for n in 0..5 {
            let annotation_patch = json!({"metadata": {"annotations": {"purelb.io/allow-local": n.to_string()}}});
            services.patch("web", annotation_patch).await?;
        }
        services.wait_for_ingress("web", &["10.220.0.1", "fd00:220::1"]).await?;

        let single_stack =
            json!({"spec": {"ipFamilyPolicy": "SingleStack", "ipFamilies": ["IPv4"], "clusterIPs": null}});
        services.patch("web", single_stack).await?;
        services.wait_for_ingress("web", &["10.220.0.1"]).await?;
        wait_until_consistent(&services, "ext").await?;

        services.patch("web", json!({"spec": {"type": "ClusterIP"}})).await?;
        wait_until_consistent(&services, "ext").await?;
        services.patch("web", json!({"spec": {"type": "LoadBalancer"}})).await?;
        services.wait_for_ingress("web", &["10.220.0.1"]).await?;
        delete_and_wait(&services, "web").await?;
        wait_until_consistent(&services, "ext").await?;

        let completed_calls = lock(&observer.completed_calls).clone();
        let web_calls: Vec<&str> = completed_calls
            .iter()
            .filter_map(|call| call.strip_suffix(" default/web"))
            .collect();
        let expected = ["Allocate", "Release", "Release", "Allocate", "Release"];
        ensure!(web_calls == expected, "it was asked {web_calls:?}");
        let violations = lock(&observer.violations).clone();
        ensure!(violations.is_empty(), "{violations:?}");
        Ok(())
    })
}
