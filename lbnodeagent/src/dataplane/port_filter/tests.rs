use kube::runtime::watcher::Event;
use proptest::prelude::*;
use serde_json::json;

use super::external_ips::{ExternalIps, ExternalService};
use super::*;

const NOW: Duration = Duration::from_secs(1);

fn vip(number: u16) -> IpAddr {
    let [high, low] = number.to_be_bytes();
    [10, 0, high, low].into()
}

fn tcp(ports: impl IntoIterator<Item = u16>) -> impl Iterator<Item = OpenPort> {
    ports.into_iter().map(|port| (6, port))
}

/// Takes the next change, and records that the kernel has made it.
fn write(filter: &mut PortFilter, now: Duration) -> Option<FilterChange> {
    let change = filter.next_change(now)?;
    let is_replacement = matches!(change, FilterChange::Replace(_));
    filter.record_result(now, is_replacement, Ok(Fingerprint::default()));
    Some(change)
}

#[test]
fn changed_port_among_ten_thousand_vips_updates_two_elements() {
    let mut filter = PortFilter::default();
    let close_all =
        |filter: &mut PortFilter| (0..10_000).for_each(|n| filter.close(vip(n), Some(tcp([80, 443])), tcp([])));
    close_all(&mut filter);
    assert!(filter.has_new_vips());
    assert!(matches!(write(&mut filter, NOW), Some(FilterChange::Replace(all)) if all.ports.len() == 20_000));

    close_all(&mut filter);
    assert_eq!(write(&mut filter, NOW), None);

    filter.close(vip(7), Some(tcp([443, 81])), tcp([]));
    assert!(!filter.has_new_vips());
    let only = |port| FilterElements {
        ports: vec![(vip(7), (6, port))],
        ..FilterElements::default()
    };
    let (removed, added) = (only(80), only(81));
    assert_eq!(write(&mut filter, NOW), Some(FilterChange::Update { removed, added }));
}

#[test]
fn table_is_renewed_before_its_vips_expire() {
    let mut filter = PortFilter::default();
    filter.close(vip(1), Some(tcp([80])), tcp([]));
    write(&mut filter, NOW);

    let due = filter.due().unwrap();
    assert!(due < NOW + ADDRESS_TIMEOUT / 2);
    assert!(matches!(write(&mut filter, due), Some(FilterChange::Replace(_))));
    assert_eq!(write(&mut filter, due), None);
}

#[test]
fn refused_table_is_reported_and_retried_later() {
    let refusal = || Err(io::ErrorKind::Unsupported.into());
    let mut filter = PortFilter::default();
    filter.close(vip(1), Some(tcp([80])), tcp([]));
    write(&mut filter, NOW);

    filter.close(vip(2), Some(tcp([80])), tcp([]));
    assert!(matches!(filter.next_change(NOW), Some(FilterChange::Update { .. })));
    filter.record_result(NOW, false, refusal());
    assert!(matches!(filter.next_change(NOW), Some(FilterChange::Replace(_))));
    filter.record_result(NOW, true, refusal());
    assert!(filter.problem().unwrap().contains("nf_tables refuses the port filter"));

    filter.close(vip(3), Some(tcp([80])), tcp([]));
    assert_eq!(filter.next_change(NOW), None);
    let retried = write(&mut filter, NOW + RETRY_INTERVAL);
    assert!(matches!(retried, Some(FilterChange::Replace(all)) if all.addresses.len() == 3));
    assert_eq!(filter.problem(), None);
}

#[test]
fn full_table_leaves_large_vips_open_and_filters_small_ones() {
    let mut filter = PortFilter::default();
    for number in 0..70 {
        filter.close(vip(number), Some(tcp(1..=1_000)), tcp([]));
    }
    filter.close(vip(100), Some(tcp([80])), tcp(1_000..2_000));
    filter.close(vip(101), Some(tcp(1..=16)), tcp([]));
    filter.close(vip(102), None::<std::iter::Empty<_>>, tcp([]));

    let all = filter.elements();
    assert_eq!(all.addresses, (0..66).chain([100, 101]).map(vip).collect::<Vec<_>>());
    assert!(all.ports.contains(&(vip(100), (6, 80))));
    assert_eq!(all.ports.len(), MAX_EXTRA_PORTS + 68 * GUARANTEED_PORTS);
    let problem = filter.problem().unwrap();
    assert!(problem.contains("10.0.0.66, 10.0.0.67, 10.0.0.68, 10.0.0.69, 10.0.0.102,"));

    for number in [0, 67, 68, 69, 100, 102] {
        filter.open(vip(number));
    }
    filter.close(vip(66), Some(tcp(1..=1_000)), tcp([]));
    assert_eq!(filter.problem(), None);
}

#[test]
fn external_ips_follow_changes_and_listings() {
    let service = |name: &str, ips: &[&str], port: i32| -> ExternalService {
        let ports = json!([{"port": port}, {"port": 70_000}, {"port": 53, "protocol": "UDP"}]);
        let object =
            json!({"metadata": {"name": name, "namespace": "a"}, "spec": {"externalIPs": ips, "ports": ports}});
        serde_json::from_value(object).unwrap()
    };
    let ports = |all: &ExternalIps, number| all.ports(vip(number)).collect::<Vec<_>>();
    let mut all = ExternalIps::default();

    assert_eq!(all.apply_other(&Event::Apply(service("none", &[], 1))).len(), 0);
    all.apply_other(&Event::Apply(service("one", &["10.0.0.1", "10.0.0.1", "x"], 81)));
    all.apply_other(&Event::Apply(service("two", &["10.0.0.1"], 82)));
    assert_eq!(ports(&all, 1), [(6, 81), (17, 53), (6, 82), (17, 53)]);

    let touched = all.apply_other(&Event::Apply(service("two", &["10.0.0.2"], 82)));
    assert_eq!(touched, [vip(1), vip(2)]);
    all.apply_other(&Event::Init);
    all.apply_other(&Event::InitApply(service("two", &["10.0.0.2"], 83)));
    assert_eq!(ports(&all, 1), [(6, 81), (17, 53)], "until the listing ends");
    assert!(all.apply_other(&Event::InitDone).contains(&vip(1)));
    assert_eq!((ports(&all, 1), ports(&all, 2)), (vec![], vec![(6, 83), (17, 53)]));
}

/// Applies an update to a set as the kernel does, which rejects the removal of a missing element.
fn update_set<T: Ord>(set: &mut Vec<T>, removed: &[T], added: Vec<T>) {
    assert!(removed.iter().all(|element| set.contains(element)));
    set.retain(|element| !removed.contains(element));
    set.extend(added);
    set.sort();
}

proptest! {
    #[test]
    fn updates_lead_to_the_wanted_table(steps in prop::collection::vec((0..4_u8, 0..4_usize, prop::collection::vec(1..5_u16, 0..4)), 0..60)) {
        let addresses = ["10.0.0.1", "10.0.0.2", "fd00::1", "fd00::2"].map(|ip| ip.parse::<IpAddr>().unwrap());
        let (mut filter, mut kernel) = (PortFilter::default(), FilterElements::default());
        for (action, index, ports) in steps {
            match action {
                0 => filter.close(addresses[index], Some(tcp(ports)), tcp([2])),
                1 => filter.open(addresses[index]),
                2 => filter.set_nodes(addresses[..index].iter().copied().collect()),
                _ => {
                    match write(&mut filter, NOW) {
                        Some(FilterChange::Replace(all)) => kernel = all,
                        Some(FilterChange::Update { removed, added }) => {
                            update_set(&mut kernel.addresses, &removed.addresses, added.addresses);
                            update_set(&mut kernel.ports, &removed.ports, added.ports);
                            update_set(&mut kernel.nodes, &removed.nodes, added.nodes);
                        }
                        None => {}
                    }
                    prop_assert_eq!(&kernel, &filter.elements());
                }
            }
        }
    }
}
