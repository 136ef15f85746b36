//! The controller's heap while Services come and go. It is a program of its own, so that no other test allocates.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests may panic")]
#![allow(dead_code, reason = "the fixtures are shared with the controller's tests")]

#[path = "controller/fake_cluster.rs"]
mod fake_cluster;
#[path = "controller/fixtures.rs"]
mod fixtures;

use std::net::Ipv4Addr;
use std::time::Duration;

use allocator::controller::{Effect, Input};
use decisions::allocation::addresses::reserved::NodeAddresses;
use decisions::allocation::history::AddressHistory;
use decisions::allocation::ledger::resting::REST_PERIOD;
use decisions::allocation::nodes::lbnodeagent_status::NodeLabels;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::watcher::Event;
use peak_alloc::PeakAlloc;
use serde_json::json;

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{cluster_with_agents, report, service_key, service_manifest};

#[global_allocator]
static HEAP: PeakAlloc = PeakAlloc;

/// Larger hash tables resize at a random moment, when deleted entries have filled them.
const SERVICES_PER_ROUND: u32 = 5;
const ROUND_PAUSE: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const MAX_GROWTH_BYTES: usize = 512;
const MAX_HISTORY_BYTES: usize = 2 << 20;

/// Creates Services with new names, cluster IPs and keys, has a node announce them, and deletes them.
fn churn(cluster: &mut FakeCluster, round: u32) {
    for number in round * SERVICES_PER_ROUND..(round + 1) * SERVICES_PER_ROUND {
        let name = format!("ci-{number:05}");
        let mut manifest = service_manifest();
        manifest["spec"]["clusterIP"] = json!(Ipv4Addr::from(0x0a60_0000 + number));
        manifest["metadata"] = json!({"annotations": {"purelb.io/allow-shared-ip": name}});
        cluster.put_service(&service_key(&name), manifest);
    }
    cluster.run_for(ROUND_PAUSE);

    let vips: Vec<_> = cluster
        .services
        .values()
        .flat_map(crds::service::ingress)
        .map(|ip| json!({"ip": ip}))
        .collect();
    assert_eq!(vips.len(), cluster.services.len());
    let interfaces = json!([{"name": "eth0", "subnets": ["10.0.0.0/24"]}]);
    let announcing = json!([{"interface": "eth0", "addresses": vips}]);
    report(
        cluster,
        "a",
        json!({"interfaces": interfaces, "announcing": announcing}),
    );
    cluster.run_for(ROUND_PAUSE);

    for key in cluster.services.keys().cloned().collect::<Vec<_>>() {
        cluster.delete_service(&key);
    }
    report(cluster, "a", json!({"interfaces": interfaces}));
    cluster.run_for(ROUND_PAUSE);
}

/// The controller keeps no history in this test, because its request to read the stored one gets no response.
fn assert_controller_forgets_services() {
    let mut cluster = cluster_with_agents();
    let node = (NodeAddresses::default(), NodeLabels::new());
    cluster.push_input(Input::Node(Event::Apply(("a".to_owned(), node))));
    let pool = json!({"pool": "10.0.0.100-10.0.0.199", "subnet": "10.0.0.0/24"});
    cluster.put_group("default", &json!({"local": {"v4pool": pool}}));

    for effect in cluster.step(cluster.uptime()).unwrap() {
        if !matches!(effect, Effect::ReadHistory) {
            cluster.execute_effect(effect);
        }
    }

    let usage = [0..50, 50..100, 100..150, 150..200].map(|rounds| {
        rounds.for_each(|round| churn(&mut cluster, round));
        // The allocator remembers deleted Services until their addresses have rested.
        for _ in 0..=REST_PERIOD.as_secs() / REPORT_INTERVAL.as_secs() {
            report(&mut cluster, "a", json!({}));
            cluster.run_for(REPORT_INTERVAL);
        }
        HEAP.current_usage()
    });
    println!("heap bytes after every 250 Services: {usage:?}");
    assert!(usage[3] <= usage[0] + MAX_GROWTH_BYTES, "{usage:?}");
}

fn assert_history_is_bounded() {
    let now = Timestamp::UNIX_EPOCH;
    let addresses = [([10, 0, 0, 100].into(), Some("default".to_owned()))];
    let before = HEAP.current_usage();
    let mut history = AddressHistory::default();
    history.load(Vec::new(), now);

    let peaks = [0..5_000, 5_000..10_000, 10_000..15_000, 15_000..20_000].map(|numbers| {
        HEAP.reset_peak_usage();
        for number in numbers {
            let key = service_key(&format!("ci-{number:05}"));
            assert!(history.record_addresses(&key, &addresses, Some(now), now));
            history.record_addresses(&key, &[], None, now);
        }
        HEAP.peak_usage() - before
    });
    println!("the history's peak bytes for every 5,000 Services: {peaks:?}");
    assert!(
        peaks[3] <= MAX_HISTORY_BYTES.min(peaks[0] + MAX_GROWTH_BYTES),
        "{peaks:?}"
    );
}

#[test]
fn heap_levels_off_while_services_come_and_go() {
    assert_controller_forgets_services();
    assert_history_is_bounded();
}
