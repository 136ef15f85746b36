//! The connection to the kernel, how its answers are waited for, and how addresses of ours are marked.

use std::fmt;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, TryStreamExt, pin_mut};
use nix::errno::Errno;
use rtnetlink::Handle;
use rtnetlink::packet_core::{NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload};
use rtnetlink::packet_route::address::AddressMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkExtentMask, LinkMessage};
use rtnetlink::packet_route::route::{RouteHeader, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use rtnetlink::sys::AsyncSocket;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::requests::Requests;
use super::{Address, Snapshot};
use super::{held, parse, watch};

/// Longest time to wait for the kernel's answer. It answers within the system call; only a lost answer takes longer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Receive buffer asked for, in bytes: long lists, and bursts of notifications.
/// `net.core.rmem_max` caps it.
pub(super) const RECEIVE_BUFFER: usize = 4 * 1024 * 1024;

/// Errors between this agent and the kernel.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// No netlink socket could be opened.
    #[error("cannot open a netlink socket")]
    Socket(#[source] io::Error),
    /// The netlink connection has ended; only a new [`Kernel::connect`] helps.
    #[error("the netlink connection is closed")]
    Closed,
    /// The kernel did not answer in 10 s, most likely because its answer was dropped.
    #[error("the kernel did not answer: {0}")]
    Timeout(String),
    /// The kernel said no.
    #[error("the kernel refuses to {what}: {reason}")]
    Refused {
        /// The request, such as "add 10.0.0.5/24 on link 2".
        what: String,
        /// Its reason; told with the error, which users read in one sentence.
        reason: io::Error,
    },
    /// An answer that does not fit the question.
    #[error("unexpected answer from the kernel: {0}")]
    Unexpected(String),
}

impl KernelError {
    pub(super) fn of(what: impl fmt::Display, error: rtnetlink::Error) -> Self {
        match error {
            rtnetlink::Error::RequestFailed => Self::Closed,
            rtnetlink::Error::NetlinkError(message) => Self::refused(what, message.to_io()),
            other => Self::Unexpected(other.to_string()),
        }
    }

    pub(super) fn refused(what: impl fmt::Display, reason: io::Error) -> Self {
        Self::Refused {
            what: what.to_string(),
            reason,
        }
    }

    /// The kernel's errno where it gave one.
    pub fn errno(&self) -> Option<Errno> {
        match self {
            Self::Refused { reason, .. } => reason.raw_os_error().map(Errno::from_raw),
            _ => None,
        }
    }

    pub(super) fn is_any_of(&self, errnos: &[Errno]) -> bool {
        self.errno().is_some_and(|errno| errnos.contains(&errno))
    }
}

/// How an address is marked as ours, in the kernel itself: it outlasts the process and needs no file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mark {
    /// By [`super::ADDRESS_PROTOCOL`].
    Protocol,
    /// By [`super::ADDRESS_METRIC`], where the kernel is too old for that.
    Metric,
}

impl Mark {
    /// The mark that the running kernel keeps. Both are always recognised.
    pub(crate) fn of_this_kernel() -> Self {
        let release = nix::sys::utsname::uname().ok();
        let release = release.as_ref().and_then(|name| name.release().to_str());
        release.map_or(Self::Protocol, Self::of_release)
    }

    /// `IFA_PROTO` came with Linux 5.18, and from 6.4 on the kernel changes it for an IPv4 address that is there already. Earlier ones ignore the
    /// attribute silently, so that an address which another load balancer left would never be marked.
    fn of_release(release: &str) -> Self {
        let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
        match (numbers.next(), numbers.next()) {
            (Some(Ok(major)), Some(Ok(minor))) if (major, minor) < (6, 4) => Self::Metric,
            _ => Self::Protocol,
        }
    }
}

/// A connection to the kernel of the network namespace it was made in. Dropping it ends its tasks.
#[derive(Debug)]
pub struct Kernel {
    pub(super) handle: Handle,
    pub(super) requests: Requests,
    changed: Arc<Notify>,
    pub(super) held: Arc<held::Held>,
    pub(super) mark: Mark,
    tasks: [JoinHandle<()>; 2],
}

impl Drop for Kernel {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Kernel {
    /// Connects to the kernel and subscribes to its changes. Must be called inside a tokio runtime, on a thread that is
    /// in the network namespace wanted: sockets stay where they were opened.
    pub fn connect() -> Result<Self, KernelError> {
        Self::connect_marking(Mark::of_this_kernel())
    }

    /// As [`Kernel::connect`], with a mark of one's choice: tests try that for old kernels on new ones.
    pub fn connect_marking(mark: Mark) -> Result<Self, KernelError> {
        let changed = Arc::new(Notify::new());
        let held = Arc::new(held::Held::default());
        let watcher = watch::Notifications::open().map_err(KernelError::Socket)?;
        let requests = Requests::open().map_err(KernelError::Socket)?;
        let (mut connection, handle, _) = rtnetlink::new_connection().map_err(KernelError::Socket)?;
        let socket = connection.socket_mut().socket_mut();
        // Both are for speed: the kernel then dumps only the table and link asked for, and drops no answer. Neither is
        // needed.
        let _ = socket.set_netlink_get_strict_chk(true);
        let _ = socket.set_rx_buf_sz(i32::try_from(RECEIVE_BUFFER).unwrap_or(i32::MAX));
        let tasks = [
            tokio::spawn(connection),
            tokio::spawn(watcher.run(Arc::clone(&changed), Arc::clone(&held))),
        ];
        Ok(Self {
            handle,
            requests,
            changed,
            held,
            mark,
            tasks,
        })
    }

    /// Resolves when a link, an address or a default route has changed since it last resolved, otherwise than this agent wanted:
    /// what it did itself is no change. Any number of changes in between are one. A notification that the kernel had to drop
    /// (`ENOBUFS`) counts as one.
    ///
    /// Cancel-safe; meant for one waiter.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Links, addresses and default routes as they are now: four dumps, one after the other. Something that changes in
    /// between wakes [`Kernel::changed`].
    pub async fn snapshot(&self) -> Result<Snapshot, KernelError> {
        let passed_over = self.held.passed_over();
        let mut request = LinkMessage::default();
        request
            .attributes
            .push(LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]));
        let links = self.list("list links", &RouteNetlinkMessage::GetLink(request)).await?;
        let links = links.into_iter().filter_map(|message| match message {
            RouteNetlinkMessage::NewLink(link) => Some(parse::link(&link)),
            _ => None,
        });
        let addresses = self.addresses().await?;
        self.held.listed(&addresses);
        if self.held.passed_over() != passed_over {
            // Notifications that were passed over during the listing may be newer than it.
            self.changed.notify_one();
        }
        let mut default_routes = Vec::new();
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            for message in self.routes(family).await? {
                default_routes.extend(parse::default_routes(&message));
            }
        }
        Ok(Snapshot {
            links: links.collect(),
            addresses,
            default_routes,
            withheld: std::collections::BTreeSet::new(),
            stand_ins: Vec::new(),
        })
    }

    /// Returns those of these addresses that this agent added, on any link, as far as is known without a listing.
    pub fn held(&self, ips: impl IntoIterator<Item = IpAddr>) -> Vec<Address> {
        ips.into_iter().flat_map(|ip| self.held.of(ip)).collect()
    }

    pub(super) async fn addresses(&self) -> Result<Vec<Address>, KernelError> {
        let request = RouteNetlinkMessage::GetAddress(AddressMessage::default());
        let addresses = self.list("list addresses", &request).await?.into_iter();
        let addresses = addresses.filter_map(|message| match message {
            RouteNetlinkMessage::NewAddress(address) => parse::address(&address),
            _ => None,
        });
        Ok(addresses.collect())
    }

    pub(super) async fn routes(&self, family: AddressFamily) -> Result<Vec<RouteMessage>, KernelError> {
        let mut message = RouteMessage::default();
        message.header.address_family = family;
        message.header.table = RouteHeader::RT_TABLE_MAIN;
        message.header.kind = RouteType::Unicast;
        let routes = match self.list("list routes", &RouteNetlinkMessage::GetRoute(message)).await {
            // A kernel without the family, or without a route of it yet.
            Err(error) if error.is_any_of(&[Errno::EAFNOSUPPORT, Errno::EOPNOTSUPP, Errno::ENOENT]) => Vec::new(),
            other => other?,
        };
        let routes = routes.into_iter().filter_map(|message| match message {
            RouteNetlinkMessage::NewRoute(route) => Some(route),
            _ => None,
        });
        Ok(routes.collect())
    }

    /// Lists what the kernel has of a kind.
    async fn list(&self, what: &str, request: &RouteNetlinkMessage) -> Result<Vec<RouteNetlinkMessage>, KernelError> {
        whole(async || {
            let mut message = NetlinkMessage::from(request.clone());
            message.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
            let answers = self.handle.clone().request(message);
            let answers = answers.map_err(|error| KernelError::of(what, error))?;
            let answers = answers.map(|message| {
                let is_interrupted = message.header.flags & NLM_F_DUMP_INTR != 0;
                match message.payload {
                    NetlinkPayload::InnerMessage(entry) => Ok((entry, is_interrupted)),
                    NetlinkPayload::Error(error) => Err(rtnetlink::Error::NetlinkError(error)),
                    payload => {
                        let message = NetlinkMessage::new(message.header, payload);
                        Err(rtnetlink::Error::UnexpectedMessage(message))
                    }
                }
            });
            dump(what, answers).await
        })
        .await
    }
}

/// How often something is listed at most. Later changes wake [`Kernel::changed`] anyway.
const LISTINGS: u32 = 5;

/// Lists again if something changed meanwhile: the kernel marks the entries behind it, since others may be missing among them.
async fn whole<T>(list: impl AsyncFn() -> Result<Vec<(T, bool)>, KernelError>) -> Result<Vec<T>, KernelError> {
    let mut listed = 1;
    loop {
        let entries = list().await?;
        if listed == LISTINGS || !entries.iter().any(|(_, is_interrupted)| *is_interrupted) {
            return Ok(entries.into_iter().map(|(entry, _)| entry).collect());
        }
        listed += 1;
    }
}

pub(super) async fn dump<T>(
    what: &str,
    messages: impl Stream<Item = Result<T, rtnetlink::Error>>,
) -> Result<Vec<T>, KernelError> {
    let collect = async {
        pin_mut!(messages);
        messages.try_collect().await
    };
    timeout(ANSWER_TIMEOUT, collect)
        .await
        .map_err(|_| KernelError::Timeout(what.to_owned()))?
        .map_err(|error| KernelError::of(what, error))
}

pub(super) async fn answer(
    what: impl fmt::Display,
    request: impl Future<Output = Result<(), rtnetlink::Error>>,
) -> Result<(), KernelError> {
    timeout(ANSWER_TIMEOUT, request)
        .await
        .map_err(|_| KernelError::Timeout(what.to_string()))?
        .map_err(|error| KernelError::of(what, error))
}

/// Somebody else was faster: just as good.
pub(super) fn tolerate_existing(result: Result<(), KernelError>) -> Result<(), KernelError> {
    match result {
        Err(error) if error.is_any_of(&[Errno::EEXIST]) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test]
    async fn a_list_that_something_changed_under_is_listed_again_a_few_times() {
        for (interrupted, expected) in [(0, 1), (1, 2), (u32::MAX, LISTINGS)] {
            let count = Cell::new(0);
            let list = async || {
                count.set(count.get() + 1);
                Ok(vec![(count.get(), false), (0, count.get() <= interrupted)])
            };
            assert_eq!(whole(list).await.unwrap(), [expected, 0]);
        }
    }

    #[test]
    fn kernels_before_6_4_do_not_change_the_protocol_of_an_address() {
        for (release, expected) in [
            ("4.19.0-27-amd64", Mark::Metric),
            ("5.15.0-1066-aws", Mark::Metric),
            ("5.18.0", Mark::Metric),
            ("6.1.0-28-amd64", Mark::Metric),
            ("6.3.13", Mark::Metric),
            ("6.4", Mark::Protocol),
            ("6.12.1", Mark::Protocol),
            ("10.0-rc1", Mark::Protocol),
            ("what", Mark::Protocol),
        ] {
            assert_eq!(Mark::of_release(release), expected, "{release}");
        }
    }
}
