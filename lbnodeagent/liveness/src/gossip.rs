//! Uses the memberlist crate's gossip protocol to learn which nodes are alive, and to share each node's [`NodeMeta`].
//!
//! This module owns the memberlist instance, its settings and its keys. It turns memberlist's events into a map of the
//! live members, and publishes that map through a `watch` channel.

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

pub use decisions::placement::api_cache::PeerAddresses;
use futures::future::BoxFuture;
use memberlist::delegate::{CompositeDelegate, EventDelegate, NodeDelegate, VoidDelegate};
use memberlist::error::Error;
use memberlist::proto::{EncryptionAlgorithm, MaybeResolvedAddress, Meta as RawMeta, NodeState};
use memberlist::{Memberlist, Options};
use prometheus_client::metrics::counter::Counter;
use smol_str::SmolStr;
use tokio::runtime::Handle;
use tokio::sync::{Notify, broadcast, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

pub use self::allowed_addresses::AllowedNodeAddresses;
use self::compaction::CompactionSchedule;
pub use self::counters::GossipMetrics;
pub use self::holder_message::{HolderMessage, ListVersion};
pub use self::keys::{GossipKeys, KeyLengthError};
pub use self::member::{LiveMembers, Member};
pub(crate) use self::node_meta::EncodedMeta;
pub use self::node_meta::{MAX_META_LEN, MetaError, NodeMeta};
use self::stream_limits::StreamLimiter;
pub use self::transport::GOSSIP_PORT;
pub(crate) use self::transport::kernel_source_address;
use self::transport::{GossipSockets, GossipTransport, Inbox, SocketError};
use crate::allowlist::PeerAllowlist;
use crate::listen_sockets::wildcard_addresses;

/// A log filter that disables memberlist's own logging. memberlist logs an error for every packet that it can't decode,
/// so anyone who can reach the port could flood the log. This module logs the important events itself.
pub const MEMBERLIST_LOG_FILTER: &str = "memberlist_core=off,memberlist_net=off,memberlist_proto=off";

/// The timeouts for the two steps of [`Membership::leave`]: notifying the members, and closing the sockets.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(400);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// How long [`Membership::set_meta`] waits for the change to be sent out.
const UPDATE_TIMEOUT: Duration = Duration::from_millis(500);

/// A message that lists an agent's VIPs is sent over TCP if it is longer than this. With headers and encryption, a
/// message of this size fits in the minimum IPv6 MTU.
const MAX_DATAGRAM_MESSAGE_LEN: usize = 1100;
/// The maximum number of received VIP lists to queue. Beyond that, the oldest are dropped, and their senders will
/// resend them.
const MAX_QUEUED_MESSAGES: usize = 128;

type GossipMemberlist = Memberlist<GossipTransport, GossipDelegate>;
/// A placeholder for the memberlist delegates that the agent doesn't implement.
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
    /// This node's name, which must be unique in the cluster.
    pub node_name: String,
    /// The IP and port (TCP and UDP) that this node initially advertises. The IP can change later: see
    /// [`Membership::set_meta`].
    pub address: SocketAddr,
    /// The addresses to listen on. IPv6 addresses are skipped if the kernel doesn't support IPv6.
    pub bind: Vec<SocketAddr>,
    pub keys: GossipKeys,
    /// This node's initial metadata.
    pub meta: NodeMeta,
    /// The source addresses that may open a TCP stream: see [`stream_limits`].
    pub allowlist: PeerAllowlist,
    pub refused_streams: Counter,
}

impl GossipConfig {
    /// Creates a configuration that listens on [`GOSSIP_PORT`] on all of the node's addresses.
    pub fn new(node_name: impl Into<String>, host: IpAddr, keys: GossipKeys) -> Self {
        Self {
            node_name: node_name.into(),
            address: SocketAddr::new(host, GOSSIP_PORT),
            bind: wildcard_addresses(GOSSIP_PORT),
            keys,
            // Publish no subnets yet, because a node must not take part in elections until it has listed the Services.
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
    /// The address to advertise is a wildcard address, which other nodes can't connect to.
    #[error("gossip needs this node's own address, not {0}")]
    Unspecified(SocketAddr),
    #[error("cannot join {peer}: {cause}")]
    Join {
        peer: SocketAddr,
        failure: JoinFailure,
        cause: String,
    },
    /// This node has already left the gossip.
    #[error("gossip has ended")]
    Left,
}

/// Why a peer could not be joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinFailure {
    /// There is no route to the peer, or nothing is listening on its gossip port.
    Unreachable,
    /// The peer replied, but it has no gossip key in common with this node.
    KeyMismatch,
    /// The peer timed out or closed the connection. It may be down, shutting down or starved of CPU.
    NoResponse,
}

/// Why this node can't join a peer whose agent is running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum JoinRefusal {
    /// The peer accepts connections but doesn't reply.
    NoResponse,
    /// The peer uses a different gossip key.
    WrongKey,
}

/// This node's membership in the gossip. If it is dropped without a call to [`Membership::leave`], the other nodes see
/// a crash.
pub struct Membership {
    gossip: Arc<Gossip>,
    live_members: watch::Receiver<LiveMembers>,
    publisher: JoinHandle<()>,
    has_left: watch::Sender<bool>,
    join_refusal: watch::Sender<Option<JoinRefusal>>,
    address: SocketAddr,
    name: String,
}

/// The current memberlist instance, and the sockets and delegate that are reused when the instance is replaced.
struct Gossip {
    /// Every call into memberlist holds the read lock until it returns, so that [`compaction`] never replaces an
    /// instance that is in use.
    list: tokio::sync::RwLock<GossipMemberlist>,
    sockets: Arc<GossipSockets>,
    local: LocalNodeDelegate,
}

/// Creates a memberlist instance whose only member is this node. It receives nothing until the returned inbox is passed
/// to [`GossipSockets::deliver_to`].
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
    /// Tells memberlist to broadcast this node's current metadata, and waits up to `wait` for it to be sent.
    async fn broadcast_meta(&self, wait: Duration) -> Result<(), GossipError> {
        let update = async { self.list.read().await.update_node(wait).await };
        // memberlist's own timeout only starts once it has acquired its locks, so add an outer timeout.
        match timeout(UPDATE_TIMEOUT * 2, update).await {
            Ok(Err(Error::NotRunning)) => return Err(GossipError::Left),
            Ok(Err(error)) => tracing::debug!(%error, "metadata not sent yet"),
            Err(_) => tracing::warn!("memberlist did not accept the new metadata within a second"),
            Ok(Ok(())) => {}
        }
        Ok(())
    }

    /// Reads the live members from memberlist, and updates the transport's address book with their current addresses.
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

    /// Stops memberlist and closes the sockets. Dropping the instance isn't enough, because its background tasks hold
    /// references to it.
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
    /// Opens the sockets and starts gossiping. The node has no peers until [`Membership::join`] or
    /// [`Membership::keep_joined`] is called.
    ///
    /// The returned receiver holds the live members, including this node, and is notified of every change.
    pub fn start(
        config: GossipConfig,
    ) -> BoxFuture<'static, Result<(Self, watch::Receiver<LiveMembers>), GossipError>> {
        // The future is boxed so that the caller's crate doesn't have to compile memberlist's generic code again.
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

    /// Returns the live members, including this node.
    pub fn snapshot(&self) -> LiveMembers {
        self.live_members.borrow().clone()
    }

    /// Returns why a running agent refused this node's latest join attempt in [`Membership::keep_joined`], if one did.
    pub fn join_refusal(&self) -> Option<JoinRefusal> {
        *self.join_refusal.borrow()
    }

    /// Subscribes to the messages in which peers report the VIPs that they hold. Only messages that arrive after this
    /// call are received.
    pub fn holder_messages(&self) -> broadcast::Receiver<HolderMessage> {
        self.gossip.local.holder_messages.subscribe()
    }

    /// Sends a message about this node's VIPs in the background. The recipient doesn't have to be a member. Delivery
    /// isn't guaranteed.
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

    /// Exchanges the full member list with a peer, so that the members known to either side learn about each other.
    pub async fn join(&self, peer: SocketAddr) -> Result<(), GossipError> {
        let list = self.gossip.list.read().await;
        let Err(error) = list.join(MaybeResolvedAddress::resolved(peer)).await else {
            return Ok(());
        };

        let failure = match &error {
            Error::NotRunning => return Err(GossipError::Left),
            Error::Transport(SocketError(error)) => match error.kind() {
                ErrorKind::ConnectionRefused | ErrorKind::NetworkUnreachable => JoinFailure::Unreachable,
                // If the peer can't decrypt the stream, it replies with an error. That reply is encrypted with the
                // peer's own key, so this node can't decrypt it either.
                ErrorKind::InvalidData => JoinFailure::KeyMismatch,
                _ => JoinFailure::NoResponse,
            },
            Error::Remote(_) => JoinFailure::KeyMismatch,
            _ => JoinFailure::NoResponse,
        };
        let cause = error.to_string();
        Err(GossipError::Join { peer, failure, cause })
    }

    /// Publishes new metadata for this node, and returns the number of subnets that didn't fit in it. This doesn't wait
    /// for the broadcast unless the agent is stopping, in which case it waits up to half a second.
    ///
    /// If this node has lost its initial gossip address, the metadata also advertises one of its other addresses as a
    /// replacement.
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
            // memberlist treats a zero timeout as unlimited.
            let shortest_wait = Duration::from_nanos(1);
            let wait = if is_last { UPDATE_TIMEOUT } else { shortest_wait };
            self.gossip.broadcast_meta(wait).await?;
        }
        Ok(omitted_subnets)
    }

    /// Notifies the members if this node has lost or regained its initial gossip address. `node_addresses` are the
    /// addresses in this node's Node object.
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

    /// If this node has lost its initial gossip address, picks a replacement. It prefers an address in the same subnet,
    /// and then one in the same IP family.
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

    /// Tells the members that this node is leaving, and closes the sockets. This takes at most half a second.
    /// Afterwards, methods that need to contact other members return [`GossipError::Left`].
    pub async fn leave(&self) {
        self.has_left.send_replace(true);
        let leave = async { self.gossip.list.read().await.leave(LEAVE_TIMEOUT).await };
        if let Ok(Err(error)) = timeout(LEAVE_TIMEOUT, leave).await {
            tracing::debug!(%error, "no member was notified that this node leaves");
        }
        let _ = timeout(SHUTDOWN_TIMEOUT, self.gossip.shut_down()).await;
    }
}

/// Returns the settings for memberlist.
///
/// The table shows how long the members take to remove a disconnected node. It was measured on two cores, with three
/// nodes and encryption enabled.
///
/// | settings | removed after |
/// |---|---|
/// | `Options::lan()` | 9.3 – 12.6 s: the probe waits for its TCP fallback, bounded only by `timeout` (10 s) |
/// | the same without reliable pings | 2.6 – 3.0 s |
/// | probe 100/50 ms, suspicion 1, no reliable pings | 0.31 – 0.43 s, none wrongly dead in 45 s with four busy loops |
/// | probe 100/50 ms, suspicion 4, no reliable pings | 0.50 – 0.94 s |
/// | probe 200/100 ms, suspicion 4, no reliable pings (in use) | 1.03 – 1.72 s |
///
/// The last two rows come from the ignored test in `tests/members.rs`. That test froze one member on loopback, 120
/// times in a cluster of three and 40 times in a cluster of five. Half of the runs competed with four busy loops. The
/// other rows were measured separately.
///
/// A node is declared dead after one probe interval (200 ms) plus the suspicion timeout (4 × 200 ms), during which it
/// can refute the suspicion. With these times halved and twice as much gossip, 60 agents on two CPUs kept declaring
/// each other dead (`make bench-watch`). Fast failover comes from the failure detector, not from gossip.
fn memberlist_options(keys: &GossipKeys) -> Options {
    Options::lan()
        .with_probe_interval(Duration::from_millis(200))
        .with_probe_timeout(Duration::from_millis(100))
        // The suspicion timeout is four probe intervals if other nodes confirm the suspicion. It is up to three times
        // longer if only one node suspects the member, because that node's own link may be at fault.
        .with_suspicion_mult(4)
        .with_suspicion_max_timeout_mult(3)
        .with_disable_reliable_pings(true)
        // The timeout for joins and state exchanges over TCP.
        .with_timeout(Duration::from_secs(2))
        // This timer causes a third of an idle agent's wakeups.
        .with_gossip_interval(Duration::from_millis(50))
        // A periodic full state exchange repairs any differences caused by lost packets.
        .with_push_pull_interval(Duration::from_secs(10))
        // Allow a dead node to rejoin with a different address.
        .with_dead_node_reclaim_time(Duration::from_secs(1))
        // memberlist must never remove a member: see `compaction`.
        .with_gossip_to_the_dead_time(Duration::MAX)
        .with_encryption_algo(EncryptionAlgorithm::NoPadding)
        .with_gossip_verify_incoming(true)
        .with_gossip_verify_outgoing(true)
        .with_primary_key(keys.primary)
        .with_secret_keys(keys.secondary.clone())
}

/// Publishes the live members whenever memberlist reports a change, and compacts the member list when that is due.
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

/// Supplies this node's metadata to memberlist, and receives memberlist's events and user messages. Clones share their
/// state.
#[derive(Clone)]
struct LocalNodeDelegate {
    meta: Arc<RwLock<LocalMeta>>,
    limiter: StreamLimiter,
    /// Notified when a member joins, leaves or changes. memberlist holds its locks while it calls the delegate, so the
    /// delegate can't read the members itself.
    member_event: Arc<Notify>,
    holder_messages: broadcast::Sender<HolderMessage>,
}

#[derive(Default)]
struct LocalMeta {
    meta: NodeMeta,
    encoded: RawMeta,
}

impl LocalNodeDelegate {
    fn meta(&self) -> NodeMeta {
        self.meta.read().unwrap_or_else(PoisonError::into_inner).meta.clone()
    }

    /// Applies `change` to the metadata and re-encodes it. Returns the number of subnets that didn't fit, and whether
    /// the encoded metadata changed.
    fn update_meta(&self, change: impl FnOnce(&mut LocalMeta)) -> (usize, bool) {
        let mut state = self.meta.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut state);
        let EncodedMeta { bytes, omitted_subnets } = state.meta.encode();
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

    /// Handles a message from another agent. It either gives notice of a TCP stream that the agent is about to open, or
    /// reports the VIPs that the agent holds.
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

    /// By default, memberlist removes members that have been dead for a while, and it can panic after doing so.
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
