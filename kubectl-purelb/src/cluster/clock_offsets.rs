//! Measures how far the clocks of the agents and the allocator are from the API server's.
//!
//! A component writes its own time into its LBNode or Lease, and the API server records the time of that write in
//! `managedFields`. The difference between the two times is the component's clock offset. Without correcting for it, a
//! component with a slow clock would look dead.

use crds::LBNode;
use crds::lbnode::AGENT_DOWN;
use crds::problem::NodeProblem;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::api::{GetParams, ListParams};
use kube::core::Request;
use kube::{Client, Resource, ResourceExt};
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::snapshot::{ClockOffsets, ClusterSnapshot};

/// Smaller offsets are ignored, because a write takes time and `managedFields` records only whole seconds.
const MIN_OFFSET_SECONDS: u64 = 3;
/// The snapshot's time is read before its objects, so a renewal can be up to this much later than that time.
const MAX_READ_SECONDS: i64 = 15;

/// The parts of an LBNode or a Lease that say when it was renewed.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct RenewedObject {
    metadata: WrittenMetadata,
    spec: Renewal,
    status: Renewal,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct WrittenMetadata {
    name: String,
    managed_fields: Vec<ManagedFields>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct ManagedFields {
    manager: String,
    time: Option<String>,
    fields_v1: OwnedSections,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OwnedSections {
    #[serde(rename = "f:spec")]
    spec: OwnedFields,
    #[serde(rename = "f:status")]
    status: OwnedFields,
}

#[derive(Debug, Default, Deserialize)]
struct OwnedFields {
    #[serde(rename = "f:renewed", alias = "f:renewTime")]
    renewed: Option<IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Renewal {
    #[serde(alias = "renewTime")]
    renewed: Option<String>,
    problems: Vec<NodeProblem>,
}

#[derive(Debug, Default, Deserialize)]
struct RenewedList {
    items: Vec<RenewedObject>,
}

impl RenewedObject {
    fn clock_offset(&self) -> Option<i64> {
        // If an agent is down, the allocator adds that problem to the agent's report, and uses the agent's field
        // manager name to do so. `managedFields` then has the time of the allocator's write, which says nothing about
        // the agent's clock.
        if self.status.problems.iter().any(|problem| problem.reason == AGENT_DOWN) {
            return None;
        }

        let renewed = self.status.renewed.as_ref().or(self.spec.renewed.as_ref())?;
        let write = self.metadata.managed_fields.iter().find(|entry| {
            let OwnedSections { spec, status } = &entry.fields_v1;
            (spec.renewed.is_some() || status.renewed.is_some()) && !entry.manager.starts_with("kubectl")
        })?;
        let written: Timestamp = write.time.as_ref()?.parse().ok()?;
        let offset = written.duration_since(renewed.parse().ok()?).as_secs();
        (offset.unsigned_abs() >= MIN_OFFSET_SECONDS).then_some(offset)
    }
}

impl ClockOffsets {
    pub fn from_objects(lbnodes: &[RenewedObject], lease: &RenewedObject) -> Self {
        let with_name = |lbnode: &RenewedObject| Some((lbnode.metadata.name.clone(), lbnode.clock_offset()?));
        Self {
            agents: lbnodes.iter().filter_map(with_name).collect(),
            allocator: lease.clock_offset(),
        }
    }

    /// Converts the timestamps that determine liveness and ages, so that they follow the API server's clock.
    pub fn apply_to(self, cluster: &mut ClusterSnapshot) {
        let now = cluster.now;
        for lbnode in &mut cluster.lbnodes {
            let (Some(offset), Some(status)) = (self.agents.get(&lbnode.name_any()), &mut lbnode.status) else {
                continue;
            };
            let Some(renewed) = &status.renewed else { continue };
            let offset = proven_offset(*offset, renewed.0, now);

            let interfaces = status.announcing.iter_mut().chain(&mut status.api_address);
            let vips = interfaces.flat_map(|interface| &mut interface.addresses);
            for time in vips.filter_map(|vip| vip.since.as_mut()).chain(&mut status.renewed) {
                shift_time(&mut time.0, offset);
            }
        }

        let spec = cluster.lease.as_mut().and_then(|lease| lease.spec.as_mut());
        if let Some((time, offset)) = spec.and_then(|spec| spec.renew_time.as_mut()).zip(self.allocator) {
            let offset = proven_offset(offset, time.0, now);
            shift_time(&mut time.0, offset);
        }
        cluster.clock_offsets = self;
    }
}

/// Returns the offset to add to a component's timestamps. A positive offset (a slow clock) is always applied.
///
/// A negative offset can mean that the component's clock is fast, or that one of several API servers has a slow clock.
/// In the second case, applying the offset would make a running component look dead. A negative offset is therefore
/// applied only if `renewed` is more than [`MAX_READ_SECONDS`] in the future, which proves a fast clock.
fn proven_offset(offset: i64, renewed: Timestamp, now: Timestamp) -> i64 {
    let is_clock_fast = renewed.duration_since(now).as_secs() > MAX_READ_SECONDS;
    if is_clock_fast { offset } else { offset.max(0) }
}

fn shift_time(time: &mut Timestamp, seconds: i64) {
    *time = time.checked_add(SignedDuration::from_secs(seconds)).unwrap_or(*time);
}

/// Reads the LBNodes and the Lease again, because the snapshot's parser skips `managedFields`. If a request fails, the
/// affected clocks are assumed to be correct.
pub(crate) async fn read_clock_offsets(client: &Client, namespace: &str) -> ClockOffsets {
    let list = Request::new(LBNode::url_path(&(), Some(namespace))).list(&ListParams::default());
    let get = Request::new(Lease::url_path(&(), Some(namespace))).get(crds::LEASE, &GetParams::default());
    let (lbnodes, lease) = tokio::join!(
        daemon::send_request::<RenewedList>(client, list),
        daemon::send_request::<RenewedObject>(client, get),
    );
    ClockOffsets::from_objects(&lbnodes.unwrap_or_default().items, &lease.unwrap_or_default())
}
