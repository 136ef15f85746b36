//! Migration from other load balancers. [`import`] converts their settings, and [`import_report`] prints the result.
//! `move` makes a [`plan`] and executes it. [`pin`] keeps the Services' addresses for another cluster.

pub(crate) mod executor;
mod field_managers;
pub mod import;
pub mod import_report;
pub mod pin;
pub mod plan;
