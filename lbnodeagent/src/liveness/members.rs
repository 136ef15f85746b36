//! Gossip through memberlist: which nodes are alive, and the [`NodeMeta`] of each.
//!
//! This module owns the memberlist, its settings and its keys. It turns memberlist's events into one value, the live
//! members, and publishes that through a `watch` channel.

mod allowed_addresses;
mod compaction;
mod counters;
mod holder_message;
mod joining;
mod keys;
mod member;
mod node_meta;
pub mod stream_limits;
mod transport;

use std::borrow::Cow;

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

pub use allowed_addresses::AllowedNodeAddresses;
use compaction::CompactionSchedule;
pub use counters::GossipMetrics;
pub use decisions::placement::api_cache::PeerAddresses;
use futures::future::BoxFuture;
pub use holder_message::{HolderMessage, ListVersion};
pub use keys::{GossipKeys, KeyLengthError};
pub use member::{LiveMembers, Member};
use memberlist::delegate::{CompositeDelegate, EventDelegate, NodeDelegate, VoidDelegate};
use memberlist::error::Error;
use memberlist::proto::{EncryptionAlgorithm, MaybeResolvedAddress, Meta as RawMeta, NodeState};
use memberlist::{Memberlist, Options};
pub use node_meta::{EncodedMeta, MAX_META_LEN, MetaError, NodeMeta};
use prometheus_client::metrics::counter::Counter;
use smol_str::SmolStr;
use stream_limits::StreamLimiter;
use tokio::runtime::Handle;
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};
pub use transport::GOSSIP_PORT;
pub(crate) use transport::kernel_source_address;
use transport::{GossipSockets, GossipTransport, Inbox, SocketError};

use crate::liveness::allowlist::PeerAllowlist;
use crate::liveness::listen_sockets::wildcard_addresses;

/// Turns memberlist's own log off. It logs an error for every unreadable packet, so anybody who can reach the port
/// could fill the log. This module logs what matters.
pub const MEMBERLIST_LOG_FILTER: &str = "memberlist_core=off,memberlist_net=off,memberlist_proto=off";

/// Limits of [`Membership::leave`]: for notifying the members, and for closing the sockets.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(400);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// How long [`Membership::set_meta`] waits for the change to be sent out.
const UPDATE_TIMEOUT: Duration = Duration::from_millis(500);

/// Longer holder messages go over TCP. With headers and encryption, this fits into IPv6's minimum MTU.
const MAX_DATAGRAM_MESSAGE_LEN: usize = 1100;
/// Beyond this, the oldest received holder messages are dropped. Their senders repeat them.
const MAX_QUEUED_MESSAGES: usize = 128;

type GossipMemberlist = Memberlist<GossipTransport, GossipDelegate>;
/// For the delegates of memberlist that the agent does not implement.
type NoopDelegate = VoidDelegate<SmolStr, SocketAddr>;
type GossipDelegate = CompositeDelegate<
    SmolStr,
    SocketAddr,
    NoopDelegate,
    NoopDelegate,
    LocalNodeDelegate,
    NoopDelegate,
    LocalNodeDelegate,
>;

#[derive(Clone, Debug)]
pub struct GossipConfig {
    /// Name of this node, unique in the cluster.
    pub node_name: String,
    /// This node's address and the port, TCP and UDP, by which others know it first. It may change later: see
    /// [`Membership::set_meta`].
    pub address: SocketAddr,
    /// Addresses to listen on. IPv6 ones are left out if the kernel has no IPv6.
    pub bind: Vec<SocketAddr>,
    pub keys: GossipKeys,
    /// The first metadata of this node.
    pub meta: NodeMeta,
    /// Addresses that may open a stream: see [`stream_limits`].
    pub allowlist: PeerAllowlist,
    pub refused_streams: Counter,
}

impl GossipConfig {
    /// Listens on [`GOSSIP_PORT`] at every address of the node.
    pub fn new(node_name: impl Into<String>, host: IpAddr, keys: GossipKeys) -> Self {
        Self {
            node_name: node_name.into(),
            address: SocketAddr::new(host, GOSSIP_PORT),
            bind: wildcard_addresses(GOSSIP_PORT),
            keys,
            // No subnets yet: a node takes part in elections only once it knows the Services.
            meta: NodeMeta::default(),
            allowlist: PeerAllowlist::default(),
            refused_streams: Counter::default(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum GossipError {
    /// The sockets could not be opened, or the transport failed.
    #[error("gossip on {address} cannot start: {cause}")]
    Start { address: SocketAddr, cause: String },
    /// The address is one that no other node could reach.
    #[error("gossip needs this node's own address, not {0}")]
    Unspecified(SocketAddr),
    /// A peer could not be joined.
    #[error("cannot join {peer}: {cause}")]
    Join {
        peer: SocketAddr,
        failure: JoinFailure,
        cause: String,
    },
    /// This node has left.
    #[error("gossip has ended")]
    Left,
}

/// Why a peer could not be joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinFailure {
    /// This node has no route to the address, or its host replied that no program listens on the port.
    Unreachable,
    /// The peer replied, but the two have no key in common.
    KeyMismatch,
    /// The peer did not reply in time, or closed the connection: it may be gone, about to stop, or short of CPU time.
    NoResponse,
}

/// Why a node that is running does not let this one join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JoinRefusal {
    /// The peer accepts connections and does not reply.
    NoResponse,
    /// The peer has another key.
    WrongKey,
}

/// This node's part in the gossip. Dropping it without [`Membership::leave`] looks to the others like a crash.
pub struct Membership {
    gossip: Arc<Gossip>,
    live_members: watch::Receiver<LiveMembers>,
    publisher: JoinHandle<()>,
    has_left: watch::Sender<bool>,
    join_refusal: watch::Sender<Option<JoinRefusal>>,
    address: SocketAddr,
    name: String,
}

/// The current memberlist, and the parts that outlast it.
struct Gossip {
    /// Calls hold a read lock until they return, so that [`compaction`] never replaces a list that is in use.
    list: tokio::sync::RwLock<GossipMemberlist>,
    sockets: Arc<GossipSockets>,
    local: LocalNodeDelegate,
}

/// Creates a memberlist that knows only this node. It receives nothing until the sockets deliver to its inbox.
async fn create_list(
    sockets: &Arc<GossipSockets>,
    local: &LocalNodeDelegate,
) -> Result<(GossipMemberlist, Inbox), String> {
    let delegate = CompositeDelegate::new()
        .with_event_delegate(local.clone())
        .with_node_delegate(local.clone());
    let (transport, inbox) = GossipTransport::with_inbox(sockets.clone());

    let list = GossipMemberlist::with_delegate(delegate, transport, memberlist_options(&sockets.config.keys)).await;
    Ok((list.map_err(|error| error.to_string())?, inbox))
}

impl Gossip {
    /// Has memberlist send this node's current metadata, and waits at most so long until it is sent.
    async fn broadcast_meta(&self, wait: Duration) -> Result<(), GossipError> {
        let update = async { self.list.read().await.update_node(wait).await };
        // Memberlist counts its time from when it has its locks.
        match timeout(UPDATE_TIMEOUT * 2, update).await {
            Ok(Err(Error::NotRunning)) => return Err(GossipError::Left),
            Ok(Err(error)) => tracing::debug!(%error, "metadata not sent yet"),
            Err(_) => tracing::warn!("memberlist did not accept the new metadata within a second"),
            Ok(Ok(())) => {}
        }
        Ok(())
    }

    /// Also updates the addresses at which the members are reached.
    async fn read_live_members(&self) -> LiveMembers {
        let members = self.list.read().await.online_members().await;
        let live_members = members.iter().map(|node| {
            let name = node.id().to_string();
            let meta = NodeMeta::decode(node.meta()).unwrap_or_else(|error| {
                tracing::debug!(node = name, %error, "cannot read metadata");
                NodeMeta::default()
            });
            let mut addr = *node.address();
            if let Some(ip) = meta.moved_to {
                addr.set_ip(ip);
            }
            (name.clone(), Member { name, addr, meta })
        });

        let live_members = live_members.collect();
        let initial_addresses = members.iter().map(|node| (node.id().as_str(), *node.address()));
        self.sockets.address_book.set_members(&live_members, initial_addresses);
        live_members
    }

    /// Memberlist's tasks hold it too, so it runs until this is called.
    async fn shut_down(&self) {
        let _ = self.list.read().await.shutdown().await;
        self.sockets.close().await;
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.publisher.abort();
        if let Ok(runtime) = Handle::try_current() {
            let gossip = self.gossip.clone();
            runtime.spawn(async move { gossip.shut_down().await });
        }
    }
}

impl Membership {
    /// Opens the sockets and starts to gossip, alone at first: see [`Membership::join`] and
    /// [`Membership::keep_joined`].
    ///
    /// The receiver holds the live members, this node included, and wakes on every change.
    pub fn start(
        config: GossipConfig,
    ) -> BoxFuture<'static, Result<(Self, watch::Receiver<LiveMembers>), GossipError>> {
        // Boxed, so that the caller's crate does not compile memberlist again.
        Box::pin(Self::open(config))
    }

    async fn open(config: GossipConfig) -> Result<(Self, watch::Receiver<LiveMembers>), GossipError> {
        let address = config.address;
        let name = config.node_name.clone();
        if address.ip().is_unspecified() {
            return Err(GossipError::Unspecified(address));
        }

        let local = LocalNodeDelegate {
            limiter: StreamLimiter::new(config.allowlist.clone()),
            meta: Arc::default(),
            member_event: Arc::default(),
            holder_messages: broadcast::Sender::new(MAX_QUEUED_MESSAGES),
        };
        local.update_meta(|state| state.meta.clone_from(&config.meta));

        let cannot_start = |cause| GossipError::Start { address, cause };
        let sockets = GossipSockets::open(config, &local.limiter).map_err(|error| cannot_start(error.to_string()))?;
        let sockets = Arc::new(sockets);
        let (list, inbox) = create_list(&sockets, &local).await.map_err(cannot_start)?;
        sockets.deliver_to(inbox);

        let list = list.into();
        let gossip = Arc::new(Gossip { list, sockets, local });
        let (sender, live_members) = watch::channel(gossip.read_live_members().await);
        let members = Self {
            publisher: tokio::spawn(publish_members(gossip.clone(), sender)),
            gossip,
            live_members: live_members.clone(),
            has_left: watch::Sender::new(false),
            join_refusal: watch::Sender::new(None),
            address,
            name,
        };
        Ok((members, live_members))
    }

    /// The live members, this node included.
    pub fn snapshot(&self) -> LiveMembers {
        self.live_members.borrow().clone()
    }

    /// Why an agent did not let this node join in the last round of [`Membership::keep_joined`].
    pub fn join_refusal(&self) -> Option<JoinRefusal> {
        *self.join_refusal.borrow()
    }

    /// The holder messages that arrive from now on.
    pub fn holder_messages(&self) -> broadcast::Receiver<HolderMessage> {
        self.gossip.local.holder_messages.subscribe()
    }

    /// Sends a message in the background, also to a node that isn't a member. It may get lost.
    pub fn send_holder_message(&self, to: SocketAddr, message: &HolderMessage) {
        let gossip = self.gossip.clone();
        let bytes = message.encode();
        tokio::spawn(async move {
            let list = gossip.list.read().await;
            let result = if bytes.len() <= MAX_DATAGRAM_MESSAGE_LEN {
                list.send(&to, bytes.into()).await
            } else {
                list.send_reliable(&to, bytes.into()).await
            };
            if let Err(error) = result {
                tracing::debug!(%to, %error, "the list of held VIPs was not sent");
            }
        });
    }

    /// Exchanges the full state with a peer, so that all members of both learn of each other.
    pub async fn join(&self, peer: SocketAddr) -> Result<(), GossipError> {
        let list = self.gossip.list.read().await;
        let Err(error) = list.join(MaybeResolvedAddress::resolved(peer)).await else {
            return Ok(());
        };

        let failure = match &error {
            Error::NotRunning => return Err(GossipError::Left),
            Error::Transport(SocketError(error)) => match error.kind() {
                ErrorKind::ConnectionRefused | ErrorKind::NetworkUnreachable => JoinFailure::Unreachable,
                // An agent that cannot read a stream replies with an error, encrypted with its own key.
                ErrorKind::InvalidData => JoinFailure::KeyMismatch,
                _ => JoinFailure::NoResponse,
            },
            Error::Remote(_) => JoinFailure::KeyMismatch,
            _ => JoinFailure::NoResponse,
        };
        let cause = error.to_string();
        Err(GossipError::Join { peer, failure, cause })
    }

    /// Sends new metadata of this node to the others. Returns how many subnets there was no room for. Only the last
    /// metadata of a stopping agent is awaited, for up to half a second.
    ///
    /// If this node has lost the address by which the members know it, it advertises another one of its subnets.
    pub async fn set_meta(&self, meta: &NodeMeta) -> Result<usize, GossipError> {
        let moved_to = self.replacement_address(meta);
        let (omitted_subnets, is_changed) = self.gossip.local.update_meta(|state| {
            state.meta.clone_from(meta);
            state.meta.moved_to = moved_to;
        });

        if is_changed {
            let current = moved_to.unwrap_or(self.address.ip());
            self.gossip.sockets.address_book.set_local(vec![current]);
            let is_last = meta.is_leaving || meta.keeps_addresses;
            // memberlist takes zero for no limit.
            let shortest_wait = Duration::from_nanos(1);
            let wait = if is_last { UPDATE_TIMEOUT } else { shortest_wait };
            self.gossip.broadcast_meta(wait).await?;
        }
        Ok(omitted_subnets)
    }

    /// Notifies the members if this node has lost the address by which they know it, or has it again. `node_addresses`
    /// are those of its Node.
    async fn track_local_address(&self, node_addresses: &[IpAddr]) {
        let local = &self.gossip.local;
        let meta = local.meta();
        if self.replacement_address(&meta) != meta.moved_to {
            let _ = self.set_meta(&meta).await;
        }
        let current = local.meta().moved_to.unwrap_or(self.address.ip());
        let addresses = [&[current], node_addresses].concat();
        self.gossip.sockets.address_book.set_local(addresses);
    }

    /// The address that members use if the initial one is gone: one of the same subnet if possible, otherwise of the
    /// same family.
    fn replacement_address(&self, meta: &NodeMeta) -> Option<IpAddr> {
        let initial = self.address.ip();
        if transport::is_local_address(initial) {
            return None;
        }
        let nearest = meta
            .subnets
            .iter()
            .min_by_key(|net| (!net.contains(&initial), net.addr().is_ipv4() != initial.is_ipv4()));
        nearest.map(ipnet::IpNet::addr)
    }

    /// Notifies the members that this node leaves, and closes the sockets. Takes at most half a second. Afterwards all
    /// calls return [`GossipError::Left`].
    pub async fn leave(&self) {
        self.has_left.send_replace(true);
        let leave = async { self.gossip.list.read().await.leave(LEAVE_TIMEOUT).await };
        if let Ok(Err(error)) = timeout(LEAVE_TIMEOUT, leave).await {
            tracing::debug!(%error, "no member was notified that this node leaves");
        }
        let _ = timeout(SHUTDOWN_TIMEOUT, self.gossip.shut_down()).await;
    }
}

/// Memberlist's settings.
///
/// Time until the members remove a node that was cut off, measured on two cores with three nodes and encryption:
///
/// | settings | removed after |
/// |---|---|
/// | `Options::lan()` | 9.3 – 12.6 s: the probe waits for its TCP fallback, bounded only by `timeout` (10 s) |
/// | the same without reliable pings | 2.6 – 3.0 s |
/// | probe 100/50 ms, suspicion 1, no reliable pings | 0.31 – 0.43 s, none wrongly dead in 45 s with four busy loops |
/// | probe 100/50 ms, suspicion 4, no reliable pings | 0.50 – 0.94 s |
/// | probe 200/100 ms, suspicion 4, no reliable pings (in use) | 1.03 – 1.72 s |
///
/// The last two rows come from the ignored test in `tests/members.rs`. It froze one of three or five members on
/// loopback, 120 and 40 times, half of them with four busy loops. The other rows were measured separately.
///
/// A node counts as dead after a probe (200 ms) and the suspicion (4 × 200 ms), and can refute that until then. With
/// half of these times and twice as much gossip, sixty agents on two CPUs kept declaring each other dead
/// (`make bench-watch`). Faster failover is the task of the failure detector.
fn memberlist_options(keys: &GossipKeys) -> Options {
    Options::lan()
        .with_probe_interval(Duration::from_millis(200))
        .with_probe_timeout(Duration::from_millis(100))
        // 4 × the probe interval once the nodes confirm each other's suspicion; up to three times that while only one
        // has it, as when just its own link is bad.
        .with_suspicion_mult(4)
        .with_suspicion_max_timeout_mult(3)
        .with_disable_reliable_pings(true)
        // Bounds joins and state exchanges over TCP.
        .with_timeout(Duration::from_secs(2))
        // This timer causes a third of an idle agent's wakeups.
        .with_gossip_interval(Duration::from_millis(50))
        // Repairs what lost packets left different.
        .with_push_pull_interval(Duration::from_secs(10))
        // A node that comes back with another address is let in.
        .with_dead_node_reclaim_time(Duration::from_secs(1))
        // memberlist must never remove a member: see `compaction`.
        .with_gossip_to_the_dead_time(Duration::MAX)
        .with_encryption_algo(EncryptionAlgorithm::NoPadding)
        .with_gossip_verify_incoming(true)
        .with_gossip_verify_outgoing(true)
        .with_primary_key(keys.primary)
        .with_secret_keys(keys.secondary.clone())
}

/// Publishes the live members whenever memberlist reports a change, and compacts the list in between.
async fn publish_members(gossip: Arc<Gossip>, sender: watch::Sender<LiveMembers>) {
    let mut schedule = CompactionSchedule::default();
    loop {
        let due_at = schedule.due_at();
        tokio::select! {
            () = gossip.local.member_event.notified() => {}
            () = sleep_until(due_at.unwrap_or_else(Instant::now)), if due_at.is_some() => {
                schedule.record_attempt(Instant::now());
                gossip.compact().await;
            }
        }

        let current = gossip.read_live_members().await;
        sender.send_if_modified(|before| {
            let is_changed = *before != current;
            if is_changed {
                log_member_changes(before, &current);
                *before = current;
            }
            is_changed
        });

        let list = gossip.list.read().await;
        let members = list.online_members().await;
        let gone = list.num_members().await.saturating_sub(members.len());
        schedule.update(Instant::now(), members.len(), gone);

        let with_legacy_macs = members.iter().any(|node| node_meta::needs_legacy_macs(node.meta()));
        let local = &gossip.local;
        if local.update_meta(|state| state.with_legacy_macs = with_legacy_macs).1 {
            let gossip = gossip.clone();
            tokio::spawn(async move { gossip.broadcast_meta(UPDATE_TIMEOUT).await });
        }
    }
}

fn log_member_changes(before: &LiveMembers, current: &LiveMembers) {
    for (name, member) in current.iter().filter(|(name, _)| !before.contains_key(*name)) {
        tracing::info!(node = name, addr = %member.addr, "member joined");
    }
    for (name, member) in current {
        if before.get(name).is_some_and(|before| before.addr != member.addr) {
            tracing::info!(node = name, addr = %member.addr, "member has another address");
        }
    }
    for name in before.keys().filter(|name| !current.contains_key(*name)) {
        tracing::info!(node = name, "member gone");
    }
}

/// Gives memberlist this node's metadata, and receives its events and user messages. Clones share their state.
#[derive(Clone)]
struct LocalNodeDelegate {
    meta: Arc<RwLock<LocalMeta>>,
    limiter: StreamLimiter,
    /// Signals that memberlist had an event. Memberlist holds its locks during the call, so the delegate must not call
    /// it.
    member_event: Arc<Notify>,
    holder_messages: broadcast::Sender<HolderMessage>,
}

#[derive(Default)]
struct LocalMeta {
    meta: NodeMeta,
    /// See [`NodeMeta::encode`].
    with_legacy_macs: bool,
    encoded: RawMeta,
}

impl LocalNodeDelegate {
    fn meta(&self) -> NodeMeta {
        self.meta.read().unwrap_or_else(PoisonError::into_inner).meta.clone()
    }

    /// Changes the metadata. Returns the number of subnets left out, and whether there is anything new to send.
    fn update_meta(&self, change: impl FnOnce(&mut LocalMeta)) -> (usize, bool) {
        let mut state = self.meta.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut state);
        let EncodedMeta { bytes, omitted_subnets } = state.meta.encode(state.with_legacy_macs);
        let encoded = RawMeta::try_from(bytes).unwrap_or_default();
        let is_changed = state.encoded != encoded;
        state.encoded = encoded;
        (omitted_subnets, is_changed)
    }
}

impl EventDelegate for LocalNodeDelegate {
    type Id = SmolStr;
    type Address = SocketAddr;

    async fn notify_join(&self, _: Arc<NodeState<SmolStr, SocketAddr>>) {
        self.member_event.notify_one();
    }

    async fn notify_leave(&self, _: Arc<NodeState<SmolStr, SocketAddr>>) {
        self.member_event.notify_one();
    }

    async fn notify_update(&self, _: Arc<NodeState<SmolStr, SocketAddr>>) {
        self.member_event.notify_one();
    }
}

impl NodeDelegate for LocalNodeDelegate {
    async fn node_meta(&self, _limit: usize) -> RawMeta {
        let state = self.meta.read().unwrap_or_else(PoisonError::into_inner);
        state.encoded.clone()
    }

    /// Agents announce their streams and report their VIPs in such messages.
    async fn notify_message(&self, message: Cow<'_, [u8]>) {
        let stream = str::from_utf8(&message).ok().and_then(|text| text.parse().ok());
        if let Some(stream) = stream {
            self.limiter.reserve(stream);
        } else if let Some(message) = HolderMessage::decode(&message) {
            let _ = self.holder_messages.send(message);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The library removes members that have been dead for a configured time, and may panic afterwards.
    #[test]
    fn memberlist_never_removes_a_member() {
        let options = memberlist_options(&GossipKeys::new(&[7; 16], []).unwrap());
        assert_eq!(options.gossip_to_the_dead_time(), Duration::MAX);
    }

    #[test]
    fn memberlist_log_filter_parses() {
        let filter = tracing_subscriber::EnvFilter::try_new(MEMBERLIST_LOG_FILTER).unwrap();
        assert_eq!(
            filter.max_level_hint().map(|level| level.to_string()).as_deref(),
            Some("off")
        );
    }
}
