//! Reads and changes the kernel's links and addresses over netlink.
//!
//! This module makes no decisions about Services. The planner compares the desired addresses with a snapshot, and
//! passes the differences to [`KernelClient::apply`].
//!
//! The agent marks its addresses in the kernel itself (see [`AddressMark`]). A restarted agent can therefore find them
//! again, and never touches other programs' addresses. Between snapshots, netlink notifications report changes by other
//! programs, and `address_cache` tracks the agent's own changes.

mod address_cache;
mod address_changes;
mod anycast;
mod anycast_sockets;
mod batch_socket;
mod dummy_link;
mod hidden_vips;
mod link_tracker;
mod netlink_client;
mod notifications;
mod parse;
mod routed_vips;

pub use decisions::placement::kernel::*;

pub use self::address_changes::{AddAddressOutcome, AddressChangeResult};
pub use self::batch_socket::{BatchSocket, address_family, connect_netlink, send_and_receive, split_messages};
pub use self::dummy_link::{DummyKind, DummyLink, veth_peer_name};
pub use self::netlink_client::{AddressMark, KernelClient, KernelError};
pub use self::parse::routes as parse_routes;
