//! Clients of external IPAM providers: [`grpc`] and [`netbox`].

pub mod grpc;
pub mod netbox;
mod provider;
mod rpc_metrics;

pub use decisions::allocation::ipam::*;
pub use netbox::NetboxCredentials;
pub use provider::IpamProvider;
pub use rpc_metrics::RpcMetrics;

// The protocol states the limit by which answers are checked.
const _: () = assert!(MAX_RESPONSE_ADDRESSES == ::ipam::MOST_ADDRESSES);
