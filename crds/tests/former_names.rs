//! Code written for release 0.9 keeps compiling: this file names each of its public items, methods, fields and variants.
//!
//! Don't update the names here. If the file stops compiling, add an alias to `src/deprecated.rs`.
#![allow(deprecated, non_upper_case_globals, reason = "the former names are under test")]
#![allow(
    dead_code,
    unused_imports,
    clippy::unwrap_used,
    clippy::too_many_lines,
    clippy::items_after_statements,
    reason = "most functions only have to compile"
)]

/// Compiles only if the struct has exactly these fields, as a struct literal requires.
macro_rules! fields {
    ($name:path: $($field:ident)*) => {
        let _ = |$name { $($field: _),* }| ();
    };
}

#[test]
fn former_names_give_the_same_results() {
    use crds::conflict::{Mac, NoMac};
    use crds::lbnode::{Held, MOST_TEXT, Silence};
    use crds::{Family, annotations, event, pool, selector};

    assert_eq!(
        (MOST_TEXT, crds::state::MOST_PAST, annotations::OURS),
        (512, 200, "purelb.io/")
    );
    assert_eq!(Silence::of("NoSubnet").map(Silence::word), Some("NoSubnet"));
    assert!(matches!("router".parse::<Mac>(), Err(NoMac)));
    assert_eq!(event::cut(&event::line("a\nb"), 10), "a b");
    assert!(selector::is_name("example.com/rack") && !selector::is_value("example.com/rack"));

    let ip = "10.0.0.1".parse().unwrap();
    assert_eq!(pool::address(Family::V4, pool::number(ip)), Some(ip));

    let held = Held {
        ip: "10.0.0.1".into(),
        since: None,
    };
    assert_eq!(
        serde_json::to_value(held).unwrap(),
        serde_json::json!({"ip": "10.0.0.1"})
    );
}

fn crds_names() {
    use crds::{
        API_GROUP, AddressRange, Aggregation, Announce, Classes, Family, LBNode, LBNodeAgent, LBNodeAgentSpec,
        LBNodeAgentStatus, LBNodeSpec, LBNodeStatus, LEASE, Parsed, Pool, PoolError, ServiceGroup, ServiceGroupSpec,
        ServiceGroupStatus, ServiceKey, SlimService,
    };
}

fn annotations_names() {
    use crds::annotations::{
        ADDRESS_CONFLICT, ADDRESSES, ALLOCATED_BY, ALLOCATED_FROM, ALLOW_LOCAL, ALLOW_SHARED_IP,
        ALLOW_SHARED_IP_NAMESPACES, ANNOUNCE_WITHOUT_ENDPOINTS, ANNOUNCING_IPV4, ANNOUNCING_IPV6, BRAND, FOREIGN,
        LAST_ADDRESSES, LOAD_BALANCER_CLASSES, LONGEST, LONGEST_WRITTEN, MULTI_POOL, NODE_AFFINITY, OURS, POOL_TYPE,
        RE_EVALUATE, SERVICE_GROUP, SKIP_IPV6_DAD, Unread, WRITTEN_BY_AUTHORS, WRITTEN_BY_US, announcing, cut,
        is_too_long, known, node_labels, normalize_name, unread,
    };

    {
        use crds::annotations::Unread::{Foreign, Misspelt};
        let _ = |value: crds::annotations::Unread| matches!(value, Foreign { whose: _, ours: _ });
        let _ = |value: crds::annotations::Unread| matches!(value, Misspelt { meant: _ });
    }
}

fn bgp_names() {
    use crds::bgp::{
        As, BfdTimers, BgpConfig, BgpNeighbor, RouteAttributes, RouteConflict, RoutedPrefixes, SecretKey,
        prefixes_of_length, route_conflicts, routed_prefixes,
    };

    fields! { BgpConfig: asn neighbors communities hold_time bfd }
    fields! { BfdTimers: interval multiplier }
    fields! {
        BgpNeighbor: name address interface asn local_as node_selector port multihop bfd password_secret hold_time
        graceful_restart passive families source_address
    }
    fields! { RouteAttributes: neighbors communities local_preference med prepend }
    fields! { RoutedPrefixes: length net }
    fields! { RouteConflict: one other prefix }
    fields! { SecretKey: name key }
    {
        use crds::bgp::As::{External, Number};
    }
    let _ = BgpNeighbor::new;
    let _ = BgpNeighbor::name;
}

fn class_names() {
    use crds::class::{Classes, InvalidClass, SERVED, condition, is_left_alone, of, served_from};

    let _ = Classes::with_default;
    let _ = Classes::names;
    let _ = Classes::serves;
    let _ = Classes::is_another;
}

fn conflict_names() {
    use crds::conflict::{CONDITION, Conflict, Mac, NoMac, REASON, condition, read, write};

    fields! { Conflict: mac node }
    let _ = Mac;
    let _ = NoMac;
    let _ = Conflict::sentence;
}

fn duration_names() {
    use crds::duration::{parse_duration, parse_seconds_or_duration};
}

fn event_names() {
    use crds::event::{ALLOCATOR, Kind, LBNODEAGENT, LONGEST, Notice, Reason, cut, line};

    {
        use crds::event::Reason::{
            AddressAssigned, AddressConflict, AddressInUse, AddressKept, AddressReleased, AddressesLeftOut,
            AddressesOutside, Advertised, AgentBack, AgentSilent, AllocationFailed, AllocationIncomplete,
            AnnotationIgnored, AnnounceSlotSteal, AnnouncementFailed, AnnouncingLocal, AnnouncingNonLocal,
            BGPSessionDown, BGPSessionsUp, ConfigError, ConfigIgnored, ConfigRight, ConfigurationWarning,
            DeprecationWarning, FieldUnreadable, ForwardingOff, ForwardingOn, HearsNobody, HearsOthers,
            InvalidNodeSelector, LBNodeAgentOutOfScope, NoNodeSelected, NoRoutingDaemon, NodeProblem, NodeRight,
            NotAdvertised, NotAnnounced, NotWritten, ParseFailed, Parsed, PodsMarkedNotReady, PodsOutOfReach,
            ReleaseFailed, RemoteInSubnet, RoutingDaemonAnswers, RoutingDaemonSilent, ServiceGroupOutOfScope,
            StatusOverwritten, WriteUndone,
        };
    }
    let _ = (Reason::ALL, Reason::name);
    {
        use crds::event::Kind::{Normal, Warning};
    }
    fields! { Notice: kind reason message }
    let _ = Kind::name;
    let _ = |reason| Notice::normal(reason, "");
    let _ = |reason| Notice::warning(reason, "");
    let _ = Notice::event;
}

fn lbnode_names() {
    use crds::lbnode::{
        AGENT_DOWN, Announcing, ESTABLISHED, FIELD_MANAGER, ForwardingReason, ForwardingStatus, Found, Held, Interface,
        LBNode, LBNodeSpec, LBNodeStatus, MAX_GATEWAYS, MAX_OUTDATED_PEERS, MOST_ADDRESSES, MOST_DEAD, MOST_MOVES,
        MOST_PROBLEM, MOST_TEXT, MOST_VIPS, Move, POD_AFFINITY_PREFERRED, POD_AFFINITY_REQUIRED, QUERIES_OFF_CAUSE,
        RENEW_SECONDS, RoutingDaemon, Session, Silence, Unannounced, join_problems, split_problems,
    };

    fields! {
        LBNodeStatus: version renewed members dead_nodes outdated_peers configuration problem problems withdrawn drained
        interfaces default_interface_v4 default_interface_v6 gateways deprecated_prefixes demoted_subnets addresses
        api_address local routed announcing conflicts duplicates unannounced unadvertised routing_daemon forwarding
        pod_affinity moves
    }
    fields! { ForwardingStatus: active reason message queries_disabled }
    {
        use crds::lbnode::ForwardingReason::{
            ConnectionsFail, Disabled, DscpRewritten, Idle, KernelRefused, NoKubeProxy, PacketsDropped,
            StatefulFirewall, TableFull,
        };
    }
    fields! { Interface: name subnets unnumbered_subnets }
    fields! { Announcing: interface addresses }
    fields! { Held: ip since }
    fields! { Found: ip mac interface }
    fields! { Unannounced: ip reason message }
    {
        use crds::lbnode::Silence::{Failed, InUse, LinkDown, Misrouted, NoEndpoint, NoInterface, NoSubnet};
    }
    fields! { RoutingDaemon: name problem configuration_problem established sessions }
    fields! { Session: neighbor state since prefixes last_error }
    fields! { Move: time ip from cause milliseconds }
    let _ = LBNodeStatus::read_problems;
    let _ = LBNodeStatus::is_marked_down;
    let _ = LBNodeStatus::api_addresses;
    let _ = ForwardingStatus::active;
    let _ = ForwardingStatus::flow_table_full;
    let _ = ForwardingStatus::is_flow_table_full;
    let _ = ForwardingStatus::inactive;
    let _ = ForwardingStatus::needs_evidence;
    let _ = ForwardingStatus::moves_break_connections;
    let _ = ForwardingStatus::is_fault;
    let _ = Silence::word;
    let _ = Silence::of;
    let _ = Silence::is_for_all;
}

fn lbnodeagent_names() {
    use crds::lbnodeagent::{
        AddressConfig, AddressOptions, DUMMY_INTERFACE, GarpConfig, LBNodeAgent, LBNodeAgentSpec, LBNodeAgentStatus,
        LocalConfig,
    };

    fields! { LBNodeAgentSpec: node_selector local bgp ignore_exclude_label }
    fields! {
        LocalConfig: local_interface dummy_interface interfaces garp_config detect_conflicts address_config localint
        extlbint sendgarp
    }
    fields! { GarpConfig: enabled initial_delay interval count verify_before_send }
    fields! { AddressConfig: local_interface dummy_interface }
    fields! { AddressOptions: valid_lifetime preferred_lifetime no_prefix_route }
    fields! { LBNodeAgentStatus: nodes interfaces problem observed_generation conditions }
    let _ = LBNodeAgentSpec::selector;
    let _ = LocalConfig::local_interface;
    let _ = LocalConfig::dummy_interface;
    let _ = GarpConfig::initial_delay;
    let _ = GarpConfig::interval;
}

fn legacy_text_names() {
    use crds::legacy_text::{
        AnnouncedEntry, CALICO_MARKER, CILIUM_MARKER, CLOSED_PORT_MARKER, KUBE_PROXY_MARKER, OPEN_PORTS_MARKER,
        QUERIES_OFF_CAUSE, parse_announced, parse_problem,
    };

    {
        use crds::legacy_text::AnnouncedEntry::{Local, Nobody, Routed};
    }
}

fn manifest_names() {
    use crds::manifest::definitions;
}

fn parsed_names() {
    use crds::parsed::{ParseFault, Parsed, clear_annotations, spec_fault, with_text_repair};

    fields! { Parsed::<()>: object fault }
    let _ = Parsed::<crds::LBNode>::into_marked;
}

fn pool_names() {
    use crds::pool::{AUTO, AddressRange, Aggregation, Family, Pool, PoolError, address, number};

    {
        use crds::pool::Family::{V4, V6};
    }
    {
        use crds::pool::PoolError::{
            Aggregation, Cidr, End, Gateway, MixedFamilies, OutsideSubnet, Reversed, Start, Subnet, WrongField,
        };
        let _ = |value: crds::pool::PoolError| matches!(value, Start { range: _, ip: _ });
        let _ = |value: crds::pool::PoolError| matches!(value, End { range: _, ip: _ });
        let _ = |value: crds::pool::PoolError| {
            matches!(
                value,
                OutsideSubnet {
                    first: _,
                    last: _,
                    subnet: _
                }
            )
        };
        let _ = |value: crds::pool::PoolError| {
            matches!(
                value,
                Gateway {
                    gateway: _,
                    pool: _,
                    fault: _
                }
            )
        };
        let _ = |value: crds::pool::PoolError| {
            matches!(
                value,
                WrongField {
                    field: _,
                    found: _,
                    pool: _
                }
            )
        };
    }
    {
        use crds::pool::Aggregation::{Length, Subnet};
    }
    fields! { Pool: range subnet is_subnet_detected aggregation gateway text }
    let _ = Family::of;
    let _ = Family::bits;
    let _ = AddressRange::first;
    let _ = AddressRange::last;
    let _ = AddressRange::family;
    let _ = AddressRange::contains;
    let _ = AddressRange::is_inside;
    let _ = AddressRange::overlaps;
    let _ = AddressRange::common;
    let _ = AddressRange::size;
    let _ = Aggregation::parse;
    let _ = Pool::parse;
    let _ = Pool::with_gateway;
    let _ = Pool::routed_prefix;
}

fn prefix_names() {
    use crds::prefix::{
        Following, LENGTH, MOST_OLD, OLD_PREFIX_SECONDS, can_be_followed, host_part, is_global, is_host_part, parse,
        within,
    };

    fields! { Following: pools seconds prefix old }
    let _ = Following::pool_of;
    let _ = Following::current;
    let _ = Following::pools_in;
}

fn problem_names() {
    use crds::problem::{NodeProblem, ProblemReason};

    fields! { NodeProblem: reason message }
    {
        use crds::problem::ProblemReason::{
            Bgp, Calico, CannotServe, ClosedPort, Configuration, Ipvs, KubeProxy, NodeAddress, OpenPorts, PodNetwork,
            ReplyRouting, WatchInterrupted,
        };
    }
    let _ = NodeProblem::known_reason;
    let _ = |reason| ProblemReason::with_message(reason, "");
    let _ = ProblemReason::metric_label;
}

fn record_names() {
    use crds::record::{
        ALLOCATED, ANNOUNCED, Announced, GRANTED, Granted, NODE_SELECTOR, NodeSelectors, OWNERS, Owner, Owners, Voice,
        condition, conditions, replacing,
    };

    fields! { Granted: announce addresses }
    {
        use crds::record::Voice::{Local, Nobody, Routed};
        let _ = |value: crds::record::Voice| matches!(value, Local { node: _, interface: _ });
        let _ = |value: crds::record::Voice| matches!(value, Routed { remark: _ });
        let _ = |value: crds::record::Voice| matches!(value, Nobody { reason: _, why: _ });
    }
    let _ = |owners: Owners| owners.addresses;
    fields! { Owner: node interface foreign_host }
    let _ = NodeSelectors;
    let _ = Announced;
    let _ = Granted::read;
    let _ = Granted::contains;
    let _ = Granted::groups;
    let _ = Granted::condition;
    let _ = NodeSelectors::read;
    let _ = NodeSelectors::by_address;
    let _ = NodeSelectors::condition;
    let _ = Announced::owners;
    let _ = Announced::condition;
    let _ = Owners::read;
    let _ = Owners::served;
    let _ = Owners::condition;
    let _ = Owners::condition_with_served;
}

fn selector_names() {
    use crds::selector::{SelectorError, is_name, is_value, read};

    {
        use crds::selector::SelectorError::{Empty, Name, Requirement, Value};
        let _ = |value: crds::selector::SelectorError| matches!(value, Name { field: _, name: _ });
        let _ = |value: crds::selector::SelectorError| matches!(value, Value { field: _, value: _ });
        let _ = |value: crds::selector::SelectorError| matches!(value, Requirement { field: _, why: _ });
    }
}

fn service_names() {
    use crds::service::{
        MOST_RESERVED, RESERVED, ServiceKey, allocated_from, annotation, has_made_up_finalizers, ingress,
        ingress_entries, is_load_balancer, is_of_another_class, is_traffic_local, reserved_in, unserved,
    };

    fields! { ServiceKey: namespace name }
    let _ = ServiceKey::new("", "");
    let _ = ServiceKey::of;
}

fn servicegroup_names() {
    use crds::servicegroup::{
        AddressPool, Announce, Detected, ExternalAnnounce, ExternalPool, Group, GroupAnnounce, GroupError, LocalPools,
        MOST_PREFERENCES, NetboxPool, NodeRules, OldPrefix, Pools, PreferredNodes, RemotePools, Serves, ServiceGroup,
        ServiceGroupSpec, ServiceGroupStatus, Source,
    };

    fields! {
        ServiceGroupSpec: announce local remote external netbox namespaces enforce_namespaces namespace_default
        service_selector order disabled open_node_ports routes direct_server_return node_selector preferred_nodes
        preempt
    }
    fields! { PreferredNodes: weight preference }
    {
        use crds::servicegroup::GroupAnnounce::Auto;
    }
    fields! { LocalPools: pools interface subnet pool aggregation skip_ipv6_dad old_prefix_seconds }
    fields! { RemotePools: pools }
    fields! { Pools: v4pool v6pool v4pools v6pools multi_pool balance_pools }
    fields! { AddressPool: pool subnet aggregation gateway }
    fields! { ExternalPool: provider socket announce }
    {
        use crds::servicegroup::ExternalAnnounce::{Local, Remote};
    }
    fields! { NetboxPool: url tenant aggregation }
    fields! {
        ServiceGroupStatus: bound_namespaces announce ipam addresses detected allocated_ipv4 allocated_ipv6
        available_ipv4 available_ipv6 problem observed_generation conditions
    }
    fields! { Detected: subnets prefix old_prefixes }
    fields! { OldPrefix: prefix until }
    {
        use crds::servicegroup::Announce::{Auto, Local, Remote};
    }
    {
        use crds::servicegroup::Source::{External, Netbox, Pools};
    }
    fields! {
        Group: announce source multi_pool balance_pools skip_ipv6_dad serves opens_node_ports preempts is_disabled
        returns_directly forces_forwarding nodes interface following
    }
    fields! { NodeRules: selector preferred }
    fields! { Serves: namespaces is_enforced is_default selector order }
    {
        use crds::servicegroup::GroupError::{
            FlatTwice, HalfFlat, Interface, NetboxAuthority, NetboxUrl, NoNetboxToken, NoPool, NoSource, NoSubnet,
            OtherNetbox, OverlapInside, Pool, RemoteGateway, Selector,
        };
    }
    let _ = Detected::subnet_of;
    let _ = Announce::word;
    let _ = NodeRules::is_empty;
    let _ = |rules| NodeRules::weight(rules, |_| true);
    let _ = ServiceGroupSpec::parse;
    let _ = ServiceGroupSpec::kind;
    let _ = Group::new;
    let _ = Group::needs_detection;
    let _ = Group::resolve;
    let _ = Group::prefix_problem;
    let _ = Group::is_elsewhere;
    let _ = Group::routed_prefix;
    let _ = Group::pools;
}

fn slim_service_names() {
    use crds::slim_service::{MAX_LABELS, MAX_PORTS, SlimService, parse_truncated};

    let _ = SlimService;
}

fn state_names() {
    use crds::state::{
        AgentState, AllocatorState, Change, ForeignHost, Group, Interface, MOST, MOST_PAST, Member, PATH, VERSION, Vip,
        Waiting, Watch,
    };

    fields! {
        AgentState: version program_version time node configuration withdrawn problems watch_problem members dead_nodes
        interfaces vips watches routing_daemon moves traffic
    }
    fields! { Member: node address started withdrawn }
    fields! { Interface: name subnets why_not }
    fields! { Vip: ip owner standby interface since cause why_not }
    fields! { Watch: node address interface verdict since steady successor patience }
    fields! { AllocatorState: version program_version time instance leads groups waiting foreign_hosts changes }
    fields! { Group: namespace name fault remarks used free }
    fields! { Waiting: service since reason message }
    fields! { ForeignHost: ip mac node until }
    fields! { Change: time ip service what group }
}

fn store_names() {
    use crds::store::{ObjectKey, Store, StoreChange, StoredObject, object_key, resource_version, uid_hash};

    {
        use crds::store::StoreChange::{Deleted, Set, Synced};
    }
    let _ = Store::<crds::LBNode>::is_synced;
    let _ = Store::<crds::LBNode>::get;
    let _ = Store::<crds::LBNode>::objects;
    let _ = Store::<crds::LBNode>::spec_fault;
    let _ = Store::<crds::LBNode>::apply_event;
    let _ = Store::<crds::LBNode>::record_write;
}

fn traffic_names() {
    use crds::traffic::{PortTraffic, Traffic, TrafficCounts};

    fields! { Traffic: unavailable limit_reached last_minute_seconds last_interval_seconds ports }
    fields! { PortTraffic: service port protocol last_minute last_interval }
    fields! { TrafficCounts: attempts answered refused received_bytes sent_bytes }
    let _ = TrafficCounts::is_zero;
    let _ = |counts| TrafficCounts::zip_with(counts, counts, u64::max);
}
