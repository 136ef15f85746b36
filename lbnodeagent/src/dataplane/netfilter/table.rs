//! One of our tables in `nf_tables`: its chains, sets and counters, and the expressions of its rules
//! (`linux/netfilter/nf_tables.h`).

use std::net::IpAddr;
use std::time::Duration;

use crds::Family;

use super::{
    APPEND, Batch, CREATE, DELETE_ELEMENTS, DELETE_RULE, NEW_ELEMENTS, NEW_OBJECT, NEW_SET, NFT_MSG_DELTABLE,
    NFT_MSG_NEWCHAIN, NFT_MSG_NEWRULE, NFT_MSG_NEWTABLE, TOGETHER, VERDICT, attribute, be32, expression, nested,
    protocol, register,
};

/// Flags of a set: it is a map, its elements have timeouts, packets add to it.
const MAP: u32 = 0x8;
const TIMEOUT: u32 = 0x10;
const DYNAMIC: u32 = 0x20;

/// Types of parts of keys and values, as `nft` numbers them.
pub(crate) const IPV4: u32 = 7;
pub(crate) const IPV6: u32 = 8;
pub(crate) const ETHERNET: u32 = 9;
pub(crate) const PROTOCOL: u32 = 12;
pub(crate) const PORT: u32 = 13;
pub(crate) const MARK: u32 = 19;
pub(crate) const INTERFACE: u32 = 20;
/// The type of a packet's priority.
pub(crate) const CLASS: u32 = 23;

/// The bases of [`payload`].
pub(crate) const LINK: u32 = 0;
pub(crate) const NETWORK: u32 = 1;
pub(crate) const TRANSPORT: u32 = 2;

/// How [`compare`] does.
pub(crate) const EQUAL: u32 = 0;
pub(crate) const OTHER: u32 = 1;
pub(crate) const AT_MOST: u32 = 3;
pub(crate) const MORE: u32 = 4;

/// Numbers of protocols.
pub(crate) const TCP: u8 = 6;
pub(crate) const UDP: u8 = 17;
/// A flag of TCP.
pub(crate) const SYN: u8 = 0x2;

/// A state of a connection for [`has_ct_state`]: it begins.
pub(crate) const NEW: u32 = 0x8;

/// A table of one family. Names end with a zero byte.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NftTable {
    pub(crate) name: &'static [u8],
    pub(crate) family: Family,
}

/// The place in the packet's way at which a chain runs.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ChainHook {
    pub(crate) kind: &'static [u8],
    /// 0 is prerouting, 2 forward.
    pub(crate) number: u32,
    pub(crate) priority: i32,
}

/// A set, or with `value` a map.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SetSpec {
    pub(crate) name: &'static [u8],
    /// Distinguishes it from other sets of the same batch.
    pub(crate) number: u32,
    /// Its type and length in bytes.
    pub(crate) key: (u32, u32),
    pub(crate) value: Option<(u32, u32)>,
    /// Lifetime of its elements. They stay if it is zero.
    pub(crate) timeout: Duration,
    /// Packets may add elements, up to this number.
    pub(crate) room: Option<u32>,
}

impl NftTable {
    fn attribute(self) -> Vec<u8> {
        attribute(1, self.name)
    }

    pub(crate) fn add_table(self, batch: &mut Batch) {
        batch.add(NFT_MSG_NEWTABLE, CREATE, protocol(self.family), &[self.attribute()]);
    }

    /// Removes the table. Creates it first, since deleting a missing table would fail the whole batch.
    pub(crate) fn delete_table(self, batch: &mut Batch) {
        self.add_table(batch);
        batch.add(NFT_MSG_DELTABLE, 0, protocol(self.family), &[self.attribute()]);
    }

    /// Adds a chain. Without a hook, only other chains lead to it.
    pub(crate) fn add_chain(self, batch: &mut Batch, name: &[u8], hook: Option<ChainHook>) {
        let mut parts = vec![self.attribute(), attribute(3, name)];
        if let Some(hook) = hook {
            let place = [be32(1, hook.number), attribute(2, &hook.priority.to_be_bytes())];
            parts.extend([nested(4, &place), attribute(7, hook.kind)]);
        }
        batch.add(NFT_MSG_NEWCHAIN, CREATE, protocol(self.family), &parts);
    }

    pub(crate) fn add_rule(self, batch: &mut Batch, chain: &[u8], expressions: &[Vec<u8>]) {
        let parts = [self.attribute(), attribute(2, chain), nested(4, expressions)];
        batch.add(NFT_MSG_NEWRULE, CREATE | APPEND, protocol(self.family), &parts);
    }

    /// Removes the rules of all chains.
    pub(crate) fn flush_rules(self, batch: &mut Batch) {
        batch.add(DELETE_RULE, 0, protocol(self.family), &[self.attribute()]);
    }

    /// Removes all rules of a chain.
    pub(crate) fn flush_chain(self, batch: &mut Batch, chain: &[u8]) {
        let parts = [self.attribute(), attribute(2, chain)];
        batch.add(DELETE_RULE, 0, protocol(self.family), &parts);
    }

    pub(crate) fn add_set(self, batch: &mut Batch, add_set: &SetSpec) {
        let milliseconds = u64::try_from(add_set.timeout.as_millis()).unwrap_or(u64::MAX);
        let expires = if milliseconds == 0 { 0 } else { TIMEOUT };
        let flags = expires | add_set.value.map_or(0, |_| MAP) | add_set.room.map_or(0, |_| DYNAMIC);
        let mut parts = vec![self.attribute(), attribute(2, add_set.name), be32(3, flags)];
        parts.extend([be32(4, add_set.key.0), be32(5, add_set.key.1)]);
        let value = add_set.value.into_iter();
        parts.extend(value.flat_map(|(type_, length)| [be32(6, type_), be32(7, length)]));
        parts.extend(add_set.room.map(|room| nested(9, &[be32(1, room)])));
        parts.push(be32(10, add_set.number));
        parts.extend((expires != 0).then(|| attribute(11, &milliseconds.to_be_bytes())));
        batch.add(NEW_SET, CREATE, protocol(self.family), &parts);
    }

    pub(crate) fn add_elements(self, batch: &mut Batch, set: &[u8], elements: impl IntoIterator<Item = Vec<u8>>) {
        self.elements(batch, NEW_ELEMENTS, CREATE, set, elements);
    }

    /// Removes elements of a set. A missing one fails the batch.
    pub(crate) fn delete_elements(self, batch: &mut Batch, set: &[u8], elements: impl IntoIterator<Item = Vec<u8>>) {
        self.elements(batch, DELETE_ELEMENTS, 0, set, elements);
    }

    /// Removes all elements of a set.
    pub(crate) fn flush_set(self, batch: &mut Batch, set: &[u8]) {
        let parts = [self.attribute(), attribute(2, set)];
        batch.add(DELETE_ELEMENTS, 0, protocol(self.family), &parts);
    }

    fn elements(
        self,
        batch: &mut Batch,
        kind: u16,
        flags: u16,
        set: &[u8],
        elements: impl IntoIterator<Item = Vec<u8>>,
    ) {
        let mut elements = elements.into_iter().peekable();
        while elements.peek().is_some() {
            let together: Vec<Vec<u8>> = elements.by_ref().take(TOGETHER).collect();
            let message = [self.attribute(), attribute(2, set), nested(3, &together)];
            batch.add(kind, flags, protocol(self.family), &message);
        }
    }

    /// Adds a counter for [`count`].
    pub(crate) fn add_counter(self, batch: &mut Batch, name: &[u8]) {
        let parts = [self.attribute(), attribute(2, name), be32(3, COUNTER), nested(4, &[])];
        batch.add(NEW_OBJECT, CREATE, protocol(self.family), &parts);
    }

    /// The type and length of an address as a part of a key.
    pub(crate) const fn address_type(self) -> (u32, u32) {
        match self.family {
            Family::V4 => (IPV4, 4),
            Family::V6 => (IPV6, 16),
        }
    }

    /// How many registers an address takes.
    pub(crate) const fn address_registers(self) -> u32 {
        self.address_type().1 / 4
    }

    /// Loads the source.
    pub(crate) fn load_source(self, to: u32) -> Vec<u8> {
        match self.family {
            Family::V4 => payload(to, NETWORK, 12, 4),
            Family::V6 => payload(to, NETWORK, 8, 16),
        }
    }

    /// Loads the destination.
    pub(crate) fn load_destination(self, to: u32) -> Vec<u8> {
        match self.family {
            Family::V4 => payload(to, NETWORK, 16, 4),
            Family::V6 => payload(to, NETWORK, 24, 16),
        }
    }

    /// The types and lengths of the key and the value of a map of Pods, for [`Self::dnat_to_pod`] and [`pod_elements`].
    pub(crate) fn pod_map_types(self) -> ((u32, u32), (u32, u32)) {
        let (address, length) = self.address_type();
        let key = (joined(&[address, PROTOCOL, PORT, MARK]), length + 12);
        (key, (joined(&[address, PORT]), length + 4))
    }

    /// Translates a new connection to a port with so many Pods in the map to one of them, and has kube-proxy masquerade it by its mark.
    pub(crate) fn dnat_to_pod(self, map: &[u8], count: usize, mark: u32) -> [Vec<u8>; 9] {
        let count = u32::try_from(count).unwrap_or(1);
        let width = self.address_registers();
        let [address, protocol, port, slot] = [0, width, width + 1, width + 2].map(register);
        let (to, scratch) = (register(8), register(15));
        let numgen = [be32(1, slot), be32(2, count), be32(3, 1), be32(4, first_slot(count))];
        let [keep, set] = [!mark, mark].map(u32::to_ne_bytes);
        // NFT_NAT_DNAT is 1.
        let family = super::protocol(self.family).into();
        let nat = [be32(1, 1), be32(2, family), be32(3, to), be32(5, to + width)];
        [
            self.load_destination(address),
            meta(protocol, OF_PROTOCOL),
            payload(port, TRANSPORT, 2, 2),
            expression(b"numgen\0", &numgen),
            lookup_map(map, address, to),
            meta(scratch, OF_MARK),
            bitwise(scratch, &keep, &set),
            set_meta(OF_MARK, scratch),
            expression(b"nat\0", &nat),
        ]
    }

    /// Loads the packet's remaining hops.
    pub(crate) fn load_ttl(self, to: u32) -> Vec<u8> {
        match self.family {
            Family::V4 => payload(to, NETWORK, 8, 1),
            Family::V6 => payload(to, NETWORK, 7, 1),
        }
    }
}

/// `NFT_OBJECT_COUNTER`.
const COUNTER: u32 = 1;

/// The type of a key of several parts.
pub(crate) fn joined(parts: &[u32]) -> u32 {
    parts.iter().fold(0, |all, part| (all << 6) | part)
}

/// An element of a set, or with a value of a map.
pub(crate) fn set_element(key: &[u8], value: Option<&[u8]>) -> Vec<u8> {
    let value = value.map(|value| nested(2, &[attribute(1, value)]));
    let key = nested(1, &[attribute(1, key)]);
    nested(1, &[Some(key), value].into_iter().flatten().collect::<Vec<_>>())
}

/// The slot of the first of so many Pods: each number of Pods has its own slots.
const fn first_slot(count: u32) -> u32 {
    count << 16
}

/// The Pods behind a port of a VIP as elements of a map. `key` begins with the port.
pub(crate) fn pod_elements(key: &[u8], pods: &[(IpAddr, u16)]) -> Vec<Vec<u8>> {
    let first = first_slot(u32::try_from(pods.len()).unwrap_or(0));
    let element = |((pod, number), slot): (&(IpAddr, u16), u32)| {
        let key = [key, &slot.to_ne_bytes()].concat();
        set_element(&key, Some(&[&address_bytes(*pod)[..], &port_key(*number)].concat()))
    };
    pods.iter().zip(first..).map(element).collect()
}

pub(crate) fn address_bytes(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

/// A port as a part of a key.
pub(crate) fn port_key(port_key: u16) -> [u8; 4] {
    let [high, low] = port_key.to_be_bytes();
    [high, low, 0, 0]
}

/// Loads a part of a header.
pub(crate) fn payload(to: u32, base: u32, offset: u32, length: u32) -> Vec<u8> {
    let parts = [be32(1, to), be32(2, base), be32(3, offset), be32(4, length)];
    expression(b"payload\0", &parts)
}

/// Writes into the IP header and corrects IPv4's checksum.
pub(crate) fn write(from: u32, family: Family, offset: u32, length: u32) -> Vec<u8> {
    let mut parts = vec![be32(5, from), be32(2, NETWORK), be32(3, offset), be32(4, length)];
    if family == Family::V4 {
        // NFT_PAYLOAD_CSUM_INET, and where it is.
        parts.extend([be32(6, 1), be32(7, 10)]);
    }
    expression(b"payload\0", &parts)
}

/// Keys of [`meta`] and [`set_meta`]: the packet's priority and mark, the index and type of the interface that it came in on, its protocol.
pub(crate) const OF_PRIORITY: u32 = 2;
pub(crate) const OF_MARK: u32 = 3;
pub(crate) const OF_INTERFACE: u32 = 4;
pub(crate) const OF_INTERFACE_TYPE: u32 = 8;
pub(crate) const OF_PROTOCOL: u32 = 16;

/// Loads something about a packet.
pub(crate) fn meta(to: u32, key: u32) -> Vec<u8> {
    expression(b"meta\0", &[be32(1, to), be32(2, key)])
}

/// Sets the mark or the priority of a packet.
pub(crate) fn set_meta(key: u32, from: u32) -> Vec<u8> {
    expression(b"meta\0", &[be32(3, from), be32(2, key)])
}

/// Hashes so many bytes from a register on, to a number below `below`. The result is the same on all nodes.
pub(crate) fn hash(from: u32, length: u32, below: u32, to: u32) -> Vec<u8> {
    // Without a seed, each rule gets one by chance. The last part is NFT_HASH_JENKINS.
    let parts = [
        be32(1, from),
        be32(2, to),
        be32(3, length),
        be32(4, below),
        be32(5, 0x5eed),
        be32(7, 0),
    ];
    expression(b"hash\0", &parts)
}

/// Goes on if the packet has this protocol.
pub(crate) fn is_protocol(number: u8) -> Vec<u8> {
    [meta(register(15), OF_PROTOCOL), compare(register(15), EQUAL, &[number])].concat()
}

/// Goes on if the packet is a TCP segment without SYN.
pub(crate) fn is_tcp_without_syn() -> Vec<u8> {
    let at = register(15);
    [
        is_protocol(TCP),
        // The byte of flags (RFC 9293).
        payload(at, TRANSPORT, 13, 1),
        bitwise(at, &[SYN], &[0]),
        compare(at, EQUAL, &[0]),
    ]
    .concat()
}

/// Goes on if the connection has one of these states: `NF_CT_STATE_INVALID_BIT` is 1, established is 2, related 4, new 8.
pub(crate) fn has_ct_state(bits: u32) -> Vec<u8> {
    let at = register(15);
    let state = [be32(1, at), be32(2, 0)];
    [
        expression(b"ct\0", &state),
        bitwise(at, &bits.to_ne_bytes(), &[0; 4]),
        compare(at, OTHER, &[0; 4]),
    ]
    .concat()
}

/// Goes on if connection tracking has seen an earlier packet of the connection.
pub(crate) fn is_ct_confirmed() -> Vec<u8> {
    const IPS_CONFIRMED: u32 = 1 << 3;
    has_status(IPS_CONFIRMED)
}

/// Goes on if a rule has given the connection a helper, such as that for FTP.
pub(crate) fn has_ct_helper() -> Vec<u8> {
    const IPS_HELPER: u32 = 1 << 13;
    has_status(IPS_HELPER)
}

fn has_status(bits: u32) -> Vec<u8> {
    const NFT_CT_STATUS: u32 = 2;
    let at = register(15);
    [
        expression(b"ct\0", &[be32(1, at), be32(2, NFT_CT_STATUS)]),
        bitwise(at, &bits.to_ne_bytes(), &[0; 4]),
        compare(at, OTHER, &[0; 4]),
    ]
    .concat()
}

/// Goes on for one of so many packets, at random.
pub(crate) fn sample_one_in(count: u32) -> Vec<u8> {
    const NFT_NG_RANDOM: u32 = 1;
    let at = register(15);
    let number = expression(b"numgen\0", &[be32(1, at), be32(2, count), be32(3, NFT_NG_RANDOM)]);
    [number, compare(at, EQUAL, &[0; 4])].concat()
}

/// Goes on if connection tracking will keep the connection for more (`MORE`), or at most (`AT_MOST`), so many milliseconds.
pub(crate) fn compare_ct_expiration(how: u32, milliseconds: u32) -> Vec<u8> {
    let at = register(15);
    // NFT_CT_EXPIRATION, a number of this machine's, which is compared in the order of the network: NFT_BYTEORDER_HTON is 1.
    let kept = [be32(1, at), be32(2, 5)];
    let order = [be32(1, at), be32(2, at), be32(3, 1), be32(4, 4), be32(5, 4)];
    [
        expression(b"ct\0", &kept),
        expression(b"byteorder\0", &order),
        compare(at, how, &milliseconds.to_be_bytes()),
    ]
    .concat()
}

pub(crate) fn bitwise(what: u32, and: &[u8], xor: &[u8]) -> Vec<u8> {
    let parts = [
        be32(1, what),
        be32(2, what),
        be32(3, u32::try_from(and.len()).unwrap_or(0)),
        nested(4, &[attribute(1, and)]),
        nested(5, &[attribute(1, xor)]),
    ];
    expression(b"bitwise\0", &parts)
}

/// Goes on if the register compares like this.
pub(crate) fn compare(what: u32, how: u32, with: &[u8]) -> Vec<u8> {
    let parts = [be32(1, what), be32(2, how), nested(3, &[attribute(1, with)])];
    expression(b"cmp\0", &parts)
}

/// Goes on if the set contains the register's value.
pub(crate) fn is_in_set(set: &[u8], key: u32) -> Vec<u8> {
    expression(b"lookup\0", &[attribute(1, set), be32(2, key)])
}

/// Goes on if the set does not contain the register's value.
pub(crate) fn is_not_in_set(set: &[u8], key: u32) -> Vec<u8> {
    expression(b"lookup\0", &[attribute(1, set), be32(2, key), be32(5, 1)])
}

/// Looks the register's value up in a map and loads the result. Goes on if there is one.
pub(crate) fn lookup_map(map: &[u8], key: u32, to: u32) -> Vec<u8> {
    expression(b"lookup\0", &[attribute(1, map), be32(2, key), be32(3, to)])
}

/// Adds the register's value to a set, or restarts its timeout; for a map, `value` is the register to map it to. Goes on if there is room.
pub(crate) fn update_set(set: &[u8], key: u32, value: Option<u32>) -> Vec<u8> {
    // NFT_DYNSET_OP_UPDATE is 1.
    let mut parts = vec![attribute(1, set), be32(3, 1), be32(4, key)];
    parts.extend(value.map(|value| be32(5, value)));
    expression(b"dynset\0", &parts)
}

/// Removes the register's value from a set; a map needs the register of a value, which is ignored. Goes on also if it was missing.
pub(crate) fn delete_from_set(set: &[u8], key: u32, value: Option<u32>) -> Vec<u8> {
    // NFT_DYNSET_OP_DELETE is 2.
    let mut parts = vec![attribute(1, set), be32(3, 2), be32(4, key)];
    parts.extend(value.map(|value| be32(5, value)));
    expression(b"dynset\0", &parts)
}

/// Goes on if more than so many packets a second come here.
pub(crate) fn exceeds_packet_rate(a_second: u64, burst: u32) -> Vec<u8> {
    limit(a_second, burst, 0)
}

/// Goes on if more than so many bytes a second come here, and `burst` at once.
pub(crate) fn exceeds_byte_rate(a_second: u64, burst: u32) -> Vec<u8> {
    limit(a_second, burst, 1)
}

/// `kind` is `NFT_LIMIT_PKTS` or `NFT_LIMIT_PKT_BYTES`.
fn limit(a_second: u64, burst: u32, kind: u32) -> Vec<u8> {
    let parts = [
        attribute(1, &a_second.to_be_bytes()),
        attribute(2, &1_u64.to_be_bytes()),
        be32(3, burst),
        be32(4, kind),
        // NFT_LIMIT_F_INV
        be32(5, 1),
    ];
    expression(b"limit\0", &parts)
}

/// Loads a part of how a connection came, before its addresses were translated: `NFT_CT_DST_IP` is 20, `NFT_CT_DST_IP6` 22,
/// `NFT_CT_PROTO_DST` 12.
pub(crate) fn original(to: u32, key: u32) -> Vec<u8> {
    expression(b"ct\0", &[be32(1, to), be32(2, key), attribute(3, &[0])])
}

/// Loads a constant.
pub(crate) fn load(to: u32, value: &[u8]) -> Vec<u8> {
    expression(b"immediate\0", &[be32(1, to), nested(2, &[attribute(1, value)])])
}

/// Sends a copy of the packet to the neighbour whose address is in the register.
pub(crate) fn copy_to(address: u32) -> Vec<u8> {
    expression(b"dup\0", &[be32(1, address)])
}

/// Counts with a counter of the table.
pub(crate) fn count(name: &[u8]) -> Vec<u8> {
    expression(b"objref\0", &[be32(1, COUNTER), attribute(2, name)])
}

/// Counts with a counter of the rule.
pub(crate) fn count_here() -> Vec<u8> {
    expression(b"counter\0", &[])
}

fn verdict(parts: &[Vec<u8>]) -> Vec<u8> {
    expression(b"immediate\0", &[be32(1, VERDICT), nested(2, &[nested(2, parts)])])
}

pub(crate) fn drop_packet() -> Vec<u8> {
    verdict(&[be32(1, 0)])
}

pub(crate) fn accept() -> Vec<u8> {
    verdict(&[be32(1, 1)])
}

/// Runs another chain, and continues with the next rule if that has no verdict.
pub(crate) fn jump(chain: &[u8]) -> Vec<u8> {
    verdict(&[attribute(1, &(-3_i32).to_be_bytes()), attribute(2, chain)])
}

/// Continues after the last [`jump`].
pub(crate) fn return_to_caller() -> Vec<u8> {
    verdict(&[attribute(1, &(-5_i32).to_be_bytes())])
}

/// Continues in another chain and does not return.
pub(crate) fn go_to(chain: &[u8]) -> Vec<u8> {
    verdict(&[attribute(1, &(-4_i32).to_be_bytes()), attribute(2, chain)])
}
