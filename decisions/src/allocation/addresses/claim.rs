//! Rules for sharing an address between Services.
//!
//! A Service's *claim* consists of its ports, sharing key and endpoint policy. Two Services may share an address only
//! if their claims are compatible. A *holder* is a Service that has the address. Two Services are *sharing partners* if
//! they have the same sharing key and allow each other's namespaces.
//!
//! Every Service has a claim, so the types are kept small to save memory.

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

/// The properties of a Service that determine which other Services may share its addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AddressClaim {
    /// `None` if the Service doesn't share its address.
    pub sharing: Option<Box<SharingRules>>,
    pub ports: PortSet,
    /// True if another controller assigned the Service's addresses. The allocator treats them as in use, and must not
    /// change them.
    pub is_foreign: bool,
}

/// The conditions under which a Service shares its address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharingRules {
    /// Services in the same namespace may share an address if their keys match.
    pub key: String,
    /// If true, the key only lets the Service share the static IP that it requests, as in MetalLB. The Service isn't
    /// automatically assigned another address on which the key is in use.
    pub is_permissive: bool,
    /// Other namespaces whose Services may share the address, or `*` for all. The permission must be mutual.
    pub namespaces: Vec<SmolStr>,
    pub endpoints: EndpointPolicy,
    /// The Service's static IPs. If all Services on a shared address request the same new IP, they move together.
    pub pinned: Vec<IpAddr>,
    /// The groups that the Service is about to move to, sorted by name. An edit moves Services off a shared address
    /// only once they all name the same groups.
    pub next_groups: Vec<String>,
}

/// Which endpoints may serve the traffic that arrives on a node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum EndpointPolicy {
    /// Endpoints on any node (`externalTrafficPolicy: Cluster`).
    #[default]
    Cluster,
    /// Only endpoints on the receiving node (`externalTrafficPolicy: Local`), so it matters which nodes announce the
    /// address. The value is the Service's Pod selector, which is empty if its EndpointSlices are managed manually.
    Local(BTreeMap<String, String>),
}

/// Reason why two Services cannot share an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SharingObstacle {
    /// The sharing keys differ, or one is missing.
    Key,
    /// The Services are in different namespaces, and at least one Service doesn't allow the other's namespace.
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

    /// The sharing key, if it determines which address the Service gets. `None` for a permissive key, which only allows
    /// sharing a static IP.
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

    /// Whether two Services have the same sharing key and allow each other's namespaces. Ports aren't compared.
    pub(crate) fn is_sharing_partner(&self, key: &ServiceKey, other: &Self, other_key: &ServiceKey) -> bool {
        match (&self.sharing, &other.sharing) {
            (Some(rules), Some(other_rules)) => rules.key_or_namespace_obstacle(key, other_rules, other_key).is_none(),
            _ => false,
        }
    }

    /// Returns why two Services can't share an address, or `None` if they can.
    ///
    /// Set `is_local` for a layer 2 VIP. The node that owns a layer 2 VIP forwards connections to the nodes that have
    /// Pods, so the Services' traffic policies don't have to match.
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

    /// Returns how badly this Service conflicts with another Service that has the same address.
    fn conflict_severity(&self, key: &ServiceKey, other: &AddressHolder, is_local: bool) -> ConflictSeverity {
        match self.sharing_obstacle(key, &other.claim, &other.service, is_local) {
            None => ConflictSeverity::None,
            Some(_) if self.ports.is_disjoint(&other.claim.ports) => ConflictSeverity::Tolerable,
            Some(_) => ConflictSeverity::PortClash,
        }
    }

    /// Whether two Services that shared an address at allocator startup, or under another load balancer, may keep
    /// sharing it. They only need the same sharing key and no ports in common.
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
    /// The Services use the same port, so one receives the other's traffic.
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

/// A sorted set of ports. A slice saves memory: most Services have only a few ports, and a `BTreeSet` would allocate
/// room for eleven.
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
    /// This Service's position in the order of arrival on the address. In a conflict, the Service with the lower number
    /// keeps the address.
    pub(crate) sequence: u64,
    /// True if the Service held the address at allocator startup, and still has the same key and endpoint policy.
    pub(crate) held_at_startup: bool,
}

/// The Services that hold an address, sorted by namespace and name. Most addresses belong to a single Service, so short
/// lists keep no spare capacity.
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

    /// Adds or updates a holder, and returns its previous claim. An existing holder keeps its sequence number, unless
    /// the new claim worsens a conflict with another holder. In that case it gets `sequence`, and so loses the
    /// conflict.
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
                // Avoid spare capacity in short lists, to save memory.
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
