//! Bellwether's Kubernetes API: the `ServiceGroup`, `LBNodeAgent` and `LBNode` resources, Service annotations and
//! conditions, and events.
//!
//! This crate defines and parses all data that passes through the API server, so that the allocator and the node agents
//! interpret that data identically. The crate opens no sockets, and only [`event::Notice::event`] reads the clock.
#![warn(missing_docs)]

pub mod annotations;
pub mod bgp;
pub mod class;
pub mod conflict;
pub mod duration;
pub mod event;
pub mod excess_ports;
pub mod lbnode;
pub mod lbnodeagent;
pub mod limits;
pub mod list;
pub mod manifest;
pub mod parsed;
pub mod pool;
pub mod prefix;
pub mod problem;
pub mod record;
pub mod restrictions;
mod schema;
pub mod selector;
pub mod service;
pub mod servicegroup;
pub mod slim_service;
pub mod source_ranges;
pub mod state;
mod status_conditions;
#[allow(missing_docs, reason = "shared code of the programs, not part of the API")]
pub mod store;
pub mod traffic;

pub use class::Classes;
pub use lbnode::{LBNode, LBNodeSpec, LBNodeStatus};
pub use lbnodeagent::{LBNodeAgent, LBNodeAgentSpec, LBNodeAgentStatus};
pub use parsed::Parsed;
pub use pool::{AddressRange, Aggregation, Family, Pool, PoolError};
pub use service::ServiceKey;
pub use servicegroup::{Announce, ServiceGroup, ServiceGroupSpec, ServiceGroupStatus};
pub use slim_service::SlimService;

/// The API group of all Bellwether resources.
pub const API_GROUP: &str = "purelb.io";

/// Name of the Lease that the allocators use for leader election. The Lease is in the installation's namespace.
pub const LEASE: &str = "purelb-allocator";
