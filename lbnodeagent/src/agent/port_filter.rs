//! The ports that each VIP opens. [`PortFilter`] decides when the kernel's table is written; this part passes the Services on to it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use crds::slim::MOST_PORTS;
use decisions::placement::api_cache::Seen;
use decisions::placement::plan;
use decisions::placement::scope::Scope;
use kube::runtime::watcher::Event;

use super::Host;
use super::agenda::Agenda;
use super::situation::Situation;
use crate::dataplane::port_filter::external_ips::{ExternalIps, ExternalService};
use crate::dataplane::port_filter::{FilterChange, Fingerprint, PortFilter};
use crate::vips::kernel::Snapshot;

/// Decisions about the ports of VIPs.
#[derive(Debug, Default)]
pub(super) struct VipPorts {
    filter: PortFilter,
    load_balancers: ExternalIps,
    other_services: ExternalIps,
    /// Addresses of the node itself. They are never filtered, even if a Service has one.
    own_addresses: BTreeSet<IpAddr>,
    /// Whether all VIPs have been decided once. Until then the table of the process before this one stays.
    has_decided: bool,
    problem: Option<String>,
}

impl VipPorts {
    /// Reads the `externalIPs` of a load balancer.
    pub(super) fn see(&mut self, known: &Situation, seen: &Seen, agenda: &mut Agenda) {
        if let Seen::Service(event) = seen {
            touch_vips(known, self.load_balancers.apply_load_balancer(event), agenda);
        }
    }

    /// Reads the `externalIPs` of a Service of another type.
    pub(super) fn see_other(&mut self, known: &Situation, event: &Event<ExternalService>, agenda: &mut Agenda) {
        let was_ready = self.other_services.is_ready();
        touch_vips(known, self.other_services.apply_other(event), agenda);
        if self.other_services.is_ready() != was_ready {
            agenda.look_at_all(known.now.at);
        }
    }

    /// Decides the ports of the VIPs in `scope`. Returns whether the table must be written before the node adds addresses.
    pub(super) fn decide(&mut self, known: &Situation, kernel: &Snapshot, scope: &Scope) -> bool {
        match scope {
            // The end of the listing leads to a look at everything.
            _ if !self.other_services.is_ready() => {}
            Scope::All => self.decide_all(known, kernel),
            Scope::Vips(vips) => vips.iter().for_each(|vip| self.decide_vip(known, *vip)),
        }
        self.filter.has_new_vips()
    }

    fn decide_all(&mut self, known: &Situation, kernel: &Snapshot) {
        let listed = || known.cluster.listed();
        self.own_addresses = kernel.foreign_addresses();
        let listed_here = listed().filter(|(node, _)| *node == known.node()).map(|(_, ip)| ip);
        self.own_addresses.extend(listed_here.chain([known.settings.host]));

        let subnets = known.others().flat_map(|member| &member.meta.subnets);
        let nodes = listed().map(|(_, ip)| ip).chain(subnets.map(ipnet::IpNet::addr));
        self.filter.set_nodes(nodes.collect());

        let services = known.cluster.announced();
        let gone: Vec<IpAddr> = self.filter.vips().filter(|vip| !services.has(*vip)).collect();
        for vip in gone.into_iter().chain(services.vips()) {
            self.decide_vip(known, vip);
        }
        self.has_decided = true;
    }

    fn decide_vip(&mut self, known: &Situation, vip: IpAddr) {
        let (services, groups) = (known.cluster.announced(), known.cluster.groups());
        let users = || services.users(vip).map(|(_, service)| service);
        let is_open = users().all(|service| plan::opens_node_ports(groups, service, vip));
        if is_open || self.own_addresses.contains(&vip) {
            return self.filter.open(vip);
        }

        let are_all_read = users().all(|service| service.ports.len() <= MOST_PORTS);
        let ports = users().flat_map(|service| &service.ports);
        let own = are_all_read.then_some(ports.map(|port| (port.protocol, port.port)));
        let external = self.load_balancers.ports(vip).chain(self.other_services.ports(vip));
        self.filter.close(vip, own, external.take(MOST_PORTS));
    }

    /// Removes all VIPs: this node has none.
    pub(super) fn clear(&mut self) {
        for vip in self.filter.vips().collect::<Vec<_>>() {
            self.filter.open(vip);
        }
        self.has_decided = true;
    }

    /// Has the table replaced, which restarts the lifetime of its VIPs.
    pub(super) fn renew(&mut self) {
        self.filter.invalidate();
    }

    /// Writes the kernel's table, if that is due. Returns whether the [problem](Self::problem) has changed.
    pub(super) async fn write_table(&mut self, known: &mut Situation, host: &mut impl Host) -> bool {
        if !self.has_decided {
            return false;
        }
        let fingerprint = self.filter.fingerprint();
        if fingerprint.is_some() && fingerprint == known.observed.lost_port_filter.take() {
            tracing::warn!("another program has changed the table of the port filter: writing it again");
            self.filter.invalidate();
        }

        while let Some(change) = self.filter.next_change(known.now.at) {
            let is_replacement = matches!(change, FilterChange::Replace(_));
            let result = host.filter_ports(change).await;
            self.filter.record_result(known.now.at, is_replacement, result);
        }

        let problem = self.filter.problem();
        let has_changed = problem != self.problem;
        if has_changed && let Some(problem) = &problem {
            tracing::warn!("{problem}");
        }
        self.problem = problem;
        has_changed
    }

    /// See [`PortFilter::fingerprint`].
    pub(super) fn fingerprint(&self) -> Option<Fingerprint> {
        self.filter.fingerprint()
    }

    /// When [`Self::write_table`] has work, even if nothing changes.
    pub(super) fn due(&self) -> Option<Duration> {
        self.filter.due()
    }

    /// See [`PortFilter::problem`].
    pub(super) fn problem(&self) -> Option<String> {
        self.problem.clone()
    }
}

/// Has those of these addresses decided again that are VIPs.
fn touch_vips(known: &Situation, addresses: Vec<IpAddr>, agenda: &mut Agenda) {
    let services = known.cluster.announced();
    agenda.touch(addresses.into_iter().filter(|ip| services.has(*ip)));
}
