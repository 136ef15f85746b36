//! The chains of the table `purelb-flows`. `nft list table ip purelb-flows` shows them.
//!
//! They run right after connection tracking, before any firewall could drop a packet of a connection that this node does not track, and
//! before kube-proxy would choose a Pod for it.
//!
//! **New connections** go to the peer of their slot, over the link on which they arrived, and are remembered. Without a setting the hop must
//! have passed a probe. While no connection has completed over it in the last seconds, it gets one trial and a random sample of the TCP
//! connections, and no UDP flow. This node serves the others, and each SYN that a client repeats.
//!
//! **Later packets** go to the remembered peer. After an address has moved, or a flow was idle for minutes, they go to the peer of their
//! slot or to the former owner. A peer returns a packet whose connection it does not track. This node then queries one peer after the other,
//! and remembers the one that tracks it. If none does, kube-proxy tells the client.
//!
//! Rules keep a number in the packet's priority: first that of the port's backends, then that of a peer. `nft` cannot list a rule that looks
//! up the result of another look-up. Each forwarding lowers the TTL, so no packet circles for ever.

use std::collections::BTreeSet;

use crds::Family;

use super::backend_ids::BackendsId;
use super::nft::{
    ALIVE, CLIENTS, Counter, ECHOES, FALLBACKS, FIRST, FLOWS, FORMER, HOPS, KEPT, LINKS, MOVED, NEAR, NEXT, NODES,
    PEERS, PENDING, PODS, PROVEN, QUIC, SAMPLES, SEARCHES, SENDERS, SERVICES, TRIALS, UNREACHABLE_PEERS, VERIFIED,
};
use super::probe;
use crate::dataplane::netfilter::table::{
    AT_MOST, EQUAL, Hook, LINK, MORE, NETWORK, OF_INTERFACE, OF_INTERFACE_TYPE, OF_PRIORITY, OF_PROTOCOL, OTHER, TCP,
    TRANSPORT, Table, UDP, accept, bitwise, compare, continues, copy_to, count, drop_it, exceeds, exceeds_bytes,
    forget, go_to, has_helper, has_state, hash, is_confirmed, is_in, is_kept_for, is_not_in, is_protocol, jump, keep,
    load, look_up, meta, octets, one_in, payload, return_to_caller, set_meta, write,
};
use crate::dataplane::netfilter::{Batch, register};

/// Declares the chains.
macro_rules! chains {
    ($($constant:ident $name:literal)*) => {
        $(const $constant: &[u8] = concat!($name, "\0").as_bytes();)*
        const CHAINS: &[&[u8]] = &[$($constant),*];
    };
}

chains! {
    PACKETS "packets" TRACKED "tracked" KEPT_COMPLETED "kept-completed" REPEATED "repeated" UNANSWERED "unanswered"
    BEGIN "begin" BY_EVIDENCE "by-evidence" PLAIN "plain" FORCED "forced" REMOTE_ONLY "remote-only" ASSIGN "assign" CHOOSE "choose"
    KNOWN_CLIENT "known-client" SLOT "slot" DATAGRAMS "datagrams" SESSION "session" UNREACHED "unreached" NEW_SESSION "new-session"
    CONTINUING "continuing" REMEMBERED "remembered" COMPLETED "completed" SEARCH "search" ASK_NEXT "ask-next" ASK "ask" ASK_DEAD "ask-dead"
    FOUND "found" NOT_FOUND "not-found" LOST "lost" FROM_PEERS "from-peers" RETURN "return" RETURNED "returned"
    QUERIES "queries" AFFIRM "affirm" ERRORS "errors" ERRORS_FROM_PEERS "errors-from-peers" PROBES "probes"
    PROBES_FROM_PEERS "probes-from-peers" SEND "send" COPY "copy" SERVE "serve" HERE "here"
}

pub(super) const PREROUTING: &[u8] = b"prerouting\0";
const OWN: &[u8] = b"own\0";

/// Packets and bytes a second that a node returns to peers: a sender outside must not have nodes multiply its traffic. Clients repeat what
/// is dropped.
const MAX_RETURNED: u32 = 20_000;
const MAX_RETURNED_BYTES: u64 = 10_000_000;
/// A node queries as often as so many peers answer at most. Otherwise a flood would cost it a query for each peer and packet.
const MAX_BUSY_PEERS: u32 = 5;
/// The largest packet that the kernel joins from segments: it passes a limit by bytes at least once.
const MAX_JOINED_PACKET: u32 = 1 << 16;
/// Datagrams of unknown flows a second for which peers are queried. Further ones begin new flows.
const MAX_SEARCHED_DATAGRAMS: u32 = 2_000;
/// One of so many connections is forwarded over a hop that is on trial.
const SAMPLE_RATE: u32 = 8;
/// Packets with a TTL up to this are not forwarded: 0 would wrap around to 255.
const MIN_TTL: u8 = 5;
/// The TTL at the start of a search. Each peer takes two. It is below 254, which proves to some protocols that a packet was not routed.
const SEARCH_TTL: u8 = 250;

/// The priority of a new flow for which kube-proxy chooses among all Pods.
const ANY_POD: u32 = 1;
/// Values in [`KEPT`].
const HELD: u32 = 1;
const RESCUED: u32 = 2;

/// The protocols ICMP for IPv4 and IPv6, and the errors among their types: "destination unreachable", which with IPv4 is also "fragmentation
/// needed", and with IPv6 "packet too big" besides.
const ICMP: u8 = 1;
const UNREACHABLE: u8 = 3;
const ICMPV6: u8 = 58;
const TOO_BIG: u8 = 2;

const ARPHRD_ETHER: u16 = 1;
/// States for `has_state`.
const INVALID: u32 = 0x1;
const ESTABLISHED: u32 = 0x2;
const RELATED: u32 = 0x4;
const UNTRACKED: u32 = 0x40;
/// Connection tracking keeps open connections for longer than so many milliseconds, and closing or closed ones for at most that time
/// (`nf_conntrack_tcp_timeout_time_wait`).
const CLOSING_TIMEOUT: u32 = 121_000;

/// Messages between the kernels of nodes, in the DSCP of a packet: code points of pool 2, for local use (RFC 2474 section 6), that differ from
/// each other in the same two bits. All releases use these values.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Signal {
    /// No message.
    None = 0,
    /// Queries a peer for the packet's flow.
    Query = 0b10_0011,
    /// Answers a query: the peer tracks the flow, and has served the packet.
    Here = 0b10_0111,
    /// Answers a query: it does not. To a node that has not queried: no node does, so serve the packet and do not return it.
    NotHere = 0b10_1011,
    /// Returns a forwarded packet: the peer does not track its connection, or cannot serve it.
    Return = 0b10_1111,
}

/// The common bits of all messages, and their mask.
const ANY_SIGNAL: (u8, u8) = (0b10_0011, 0b11_0011);

/// Registers: keys begin in the first, and may take eleven. A value or an address follows them. The last is for comparisons.
const KEY: u32 = register(0);
const VALUE: u32 = register(11);
const SCRATCH: u32 = register(15);

/// One or more expressions of a rule.
type Expr = Vec<u8>;

/// Appends rules to chains. A rule is a list of expressions, of which each must match for the next to run.
macro_rules! rules {
    ($rules:ident, $chain:expr; $($($expression:expr),+;)+) => {
        $(
            let expressions = [$($expression),+];
            $rules.table.rule($rules.batch, $chain, &expressions);
        )+
    };
}

/// Writes the chains of one family.
pub(super) struct Rules<'a> {
    table: Table,
    batch: &'a mut Batch,
}

impl<'a> Rules<'a> {
    pub(super) const fn new(table: Table, batch: &'a mut Batch) -> Self {
        Self { table, batch }
    }

    pub(super) fn create_chains(&mut self) {
        for name in CHAINS {
            self.table.chain(self.batch, name, None);
        }

        let hook = |kind, priority| Hook {
            kind,
            number: 0,
            priority,
        };
        // Connection tracking is at -200.
        self.table.chain(self.batch, PREROUTING, Some(hook(b"filter\0", -199)));
        // Before kube-proxy, and before new connections bypass Pods of dead nodes (-105).
        self.table.chain(self.batch, OWN, Some(hook(b"nat\0", -106)));
    }

    /// Writes the chains that do not depend on Services.
    pub(super) fn write_fixed_chains(&mut self) {
        self.classify();
        self.begin_flows();
        self.weigh_evidence();
        self.keep_clients();
        self.continue_flows();
        self.search();
        self.answer_peers();
        self.pass_errors_on();
        self.echo_probes();
        self.deliver();
    }

    /// Writes the chain that replaces the number of backends by the peer of the packet's slot, or by 0 for this node.
    pub(super) fn write_slot_chain(&mut self, shapes: &BTreeSet<u32>) {
        self.table.clear_chain(self.batch, SLOT);
        for shape in shapes.iter().rev().copied().map(BackendsId) {
            let is_of_shape = priority_bits(BackendsId::STICKY | BackendsId::SLOTS, shape.0);
            rules! { self, SLOT; is_of_shape, priority_from(self.slot(shape), FIRST), return_to_caller(); }
        }
        rules! { self, SLOT; set_priority(0); }
    }

    /// Writes the chain that sends the new connections that this node serves to its own Pods: a rule for each number of Pods.
    pub(super) fn write_own_chain(&mut self, counts: &BTreeSet<usize>, mark: Option<u32>) {
        self.table.clear_chain(self.batch, OWN);
        rules! { self, OWN; is_priority(EQUAL, ANY_POD), set_priority(0), accept(); }
        for (count, mark) in counts.iter().filter_map(|count| Some((*count, mark?))) {
            let to_pod = self.table.to_pod(PODS, count, mark).concat();
            rules! { self, OWN; meta(KEY, OF_INTERFACE), is_in(LINKS, KEY), to_pod; }
        }
    }

    fn classify(&mut self) {
        let probe_source = octets(probe::source(self.table.family));
        rules! { self, PREROUTING;
            self.table.source(KEY), compare(KEY, EQUAL, &probe_source), go_to(PROBES);
            self.load_backends(), go_to(PACKETS);
            self.is_error(), priority_from(self.subject_port(0), SERVICES), go_to(ERRORS);
        }
        rules! { self, PACKETS;
            is_from_peer(), go_to(FROM_PEERS);
            self.has_any_signal(), self.signal(Signal::None);
            has_state(ESTABLISHED | RELATED | UNTRACKED), go_to(TRACKED);
            self.is_ttl(AT_MOST, MIN_TTL), go_to(HERE);
            continues(), go_to(CONTINUING);
            is_protocol(UDP), go_to(DATAGRAMS);
            // The rest are SYNs. Those of Pods come by other interfaces.
            has_state(INVALID), go_to(HERE);
            is_confirmed(), go_to(HERE);
            self.forget_flow(FLOWS);
            is_from_inside(), go_to(HERE);
            priority_from(self.flow(), PENDING), go_to(REPEATED);
            go_to(BEGIN);
        }
    }

    /// The first packet of a flow.
    fn begin_flows(&mut self) {
        rules! { self, BEGIN;
            priority_bits(BackendsId::SLOTS, 0), go_to(SERVE);
            has_flag(BackendsId::REMOTE_ONLY), go_to(REMOTE_ONLY);
            // A helper expects the related connections on the node that has seen the first one.
            has_helper(), go_to(SERVE);
            has_flag(BackendsId::FORCED), go_to(FORCED);
            go_to(BY_EVIDENCE);
        }
        rules! { self, FORCED;
            jump(CHOOSE);
            hop(), is_in(NEAR, KEY), go_to(ASSIGN);
            go_to(SERVE);
        }
        // This node cannot serve the flow, so it forwards also without evidence, over another link, and with a full memory.
        rules! { self, REMOTE_ONLY;
            has_helper(), tally(Counter::Helped);
            jump(CHOOSE);
            is_priority(EQUAL, 0), self.forget_client(), self.load_backends(), jump(CHOOSE);
            is_priority(EQUAL, 0), go_to(SERVE);
            is_protocol(TCP), self.remember_flow(PENDING);
            is_protocol(UDP), self.remember_flow(FLOWS);
            tally(Counter::Sent), go_to(SEND);
        }
        rules! { self, ASSIGN;
            is_protocol(TCP), self.remember_flow(PENDING), tally(Counter::Sent), go_to(SEND);
            is_protocol(UDP), self.remember_flow(FLOWS), tally(Counter::Sent), go_to(SEND);
            go_to(SERVE);
        }
    }

    /// Trials, samples and repeated SYNs, and the counters from which the agent learns how they end.
    fn weigh_evidence(&mut self) {
        rules! { self, BY_EVIDENCE;
            self.table.source(KEY), is_in(FALLBACKS, KEY), go_to(SERVE);
            jump(SLOT);
            is_protocol(UDP), hop(), is_not_in(PROVEN, KEY), go_to(PLAIN);
            hop(), is_not_in(VERIFIED, KEY), go_to(SERVE);
            hop(), is_in(PROVEN, KEY), go_to(ASSIGN);
            hop(), is_not_in(TRIALS, KEY), keep(TRIALS, KEY, None), go_to(ASSIGN);
            one_in(SAMPLE_RATE), self.flow(), keep(SAMPLES, KEY, None), tally(Counter::Sampled), go_to(ASSIGN);
            set_priority(HELD), self.remember_flow(KEPT), tally(Counter::Held);
            go_to(SERVE);
        }
        // Without any TCP traffic this lasts, and the own Pods must not get all flows.
        rules! { self, PLAIN;
            self.has_any_signal(), self.signal(Signal::None);
            set_priority(ANY_POD), accept();
        }
        // A SYN that was lost with a dead peer is no evidence.
        rules! { self, REPEATED;
            self.forget_flow(PENDING);
            is_alive(), jump(UNANSWERED);
            self.load_backends(), has_flag(BackendsId::REMOTE_ONLY | BackendsId::FORCED), go_to(BEGIN);
            go_to(HERE);
        }
        rules! { self, UNANSWERED;
            self.load_backends(), has_flag(BackendsId::FORCED), return_to_caller();
            has_flag(BackendsId::REMOTE_ONLY), tally(Counter::Unanswered), return_to_caller();
            set_priority(RESCUED), self.remember_flow(KEPT);
        }

        // Any later packet shows that the client has got an answer.
        rules! { self, COMPLETED;
            self.remember_flow(FLOWS);
            self.forget_flow(PENDING), tally(Counter::Completed);
            hop(), keep(PROVEN, KEY, None), forget(TRIALS, KEY, None);
            self.flow(), is_in(SAMPLES, KEY), tally(Counter::SampledCompleted);
            tally(Counter::Sent), jump(COPY);
            // The priority is 0 now, as for the slots of this node.
            hop(), keep(PROVEN, KEY, None);
            drop_it();
        }
        rules! { self, TRACKED;
            continues(), priority_from(self.flow(), KEPT), go_to(KEPT_COMPLETED);
            set_priority(0), accept();
        }
        rules! { self, KEPT_COMPLETED;
            is_priority(EQUAL, HELD), tally(Counter::HeldCompleted);
            is_priority(EQUAL, RESCUED), tally(Counter::Rescued), self.table.source(KEY), keep(FALLBACKS, KEY, None);
            self.forget_flow(KEPT), go_to(HERE);
        }
    }

    /// Like [`SLOT`], but a sticky client keeps its node while that lives.
    fn keep_clients(&mut self) {
        rules! { self, CHOOSE;
            priority_bits(BackendsId::STICKY, 0), go_to(SLOT);
            priority_from(self.client(), CLIENTS), go_to(KNOWN_CLIENT);
            jump(SLOT);
            self.remember_client();
        }
        rules! { self, KNOWN_CLIENT;
            is_priority(EQUAL, 0), self.remember_client(), return_to_caller();
            is_alive(), self.remember_client(), return_to_caller();
            self.forget_client(), self.load_backends(), jump(SLOT);
            self.remember_client();
        }
    }

    /// Packets from clients that connection tracking does not know.
    fn continue_flows(&mut self) {
        rules! { self, CONTINUING;
            priority_from(self.flow(), FLOWS), priority(VALUE), keep(FLOWS, KEY, Some(VALUE)), go_to(REMEMBERED);
            priority_from(self.flow(), PENDING), go_to(COMPLETED);
            jump(SLOT);
            is_priority(OTHER, 0), tally(Counter::Sent), go_to(SEND);
            self.load_former(), tally(Counter::Sent), go_to(SEND);
            go_to(SEARCH);
        }
        // SEND returns if the peer is gone.
        rules! { self, REMEMBERED;
            tally(Counter::Sent), jump(SEND);
            self.forget_flow(FLOWS), go_to(SEARCH);
        }

        // Only QUIC shows whether a datagram begins a flow.
        rules! { self, DATAGRAMS;
            self.continues_quic(), go_to(CONTINUING);
            priority_from(self.flow(), FLOWS), go_to(SESSION);
            go_to(NEW_SESSION);
        }
        // A client with a fixed port would keep a session alive that no longer reaches its peer.
        rules! { self, UNREACHED;
            self.load_backends(), priority_bits(BackendsId::FORCED | BackendsId::REMOTE_ONLY, 0), self.forget_flow(FLOWS), go_to(NEW_SESSION);
            priority_from(self.flow(), FLOWS);
        }
        rules! { self, SESSION;
            priority(KEY), is_in(UNREACHABLE_PEERS, KEY), jump(UNREACHED);
            is_alive(), self.remember_flow(FLOWS), tally(Counter::Sent), go_to(SEND);
            self.forget_flow(FLOWS), self.load_backends(), go_to(NEW_SESSION);
        }
        rules! { self, NEW_SESSION;
            is_confirmed(), go_to(HERE);
            is_from_inside(), go_to(HERE);
            self.table.destination(KEY), is_not_in(MOVED, KEY), go_to(BEGIN);
            exceeds(MAX_SEARCHED_DATAGRAMS.into(), MAX_SEARCHED_DATAGRAMS), go_to(BEGIN);
            tally(Counter::Searched), go_to(SEARCH);
        }
    }

    /// Queries one peer after the other for a flow.
    fn search(&mut self) {
        rules! { self, SEARCH;
            self.flow(), keep(SEARCHES, KEY, None), self.set_ttl(SEARCH_TTL), set_priority(0), go_to(ASK_NEXT);
            tally(Counter::Limited), drop_it();
        }
        rules! { self, ASK_NEXT;
            priority_from(priority(KEY), NEXT), go_to(ASK);
            go_to(NOT_FOUND);
        }
        self.limit(ASK, MAX_BUSY_PEERS);
        // Peers that seem dead are last, and may never answer. A new flow must not wait for them, nor a port that is not forwarded.
        rules! { self, ASK;
            self.signal(Signal::Query);
            is_alive(), tally(Counter::Asked), go_to(SEND);
            self.load_backends(), priority_bits(BackendsId::SLOTS, 0), go_to(NOT_FOUND);
            continues(), go_to(ASK_DEAD);
            self.continues_quic(), go_to(ASK_DEAD);
            go_to(NOT_FOUND);
        }
        rules! { self, ASK_DEAD;
            set_priority(0);
            is_from_peer(), load_sender();
            priority_from(priority(KEY), NEXT), tally(Counter::Asked), go_to(SEND);
            go_to(NOT_FOUND);
        }
        rules! { self, FOUND;
            is_protocol(UDP), tally(Counter::Resolved);
            self.forget_flow(FLOWS), tally(Counter::Learned), self.remember_flow(FLOWS);
            drop_it();
        }
        rules! { self, NOT_FOUND;
            self.signal(Signal::NotHere), self.load_backends();
            continues(), go_to(LOST);
            self.continues_quic(), go_to(LOST);
            tally(Counter::Resolved), go_to(BEGIN);
        }
        // An invalid packet may belong to a healthy connection. Any other node than the one that tracks it would reset it.
        rules! { self, LOST;
            tally(Counter::Given), priority_from(self.flow(), FLOWS), is_alive(), go_to(SEND);
            has_state(INVALID), go_to(SERVE);
            // The former owner may have no table that answers queries.
            self.load_former(), hop(), is_not_in(VERIFIED, KEY), go_to(SEND);
            self.load_backends(), priority_bits(BackendsId::REMOTE_ONLY, 0), go_to(SERVE);
            jump(SLOT);
            is_alive(), go_to(SEND);
            go_to(SERVE);
        }
    }

    fn answer_peers(&mut self) {
        let is_searching = [self.flow(), is_in(SEARCHES, KEY), load_sender()].concat();
        rules! { self, FROM_PEERS;
            self.is_ttl(AT_MOST, MIN_TTL), self.has_any_signal(), drop_it();
            self.has_signal(Signal::Query), go_to(QUERIES);
            self.has_signal(Signal::Return), go_to(RETURNED);
            self.has_signal(Signal::NotHere), is_searching.clone(), go_to(ASK_NEXT);
            self.has_signal(Signal::NotHere), go_to(SERVE);
            self.has_signal(Signal::Here), is_searching, go_to(FOUND);
            self.has_signal(Signal::Here), drop_it();
            has_state(ESTABLISHED | RELATED | UNTRACKED), go_to(HERE);
            self.is_ttl(AT_MOST, MIN_TTL), go_to(HERE);
            continues(), go_to(RETURN);
            self.continues_quic(), go_to(RETURN);
            is_confirmed(), go_to(HERE);
            has_flag(BackendsId::REMOTE_ONLY), go_to(RETURN);
            go_to(HERE);
        }

        self.limit(RETURN, 1);
        rules! { self, RETURN; tally(Counter::Answered), self.signal(Signal::Return), load_sender(), go_to(SEND); }

        // A peer returns a new flow if its last Pod has gone. The flow gets one more chance.
        rules! { self, RETURNED;
            has_state(ESTABLISHED), go_to(SERVE);
            continues(), go_to(SEARCH);
            self.continues_quic(), go_to(SEARCH);
            self.forget_flow(FLOWS), self.forget_flow(PENDING), self.forget_client(), self.signal(Signal::NotHere);
            has_flag(BackendsId::REMOTE_ONLY | BackendsId::STICKY), go_to(BEGIN);
            go_to(SERVE);
        }

        // A closed connection is not claimed: the client may have used its port again.
        self.limit(QUERIES, 1);
        rules! { self, QUERIES;
            tally(Counter::Answered), load_sender();
            is_protocol(UDP), is_confirmed(), go_to(AFFIRM);
            has_state(ESTABLISHED | RELATED), is_kept_for(MORE, CLOSING_TIMEOUT), go_to(AFFIRM);
            self.signal(Signal::NotHere), go_to(SEND);
        }
        rules! { self, AFFIRM;
            self.signal(Signal::Here), jump(COPY);
            go_to(SERVE);
        }
    }

    /// ICMP errors go to the remembered peer of the flow that they are about. Otherwise a copy passes all peers until one tracks the flow.
    fn pass_errors_on(&mut self) {
        let to_first_peer = [set_priority(0), priority_from(priority(KEY), NEXT)].concat();
        rules! { self, ERRORS;
            self.is_ttl(AT_MOST, MIN_TTL), go_to(SERVE);
            is_from_peer(), go_to(ERRORS_FROM_PEERS);
            self.has_any_signal(), self.signal(Signal::None);
            has_state(RELATED | UNTRACKED), go_to(HERE);
            priority_from(self.subject_flow(), FLOWS), tally(Counter::Sent), jump(SEND);
            to_first_peer, self.set_ttl(SEARCH_TTL), tally(Counter::Asked), jump(COPY);
            go_to(HERE);
        }
        self.limit(ERRORS_FROM_PEERS, MAX_BUSY_PEERS);
        rules! { self, ERRORS_FROM_PEERS;
            has_state(RELATED), go_to(SERVE);
            self.has_signal(Signal::Return), load_sender(), priority_from(priority(KEY), NEXT), self.signal(Signal::None), go_to(SEND);
            self.has_any_signal(), drop_it();
            go_to(RETURN);
        }
    }

    /// Forwards the agent's probes, returns those of peers, and notes the own ones that have come back. The TTL tells them apart, since a
    /// switch may have rewritten the DSCP.
    fn echo_probes(&mut self) {
        let hop = [payload(KEY, TRANSPORT, 8, 4), payload(KEY + 1, TRANSPORT, 4, 4)].concat();
        let is_local = [
            meta(SCRATCH, OF_INTERFACE),
            compare(SCRATCH, EQUAL, &probe::LOOPBACK.to_ne_bytes()),
        ]
        .concat();
        rules! { self, PROBES;
            is_local, is_protocol(TCP), self.signal(Signal::Query), hop.clone(), look_up(HOPS, KEY, VALUE), copy_to(VALUE);
            is_from_peer(), is_protocol(TCP), jump(PROBES_FROM_PEERS);
            drop_it();
        }

        let is_question = self.is_ttl(EQUAL, probe::TTL - 1);
        let is_echo = self.is_ttl(EQUAL, probe::TTL - 2);
        let echo = [
            is_protocol(TCP),
            hop,
            payload(KEY + 2, TRANSPORT, 14, 2),
            priority(VALUE),
        ]
        .concat();
        self.limit(PROBES_FROM_PEERS, 1);
        rules! { self, PROBES_FROM_PEERS;
            is_question.clone(), self.has_signal(Signal::Query), self.signal(Signal::NotHere), load_sender(), go_to(SEND);
            is_question, self.signal(Signal::None), load_sender(), go_to(SEND);
            // A peer without a table routes the packet back unchanged.
            self.has_signal(Signal::Query), drop_it();
            set_priority(0);
            self.has_signal(Signal::NotHere), set_priority(1);
            is_echo, echo, keep(ECHOES, KEY, Some(VALUE));
        }
    }

    /// The ends of a packet's way. A peer gets it over the link on which it arrived, if the peer is there.
    fn deliver(&mut self) {
        for (chain, verdict) in [(SEND, drop_it()), (COPY, return_to_caller())] {
            rules! { self, chain;
                hop(), look_up(HOPS, KEY, VALUE), set_priority(0), copy_to(VALUE), verdict.clone();
                priority(KEY), look_up(NODES, KEY, VALUE), set_priority(0), copy_to(VALUE), verdict;
            }
        }
        rules! { self, SERVE;
            self.has_any_signal(), self.signal(Signal::None);
            go_to(HERE);
        }
        rules! { self, HERE; set_priority(0), accept(); }
    }

    /// Drops packets beyond what so many peers return.
    fn limit(&mut self, chain: &[u8], peers: u32) {
        let (packets, bytes) = (peers * MAX_RETURNED, u64::from(peers) * MAX_RETURNED_BYTES);
        rules! { self, chain;
            exceeds(packets.into(), packets), tally(Counter::Limited), drop_it();
            exceeds_bytes(bytes, MAX_JOINED_PACKET), tally(Counter::Limited), drop_it();
        }
    }
}

/// Expressions that depend on the family.
impl Rules<'_> {
    /// Loads the VIP, the protocol and the port, from the register with this index on.
    fn port(&self, first: u32) -> Expr {
        let after = register(first + self.table.width());
        let address = self.table.destination(register(first));
        [address, meta(after, OF_PROTOCOL), payload(after + 1, TRANSPORT, 2, 2)].concat()
    }

    /// The same of the packet that an ICMP error is about: one that a node sent to the client.
    fn subject_port(&self, first: u32) -> Expr {
        let after = register(first + self.table.width());
        let (address, protocol, port) = match self.table.family {
            Family::V4 => (20, 17, 28),
            Family::V6 => (16, 14, 48),
        };
        [
            payload(register(first), TRANSPORT, address, self.table.address().1),
            payload(after, TRANSPORT, protocol, 1),
            payload(after + 1, TRANSPORT, port, 2),
        ]
        .concat()
    }

    /// Loads the key of a flow: the client's address and port, and the port of the VIP.
    fn flow(&self) -> Expr {
        let width = self.table.width();
        [
            self.table.source(KEY),
            payload(KEY + width, TRANSPORT, 0, 2),
            self.port(width + 1),
        ]
        .concat()
    }

    fn subject_flow(&self) -> Expr {
        let width = self.table.width();
        let (address, port) = match self.table.family {
            Family::V4 => (24, 30),
            Family::V6 => (32, 50),
        };
        let address = payload(KEY, TRANSPORT, address, self.table.address().1);
        [
            address,
            payload(KEY + width, TRANSPORT, port, 2),
            self.subject_port(width + 1),
        ]
        .concat()
    }

    /// Loads the key of a sticky client: its address, and the port of the VIP.
    fn client(&self) -> Expr {
        [self.table.source(KEY), self.port(self.table.width())].concat()
    }

    /// Loads the key of the packet's slot. The client's port does not count for sticky backends.
    fn slot(&self, shape: BackendsId) -> Expr {
        let from = register(4);
        let (mut client, mut length) = (self.table.source(from), self.table.address().1);
        if !shape.has(BackendsId::STICKY) {
            client.extend(payload(from + self.table.width(), TRANSPORT, 0, 2));
            length += 4;
        }
        [priority(KEY), client, hash(from, length, shape.slots().into(), KEY + 1)].concat()
    }

    /// Sets the priority to the number of the port's backends. Matches only ports of Services.
    fn load_backends(&self) -> Expr {
        priority_from(self.port(0), SERVICES)
    }

    /// Sets the priority to the VIP's former owner. Matches if there is one that does not seem dead.
    fn load_former(&self) -> Expr {
        [priority_from(self.table.destination(KEY), FORMER), is_alive()].concat()
    }

    /// Maps the flow to the priority, or restarts its timeout. Matches if the map has room.
    fn remember_flow(&self, map: &[u8]) -> Expr {
        [self.flow(), priority(VALUE), keep(map, KEY, Some(VALUE))].concat()
    }

    fn forget_flow(&self, map: &[u8]) -> Expr {
        [self.flow(), priority(VALUE), forget(map, KEY, Some(VALUE))].concat()
    }

    fn remember_client(&self) -> Expr {
        [self.client(), priority(VALUE), keep(CLIENTS, KEY, Some(VALUE))].concat()
    }

    fn forget_client(&self) -> Expr {
        [self.client(), priority(VALUE), forget(CLIENTS, KEY, Some(VALUE))].concat()
    }

    fn is_ttl(&self, how: u32, ttl: u8) -> Expr {
        [self.table.hops(SCRATCH), compare(SCRATCH, how, &[ttl])].concat()
    }

    /// IPv4's checksum is corrected by words, so there this writes the byte after the TTL too.
    fn set_ttl(&self, ttl: u8) -> Expr {
        match self.table.family {
            Family::V4 => self.rewrite(8, [0, 0xff], [ttl, 0]),
            Family::V6 => [load(SCRATCH, &[ttl]), write(SCRATCH, Family::V6, 7, 1)].concat(),
        }
    }

    /// Changes two bytes of the IP header: keeps the bits of `mask`, and sets `bits`.
    fn rewrite(&self, offset: u32, mask: [u8; 2], bits: [u8; 2]) -> Expr {
        let write = write(SCRATCH, self.table.family, offset, 2);
        [
            payload(SCRATCH, NETWORK, offset, 2),
            bitwise(SCRATCH, &mask, &bits),
            write,
        ]
        .concat()
    }

    fn signal(&self, signal: Signal) -> Expr {
        match self.table.family {
            Family::V4 => self.rewrite(0, [0xff, 0x03], [0, (signal as u8) << 2]),
            Family::V6 => self.rewrite(0, [0xf0, 0x3f], in_traffic_class(signal as u8)),
        }
    }

    fn has_signal(&self, signal: Signal) -> Expr {
        self.has_dscp(signal as u8, 0x3f)
    }

    fn has_any_signal(&self) -> Expr {
        self.has_dscp(ANY_SIGNAL.0, ANY_SIGNAL.1)
    }

    fn has_dscp(&self, bits: u8, mask: u8) -> Expr {
        let parts = match self.table.family {
            Family::V4 => [
                payload(SCRATCH, NETWORK, 1, 1),
                bitwise(SCRATCH, &[mask << 2], &[0]),
                compare(SCRATCH, EQUAL, &[bits << 2]),
            ],
            Family::V6 => [
                payload(SCRATCH, NETWORK, 0, 2),
                bitwise(SCRATCH, &in_traffic_class(mask), &[0; 2]),
                compare(SCRATCH, EQUAL, &in_traffic_class(bits)),
            ],
        };
        parts.concat()
    }

    /// Matches an ICMP error about another packet.
    fn is_error(&self) -> Expr {
        let (protocol, how, kind) = match self.table.family {
            Family::V4 => (ICMP, EQUAL, UNREACHABLE),
            Family::V6 => (ICMPV6, AT_MOST, TOO_BIG),
        };
        [
            is_protocol(protocol),
            payload(SCRATCH, TRANSPORT, 0, 1),
            compare(SCRATCH, how, &[kind]),
        ]
        .concat()
    }

    /// Matches a datagram of QUIC with a short header, which is not the first one (RFC 9000 section 17.3.1).
    fn continues_quic(&self) -> Expr {
        [
            is_protocol(UDP),
            self.table.destination(KEY),
            payload(KEY + self.table.width(), TRANSPORT, 2, 2),
            is_in(QUIC, KEY),
            payload(SCRATCH, TRANSPORT, 8, 1),
            bitwise(SCRATCH, &[0xc0], &[0]),
            compare(SCRATCH, EQUAL, &[0x40]),
        ]
        .concat()
    }
}

fn tally(counter: Counter) -> Expr {
    count(&counter.c_name())
}

fn priority(to: u32) -> Expr {
    meta(to, OF_PRIORITY)
}

fn set_priority(value: u32) -> Expr {
    [load(SCRATCH, &value.to_ne_bytes()), set_meta(OF_PRIORITY, SCRATCH)].concat()
}

/// Looks up the key that these expressions load, and sets the priority to the result. The key stays in its registers.
fn priority_from(key: Expr, map: &[u8]) -> Expr {
    [key, look_up(map, KEY, VALUE), set_meta(OF_PRIORITY, VALUE)].concat()
}

fn is_priority(how: u32, value: u32) -> Expr {
    [priority(SCRATCH), compare(SCRATCH, how, &value.to_ne_bytes())].concat()
}

fn masked_priority(mask: u32) -> Expr {
    [priority(SCRATCH), bitwise(SCRATCH, &mask.to_ne_bytes(), &[0; 4])].concat()
}

/// Matches if the priority has these bits under the mask.
fn priority_bits(mask: u32, bits: u32) -> Expr {
    [masked_priority(mask), compare(SCRATCH, EQUAL, &bits.to_ne_bytes())].concat()
}

/// Matches if the number of the backends has any of these flags.
fn has_flag(flags: u32) -> Expr {
    [masked_priority(flags), compare(SCRATCH, OTHER, &[0; 4])].concat()
}

/// Loads the key of the hop to the peer in the priority, over the link on which the packet arrived.
fn hop() -> Expr {
    [meta(KEY, OF_INTERFACE), priority(KEY + 1)].concat()
}

/// Matches if the priority is a peer that does not seem dead.
fn is_alive() -> Expr {
    [priority(KEY), is_in(ALIVE, KEY)].concat()
}

fn is_from_inside() -> Expr {
    [meta(KEY, OF_INTERFACE), is_not_in(LINKS, KEY)].concat()
}

/// Sets the priority to the peer that sent the packet.
fn load_sender() -> Expr {
    priority_from(payload(KEY, LINK, 6, 6), PEERS)
}

fn is_from_peer() -> Expr {
    [
        meta(SCRATCH, OF_INTERFACE_TYPE),
        compare(SCRATCH, EQUAL, &ARPHRD_ETHER.to_ne_bytes()),
        payload(KEY, LINK, 6, 6),
        is_in(SENDERS, KEY),
    ]
    .concat()
}

/// The DSCP in the first two bytes of an IPv6 header.
const fn in_traffic_class(code: u8) -> [u8; 2] {
    [code >> 2, (code & 3) << 6]
}
