//! Lists the table that batches would create, for golden files. It needs neither a kernel nor the `nft` program.
//!
//! The syntax resembles that of `nft list`. A register is replaced by the value that it holds, so each rule reads as
//! its matches and actions. `link[6..12]`, `network[…]` and `transport[…]` are byte ranges of a header. Expressions and
//! attributes that this module doesn't know are listed in hexadecimal, so that no change of a rule is hidden.
//!
//! Each rule is also reduced to the [`Step`]s that decide where a packet goes next, and what its priority field holds.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use crds::Family;
use linux::kernel::split_messages;
use linux::netfilter::uapi::*;
use linux::netfilter::{NFGENMSG_BYTES, NftBatch, find_attr, parse_address, parse_attrs, parse_u32};

/// Larger constants are listed in hexadecimal.
const MAX_DECIMAL: u32 = 1_000_000;

/// The counters, sets and chains of one table. Set elements are left out.
#[derive(Clone)]
pub(super) struct TableListing {
    family: Family,
    /// Counters and sets, in the order of their creation.
    pub(super) declarations: Vec<String>,
    /// The lengths of each set's keys and values.
    set_lengths: BTreeMap<String, (u32, u32)>,
    pub(super) chains: Vec<ChainListing>,
}

#[derive(Clone, PartialEq)]
pub(super) struct ChainListing {
    pub(super) name: String,
    pub(super) hook: String,
    pub(super) rules: Vec<Rule>,
}

#[derive(Clone, PartialEq)]
pub(super) struct Rule {
    pub(super) text: String,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Step {
    /// Compares a field that no rule changes, so a packet always gets the same result.
    Compare(String),
    /// Looks up or adds a key that no rule changes. Both succeed if the set has the key.
    Lookup {
        key: String,
        set: String,
    },
    /// Any other expression that may end the rule.
    MayFail,
    DeleteFrom(String),
    ComparePriority,
    TestPriorityBits,
    /// Uses the priority in a set's key, or stores it as a value.
    UsePriorityIn(String),
    LoadPriorityFrom(String),
    SetPriority {
        is_zero: bool,
    },
    Jump(String),
    Goto(String),
    Return,
    AcceptOrDrop,
}

/// The constant in `sets.rs` that has a set's name as its value.
fn source_name(set: &str) -> &'static str {
    let definition = format!(": &str = \"{set}\";");
    let mut lines = include_str!("../sets.rs").lines();
    let start = lines.find_map(|line| line.strip_suffix(&definition)).unwrap();
    start.rsplit(' ').next().unwrap()
}

impl TableListing {
    pub(super) const fn new(family: Family) -> Self {
        Self {
            family,
            declarations: Vec::new(),
            set_lengths: BTreeMap::new(),
            chains: Vec::new(),
        }
    }

    pub(super) fn apply(&mut self, batch: &NftBatch) {
        for message in split_messages(batch.as_bytes()).filter(|m| m.message_type() >> 8 == NFNL_SUBSYS_NFTABLES) {
            let mut attrs = Attrs::parse(&message.payload()[NFGENMSG_BYTES..]);
            match message.message_type() & 0xff {
                NFT_MSG_NEWOBJ => self.declarations.push(format!("counter {}", attrs.text(NFTA_OBJ_NAME))),
                NFT_MSG_NEWSET => self.add_set(attrs),
                NFT_MSG_NEWCHAIN => self.add_chain(attrs),
                NFT_MSG_DELRULE => self.chain(&attrs.text(NFTA_RULE_CHAIN)).rules.clear(),
                NFT_MSG_NEWRULE => {
                    let rule = RuleListing::list(attrs.bytes(NFTA_RULE_EXPRESSIONS), self);
                    self.chain(&attrs.text(NFTA_RULE_CHAIN)).rules.push(rule);
                }
                _ => {}
            }
        }
    }

    /// Lists a batch's rules without adding them to the table.
    pub(super) fn list_rules(&self, batch: &NftBatch) -> Vec<Rule> {
        let messages = split_messages(batch.as_bytes());
        messages
            .filter(|message| message.message_type() == NFNL_SUBSYS_NFTABLES << 8 | NFT_MSG_NEWRULE)
            .map(|message| {
                let mut attrs = Attrs::parse(&message.payload()[NFGENMSG_BYTES..]);
                RuleListing::list(attrs.bytes(NFTA_RULE_EXPRESSIONS), self)
            })
            .collect()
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
        let mut line = format!(
            "set {} \"{name}\": {}",
            source_name(&name),
            type_name(attrs.number(NFTA_SET_KEY_TYPE))
        );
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
    origin: Origin,
}

#[derive(Clone, PartialEq)]
enum Origin {
    /// A field that is the same wherever the rules read it.
    FixedField,
    Priority,
    PriorityBits,
    Map(String),
    Zero,
    Other,
}

impl Value {
    fn bytes(text: impl Into<String>, length: u32) -> Self {
        Self {
            text: text.into(),
            length,
            is_host_order: false,
            origin: Origin::FixedField,
        }
    }

    fn with_origin(self, origin: Origin) -> Self {
        Self { origin, ..self }
    }

    fn number(text: impl Into<String>) -> Self {
        Self {
            is_host_order: true,
            ..Self::bytes(text, 4)
        }
    }

    fn parse_number(&self, bytes: &[u8]) -> Option<u32> {
        match bytes.len() {
            4 if self.is_host_order => parse_u32(bytes),
            1..=4 => Some(bytes.iter().fold(0, |number, byte| number << 8 | u32::from(*byte))),
            _ => None,
        }
    }

    /// Formats a constant that is compared with this value.
    fn operand(&self, bytes: &[u8]) -> String {
        match (self.text.as_str(), bytes) {
            ("l4proto" | "ct protocol", [IPPROTO_TCP]) => "tcp".to_owned(),
            ("l4proto", [IPPROTO_UDP]) => "udp".to_owned(),
            ("l4proto", [IPPROTO_ICMP]) => "icmp".to_owned(),
            ("l4proto", [IPPROTO_ICMPV6]) => "icmpv6".to_owned(),
            ("iifkind", _) => String::from_utf8_lossy(bytes).replace('\0', ""),
            ("saddr" | "daddr", _) => parse_address(bytes).unwrap().to_string(),
            _ => match self.parse_number(bytes) {
                Some(0) => "0".to_owned(),
                Some(number) if number <= MAX_DECIMAL && !self.text.contains('&') => number.to_string(),
                _ => self.bit_pattern(bytes),
            },
        }
    }

    fn bit_pattern(&self, bytes: &[u8]) -> String {
        match self.parse_number(bytes) {
            Some(number) if self.is_host_order => format!("{number:#x}"),
            _ => hex(bytes),
        }
    }

    /// Formats `value & mask ^ xor`.
    fn bitwise(&self, mask: &[u8], xor: &[u8]) -> String {
        let [mask_bits, xor_bits] = [mask, xor].map(|bytes| self.parse_number(bytes).unwrap());
        let keeps_all = mask.iter().all(|byte| *byte == u8::MAX);
        let text = &self.text;
        match xor_bits {
            0 if mask_bits.is_power_of_two() => format!("bit {} of {text}", mask_bits.ilog2()),
            0 => format!("{text} & {}", self.bit_pattern(mask)),
            _ if keeps_all && xor_bits.count_ones() == xor_bits.trailing_ones() => {
                format!("{text} with bits 0..={} inverted", xor_bits.ilog2())
            }
            _ => format!("{text} & {} ^ {}", self.bit_pattern(mask), self.bit_pattern(xor)),
        }
    }
}

/// Follows the registers through the expressions of one rule.
struct RuleListing<'a> {
    table: &'a TableListing,
    registers: BTreeMap<u32, Value>,
    steps: Vec<Step>,
}

impl<'a> RuleListing<'a> {
    /// If the expressions only fill registers, the text is the key that they have loaded.
    fn list(exprs: &[u8], table: &'a TableListing) -> Rule {
        let mut rule = Self {
            table,
            registers: BTreeMap::new(),
            steps: Vec::new(),
        };
        let statements: Vec<_> = parse_attrs(exprs).flat_map(|(_, expr)| rule.expression(expr)).collect();
        let text = if statements.is_empty() {
            concatenate(&rule.registers.into_values().collect::<Vec<_>>())
        } else {
            statements.join(", ")
        };
        Rule {
            text,
            steps: rule.steps,
        }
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

    /// The values in `length` bytes of registers.
    fn values(&self, mut register: u32, length: u32) -> Vec<Value> {
        let end = register + length.div_ceil(4);
        let mut parts = Vec::new();
        while register < end {
            let value = self.value(register);
            register += value.length.div_ceil(4);
            parts.push(value);
        }
        parts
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
            "payload" if attrs.has(NFTA_PAYLOAD_DREG) => (NFTA_PAYLOAD_DREG, payload_field(self.table.family, attrs)),
            "meta" if attrs.has(NFTA_META_DREG) => (NFTA_META_DREG, meta_field(attrs)),
            "ct" if attrs.has(NFTA_CT_DREG) => (NFTA_CT_DREG, conntrack_field(attrs)),
            "immediate" if attrs.0[&NFTA_IMMEDIATE_DREG] != NFT_REG_VERDICT.to_be_bytes() => {
                let bytes = attrs.constant(NFTA_IMMEDIATE_DATA);
                let value = Value::bytes(Value::number("").operand(bytes), bytes.len().try_into().unwrap());
                let is_zero = bytes.iter().all(|byte| *byte == 0);
                (
                    NFTA_IMMEDIATE_DREG,
                    value.with_origin(if is_zero { Origin::Zero } else { Origin::Other }),
                )
            }
            "bitwise" => {
                let mut value = self.value(attrs.number(NFTA_BITWISE_SREG));
                let (mask, xor) = (attrs.constant(NFTA_BITWISE_MASK), attrs.constant(NFTA_BITWISE_XOR));
                value.text = value.bitwise(mask, xor);
                if value.origin == Origin::Priority {
                    value.origin = Origin::PriorityBits;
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
                let input = concatenate(&self.values(attrs.number(NFTA_HASH_SREG), attrs.number(NFTA_HASH_LEN)));
                let (seed, modulus) = (attrs.number(NFTA_HASH_SEED), attrs.number(NFTA_HASH_MODULUS));
                let text = format!("{function}({input}, seed {seed:#x}) % {modulus}");
                (NFTA_HASH_DREG, Value::number(text))
            }
            "numgen" => {
                let kind = ["next", "random"][attrs.index(NFTA_NG_TYPE)];
                let start = attrs.number(NFTA_NG_OFFSET);
                let end = start + attrs.number(NFTA_NG_MODULUS);
                (
                    NFTA_NG_DREG,
                    Value::number(format!("{kind}({start}..{end})")).with_origin(Origin::Other),
                )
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
                let text = format!(
                    "{} {operator} {}",
                    value.text,
                    value.operand(attrs.constant(NFTA_CMP_DATA))
                );
                self.steps.extend(match value.origin {
                    Origin::FixedField => vec![Step::Compare(text.clone())],
                    Origin::Priority => vec![Step::ComparePriority, Step::MayFail],
                    Origin::PriorityBits => vec![Step::TestPriorityBits, Step::MayFail],
                    _ => vec![Step::MayFail],
                });
                text
            }
            "payload" => {
                let mut text = self.assignment(
                    &payload_field(self.table.family, attrs),
                    attrs.number(NFTA_PAYLOAD_SREG),
                );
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
                self.steps.push(Step::MayFail);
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
                let info = attrs.bytes(NFTA_TARGET_INFO);
                let (gateway, rest) = info.split_at(usize::from(self.table.family.bits()) / 8);
                let is_tee = target == "TEE" && rest.iter().all(|byte| *byte == 0);
                let info = parse_address(gateway)
                    .filter(|_| is_tee)
                    .map_or_else(|| hex(info), |ip| format!("to {ip}"));
                format!("{target} revision {revision} {info}")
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
            "immediate" => {
                let (text, step) = verdict(attrs);
                self.steps.push(step);
                text
            }
            _ => name.to_owned(),
        }
    }

    fn assignment(&mut self, field: &Value, register: u32) -> String {
        if field.origin == Origin::Priority {
            self.steps.push(match self.value(register).origin {
                Origin::Map(map) => Step::LoadPriorityFrom(map),
                origin => Step::SetPriority {
                    is_zero: origin == Origin::Zero,
                },
            });
        }
        format!(
            "{} := {}",
            field.text,
            concatenate(&self.values(register, field.length))
        )
    }

    fn record_priority_use(&mut self, values: &[Value], set: &str) {
        if values.iter().any(|value| value.origin == Origin::Priority) {
            self.steps.push(Step::UsePriorityIn(set.to_owned()));
        }
    }

    /// After a lookup in a map, `found` stands for the value.
    fn lookup(&mut self, attrs: &mut Attrs<'_>) -> String {
        let set = attrs.text(NFTA_LOOKUP_SET);
        let (key_length, value_length) = self.table.set_lengths[&set];
        let key = self.values(attrs.number(NFTA_LOOKUP_SREG), key_length);
        let flags = attrs.index(NFTA_LOOKUP_FLAGS);
        let text = format!(
            "{} {} {}",
            concatenate(&key),
            ["in", "not in"][flags],
            source_name(&set)
        );

        if attrs.has(NFTA_LOOKUP_DREG) {
            let mut value = Value::number("found").with_origin(Origin::Map(set.clone()));
            value.length = value_length;
            self.store(attrs.number(NFTA_LOOKUP_DREG), value);
        }

        self.record_priority_use(&key, &set);
        self.steps.push(if flags == 0 {
            lookup_step(&key, set)
        } else {
            Step::MayFail
        });
        text
    }

    fn set_update(&mut self, attrs: &mut Attrs<'_>) -> String {
        let set = attrs.text(NFTA_DYNSET_SET_NAME);
        let (key_length, value_length) = self.table.set_lengths[&set];
        let operation = ["add", "update", "delete"][attrs.index(NFTA_DYNSET_OP)];
        let key = self.values(attrs.number(NFTA_DYNSET_SREG_KEY), key_length);
        let mut element = concatenate(&key);
        self.record_priority_use(&key, &set);

        // The kernel demands a value even for a deletion, but ignores it.
        let is_deletion = operation == "delete";
        let value = attrs
            .has(NFTA_DYNSET_SREG_DATA)
            .then(|| attrs.number(NFTA_DYNSET_SREG_DATA));
        if let Some(register) = value.filter(|_| !is_deletion) {
            let value = self.values(register, value_length);
            write!(element, " -> {}", concatenate(&value)).unwrap();
            self.record_priority_use(&value, &set);
        }
        if let Some(expr) = attrs.optional(NFTA_DYNSET_EXPR) {
            write!(element, " with {}", self.expression(expr).join(" ")).unwrap();
        }

        let text = format!("{operation} {} {{ {element} }}", source_name(&set));
        self.steps.push(if is_deletion {
            Step::DeleteFrom(set)
        } else {
            lookup_step(&key, set)
        });
        text
    }
}

fn lookup_step(key: &[Value], set: String) -> Step {
    if key.iter().all(|value| value.origin == Origin::FixedField) {
        let key = concatenate(key);
        Step::Lookup { key, set }
    } else {
        Step::MayFail
    }
}

fn concatenate(values: &[Value]) -> String {
    let texts: Vec<_> = values.iter().map(|value| value.text.as_str()).collect();
    texts.join(" . ")
}

fn payload_field(family: Family, attrs: &mut Attrs<'_>) -> Value {
    let (header, offset) = (attrs.number(NFTA_PAYLOAD_BASE), attrs.number(NFTA_PAYLOAD_OFFSET));
    let length = attrs.number(NFTA_PAYLOAD_LEN);
    let range = |header| format!("{header}[{offset}..{}]", offset + length);
    let ttl_offset = if family == Family::V4 { 8 } else { 7 };
    let text = match (header, offset, length) {
        (NFT_PAYLOAD_LL_HEADER, 0, 6) => "dmac".to_owned(),
        (NFT_PAYLOAD_LL_HEADER, 6, 6) => "smac".to_owned(),
        (NFT_PAYLOAD_LL_HEADER, ..) => range("link"),
        (NFT_PAYLOAD_NETWORK_HEADER, 12, 4) | (NFT_PAYLOAD_NETWORK_HEADER, 8, 16) => "saddr".to_owned(),
        (NFT_PAYLOAD_NETWORK_HEADER, 16, 4) | (NFT_PAYLOAD_NETWORK_HEADER, 24, 16) => "daddr".to_owned(),
        (NFT_PAYLOAD_NETWORK_HEADER, _, 1) if offset == ttl_offset => {
            return Value::bytes("ttl", length).with_origin(Origin::Other);
        }
        (NFT_PAYLOAD_NETWORK_HEADER, ..) => return Value::bytes(range("network"), length).with_origin(Origin::Other),
        (_, 0, 1) => "icmp-type".to_owned(),
        (_, 0, 2) => "sport".to_owned(),
        (_, 2, 2) => "dport".to_owned(),
        (_, 4, 4) => "tcp-sequence".to_owned(),
        (_, 8, 4) => "tcp-ack-number".to_owned(),
        (_, 13, 1) => "tcp-flags".to_owned(),
        (_, 14, 2) => "tcp-window".to_owned(),
        _ => range("transport"),
    };
    Value::bytes(text, length)
}

fn meta_field(attrs: &mut Attrs<'_>) -> Value {
    match attrs.number(NFTA_META_KEY) {
        NFT_META_PROTOCOL => Value::bytes("ether-type", 2),
        NFT_META_PRIORITY => Value::number("priority").with_origin(Origin::Priority),
        NFT_META_MARK => Value::number("mark").with_origin(Origin::Other),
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

fn verdict(attrs: &mut Attrs<'_>) -> (String, Step) {
    attrs.optional(NFTA_IMMEDIATE_DREG);
    let mut verdict = Attrs::parse(find_attr(attrs.bytes(NFTA_IMMEDIATE_DATA), &[NFTA_DATA_VERDICT]).unwrap());
    let chain = verdict.text(NFTA_VERDICT_CHAIN);
    match verdict.number(NFTA_VERDICT_CODE).cast_signed() {
        NF_DROP => ("drop".to_owned(), Step::AcceptOrDrop),
        NF_ACCEPT => ("accept".to_owned(), Step::AcceptOrDrop),
        NFT_RETURN => ("return".to_owned(), Step::Return),
        NFT_JUMP => (format!("jump {chain}"), Step::Jump(chain)),
        NFT_GOTO => (format!("goto {chain}"), Step::Goto(chain)),
        code => panic!("unknown verdict {code}"),
    }
}
