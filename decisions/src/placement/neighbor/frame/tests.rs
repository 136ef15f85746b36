use super::*;

const MAC: Mac = [0x02, 0x42, 0xac, 0x11, 0x00, 0x02];

fn from_hex(hex: &str) -> Vec<u8> {
    let digits: Vec<u8> = hex.bytes().filter(u8::is_ascii_hexdigit).collect();
    digits
        .chunks(2)
        .map(|pair| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap())
        .collect()
}

#[test]
fn frames_match_rfc_layouts() {
    let v4 = Ipv4Addr::new(10, 31, 188, 64);
    let v6: Ipv6Addr = "2001:db8::64".parse().unwrap();
    let rows = [
        (
            "ARP announcement, RFC 5227 section 2.3",
            gratuitous_arp_request(MAC, v4).to_vec(),
            "ffffffffffff 0242ac110002 0806
             0001 0800 06 04 0001
             0242ac110002 0a1fbc40 000000000000 0a1fbc40",
        ),
        (
            "gratuitous ARP reply, RFC 5944 section 4.6",
            gratuitous_arp_reply(MAC, v4).to_vec(),
            "ffffffffffff 0242ac110002 0806
             0001 0800 06 04 0002
             0242ac110002 0a1fbc40 0242ac110002 0a1fbc40",
        ),
        (
            "unsolicited neighbour advertisement, RFC 4861 section 4.4",
            unsolicited_na(MAC, v6, false).to_vec(),
            "333300000001 0242ac110002 86dd
             60000000 0020 3a ff
             20010db8000000000000000000000064
             ff020000000000000000000000000001
             88 00 4c10 20000000
             20010db8000000000000000000000064
             02 01 0242ac110002",
        ),
        (
            "ARP probe, RFC 5227 section 2.1.1",
            arp_probe(MAC, v4, None).to_vec(),
            "ffffffffffff 0242ac110002 0806
             0001 0800 06 04 0001
             0242ac110002 00000000 000000000000 0a1fbc40",
        ),
        (
            "ARP probe to one host",
            arp_probe(MAC, v4, Some([2; 6])).to_vec(),
            "020202020202 0242ac110002 0806
             0001 0800 06 04 0001
             0242ac110002 00000000 000000000000 0a1fbc40",
        ),
        (
            "duplicate address detection, RFC 4862 section 5.4.2",
            dad_solicitation(MAC, v6, None).to_vec(),
            "3333ff000064 0242ac110002 86dd
             60000000 0018 3a ff
             00000000000000000000000000000000
             ff0200000000000000000001ff000064
             87 00 4c27 00000000
             20010db8000000000000000000000064",
        ),
        (
            "neighbour unreachability detection, RFC 4861 section 7.3",
            unicast_solicitation(MAC, "2001:db8::11".parse().unwrap(), v6, [2; 6]).to_vec(),
            "020202020202 0242ac110002 86dd
             60000000 0020 3a ff
             20010db8000000000000000000000011
             20010db8000000000000000000000064
             87 00 3f4a 00000000
             20010db8000000000000000000000064
             01 01 0242ac110002",
        ),
        (
            "the same from a router",
            unsolicited_na(MAC, v6, true).to_vec(),
            "333300000001 0242ac110002 86dd
             60000000 0020 3a ff
             20010db8000000000000000000000064
             ff020000000000000000000000000001
             88 00 cc0f a0000000
             20010db8000000000000000000000064
             02 01 0242ac110002",
        ),
    ];

    for (name, frame, expected) in rows {
        assert_eq!(frame, from_hex(expected), "{name}");
    }
}

/// The case's name, a frame, and the IP and MAC address that should be parsed from the frame.
type ClaimCase<'a> = (&'a str, &'a [u8], Option<(IpAddr, Mac)>);

#[test]
fn claims_are_parsed_from_all_frame_types() {
    let v4 = Ipv4Addr::new(10, 31, 188, 64);
    let v6: Ipv6Addr = "2001:db8::64".parse().unwrap();
    let other = [2; 6];
    let mut request = arp_probe(MAC, v4, None);
    request[28..32].copy_from_slice(&[10, 31, 0, 9]);
    let mut routed = unsolicited_na(MAC, v6, false);
    routed[21] = 254;
    let mut forwarded = unsolicited_na(MAC, v6, false);
    forwarded[6..12].copy_from_slice(&other);
    let mut without_option = unsolicited_na(MAC, v6, false).to_vec();
    without_option.truncate(78);
    let sender = IpAddr::from([10, 31, 0, 9]);

    let rows: [ClaimCase; 10] = [
        ("announcement", &gratuitous_arp_request(MAC, v4), Some((v4.into(), MAC))),
        ("reply", &gratuitous_arp_reply(MAC, v4), Some((v4.into(), MAC))),
        ("probe", &arp_probe(MAC, v4, None), Some((v4.into(), MAC))),
        ("a question claims who asks", &request, Some((sender, MAC))),
        ("advertisement", &unsolicited_na(MAC, v6, false), Some((v6.into(), MAC))),
        ("advertisement through a proxy", &forwarded, Some((v6.into(), MAC))),
        (
            "advertisement without a link-layer address",
            &without_option,
            Some((v6.into(), MAC)),
        ),
        (
            "duplicate address detection",
            &dad_solicitation(MAC, v6, None),
            Some((v6.into(), MAC)),
        ),
        ("through a router", &routed, None),
        ("nothing", &[], None),
    ];

    for (name, frame, expected) in rows {
        assert_eq!(parse_address_claim(frame), expected, "{name}");
    }
}

proptest::proptest! {
    #[test]
    fn parser_never_panics(kind in 0..2_usize, rest in proptest::collection::vec(proptest::num::u8::ANY, 0..100)) {
        let mut frame = vec![0; 12];
        frame.extend([[0x08, 0x06], [0x86, 0xdd]][kind]);
        frame.extend(rest);
        for length in 0..frame.len() {
            let _ = parse_address_claim(&frame[..length]);
        }
    }
}

#[test]
fn probes_are_told_apart_from_announcements() {
    let (mac, v4, v6) = (
        [2; 6],
        Ipv4Addr::new(192, 0, 2, 9),
        Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 9),
    );
    assert!(is_conflict_probe(&arp_probe(mac, v4, None)));
    assert!(is_conflict_probe(&dad_solicitation(mac, v6, None)));
    assert!(!is_conflict_probe(&gratuitous_arp_request(mac, v4)));
    assert!(!is_conflict_probe(&gratuitous_arp_reply(mac, v4)));
    assert!(!is_conflict_probe(&unsolicited_na(mac, v6, false)));
}
