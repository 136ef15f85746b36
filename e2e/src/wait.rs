//! Waiting for a condition with a deadline, instead of sleeping.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(25);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause of [`assert_stays`], which misses a fault that is shorter.
const MAX_OBSERVATION_GAP: Duration = Duration::from_millis(200);

/// Polls a condition until it holds, and returns its value. After `timeout`, fails with the last error.
///
/// ```no_run
/// # async fn example(lab: e2e::Lab) -> anyhow::Result<()> {
/// use std::time::Duration;
/// e2e::wait_until("w11 holds the VIP", Duration::from_secs(5), || async {
///     let shown = lab.exec("w11", ["ip", "addr", "show", "eth0"]).await?;
///     anyhow::ensure!(shown.contains("10.31.188.64/16"), "{shown}");
///     Ok(())
/// })
/// .await
/// # }
/// ```
pub async fn wait_until<T, Check>(
    description: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> Check,
) -> Result<T>
where
    Check: Future<Output = Result<T>>,
{
    let started = Instant::now();
    let mut last_error = String::from("it never answered");

    loop {
        let remaining = timeout.saturating_sub(started.elapsed());
        let check_started = Instant::now();
        match tokio::time::timeout(remaining, condition()).await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(reason)) => last_error = format!("{reason:#}"),
            Err(_) => {}
        }

        if started.elapsed() >= timeout {
            bail!(
                "waited {:.1} s in vain until {description}: {last_error}",
                timeout.as_secs_f64()
            );
        }

        // An expensive check, such as a run of kubectl, must leave the processor to the program that it waits for.
        // Pauses stay short at the start and near the deadline.
        let waited = started.elapsed();
        let pause = (check_started.elapsed() * 3)
            .min(waited / 4)
            .min(timeout.saturating_sub(waited) / 8);
        tokio::time::sleep(pause.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}

/// Checks that a condition holds for all of `duration`, and fails as soon as it does not.
pub async fn assert_stays<Check>(
    description: &str,
    duration: Duration,
    mut condition: impl FnMut() -> Check,
) -> Result<()>
where
    Check: Future<Output = Result<()>>,
{
    let started = Instant::now();
    while started.elapsed() < duration {
        let check_started = Instant::now();
        if let Err(reason) = condition().await {
            bail!(
                "after {:.1} s no longer {description}: {reason:#}",
                started.elapsed().as_secs_f64()
            );
        }

        // A check that starts programs would otherwise occupy a processor.
        let pause = check_started.elapsed() * 3;
        tokio::time::sleep(pause.clamp(MIN_POLL_INTERVAL, MAX_OBSERVATION_GAP)).await;
    }
    Ok(())
}

/// Repeats a read that a signal has interrupted. The kernel does not restart it if the socket has a timeout.
pub fn retry_interrupted<T>(mut read: impl FnMut() -> std::io::Result<T>) -> std::io::Result<T> {
    loop {
        match read() {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
