//! `logs`: what all programs log, in the order of time, of one Service or address where one is named.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, bail};
use crds::ServiceKey;
use futures::{AsyncBufReadExt, StreamExt};
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, LogParams};
use kube::{Client, ResourceExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until};

use crate::cluster::component;
use crate::programs::containers;
use crate::render::harmless;
use crate::view::View;

/// How long a line waits for older ones of other programs.
const HELD: Duration = Duration::from_millis(500);
/// How many lines of each container are read, the last ones.
const LINES: i64 = 5_000;

/// Options of `logs`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Options {
    /// One of these words is in every line; none: all lines.
    pub(crate) words: Vec<String>,
    /// Goes on as long as the programs log.
    pub(crate) follow: bool,
    /// In this time alone.
    pub(crate) since: Option<Duration>,
}

/// The words by which logs name a Service and its addresses, or an address.
///
/// # Errors
/// When there is no such Service.
pub(crate) fn words(view: &View<'_>, what: &str, namespace: &str) -> Result<Vec<String>> {
    if let Ok(ip) = what.parse::<IpAddr>() {
        return Ok(vec![ip.to_string()]);
    }
    let key = match what.split_once('/') {
        Some((namespace, name)) => ServiceKey::new(namespace, name),
        None => ServiceKey::new(namespace, what),
    };
    let ips = view.ledger.addresses_of(&key).iter().map(ToString::to_string);
    let words: Vec<String> = std::iter::once(key.to_string()).chain(ips).collect();
    // Of one that is gone its name is in the logs still.
    if words.len() == 1 && view.cluster.service(&key.namespace, &key.name).is_none() && !what.contains('/') {
        bail!("there is no Service {key}. For a deleted Service, add the namespace: NAMESPACE/{what}");
    }
    Ok(words)
}

/// Whether a line names something, and nothing that only begins or ends so.
pub(crate) fn names(line: &str, word: &str) -> bool {
    let is_address = word.parse::<IpAddr>().is_ok();
    let joins = |letter: char| match letter {
        ':' => word.contains(':'),
        '.' => true,
        '-' => !is_address,
        _ => false,
    };
    line.match_indices(word).any(|(at, _)| {
        let (before, after) = (line.get(..at), line.get(at + word.len()..));
        let mut before = before.unwrap_or_default().chars().rev();
        let mut after = after.unwrap_or_default().chars();
        let is_apart = |letters: &mut dyn Iterator<Item = char>| match letters.next() {
            Some(letter) if letter.is_ascii_alphanumeric() => false,
            // The end of a sentence, or a part of a longer name.
            Some(letter) if joins(letter) => letters
                .next()
                .is_none_or(|next| !next.is_ascii_alphanumeric() && next != ':'),
            _ => true,
        };
        is_apart(&mut before) && is_apart(&mut after)
    })
}

/// Lines of several programs on their way into the order of time.
#[derive(Debug, Default)]
pub(crate) struct Merge {
    held: BTreeMap<(Timestamp, u64), (Duration, String)>,
    count: u64,
    last: BTreeMap<String, Timestamp>,
}

impl Merge {
    /// Takes in a line that begins with its time, as the kubelet hands it out.
    pub(crate) fn take(&mut self, now: Duration, from: &str, line: &str) {
        let (time, text) = line.split_once(' ').unwrap_or((line, ""));
        let last = self.last.entry(from.to_owned()).or_default();
        // A line without a time belongs to the line before.
        let (time, text) = time.parse().map_or((*last, line), |time: Timestamp| (time, text));
        *last = time;
        self.count += 1;
        self.held.insert((time, self.count), (now, format!("{from}  {text}")));
    }

    /// The lines that have waited long enough, in the order of time, and those that are older.
    pub(crate) fn due(&mut self, now: Duration) -> Vec<String> {
        let ripe = self.held.iter().rev().find(|(_, (came, _))| *came + HELD <= now);
        let Some((last, _)) = ripe else { return Vec::new() };
        let last = *last;
        let later = self.held.split_off(&(last.0, last.1 + 1));
        std::mem::replace(&mut self.held, later)
            .into_values()
            .map(|(_, line)| line)
            .collect()
    }

    /// All that is left.
    pub(crate) fn rest(&mut self) -> Vec<String> {
        std::mem::take(&mut self.held)
            .into_values()
            .map(|(_, line)| line)
            .collect()
    }

    /// When the next line has waited long enough.
    fn next(&self) -> Option<Duration> {
        self.held.values().map(|(came, _)| *came + HELD).min()
    }
}

/// Source of a line: the node for an agent, the Pod for others.
fn source(pod: &Pod, container: &str) -> String {
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
    match component(pod) {
        Some("lbnodeagent") => node.unwrap_or_else(|| pod.name_any()),
        Some("allocator") => pod.name_any(),
        _ => format!("{}/{container}", pod.name_any()),
    }
}

/// Shows the logs of the programs through `print`. Returns what could not be read.
///
/// # Errors
/// When nothing could be read at all, or what is read cannot be shown.
pub(crate) async fn run(
    client: &Client,
    pods: &[Pod],
    options: &Options,
    print: impl Fn(&str) -> Result<()>,
) -> Result<Vec<String>> {
    let (sender, mut lines) = mpsc::channel(1024);
    let mut asked = 0;
    for (pod, container) in containers(pods) {
        let api: Api<Pod> = Api::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
        let (name, from, sender) = (pod.name_any(), source(pod, &container.name), sender.clone());
        let params = LogParams {
            container: Some(container.name.clone()),
            follow: options.follow,
            since_seconds: options.since.and_then(|since| i64::try_from(since.as_secs()).ok()),
            tail_lines: Some(LINES),
            timestamps: true,
            ..LogParams::default()
        };
        asked += 1;
        tokio::spawn(async move {
            match api.log_stream(&name, &params).await {
                Ok(stream) => {
                    let mut stream = stream.lines();
                    while let Some(Ok(line)) = stream.next().await {
                        if sender.send((from.clone(), Ok(line))).await.is_err() {
                            return;
                        }
                    }
                }
                Err(error) => {
                    let why = match error {
                        kube::Error::Api(status) => status.message,
                        other => other.to_string(),
                    };
                    let _ = sender.send((from, Err(why))).await;
                }
            }
        });
    }
    drop(sender);
    let began = Instant::now();
    let mut merge = Merge::default();
    let mut unread = Vec::new();
    let is_meant = |line: &str| options.words.is_empty() || options.words.iter().any(|word| names(line, word));
    let show = |lines: Vec<String>| -> Result<()> {
        let text: String = lines.iter().map(|line| harmless(line) + "\n").collect();
        if text.is_empty() { Ok(()) } else { print(&text) }
    };
    loop {
        let wake = merge.next().filter(|_| options.follow).map(|at| began + at);
        tokio::select! {
            line = lines.recv() => match line {
                Some((from, Ok(line))) if is_meant(&line) => merge.take(began.elapsed(), &from, &line),
                Some((_, Ok(_))) => {}
                Some((from, Err(why))) => unread.push(format!("the log of {from}: {why}")),
                None => break,
            },
            () = sleep_until(wake.unwrap_or(began)), if wake.is_some() => show(merge.due(began.elapsed()))?,
            _ = tokio::signal::ctrl_c() => break,
        }
    }
    show(merge.rest())?;
    if asked == 0 {
        bail!("there are no Pods of the load balancer");
    }
    if unread.len() == asked {
        bail!("{}", crate::render::some(unread, 2, "; "));
    }
    Ok(unread)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_word_is_not_a_part_of_another() {
        for (line, word, expected) in [
            ("taken over vip=10.0.0.1 from=a", "10.0.0.1", true),
            ("vip=10.0.0.10", "10.0.0.1", false),
            ("vip=110.0.0.1", "10.0.0.1", false),
            ("It has 10.0.0.1.", "10.0.0.1", true),
            ("10.0.0.1:80 and 10.0.0.1/24", "10.0.0.1", true),
            ("addresses=[10.0.0.1, 10.0.0.2]", "10.0.0.2", true),
            ("vip=fd00::1", "fd00::1", true),
            ("vip=fd00::1:2", "fd00::1", false),
            ("vip=fd00::12", "fd00::1", false),
            ("service=default/web addresses=[]", "default/web", true),
            ("{\"service\":\"default/web\"}", "default/web", true),
            ("service=default/web-2", "default/web", false),
            ("service=my-default/web", "default/web", false),
            ("", "default/web", false),
        ] {
            assert_eq!(names(line, word), expected, "{word} in {line:?}");
        }
    }

    #[test]
    fn lines_come_in_the_order_of_time_whoever_is_first_to_say_them() {
        let mut merge = Merge::default();
        let at = Duration::from_millis;
        merge.take(at(0), "a", "2026-01-01T00:00:02Z second");
        merge.take(at(10), "b", "2026-01-01T00:00:01Z first");
        merge.take(at(10), "b", "  of two lines");
        merge.take(at(400), "a", "2026-01-01T00:00:03Z third");
        assert_eq!(merge.due(at(499)), [""; 0]);
        assert_eq!(merge.due(at(500)), ["b  first", "b    of two lines", "a  second"]);
        assert_eq!(merge.next(), Some(at(900)));
        assert_eq!(merge.rest(), ["a  third"]);
    }
}
