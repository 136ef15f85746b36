//! The allocator takes over what each release has stored. `e2e/released/stored` has the data.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use allocator::controller::Input;
use crds::conflict::Conflict;
use crds::parsed::Parsed;
use crds::problem::ProblemReason;
use crds::record::{self, ServiceRecord};
use crds::service::ingress;
use crds::{LBNode, LBNodeAgent, ServiceGroup};
use decisions::allocation::history::{self, HistoryEntry, HistoryEvent, StoredSegment};
use decisions::allocation::nodes::reports::NodeReport;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::watcher::Event;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{service_key, service_manifest};

/// The groups of the scenario's Services. Only later releases have the Service `class`.
const GROUPS: [(&str, &str); 8] = [
    ("class", "default"),
    ("conflict", "default"),
    ("dual", "default"),
    ("edge", "edge"),
    ("orphan", "deleted"),
    ("routed", "routed"),
    ("shared-a", "default"),
    ("shared-b", "default"),
];

/// The state of the network when the objects were saved.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Network {
    holders: BTreeMap<IpAddr, String>,
    conflicting_host: String,
}

struct StoredRelease {
    network: Network,
    services: Vec<Service>,
    groups: Vec<ServiceGroup>,
    agents: Vec<LBNodeAgent>,
    /// Empty for the first release, which has no history either.
    lbnodes: Vec<LBNode>,
    history: Vec<ConfigMap>,
}

/// Parses the objects of one kind as a watch does, and checks that no field is unreadable.
fn parse_kind<K>(lines: &str, kind: &str) -> Vec<K>
where
    Parsed<K>: DeserializeOwned,
{
    let has_kind = |line: &&str| serde_json::from_str::<Value>(line).unwrap()["kind"] == kind;
    let objects = lines.lines().filter(has_kind).map(|line| {
        let parsed: Parsed<K> = serde_json::from_str(line).unwrap();
        assert_eq!(parsed.fault, None, "{line}");
        parsed.object
    });
    objects.collect()
}

impl StoredRelease {
    fn read(directory: &Path) -> Self {
        let read = |name| std::fs::read_to_string(directory.join(name)).unwrap();
        let lines = read("objects.jsonl");
        Self {
            network: serde_json::from_str(&read("network.json")).unwrap(),
            services: parse_kind(&lines, "Service"),
            groups: parse_kind(&lines, "ServiceGroup"),
            agents: parse_kind(&lines, "LBNodeAgent"),
            lbnodes: parse_kind(&lines, "LBNode"),
            history: parse_kind(&lines, "ConfigMap"),
        }
    }

    fn stored_history(&self) -> BTreeMap<String, StoredSegment> {
        let segments = self.history.iter().map(|object| {
            let data = object.data.as_ref().unwrap();
            let segment = StoredSegment {
                sequence: data[history::SEQUENCE_KEY].parse().unwrap(),
                entries: data[history::ENTRIES_KEY].clone(),
                version: object.resource_version(),
            };
            (object.name_any(), segment)
        });
        segments.collect()
    }

    /// Starts an allocator right after the release's last write.
    fn start_allocator(&self) -> FakeCluster {
        let mut cluster = FakeCluster::default();
        let renewals = self.lbnodes.iter().map(|node| &node.status.as_ref().unwrap().renewed);
        let creations = self.services.iter().map(|service| &service.metadata.creation_timestamp);
        let last_write: Timestamp = renewals.chain(creations).flatten().map(|time| time.0).max().unwrap();
        cluster.advance_time(last_write.duration_since(cluster.wall_clock()).unsigned_abs());

        for service in &self.services {
            let key = service_key(&service.name_any());
            // `put_service` keeps the UID and creation time of an existing Service.
            cluster.services.insert(key.clone(), service.clone());
            cluster.put_service(&key, json!(service));
        }
        for group in &self.groups {
            let mut group = group.clone();
            group.metadata.resource_version = Some("0".into());
            let key = ("purelb".into(), group.name_any().as_str().into());
            cluster.groups.insert(key, Arc::new(group));
        }
        cluster.history = self.stored_history();
        cluster.classes = "example.org/internal".parse().unwrap();
        cluster.has_agents = true;
        cluster.restart();

        cluster.push_input(Input::LBNode(Event::Init));
        for node in &self.lbnodes {
            let report = (node.name_any(), NodeReport::from_lbnode(node));
            cluster.push_input(Input::LBNode(Event::InitApply(report)));
        }
        cluster.push_input(Input::LBNode(Event::InitDone));
        cluster.push_input(Input::LBNodeAgent(Event::Init));
        for agent in &self.agents {
            cluster.push_input(Input::LBNodeAgent(Event::InitApply(agent.clone())));
        }
        cluster.push_input(Input::LBNodeAgent(Event::InitDone));
        cluster
    }

    fn check_configuration(&self) {
        assert_eq!((self.groups.len(), self.agents.len()), (3, 2));
        for group in &self.groups {
            group.spec.parse().unwrap();
        }
        let local = self.agents.iter().map(|agent| agent.spec.local.as_ref().unwrap());
        let interfaces: Vec<_> = local.map(|local| local.local_interface().to_owned()).collect();
        assert_eq!(interfaces, ["^bond0$", "^eth0$"]);

        let statuses = self.lbnodes.iter().map(|node| node.status.as_ref().unwrap());
        let problems: Vec<_> = statuses.flat_map(crds::lbnode::LBNodeStatus::read_problems).collect();
        let reasons: Vec<_> = problems.iter().map(crds::problem::NodeProblem::known_reason).collect();
        let expected = (!self.lbnodes.is_empty()).then_some(Some(ProblemReason::Configuration));
        assert_eq!(reasons, expected.as_slice(), "{problems:?}");
    }

    fn check_addresses(&self, cluster: &FakeCluster) {
        assert!(self.services.len() >= GROUPS.len() - 1);
        for stored in &self.services {
            let name = stored.name_any();
            let service = &cluster.services[&service_key(&name)];
            let granted = ServiceRecord::read(service).granted().unwrap();
            assert_eq!(ingress(service), ingress(stored), "{name}");
            assert!(ingress(stored).into_iter().all(|ip| granted.contains(ip)), "{name}");

            // Without a stored grant, only a forgeable annotation names the deleted group.
            let is_group_known = name != "orphan" || ServiceRecord::read(stored).granted().is_some();
            let group = is_group_known.then(|| BTreeMap::from(GROUPS)[name.as_str()]);
            assert_eq!(granted.groups(), group.as_slice(), "{name}");

            if let Some(stored_grant) = ServiceRecord::read(stored).granted() {
                assert_eq!(granted, stored_grant, "{name}");
                assert_eq!(
                    ServiceRecord::read(service).served_addresses(),
                    ServiceRecord::read(stored).served_addresses(),
                    "{name}"
                );
            }
            if record::condition(stored, record::OWNERS).is_some_and(|owners| owners.message.contains("served")) {
                assert_eq!(
                    Vec::from_iter(ServiceRecord::read(service).served_addresses()),
                    ingress(stored),
                    "{name}"
                );
            }
            let selectors = ServiceRecord::read(stored).node_selectors();
            assert_eq!(
                selectors.0.is_empty(),
                record::condition(stored, record::NODE_SELECTOR).is_none()
            );
            assert_eq!(ServiceRecord::read(service).node_selectors(), selectors, "{name}");
        }
    }

    fn check_owners<'a>(&self, services: impl IntoIterator<Item = &'a Service>) {
        let mut owners = BTreeMap::new();
        for service in services {
            // If the JSON were unreadable, the owners would still be found, but in the text.
            let has_owners = record::condition(service, record::OWNERS).is_some();
            assert_eq!(
                ServiceRecord::read(service).current_owners().is_some(),
                has_owners,
                "{}",
                service.name_any()
            );
            owners.extend(
                ServiceRecord::read(service)
                    .owners()
                    .into_iter()
                    .map(|(ip, (node, _))| (ip, node)),
            );
        }
        assert_eq!(owners, self.network.holders);
    }

    fn check_conflict<'a>(&self, services: impl IntoIterator<Item = &'a Service>) {
        let conflicts: Vec<_> = services
            .into_iter()
            .flat_map(|service| ServiceRecord::read(service).conflicts())
            .collect();
        let expected = Conflict {
            mac: self.network.conflicting_host.parse().unwrap(),
            node: "m".into(),
        };
        assert_eq!(conflicts, [("10.31.200.9".parse().unwrap(), expected)]);
    }

    /// The last release reads the owners only if they have the checksum that it would have written.
    fn check_owners_are_unchanged(&self, cluster: &FakeCluster) {
        let stored = self.services.iter().find(|it| it.name_any() == "dual").unwrap();
        let [stored, written] = [stored, &cluster.services[&service_key("dual")]].map(|service| {
            let owners: Value =
                serde_json::from_str(&record::condition(service, record::OWNERS).unwrap().message).unwrap();
            (owners["checksum"].as_u64().unwrap(), owners["addresses"].clone())
        });
        assert_eq!(written, stored);
    }

    /// Every stored entry is still there, and the only new one is for the Service `new`.
    fn check_history(&self, cluster: &FakeCluster) {
        let parse = |segments: &BTreeMap<String, StoredSegment>| -> Vec<HistoryEntry> {
            let text: String = segments.values().map(|segment| segment.entries.as_str()).collect();
            let entries: Vec<_> = history::parse_entries(&text).collect();
            assert_eq!(entries.len(), text.lines().count(), "{text}");
            entries
        };
        let stored = parse(&self.stored_history());
        let kinds: BTreeSet<_> = stored.iter().map(|entry| json!(entry)["what"].to_string()).collect();
        assert_eq!(kinds.len(), 3, "{kinds:?}");

        let mut entries = parse(&cluster.history);
        let is_new = |entry: &HistoryEntry| matches!(&entry.event, HistoryEvent::Given { service, .. } if service == "default/new");
        entries.remove(entries.iter().position(is_new).unwrap());
        assert_eq!(entries, stored);
    }
}

#[test]
fn addresses_owners_conflicts_and_history_survive() {
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/../e2e/released/stored");
    let entries = std::fs::read_dir(stored).unwrap().map(|entry| entry.unwrap().path());
    let directories: Vec<_> = entries.filter(|path| path.is_dir()).collect();
    assert!(directories.len() >= 6, "{directories:?}");

    for directory in directories {
        println!("opening {}", directory.display());
        let release = StoredRelease::read(&directory);
        release.check_configuration();
        release.check_conflict(&release.services);

        let mut cluster = release.start_allocator();
        cluster.put_service(&service_key("new"), service_manifest());
        cluster.run_for(Duration::from_secs(15));
        release.check_addresses(&cluster);

        let new = cluster.services.remove(&service_key("new")).unwrap();
        let in_use: Vec<_> = release.services.iter().flat_map(ingress).collect();
        assert!(matches!(ingress(&new)[..], [ip] if !in_use.contains(&ip)), "{new:?}");

        // The first release has its owners only in annotations, which anyone can forge. After an upgrade from it, the
        // owners and conflicts come from the new agents.
        if directory.ends_with("7429643") {
            continue;
        }
        release.check_owners(&release.services);
        release.check_owners(cluster.services.values());
        release.check_conflict(cluster.services.values());
        release.check_history(&cluster);
        if directory.ends_with("0d2edacb") {
            release.check_owners_are_unchanged(&cluster);
        }
    }
}
