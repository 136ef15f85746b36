//! Carries a [`Plan`] out, one step after the other, and measures how long each address is away.
//!
//! The next step follows from the Services alone, so a move can stop after any step and continue later. Between the two writes of
//! [`Way::Release`], the annotation [`HALFWAY`] stores the fields to restore.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use crds::ServiceKey;
use crds::annotations::LOAD_BALANCER_CLASSES;
use crds::event::line;
use crds::record::{self, ANNOUNCED, Granted};
use crds::service::{annotation, ingress, is_load_balancer};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ListParams, Patch, PatchParams};
use kube::{Client, ResourceExt};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use crate::render::{Format, print, tell};
use crate::verb::moving::{Gap, Moved, Moves, Plan, Step, Way, listed};

/// On a Service whose type was changed so that another load balancer lets go of it: the fields of its spec that go with the type.
const HALFWAY: &str = "purelb.io/moving";
/// Fields that only a Service of type `LoadBalancer` may have, or that change with the type.
const OF_TYPE: [&str; 5] = [
    "allocateLoadBalancerNodePorts",
    "externalTrafficPolicy",
    "healthCheckNodePort",
    "loadBalancerSourceRanges",
    "ports",
];
/// Placeholder for the announcing node until an agent takes over. Agents then know that the address was in use, and skip the conflict
/// check, which takes a second.
const BEFORE: &str = "another-load-balancer";

/// Time between two connections, and the longest that one may take.
const TRY_EVERY: Duration = Duration::from_millis(20);
const TRY_FOR: Duration = Duration::from_secs(1);
/// How long it is watched after the move.
const AFTER: Duration = Duration::from_secs(1);
/// How often a Service is looked at while it moves.
const LOOK: Duration = Duration::from_millis(50);
/// How long the other load balancer has to see that a Service is none of its any more. MetalLB and cloud providers then empty the status.
const LET_GO: Duration = Duration::from_millis(500);

/// Connects to an address over and over, and remembers when that worked.
struct Probe {
    answers: Arc<Mutex<Vec<(Instant, bool)>>>,
    task: JoinHandle<()>,
}

impl Probe {
    fn start(to: SocketAddr) -> Self {
        let answers: Arc<Mutex<Vec<(Instant, bool)>>> = Arc::default();
        let kept = Arc::clone(&answers);
        let task = tokio::spawn(async move {
            let mut ticks = interval(TRY_EVERY);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            loop {
                ticks.tick().await;
                let kept = Arc::clone(&kept);
                tokio::spawn(async move {
                    let begun = Instant::now();
                    let is_made = matches!(timeout(TRY_FOR, TcpStream::connect(to)).await, Ok(Ok(_)));
                    kept.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push((begun, is_made));
                });
            }
        });
        Self { answers, task }
    }

    fn answers(&self) -> Vec<(Instant, bool)> {
        let mut answers = self.answers.lock().unwrap_or_else(PoisonError::into_inner).clone();
        answers.sort();
        answers
    }

    /// The longest time between two connections that were made with some between that were not; `None` where none was made.
    fn gap(&self) -> Option<Duration> {
        longest_gap(&self.answers())
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn longest_gap(answers: &[(Instant, bool)]) -> Option<Duration> {
    let (mut last, mut longest, mut has_failed) = (None, Duration::ZERO, false);
    for (at, is_made) in answers {
        if !is_made {
            has_failed = true;
            continue;
        }
        if let Some(last) = last.filter(|_| has_failed) {
            longest = longest.max(*at - last);
        }
        (last, has_failed) = (Some(*at), false);
    }
    last.map(|_| longest)
}

/// Services that an earlier call left between two writes, since it was killed there, become load balancers of ours.
///
/// # Errors
/// What the API server answered.
pub(crate) async fn finish(client: &Client) -> Result<Vec<ServiceKey>> {
    let all = crate::read::list::<Service>(Api::all(client.clone()), &ListParams::default())
        .await
        .context("Services cannot be read")?;
    let mut finished = Vec::new();
    for service in all.iter().filter(|service| !is_load_balancer(service)) {
        let Some(kept) = annotation(service, HALFWAY) else {
            continue;
        };
        let key = ServiceKey::of(service);
        let spec = serde_json::from_str(kept).with_context(|| format!("the annotation {HALFWAY} of Service {key}"))?;
        take(client, &key, spec).await?;
        finished.push(key);
    }
    Ok(finished)
}

/// Does the steps in their order, and prints what became of each where people read. Ends where one fails, and after the one during which
/// Ctrl-C was pressed.
pub(crate) async fn run(client: &Client, plan: &Plan, patience: Duration, format: Format) -> Moves {
    let is_stopped = Arc::new(AtomicBool::new(false));
    let asked = Arc::clone(&is_stopped);
    let listening = tokio::spawn(async move {
        while tokio::signal::ctrl_c().await.is_ok() {
            asked.store(true, Ordering::Relaxed);
            tell("stopping after the current Service");
        }
    });
    let mut moves = Moves {
        left: plan.steps.len(),
        ..Moves::default()
    };
    for step in &plan.steps {
        if is_stopped.load(Ordering::Relaxed) {
            moves.problem = Some("stopped".to_owned());
            break;
        }
        match one(client, step, patience).await {
            Ok(done) => {
                if matches!(format, Format::Table | Format::Wide) {
                    let _ = print(&format!("{}\n", line(&done.line())));
                }
                moves.overlapping |= step.way == Way::Overlap;
                moves.moved.push(done);
                moves.left -= 1;
            }
            Err(error) => {
                moves.problem = Some(format!("{error:#}"));
                break;
            }
        }
    }
    listening.abort();
    moves
}

async fn one(client: &Client, step: &Step, patience: Duration) -> Result<Moved> {
    let probe = step
        .ports
        .first()
        .map(|(ip, port)| Probe::start(SocketAddr::new(*ip, *port)));
    // Whether it answers here has to be known before.
    if probe.is_some() {
        sleep(TRY_EVERY * 10).await;
    }
    let begun = Instant::now();
    match step.way {
        Way::Overlap => {
            for (key, annotations) in &step.services {
                say(client, key, &step.addresses, &json!(annotations)).await?;
            }
        }
        Way::Release => {
            let mut released = Vec::new();
            for (key, annotations) in &step.services {
                released.push((key, release(client, key, &json!(annotations)).await?));
            }
            for (key, spec) in released {
                say(client, key, &step.addresses, &json!({})).await?;
                take(client, key, spec).await?;
            }
        }
    }
    let (addresses, announced) = arrived(client, step, patience).await?;
    let took = begun.elapsed();
    let measured = match &probe {
        Some(probe) => {
            sleep(AFTER).await;
            probe.gap()
        }
        None => None,
    };
    let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Ok(Moved {
        services: step.services.keys().map(ToString::to_string).collect(),
        addresses,
        announced,
        gap: match (measured, step.way) {
            (Some(gap), _) => Gap::ByConnections(milliseconds(gap)),
            (None, Way::Overlap) => Gap::Overlapping,
            (None, Way::Release) => Gap::ByStatus(milliseconds(took)),
        },
    })
}

fn of(client: &Client, key: &ServiceKey) -> Api<Service> {
    Api::namespaced(client.clone(), &key.namespace)
}

fn signed() -> PatchParams {
    PatchParams {
        field_manager: Some("kubectl-purelb".to_owned()),
        ..PatchParams::default()
    }
}

/// Writes annotations, and that these addresses are announced by somebody else until now.
async fn say(client: &Client, key: &ServiceKey, addresses: &BTreeSet<IpAddr>, annotations: &Value) -> Result<()> {
    let by = addresses.iter().map(|ip| format!("{ip} by {BEFORE} (unknown)"));
    let message = by.collect::<Vec<_>>().join("; ");
    let condition = json!([{
        "type": ANNOUNCED, "status": "True", "reason": "Announced", "message": message, "lastTransitionTime": Timestamp::now(),
    }]);
    let status = if addresses.is_empty() {
        json!({})
    } else {
        json!({"conditions": condition})
    };
    let patch = Patch::Strategic(json!({"metadata": {"annotations": annotations}, "status": status}));
    let patched = of(client, key).patch_status(&key.name, &signed(), &patch).await;
    patched.with_context(|| format!("the status of Service {key}"))?;
    Ok(())
}

/// Makes a Service one that no load balancer serves, and waits until the other has seen that. Returns what it is to have again.
async fn release(client: &Client, key: &ServiceKey, annotations: &Value) -> Result<Value> {
    let services = of(client, key);
    let service = services
        .get(&key.name)
        .await
        .with_context(|| format!("Service {key}"))?;
    let spec = serde_json::to_value(&service.spec)?;
    let of_type = OF_TYPE
        .iter()
        .filter_map(|field| Some(((*field).to_owned(), spec.get(field)?.clone())));
    let kept = Value::Object(of_type.collect());
    let mut ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    // Keep node ports working.
    let type_ = if ports.any(|port| port.node_port.is_some()) {
        "NodePort"
    } else {
        "ClusterIP"
    };
    let mut annotations = annotations.clone();
    if let Some(annotations) = annotations.as_object_mut() {
        annotations.insert(HALFWAY.to_owned(), kept.to_string().into());
    }
    let patch = json!({
        "metadata": {"annotations": annotations, "resourceVersion": service.resource_version()},
        "spec": {"type": type_, "loadBalancerSourceRanges": null},
    });
    let patched = services.patch(&key.name, &signed(), &Patch::Merge(patch)).await;
    patched.with_context(|| format!("the type of Service {key}"))?;
    let is_let_go = async {
        while services
            .get(&key.name)
            .await
            .is_ok_and(|service| !ingress(&service).is_empty())
        {
            sleep(LOOK / 5).await;
        }
    };
    let _ = timeout(LET_GO, is_let_go).await;
    Ok(kept)
}

/// Makes a Service a load balancer again, of our class, with what it had.
async fn take(client: &Client, key: &ServiceKey, mut spec: Value) -> Result<()> {
    let fields = spec.as_object_mut().context("these are no fields of a Service")?;
    // Any user who may annotate the Service controls these fields.
    fields.retain(|field, _| OF_TYPE.contains(&field.as_str()));
    fields.insert("type".to_owned(), "LoadBalancer".into());
    fields.insert("loadBalancerClass".to_owned(), LOAD_BALANCER_CLASSES[0].into());
    let patch = Patch::Merge(json!({"metadata": {"annotations": {HALFWAY: null}}, "spec": spec}));
    let patched = of(client, key).patch(&key.name, &signed(), &patch).await;
    patched.with_context(|| {
        format!(
            "Service {key} is not a load balancer now, because it could not be changed back. Run the same command to try again"
        )
    })?;
    Ok(())
}

/// Waits until all Services of a step are announced by our nodes; returns their addresses, and who announces them.
async fn arrived(client: &Client, step: &Step, patience: Duration) -> Result<(Vec<IpAddr>, String)> {
    let deadline = Instant::now() + patience;
    let (mut addresses, mut announced) = (BTreeSet::new(), BTreeSet::new());
    for key in step.services.keys() {
        loop {
            let service = of(client, key)
                .get(&key.name)
                .await
                .with_context(|| format!("Service {key}"))?;
            let said = record::condition(&service, ANNOUNCED);
            let said = said.filter(|said| said.status == "True" && !said.message.contains(BEFORE));
            if let (Some(granted), Some(said)) = (Granted::read(&service), said) {
                addresses.extend(granted.addresses.into_iter().map(|(ip, _)| ip));
                announced.insert(said.message.clone());
                break;
            }
            if Instant::now() >= deadline {
                let what = match step.way {
                    Way::Overlap => "The other load balancer still has it",
                    Way::Release => "It already has the class of this load balancer",
                };
                bail!(
                    "no node announced Service {key} within {} s. {what}. kubectl purelb explain {key} says why",
                    patience.as_secs()
                );
            }
            sleep(LOOK).await;
        }
    }
    Ok((addresses.into_iter().collect(), listed(announced)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_is_what_lies_between_two_connections_with_a_failed_one_between() {
        let begun = Instant::now();
        let answers = |all: &[(u64, bool)]| -> Vec<(Instant, bool)> {
            all.iter()
                .map(|(at, is_made)| (begun + Duration::from_millis(*at), *is_made))
                .collect()
        };
        for (all, expected) in [
            (&[][..], None),
            (&[(0, false), (20, false)], None),
            // That nothing was tried for a while is no gap.
            (&[(0, true), (20, true), (400, true)], Some(0)),
            (
                &[
                    (0, true),
                    (20, false),
                    (40, true),
                    (60, false),
                    (80, false),
                    (100, true),
                ],
                Some(60),
            ),
        ] {
            assert_eq!(
                longest_gap(&answers(all)),
                expected.map(Duration::from_millis),
                "{all:?}"
            );
        }
    }
}
