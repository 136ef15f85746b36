//! Decides which ServiceGroups are valid, and which of them a Service may use.

pub mod namespace_bindings;
pub mod selection;
pub mod validation;
