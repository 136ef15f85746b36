//! Combines the agents' reports in the LBNodes into facts about nodes and VIPs.

pub mod agent_presence;
pub mod announcements;
pub mod health;
pub mod lbnodeagent_status;
pub mod ready_endpoints;
pub mod reports;
