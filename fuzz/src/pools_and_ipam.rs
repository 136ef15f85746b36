//! Sources of addresses: ranges that users write, and responses of IPAM providers.

use std::collections::BTreeSet;

use allocator::ipam::netbox::{AddressPage, add_mark, has_service_mark, parse_response, remove_mark, service_mark};
use allocator::ipam::{IpamError, IpamQuery, RequestedAddresses};
use crds::pool::{ip_from_u128, ip_to_u128};
use crds::{AddressRange, Family, Pool, ServiceKey};
use decisions::allocation::addresses::ipam_query::AvoidedAddresses;
use http::StatusCode;
use prost::Message;

/// The input has four lines: the three fields of a pool, and another range. A valid pool lies in its subnet and
/// round-trips.
pub(crate) fn fuzz_pool(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let mut lines = text.split('\n');
    let mut line = || lines.next().unwrap_or_default();
    let (range, subnet, aggregation, other) = (line(), line(), line(), line());

    match Pool::parse(range, subnet, Some(aggregation)) {
        Ok(pool) => {
            check_pool(&pool);
            if let Ok(other) = other.parse::<AddressRange>() {
                let common = pool.range.intersection(&other);
                assert_eq!(common, other.intersection(&pool.range));
                assert_eq!(common.is_some(), pool.range.overlaps(&other));
                for end in common.iter().flat_map(|common| [common.first(), common.last()]) {
                    assert!(pool.range.contains(end) && other.contains(end));
                }
            }
        }
        Err(error) => assert!(error.to_string().len() <= 4 * text.len() + 256),
    }
}

/// Properties of every pool.
pub(crate) fn check_pool(pool: &Pool) {
    let range = pool.range;
    let (first, last) = (range.first(), range.last());
    assert!(pool.subnet.contains(&first) && pool.subnet.contains(&last));
    assert!(range.contains(first) && range.contains(last) && ip_to_u128(first) <= ip_to_u128(last));
    assert!(
        range.size() >= 1
            && range.size() - 1 <= u64::try_from(ip_to_u128(last) - ip_to_u128(first)).unwrap_or(u64::MAX)
    );
    assert_eq!(ip_from_u128(range.family(), ip_to_u128(last)), Some(last));
    assert!(pool.routed_prefix() <= range.family().bits());

    assert_eq!(range.to_string().parse::<AddressRange>().unwrap(), range);
    let reparsed = Pool::parse(&range.to_string(), &pool.subnet.to_string(), None).unwrap();
    assert_eq!((reparsed.range, reparsed.subnet), (range, pool.subnet));
}

/// Builds a request from the bits of a byte.
fn query_from_byte(selector: u8) -> IpamQuery {
    let families = match selector & 3 {
        0 => vec![Family::V4],
        1 => vec![Family::V6],
        _ => vec![Family::V4, Family::V6],
    };
    let explicit = ["10.0.0.1", "fd00::1"].map(|text| text.parse().unwrap());

    IpamQuery {
        pool: "group".into(),
        service: ServiceKey::new("default", "web"),
        sharing_key: None,
        shared: Vec::new(),
        requested: if selector & 4 == 0 {
            RequestedAddresses::Families(families)
        } else {
            RequestedAddresses::Explicit(explicit.into())
        },
        is_held: false,
        may_degrade: selector & 8 != 0,
        avoid: AvoidedAddresses::default(),
    }
}

/// Properties of every response from a provider.
fn check_response(query: &IpamQuery, texts: &[String]) {
    match query.validate_response(texts) {
        Ok(response) => {
            assert!(
                (1..=ipam::MOST_ADDRESSES).contains(&response.addresses.len())
                    && texts.len() == response.addresses.len()
            );
            assert!(response.addresses.iter().collect::<BTreeSet<_>>().len() == response.addresses.len());

            for ip in &response.addresses {
                assert!(match &query.requested {
                    RequestedAddresses::Explicit(requested) => requested.contains(ip),
                    RequestedAddresses::Families(requested) => requested.contains(&Family::of(*ip)),
                });
                assert!(!(ip.is_unspecified() || ip.is_loopback() || ip.is_multicast()));
            }

            assert!(response.missing.is_none() || query.may_degrade);
            let reparsed: Vec<String> = response.addresses.iter().map(ToString::to_string).collect();
            assert_eq!(query.validate_response(&reparsed), Ok(response));
        }
        Err(problem) => check_error_length(&problem),
    }
}

/// Problems appear in conditions and events, so their length is bounded.
fn check_error_length(problem: &IpamError) {
    assert!(
        problem.to_string().len() <= 512 && problem.message_prefix().len() <= 512,
        "{problem}"
    );
}

/// The first byte selects the request. The rest is a gRPC provider's response.
pub(crate) fn fuzz_grpc_response(bytes: &[u8]) {
    let Some((selector, bytes)) = bytes.split_first() else {
        return;
    };
    if let Ok(response) = ipam::AllocateResponse::decode(bytes) {
        let texts: Vec<String> = response.ips.into_iter().map(|address| address.ip).collect();
        check_response(&query_from_byte(*selector), &texts);
    }
    if let Ok(stats) = ipam::StatsResponse::decode(bytes) {
        assert_eq!(ipam::StatsResponse::decode(&stats.encode_to_vec()[..]), Ok(stats));
    }
}

/// The first byte selects the request and the HTTP status. The rest is the body of a Netbox response.
pub(crate) fn fuzz_netbox_response(bytes: &[u8]) {
    let Some((selector, body)) = bytes.split_first() else {
        return;
    };
    let status = match selector >> 4 {
        1 => StatusCode::FORBIDDEN,
        2 => StatusCode::BAD_GATEWAY,
        _ => StatusCode::OK,
    };

    let page = match parse_response::<AddressPage>("http://netbox/", status, body) {
        Ok(page) => page,
        Err(problem) => return check_error_length(&problem),
    };
    assert!(status.is_success());

    let mark = service_mark(&ServiceKey::new("default", "web"));
    for entry in &page.results {
        let description = &entry.description;
        match add_mark(description, &mark) {
            Ok(marked) => {
                assert!(has_service_mark(&marked) && marked.contains(&mark) && marked.chars().count() <= 200);
                assert_eq!(remove_mark(&marked, &mark), remove_mark(description, &mark));
            }
            Err(problem) => check_error_length(&problem),
        }
    }

    let texts: Vec<String> = page
        .results
        .iter()
        .filter_map(|entry| Some(entry.ip()?.to_string()))
        .collect();
    check_response(&query_from_byte(*selector), &texts);
}
