//! Metadata of a node in gossip: at most 512 bytes.
//!
//! This module owns the encoding. Agents of different releases run side by side during an upgrade, so each must be able to read the
//! others: see [`Meta`] before you add anything.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnet::IpNet;

use crate::vips::neighbor::frame::Mac;

/// Most bytes a node's metadata may have (`META_MAX_SIZE` of memberlist, as of `HashiCorp`'s).
pub const MAX_META_LEN: usize = 512;

/// Version of the layout below. Agents reject every other version and then treat the node as one without subnets, so raising it puts
/// addresses on two nodes during an upgrade. Add an extension instead.
const VERSION: u8 = 1;
const HEADER_LEN: usize = 10;
const LEAVING: u8 = 0x01;
const DRAINED: u8 = 0x02;
const STARTING: u8 = 0x04;
const ANSWERING: u8 = 0x08;
/// The upper half of the flags is a number.
const GIVEN_BACK_SHIFT: u32 = 4;
/// Added to the prefix length of an IPv6 subnet, so that one byte encodes the family too.
const V6_OFFSET: u8 = 64;
/// First byte of an extension: the prefix length of a single IPv6 address.
const EXTENSION: u8 = 128 + V6_OFFSET;
/// First byte of that address. `fe00::/9` is reserved by the IETF, so no node has such an address.
const RESERVED: u8 = 0xfe;
/// Kinds of extensions are below this: `fe80::/10` is link-local.
const KINDS: u8 = 0x80;
/// Extension: an Ethernet address (6), then which subnets it belongs to (8, a bit for each, the lowest for the first subnet).
const MAC: u8 = 1;
/// Extension: the number of the subnet, counted from 0, in which this node receives gossip now (1).
const MOVED: u8 = 2;
/// Extension: more flags (1). Bit 0: kube-proxy's rules are in the kernel. Bit 1: the agent reads which nodes ServiceGroups select. Bit 2: packets
/// reach a node with a Pod. Bit 3: the agent forwards by evidence. Bit 4: it has evidence that forwarding fails.
const FLAGS: u8 = 3;
const HAS_RULES: u8 = 0x01;
const READS_SELECTORS: u8 = 0x02;
const DIRECTS: u8 = 0x04;
const ANSWERS_PROBES: u8 = 0x08;
const LACKS_EVIDENCE: u8 = 0x10;
const PROXY_HEALTHY: u8 = 0x80;
/// The agent reads the selectors that Services have recorded.
const READS_RECORDED_SELECTORS: u8 = 0x40;
/// First byte of an Ethernet address as agents write it that know no extensions.
const OLD_MAC: u8 = 255;

/// State of a node that all members know.
///
/// **Encoding**: version (1), flags (bit 0 leaving, bit 1 drained, bit 2 starting, bit 3 answering; the upper four count how often
/// the node has given back), instance generation (8, big endian), then entries. The first byte of an entry is a prefix length: 0 to 32
/// for an IPv4 subnet, 64 to 192 for an IPv6 subnet. This node's own address in that subnet follows (4 or 16 bytes).
///
/// **To extend it**, add a kind of extension: an entry for the single IPv6 address `fe` (1), kind (1, below 128), data (14). All
/// releases accept it: those that do not know extensions take it for a subnet in which no address is. Extensions follow the subnets.
/// Decoders ignore kinds that they do not know, and everything from the first byte on that starts no entry they know.
///
/// Agents that know no extensions write Ethernet addresses as 255 (1), the address (6), the number of subnets (1) and their indexes
/// (1 each), and reject whatever else is no subnet. [`Meta::encode`] adds entries of that form while there are such agents.
///
/// A dual-stack interface takes 39 bytes: 12 of them fit. If there is no room, Ethernet addresses are left out before subnets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Independent flags.
pub struct Meta {
    /// The agent is about to stop and hands over its VIPs.
    pub is_leaving: bool,
    /// The node carries no VIPs: it is excluded from external load balancers, or about to be deleted.
    pub is_drained: bool,
    /// The agent has just started: it takes part in elections among agents that have just started too, and holds nothing yet for
    /// which another node should let go.
    pub is_starting: bool,
    /// The node's kernel answers peers that ask for connections.
    pub is_answering: bool,
    /// The rules of kube-proxy are in the node's kernel, and no other proxy has replaced it.
    pub has_rules: bool,
    /// kube-proxy or its replacement reports on its health port that it works.
    pub is_proxy_healthy: bool,
    /// The agent reads `nodeSelector` and `preferredNodes` of ServiceGroups, and labels in `purelb.io/node-affinity`. While one does not,
    /// no agent elects by them, or two nodes would announce an address, or none.
    pub reads_selectors: bool,
    /// The same for the condition `purelb.io/NodeSelector` of Services.
    pub reads_recorded_selectors: bool,
    /// Packets to all ports of addresses reach a node with a Pod, whichever node receives them: this node forwards them, and serves those that
    /// others forward. While one does not, Services with policy Local need a Pod on the node that has their address.
    pub directs: bool,
    /// The node's table answers probes, and its agent elects by `lacks_evidence`. While one does not, no agent does.
    pub answers_probes: bool,
    /// Forwarding fails on this node, or has failed not long ago. Without a setting, addresses with the policy Local follow their Pods.
    pub lacks_evidence: bool,
    /// Counts how often the node has given up VIPs that another node may have held all the time, modulo [`Meta::GIVEN_BACK`]: it had wrongly
    /// considered that node dead, or saw one change of an object later than the next one.
    /// Neighbours may send to the wrong node until the right one announces itself again.
    pub given_back: u8,
    /// Grows with every start of the agent on this node; 0 if unknown.
    pub generation: u64,
    /// Subnets that the node's interfaces offer, each as the node's own address there and the length of its prefix.
    pub subnets: BTreeSet<IpNet>,
    /// Ethernet addresses by the node's own addresses.
    pub macs: BTreeMap<IpAddr, Mac>,
    /// The address at which the node receives gossip, if its address has changed since its agent started. One of `subnets`.
    pub moved_to: Option<IpAddr>,
}

/// The part of [`Meta`] that changes with the state of forwarding.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ForwardingFlags {
    pub(crate) has_table: bool,
    pub(crate) reaches_pods: bool,
    pub(crate) lacks_evidence: bool,
}

/// Metadata as it goes over the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedMeta {
    /// At most [`MAX_META_LEN`] bytes.
    pub bytes: Vec<u8>,
    /// Subnets for which there was no room: the last in the order of [`IpNet`], IPv4 before IPv6.
    pub left_out: usize,
}

/// Why bytes are not valid metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    /// The header or an entry is incomplete.
    #[error("metadata is cut short")]
    Short,
    /// The layout is one that this agent does not know.
    #[error("metadata of version {0}, this agent knows version {VERSION}")]
    Version(u8),
}

/// A part of the metadata behind its header.
enum Entry<'a> {
    Subnet(IpNet),
    Extension(u8, [u8; 14]),
    OldMac(Mac, &'a [u8]),
}

/// The first entry, and the bytes behind it. `None` at the end, and at a first byte that a later release may have introduced.
fn next_entry(bytes: &[u8]) -> Result<Option<(Entry<'_>, &[u8])>, MetaError> {
    let Some((first, rest)) = bytes.split_first() else {
        return Ok(None);
    };
    let (prefix_len, ip, rest) = match *first {
        prefix_len @ 0..=32 => {
            let (octets, rest) = rest.split_first_chunk::<4>().ok_or(MetaError::Short)?;
            (prefix_len, IpAddr::from(*octets), rest)
        }
        prefix_len @ V6_OFFSET..=EXTENSION => {
            let (octets, rest) = rest.split_first_chunk::<16>().ok_or(MetaError::Short)?;
            if let (EXTENSION, [RESERVED, kind @ ..KINDS, data @ ..]) = (prefix_len, octets) {
                return Ok(Some((Entry::Extension(*kind, *data), rest)));
            }
            (prefix_len - V6_OFFSET, IpAddr::from(*octets), rest)
        }
        OLD_MAC => {
            let (mac, rest) = rest.split_first_chunk::<6>().ok_or(MetaError::Short)?;
            let (count, rest) = rest.split_first().ok_or(MetaError::Short)?;
            let (users, rest) = rest.split_at_checked((*count).into()).ok_or(MetaError::Short)?;
            return Ok(Some((Entry::OldMac(*mac, users), rest)));
        }
        _ => return Ok(None),
    };
    let subnet = IpNet::new(ip, prefix_len).map_err(|_| MetaError::Short)?;
    Ok(Some((Entry::Subnet(subnet), rest)))
}

/// Whether an agent wrote this that reads Ethernet addresses only in their old form.
pub(super) fn needs_old_macs(bytes: &[u8]) -> bool {
    let mut rest = bytes.get(HEADER_LEN..).unwrap_or_default();
    let mut has_old_macs = false;
    while let Ok(Some((entry, after))) = next_entry(rest) {
        match entry {
            Entry::Extension(..) => return false,
            Entry::OldMac(..) => has_old_macs = true,
            Entry::Subnet(_) => {}
        }
        rest = after;
    }
    has_old_macs
}

impl Meta {
    /// [`Meta::given_back`] is less than this.
    pub(crate) const GIVEN_BACK: u8 = 16;

    /// The same with this state of forwarding.
    pub(crate) fn with_forwarding(self, flags: ForwardingFlags) -> Self {
        Self {
            is_answering: flags.has_table,
            directs: flags.reaches_pods,
            lacks_evidence: flags.lacks_evidence,
            ..self
        }
    }

    /// Encodes this for gossip. Subnets that do not fit are left out, the same ones every time. `with_old_macs` repeats Ethernet
    /// addresses in their old form.
    pub fn encode(&self, with_old_macs: bool) -> EncodedMeta {
        let flags = [
            (self.is_leaving, LEAVING),
            (self.is_drained, DRAINED),
            (self.is_starting, STARTING),
            (self.is_answering, ANSWERING),
        ];
        let flags = flags
            .into_iter()
            .filter(|(is_set, _)| *is_set)
            .fold(self.given_back << GIVEN_BACK_SHIFT, |all, (_, flag)| all | flag);
        let mut bytes = vec![VERSION, flags];
        bytes.extend(self.generation.to_be_bytes());
        let mut add = |entry: &[u8]| {
            let fits = bytes.len() + entry.len() <= MAX_META_LEN;
            if fits {
                bytes.extend(entry);
            }
            fits
        };
        let written = self.subnets.iter().take_while(|subnet| add(&encode_subnet(subnet)));
        let written = written.count();
        let subnets = || self.subnets.iter().take(written).zip(0_u8..);
        let moved_to = subnets().find(|(subnet, _)| Some(subnet.addr()) == self.moved_to);
        if let Some((_, index)) = moved_to {
            add(&extension(MOVED, &[index]));
        }
        let more = [
            (self.has_rules, HAS_RULES),
            (self.is_proxy_healthy, PROXY_HEALTHY),
            (self.reads_selectors, READS_SELECTORS),
            (self.reads_recorded_selectors, READS_RECORDED_SELECTORS),
            (self.directs, DIRECTS),
            (self.answers_probes, ANSWERS_PROBES),
            (self.lacks_evidence, LACKS_EVIDENCE),
        ];
        let more = more.into_iter().filter(|(is_set, _)| *is_set);
        let more = more.fold(0, |all, (_, flag)| all | flag);
        if more != 0 {
            add(&extension(FLAGS, &[more]));
        }
        let mut users: BTreeMap<Mac, Vec<u8>> = BTreeMap::new();
        for (subnet, index) in subnets() {
            if let Some(mac) = self.macs.get(&subnet.addr()) {
                users.entry(*mac).or_default().push(index);
            }
        }
        for (mac, subnets) in &users {
            let bits = subnets.iter().filter_map(|index| 1_u64.checked_shl((*index).into()));
            let bits = bits.fold(0, |all, bit| all | bit);
            add(&extension(MAC, &[mac.as_slice(), &bits.to_be_bytes()].concat()));
        }
        for (mac, subnets) in users.iter().filter(|_| with_old_macs) {
            let count = u8::try_from(subnets.len()).unwrap_or(u8::MAX);
            add(&[&[OLD_MAC], mac.as_slice(), &[count], subnets].concat());
        }
        EncodedMeta {
            bytes,
            left_out: self.subnets.len() - written,
        }
    }

    /// Decodes what another node, or anybody, sent.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let (header, mut rest) = bytes.split_first_chunk::<HEADER_LEN>().ok_or(MetaError::Short)?;
        let [version, flags, generation @ ..] = *header;
        if version != VERSION {
            return Err(MetaError::Version(version));
        }
        let mut subnets: Vec<IpNet> = Vec::new();
        let mut macs = BTreeMap::new();
        let mut moved_to = None;
        let mut more = 0;
        while let Some((entry, after)) = next_entry(rest)? {
            let address = |index: usize| subnets.get(index).map(IpNet::addr);
            match entry {
                Entry::Subnet(subnet) => subnets.push(subnet),
                Entry::Extension(MAC, data) => {
                    if let Some((mac, bits)) = data.split_first_chunk::<6>()
                        && let Some(bits) = bits.first_chunk::<8>()
                    {
                        let bits = u64::from_be_bytes(*bits);
                        let users = (0..64).filter(|index| bits >> index & 1 == 1);
                        macs.extend(users.filter_map(address).map(|ip| (ip, *mac)));
                    }
                }
                Entry::Extension(MOVED, [index, ..]) => moved_to = address(index.into()),
                Entry::Extension(FLAGS, [flags, ..]) => more = flags,
                Entry::Extension(..) => {}
                Entry::OldMac(mac, users) => {
                    let users = users.iter().filter_map(|index| address((*index).into()));
                    macs.extend(users.map(|ip| (ip, mac)));
                }
            }
            rest = after;
        }
        Ok(Self {
            is_leaving: flags & LEAVING != 0,
            is_drained: flags & DRAINED != 0,
            is_starting: flags & STARTING != 0,
            is_answering: flags & ANSWERING != 0,
            has_rules: more & HAS_RULES != 0,
            is_proxy_healthy: more & PROXY_HEALTHY != 0,
            reads_selectors: more & READS_SELECTORS != 0,
            reads_recorded_selectors: more & READS_RECORDED_SELECTORS != 0,
            directs: more & DIRECTS != 0,
            answers_probes: more & ANSWERS_PROBES != 0,
            lacks_evidence: more & LACKS_EVIDENCE != 0,
            given_back: flags >> GIVEN_BACK_SHIFT,
            generation: u64::from_be_bytes(generation),
            subnets: subnets.into_iter().collect(),
            macs,
            moved_to,
        })
    }
}

fn encode_subnet(subnet: &IpNet) -> Vec<u8> {
    match subnet {
        IpNet::V4(net) => std::iter::once(net.prefix_len()).chain(net.addr().octets()).collect(),
        IpNet::V6(net) => std::iter::once(net.prefix_len() + V6_OFFSET)
            .chain(net.addr().octets())
            .collect(),
    }
}

fn extension(kind: u8, data: &[u8]) -> Vec<u8> {
    let mut entry = [&[EXTENSION, RESERVED, kind], data].concat();
    entry.resize(17, 0);
    entry
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn meta(subnets: &[&str]) -> Meta {
        Meta {
            subnets: subnets.iter().map(|text| text.parse().unwrap()).collect(),
            ..Meta::default()
        }
    }

    fn with_macs() -> Meta {
        Meta {
            macs: BTreeMap::from([
                ("192.0.2.9".parse().unwrap(), [2, 0, 0, 0, 0, 1]),
                ("198.51.100.9".parse().unwrap(), [2, 0, 0, 0, 0, 2]),
                ("2001:db8::1".parse().unwrap(), [2, 0, 0, 0, 0, 1]),
            ]),
            ..meta(&["192.0.2.9/24", "198.51.100.9/24", "2001:db8::1/32", "203.0.113.9/24"])
        }
    }

    #[test]
    fn metadata_is_encoded_byte_for_byte_as_documented() {
        let four_subnets = [
            1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 24, 192, 0, 2, 9, 24, 198, 51, 100, 9, 24, 203, 0, 113, 9, 96, 0x20, 0x01,
            0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1,
        ];
        let macs = [
            192, 0xfe, 1, 2, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0b1001, 192, 0xfe, 1, 2, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0,
            0, 0, 0b10,
        ];
        let old_macs = [255, 2, 0, 0, 0, 0, 1, 2, 0, 3, 255, 2, 0, 0, 0, 0, 2, 1, 1];
        let rows: [(&str, Meta, bool, &[u8]); 9] = [
            ("nothing to say", meta(&[]), false, &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
            (
                "flags and generation",
                Meta {
                    is_leaving: true,
                    is_drained: true,
                    is_starting: true,
                    is_answering: true,
                    given_back: 2,
                    generation: 0x0102,
                    ..Meta::default()
                },
                false,
                &[1, 47, 0, 0, 0, 0, 0, 0, 1, 2],
            ),
            (
                "the node's own addresses",
                meta(&["0.0.0.0/0", "192.0.2.9/24"]),
                false,
                &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 24, 192, 0, 2, 9],
            ),
            (
                "Ethernet addresses",
                with_macs(),
                false,
                &[&four_subnets[..], &macs].concat(),
            ),
            (
                "Ethernet addresses in both forms",
                with_macs(),
                true,
                &[&four_subnets[..], &macs, &old_macs].concat(),
            ),
            (
                "IPv6",
                meta(&["2001:db8::1/32"]),
                false,
                &[
                    1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 96, 0x20, 0x01, 0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1,
                ],
            ),
            (
                "more flags",
                Meta {
                    has_rules: true,
                    ..Meta::default()
                },
                false,
                &[
                    1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 192, 0xfe, 3, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
                ],
            ),
            (
                "an agent that reads selectors",
                Meta {
                    reads_selectors: true,
                    ..Meta::default()
                },
                false,
                &[
                    1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 192, 0xfe, 3, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
                ],
            ),
            (
                "a changed address",
                Meta {
                    moved_to: Some("198.51.100.9".parse().unwrap()),
                    ..meta(&["192.0.2.9/24", "198.51.100.9/24"])
                },
                false,
                &[
                    1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 24, 192, 0, 2, 9, 24, 198, 51, 100, 9, 192, 0xfe, 2, 1, 0, 0, 0, 0,
                    0, 0, 0, 0, 0, 0, 0, 0, 0,
                ],
            ),
        ];
        for (name, meta, with_old_macs, expected) in rows {
            let encoded = meta.encode(with_old_macs);
            assert_eq!((encoded.bytes.as_slice(), encoded.left_out), (expected, 0), "{name}");
            assert_eq!(Meta::decode(expected), Ok(meta), "{name}");
        }
        let old = [&four_subnets[..], &old_macs].concat();
        assert_eq!(
            Meta::decode(&old),
            Ok(with_macs()),
            "Ethernet addresses in the old form alone"
        );
    }

    /// Subnets and Ethernet addresses as agents read them that know no extensions: the first ones no Ethernet addresses either. `None`
    /// if they reject all of it.
    fn decode_as_before(bytes: &[u8], reads_macs: bool) -> Option<(BTreeSet<IpNet>, BTreeMap<IpAddr, Mac>)> {
        let (mut subnets, mut macs) = (Vec::new(), BTreeMap::new());
        let mut rest = bytes.get(10..).filter(|_| bytes[0] == 1)?;
        while let [first, after @ ..] = rest {
            rest = match first {
                0..=32 => {
                    let (ip, after) = after.split_first_chunk::<4>()?;
                    subnets.push(IpNet::new(IpAddr::from(*ip), *first).ok()?);
                    after
                }
                64..=192 => {
                    let (ip, after) = after.split_first_chunk::<16>()?;
                    subnets.push(IpNet::new(IpAddr::from(*ip), first - 64).ok()?);
                    after
                }
                255 if reads_macs => {
                    let (mac, after) = after.split_first_chunk::<6>()?;
                    let (count, after) = after.split_first()?;
                    let (users, after) = after.split_at_checked((*count).into())?;
                    let users = users.iter().filter_map(|index| subnets.get(usize::from(*index)));
                    macs.extend(users.map(|subnet: &IpNet| (subnet.addr(), *mac)));
                    after
                }
                _ => return None,
            };
        }
        Some((subnets.into_iter().collect(), macs))
    }

    #[test]
    fn agents_of_earlier_releases_read_what_they_need_and_skip_the_rest() {
        let meta = Meta {
            moved_to: Some("192.0.2.9".parse().unwrap()),
            has_rules: true,
            ..with_macs()
        };
        let everywhere: IpNet = "fe00::/9".parse().unwrap();
        for (with_old_macs, reads_macs) in [(false, false), (false, true), (true, true)] {
            let (mut subnets, macs) = decode_as_before(&meta.encode(with_old_macs).bytes, reads_macs).unwrap();
            // They take extensions for subnets of one address that nobody has.
            subnets.retain(|net| !(everywhere.contains(net) && net.prefix_len() == 128));
            assert_eq!(subnets, meta.subnets);
            assert_eq!(
                macs,
                if with_old_macs {
                    meta.macs.clone()
                } else {
                    BTreeMap::new()
                }
            );
        }
        assert_eq!(
            decode_as_before(&meta.encode(true).bytes, false),
            None,
            "why they get it only when asked for"
        );
    }

    #[test]
    fn ethernet_addresses_are_repeated_for_agents_that_write_them_so_themselves() {
        let old = [
            1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 24, 192, 0, 2, 9, 255, 2, 0, 0, 0, 0, 1, 1, 0,
        ];
        assert!(needs_old_macs(&old));
        assert!(!needs_old_macs(&old[..15]), "it writes none");
        assert!(!needs_old_macs(&with_macs().encode(true).bytes));
        assert!(!needs_old_macs(&Meta::default().encode(true).bytes));
        assert!(!needs_old_macs(&[]));
    }

    #[test]
    fn what_a_later_release_adds_is_ignored() {
        let with = |rest: &[u8]| [&[1, 0xf0, 0, 0, 0, 0, 0, 0, 0, 0, 24, 192, 0, 2, 9], rest].concat();
        let known = Meta {
            given_back: 15,
            ..meta(&["192.0.2.9/24"])
        };
        let unknown_kind = [&[192, 0xfe, 127][..], &[7; 14], &[24, 198, 51, 100, 9]].concat();
        let more = Meta {
            given_back: 15,
            ..meta(&["192.0.2.9/24", "198.51.100.9/24"])
        };
        let rows = [
            ("an unknown kind of extension", with(&unknown_kind), more),
            (
                "a first byte between the families",
                with(&[33, 1, 2, 3, 4]),
                known.clone(),
            ),
            ("a first byte beyond both", with(&[193]), known.clone()),
            ("an index that there is not", with(&extension(MOVED, &[9])), known),
        ];
        for (name, bytes, expected) in rows {
            assert_eq!(Meta::decode(&bytes), Ok(expected), "{name}");
        }
    }

    #[test]
    fn what_is_no_metadata_is_refused() {
        let with = |rest: &[u8]| [&[1, 0, 0, 0, 0, 0, 0, 0, 0, 0], rest].concat();
        let rows = [
            ("nothing", vec![], MetaError::Short),
            ("cut in the header", vec![1; 9], MetaError::Short),
            ("another version", vec![2; 10], MetaError::Version(2)),
            ("cut in a subnet", with(&[24, 10, 0]), MetaError::Short),
            ("cut in an extension", with(&[192, 0xfe, 1, 2]), MetaError::Short),
            ("cut in an Ethernet address", with(&[255, 2, 0, 0]), MetaError::Short),
            (
                "cut before whose it is",
                with(&[255, 2, 0, 0, 0, 0, 1]),
                MetaError::Short,
            ),
            (
                "cut in whose it is",
                with(&[255, 2, 0, 0, 0, 0, 1, 2, 0]),
                MetaError::Short,
            ),
        ];
        for (name, bytes, expected) in rows {
            assert_eq!(Meta::decode(&bytes), Err(expected), "{name}");
        }
    }

    #[test]
    fn of_too_many_subnets_the_first_are_kept_and_the_rest_counted() {
        let all = Meta {
            subnets: (0..=255)
                .map(|net| IpNet::new(IpAddr::from([10, 0, net, 0]), 24).unwrap())
                .collect(),
            ..Meta::default()
        };
        let encoded = all.encode(true);
        let kept = Meta::decode(&encoded.bytes).unwrap().subnets;
        assert_eq!((encoded.bytes.len(), kept.len(), encoded.left_out), (510, 100, 156));
        assert!(kept.iter().eq(all.subnets.iter().take(100)));
    }

    fn any_subnet() -> impl Strategy<Value = IpNet> {
        prop_oneof![
            (any::<[u8; 4]>(), 0..=32_u8).prop_map(|(ip, len)| IpNet::new(ip.into(), len)),
            (any::<[u8; 16]>(), 0..=128_u8).prop_map(|(ip, len)| IpNet::new(ip.into(), len)),
        ]
        .prop_map(Result::unwrap)
        .prop_filter("a reserved address", |net| {
            !"fe00::/9".parse::<IpNet>().unwrap().contains(&net.addr())
        })
    }

    proptest! {
        #[test]
        fn what_is_encoded_is_read_back_and_never_too_long(
            is_leaving: bool,
            is_drained: bool,
            is_starting: bool,
            is_answering: bool,
            has_rules: bool,
            is_proxy_healthy: bool,
            reads_selectors: bool,
            reads_recorded_selectors: bool,
            directs: bool,
            answers_probes: bool,
            lacks_evidence: bool,
            with_old_macs: bool,
            given_back in 0..Meta::GIVEN_BACK,
            generation: u64,
            subnets in proptest::collection::btree_set(any_subnet(), 0..80),
            links in 1..5_u8,
        ) {
            let mac = |(subnet, index): (&IpNet, u8)| (subnet.addr(), [2, 0, 0, 0, 0, index % links]);
            let macs = subnets.iter().zip(0..).map(mac).collect();
            let moved_to = subnets.first().map(IpNet::addr);
            let meta = Meta { is_leaving, is_drained, is_starting, is_answering, has_rules, is_proxy_healthy, reads_selectors, reads_recorded_selectors, directs, answers_probes, lacks_evidence, given_back, generation, subnets, macs, moved_to };
            let encoded = meta.encode(with_old_macs);
            prop_assert!(encoded.bytes.len() <= MAX_META_LEN);
            let read = Meta::decode(&encoded.bytes).unwrap();
            prop_assert_eq!(read.subnets.len() + encoded.left_out, meta.subnets.len());
            prop_assert!(read.subnets.is_subset(&meta.subnets));
            prop_assert!(read.macs.iter().all(|(ip, mac)| meta.macs.get(ip) == Some(mac)));
            let written_again = Meta { subnets: meta.subnets, macs: meta.macs, moved_to, ..read.clone() };
            prop_assert_eq!(written_again.encode(with_old_macs), encoded);
        }

        #[test]
        fn foreign_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..600)) {
            let _ = (Meta::decode(&bytes), needs_old_macs(&bytes));
        }

        #[test]
        fn foreign_bytes_behind_a_valid_header_never_panic(rest in proptest::collection::vec(any::<u8>(), 0..600)) {
            let bytes = [vec![1; 10], rest].concat();
            let _ = (Meta::decode(&bytes), needs_old_macs(&bytes));
        }
    }
}
