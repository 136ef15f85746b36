//! Turns decisions into writes to the Kubernetes API: patches, statuses, warnings and events.

pub mod debouncer;
pub mod events;
pub mod group_status;
pub mod lint;
pub mod other_writers;
pub mod out_of_range;
pub mod patch;
pub mod readiness;
pub mod unapplied;
