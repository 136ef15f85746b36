//! Removes connections to dead Pods from connection tracking, so that the next packet reaches a live Pod. Unanswered
//! connections and UDP flows are removed at once. Open ones are removed when they are reset: the client may use the
//! same port for its next connection, which would match the old entry and go to the dead Pod.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;

use crds::Family;

use super::VipPort;
use crate::dataplane::netfilter::table::TCP;
use crate::dataplane::netfilter::{
    DELETE_CONNECTION, GET_CONNECTION, attribute, dump, find_attribute, protocol, request,
};

/// Attributes of an entry: the directions of packets and of answers, its status, its number, and its zone.
const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const ID: u16 = 12;
const ZONE: u16 = 18;
/// `IPS_SEEN_REPLY`.
const ANSWERED: u32 = 0x2;

/// A Pod behind a port of a VIP.
pub type PodTarget = (VipPort, IpAddr);

/// Deletes all connections to `resetting` Pods, and those to `dead` Pods that are not open. Returns their number.
///
/// # Errors
/// If the process lacks the permission, or the kernel lacks connection tracking.
pub fn delete_connections(dead: &BTreeSet<PodTarget>, resetting: &BTreeSet<PodTarget>) -> io::Result<usize> {
    let mut deleted = 0;
    for family in [Family::V4, Family::V6] {
        if !dead
            .iter()
            .chain(resetting)
            .any(|(port, _)| Family::of(port.vip) == family)
        {
            continue;
        }

        let mut entries = Vec::new();
        dump(GET_CONNECTION, protocol(family), &[], |entry| {
            if should_delete(entry, family, dead, resetting) {
                entries.push(entry.to_vec());
            }
        })?;

        for entry in entries {
            let named = [ORIGINAL, ID, ZONE];
            let named = named.iter().filter_map(|kind| {
                // Bit 15 marks nested attributes.
                let flag = if *kind == ORIGINAL { 0x8000 } else { 0 };
                Some(attribute(kind | flag, find_attribute(&entry, &[*kind])?))
            });
            let named: Vec<Vec<u8>> = named.collect();
            // The connection may have ended meanwhile.
            deleted += usize::from(request(DELETE_CONNECTION, protocol(family), &named).is_ok());
        }
    }
    Ok(deleted)
}

fn should_delete(entry: &[u8], family: Family, dead: &BTreeSet<PodTarget>, resetting: &BTreeSet<PodTarget>) -> bool {
    // Source and destination among the addresses of a direction.
    let (source, destination) = match family {
        Family::V4 => (1, 2),
        Family::V6 => (3, 4),
    };
    let target = || {
        let port = VipPort {
            vip: parse_address(find_attribute(entry, &[ORIGINAL, 1, destination])?)?,
            protocol: *find_attribute(entry, &[ORIGINAL, 2, 1])?.first()?,
            port: u16::from_be_bytes(find_attribute(entry, &[ORIGINAL, 2, 3])?.try_into().ok()?),
        };
        let pod = parse_address(find_attribute(entry, &[REPLY, 1, source])?)?;
        Some((port, pod))
    };
    let status = find_attribute(entry, &[STATUS]).and_then(|value| value.try_into().ok());
    let is_answered = status.is_some_and(|status| u32::from_be_bytes(status) & ANSWERED != 0);
    target().is_some_and(|target| {
        let is_open = target.0.protocol == TCP && is_answered;
        resetting.contains(&target) || (!is_open && dead.contains(&target))
    })
}

fn parse_address(bytes: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from).ok();
    ipv4.or_else(|| <[u8; 16]>::try_from(bytes).map(IpAddr::from).ok())
}
