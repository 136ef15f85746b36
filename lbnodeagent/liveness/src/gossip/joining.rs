//! Keeps the gossip connected, by repeatedly trying to join every peer that the API server lists but that isn't a
//! member.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use decisions::placement::api_cache::PeerAddresses;
use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{GossipError, JoinFailure, JoinRefusal, Membership};

/// Missing peers are retried at the fast interval during `FAST_RETRY_PERIOD`, and at the slow interval afterwards.
const FAST_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const FAST_RETRY_PERIOD: Duration = Duration::from_secs(15);
const SLOW_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The timeout for checking whether a peer accepts TCP connections, after an attempt to join it got no response.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// Joining one peer is enough to discover all members. Trying a few more helps to reconnect a partitioned cluster.
const MAX_PEERS_PER_ROUND: usize = 5;

impl Membership {
    /// Keeps trying to join the peers that aren't members. Attempts are a second apart at first and after `peers`
    /// changes, and five seconds apart later. Existing members aren't contacted. The loop ends when this node leaves
    /// the gossip. If the sender of `peers` is dropped, it continues with the last value.
    ///
    /// Each kind of failure is logged once per peer. If a running peer refuses this node, for example because its key
    /// differs, [`Membership::join_refusal`] returns the reason.
    pub async fn keep_joined(&self, mut peers: watch::Receiver<PeerAddresses>) {
        let mut fast_until = Instant::now() + FAST_RETRY_PERIOD;
        let mut logged = BTreeSet::new();
        let mut offset = 0;
        let mut has_left = self.has_left.subscribe();

        loop {
            let local_addresses = peers.borrow_and_update().get(&self.name).cloned();
            self.track_local_address(&local_addresses.unwrap_or_default()).await;

            let missing = self.missing_peers(&peers.borrow());
            logged.retain(|(name, _)| missing.iter().any(|(peer, _)| peer == name));
            let count = missing.len().min(MAX_PEERS_PER_ROUND);
            let round = missing.iter().cycle().skip(offset).take(count);
            offset = offset.wrapping_add(MAX_PEERS_PER_ROUND) % missing.len().max(1);
            let attempts = round.map(async |(name, addresses)| (name, self.join_any_address(addresses).await));

            let mut worst_refusal = None;
            for (name, (result, refusal)) in join_all(attempts).await {
                worst_refusal = worst_refusal.max(refusal);
                match result {
                    Ok(()) => logged.retain(|(peer, _)| peer != name),
                    Err(GossipError::Left) => return,
                    Err(error) if logged.insert((name.clone(), refusal)) => {
                        tracing::warn!(node = name, %error, "{}", describe_join_failure(refusal));
                    }
                    Err(_) => {}
                }
            }
            self.join_refusal.send_replace(worst_refusal);

            let is_fast = Instant::now() < fast_until;
            tokio::select! {
                () = sleep(if is_fast { FAST_RETRY_INTERVAL } else { SLOW_RETRY_INTERVAL }) => {}
                _ = has_left.wait_for(|left| *left) => return,
                Ok(()) = peers.changed() => fast_until = Instant::now() + FAST_RETRY_PERIOD,
            }
        }
    }

    /// Returns the peers that aren't members, with their addresses. Addresses in the same IP family as this node's
    /// initial gossip address come first.
    fn missing_peers(&self, peers: &PeerAddresses) -> Vec<(String, Vec<SocketAddr>)> {
        let live_members = self.live_members.borrow();
        let is_missing = |name: &String| *name != self.name && !live_members.contains_key(name);
        let missing = peers.iter().filter(|(name, _)| is_missing(name)).map(|(name, ips)| {
            let mut ips = ips.clone();
            ips.sort_by_key(|ip| ip.is_ipv4() != self.address.is_ipv4());
            let addresses = ips.into_iter().map(|ip| SocketAddr::new(ip, self.address.port()));
            (name.clone(), addresses.collect())
        });
        missing.collect()
    }

    /// Tries a peer's addresses in order until a join succeeds. If the peer's agent is running but refuses this node,
    /// also returns the reason.
    ///
    /// If the peer doesn't respond in one IP family, the other family isn't tried. Even after a successful join, gossip
    /// would keep using the first family and declare the peer dead again, and VIPs would move each time.
    async fn join_any_address(&self, addresses: &[SocketAddr]) -> (Result<(), GossipError>, Option<JoinRefusal>) {
        let mut worst = (Ok(()), None);
        let mut silent_family = None;
        for address in addresses {
            if silent_family.is_some_and(|is_ipv4| is_ipv4 != address.is_ipv4()) {
                continue;
            }
            let (error, failure) = match self.join(*address).await {
                Err(error @ GossipError::Join { failure, .. }) => (error, failure),
                other => return (other, None),
            };

            let refusal = match failure {
                JoinFailure::KeyMismatch => Some(JoinRefusal::WrongKey),
                JoinFailure::NoResponse => {
                    silent_family = Some(address.is_ipv4());
                    accepts_connections(*address).await.then_some(JoinRefusal::NoResponse)
                }
                // This isn't a refusal, because the peer's agent may just be starting.
                JoinFailure::Unreachable => None,
            };

            if worst.0.is_ok() || refusal > worst.1 {
                worst = (Err(error), refusal);
            }
        }
        worst
    }
}

const fn describe_join_failure(refusal: Option<JoinRefusal>) -> &'static str {
    match refusal {
        Some(JoinRefusal::WrongKey) => "peer rejected the join: does it have another gossip key?",
        Some(JoinRefusal::NoResponse) => "peer accepts connections but does not answer, will try again",
        None => "cannot join peer, will try again",
    }
}

/// Whether a TCP connection to `address` succeeds.
async fn accepts_connections(address: SocketAddr) -> bool {
    matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await, Ok(Ok(_)))
}
