//! The rules for LBNodeAgents that both the allocator and the agents apply.

use std::collections::BTreeMap;

use crds::LBNodeAgent;
use crds::bgp::BgpConfig;
use kube::ResourceExt;
use kube::core::SelectorExt;

/// Selects the LBNodeAgent whose `spec.bgp` applies to a node. One with a matching `nodeSelector` takes precedence over
/// one without a selector. Ties are broken by name.
pub fn select_bgp_config<'a>(
    agents: &[&'a LBNodeAgent],
    labels: &BTreeMap<String, String>,
) -> Option<(&'a LBNodeAgent, &'a BgpConfig)> {
    let matching = agents.iter().filter_map(|agent| {
        let bgp = agent.spec.bgp.as_ref()?;
        let selector = agent.spec.selector().ok()?;
        let is_match = selector.as_ref().is_none_or(|selector| selector.matches(labels));
        is_match.then(|| ((selector.is_none(), agent.name_any()), (*agent, bgp)))
    });
    let (_, chosen) = matching.min_by(|(left, _), (right, _)| left.cmp(right))?;
    Some(chosen)
}

/// Formats an LBNodeAgent as `namespace/name`, for messages.
pub fn namespaced_name(agent: &LBNodeAgent) -> String {
    format!("{}/{}", agent.namespace().unwrap_or_default(), agent.name_any())
}
