//! Pods of dead nodes: new connections to VIPs go to living Pods, long before the control plane takes the dead ones out of service.
//!
//! When a node dies, the kube-proxies of the other nodes keep sending its Pods their share of new connections until the node controller
//! gives the node up, which takes most of a minute. Each agent detects the death sooner and acts for its own node alone. While a node
//! with endpoints of a VIP is dead, a table in `nf_tables` translates new connections to that VIP before kube-proxy does, to Pods on living
//! nodes. The agent also deletes unanswered connections to dead Pods from connection tracking, so that the client's repetition gets a
//! living Pod. Nothing is written to the API server, and after a false alarm the table is removed.
//!
//! This module decides which nodes are dead and what the kernel has to do; time is an argument. [`nft`] and [`conntrack`] program the
//! kernel, and [`jobs`] drives them.

pub mod conntrack;
pub mod jobs;
pub mod nft;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use crds::{Family, ServiceKey};
use decisions::placement::plan::Announced;
use decisions::placement::slice::{self, NodeId, Usable};

use crate::liveness::members::Living;
use crate::liveness::standby::{Verdict, Verdicts, Watched};
use crate::liveness::watch_assignment;

/// Lifetime of the kernel's entries unless the agent renews them.
pub const TIMEOUT: Duration = Duration::from_mins(1);
/// How long a node that was dead has to answer until it counts as living without its agent.
const RETURN: Duration = Duration::from_secs(30);
/// Living Pods that new connections to a port of a VIP are spread over.
pub(crate) const MOST_LIVING: usize = 64;
/// Fewest of them, if a Service has many ports.
const LEAST_LIVING: usize = 4;
/// Ports of a Service that are bypassed: the first ones.
pub const MOST_PORTS: usize = 1_000;
/// EndpointSlices that are searched for a Service, counted again for each port of each VIP. Authors decide how many there are.
const MOST_SEARCHES: usize = 1 << 14;
/// Entries of all Services in the kernel, and of one Service: a living or a dead Pod of a port is one. The kernel takes some 130 bytes for
/// each, twice while the table is replaced, and counts them as the agent's memory.
const MOST: usize = 1 << 17;
const MOST_OF_SERVICE: usize = MOST / 8;

/// Address and port of a Pod.
pub type Place = (IpAddr, u16);

/// A port of a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    /// The VIP.
    pub vip: IpAddr,
    /// The number of the protocol.
    pub protocol: u8,
    /// The port.
    pub port: u16,
}

/// The Pods behind a port of a VIP, of which some are dead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pods {
    /// New connections go to one of these. Empty if kube-proxy has to choose.
    pub living: Vec<Place>,
    /// New connections to these are dropped.
    pub dead: Vec<IpAddr>,
    /// Open connections to these are reset.
    pub gone: Vec<IpAddr>,
}

impl Pods {
    const fn len(&self) -> usize {
        self.living.len() + self.dead.len() + self.gone.len()
    }
}

/// The ports of VIPs that the kernel has to treat, with their Pods.
pub type Wanted = BTreeMap<Port, Arc<Pods>>;

/// The dead nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dead {
    /// All of them.
    nodes: BTreeSet<NodeId>,
    /// Nodes that have been dead for so long that their connections are reset.
    gone: BTreeSet<NodeId>,
}

impl Dead {
    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    fn has(&self, place: &slice::Place) -> bool {
        place.node.is_some_and(|node| self.nodes.contains(&node))
    }
}

/// A node that may be dead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Suspect {
    /// The address of its agent.
    pub address: SocketAddr,
    /// The start of the suspicion, which also identifies it.
    pub since: Duration,
}

/// Nodes that may be dead, by name.
pub type Suspects = BTreeMap<String, Suspect>;
/// The start of each suspicion, and whether the suspect has answered its last probe.
pub type Answers = BTreeMap<String, (Duration, bool)>;

/// Detects dead nodes. A node is a suspect if the standby watch no longer receives anything from it, or if it left the gossip, also in
/// an orderly way: a node that shuts down begins with that. Suspects are probed at their own address, where the kernel answers even
/// without an agent. Until the first result, a suspect of the watch counts as dead, since the watch probes the kernel as well; a suspect
/// of gossip, which knows only agents, does not. A dead node that answers again may have been restarted and have no Pods yet, so it
/// stays dead until its agent is back or its kernel has answered for a while.
#[derive(Debug, Default)]
pub struct Nodes {
    /// The last known addresses of members.
    addresses: BTreeMap<String, SocketAddr>,
    suspects: Suspects,
    /// Suspects of the standby watch.
    silent: BTreeSet<String>,
    /// Suspects that did not answer a probe, and since when they answer again.
    returning: BTreeMap<String, Option<Duration>>,
}

impl Nodes {
    /// Updates the suspects. `is_node` says whether a Node exists.
    pub fn look(
        &mut self,
        now: Duration,
        this: &str,
        living: &Living,
        heard: &Verdicts,
        is_node: impl Fn(&str) -> bool,
    ) {
        let others = living.values().filter(|member| member.name != this);
        self.addresses
            .extend(others.map(|member| (member.name.clone(), member.addr)));
        self.addresses
            .retain(|name, _| living.contains_key(name) || is_node(name));
        let of = |counts: fn(&Watched, Verdict) -> bool| {
            let heard = heard.iter().filter(move |(watched, known)| counts(watched, **known));
            heard
                .map(|(watched, _)| watched.node.as_str())
                .collect::<BTreeSet<&str>>()
        };
        let is_heard = of(|_, verdict| verdict.is_heard());
        let is_missing = of(|_, verdict| verdict == Verdict::Silent);
        let is_missing: BTreeSet<&str> = is_missing.difference(&is_heard).copied().collect();
        // Kernels are not probed over routers.
        let is_silent =
            of(|watched, verdict| verdict == Verdict::Silent && watched.link != watch_assignment::ELSEWHERE);
        self.silent = is_silent
            .intersection(&is_missing)
            .map(|node| (*node).to_owned())
            .collect();
        let mut suspects = std::mem::take(&mut self.suspects);
        for (name, address) in &self.addresses {
            if living.contains_key(name) && !is_missing.contains(name.as_str()) {
                continue;
            }
            let since = suspects.remove(name).map_or(now, |known| known.since);
            let address = *address;
            self.suspects.insert(name.clone(), Suspect { address, since });
        }
        self.returning.retain(|name, _| self.suspects.contains_key(name));
    }

    /// The nodes to probe.
    pub(crate) const fn suspects(&self) -> &Suspects {
        &self.suspects
    }

    /// The dead nodes, and when to call this again. Open connections are reset after `reset_after`, if at all.
    pub fn dead(
        &mut self,
        now: Duration,
        answers: &Answers,
        reset_after: Option<Duration>,
    ) -> (Dead, Option<Duration>) {
        let mut dead = Dead::default();
        let mut again: Option<Duration> = None;
        for (name, suspect) in &self.suspects {
            let answer = answers.get(name).filter(|(since, _)| *since == suspect.since);
            let id = NodeId::of(name);
            let mut look_in = |wait: Duration| again = Some(again.map_or(wait, |known| known.min(wait)));
            match answer {
                None if !self.silent.contains(name) => continue,
                None => {}
                Some((_, false)) => _ = self.returning.insert(name.clone(), None),
                Some((_, true)) => {
                    let Some(since) = self.returning.get_mut(name) else {
                        continue;
                    };
                    let left = (*since.get_or_insert(now) + RETURN).saturating_sub(now);
                    if left.is_zero() {
                        self.returning.remove(name);
                    } else {
                        dead.nodes.insert(id);
                        look_in(left);
                    }
                    continue;
                }
            }
            dead.nodes.insert(id);
            let left = reset_after.map(|after| (suspect.since + after).saturating_sub(now));
            match left {
                // Only a probed node's connections are reset.
                Some(Duration::ZERO) if answer.is_some() => _ = dead.gone.insert(id),
                Some(left) => look_in(left),
                None => {}
            }
        }
        (dead, again.map(|wait| wait.max(Duration::from_millis(100))))
    }

    /// Whether a node is a suspect and did not answer its probe. Until the result, a suspect of the standby watch counts as dead.
    pub fn seems_dead(&self, name: &str, answers: &Answers) -> bool {
        let answer = |suspect: &Suspect| answers.get(name).filter(|(since, _)| *since == suspect.since);
        let suspect = self.suspects.get(name);
        suspect
            .is_some_and(|suspect| answer(suspect).map_or_else(|| self.silent.contains(name), |(_, answers)| !answers))
    }

    /// The names of the dead nodes.
    pub fn names<'a>(&'a self, dead: &'a Dead) -> impl Iterator<Item = &'a str> {
        let names = self.suspects.keys().map(String::as_str);
        names.filter(|name| dead.nodes.contains(&NodeId::of(name)))
    }
}

/// The ports of a Service that have dead and living Pods. `room` is how many entries the kernel may still get.
pub fn of_service(service: &Announced, slices: &[&Usable], dead: &Dead, room: usize) -> Wanted {
    let mut wanted = Wanted::new();
    if dead.is_empty() {
        return wanted;
    }
    // Only kube-proxy knows which client belongs to which Pod, and which clients are allowed. With the policy Local, connections from
    // outside stay on this node.
    let is_translated = !service.is_traffic_local
        && !service.is_sticky
        && !service.is_restricted
        && slices.iter().all(|slice| slice.is_whole);
    let ports = service.ports.iter().take(MOST_PORTS);
    let ports = ports.flat_map(|port| service.vips.iter().map(move |vip| (*vip, port)));
    let ports: Vec<(IpAddr, &slice::Port)> = ports.take(MOST_SEARCHES / slices.len().max(1)).collect();
    let most_living = MOST_OF_SERVICE / 2 / ports.len().max(1);
    let most_living = most_living.clamp(LEAST_LIVING, MOST_LIVING);
    let mut room = room.min(MOST_OF_SERVICE);
    for (vip, port) in ports {
        let places: Vec<(&slice::Place, u16)> = places(vip, port, slices).collect();
        let is_any_ready = places.iter().any(|(place, _)| place.is_ready);
        // As with kube-proxy, terminating Pods serve if none is ready.
        let used = places.iter().filter(|(place, _)| place.is_ready || !is_any_ready);
        let (lost, living): (Vec<_>, Vec<_>) = used.partition(|(place, _)| dead.has(place));
        if lost.is_empty() || living.is_empty() {
            continue;
        }
        let addresses = |is_one: &dyn Fn(&slice::Place) -> bool| -> Vec<IpAddr> {
            let places = lost.iter().map(|(place, _)| *place).filter(|place| is_one(place));
            let addresses: BTreeSet<IpAddr> = places.map(|place| place.address).collect();
            addresses.into_iter().collect()
        };
        let living = living.iter().filter(|_| is_translated);
        let pods = Pods {
            living: spread(
                living.map(|(place, port)| (place.address, *port)).collect(),
                most_living,
            ),
            dead: addresses(&|_| true),
            gone: addresses(&|place| place.node.is_some_and(|node| dead.gone.contains(&node))),
        };
        let Some(left) = room.checked_sub(pods.len()) else {
            break;
        };
        room = left;
        let port = Port {
            vip,
            protocol: port.protocol,
            port: port.port,
        };
        wanted.insert(port, Arc::new(pods));
    }
    wanted
}

/// The endpoints of a port of a Service, for a VIP.
fn places<'a>(vip: IpAddr, port: &slice::Port, slices: &[&'a Usable]) -> impl Iterator<Item = (&'a slice::Place, u16)> {
    slices.iter().flat_map(move |slice| {
        let is_port = |there: &&slice::Port| there.name == port.name && there.protocol == port.protocol;
        let number = slice.ports.iter().find(is_port).map(|there| there.port);
        // Of a slice with many ports not all are kept. This one may be among the others; its number is needed only of whole slices.
        let number = number.or_else(|| (!slice.is_whole).then_some(port.port));
        let of_family = slice
            .endpoints
            .iter()
            .filter(move |place| Family::of(place.address) == Family::of(vip));
        number
            .into_iter()
            .flat_map(move |number| of_family.clone().map(move |place| (place, number)))
    })
}

/// Picks at most `most` of these, evenly.
fn spread(places: BTreeSet<Place>, most: usize) -> Vec<Place> {
    let count = places.len();
    let places: Vec<Place> = places.into_iter().collect();
    if count <= most {
        return places;
    }
    let picked = (0..most).filter_map(|i| places.get(i * count / most));
    picked.copied().collect()
}

fn entries(wanted: &Wanted) -> usize {
    wanted.values().map(|pods| pods.len()).sum()
}

/// The ports that the kernel has to treat, of all Services. If a Service changes, only its own part is decided again.
#[derive(Debug, Default)]
pub struct Bypass {
    dead: Dead,
    parts: BTreeMap<ServiceKey, Wanted>,
    /// Entries of all parts.
    size: usize,
    /// Whether this process knows what the kernel has to do, be it nothing.
    is_certain: bool,
}

impl Bypass {
    /// Sets which nodes are dead. Returns whether that has changed, so that all Services have to be decided again.
    pub fn take(&mut self, dead: Dead) -> bool {
        let is_news = self.dead != dead;
        self.dead = dead;
        is_news
    }

    /// The dead nodes.
    pub const fn dead(&self) -> &Dead {
        &self.dead
    }

    /// Discards all decisions.
    pub fn clear(&mut self) {
        self.parts.clear();
        self.size = 0;
    }

    /// Decides the part of a Service; `service` is none if it no longer has addresses of ours. Returns whether the part has changed.
    pub fn decide<'a>(
        &mut self,
        key: &ServiceKey,
        service: Option<&Announced>,
        slices: impl Iterator<Item = &'a Usable>,
    ) -> bool {
        let before = self.parts.get(key);
        let others = self.size - before.map_or(0, entries);
        let wanted = match service {
            Some(service) if !self.dead.is_empty() => {
                let slices: Vec<&Usable> = slices.collect();
                of_service(service, &slices, &self.dead, MOST.saturating_sub(others))
            }
            _ => Wanted::new(),
        };
        if before.map_or(wanted.is_empty(), |before| *before == wanted) {
            return false;
        }
        self.size = others + entries(&wanted);
        if wanted.is_empty() {
            self.parts.remove(key);
        } else {
            self.parts.insert(key.clone(), wanted);
        }
        true
    }

    /// The ports that the kernel has to treat. None while this process does not know yet: what the one before it told the kernel ends
    /// by itself. `knows` says that every node was heard since, or that the kernel's entries have ended.
    pub fn wanted(&mut self, knows: bool) -> Option<Arc<Wanted>> {
        self.is_certain |= knows || !self.parts.is_empty();
        if !self.is_certain {
            return None;
        }
        let mut wanted = Wanted::new();
        for (port, pods) in self.parts.values().flatten() {
            // As with kube-proxy, the first of the Services that share a port of a VIP has it.
            wanted.entry(*port).or_insert_with(|| pods.clone());
        }
        Some(Arc::new(wanted))
    }
}

#[cfg(test)]
mod tests;
