//! Elects the owner of each VIP, and adds, announces and removes the VIPs of this node.

mod address_conflicts;
mod adoption;
mod announcements;
mod foreign_handover;
mod holder_controller;
pub(crate) mod inherited_vips;
mod isolated_vips;
mod kernel_retries;
mod owners;
mod partition;
pub(crate) mod planner;
mod renewal_queue;
