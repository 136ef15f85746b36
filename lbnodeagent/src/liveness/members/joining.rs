//! Staying joined: an agent calls the peers that the API server knows until all of them are members.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

pub use decisions::placement::api_cache::Peers;
use futures::future::join_all;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::{Members, MembersError, Obstacle, Refusal};

/// How often missing peers are tried at first, for how long, and how often from then on.
const EAGER_INTERVAL: Duration = Duration::from_secs(1);
const EAGER_TIME: Duration = Duration::from_secs(15);
const CALM_INTERVAL: Duration = Duration::from_secs(5);

/// How long a peer that could not be joined has to accept a connection.
const ANSWER_TIME: Duration = Duration::from_millis(500);

/// Peers tried in one round. One is enough to learn of all the others; some more find the parts of a split cluster.
const AT_A_TIME: usize = 5;

impl Members {
    /// Joins the peers that are not members: every second at first and after the peers have changed, then every five. A peer that is a
    /// member already costs nothing. Ends when this node has left; continues with the last peers when the sender is gone.
    ///
    /// The reason why a peer cannot be joined is logged once. For peers that run and do not let this node join, as with another key, see
    /// [`Members::refusal`].
    pub async fn keep_joined(&self, mut peers: watch::Receiver<Peers>) {
        let mut eager_until = Instant::now() + EAGER_TIME;
        let mut told = BTreeSet::new();
        let mut turn = 0;
        let mut has_left = self.has_left.subscribe();
        loop {
            let own = peers.borrow_and_update().get(&self.name).cloned();
            self.follow_address(&own.unwrap_or_default()).await;
            let missing = self.missing(&peers.borrow());
            told.retain(|(name, _)| missing.iter().any(|(peer, _)| peer == name));
            let round = missing.iter().cycle().skip(turn).take(missing.len().min(AT_A_TIME));
            turn = turn.wrapping_add(AT_A_TIME) % missing.len().max(1);
            let attempts = round.map(async |(name, addresses)| (name, self.join_any(addresses).await));
            let mut met = None;
            for (name, (result, refusal)) in join_all(attempts).await {
                met = met.max(refusal);
                match result {
                    Ok(()) => told.retain(|(peer, _)| peer != name),
                    Err(MembersError::Left) => return,
                    Err(error) if told.insert((name.clone(), refusal)) => match refusal {
                        Some(Refusal::Key) => {
                            tracing::warn!(node = name, %error, "peer does not let this node in: does it have another gossip key?");
                        }
                        Some(Refusal::Silence) => {
                            tracing::warn!(node = name, %error, "peer accepts connections but does not answer, will try again");
                        }
                        None => tracing::warn!(node = name, %error, "cannot join peer, will try again"),
                    },
                    Err(_) => {}
                }
            }
            self.refusal
                .send_if_modified(|known| std::mem::replace(known, met) != met);
            let is_eager = Instant::now() < eager_until;
            tokio::select! {
                () = sleep(if is_eager { EAGER_INTERVAL } else { CALM_INTERVAL }) => {}
                _ = has_left.wait_for(|left| *left) => return,
                Ok(()) = peers.changed() => eager_until = Instant::now() + EAGER_TIME,
            }
        }
    }

    /// The peers that are not members, each with its addresses: first those of the family that this node started with.
    fn missing(&self, peers: &Peers) -> Vec<(String, Vec<SocketAddr>)> {
        let living = self.living.borrow();
        let missing = peers
            .iter()
            .filter(|(name, _)| **name != self.name && !living.contains_key(*name));
        let missing = missing.map(|(name, ips)| {
            let mut ips = ips.clone();
            ips.sort_by_key(|ip| ip.is_ipv4() != self.address.is_ipv4());
            let port = self.address.port();
            (
                name.clone(),
                ips.into_iter().map(|ip| SocketAddr::new(ip, port)).collect(),
            )
        });
        missing.collect()
    }

    /// Joins a peer through the first of its addresses that answers. Also returns why an agent that runs there does not let this node
    /// join.
    ///
    /// If the peer is silent in one family, the other family is not tried. Gossip would go on in the first one, find the peer dead again,
    /// and addresses would move each time.
    async fn join_any(&self, addresses: &[SocketAddr]) -> (Result<(), MembersError>, Option<Refusal>) {
        let mut worst = (Ok(()), None);
        let mut silent = None;
        for address in addresses {
            if silent.is_some_and(|is_ipv4| is_ipv4 != address.is_ipv4()) {
                continue;
            }
            let error = match self.join_one(*address).await {
                Err(error @ MembersError::Join { .. }) => error,
                other => return (other, None),
            };
            let refusal = match error {
                MembersError::Join {
                    obstacle: Obstacle::Unreadable,
                    ..
                } => Some(Refusal::Key),
                MembersError::Join {
                    obstacle: Obstacle::Unanswered,
                    ..
                } => {
                    silent = Some(address.is_ipv4());
                    listens(*address).await.then_some(Refusal::Silence)
                }
                // An agent that is starting may listen a moment later.
                _ => None,
            };
            if worst.0.is_ok() || refusal > worst.1 {
                worst = (Err(error), refusal);
            }
        }
        worst
    }
}

/// Whether a program accepts connections there.
async fn listens(address: SocketAddr) -> bool {
    matches!(timeout(ANSWER_TIME, TcpStream::connect(address)).await, Ok(Ok(_)))
}
