//! The netlink client: kernel snapshots, error handling, and how managed addresses are marked.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::{fmt, io};

use crds::Family;
use decisions::placement::kernel::{DefaultRoute, KernelAddress, KernelSnapshot, Link, LinkSelection, OwnSources};
use ipnet::IpNet;
use nix::errno::Errno;
use rtnetlink::packet_core::{NLM_F_DUMP, NetlinkBuffer};
use rtnetlink::packet_route::address::AddressMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkExtentMask, LinkMessage};
use rtnetlink::packet_route::route::{RouteFlags, RouteHeader, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use tokio::sync::{Mutex, Notify};
use tokio::task::JoinHandle;

use super::address_cache::AddressCache;
use super::anycast_sockets::AnycastAddresses;
use super::batch_socket::BatchSocket;
use super::link_tracker::{LinkTracker, Scan};
use super::notifications::{NotificationSocket, WatchedRoutes};
use super::parse;

#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    #[error("cannot open a netlink socket")]
    Socket(#[source] io::Error),
    #[error("the kernel refuses to {operation}: {reason}")]
    Refused {
        /// The request, such as "add 10.0.0.5/24 on link 2".
        operation: String,
        /// The kernel's error. It is included in the message rather than exposed as a source, so that users see a
        /// single sentence.
        reason: io::Error,
    },
}

impl KernelError {
    pub(super) fn refused(operation: impl fmt::Display, reason: io::Error) -> Self {
        Self::Refused {
            operation: operation.to_string(),
            reason,
        }
    }

    pub fn errno(&self) -> Option<Errno> {
        match self {
            Self::Refused { reason, .. } => reason.raw_os_error().map(Errno::from_raw),
            Self::Socket(_) => None,
        }
    }

    pub(super) fn has_errno(&self, errnos: &[Errno]) -> bool {
        self.errno().is_some_and(|errno| errnos.contains(&errno))
    }
}

/// How the agent marks its addresses in the kernel. The mark survives a restart of the agent, without needing a state
/// file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressMark {
    /// The address's protocol is set to [`super::ADDRESS_PROTOCOL`].
    Protocol,
    /// The address's metric is set to [`super::ADDRESS_METRIC`]. This is for kernels that are too old to support the
    /// protocol.
    Metric,
}

impl AddressMark {
    /// Chooses the mark that the running kernel supports. Both kinds are always recognised when reading addresses.
    pub(crate) fn for_running_kernel() -> Self {
        let release = nix::sys::utsname::uname().ok();
        let release = release.as_ref().and_then(|name| name.release().to_str());
        release.map_or(Self::Protocol, Self::for_release)
    }

    /// `IFA_PROTO` was added in Linux 5.18, but only 6.4 and later can change it on an existing IPv4 address. Older
    /// kernels silently ignore the change, so an address adopted from another load balancer would never get marked.
    fn for_release(release: &str) -> Self {
        let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(str::parse::<u32>);
        match (numbers.next(), numbers.next()) {
            (Some(Ok(major)), Some(Ok(minor))) if (major, minor) < (6, 4) => Self::Metric,
            _ => Self::Protocol,
        }
    }
}

/// A netlink connection, bound to the network namespace that it was created in. Dropping it stops its notification
/// task.
#[derive(Debug)]
pub struct KernelClient {
    pub(super) requests: BatchSocket,
    changed: Arc<Notify>,
    pub(super) cache: Arc<AddressCache>,
    tracker: Arc<Mutex<LinkTracker>>,
    scan_count: AtomicU64,
    pub(super) mark: AddressMark,
    /// The link index from the last call to [`KernelClient::ensure_dummy`], or 0 if there was none.
    pub(super) dummy_index: AtomicU32,
    /// Like `dummy_index`, but for `dummy-lb0`, which a node can have in addition.
    pub(super) calico_dummy_index: AtomicU32,
    pub(super) has_restricted_arp: AtomicBool,
    /// The index of the link for hidden VIPs and their source IPs, as of the last call to
    /// [`KernelClient::correct_hidden_vips`]. `None` if there was no such link.
    pub(super) hidden_sources: std::sync::Mutex<Option<(u32, OwnSources)>>,
    pub(super) anycast: std::sync::Mutex<AnycastAddresses>,
    listener: JoinHandle<()>,
}

impl Drop for KernelClient {
    fn drop(&mut self) {
        self.listener.abort();
    }
}

impl KernelClient {
    /// Connects to the kernel, and subscribes to its change notifications. Call this inside a Tokio runtime, from a
    /// thread in the desired network namespace. The sockets stay in the namespace that they were opened in.
    pub fn connect() -> Result<Self, KernelError> {
        Self::connect_with_mark(AddressMark::for_running_kernel())
    }

    /// Connects with a specific mark, so that tests on a new kernel can mark addresses as they would be marked on an
    /// old one.
    pub fn connect_with_mark(mark: AddressMark) -> Result<Self, KernelError> {
        Self::open(mark, WatchedRoutes::Default)
    }

    /// Like [`Self::connect`], but routes without a gateway also count as changes.
    pub fn connect_with_direct_routes() -> Result<Self, KernelError> {
        Self::open(AddressMark::for_running_kernel(), WatchedRoutes::DefaultAndDirect)
    }

    fn open(mark: AddressMark, routes: WatchedRoutes) -> Result<Self, KernelError> {
        let changed = Arc::new(Notify::new());
        let tracker = Arc::new(Mutex::default());
        let cache = Arc::new(AddressCache::default());
        let notifications = NotificationSocket::open().map_err(KernelError::Socket)?;
        let requests = BatchSocket::open().map_err(KernelError::Socket)?;

        let listener =
            tokio::spawn(notifications.run(routes, Arc::clone(&changed), Arc::clone(&cache), Arc::clone(&tracker)));
        Ok(Self {
            requests,
            changed,
            cache,
            tracker,
            scan_count: AtomicU64::default(),
            mark,
            dummy_index: AtomicU32::default(),
            calico_dummy_index: AtomicU32::default(),
            has_restricted_arp: AtomicBool::default(),
            hidden_sources: std::sync::Mutex::default(),
            anycast: std::sync::Mutex::default(),
            listener,
        })
    }

    /// Waits until a link, address or default route has changed since the previous call returned. The agent's own
    /// address changes are ignored, and several changes are merged into one. A lost notification (`ENOBUFS`) counts as
    /// a change.
    ///
    /// This method is cancel-safe, and only one task should wait on it.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// From now on, leaves Pod links out of snapshots and ignores their changes, unless `selection` selects them.
    pub async fn ignore_pod_links(&self, selection: LinkSelection) {
        let mut tracker = self.tracker.lock().await;
        if tracker.filter.get_or_insert_default().select(selection) {
            tracker.last_scan = None;
        }
    }

    /// How many snapshots have read the kernel's complete tables. Routes don't change between those snapshots.
    pub fn scan_count(&self) -> u64 {
        self.scan_count.load(Ordering::Relaxed)
    }

    /// Reads the current links, addresses and default routes. This takes several requests, so it isn't atomic, but any
    /// change in between wakes [`KernelClient::changed`].
    pub async fn snapshot(&self) -> Result<KernelSnapshot, KernelError> {
        let mut tracker = self.tracker.lock().await;
        let mut snapshot = match self.read_kept_links(&tracker).await? {
            Some(snapshot) => snapshot,
            None => self.scan(&mut tracker).await?,
        };

        self.lock_anycast().reconcile(&mut snapshot.addresses);
        self.cache.replace_all(&snapshot.addresses);
        snapshot.misrouted_subnets = self.find_misrouted_subnets(&snapshot);
        Ok(snapshot)
    }

    /// Takes a snapshot without a scan. Returns `None` if the last scan is outdated.
    async fn read_kept_links(&self, tracker: &LinkTracker) -> Result<Option<KernelSnapshot>, KernelError> {
        let (Some(filter), Some(scan)) = (&tracker.filter, &tracker.last_scan) else {
            return Ok(None);
        };
        if scan.dummy_index != self.dummy_index.load(Ordering::Relaxed) {
            return Ok(None);
        }
        tokio::task::yield_now().await;

        // The kernel can take a second to report a lost carrier, so don't rely on its notifications.
        let kept = filter.kept_links();
        for known in kept.values() {
            let response = self.request("read a link", 0, link_request(known.index));
            if ignore_errnos(response, &[Errno::ENODEV])?.and_then(parse_link).as_ref() != Some(known) {
                return Ok(None);
            }
        }

        Ok(Some(KernelSnapshot {
            links: kept.values().cloned().collect(),
            addresses: self.list_addresses_on(&kept.keys().copied().collect())?,
            default_routes: scan.default_routes.clone(),
            ..KernelSnapshot::default()
        }))
    }

    /// Reads the kernel's complete tables. A dump blocks the thread, so other tasks run before each one.
    async fn scan(&self, tracker: &mut LinkTracker) -> Result<KernelSnapshot, KernelError> {
        tracker.last_scan = None;
        self.scan_count.fetch_add(1, Ordering::Relaxed);
        let mut snapshot = KernelSnapshot::default();

        tokio::task::yield_now().await;
        snapshot.links = self.dump_all("list links", &link_request(0), |_| true, parse_link)?;
        tokio::task::yield_now().await;
        snapshot.addresses = self.list_addresses(AddressMessage::default())?;
        for family in [AddressFamily::Inet, AddressFamily::Inet6] {
            tokio::task::yield_now().await;
            snapshot.default_routes.extend(self.list_default_routes(family)?);
        }

        if let Some(filter) = &mut tracker.filter {
            let dummy_index = self.dummy_index.load(Ordering::Relaxed);
            filter.remove_pod_links(&mut snapshot, dummy_index);
            tracker.last_scan = Some(Scan {
                default_routes: snapshot.default_routes.clone(),
                dummy_index,
            });
        }
        Ok(snapshot)
    }

    fn find_misrouted_subnets(&self, snapshot: &KernelSnapshot) -> BTreeSet<(u32, IpNet)> {
        let is_dead = |hop: &DefaultRoute| snapshot.link(hop.link).is_some_and(|link| !link.is_running());
        let misrouted = snapshot
            .subnets_shared_with_dead_links()
            .into_iter()
            .filter(|(.., neighbor)| {
                let route = self.requests.query_route(*neighbor, RouteFlags::empty());
                route.is_some_and(|route| parse::routes(&route).iter().any(is_dead))
            });
        misrouted.map(|(link, subnet, _)| (link, subnet)).collect()
    }

    /// Returns the managed addresses for `ips` on all links. This uses the cache, and doesn't query the kernel.
    pub fn cached_addresses(&self, ips: impl IntoIterator<Item = IpAddr>) -> Vec<KernelAddress> {
        ips.into_iter().flat_map(|ip| self.cache.get(ip)).collect()
    }

    /// Lists the IPv4 and then the IPv6 addresses of some links.
    pub(super) fn list_addresses_on(&self, links: &BTreeSet<u32>) -> Result<Vec<KernelAddress>, KernelError> {
        let mut addresses = Vec::new();
        for (family, address_family) in [(Family::V4, AddressFamily::Inet), (Family::V6, AddressFamily::Inet6)] {
            for link in links {
                let mut request = AddressMessage::default();
                (request.header.family, request.header.index) = (address_family, *link);
                let listed = ignore_errnos(self.list_addresses(request), &[Errno::ENODEV])?;

                // A kernel without IPv6 responds with the addresses of all families.
                let is_requested = |it: &KernelAddress| it.link == *link && Family::of(it.ip) == family;
                addresses.extend(listed.into_iter().filter(is_requested));
            }
        }
        Ok(addresses)
    }

    fn list_addresses(&self, request: AddressMessage) -> Result<Vec<KernelAddress>, KernelError> {
        let parse_address = |message| match message {
            RouteNetlinkMessage::NewAddress(address) => parse::address(&address),
            _ => None,
        };
        let request = RouteNetlinkMessage::GetAddress(request);
        self.dump_all("list addresses", &request, |_| true, parse_address)
    }

    fn list_default_routes(&self, family: AddressFamily) -> Result<Vec<DefaultRoute>, KernelError> {
        let mut message = RouteMessage::default();
        message.header.address_family = family;
        message.header.table = RouteHeader::RT_TABLE_MAIN;
        message.header.kind = RouteType::Unicast;

        let request = RouteNetlinkMessage::GetRoute(message);
        let parse_route = |message| match message {
            RouteNetlinkMessage::NewRoute(route) => parse::default_routes(&route),
            _ => Vec::new(),
        };
        let routes = self.dump_all("list routes", &request, parse::may_be_default, parse_route);
        // These errors mean that the kernel doesn't support this IP family, or has no routes for it yet.
        ignore_errnos(routes, &[Errno::EAFNOSUPPORT, Errno::EOPNOTSUPP, Errno::ENOENT])
    }

    /// Sends one request. `operation` describes it for error messages.
    pub(super) fn request(
        &self,
        operation: impl fmt::Display,
        flags: u16,
        request: RouteNetlinkMessage,
    ) -> Result<Option<RouteNetlinkMessage>, KernelError> {
        let response = self.requests.request(flags, request);
        response.map_err(|reason| KernelError::refused(operation, reason))
    }

    /// Runs a dump, parsing each message as it arrives. Keeping the raw messages for 10,000 addresses or routes would
    /// take megabytes.
    fn dump_all<I: IntoIterator>(
        &self,
        operation: &str,
        request: &RouteNetlinkMessage,
        is_wanted: fn(&NetlinkBuffer<&[u8]>) -> bool,
        parse: impl Fn(RouteNetlinkMessage) -> I,
    ) -> Result<Vec<I::Item>, KernelError> {
        retry_interrupted_dump(|| {
            let mut entries = Vec::new();
            let on_entry = |entry| entries.extend(parse(entry));
            let result = self
                .requests
                .exchange_filtered(NLM_F_DUMP, request.clone(), is_wanted, on_entry);
            let is_interrupted = result.map_err(|error| KernelError::refused(operation, error))?;
            Ok((entries, is_interrupted))
        })
    }
}

/// Builds the request for one link, or with index 0 for a dump of all links.
fn link_request(index: u32) -> RouteNetlinkMessage {
    let mut request = LinkMessage::default();
    request.header.index = index;
    let skip_stats = LinkAttribute::ExtMask(vec![LinkExtentMask::SkipStats]);
    request.attributes.push(skip_stats);
    RouteNetlinkMessage::GetLink(request)
}

fn parse_link(message: RouteNetlinkMessage) -> Option<Link> {
    match message {
        RouteNetlinkMessage::NewLink(link) => Some(parse::link(&link)),
        _ => None,
    }
}

/// After this many interrupted dumps, the last result is used. That is safe because the concurrent changes also wake
/// [`KernelClient::changed`].
const MAX_DUMP_ATTEMPTS: u32 = 5;

/// Repeats a dump if the kernel flags it as interrupted by a concurrent change, because entries may then be missing.
fn retry_interrupted_dump<T>(list: impl Fn() -> Result<(T, bool), KernelError>) -> Result<T, KernelError> {
    let mut attempts = 1;
    loop {
        let (entries, is_interrupted) = list()?;
        if attempts == MAX_DUMP_ATTEMPTS || !is_interrupted {
            return Ok(entries);
        }
        attempts += 1;
    }
}

/// Turns any of `errnos` into a successful result with the default value.
pub(super) fn ignore_errnos<T: Default>(result: Result<T, KernelError>, errnos: &[Errno]) -> Result<T, KernelError> {
    match result {
        Err(error) if error.has_errno(errnos) => Ok(T::default()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn interrupted_dump_is_retried_up_to_limit() {
        for (interrupted, expected) in [(0, 1), (1, 2), (u32::MAX, MAX_DUMP_ATTEMPTS)] {
            let count = Cell::new(0);
            let list = || {
                count.set(count.get() + 1);
                Ok((count.get(), count.get() <= interrupted))
            };
            assert_eq!(retry_interrupted_dump(list).unwrap(), expected);
        }
    }

    #[test]
    fn kernels_before_6_4_use_metric_mark() {
        for (release, expected) in [
            ("4.19.0-27-amd64", AddressMark::Metric),
            ("5.15.0-1066-aws", AddressMark::Metric),
            ("5.18.0", AddressMark::Metric),
            ("6.1.0-28-amd64", AddressMark::Metric),
            ("6.3.13", AddressMark::Metric),
            ("6.4", AddressMark::Protocol),
            ("6.12.1", AddressMark::Protocol),
            ("10.0-rc1", AddressMark::Protocol),
            ("what", AddressMark::Protocol),
        ] {
            assert_eq!(AddressMark::for_release(release), expected, "{release}");
        }
    }
}
