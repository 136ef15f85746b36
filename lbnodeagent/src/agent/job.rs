//! Background jobs: work that takes too long for a step. The agent decides when a job is due, the host runs it, and its
//! result is an input.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use crds::lbnode::LBNodeStatus;
use daemon::ApiError;
use decisions::placement::reconcile_scope::LinkAddress;

use crate::bgp::status::DaemonSocket;
use crate::dataplane::forwarding::ForwardingCheckResult;
use crate::dataplane::forwarding::health::HopProbe;
use crate::dataplane::kube_proxy::ProxyProbeResult;
use crate::dataplane::owned_table::{OwnedTable, TableFingerprint};
use crate::dataplane::reply_routing::arp_check::UnnumberedSubnet;
use crate::dataplane::table_change::TableChange;
use crate::dataplane::table_writer::WriteOutcome;
use crate::liveness::dead_nodes::SuspectNode;
use crate::report::bgp_monitor::DaemonSnapshot;

#[derive(Debug)]
pub enum Job {
    /// Write the LBNode, after the previous write has ended. The text is the UID of its Node.
    WriteLbNode(Option<Box<str>>, Arc<LBNodeStatus>),
    /// Probe a node that may be dead.
    ProbeSuspect(String, SuspectNode),
    /// Write a table that no step has to wait for.
    WriteTable(TableChange),
    /// Check that the tables still have these fingerprints. With probes, also run them, read the forwarding table's
    /// counters and renew its lease.
    CheckTables(Vec<(OwnedTable, TableFingerprint)>, Option<Vec<HopProbe>>),
    /// Check that these gateways reply to ARP or neighbour solicitations. The number counts the runs.
    CheckGateways(BTreeSet<LinkAddress>, usize),
    ProbeApiServer,
    /// Probe this health port of kube-proxy.
    ProbeProxy(u16),
    /// Keep the gateways of these subnets resolved, and read `arp_ignore` of their links. The number counts the runs.
    CheckArp(Vec<UnnumberedSubnet>, usize),
    /// Look for kube-proxy's rules in the kernel.
    ReadProxyRules,
    /// Read the routes of these VIPs from the routing daemon.
    ReadRoutes(DaemonSocket, BTreeSet<IpAddr>),
}

#[derive(Debug)]
pub enum JobResult {
    /// Whether the LBNode was written.
    LbNode(Result<(), ApiError>),
    /// Whether a suspect has replied.
    Suspect(String, SuspectNode, bool),
    TableWritten(OwnedTable, WriteOutcome),
    TablesChecked {
        /// The tables that no longer have their fingerprints.
        mismatches: Vec<(OwnedTable, TableFingerprint)>,
        forwarding: Option<ForwardingCheckResult>,
        /// As in [`Self::ProxyRules`].
        has_proxy_rules: Option<bool>,
    },
    UnresolvedGateways(BTreeSet<LinkAddress>),
    /// Whether the API server has responded.
    ApiServer(bool),
    Proxy(ProxyProbeResult),
    LinksIgnoringArp(BTreeSet<u32>),
    /// Whether kube-proxy's rules are in the kernel, if that is known. An agent needs this before its first step.
    ProxyRules(Option<bool>),
    Routes(DaemonSnapshot),
}
