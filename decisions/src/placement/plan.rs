//! Addresses that this node's kernel must hold: a plain function of Services, members, interfaces and configuration.
//!
//! Local or routed is decided for the whole cluster: if any candidate has the VIP's subnet on a usable
//! interface, one of them announces it; if none has, every eligible node binds it to the dummy interface.
//! All agents decide alike, since each says in its gossip metadata which subnets it has.

mod forwarding;
mod groups;
mod interfaces;
mod labels;
mod services;
mod vip;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use crds::servicegroup::Group;
use crds::{Announce, Family, Pool};
use forwarding::ClusterForwarding;
pub use forwarding::ForwardingMode;
pub use groups::{Groups, Ranking};
use interfaces::Offers;
pub use interfaces::{Usual, left_out, macs, offered, subnets};
use ipnet::IpNet;
use kube::core::Selector;
pub use labels::LabelDigests;
pub use services::Services;
use smol_str::SmolStr;
use vip::Vip;

use crate::placement::config::NodeConfig;
use crate::placement::conflict::{Finding, Findings};
use crate::placement::election::{self, Orders};
use crate::placement::kernel::{Address, Snapshot, VipAddress};
use crate::placement::neighbor::Target;
use crate::placement::neighbor::frame::Mac;
pub use crate::placement::scope::{Place, Scope};
use crate::placement::slice;
use crate::placement::verdicts::{Inquiry, Verdict as Direct, Verdicts, Watched, Watches};

/// A Service with addresses of ours. Each node keeps all of them, so none of its parts has room to spare.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // What its author asks for, each by itself.
pub struct Announced {
    /// Its addresses.
    pub vips: Box<[IpAddr]>,
    /// The groups they came from.
    pub groups: Box<[SmolStr]>,
    /// `purelb.io/pool-type`, for groups that are gone.
    pub pool_type: Option<Announce>,
    /// `externalTrafficPolicy: Local`: only nodes with a ready endpoint serve it.
    pub is_traffic_local: bool,
    /// `purelb.io/node-affinity: service-endpoints`: nodes with a ready endpoint are preferred for its local addresses.
    pub is_drawn_to_endpoints: bool,
    /// `purelb.io/node-affinity: LABEL=VALUE`: nodes with all of these labels are preferred for its local addresses.
    pub preferred_labels: Box<[(SmolStr, SmolStr)]>,
    /// The recorded `nodeSelector` of each address. It applies once no group contains the address.
    pub node_selectors: Box<[(IpAddr, Arc<Selector>)]>,
    /// `purelb.io/announce-without-endpoints: false`: it is announced only while it has an endpoint.
    pub needs_endpoints: bool,
    /// The Service has an endpoint that is ready, or serving while it terminates.
    pub has_endpoints: bool,
    /// The Service has such endpoints, and none of them names a node, as with a Gateway of Cilium, which every node serves.
    pub are_endpoints_nodeless: bool,
    /// Nodes with an endpoint that is ready; where there is none, with one that serves while it terminates. In order, each once.
    pub endpoint_nodes: Box<[SmolStr]>,
    /// Its own addresses in the cluster.
    pub cluster_ips: Box<[IpAddr]>,
    /// Announcing node of each address, from the status. In the order of the addresses, each once.
    pub announcers: Box<[(IpAddr, SmolStr)]>,
    /// Its ports.
    pub ports: Box<[slice::Port]>,
    /// `sessionAffinity: ClientIP`: a client's connections go to one endpoint.
    pub is_sticky: bool,
    /// `loadBalancerSourceRanges`: not everybody may connect.
    pub is_restricted: bool,
    /// The label `service.kubernetes.io/service-proxy-name`: another program than kube-proxy handles its packets.
    pub has_other_proxy: bool,
}

impl Announced {
    /// Node that announces an address, according to the Service's status.
    pub fn announcer(&self, vip: IpAddr) -> Option<&str> {
        let at = self.announcers.binary_search_by_key(&vip, |(ip, _)| *ip).ok()?;
        self.announcers.get(at).map(|(_, node)| node.as_str())
    }

    /// Whether a node has one of the endpoints that count.
    pub(crate) fn has_endpoint_on(&self, node: &str) -> bool {
        let nodes = &self.endpoint_nodes;
        nodes.binary_search_by(|known| known.as_str().cmp(node)).is_ok()
    }
}

/// Metadata of a node: the subnets it can announce, and whether it wants to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(clippy::struct_excessive_bools)] // Independent flags.
pub struct Candidate {
    /// Its addresses on its usable interfaces, with the length of their prefix: the subnets it can announce.
    pub addresses: BTreeSet<IpNet>,
    /// The Ethernet addresses at which these are reached, where it says so.
    pub macs: BTreeMap<IpAddr, Mac>,
    /// The node is about to stop, or is excluded.
    pub is_withdrawn: bool,
    /// Its agent is of a release that does not read which nodes ServiceGroups and Services select.
    pub ignores_selectors: bool,
    /// Its agent is of a release that does not read the selectors that Services have recorded.
    pub ignores_recorded_selectors: bool,
    /// This node and that one do not forward all packets to nodes with Pods.
    pub is_apart: bool,
    /// Its agent is of a release that forwards without evidence.
    pub ignores_evidence: bool,
    /// This node or that one has evidence that forwarding fails.
    pub lacks_evidence: bool,
    /// State in the gossip.
    pub standing: Standing,
}

/// State of a node in the gossip.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Standing {
    /// A living member.
    #[default]
    Member,
    /// One that it has given up.
    Departed(Since),
}

/// Since when gossip has given a node up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Since {
    /// A moment ago: it may not have been listened for yet.
    Now,
    /// So lately that its agent may be about to start again, while its kernel keeps its VIPs.
    Lately,
    /// For longer: only its agent's own answers count.
    LongAgo,
}

impl Candidate {
    /// Its own address in the subnet of a VIP, in the narrowest if there are several.
    pub fn address_near(&self, vip: IpAddr) -> Option<IpAddr> {
        let near = self.addresses.iter().filter(|net| net.contains(&vip));
        near.max_by_key(|net| net.prefix_len()).map(IpNet::addr)
    }

    /// Whether it stands for a VIP, given what is heard of it directly, there where the VIP lives. A member does unless it
    /// is silent. One that is departed does as long as its agent answers, whatever gossip says; while only its kernel
    /// does, which is not for long, or before anybody has listened, it keeps what it announced.
    fn stands(&self, verdict: Option<Direct>, is_announcer: bool) -> bool {
        match (self.standing, verdict) {
            (Standing::Member, verdict) => verdict != Some(Direct::Silent),
            (Standing::Departed(_), Some(Direct::Agent)) => true,
            (Standing::Departed(_), Some(Direct::Silent | Direct::Unheard))
            | (Standing::Departed(Since::LongAgo), Some(Direct::Node)) => false,
            (Standing::Departed(_), Some(Direct::Node | Direct::Unknown) | None) => is_announcer,
        }
    }

    fn is_firm(&self, verdict: Option<Direct>) -> bool {
        self.standing == Standing::Member && verdict != Some(Direct::Silent)
    }

    /// Whether its subnets count: those of one that is long gone and not heard do not.
    fn is_around(&self, name: &str, heard: &Verdicts) -> bool {
        let is_heard = |counts: fn(Direct) -> bool| {
            let mut watches = heard.iter();
            watches.any(|(who, verdict)| who.node == name && counts(*verdict))
        };
        match self.standing {
            Standing::Member | Standing::Departed(Since::Now) => true,
            Standing::Departed(Since::Lately) => is_heard(Direct::is_heard),
            Standing::Departed(Since::LongAgo) => is_heard(|verdict| verdict == Direct::Agent),
        }
    }

    /// Probe of its kernel at its `address` on a link of this node: whether it holds `ip`. None where there is no
    /// ARP, or where it does not say how it is reached.
    pub fn inquiry(&self, kernel: &Snapshot, link: u32, address: IpAddr, ip: IpAddr) -> Option<Inquiry> {
        let mac = *self.macs.get(&address)?;
        let own_mac = Target::new(kernel.link(link)?, ip)?.mac;
        let mut own = kernel.addresses_on(link).filter(|own| !own.is_ours);
        let own = own
            .find(|own| own.subnet().is_some_and(|net| net.contains(&address)))?
            .ip;
        Some(Inquiry { ip, mac, own_mac, own })
    }
}

/// Everything the decision is made on.
#[derive(Debug)]
pub struct PlanInput<'a> {
    /// Name of this node.
    pub node: &'a str,
    /// Services with addresses of ours.
    pub services: &'a Services,
    /// Valid groups.
    pub groups: &'a Groups,
    /// Nodes, this one included once it takes part.
    pub candidates: &'a BTreeMap<String, Candidate>,
    /// The orders of all these at least, for any VIP.
    pub orders: &'a Orders,
    /// Results of the standby watch.
    pub heard: &'a Verdicts,
    /// The families in which this node is cut off: of their local VIPs it holds only the `uncontested` ones.
    pub let_go: &'a BTreeSet<Family>,
    /// VIPs of these families for which no other host answers.
    pub uncontested: &'a BTreeSet<IpAddr>,
    /// Snapshot of the kernel.
    pub kernel: &'a Snapshot,
    /// How this node announces.
    pub config: &'a NodeConfig,
    /// Results of conflict checks for addresses that were never announced.
    pub findings: &'a Findings,
    /// Addresses that nobody may announce, as the API server told and gossip tells.
    pub reserved: &'a BTreeMap<IpAddr, User>,
}

impl PlanInput<'_> {
    /// Whether a node may announce a VIP on an interface of its subnet.
    fn is_near(&self, name: &str, candidate: &Candidate, vip: IpAddr) -> bool {
        !candidate.is_withdrawn && candidate.address_near(vip).is_some() && candidate.is_around(name, self.heard)
    }

    /// Whether all agents elect by the selectors of ServiceGroups and Services. One of an older release takes the VIPs that would be its own
    /// without them, and no others: while there is one, all do the same, or a VIP would be on two nodes, or on none. Of an agent that does
    /// not run the kernel may still have such VIPs for a while.
    fn all_read_selectors(&self) -> bool {
        self.others().all(|it| !it.ignores_selectors)
    }

    fn forwarding(&self) -> ClusterForwarding {
        ClusterForwarding::of(&self.others())
    }

    /// The other nodes that may have VIPs.
    fn others(&self) -> impl Iterator<Item = &Candidate> + Clone {
        let others = self.candidates.iter().filter(|(name, _)| *name != self.node);
        others.map(|(_, it)| it).filter(|it| {
            !it.is_withdrawn && !it.addresses.is_empty() && it.standing != Standing::Departed(Since::LongAgo)
        })
    }

    /// Addresses that nobody may announce, as follows from the candidates.
    fn in_use(&self) -> BTreeMap<IpAddr, User> {
        let mut in_use = BTreeMap::new();
        for net in self.candidates.values().flat_map(|candidate| &candidate.addresses) {
            // A subnet of two addresses has none (RFC 3021); the first one, `.0`, is one like any other.
            if let IpNet::V4(v4) = net
                && v4.prefix_len() < 31
            {
                in_use.insert(v4.broadcast().into(), User::Broadcast);
            }
            in_use.insert(net.addr(), User::Node);
        }
        in_use
    }

    /// The addresses of a range that no Service has and any may get, in order.
    fn free_in(&self, pool: &Pool, in_use: &BTreeMap<IpAddr, User>) -> impl Iterator<Item = IpAddr> {
        let range = pool.range;
        let mut taken = self.services.vips_from(range.first()).peekable();
        let all = std::iter::successors(Some(range.first()), move |ip| {
            crds::pool::address(range.family(), crds::pool::number(*ip).checked_add(1)?)
        });
        let all = all.take_while(move |ip| range.contains(*ip));
        let free = all.filter(move |ip| {
            while taken.next_if(|vip| vip < ip).is_some() {}
            taken.peek() != Some(ip)
        });
        free.filter(|ip| {
            !self.reserved.contains_key(ip) && !in_use.contains_key(ip) && !self.services.is_cluster_ip(*ip)
        })
    }
}

/// How many addresses of a range are asked about before a Service has them.
const AHEAD: usize = 8;

/// Owner and interface of a VIP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// This node, on an interface of the VIP's subnet.
    Local(Placed),
    /// This node, once its neighbours have been asked whether somebody has the address.
    Unclear(Placed),
    /// This node, if it were not for a host outside the cluster that has the address.
    Taken(Placed, Mac),
    /// This node and the other eligible ones, on the dummy interface.
    Routed(Placed),
    /// Another node.
    Other(String),
    /// Not this node, while others route it or nobody does.
    Nobody(Reason),
}

/// Why this node does not announce a VIP and knows of no other that does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Reason {
    /// Its group is local, and no living node has its subnet.
    NoSubnet,
    /// No living node that its group selects could announce it.
    NotSelected,
    /// Its traffic policy is Local, and no node that could announce it has an endpoint; or it has none at all, and is to be
    /// announced only with one.
    NoEndpoint,
    /// Other nodes route it: those with endpoints, or those that its group selects.
    EndpointElsewhere,
    /// This node carries no VIPs.
    Withdrawn,
    /// The dummy interface is missing.
    NoDummy,
    /// This node is cut off from everybody, and another host may have the address.
    Isolated,
    /// The VIP is local, and this node's interface there is down.
    LinkDown,
    /// The address is in use in the cluster.
    InUse(User),
}

impl Reason {
    /// In words.
    pub const fn words(self) -> &'static str {
        match self {
            Self::NoSubnet => "no node has its subnet",
            Self::NotSelected => "no node that its ServiceGroup selects can announce it",
            Self::NoEndpoint => "no node that could announce it has an endpoint",
            Self::EndpointElsewhere => "other nodes route it",
            Self::Withdrawn => "no node can announce addresses",
            Self::NoDummy => "there is no interface for routed addresses",
            Self::Isolated => "the node is cut off",
            Self::LinkDown => "the interface in its subnet is down",
            Self::InUse(_) => "it is in use in the cluster",
        }
    }
}

/// Present user of an address that no node may announce, even if a Service has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum User {
    /// A node: one of the addresses in its status, or one that its agent tells.
    Node,
    /// The API server.
    ApiServer,
    /// A Service's cluster address.
    ClusterIp,
    /// A subnet that a node is in, as its broadcast address.
    Broadcast,
}

/// An address on an interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placed {
    /// Address for the kernel.
    pub address: VipAddress,
    /// Name of the interface.
    pub interface: SmolStr,
}

/// The decision for every VIP, or for some.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// By address. Services that share one share its verdict.
    pub verdicts: BTreeMap<IpAddr, Verdict>,
    /// Nodes that this one monitors as their standby.
    pub watches: Watches,
}

impl Plan {
    /// Takes in what was decided of these VIPs alone. Whom to watch for them is added: that nobody has to be watched any more shows
    /// when all of them are decided.
    pub fn revise(&mut self, vips: &BTreeSet<IpAddr>, news: Self) {
        for vip in vips {
            self.verdicts.remove(vip);
        }
        self.verdicts.extend(news.verdicts);
        for (watched, inquiry) in news.watches {
            let known = self.watches.entry(watched).or_insert(inquiry);
            *known = known.or(inquiry);
        }
    }

    /// Addresses that the kernel must hold.
    pub fn addresses(&self) -> BTreeSet<VipAddress> {
        self.placed().map(|placed| placed.address).collect()
    }

    fn placed(&self) -> impl Iterator<Item = &Placed> {
        self.verdicts.values().filter_map(|verdict| match verdict {
            Verdict::Local(placed) | Verdict::Routed(placed) => Some(placed),
            _ => None,
        })
    }

    /// Addresses that this node would announce on links of its own, with the links, and those of them that it does not
    /// announce yet, since nobody knows who else has them.
    pub fn asked_about(&self) -> (BTreeSet<Place>, BTreeSet<Place>) {
        let mut here = BTreeSet::new();
        let mut unclear = BTreeSet::new();
        for verdict in self.verdicts.values() {
            let (Verdict::Local(placed) | Verdict::Unclear(placed) | Verdict::Taken(placed, _)) = verdict else {
                continue;
            };
            let key = (placed.address.link, placed.address.ip);
            here.insert(key);
            if !matches!(verdict, Verdict::Local(_)) {
                unclear.insert(key);
            }
        }
        (here, unclear)
    }

    /// VIPs that another node owns now.
    pub fn lost(&self) -> BTreeSet<IpAddr> {
        let others = self
            .verdicts
            .iter()
            .filter(|(_, verdict)| matches!(verdict, Verdict::Other(_)));
        others.map(|(ip, _)| *ip).collect()
    }
}

/// Decides for every VIP of every Service.
pub fn plan(picture: &PlanInput<'_>) -> Plan {
    decide(picture, picture.services.vips())
}

/// Decides for these VIPs, of those that Services have.
pub fn decide(picture: &PlanInput<'_>, vips: impl IntoIterator<Item = IpAddr>) -> Plan {
    let offers = Offers::of(picture.kernel, picture.config);
    let in_use = picture.in_use();
    let (heeds_labels, forwarding) = (picture.all_read_selectors(), picture.forwarding());
    let cluster_ip = User::ClusterIp;
    let mut plan = Plan::default();
    for ip in vips {
        let vip = Vip {
            ip,
            users: picture.services.users(ip).map(|(_, service)| service).collect(),
            heeds_labels,
            forwarding,
        };
        if vip.users.is_empty() {
            continue;
        }
        let is_cluster_ip = picture.services.is_cluster_ip(ip);
        let user = picture.reserved.get(&ip).or_else(|| in_use.get(&ip));
        let user = user.or_else(|| is_cluster_ip.then_some(&cluster_ip));
        let verdict = match user {
            Some(user) => Verdict::Nobody(Reason::InUse(*user)),
            None => judge(picture, &offers, &vip, &mut plan.watches),
        };
        plan.verdicts.insert(ip, verdict);
    }
    plan
}

/// The addresses that Services will get next and this node would announce on links of its own: of each range the lowest that are free,
/// as the allocator takes them.
pub fn upcoming(picture: &PlanInput<'_>) -> BTreeSet<Place> {
    let offers = Offers::of(picture.kernel, picture.config);
    let in_use = picture.in_use();
    let (heeds_labels, forwarding) = (picture.all_read_selectors(), picture.forwarding());
    let mut upcoming = BTreeSet::new();
    let local = picture
        .groups
        .iter()
        .filter(|(_, group)| group.announce != Announce::Remote);
    let asked = local.flat_map(|(name, group)| {
        let pools = group.pools().iter();
        let asked = pools.filter(|pool| !skips_dad(group, pool.range.family()));
        asked.map(move |pool| (name, pool))
    });
    for (name, pool) in asked {
        let service = Announced {
            groups: [name.as_str().into()].into(),
            ..Announced::default()
        };
        for ip in picture.free_in(pool, &in_use).take(AHEAD) {
            let vip = Vip {
                ip,
                users: vec![&service],
                heeds_labels,
                forwarding,
            };
            let verdict = judge(picture, &offers, &vip, &mut Watches::new());
            if let Verdict::Unclear(placed) | Verdict::Taken(placed, _) | Verdict::Local(placed) = verdict {
                upcoming.insert((placed.address.link, ip));
            }
        }
    }
    upcoming
}

/// The VIPs that this node would announce in the families in which it is cut off, each with its link.
pub fn at_stake(picture: &PlanInput<'_>, plan: &Plan) -> Vec<Place> {
    let offers = Offers::of(picture.kernel, picture.config);
    let place = |(ip, verdict): (&IpAddr, &Verdict)| match verdict {
        Verdict::Local(_) | Verdict::Unclear(_) | Verdict::Taken(..) | Verdict::Nobody(Reason::Isolated) => {
            Some((offers.place(picture.config, *ip)?.address.link, *ip))
        }
        _ => None,
    };
    let verdicts = plan.verdicts.iter();
    let isolated = verdicts.filter(|(ip, _)| picture.let_go.contains(&Family::of(**ip)));
    isolated.filter_map(place).collect()
}

/// The VIPs among `held` that no other node announces when this one stops. The candidates must not include this node.
pub fn without_successor(picture: &PlanInput<'_>, held: &[Address]) -> BTreeSet<IpAddr> {
    let dummy = picture.kernel.link_named(&picture.config.dummy).map(|link| link.index);
    let then = decide(picture, held.iter().map(|address| address.ip));

    let is_routed_elsewhere = |ip: IpAddr| {
        let vip = Vip {
            ip,
            users: picture.services.users(ip).map(|(_, service)| service).collect(),
            heeds_labels: true,
            forwarding: ClusterForwarding::Incomplete,
        };
        let is_selected = selected_nodes(picture, &vip);
        picture.candidates.iter().any(|(name, other)| {
            let is_running = other.standing == Standing::Member && !other.is_withdrawn && !other.addresses.is_empty();
            is_running && is_selected(name) && vip.is_routed_by(name)
        })
    };
    let lacks_successor = |address: &&Address| match then.verdicts.get(&address.ip) {
        None | Some(Verdict::Other(_)) => false,
        Some(_) => dummy != Some(address.link) || !is_routed_elsewhere(address.ip),
    };
    held.iter().filter(lacks_successor).map(|address| address.ip).collect()
}

fn judge(picture: &PlanInput<'_>, offers: &Offers, of: &Vip<'_>, watches: &mut Watches) -> Verdict {
    let vip = of.ip;
    if of.is_unwanted() {
        return Verdict::Nobody(Reason::NoEndpoint);
    }
    let pool = of
        .users
        .iter()
        .find_map(|service| pool_of(picture.groups, service, vip));
    let announce = pool
        .map(|(_, group, _)| group.announce)
        .or(of.users.iter().find_map(|service| service.pool_type))
        .unwrap_or(Announce::Auto);
    if picture
        .candidates
        .iter()
        .any(|(name, it)| picture.is_near(name, it, vip))
    {
        return local(picture, offers, of, watches);
    }
    if announce == Announce::Local {
        return Verdict::Nobody(Reason::NoSubnet);
    }
    // Nobody else is heard, since this node's own cable is out: that makes no address a routed one.
    if offers.is_near_down_link(vip) {
        return Verdict::Nobody(Reason::LinkDown);
    }
    let prefix_len = pool.map_or_else(|| prefix_elsewhere(picture, of), |(.., pool)| pool.routed_prefix());
    routed(picture, of, prefix_len)
}

/// One of the nodes in its subnet announces.
fn local(picture: &PlanInput<'_>, offers: &Offers, of: &Vip<'_>, watches: &mut Watches) -> Verdict {
    let vip = of.ip;
    let placed = offers.place(picture.config, vip);
    let link = placed.as_ref().map(|placed| placed.address.link);
    let announcer = of.announcer();
    let is_cut_off = picture.let_go.contains(&Family::of(vip)) && !picture.uncontested.contains(&vip);
    let (mut owner, mut is_here, mut is_anybody_selected) = (None, false, false);
    // Nodes that rank before this one, and the number of healthy ones.
    let (mut seniors, mut firm) = (Vec::new(), 0);
    for (name, candidate) in candidates(picture, of) {
        is_anybody_selected = true;
        let address = candidate.address_near(vip);
        let place = link.zip(address).map(|(link, address)| Watched {
            node: name.to_owned(),
            link,
            address,
        });
        let verdict = place.as_ref().and_then(|place| picture.heard.get(place)).copied();
        if owner.is_none() && candidate.stands(verdict, announcer == Some(name)) {
            owner = Some(name);
        }
        if name == picture.node {
            is_here = true;
        } else if !is_here {
            firm += u8::from(candidate.is_firm(verdict));
            seniors.push((name, candidate, place));
        }
        // The others, of whom there may be a thousand, change nothing.
        if owner.is_some() && (is_here || firm > 1 && !is_cut_off) {
            break;
        }
    }
    if is_here {
        // Where at most one of those before this node is well it is next, and watches them.
        let looked_to = if firm > 1 { Vec::new() } else { seniors };
        for (name, senior, place) in looked_to {
            let Some(it) = place else { continue };
            let (link, address) = (it.link, it.address);
            let inquiry = watches.entry(it).or_insert(None);
            // Of one that is departed the VIP itself: of several that it announces the first, every time.
            let asked = match senior.standing {
                Standing::Member => Some(address),
                Standing::Departed(_) => (announcer == Some(name)).then_some(vip),
            };
            if let Some(asked) = asked.filter(|_| inquiry.is_none()) {
                *inquiry = senior.inquiry(picture.kernel, link, address, asked);
            }
        }
        if is_cut_off {
            return Verdict::Nobody(Reason::Isolated);
        }
    }
    match owner {
        Some(owner) if owner == picture.node => match placed {
            Some(placed) => settle(picture, of, placed),
            // Metadata of this node is outdated: the members get the new one soon.
            None => Verdict::Nobody(Reason::NoSubnet),
        },
        Some(owner) => Verdict::Other(owner.to_owned()),
        None if !is_anybody_selected => Verdict::Nobody(Reason::NotSelected),
        None => Verdict::Nobody(Reason::NoSubnet),
    }
}

/// The nodes that may announce a VIP, in their order. If the traffic policy is Local and nodes do not forward its packets, those with an
/// endpoint stand, as long as there is any: elsewhere the traffic would be dropped. Of these the Service's labels come first, then what its
/// group prefers, then the hash.
fn candidates<'a>(picture: &'a PlanInput<'_>, of: &Vip<'_>) -> Box<dyn Iterator<Item = (&'a str, &'a Candidate)> + 'a> {
    let vip = of.ip;
    // An affinity says nothing where the address is shared.
    let is_alone = of.users.len() == 1;
    let has_room = has_room(&of.users);
    let asks = |service: &Announced| {
        let needs_endpoints =
            service.is_traffic_local && !(has_room && of.forwarding.is_reliable(picture.groups, service));
        needs_endpoints || (service.is_drawn_to_endpoints && is_alone)
    };
    // As with `heeds_labels`, all agents must elect among the same nodes.
    let recorded = recorded_selector(picture, of);
    let recorded = recorded.filter(|_| picture.others().all(|it| !it.ignores_recorded_selectors));
    let is_near = move |(name, it): &(&str, &Candidate)| {
        picture.is_near(name, it, vip) && recorded.is_none_or(|selector| picture.groups.selects(selector, name))
    };
    let ranking = of.heeds_labels.then(|| ranking(picture, of)).flatten();
    let place = move |name: &str| ranking.map_or(Some(0), |ranking| ranking.place(name));
    let users = of.users.iter().filter(|_| is_alone && of.heeds_labels);
    let labels: Vec<(SmolStr, SmolStr)> = users
        .flat_map(|service| service.preferred_labels.iter().cloned())
        .collect();
    if of.users.iter().any(|service| asks(service)) {
        let all = picture.candidates.iter().map(|(name, it)| (name.as_str(), it));
        let mut served: Vec<_> = all.filter(is_near).filter(|(name, _)| place(name).is_some()).collect();
        of.retain_served(&mut served, |(name, _)| name, asks);
        election::sort(&mut served, |(name, _)| name, vip);
        // The order by the hash stays among equals.
        served.sort_by_key(|(name, _)| (!is_preferred(picture, name, &labels), place(name)));
        return Box::new(served.into_iter());
    }
    let with_candidate = |name| Some((name, picture.candidates.get(name)?));
    let all: Box<dyn Iterator<Item = &str>> = match ranking {
        Some(ranking) => Box::new(ranking.of(vip)),
        None => Box::new(picture.orders.of(vip)),
    };
    if labels.is_empty() {
        return Box::new(all.filter_map(with_candidate).filter(is_near));
    }
    let preferred = picture.groups.nodes_with(&labels).filter(|name| place(name).is_some());
    let mut preferred: Vec<&str> = preferred.collect();
    election::sort(&mut preferred, |name| name, vip);
    preferred.sort_by_key(|name| place(name));
    let others = all.filter(move |name| !is_preferred(picture, name, &labels));
    let all = preferred.into_iter().chain(others);
    Box::new(all.filter_map(with_candidate).filter(is_near))
}

/// Whether the kernel's table has room for all ports of the Services that share a VIP.
fn has_room(users: &[&Announced]) -> bool {
    users.iter().map(|service| service.ports.len()).sum::<usize>() <= crds::slim::MOST_PORTS
}

/// Cause why packets of a Service with `externalTrafficPolicy: Local` reach none of its Pods from this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutOfReach {
    /// The address is here for another Service, and packets are not forwarded.
    NoCommonNode,
    /// All Pods are on nodes outside the subnet of the local address.
    OtherSubnet,
}

/// The Services whose Pods get no packets from this node, though it announces their address by this plan.
pub fn out_of_reach(picture: &PlanInput<'_>, plan: &Plan) -> BTreeMap<(IpAddr, crds::ServiceKey), OutOfReach> {
    let mut found = BTreeMap::new();
    for (ip, verdict) in &plan.verdicts {
        if !matches!(verdict, Verdict::Local(_) | Verdict::Routed(_)) {
            continue;
        }
        let is_far = |node: &SmolStr| {
            let node = picture.candidates.get(node.as_str());
            node.is_some_and(|node| !node.addresses.is_empty() && node.address_near(*ip).is_none())
        };
        let users: Vec<_> = picture.services.users(*ip).map(|(_, service)| service).collect();
        let is_shared = users.len() > 1;
        let is_forwarded = |service| has_room(&users) && picture.forwarding().forwards(picture.groups, service);
        for (key, service) in picture.services.users(*ip) {
            if !service.is_traffic_local || service.endpoint_nodes.is_empty() || service.has_endpoint_on(picture.node) {
                continue;
            }
            if matches!(verdict, Verdict::Local(_)) && service.endpoint_nodes.iter().all(is_far) {
                found.insert((*ip, key.clone()), OutOfReach::OtherSubnet);
            } else if is_shared && !is_forwarded(service) {
                found.insert((*ip, key.clone()), OutOfReach::NoCommonNode);
            }
        }
    }
    found
}

/// Whether a node has the labels that a Service prefers. None are preferred by none.
fn is_preferred(picture: &PlanInput<'_>, node: &str, labels: &[(SmolStr, SmolStr)]) -> bool {
    !labels.is_empty() && picture.groups.has_labels(node, labels)
}

/// The nodes that the group of a VIP selects; `None` if it treats all alike.
fn ranking<'a>(picture: &PlanInput<'a>, of: &Vip<'_>) -> Option<&'a Ranking> {
    let mut pooled = of.users.iter();
    let pooled = pooled.find_map(|service| pool_of(picture.groups, service, of.ip));
    let elsewhere = || {
        let mut names = of.users.iter().flat_map(|service| &service.groups);
        names.find(|name| picture.groups.get(name.as_str()).is_some_and(Group::is_elsewhere))
    };
    match pooled {
        Some((name, ..)) => picture.groups.ranking(name),
        None => picture.groups.ranking(elsewhere()?),
    }
}

/// Whether no group contains an address of a Service: its group was deleted, is invalid, or has other pools now.
pub(crate) fn is_ungrouped(groups: &Groups, service: &Announced, ip: IpAddr) -> bool {
    let mut named = service.groups.iter().filter_map(|name| groups.get(name.as_str()));
    pool_of(groups, service, ip).is_none() && !named.any(Group::is_elsewhere)
}

/// The last `nodeSelector` of a VIP that no group contains.
fn recorded_selector<'a>(picture: &PlanInput<'a>, of: &Vip<'_>) -> Option<&'a Selector> {
    let mut recorded = picture
        .services
        .users(of.ip)
        .flat_map(|(_, service)| &service.node_selectors);
    let (_, selector) = recorded.find(|(ip, _)| *ip == of.ip)?;
    let mut users = of.users.iter();
    users
        .all(|service| is_ungrouped(picture.groups, service, of.ip))
        .then_some(selector)
}

/// Returns whether a node may route a VIP, by the `nodeSelector` of its group.
fn selected_nodes<'a>(picture: &PlanInput<'a>, of: &Vip<'_>) -> impl Fn(&str) -> bool + use<'a> {
    let (groups, ranking, recorded) = (picture.groups, ranking(picture, of), recorded_selector(picture, of));
    move |name| {
        ranking.is_none_or(|ranking| ranking.place(name).is_some())
            && recorded.is_none_or(|selector| groups.selects(selector, name))
    }
}

/// The last `nodeSelector` of a VIP of a Service, if no group contains it.
pub fn selector_of<'a>(groups: &Groups, service: &'a Announced, vip: IpAddr) -> Option<&'a Selector> {
    let (_, selector) = service.node_selectors.iter().find(|(ip, _)| *ip == vip)?;
    is_ungrouped(groups, service, vip).then_some(selector)
}

/// The name of the group that selects the nodes for a VIP of a Service.
pub fn group_of<'a>(groups: &'a Groups, service: &'a Announced, vip: IpAddr) -> Option<&'a str> {
    let pooled = pool_of(groups, service, vip).map(|(name, ..)| name);
    pooled.or_else(|| service.groups.first().map(SmolStr::as_str))
}

/// Explains to users that no node may announce an address.
pub fn not_selected(ip: IpAddr, service: &Announced) -> String {
    let groups = service.groups.join(", ");
    format!(
        "the nodeSelector of ServiceGroup {groups} selects no running node that could announce {ip}. Add its labels to a node, or change \
         the nodeSelector"
    )
}

/// Announces, unless the address was never announced and somebody might have it.
fn settle(picture: &PlanInput<'_>, of: &Vip<'_>, placed: Placed) -> Verdict {
    let VipAddress { link, ip, .. } = placed.address;
    if let Some(mac) = picture.findings.refuted(link, ip) {
        return Verdict::Taken(placed, mac);
    }
    let pool = || {
        let mut users = of.users.iter();
        users.find_map(|service| pool_of(picture.groups, service, ip))
    };
    let is_clear = !picture.config.detects_conflicts
        || of.was_announced()
        || pool().is_some_and(|(_, group, _)| skips_dad(group, Family::of(ip)));
    let target = picture.kernel.link(link).and_then(|link| Target::new(link, ip));
    let Some(target) = target.filter(|_| !is_clear) else {
        return Verdict::Local(placed);
    };
    let known = picture.kernel.addresses_on(link).find(|known| known.ip == ip);
    match known {
        Some(known) if known.is_ours => return Verdict::Local(placed),
        // The node's own, which the pool contains, or put there by hand.
        Some(_) => return Verdict::Taken(placed, target.mac),
        None => {}
    }
    match picture.findings.of(link, ip) {
        Some(Finding::Free) => Verdict::Local(placed),
        Some(Finding::Taken(mac)) => Verdict::Taken(placed, mac),
        None => Verdict::Unclear(placed),
    }
}

/// Whether nobody is asked about the addresses of a group. The annotation of that name is for people to read: if it were believed, an
/// author could take any host's address.
fn skips_dad(group: &Group, family: Family) -> bool {
    family == Family::V6 && group.skip_ipv6_dad
}

fn routed(picture: &PlanInput<'_>, of: &Vip<'_>, prefix_len: u8) -> Verdict {
    let vip = of.ip;
    if picture
        .candidates
        .get(picture.node)
        .is_none_or(|this| this.is_withdrawn)
    {
        return Verdict::Nobody(Reason::Withdrawn);
    }
    let is_selected = selected_nodes(picture, of);
    if !is_selected(picture.node) || !of.is_routed_by(picture.node) {
        let others = picture.candidates.iter().filter(|(_, other)| !other.is_withdrawn);
        let mut selected = others.filter(|(name, _)| is_selected(name)).peekable();
        return Verdict::Nobody(if selected.peek().is_none() {
            Reason::NotSelected
        } else if selected.any(|(name, _)| of.is_routed_by(name)) {
            Reason::EndpointElsewhere
        } else {
            Reason::NoEndpoint
        });
    }
    let Some(link) = picture.kernel.link_named(&picture.config.dummy) else {
        return Verdict::Nobody(Reason::NoDummy);
    };
    Verdict::Routed(Placed {
        address: picture
            .config
            .routed_addresses
            .routed(VipAddress::routed(link.index, vip, prefix_len)),
        interface: link.name.as_str().into(),
    })
}

/// Prefix length of a routed VIP that is in no pool: of a group that is gone or has none of its own. The widest that
/// is safe is the address alone.
fn prefix_elsewhere(picture: &PlanInput<'_>, of: &Vip<'_>) -> u8 {
    let family = Family::of(of.ip);
    let names = of.users.iter().flat_map(|service| &service.groups);
    let mut groups = names.filter_map(|name| picture.groups.get(name.as_str()));
    let elsewhere = groups.find(|group| group.is_elsewhere());
    elsewhere.map_or(family.bits(), |group| group.routed_prefix(family))
}

/// Whether the group of a Service's address leaves the node's ports open on it.
pub fn opens_node_ports(groups: &Groups, service: &Announced, vip: IpAddr) -> bool {
    if let Some((_, group, _)) = pool_of(groups, service, vip) {
        return group.opens_node_ports;
    }
    let mut named = service.groups.iter().filter_map(|name| groups.get(name.as_str()));
    named.any(|group| group.opens_node_ports)
}

/// The group of a VIP, with its name, and the pool: of the groups its Service names, else of any, since a group may have been
/// renamed while its Services kept their addresses.
fn pool_of<'a>(
    groups: &'a BTreeMap<String, Group>,
    service: &Announced,
    vip: IpAddr,
) -> Option<(&'a str, &'a Group, &'a Pool)> {
    let find = |(name, group): (&'a String, &'a Group)| {
        let pool = group.pools().iter().find(|pool| pool.range.contains(vip))?;
        Some((name.as_str(), group, pool))
    };
    // Agents need not know the prefix of a pool of host parts: the record of the Service names the group.
    let follows = |(name, group): (&'a String, &'a Group)| Some((name.as_str(), group, group.following.pool_of(vip)?));
    let named = || {
        service
            .groups
            .iter()
            .filter_map(|name| groups.get_key_value(name.as_str()))
    };
    let fixed = named().chain(groups).find_map(find);
    fixed.or_else(|| named().find_map(follows))
}

#[cfg(test)]
mod tests {
    use crds::{ServiceGroupSpec, ServiceKey};
    use proptest::prelude::*;
    use serde_json::json;

    use super::interfaces::interfaces;
    use super::*;
    use crate::placement::kernel::{Address, DefaultRoute, Link};

    const NODES: [&str; 3] = [
        "tiny-cilium-master-188-1.k8s.tcinternal",
        "tiny-cilium-worker-188-11.k8s.tcinternal",
        "tiny-cilium-worker-188-12.k8s.tcinternal",
    ];
    const W11: &str = NODES[1];

    /// eth0 (default route, 10.31.188.11/16 and `fd00::11/64`), eth1 (172.16.0.11/24), kube-lb0.
    fn kernel() -> Snapshot {
        let link = |index, name: &str| Link {
            index,
            name: name.into(),
            is_up: true,
            has_carrier: true,
            ..Link::default()
        };
        let address = |link, text: &str| {
            let net: IpNet = text.parse().unwrap();
            Address::new(link, net.addr(), net.prefix_len())
        };
        let route = |family| DefaultRoute {
            family,
            link: 2,
            metric: 0,
        };
        Snapshot {
            links: vec![link(2, "eth0"), link(3, "eth1"), link(9, "kube-lb0")],
            addresses: vec![
                address(2, "10.31.188.11/16"),
                address(2, "fd00::11/64"),
                address(3, "172.16.0.11/24"),
            ],
            default_routes: vec![route(Family::V4), route(Family::V6)],
            ..Snapshot::default()
        }
    }

    struct World {
        node: &'static str,
        groups: Groups,
        candidates: BTreeMap<String, Candidate>,
        orders: Orders,
        kernel: Snapshot,
        config: NodeConfig,
        heard: Verdicts,
        let_go: BTreeSet<Family>,
        uncontested: BTreeSet<IpAddr>,
        findings: Findings,
        reserved: BTreeMap<IpAddr, User>,
    }

    impl World {
        /// Three nodes on one segment, seen from W11; a v1, a v2 local and a v2 remote group.
        fn new() -> Self {
            let candidate = |(name, number): (&&str, u8)| {
                let addresses = [format!("10.31.188.{number}/16"), format!("fd00::{number}/64")];
                let candidate = Candidate {
                    addresses: addresses.map(|text| text.parse().unwrap()).into(),
                    ..Candidate::default()
                };
                ((*name).to_owned(), candidate)
            };
            let group = |spec: &str| {
                serde_saphyr::from_str::<ServiceGroupSpec>(spec)
                    .unwrap()
                    .parse()
                    .unwrap()
            };
            Self {
                node: W11,
                groups: Groups::new(
                    BTreeMap::from([
                        (
                            "v1".to_owned(),
                            group(
                                "{announce: Auto, local: {v4pools: [{pool: 10.31.188.64/26, subnet: 10.31.188.64/26, aggregation: /32}, {pool: 10.189.0.0/16, subnet: 10.189.0.0/16, aggregation: /32}, {pool: 10.190.0.0/16, subnet: 10.190.0.0/16}]}}",
                            ),
                        ),
                        (
                            "local".to_owned(),
                            group("local: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24}}"),
                        ),
                        (
                            "remote".to_owned(),
                            group("remote: {v6pool: {pool: 'fd00:9::/64', subnet: 'fd00:9::/64'}}"),
                        ),
                    ]),
                    BTreeMap::new(),
                ),
                candidates: NODES.iter().zip([1, 11, 12]).map(candidate).collect(),
                orders: Orders::among(NODES.map(ToOwned::to_owned).iter()),
                heard: Verdicts::new(),
                let_go: BTreeSet::new(),
                uncontested: BTreeSet::new(),
                findings: Findings::default(),
                reserved: BTreeMap::new(),
                kernel: kernel(),
                config: NodeConfig::read(&serde_json::from_value(json!({})).unwrap()).unwrap(),
            }
        }

        /// The same, of nodes that do not forward packets to each other.
        fn apart(mut self) -> Self {
            for candidate in self.candidates.values_mut() {
                candidate.is_apart = true;
            }
            self
        }

        fn judge(&self, group: &str, vip: &str) -> Verdict {
            self.judge_service(&Announced {
                vips: [vip.parse().unwrap()].into(),
                groups: [group.into()].into(),
                ..Announced::default()
            })
        }

        fn judge_service(&self, service: &Announced) -> Verdict {
            let services = BTreeMap::from([(ServiceKey::new("default", "web"), service.clone())]);
            self.plan(&services).verdicts.into_values().next().unwrap()
        }

        fn plan(&self, services: &BTreeMap<ServiceKey, Announced>) -> Plan {
            plan(&self.picture(&services.clone().into_iter().collect()))
        }

        fn picture<'a>(&'a self, services: &'a Services) -> PlanInput<'a> {
            PlanInput {
                node: self.node,
                services,
                groups: &self.groups,
                candidates: &self.candidates,
                orders: &self.orders,
                heard: &self.heard,
                let_go: &self.let_go,
                uncontested: &self.uncontested,
                kernel: &self.kernel,
                config: &self.config,
                findings: &self.findings,
                reserved: &self.reserved,
            }
        }
    }

    fn shown(verdict: &Verdict) -> String {
        match verdict {
            Verdict::Local(p) => format!("local {}/{} {}", p.address.ip, p.address.prefix_len, p.interface),
            Verdict::Routed(p) => format!("routed {}/{} {}", p.address.ip, p.address.prefix_len, p.interface),
            Verdict::Unclear(p) => format!("unclear {} {}", p.address.ip, p.interface),
            Verdict::Taken(p, mac) => format!("taken {} {} {}", p.address.ip, p.interface, mac[5]),
            Verdict::Other(node) => format!("other {node}"),
            Verdict::Nobody(reason) => format!("nobody {reason:?}"),
        }
    }

    #[test]
    fn interfaces_that_hold_no_address_say_why() {
        let left_out = |local: &str, change: &dyn Fn(&mut Snapshot)| {
            let mut kernel = kernel();
            change(&mut kernel);
            let config = NodeConfig::read(&serde_json::from_value(json!({"localInterface": local})).unwrap()).unwrap();
            let left_out = left_out(&kernel, &config).into_iter();
            let left_out = left_out.map(|(link, why)| format!("{}: {why}", link.name));
            left_out.collect::<Vec<_>>()
        };
        let no_route =
            "eth1: localInterface is default, no default route leads there, and it has no address of the Node";
        assert_eq!(left_out("default", &|_| ()), [no_route]);
        assert_eq!(
            left_out("^eth1$", &|_| ()),
            ["eth0: localInterface \"^eth1$\" does not match it"]
        );
        assert_eq!(left_out("^eth", &|_| ()), [""; 0]);
        for (change, why) in [
            (
                &(|kernel: &mut Snapshot| kernel.links[1].is_up = false) as &dyn Fn(&mut Snapshot),
                "it is down",
            ),
            (&|kernel| kernel.links[1].has_carrier = false, "it has no carrier"),
            (
                &|kernel| kernel.addresses.truncate(2),
                "the node has no address with a subnet on it",
            ),
            (
                &|kernel| {
                    kernel.links[0].kind = "bridge".into();
                    kernel.links[1].master = Some(2);
                },
                "it is a part of eth0",
            ),
        ] {
            assert_eq!(left_out("^eth", change), [format!("eth1: {why}")]);
        }
    }

    #[test]
    fn a_vip_of_the_nodes_subnet_is_local_to_one_node_with_the_interfaces_mask() {
        let world = World::new();
        assert_eq!(shown(&world.judge("v1", "10.31.188.64")), "local 10.31.188.64/16 eth0");
        assert_eq!(shown(&world.judge("v1", "10.31.188.65")), format!("other {}", NODES[0]));
    }

    #[test]
    fn a_vip_of_another_subnet_is_routed_by_every_node_with_the_pools_aggregation() {
        for node in NODES {
            let world = World { node, ..World::new() };
            assert_eq!(shown(&world.judge("v1", "10.189.0.0")), "routed 10.189.0.0/32 kube-lb0");
            assert_eq!(shown(&world.judge("v1", "10.190.0.7")), "routed 10.190.0.7/16 kube-lb0");
            assert_eq!(
                shown(&world.judge("remote", "fd00:9::1")),
                "routed fd00:9::1/64 kube-lb0"
            );
        }
    }

    #[test]
    fn a_v2_local_group_is_announced_by_nobody_where_no_node_has_its_subnet() {
        assert_eq!(shown(&World::new().judge("local", "10.9.0.1")), "nobody NoSubnet");
    }

    #[test]
    fn one_node_with_the_subnet_makes_it_local_for_all() {
        let mut world = World::new();
        let rack = "10.189.0.9/16".parse().unwrap();
        let w12 = world.candidates.get_mut(NODES[2]).unwrap();
        w12.addresses.insert(rack);
        assert_eq!(shown(&world.judge("v1", "10.189.0.0")), format!("other {}", NODES[2]));
    }

    #[test]
    fn a_node_that_withdraws_stands_for_nothing() {
        let mut world = World::new();
        world.candidates.get_mut(W11).unwrap().is_withdrawn = true;
        assert_eq!(shown(&world.judge("v1", "10.31.188.64")), format!("other {}", NODES[2]));
        assert_eq!(shown(&world.judge("v1", "10.189.0.0")), "nobody Withdrawn");
        world.candidates.remove(NODES[2]);
        world.candidates.remove(NODES[0]);
        assert_eq!(shown(&world.judge("local", "10.9.0.1")), "nobody NoSubnet");
    }

    #[test]
    fn a_group_that_is_gone_leaves_its_vips_announced() {
        let mut world = World::new();
        world.groups = Groups::default();
        assert_eq!(shown(&world.judge("v1", "10.31.188.64")), "local 10.31.188.64/16 eth0");
        assert_eq!(shown(&world.judge("v1", "10.189.0.0")), "routed 10.189.0.0/32 kube-lb0");
        let service = Announced {
            vips: ["10.189.0.0".parse().unwrap()].into(),
            pool_type: Some(Announce::Local),
            ..Announced::default()
        };
        assert_eq!(shown(&world.judge_service(&service)), "nobody NoSubnet");
    }

    /// One group of each kind with these rules for nodes: the master is in zone a, and the workers are in zone b.
    fn with_rules(node: &'static str, rules: &str) -> World {
        let group = |pools: &str| {
            let spec = format!("{{{pools}, {rules}}}");
            serde_saphyr::from_str::<ServiceGroupSpec>(&spec)
                .unwrap()
                .parse()
                .unwrap()
        };
        let local = "local: {v4pool: {pool: 10.31.188.0/24, subnet: 10.31.0.0/16}}";
        let remote = "remote: {v4pool: {pool: 10.189.0.0/16, subnet: 10.189.0.0/16, aggregation: /32}}";
        let groups = [("local".to_owned(), group(local)), ("remote".to_owned(), group(remote))];
        let labels = NODES.iter().zip(["a", "b", "b"]).map(|(node, zone)| {
            let labels = [("zone", zone), ("name", *node)].map(|(name, value)| (name.to_owned(), value.to_owned()));
            ((*node).to_owned(), LabelDigests::of(&labels.into()))
        });
        World {
            node,
            groups: Groups::new(groups.into(), labels.collect()),
            ..World::new()
        }
    }

    /// The owner of each VIP, on which all nodes agree.
    fn owners(world: impl Fn(&'static str) -> World, service: &Announced) -> Vec<&'static str> {
        let owner = |last: u8| {
            let vip = IpAddr::from([10, 31, 188, last]);
            let service = Announced {
                vips: [vip].into(),
                groups: ["local".into()].into(),
                ..service.clone()
            };
            let verdicts = NODES.map(|node| world(node).judge_service(&service));
            let owner = NODES
                .iter()
                .zip(&verdicts)
                .find(|(_, verdict)| matches!(verdict, Verdict::Local(_)));
            let owner = owner.map_or("nobody", |(node, _)| *node);
            for (node, verdict) in NODES.iter().zip(&verdicts).filter(|(node, _)| **node != owner) {
                let expected = if owner == "nobody" {
                    Verdict::Nobody(Reason::NotSelected)
                } else {
                    Verdict::Other(owner.to_owned())
                };
                assert_eq!(*verdict, expected, "{vip} at {node}");
            }
            owner
        };
        (64..84).map(owner).collect()
    }

    #[test]
    fn selected_and_preferred_nodes_announce_local_vips() {
        let [master, w11, w12] = NODES;
        let any = owners(|node| with_rules(node, "disabled: false"), &Announced::default());
        let all = BTreeSet::from(NODES);
        assert_eq!(any.iter().copied().collect::<BTreeSet<_>>(), all);
        let preference =
            |weight: u8, label: &str| format!("{{weight: {weight}, preference: {{matchLabels: {{{label}}}}}}}");
        let (a, b) = (preference(10, "zone: a"), preference(10, "zone: b"));
        let w12_more = preference(1, &format!("name: {w12}"));
        let both = &BTreeSet::from([w11, w12]);
        for (rules, expected) in [
            (
                "nodeSelector: {matchLabels: {zone: a}}".to_owned(),
                &BTreeSet::from([master]),
            ),
            ("nodeSelector: {matchLabels: {zone: b}}".to_owned(), both),
            ("nodeSelector: {}".to_owned(), &all),
            (
                "nodeSelector: {matchLabels: {zone: c}}".to_owned(),
                &BTreeSet::from(["nobody"]),
            ),
            (format!("preferredNodes: [{a}]"), &BTreeSet::from([master])),
            (format!("preferredNodes: [{b}]"), both),
            (format!("preferredNodes: [{b}, {w12_more}]"), &BTreeSet::from([w12])),
            (format!("preferredNodes: [{}]", preference(1, "zone: c")), &all),
        ] {
            let now = owners(|node| with_rules(node, &rules), &Announced::default());
            assert_eq!(now.iter().copied().collect::<BTreeSet<_>>(), *expected, "{rules}");
            // VIPs that need not move stay.
            for (before, now) in any.iter().zip(&now) {
                assert!(before == now || !expected.contains(before), "{rules}");
            }
        }
    }

    #[test]
    fn a_service_prefers_nodes_by_their_labels_among_those_that_its_group_selects() {
        let [master, w11, w12] = NODES;
        let selector = "nodeSelector: {matchLabels: {zone: b}}";
        for (rules, labels, expected) in [
            ("disabled: false", vec![("name", master)], BTreeSet::from([master])),
            (
                "disabled: false",
                vec![("zone", "b"), ("name", w12)],
                BTreeSet::from([w12]),
            ),
            (
                "disabled: false",
                vec![("zone", "a"), ("name", w12)],
                BTreeSet::from(NODES),
            ),
            (selector, vec![("name", master)], BTreeSet::from([w11, w12])),
            (selector, vec![("name", w11)], BTreeSet::from([w11])),
        ] {
            let preferred = labels.iter().map(|(name, value)| ((*name).into(), (*value).into()));
            let mut service = Announced {
                preferred_labels: preferred.collect(),
                ..Announced::default()
            };
            let now = owners(|node| with_rules(node, rules), &service);
            assert_eq!(now.into_iter().collect::<BTreeSet<_>>(), expected, "{rules} {labels:?}");
            // Endpoints come first if the traffic policy requires one on the node.
            service.is_traffic_local = true;
            service.endpoint_nodes = [w11.into()].into();
            let now = owners(|node| with_rules(node, rules).apart(), &service);
            assert_eq!(now.into_iter().collect::<BTreeSet<_>>(), BTreeSet::from([w11]));
            let now = owners(|node| with_rules(node, rules), &service);
            assert_eq!(now.into_iter().collect::<BTreeSet<_>>(), expected);
        }
    }

    /// A Service of a group that is gone, and selected the nodes of a zone.
    fn of_deleted_group(vip: &str, zone: &'static str) -> Announced {
        let vip = vip.parse().unwrap();
        Announced {
            vips: [vip].into(),
            groups: ["deleted".into()].into(),
            node_selectors: [(vip, Arc::new([("zone", zone)].into_iter().collect()))].into(),
            announcers: [(vip, W11.into())].into(),
            ..Announced::default()
        }
    }

    #[test]
    fn address_without_a_group_stays_on_the_recorded_nodes() {
        let mut world = with_rules(W11, "disabled: false");
        let owners = |world: &World| -> BTreeSet<String> {
            let services = (1..40).map(|last| of_deleted_group(&format!("10.31.7.{last}"), "a"));
            services.map(|service| shown(&world.judge_service(&service))).collect()
        };
        assert_eq!(owners(&world), [format!("other {}", NODES[0])].into());

        let routed = |zone| shown(&world.judge_service(&of_deleted_group("198.18.0.1", zone)));
        assert_eq!(routed("a"), "nobody EndpointElsewhere");
        assert_eq!(routed("b"), "routed 198.18.0.1/32 kube-lb0");

        world.candidates.get_mut(NODES[2]).unwrap().ignores_recorded_selectors = true;
        assert!(owners(&world).len() > 1, "all elect as the old agent does");
    }

    #[test]
    fn address_has_no_successor_if_no_other_node_is_selected() {
        let mut world = with_rules(NODES[0], "disabled: false");
        world.candidates.remove(NODES[0]);
        for (vip, interface) in [("10.31.7.1", "eth0"), ("198.18.0.1", "kube-lb0")] {
            let link = world.kernel.link_named(interface).unwrap().index;
            let held = [Address::new(link, vip.parse().unwrap(), 32)];
            for (zone, expected) in [("a", 1), ("b", 0)] {
                let services = [(ServiceKey::new("default", "web"), of_deleted_group(vip, zone))];
                let orphans = without_successor(&world.picture(&services.into_iter().collect()), &held);
                assert_eq!(orphans.len(), expected, "{vip} in zone {zone}");
            }
            assert!(without_successor(&world.picture(&Services::default()), &held).is_empty());
        }
    }

    #[test]
    fn while_one_agent_ignores_selectors_all_do() {
        let any = owners(|node| with_rules(node, "disabled: false"), &Announced::default());
        let selector = "nodeSelector: {matchLabels: {zone: a}}";
        for (standing, is_withdrawn, counts) in [
            (Standing::Member, false, true),
            (Standing::Departed(Since::Lately), false, true),
            (Standing::Departed(Since::LongAgo), false, false),
            (Standing::Member, true, false),
        ] {
            let world = |node| {
                let mut world = with_rules(node, selector);
                let old = Candidate {
                    ignores_selectors: true,
                    addresses: ["10.31.188.99/16".parse().unwrap()].into(),
                    standing,
                    is_withdrawn,
                    ..Candidate::default()
                };
                world.candidates.insert("old".into(), old);
                world
            };
            let service = Announced {
                preferred_labels: [("zone".into(), "a".into())].into(),
                ..Announced::default()
            };
            let now = owners(world, &service);
            let expected = if counts { any.clone() } else { vec![NODES[0]; any.len()] };
            assert_eq!(now, expected, "{standing:?} {is_withdrawn}");
        }
    }

    #[test]
    fn only_selected_nodes_route() {
        for (rules, expected) in [
            (
                "nodeSelector: {matchLabels: {zone: b}}",
                "routed 10.189.0.1/32 kube-lb0",
            ),
            ("nodeSelector: {matchLabels: {zone: a}}", "nobody EndpointElsewhere"),
            ("nodeSelector: {matchLabels: {zone: c}}", "nobody NotSelected"),
            (
                "preferredNodes: [{weight: 1, preference: {matchLabels: {zone: a}}}]",
                "routed 10.189.0.1/32 kube-lb0",
            ),
        ] {
            assert_eq!(
                shown(&with_rules(W11, rules).judge("remote", "10.189.0.1")),
                expected,
                "{rules}"
            );
        }
    }

    #[test]
    fn a_thousand_nodes_agree_on_one_owner_and_few_vips_move_when_nodes_change() {
        const SIZE: u16 = 1_000;
        let name = |index: u16| format!("node{index}");
        let preferred = "[{weight: 5, preference: {matchLabels: {zone: z1}}}, {weight: 3, preference: {matchLabels: {disk: fast}}}]";
        let spec = format!(
            "{{local: {{v4pool: {{pool: 10.31.255.0/24, subnet: 10.31.0.0/16}}}}, preferredNodes: {preferred}, \
             nodeSelector: {{matchExpressions: [{{key: zone, operator: NotIn, values: [z0]}}]}}}}"
        );
        let group: Group = serde_saphyr::from_str::<ServiceGroupSpec>(&spec)
            .unwrap()
            .parse()
            .unwrap();
        // Of ten zones the first is excluded and the second preferred, most of all its nodes with a fast disk.
        let labels = (0..SIZE).map(|index| {
            let disk = if index % 4 == 1 { "fast" } else { "slow" };
            let labels = [("zone", format!("z{}", index % 10)), ("disk", disk.to_owned())];
            let labels = labels.map(|(name, value)| (name.to_owned(), value));
            (name(index), LabelDigests::of(&labels.into()))
        });
        let groups = Groups::new([("local".to_owned(), group)].into(), labels.collect());
        let candidates: BTreeMap<String, Candidate> = (0..SIZE)
            .map(|index| {
                let [high, low] = (index + 1).to_be_bytes();
                let candidate = Candidate {
                    addresses: [IpNet::new(IpAddr::from([10, 31, high, low]), 16).unwrap()].into(),
                    ..Candidate::default()
                };
                (name(index), candidate)
            })
            .collect();
        let services: Services = (0..100)
            .map(|last| {
                let service = Announced {
                    vips: [IpAddr::from([10, 31, 255, last])].into(),
                    groups: ["local".into()].into(),
                    ..Announced::default()
                };
                (ServiceKey::new("default", format!("s{last}")), service)
            })
            .collect();
        let usual = World::new();
        let config = NodeConfig {
            detects_conflicts: false,
            ..usual.config.clone()
        };
        let orders = Orders::among(candidates.keys());
        let elect = |node: &str, candidates: &BTreeMap<String, Candidate>| -> BTreeMap<IpAddr, String> {
            let picture = PlanInput {
                node,
                groups: &groups,
                candidates,
                orders: &orders,
                config: &config,
                ..usual.picture(&services)
            };
            let verdicts = plan(&picture).verdicts.into_iter();
            let owner = |verdict| match verdict {
                Verdict::Local(_) => node.to_owned(),
                Verdict::Other(owner) => owner,
                other => panic!("{node}: {other:?}"),
            };
            verdicts.map(|(ip, verdict)| (ip, owner(verdict))).collect()
        };
        let before = elect("node0", &candidates);
        assert!(
            (1..SIZE)
                .step_by(7)
                .all(|index| elect(&name(index), &candidates) == before)
        );
        // The best nodes are those of zone 1 with a fast disk: 1, 21, 41, …
        let best: BTreeSet<String> = (1..SIZE).step_by(20).map(name).collect();
        let owners: BTreeSet<String> = before.values().cloned().collect();
        assert!(owners.is_subset(&best) && owners.len() > best.len() / 2, "{owners:?}");
        for lost in best.iter().take(5) {
            let mut candidates = candidates.clone();
            candidates.remove(lost);
            let after = elect("node0", &candidates);
            for (ip, owner) in &before {
                assert_eq!(after[ip] == *owner, owner != lost, "{ip}");
            }
        }
        // An ordinary node matters to none.
        let mut fewer = candidates.clone();
        fewer.remove("node2");
        assert_eq!(elect("node0", &fewer), before);
    }

    #[test]
    fn traffic_policy_local_leaves_a_routed_vip_to_nodes_with_endpoints() {
        let mut service = Announced {
            vips: ["10.189.0.0".parse().unwrap()].into(),
            groups: ["v1".into()].into(),
            is_traffic_local: true,
            ..Announced::default()
        };
        assert_eq!(shown(&World::new().judge_service(&service)), "nobody NoEndpoint");
        service.endpoint_nodes = [W11.into()].into();
        assert_eq!(
            shown(&World::new().judge_service(&service)),
            "routed 10.189.0.0/32 kube-lb0"
        );
    }

    #[test]
    fn traffic_policy_local_elects_among_nodes_with_endpoints_unless_nodes_forward_packets_to_them() {
        let mut service = Announced {
            vips: ["10.31.188.64".parse().unwrap()].into(),
            groups: ["v1".into()].into(),
            is_traffic_local: true,
            ..Announced::default()
        };
        let (mine, its) = ("local 10.31.188.64/16 eth0", format!("other {}", NODES[0]));
        assert_eq!(shown(&World::new().apart().judge_service(&service)), mine);
        service.endpoint_nodes = [NODES[0].into()].into();
        assert_eq!(shown(&World::new().apart().judge_service(&service)), its);
        assert_eq!(shown(&World::new().judge_service(&service)), mine);

        let port = |protocol| slice::Port {
            name: "p".into(),
            protocol,
            port: 80,
        };
        for (protocol, expected) in [(slice::TCP, mine), (slice::UDP, &*its), (132, &*its)] {
            let service = Announced {
                ports: [port(slice::TCP), port(protocol)].into(),
                ..service.clone()
            };
            assert_eq!(shown(&World::new().judge_service(&service)), expected, "{protocol}");
        }
        for (count, expected) in [(1_000, mine), (1_001, &*its)] {
            let service = Announced {
                ports: vec![port(slice::TCP); count].into(),
                ..service.clone()
            };
            assert_eq!(shown(&World::new().judge_service(&service)), expected, "{count} ports");
        }
        let mut world = World::new();
        let spec = "{directServerReturn: false, local: {v4pool: {pool: 10.31.188.64/26, subnet: 10.31.188.64/26}}}";
        let group = serde_saphyr::from_str::<ServiceGroupSpec>(spec)
            .unwrap()
            .parse()
            .unwrap();
        world.groups = Groups::new([("v1".to_owned(), group)].into(), BTreeMap::new());
        assert_eq!(
            shown(&world.judge_service(&service)),
            its,
            "the group wants no forwarding"
        );

        for (standing, is_withdrawn, expected) in [
            (Standing::Member, false, &*its),
            (Standing::Departed(Since::LongAgo), false, mine),
            (Standing::Member, true, mine),
        ] {
            let mut world = World::new();
            let old = Candidate {
                addresses: ["10.31.188.99/16".parse().unwrap()].into(),
                is_apart: true,
                standing,
                is_withdrawn,
                ..Candidate::default()
            };
            world.candidates.insert("old".into(), old);
            assert_eq!(
                shown(&world.judge_service(&service)),
                expected,
                "{standing:?} {is_withdrawn}"
            );
        }
    }

    #[test]
    fn pods_that_no_packet_reaches_are_found() {
        let found = |world: &World, nodes: &[&str]| {
            let service = |node: &&str| {
                let service = Announced {
                    vips: ["10.31.188.64".parse().unwrap()].into(),
                    groups: ["v1".into()].into(),
                    is_traffic_local: true,
                    has_endpoints: true,
                    endpoint_nodes: [(*node).into()].into(),
                    ..Announced::default()
                };
                (ServiceKey::new("default", *node), service)
            };
            let services = nodes.iter().map(service).collect();
            let picture = world.picture(&services);
            out_of_reach(&picture, &plan(&picture))
                .into_values()
                .collect::<Vec<_>>()
        };
        let mut world = World::new();
        let both = [world.node, NODES[0]];
        assert_eq!(found(&world, &both), []);
        assert_eq!(found(&World::new().apart(), &both), [OutOfReach::NoCommonNode]);
        assert_eq!(found(&world, &[NODES[0]]), []);
        world.candidates.get_mut(NODES[0]).unwrap().addresses = ["192.0.2.1/24".parse().unwrap()].into();
        assert_eq!(found(&world, &[NODES[0]]), [OutOfReach::OtherSubnet]);
    }

    /// Some nodes by their numbers, as a Service has them: in order, each once.
    fn nodes(numbers: &[usize]) -> Box<[SmolStr]> {
        let nodes: BTreeSet<SmolStr> = numbers.iter().map(|number| NODES[*number].into()).collect();
        nodes.into_iter().collect()
    }

    /// Services that share addresses, lose them, and have each other's as their cluster addresses.
    fn a_change() -> impl Strategy<Value = (u8, Option<Announced>)> {
        let address = |at: usize| -> IpAddr {
            let all = ["10.31.188.64", "10.31.188.65", "10.189.0.0", "10.9.0.1", "fd00:9::1"];
            all[at % all.len()].parse().unwrap()
        };
        let service = (
            prop::collection::vec(0..5_usize, 1..4),
            prop::option::weighted(0.2, 0..5_usize),
            any::<(bool, bool, bool)>(),
            prop::collection::vec(0..3_usize, 0..2),
        );
        let service = service.prop_map(
            move |(vips, cluster_ip, (is_traffic_local, needs_endpoints, drawn), on)| Announced {
                vips: vips.into_iter().map(address).collect(),
                groups: ["v1".into()].into(),
                is_traffic_local,
                needs_endpoints,
                is_drawn_to_endpoints: drawn,
                has_endpoints: !on.is_empty(),
                endpoint_nodes: nodes(&on),
                cluster_ips: cluster_ip.into_iter().map(address).collect(),
                ..Announced::default()
            },
        );
        (0..4_u8, prop::option::weighted(0.8, service))
    }

    proptest! {
        #[test]
        fn what_a_change_touches_decided_alone_is_what_all_decided_anew_is(
            changes in prop::collection::vec(a_change(), 1..12),
        ) {
            let world = World::new();
            let mut services = Services::default();
            let mut kept = Plan::default();
            for (name, service) in changes {
                let key = ServiceKey::new("default", format!("web-{name}"));
                let touched = match service {
                    Some(service) => services.set(key, service),
                    None => services.remove(&key),
                };
                let news = decide(&world.picture(&services), touched.iter().copied());
                kept.revise(&touched, news);
                let anew = plan(&world.picture(&services));
                prop_assert_eq!(&kept.verdicts, &anew.verdicts);
                for watched in anew.watches.keys() {
                    prop_assert!(kept.watches.contains_key(watched), "{:?} is not watched", watched);
                }
            }
            let same = services.iter().map(|(key, service)| (key.clone(), service.clone())).collect();
            prop_assert_eq!(services, same, "what is left of what was forgotten");
        }
    }

    #[test]
    fn interfaces_are_those_of_the_configuration() {
        let kernel = kernel();
        let names = |config: serde_json::Value, family| {
            let config = NodeConfig::read(&serde_json::from_value(config).unwrap()).unwrap();
            let found = interfaces(&kernel, &config, family);
            found
                .into_iter()
                .map(|link| link.name.clone())
                .collect::<Vec<_>>()
                .join(" ")
        };
        assert_eq!(names(json!({}), Family::V4), "eth0");
        assert_eq!(names(json!({"localInterface": "eth"}), Family::V4), "eth0 eth1");
        assert_eq!(names(json!({"localInterface": "eth1$"}), Family::V6), "eth1");
        assert_eq!(
            names(json!({"interfaces": ["eth1", "gone", "eth0"]}), Family::V4),
            "eth0 eth1"
        );
        assert_eq!(
            names(json!({"localInterface": "."}), Family::V4),
            "eth0 eth1",
            "never the dummy"
        );
    }

    #[test]
    fn without_a_default_route_its_last_interface_stands_in_and_then_those_of_the_nodes_addresses() {
        let names = |kernel: &Snapshot| {
            let config = NodeConfig::read(&serde_json::from_value(json!({})).unwrap()).unwrap();
            let of = |family| {
                interfaces(kernel, &config, family)
                    .into_iter()
                    .map(|link| link.name.clone())
            };
            of(Family::V4).chain(of(Family::V6)).collect::<Vec<_>>().join(" ")
        };
        let without_routes = |usual: &mut Usual, own: &str| {
            let mut kernel = kernel();
            kernel.default_routes.clear();
            usual.stand_in(&mut kernel, &[own.parse().unwrap()]);
            names(&kernel)
        };
        let nobodys = "192.0.2.1";
        let mut usual = Usual::default();
        assert_eq!(without_routes(&mut usual, nobodys), "");
        assert_eq!(
            without_routes(&mut usual, "10.31.188.11"),
            "eth0 eth0",
            "for both families"
        );
        usual.stand_in(&mut kernel(), &[]);
        assert_eq!(without_routes(&mut usual, nobodys), "eth0 eth0");
        assert_eq!(without_routes(&mut usual, "172.16.0.11"), "eth0 eth1 eth0 eth1");
        let mut kernel = kernel();
        kernel.default_routes[0].link = 3;
        usual.stand_in(&mut kernel, &[]);
        assert_eq!(
            names(&kernel),
            "eth1 eth0",
            "while there is a route its last interface does not count"
        );
    }

    #[test]
    fn a_default_route_that_appears_takes_no_subnet_with_it() {
        let own = ["10.31.188.11".parse().unwrap()];
        let route = |link, metric| DefaultRoute {
            family: Family::V4,
            link,
            metric,
        };
        let before = kernel();
        for (name, routes) in [
            ("beside the one there was", vec![route(2, 100), route(3, 50)]),
            ("in its place", vec![route(3, 50)]),
        ] {
            // The agent may have started since.
            for mut usual in [Usual::default(), {
                let mut usual = Usual::default();
                usual.stand_in(&mut before.clone(), &own);
                usual
            }] {
                let mut kernel = before.clone();
                kernel.default_routes.retain(|route| route.family == Family::V6);
                kernel.default_routes.extend(&routes);
                usual.stand_in(&mut kernel, &own);
                let offered = offered(&kernel, &World::new().config);
                assert!(
                    offered["eth0"].contains(&"10.31.188.11/16".parse().unwrap()),
                    "{name}: {offered:?}"
                );
                assert!(
                    offered["eth1"].contains(&"172.16.0.11/24".parse().unwrap()),
                    "{name}: {offered:?}"
                );
            }
        }
        // That of a second network that has no address of the Node counts as long as it is there.
        let mut kernel = before.clone();
        kernel.default_routes = vec![route(2, 50), route(3, 100)];
        Usual::default().stand_in(&mut kernel, &[]);
        assert_eq!(offered(&kernel, &World::new().config).len(), 2);
    }

    #[test]
    fn an_interface_without_carrier_offers_nothing() {
        let mut world = World::new();
        assert_eq!(offered(&world.kernel, &world.config)["eth0"].len(), 2);
        world.kernel.links[0].has_carrier = false;
        assert!(offered(&world.kernel, &world.config).is_empty());
    }

    #[test]
    fn a_vip_of_an_interface_that_is_down_is_not_routed_where_nobody_else_is_heard() {
        let mut world = World::new();
        world.candidates.clear();
        world.kernel.links[0].has_carrier = false;
        assert_eq!(shown(&world.judge("v1", "10.31.188.64")), "nobody LinkDown");
    }

    #[test]
    fn services_that_share_an_address_have_one_owner_and_it_serves_all_if_any_node_does() {
        // Of .64 the order is W11, W12, master.
        let service = |is_traffic_local, on: &[usize]| Announced {
            vips: ["10.31.188.64".parse().unwrap(), "10.189.0.0".parse().unwrap()].into(),
            groups: ["v1".into()].into(),
            is_traffic_local,
            endpoint_nodes: nodes(on),
            ..Announced::default()
        };
        let other = |node: usize| format!("other {}", NODES[node]);
        let (mine, routed) = ("local 10.31.188.64/16 eth0", "routed 10.189.0.0/32 kube-lb0");
        for (name, a, b, local, remote) in [
            ("anywhere", service(false, &[]), service(false, &[0]), mine, routed),
            (
                "one is particular",
                service(true, &[0]),
                service(false, &[1]),
                &*other(0),
                "nobody EndpointElsewhere",
            ),
            (
                "both are",
                service(true, &[0, 2]),
                service(true, &[1, 2]),
                &*other(2),
                "nobody EndpointElsewhere",
            ),
            (
                "both are, of different nodes",
                service(true, &[0]),
                service(true, &[1]),
                mine,
                routed,
            ),
            (
                "one has none",
                service(true, &[]),
                service(true, &[2]),
                &*other(2),
                "nobody EndpointElsewhere",
            ),
            (
                "one has none, the other does not mind",
                service(true, &[]),
                service(false, &[]),
                mine,
                routed,
            ),
            (
                "the endpoints of one are on no node",
                service(true, &[]),
                Announced {
                    are_endpoints_nodeless: true,
                    ..service(true, &[])
                },
                mine,
                routed,
            ),
            (
                "neither has any",
                service(true, &[]),
                service(true, &[]),
                mine,
                "nobody NoEndpoint",
            ),
        ] {
            let services = BTreeMap::from([
                (ServiceKey::new("default", "a"), a),
                (ServiceKey::new("default", "b"), b),
            ]);
            let apart = World::new().apart().plan(&services).verdicts;
            assert_eq!(apart.values().map(shown).collect::<Vec<_>>(), [local, remote], "{name}");
            let directed = World::new().plan(&services).verdicts;
            assert_eq!(
                directed.values().map(shown).collect::<Vec<_>>(),
                [mine, remote],
                "{name}"
            );
        }
    }

    #[test]
    fn an_affinity_draws_a_local_address_to_the_endpoints_unless_it_is_shared() {
        let service = Announced {
            vips: ["10.31.188.64".parse().unwrap()].into(),
            groups: ["v1".into()].into(),
            is_drawn_to_endpoints: true,
            endpoint_nodes: [NODES[0].into()].into(),
            ..Announced::default()
        };
        let world = World::new();
        assert_eq!(shown(&world.judge_service(&service)), format!("other {}", NODES[0]));
        let services = BTreeMap::from([
            (ServiceKey::new("default", "a"), service.clone()),
            (ServiceKey::new("default", "b"), service),
        ]);
        for verdict in world.plan(&services).verdicts.values() {
            assert_eq!(shown(verdict), "local 10.31.188.64/16 eth0");
        }
    }

    #[test]
    fn a_service_without_endpoints_is_announced_unless_its_user_says_otherwise() {
        for (needs_endpoints, has_endpoints, expected) in [
            (false, false, "local 10.31.188.64/16 eth0"),
            (true, true, "local 10.31.188.64/16 eth0"),
            (true, false, "nobody NoEndpoint"),
        ] {
            let service = Announced {
                vips: ["10.31.188.64".parse().unwrap()].into(),
                groups: ["v1".into()].into(),
                needs_endpoints,
                has_endpoints,
                ..Announced::default()
            };
            assert_eq!(shown(&World::new().judge_service(&service)), expected);
        }
    }

    #[test]
    fn an_address_that_was_never_announced_is_asked_about_first() {
        let ip: IpAddr = "10.31.188.64".parse().unwrap();
        let (mine, unclear) = ("local 10.31.188.64/16 eth0", "unclear 10.31.188.64 eth0");
        let mut world = World::new();
        world.kernel.links[0].mac = Some([2; 6]);
        assert_eq!(shown(&world.judge("v1", "10.31.188.64")), unclear);
        assert_eq!(shown(&world.judge("v1", "10.189.0.0")), "routed 10.189.0.0/32 kube-lb0");

        world
            .findings
            .answered(std::time::Duration::ZERO, &[(2, ip)], &BTreeMap::from([(ip, [7; 6])]));
        assert_eq!(shown(&world.judge("v1", "10.31.188.64")), "taken 10.31.188.64 eth0 7");
        assert_eq!(
            shown(&world.judge_service(&announced(NODES[0]))),
            mine,
            "it was announced before"
        );
        world
            .findings
            .answered(std::time::Duration::ZERO, &[(2, ip)], &BTreeMap::new());
        assert_eq!(shown(&world.judge("v1", "10.31.188.64")), mine);

        world.findings = Findings::default();
        world.kernel.addresses.push(Address {
            is_ours: true,
            ..Address::new(2, ip, 16)
        });
        assert_eq!(shown(&world.judge("v1", "10.31.188.64")), mine, "this node has it");
        world.kernel.addresses.last_mut().unwrap().is_ours = false;
        assert_eq!(
            shown(&world.judge("v1", "10.31.188.64")),
            "taken 10.31.188.64 eth0 2",
            "it is the node's own"
        );
        world.kernel.addresses.pop();
        world.config.detects_conflicts = false;
        assert_eq!(shown(&world.judge("v1", "10.31.188.64")), mine);
        world.config.detects_conflicts = true;
    }

    #[test]
    fn nobody_is_asked_about_ipv6_addresses_where_their_group_says_so() {
        let mut world = World::new();
        world.kernel.links[0].mac = Some([2; 6]);
        let group = |skips: bool| {
            let spec = format!(
                "local: {{skipIPv6DAD: {skips}, v4pool: {{pool: 10.31.188.0/24, subnet: 10.31.0.0/16}}, v6pool: {{pool: 'fd00::/64', subnet: 'fd00::/64'}}}}"
            );
            serde_saphyr::from_str::<ServiceGroupSpec>(&spec)
                .unwrap()
                .parse()
                .unwrap()
        };
        for node in NODES {
            world.node = node;
            for (vip, may_skip) in [("fd00::64:1", true), ("10.31.188.64", false)] {
                let verdicts = [false, true].map(|skips| {
                    world.groups = Groups::new([("g".to_owned(), group(skips))].into(), BTreeMap::new());
                    world.judge("g", vip)
                });
                let is_owner = matches!(verdicts[0], Verdict::Unclear(_));
                assert_eq!(
                    matches!(verdicts[1], Verdict::Local(_)),
                    is_owner && may_skip,
                    "{verdicts:?}"
                );
            }
        }
    }

    #[test]
    fn two_thousand_vips_are_decided_about_in_a_moment() {
        let mut world = World::new();
        let vips: Vec<IpAddr> = (0..2_000_u16)
            .map(|host| {
                let [high, low] = host.to_be_bytes();
                IpAddr::from([10, 31, high, low])
            })
            .collect();
        world.kernel.addresses.extend(vips.iter().map(|ip| Address {
            is_ours: true,
            ..Address::new(2, *ip, 16)
        }));
        let services = vips.iter().enumerate().map(|(number, ip)| {
            let service = Announced {
                vips: [*ip].into(),
                groups: ["v1".into()].into(),
                announcers: [(*ip, W11.into())].into(),
                ..Announced::default()
            };
            (ServiceKey::new("default", format!("web-{number}")), service)
        });
        let services = services.collect();
        let began = std::time::Instant::now();
        let plan = world.plan(&services);
        println!("2,000 VIPs decided about in {:?}", began.elapsed());
        assert_eq!(plan.verdicts.len(), 2_000);
        // A tenth of a second of computing, on a machine that may be busy with much else.
        assert!(began.elapsed() < std::time::Duration::from_secs(30));
    }

    // Of 10.31.188.64 the order is W11, W12, master.

    fn announced(announcer: &str) -> Announced {
        let vip: IpAddr = "10.31.188.64".parse().unwrap();
        Announced {
            vips: [vip].into(),
            groups: ["v1".into()].into(),
            announcers: [(vip, announcer.into())].into(),
            ..Announced::default()
        }
    }

    fn eth0(node: &str) -> Watched {
        let last = node.rsplit_once('-').unwrap().1;
        Watched {
            node: node.into(),
            link: 2,
            address: format!("10.31.188.{}", last.trim_end_matches(".k8s.tcinternal"))
                .parse()
                .unwrap(),
        }
    }

    #[test]
    fn the_runner_up_watches_the_owner_at_its_address_near_the_vip_and_nobody_else_does() {
        let services = BTreeMap::from([(ServiceKey::new("default", "web"), announced(W11))]);
        for (node, expected) in [(NODES[0], vec![]), (NODES[1], vec![]), (NODES[2], vec![eth0(W11)])] {
            let plan = World { node, ..World::new() }.plan(&services);
            assert_eq!(plan.watches.into_keys().collect::<Vec<_>>(), expected, "{node}");
        }
    }

    #[test]
    fn one_watch_serves_all_vips_of_a_family() {
        let all: Vec<IpAddr> = (64..128).map(|last| IpAddr::from([10, 31, 188, last])).collect();
        let v6 = (0..64).map(|last| IpAddr::from([0xfd00, 0, 0, 0, 0, 0, 9, last]));
        let service = Announced {
            vips: all.into_iter().chain(v6).collect(),
            ..announced(W11)
        };
        let services = BTreeMap::from([(ServiceKey::new("default", "web"), service)]);
        let watches = World::new().plan(&services).watches;
        let shown: Vec<String> = watches.keys().map(|watched| watched.address.to_string()).collect();
        assert_eq!(shown, ["10.31.188.1", "fd00::1", "10.31.188.12", "fd00::12"]);
    }

    #[test]
    fn an_address_in_use_is_announced_by_nobody_whatever_its_service_says() {
        let mut world = World::new();
        for (ip, user) in [("10.31.188.64", User::ApiServer), ("10.189.0.3", User::Node)] {
            world.reserved.insert(ip.parse().unwrap(), user);
        }
        world
            .candidates
            .get_mut(NODES[2])
            .unwrap()
            .addresses
            .insert("10.190.0.9/24".parse().unwrap());
        for (ip, expected) in [
            ("10.31.188.64", "nobody InUse(ApiServer)"),
            ("10.189.0.3", "nobody InUse(Node)"),
            ("10.31.188.1", "nobody InUse(Node)"),
            ("fd00::12", "nobody InUse(Node)"),
            ("10.31.255.255", "nobody InUse(Broadcast)"),
            ("10.190.0.255", "nobody InUse(Broadcast)"),
            ("10.189.7.7", "nobody InUse(ClusterIp)"),
            ("10.31.188.66", "local 10.31.188.66/16 eth0"),
            ("10.189.255.255", "routed 10.189.255.255/32 kube-lb0"),
        ] {
            let vip: IpAddr = ip.parse().unwrap();
            let service = Announced {
                vips: [vip].into(),
                groups: ["v1".into()].into(),
                announcers: [(vip, "x".into())].into(),
                cluster_ips: ["10.189.7.7".parse().unwrap()].into(),
                ..Announced::default()
            };
            assert_eq!(shown(&world.judge_service(&service)), expected, "{ip}");
        }
        // The first address of a subnet is one like any other.
        assert!(!shown(&world.judge("v1", "10.31.0.0")).contains("InUse"));
    }

    #[test]
    fn what_is_heard_of_the_owner_decides_before_gossip_does() {
        let departed = Standing::Departed(Since::Now);
        let lately = Standing::Departed(Since::Lately);
        let long_gone = Standing::Departed(Since::LongAgo);
        let (mine, its) = ("local 10.31.188.64/16 eth0", &*format!("other {W11}"));
        for (name, standing, heard, announcer, expected) in [
            ("well", Standing::Member, Some(Direct::Agent), W11, its),
            ("not watched yet", Standing::Member, None, W11, its),
            ("never heard", Standing::Member, Some(Direct::Unheard), W11, its),
            ("agent killed", Standing::Member, Some(Direct::Node), W11, its),
            ("cut off", Standing::Member, Some(Direct::Silent), W11, mine),
            ("hearsay", departed, Some(Direct::Agent), NODES[2], its),
            ("hearsay for long", long_gone, Some(Direct::Agent), NODES[2], its),
            ("agent killed, given up", lately, Some(Direct::Node), W11, its),
            (
                "agent killed, and not back in time",
                long_gone,
                Some(Direct::Node),
                W11,
                mine,
            ),
            ("a VIP it never had", lately, Some(Direct::Node), NODES[2], mine),
            ("given up, not listened for yet", departed, None, W11, its),
            ("given up, listening", departed, Some(Direct::Unknown), W11, its),
            ("given up and silent", departed, Some(Direct::Silent), W11, mine),
            ("given up and never heard", departed, Some(Direct::Unheard), W11, mine),
            ("long gone", long_gone, None, W11, mine),
        ] {
            let mut world = World {
                node: NODES[2],
                ..World::new()
            };
            world.candidates.get_mut(W11).unwrap().standing = standing;
            world.heard.extend(heard.map(|verdict| (eth0(W11), verdict)));
            assert_eq!(shown(&world.judge_service(&announced(announcer))), expected, "{name}");
        }
    }

    #[test]
    fn a_node_that_is_cut_off_lets_go_of_local_vips_and_keeps_routed_ones() {
        let mut world = World::new();
        world.let_go.insert(Family::V6);
        assert_eq!(shown(&world.judge("v1", "10.31.188.64")), "local 10.31.188.64/16 eth0");
        world.let_go = BTreeSet::from([Family::V4]);
        assert_eq!(shown(&world.judge("v1", "10.31.188.64")), "nobody Isolated");
        world.uncontested.insert("10.31.188.64".parse().unwrap());
        assert!(!matches!(world.judge("v1", "10.31.188.64"), Verdict::Nobody(_)));
        assert_eq!(shown(&world.judge("v1", "10.189.0.0")), "routed 10.189.0.0/32 kube-lb0");
    }

    #[test]
    fn a_silence_on_another_link_in_another_subnet_or_family_moves_nothing() {
        let other_addresses = ["fd00::11", "10.99.0.11"].map(|address| Watched {
            address: address.parse().unwrap(),
            ..eth0(W11)
        });
        for elsewhere in [Watched { link: 3, ..eth0(W11) }].into_iter().chain(other_addresses) {
            let mut world = World {
                node: NODES[2],
                ..World::new()
            };
            world.heard.insert(elsewhere.clone(), Direct::Silent);
            let shown = shown(&world.judge_service(&announced(W11)));
            assert_eq!(shown, format!("other {W11}"), "{elsewhere:?}");
        }
    }

    #[test]
    fn a_member_is_asked_for_its_own_address_and_one_that_departed_for_a_vip_it_announces() {
        let services = BTreeMap::from([(ServiceKey::new("default", "web"), announced(W11))]);
        let own: IpAddr = "10.31.188.11".parse().unwrap();
        for (name, standing, announcer, mac, expected) in [
            ("a member", Standing::Member, W11, true, Some("10.31.188.11")),
            (
                "departed",
                Standing::Departed(Since::Lately),
                W11,
                true,
                Some("10.31.188.64"),
            ),
            (
                "it announces nothing",
                Standing::Departed(Since::Now),
                NODES[0],
                true,
                None,
            ),
            (
                "it does not say its Ethernet address",
                Standing::Member,
                W11,
                false,
                None,
            ),
        ] {
            let mut world = World {
                node: NODES[2],
                ..World::new()
            };
            world.kernel.links[0].mac = Some([2, 0, 0, 0, 0, 12]);
            let w11 = world.candidates.get_mut(W11).unwrap();
            w11.standing = standing;
            w11.macs.extend(mac.then_some((own, [2, 0, 0, 0, 0, 11])));
            world.heard.insert(eth0(W11), Direct::Node);
            let services = if announcer == W11 {
                services.clone()
            } else {
                BTreeMap::from([(ServiceKey::new("default", "web"), announced(announcer))])
            };
            let inquiry = world.plan(&services).watches[&eth0(W11)];
            assert_eq!(
                inquiry.map(|inquiry| inquiry.ip),
                expected.map(|ip| ip.parse().unwrap()),
                "{name}"
            );
            assert!(
                inquiry.is_none_or(|inquiry| inquiry.mac == [2, 0, 0, 0, 0, 11]),
                "{name}"
            );
        }
    }

    #[test]
    fn the_third_listens_for_the_first_as_soon_as_the_second_is_alone_before_it() {
        let services = BTreeMap::from([(ServiceKey::new("default", "web"), announced(W11))]);
        let mut world = World {
            node: NODES[0],
            ..World::new()
        };
        world.candidates.get_mut(W11).unwrap().standing = Standing::Departed(Since::Now);
        assert_eq!(world.plan(&services).watches.len(), 2);
        let w12 = world.candidates.get_mut(NODES[2]).unwrap();
        w12.standing = Standing::Departed(Since::Now);
        world.heard.insert(eth0(W11), Direct::Node);
        world.heard.insert(eth0(NODES[2]), Direct::Silent);
        let plan = world.plan(&services);
        assert_eq!(plan.watches.len(), 2, "both could come back");
        assert_eq!(
            shown(plan.verdicts.values().next().unwrap()),
            format!("other {W11}"),
            "its kernel holds it"
        );
    }
}
