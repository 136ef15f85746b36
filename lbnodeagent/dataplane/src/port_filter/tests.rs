use kube::runtime::watcher::Event;
use proptest::prelude::*;
use serde_json::json;

use super::RangeCheck::{Repeated, Sole};
use super::external_ips::{ExternalIpIndex, ExternalIpService};
use super::*;

fn vip(number: u16) -> IpAddr {
    let [high, low] = number.to_be_bytes();
    [10, 0, high, low].into()
}

fn tcp_ports(ports: impl IntoIterator<Item = u16>) -> Vec<Port> {
    ports.into_iter().map(|port| (6, port)).collect()
}

fn filtered(ports: impl IntoIterator<Item = u16>) -> VipFilter {
    VipFilter {
        is_filtered: true,
        service_ports: tcp_ports(ports),
        ..VipFilter::default()
    }
}

fn open_port(port: u16) -> VipElement {
    VipElement::Open((6, port).into())
}

#[test]
fn changed_port_updates_only_two_elements() {
    let mut filter = PortFilterPlanner::default();
    let filter_all = |filter: &mut PortFilterPlanner| {
        (0..10_000).for_each(|n| filter.set_policy(vip(n), filtered([80, 443])));
    };
    filter_all(&mut filter);
    assert!(filter.has_new_vips());
    let change = filter.next_change(WriteMode::Update);
    assert!(matches!(change, Some(FilterChange::Replace(elements)) if elements.vips.len() == 30_000));

    filter_all(&mut filter);
    assert_eq!(filter.next_change(WriteMode::Update), None);

    filter.set_policy(vip(7), filtered([443, 81]));
    assert!(!filter.has_new_vips());
    let with_port = |port| FilterElements {
        vips: vec![(vip(7), open_port(port))],
        ..FilterElements::default()
    };
    let (removed, added) = (with_port(80), with_port(81));
    assert_eq!(
        filter.next_change(WriteMode::Update),
        Some(FilterChange::Update { removed, added })
    );
}

#[test]
fn renewal_and_retry_replace_the_table() {
    let mut filter = PortFilterPlanner::default();
    filter.set_policy(vip(1), filtered([80]));
    filter.next_change(WriteMode::Replace);
    assert!(matches!(
        filter.next_change(WriteMode::Renew),
        Some(FilterChange::Replace(_))
    ));
    assert_eq!(filter.next_change(WriteMode::Update), None);

    filter.set_policy(vip(2), filtered([80]));
    assert!(matches!(
        filter.next_change(WriteMode::Update),
        Some(FilterChange::Update { .. })
    ));
    let problem = filter.problem("unsupported");
    assert!(problem.unwrap().contains("nf_tables refuses the port filter"));

    filter.set_policy(vip(3), filtered([80]));
    let retried = filter.next_change(WriteMode::Replace);
    assert!(matches!(retried, Some(FilterChange::Replace(elements)) if elements.vips.len() == 6));

    filter.retain_vips(|_| false);
    assert_eq!(filter.problem("unsupported"), None);
}

#[test]
fn full_table_still_filters_every_vip() {
    let scattered = || VipFilter {
        is_unproxied: true,
        ..filtered((1..2_000).step_by(2))
    };
    let mut filter = PortFilterPlanner::default();
    for number in 0..70 {
        filter.set_policy(vip(number), scattered());
    }
    let external_ports = tcp_ports(1_000..2_000);
    filter.set_policy(
        vip(100),
        VipFilter {
            external_ports,
            ..filtered([80])
        },
    );
    filter.set_policy(vip(101), filtered((1..=32).step_by(2)));

    assert!(filter.vips.values().all(|it| it.contains(&VipElement::Filtered)));
    assert_eq!(filter.extra_blocks, MAX_EXTRA_BLOCKS);
    assert!(filter.elements_of(vip(100)).contains(&open_port(80)));
    assert_eq!(filter.elements_of(vip(101)).len(), 1 + GUARANTEED_BLOCKS);

    // The node's daemons stay unreachable on the VIPs whose ports were rounded up.
    let is_unproxied = |filter: &PortFilterPlanner, n| filter.elements_of(vip(n)).contains(&VipElement::Unproxied);
    let rounded_up: Vec<u16> = (0..70).filter(|number| !is_unproxied(&filter, *number)).collect();
    assert_eq!(rounded_up, [66, 67, 68, 69]);
    assert!(filter.is_rounded(vip(66)) && !filter.is_rounded(vip(65)));

    filter.retain_vips(|other| other != vip(0));
    filter.set_policy(vip(66), scattered());
    assert!(is_unproxied(&filter, 66) && !filter.is_rounded(vip(66)));
}

#[test]
fn closed_ports_outlast_the_filter() {
    let mut filter = PortFilterPlanner::default();
    let closed_ports = tcp_ports([80]);
    filter.set_policy(
        vip(1),
        VipFilter {
            closed_ports,
            ..filtered([80, 81])
        },
    );
    filter.set_policy(vip(2), filtered([80]));

    filter.keep_only_closed_ports();
    assert_eq!(filter.elements().vips, [(vip(1), VipElement::Closed((6, 80).into()))]);
}

/// Admits one address for each of `clients`.
fn restriction(
    check: RangeCheck,
    ports: impl IntoIterator<Item = u16>,
    clients: std::ops::Range<u16>,
) -> PortRestriction {
    PortRestriction {
        check,
        ports: tcp_ports(ports),
        networks: clients.map(|client| vip(client).into()).collect(),
    }
}

fn restricted(restrictions: impl Into<Vec<PortRestriction>>) -> VipFilter {
    VipFilter {
        restrictions: restrictions.into(),
        ..VipFilter::default()
    }
}

#[test]
fn full_table_narrows_sole_checks_and_leaves_repeated_ones_to_kube_proxy() {
    let mut filter = PortFilterPlanner::default();
    let admitted = |filter: &PortFilterPlanner, number| {
        let id = filter
            .elements_of(vip(number))
            .iter()
            .find_map(VipElement::range_list)?;
        let (_, list) = filter.range_lists.all().into_iter().find(|(other, _)| *other == id)?;
        Some(list.networks.len())
    };
    for number in 0..66 {
        filter.set_policy(vip(number), restricted([restriction(Sole, [80], number..number + 256)]));
    }

    for (number, check, clients, expected) in [
        (100, Sole, 0..256, Some(256)),
        (101, Sole, 1_000..1_256, Some(GUARANTEED_RANGES)),
        (102, Repeated, 1_000..1_256, None),
        (103, Repeated, 2_000..2_008, Some(8)),
    ] {
        filter.set_policy(vip(number), restricted([restriction(check, [80], clients)]));
        assert_eq!(admitted(&filter, number), expected, "{number}");
        assert_eq!(filter.has_truncated_ranges(vip(number)), number == 101);
    }

    filter.retain_vips(|other| other != vip(1));
    filter.set_policy(vip(101), restricted([restriction(Sole, [80], 1_000..1_256)]));
    assert!(admitted(&filter, 101) == Some(256) && !filter.has_truncated_ranges(vip(101)));

    for number in 200..203 {
        filter.set_policy(vip(number), filtered((1..60_000).step_by(2)));
    }
    filter.set_policy(vip(203), restricted([restriction(Sole, (1..60_000).step_by(2), 0..1)]));
    let elements = filter.elements_of(vip(203));
    assert!(!elements.is_empty() && elements.iter().all(|it| matches!(it, VipElement::Closed(_))));
}

#[test]
fn only_sole_checks_outlast_the_filter() {
    let mut filter = PortFilterPlanner::default();
    let mut policy = restricted([restriction(Repeated, [80, 81], 0..1), restriction(Sole, [81], 0..2)]);
    policy.unserved_ports = tcp_ports([82]);
    filter.set_policy(vip(1), policy);
    assert_eq!(filter.elements_of(vip(1)).len(), 3, "port 81 has only one list");

    filter.keep_only_closed_ports();
    assert_eq!(
        filter.elements().vips,
        [(vip(1), VipElement::Restricted((6, 81).into(), 0, Sole))]
    );
}

#[test]
fn first_pod_replaces_no_table() {
    let mut filter = PortFilterPlanner::default();
    for (step, unserved) in [&[80][..], &[], &[80]].into_iter().enumerate() {
        let unserved_ports = tcp_ports(unserved.iter().copied());
        filter.set_policy(
            vip(1),
            VipFilter {
                unserved_ports,
                ..filtered([80])
            },
        );
        let change = filter.next_change(WriteMode::Update).unwrap();
        assert_eq!(matches!(change, FilterChange::Update { .. }), step > 0);
    }
}

#[test]
fn external_ips_follow_events_and_relists() {
    let service = |name: &str, ips: &[&str], port: i32| -> ExternalIpService {
        let ports = json!([{"port": port}, {"port": 70_000}, {"port": 53, "protocol": "UDP"}]);
        let object =
            json!({"metadata": {"name": name, "namespace": "a"}, "spec": {"externalIPs": ips, "ports": ports}});
        serde_json::from_value(object).unwrap()
    };
    let ports = |index: &ExternalIpIndex, number| index.ports(vip(number)).collect::<Vec<_>>();
    let mut index = ExternalIpIndex::default();

    assert_eq!(
        index.apply_non_lb_event(&Event::Apply(service("none", &[], 1))).len(),
        0
    );
    index.apply_non_lb_event(&Event::Apply(service("one", &["10.0.0.1", "10.0.0.1", "x"], 81)));
    index.apply_non_lb_event(&Event::Apply(service("two", &["10.0.0.1"], 82)));
    assert_eq!(ports(&index, 1), [(6, 81), (17, 53), (6, 82), (17, 53)]);

    let affected_ips = index.apply_non_lb_event(&Event::Apply(service("two", &["10.0.0.2"], 82)));
    assert_eq!(affected_ips, [vip(1), vip(2)]);

    index.apply_non_lb_event(&Event::Init);
    index.apply_non_lb_event(&Event::InitApply(service("two", &["10.0.0.2"], 83)));
    assert_eq!(ports(&index, 1), [(6, 81), (17, 53)], "until the listing ends");
    assert!(index.apply_non_lb_event(&Event::InitDone).contains(&vip(1)));
    assert_eq!((ports(&index, 1), ports(&index, 2)), (vec![], vec![(6, 83), (17, 53)]));
}

/// Applies an update to a set. Like the kernel, it rejects the removal of an element that doesn't exist.
fn apply_set_update<T: Ord>(set: &mut Vec<T>, removed: &[T], added: Vec<T>) {
    assert!(removed.iter().all(|element| set.contains(element)));
    set.retain(|element| !removed.contains(element));
    set.extend(added);
    set.sort();
}

proptest! {
    #[test]
    fn updates_converge_to_desired_table(
        steps in prop::collection::vec(
            (0..4_u8, 0..4_usize, prop::collection::vec(1..5_u16, 0..4), any::<[bool; 3]>()),
            0..60,
        ),
    ) {
        let addresses = ["10.0.0.1", "10.0.0.2", "fd00::1", "fd00::2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let (mut filter, mut kernel) = (PortFilterPlanner::default(), FilterElements::default());

        for (action, index, ports, [is_filtered, is_unproxied, is_closed]) in steps {
            match action {
                0 => filter.set_policy(addresses[index], VipFilter {
                    is_filtered,
                    is_unproxied,
                    closed_ports: tcp_ports(ports.iter().copied().filter(|_| is_closed)),
                    restrictions: ports.iter().map(|port| restriction(Sole, [*port], 0..ports[0])).collect(),
                    unserved_ports: tcp_ports(ports.iter().copied().skip(2)),
                    service_ports: tcp_ports(ports),
                    external_ports: tcp_ports([2]),
                    endpoints: Vec::new(),
                }),
                1 => filter.retain_vips(|vip| vip != addresses[index]),
                2 => filter.set_sources(TrafficSources {
                    nodes: addresses[..index].iter().copied().collect(),
                    client_links: ports.into_iter().map(u32::from).collect(),
                }),
                _ => {
                    match filter.next_change(WriteMode::Update) {
                        Some(FilterChange::Replace(elements)) => kernel = elements,
                        Some(FilterChange::Update { removed, added }) => {
                            apply_set_update(&mut kernel.vips, &removed.vips, added.vips);
                            apply_set_update(&mut kernel.nodes, &removed.nodes, added.nodes);
                            apply_set_update(&mut kernel.client_links, &removed.client_links, added.client_links);
                            apply_set_update(&mut kernel.range_lists, &removed.range_lists, added.range_lists);
                        }
                        None => {}
                    }

                    let mut desired = filter.elements();
                    desired.client_links.sort_unstable();
                    kernel.client_links.sort_unstable();
                    prop_assert_eq!(&kernel, &desired);

                    let used: BTreeSet<_> = kernel.vips.iter().filter_map(|(_, it)| it.range_list()).collect();
                    prop_assert!(kernel.range_lists.iter().map(|(id, _)| id).eq(&used));
                }
            }
        }
    }
}
