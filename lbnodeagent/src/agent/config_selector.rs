//! Selects this node's configuration: the LBNodeAgent that applies to it, and the interfaces that can carry VIPs.

use std::net::IpAddr;

use crds::LBNodeAgent;
use crds::event::Notice;
use crds::lbnodeagent::{CALICO_DUMMY_INTERFACE, DUMMY_INTERFACE, HIDDEN_INTERFACE, LocalConfig};
use crds::problem::{NodeProblem, ProblemReason};
use dataplane::kube_proxy::{CILIUM_INTERFACE, has_cilium};
use decisions::lbnodeagents::namespaced_name;
use decisions::placement::config::{self, ConfigError, NodeConfig};
use decisions::placement::dummy_interface::{dummy_interfaces, needs_veth_pair};
use decisions::placement::kernel::IPVS_INTERFACE;
use decisions::placement::node_network::{GroupRange, NodeNetwork, Uplinks};
use decisions::placement::node_problem::ServiceProxy;
use decisions::placement::plan::{GroupLinkSelector, UplinkHistory};
use linux::kernel::{DummyLink, KernelSnapshot, Link, LinkSelection};

use super::context::Context;
use super::effect::Effect;
use super::effect_queue::EffectQueue;
use super::tables::traffic_inputs::CALICO_EBPF_INTERFACE;
use crate::report::metrics::ConfigSelectionState;
use crate::report::{event_messages, node_problems};

#[derive(Debug, Default)]
pub(crate) struct ConfigSelector {
    /// The last valid configuration, with the name of the LBNodeAgent that it came from.
    last_valid: Option<(String, NodeConfig)>,
    agent_name: Option<String>,
    problem: Option<NodeProblem>,
    /// Why the configured dummy interface isn't used.
    dummy_problem: Option<NodeProblem>,
    uplinks: UplinkHistory,
    group_links: GroupLinkSelector,
    dummy_name: Option<String>,
    link_selection: Option<LinkSelection>,
    /// Whether the previous full sync found no Cilium on the node.
    was_cilium_absent: bool,
}

impl ConfigSelector {
    /// Returns this node's configuration, or `None` if no LBNodeAgent applies. Also returns a warning for each invalid
    /// LBNodeAgent.
    pub(crate) fn select_config(
        &mut self,
        ctx: &Context,
        kernel: &KernelSnapshot,
    ) -> (Option<NodeConfig>, Vec<(LBNodeAgent, Notice)>) {
        let cluster = &ctx.cluster;
        let node = ctx.node_name();
        let (chosen, invalid) = config::select_agent(cluster.agents(), cluster.local_labels());
        let mut parsed = chosen.and_then(|agent| Some((agent, NodeConfig::from_spec(agent.spec.local.as_ref()?))));
        self.dummy_problem = match &mut parsed {
            Some((agent, Ok(config))) => replace_unusable_dummy(ctx, agent, config, kernel),
            _ => None,
        };
        let has_agents = cluster.agents().any(|agent| agent.spec.local.is_some());

        let is_deselected = invalid
            .iter()
            .map(|(_, error)| error)
            .all(|error| matches!(error, ConfigError::Ignored(_)));
        ctx.metrics.set_selector_state(match &parsed {
            Some((_, Ok(_))) => ConfigSelectionState::Configured,
            None if !has_agents => ConfigSelectionState::Default,
            None if is_deselected => ConfigSelectionState::Deselected,
            _ => ConfigSelectionState::Invalid,
        });

        let to_warning =
            |agent: &LBNodeAgent, error: &ConfigError| (agent.clone(), event_messages::config_rejected(node, error));
        let mut warnings: Vec<_> = invalid.iter().map(|(agent, error)| to_warning(agent, error)).collect();
        let previous = || self.last_valid.as_ref().map(|(_, config)| config.clone());
        let exists = |name: &String| cluster.agents().any(|agent| namespaced_name(agent) == *name);
        let config = match parsed {
            Some((agent, Ok(config))) => match (config.check_interfaces_exist(kernel), previous()) {
                (Some(error), Some(previous)) if previous.check_interfaces_exist(kernel).is_none() => {
                    warnings.push(to_warning(agent, &error));
                    Some(previous)
                }
                _ => {
                    self.last_valid = Some((namespaced_name(agent), config.clone()));
                    Some(config)
                }
            },
            Some((agent, Err(error))) => {
                warnings.push(to_warning(agent, &error));
                previous()
            }
            // If there are no LBNodeAgents at all, use the default settings.
            None if !has_agents => NodeConfig::from_spec(&LocalConfig::default()).ok(),
            // The LBNodeAgent in use was deleted. That doesn't mean that the node should stop announcing, so keep its
            // settings.
            None if self.last_valid.as_ref().is_some_and(|(name, _)| !exists(name)) => previous(),
            None => None,
        };

        let chosen = chosen.map(namespaced_name);
        let is_chosen = |agent| Some(namespaced_name(agent)) == chosen;
        let own_warning = warnings.iter().find(|(agent, _)| is_chosen(agent));
        self.problem = match own_warning {
            Some((agent, notice)) => {
                let name = namespaced_name(agent);
                let message = format!("LBNodeAgent {name}: {}", notice.message);
                Some(NodeProblem::in_lbnodeagent(Some(name), message))
            }
            None if chosen.is_none() => {
                let message = self.unconfigured_message(ctx, has_agents, config.is_some());
                Some(NodeProblem::in_lbnodeagent(None, message))
            }
            None => None,
        };
        self.agent_name = config.as_ref().and(chosen);
        let has_problem = own_warning.is_some() || self.dummy_problem.is_some() || config.is_none();
        ctx.metrics.configuration_problem.set(has_problem.into());

        (config, warnings)
    }

    /// Builds the problem message for a node that no LBNodeAgent applies to.
    fn unconfigured_message(&self, ctx: &Context, has_agents: bool, keeps_config: bool) -> String {
        let namespace = &ctx.settings.namespace;
        if !has_agents {
            return format!(
                "namespace {namespace} has no LBNodeAgent, so this node uses the default settings (localInterface \
                 default, dummyInterface kube-lb0). Apply yours again, or one with spec.local: {{}}"
            );
        }
        let advice = "Create one without a nodeSelector, or with one that matches the node's labels";
        match &self.last_valid {
            Some((name, _)) if keeps_config => format!(
                "LBNodeAgent {name} applied to this node and was deleted, and no other one applies: the node keeps its \
                 settings until its agent restarts, and announces nothing from then on. {advice}"
            ),
            _ => format!("no LBNodeAgent applies to this node, so it announces nothing. {advice}"),
        }
    }

    /// The name of the LBNodeAgent in use.
    pub(crate) fn agent_name(&self) -> Option<&str> {
        self.agent_name.as_deref()
    }

    /// Reports what is wrong with this node's LBNodeAgent, and with the interfaces that it selects.
    pub(crate) fn problems(
        &self,
        ctx: &Context,
        network: &NodeNetwork,
        config: Option<&NodeConfig>,
    ) -> Vec<NodeProblem> {
        let mut problems = Vec::from_iter(self.problem.clone());
        if let Some(config) = config {
            let arp_flux = &ctx.peer_view.arp_flux_interfaces;
            problems.extend(node_problems::check_interfaces(
                ctx.node_name(),
                network,
                config,
                arp_flux,
            ));
        }
        problems.extend(self.dummy_problem.clone());
        problems
    }

    /// Finds the interfaces that can be used instead of the default route's interface. These are the interfaces that
    /// have a node IP, and the interface that last had a default route.
    pub(crate) fn find_uplinks(&mut self, ctx: &Context, network: &NodeNetwork) -> Uplinks {
        self.uplinks.update(network, &node_ips(ctx))
    }

    /// Tells the host which links the agent may look for, so that it doesn't mistake them for Pod links.
    pub(crate) fn select_links(&mut self, ctx: &Context, effects: &mut EffectQueue) {
        let cluster = &ctx.cluster;
        let mut interfaces = self
            .group_links
            .interfaces(cluster.groups(), cluster.managed_services());
        interfaces.extend([
            CILIUM_INTERFACE,
            CALICO_EBPF_INTERFACE,
            CALICO_DUMMY_INTERFACE,
            HIDDEN_INTERFACE,
            IPVS_INTERFACE,
        ]);
        for config in cluster.agents().filter_map(|agent| agent.spec.local.as_ref()) {
            interfaces.insert(config.local_interface());
            interfaces.extend(config.interfaces.iter().flatten().map(String::as_str));
        }
        interfaces.remove("default");

        let selection = LinkSelection {
            interfaces: interfaces.into_iter().map(str::to_owned).collect(),
            node_ips: node_ips(ctx),
        };
        if self.link_selection.as_ref() != Some(&selection) {
            self.link_selection = Some(selection.clone());
            effects.push(Effect::SelectLinks(selection));
        }
    }

    /// Finds the address ranges that the ServiceGroups assign to specific links.
    pub(crate) fn assign_ranges(
        &mut self,
        ctx: &Context,
        config: &NodeConfig,
        network: &NodeNetwork,
    ) -> Vec<GroupRange> {
        let services = ctx.cluster.managed_services();
        self.group_links
            .select_links(ctx.cluster.groups(), services, config, network)
    }

    /// Whether the dummy interface named in `config` exists, is up, and is the one that the agent is using.
    pub(crate) fn is_dummy_ready(&self, config: &NodeConfig, kernel: &KernelSnapshot) -> bool {
        self.dummy_name.as_ref() == Some(&config.dummy_interface)
            && self.dummy_link(kernel).is_some_and(|link| link.is_up)
    }

    /// Notes whether the node has Cilium, and returns whether the dummy interface must now become a veth pair.
    pub(crate) fn should_replace_dummy(&mut self, config: &NodeConfig, kernel: &KernelSnapshot) -> bool {
        let was_cilium_absent = std::mem::replace(&mut self.was_cilium_absent, !has_cilium(kernel));
        has_cilium(kernel) && needs_veth_pair(kernel, &config.dummy_interface, was_cilium_absent)
    }

    /// Reports a dummy link that can't be replaced while it has VIPs, because Cilium serves node ports on one of them.
    pub(crate) fn node_port_problem(
        &self,
        ctx: &Context,
        kernel: &KernelSnapshot,
        proxy: ServiceProxy,
    ) -> Option<NodeProblem> {
        let link = self.dummy_link(kernel)?;
        if proxy != ServiceProxy::Cilium || !needs_veth_pair(kernel, &link.name, true) {
            return None;
        }
        Some(ProblemReason::OpenPorts.with_message(format!(
            "Cilium can serve NodePorts and host ports on a routed VIP, because {} is a dummy link. The agent replaces \
             the link once it is empty: run kubectl purelb drain {node}, and then kubectl purelb undrain {node}",
            link.name,
            node = ctx.node_name()
        )))
    }

    /// Whether the link with this index holds routed VIPs.
    pub(crate) fn is_dummy_link(&self, kernel: &KernelSnapshot, index: u32) -> bool {
        let mut names = self.dummy_name.iter().flat_map(|name| dummy_interfaces(name));
        kernel
            .link(index)
            .is_some_and(|link| names.any(|name| name == link.name))
    }

    fn dummy_link<'a>(&self, kernel: &'a KernelSnapshot) -> Option<&'a Link> {
        kernel.link_by_name(self.dummy_name.as_deref()?)
    }

    /// Switches to this dummy interface, and removes the previous one.
    pub(crate) fn use_dummy(&mut self, name: &str, link: &DummyLink, effects: &mut EffectQueue) {
        if link.is_new {
            tracing::info!(interface = name, kind = ?link.kind, "dummy interface created");
        }

        if self.dummy_name.as_deref() != Some(name) {
            self.remove_dummy(effects);
            self.dummy_name = Some(name.to_owned());
        }
    }

    pub(crate) fn remove_dummy(&mut self, effects: &mut EffectQueue) {
        if let Some(name) = self.dummy_name.take() {
            tracing::info!(interface = name, "dummy interface no longer in use");
            effects.push(Effect::RemoveDummy(name));
        }
    }
}

/// Unlike other mistakes, this one doesn't invalidate the LBNodeAgent. A restarted agent has no earlier configuration to
/// fall back on, so its local VIPs would be lost.
fn replace_unusable_dummy(
    ctx: &Context,
    agent: &LBNodeAgent,
    config: &mut NodeConfig,
    kernel: &KernelSnapshot,
) -> Option<NodeProblem> {
    let problem = config.replace_unusable_dummy(kernel, &node_ips(ctx))?;
    let (name, node) = (namespaced_name(agent), ctx.node_name());
    let message = format!("LBNodeAgent {name}: {problem}. Node {node} uses {DUMMY_INTERFACE} instead");
    Some(NodeProblem::in_lbnodeagent(Some(name), message))
}

fn node_ips(ctx: &Context) -> Vec<IpAddr> {
    let mut addresses = ctx.cluster.internal_ips(ctx.node_name());
    addresses.push(ctx.settings.host);
    addresses
}
