//! The kernel over netlink: what it holds, what must change, and carrying that out.
//!
//! Owns everything that touches links and addresses. Decides nothing about Services: which VIP belongs on which link is
//! the planner's business, which compares its wish with a [`Snapshot`] through [`difference`] and hands the [`Change`]s
//! to [`Kernel::apply`].
//!
//! Our addresses are marked in the kernel itself, see [`Mark`], so that an agent that was killed finds its addresses again and never
//! touches anybody else's. A [`Snapshot`] is what the kernel lists. Between two of them its notifications tell what others do, and
//! `held` what this agent did.

mod apply;
mod connection;
mod dummy;
mod held;
mod parse;
mod requests;
mod watch;

pub use apply::{Added, Applied};
pub use connection::{Kernel, KernelError, Mark};
use connection::{answer, dump, tolerate_existing};
pub use decisions::placement::kernel::*;
pub use dummy::{DummyKind, DummyLink, peer_name};
pub(crate) use requests::connect;
