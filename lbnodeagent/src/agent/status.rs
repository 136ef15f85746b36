//! The state of this node, put together from all parts of its agent: for the LBNode, and for `/state`.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use crds::lbnode::{LBNodeStatus, MOST_TEXT, MOST_VIPS, split_problems};
use crds::state::{AgentState, Interface, MOST, Member, VERSION, Vip, Watch};
use decisions::placement::config::NodeConfig;
use decisions::placement::plan::{self, PlanInput, Verdict};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

use super::{Agent, Basis, Now};
use crate::liveness::standby::{Pace, Verdict as Direct};
use crate::report::lbnode::{self, State};
use crate::vips::kernel::Snapshot;
use crate::vips::neighbor::frame;

/// Most digests that are computed to find the standbys: this takes some milliseconds, in which nothing is decided.
const DIGESTS: usize = 50_000;

impl Agent {
    /// Updates the LBNode. `config` is none if no LBNodeAgent applies.
    pub(super) fn write_status(&mut self, kernel: &Snapshot, config: Option<&NodeConfig>) {
        let known = &self.known;
        let facts = &known.facts;
        self.report.note_announcing(known, &self.vips);
        let members = facts.living.keys().map(String::as_str);
        let members = members.filter(|member| *member == known.node() || !self.liveness.is_deaf());
        let state = State {
            node: known.node(),
            members: members.collect(),
            dead: self.dataplane.dead_nodes().collect(),
            configuration: self.configuration.title(),
            problem: self.configuration.problem().map(ToOwned::to_owned),
            is_withdrawn: known.cluster.is_excluded(known.node()),
            proxy: known.observed.proxy.zip(known.settings.proxy_port),
            serves: self.participation.is_serving(),
            unmet: self.participation.problem(known),
            closed: self.liveness.problem(),
            open_ports: self.ports.problem(),
            answers_for_all: config.is_some_and(|config| {
                let mut offered = plan::offered(kernel, config).into_keys();
                offered.any(|interface| facts.answering_for_all.contains(&interface))
            }),
            config,
            kernel,
            plan: self.vips.plan(),
            services: known.cluster.announced(),
            failed: &self.vips.refusals(),
            unadvertised: &known.observed.unadvertised,
            daemon: known.settings.routing_daemon.as_ref(),
            routing: known.observed.sessions.as_ref(),
            memory: self.report.memory(),
        };
        let problems = lbnode::problems(&state);
        known.metrics.problems(&problems);
        let status = LBNodeStatus {
            forwarding: Some(self.forwarding.status(known)),
            ..lbnode::status(&state, problems)
        };
        self.report.write(known.now.at, status);
    }

    /// The state of this node for `/state`. Only the standby watch knows since when it monitors others.
    pub fn state(&self, now: Now) -> AgentState {
        let known = &self.known;
        let status = self.report.status();
        let members = known.facts.living.values().map(|member| {
            let started = i64::try_from(member.meta.generation)
                .ok()
                .filter(|started| *started > 0);
            Member {
                node: member.name.clone(),
                address: member.addr.ip().to_string(),
                started: started
                    .and_then(|started| Timestamp::from_second(started).ok())
                    .map(Time),
                withdrawn: member.meta.is_leaving || member.meta.is_drained,
            }
        });
        let problem = status.and_then(|status| status.problem.as_deref());
        let problems = problem.map(|problem| split_problems(problem).map(ToOwned::to_owned).collect());
        AgentState {
            version: VERSION,
            program_version: env!("CARGO_PKG_VERSION").to_owned(),
            time: Some(Time(now.clock)),
            node: known.node().to_owned(),
            configuration: self.configuration.title().map(ToOwned::to_owned),
            withdrawn: known.cluster.is_excluded(known.node()) || status.is_some_and(|status| status.withdrawn),
            problems: problems.unwrap_or_default(),
            members: members.take(MOST).collect(),
            dead_nodes: self.dataplane.dead_nodes().take(MOST).map(ToOwned::to_owned).collect(),
            interfaces: self.basis.as_ref().map_or_else(Vec::new, interfaces),
            vips: self.vip_states(),
            watches: self.watches(),
            routing_daemon: known.observed.sessions.clone(),
            moves: self.report.memory().moves().iter().cloned().collect(),
        }
    }

    fn vip_states(&self) -> Vec<Vip> {
        let standbys = self.basis.as_ref().map(|basis| self.standbys(basis));
        let standbys = standbys.unwrap_or_default();
        let memory = self.report.memory();
        let moves = memory.moves().iter().rev();
        let causes: HashMap<&str, &str> = moves.map(|moved| (moved.ip.as_str(), moved.cause.as_str())).collect();
        let vips = self.vips.plan().verdicts.iter().take(MOST_VIPS).map(|(ip, verdict)| {
            let mut vip = Vip {
                ip: ip.to_string(),
                ..Vip::default()
            };
            match (verdict, self.vips.refusal(*ip)) {
                (Verdict::Local(placed) | Verdict::Routed(placed), Some(error)) => {
                    vip.why_not = Some(cut(&format!("the kernel refuses it on {}: {error}", placed.interface)));
                }
                (Verdict::Local(placed), None) => {
                    vip.owner = Some(self.known.node().to_owned());
                    vip.standby = standbys.get(ip).cloned();
                    vip.interface = Some(placed.interface.to_string());
                    vip.since = memory.since(*ip).map(Time);
                    vip.cause = causes.get(vip.ip.as_str()).map(|cause| (*cause).to_owned());
                }
                (Verdict::Routed(placed), None) => vip.interface = Some(placed.interface.to_string()),
                (Verdict::Other(owner), _) => vip.owner = Some(owner.clone()),
                (Verdict::Unclear(placed), _) => {
                    vip.why_not = Some(format!("checking whether another host on {} has it", placed.interface));
                }
                (Verdict::Taken(placed, mac), _) => {
                    let mac = frame::shown(*mac);
                    vip.why_not = Some(format!("another host has it: MAC {mac} on {}", placed.interface));
                }
                (Verdict::Nobody(reason), _) => vip.why_not = Some(reason.words().to_owned()),
            }
            vip
        });
        vips.collect()
    }

    /// The nodes that would take over the VIPs of this node: all nodes would elect them if this one were not there.
    fn standbys(&self, basis: &Basis) -> BTreeMap<IpAddr, String> {
        let mut candidates = basis.electorate.candidates.clone();
        candidates.remove(self.known.node());
        let most = DIGESTS / candidates.len().max(1);
        let verdicts = self.vips.plan().verdicts.iter();
        let here = verdicts.filter(|(_, verdict)| matches!(verdict, Verdict::Local(_)));
        let picture = PlanInput {
            candidates: &candidates,
            ..self.vips.picture(&self.known, basis)
        };
        let then = plan::decide(&picture, here.map(|(ip, _)| *ip).take(most));
        let next = then.verdicts.into_iter().filter_map(|(ip, verdict)| match verdict {
            Verdict::Other(node) => Some((ip, node)),
            _ => None,
        });
        next.collect()
    }

    fn watches(&self) -> Vec<Watch> {
        let name_of = |link: u32| Some(self.basis.as_ref()?.kernel.link(link)?.name.clone());
        let watches = self.liveness.watching().iter().map(|(watched, watching)| Watch {
            node: watched.node.clone(),
            address: watched.address.to_string(),
            interface: name_of(watched.link).unwrap_or_else(|| watched.link.to_string()),
            verdict: match self.known.facts.heard.get(watched) {
                Some(Direct::Agent) => "agent",
                Some(Direct::Node) => "kernel",
                Some(Direct::Silent) => "silent",
                Some(Direct::Unheard) => "unheard",
                Some(Direct::Unknown) | None => "unknown",
            }
            .to_owned(),
            since: None,
            steady: watching.pace == Pace::Steady,
            successor: watching.is_successor,
            patience: None,
        });
        watches.take(MOST).collect()
    }
}

fn interfaces(basis: &Basis) -> Vec<Interface> {
    let offered = plan::offered(&basis.kernel, &basis.config).into_iter();
    let offered = offered.map(|(name, subnets)| Interface {
        name,
        subnets: subnets.iter().map(ToString::to_string).collect(),
        why_not: None,
    });
    let left_out = plan::left_out(&basis.kernel, &basis.config).into_iter();
    let own = |link: u32| {
        let subnets = basis.kernel.usable_subnets(link).into_iter();
        subnets.filter_map(move |subnet| basis.kernel.own_address_in(link, subnet))
    };
    let left_out = left_out.map(|(link, why)| Interface {
        name: link.name.clone(),
        subnets: own(link.index).map(|net| net.to_string()).collect(),
        why_not: Some(cut(&why)),
    });
    offered.chain(left_out).take(MOST).collect()
}

fn cut(text: &str) -> String {
    crds::event::cut(text, MOST_TEXT)
}
