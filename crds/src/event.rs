//! Builds the Kubernetes Events that the allocator and the agents emit, and sanitises the text in them.

use std::borrow::Cow;
use std::fmt;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;

/// The `reportingController` of the allocator's events. `kubectl describe` shows it in the `From` column.
pub const ALLOCATOR: &str = "purelb-allocator";
/// The `reportingController` of the node agents' events.
pub const LBNODEAGENT: &str = "purelb-lbnodeagent";

/// Maximum length of an event's message in bytes. The API server rejects longer messages. The same limit is applied to
/// condition messages, because they can quote arbitrary text from a Service.
pub const MAX_MESSAGE_BYTES: usize = 1024;

const MAX_OBJECT_NAME_BYTES: usize = 253;

/// The type of an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// Information only.
    Normal,
    /// A problem that the user should act on.
    Warning,
}

impl Kind {
    /// The value for the Event's `type` field.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// Declares the `Reason` enum. Each variant's name is also its string in an Event's `reason` field.
macro_rules! reasons {
    ($($name:ident)*) => {
        /// The machine-readable reason for an event. `docs/events.md` explains each reason and says which component
        /// emits it.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[expect(missing_docs, reason = "xtask/src/events.rs explains each")]
        pub enum Reason {
            $($name,)*
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The value for the Event's `reason` field.
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$name => stringify!($name),)*
                }
            }
        }
    };
}

reasons! {
    AddressAssigned
    AllocationFailed
    AllocationIncomplete
    AddressConflict
    StatusOverwritten
    AddressReleased
    AddressKept
    ReleaseFailed
    DeprecationWarning
    ConfigurationWarning
    AnnotationIgnored
    AnnouncingLocal
    AnnouncingNonLocal
    AnnounceSlotSteal
    NotWritten
    WriteUndone
    NotAnnounced
    AddressInUse
    AnnouncementFailed
    PodsOutOfReach
    NoSourceRange
    NodePortsOpen
    PortFilterFull
    LimitExceeded
    NotAdvertised
    Advertised
    Parsed
    ParseFailed
    AddressesLeftOut
    RemoteInSubnet
    NoRoutingDaemon
    AddressesOutside
    ServiceGroupOutOfScope
    InvalidNodeSelector
    ConfigIgnored
    ConfigRight
    ConfigError
    LBNodeAgentOutOfScope
    NoNodeSelected
    HearsNobody
    HearsOthers
    AgentSilent
    AgentBack
    PodsMarkedNotReady
    NodeProblem
    NodeRight
    BGPSessionDown
    BGPSessionsUp
    RoutingDaemonSilent
    RoutingDaemonAnswers
    ForwardingOff
    ForwardingOn
    FieldUnreadable
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The content of an event (type, reason and message), not yet attached to a Kubernetes object.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Notice {
    /// Normal or Warning.
    pub kind: Kind,
    /// Machine-readable reason.
    pub reason: Reason,
    /// Human-readable message. [`Notice::event`] truncates it to the API server's limit of [`MAX_MESSAGE_BYTES`] bytes.
    pub message: String,
}

impl Notice {
    /// Creates a notice for a `Normal` event.
    pub fn normal(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            kind: Kind::Normal,
            reason,
            message: message.into(),
        }
    }

    /// Creates a notice for a `Warning` event.
    pub fn warning(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            kind: Kind::Warning,
            reason,
            message: message.into(),
        }
    }

    /// Builds an Event about the object `regarding`. The Event is in that object's namespace, or in `default` if the
    /// object is cluster-scoped.
    ///
    /// `controller` is [`ALLOCATOR`] or [`LBNODEAGENT`], and `instance` is the name of the reporting Pod or node.
    pub fn event(&self, regarding: ObjectReference, controller: &str, instance: &str) -> Event {
        // Don't use kube-runtime's `Recorder`. Its deduplication cache ignores the message, so a second event with the
        // same reason would repeat the first event's text. Callers emit each event once, so no cache is needed.
        let now = Timestamp::now();
        Event {
            metadata: ObjectMeta {
                namespace: Some(regarding.namespace.clone().unwrap_or_else(|| "default".into())),
                name: Some(event_name(regarding.name.as_deref().unwrap_or(controller), now)),
                ..ObjectMeta::default()
            },
            action: Some(self.reason.name().into()),
            reason: Some(self.reason.name().into()),
            note: Some(truncate(&self.message, MAX_MESSAGE_BYTES)),
            type_: Some(self.kind.name().into()),
            event_time: Some(MicroTime(now)),
            regarding: Some(regarding),
            reporting_controller: Some(controller.into()),
            reporting_instance: Some(truncate(instance, 128)),
            ..Event::default()
        }
    }
}

/// Builds an Event's name from the object's name and a hexadecimal timestamp. The object's name is truncated if the
/// result would be too long for Kubernetes.
fn event_name(object: &str, now: Timestamp) -> String {
    let time = format!("{:x}", now.as_nanosecond());
    let max_prefix = MAX_OBJECT_NAME_BYTES.saturating_sub(time.len() + 1);
    let object = object.get(..object.floor_char_boundary(max_prefix)).unwrap_or_default();
    // An Event's name must be a DNS name, so remove any `-` or `.` that truncation has left at the end of `object`.
    format!("{}.{time}", object.trim_end_matches(['-', '.']))
}

/// [Sanitises](sanitize_line()) `text` and truncates it at a character boundary to at most `bytes` bytes.
pub fn truncate(text: &str, bytes: usize) -> String {
    let text = sanitize_line(text);
    text.get(..text.floor_char_boundary(bytes))
        .unwrap_or_default()
        .to_owned()
}

/// Makes untrusted text safe to print. Line breaks, terminal control characters and Unicode's bidirectional controls
/// (UAX 9) could disguise the text, so they are replaced with spaces.
pub fn sanitize_line(text: &str) -> Cow<'_, str> {
    let is_unsafe = |letter: char| {
        letter.is_control()
            || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    if text.contains(is_unsafe) {
        text.replace(is_unsafe, " ").into()
    } else {
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_name_is_valid_for_long_objects() {
        for (object, expected) in [
            ("web".to_owned(), "web."),
            ("x".repeat(253), "xxx."),
            (format!("{}--.{}", "x".repeat(233), "y".repeat(17)), "xxx."),
        ] {
            let regarding = ObjectReference {
                name: Some(object),
                ..ObjectReference::default()
            };
            let event = Notice::normal(Reason::Parsed, "").event(regarding, ALLOCATOR, "");
            let name = event.metadata.name.unwrap();
            assert!(name.len() <= MAX_OBJECT_NAME_BYTES && name.contains(expected), "{name}");
        }
    }
}
