//! Parses and adjusts the address ranges of other load balancers.

use std::collections::BTreeSet;

use crds::Family;
use crds::pool::{ip_from_u128, ip_to_u128};
use ipnet::IpNet;

use super::draft::{ImportDraft, MAX_RANGES_PER_FAMILY, PoolMode, RangeWithText, template_hint};
use crate::output::render::join_all;

/// Parses `from-to`, CIDRs and single addresses, separated by commas. Invalid parts become failures.
pub(super) fn parse_ranges(
    origin: &str,
    texts: impl IntoIterator<Item = impl AsRef<str>>,
    draft: &mut ImportDraft,
) -> Vec<RangeWithText> {
    let list = join_all(texts.into_iter().map(|text| text.as_ref().to_owned()), ",");
    let mut ranges = Vec::new();
    for text in list.split(',').map(str::trim).filter(|text| !text.is_empty()) {
        let net = text.parse().map(RangeWithText::from_net);
        match net.or_else(|_| text.parse().map(RangeWithText::from_range)) {
            Ok(range) => ranges.push(range),
            Err(error) => {
                let message = format!("its range {text} is left out: {error}{}", template_hint(text));
                draft.add_failure(origin, message);
            }
        }
    }
    ranges
}

/// Builds the range between two addresses that are given as numbers. Returns `None` if it would be empty.
fn range_between(family: Family, first: u128, last: u128) -> Option<RangeWithText> {
    let text = format!("{}-{}", ip_from_u128(family, first)?, ip_from_u128(family, last)?);
    text.parse().ok().map(RangeWithText::from_range)
}

/// Removes the first and the last address of a CIDR, unless it has only one or two.
pub(super) fn remove_first_and_last(written: &mut RangeWithText) {
    let range = written.range;
    if range.size() > 2
        && let Some(inner) = range_between(
            range.family(),
            ip_to_u128(range.first()) + 1,
            ip_to_u128(range.last()) - 1,
        )
    {
        *written = inner;
    }
}

/// Merges overlapping ranges, and sorts them by address. A range that was not merged keeps its text.
pub(super) fn merge_overlapping(mut ranges: Vec<RangeWithText>) -> Vec<RangeWithText> {
    ranges.sort_by_key(|written| (written.range.first(), std::cmp::Reverse(written.range.last())));
    let mut merged: Vec<RangeWithText> = Vec::new();
    for written in ranges {
        match merged.last_mut().filter(|last| last.range.overlaps(&written.range)) {
            Some(last) if written.range.last() > last.range.last() => {
                let both = format!("{}-{}", last.range.first(), written.range.last());
                if let Ok(range) = both.parse() {
                    *last = RangeWithText::from_range(range);
                }
            }
            Some(_) => {}
            None => merged.push(written),
        }
    }
    merged
}

/// Removes the IPv4 addresses that end in 0 or 255, which some old routers and clients mistake for network or broadcast
/// addresses.
pub(super) fn without_buggy_ips(
    origin: &str,
    ranges: Vec<RangeWithText>,
    draft: &mut ImportDraft,
) -> Vec<RangeWithText> {
    let mut result = Vec::new();
    for written in ranges {
        let range = written.range;
        let first = ip_to_u128(range.first());
        let last = ip_to_u128(range.last());
        let blocks = (last >> 8) - (first >> 8) + 1;

        if range.family() == Family::V6 {
            result.push(written);
        } else if blocks > MAX_RANGES_PER_FAMILY as u128 {
            let message = format!(
                "{} is imported whole, because skipping addresses that end in .0 or .255 would take more than \
                 {MAX_RANGES_PER_FAMILY} ranges. If clients cannot reach such addresses, use a smaller range",
                written.text
            );
            draft.add_warning(origin, message);
            result.push(written);
        } else {
            let parts = ((first >> 8)..=(last >> 8)).filter_map(|block| {
                range_between(Family::V4, first.max((block << 8) | 1), last.min((block << 8) | 0xfe))
            });
            match parts.collect::<Vec<_>>().as_slice() {
                [only] if only.range == range => result.push(written),
                parts => result.extend_from_slice(parts),
            }
        }
    }
    result
}

/// Returns the mode of a pool whose routes have these prefix lengths. Without any length, it uses host routes. A
/// ServiceGroup has only one length per family. If there are several, the longest is used, because the most specific
/// routes lead to the right nodes.
pub(super) fn routed_mode(
    origin: &str,
    lengths: impl Iterator<Item = (Option<u8>, Option<u8>)>,
    ranges: &[RangeWithText],
    draft: &mut ImportDraft,
) -> PoolMode {
    let mut v4 = BTreeSet::new();
    let mut v6 = BTreeSet::new();
    for (v4_length, v6_length) in lengths {
        v4.insert(v4_length.unwrap_or(32));
        v6.insert(v6_length.unwrap_or(128));
    }

    let mut lost = BTreeSet::new();
    for (family, lengths) in [(Family::V4, &v4), (Family::V6, &v6)] {
        let ranges = || ranges.iter().filter(|written| written.range.family() == family);
        for length in lengths.iter().rev().skip(1) {
            let ends = ranges().flat_map(|written| [written.range.first(), written.range.last()]);
            lost.extend(ends.filter_map(|ip| Some(IpNet::new(ip, *length).ok()?.trunc())));
        }
    }

    let v4 = v4.last().copied().unwrap_or(32);
    let v6 = v6.last().copied().unwrap_or(128);
    if !lost.is_empty() {
        let message = format!(
            "it was announced with several prefix lengths, but a ServiceGroup has one: /{v4} for IPv4, /{v6} for IPv6. \
             The nodes will not announce {}, so routers that reject longer prefixes lose the route. Set aggregation to \
             that length, or use your own routing daemon (docs/routing-reference.md)",
            join_all(lost, " and ")
        );
        draft.add_warning(origin, message);
    }
    PoolMode::Routed { v4, v6 }
}
