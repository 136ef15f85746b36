//! Collects a cluster's alarms, and describes each fault once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};

use super::alarm::{Alarm, Fault};
use super::events::Step;
use super::exceptions;
use super::services::TestService;

/// One fault of one Service, or of the whole cluster.
struct Failure {
    /// The first step that showed it, and the command that repeats that step.
    description: String,
    steps: BTreeSet<Step>,
}

#[derive(Default)]
pub(super) struct Report {
    failures: BTreeMap<(Fault, Option<TestService>), Failure>,
    /// Rows of the table of exceptions.
    pub(super) used_exceptions: BTreeSet<usize>,
}

impl Report {
    pub(super) fn is_clean(&self) -> bool {
        self.failures.is_empty()
    }

    /// Whether an alarm has an exception, or repeats a failure.
    pub(super) fn knows(&self, alarm: &Alarm) -> bool {
        exceptions::find(alarm).is_some() || self.failures.contains_key(&(alarm.fault, alarm.service()))
    }

    /// Adds the alarms of one step, and prints them, because a run is long.
    pub(super) fn add(&mut self, alarms: &[Alarm], event: &str, services: &[TestService]) {
        let mut groups = BTreeMap::<_, Vec<&Alarm>>::new();
        for alarm in alarms {
            let key = (exceptions::find(alarm), alarm.fault, alarm.service());
            groups.entry(key).or_default().push(alarm);
        }

        for ((exception, fault, service), alarms) in groups {
            if let Some(row) = exception {
                println!("exception {}: {}", row + 1, title(alarms[0], event));
                self.used_exceptions.insert(row);
                continue;
            }

            let failure = self.failures.entry((fault, service)).or_insert_with(|| {
                let description = describe(&alarms, event, services);
                println!("{description}");
                Failure {
                    description,
                    steps: BTreeSet::new(),
                }
            });
            failure.steps.insert(alarms[0].step);
        }
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for Failure { description, steps } in self.failures.values() {
            write!(f, "\n{description}\n    seen in {steps:?}")?;
        }
        Ok(())
    }
}

/// Prints an alarm that doesn't fail the test.
pub(super) fn print_unconfirmed(alarm: &Alarm, event: &str) {
    println!("unconfirmed: {}\n    {}", title(alarm, event), describe_path(alarm));
}

fn describe_path(Alarm { path, detail, .. }: &Alarm) -> String {
    path.map_or_else(|| detail.clone(), |path| format!("{path}: {detail}"))
}

fn title(alarm: &Alarm, event: &str) -> String {
    let subject = alarm
        .service()
        .map_or_else(|| "the cluster".to_owned(), |service| service.to_string());
    format!("{:?} for {subject} in {event}, {:?}", alarm.fault, alarm.step)
}

fn describe(alarms: &[&Alarm], event: &str, services: &[TestService]) -> String {
    let first = alarms[0];
    let mut lines = vec![title(first, event)];
    lines.extend(alarms.iter().copied().map(describe_path));

    let needed = services
        .iter()
        .filter(|other| first.service().is_none_or(|it| it.shares_vip_with(**other)));
    let names: Vec<_> = needed.map(ToString::to_string).collect();
    let (setups, names) = (&first.setups, names.join(","));
    lines.push(format!(
        "make twins TWIN_SETUPS={setups} TWIN_SERVICES={names} TWIN_EVENTS={event}"
    ));
    lines.join("\n    ")
}
