//! The intermediate result of an import. It holds pools, sessions and remarks in a form that is the same for all load
//! balancers.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use crds::bgp::{BfdTimers, RemoteAs, RouteAttributes, SecretKey};
use crds::event::sanitize_line;
use crds::pool::AddressRange;
use crds::servicegroup::PreferredNodes;
use crds::{Family, ServiceGroup};
use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use serde::Serialize;

/// The group that serves Services that don't name a group.
pub(super) const DEFAULT_GROUP: &str = "default";

/// The ServiceGroup CRD allows at most this many ranges per IP family.
pub(super) const MAX_RANGES_PER_FAMILY: usize = 64;

/// Limits the memory that remarks use, because every entry of an input list can cause a remark.
const MAX_REMARK_MIB: usize = 16;

#[derive(Debug, Default)]
pub(super) struct ImportDraft {
    pub(super) pools: Vec<ForeignPool>,
    pub(super) announcers: Vec<L2Settings>,
    pub(super) sessions: Vec<BgpSessionSettings>,
    /// Existing ServiceGroups, with their changes.
    pub(super) changed_groups: Vec<ServiceGroup>,
    /// Whether the input files configure kube-vip, which lets Services share an address just by requesting it, without
    /// a sharing key.
    pub(super) shares_by_request: bool,
    /// Whether the allocator ignores MetalLB's and Cilium's annotations. If so, each Service gets `purelb.io` copies of
    /// them, and its addresses are pinned.
    pub(super) copies_annotations: bool,
    /// Whether the annotations are computed for the `move` command. That command changes the Services'
    /// `loadBalancerClass`, and checks by itself whether each Service can move.
    pub(super) is_for_move: bool,
    pub(super) remarks: RemarkList,
    /// The first remark about input that could not be read.
    pub(super) failure: Option<ImportRemark>,
    /// The first remark about an object that has settings but was not used.
    pub(super) skipped: Option<ImportRemark>,
}

/// A set of distinct remarks, each with the position at which it was added.
#[derive(Debug, Default)]
pub(super) struct RemarkList {
    positions: BTreeMap<ImportRemark, usize>,
    bytes: usize,
}

impl RemarkList {
    /// Adds a remark. Returns false if the memory limit has been reached.
    fn add(&mut self, remark: ImportRemark) -> bool {
        let position = self.positions.len();
        if let Entry::Vacant(entry) = self.positions.entry(remark) {
            self.bytes += entry.key().object.len() + entry.key().message.len();
            if self.bytes > MAX_REMARK_MIB << 20 {
                return false;
            }
            entry.insert(position);
        }
        true
    }

    /// Returns the warnings first and then the notes, each in the order in which they were added.
    pub(super) fn into_sorted(self) -> Vec<ImportRemark> {
        let mut remarks: Vec<_> = self.positions.into_iter().collect();
        remarks.sort_by_key(|(remark, position)| (remark.severity, *position));
        remarks.into_iter().map(|(remark, _)| remark).collect()
    }
}

impl ImportDraft {
    pub(super) fn add_warning(&mut self, object: impl AsRef<str>, message: impl AsRef<str>) {
        self.add_remark(RemarkSeverity::Warning, object, message);
    }

    pub(super) fn add_note(&mut self, object: impl AsRef<str>, message: impl AsRef<str>) {
        self.add_remark(RemarkSeverity::Note, object, message);
    }

    pub(super) fn add_remark(&mut self, severity: RemarkSeverity, object: impl AsRef<str>, message: impl AsRef<str>) {
        let remark = ImportRemark {
            severity,
            ..ImportRemark::new(object, message)
        };
        if !self.remarks.add(remark) {
            let message = format!("remarks beyond {MAX_REMARK_MIB} MiB are left out. Import fewer objects at once");
            self.failure = Some(ImportRemark::new("the input", message));
        }
    }

    /// Adds a warning about input that cannot be read, and marks the import as incomplete.
    pub(super) fn add_failure(&mut self, object: impl AsRef<str>, message: impl AsRef<str>) {
        self.failure.get_or_insert_with(|| ImportRemark::new(&object, &message));
        self.add_warning(object, message);
    }

    /// Adds a warning about an object that is not used. The import counts as incomplete if no other object produces a
    /// result.
    pub(super) fn add_skipped(&mut self, object: impl AsRef<str>, message: impl AsRef<str>) {
        self.skipped.get_or_insert_with(|| ImportRemark::new(&object, &message));
        self.add_warning(object, message);
    }
}

/// A pool of another load balancer.
#[derive(Clone, Debug, Default)]
pub(super) struct ForeignPool {
    /// The object that the pool comes from, in the form that remarks use.
    pub(super) origin: String,
    /// The pool's name in the other load balancer.
    pub(super) name: String,
    /// The name of the ServiceGroup that the pool becomes.
    pub(super) group: String,
    pub(super) ranges: Vec<RangeWithText>,
    pub(super) mode: PoolMode,
    /// If the other load balancer did not announce this pool, the reason why it didn't.
    pub(super) missing_announcer: Option<&'static str>,
    /// Whether Services get addresses from this pool without naming it.
    pub(super) is_auto_assigned: bool,
    /// Among auto-assigned pools, the one with the lowest value is used first.
    pub(super) priority: u64,
    /// The ServiceGroup's `spec.order`, which is the pool's position among the auto-assigned pools.
    pub(super) order: Option<u32>,
    pub(super) namespaces: BTreeSet<String>,
    /// Selects further namespaces by label.
    pub(super) namespace_selector: Option<LabelSelector>,
    /// Whether its namespaces used this pool without naming it, and could use no other.
    pub(super) is_enforced: bool,
    /// Selects the Services that get addresses from this pool without naming it. `None` selects all Services.
    pub(super) service_selector: Option<LabelSelector>,
    /// Whether the pool assigns no new addresses. Services keep the ones that they have.
    pub(super) is_disabled: bool,
    /// The BGP attributes of the pool's routes.
    pub(super) routes: Option<Vec<RouteAttributes>>,
    /// A node announces the pool if any of these selectors matches it. An empty list selects all nodes.
    pub(super) node_selectors: Vec<LabelSelector>,
    /// The interfaces on which the pool is announced. An empty list allows any interface.
    pub(super) interfaces: Vec<String>,
    /// The nodes that are preferred for announcing the pool's addresses.
    pub(super) preferred_nodes: Option<Vec<PreferredNodes>>,
}

impl ForeignPool {
    pub(super) fn has_family(&self, family: Family) -> bool {
        self.ranges.iter().any(|written| written.range.family() == family)
    }

    /// Whether all Services get addresses from this pool without naming it.
    pub(super) fn serves_all_services(&self) -> bool {
        self.is_auto_assigned && !self.is_for_namespaces() && self.service_selector.is_none()
    }

    /// Whether only some namespaces could use this pool, while they could use other pools too.
    pub(super) fn is_reserved(&self) -> bool {
        self.is_for_namespaces() && !self.is_enforced
    }

    /// Whether Services got addresses from this pool only by naming it or one of its addresses.
    pub(super) const fn is_only_on_request(&self) -> bool {
        !self.is_auto_assigned && !self.is_enforced
    }

    pub(super) fn is_for_namespaces(&self) -> bool {
        !self.namespaces.is_empty() || self.namespace_selector.is_some()
    }
}

pub(super) fn find_pool(pools: &[ForeignPool], ip: IpAddr) -> Option<&ForeignPool> {
    pools
        .iter()
        .find(|pool| pool.ranges.iter().any(|written| written.range.contains(ip)))
}

/// How the addresses of a pool reach the network.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PoolMode {
    /// One node answers ARP or NDP requests for each address.
    #[default]
    Local,
    /// The addresses are advertised to routers, as prefixes of these lengths.
    Routed { v4: u8, v6: u8 },
}

/// An address range, together with its text for the manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RangeWithText {
    pub(super) range: AddressRange,
    pub(super) text: String,
}

impl RangeWithText {
    pub(super) fn from_net(net: IpNet) -> Self {
        let net = net.trunc();
        let range = AddressRange::from(net);
        let text = net.to_string();
        Self { range, text }
    }

    pub(super) fn from_range(range: AddressRange) -> Self {
        let is_single = range.first() == range.last();
        let text = if is_single {
            range.first().to_string()
        } else {
            range.to_string()
        };
        Self { range, text }
    }
}

/// The nodes and interfaces that announce addresses on layer 2.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct L2Settings {
    pub(super) origin: String,
    /// A regular expression for the interface names. `None` allows any interface.
    pub(super) interfaces: Option<String>,
    /// Whether the pools name these interfaces too, so that their groups work without an LBNodeAgent.
    pub(super) pools_have_interfaces: bool,
    /// A node is selected if any of these selectors matches it. An empty list selects all nodes.
    pub(super) selectors: Vec<LabelSelector>,
}

/// The settings of a BGP session between the nodes and a router.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct BgpSessionSettings {
    /// The name by which advertisements refer to the session.
    pub(super) name: Option<String>,
    /// The router's IP address, or `gateway`.
    pub(super) address: Option<String>,
    /// Interface that leads to the router, for a session without an address.
    pub(super) interface: Option<String>,
    pub(super) peer_as: Option<RemoteAs>,
    pub(super) local_as: Option<u32>,
    pub(super) port: Option<u16>,
    pub(super) multihop: Option<u8>,
    pub(super) secret: Option<SecretKey>,
    /// Whether the password is written directly in the settings instead of in a Secret.
    pub(super) has_inline_password: bool,
    /// The BFD timers, or `None` if BFD is off.
    pub(super) bfd: Option<BfdTimers>,
    /// The hold time in seconds.
    pub(super) hold_time: Option<u16>,
    pub(super) has_graceful_restart: bool,
    pub(super) source_address: Option<IpAddr>,
    /// The IP families of the session's routes. If it is empty, the default for the router's address applies.
    pub(super) families: BTreeSet<Family>,
    /// Whether the session may have carried routes of both IP families, regardless of the router's address.
    pub(super) may_be_dual_stack: bool,
    /// A node is selected if any of these selectors matches it. An empty list selects all nodes.
    pub(super) selectors: Vec<LabelSelector>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum RemarkSeverity {
    /// Unless the user acts, a Service can become unreachable, or a restriction is lost.
    Warning,
    /// The user doesn't need to do anything.
    Note,
}

impl RemarkSeverity {
    pub(super) const fn warning_if(needs_action: bool) -> Self {
        if needs_action { Self::Warning } else { Self::Note }
    }
}

/// A message about a setting that has no equivalent in Bellwether, or whose equivalent behaves differently.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ImportRemark {
    /// The object, such as `Service shop/web`.
    pub object: String,
    /// The difference, and what to do about it.
    pub message: String,
    pub severity: RemarkSeverity,
}

impl ImportRemark {
    /// Creates a note. Both texts can contain untrusted input and end up in YAML and in terminals, so each is reduced
    /// to one line.
    pub fn new(object: impl AsRef<str>, message: impl AsRef<str>) -> Self {
        let [object, message] = [object.as_ref(), message.as_ref()].map(|text| sanitize_line(text).into_owned());
        Self {
            object,
            message,
            severity: RemarkSeverity::Note,
        }
    }
}

impl fmt::Display for ImportRemark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.severity == RemarkSeverity::Warning {
            f.write_str("Warning: ")?;
        }
        write!(f, "{}: {}", self.object, self.message)
    }
}

/// Returns a hint if a value contains an unexpanded Flux, envsubst, Ansible or Helm variable. Otherwise, the result is
/// empty.
pub(super) fn template_hint(value: &str) -> &'static str {
    if value.contains('$') || value.contains("{{") {
        " (fill in variables first, for example with envsubst)"
    } else {
        ""
    }
}
