//! Interprets a Service's status: who assigned its addresses, and whether they have worked.

pub mod condition;
pub mod ingress_ownership;
pub mod other_balancers;
pub mod was_announced;
