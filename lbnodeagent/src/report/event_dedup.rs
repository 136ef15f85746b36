//! Suppresses duplicate events for an object, until their cause has gone away and come back.

use std::collections::HashMap;

use crds::event::{Notice, Reason};

/// The last event for each subject and reason, with its object's UID. If an object is recreated with the same name, its
/// UID changes, so its events are emitted again.
#[derive(Debug, Default)]
pub struct EventDedup(HashMap<(String, Reason), (Option<String>, Notice)>);

impl EventDedup {
    /// Records the event, and returns whether it is new for the object with this UID.
    pub fn check_and_record(&mut self, subject: &str, uid: Option<&str>, notice: &Notice) -> bool {
        let key = (subject.to_owned(), notice.reason);
        let event = (uid.map(ToOwned::to_owned), notice.clone());
        self.0.insert(key, event.clone()) != Some(event)
    }

    /// Forgets the events whose cause has gone away, and returns their subjects.
    pub fn retain(&mut self, is_active: impl Fn(&str, Reason) -> bool) -> Vec<String> {
        let expired = self.0.extract_if(|(subject, reason), _| !is_active(subject, *reason));
        expired.map(|((subject, _), _)| subject).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conflict_warning(message: &str) -> Notice {
        Notice::warning(Reason::AddressConflict, message.to_owned())
    }

    #[test]
    fn event_is_emitted_once_per_object_uid() {
        let mut dedup = EventDedup::default();
        let mut check = |subject, uid, message| dedup.check_and_record(subject, Some(uid), &conflict_warning(message));
        assert!(check("default/web 10.0.0.1", "1", "taken"));
        assert!(!check("default/web 10.0.0.1", "1", "taken"));
        assert!(check("default/web 10.0.0.1", "1", "taken by another"));
        assert!(check("default/web 10.0.0.2", "1", "taken"));
        assert!(check("default/web 10.0.0.2", "2", "taken"));
        assert!(!check("default/web 10.0.0.2", "2", "taken"));
    }

    #[test]
    fn recurring_cause_is_emitted_again() {
        let mut dedup = EventDedup::default();
        assert!(dedup.check_and_record("default/web 10.0.0.1", None, &conflict_warning("taken")));
        assert!(dedup.retain(|_, _| true).is_empty());
        assert_eq!(
            dedup.retain(|_, reason| reason != Reason::AddressConflict),
            ["default/web 10.0.0.1"]
        );
        assert!(dedup.is_empty());
        assert!(dedup.check_and_record("default/web 10.0.0.1", None, &conflict_warning("taken")));
    }
}
