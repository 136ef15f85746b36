//! Which addresses are replaced when a node reports a foreign host.

use std::time::Duration;

use allocator::controller::Input;
use crds::record::ServiceRecord;
use crds::service::ingress;
use decisions::allocation::addresses::reserved::NodeAddresses;
use decisions::allocation::nodes::lbnodeagent_status::NodeLabels;
use kube::runtime::watcher::Event;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{node_report, proptest_settings, report, service_key, service_manifest};

const NODES: [&str; 2] = ["a", "b"];
const POOL: &str = "10.0.0.1-10.0.0.9";
const FIRST: &str = "10.0.0.1";
/// Replaces [`FIRST`], because the next addresses often belong to other hosts too.
const HIGHEST: &str = "10.0.0.9";

/// The report of a node about the address [`FIRST`].
#[derive(Clone, Copy, Debug)]
enum Report {
    Nothing,
    Announced,
    Conflict,
    Withdrawn,
}

impl Report {
    fn status(self) -> Value {
        let mut status = match self {
            Self::Nothing => json!({}),
            Self::Announced => json!({"announcing": [{"interface": "eth0", "addresses": [{"ip": FIRST}]}]}),
            Self::Conflict => json!({"conflicts": [{"ip": FIRST, "mac": "02:00:00:00:00:66", "interface": "eth0"}]}),
            Self::Withdrawn => json!({"withdrawn": true}),
        };
        status["interfaces"] = json!([{"name": "eth0", "subnets": ["10.0.0.0/24"]}]);
        status
    }
}

/// Two nodes, and the Service `web` that has just got the address [`FIRST`].
struct Site {
    cluster: FakeCluster,
    reports: [Report; 2],
}

impl Site {
    fn new(pool: &str) -> Self {
        let mut site = Self {
            cluster: FakeCluster::default(),
            reports: [Report::Nothing; 2],
        };
        site.cluster.has_agents = true;
        site.set_pool(pool);
        site.restart_allocator();
        site.create_service();
        site
    }

    fn set_pool(&mut self, pool: &str) {
        let spec = json!({"local": {"v4pool": {"pool": pool, "subnet": "10.0.0.0/24"}}});
        self.cluster.put_group("default", &spec);
    }

    fn create_service(&mut self) {
        self.cluster.put_service(&service_key("web"), service_manifest());
        self.wait(1);
        assert_eq!(self.address(), FIRST);
    }

    /// Replaces `web` with a Service that has these annotations and this status.
    fn recreate_service(&mut self, annotations: &Value, status: &Value) {
        self.cluster.delete_service(&service_key("web"));
        let mut manifest = service_manifest();
        manifest["metadata"] = json!({"annotations": annotations});
        manifest["status"] = status.clone();
        self.cluster.put_service(&service_key("web"), manifest);
        self.wait(1);
        assert_eq!(self.address(), FIRST);
    }

    /// The new process reads the Services a second before the LBNodes.
    fn restart_allocator(&mut self) {
        self.cluster.restart();
        for node in NODES {
            let contents = (NodeAddresses::default(), NodeLabels::new());
            self.cluster
                .push_input(Input::Node(Event::Apply((node.to_owned(), contents))));
        }
        self.wait(1);

        self.cluster.push_input(Input::LBNode(Event::Init));
        for (node, report) in NODES.into_iter().zip(self.reports) {
            let listed = (node.to_owned(), node_report(&report.status()));
            self.cluster.push_input(Input::LBNode(Event::InitApply(listed)));
        }
        self.cluster.push_input(Input::LBNode(Event::InitDone));
        self.wait(30);
    }

    fn report(&mut self, node: usize, content: Report, then_seconds: u64) {
        self.reports[node] = content;
        report(&mut self.cluster, NODES[node], content.status());
        self.wait(then_seconds);
    }

    fn wait(&mut self, seconds: u64) {
        self.cluster.run_for(Duration::from_secs(seconds));
    }

    fn address(&self) -> String {
        ingress(&self.cluster.services[&service_key("web")])[0].to_string()
    }

    fn shows_conflict(&self) -> bool {
        !ServiceRecord::read(&self.cluster.services[&service_key("web")])
            .conflicts()
            .is_empty()
    }
}

#[test]
fn address_that_was_never_announced_is_replaced() {
    for restarts in [false, true] {
        let mut site = Site::new(POOL);
        site.wait(600);
        if restarts {
            site.restart_allocator();
        }
        site.report(0, Report::Conflict, 1);
        assert_eq!(site.address(), HIGHEST);
    }
}

/// A node announces an address that it has probed in advance, and checks it again meanwhile.
#[test]
fn address_that_fails_its_first_check_is_replaced() {
    for has_racing_writer in [false, true] {
        let mut site = Site::new(POOL);
        site.report(0, Report::Announced, 2);
        site.cluster.has_racing_writer = has_racing_writer;
        site.report(0, Report::Conflict, 10);
        assert_eq!(site.address(), HIGHEST);
    }
}

#[test]
fn address_that_failed_its_first_check_is_replaced_when_another_is_free() {
    for restarts in [false, true] {
        let mut site = Site::new("10.0.0.1/32");
        site.report(0, Report::Announced, 2);
        site.report(0, Report::Conflict, 60);
        if restarts {
            site.restart_allocator();
        }
        assert_eq!(site.address(), FIRST);

        site.set_pool(POOL);
        site.wait(5);
        assert_eq!(site.address(), HIGHEST);
    }
}

#[test]
fn served_address_stays_and_shows_its_conflict() {
    // Only the node that has announced an address checks it again.
    for (reporter, served_seconds) in [(0, 6), (1, 6), (1, 1)] {
        let mut site = Site::new(POOL);
        site.report(0, Report::Announced, served_seconds);
        site.report(reporter, Report::Conflict, 1);
        assert_eq!((site.address().as_str(), site.shows_conflict()), (FIRST, true));

        site.wait(60);
        site.report(0, Report::Conflict, 1);
        site.restart_allocator();
        assert_eq!((site.address().as_str(), site.shows_conflict()), (FIRST, true));
    }
}

#[test]
fn address_is_new_for_its_next_service() {
    let mut site = Site::new(POOL);
    site.report(0, Report::Announced, 60);
    site.cluster.delete_service(&service_key("web"));
    site.wait(1);
    site.report(0, Report::Nothing, 1);

    site.create_service();
    site.report(0, Report::Conflict, 1);
    assert_eq!(site.address(), HIGHEST);
}

/// During an upgrade from PureLB, a node with an old agent looks like a foreign host.
#[test]
fn adopted_address_stays_and_shows_its_conflict() {
    for (is_announced, restarts) in [(false, false), (false, true), (true, false)] {
        let mut site = Site::new(POOL);
        let status = json!({"loadBalancer": {"ingress": [{"ip": FIRST}]}});
        site.recreate_service(&json!({"purelb.io/allocated-by": "PureLB"}), &status);
        if restarts {
            site.restart_allocator();
        }
        if is_announced {
            site.report(0, Report::Announced, 1);
        }

        site.report(0, Report::Conflict, 60);
        assert_eq!((site.address().as_str(), site.shows_conflict()), (FIRST, true));
    }
}

#[test]
fn restored_address_is_still_checked() {
    for (requested, expected) in [
        (None, HIGHEST),
        (Some("10.0.0.4"), "10.0.0.4"),
        (Some("10.1.1.1"), HIGHEST),
    ] {
        let mut site = Site::new(POOL);
        let annotations = json!({
            "purelb.io/allocated-by": "PureLB", "purelb.io/last-addresses": FIRST,
            "metallb.io/loadBalancerIPs": requested.unwrap_or_default(),
        });
        site.recreate_service(&annotations, &json!({}));

        site.report(0, Report::Conflict, 1);
        assert_eq!(site.address(), expected, "{requested:?}");
    }
}

#[test]
fn new_address_whose_record_was_removed_is_still_checked() {
    let mut site = Site::new(POOL);
    let without_record = json!({"status": {"conditions": null}});
    site.cluster.patch_service(&service_key("web"), &without_record);
    site.wait(1);

    site.report(0, Report::Conflict, 1);
    assert_eq!(site.address(), HIGHEST);
}

/// A report of a node, the seconds after it, and whether the allocator then restarts.
fn arbitrary_step() -> impl Strategy<Value = (usize, Report, u64, bool)> {
    let reports = vec![Report::Nothing, Report::Announced, Report::Conflict, Report::Withdrawn];
    let seconds = prop::sample::select(vec![0, 1, 15, 700]);
    (
        0..2_usize,
        prop::sample::select(reports),
        seconds,
        prop::bool::weighted(0.3),
    )
}

proptest! {
    #![proptest_config(proptest_settings())]

    #[test]
    fn served_address_survives_all_reports_and_restarts(steps in prop::collection::vec(arbitrary_step(), 1..16)) {
        let mut site = Site::new(POOL);
        site.report(0, Report::Announced, 6);

        for (node, report, seconds, restarts) in steps {
            site.report(node, report, seconds);
            if restarts {
                site.restart_allocator();
            }
            prop_assert_eq!(site.address(), FIRST);
        }
    }
}
