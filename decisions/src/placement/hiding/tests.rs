use HidingObstacle::{ArpIgnore, CalicoMethod, CalicoUnreadable, NoLink};
use HidingReason::{AdoptedByFlannel, CalicoFirstFound, Configured, K3s, KubeSpan, MicroK8s, Talos, TalosControlPlane};

use super::*;

const ETH0: u32 = 2;
const VLAN: u32 = 3;
const HIDDEN: u32 = 9;
/// A VIP below the node IP, one above it, one on a link without a node IP, and an IPv6 VIP.
const VIPS: [(&str, u32); 4] = [
    ("10.0.0.5", ETH0),
    ("10.0.0.200", ETH0),
    ("192.168.56.100", VLAN),
    ("fd00::5", ETH0),
];

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// A node with the properties in `words`. Those that end in 6 concern IPv6.
fn node(words: &str) -> VipHiding {
    let mut hiding = VipHiding {
        link: Some(HIDDEN),
        ..VipHiding::default()
    };
    hiding.ipv4.exposed_links = [VLAN].into();
    hiding.ipv6.exposed_links = [ETH0].into();
    let node_ip = ip("10.0.0.11");
    for word in words.split_whitespace() {
        let (word, family, cidr) = match word.strip_suffix('6') {
            Some(word) => (word, &mut hiding.ipv6, "fd00::/64"),
            None => (word, &mut hiding.ipv4, "10.0.0.128/25"),
        };
        match word {
            "true" | "false" => hiding.configured = Some(word == "true"),
            "talos" | "control-plane" | "kubespan" => {
                hiding.platform = Some(Platform::Talos {
                    node_ip,
                    is_control_plane: word == "control-plane",
                    has_kubespan: word == "kubespan",
                });
            }
            "k3s" => hiding.platform = Some(Platform::K3s { uplink: ETH0 }),
            "microk8s" => hiding.platform = Some(Platform::SingleMicroK8s),
            "adopted" => family.adoption = Some(AdoptedByFlannel),
            "first-found" => family.calico.is_first_found = true,
            "pending" => family.calico.is_pending = true,
            "unreadable" => family.calico.is_unreadable = true,
            "interface" => family.calico.sees_hidden_link = true,
            "cidr" => family.calico.cidrs = [cidr.parse().unwrap()].into(),
            "arp_ignore" | "no-link-local" => family.unsuitable_links = [ETH0].into(),
            "no-vlan" => family.exposed_links.clear(),
            "no-link" => hiding.link = None,
            _ => panic!("{word}"),
        }
    }
    hiding
}

#[test]
fn vip_is_hidden_only_with_a_reason_and_without_an_obstacle() {
    let all = |reason| [Some(reason), Some(reason), Some(reason), None];
    for (words, expected) in [
        ("", [None; 4]),
        ("true", all(Configured)),
        ("true talos adopted", all(Configured)),
        ("false talos adopted first-found", [None; 4]),
        ("talos", [Some(Talos), None, None, None]),
        ("control-plane", all(TalosControlPlane)),
        ("kubespan", all(KubeSpan)),
        ("false control-plane", [None; 4]),
        ("k3s", [Some(K3s), Some(K3s), None, None]),
        ("microk8s first-found", all(MicroK8s)),
        ("first-found", [None, None, Some(CalicoFirstFound), None]),
        ("talos first-found", [Some(Talos), None, Some(CalicoFirstFound), None]),
        ("talos adopted", all(AdoptedByFlannel)),
        ("true arp_ignore", [None, None, Some(Configured), None]),
        ("true cidr", [Some(Configured), None, Some(Configured), None]),
        ("true interface", [None; 4]),
        ("adopted unreadable", [None; 4]),
        ("microk8s no-link", [None; 4]),
        ("first-found6", [None, None, None, Some(CalicoFirstFound)]),
        ("first-found6 no-vlan6", [None; 4]),
        ("adopted6 no-vlan6", [None, None, None, Some(AdoptedByFlannel)]),
        (
            "true first-found6 interface",
            [None, None, None, Some(CalicoFirstFound)],
        ),
        ("false first-found6 adopted6", [None; 4]),
        ("true adopted6 interface6", all(Configured)),
        ("adopted6 cidr6", [None; 4]),
        ("adopted6 unreadable6", [None; 4]),
        ("first-found6 no-link-local6", [None; 4]),
    ] {
        let hidden = VIPS.map(|(vip, uplink)| node(words).hide(ip(vip), uplink, true));
        let expected = expected.map(|reason| reason.map(|reason| HiddenVip { link: HIDDEN, reason }));
        assert_eq!(hidden, expected, "{words}");
        assert_eq!(node(words).hides_ipv6_on(ETH0), expected[3].is_some(), "{words}");
    }
}

#[test]
fn no_vip_changes_its_link_while_calicos_method_is_being_read() {
    for (words, vip, uplink) in [
        ("pending talos", "10.0.0.5", ETH0),
        ("pending", "192.168.56.100", VLAN),
        ("pending6", "fd00::5", ETH0),
    ] {
        let is_hidden = |is_on_uplink| node(words).hide(ip(vip), uplink, is_on_uplink).is_some();
        assert_eq!([true, false].map(is_hidden), [false, true], "{words}");
    }
}

#[test]
fn ordinary_node_has_no_reason() {
    for words in [
        "",
        "arp_ignore",
        "first-found no-vlan",
        "pending no-vlan",
        "false talos",
    ] {
        let reasons = [Family::V4, Family::V6].map(|family| node(words).node_reason(family));
        assert_eq!(reasons, [None; 2], "{words}");
    }
}

#[test]
fn obstacle_of_a_pool_is_named() {
    let pool: IpNet = "10.0.0.0/24".parse().unwrap();
    for (words, expected) in [
        ("first-found", None),
        ("arp_ignore cidr", Some(ArpIgnore)),
        ("cidr", Some(CalicoMethod)),
        ("interface", Some(CalicoMethod)),
        ("unreadable", Some(CalicoUnreadable)),
        ("no-link", Some(NoLink)),
    ] {
        assert_eq!(node(words).obstacle(pool.into(), ETH0), expected, "{words}");
    }
}

#[test]
fn only_low_host_routes_on_talos_get_link_scope() {
    for (words, vip, prefix_len, expected) in [
        ("talos", "9.0.0.1", 32, true),
        ("talos true arp_ignore", "9.0.0.1", 32, true),
        ("talos", "11.0.0.1", 32, false),
        ("control-plane", "11.0.0.1", 32, false),
        ("talos", "9.0.0.1", 24, false),
        ("talos", "2001:db8::1", 32, false),
        ("talos false", "9.0.0.1", 32, false),
        ("true microk8s", "9.0.0.1", 32, false),
    ] {
        let is_narrowed = node(words).narrows_scope(ip(vip), prefix_len);
        assert_eq!(is_narrowed, expected, "{words}: {vip}/{prefix_len}");
    }
}
