//! Subscribes to the kernel's netlink notifications. It only signals that something changed unexpectedly, and not what
//! changed.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use decisions::placement::kernel::KernelAddress;
use nix::errno::Errno;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkBuffer, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use tokio::sync::Notify;

use super::address_cache::AddressCache;
use super::parse;

/// Message types from `linux/rtnetlink.h`.
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_NEWADDR: u16 = 20;
const RTM_DELADDR: u16 = 21;
/// The requested receive buffer size in bytes, for bursts of notifications. The kernel caps it at `net.core.rmem_max`.
const RECEIVE_BUFFER_SIZE: i32 = 4 * 1024 * 1024;
/// The delay before a failed socket is reopened.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// A netlink socket that is subscribed to link, address and route changes.
pub(super) struct NotificationSocket(TokioSocket);

impl NotificationSocket {
    /// Opens the socket. Notifications are queued from this point on.
    pub(super) fn open() -> io::Result<Self> {
        let groups = [
            MulticastGroup::Link,
            MulticastGroup::Ipv4Ifaddr,
            MulticastGroup::Ipv6Ifaddr,
            MulticastGroup::Ipv4Route,
            MulticastGroup::Ipv6Route,
        ];

        let mut socket = TokioSocket::new(NETLINK_ROUTE)?;
        let mask = groups.iter().fold(0, |mask, group| mask | 1 << (*group as u32 - 1));
        let inner = socket.socket_mut();
        let _ = inner.set_rx_buf_sz(RECEIVE_BUFFER_SIZE);
        inner.bind(&SocketAddr::new(0, mask))?;
        Ok(Self(socket))
    }

    /// Runs forever, and signals `changed` after every relevant change.
    pub(super) async fn run(mut self, changed: Arc<Notify>, cache: Arc<AddressCache>) {
        loop {
            match self.0.recv_from_full().await {
                Ok((datagram, _)) => {
                    if needs_resync(&datagram, &cache) {
                        changed.notify_one();
                    }
                }
                // The buffer overflowed and notifications were lost, so request a new snapshot.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {
                    tracing::debug!("kernel notifications dropped, resync");
                    changed.notify_one();
                }
                Err(error) => {
                    tracing::warn!(%error, "kernel notifications broken, subscribing again");
                    self = Self::reopen().await;
                    changed.notify_one();
                }
            }
        }
    }

    async fn reopen() -> Self {
        loop {
            tokio::time::sleep(REOPEN_DELAY).await;
            match Self::open() {
                Ok(socket) => return socket,
                Err(error) => tracing::warn!(%error, "cannot subscribe to kernel notifications"),
            }
        }
    }
}

/// Whether a datagram reports a change that would affect a snapshot, and that the agent didn't make itself. Only
/// default routes count, because a node with a routing daemon has thousands of other routes. A message that can't be
/// parsed counts as a change.
fn needs_resync(datagram: &[u8], cache: &AddressCache) -> bool {
    let mut is_relevant = false;
    let mut rest = datagram;
    while !rest.is_empty() {
        let Ok(message) = NetlinkBuffer::new_checked(rest) else {
            return true;
        };
        let kind = message.message_type();
        is_relevant |= match kind {
            // The second byte of `struct rtmsg` is the prefix length of the destination.
            RTM_NEWROUTE | RTM_DELROUTE => message.payload().get(1).is_none_or(|prefix_len| *prefix_len == 0),
            RTM_NEWADDR | RTM_DELADDR => match parse_address(rest) {
                Some(address) if kind == RTM_NEWADDR => cache.record_new_address(&address),
                Some(address) => cache.record_deleted_address(&address),
                None => true,
            },
            _ => true,
        };
        let length = usize::try_from(message.length()).unwrap_or(rest.len());
        rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
    }
    is_relevant
}

/// Parses the first netlink message in `message` as an address.
fn parse_address(message: &[u8]) -> Option<KernelAddress> {
    let message = NetlinkMessage::<RouteNetlinkMessage>::deserialize(message).ok()?;
    match message.payload {
        NetlinkPayload::InnerMessage(
            RouteNetlinkMessage::NewAddress(message) | RouteNetlinkMessage::DelAddress(message),
        ) => parse::address(&message),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Length of `struct nlmsghdr` (`linux/netlink.h`), in bytes.
    const NLMSG_HDRLEN: usize = 16;

    fn message(kind: u16, payload: &[u8]) -> Vec<u8> {
        let length = u32::try_from(NLMSG_HDRLEN + payload.len()).unwrap();
        let mut bytes = length.to_ne_bytes().to_vec();
        bytes.extend(kind.to_ne_bytes());
        bytes.extend([0; 10]);
        bytes.extend(payload);
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        bytes
    }

    #[test]
    fn only_default_routes_cause_resync() {
        let default = [2, 0, 0, 0, 254, 3, 0, 1, 0, 0, 0, 0];
        let other = [2, 24, 0, 0, 254, 3, 0, 1, 0, 0, 0, 0, 9];
        let rows: [(&str, Vec<u8>, bool); 8] = [
            ("nothing", vec![], false),
            ("a default route", message(RTM_NEWROUTE, &default), true),
            ("a default route gone", message(RTM_DELROUTE, &default), true),
            ("another route", message(RTM_NEWROUTE, &other), false),
            ("a link", message(16, &[0; 16]), true),
            (
                "a default route behind another one",
                [message(RTM_NEWROUTE, &other), message(RTM_NEWROUTE, &default)].concat(),
                true,
            ),
            ("too short to tell", vec![1, 2, 3], true),
            ("a length of nought", vec![0; 32], true),
        ];

        for (name, datagram, expected) in rows {
            assert_eq!(needs_resync(&datagram, &AddressCache::default()), expected, "{name}");
        }
    }
}
