//! A Service's claim on an address: the ports, sharing key and endpoints that decide who may share the address.
//!
//! There is one claim per Service, so the types are kept small.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use crds::ServiceKey;
use smol_str::SmolStr;

/// A Service port as clients see it. Target ports and node ports don't affect sharing.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ServicePort {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: SmolStr,
    pub number: i32,
}

impl fmt::Display for ServicePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.protocol, self.number)
    }
}

/// A Service's claim on an address that it holds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressClaim {
    /// `None` if the Service doesn't share its address.
    pub sharing: Option<Box<SharingRules>>,
    pub ports: PortSet,
    /// Whether another controller assigned the addresses. They are in use, and the allocator must not move them.
    pub is_foreign: bool,
}

/// The conditions under which a Service shares its address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharingRules {
    /// Services of a namespace with equal keys may share an address.
    pub key: String,
    /// If true, the key only permits sharing the Service's static IP, as in MetalLB. The Service doesn't automatically
    /// join other addresses that use the key.
    pub is_permissive: bool,
    /// Other namespaces whose Services may share the address, or `*` for all. The permission must be mutual.
    pub namespaces: Vec<SmolStr>,
    pub endpoints: EndpointPolicy,
    /// The Service's static IPs. If all Services on a shared address request the same new IP, they move together.
    pub pinned: Vec<IpAddr>,
}

/// Which endpoints may serve the traffic that arrives on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum EndpointPolicy {
    /// Endpoints on any node (`externalTrafficPolicy: Cluster`).
    #[default]
    Cluster,
    /// Only the receiving node's endpoints (`externalTrafficPolicy: Local`), so it matters which nodes announce the
    /// address. Contains the Pod selector, which is empty if the EndpointSlices are managed manually.
    Local(BTreeMap<String, String>),
}

/// Reason why two Services cannot share an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SharingObstacle {
    /// The sharing keys differ, or one is missing.
    Key,
    /// The namespaces differ, and at least one does not allow the other.
    Namespace,
    /// Both Services use this port.
    Port(ServicePort),
    /// One Service has `externalTrafficPolicy: Local`, and the other has a different policy or different Pods.
    Endpoints,
}

impl AddressClaim {
    pub fn sharing_key(&self) -> Option<&str> {
        self.sharing.as_ref().map(|sharing| sharing.key.as_str())
    }

    /// The sharing key, unless it only permits sharing and doesn't determine which address the Service gets.
    pub(crate) fn binding_key(&self) -> Option<&str> {
        let sharing = self.sharing.as_ref().filter(|sharing| !sharing.is_permissive)?;
        Some(&sharing.key)
    }

    /// Whether the Service has a sharing key and requests `ip`, either in full or by its IPv6 host part.
    pub(crate) fn requests_to_share(&self, ip: IpAddr) -> bool {
        self.sharing
            .iter()
            .flat_map(|sharing| &sharing.pinned)
            .any(|pin| *pin == ip || *pin == crds::prefix::host_part(ip))
    }

    /// Whether two Services have the same key, and each may share with the namespace of the other.
    pub(crate) fn is_sharing_partner(&self, key: &ServiceKey, other: &Self, other_key: &ServiceKey) -> bool {
        match (&self.sharing, &other.sharing) {
            (Some(rules), Some(other_rules)) => rules.key_or_namespace_obstacle(key, other_rules, other_key).is_none(),
            _ => false,
        }
    }

    /// Returns why two Services can't share an address, or `None` if they can.
    ///
    /// Set `is_local` for a layer 2 VIP. Its owner forwards connections to the nodes with Pods, so the Services'
    /// traffic policies don't have to match.
    pub(crate) fn sharing_obstacle(
        &self,
        key: &ServiceKey,
        other: &Self,
        other_key: &ServiceKey,
        is_local: bool,
    ) -> Option<SharingObstacle> {
        let (Some(rules), Some(other_rules)) = (&self.sharing, &other.sharing) else {
            return Some(SharingObstacle::Key);
        };

        if let Some(obstacle) = rules.key_or_namespace_obstacle(key, other_rules, other_key) {
            return Some(obstacle);
        }
        if let Some(port) = other.ports.first_common_port(&self.ports) {
            return Some(SharingObstacle::Port(port.clone()));
        }

        let selectors = [rules, other_rules].map(|rules| rules.endpoints.local_selector(is_local));
        let same_endpoints = match selectors {
            [None, None] => true,
            [Some(selector), Some(other_selector)] => {
                key.namespace == other_key.namespace && !selector.is_empty() && selector == other_selector
            }
            _ => false,
        };
        (!same_endpoints).then_some(SharingObstacle::Endpoints)
    }

    /// Rates the conflict between this claim and another holder of the same address.
    fn conflict_severity(&self, key: &ServiceKey, other: &AddressHolder, is_local: bool) -> ConflictSeverity {
        match self.sharing_obstacle(key, &other.claim, &other.service, is_local) {
            None => ConflictSeverity::None,
            Some(_) if self.ports.is_disjoint(&other.claim.ports) => ConflictSeverity::Tolerable,
            Some(_) => ConflictSeverity::PortClash,
        }
    }

    /// Whether two Services that shared an address at startup may continue to. Equal keys and distinct ports are
    /// enough.
    pub(crate) fn may_keep_sharing(&self, other: &Self) -> bool {
        self.sharing_key().is_some()
            && self.sharing_key() == other.sharing_key()
            && self.ports.is_disjoint(&other.ports)
    }

    /// Whether two versions of a claim have the same key and endpoint policy. Ports and allowed namespaces may differ.
    pub(crate) fn has_same_sharing(&self, updated: &Self) -> bool {
        match (&self.sharing, &updated.sharing) {
            (Some(old), Some(new)) => old.key == new.key && old.endpoints == new.endpoints,
            (None, None) => true,
            _ => false,
        }
    }
}

/// How badly two Services on one address conflict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ConflictSeverity {
    /// The Services may share the address.
    None,
    /// The Services break a sharing rule, but use different ports, so traffic is unaffected.
    Tolerable,
    /// One Service receives the traffic of the other.
    PortClash,
}

impl SharingRules {
    /// Compares the sharing keys and namespaces of two Services.
    fn key_or_namespace_obstacle(
        &self,
        key: &ServiceKey,
        other: &Self,
        other_key: &ServiceKey,
    ) -> Option<SharingObstacle> {
        if self.key != other.key {
            return Some(SharingObstacle::Key);
        }
        let is_allowed = self.allows_namespace(key, other_key) && other.allows_namespace(other_key, key);
        (!is_allowed).then_some(SharingObstacle::Namespace)
    }

    fn allows_namespace(&self, key: &ServiceKey, other: &ServiceKey) -> bool {
        key.namespace == other.namespace
            || self
                .namespaces
                .iter()
                .any(|name| name == "*" || *name == other.namespace)
    }
}

impl EndpointPolicy {
    /// The Pod selector for `externalTrafficPolicy: Local` on a routed VIP. `None` in all other cases.
    const fn local_selector(&self, is_local: bool) -> Option<&BTreeMap<String, String>> {
        match self {
            Self::Local(selector) if !is_local => Some(selector),
            _ => None,
        }
    }
}

/// A sorted set of ports. Most Services have only a few, and a `BTreeSet` would allocate room for eleven.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortSet(Box<[ServicePort]>);

impl PortSet {
    /// The lowest port that both sets contain.
    pub fn first_common_port(&self, other: &Self) -> Option<&ServicePort> {
        self.0.iter().find(|port| other.0.binary_search(port).is_ok())
    }

    pub fn is_disjoint(&self, other: &Self) -> bool {
        self.first_common_port(other).is_none()
    }

    pub fn iter(&self) -> impl Iterator<Item = &ServicePort> {
        self.0.iter()
    }
}

impl FromIterator<ServicePort> for PortSet {
    fn from_iter<I: IntoIterator<Item = ServicePort>>(ports: I) -> Self {
        let mut ports: Vec<ServicePort> = ports.into_iter().collect();
        ports.sort_unstable();
        ports.dedup();
        Self(ports.into())
    }
}

/// A Service that holds an address.
#[derive(Debug)]
pub(crate) struct AddressHolder {
    pub(crate) service: ServiceKey,
    pub(crate) claim: AddressClaim,
    /// Arrival order. In a conflict, the holder with the lower number keeps the address.
    pub(crate) sequence: u64,
    /// True if the Service held the address at allocator startup, and still has the same key and endpoint policy.
    pub(crate) held_at_startup: bool,
}

/// The holders of an address, sorted by Service. Most addresses have one holder, so no spare capacity is kept.
#[derive(Debug, Default)]
pub(crate) struct HolderList(Vec<AddressHolder>);

impl HolderList {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &AddressHolder> {
        self.0.iter()
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut AddressHolder> {
        self.0.iter_mut()
    }

    pub(crate) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    fn index_of(&self, service: &ServiceKey) -> Result<usize, usize> {
        self.0.binary_search_by(|holder| holder.service.cmp(service))
    }

    pub(crate) fn get(&self, service: &ServiceKey) -> Option<&AddressHolder> {
        self.0.get(self.index_of(service).ok()?)
    }

    /// Adds or updates a holder, and returns its previous claim. `sequence` is stored only if the holder is new, or if
    /// the updated claim worsens a conflict with another holder.
    pub(crate) fn insert(
        &mut self,
        service: &ServiceKey,
        claim: AddressClaim,
        sequence: u64,
        is_local: bool,
    ) -> Option<AddressClaim> {
        match self.index_of(service) {
            Ok(index) => {
                let old_claim = &self.0.get(index)?.claim;
                let severity = |claim: &AddressClaim, other| claim.conflict_severity(service, other, is_local);
                let mut others = self.0.iter().filter(|other| other.service != *service);
                let is_worse =
                    *old_claim != claim && others.any(|other| severity(&claim, other) > severity(old_claim, other));

                let holder = self.0.get_mut(index)?;
                holder.held_at_startup &= holder.claim.has_same_sharing(&claim);
                if is_worse {
                    holder.sequence = sequence;
                }
                Some(std::mem::replace(&mut holder.claim, claim))
            }
            Err(index) => {
                // Grow by one, unless many Services share the address.
                if self.0.len() < 8 {
                    self.0.reserve_exact(1);
                }

                let holder = AddressHolder {
                    service: service.clone(),
                    claim,
                    sequence,
                    held_at_startup: false,
                };
                self.0.insert(index, holder);
                None
            }
        }
    }

    pub(crate) fn remove(&mut self, service: &ServiceKey) -> Option<AddressClaim> {
        let index = self.index_of(service).ok()?;
        Some(self.0.remove(index).claim)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port_set(numbers: &[i32]) -> PortSet {
        let port = |number: &i32| ServicePort {
            protocol: "TCP".into(),
            number: *number,
        };
        numbers.iter().map(port).collect()
    }

    #[test]
    fn port_set_is_sorted_and_unique() {
        assert_eq!(port_set(&[443, 80, 80]), port_set(&[80, 443]));
        assert_eq!(
            port_set(&[1, 2, 3])
                .first_common_port(&port_set(&[9, 3, 2]))
                .unwrap()
                .number,
            2
        );
        assert!(port_set(&[1, 3]).is_disjoint(&port_set(&[2, 4])));
        assert!(port_set(&[]).is_disjoint(&port_set(&[2])));
    }

    #[test]
    fn holder_list_has_each_service_once() {
        let mut holders = HolderList::default();
        let claim = |number| AddressClaim {
            ports: port_set(&[number]),
            ..AddressClaim::default()
        };
        let keys: Vec<ServiceKey> = (0..20).map(|i| ServiceKey::new("ns", format!("{i:02}"))).collect();

        for key in keys.iter().rev() {
            assert_eq!(holders.insert(key, claim(1), 0, false), None);
        }

        assert!(holders.iter().map(|holder| &holder.service).eq(&keys), "sorted");
        assert_eq!(holders.insert(&keys[7], claim(2), 1, false), Some(claim(1)));
        assert_eq!(holders.get(&keys[7]).unwrap().claim, claim(2));
        assert_eq!(holders.remove(&keys[7]), Some(claim(2)));
        assert_eq!((holders.remove(&keys[7]), holders.len()), (None, 19));
    }
}
