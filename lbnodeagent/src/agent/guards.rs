//! The guards that watch for one kind of fault on this node, and restrict its VIPs while the fault lasts.

pub(crate) mod calico_guard;
pub(crate) mod hiding_guard;
pub(crate) mod identity_guard;
pub(crate) mod stale_prefixes;
pub(crate) mod takeover_guard;
