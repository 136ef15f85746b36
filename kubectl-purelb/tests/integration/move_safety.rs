//! `move` releases a Service's address only if the Service will get a working one.

use crds::ServiceKey;
use kubectl_purelb::cluster_view::ClusterView;
use kubectl_purelb::commands::migration_plan::{MigrationPlan, plan_migration};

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
