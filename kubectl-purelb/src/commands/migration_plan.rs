//! `move`: plans the order and the way in which Services move from another load balancer, and reports the result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::annotations::{self, BRAND};
use crds::record::Granted;
use crds::service::{ingress, is_load_balancer};
use crds::{Announce, ServiceKey};
use decisions::allocation::decide::decide_addresses;
use decisions::allocation::foreign_request::{read_claim, read_service};
use decisions::allocation::ledger::{AddressClaim, Ledger};
use decisions::allocation::refusal::Refusal;
use decisions::allocation::request::ParsedService;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use serde::Serialize;
use serde_json::Value;

use crate::cluster_snapshot::tcp_ports;
use crate::cluster_view::ClusterView;
use crate::import::{self, ImportOptions, ImportRemark};
use crate::render::{AnnotationMap, Report, TextColor, TextStyle, add_line, join_all, pluralize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MigrationStrategy {
    /// The other load balancer keeps announcing the address while Bellwether starts to.
    Overlap,
    /// The other load balancer releases the address first. The Service briefly has another type, which is the only way
    /// to change its class.
    Release,
}

/// Services that move together, since they share an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MigrationStep {
    pub strategy: MigrationStrategy,
    /// The Services, each with the annotations that it gets.
    pub services: BTreeMap<ServiceKey, AnnotationMap>,
    /// Their addresses; none where they get new ones.
    pub addresses: BTreeSet<IpAddr>,
    /// The addresses that a single node will announce. The others are routed, or no agents are installed.
    pub local_addresses: BTreeSet<IpAddr>,
    /// A TCP port of each address, to measure the outage.
    pub ports: BTreeSet<(IpAddr, u16)>,
    /// An address is routed, and no agent reports an established BGP session.
    pub lacks_bgp_session: bool,
}

#[derive(Debug, Default)]
pub struct MigrationPlan {
    pub steps: Vec<MigrationStep>,
    /// Services that do not move, with the reasons.
    pub skipped: Vec<ImportRemark>,
    /// Without agents, another program announces the addresses, and no Service says so.
    pub has_agents: bool,
}

/// Plans to move all Services with another load balancer's address, or those in `selected`. `objects` are those that
/// `import` reads.
pub fn plan_migration(view: &ClusterView<'_>, objects: &[Value], selected: &BTreeSet<ServiceKey>) -> MigrationPlan {
    let converted = converted_annotations(view, objects);
    let node_statuses = view.cluster.nodes.iter().filter_map(|node| node.status.as_ref());
    let node_ips: BTreeSet<IpAddr> = node_statuses
        .flat_map(|status| status.addresses.iter().flatten())
        .filter_map(|address| address.address.parse().ok())
        .collect();

    let mut plan = MigrationPlan {
        has_agents: view.cluster.has_agents(),
        ..MigrationPlan::default()
    };
    for service in &view.cluster.services {
        let key = ServiceKey::of(service);
        let current_ips = ingress(service);
        let is_selected = selected.is_empty() || selected.contains(&key);
        if !is_load_balancer(service) || current_ips.is_empty() || Granted::read(service).is_some() || !is_selected {
            continue;
        }

        let annotations = converted.get(&key).cloned().unwrap_or_default();
        let step = if current_ips.iter().all(|ip| node_ips.contains(ip)) {
            step_for_node_addresses(&key, annotations, selected.contains(&key))
        } else {
            step_for_pool_addresses(view, &key, service, annotations)
        };
        match step {
            Ok(step) => plan.steps.push(step),
            Err(message) => plan.skipped.push(ImportRemark::new(format!("Service {key}"), message)),
        }
    }

    // The steps compete for free addresses, so they are tried in order on a separate ledger.
    let mut ledger = ClusterView::new(view.cluster).ledger;
    for step in merge_shared_steps(std::mem::take(&mut plan.steps)) {
        match simulate_step(view, &mut ledger, &step) {
            Ok(()) => plan.steps.push(step),
            Err(message) => {
                let remark = |key| ImportRemark::new(format!("Service {key}"), message.clone());
                plan.skipped.extend(step.services.keys().map(remark));
            }
        }
    }
    plan
}

/// Applies a step to the ledger, unless it would leave a Service without a working address. The other load balancer
/// doesn't take a released Service back, because its class has changed.
fn simulate_step(view: &ClusterView<'_>, ledger: &mut Ledger, step: &MigrationStep) -> Result<(), String> {
    if step.strategy == MigrationStrategy::Overlap {
        return Ok(());
    }
    let class = annotations::LOAD_BALANCER_CLASSES[0];
    if !view.classes.serves(Some(class)) {
        return Err(format!(
            "it would get the class {class}. Add that to the chart's loadBalancerClasses first"
        ));
    }

    let mut released = Vec::new();
    for (key, annotations) in &step.services {
        let Some(mut service) = view.cluster.find_service(key).cloned() else {
            continue;
        };
        let added = annotations
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.clone()));
        service.annotations_mut().extend(added);
        service.spec.get_or_insert_default().load_balancer_class = Some(class.to_owned());
        ledger.release(key);
        released.push((key, service));
    }

    let result = released.iter().try_for_each(|(key, service)| {
        simulate_allocation(view, ledger, service)
            .map_err(|reason| format!("{key} would have no working address: {reason}"))
    });
    if result.is_err() {
        for (key, service) in &released {
            let claim = AddressClaim {
                is_foreign: true,
                ..read_claim(service, ledger)
            };
            ledger.hold_addresses(key, &ingress(service), &claim);
        }
    }
    result
}

/// Assigns addresses to a released Service, as the allocator would.
fn simulate_allocation(view: &ClusterView<'_>, ledger: &mut Ledger, service: &Service) -> Result<(), String> {
    let request = match read_service(service, &view.classes, ledger) {
        ParsedService::Request(request) => request,
        ParsedService::Invalid(_, refusal) => return Err(refusal.to_string()),
        ParsedService::Unmanaged | ParsedService::OtherType(_) => return Ok(()),
    };
    let grant = match decide_addresses(ledger, &request, &[]) {
        Ok(grant) => grant,
        // Only the allocator can ask an IPAM provider.
        Err(Refusal::Awaited { .. }) => return Ok(()),
        Err(refusal) => return Err(refusal.to_string()),
    };

    let needs_owner = grant.announce == Some(Announce::Local) && view.cluster.has_agents();
    if needs_owner && grant.addresses.iter().all(|ip| view.ranked_candidates(*ip).is_empty()) {
        let addresses = join_all(&grant.addresses, " or ");
        return Err(format!(
            "no node can announce {addresses}. kubectl purelb check says why"
        ));
    }
    ledger.hold_addresses(&request.service, &grant.addresses, &request.claim);
    Ok(())
}

/// Annotations that `import` would write on each Service, whatever its class.
fn converted_annotations(view: &ClusterView<'_>, objects: &[Value]) -> BTreeMap<ServiceKey, AnnotationMap> {
    let mut objects = objects.to_vec();
    for object in &mut objects {
        if let Some(Value::Object(spec)) = object.get_mut("spec") {
            spec.remove("loadBalancerClass");
        }
    }

    let options = ImportOptions {
        namespace: view.cluster.namespace.clone(),
        ..ImportOptions::default()
    };

    let by_key = import::import_objects(&objects, &options)
        .services
        .into_iter()
        .filter_map(|entry| Some((ServiceKey::new(entry.namespace?, entry.name), entry.annotations)));
    by_key.collect()
}

/// A Service on the nodes' own addresses, as with K3s' servicelb. No group may contain these.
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

    Ok(MigrationStep {
        strategy: MigrationStrategy::Release,
        services: BTreeMap::from([(key.clone(), annotations)]),
        addresses: BTreeSet::new(),
        local_addresses: BTreeSet::new(),
        ports: BTreeSet::new(),
        lacks_bgp_session: false,
    })
}

/// A Service with addresses of a pool.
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

    // If the other load balancer's pools are gone already, `import` has added nothing.
    annotations
        .entry(annotations::ALLOCATED_BY)
        .or_insert_with(|| BRAND.to_owned());

    let strategy = if view.classes.serves(crds::class::of(service)) {
        MigrationStrategy::Overlap
    } else {
        annotations.insert(annotations::ADDRESSES, join_all(&current_ips, ","));
        MigrationStrategy::Release
    };
    let port = tcp_ports(service).next();

    let is_routed = has_agents && !current_ips.iter().all(is_local);
    let daemons = view.reporting_agents().filter_map(|(_, agent)| agent.routing_daemon());
    let mut sessions = daemons.flat_map(|daemon| &daemon.sessions);

    Ok(MigrationStep {
        strategy,
        services: BTreeMap::from([(key.clone(), annotations)]),
        ports: current_ips.iter().filter_map(|ip| Some((*ip, port?))).collect(),
        local_addresses: current_ips.iter().copied().filter(is_local).collect(),
        addresses: current_ips.into_iter().collect(),
        lacks_bgp_session: is_routed && !sessions.any(|session| session.state == "Established"),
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
    /// Describes the plan, for confirmation.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for step in &self.steps {
            let services = join_all(step.services.keys(), ", ");
            let addresses = join_all(&step.addresses, ", ");
            let class = annotations::LOAD_BALANCER_CLASSES[0];
            let line = match (step.strategy, step.addresses.is_empty()) {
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

        for remark in &self.skipped {
            add_line!(text, "not moved: {remark}");
        }
        text
    }
}

/// How long an address was unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase", tag = "measured", content = "milliseconds")]
pub enum MeasuredOutage {
    /// The longest time between two successful TCP connections from here with a failed one between them, in
    /// milliseconds.
    ByConnections(u64),
    /// The address is unreachable from here. This is the time from the change of the Service until a node reported the
    /// address.
    ByStatus(u64),
    /// The address is unreachable from here, and both load balancers announced it.
    Overlapping,
}

/// Services that have moved.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MigratedServices {
    pub services: Vec<String>,
    /// The addresses that they have now.
    pub addresses: Vec<IpAddr>,
    /// Announcing nodes, according to the Services.
    pub announced: String,
    #[serde(rename = "gap")]
    pub outage: MeasuredOutage,
}

impl MigratedServices {
    pub fn describe(&self) -> String {
        let gap = match self.outage {
            MeasuredOutage::ByConnections(0) => "it was always reachable".to_owned(),
            MeasuredOutage::ByConnections(milliseconds) => format!("unreachable for {milliseconds} ms"),
            MeasuredOutage::ByStatus(milliseconds) => {
                format!("unreachable for at most {milliseconds} ms (it does not answer here)")
            }
            MeasuredOutage::Overlapping => "always announced (it does not answer here)".to_owned(),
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
    /// Why it ended before all was done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The other load balancer may still announce some of them.
    pub overlapping: bool,
}

impl Report for MigrationReport {
    const KIND: &'static str = "Moves";

    /// Only the summary: each move was printed when it finished.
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
            text.push_str(
                "the other load balancer still announces them. Remove it only after all its Services and BGP sessions \
                 have moved: docs/migrate.md\n",
            );
        }
        text
    }

    fn object_names(&self) -> Vec<String> {
        let services = self.moved.iter().flat_map(|moved| &moved.services);
        services.map(|service| format!("service/{service}")).collect()
    }
}
