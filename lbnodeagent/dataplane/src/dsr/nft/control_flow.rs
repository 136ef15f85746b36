//! Follows every path through the table's chains. The tests check how long the paths are, and that the priority field
//! holds what each chain [declares](Chain::priority_on_entry) and what each rule needs.

use std::collections::{BTreeMap, BTreeSet};

use crds::Family;
use strum::IntoEnumIterator;

use super::example_tables::list_variants;
use super::listing::{ChainListing, Rule, Step, TableListing};
use crate::dsr::chains::{Chain, PriorityContent};
use crate::dsr::sets::*;

/// The kernel rejects a table with a path through more than 16 chains, whether they are entered by `jump` or `goto`.
/// This limit leaves room for an urgent fix.
const MAX_PATH_CHAINS: usize = 14;

pub(super) fn find_chain(name: &str) -> Chain {
    Chain::iter().find(|chain| chain.as_ref() == name).unwrap()
}

fn find_listing<'a>(table: &'a TableListing, name: &str) -> &'a ChainListing {
    table.chains.iter().find(|chain| chain.name == name).unwrap()
}

pub(super) fn longest_path(table: &TableListing) -> Vec<&str> {
    let mut known = BTreeMap::new();
    let paths = table
        .chains
        .iter()
        .map(|chain| longest_path_from(table, &chain.name, &mut known));
    paths.max_by_key(Vec::len).unwrap()
}

fn longest_path_from<'a>(
    table: &'a TableListing,
    chain: &'a str,
    known: &mut BTreeMap<&'a str, Vec<&'a str>>,
) -> Vec<&'a str> {
    if let Some(path) = known.get(chain) {
        assert!(!path.is_empty(), "a path leads back to {chain}");
        return path.clone();
    }
    known.insert(chain, Vec::new());

    let mut longest = Vec::new();
    for step in find_listing(table, chain).rules.iter().flat_map(|rule| &rule.steps) {
        if let Step::Jump(next) | Step::Goto(next) = step {
            longest = std::cmp::max_by_key(longest, longest_path_from(table, next, known), Vec::len);
        }
    }
    longest.insert(0, chain);
    known.insert(chain, longest.clone());
    longest
}

/// The known state of a packet at one point of a path.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct PacketState<'a> {
    priority: PriorityContent,
    /// The matches that led to a change of the priority. They match again, which is how a rule can load an earlier value
    /// once more. An element that expires in between is ignored.
    matched: BTreeSet<&'a Step>,
}

type PacketStates<'a> = BTreeSet<PacketState<'a>>;

struct PriorityChecker<'a> {
    table: &'a TableListing,
    /// The states in which a chain returns, by the state in which it was entered.
    known_returns: BTreeMap<(&'a str, PacketState<'a>), PacketStates<'a>>,
    errors: BTreeSet<String>,
}

impl<'a> PriorityChecker<'a> {
    fn run(table: &'a TableListing) -> Self {
        let mut checker = Self {
            table,
            known_returns: BTreeMap::new(),
            errors: BTreeSet::new(),
        };
        for chain in table.chains.iter().filter(|chain| !chain.hook.is_empty()) {
            let priority = find_chain(&chain.name).priority_on_entry();
            let matched = BTreeSet::new();
            checker.run_chain(&chain.name, PacketState { priority, matched });
        }
        checker
    }

    /// Returns the states in which the chain returns to its caller.
    fn run_chain(&mut self, name: &'a str, state: PacketState<'a>) -> PacketStates<'a> {
        let entry = (name, state.clone());
        if let Some(returns) = self.known_returns.get(&entry) {
            return returns.clone();
        }

        let (mut states, mut returns) = (PacketStates::from([state]), PacketStates::new());
        for rule in &find_listing(self.table, name).rules {
            let next = states
                .into_iter()
                .flat_map(|state| self.run_rule(name, rule, state, &mut returns));
            states = next.collect();
        }
        returns.extend(states);
        self.known_returns.insert(entry, returns.clone());
        returns
    }

    /// Returns the states in which the next rule runs. Those in which the chain returns are added to `returns`.
    fn run_rule(
        &mut self,
        chain: &str,
        rule: &'a Rule,
        mut state: PacketState<'a>,
        returns: &mut PacketStates<'a>,
    ) -> PacketStates<'a> {
        let mut next = PacketStates::new();
        let mut matched = Vec::new();
        for step in &rule.steps {
            if !is_suitable(state.priority, step) {
                let error = format!("{chain} has {:?} for {step:?} in `{}`", state.priority, rule.text);
                self.errors.insert(error);
            }

            match step {
                // The rules look up the sender only for a peer's packet.
                Step::Lookup { set, .. } if set == PEERS_BY_MAC_MAP => {}
                Step::Compare(_) | Step::Lookup { .. } if state.matched.contains(step) => {}
                Step::Compare(_) | Step::Lookup { .. } => {
                    next.insert(state.clone());
                    matched.push(step);
                }
                Step::MayFail => {
                    next.insert(state.clone());
                }
                Step::DeleteFrom(changed) => {
                    let is_kept = |step: &&Step| !matches!(step, Step::Lookup { set, .. } if set == changed);
                    // The rule may have moved the element to another set.
                    state
                        .matched
                        .extend(matched.iter().filter(|step| matches!(step, Step::Lookup { .. })));
                    state.matched.retain(is_kept);
                    matched.retain(is_kept);
                }
                Step::ComparePriority | Step::TestPriorityBits | Step::UsePriorityIn(_) => {}
                Step::LoadPriorityFrom(map) => {
                    state.priority = value_content(map);
                    state.matched.extend(&matched);
                }
                Step::SetPriority { is_zero: true } => state.priority = PriorityContent::Peer,
                Step::SetPriority { is_zero: false } => state.priority = PriorityContent::Mark,
                Step::Jump(target) => {
                    next.extend(self.enter_chain(target, &state, &matched));
                    return next;
                }
                Step::Goto(target) => {
                    returns.extend(self.enter_chain(target, &state, &matched));
                    return next;
                }
                Step::Return => {
                    returns.insert(state);
                    return next;
                }
                Step::AcceptOrDrop => return next,
            }
        }
        next.insert(state);
        next
    }

    /// The chain sees only the content that it declares. If it doesn't write the field, the caller's content stays.
    fn enter_chain(&mut self, name: &'a str, caller: &PacketState<'a>, matched: &[&'a Step]) -> Vec<PacketState<'a>> {
        let priority = find_chain(name).priority_on_entry();
        let returns = self.run_chain(
            name,
            PacketState {
                priority,
                ..caller.clone()
            },
        );

        let resume = |mut state: PacketState<'a>| {
            if state.priority == PriorityContent::Unspecified {
                state.priority = caller.priority;
            } else if state.priority != caller.priority {
                let is_comparison = |step: &&&Step| matches!(step, Step::Compare(_));
                state.matched.extend(matched.iter().filter(is_comparison));
            }
            state
        };
        returns.into_iter().map(resume).collect()
    }
}

fn value_content(map: &str) -> PriorityContent {
    if map == SERVICES_MAP {
        PriorityContent::BackendId
    } else {
        PriorityContent::Peer
    }
}

fn is_suitable(content: PriorityContent, step: &Step) -> bool {
    match step {
        Step::ComparePriority => content != PriorityContent::Unspecified,
        Step::TestPriorityBits => content == PriorityContent::BackendId,
        Step::UsePriorityIn(set) => match set.as_str() {
            SLOT_PEERS_MAP => content == PriorityContent::BackendId,
            // The value is 0 or 1.
            PROBE_ECHOES_MAP => matches!(content, PriorityContent::Peer | PriorityContent::Mark),
            _ => content == value_content(set),
        },
        Step::Jump(chain) | Step::Goto(chain) => {
            [content, PriorityContent::Unspecified].contains(&find_chain(chain).priority_on_entry())
        }
        _ => true,
    }
}

fn all_variants() -> impl Iterator<Item = (&'static str, TableListing)> {
    [Family::V4, Family::V6].into_iter().flat_map(list_variants)
}

#[test]
fn longest_path_stays_below_the_kernels_limit() {
    for (title, table) in all_variants() {
        let path = longest_path(&table);
        assert!(path.len() <= MAX_PATH_CHAINS, "{title}: {path:?}");
    }
}

#[test]
fn priority_holds_what_each_chain_and_rule_expects() {
    for (title, table) in all_variants() {
        let errors = PriorityChecker::run(&table).errors;
        assert!(errors.is_empty(), "{title}: {errors:#?}");
    }
}

#[test]
fn some_path_enters_each_chain() {
    let [(_, table), ..] = list_variants(Family::V4);
    let checker = PriorityChecker::run(&table);
    let entered: BTreeSet<_> = checker.known_returns.keys().map(|(name, _)| *name).collect();
    for chain in Chain::iter() {
        assert!(entered.contains(chain.as_ref()), "{chain:?}");
    }
}

#[test]
fn missing_load_of_the_priority_is_found() {
    let rows = [
        (Chain::EndSearch, "end-search has Unspecified for Goto(\"begin-flow\")"),
        (Chain::ResendSyn, "resend-syn has Peer for TestPriorityBits"),
        (
            Chain::ContinueFlow,
            "continue-flow has BackendId for Jump(\"close-flow\")",
        ),
    ];
    for (chain, expected) in rows {
        let [(_, mut table), ..] = list_variants(Family::V4);
        let listing = table.chains.iter_mut().find(|it| it.name == chain.as_ref()).unwrap();
        for rule in &mut listing.rules {
            rule.steps.retain(|step| !matches!(step, Step::LoadPriorityFrom(_)));
        }

        let errors = PriorityChecker::run(&table).errors;
        assert!(errors.iter().any(|error| error.starts_with(expected)), "{errors:#?}");
    }
}
