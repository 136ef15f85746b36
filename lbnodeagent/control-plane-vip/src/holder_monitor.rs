//! Detects when the holder has failed, using the same failure detector as the node agent.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
use futures::FutureExt;
use futures::future::{BoxFuture, OptionFuture, select_all};
use liveness::allowlist::PeerAllowlist;
use liveness::detector::{
    DetectorConfig, DetectorHandle, NeighborProbeParams, PeerState, PeerStates, ProbeAssignment, ProbeConfig,
    ProbeMode, ProbeTarget,
};
use liveness::gossip::GossipKeys;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::election::Election;
use crate::flags::ControlPlaneVipFlags;
use crate::peer_link::{PeerLink, open_link_socket};
use crate::segment::Segment;

pub(crate) const DETECTOR_PORT: u16 = 7938;
const PORT_CHECK_INTERVAL: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct HolderMonitor {
    segment: Segment,
    /// The control-plane VIP and the API server's port.
    server: SocketAddr,
    check_ports: Vec<u16>,
    detector: DetectorHandle,
    peer_states: watch::Receiver<PeerStates>,
    allowlist: PeerAllowlist,
    targets: ProbeAssignment,
    /// A holder whose `api-address` process is gone, and a future that completes when one of the holder's required
    /// ports closes too. Without this check, the other nodes would have to wait for the VIP to expire.
    port_check: Option<(IpAddr, BoxFuture<'static, ()>)>,
    closed_holder: Option<IpAddr>,
}

impl HolderMonitor {
    pub(crate) fn start(segment: &Segment, flags: &ControlPlaneVipFlags, keys: GossipKeys) -> anyhow::Result<Self> {
        let node = segment.own_address.addr();
        let config = DetectorConfig::new(node.to_string(), keys);
        let socket = open_link_socket(segment, DETECTOR_PORT)?;
        let detector = DetectorHandle::start_with_sockets(&config, vec![(Family::of(node), socket)])?;

        Ok(Self {
            segment: segment.clone(),
            server: SocketAddr::new(flags.addresses.first, flags.port),
            check_ports: flags.check_ports.clone(),
            peer_states: detector.peer_states(),
            detector,
            allowlist: config.allowlist,
            targets: ProbeAssignment::new(),
            port_check: None,
            closed_holder: None,
        })
    }

    /// Waits until there is a new result. This method is cancel-safe.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.peer_states.changed() => {}
            Some(()) = OptionFuture::from(self.port_check.as_mut().map(|(_, check)| check)) => {
                self.closed_holder = self.port_check.take().map(|(holder, _)| holder);
            }
            else => std::future::pending().await,
        }
    }

    pub(crate) fn pass_results(&mut self, now: Uptime, election: &mut Election) {
        for (target, state) in &*self.peer_states.borrow_and_update() {
            if self.targets.contains_key(target) {
                election.handle_holder_state(now, target.address, *state);
            }
        }
        if let Some(holder) = self.closed_holder.take() {
            election.handle_closed_holder(holder);
        }
    }

    /// Points the failure detector at the current holder. The detector probes the holder's process, and also checks
    /// whether the holder's kernel answers for the VIP.
    pub(crate) fn update(&mut self, now: Uptime, election: &Election, peer_link: &PeerLink) {
        self.allowlist.set(election.peers().map(|(peer, _)| peer).collect());

        let holder = election.status().follows.map(|address| {
            let neighbor_probe = peer_link.peer_mac(address).map(|mac| NeighborProbeParams {
                ip: self.server.ip(),
                mac,
                own_mac: self.segment.mac,
                own_ip: self.segment.own_address.addr(),
            });
            let target = ProbeTarget {
                node: address.to_string(),
                link: self.segment.link,
                address,
            };
            let vip_probe = neighbor_probe.filter(|_| address.is_ipv4()).map(|request| {
                let own_ip = Ipv4Addr::UNSPECIFIED.into();
                (target.link, NeighborProbeParams { own_ip, ..request })
            });
            let config = ProbeConfig {
                neighbor_probe,
                vip_probe,
                mode: ProbeMode::Continuous,
                ..ProbeConfig::default()
            };
            (target, config)
        });
        let targets = ProbeAssignment::from_iter(holder);
        if targets != self.targets {
            self.detector.set_targets(targets.clone());
            self.targets = targets;
        }

        // Late beacons alone prove nothing, because the holder may just be busy. Its failure detector thread would
        // still reply in that case.
        let states = &self.peer_states;
        let is_process_gone = states.borrow().values().any(|state| *state == PeerState::Node);
        let orphan = election.orphaned_holder(now).filter(|_| is_process_gone);
        if orphan != self.port_check.as_ref().map(|(holder, _)| *holder) {
            self.port_check = orphan.map(|holder| (holder, self.wait_for_any_closed_port(holder)));
        }
    }

    fn wait_for_any_closed_port(&self, holder: IpAddr) -> BoxFuture<'static, ()> {
        // Check the extra ports on the VIP itself, because a proxy may listen only there.
        let address = self.server.ip();
        let others = self.check_ports.iter().map(|port| SocketAddr::new(address, *port));
        let checks = others
            .chain([SocketAddr::new(holder, self.server.port())])
            .map(|server| wait_for_closed_port(server).boxed());
        select_all(checks).map(drop).boxed()
    }
}

async fn wait_for_closed_port(server: SocketAddr) {
    loop {
        let result = timeout(CONNECT_TIMEOUT, TcpStream::connect(server)).await;
        if matches!(&result, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused) {
            return;
        }
        sleep(PORT_CHECK_INTERVAL).await;
    }
}
