//! Subscribes to the kernel's netlink notifications, and signals that something changed unexpectedly.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::{NetlinkBuffer, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::RouteNetlinkMessage::{
    self, DelAddress, DelLink, DelRoute, NewAddress, NewLink, NewRoute,
};
use rtnetlink::sys::protocols::NETLINK_ROUTE;
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use tokio::sync::{Mutex, Notify, mpsc};
use tokio::time::{Instant, interval_at};

use super::address_cache::AddressCache;
use super::batch_socket::split_messages;
use super::link_tracker::{LinkTracker, Notification};
use super::parse;

/// Message types from `linux/rtnetlink.h`.
const RTM_NEWLINK: u16 = 16;
const RTM_DELLINK: u16 = 17;
const RTM_NEWROUTE: u16 = 24;
const RTM_DELROUTE: u16 = 25;
const RTM_NEWNEXTHOP: u16 = 104;
/// The address family of messages about a bridge port's state, from `linux/socket.h`.
const AF_BRIDGE: u8 = 7;
/// The requested receive buffer size in bytes, for bursts of notifications. The kernel caps it at `net.core.rmem_max`.
const RECEIVE_BUFFER_SIZE: i32 = 4 * 1024 * 1024;
/// The delay before a failed socket is reopened.
const REOPEN_DELAY: Duration = Duration::from_secs(1);

/// Which route changes are reported. A node with a routing daemon has thousands of other routes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WatchedRoutes {
    Default,
    /// Default routes, and routes without a gateway.
    DefaultAndDirect,
}

impl WatchedRoutes {
    /// The longest time between scans. The kernel reports every new route, but not every route that it removes.
    const fn max_scan_interval(self) -> Duration {
        match self {
            Self::Default => Duration::from_mins(5),
            // An outdated route only keeps a BGP neighbor configured, and scans are most of an idle sidecar's work.
            Self::DefaultAndDirect => Duration::from_hours(1),
        }
    }
}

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
            // Deleting a nexthop object silently removes the IPv4 routes that use it.
            MulticastGroup::Nexthop,
        ];

        let mut socket = TokioSocket::new(NETLINK_ROUTE)?;
        let mask = groups.iter().fold(0, |mask, group| mask | 1 << (*group as u32 - 1));
        let inner = socket.socket_mut();
        let _ = inner.set_rx_buf_sz(RECEIVE_BUFFER_SIZE);
        inner.bind(&SocketAddr::new(0, mask))?;
        Ok(Self(socket))
    }

    /// Runs forever, and signals `changed` after every relevant change.
    ///
    /// A snapshot locks `tracker`, so the changes that occur during a snapshot are compared with its result. Until
    /// then they are queued here, because the socket's buffer would overflow.
    pub(super) async fn run(
        self,
        routes: WatchedRoutes,
        changed: Arc<Notify>,
        cache: Arc<AddressCache>,
        tracker: Arc<Mutex<LinkTracker>>,
    ) {
        let (tx, mut rx) = mpsc::unbounded_channel();
        let handle_all = async {
            let interval = routes.max_scan_interval();
            let mut scans = interval_at(Instant::now() + interval, interval);
            loop {
                let notification = tokio::select! {
                    Some(notification) = rx.recv() => notification,
                    _ = scans.tick() => Notification::Other,
                };
                if tracker.lock().await.handle_notification(&notification, &cache) {
                    changed.notify_one();
                }
            }
        };
        tokio::join!(self.receive_all(routes, tx), handle_all);
    }

    async fn receive_all(mut self, routes: WatchedRoutes, tx: mpsc::UnboundedSender<Notification>) {
        loop {
            let notifications = match self.0.recv_from_full().await {
                Ok((datagram, _)) => parse_datagram(&datagram, routes),
                // The buffer overflowed and notifications were lost, so request a new snapshot.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => {
                    tracing::debug!("kernel notifications dropped, resync");
                    vec![Notification::Other]
                }
                Err(error) => {
                    tracing::warn!(%error, "kernel notifications broken, subscribing again");
                    self = Self::reopen().await;
                    vec![Notification::Other]
                }
            };

            for notification in notifications {
                let _ = tx.send(notification);
            }
            // Reading a socket that is never empty doesn't yield to the other tasks.
            tokio::task::consume_budget().await;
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

fn parse_datagram(datagram: &[u8], routes: WatchedRoutes) -> Vec<Notification> {
    let mut notifications = Vec::new();
    let mut parsed_bytes = 0;
    for message in split_messages(datagram) {
        let is_watched = is_watched(&message, routes);
        let bytes = message.into_inner();
        parsed_bytes += bytes.len().next_multiple_of(4);
        if is_watched {
            notifications.extend(parse_notification(bytes));
        }
    }

    if parsed_bytes < datagram.len() {
        notifications.push(Notification::Other);
    }
    notifications
}

/// Whether a message is worth parsing, judging by its header.
fn is_watched(message: &NetlinkBuffer<&[u8]>, routes: WatchedRoutes) -> bool {
    match message.message_type() {
        RTM_NEWROUTE | RTM_DELROUTE => routes == WatchedRoutes::DefaultAndDirect || parse::may_be_default(message),
        // The first byte of `struct ifinfomsg` is the address family.
        RTM_NEWLINK | RTM_DELLINK => message.payload().first() != Some(&AF_BRIDGE),
        RTM_NEWNEXTHOP => false,
        _ => true,
    }
}

/// Returns `None` for a route that is neither a default route nor a direct one.
fn parse_notification(message: &[u8]) -> Option<Notification> {
    let payload = NetlinkMessage::<RouteNetlinkMessage>::deserialize(message).map(|message| message.payload);
    let Ok(NetlinkPayload::InnerMessage(message)) = payload else {
        return Some(Notification::Other);
    };

    Some(match message {
        NewLink(link) => Notification::NewLink(parse::link(&link)),
        DelLink(link) => Notification::DeletedLink(link.header.index),
        NewAddress(address) => parse::address(&address).map_or(Notification::Other, Notification::NewAddress),
        DelAddress(address) => parse::address(&address).map_or(Notification::Other, Notification::DeletedAddress),
        NewRoute(route) | DelRoute(route) if route.header.destination_prefix_length > 0 => {
            Notification::DirectRoute(parse::direct_link(&route)?)
        }
        _ => Notification::Other,
    })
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
            let notifications = parse_datagram(&datagram, WatchedRoutes::Default);
            assert_eq!(!notifications.is_empty(), expected, "{name}");
        }
    }
}
