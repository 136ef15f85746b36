//! Finds the Service ports that have refused clients, and have served none on any node since.

use std::collections::BTreeMap;

use crds::ServiceKey;
use crds::traffic::PortOutcome;

use super::snapshot::StateResponses;

#[derive(Debug, Default)]
pub(crate) struct ServiceRefusals {
    /// For each such port, the attempts that all nodes together refused in one minute.
    pub(crate) by_port: BTreeMap<u16, u64>,
    /// Seconds since the latest refusal that any node remembers.
    pub(crate) seconds_ago: u64,
    /// Whether any of the Service's ports has answered a client, as far back as the agents remember.
    pub(crate) has_answered: bool,
}

pub(crate) fn find_refusals(states: &StateResponses) -> BTreeMap<ServiceKey, ServiceRefusals> {
    let reports = states.agents.values().filter_map(|state| state.traffic.as_ref());
    let outcomes = reports.flat_map(|report| &report.outcomes);
    let refusing = outcomes.clone().filter(|it| it.refused > 0);
    let mut services: BTreeMap<&str, BTreeMap<u16, Vec<&PortOutcome>>> =
        refusing.map(|it| (it.service.as_str(), BTreeMap::new())).collect();
    for outcome in outcomes {
        if let Some(ports) = services.get_mut(outcome.service.as_str()) {
            ports.entry(outcome.port).or_default().push(outcome);
        }
    }

    let refusals = services.into_iter().filter_map(|(service, ports)| {
        let (namespace, name) = service.split_once('/')?;
        let counts = ports.iter().map(|(port, nodes)| (*port, count_unserved(nodes)));
        let ages = ports.values().flatten().filter_map(|it| it.refused_seconds_ago);
        let refusals = ServiceRefusals {
            seconds_ago: ages.min()?,

            by_port: counts.filter(|(_, count)| *count > 0).collect(),
            has_answered: ports.values().flatten().any(|it| it.answered_seconds_ago.is_some()),
        };
        (!refusals.by_port.is_empty()).then(|| (ServiceKey::new(namespace, name), refusals))
    });
    refusals.collect()
}

/// Sums the nodes' refusals in the worst minute since any node's last answer.
fn count_unserved(nodes: &[&PortOutcome]) -> u64 {
    let answered = nodes.iter().filter_map(|it| it.answered_seconds_ago).min();
    let refusals = nodes
        .iter()
        .filter_map(|it| Some((it.refused, it.refused_seconds_ago?)));
    let unserved = refusals.filter(|(_, age)| answered.is_none_or(|answered| *age < answered));
    let Some((_, worst_age)) = unserved.clone().max() else {
        return 0;
    };

    let same_minute = unserved.filter(|(_, age)| age.abs_diff(worst_age) < 60);
    same_minute.map(|(count, _)| count).fold(0, u64::saturating_add)
}
