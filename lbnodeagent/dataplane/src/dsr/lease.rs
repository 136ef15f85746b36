//! The lease tells the DSR rules that an agent is still maintaining the table's lists of Pods and peers. It is a single
//! set element with a short timeout.
//!
//! Without the lease, the table leaves new connections to kube-proxy. The agent adds the lease whenever it rewrites the
//! whole table, and revokes it when it stops. In between, it renews the lease by sending a packet to the loopback
//! interface. Renewing with an nftables transaction would change the ruleset's generation every second, which makes
//! `nft` and `iptables` restart their listings.

use crds::Family;
use linux::neighbor::NeighborAnnouncer;
use linux::netfilter::expr::LOOPBACK_IFINDEX;

use super::hop_probe::local_syn_frame;
use super::rules::{LEASE_PORT, probe_source};

/// Restarts the lease's timeout, or restores the lease if it has expired. Has no effect if the lease was revoked.
pub fn renew(socket: &NeighborAnnouncer, family: Family) {
    let frame = local_syn_frame((probe_source(family), LEASE_PORT).into());
    if let Err(error) = socket.try_send(LOOPBACK_IFINDEX, &frame) {
        tracing::debug!(%error, "cannot renew the DSR table's lease");
    }
}
