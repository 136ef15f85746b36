//! The reasons why a Service gets no address, with user-facing messages.
//!
//! A user may only have access to one namespace, so messages never name Services in other namespaces: see
//! [`RedactedServices`].

use std::net::IpAddr;

use crds::event::truncate;
use crds::{Family, ServiceKey};

use super::addresses::claim::ServicePort;
use super::addresses::foreign_hosts::ForeignHost;
use super::addresses::ipam_query::IpamError;
use crate::allocation::message_parts::{RedactedServices, join_limited};

/// A reason why a Service gets no address. The message names the object concerned, and suggests a fix if there is one.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The requested group does not exist or was rejected.
    #[error("unknown pool \"{group}\"{}", existing_groups_hint(existing))]
    UnknownGroup {
        group: String,
        /// The names of all valid groups.
        existing: Vec<String>,
    },
    /// The Service names no group, the `default` group doesn't exist, and other groups are for other namespaces.
    #[error(
        "no ServiceGroup lists or selects namespace \"{namespace}\", and none is named \"default\"; give the namespace \
         the labels that a group selects, or add it to a group's namespaces. Existing groups: {}",
        join_limited(existing, ", ")
    )]
    NamespaceUnserved { namespace: String, existing: Vec<String> },
    /// The requested group exists, but is invalid.
    #[error("no usable pool: ServiceGroup \"{group}\" assigns no addresses: {reason}")]
    Rejected { group: String, reason: String },
    /// The group's external provider hasn't replied yet.
    #[error("waiting for an address from the provider of pool \"{group}\"")]
    Awaited { group: String },
    /// The group's provider failed to assign an address.
    #[error("pool \"{group}\": its provider \"{provider}\" {error}")]
    Provider {
        group: String,
        provider: String,
        error: IpamError,
    },
    /// Every address is in use.
    #[error(
        "{}{}; {})",
        exhausted_prefix(group, service, *lacks_consent),
        describe_usage(group, *family, *used, holders, (*excluded, *reservations), foreign_hosts),
        exhausted_advice(*lacks_consent)
    )]
    Exhausted {
        group: String,
        family: Family,
        service: ServiceKey,
        /// The number of addresses that Services hold.
        used: u64,
        /// The first few Services that hold addresses in the group.
        holders: Box<RedactedServices>,
        /// The number of reserved or quarantined addresses.
        excluded: u64,
        /// The number of unused addresses that reservations keep for other Services.
        reservations: u32,
        /// The first few quarantined addresses. One extra entry signals that the list is truncated.
        foreign_hosts: Box<[(IpAddr, ForeignHost)]>,
        /// Whether a Service in another namespace holds an address with the same sharing key, but the two Services
        /// haven't both allowed sharing across namespaces.
        lacks_consent: bool,
    },
    /// The group has no range in the requested IP family.
    #[error(
        "pool \"{group}\" has no {family} range for {service}: add one to the ServiceGroup, or change \
         spec.ipFamilyPolicy or spec.ipFamilies"
    )]
    NoFamily {
        group: String,
        family: Family,
        service: ServiceKey,
    },
    /// The group's pools specify only the host part of IPv6 addresses, and the nodes' prefix hasn't been detected yet.
    #[error(
        "ServiceGroup \"{0}\" is waiting for the nodes' IPv6 prefix: see the PROBLEM column of kubectl get \
        servicegroups"
    )]
    NoPrefix(String),
    /// The group has `spec.disabled` set.
    #[error("ServiceGroup \"{0}\" is disabled: use another ServiceGroup, or remove spec.disabled from this one")]
    Disabled(String),
    /// The Service names no group, and the `default` group's `serviceSelector` doesn't match it.
    #[error(
        "no ServiceGroup is open to this Service: the serviceSelector of \"{0}\" does not select it; name a group in \
         purelb.io/service-group"
    )]
    NotSelected(String),
    /// Several groups were tried, and none of them could assign an address.
    #[error(
        "no ServiceGroup can serve {service}: {}; name another one in purelb.io/service-group, or add a range to one \
         of these",
        summarize_refusals(refusals)
    )]
    AllGroupsFailed {
        service: ServiceKey,
        /// One refusal per group.
        refusals: Vec<Self>,
    },
    /// The requested address is in no group.
    #[error("\"{ip}\" does not belong to any group{}", ranges_hint(pools, Family::of(*ip)))]
    NotInAnyGroup {
        ip: IpAddr,
        /// The existing ranges in the same IP family, each with its group name.
        pools: Vec<String>,
    },
    /// `purelb.io/addresses` contains an invalid IP address.
    #[error("invalid user-specified address: \"{0}\" in purelb.io/addresses: write IP addresses, separated by commas")]
    InvalidAddress(String),
    /// Another load balancer's static IP annotation contains an invalid IP address.
    #[error("invalid user-specified address: \"{text}\" in {key}: write IP addresses, separated by commas")]
    InvalidForeignAddress { key: &'static str, text: String },
    /// `spec.loadBalancerIP` is not a valid IP address.
    #[error("invalid spec.loadBalancerIP \"{0}\": write one IPv4 or IPv6 address")]
    InvalidLoadBalancerIp(String),
    /// The requested address's family is not in `spec.ipFamilies`.
    #[error(
        "\"{ip}\" is an {} address, but spec.ipFamilies has no {0}: request another address, or add the family",
        Family::of(*ip)
    )]
    FamilyNotRequested { ip: IpAddr },
    /// Other Services hold the address, and the sharing keys are missing or differ.
    #[error(
        "{}{} (request another address; to share {ip}, use the same purelb.io/allow-shared-ip and different ports)",
        not_shared_prefix(service, *ip, *has_key),
        holders.join(",")
    )]
    NotShared {
        service: ServiceKey,
        ip: IpAddr,
        holders: RedactedServices,
        /// Whether the Service or a holder has a sharing key.
        has_key: bool,
    },
    /// Another load balancer serves a Service that holds the address. Sharing it would take that Service down, because
    /// the port filter only opens the ports of Bellwether's Services.
    #[error(
        "can't assign {ip} to \"{service}\", address also in use by {holders}, which another load balancer serves: \
         move that Service first (kubectl purelb move {}), or request another address",
        holders.named().first().map_or_else(|| "NAMESPACE/NAME".to_owned(), ToString::to_string)
    )]
    ServedByOther {
        service: ServiceKey,
        ip: IpAddr,
        holders: RedactedServices,
    },
    /// The Services that hold the requested address are themselves waiting for an address that this Service holds,
    /// either directly or through other Services.
    #[error(
        "deadlock: {ip} is in use by {holders}, and the Services are waiting for each other's addresses. To swap them, \
         move one Service to a spare address first, and then request its final address"
    )]
    Deadlock { ip: IpAddr, holders: RedactedServices },
    /// A host outside the cluster has the address.
    #[error("{ip} is in use by {host}: remove it from that host, or request another address")]
    ForeignHost { ip: IpAddr, host: ForeignHost },
    /// The address is reserved, for example because a node uses it.
    #[error("{ip} {reason} and cannot be assigned: request another address")]
    Reserved {
        ip: IpAddr,
        /// A phrase that follows the address in the message, such as "is a loopback address".
        reason: String,
    },
    /// A Service in another namespace holds the address, and at least one of the two Services doesn't allow sharing
    /// with the other's namespace.
    #[error(
        "can't change sharing key for \"{service}\", address also in use by a Service in another namespace (to share \
         {ip}, each Service must list the other's namespace in purelb.io/allow-shared-ip-namespaces). For this \
         one, run: kubectl annotate service -n {} {} purelb.io/allow-shared-ip-namespaces=OTHER_NAMESPACE",
        service.namespace, service.name
    )]
    OtherNamespace { service: ServiceKey, ip: IpAddr },
    /// One of the two Services that would share the address has `externalTrafficPolicy: Local`, and the other has a
    /// different policy or different Pods.
    #[error(
        "{ip} cannot be shared with {holder}: if one Service has externalTrafficPolicy Local, all must have it and \
         select the same Pods. Use Cluster, or another key in purelb.io/allow-shared-ip"
    )]
    OtherEndpoints { ip: IpAddr, holder: RedactedServices },
    /// Another Service already uses this port on the shared address.
    #[error(
        "port {port} on \"{ip}\" is already in use by {holder}: use another port, or another key in \
         purelb.io/allow-shared-ip"
    )]
    PortInUse {
        port: ServicePort,
        ip: IpAddr,
        /// The Service that already uses the port.
        holder: RedactedServices,
    },
    /// The Service requests a new address, but shares its current address with a Service that doesn't request the new
    /// one.
    #[error(
        "sharing key \"{key}\" is bound to {bound}, cannot use {requested}: request the same address in all Services \
         that share it, or use another key"
    )]
    KeyBoundElsewhere {
        key: String,
        /// The address that the Services currently share.
        bound: IpAddr,
        requested: IpAddr,
    },
    /// The group lists a namespace that is confined by `enforceNamespaces`. That closes the group to namespaces that it
    /// doesn't list, including this Service's namespace.
    #[error(
        "{}namespace denied: ServiceGroup \"{group}\" serves a confined namespace and does not serve \"{namespace}\": \
         {}",
        pinned_address_label(*pinned), confinement.explain_closure(group)
    )]
    GroupClosed {
        confinement: Box<Confinement>,
        group: String,
        namespace: String,
        /// The requested static IP, if the group was chosen because it contains that IP.
        pinned: Option<IpAddr>,
    },
    /// `enforceNamespaces` confines the Service's namespace to other groups.
    #[error(
        "{}namespace denied: namespace \"{namespace}\" may only use [{}], not ServiceGroup \"{group}\", because \
         ServiceGroup \"{enforced_by}\" confines it. For other addresses, create a second group that lists only this \
         namespace, and set namespaceDefault in one of its groups",
        pinned_address_label(*pinned), allowed_groups.join(" ")
    )]
    NamespaceConfined {
        namespace: String,
        /// The groups that list the namespace.
        allowed_groups: Vec<String>,
        enforced_by: Box<str>,
        group: String,
        /// The requested static IP, if the group was chosen because it contains that IP.
        pinned: Option<IpAddr>,
    },
    /// A group selects namespaces by label, and the labels of the Service's namespace haven't been read.
    #[error(
        "waiting for the labels of namespace \"{0}\", because a ServiceGroup has a namespaceSelector. If this lasts, \
         allow the ClusterRole purelb:allocator to get, list and watch namespaces"
    )]
    NamespaceUnknown(String),
    /// Another address would exceed the group's `maxAddressesPerNamespace`.
    #[error(
        "namespace limit reached: ServiceGroup \"{group}\" allows {limit} {family} address{} per namespace, and \
         \"{namespace}\" has {used}. Delete a Service, request fewer addresses, share one with \
         purelb.io/allow-shared-ip, or raise maxAddressesPerNamespace",
        if *limit == 1 { "" } else { "es" }
    )]
    NamespaceLimit {
        group: String,
        namespace: String,
        family: Family,
        limit: u32,
        /// The number of the group's addresses in `family` that the namespace holds.
        used: usize,
    },
    /// The Service's namespace is confined to several groups, and either none or more than one of them sets
    /// `namespaceDefault`.
    #[error("ambiguous namespace default: {0}")]
    Ambiguous(AmbiguousDefaultGroup),
    /// Multi-pool allocation is enabled, but the group also sets `balancePools`.
    #[error(
        "multi-pool and balancePools allocation are mutually exclusive for pool {0}: unset balancePools there, or \
         purelb.io/multi-pool here"
    )]
    MultiPoolBalanced(String),
    /// Multi-pool allocation is enabled, but the Service also has a sharing key.
    #[error(
        "multi-pool allocation cannot be combined with IP sharing (annotation purelb.io/allow-shared-ip): remove it, \
         or set purelb.io/multi-pool to \"false\""
    )]
    MultiPoolShared,
    /// Multi-pool allocation needs an address from each range, but some ranges are full.
    #[error(
        "no free address in {} of pool \"{group}\"; add a range to the ServiceGroup or delete a Service",
        ranges.join(", ")
    )]
    RangesFull {
        group: String,
        /// The ranges that are full, as they are written in the ServiceGroup.
        ranges: Vec<String>,
    },
    /// A refusal of what a reservation, or MetalLB's or Cilium's annotation `key`, requests.
    #[error("{refusal}{}", requested_suffix(key))]
    Requested { key: &'static str, refusal: Box<Self> },
}

/// The message suffix for [`Refusal::Requested`].
pub(crate) fn requested_suffix(key: &str) -> String {
    format!(" (requested by {key})")
}

/// The message prefix for [`Refusal::Exhausted`].
fn exhausted_prefix(group: &str, service: &ServiceKey, lacks_consent: bool) -> String {
    let detail = if lacks_consent {
        ", whose sharing key is in use in another namespace"
    } else {
        ""
    };
    format!("pool \"{group}\" exhausted: no available addresses for {service}{detail} (")
}

const fn exhausted_advice(lacks_consent: bool) -> &'static str {
    if lacks_consent {
        "to share that address, each Service must list the other's namespace in purelb.io/allow-shared-ip-namespaces"
    } else {
        "add a range to the ServiceGroup, delete a Service, or share an address with purelb.io/allow-shared-ip"
    }
}

/// Why a group is closed: it serves a namespace that may use only the groups that serve it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Confinement {
    pub member: Membership,
    /// The group that serves the namespace and sets `enforceNamespaces`.
    pub enforced_by: String,
}

/// How a group comes to serve a namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Membership {
    /// `spec.namespaces` has this name.
    Listed(String),
    /// This `spec.namespaceSelector` matches it. Selected namespaces come and go, so messages don't name them.
    Selected(String),
}

impl Confinement {
    /// Explains why `group` is closed to namespaces that it doesn't serve. The message suggests a fix that won't
    /// confine those namespaces too.
    pub fn explain_closure(&self, group: &str) -> String {
        let Self { member, enforced_by } = self;
        match member {
            Membership::Listed(namespace) if enforced_by == group => format!(
                "it has enforceNamespaces, and lists \"{namespace}\". Use another group. Adding a namespace to \
                 spec.namespaces would confine that one too"
            ),
            Membership::Listed(namespace) => format!(
                "it lists \"{namespace}\", which ServiceGroup \"{enforced_by}\" confines. To open it again, remove \
                 \"{namespace}\" from its spec.namespaces, and create a second group for that namespace"
            ),
            Membership::Selected(selector) if enforced_by == group => format!(
                "it has enforceNamespaces, and selects namespaces with the labels {selector}. Use another group. \
                 Labelling a namespace to match would confine that one too"
            ),
            Membership::Selected(selector) => format!(
                "its namespaceSelector {selector} matches a namespace that ServiceGroup \"{enforced_by}\" confines. \
                 To open it again, change the selector or that namespace's labels"
            ),
        }
    }
}

/// The message prefix for [`Refusal::NotShared`]. If a sharing key is involved, the wording matches PureLB's.
fn not_shared_prefix(service: &ServiceKey, ip: IpAddr, has_key: bool) -> String {
    if has_key {
        format!("can't change sharing key for \"{service}\", address also in use by ")
    } else {
        format!("can't assign {ip} to \"{service}\", address also in use by ")
    }
}

/// Several groups serve a namespace, and there is no single default among them.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AmbiguousDefaultGroup {
    /// None of the groups sets `namespaceDefault`.
    #[error(
        "namespace \"{namespace}\" is served by [{}] and none sets namespaceDefault; exactly one must",
        groups.join(" ")
    )]
    NoDefault {
        namespace: String,
        /// The groups that serve the namespace.
        groups: Vec<String>,
    },
    /// More than one of the groups sets `namespaceDefault`.
    #[error("namespace \"{namespace}\": [{}] all set namespaceDefault; exactly one must", groups.join(" "))]
    SeveralDefaults { namespace: String, groups: Vec<String> },
}

impl Refusal {
    /// Names the MetalLB or Cilium annotation that made the request, if there is one and the message lacks it.
    #[must_use]
    pub(crate) fn requested_by(self, key: Option<&'static str>) -> Self {
        match key {
            Some(key) if self.annotation().is_none() => Self::Requested {
                key,
                refusal: self.into(),
            },
            _ => self,
        }
    }

    /// The MetalLB or Cilium annotation that made the refused request, if any.
    pub const fn annotation(&self) -> Option<&'static str> {
        match self {
            Self::Requested { key, .. } | Self::InvalidForeignAddress { key, .. } => Some(*key),
            _ => None,
        }
    }

    /// The refusal without the annotation that made the request. Use it to match on the kind of refusal.
    pub fn cause(&self) -> &Self {
        match self {
            Self::Requested { refusal, .. } => refusal,
            other => other,
        }
    }

    /// The `reason` for the Service's `Allocated` condition.
    pub fn condition_reason(&self) -> &'static str {
        match self {
            Self::UnknownGroup { .. } | Self::NamespaceUnserved { .. } => "UnknownPool",
            Self::Rejected { .. } | Self::Disabled(_) | Self::NoPrefix(_) | Self::NotSelected(_) => "NoUsablePool",
            Self::AllGroupsFailed { refusals, .. } => {
                Self::most_relevant(refusals).map_or("NoUsablePool", Self::condition_reason)
            }
            Self::Awaited { .. } => "Awaited",
            Self::Provider { error, .. } => match error {
                IpamError::Exhausted(_) => "PoolExhausted",
                IpamError::MissingFamily(_) => "NoPoolOfFamily",
                IpamError::Unreachable { .. }
                | IpamError::Untrusted { .. }
                | IpamError::Timeout
                | IpamError::ConcurrentChange(_) => "ProviderUnavailable",
                IpamError::Refused(_) => "ProviderRefused",
                _ => "ProviderMistaken",
            },
            Self::Exhausted { .. } | Self::RangesFull { .. } => "PoolExhausted",
            Self::NoFamily { .. } => "NoPoolOfFamily",
            Self::NotInAnyGroup { .. } => "AddressNotInPool",
            Self::InvalidAddress(_)
            | Self::InvalidForeignAddress { .. }
            | Self::InvalidLoadBalancerIp(_)
            | Self::FamilyNotRequested { .. } => "InvalidAddresses",
            Self::NotShared { .. }
            | Self::ServedByOther { .. }
            | Self::KeyBoundElsewhere { .. }
            | Self::OtherNamespace { .. }
            | Self::Deadlock { .. }
            | Self::OtherEndpoints { .. } => "SharingKeyConflict",
            Self::ForeignHost { .. } => "AddressConflict",
            Self::Reserved { .. } => "AddressReserved",
            Self::PortInUse { .. } => "PortConflict",
            Self::GroupClosed { .. } | Self::NamespaceConfined { .. } => "NamespaceDenied",
            Self::NamespaceUnknown(_) => "NamespaceUnknown",
            Self::NamespaceLimit { .. } => "NamespaceLimitReached",
            Self::Ambiguous(_) => "AmbiguousNamespaceDefault",
            Self::MultiPoolBalanced(_) | Self::MultiPoolShared => "MultiPoolRefused",
            Self::Requested { refusal, .. } => refusal.condition_reason(),
        }
    }

    /// The fixed start of the message, which identifies the cause. A change in the rest of the message, such as the
    /// number of used addresses, doesn't cause a new event.
    pub fn message_prefix(&self) -> String {
        match self.cause() {
            Self::UnknownGroup { group, .. } => format!("unknown pool \"{group}\""),
            Self::NamespaceUnserved { namespace, .. } => {
                format!("no ServiceGroup lists or selects namespace \"{namespace}\"")
            }
            Self::Exhausted {
                group,
                service,
                lacks_consent,
                ..
            } => exhausted_prefix(group, service, *lacks_consent),
            Self::NotInAnyGroup { ip, .. } => format!("\"{ip}\" does not belong to any group"),
            Self::NotShared {
                service, ip, has_key, ..
            } => not_shared_prefix(service, *ip, *has_key),
            Self::ForeignHost { ip, host } => {
                format!("{ip} is in use by a host outside the cluster, MAC {}", host.mac)
            }
            Self::RangesFull { .. } => "no free address in ".into(),
            Self::Provider { group, provider, error } => format!(
                "pool \"{group}\": its provider \"{provider}\" {}",
                error.message_prefix()
            ),
            other => other.to_string(),
        }
    }

    /// The group that the refusal concerns, if any.
    pub fn group(&self) -> Option<&str> {
        match self.cause() {
            Self::UnknownGroup { group, .. }
            | Self::Rejected { group, .. }
            | Self::Awaited { group }
            | Self::Provider { group, .. }
            | Self::Exhausted { group, .. }
            | Self::NoFamily { group, .. }
            | Self::GroupClosed { group, .. }
            | Self::NamespaceConfined { group, .. }
            | Self::NamespaceLimit { group, .. }
            | Self::Disabled(group)
            | Self::NoPrefix(group)
            | Self::NotSelected(group)
            | Self::MultiPoolBalanced(group)
            | Self::RangesFull { group, .. } => Some(group),
            Self::AllGroupsFailed { refusals, .. } => Self::most_relevant(refusals)?.group(),
            _ => None,
        }
    }

    /// A short form of the message, for listing several groups' refusals together.
    pub fn summary(&self) -> String {
        match self.cause() {
            Self::Exhausted { group, .. } => format!("\"{group}\" is full"),
            Self::NoFamily { group, family, .. } => format!("\"{group}\" has no {family} range"),
            Self::NamespaceLimit {
                group,
                family,
                limit,
                used,
                ..
            } => format!("\"{group}\" has maxAddressesPerNamespace {limit} and the namespace has {used} in {family}"),
            Self::Disabled(group) => format!("\"{group}\" is disabled"),
            Self::UnknownGroup { group, .. } => format!("\"{group}\" does not exist"),
            other => truncate(&other.to_string(), MAX_SUMMARY_LEN),
        }
    }

    /// The external groups whose providers the Service is waiting for.
    pub fn awaited_groups(&self) -> Vec<&str> {
        match self.cause() {
            Self::Awaited { group } | Self::Provider { group, .. } => vec![group],
            Self::AllGroupsFailed { refusals, .. } => refusals.iter().flat_map(Self::awaited_groups).collect(),
            _ => Vec::new(),
        }
    }

    /// Picks the refusal to report when several groups have refused. This is the first refusal due to an exhausted pool
    /// or a namespace's limit or, if there is none, simply the first refusal.
    fn most_relevant(refusals: &[Self]) -> Option<&Self> {
        let is_full = |one: &&Self| matches!(one.condition_reason(), "PoolExhausted" | "NamespaceLimitReached");
        refusals.iter().find(is_full).or(refusals.first())
    }

    /// The value of the `reason` label in the `purelb_address_pool_allocation_rejected_total` metric.
    pub fn metric_label(&self) -> &'static str {
        match self.cause() {
            Self::UnknownGroup { .. } | Self::NamespaceUnserved { .. } => "unknown_pool",
            Self::Exhausted { .. }
            | Self::RangesFull { .. }
            | Self::Provider {
                error: IpamError::Exhausted(_),
                ..
            } => "exhausted",
            Self::AllGroupsFailed { refusals, .. } => Self::most_relevant(refusals).map_or("other", Self::metric_label),
            Self::NoFamily { .. }
            | Self::Rejected { .. }
            | Self::Disabled(_)
            | Self::NoPrefix(_)
            | Self::NotSelected(_) => "no_usable_pool",
            Self::NotShared { .. }
            | Self::ServedByOther { .. }
            | Self::KeyBoundElsewhere { .. }
            | Self::OtherNamespace { .. }
            | Self::Deadlock { .. }
            | Self::OtherEndpoints { .. } => "sharing_key_conflict",
            Self::PortInUse { .. } => "port_conflict",
            Self::GroupClosed { .. } | Self::NamespaceConfined { .. } | Self::NamespaceLimit { .. } => {
                "namespace_denied"
            }
            Self::Ambiguous(_) => "ambiguous_namespace_default",
            Self::MultiPoolBalanced(_) | Self::MultiPoolShared => "multipool_refused",
            _ => "other",
        }
    }
}

/// Maximum length in bytes of one group's entry in a list of refusals.
const MAX_SUMMARY_LEN: usize = 160;

/// Joins the summaries of several groups' refusals.
pub fn summarize_refusals(refusals: &[Refusal]) -> String {
    let summaries: Vec<String> = refusals.iter().map(Refusal::summary).collect();
    join_limited(&summaries, ", ")
}

fn existing_groups_hint(existing: &[String]) -> String {
    if existing.is_empty() {
        return ": there is no ServiceGroup yet".into();
    }
    format!("; existing groups: {}", join_limited(existing, ", "))
}

fn pinned_address_label(ip: Option<IpAddr>) -> String {
    ip.map(|ip| format!("{ip}: ")).unwrap_or_default()
}

/// Describes how a group's addresses in one IP family are used, to explain why none is free.
fn describe_usage(
    group: &str,
    family: Family,
    used: u64,
    holders: &RedactedServices,
    (excluded, reservations): (u64, u32),
    foreign_hosts: &[(IpAddr, ForeignHost)],
) -> String {
    if excluded == 0 && reservations == 0 {
        return format!("all {used} {family} addresses are in use, by {holders}");
    }

    let mut parts = vec![match used {
        0 => format!("no Service has one of its {family} addresses"),
        1 => format!("1 {family} address is in use, by {holders}"),
        _ => format!("{used} {family} addresses are in use, by {holders}"),
    }];

    let hosts: Vec<String> = foreign_hosts
        .iter()
        .map(|(ip, host)| format!("{ip} is in use by {host}"))
        .collect();
    parts.extend((!hosts.is_empty()).then(|| join_limited(&hosts, ", ")));

    if reservations > 0 {
        parts.push(format!("spec.reservations keeps {reservations} for other Services"));
    }

    let rest = excluded.saturating_sub(u64::try_from(foreign_hosts.len()).unwrap_or(u64::MAX));
    if rest > 0 {
        parts.push(format!(
            "{rest} are never assigned: see the status of ServiceGroup \"{group}\""
        ));
    }
    parts.join("; ")
}

fn ranges_hint(pools: &[String], family: Family) -> String {
    if pools.is_empty() {
        return format!(": there is no {family} range yet");
    }
    format!(": request one of {}", join_limited(pools, ", "))
}

#[cfg(test)]
mod tests;
