//! The events in the queue of a simulation.

use std::net::IpAddr;
use std::time::Duration;

use crds::Family;
use liveness::detector::IncomingProbe;

use super::scenario::Illness;
use super::topology::Cut;
use super::watches::ApiFault;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SimEvent {
    PollDetector(usize),

    ProbeArrives {
        by: usize,
        at: usize,
        link: usize,
        family: Family,
        kind: SimProbe,
    },
    AnswerArrives {
        to: usize,
        by: usize,
        link: usize,
        family: Family,
        kind: SimAnswer,
    },
    AlertArrives {
        to: usize,
        node: usize,
        silence: Duration,
    },
    /// Gossip on node `at` adds or removes node `about`.
    MembershipUpdate {
        at: usize,
        about: usize,
    },
    MetaUpdate {
        at: usize,
        about: usize,
    },
    /// A step of an agent, and whether it is a full sync.
    Step(usize, bool),
    SendAnnouncement {
        by: usize,
        vip: IpAddr,
        verify_ownership: bool,
    },
    AnnouncementArrives {
        by: usize,
        vip: IpAddr,
    },
    /// An agent reads the announcements of other nodes from its socket.
    ReadClaims(usize),
    /// The agent of this generation checks whether gossip and probes still arrive.
    CheckInbound(usize, u64),
    /// The API server tries to send the watch events that an agent has not received yet.
    FlushWatches(usize),
    /// The agents learn whether their watches work. It repeats until the end of the run.
    ReportWatches,
    /// An agent's deadline, and the end of a pause during its shutdown.
    DeadlineReached(usize),
    ContinueShutdown(usize),
    /// An agent's report reaches the Service.
    ReportArrives(usize),
    SyncService(usize),
    /// The Service is deleted and recreated with the same addresses, while no watch runs.
    RecreateService,
    AddVips,
    /// Creates or deletes the Service that has the routed VIP.
    SetRoutedService(bool),
    /// A frame of a conflict probe.
    SendConflictProbe(usize, Family),
    /// The result of the conflict probe with this number.
    ConflictProbeEnds(usize, u64),
    /// The list of held VIPs with this number reaches a node.
    HolderMessageArrives(usize, u64),
    /// Faults, and their ends.
    SetCut(Cut, bool),
    Disconnect(usize),
    Reconnect(usize),
    /// The links of a node lose or regain their carrier.
    SetCarrier(usize, bool),
    LoseFamily(usize, Family),
    RegainFamily(usize, Family),
    /// Adds a fault to a node. `None` ends all of them.
    SetIllness(usize, Option<Illness>),
    EndIllness(usize, Illness),
    SetApiFault(usize, ApiFault, bool),
    SetDrained(usize, bool),
    /// Changes `spec.preempt` of the ServiceGroup.
    SetPreempt(bool),
    SyncGroup(usize),
    Kill(usize),
    Stop(usize),
    Restart(usize),
    Pause(usize, Duration),
    Resume(usize),
    Crash(usize),
    ProxyReady(usize),
    AllocatorAdopts,
    /// A firewall blocks the failure detector and ARP for a node.
    BlockDetector(usize, bool),
    /// A firewall blocks a node's gossip, heartbeats and API requests. ARP and clients pass.
    BlockAgent(usize, bool),
    /// A node's label changes.
    Relabel(usize),
    ChangeAffinity,
    /// The Service's Pods move to other nodes.
    MovePods,
    SyncPods(usize),
    SyncNode {
        at: usize,
        about: usize,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SimProbe {
    /// The probe, and whether the sender has taken over VIPs.
    Agent(IncomingProbe, bool),
    Kernel(KernelQuery),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SimAnswer {
    Agent { session: u64, sequence: u64, penalty: u8 },
    Kernel(KernelQuery),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct KernelQuery {
    pub(crate) ip: IpAddr,
    /// Whether it is an ARP probe from 0.0.0.0.
    pub(crate) is_probe: bool,
}
