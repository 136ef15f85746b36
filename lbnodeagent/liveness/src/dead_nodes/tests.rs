use super::*;
use crate::detector::ProbeTarget;
use crate::gossip::{Member, NodeMeta};

const NOW: Uptime = Uptime::from_secs(100);
const SECOND: Duration = Duration::from_secs(1);
const RESET_AFTER: Option<Duration> = Some(Duration::from_secs(30));

fn live_members(names: &[&str]) -> LiveMembers {
    let member = |name: &&str| {
        let member = Member {
            name: (*name).to_owned(),
            addr: "10.0.0.1:7934".parse().unwrap(),
            meta: NodeMeta::default(),
        };
        ((*name).to_owned(), member)
    };
    names.iter().map(member).collect()
}

fn peer_states(states: &[(&str, u32, PeerState)]) -> PeerStates {
    let entry = |(node, link, state): &(&str, u32, PeerState)| {
        let target = ProbeTarget {
            node: (*node).to_owned(),
            link: *link,
            address: [10, 0, 0, 1].into(),
        };
        (target, *state)
    };
    states.iter().map(entry).collect()
}

#[test]
fn silent_node_without_probe_reply_is_dead() {
    let silent = [("a", 1, PeerState::Silent)];
    for (name, is_member, states, answer, expected) in [
        ("a member", true, &[][..], None, false),
        ("silent, not probed yet", true, &silent, None, true),
        ("silent, answers the probe", true, &silent, Some(true), false),
        ("silent, fails the probe", true, &silent, Some(false), true),
        (
            "answers on another link",
            true,
            &[("a", 1, PeerState::Silent), ("a", 2, PeerState::Node)],
            None,
            false,
        ),
        ("left the gossip, not probed yet", false, &[], None, false),
        ("left the gossip, answers the probe", false, &[], Some(true), false),
        ("left the gossip, fails the probe", false, &[], Some(false), true),
    ] {
        let mut detector = DeadNodeDetector::default();
        let node_exists = |_: &str| true;
        detector.update_suspects(
            NOW,
            "this",
            &live_members(&["this", "a"]),
            &PeerStates::new(),
            node_exists,
        );

        let member_names = if is_member { &["this", "a"][..] } else { &["this"] };
        let now = NOW + SECOND;
        detector.update_suspects(
            now,
            "this",
            &live_members(member_names),
            &peer_states(states),
            node_exists,
        );
        let results = answer.map(|answer| ("a".to_owned(), (now, answer)));
        let results: SuspectProbeResults = results.into_iter().collect();

        let (dead, _) = detector.find_dead_nodes(now, &results, RESET_AFTER);
        assert_eq!(detector.dead_names(&dead).eq(["a"]), expected, "{name}");
        assert!(dead.resetting.is_empty(), "{name}");

        // A deleted Node is no longer a suspect.
        detector.update_suspects(now, "this", &live_members(&["this"]), &peer_states(states), |_| false);
        assert!(detector.suspects().is_empty(), "{name}");
    }
}

#[test]
fn unheard_suspect_gets_no_new_connections_until_it_is_probed() {
    let unheard = [("a", 1, PeerState::Unheard)];
    let answers_elsewhere = [("a", 1, PeerState::Unheard), ("a", 2, PeerState::Node)];
    // The last column has the numbers of dead nodes and of unreachable IP families.
    for (name, is_member, states, answer, expected) in [
        ("a member", true, &unheard[..], None, (0, 0)),
        ("not probed yet", false, &unheard, None, (0, 2)),
        ("answers the probe", false, &unheard, Some(true), (0, 0)),
        ("fails the probe", false, &unheard, Some(false), (1, 0)),
        ("answers on another link", false, &answers_elsewhere, None, (0, 0)),
    ] {
        let mut detector = DeadNodeDetector::default();
        let member_names = if is_member { &["this", "a"][..] } else { &["this"] };
        for names in [&["this", "a"], member_names] {
            detector.update_suspects(NOW, "this", &live_members(names), &peer_states(states), |_| true);
        }

        let results = SuspectProbeResults::from_iter(answer.map(|answer| ("a".to_owned(), (NOW, answer))));
        let (dead, _) = detector.find_dead_nodes(NOW, &results, RESET_AFTER);
        assert_eq!((dead.nodes.len(), dead.unreachable.len()), expected, "{name}");
    }
}

#[test]
fn reset_needs_delay_and_current_probe_result() {
    let mut detector = DeadNodeDetector::default();
    let node_exists = |_: &str| true;
    let (all_members, only_local) = (live_members(&["this", "a"]), live_members(&["this"]));
    detector.update_suspects(NOW, "this", &all_members, &PeerStates::new(), node_exists);
    detector.update_suspects(NOW, "this", &only_local, &PeerStates::new(), node_exists);
    let results = |since| SuspectProbeResults::from([("a".to_owned(), (since, false))]);

    let (dead, recheck_in) = detector.find_dead_nodes(NOW + SECOND, &results(NOW), RESET_AFTER);
    assert_eq!(
        (dead.nodes.len(), dead.resetting.len(), recheck_in),
        (1, 0, Some(SECOND * 29))
    );
    let (dead, recheck_in) = detector.find_dead_nodes(NOW + SECOND * 30, &results(NOW), RESET_AFTER);
    assert_eq!((dead.resetting.len(), recheck_in), (1, None));
    let (dead, recheck_in) = detector.find_dead_nodes(NOW + SECOND * 99, &results(NOW), None);
    assert_eq!(
        (dead.nodes.len(), dead.resetting.len(), recheck_in),
        (1, 0, None),
        "resets are turned off"
    );

    // The node returns, and fails again.
    detector.update_suspects(NOW + SECOND * 99, "this", &all_members, &PeerStates::new(), node_exists);
    assert!(detector.suspects().is_empty());
    detector.update_suspects(NOW + SECOND * 100, "this", &only_local, &PeerStates::new(), node_exists);
    assert!(
        detector
            .find_dead_nodes(NOW + SECOND * 100, &results(NOW), RESET_AFTER)
            .0
            .nodes
            .is_empty()
    );
}

#[test]
fn dead_node_recovers_by_agent_or_after_delay() {
    let mut detector = DeadNodeDetector::default();
    let node_exists = |_: &str| true;
    let (all_members, only_local) = (live_members(&["this", "a"]), live_members(&["this"]));
    detector.update_suspects(NOW, "this", &all_members, &PeerStates::new(), node_exists);
    detector.update_suspects(NOW, "this", &only_local, &PeerStates::new(), node_exists);
    let results = |answer| SuspectProbeResults::from([("a".to_owned(), (NOW, answer))]);
    let mut dead = |seconds, answer| {
        let (dead, recheck_in) = detector.find_dead_nodes(NOW + SECOND * seconds, &results(answer), RESET_AFTER);
        (dead.nodes.len(), dead.resetting.len(), recheck_in)
    };

    assert_eq!(dead(40, false), (1, 1, None));
    assert_eq!(
        dead(41, true),
        (1, 0, Some(RECOVERY_DELAY)),
        "nothing is reset any more"
    );
    assert_eq!(dead(50, false), (1, 1, None), "not for long");
    assert_eq!(dead(51, true), (1, 0, Some(RECOVERY_DELAY)));
    assert_eq!(dead(81, true), (0, 0, None));
    assert_eq!(dead(82, true), (0, 0, None));
    assert_eq!(dead(83, false), (1, 1, None));

    detector.update_suspects(NOW + SECOND * 84, "this", &all_members, &PeerStates::new(), node_exists);
    assert!(detector.suspects().is_empty() && detector.recovering.is_empty());
}
