//! Tells an edit of a foreign static IP or pool annotation from a stale value.
//!
//! The Service's [`RequestRecord`] has a digest of each annotation's last *settled* value. A value is settled if it
//! was there when the condition was first written, if the Service's addresses match it, or if one of Bellwether's own
//! settings overrides it. Any other valid value is an edit. A blocked edit isn't recorded, so it stays an edit until it
//! is applied or reverted. Removing an annotation leaves its digest, so restoring the value isn't an edit.
//!
//! Releases that don't know the condition leave it unchanged. An edit during a rollback therefore applies at the next
//! upgrade.

use std::net::IpAddr;

use crds::annotations::{ADDRESSES, SERVICE_GROUP};
use crds::record::{RequestRecord, ServiceRecord};
use sha2::{Digest, Sha256};

use super::{ForeignAnnotation, ForeignRequest, foreign_annotations, has_pin, lists};
use crate::allocation::message_parts::join_all;
use crate::allocation::request::{named_groups, requested_addresses};

/// A digest has this many bytes of a SHA-256 hash. A collision would only hide an edit from its own author.
const DIGEST_BYTES: usize = 8;

/// The digest of the last settled value of `equivalent`'s foreign counterpart.
fn settled<'a>(record: &'a RequestRecord, equivalent: &str) -> Option<&'a str> {
    let digest = if equivalent == ADDRESSES {
        &record.addresses
    } else {
        &record.pool
    };
    digest.as_deref()
}

pub(crate) fn digest_of(text: &str) -> String {
    let hash = Sha256::digest(text);
    join_all(hash.iter().take(DIGEST_BYTES).map(|byte| format!("{byte:02x}")), "")
}

impl ForeignAnnotation<'_> {
    /// The digest of the parsed value, which ignores formatting and the order of IPs. `None` if the value is invalid.
    fn value_digest(self, equivalent: &str) -> Option<String> {
        if equivalent != ADDRESSES {
            return Some(digest_of(self.value.trim()));
        }

        let mut pins = self.parse_ips(&[]).ok().filter(|pins| !pins.is_empty())?;
        pins.sort_unstable();
        Some(digest_of(&join_all(pins, ",")))
    }

    fn entry_digest(self, value_digest: &str) -> String {
        digest_of(&format!("{}={value_digest}", self.key))
    }
}

impl ForeignRequest<'_> {
    /// The foreign counterpart of `equivalent` that has precedence, and the digest of its value.
    fn winner(&self, equivalent: &str) -> Option<(ForeignAnnotation<'_>, String)> {
        let foreign = if equivalent == ADDRESSES {
            self.addresses
        } else {
            self.pool
        }?;
        Some((foreign, foreign.value_digest(equivalent)?))
    }

    /// Whether the foreign counterpart of `equivalent`, which is [`ADDRESSES`] or [`SERVICE_GROUP`], has an edit that
    /// isn't settled yet.
    pub(super) fn is_edited(&self, equivalent: &str) -> bool {
        let Some((foreign, digest)) = self.winner(equivalent) else {
            return false;
        };
        ServiceRecord::read(self.service)
            .foreign_request()
            .is_some_and(|record| {
                settled(&record, equivalent) != Some(digest.as_str())
                    && !record.shadowed.contains(&foreign.entry_digest(&digest))
            })
    }

    /// The foreign annotations' part of the record, for a Service that has `addresses` from now on.
    pub(crate) fn record(&self, addresses: &[IpAddr]) -> RequestRecord {
        if !self.ledger.reads_foreign_annotations() {
            return RequestRecord {
                ignored: true,
                ..RequestRecord::default()
            };
        }

        let before = ServiceRecord::read(self.service).foreign_request();
        let is_shared = || addresses.iter().any(|ip| self.ledger.holder_count(*ip) > 1);
        let is_adopted_with_key = before.is_none() && self.sharing_key.is_some() && is_shared();
        let shadowed = [ADDRESSES, SERVICE_GROUP].map(|equivalent| self.shadowed_digests(equivalent, before.as_ref()));
        RequestRecord {
            addresses: self.settled_digest(ADDRESSES, before.as_ref(), addresses),
            pool: self.settled_digest(SERVICE_GROUP, before.as_ref(), addresses),
            shadowed: shadowed.concat(),
            sharing: self.has_sharing_key() || is_adopted_with_key,
            ..RequestRecord::default()
        }
    }

    /// The digest to record for the foreign counterpart of `equivalent`.
    fn settled_digest(&self, equivalent: &str, before: Option<&RequestRecord>, addresses: &[IpAddr]) -> Option<String> {
        let current = self.winner(equivalent).map(|(_, digest)| digest);
        let Some(before) = before else { return current };
        let previous = settled(before, equivalent).map(ToOwned::to_owned);
        if !self.is_edited(equivalent) {
            return previous;
        }

        let pins = self.parse_addresses().and_then(Result::ok).unwrap_or_default();
        let is_settled = if equivalent == ADDRESSES {
            self.are_ips_overridden(&pins) || (!pins.is_empty() && pins.iter().all(|pin| has_pin(addresses, *pin)))
        } else {
            self.is_pool_overridden() || self.is_in_pool(addresses)
        };
        if is_settled {
            return current;
        }

        // If only a part of the edit is applied, forget the previous value, so that reverting moves the Service back.
        let granted = ServiceRecord::read(self.service).granted();
        let is_new = |ip: &&IpAddr| granted.as_ref().is_some_and(|granted| !granted.contains(**ip));
        let is_requested = |ip: &IpAddr| match equivalent {
            ADDRESSES => lists(&pins, *ip),
            _ => self.is_in_pool(&[*ip]),
        };
        let is_partly_applied = addresses.iter().filter(is_new).any(is_requested);
        if is_partly_applied { None } else { previous }
    }

    /// An IP that is in no group isn't overridden by `purelb.io/service-group`, because the named group may yet get it.
    fn are_ips_overridden(&self, pins: &[IpAddr]) -> bool {
        let is_in_other_group =
            |pin: &IpAddr| self.group_of_pin(*pin).is_some() && self.is_outside_named_groups(&[*pin]);
        requested_addresses(self.service).is_some() || pins.iter().any(is_in_other_group)
    }

    fn is_pool_overridden(&self) -> bool {
        !named_groups(self.service).is_empty() || (self.existing_pool().is_some() && self.group().is_none())
    }

    /// The entries of [`RequestRecord::shadowed`] for the foreign counterparts of `equivalent`.
    fn shadowed_digests(&self, equivalent: &'static str, before: Option<&RequestRecord>) -> Vec<String> {
        let winning = self.winner(equivalent).map(|(_, digest)| digest);
        let entries = foreign_annotations(self.service, equivalent).filter_map(|foreign| {
            let value = foreign.value_digest(equivalent)?;
            let entry = foreign.entry_digest(&value);
            let was_shadowed = before.is_some_and(|before| before.shadowed.contains(&entry));
            (Some(value) != winning || was_shadowed).then_some(entry)
        });
        entries.collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::allocation::ledger::Ledger;

    #[test]
    fn stored_digests_never_change() {
        let service = json!({"metadata": {"annotations": {
            "metallb.io/loadBalancerIPs": "FD00:0::1, 10.0.0.1",
            "metallb.universe.tf/loadBalancerIPs": "10.0.0.2",
            "metallb.io/address-pool": " lan ",
            "metallb.io/allow-shared-ip": "key",
        }}});
        let service = serde_json::from_value(service).unwrap();

        let addresses = [IpAddr::from([10, 0, 0, 1])];
        let record = ForeignRequest::new(&service, &Ledger::default()).record(&addresses);
        let expected = concat!(
            r#"{"addresses":"4d57d97850d6a2d1","pool":"094a367b026246fb","#,
            r#""shadowed":["187277ceb3e59218"],"sharing":true}"#,
        );
        assert_eq!(serde_json::to_string(&record).unwrap(), expected);
    }
}
