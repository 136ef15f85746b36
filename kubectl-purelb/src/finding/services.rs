//! Services: what they ask for in a wrong word, why they wait, and why nobody announces what they have.

use crds::annotations::{self, BRAND, Unread};
use crds::service::{annotation, is_load_balancer};
use crds::servicegroup::Group;
use crds::{ServiceKey, conflict};
use decisions::allocation::lint;
use decisions::allocation::record::Standing;
use decisions::allocation::request::Reading;
use k8s_openapi::api::core::v1::Service;

use super::{
    Code, Finding, PLB109, PLB401, PLB402, PLB403, PLB404, PLB410, PLB411, PLB412, PLB413, PLB414, PLB415, PLB416,
    PLB417, PLB418, PLB419, PLB420, PLB421, PLB422, PLB430, PLB431, PLB432, PLB433, PLB434, PLB435,
};
use crate::render::age;
use crate::view::{Holding, View, Vip, Voice, Waiting};

pub(super) fn findings(view: &View<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    for service in view.cluster.services.iter().filter(|service| is_load_balancer(service)) {
        let key = ServiceKey::of(service);
        if let Some(holding) = view.holdings.get(&key) {
            found.extend(of(view, &key, holding));
        } else {
            let notice = lint::class(service, &view.classes);
            found.extend(notice.map(|notice| Finding::new(&PLB404, object(&key), notice.message)));
        }
    }
    found
}

/// Services with an address that `PureLB` gave them, and that our allocator does not take for its own.
pub(super) fn not_taken_over(view: &View<'_>) -> impl Iterator<Item = Finding> {
    view.holdings.iter().filter_map(|(key, holding)| {
        let Standing::Foreign(others) = &holding.standing else {
            return None;
        };
        if annotation(holding.service, annotations::ALLOCATED_BY) != Some(BRAND) {
            return None;
        }
        let from = annotation(holding.service, annotations::ALLOCATED_FROM);
        // Its provider is asked whether the address is the Service's.
        if from.is_some_and(|group| view.ledger.group(group).is_some_and(Group::is_elsewhere)) {
            return None;
        }
        let from = from.map(|group| format!(" from group {group}"));
        let message = format!(
            "PureLB gave it {}{}, which is in no range of a ServiceGroup here. So the allocator does not take it over, and the agents remove it \
             from the nodes. Create a ServiceGroup that contains it before you install",
            others.join(", "),
            from.unwrap_or_default()
        );
        Some(Finding::new(&PLB109, object(key), message))
    })
}

fn object(key: &ServiceKey) -> String {
    format!("Service {key}")
}

/// All that is wrong with a Service.
pub(crate) fn of(view: &View<'_>, key: &ServiceKey, holding: &Holding<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    if let Some(notice) = lint::annotations(holding.service) {
        found.push(Finding::new(wording(holding.service), object(key), notice.message));
    }
    found.extend(of_waiting(view, key, holding));
    match &holding.standing {
        Standing::Foreign(others) => {
            let message = format!(
                "another controller gave it {}, so it gets no address here. To have it handled here: kubectl purelb move {key}. To leave \
                 it to the other controller, create it again with that controller's loadBalancerClass",
                others.join(", ")
            );
            found.push(Finding::new(&PLB421, object(key), message));
        }
        Standing::Overwritten { others, ours } if holding.waiting.is_none() => {
            let ours: Vec<String> = ours.iter().map(ToString::to_string).collect();
            let message = format!(
                "another controller wrote {} into its status, where {} was. Stop that controller, or keep it from this Service",
                others.join(", "),
                ours.join(" and ")
            );
            found.push(Finding::new(&PLB419, object(key), message));
        }
        _ => {}
    }
    found.extend(holding.vips.iter().filter_map(|vip| of_voice(key, vip)));
    if let Some(announced) = view.announced(key)
        && !announced.has_endpoints
        && view.cluster.asked("endpointslices")
        && !holding.vips.is_empty()
    {
        let message = "it has no ready endpoint, so connections are refused. Check the Pods that it selects";
        found.push(Finding::new(&PLB435, object(key), message));
    }
    found
}

/// Classifies the worst mistake in the annotations of a Service.
fn wording(service: &Service) -> &'static Code {
    let keys = || service.metadata.annotations.iter().flat_map(|all| all.keys());
    let is_there = |key: &str| keys().any(|known| known == key);
    let unread: Vec<Unread> = keys().filter_map(|key| annotations::unread(key)).collect();
    if unread.iter().any(|unread| matches!(unread, Unread::Misspelt { .. })) {
        &PLB401
    } else if unread
        .iter()
        .any(|unread| matches!(unread, Unread::Foreign { ours, .. } if !is_there(ours)))
    {
        &PLB402
    } else {
        &PLB403
    }
}

/// The code for a reason of the condition `purelb.io/Allocated`.
fn code(word: &str) -> &'static Code {
    match word {
        "UnknownPool" => &PLB410,
        "NoUsablePool" => &PLB411,
        "PoolExhausted" => &PLB412,
        "NoPoolOfFamily" => &PLB413,
        "PortConflict" | "SharingKeyConflict" => &PLB415,
        "NamespaceDenied" | "AmbiguousNamespaceDefault" => &PLB416,
        "ProviderUnavailable" | "ProviderRefused" | "ProviderMistaken" => &PLB417,
        "MultiPoolRefused" => &PLB418,
        "StatusOverwritten" => &PLB419,
        "Incomplete" => &PLB422,
        _ => &PLB414,
    }
}

fn of_waiting(view: &View<'_>, key: &ServiceKey, holding: &Holding<'_>) -> Option<Finding> {
    let Some(waiting) = &holding.waiting else {
        let is_bare = holding.vips.is_empty() && matches!(holding.standing, Standing::Bare);
        let is_served = matches!(holding.reading, Reading::Wants(_));
        // A moment after it was made that is so of every Service.
        let is_old = holding
            .service
            .metadata
            .creation_timestamp
            .as_ref()
            .is_some_and(|made| view.since(made.0) > 10);
        return (is_bare && is_served && is_old).then(|| {
            let message = "there is a free address for it, but the allocator has not assigned it. Check whether an allocator is active (kubectl purelb status), and read its log (kubectl purelb logs)";
            Finding::new(&PLB420, object(key), message)
        });
    };
    Some(Finding::new(
        code(&waiting.word),
        object(key),
        sentence(view, holding, waiting),
    ))
}

fn sentence(view: &View<'_>, holding: &Holding<'_>, waiting: &Waiting) -> String {
    let since = waiting.since.map(|since| format!(" for {}", age(view.since(since))));
    let since = since.unwrap_or_default();
    let has = if waiting.is_partial {
        "has only some of the addresses that it asks for"
    } else if holding.vips.is_empty() {
        "has no address"
    } else {
        "does not have what it asks for"
    };
    format!("it {has}{since}: {}", waiting.sentence)
}

fn of_voice(key: &ServiceKey, vip: &Vip) -> Option<Finding> {
    let ip = vip.ip;
    let (code, message) = match &vip.voice {
        Voice::Unsaid | Voice::Local { silent: None, .. } | Voice::Routed { remark: None } => return None,
        Voice::Local {
            node,
            silent: Some(seconds),
            ..
        } => (
            &PLB434,
            format!(
                "{node} announced {ip} last, and its agent has not reported for {}. No other node has taken over. Check that node",
                age(*seconds)
            ),
        ),
        Voice::Routed { remark: Some(remark) } => (&PLB433, format!("{ip} is routed; {remark}")),
        Voice::Nobody { reason, why } => {
            let code = match reason.as_str() {
                conflict::REASON => &PLB431,
                "NotAdvertised" => &PLB432,
                _ => &PLB430,
            };
            if reason == conflict::REASON {
                (code, why.clone())
            } else {
                (code, format!("no node announces {ip}: {why}"))
            }
        }
    };
    Some(Finding::new(code, object(key), message))
}
