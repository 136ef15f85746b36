//! Handles pools that were announced both on layer 2 and by BGP. A ServiceGroup is either local or remote, so only one
//! of the two announcements can be kept.

use ipnet::IpNet;

use super::draft::{ForeignPool, ImportDraft, RangeWithText};
use super::families::may_advertise;
use crate::output::render::text_if;

/// Whether all of a pool's ranges are inside the nodes' subnets.
pub(super) fn is_on_node_link(ranges: &[RangeWithText], node_subnets: &[IpNet]) -> bool {
    !ranges.is_empty()
        && ranges
            .iter()
            .all(|written| node_subnets.iter().any(|net| written.range.is_inside(*net)))
}

/// Returns the `local` pool or its routed form, whichever keeps the addresses reachable. The draft must already have
/// the BGP sessions.
pub(super) fn choose_local_or_routed(
    local: ForeignPool,
    make_routed: impl FnOnce(&mut ForeignPool, &mut ImportDraft),
    node_subnets: &[IpNet],
    node_links: &[&str],
    draft: &mut ImportDraft,
) -> ForeignPool {
    let mut routed = ForeignPool {
        interfaces: Vec::new(),
        ..local.clone()
    };
    // Remarks about routes only apply if the routed form is chosen.
    let mut routed_draft = ImportDraft::default();
    make_routed(&mut routed, &mut routed_draft);

    if let Some(reason) = reason_to_stay_local(&local, &routed, node_subnets, node_links, draft) {
        let message = format!(
            "it was announced by L2 and by BGP, but a ServiceGroup is either local or remote. Its group is local \
             because {reason}, so the BGP advertisement is lost. Clients that depend on the BGP route need a remote \
             group outside the nodes' subnets"
        );
        draft.add_warning(&local.origin, message);
        return local;
    }

    let message = format!(
        "it was announced by L2 and by BGP, but a ServiceGroup is either local or remote. Its group is remote, so the \
         L2 announcement is lost for addresses outside the nodes' subnets. If clients reach them by ARP or NDP, make \
         the group local and set its interface (docs/vlan.md){}",
        text_if(
            node_subnets.is_empty(),
            ". The nodes' subnets are unknown: pass them with --subnet"
        )
    );
    draft.add_warning(&routed.origin, message);
    for remark in std::mem::take(&mut routed_draft.remarks).into_sorted() {
        draft.add_remark(remark.severity, remark.object, remark.message);
    }
    routed
}

fn reason_to_stay_local(
    local: &ForeignPool,
    routed: &ForeignPool,
    node_subnets: &[IpNet],
    node_links: &[&str],
    draft: &ImportDraft,
) -> Option<&'static str> {
    let mut outside: Vec<_> = local.ranges.iter().map(|written| written.range).collect();
    outside.retain(|range| !node_subnets.iter().any(|net| range.is_inside(*net)));
    let is_received = |family| {
        draft
            .sessions
            .iter()
            .any(|session| may_advertise(session, routed, family))
    };

    if outside.is_empty() {
        Some("the pool is inside a node subnet")
    } else if local.interfaces.iter().any(|name| !node_links.contains(&name.as_str())) {
        Some("its L2 settings name interfaces, as for a VLAN")
    } else if outside.iter().any(|range| is_received(range.family())) {
        None
    } else {
        Some("no BGP peer in the input receives its routes")
    }
}
