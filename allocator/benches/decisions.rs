//! The time of one decision while a million other Services hold addresses: `cargo bench -p allocator`.
//!
//! Every second address from the pool's start is held, so that its index has as many runs as it can have.
#![allow(clippy::expect_used, reason = "a benchmark may panic")]

use std::collections::BTreeMap;
use std::hint::black_box;
use std::net::IpAddr;

use crds::pool::{ip_from_u128, ip_to_u128};
use crds::servicegroup::{MAX_RESERVATIONS, Reservation};
use crds::{Classes, Family, ServiceGroupSpec, ServiceKey};
use criterion::{Criterion, Throughput, criterion_group, criterion_main};
use decisions::allocation::decide::decide_addresses;
use decisions::allocation::ledger::{AddressClaim, Ledger};
use decisions::allocation::request::{AddressRequest, ParsedService};
use decisions::allocation::service_request::read_service;
use k8s_openapi::api::core::v1::Service;
use serde_json::json;

const ALLOCATED_ADDRESSES: u32 = 1_000_000;

fn request_for_family(family: Family) -> AddressRequest {
    AddressRequest {
        service: ServiceKey::new("default", "web"),
        groups: Vec::new(),
        labels: BTreeMap::new(),
        pinned: Vec::new(),
        pin_source: None,
        group_source: None,
        former: Vec::new(),
        families: vec![family],
        may_degrade: false,
        multi_pool: None,
        re_evaluate: false,
        is_changing_groups: false,
        claim: AddressClaim::default(),
        events: Vec::new(),
    }
}

fn fragmented_ledger(pool: &str, first: IpAddr) -> Ledger {
    let family = Family::of(first);
    let field = if family == Family::V4 { "v4pool" } else { "v6pool" };
    let spec = format!("remote: {{{field}: {{pool: '{pool}', subnet: '{pool}'}}}}");
    let spec: ServiceGroupSpec = serde_saphyr::from_str(&spec).expect("a spec");

    let mut ledger = Ledger::default();
    ledger.set_groups(BTreeMap::from([("default".to_owned(), spec.parse().expect("a group"))]));
    for i in 0..ALLOCATED_ADDRESSES {
        let ip = ip_from_u128(family, ip_to_u128(first) + 2 * u128::from(i)).expect("an address");
        ledger.hold_addresses(&ServiceKey::new("held", i.to_string()), &[ip], &AddressClaim::default());
    }
    ledger
}

fn bench_decisions(criterion: &mut Criterion) {
    for (pool, first) in [("10.0.0.0/8", "10.0.0.0"), ("fd00::/64", "fd00::")] {
        let first: IpAddr = first.parse().expect("an address");
        let family = Family::of(first);
        let mut ledger = fragmented_ledger(pool, first);
        let mut group = criterion.benchmark_group(pool);

        let unpinned = request_for_family(family);
        group.bench_function("the lowest free address", |bencher| {
            bencher.iter(|| decide_addresses(&ledger, black_box(&unpinned), &[]).expect("free addresses"));
        });

        let pinned = AddressRequest {
            pinned: vec![
                ip_from_u128(family, ip_to_u128(first) + u128::from(ALLOCATED_ADDRESSES) - 1).expect("an address"),
            ],
            ..request_for_family(family)
        };
        group.bench_function("an address asked for", |bencher| {
            bencher.iter(|| decide_addresses(&ledger, black_box(&pinned), &[]).expect("a free address"));
        });

        group.bench_function("decided, written down and given back", |bencher| {
            bencher.iter(|| {
                let grant = decide_addresses(&ledger, black_box(&unpinned), &[]).expect("free addresses");
                ledger.hold_addresses(&unpinned.service, &grant.addresses, &unpinned.claim);
                ledger.release(&unpinned.service);
            });
        });
        group.finish();
    }
}

/// Assigns addresses to as many Services as there are reservations, and to one Service without a reservation.
fn bench_reservations(criterion: &mut Criterion) {
    let mut group = criterion.benchmark_group("reservations");
    for count in [200, 2_000, MAX_RESERVATIONS] {
        let spec = "remote: {v4pool: {pool: 10.0.0.0/16, subnet: 10.0.0.0/16}}";
        let mut spec: ServiceGroupSpec = serde_saphyr::from_str(spec).expect("a spec");
        let entries = (0..count).map(|i| Reservation {
            service: format!("default/s{i}"),
            addresses: vec![format!("10.0.{}.{}", i / 100, 2 * (i % 100))],
        });
        spec.reservations = Some(entries.collect());
        let services = (0..=count).map(|i| {
            let service = json!({
                "metadata": {"namespace": "default", "name": format!("s{i}")},
                "spec": {"type": "LoadBalancer", "clusterIP": "10.96.0.1", "ipFamilies": ["IPv4"]},
            });
            serde_json::from_value(service).expect("a Service")
        });
        let services: Vec<Service> = services.collect();

        group.throughput(Throughput::Elements(count as u64));
        group.bench_function(count.to_string(), |bencher| {
            bencher.iter(|| assign_all(&spec, &services));
        });
    }
    group.finish();
}

fn assign_all(spec: &ServiceGroupSpec, services: &[Service]) -> Ledger {
    let (mut ledger, classes) = (Ledger::default(), Classes::default());
    ledger.set_groups(BTreeMap::from([("default".to_owned(), spec.parse().expect("a group"))]));
    for service in services {
        if let ParsedService::Request(request) = read_service(service, &classes, &ledger) {
            let grant = decide_addresses(&ledger, &request, &[]).expect("an address");
            ledger.hold_addresses(&request.service, &grant.addresses, &request.claim);
        }
    }
    assert_eq!(ledger.usage("default", Family::V4).used, services.len() as u64);
    ledger
}

criterion_group!(benches, bench_decisions, bench_reservations);
criterion_main!(benches);
