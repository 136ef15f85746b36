//! The names that the golden listing shows in place of offsets and constants. Each name is tied to the expression that
//! the rules use, and the listing prints its encoding once.

use linux::netfilter::expr::CmpOp::{Equal, NotEqual};
use linux::netfilter::expr::*;

use super::ChainWriter;
use super::bridged_flows::BRIDGED_ZONE;
use super::lease::lacks_lease;
use super::messages::DscpSignal;
use super::packet::{is_from_peer, load_sender};
use super::priority::*;
use super::stopped_syns::SEVERAL_SLOTS_MASK;
use crate::dsr::backend_ids::BackendsId;

type NamedExpr = (String, NftExpr);

impl ChainWriter<'_> {
    /// Writes each named expression as a rule, and returns the names in the same order.
    pub(in crate::dsr) fn write_named_expressions(&mut self) -> Vec<String> {
        let groups = [
            self.key_names(),
            self.packet_names(),
            self.message_names(),
            conntrack_names(),
            self.priority_names(),
            backend_names(),
        ];
        let mut names = Vec::new();
        for (name, expr) in groups.concat() {
            rules! { self, "names"; expr; }
            names.push(name);
        }
        names
    }

    fn key_names(&self) -> Vec<NamedExpr> {
        with_owned_names([
            ("flow", self.load_flow_key()),
            ("hop", load_hop_key()),
            ("vip-port", self.table.load_vip_port(KEY_REG)),
            ("client-and-port", self.load_client_and_port()),
            ("reply-flow", self.load_reply_flow_key()),
            ("reply-vip-port", self.load_reply_port_key(KEY_REG)),
            ("quoted-flow", self.load_icmp_flow_key()),
            ("quoted-client", self.load_icmp_client()),
            ("quoted-vip", self.load_icmp_vip(KEY_REG)),
            ("quoted-vip-port", self.load_icmp_port_key(KEY_REG)),
            ("original-flow", self.load_original_flow_key()),
            ("original-connection", self.load_original_connection()),
            ("original-client-and-port", self.load_original_client()),
        ])
    }

    fn packet_names(&self) -> Vec<NamedExpr> {
        let mut names = with_owned_names([
            ("tcp with SYN", is_tcp_with_syn()),
            ("tcp without SYN", is_tcp_without_syn()),
            ("tcp with SYN and ACK", is_tcp_syn_ack()),
            ("tcp with RST", is_tcp_reset()),
            ("tcp with FIN or RST", is_tcp_fin_or_reset()),
            ("QUIC short header", self.is_quic_short_header()),
            ("from peer", is_from_peer()),
            ("from loopback", is_from_link(LOOPBACK_IFINDEX)),
            ("to loopback", is_to_link(LOOPBACK_IFINDEX)),
            ("from probe source", self.has_probe_source()),
            ("lease has expired", lacks_lease()),
            ("daddr is local", is_local_destination()),
            ("daddr is not local", is_remote_destination()),
            ("pkttype := other host", mark_for_other_host()),
            ("invert HIDING_BITS of daddr", self.invert_destination()),
        ]);
        names.extend((0..=u8::MAX).map(|ttl| (format!("ttl := {ttl}"), self.set_ttl(ttl))));
        for bit in 0..u8::BITS {
            let invert = self.invert_ttl_bits(u8::MAX >> (u8::BITS - 1 - bit));
            names.push((format!("ttl := ttl with bits 0..={bit} inverted"), invert));
        }
        names
    }

    fn message_names(&self) -> Vec<NamedExpr> {
        use DscpSignal::{Here, NotHere, Query, Return};

        let mut names = with_owned_names([
            ("dscp is a message", self.has_any_signal()),
            ("dscp is no message", self.lacks_signal()),
        ]);
        for signal in [DscpSignal::None, Query, Here, NotHere, Return] {
            names.push((format!("dscp == {signal:?}"), self.has_signal(signal)));
            names.push((format!("dscp := {signal:?}"), self.set_signal(signal)));
        }
        names
    }

    /// The value 1 has several meanings, so its names include the expression that follows.
    fn priority_names(&self) -> Vec<NamedExpr> {
        let any_pod = sequence([compare_priority(Equal, ANY_POD_PRIORITY), set_priority(0)]);
        let mut names = with_owned_names([
            ("priority := backends", self.load_backends()),
            ("priority := sender", load_sender()),
            ("priority == ANY_POD, priority := 0", any_pod),
            (
                "priority := ANY_POD, accept",
                sequence([set_priority(ANY_POD_PRIORITY), accept_packet()]),
            ),
        ]);
        for (mark, value) in [
            ("RETURNABLE", RETURNABLE_PRIORITY),
            ("COPY", COPY_PRIORITY),
            ("DEFERRED", DEFERRED_PRIORITY),
        ] {
            names.push((format!("priority := {mark}"), set_priority(value)));
            names.push((format!("priority == {mark}"), compare_priority(Equal, value)));
            names.push((format!("priority != {mark}"), compare_priority(NotEqual, value)));
        }
        names
    }
}

fn conntrack_names() -> Vec<NamedExpr> {
    let mut names = with_owned_names([
        ("ct is confirmed", is_ct_confirmed()),
        ("ct has DNAT", is_ct_dnat()),
        ("ct has a helper", has_ct_helper()),
        ("ct zone == BRIDGED_ZONE", is_in_ct_zone(BRIDGED_ZONE)),
        ("ct zone := BRIDGED_ZONE", set_ct_zone(BRIDGED_ZONE)),
    ]);
    let states = [
        ("invalid", CT_INVALID),
        ("new", CT_NEW),
        ("established", CT_ESTABLISHED),
        ("related", CT_RELATED),
        ("untracked", CT_UNTRACKED),
    ];
    for (states, bits) in combinations(&states) {
        names.push((format!("ct is {states}"), has_ct_state(bits)));
    }
    names
}

fn backend_names() -> Vec<NamedExpr> {
    let mut names = with_owned_names([
        ("backends have slots", has_backends_flag(BackendsId::SLOT_COUNT_MASK)),
        (
            "backends have no slots",
            has_priority_bits(BackendsId::SLOT_COUNT_MASK, 0),
        ),
        ("backends have several slots", has_backends_flag(SEVERAL_SLOTS_MASK)),
    ]);
    let flags = [
        ("STICKY", BackendsId::STICKY_FLAG),
        ("FORCED", BackendsId::FORCED_FLAG),
        ("REMOTE_ONLY", BackendsId::REMOTE_ONLY_FLAG),
        ("RESTRICTED", BackendsId::RESTRICTED_FLAG),
        ("FALLBACK", BackendsId::FALLBACK_FLAG),
    ];
    for (flags, bits) in combinations(&flags) {
        names.push((format!("backends are {flags}"), has_backends_flag(bits)));
        names.push((format!("backends are not {flags}"), has_priority_bits(bits, 0)));
    }
    names
}

/// Every combination of at least one flag, with its names and its bits.
fn combinations(flags: &[(&str, u32)]) -> Vec<(String, u32)> {
    let mut combinations: Vec<(String, u32)> = Vec::new();
    for (name, bit) in flags {
        for (names, bits) in combinations.clone() {
            combinations.push((format!("{names}|{name}"), bits | bit));
        }
        combinations.push(((*name).to_owned(), *bit));
    }
    combinations
}

fn with_owned_names<const N: usize>(names: [(&str, NftExpr); N]) -> Vec<NamedExpr> {
    names.map(|(name, expr)| (name.to_owned(), expr)).into()
}
