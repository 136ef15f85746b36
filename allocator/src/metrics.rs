//! The allocator's Prometheus metrics. Those that also exist in PureLB have the same names.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};

use crds::servicegroup::Group;
use crds::{Family as IpFamily, ServiceKey};
use daemon::{ApiClientMetrics, ApiError};
use decisions::allocation::decide::AddressGrant;
use decisions::allocation::groups::validation::GroupKey;
use decisions::allocation::ledger::Ledger;
use decisions::allocation::refusal::Refusal;
use decisions::outage::OutageCause;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::ipam::RpcMetrics;

/// A floating-point gauge, because an IPv6 pool can have more than 2^63 addresses.
type FloatGauge = Gauge<f64, std::sync::atomic::AtomicU64>;

/// The name and value of each label in a time series.
type Labels<const N: usize> = [(&'static str, String); N];

const MAX_OUT_OF_SCOPE_SERIES: usize = 100;
/// The limit for each metric that names Services or their namespaces, because users can create any number of those.
const MAX_TEAM_SERIES: usize = 1000;

/// The values that [`Refusal::metric_label`] can return for a ServiceGroup that exists.
const REJECTION_REASONS: [&str; 8] = [
    "exhausted",
    "no_usable_pool",
    "sharing_key_conflict",
    "port_conflict",
    "namespace_denied",
    "ambiguous_namespace_default",
    "multipool_refused",
    "other",
];

/// A family of gauges that report faults. A time series is removed when its fault is resolved.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultGauges<const N: usize>(Family<Labels<N>, Gauge>);

impl<const N: usize> FaultGauges<N> {
    /// Replaces all series. Each new series counts the `faults` that have its labels.
    pub(crate) fn set_counts(&self, faults: impl IntoIterator<Item = Labels<N>>) {
        self.0.clear();
        for labels in faults {
            self.0.get_or_create(&labels).inc();
        }
    }
}

/// The allocator's metrics. Clones share their values. The metrics stay registered if this allocator stops being the
/// leader, so the gauges that only the leader sets are cleared at that point.
#[derive(Clone, Debug, Default)]
pub struct AllocatorMetrics {
    /// The metrics that the allocator and the agent have in common.
    pub client: ApiClientMetrics,
    /// 1 while this allocator is the leader.
    pub leading: Gauge,
    /// The number of Services that are waiting for their first address.
    pub waiting: Gauge,
    /// Counts the Pods on dead nodes that were marked as not ready.
    pub pods_marked: Counter,
    pub(crate) unannounced: FaultGauges<1>,
    services_down: FaultGauges<4>,
    services_pending: FaultGauges<2>,
    pub(crate) service_problems: FaultGauges<1>,
    pub(crate) groups_not_ready: FaultGauges<2>,
    pub(crate) lbnodeagents_not_ready: FaultGauges<2>,
    pub(crate) agents_down: FaultGauges<1>,
    pub(crate) agents_partitioned: Gauge,
    pub(crate) api_address_holders: Gauge,
    size: Family<Labels<1>, FloatGauge>,
    in_use: Family<Labels<1>, FloatGauge>,
    used: Family<Labels<2>, FloatGauge>,
    free: Family<Labels<2>, FloatGauge>,
    namespace_used: Family<Labels<3>, Gauge>,
    namespace_limit: Family<Labels<1>, Gauge>,
    rejected: Family<Labels<2>, Counter>,
    multi_pool: Family<Labels<1>, Counter>,
    multi_pool_partial: Family<Labels<1>, Counter>,
    balanced: Family<Labels<1>, Counter>,
    /// The ServiceGroups whose counters have been initialised to 0.
    counted_groups: Arc<Mutex<BTreeSet<String>>>,
    out_of_scope: Family<Labels<3>, Gauge>,
    status_writes: Family<[(&'static str, &'static str); 1], Counter>,
    /// The metrics for calls to gRPC IPAM providers.
    pub rpc: RpcMetrics,
}

impl AllocatorMetrics {
    pub fn registry(&self) -> Registry {
        self.create_known_series();
        let mut registry = self.client.registry();

        let pool = registry.sub_registry_with_prefix("address_pool");
        pool.register("size", "Total addresses in the pool", self.size.clone());
        pool.register("addresses_in_use", "Addresses in use", self.in_use.clone());
        pool.register("used", "Addresses in use, by family", self.used.clone());
        pool.register("free", "Addresses free, by family", self.free.clone());
        let help = "Addresses that a namespace holds from a pool with maxAddressesPerNamespace, by family";
        pool.register("namespace_used", help, self.namespace_used.clone());
        let help = "The pool's maxAddressesPerNamespace";
        pool.register("namespace_limit", help, self.namespace_limit.clone());
        let help = "Rejected requests for an address, by reason";
        pool.register("allocation_rejected", help, self.rejected.clone());
        let help = "Multi-pool Services that got addresses";
        pool.register("multipool_allocations", help, self.multi_pool.clone());
        let help = "Multi-pool Services for which a range had no free address";
        pool.register("multipool_partial", help, self.multi_pool_partial.clone());
        let help = "Services assigned an address from the least used range";
        pool.register("balance_pools_allocations", help, self.balanced.clone());

        let help = "ServiceGroups ignored because they are outside of the install namespace";
        registry.register("servicegroups_out_of_scope", help, self.out_of_scope.clone());

        let allocator = registry.sub_registry_with_prefix("allocator");
        let help = "ServiceGroup status writes, by outcome";
        allocator.register("sg_status_writes", help, self.status_writes.clone());
        self.rpc.register(allocator);
        allocator.register("leading", "1 while this allocator is active", self.leading.clone());
        let help = "Pending Services that have no address";
        allocator.register("services_waiting", help, self.waiting.clone());
        let help = "Pods of dead nodes that were marked not ready";
        allocator.register("pods_marked", help, self.pods_marked.clone());
        self.register_faults(allocator);

        registry
    }

    /// Creates the series with a value of 0 up front, because Prometheus's `increase()` misses the increment that
    /// creates a series.
    fn create_known_series(&self) {
        for outcome in ["success", "conflict", "forbidden", "other"] {
            drop(self.status_writes.get_or_create(&[("outcome", outcome)]));
        }
        for reason in REJECTION_REASONS {
            drop(self.rejected.get_or_create(&rejection_labels("<none>", reason)));
        }
        drop(
            self.rejected
                .get_or_create(&rejection_labels("<unknown>", "unknown_pool")),
        );
    }

    /// Initialises the counters of new ServiceGroups to 0, and removes the counters of deleted ones.
    pub(crate) fn set_counted_groups(&self, groups: BTreeSet<String>) {
        let mut previous = self.counted_groups.lock().unwrap_or_else(PoisonError::into_inner);
        for name in groups.symmetric_difference(&previous) {
            let exists = groups.contains(name);
            for reason in REJECTION_REASONS {
                set_series_exists(&self.rejected, &rejection_labels(name, reason), exists);
            }
            for family in [&self.multi_pool, &self.multi_pool_partial, &self.balanced] {
                set_series_exists(family, &[("pool", name.clone())], exists);
            }
        }
        *previous = groups;
    }

    fn register_faults(&self, allocator: &mut Registry) {
        let help = "Addresses of Services that no node announces, by reason";
        allocator.register("addresses_unannounced", help, self.unannounced.0.clone());
        let help =
            "1 for each Service that has ready endpoints and has worked before, but is down in at least one family";
        allocator.register("service_down", help, self.services_down.0.clone());
        let help = "1 for each pending Service that has no address";
        allocator.register("service_pending", help, self.services_pending.0.clone());
        let help = "Services with a problem other than a missing or unannounced address, by reason";
        allocator.register("service_problems", help, self.service_problems.0.clone());

        let help = "1 for each ServiceGroup whose Ready condition is False";
        allocator.register("servicegroup_not_ready", help, self.groups_not_ready.0.clone());
        let help = "1 for each LBNodeAgent whose Ready condition is False";
        allocator.register("lbnodeagent_not_ready", help, self.lbnodeagents_not_ready.0.clone());

        let help = "1 for each node whose agent has stopped writing its LBNode";
        allocator.register("agent_down", help, self.agents_down.0.clone());
        let help = "Running agents whose member list is missing other running agents";
        allocator.register("agents_partitioned", help, self.agents_partitioned.clone());
        let help = "Nodes that hold the same control-plane VIP";
        allocator.register("api_address_holders", help, self.api_address_holders.clone());
    }

    pub fn set_group_usage(&self, name: &str, group: &Group, ledger: &Ledger) {
        let mut size = 0.0;
        let mut in_use = 0.0;
        for family in [IpFamily::V4, IpFamily::V6] {
            let has_range = group.pools().iter().any(|pool| pool.range.family() == family);
            if !has_range && !group.is_external() {
                continue;
            }

            let usage = ledger.usage(name, family);
            let used = to_f64(usage.used);
            let free = to_f64(usage.free);
            // An external pool's size is only known if its provider reports it.
            if has_range || ledger.offers().stats(name).is_some_and(|stats| stats.size.is_some()) {
                size += used + free;
            }
            in_use += used;

            let labels = [("pool", name.to_owned()), ("family", family.to_string())];
            self.used.get_or_create(&labels).set(used);
            self.free.get_or_create(&labels).set(free);
        }

        let labels = [("pool", name.to_owned())];
        self.in_use.get_or_create(&labels).set(in_use);
        self.size.get_or_create(&labels).set(size);
        if let Some(limit) = group.namespace_limit {
            self.namespace_limit.get_or_create(&labels).set(limit.into());
        }
    }

    /// Exports each namespace's usage of the groups with a limit. If there are too many series, those with the most
    /// room are left out.
    pub(crate) fn set_namespace_usage(&self, ledger: &Ledger) {
        let usage = ledger.limited_usage().filter_map(|(key, used)| {
            let limit = i64::from(ledger.group(&key.1)?.namespace_limit?);
            let used = gauge_value(used);
            Some((limit - used, key, used))
        });
        let mut usage: Vec<_> = usage.collect();
        usage.sort_unstable();

        self.namespace_used.clear();
        for (_, (namespace, pool, family), used) in usage.into_iter().take(MAX_TEAM_SERIES) {
            let labels = [
                ("pool", pool.to_string()),
                ("family", family.to_string()),
                ("service_namespace", namespace.to_string()),
            ];
            self.namespace_used.get_or_create(&labels).set(used);
        }
    }

    pub(crate) fn set_services_down<'a>(&self, down: impl Iterator<Item = (&'a ServiceKey, OutageCause)>) {
        let series = take_fairly(down).map(|([namespace, name], cause)| {
            let family = cause.family.map(|family| family.to_string());
            [
                namespace,
                name,
                ("reason", cause.reason.to_owned()),
                ("family", family.unwrap_or_default()),
            ]
        });
        self.services_down.set_counts(series);
    }

    pub(crate) fn set_services_pending<'a>(&self, pending: impl Iterator<Item = &'a ServiceKey>) {
        let series = take_fairly(pending.map(|key| (key, ())));
        self.services_pending.set_counts(series.map(|(labels, ())| labels));
    }

    /// Clears the gauges of all ServiceGroups, and then sets the gauge for each group outside the installation
    /// namespace. `out_of_scope` lists those groups with their types.
    pub fn reset_groups<'a>(&self, out_of_scope: impl Iterator<Item = (&'a GroupKey, &'static str)>) {
        self.clear_group_gauges();
        for ((namespace, name), type_) in out_of_scope.take(MAX_OUT_OF_SCOPE_SERIES) {
            let labels = [
                ("namespace", namespace.to_string()),
                ("name", name.to_string()),
                ("type", type_.to_owned()),
            ];
            self.out_of_scope.get_or_create(&labels).set(1);
        }
    }

    fn clear_group_gauges(&self) {
        self.size.clear();
        self.in_use.clear();
        self.used.clear();
        self.free.clear();
        self.namespace_used.clear();
        self.namespace_limit.clear();
        self.out_of_scope.clear();
    }

    pub fn clear_leader_gauges(&self) {
        self.leading.set(0);
        self.waiting.set(0);
        self.clear_group_gauges();

        self.unannounced.0.clear();
        self.services_down.0.clear();
        self.services_pending.0.clear();
        self.service_problems.0.clear();
        self.groups_not_ready.0.clear();
        self.lbnodeagents_not_ready.0.clear();
        self.agents_down.0.clear();
        self.agents_partitioned.set(0);
        self.api_address_holders.set(0);
    }

    /// Counts a newly rejected request. Only pass a `requested_group` that exists, so that users can't create new time
    /// series by naming groups in Services.
    pub fn record_rejection(&self, refusal: &Refusal, requested_group: Option<&str>) {
        let pool = match refusal.cause() {
            Refusal::UnknownGroup { .. } | Refusal::NamespaceUnserved { .. } => "<unknown>",
            _ => refusal.group().or(requested_group).unwrap_or("<none>"),
        };
        let labels = rejection_labels(pool, refusal.metric_label());
        self.rejected.get_or_create(&labels).inc();
    }

    /// Counts an assignment of new addresses to a Service. `is_balanced` says whether they were taken from the least
    /// used range.
    pub fn record_grant(&self, grant: &AddressGrant, is_balanced: bool) {
        let Some(pool) = grant.groups.first() else { return };
        let labels = [("pool", pool.clone())];
        if grant.is_multi_pool {
            self.multi_pool.get_or_create(&labels).inc();
            if grant.shortfall.is_some() {
                self.multi_pool_partial.get_or_create(&labels).inc();
            }
        } else if is_balanced {
            self.balanced.get_or_create(&labels).inc();
        }
    }

    pub(crate) fn record_status_write(&self, result: &Result<(), ApiError>) {
        let outcome = match result.as_ref().map_err(ApiError::code) {
            Ok(()) => "success",
            Err(Some(409)) => "conflict",
            Err(Some(403)) => "forbidden",
            Err(_) => "other",
        };
        self.status_writes.get_or_create(&[("outcome", outcome)]).inc();
    }
}

/// Returns the labels of at most [`MAX_TEAM_SERIES`] Services. It takes one from each namespace in turn, so that one
/// team's Services can't hide another's.
fn take_fairly<'a, T>(services: impl Iterator<Item = (&'a ServiceKey, T)>) -> impl Iterator<Item = (Labels<2>, T)> {
    let mut counts = BTreeMap::<&str, usize>::new();
    let mut ranked = Vec::new();
    for (key, value) in services {
        let count = counts.entry(&key.namespace).or_default();
        *count += 1;
        ranked.push((*count, key, value));
    }
    ranked.sort_unstable_by_key(|(rank, key, _)| (*rank, *key));

    // Scrapes add their own `namespace` and `service` labels, so these labels have other names.
    ranked.into_iter().take(MAX_TEAM_SERIES).map(|(_, key, value)| {
        let labels = [
            ("service_namespace", key.namespace.to_string()),
            ("service_name", key.name.to_string()),
        ];
        (labels, value)
    })
}

fn rejection_labels(pool: &str, reason: &str) -> Labels<2> {
    [("pool", pool.into()), ("reason", reason.into())]
}

fn set_series_exists<const N: usize>(family: &Family<Labels<N>, Counter>, labels: &Labels<N>, exists: bool) {
    if exists {
        drop(family.get_or_create(labels));
    } else {
        family.remove(labels);
    }
}

pub(crate) fn gauge_value(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

#[allow(clippy::cast_precision_loss, reason = "Prometheus knows no other numbers")]
const fn to_f64(n: u64) -> f64 {
    n as f64
}

#[cfg(test)]
mod tests {
    use crds::ServiceGroupSpec;
    use decisions::allocation::addresses::claim::AddressClaim;

    use super::*;

    #[test]
    fn scrape_shows_pool_usage_and_rejections() {
        let spec = "local: {v4pool: {pool: 10.0.0.1-10.0.0.4, subnet: 10.0.0.0/24}, \
                    v6pool: {pool: 'fd00::/64', subnet: 'fd00::/64'}}";
        let group = serde_saphyr::from_str::<ServiceGroupSpec>(spec)
            .unwrap()
            .parse()
            .unwrap();

        let mut ledger = Ledger::default();
        ledger.set_groups([("lan".to_owned(), group.clone())].into());
        let addresses = ["10.0.0.1", "fd00::"].map(|ip| ip.parse().unwrap());
        ledger.hold_addresses(&ServiceKey::new("default", "a"), &addresses, &AddressClaim::default());

        let metrics = AllocatorMetrics::default();
        metrics.set_group_usage("lan", &group, &ledger);
        metrics.record_rejection(&Refusal::MultiPoolShared, Some("lan"));

        let scrape = |metrics: &AllocatorMetrics| {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &metrics.registry()).unwrap();
            text
        };

        let scraped = scrape(&metrics);
        for line in [
            "purelb_address_pool_addresses_in_use{pool=\"lan\"} 2.0",
            "purelb_address_pool_size{pool=\"lan\"} 18446744073709553000.0",
            "purelb_address_pool_used{pool=\"lan\",family=\"IPv4\"} 1.0",
            "purelb_address_pool_free{pool=\"lan\",family=\"IPv4\"} 3.0",
            "purelb_address_pool_allocation_rejected_total{pool=\"lan\",reason=\"multipool_refused\"} 1",
        ] {
            assert!(
                scraped.lines().any(|found| found == line),
                "{line} is not in\n{scraped}"
            );
        }

        let first_rejection = "rejected_total{pool=\"new\",reason=\"exhausted\"} 0";
        metrics.set_counted_groups(["new".to_owned()].into());
        assert!(scrape(&metrics).contains(first_rejection));
        metrics.set_counted_groups(BTreeSet::new());
        assert!(!scrape(&metrics).contains("pool=\"new\""));

        metrics.clear_leader_gauges();
        assert!(!scrape(&metrics).contains("address_pool_used{"), "the leader knows");
    }
}
