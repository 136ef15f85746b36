//! Whether this node takes part in elections, and what it tells the members about itself.
//!
//! An agent joins the others, sends its metadata, and then takes part. It does not while it could not pass connections on to Pods.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use decisions::placement::config::NodeConfig;
use decisions::placement::plan::{self, Candidate};
use decisions::placement::problem::Problem;
use ipnet::IpNet;

use super::agenda::Agenda;
use super::situation::Situation;
use super::{Effect, RETRY};
use crate::dataplane::proxy::{self, PATIENCE, ProxyAnswer};
use crate::liveness::members::{ForwardingFlags, Meta, Refusal};
use crate::vips::kernel::Snapshot;

/// Wait after a node has announced that it takes part in elections, for other nodes that start at the same time.
const INTRODUCTION: Duration = Duration::from_millis(300);
/// How long a node looks for such nodes: longer than it takes until all nodes have the same configuration.
const NEWCOMER: Duration = Duration::from_secs(5);
/// Wait of a starting agent for other members, before it assumes that it is alone.
const SETTLING: Duration = Duration::from_secs(3);
/// Wait of the first agent for the allocator to adopt addresses of an earlier release.
const RECORDING: Duration = Duration::from_mins(1);
/// How often an agent that takes part without that looks whether it has happened.
const RECORDED: Duration = Duration::from_secs(10);

/// Reason why a node cannot pass connections on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lack {
    /// kube-proxy's rules: it has not written them since the node booted, or somebody removed them.
    Rules,
    /// A working replacement of kube-proxy: it has not started since the node booted.
    Proxy,
    /// A network for its Pods.
    Network,
}

impl Lack {
    const fn problem(self) -> Problem {
        match self {
            Self::Rules | Self::Proxy => Problem::KubeProxy,
            Self::Network => Problem::PodNetwork,
        }
    }

    /// The problem in words, with the way out.
    fn text(self, node: &str) -> String {
        match self {
            Self::Rules => format!(
                "kube-proxy of this node has no rules in the kernel, unlike that of other nodes: the node announces nothing until they are \
                 there. Check its Pod and its log: kubectl get pods -n kube-system -o wide --field-selector spec.nodeName={node}"
            ),
            Self::Proxy => format!(
                "kube-proxy of this node, or its replacement, has not reported on its health port that it works, unlike that of other \
                 nodes: the node announces nothing until it does. Check its Pod and its log: kubectl get pods -n kube-system -o wide \
                 --field-selector spec.nodeName={node}"
            ),
            Self::Network => format!(
                "Pods of this node have no network (condition NetworkUnavailable, or Cilium's taint): the node announces nothing until \
                 they have one. Check the Pod of the CNI plugin: kubectl get pods -A -o wide --field-selector spec.nodeName={node}"
            ),
        }
    }
}

/// This node's part in elections.
#[derive(Debug, Default)]
pub(super) struct Participation {
    /// Tells this process from those before it on this node.
    generation: u64,
    /// Whether this node knows enough of the others to take part.
    is_settled: bool,
    is_ready: bool,
    /// Since when this node lacks something that connections need.
    lack: Option<(Lack, Duration)>,
    /// Whether this node could pass connections on at any time since this process started, or before.
    has_served: bool,
    /// The last healthy answer of this node's proxy. A replacement of kube-proxy needs no rules, also while it restarts.
    healthy_answer: Option<ProxyAnswer>,
    /// When this node began to take part, while it does.
    introduced: Option<Duration>,
    /// The metadata that the members have.
    meta: Meta,
}

/// This node as the others see it.
#[derive(Debug)]
pub(super) struct Introduced {
    /// The metadata for the members. They get it once this node holds its addresses.
    pub(super) meta: Meta,
    pub(super) candidate: Candidate,
    /// The subnets of this node, also while it does not take part.
    pub(super) subnets: BTreeSet<IpNet>,
    /// Whether this node has just begun to take part, as others may have.
    pub(super) is_new: bool,
}

impl Participation {
    pub(super) fn new(generation: u64) -> Self {
        Self {
            generation,
            ..Self::default()
        }
    }

    /// Whether this node knows enough of the others to take part. Before, it would take all VIPs for its own.
    ///
    /// - Addresses that an earlier release or `PureLB` gave are announced once the allocator has adopted them. Until then the node is
    ///   not ready, so that a rollout stops here, and does not take part, so that other nodes keep the addresses. If no other node takes
    ///   part either, it starts after a minute, to announce at least all other addresses.
    /// - If another agent runs and does not let this one join, as with another key, the node waits for as long as that lasts. An agent
    ///   that accepts connections and does not answer may be short of CPU time, and still hold its VIPs.
    pub(super) fn settle(&mut self, known: &Situation, agenda: &mut Agenda) -> bool {
        if self.is_ready {
            return true;
        }
        let age = known.now.at;
        let (members, refusal) = (known.facts.living.len(), known.facts.refusal);
        let unrecorded = known.cluster.unrecorded();
        if !self.is_settled {
            let does_any_other_take_part = || {
                let mut others = known.others().map(|other| &other.meta);
                others.any(|meta| meta.generation > 0 && !meta.is_starting && !meta.is_leaving)
            };
            let is_recorded = unrecorded == 0 || (age >= RECORDING && !does_any_other_take_part());
            let has_heard = known.peers.is_empty() || members > 1 || (age >= SETTLING && refusal.is_none());
            self.is_settled = has_heard && is_recorded;
            if self.is_settled {
                tracing::info!(members, "ready");
            }
        }
        self.is_ready = self.is_settled && unrecorded == 0;
        let wait = match refusal {
            _ if self.is_ready => {
                agenda.act(Effect::Ready(Ok(())));
                known.metrics.client.config_loaded.set(1);
                return true;
            }
            Some(Refusal::Key) => {
                "another agent does not let this one join: do both have the same gossip key (ML_GROUP)?"
            }
            Some(Refusal::Silence) => {
                "another agent accepts connections on TCP port 7934 but does not answer: waiting for it"
            }
            None if unrecorded > 0 => {
                "waiting for the allocator to adopt addresses of an earlier release: is an allocator of this release running?"
            }
            None => "waiting for the other agents",
        };
        agenda.act(Effect::Ready(Err(wait)));
        let pause = if self.is_settled { RECORDED } else { RETRY };
        agenda.look_at_all(SETTLING.max(age + pause));
        self.is_settled
    }

    /// Whether [`Self::settle`] was successful.
    pub(super) const fn is_settled(&self) -> bool {
        self.is_settled
    }

    /// Prepares what this node offers the others. If it has just begun to take part it tells them so, and waits a moment for nodes that
    /// start at the same time: none during this wait.
    pub(super) fn introduce(
        &mut self,
        known: &Situation,
        kernel: &Snapshot,
        config: &NodeConfig,
        agenda: &mut Agenda,
    ) -> Option<Introduced> {
        let subnets = plan::subnets(kernel, config);
        let serves = self.serves(known, kernel, agenda);
        // Without subnets no agent of any release has it stand for election.
        let offered = if serves { subnets.clone() } else { BTreeSet::new() };
        let answer = known.observed.proxy_answer;
        let meta = Meta {
            macs: plan::macs(kernel, &offered),
            subnets: offered,
            generation: self.generation,
            is_drained: known.cluster.is_excluded(known.node()),
            has_rules: known.observed.has_rules == Some(true) && !proxy::is_replaced(answer, kernel),
            is_proxy_healthy: answer.is_some_and(ProxyAnswer::is_healthy),
            reads_selectors: true,
            answers_probes: true,
            reads_recorded_selectors: true,
            ..self.meta.clone()
        };
        let is_new = if serves {
            self.is_new(known, &meta, agenda)?
        } else {
            self.introduced = None;
            false
        };
        let candidate = Candidate {
            addresses: meta.subnets.clone(),
            is_withdrawn: meta.is_drained || !serves,
            ..Candidate::default()
        };
        Some(Introduced {
            meta,
            candidate,
            subnets,
            is_new,
        })
    }

    /// Whether this node has begun to take part a short time ago. None while it waits for others that have as well.
    fn is_new(&mut self, known: &Situation, meta: &Meta, agenda: &mut Agenda) -> Option<bool> {
        let now = known.now.at;
        let Some(since) = self.introduced else {
            self.introduced = Some(now);
            if known.facts.living.len() < 2 {
                return Some(true);
            }
            let is_starting = true;
            self.tell(
                Meta {
                    is_starting,
                    ..meta.clone()
                },
                agenda,
            );
            agenda.look_at_all(now + INTRODUCTION);
            return None;
        };
        if self.meta.is_starting && now < since + INTRODUCTION {
            agenda.look_at_all(since + INTRODUCTION);
            return None;
        }
        Some(now < since + NEWCOMER)
    }

    /// Whether this node can pass connections on to Pods, as far as is known. If no other node can either, nothing is missing here: with
    /// eBPF in kube-proxy's place there are no rules anywhere.
    fn serves(&mut self, known: &Situation, kernel: &Snapshot, agenda: &mut Agenda) -> bool {
        let healthy_answer = known.observed.proxy_answer.filter(|answer| answer.is_healthy());
        self.healthy_answer = healthy_answer.or(self.healthy_answer);
        let has_served = self.has_served || kernel.ours().next().is_some();
        let lack = self.find_lack(known, has_served);

        if lack != self.lack.map(|(lack, _)| lack) {
            if let Some(lacks) = lack {
                tracing::warn!(
                    ?lacks,
                    "this node cannot pass connections on to Pods: it announces nothing for now"
                );
            } else {
                tracing::info!("this node can pass connections on to Pods again: it takes part in elections");
            }
            self.lack = lack.map(|lack| (lack, known.now.at));
        }
        let lasts_from = self.lack.map(|(_, since)| since + PATIENCE);
        if let Some(at) = lasts_from.filter(|at| *at > known.now.at) {
            agenda.look_at_all(at);
        }
        self.has_served = has_served || lack.is_none();
        lack.is_none()
    }

    /// The first thing that this node lacks, and another node has.
    fn find_lack(&self, known: &Situation, has_served: bool) -> Option<Lack> {
        let observed = &known.observed;
        let lacks_rules = observed.has_rules == Some(false) && self.healthy_answer != Some(ProxyAnswer::Replacement);
        if lacks_rules && known.others().any(|other| other.meta.has_rules) {
            return Some(Lack::Rules);
        }
        // While a CNI plugin restarts, Pods keep their network, and its eBPF programs go on serving.
        if has_served {
            return None;
        }

        let lacks_network = |name: &str| known.cluster.node(name).is_some_and(|node| node.lacks_network);
        if lacks_network(known.node()) && known.others().any(|other| !lacks_network(&other.name)) {
            return Some(Lack::Network);
        }

        let is_healthy = observed.proxy_answer.is_some_and(ProxyAnswer::is_healthy);
        let lacks_proxy = known.settings.proxy_port.is_some() && observed.has_rules != Some(true) && !is_healthy;
        (lacks_proxy && known.others().any(|other| other.meta.is_proxy_healthy)).then_some(Lack::Proxy)
    }

    /// Whether nothing is missing that connections need.
    pub(super) const fn is_serving(&self) -> bool {
        self.lack.is_none()
    }

    /// The problem of a node that cannot pass connections on, once that lasts: after a boot everything is there within seconds.
    pub(super) fn problem(&self, known: &Situation) -> Option<(Problem, String)> {
        let (lack, since) = self.lack?;
        let lasts = known.now.at.saturating_sub(since) >= PATIENCE;
        lasts.then(|| (lack.problem(), lack.text(known.node())))
    }

    /// Sends the state of forwarding to the members, if it has changed.
    pub(super) fn update_forwarding(&mut self, flags: ForwardingFlags, agenda: &mut Agenda) {
        if self.introduced.is_some() && !self.meta.is_starting {
            self.tell(self.meta.clone().with_forwarding(flags), agenda);
        }
    }

    /// Ends the part of this node: it offers nothing.
    pub(super) fn withdraw(&mut self, agenda: &mut Agenda) {
        self.introduced = None;
        let meta = Meta {
            subnets: BTreeSet::new(),
            macs: BTreeMap::new(),
            is_answering: false,
            directs: false,
            generation: self.generation,
            ..self.meta.clone()
        };
        self.tell(meta, agenda);
    }

    /// Tells the members that this node is about to stop.
    pub(super) fn leave(&mut self, agenda: &mut Agenda) {
        let meta = Meta {
            is_leaving: true,
            is_starting: false,
            ..self.meta.clone()
        };
        self.tell(meta, agenda);
    }

    /// Sends this node's metadata to the members, if it has changed.
    pub(super) fn tell(&mut self, meta: Meta, agenda: &mut Agenda) {
        if meta == self.meta {
            return;
        }
        tracing::info!(subnets = ?meta.subnets, starting = meta.is_starting, leaving = meta.is_leaving, drained = meta.is_drained, "telling the members");
        self.meta.clone_from(&meta);
        agenda.act(Effect::UpdateMeta(meta));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use decisions::placement::api_cache::Seen;
    use kube::runtime::watcher;
    use serde_json::json;

    use super::super::{Now, Settings};
    use super::*;
    use crate::liveness::members::{Living, Member};
    use crate::report::metrics::Metrics;
    use crate::vips::kernel::Link;

    fn living(names: &[&str]) -> Living {
        let member = |name: &&str| {
            let member = Member {
                name: (*name).to_owned(),
                addr: ([192, 0, 2, 1], 7934).into(),
                meta: Meta {
                    generation: u64::from(*name != "starting"),
                    ..Meta::default()
                },
            };
            ((*name).to_owned(), member)
        };
        names.iter().map(member).collect()
    }

    fn situation() -> Situation {
        let settings = Settings {
            node: "a".into(),
            host: [192, 0, 2, 1].into(),
            api_server: None,
            namespace: "purelb".into(),
            routers_follow_in: Duration::ZERO,
            routing_daemon: None,
            bypasses: false,
            forwards: false,
            reset_after: None,
            proxy_port: None,
        };
        Situation::new(settings, Metrics::default())
    }

    #[test]
    fn node_waits_only_for_a_proxy_that_works_on_other_nodes() {
        use ProxyAnswer::{Ill, Replacement, Silence, Well};
        // Each node: whether it has kube-proxy's rules, the answer of its health port, and whether it has Cilium's interface.
        let introduce = |(has_rules, answer, has_cilium), other: Meta| {
            let mut known = situation();
            known.settings.proxy_port = Some(proxy::PORT);
            (known.observed.has_rules, known.observed.proxy_answer) = (Some(has_rules), Some(answer));
            known.facts.living = living(&["b"]);
            known.facts.living.get_mut("b").unwrap().meta = other;
            let name = if has_cilium { "cilium_host" } else { "eth0" };
            let mut kernel = Snapshot::default();
            kernel.links.push(Link {
                name: name.to_owned(),
                ..Link::default()
            });

            let config = NodeConfig::read(&crds::lbnodeagent::LocalConfig::default()).unwrap();
            let mut node = Participation::new(1);
            let this = node.introduce(&known, &kernel, &config, &mut Agenda::default());
            (node.lack.map(|(lack, _)| lack), this.unwrap().meta)
        };

        for (name, this, other, expected) in [
            (
                "remains on the other",
                (false, Silence, true),
                (true, Silence, true),
                None,
            ),
            (
                "remains, with health ports",
                (false, Replacement, true),
                (true, Replacement, true),
                None,
            ),
            (
                "replaced node by node",
                (false, Replacement, true),
                (true, Well, true),
                None,
            ),
            (
                "kube-proxy starts",
                (false, Well, true),
                (true, Well, true),
                Some(Lack::Rules),
            ),
            (
                "no health ports",
                (false, Silence, false),
                (true, Silence, false),
                Some(Lack::Rules),
            ),
            (
                "rebooted",
                (false, Silence, false),
                (false, Replacement, true),
                Some(Lack::Proxy),
            ),
            (
                "Cilium starts",
                (false, Ill, true),
                (false, Replacement, true),
                Some(Lack::Proxy),
            ),
            ("all rebooted", (false, Silence, false), (false, Silence, false), None),
            ("another health port", (true, Silence, false), (true, Well, false), None),
        ] {
            let (_, other) = introduce(other, Meta::default());
            assert_eq!(introduce(this, other).0, expected, "{name}");
        }
    }

    #[test]
    fn addresses_of_an_earlier_release_are_waited_for_while_other_nodes_may_hold_them() {
        let mut known = situation();
        let service = |conditions: serde_json::Value| {
            let object = json!({
                "metadata": {"namespace": "default", "name": "web", "annotations": {"purelb.io/allocated-by": "PureLB"}},
                "spec": {"type": "LoadBalancer"},
                "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}, "conditions": conditions},
            });
            Seen::Service(watcher::Event::Apply(serde_json::from_value(object).unwrap()))
        };
        let condition = |type_: &str| {
            let time = "2026-01-01T00:00:00Z";
            json!({"type": type_, "status": "True", "reason": "Local", "message": "192.0.2.9 from a", "lastTransitionTime": time})
        };
        let allocated = condition(crds::record::ALLOCATED);
        known.cluster.see(service(json!([allocated])));
        known.peers = BTreeMap::from([("b".into(), vec![[192, 0, 2, 2].into()])]);
        let settle = |known: &Situation, agent: &mut Participation| {
            let takes_part = agent.settle(known, &mut Agenda::default());
            (takes_part, agent.is_ready)
        };
        // Whether a new agent takes part, and whether it is ready.
        let start = |known: &mut Situation, at: Duration, names: &[&str]| {
            known.now = Now { at, ..Now::START };
            known.facts.living = living(names);
            settle(known, &mut Participation::new(1))
        };
        assert_eq!(
            start(&mut known, RECORDING * 60, &["a", "b"]),
            (false, false),
            "b may hold it"
        );
        assert_eq!(start(&mut known, RECORDING / 2, &["a"]), (false, false));
        let all_wait = start(&mut known, RECORDING, &["a", "starting"]);
        assert_eq!(all_wait, (true, false), "nobody else would announce anything");
        let mut agent = Participation::new(1);
        assert_eq!(settle(&known, &mut agent), (true, false));
        known
            .cluster
            .see(service(json!([allocated, condition(crds::record::GRANTED)])));
        assert_eq!(settle(&known, &mut agent), (true, true));
        assert_eq!(start(&mut known, SETTLING, &["a", "b"]), (true, true));
    }
}
