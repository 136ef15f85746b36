use super::*;

const SECOND: Duration = Duration::from_secs(1);
const MAC: Mac = [2; 6];

/// Returns the probes that are due, and the time until the next one.
fn due_probes_at(
    detector: &mut ConflictDetector,
    now: Uptime,
    owned: &BTreeSet<LinkAddress>,
    pending: &BTreeSet<LinkAddress>,
) -> (Vec<LinkAddress>, Option<Duration>) {
    let (due, next_due) = detector.due_probes(now, &ReconcileScope::All, owned, pending);
    (due, next_due.into_iter().map(|(_, wait)| wait).min())
}

fn link_addresses(hosts: &[u8]) -> BTreeSet<LinkAddress> {
    hosts.iter().map(|host| (2, IpAddr::from([10, 0, 0, *host]))).collect()
}

/// Returns the IPs in `addresses` that a foreign host is using.
fn taken_addresses(detector: &ConflictDetector, addresses: &[LinkAddress]) -> Vec<IpAddr> {
    let is_taken = |address: &&LinkAddress| detector.foreign_host(**address).is_some();
    addresses.iter().filter(is_taken).map(|(_, ip)| *ip).collect()
}

#[test]
fn probe_repeats_only_while_address_is_taken() {
    let mut detector = ConflictDetector::default();
    let both = link_addresses(&[1, 2]);
    let (due, _) = due_probes_at(&mut detector, Uptime::from_secs(1), &both, &both);
    assert_eq!(due.len(), 2);
    assert_eq!(
        due_probes_at(&mut detector, Uptime::from_secs(1), &both, &both),
        (vec![], None),
        "the question is under way"
    );

    detector.record_results(
        Uptime::from_secs(2),
        &due,
        &BTreeMap::from([(IpAddr::from([10, 0, 0, 2]), MAC)]),
    );
    assert_eq!(
        detector.result_for(2, IpAddr::from([10, 0, 0, 1])),
        Some(ProbeResult::Free)
    );
    assert_eq!(
        detector.result_for(2, IpAddr::from([10, 0, 0, 2])),
        Some(ProbeResult::Taken(MAC))
    );

    let (due, next_due) = due_probes_at(&mut detector, Uptime::from_secs(7), &both, &link_addresses(&[2]));
    assert_eq!(
        (due.len(), next_due),
        (0, Some(DEFEND_INTERVAL.saturating_sub(5 * SECOND)))
    );
    let (due, _) = due_probes_at(
        &mut detector,
        Uptime::from_secs(2) + DEFEND_INTERVAL,
        &both,
        &link_addresses(&[2]),
    );
    assert_eq!(due.len(), 1);
    let ip = IpAddr::from([10, 0, 0, 2]);
    assert_eq!(
        detector.result_for(2, ip),
        Some(ProbeResult::Taken(MAC)),
        "until it is answered"
    );

    detector.record_results(Uptime::from_secs(60), &due, &BTreeMap::new());
    assert_eq!(detector.result_for(2, ip), Some(ProbeResult::Free));
}

#[test]
fn announced_address_is_rechecked_periodically() {
    let mut detector = ConflictDetector::default();
    let (single, none) = (link_addresses(&[1]), link_addresses(&[]));
    let ip = IpAddr::from([10, 0, 0, 1]);
    let mut now = Uptime::from_secs(1);
    assert_eq!(
        due_probes_at(&mut detector, now, &single, &none),
        (vec![], Some(FIRST_PROBE_DELAY))
    );

    for (wait, is_taken) in [
        (FIRST_PROBE_DELAY, false),
        (RECHECK_INTERVAL, true),
        (DEFEND_INTERVAL, true),
        (DEFEND_INTERVAL, false),
        (RECHECK_INTERVAL, false),
    ] {
        let (due, next_due) = due_probes_at(&mut detector, now, &single, &none);
        assert_eq!((due.len(), next_due), (0, Some(wait)));

        now += wait;
        let (due, _) = due_probes_at(&mut detector, now, &single, &none);
        assert_eq!(due.len(), 1, "after {wait:?}");
        let taken = is_taken.then_some((ip, MAC));
        detector.record_results(now, &due, &taken.into_iter().collect());
        assert_eq!(
            taken_addresses(&detector, &due),
            if is_taken { vec![ip] } else { vec![] }
        );
    }
}

#[test]
fn claims_are_checked_once_per_defend_interval() {
    let mut detector = ConflictDetector::default();
    let (single, none) = (link_addresses(&[1]), link_addresses(&[]));
    let (address, ip) = ((2, IpAddr::from([10, 0, 0, 1])), IpAddr::from([10, 0, 0, 1]));
    assert!(
        !detector.record_foreign_claim(Uptime::from_secs(1), address),
        "this node does not announce it"
    );
    due_probes_at(&mut detector, Uptime::from_secs(1), &single, &none);

    let mut checks = Vec::new();
    for now in (2..=32).step_by(3) {
        if detector.record_foreign_claim(Uptime::from_secs(now), address) {
            checks.push(now);
            assert!(
                !detector.record_foreign_claim(Uptime::from_secs(now), address),
                "the question is under way"
            );
            detector.record_results(Uptime::from_secs(now), &[address], &BTreeMap::from([(ip, MAC)]));
            assert_eq!(taken_addresses(&detector, &[address]), [ip]);
        }
    }
    assert_eq!(checks, [2, 14, 26]);

    // The host doesn't reply to probes.
    detector.record_results(Uptime::from_secs(40), &[address], &BTreeMap::new());
    assert_eq!(
        taken_addresses(&detector, &[address]),
        [ip],
        "it claimed the address eight seconds ago"
    );
    detector.record_results(Uptime::from_secs(32) + FOREIGN_CLAIM_TTL, &[address], &BTreeMap::new());
    assert_eq!(detector.result_for(2, ip), Some(ProbeResult::Free));

    // The claim came from a cluster node that took the VIP over.
    assert!(detector.record_foreign_claim(Uptime::from_secs(200), address));
    detector.record_results(Uptime::from_secs(201), &[address], &BTreeMap::new());
    assert_eq!(taken_addresses(&detector, &[address]), [] as [IpAddr; 0]);
}

#[test]
fn probes_are_batched() {
    let mut detector = ConflictDetector::default();
    let (single, three) = (link_addresses(&[1]), link_addresses(&[1, 2, 3]));
    assert_eq!(
        due_probes_at(&mut detector, Uptime::from_secs(1), &single, &single)
            .0
            .len(),
        1
    );
    let later = Uptime::from_secs(1) + Duration::from_millis(100);
    assert_eq!(
        due_probes_at(&mut detector, later, &three, &three),
        (vec![], Some(Duration::from_millis(150)))
    );
    assert_eq!(
        due_probes_at(&mut detector, Uptime::from_secs(1) + BATCH_INTERVAL, &three, &three)
            .0
            .len(),
        2
    );
}

#[test]
fn preprobe_result_is_used_and_rechecked() {
    let mut detector = ConflictDetector::default();
    let (single, none) = (link_addresses(&[1]), link_addresses(&[]));
    let ip = IpAddr::from([10, 0, 0, 1]);
    let (due, _) = detector.due_preprobes(Uptime::from_secs(1), &single);
    assert_eq!(due.len(), 1);
    assert_eq!(
        detector.due_preprobes(Uptime::from_secs(1), &single),
        (vec![], None),
        "the question is under way"
    );

    detector.record_results(Uptime::from_secs(2), &due, &BTreeMap::new());
    assert_eq!(detector.result_for(2, ip), Some(ProbeResult::Free));
    assert_eq!(
        detector.due_preprobes(Uptime::from_secs(3), &single),
        (vec![], Some(PREPROBE_INTERVAL.saturating_sub(SECOND)))
    );
    assert_eq!(
        detector
            .due_preprobes(Uptime::from_secs(2) + PREPROBE_INTERVAL, &single)
            .0
            .len(),
        1
    );
    detector.record_results(Uptime::from_secs(2) + PREPROBE_INTERVAL, &due, &BTreeMap::new());

    let now = Uptime::from_secs(60) + PREPROBE_INTERVAL;
    assert_eq!(due_probes_at(&mut detector, now, &single, &none).0.len(), 1);
    assert_eq!(detector.result_for(2, ip), Some(ProbeResult::Free), "meanwhile");
    assert_eq!(detector.due_preprobes(now, &single), (vec![], None), "a Service has it");
    let mut refuted = ConflictDetector {
        owned: detector.owned.clone(),
        ..ConflictDetector::default()
    };

    detector.record_results(now, &due, &BTreeMap::new());
    assert_eq!(
        due_probes_at(&mut detector, now, &single, &none),
        (vec![], Some(RECHECK_INTERVAL))
    );
    assert_eq!(detector.late_conflict_mac(2, ip), None);

    // A foreign host took the address after it was probed as a free pool address, but before it was probed as a VIP.
    for now in [now, now + DEFEND_INTERVAL] {
        refuted.record_results(now, &due, &BTreeMap::from([(ip, MAC)]));
        assert_eq!(refuted.late_conflict_mac(2, ip), Some(MAC));
        assert_eq!(
            due_probes_at(&mut refuted, now, &single, &single),
            (vec![], Some(DEFEND_INTERVAL))
        );
    }
    refuted.record_results(now, &due, &BTreeMap::new());
    assert_eq!(
        (refuted.late_conflict_mac(2, ip), refuted.result_for(2, ip)),
        (None, Some(ProbeResult::Free))
    );

    // Once a probe has confirmed that the VIP is free, a later conflict doesn't withdraw the VIP.
    refuted.record_results(now, &due, &BTreeMap::from([(ip, MAC)]));
    assert_eq!(refuted.late_conflict_mac(2, ip), None);
}

#[test]
fn assignment_waits_for_running_preprobe() {
    let mut detector = ConflictDetector::default();
    let single = link_addresses(&[1]);
    let (due, _) = detector.due_preprobes(Uptime::from_secs(1), &single);
    assert_eq!(
        due_probes_at(&mut detector, Uptime::from_secs(2), &single, &single),
        (vec![], None)
    );
    detector.record_results(
        Uptime::from_secs(2),
        &due,
        &BTreeMap::from([(IpAddr::from([10, 0, 0, 1]), MAC)]),
    );
    assert_eq!(
        detector.result_for(2, IpAddr::from([10, 0, 0, 1])),
        Some(ProbeResult::Taken(MAC))
    );
    assert_eq!(
        due_probes_at(&mut detector, Uptime::from_secs(2), &single, &single),
        (vec![], Some(DEFEND_INTERVAL))
    );
}

#[test]
fn preprobe_result_expires() {
    let mut detector = ConflictDetector::default();
    let (single, ip) = (link_addresses(&[1]), IpAddr::from([10, 0, 0, 1]));
    let (due, _) = detector.due_preprobes(Uptime::from_secs(1), &single);
    detector.record_results(Uptime::from_secs(1), &due, &BTreeMap::new());

    detector.expire(Uptime::ZERO + PREPROBE_RESULT_TTL);
    assert_eq!(detector.result_for(2, ip), Some(ProbeResult::Free));
    detector.expire(Uptime::from_secs(1) + PREPROBE_RESULT_TTL);
    assert_eq!(detector.result_for(2, ip), None);

    assert_eq!(
        detector
            .due_preprobes(Uptime::from_secs(1) + PREPROBE_RESULT_TTL, &single)
            .0
            .len(),
        1
    );
    detector.record_results(Uptime::from_secs(1) + PREPROBE_RESULT_TTL, &due, &BTreeMap::new());
    detector.due_preprobes(Uptime::from_secs(1) + PREPROBE_RESULT_TTL, &link_addresses(&[2]));
    assert_eq!(detector.result_for(2, ip), None, "it is not next any more");
}

#[test]
fn result_is_dropped_when_owner_changes() {
    let mut detector = ConflictDetector::default();
    let single = link_addresses(&[1]);
    let (due, _) = due_probes_at(&mut detector, Uptime::from_secs(1), &single, &single);
    detector.record_results(Uptime::from_secs(1), &due, &BTreeMap::new());

    let (ip, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
    for (scope, has_result) in [
        (ReconcileScope::Vips(BTreeSet::from([other])), true),
        (ReconcileScope::Vips(BTreeSet::from([ip])), false),
    ] {
        detector.due_probes(Uptime::from_secs(1), &scope, &link_addresses(&[]), &link_addresses(&[]));
        assert_eq!(detector.result_for(2, ip).is_some(), has_result, "{scope:?}");
    }

    detector.record_results(Uptime::from_secs(1), &due, &BTreeMap::new());
    detector.due_probes(
        Uptime::from_secs(1),
        &ReconcileScope::All,
        &link_addresses(&[]),
        &link_addresses(&[]),
    );
    assert_eq!(detector.result_for(2, ip), None);
}

#[test]
fn assumed_address_is_probed_at_once_and_can_be_refuted() {
    let mut detector = ConflictDetector::default();
    let (owned, ip) = (link_addresses(&[1]), IpAddr::from([10, 0, 0, 1]));
    detector.assume_free((2, ip));
    assert_eq!(detector.result_for(2, ip), Some(ProbeResult::Free));

    let (due, _) = due_probes_at(&mut detector, Uptime::from_secs(1), &owned, &BTreeSet::new());
    assert_eq!(due, [(2, ip)]);
    detector.record_results(Uptime::from_secs(2), &due, &BTreeMap::from([(ip, MAC)]));
    assert_eq!(detector.late_conflict_mac(2, ip), Some(MAC));
}

#[test]
fn retained_address_waits_until_it_would_have_expired() {
    let mut detector = ConflictDetector::default();
    let (owned, ip) = (link_addresses(&[1]), IpAddr::from([10, 0, 0, 1]));
    let lifetime = RETAINED_ADDRESS_SECONDS * SECOND;

    for (elapsed, reported) in [
        (Duration::ZERO, None),
        (RETAINED_REPORT_DELAY, Some(MAC)),
        (lifetime, Some(MAC)),
    ] {
        let (due, _) = due_probes_at(&mut detector, Uptime::ZERO + elapsed, &owned, &owned);
        assert_eq!(due, [(2, ip)]);
        assert!(detector.record_retained(Uptime::ZERO + elapsed, (2, ip), MAC));
        assert_eq!(detector.result_for(2, ip), None);
        assert_eq!(detector.retaining_node((2, ip)), reported);
    }
    assert!(!detector.record_retained(Uptime::ZERO + lifetime + SECOND, (2, ip), MAC));

    detector.record_results(Uptime::ZERO + lifetime + SECOND, &[(2, ip)], &BTreeMap::new());
    assert_eq!(detector.retaining_node((2, ip)), None);
}
