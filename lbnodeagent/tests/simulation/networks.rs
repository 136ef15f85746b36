//! Second links, cuts between single hosts, routers that limit ARP, and healthy nodes with an unusual set-up.

use std::collections::BTreeSet;

use decisions::Uptime;

use super::harness::event::SimEvent;
use super::harness::scenario::{Illness, Scenario, SimOptions};
use super::harness::topology::{CutPlan, NodeSetup, ROUTER, RouterFault, Topology, all_cuts};
use super::harness::{MS, SECOND, Simulation, seeds, simulate, simulate_seeds};

const IPV4: Topology = Topology {
    has_ipv6: false,
    ..Topology::PLAIN
};
pub(super) const TWO_LINKS: Topology = Topology { links: 2, ..IPV4 };
const TRUNK: Topology = Topology { links: 9, ..IPV4 };

const fn at(seconds: u64, event: SimEvent) -> (Uptime, SimEvent) {
    (Uptime::from_secs(seconds), event)
}

pub(super) fn options(nodes: usize, topology: Topology, seconds: u32) -> SimOptions {
    SimOptions {
        nodes,
        vips: if topology.links > 2 { 27 } else { 6 },
        loss_percent: 0,
        scenario: Scenario::Network(topology),
        duration: seconds * SECOND,
    }
}

fn holders(sim: &Simulation) -> BTreeSet<usize> {
    sim.vips()
        .into_iter()
        .map(|vip| sim.nodes.iter().filter(|node| node.holds(vip)).count())
        .collect()
}

fn assert_undisturbed(sim: &Simulation) {
    let topology = sim.topology();
    assert_eq!(
        (sim.takeovers, &sim.problems),
        (0, &BTreeSet::new()),
        "seed {}: {topology:?}",
        sim.seed
    );
}

/// Every combination of cuts between these nodes and their routers. Those that differ only in the names of the nodes
/// count once, since the VIPs have different owners anyway.
fn cut_masks(nodes: usize, links: usize) -> Vec<u64> {
    let cuts = all_cuts(nodes, links);
    let renamed = |mask: u64, shift: usize, is_mirrored: bool| -> u64 {
        let rename = |host| match host {
            ROUTER => ROUTER,
            _ if is_mirrored => (2 * nodes - host + shift) % nodes,
            _ => (host + shift) % nodes,
        };
        let active = (0..).zip(&cuts).filter(|(bit, _)| mask >> bit & 1 == 1);
        active
            .map(|(_, &(link, a, b))| (link, rename(a).min(rename(b)), rename(a).max(rename(b))))
            .map(|cut| 1 << cuts.iter().position(|other| *other == cut).unwrap())
            .sum()
    };

    let is_first =
        |mask: &u64| (0..nodes).all(|shift| [false, true].iter().all(|it| renamed(*mask, shift, *it) >= *mask));
    match seeds(0).first() {
        Some(mask) => vec![*mask],
        None => (0..1 << cuts.len()).filter(is_first).collect(),
    }
}

/// The seed of each run is its mask. A VIP is served if all nodes reach the router on its link, or if one does and the
/// gossip is whole. No VIP serves less than without the ranking in any case.
fn check_cuts(nodes: usize, links: usize, masks: &[u64]) {
    let topology = |mask| Topology {
        links,
        cuts: CutPlan::Mask(mask),
        ..IPV4
    };
    simulate_seeds(
        masks,
        |mask| options(nodes, topology(mask), 18),
        |sim| {
            for vip in sim.vips() {
                let is_possible = match (0..nodes).filter(|node| sim.reaches_router(*node, vip)).count() {
                    0 => false,
                    count => count == nodes || (1..nodes).all(|node| sim.can_gossip(0, node)),
                };
                assert!(sim.is_served(vip) || !is_possible, "seed {}: {vip}", sim.seed);
            }
        },
    );
}

#[test]
fn every_cut_of_two_nodes() {
    check_cuts(2, 1, &cut_masks(2, 1));
    check_cuts(2, 2, &cut_masks(2, 2));
}

#[test]
fn every_cut_of_three_nodes_on_one_link() {
    check_cuts(3, 1, &cut_masks(3, 1));
}

#[test]
#[ignore = "too slow without optimisation: make simulation runs it"]
fn every_cut_of_three_nodes_on_two_links() {
    check_cuts(3, 2, &cut_masks(3, 2));
}

#[test]
fn isolated_ports_leave_one_holder() {
    const ISOLATE: &[(Uptime, SimEvent)] = &[
        at(4, SimEvent::SetCut((1, 0, 1), true)),
        at(4, SimEvent::SetCut((1, 0, 2), true)),
        at(4, SimEvent::SetCut((1, 1, 2), true)),
    ];
    for topology in [
        Topology {
            cuts: CutPlan::IsolatedPorts,
            has_all_routers: false,
            ..TWO_LINKS
        },
        Topology {
            cuts: CutPlan::IsolatedPorts,
            ..TWO_LINKS
        },
        Topology {
            script: ISOLATE,
            ..TWO_LINKS
        },
    ] {
        simulate(2, |_| options(3, topology, 20), Simulation::assert_converged);
    }
}

/// Node 6 is the eleventh of 14 by name, and rejoins while one of the first ten is drained.
#[test]
fn at_most_ten_nodes_report_a_routed_vip_while_nodes_join() {
    const SCRIPT: &[(Uptime, SimEvent)] = &[
        at(3, SimEvent::SetDrained(0, true)),
        at(3, SimEvent::SetDrained(6, true)),
        at(4, SimEvent::SetDrained(6, false)),
        at(5, SimEvent::SetDrained(0, false)),
    ];
    let topology = Topology {
        has_routed_pool: true,
        script: SCRIPT,
        ..IPV4
    };
    let check = |sim: &Simulation| {
        let (agents, announcers) = (sim.nodes.len(), sim.routed_announcers.len());
        let is_small = agents + sim.nodes_without_agents().count() <= 10;
        assert!(
            announcers <= 10 && (!is_small || announcers == agents),
            "{announcers} of {agents}"
        );
    };
    for agents in [7, 14] {
        simulate(10, |_| options(agents, topology, 8), check);
    }
}

#[test]
fn ten_nodes_report_a_new_routed_vip() {
    const SCRIPT: &[(Uptime, SimEvent)] = &[
        at(5, SimEvent::SetRoutedService(false)),
        at(6, SimEvent::SetRoutedService(true)),
    ];
    let topology = Topology {
        has_routed_pool: true,
        script: SCRIPT,
        ..IPV4
    };
    let counts = simulate(1, |_| options(14, topology, 8), |sim| sim.routed_announcers.len());
    assert!(counts.iter().all(|count| *count == 10), "{counts:?}");
}

#[test]
fn smaller_side_of_a_split_yields() {
    const SPLIT: &[(Uptime, SimEvent)] = &[
        at(4, SimEvent::SetCut((0, 0, 1), true)),
        at(4, SimEvent::SetCut((0, 0, 2), true)),
    ];
    simulate(
        4,
        |_| {
            options(
                3,
                Topology {
                    script: SPLIT,
                    ..TWO_LINKS
                },
                12,
            )
        },
        |sim| {
            assert_eq!(holders(sim), [1].into(), "seed {}", sim.seed);
            assert!(
                sim.vips().iter().all(|vip| !sim.nodes[0].holds(*vip)),
                "seed {}",
                sim.seed
            );
        },
    );
}

/// Node 0 takes the two VIPs of node 1, and releases them when it loses the nodes' network. Node 1 cannot learn of that.
/// When node 0 leaves the gossip, node 1 announces its three VIPs again, at most four seconds apart.
#[test]
fn owner_reannounces_vips_that_a_detached_node_has_released() {
    const AT_ONCE: &[(Uptime, SimEvent)] = &[
        at(4, SimEvent::SetCut((1, 0, 1), true)),
        at(4, SimEvent::SetCut((0, 0, 1), true)),
        at(4, SimEvent::SetCut((0, 0, 2), true)),
        at(4, SimEvent::SetCut((0, 0, ROUTER), true)),
    ];
    const IN_TURN: &[(Uptime, SimEvent)] = &[
        at(4, SimEvent::SetCut((1, 0, 1), true)),
        at(5, SimEvent::SetCut((0, 0, 1), true)),
        at(5, SimEvent::SetCut((0, 0, 2), true)),
        at(5, SimEvent::SetCut((0, 0, ROUTER), true)),
    ];

    for script in [AT_ONCE, IN_TURN] {
        simulate(
            2,
            |_| options(3, Topology { script, ..TWO_LINKS }, 18),
            |sim| assert!(sim.vips().iter().all(|vip| sim.is_served(*vip)), "seed {}", sim.seed),
        );
    }
}

#[test]
fn unusual_nodes_keep_their_vips() {
    // A pair with a bastion looks the same as one in which a node has lost its routes.
    for (setup, links, least_nodes) in [
        (NodeSetup::RouteInOtherTable, 1, 2),
        (NodeSetup::Bastion, 1, 3),
        (NodeSetup::ManagementCard, 2, 2),
    ] {
        let topology = Topology {
            links,
            setup,
            ..Topology::PLAIN
        };
        simulate(
            2,
            |seed| options(least_nodes + usize::from(seed % 2 == 1), topology, 15),
            assert_undisturbed,
        );
    }
}

#[test]
fn bastion_of_three_nodes_demotes_nobody_while_a_node_is_down() {
    const SCRIPT: &[(Uptime, SimEvent)] = &[at(6, SimEvent::Crash(2))];
    let topology = Topology {
        setup: NodeSetup::Bastion,
        script: SCRIPT,
        ..Topology::PLAIN
    };
    simulate(
        2,
        |_| options(3, topology, 18),
        |sim| {
            assert_eq!(
                (sim.wrong_takeovers, &sim.problems),
                (0, &BTreeSet::new()),
                "seed {}",
                sim.seed
            );
        },
    );
}

#[test]
fn unselected_node_leaves_the_ranking_on() {
    const SCRIPT: &[(Uptime, SimEvent)] = &[at(4, SimEvent::SetIllness(1, Some(Illness::NoForwarding)))];
    let topology = Topology {
        setup: NodeSetup::Unselected,
        script: SCRIPT,
        ..IPV4
    };
    simulate(
        2,
        |_| options(3, topology, 10),
        |sim| {
            assert!(
                sim.vips()
                    .iter()
                    .all(|vip| sim.nodes[2].holds(*vip) && sim.is_served(*vip)),
                "seed {}",
                sim.seed
            );
        },
    );
}

#[test]
fn demotion_ends_without_a_witness() {
    const SCRIPT: &[(Uptime, SimEvent)] = &[
        at(3, SimEvent::SetIllness(0, Some(Illness::NoForwarding))),
        at(3, SimEvent::SetIllness(1, Some(Illness::NoForwarding))),
        at(9, SimEvent::SetIllness(2, Some(Illness::NoForwarding))),
    ];
    simulate(
        2,
        |_| options(3, Topology { script: SCRIPT, ..IPV4 }, 23),
        |sim| {
            assert!(sim.takeovers > 0, "seed {}", sim.seed);
            sim.assert_converged();
        },
    );
}

#[test]
fn router_that_limits_arp_moves_nothing_and_gets_fewer_requests() {
    let run = |router| {
        let results = simulate(
            4,
            |_| options(3, Topology { router, ..IPV4 }, 50),
            |sim| {
                // At this rate, a node occasionally misses a dozen replies in a row, and reports the gateway.
                let is_reported = matches!(router, RouterFault::Loss(50))
                    && sim.problems.iter().any(|(_, text)| text.contains("does not answer"));
                if is_reported {
                    assert_eq!((sim.takeovers, sim.problems.len()), (0, 1), "seed {}", sim.seed);
                } else {
                    assert_undisturbed(sim);
                    assert_eq!(sim.full_syncs, 0, "seed {}: {router:?}", sim.seed);
                }
                (sim.health_requests, is_reported)
            },
        );
        let reports = results.iter().filter(|(_, is_reported)| *is_reported).count();
        assert!(
            reports <= results.len().div_ceil(20),
            "{reports} runs report the gateway"
        );
        results.iter().map(|(requests, _)| requests).sum::<u32>()
    };

    let at_rest = run(RouterFault::None);
    for router in [RouterFault::Limit(2), RouterFault::Loss(10), RouterFault::Loss(50)] {
        assert!(run(router) < at_rest, "{router:?}");
    }
}

#[test]
fn reboot_of_the_router_moves_nothing() {
    for (topology, time) in [(IPV4, 600 * MS), (Topology::PLAIN, 8 * SECOND), (TRUNK, 8 * SECOND)] {
        let topology = Topology {
            router: RouterFault::Reboot(time),
            ..topology
        };
        simulate(
            2,
            |_| options(3, topology, 31),
            |sim| {
                assert_eq!(sim.takeovers, 0, "seed {}: {topology:?}", sim.seed);
                assert!(
                    sim.rules.peak_frames <= 10,
                    "seed {}: {}",
                    sim.seed,
                    sim.rules.peak_frames
                );
            },
        );
    }
}

#[test]
fn router_that_missed_a_takeover_learns_of_it() {
    const SCRIPT: &[(Uptime, SimEvent)] = &[
        at(3, SimEvent::SetCut((0, 0, ROUTER), true)),
        at(10, SimEvent::Crash(1)),
        at(16, SimEvent::SetCut((0, 0, ROUTER), false)),
    ];
    simulate(
        4,
        |_| {
            options(
                2,
                Topology {
                    script: SCRIPT,
                    ..Topology::PLAIN
                },
                19,
            )
        },
        |sim| {
            assert!(sim.vips().iter().all(|vip| sim.is_served(*vip)), "seed {}", sim.seed);
        },
    );
}

fn killed_agent(nodes: usize, topology: Topology) -> SimOptions {
    const SCRIPT: &[(Uptime, SimEvent)] = &[at(8, SimEvent::Kill(0)), at(13, SimEvent::Restart(0))];
    options(
        nodes,
        Topology {
            // The peers keep probing the node's kernel instead of taking over.
            has_yield_rules: false,
            script: SCRIPT,
            ..topology
        },
        22,
    )
}

/// No address moves, so even announcements count.
fn assert_peak_frames(sim: &Simulation, limit: usize) {
    assert_eq!(sim.takeovers, 0, "seed {}", sim.seed);
    assert!(
        sim.rules.peak_frames <= limit,
        "seed {}: {}",
        sim.seed,
        sim.rules.peak_frames
    );
}

#[test]
fn killed_agent_on_a_trunk_stays_within_the_budget() {
    for (nodes, topology) in [(3, TRUNK), (12, IPV4)] {
        simulate(
            1,
            |_| killed_agent(nodes, topology),
            |sim| {
                let may_answer_all = sim.rules.alerted_at.contains_key(&0);
                assert_peak_frames(sim, if may_answer_all { 10 + nodes } else { 10 });
            },
        );
    }
}

/// Tests the rule itself, while a fault lasts.
#[test]
#[should_panic(expected = "exceeds the budget")]
fn endless_announcements_exceed_the_budget() {
    const SCRIPT: &[(Uptime, SimEvent)] = &[at(8, SimEvent::Disconnect(0))];
    let mut sim = Simulation::new(1, options(3, Topology { script: SCRIPT, ..IPV4 }, 40), true);
    sim.run_for(10 * SECOND);
    let vip = sim.vips()[0];
    let by = (1..3).find(|node| sim.nodes[*node].holds(vip)).unwrap();
    for _ in 0..300 {
        sim.send_announcement(by, vip, false);
        sim.run_for(100 * MS);
    }
}

/// The kernel of a node without an agent takes a few milliseconds to reply, so a watcher sends an alert.
#[test]
fn late_kernel_reply_makes_each_peer_probe_once() {
    simulate_seeds(
        &[60_005, 60_007],
        |_| killed_agent(12, IPV4),
        |sim| {
            assert!(sim.rules.alerted_at.contains_key(&0), "seed {} has no alert", sim.seed);
            assert_peak_frames(sim, 13);
        },
    );
}

#[test]
fn trunk_finds_a_dead_node_and_a_lost_gateway() {
    const CRASH: &[(Uptime, SimEvent)] = &[at(8, SimEvent::Crash(0))];
    const LOST_GATEWAY: &[(Uptime, SimEvent)] = &[
        at(8, SimEvent::SetCut((4, 0, ROUTER), true)),
        at(8, SimEvent::SetCut((4, 1, ROUTER), true)),
    ];
    for (script, limit) in [(CRASH, 200 * MS), (LOST_GATEWAY, 10 * SECOND)] {
        simulate(
            2,
            |_| options(3, Topology { script, ..TRUNK }, 22),
            |sim| {
                let outage = sim.longest_outage;
                assert!(!outage.is_zero() && outage < limit, "seed {}: {outage:?}", sim.seed);
            },
        );
    }
}

#[test]
fn cluster_without_vips_sends_no_requests() {
    simulate(
        1,
        |_| SimOptions {
            vips: 0,
            ..options(3, Topology::PLAIN, 10)
        },
        |sim| {
            // Only the free addresses that Services get next are probed.
            assert_eq!((sim.health_requests, &sim.rules.frame_kinds), (0, &["conflict"].into()));
            assert!(sim.rules.peak_frames <= 3, "{}", sim.rules.peak_frames);
        },
    );
}
