//! Tests whether this node routes the packets that leave the tunnel.
//!
//! A strict reverse path filter drops them, because the route to their client leads through the uplink. The probes
//! between nodes can't show that, because the DSR rules answer them before most filters run. So the agent sends a packet
//! to its own tunnel port, and the guard table counts it before the firewall and after routing.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use crds::Family;
use linux::netfilter::expr::TCP_SYN;

use super::addresses::{LOCAL_INDEX, TUNNEL_PORT, TUNNEL_VNI, is_next_hop, next_hop};
use super::guard::{filter_probe_source, read_filter_counters};
use super::link;
use crate::dsr::health::HopProbe;
use crate::dsr::probe_packet::ProbePacket;

const DELIVERY_TIME: Duration = Duration::from_millis(10);
/// The first word of a VXLAN header, which says that the network identifier is valid (RFC 7348).
const VXLAN_FLAGS: u32 = 1 << 27;
/// No node has this address. The kernel would drop a frame from the link's own address.
const SOURCE_MAC: [u8; 6] = [2, 0, 0, 0, 0, 0];

/// Returns whether the packet has passed in each IP family in which `probes` use the tunnel. A family is missing if the
/// result is unclear.
pub async fn run(probes: &[HopProbe]) -> BTreeMap<Family, bool> {
    let through_tunnel = probes.iter().filter(|probe| is_next_hop(probe.target.ip()));
    let families: BTreeSet<Family> = through_tunnel.map(|probe| probe.hop.family).collect();

    let mut results = BTreeMap::new();
    for family in families {
        match probe_family(family).await {
            Ok(result) => results.extend(result.map(|has_passed| (family, has_passed))),
            Err(error) => tracing::debug!(%family, %error, "cannot probe the tunnel's reverse path filter"),
        }
    }
    results
}

async fn probe_family(family: Family) -> io::Result<Option<bool>> {
    let Some((mac, node_ip)) = link::read_local_endpoint()? else {
        return Ok(None);
    };
    let packet = ProbePacket {
        source: SocketAddr::new(filter_probe_source(family), TUNNEL_PORT),
        target: SocketAddr::new(next_hop(LOCAL_INDEX, family), TUNNEL_PORT),
        numbers: [0; 2],
        flags: TCP_SYN,
        window: 0,
        is_full_size: false,
    };
    let header = [VXLAN_FLAGS, TUNNEL_VNI << 8].map(u32::to_be_bytes);
    let datagram = [header.as_flattened(), &packet.to_frame([mac, SOURCE_MAC])].concat();

    let [entered_before, passed_before] = read_filter_counters(family)?;
    UdpSocket::bind((node_ip, 0))?.send_to(&datagram, (node_ip, TUNNEL_PORT))?;
    tokio::time::sleep(DELIVERY_TIME).await;
    let [entered, passed] = read_filter_counters(family)?;
    Ok((entered > entered_before).then_some(passed > passed_before))
}
