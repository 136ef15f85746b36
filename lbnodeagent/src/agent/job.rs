//! Background jobs, for work that takes too long to do in a step. The agent decides when a job is due, the host runs
//! it, and the result comes back as an input.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use bgp::status::DaemonSocket;
use crds::Family;
use crds::lbnode::LBNodeStatus;
use daemon::ApiError;
use dataplane::dsr::DsrCheckResult;
use dataplane::dsr::health::HopProbe;
use dataplane::kube_proxy::ProxyProbeResult;
use dataplane::owned_table::{OwnedTable, TableFingerprint};
use dataplane::return_routing::arp_check::{LinkSysctls, UnnumberedSubnet};
use dataplane::table_change::TableChange;
use dataplane::table_writer::WriteOutcome;
use decisions::placement::reconcile_scope::LinkAddress;
use liveness::agent_exit::ExitProbe;
use liveness::dead_nodes::SuspectNode;

use crate::report::bgp_monitor::DaemonSnapshot;

#[derive(Debug)]
pub enum Job {
    /// Write the LBNode status once the previous write has finished. The string is the UID of the owning Node.
    WriteLbNode(Option<Box<str>>, Arc<LBNodeStatus>),
    /// Probe a node that may be dead.
    ProbeSuspect(String, SuspectNode),
    /// Find out whether a departed node's agent has exited.
    ProbeExit(ExitProbe),
    /// Write an nftables table in the background, because no step depends on it.
    WriteTable(TableChange),
    /// Check that the nftables tables still have these fingerprints. If probes are given, also send them, read the DSR
    /// table's counters, and renew its lease.
    CheckTables(Vec<(OwnedTable, TableFingerprint)>, Option<Vec<HopProbe>>),
    /// Check that these gateways answer ARP or NDP requests. The number is how many times this job has run.
    CheckGateways(BTreeSet<LinkAddress>, usize),
    ProbeApiServer,
    /// Probe kube-proxy's health endpoint on this port.
    ProbeProxy(u16),
    /// Refresh the ARP entries of these subnets' gateways, and read the sysctls of their links. The number
    /// is how many times this job has run.
    CheckArp(Vec<UnnumberedSubnet>, usize),
    /// Look for kube-proxy's rules in the kernel.
    ReadProxyRules,
    /// Ask the routing daemon whether it advertises these VIPs, and has sessions in these IP families.
    ReadRoutes(DaemonSocket, BTreeSet<IpAddr>, BTreeSet<Family>),
}

#[derive(Debug)]
pub enum JobResult {
    /// Whether the LBNode was written.
    LbNode(Result<(), ApiError>),
    /// The name of a suspect node, its details, and whether it replied.
    Suspect(String, SuspectNode, bool),
    /// An exit probe, and whether the agent has exited.
    Exit(ExitProbe, bool),
    TableWritten(OwnedTable, WriteOutcome),
    TablesChecked {
        /// The tables that no longer match their expected fingerprints.
        mismatches: Vec<(OwnedTable, TableFingerprint)>,
        forwarding: Option<DsrCheckResult>,
        /// Whether kube-proxy's rules are in the kernel, as in [`Self::ProxyRules`].
        has_proxy_rules: Option<bool>,
        /// As in [`Self::HostPorts`].
        has_host_ports: Option<bool>,
    },
    UnresolvedGateways(BTreeSet<LinkAddress>),
    /// Whether the API server has responded.
    ApiServer(bool),
    Proxy {
        answer: ProxyProbeResult,
        /// Whether the answer is healthy, and is known to come from kube-proxy itself.
        is_kube_proxy: bool,
    },
    LinkSysctls(LinkSysctls),
    /// Whether kube-proxy's rules are in the kernel, or `None` if that is unknown. The agent must receive this before
    /// its first step.
    ProxyRules(Option<bool>),
    /// Whether the node may have host ports, or `None` if that is unknown.
    HostPorts(Option<bool>),
    Routes(DaemonSnapshot),
}
