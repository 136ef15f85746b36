//! The lease tells the filter that an agent is still following the Services' endpoints. Without it, the filter leaves
//! ports without endpoints to kube-proxy, because their Pods may have returned.
//!
//! It works like the [DSR table's lease](crate::dsr::lease): a packet on the loopback interface restarts the timeout of
//! a set element.

use std::time::Duration;

use crds::Family;
use linux::neighbor::NeighborAnnouncer;
use linux::netfilter::NftBatch;
use linux::netfilter::expr::*;
use linux::netfilter::table::{ChainHook, NftDataType, NftTable, SetSpec, address_bytes, ether_type, set_element};
use linux::netfilter::uapi::NF_INET_PRE_ROUTING;

use crate::dsr::hop_probe::local_syn_frame;
use crate::dsr::probe_source;

pub(super) const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How long a port can stay refused after its agent has stopped. If the lease of a running agent expires, a host port
/// can answer for a Service without endpoints until the next renewal.
pub const LEASE_TIMEOUT: Duration = Duration::from_secs(3);

const LEASE_SET: &str = "lease";
const LEASE_SET_ID: u32 = 100;
/// The set has only one live element, but expired elements take up room until the kernel collects them.
const MAX_LEASE_ELEMENTS: u32 = 16;
const RENEW_CHAIN: &str = "renew-lease";
/// Runs before `raw` (-300), where the earliest firewalls drop packets.
const RENEW_HOOK: ChainHook = ChainHook("filter", NF_INET_PRE_ROUTING, -391);
/// The DSR table's renewals go to port 0.
const RENEW_PORT: u16 = 1;

/// Adds a valid lease to a new table, and the chain that renews it.
pub(super) fn add_lease(table: NftTable, batch: &mut NftBatch) {
    let set = SetSpec::new(LEASE_SET, NftDataType::ETHER_TYPE, None).with_timeout(LEASE_TIMEOUT);
    table.add_set(batch, LEASE_SET_ID, set.with_dynamic_size(MAX_LEASE_ELEMENTS));
    table.add_elements(batch, LEASE_SET, [set_element(&ether_type(table.family))]);

    let address = address_bytes(probe_source(table.family));
    table.add_chain(batch, RENEW_CHAIN, Some(RENEW_HOOK));
    rules! { table, batch, RENEW_CHAIN;
        is_from_link(LOOPBACK_IFINDEX), table.load_source(KEY_REG), compare(KEY_REG, CmpOp::Equal, &address),
            has_destination_port(RENEW_PORT), table.load_destination(KEY_REG), compare(KEY_REG, CmpOp::Equal, &address),
            load_meta(KEY_REG, MetaKey::EtherType), update_set(LEASE_SET, None), drop_packet();
    }
}

pub(super) fn is_expired() -> NftExpr {
    sequence([load_meta(KEY_REG, MetaKey::EtherType), is_not_in_set(LEASE_SET)])
}

/// Restarts the lease's timeout, or restores the lease if it has expired.
pub(super) fn renew(socket: &NeighborAnnouncer, family: Family) {
    let frame = local_syn_frame((probe_source(family), RENEW_PORT).into());
    if let Err(error) = socket.try_send(LOOPBACK_IFINDEX, &frame) {
        tracing::debug!(%error, "cannot renew the port filter's lease");
    }
}
