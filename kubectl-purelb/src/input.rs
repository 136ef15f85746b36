//! Reads what the user passes to a command: the global options, and the files of `-f`.

pub mod files;
pub(crate) mod global_options;
pub mod schema;
