//! `move`: plans how and in which order Services move from another load balancer, and reports the result.

mod route_check;
mod simulation;
pub(crate) mod temporary_pin;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::annotations::{self, BRAND};
use crds::lbnode::BgpSession;
use crds::record::ServiceRecord;
use crds::service::{ingress, is_load_balancer};
use crds::{Announce, ServiceKey};
use k8s_openapi::api::core::v1::Service;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use self::route_check::RouteCheck;
use super::import;
use super::import::{ImportRemark, connected_addresses};
use crate::cluster::snapshot::tcp_ports;
use crate::finding::{predict_closed_vip, predict_enforced_annotation, predict_unenforced_annotation};
use crate::input::files::string_at;
use crate::output::render::{AnnotationMap, Report, TextColor, TextStyle, add_line, join_all, pluralize};
use crate::view::ClusterView;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MigrationStrategy {
    /// The other load balancer keeps announcing the address while Bellwether starts announcing it.
    Overlap,
    /// The other load balancer releases the address first. To make it do so, `move` changes the Service's class, which
    /// Kubernetes allows only by briefly changing the Service's type.
    Release,
    /// An interrupted `move` has already changed the Service's class. Only its temporary pin remains to be removed.
    Resume,
}

/// Services that move together, since they share an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationStep {
    pub strategy: MigrationStrategy,
    /// The Services, each with the annotations that it gets.
    pub services: BTreeMap<ServiceKey, AnnotationMap>,
    /// The Services whose `purelb.io/addresses` annotation in `services` is temporary, and is removed after the move.
    pub temporarily_pinned: BTreeSet<ServiceKey>,
    /// The Services' addresses. The set is empty if the Services will get new addresses.
    pub addresses: BTreeSet<IpAddr>,
    /// The addresses that a single node will announce on layer 2. This leaves out routed addresses, and is empty if no
    /// agents are installed.
    pub local_addresses: BTreeSet<IpAddr>,
    /// One TCP port for each address, which is used to measure the outage.
    pub ports: BTreeSet<(IpAddr, u16)>,
    /// Whether the step has a routed address although no agent reports an established BGP session.
    pub lacks_bgp_session: bool,
    /// Whether one of the Services may have no ready endpoint, in which case its address may be withdrawn on purpose.
    pub may_lack_endpoints: bool,
}

impl MigrationStep {
    fn new(strategy: MigrationStrategy, key: &ServiceKey, annotations: AnnotationMap) -> Self {
        Self {
            strategy,
            services: BTreeMap::from([(key.clone(), annotations)]),
            temporarily_pinned: BTreeSet::new(),
            addresses: BTreeSet::new(),
            local_addresses: BTreeSet::new(),
            ports: BTreeSet::new(),
            lacks_bgp_session: false,
            may_lack_endpoints: false,
        }
    }

    /// The annotations that a Service gets and keeps after the move.
    pub fn lasting_annotations(&self, key: &ServiceKey) -> AnnotationMap {
        let mut annotations = self.services.get(key).cloned().unwrap_or_default();
        if self.temporarily_pinned.contains(key) {
            annotations.remove(annotations::ADDRESSES);
        }
        annotations
    }

    /// For a `Release` step, pins the Services' current addresses. After the release, the allocator treats the Services
    /// as new, and could otherwise give them different addresses.
    fn add_temporary_pins(&mut self, view: &ClusterView<'_>) {
        if self.strategy != MigrationStrategy::Release || self.addresses.is_empty() {
            return;
        }
        for (key, annotations) in &mut self.services {
            if let Some(service) = view.cluster.find_service(key)
                && !annotations.contains_key(annotations::ADDRESSES)
            {
                let pin = temporary_pin::pin_value(service, &simulation::usable_addresses(service));
                annotations.insert(annotations::ADDRESSES, pin);
                self.temporarily_pinned.insert(key.clone());
            }
        }
    }
}

#[derive(Debug, Default)]
pub struct MigrationPlan {
    pub steps: Vec<MigrationStep>,
    /// Services that do not move, with the reasons.
    pub skipped: Vec<ImportRemark>,
    /// Services that are moving or have moved, and that will lose their routes when the other load balancer's BGP
    /// sessions end.
    pub stranded: Vec<ImportRemark>,
    /// Services that move, and whose source ranges leave out an IP family or are in the older annotation.
    pub restricted: Vec<ImportRemark>,
    /// Whether agents are installed. Without them, another program announces the addresses, and the Services don't
    /// report an announcement.
    pub has_agents: bool,
    /// Services that the user didn't name, but that must move too. Each has the shared address that links it to a named
    /// Service.
    pub partners: BTreeMap<ServiceKey, IpAddr>,
    /// The other load balancers that were found in the cluster. Some can't be detected.
    pub other_balancers: BTreeSet<&'static str>,
}

/// Plans the move of all Services that have an address from another load balancer. If `selected` isn't empty, the plan
/// covers only those Services and any that share an address with them. `objects` are the objects that `import` reads.
pub fn plan_migration(view: &ClusterView<'_>, objects: &[Value], selected: &BTreeSet<ServiceKey>) -> MigrationPlan {
    let cluster = view.cluster;
    let node_ips = node_ips(view);
    let converted = converted_annotations(view, objects, &node_ips);
    let interrupted = interrupted_moves(objects);
    let routes = RouteCheck::new(view, objects);

    let named_services = selected.iter().filter_map(|key| cluster.find_service(key));
    let pinned = selected.iter().filter_map(|key| interrupted.get(key)).flatten();
    let named_ips = named_services.flat_map(ingress).chain(pinned.copied());
    let selected_ips = connected_addresses(named_ips, &cluster.services, &node_ips);

    let mut plan = MigrationPlan {
        has_agents: cluster.has_agents(),
        other_balancers: cluster.foreign_balancers.iter().map(|other| other.name).collect(),
        ..MigrationPlan::default()
    };
    let (mut steps, mut resumed, mut staying_ips) = (Vec::new(), Vec::new(), Vec::new());
    for service in &cluster.services {
        let key = ServiceKey::of(service);
        let is_foreign = is_load_balancer(service)
            && !ingress(service).is_empty()
            && ServiceRecord::read(service).granted().is_none();
        let ips: BTreeSet<IpAddr> = match interrupted.get(&key) {
            _ if is_foreign => ingress(service).into_iter().collect(),
            Some(pinned) => pinned.clone(),
            None => continue,
        };
        if !selected.is_empty() && !selected.contains(&key) {
            let Some(shared) = ips.intersection(&selected_ips).next() else {
                continue;
            };
            plan.partners.insert(key.clone(), *shared);
        }
        if !is_foreign {
            resumed.push(step_for_interrupted_move(&key, service, ips));
            continue;
        }

        let annotations = converted.get(&key).cloned().unwrap_or_default();
        let step = if let Some(warning) = predict_unenforced_annotation(view, service) {
            Err(warning)
        } else if ips.is_subset(&node_ips) {
            step_for_node_addresses(&key, annotations, selected.contains(&key))
        } else if let Some(vip) = routes.find_stranded(service).filter(|vip| !vip.has_holder()) {
            Err(vip.to_string())
        } else {
            step_for_pool_addresses(view, &key, service, annotations)
        };
        match step {
            Ok(step) => steps.push(step),
            Err(message) => {
                staying_ips.extend(ips);
                plan.skipped.push(ImportRemark::new(format!("Service {key}"), message));
            }
        }
    }

    let blocked_ips = connected_addresses(staying_ips, &cluster.services, &node_ips);
    plan.add_feasible_steps(view, merge_shared_steps(steps), &blocked_ips);
    // Resumed steps come last. If an interrupted Service shares its address, it gets the address back only after the
    // other Services on that address have moved.
    plan.steps.extend(resumed);
    plan.check_endpoints_and_routes(view, &routes, selected);
    plan.check_source_ranges(view);
    plan
}

/// Finds a Service in `moved` whose routed VIP is not held by any node. The Service's status can't show this, because
/// agents report only how many routed VIPs they hold.
pub fn find_unheld_vip(view: &ClusterView<'_>, moved: &[MigratedServices]) -> Option<String> {
    let routes = RouteCheck::new(view, &[]);
    let names: BTreeSet<&String> = moved.iter().flat_map(|step| &step.services).collect();
    let mut services = view.services.iter().filter(|(key, _)| names.contains(&key.to_string()));
    services.find_map(|(key, managed)| {
        let vip = routes.find_stranded(managed.service).filter(|vip| !vip.has_holder())?;
        Some(format!(
            "Service {key} is unreachable without the other load balancer: {vip}"
        ))
    })
}

fn node_ips(view: &ClusterView<'_>) -> BTreeSet<IpAddr> {
    let node_statuses = view.cluster.nodes.iter().filter_map(|node| node.status.as_ref());
    node_statuses
        .flat_map(|status| status.addresses.iter().flatten())
        .filter_map(|address| address.address.parse().ok())
        .collect()
}

fn service_objects(objects: &[Value]) -> impl Iterator<Item = &Value> {
    objects.iter().filter(|object| string_at(object, "/kind") == "Service")
}

/// The Services that still have a temporary pin, each with the pinned addresses.
fn interrupted_moves(objects: &[Value]) -> BTreeMap<ServiceKey, BTreeSet<IpAddr>> {
    let services = service_objects(objects).filter_map(|object| Service::deserialize(object).ok());
    services
        .filter_map(|service| Some((ServiceKey::of(&service), temporary_pin::recorded_addresses(&service)?)))
        .collect()
}

/// Returns the annotations that each Service needs for the move, regardless of its class.
fn converted_annotations(
    view: &ClusterView<'_>,
    objects: &[Value],
    node_ips: &BTreeSet<IpAddr>,
) -> BTreeMap<ServiceKey, AnnotationMap> {
    // The snapshot is read after `objects`, so it can contain newer Services. Add those to the objects to convert.
    let key_of = |object| {
        ServiceKey::new(
            string_at(object, "/metadata/namespace"),
            string_at(object, "/metadata/name"),
        )
    };
    let known: BTreeSet<ServiceKey> = service_objects(objects).map(key_of).collect();
    let missing = view.cluster.services.iter().filter(|service| {
        !known.contains(&ServiceKey::of(service)) && ingress(service).iter().any(|ip| !node_ips.contains(ip))
    });
    let missing = missing.map(|service| json!(service));
    let objects: Vec<Value> = objects.iter().cloned().chain(missing).collect();

    let copies_annotations = !view.ledger.reads_foreign_annotations();
    import::annotations_for_move(&objects, &view.cluster.namespace, copies_annotations)
        .into_iter()
        .filter_map(|entry| Some((ServiceKey::new(entry.namespace?, entry.name), entry.annotations)))
        .collect()
}

fn step_for_interrupted_move(key: &ServiceKey, service: &Service, addresses: BTreeSet<IpAddr>) -> MigrationStep {
    // Any user who may annotate the Service can forge `addresses`, so probe only the addresses in the Service's status.
    let port = tcp_ports(service).next();
    MigrationStep {
        addresses,
        ports: ingress(service)
            .into_iter()
            .filter_map(|ip| Some((ip, port?)))
            .collect(),
        ..MigrationStep::new(MigrationStrategy::Resume, key, AnnotationMap::new())
    }
}

/// Plans the step for a Service that uses the nodes' own addresses, as with K3s' servicelb. No ServiceGroup may contain
/// those addresses, so the Service gets a new one. It therefore moves only if the user has named it.
fn step_for_node_addresses(
    key: &ServiceKey,
    annotations: AnnotationMap,
    is_named: bool,
) -> Result<MigrationStep, String> {
    if !is_named {
        return Err(format!(
            "it uses the nodes' own addresses, which no ServiceGroup can contain, so it would get another one. To \
             accept that, stop the other load balancer (K3s: --disable=servicelb), and run kubectl purelb move {key}"
        ));
    }

    Ok(MigrationStep::new(MigrationStrategy::Release, key, annotations))
}

/// Plans the step for a Service whose addresses come from a pool.
fn step_for_pool_addresses(
    view: &ClusterView<'_>,
    key: &ServiceKey,
    service: &Service,
    mut annotations: AnnotationMap,
) -> Result<MigrationStep, String> {
    let current_ips = ingress(service);
    let has_agents = view.cluster.has_agents();
    let is_local = |ip: &IpAddr| has_agents && !view.ranked_candidates(*ip).is_empty();
    for ip in &current_ips {
        let Some((group, _)) = view.ledger.pool_of(*ip) else {
            return Err(format!(
                "no ServiceGroup contains {ip}. Create one with kubectl purelb import, or add a range"
            ));
        };
        let announce = view.ledger.group(group).map(|group| group.announce);
        if announce == Some(Announce::Local) && has_agents && !is_local(ip) {
            return Err(format!("no node can announce {ip}. kubectl purelb check says why"));
        }
    }

    // The conversion omits this annotation if an interrupted `move` has already written it.
    annotations
        .entry(annotations::ALLOCATED_BY)
        .or_insert_with(|| BRAND.to_owned());

    let strategy = if view.classes.serves(crds::class::of(service)) {
        MigrationStrategy::Overlap
    } else {
        MigrationStrategy::Release
    };
    let port = tcp_ports(service).next();

    let is_routed = has_agents && !current_ips.iter().all(is_local);
    let daemons = view.reporting_agents().filter_map(|(_, agent)| agent.routing_daemon());
    let mut sessions = daemons.flat_map(|daemon| &daemon.sessions);

    Ok(MigrationStep {
        ports: current_ips.iter().filter_map(|ip| Some((*ip, port?))).collect(),
        local_addresses: current_ips.iter().copied().filter(is_local).collect(),
        addresses: current_ips.into_iter().collect(),
        lacks_bgp_session: is_routed && !sessions.any(BgpSession::is_established),
        ..MigrationStep::new(strategy, key, annotations)
    })
}

/// Merges the steps that share an address.
fn merge_shared_steps(steps: Vec<MigrationStep>) -> Vec<MigrationStep> {
    let mut merged: Vec<MigrationStep> = Vec::new();
    for mut step in steps {
        let overlapping = merged.extract_if(.., |earlier| !earlier.addresses.is_disjoint(&step.addresses));
        for earlier in overlapping.collect::<Vec<_>>() {
            step.strategy = step.strategy.max(earlier.strategy);
            step.services.extend(earlier.services);
            step.addresses.extend(earlier.addresses);
            step.local_addresses.extend(earlier.local_addresses);
            step.ports.extend(earlier.ports);
            step.lacks_bgp_session |= earlier.lacks_bgp_session;
        }
        merged.push(step);
    }

    merged.sort_by(|a, b| a.services.keys().next().cmp(&b.services.keys().next()));
    merged
}

impl MigrationPlan {
    /// Whether the other load balancer can be removed once all steps are done.
    pub const fn is_safe(&self) -> bool {
        self.skipped.is_empty() && self.stranded.is_empty()
    }

    /// Records missing endpoints, and VIPs that would lose their routes. The routes of Services that have already moved
    /// are checked too, because the other load balancer may still be advertising them until its BGP sessions end.
    fn check_endpoints_and_routes(
        &mut self,
        view: &ClusterView<'_>,
        routes: &RouteCheck<'_>,
        selected: &BTreeSet<ServiceKey>,
    ) {
        for step in &mut self.steps {
            let lacks_endpoints = |key| view.lacks_endpoints(key) || !view.cluster.was_read("endpointslices");
            step.may_lack_endpoints = step.services.keys().any(lacks_endpoints);
        }

        let moving: BTreeSet<&ServiceKey> = self.steps.iter().flat_map(|step| step.services.keys()).collect();
        for service in &view.cluster.services {
            let key = ServiceKey::of(service);
            let has_moved =
                ServiceRecord::read(service).granted().is_some() && (selected.is_empty() || selected.contains(&key));
            if (has_moved || moving.contains(&key))
                && let Some(vip) = routes.find_stranded(service)
            {
                self.stranded
                    .push(ImportRemark::new(format!("Service {key}"), vip.to_string()));
            }
        }
    }

    fn check_source_ranges(&mut self, view: &ClusterView<'_>) {
        let moving = self.steps.iter().flat_map(|step| step.services.keys());
        let remarks = moving.filter_map(|key| {
            let service = view.cluster.find_service(key)?;
            let message = predict_enforced_annotation(view, service).or_else(|| predict_closed_vip(view, service))?;
            Some(ImportRemark::new(format!("Service {key}"), message))
        });
        self.restricted = remarks.collect();
    }

    /// Adds the steps that would work, and reports the others as skipped. A step is also skipped if it has one of the
    /// `blocked_ips`. Those are the addresses of Services that stay with the other load balancer, and of any Services
    /// that share an address with them.
    fn add_feasible_steps(
        &mut self,
        view: &ClusterView<'_>,
        steps: Vec<MigrationStep>,
        blocked_ips: &BTreeSet<IpAddr>,
    ) {
        // The steps compete for free addresses, so they are tried in order on a separate ledger.
        let mut ledger = ClusterView::new(view.cluster).ledger;
        for mut step in steps {
            step.add_temporary_pins(view);
            let result = match step.addresses.intersection(blocked_ips).next() {
                Some(ip) => Err(format!(
                    "it shares {ip} with a Service that cannot move, and that Service would become unreachable"
                )),
                None => simulation::simulate_step(view, &mut ledger, &step),
            };

            match result {
                Ok(()) => self.steps.push(step),
                Err(message) => {
                    let remark = |key| ImportRemark::new(format!("Service {key}"), message.clone());
                    self.skipped.extend(step.services.keys().map(remark));
                }
            }
        }
    }

    /// Describes the plan, so that the user can confirm it.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for key in self.steps.iter().flat_map(|step| step.services.keys()) {
            if let Some(ip) = self.partners.get(key) {
                add_line!(
                    text,
                    "{key} moves too, because it shares {ip}, and would otherwise become unreachable"
                );
            }
        }

        for step in &self.steps {
            let services = join_all(step.services.keys(), ", ");
            let addresses = join_all(&step.addresses, ", ");
            let class = annotations::LOAD_BALANCER_CLASSES[0];
            let line = match (step.strategy, step.addresses.is_empty()) {
                (MigrationStrategy::Resume, _) => format!("{services} was interrupted, and its move will be completed"),
                (MigrationStrategy::Overlap, _) if self.other_balancers.is_empty() => format!(
                    "{services} keeps {addresses}. Both load balancers announce it, if the other one is still running"
                ),
                (MigrationStrategy::Overlap, _) => format!(
                    "{services} keeps {addresses}. Both load balancers announce it until you remove the other one"
                ),
                (MigrationStrategy::Release, false) if step.lacks_bgp_session => format!(
                    "{services} keeps {addresses} and gets the class {class}. The other load balancer withdraws its \
                     route, so it is UNREACHABLE until a routing daemon advertises it. To avoid that, first add its \
                     class to the chart's loadBalancerClasses"
                ),
                (MigrationStrategy::Release, false) => format!(
                    "{services} keeps {addresses} and gets the class {class}. It is unreachable for a moment, while \
                     the other load balancer releases it"
                ),
                (MigrationStrategy::Release, true) => format!("{services} gets ANOTHER ADDRESS and the class {class}"),
            };
            add_line!(text, "{line}");
        }

        for remark in &self.restricted {
            add_line!(text, "check its clients: {remark}");
        }
        for remark in &self.skipped {
            add_line!(text, "not moved: {remark}");
        }
        for remark in &self.stranded {
            add_line!(text, "would lose its route: {remark}");
        }
        text
    }
}

/// How long an address was unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase", tag = "measured", content = "milliseconds")]
pub enum MeasuredOutage {
    /// The longest outage that TCP connections from this machine showed, in milliseconds. An outage lasts from the last
    /// successful connection before a failure to the first successful one after it.
    ByConnections(u64),
    /// The milliseconds from changing the Service until a node reported the address. It is used if this machine can't
    /// reach the address.
    ByStatus(u64),
    /// Nothing was measured, because this machine can't reach the address, and `move` didn't make the other load
    /// balancer release it.
    Overlapping,
}

/// How the move changed whether this machine can reach an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ReachabilityChange {
    Restored,
    Lost,
}

/// Services that have moved.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MigratedServices {
    pub services: Vec<String>,
    /// The Services' addresses after the move.
    pub addresses: Vec<IpAddr>,
    /// The announcing nodes, as the Services' status reports them.
    pub announced: String,
    #[serde(rename = "gap")]
    pub outage: MeasuredOutage,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reachability: Option<ReachabilityChange>,
}

impl MigratedServices {
    pub fn describe(&self) -> String {
        // The text says only that no connection failed, and not that there was no outage. If the plugin runs on a node,
        // kube-proxy answers its connections even while no node announces the address.
        let gap = match (self.reachability, self.outage) {
            (Some(ReachabilityChange::Restored), _) => "it did not answer before the move, and answers now".to_owned(),
            (Some(ReachabilityChange::Lost), _) => "it answered before the move, but DOES NOT ANSWER now".to_owned(),
            (None, MeasuredOutage::ByConnections(0)) => "no connection from here failed".to_owned(),
            (None, MeasuredOutage::ByConnections(milliseconds)) => format!("unreachable for {milliseconds} ms"),
            (None, MeasuredOutage::ByStatus(milliseconds)) => {
                format!("unreachable for at most {milliseconds} ms (it does not answer here)")
            }
            (None, MeasuredOutage::Overlapping) => "downtime not measured (it does not answer here)".to_owned(),
        };
        format!("{}: {}, {gap}", self.services.join(", "), self.announced)
    }
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MigrationReport {
    pub moved: Vec<MigratedServices>,
    /// How many steps are left.
    #[serde(rename = "left")]
    pub steps_left: usize,
    /// Why the command stopped before all steps were done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Whether the other load balancer may still announce some of the moved addresses.
    pub overlapping: bool,
    /// The other load balancers that were found in the cluster.
    #[serde(skip)]
    pub other_balancers: BTreeSet<&'static str>,
}

impl Report for MigrationReport {
    const KIND: &'static str = "Moves";

    /// Renders only the summary, because each move was printed when it finished.
    fn to_text(&self, style: TextStyle) -> String {
        let services = self.moved.iter().map(|moved| moved.services.len()).sum();
        let mut text = format!("{} moved\n", pluralize(services, "Service"));
        if let Some(problem) = &self.problem {
            add_line!(text, "{}", style.paint(TextColor::Red, problem));
        }
        if self.steps_left > 0 {
            let steps = pluralize(self.steps_left, "step");
            add_line!(text, "{steps} to do. Run the same command to continue");
        } else if self.overlapping {
            let start = if self.other_balancers.is_empty() {
                "no other load balancer was found. If one is still running, remove it".to_owned()
            } else {
                format!(
                    "{} is still installed. Remove it",
                    join_all(&self.other_balancers, " or ")
                )
            };
            add_line!(
                text,
                "{start} only after all its Services and BGP sessions have moved: docs/migrate.md"
            );
        }
        text
    }

    fn object_names(&self) -> Vec<String> {
        let services = self.moved.iter().flat_map(|moved| &moved.services);
        services.map(|service| format!("service/{service}")).collect()
    }
}
