//! The node under test, and the frames that it sends.

use super::*;

/// Time to wait for a packet that must not come. The kernel handles a frame within the system call that sends it, or
/// just after.
const QUIET_PERIOD: Duration = Duration::from_millis(30);

/// Destination and DSCP of a frame, and the flags of TCP, the first byte of a datagram or the type of ICMP.
pub(super) fn summarize_frame(frame: &[u8]) -> (Mac, u8, u8) {
    let mac = frame[..6].try_into().unwrap();
    let (dscp, protocol, transport) = if frame[12..14] == [0x08, 0x00] {
        assert_eq!(checksum(&[&frame[14..34]]), [0, 0], "the header's sum is wrong");
        (frame[15] >> 2, frame[23], 34)
    } else {
        ((frame[14] & 0xf) << 2 | frame[15] >> 6, frame[20], 54)
    };
    let kind = match protocol {
        6 => 13,
        17 => 8,
        _ => 0,
    };
    (mac, dscp, frame[transport + kind])
}

/// This node, with a wire to the router and its peers.
pub(super) struct TestNode {
    pub(super) announcer: NeighborAnnouncer,
    pub(super) tap: FrameCapture,
    /// The index of the other end of its interface.
    pub(super) far_ifindex: u32,
    pub(super) mac: Mac,
}

impl TestNode {
    pub(super) fn new() -> Self {
        create_veth_pair();
        // Turn retransmissions off for abandoned handshakes.
        std::fs::write("/proc/sys/net/ipv4/tcp_synack_retries", "0").unwrap();
        // Segments of these tests have arbitrary numbers.
        std::fs::write(TCP_BE_LIBERAL_SYSCTL, "1").unwrap();

        ip("address add 10.200.0.1/32 dev lo");
        ip("address add fd00:200::1/128 dev lo nodad");
        ip("route add default via 10.31.0.254 dev eth0");
        ip("route add default via 2001:db8::fe dev eth0");

        let mac = |mac: Mac| mac.map(|byte| format!("{byte:02x}")).join(":");
        for (address, neighbor_mac) in [
            ("10.31.0.254", ROUTER_MAC),
            ("2001:db8::fe", ROUTER_MAC),
            ("10.31.0.2", PEER_MACS[0]),
            ("10.31.0.3", PEER_MACS[1]),
            ("2001:db8::2", PEER_MACS[0]),
            ("2001:db8::3", PEER_MACS[1]),
        ] {
            ip(&format!(
                "neighbour add {address} lladdr {} dev eth0 nud permanent",
                mac(neighbor_mac)
            ));
        }

        let links_json: serde_json::Value = serde_json::from_str(&ip("-j link show")).unwrap();
        let link = |name: &str| {
            let links = links_json.as_array().unwrap();
            links.iter().find(|link| link["ifname"] == name).unwrap().clone()
        };
        let node_mac = link("eth0")["address"].as_str().unwrap().to_owned();
        let node_mac: Vec<u8> = node_mac
            .split(':')
            .map(|byte| u8::from_str_radix(byte, 16).unwrap())
            .collect();
        let index = |name: &str| u32::try_from(link(name)["ifindex"].as_u64().unwrap()).unwrap();

        Self {
            announcer: NeighborAnnouncer::open().unwrap(),
            tap: FrameCapture::open(),
            far_ifindex: index("far0"),
            mac: node_mac.try_into().unwrap(),
        }
    }

    pub(super) async fn send(&self, packet: ClientPacket) {
        self.announcer
            .send(self.far_ifindex, &packet.to_frame(self.mac))
            .await
            .unwrap();
    }

    /// Packets that the node sent since the last call, except for neighbor discovery.
    pub(super) async fn wait_for_sent(&self) -> Vec<(Mac, u8, u8)> {
        tokio::time::sleep(QUIET_PERIOD).await;
        self.drain_sent()
    }

    fn drain_sent(&self) -> Vec<(Mac, u8, u8)> {
        let is_relevant = |frame: &[u8]| {
            let protocol = match frame.get(12..14) {
                Some([0x08, 0x00]) => frame[23],
                Some([0x86, 0xdd]) => frame[20],
                _ => return false,
            };
            let is_neighbor_discovery = protocol == 58 && frame[54] >= 133;
            matches!(protocol, 1 | 6 | 17 | 58) && !is_neighbor_discovery && frame[..6] != self.mac
        };

        let mut sent: Vec<_> = self
            .tap
            .frames(self.far_ifindex, is_relevant)
            .iter()
            .map(|frame| summarize_frame(frame))
            .collect();
        sent.sort_unstable();
        sent
    }

    /// Sends the node a packet, and returns the destination of the one that it sends in turn.
    pub(super) async fn next_hop(&self, packet: ClientPacket) -> Mac {
        self.send(packet).await;
        for _ in 0..1_000 {
            match self.drain_sent()[..] {
                [] => tokio::time::sleep(Duration::from_millis(5)).await,
                [(to, ..)] => return to,
                ref several => panic!("{several:?}"),
            }
        }
        panic!("no packet");
    }

    /// How many of these packets go to the router, and to each peer.
    pub(super) async fn count_next_hops(&self, packets: impl IntoIterator<Item = ClientPacket>) -> [usize; 3] {
        let mut shares = [0; 3];
        for packet in packets {
            let to = self.next_hop(packet).await;
            shares[[ROUTER_MAC, PEER_MACS[0], PEER_MACS[1]]
                .iter()
                .position(|mac| *mac == to)
                .unwrap()] += 1;
        }
        shares
    }

    /// Sends the node a SYN to which it must itself reply, and returns the sequence number of its SYN-ACK.
    pub(super) async fn answer_sequence(&self, syn: ClientPacket) -> u32 {
        let tap = FrameCapture::open();
        assert_eq!(self.next_hop(syn).await, ROUTER_MAC);

        let answer = tap.frames(self.far_ifindex, |frame| frame[..6] == ROUTER_MAC).remove(0);
        assert_eq!(summarize_frame(&answer), (ROUTER_MAC, 0, SYN | ACK));
        let transport = if syn.family == Family::V4 { 34 } else { 54 };
        u32::from_be_bytes(answer[transport + 4..transport + 8].try_into().unwrap())
    }

    /// Sends the node a packet, and returns the packets that it sends in turn.
    pub(super) async fn exchange(&self, packet: ClientPacket) -> Vec<(Mac, u8, u8)> {
        self.send(packet).await;
        self.wait_for_sent().await
    }
}

/// Whether the client gets a TCP reset.
pub(super) fn is_reset(sent: &[(Mac, u8, u8)]) -> bool {
    matches!(sent, [(ROUTER_MAC, 0, flags)] if flags & RST != 0)
}
