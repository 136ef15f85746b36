//! Which IP families each BGP session carries.

use std::collections::BTreeSet;

use crds::Family;

use super::draft::{BgpSessionSettings, ForeignPool, ImportDraft, PoolMode};
use super::input::ExistingObjects;
use crate::output::render::join_first;

pub(super) const BOTH_FAMILIES: [Family; 2] = [Family::V4, Family::V6];

impl BgpSessionSettings {
    /// Returns the IP family of the router's address. It is `None` for unnumbered sessions and for sessions with the
    /// default gateways, which carry both families by default.
    pub(super) fn address_family(&self) -> Option<Family> {
        self.address.as_ref()?.parse().ok().map(Family::of)
    }

    pub(super) fn carries(&self, family: Family) -> bool {
        if self.families.is_empty() {
            return self.address_family().is_none_or(|own| own == family);
        }
        self.families.contains(&family)
    }

    /// Returns the value for the neighbor's `families` field, or `None` if the default is enough.
    pub(super) fn neighbor_families(&self) -> Option<Vec<Family>> {
        let is_needed = match self.address_family() {
            Some(own) => self.families.iter().any(|family| *family != own),
            // List the families explicitly, because the router may accept a session on only one of its gateway
            // addresses.
            None => self.interface.is_none() && self.families.len() > 1,
        };
        is_needed.then(|| self.families.iter().copied().collect())
    }
}

/// Whether a session's router may have received a pool's routes in this family.
pub(super) fn may_advertise(session: &BgpSessionSettings, pool: &ForeignPool, family: Family) -> bool {
    session.learns(pool) && (session.carries(family) || session.may_be_dual_stack)
}

/// Adjusts the sessions' IP families to match the routed pools, and warns about routes that no session carries.
pub(super) fn resolve_session_families(draft: &mut ImportDraft, existing: &ExistingObjects) {
    let mut routed = draft.pools.clone();
    routed.retain(|pool| pool.mode != PoolMode::Local);
    drop_unused_family(&routed, existing, draft);

    for pool in &routed {
        for family in BOTH_FAMILIES.into_iter().filter(|family| pool.has_family(*family)) {
            add_implied_family(pool, family, draft);
            warn_of_missing_family(pool, family, draft);
        }
    }
}

/// Removes an IP family that no pool uses from the sessions. Single-stack clusters often list both families. If the
/// unused family were kept, the nodes would report that they have no next hop for it.
fn drop_unused_family(routed: &[ForeignPool], existing: &ExistingObjects, draft: &mut ImportDraft) {
    let ranges = routed.iter().flat_map(|pool| &pool.ranges);
    let mut used: BTreeSet<Family> = ranges.map(|written| written.range.family()).collect();
    for group in existing.groups.iter().filter_map(|group| group.spec.parse().ok()) {
        used.extend(group.pools().iter().map(|pool| pool.range.family()));
    }

    for session in &mut draft.sessions {
        if session.families.len() > 1 && used.len() == 1 {
            // Always keep the family of the router's own address, because the router may refuse a session without it.
            let own = session.address_family();
            session
                .families
                .retain(|family| used.contains(family) || own == Some(*family));
        }
    }
}

/// Adds `family` to each session that may have carried the pool's routes in that family by default. A session is left
/// alone if another session with the same router already carries them.
fn add_implied_family(pool: &ForeignPool, family: Family, draft: &mut ImportDraft) {
    let mut carriers = draft.sessions.clone();
    carriers.retain(|session| session.learns(pool) && session.carries(family));
    carriers.retain(|session| session.address_family().is_none_or(|own| own == family));

    let mut names = BTreeSet::new();
    for session in &mut draft.sessions {
        // A session with the same peer AS is assumed to lead to the same router, at its address in the other family.
        let has_twin = carriers.iter().any(|carrier| carrier.peer_as == session.peer_as);
        if may_advertise(session, pool, family) && !session.carries(family) && !has_twin {
            session.families = BOTH_FAMILIES.into();
            names.insert(session.neighbor_name());
        }
    }

    if !names.is_empty() {
        let message = format!(
            "there is no {family} session with {}, so the existing session gets families: [IPv4, IPv6]. Check that the \
             router accepts {family} routes on it",
            join_first(names, 4, ", ")
        );
        draft.add_warning(&pool.origin, message);
    }
}

fn warn_of_missing_family(pool: &ForeignPool, family: Family, draft: &mut ImportDraft) {
    let sessions: Vec<_> = draft.sessions.iter().filter(|session| session.learns(pool)).collect();
    if sessions.is_empty() || sessions.iter().any(|session| session.carries(family)) {
        return;
    }

    let names = join_first(sessions.iter().map(|session| session.neighbor_name()), 4, ", ");
    let message = format!(
        "its {family} addresses are not announced to {names}, because no session carries that family. Set families: \
         [IPv4, IPv6] on the neighbor, or add a neighbor with the router's {family} address"
    );
    draft.add_warning(&pool.origin, message);
}
