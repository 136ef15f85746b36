//! Gossip through memberlist: which nodes are alive, and the [`Meta`] of each.
//!
//! This module owns the memberlist, its settings and its keys. It turns memberlist's events into one value, the living members,
//! published through a `watch` channel: consumers look at the state, not at events.

mod addresses;
pub mod admission;
mod joining;
mod keys;
mod meta;
mod traffic;
mod transport;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

pub use addresses::Addresses;
use admission::Admission;
use futures::future::BoxFuture;
pub use joining::Peers;
pub use keys::{KeyError, Keys};
use memberlist::delegate::{CompositeDelegate, EventDelegate, NodeDelegate, VoidDelegate};
use memberlist::error::Error;
use memberlist::proto::{EncryptionAlgorithm, MaybeResolvedAddress, Meta as RawMeta, NodeState};
use memberlist::{Memberlist, Options};
pub(crate) use meta::ForwardingFlags;
pub use meta::{EncodedMeta, MAX_META_LEN, Meta, MetaError};
use prometheus_client::metrics::counter::Counter;
use smol_str::SmolStr;
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
pub use traffic::Traffic;
use transport::{Routes, SocketError, Sockets};

use crate::liveness::allowlist::PeerAllowlist;

/// Port for gossip, TCP and UDP, as `PureLB` uses it.
pub const PORT: u16 = 7934;

/// Directives for the log filter that keep memberlist's own events out. It logs an error for every packet it cannot
/// read, so anybody who can reach the port could fill the log. What matters is logged from here.
pub const QUIET_DIRECTIVES: &str = "memberlist_core=off,memberlist_net=off,memberlist_proto=off";

/// How long [`Members::leave`] takes at most: telling the others, then closing the sockets.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(400);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(100);

/// How long [`Members::set_meta`] waits for the change to be sent out.
const UPDATE_TIMEOUT: Duration = Duration::from_millis(500);

type Inner = Memberlist<Sockets, Delegate>;
type Void = VoidDelegate<SmolStr, SocketAddr>;
type Delegate = CompositeDelegate<SmolStr, SocketAddr, Void, Void, Wake, Void, ThisNode, Void>;

/// The living members by node name, this node included.
pub type Living = BTreeMap<String, Member>;

/// A living node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its node name.
    pub name: String,
    /// Address at which it receives gossip now.
    pub addr: SocketAddr,
    /// Its metadata; empty if it speaks another version.
    pub meta: Meta,
}

/// Settings of [`Members::start`].
#[derive(Clone, Debug)]
pub struct Config {
    /// Name of this node, unique in the cluster.
    pub node_name: String,
    /// This node's address and the port, TCP and UDP, by which others know it first. It may change later: see [`Members::set_meta`].
    pub address: SocketAddr,
    /// Addresses to listen on. IPv6 ones are left out if the kernel has no IPv6.
    pub bind: Vec<SocketAddr>,
    /// The gossip keys.
    pub keys: Keys,
    /// The first metadata of this node.
    pub meta: Meta,
    /// Addresses that may open a stream: see [`admission`].
    pub known: PeerAllowlist,
    /// Counts the streams that were refused.
    pub refused: Counter,
}

impl Config {
    /// As shipped: [`PORT`] on every address of the node.
    pub fn new(node_name: impl Into<String>, host: IpAddr, keys: Keys) -> Self {
        Self {
            node_name: node_name.into(),
            address: SocketAddr::new(host, PORT),
            bind: vec![
                (Ipv4Addr::UNSPECIFIED, PORT).into(),
                (Ipv6Addr::UNSPECIFIED, PORT).into(),
            ],
            keys,
            // No subnets yet: a node takes part in elections only once it knows the Services.
            meta: Meta::default(),
            known: PeerAllowlist::default(),
            refused: Counter::default(),
        }
    }
}

/// Errors of gossip.
#[derive(Debug, thiserror::Error)]
pub enum MembersError {
    /// The sockets could not be opened, or the transport failed.
    #[error("gossip on {address} cannot start: {cause}")]
    Start {
        /// This node's address.
        address: SocketAddr,
        /// Memberlist's words.
        cause: String,
    },
    /// The address is one that no other node could reach.
    #[error("gossip needs this node's own address, not {0}")]
    Unspecified(SocketAddr),
    /// A peer could not be joined.
    #[error("cannot join {peer}: {cause}")]
    Join {
        /// The peer's address.
        peer: SocketAddr,
        /// How far it got.
        obstacle: Obstacle,
        /// Memberlist's words.
        cause: String,
    },
    /// This node has left.
    #[error("gossip has ended")]
    Left,
}

/// Why a peer could not be joined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// Its host answered that no program listens on the port.
    Closed,
    /// This node has no route to the address.
    Unreachable,
    /// The peer answered, but the two have no key in common.
    Unreadable,
    /// The peer did not answer in time, or closed the connection: it may be gone, about to stop, or short of CPU time.
    Unanswered,
}

/// Why a node that is running does not let this one join.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Refusal {
    /// The peer accepts connections and does not answer.
    Silence,
    /// The peer has another key.
    Key,
}

/// This node's part in the gossip. Dropping it without [`Members::leave`] looks to the others like a crash.
pub struct Members {
    list: Inner,
    this: ThisNode,
    routes: Routes,
    living: watch::Receiver<Living>,
    publisher: JoinHandle<()>,
    has_left: watch::Sender<bool>,
    refusal: watch::Sender<Option<Refusal>>,
    address: SocketAddr,
    name: String,
}

impl std::fmt::Debug for Members {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Members")
            .field("name", &self.name)
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        self.publisher.abort();
        // Memberlist's tasks hold it too: it goes on until told to stop.
        if let Ok(runtime) = Handle::try_current() {
            let list = self.list.clone();
            runtime.spawn(async move { list.shutdown().await });
        }
    }
}

impl Members {
    /// Opens the sockets and starts to gossip, alone at first: see [`Members::join`] and [`Members::keep_joined`].
    ///
    /// The receiver holds the living members, this node included, and wakes on every change of one.
    pub fn start(config: Config) -> BoxFuture<'static, Result<(Self, watch::Receiver<Living>), MembersError>> {
        // In a box, so that who calls this does not compile memberlist again.
        Box::pin(Self::open(config))
    }

    async fn open(config: Config) -> Result<(Self, watch::Receiver<Living>), MembersError> {
        let Config {
            node_name,
            address,
            bind,
            keys,
            meta,
            known,
            refused,
        } = config;
        if address.ip().is_unspecified() {
            return Err(MembersError::Unspecified(address));
        }
        let wake = Wake::default();
        let this = ThisNode {
            admission: Admission::new(known),
            meta: Arc::default(),
        };
        this.change(|own| own.meta = meta);
        let delegate = CompositeDelegate::new()
            .with_event_delegate(wake.clone())
            .with_node_delegate(this.clone());
        let routes = Routes::default();
        routes.set_own(vec![address.ip()]);
        let sockets = transport::Options {
            name: SmolStr::new(&node_name),
            address,
            bind,
            routes: routes.clone(),
            admission: this.admission.clone(),
            refused,
            key: keys.primary,
        };
        let list = Inner::with_delegate(delegate, sockets, options(&keys))
            .await
            .map_err(|error| MembersError::Start {
                address,
                cause: error.to_string(),
            })?;

        let (sender, living) = watch::channel(snapshot_of(&list, &routes).await);
        let publisher = tokio::spawn(publish(list.clone(), this.clone(), routes.clone(), wake, sender));
        let members = Self {
            list,
            this,
            routes,
            living: living.clone(),
            publisher,
            has_left: watch::Sender::new(false),
            refusal: watch::Sender::new(None),
            address,
            name: node_name,
        };
        Ok((members, living))
    }

    /// The living members now, this node included.
    pub fn snapshot(&self) -> Living {
        self.living.borrow().clone()
    }

    /// Why an agent that the last round of [`Members::keep_joined`] met did not let this node in, if it met one.
    pub fn refusal(&self) -> Option<Refusal> {
        *self.refusal.borrow()
    }

    /// Name of this node.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Exchanges everything known with these peers, one after the other, which makes all of them and their members
    /// known to each other. One result per peer.
    pub async fn join(&self, peers: &[SocketAddr]) -> Vec<Result<(), MembersError>> {
        let mut results = Vec::with_capacity(peers.len());
        for peer in peers {
            results.push(self.join_one(*peer).await);
        }
        results
    }

    async fn join_one(&self, peer: SocketAddr) -> Result<(), MembersError> {
        let joined = self.list.join(MaybeResolvedAddress::resolved(peer)).await;
        joined.map(|_| ()).map_err(|error| {
            let obstacle = match &error {
                Error::NotRunning => return MembersError::Left,
                Error::Transport(SocketError(error)) if error.kind() == ErrorKind::ConnectionRefused => {
                    Obstacle::Closed
                }
                Error::Transport(SocketError(error)) if error.kind() == ErrorKind::NetworkUnreachable => {
                    Obstacle::Unreachable
                }
                // An agent that cannot read a stream answers so, encrypted with its own key.
                Error::Transport(SocketError(error)) if error.kind() == ErrorKind::InvalidData => Obstacle::Unreadable,
                Error::Remote(_) => Obstacle::Unreadable,
                _ => Obstacle::Unanswered,
            };
            let cause = error.to_string();
            MembersError::Join { peer, obstacle, cause }
        })
    }

    /// Sends new metadata of this node to the others. Returns how many subnets there was no room for. Waits until it has been sent, or
    /// half a second; either way gossip spreads it.
    ///
    /// If this node has lost the address by which the others know it, it tells them another one of its subnets.
    pub async fn set_meta(&self, meta: &Meta) -> Result<usize, MembersError> {
        let moved_to = self.moved_to(meta);
        let (left_out, is_new) = self.this.change(|own| {
            own.meta.clone_from(meta);
            own.meta.moved_to = moved_to;
        });
        if is_new {
            self.routes.set_own(vec![moved_to.unwrap_or(self.address.ip())]);
            update(&self.list).await?;
        }
        Ok(left_out)
    }

    /// Checks whether this node has lost the address by which the others know it, or has it again, and tells them. `node` are the
    /// addresses that the API server knows.
    async fn follow_address(&self, node: &[IpAddr]) {
        let meta = self.this.meta();
        if self.moved_to(&meta) != meta.moved_to {
            let _ = self.set_meta(&meta).await;
        }
        let now = self.this.meta().moved_to.unwrap_or(self.address.ip());
        self.routes.set_own([&[now], node].concat());
    }

    /// The address of this node that others use instead of the first one, if that is gone: of its subnet if possible, else of its
    /// family.
    fn moved_to(&self, meta: &Meta) -> Option<IpAddr> {
        let first = self.address.ip();
        if transport::is_own(first) {
            return None;
        }
        let distance = |subnet: &&ipnet::IpNet| (!subnet.contains(&first), subnet.addr().is_ipv4() != first.is_ipv4());
        meta.subnets.iter().min_by_key(distance).map(ipnet::IpNet::addr)
    }

    /// Tells the others that this node leaves, and closes the sockets. Takes at most half a second;
    /// afterwards everything else answers [`MembersError::Left`].
    pub async fn leave(&self) {
        self.has_left.send_replace(true);
        if let Ok(Err(error)) = timeout(LEAVE_TIMEOUT, self.list.leave(LEAVE_TIMEOUT)).await {
            tracing::debug!(%error, "left without an answer");
        }
        let _ = timeout(SHUTDOWN_TIMEOUT, self.list.shutdown()).await;
    }
}

/// Memberlist's settings.
///
/// Measured on two cores, three nodes, encryption on, hard cut of one node until the others see it leave:
///
/// | settings | seen after |
/// |---|---|
/// | `Options::lan()` | 9.3 – 12.6 s: the probe waits for its TCP fall-back, bounded only by `timeout` (10 s) |
/// | the same without reliable pings | 2.6 – 3.0 s |
/// | probe 100/50 ms, suspicion 1, no reliable pings | 0.31 – 0.43 s, none wrongly dead in 45 s with four busy loops |
/// | probe 100/50 ms, suspicion 4, no reliable pings | 0.50 – 0.94 s |
/// | probe 200/100 ms, suspicion 4, no reliable pings: these | 1.03 – 1.72 s |
///
/// The last two lines are how long one member took to miss another that was frozen, 120 and 40 times with three or five of
/// them on loopback, half of the times with four busy loops: the ignored test in `tests/members.rs` prints it. The other
/// lines were measured apart. A node must be silent for a probe (200 ms) and the suspicion (4 × 200 ms) before it is dead,
/// and can refute all that time. With half of these times, and twice as much gossip, sixty agents on two processors called
/// each other dead for ever: `make bench-watch`. Faster fail-over is not gossip's task; a standby that watches the owner
/// does that.
fn options(keys: &Keys) -> Options {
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
        .with_gossip_interval(Duration::from_millis(40))
        // Repairs what lost packets left different.
        .with_push_pull_interval(Duration::from_secs(10))
        // A node that comes back with another address is let in.
        .with_dead_node_reclaim_time(Duration::from_secs(1))
        // memberlist 0.8.5 forgets a dead member after this time, and can keep a wrong index of another one then. The
        // last member panics at its next update. An hour outlasts a reboot, and still limits the state that joins exchange.
        .with_gossip_to_the_dead_time(Duration::from_hours(1))
        .with_encryption_algo(EncryptionAlgorithm::NoPadding)
        .with_gossip_verify_incoming(true)
        .with_gossip_verify_outgoing(true)
        .with_primary_key(keys.primary)
        .with_secret_keys(keys.secondary.clone())
}

/// Has memberlist send this node's metadata, as [`ThisNode`] has it now.
async fn update(list: &Inner) -> Result<(), MembersError> {
    // Memberlist counts its time from when it has its locks.
    match timeout(UPDATE_TIMEOUT * 2, list.update_node(UPDATE_TIMEOUT)).await {
        Ok(Err(Error::NotRunning)) => return Err(MembersError::Left),
        Ok(Err(error)) => tracing::debug!(%error, "metadata not sent yet"),
        Err(_) => tracing::warn!("memberlist did not accept the new metadata within a second"),
        Ok(Ok(())) => {}
    }
    Ok(())
}

/// The living members. Takes note of where they are reached.
async fn snapshot_of(list: &Inner, routes: &Routes) -> Living {
    let members = list.online_members().await;
    let living = members.iter().map(|node| {
        let name = node.id().to_string();
        let meta = Meta::decode(node.meta()).unwrap_or_else(|error| {
            tracing::debug!(node = name, %error, "cannot read metadata");
            Meta::default()
        });
        let mut addr = *node.address();
        if let Some(ip) = meta.moved_to {
            addr.set_ip(ip);
        }
        (name.clone(), Member { name, addr, meta })
    });
    let living = living.collect();
    routes.set_members(
        &living,
        members.iter().map(|node| (node.id().as_str(), *node.address())),
    );
    living
}

/// Publishes the living members whenever memberlist reports a change.
async fn publish(list: Inner, this: ThisNode, routes: Routes, wake: Wake, sender: watch::Sender<Living>) {
    loop {
        wake.0.notified().await;
        let now = snapshot_of(&list, &routes).await;
        sender.send_if_modified(|before| {
            let is_new = *before != now;
            if is_new {
                log_change(before, &now);
                *before = now;
            }
            is_new
        });
        let members = list.online_members().await;
        let with_old_macs = members.iter().any(|node| meta::needs_old_macs(node.meta()));
        if this.change(|own| own.with_old_macs = with_old_macs).1 {
            let list = list.clone();
            tokio::spawn(async move { update(&list).await });
        }
    }
}

fn log_change(before: &Living, now: &Living) {
    for (name, member) in now.iter().filter(|(name, _)| !before.contains_key(*name)) {
        tracing::info!(node = name, addr = %member.addr, "member joined");
    }
    for (name, member) in now {
        if before.get(name).is_some_and(|before| before.addr != member.addr) {
            tracing::info!(node = name, addr = %member.addr, "member has another address");
        }
    }
    for name in before.keys().filter(|name| !now.contains_key(*name)) {
        tracing::info!(node = name, "member gone");
    }
}

/// Memberlist's events: only that there was one. They come while memberlist holds its own locks, so memberlist must not be called
/// here.
#[derive(Clone, Default)]
struct Wake(Arc<Notify>);

impl EventDelegate for Wake {
    type Id = SmolStr;
    type Address = SocketAddr;

    async fn notify_join(&self, _: Arc<NodeState<SmolStr, SocketAddr>>) {
        self.0.notify_one();
    }

    async fn notify_leave(&self, _: Arc<NodeState<SmolStr, SocketAddr>>) {
        self.0.notify_one();
    }

    async fn notify_update(&self, _: Arc<NodeState<SmolStr, SocketAddr>>) {
        self.0.notify_one();
    }
}

/// This node as memberlist asks for it. Cheap to clone; all clones are one.
#[derive(Clone)]
struct ThisNode {
    meta: Arc<RwLock<OwnMeta>>,
    admission: Admission,
}

#[derive(Default)]
struct OwnMeta {
    meta: Meta,
    /// See [`Meta::encode`].
    with_old_macs: bool,
    encoded: RawMeta,
}

impl ThisNode {
    fn meta(&self) -> Meta {
        self.meta.read().unwrap_or_else(PoisonError::into_inner).meta.clone()
    }

    /// Changes the metadata. Returns the number of subnets left out, and whether there is anything new to send.
    fn change(&self, change: impl FnOnce(&mut OwnMeta)) -> (usize, bool) {
        let mut own = self.meta.write().unwrap_or_else(PoisonError::into_inner);
        change(&mut own);
        let EncodedMeta { bytes, left_out } = own.meta.encode(own.with_old_macs);
        let encoded = RawMeta::try_from(bytes).unwrap_or_default();
        let is_new = own.encoded != encoded;
        own.encoded = encoded;
        (left_out, is_new)
    }
}

impl NodeDelegate for ThisNode {
    async fn node_meta(&self, _limit: usize) -> RawMeta {
        let own = self.meta.read().unwrap_or_else(PoisonError::into_inner);
        own.encoded.clone()
    }

    /// Agents announce their streams in such messages.
    async fn notify_message(&self, message: Cow<'_, [u8]>) {
        let stream = str::from_utf8(&message).ok().and_then(|text| text.parse().ok());
        if let Some(stream) = stream {
            self.admission.expect(stream);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::QUIET_DIRECTIVES;

    #[test]
    fn the_quiet_directives_are_ones_the_log_filter_understands() {
        let filter = tracing_subscriber::EnvFilter::try_new(QUIET_DIRECTIVES).unwrap();
        assert_eq!(
            filter.max_level_hint().map(|level| level.to_string()).as_deref(),
            Some("off")
        );
    }
}
