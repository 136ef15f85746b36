//! `drain` and `undrain`: move all addresses off a node, and let it announce addresses again.
//!
//! They write one label of one Node.

use std::time::Duration;

use anyhow::{Result, bail};
use crds::lbnode::LBNodeStatus;
use decisions::placement::config::namespaced_name;
use serde::Serialize;

use crate::commands::nodes::find_node;
use crate::render::{Report, TextStyle, pluralize};
use crate::view::ClusterView;

/// A node with this label announces no addresses (KEP-1143).
pub const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// A node that was drained, or is in use again.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DrainReport {
    node: String,
    #[serde(rename = "drained")]
    is_away: bool,
    /// How many addresses it had at first.
    had: u32,
    /// How many it has still.
    has: u32,
    milliseconds: u128,
}

/// Checks that the label has an effect on a node.
///
/// # Errors
/// If the node's LBNodeAgent ignores the label.
pub fn ensure_drainable(view: &ClusterView<'_>, node: &str) -> Result<()> {
    let config = view.agents.get(node).and_then(|agent| agent.config);
    if let Some(config) = config.filter(|config| config.spec.ignore_exclude_label == Some(true)) {
        let title = namespaced_name(config);
        bail!(
            "node {node} ignores the label that drains a node: LBNodeAgent {title} has ignoreExcludeLabel. Give the node an LBNodeAgent without it"
        );
    }
    Ok(())
}

/// The number of local and routed addresses that a node's agent reports; `None` without an agent.
pub fn announced_count(view: &ClusterView<'_>, name: &str) -> Option<u32> {
    let node = find_node(view, name).ok()?;
    let total = |status: &LBNodeStatus| status.local.saturating_add(status.routed);
    view.agents.get(node)?.status.map(total)
}

impl DrainReport {
    /// `had` and `has` count the node's addresses before and after.
    pub fn new(node: &str, is_drained: bool, (had, has): (u32, u32), duration: Duration) -> Self {
        Self {
            node: node.to_owned(),
            is_away: is_drained,
            had,
            has,
            milliseconds: duration.as_millis(),
        }
    }

    pub const fn is_complete(&self) -> bool {
        !self.is_away || self.has == 0
    }
}

impl Report for DrainReport {
    const KIND: &'static str = "Drained";

    fn to_text(&self, _: TextStyle) -> String {
        let addresses = |number: u32| pluralize(usize::try_from(number).unwrap_or(usize::MAX), "address");
        let Self { node, had, has, .. } = self;
        if !self.is_away {
            return format!("{node} announces addresses again\n");
        }
        if *has > 0 {
            return format!(
                "{node} still has {} of {had} after {} ms. Check its agent\n",
                addresses(*has),
                self.milliseconds
            );
        }
        format!(
            "{node} is drained: other nodes took over its {} within {} ms. To use it again: kubectl purelb undrain {node}\n",
            addresses(*had),
            self.milliseconds
        )
    }

    fn object_names(&self) -> Vec<String> {
        vec![format!("node/{}", self.node)]
    }
}
