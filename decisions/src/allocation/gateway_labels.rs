//! Recognizes the Services that a Gateway API controller creates.
//!
//! Anyone who can create a Service can set these labels. Use them only for advice, never to choose or permit addresses.

use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt as _;

const ENVOY_OWNER_NAMESPACE: &str = "gateway.envoyproxy.io/owning-gateway-namespace";

/// The namespace of the Gateway for which Envoy Gateway has created a Service.
pub fn gateway_namespace(service: &Service) -> Option<&str> {
    service.labels().get(ENVOY_OWNER_NAMESPACE).map(String::as_str)
}
