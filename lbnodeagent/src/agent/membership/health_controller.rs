//! Schedules this node's health checks (see [`liveness::health`]), and reports their results.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crds::Family;
use crds::problem::{NodeProblem, ProblemReason};
use dataplane::owned_table::OwnedTable;
use decisions::Uptime;
use decisions::placement::config::NodeConfig;
use decisions::placement::eligibility::Restriction;
use decisions::placement::health::{HealthCheck, SubnetHealth};
use decisions::placement::node_network::NodeNetwork;
use decisions::placement::plan;
use ipnet::IpNet;
use liveness::detector::packet::node_id;
use liveness::health::host_monitor::HostMonitor;
use liveness::health::round::{HealthReadings, HealthRound, NeighborRequest};
use liveness::health::subnet_monitor::{REQUEST_INTERVAL, SubnetMonitor, SubnetSetup};
use liveness::takeover_delay::TakeoverDelay;

use super::health_setup::{self, NodeRoutes};
use crate::agent::context::Context;

/// Health checks run less often in large clusters. Their interval is multiplied by the number of members divided by
/// this value, rounded up. A router therefore gets at most 100 requests per second from the whole cluster.
const MEMBERS_PER_INTERVAL: usize = 50;
/// Every `FAIR_ROUND`th round of health checks ignores the urgency of requests. Otherwise urgent requests could starve
/// the broadcasts that show peers that this node is on a link.
const FAIR_ROUND: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct HealthController {
    subnets: BTreeMap<IpNet, SubnetMonitor>,
    /// The subnets that VIPs depend on. Only these are checked.
    in_use: BTreeSet<IpNet>,
    hosts: BTreeMap<Family, HostMonitor>,
    routes: NodeRoutes,
    /// The number of passed firewall checks that the other members report, counting each subnet separately.
    open_firewalls: usize,
    rounds: u64,
    next_round_at: Uptime,
    next_request_at: Uptime,
}

impl HealthController {
    pub(crate) fn update_subnets(&mut self, ctx: &Context, network: &NodeNetwork, config: &NodeConfig) {
        let mut previous = std::mem::take(&mut self.subnets);
        for (subnet, setup) in health_setup::subnet_setups(ctx, network, config) {
            let monitor = match previous.remove(&subnet) {
                Some(mut monitor) if monitor.setup.link == setup.link => {
                    monitor.setup = setup;
                    monitor
                }
                _ => {
                    self.next_round_at = ctx.now.uptime;
                    SubnetMonitor::new(setup, is_served_elsewhere(ctx, network, config, subnet))
                }
            };
            self.subnets.insert(subnet, monitor);
        }
        self.routes = NodeRoutes::new(&network.kernel);
        self.update_usage(ctx);
    }

    /// Updates which subnets are in use, and discards the results for those that no VIP depends on.
    fn update_usage(&mut self, ctx: &Context) {
        self.in_use = health_setup::subnets_in_use(ctx, &self.subnets);
        for (_, monitor) in self.subnets.iter_mut().filter(|(net, _)| !self.in_use.contains(net)) {
            *monitor = SubnetMonitor::new(std::mem::take(&mut monitor.setup), false);
        }
        let families: BTreeSet<Family> = self.in_use.iter().map(|net| Family::of(net.addr())).collect();
        self.hosts.retain(|family, _| families.contains(family));
        for family in families {
            self.hosts.entry(family).or_default();
        }
    }

    fn checked(&self) -> impl Iterator<Item = (&IpNet, &SubnetMonitor)> + Clone {
        self.subnets.iter().filter(|(net, _)| self.in_use.contains(net))
    }

    pub(crate) fn request_firewall_probes(&mut self) {
        for host in self.hosts.values_mut() {
            host.firewall.request_probe();
        }
    }

    /// Returns when the next round of health checks is due. The checks only run while there are VIPs, unless
    /// `is_needed` is set.
    pub(crate) fn next_deadline(&self, is_needed: bool) -> Option<Uptime> {
        (is_needed || !self.in_use.is_empty()).then_some(self.next_round_at)
    }

    pub(crate) fn is_due(&self, now: Uptime) -> bool {
        now >= self.next_round_at
    }

    /// Plans which kernel state to read in this round of health checks, or returns `None` if no round is needed. One
    /// more round runs after the last VIP is removed, to clear any reported problems.
    pub(crate) fn plan_round(&mut self, ctx: &Context, is_needed: bool) -> Option<HealthRound> {
        let had_vips = !self.in_use.is_empty();
        self.update_usage(ctx);
        self.next_deadline(is_needed || had_vips)?;

        let mut round = HealthRound::default();
        for (subnet, monitor) in self.checked() {
            let family = Family::of(subnet.addr());
            round.interfaces.insert((family, monitor.setup.interface.clone()));
            round.reads_traffic |= monitor.reads_traffic();
        }

        // In the first round, assume that the previous agent's DSR table is still there.
        let has_table = ctx.settings.is_dsr_enabled && (self.rounds == 0 || ctx.tables.has_table(OwnedTable::Dsr));
        for (family, host) in &mut self.hosts {
            if let Some(mut query) = host.plan_round(has_table, self.routes.has_default(*family)) {
                (query.local_pods, query.remote_pods) = health_setup::sample_pods(ctx, *family);
                query.pod_next_hops = query.pod_next_hops.map(|_| self.routes.pod_next_hops(ctx));
                round.hosts.insert(*family, query);
            }
        }
        Some(round)
    }

    /// Evaluates the results of a round of health checks. If a gateway responds again after missing some requests,
    /// returns the earliest time at which its outage may have begun.
    pub(crate) fn record_round(
        &mut self,
        ctx: &Context,
        delay: &TakeoverDelay,
        round: &HealthRound,
        readings: &HealthReadings,
    ) -> Option<Uptime> {
        for (family, query) in &round.hosts {
            if let Some((host, reading)) = self.hosts.get_mut(family).zip(readings.hosts.get(family)) {
                host.record(query, reading);
            }
        }

        // If a peer has stopped passing the firewall check, the same change may have hit this node, so probe now.
        let peer_health = ctx.other_members().flat_map(|member| member.meta.health.values());
        let passing = peer_health.filter(|health| health.passes(HealthCheck::Firewall));
        let open_firewalls = passing.count();
        if open_firewalls < std::mem::replace(&mut self.open_firewalls, open_firewalls) {
            self.request_firewall_probes();
        }

        let mut missed_since = Vec::new();
        // IPv4 subnets sort first, so this flag has its final value before any IPv6 subnet is checked.
        let mut has_lost_ipv4_route = false;
        for (subnet, monitor) in self.subnets.iter_mut().filter(|(net, _)| self.in_use.contains(net)) {
            // Skip the checks during the takeover delay. A node that is briefly cut off must not demote itself before
            // its peers would take over.
            if delay.is_waiting_for_peer() || delay.is_waiting_for_carrier(monitor.setup.link) {
                monitor.skip_round();
                continue;
            }

            let family = Family::of(subnet.addr());
            let host = self.hosts.entry(family).or_default();
            let mut facts = health_setup::subnet_facts(ctx, *subnet, &monitor.setup);
            facts.lacks_route = host.has_router == Some(false);
            facts.is_half_enough = family == Family::V4 || has_lost_ipv4_route;
            let interface = monitor.setup.interface.clone();
            facts.is_forwarding = !readings.not_forwarding.contains(&(family, interface));
            facts.is_firewall_open = host.firewall.is_open();
            facts.beacon_rounds = FAIR_ROUND * (self.in_use.len() as u64 + 1);

            let before = monitor.failed_check();
            missed_since.extend(monitor.record_round(ctx.now.uptime, facts, readings));
            has_lost_ipv4_route |= family == Family::V4 && monitor.has_lost_route();
            if monitor.failed_check() != before {
                tracing::info!(%subnet, failed = ?monitor.failed_check(), "the health of this node has changed");
            }
        }

        self.rounds += 1;
        self.next_round_at = ctx.now.uptime + self.round_interval(ctx);
        missed_since.into_iter().min()
    }

    /// Plans the health check requests to send now. The next round evaluates their replies. Apart from echo probes,
    /// there is at most one ARP request and one neighbour solicitation.
    pub(crate) fn plan_requests(&mut self, ctx: &Context) -> HealthRound {
        let mut round = HealthRound::default();
        let now = ctx.now.uptime;
        if !ctx.settings.rank_by_health || now < self.next_request_at {
            return round;
        }
        self.next_request_at = now + REQUEST_INTERVAL;

        let has_beacons = self.checked().any(|(_, monitor)| monitor.facts.needs_beacon);
        let is_fair = has_beacons && self.rounds % FAIR_ROUND == FAIR_ROUND - 1;
        for family in [Family::V4, Family::V6] {
            let waiting = self
                .checked()
                .flat_map(|(net, monitor)| monitor.waiting_requests().map(|it| (*net, it)));
            let in_family = waiting.filter(|(_, waiting)| Family::of(waiting.request.ip) == family);
            let next = in_family.max_by_key(|(_, waiting)| (waiting.is_urgent && !is_fair, waiting.waited_rounds));
            if let Some((subnet, waiting)) = next
                && let Some(monitor) = self.subnets.get_mut(&subnet)
            {
                monitor.record_request(now, waiting.request);
                round.requests.push(waiting.request);
            }
        }

        let count = self.in_use.len() as u64;
        let checked = self.subnets.iter_mut().filter(|(net, _)| self.in_use.contains(net));
        for ((subnet, monitor), position) in checked.zip(0..) {
            let is_turn = self.rounds % count == position;
            let peers = || health_setup::answering_peers(ctx, *subnet);
            round.echoes.extend(monitor.plan_echoes(peers, is_turn));
        }
        round
    }

    /// Returns the time until the next round of health checks. It includes jitter, so that a router that rate-limits
    /// ARP doesn't always drop the same node's requests.
    fn round_interval(&self, ctx: &Context) -> Duration {
        // Run the second round early, so that a starting agent has its first results before it joins the elections.
        if self.checked().any(|(_, monitor)| monitor.rounds() == 1) {
            return REQUEST_INTERVAL / 4;
        }
        let mut jitters = node_id(ctx.node_name()).into_iter();
        let jitter = jitters.nth((self.rounds % 16) as usize).unwrap_or_default();
        let factor = ctx.peer_view.live_members.len().div_ceil(MEMBERS_PER_INTERVAL).max(1);
        (REQUEST_INTERVAL + REQUEST_INTERVAL * jitter.into() / 640) * u32::try_from(factor).unwrap_or(1)
    }

    pub(crate) fn health(&self) -> BTreeMap<IpNet, SubnetHealth> {
        self.checked().map(|(net, monitor)| (*net, monitor.health())).collect()
    }

    /// Lowers this node's rank in the subnets in which it fails a check, or has failed one recently.
    pub(crate) fn restrictions(&self) -> impl Iterator<Item = Restriction> {
        self.checked()
            .filter_map(|(net, monitor)| Restriction::for_health(monitor.setup.link, *net, monitor.health()))
    }

    /// The checks that this node passes in each checked subnet.
    pub(crate) fn passed_checks(&self) -> impl Iterator<Item = (IpNet, u8)> {
        self.checked().map(|(net, monitor)| (*net, monitor.health().passed))
    }

    /// Whether the node network's gateway responds reliably.
    pub(crate) fn reaches_gateway(&self) -> bool {
        self.checked()
            .any(|(_, monitor)| monitor.setup.is_node_network && monitor.is_gateway_steady())
    }

    pub(crate) fn has_link(&self, link: u32) -> bool {
        self.subnets.values().any(|monitor| monitor.setup.link == link)
    }

    /// Returns a gateway on one of `links` that is expected to reply. If health ranking is disabled, gateways aren't
    /// checked regularly, so any gateway qualifies.
    pub(crate) fn gateway_to_ask(&self, ctx: &Context, links: &BTreeSet<u32>) -> Option<NeighborRequest> {
        let select = if ctx.settings.rank_by_health {
            SubnetMonitor::known_gateway
        } else {
            SubnetMonitor::gateway
        };
        self.checked()
            .filter_map(|(_, monitor)| select(monitor))
            .find(|gateway| links.contains(&gateway.link))
    }

    /// Describes the faults that affect clients, and how to fix them.
    pub(crate) fn describe_faults(&self, ctx: &Context) -> Option<String> {
        let mut faults = BTreeSet::new();
        for (subnet, monitor) in self.checked() {
            let family = Family::of(subnet.addr());
            let mut in_family = self.checked().filter(|(net, _)| Family::of(net.addr()) == family);
            let is_needed =
                health_setup::has_vips(ctx, *subnet) || in_family.all(|(_, it)| it.failed_check().is_some());
            let concerns_pods = |check: &HealthCheck| {
                monitor.setup.is_node_network && *check != HealthCheck::Gateway && monitor.health().fails(*check)
            };

            let failed = monitor.failed_check().filter(|check| is_needed || concerns_pods(check));
            faults.extend(failed.map(|check| describe_failure(check, *subnet, &monitor.setup)));
            if monitor.loses_long_frames() && (is_needed || monitor.setup.is_node_network) {
                faults.insert(describe_long_frame_loss(&monitor.setup));
            }
        }
        faults.extend(self.hosts.values().flat_map(HostMonitor::problems).map(str::to_owned));

        let faults = Vec::from_iter(faults);
        (!faults.is_empty()).then(|| format!("this node cannot serve all clients. {}", faults.join(". ")))
    }

    /// `unranking_agent` names a peer that has health ranking disabled, which keeps the VIPs on this node.
    pub(crate) fn problems(&self, ctx: &Context, unranking_agent: Option<&str>) -> Vec<NodeProblem> {
        let message = self.describe_faults(ctx).map(|faults| match unranking_agent {
            Some(node) if ctx.settings.rank_by_health => {
                format!("{faults}. Its addresses stay, because the agent of {node} does not rank by health")
            }
            _ => faults,
        });
        ProblemReason::CannotServe.with_messages(message)
    }
}

/// Whether other nodes are already serving the VIPs that depend on `subnet`. This is false if this node holds any of
/// them, because lowering its rank until its checks pass would move those VIPs away.
fn is_served_elsewhere(ctx: &Context, network: &NodeNetwork, config: &NodeConfig, subnet: IpNet) -> bool {
    let mut metas = ctx.other_members().map(|member| &member.meta);
    if !metas.any(|meta| meta.health.values().any(|health| health.passed != 0)) {
        return false;
    }

    let mut held = network.vips.iter();
    if !health_setup::has_vips(ctx, subnet) {
        return plan::local_subnets(network, config).contains(&subnet)
            && !held.any(|vip| config.is_dummy_link(&network.kernel, vip.link));
    }
    ctx.cluster
        .managed_services()
        .vips_from(subnet.network())
        .take_while(|vip| subnet.contains(vip))
        .any(|vip| ctx.cluster.is_announced(vip))
        && !held.any(|vip| subnet.contains(&vip.ip))
}

fn describe_long_frame_loss(setup: &SubnetSetup) -> String {
    let length = match setup.long_probe_len {
        length @ ..1000 => length.to_string(),
        length => format!("{},{:03}", length / 1000, length % 1000),
    };
    format!(
        "Interface {} loses frames of {length} bytes to its peers: check the MTU of its switch port, its cable and its \
         load",
        setup.interface
    )
}

fn describe_failure(check: HealthCheck, subnet: IpNet, setup: &SubnetSetup) -> String {
    let interface = &setup.interface;
    let family = Family::of(subnet.addr());

    match (check, setup.gateways.first()) {
        (HealthCheck::Link, _) => {
            format!("No host answers on {interface}: check the cable, and the VLANs of the switch port")
        }
        (HealthCheck::IpForward, _) if family == Family::V4 => format!(
            "The kernel forwards no IPv4 packets from {interface}: set net.ipv4.ip_forward=1, and \
             net.ipv4.conf.{interface}.forwarding=1"
        ),
        (HealthCheck::IpForward, _) => {
            format!("The kernel forwards no IPv6 packets from {interface}: set net.ipv6.conf.all.forwarding=1")
        }
        (HealthCheck::Firewall, _) => {
            format!("The firewall drops forwarded {family} packets: allow Pod traffic in its forward chain")
        }
        (HealthCheck::Gateway, None) => {
            format!("It has no default route for {family}, unlike other nodes: restore the route")
        }
        (HealthCheck::Gateway, Some(NeighborRequest { ip, .. })) => {
            format!("Gateway {ip} does not answer on {interface}: check the router and the path to it")
        }
        (HealthCheck::PacketLoss, _) => {
            format!("Interface {interface} loses packets: check its cable, its switch port and its load")
        }
    }
}
