//! Deletes the conntrack entries of connections to dead Pods, so that the client's next packet reaches a live Pod.
//!
//! Entries for UDP flows and for connections without a reply are deleted immediately. The entry for an open TCP
//! connection is deleted once the bypass starts resetting the Pod's connections. Otherwise, a client that reconnects
//! from the same port would match the old entry and be sent to the dead Pod again.

use std::collections::BTreeSet;
use std::io;

use crds::Family;
use linux::netfilter::uapi::*;
use linux::netfilter::{NetlinkAttr, bytes_attr, exchange, find_array_attr, find_attr, parse_address};

use super::{VipPort, VipPortPod};

/// Deletes the conntrack entries that lead to `dead` or `resetting` Pods, and returns how many were deleted. Open TCP
/// connections are deleted only if their Pod is in `resetting`.
///
/// # Errors
/// If the process lacks the required privileges, or the kernel doesn't support connection tracking.
pub fn delete_connections(dead: &BTreeSet<VipPortPod>, resetting: &BTreeSet<VipPortPod>) -> io::Result<usize> {
    let mut deleted = 0;
    for family in [Family::V4, Family::V6] {
        let mut targets = dead.iter().chain(resetting);
        if !targets.any(|(port, _)| Family::of(port.vip) == family) {
            continue;
        }

        let mut entries = Vec::new();
        let request = (NFNL_SUBSYS_CTNETLINK, IPCTNL_MSG_CT_GET);
        exchange(request, NLM_F_DUMP, family, &[], |entry| {
            if let Some(target) = parse_pod_target(entry, family)
                && (resetting.contains(&target) || (dead.contains(&target) && !is_open_tcp(entry, target.0)))
            {
                entries.push(identifying_attrs(entry));
            }
        })?;

        for attrs in entries {
            let request = (NFNL_SUBSYS_CTNETLINK, IPCTNL_MSG_CT_DELETE);
            // Ignore errors, because the connection may have ended since the dump.
            deleted += usize::from(exchange(request, NLM_F_ACK, family, &attrs, |_| {}).is_ok());
        }
    }
    Ok(deleted)
}

fn identifying_attrs(entry: &[u8]) -> Vec<NetlinkAttr> {
    let attrs = [(CTA_TUPLE_ORIG, NLA_F_NESTED), (CTA_ID, 0), (CTA_ZONE, 0)]
        .into_iter()
        .filter_map(|(kind, flags)| Some(bytes_attr(kind | flags, find_attr(entry, &[kind])?)));
    attrs.collect()
}

fn parse_pod_target(entry: &[u8], family: Family) -> Option<VipPortPod> {
    let (source, destination) = match family {
        Family::V4 => (CTA_IP_V4_SRC, CTA_IP_V4_DST),
        Family::V6 => (CTA_IP_V6_SRC, CTA_IP_V6_DST),
    };
    let find_address = |tuple, kind| parse_address(find_attr(entry, &[tuple, CTA_TUPLE_IP, kind])?);
    let transport = find_attr(entry, &[CTA_TUPLE_ORIG, CTA_TUPLE_PROTO])?;

    let port = VipPort {
        vip: find_address(CTA_TUPLE_ORIG, destination)?,
        protocol: *find_attr(transport, &[CTA_PROTO_NUM])?.first()?,
        port: u16::from_be_bytes(find_array_attr(transport, &[CTA_PROTO_DST_PORT])?),
    };
    Some((port, find_address(CTA_TUPLE_REPLY, source)?))
}

fn is_open_tcp(entry: &[u8], port: VipPort) -> bool {
    let status = find_array_attr(entry, &[CTA_STATUS]).map_or(0, u32::from_be_bytes);
    port.protocol == IPPROTO_TCP && status & IPS_SEEN_REPLY != 0
}
