//! Keeps VIPs out of the places where Calico would adopt them as the node IP.
//!
//! Once a minute, Calico's default method, `first-found`, takes the first global address of the newest interface whose
//! name it doesn't skip. That would be a routed VIP on `kube-lb0`, so routed VIPs go to `dummy-lb0` instead. It would
//! also be a local IPv6 VIP, because Linux lists the newest IPv6 address first, or a local IPv4 VIP on a link without a
//! node IP. Those VIPs are [hidden](super::hiding).

mod daemon_set;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::Family;
use crds::lbnodeagent::{CALICO_DUMMY_INTERFACE, DUMMY_INTERFACE, HIDDEN_INTERFACE};
use daemon_set::PossibleMethod;
pub use daemon_set::{CalicoDaemonSet, CalicoDetection, CalicoSettings};
use ipnet::IpNet;

use crate::placement::dummy_interface::DivertedFamilies;
use crate::placement::eligibility::{Restriction, RestrictionReason};
use crate::placement::kernel::{KernelAddress, KernelSnapshot, Link};

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

/// The result of reading the `calico-node` DaemonSet in all namespaces.
#[derive(Clone, Debug)]
pub enum CalicoRead<'a> {
    /// The first read hasn't ended.
    Pending,
    /// No read has succeeded.
    Failed,
    /// The result of the last successful read.
    Done(Vec<&'a CalicoSettings>),
}

/// All inputs to [`avoid_adoption`].
#[derive(Debug)]
pub struct CalicoInput<'a> {
    pub read: CalicoRead<'a>,
    /// [`CalicoDecision::first_found`] from the previous decision.
    pub previous_first_found: Option<&'a BTreeSet<Family>>,
    /// The LBNodeAgent's `dummyInterface`.
    pub dummy_interface: &'a str,
    pub labels: &'a BTreeMap<String, String>,
    /// The addresses in Calico's annotations on this Node.
    pub own_ips: &'a [IpAddr],
    /// The addresses in Calico's annotations on all other Nodes.
    pub peer_ips: &'a [IpAddr],
    /// The kernel's state, including the VIPs.
    pub kernel: &'a KernelSnapshot,
}

/// Where a node puts its routed VIPs because of Calico. The default value changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CalicoDecision {
    /// The IP families that Calico detects with `first-found` on this node. `None` until a read has succeeded.
    pub first_found: Option<BTreeSet<Family>>,
    pub diverted: DivertedFamilies,
    pub restrictions: Vec<Restriction>,
    /// Whether the node has a `dummy-lb0` that an agent no longer needs.
    pub has_unused_interface: bool,
}

/// Decides where this node puts new routed VIPs, so that Calico doesn't adopt them.
pub fn avoid_adoption(input: &CalicoInput<'_>) -> CalicoDecision {
    if input.dummy_interface != DUMMY_INTERFACE {
        return CalicoDecision::default();
    }

    let mut decision = CalicoDecision::default();
    let on_dummy = || input.addresses_on(CALICO_DUMMY_INTERFACE);
    let held = on_dummy().filter(|address| address.is_managed);
    decision.diverted.new = held.map(|address| Family::of(address.ip)).collect();

    match &input.read {
        CalicoRead::Pending if input.has_annotations() => {
            let keep_routed = |family| Restriction::keep_only_routed(family, RestrictionReason::CalicoUnread);
            decision.restrictions.extend(FAMILIES.map(keep_routed));
        }
        // A stopping agent leaves `dummy-lb0` behind, so that its successor can do without a read.
        CalicoRead::Failed if input.has_annotations() && input.has_dummy() => decision.diverted.new.extend(FAMILIES),
        CalicoRead::Pending | CalicoRead::Failed => {}
        CalicoRead::Done(sets) => {
            let families = first_found_families(input, sets);
            decision.diverted.new.extend(&families);
            decision.diverted.existing = &families & &adopted_families(input);

            // In a cluster without Calico, an interface with this name belongs to someone else.
            let is_ours = input.has_annotations() || input.previous_first_found.is_some_and(|it| !it.is_empty());
            decision.has_unused_interface =
                is_ours && input.has_dummy() && families.is_empty() && !on_dummy().any(is_global);
            decision.first_found = Some(families);
        }
    }
    decision
}

/// How Calico detects a node's address in one IP family, as far as that concerns hidden VIPs. The default value means
/// that it doesn't.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[expect(clippy::struct_excessive_bools, reason = "several methods run during a rollout")]
pub struct AddressDetection {
    /// The cluster has Calico, but the first read of its DaemonSet hasn't ended.
    pub is_pending: bool,
    pub is_unreadable: bool,
    pub is_first_found: bool,
    /// The method `interface=` matches the link for hidden VIPs. `skip-interface=` always skips that link, because
    /// Calico adds the patterns to those of `first-found`.
    pub sees_hidden_link: bool,
    /// The networks of the method `cidr=`.
    pub cidrs: BTreeSet<IpNet>,
}

/// Summarises a family's methods in the running and future `calico-node` Pods on this node. `previous` is the last
/// result, which describes the old Pods during a rollout.
pub fn detect_address(input: &CalicoInput<'_>, family: Family, previous: &AddressDetection) -> AddressDetection {
    let mut detection = AddressDetection::default();
    let CalicoRead::Done(sets) = &input.read else {
        // Until the DaemonSet is read, only the annotations show whether Calico uses IPv6 at all.
        let mut annotated = input.own_ips.iter().chain(input.peer_ips);
        let is_in_use = annotated.any(|ip| family == Family::V4 || ip.is_ipv6());
        let is_pending = matches!(input.read, CalicoRead::Pending);
        detection.is_pending = is_pending && is_in_use;
        detection.is_unreadable = !is_pending && is_in_use;
        return detection;
    };

    detection.is_first_found = first_found_families(input, sets).contains(&family);
    for set in sets.iter().filter(|set| input.is_detected_by(set)) {
        match set.possible_methods.get(&family) {
            None => {}
            Some(PossibleMethod::Unreadable) => detection.is_unreadable = true,
            Some(PossibleMethod::Known(method)) => {
                detection.sees_hidden_link |= daemon_set::considers_interface(method, HIDDEN_INTERFACE);
                detection.cidrs.extend(daemon_set::parse_cidrs(method));
            }
        }
        if set.is_rolling_out {
            detection.is_unreadable |= previous.is_unreadable;
            detection.is_first_found |= previous.is_first_found;
            detection.sees_hidden_link |= previous.sees_hidden_link;
            detection.cidrs.extend(&previous.cidrs);
        }
    }
    detection
}

/// Whether `first-found` looks at a link, and would find no IPv4 address of the node before a VIP there.
pub fn exposes_ipv4_vips(kernel: &KernelSnapshot, link: &Link) -> bool {
    !daemon_set::is_skipped(&link.name) && !has_own_address(kernel, link, Family::V4)
}

/// Whether `first-found` would take an IPv6 VIP on a link. `own_ips` are the addresses that Calico has chosen so far.
pub fn exposes_ipv6_vips(kernel: &KernelSnapshot, link: &Link, own_ips: &[IpAddr]) -> bool {
    let mut addresses = kernel.addresses_on(link.index);
    addresses.any(|address| address.ip.is_ipv6() && own_ips.contains(&address.ip))
        || (!daemon_set::is_skipped(&link.name) && is_searched_first(kernel, link.index, Family::V6))
}

/// Whether `first-found` would reach a link before it finds an address of the node on another one.
pub fn is_searched_first(kernel: &KernelSnapshot, index: u32, family: Family) -> bool {
    let mut newer = kernel.links.iter().filter(|link| link.index > index);
    !newer.any(|link| !daemon_set::is_skipped(&link.name) && has_own_address(kernel, link, family))
}

fn has_own_address(kernel: &KernelSnapshot, link: &Link, family: Family) -> bool {
    let mut addresses = kernel.addresses_on(link.index);
    addresses.any(|address| Family::of(address.ip) == family && address.makes_subnet_usable())
}

impl CalicoInput<'_> {
    /// Whether Calico has recorded an address on any Node. This Node may have none yet, because it has just joined.
    const fn has_annotations(&self) -> bool {
        !self.own_ips.is_empty() || !self.peer_ips.is_empty()
    }

    fn has_dummy(&self) -> bool {
        self.kernel.link_by_name(CALICO_DUMMY_INTERFACE).is_some()
    }

    fn addresses_on(&self, interface: &str) -> impl Iterator<Item = &KernelAddress> {
        let link = self.kernel.link_by_name(interface).into_iter();
        link.flat_map(|link| self.kernel.addresses_on(link.index))
    }

    /// Whether a DaemonSet detects this node's IP, or is about to.
    fn is_detected_by(&self, set: &CalicoSettings) -> bool {
        let mut selector = set.node_selector.iter();
        let is_selected = selector.all(|(key, value)| self.labels.get(key) == Some(value));
        let is_in_use = self.has_annotations() || set.is_backend_known;
        set.is_in_system_namespace && (!self.own_ips.is_empty() || (is_selected && is_in_use))
    }
}

/// Returns the IP families that a running or future `calico-node` Pod on this node detects with `first-found`.
fn first_found_families(input: &CalicoInput<'_>, sets: &[&CalicoSettings]) -> BTreeSet<Family> {
    let mut families = BTreeSet::new();
    for set in sets.iter().filter(|set| input.is_detected_by(set)) {
        families.extend(set.first_found_families());
        if !set.is_rolling_out {
            continue;
        }

        // The DaemonSet doesn't show the old Pods' method. After an agent restart, an empty `dummy-lb0` does,
        // because the previous agent would otherwise have removed it. One that has VIPs may be months old.
        let is_kept = input.has_dummy() && !input.addresses_on(CALICO_DUMMY_INTERFACE).any(is_global);
        match input.previous_first_found {
            Some(previous) => families.extend(previous),
            None if families.is_empty() && is_kept => families.extend(set.methods.keys()),
            None => {}
        }
    }
    families
}

/// Returns the IP families in which Calico has adopted an address on `kube-lb0`.
fn adopted_families(input: &CalicoInput<'_>) -> BTreeSet<Family> {
    let on_dummy: BTreeSet<IpAddr> = input.addresses_on(DUMMY_INTERFACE).map(|address| address.ip).collect();

    // If Calico finds an address that another Node has already recorded, it removes this Node's annotation and exits.
    let lacks_own = |ip: &&IpAddr| input.own_ips.iter().all(|own| own.is_ipv4() != ip.is_ipv4());
    let chosen = input.own_ips.iter().chain(input.peer_ips.iter().filter(lacks_own));
    let adopted = chosen.filter(|ip| on_dummy.contains(ip));
    adopted.map(|ip| Family::of(*ip)).collect()
}

const fn is_global(address: &KernelAddress) -> bool {
    !matches!(address.ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

#[cfg(test)]
mod tests;
