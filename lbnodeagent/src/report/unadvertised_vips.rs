//! Builds the LBNode's list of routed VIPs that the routing daemon doesn't advertise.
//!
//! A router outage or a wrong export filter can affect every VIP on every node, so consecutive VIPs with the same cause
//! are listed as one range. A range ends at any VIP that this node advertises or doesn't hold.

use std::net::IpAddr;

use bgp::status::UnadvertisedCause;

/// Fewer consecutive VIPs are listed one by one.
const MIN_VIPS_IN_RANGE: usize = 8;

/// One of the cluster's VIPs.
#[derive(Clone, Copy, Debug)]
pub(super) struct VipRoute<'a> {
    pub(super) ip: IpAddr,
    /// Set if this node holds the VIP and doesn't advertise it.
    pub(super) cause: Option<&'a UnadvertisedCause>,
}

impl VipRoute<'_> {
    fn shares_outage_with(&self, next: &Self) -> bool {
        match (self.cause, next.cause) {
            (None, _) | (_, None) => false,
            (Some(cause), Some(other)) => self.ip.is_ipv4() == next.ip.is_ipv4() && cause.is_like(other),
        }
    }
}

/// Returns the text of each entry's address or range, with its first VIP. `vips` must be sorted by address.
pub(super) fn list_entries<'a>(vips: impl Iterator<Item = VipRoute<'a>>) -> Vec<(String, VipRoute<'a>)> {
    let vips: Vec<_> = vips.collect();

    let mut entries = Vec::new();
    for run in vips.chunk_by(VipRoute::shares_outage_with) {
        match run {
            [first, .., last] if run.len() >= MIN_VIPS_IN_RANGE => {
                entries.push((format!("{}-{}", first.ip, last.ip), *first));
            }
            _ => {
                let unadvertised = run.iter().filter(|vip| vip.cause.is_some());
                entries.extend(unadvertised.map(|vip| (vip.ip.to_string(), *vip)));
            }
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};
    use std::sync::Arc;

    use super::*;

    /// Lists IPv4 VIPs from 10.0.0.0 and then IPv6 VIPs from `fd00::`, with one letter for each: `s` has no session,
    /// `f` is filtered, and `.` is advertised or elsewhere.
    fn entries(ipv4: &str, ipv6: &str) -> Vec<String> {
        let no_session = UnadvertisedCause::NoSession(Arc::default());
        let filtered = UnadvertisedCause::NotExported(Arc::default());
        let ipv4 = (0x0a00_0000..)
            .map(|bits| Ipv4Addr::from_bits(bits).into())
            .zip(ipv4.chars());
        let ipv6 = (0xfd00 << 112..)
            .map(|bits| Ipv6Addr::from_bits(bits).into())
            .zip(ipv6.chars());

        let vips = ipv4.chain(ipv6).map(|(ip, letter)| VipRoute {
            ip,
            cause: match letter {
                's' => Some(&no_session),
                'f' => Some(&filtered),
                _ => None,
            },
        });
        list_entries(vips).into_iter().map(|(text, _)| text).collect()
    }

    #[test]
    fn outage_takes_one_entry_for_each_family() {
        let all = "s".repeat(2000);
        assert_eq!(entries(&all, &all), ["10.0.0.0-10.0.7.207", "fd00::-fd00::7cf"]);
    }

    #[test]
    fn range_covers_no_vip_that_is_unaffected() {
        assert_eq!(
            entries("ssssssss.ss", ""),
            ["10.0.0.0-10.0.0.7", "10.0.0.9", "10.0.0.10"]
        );
        assert_eq!(entries("ffffffff.f", ""), ["10.0.0.0-10.0.0.7", "10.0.0.9"]);
        assert_eq!(entries("ffffssss", "").len(), 8, "each entry has one cause");
    }
}
