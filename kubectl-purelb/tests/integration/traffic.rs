//! The agents' traffic counters in `explain`, `check`, `status` and the dashboards.

use crds::state::AgentState;
use crds::traffic::{PortTraffic, Traffic, TrafficCounts};
use kubectl_purelb::cluster_snapshot::ClusterSnapshot;
use kubectl_purelb::cluster_view::ClusterView;
use kubectl_purelb::commands::{check, explain, status};
use kubectl_purelb::dashboard_data::build_dashboard;
use kubectl_purelb::top::TopScreen;

use crate::fixtures::{codes_and_objects, finding_message, healthy_cluster, is_sanitized, render_table};
use crate::top::draw_screen;

/// All nodes count, and have seen nothing. Node a announces `web`.
fn idle_cluster() -> ClusterSnapshot {
    let mut cluster = healthy_cluster();
    for node in ["a", "b", "c"] {
        let traffic = Some(Traffic {
            last_minute_seconds: 60.0,
            last_interval_seconds: 5.0,
            ..Traffic::default()
        });
        cluster.program_states.agents.insert(
            node.to_owned(),
            AgentState {
                traffic,
                ..AgentState::default()
            },
        );
    }
    cluster
}

fn report<'a>(cluster: &'a mut ClusterSnapshot, node: &str) -> &'a mut Traffic {
    cluster
        .program_states
        .agents
        .get_mut(node)
        .unwrap()
        .traffic
        .as_mut()
        .unwrap()
}

/// Gives `web` a minute of steady traffic on a node.
fn add_traffic<'a>(
    cluster: &'a mut ClusterSnapshot,
    node: &str,
    [attempts, answered, refused]: [u64; 3],
) -> &'a mut PortTraffic {
    let counts = TrafficCounts {
        attempts,
        answered,
        refused,
        received_bytes: 600_000,
        sent_bytes: 60_000_000,
    };
    let ports = &mut report(cluster, node).ports;
    ports.push(PortTraffic {
        service: "default/web".to_owned(),
        port: 80,
        protocol: "TCP".to_owned(),
        last_minute: counts,
        last_interval: counts.zip_with(counts, |count, _| count / 12),
    });
    ports.last_mut().unwrap()
}

fn explain_web(cluster: &ClusterSnapshot) -> String {
    render_table(&explain::explain_target(&ClusterView::new(cluster), "web", "default").unwrap())
}

/// The last two cells of the Service's row.
fn top_rates(cluster: &ClusterSnapshot) -> String {
    let mut top = TopScreen::default();
    top.set_data(build_dashboard(&ClusterView::new(cluster), "test"));
    let screen = draw_screen(&mut top, 120, 20);
    let row = screen
        .lines()
        .skip_while(|line| !line.contains("CONN/S"))
        .nth(1)
        .unwrap();
    let cells: Vec<&str> = row.trim_matches('"').split_whitespace().collect();
    cells[cells.len() - 2..].join(" ")
}

#[test]
fn rates_are_shown_by_node_and_summed() {
    let mut cluster = idle_cluster();
    assert!(explain_web(&cluster).contains("nothing arrived in the last 60 s"));
    assert_eq!(top_rates(&cluster), "0 0");

    add_traffic(&mut cluster, "a", [600, 601, 0]);
    add_traffic(&mut cluster, "b", [120, 100, 15]);
    let text = explain_web(&cluster);
    for line in [
        "80/TCP on a, last 60 s: 10 connections/s, 80 kbit/s in, 8.0 Mbit/s out; 601 answered, 0 refused, 0 ignored",
        "80/TCP on b, last 60 s: 2.0 connections/s, 80 kbit/s in, 8.0 Mbit/s out; 100 answered, 15 refused, 5 ignored",
    ] {
        assert!(text.contains(line), "{text}");
    }
    assert_eq!(top_rates(&cluster), "12 16M");
}

#[test]
fn uncounted_owner_is_never_shown_as_idle() {
    type Change = fn(&mut ClusterSnapshot);
    let changes: [(Change, &str); 4] = [
        (
            |cluster| _ = cluster.program_states.agents.remove("a"),
            "cannot read the agent's state",
        ),
        (
            |cluster| cluster.program_states.agents.get_mut("a").unwrap().traffic = None,
            "the agent is older",
        ),
        (
            |cluster| report(cluster, "a").unavailable = Some("eBPF\u{1b}[2J".to_owned()),
            "eBPF",
        ),
        (
            |cluster| report(cluster, "a").limit_reached = true,
            "the node has reached",
        ),
    ];
    for (change, reason) in changes {
        let mut cluster = idle_cluster();
        change(&mut cluster);
        let check = check::check_cluster(&ClusterView::new(&cluster));
        assert!(check.is_healthy(true));
        for text in [explain_web(&cluster), render_table(&check)] {
            assert!(text.contains(&format!("not available on a: {reason}")), "{text}");
            assert!(!text.contains("nothing arrived") && is_sanitized(&text), "{text}");
        }
        assert_eq!(top_rates(&cluster), "n/a n/a");

        add_traffic(&mut cluster, "b", [600, 600, 0]);
        assert_eq!(top_rates(&cluster), "≥10 ≥8.1M");
    }
}

#[test]
fn failures_on_one_node_replace_all_is_well_but_keep_the_exit_code() {
    for (refused, cause) in [(20, "targetPort"), (0, "hung Pod"), (u64::MAX, "targetPort")] {
        let mut cluster = idle_cluster();
        add_traffic(&mut cluster, "a", [600, 600, 0]);
        add_traffic(&mut cluster, "b", [600, 600, 0]).port = 443;
        add_traffic(&mut cluster, "a", [20, 0, refused]).port = 443;
        let message = finding_message(&cluster, "PLB449");
        assert!(
            message.contains("port 443 failed on a") && message.contains(cause),
            "{message}"
        );

        let view = ClusterView::new(&cluster);
        let check = check::check_cluster(&view);
        assert!(check.is_healthy(true) && explain::explain_target(&view, "web", "default").unwrap().is_healthy());
        for text in [render_table(&check), render_table(&status::summarize_cluster(&view))] {
            assert!(
                text.contains("1 Service with failed connections") && !text.contains("all is well"),
                "{text}"
            );
        }
    }
}

#[test]
fn busy_service_is_reported_after_one_interval() {
    let mut cluster = idle_cluster();
    add_traffic(&mut cluster, "a", [600, 550, 0]).last_interval.answered = 0;
    assert!(finding_message(&cluster, "PLB449").contains(" 50 connection attempts"));
}

#[test]
fn scanners_udp_and_blocked_pods_are_not_reported() {
    let mut cluster = idle_cluster();
    add_traffic(&mut cluster, "a", [19, 0, 0]);
    add_traffic(&mut cluster, "a", [100, 1, 0]).port = 81;
    add_traffic(&mut cluster, "a", [600, 0, 0]).protocol = "UDP".to_owned();
    // Node c neither announces the VIP nor has an endpoint.
    add_traffic(&mut cluster, "c", [600, 0, 0]);
    assert_eq!(codes_and_objects(&cluster), []);

    add_traffic(&mut cluster, "a", [600, 0, 0]).port = 82;
    cluster.services[0].spec.as_mut().unwrap().load_balancer_source_ranges = Some(vec!["10.0.0.0/8".to_owned()]);
    assert_eq!(codes_and_objects(&cluster), []);
}
