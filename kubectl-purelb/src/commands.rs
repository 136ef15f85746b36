//! The subcommands. Each is a function from a view of the cluster to a report.

pub mod all_contexts;
pub mod bgp;
pub mod check;
pub mod drain;
pub mod events;
pub mod explain;
pub mod history;
pub mod ip;
pub(crate) mod logs;
pub mod nodes;
pub mod pools;
pub mod status;
pub mod support_bundle;
pub mod version;
pub mod vips;
