//! The status conditions in which the allocator records its decisions about a Service. Together, they are called the
//! Service's *record*.
//!
//! Anyone who can edit a Service can change its annotations, so decisions are never read back from annotations. Writing
//! a condition requires permission on `services/status`. The conditions are:
//!
//! - [`GRANTED`] lists the allocated addresses. Its reason is `Local`, `Remote` or `Auto`. Example message:
//!   `10.0.0.1 from default, fd00::1 from default`
//! - [`ANNOUNCED`] says how each address is announced, and is `False` if any address isn't. Example message:
//!   `10.0.0.1 by node1 (eth0); 10.9.0.1 routed; fd00::1 by nobody: CAUSE`
//! - [`OWNERS`] is present if a node owns, or used to own, one of the local VIPs. It also lists the unannounced VIPs of
//!   a Service that has several. Example message:
//!   `{"checksum":1,"addresses":{"10.0.0.1":{"node":"node1","interface":"eth0"}}}`
//! - [`NODE_SELECTOR`] is present if an address comes from a group with a `nodeSelector`. Example message:
//!   `{"default":{"matchLabels":{"edge":"true"}}}`
//! - [`crate::restrictions`] describes the copy of the groups' other restrictions.
//! - [`FOREIGN_REQUEST`] has digests of the settings whose edits move a Service. Agents don't use it. Example message:
//!   `{"addresses":"5d1c0e6b7a94f238"}`
//! - [`WAS_ANNOUNCED`] says whether a Service has ever worked, if the other conditions don't show that. Agents don't
//!   use it.
//!
//! Only the allocator writes these conditions, apart from the placeholder owner of `kubectl purelb move`. All programs
//! read them through [`ServiceRecord`], which ignores any entry that it cannot parse.

mod legacy_text;
mod reader;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, LabelSelector};
use k8s_openapi::jiff::Timestamp;
use kube::core::Selector;
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

pub use self::reader::ServiceRecord;
use crate::Announce;
pub use crate::status_conditions::{MAX_RECORD_BYTES, condition, conditions, updated_condition};

/// Condition type that reports whether a Service got the addresses that it requested.
pub const ALLOCATED: &str = "purelb.io/Allocated";
/// Condition type that lists the addresses allocated to a Service. See [`Granted`].
pub const GRANTED: &str = "purelb.io/Granted";
/// Condition type that reports which node announces each of a Service's addresses. See [`Announced`].
pub const ANNOUNCED: &str = "purelb.io/Announced";
/// Condition type that stores the announcing nodes as JSON. It is the machine-readable counterpart of [`ANNOUNCED`].
/// See [`Owners`].
pub const OWNERS: &str = "purelb.io/Owners";
/// Condition type that records which nodes may announce a Service's addresses. See [`NodeSelectors`].
pub const NODE_SELECTOR: &str = "purelb.io/NodeSelector";
/// Condition type that records a Service's group annotation, its `externalIPs` and its MetalLB and Cilium annotations,
/// so that the allocator can tell an edit from a stale value.
pub const FOREIGN_REQUEST: &str = "purelb.io/ForeignRequest";
/// Condition type that records whether a Service has had a working VIP, so that an outage is still recognised after
/// the allocator restarts.
pub const WAS_ANNOUNCED: &str = "purelb.io/WasAnnounced";
/// Condition type that records which installation serves a Service with a custom load-balancer class.
pub const SERVED: &str = "purelb.io/Served";
/// Separates the class from the namespace in the [`SERVED`] condition's message.
pub(crate) const NAMESPACE_SEPARATOR: &str = " by the installation in namespace ";

/// A placeholder node name for a VIP that is being migrated from another load balancer. `kubectl purelb move` records
/// it as the VIP's owner until an agent takes over. Agents then skip the address conflict check, which would otherwise
/// detect the previous load balancer.
pub const FOREIGN_OWNER: &str = "another-load-balancer";

/// The addresses that the allocator gave a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Granted {
    /// Whether the addresses are local or routed. The group's mode is copied here, so that it still applies after the
    /// group is deleted.
    pub announce: Announce,
    /// Each address, paired with its ServiceGroup's name if known. The order matches the Service's status.
    pub addresses: Vec<(IpAddr, Option<String>)>,
}

impl Granted {
    /// Whether `ip` is one of the allocated addresses.
    pub fn contains(&self, ip: IpAddr) -> bool {
        self.addresses.iter().any(|(granted_ip, _)| *granted_ip == ip)
    }

    /// Returns the names of the groups that the addresses came from, without duplicates, in the order of `addresses`.
    pub fn groups(&self) -> Vec<&str> {
        let mut groups: Vec<&str> = Vec::new();
        for group in self.addresses.iter().filter_map(|(_, group)| group.as_deref()) {
            if !groups.contains(&group) {
                groups.push(group);
            }
        }
        groups
    }

    /// The addresses that came from a group.
    pub fn addresses_from(&self, group: &str) -> Vec<IpAddr> {
        let from_group = self.addresses.iter().filter(|(_, from)| from.as_deref() == Some(group));
        from_group.map(|(ip, _)| *ip).collect()
    }

    /// Builds the [`GRANTED`] condition for `service`. Keeps the existing `lastTransitionTime` if the condition was
    /// already `True`.
    pub fn condition(&self, service: &Service, now: Timestamp) -> Condition {
        let reason = match self.announce {
            Announce::Local => "Local",
            Announce::Remote => "Remote",
            Announce::Auto => "Auto",
        };
        let mut message = String::new();
        for (ip, group) in &self.addresses {
            let separator = if message.is_empty() { "" } else { ", " };
            let _ = match group {
                Some(group) => write!(message, "{separator}{ip} from {group}"),
                None => write!(message, "{separator}{ip}"),
            };
        }
        updated_condition(conditions(service), GRANTED, true, reason, message, now)
    }
}

/// The `nodeSelector` of each group that a Service's addresses came from, keyed by group name. The Service's status
/// holds this copy so that a selector still applies after its group is deleted, even on agents that start later.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeSelectors(pub BTreeMap<String, LabelSelector>);

impl NodeSelectors {
    /// Pairs each address in `granted` with its group's selector. Addresses without a valid selector are omitted.
    pub fn by_address(self, granted: &Granted) -> Vec<(IpAddr, Arc<Selector>)> {
        let mut selectors = Vec::new();
        for (group, selector) in self.0 {
            let Ok(selector) = Selector::try_from(selector).map(Arc::new) else {
                continue;
            };
            let addresses = granted.addresses_from(&group).into_iter();
            selectors.extend(addresses.map(|ip| (ip, selector.clone())));
        }
        selectors
    }

    /// Builds the [`NODE_SELECTOR`] condition. Returns `None` if there are no selectors, or if the message would be
    /// longer than [`MAX_RECORD_BYTES`].
    pub fn condition(&self, service: &Service, now: Timestamp) -> Option<Condition> {
        let message = serde_json::to_string(&self.0).ok()?;
        let is_recorded = !self.0.is_empty() && message.len() <= MAX_RECORD_BYTES;
        is_recorded.then(|| updated_condition(conditions(service), NODE_SELECTOR, true, "Recorded", message, now))
    }
}

/// How each of a Service's addresses is announced, or why it isn't.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Announced(pub BTreeMap<IpAddr, Announcer>);

/// How an address is announced, or why it isn't.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Announcer {
    /// A single node announces the address with ARP or NDP.
    Local {
        /// Name of the announcing node.
        node: String,
        /// Name of the interface that has the address.
        interface: String,
    },
    /// Every eligible node has the address on its dummy interface, and routers choose among those nodes.
    Routed {
        /// Describes a problem that a node has reported for this address, if any.
        remark: Option<String>,
    },
    /// No node announces the address.
    Nobody {
        /// The condition's machine-readable reason, such as `NoSubnet`. It must contain only letters. If several
        /// addresses are unannounced, the condition uses the first address's reason.
        reason: &'static str,
        /// A message that explains the cause and how to fix it.
        why: String,
    },
}

/// How one VIP is announced, according to a Service's record. The texts are only for showing to people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnnouncedEntry<'a> {
    /// The VIP is local (layer 2). The fields name the node and the interface that announce it.
    Local(String, String),
    /// The VIP is routed (BGP). The field describes the problem if a node has reported one.
    Routed(Option<&'a str>),
    /// No node announces the VIP. The field explains why.
    Nobody(&'a str),
}

impl Announced {
    /// Whether `service` already has the condition that [`Self::condition`] builds.
    pub fn is_set_on(&self, service: &Service, now: Timestamp) -> bool {
        condition(service, ANNOUNCED) == Some(&self.condition(service, now))
    }

    /// Builds the [`ANNOUNCED`] condition for `service`. Keeps the existing `lastTransitionTime` unless the condition
    /// changes between `True` and `False`. The message has an entry for each VIP, in the form `IP TEXT` or
    /// `IP TEXT: DETAILS`, so that the plugin can show each VIP's details to users who can't read LBNodes.
    pub fn condition(&self, service: &Service, now: Timestamp) -> Condition {
        let mut message = String::new();
        let mut reason = "Announced";
        let mut is_true = true;

        for (ip, announcer) in &self.0 {
            let separator = if message.is_empty() { "" } else { "; " };
            let _ = match announcer {
                Announcer::Local { node, interface } => write!(message, "{separator}{ip} by {node} ({interface})"),
                Announcer::Routed { remark: None } => write!(message, "{separator}{ip} routed"),
                Announcer::Routed { remark: Some(remark) } => {
                    if is_true {
                        reason = "PartlyAnnounced";
                    }
                    write!(message, "{separator}{ip} routed: {}", escape_separator(remark))
                }
                Announcer::Nobody { reason: cause, why } => {
                    if is_true {
                        (reason, is_true) = (cause, false);
                    }
                    write!(message, "{separator}{ip} by nobody: {}", escape_separator(why))
                }
            };
        }

        updated_condition(conditions(service), ANNOUNCED, is_true, reason, message, now)
    }
}

/// The elected owner of each of a Service's local VIPs. Stored as JSON in the [`OWNERS`] condition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owners {
    /// Checksum of the [`ANNOUNCED`] condition's message. It is written only because 0.13.0 needs it to read the
    /// condition.
    #[serde(skip_deserializing)]
    checksum: u32,
    /// The elected node for each local VIP.
    pub addresses: BTreeMap<IpAddr, Owner>,
    /// Addresses that have worked in the past, but that have no owner now.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    served: BTreeSet<IpAddr>,
    /// The VIPs that no node announces. Only set if the [`ANNOUNCED`] condition covers several VIPs, because its status
    /// is otherwise enough.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unannounced: BTreeSet<IpAddr>,
}

/// The node elected to announce a local VIP.
#[skip_serializing_none]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Owner {
    /// Name of the elected node.
    pub node: String,
    /// The interface on which the node announces the VIP. `None` if the node isn't announcing it.
    pub interface: Option<String>,
    /// MAC address of another host that already uses the VIP. Set only if that conflict prevents the node from
    /// announcing the VIP.
    pub foreign_host: Option<String>,
}

impl Owners {
    /// Builds the [`OWNERS`] condition that accompanies the `announced` condition, which was built from `announcers`.
    /// `served` lists the addresses that were announced in the past. Returns `None` if there is nothing to record.
    pub fn condition(
        addresses: BTreeMap<IpAddr, Owner>,
        mut served: BTreeSet<IpAddr>,
        announcers: &Announced,
        announced: &Condition,
    ) -> Option<Condition> {
        let mut unannounced = BTreeSet::new();
        if announcers.0.len() > 1 {
            let entries = announcers
                .0
                .iter()
                .filter(|(_, it)| matches!(it, Announcer::Nobody { .. }));
            unannounced.extend(entries.map(|(ip, _)| *ip));
        }
        if addresses.is_empty() && served.is_empty() && unannounced.is_empty() {
            return None;
        }

        served.retain(|ip| addresses.get(ip).is_none_or(|owner| owner.interface.is_none()));
        let owners = Self {
            checksum: checksum(announced),
            addresses,
            served,
            unannounced,
        };
        Some(Condition {
            type_: OWNERS.into(),
            status: "True".into(),
            reason: "Recorded".into(),
            message: serde_json::to_string(&owners).ok()?,
            ..announced.clone()
        })
    }
}

/// The message of the [`FOREIGN_REQUEST`] condition. Later releases must compute the same digests, or an upgrade would
/// look like an edit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestRecord {
    /// The digest of the last settled static IPs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub addresses: Option<String>,
    /// The digest of the last settled pool name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pool: Option<String>,
    /// Digests of the keys and values that lost against the same annotation with another prefix. Removing the winner
    /// isn't an edit.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shadowed: Vec<String>,
    /// Whether the foreign sharing key has taken effect.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub sharing: bool,
    /// Whether the fields above are unknown, because the installation ignores other load balancers' annotations.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub ignored: bool,
    /// The digest of the last settled `purelb.io/service-group`. Empty if there is none, and absent up to 0.13.0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub groups: Option<String>,
    /// The digest of the last settled `spec.externalIPs`. Known only if `groups` is present.
    #[serde(rename = "externalIPs", skip_serializing_if = "String::is_empty")]
    pub external_ips: String,
}

/// The 32-bit FNV-1a hash of a condition's message.
fn checksum(condition: &Condition) -> u32 {
    condition
        .message
        .bytes()
        .map(u32::from)
        .fold(0x811c_9dc5, |hash, byte| (hash ^ byte).wrapping_mul(0x0100_0193))
}

/// Replaces `; ` with `, `. Semicolons separate the entries in the [`ANNOUNCED`] message, so `text` could otherwise be
/// parsed as additional entries.
fn escape_separator(text: &str) -> String {
    text.replace("; ", ", ")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    fn service_with(condition: &Condition) -> Service {
        serde_json::from_value(json!({"status": {"conditions": [condition]}})).unwrap()
    }

    #[test]
    fn granted_condition_round_trips() {
        for announce in [Announce::Local, Announce::Remote, Announce::Auto] {
            let granted = Granted {
                announce,
                addresses: vec![
                    (ip("10.0.0.1"), Some("default".into())),
                    (ip("fd00::1"), Some("a.b".into())),
                    (ip("10.0.0.2"), None),
                ],
            };
            let service = service_with(&granted.condition(&Service::default(), Timestamp::now()));

            assert_eq!(ServiceRecord::read(&service).granted(), Some(granted.clone()));
            assert_eq!(
                granted.condition(&service, Timestamp::now()),
                condition(&service, GRANTED).unwrap().clone()
            );
            assert_eq!(granted.groups(), ["default", "a.b"]);
            assert!(granted.contains(ip("10.0.0.2")) && !granted.contains(ip("10.0.0.3")));
        }
    }

    #[test]
    fn only_true_granted_condition_counts() {
        let forged: Service = serde_json::from_value(json!({
            "metadata": {"annotations": {"purelb.io/allocated-by": "PureLB", "purelb.io/allocated-from": "default"}},
            "status": {"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}]}},
        }))
        .unwrap();
        assert_eq!(ServiceRecord::read(&forged).granted(), None);

        for (type_, is_true, message) in [
            (GRANTED, false, "10.0.0.1 from default"),
            (ANNOUNCED, true, "10.0.0.1 from default"),
            (GRANTED, true, "nothing at all"),
            (GRANTED, true, ""),
        ] {
            let service = service_with(&updated_condition(
                &[],
                type_,
                is_true,
                "Local",
                message.into(),
                Timestamp::now(),
            ));
            assert_eq!(ServiceRecord::read(&service).granted(), None, "{type_} {message}");
        }
    }

    #[test]
    fn owners_lists_only_local_announcers() {
        let nobody = Announcer::Nobody {
            reason: "NoSubnet",
            why: "no node has 10.1.0.0/16; 10.0.0.9 by evil (eth0)".into(),
        };
        let local = |node: &str, interface: &str| Announcer::Local {
            node: node.into(),
            interface: interface.into(),
        };
        let routed = |remark: Option<&str>| Announcer::Routed {
            remark: remark.map(ToOwned::to_owned),
        };

        let announced = Announced(BTreeMap::from([
            (ip("10.0.0.1"), local("node1", "eth0")),
            (ip("10.0.0.2"), local("node2.example.org", "a (b)")),
            (ip("10.0.0.3"), routed(None)),
            (
                ip("10.0.0.4"),
                routed(Some("on node n: no router hears of it; 10.0.0.8 by evil (eth0)")),
            ),
            (ip("10.1.0.1"), nobody),
        ]));

        let service = service_with(&announced.condition(&Service::default(), Timestamp::now()));
        let written = condition(&service, ANNOUNCED).unwrap();
        assert_eq!(
            written.message,
            "10.0.0.1 by node1 (eth0); 10.0.0.2 by node2.example.org (a (b)); 10.0.0.3 routed; \
             10.0.0.4 routed: on node n: no router hears of it, 10.0.0.8 by evil (eth0); \
             10.1.0.1 by nobody: no node has 10.1.0.0/16, 10.0.0.9 by evil (eth0)"
        );
        assert_eq!(
            (written.status.as_str(), written.reason.as_str()),
            ("False", "NoSubnet")
        );

        let partly = Announced(BTreeMap::from([
            (ip("10.0.0.3"), routed(Some("on node n: no router hears of it"))),
            (ip("10.0.0.5"), routed(None)),
        ]));
        let partly_condition = partly.condition(&Service::default(), Timestamp::now());
        assert_eq!(
            (partly_condition.status.as_str(), partly_condition.reason.as_str()),
            ("True", "PartlyAnnounced")
        );

        let owners = ServiceRecord::read(&service).owners();
        assert_eq!(owners.len(), 2);
        assert_eq!(owners[&ip("10.0.0.2")], ("node2.example.org".into(), "a (b)".into()));
        assert!(ServiceRecord::read(&Service::default()).owners().is_empty());
    }

    #[test]
    fn owners_are_read_from_json_whatever_the_wording() {
        let announced =
            |message: &str| updated_condition(&[], ANNOUNCED, true, "Announced", message.into(), Timestamp::MIN);
        let owner = Owner {
            node: "node1".into(),
            interface: Some("eth0".into()),
            foreign_host: None,
        };
        let addresses = [(ip("10.0.0.1"), owner)].into();
        let typed = Owners::condition(
            addresses,
            BTreeSet::new(),
            &Announced::default(),
            &announced("any wording"),
        )
        .unwrap();

        for message in ["any wording", "10.0.0.1 by node2 (eth0)"] {
            let mut service = Service::default();
            service.status.get_or_insert_default().conditions = Some(vec![announced(message), typed.clone()]);
            assert_eq!(ServiceRecord::read(&service).owners()[&ip("10.0.0.1")].0, "node1");
        }
    }

    #[test]
    fn route_is_found_whatever_the_wording() {
        let routed_since = |is_true, message: &str| {
            let announced = updated_condition(&[], ANNOUNCED, is_true, "Any", message.into(), Timestamp::UNIX_EPOCH);
            ServiceRecord::read(&service_with(&announced)).routed_since()
        };

        assert_eq!(routed_since(true, "all is well"), Some(Timestamp::UNIX_EPOCH));
        assert_eq!(routed_since(false, "10.9.0.1 has no session"), None);

        // Releases before 0.3 stored their owners only in the message.
        assert_eq!(routed_since(true, "10.0.0.1 by node1 (eth0)"), None);
    }

    /// The entries of a Service with these VIPs, after the `Announced` message was replaced.
    fn read_entries(announcers: &Announced, message: &str, has_owners: bool) -> String {
        let mut announced = announcers.condition(&Service::default(), Timestamp::UNIX_EPOCH);
        let owners = Owners::condition(BTreeMap::new(), BTreeSet::new(), announcers, &announced);
        announced.message = message.to_owned();

        let mut service = service_with(&announced);
        let conditions = service
            .status
            .get_or_insert_default()
            .conditions
            .get_or_insert_default();
        conditions.extend(owners.filter(|_| has_owners));
        format!(
            "{:?}",
            ServiceRecord::read(&service)
                .announcements()
                .into_values()
                .collect::<Vec<_>>()
        )
    }

    #[test]
    fn state_of_each_vip_is_read_whatever_the_wording() {
        let routed = (ip("10.9.0.1"), Announcer::Routed { remark: None });
        let why = String::new();
        let nobody = (
            ip("fd00::1"),
            Announcer::Nobody {
                reason: "NoSession",
                why,
            },
        );
        let mixed = Announced([routed.clone(), nobody.clone()].into());

        let entries = read_entries(&Announced([routed].into()), "10.9.0.1 by nobody: remark", true);
        assert_eq!(entries, r#"[Routed(Some("remark"))]"#);
        let entries = read_entries(&Announced([nobody].into()), "fd00::1 routed: cause", true);
        assert_eq!(entries, r#"[Nobody("cause")]"#);

        let expected = r#"[Routed(None), Nobody("cause")]"#;
        assert_eq!(
            read_entries(&mixed, "10.9.0.1 works; fd00::1 fails: cause", true),
            expected
        );
        // Up to 0.13.0, only the message told the two apart.
        assert_eq!(
            read_entries(&mixed, "10.9.0.1 routed; fd00::1 by nobody: cause", false),
            expected
        );
    }

    proptest! {
        #[test]
        fn condition_parsers_never_panic(message in ".{0,80}", type_ in "purelb.io/(Granted|Announced)") {
            let service = service_with(&updated_condition(&[], &type_, true, "Local", message, Timestamp::now()));
            let _ = (ServiceRecord::read(&service).granted(), ServiceRecord::read(&service).owners());
        }
    }
}
