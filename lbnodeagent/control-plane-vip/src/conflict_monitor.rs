//! Detects other hosts that use the control-plane VIP. It probes before this node takes the VIP, and listens for their
//! announcements afterwards.
//!
//! If a firewall or a wrong key blocks the beacons, two holders only see each other's announcements. As in RFC 5227
//! section 2.4, one of them then defends the VIP with an announcement, and the other gives it up.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use decisions::Uptime;
use futures::FutureExt;
use futures::future::LocalBoxFuture;
use linux::conflict_probe::{ConflictProbeParams, find_foreign_hosts};
use linux::kernel::VipAddress;
use linux::neighbor::claim_listener::ClaimListener;
use linux::neighbor::{Mac, NeighborAnnouncer, format_mac};
use tokio::time::sleep;

use crate::RETRY_DELAY;
use crate::election::{Election, NodeRole};
use crate::holder_monitor::DETECTOR_PORT;
use crate::peer_link::BEACON_PORT;
use crate::segment::{Segment, SegmentState};

/// How long a foreign host is reported as a conflict after it has announced the VIP.
const CLAIM_RETENTION: Duration = Duration::from_mins(1);
/// How long this node waits before it gives up a VIP that a foreign host has announced, because that host may turn out
/// to be a peer. This only applies until a peer has accepted this node as the holder.
const GIVE_UP_DELAY: Duration = Duration::from_secs(1);
/// The minimum time between defensive announcements, so that two holders can't flood the link by answering each other.
const DEFEND_INTERVAL: Duration = Duration::from_secs(1);
const MAX_CLAIMS_PER_STEP: usize = 1024;
/// A repeated probe is delayed by a random time up to this value. Nodes that can't exchange beacons mistake each
/// other's probes for claims, so they must not keep probing at the same moment.
const MAX_PROBE_PAUSE_MILLIS: u64 = 2000;

/// The VIP that a foreign host is using, and that host's MAC address.
type ForeignHost = (IpAddr, Mac);

pub(crate) struct ConflictMonitor {
    segment: Segment,
    announcer: Arc<NeighborAnnouncer>,
    listeners: Vec<ClaimListener>,
    probe: Option<LocalBoxFuture<'static, Option<ForeignHost>>>,
    /// The conflicting host, and when it was detected.
    foreign_host: Option<(ForeignHost, Uptime)>,
    next_defense_at: Uptime,
}

impl ConflictMonitor {
    pub(crate) fn open(segment: &Segment, addresses: &[IpAddr], announcer: Arc<NeighborAnnouncer>) -> io::Result<Self> {
        let listeners = addresses.iter().map(|ip| ClaimListener::open_unsolicited(ip.is_ipv4()));
        Ok(Self {
            segment: segment.clone(),
            announcer,
            listeners: listeners.collect::<io::Result<_>>()?,
            probe: None,
            foreign_host: None,
            next_defense_at: Uptime::ZERO,
        })
    }

    /// Waits for the running probe's result, which should be passed to [`Self::finish_probe`]. This method is
    /// cancel-safe.
    pub(crate) async fn probe_result(&mut self) -> Option<ForeignHost> {
        match &mut self.probe {
            Some(probe) => probe.await,
            None => std::future::pending().await,
        }
    }

    pub(crate) fn finish_probe(&mut self, now: Uptime, result: Option<ForeignHost>, election: &mut Election) {
        self.probe = None;
        self.foreign_host = result.map(|host| (host, now));
        if result.is_none() {
            election.handle_free_address(now);
        }
    }

    /// Processes the announcements received since the last step, and returns whether to defend the VIP. `held` are the
    /// VIPs that this node had during that time, and `node_macs` are the MAC addresses of this node and its peers.
    pub(crate) fn handle_claims(
        &mut self,
        now: Uptime,
        election: &mut Election,
        held: &[VipAddress],
        node_macs: &BTreeSet<Mac>,
    ) -> bool {
        let mut is_contested = false;
        let listeners = self.listeners.iter();
        for (link, ip, mac) in listeners.flat_map(|listener| listener.read_claims(MAX_CLAIMS_PER_STEP)) {
            if mac != self.segment.mac && held.iter().any(|vip| (vip.link, vip.ip) == (link, ip)) {
                is_contested = true;
                if !node_macs.contains(&mac) {
                    self.foreign_host.get_or_insert(((ip, mac), now));
                }
            }
        }

        // Forget the foreign host if its claim has expired, if this node follows another holder, or if the host turns
        // out to be a peer.
        let status = election.status();
        self.foreign_host.take_if(|((_, mac), at)| {
            now >= *at + CLAIM_RETENTION || status.follows.is_some() || node_macs.contains(mac)
        });

        if status.role != NodeRole::Holder {
            return false;
        }
        if let Some((_, at)) = self.foreign_host.filter(|_| status.term == 0) {
            if now >= at + GIVE_UP_DELAY {
                election.restart(now);
            }
            return false;
        }

        let should_defend = is_contested && now >= self.next_defense_at;
        if should_defend {
            self.next_defense_at = now + DEFEND_INTERVAL;
        }
        should_defend
    }

    /// Starts or cancels the conflict probe, depending on whether the election is waiting for one.
    pub(crate) fn update_probe(
        &mut self,
        now: Uptime,
        election: &Election,
        state: &SegmentState,
        node_macs: BTreeSet<Mac>,
    ) {
        if !election.needs_conflict_check(now) {
            self.probe = None;
        } else if self.probe.is_none() {
            let targets = state.vips.iter().map(|vip| self.segment.announce_target(vip.ip));
            let params = ConflictProbeParams {
                targets: targets.collect(),
                // Ignore the peers, which are probing at the same time. If one of them has the VIP, its beacons will
                // say so.
                local_macs: node_macs,
                ..ConflictProbeParams::default()
            };
            let probe = find_foreign_host(Arc::clone(&self.announcer), params, self.foreign_host.is_some());
            self.probe = Some(probe.boxed_local());
        }
    }

    pub(crate) fn describe_conflict(&self, election: &Election, state: &SegmentState) -> Option<String> {
        if let Some((ip, interface)) = &state.foreign {
            return Some(format!(
                "another program has added {ip} to {interface} on this node: stop it (kube-vip, keepalived) and remove \
                 the address, or choose another address"
            ));
        }
        if let Some((peer, _)) = election.peers().find(|(_, peer)| peer.role == NodeRole::Blocked) {
            return Some(format!(
                "another program on the node {peer} has the address: see the log there"
            ));
        }

        let ((ip, mac), _) = self.foreign_host?;
        Some(format!(
            "the host {} has {ip}: choose an unused address. If that host runs api-address too, open UDP ports \
             {BEACON_PORT} and {DETECTOR_PORT} between the nodes, and give all the same --key-file",
            format_mac(mac)
        ))
    }
}

async fn find_foreign_host(
    announcer: Arc<NeighborAnnouncer>,
    params: ConflictProbeParams,
    is_repeated: bool,
) -> Option<ForeignHost> {
    if is_repeated {
        let pause = getrandom::u64().unwrap_or_default() % MAX_PROBE_PAUSE_MILLIS;
        sleep(Duration::from_millis(pause)).await;
    }
    loop {
        match find_foreign_hosts(&announcer, &params).await {
            Ok(hosts) => return hosts.into_iter().next(),
            Err(error) => tracing::warn!(%error, "cannot check whether another host has the address"),
        }
        sleep(RETRY_DELAY).await;
    }
}
