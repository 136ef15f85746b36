//! In a terminal, `explain` and `check` wrap at words, but never inside a command.

use kubectl_purelb::commands::{check, explain};
use kubectl_purelb::finding::all_codes;
use kubectl_purelb::output::render::{Report, TextStyle};
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{cluster_with, healthy_cluster, render_table};
use crate::traffic::with_counters;

fn wrapped(report: &impl Report, width: usize) -> String {
    let style = TextStyle {
        terminal_width: Some(width),
        ..TextStyle::default()
    };
    let text = report.to_text(style);
    assert!(
        text.split_whitespace().eq(render_table(report).split_whitespace()),
        "{text}"
    );
    text
}

#[test]
fn lines_fit_the_terminal_with_and_without_colours() {
    let cluster = with_counters(healthy_cluster());
    let report = explain::explain_target(&ClusterView::new(&cluster), "web", "default").unwrap();
    assert!(render_table(&report).lines().any(|line| line.len() > 200));

    for width in 40..100 {
        let text = wrapped(&report, width);
        assert!(text.lines().all(|line| line.chars().count() <= width), "{text}");
        assert!(text.contains("arping 10.0.0.1"), "{text}");

        let style = TextStyle {
            has_colors: true,
            terminal_width: Some(width),
            ..TextStyle::default()
        };
        assert_eq!(
            report.to_text(style).replace("\u{1b}[1m", "").replace("\u{1b}[0m", ""),
            text
        );
    }
}

#[test]
fn commands_in_messages_stay_on_one_line() {
    let mut cluster = cluster_with(&["{kind: Service, metadata: {name: left}, \
        spec: {type: LoadBalancer, clusterIP: 10.96.0.9, ports: [{port: 80}]}, \
        status: {loadBalancer: {ingress: [{ip: 10.7.0.1}]}}}"]);
    (cluster.lease, cluster.groups) = (None, Vec::new());
    let report = check::check_cluster(&ClusterView::new(&cluster));

    for width in 1..120 {
        let text = wrapped(&report, width);
        for command in [
            "kubectl get pods -l component=allocator -n purelb",
            "kubectl purelb move default/left",
            "kubectl annotate service -n default web purelb.io/re-evaluate=true",
            "kubectl purelb check --explain CODE",
        ] {
            assert!(text.contains(command), "{command}: {text}");
        }
    }
}

#[test]
fn commands_in_explanations_of_codes_stay_on_one_line() {
    for code in all_codes() {
        let text = wrapped(&check::explain_code(code.name()).unwrap(), 40);
        assert!(text.lines().all(|line| line.matches('`').count() % 2 == 0), "{text}");
    }
}
