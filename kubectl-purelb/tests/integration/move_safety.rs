//! `move` takes over a Service only if it will have a working address, and no other Service suffers.

use crds::ServiceKey;
use kubectl_purelb::migrate::plan::{MigrationPlan, plan_migration};
use kubectl_purelb::view::ClusterView;
use serde_json::json;

use crate::file_fixes::running;
use crate::fixtures::cluster_with;

const NODE_IP: &str = "10.0.0.101";
const OTHER_CLASS: &str = "loadBalancerClass: other";

fn local_pool(pool: &str) -> String {
    format!("local: {{v4pool: {{pool: {pool}, subnet: 10.0.0.0/16}}}}")
}

/// Plans to move Services with this address and these fields. `group` has the fields of the only ServiceGroup.
fn plan_for(group: Option<&str>, names: &[&str], ip: &str, spec: &str) -> MigrationPlan {
    let group_spec = group.unwrap_or_default();
    let mut objects = vec![format!(
        "{{kind: ServiceGroup, metadata: {{name: default, namespace: purelb}}, spec: {{{group_spec}}}}}"
    )];
    for (name, port) in names.iter().zip(80..) {
        let key = if ip == NODE_IP { name } else { "shared" };
        objects.push(format!(
            "{{kind: Service, metadata: {{name: {name}, annotations: {{purelb.io/allow-shared-ip: {key}}}}}, \
             spec: {{type: LoadBalancer, clusterIP: 10.96.0.{port}, ports: [{{port: {port}}}], {spec}}}, \
             status: {{loadBalancer: {{ingress: [{{ip: {ip}}}]}}}}}}"
        ));
    }

    let mut cluster = cluster_with(&objects.iter().map(String::as_str).collect::<Vec<_>>());
    if group.is_none() {
        cluster.groups.clear();
    }
    let selected = names.iter().map(|name| ServiceKey::new("default", *name)).collect();
    plan_migration(&ClusterView::new(&cluster), &[], &selected)
}

#[test]
fn service_that_no_group_can_serve_is_skipped() {
    let roomy = local_pool("10.0.0.1-10.0.0.9");
    let full = local_pool("10.0.0.1/32");
    let restricted = format!("{roomy}, namespaces: [shop], enforceNamespaces: true");
    let off_link = "local: {v4pool: {pool: 10.7.0.1/32, subnet: 10.7.0.0/24}}";

    for (group, ip, spec, reason) in [
        (None, NODE_IP, "", "\"default\""),
        (Some(full.as_str()), NODE_IP, "", "\"default\""),
        (Some(&roomy), NODE_IP, "ipFamilies: [IPv6]", "IPv6"),
        (Some(&roomy), NODE_IP, "loadBalancerIP: 10.0.0.101", NODE_IP),
        (Some(&roomy), NODE_IP, "loadBalancerIP: nonsense", "nonsense"),
        (Some(off_link), NODE_IP, "", "no node can announce 10.7.0.1"),
        (Some(&restricted), NODE_IP, "", "namespace"),
        (Some(&restricted), "10.0.0.5", OTHER_CLASS, "namespace"),
    ] {
        let plan = plan_for(group, &["a"], ip, spec);
        let text = plan.describe();
        assert!(
            plan.steps.is_empty() && text.contains(reason),
            "{group:?}, {spec}: {text}"
        );
    }
}

#[test]
fn last_free_address_is_planned_for_one_service() {
    let plan = plan_for(Some(&local_pool("10.0.0.1-10.0.0.2")), &["a", "b"], NODE_IP, "");
    let text = plan.describe();
    assert!(text.contains("default/a gets ANOTHER ADDRESS"), "{text}");
    assert!(text.contains("not moved: Service default/b"), "{text}");
}

#[test]
fn services_that_a_group_can_serve_move() {
    let roomy = local_pool("10.0.0.1-10.0.0.9");
    let prefers_both = "ipFamilies: [IPv4, IPv6], ipFamilyPolicy: PreferDualStack";
    for (group, ip, spec) in [
        (roomy.as_str(), NODE_IP, ""),
        (&roomy, NODE_IP, prefers_both),
        (&local_pool("10.0.0.5/32"), "10.0.0.5", OTHER_CLASS),
        (
            "remote: {v4pool: {pool: 10.9.0.0/24, subnet: 10.9.0.0/24}}",
            NODE_IP,
            "",
        ),
        ("external: {provider: Acme, announce: local}", NODE_IP, ""),
    ] {
        let plan = plan_for(Some(group), &["a", "b"], ip, spec);
        let moved: usize = plan.steps.iter().map(|step| step.services.len()).sum();
        assert_eq!(moved, 2, "{group}, {spec}: {}", plan.describe());
    }
}

/// A Service with another load balancer's addresses.
fn foreign(name: &str, port: u16, annotations: &str, spec: &str, ips: &[&str]) -> String {
    let ingress: Vec<_> = ips.iter().map(|ip| json!({"ip": ip})).collect();
    let start = pending(name, port, annotations, spec);
    let start = start.strip_suffix('}').unwrap();
    format!("{start}, status: {{loadBalancer: {{ingress: {}}}}}}}", json!(ingress))
}

fn pending(name: &str, port: u16, annotations: &str, spec: &str) -> String {
    format!(
        "{{kind: Service, metadata: {{name: {name}, annotations: {{{annotations}}}}}, \
         spec: {{type: LoadBalancer, clusterIP: 10.96.0.{port}, ports: [{{port: {port}}}], {spec}}}}}"
    )
}

/// Plans to move the Service `a`.
fn plan_named(services: &[String]) -> MigrationPlan {
    let cluster = cluster_with(&services.iter().map(String::as_str).collect::<Vec<_>>());
    let selected = [ServiceKey::new("default", "a")].into();
    plan_migration(&ClusterView::new(&cluster), &[], &selected)
}

fn moved_names(plan: &MigrationPlan) -> Vec<&str> {
    let keys = plan.steps.iter().flat_map(|step| step.services.keys());
    keys.map(|key| key.name.as_str()).collect()
}

const SHARING: &str = "metallb.io/allow-shared-ip: k, metallb.io/loadBalancerIPs: 10.0.0.5";

#[test]
fn named_service_moves_with_all_partners() {
    let key = "metallb.io/allow-shared-ip: k";
    for (spec, partner_spec) in [("", ""), (OTHER_CLASS, OTHER_CLASS), ("", OTHER_CLASS)] {
        let plan = plan_named(&[
            foreign("a", 80, SHARING, spec, &["10.0.0.5"]),
            foreign("b", 81, key, partner_spec, &["10.0.0.5", "10.0.0.6"]),
            foreign("c", 82, key, "", &["10.0.0.6"]),
            foreign("unrelated", 83, key, "", &["10.0.0.7"]),
        ]);
        let text = plan.describe();
        assert_eq!(
            (moved_names(&plan), plan.steps.len()),
            (vec!["a", "b", "c"], 1),
            "{text}"
        );
        assert!(
            text.starts_with("default/b moves too, because it shares 10.0.0.5"),
            "{text}"
        );
    }
}

#[test]
fn moved_service_still_selects_its_partner() {
    let plan = plan_named(&[
        running(&pending("a", 80, SHARING, ""), "10.0.0.5", "default"),
        foreign("b", 81, SHARING, "", &["10.0.0.5"]),
    ]);
    assert_eq!(moved_names(&plan), ["b"], "{}", plan.describe());
}

#[test]
fn services_on_node_ips_move_one_by_one() {
    let plan = plan_named(&[
        foreign("a", 80, "", "", &[NODE_IP]),
        foreign("b", 81, "", "", &[NODE_IP]),
    ]);
    assert_eq!((moved_names(&plan), plan.skipped.len()), (vec!["a"], 0));
}

#[test]
fn move_that_would_harm_a_service_is_skipped() {
    let a = |annotations, spec| foreign("a", 80, annotations, spec, &["10.0.0.5"]);
    for (services, reason) in [
        (
            vec![a(SHARING, ""), foreign("b", 81, SHARING, "", &["10.0.0.5", "10.7.0.1"])],
            "shares 10.0.0.5 with a Service that cannot move",
        ),
        (
            vec![a(SHARING, ""), foreign("b", 80, SHARING, "", &["10.0.0.5"])],
            "would lose 10.0.0.5",
        ),
        (
            vec![a("purelb.io/addresses: 10.0.0.6", "")],
            "would get 10.0.0.6 instead of 10.0.0.5",
        ),
        (
            vec![a("purelb.io/addresses: 10.0.0.6", OTHER_CLASS)],
            "would get 10.0.0.6 instead of 10.0.0.5",
        ),
        (
            vec![
                a("", OTHER_CLASS),
                pending("b", 81, "purelb.io/addresses: 10.0.0.5", ""),
            ],
            "default/a would have no working address",
        ),
    ] {
        let plan = plan_named(&services);
        let text = plan.describe();
        assert!(plan.steps.is_empty() && text.contains(reason), "{reason}: {text}");
    }
}

#[test]
fn pending_partner_does_not_block_a_class_change() {
    let plan = plan_named(&[
        foreign("a", 80, SHARING, OTHER_CLASS, &["10.0.0.5"]),
        pending("b", 81, SHARING, ""),
    ]);
    assert_eq!(moved_names(&plan), ["a"], "{}", plan.describe());
}

#[test]
fn plan_assumes_no_load_balancer_that_was_not_found() {
    let mut cluster = cluster_with(&[&foreign("a", 80, "", "", &["10.0.0.5"])]);
    for is_found in [false, true] {
        let metallb =
            kubectl_purelb::cluster::foreign_balancers::identify_balancer("DaemonSet", "a/metallb-speaker", []);
        cluster.foreign_balancers = metallb.into_iter().filter(|_| is_found).collect();
        let text = plan_migration(&ClusterView::new(&cluster), &[], &[].into()).describe();
        assert_eq!(text.contains("if the other one is still running"), !is_found, "{text}");
    }
}
