//! The messages that the nodes exchange. Each consists of the VIP (16 bytes), a JSON body, and a signature over both.
//! Unknown JSON fields are ignored.
//!
//! The VIP comes first, so that messages from another cluster on the same link can be dropped without parsing them.
//! Without a key file, the key is derived from the VIP alone, so the signature provides no security.

use std::net::{IpAddr, SocketAddr};

use linux::neighbor::Mac;
use liveness::detector::packet::{PacketKeys, TAG_LEN};
use liveness::gossip::{GossipKeys, KeyLengthError};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::election::NodeStatus;

/// The maximum message size in bytes. It is large enough for [`MAX_CLIENTS_PER_MESSAGE`] clients, and small enough for
/// one Ethernet frame.
pub const MAX_MESSAGE_LEN: usize = 1400;
pub const MAX_CLIENTS_PER_MESSAGE: usize = 20;

/// A TCP connection to the VIP: the client's address, and the server port that it connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientConnection(pub SocketAddr, pub u16);

impl ClientConnection {
    /// Whether this could be a real connection from a remote client.
    fn is_plausible(&self) -> bool {
        let ip = self.0.ip();
        let is_special = ip.is_unspecified() || ip.is_loopback() || ip.is_multicast() || ip != ip.to_canonical();
        !is_special && ip != IpAddr::from([255; 4]) && self.0.port() != 0 && self.1 != 0
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Beacon {
    pub status: NodeStatus,
    pub mac: Mac,
    /// The session IDs of the nodes whose beacons the sender has received, like the neighbour list in an OSPF Hello. If
    /// a beacon lists the receiver's own session, it can't be a replay from before the receiver started.
    pub sessions: Vec<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageBody {
    /// Broadcast by every node.
    Beacon(Beacon),
    /// Part of the holder's list of client connections. The holder sends the list to each peer. After releasing the
    /// VIP, it sends a final list to its successor.
    Clients(Vec<ClientConnection>),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerMessage {
    /// The sender's own IP in the VIP's subnet.
    pub sender: IpAddr,
    /// A random number that the sender chooses when it starts.
    pub session: u64,
    pub sequence: u64,
    pub body: MessageBody,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("it is about another address")]
    OtherAddress,
    #[error("its signature is wrong: do all nodes have the same --key-file?")]
    BadSignature,
    #[error("it is malformed")]
    Malformed,
}

/// Encodes and decodes the messages for one control-plane VIP.
#[derive(Clone, Debug)]
pub struct MessageCodec {
    prefix: [u8; 16],
    /// The derived keys, which the failure detector uses too.
    pub(crate) keys: GossipKeys,
    packet_keys: PacketKeys,
}

impl MessageCodec {
    /// The first secret is used for signing, and all secrets are accepted when verifying. `secrets` may be empty.
    pub fn new(address: IpAddr, secrets: &[Vec<u8>]) -> Result<Self, KeyLengthError> {
        let prefix = match address {
            IpAddr::V4(ip) => ip.to_ipv6_mapped().octets(),
            IpAddr::V6(ip) => ip.octets(),
        };
        let derive = |secret: &[u8]| Sha256::new().chain_update(prefix).chain_update(secret).finalize();
        let primary = derive(secrets.first().map_or(&[], Vec::as_slice));
        let secondary: Vec<_> = secrets.iter().skip(1).map(|secret| derive(secret)).collect();

        let keys = GossipKeys::new(&primary, secondary.iter().map(AsRef::as_ref))?;
        Ok(Self {
            prefix,
            packet_keys: PacketKeys::new(&keys),
            keys,
        })
    }

    pub fn encode(&self, message: &PeerMessage) -> Vec<u8> {
        self.sign(&serde_json::to_vec(message).unwrap_or_default())
    }

    /// Builds a datagram by adding the VIP prefix and the signature to `json`, which isn't validated.
    pub fn sign(&self, json: &[u8]) -> Vec<u8> {
        let mut bytes = [&self.prefix, json].concat();
        bytes.extend(self.packet_keys.sign(&bytes));
        bytes
    }

    pub fn decode(&self, bytes: &[u8]) -> Result<PeerMessage, DecodeError> {
        if !bytes.starts_with(&self.prefix) {
            return Err(DecodeError::OtherAddress);
        }
        if bytes.len() > MAX_MESSAGE_LEN {
            return Err(DecodeError::Malformed);
        }
        let (signed, tag) = bytes.split_last_chunk::<TAG_LEN>().ok_or(DecodeError::Malformed)?;
        if !self.packet_keys.verify(signed, tag) {
            return Err(DecodeError::BadSignature);
        }

        let json = signed.get(self.prefix.len()..).unwrap_or_default();
        let mut message: PeerMessage = serde_json::from_slice(json).map_err(|_| DecodeError::Malformed)?;
        if let MessageBody::Clients(connections) = &mut message.body {
            connections.retain(ClientConnection::is_plausible);
            connections.truncate(MAX_CLIENTS_PER_MESSAGE);
        }
        Ok(message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::election::{NodeRole, ServerHealth};
    use crate::peer_link::MAX_SESSIONS;

    const LONGEST_IP: &str = "fdff:ffff:ffff:ffff:ffff:ffff:ffff:ffff";

    fn codec(address: &str, keys: &[&str]) -> MessageCodec {
        let keys: Vec<Vec<u8>> = keys.iter().map(|key| Vec::from(*key)).collect();
        MessageCodec::new(address.parse().unwrap(), &keys).unwrap()
    }

    fn message(body: MessageBody) -> PeerMessage {
        PeerMessage {
            sender: LONGEST_IP.parse().unwrap(),
            session: u64::MAX,
            sequence: u64::MAX,
            body,
        }
    }

    fn clients(addresses: &[&str]) -> PeerMessage {
        let connections = addresses
            .iter()
            .map(|address| ClientConnection(address.parse().unwrap(), u16::MAX));
        message(MessageBody::Clients(connections.collect()))
    }

    #[test]
    fn longest_messages_fit_limit() {
        let beacon = Beacon {
            status: NodeStatus {
                role: NodeRole::Yielding,
                health: ServerHealth::Unverified,
                term: u64::MAX,
                follows: LONGEST_IP.parse().ok(),
            },
            mac: [0xff; 6],
            sessions: vec![u64::MAX; MAX_SESSIONS],
        };
        let list = clients(&[format!("[{LONGEST_IP}]:65535").as_str(); MAX_CLIENTS_PER_MESSAGE]);

        let codec = codec("fd00::a", &[]);
        for message in [message(MessageBody::Beacon(beacon)), list] {
            let bytes = codec.encode(&message);
            assert!(bytes.len() <= MAX_MESSAGE_LEN, "{} bytes", bytes.len());
            assert_eq!(codec.decode(&bytes), Ok(message));
        }
    }

    #[test]
    fn message_needs_same_address_and_known_key() {
        let bytes = codec("10.0.0.5", &["new", "old"]).encode(&clients(&[]));
        for (address, keys, error) in [
            ("10.0.0.5", &["new"][..], None),
            ("10.0.0.5", &["old", "new"], None),
            ("10.0.0.5", &["old"], Some(DecodeError::BadSignature)),
            ("10.0.0.5", &[], Some(DecodeError::BadSignature)),
            ("10.0.0.6", &["new"], Some(DecodeError::OtherAddress)),
        ] {
            assert_eq!(codec(address, keys).decode(&bytes).err(), error, "{address} {keys:?}");
        }
    }

    #[test]
    fn decoded_list_has_only_plausible_clients_and_is_limited() {
        let codec = codec("10.0.0.5", &[]);
        let pass = |addresses: &[&str]| codec.decode(&codec.encode(&clients(addresses)));
        for address in [
            "0.0.0.0:1",
            "127.0.0.1:1",
            "224.0.0.1:1",
            "255.255.255.255:1",
            "10.0.0.9:0",
            "[::1]:1",
            "[ff02::1]:1",
            "[::ffff:224.0.0.1]:1",
        ] {
            assert_eq!(pass(&[address, "10.0.0.9:1"]), Ok(clients(&["10.0.0.9:1"])));
        }

        let longest = clients(&["10.0.0.9:1"; MAX_CLIENTS_PER_MESSAGE]);
        assert_eq!(pass(&["10.0.0.9:1"; MAX_CLIENTS_PER_MESSAGE + 1]), Ok(longest));
        assert_eq!(pass(&["10.0.0.9:1"; 100]), Err(DecodeError::Malformed));
    }

    #[test]
    fn unverified_health_is_sent_as_ready_with_extra_field() {
        let status = NodeStatus {
            health: ServerHealth::Unverified,
            ..NodeStatus::default()
        };
        assert_eq!(
            serde_json::to_string(&status).unwrap(),
            r#"{"role":"Absent","health":"Ready","term":0,"follows":null,"unverified":true}"#
        );
    }

    /// Nodes with different versions must understand each other during an upgrade.
    #[test]
    fn wire_format_is_stable_and_allows_unknown_fields() {
        let json = br#"{"sender":"10.0.0.1","session":1,"sequence":2,"newer":[],"body":{"Beacon":{"status":
            {"role":"Holder","health":"Ready","term":3,"follows":null,"newer":1},
            "mac":[2,0,0,0,0,1],"sessions":[4]}}}"#;
        let codec = codec("10.0.0.5", &[]);
        let body = codec.decode(&codec.sign(json)).unwrap().body;
        assert!(matches!(body, MessageBody::Beacon(beacon) if beacon.status.term == 3));
    }
}
