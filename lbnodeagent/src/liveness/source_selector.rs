//! The source address of probes and alerts.
//!
//! Peers refuse packets from addresses outside their allowlist. The kernel chooses such an address if its route to a peer
//! leaves by a card that neither the Node nor the LBNodeAgent names.

use std::collections::BTreeSet;
use std::io::{self, IoSlice};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, PoisonError, RwLock};

use ipnet::IpNet;
use nix::libc::{IP_PKTINFO, IPPROTO_IP, IPPROTO_IPV6, IPV6_PKTINFO};
use socket2::{MsgHdr, SockRef};

use super::allowlist::PeerAllowlist;
use super::members::kernel_source_address;

/// Clones share their state. The default leaves every choice to the kernel.
#[derive(Clone, Debug, Default)]
pub struct SourceSelector {
    /// All agents have the same list, and it includes this node.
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

    /// Sends a datagram from an address that the peer accepts, if this node has one.
    ///
    /// # Errors
    /// If the kernel sends nothing.
    pub fn send_to(&self, socket: &UdpSocket, bytes: &[u8], to: SocketAddr) -> io::Result<usize> {
        // The published address may just have gone.
        let sent = self
            .select_source(to.ip())
            .and_then(|source| send_from(socket, source, bytes, to).ok());
        sent.map_or_else(|| socket.send_to(bytes, to), Ok)
    }

    /// `None` keeps the kernel's choice, which suits the routes and the network's filters.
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
    // `struct in_pktinfo` and `struct in6_pktinfo`, each without an interface.
    let (level, kind, info) = match source {
        IpAddr::V4(ip) => (IPPROTO_IP, IP_PKTINFO, [[0; 4], ip.octets(), [0; 4]].concat()),
        IpAddr::V6(ip) => (IPPROTO_IPV6, IPV6_PKTINFO, [&ip.octets()[..], &[0; 4]].concat()),
    };

    // `struct cmsghdr` (`cmsg(3)`).
    let level_and_kind = [level, kind].map(i32::to_ne_bytes).concat();
    let length = size_of::<usize>() + level_and_kind.len() + info.len();
    let control = [&length.to_ne_bytes()[..], &level_and_kind, &info].concat();

    let (to, buffers) = (to.into(), [IoSlice::new(bytes)]);
    let message = MsgHdr::new().with_addr(&to).with_buffers(&buffers);
    SockRef::from(socket).sendmsg(&message.with_control(&control), 0)
}
