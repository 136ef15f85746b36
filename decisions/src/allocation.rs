//! Address allocation.
//!
//! [`service_request`] works out what a Service asks for, and [`decide`] chooses the Service's addresses from its
//! [`groups`]. The [`ledger`] tracks which Service holds each address, and which addresses are free. [`report`] turns
//! the decision into writes to the Kubernetes API, together with what the [`nodes`] announce.

pub mod addresses;
pub mod cluster_addresses;
pub mod decide;
pub mod foreign_request;
pub mod gateway_labels;
pub mod groups;
pub mod history;
pub mod ledger;
pub mod message_parts;
pub mod nodes;
pub mod refusal;
pub mod report;
pub mod request;
pub mod service_request;
pub mod service_status;
