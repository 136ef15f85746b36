//! Chooses the source IP for probes and alerts.
//!
//! Peers drop packets from addresses that aren't on their allowlist. The kernel can pick such an address if the route
//! to a peer uses a NIC that neither the Node nor the LBNodeAgent refers to.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, PoisonError, RwLock};

use ipnet::IpNet;
use nix::libc::{IP_PKTINFO, IPPROTO_IP, IPPROTO_IPV6, IPV6_PKTINFO};
use socket2::{MsgHdr, SockRef};

use crate::allowlist::PeerAllowlist;
use crate::gossip::kernel_source_address;

/// Clones share their state. The default value always lets the kernel choose the source IP.
#[derive(Clone, Debug, Default)]
pub struct SourceSelector {
    /// This agent's allowlist, which includes its own node. All agents build the same list, so it shows which source
    /// IPs the peers accept.
    allowlist: PeerAllowlist,
    published: Arc<RwLock<BTreeSet<IpNet>>>,
}

impl SourceSelector {
    pub fn new(allowlist: PeerAllowlist) -> Self {
        Self {
            allowlist,
            published: Arc::default(),
        }
    }

    /// Sets the addresses that this node gossips.
    pub fn set_published(&self, addresses: BTreeSet<IpNet>) {
        *self.published.write().unwrap_or_else(PoisonError::into_inner) = addresses;
    }

    /// Sends a datagram from a source IP that the peer accepts, if this node has one.
    ///
    /// # Errors
    /// Fails if the kernel can't send the datagram from any address.
    pub fn send_to(&self, socket: &UdpSocket, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        // If the selected address has just been removed, fall back to the kernel's choice.
        let sent = self
            .select_source(to.ip())
            .and_then(|source| send_from(socket, source, bytes, to).ok());
        sent.map_or_else(|| socket.send_to(bytes, to), Ok)
    }

    /// Returns a source IP only if peers would reject the kernel's choice. Otherwise the kernel's choice is better,
    /// because it matches the routes and the network's source filters.
    fn select_source(&self, to: IpAddr) -> Option<IpAddr> {
        let source = {
            let published = self.published.read().unwrap_or_else(PoisonError::into_inner);
            let in_family = published.iter().filter(|own| own.addr().is_ipv4() == to.is_ipv4());
            in_family.min_by_key(|own| !own.contains(&to))?.addr()
        };
        let is_refused = !self.allowlist.allows_subnet(kernel_source_address(to).ok()?);
        is_refused.then_some(source)
    }
}

fn send_from(socket: &UdpSocket, source: IpAddr, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
    // Build a `struct in_pktinfo` or `struct in6_pktinfo` with the interface index set to 0.
    let (level, kind, info) = match source {
        IpAddr::V4(ip) => (IPPROTO_IP, IP_PKTINFO, [[0; 4], ip.octets(), [0; 4]].concat()),
        IpAddr::V6(ip) => (IPPROTO_IPV6, IPV6_PKTINFO, [&ip.octets()[..], &[0; 4]].concat()),
    };

    // Prepend a `struct cmsghdr` (see `cmsg(3)`).
    let level_and_kind = [level, kind].map(i32::to_ne_bytes).concat();
    let length = size_of::<usize>() + level_and_kind.len() + info.len();
    let control = [&length.to_ne_bytes()[..], &level_and_kind, &info].concat();

    let (to, buffers) = (to.into(), [IoSlice::new(bytes)]);
    let message = MsgHdr::new().with_addr(&to).with_buffers(&buffers);
    SockRef::from(socket).sendmsg(&message.with_control(&control), 0)
}
