//! Tells the ledger which addresses must never be assigned to a Service: node IPs, API server IPs and `ServiceCIDR`
//! ranges. The rules are in [`decisions::allocation::addresses::reserved`].

use std::net::IpAddr;

use decisions::allocation::addresses::reserved::NodeAddresses;
use decisions::allocation::nodes::lbnodeagent_status::NodeLabels;
use ipnet::IpNet;

use super::context::Context;
use super::name_tracker::{NamedWatchEvent, ObjectNameTracker};
use super::node_tracker::NodeTracker;

#[derive(Debug, Default)]
pub(super) struct ReservedAddressSources {
    nodes: ObjectNameTracker,
    api_server_slices: ObjectNameTracker,
    service_cidrs: ObjectNameTracker,
}

impl ReservedAddressSources {
    pub(super) const fn is_synced(&self) -> bool {
        self.nodes.is_synced() && self.api_server_slices.is_synced() && self.service_cidrs.is_synced()
    }

    pub(super) fn apply_node_event(
        &mut self,
        ctx: &mut Context,
        nodes: &mut NodeTracker,
        event: NamedWatchEvent<(NodeAddresses, NodeLabels)>,
    ) {
        for (name, node) in self.nodes.apply_event(event) {
            let (addresses, labels) = node.unzip();
            nodes.set_labels(ctx, &name, labels);
            ctx.ledger.reserved_mut().set_node(&name, addresses);
        }
    }

    pub(super) fn apply_api_server_event(&mut self, ctx: &mut Context, event: NamedWatchEvent<Vec<IpAddr>>) {
        let reserved = ctx.ledger.reserved_mut();
        for (name, addresses) in self.api_server_slices.apply_event(event) {
            reserved.set_api_server(&name, addresses.unwrap_or_default());
        }
    }

    pub(super) fn apply_service_cidr_event(&mut self, ctx: &mut Context, event: NamedWatchEvent<Vec<IpNet>>) {
        let reserved = ctx.ledger.reserved_mut();
        for (name, networks) in self.service_cidrs.apply_event(event) {
            reserved.set_service_network(&name, networks.unwrap_or_default());
        }
    }

    /// Stops waiting for `ServiceCIDR`s. Call this if the API server doesn't support them.
    pub(super) const fn skip_service_cidrs(&mut self) {
        self.service_cidrs.skip_sync();
    }
}
