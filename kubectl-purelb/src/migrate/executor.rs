//! Executes the plan of `move` step by step, and measures how long each address is unreachable.
//!
//! The next step can be derived from the Services alone, so a move can stop after any step and continue later. While a
//! Service is released, the annotation [`SAVED_SPEC_ANNOTATION`] stores the fields to restore, and a temporary pin
//! keeps its addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use crds::annotations::{ADDRESSES, ALLOCATED_BY, LOAD_BALANCER_CLASSES};
use crds::event::sanitize_line;
use crds::lbnode::{AnnouncementProblem, UnadvertisedReason};
use crds::record::{Announced, Announcer, FOREIGN_OWNER, ServiceRecord};
use crds::service::{annotation, ingress, is_load_balancer};
use crds::source_ranges::LEGACY_ANNOTATION;
use crds::{Parsed, ServiceKey};
use decisions::allocation::nodes::reports::AnnouncementReports;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ManagedFieldsEntry};
use k8s_openapi::jiff::Timestamp;
use kube::api::{Api, ApiResource, DynamicObject, ListParams, Patch};
use kube::{Client, ResourceExt};
use serde_json::{Value, json};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};

use super::field_managers::restore_managers;
use super::plan::{
    MeasuredOutage, MigratedServices, MigrationPlan, MigrationReport, MigrationStep, MigrationStrategy,
    ReachabilityChange, temporary_pin,
};
use crate::cluster::api_client::{list_objects, listing_error, patch_params};
use crate::output::render::{AnnotationMap, OutputFormat, describe_error, join_all, print_stderr, print_stdout};

/// Stores a Service's spec fields while it temporarily has another type. Changing the type makes the other load
/// balancer release the Service.
const SAVED_SPEC_ANNOTATION: &str = "purelb.io/moving";
/// Fields that only a Service of type `LoadBalancer` may have, or that change with the type.
const LOAD_BALANCER_FIELDS: [&str; 5] = [
    "allocateLoadBalancerNodePorts",
    "externalTrafficPolicy",
    "healthCheckNodePort",
    "loadBalancerSourceRanges",
    "ports",
];
/// The finalizer that cloud controllers add, including the one in K3s. Nothing removes it once they are turned off.
const CLOUD_FINALIZER: &str = "service.kubernetes.io/load-balancer-cleanup";

const CONNECT_INTERVAL: Duration = Duration::from_millis(20);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the connection test continues after the move.
const PROBE_AFTER_MOVE: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long to wait for the other load balancer to notice the changed type. MetalLB and cloud providers then clear the
/// status.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of times that a patch is retried because the allocator has written the Service in the meantime.
const MAX_CONFLICTS: usize = 10;

/// A move gives up after this many failed steps in a row. The cause is then probably in the installation, and each
/// further step could take another Service down.
const MAX_FAILURES_IN_A_ROW: usize = 2;

/// Connects to an address repeatedly, and records the results.
struct OutageMeter {
    attempts: Arc<Mutex<Vec<(Instant, bool)>>>,
    task: JoinHandle<()>,
}

impl OutageMeter {
    fn start(target: SocketAddr) -> Self {
        let attempts: Arc<Mutex<Vec<(Instant, bool)>>> = Arc::default();
        let shared = Arc::clone(&attempts);
        let task = tokio::spawn(async move {
            let mut ticks = interval(CONNECT_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            loop {
                ticks.tick().await;
                let shared = Arc::clone(&shared);
                tokio::spawn(async move {
                    let started = Instant::now();
                    let connected = matches!(timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await, Ok(Ok(_)));
                    shared
                        .lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push((started, connected));
                });
            }
        });
        Self { attempts, task }
    }

    /// Waits up to [`CONNECT_TIMEOUT`] for a successful connection that began at `since` or later.
    async fn wait_for_success(&self, since: Instant) -> bool {
        let has_succeeded = || {
            let attempts = self.attempts.lock().unwrap_or_else(PoisonError::into_inner);
            attempts.iter().any(|(time, connected)| *connected && *time >= since)
        };
        let success = async {
            while !has_succeeded() {
                sleep(CONNECT_INTERVAL).await;
            }
        };
        timeout(CONNECT_TIMEOUT, success).await.is_ok()
    }

    /// Returns the length of the longest outage, or `None` if no connection succeeded. An outage lasts from the last
    /// successful connection before a failure to the first successful one after it.
    fn longest_outage(&self) -> Option<Duration> {
        let mut attempts = self.attempts.lock().unwrap_or_else(PoisonError::into_inner).clone();
        attempts.sort();
        longest_outage_in(&attempts)
    }
}

impl Drop for OutageMeter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

fn longest_outage_in(attempts: &[(Instant, bool)]) -> Option<Duration> {
    let mut last = None;
    let mut longest = Duration::ZERO;
    let mut has_failed = false;
    for (time, connected) in attempts {
        if !connected {
            has_failed = true;
            continue;
        }
        if let Some(last) = last.filter(|_| has_failed) {
            longest = longest.max(*time - last);
        }
        (last, has_failed) = (Some(*time), false);
    }
    last.map(|_| longest)
}

/// Completes the moves that were left half done because an earlier run was killed between two writes.
///
/// # Errors
/// If the API server rejects a request.
pub(crate) async fn resume_interrupted(client: &Client) -> Result<Vec<ServiceKey>> {
    let services = list_objects::<Service>(Api::all(client.clone()), &ListParams::default()).await;
    let services = services.map_err(|error| listing_error("Services", &error))?;

    let mut finished = Vec::new();
    for service in services.iter().filter(|service| !is_load_balancer(service)) {
        let Some(saved_spec) = annotation(service, SAVED_SPEC_ANNOTATION) else {
            continue;
        };

        let key = ServiceKey::of(service);
        let spec = serde_json::from_str(saved_spec)
            .with_context(|| format!("the annotation {SAVED_SPEC_ANNOTATION} of Service {key}"))?;
        restore_load_balancer(client, &key, spec).await?;
        give_up_restored_fields(client, &key, &[]).await?;
        finished.push(key);
    }
    Ok(finished)
}

/// Executes the steps in order, and prints each result unless the output format is machine-readable. It stops after
/// [`MAX_FAILURES_IN_A_ROW`] consecutive failures. After Ctrl-C, it finishes the current step and then stops.
pub(crate) async fn execute_plan(
    client: &Client,
    plan: &MigrationPlan,
    time_limit: Duration,
    format: OutputFormat,
) -> MigrationReport {
    let is_stopped = Arc::new(AtomicBool::new(false));
    let stop_flag = Arc::clone(&is_stopped);
    let signal_task = tokio::spawn(async move {
        while tokio::signal::ctrl_c().await.is_ok() {
            stop_flag.store(true, Ordering::Relaxed);
            print_stderr("stopping after the current Service");
        }
    });

    let mut moves = MigrationReport {
        steps_left: plan.steps.len(),
        other_balancers: plan.other_balancers.clone(),
        ..MigrationReport::default()
    };
    let mut problems = Vec::new();
    let mut failures_in_a_row = 0;
    for step in &plan.steps {
        if is_stopped.load(Ordering::Relaxed) {
            problems.push("stopped".to_owned());
            break;
        }
        match execute_step(client, step, plan.has_agents, time_limit).await {
            Ok(completed) => {
                if format.is_table() {
                    let _ = print_stdout(&format!("{}\n", sanitize_line(&completed.describe())));
                }
                moves.overlapping |= step.strategy == MigrationStrategy::Overlap;
                moves.moved.push(completed);
                moves.steps_left -= 1;
                failures_in_a_row = 0;
            }
            Err(error) => {
                problems.push(describe_error(&error));
                failures_in_a_row += 1;
                if failures_in_a_row == MAX_FAILURES_IN_A_ROW {
                    break;
                }
            }
        }
    }

    signal_task.abort();
    moves.problem = (!problems.is_empty()).then(|| problems.join(". "));
    moves
}

async fn execute_step(
    client: &Client,
    step: &MigrationStep,
    has_agents: bool,
    time_limit: Duration,
) -> Result<MigratedServices> {
    let created = Instant::now();
    let probe = step
        .ports
        .first()
        .map(|(ip, port)| OutageMeter::start(SocketAddr::new(*ip, *port)));
    // Find out whether the address is reachable before changing anything. Otherwise, a pending connection could succeed
    // after the move, and make the address look as if it had been reachable before.
    let was_reachable = match &probe {
        Some(probe) => probe.wait_for_success(created).await,
        None => false,
    };

    let started = Instant::now();
    hand_over(client, step).await?;

    // Remove the pins as soon as the allocator has taken over the addresses, even if no routing daemon advertises them
    // yet.
    let wait = async |strategy| wait_until_announced(client, step, strategy, has_agents, time_limit).await;
    let (mut addresses, mut announced) = wait(MigrationStrategy::Overlap).await?;
    let mut duration = started.elapsed();
    for key in step.services.keys() {
        remove_temporary_pin(client, key).await?;
    }
    if step.strategy == MigrationStrategy::Release && step.local_addresses.len() < addresses.len() {
        (addresses, announced) = wait(MigrationStrategy::Release).await?;
        duration = started.elapsed();
    }

    let (mut measured, mut reachability) = (None, None);
    if let Some(probe) = &probe {
        sleep(PROBE_AFTER_MOVE).await;
        measured = probe.longest_outage();
        let is_reachable = measured.is_some() && probe.wait_for_success(started + duration).await;
        reachability = match (was_reachable, is_reachable) {
            (false, true) => Some(ReachabilityChange::Restored),
            (true, false) => Some(ReachabilityChange::Lost),
            _ => None,
        };
    }

    let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Ok(MigratedServices {
        services: step.services.keys().map(ToString::to_string).collect(),
        addresses,
        announced,
        outage: match (measured, step.strategy) {
            (Some(gap), _) if reachability.is_some() => MeasuredOutage::ByConnections(milliseconds(gap.max(duration))),
            (Some(gap), _) => MeasuredOutage::ByConnections(milliseconds(gap)),
            (None, MigrationStrategy::Release) => MeasuredOutage::ByStatus(milliseconds(duration)),
            (None, _) => MeasuredOutage::Overlapping,
        },
        reachability,
    })
}

/// Makes the changes with which the allocator takes over the Services of a step.
async fn hand_over(client: &Client, step: &MigrationStep) -> Result<()> {
    // Write the sharing settings of all Services first. Otherwise, the allocator would take a shared address away from
    // a Service whose partners have no sharing key yet.
    for key in step.services.keys() {
        let mut settings = step.lasting_annotations(key);
        settings.remove(ALLOCATED_BY);
        if !settings.is_empty() {
            patch_annotations_and_status(client, key, &BTreeSet::new(), &json!(settings)).await?;
        }
    }

    match step.strategy {
        MigrationStrategy::Overlap => {
            for (key, annotations) in &step.services {
                patch_annotations_and_status(client, key, &step.local_addresses, &json!(annotations)).await?;
            }
        }
        MigrationStrategy::Release => {
            let mut released = Vec::new();
            for (key, annotations) in &step.services {
                released.push((key, release_from_foreign(client, key, annotations.clone()).await?));
            }
            for (key, (spec, _)) in &released {
                patch_annotations_and_status(client, key, &step.local_addresses, &json!({})).await?;
                restore_load_balancer(client, key, spec.clone()).await?;
            }
            for (key, (_, managers)) in &released {
                give_up_restored_fields(client, key, managers).await?;
            }
        }
        MigrationStrategy::Resume => {}
    }
    Ok(())
}

/// Removes the pin that kept a Service's addresses during its class change, if there is one.
async fn remove_temporary_pin(client: &Client, key: &ServiceKey) -> Result<()> {
    let removal = |service: &Service| Some(("annotations", json!(temporary_pin::removal_patch(service)?)));
    let result = patch_metadata(client, key, removal).await;
    result.with_context(|| format!("Service {key} has moved, but keeps its temporary annotation {ADDRESSES}"))
}

/// Leaves the plugin only the fields that it has added, and gives the others back to their managers from `before`.
async fn give_up_restored_fields(client: &Client, key: &ServiceKey, before: &[ManagedFieldsEntry]) -> Result<()> {
    let mut restored = LOAD_BALANCER_FIELDS.map(|field| ("/f:spec", field)).to_vec();
    restored.extend([("/f:spec", "type"), ("/f:metadata/f:annotations", LEGACY_ANNOTATION)]);

    let managers = |service: &Service| {
        let current = service.metadata.managed_fields.clone()?;
        Some(("managedFields", json!(restore_managers(before, current, &restored))))
    };
    let result = patch_metadata(client, key, managers).await;
    result.with_context(|| format!("Service {key} has moved, but the plugin still manages its type"))
}

/// Patches the metadata field that `change` derives from the current Service, if any.
async fn patch_metadata(
    client: &Client,
    key: &ServiceKey,
    change: impl Fn(&Service) -> Option<(&'static str, Value)>,
) -> Result<()> {
    let mut conflicts = 0;
    loop {
        let service = get_service(client, key).await?;
        let Some((field, value)) = change(&service) else {
            return Ok(());
        };

        let patch = Patch::Merge(json!({"metadata": {field: value, "resourceVersion": service.resource_version()}}));
        match service_api(client, key).patch(&key.name, &patch_params(), &patch).await {
            Err(kube::Error::Api(status)) if status.code == 409 && conflicts < MAX_CONFLICTS => conflicts += 1,
            result => return Ok(result.map(drop)?),
        }
    }
}

fn service_api(client: &Client, key: &ServiceKey) -> Api<Parsed<Service>> {
    Api::namespaced(client.clone(), &key.namespace)
}

/// Reads a Service leniently, but with the `managedFields` that [`Parsed`] omits.
async fn get_service(client: &Client, key: &ServiceKey) -> Result<Service> {
    let resource = ApiResource::erase::<Service>(&());
    let services = Api::<DynamicObject>::namespaced_with(client.clone(), &key.namespace, &resource);
    let stored = services.get(&key.name).await;
    let stored = stored.with_context(|| format!("Service {key}"))?;

    let mut service = serde_json::from_slice::<Parsed<Service>>(&serde_json::to_vec(&stored)?)?.object;
    service.metadata.managed_fields = stored.metadata.managed_fields;
    Ok(service)
}

/// Writes annotations, and conditions that say that another load balancer announces these addresses.
async fn patch_annotations_and_status(
    client: &Client,
    key: &ServiceKey,
    addresses: &BTreeSet<IpAddr>,
    annotations: &Value,
) -> Result<()> {
    let status = if addresses.is_empty() {
        json!({})
    } else {
        json!({"conditions": placeholder_conditions(addresses)})
    };

    let patch = Patch::Strategic(json!({"metadata": {"annotations": annotations}, "status": status}));
    let patched = service_api(client, key)
        .patch_status(&key.name, &patch_params(), &patch)
        .await;
    patched.with_context(|| format!("the status of Service {key}"))?;
    Ok(())
}

/// Builds the conditions that name [`FOREIGN_OWNER`] as the owner of `addresses`.
fn placeholder_conditions(addresses: &BTreeSet<IpAddr>) -> Vec<Condition> {
    let placeholder = Announcer::Local {
        node: FOREIGN_OWNER.to_owned(),
        interface: "unknown".to_owned(),
    };
    let reports = AnnouncementReports {
        announced: Announced(addresses.iter().map(|ip| (*ip, placeholder.clone())).collect()),
        ..AnnouncementReports::default()
    };
    let conditions = reports.conditions(&Service::default(), Timestamp::now());
    conditions.into_iter().filter_map(|(_, condition)| condition).collect()
}

/// Changes a Service's type, and waits until the other load balancer releases it. Returns the fields to restore, and
/// their managers.
async fn release_from_foreign(
    client: &Client,
    key: &ServiceKey,
    mut annotations: AnnotationMap,
) -> Result<(Value, Vec<ManagedFieldsEntry>)> {
    let services = service_api(client, key);
    let service = get_service(client, key).await?;

    let spec = serde_json::to_value(&service.spec)?;
    let fields = LOAD_BALANCER_FIELDS
        .iter()
        .filter_map(|field| Some(((*field).to_owned(), spec.get(field)?.clone())));
    // The API server allows the source ranges annotation only on a load balancer, so it is saved like a field.
    let ranges = service.annotations().get(LEGACY_ANNOTATION);
    let ranges = ranges.map(|ranges| (LEGACY_ANNOTATION.to_owned(), json!(ranges)));
    let saved_spec = Value::Object(fields.chain(ranges).collect());

    let has_node_ports = service
        .spec
        .iter()
        .flat_map(|spec| spec.ports.iter().flatten())
        .any(|port| port.node_port.is_some());
    // Keep node ports working.
    let type_ = if has_node_ports { "NodePort" } else { "ClusterIP" };

    annotations.insert(SAVED_SPEC_ANNOTATION, saved_spec.to_string());
    if let Some(pin) = annotations.get(ADDRESSES) {
        let record = temporary_pin::record_value(&service, pin);
        annotations.insert(temporary_pin::RECORD_ANNOTATION, record);
    }
    let changes = annotations.into_iter().map(|(key, value)| (key, Some(value)));
    let annotations: BTreeMap<_, _> = changes.chain([(LEGACY_ANNOTATION, None)]).collect();
    let patch = json!({
        "metadata": {"annotations": annotations, "resourceVersion": service.resource_version()},
        "spec": {"type": type_, "loadBalancerSourceRanges": null},
    });
    let patched = services.patch(&key.name, &patch_params(), &Patch::Merge(patch)).await;
    patched.with_context(|| format!("the type of Service {key}"))?;

    let status_cleared = async {
        while services
            .get(&key.name)
            .await
            .is_ok_and(|service| !ingress(&service.object).is_empty())
        {
            sleep(POLL_INTERVAL / 5).await;
        }
    };
    let _ = timeout(RELEASE_TIMEOUT, status_cleared).await;
    Ok((saved_spec, service.metadata.managed_fields.unwrap_or_default()))
}

/// Makes a Service a load balancer again, with Bellwether's class and its saved fields.
async fn restore_load_balancer(client: &Client, key: &ServiceKey, mut spec: Value) -> Result<()> {
    let fields = spec.as_object_mut().context("the Service spec is not an object")?;
    let annotations = json!({SAVED_SPEC_ANNOTATION: null, LEGACY_ANNOTATION: fields.get(LEGACY_ANNOTATION)});
    // Any user who may annotate the Service can forge the saved fields, so restore only the expected ones.
    fields.retain(|field, _| LOAD_BALANCER_FIELDS.contains(&field.as_str()));
    fields.insert("type".to_owned(), "LoadBalancer".into());
    fields.insert("loadBalancerClass".to_owned(), LOAD_BALANCER_CLASSES[0].into());

    let services = service_api(client, key);
    let params = patch_params();
    let patch_with = |spec: Value| Patch::Merge(json!({"metadata": {"annotations": annotations}, "spec": spec}));
    let mut patched = services.patch(&key.name, &params, &patch_with(json!(fields))).await;

    // The health check port is freed while the Service is released, and the API server doesn't always grant it again.
    let is_port_taken = matches!(&patched, Err(error) if error.to_string().contains("HealthCheck NodePort"));
    if is_port_taken && fields.remove("healthCheckNodePort").is_some() {
        print_stderr(format!(
            "{key} gets a new healthCheckNodePort, because its old one is taken"
        ));
        patched = services.patch(&key.name, &params, &patch_with(json!(fields))).await;
    }
    let service = patched.with_context(|| {
        format!(
            "Service {key} is not a load balancer now, because it could not be changed back. Run the same command to \
             try again"
        )
    })?;

    if service.object.finalizers().iter().any(|name| name == CLOUD_FINALIZER) {
        let patch = Patch::Strategic(json!({"metadata": {"$deleteFromPrimitiveList/finalizers": [CLOUD_FINALIZER]}}));
        let patched = service_api(client, key).patch(&key.name, &patch_params(), &patch).await;
        patched.with_context(|| format!("Service {key} has moved, but keeps the finalizer {CLOUD_FINALIZER}"))?;
    }
    Ok(())
}

/// Waits until the agents announce all Services of a step, to the extent that `strategy` requires. Returns the
/// Services' addresses and the announcing nodes.
async fn wait_until_announced(
    client: &Client,
    step: &MigrationStep,
    strategy: MigrationStrategy,
    has_agents: bool,
    time_limit: Duration,
) -> Result<(Vec<IpAddr>, String)> {
    let deadline = Instant::now() + time_limit;
    let mut addresses = BTreeSet::new();
    let mut announced = BTreeSet::new();
    for key in step.services.keys() {
        loop {
            let service = get_service(client, key).await?;
            if step.strategy == MigrationStrategy::Resume && !is_load_balancer(&service) {
                announced.insert("no longer a load balancer".to_owned());
                break;
            }

            let message = if has_agents {
                finished_announcement(&service, strategy, step.may_lack_endpoints)
            } else {
                Some("assigned, for another program to announce")
            };
            if let (Some(granted), Some(message)) = (ServiceRecord::read(&service).granted(), message) {
                addresses.extend(granted.addresses.into_iter().map(|(ip, _)| ip));
                announced.insert(message.to_owned());
                break;
            }

            if Instant::now() >= deadline {
                let state = match step.strategy {
                    MigrationStrategy::Overlap => "If the other load balancer is running, it still has the Service",
                    MigrationStrategy::Release | MigrationStrategy::Resume => {
                        "It already has the class of this load balancer"
                    }
                };
                bail!(
                    "no node announced Service {key} within {} s. {state}. kubectl purelb explain {key} says why",
                    time_limit.as_secs()
                );
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    Ok((addresses.into_iter().collect(), join_all(announced, ", ")))
}

/// Returns the message that says who announces a Service's addresses, or `None` while the agents still have work to do
/// for this step of the migration.
fn finished_announcement(service: &Service, strategy: MigrationStrategy, may_lack_endpoints: bool) -> Option<&str> {
    let record = ServiceRecord::read(service);
    let condition = record.announced()?;
    let has_placeholder = record.owners().values().any(|(node, _)| node == FOREIGN_OWNER);
    if has_placeholder || !record.conflicts().is_empty() {
        return None;
    }

    // Two kinds of failed condition don't hold up the move. The first is a `Local` Service without Pods, which no load
    // balancer would announce. The second is a routed address that Bellwether doesn't advertise yet during an overlap,
    // because the other load balancer keeps advertising it until the BGP sessions have moved.
    let reason = condition.reason.as_str();
    let is_expected = (may_lack_endpoints && reason == AnnouncementProblem::NoEndpoint.as_str())
        || (strategy == MigrationStrategy::Overlap && UnadvertisedReason::from_name(reason).is_some());
    (record.is_announced() || is_expected).then_some(&condition.message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholder_owner_is_structured_data() {
        let ip = IpAddr::from([10, 0, 0, 1]);
        let service = json!({"status": {"conditions": placeholder_conditions(&[ip].into())}});
        let service = serde_json::from_value(service).unwrap();

        let owners = ServiceRecord::read(&service).current_owners().unwrap();
        assert_eq!(owners.addresses[&ip].node, FOREIGN_OWNER);
    }

    #[test]
    fn move_waits_only_for_what_agents_can_do() {
        use MigrationStrategy::{Overlap, Release};

        for (reason, message, strategy, is_finished) in [
            ("Announced", "10.0.0.1 by a (eth0); 10.9.0.1 routed", Release, true),
            (
                "Announced",
                "10.0.0.1 by another-load-balancer (unknown)",
                Overlap,
                false,
            ),
            ("NoSession", "10.9.0.1 by nobody: no session", Overlap, true),
            ("NoSession", "10.9.0.1 by nobody: no session", Release, false),
            ("NoEndpoint", "10.9.0.1 by nobody: no endpoint", Overlap, true),
            ("NoAgent", "10.9.0.1 by nobody: no agent", Overlap, false),
        ] {
            let status = if reason == "Announced" { "True" } else { "False" };
            let condition = json!({
                "type": crds::record::ANNOUNCED, "status": status, "reason": reason, "message": message,
                "lastTransitionTime": "2026-01-01T00:00:00Z",
            });
            let service = serde_json::from_value(json!({"status": {"conditions": [condition]}})).unwrap();
            let result = finished_announcement(&service, strategy, true);
            assert_eq!(result.is_some(), is_finished, "{message}, {strategy:?}");

            // Agents also report `NoEndpoint` if the Pods run only on nodes that can't announce the VIP.
            let with_pods = finished_announcement(&service, strategy, false);
            assert_eq!(with_pods.is_some(), is_finished && reason != "NoEndpoint", "{message}");
        }
    }

    #[test]
    fn outage_spans_failed_connections() {
        let started = Instant::now();
        let attempts = |rows: &[(u64, bool)]| -> Vec<(Instant, bool)> {
            rows.iter()
                .map(|(time, connected)| (started + Duration::from_millis(*time), *connected))
                .collect()
        };

        for (rows, expected) in [
            (&[][..], None),
            (&[(0, false), (20, false)], None),
            // A gap without any attempts doesn't count as an outage.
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
                longest_outage_in(&attempts(rows)),
                expected.map(Duration::from_millis),
                "{rows:?}"
            );
        }
    }
}
