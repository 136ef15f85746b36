//! The packet socket that sends ARP and neighbour discovery frames.

use std::collections::HashMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use decisions::placement::neighbor::{AnnounceSchedule, AnnounceTarget};
use nix::errno::Errno;
use nix::ifaddrs::getifaddrs;
use nix::sys::socket::{AddressFamily, LinkAddr, MsgFlags, SockFlag, SockType, sendto, setsockopt, socket, sockopt};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;
use tokio::time::{Instant, sleep_until};

/// The maximum number of attempts to send a frame while the socket buffer or transmit queue is full. The retries take
/// about 50 ms in total.
const MAX_SEND_ATTEMPTS: u32 = 25;
const SEND_RETRY_DELAY: Duration = Duration::from_millis(2);

/// Why an announcement was not sent.
#[derive(Debug, thiserror::Error)]
pub enum AnnounceError {
    /// The packet socket couldn't be opened, usually because `NET_RAW` is missing.
    #[error("cannot open a packet socket")]
    Socket(#[source] io::Error),
    /// This network namespace has no link with that index.
    #[error("no link with index {0}")]
    NoLink(u32),
    /// The kernel rejected a frame, because the link is down or its queue stayed full.
    #[error("cannot send on link {link}")]
    Send { link: u32, source: io::Error },
}

/// Counts the announcements that were sent, and those that failed. Clones share the counters.
#[derive(Clone, Debug, Default)]
pub struct AnnouncementCounters {
    garps: Counter,
    garp_errors: Counter,
    advertisements: Counter,
    advertisement_errors: Counter,
}

impl AnnouncementCounters {
    pub fn register(&self, registry: &mut Registry) {
        daemon::register_metrics! { registry;
            "garp_sent", self.garps, "Gratuitous ARP frames sent";
            "garp_errors", self.garp_errors, "Gratuitous ARP packets that could not be sent";
            "na_sent", self.advertisements, "Unsolicited neighbour advertisements sent";
            "na_errors", self.advertisement_errors, "Neighbour advertisements that could not be sent";
        }
    }

    fn record(&self, ip: IpAddr, is_sent: bool) {
        let counter = match (ip.is_ipv4(), is_sent) {
            (true, true) => &self.garps,
            (true, false) => &self.garp_errors,
            (false, true) => &self.advertisements,
            (false, false) => &self.advertisement_errors,
        };
        counter.inc();
    }
}

/// Sends announcements through a single packet socket, which any number of tasks can share.
///
/// The socket is non-blocking. If a kernel buffer or queue is full, only the sending task waits.
#[derive(Debug)]
pub struct NeighborAnnouncer {
    socket: OwnedFd,
    /// Each link's socket address as reported by the kernel, cached by link index. Building a packet socket address
    /// from just an index would need unsafe code.
    addresses: Mutex<HashMap<u32, LinkAddr>>,
    counters: AnnouncementCounters,
    /// If a rate limit is set, the minimum time between rate-limited frames, and when the next one may be sent.
    pace: Option<(Duration, tokio::sync::Mutex<Instant>)>,
}

impl NeighborAnnouncer {
    /// Opens the packet socket (`packet(7)`) in the calling thread's network namespace. This needs `NET_RAW`. The
    /// socket uses protocol 0, so it never receives any frames.
    ///
    /// This also lists all links, which takes tens of milliseconds on a large node. Call it before a frame is urgent.
    pub fn open() -> Result<Self, AnnounceError> {
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let socket = socket(AddressFamily::Packet, SockType::Raw, flags, None)
            .map_err(|errno| AnnounceError::Socket(errno.into()))?;
        Ok(Self {
            socket,
            addresses: Mutex::new(list_link_addresses().unwrap_or_default()),
            counters: AnnouncementCounters::default(),
            pace: None,
        })
    }

    /// Sets the announcement counters, and the rate limit in frames per second. A rate of 0 means unlimited.
    #[must_use]
    pub fn with_counters_and_rate(mut self, counters: AnnouncementCounters, rate: u32) -> Self {
        self.counters = counters;
        let spacing = Duration::from_secs(1).checked_div(rate);
        self.pace = spacing.map(|spacing| (spacing, Instant::now().into()));
        self
    }

    /// Waits until the rate limit allows sending `frames` frames. Returns the result of `is_wanted` after the wait.
    pub async fn wait_for_turn(&self, frames: usize, is_wanted: impl Fn() -> bool) -> bool {
        let Some((spacing, next_at)) = &self.pace else {
            return is_wanted();
        };
        let mut next_at = next_at.lock().await;
        sleep_until(*next_at).await;

        let is_wanted = is_wanted();
        if is_wanted {
            *next_at = Instant::now() + *spacing * u32::try_from(frames).unwrap_or(1);
        }
        is_wanted
    }

    /// Sends one round of announcements.
    pub async fn announce(&self, target: &AnnounceTarget) -> Result<(), AnnounceError> {
        for frame in target.frames() {
            let result = self.send(target.link, &frame).await;
            self.counters.record(target.ip, result.is_ok());
            result?;
        }
        Ok(())
    }

    /// Sends each round of announcements in `schedule`, stopping early if `is_owner` returns false. Returns how many
    /// rounds were sent. A failed round is logged and skipped, because the link may recover before the next one.
    ///
    /// Run this in a separate task. Dropping the future cancels the remaining rounds.
    pub async fn announce_repeatedly(
        &self,
        target: AnnounceTarget,
        schedule: AnnounceSchedule,
        is_owner: impl Fn() -> bool,
    ) -> u32 {
        let mut sent = 0;
        for wait in schedule.delays() {
            if !wait.is_zero() {
                tokio::time::sleep(wait).await;
            }
            if !self.wait_for_turn(target.frames().len(), &is_owner).await {
                tracing::debug!(
                    vip = %target.ip, link = target.link, sent,
                    "VIP has left this node: announcements end"
                );
                break;
            }

            match self.announce(&target).await {
                Ok(()) => sent += 1,
                Err(error) => {
                    let cause = std::error::Error::source(&error).map(ToString::to_string);
                    tracing::warn!(vip = %target.ip, link = target.link, %error, cause, "announcement not sent");
                }
            }
        }
        sent
    }

    /// Sends one frame, which must include its Ethernet header. It retries briefly if the queue is full.
    pub async fn send(&self, link: u32, frame: &[u8]) -> Result<(), AnnounceError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            match self.try_send(link, frame) {
                // The socket's buffer or the link's queue is full.
                Err(AnnounceError::Send { source, .. }) if attempts < MAX_SEND_ATTEMPTS && is_queue_full(&source) => {
                    tokio::time::sleep(SEND_RETRY_DELAY).await;
                }
                result => return result,
            }
        }
    }

    /// Sends one frame immediately, without retrying if the queue is full.
    pub fn try_send(&self, link: u32, frame: &[u8]) -> Result<(), AnnounceError> {
        let address = self.link_address(link)?;
        loop {
            match sendto(self.socket.as_raw_fd(), frame, &address, MsgFlags::empty()) {
                Ok(_) => return Ok(()),
                Err(Errno::EINTR) => {}
                Err(Errno::ENXIO | Errno::ENODEV) => {
                    self.lock_addresses().remove(&link);
                    return Err(AnnounceError::NoLink(link));
                }
                Err(errno) => return Err(send_error(link, errno)),
            }
        }
    }

    /// Like `try_send`, but sets a packet mark (`SO_MARK`) on the frame.
    pub fn send_marked(&self, link: u32, frame: &[u8], mark: u32) -> Result<(), AnnounceError> {
        let set_mark =
            |mark| setsockopt(&self.socket, sockopt::Mark, &mark).map_err(|errno| AnnounceError::Socket(errno.into()));
        set_mark(mark)?;
        self.try_send(link, frame).and(set_mark(0))
    }

    fn link_address(&self, link: u32) -> Result<LinkAddr, AnnounceError> {
        if let Some(address) = self.lock_addresses().get(&link) {
            return Ok(*address);
        }

        let addresses = list_link_addresses().map_err(|errno| send_error(link, errno))?;
        let found = addresses.get(&link).copied();
        *self.lock_addresses() = addresses;
        found.ok_or(AnnounceError::NoLink(link))
    }

    fn lock_addresses(&self) -> std::sync::MutexGuard<'_, HashMap<u32, LinkAddr>> {
        self.addresses.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn list_link_addresses() -> nix::Result<HashMap<u32, LinkAddr>> {
    let addresses = getifaddrs()?.filter_map(|interface| interface.address?.as_link_addr().copied());
    let by_index = addresses.filter_map(|address| Some((u32::try_from(address.ifindex()).ok()?, address)));
    Ok(by_index.collect())
}

fn send_error(link: u32, errno: Errno) -> AnnounceError {
    let source = errno.into();
    AnnounceError::Send { link, source }
}

fn is_queue_full(error: &io::Error) -> bool {
    let errno = error.raw_os_error().map(Errno::from_raw);
    matches!(errno, Some(Errno::EAGAIN | Errno::ENOBUFS))
}
