//! A set of timers, identified by keys. This module doesn't read a clock: callers pass in the time.

use std::collections::{BTreeMap, BTreeSet};

/// Holds at most one deadline per key. `T` is the type that represents a point in time.
#[derive(Clone, Debug)]
pub struct Timers<K, T> {
    deadlines: BTreeMap<K, T>,
    by_deadline: BTreeSet<(T, K)>,
}

impl<K, T> Default for Timers<K, T> {
    fn default() -> Self {
        Self {
            deadlines: BTreeMap::new(),
            by_deadline: BTreeSet::new(),
        }
    }
}

impl<K: Clone + Ord, T: Copy + Ord> Timers<K, T> {
    /// Sets or replaces the timer of a key.
    pub fn set(&mut self, key: K, deadline: T) {
        self.cancel(&key);
        self.deadlines.insert(key.clone(), deadline);
        self.by_deadline.insert((deadline, key));
    }

    /// Sets a key's timer, unless it is already set to an earlier deadline.
    pub fn set_if_earlier(&mut self, key: K, deadline: T) {
        if self.deadlines.get(&key).is_none_or(|current| deadline < *current) {
            self.set(key, deadline);
        }
    }

    pub fn cancel(&mut self, key: &K) {
        if let Some((key, deadline)) = self.deadlines.remove_entry(key) {
            self.by_deadline.remove(&(deadline, key));
        }
    }

    pub fn clear(&mut self) {
        self.deadlines.clear();
        self.by_deadline.clear();
    }

    pub fn is_set(&self, key: &K) -> bool {
        self.deadlines.contains_key(key)
    }

    /// The keys that have a timer, in key order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.deadlines.keys()
    }

    pub fn next_deadline(&self) -> Option<T> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }

    /// Returns the keys of the expired timers, earliest first. The timers aren't removed.
    pub fn expired(&self, now: T) -> impl Iterator<Item = &K> {
        self.by_deadline
            .iter()
            .take_while(move |(deadline, _)| *deadline <= now)
            .map(|(_, key)| key)
    }

    /// Removes the expired timers and returns their keys, the earliest first.
    pub fn take_expired(&mut self, now: T) -> Vec<K> {
        let expired: Vec<K> = self.expired(now).cloned().collect();
        for key in &expired {
            self.cancel(key);
        }
        expired
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_if_earlier_keeps_earliest_deadline() {
        let mut timers = Timers::default();
        for (key, deadline) in [('a', 30), ('b', 20), ('a', 10), ('a', 40), ('c', 50)] {
            timers.set_if_earlier(key, deadline);
        }

        assert_eq!(timers.next_deadline(), Some(10));
        assert_eq!(timers.expired(9).count(), 0);
        assert_eq!(timers.expired(20).collect::<Vec<_>>(), [&'a', &'b']);

        timers.cancel(&'a');
        timers.cancel(&'z');
        assert_eq!(timers.expired(60).collect::<Vec<_>>(), [&'b', &'c']);

        timers.clear();
        assert_eq!((timers.next_deadline(), timers.keys().count()), (None::<u32>, 0));
    }

    #[test]
    fn timer_expires_once_at_last_set_deadline() {
        let mut timers = Timers::default();
        timers.set('a', 10);
        timers.set('a', 30);
        timers.set('b', 20);

        assert_eq!(timers.take_expired(15), Vec::<char>::new());
        assert_eq!(timers.take_expired(20), ['b']);
        assert!(timers.is_set(&'a') && !timers.is_set(&'b'));
        assert_eq!(timers.take_expired(30), ['a']);
        assert_eq!(timers.next_deadline(), None);
    }
}
