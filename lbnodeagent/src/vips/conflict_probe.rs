//! Probes whether another host on the segment uses an address, before it is announced for the first time.
//!
//! The probes are those of RFC 5227 for IPv4, and the duplicate address detection of RFC 4862 for IPv6. The agent sends
//! them itself, since the kernel probes only for IPv6, and only after it has the address. Many addresses are probed at
//! once. The agent's `conflicts` decides when to probe, and handles the result.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::vips::neighbor::claim_listener::ClaimListener;
use crate::vips::neighbor::frame::{Mac, arp_probe, dad_solicitation};
use crate::vips::neighbor::{AnnounceTarget, NeighborAnnouncer};

/// The wait after each probe of an address: a second in all. RFC 5227 waits up to seven, for rooms of computers that
/// are switched on at once. Here one node probes, and hosts reply in milliseconds.
const PROBE_WAITS: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_millis(250),
    Duration::from_millis(500),
];
/// The wait after each probe that tests whether a replying host is a node.
const NODE_CHECK_WAITS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(200)];
/// With the pause after each burst, at most 6,400 frames are sent in a second.
const MAX_BURST_FRAMES: usize = 64;
const BURST_PAUSE: Duration = Duration::from_millis(10);
/// Time between reads during a probe. The socket's buffer holds what arrives in between.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_FRAMES_PER_POLL: usize = 4096;

/// Addresses to probe.
#[derive(Clone, Debug, Default)]
pub struct ConflictProbeParams {
    /// The addresses, each with the link on whose segment it is to be and that link's Ethernet address.
    pub targets: Vec<AnnounceTarget>,
    /// Unsolicited claims to some of the targets. If there are any, only these hosts are identified.
    pub claims: BTreeMap<IpAddr, Mac>,
    /// Replies from these Ethernet addresses are not foreign.
    pub local_macs: BTreeSet<Mac>,
    /// The replies from these nodes count only if no other host replies. They are not asked for `node_addresses`.
    pub peer_macs: BTreeSet<Mac>,
    /// Addresses of the other nodes. A host that has one of them is that node.
    pub node_addresses: BTreeSet<IpAddr>,
    /// Hosts that an earlier probe has identified. Each is asked only for the given one of `node_addresses`, if any.
    pub known_hosts: BTreeMap<Mac, Option<IpAddr>>,
}

/// A host that replies for a probed address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnsweringHost {
    pub mac: Mac,
    /// One of [`ConflictProbeParams::node_addresses`] that it has too, if it was asked and is a node.
    pub node_address: Option<IpAddr>,
}

/// Returns the addresses that hosts other than the nodes use, with the Ethernet addresses of those hosts.
///
/// # Errors
/// As [`find_hosts`].
pub async fn find_foreign_hosts(
    announcer: &NeighborAnnouncer,
    probe: &ConflictProbeParams,
) -> io::Result<BTreeMap<IpAddr, Mac>> {
    let foreign = find_hosts(announcer, probe)
        .await?
        .into_iter()
        .filter(|(_, host)| host.node_address.is_none());
    Ok(foreign.map(|(ip, host)| (ip, host.mac)).collect())
}

/// Returns the addresses that other hosts use, with those hosts.
///
/// # Errors
/// Without `NET_RAW`. A probe that could not be sent, as while a link is down, counts as having no reply.
pub async fn find_hosts(
    announcer: &NeighborAnnouncer,
    probe: &ConflictProbeParams,
) -> io::Result<BTreeMap<IpAddr, AnsweringHost>> {
    let mut collector = ClaimCollector::open(probe)?;
    let claims = if probe.claims.is_empty() {
        probe_targets(announcer, probe, &mut collector).await
    } else {
        probe.claims.clone()
    };

    // Probe each unknown host for the addresses of the nodes, to identify it.
    let mut hosts: BTreeMap<(u32, Mac), &AnnounceTarget> = BTreeMap::new();
    for target in &probe.targets {
        let host = claims.get(&target.ip).filter(|mac| !probe.peer_macs.contains(*mac));
        hosts.extend(host.map(|mac| ((target.link, *mac), target)));
    }
    let questions = hosts.iter().flat_map(|((_, host), from)| {
        let known = probe.known_hosts.get(host);
        probe
            .node_addresses
            .iter()
            .filter(move |ip| known.is_none_or(|question| *question == Some(**ip)))
            .map(move |&ip| (AnnounceTarget { ip, ..**from }, Some(*host)))
    });
    let questions: Vec<_> = questions.collect();
    if !questions.is_empty() {
        for wait in NODE_CHECK_WAITS {
            collector.listen_during(send_round(announcer, &questions, wait)).await;
        }
    }

    let hosts = claims.into_iter().map(|(ip, mac)| {
        let node_address = probe
            .node_addresses
            .iter()
            .copied()
            .find(|node| collector.received.contains(&(*node, mac)));
        // A VIP that is a node's own address is as much of a conflict as a foreign host.
        let node_address = node_address.filter(|_| !probe.node_addresses.contains(&ip));
        (ip, AnsweringHost { mac, node_address })
    });
    Ok(hosts.collect())
}

/// Probes the targets, and returns a host for each that gets a reply. A target gets no further probe once a host other
/// than a peer has replied.
async fn probe_targets(
    announcer: &NeighborAnnouncer,
    probe: &ConflictProbeParams,
    collector: &mut ClaimCollector,
) -> BTreeMap<IpAddr, Mac> {
    let is_peer = |mac: &Mac| probe.peer_macs.contains(mac);
    let mut open: Vec<_> = probe.targets.iter().map(|target| (*target, None)).collect();
    for wait in PROBE_WAITS {
        collector.listen_during(send_round(announcer, &open, wait)).await;
        open.retain(|(target, _)| collector.hosts_with(target.ip).all(|mac| is_peer(&mac)));
    }

    let answers = probe.targets.iter().filter_map(|target| {
        let host = collector.hosts_with(target.ip).max_by_key(|mac| !is_peer(mac))?;
        Some((target.ip, host))
    });
    answers.collect()
}

/// Sends one probe for each target, to all hosts or to the given one, and waits.
async fn send_round(announcer: &NeighborAnnouncer, targets: &[(AnnounceTarget, Option<Mac>)], wait: Duration) {
    for burst in targets.chunks(MAX_BURST_FRAMES) {
        for (target, to) in burst {
            let frame = match target.ip {
                IpAddr::V4(ip) => arp_probe(target.mac, ip, *to).to_vec(),
                IpAddr::V6(ip) => dad_solicitation(target.mac, ip, *to).to_vec(),
            };
            announcer.wait_for_turn(1, || true).await;
            if let Err(error) = announcer.send(target.link, &frame).await {
                tracing::debug!(vip = %target.ip, link = target.link, %error, "conflict check not sent");
            }
        }
        if burst.len() == MAX_BURST_FRAMES {
            sleep(BURST_PAUSE).await;
        }
    }
    sleep(wait).await;
}

/// Collects the claims that arrive during a probe.
struct ClaimCollector {
    listeners: Vec<ClaimListener>,
    received: BTreeSet<(IpAddr, Mac)>,
    relevant_ips: BTreeSet<IpAddr>,
    links: BTreeSet<u32>,
    local_macs: BTreeSet<Mac>,
}

impl ClaimCollector {
    fn open(probe: &ConflictProbeParams) -> io::Result<Self> {
        let targets = probe.targets.iter();
        let target_ips = targets.clone().map(|target| target.ip);
        let relevant_ips: BTreeSet<IpAddr> = target_ips.chain(probe.node_addresses.iter().copied()).collect();

        // A node may be known only by an address of the other family.
        let families: BTreeSet<bool> = relevant_ips.iter().map(IpAddr::is_ipv4).collect();
        let listeners = families.into_iter().map(ClaimListener::open);
        Ok(Self {
            listeners: listeners.collect::<io::Result<_>>()?,
            received: BTreeSet::new(),
            relevant_ips,
            links: targets.map(|target| target.link).collect(),
            local_macs: probe.local_macs.clone(),
        })
    }

    fn hosts_with(&self, ip: IpAddr) -> impl Iterator<Item = Mac> {
        self.received
            .range((ip, [u8::MIN; 6])..=(ip, [u8::MAX; 6]))
            .map(|(_, mac)| *mac)
    }

    async fn listen_during(&mut self, sending: impl Future<Output = ()>) {
        let mut sending = std::pin::pin!(sending);
        while timeout(POLL_INTERVAL, &mut sending).await.is_err() {
            self.read_claims();
        }
        self.read_claims();
    }

    fn read_claims(&mut self) {
        for listener in &self.listeners {
            for (link, ip, mac) in listener.read_claims(MAX_FRAMES_PER_POLL) {
                if self.links.contains(&link) && self.relevant_ips.contains(&ip) && !self.local_macs.contains(&mac) {
                    self.received.insert((ip, mac));
                }
            }
        }
    }
}
