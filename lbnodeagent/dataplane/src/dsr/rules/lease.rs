//! The lease is a set element that the agent keeps renewing while it maintains the table. If the lease expires, the
//! rules treat the table's peer assignments and Pod lists as stale.

use linux::netfilter::expr::*;

use super::{ChainWriter, LEASE_PORT};
use crate::dsr::chains::Chain::*;
use crate::dsr::sets::LEASE_SET;

impl ChainWriter<'_> {
    pub(super) fn write_lease_chain(&mut self) {
        rules! { self, RenewLease;
            is_from_link(LOOPBACK_IFINDEX), self.has_probe_source(), has_destination_port(LEASE_PORT),
                load_meta(KEY_REG, MetaKey::EtherType), update_set(LEASE_SET, None), drop_packet();
        }
    }
}

pub(super) fn lacks_lease() -> NftExpr {
    sequence([load_meta(KEY_REG, MetaKey::EtherType), is_not_in_set(LEASE_SET)])
}
