use super::*;

fn timestamp(second: i64) -> Timestamp {
    Timestamp::from_second(1_700_000_000 + second).unwrap()
}

fn ip(number: u32) -> IpAddr {
    std::net::Ipv4Addr::from(0x0a00_0000 + number).into()
}

fn service_key(number: u32) -> ServiceKey {
    ServiceKey::new("shop", format!("web{number}"))
}

fn numbered_address(number: u32) -> Vec<(IpAddr, Option<String>)> {
    vec![(ip(number), Some("default".to_owned()))]
}

/// An in-memory stand-in for the history's `ConfigMap`s.
#[derive(Default)]
struct FakeConfigMapStore {
    stored: BTreeMap<(usize, usize), StoredSegment>,
    writes: usize,
}

impl FakeConfigMapStore {
    fn save(&mut self, history: &mut AddressHistory) {
        for write in history.take_unsaved() {
            self.writes += 1;
            let stored_version = self.stored.get(&write.slot).and_then(|saved| saved.version.clone());
            assert_eq!(
                stored_version, write.contents.version,
                "written over what it was not made from"
            );
            assert!(
                write.contents.entries.len() <= MAX_SEGMENT_BYTES
                    && write.contents.entries.lines().count() <= MAX_SEGMENT_ENTRIES
            );
            let version = Some(self.writes.to_string());
            self.stored.insert(
                write.slot,
                StoredSegment {
                    version: version.clone(),
                    ..write.contents
                },
            );
            history.finish_write(write.slot, version);
        }
    }

    fn list(&self) -> Vec<StoredSegment> {
        let slots = (0..RING_NAMES.len()).flat_map(|ring| (0..SEGMENTS_PER_RING).map(move |slot| (ring, slot)));
        slots
            .map(|slot| self.stored.get(&slot).cloned().unwrap_or_default())
            .collect()
    }

    fn start_allocator(&self, held: impl IntoIterator<Item = (ServiceKey, u32, i64)>, now: i64) -> AddressHistory {
        let mut history = AddressHistory::default();
        for (key, number, since) in held {
            assert!(!history.record_addresses(&key, &numbered_address(number), Some(timestamp(since)), timestamp(now)));
        }
        history.load(self.list(), timestamp(now));
        history
    }
}

fn history_lines(history: &AddressHistory) -> Vec<String> {
    let line = |entry: &HistoryEntry| {
        let seconds = entry.time.as_second() - 1_700_000_000;
        let ip = entry.ip;
        match &entry.event {
            HistoryEvent::Given { service, noticed, .. } => format!("{seconds} {ip} given {service} {noticed}"),
            HistoryEvent::Taken { service, noticed } => format!("{seconds} {ip} taken {service} {noticed}"),
            HistoryEvent::Moved { from, to, cause, .. } => format!("{seconds} {ip} {from:?} {to} {cause}"),
        }
    };
    history.entries().map(line).collect()
}

#[test]
fn assignments_survive_restart() {
    let mut server = FakeConfigMapStore::default();
    let mut history = server.start_allocator([], 0);

    assert!(history.record_addresses(&service_key(1), &numbered_address(1), None, timestamp(1)));
    assert!(!history.record_addresses(&service_key(1), &numbered_address(1), None, timestamp(2)));
    assert!(history.record_addresses(&service_key(1), &numbered_address(2), None, timestamp(3)));
    server.save(&mut history);

    let expected = [
        "1 10.0.0.1 given shop/web1 false",
        "3 10.0.0.1 taken shop/web1 false",
        "3 10.0.0.2 given shop/web1 false",
    ];
    assert_eq!(history_lines(&history), expected);

    // A restarted allocator finds no changes to record.
    let mut restarted = server.start_allocator([(service_key(1), 2, 1)], 10);
    assert_eq!(history_lines(&restarted), expected);
    assert_eq!(restarted.take_unsaved(), []);
    assert!(restarted.record_addresses(&service_key(1), &[], None, timestamp(11)));
    assert_eq!(
        history_lines(&restarted).last().unwrap(),
        "11 10.0.0.2 taken shop/web1 false"
    );
}

#[test]
fn unsaved_changes_are_detected_at_startup() {
    let mut server = FakeConfigMapStore::default();
    let mut history = server.start_allocator([(service_key(1), 1, -50)], 0);
    assert_eq!(history_lines(&history), ["-50 10.0.0.1 given shop/web1 true"]);

    history.record_addresses(&service_key(2), &numbered_address(2), None, timestamp(5));
    server.save(&mut history);

    // While the allocator was down, web1 lost its address, web2 changed its address, and web3 got an address.
    let restarted = server.start_allocator([(service_key(3), 3, 20), (service_key(2), 4, 5)], 30);
    assert_eq!(
        history_lines(&restarted)[2..],
        [
            "20 10.0.0.3 given shop/web3 true",
            "30 10.0.0.4 given shop/web2 true",
            "30 10.0.0.1 taken shop/web1 true",
            "30 10.0.0.2 taken shop/web2 true"
        ]
    );
}

#[test]
fn full_ring_keeps_latest_entries() {
    let mut server = FakeConfigMapStore::default();
    let mut history = server.start_allocator([], 0);

    for number in 0..20_000 {
        history.record_addresses(
            &service_key(number),
            &numbered_address(number),
            None,
            timestamp(number.into()),
        );
        if number % 700 == 0 {
            server.save(&mut history);
        }
    }
    server.save(&mut history);

    let bytes: usize = server.stored.values().map(|saved| saved.entries.len()).sum();
    assert!(bytes <= SEGMENTS_PER_RING * MAX_SEGMENT_BYTES, "{bytes}");
    assert_eq!(server.stored.len(), SEGMENTS_PER_RING);
    let lines = history_lines(&history);
    assert!(
        (3 * MAX_SEGMENT_ENTRIES..=SEGMENTS_PER_RING * MAX_SEGMENT_ENTRIES).contains(&lines.len()),
        "{}",
        lines.len()
    );
    assert!(lines.last().unwrap().starts_with("19999 "), "{lines:?}");
    let sorted = history.entries().map(|entry| entry.time).collect::<Vec<_>>();
    assert!(sorted.is_sorted());

    // Assignments that were evicted from the history are not recorded again.
    let held = (0..20_000).map(|number| (service_key(number), number, i64::from(number)));
    let mut restarted = server.start_allocator(held, 30_000);
    assert_eq!(history_lines(&restarted), lines);
    assert_eq!(restarted.take_unsaved(), []);
}

#[test]
fn busy_namespace_evicts_only_own_entries() {
    let mut server = FakeConfigMapStore::default();
    let mut history = server.start_allocator([], 0);

    history.record_addresses(&service_key(1), &numbered_address(1), None, timestamp(0));
    let busy = ServiceKey::new("busy", "b".repeat(60));
    for number in 1..10_000 {
        let addresses = if number % 2 == 0 {
            Vec::new()
        } else {
            numbered_address(2)
        };
        history.record_addresses(&busy, &addresses, None, timestamp(number));
    }
    history.record_addresses(&service_key(2), &numbered_address(3), None, timestamp(30_000));
    server.save(&mut history);

    let lines = history_lines(&history);
    let shop_lines: Vec<&String> = lines.iter().filter(|line| line.contains("shop/")).collect();
    assert_eq!(
        shop_lines,
        [
            "0 10.0.0.1 given shop/web1 false",
            "30000 10.0.0.3 given shop/web2 false"
        ]
    );
    assert!(lines.len() > 2 * MAX_SEGMENT_ENTRIES, "{}", lines.len());
    assert!(history.entries().map(|entry| entry.time).is_sorted());

    // A restarted allocator loads the same history, and adds nothing.
    let mut restarted = server.start_allocator(
        [(service_key(1), 1, 0), (service_key(2), 3, 30_000), (busy, 2, 9_999)],
        40_000,
    );
    assert_eq!(history_lines(&restarted), lines);
    assert_eq!(restarted.take_unsaved(), []);
}

#[test]
fn busy_node_evicts_only_own_moves() {
    let move_report = |second: i64| VipMoveReport {
        time: timestamp(second),
        ip: ip(1),
        from: None,
        cause: "silent".to_owned(),
        milliseconds: None,
    };

    let mut history = FakeConfigMapStore::default().start_allocator([], 0);
    let quiet: Vec<VipMoveReport> = (0..50).map(move_report).collect();
    assert!(history.record_moves("quiet", &quiet, timestamp(100)));
    for second in 100..8_000 {
        history.record_moves("busy", &[move_report(second)], timestamp(second));
    }

    let count = |history: &AddressHistory| history.entries().filter(|entry| entry.quota_owner() == "quiet").count();
    assert_eq!(count(&history), 50);
    assert!(
        !history.record_moves("quiet", &quiet, timestamp(20_000)),
        "it is known already"
    );
    assert!(
        !history.record_moves("busy", &[move_report(100)], timestamp(20_000)),
        "it was forgotten"
    );
}

#[test]
fn burst_of_entries_needs_few_writes() {
    let mut server = FakeConfigMapStore::default();
    let mut history = server.start_allocator([], 0);
    for number in 0..2_000 {
        history.record_addresses(&service_key(number), &numbered_address(number), None, timestamp(1));
    }
    server.save(&mut history);
    assert!(server.writes <= 3, "{}", server.writes);
}

#[test]
fn moves_are_unique_and_evict_only_moves() {
    let move_report = |second: i64, number: u32| VipMoveReport {
        time: timestamp(second),
        ip: ip(number),
        from: Some("a".repeat(1_000)),
        cause: "silent".repeat(100),
        milliseconds: Some(101),
    };

    let mut server = FakeConfigMapStore::default();
    let mut history = server.start_allocator([(service_key(1), 1, 0)], 0);
    assert!(history.record_moves(
        "b",
        &[move_report(7, 1), move_report(5, 2), move_report(10_000, 3)],
        timestamp(8)
    ));
    assert!(!history.record_moves("b", &[move_report(5, 2), move_report(7, 1)], timestamp(9)));

    let lines = history_lines(&history);
    assert!(
        lines[1].starts_with("5 10.0.0.2 ") && lines[2].starts_with("7 10.0.0.1 "),
        "{lines:?}"
    );
    assert_eq!(lines.len(), 3);

    server.save(&mut history);
    let mut restarted = server.start_allocator([(service_key(1), 1, 0)], 20);
    assert!(
        !restarted.record_moves("b", &[move_report(7, 1), move_report(5, 2)], timestamp(20)),
        "it is known already"
    );

    for number in 0..10_000 {
        restarted.record_moves(
            "b",
            &[move_report(20 + i64::from(number), number)],
            timestamp(20 + i64::from(number)),
        );
    }
    server.save(&mut restarted);

    assert_eq!(history_lines(&restarted)[0], lines[0]);
    let bytes: usize = server.stored.values().map(|saved| saved.entries.len()).sum();
    assert!(bytes <= (SEGMENTS_PER_RING + 1) * MAX_SEGMENT_BYTES, "{bytes}");
    // An evicted move isn't recorded again if the node repeats its report.
    assert!(!restarted.record_moves("b", &[move_report(7, 1)], timestamp(20_000)));
    assert!(restarted.seen_moves.len() <= SEGMENTS_PER_RING * MAX_SEGMENT_ENTRIES);
}

#[test]
fn failed_write_is_retried_bad_lines_skipped() {
    let mut history = AddressHistory::default();
    let valid = r#"{"time":"2026-01-01T00:00:00Z","ip":"10.0.0.1","what":"given","service":"a/b"}"#;
    let broken = StoredSegment {
        entries: format!("nonsense\n{valid}\n{{}}\n"),
        ..StoredSegment::default()
    };

    assert!(history.load(vec![broken], timestamp(0)), "nobody has it any more");
    let writes = history.take_unsaved();
    assert_eq!((writes.len(), writes[0].slot), (1, (0, 0)));
    assert_eq!(history.take_unsaved(), []);

    history.finish_write(writes[0].slot, None);
    assert_eq!(history.take_unsaved(), writes);
    assert_eq!(config_map_names().count(), RING_NAMES.len() * SEGMENTS_PER_RING);
    assert_eq!(config_map_names().next().unwrap(), "purelb-history-given-0");
}
