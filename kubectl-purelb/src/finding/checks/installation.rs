//! Findings about the installation: the CRDs, the allocator, the agents and other load balancers.

use std::collections::{BTreeMap, BTreeSet};

use decisions::diagnosis::nodes::AGENT_DOWN_MESSAGE;
use decisions::placement::conflict::RETAINED_ADDRESS_SECONDS;
use k8s_openapi::api::core::v1::{Container, Pod};
use k8s_openapi::api::events::v1::Event;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;

use crate::cluster::snapshot::{ClusterSnapshot, ForeignBalancer, component_label, parse_version};
use crate::cluster::subject::Subject;
use crate::finding::codes::{
    PLB101, PLB102, PLB103, PLB104, PLB105, PLB106, PLB107, PLB108, PLB110, PLB111, PLB112, PLB113, PLB119, PLB120,
    PLB121, PLB123,
};
use crate::finding::model::Finding;
use crate::output::render::{format_age, join_all, join_first};
use crate::view::{AgentLiveness, AgentView, ClusterView, Symptom};

const MIN_KUBERNETES_VERSION: (u32, u32) = (1, 31);
/// Smaller clock offsets aren't reported, because a write to a busy API server can take several seconds, which looks
/// like a slow clock.
const MIN_NOTED_CLOCK_OFFSET_SECONDS: i64 = 30;

pub(crate) fn collect_findings(view: &ClusterView<'_>) -> Vec<Finding> {
    let cluster = view.cluster;
    let mut findings = check_prerequisites(view);
    if !cluster.has_crds {
        let message = "the API server has no ServiceGroups, so nothing is installed. Install with helm install or \
            kubectl apply -f install.yaml; kubectl purelb check --pre checks the cluster first";
        findings.push(PLB101.finding(Subject::Software("purelb.io"), message));
        return findings;
    }

    let unreadable = cluster.parse_faults.iter();
    findings.extend(unreadable.map(|(subject, fault)| PLB110.finding(subject, fault.to_string())));
    findings.extend(check_lease(cluster));
    findings.extend(check_leftover_hooks(cluster));
    findings.extend(cluster.pods.iter().filter_map(check_pod));
    if !cluster.has_agents() {
        let message = "no agents are installed, so another program must announce the addresses. That is not checked; \
                       kubectl purelb check --traffic connects to them inside the cluster";
        findings.push(PLB111.finding(Subject::object("Namespace", &cluster.namespace), message));
    } else if cluster.was_read("lbnodes") {
        findings.extend(check_rejected_pods(view));
        findings.extend(
            view.agents
                .iter()
                .filter_map(|(name, agent)| check_agent(view, name, agent)),
        );
    }
    findings.extend(check_old_agent_bindings(view));
    findings.extend(check_versions(view));
    findings.extend(check_clocks(view));
    findings
}

/// Returns the findings that apply whether or not Bellwether is installed.
pub(crate) fn check_prerequisites(view: &ClusterView<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(version) = &view.cluster.kubernetes_version
        && let Some(parsed) = parse_version(version)
        && parsed < MIN_KUBERNETES_VERSION
    {
        let (major, minor) = MIN_KUBERNETES_VERSION;
        let message = format!(
            "Kubernetes {version} is too old: {major}.{minor} is the minimum supported version. \
            Upgrade it"
        );
        findings.push(PLB107.finding(Subject::Software("Kubernetes"), message));
    }

    if let Some(workload) = &view.cluster.purelb_speaker {
        let message = "PureLB's BGP speaker runs in it, and stops when an installation replaces it. Then routers lose \
            all routed addresses, unless another routing daemon announces them. To convert its settings to chart \
            values: kubectl purelb import purelb --values";
        findings.push(PLB108.finding(workload, message));
    }

    let mut by_balancer: BTreeMap<(&str, &str), Vec<&ForeignBalancer>> = BTreeMap::new();
    for balancer in &view.cluster.foreign_balancers {
        let key = (balancer.name, balancer.advice);
        by_balancer.entry(key).or_default().push(balancer);
    }
    for ((name, advice), workloads) in by_balancer {
        let workload_names = join_first(workloads.iter().map(|balancer| &balancer.workload), 2, ", ");
        let mut classes = workloads.iter().filter_map(|balancer| balancer.class.as_ref());
        let message = match classes.find(|class| view.classes.serves(Some(class.as_str()))) {
            Some(class) => format!(
                "{name} ({workload_names}) serves the class {class}, too, and only one controller can. To keep it, \
                 remove the class from loadBalancerClasses. To replace it: {advice}"
            ),
            None => format!(
                "{name} is in the cluster ({workload_names}) and may handle the same Services. Then both overwrite \
                 each other's addresses. {advice}"
            ),
        };
        findings.push(PLB106.finding(Subject::Software(name), message));
    }
    findings
}

/// Reports the PureLB features in use that will stop working when Bellwether is installed.
pub(crate) fn check_purelb_additions(cluster: &ClusterSnapshot) -> impl Iterator<Item = Finding> {
    let additions = &cluster.purelb_additions;
    let egresses = additions.egresses.iter().map(|(subject, addresses)| {
        let mut message = "Bellwether has no egress, so this object stops working".to_owned();
        if !addresses.is_empty() {
            message = format!("{message}, and a Service can get {}", join_first(addresses, 4, ", "));
        }
        let advice = "Delete it, and turn egress off in PureLB before you install";
        PLB112.finding(subject, format!("{message}. {advice}"))
    });

    let fields = additions.unknown_fields.iter().map(|(subject, messages)| {
        let message = format!(
            "{}. Bellwether does not implement this, and rejects manifests that have it. Remove it before you install",
            join_first(messages, 4, "; ")
        );
        PLB113.finding(subject, message)
    });
    egresses.chain(fields)
}

fn check_lease(cluster: &ClusterSnapshot) -> Option<Finding> {
    if !cluster.was_read("leases") {
        return None;
    }

    let list_pods = "kubectl get pods -l component=allocator";
    let namespace = &cluster.namespace;
    let message = match cluster.leader_lease() {
        Some(lease) if lease.is_valid => return None,
        Some(lease) => format!(
            "no allocator is active: {} last renewed the Lease {} ago. No addresses are assigned or released; \
             Services keep theirs. Check the allocator's Pods: {list_pods} -n {namespace}",
            lease.holder,
            format_age(lease.age_seconds)
        ),
        None => format!(
            "no allocator is active: none holds the Lease, so no Service gets an address. Check the allocator's Pods: \
             {list_pods} -n {namespace}"
        ),
    };

    Some(PLB102.finding(
        Subject::object("Lease", format!("{namespace}/{}", crds::LEASE)),
        message,
    ))
}

/// Why a container of a Pod does not run: the kubelet's reason, and a description.
fn container_problem(pod: &Pod) -> Option<(&str, String)> {
    let status = pod.status.as_ref()?;
    status
        .init_container_statuses
        .iter()
        .chain(&status.container_statuses)
        .flatten()
        .find_map(|status| {
            let waiting = status.state.as_ref()?.waiting.as_ref()?;
            let reason = waiting.reason.as_deref()?;
            let is_failure = ["BackOff", "Err", "Invalid"].iter().any(|part| reason.contains(part));
            let last_exit = status.last_state.as_ref().and_then(|state| state.terminated.as_ref());

            let mut text = reason.to_owned();
            text.extend(last_exit.map(|terminated| format!(", exit code {}", terminated.exit_code)));
            text.extend(waiting.message.iter().map(|message| format!(": {message}")));
            is_failure.then_some((reason, text))
        })
}

/// Why the scheduler finds no node for a Pod.
fn scheduling_problem(pod: &Pod) -> Option<&str> {
    let unschedulable = pod
        .status
        .as_ref()?
        .conditions
        .iter()
        .flatten()
        .find(|condition| condition.reason.as_deref() == Some("Unschedulable"))?;
    unschedulable.message.as_deref()
}

fn check_pod(pod: &Pod) -> Option<Finding> {
    let namespace = pod.namespace().unwrap_or_default();
    let name = pod.name_any();
    let message = match container_problem(pod) {
        Some((reason, problem)) if reason.contains("Image") => {
            format!("{problem}. Correct image.repository and image.tag in the chart, or import the image on the node")
        }
        Some(("CreateContainerConfigError", problem)) if component_label(pod) == Some("lbnodeagent") => format!(
            "{problem}. The allocator creates the Secret purelb-memberlist, and logs why if it can't: kubectl logs -n \
             {namespace} -l component=allocator --tail=-1"
        ),
        Some((_, problem)) => format!("{problem}. Read its log: kubectl logs -n {namespace} {name} --previous"),
        None => match scheduling_problem(pod)? {
            problem if problem.contains("free ports") => format!(
                "no node can run it: {}. Another Pod has one of its host ports, as MetalLB's speakers have 7472 up to \
                 0.15. Set lbnodeagent.metricsPort=7933 in the chart",
                problem.trim_end_matches('.')
            ),
            problem => format!("no node can run it: {problem}"),
        },
    };

    let unaffected = match component_label(pod) {
        Some("allocator") => Symptom::NotAnnounced,
        _ => Symptom::NoAddress,
    };
    let finding = PLB103.finding(Subject::for_resource("Pod", pod), message);
    Some(finding.without_symptom(unaffected))
}

/// If a node has no agent Pod, reports why the API server rejects the agents' Pods.
fn check_rejected_pods(view: &ClusterView<'_>) -> Option<Finding> {
    let lacks_pod =
        |agent: &AgentView<'_>| agent.is_expected && agent.pod.is_none() && agent.liveness != AgentLiveness::Reporting;
    if !view.agents.values().any(lacks_pod) {
        return None;
    }

    let daemonset = view.cluster.agent_daemonset.as_ref()?;
    let is_failure = |event: &&Event| {
        let is_about_agents = event
            .regarding
            .as_ref()
            .is_some_and(|object| object.name == daemonset.metadata.name && object.uid == daemonset.metadata.uid);
        is_about_agents && event.reason.as_deref() == Some("FailedCreate")
    };
    let error = view
        .cluster
        .events
        .iter()
        .filter(is_failure)
        .max_by_key(|event| last_seen(event))?
        .note
        .as_deref()?;

    let (namespace, name) = (&view.cluster.namespace, daemonset.name_any());
    let message = if error.contains("violates PodSecurity") {
        format!(
            "Pod Security rejects the agents' Pods, because they need the host network. Allow them: kubectl label \
             namespace {namespace} pod-security.kubernetes.io/enforce=privileged --overwrite; kubectl rollout restart \
             daemonset/{name} -n {namespace}"
        )
    } else {
        format!("the API server rejects the agents' Pods: {error}")
    };
    Some(PLB104.finding(Subject::object("DaemonSet", name), message))
}

/// Returns when an event was last seen. The DaemonSet controller writes core API events, which have no `eventTime`.
fn last_seen(event: &Event) -> Option<Timestamp> {
    let last = event.deprecated_last_timestamp.as_ref().map(|time| time.0);
    last.or_else(|| Some(event.event_time.as_ref()?.0))
}

/// Reports what an agent left behind on a node that the DaemonSet no longer selects.
fn check_removed_agent(view: &ClusterView<'_>, name: &str, agent: &AgentView<'_>) -> Finding {
    let subject = Subject::node(name);
    let vips = view.services.values().flat_map(|managed| &managed.vips);
    let kept: BTreeSet<_> = vips
        .filter(|vip| vip.announcement.owner() == Some(name))
        .map(|vip| vip.ip)
        .collect();
    if agent.may_keep_vips() && !kept.is_empty() {
        let message = format!(
            "the DaemonSet lbnodeagent no longer selects this node, which keeps {} for up to {} minutes without an \
             agent. Then another node takes over. To move the VIPs now, select the node again and run kubectl purelb \
             drain {name} first",
            join_first(kept, 4, ", "),
            RETAINED_ADDRESS_SECONDS / 60
        );
        return PLB121.finding(subject, message);
    }

    let message = format!(
        "the DaemonSet lbnodeagent no longer selects this node. If that is intended, delete its last report: kubectl \
         delete lbnode {name} -n {}",
        view.cluster.namespace
    );
    PLB120.finding(subject, message)
}

fn check_agent(view: &ClusterView<'_>, name: &str, agent: &AgentView<'_>) -> Option<Finding> {
    if agent.is_removed {
        return Some(check_removed_agent(view, name, agent));
    }

    if agent.is_in_maintenance {
        let message = format!(
            "it is drained, and its agent is not running, which is normal while the node is off. Afterwards, run \
             kubectl uncordon {name} and kubectl purelb undrain {name}"
        );
        return Some(PLB120.finding(Subject::node(name), message));
    }

    let pod = match agent.pod {
        Some(pod) => {
            let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
            let state = container_problem(pod)
                .map(|(_, problem)| problem)
                .or_else(|| phase.map(ToOwned::to_owned));
            format!("its Pod {} is {}", pod.name_any(), state.unwrap_or_default())
        }
        None => format!(
            "the DaemonSet lbnodeagent has no Pod there. Its events say why: kubectl describe daemonset lbnodeagent \
             -n {}",
            view.cluster.namespace
        ),
    };

    let message = match agent.liveness {
        AgentLiveness::Reporting => return None,
        AgentLiveness::Missing if !agent.is_expected => return None,
        AgentLiveness::Missing => format!("no agent has reported for this node yet: {pod}"),
        // Ignore the LBNode of a deleted Node, because it will be deleted shortly.
        AgentLiveness::Stale(_) | AgentLiveness::Stopped if agent.node.is_none() => return None,
        AgentLiveness::Stopped if agent.status.is_some_and(|status| status.routed > 0) => {
            format!("the agent has stopped, and left its routed VIPs for the next one: {pod}")
        }
        AgentLiveness::Stopped => format!("the agent has stopped, so this node announces nothing: {pod}"),
        AgentLiveness::Stale(seconds) => format!(
            "{AGENT_DOWN_MESSAGE}. It has not reported for {}, and {pod}",
            format_age(seconds)
        ),
    };
    Some(PLB104.finding(Subject::node(name), message))
}

fn check_leftover_hooks(cluster: &ClusterSnapshot) -> impl Iterator<Item = Finding> {
    let message = format!(
        "it is left over from the chart's hooks, which keep a VIP and an account that can create CRDs. Run: kubectl \
         delete job,pod,service,serviceaccount,role,rolebinding,clusterrole,clusterrolebinding -n {} -l \
         'app=purelb,component in (crds,test)'",
        cluster.namespace
    );
    cluster
        .leftover_hooks
        .iter()
        .map(move |subject| PLB119.finding(subject, &message))
}

/// Finds leftover permissions that only PureLB's agents needed. The permissions are reported only after all of PureLB's
/// agents have been replaced.
fn check_old_agent_bindings(view: &ClusterView<'_>) -> Vec<Finding> {
    let cluster = view.cluster;
    let is_awaited = |agent: &AgentView<'_>| agent.is_expected && agent.liveness == AgentLiveness::Missing;
    let pods = cluster
        .pods
        .iter()
        .filter(|it| it.metadata.deletion_timestamp.is_none());
    let mut containers = pods.flat_map(|pod| &pod.spec).flat_map(|spec| &spec.containers);
    if !cluster.was_read("pods") || view.agents.values().any(is_awaited) || containers.any(is_purelb_agent) {
        return Vec::new();
    }

    let findings = cluster.old_agent_bindings.iter().map(|name| {
        let message = format!(
            "no agent of PureLB is left, but agents may still write the allocator's Lease. Upgrade the Helm release \
             once more, or run: kubectl delete role,rolebinding,clusterrole,clusterrolebinding {name} -n {}",
            cluster.namespace
        );
        PLB119.finding(Subject::object("ClusterRoleBinding", name), message)
    });
    findings.collect()
}

/// Whether a container is PureLB's agent. The chart applies the same test in `purelb.hasPureLBAgents`.
fn is_purelb_agent(container: &Container) -> bool {
    let has_variable = |name: &str| container.env.iter().flatten().any(|variable| variable.name == name);
    has_variable("PURELB_LEASE_DURATION") && !has_variable("ML_GROUP")
}

fn check_versions(view: &ClusterView<'_>) -> Option<Finding> {
    let mut versions = view.agent_versions();
    versions.retain(|version| !version.is_empty());
    (versions.len() > 1).then(|| {
        let message = format!(
            "agents of versions {} are running. Finish the upgrade: kubectl rollout status daemonset/lbnodeagent -n {}",
            join_all(versions, " and "),
            view.cluster.namespace
        );
        PLB105.finding(Subject::object("DaemonSet", "lbnodeagent"), message)
    })
}

fn check_clocks(view: &ClusterView<'_>) -> Vec<Finding> {
    let offsets = &view.cluster.clock_offsets;
    let agents = view.reporting_agents();
    let agents = agents.filter_map(|(name, _)| Some((Subject::node(name), *offsets.agents.get(name)?)));
    let leader = view.cluster.leader_lease().filter(|lease| lease.is_valid);
    let leader = leader.map(|lease| Subject::object("Pod", format!("{}/{}", view.cluster.namespace, lease.holder)));

    let clocks = agents.chain(leader.zip(offsets.allocator));
    let wrong = clocks.filter(|(_, offset)| offset.abs() >= MIN_NOTED_CLOCK_OFFSET_SECONDS);
    let findings = wrong.map(|(subject, offset)| {
        let direction = if offset > 0 { "behind" } else { "ahead of" };
        let message = format!(
            "its clock is {} {direction} the API server's, so its events and VIP moves have wrong times. Check NTP on \
             the node and on the control plane",
            format_age(offset.abs())
        );
        PLB123.finding(subject, message)
    });
    findings.collect()
}

/// Adds advice to the findings about MetalLB, whose older speakers use the same metrics port as the agents. The advice
/// is added for every version, because the plugin doesn't read MetalLB's version.
pub(crate) fn add_port_advice(findings: &mut [Finding]) {
    let about_metallb =
        |finding: &&mut Finding| finding.code == PLB106 && finding.subject == Subject::Software("MetalLB");
    for finding in findings.iter_mut().filter(about_metallb) {
        finding.message += ". Up to 0.15, its speakers have the agents' metrics port, 7472, so install with --set \
                            lbnodeagent.metricsPort=7933";
    }
}
