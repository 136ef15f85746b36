use Family::{V4, V6};
use RestrictionReason::CalicoUnread;
use serde_json::{Value, json};

use super::*;

const BOTH: &str = "IP=autodetect IP6=autodetect";
const FIXED: &str = "IP=autodetect IP_AUTODETECTION_METHOD=kubernetes-internal-ip IP6=autodetect \
                     IP6_AUTODETECTION_METHOD=kubernetes-internal-ip";
const ETH0: u32 = 1;

/// `variables` is such as `IP=autodetect IP6=none`. The value `?` comes from a `ConfigMap`.
fn manifest(namespace: &str, variables: &str) -> Value {
    let to_variable = |(name, value)| match value {
        "?" => json!({"name": name, "valueFrom": {"configMapKeyRef": {"name": "calico-config", "key": "key"}}}),
        _ => json!({"name": name, "value": value}),
    };
    let env = variables.split_whitespace().filter_map(|it| it.split_once('='));
    let env: Vec<Value> = env.map(to_variable).collect();
    json!({
        "metadata": {"namespace": namespace, "name": "calico-node", "generation": 2},
        "spec": {"template": {"spec": {"containers": [{"name": "calico-node", "env": env}]}}},
        "status": {"observedGeneration": 2, "currentNumberScheduled": 2, "updatedNumberScheduled": 2},
    })
}

fn parse(manifest: Value) -> CalicoSettings {
    let set: CalicoDaemonSet = serde_json::from_value(manifest).unwrap();
    set.settings().clone()
}

fn settings(variables: &str) -> CalicoSettings {
    parse(manifest("kube-system", variables))
}

/// A node of a dual-stack cluster with two nodes. Lists are separated by spaces.
#[derive(Clone, Copy, Debug)]
struct Node {
    dummy_interface: &'static str,
    own_ips: &'static str,
    peer_ips: &'static str,
    /// The links after `eth0`, oldest first. Each can have addresses, as in `kube-lb0=10.9.0.1/32`. Those in
    /// `10.9.0.0/16` or with `::9:` are VIPs.
    links: &'static str,
    previous: Option<&'static [Family]>,
}

const NODE: Node = Node {
    dummy_interface: "kube-lb0",
    own_ips: "10.0.0.1 fd00::1",
    peer_ips: "10.0.0.2 fd00::2",
    links: "kube-lb0",
    previous: None,
};

impl Node {
    const fn links(self, links: &'static str) -> Self {
        Self { links, ..self }
    }

    const fn ips(self, own_ips: &'static str, peer_ips: &'static str) -> Self {
        Self {
            own_ips,
            peer_ips,
            ..self
        }
    }

    const fn after(self, families: &'static [Family]) -> Self {
        Self {
            previous: Some(families),
            ..self
        }
    }

    fn kernel(self) -> KernelSnapshot {
        let mut kernel = KernelSnapshot::default();
        let eth0 = ["eth0=10.0.0.1/24=fd00::1/64"].into_iter();
        for (index, text) in (ETH0..).zip(eth0.chain(self.links.split_whitespace())) {
            let mut parts = text.split('=');
            let name = parts.next().unwrap().to_owned();
            let index = kernel.link_by_name(&name).map_or(index, |link| link.index);
            kernel.links.retain(|link| link.index != index);
            kernel.links.push(Link {
                index,
                name,
                ..Link::default()
            });

            for part in parts.chain(["fe80::1/64"]) {
                let net: IpNet = part.parse().unwrap();
                kernel.addresses.push(KernelAddress {
                    is_managed: part.starts_with("10.9.") || part.contains("::9:"),
                    ..KernelAddress::new(index, net.addr(), net.prefix_len())
                });
            }
        }
        kernel
    }

    fn decide(self, read: CalicoRead<'_>) -> CalicoDecision {
        self.evaluate(read, avoid_adoption)
    }

    fn evaluate<T>(self, read: CalicoRead<'_>, rule: impl FnOnce(&CalicoInput<'_>) -> T) -> T {
        let ips = |text: &str| -> Vec<IpAddr> { text.split_whitespace().map(|ip| ip.parse().unwrap()).collect() };
        let previous = self.previous.map(families);
        rule(&CalicoInput {
            read,
            previous_first_found: previous.as_ref(),
            dummy_interface: self.dummy_interface,
            labels: &[("kubernetes.io/os".to_owned(), "linux".to_owned())].into(),
            own_ips: &ips(self.own_ips),
            peer_ips: &ips(self.peer_ips),
            kernel: &self.kernel(),
        })
    }

    fn with(self, set: &CalicoSettings) -> CalicoDecision {
        self.decide(CalicoRead::Done(vec![set]))
    }
}

fn families(families: &[Family]) -> BTreeSet<Family> {
    families.iter().copied().collect()
}

#[test]
fn only_first_found_diverts_a_family() {
    let cases: [(&str, &[Family]); 13] = [
        ("IP=autodetect", &[V4]),
        ("IP=autodetect CALICO_NETWORKING_BACKEND=?", &[V4]),
        ("IP=autodetect IP_AUTODETECTION_METHOD=first-found IP6=none", &[V4]),
        (
            "IP=autodetect IP6=autodetect CALICO_NETWORKING_BACKEND=vxlan",
            &[V4, V6],
        ),
        (
            "IP=autodetect IP_AUTODETECTION_METHOD=cidr=10.0.0.0/24 IP6=autodetect",
            &[V6],
        ),
        ("IP=autodetect IP6=autodetect CALICO_NETWORKING_BACKEND=none", &[]),
        ("IP=autodetect IP_AUTODETECTION_METHOD=skip-interface=wg.*", &[]),
        ("IP=autodetect IP_AUTODETECTION_METHOD=?", &[]),
        ("IP=autodetect IP=none", &[]),
        ("IP=?", &[]),
        ("IP=", &[]),
        ("", &[]),
        (FIXED, &[]),
    ];
    for (variables, expected) in cases {
        let decision = NODE.with(&settings(variables));
        assert_eq!(decision.diverted.new, families(expected), "{variables}");
        assert_eq!(decision.restrictions, [], "{variables}");
        assert!(decision.diverted.existing.is_empty() && !decision.has_unused_interface);
    }
}

#[test]
fn method_that_may_come_through_env_from_changes_nothing() {
    let cases: [(_, &[Family]); 3] = [
        (
            json!({"configMapRef": {"name": "kubernetes-services-endpoint"}}),
            &[V4, V6],
        ),
        (json!({"configMapRef": {"name": "calico-settings"}}), &[]),
        (json!({"secretRef": {"name": "calico-settings"}}), &[]),
    ];
    for (source, expected) in cases {
        let mut manifest = manifest("kube-system", BOTH);
        manifest["spec"]["template"]["spec"]["containers"][0]["envFrom"] = json!([source]);
        assert_eq!(NODE.with(&parse(manifest)).diverted.new, families(expected), "{source}");
    }
}

#[test]
fn other_dummy_interface_changes_nothing() {
    let set = settings(BOTH);
    for dummy_interface in ["lb1", "dummy-lb0"] {
        let node = Node {
            dummy_interface,
            ..NODE.links("dummy-lb0")
        };
        for read in [CalicoRead::Pending, CalicoRead::Failed, CalicoRead::Done(vec![&set])] {
            assert_eq!(node.decide(read), CalicoDecision::default());
        }
    }
}

#[test]
fn daemon_set_counts_only_where_calico_runs() {
    const FROM_CONFIG_MAP: &str = "IP=autodetect CALICO_NETWORKING_BACKEND=?";

    let (new_node, no_calico) = (NODE.ips("", "10.0.0.2"), NODE.ips("", ""));
    for (node, namespace, variables, os, expected) in [
        (NODE, "tenant", BOTH, "linux", false),
        (NODE, "kube-system", BOTH, "other", true),
        (new_node, "kube-system", FROM_CONFIG_MAP, "linux", true),
        (new_node, "kube-system", BOTH, "other", false),
        (no_calico, "calico-system", BOTH, "linux", true),
        (no_calico, "kube-system", FROM_CONFIG_MAP, "linux", false),
        (no_calico, "tenant", BOTH, "linux", false),
    ] {
        let mut manifest = manifest(namespace, variables);
        manifest["spec"]["template"]["spec"]["nodeSelector"] = json!({"kubernetes.io/os": os});
        let is_diverted = node.with(&parse(manifest)).diverted.new.contains(&V4);
        assert_eq!(is_diverted, expected, "{namespace}, {variables}, {os}, {node:?}");
    }
}

#[test]
fn tenant_cannot_override_the_real_daemon_set() {
    for (real, tenant, expected) in [(FIXED, BOTH, 0), (BOTH, FIXED, 2)] {
        let sets = [settings(real), parse(manifest("tenant", tenant))];
        let decision = NODE.decide(CalicoRead::Done(sets.iter().collect()));
        assert_eq!(decision.diverted.new.len(), expected);
    }
}

#[test]
fn only_calico_clusters_wait_for_the_first_read() {
    let routed = FAMILIES.map(|family| Restriction::keep_only_routed(family, CalicoUnread));

    for (node, expected) in [
        (NODE.ips("", ""), Vec::new()),
        (NODE.ips("10.0.0.1", ""), routed.to_vec()),
        (NODE.ips("", "10.0.0.2"), routed.to_vec()),
        (NODE, routed.to_vec()),
    ] {
        assert_eq!(node.decide(CalicoRead::Pending).restrictions, expected, "{node:?}");
        assert_eq!(node.decide(CalicoRead::Failed), CalicoDecision::default());
    }
}

#[test]
fn dummy_lb0_stays_while_it_has_vips_or_the_method_is_unknown() {
    let fixed = settings(FIXED);
    let done = || CalicoRead::Done(vec![&fixed]);
    let (empty, in_use) = (NODE.links("dummy-lb0"), NODE.links("dummy-lb0=10.9.0.1/32"));

    let cases: [(Node, CalicoRead<'_>, &[Family], bool); 9] = [
        (in_use, done(), &[V4], false),
        (in_use, CalicoRead::Pending, &[V4], false),
        (in_use.ips("", ""), CalicoRead::Failed, &[V4], false),
        (empty, CalicoRead::Failed, &[V4, V6], false),
        (empty, CalicoRead::Pending, &[], false),
        (empty, done(), &[], true),
        (NODE.links("dummy-lb0=192.0.2.1/32"), done(), &[], false),
        (empty.ips("", ""), CalicoRead::Failed, &[], false),
        (empty.ips("", ""), CalicoRead::Done(Vec::new()), &[], false),
    ];
    for (node, read, diverted, is_unused) in cases {
        let case = format!("{read:?}, {node:?}");
        let decision = node.decide(read);
        assert_eq!(decision.diverted.new, families(diverted), "{case}");
        assert_eq!(decision.has_unused_interface, is_unused, "{case}");
    }
}

#[test]
fn vips_leave_kube_lb0_only_after_an_adoption() {
    let node = NODE.links("kube-lb0=10.9.0.1/32=fd09::9:1/128");
    let cases: [(Node, &str, &[Family]); 6] = [
        (node, BOTH, &[]),
        (node.ips("10.9.0.1 fd00::1", ""), BOTH, &[V4]),
        (node.ips("10.0.0.1 fd09::9:1", ""), BOTH, &[V6]),
        (node.ips("10.0.0.1", "10.9.0.1"), BOTH, &[]),
        (node.ips("fd00::1", "10.9.0.1"), BOTH, &[V4]),
        (node.ips("10.9.0.1", ""), FIXED, &[]),
    ];
    for (node, variables, expected) in cases {
        let moved = node.with(&settings(variables)).diverted.existing;
        assert_eq!(moved, families(expected), "{variables}, {node:?}");
    }
}

#[test]
fn first_found_lasts_until_the_new_method_has_rolled_out() {
    const ONLY_IPV6_FIXED: &str = "IP=autodetect IP6=autodetect IP6_AUTODETECTION_METHOD=can-reach=fd00::fe";

    let restarted = NODE.links("dummy-lb0");
    let cases: [(_, _, (u8, u8), &[Family]); 9] = [
        (NODE.after(&[V4, V6]), FIXED, (1, 2), &[V4, V6]),
        (NODE.after(&[V4, V6]), FIXED, (2, 1), &[V4, V6]),
        (NODE.after(&[V4, V6]), FIXED, (2, 2), &[]),
        (NODE.after(&[]), BOTH, (1, 2), &[V4, V6]),
        (restarted, FIXED, (2, 1), &[V4, V6]),
        (restarted, ONLY_IPV6_FIXED, (2, 1), &[V4]),
        // These are ordinary upgrades of Calico.
        (NODE, FIXED, (2, 1), &[]),
        (restarted.after(&[]), FIXED, (2, 1), &[]),
        (NODE.links("dummy-lb0=10.9.0.1/32"), FIXED, (2, 1), &[]),
    ];
    for (node, variables, (observed, updated), expected) in cases {
        let mut manifest = manifest("kube-system", variables);
        manifest["status"]["observedGeneration"] = observed.into();
        manifest["status"]["updatedNumberScheduled"] = updated.into();
        let first_found = node.with(&parse(manifest)).first_found;
        assert_eq!(first_found, Some(families(expected)), "{observed}, {updated}, {node:?}");
    }
}

#[test]
fn first_found_finds_ipv6_vips_on_its_own_link_and_on_newer_ones() {
    for (links, own_ip, expected) in [
        ("dmz", "fd00::1", [true, true]),
        ("dmz=fd01::9:1/128", "fd01::9:1", [true, true]),
        ("br-dmz", "fd00::1", [true, false]),
        ("eth1=fd01::1/64 docker0=fd02::1/64", "fd01::1", [false, true]),
        ("eth1=fd01::1/64", "fd00::1", [true, true]),
        ("dmz eth1=fd01::1/64", "fd01::1", [false, false]),
        ("dmz eth1=10.1.0.1/24", "10.1.0.1", [true, true]),
    ] {
        let kernel = NODE.links(links).kernel();
        let is_exposed = |index| exposes_ipv6_vips(&kernel, kernel.link(index).unwrap(), &[own_ip.parse().unwrap()]);
        assert_eq!([ETH0, ETH0 + 1].map(is_exposed), expected, "{links}, {own_ip}");
    }
}

/// Lists the properties of a detection.
fn describe(detection: &AddressDetection) -> String {
    let flags = [
        (detection.is_pending, "pending"),
        (detection.is_unreadable, "unreadable"),
        (detection.is_first_found, "first-found"),
        (detection.sees_hidden_link, "hidden-link"),
    ];
    let flags = flags.iter().filter(|flag| flag.0).map(|flag| flag.1.to_owned());
    let words: Vec<String> = flags.chain(detection.cidrs.iter().map(IpNet::to_string)).collect();
    words.join(" ")
}

fn detect(node: Node, read: CalicoRead<'_>, previous: &AddressDetection) -> AddressDetection {
    node.evaluate(read, |input| detect_address(input, V4, previous))
}

#[test]
fn methods_that_can_find_a_hidden_vip_are_recognised() {
    for (variables, expected) in [
        ("", "first-found"),
        ("IP_AUTODETECTION_METHOD=kubernetes-internal-ip", ""),
        ("IP_AUTODETECTION_METHOD=can-reach=10.0.0.254", ""),
        ("IP_AUTODETECTION_METHOD=interface=eth.*", ""),
        ("IP_AUTODETECTION_METHOD=interface=eth0,.*0", "hidden-link"),
        ("IP_AUTODETECTION_METHOD=skip-interface=wg.*", ""),
        ("IP_AUTODETECTION_METHOD=cidr=10.0.0.0/9,odd", "10.0.0.0/9"),
        ("IP_AUTODETECTION_METHOD=?", "unreadable"),
        ("IP_AUTODETECTION_METHOD=? CALICO_NETWORKING_BACKEND=none", ""),
        ("IP_AUTODETECTION_METHOD=? IP=10.0.0.1", ""),
        ("IP_AUTODETECTION_METHOD=cidr=10.0.0.0/9 IP=?", "10.0.0.0/9"),
        ("IP=?", ""),
    ] {
        let set = settings(&format!("IP=autodetect {variables}"));
        let detection = detect(NODE, CalicoRead::Done(vec![&set]), &AddressDetection::default());
        assert_eq!(describe(&detection), expected, "{variables}");
    }
}

#[test]
fn ipv6_has_its_own_method() {
    let detect_ipv6 = |node: Node, read: CalicoRead<'_>| {
        describe(&node.evaluate(read, |input| detect_address(input, V6, &AddressDetection::default())))
    };
    for (variables, expected) in [
        ("IP=autodetect", ""),
        (
            "IP=autodetect IP_AUTODETECTION_METHOD=interface=.* IP6=autodetect",
            "first-found",
        ),
        (
            "IP=autodetect IP6=autodetect IP6_AUTODETECTION_METHOD=interface=.*",
            "hidden-link",
        ),
        ("IP6=autodetect IP6_AUTODETECTION_METHOD=cidr=fd00::/64", "fd00::/64"),
        ("IP6=autodetect IP6_AUTODETECTION_METHOD=?", "unreadable"),
    ] {
        let set = settings(variables);
        assert_eq!(detect_ipv6(NODE, CalicoRead::Done(vec![&set])), expected, "{variables}");
    }

    assert_eq!(detect_ipv6(NODE, CalicoRead::Pending), "pending");
    assert_eq!(detect_ipv6(NODE.ips("10.0.0.1", "10.0.0.2"), CalicoRead::Pending), "");
}

#[test]
fn method_is_unknown_only_in_a_calico_cluster() {
    let tenant = parse(manifest("tenant", "IP=autodetect IP_AUTODETECTION_METHOD=?"));
    for (node, read, expected) in [
        (NODE, CalicoRead::Pending, "pending"),
        (NODE, CalicoRead::Failed, "unreadable"),
        (NODE, CalicoRead::Done(vec![&tenant]), ""),
        (NODE.ips("", ""), CalicoRead::Pending, ""),
        (NODE.ips("", ""), CalicoRead::Failed, ""),
    ] {
        assert_eq!(describe(&detect(node, read, &AddressDetection::default())), expected);
    }
}

#[test]
fn old_ipv4_method_counts_until_the_rollout_ends() {
    let old = settings("IP=autodetect IP_AUTODETECTION_METHOD=cidr=10.0.0.0/9");
    let previous = detect(NODE, CalicoRead::Done(vec![&old]), &AddressDetection::default());
    for (updated, expected) in [(1, "10.0.0.0/9"), (2, "")] {
        let mut manifest = manifest("kube-system", FIXED);
        manifest["status"]["updatedNumberScheduled"] = updated.into();
        let detection = detect(NODE, CalicoRead::Done(vec![&parse(manifest)]), &previous);
        assert_eq!(describe(&detection), expected);
    }
}

#[test]
fn first_found_finds_an_ipv4_vip_only_on_a_newer_link_without_a_node_ip() {
    for (links, is_candidate, is_first) in [
        ("dmz=10.9.0.1/32", true, true),
        ("dmz=10.1.0.1/24", false, true),
        ("br-dmz", false, true),
        ("dmz docker0=172.17.0.1/16", true, true),
        ("dmz eth1=10.1.0.1/24", true, false),
    ] {
        let kernel = NODE.links(links).kernel();
        let link = kernel.link(ETH0 + 1).unwrap();
        assert_eq!(exposes_ipv4_vips(&kernel, link), is_candidate, "{links}");
        assert_eq!(is_searched_first(&kernel, link.index, V4), is_first, "{links}");
    }
}
