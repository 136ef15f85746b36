//! Clients of external IPAM providers: [`grpc`] and [`netbox`].

mod calls;
pub mod grpc;
pub mod netbox;
mod provider;

pub use calls::Calls;
pub use decisions::allocation::ipam::*;
pub use netbox::Access;
pub use provider::Provider;

// The protocol states the limit by which answers are checked.
const _: () = assert!(MOST_ADDRESSES == ::ipam::MOST_ADDRESSES);
