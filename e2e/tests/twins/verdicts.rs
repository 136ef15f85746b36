//! Decides from counts whether a path is worse than its twin. kube-proxy chooses Pods at random, so a single attempt
//! shows little, and a suspicion is confirmed by bursts.

use std::time::Duration;

use super::traffic::{Attempt, DATAGRAM_INTERVAL, Outcome};

/// Two bursts this long never mistake a twin that fails a third of the time for a flawless one.
pub(super) const BURST_SIZE: u32 = 24;

/// The rounds at the end of a step that show how it has ended.
const LAST_ROUNDS: usize = 4;
/// The twin moves at once, so a path may lose fewer rounds than this. BGP's hold time costs up to three.
const OUTAGE_ROUNDS: usize = 5;
/// A path that fails a third of the time has this many losses in 98% of its bursts.
const BURST_LOSSES: usize = 3;
/// How much longer than its twin's a UDP session may go without a live Pod.
const MAX_UDP_LAG: Duration = Duration::from_secs(5);

fn is_worse(first: &Outcome, second: &Outcome) -> bool {
    match second {
        Outcome::Served(_) => !matches!(first, Outcome::Served(_)),
        Outcome::Refused => *first == Outcome::Unanswered,
        Outcome::Late(_) | Outcome::Unanswered => false,
    }
}

fn count_losses(attempts: &[Attempt]) -> usize {
    attempts.iter().filter(|it| is_worse(&it.ours, &it.twin)).count()
}

fn last_rounds(rounds: &[Attempt]) -> &[Attempt] {
    &rounds[rounds.len().saturating_sub(LAST_ROUNDS)..]
}

/// A busy machine delays both at random. The rounds that only the twin lost show how much, so they widen the margin.
pub(super) fn had_outage(rounds: &[Attempt]) -> bool {
    let wins = rounds.iter().filter(|it| is_worse(&it.twin, &it.ours)).count();
    count_losses(rounds) >= 2 * wins + OUTAGE_ROUNDS
}

pub(super) fn ended_with_losses(rounds: &[Attempt]) -> bool {
    count_losses(last_rounds(rounds)) > 0
}

pub(super) fn ended_unserved(rounds: &[Attempt]) -> bool {
    is_unserved(last_rounds(rounds))
}

pub(super) fn is_unserved(attempts: &[Attempt]) -> bool {
    attempts.iter().all(|it| it.ours.reply().is_none())
}

pub(super) fn is_twin_flawless(burst: &[Attempt]) -> bool {
    burst.iter().all(|it| matches!(it.twin, Outcome::Served(_))) || burst.iter().all(|it| it.twin == Outcome::Refused)
}

/// Whether the path fails beside a flawless twin, or serves nobody beside a twin that serves some.
pub(super) fn is_burst_worse(burst: &[Attempt]) -> bool {
    let losses = count_losses(burst);
    (is_twin_flawless(burst) && losses >= BURST_LOSSES) || (is_unserved(burst) && losses >= burst.len() / 4)
}

/// Compares the Pods that answered each datagram of two sessions. They are comparable only if they began on the same Pod.
pub(super) fn is_udp_session_worse(sessions: [&[Option<String>]; 2], is_live: impl Fn(&str) -> bool) -> bool {
    let [ours, twin] = sessions;
    let count_misses =
        |pods: &[Option<String>]| pods.iter().filter(|pod| !pod.as_deref().is_some_and(&is_live)).count();
    let tolerance = usize::try_from(MAX_UDP_LAG.as_millis() / DATAGRAM_INTERVAL.as_millis()).unwrap_or_default();
    let has_same_start = ours.first() == twin.first() && ours.first().is_some_and(Option::is_some);
    has_same_start && count_misses(ours) > count_misses(twin) + tolerance
}

/// Writes one letter for each outcome: served, late, refused, or a dot.
pub(super) fn describe(attempts: &[Attempt]) -> String {
    let letter = |outcome: &Outcome| match outcome {
        Outcome::Served(_) => 'S',
        Outcome::Late(_) => 'L',
        Outcome::Refused => 'R',
        Outcome::Unanswered => '.',
    };
    let (ours, twin): (String, String) = attempts.iter().map(|it| (letter(&it.ours), letter(&it.twin))).unzip();
    format!("{ours} beside {twin}")
}

#[cfg(test)]
mod tests {
    use super::super::traffic::Reply;
    use super::*;

    fn attempts(ours: &str, twin: &str) -> Vec<Attempt> {
        let reply = || Reply {
            pod: String::new(),
            source: None,
        };
        let outcome = |letter| match letter {
            'S' => Outcome::Served(reply()),
            'L' => Outcome::Late(reply()),
            'R' => Outcome::Refused,
            _ => Outcome::Unanswered,
        };
        let pairs = ours.chars().map(outcome).zip(twin.chars().map(outcome));
        pairs.map(|(ours, twin)| Attempt { ours, twin }).collect()
    }

    #[test]
    fn burst_is_worse_only_beside_a_clearly_better_twin() {
        for (ours, twin, expected) in [
            ("SS.SS.SS.SSS", "SSSSSSSSSSSS", true),
            ("LLLLLLLLLLLL", "SSSSSSSSSSSS", true),
            ("............", "RRRRRRRRRRRR", true),
            ("RRRRRRRRRRRR", "S..S..S..S..", true),
            ("SS.SSSSSSSSS", "SSSSSSSSSSSS", false),
            ("S.....S.....", "SS.SS.SS.SS.", false),
            ("SSSSSSSSSSSS", "RRRRRRRRRRRR", false),
            ("............", "............", false),
        ] {
            assert_eq!(is_burst_worse(&attempts(ours, twin)), expected, "{ours} beside {twin}");
        }
    }

    #[test]
    fn outage_is_longer_than_a_failover_and_than_the_twins() {
        assert!(had_outage(&attempts("S.....SSSS", "SSSSSSSSSS")));
        assert!(!had_outage(&attempts("S...SSSSSS", "SSSSSSSSSS")));
        assert!(!had_outage(&attempts("S.....SSSS", "SSSSSS...S")));
        assert!(!had_outage(&attempts("LSLSLLSLSLSLSLSLLS", "SLSSSSLSSSSSLSSSSL")));
    }
}
