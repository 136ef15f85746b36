//! Lists the table that batches would create, for golden files. It needs neither a kernel nor the `nft` program.
//!
//! The syntax resembles that of `nft list`. A register is replaced by the value that it holds, so each rule reads as
//! its matches and actions. `link[6..12]`, `network[…]` and `transport[…]` are byte ranges of a header. Expressions and
//! attributes that this module doesn't know are listed in hexadecimal, so that no change of a rule is hidden.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use linux::kernel::split_messages;
use linux::netfilter::uapi::*;
use linux::netfilter::{NFGENMSG_BYTES, NftBatch, find_attr, parse_address, parse_attrs, parse_u32};

/// The counters, sets and chains of one table. Set elements are left out.
#[derive(Clone, Default)]
pub(crate) struct TableListing {
    /// Counters and sets, in the order of their creation.
    declarations: Vec<String>,
    /// The lengths of each set's keys and values.
    set_lengths: BTreeMap<String, (u32, u32)>,
    chains: Vec<ChainListing>,
}

#[derive(Clone, PartialEq)]
struct ChainListing {
    name: String,
    hook: String,
    rules: Vec<String>,
}

impl TableListing {
    pub(crate) fn apply(&mut self, batch: &NftBatch) {
        for message in split_messages(batch.as_bytes()).filter(|m| m.message_type() >> 8 == NFNL_SUBSYS_NFTABLES) {
            let mut attrs = Attrs::parse(&message.payload()[NFGENMSG_BYTES..]);
            match message.message_type() & 0xff {
                NFT_MSG_NEWOBJ => self.declarations.push(format!("counter {}", attrs.text(NFTA_OBJ_NAME))),
                NFT_MSG_NEWSET => self.add_set(attrs),
                NFT_MSG_NEWCHAIN => self.add_chain(attrs),
                NFT_MSG_DELRULE => self.chain(&attrs.text(NFTA_RULE_CHAIN)).rules.clear(),
                NFT_MSG_NEWRULE => {
                    let rule = RuleListing::list(attrs.bytes(NFTA_RULE_EXPRESSIONS), &self.set_lengths);
                    self.chain(&attrs.text(NFTA_RULE_CHAIN)).rules.push(rule);
                }
                _ => {}
            }
        }
    }

    /// Lists everything that `base` lacks, or that differs from it.
    pub(crate) fn changes_since(&self, base: &Self) -> String {
        let mut text = String::new();
        for line in self
            .declarations
            .iter()
            .filter(|line| !base.declarations.contains(line))
        {
            writeln!(text, "{line}").unwrap();
        }
        for chain in self.chains.iter().filter(|chain| !base.chains.contains(chain)) {
            writeln!(text, "\nchain {}{}", chain.name, chain.hook).unwrap();
            for rule in &chain.rules {
                writeln!(text, "    {rule}").unwrap();
            }
        }
        text
    }

    fn chain(&mut self, name: &str) -> &mut ChainListing {
        self.chains.iter_mut().find(|chain| chain.name == name).unwrap()
    }

    fn add_chain(&mut self, mut attrs: Attrs<'_>) {
        let hook = attrs.optional(NFTA_CHAIN_HOOK).map(Attrs::parse).map(|mut hook| {
            let name = ["prerouting", "input", "forward", "output", "postrouting"][hook.index(NFTA_HOOK_HOOKNUM)];
            let priority = hook.number(NFTA_HOOK_PRIORITY).cast_signed();
            format!(": type {} hook {name} priority {priority}", attrs.text(NFTA_CHAIN_TYPE))
        });
        self.chains.push(ChainListing {
            name: attrs.text(NFTA_CHAIN_NAME),
            hook: hook.unwrap_or_default(),
            rules: Vec::new(),
        });
    }

    fn add_set(&mut self, mut attrs: Attrs<'_>) {
        let name = attrs.text(NFTA_SET_NAME);
        let mut line = format!("set {name}: {}", type_name(attrs.number(NFTA_SET_KEY_TYPE)));
        if attrs.has(NFTA_SET_DATA_TYPE) {
            write!(line, " -> {}", type_name(attrs.number(NFTA_SET_DATA_TYPE))).unwrap();
        }
        if attrs.has(NFTA_SET_TIMEOUT) {
            write!(line, ", timeout {} ms", attrs.wide_number(NFTA_SET_TIMEOUT)).unwrap();
        }
        if attrs.number(NFTA_SET_FLAGS) & NFT_SET_EVAL != 0 {
            let size = Attrs::parse(attrs.bytes(NFTA_SET_DESC)).number(NFTA_SET_DESC_SIZE);
            write!(line, ", dynamic, size {size}").unwrap();
        }
        let lengths = (attrs.number(NFTA_SET_KEY_LEN), attrs.number(NFTA_SET_DATA_LEN));
        self.declarations
            .push(format!("{line}, {} + {} bytes", lengths.0, lengths.1));
        self.set_lengths.insert(name, lengths);
    }
}

/// Names a data type. Each part of a concatenation has six bits of the ID, so the ID only holds the last five parts.
fn type_name(id: u32) -> String {
    let name = match id & 0x3f {
        7 | 8 => "address",
        9 => "mac",
        10 => "ether-type",
        12 => "protocol",
        13 => "port",
        19 => "mark",
        20 => "link",
        23 => "priority",
        _ => "…",
    };
    match id >> 6 {
        0 => name.to_owned(),
        rest => format!("{} . {name}", type_name(rest)),
    }
}

/// The attributes that haven't been listed yet. A missing attribute reads as empty or 0.
struct Attrs<'a>(BTreeMap<u16, &'a [u8]>);

impl<'a> Attrs<'a> {
    fn parse(bytes: &'a [u8]) -> Self {
        Self(parse_attrs(bytes).collect())
    }

    fn has(&self, kind: u16) -> bool {
        self.0.contains_key(&kind)
    }

    fn optional(&mut self, kind: u16) -> Option<&'a [u8]> {
        self.0.remove(&kind)
    }

    fn bytes(&mut self, kind: u16) -> &'a [u8] {
        self.optional(kind).unwrap_or_default()
    }

    fn constant(&mut self, kind: u16) -> &'a [u8] {
        find_attr(self.bytes(kind), &[NFTA_DATA_VALUE]).unwrap()
    }

    fn wide_number(&mut self, kind: u16) -> u64 {
        let bytes = self.bytes(kind).iter();
        bytes.fold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    fn number(&mut self, kind: u16) -> u32 {
        self.wide_number(kind).try_into().unwrap()
    }

    fn index(&mut self, kind: u16) -> usize {
        self.wide_number(kind).try_into().unwrap()
    }

    fn text(&mut self, kind: u16) -> String {
        String::from_utf8_lossy(self.bytes(kind)).replace('\0', "")
    }

    fn remainder(&self) -> Option<String> {
        let attrs: Vec<_> = self
            .0
            .iter()
            .map(|(kind, value)| format!("{kind}={}", hex(value)))
            .collect();
        (!attrs.is_empty()).then(|| format!("attributes({})", attrs.join(" ")))
    }
}

fn hex(bytes: &[u8]) -> String {
    let text = "0x".to_owned();
    bytes.iter().fold(text, |text, byte| text + &format!("{byte:02x}"))
}

/// What a register holds, along with the following registers that the value occupies.
#[derive(Clone)]
struct Value {
    text: String,
    length: u32,
    /// Whether it is a number in host byte order, rather than bytes of a packet.
    is_host_order: bool,
}

impl Value {
    fn bytes(text: impl Into<String>, length: u32) -> Self {
        Self {
            text: text.into(),
            length,
            is_host_order: false,
        }
    }

    fn number(text: impl Into<String>) -> Self {
        Self {
            is_host_order: true,
            ..Self::bytes(text, 4)
        }
    }

    /// Formats a constant that is combined or compared with this value.
    fn operand(&self, bytes: &[u8]) -> String {
        match (self.text.as_str(), bytes) {
            ("l4proto", [IPPROTO_TCP]) => "tcp".to_owned(),
            ("l4proto", [IPPROTO_UDP]) => "udp".to_owned(),
            ("l4proto", [IPPROTO_ICMP]) => "icmp".to_owned(),
            ("l4proto", [IPPROTO_ICMPV6]) => "icmpv6".to_owned(),
            ("iifkind", _) => String::from_utf8_lossy(bytes).replace('\0', ""),
            ("saddr" | "daddr", _) => parse_address(bytes).unwrap().to_string(),
            (_, [_, _, _, _]) if self.is_host_order => format!("{:#x}", parse_u32(bytes).unwrap()),
            _ => hex(bytes),
        }
    }
}

/// Follows the registers through the expressions of one rule.
struct RuleListing<'a> {
    set_lengths: &'a BTreeMap<String, (u32, u32)>,
    registers: BTreeMap<u32, Value>,
}

impl<'a> RuleListing<'a> {
    fn list(exprs: &[u8], set_lengths: &'a BTreeMap<String, (u32, u32)>) -> String {
        let registers = BTreeMap::new();
        let mut rule = Self { set_lengths, registers };
        let steps: Vec<_> = parse_attrs(exprs).flat_map(|(_, expr)| rule.expression(expr)).collect();
        steps.join(", ")
    }

    fn store(&mut self, register: u32, value: Value) {
        let end = register + value.length.div_ceil(4);
        self.registers
            .retain(|start, old| *start >= end || start + old.length.div_ceil(4) <= register);
        self.registers.insert(register, value);
    }

    /// The value that starts in a register. If there is none, the register is listed by its number.
    fn value(&self, register: u32) -> Value {
        let unknown = || Value::bytes(format!("register {}", register - NFT_REG32_00), 4);
        self.registers.get(&register).cloned().unwrap_or_else(unknown)
    }

    /// The concatenation of the values in `length` bytes of registers.
    fn concatenation(&self, mut register: u32, length: u32) -> String {
        let end = register + length.div_ceil(4);
        let mut parts = Vec::new();
        while register < end {
            let value = self.value(register);
            register += value.length.div_ceil(4);
            parts.push(value.text);
        }
        parts.join(" . ")
    }

    fn expression(&mut self, expr: &[u8]) -> Vec<String> {
        let mut expr = Attrs::parse(expr);
        let name = expr.text(NFTA_EXPR_NAME);
        let mut attrs = Attrs::parse(expr.bytes(NFTA_EXPR_DATA));
        let statement = match self.load(&name, &mut attrs) {
            Some((register, value)) => {
                self.store(attrs.number(register), value);
                None
            }
            None => Some(self.statement(&name, &mut attrs)),
        };
        statement.into_iter().chain(attrs.remainder()).collect()
    }

    /// If the expression only fills a register, returns the attribute that names the register, and the value.
    fn load(&self, name: &str, attrs: &mut Attrs<'_>) -> Option<(u16, Value)> {
        Some(match name {
            "payload" if attrs.has(NFTA_PAYLOAD_DREG) => (NFTA_PAYLOAD_DREG, payload_field(attrs)),
            "meta" if attrs.has(NFTA_META_DREG) => (NFTA_META_DREG, meta_field(attrs)),
            "ct" if attrs.has(NFTA_CT_DREG) => (NFTA_CT_DREG, conntrack_field(attrs)),
            "immediate" if attrs.0[&NFTA_IMMEDIATE_DREG] != NFT_REG_VERDICT.to_be_bytes() => {
                let bytes = attrs.constant(NFTA_IMMEDIATE_DATA);
                let text = Value::number("").operand(bytes);
                (NFTA_IMMEDIATE_DREG, Value::bytes(text, bytes.len().try_into().unwrap()))
            }
            "bitwise" => {
                let mut value = self.value(attrs.number(NFTA_BITWISE_SREG));
                let (mask, xor) = (attrs.constant(NFTA_BITWISE_MASK), attrs.constant(NFTA_BITWISE_XOR));
                value.text = format!("{} & {}", value.text, value.operand(mask));
                if xor.iter().any(|byte| *byte != 0) {
                    value.text = format!("{} ^ {}", value.text, value.operand(xor));
                }
                value.length = attrs.number(NFTA_BITWISE_LEN);
                (NFTA_BITWISE_DREG, value)
            }
            "byteorder" => {
                let operation = ["ntoh", "hton"][attrs.index(NFTA_BYTEORDER_OP)];
                let bits = 8 * attrs.number(NFTA_BYTEORDER_SIZE);
                let text = format!(
                    "{operation}{bits}({})",
                    self.value(attrs.number(NFTA_BYTEORDER_SREG)).text
                );
                (
                    NFTA_BYTEORDER_DREG,
                    Value::bytes(text, attrs.number(NFTA_BYTEORDER_LEN)),
                )
            }
            "hash" => {
                let function = ["jhash", "symhash"][attrs.index(NFTA_HASH_TYPE)];
                let input = self.concatenation(attrs.number(NFTA_HASH_SREG), attrs.number(NFTA_HASH_LEN));
                let (seed, modulus) = (attrs.number(NFTA_HASH_SEED), attrs.number(NFTA_HASH_MODULUS));
                let text = format!("{function}({input}, seed {seed:#x}) % {modulus}");
                (NFTA_HASH_DREG, Value::number(text))
            }
            "numgen" => {
                let kind = ["next", "random"][attrs.index(NFTA_NG_TYPE)];
                let start = attrs.number(NFTA_NG_OFFSET);
                let end = start + attrs.number(NFTA_NG_MODULUS);
                (NFTA_NG_DREG, Value::number(format!("{kind}({start}..{end})")))
            }
            "fib" => {
                let flags = attrs.number(NFTA_FIB_FLAGS);
                let names = ["saddr", "daddr", "mark", "iif", "oif", "present"].into_iter().zip(0..);
                let inputs: Vec<_> = names
                    .filter_map(|(name, bit)| (flags >> bit & 1 == 1).then_some(name))
                    .collect();
                let result = ["", "oif", "oifname", "type"][attrs.index(NFTA_FIB_RESULT)];
                (
                    NFTA_FIB_DREG,
                    Value::number(format!("fib({}) {result}", inputs.join(" . "))),
                )
            }
            _ => return None,
        })
    }

    /// Lists a match or an action.
    fn statement(&mut self, name: &str, attrs: &mut Attrs<'_>) -> String {
        match name {
            "cmp" => {
                let value = self.value(attrs.number(NFTA_CMP_SREG));
                let operator = ["==", "!=", "<", "<=", ">", ">="][attrs.index(NFTA_CMP_OP)];
                format!(
                    "{} {operator} {}",
                    value.text,
                    value.operand(attrs.constant(NFTA_CMP_DATA))
                )
            }
            "payload" => {
                let mut text = self.assignment(&payload_field(attrs), attrs.number(NFTA_PAYLOAD_SREG));
                if attrs.number(NFTA_PAYLOAD_CSUM_TYPE) == NFT_PAYLOAD_CSUM_INET {
                    write!(text, " (checksum at {})", attrs.number(NFTA_PAYLOAD_CSUM_OFFSET)).unwrap();
                }
                text
            }
            "meta" => self.assignment(&meta_field(attrs), attrs.number(NFTA_META_SREG)),
            "ct" => self.assignment(&conntrack_field(attrs), attrs.number(NFTA_CT_SREG)),
            "lookup" => self.lookup(attrs),
            "dynset" => self.set_update(attrs),
            "limit" => {
                let bound = ["", "over "][attrs.index(NFTA_LIMIT_FLAGS)];
                let unit = ["packets", "bytes"][attrs.index(NFTA_LIMIT_TYPE)];
                let (rate, seconds) = (attrs.wide_number(NFTA_LIMIT_RATE), attrs.wide_number(NFTA_LIMIT_UNIT));
                format!(
                    "limit {bound}{rate} {unit}/{seconds}s burst {}",
                    attrs.number(NFTA_LIMIT_BURST)
                )
            }
            "objref" if attrs.number(NFTA_OBJREF_IMM_TYPE) == NFT_OBJECT_COUNTER => {
                format!("count {}", attrs.text(NFTA_OBJREF_IMM_NAME))
            }
            "dup" => format!("dup to {}", self.value(attrs.number(NFTA_DUP_SREG_ADDR)).text),
            "target" => {
                let (target, revision) = (attrs.text(NFTA_TARGET_NAME), attrs.number(NFTA_TARGET_REV));
                format!("{target} revision {revision} {}", hex(attrs.bytes(NFTA_TARGET_INFO)))
            }
            "nat" => {
                let kind = ["snat", "dnat"][attrs.index(NFTA_NAT_TYPE)];
                let is_ipv4 = attrs.number(NFTA_NAT_FAMILY) == u32::from(NFPROTO_IPV4);
                let address = attrs.number(NFTA_NAT_REG_ADDR_MIN);
                let has_port = attrs.has(NFTA_NAT_REG_PROTO_MIN);
                let port = has_port.then(|| 4 * (attrs.number(NFTA_NAT_REG_PROTO_MIN) - address));
                let port = port.map(|offset| format!(" (port at {offset})")).unwrap_or_default();
                let (family, target) = (if is_ipv4 { "ip" } else { "ip6" }, self.value(address).text);
                format!("{kind} {family} to {target}{port}")
            }
            "immediate" => verdict(attrs),
            _ => name.to_owned(),
        }
    }

    fn assignment(&self, field: &Value, register: u32) -> String {
        format!("{} := {}", field.text, self.concatenation(register, field.length))
    }

    /// After a lookup in a map, `@map` stands for the value that was found.
    fn lookup(&mut self, attrs: &mut Attrs<'_>) -> String {
        let set = attrs.text(NFTA_LOOKUP_SET);
        let (key_length, value_length) = self.set_lengths[&set];
        let key = self.concatenation(attrs.number(NFTA_LOOKUP_SREG), key_length);
        if attrs.has(NFTA_LOOKUP_DREG) {
            let mut value = Value::number(format!("@{set}"));
            value.length = value_length;
            self.store(attrs.number(NFTA_LOOKUP_DREG), value);
        }
        format!("{key} {} {set}", ["in", "not in"][attrs.index(NFTA_LOOKUP_FLAGS)])
    }

    fn set_update(&mut self, attrs: &mut Attrs<'_>) -> String {
        let set = attrs.text(NFTA_DYNSET_SET_NAME);
        let (key_length, value_length) = self.set_lengths[&set];
        let operation = ["add", "update", "delete"][attrs.index(NFTA_DYNSET_OP)];
        let mut element = self.concatenation(attrs.number(NFTA_DYNSET_SREG_KEY), key_length);
        if attrs.has(NFTA_DYNSET_SREG_DATA) {
            let value = self.concatenation(attrs.number(NFTA_DYNSET_SREG_DATA), value_length);
            write!(element, " -> {value}").unwrap();
        }
        if let Some(expr) = attrs.optional(NFTA_DYNSET_EXPR) {
            write!(element, " with {}", self.expression(expr).join(" ")).unwrap();
        }
        format!("{operation} {set} {{ {element} }}")
    }
}

fn payload_field(attrs: &mut Attrs<'_>) -> Value {
    let (header, offset) = (attrs.number(NFTA_PAYLOAD_BASE), attrs.number(NFTA_PAYLOAD_OFFSET));
    let length = attrs.number(NFTA_PAYLOAD_LEN);
    let range = |header| format!("{header}[{offset}..{}]", offset + length);
    let text = match (header, offset, length) {
        (NFT_PAYLOAD_LL_HEADER, 0, 6) => "dmac".to_owned(),
        (NFT_PAYLOAD_LL_HEADER, 6, 6) => "smac".to_owned(),
        (NFT_PAYLOAD_LL_HEADER, ..) => range("link"),
        (NFT_PAYLOAD_NETWORK_HEADER, 12, 4) | (NFT_PAYLOAD_NETWORK_HEADER, 8, 16) => "saddr".to_owned(),
        (NFT_PAYLOAD_NETWORK_HEADER, 16, 4) | (NFT_PAYLOAD_NETWORK_HEADER, 24, 16) => "daddr".to_owned(),
        (NFT_PAYLOAD_NETWORK_HEADER, ..) => range("network"),
        (_, 0, 2) => "sport".to_owned(),
        (_, 2, 2) => "dport".to_owned(),
        (_, 13, 1) => "tcp-flags".to_owned(),
        _ => range("transport"),
    };
    Value::bytes(text, length)
}

fn meta_field(attrs: &mut Attrs<'_>) -> Value {
    match attrs.number(NFTA_META_KEY) {
        NFT_META_PROTOCOL => Value::bytes("ether-type", 2),
        NFT_META_PRIORITY => Value::number("priority"),
        NFT_META_MARK => Value::number("mark"),
        NFT_META_IIF => Value::number("iif"),
        NFT_META_OIF => Value::number("oif"),
        NFT_META_IIFTYPE => Value::bytes("iiftype", 2),
        NFT_META_IIFKIND => Value::bytes("iifkind", 16),
        NFT_META_L4PROTO => Value::bytes("l4proto", 1),
        NFT_META_PKTTYPE => Value::bytes("pkttype", 1),
        key => Value::number(format!("meta {key}")),
    }
}

fn conntrack_field(attrs: &mut Attrs<'_>) -> Value {
    let direction = attrs.has(NFTA_CT_DIRECTION);
    let direction = direction.then(|| ["original ", "reply "][attrs.index(NFTA_CT_DIRECTION)]);
    let name = |field: &str| format!("ct {}{field}", direction.unwrap_or_default());
    match attrs.number(NFTA_CT_KEY) {
        NFT_CT_STATE => Value::number(name("state")),
        NFT_CT_STATUS => Value::number(name("status")),
        NFT_CT_MARK => Value::number(name("mark")),
        NFT_CT_EXPIRATION => Value::number(name("expiration")),
        NFT_CT_DIRECTION => Value::bytes(name("direction"), 1),
        NFT_CT_ZONE => Value::bytes(name("zone"), 2),
        NFT_CT_PROTOCOL => Value::bytes(name("protocol"), 1),
        NFT_CT_PROTO_SRC => Value::bytes(name("sport"), 2),
        NFT_CT_PROTO_DST => Value::bytes(name("dport"), 2),
        NFT_CT_SRC_IP => Value::bytes(name("saddr"), 4),
        NFT_CT_DST_IP => Value::bytes(name("daddr"), 4),
        NFT_CT_SRC_IP6 => Value::bytes(name("saddr6"), 16),
        NFT_CT_DST_IP6 => Value::bytes(name("daddr6"), 16),
        key => Value::number(name(&key.to_string())),
    }
}

fn verdict(attrs: &mut Attrs<'_>) -> String {
    attrs.optional(NFTA_IMMEDIATE_DREG);
    let mut verdict = Attrs::parse(find_attr(attrs.bytes(NFTA_IMMEDIATE_DATA), &[NFTA_DATA_VERDICT]).unwrap());
    match verdict.number(NFTA_VERDICT_CODE).cast_signed() {
        NF_DROP => "drop".to_owned(),
        NF_ACCEPT => "accept".to_owned(),
        NFT_RETURN => "return".to_owned(),
        NFT_JUMP => format!("jump {}", verdict.text(NFTA_VERDICT_CHAIN)),
        NFT_GOTO => format!("goto {}", verdict.text(NFTA_VERDICT_CHAIN)),
        code => format!("verdict {code}"),
    }
}
