//! Prevents a `hostPort`, or a port that Docker publishes, from capturing the connections to a Service that uses the
//! same port number.
//!
//! A VIP is one of the node's addresses, so `hostPort` rules match it. The first NAT chain that translates a connection
//! wins. In iptables and IPVS mode, kube-proxy inserts its rules before the host port rules. In nftables mode,
//! kube-proxy has its own chains with the same priority as the host port chains, and the kernel runs the most recently
//! created chain first.
//!
//! When host port chains appear, the agent therefore recreates kube-proxy's chains with the same rules, as kube-proxy
//! does when it starts. Nothing is added to kube-proxy's table, and nodes without host ports aren't changed.
//!
//! The [port filter](crate::port_filter) stops the connections that kube-proxy leaves untranslated.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use crds::Family;
use linux::netfilter::NftBatch;
use linux::netfilter::table::NftTable;

use crate::kube_proxy::has_legacy_nat_table;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The number of consecutive failed checks after which a warning is logged. A single failure is normal if another
/// program is changing its rules at that moment.
const FAILURES_BEFORE_WARNING: u32 = 5;

const PROXY_TABLE: &str = "kube-proxy";
const PROXY_CHAINS: [&str; 2] = ["nat-prerouting", "nat-output"];

/// The tables that can contain host port rules. Each entry has the table's name, a chain that exists only if host ports
/// are in use, and the table's NAT base chains.
const HOST_PORT_TABLES: [(&str, &str, [&str; 2]); 6] = [
    // The portmap CNI plugin, with its iptables and nftables backends.
    ("nat", "CNI-HOSTPORT-DNAT", ["PREROUTING", "OUTPUT"]),
    ("cni_hostport", "hostports", ["prerouting", "output"]),
    // CRI-O, with its iptables and nftables backends.
    ("nat", "KUBE-HOSTPORTS", ["PREROUTING", "OUTPUT"]),
    ("crio-hostports", "hostports", ["prerouting", "output"]),
    // Docker's published ports, with its iptables and nftables backends.
    ("nat", "DOCKER", ["PREROUTING", "OUTPUT"]),
    (
        "docker-bridges",
        "nat-prerouting-and-output",
        ["nat-PREROUTING", "nat-OUTPUT"],
    ),
];

/// Identifies the base chains that can DNAT host port connections in one IP family. The value changes whenever one of
/// those chains is created or recreated.
#[derive(Debug, Default, PartialEq, Eq)]
struct HostPortChains {
    /// The table handle and chain handle of each base chain. The kernel never reuses a pair.
    handles: Vec<(u64, u64)>,
    /// Whether legacy iptables has a `nat` table. Its rules can't be read, so it may contain host ports.
    has_legacy_table: bool,
}

impl HostPortChains {
    fn read(family: Family) -> io::Result<Self> {
        let mut handles = Vec::new();
        for (name, host_port_chain, base_chains) in HOST_PORT_TABLES {
            let table = NftTable::new(name, family);
            if table.read_chain_handle(host_port_chain)?.is_none() {
                continue;
            }

            let (table_handle, _) = table.read_handle_and_flags()?.unwrap_or_default();
            for chain in base_chains {
                handles.extend(table.read_chain_handle(chain)?.map(|handle| (table_handle, handle)));
            }
        }

        Ok(Self {
            handles,
            has_legacy_table: has_legacy_nat_table(family),
        })
    }
}

/// Whether this node may have host ports, or `None` if its chains can't be read.
pub fn has_host_ports() -> Option<bool> {
    let found =
        [Family::V4, Family::V6].map(|family| Some(HostPortChains::read(family).ok()? != HostPortChains::default()));
    if found.contains(&Some(true)) {
        return Some(true);
    }
    (!found.contains(&None)).then_some(false)
}

/// Makes sure that kube-proxy's NAT chains run before the host port chains, and returns whether it had to recreate
/// them. `ordered` remembers the host port chains that are already known to run after kube-proxy's.
fn reconcile_order(ordered: &mut BTreeMap<Family, HostPortChains>, family: Family) -> io::Result<bool> {
    let table = NftTable::new(PROXY_TABLE, family);
    // An error can mean that the kernel lacks `nf_tables`, in which case kube-proxy has no table either.
    if !table.read_handle_and_flags().is_ok_and(|found| found.is_some()) {
        return Ok(false);
    }

    let chains = HostPortChains::read(family)?;
    if chains == HostPortChains::default() || ordered.get(&family) == Some(&chains) {
        return Ok(false);
    }

    let mut batch = NftBatch::for_current_ruleset()?;
    for chain in PROXY_CHAINS {
        table.recreate_base_chain(&mut batch, chain)?;
    }
    batch.commit()?;
    ordered.insert(family, chains);
    Ok(true)
}

/// Periodically checks that kube-proxy's NAT chains run before the host port chains, and corrects the order if needed.
pub async fn keep_services_first() {
    let mut ordered = BTreeMap::new();
    let mut failures = 0_u32;
    loop {
        let check = tokio::task::spawn_blocking(move || {
            let results = [Family::V4, Family::V6].map(|family| reconcile_order(&mut ordered, family));
            (ordered, results)
        });
        let Ok((checked, results)) = check.await else { return };
        ordered = checked;

        if results.iter().any(|result| matches!(result, Ok(true))) {
            tracing::info!("found rules of host ports: moved kube-proxy's NAT chains before them");
        }
        let error = results.into_iter().find_map(Result::err);
        failures = if error.is_some() { failures.saturating_add(1) } else { 0 };
        if let Some(error) = error.filter(|_| failures == FAILURES_BEFORE_WARNING) {
            tracing::warn!(%error, "cannot move kube-proxy's NAT chains: a hostPort may take a Service's port");
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
