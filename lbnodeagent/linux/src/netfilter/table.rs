//! Reads and writes an nftables table, including its chains, sets and counters.

use std::io;
use std::net::IpAddr;
use std::time::Duration;

use crds::Family;

use super::expr::*;
use super::uapi::*;
use super::*;
use crate::ignore_not_found;

/// Keeps a message's element list below netlink's limit of 64 KiB per attribute.
const MAX_ELEMENTS_PER_MESSAGE: usize = 500;
/// This isn't in [`uapi`], whose test must also compile with the headers from before Linux 5.12.
const NFT_TABLE_F_OWNER: u32 = 0x2;

/// The type of a set's keys or values. The kernel ignores `id`, which only tells the `nft` tool how to print elements.
#[derive(Clone, Copy, Debug)]
pub struct NftDataType {
    id: u32,
    pub bytes: u32,
}

impl NftDataType {
    const IPV4_ADDRESS: Self = Self { id: 7, bytes: 4 };
    const IPV6_ADDRESS: Self = Self { id: 8, bytes: 16 };
    pub const MAC_ADDRESS: Self = Self { id: 9, bytes: 6 };
    pub const ETHER_TYPE: Self = Self { id: 10, bytes: 2 };
    pub const PROTOCOL: Self = Self { id: 12, bytes: 1 };
    pub const PORT: Self = Self { id: 13, bytes: 2 };
    pub const MARK: Self = Self { id: 19, bytes: 4 };
    pub const INTERFACE_INDEX: Self = Self { id: 20, bytes: 4 };
    /// The type of the packet's priority field (`meta priority`).
    pub const CLASS_ID: Self = Self { id: 23, bytes: 4 };
    /// The value type of a verdict map (`NFT_DATA_VERDICT`). The kernel knows its size.
    pub const VERDICT: Self = Self {
        id: 0xffff_ff00,
        bytes: 0,
    };

    /// Builds the type of a concatenated key or value. Each part is padded to a multiple of the 4-byte register size.
    pub fn concat(parts: &[Self]) -> Self {
        Self {
            id: parts.iter().fold(0, |id, part| (id << 6) | part.id),
            bytes: parts.iter().map(|part| part.bytes.next_multiple_of(4)).sum(),
        }
    }
}

/// A base chain's type (such as `filter` or `nat`), netfilter hook and priority.
#[derive(Clone, Copy, Debug)]
pub struct ChainHook(pub &'static str, pub u32, pub i32);

/// The definition of an nftables set. If it has a `value` type, it defines a map.
#[derive(Clone, Copy, Debug)]
pub struct SetSpec {
    name: &'static str,
    key: NftDataType,
    value: Option<NftDataType>,
    /// Zero if elements do not expire.
    timeout: Duration,
    dynamic_size: Option<u32>,
}

impl SetSpec {
    pub const fn new(name: &'static str, key: NftDataType, value: Option<NftDataType>) -> Self {
        Self {
            name,
            key,
            value,
            timeout: Duration::ZERO,
            dynamic_size: None,
        }
    }

    #[must_use]
    pub const fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Makes the set dynamic, so that rules can add elements as they process packets. It holds at most `size` elements.
    #[must_use]
    pub const fn with_dynamic_size(mut self, size: u32) -> Self {
        self.dynamic_size = Some(size);
        self
    }
}

#[derive(Clone, Copy, Debug)]
#[repr(u16)]
pub enum CounterUnit {
    Bytes = NFTA_COUNTER_BYTES,
    Packets = NFTA_COUNTER_PACKETS,
}

/// An element of a set or map.
#[derive(Clone, Debug)]
pub struct SetElement(NetlinkAttr);

/// Elements that are encoded one at a time as the batch consumes them. Encoding all VIPs' elements in advance would
/// take megabytes.
pub type LazyElements<'a> = Box<dyn Iterator<Item = SetElement> + 'a>;

pub fn set_element(key: &[u8]) -> SetElement {
    SetElement(nested_attr(NFTA_LIST_ELEM, &[data_attr(NFTA_SET_ELEM_KEY, key)]))
}

pub fn map_element(key: &[u8], value: &[u8]) -> SetElement {
    let attrs = [data_attr(NFTA_SET_ELEM_KEY, key), data_attr(NFTA_SET_ELEM_DATA, value)];
    SetElement(nested_attr(NFTA_LIST_ELEM, &attrs))
}

/// An element of a verdict map, which [`jump`]s to `chain`.
pub fn jump_element(key: &[u8], chain: &str) -> SetElement {
    let verdict = nested_attr(NFTA_SET_ELEM_DATA, &[verdict_attr(NFT_JUMP, Some(chain))]);
    SetElement(nested_attr(
        NFTA_LIST_ELEM,
        &[data_attr(NFTA_SET_ELEM_KEY, key), verdict],
    ))
}

/// Identifies a table by its name and IP family.
#[derive(Clone, Copy, Debug)]
pub struct NftTable {
    pub(crate) name: &'static str,
    /// The family of the table's addresses.
    pub family: Family,
    nft_family: NftFamily,
}

/// Methods that add changes to a batch.
impl NftTable {
    pub const fn new(name: &'static str, family: Family) -> Self {
        let nft_family = NftFamily(nfproto(family));
        Self {
            name,
            family,
            nft_family,
        }
    }

    /// A table of the `arp` family.
    pub const fn for_arp(name: &'static str) -> Self {
        Self {
            nft_family: NftFamily(NFPROTO_ARP),
            ..Self::new(name, Family::V4)
        }
    }

    pub const fn is_arp(self) -> bool {
        self.nft_family.0 == NFPROTO_ARP
    }

    pub fn add_table(self, batch: &mut NftBatch) {
        let attrs = [string_attr(NFTA_TABLE_NAME, self.name)];
        batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, self.nft_family, &attrs);
    }

    /// Adds a table with the `owner` flag, which needs Linux 5.12. Commit the batch with [`OwnerSocket::commit`].
    pub fn add_table_with_owner(self, batch: &mut NftBatch) {
        let flags = be32_attr(NFTA_TABLE_FLAGS, NFT_TABLE_F_OWNER);
        let attrs = [string_attr(NFTA_TABLE_NAME, self.name), flags];
        batch.add(NFT_MSG_NEWTABLE, NLM_F_CREATE, self.nft_family, &attrs);
    }

    /// Deletes the table if it exists. The batch first adds the table, because deleting a missing table would make the
    /// whole batch fail.
    pub fn delete_table(self, batch: &mut NftBatch) {
        self.add_table(batch);
        let attrs = [string_attr(NFTA_TABLE_NAME, self.name)];
        batch.add(NFT_MSG_DELTABLE, 0, self.nft_family, &attrs);
    }

    /// Adds a chain. A chain without a `hook` runs only when a rule jumps to it.
    pub fn add_chain(self, batch: &mut NftBatch, chain: &str, hook: Option<ChainHook>) {
        let mut attrs = self.chain_attrs(chain);
        if let Some(ChainHook(chain_type, hook, priority)) = hook {
            let hook = be32_attr(NFTA_HOOK_HOOKNUM, hook);
            let priority = be32_attr(NFTA_HOOK_PRIORITY, priority.cast_unsigned());
            attrs.push(nested_attr(NFTA_CHAIN_HOOK, &[hook, priority]));
            attrs.push(string_attr(NFTA_CHAIN_TYPE, chain_type));
        }
        batch.add(NFT_MSG_NEWCHAIN, NLM_F_CREATE, self.nft_family, &attrs);
    }

    /// Deletes a base chain and recreates it with its current hook and rules. The kernel then runs it before other
    /// chains that have the same priority.
    pub fn recreate_base_chain(self, batch: &mut NftBatch, chain: &str) -> io::Result<()> {
        let mut attrs = self.chain_attrs(chain);
        self.flush_rules(batch, Some(chain));
        batch.add(NFT_MSG_DELCHAIN, 0, self.nft_family, &attrs);

        let kinds = [NFTA_CHAIN_HOOK, NFTA_CHAIN_POLICY, NFTA_CHAIN_TYPE, NFTA_CHAIN_USERDATA];
        attrs.extend(copy_attrs(&self.read_chain(chain)?, &kinds));
        batch.add(NFT_MSG_NEWCHAIN, NLM_F_CREATE, self.nft_family, &attrs);

        for rule in self.read_rules(chain)? {
            let mut attrs = self.rule_attrs(Some(chain));
            attrs.extend(copy_attrs(&rule, &[NFTA_RULE_EXPRESSIONS, NFTA_RULE_USERDATA]));
            batch.add(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, self.nft_family, &attrs);
        }
        Ok(())
    }

    fn chain_attrs(self, chain: &str) -> Vec<NetlinkAttr> {
        let table = string_attr(NFTA_CHAIN_TABLE, self.name);
        vec![table, string_attr(NFTA_CHAIN_NAME, chain)]
    }

    fn rule_attrs(self, chain: Option<&str>) -> Vec<NetlinkAttr> {
        let mut attrs = vec![string_attr(NFTA_RULE_TABLE, self.name)];
        attrs.extend(chain.map(|chain| string_attr(NFTA_RULE_CHAIN, chain)));
        attrs
    }

    pub fn add_rule(self, batch: &mut NftBatch, chain: &str, exprs: impl IntoIterator<Item = NftExpr>) {
        let mut attrs = self.rule_attrs(Some(chain));
        attrs.push(nested_attr(NFTA_RULE_EXPRESSIONS, &sequence(exprs).0));
        batch.add(NFT_MSG_NEWRULE, NLM_F_CREATE | NLM_F_APPEND, self.nft_family, &attrs);
    }

    /// Removes all rules from `chain`, or from the whole table if `chain` is `None`.
    pub fn flush_rules(self, batch: &mut NftBatch, chain: Option<&str>) {
        batch.add(NFT_MSG_DELRULE, 0, self.nft_family, &self.rule_attrs(chain));
    }

    /// Adds a set or map. `id` must be unique among the sets in the batch.
    pub fn add_set(self, batch: &mut NftBatch, id: u32, set: SetSpec) {
        let milliseconds = u64::try_from(set.timeout.as_millis()).unwrap_or(u64::MAX);
        let mut flags = set.value.map_or(0, |_| NFT_SET_MAP) | set.dynamic_size.map_or(0, |_| NFT_SET_EVAL);
        flags |= if milliseconds > 0 { NFT_SET_TIMEOUT } else { 0 };

        let mut attrs = vec![
            string_attr(NFTA_SET_TABLE, self.name),
            string_attr(NFTA_SET_NAME, set.name),
            be32_attr(NFTA_SET_FLAGS, flags),
            be32_attr(NFTA_SET_KEY_TYPE, set.key.id),
            be32_attr(NFTA_SET_KEY_LEN, set.key.bytes),
        ];
        attrs.extend(set.value.map(|value| be32_attr(NFTA_SET_DATA_TYPE, value.id)));
        attrs.extend(set.value.map(|value| be32_attr(NFTA_SET_DATA_LEN, value.bytes)));
        let size = set.dynamic_size.map(|size| be32_attr(NFTA_SET_DESC_SIZE, size));
        attrs.extend(size.map(|size| nested_attr(NFTA_SET_DESC, &[size])));
        attrs.push(be32_attr(NFTA_SET_ID, id));
        attrs.extend((milliseconds > 0).then(|| bytes_attr(NFTA_SET_TIMEOUT, &milliseconds.to_be_bytes())));

        batch.add(NFT_MSG_NEWSET, NLM_F_CREATE, self.nft_family, &attrs);
    }

    fn element_list_attrs(self, set: &str) -> Vec<NetlinkAttr> {
        let table = string_attr(NFTA_SET_ELEM_LIST_TABLE, self.name);
        vec![table, string_attr(NFTA_SET_ELEM_LIST_SET, set)]
    }

    /// Splits the elements into messages, and yields each message's attributes.
    fn element_messages(
        self,
        set: &str,
        elements: impl IntoIterator<Item = SetElement>,
    ) -> impl Iterator<Item = Vec<NetlinkAttr>> {
        let mut elements = elements.into_iter().map(|element| element.0);
        std::iter::from_fn(move || {
            let chunk: Vec<NetlinkAttr> = elements.by_ref().take(MAX_ELEMENTS_PER_MESSAGE).collect();
            let mut attrs = self.element_list_attrs(set);
            attrs.push(nested_attr(NFTA_SET_ELEM_LIST_ELEMENTS, &chunk));
            (!chunk.is_empty()).then_some(attrs)
        })
    }

    pub fn add_elements(self, batch: &mut NftBatch, set: &str, elements: impl IntoIterator<Item = SetElement>) {
        for attrs in self.element_messages(set, elements) {
            batch.add(NFT_MSG_NEWSETELEM, NLM_F_CREATE, self.nft_family, &attrs);
        }
    }

    /// Deletes elements from a set. The whole batch fails if one of them is missing.
    pub fn delete_elements(self, batch: &mut NftBatch, set: &str, elements: LazyElements<'_>) {
        for attrs in self.element_messages(set, elements) {
            batch.add(NFT_MSG_DELSETELEM, 0, self.nft_family, &attrs);
        }
    }

    pub fn flush_set(self, batch: &mut NftBatch, set: &str) {
        batch.add(NFT_MSG_DELSETELEM, 0, self.nft_family, &self.element_list_attrs(set));
    }

    /// Adds a counter for [`named_counter`].
    pub fn add_counter(self, batch: &mut NftBatch, name: &str) {
        let attrs = [
            string_attr(NFTA_OBJ_TABLE, self.name),
            string_attr(NFTA_OBJ_NAME, name),
            be32_attr(NFTA_OBJ_TYPE, NFT_OBJECT_COUNTER),
            nested_attr(NFTA_OBJ_DATA, &[]),
        ];
        batch.add(NFT_MSG_NEWOBJ, NLM_F_CREATE, self.nft_family, &attrs);
    }
}

/// Methods that read from the kernel.
impl NftTable {
    fn dump(self, message: u16, attrs: &[NetlinkAttr], on_entry: impl FnMut(&[u8])) -> io::Result<()> {
        let request = (NFNL_SUBSYS_NFTABLES, message);
        exchange(request, NLM_F_DUMP, self.nft_family, attrs, on_entry)
    }

    /// Returns the table's handle and flags, or `None` if the table doesn't exist. The kernel never reuses a handle, so
    /// a recreated table has a different one.
    pub fn read_handle_and_flags(self) -> io::Result<Option<(u64, u32)>> {
        let mut found = None;
        self.dump(NFT_MSG_GETTABLE, &[], |table| {
            if find_string_attr(table, &[NFTA_TABLE_NAME]) == Some(self.name) {
                let handle = find_array_attr(table, &[NFTA_TABLE_HANDLE]).map_or(0, u64::from_be_bytes);
                let flags = find_array_attr(table, &[NFTA_TABLE_FLAGS]).map_or(0, u32::from_be_bytes);
                found = Some((handle, flags));
            }
        })?;
        Ok(found)
    }

    fn read_chain(self, chain: &str) -> io::Result<Vec<u8>> {
        let request = (NFNL_SUBSYS_NFTABLES, NFT_MSG_GETCHAIN);
        read_entry(request, self.nft_family, &self.chain_attrs(chain))
    }

    /// Returns the chain's handle, or `None` if the chain doesn't exist. Handles are never reused within a table.
    pub fn read_chain_handle(self, chain: &str) -> io::Result<Option<u64>> {
        let attrs = ignore_not_found(self.read_chain(chain))?.unwrap_or_default();
        Ok(find_array_attr(&attrs, &[NFTA_CHAIN_HANDLE]).map(u64::from_be_bytes))
    }

    /// Returns the raw netlink attributes of each rule in a chain.
    pub fn read_rules(self, chain: &str) -> io::Result<Vec<Vec<u8>>> {
        let mut rules = Vec::new();
        let attrs = self.rule_attrs(Some(chain));
        self.dump(NFT_MSG_GETRULE, &attrs, |rule| rules.push(rule.to_vec()))?;
        Ok(rules)
    }

    /// Passes each counter's name and packet count to `on_counter`.
    pub fn read_counters(self, mut on_counter: impl FnMut(&str, u64)) -> io::Result<()> {
        self.dump(NFT_MSG_GETOBJ, &[string_attr(NFTA_OBJ_TABLE, self.name)], |object| {
            if find_string_attr(object, &[NFTA_OBJ_TABLE]) == Some(self.name)
                && let Some(name) = find_string_attr(object, &[NFTA_OBJ_NAME])
                && let Some(packets) = find_array_attr(object, &[NFTA_OBJ_DATA, NFTA_COUNTER_PACKETS])
            {
                on_counter(name, u64::from_be_bytes(packets));
            }
        })
    }

    /// Calls `on_element` with each element's key. For a map, it also passes the element's value.
    pub fn read_elements(self, set: &str, mut on_element: impl FnMut(&[u8], Option<&[u8]>)) -> io::Result<()> {
        self.dump_elements(set, |key, element| {
            on_element(key, find_attr(element, &[NFTA_SET_ELEM_DATA, NFTA_DATA_VALUE]));
        })
    }

    /// Calls `on_element` with each element's key and counter value. The set must have been filled by [`count_in_set`].
    pub fn read_element_counters(
        self,
        set: &str,
        unit: CounterUnit,
        mut on_element: impl FnMut(&[u8], u64),
    ) -> io::Result<()> {
        self.dump_elements(set, |key, element| {
            if let Some(count) = find_array_attr(element, &[NFTA_SET_ELEM_EXPR, NFTA_EXPR_DATA, unit as u16]) {
                on_element(key, u64::from_be_bytes(count));
            }
        })
    }

    fn dump_elements(self, set: &str, mut on_element: impl FnMut(&[u8], &[u8])) -> io::Result<()> {
        self.dump(NFT_MSG_GETSETELEM, &self.element_list_attrs(set), |message| {
            for (_, element) in parse_attrs(find_attr(message, &[NFTA_SET_ELEM_LIST_ELEMENTS]).unwrap_or_default()) {
                if let Some(key) = find_attr(element, &[NFTA_SET_ELEM_KEY, NFTA_DATA_VALUE]) {
                    on_element(key, element);
                }
            }
        })
    }
}

/// Extracts the packet count from a rule that [`NftTable::read_rules`] returned. Returns `None` if the rule has no
/// [`rule_counter`].
pub fn parse_rule_counter(rule: &[u8]) -> Option<u64> {
    let (_, counter) = parse_attrs(find_attr(rule, &[NFTA_RULE_EXPRESSIONS])?)
        .find(|(_, expr)| find_string_attr(expr, &[NFTA_EXPR_NAME]) == Some("counter"))?;
    find_array_attr(counter, &[NFTA_EXPR_DATA, NFTA_COUNTER_PACKETS]).map(u64::from_be_bytes)
}

/// Types and expressions that depend on the table's IP family.
impl NftTable {
    pub const fn address_type(self) -> NftDataType {
        match self.family {
            Family::V4 => NftDataType::IPV4_ADDRESS,
            Family::V6 => NftDataType::IPV6_ADDRESS,
        }
    }

    /// The number of registers that an IP address occupies.
    pub const fn address_registers(self) -> u32 {
        self.address_type().bytes / 4
    }

    /// The nftables data type of the keys that [`vip_port_key`] encodes.
    pub fn vip_port_type(self) -> NftDataType {
        NftDataType::concat(&[self.address_type(), NftDataType::PROTOCOL, NftDataType::PORT])
    }

    /// Defines a map from VIP ports to their Pods. [`pod_elements`] encodes its elements, and [`Self::dnat_to_pod`]
    /// looks them up.
    pub fn pod_map(self, name: &'static str) -> SetSpec {
        let address = self.address_type();
        let key = NftDataType::concat(&[address, NftDataType::PROTOCOL, NftDataType::PORT, NftDataType::MARK]);
        SetSpec::new(name, key, Some(NftDataType::concat(&[address, NftDataType::PORT])))
    }

    pub fn load_source(self, to: Register) -> NftExpr {
        match self.family {
            Family::V4 => load_payload(to, PacketHeader::Network, 12, 4),
            Family::V6 => load_payload(to, PacketHeader::Network, 8, 16),
        }
    }

    pub fn load_destination(self, to: Register) -> NftExpr {
        match self.family {
            Family::V4 => load_payload(to, PacketHeader::Network, 16, 4),
            Family::V6 => load_payload(to, PacketHeader::Network, 24, 16),
        }
    }

    /// Compares the packet's IPv4 TTL or IPv6 hop limit with `ttl`. Overwrites `register`.
    pub fn compare_ttl(self, register: Register, op: CmpOp, ttl: u8) -> NftExpr {
        let offset = if self.family == Family::V4 { 8 } else { 7 };
        let load = load_payload(register, PacketHeader::Network, offset, 1);
        sequence([load, compare(register, op, &[ttl])])
    }

    /// Loads the packet's [`vip_port_key`].
    pub fn load_vip_port(self, to: Register) -> NftExpr {
        let next = to + self.address_registers();
        let protocol = load_meta(next, MetaKey::L4Protocol);
        sequence([self.load_destination(to), protocol, load_destination_port(next + 1)])
    }

    /// Loads the [`vip_port_key`] from a reply, whose source is the VIP.
    pub fn load_reply_vip_port(self, to: Register) -> NftExpr {
        let next = to + self.address_registers();
        let protocol = load_meta(next, MetaKey::L4Protocol);
        sequence([self.load_source(to), protocol, load_source_port(next + 1)])
    }

    /// DNATs a new connection to a random Pod from `map`. Matches only if the map has exactly `pod_count` Pods for the
    /// connection's VIP port. Also sets `mark` on the packet, so that kube-proxy masquerades the connection.
    pub fn dnat_to_pod(self, map: &str, pod_count: usize, mark: u32) -> NftExpr {
        let pod_count = u32::try_from(pod_count).unwrap_or(1);
        let slot = KEY_REG + self.address_registers() + 2;
        let pod = Register(8);
        sequence([
            self.load_vip_port(KEY_REG),
            load_random(slot, pod_count, Some(first_pod_slot(pod_count))),
            lookup_map(map, pod),
            set_mark_bits(mark, mark),
            dnat_to(self.family, pod, pod + self.address_registers()),
        ])
    }
}

/// Returns the map index of the first Pod for a port that has `pod_count` Pods. Each count has its own range of
/// indices, so a rule matches only the ports with the number of Pods that it was written for.
const fn first_pod_slot(pod_count: u32) -> u32 {
    pod_count << 16
}

/// Encodes a VIP port's Pods as elements for a [`NftTable::pod_map`].
pub fn pod_elements(vip_port: &[u8], pods: &[(IpAddr, u16)]) -> Vec<SetElement> {
    let slots = first_pod_slot(u32::try_from(pods.len()).unwrap_or(0))..;
    let elements = pods.iter().zip(slots).map(|((pod, port), slot)| {
        let key = [vip_port, &slot.to_ne_bytes()].concat();
        map_element(&key, &[&address_bytes(*pod)[..], &port_key(*port)].concat())
    });
    elements.collect()
}

pub fn address_bytes(ip: IpAddr) -> Vec<u8> {
    match ip {
        IpAddr::V4(ip) => ip.octets().to_vec(),
        IpAddr::V6(ip) => ip.octets().to_vec(),
    }
}

pub const fn ether_type(family: Family) -> [u8; 2] {
    match family {
        Family::V4 => [0x08, 0x00],
        Family::V6 => [0x86, 0xdd],
    }
}

/// Encodes a port for use in a concatenated key, padded to four bytes.
pub fn port_key(port: u16) -> [u8; 4] {
    let [high, low] = port.to_be_bytes();
    [high, low, 0, 0]
}

/// Encodes a VIP, protocol and port as a key, or as the first part of a key.
pub fn vip_port_key(vip: IpAddr, protocol: u8, port: u16) -> Vec<u8> {
    [&address_bytes(vip)[..], &[protocol, 0, 0, 0], &port_key(port)].concat()
}
