//! Messages that `lbnodeagent api-address` receives from any host on its link.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use control_plane_vip::election::{Election, ElectionInput, NodeRole, ServerHealth};
use control_plane_vip::message::{
    DecodeError, MAX_CLIENTS_PER_MESSAGE, MAX_MESSAGE_LEN, MessageBody, MessageCodec, PeerMessage,
};
use control_plane_vip::wake_schedule::WakeSchedule;
use decisions::Uptime;

const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 31, 0, 100));
const NODE: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 31, 0, 2));
const STEP_INTERVAL: Duration = Duration::from_millis(250);
/// Steps after the last message, until all of its effects must have ended.
const QUIET_STEPS: usize = 16;

/// The input is one datagram, and also lines of JSON that a node with the key sends one after the other.
pub(crate) fn fuzz_message(bytes: &[u8]) {
    let codec = MessageCodec::new(ADDRESS, &[b"8sb7ikA5qHwQQqxc".to_vec()]).unwrap();
    let keyless_codec = MessageCodec::new(ADDRESS, &[]).unwrap();
    assert!(codec.decode(bytes).is_err(), "the input has no valid signature");

    let mut messages = Vec::new();
    for line in bytes.split(|byte| *byte == b'\n') {
        assert!(codec.decode(&keyless_codec.sign(line)).is_err());

        let mut signed = codec.sign(line);
        match codec.decode(&signed) {
            Ok(message) => {
                assert!(signed.len() <= MAX_MESSAGE_LEN);
                check_message(&codec, &message);
                messages.push(message);
            }
            Err(error) => assert_eq!(error, DecodeError::Malformed),
        }

        let bit = line.iter().map(|byte| usize::from(*byte)).sum::<usize>() % (signed.len() * 8);
        signed[bit / 8] ^= 1 << (bit % 8);
        assert!(codec.decode(&signed).is_err());
    }

    for has_address in [false, true] {
        run_node(&messages, has_address);
    }
}

fn check_message(codec: &MessageCodec, message: &PeerMessage) {
    // JSON has shorter forms than the encoder's, such as an array for a struct.
    let encoded = codec.encode(message);
    if encoded.len() <= MAX_MESSAGE_LEN {
        assert_eq!(codec.decode(&encoded).as_ref(), Ok(message));
    }

    if let MessageBody::Clients(connections) = &message.body {
        assert!(connections.len() <= MAX_CLIENTS_PER_MESSAGE);
        for connection in connections {
            let ip = connection.0.ip().to_canonical();
            assert!(!ip.is_multicast() && !ip.is_loopback() && !ip.is_unspecified() && ip != Ipv4Addr::BROADCAST);
        }
    }
}

/// Passes one message a step to a node. No message may keep the node from holding the address once it is alone.
fn run_node(messages: &[PeerMessage], has_address: bool) {
    let mut now = Uptime::ZERO;
    let mut election = Election::new(now, NODE, has_address);
    let mut schedule = WakeSchedule::default();
    let mut listed = BTreeSet::new();
    let input = ElectionInput {
        health: ServerHealth::Ready,
        ..ElectionInput::default()
    };

    for message in messages.iter().map(Some).chain([None; QUIET_STEPS]) {
        now += STEP_INTERVAL;
        match message.map(|message| (message.sender, &message.body)) {
            Some((sender, MessageBody::Beacon(beacon))) => election.handle_beacon(now, sender, beacon.status),
            Some((_, MessageBody::Clients(connections))) => {
                schedule.record_list(now, connections);
                listed.extend(connections.iter().copied());
            }
            None => {}
        }
        if election.needs_conflict_check(now) {
            election.handle_free_address(now);
        }
        if election.needs_takeover_check() {
            election.confirm_takeover();
        }

        let is_holder = election.step(now, input).role.has_address();
        let work = schedule.poll(now, is_holder, election.other_holder().is_some());
        assert!(is_holder || (!work.should_announce && work.connections.is_empty()));
        assert!(work.connections.iter().all(|connection| listed.contains(connection)));
    }
    assert_eq!(election.status().role, NodeRole::Holder);
}
