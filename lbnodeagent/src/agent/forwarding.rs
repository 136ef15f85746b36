//! Forwarding between nodes: passes the facts of a turn to the [`Forwarder`], and puts its state into words.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use crds::lbnode::{ForwardingReason, ForwardingStatus};
use crds::{Family, ServiceKey};
use decisions::placement::config::NodeConfig;
use decisions::placement::plan::{self, Announced, ForwardingMode, Verdict};
use decisions::placement::scope::Scope;
use decisions::placement::slice::{NodeId, Usable};
use ipnet::IpNet;

use super::SentOn;
use super::agenda::Agenda;
use super::participation::Introduced;
use super::situation::Situation;
use super::vips::Decided;
use crate::dataplane::forwarding::evidence::{Failure, Probe, ProbeFault};
use crate::dataplane::forwarding::peers::{ABSENCE_TIMEOUT, LocalNode, Node, PeerList};
use crate::dataplane::forwarding::ports::{self, MAX_PORTS_PER_VIP, ServedPort, VipContext};
use crate::dataplane::forwarding::{Check, Forwarder, TableUpdate};
use crate::liveness::members::ForwardingFlags;
use crate::report::metrics::Cause;
use crate::vips::kernel::Snapshot;

/// If forwarding is turned off, the table of a process before this one is removed after this time, when the peers know.
const REMOVAL_DELAY: Duration = Duration::from_secs(5);

/// This node's part in forwarding.
#[derive(Debug, Default)]
pub(super) struct Forwarding {
    forwarder: Forwarder,
    /// The names of the links with peers.
    link_names: BTreeMap<u32, String>,
    /// Whether eBPF has replaced kube-proxy, whose rules have remained.
    is_proxy_replaced: bool,
    /// The state that was reported last.
    reported: Option<ForwardingStatus>,
}

impl Forwarding {
    /// The state of this node for the members.
    pub(super) fn flags(&self, known: &Situation) -> ForwardingFlags {
        let forwarder = &self.forwarder;
        // With eBPF in kube-proxy's place the kernel's table sees no packets.
        let sees_packets = forwarder.has_table() && known.observed.has_rules == Some(true) && !self.is_proxy_replaced;
        ForwardingFlags {
            has_table: forwarder.has_table(),
            reaches_pods: sees_packets && forwarder.has_room() && !forwarder.has_helped(),
            lacks_evidence: forwarder.is_doubted(),
        }
    }

    /// Whether this node forwards new connections of groups without a setting.
    fn has_evidence(&self, known: &Situation) -> bool {
        !self.lacks_kube_proxy(known) && self.forwarder.failure().is_none()
    }

    fn lacks_kube_proxy(&self, known: &Situation) -> bool {
        known.observed.has_rules == Some(false) || self.is_proxy_replaced
    }

    /// Updates this node and its peers.
    pub(super) fn update_peers(
        &mut self,
        known: &Situation,
        kernel: &Snapshot,
        config: &NodeConfig,
        this: &Introduced,
    ) {
        self.is_proxy_replaced = known.observed.has_rules == Some(true) && !this.meta.has_rules;

        let mut local = LocalNode {
            node: Node::new(known.node(), !this.meta.is_drained && !this.meta.subnets.is_empty()),
            ..LocalNode::default()
        };
        for (name, subnets) in plan::offered(kernel, config) {
            let Some(link) = kernel.link_named(&name) else { continue };
            local
                .subnets
                .extend(subnets.into_iter().map(|subnet| (subnet, link.index)));
            local.links.insert(link.index);
            self.link_names.insert(link.index, name);
        }
        let of_routes = [Family::V4, Family::V6].map(|family| kernel.default_interfaces(family));
        local.links.extend(of_routes.iter().flatten().map(|link| link.index));

        self.link_names.retain(|link, _| kernel.link(*link).is_some());
        self.forwarder.peers.update(known.now.at, local, &known.facts.living);
    }

    /// Updates which peers seem dead: new connections go to others.
    pub(super) fn mark_dead(&mut self, known: &Situation, is_dead: impl Fn(&str) -> bool) {
        if known.is_connected() {
            self.forwarder
                .peers
                .mark_dead(known.now.at, dead_timeout(known), is_dead);
        }
    }

    /// Updates the VIPs of a turn, and the nodes from which they come.
    pub(super) fn prepare(&mut self, known: &Situation, decided: &Decided) {
        self.update_vips(known, &decided.scope, &decided.plan.verdicts);
        for (vip, takeover) in &decided.takeovers {
            let is_living = matches!(takeover.cause, Cause::HandedOver | Cause::Elected);
            let from = is_living.then_some(takeover.from.as_str());
            self.forwarder.take_over(known.now.at, *vip, from);
        }
    }

    /// Updates the nodes that serve these Services, of which Pods have moved. `verdicts` are those of all VIPs.
    pub(super) fn follow_pods(
        &mut self,
        known: &Situation,
        services: &BTreeSet<ServiceKey>,
        verdicts: &BTreeMap<IpAddr, Verdict>,
    ) {
        let announced = known.cluster.announced();
        let moved = services.iter().filter_map(|key| announced.get(key));
        let vips = moved.flat_map(|service| &service.vips);
        let verdicts: BTreeMap<IpAddr, Verdict> = vips
            .filter_map(|vip| Some((*vip, verdicts.get(vip)?.clone())))
            .collect();
        if !verdicts.is_empty() {
            self.update_vips(known, &Scope::Vips(verdicts.keys().copied().collect()), &verdicts);
        }
    }

    fn update_vips(&mut self, known: &Situation, scope: &Scope, verdicts: &BTreeMap<IpAddr, Verdict>) {
        let mut finder = PortFinder {
            known,
            has_evidence: self.has_evidence(known),
            subnets: None,
            eligible: BTreeMap::new(),
        };
        self.forwarder
            .update_vips(known.now.at, scope, verdicts, |peers, vip| finder.ports(peers, vip));
    }

    /// Removes all VIPs: this node serves none.
    pub(super) fn clear(&mut self) {
        self.forwarder.clear();
    }

    /// The next update of the kernel's table, if any.
    pub(super) fn next_update(&mut self, known: &Situation, agenda: &mut Agenda) -> Option<TableUpdate> {
        if !known.settings.forwards {
            if known.now.at < REMOVAL_DELAY {
                agenda.look_at_all(REMOVAL_DELAY);
                return None;
            }
            self.forwarder.clear();
        }
        let update = self.forwarder.next_update(known.now.at);
        self.schedule(known, agenda);
        update
    }

    /// Handles the result of an update.
    pub(super) fn finish_update(&mut self, known: &Situation, result: SentOn, agenda: &mut Agenda) {
        match result {
            SentOn::Done => self.forwarder.applied(),
            SentOn::NotNow => self.forwarder.deferred(known.now.at),
            SentOn::Refused(error) => {
                if self.forwarder.refused(known.now.at, error.to_string()) {
                    tracing::warn!(%error, "cannot write the table purelb-flows");
                }
            }
        }
        self.schedule(known, agenda);
    }

    fn schedule(&self, known: &Situation, agenda: &mut Agenda) {
        if let Some(at) = self.forwarder.wake_at(dead_timeout(known)) {
            agenda.look_at_all(at);
        }
    }

    /// Begins a check of the table, and returns its probes. An eBPF proxy would pass them on to Pods.
    pub(super) fn begin_check(&mut self, known: &Situation) -> Vec<Probe> {
        self.forwarder.begin_check(known.now.at, !self.lacks_kube_proxy(known))
    }

    /// Takes the result of a check.
    pub(super) fn finish_check(&mut self, known: &Situation, check: &Check) {
        for (counter, packets) in self.forwarder.finish_check(known.now.at, check).iter() {
            known.metrics.flow_segments(counter.name(), packets);
        }
    }

    /// Reports the state in the log and as a metric. If it has changed, other nodes may serve the ports, and the LBNode is outdated.
    pub(super) fn report(&mut self, known: &Situation, agenda: &mut Agenda) {
        let status = self.status(known);
        known.metrics.forwarding.set(status.active.into());
        if self.reported.as_ref() == Some(&status) {
            return;
        }

        if status.is_fault() {
            tracing::warn!(reason = status.reason, "{}", status.message);
        } else {
            tracing::info!(reason = status.reason, "{}", status.message);
        }
        if self.reported.replace(status).is_some() {
            agenda.look_at_all(known.now.at);
        }
    }

    /// The state for the LBNode.
    pub(super) fn status(&self, known: &Situation) -> ForwardingStatus {
        use ForwardingReason as Reason;

        let forwarder = &self.forwarder;
        let [is_auto, is_forced] = [ForwardingMode::Auto, ForwardingMode::Always].map(|mode| forwarder.has_mode(mode));
        let (reason, message) = if !known.settings.forwards {
            (Reason::Disabled, "lbnodeagent.sendFlowsOn is false".to_owned())
        } else if !is_auto && !is_forced && forwarder.has_mode(ForwardingMode::Never) {
            (
                Reason::Disabled,
                "all addresses are of ServiceGroups with directServerReturn: false".to_owned(),
            )
        } else if !is_auto && !is_forced {
            (Reason::Idle, "no Service has an address".to_owned())
        } else if let Some(error) = forwarder.error() {
            (
                Reason::KernelRefused,
                format!("the kernel refuses the table purelb-flows: {error}. {KERNEL_ADVICE}"),
            )
        } else if self.lacks_kube_proxy(known) {
            (
                Reason::NoKubeProxy,
                "kube-proxy does not serve on this node, as with eBPF in its place".to_owned(),
            )
        } else if forwarder.peers.iter().len() == 0 {
            (Reason::Idle, "no other node shares a subnet with this one".to_owned())
        } else if let Some(failure) = forwarder.failure().filter(|_| is_auto) {
            self.explain(failure)
        } else if !forwarder.has_table() || !(is_forced || forwarder.is_verified()) {
            (Reason::Idle, "no other node has answered a probe yet".to_owned())
        } else if !forwarder.has_room() {
            (Reason::TableFull, TABLE_FULL.to_owned())
        } else {
            return ForwardingStatus::active();
        };
        ForwardingStatus::inactive(reason, &message)
    }

    fn explain(&self, failure: Failure) -> (ForwardingReason, String) {
        let Failure::Probe(Probe { hop, target }, fault) = failure else {
            return (ForwardingReason::ConnectionsFail, CONNECTIONS_FAIL.to_owned());
        };
        let peer = self.forwarder.peer(hop.peer).map_or("?", |peer| &peer.node.name);
        let link = self.link_names.get(&hop.link).map_or("?", String::as_str);

        let (reason, outcome) = match fault {
            ProbeFault::Dropped => (
                ForwardingReason::PacketsDropped,
                "do not come back. Let the switch accept any source address from nodes, and their firewalls send untracked packets",
            ),
            ProbeFault::StatefulFirewall => (
                ForwardingReason::StatefulFirewall,
                "are dropped after the SYN. Let the firewall between the nodes, such as a hypervisor's, pass invalid packets",
            ),
            ProbeFault::DscpRewritten => (
                ForwardingReason::DscpRewritten,
                "come back with another DSCP. Let the switch trust the DSCP of the nodes",
            ),
        };
        (
            reason,
            format!("packets for {target} that are forwarded to node {peer} over {link} {outcome}"),
        )
    }
}

const KERNEL_ADVICE: &str = "Use Linux 5.4 or later with CONFIG_NFT_DUP_IPV4 and CONFIG_NFT_DUP_IPV6";
const TABLE_FULL: &str = "the kernel's table has no room for all nodes and ports, so only some ports are forwarded. See the limits in the \
                          manual's page Failover";
const CONNECTIONS_FAIL: &str = "forwarded connections completed clearly less often than those that this node served. Check that every \
                                node can answer the clients directly: its routes, rp_filter, and rules that mark or filter outgoing packets";

/// How long a node that seems dead may still be alive.
fn dead_timeout(known: &Situation) -> Duration {
    let reset_after = known.settings.reset_after;
    reset_after.map_or(ABSENCE_TIMEOUT, |after| after.min(ABSENCE_TIMEOUT))
}

/// Finds the ports of VIPs. The nodes that could announce an address are found once for all VIPs of a group and subnet.
struct PortFinder<'a> {
    known: &'a Situation,
    has_evidence: bool,
    /// The subnets of this node and its peers.
    subnets: Option<BTreeSet<IpNet>>,
    eligible: BTreeMap<Selection<'a>, BTreeSet<NodeId>>,
}

/// The subnets that contain a VIP, its group, and the VIP itself if it has outlasted its group with a selector.
type Selection<'a> = (Vec<IpNet>, Option<&'a str>, Option<IpAddr>);

impl<'a> PortFinder<'a> {
    /// The ports of a VIP, each with the nodes that serve it.
    fn ports(&mut self, peers: &PeerList, vip: IpAddr) -> Vec<ServedPort<'a>> {
        let (cluster, has_evidence) = (&self.known.cluster, self.has_evidence);
        let this = NodeId::of(self.known.node());

        let mut all = Vec::new();
        for (key, service) in cluster.announced().users(vip) {
            let context = VipContext {
                vip,
                this,
                mode: ForwardingMode::of(cluster.groups(), service),
                eligible: self.eligible(peers, service, vip),
                has_evidence,
            };
            let slices: Vec<&Usable> = cluster.endpoints(key).collect();
            all.extend(ports::serve(service, &slices, &context));

            // Any number of Services may share the VIP.
            if all.len() >= MAX_PORTS_PER_VIP {
                break;
            }
        }
        all
    }

    /// The nodes that the group selects: those with the VIP's subnet, or all if it is routed.
    fn eligible(&mut self, peers: &PeerList, service: &'a Announced, vip: IpAddr) -> &BTreeSet<NodeId> {
        let groups = self.known.cluster.groups();
        let (group, selector) = (
            plan::group_of(groups, service, vip),
            plan::selector_of(groups, service, vip),
        );
        let own = || peers.local().subnets.keys();
        let subnets = self.subnets.get_or_insert_with(|| {
            let of_peers = peers.iter().flat_map(|peer| &peer.subnets);
            own().chain(of_peers).map(IpNet::trunc).collect()
        });
        let around: Vec<IpNet> = subnets.iter().filter(|subnet| subnet.contains(&vip)).copied().collect();
        let is_routed = around.is_empty();

        self.eligible
            .entry((around, group, selector.map(|_| vip)))
            .or_insert_with(|| {
                let has_vip = |subnet: &IpNet| is_routed || subnet.contains(&vip);
                let this = Some(&peers.local().node).filter(|_| own().any(has_vip));
                let others = peers.iter().filter(|peer| peer.subnets.iter().any(has_vip));
                let ranking = group.and_then(|group| groups.ranking(group));

                let nodes = others.map(|peer| &peer.node).chain(this);
                let selected = nodes.filter(|node| ranking.is_none_or(|ranking| ranking.place(&node.name).is_some()));
                let selected =
                    selected.filter(|node| selector.is_none_or(|selector| groups.selects(selector, &node.name)));
                selected.filter_map(|node| node.id).collect()
            })
    }
}
