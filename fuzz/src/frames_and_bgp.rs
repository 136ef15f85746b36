//! Frames from the segment, and responses from the routing daemon, which contain texts of its neighbours.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use bgp::daemon_client::query_sessions;
use bgp::status::{DaemonKind, daemon_status, unadvertised_causes};
use futures::FutureExt;
use linux::neighbor::frame::{
    Mac, arp_probe, dad_solicitation, gratuitous_arp_reply, gratuitous_arp_request, parse_address_claim,
    unicast_solicitation, unsolicited_na,
};

/// The agent reads only the start of a frame.
const CAPTURE_BYTES: usize = 128;

/// A frame's claim consists of bytes of the frame, and the agent's own frames claim the intended address.
pub(crate) fn fuzz_frame(bytes: &[u8]) {
    let claimed = parse_address_claim(bytes);
    assert_eq!(parse_address_claim(&bytes[..bytes.len().min(CAPTURE_BYTES)]), claimed);
    if let Some((ip, mac)) = claimed {
        let octets = match ip {
            IpAddr::V4(ip) => ip.octets().to_vec(),
            IpAddr::V6(ip) => ip.octets().to_vec(),
        };
        assert!(bytes.windows(6).any(|part| part == mac));
        assert!(bytes.windows(octets.len()).any(|part| part == octets));
        // Padding by the driver does not change the claim.
        assert!(bytes.len() < 86 || parse_address_claim(&[bytes, &[0; 18]].concat()) == claimed);
    }

    let mut padded = [0; 38];
    padded.iter_mut().zip(bytes).for_each(|(byte, value)| *byte = *value);
    let mac = |offset: usize| -> Mac { *padded[offset..].first_chunk().unwrap() };
    let (mac, other_mac) = (mac(0), mac(6));
    let v4 = Ipv4Addr::from(*padded[12..].first_chunk::<4>().unwrap());
    let v6 = Ipv6Addr::from(*padded[16..].first_chunk::<16>().unwrap());

    let claims_v4 = (!v4.is_unspecified()).then_some((v4.into(), mac));
    assert_eq!(
        parse_address_claim(&gratuitous_arp_request(mac, v4)),
        Some((v4.into(), mac))
    );
    assert_eq!(parse_address_claim(&gratuitous_arp_reply(mac, v4)), claims_v4);
    assert_eq!(
        parse_address_claim(&arp_probe(mac, v4, Some(other_mac))),
        Some((v4.into(), mac))
    );
    assert_eq!(
        parse_address_claim(&unsolicited_na(mac, v6, mac[0] == 0)),
        Some((v6.into(), mac))
    );
    assert_eq!(
        parse_address_claim(&dad_solicitation(mac, v6, Some(other_mac))),
        Some((v6.into(), mac))
    );
    // A host that asks from an address of its own claims nothing.
    assert_eq!(
        parse_address_claim(&unicast_solicitation(mac, Ipv6Addr::LOCALHOST, v6, other_mac)),
        None
    );
}

/// Responses from BIRD at its control socket.
pub(crate) fn fuzz_bird_reply(bytes: &[u8]) {
    check_daemon_reply(DaemonKind::Bird, bytes);
}

/// Responses from FRR at the socket of its bgpd.
pub(crate) fn fuzz_frr_reply(bytes: &[u8]) {
    check_daemon_reply(DaemonKind::Frr, bytes);
}

fn check_daemon_reply(kind: DaemonKind, bytes: &[u8]) {
    let socket = tokio::io::join(bytes, tokio::io::sink());
    let state = query_sessions(kind, socket)
        .now_or_never()
        .expect("all bytes are there");

    let vips: BTreeSet<IpAddr> = [[10, 200, 0, 1].into(), Ipv6Addr::LOCALHOST.into()].into();
    assert!(unadvertised_causes(&vips, &state).keys().eq(&vips));
    let status = daemon_status(kind, &state, None);
    assert_eq!(daemon_status(kind, &state, Some(&status)), status);
    match &state {
        Ok(sessions) => assert!(status.problem.is_none() && status.sessions.len() <= sessions.len()),
        Err(error) => assert!(!error.is_empty() && status.problem.as_ref() == Some(error)),
    }
}
