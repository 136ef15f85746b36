//! Facts about addresses: which can be shared, which must not be assigned, and where they come from.

pub mod claim;
pub mod foreign_hosts;
pub mod ipam_query;
pub mod reserved;
pub mod subnet_detection;
