//! The faults that both the allocator and `kubectl purelb` report: how each is recognised, and how it is described.
//!
//! The allocator watches a fault over time, and delays its event. The plugin sees one snapshot, and adds details that
//! would make a stored message change too often. The messages are clauses, so that each program can name the object.

pub mod groups;
pub mod nodes;
