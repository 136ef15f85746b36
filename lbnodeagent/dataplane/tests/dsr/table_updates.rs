//! The table is written, changed, repaired and removed.

use super::*;

#[test]
fn table_is_written_changed_repaired_and_removed() {
    in_namespace(async || {
        write_table(&DesiredTable::default());
        assert_eq!(run_nft("list ruleset"), "");
        // The table of an earlier release has another layout.
        run_nft("add table ip purelb-flows ; add set ip purelb-flows peers { type inet_service ; }");
        assert!(nft::read_all_counters().is_empty());

        let first = table_with_pods(&[0, 1, 2]);
        write_table(&first);
        let text = run_nft("list ruleset");
        for expected in [
            "table ip6 purelb-flows {",
            "10.200.0.1 . tcp . 80 expires",
            "10.200.0.1 . 443 expires",
            "jhash ip saddr . th sport mod 251 seed 0x5eed",
        ] {
            assert!(text.contains(expected), "{text}\n{expected}");
        }
        // Programs read it as JSON.
        serde_json::from_str::<serde_json::Value>(&run_nft("-j list ruleset")).unwrap();

        // An address more, and one family less. Flows stay known, also to the next agent.
        let flow = "192.0.2.1 . 1 . 10.200.0.1 . tcp . 80";
        run_nft(&format!("add element ip purelb-flows flows {{ {flow} : 0:1 }}"));
        let vip = first.vips[&address("10.200.0.1")].clone();
        let vips = ["10.200.0.1", "10.200.0.2"].map(|ip| (address(ip), vip.clone()));
        let second = first.clone().with(|desired| desired.vips = vips.into());
        apply_table(&second, Some(&first), MINUTE).unwrap();
        let rules = run_nft("--terse list ruleset");
        write_table(&second);
        let text = run_nft("list ruleset");
        assert!(
            text.contains("10.200.0.2 . tcp . 80") && text.contains(flow) && !text.contains("ip6 "),
            "{text}"
        );
        assert_eq!(run_nft("--terse list ruleset"), rules);

        for damage in ["flush table ip purelb-flows", "flush ruleset"] {
            run_nft(damage);
            assert_eq!(OwnedTable::Dsr.read_fingerprint().unwrap().0, [], "{damage}");
            write_table(&second);
            assert_eq!(nft::read_all_counters().len(), 1, "{damage}");
        }
        apply_table(&DesiredTable::default(), Some(&second), MINUTE).unwrap();
        assert_eq!(run_nft("list ruleset"), "");

        // Addresses expire by themselves.
        apply_table(&first, None, Duration::from_secs(1)).unwrap();
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert!(!run_nft("list ruleset").contains("10.200.0.1 "));
    });
}

/// Older kernels accept the table there.
#[test]
fn user_namespace_gets_table_or_cause() {
    common::in_user_namespace("table_updates::user_namespace_gets_table_or_cause", || {
        match apply_table(&table_with_pods(&[1]), None, MINUTE) {
            Ok(()) => assert_eq!(nft::read_all_counters().len(), 2),
            Err(error) => assert!(error.to_string().contains("packets in a user namespace"), "{error}"),
        }
        assert!(!run_nft("list tables").contains("purelb-trial"));
    });
}

#[test]
fn table_without_later_sets_keeps_its_flows() {
    in_namespace(async || {
        let desired = table_with_pods(&[0, 1, 2]);
        write_table(&desired);
        let rules = run_nft("--terse list table ip6 purelb-flows").lines().count();
        let flow = "2001:db8:1::1 . 1 . fd00:200::1 . udp . 53";
        run_nft(&format!("add element ip6 purelb-flows flows {{ {flow} : 0:1 }}"));

        run_nft("flush table ip6 purelb-flows");
        for object in [
            "map repeats",
            "set contests",
            "chain before-conntrack",
            "chain resolve-contest",
        ] {
            run_nft(&format!("delete {}", object.replace(' ', " ip6 purelb-flows ")));
        }
        write_table(&desired);
        assert!(run_nft("list map ip6 purelb-flows flows").contains(flow));
        assert_eq!(run_nft("--terse list table ip6 purelb-flows").lines().count(), rules);

        // A chain of an earlier release loses its rules, and stays for a rollback.
        run_nft("add chain ip6 purelb-flows here ; add rule ip6 purelb-flows here counter");
        write_table(&desired);
        assert!(!run_nft("list chain ip6 purelb-flows here").contains("counter"));
        assert!(run_nft("list map ip6 purelb-flows flows").contains(flow));
    });
}

/// The largest segment, by both families: more messages than a socket's buffer has room for replies.
#[test]
fn kernel_accepts_max_peers_and_ports() {
    in_namespace(async || {
        let max_peers = u8::try_from(MAX_PEERS).unwrap();
        let largest = table_with_peers(max_peers, &(0..=max_peers).collect::<Vec<_>>()).with_vips(|vip| {
            vip.ports = (1..=1_000)
                .map(|port| ForwardedPort {
                    port,
                    ..vip.ports[1].clone()
                })
                .collect();
        });
        write_table(&largest);

        let list_object =
            |kind: &str, family: &str, name: &str| run_nft(&format!("list {kind} {family} purelb-flows {name}"));
        for family in ["ip", "ip6"] {
            assert_eq!(list_object("map", family, "peers").matches("02:00").count(), MAX_PEERS);
            assert_eq!(list_object("set", family, "quic").matches("expires").count(), 1_000);
            assert_eq!(list_object("map", family, "services").matches("expires").count(), 1_000);
        }
        let fewer = largest.clone().with(|desired| _ = desired.nodes.peers.pop());
        apply_table(&fewer, Some(&largest), MINUTE).unwrap();

        // A rejection is read even if the errors overflow the buffer, and nothing is changed.
        run_nft("delete table ip6 purelb-flows");
        let error = apply_table(&largest, Some(&fewer), MINUTE).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::NotFound, "{error}");
        assert_eq!(
            list_object("map", "ip", "peers").matches("02:00").count(),
            MAX_PEERS - 1
        );
    });
}
