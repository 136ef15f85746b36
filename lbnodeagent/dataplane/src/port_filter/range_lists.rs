//! Numbers the distinct lists of source ranges. Each list becomes one chain, which all Services with that list share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crds::Family;
use ipnet::IpNet;

/// Every list can have this many ranges, regardless of how many other lists use.
pub(super) const GUARANTEED_RANGES: usize = 8;
/// Maximum number of ranges in excess of `GUARANTEED_RANGES`, summed over all lists. Each range is a rule, which the
/// kernel charges to the agent's memory limit.
pub(super) const MAX_EXTRA_RANGES: usize = 16_384;

pub type RangeListId = u16;

/// The networks that may reach a port. An empty list admits nobody.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RangeList {
    pub family: Family,
    pub networks: Arc<[IpNet]>,
}

impl RangeList {
    fn count_extra_ranges(&self) -> usize {
        self.networks.len().saturating_sub(GUARANTEED_RANGES)
    }
}

/// The lists that are in use, and how they differ from the chains in the kernel.
#[derive(Debug, Default)]
pub(super) struct RangeListIndex {
    ids: BTreeMap<RangeList, RangeListId>,
    /// Each list, with the number of elements that refer to it.
    lists: BTreeMap<RangeListId, (RangeList, usize)>,
    /// IDs are reused, because an update only empties a chain. Before Linux 6.2, deleting it together with the last map
    /// element that refers to it can fail.
    free_ids: BTreeSet<RangeListId>,
    extra_ranges: usize,
    /// The IDs that have changed since the last write, each with the list that the kernel still has for it.
    stale: BTreeMap<RangeListId, Option<RangeList>>,
}

impl RangeListIndex {
    /// Returns a list's ID, or `None` if the list is new and there is no room for it. Call [`Self::add_user`] next.
    pub(super) fn insert(&mut self, family: Family, networks: &[IpNet]) -> Option<RangeListId> {
        let networks = networks.into();
        let list = RangeList { family, networks };
        if let Some(id) = self.ids.get(&list) {
            return Some(*id);
        }
        if self.extra_ranges + list.count_extra_ranges() > MAX_EXTRA_RANGES {
            return None;
        }

        let id = self.free_ids.pop_first().or(self.lists.len().try_into().ok())?;
        self.extra_ranges += list.count_extra_ranges();
        self.stale.entry(id).or_default();
        self.ids.insert(list.clone(), id);
        self.lists.insert(id, (list, 0));
        Some(id)
    }

    pub(super) fn add_user(&mut self, id: RangeListId) {
        if let Some((_, users)) = self.lists.get_mut(&id) {
            *users += 1;
        }
    }

    /// Removes the list too, if this was its last user.
    pub(super) fn remove_user(&mut self, id: RangeListId) {
        let Some((_, users)) = self.lists.get_mut(&id) else {
            return;
        };
        *users = users.saturating_sub(1);

        if *users == 0
            && let Some((list, _)) = self.lists.remove(&id)
        {
            self.extra_ranges -= list.count_extra_ranges();
            self.ids.remove(&list);
            self.free_ids.insert(id);
            self.stale.entry(id).or_insert(Some(list));
        }
    }

    pub(super) fn all(&self) -> Vec<(RangeListId, RangeList)> {
        self.lists.iter().map(|(id, (list, _))| (*id, list.clone())).collect()
    }

    /// Returns the lists that were removed since the last call, and those that were added.
    pub(super) fn take_changes(&mut self) -> [Vec<(RangeListId, RangeList)>; 2] {
        let (mut removed, mut added) = (Vec::new(), Vec::new());
        for (id, previous) in std::mem::take(&mut self.stale) {
            let current = self.lists.get(&id).map(|(list, _)| list.clone());
            if current != previous {
                removed.extend(previous.map(|list| (id, list)));
                added.extend(current.map(|list| (id, list)));
            }
        }
        [removed, added]
    }
}
