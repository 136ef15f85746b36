//! Constants from the kernel's UAPI headers, with their original names. A test checks that the values match.

macro_rules! constants {
    ($($type:ty: $($name:ident = $value:expr),+;)+) => {
        $($(pub const $name: $type = $value;)+)+
    };
}

// linux/netlink.h
constants! {
    isize: NETLINK_NETFILTER = 12;
    u16: NLM_F_REQUEST = 0x1, NLM_F_ACK = 0x4, NLM_F_DUMP = 0x300, NLM_F_CREATE = 0x400, NLM_F_APPEND = 0x800;
    u16: NLMSG_ERROR = 2, NLMSG_DONE = 3, NLA_F_NESTED = 0x8000, NLA_F_NET_BYTEORDER = 0x4000;
    usize: NLMSG_HDRLEN = 16, NLA_HDRLEN = 4;
}

// linux/in.h, linux/in6.h, linux/if_arp.h, linux/if_packet.h, linux/rtnetlink.h
constants! {
    u8: PACKET_HOST = 0, PACKET_OTHERHOST = 3;
    u8: IPPROTO_ICMP = 1, IPPROTO_TCP = 6, IPPROTO_UDP = 17, IPPROTO_ICMPV6 = 58;
    u16: ARPHRD_ETHER = 1;
    u32: RTN_LOCAL = 2;
}

// linux/if_link.h, linux/ip.h
constants! {
    u16: IFLA_INET_CONF = 1, IPV4_DEVCONF_SRC_VMARK = 24;
}

// linux/netfilter.h, linux/netfilter_arp.h, linux/netfilter/nfnetlink.h
constants! {
    u8: NFPROTO_UNSPEC = 0, NFPROTO_IPV4 = 2, NFPROTO_ARP = 3, NFPROTO_IPV6 = 10;
    i32: NF_DROP = 0, NF_ACCEPT = 1;
    u32: NF_INET_PRE_ROUTING = 0, NF_INET_LOCAL_IN = 1, NF_INET_FORWARD = 2;
    u32: NF_INET_LOCAL_OUT = 3, NF_INET_POST_ROUTING = 4, NF_ARP_IN = 0, NF_ARP_OUT = 1;
    u16: NFNL_SUBSYS_CTNETLINK = 1, NFNL_SUBSYS_NFTABLES = 10, NFNL_MSG_BATCH_BEGIN = 0x10, NFNL_MSG_BATCH_END = 0x11;
    u16: NFNL_BATCH_GENID = 1;
}

// linux/netfilter/nfnetlink_conntrack.h, nf_conntrack_common.h, nf_conntrack_tuple_common.h
constants! {
    u16: IPCTNL_MSG_CT_GET = 1, IPCTNL_MSG_CT_DELETE = 2;
    u16: CTA_TUPLE_ORIG = 1, CTA_TUPLE_REPLY = 2, CTA_STATUS = 3, CTA_ID = 12, CTA_ZONE = 18;
    u16: CTA_TUPLE_IP = 1, CTA_TUPLE_PROTO = 2, CTA_PROTO_NUM = 1, CTA_PROTO_DST_PORT = 3;
    u16: CTA_IP_V4_SRC = 1, CTA_IP_V4_DST = 2, CTA_IP_V6_SRC = 3, CTA_IP_V6_DST = 4;
    u32: IPS_SEEN_REPLY = 1 << 1, IPS_CONFIRMED = 1 << 3, IPS_DST_NAT = 1 << 5, IPS_HELPER = 1 << 13;
    u8: IP_CT_DIR_ORIGINAL = 0, IP_CT_DIR_REPLY = 1;
}

// linux/netfilter/nf_tables.h: messages and objects
constants! {
    u16: NFT_MSG_NEWTABLE = 0, NFT_MSG_GETTABLE = 1, NFT_MSG_DELTABLE = 2, NFT_MSG_NEWCHAIN = 3;
    u16: NFT_MSG_NEWRULE = 6, NFT_MSG_GETRULE = 7, NFT_MSG_DELRULE = 8, NFT_MSG_NEWSET = 9;
    u16: NFT_MSG_NEWSETELEM = 12, NFT_MSG_GETSETELEM = 13, NFT_MSG_DELSETELEM = 14;
    u16: NFT_MSG_GETCHAIN = 4, NFT_MSG_DELCHAIN = 5, NFT_MSG_GETGEN = 16, NFTA_GEN_ID = 1;
    u16: NFT_MSG_NEWOBJ = 18, NFT_MSG_GETOBJ = 19;
    u16: NFTA_LIST_ELEM = 1, NFTA_DATA_VALUE = 1, NFTA_DATA_VERDICT = 2;
    u16: NFTA_TABLE_NAME = 1, NFTA_TABLE_FLAGS = 2, NFTA_TABLE_HANDLE = 4;
    u16: NFTA_CHAIN_TABLE = 1, NFTA_CHAIN_NAME = 3, NFTA_CHAIN_HOOK = 4, NFTA_CHAIN_TYPE = 7;
    u16: NFTA_CHAIN_HANDLE = 2, NFTA_CHAIN_POLICY = 5, NFTA_CHAIN_USERDATA = 12;
    u16: NFTA_HOOK_HOOKNUM = 1, NFTA_HOOK_PRIORITY = 2;
    u16: NFTA_RULE_TABLE = 1, NFTA_RULE_CHAIN = 2, NFTA_RULE_EXPRESSIONS = 4, NFTA_RULE_USERDATA = 7;
    u16: NFTA_SET_TABLE = 1, NFTA_SET_NAME = 2, NFTA_SET_FLAGS = 3, NFTA_SET_KEY_TYPE = 4, NFTA_SET_KEY_LEN = 5;
    u16: NFTA_SET_DATA_TYPE = 6, NFTA_SET_DATA_LEN = 7, NFTA_SET_DESC = 9, NFTA_SET_ID = 10, NFTA_SET_TIMEOUT = 11;
    u16: NFTA_SET_DESC_SIZE = 1, NFTA_SET_ELEM_KEY = 1, NFTA_SET_ELEM_DATA = 2, NFTA_SET_ELEM_EXPR = 7;
    u16: NFTA_SET_ELEM_LIST_TABLE = 1, NFTA_SET_ELEM_LIST_SET = 2, NFTA_SET_ELEM_LIST_ELEMENTS = 3;
    u32: NFT_SET_MAP = 0x8, NFT_SET_TIMEOUT = 0x10, NFT_SET_EVAL = 0x20;
    u16: NFTA_OBJ_TABLE = 1, NFTA_OBJ_NAME = 2, NFTA_OBJ_TYPE = 3, NFTA_OBJ_DATA = 4;
    u16: NFTA_COUNTER_BYTES = 1, NFTA_COUNTER_PACKETS = 2;
    u32: NFT_OBJECT_COUNTER = 1;
}

// linux/netfilter/nf_tables.h, nf_tables_compat.h: expressions
constants! {
    u16: NFTA_EXPR_NAME = 1, NFTA_EXPR_DATA = 2;
    u32: NFT_REG_VERDICT = 0, NFT_REG32_00 = 8;
    u16: NFTA_BITWISE_SREG = 1, NFTA_BITWISE_DREG = 2, NFTA_BITWISE_LEN = 3;
    u16: NFTA_BITWISE_MASK = 4, NFTA_BITWISE_XOR = 5;
    u16: NFTA_BYTEORDER_SREG = 1, NFTA_BYTEORDER_DREG = 2, NFTA_BYTEORDER_OP = 3;
    u16: NFTA_BYTEORDER_LEN = 4, NFTA_BYTEORDER_SIZE = 5;
    u32: NFT_BYTEORDER_HTON = 1;
    u16: NFTA_CMP_SREG = 1, NFTA_CMP_OP = 2, NFTA_CMP_DATA = 3;
    u32: NFT_CMP_EQ = 0, NFT_CMP_NEQ = 1, NFT_CMP_LTE = 3, NFT_CMP_GT = 4, NFT_CMP_GTE = 5;
    u16: NFTA_CT_DREG = 1, NFTA_CT_KEY = 2, NFTA_CT_DIRECTION = 3, NFTA_CT_SREG = 4;
    u32: NFT_CT_STATE = 0, NFT_CT_DIRECTION = 1, NFT_CT_STATUS = 2, NFT_CT_MARK = 3, NFT_CT_EXPIRATION = 5;
    u32: NFT_CT_PROTOCOL = 10, NFT_CT_PROTO_SRC = 11, NFT_CT_ZONE = 17;
    u32: NFT_CT_PROTO_DST = 12, NFT_CT_SRC_IP = 19, NFT_CT_DST_IP = 20, NFT_CT_SRC_IP6 = 21, NFT_CT_DST_IP6 = 22;
    u16: NFTA_DUP_SREG_ADDR = 1;
    u16: NFTA_DYNSET_SET_NAME = 1, NFTA_DYNSET_OP = 3, NFTA_DYNSET_SREG_KEY = 4, NFTA_DYNSET_SREG_DATA = 5;
    u16: NFTA_DYNSET_EXPR = 7;
    u32: NFT_DYNSET_OP_ADD = 0, NFT_DYNSET_OP_UPDATE = 1, NFT_DYNSET_OP_DELETE = 2;
    u16: NFTA_FIB_DREG = 1, NFTA_FIB_RESULT = 2, NFTA_FIB_FLAGS = 3;
    u32: NFT_FIB_RESULT_OIF = 1, NFT_FIB_RESULT_ADDRTYPE = 3;
    u32: NFTA_FIB_F_SADDR = 0x1, NFTA_FIB_F_DADDR = 0x2, NFTA_FIB_F_IIF = 0x8;
    u16: NFTA_HASH_SREG = 1, NFTA_HASH_DREG = 2, NFTA_HASH_LEN = 3, NFTA_HASH_MODULUS = 4;
    u16: NFTA_HASH_SEED = 5, NFTA_HASH_TYPE = 7;
    u32: NFT_HASH_JENKINS = 0;
    u16: NFTA_IMMEDIATE_DREG = 1, NFTA_IMMEDIATE_DATA = 2, NFTA_VERDICT_CODE = 1, NFTA_VERDICT_CHAIN = 2;
    i32: NFT_JUMP = -3, NFT_GOTO = -4, NFT_RETURN = -5;
    u16: NFTA_LIMIT_RATE = 1, NFTA_LIMIT_UNIT = 2, NFTA_LIMIT_BURST = 3, NFTA_LIMIT_TYPE = 4, NFTA_LIMIT_FLAGS = 5;
    u32: NFT_LIMIT_PKTS = 0, NFT_LIMIT_PKT_BYTES = 1, NFT_LIMIT_F_INV = 0x1;
    u16: NFTA_LOOKUP_SET = 1, NFTA_LOOKUP_SREG = 2, NFTA_LOOKUP_DREG = 3, NFTA_LOOKUP_FLAGS = 5;
    u32: NFT_LOOKUP_F_INV = 0x1;
    u16: NFTA_META_DREG = 1, NFTA_META_KEY = 2, NFTA_META_SREG = 3;
    u32: NFT_META_PRIORITY = 2, NFT_META_MARK = 3, NFT_META_IIF = 4, NFT_META_IIFTYPE = 8, NFT_META_L4PROTO = 16;
    u32: NFT_META_PROTOCOL = 1, NFT_META_OIF = 5, NFT_META_PKTTYPE = 19, NFT_META_IIFKIND = 26;
    u16: NFTA_NAT_TYPE = 1, NFTA_NAT_FAMILY = 2, NFTA_NAT_REG_ADDR_MIN = 3, NFTA_NAT_REG_PROTO_MIN = 5;
    u32: NFT_NAT_SNAT = 0, NFT_NAT_DNAT = 1;
    u16: NFTA_NG_DREG = 1, NFTA_NG_MODULUS = 2, NFTA_NG_TYPE = 3, NFTA_NG_OFFSET = 4;
    u32: NFT_NG_RANDOM = 1;
    u16: NFTA_OBJREF_IMM_TYPE = 1, NFTA_OBJREF_IMM_NAME = 2;
    u16: NFTA_PAYLOAD_DREG = 1, NFTA_PAYLOAD_BASE = 2, NFTA_PAYLOAD_OFFSET = 3, NFTA_PAYLOAD_LEN = 4;
    u16: NFTA_PAYLOAD_SREG = 5, NFTA_PAYLOAD_CSUM_TYPE = 6, NFTA_PAYLOAD_CSUM_OFFSET = 7, NFTA_PAYLOAD_CSUM_FLAGS = 8;
    u32: NFT_PAYLOAD_LL_HEADER = 0, NFT_PAYLOAD_NETWORK_HEADER = 1, NFT_PAYLOAD_TRANSPORT_HEADER = 2;
    u32: NFT_PAYLOAD_CSUM_INET = 1, NFT_PAYLOAD_L4CSUM_PSEUDOHDR = 1;
    u16: NFTA_REJECT_TYPE = 1, NFTA_REJECT_ICMP_CODE = 2;
    u32: NFT_REJECT_ICMP_UNREACH = 0, NFT_REJECT_TCP_RST = 1;
    u16: NFTA_TARGET_NAME = 1, NFTA_TARGET_REV = 2, NFTA_TARGET_INFO = 3;
}

#[cfg(test)]
mod tests {
    use std::fmt::Write as _;
    use std::io::Write as _;
    use std::process::{Command, Stdio};

    const HEADERS: &str = "netlink in in6 if_arp if_packet rtnetlink if_link ip netfilter netfilter/nfnetlink \
                           netfilter/nfnetlink_conntrack \
                           netfilter/nf_conntrack_common netfilter/nf_conntrack_tuple_common netfilter/nf_tables \
                           netfilter/nf_tables_compat netfilter_arp";

    #[test]
    fn constants_match_kernel_headers() {
        let mut source = String::from("#include <sys/socket.h>\n");
        for header in HEADERS.split(' ') {
            writeln!(source, "#include <linux/{header}.h>").unwrap();
        }

        let definition = regex::Regex::new(r"([A-Z][A-Z0-9_]+) = ([^,;]+)[,;]").unwrap();
        for found in definition.captures_iter(include_str!("uapi.rs")) {
            let (_, [name, value]) = found.extract();
            writeln!(source, "_Static_assert({name} == ({value}), \"{name}\");").unwrap();
        }
        assert!(source.contains("NFTA_TARGET_INFO == (3)"), "{source}");

        let mut compiler = Command::new("cc");
        compiler.args(["-fsyntax-only", "-x", "c", "-"]).stdin(Stdio::piped());
        let mut compiler = compiler.spawn().unwrap();
        compiler.stdin.take().unwrap().write_all(source.as_bytes()).unwrap();
        assert!(compiler.wait().unwrap().success());
    }
}
