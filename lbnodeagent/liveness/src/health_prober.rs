//! Sends the probes and reads the kernel state for each round of the health checks in [`crate::health`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsFd;
use std::time::Duration;

use crds::Family;
use decisions::placement::reconcile_scope::LinkAddress;
use linux::neighbor::NeighborAnnouncer;
use linux::neighbor::claim_listener::{BEACON_ADDRESS, ClaimListener, wait_for_any};
use linux::neighbor::frame::{Mac, arp_request, solicitation};
use socket2::Type;
use tokio::time::{Instant, timeout_at};

use crate::detector::DETECTOR_PORT;
use crate::detector::packet::{DetectorPacket, PACKET_LEN, PacketKeys, PacketKind, node_id};
use crate::health::round::{EchoCount, FirewallReading, HealthReadings, HealthRound, HostQuery, NeighborRequest};
use crate::source_selector::SourceSelector;
use crate::{host_reader, listen_sockets};

const MAX_FRAMES_PER_READ: usize = 512;

/// Tests whether the node's firewall passes routed packets. It is passed in, because it needs the DSR table.
pub type FirewallProbe = fn(&NeighborAnnouncer, Family, &HostQuery) -> Option<FirewallReading>;

#[derive(Debug)]
pub struct HealthProber {
    answer_listeners: [ClaimListener; 2],
    /// Listeners for ARP and NDP packets from any host. They are open only while [`HealthRound::listens_to_all`] is
    /// set.
    all_listeners: Vec<ClaimListener>,
    /// The hosts that have replied since the last round.
    answers: BTreeSet<LinkAddress>,
    /// The MAC address of each host that replied to its latest request, so that the next request can be unicast.
    macs: BTreeMap<LinkAddress, Option<Mac>>,
    udp_sockets: BTreeMap<Family, UdpSocket>,
    sources: SourceSelector,
    probe_firewall: FirewallProbe,
    keys: PacketKeys,
    session: u64,
    sequence: u64,
    /// The echo probes sent since the last round, by sequence number. Each entry has the peer's IP, and the amount that
    /// a reply adds to the peer's count.
    pending_echoes: BTreeMap<u64, (IpAddr, EchoCount)>,
    echoes: BTreeMap<IpAddr, EchoCount>,
}

impl HealthProber {
    pub fn open(keys: PacketKeys, sources: SourceSelector, probe_firewall: FirewallProbe) -> io::Result<Self> {
        let sockets = listen_sockets::wildcard_addresses(0).into_iter().filter_map(|address| {
            let socket = listen_sockets::bind(address, Type::DGRAM).ok()?;
            Some((Family::of(address.ip()), socket.into()))
        });
        Ok(Self {
            answer_listeners: [ClaimListener::open_answers(true)?, ClaimListener::open_answers(false)?],
            all_listeners: Vec::new(),
            answers: BTreeSet::new(),
            macs: BTreeMap::new(),
            udp_sockets: sockets.collect(),
            sources,
            probe_firewall,
            keys,
            session: getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?,
            sequence: 0,
            pending_echoes: BTreeMap::new(),
            echoes: BTreeMap::new(),
        })
    }

    /// Collects the replies that have arrived since the last round, and reads the kernel's state. Doesn't wait for
    /// outstanding replies.
    pub fn read_round(&mut self, socket: &NeighborAnnouncer, round: &HealthRound) -> HealthReadings {
        self.read_answers();
        self.read_echoes();
        self.pending_echoes.clear();

        let is_off = |(family, name): &&(Family, String)| host_reader::is_forwarding_off(*family, name);
        let probe_firewall = self.probe_firewall;
        let read_host = |(family, query): (&Family, &HostQuery)| {
            let firewall = query.probes_firewall.then(|| probe_firewall(socket, *family, query));
            (*family, host_reader::read_host(*family, query, firewall.flatten()))
        };
        let read_traffic = || host_reader::read_traffic(&round.interfaces);
        HealthReadings {
            answers: std::mem::take(&mut self.answers),
            echoes: std::mem::take(&mut self.echoes),
            active_links: self.read_active_links(round.listens_to_all),
            not_forwarding: round.interfaces.iter().filter(is_off).cloned().collect(),
            hosts: round.hosts.iter().map(read_host).collect(),
            traffic: round.reads_traffic.then(read_traffic).unwrap_or_default(),
        }
    }

    /// Sends the ARP, NDP and echo requests for one round of health checks. A packet that cannot be sent counts as
    /// lost.
    pub fn send_requests(&mut self, socket: &NeighborAnnouncer, round: &HealthRound) {
        for request in &round.requests {
            let (link, mac) = (request.link, request.own_mac);
            let known_mac = self.macs.insert((link, request.ip), None).flatten();
            let to = known_mac.filter(|_| request.ip != BEACON_ADDRESS);
            let _ = match (request.own_ip, request.ip) {
                (IpAddr::V4(own), IpAddr::V4(ip)) => socket.try_send(link, &arp_request(mac, own, ip, to)),
                (IpAddr::V6(own), IpAddr::V6(ip)) => socket.try_send(link, &solicitation(mac, own, ip, to)),
                _ => continue,
            };
        }

        for echo in &round.echoes {
            let headers_len = if echo.ip.is_ipv4() { 28 } else { 48 };
            let long_len = (echo.long_len as usize).saturating_sub(headers_len).max(PACKET_LEN);
            let short = (0..echo.count.short).map(|_| (PACKET_LEN, EchoCount::ONE_SHORT));
            let long = (0..echo.count.long).map(|_| (long_len, EchoCount::ONE_LONG));
            for (length, count) in short.chain(long) {
                self.send_echo(&echo.node, echo.ip, length);
                self.pending_echoes.insert(self.sequence, (echo.ip, count));
            }
        }
    }

    fn send_echo(&mut self, node: &str, ip: IpAddr, length: usize) {
        self.sequence += 1;
        let packet = DetectorPacket {
            kind: PacketKind::Probe(Duration::ZERO),
            has_taken_over: false,
            session: self.session,
            sequence: self.sequence,
            node: node_id(node),
        };
        let mut bytes = packet.encode(&self.keys).to_vec();
        bytes.resize(length, 0);
        if let Some(socket) = self.udp_sockets.get(&Family::of(ip)) {
            let _ = self.sources.send_to(socket, &bytes, (ip, DETECTOR_PORT).into());
        }
    }

    /// Sends the requests in `round` outside the regular schedule, and returns whether any of them gets a reply within
    /// `wait`. These extra echo probes aren't included in the packet loss counts.
    pub async fn ask_hosts(&mut self, socket: &NeighborAnnouncer, round: &HealthRound, wait: Duration) -> bool {
        self.read_answers();
        self.read_echoes();
        let first = self.sequence + 1;
        self.send_requests(socket, round);
        self.pending_echoes
            .range_mut(first..)
            .for_each(|(_, (_, count))| *count = EchoCount::default());

        let deadline = Instant::now() + wait;
        loop {
            let is_late = Instant::now() >= deadline;
            let answers = self.read_answers();
            let is_answered = |request: &NeighborRequest| answers.contains(&(request.link, request.ip));
            let has_answer = round.requests.iter().any(is_answered) || self.read_echoes() >= Some(first);
            if has_answer || is_late {
                return has_answer;
            }
            let sockets = self
                .answer_listeners
                .iter()
                .map(AsFd::as_fd)
                .chain(self.udp_sockets.values().map(AsFd::as_fd));
            let _ = timeout_at(deadline, wait_for_any(sockets)).await;
        }
    }

    /// Returns the hosts that have replied since the last call.
    fn read_answers(&mut self) -> BTreeSet<LinkAddress> {
        let mut answers = BTreeSet::new();
        for (link, ip, mac) in read_claims(&self.answer_listeners) {
            self.macs.entry((link, ip)).and_modify(|known| *known = Some(mac));
            answers.insert((link, ip));
        }
        self.answers.extend(&answers);
        answers
    }

    /// Counts the echo replies from peers, and returns the highest sequence number among them.
    fn read_echoes(&mut self) -> Option<u64> {
        let mut highest = None;
        let mut buffer = [0; PACKET_LEN];
        for socket in self.udp_sockets.values() {
            for _ in 0..MAX_FRAMES_PER_READ {
                let Ok(PACKET_LEN) = socket.recv(&mut buffer) else {
                    break;
                };
                let packet = DetectorPacket::decode(&buffer, &self.keys);
                let answer = packet.filter(|it| it.session == self.session && matches!(it.kind, PacketKind::Answer(_)));
                let pending = answer.and_then(|it| self.pending_echoes.remove_entry(&it.sequence));
                if let Some((sequence, (ip, count))) = pending {
                    let total = self.echoes.entry(ip).or_default();
                    (total.short, total.long) = (total.short + count.short, total.long + count.long);
                    highest = highest.max(Some(sequence));
                }
            }
        }
        highest
    }

    fn read_active_links(&mut self, keeps_listening: bool) -> BTreeSet<u32> {
        if !keeps_listening {
            self.all_listeners.clear();
        } else if self.all_listeners.is_empty() {
            self.all_listeners
                .extend([true, false].into_iter().flat_map(ClaimListener::open));
        }
        read_claims(&self.all_listeners).map(|(link, ..)| link).collect()
    }
}

fn read_claims(listeners: &[ClaimListener]) -> impl Iterator<Item = (u32, IpAddr, Mac)> {
    listeners.iter().flat_map(|it| it.read_claims(MAX_FRAMES_PER_READ))
}
