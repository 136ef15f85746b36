//! Encodes and decodes the metadata that each node gossips, which is limited to 512 bytes.
//!
//! Agents from different releases run side by side during an upgrade, so each must be able to read the other's
//! metadata. Read the notes on [`NodeMeta`] before you add a field.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use decisions::placement::health::SubnetHealth;
use ipnet::IpNet;
use linux::neighbor::frame::Mac;

/// The maximum size of a node's metadata in bytes.
pub const MAX_META_LEN: usize = crds::limits::GOSSIP_BYTES.max;

/// The version of the encoding. Agents reject any other version, and treat its sender as having no subnets. Changing
/// this value would therefore put VIPs on two nodes during an upgrade, so add an extension instead.
const VERSION: u8 = 1;
const HEADER_LEN: usize = 10;
/// The upper four bits of the flags byte hold the handback count.
const HANDBACK_COUNT_SHIFT: u32 = 4;
/// Added to the prefix length of an IPv6 subnet, so that a single byte encodes both the length and the IP family.
const V6_PREFIX_OFFSET: u8 = 64;
/// The first byte of an extension entry. It is the encoded prefix length of an IPv6 /128.
const ENTRY_EXTENSION: u8 = 128 + V6_PREFIX_OFFSET;
/// The first byte of the fake IPv6 address in an extension entry. The IETF reserves `fe00::/9`, so no node has an
/// address in that range.
const EXTENSION_MARKER: u8 = 0xfe;
/// An extension's kind, which is the second byte of the fake address, must be below this value. Higher values would
/// overlap the link-local range `fe80::/10`.
const EXTENSION_KIND_LIMIT: u8 = 0x80;
/// An extension that holds a MAC address (6 bytes), and a bit mask of the subnets that use it (8 bytes). The lowest bit
/// stands for the first subnet.
const EXT_MAC: u8 = 1;
/// An extension that identifies the node's current gossip address. It holds the zero-based index (1 byte) of the subnet
/// entry that has this address.
const EXT_GOSSIP_ADDRESS: u8 = 2;
/// An extension that holds three more bytes of flags: see [`NodeMeta::flags_mut`].
const EXT_FLAGS: u8 = 3;
/// An extension that holds the index (1 byte) of the first unnumbered subnet, in which the node has no IP of its own.
/// All later subnets are unnumbered too.
const EXT_UNNUMBERED: u8 = 4;
/// An extension that holds two MAC addresses (6 bytes each) of links with unnumbered subnets. If only one is left to
/// write, it is written twice.
const EXT_UNNUMBERED_MACS: u8 = 5;
/// An extension that holds the health of up to four subnets. Each takes three bytes: the subnet's one-based index, the
/// checks that the node passes, and the checks that demote it.
const EXT_HEALTH: u8 = 6;
/// An extension that holds a bit mask (8 bytes) of the subnets whose VIPs are anycast addresses. The lowest bit stands
/// for the first subnet.
const EXT_ANYCAST: u8 = 7;
const EXTENSION_LEN: usize = 17;

/// The state that a node publishes to all gossip members.
///
/// **Encoding**, with sizes in bytes: version (1), flags (1), generation (8, big endian), and then a list of entries.
/// In the flags, bit 0 means leaving, bit 1 drained, bit 2 starting, and bit 3 that the node has a DSR table. The upper
/// four bits hold the handback count.
///
/// A subnet entry starts with a prefix length: 0 to 32 for IPv4, or 64 to 192 for IPv6. The node's own address in that
/// subnet follows (4 or 16). Unnumbered subnets, in which the node has no address, come last and use their network
/// address. An extension marks where they begin.
///
/// **To add a field**, define a new kind of extension. An extension is encoded like an IPv6 /128 subnet whose address
/// is `0xfe` (1), the kind (1, below 128) and the data (14). Extensions come after the subnets. A decoder skips unknown
/// kinds, and stops at the first entry whose first byte it doesn't recognise.
///
/// A dual-stack interface takes 39 bytes, so 12 of them fit. If space runs out, health is omitted first, then MAC
/// addresses, and finally subnets. The flags are never omitted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // The flags are independent.
pub struct NodeMeta {
    /// The agent is about to stop, and is handing over its VIPs.
    pub is_leaving: bool,
    /// The agent is about to stop, but leaves its VIPs on the node for the next agent.
    pub keeps_addresses: bool,
    /// The node must not hold VIPs, because it is excluded from external load balancers or is about to be deleted.
    pub is_drained: bool,
    /// The agent has just started. Only other starting agents count it as a candidate, so running nodes don't release
    /// VIPs to it yet.
    pub is_starting: bool,
    /// The node's kernel has the DSR table, and answers flow queries from peers.
    pub has_forwarding_table: bool,
    /// The node's kernel has kube-proxy's rules, and no other proxy has replaced kube-proxy.
    pub has_proxy_rules: bool,
    /// The health endpoint of kube-proxy or its replacement reports that it is healthy.
    pub is_proxy_healthy: bool,
    /// DSR works on this node for all VIP ports: the node forwards packets to nodes with a Pod, and serves the packets
    /// that other nodes forward to it. Unless every node sets this, the VIP of a Service with the Local traffic policy
    /// must be on a node with a Pod.
    pub reaches_pods: bool,
    /// DSR is failing on this node, or has failed recently. Unless DSR is explicitly configured, the VIPs of Services
    /// with the Local traffic policy then move to nodes with a Pod.
    pub has_forwarding_failed: bool,
    /// The agent ranks nodes by their `health`. Health affects elections only if every agent sets this.
    pub ranks_by_health: bool,
    /// The agent hasn't found a routing daemon that it can query.
    pub has_no_daemon: bool,
    /// The node's routing daemon advertises none of its routed VIPs.
    pub advertises_nothing: bool,
    /// The agent has confirmed that its routing daemon advertises all of its routed VIPs.
    pub advertises_all: bool,
    /// The agent's watch on Services or EndpointSlices is interrupted. kube-proxy on that node may be out of date too.
    pub has_outdated_view: bool,
    /// The node has the tunnel between racks, and the table that guards it.
    pub has_tunnel: bool,
    /// The node has the yield table: without an agent, it stops answering for the VIPs that peers announce.
    pub yields_vips: bool,
    /// The subnets, among `subnets` and `unnumbered_subnets`, in which the node's VIPs end with its agent.
    pub anycast_subnets: BTreeSet<IpNet>,
    /// The health check results for each checked subnet in `subnets` and `unnumbered_subnets`.
    pub health: BTreeMap<IpNet, SubnetHealth>,
    /// The number of *handbacks*, modulo `NodeMeta::HANDBACK_MODULUS`. In a handback, this node releases VIPs that
    /// another node may have held all along. That happens if it wrongly considered the other node dead, or saw two API
    /// changes out of order. Neighbours may still send traffic to this node, so peers reannounce their VIPs when the
    /// count changes.
    pub handback_count: u8,
    /// Increases each time the agent starts on this node. 0 means unknown.
    pub generation: u64,
    /// The subnets in which the node can announce VIPs, each given as the node's own IP and the prefix length.
    pub subnets: BTreeSet<IpNet>,
    /// The MAC address for each of the node's own IPs.
    pub macs: BTreeMap<IpAddr, Mac>,
    /// The subnets that ServiceGroups assign to the node's interfaces, but in which the node has no IP of its own.
    pub unnumbered_subnets: BTreeSet<IpNet>,
    /// The MAC addresses of the interfaces with unnumbered subnets.
    pub unnumbered_macs: BTreeSet<Mac>,
    /// The node's current gossip address, if it has changed since the agent started. It must be one of the addresses in
    /// `subnets`.
    pub moved_to: Option<IpAddr>,
}

/// Metadata in its wire format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedMeta {
    /// At most [`MAX_META_LEN`] bytes.
    pub bytes: Vec<u8>,
    /// The number of subnets that didn't fit. Subnets are written in [`IpNet`] order, with IPv4 before IPv6 and
    /// unnumbered subnets last, and the ones at the end are omitted.
    pub omitted_subnets: usize,
}

/// Why metadata can't be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    #[error("metadata is cut short")]
    Truncated,
    #[error("metadata of version {0}, this agent knows version {VERSION}")]
    UnknownVersion(u8),
}

/// One of the entries that follow the metadata's header.
enum MetaEntry {
    Subnet(IpNet),
    Extension(u8, [u8; 14]),
}

/// Parses the first entry, and returns it with the remaining bytes. Returns `None` at the end of the input, or at an
/// unknown entry type that a later release may have added.
fn next_entry(bytes: &[u8]) -> Result<Option<(MetaEntry, &[u8])>, MetaError> {
    let Some((first, rest)) = bytes.split_first() else {
        return Ok(None);
    };
    let (prefix_len, ip, rest) = match *first {
        prefix_len @ 0..=32 => {
            let (octets, rest) = rest.split_first_chunk::<4>().ok_or(MetaError::Truncated)?;
            (prefix_len, IpAddr::from(*octets), rest)
        }
        prefix_len @ V6_PREFIX_OFFSET..=ENTRY_EXTENSION => {
            let (octets, rest) = rest.split_first_chunk::<16>().ok_or(MetaError::Truncated)?;
            if let (ENTRY_EXTENSION, [EXTENSION_MARKER, kind @ ..EXTENSION_KIND_LIMIT, data @ ..]) =
                (prefix_len, octets)
            {
                return Ok(Some((MetaEntry::Extension(*kind, *data), rest)));
            }
            (prefix_len - V6_PREFIX_OFFSET, IpAddr::from(*octets), rest)
        }
        _ => return Ok(None),
    };

    let subnet = IpNet::new(ip, prefix_len).map_err(|_| MetaError::Truncated)?;
    Ok(Some((MetaEntry::Subnet(subnet), rest)))
}

impl NodeMeta {
    pub const HANDBACK_MODULUS: u8 = 16;

    /// Whether the node's agent has published its metadata and isn't leaving. Rules that refer to "running" agents use
    /// this definition.
    pub const fn takes_part(&self) -> bool {
        self.generation > 0 && !self.is_leaving
    }

    /// Whether the agent's watches are known to be working. An agent may not report interruptions if it has no DSR
    /// table, so the result is false in that case.
    pub const fn has_current_view(&self) -> bool {
        self.takes_part() && self.has_forwarding_table && !self.has_outdated_view
    }

    /// Whether the two values are equal, apart from health details that don't affect the node's rank. Those differences
    /// can't move a VIP.
    pub fn ranks_like(&self, other: &Self) -> bool {
        let rank = |meta: &Self| Self {
            health: meta.health.iter().map(|(net, health)| (*net, health.rank())).collect(),
            ..meta.clone()
        };
        self == other || rank(self) == rank(other)
    }

    /// Encodes the metadata. If some subnets don't fit, the same ones are omitted every time.
    pub fn encode(&self) -> EncodedMeta {
        let [flags, extra_flags @ ..] = self.clone().pack_flags();
        let mut bytes = vec![VERSION, (self.handback_count << HANDBACK_COUNT_SHIFT) | flags];
        bytes.extend(self.generation.to_be_bytes());

        // Leave room for the flags, because peers that miss them would elect other owners.
        let written = append_subnets(&mut bytes, &self.subnets, MAX_META_LEN - EXTENSION_LEN);
        // Leave room for three extensions: the marker for unnumbered subnets, the flags, and one MAC address.
        let unnumbered = append_subnets(&mut bytes, &self.unnumbered_subnets, MAX_META_LEN - 3 * EXTENSION_LEN);

        let mut try_append = |entry: &[u8]| {
            if bytes.len() + entry.len() <= MAX_META_LEN {
                bytes.extend(entry);
            }
        };
        if unnumbered > 0 {
            let first = u8::try_from(written).unwrap_or(u8::MAX);
            try_append(&encode_extension(EXT_UNNUMBERED, &[first]));
        }
        try_append(&encode_extension(EXT_FLAGS, &extra_flags));

        let subnets = || self.subnets.iter().take(written).zip(0_u8..);
        let moved_to = subnets().find(|(subnet, _)| Some(subnet.addr()) == self.moved_to);
        if let Some((_, index)) = moved_to {
            try_append(&encode_extension(EXT_GOSSIP_ADDRESS, &[index]));
        }

        let mut subnet_indexes: BTreeMap<Mac, Vec<u8>> = BTreeMap::new();
        for (subnet, index) in subnets() {
            if let Some(mac) = self.macs.get(&subnet.addr()) {
                subnet_indexes.entry(*mac).or_default().push(index);
            }
        }
        for (mac, subnets) in &subnet_indexes {
            let bits = subnets.iter().filter_map(|index| 1_u64.checked_shl((*index).into()));
            let bits = bits.fold(0, |bits, bit| bits | bit);
            let data = [mac.as_slice(), &bits.to_be_bytes()].concat();
            try_append(&encode_extension(EXT_MAC, &data));
        }
        let unnumbered_macs: Vec<Mac> = self.unnumbered_macs.iter().copied().collect();
        for pair in unnumbered_macs.chunks(2) {
            let data: Vec<u8> = pair.iter().cycle().take(2).flatten().copied().collect();
            try_append(&encode_extension(EXT_UNNUMBERED_MACS, &data));
        }

        let listed = self.subnets.iter().take(written);
        let listed = listed.chain(self.unnumbered_subnets.iter().take(unnumbered));
        let anycast = listed
            .clone()
            .zip(0..64)
            .filter(|(net, _)| self.anycast_subnets.contains(net));
        let bits = anycast.fold(0_u64, |bits, (_, index)| bits | 1 << index);
        if bits != 0 {
            try_append(&encode_extension(EXT_ANYCAST, &bits.to_be_bytes()));
        }

        let health = listed.zip(1_u8..).filter_map(|(subnet, number)| {
            let health = self.health.get(subnet)?;
            Some([number, health.passed, health.demoted])
        });
        for entries in health.collect::<Vec<_>>().chunks(4) {
            try_append(&encode_extension(EXT_HEALTH, entries.as_flattened()));
        }

        EncodedMeta {
            bytes,
            omitted_subnets: self.subnets.len() + self.unnumbered_subnets.len() - written - unnumbered,
        }
    }

    /// Returns each flag with its byte index and bit mask. Byte 0 is in the header, and bytes 1 to 3 are in the
    /// [`EXT_FLAGS`] extension. The unused bits are zero.
    fn flags_mut(&mut self) -> [(&mut bool, usize, u8); 16] {
        [
            (&mut self.is_leaving, 0, 0x01),
            (&mut self.is_drained, 0, 0x02),
            (&mut self.is_starting, 0, 0x04),
            (&mut self.has_forwarding_table, 0, 0x08),
            (&mut self.has_proxy_rules, 1, 0x01),
            (&mut self.reaches_pods, 1, 0x04),
            (&mut self.has_forwarding_failed, 1, 0x10),
            (&mut self.keeps_addresses, 1, 0x20),
            (&mut self.is_proxy_healthy, 1, 0x80),
            (&mut self.ranks_by_health, 2, 0x01),
            (&mut self.has_no_daemon, 2, 0x02),
            (&mut self.advertises_nothing, 2, 0x04),
            (&mut self.advertises_all, 2, 0x08),
            (&mut self.has_outdated_view, 2, 0x80),
            (&mut self.has_tunnel, 3, 0x01),
            (&mut self.yields_vips, 3, 0x40),
        ]
    }

    fn pack_flags(mut self) -> [u8; 4] {
        let mut bytes = [0; 4];
        for (is_set, index, bit) in self.flags_mut() {
            if *is_set && let Some(byte) = bytes.get_mut(index) {
                *byte |= bit;
            }
        }
        bytes
    }

    /// Decodes untrusted input.
    pub fn decode(bytes: &[u8]) -> Result<Self, MetaError> {
        let (header, mut rest) = bytes.split_first_chunk::<HEADER_LEN>().ok_or(MetaError::Truncated)?;
        let [version, flags, generation @ ..] = *header;
        if version != VERSION {
            return Err(MetaError::UnknownVersion(version));
        }

        let mut meta = Self::default();
        let mut subnets: Vec<IpNet> = Vec::new();
        let mut flag_bytes = [flags, 0, 0, 0];
        while let Some((entry, after)) = next_entry(rest)? {
            let address = |index: usize| subnets.get(index).map(IpNet::addr);
            match entry {
                MetaEntry::Subnet(subnet) => subnets.push(subnet),
                MetaEntry::Extension(EXT_MAC, data) => {
                    if let Some((mac, bits)) = data.split_first_chunk::<6>()
                        && let Some(bits) = bits.first_chunk::<8>()
                    {
                        let bits = u64::from_be_bytes(*bits);
                        let subnet_indexes = (0..64).filter(|index| bits >> index & 1 == 1);
                        meta.macs
                            .extend(subnet_indexes.filter_map(address).map(|ip| (ip, *mac)));
                    }
                }
                MetaEntry::Extension(EXT_GOSSIP_ADDRESS, [index, ..]) => meta.moved_to = address(index.into()),
                MetaEntry::Extension(EXT_FLAGS, [a, b, c, ..]) => flag_bytes = [flags, a, b, c],
                MetaEntry::Extension(EXT_HEALTH, data) => {
                    for &[number, passed, demoted] in data.as_chunks().0 {
                        let mut listed = subnets.iter().chain(&meta.unnumbered_subnets);
                        let subnet = number.checked_sub(1).and_then(|index| listed.nth(index.into()));
                        meta.health
                            .extend(subnet.map(|subnet| (*subnet, SubnetHealth { passed, demoted })));
                    }
                }
                MetaEntry::Extension(EXT_ANYCAST, data) => {
                    let bits = data.first_chunk().copied().map_or(0, u64::from_be_bytes);
                    let listed = subnets.iter().chain(&meta.unnumbered_subnets).zip(0..64);
                    let anycast = listed.filter(|(_, index)| bits >> index & 1 == 1);
                    meta.anycast_subnets = anycast.map(|(net, _)| *net).collect();
                }
                // This must be the first extension, because it moves entries out of `subnets`, and no MAC or gossip
                // address may refer to those entries.
                MetaEntry::Extension(EXT_UNNUMBERED, [first, ..])
                    if meta.macs.is_empty() && meta.moved_to.is_none() =>
                {
                    let unnumbered = subnets.split_off(subnets.len().min(first.into()));
                    meta.unnumbered_subnets.extend(unnumbered);
                }
                MetaEntry::Extension(EXT_UNNUMBERED_MACS, data) => meta.unnumbered_macs.extend(data.as_chunks::<6>().0),
                MetaEntry::Extension(..) => {}
            }
            rest = after;
        }

        for (is_set, index, bit) in meta.flags_mut() {
            *is_set = flag_bytes.get(index).is_some_and(|byte| byte & bit != 0);
        }
        Ok(Self {
            handback_count: flags >> HANDBACK_COUNT_SHIFT,
            generation: u64::from_be_bytes(generation),
            subnets: subnets.into_iter().collect(),
            ..meta
        })
    }
}

/// Appends subnets until the next one would exceed `limit` bytes. Returns how many it has appended.
fn append_subnets(bytes: &mut Vec<u8>, subnets: &BTreeSet<IpNet>, limit: usize) -> usize {
    for (count, entry) in subnets.iter().map(encode_subnet).enumerate() {
        if bytes.len() + entry.len() > limit {
            return count;
        }
        bytes.extend(entry);
    }
    subnets.len()
}

fn encode_subnet(subnet: &IpNet) -> Vec<u8> {
    match subnet {
        IpNet::V4(net) => [&[net.prefix_len()], net.addr().octets().as_slice()].concat(),
        IpNet::V6(net) => [&[net.prefix_len() + V6_PREFIX_OFFSET], net.addr().octets().as_slice()].concat(),
    }
}

fn encode_extension(kind: u8, data: &[u8]) -> Vec<u8> {
    let mut entry = [&[ENTRY_EXTENSION, EXTENSION_MARKER, kind], data].concat();
    entry.resize(EXTENSION_LEN, 0);
    entry
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn meta(subnets: &[&str]) -> NodeMeta {
        NodeMeta {
            subnets: subnets.iter().map(|text| text.parse().unwrap()).collect(),
            ..NodeMeta::default()
        }
    }

    fn with_macs() -> NodeMeta {
        NodeMeta {
            macs: BTreeMap::from([
                ("192.0.2.9".parse().unwrap(), [2, 0, 0, 0, 0, 1]),
                ("198.51.100.9".parse().unwrap(), [2, 0, 0, 0, 0, 2]),
                ("2001:db8::1".parse().unwrap(), [2, 0, 0, 0, 0, 1]),
            ]),
            ..meta(&["192.0.2.9/24", "198.51.100.9/24", "2001:db8::1/32", "203.0.113.9/24"])
        }
    }

    /// The flags extension of a node that sets no flag.
    const NO_FLAGS: [u8; 17] = [192, 0xfe, 3, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];

    #[test]
    fn encoding_matches_documented_bytes() {
        let header = [1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let ipv6_subnet = [96, 0x20, 0x01, 0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
        let ipv4_subnets = [24, 192, 0, 2, 9, 24, 198, 51, 100, 9, 24, 203, 0, 113, 9];
        let macs = [
            192, 0xfe, 1, 2, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0b1001, 192, 0xfe, 1, 2, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0,
            0, 0, 0b10,
        ];

        let rows: [(&str, NodeMeta, &[&[u8]]); 7] = [
            ("nothing to say", meta(&[]), &[&header, &NO_FLAGS]),
            (
                "flags and generation",
                NodeMeta {
                    is_leaving: true,
                    is_drained: true,
                    is_starting: true,
                    has_forwarding_table: true,
                    handback_count: 2,
                    generation: 0x0102,
                    ..NodeMeta::default()
                },
                &[&[1, 47, 0, 0, 0, 0, 0, 0, 1, 2], &NO_FLAGS],
            ),
            (
                "the node's own addresses",
                meta(&["0.0.0.0/0", "192.0.2.9/24"]),
                &[&header, &[0, 0, 0, 0, 0, 24, 192, 0, 2, 9], &NO_FLAGS],
            ),
            (
                "Ethernet addresses",
                with_macs(),
                &[&header, &ipv4_subnets, &ipv6_subnet, &NO_FLAGS, &macs],
            ),
            ("IPv6", meta(&["2001:db8::1/32"]), &[&header, &ipv6_subnet, &NO_FLAGS]),
            (
                "more flags",
                NodeMeta {
                    has_proxy_rules: true,
                    ranks_by_health: true,
                    ..NodeMeta::default()
                },
                &[&header, &[192, 0xfe, 3, 1, 1], &[0; 12]],
            ),
            (
                "a changed address",
                NodeMeta {
                    moved_to: Some("198.51.100.9".parse().unwrap()),
                    ..meta(&["192.0.2.9/24", "198.51.100.9/24"])
                },
                &[&header, &ipv4_subnets[..10], &NO_FLAGS, &[192, 0xfe, 2, 1], &[0; 13]],
            ),
        ];

        for (name, meta, parts) in rows {
            let (encoded, expected) = (meta.encode(), parts.concat());
            assert_eq!(encoded.bytes, expected, "{name}");
            assert_eq!(encoded.omitted_subnets, 0, "{name}");
            assert_eq!(NodeMeta::decode(&expected), Ok(meta), "{name}");
        }
    }

    #[test]
    fn flags_survive_any_number_of_subnets() {
        for count in 0..120 {
            let ipv4 = (0..count).map(|net| format!("10.0.{net}.1/24"));
            let ipv6 = (0..count).map(|net| format!("fd00:{net}::1/64"));
            let meta = NodeMeta {
                subnets: ipv4.chain(ipv6).map(|net| net.parse().unwrap()).collect(),
                unnumbered_subnets: ["10.1.0.0/24".parse().unwrap()].into(),
                moved_to: Some([10, 0, 0, 1].into()),
                reaches_pods: true,
                ..NodeMeta::default()
            };
            assert!(NodeMeta::decode(&meta.encode().bytes).unwrap().reaches_pods, "{count}");
        }
    }

    #[test]
    fn unknown_entries_are_ignored() {
        let with_suffix = |rest: &[u8]| [&[1, 0xf0, 0, 0, 0, 0, 0, 0, 0, 0, 24, 192, 0, 2, 9], rest].concat();
        let expected_meta = NodeMeta {
            handback_count: 15,
            ..meta(&["192.0.2.9/24"])
        };
        let unknown_kind = [&[192, 0xfe, 127][..], &[7; 14], &[24, 198, 51, 100, 9]].concat();
        let with_second_subnet = NodeMeta {
            handback_count: 15,
            ..meta(&["192.0.2.9/24", "198.51.100.9/24"])
        };

        let rows = [
            (
                "an unknown kind of extension",
                with_suffix(&unknown_kind),
                with_second_subnet,
            ),
            (
                "a first byte between the families",
                with_suffix(&[33, 1, 2, 3, 4]),
                expected_meta.clone(),
            ),
            ("a first byte beyond both", with_suffix(&[193]), expected_meta.clone()),
            (
                "an index that there is not",
                with_suffix(&encode_extension(EXT_GOSSIP_ADDRESS, &[9])),
                expected_meta,
            ),
        ];

        for (name, bytes, expected) in rows {
            assert_eq!(NodeMeta::decode(&bytes), Ok(expected), "{name}");
        }
    }

    #[test]
    fn malformed_meta_is_rejected() {
        let with_suffix = |rest: &[u8]| [&[1, 0, 0, 0, 0, 0, 0, 0, 0, 0], rest].concat();
        let rows = [
            ("nothing", vec![], MetaError::Truncated),
            ("cut in the header", vec![1; 9], MetaError::Truncated),
            ("another version", vec![2; 10], MetaError::UnknownVersion(2)),
            ("cut in a subnet", with_suffix(&[24, 10, 0]), MetaError::Truncated),
            (
                "cut in an extension",
                with_suffix(&[192, 0xfe, 1, 2]),
                MetaError::Truncated,
            ),
        ];

        for (name, bytes, expected) in rows {
            assert_eq!(NodeMeta::decode(&bytes), Err(expected), "{name}");
        }
    }

    #[test]
    fn excess_subnets_are_omitted_and_counted() {
        let meta = NodeMeta {
            subnets: (0..=255)
                .map(|net| IpNet::new(IpAddr::from([10, 0, net, 0]), 24).unwrap())
                .collect(),
            ..NodeMeta::default()
        };

        let encoded = meta.encode();
        let decoded = NodeMeta::decode(&encoded.bytes).unwrap().subnets;
        assert_eq!(
            (encoded.bytes.len(), decoded.len(), encoded.omitted_subnets),
            (512, 97, 159)
        );
        assert!(decoded.iter().eq(meta.subnets.iter().take(97)));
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
        fn encoding_round_trips_within_limit(
            is_leaving: bool,
            keeps_addresses: bool,
            is_drained: bool,
            is_starting: bool,
            has_forwarding_table: bool,
            has_proxy_rules: bool,
            is_proxy_healthy: bool,
            reaches_pods: bool,
            has_forwarding_failed: bool,
            handback_count in 0..NodeMeta::HANDBACK_MODULUS,
            generation: u64,
            subnets in proptest::collection::btree_set(any_subnet(), 0..80),
            links in 1..5_u8,
        ) {
            let mac = |(subnet, index): (&IpNet, u8)| (subnet.addr(), [2, 0, 0, 0, 0, index % links]);
            let macs = subnets.iter().zip(0..).map(mac).collect();
            let moved_to = subnets.first().map(IpNet::addr);
            let meta = NodeMeta {
                is_leaving, keeps_addresses,
                is_drained, is_starting, has_forwarding_table, has_proxy_rules, is_proxy_healthy,
                reaches_pods, has_forwarding_failed,
                handback_count, generation, subnets, macs, moved_to, ..NodeMeta::default()
            };

            let encoded = meta.encode();
            prop_assert!(encoded.bytes.len() <= MAX_META_LEN);
            let decoded = NodeMeta::decode(&encoded.bytes).unwrap();
            prop_assert_eq!(decoded.subnets.len() + encoded.omitted_subnets, meta.subnets.len());
            prop_assert!(decoded.subnets.is_subset(&meta.subnets));
            prop_assert!(decoded.macs.iter().all(|(ip, mac)| meta.macs.get(ip) == Some(mac)));

            let written_again = NodeMeta { subnets: meta.subnets, macs: meta.macs, moved_to, ..decoded.clone() };
            prop_assert_eq!(written_again.encode(), encoded);
        }

        #[test]
        fn unnumbered_subnets_never_count_as_addresses(
            subnets in proptest::collection::btree_set(any_subnet(), 0..40),
            unnumbered_subnets in proptest::collection::btree_set(any_subnet(), 0..40),
            unnumbered_macs in proptest::collection::btree_set(any::<Mac>(), 0..6),
        ) {
            let anycast_subnets = subnets.iter().chain(&unnumbered_subnets).step_by(3).copied().collect();
            let meta = NodeMeta { anycast_subnets, subnets, unnumbered_subnets, unnumbered_macs, ..NodeMeta::default() };
            let encoded = meta.encode();
            let decoded = NodeMeta::decode(&encoded.bytes).unwrap();

            prop_assert!(encoded.bytes.len() <= MAX_META_LEN);
            prop_assert!(decoded.subnets.is_subset(&meta.subnets));
            prop_assert!(decoded.unnumbered_subnets.is_subset(&meta.unnumbered_subnets));
            if meta.subnets.len() + meta.unnumbered_subnets.len() <= 20 {
                prop_assert_eq!(decoded, meta);
            }
        }

        #[test]
        fn random_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..600)) {
            let _ = NodeMeta::decode(&bytes);
        }

        #[test]
        fn random_entries_never_panic(rest in proptest::collection::vec(any::<u8>(), 0..600)) {
            let bytes = [vec![1; 10], rest].concat();
            let _ = NodeMeta::decode(&bytes);
        }
    }
}
