//! Former names of public items, so that code written for earlier releases keeps compiling.
//!
//! Each module of the crate re-exports its namesake here. Rust ignores `#[deprecated]` on a re-export, so the enums
//! have no deprecation warning: a type alias could have one, but would break imports such as `use Voice::*`.
#![allow(missing_docs, reason = "the items are hidden")]

pub(crate) mod annotations {
    use crate::annotations::IgnoredAnnotation;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `USER_KEYS`")]
    pub const WRITTEN_BY_AUTHORS: [&str; 9] = crate::annotations::USER_KEYS;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MANAGED_KEYS`")]
    pub const WRITTEN_BY_US: [&str; 7] = crate::annotations::MANAGED_KEYS;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `KEY_PREFIX`")]
    pub const OURS: &str = crate::annotations::KEY_PREFIX;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `FOREIGN_KEYS`")]
    pub const FOREIGN: [(&str, &str, &str); 17] = crate::annotations::FOREIGN_KEYS;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_USER_VALUE_BYTES`")]
    pub const LONGEST: usize = crate::annotations::MAX_USER_VALUE_BYTES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_MANAGED_VALUE_BYTES`")]
    pub const LONGEST_WRITTEN: usize = crate::annotations::MAX_MANAGED_VALUE_BYTES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `announcing_key`")]
    pub const fn announcing(ip: std::net::IpAddr) -> &'static str {
        crate::annotations::announcing_key(ip)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `compatible_key`")]
    pub fn compatible(key: &str) -> Option<&'static str> {
        crate::annotations::compatible_key(key)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `known_key`")]
    pub fn known(key: &str) -> Option<&'static str> {
        crate::annotations::known_key(key)
    }

    #[doc(hidden)]
    pub use crate::annotations::IgnoredAnnotation as Unread;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `diagnose_ignored_key`")]
    pub fn unread(key: &str) -> Option<IgnoredAnnotation> {
        crate::annotations::diagnose_ignored_key(key)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `truncate_value`")]
    pub fn cut(key: &str, value: &str) -> String {
        crate::annotations::truncate_value(key, value)
    }
}

pub(crate) mod bgp {
    #[doc(hidden)]
    pub use crate::bgp::RemoteAs as As;
}

pub(crate) mod class {
    use k8s_openapi::api::core::v1::Service;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `is_ignored_by_agents`")]
    pub fn is_left_alone(service: &Service, namespace: &str) -> bool {
        crate::class::is_ignored_by_agents(service, namespace)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `serving_namespace`")]
    pub fn served_from(service: &Service) -> Option<&str> {
        crate::class::serving_namespace(service)
    }

    impl crate::class::Classes {
        #[doc(hidden)]
        #[deprecated(since = "0.10.0", note = "renamed to `excludes`")]
        pub fn is_another(&self, service: &Service) -> bool {
            Self::excludes(self, service)
        }
    }
}

pub(crate) mod conflict {
    use std::collections::BTreeMap;
    use std::net::IpAddr;

    use crate::conflict::Conflict;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `ParseMacError`")]
    pub type NoMac = crate::conflict::ParseMacError;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `ParseMacError`")]
    #[expect(non_upper_case_globals, reason = "it was a unit struct")]
    pub const NoMac: crate::conflict::ParseMacError = crate::conflict::ParseMacError;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `annotation_value`")]
    pub fn write(conflicts: &BTreeMap<IpAddr, Conflict>) -> Option<String> {
        crate::conflict::annotation_value(conflicts)
    }

    impl crate::conflict::Conflict {
        #[doc(hidden)]
        #[deprecated(since = "0.10.0", note = "renamed to `message`")]
        pub fn sentence(&self, ip: IpAddr) -> String {
            Self::message(self, ip)
        }
    }
}

pub(crate) mod event {
    use std::borrow::Cow;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_MESSAGE_BYTES`")]
    pub const LONGEST: usize = crate::event::MAX_MESSAGE_BYTES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `truncate`")]
    pub fn cut(text: &str, bytes: usize) -> String {
        crate::event::truncate(text, bytes)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `sanitize_line`")]
    pub fn line(text: &str) -> Cow<'_, str> {
        crate::event::sanitize_line(text)
    }
}

pub(crate) mod lbnode {
    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_VIPS`")]
    pub const MOST_VIPS: usize = crate::lbnode::MAX_VIPS;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_MOVES`")]
    pub const MOST_MOVES: usize = crate::lbnode::MAX_MOVES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_DEAD_NODES`")]
    pub const MOST_DEAD: usize = crate::lbnode::MAX_DEAD_NODES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_HOST_ADDRESSES`")]
    pub const MOST_ADDRESSES: usize = crate::lbnode::MAX_HOST_ADDRESSES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_TEXT_BYTES`")]
    pub const MOST_TEXT: usize = crate::lbnode::MAX_TEXT_BYTES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_PROBLEM_BYTES`")]
    pub const MOST_PROBLEM: usize = crate::lbnode::MAX_PROBLEM_BYTES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `AnnouncingInterface`")]
    pub type Announcing = crate::lbnode::AnnouncingInterface;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `AnnouncedAddress`")]
    pub type Held = crate::lbnode::AnnouncedAddress;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `AddressConflict`")]
    pub type Found = crate::lbnode::AddressConflict;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `UnannouncedAddress`")]
    pub type Unannounced = crate::lbnode::UnannouncedAddress;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `VipMove`")]
    pub type Move = crate::lbnode::VipMove;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `BgpSession`")]
    pub type Session = crate::lbnode::BgpSession;

    #[doc(hidden)]
    pub use crate::lbnode::AnnouncementProblem as Silence;

    impl crate::lbnode::AnnouncementProblem {
        #[doc(hidden)]
        #[deprecated(since = "0.10.0", note = "renamed to `as_str`")]
        pub const fn word(self) -> &'static str {
            Self::as_str(self)
        }

        #[doc(hidden)]
        #[deprecated(since = "0.10.0", note = "renamed to `from_name`")]
        pub fn of(word: &str) -> Option<Self> {
            Self::from_name(word)
        }

        #[doc(hidden)]
        #[deprecated(since = "0.10.0", note = "renamed to `is_cluster_wide`")]
        pub const fn is_for_all(self) -> bool {
            Self::is_cluster_wide(self)
        }
    }

    impl crate::lbnode::ForwardingStatus {
        #[doc(hidden)]
        #[deprecated(since = "0.10.0", note = "renamed to `is_overridable`")]
        pub fn needs_evidence(&self) -> bool {
            Self::is_overridable(self)
        }
    }
}

pub(crate) mod pool {
    use std::net::IpAddr;

    use crate::pool::Family;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `ip_to_u128`")]
    pub fn number(ip: IpAddr) -> u128 {
        crate::pool::ip_to_u128(ip)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `ip_from_u128`")]
    pub fn address(family: Family, number: u128) -> Option<IpAddr> {
        crate::pool::ip_from_u128(family, number)
    }

    impl crate::pool::AddressRange {
        #[doc(hidden)]
        #[deprecated(since = "0.10.0", note = "renamed to `intersection`")]
        pub fn common(&self, other: &Self) -> Option<Self> {
            Self::intersection(self, other)
        }
    }
}

pub(crate) mod prefix {
    use std::net::IpAddr;

    use ipnet::Ipv6Net;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_OLD_PREFIXES`")]
    pub const MOST_OLD: usize = crate::prefix::MAX_OLD_PREFIXES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `with_prefix`")]
    pub fn within(prefix: Ipv6Net, ip: IpAddr) -> IpAddr {
        crate::prefix::with_prefix(prefix, ip)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `PrefixPools`")]
    pub type Following = crate::prefix::PrefixPools;

    impl crate::prefix::PrefixPools {
        #[doc(hidden)]
        #[deprecated(since = "0.10.0", note = "renamed to `current_address`")]
        pub fn current(&self, ip: IpAddr) -> Option<IpAddr> {
            Self::current_address(self, ip)
        }
    }
}

pub(crate) mod record {
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
    use k8s_openapi::jiff::Timestamp;

    #[doc(hidden)]
    pub use crate::record::Announcer as Voice;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `updated_condition`")]
    pub fn replacing(
        existing: &[Condition],
        type_: &str,
        is_true: bool,
        reason: &str,
        message: String,
        now: Timestamp,
    ) -> Condition {
        crate::record::updated_condition(existing, type_, is_true, reason, message, now)
    }
}

pub(crate) mod selector {
    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `is_label_name`")]
    pub fn is_name(name: &str) -> bool {
        crate::selector::is_label_name(name)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `is_label_value`")]
    pub fn is_value(value: &str) -> bool {
        crate::selector::is_label_value(value)
    }
}

pub(crate) mod service {
    use std::net::IpAddr;

    use k8s_openapi::api::core::v1::Service;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `IPAM_FINALIZER_PREFIX`")]
    pub const RESERVED: &str = crate::service::IPAM_FINALIZER_PREFIX;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_IPAM_FINALIZERS`")]
    pub const MOST_RESERVED: usize = crate::service::MAX_IPAM_FINALIZERS;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `has_forged_finalizers`")]
    pub fn has_made_up_finalizers(service: &Service) -> bool {
        crate::service::has_forged_finalizers(service)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `reservation_groups`")]
    pub fn reserved_in(service: &Service) -> impl Iterator<Item = &str> {
        crate::service::reservation_groups(service)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `non_vip_ingress`")]
    pub fn unserved(service: &Service) -> Vec<IpAddr> {
        crate::service::non_vip_ingress(service)
    }

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `has_foreign_class`")]
    pub fn is_of_another_class(service: &Service) -> bool {
        crate::service::has_foreign_class(service)
    }
}

pub(crate) mod servicegroup {
    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_NODE_PREFERENCES`")]
    pub const MOST_PREFERENCES: usize = crate::servicegroup::MAX_NODE_PREFERENCES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `DetectedSubnets`")]
    pub type Detected = crate::servicegroup::DetectedSubnets;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `ServiceScope`")]
    pub type Serves = crate::servicegroup::ServiceScope;

    impl crate::servicegroup::Announce {
        #[doc(hidden)]
        #[deprecated(since = "0.10.0", note = "renamed to `as_str`")]
        pub const fn word(self) -> &'static str {
            Self::as_str(self)
        }
    }

    impl crate::servicegroup::Group {
        #[doc(hidden)]
        #[deprecated(since = "0.10.0", note = "renamed to `is_external`")]
        pub const fn is_elsewhere(&self) -> bool {
            Self::is_external(self)
        }
    }
}

pub(crate) mod state {
    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_LIST_ENTRIES`")]
    pub const MOST: usize = crate::state::MAX_LIST_ENTRIES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MAX_HISTORY_ENTRIES`")]
    pub const MOST_PAST: usize = crate::state::MAX_HISTORY_ENTRIES;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `MonitoredPeer`")]
    pub type Watch = crate::state::MonitoredPeer;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `PendingService`")]
    pub type Waiting = crate::state::PendingService;

    #[doc(hidden)]
    #[deprecated(since = "0.10.0", note = "renamed to `AddressChange`")]
    pub type Change = crate::state::AddressChange;
}
