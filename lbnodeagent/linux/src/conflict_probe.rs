//! Checks whether another host on the network segment is using an address.
//!
//! It sends ARP probes for IPv4 (RFC 5227), and duplicate address detection for IPv6 (RFC 4862). The agent sends these
//! itself, because the kernel only probes IPv6 addresses, and only after they have been added. Many addresses can be
//! probed at once. The agent's `ConflictTracker` decides when to probe, and handles the results.
//!
//! Other nodes' own IPs only get ordinary requests. A node that is checking its IP for conflicts would give it up if it
//! received a probe. So do the IPv6 VIPs that this node announces. A host answers duplicate address detection with an
//! advertisement to all hosts, which would take the VIP's clients away from this node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use ipnet::IpNet;
use tokio::time::{sleep, timeout};

use crate::neighbor::claim_listener::ClaimListener;
use crate::neighbor::frame::{Mac, arp_probe, dad_solicitation, ordinary_request};
use crate::neighbor::{AnnounceTarget, NeighborAnnouncer};

/// The wait after each probe, which adds up to one second. RFC 5227 waits up to seven seconds, to cope with many
/// computers booting at once. Here only one node is probing, and hosts reply within milliseconds.
const PROBE_WAITS: [Duration; 3] = [
    Duration::from_millis(250),
    Duration::from_millis(250),
    Duration::from_millis(500),
];
/// The wait after each probe that checks whether a responding host is one of the nodes.
const NODE_CHECK_WAITS: [Duration; 2] = [Duration::from_millis(100), Duration::from_millis(200)];
/// An unassigned address (RFC 6890). A host that answers for it is a router with proxy ARP, which answers for node IPs
/// in other subnets too.
const PROXY_TEST_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 0, 128));
/// Frames are sent in bursts of this size. With the pause after each burst, that is at most 6,400 frames per second.
const MAX_BURST_FRAMES: usize = 64;
const BURST_PAUSE: Duration = Duration::from_millis(10);
/// How often replies are read during a probe. The socket buffer holds them in between.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_FRAMES_PER_POLL: usize = 4096;

/// The addresses to probe, and the information needed to interpret the replies.
#[derive(Clone, Debug, Default)]
pub struct ConflictProbeParams {
    /// The addresses to probe, each with the link to probe it on and that link's MAC address.
    pub targets: Vec<AnnounceTarget>,
    /// Hosts that have already announced some of the target addresses. If this isn't empty, the targets aren't probed.
    /// The probe then only checks whether these hosts are nodes.
    pub claims: BTreeMap<IpAddr, Mac>,
    /// The target addresses that this node announces.
    pub announced: BTreeSet<IpAddr>,
    /// Replies from these MAC addresses are ignored.
    pub local_macs: BTreeSet<Mac>,
    /// The MAC addresses of other nodes. Their replies only count if no other host replies, and they aren't probed for
    /// `node_addresses`.
    pub peer_macs: BTreeSet<Mac>,
    /// The MAC addresses of nodes that run an agent, a subset of `peer_macs`. An agent's reply isn't a conflict, so it
    /// is only reported if no other host replies.
    pub agent_macs: BTreeSet<Mac>,
    /// The IPs of the other nodes. A host that answers for one of them is identified as that node.
    pub node_addresses: BTreeSet<IpAddr>,
    /// This node's own IPs with their links and prefix lengths. They are the senders of ordinary requests.
    pub own_addresses: Vec<(u32, IpNet)>,
    /// The hosts that an earlier probe has checked, each with the one node IP to probe it for, or `None` to skip it.
    /// Other hosts are probed for all of `node_addresses`.
    pub known_hosts: BTreeMap<Mac, Option<IpAddr>>,
}

impl ConflictProbeParams {
    /// Builds the frame that asks for a target's IP. It goes to `to`, or to all hosts.
    fn frame(&self, target: &AnnounceTarget, to: Option<Mac>) -> Vec<u8> {
        let is_announced_ipv6 = target.ip.is_ipv6() && self.announced.contains(&target.ip);
        if is_announced_ipv6 || self.node_addresses.contains(&target.ip) || target.ip == PROXY_TEST_ADDRESS {
            let is_usable =
                |(link, own): &&(u32, IpNet)| *link == target.link && own.addr().is_ipv4() == target.ip.is_ipv4();
            let usable = self.own_addresses.iter().filter(is_usable);
            // Some hosts ignore a solicitation from another subnet, but not one from a link-local address.
            let is_link_local = |own: &IpNet| matches!(own, IpNet::V6(own) if own.addr().is_unicast_link_local());
            let source = usable.min_by_key(|(_, own)| (!own.contains(&target.ip), !is_link_local(own)));
            return ordinary_request(target.mac, source.map(|(_, own)| own.addr()), target.ip, to);
        }

        match target.ip {
            IpAddr::V4(ip) => arp_probe(target.mac, ip, to).to_vec(),
            IpAddr::V6(ip) => dad_solicitation(target.mac, ip, to).to_vec(),
        }
    }
}

/// A host that answered for a probed address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AnsweringHost {
    pub mac: Mac,
    /// The node IP from [`ConflictProbeParams::node_addresses`] that the answering host also replied for, if any.
    pub node_address: Option<IpAddr>,
}

/// Returns the probed addresses that are used by hosts other than the nodes, with those hosts' MAC addresses.
///
/// # Errors
/// Fails in the same cases as [`find_hosts`].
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

/// Returns the probed addresses that are in use, each with the host that answered. A probe that can't be sent, for
/// example because the link is down, counts as unanswered.
///
/// # Errors
/// Fails without the `NET_RAW` capability.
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

    // To find out whether an unknown host is one of the nodes, ask it for the node IPs.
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
    ask_hosts(announcer, probe, &mut collector, questions.collect()).await;

    // A router may have answered on a node's behalf.
    let answering = hosts.iter().filter(|((_, host), _)| {
        let node_address = collector.find_node_address(probe, *host);
        node_address.is_some_and(|ip| ip.is_ipv4())
    });
    let ip = PROXY_TEST_ADDRESS;
    let questions = answering.map(|((_, host), from)| (AnnounceTarget { ip, ..**from }, Some(*host)));
    let questions = questions.collect();
    ask_hosts(announcer, probe, &mut collector, questions).await;

    let hosts = claims.into_iter().map(|(ip, mac)| {
        let node_address = collector.find_node_address(probe, mac);
        // If the VIP is itself a node IP, that is a real conflict, so report the node like a foreign host.
        let node_address = node_address.filter(|_| !probe.node_addresses.contains(&ip));
        (ip, AnsweringHost { mac, node_address })
    });
    Ok(hosts.collect())
}

/// Asks each host for the IP that it is paired with.
async fn ask_hosts(
    announcer: &NeighborAnnouncer,
    probe: &ConflictProbeParams,
    collector: &mut ClaimCollector,
    questions: Vec<(AnnounceTarget, Option<Mac>)>,
) {
    if questions.is_empty() {
        return;
    }
    for wait in NODE_CHECK_WAITS {
        collector
            .listen_during(send_round(announcer, probe, &questions, wait))
            .await;
    }
}

/// Probes the targets, and returns one responding host for each target that is in use. A target isn't probed again once
/// a host other than a peer has answered.
async fn probe_targets(
    announcer: &NeighborAnnouncer,
    probe: &ConflictProbeParams,
    collector: &mut ClaimCollector,
) -> BTreeMap<IpAddr, Mac> {
    let is_peer = |mac: &Mac| probe.peer_macs.contains(mac);
    let mut open: Vec<_> = probe.targets.iter().map(|target| (*target, None)).collect();
    for wait in PROBE_WAITS {
        collector.listen_during(send_round(announcer, probe, &open, wait)).await;
        open.retain(|(target, _)| collector.hosts_with(target.ip).all(|mac| is_peer(&mac)));
    }

    let answers = probe.targets.iter().filter_map(|target| {
        // Report a foreign host first, then a node without an agent, and an agent last.
        let hosts = collector.hosts_with(target.ip);
        let host = hosts.max_by_key(|mac| (!is_peer(mac), !probe.agent_macs.contains(mac)))?;
        Some((target.ip, host))
    });
    answers.collect()
}

/// Sends one probe per target, and then waits for `wait`. A probe is unicast if a MAC address is given, and goes to all
/// hosts otherwise.
async fn send_round(
    announcer: &NeighborAnnouncer,
    probe: &ConflictProbeParams,
    targets: &[(AnnounceTarget, Option<Mac>)],
    wait: Duration,
) {
    for burst in targets.chunks(MAX_BURST_FRAMES) {
        for (target, to) in burst {
            let frame = probe.frame(target, *to);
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

/// Collects the ARP and NDP packets that show, during a probe, that a host is using an address.
struct ClaimCollector {
    listeners: Vec<ClaimListener>,
    received: BTreeSet<(IpAddr, Mac)>,
    relevant_ips: BTreeSet<IpAddr>,
    links: BTreeSet<u32>,
    local_macs: BTreeSet<Mac>,
    /// Probes from these MAC addresses are ignored. Peers probe this node's VIPs to check that it is alive, which
    /// doesn't mean that they use the VIPs.
    peer_macs: BTreeSet<Mac>,
}

impl ClaimCollector {
    fn open(probe: &ConflictProbeParams) -> io::Result<Self> {
        let targets = probe.targets.iter();
        let target_ips = targets.clone().map(|target| target.ip);
        let mut relevant_ips: BTreeSet<IpAddr> = target_ips.chain(probe.node_addresses.iter().copied()).collect();

        // Listen in the node IPs' families too, because a node may only be known by an address in the other IP family.
        let families: BTreeSet<bool> = relevant_ips.iter().map(IpAddr::is_ipv4).collect();
        let listeners = families.into_iter().map(ClaimListener::open);
        relevant_ips.insert(PROXY_TEST_ADDRESS);
        Ok(Self {
            listeners: listeners.collect::<io::Result<_>>()?,
            received: BTreeSet::new(),
            relevant_ips,
            links: targets.map(|target| target.link).collect(),
            local_macs: probe.local_macs.clone(),
            peer_macs: probe.peer_macs.clone(),
        })
    }

    fn hosts_with(&self, ip: IpAddr) -> impl Iterator<Item = Mac> {
        self.received
            .range((ip, [u8::MIN; 6])..=(ip, [u8::MAX; 6]))
            .map(|(_, mac)| *mac)
    }

    /// Returns a node IP that the host has answered for, unless the host uses proxy ARP.
    fn find_node_address(&self, probe: &ConflictProbeParams, host: Mac) -> Option<IpAddr> {
        let has_answered = |ip: &IpAddr| self.received.contains(&(*ip, host));
        if has_answered(&PROXY_TEST_ADDRESS) {
            return None;
        }
        probe.node_addresses.iter().copied().find(has_answered)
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
            for (link, ip, mac) in listener.read_claims_except_probes(MAX_FRAMES_PER_POLL, &self.peer_macs) {
                if self.links.contains(&link) && self.relevant_ips.contains(&ip) && !self.local_macs.contains(&mac) {
                    self.received.insert((ip, mac));
                }
            }
        }
    }
}
