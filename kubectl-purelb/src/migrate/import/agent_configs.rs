//! Builds LBNodeAgents from the interfaces and node selectors of a draft.

use crds::lbnodeagent::LocalConfig;
use crds::{LBNodeAgent, LBNodeAgentSpec};
use decisions::placement::config::NodeConfig;

use super::draft::{DEFAULT_GROUP, ImportDraft, L2Settings, PoolMode, RemarkSeverity};
use super::input::ExistingObjects;
use super::node_selectors::{join_alternatives, merge_alternatives};
use crate::output::render::text_if;

/// The LBNodeAgents that select the announcing nodes and interfaces.
///
/// A node that no LBNodeAgent selects announces nothing, not even routed addresses. A group's `nodeSelector` is
/// therefore the preferred way to limit the nodes. LBNodeAgents limit them only if all pools have the same list of
/// selectors, and that list can't be merged into one `nodeSelector`.
pub(super) fn build_agent_configs(
    draft: &mut ImportDraft,
    existing: &ExistingObjects,
    namespace: &str,
) -> Vec<LBNodeAgent> {
    let announcer = common_announcer(draft);
    let selectors = announcer.as_ref().map_or(&[][..], |announcer| &announcer.selectors);
    let limits_nodes = !selectors.is_empty()
        && draft
            .pools
            .iter()
            .all(|pool| pool.node_selectors == selectors && merge_alternatives(selectors).is_none());
    if !limits_nodes {
        warn_of_lost_selectors(draft);
    }

    let Some(announcer) = announcer else {
        return Vec::new();
    };
    let sets_interfaces =
        announcer.interfaces.is_some() && (announcer.selectors.is_empty() || !announcer.pools_have_interfaces);
    if !limits_nodes && !sets_interfaces {
        return Vec::new();
    }

    let mut specs = build_specs(&announcer, draft);
    if specs.is_empty() {
        return Vec::new();
    }
    if !limits_nodes && !announcer.selectors.is_empty() {
        let other_nodes = LBNodeAgentSpec {
            local: Some(LocalConfig::default()),
            ..LBNodeAgentSpec::default()
        };
        specs.insert(0, other_nodes);
    }
    report_effect_on_other_groups(&announcer, limits_nodes, existing, draft);

    let names = (1..).map(|number| DEFAULT_GROUP.to_owned() + &text_if(number > 1, format!("-{number}")));
    specs
        .into_iter()
        .zip(names)
        .map(|(spec, name)| new_agent_config(&name, namespace, spec))
        .collect()
}

/// Builds one LBNodeAgent spec for each of the announcer's node selectors.
fn build_specs(announcer: &L2Settings, draft: &mut ImportDraft) -> Vec<LBNodeAgentSpec> {
    let mut selectors: Vec<_> = announcer.selectors.iter().cloned().map(Some).collect();
    if selectors.is_empty() {
        selectors.push(None);
    }

    let mut specs = Vec::new();
    for node_selector in selectors {
        let local = LocalConfig {
            local_interface: announcer.interfaces.clone(),
            ..LocalConfig::default()
        };
        let problem = NodeConfig::from_spec(&local).err().map(|error| error.to_string());
        let spec = LBNodeAgentSpec {
            node_selector,
            local: Some(local),
            ..LBNodeAgentSpec::default()
        };

        if let Some(problem) = problem.or_else(|| Some(spec.selector().err()?.to_string())) {
            let message = format!("it cannot be translated: {problem}. Write an LBNodeAgent by hand");
            draft.add_failure(&announcer.origin, message);
        } else {
            specs.push(spec);
        }
    }
    specs
}

fn warn_of_lost_selectors(draft: &mut ImportDraft) {
    let limited = draft.pools.iter().filter(|pool| !pool.node_selectors.is_empty());
    let unmerged = limited.filter(|pool| merge_alternatives(&pool.node_selectors).is_none());
    for origin in unmerged.map(|pool| pool.origin.clone()).collect::<Vec<_>>() {
        let message = "only some nodes announced it, but their selectors cannot be merged into one, so all nodes will \
                       announce it. Give those nodes a common label, and set the group's spec.nodeSelector";
        draft.add_warning(origin, message);
    }
}

fn report_effect_on_other_groups(
    announcer: &L2Settings,
    limits_nodes: bool,
    existing: &ExistingObjects,
    draft: &mut ImportDraft,
) {
    if announcer.interfaces.is_some() {
        let message = "its interfaces become an LBNodeAgent's localInterface, which applies to all groups that set no \
                       interface. Remove that field if such a group is on another link";
        let has_other_pools = announcer.pools_have_interfaces
            && draft
                .pools
                .iter()
                .any(|pool| pool.mode == PoolMode::Local && pool.interfaces.is_empty());
        let severity = RemarkSeverity::warning_if(has_other_pools || !existing.groups.is_empty());
        draft.add_remark(severity, &announcer.origin, message);
    }
    if limits_nodes {
        let message = "its node selectors become LBNodeAgents. All other nodes will announce nothing, even for groups \
                       that are not part of this import";
        draft.add_warning(&announcer.origin, message);
    }
}

pub(super) fn new_agent_config(name: &str, namespace: &str, spec: LBNodeAgentSpec) -> LBNodeAgent {
    let mut agent = LBNodeAgent::new(name, spec);
    agent.metadata.namespace = Some(namespace.to_owned());
    agent
}

/// Merges all announcers into one. Returns `None` if their interfaces differ.
fn common_announcer(draft: &mut ImportDraft) -> Option<L2Settings> {
    let announcers = std::mem::take(&mut draft.announcers);
    let first = announcers.first()?;
    if announcers.iter().all(|other| other.interfaces == first.interfaces) {
        let selectors = join_alternatives(announcers.iter().map(|announcer| announcer.selectors.clone()));
        return Some(L2Settings {
            selectors,
            ..first.clone()
        });
    }

    for announcer in announcers.iter().filter(|announcer| announcer.interfaces.is_some()) {
        if !announcer.pools_have_interfaces || draft.pools.is_empty() {
            let message = "its interfaces differ from those in other L2 settings, so they do not become an \
                           LBNodeAgent. Write one for each kind of node, with nodeSelector and localInterface, or set \
                           spec.local.interface in the groups";
            draft.add_warning(&announcer.origin, message);
        }
    }
    None
}
