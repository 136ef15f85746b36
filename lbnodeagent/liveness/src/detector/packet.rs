//! The failure detector's packet format: 52 bytes over UDP, authenticated with keys that are derived from the gossip
//! keys.
//!
//! This module only handles encoding and keys, and uses no sockets or clocks. Packets can't be forged without a key,
//! and replaying one has no effect: a reply only counts for a pending probe from the same process, and a probe or alert
//! is only accepted once.

use std::time::Duration;

use hmac::{Hmac, KeyInit, Mac};
use sha2::{Digest, Sha256};

use crate::gossip::GossipKeys;

/// The UDP port on which agents receive these packets.
pub const DETECTOR_PORT: u16 = 7935;

/// The length of a packet in bytes. Padding may follow. The fields are, with sizes in bytes and integers in big endian:
///
/// - the version (1)
/// - the kind (1)
/// - the flags (1), in which bit 0 means that the sender has taken over the recipient's VIPs
/// - a probe's interval or an alert's silence, both in `TIME_UNIT`s, or a reply's health penalty (1)
/// - the session ID (8)
/// - the sequence number (8)
/// - the probed or unresponsive node, as a truncated SHA-256 hash of its name (16)
/// - a truncated HMAC-SHA-256 of all preceding fields (16)
pub const PACKET_LEN: usize = 52;
const BODY_LEN: usize = 36;
pub const TAG_LEN: usize = 16;
const VERSION: u8 = 1;
const TIME_UNIT: Duration = Duration::from_millis(10);
const FLAG_TAKEN_OVER: u8 = 1;
/// The label for deriving the packet key, so that it differs from the key that encrypts gossip.
const KEY_DERIVATION_LABEL: &[u8] = b"purelb.io standby watch 1";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PacketKind {
    /// A probe, with the requested interval between replies. Zero requests a single reply. See `truncate_time`.
    Probe(Duration),
    /// A reply, with the sender's health penalty in this subnet.
    Answer(u8),
    /// An alert that a node hasn't replied for this long. See `truncate_time`.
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

/// Rounds a duration down to what a packet can encode: a multiple of 10 ms, up to 2.55 s.
pub(crate) fn truncate_time(time: Duration) -> Duration {
    TIME_UNIT * u32::from(to_time_units(time))
}

/// A probe, a reply, or an alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DetectorPacket {
    pub kind: PacketKind,
    /// Set in a probe if its sender has announced some of the recipient's VIPs.
    pub has_taken_over: bool,
    /// A random number that the probing process chooses when it starts.
    pub session: u64,
    /// The sequence number of the probe, reply or alert.
    pub sequence: u64,
    /// The node that is being probed or reported as unresponsive: see [`node_id`].
    pub node: [u8; 16],
}

/// Hashes a node name to the fixed-size ID that packets use.
pub fn node_id(name: &str) -> [u8; 16] {
    first_bytes(&Sha256::digest(name))
}

/// The keys for authenticating packets. The first is used for signing, and all are accepted when verifying.
#[derive(Clone)]
pub struct PacketKeys(Vec<Hmac<Sha256>>);

impl std::fmt::Debug for PacketKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PacketKeys({})", self.0.len())
    }
}

impl PacketKeys {
    /// Derives the packet keys from the gossip keys.
    pub fn new(keys: &GossipKeys) -> Self {
        Self(keys.raw_keys().filter_map(derive_key).collect())
    }

    pub fn sign(&self, body: &[u8]) -> [u8; TAG_LEN] {
        let hmac = self.0.first().map(|key| key.clone().chain_update(body));
        hmac.map_or([0; TAG_LEN], |hmac| first_bytes(&hmac.finalize().into_bytes()))
    }

    pub fn verify(&self, body: &[u8], tag: &[u8]) -> bool {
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

    /// Decodes a received packet. Returns `None` if its signature doesn't match any key, or if its version or kind is
    /// unknown.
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

/// Returns the first `N` bytes, or all zeros if `bytes` is shorter than that.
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
