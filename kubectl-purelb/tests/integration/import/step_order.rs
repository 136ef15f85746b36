//! Advice that would stop the old load balancer says when it is safe to follow.

use std::collections::BTreeSet;

use kubectl_purelb::cluster::foreign_balancers::identify_balancer;
use kubectl_purelb::migrate::plan::{MigrationReport, plan_migration};
use kubectl_purelb::view::ClusterView;

use super::fixtures::{
    assert_remark, cilium_bgp, import_as_files, kube_vip_daemonset, metallb_object, metallb_pool, service_manifest,
};
use crate::fixtures::{cluster_with, render_table};

#[test]
fn import_defers_steps_that_release_addresses() {
    let routed_pool = metallb_pool("far", "{addresses: [10.9.0.0/24]}") + &metallb_object("BGPAdvertisement", "{}");
    let gateway = "{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: a, annotations: \
                   {kube-vip.io/loadbalancerIPs: 10.0.1.11}}}";
    for (text, advice) in [
        (
            cilium_bgp("{cidr: 10.9.0.0/24}", "{}"),
            "keep its CiliumLoadBalancerIPPools until kubectl purelb move",
        ),
        (
            kube_vip_daemonset("svc_enable=true cp_enable=true", ""),
            "only after kubectl purelb move",
        ),
        (
            kube_vip_daemonset("svc_enable=true vip_routingtable=true", ""),
            "Keep advertising the table until",
        ),
        (
            "{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: svclb-web}}".to_owned(),
            "keeps the node IPs until you run kubectl purelb move",
        ),
        (
            routed_pool + &service_manifest("a", "{}", ", loadBalancerClass: metallb.io/metallb", &["10.9.0.1"]),
            "loadBalancerClasses before you run kubectl purelb move web/a",
        ),
        (gateway.to_owned(), "Keep the old annotations until"),
    ] {
        assert_remark(&import_as_files(&text), "", advice);
    }
}

#[test]
fn check_gives_the_steps_in_a_safe_order() {
    for (image, first, second) in [
        ("quay.io/metallb/speaker", "kubectl purelb move", "--lb-class"),
        ("ghcr.io/kube-vip/kube-vip", "kubectl purelb move", "svc_enable"),
        ("kubesphere/openelb", "kubectl purelb move", "remove it"),
        ("rancher/klipper-lb", "--disable=servicelb", "kubectl purelb move"),
        (
            "registry.gitlab.com/purelb/purelb/allocator",
            "Install",
            "Don't remove them first",
        ),
    ] {
        let advice = identify_balancer("DaemonSet", "a/b", [image]).unwrap().advice;
        let rest = advice.split_once(first).map(|(_, rest)| rest);
        assert!(rest.is_some_and(|rest| rest.contains(second)), "{advice}");
    }
}

#[test]
fn move_keeps_old_balancer_until_everything_has_moved() {
    let output = render_table(&MigrationReport {
        overlapping: true,
        ..MigrationReport::default()
    });
    assert!(
        output.contains("only after all its Services and BGP sessions"),
        "{output}"
    );
}

#[test]
fn move_warns_that_a_new_class_withdraws_the_route() {
    let group = "{kind: ServiceGroup, metadata: {name: far, namespace: purelb}, \
                 spec: {remote: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24}}}}";
    for (ip, is_routed) in [("10.9.0.1", true), ("10.0.0.5", false)] {
        let service = format!(
            "{{kind: Service, metadata: {{name: a}}, spec: {{type: LoadBalancer, loadBalancerClass: other}}, \
             status: {{loadBalancer: {{ingress: [{{ip: {ip}}}]}}}}}}"
        );
        let cluster = cluster_with(&[group, &service]);
        let plan = plan_migration(&ClusterView::new(&cluster), &[], &BTreeSet::new()).describe();
        assert!(plan.contains(&format!("default/a keeps {ip}")), "{plan}");
        assert_eq!(plan.contains("UNREACHABLE until a routing daemon"), is_routed, "{plan}");
    }
}
