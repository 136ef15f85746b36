//! A lease tells a table's rules that an agent is still running. It works like the [DSR table's](crate::dsr::lease): a
//! packet on the loopback interface restarts the timeout of a set element.

use std::net::Ipv4Addr;
use std::time::Duration;

use linux::neighbor::NeighborAnnouncer;
use linux::neighbor::frame::arp_probe;
use linux::netfilter::NftBatch;
use linux::netfilter::expr::*;
use linux::netfilter::table::{ChainHook, NftDataType, NftTable, SetSpec, address_bytes, ether_type, set_element};
use linux::netfilter::uapi::{NF_ARP_IN, NF_INET_PRE_ROUTING};

use crate::dsr::hop_probe::local_syn_frame;
use crate::dsr::probe_source;

const LEASE_SET: &str = "lease";
const LEASE_SET_ID: u32 = 100;
/// The set has only one live element, but expired elements take up room until the kernel collects them.
const MAX_LEASE_ELEMENTS: u32 = 16;
const RENEW_CHAIN: &str = "renew-lease";
/// Runs before `raw` (-300), where the earliest firewalls drop packets.
pub(crate) const BEFORE_FIREWALLS: i32 = -391;
const ARP_ETHER_TYPE: [u8; 2] = [0x08, 0x06];

#[derive(Clone, Copy, Debug)]
pub struct Lease {
    pub timeout: Duration,
    /// The destination port of the renewals. The DSR table's go to port 0.
    pub(crate) port: u16,
}

impl Lease {
    pub(crate) fn renew_interval(self) -> Duration {
        self.timeout / 3
    }

    /// Adds a valid lease to a new table, and the chain that renews it.
    pub(crate) fn add_to(self, table: NftTable, batch: &mut NftBatch) {
        let (key, hook, is_renewal) = if table.is_arp() {
            (ARP_ETHER_TYPE, NF_ARP_IN, sequence([]))
        } else {
            let is_probe = compare(KEY_REG, CmpOp::Equal, &address_bytes(probe_source(table.family)));
            let is_renewal = sequence([
                table.load_source(KEY_REG),
                is_probe.clone(),
                has_destination_port(self.port),
                table.load_destination(KEY_REG),
                is_probe,
            ]);
            (ether_type(table.family), NF_INET_PRE_ROUTING, is_renewal)
        };

        let set = SetSpec::new(LEASE_SET, NftDataType::ETHER_TYPE, None).with_timeout(self.timeout);
        table.add_set(batch, LEASE_SET_ID, set.with_dynamic_size(MAX_LEASE_ELEMENTS));
        table.add_elements(batch, LEASE_SET, [set_element(&key)]);
        table.add_chain(batch, RENEW_CHAIN, Some(ChainHook("filter", hook, BEFORE_FIREWALLS)));
        rules! { table, batch, RENEW_CHAIN;
            is_from_link(LOOPBACK_IFINDEX), is_renewal, load_meta(KEY_REG, MetaKey::EtherType),
                update_set(LEASE_SET, None), drop_packet();
        }
    }

    /// Restarts the lease's timeout in a table, or restores the lease if it has expired.
    pub(crate) fn renew(self, socket: &NeighborAnnouncer, table: NftTable) {
        let frame = if table.is_arp() {
            arp_probe([0; 6], Ipv4Addr::LOCALHOST, None).to_vec()
        } else {
            local_syn_frame((probe_source(table.family), self.port).into())
        };
        if let Err(error) = socket.try_send(LOOPBACK_IFINDEX, &frame) {
            tracing::debug!(?table, %error, "cannot renew a table's lease");
        }
    }
}

pub(crate) fn is_expired() -> NftExpr {
    sequence([load_meta(KEY_REG, MetaKey::EtherType), is_not_in_set(LEASE_SET)])
}

pub(crate) fn is_valid() -> NftExpr {
    sequence([load_meta(KEY_REG, MetaKey::EtherType), is_in_set(LEASE_SET)])
}
