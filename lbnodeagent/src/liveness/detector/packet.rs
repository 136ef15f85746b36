//! Packets of the failure detector: 52 bytes over UDP, authenticated with the gossip keys.
//!
//! This module owns the encoding and its keys, without sockets and time. Without a key nobody can create a packet, and
//! a captured one is worthless: a reply counts only for a pending probe of this very process, and a probe or an alert
//! is accepted once.

use std::time::Duration;

use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};

use crate::liveness::members::GossipKeys;

/// The UDP port on which agents receive these packets.
pub const DETECTOR_PORT: u16 = 7935;

/// Length of a packet in bytes.
///
/// Version (1), kind (1), flags (1, bit 0: has taken over), the time of a probe or an alert in `TIME_UNIT` or the
/// penalty of a reply (1), session (8), sequence (8), the probed or missing node as the first 16 bytes of its name's
/// SHA-256, and the first 16 bytes of the HMAC-SHA-256 of all that. Integers are big endian. Padding may follow.
pub const PACKET_LEN: usize = 52;
const BODY_LEN: usize = 36;
pub(crate) const TAG_LEN: usize = 16;
const VERSION: u8 = 1;
const TIME_UNIT: Duration = Duration::from_millis(10);
const FLAG_TAKEN_OVER: u8 = 1;
/// Purpose of the derived key, which differs from the one that encrypts gossip.
const KEY_DERIVATION_LABEL: &[u8] = b"purelb.io standby watch 1";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketKind {
    /// A probe, and the interval of its replies; zero: one reply. See [`truncate_time`].
    Probe(Duration),
    /// A reply, with the sender's penalty in the subnet.
    Answer(u8),
    /// An alert: a node has not replied for this long. See [`truncate_time`].
    Alert(Duration),
}

impl PacketKind {
    fn to_bytes(self) -> (u8, u8) {
        match self {
            Self::Probe(answer_interval) => (1, to_time_units(answer_interval)),
            Self::Answer(penalty) => (2, penalty),
            Self::Alert(silence) => (3, to_time_units(silence)),
        }
    }

    fn from_bytes(kind: u8, value: u8) -> Option<Self> {
        let time = TIME_UNIT * u32::from(value);
        match kind {
            1 => Some(Self::Probe(time)),
            2 => Some(Self::Answer(value)),
            3 => Some(Self::Alert(time)),
            _ => None,
        }
    }
}

fn to_time_units(time: Duration) -> u8 {
    u8::try_from(time.as_millis() / TIME_UNIT.as_millis()).unwrap_or(u8::MAX)
}

/// A time as packets encode it: up to 2.55 s, in hundredths of a second.
pub fn truncate_time(time: Duration) -> Duration {
    TIME_UNIT * u32::from(to_time_units(time))
}

/// A probe, a reply, or an alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DetectorPacket {
    pub kind: PacketKind,
    /// The sender of the probe has announced VIPs of the other node.
    pub has_taken_over: bool,
    /// A random number that the probing process chooses when it starts.
    pub session: u64,
    /// Sequence number of the probe or alert.
    pub sequence: u64,
    /// The probed or missing node, see [`node_id`].
    pub node: [u8; 16],
}

/// A node name in a packet.
pub fn node_id(name: &str) -> [u8; 16] {
    first_bytes(&Sha256::digest(name))
}

/// Keys of the packets: the first one signs, all verify.
#[derive(Clone)]
pub struct PacketKeys(Vec<Hmac<Sha256>>);

impl std::fmt::Debug for PacketKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PacketKeys({})", self.0.len())
    }
}

impl PacketKeys {
    /// Derives them from the gossip keys.
    pub fn new(keys: &GossipKeys) -> Self {
        Self(keys.raw_keys().filter_map(derive_key).collect())
    }

    pub(crate) fn sign(&self, body: &[u8]) -> [u8; TAG_LEN] {
        let hmac = self.0.first().map(|key| key.clone().chain_update(body));
        hmac.map_or([0; TAG_LEN], |hmac| first_bytes(&hmac.finalize().into_bytes()))
    }

    pub(crate) fn verify(&self, body: &[u8], tag: &[u8]) -> bool {
        let mut hmacs = self.0.iter().map(|key| key.clone().chain_update(body));
        tag.len() == TAG_LEN && hmacs.any(|hmac| hmac.verify_truncated_left(tag).is_ok())
    }
}

fn derive_key(gossip_key: &[u8]) -> Option<Hmac<Sha256>> {
    let hmac = Hmac::<Sha256>::new_from_slice(gossip_key).ok()?;
    let derived = hmac.chain_update(KEY_DERIVATION_LABEL).finalize();
    Hmac::new_from_slice(&derived.into_bytes()).ok()
}

impl DetectorPacket {
    pub fn encode(&self, keys: &PacketKeys) -> [u8; PACKET_LEN] {
        let (kind, time) = self.kind.to_bytes();
        let flags = if self.has_taken_over { FLAG_TAKEN_OVER } else { 0 };
        let mut body = Vec::with_capacity(PACKET_LEN);
        body.extend([VERSION, kind, flags, time]);
        body.extend(self.session.to_be_bytes());
        body.extend(self.sequence.to_be_bytes());
        body.extend(self.node);
        body.extend(keys.sign(&body));
        first_bytes(&body)
    }

    /// Decodes a received packet; `None` if none of the keys has signed it, or its kind is unknown.
    pub fn decode(bytes: &[u8], keys: &PacketKeys) -> Option<Self> {
        let (body, tag) = bytes.split_first_chunk::<BODY_LEN>()?;
        if !keys.verify(body, tag) {
            return None;
        }

        let (header, rest) = body.split_first_chunk::<4>()?;
        let (session, rest) = rest.split_first_chunk::<8>()?;
        let (sequence, node) = rest.split_first_chunk::<8>()?;
        let [version, kind, flags, time] = *header;
        let kind = PacketKind::from_bytes(kind, time).filter(|_| version == VERSION)?;
        Some(Self {
            kind,
            has_taken_over: flags & FLAG_TAKEN_OVER != 0,
            session: u64::from_be_bytes(*session),
            sequence: u64::from_be_bytes(*sequence),
            node: first_bytes(node),
        })
    }
}

/// All zeros if there are fewer than `N` bytes.
fn first_bytes<const N: usize>(bytes: &[u8]) -> [u8; N] {
    bytes.first_chunk().copied().unwrap_or([0; N])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn keys(primary: u8, secondary: &[u8]) -> PacketKeys {
        let secondary: Vec<[u8; 16]> = secondary.iter().map(|byte| [*byte; 16]).collect();
        PacketKeys::new(&GossipKeys::new(&[primary; 16], secondary.iter().map(<[u8; 16]>::as_slice)).unwrap())
    }

    const PACKET: DetectorPacket = DetectorPacket {
        kind: PacketKind::Answer(0),
        has_taken_over: true,
        session: 0x0102_0304_0506_0708,
        sequence: 9,
        node: [7; 16],
    };

    #[test]
    fn packet_decodes_only_with_known_key() {
        let sent = PACKET.encode(&keys(1, &[2]));
        for (name, reader, is_accepted) in [
            ("the same key", keys(1, &[]), true),
            ("as second key, while keys are changed", keys(3, &[1]), true),
            ("the sender's second key does not sign", keys(2, &[]), false),
            ("another key", keys(3, &[4]), false),
        ] {
            assert_eq!(DetectorPacket::decode(&sent, &reader).is_some(), is_accepted, "{name}");
        }
        assert_eq!(DetectorPacket::decode(&sent, &keys(1, &[])), Some(PACKET));
    }

    #[test]
    fn modified_packet_is_rejected() {
        let keys = keys(1, &[]);
        let sent = PACKET.encode(&keys);

        for bit in 0..PACKET_LEN * 8 {
            let mut changed = sent;
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(DetectorPacket::decode(&changed, &keys), None, "bit {bit}");
        }

        for length in 0..PACKET_LEN {
            assert_eq!(DetectorPacket::decode(&sent[..length], &keys), None, "{length} bytes");
        }
        assert_eq!(
            DetectorPacket::decode(&[&sent[..], &[0]].concat(), &keys),
            None,
            "one byte more"
        );
    }

    #[test]
    fn kinds_round_trip_with_truncated_time() {
        let keys = keys(1, &[]);
        let ms = Duration::from_millis;
        for (sent, decoded) in [
            (PacketKind::Probe(Duration::ZERO), PacketKind::Probe(Duration::ZERO)),
            (PacketKind::Probe(ms(55)), PacketKind::Probe(truncate_time(ms(55)))),
            (PacketKind::Answer(3), PacketKind::Answer(3)),
            (PacketKind::Alert(Duration::ZERO), PacketKind::Alert(Duration::ZERO)),
            (PacketKind::Alert(ms(79)), PacketKind::Alert(ms(70))),
            (PacketKind::Alert(Duration::MAX), PacketKind::Alert(ms(2550))),
        ] {
            let packet = DetectorPacket { kind: sent, ..PACKET };
            let expected = DetectorPacket {
                kind: decoded,
                ..PACKET
            };
            assert_eq!(DetectorPacket::decode(&packet.encode(&keys), &keys), Some(expected));
        }
    }

    proptest! {
        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..80)) {
            prop_assert_eq!(DetectorPacket::decode(&bytes, &keys(1, &[2])), None);
        }
    }
}
