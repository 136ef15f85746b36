//! Shared fixtures: a cluster with kubelets, and the workload in `e2e/install/`.

use std::path::Path;

use anyhow::Result;
use e2e::{Lab, LabOptions};

use crate::fixtures::{VERY_LONG_TIMEOUT, wait_for_first_ingress};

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

/// Waits until a Service of the namespace `web` has an address, and returns its first one.
pub(crate) async fn wait_for_web_vip(lab: &Lab, service: &str) -> Result<String> {
    wait_for_first_ingress(lab, "web", service, VERY_LONG_TIMEOUT).await
}
