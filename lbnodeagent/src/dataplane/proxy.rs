//! Whether kube-proxy, or what stands in for it, works on this node: without it an address that the node announces leads nowhere.
//!
//! The agent probes its health port (`healthzBindAddress` of kube-proxy, `kubeProxyReplacementHealthzBindAddr` of Cilium). Its rules in the
//! kernel, which outlive it, show that there should be one: a node without rules where nothing has answered since the agent's start has no
//! problem. [`ProxyHealth`] is the decision, on injected time.
//!
//! The same rules show whether the node can pass connections on at all: after a reboot there are none until kube-proxy has started.
//! [`ProxyRules`] decides that, and the agent stands for election accordingly.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use crds::Family;
pub use decisions::placement::problem::Ailment;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::dataplane::netfilter::{GET_RULE, attribute, is_ipvs, list, protocol};
use crate::vips::kernel::Snapshot;

/// kube-proxy's default health port.
pub const PORT: u16 = 10256;

/// Time between two probes, and the time it has to answer.
pub const INTERVAL: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(3);
/// How long it must not work until that is a problem: it is restarted within seconds.
pub const PATIENCE: Duration = Duration::from_secs(30);
/// Time between two looks at the rules, while there are none and otherwise.
const SOON: Duration = Duration::from_secs(1);
const LATER: Duration = Duration::from_secs(5);
/// How long rules must be missing after they were there: kube-proxy removes those of another mode before it writes its own.
const GONE: Duration = Duration::from_secs(15);
/// Time after the agent's start in which a proxy that has never worked is probed often.
const BOOT_TIME: Duration = Duration::from_mins(2);
/// An interface that Cilium creates on each of its nodes.
const CILIUM_INTERFACE: &str = "cilium_host";
/// The longest status line that is read.
const STATUS_LINE: usize = 64;

/// Result of a probe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyAnswer {
    /// kube-proxy works.
    Well,
    /// A replacement of kube-proxy works, such as Cilium.
    Replacement,
    /// kube-proxy reports that it does not work.
    Ill,
    /// Nobody answers.
    Silence,
    /// Something else listens there.
    Stranger,
}

impl ProxyAnswer {
    /// Whether kube-proxy or its replacement works.
    pub const fn is_healthy(self) -> bool {
        matches!(self, Self::Well | Self::Replacement)
    }
}

/// Knowledge about kube-proxy.
#[derive(Debug, Default)]
pub struct ProxyHealth {
    /// Its rules were in the kernel when the agent started.
    has_run: bool,
    has_answered: bool,
    was_healthy: bool,
    /// Since when it does not work.
    since: Option<Duration>,
}

impl ProxyHealth {
    /// No answers yet. `has_run` says whether kube-proxy's rules are in the kernel.
    pub fn new(has_run: bool) -> Self {
        Self {
            has_run,
            ..Self::default()
        }
    }

    /// Time until the next probe. After a boot the node waits for the first healthy answer, so it is short until then.
    pub fn interval(&self, now: Duration) -> Duration {
        if !self.was_healthy && now < BOOT_TIME {
            SOON
        } else {
            INTERVAL
        }
    }

    /// Takes the result of a probe, and returns the problem of kube-proxy.
    pub fn hear(&mut self, now: Duration, answer: ProxyAnswer) -> Option<Ailment> {
        let ailment = match answer {
            ProxyAnswer::Well | ProxyAnswer::Replacement => None,
            ProxyAnswer::Ill => Some(Ailment::Ill),
            ProxyAnswer::Silence if self.has_answered => Some(Ailment::Silent),
            ProxyAnswer::Silence => self.has_run.then_some(Ailment::Absent),
            ProxyAnswer::Stranger => {
                *self = Self::default();
                return None;
            }
        };
        self.has_answered |= answer != ProxyAnswer::Silence;
        self.was_healthy |= answer.is_healthy();
        if ailment.is_none() {
            self.since = None;
        }
        // An agent that starts again says at once what the one before it said, so that nobody is told meanwhile that all is well.
        ailment.filter(|ailment| {
            let lasts = now.saturating_sub(*self.since.get_or_insert(now));
            *ailment == Ailment::Absent || lasts >= PATIENCE
        })
    }
}

/// Whether kube-proxy's rules are in the kernel, from one reading to the next.
#[derive(Debug, Default)]
pub struct ProxyRules {
    has: Option<bool>,
    /// Since when they are missing after they were there.
    missing: Option<Duration>,
}

impl ProxyRules {
    /// Time until the next reading.
    pub fn interval(&self) -> Duration {
        if self.has == Some(false) { SOON } else { LATER }
    }

    /// Takes in a reading; `None` if the kernel did not tell, which changes nothing. Returns what holds now.
    pub fn read(&mut self, now: Duration, reading: Option<bool>) -> Option<bool> {
        match reading {
            None => {}
            Some(false) if self.has == Some(true) => {
                let since = *self.missing.get_or_insert(now);
                if now.saturating_sub(since) >= GONE {
                    self.has = reading;
                }
            }
            Some(_) => (self.has, self.missing) = (reading, None),
        }
        self.has
    }
}

/// Whether rules of kube-proxy on this node are only remains, because another proxy has replaced it. `answer` is that of the last probe.
pub fn is_replaced(answer: Option<ProxyAnswer>, kernel: &Snapshot) -> bool {
    match answer {
        Some(ProxyAnswer::Replacement) => true,
        Some(ProxyAnswer::Well | ProxyAnswer::Ill) => false,
        // Cilium's health port is off by default.
        Some(ProxyAnswer::Silence | ProxyAnswer::Stranger) | None => kernel.link_named(CILIUM_INTERFACE).is_some(),
    }
}

/// Whether kube-proxy's rules are in the kernel; `None` if that cannot be told.
///
/// `host` is the node's address. kube-proxy always has rules of its family. Those of IPv6 alone are remains: Cilium's guide removes only
/// the rules of IPv4.
pub async fn rules_in_kernel(host: IpAddr) -> Option<bool> {
    let read = move || read_rules(Family::of(host));
    tokio::task::spawn_blocking(read).await.ok().flatten()
}

fn read_rules(family: Family) -> Option<bool> {
    // By nf_tables, and by the iptables that write into it. In IPVS mode kube-proxy has the second, too.
    let chains = [
        (&b"kube-proxy\0"[..], &b"masquerading\0"[..]),
        (b"nat\0", b"KUBE-MARK-MASQ\0"),
    ];
    let mut is_told = true;
    for (table, chain) in chains {
        let mut is_any = false;
        let of = [attribute(1, table), attribute(2, chain)];
        match list(GET_RULE, protocol(family), &of, |_| is_any = true) {
            Ok(()) if is_any => return Some(true),
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(_) => is_told = false,
        }
    }
    if is_ipvs() {
        return Some(true);
    }
    // Legacy iptables cannot be listed here: their table `nat` may be kube-proxy's, or Docker's.
    let is_legacy = ["/proc/net/ip_tables_names", "/proc/net/ip6_tables_names"]
        .iter()
        .any(|names| std::fs::read_to_string(names).is_ok_and(|names| names.lines().any(|name| name == "nat")));
    (is_told && !is_legacy).then_some(false)
}

/// Probes kube-proxy.
pub async fn ask(port: u16) -> ProxyAnswer {
    match status(port, "/healthz").await {
        None => ProxyAnswer::Silence,
        // kube-proxy has `/livez` too, and Cilium has not.
        Some(200) if status(port, "/livez").await == Some(404) => ProxyAnswer::Replacement,
        Some(200) => ProxyAnswer::Well,
        // kube-proxy also reports this on a node that is about to go (KEP-3836), where it works.
        Some(503) if status(port, "/livez").await == Some(200) => ProxyAnswer::Well,
        Some(503) => ProxyAnswer::Ill,
        Some(_) => ProxyAnswer::Stranger,
    }
}

/// The status with which a path is answered over loopback.
async fn status(port: u16, path: &str) -> Option<u16> {
    for host in [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()] {
        if let Ok(Ok(line)) = timeout(TIMEOUT, get(host, port, path)).await {
            return Some(status_in(&line).unwrap_or_default());
        }
    }
    None
}

/// The first bytes of an answer.
async fn get(host: IpAddr, port: u16, path: &str) -> io::Result<Vec<u8>> {
    let mut socket = TcpStream::connect((host, port)).await?;
    let request = format!("GET {path} HTTP/1.0\r\nHost: localhost\r\n\r\n");
    socket.write_all(request.as_bytes()).await?;
    let mut line = Vec::new();
    let mut bytes = [0; STATUS_LINE];
    while line.len() < STATUS_LINE && !line.contains(&b'\n') {
        let count = socket.read(&mut bytes).await?;
        if count == 0 {
            break;
        }
        line.extend_from_slice(bytes.get(..count).unwrap_or_default());
    }
    if line.is_empty() {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(line)
}

/// The status in the first line of an answer (RFC 9112 section 4).
fn status_in(line: &[u8]) -> Option<u16> {
    let line = line.strip_prefix(b"HTTP/1.")?;
    let digits = line.get(2..5)?;
    str::from_utf8(digits).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    /// Seconds in which what is wrong becomes something else, when the answers change in these seconds.
    fn told(has_run: bool, changes: &[(u64, ProxyAnswer)]) -> Vec<(u64, Option<Ailment>)> {
        let mut health = ProxyHealth {
            has_run,
            ..ProxyHealth::default()
        };
        let (mut answer, mut before) = (ProxyAnswer::Silence, None);
        let mut told = Vec::new();
        for now in (0..200).step_by(10) {
            answer = changes
                .iter()
                .rfind(|(at, _)| *at <= now)
                .map_or(answer, |change| change.1);
            let ailment = health.hear(Duration::from_secs(now), answer);
            if ailment != before {
                told.push((now, ailment));
            }
            before = ailment;
        }
        told
    }

    #[test]
    fn one_that_answered_and_does_not_work_for_half_a_minute_is_told_until_it_does() {
        use ProxyAnswer::{Ill, Silence, Stranger, Well};
        let (silent, ill) = (Some(Ailment::Silent), Some(Ailment::Ill));
        for (name, changes, expected) in [
            ("nobody ever answered", vec![], vec![]),
            ("well all the time", vec![(0, Well)], vec![]),
            (
                "it dies, and is back",
                vec![(0, Well), (20, Silence), (100, Well)],
                vec![(50, silent), (100, None)],
            ),
            ("it is restarted", vec![(0, Well), (20, Silence), (40, Well)], vec![]),
            (
                "it works no more, and dies",
                vec![(0, Well), (20, Ill), (80, Silence)],
                vec![(50, ill), (80, silent)],
            ),
            ("it does not work from the start", vec![(0, Ill)], vec![(30, ill)]),
            (
                "it starts, and says so",
                vec![(20, Ill), (40, Well), (60, Ill), (80, Well)],
                vec![],
            ),
            (
                "something else listens there",
                vec![(0, Stranger), (40, Silence)],
                vec![],
            ),
            (
                "something else has its port now",
                vec![(0, Well), (20, Silence), (100, Stranger)],
                vec![(50, silent), (100, None)],
            ),
        ] {
            assert_eq!(told(false, &changes), expected, "{name}");
        }
        let absent = Some(Ailment::Absent);
        for (name, changes, expected) in [
            ("it died before the agent started", vec![], vec![(0, absent)]),
            ("and is back", vec![(100, Well)], vec![(0, absent), (100, None)]),
            (
                "it starts with the agent",
                vec![(20, Well), (60, Silence)],
                vec![(0, absent), (20, None), (90, silent)],
            ),
            (
                "something else listens there",
                vec![(0, Stranger), (40, Silence)],
                vec![],
            ),
        ] {
            assert_eq!(told(true, &changes), expected, "{name}");
        }
    }

    /// The result of probing a server with these answers.
    async fn asked(answers: &[(&'static str, &'static [u8])]) -> ProxyAnswer {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let serve = async {
            loop {
                let (mut socket, _) = listener.accept().await.unwrap();
                let mut request = [0; 512];
                let count = socket.read(&mut request).await.unwrap();
                let request = str::from_utf8(&request[..count]).unwrap();
                let answer = answers
                    .iter()
                    .find(|(path, _)| request.starts_with(&format!("GET {path} HTTP/1.")));
                socket.write_all(answer.map_or(b"", |(_, bytes)| bytes)).await.unwrap();
            }
        };
        tokio::select! {
            answer = ask(port) => answer,
            () = serve => unreachable!(),
        }
    }

    #[tokio::test]
    async fn it_is_asked_over_http() {
        let (ok, no) = (
            b"HTTP/1.0 200 OK\r\n\r\n{}".as_slice(),
            b"HTTP/1.1 503 Service Unavailable\r\n".as_slice(),
        );
        for (name, answers, expected) in [
            ("well", vec![("/healthz", ok)], ProxyAnswer::Well),
            (
                "Cilium",
                vec![("/healthz", ok), ("/livez", b"HTTP/1.1 404 Not Found\r\n".as_slice())],
                ProxyAnswer::Replacement,
            ),
            ("ill", vec![("/healthz", no), ("/livez", no)], ProxyAnswer::Ill),
            ("ill, and without livez", vec![("/healthz", no)], ProxyAnswer::Ill),
            (
                "well on a node that is about to go",
                vec![("/healthz", no), ("/livez", ok)],
                ProxyAnswer::Well,
            ),
            (
                "another program",
                vec![("/healthz", b"HTTP/1.1 404 Not Found\r\n".as_slice())],
                ProxyAnswer::Stranger,
            ),
            (
                "no HTTP",
                vec![("/healthz", b"SSH-2.0-OpenSSH_9.9\r\n".as_slice())],
                ProxyAnswer::Stranger,
            ),
            ("closes at once", vec![], ProxyAnswer::Silence),
        ] {
            assert_eq!(asked(&answers).await, expected, "{name}");
        }
        assert_eq!(ask(1).await, ProxyAnswer::Silence, "nobody listens");
    }

    #[test]
    fn rules_count_at_once_when_they_come_and_late_when_they_go() {
        let (yes, no) = (Some(true), Some(false));
        for (name, readings, expected) in [
            ("a node that has just booted", vec![(0, no), (1, no), (2, yes)], yes),
            (
                "kube-proxy changes its mode",
                vec![(0, yes), (5, no), (10, no), (15, yes)],
                yes,
            ),
            (
                "and takes its time a second time",
                vec![(0, yes), (5, no), (15, yes), (20, no), (30, no)],
                yes,
            ),
            ("somebody removed them", vec![(0, yes), (5, no), (20, no)], no),
            ("the kernel does not tell", vec![(0, yes), (5, None), (60, None)], yes),
            ("nor from the start", vec![(0, None), (60, None)], None),
        ] {
            let mut rules = ProxyRules::default();
            let mut last = None;
            for (at, reading) in readings {
                last = rules.read(Duration::from_secs(at), reading);
            }
            assert_eq!(last, expected, "{name}");
        }
    }

    #[test]
    fn it_says_what_is_wrong_and_where_to_look() {
        assert_eq!(
            Ailment::Silent.sentence("w1", PORT),
            "kube-proxy of this node no longer answers on port 10256: connections to addresses that this node announces may fail. \
             Check its Pod and its log: kubectl get pods -n kube-system -o wide --field-selector spec.nodeName=w1"
        );
        assert!(
            Ailment::Ill
                .sentence("w1", 1)
                .contains("reports on port 1 that it does not work (503)")
        );
    }
}
