use super::*;

const fn secs(seconds: u64) -> Uptime {
    Uptime::from_secs(seconds)
}

fn report_with_members(members: u32) -> HealthReport {
    HealthReport {
        members,
        ..HealthReport::default()
    }
}

fn report_with_sessions(states: &[&str]) -> HealthReport {
    let sessions = states.iter().enumerate().map(|(number, state)| BgpSession {
        neighbor: format!("10.0.0.{number}"),
        state: (*state).to_owned(),
        ..BgpSession::default()
    });
    let daemon = RoutingDaemon {
        name: "BIRD".into(),
        sessions: sessions.collect(),
        ..RoutingDaemon::default()
    };
    HealthReport {
        members: 2,
        daemon: Some(daemon),
        ..HealthReport::default()
    }
}

/// Applies each report at its time in seconds. Returns the time, node and reason of each resulting event.
fn simulate_reports(reports: &[(u64, &str, HealthReport)], until: u64) -> Vec<(u64, String, &'static str)> {
    let mut monitor = NodeProblemTracker::default();
    let mut events = Vec::new();
    let mut deadline = None;

    for now in 0..until {
        for (_, node, health) in reports.iter().filter(|(second, ..)| *second == now) {
            monitor.apply_report(secs(now), node, health.clone(), false);
        }
        // Poll after each report and at each deadline, as the allocator does.
        if reports.iter().any(|(second, ..)| *second == now) || deadline.is_some_and(|deadline| deadline <= secs(now)) {
            events.extend(
                monitor
                    .due_events(secs(now))
                    .into_iter()
                    .map(|(node, event)| (now, node, event.reason.name())),
            );
            deadline = monitor.next_deadline(secs(now));
        }
    }

    events
}

#[test]
fn isolated_agent_is_reported_if_peers_run() {
    let all_healthy = |second| {
        vec![
            (second, "a", report_with_members(3)),
            (second, "b", report_with_members(3)),
            (second, "c", report_with_members(3)),
        ]
    };
    let after_start = |more: &[(u64, &'static str, HealthReport)]| [all_healthy(0), more.to_vec()].concat();
    let withdrawn = HealthReport {
        is_withdrawn: true,
        ..report_with_members(1)
    };

    for (name, reports, expected) in [
        (
            "a is cut off, and comes back",
            after_start(&[
                (10, "b", report_with_members(2)),
                (10, "a", report_with_members(1)),
                (11, "c", report_with_members(2)),
                (30, "a", report_with_members(3)),
            ]),
            vec![(15, "a", "HearsNobody"), (50, "a", "HearsOthers")],
        ),
        (
            "for four seconds",
            after_start(&[
                (10, "a", report_with_members(1)),
                (11, "b", report_with_members(2)),
                (14, "a", report_with_members(3)),
            ]),
            vec![],
        ),
        (
            "again and again, since only one direction is closed",
            after_start(&[
                (10, "a", report_with_members(1)),
                (11, "b", report_with_members(2)),
                (17, "a", report_with_members(3)),
                (18, "a", report_with_members(1)),
                (24, "a", report_with_members(3)),
                (25, "a", report_with_members(1)),
                (26, "b", report_with_members(2)),
            ]),
            vec![(16, "a", "HearsNobody")],
        ),
        (
            "both others die",
            after_start(&[(10, "a", report_with_members(1)), (60, "a", report_with_members(1))]),
            vec![],
        ),
        (
            "both others stop",
            after_start(&[
                (9, "b", withdrawn.clone()),
                (10, "c", withdrawn),
                (10, "a", report_with_members(1)),
            ]),
            vec![],
        ),
        (
            "of two each hears itself",
            vec![
                (0, "a", report_with_members(2)),
                (0, "b", report_with_members(2)),
                (9, "a", report_with_members(1)),
                (9, "b", report_with_members(1)),
            ],
            vec![(14, "a", "HearsNobody"), (14, "b", "HearsNobody")],
        ),
        (
            "of two the other dies, having written a moment before",
            vec![
                (0, "a", report_with_members(2)),
                (9, "b", report_with_members(2)),
                (10, "a", report_with_members(1)),
            ],
            vec![],
        ),
    ] {
        let expected: Vec<_> = expected
            .into_iter()
            .map(|(second, node, reason)| (second, node.to_owned(), reason))
            .collect();
        assert_eq!(simulate_reports(&reports, 80), expected, "{name}");
    }
}

#[test]
fn listed_lbnode_does_not_prove_liveness() {
    let mut monitor = NodeProblemTracker::default();
    for (node, members) in [("a", 1), ("b", 2), ("c", 3)] {
        monitor.apply_report(secs(0), node, report_with_members(members), true);
    }
    monitor.finish_initial_sync(secs(0));

    monitor.apply_report(secs(5), "a", report_with_members(1), false);
    assert_eq!(monitor.due_events(secs(60)), []);
    assert_eq!(monitor.next_deadline(secs(60)), Some(secs(90)));

    monitor.apply_report(secs(61), "b", report_with_members(2), false);
    assert!(monitor.due_events(secs(61)).is_empty() && monitor.next_deadline(secs(61)) == Some(secs(66)));
    assert_eq!(monitor.due_events(secs(66)).len(), 1);
}

#[test]
fn bgp_session_is_reported_down_and_up() {
    let (up, half_down, all_down) = (
        report_with_sessions(&["Established", "Established"]),
        report_with_sessions(&["Established", "Active"]),
        report_with_sessions(&["Idle", "Active"]),
    );
    let reports = [
        (0, "a", up.clone()),
        (10, "a", half_down),
        (40, "a", all_down),
        (70, "a", up.clone()),
    ];

    let expected = [(20, "BGPSessionDown"), (50, "BGPSessionDown"), (80, "BGPSessionsUp")];
    let expected = expected.map(|(second, reason)| (second, "a".to_owned(), reason));
    let events = simulate_reports(&reports, 90);
    assert_eq!(events, expected);

    let restarts = [
        (0, "a", up.clone()),
        (10, "a", report_with_sessions(&["Idle", "Idle"])),
        (18, "a", up),
    ];
    assert_eq!(simulate_reports(&restarts, 80), []);
}

#[test]
fn resolution_is_reported_after_message_change() {
    let with_problem = |problem: Option<&str>| HealthReport {
        problem: problem.map(Into::into),
        ..report_with_members(2)
    };
    let reports = [
        (0, "a", with_problem(None)),
        (10, "a", with_problem(Some("no interface"))),
        (30, "a", with_problem(Some("kube-proxy"))),
        (35, "a", with_problem(None)),
    ];

    let expected = [(20, "NodeProblem"), (45, "NodeRight")];
    let expected = expected.map(|(second, reason)| (second, "a".to_owned(), reason));
    assert_eq!(simulate_reports(&reports, 80), expected);
}

#[test]
fn silent_agent_is_reported_if_others_write() {
    let renewed = |node: &'static str, until: u64| {
        (0..until)
            .step_by(60)
            .map(move |second| (second, node, report_with_members(2)))
    };
    let reports: Vec<_> = renewed("a", 400)
        .chain(renewed("b", 1))
        .chain([(300, "b", report_with_members(2))])
        .collect();
    let expected = [(150, "b".to_owned(), "AgentSilent"), (300, "b".to_owned(), "AgentBack")];
    assert_eq!(simulate_reports(&reports, 380), expected);

    let api_outage: Vec<_> = ["a", "b"]
        .into_iter()
        .flat_map(|node| [(0, node, report_with_members(2)), (600, node, report_with_members(2))])
        .collect();
    assert_eq!(simulate_reports(&api_outage, 640), [], "the API server was away");

    let mut stops: Vec<_> = renewed("a", 400).chain(renewed("b", 1)).collect();
    let withdrawn = HealthReport {
        is_withdrawn: true,
        ..report_with_members(2)
    };
    stops.push((10, "b", withdrawn));
    assert_eq!(simulate_reports(&stops, 380), []);
}

#[test]
fn message_names_node_fault_and_fix() {
    let mut monitor = NodeProblemTracker::default();
    monitor.apply_report(secs(0), "a", report_with_sessions(&["Established", "Active"]), false);
    monitor.due_events(secs(0));
    let [(_, half_down)] = monitor.due_events(secs(10)).try_into().unwrap();
    assert_eq!(
        half_down.message,
        "On node a, BIRD's BGP session with 10.0.0.1 (Active) is not established, so that router does not learn this \
         node's VIPs. The other routers still send traffic to this node. Check the neighbour, the link to it, and the \
         settings of both sides"
    );

    let mut no_daemon = report_with_sessions(&[]);
    no_daemon.daemon.as_mut().unwrap().problem = Some("no program listens there".into());
    monitor.apply_report(secs(20), "a", no_daemon, false);
    monitor.due_events(secs(20));
    let [(_, silent)] = monitor.due_events(secs(30)).try_into().unwrap();
    assert_eq!(
        (silent.reason.name(), silent.message.as_str()),
        (
            "RoutingDaemonSilent",
            "On node a, BIRD does not answer the agent, so it is unknown whether routers learn this node's VIPs: no \
             program listens there. Check that it is running and that its socket is where lbnodeagent.routingDaemon \
             says"
        )
    );
}

#[test]
fn removed_node_is_forgotten() {
    let mut monitor = NodeProblemTracker::default();
    monitor.apply_report(secs(0), "a", report_with_sessions(&["Active"]), false);
    monitor.due_events(secs(0));
    monitor.remove_node("a");
    assert!(monitor.next_deadline(secs(1)).is_none() && monitor.due_events(secs(60)).is_empty());
    assert!(monitor.problems.is_empty());
}

#[test]
fn routing_daemon_is_monitored_only_with_routed_vips() {
    for routed in [0, 1] {
        let status = LBNodeStatus {
            routed,
            routing_daemon: report_with_sessions(&[]).daemon,
            ..LBNodeStatus::default()
        };
        assert_eq!(HealthReport::from_status(&status).daemon.is_some(), routed > 0);
    }
}
