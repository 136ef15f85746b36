//! Settings that apply to this node: its LBNodeAgent, and its interfaces for VIPs.

use crds::LBNodeAgent;
use crds::event::Notice;
use crds::lbnodeagent::LocalConfig;
use decisions::placement::config::{self, ConfigError, NodeConfig};
use decisions::placement::plan::Usual;

use super::Effect;
use super::agenda::Agenda;
use super::situation::Situation;
use crate::report::metrics::Selector;
use crate::report::notices;
use crate::vips::kernel::{DummyKind, DummyLink, Link, Snapshot};

/// Selects the settings of this node.
#[derive(Debug, Default)]
pub(super) struct Configuration {
    /// The last valid settings, with the LBNodeAgent that they are of.
    last_right: Option<(String, NodeConfig)>,
    /// The LBNodeAgent in use.
    title: Option<String>,
    problem: Option<String>,
    /// The interfaces of default routes.
    usual: Usual,
    /// Name of the dummy interface in use.
    dummy: Option<String>,
}

impl Configuration {
    /// The settings of this node; none if no LBNodeAgent applies. Also returns events about invalid LBNodeAgents.
    pub(super) fn choose(
        &mut self,
        known: &Situation,
        kernel: &Snapshot,
    ) -> (Option<NodeConfig>, Vec<(LBNodeAgent, Notice)>) {
        let (cluster, node) = (&known.cluster, known.node());
        let (chosen, bad) = config::select(cluster.agents(), cluster.labels());
        let read = chosen.and_then(|agent| Some((agent, NodeConfig::read(agent.spec.local.as_ref()?))));
        let has_agents = cluster.agents().any(|agent| agent.spec.local.is_some());
        known.metrics.selected(match &read {
            Some((_, Ok(_))) => Selector::Configured,
            None if !has_agents => Selector::Default,
            None if bad.iter().all(|(_, error)| matches!(error, ConfigError::Ignored(_))) => Selector::Deselected,
            _ => Selector::Invalid,
        });
        let misconfigured =
            |agent: &LBNodeAgent, error: &ConfigError| (agent.clone(), notices::misconfigured(node, error));
        let mut told: Vec<_> = bad.iter().map(|(agent, error)| misconfigured(agent, error)).collect();
        let kept = || self.last_right.as_ref().map(|(_, config)| config.clone());
        let is_there = |title: &String| cluster.agents().any(|agent| config::title(agent) == *title);
        let config = match read {
            Some((agent, Ok(config))) => match (config.misses(kernel), kept()) {
                (Some(error), Some(kept)) if kept.misses(kernel).is_none() => {
                    told.push(misconfigured(agent, &error));
                    Some(kept)
                }
                _ => {
                    self.last_right = Some((config::title(agent), config.clone()));
                    Some(config)
                }
            },
            Some((agent, Err(error))) => {
                told.push(misconfigured(agent, &error));
                kept()
            }
            // No LBNodeAgent: the same as the default one.
            None if !has_agents => NodeConfig::read(&LocalConfig::default()).ok(),
            // The one that applied was deleted: that does not mean that none should apply.
            None if self.last_right.as_ref().is_some_and(|(title, _)| !is_there(title)) => kept(),
            None => None,
        };
        let chosen = chosen.map(config::title);
        let wrong = told.iter().find(|(agent, _)| Some(config::title(agent)) == chosen);
        self.problem = match wrong {
            Some((agent, notice)) => Some(format!("LBNodeAgent {}: {}", config::title(agent), notice.message)),
            None if chosen.is_none() => Some(self.unconfigured(known, has_agents, config.is_some())),
            None => None,
        };
        self.title = config.as_ref().and(chosen);
        known.metrics.configured(wrong.is_some() || config.is_none());
        (config, told)
    }

    /// The problem of a node to which no LBNodeAgent applies.
    fn unconfigured(&self, known: &Situation, has_agents: bool, goes_on: bool) -> String {
        let namespace = &known.settings.namespace;
        if !has_agents {
            return format!(
                "namespace {namespace} has no LBNodeAgent, so this node uses the default settings (localInterface default, \
                 dummyInterface kube-lb0). Apply yours again, or one with spec.local: {{}}"
            );
        }
        let create = "Create one without a nodeSelector, or with one that matches the node's labels";
        match &self.last_right {
            Some((title, _)) if goes_on => format!(
                "LBNodeAgent {title} applied to this node and was deleted, and no other one applies: the node keeps its settings until \
                 its agent restarts, and announces nothing from then on. {create}"
            ),
            _ => format!("no LBNodeAgent applies to this node, so it announces nothing. {create}"),
        }
    }

    /// The LBNodeAgent in use.
    pub(super) fn title(&self) -> Option<&str> {
        self.title.as_deref()
    }

    /// The problem of the LBNodeAgent.
    pub(super) fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }

    /// Adds the interfaces that stand in for those of default routes.
    pub(super) fn stand_in(&mut self, known: &Situation, kernel: &mut Snapshot) {
        let mut own = known.cluster.addresses_of(known.node());
        own.push(known.settings.host);
        self.usual.stand_in(kernel, &own);
    }

    /// Whether the dummy interface of these settings exists, is up and in use.
    pub(super) fn has_dummy(&self, config: &NodeConfig, kernel: &Snapshot) -> bool {
        self.dummy.as_ref() == Some(&config.dummy) && self.dummy(kernel).is_some_and(|link| link.is_up)
    }

    /// The dummy interface in use.
    pub(super) fn dummy<'a>(&self, kernel: &'a Snapshot) -> Option<&'a Link> {
        kernel.link_named(self.dummy.as_deref()?)
    }

    /// Uses this dummy interface, and removes the one before.
    pub(super) fn use_dummy(&mut self, name: &str, link: &DummyLink, agenda: &mut Agenda) {
        if link.is_new && link.kind == DummyKind::VethPair {
            tracing::warn!(
                interface = name,
                "this kernel has no dummy links: using a veth pair without ARP"
            );
        } else if link.is_new {
            tracing::info!(interface = name, "dummy interface created");
        }
        if self.dummy.as_deref() != Some(name) {
            self.remove_dummy(agenda);
            self.dummy = Some(name.to_owned());
        }
    }

    /// Removes the dummy interface.
    pub(super) fn remove_dummy(&mut self, agenda: &mut Agenda) {
        if let Some(name) = self.dummy.take() {
            tracing::info!(interface = name, "dummy interface no longer in use");
            agenda.act(Effect::RemoveDummy(name));
        }
    }
}
