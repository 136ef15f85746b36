//! The status condition that reports whether a Service has its addresses, and if not, why.
//!
//! Every managed Service has one condition of type [`CONDITION_TYPE`]. The condition is `True` if the request was met
//! fully or in part, and `False` otherwise. The allocator writes the condition in the same update as the addresses.
//! After a restart, the condition tells the allocator which events were already emitted, so that none is repeated.
//!
//! | Status | Reason | Meaning |
//! |---|---|---|
//! | `True` | `Assigned` | the Service has its addresses; the message lists any settings that had no effect |
//! | `True` | `Incomplete` | some addresses are missing, such as one family with `PreferDualStack` |
//! | `False` | `UnknownPool`, `NoUsablePool` | the ServiceGroup does not exist, or cannot be used |
//! | `False` | `PoolExhausted`, `NoPoolOfFamily` | the group has no free address, or no pool in the IP family |
//! | `False` | `InvalidAddresses`, `AddressNotInPool` | the requested address is invalid, or outside all pools |
//! | `False` | `PortConflict`, `SharingKeyConflict` | another Service has the address, or can't share it |
//! | `False` | `AddressConflict` | a host outside the cluster uses the address |
//! | `False` | `AddressReserved` | the cluster uses the address, or it isn't a valid host address |
//! | `False` | `NamespaceDenied`, `AmbiguousNamespaceDefault` | no group is allowed or chosen for the namespace |
//! | `False` | `ProviderUnavailable`, `ProviderRefused` | the group's IPAM provider doesn't reply, or refuses |
//! | `False` | `Awaited` | the provider hasn't replied yet; this reason is never written to a Service |
//! | `False` | `ProviderMistaken` | the provider's response is invalid |
//! | `False` | `NamespaceLimitReached` | the namespace has as many of the group's addresses as it may |
//! | `False` | `NamespaceUnknown` | the namespace's labels haven't been read |
//! | `False` | `MultiPoolRefused` | multi-pool conflicts with another setting |
//! | `False` | `StatusOverwritten` | another controller wrote to the status; the allocator leaves its entries alone |

use std::net::IpAddr;

use crds::annotations::{FOREIGN_KEYS, LOAD_BALANCER_CLASSES};
use crds::class;
use crds::event::{MAX_MESSAGE_BYTES, truncate};
use crds::record::{self, ServiceRecord, updated_condition};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::jiff::Timestamp;

use super::other_balancers::OtherBalancer;
use crate::allocation::decide::AddressGrant;
use crate::allocation::message_parts::{join_all, join_limited};
use crate::allocation::refusal::{Refusal, requested_suffix};

pub const CONDITION_TYPE: &str = record::ALLOCATED;

/// The condition's reason when another controller has overwritten the Service's status.
pub(crate) const REASON_OVERWRITTEN: &str = "StatusOverwritten";

/// K3s's built-in load balancer is the most common controller that leaves no mark on a Service.
const K3S_ADVICE: &str = "K3s: --disable=servicelb";

/// The status, reason and message of a Service's `Allocated` condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AllocatedCondition {
    is_true: bool,
    reason: &'static str,
    message: String,
    /// The stable prefix of the message. If only the rest of the message changes, the condition isn't rewritten.
    cause: String,
}

impl AllocatedCondition {
    /// Truncates `message` and `cause` to the maximum event length, because they may quote user input.
    fn new(is_true: bool, reason: &'static str, message: &str, cause: &str) -> Self {
        Self {
            is_true,
            reason,
            message: truncate(message, MAX_MESSAGE_BYTES),
            cause: truncate(cause, MAX_MESSAGE_BYTES),
        }
    }

    /// The condition for a Service that has all requested addresses, assigned from `groups`.
    pub fn assigned(groups: &[String]) -> Self {
        let message = match groups {
            [] => "kept, though no ServiceGroup contains these addresses now".to_owned(),
            groups => format!("from pool {}", groups.join(", ")),
        };
        Self::new(true, "Assigned", &message, &message)
    }

    /// The condition for a Service that has only some of the requested addresses.
    pub fn incomplete(shortfall: &Refusal) -> Self {
        Self::new(true, "Incomplete", &shortfall.to_string(), &shortfall.message_prefix())
    }

    /// The condition for a successful allocation. `unapplied` describes any settings that had no effect, and goes at
    /// the start of the message.
    pub fn for_grant(grant: &AddressGrant, unapplied: Option<&str>) -> Self {
        let plain = match &grant.shortfall {
            Some(refusal) => Self::incomplete(refusal),
            None => Self::assigned(&grant.groups),
        };
        let Some(start) = unapplied else {
            return plain;
        };

        let [message, cause] = [plain.message, plain.cause].map(|text| match grant.shortfall {
            Some(_) => format!("{start}. Also, {text}"),
            None => start.to_owned(),
        });
        Self::new(true, plain.reason, &message, &cause)
    }

    /// The condition for a Service whose request was refused.
    pub fn refused(refusal: &Refusal) -> Self {
        let reason = refusal.condition_reason();
        Self::new(false, reason, &refusal.to_string(), &refusal.message_prefix())
    }

    /// The condition for a Service whose status was overwritten by another controller. `managed` lists the addresses
    /// that the allocator assigned, and `foreign` lists the other controller's entries.
    pub fn overwritten(service: &Service, foreign: &[String], managed: &[IpAddr]) -> Self {
        let message = overwritten_message(service, foreign, managed);
        Self::new(false, REASON_OVERWRITTEN, &message, &message)
    }

    const fn status(&self) -> &'static str {
        if self.is_true { "True" } else { "False" }
    }

    /// Whether the Service already has this condition, apart from the details between the message's stable prefix and
    /// the requesting annotation. The stored text is only compared with today's, so a new wording causes one write.
    pub fn is_set_on(&self, service: &Service) -> bool {
        allocated_condition(service).is_some_and(|current| {
            let has_same_source = |(key, ..): &(&str, _, _)| {
                let suffix = requested_suffix(key);
                current.message.ends_with(&suffix) == self.message.ends_with(&suffix)
            };
            let has_cause = current.message == self.message
                || (self.cause != self.message
                    && current.message.starts_with(&self.cause)
                    && FOREIGN_KEYS.iter().all(has_same_source));
            current.status == self.status() && current.reason == self.reason && has_cause
        })
    }

    /// Builds the Kubernetes condition. Returns the Service's existing condition if [`Self::is_set_on`] is true.
    pub fn to_condition(&self, service: &Service, now: Timestamp) -> Condition {
        if let Some(current) = allocated_condition(service).filter(|_| self.is_set_on(service)) {
            return current.clone();
        }
        let current = record::conditions(service);
        let message = self.message.clone();
        updated_condition(current, CONDITION_TYPE, self.is_true, self.reason, message, now)
    }
}

/// The message for an overwritten status. `managed` lists the addresses that the allocator assigned, and `foreign`
/// lists the other controller's entries.
pub(crate) fn overwritten_message(service: &Service, foreign: &[String], managed: &[IpAddr]) -> String {
    let advice = other_controller_advice(service);

    format!(
        "another controller wrote {} into the status, where {} was. {advice}. The allocator leaves the entry alone, \
         keeps the address for this Service, and writes it again when the entry is gone",
        join_limited(foreign, ", "),
        join_all(managed, " and ")
    )
}

/// Returns advice on how to stop another controller from writing to the Service's status.
pub(crate) fn other_controller_advice(service: &Service) -> String {
    if let Some(class) = class::of(service) {
        return class_conflict_advice(class);
    }

    // A mark outlives its load balancer, so the writer may be another controller.
    let advice = match OtherBalancer::managing(service) {
        Some(OtherBalancer { name, advice, .. }) => {
            format!("{advice}. If {name} is gone, switch off the controller that wrote the address ({K3S_ADVICE})")
        }
        None => format!("Switch that controller off ({K3S_ADVICE})"),
    };
    format!("{advice}. Or create the Service again with spec.loadBalancerClass purelb.io/purelb")
}

/// Advice for when two controllers serve the same `loadBalancerClass`.
fn class_conflict_advice(class: &str) -> String {
    let remove = if LOAD_BALANCER_CLASSES.contains(&class) {
        ""
    } else {
        ", or remove it from loadBalancerClasses of this chart"
    };
    format!("Only one controller can serve the class {class}: switch the other one off{remove}")
}

/// The Service's condition of type [`CONDITION_TYPE`].
pub fn allocated_condition(service: &Service) -> Option<&Condition> {
    ServiceRecord::read(service).allocated()
}

/// Returns the Service's conditions with `updates` applied and `removed_types` removed. Returns `None` if the
/// conditions wouldn't change.
pub fn merge_conditions(service: &Service, updates: Vec<Condition>, removed_types: &[&str]) -> Option<Vec<Condition>> {
    let current = record::conditions(service);
    let mut conditions: Vec<Condition> = Vec::with_capacity(current.len() + updates.len());
    let is_retained = |existing: &&Condition| !removed_types.contains(&existing.type_.as_str());
    for condition in current.iter().filter(is_retained) {
        let replacement = updates.iter().find(|update| update.type_ == condition.type_);
        conditions.push(replacement.unwrap_or(condition).clone());
    }

    for update in updates {
        if conditions.iter().all(|existing| existing.type_ != update.type_) {
            conditions.push(update);
        }
    }

    (current != conditions).then_some(conditions)
}

#[cfg(test)]
mod tests {
    use crds::Family;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;
    use crate::allocation::message_parts::RedactedServices;
    use crate::fixtures::service_key;

    fn exhausted_condition(used: u64) -> AllocatedCondition {
        AllocatedCondition::refused(&Refusal::Exhausted {
            group: "g".into(),
            family: Family::V4,
            service: service_key("a"),
            used,
            holders: RedactedServices::visible_to(&service_key("a"), [&service_key("b")]).into(),
            excluded: 0,
            reservations: 0,
            foreign_hosts: [].into(),
            lacks_consent: false,
        })
    }

    fn service_with_conditions(text: &AllocatedCondition) -> Service {
        let mut object: Service = serde_json::from_value(serde_json::json!({"status": {"conditions": [
            {"type": "Other", "status": "True", "reason": "R", "message": "m",
                "lastTransitionTime": "2026-01-01T00:00:00Z"}
        ]}}))
        .unwrap();
        let conditions = merge_conditions(&object, vec![text.to_condition(&object, Timestamp::now())], &[]);
        object.status.as_mut().unwrap().conditions = conditions;
        object
    }

    #[test]
    fn condition_changes_only_with_its_cause() {
        let object = service_with_conditions(&exhausted_condition(3));
        assert!(exhausted_condition(3).is_set_on(&object));
        assert!(
            exhausted_condition(4).is_set_on(&object),
            "how many are in use is no news"
        );

        let unknown = Refusal::UnknownGroup {
            group: "h".into(),
            existing: vec![],
        };
        assert!(!AllocatedCondition::refused(&unknown).is_set_on(&object));
        assert!(!AllocatedCondition::assigned(&["g".into()]).is_set_on(&object));
        assert!(!exhausted_condition(3).is_set_on(&Service::default()));
    }

    #[test]
    fn advice_names_controller_by_its_mark() {
        let cilium = serde_json::json!({"status": {"conditions": [{
            "type": "cilium.io/IPAMRequestSatisfied", "status": "True", "reason": "satisfied", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }]}});
        let annotated = |key: &str| serde_json::json!({"metadata": {"annotations": {key: "x"}}});

        for (mut service, expected) in [
            (cilium, "Cilium's LB-IPAM manages this Service"),
            (
                annotated("metallb.io/ip-allocated-from-pool"),
                "MetalLB manages this Service",
            ),
            (annotated("kube-vip.io/vipHost"), "kube-vip manages this Service"),
            (annotated("other"), "Switch that controller off (K3s"),
        ] {
            service["spec"] = serde_json::json!({"type": "LoadBalancer"});
            let crds::SlimService(parsed) = serde_json::from_value(service).unwrap();
            let advice = other_controller_advice(&parsed);
            assert!(advice.starts_with(expected) && advice.contains(K3S_ADVICE), "{advice}");
        }
    }

    #[test]
    fn module_documentation_lists_every_reason() {
        let (table, _) = include_str!("condition.rs").split_once("\nuse ").unwrap();
        let (_, function) = include_str!("../refusal.rs").split_once("fn condition_reason").unwrap();
        let (function, _) = function.split_once("\n    }\n").unwrap();

        for reason in function.split('"').skip(1).step_by(2) {
            assert!(table.contains(&format!("`{reason}`")), "{reason}");
        }
    }

    #[test]
    fn truncated_message_still_matches() {
        let refused = |group: &str| {
            AllocatedCondition::refused(&Refusal::UnknownGroup {
                group: group.into(),
                existing: vec!["a".into()],
            })
        };
        let long = refused(&"é".repeat(60_000));
        let object = service_with_conditions(&long);

        let message = &object.status.as_ref().unwrap().conditions.as_ref().unwrap()[1].message;
        assert!(
            (MAX_MESSAGE_BYTES - 4..=MAX_MESSAGE_BYTES).contains(&message.len()),
            "{}",
            message.len()
        );
        assert!(long.is_set_on(&object));
        assert!(!refused("h").is_set_on(&object));
    }

    #[test]
    fn merge_keeps_others_and_transition_time() {
        let mut object = service_with_conditions(&exhausted_condition(3));
        let old = Time("2026-01-01T00:00:00Z".parse().unwrap());
        object.status.as_mut().unwrap().conditions.as_mut().unwrap()[1].last_transition_time = old.clone();
        let merge = |text: AllocatedCondition| {
            merge_conditions(&object, vec![text.to_condition(&object, Timestamp::now())], &[])
        };

        let refused = merge(AllocatedCondition::refused(&Refusal::MultiPoolShared)).unwrap();
        assert_eq!((refused.len(), &refused[1].last_transition_time), (2, &old));
        let assigned = merge(AllocatedCondition::assigned(&["g".into()])).unwrap();
        assert_ne!(assigned[1].last_transition_time, old);
        assert_eq!(merge(exhausted_condition(4)), None, "how many are in use is no news");

        let without = merge_conditions(&object, Vec::new(), &[CONDITION_TYPE]).unwrap();
        assert_eq!((without.len(), without[0].type_.as_str()), (1, "Other"));
    }
}
