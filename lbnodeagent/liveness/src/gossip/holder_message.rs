//! The message that agents use to report which VIPs they hold. It is sent as an encrypted memberlist user message.

use std::collections::BTreeSet;
use std::net::IpAddr;

use decisions::placement::holders::HeldVips;

/// No UTF-8 text starts with this byte, so the message can't be mistaken for the text that an agent sends before it
/// opens a TCP stream.
const MESSAGE_TAG: u8 = 0xf8;
const FLAG_REPLY: u8 = 1;
const FLAG_HAS_LIST: u8 = 2;

/// Identifies one version of an agent's VIP list. The default value means that there is no list.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ListVersion {
    /// Distinguishes successive agent processes on the same node.
    pub session: u64,
    /// Incremented whenever the list changes within a session.
    pub sequence: u64,
}

/// A request or reply in which an agent reports the VIPs that it holds.
///
/// The encoding is big endian, with sizes in bytes: tag (1), flags (1), `version` (16), `received` (16), the length of
/// the sender's name (1), and the name. If a list is included, its epoch (8) comes next, followed by each VIP as a
/// length (1) and an address. A zero length separates the held VIPs from the suspended ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HolderMessage {
    pub sender: String,
    /// False for a request, which the recipient must answer.
    pub is_reply: bool,
    /// The current version of the sender's list.
    pub version: ListVersion,
    /// The version of the recipient's list that the sender has.
    pub received: ListVersion,
    /// The sender's list. It is omitted if the recipient already has this version.
    pub list: Option<HeldVips>,
}

impl HolderMessage {
    pub fn encode(&self) -> Vec<u8> {
        let flags = (u8::from(self.is_reply) * FLAG_REPLY) | (u8::from(self.list.is_some()) * FLAG_HAS_LIST);
        let mut bytes = vec![MESSAGE_TAG, flags];
        for version in [self.version, self.received] {
            bytes.extend(version.session.to_be_bytes());
            bytes.extend(version.sequence.to_be_bytes());
        }
        write_field(&mut bytes, self.sender.as_bytes());

        if let Some(list) = &self.list {
            bytes.extend(list.epoch.to_be_bytes());
            write_vips(&mut bytes, &list.vips);
            if !list.suspended.is_empty() {
                write_field(&mut bytes, &[]);
                write_vips(&mut bytes, &list.suspended);
            }
        }
        bytes
    }

    /// Decodes untrusted input, whose length the transport has already limited. Returns `None` if the input isn't a
    /// valid holder message.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (&[MESSAGE_TAG, flags], mut rest) = bytes.split_first_chunk()? else {
            return None;
        };
        Some(Self {
            is_reply: flags & FLAG_REPLY != 0,
            version: read_version(&mut rest)?,
            received: read_version(&mut rest)?,
            sender: str::from_utf8(read_field(&mut rest)?).ok()?.to_owned(),
            list: if flags & FLAG_HAS_LIST == 0 {
                None
            } else {
                Some(read_list(rest)?)
            },
        })
    }
}

/// Writes a field with a one-byte length prefix. The longest field is a Node name, which has at most 253 bytes.
fn write_field(bytes: &mut Vec<u8>, field: &[u8]) {
    let len = u8::try_from(field.len()).unwrap_or(u8::MAX);
    bytes.push(len);
    bytes.extend(field.iter().take(len.into()));
}

fn write_vips(bytes: &mut Vec<u8>, vips: &BTreeSet<IpAddr>) {
    for vip in vips {
        match vip {
            IpAddr::V4(vip) => write_field(bytes, &vip.octets()),
            IpAddr::V6(vip) => write_field(bytes, &vip.octets()),
        }
    }
}

fn read_field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = *bytes.split_off_first()?;
    bytes.split_off(..usize::from(len))
}

fn read_number(bytes: &mut &[u8]) -> Option<u64> {
    Some(u64::from_be_bytes(bytes.split_off(..8)?.try_into().ok()?))
}

fn read_version(bytes: &mut &[u8]) -> Option<ListVersion> {
    Some(ListVersion {
        session: read_number(bytes)?,
        sequence: read_number(bytes)?,
    })
}

fn read_list(mut bytes: &[u8]) -> Option<HeldVips> {
    Some(HeldVips {
        epoch: read_number(&mut bytes)?,
        vips: read_vips(&mut bytes)?,
        suspended: read_vips(&mut bytes)?,
    })
}

/// Reads VIPs until it reaches an empty field or the end of the input.
fn read_vips(bytes: &mut &[u8]) -> Option<BTreeSet<IpAddr>> {
    let mut vips = BTreeSet::new();
    while !bytes.is_empty() {
        let field = read_field(bytes)?;
        if field.is_empty() {
            break;
        }
        vips.insert(match <[u8; 4]>::try_from(field) {
            Ok(octets) => IpAddr::from(octets),
            Err(_) => IpAddr::from(<[u8; 16]>::try_from(field).ok()?),
        });
    }
    Some(vips)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn message_round_trips_and_is_rejected_when_truncated(
            sender in "[a-z.-]{1,253}",
            is_reply: bool,
            numbers: [u64; 4],
            list: Option<(u64, BTreeSet<IpAddr>, BTreeSet<IpAddr>)>,
        ) {
            let message = HolderMessage {
                sender,
                is_reply,
                version: ListVersion { session: numbers[0], sequence: numbers[1] },
                received: ListVersion { session: numbers[2], sequence: numbers[3] },
                list: list.map(|(epoch, vips, suspended)| HeldVips { epoch, vips, suspended }),
            };
            let bytes = message.encode();
            prop_assert!(str::from_utf8(&bytes).is_err());
            prop_assert_eq!(HolderMessage::decode(&bytes[..bytes.len() - 1]), None);
            prop_assert_eq!(HolderMessage::decode(&bytes), Some(message));
        }
    }
}
