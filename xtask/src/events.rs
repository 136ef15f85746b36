//! All events of the programs, and the page of the book that lists them, `docs/events.md`.

use std::fmt::Write as _;

use crds::event::{Kind, Reason};

/// Program that reports an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventSource {
    Allocator,
    NodeAgent,
    Both,
}

impl EventSource {
    const fn name(self) -> &'static str {
        match self {
            Self::Allocator => "allocator",
            Self::NodeAgent => "node agent",
            Self::Both => "both",
        }
    }
}

/// Row of the page.
#[derive(Clone, Copy, Debug)]
pub struct EventEntry {
    pub kind: Kind,
    pub reason: Reason,
    /// Meaning, in Markdown.
    pub meaning: &'static str,
    pub reporter: EventSource,
}

/// Events of one kind of object.
#[derive(Clone, Copy, Debug)]
pub struct EventSection {
    title: &'static str,
    introduction: &'static str,
    /// Rows, in the order of the page.
    pub events: &'static [EventEntry],
}

const fn normal_entry(reason: Reason, reporter: EventSource, meaning: &'static str) -> EventEntry {
    EventEntry {
        kind: Kind::Normal,
        reason,
        meaning,
        reporter,
    }
}

const fn warning_entry(reason: Reason, reporter: EventSource, meaning: &'static str) -> EventEntry {
    EventEntry {
        kind: Kind::Warning,
        reason,
        meaning,
        reporter,
    }
}

pub const EVENT_SECTIONS: &[EventSection] = &[
    SERVICE_EVENTS,
    SERVICE_GROUP_EVENTS,
    LBNODEAGENT_EVENTS,
    LBNODE_EVENTS,
    ANY_KIND_EVENTS,
];

const SERVICE_EVENTS: EventSection = EventSection {
    title: "Service",
    introduction: "",
    events: &[
        normal_entry(
            Reason::AddressAssigned,
            EventSource::Allocator,
            "The Service was assigned an address. The message gives the address and its group.",
        ),
        warning_entry(
            Reason::AllocationFailed,
            EventSource::Allocator,
            "The Service is waiting for an address. [All reasons](allocation-reference.md#why-a-service-waits)",
        ),
        warning_entry(
            Reason::AllocationIncomplete,
            EventSource::Allocator,
            "The Service was assigned only some of the addresses it requested.",
        ),
        warning_entry(
            Reason::AddressConflict,
            EventSource::Both,
            "Another Service or a host outside the cluster has the address, or it is \
             [reserved](allocation-reference.md#reserved-addresses).",
        ),
        warning_entry(
            Reason::StatusOverwritten,
            EventSource::Allocator,
            "Another controller overwrote the Service's addresses or their `ipMode`, or gave it an address first.",
        ),
        normal_entry(
            Reason::AddressReleased,
            EventSource::Allocator,
            "The Service released an address: it changed its type, IP families or MetalLB pool, requested \
             re-evaluation, or is being deleted.",
        ),
        normal_entry(
            Reason::AddressKept,
            EventSource::Allocator,
            "`purelb.io/re-evaluate` did not move an address, or a new Service would get a different address. The \
             message says why, and how to move it.",
        ),
        warning_entry(
            Reason::AddressKept,
            EventSource::Allocator,
            "The addresses [do not match a setting](allocation-reference.md#changed-services) of the Service, such as \
             a misspelt group. The message gives the next step.",
        ),
        warning_entry(
            Reason::ReleaseFailed,
            EventSource::Allocator,
            "An [external IPAM](ipam.md) failed to release an address.",
        ),
        normal_entry(
            Reason::DeprecationWarning,
            EventSource::Allocator,
            "The Service uses `spec.loadBalancerIP`. Use the `purelb.io/addresses` annotation instead.",
        ),
        normal_entry(
            Reason::ConfigurationWarning,
            EventSource::Allocator,
            "The Service specifies static IPs and a different group. The group is ignored, unless it is an [external \
             IPAM](ipam.md).",
        ),
        warning_entry(
            Reason::ConfigurationWarning,
            EventSource::Allocator,
            "Several groups list the namespace, and none is its default. The address came from the `default` group.",
        ),
        warning_entry(
            Reason::ConfigurationWarning,
            EventSource::Allocator,
            "On a ServiceGroup: a reservation is invalid, or another Service has its address.",
        ),
        warning_entry(
            Reason::AnnotationIgnored,
            EventSource::Allocator,
            "An annotation or class is misspelt, has an invalid value, is longer than 1,024 bytes, belongs to another \
             load balancer, is under `labels`, or is overridden by another setting. The message gives the fix. Also \
             reported if a restored Service did not get its \
             [former address](allocation-reference.md#former-addresses).",
        ),
        normal_entry(
            Reason::AnnouncingLocal,
            EventSource::NodeAgent,
            "A node is announcing the local (layer 2) VIP. The message names the interface.",
        ),
        normal_entry(
            Reason::AnnouncingNonLocal,
            EventSource::NodeAgent,
            "A node has the routed (BGP) VIP on `kube-lb0`. At most ten nodes report this.",
        ),
        normal_entry(
            Reason::AnnounceSlotSteal,
            EventSource::NodeAgent,
            "The VIP moved to another node. The message gives the cause.",
        ),
        warning_entry(
            Reason::NotWritten,
            EventSource::Allocator,
            "The API server rejects updates to the Service's status, for example because of an admission policy. The \
             allocator retries at least once a minute.",
        ),
        warning_entry(
            Reason::WriteUndone,
            EventSource::Allocator,
            "[Another client](allocation-reference.md#other-writers) keeps reverting the allocator's updates. The \
             message names the Service's owner and its other writers.",
        ),
        warning_entry(
            Reason::NotAnnounced,
            EventSource::Allocator,
            "No node has announced the address for five seconds. \
             [All reasons](troubleshooting.md#no-node-announces-the-address)",
        ),
        warning_entry(
            Reason::AddressInUse,
            EventSource::NodeAgent,
            "The address is a node IP, an API server address, a cluster IP or a broadcast address, so it is not \
             announced.",
        ),
        warning_entry(
            Reason::AnnouncementFailed,
            EventSource::NodeAgent,
            "A node's kernel rejected the address.",
        ),
        warning_entry(
            Reason::PodsOutOfReach,
            EventSource::Both,
            "With `externalTrafficPolicy: Local`, the node that announces the address [cannot reach any \
             Pod](announcing-reference.md#endpoints) of the Service. Also reported if routers send traffic to a node \
             that cannot reach one, because the pool's [`aggregation`](concepts.md#routed-addresses) is wider than \
             one address.",
        ),
        warning_entry(
            Reason::NoSourceRange,
            EventSource::NodeAgent,
            "The Service has [source ranges](services.md#allow-only-some-clients), but none in this VIP's IP family, \
             or only in an annotation that the node can't enforce. The message says whether clients are refused.",
        ),
        warning_entry(
            Reason::NodePortsOpen,
            EventSource::Allocator,
            "NodePorts bypass the Service's source ranges.",
        ),
        warning_entry(
            Reason::LimitExceeded,
            EventSource::Allocator,
            "The Service exceeds a [limit](limits.md).",
        ),
        warning_entry(
            Reason::PortFilterFull,
            EventSource::NodeAgent,
            "A node's port filter has [no room](security.md#filter-capacity) for the VIP's exact ports.",
        ),
        warning_entry(
            Reason::ForwardingOff,
            EventSource::NodeAgent,
            "A NetworkPolicy or firewall admits a client only with a node's IP, so a port is [served without \
             DSR](dsr-reference.md#network-policies) for five minutes.",
        ),
        warning_entry(
            Reason::NotAdvertised,
            EventSource::Allocator,
            "A node's routing daemon [does not advertise a route](routing.md#is-it-advertised) to the address.",
        ),
        normal_entry(
            Reason::Advertised,
            EventSource::Allocator,
            "All nodes advertise the route again.",
        ),
    ],
};

const SERVICE_GROUP_EVENTS: EventSection = EventSection {
    title: "ServiceGroup",
    introduction: "While a problem lasts, the group has a condition of the same name; for `AddressConflict`, the \
        condition is `ForeignHosts`.\n`Parsed`, `ParseFailed` and `ServiceGroupOutOfScope` have no condition.",
    events: &[
        normal_entry(Reason::Parsed, EventSource::Allocator, "The group is valid."),
        warning_entry(
            Reason::ParseFailed,
            EventSource::Allocator,
            "The group is invalid, or overlaps an older one. The message names the field or both ranges.",
        ),
        normal_entry(
            Reason::AddressesLeftOut,
            EventSource::Allocator,
            "Some addresses of the ranges are [reserved](allocation-reference.md#reserved-addresses).",
        ),
        warning_entry(
            Reason::RemoteInSubnet,
            EventSource::Allocator,
            "The group is `remote`, but nodes have an interface in its subnet. One node announces its addresses there.",
        ),
        normal_entry(
            Reason::NoRoutingDaemon,
            EventSource::Allocator,
            "The group's addresses are routed, and no agent knows of a routing daemon that announces them.",
        ),
        warning_entry(
            Reason::NoNodeSelected,
            EventSource::Allocator,
            "`nodeSelector` matches no node, so no node announces the group's addresses.",
        ),
        warning_entry(
            Reason::AddressesOutside,
            EventSource::Allocator,
            "The group was changed, and Services keep addresses outside its ranges. \
             [How to move them](allocation.md#move-services-to-another-pool)",
        ),
        warning_entry(
            Reason::AddressConflict,
            EventSource::Allocator,
            "A [foreign host](allocation-reference.md#foreign-hosts) has many addresses of the group. \
             The message names its MAC address.",
        ),
        warning_entry(
            Reason::ServiceGroupOutOfScope,
            EventSource::Allocator,
            "The group is ignored because it is outside the install namespace.",
        ),
    ],
};

const LBNODEAGENT_EVENTS: EventSection = EventSection {
    title: "LBNodeAgent",
    introduction: "`kubectl get lbnodeagents -n purelb` shows how many nodes use each, with which interfaces, and its \
        problem.",
    events: &[
        warning_entry(
            Reason::InvalidNodeSelector,
            EventSource::NodeAgent,
            "`nodeSelector` is invalid, so the object does not apply to any node.",
        ),
        warning_entry(
            Reason::ConfigIgnored,
            EventSource::NodeAgent,
            "Another LBNodeAgent takes precedence on a node.",
        ),
        normal_entry(
            Reason::ConfigRight,
            EventSource::NodeAgent,
            "A node accepts the object again.",
        ),
        warning_entry(
            Reason::ConfigError,
            EventSource::NodeAgent,
            "A field is invalid, or does not match any interface on a node. The node keeps its last valid \
             configuration.",
        ),
        warning_entry(
            Reason::LBNodeAgentOutOfScope,
            EventSource::Allocator,
            "The object is ignored because it is outside the install namespace.",
        ),
        warning_entry(
            Reason::NoNodeSelected,
            EventSource::Allocator,
            "`nodeSelector` matches no node.",
        ),
    ],
};

const LBNODE_EVENTS: EventSection = EventSection {
    title: "LBNode",
    introduction: "`kubectl describe lbnode NODE -n purelb` shows them. \
        Problems are reported after ten seconds, `HearsNobody` after five.",
    events: &[
        warning_entry(
            Reason::HearsNobody,
            EventSource::Allocator,
            "The agent cannot reach any other agent: [a port](firewall.md) is closed, or the gossip key differs.",
        ),
        normal_entry(
            Reason::HearsOthers,
            EventSource::Allocator,
            "The agent has been back in contact with other agents for twenty seconds.",
        ),
        warning_entry(
            Reason::AgentSilent,
            EventSource::Allocator,
            "The agent has not reported for 150 seconds, while others have.",
        ),
        normal_entry(Reason::AgentBack, EventSource::Allocator, "It reports again."),
        warning_entry(
            Reason::PodsMarkedNotReady,
            EventSource::Allocator,
            "Most agents report the node as dead, and its Pods were \
             [marked not ready](failover-reference.md#marked-not-ready).",
        ),
        warning_entry(
            Reason::NodeProblem,
            EventSource::Allocator,
            "The node has a problem, shown in its `PROBLEM` column, such as no usable interface, no valid \
             LBNodeAgent, a failing kube-proxy, IPVS without `strictARP`, node ports open on VIPs, or [UDP port \
             7935](failover-reference.md#detection).",
        ),
        normal_entry(Reason::NodeRight, EventSource::Allocator, "All problems are resolved."),
        warning_entry(
            Reason::ForwardingOff,
            EventSource::Allocator,
            "The host or the network prevents [direct server return (DSR)](dsr-reference.md#reasons). The \
             message gives the cause.",
        ),
        normal_entry(
            Reason::ForwardingOn,
            EventSource::Allocator,
            "The node uses direct server return (DSR) again.",
        ),
        warning_entry(
            Reason::BGPSessionDown,
            EventSource::Allocator,
            "BGP sessions of the node's routing daemon are down. The message lists them.",
        ),
        normal_entry(
            Reason::BGPSessionsUp,
            EventSource::Allocator,
            "All sessions are established again.",
        ),
        warning_entry(
            Reason::RoutingDaemonSilent,
            EventSource::Allocator,
            "The routing daemon is not responding.",
        ),
        normal_entry(
            Reason::RoutingDaemonAnswers,
            EventSource::Allocator,
            "It answers again.",
        ),
    ],
};

const ANY_KIND_EVENTS: EventSection = EventSection {
    title: "Any kind",
    introduction: "",
    events: &[warning_entry(
        Reason::FieldUnreadable,
        EventSource::Both,
        "The object has a value that Bellwether [cannot read](allocation-reference.md#a-field-cannot-be-read). The \
         message names the field.",
    )],
};

pub(crate) fn render_page() -> String {
    let mut page = String::from(
        "# Events\n\n<!-- made by `make crds` -->\n\n`kubectl describe` shows an object's events. The API server \
         keeps them for an hour. A Service's events never name Services in other namespaces.\n",
    );

    for section in EVENT_SECTIONS {
        let _ = write!(page, "\n## {}\n\n", section.title);
        if !section.introduction.is_empty() {
            let _ = write!(page, "{}\n\n", section.introduction);
        }

        page.push_str("| Type | Reason | Meaning | Reported by |\n|---|---|---|---|\n");
        for event in section.events {
            let EventEntry {
                kind,
                reason,
                meaning,
                reporter,
            } = event;
            let _ = writeln!(
                page,
                "| {} | `{reason}` | {meaning} | {} |",
                kind.name(),
                reporter.name()
            );
        }
    }
    page
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_has_an_entry() {
        for reason in Reason::ALL {
            let mut events = EVENT_SECTIONS.iter().flat_map(|section| section.events);
            assert!(events.any(|event| event.reason == *reason), "{reason}");
        }
    }
}
