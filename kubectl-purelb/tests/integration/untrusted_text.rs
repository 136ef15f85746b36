//! Text from objects cannot control the terminal, whichever command prints it.

use std::collections::BTreeSet;

use kubectl_purelb::commands::{bgp, check, events, explain, history, ip, nodes, pools, status, version, vips};
use kubectl_purelb::migrate::{pin, plan};
use kubectl_purelb::output::render::{OutputFormat, Report, TextStyle, render_as};
use kubectl_purelb::view::ClusterView;
use serde_json::Value;

use crate::fixtures::{cluster_from, is_sanitized, objects_with};

/// JSON pointers to the strings of an object that ordinary users or a compromised node can write.
fn string_pointers(object: &Value) -> Vec<String> {
    fn collect_pointers(pointer: &str, value: &Value, pointers: &mut Vec<String>) {
        match value {
            Value::Object(fields) => {
                for (key, value) in fields {
                    collect_pointers(
                        &format!("{pointer}/{}", key.replace('~', "~0").replace('/', "~1")),
                        value,
                        pointers,
                    );
                }
            }
            Value::Array(items) => {
                for (index, value) in items.iter().enumerate() {
                    collect_pointers(&format!("{pointer}/{index}"), value, pointers);
                }
            }
            Value::String(_) => pointers.push(pointer.to_owned()),
            _ => {}
        }
    }

    let mut pointers = Vec::new();
    for part in [
        "/metadata/annotations",
        "/spec",
        "/status",
        "/reason",
        "/note",
        "/reportingInstance",
        "/endpoints",
    ] {
        if let Some(value) = object.pointer(part) {
            collect_pointers(part, value, &mut pointers);
        }
    }

    let is_time = |pointer: &String| ["ime", "since", "renewed"].iter().any(|end| pointer.ends_with(end));
    pointers.retain(|pointer| !is_time(pointer));
    pointers
}

/// A report in every format, each with its kind.
fn render_formats<R: Report>(report: &R) -> [(&'static str, String); 5] {
    use OutputFormat::{Json, Name, Table, Wide, Yaml};
    [Table, Wide, Name, Json, Yaml].map(|format| {
        let style = TextStyle {
            terminal_width: None,
            has_colors: false,
            is_wide: format == Wide,
        };
        (R::KIND, render_as(report, format, style).unwrap())
    })
}

fn render_all_reports(view: &ClusterView<'_>) -> Vec<(&'static str, String)> {
    let all_pools = pools::PoolsArgs {
        map: true,
        free: true,
        services: true,
        ..pools::PoolsArgs::default()
    };
    let mut reports = vec![
        render_formats(&status::summarize_cluster(view)),
        render_formats(&check::check_cluster(view)),
        render_formats(&vips::list_vips(view, &vips::VipFilter::default())),
        render_formats(&pools::list_pools(view, &all_pools)),
        render_formats(&nodes::list_nodes(view, None, Some("a")).unwrap()),
        render_formats(&ip::list_addresses(view, None).unwrap()),
        render_formats(&events::list_events(view, None, "default", None)),
        render_formats(&history::list_history(view, None, "default", None)),
        render_formats(&bgp::list_sessions(view, None)),
        render_formats(&bgp::list_routes(view, None)),
        render_formats(&pin::list_pins(view, None)),
        render_formats(&version::collect_versions(view)),
    ];

    for service in ["web", "waits", "other", "foreign"] {
        let report = explain::explain_target(view, service, "default").unwrap();
        reports.push(render_formats(&report));
    }
    reports.concat()
}

#[test]
fn untrusted_text_cannot_control_terminal() {
    const HOSTILE_TEXT: &str =
        "\nFORGED\rFORGED\u{85}FORGED\u{2028}FORGED\u{2029}FORGED \u{1b}[2J\u{9b}2J\u{202e}\u{7}";
    let extra = [
        "{kind: Service, metadata: {name: waits, creationTimestamp: '2026-01-01T11:00:00Z', \
         annotations: {purelb.io/service-group: dmz, purelb.io/adresses: x}}, spec: {type: LoadBalancer, \
         clusterIP: 10.96.0.3, ports: [{port: 80}]}, status: {conditions: [{type: purelb.io/Allocated, \
         status: 'False', reason: UnknownPool, message: there is no ServiceGroup dmz, \
         lastTransitionTime: '2026-01-01T11:00:00Z'}]}}",
        "{kind: Service, metadata: {name: other}, spec: {type: LoadBalancer, clusterIP: 10.96.0.4, \
         loadBalancerClass: purelb.io/pure, ports: [{port: 80}]}}",
        "{kind: Service, metadata: {name: foreign}, spec: {type: LoadBalancer, clusterIP: 10.96.0.5, \
         ports: [{port: 80}]}, status: {loadBalancer: {ingress: [{ip: 192.0.2.1}, {hostname: lb.example}]}}}",
        "{kind: ServiceGroup, metadata: {name: odd, namespace: purelb}, \
         spec: {local: {v4pool: {pool: 10.9.0.1-10.9.0.9, subnet: 10.9.0.0/16}}}}",
        "{kind: LBNode, metadata: {name: b, namespace: purelb}, spec: {}, status: {version: 0.1.0, members: 2, \
         renewed: '2026-01-01T11:59:30Z', configuration: purelb/default, interfaces: [{name: eth0, \
         subnets: [10.0.0.102/16]}], local: 0, routed: 1, problem: no disk, moves: [{time: '2026-01-01T11:57:50Z', \
         ip: 10.0.0.1, from: c, cause: silent}], unadvertised: [{ip: 10.7.0.1, reason: NotAdvertised, \
         message: no session}], routingDaemon: {name: BIRD, established: 0/1, problem: no socket, \
         sessions: [{neighbor: 10.0.0.9, state: Idle}]}, election: {reachesPods: true}}}",
        "{kind: Pod, metadata: {name: allocator-a, namespace: purelb, labels: {component: allocator}}, \
         spec: {containers: [{name: allocator, image: 'x:1'}]}, status: {containerStatuses: [{name: allocator, \
         image: x, imageID: x, ready: false, restartCount: 3, state: {waiting: {reason: CrashLoopBackOff, \
         message: it failed}}}]}}",
    ];

    let objects = objects_with(&extra);
    let mut tried = 0;
    for (index, object) in objects.iter().enumerate() {
        for pointer in string_pointers(object) {
            let mut objects = objects.clone();
            let written = objects[index].pointer_mut(&pointer).unwrap();
            *written = format!("{}{HOSTILE_TEXT}", written.as_str().unwrap()).into();
            let cluster = cluster_from(objects);
            let view = ClusterView::new(&cluster);

            let mut output = render_all_reports(&view);
            let plan = plan::plan_migration(&view, &objects_with(&extra), &BTreeSet::new());
            output.push(("move", plan.describe()));
            for (name, text) in output {
                assert!(
                    is_sanitized(&text) && !text.split('\n').any(|line| line.starts_with("FORGED")),
                    "{} {} at {pointer}: {name} is {text:?}",
                    object["kind"],
                    object["metadata"]["name"]
                );
            }
            tried += 1;
        }
    }

    assert!(tried > 80, "{tried}");
}
