//! Clients for the two kinds of external IPAM provider: [`grpc`] and [`netbox`].

pub mod grpc;
pub mod netbox;
mod provider;
mod rpc_metrics;

pub use decisions::allocation::addresses::ipam_query::*;
pub use netbox::NetboxCredentials;
pub use provider::IpamProvider;
pub use rpc_metrics::RpcMetrics;

// Responses are checked against a maximum number of addresses, which must match the maximum in the protocol's
// definition.
const _: () = assert!(MAX_RESPONSE_ADDRESSES == ::ipam::MOST_ADDRESSES);

/// Returns the sanitized message of an error's innermost source.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    sanitize_provider_text(&error.to_string())
}
