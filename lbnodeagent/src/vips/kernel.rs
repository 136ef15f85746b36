//! Links and addresses in the kernel, over netlink.
//!
//! This module decides nothing about Services. The planner compares the desired addresses with a snapshot, and passes
//! the changes to [`KernelClient::apply`].
//!
//! Managed addresses are marked in the kernel itself, see [`AddressMark`]. So an agent that was killed finds its
//! addresses again, and never changes foreign ones. Between two snapshots, notifications report the changes of other
//! programs, and `address_cache` has those of this agent.

mod address_cache;
mod apply;
mod connection;
mod dummy;
mod notifications;
mod parse;
mod requests;

pub use apply::{AddOutcome, AppliedChange};
pub use connection::{AddressMark, KernelClient, KernelError};

pub use decisions::placement::kernel::*;
pub use dummy::{DummyKind, DummyLink, veth_peer_name};
pub(crate) use requests::connect_netlink;
