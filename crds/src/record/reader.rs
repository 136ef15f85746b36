//! Reads a Service's record. No other module knows how the conditions are parsed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;
use serde::de::DeserializeOwned;

use super::{
    ALLOCATED, ANNOUNCED, AnnouncedEntry, FOREIGN_REQUEST, GRANTED, Granted, MAX_RECORD_BYTES, NODE_SELECTOR,
    NodeSelectors, OWNERS, Owners, RequestRecord, WAS_ANNOUNCED, conditions, legacy_text,
};
use crate::Announce;
use crate::conflict::{self, Conflict};
use crate::restrictions::{self, Restrictions};

/// What the allocator has recorded about a Service, in any release's format.
///
/// Reading a record only finds its conditions, and allocates nothing. A message is parsed when its contents are asked
/// for, because most readers need one condition, and a message can have 32 KiB.
#[derive(Clone, Copy, Debug, Default)]
pub struct ServiceRecord<'a> {
    allocated: Option<&'a Condition>,
    announced: Option<&'a Condition>,
    conflict: Option<&'a Condition>,
    foreign_request: Option<&'a Condition>,
    granted: Option<&'a Condition>,
    node_selector: Option<&'a Condition>,
    owners: Option<&'a Condition>,
    restrictions: Option<&'a Condition>,
    served: Option<&'a Condition>,
    was_announced: Option<&'a Condition>,
}

impl<'a> ServiceRecord<'a> {
    /// Finds the allocator's conditions in a Service's status.
    pub fn read(service: &'a Service) -> Self {
        let mut record = Self::default();
        for condition in conditions(service) {
            let field = match condition.type_.as_str() {
                ALLOCATED => &mut record.allocated,
                ANNOUNCED => &mut record.announced,
                conflict::CONDITION => &mut record.conflict,
                FOREIGN_REQUEST => &mut record.foreign_request,
                GRANTED => &mut record.granted,
                NODE_SELECTOR => &mut record.node_selector,
                OWNERS => &mut record.owners,
                restrictions::CONDITION => &mut record.restrictions,
                super::SERVED => &mut record.served,
                WAS_ANNOUNCED => &mut record.was_announced,
                _ => continue,
            };
            field.get_or_insert(condition);
        }
        record
    }

    // ---- Allocation ----

    /// The [`ALLOCATED`] condition, whose message is for people.
    pub const fn allocated(&self) -> Option<&'a Condition> {
        self.allocated
    }

    /// Whether the Service's request was met, fully or in part.
    pub fn is_allocated(&self) -> bool {
        self.allocated.is_some_and(is_true)
    }

    /// When the Service's request was refused, if it still is.
    pub fn refused_since(&self) -> Option<Timestamp> {
        false_since(self.allocated?)
    }

    /// Whether a release that wrote no [`GRANTED`] condition kept the Service's addresses after their group was deleted.
    pub fn has_outlived_group(&self) -> bool {
        self.allocated
            .is_some_and(|allocated| allocated.message == legacy_text::POOL_GONE_MESSAGE)
    }

    /// The allocated addresses. Returns `None` if the [`GRANTED`] condition is missing, isn't `True`, or has no valid
    /// address.
    pub fn granted(&self) -> Option<Granted> {
        let condition = self.granted.filter(|condition| is_true(condition))?;
        let announce = match condition.reason.as_str() {
            "Local" => Announce::Local,
            "Remote" => Announce::Remote,
            _ => Announce::Auto,
        };

        let entries = condition.message.split(", ").filter_map(|entry| {
            let (ip, group) = match entry.split_once(" from ") {
                Some((ip, group)) => (ip, Some(group.to_owned())),
                None => (entry, None),
            };
            Some((ip.parse().ok()?, group))
        });
        let addresses: Vec<_> = entries.collect();
        (!addresses.is_empty()).then_some(Granted { announce, addresses })
    }

    /// The time of the [`GRANTED`] condition, even if the condition is invalid.
    pub fn granted_since(&self) -> Option<Timestamp> {
        Some(self.granted?.last_transition_time.0)
    }

    /// The node selectors of the Service's groups. There are none if the condition is too long or invalid.
    pub fn node_selectors(&self) -> NodeSelectors {
        let condition = self.node_selector.filter(|it| it.message.len() <= MAX_RECORD_BYTES);
        NodeSelectors(condition.and_then(parse_json).unwrap_or_default())
    }

    /// The other restrictions of the Service's groups. There are none if the condition is invalid.
    pub fn restrictions(&self) -> Restrictions {
        Restrictions(self.restrictions.and_then(parse_json).unwrap_or_default())
    }

    /// The settled values of the settings whose edits move the Service.
    pub fn request(&self) -> Option<RequestRecord> {
        parse_json(self.foreign_request?)
    }

    /// Like [`Self::request`], but only if the record covers MetalLB's and Cilium's annotations.
    pub fn foreign_request(&self) -> Option<RequestRecord> {
        self.request().filter(|record| !record.ignored)
    }

    /// The Service's custom class, and the namespace of the installation that serves it.
    pub(crate) fn served_class(&self) -> Option<(&'a str, &'a str)> {
        let served = self.served.filter(|served| is_true(served))?;
        served.message.split_once(super::NAMESPACE_SEPARATOR)
    }

    // ---- Announcement ----

    /// The [`ANNOUNCED`] condition, whose message is for people.
    pub const fn announced(&self) -> Option<&'a Condition> {
        self.announced
    }

    /// Whether every address that the nodes have reported on is announced.
    pub fn is_announced(&self) -> bool {
        self.announced.is_some_and(is_true)
    }

    /// Since when at least one address has been unannounced.
    pub fn unannounced_since(&self) -> Option<Timestamp> {
        false_since(self.announced?)
    }

    /// The node and interface that announce each local VIP.
    pub fn owners(&self) -> BTreeMap<IpAddr, (String, String)> {
        if let Some(owners) = self.current_owners() {
            let entries = owners.addresses.into_iter();
            let local = entries.filter_map(|(ip, owner)| Some((ip, (owner.node, owner.interface?))));
            return local.collect();
        }

        // Every release that writes `ForeignRequest` also writes `Owners`, if there are any.
        let stored = self.announced.filter(|_| self.foreign_request.is_none());
        let owners = stored
            .into_iter()
            .flat_map(|announced| legacy_text::parse_owners(&announced.message));
        owners
            .map(|(ip, node, interface)| (ip, (node.to_owned(), interface.to_owned())))
            .collect()
    }

    /// Parses the [`OWNERS`] condition. Returns `None` if it is missing or invalid, or if no node has reported on the
    /// Service.
    pub fn current_owners(&self) -> Option<Owners> {
        parse_json(self.announced.and(self.owners)?)
    }

    /// The VIPs that have an owner now, or are known to have worked in the past.
    pub fn served_addresses(&self) -> BTreeSet<IpAddr> {
        let owners = self.owners.and_then(parse_json::<Owners>);
        let mut served = owners.map(|owners| owners.served).unwrap_or_default();
        served.extend(self.owners().into_keys());
        served
    }

    /// If all of the Service's VIPs are routed and count as announced, returns the time of the [`ANNOUNCED`] condition.
    /// Routes beside a local or unannounced VIP don't count, because [`Self::served_addresses`] lists them once they
    /// work.
    pub fn routed_since(&self) -> Option<Timestamp> {
        let has_route = self.is_announced() && self.owners().is_empty();
        has_route.then_some(self.announced?.last_transition_time.0)
    }

    /// What the [`WAS_ANNOUNCED`] condition says, if the Service has one.
    pub fn was_announced(&self) -> Option<bool> {
        self.was_announced.map(is_true)
    }

    /// The address conflicts that keep VIPs unannounced. Malformed entries are skipped.
    pub fn conflicts(&self) -> BTreeMap<IpAddr, Conflict> {
        let Some(reported) = self.conflict.filter(|reported| is_true(reported)) else {
            return BTreeMap::new();
        };
        if let Some(owners) = self.current_owners() {
            let entries = owners.addresses.iter();
            return entries
                .filter_map(|(ip, owner)| Some((*ip, Conflict::parse(&owner.node, owner.foreign_host.as_ref()?)?)))
                .collect();
        }

        legacy_text::parse_conflicts(&reported.message)
            .filter_map(|(ip, node, mac)| Some((ip, Conflict::parse(node, mac)?)))
            .collect()
    }

    /// How each VIP is announced, for users who can't read LBNodes. VIPs on which no node has reported are left out.
    pub fn announcements(&self) -> BTreeMap<IpAddr, AnnouncedEntry<'a>> {
        let details = split_details(self.announced.map_or("", |announced| &announced.message));
        let unannounced = self.unannounced(&details);

        let mut entries = BTreeMap::new();
        for (ip, details) in details {
            let entry = if unannounced.contains(&ip) {
                AnnouncedEntry::Nobody(details.unwrap_or_default())
            } else {
                AnnouncedEntry::Routed(details)
            };
            entries.insert(ip, entry);
        }

        let owners = self.owners().into_iter();
        entries.extend(owners.map(|(ip, (node, interface))| (ip, AnnouncedEntry::Local(node, interface))));
        entries
    }

    /// Which of the VIPs in `details` no node announces.
    fn unannounced(&self, details: &BTreeMap<IpAddr, Option<&str>>) -> BTreeSet<IpAddr> {
        let Some(announced) = self.announced.filter(|announced| !is_true(announced)) else {
            return BTreeSet::new();
        };
        if details.len() == 1 {
            return details.keys().copied().collect();
        }

        match self.current_owners() {
            Some(owners) if !owners.unannounced.is_empty() => owners.unannounced,
            _ => legacy_text::parse_unannounced(&announced.message).collect(),
        }
    }
}

/// Returns the VIPs in the [`ANNOUNCED`] message, each with its details if it has any.
fn split_details(message: &str) -> BTreeMap<IpAddr, Option<&str>> {
    let entries = message.split("; ").filter_map(|entry| {
        let (ip, text) = entry.split_once(' ')?;
        Some((ip.parse().ok()?, text.split_once(": ").map(|(_, details)| details)))
    });
    entries.collect()
}

fn is_true(condition: &Condition) -> bool {
    condition.status == "True"
}

fn false_since(condition: &Condition) -> Option<Timestamp> {
    (condition.status == "False").then_some(condition.last_transition_time.0)
}

fn parse_json<T: DeserializeOwned>(condition: &Condition) -> Option<T> {
    serde_json::from_str(&condition.message).ok()
}
