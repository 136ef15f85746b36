//! Shared fixtures: a cluster with kubelets, and the workload in `e2e/install/`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::{HttpResponse, Lab, LabOptions, wait_until};

/// Far more than anything here takes: the machine may be busy.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_mins(2);

/// A cluster whose Pods are real.
pub(crate) fn with_kubelets() -> LabOptions {
    LabOptions {
        kubelets: true,
        ..LabOptions::default()
    }
}

/// A manifest of `e2e/install/`.
pub(crate) fn manifest_path(file: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("install").join(file);
    path.to_string_lossy().into_owned()
}

/// The first address of a Service.
pub(crate) async fn wait_for_address(lab: &Lab, service: &str) -> Result<String> {
    let path = "jsonpath={.status.loadBalancer.ingress[0].ip}";
    wait_until(&format!("Service {service} has an address"), WAIT_TIMEOUT, async || {
        let ip = lab
            .kubectl(["get", "service", service, "-n", "web", "-o", path])
            .await?;
        ensure!(!ip.is_empty(), "none");
        Ok(ip)
    })
    .await
}

pub(crate) async fn wait_for_http(lab: &Lab, ns: &str, address: &str) -> Result<HttpResponse> {
    let url = format!("http://{address}/");
    wait_until(&format!("{address} answers {ns}"), WAIT_TIMEOUT, async || {
        let answer = lab.http_get(ns, &url).await?;
        ensure!(answer.status == 200, "status {}", answer.status);
        Ok(answer)
    })
    .await
}
