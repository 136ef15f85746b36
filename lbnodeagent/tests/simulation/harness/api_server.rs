//! The model of the API server and the allocator.

use crds::record::{Announced, Announcer, Granted};
use crds::{Announce, Family};
use decisions::allocation::nodes::reports::AnnouncementReports;
use decisions::placement::api_cache::WatchEvent;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::watcher;
use serde_json::json;

use super::event::SimEvent;
use super::node::SimNode;
use super::scenario::TIERS;
use super::topology::{NodeSetup, ROUTED_VIP, Topology, address, link_of};
use super::{MS, SECOND, Simulation};

impl Simulation {
    /// Changes a Node, the ServiceGroup, the Service or its Pods, and delivers the watch events.
    pub(crate) fn change_objects(&mut self, event: SimEvent) {
        self.rules.disturbed_at = self.now;
        match event {
            SimEvent::RecreateService => {
                self.service_generation += 1;
                for node in 0..self.nodes.len() {
                    let wait = self.rng.between(MS, SECOND);
                    self.schedule(wait, SimEvent::SyncService(node));
                }
            }
            SimEvent::AddVips => {
                self.options.vips += 1;
                self.vips = self.allocate_vips();
                for node in 0..self.nodes.len() {
                    self.sync_service(node);
                }
            }
            SimEvent::SetRoutedService(exists) => {
                self.routed_announcers.clear();
                let event = if exists {
                    watcher::Event::Apply
                } else {
                    watcher::Event::Delete
                };
                for node in 0..self.nodes.len() {
                    self.deliver_watch_event(node, WatchEvent::Service(event(from_json(&routed_service()))));
                }
            }
            SimEvent::SetDrained(about, is_drained) => {
                self.nodes[about].is_drained = is_drained;
                self.notify_agents(|at| SimEvent::SyncNode { at, about });
            }
            SimEvent::SetPreempt(preempt) => {
                self.preempt = preempt;
                self.notify_agents(SimEvent::SyncGroup);
            }
            SimEvent::SyncGroup(node) => {
                let group = WatchEvent::Group(watcher::Event::Apply(from_json(&self.group())));
                self.deliver_watch_event(node, group);
            }
            SimEvent::Relabel(node) => self.relabel(node),
            SimEvent::SyncNode { at, about } => self.sync_node(at, about),
            SimEvent::MovePods => {
                let count = self.nodes.len();
                let nodes = (0..2).map(|_| self.rng.index_below(count));
                self.pods = nodes.collect();
                while self.topology().needs_two_pods() && self.pods.len() < 2 {
                    self.pods.insert(self.rng.index_below(count));
                }
                self.notify_agents(SimEvent::SyncPods);
            }
            SimEvent::SyncPods(node) => {
                let slice = WatchEvent::Slice(watcher::Event::Apply(from_json(&self.endpoint_slice("web"))));
                self.deliver_watch_event(node, slice);
            }
            SimEvent::ChangeAffinity => {
                self.affinity = Some(self.random_tier());
                self.notify_agents(SimEvent::SyncService);
            }
            _ => {}
        }
    }

    fn random_tier(&mut self) -> &'static str {
        TIERS[self.rng.index_below(TIERS.len())]
    }

    /// The first node is always selected.
    fn relabel(&mut self, node: usize) {
        let tier = self.random_tier();
        if node == 0 && tier == "excluded" {
            return;
        }
        self.nodes[node].tier = tier;
        self.notify_agents(|at| SimEvent::SyncNode { at, about: node });
    }

    fn sync_node(&mut self, at: usize, about: usize) {
        let node = WatchEvent::Node(watcher::Event::Apply(from_json(&self.nodes[about].to_json())));
        self.deliver_watch_event(at, node);
    }

    /// Each agent receives a change within half a second.
    fn notify_agents(&mut self, event: impl Fn(usize) -> SimEvent) {
        for node in 0..self.nodes.len() {
            let wait = self.rng.between(MS, 500 * MS);
            self.schedule(wait, event(node));
        }
    }

    /// The allocator reads an agent's report, and records the owners in the Service. Of several, the latest one wins.
    pub(crate) fn apply_report(&mut self, node: usize) {
        let now = self.now;
        let Some(process) = &self.nodes[node].process else {
            return;
        };
        if !self.reaches_api(node) {
            return self.schedule(SECOND, SimEvent::ReportArrives(node));
        }

        let report = self.reports.entry(node).or_default();
        report.retain(|vip, _| process.reported.contains(vip));
        for vip in &process.reported {
            report.entry(*vip).or_insert(now);
        }

        let before = self.announcers.clone();
        for vip in self.vips() {
            let reporters = self
                .reports
                .iter()
                .filter_map(|(node, report)| Some((report.get(&vip)?, *node)));
            if let Some((_, last)) = reporters.max() {
                self.announcers.insert(vip, self.nodes[last].name.clone());
            }
        }

        if self.announcers != before {
            for other in 0..self.nodes.len() {
                self.schedule(30 * MS, SimEvent::SyncService(other));
            }
        }
    }

    /// Delivers the current Service to an agent.
    pub(crate) fn sync_service(&mut self, node: usize) {
        let service = self.service_for(node);
        self.deliver_watch_event(node, WatchEvent::Service(watcher::Event::Apply(from_json(&service))));
    }

    /// The first listing of each kind, as a starting agent receives it.
    pub(crate) fn initial_watch_events(&self, node: usize) -> Vec<WatchEvent> {
        let nodes: Vec<_> = self
            .nodes
            .iter()
            .map(SimNode::to_json)
            .chain(self.nodes_without_agents())
            .collect();
        let (mut groups, mut services) = (vec![self.group()], vec![self.service_for(node)]);
        let mut slices = vec![self.endpoint_slice("web")];
        if self.topology().has_routed_pool {
            groups.push(routed_group());
            services.push(routed_service());
            slices.push(self.endpoint_slice("routed"));
        }

        let mut events: Vec<_> = listing(&nodes).map(WatchEvent::Node).collect();
        events.extend(listing(&slices).map(WatchEvent::Slice));
        events.extend(listing(&groups).map(WatchEvent::Group));
        events.extend(listing(&[node_agent_config(self.topology())]).map(WatchEvent::Agent));
        events.extend(listing(&services).map(WatchEvent::Service));
        events
    }

    pub(crate) fn service_uid(&self) -> String {
        format!("web{}", self.service_generation)
    }

    /// An agent that waits for adoption gets the Service as an earlier release has written it.
    fn service_for(&self, node: usize) -> serde_json::Value {
        let mut service = self.service();
        if self.awaiting_adoption == Some(node) {
            service["metadata"]["annotations"] = json!({"purelb.io/allocated-by": "PureLB"});
            service["status"]["conditions"] = json!([]);
        }
        service
    }

    fn group(&self) -> serde_json::Value {
        let mut group = service_group(self.topology());
        group["metadata"]["resourceVersion"] = json!((self.event_count + 1).to_string());
        if !self.preempt {
            group["spec"]["preempt"] = json!(false);
        }
        if self.options.scenario.has_selectors() {
            let excluded = json!({"key": "place", "operator": "NotIn", "values": ["excluded"]});
            let first = json!({"matchLabels": {"place": "first"}});
            group["spec"]["nodeSelector"] = json!({"matchExpressions": [excluded]});
            group["spec"]["preferredNodes"] = json!([{"weight": 10, "preference": first}]);
        }
        group
    }

    fn endpoint_slice(&self, service: &str) -> serde_json::Value {
        let endpoints = self.pods.iter().map(|node| {
            let address = format!("10.244.{node}.1");
            json!({"addresses": [address], "nodeName": self.nodes[*node].name, "conditions": {"ready": true}})
        });
        json!({
            "metadata": {
                "namespace": "default", "name": service, "resourceVersion": (self.event_count + 1).to_string(),
                "labels": {"kubernetes.io/service-name": service},
            },
            "addressType": "IPv4",
            "ports": [{"port": 80, "protocol": "TCP"}],
            "endpoints": endpoints.collect::<Vec<_>>(),
        })
    }

    fn service(&self) -> serde_json::Value {
        let ips = self.vips();
        let is_local = self.options.scenario.is_traffic_local();
        let policy = if is_local { "Local" } else { "Cluster" };
        let mut service: Service = from_json(&json!({
            "metadata": {
                "namespace": "default", "name": "web", "uid": self.service_uid(),
                "resourceVersion": (self.event_count + 1).to_string(),
            },
            "spec": {
                "type": "LoadBalancer", "ports": [{"port": 80, "protocol": "TCP"}], "externalTrafficPolicy": policy,
            },
            "status": {"loadBalancer": {"ingress": ips.iter().map(|ip| json!({"ip": ip})).collect::<Vec<_>>()}},
        }));

        let granted = Granted {
            announce: Announce::Local,
            addresses: ips.iter().map(|ip| (*ip, Some("default".into()))).collect(),
        };
        let owners = self.announcers.iter().map(|(ip, node)| {
            let (node, interface) = (node.clone(), format!("eth{}", link_of(*ip)));
            (*ip, Announcer::Local { node, interface })
        });
        let reports = AnnouncementReports {
            announced: Announced(owners.collect()),
            ..AnnouncementReports::default()
        };
        let now = Timestamp::UNIX_EPOCH;
        let mut conditions = vec![granted.condition(&service, now)];
        conditions.extend(reports.conditions(&service, now).into_iter().filter_map(|(_, it)| it));
        service.status.as_mut().unwrap().conditions = Some(conditions);

        let affinity = self.affinity.map(|tier| format!("place={tier}"));
        let affinity = affinity.map(|affinity| ("purelb.io/node-affinity".to_owned(), affinity));
        service.metadata.annotations = Some(affinity.into_iter().collect());
        serde_json::to_value(service).unwrap()
    }
}

fn from_json<K: serde::de::DeserializeOwned>(value: &serde_json::Value) -> K {
    serde_json::from_value(value.clone()).unwrap()
}

fn listing<K: serde::de::DeserializeOwned>(objects: &[serde_json::Value]) -> impl Iterator<Item = watcher::Event<K>> {
    let objects = objects
        .iter()
        .map(|object| watcher::Event::InitApply(from_json(object)));
    [watcher::Event::Init]
        .into_iter()
        .chain(objects)
        .chain([watcher::Event::InitDone])
}

fn service_group(topology: Topology) -> serde_json::Value {
    let pools = |family: Family| {
        let pools = (usize::from(topology.is_unnumbered)..topology.links).map(|link| {
            let [first, last] = [0xff00, 0xfff0].map(|host| address(link, family, host));
            let mut pool = json!({"pool": format!("{}-{}", first.addr(), last.addr()), "subnet": first.trunc()});
            if topology.is_unnumbered && topology.has_all_routers {
                pool["gateway"] = json!(address(link, family, 0xfffe).addr());
            }
            pool
        });
        pools.collect::<Vec<_>>()
    };

    let mut local = json!({"v4pools": pools(Family::V4), "v6pools": pools(Family::V6)});
    if topology.is_unnumbered {
        local["interface"] = json!("eth1");
    }
    json!({"metadata": {"namespace": "purelb", "name": "default"}, "spec": {"local": local}})
}

fn routed_group() -> serde_json::Value {
    let subnet = format!("{ROUTED_VIP}/32");
    json!({
        "metadata": {"namespace": "purelb", "name": "routed", "resourceVersion": "1"},
        "spec": {"remote": {"v4pools": [{"pool": subnet, "subnet": subnet}]}},
    })
}

fn routed_service() -> serde_json::Value {
    let mut service = json!({
        "metadata": {"namespace": "default", "name": "routed", "uid": "routed", "resourceVersion": "1"},
        "spec": {"type": "LoadBalancer", "ports": [{"port": 80, "protocol": "TCP"}]},
        "status": {"loadBalancer": {"ingress": [{"ip": ROUTED_VIP}]}},
    });
    let granted = Granted {
        announce: Announce::Remote,
        addresses: vec![(ROUTED_VIP, Some("routed".into()))],
    };
    service["status"]["conditions"] = json!([granted.condition(&from_json(&service), Timestamp::UNIX_EPOCH)]);
    service
}

fn node_agent_config(topology: Topology) -> serde_json::Value {
    let interfaces: Vec<String> = (1..topology.numbered_links())
        .map(|link| format!("eth{link}"))
        .collect();
    let mut spec = json!({"local": {"interfaces": interfaces}});
    if topology.setup == NodeSetup::Unselected {
        spec["nodeSelector"] = json!({"matchExpressions": [{"key": "name", "operator": "NotIn", "values": ["node0"]}]});
    }
    json!({"metadata": {"namespace": "purelb", "name": "default", "resourceVersion": "1"}, "spec": spec})
}
