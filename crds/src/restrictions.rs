//! The condition in which the allocator copies the restrictions of a Service's groups.
//!
//! A Service keeps its addresses if their group is deleted or becomes invalid. The copy lets nodes that start later
//! apply the group's restrictions anyway. A group's `nodeSelector` has a condition of its own: see
//! [`NodeSelectors`](crate::record::NodeSelectors). Example message:
//! `{"inner":{"directServerReturn":false,"routes":[{"neighbors":["inner"]}]}}`

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::Pool;
use crate::bgp::RouteAttributes;
use crate::servicegroup::Group;
use crate::status_conditions::{MAX_RECORD_BYTES, conditions, updated_condition};

/// The condition type.
pub const CONDITION: &str = "purelb.io/Restrictions";

/// The restrictions of each group that a Service's addresses came from, by the group's name. Groups without
/// restrictions are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restrictions(pub BTreeMap<String, GroupRestrictions>);

/// The settings of a group that limit where its VIPs' routes and packets go.
#[skip_serializing_none]
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct GroupRestrictions {
    /// Only `false` is recorded.
    pub direct_server_return: Option<bool>,
    /// The group's `routes`.
    pub routes: Option<Vec<RouteAttributes>>,
    /// The group's `local.interface`.
    pub interface: Option<String>,
    /// The pools of the Service's addresses, if they have an interface or a gateway.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<RecordedPool>,
}

/// A pool with its subnet and gateway.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedPool {
    pool: String,
    subnet: String,
    gateway: Option<IpAddr>,
}

impl RecordedPool {
    /// Returns `None` if the record is invalid.
    pub fn parse(&self) -> Option<Pool> {
        Some(Pool {
            gateway: self.gateway,
            ..Pool::parse(&self.pool, &self.subnet, None).ok()?
        })
    }
}

impl GroupRestrictions {
    /// Copies the restrictions that apply to a group's `addresses`. Returns `None` if there are none.
    pub fn from_group(group: &Group, addresses: &[IpAddr]) -> Option<Self> {
        let has_link = |pool: &&Pool| group.interface.is_some() || pool.gateway.is_some();
        let is_used = |pool: &&Pool| addresses.iter().any(|ip| pool.range.contains(*ip));
        let pools = group.pools().iter().filter(has_link).filter(is_used);
        let pools = pools.map(|pool| RecordedPool {
            pool: format!("{}-{}", pool.range.first(), pool.range.last()),
            subnet: pool.subnet.to_string(),
            gateway: pool.gateway,
        });

        let restrictions = Self {
            direct_server_return: (!group.returns_directly).then_some(false),
            routes: group.routes.clone(),
            interface: group.interface.clone(),
            pools: pools.collect(),
        };
        (restrictions != Self::default()).then_some(restrictions)
    }
}

impl Restrictions {
    /// Builds the condition, or returns `None` if there is nothing to record. If the `routes` don't fit, they are
    /// recorded as an empty list, which no neighbor matches.
    pub fn condition(mut self, service: &Service, now: Timestamp) -> Option<Condition> {
        let mut message = serde_json::to_string(&self.0).ok()?;
        if message.len() > MAX_RECORD_BYTES {
            let routes = self.0.values_mut().filter_map(|group| group.routes.as_mut());
            routes.for_each(Vec::clear);
            message = serde_json::to_string(&self.0).ok()?;
        }

        let is_recorded = !self.0.is_empty() && message.len() <= MAX_RECORD_BYTES;
        is_recorded.then(|| updated_condition(conditions(service), CONDITION, true, "Recorded", message, now))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{ServiceGroupSpec, record};

    /// Records a group for a Service with the address 10.0.0.1, and returns the condition's message and its meaning.
    fn record(spec: Value) -> Option<(String, GroupRestrictions)> {
        let group = serde_json::from_value::<ServiceGroupSpec>(spec)
            .unwrap()
            .parse()
            .unwrap();
        let restrictions = GroupRestrictions::from_group(&group, &[[10, 0, 0, 1].into()])?;
        let recorded = Restrictions([("a".to_owned(), restrictions)].into());
        let condition = recorded.condition(&Service::default(), Timestamp::UNIX_EPOCH)?;

        let service = serde_json::from_value(json!({"status": {"conditions": [condition]}})).unwrap();
        Some((
            condition.message,
            record::ServiceRecord::read(&service).restrictions().0.remove("a")?,
        ))
    }

    #[test]
    fn only_restrictions_are_recorded() {
        let pool = json!({"pool": "10.0.0.0/30", "subnet": "10.0.0.0/24"});
        assert_eq!(
            record(json!({"local": {"v4pool": pool}, "directServerReturn": true})),
            None
        );

        let routed = json!({"remote": {"v4pool": pool}, "directServerReturn": false, "routes": [{"neighbors": ["b"]}]});
        assert_eq!(
            record(routed).unwrap().0,
            r#"{"a":{"directServerReturn":false,"routes":[{"neighbors":["b"]}]}}"#
        );

        let pools = json!([
            {"pool": "10.1.0.0/30", "subnet": "10.1.0.0/24"},
            {"pool": "10.0.0.1-10.0.0.9", "subnet": "10.0.0.0/24", "gateway": "10.0.0.254"},
        ]);
        let (message, read) = record(json!({"local": {"interface": "eth1", "v4pools": pools}})).unwrap();
        let used = r#"{"pool":"10.0.0.1-10.0.0.9","subnet":"10.0.0.0/24","gateway":"10.0.0.254"}"#;
        assert_eq!(message, format!(r#"{{"a":{{"interface":"eth1","pools":[{used}]}}}}"#));
        assert_eq!(read.pools[0].parse().unwrap().gateway, Some([10, 0, 0, 254].into()));
    }

    #[test]
    fn routes_that_do_not_fit_reach_no_neighbor() {
        let entry = json!({"neighbors": vec!["n".repeat(63); 64]});
        let pool = json!({"pool": "10.0.0.0/30", "subnet": "10.0.0.0/24"});
        let (_, read) = record(json!({"remote": {"v4pool": pool}, "routes": vec![entry; 16]})).unwrap();
        assert_eq!(read.routes, Some(Vec::new()));
    }
}
