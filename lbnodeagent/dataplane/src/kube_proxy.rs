//! Checks whether kube-proxy or its replacement works on this node. Without a service proxy, connections to the node's
//! VIPs don't reach any Pod.
//!
//! The agent probes the proxy's health port (kube-proxy's `healthzBindAddress`, or Cilium's
//! `kubeProxyReplacementHealthzBindAddr`). kube-proxy's rules stay in the kernel after it exits, so their presence
//! shows that the node is meant to run kube-proxy. If there are no rules and the port has never responded, no fault is
//! reported. [`ProxyHealthTracker`] makes this decision without reading a clock.
//!
//! The rules also show whether the node can serve connections at all: after a reboot, they are missing until kube-proxy
//! has started. [`ProxyRulesTracker`] tracks their presence, which the agent uses to decide whether to take part in VIP
//! elections.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use crds::Family;
use decisions::Uptime;
pub use decisions::placement::node_problem::KubeProxyFault;
use linux::ignore_not_found;
use linux::kernel::{IPVS_INTERFACE, KernelSnapshot};
use linux::netfilter::table::NftTable;
use linux::netfilter::uapi::*;
use linux::netfilter::{find_attr, find_string_attr, parse_attrs, parse_u32};

pub const DEFAULT_HEALTH_PORT: u16 = 10256;
/// The default port of kube-proxy's `metricsBindAddress`.
const METRICS_PORT: u16 = 10249;

pub const PROBE_INTERVAL: Duration = Duration::from_secs(10);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long kube-proxy must keep failing before a fault is reported. This hides restarts, which take only seconds.
pub const FAULT_REPORT_DELAY: Duration = Duration::from_secs(30);
/// How often kube-proxy's rules are read while they are absent. `RULES_POLL_INTERVAL` applies while they are present.
/// The rules are also read whenever the agent checks its own tables.
const FAST_POLL_INTERVAL: Duration = Duration::from_secs(1);
const RULES_POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long kube-proxy's rules must be missing before they count as lost. This gives gossip time to show whether all
/// other nodes have lost their rules too.
const RULES_LOSS_DELAY: Duration = Duration::from_millis(1400);
/// For this long after the agent starts, the proxy is probed every [`FAST_POLL_INTERVAL`] until it first reports that
/// it is healthy.
const STARTUP_PERIOD: Duration = Duration::from_mins(2);
/// An interface that Cilium creates on each of its nodes.
pub const CILIUM_INTERFACE: &str = "cilium_host";

/// The table and chain that contain kube-proxy's masquerade mark: first for nftables mode, then for iptables and IPVS
/// mode. The nftables entry names the chain that clears the mark, because only older kube-proxy releases have a chain
/// that sets it.
const MASQUERADE_CHAINS: [(&str, &str); 2] = [("kube-proxy", "masquerading"), ("nat", "KUBE-MARK-MASQ")];
/// See kube-proxy's `--iptables-masquerade-bit`.
const DEFAULT_MASQUERADE_MARK: u32 = 0x4000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProxyProbeResult {
    Healthy,
    /// A kube-proxy replacement, such as Cilium, reports that it is healthy.
    Replacement,
    /// The proxy reports that it is unhealthy.
    Unhealthy,
    NoResponse,
    /// Another program listens on the port.
    OtherProgram,
}

impl ProxyProbeResult {
    /// Whether kube-proxy or its replacement works.
    pub const fn is_healthy(self) -> bool {
        matches!(self, Self::Healthy | Self::Replacement)
    }
}

#[derive(Debug, Default)]
pub struct ProxyHealthTracker {
    /// Whether kube-proxy's rules were in the kernel when the agent started.
    had_rules_at_start: bool,
    has_answered: bool,
    was_healthy: bool,
    /// Since when all probes have found a healthy kube-proxy.
    kube_proxy_since: Option<Uptime>,
    failing_since: Option<Uptime>,
}

impl ProxyHealthTracker {
    pub fn new(had_rules_at_start: bool) -> Self {
        Self {
            had_rules_at_start,
            ..Self::default()
        }
    }

    /// Time until the next probe. The interval is short at startup, because a node that has just booted is waiting for
    /// the first healthy response.
    pub fn probe_interval(&self, now: Uptime) -> Duration {
        if !self.was_healthy && now.since_start() < STARTUP_PERIOD {
            FAST_POLL_INTERVAL
        } else {
            PROBE_INTERVAL
        }
    }

    /// Records whether a probe has found a healthy kube-proxy, and returns whether its rules should be in the kernel.
    /// Unless it has had rules, it gets time to write them, because it reports that it is healthy while it starts.
    pub fn expects_rules(&mut self, now: Uptime, is_kube_proxy: bool, has_had_rules: bool) -> bool {
        self.kube_proxy_since = is_kube_proxy.then(|| self.kube_proxy_since.unwrap_or(now));
        self.kube_proxy_since
            .is_some_and(|since| has_had_rules || now >= since + FAULT_REPORT_DELAY)
    }

    /// Returns kube-proxy's fault, if there is one to report.
    pub fn record_probe(&mut self, now: Uptime, result: ProxyProbeResult) -> Option<KubeProxyFault> {
        let fault = match result {
            ProxyProbeResult::Healthy | ProxyProbeResult::Replacement => None,
            ProxyProbeResult::Unhealthy => Some(KubeProxyFault::Unhealthy),
            ProxyProbeResult::NoResponse if self.has_answered => Some(KubeProxyFault::StoppedAnswering),
            ProxyProbeResult::NoResponse => self.had_rules_at_start.then_some(KubeProxyFault::NeverAnswered),
            ProxyProbeResult::OtherProgram => {
                *self = Self::default();
                return None;
            }
        };

        self.has_answered |= result != ProxyProbeResult::NoResponse;
        self.was_healthy |= result.is_healthy();
        if fault.is_none() {
            self.failing_since = None;
        }

        // `NeverAnswered` is reported without the delay, so that restarting the agent doesn't briefly clear a fault
        // that the previous agent reported.
        fault.filter(|fault| {
            let failing_for = now.saturating_duration_since(*self.failing_since.get_or_insert(now));
            *fault == KubeProxyFault::NeverAnswered || failing_for >= FAULT_REPORT_DELAY
        })
    }
}

/// Tracks whether kube-proxy's rules are in the kernel, ignoring brief absences.
#[derive(Debug, Default)]
pub struct ProxyRulesTracker {
    has_rules: Option<bool>,
    /// When a reading first found that the rules had disappeared.
    missing_since: Option<Uptime>,
}

impl ProxyRulesTracker {
    pub fn poll_interval(&self) -> Duration {
        if self.has_rules == Some(false) {
            FAST_POLL_INTERVAL
        } else if self.is_missing() {
            RULES_LOSS_DELAY / 3
        } else {
            RULES_POLL_INTERVAL
        }
    }

    /// Whether the rules have disappeared. They still count as present until the loss delay has passed.
    pub const fn is_missing(&self) -> bool {
        self.missing_since.is_some()
    }

    /// Returns whether the rules count as present. A reading of `None` is inconclusive and changes nothing.
    pub fn record_reading(&mut self, now: Uptime, reading: Option<bool>) -> Option<bool> {
        match reading {
            None => {}
            Some(false) if self.has_rules == Some(true) => {
                let since = *self.missing_since.get_or_insert(now);
                if now.saturating_duration_since(since) >= RULES_LOSS_DELAY {
                    self.has_rules = reading;
                }
            }
            Some(_) => (self.has_rules, self.missing_since) = (reading, None),
        }
        self.has_rules
    }
}

/// Whether another proxy has replaced kube-proxy, so that any kube-proxy rules in the kernel are leftovers. `result` is
/// the result of the latest health probe.
pub fn has_leftover_rules(result: Option<ProxyProbeResult>, kernel: &KernelSnapshot) -> bool {
    match result {
        Some(ProxyProbeResult::Replacement) => true,
        Some(ProxyProbeResult::Healthy | ProxyProbeResult::Unhealthy) => false,
        // Cilium's health port is off by default.
        Some(ProxyProbeResult::NoResponse | ProxyProbeResult::OtherProgram) | None => has_cilium(kernel),
    }
}

/// Whether Cilium has run on this node since it booted.
pub fn has_cilium(kernel: &KernelSnapshot) -> bool {
    kernel.link_by_name(CILIUM_INTERFACE).is_some()
}

/// Whether kube-proxy's rules are in the kernel, or `None` if that is unknown.
///
/// `host` is the node IP. Only its IP family is checked, because kube-proxy always has rules for that family. On an
/// IPv4 node, IPv6 rules alone are leftovers: Cilium's migration guide removes only the IPv4 rules.
pub fn has_kernel_rules(host: IpAddr) -> Option<bool> {
    let family = Family::of(host);
    let mut is_conclusive = true;
    for (table, chain) in MASQUERADE_CHAINS {
        match ignore_not_found(NftTable::new(table, family).read_rules(chain)) {
            Ok(Some(rules)) if !rules.is_empty() => return Some(true),
            result => is_conclusive &= result.is_ok(),
        }
    }

    if is_ipvs_mode() {
        return Some(true);
    }
    // A legacy `nat` table can't be read, and may belong to either kube-proxy or Docker.
    (is_conclusive && !has_legacy_nat_table(Family::V4) && !has_legacy_nat_table(Family::V6)).then_some(false)
}

/// Returns the packet mark bits that make this node's kube-proxy masquerade a connection. Returns `None` if kube-proxy
/// isn't in nftables or iptables mode, for example with IPVS or an eBPF replacement.
pub fn masquerade_mark(family: Family) -> Option<u32> {
    if is_ipvs_mode() {
        return None;
    }

    for (table, chain) in MASQUERADE_CHAINS {
        let rules = NftTable::new(table, family).read_rules(chain).unwrap_or_default();
        if !rules.is_empty() {
            let mark = rules.iter().find_map(|rule| parse_mark(rule));
            return mark.or(Some(DEFAULT_MASQUERADE_MARK));
        }
    }
    has_legacy_nat_table(family).then_some(DEFAULT_MASQUERADE_MARK)
}

/// Returns the bits of the packet mark that `rule` sets or toggles.
fn parse_mark(rule: &[u8]) -> Option<u32> {
    parse_attrs(find_attr(rule, &[NFTA_RULE_EXPRESSIONS])?).find_map(|(_, expr)| {
        let data = find_attr(expr, &[NFTA_EXPR_DATA])?;
        match find_string_attr(expr, &[NFTA_EXPR_NAME])? {
            // `struct xt_mark_tginfo2`: the mark, then the mask.
            "target" if find_string_attr(data, &[NFTA_TARGET_NAME]) == Some("MARK") => {
                parse_u32(find_attr(data, &[NFTA_TARGET_INFO])?)
            }
            // A bitwise expression computes `(mark & mask) ^ xor`, so `xor` has the bits that it sets or toggles.
            "bitwise" => parse_u32(find_attr(data, &[NFTA_BITWISE_XOR, NFTA_DATA_VALUE])?).filter(|bits| *bits != 0),
            _ => None,
        }
    })
}

/// This avoids `if_nametoindex`, which makes the kernel run `modprobe` each time that the interface is missing.
pub fn is_ipvs_mode() -> bool {
    Path::new("/proc/sys/net/ipv4/conf").join(IPVS_INTERFACE).exists()
}

/// Whether legacy iptables has a `nat` table on this node. Its rules can't be listed through `nf_tables`.
pub(crate) fn has_legacy_nat_table(family: Family) -> bool {
    let path = match family {
        Family::V4 => "/proc/net/ip_tables_names",
        Family::V6 => "/proc/net/ip6_tables_names",
    };
    std::fs::read_to_string(path).is_ok_and(|names| names.lines().any(|name| name == "nat"))
}

pub async fn probe_health(port: u16) -> ProxyProbeResult {
    match http_status(port, "/healthz").await {
        None => ProxyProbeResult::NoResponse,
        // kube-proxy also serves `/livez`, whereas Cilium doesn't.
        Some(200) if http_status(port, "/livez").await == Some(404) => ProxyProbeResult::Replacement,
        Some(200) => ProxyProbeResult::Healthy,
        // kube-proxy also returns 503 on a node that is being deleted (KEP-3836), although it works.
        Some(503) if http_status(port, "/livez").await == Some(200) => ProxyProbeResult::Healthy,
        Some(503) => ProxyProbeResult::Unhealthy,
        Some(_) => ProxyProbeResult::OtherProgram,
    }
}

/// Whether kube-proxy itself runs. Its health port can't show that, because Calico's eBPF mode answers in the same way.
pub async fn is_running() -> bool {
    http_status(METRICS_PORT, "/proxyMode").await == Some(200)
}

/// The status code of a GET request over loopback.
async fn http_status(port: u16, path: &str) -> Option<u16> {
    for host in [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()] {
        if let Ok(code) = daemon::fetch_status_code(SocketAddr::new(host, port), path, PROBE_TIMEOUT).await {
            return Some(code.unwrap_or_default());
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use decisions::placement::node_problem::ServiceProxy;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    /// Simulates periodic probes. `changes` lists the times, in seconds, at which the probe result changes. Returns
    /// each change in the reported fault, with its time.
    fn reported_faults(
        had_rules_at_start: bool,
        changes: &[(u64, ProxyProbeResult)],
    ) -> Vec<(u64, Option<KubeProxyFault>)> {
        let mut health = ProxyHealthTracker {
            had_rules_at_start,
            ..ProxyHealthTracker::default()
        };
        let (mut result, mut previous) = (ProxyProbeResult::NoResponse, None);
        let mut reported = Vec::new();

        for now in (0..200).step_by(10) {
            result = changes
                .iter()
                .rfind(|(second, _)| *second <= now)
                .map_or(result, |change| change.1);
            let fault = health.record_probe(Uptime::from_secs(now), result);
            if fault != previous {
                reported.push((now, fault));
            }
            previous = fault;
        }
        reported
    }

    #[test]
    fn proxy_fault_is_reported_after_delay() {
        use ProxyProbeResult::{Healthy, NoResponse, OtherProgram, Unhealthy};
        let (silent, unhealthy) = (Some(KubeProxyFault::StoppedAnswering), Some(KubeProxyFault::Unhealthy));
        for (name, changes, expected) in [
            ("nobody ever answered", vec![], vec![]),
            ("always healthy", vec![(0, Healthy)], vec![]),
            (
                "it dies, and is back",
                vec![(0, Healthy), (20, NoResponse), (100, Healthy)],
                vec![(50, silent), (100, None)],
            ),
            (
                "it is restarted",
                vec![(0, Healthy), (20, NoResponse), (40, Healthy)],
                vec![],
            ),
            (
                "it works no more, and dies",
                vec![(0, Healthy), (20, Unhealthy), (80, NoResponse)],
                vec![(50, unhealthy), (80, silent)],
            ),
            (
                "it does not work from the start",
                vec![(0, Unhealthy)],
                vec![(30, unhealthy)],
            ),
            (
                "it is unhealthy while it starts",
                vec![(20, Unhealthy), (40, Healthy), (60, Unhealthy), (80, Healthy)],
                vec![],
            ),
            (
                "something else listens there",
                vec![(0, OtherProgram), (40, NoResponse)],
                vec![],
            ),
            (
                "something else has its port now",
                vec![(0, Healthy), (20, NoResponse), (100, OtherProgram)],
                vec![(50, silent), (100, None)],
            ),
        ] {
            assert_eq!(reported_faults(false, &changes), expected, "{name}");
        }

        let absent = Some(KubeProxyFault::NeverAnswered);
        for (name, changes, expected) in [
            ("it died before the agent started", vec![], vec![(0, absent)]),
            ("and is back", vec![(100, Healthy)], vec![(0, absent), (100, None)]),
            (
                "it starts with the agent",
                vec![(20, Healthy), (60, NoResponse)],
                vec![(0, absent), (20, None), (90, silent)],
            ),
            (
                "something else listens there",
                vec![(0, OtherProgram), (40, NoResponse)],
                vec![],
            ),
        ] {
            assert_eq!(reported_faults(true, &changes), expected, "{name}");
        }
    }

    /// Probes a mock server that serves `responses`, which are pairs of a URL path and a raw HTTP response.
    async fn probe_mock_server(responses: &[(&'static str, &'static [u8])]) -> ProxyProbeResult {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();

        let serve = async {
            loop {
                let (mut socket, _) = listener.accept().await.unwrap();
                let mut request = [0; 512];
                let count = socket.read(&mut request).await.unwrap();
                let request = str::from_utf8(&request[..count]).unwrap();
                let response = responses
                    .iter()
                    .find(|(path, _)| request.starts_with(&format!("GET {path} HTTP/1.")));
                socket
                    .write_all(response.map_or(b"", |(_, bytes)| bytes))
                    .await
                    .unwrap();
            }
        };

        tokio::select! {
            result = probe_health(port) => result,
            () = serve => unreachable!(),
        }
    }

    #[tokio::test]
    async fn probe_classifies_http_responses() {
        let (ok, unavailable) = (
            b"HTTP/1.0 200 OK\r\n\r\n{}".as_slice(),
            b"HTTP/1.1 503 Service Unavailable\r\n".as_slice(),
        );

        for (name, responses, expected) in [
            ("healthy", vec![("/healthz", ok)], ProxyProbeResult::Healthy),
            (
                "Cilium",
                vec![("/healthz", ok), ("/livez", b"HTTP/1.1 404 Not Found\r\n".as_slice())],
                ProxyProbeResult::Replacement,
            ),
            (
                "unhealthy",
                vec![("/healthz", unavailable), ("/livez", unavailable)],
                ProxyProbeResult::Unhealthy,
            ),
            (
                "unhealthy, and without livez",
                vec![("/healthz", unavailable)],
                ProxyProbeResult::Unhealthy,
            ),
            (
                "healthy on a node that is being deleted",
                vec![("/healthz", unavailable), ("/livez", ok)],
                ProxyProbeResult::Healthy,
            ),
            (
                "another program",
                vec![("/healthz", b"HTTP/1.1 404 Not Found\r\n".as_slice())],
                ProxyProbeResult::OtherProgram,
            ),
            (
                "no HTTP",
                vec![("/healthz", b"SSH-2.0-OpenSSH_9.9\r\n".as_slice())],
                ProxyProbeResult::OtherProgram,
            ),
            ("closes at once", vec![], ProxyProbeResult::NoResponse),
        ] {
            assert_eq!(probe_mock_server(&responses).await, expected, "{name}");
        }

        assert_eq!(probe_health(1).await, ProxyProbeResult::NoResponse, "nobody listens");
    }

    #[test]
    fn rules_appear_at_once_and_expire_late() {
        let (present, absent) = (Some(true), Some(false));

        for (name, readings, expected) in [
            (
                "a node that has just booted",
                vec![(0, absent), (1, absent), (2, present)],
                present,
            ),
            (
                "kube-proxy changes its mode",
                vec![(0, present), (5, absent), (6, absent), (7, present)],
                present,
            ),
            (
                "and takes its time a second time",
                vec![(0, present), (5, absent), (6, present), (20, absent), (21, absent)],
                present,
            ),
            (
                "somebody removed them",
                vec![(0, present), (5, absent), (7, absent)],
                absent,
            ),
            (
                "the reading is inconclusive",
                vec![(0, present), (5, None), (60, None)],
                present,
            ),
            ("nor from the start", vec![(0, None), (60, None)], None),
        ] {
            let mut rules = ProxyRulesTracker::default();
            let mut last = None;
            for (second, reading) in readings {
                last = rules.record_reading(Uptime::from_secs(second), reading);
            }
            assert_eq!(last, expected, "{name}");
        }
    }

    #[test]
    fn starting_kube_proxy_gets_time_to_write_its_rules() {
        let mut health = ProxyHealthTracker::default();
        for (second, is_kube_proxy, has_had_rules, expected) in [
            (0, true, false, false),
            (20, true, false, false),
            (30, true, false, true),
            (40, false, true, false),
            (50, true, false, false),
            (60, true, true, true),
        ] {
            let expects_rules = health.expects_rules(Uptime::from_secs(second), is_kube_proxy, has_had_rules);
            assert_eq!(expects_rules, expected, "{second}");
        }
    }

    #[test]
    fn fault_message_names_cause_and_command() {
        assert_eq!(
            KubeProxyFault::StoppedAnswering.message(ServiceProxy::KubeProxy, "w1", DEFAULT_HEALTH_PORT),
            "kube-proxy of this node no longer answers on port 10256: connections to addresses that this node \
             announces may fail. Check its Pod and its log: kubectl get pods -n kube-system -o wide --field-selector \
             spec.nodeName=w1"
        );
        assert!(
            KubeProxyFault::Unhealthy
                .message(ServiceProxy::Cilium, "w1", 1)
                .starts_with("Cilium of this node reports on port 1 that it does not work (503)")
        );
    }
}
