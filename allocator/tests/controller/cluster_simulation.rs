//! Long random histories of groups, Services, releases, lost writes and restarts, checked against a model that
//! knows nothing of the ledger.
//!
//! The real controller runs against a fake API server, in virtual time. After every action the model is recomputed from
//! the Services' status: a map of address to Service, sharing key and ports. The usage of a group is counted address by
//! address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use allocator::controller::{Effect, Now};
use crds::annotations::MANAGED_KEYS;
use crds::event::Reason;
use crds::record::{self, ServiceRecord};
use crds::service::{has_foreign_class, ingress, is_load_balancer};
use crds::{Classes, Family, ServiceKey, class, conflict};
use decisions::allocation::decide::decide_addresses;
use decisions::allocation::refusal::Refusal;
use decisions::allocation::request::{AddressRequest, ParsedService};
use decisions::allocation::service_request;
use decisions::allocation::service_status::condition;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use proptest::prelude::*;
use serde_json::{Value, json};

use crate::fake_cluster::{FakeCluster, WriteFault, merge_patch};
use crate::fixtures::{clear_ingress, numbered_key, proptest_settings};

#[derive(Clone, Debug)]
enum ClusterAction {
    /// A Service is created, or changed if it is there.
    PutService {
        index: u8,
        spec: ServiceParams,
    },
    DeleteService {
        index: u8,
    },
    /// A Service becomes a `ClusterIP` Service, or a load balancer again.
    ChangeType {
        index: u8,
    },
    /// The Service gets another class, or a served class again. The other controller leaves it without an address.
    ChangeClass {
        index: u8,
    },
    ReEvaluate {
        index: u8,
    },
    /// Only MetalLB's static IP or pool annotation changes. Without a value, it is removed.
    EditForeignRequest {
        index: u8,
        is_pool: bool,
        value: Option<u8>,
    },
    /// Only `purelb.io/service-group` changes. Without a value, it is removed.
    EditGroup {
        index: u8,
        name: Option<u8>,
    },
    /// A group's reservations are replaced. Each has a Service's index, and an address's position in the group.
    Reserve {
        name: u8,
        entries: Vec<(u8, u8)>,
    },
    /// The Service is replaced by its manifest, which lacks the allocator's annotations.
    ReplaceManifest {
        index: u8,
    },
    /// A user sets the annotations that only the allocator should write.
    ForgeAnnotations {
        index: u8,
    },
    /// Another client removes the address from the status.
    ClearStatus {
        index: u8,
    },
    /// A group is created or changed.
    PutGroup {
        name: u8,
        pools: GroupParams,
    },
    DeleteGroup {
        name: u8,
    },
    /// The process is killed and started again.
    Restart,
    /// The process replaces a release that doesn't track edits.
    Upgrade,
    /// Writes or their responses are lost, until `Restart` or `Recover`.
    LoseWrites {
        is_response_lost: bool,
    },
    Recover,
    /// Another client changes all Services just before the next write arrives.
    RaceNextWrite,
}

/// How an action's watch events reach the controller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WatchDelivery {
    /// All in one step, or one in each step.
    Immediate { is_one_per_step: bool },
    /// Together with those of the next action.
    Delayed,
    /// The watch is interrupted, and lists again after the next action.
    ByRelist,
}

const IMMEDIATE: WatchDelivery = WatchDelivery::Immediate { is_one_per_step: false };

#[derive(Clone, Debug)]
struct ServiceParams {
    group: u8,
    families: u8,
    sharing_key: u8,
    ports: u8,
    pin: Option<u8>,
    multi_pool: bool,
    /// Whether the static IP and the sharing key are in MetalLB's annotations.
    is_foreign: [bool; 2],
}

/// Each range is its first last byte, and its length minus one.
#[derive(Clone, Debug)]
struct GroupParams {
    v4: Vec<(u8, u8)>,
    v6: Option<(u8, u8)>,
    mode: u8,
}

fn arbitrary_actions() -> impl Strategy<Value = Vec<(ClusterAction, WatchDelivery)>> {
    let spec = (
        0..3u8,
        0..4u8,
        0..5u8,
        1..4u8,
        prop::option::weighted(0.3, prop_oneof![0..4u8, 0..24u8]),
        prop::bool::weighted(0.1),
        [prop::bool::weighted(0.5), prop::bool::weighted(0.3)],
    );

    let spec = spec.prop_map(
        |(group, families, sharing_key, ports, pin, multi_pool, is_foreign)| ServiceParams {
            group,
            families,
            sharing_key,
            ports,
            pin,
            multi_pool,
            is_foreign,
        },
    );

    let pools = (
        prop::collection::vec((0..22u8, 0..3u8), 0..3),
        prop::option::of((0..6u8, 0..3u8)),
        0..6u8,
    );
    let pools = pools.prop_map(|(v4, v6, mode)| GroupParams { v4, v6, mode });

    let action = prop_oneof![
        8 => (0..8u8, spec).prop_map(|(index, spec)| ClusterAction::PutService { index, spec }),
        3 => (0..8u8).prop_map(|index| ClusterAction::DeleteService { index }),
        1 => (0..8u8).prop_map(|index| ClusterAction::ChangeType { index }),
        1 => (0..8u8).prop_map(|index| ClusterAction::ChangeClass { index }),
        1 => (0..8u8).prop_map(|index| ClusterAction::ReEvaluate { index }),
        3 => (0..8u8, prop::bool::weighted(0.3), prop::option::weighted(0.8, 0..6u8))
            .prop_map(|(index, is_pool, value)| ClusterAction::EditForeignRequest { index, is_pool, value }),
        3 => (0..8u8, prop::option::weighted(0.8, 0..3u8))
            .prop_map(|(index, name)| ClusterAction::EditGroup { index, name }),
        3 => (0..3u8, prop::collection::vec((0..8u8, 0..6u8), 0..4))
            .prop_map(|(name, entries)| ClusterAction::Reserve { name, entries }),
        1 => Just(ClusterAction::Upgrade),
        1 => (0..8u8).prop_map(|index| ClusterAction::ReplaceManifest { index }),
        1 => (0..8u8).prop_map(|index| ClusterAction::ForgeAnnotations { index }),
        1 => (0..8u8).prop_map(|index| ClusterAction::ClearStatus { index }),
        3 => (0..3u8, pools).prop_map(|(name, pools)| ClusterAction::PutGroup { name, pools }),
        1 => (0..3u8).prop_map(|name| ClusterAction::DeleteGroup { name }),
        2 => Just(ClusterAction::Restart),
        1 => any::<bool>().prop_map(|is_response_lost| ClusterAction::LoseWrites { is_response_lost }),
        1 => Just(ClusterAction::Recover),
        1 => Just(ClusterAction::RaceNextWrite),
    ];

    let delivery = prop_oneof![
        10 => any::<bool>().prop_map(|is_one_per_step| WatchDelivery::Immediate { is_one_per_step }),
        2 => Just(WatchDelivery::Delayed),
        1 => Just(WatchDelivery::ByRelist),
    ];
    prop::collection::vec((action, delivery), 1..80)
}

/// Annotations that the allocator writes for people.
const INFO_ANNOTATIONS: [&str; 3] = [
    "purelb.io/allocated-by",
    "purelb.io/allocated-from",
    "purelb.io/pool-type",
];
const GROUP_NAMES: [&str; 3] = ["default", "a", "b"];

fn ipv4_address(last: u8) -> IpAddr {
    IpAddr::from([10, 0, 0, last])
}

fn ipv6_address(last: u8) -> IpAddr {
    IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 0, u16::from(last)])
}

/// A pool of the addresses `first` to `first + extra`.
fn pool_spec(ip: fn(u8) -> IpAddr, (first, extra): (u8, u8), subnet: &str) -> Value {
    json!({"pool": format!("{}-{}", ip(first), ip(first + extra)), "subnet": subnet})
}

/// Whether a lasting event is due to be repeated: every 45 minutes from its start.
fn is_event_repeat_due(service: &Service, now: Timestamp) -> bool {
    let since = [record::ALLOCATED, record::ANNOUNCED].map(|type_| {
        record::condition(service, type_)
            .map(|condition| now.duration_since(condition.last_transition_time.0).as_secs())
    });
    since.into_iter().flatten().any(|age| age >= 2_700 && age % 2_700 <= 1)
}

/// Time after each action, in which failed writes are retried and the statuses of groups are written.
const SETTLE_TIME: Duration = Duration::from_secs(40);

/// The API server, and what its users see.
#[derive(Default)]
struct ClusterSimulation {
    cluster: FakeCluster,
    /// Events of each object, by its uid.
    events: BTreeMap<String, Vec<(&'static str, String)>>,
    /// Number of actions that the controller has not received yet.
    undelivered: usize,
    /// The controller has all changes, so each decision can be checked on its own.
    is_in_sync: bool,
    /// The addresses that each Service name had after the last step.
    last_addresses: BTreeMap<ServiceKey, Vec<IpAddr>>,
    /// The addresses that a Service has lost all at once, as in a deletion. They rest, so other Services take them last.
    resting: BTreeSet<(IpAddr, ServiceKey)>,
}

impl ClusterSimulation {
    fn with_default_group() -> Self {
        let pools = GroupParams {
            v4: vec![(0, 2)],
            v6: Some((0, 1)),
            mode: 0,
        };
        let mut simulation = Self::default();
        simulation.set_group("default", &pools);
        simulation
    }

    fn has_write_fault(&self) -> bool {
        self.cluster.write_fault != WriteFault::None
    }

    fn services(&self) -> &BTreeMap<ServiceKey, Service> {
        &self.cluster.services
    }

    fn read_service(&self, service: &Service) -> ParsedService {
        service_request::read_service(service, &Classes::default(), self.cluster.controller.ledger())
    }

    fn put_service(&mut self, key: &ServiceKey, spec: &ServiceParams) {
        let (families, policy): (&[&str], _) = match spec.families {
            0 => (&["IPv4"], "SingleStack"),
            1 => (&["IPv6"], "SingleStack"),
            2 => (&["IPv4", "IPv6"], "PreferDualStack"),
            _ => (&["IPv6", "IPv4"], "RequireDualStack"),
        };
        let ports: Vec<Value> = [80, 81]
            .into_iter()
            .filter(|port| (spec.ports >> (port - 80)) & 1 == 1)
            .map(|port| json!({"port": port, "protocol": "TCP"}))
            .collect();

        let sharing_key = ["", "", "", "k", "l"][usize::from(spec.sharing_key)];
        let pinned = spec.pin.map(|pin| match spec.families {
            1 => ipv6_address(pin % 9),
            _ => ipv4_address(pin),
        });
        let sharing_key = Some(sharing_key).filter(|key| !key.is_empty());
        let [has_foreign_pin, has_foreign_key] = spec.is_foreign;
        let annotations = json!({
            "purelb.io/service-group": GROUP_NAMES[usize::from(spec.group)],
            "purelb.io/allow-shared-ip": sharing_key.filter(|_| !has_foreign_key),
            "metallb.io/allow-shared-ip": sharing_key.filter(|_| has_foreign_key),
            "purelb.io/addresses": pinned.filter(|_| !has_foreign_pin),
            "metallb.io/loadBalancerIPs": pinned.filter(|_| has_foreign_pin),
            "purelb.io/multi-pool": spec.multi_pool.then_some("true"),
        });

        let existing = self.services().get(key);
        let mut object = existing.map_or_else(|| json!({}), |existing| serde_json::to_value(existing).unwrap());
        let class = object["spec"]["loadBalancerClass"].clone();
        object["spec"] = Value::Null;
        merge_patch(
            &mut object,
            &json!({
                "metadata": {"annotations": annotations},
                "spec": {
                    "type": "LoadBalancer", "clusterIP": "10.96.0.1", "ipFamilies": families,
                    "ipFamilyPolicy": policy, "ports": ports, "loadBalancerClass": class,
                },
            }),
        );
        self.cluster.put_service(key, object);
    }

    fn edit_foreign_request(&mut self, key: &ServiceKey, is_pool: bool, value: Option<u8>) {
        let annotations = if is_pool {
            let pool = value.map(|value| GROUP_NAMES[usize::from(value % 3)]);
            json!({"metallb.io/address-pool": pool, "purelb.io/service-group": null})
        } else {
            json!({"metallb.io/loadBalancerIPs": value.map(ipv4_address)})
        };
        if self.services().contains_key(key) {
            self.cluster
                .patch_service(key, &json!({"metadata": {"annotations": annotations}}));
        }
    }

    fn edit_group(&mut self, key: &ServiceKey, name: Option<u8>) {
        let annotations = json!({"purelb.io/service-group": name.map(|name| GROUP_NAMES[usize::from(name)])});
        if self.services().contains_key(key) {
            self.cluster
                .patch_service(key, &json!({"metadata": {"annotations": annotations}}));
        }
    }

    /// A position beyond the group's addresses makes a bad entry.
    fn reserve(&mut self, name: &str, entries: &[(u8, u8)]) {
        let Some(group) = self.cluster.groups.get(&("purelb".into(), name.into())) else {
            return;
        };
        let addresses =
            [Family::V4, Family::V6].map(|family| self.group_ranges(name, family).unwrap_or_default().concat());
        let addresses = addresses.concat();
        let entries = entries.iter().map(|(index, position)| {
            let ip = addresses
                .get(usize::from(*position))
                .copied()
                .unwrap_or(ipv4_address(*position));
            json!({"service": numbered_key(*index).to_string(), "addresses": [ip]})
        });

        let mut spec = json!(group.spec);
        spec["reservations"] = entries.collect();
        self.cluster.put_group(name, &spec);
    }

    fn upgrade(&mut self) {
        for key in self.services().keys().cloned().collect::<Vec<_>>() {
            self.cluster.edit_service(&key, |service| {
                for conditions in service.status.iter_mut().flat_map(|status| &mut status.conditions) {
                    conditions.retain(|condition| condition.type_ != record::FOREIGN_REQUEST);
                }
            });
        }
        self.cluster.write_fault = WriteFault::None;
        self.cluster.restart();
    }

    fn set_group(&mut self, name: &str, pools: &GroupParams) {
        let ranges: Vec<Value> = pools
            .v4
            .iter()
            .map(|range| pool_spec(ipv4_address, *range, "10.0.0.0/24"))
            .collect();
        let spec = json!({"remote": {
            "v4pools": ranges, "v6pool": pools.v6.map(|range| pool_spec(ipv6_address, range, "fd00::/64")),
            "multiPool": pools.mode == 1, "balancePools": pools.mode == 2,
        }});
        self.cluster.put_group(name, &spec);
    }

    fn run_until_settled(&mut self) -> Result<(), TestCaseError> {
        let until = self.cluster.uptime() + SETTLE_TIME;
        while let Some(effects) = self.cluster.step(until) {
            self.track_resting_addresses();
            for effect in effects {
                self.check_effect(&effect)?;
                self.cluster.execute_effect(effect);
            }
        }
        self.cluster
            .advance_time(until.saturating_duration_since(self.cluster.uptime()));
        Ok(())
    }

    fn track_resting_addresses(&mut self) {
        for key in (0..8).map(numbered_key) {
            let current = self.cluster.controller.ledger().addresses_of(&key).to_vec();
            let last = self.last_addresses.insert(key.clone(), current.clone());
            if let Some(last) = last.filter(|last| last.iter().all(|ip| !current.contains(ip))) {
                self.resting.extend(last.into_iter().map(|ip| (ip, key.clone())));
            }
        }
    }

    /// Checks that an effect is right when it is carried out.
    fn check_effect(&mut self, effect: &Effect) -> Result<(), TestCaseError> {
        match effect {
            Effect::WriteService {
                service: key, patch, ..
            } if self.cluster.is_patch_current(key, patch) => {
                let before = &self.services()[key];
                let after = self.cluster.patched_service(key, patch).unwrap();
                prop_assert!(*before != after, "{key} has this already: {patch}");
                if self.is_in_sync
                    && let ParsedService::Request(request) = self.read_service(before)
                {
                    self.check_grant(before, &request, &after)?;
                }
            }
            Effect::EmitEvent(object, notice) => {
                let uid = object.uid.clone().unwrap_or_default();
                let service = self
                    .services()
                    .values()
                    .find(|existing| existing.metadata.uid == object.uid);

                if self.is_in_sync
                    && let Some(service) = service
                {
                    let failure = condition::allocated_condition(service).filter(|existing| existing.status == "False");
                    prop_assert!(
                        notice.reason != Reason::AllocationFailed
                            || failure.is_none_or(|existing| !notice.message.ends_with(&existing.message))
                            || is_event_repeat_due(service, self.cluster.wall_clock()),
                        "event emitted twice: {}",
                        notice.message
                    );
                    prop_assert!(
                        notice.reason != Reason::AddressAssigned || !ingress(service).is_empty(),
                        "event before the write: {}",
                        notice.message
                    );
                }

                self.events
                    .entry(uid)
                    .or_default()
                    .push((notice.reason.name(), notice.message.clone()));
            }
            _ => {}
        }
        Ok(())
    }

    // ---- the model --------------------------------------------------------------------------------

    /// Holders of each address, by the Services' status, or by their record if the status was cleared.
    fn holders_by_address(&self) -> BTreeMap<IpAddr, Vec<ExpectedHolder>> {
        let mut model: BTreeMap<IpAddr, Vec<ExpectedHolder>> = BTreeMap::new();
        for (key, service) in self.services().iter().filter(|(_, service)| is_load_balancer(service)) {
            let granted = ServiceRecord::read(service)
                .granted()
                .into_iter()
                .flat_map(|granted| granted.addresses);
            let addresses: BTreeSet<IpAddr> = granted.map(|(ip, _)| ip).chain(ingress(service)).collect();
            for ip in addresses {
                model.entry(ip).or_default().push(self.expected_holder(key, service));
            }
        }
        model
    }

    fn expected_holder(&self, key: &ServiceKey, service: &Service) -> ExpectedHolder {
        let is_listed = self.reservations().iter().any(|(listed, _)| listed == key);
        ExpectedHolder::new(key, service, is_listed)
    }

    /// Whether the Service's condition says that its request is not fully met.
    fn is_waiting(service: &Service) -> bool {
        condition::allocated_condition(service)
            .is_some_and(|condition| condition.status == "False" || condition.reason == "Incomplete")
    }

    /// Whether two refused Services conflict. Their statuses don't say which one changed, so after a restart the older
    /// one has priority.
    fn has_ambiguous_conflict(&self) -> bool {
        let is_refused = |holder: &ExpectedHolder| {
            condition::allocated_condition(&self.services()[&holder.key]).is_some_and(|it| it.status == "False")
        };
        self.holders_by_address().into_values().any(|mut holders| {
            holders.retain(is_refused);
            holders.iter().skip(1).any(|other| !holders[0].may_share(other))
        })
    }

    /// The addresses of a group in a family, range by range, unless an older group has some of them.
    fn group_ranges(&self, name: &str, family: Family) -> Option<Vec<Vec<IpAddr>>> {
        let ranges_of = |name: &str| -> Option<Vec<Vec<IpAddr>>> {
            let group = self.cluster.groups.get(&("purelb".into(), name.into()))?;
            let pools = group.spec.remote.as_ref()?;
            let written = pools.pools.v4pools.iter().flatten().chain(&pools.pools.v6pool);
            Some(written.map(|pool| expand_range(&pool.pool)).collect())
        };

        let mut by_age: Vec<&str> = GROUP_NAMES
            .into_iter()
            .filter(|name| ranges_of(name).is_some())
            .collect();
        by_age.sort_by_key(|name| {
            let group = &self.cluster.groups[&("purelb".into(), (*name).into())];
            (group.metadata.creation_timestamp.as_ref().map(|time| time.0), *name)
        });

        let mut taken: BTreeSet<IpAddr> = BTreeSet::new();
        for other in by_age {
            let ranges = ranges_of(other).unwrap();
            let addresses: Vec<IpAddr> = ranges.iter().flatten().copied().collect();
            let own: BTreeSet<IpAddr> = addresses.iter().copied().collect();
            let is_valid = !own.is_empty() && own.len() == addresses.len() && own.is_disjoint(&taken);
            if other == name {
                let is_in_family = |range: &Vec<IpAddr>| range.first().is_some_and(|ip| Family::of(*ip) == family);
                return is_valid.then(|| ranges.into_iter().filter(is_in_family).collect());
            }
            if is_valid {
                taken.extend(own);
            }
        }
        None
    }

    /// The valid reservations, in order. Only a Service's first entry in each group counts.
    fn reservations(&self) -> Vec<(ServiceKey, IpAddr)> {
        let mut all = Vec::new();
        for ((_, name), group) in &self.cluster.groups {
            let mut listed = BTreeSet::new();
            for entry in group.spec.reservations.iter().flatten() {
                let ip: IpAddr = entry.addresses[0].parse().unwrap();
                let is_inside = self
                    .group_ranges(name, Family::of(ip))
                    .unwrap_or_default()
                    .concat()
                    .contains(&ip);
                if is_inside && listed.insert(&entry.service) {
                    all.push((ServiceKey::new("default", &entry.service["default/".len()..]), ip));
                }
            }
        }
        all
    }

    fn is_free(&self, model: &BTreeMap<IpAddr, Vec<ExpectedHolder>>, ip: IpAddr) -> bool {
        !model.contains_key(&ip) && self.reservation_owner(ip).is_none()
    }

    fn reservation_owner(&self, ip: IpAddr) -> Option<ServiceKey> {
        self.reservations()
            .into_iter()
            .find(|(_, reserved)| *reserved == ip)
            .map(|(key, _)| key)
    }

    /// Whether another Service pins this address or waits to get it back.
    fn is_wanted_by_other(&self, ip: IpAddr, key: &ServiceKey) -> bool {
        self.services().iter().any(|(other, service)| {
            let ParsedService::Request(request) = self.read_service(service) else {
                return false;
            };
            other != key && (request.pinned.contains(&ip) || request.former.contains(&ip))
        })
    }

    /// Checks that each new address is exclusive or validly shared, and comes from the right range.
    fn check_grant(&self, service: &Service, request: &AddressRequest, after: &Service) -> Result<(), TestCaseError> {
        let model = self.holders_by_address();
        let holder = self.expected_holder(&request.service, service);
        let recorded = ServiceRecord::read(service)
            .granted()
            .into_iter()
            .flat_map(|granted| granted.addresses);
        let current: BTreeSet<IpAddr> = recorded.map(|(ip, _)| ip).chain(ingress(service)).collect();

        for ip in ingress(after).into_iter().filter(|ip| !current.contains(ip)) {
            let family = Family::of(ip);
            let others = model
                .get(&ip)
                .into_iter()
                .flatten()
                .filter(|other| other.key != holder.key);
            for other in others {
                prop_assert!(
                    holder.may_share(other) && !has_foreign_class(&self.services()[&other.key]),
                    "{ip} given to {holder:?}, but it is on {other:?}"
                );
            }

            if let Some(owner) = self.reservation_owner(ip).filter(|owner| *owner != holder.key) {
                let has_it = self.cluster.controller.ledger().addresses_of(&owner).contains(&ip);
                prop_assert!(has_it, "{ip} given to {holder:?}, but it is reserved for {owner}");
            }

            if request.pinned.contains(&ip) {
                let is_in_a_group = |name: &&str| {
                    self.group_ranges(name, family)
                        .into_iter()
                        .flatten()
                        .flatten()
                        .any(|a| a == ip)
                };
                prop_assert!(GROUP_NAMES.iter().any(is_in_a_group), "pinned {ip} is in no group");
                continue;
            }

            let group = request.pinned.iter().find_map(|pin| {
                let family = Family::of(*pin);
                let contains_pin = |name: &&&str| {
                    self.group_ranges(name, family)
                        .into_iter()
                        .flatten()
                        .flatten()
                        .any(|ip| ip == *pin)
                };
                GROUP_NAMES.iter().find(contains_pin).copied()
            });
            let group = group
                .or(request.groups.first().map(String::as_str))
                .unwrap_or("default");

            // Without a named group or a static IP, a Service follows its key into any group.
            let is_shared = model
                .get(&ip)
                .into_iter()
                .flatten()
                .any(|other| other.key != holder.key);
            if is_shared && request.groups.is_empty() {
                continue;
            }

            // Otherwise, the key counts only within the group.
            let is_partner = |other: &ExpectedHolder| {
                let has_same_key = holder.sharing_key.is_some() && other.sharing_key == holder.sharing_key;
                other.key != holder.key && has_same_key
            };
            let mut shared = self.group_ranges(group, family).unwrap_or_default().concat();
            shared.retain(|ip| model.get(ip).is_some_and(|holders| holders.iter().any(is_partner)));
            if !shared.contains(&ip) {
                let is_permissive = request.claim.sharing.as_ref().is_some_and(|rules| rules.is_permissive);
                let may_stay_apart = is_permissive || !request.pinned.is_empty() || request.former.contains(&ip);
                prop_assert!(shared.is_empty() || may_stay_apart, "{ip} is not where its key is");
                self.check_search_order(request, group, ip)?;
            }
        }
        Ok(())
    }

    /// Checks that `ip` is the free address that the group must assign next.
    fn check_search_order(&self, request: &AddressRequest, group: &str, ip: IpAddr) -> Result<(), TestCaseError> {
        let model = self.holders_by_address();
        let mut ranges = self.group_ranges(group, Family::of(ip)).unwrap_or_default();
        if request.former.contains(&ip) || self.resting.contains(&(ip, request.service.clone())) {
            prop_assert!(ranges.concat().contains(&ip), "the former {ip} is not in {group}");
            return Ok(());
        }

        // A Service that has lost its former address searches from the top, and avoids the subnet's own address.
        let is_from_top = !request.former.is_empty();
        if is_from_top {
            ranges.reverse();
            for range in &mut ranges {
                range.reverse();
            }
        }
        let is_skipped = |other: &IpAddr| {
            let is_avoided = is_from_top && [ipv4_address(0), ipv6_address(0)].contains(other);
            let is_resting = self.resting.iter().any(|(resting, _)| resting == other);
            let is_reserved = self.reservation_owner(*other).is_some();
            *other != ip
                && (is_avoided || is_resting || is_reserved || self.is_wanted_by_other(*other, &request.service))
        };
        let is_available = |ip: &IpAddr| !model.contains_key(ip) && !is_skipped(ip);

        let spec = &self.cluster.groups[&("purelb".into(), group.into())].spec;
        let pools = &spec.remote.as_ref().unwrap().pools;
        if request.multi_pool.unwrap_or(pools.multi_pool == Some(true)) && request.pinned.is_empty() {
            // A Service's own addresses count as free when it moves: it could have kept them.
            let is_free = |ip: &&IpAddr| {
                let mut holders = model.get(*ip).into_iter().flatten();
                holders.all(|holder| holder.key == request.service) && !is_skipped(ip)
            };
            let free: Vec<_> = ranges.iter().map(|range| range.iter().find(is_free)).collect();
            prop_assert!(
                free.contains(&Some(&ip)),
                "{ip} is not the first free of any range: {free:?}"
            );
        } else if pools.balance_pools == Some(true) {
            let used = |range: &&Vec<IpAddr>| range.iter().filter(|ip| model.contains_key(ip)).count();
            let free = |range: &&Vec<IpAddr>| range.iter().filter(|ip| self.is_free(&model, **ip)).count();
            let candidates = ranges.iter().filter(|range| range.iter().any(is_available));
            let emptiest = if is_from_top {
                candidates.max_by_key(free)
            } else {
                candidates.min_by_key(used)
            };
            prop_assert!(
                emptiest.is_some_and(|range| range.contains(&ip)),
                "{ip} is not of {emptiest:?}"
            );
        } else {
            let first = ranges.iter().flatten().find(|ip| is_available(ip));
            prop_assert_eq!(first, Some(&ip), "not the first free address of {}", group);
        }
        Ok(())
    }

    /// Checks that the reason of a refusal is true.
    fn check_refusal(&self, request: &AddressRequest, refusal: &Refusal) -> Result<(), TestCaseError> {
        let model = self.holders_by_address();
        let find_holder = |ip: &IpAddr, key: &ServiceKey| {
            let mut holders = model.get(ip).into_iter().flatten();
            holders.find(|holder| holder.key == *key).cloned()
        };
        let ports: BTreeSet<i32> = request.claim.ports.iter().map(|port| port.number).collect();

        match refusal.cause() {
            Refusal::Exhausted { group, family, .. } => {
                let ranges = self.group_ranges(group, *family).unwrap_or_default();
                let free = ranges.iter().flatten().find(|ip| self.is_free(&model, **ip));
                prop_assert_eq!(free, None, "{} is not exhausted", group);
            }
            Refusal::NoFamily { group, family, .. } => {
                prop_assert_eq!(
                    self.group_ranges(group, *family),
                    Some(Vec::new()),
                    "{} has some",
                    group
                );
            }
            Refusal::UnknownGroup { group, .. } => {
                prop_assert_eq!(self.group_ranges(group, Family::V4), None, "{} is there", group);
            }
            Refusal::PortInUse { ip, holder, .. } => {
                for named in holder.named() {
                    let other = find_holder(ip, named).unwrap();
                    prop_assert!(!other.ports.is_disjoint(&ports), "{named} has none of the ports");
                }
            }
            Refusal::NotShared { ip, holders, .. } | Refusal::ServedByOther { ip, holders, .. } => {
                for holder in holders.named() {
                    prop_assert!(find_holder(ip, holder).is_some(), "{holder} is not on {ip}");
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks everything that must be true at rest.
    fn check_invariants(&self) -> Result<(), TestCaseError> {
        let (model, ledger) = (self.holders_by_address(), self.cluster.controller.ledger());

        for (ip, holders) in &model {
            for (i, holder) in holders.iter().enumerate() {
                for other in &holders[i + 1..] {
                    // A conflict between two Services of another class is left to their controller.
                    let is_foreign = |holder: &ExpectedHolder| has_foreign_class(&self.services()[&holder.key]);
                    if holder.may_share(other) || (is_foreign(holder) && is_foreign(other)) {
                        continue;
                    }
                    // If a Service changed its sharing key and no other address is free, it may stay as long as no
                    // ports collide.
                    let is_waiting = [holder, other]
                        .into_iter()
                        .any(|holder| Self::is_waiting(&self.services()[&holder.key]));
                    prop_assert!(
                        is_waiting && holder.ports.is_disjoint(&other.ports),
                        "{ip} is on {holder:?} and {other:?}"
                    );
                }
            }
        }

        for (key, service) in self.services() {
            self.check_service(key, service)?;
        }

        for name in GROUP_NAMES {
            for family in [Family::V4, Family::V6] {
                let Some(ranges) = self.group_ranges(name, family) else {
                    prop_assert!(ledger.group(name).is_none(), "{name} counts, but overlaps or is empty");
                    continue;
                };
                let addresses = ranges.iter().flatten();
                let used = addresses.clone().filter(|ip| model.contains_key(ip)).count() as u64;
                let usage = ledger.usage(name, family);
                prop_assert_eq!(
                    (usage.used, usage.free),
                    (used, addresses.filter(|ip| self.is_free(&model, **ip)).count() as u64),
                    "{} {}",
                    name,
                    family
                );
                let status = self.cluster.groups[&("purelb".into(), name.into())].status.as_ref();
                let reported = status.map(|status| match family {
                    Family::V4 => status.allocated_ipv4,
                    Family::V6 => status.allocated_ipv6,
                });
                prop_assert_eq!(reported, i64::try_from(used).ok(), "the status of {}", name);
            }
        }

        self.check_reported_state(model.len())
    }

    /// Checks the reported state: waiting Services, their reasons, and the number of addresses in use.
    fn check_reported_state(&self, used: usize) -> Result<(), TestCaseError> {
        let state = self.cluster.controller.state(Now::START);
        let waiting: BTreeSet<String> = self
            .services()
            .iter()
            .filter(|(_, service)| is_load_balancer(service) && Self::is_waiting(service))
            .map(|(key, _)| key.to_string())
            .collect();
        let reported: BTreeSet<String> = state.waiting.iter().map(|waiting| waiting.service.clone()).collect();
        prop_assert_eq!(reported, waiting);

        for waiting in &state.waiting {
            let is_explained = !waiting.reason.is_empty() && !waiting.message.is_empty() && waiting.since.is_some();
            prop_assert!(is_explained, "{waiting:?}");
        }

        let reported: u64 = state.groups.iter().map(|group| group.used).sum();
        prop_assert!(
            state.leads && reported <= used as u64,
            "{reported} of {used} are in use: {state:?}"
        );
        Ok(())
    }

    /// Checks a Service at rest.
    fn check_service(&self, key: &ServiceKey, service: &Service) -> Result<(), TestCaseError> {
        let ledger = self.cluster.controller.ledger();
        let is_balancer = is_load_balancer(service);
        let addresses = if is_balancer { ingress(service) } else { Vec::new() };
        prop_assert_eq!(ledger.addresses_of(key), &addresses[..], "{}", key);

        if !is_balancer || has_foreign_class(service) {
            let mut managed = service
                .metadata
                .annotations
                .iter()
                .flatten()
                .map(|(key, _)| key.as_str())
                .filter(|key| MANAGED_KEYS.contains(key));
            prop_assert_eq!(managed.next(), None, "{} is not managed", key);

            for type_ in [
                condition::CONDITION_TYPE,
                record::GRANTED,
                record::ANNOUNCED,
                conflict::CONDITION,
                class::SERVED,
                record::FOREIGN_REQUEST,
                record::WAS_ANNOUNCED,
            ] {
                prop_assert!(
                    record::condition(service, type_).is_none(),
                    "{key} is not managed, and has {type_}"
                );
            }
            return Ok(());
        }

        let recorded = ServiceRecord::read(service)
            .granted()
            .map(|granted| granted.addresses)
            .unwrap_or_default();
        let recorded: Vec<IpAddr> = recorded.into_iter().map(|(ip, _)| ip).collect();
        prop_assert_eq!(&recorded, &addresses, "the record of {}", key);
        let allocated_by = crds::service::annotation(service, "purelb.io/allocated-by");
        prop_assert_eq!(allocated_by, (!addresses.is_empty()).then_some("PureLB"), "{}", key);

        if condition::allocated_condition(service).is_some_and(|condition| condition.status == "False") {
            let events = self.events.get(service.metadata.uid.as_deref().unwrap_or_default());
            let has_event = events.is_some_and(|events| events.iter().any(|(reason, _)| *reason == "AllocationFailed"));
            prop_assert!(
                has_event,
                "{key} waits without an event: {:?}",
                condition::allocated_condition(service)
            );
        }

        let ParsedService::Request(request) = self.read_service(service) else {
            return Ok(());
        };
        let has_family = |family: &Family| addresses.iter().any(|ip| Family::of(*ip) == *family);
        let is_served = request.families.iter().all(has_family);
        prop_assert!(is_served || Self::is_waiting(service), "{key} is forgotten");

        // A waiting Service shows its true reason.
        let contested = ledger.contested_addresses(key, &request.claim);
        let current: Vec<IpAddr> = addresses.into_iter().filter(|ip| !contested.contains_key(ip)).collect();
        let refusal = match decide_addresses(ledger, &request, &current) {
            Ok(grant) => {
                let before: BTreeSet<IpAddr> = recorded.into_iter().collect();
                let now = grant.addresses.into_iter().collect();
                prop_assert_eq!(before, now, "{} could have others", key);
                grant.shortfall
            }
            Err(refusal) => Some(refusal),
        };
        prop_assert_eq!(refusal.is_some(), Self::is_waiting(service), "{}: {:?}", key, refusal);
        refusal.map_or(Ok(()), |refusal| self.check_refusal(&request, &refusal))
    }

    /// Checks that a Service whose group was just changed is in that group, or else keeps its addresses and says why.
    fn check_group_edit(&self, before: &Service, after: &Service) -> Result<(), TestCaseError> {
        let group_of = |service| crds::service::annotation(service, "purelb.io/service-group");
        let ParsedService::Request(request) = self.read_service(after) else {
            return Ok(());
        };
        let is_plain = request.pinned.is_empty() && request.claim.sharing.is_none() && !Self::is_waiting(before);
        let was_settled = condition::allocated_condition(before).is_some_and(|it| !it.message.contains("stays"));
        let Some(group) = group_of(after).filter(|_| is_plain && was_settled && group_of(before).is_some()) else {
            return Ok(());
        };

        let is_inside = |ip: &IpAddr| {
            self.group_ranges(group, Family::of(*ip))
                .unwrap_or_default()
                .concat()
                .contains(ip)
        };
        let granted = ServiceRecord::read(after)
            .granted()
            .map(|it| it.addresses_from(group))
            .unwrap_or_default();
        for ip in ingress(after)
            .into_iter()
            .filter(|ip| !is_inside(ip) && !granted.contains(ip))
        {
            prop_assert!(ingress(before).contains(&ip), "{ip} is new, but not in {group}");
            let is_usable = self.cluster.controller.ledger().group(group).is_some() && request.multi_pool.is_none();
            prop_assert!(
                Self::is_waiting(after) || !is_usable,
                "{ip} stays outside {group} for no reason"
            );
        }
        prop_assert!(!ingress(after).is_empty());
        Ok(())
    }

    /// Checks that a relist has no effects in a settled cluster. Only a Service with two reasons to wait may switch to
    /// the other, once.
    fn check_idle_after_relist(&mut self) -> Result<(), TestCaseError> {
        for is_first in [true, false] {
            self.cluster.relist();
            let until = self.cluster.uptime() + SETTLE_TIME;
            let mut is_quiet = true;
            while let Some(effects) = self.cluster.step(until) {
                is_quiet &= effects.is_empty();
                for effect in effects {
                    let is_waiting = match &effect {
                        Effect::WriteService { service, .. } => Self::is_waiting(&self.services()[service]),
                        Effect::EmitEvent(_, notice) => notice.reason == Reason::AllocationFailed,
                        _ => false,
                    };
                    prop_assert!(is_first && is_waiting, "at rest: {effect:?}");
                    self.check_effect(&effect)?;
                    self.cluster.execute_effect(effect);
                }
            }
            if is_quiet {
                break;
            }
        }
        Ok(())
    }

    /// The Services without versions and false conditions, since either of two reasons to wait may be shown.
    fn comparable_services(&self) -> BTreeMap<ServiceKey, Service> {
        let mut services = self.services().clone();
        for service in services.values_mut() {
            service.metadata.resource_version = None;
            let conditions = service.status.as_mut().and_then(|status| status.conditions.as_mut());
            if let Some(conditions) = conditions {
                conditions.retain(|condition| condition.status == "True");
            }
        }
        services
    }

    /// Returns the Service that the action tampered with, which must not lose its address.
    fn apply_action(&mut self, action: &ClusterAction) -> Option<ServiceKey> {
        let annotations = |service: &mut Service, edit: fn(&mut BTreeMap<String, String>)| {
            edit(service.metadata.annotations.get_or_insert_default());
        };

        match action {
            ClusterAction::PutService { index, spec } => self.put_service(&numbered_key(*index), spec),
            ClusterAction::DeleteService { index } => self.cluster.delete_service(&numbered_key(*index)),
            ClusterAction::ChangeType { index } => self.cluster.edit_service(&numbered_key(*index), |service| {
                let is_balancer = is_load_balancer(service);
                let type_ = if is_balancer { "ClusterIP" } else { "LoadBalancer" };
                service.spec.as_mut().unwrap().type_ = Some(type_.into());
            }),
            ClusterAction::ChangeClass { index } => self.cluster.edit_service(&numbered_key(*index), |service| {
                let spec = service.spec.as_mut().unwrap();
                if spec.load_balancer_class.take().is_none() {
                    spec.load_balancer_class = Some("example.org/lb".into());
                } else if let Some(status) = &mut service.status {
                    status.load_balancer = None;
                }
            }),
            ClusterAction::ReEvaluate { index } => self.cluster.edit_service(&numbered_key(*index), |service| {
                annotations(service, |map| {
                    _ = map.insert("purelb.io/re-evaluate".into(), "true".into());
                });
            }),
            ClusterAction::EditForeignRequest { index, is_pool, value } => {
                self.edit_foreign_request(&numbered_key(*index), *is_pool, *value);
            }
            ClusterAction::EditGroup { index, name } => {
                self.edit_group(&numbered_key(*index), *name);
            }
            ClusterAction::Reserve { name, entries } => self.reserve(GROUP_NAMES[usize::from(*name)], entries),
            ClusterAction::Upgrade => self.upgrade(),
            ClusterAction::ReplaceManifest { index } => {
                self.cluster.edit_service(&numbered_key(*index), |service| {
                    annotations(service, |map| {
                        map.retain(|key, _| !INFO_ANNOTATIONS.contains(&key.as_str()));
                    });
                });
                return Some(numbered_key(*index));
            }
            ClusterAction::ForgeAnnotations { index } => {
                self.cluster.edit_service(&numbered_key(*index), |service| {
                    annotations(service, |map| {
                        map.extend(INFO_ANNOTATIONS.map(|key| (key.to_owned(), "PureLB".to_owned())));
                    });
                });
                return Some(numbered_key(*index));
            }
            ClusterAction::ClearStatus { index } => {
                let key = numbered_key(*index);
                if self.services().get(&key).is_some_and(has_foreign_class) {
                    return None;
                }
                self.cluster.edit_service(&key, clear_ingress);
                return Some(key);
            }
            ClusterAction::PutGroup { name, pools } => self.set_group(GROUP_NAMES[usize::from(*name)], pools),
            ClusterAction::DeleteGroup { name } => self.cluster.delete_group(GROUP_NAMES[usize::from(*name)]),
            ClusterAction::Restart => {
                self.cluster.write_fault = WriteFault::None;
                self.cluster.restart();
            }
            ClusterAction::LoseWrites { is_response_lost } => {
                let fault = if *is_response_lost {
                    WriteFault::ResponseLost
                } else {
                    WriteFault::RequestLost
                };
                self.cluster.write_fault = fault;
            }
            ClusterAction::Recover => self.cluster.write_fault = WriteFault::None,
            ClusterAction::RaceNextWrite => self.cluster.has_racing_writer = true,
        }
        None
    }

    fn run_action(&mut self, action: &ClusterAction, delivery: WatchDelivery) -> Result<(), TestCaseError> {
        let is_upgrade = matches!(action, ClusterAction::Upgrade);
        let is_restart = is_upgrade || matches!(action, ClusterAction::Restart);
        let had_write_fault = self.has_write_fault();
        let was_at_rest = !had_write_fault && self.undelivered == 0 && !self.has_ambiguous_conflict();
        self.cluster.advance_time(Duration::from_secs(1));
        let before = self.comparable_services();

        self.cluster.is_watch_down |= delivery == WatchDelivery::ByRelist;
        let tampered = self.apply_action(action);
        self.undelivered += 1;

        match delivery {
            WatchDelivery::Immediate { is_one_per_step } => self.cluster.is_one_input_per_step = is_one_per_step,
            _ if !is_restart => return Ok(()),
            _ => {}
        }
        if self.cluster.is_watch_down {
            self.cluster.relist();
        }

        let is_disturbed = self.has_write_fault() || self.cluster.has_racing_writer || (had_write_fault && !is_restart);
        self.is_in_sync = !is_disturbed && (is_restart || self.undelivered == 1);
        self.run_until_settled()?;

        if self.is_in_sync
            && let Some(key) = tampered
            && let (Some(before), Some(after)) = (before.get(&key), self.services().get(&key))
            && is_load_balancer(after)
            && !has_foreign_class(after)
        {
            prop_assert_eq!(ingress(before), ingress(after));
        }

        if let ClusterAction::EditGroup { index, .. } = action
            && let key = numbered_key(*index)
            && let (Some(old), Some(new)) = (before.get(&key), self.services().get(&key))
            && self.is_in_sync
            && was_at_rest
        {
            self.check_group_edit(old, new)?;
        }

        if is_restart && !is_upgrade && was_at_rest {
            // Settled Services do not change.
            prop_assert_eq!(before, self.comparable_services());
        }

        self.undelivered = 0;
        if !self.has_write_fault() {
            self.check_invariants()?;
            self.check_idle_after_relist()?;
        }
        Ok(())
    }
}

/// One Service on an address.
#[derive(Clone, Debug)]
struct ExpectedHolder {
    key: ServiceKey,
    sharing_key: Option<String>,
    ports: BTreeSet<i32>,
}

impl ExpectedHolder {
    fn new(key: &ServiceKey, service: &Service, has_reservation: bool) -> Self {
        let read = |key| crds::service::annotation(service, key);
        let static_ip = read("purelb.io/addresses").or(read("metallb.io/loadBalancerIPs"));
        let had_static_ip = record::condition(service, record::FOREIGN_REQUEST)
            .is_some_and(|record| record.message.contains("sharing"));
        let is_assigned_by_other = ServiceRecord::read(service).granted().is_none() && !ingress(service).is_empty();
        let is_in_effect = static_ip.is_some() || has_reservation || had_static_ip || is_assigned_by_other;
        let foreign_key = read("metallb.io/allow-shared-ip").filter(|_| is_in_effect);
        let sharing_key = read("purelb.io/allow-shared-ip").or(foreign_key).map(ToOwned::to_owned);
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        Self {
            key: key.clone(),
            sharing_key: sharing_key.filter(|sharing_key| !sharing_key.is_empty()),
            ports: ports.map(|port| port.port).collect(),
        }
    }

    fn may_share(&self, other: &Self) -> bool {
        self.sharing_key.is_some() && self.sharing_key == other.sharing_key && self.ports.is_disjoint(&other.ports)
    }
}

/// The addresses of a range as this test writes it.
fn expand_range(range: &str) -> Vec<IpAddr> {
    let (first, last) = range.split_once('-').unwrap();
    let ip: fn(u8) -> IpAddr = if first.contains('.') {
        ipv4_address
    } else {
        ipv6_address
    };
    let number = |text: &str| match text.parse().unwrap() {
        IpAddr::V4(ip) => ip.octets()[3],
        IpAddr::V6(ip) => ip.octets()[15],
    };
    (number(first)..=number(last)).map(ip).collect()
}

const fn put_ipv6_service(index: u8, sharing_key: u8, ports: u8, pin: Option<u8>) -> ClusterAction {
    let spec = ServiceParams {
        group: 0,
        families: 1,
        sharing_key,
        ports,
        pin,
        multi_pool: false,
        is_foreign: [false; 2],
    };
    ClusterAction::PutService { index, spec }
}

#[test]
fn conflict_between_services_of_another_class_is_left_alone() -> Result<(), TestCaseError> {
    let mut simulation = ClusterSimulation::with_default_group();
    for action in [
        put_ipv6_service(0, 3, 1, None),
        put_ipv6_service(1, 3, 2, None),
        ClusterAction::ChangeClass { index: 1 },
        ClusterAction::LoseWrites {
            is_response_lost: false,
        },
        put_ipv6_service(0, 0, 1, None),
        ClusterAction::ChangeClass { index: 0 },
        ClusterAction::Recover,
    ] {
        simulation.run_action(&action, IMMEDIATE)?;
    }

    let addresses = [0, 1].map(|index| ingress(&simulation.services()[&numbered_key(index)]));
    prop_assert_eq!(addresses, [[ipv6_address(0)]; 2]);
    Ok(())
}

#[test]
fn older_of_two_refused_services_has_priority_after_a_restart() -> Result<(), TestCaseError> {
    let mut simulation = ClusterSimulation::with_default_group();
    for action in [
        put_ipv6_service(0, 3, 1, None),
        put_ipv6_service(1, 3, 2, None),
        ClusterAction::DeleteGroup { name: 0 },
        put_ipv6_service(1, 3, 2, Some(5)),
        put_ipv6_service(0, 0, 1, None),
    ] {
        simulation.run_action(&action, IMMEDIATE)?;
    }
    prop_assert!(simulation.has_ambiguous_conflict());

    simulation.run_action(&ClusterAction::Restart, IMMEDIATE)?;
    let services = [0, 1].map(|index| &simulation.services()[&numbered_key(index)]);
    prop_assert_eq!(services.map(ingress), [[ipv6_address(0)]; 2]);
    prop_assert_eq!(services.map(ClusterSimulation::is_waiting), [false, true]);
    Ok(())
}

#[test]
fn service_that_lost_its_address_gets_the_highest_free_one() -> Result<(), TestCaseError> {
    let pools = GroupParams {
        v4: Vec::new(),
        v6: Some((0, 3)),
        mode: 0,
    };
    let mut simulation = ClusterSimulation::with_default_group();
    for action in [
        put_ipv6_service(0, 3, 1, None),
        put_ipv6_service(1, 3, 2, None),
        ClusterAction::DeleteGroup { name: 0 },
        put_ipv6_service(1, 0, 1, None),
        ClusterAction::PutGroup { name: 0, pools },
    ] {
        simulation.run_action(&action, IMMEDIATE)?;
    }

    prop_assert_eq!(ingress(&simulation.services()[&numbered_key(1)]), [ipv6_address(3)]);
    Ok(())
}

/// The sharing key arrives during a write that fails, and the Service's new request is refused.
#[test]
fn partner_learns_of_a_sharing_key_that_was_set_during_a_failed_write() -> Result<(), TestCaseError> {
    let spec = ServiceParams {
        group: 1,
        families: 0,
        sharing_key: 3,
        ports: 1,
        pin: None,
        multi_pool: false,
        is_foreign: [false; 2],
    };
    let mut simulation = ClusterSimulation::with_default_group();
    for (action, delivery) in [
        (put_ipv6_service(1, 0, 1, None), IMMEDIATE),
        (put_ipv6_service(0, 3, 1, None), IMMEDIATE),
        (
            ClusterAction::LoseWrites {
                is_response_lost: false,
            },
            IMMEDIATE,
        ),
        (ClusterAction::ReEvaluate { index: 1 }, WatchDelivery::Delayed),
        (ClusterAction::PutService { index: 1, spec }, IMMEDIATE),
        (ClusterAction::Recover, IMMEDIATE),
    ] {
        simulation.run_action(&action, delivery)?;
    }

    let condition = condition::allocated_condition(&simulation.services()[&numbered_key(0)]).unwrap();
    prop_assert!(condition.message.contains("sharing key"), "{condition:?}");
    Ok(())
}

/// A Service that returns from another class releases its address and needs a new one in the same step.
#[test]
fn released_address_goes_to_the_service_that_pins_it() -> Result<(), TestCaseError> {
    let mut simulation = ClusterSimulation::with_default_group();
    for action in [
        put_ipv6_service(2, 0, 1, None),
        ClusterAction::ChangeClass { index: 2 },
        put_ipv6_service(0, 0, 1, Some(0)),
        ClusterAction::ChangeClass { index: 2 },
    ] {
        simulation.run_action(&action, IMMEDIATE)?;
    }

    let addresses = [0, 2].map(|index| ingress(&simulation.services()[&numbered_key(index)]));
    prop_assert_eq!(addresses, [[ipv6_address(0)], [ipv6_address(1)]]);
    Ok(())
}

proptest! {
    #![proptest_config(proptest_settings())]

    /// No address is allocated twice or lost. No Service waits needlessly or without an event. Nothing is written
    /// twice, and no state of deleted Services remains.
    #[test]
    fn random_actions_keep_invariants(history in arbitrary_actions()) {
        let mut simulation = ClusterSimulation::with_default_group();
        for (action, delivery) in &history {
            simulation.run_action(action, *delivery)?;
        }

        simulation.run_action(&ClusterAction::Recover, IMMEDIATE)?;
        simulation.run_action(&ClusterAction::Restart, IMMEDIATE)?;
        // In the end all addresses are released.
        for key in simulation.services().keys().cloned().collect::<Vec<_>>() {
            simulation.run_action(&ClusterAction::DeleteService { index: key.name[1..].parse().unwrap() }, IMMEDIATE)?;
        }

        prop_assert!(simulation.holders_by_address().is_empty());
        prop_assert!(simulation.cluster.controller.is_idle(), "something is remembered of Services that are gone");
    }
}
