//! Random histories of several namespaces that share groups. After each action, a model that knows only the API
//! server's objects checks namespace selectors, limits, and the rest of freed addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use crds::ServiceKey;
use crds::service::ingress;
use decisions::Uptime;
use decisions::allocation::message_parts::join_all;
use proptest::prelude::*;
use serde_json::json;

use crate::fake_cluster::FakeCluster;
use crate::fixtures::{MINUTE, proptest_settings, service_manifest};

const NAMESPACES: [&str; 3] = ["n0", "n1", "n2"];
const GROUPS: [&str; 3] = ["default", "a", "b"];
const TEAMS: [&str; 2] = ["red", "blue"];
/// Group number N has these ranges in `10.0.N.0/24`.
const RANGES: [RangeInclusive<u8>; 2] = [1..=3, 4..=6];
const SETTLE_TIME: Duration = Duration::from_secs(10);

/// A group's number, and an address's last byte.
type Address = (u8, u8);

#[derive(Clone, Debug, Default)]
struct GroupParams {
    team: Option<&'static str>,
    listed: Option<&'static str>,
    is_enforced: bool,
    limit: Option<usize>,
    order: Option<u8>,
}

#[derive(Clone, Debug)]
struct ServiceParams {
    groups: BTreeSet<u8>,
    pins: BTreeSet<Address>,
    former: Option<Address>,
    is_shared: bool,
    is_multi_pool: bool,
    re_evaluates: bool,
}

#[derive(Clone, Debug)]
enum TeamAction {
    PutService(ServiceKey, ServiceParams),
    DeleteService(ServiceKey),
    Label(&'static str, Option<&'static str>),
    /// The Service's namespace is deleted and created for this team, and the Service arrives before the watch says so.
    RecreateNamespace(ServiceKey, Option<&'static str>, ServiceParams),
    PutGroup(u8, GroupParams),
    Restart,
    Wait(u32),
}

fn arbitrary_actions() -> impl Strategy<Value = Vec<TeamAction>> {
    use prop::bool::weighted;
    use prop::collection::btree_set;
    use prop::option;
    use prop::sample::select;

    let key =
        || (select(&NAMESPACES[..]), 0..4u8).prop_map(|(namespace, n)| ServiceKey::new(namespace, format!("s{n}")));
    let team = || option::of(select(&TEAMS[..]));
    let address = || (0..3u8, 1..=6u8);
    let service = || {
        let pins = prop_oneof![3 => Just(BTreeSet::new()), 1 => btree_set(address(), 1..4)];
        let flags = (weighted(0.3), weighted(0.1), weighted(0.1));
        (btree_set(0..3u8, 0..3), pins, option::weighted(0.1, address()), flags).prop_map(
            |(groups, pins, former, (is_shared, is_multi_pool, re_evaluates))| ServiceParams {
                groups,
                pins,
                former,
                is_shared,
                is_multi_pool,
                re_evaluates,
            },
        )
    };
    let listed = option::weighted(0.2, select(&NAMESPACES[..]));
    let group = (
        team(),
        listed,
        weighted(0.3),
        option::weighted(0.7, 1..4usize),
        option::of(0..3u8),
    )
        .prop_map(|(team, listed, is_enforced, limit, order)| GroupParams {
            team,
            listed,
            is_enforced: is_enforced && (team.is_some() || listed.is_some()),
            limit,
            order,
        });

    let action = prop_oneof![
        12 => (key(), service()).prop_map(|(key, params)| TeamAction::PutService(key, params)),
        5 => key().prop_map(TeamAction::DeleteService),
        2 => (select(&NAMESPACES[..]), team()).prop_map(|(namespace, team)| TeamAction::Label(namespace, team)),
        1 => (key(), team(), service()).prop_map(|(key, team, params)| TeamAction::RecreateNamespace(key, team, params)),
        3 => (0..3u8, group).prop_map(|(number, params)| TeamAction::PutGroup(number, params)),
        1 => Just(TeamAction::Restart),
        1 => (1..12u32).prop_map(TeamAction::Wait),
    ];
    prop::collection::vec(action, 1..80)
}

fn to_ip((group, last): Address) -> IpAddr {
    IpAddr::from([10, 0, group, last])
}

fn addresses_in(group: u8) -> impl Iterator<Item = Address> {
    RANGES.into_iter().flatten().map(move |last| (group, last))
}

/// Each Service's addresses.
#[derive(Debug)]
struct Assignments(BTreeSet<(ServiceKey, Address)>);

impl Assignments {
    fn holders(&self, address: Address) -> impl Iterator<Item = &ServiceKey> {
        self.0
            .iter()
            .filter(move |(_, held)| *held == address)
            .map(|(key, _)| key)
    }

    fn is_free(&self, address: Address) -> bool {
        self.holders(address).next().is_none()
    }

    fn usage(&self, namespace: &str, group: u8) -> usize {
        let is_held = |address: &Address| self.holders(*address).any(|key| key.namespace == namespace);
        addresses_in(group).filter(is_held).count()
    }
}

#[derive(Default)]
struct TeamSimulation {
    cluster: FakeCluster,
    teams: BTreeMap<String, Option<&'static str>>,
    groups: [GroupParams; 3],
    services: BTreeMap<ServiceKey, ServiceParams>,
    /// Which namespace freed each address, and when. A restart forgets them.
    freed: BTreeMap<Address, (String, Uptime)>,
}

impl TeamSimulation {
    fn new() -> Self {
        let mut simulation = Self::default();
        for (number, namespace) in (0..).zip(NAMESPACES) {
            simulation.apply_action(&TeamAction::Label(namespace, None));
            simulation.apply_action(&TeamAction::PutGroup(number, GroupParams::default()));
        }
        simulation.cluster.run_for(SETTLE_TIME);
        simulation
    }

    fn put_service(&mut self, key: &ServiceKey, params: &ServiceParams) {
        let groups = params.groups.iter().map(|number| GROUPS[usize::from(*number)]);
        let mut patch = service_manifest();
        patch["spec"]["ports"][0]["port"] = (80 + key.name[1..].parse::<u16>().unwrap()).into();
        patch["metadata"]["annotations"] = json!({
            "purelb.io/service-group": join_all(groups, ","),
            "purelb.io/addresses": join_all(params.pins.iter().copied().map(to_ip), ","),
            "purelb.io/allow-shared-ip": if params.is_shared { "k" } else { "" },
            "purelb.io/multi-pool": params.is_multi_pool.to_string(),
            "purelb.io/re-evaluate": params.re_evaluates.to_string(),
        });

        let mut params = params.clone();
        if let Some(existing) = self.services.get(key) {
            params.former = existing.former;
            self.cluster.patch_service(key, &patch);
        } else {
            if let Some(former) = params.former {
                patch["metadata"]["annotations"]["purelb.io/last-addresses"] = json!(to_ip(former));
            }
            self.cluster.put_service(key, patch);
        }
        self.services.insert(key.clone(), params);
    }

    fn put_group(&mut self, number: u8, params: &GroupParams) {
        let pools = RANGES.map(|range| {
            let [first, last] = [range.start(), range.end()].map(|last| to_ip((number, *last)));
            json!({"pool": format!("{first}-{last}"), "subnet": "10.0.0.0/16"})
        });
        let spec = json!({
            "remote": {"v4pools": pools},
            "namespaceSelector": params.team.map(|team| json!({"matchLabels": {"team": team}})),
            "namespaces": params.listed.map(|namespace| [namespace]),
            "enforceNamespaces": params.is_enforced,
            "maxAddressesPerNamespace": params.limit,
            "order": params.order,
        });
        self.cluster.put_group(GROUPS[usize::from(number)], &spec);
        self.groups[usize::from(number)] = params.clone();
    }

    fn label(&mut self, namespace: &str, team: Option<&'static str>) {
        self.cluster.put_namespace(namespace, team);
        self.teams.insert(namespace.to_owned(), team);
    }

    fn apply_action(&mut self, action: &TeamAction) {
        match action {
            TeamAction::PutService(key, params) => self.put_service(key, params),
            TeamAction::DeleteService(key) => {
                self.cluster.delete_service(key);
                self.services.remove(key);
            }
            TeamAction::Label(namespace, team) => self.label(namespace, *team),
            TeamAction::RecreateNamespace(key, team, params) => {
                self.cluster.delay_namespace_events();
                self.cluster.delete_namespace(&key.namespace);
                self.label(&key.namespace, *team);
                self.put_service(key, params);
            }
            TeamAction::PutGroup(number, params) => self.put_group(*number, params),
            TeamAction::Restart => {
                self.cluster.restart();
                self.freed.clear();
            }
            TeamAction::Wait(minutes) => _ = self.cluster.run_for(*minutes * MINUTE),
        }
    }

    fn assignments(&self) -> Assignments {
        let mut assignments = BTreeSet::new();
        for (key, service) in &self.cluster.services {
            for ip in ingress(service) {
                let IpAddr::V4(ip) = ip else { panic!("{ip}") };
                let [.., group, last] = ip.octets();
                assignments.insert((key.clone(), (group, last)));
            }
        }
        Assignments(assignments)
    }

    fn serves(&self, group: &GroupParams, namespace: &str) -> bool {
        group.listed == Some(namespace) || (group.team.is_some() && group.team == self.teams[namespace])
    }

    fn may_use(&self, namespace: &str, group: u8) -> bool {
        let group = &self.groups[usize::from(group)];
        let is_confined = |namespace| {
            self.groups
                .iter()
                .any(|other| other.is_enforced && self.serves(other, namespace))
        };
        let is_closed = group.is_enforced
            || NAMESPACES
                .iter()
                .any(|other| self.serves(group, other) && is_confined(other));
        self.serves(group, namespace) || !(is_confined(namespace) || is_closed)
    }

    fn resting_for(&self, address: Address) -> Option<&str> {
        let (namespace, time) = self.freed.get(&address)?;
        (self.cluster.uptime() < *time + 10 * MINUTE).then_some(namespace)
    }

    fn run_action(&mut self, action: &TeamAction) -> Result<(), TestCaseError> {
        // A namespace's Services are deleted before the namespace itself.
        if let TeamAction::RecreateNamespace(new, ..) = action {
            for key in self.services.keys().cloned().collect::<Vec<_>>() {
                if key.namespace == new.namespace {
                    self.run_action(&TeamAction::DeleteService(key))?;
                }
            }
        }

        let before = self.assignments();
        self.apply_action(action);
        self.cluster.run_for(Duration::ZERO);
        self.cluster.deliver_namespace_events();
        self.cluster.run_for(Duration::ZERO);
        let after = self.assignments();

        self.check_limits(&before, &after)?;
        for (key, address) in before.0.difference(&after.0) {
            self.check_loss(action, key, *address, &before)?;
            self.freed
                .insert(*address, (key.namespace.to_string(), self.cluster.uptime()));
        }
        for (key, address) in after.0.difference(&before.0) {
            prop_assert!(
                self.may_use(&key.namespace, address.0),
                "{key} may not have {address:?}"
            );
            self.check_rest(key, *address, &before, &after)?;
        }
        self.freed.retain(|address, _| after.is_free(*address));

        self.cluster.run_for(SETTLE_TIME);
        let settled = self.assignments();
        self.check_limits(&before, &settled)?;
        self.check_pending(&settled)?;
        self.check_bound_namespaces()
    }

    /// No namespace's usage rises above the limit.
    fn check_limits(&self, before: &Assignments, after: &Assignments) -> Result<(), TestCaseError> {
        for (number, group) in (0..).zip(&self.groups) {
            for namespace in NAMESPACES {
                let allowed = group.limit.unwrap_or(usize::MAX).max(before.usage(namespace, number));
                prop_assert!(
                    after.usage(namespace, number) <= allowed,
                    "{namespace} in group {number}: {after:?}"
                );
            }
        }
        Ok(())
    }

    /// Labels and limits take no address away. They may allow a move that the Service has asked for.
    fn check_loss(
        &self,
        action: &TeamAction,
        key: &ServiceKey,
        address: Address,
        before: &Assignments,
    ) -> Result<(), TestCaseError> {
        let is_edited = matches!(action, TeamAction::PutService(..) | TeamAction::DeleteService(_));
        // A Service that no longer shares an address stays on it only until it gets another.
        let was_shared = before.holders(address).count() > 1;
        let params = self.services.get(key);
        let wants_to_move = was_shared || params.is_some_and(|params| params.re_evaluates || !params.pins.is_empty());
        let names_others = params.is_some_and(|it| !it.groups.is_empty() && !it.groups.contains(&address.0));
        prop_assert!(is_edited || wants_to_move || names_others, "{key} has lost an address");
        Ok(())
    }

    /// Another namespace gets a resting address only on request, or if nothing else is free.
    fn check_rest(
        &self,
        key: &ServiceKey,
        address: Address,
        before: &Assignments,
        after: &Assignments,
    ) -> Result<(), TestCaseError> {
        let is_resting = |address| {
            self.resting_for(address)
                .is_some_and(|namespace| namespace != key.namespace)
        };
        let requests =
            |params: &ServiceParams, address| params.pins.contains(&address) || params.former == Some(address);
        let is_requested = |key| requests(&self.services[key], address);
        if !is_resting(address) || after.holders(address).any(is_requested) {
            return Ok(());
        }

        let is_wanted = |other| self.services.values().any(|params| requests(params, other));
        let range = RANGES.into_iter().find(|range| range.contains(&address.1)).unwrap();
        let mut others =
            addresses_in(address.0).filter(|other| !self.services[key].is_multi_pool || range.contains(&other.1));
        let better = others
            .find(|&other| before.is_free(other) && after.is_free(other) && !is_resting(other) && !is_wanted(other));
        prop_assert_eq!(better, None, "{} got the resting {:?}", key, address);
        Ok(())
    }

    /// A Service that only names groups has an address from each one that it may use and that has room.
    fn check_pending(&self, assignments: &Assignments) -> Result<(), TestCaseError> {
        for (key, params) in &self.services {
            let is_plain = params.pins.is_empty() && !params.is_shared && !params.is_multi_pool;
            if !is_plain || !ingress(&self.cluster.services[key]).is_empty() {
                continue;
            }
            for &group in &params.groups {
                let limit = self.groups[usize::from(group)].limit.unwrap_or(usize::MAX);
                let has_room = assignments.usage(&key.namespace, group) < limit
                    && addresses_in(group).any(|address| assignments.is_free(address));
                prop_assert!(
                    !(has_room && self.may_use(&key.namespace, group)),
                    "{key} waits for group {group}"
                );
            }
        }
        Ok(())
    }

    fn check_bound_namespaces(&self) -> Result<(), TestCaseError> {
        for (name, params) in GROUPS.into_iter().zip(&self.groups) {
            let status = self.cluster.groups[&("purelb".into(), name.into())]
                .status
                .clone()
                .unwrap();
            let expected: Vec<_> = NAMESPACES
                .into_iter()
                .filter(|namespace| self.serves(params, namespace))
                .collect();
            prop_assert_eq!(status.bound_namespaces.unwrap_or_default(), expected);
        }
        Ok(())
    }
}

proptest! {
    #![proptest_config(proptest_settings())]

    #[test]
    fn teams_stay_within_their_groups_and_limits(history in arbitrary_actions()) {
        let mut simulation = TeamSimulation::new();
        for action in &history {
            simulation.run_action(action)?;
        }

        for key in simulation.services.keys().cloned().collect::<Vec<_>>() {
            simulation.run_action(&TeamAction::DeleteService(key))?;
        }
        prop_assert!(simulation.cluster.controller.is_idle(), "something is remembered of Services that are gone");
    }
}
