//! The sockets that hold this process's IPv6 anycast addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv6Addr};

use decisions::placement::kernel::KernelAddress;
use nix::errno::Errno;
use nix::sys::socket::setsockopt;
use nix::{libc, setsockopt_impl, sockopt_impl};
use socket2::{Domain, Socket, Type};

sockopt_impl!(
    JoinAnycast,
    SetOnly,
    libc::IPPROTO_IPV6,
    libc::IPV6_JOIN_ANYCAST,
    libc::ipv6_mreq
);
sockopt_impl!(
    LeaveAnycast,
    SetOnly,
    libc::IPPROTO_IPV6,
    libc::IPV6_LEAVE_ANYCAST,
    libc::ipv6_mreq
);

/// The anycast addresses that this process has joined.
#[derive(Debug, Default)]
pub(super) struct AnycastAddresses {
    /// `net.core.optmem_max` limits each socket, by default to 640 addresses before Linux 6.8.
    sockets: Vec<Socket>,
    /// Keyed by the link that has the /128, and the VIP.
    joined: BTreeMap<(u32, IpAddr), Membership>,
}

#[derive(Clone, Copy, Debug)]
struct Membership {
    ip: Ipv6Addr,
    uplink: u32,
    /// An index into [`AnycastAddresses::sockets`].
    socket: usize,
}

impl AnycastAddresses {
    /// The uplink on which an address has been joined.
    pub(super) fn uplink_of(&self, link: u32, ip: IpAddr) -> Option<u32> {
        self.joined.get(&(link, ip)).map(|membership| membership.uplink)
    }

    pub(super) fn join(&mut self, link: u32, ip: Ipv6Addr, uplink: u32) -> io::Result<()> {
        let request = membership_request(ip, uplink);
        let attempts = self
            .sockets
            .iter()
            .map(|socket| setsockopt(socket, JoinAnycast, &request));
        let socket = if let Some((index, result)) = attempts.enumerate().find(|(_, it)| *it != Err(Errno::ENOMEM)) {
            result?;
            index
        } else {
            let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
            setsockopt(&socket, JoinAnycast, &request)?;
            self.sockets.push(socket);
            self.sockets.len() - 1
        };

        self.joined.insert((link, ip.into()), Membership { ip, uplink, socket });
        Ok(())
    }

    /// Does nothing unless the address has been joined.
    pub(super) fn leave(&mut self, link: u32, ip: IpAddr) {
        if let Some(Membership { ip, uplink, socket }) = self.joined.remove(&(link, ip))
            && let Some(socket) = self.sockets.get(socket)
            && let Err(error) = setsockopt(socket, LeaveAnycast, &membership_request(ip, uplink))
        {
            tracing::warn!(vip = %ip, %error, "cannot leave an anycast address");
        }
    }

    /// Fills in the `anycast_link` of the node's addresses. If a VIP has expired or another program has removed it,
    /// this also ends its anycast address.
    pub(super) fn reconcile(&mut self, addresses: &mut [KernelAddress]) {
        let mut missing: BTreeSet<(u32, IpAddr)> = self.joined.keys().copied().collect();
        for address in addresses {
            address.anycast_link = self.uplink_of(address.link, address.ip);
            missing.remove(&(address.link, address.ip));
        }
        for (link, ip) in missing {
            self.leave(link, ip);
        }
    }
}

const fn membership_request(ip: Ipv6Addr, uplink: u32) -> libc::ipv6_mreq {
    libc::ipv6_mreq {
        ipv6mr_multiaddr: libc::in6_addr { s6_addr: ip.octets() },
        ipv6mr_interface: uplink,
    }
}
