//! Events as `kubectl describe` shows them.

use std::borrow::Cow;
use std::fmt;

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta};
use k8s_openapi::jiff::Timestamp;

/// `reportingController` of the allocator's events: `kubectl describe` shows it under From.
pub const ALLOCATOR: &str = "purelb-allocator";
/// `reportingController` of the node agents' events.
pub const LBNODEAGENT: &str = "purelb-lbnodeagent";

/// How long a sentence for people may be, in bytes: the API server refuses longer ones in events, and those in conditions repeat
/// what authors of Services wrote.
pub const LONGEST: usize = 1024;

/// How long the name of an object may be.
const LONGEST_NAME: usize = 253;

/// Whether an event tells of the usual or asks for attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Kind {
    /// The usual.
    Normal,
    /// Something its reader should act on.
    Warning,
}

impl Kind {
    /// As the API has it.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Normal => "Normal",
            Self::Warning => "Warning",
        }
    }
}

/// Declares the reasons with their names, which are those of the variants.
macro_rules! reasons {
    ($($name:ident)*) => {
        /// Why there is an event: a word in `UpperCamelCase` for programs. What each says and who tells it is in [`crate::events`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[expect(missing_docs, reason = "their sentences are in `events`, from where the book has them")]
        pub enum Reason {
            $($name,)*
        }

        impl Reason {
            /// All of them.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The word.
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
    ReleaseFailed
    DeprecationWarning
    ConfigurationWarning
    AnnotationIgnored
    AnnouncingLocal
    AnnouncingNonLocal
    AnnounceSlotSteal
    NotWritten
    NotAnnounced
    AddressInUse
    AnnouncementFailed
    PodsOutOfReach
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

/// One thing to tell the author of an object.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Notice {
    /// Usual or not.
    pub kind: Kind,
    /// Why.
    pub reason: Reason,
    /// A sentence for people. The API server refuses more than [`LONGEST`] bytes, so [`Notice::event`] cuts it there.
    pub message: String,
}

impl Notice {
    /// A notice of the usual.
    pub fn normal(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            kind: Kind::Normal,
            reason,
            message: message.into(),
        }
    }

    /// A notice that asks for attention.
    pub fn warning(reason: Reason, message: impl Into<String>) -> Self {
        Self {
            kind: Kind::Warning,
            reason,
            message: message.into(),
        }
    }

    /// The API object that tells `regarding` of this notice, in the object's own namespace.
    ///
    /// `controller` is [`ALLOCATOR`] or [`LBNODEAGENT`]; `instance` the Pod or node it comes from.
    pub fn event(&self, regarding: ObjectReference, controller: &str, instance: &str) -> Event {
        // kube-runtime's recorder keys its cache without the message, so a second notice of the same
        // reason would repeat the text of the first; we emit each fact once and need no cache.
        let now = Timestamp::now();
        Event {
            metadata: ObjectMeta {
                namespace: Some(regarding.namespace.clone().unwrap_or_else(|| "default".into())),
                name: Some(name(regarding.name.as_deref().unwrap_or(controller), now)),
                ..ObjectMeta::default()
            },
            action: Some(self.reason.name().into()),
            reason: Some(self.reason.name().into()),
            note: Some(cut(&self.message, LONGEST)),
            type_: Some(self.kind.name().into()),
            event_time: Some(MicroTime(now)),
            regarding: Some(regarding),
            reporting_controller: Some(controller.into()),
            reporting_instance: Some(cut(instance, 128)),
            ..Event::default()
        }
    }
}

/// The name of an event about an object: as much of the object's as there is room for, and the time.
fn name(object: &str, now: Timestamp) -> String {
    let time = format!("{:x}", now.as_nanosecond());
    let room = LONGEST_NAME.saturating_sub(time.len() + 1);
    let object = object.get(..object.floor_char_boundary(room)).unwrap_or_default();
    // A part of a DNS name ends with a letter or a digit.
    format!("{}.{time}", object.trim_end_matches(['-', '.']))
}

/// `text` on one [line], cut at a character boundary to at most `bytes` bytes.
pub fn cut(text: &str, bytes: usize) -> String {
    let text = line(text);
    text.get(..text.floor_char_boundary(bytes))
        .unwrap_or_default()
        .to_owned()
}

/// A text of anybody's as people may read it: with blanks for what ends a line, moves the cursor of a terminal or turns the direction of
/// writing (Unicode's `Bidi_Control`, UAX 9), by which it could pass for something else.
pub fn line(text: &str) -> Cow<'_, str> {
    let is_wild = |letter: char| {
        letter.is_control()
            || matches!(letter, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
    };
    if text.contains(is_wild) {
        text.replace(is_wild, " ").into()
    } else {
        text.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_has_a_name_that_the_api_server_takes_however_long_the_objects_is() {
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
            assert!(name.len() <= LONGEST_NAME && name.contains(expected), "{name}");
        }
    }
}
