//! `move`: which Services of another load balancer come to us, in which order and by which way, and what became of it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crds::annotations::{self, BRAND};
use crds::record::Granted;
use crds::service::{ingress, is_load_balancer};
use crds::{Announce, ServiceKey};
use k8s_openapi::api::core::v1::Service;
use serde::Serialize;
use serde_json::Value;

use crate::import::{self, Options, Remark};
use crate::render::{Colour, Ink, Report, add_line, count};
use crate::view::View;

/// How a Service comes to us.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Way {
    /// The other load balancer goes on to announce the address while we do.
    Overlap,
    /// The other lets go of it first: the Service is of no type of its for a moment, and then of our class, which cannot be changed
    /// otherwise.
    Release,
}

/// Services that move together, since they share an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// How.
    pub way: Way,
    /// The Services, each with the annotations that it gets.
    pub services: BTreeMap<ServiceKey, BTreeMap<&'static str, String>>,
    /// Their addresses; none where they get new ones.
    pub addresses: BTreeSet<IpAddr>,
    /// Where TCP answers now.
    pub ports: BTreeSet<(IpAddr, u16)>,
}

/// Plan of a move.
#[derive(Debug, Default)]
pub struct Plan {
    /// One after the other.
    pub steps: Vec<Step>,
    /// Services that do not move, with the reasons.
    pub left: Vec<Remark>,
}

/// Plans to move all Services with another load balancer's address, or those in `wanted`. `objects` are those that `import` reads.
pub fn plan(view: &View<'_>, objects: &[Value], wanted: &BTreeSet<ServiceKey>) -> Plan {
    let translated = translated(view, objects);
    let own: BTreeSet<IpAddr> = view
        .agents
        .values()
        .filter_map(|agent| agent.node?.status.as_ref()?.addresses.as_ref())
        .flatten()
        .filter_map(|address| address.address.parse().ok())
        .collect();
    let mut plan = Plan::default();
    for service in &view.cluster.services {
        let (key, has) = (ServiceKey::of(service), ingress(service));
        let is_meant = wanted.is_empty() || wanted.contains(&key);
        if !is_load_balancer(service) || has.is_empty() || Granted::read(service).is_some() || !is_meant {
            continue;
        }
        let annotations = translated.get(&key).cloned().unwrap_or_default();
        let step = if has.iter().all(|ip| own.contains(ip)) {
            of_nodes(&key, service, annotations, wanted.contains(&key))
        } else {
            of_pool(view, &key, service, annotations)
        };
        match step {
            Ok(step) => plan.steps.push(step),
            Err(message) => plan.left.push(Remark::new(&format!("Service {key}"), &message)),
        }
    }
    plan.steps = together(plan.steps);
    plan
}

/// Annotations that `import` would write on each Service, whatever its class.
fn translated(view: &View<'_>, objects: &[Value]) -> BTreeMap<ServiceKey, BTreeMap<&'static str, String>> {
    let without_class = |object: &Value| {
        let mut object = object.clone();
        if let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) {
            spec.remove("loadBalancerClass");
        }
        object
    };
    let objects: Vec<Value> = objects.iter().map(without_class).collect();
    let options = Options {
        peers: Vec::new(),
        namespace: view.cluster.namespace.clone(),
        subnets: Vec::new(),
        is_loose: false,
    };
    let services = import::import(&objects, &options).services.into_iter();
    let entry = |of: import::Annotated| Some((ServiceKey::new(&of.namespace?, &of.name), of.annotations));
    services.filter_map(entry).collect()
}

fn class(service: &Service) -> Option<&str> {
    service.spec.as_ref()?.load_balancer_class.as_deref()
}

fn ports(service: &Service, has: &[IpAddr]) -> BTreeSet<(IpAddr, u16)> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    let mut tcp = ports.filter(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP"));
    let first = tcp.find_map(|port| u16::try_from(port.port).ok());
    first
        .into_iter()
        .flat_map(|port| has.iter().map(move |ip| (*ip, port)))
        .collect()
}

/// A Service at the addresses of nodes, as K3s' servicelb serves it: these no group may have.
fn of_nodes(
    key: &ServiceKey,
    service: &Service,
    annotations: BTreeMap<&'static str, String>,
    is_named: bool,
) -> Result<Step, String> {
    if !is_named {
        return Err(format!(
            "it uses the nodes' own addresses, which no ServiceGroup can contain, so it would get another one. To accept that: kubectl \
             purelb move {key}"
        ));
    }
    Ok(Step {
        way: Way::Release,
        services: BTreeMap::from([(key.clone(), annotations)]),
        addresses: BTreeSet::new(),
        ports: ports(service, &[]),
    })
}

/// A Service with addresses of a pool.
fn of_pool(
    view: &View<'_>,
    key: &ServiceKey,
    service: &Service,
    mut annotations: BTreeMap<&'static str, String>,
) -> Result<Step, String> {
    let has = ingress(service);
    for ip in &has {
        let Some((group, _)) = view.ledger.pool_of(*ip) else {
            return Err(format!(
                "no ServiceGroup contains {ip}. Create one with kubectl purelb import, or add a range"
            ));
        };
        let is_local = view
            .groups()
            .any(|(name, known)| name == group && known.announce == Announce::Local);
        if is_local && view.candidates(*ip).is_empty() {
            return Err(format!("no node can announce {ip}. kubectl purelb check says why"));
        }
    }
    // Where the other's pools are gone already, there was nothing to translate.
    annotations
        .entry(annotations::ALLOCATED_BY)
        .or_insert_with(|| BRAND.to_owned());
    let class = class(service);
    let way = if view.classes.serves(class) {
        Way::Overlap
    } else {
        Way::Release
    };
    if way == Way::Release {
        let ips: Vec<String> = has.iter().map(ToString::to_string).collect();
        annotations.insert(annotations::ADDRESSES, ips.join(","));
    }
    Ok(Step {
        way,
        services: BTreeMap::from([(key.clone(), annotations)]),
        ports: ports(service, &has),
        addresses: has.into_iter().collect(),
    })
}

/// Makes one step of those that share an address.
fn together(steps: Vec<Step>) -> Vec<Step> {
    let mut joined: Vec<Step> = Vec::new();
    for mut step in steps {
        let (with, others): (Vec<Step>, Vec<Step>) = joined
            .into_iter()
            .partition(|known| !known.addresses.is_disjoint(&step.addresses));
        for known in with {
            step.way = step.way.max(known.way);
            step.services.extend(known.services);
            step.addresses.extend(known.addresses);
            step.ports.extend(known.ports);
        }
        joined = others;
        joined.push(step);
    }
    joined.sort_by(|one, other| one.services.keys().next().cmp(&other.services.keys().next()));
    joined
}

/// A text of a list.
pub(crate) fn listed<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(", ")
}

impl Plan {
    /// Describes the plan, for confirmation.
    pub fn text(&self) -> String {
        let mut text = String::new();
        for step in &self.steps {
            let services = listed(step.services.keys());
            let line = match (step.way, step.addresses.is_empty()) {
                (Way::Overlap, _) => format!(
                    "{services} keeps {}. Both load balancers announce it until you remove the other one",
                    listed(&step.addresses)
                ),
                (Way::Release, false) => format!(
                    "{services} keeps {} and gets the class {}. It is unreachable for a moment, while the other load balancer releases it",
                    listed(&step.addresses),
                    annotations::LOAD_BALANCER_CLASSES[0]
                ),
                (Way::Release, true) => format!(
                    "{services} gets ANOTHER ADDRESS and the class {}",
                    annotations::LOAD_BALANCER_CLASSES[0]
                ),
            };
            add_line!(text, "{line}");
        }
        for remark in &self.left {
            add_line!(text, "not moved: {remark}");
        }
        text
    }
}

/// How long an address was away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase", tag = "measured", content = "milliseconds")]
pub enum Gap {
    /// So many milliseconds passed between two TCP connections from here that were made, with some between that were not.
    ByConnections(u64),
    /// The address is unreachable from here. This is the time from the change of the Service until a node reported the address.
    ByStatus(u64),
    /// The address is unreachable from here, and both load balancers announced it.
    Overlapping,
}

/// Services that have moved.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Moved {
    /// The Services.
    pub services: Vec<String>,
    /// The addresses that they have now.
    pub addresses: Vec<IpAddr>,
    /// Announcing nodes, according to the Services.
    pub announced: String,
    /// How long they were away.
    pub gap: Gap,
}

impl Moved {
    /// Renders the move on one line.
    pub fn line(&self) -> String {
        let gap = match self.gap {
            Gap::ByConnections(0) => "it was always reachable".to_owned(),
            Gap::ByConnections(milliseconds) => format!("unreachable for {milliseconds} ms"),
            Gap::ByStatus(milliseconds) => {
                format!("unreachable for at most {milliseconds} ms (it does not answer here)")
            }
            Gap::Overlapping => "always announced (it does not answer here)".to_owned(),
        };
        format!("{}: {}, {gap}", self.services.join(", "), self.announced)
    }
}

/// Result of `move`.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Moves {
    /// In this order.
    pub moved: Vec<Moved>,
    /// How many steps are left.
    pub left: usize,
    /// Why it ended before all was done.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The other load balancer may still announce some of them.
    pub overlapping: bool,
}

impl Report for Moves {
    const KIND: &'static str = "Moves";

    /// The end of it: each move was told when it was made.
    fn text(&self, ink: Ink) -> String {
        let services = self.moved.iter().map(|moved| moved.services.len()).sum();
        let mut text = format!("{} moved\n", count(services, "Service"));
        if let Some(problem) = &self.problem {
            add_line!(text, "{}", ink.paint(Colour::Red, problem));
        }
        if self.left > 0 {
            add_line!(
                text,
                "{} to do. Run the same command to continue",
                count(self.left, "step")
            );
        } else if self.overlapping {
            text.push_str("the other load balancer still announces them. Remove it now\n");
        }
        text
    }

    fn names(&self) -> Vec<String> {
        let services = self.moved.iter().flat_map(|moved| &moved.services);
        services.map(|service| format!("service/{service}")).collect()
    }
}
