//! Exports the Services that are down, so that an alert can reach each Service's team.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use crds::lbnode::UnadvertisedReason;
use crds::record::ServiceRecord;
use crds::service::{is_load_balancer, is_traffic_local};
use crds::{ServiceKey, class};
use decisions::Uptime;
use decisions::allocation::nodes::announcements::announcement_reports;
use decisions::allocation::nodes::reports::AnnouncementReports;
use decisions::allocation::service_status::was_announced::{ROUTE_CONFIRMATION_TIME, has_worked};
use decisions::endpoint_slice::NodeNameHash;
use decisions::outage::{OutageCause, OutageContext};

use super::context::Context;
use super::node_tracker::NodeTracker;
use super::service_cache::KeyedService;
use super::timer_key::TimerKey;

/// Routed VIPs are assumed to work until a node has a routing daemon. That change rechecks all Services within this time.
/// If a `Local` Service then turns out to be unadvertised, no node has ever advertised it. During a migration, the
/// previous load balancer still does.
const FIRST_DAEMON_PERIOD: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Outage {
    cause: OutageCause,
    /// Decided when the outage begins, because the Service's status can go on to claim that a VIP is routed.
    has_worked: bool,
    has_endpoints: bool,
}

/// A routed VIP that seems to work. A node reports a missing route only after a delay, so during a rollout there may
/// always be some node that seems to advertise it. One node must therefore do so until the deadline.
#[derive(Clone, Copy, Debug)]
struct NewRoute {
    ip: IpAddr,
    node: NodeNameHash,
    deadline: Uptime,
}

#[derive(Debug, Default)]
pub(super) struct OutageTracker {
    outages: BTreeMap<ServiceKey, Outage>,
    new_routes: BTreeMap<ServiceKey, Vec<NewRoute>>,
    /// Whether the agents had reported at the last check, and none had a routing daemon.
    lacked_daemon: bool,
    first_daemon_at: Option<Uptime>,
}

impl OutageTracker {
    /// Checks a Service after its endpoints or the nodes have changed. Returns true if the Service must be reconciled,
    /// because its status is wrong about whether it has ever worked.
    pub(super) fn recheck(&mut self, ctx: &mut Context, nodes: &NodeTracker, service: &KeyedService) -> bool {
        let granted = ServiceRecord::read(service).granted();
        let reports = granted.and_then(|granted| announcement_reports(nodes.reports(), &ctx.ledger, service, &granted));
        let was_known = self.has_never_worked(&service.key);
        self.check(ctx, nodes, service, &reports.unwrap_or_default());

        let has_never_worked = self.has_never_worked(&service.key);
        match ServiceRecord::read(service).was_announced() {
            Some(has_worked) => !has_worked && !has_never_worked,
            None => has_never_worked && !was_known && is_traffic_local(service),
        }
    }

    pub(super) fn has_never_worked(&self, key: &ServiceKey) -> bool {
        self.outages.get(key).is_some_and(|outage| !outage.has_worked)
    }

    pub(super) fn check(
        &mut self,
        ctx: &mut Context,
        nodes: &NodeTracker,
        service: &KeyedService,
        announcements: &AnnouncementReports,
    ) {
        let key = &service.key;
        let is_served = is_load_balancer(service) && ctx.config.classes.serves(class::of(service));
        if !ctx.is_synced() || !is_served || service.metadata.deletion_timestamp.is_some() {
            return self.forget(ctx, key);
        }

        let has_daemon = nodes.reports().has_routing_daemon();
        if has_daemon && self.lacked_daemon {
            self.first_daemon_at.get_or_insert(ctx.now.uptime);
        }
        self.lacked_daemon = !has_daemon && nodes.reports().is_synced() && nodes.presence().has_reports();

        let cluster = OutageContext {
            ledger: &ctx.ledger,
            reports: nodes.reports(),
            presence: nodes.presence(),
            labels: nodes.labels(),
        };
        let vips = cluster.check_vips(key, service, announcements);
        let routes = vips.new_routes.iter();
        let routes = routes.filter_map(|ip| self.track_route(&cluster, service, *ip, ctx.now.uptime));
        let routes = routes.collect();
        self.confirm_routes(ctx, key, routes);
        let Some(cause) = vips.outage else {
            return self.end_outage(ctx, key);
        };

        let is_first_daemon = self
            .first_daemon_at
            .is_some_and(|at| ctx.now.uptime < at + FIRST_DAEMON_PERIOD);
        let was_assumed_to_work =
            is_first_daemon && is_traffic_local(service) && cause.reason == UnadvertisedReason::NotAdvertised.as_str();
        let outage = Outage {
            cause,
            has_worked: match self.outages.get(key) {
                _ if cause.family.is_some() => true,
                Some(ongoing) => ongoing.has_worked,
                None => !was_assumed_to_work && has_worked(service, &ctx.ledger, ctx.now.wall_clock),
            },
            has_endpoints: nodes.reports().endpoints.has_any(key),
        };
        if self.outages.insert(key.clone(), outage) != Some(outage) {
            ctx.schedule_status_writes();
        }
    }

    /// Keeps a route's deadline while its node advertises it, and otherwise starts over with another node.
    fn track_route(
        &self,
        cluster: &OutageContext<'_>,
        service: &KeyedService,
        ip: IpAddr,
        now: Uptime,
    ) -> Option<NewRoute> {
        let mut known = self.new_routes.get(&service.key).into_iter().flatten();
        let previous = known.find(|route| route.ip == ip).copied();
        let node = cluster.find_routing_node(&service.key, service, ip, previous.map(|route| route.node))?;
        let deadline = now + ROUTE_CONFIRMATION_TIME.unsigned_abs();
        previous
            .filter(|route| route.node == node)
            .or(Some(NewRoute { ip, node, deadline }))
    }

    /// Marks the routes as served that have worked for long enough. The Service's next patch records that.
    fn confirm_routes(&mut self, ctx: &mut Context, key: &ServiceKey, mut routes: Vec<NewRoute>) {
        let now = ctx.now.uptime;
        for route in routes.extract_if(.., |route| route.deadline <= now) {
            ctx.ledger.first_checks_mut().mark_served(&[route.ip]);
        }

        if let Some(deadline) = routes.iter().map(|route| route.deadline).min() {
            ctx.timers
                .set_if_earlier(TimerKey::ConfirmRoutes(key.clone()), deadline);
            self.new_routes.insert(key.clone(), routes);
        } else {
            self.new_routes.remove(key);
        }
    }

    pub(super) fn forget(&mut self, ctx: &mut Context, key: &ServiceKey) {
        self.new_routes.remove(key);
        self.end_outage(ctx, key);
    }

    fn end_outage(&mut self, ctx: &mut Context, key: &ServiceKey) {
        if self.outages.remove(key).is_some() {
            ctx.schedule_status_writes();
        }
    }

    pub(super) fn update_metrics(&self, ctx: &Context, nodes: &NodeTracker) {
        // Until a new installation's first agent reports, the previous load balancer may still announce the VIPs.
        let is_starting = !nodes.presence().has_reports() && nodes.wait_for_first_reports(ctx).is_some();
        let down = self.outages.iter();
        let down = down.filter(|(_, outage)| outage.has_worked && outage.has_endpoints && !is_starting);
        ctx.metrics
            .set_services_down(down.map(|(key, outage)| (key, outage.cause)));
    }

    pub(super) fn is_idle(&self) -> bool {
        self.outages.is_empty() && self.new_routes.is_empty()
    }
}
