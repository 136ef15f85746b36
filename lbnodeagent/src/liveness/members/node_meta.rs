//! Metadata of a node in gossip: at most 512 bytes.
//!
//! This module owns the encoding. Agents of different releases run side by side during an upgrade, so each must be able
//! to read the others: see [`NodeMeta`] before you add anything.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use decisions::placement::health::SubnetHealth;
use ipnet::IpNet;

use crate::vips::neighbor::frame::Mac;

/// Most bytes a node's metadata may have (`META_MAX_SIZE` of memberlist, as of `HashiCorp`'s).
pub const MAX_META_LEN: usize = 512;

/// Version of the layout below. Agents reject every other version and then treat the node as one without subnets, so
/// raising it puts addresses on two nodes during an upgrade. Add an extension instead.
const VERSION: u8 = 1;
const HEADER_LEN: usize = 10;
/// The upper half of the flags is a number.
const HANDBACK_COUNT_SHIFT: u32 = 4;
/// Added to the prefix length of an IPv6 subnet, so that one byte encodes the family too.
const V6_PREFIX_OFFSET: u8 = 64;
/// First byte of an extension: the prefix length of a single IPv6 address.
const ENTRY_EXTENSION: u8 = 128 + V6_PREFIX_OFFSET;
/// First byte of that address. `fe00::/9` is reserved by the IETF, so no node has such an address.
const EXTENSION_MARKER: u8 = 0xfe;
/// Kinds of extensions are below this: `fe80::/10` is link-local.
const EXTENSION_KIND_LIMIT: u8 = 0x80;
/// Extension: an Ethernet address (6), then which subnets it belongs to (8, a bit for each, the lowest for the first
/// subnet).
const EXT_MAC: u8 = 1;
/// Extension: the number of the subnet, counted from 0, in which this node receives gossip now (1).
const EXT_GOSSIP_ADDRESS: u8 = 2;
/// Extension: more flags (2), see [`NodeMeta::flags_mut`].
const EXT_FLAGS: u8 = 3;
/// Extension: the number of the first subnet in which the node has no address (1). It has none in the later ones either.
const EXT_UNNUMBERED: u8 = 4;
/// Extension: two Ethernet addresses (6 each) of links with such subnets. An odd one is written twice.
const EXT_UNNUMBERED_MACS: u8 = 5;
/// Extension: for up to four subnets their number counted from 1 (1), the passed checks (1) and the demoting ones (1).
const EXT_HEALTH: u8 = 6;
const EXTENSION_LEN: usize = 17;
/// First byte of an Ethernet address as written by agents that know no extensions.
const ENTRY_LEGACY_MAC: u8 = 255;

/// State of a node that all members know.
///
/// **Encoding**: version (1), flags (bit 0 leaving, bit 1 drained, bit 2 starting, bit 3 has a forwarding table;
/// the upper four count handbacks), instance generation (8, big endian), then entries. The first byte of an entry is a
/// prefix length: 0 to 32 for an IPv4 subnet, 64 to 192 for an IPv6 subnet. This node's own address in that subnet
/// follows (4 or 16 bytes). Subnets in which it has none come last, with their first address, and an extension says
/// where they begin. So releases that do not know them elect among the same nodes.
///
/// **To extend it**, add a kind of extension: an entry for the single IPv6 address `fe` (1), kind (1, below 128), data
/// (14). All releases accept it: those that do not know extensions take it for a subnet in which no address is.
/// Extensions follow the subnets. Decoders ignore kinds that they do not know, and everything from the first byte on
/// that starts no entry they know.
///
/// Agents that know no extensions write Ethernet addresses as 255 (1), the address (6), the number of subnets (1) and
/// their indexes (1 each), and reject whatever else is no subnet. [`NodeMeta::encode`] adds entries of that form while
/// there are such agents.
///
/// A dual-stack interface takes 39 bytes: 12 of them fit. If there is no room, health is left out first, then
/// Ethernet addresses, and then subnets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Independent flags.
pub struct NodeMeta {
    /// The agent is about to stop and hands over its VIPs.
    pub is_leaving: bool,
    /// The agent is about to stop, and leaves its VIPs on the node for the next one. Releases that do not know this
    /// treat it like an agent that was killed.
    pub keeps_addresses: bool,
    /// The node carries no VIPs: it is excluded from external load balancers, or about to be deleted.
    pub is_drained: bool,
    /// The agent has just started. It takes part in elections only among other starting agents, and no running node
    /// releases a VIP for it yet.
    pub is_starting: bool,
    /// The node's kernel has the forwarding table, and replies to the connection lookups of peers.
    pub has_forwarding_table: bool,
    /// The rules of kube-proxy are in the node's kernel, and no other proxy has replaced it.
    pub has_proxy_rules: bool,
    /// kube-proxy or its replacement reports on its health port that it works.
    pub is_proxy_healthy: bool,
    /// The agent reads `nodeSelector` and `preferredNodes` of ServiceGroups, and labels in `purelb.io/node-affinity`.
    /// While one does not, no agent elects by them, or two nodes would announce an address, or none.
    pub reads_selectors: bool,
    /// The same for the condition `purelb.io/NodeSelector` of Services.
    pub reads_recorded_selectors: bool,
    /// Packets to all ports of addresses reach a node with a Pod, whichever node receives them: this node forwards
    /// them, and serves those that others forward. While one does not, Services with policy Local need a Pod on the
    /// node that has their address.
    pub reaches_pods: bool,
    /// The node's table replies to probes, and its agent elects by `has_forwarding_failed`. While one does not, no
    /// agent does.
    pub answers_probes: bool,
    /// Forwarding fails on this node, or has failed not long ago. Without a setting, addresses with the policy Local
    /// follow their Pods.
    pub has_forwarding_failed: bool,
    /// The agent ranks nodes by their `health`. While one does not, no agent does.
    pub ranks_by_health: bool,
    /// The agent has found no routing daemon that it could query.
    pub has_no_daemon: bool,
    /// Its routing daemon advertises none of its routed addresses.
    pub advertises_nothing: bool,
    /// The agent has queried its routing daemon, and that advertises all its routed addresses.
    pub advertises_all: bool,
    /// Its failure detector replies to probes with padding.
    pub accepts_long_probes: bool,
    /// The agent reports the VIPs that it holds, and honors `preempt: false`. While one does not, no agent honors it.
    pub reports_held_vips: bool,
    /// The agent prefers nodes with a Pod for VIPs with the policy Local. While one does not, no agent does.
    pub prefers_pod_nodes: bool,
    /// Its watch of Services or EndpointSlices is interrupted, and its kube-proxy's may be too.
    pub has_outdated_view: bool,
    /// The results of its checks, for those of `subnets` and `unnumbered_subnets` that it checks.
    pub health: BTreeMap<IpNet, SubnetHealth>,
    /// Counts how often the node has released VIPs that another node may have held all the time, modulo
    /// `NodeMeta::HANDBACK_MODULUS`. It had wrongly considered that node dead, or received two changes of objects out
    /// of order. Neighbours may send to the wrong node until the right one announces the VIPs again.
    pub handback_count: u8,
    /// Grows with every start of the agent on this node; 0 if unknown.
    pub generation: u64,
    /// Subnets that the node's interfaces offer, each as the node's own address there and the length of its prefix.
    pub subnets: BTreeSet<IpNet>,
    /// Ethernet addresses by the node's own addresses.
    pub macs: BTreeMap<IpAddr, Mac>,
    /// Subnets that ServiceGroups put on its interfaces, and in which it has no address.
    pub unnumbered_subnets: BTreeSet<IpNet>,
    /// The Ethernet addresses of these interfaces.
    pub unnumbered_macs: BTreeSet<Mac>,
    /// The address at which the node receives gossip, if its address has changed since its agent started. One of
    /// `subnets`.
    pub moved_to: Option<IpAddr>,
}

/// Metadata as it goes over the wire.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedMeta {
    /// At most [`MAX_META_LEN`] bytes.
    pub bytes: Vec<u8>,
    /// Subnets for which there was no room: the last in the order of [`IpNet`], IPv4 before IPv6, unnumbered ones after
    /// the others.
    pub omitted_subnets: usize,
}

/// Why bytes are not valid metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MetaError {
    #[error("metadata is cut short")]
    Truncated,
    #[error("metadata of version {0}, this agent knows version {VERSION}")]
    UnknownVersion(u8),
}

/// A part of the metadata behind its header.
enum MetaEntry<'a> {
    Subnet(IpNet),
    Extension(u8, [u8; 14]),
    LegacyMac(Mac, &'a [u8]),
}

/// The first entry, and the bytes behind it. `None` at the end, and at a first byte that a later release may have
/// introduced.
fn next_entry(bytes: &[u8]) -> Result<Option<(MetaEntry<'_>, &[u8])>, MetaError> {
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
        ENTRY_LEGACY_MAC => {
            let (mac, rest) = rest.split_first_chunk::<6>().ok_or(MetaError::Truncated)?;
            let (count, rest) = rest.split_first().ok_or(MetaError::Truncated)?;
            let (subnet_indexes, rest) = rest.split_at_checked((*count).into()).ok_or(MetaError::Truncated)?;
            return Ok(Some((MetaEntry::LegacyMac(*mac, subnet_indexes), rest)));
        }
        _ => return Ok(None),
    };

    let subnet = IpNet::new(ip, prefix_len).map_err(|_| MetaError::Truncated)?;
    Ok(Some((MetaEntry::Subnet(subnet), rest)))
}

/// Whether the agent that wrote this reads Ethernet addresses only in their legacy form.
pub(super) fn needs_legacy_macs(bytes: &[u8]) -> bool {
    let mut rest = bytes.get(HEADER_LEN..).unwrap_or_default();
    let mut has_legacy_macs = false;
    while let Ok(Some((entry, after))) = next_entry(rest) {
        match entry {
            MetaEntry::Extension(..) => return false,
            MetaEntry::LegacyMac(..) => has_legacy_macs = true,
            MetaEntry::Subnet(_) => {}
        }
        rest = after;
    }
    has_legacy_macs
}

impl NodeMeta {
    pub(crate) const HANDBACK_MODULUS: u8 = 16;

    /// Whether its agent has sent metadata, and is not about to stop. All rules about running agents count these.
    pub(crate) const fn takes_part(&self) -> bool {
        self.generation > 0 && !self.is_leaving
    }

    /// Whether its watches are known to work. Agents that take no part in elections don't report interruptions, nor do
    /// releases without `prefers_pod_nodes`.
    pub(crate) const fn has_current_view(&self) -> bool {
        self.takes_part() && self.has_forwarding_table && self.prefers_pod_nodes && !self.has_outdated_view
    }

    /// Whether the two differ only in the checks that the node passes. These move no VIP.
    pub(crate) fn ranks_like(&self, other: &Self) -> bool {
        let rank = |meta: &Self| Self {
            health: meta.health.iter().map(|(net, health)| (*net, health.rank())).collect(),
            ..meta.clone()
        };
        self == other || rank(self) == rank(other)
    }

    /// Subnets that do not fit are left out, the same ones every time. `with_legacy_macs` repeats Ethernet addresses in
    /// their legacy form.
    pub fn encode(&self, with_legacy_macs: bool) -> EncodedMeta {
        let [flags, extra_flags @ ..] = self.clone().pack_flags();
        let mut bytes = vec![VERSION, (self.handback_count << HANDBACK_COUNT_SHIFT) | flags];
        bytes.extend(self.generation.to_be_bytes());

        let written = append_subnets(&mut bytes, &self.subnets, MAX_META_LEN);
        // Unnumbered subnets leave room for the extension that marks them, the flags and one Ethernet address.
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

        let subnets = || self.subnets.iter().take(written).zip(0_u8..);
        let moved_to = subnets().find(|(subnet, _)| Some(subnet.addr()) == self.moved_to);
        if let Some((_, index)) = moved_to {
            try_append(&encode_extension(EXT_GOSSIP_ADDRESS, &[index]));
        }

        if extra_flags != [0; 2] {
            try_append(&encode_extension(EXT_FLAGS, &extra_flags));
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
        for (mac, subnets) in subnet_indexes.iter().filter(|_| with_legacy_macs) {
            let count = u8::try_from(subnets.len()).unwrap_or(u8::MAX);
            try_append(&[&[ENTRY_LEGACY_MAC], mac.as_slice(), &[count], subnets].concat());
        }
        let unnumbered_macs: Vec<Mac> = self.unnumbered_macs.iter().copied().collect();
        for pair in unnumbered_macs.chunks(2) {
            let data: Vec<u8> = pair.iter().cycle().take(2).flatten().copied().collect();
            try_append(&encode_extension(EXT_UNNUMBERED_MACS, &data));
        }

        let health = self
            .subnets
            .iter()
            .take(written)
            .chain(self.unnumbered_subnets.iter().take(unnumbered))
            .zip(1_u8..)
            .filter_map(|(subnet, number)| {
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

    /// Each flag with its byte and its bit. Byte 0 is in the header, and the other two are the data of [`EXT_FLAGS`].
    fn flags_mut(&mut self) -> [(&mut bool, usize, u8); 20] {
        [
            (&mut self.is_leaving, 0, 0x01),
            (&mut self.is_drained, 0, 0x02),
            (&mut self.is_starting, 0, 0x04),
            (&mut self.has_forwarding_table, 0, 0x08),
            (&mut self.has_proxy_rules, 1, 0x01),
            (&mut self.reads_selectors, 1, 0x02),
            (&mut self.reaches_pods, 1, 0x04),
            (&mut self.answers_probes, 1, 0x08),
            (&mut self.has_forwarding_failed, 1, 0x10),
            (&mut self.keeps_addresses, 1, 0x20),
            (&mut self.reads_recorded_selectors, 1, 0x40),
            (&mut self.is_proxy_healthy, 1, 0x80),
            (&mut self.ranks_by_health, 2, 0x01),
            (&mut self.has_no_daemon, 2, 0x02),
            (&mut self.advertises_nothing, 2, 0x04),
            (&mut self.advertises_all, 2, 0x08),
            (&mut self.accepts_long_probes, 2, 0x10),
            (&mut self.reports_held_vips, 2, 0x20),
            (&mut self.prefers_pod_nodes, 2, 0x40),
            (&mut self.has_outdated_view, 2, 0x80),
        ]
    }

    fn pack_flags(mut self) -> [u8; 3] {
        let mut bytes = [0; 3];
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
        let mut flag_bytes = [flags, 0, 0];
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
                MetaEntry::Extension(EXT_FLAGS, [first, second, ..]) => flag_bytes = [flags, first, second],
                MetaEntry::Extension(EXT_HEALTH, data) => {
                    for &[number, passed, demoted] in data.as_chunks().0 {
                        let mut listed = subnets.iter().chain(&meta.unnumbered_subnets);
                        let subnet = number.checked_sub(1).and_then(|index| listed.nth(index.into()));
                        meta.health
                            .extend(subnet.map(|subnet| (*subnet, SubnetHealth { passed, demoted })));
                    }
                }
                // It is the first extension: later ones must not refer to a subnet that it removes.
                MetaEntry::Extension(EXT_UNNUMBERED, [first, ..])
                    if meta.macs.is_empty() && meta.moved_to.is_none() =>
                {
                    let unnumbered = subnets.split_off(subnets.len().min(first.into()));
                    meta.unnumbered_subnets.extend(unnumbered);
                }
                MetaEntry::Extension(EXT_UNNUMBERED_MACS, data) => meta.unnumbered_macs.extend(data.as_chunks::<6>().0),
                MetaEntry::Extension(..) => {}
                MetaEntry::LegacyMac(mac, subnet_indexes) => {
                    let subnet_indexes = subnet_indexes.iter().filter_map(|index| address((*index).into()));
                    meta.macs.extend(subnet_indexes.map(|ip| (ip, mac)));
                }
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

    #[test]
    fn encoding_matches_documented_bytes() {
        let four_subnets = [
            1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 24, 192, 0, 2, 9, 24, 198, 51, 100, 9, 24, 203, 0, 113, 9, 96, 0x20, 0x01,
            0x0d, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1,
        ];
        let macs = [
            192, 0xfe, 1, 2, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0b1001, 192, 0xfe, 1, 2, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0,
            0, 0, 0b10,
        ];
        let legacy_macs = [255, 2, 0, 0, 0, 0, 1, 2, 0, 3, 255, 2, 0, 0, 0, 0, 2, 1, 1];

        let rows: [(&str, NodeMeta, bool, &[u8]); 9] = [
            ("nothing to say", meta(&[]), false, &[1, 0, 0, 0, 0, 0, 0, 0, 0, 0]),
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
                &[&four_subnets[..], &macs, &legacy_macs].concat(),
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
                NodeMeta {
                    has_proxy_rules: true,
                    ..NodeMeta::default()
                },
                false,
                &[
                    1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 192, 0xfe, 3, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
                ],
            ),
            (
                "an agent that reads selectors",
                NodeMeta {
                    reads_selectors: true,
                    ..NodeMeta::default()
                },
                false,
                &[
                    1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 192, 0xfe, 3, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
                ],
            ),
            (
                "a changed address",
                NodeMeta {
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

        for (name, meta, with_legacy_macs, expected) in rows {
            let encoded = meta.encode(with_legacy_macs);
            assert_eq!(encoded.bytes, expected, "{name}");
            assert_eq!(encoded.omitted_subnets, 0, "{name}");
            assert_eq!(NodeMeta::decode(expected), Ok(meta), "{name}");
        }

        let old = [&four_subnets[..], &legacy_macs].concat();
        assert_eq!(
            NodeMeta::decode(&old),
            Ok(with_macs()),
            "Ethernet addresses in the old form alone"
        );
    }

    /// Decodes subnets and Ethernet addresses like an agent that knows no extensions. The oldest ones read no Ethernet
    /// addresses either. `None` if such an agent rejects the metadata.
    fn decode_as_old_agent(bytes: &[u8], reads_macs: bool) -> Option<(BTreeSet<IpNet>, BTreeMap<IpAddr, Mac>)> {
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
                    let (subnet_indexes, after) = after.split_at_checked((*count).into())?;
                    let subnet_indexes = subnet_indexes
                        .iter()
                        .filter_map(|index| subnets.get(usize::from(*index)));
                    macs.extend(subnet_indexes.map(|subnet: &IpNet| (subnet.addr(), *mac)));
                    after
                }
                _ => return None,
            };
        }
        Some((subnets.into_iter().collect(), macs))
    }

    #[test]
    fn old_agents_decode_current_meta() {
        let meta = NodeMeta {
            moved_to: Some("192.0.2.9".parse().unwrap()),
            has_proxy_rules: true,
            ..with_macs()
        };
        let reserved_net: IpNet = "fe00::/9".parse().unwrap();

        for (with_legacy_macs, reads_macs) in [(false, false), (false, true), (true, true)] {
            let (mut subnets, macs) = decode_as_old_agent(&meta.encode(with_legacy_macs).bytes, reads_macs).unwrap();
            // They take extensions for subnets of one address that nobody has.
            subnets.retain(|net| !(reserved_net.contains(net) && net.prefix_len() == 128));
            assert_eq!(subnets, meta.subnets);
            assert_eq!(
                macs,
                if with_legacy_macs {
                    meta.macs.clone()
                } else {
                    BTreeMap::new()
                }
            );
        }

        assert_eq!(
            decode_as_old_agent(&meta.encode(true).bytes, false),
            None,
            "why they get it only when asked for"
        );
    }

    #[test]
    fn legacy_macs_needed_only_by_old_agents() {
        let old = [
            1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 24, 192, 0, 2, 9, 255, 2, 0, 0, 0, 0, 1, 1, 0,
        ];
        assert!(needs_legacy_macs(&old));
        assert!(!needs_legacy_macs(&old[..15]), "it writes none");
        assert!(!needs_legacy_macs(&with_macs().encode(true).bytes));
        assert!(!needs_legacy_macs(&NodeMeta::default().encode(true).bytes));
        assert!(!needs_legacy_macs(&[]));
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
            (
                "cut in an Ethernet address",
                with_suffix(&[255, 2, 0, 0]),
                MetaError::Truncated,
            ),
            (
                "cut before whose it is",
                with_suffix(&[255, 2, 0, 0, 0, 0, 1]),
                MetaError::Truncated,
            ),
            (
                "cut in whose it is",
                with_suffix(&[255, 2, 0, 0, 0, 0, 1, 2, 0]),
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

        let encoded = meta.encode(true);
        let decoded = NodeMeta::decode(&encoded.bytes).unwrap().subnets;
        assert_eq!(
            (encoded.bytes.len(), decoded.len(), encoded.omitted_subnets),
            (510, 100, 156)
        );
        assert!(decoded.iter().eq(meta.subnets.iter().take(100)));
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
            reads_selectors: bool,
            reads_recorded_selectors: bool,
            reaches_pods: bool,
            answers_probes: bool,
            has_forwarding_failed: bool,
            with_legacy_macs: bool,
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
                reads_selectors, reads_recorded_selectors, reaches_pods, answers_probes, has_forwarding_failed,
                handback_count, generation, subnets, macs, moved_to, ..NodeMeta::default()
            };

            let encoded = meta.encode(with_legacy_macs);
            prop_assert!(encoded.bytes.len() <= MAX_META_LEN);
            let decoded = NodeMeta::decode(&encoded.bytes).unwrap();
            prop_assert_eq!(decoded.subnets.len() + encoded.omitted_subnets, meta.subnets.len());
            prop_assert!(decoded.subnets.is_subset(&meta.subnets));
            prop_assert!(decoded.macs.iter().all(|(ip, mac)| meta.macs.get(ip) == Some(mac)));

            let written_again = NodeMeta { subnets: meta.subnets, macs: meta.macs, moved_to, ..decoded.clone() };
            prop_assert_eq!(written_again.encode(with_legacy_macs), encoded);
        }

        #[test]
        fn unnumbered_subnets_never_count_as_addresses(
            subnets in proptest::collection::btree_set(any_subnet(), 0..40),
            unnumbered_subnets in proptest::collection::btree_set(any_subnet(), 0..40),
            unnumbered_macs in proptest::collection::btree_set(any::<Mac>(), 0..6),
        ) {
            let meta = NodeMeta { subnets, unnumbered_subnets, unnumbered_macs, ..NodeMeta::default() };
            let encoded = meta.encode(false);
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
            let _ = (NodeMeta::decode(&bytes), needs_legacy_macs(&bytes));
        }

        #[test]
        fn random_entries_never_panic(rest in proptest::collection::vec(any::<u8>(), 0..600)) {
            let bytes = [vec![1; 10], rest].concat();
            let _ = (NodeMeta::decode(&bytes), needs_legacy_macs(&bytes));
        }
    }
}
