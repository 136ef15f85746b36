//! Clients of external IPAM providers: [`grpc`] and [`netbox`].

pub mod grpc;
pub mod netbox;
mod provider;
mod rpc_metrics;

pub use decisions::allocation::ipam_query::*;
pub use netbox::NetboxCredentials;
pub use provider::IpamProvider;
pub use rpc_metrics::RpcMetrics;

// The protocol states the limit by which responses are checked.
const _: () = assert!(MAX_RESPONSE_ADDRESSES == ::ipam::MOST_ADDRESSES);

/// The message of the innermost source of an error.
fn root_cause(mut error: &dyn std::error::Error) -> String {
    while let Some(source) = error.source() {
        error = source;
    }
    sanitize_provider_text(&error.to_string())
}
