//! `check` warns about nodes that disagree about a netmask.

use kubectl_purelb::cluster::snapshot::ClusterSnapshot;

use crate::fixtures::{agent_status, codes_and_objects, finding_message, healthy_cluster};

/// The nodes `a`, `b` and `c` have these space-separated addresses.
fn cluster_with_subnets(addresses: [&str; 3]) -> ClusterSnapshot {
    let mut cluster = healthy_cluster();
    for (index, addresses) in addresses.into_iter().enumerate() {
        agent_status(&mut cluster, index).interfaces[0].subnets = addresses.split(' ').map(Into::into).collect();
    }
    cluster
}

fn warned_nodes(cluster: &ClusterSnapshot) -> Vec<String> {
    codes_and_objects(cluster)
        .into_iter()
        .filter_map(|(code, object)| (code == "PLB229").then_some(object))
        .collect()
}

#[test]
fn node_with_another_netmask_gets_a_warning() {
    for prefix in [15, 24] {
        let cluster = cluster_with_subnets(["10.0.0.101/16", &format!("10.0.0.102/{prefix}"), "10.0.0.103/16"]);
        assert_eq!(warned_nodes(&cluster), ["Node b"]);
        let message = finding_message(&cluster, "PLB229");
        assert!(message.contains(&format!("10.0.0.0/{prefix} on b")), "{message}");
        assert!(message.contains("10.0.0.0/16 on a, c"), "{message}");
    }
}

#[test]
fn ipv6_prefixes_of_a_pool_must_match() {
    let mut cluster = cluster_with_subnets(["fd00::a/64", "fd00::b/64", "fd00::c/48"]);
    let spec = "{local: {v6pool: {pool: 'fd00::100/120', subnet: 'fd00::/64'}}}";
    cluster.groups[0].spec = serde_saphyr::from_str(spec).unwrap();
    assert_eq!(warned_nodes(&cluster), ["Node c"]);

    // DHCPv6 assigns an address without a prefix.
    agent_status(&mut cluster, 2).interfaces[0].subnets = vec!["fd00::c/128".into()];
    assert_eq!(warned_nodes(&cluster), [""; 0]);
}

#[test]
fn ordinary_subnets_get_no_warning() {
    for (name, b, c) in [
        ("host addresses", "10.0.0.102/32", "10.0.0.103/32"),
        ("separate racks", "10.1.0.102/24", "10.2.0.103/25"),
        ("keepalived's VIP", "10.0.0.102/16 10.0.0.200/8", "10.0.0.103/16"),
        ("CNI bridges", "10.0.0.102/16 10.0.2.1/24", "10.0.0.103/16 10.0.3.1/24"),
        (
            "Docker bridges",
            "10.0.0.102/16 172.18.0.1/16",
            "10.0.0.103/16 172.18.1.1/24",
        ),
    ] {
        let cluster = cluster_with_subnets(["10.0.0.101/16", b, c]);
        assert_eq!(warned_nodes(&cluster), [""; 0], "{name}");
    }
}
