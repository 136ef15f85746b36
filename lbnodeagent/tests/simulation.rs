//! Complete agents in virtual time, in clusters with random faults.
//!
//! A seed determines each run: when nodes are disconnected, lose a family, are killed, paused, stopped and restarted,
//! and which packets are lost, late or reordered. Each node runs the real agent and the real failure detector.
//! Everything around them is a model:
//!
//! - The kernel holds addresses, and yields them without an agent.
//! - Gossip reports a dead or paused agent after 0.5 to 1 s, a return somewhat later, and metadata within 0.2 s. Like
//!   the real one, it is wrong for a while after a partition heals.
//! - The API has one Service with local VIPs, which records the owners, and optionally one with a routed VIP. Watches
//!   can lag, stop or fail.
//! - Announcements reach the router and the other agents. The router never refreshes its ARP cache by itself.
//!
//! Every scenario checks three rules all the time (`harness/rules.rs`): no VIP serves less than without the ranking by
//! health, two nodes that hear each other do not share a VIP, and a node sends at most ten ARP frames a second.
//!
//! Agents probe for conflicts in every scenario, and half of the probes end as if the replying node was cut off. No
//! host outside the cluster has a VIP, so no node may ever report a conflict (`harness/invariants.rs`).
//!
//! Every run of `simulate` is repeated without the ranking by health, and must end with one holder there too. With half
//! of the seeds, most Nodes have no agent.
//!
//! A failing seed is printed. `SIMULATION_SEED=<seed>` runs it alone and traces all events (with `--nocapture`).
//! A fifth of the seeds run by default. `SIMULATION_PERCENT=100` runs all of them, and `SIMULATION_TIMES=20` twenty
//! times that number. With either variable, each test prints its count.
//!
//! Enumerated cases have names. `SIMULATION_CASES=<regex>` selects them, and `SIMULATION_TRACE=1` prints their events.
//! `SIMULATION_FIRST_SEED=<number>` gives all scenarios and cases new seeds.
//!
//! `SIMULATION_OUTAGES=<file>` appends a line for each case of `fault_pairs`: its name, its longest outage, the sum of
//! its single limits, its longest time without a holder, and the limit for that. All times are in seconds.
//!
//! `SIMULATION_DIGESTS=<file>` appends a digest of each run's trace to a file. If a refactoring has changed no
//! behaviour, the sorted files from before and after it are equal.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::indexing_slicing)] // Tests may, their helpers too.

mod simulation {
    mod api_election;
    mod api_outages;
    mod arp_handling;
    mod cilium;
    mod detector_scale;
    mod election_inputs;
    mod failures;
    mod fault_pairs;
    mod flapping_cable;
    mod harness;
    mod ill_nodes;
    mod lifetimes;
    mod networks;
    mod pauses;
    mod placement;
    mod preemption;
    mod random_cuts;
    mod service_changes;
    mod split_brain;
    mod upgrades;
    mod yielding;
}
