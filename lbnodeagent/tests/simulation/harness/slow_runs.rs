//! The allowance for runs with several random faults that miss the usual limits.

/// Takes each run's seed and, if it recovered slowly, the reason. About 0.5% of the runs do, so chance alone rarely
/// exceeds two runs plus 2%.
pub(crate) fn assert_few_slow_runs(runs: &[(u64, Option<String>)]) {
    let slow_runs: Vec<_> = runs.iter().filter(|(_, reason)| reason.is_some()).collect();
    println!(
        "{} of {} runs recover slowly: {slow_runs:?}",
        slow_runs.len(),
        runs.len()
    );

    let limit = 2 + runs.len() / 50;
    assert!(slow_runs.len() <= limit, "more than {limit} runs recover slowly");
}
