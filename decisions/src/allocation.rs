//! Addresses for Services: [`request`] → [`decide`] (over [`ledger`] and [`pool`]) → [`patch`], [`notices`], [`condition`], [`status`].

pub mod agents;
pub mod claim;
pub mod condition;
pub mod decide;
pub mod groups;
pub mod history;
pub mod in_use;
pub mod ipam;
pub mod ledger;
pub mod lint;
pub mod namespaces;
pub mod nodes;
pub mod notices;
pub mod offers;
pub mod outside;
pub mod patch;
pub mod pool;
pub mod record;
pub mod refusal;
pub mod request;
pub mod reserved;
pub mod sentence;
pub mod status;
pub mod strangers;
pub mod troubles;
pub mod usage;
