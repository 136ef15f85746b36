//! Reads the agents' traffic in the background, so that an unreachable node delays nothing else in `ui` and `top`.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crds::state::AgentState;
use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::{Client, ResourceExt};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::cluster::snapshot::{ClusterSnapshot, StateResponses};
use crate::cluster::state_fetcher::{STATE_TIMEOUT, fetch_states, is_running_program};
use crate::cluster::state_keys::StateKeys;

/// The shortest time between polls. It is a little less than the interval at which the agents read their counters.
const MIN_POLL_INTERVAL: Duration = Duration::from_secs(4);
/// The poll interval grows with the number of agents, which limits the load on a large cluster's API server.
const INTERVAL_PER_AGENT: Duration = Duration::from_millis(100);
/// The poll interval while no agent responds, for example because the user lacks permission.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// How long a snapshot waits for new responses before it uses the previous ones.
const RESPONSE_WAIT: Duration = Duration::from_millis(500);
/// If an agent takes longer than this to respond, its previous response is no longer shown. Its node may have died, and
/// the same traffic would then be counted again on the nodes that took over.
const MAX_RESPONSE_TIME: Duration = Duration::from_millis(1500);
/// Time between the requests of one poll.
const REQUEST_SPACING: Duration = Duration::from_millis(10);
/// If a poll is this late, the previous responses are too old to show, and the snapshot waits for new ones.
const MAX_POLL_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(crate) struct TrafficPoller {
    /// The latest response of each Pod.
    responses: BTreeMap<String, watch::Sender<StateResponses>>,
    last_poll: Option<Instant>,
}

impl TrafficPoller {
    /// Polls the agents if that is due, and adds their latest responses to the snapshot.
    pub(crate) async fn add_traffic(&mut self, client: &Client, cluster: &mut ClusterSnapshot) {
        let pods: Vec<&Pod> = cluster
            .component_pods("lbnodeagent")
            .filter(|pod| is_running_program(pod))
            .collect();
        let delay = self.last_poll.map_or(Some(Duration::ZERO), |last_poll| {
            last_poll.elapsed().checked_sub(self.poll_interval())
        });
        if let Some(delay) = delay {
            let wait = if delay > MAX_POLL_DELAY {
                MAX_RESPONSE_TIME + REQUEST_SPACING * self.agent_count()
            } else {
                RESPONSE_WAIT
            };
            let _ = timeout(wait, join_all(self.start_requests(client, &pods, &cluster.state_keys))).await;
        }

        let mut states = StateResponses {
            is_optional: true,
            ..StateResponses::default()
        };
        for pod in pods.iter().map(|pod| pod.name_any()) {
            let latest = self.responses.get(&pod);
            let response = latest.map(|latest| latest.borrow().clone()).unwrap_or_default();
            if response.agents.is_empty() {
                let reason = response.failures.into_keys().next();
                let reason = reason.unwrap_or_else(|| "no answer yet".to_owned());
                states.failures.entry(reason).or_default().push(pod);
            }
            states.reused.extend(response.reused);
            states.agents.extend(response.agents);
        }
        cluster.program_states = states;
    }

    fn agent_count(&self) -> u32 {
        u32::try_from(self.responses.len()).unwrap_or(u32::MAX)
    }

    fn poll_interval(&self) -> Duration {
        let agents = self.agent_count();
        let have_all_failed = agents > 0 && self.responses.values().all(|it| !it.borrow().failures.is_empty());
        (INTERVAL_PER_AGENT * agents).max(if have_all_failed {
            RETRY_INTERVAL
        } else {
            MIN_POLL_INTERVAL
        })
    }

    fn start_requests(&mut self, client: &Client, pods: &[&Pod], keys: &StateKeys) -> Vec<JoinHandle<()>> {
        self.last_poll = Some(Instant::now());
        let mut previous = std::mem::take(&mut self.responses);
        let keys = Arc::new(keys.clone());
        let mut requests = Vec::new();
        for (index, pod) in (0_u32..).zip(pods) {
            let latest = previous.remove(&pod.name_any()).unwrap_or_default();
            self.responses.insert(pod.name_any(), latest.clone());
            latest.send_modify(|previous| previous.reused = previous.agents.keys().cloned().collect());
            let (client, pod, keys) = (client.clone(), (*pod).clone(), Arc::clone(&keys));
            requests.push(tokio::spawn(async move {
                sleep(REQUEST_SPACING * index).await;
                let mut request = pin!(fetch_traffic(&client, pod, &keys));
                if let Ok(response) = timeout(MAX_RESPONSE_TIME, &mut request).await {
                    latest.send_replace(response);
                } else {
                    latest.send_modify(|previous| previous.agents.clear());
                    latest.send_replace(request.await);
                }
            }));
        }
        requests
    }
}

/// Fetches one agent's traffic. The owners and standbys in its state are dropped, because they could contradict a newer
/// snapshot.
async fn fetch_traffic(client: &Client, pod: Pod, keys: &StateKeys) -> StateResponses {
    let mut response = fetch_states(client, &[pod], keys, STATE_TIMEOUT).await;
    for state in response.agents.values_mut() {
        *state = AgentState {
            traffic: state.traffic.take(),
            traffic_by_family: state.traffic_by_family.take(),
            bfd_sessions: state.bfd_sessions.take(),
            watch_problem: state.watch_problem.take(),
            ..AgentState::default()
        };
    }
    response
}
