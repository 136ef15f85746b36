//! The files of `-f`: how they are read, and how `check` validates their objects.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "a test may panic")]

use std::fs;
use std::path::{Path, PathBuf};

use clap::Parser;
use kubectl_purelb::cli::Cli;
use kubectl_purelb::cluster::Cluster;
use kubectl_purelb::documents::Documents;
use kubectl_purelb::files::Files;
use kubectl_purelb::render::{Ink, Report};
use kubectl_purelb::run::{Outcome, run};
use kubectl_purelb::verb::check;
use kubectl_purelb::view::View;

const POOL: &str = "v4pool: {pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/24}";
const METALLB: &str =
    "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\nmetadata: {name: a}\nspec: {addresses: [10.0.0.0/28]}\n";

fn ours(kind: &str, spec: &str) -> String {
    format!("apiVersion: purelb.io/v2\nkind: {kind}\nmetadata: {{name: a, namespace: purelb}}\nspec: {spec}\n---\n")
}

fn group(rest: &str) -> String {
    ours("ServiceGroup", &format!("{{local: {{{POOL}}}{rest}}}"))
}

fn service(spec: &str) -> String {
    format!("apiVersion: v1\nkind: Service\nmetadata: {{name: a}}\nspec: {{type: LoadBalancer, {spec}}}\n---\n")
}

fn files(text: &str) -> Files {
    Files::from_documents(&Documents::from_text(text).unwrap())
}

/// A new directory with these files.
fn directory(name: &str, files: &[(&str, &[u8])]) -> PathBuf {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
    let _ = fs::remove_dir_all(&directory);
    for (name, content) in files {
        let path = directory.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
    directory
}

#[test]
fn invalid_objects_are_errors_that_name_the_field() {
    let neighbor = |fields: &str| ours("LBNodeAgent", &format!("{{bgp: {{neighbors: [{{{fields}}}]}}}}"));
    let web = || service("ports: [{port: 80}]");
    for (text, part) in [
        (
            group(", namespace: [shop]"),
            "unknown field spec.namespace: write namespaces",
        ),
        (
            group("").replace("v4pool", "v4Pool"),
            "unknown field spec.local.v4Pool: write v4pool",
        ),
        (
            group("").replace("name: a", "name: Bad_Name"),
            "metadata.name must match",
        ),
        (group("").replace("name: a,", ""), "metadata.name is missing"),
        (group(", routes: []"), "routes needs remote"),
        (group(", enforceNamespaces: true"), "enforceNamespaces requires"),
        (group(", order: '1'"), "spec.order must be a whole number"),
        (group(", namespaces: shop"), "spec.namespaces must be a list"),
        (
            group("").replace("0/24", "128/25"),
            "spec.local.v4pool: pool must lie inside subnet",
        ),
        (group("").replace("0.1-", "0.10-"), "must not end before it starts"),
        (group("").replace("v4pool", "v6pool"), "takes IPv6 pools only"),
        (group("").replace("ServiceGroup", "Servicegroup"), "kind: ServiceGroup"),
        (group("").replace("/v2", "/v3"), "write apiVersion: purelb.io/v2"),
        (group("").replace("ServiceGroup", "Pool"), "kind must be"),
        (
            ours("LBNodeAgent", "{local: {localinterface: eth0}}"),
            "write localInterface",
        ),
        (neighbor("address: 10.0.0.1"), "neighbors[0].as is missing"),
        (neighbor("address: 10.0.0.1, as: internal"), "as must match"),
        (
            neighbor("address: 10.0.0.1, as: 1, port: 70000"),
            "port must be at most 65535",
        ),
        (neighbor("address: router, as: 1"), "address must be an IP address"),
        (web().replace("kind: Service", "kind: SERVICE"), "kind: Service"),
        (
            web().replace("a}", "a, annotations: {purelb.io/allow-local: true}}"),
            "allow-local must be a string",
        ),
        (
            service("ports: [{port: 80}], loadbalancerIP: 10.0.0.1"),
            "write loadBalancerIP",
        ),
        (service("ports: [{port: 80}, {port: 81}]"), "different names"),
        (service("selector: {a: b}"), "needs ports"),
        ("just a text".to_owned(), "no apiVersion"),
    ] {
        let files = files(&text);
        let found = &files.findings;
        assert!(
            found.len() == 1 && found[0].code == "PLB501" && found[0].message.contains(part),
            "{part}: {found:#?}"
        );
        assert_eq!(
            files.services.len() + files.groups.len() + files.agents.len(),
            0,
            "{text}"
        );
    }
}

#[test]
fn valid_objects_pass_all_rules() {
    let selector = "{matchExpressions: [{key: a, operator: In, values: [b]}]}";
    let all = [
        group(&format!(
            ", namespaces: [shop], enforceNamespaces: true, nodeSelector: {selector}, order: null"
        )),
        group("").replace("/v2", "/v1"),
        ours(
            "ServiceGroup",
            "{local: {v4pools: [{pool: 10.0.0.0/28}], v6pool: {pool: '::1:0/112'}}}",
        ),
        ours(
            "ServiceGroup",
            "{local: {pool: 10.0.0.1 - 10.0.0.9, subnet: 10.0.0.0/24, aggregation: default}}",
        ),
        ours(
            "ServiceGroup",
            "{remote: {v6pools: [{pool: 'fd00::1-fd00::9', subnet: 'fd00::/64', aggregation: /128}]}, routes: [{med: 1}]}",
        ),
        ours(
            "ServiceGroup",
            "{remote: {v4pool: {pool: 10.0.0.8/29, subnet: 10.0.0.0/24, aggregation: /32}}}",
        ),
        ours(
            "ServiceGroup",
            "{netbox: {url: 'https://netbox.example/', tenant: a, aggregation: default}}",
        )
        .replace("/v2", "/v1"),
        ours(
            "LBNodeAgent",
            "{bgp: {as: 4294967295, neighbors: [{interface: eth0, as: external}, {address: 'fd00::1', as: 2}]}}",
        ),
        service(
            "ports: [{name: a, port: 53, targetPort: dns}, {name: b, port: 53, protocol: UDP}], loadBalancerSourceRanges: [10.0.0.1/8]",
        ),
        service("ports: [{port: 80}], externalIPs: [10.0.0.1]").replace("---", "status: {loadBalancer: {}}\n---"),
    ];
    let files = files(&all.concat());
    assert_eq!(files.findings, []);
    assert_eq!(
        files.services.len() + files.groups.len() + files.agents.len(),
        all.len()
    );
    assert_eq!(
        files.groups[1].spec.announce,
        Some(crds::servicegroup::GroupAnnounce::Auto)
    );
}

#[test]
fn verdict_covers_only_checked_objects() {
    let cluster = Cluster::default();
    let report = |text: &str| check::of_files(&View::of(&cluster), &files(text), "default");
    for text in ["", "# only a comment\n", METALLB] {
        let shown = report(text).text(Ink::default());
        assert!(
            shown.contains("nothing was checked") && shown.contains("import"),
            "{shown}"
        );
        assert!(!shown.contains("all is well") && !report(text).is_well(true), "{shown}");
    }

    let plain = service("ports: [{port: 80}]").replace("LoadBalancer", "ClusterIP");
    let knative = plain.replace("v1", "serving.knative.dev/v1");
    let shown = report(&(plain + &knative + METALLB)).text(Ink::default());
    assert!(shown.contains("PLB503 IPAddressPool a"), "{shown}");
    assert!(
        shown.ends_with("not checked: IPAddressPool, Service\nall is well with 1 checked object\n"),
        "{shown}"
    );
}

#[test]
fn directories_are_read_with_their_subdirectories() {
    let utf16: Vec<u8> = format!("\u{feff}{}", group(""))
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let json = r#"{"apiVersion": "v1", "kind": "Secret"} {"apiVersion": "v1", "kind": "Namespace"}"#;
    let directory = directory(
        "directories",
        &[
            ("a.yaml", format!("\u{feff}{}", group("")).as_bytes()),
            ("below/b.YML", &utf16),
            ("below/c.json", json.as_bytes()),
            ("below/values.yaml", b"# Gr\xfc\xdfe\nreplicas: 1"),
            ("chart/other.yaml", b"{{- if .Values.a }}\na: b"),
            ("chart/pool.yaml", b"{{- if .Values.purelb }}\na: b"),
            ("README.md", b"purelb: ["),
            (".git/a.yaml", b"purelb: ["),
        ],
    );
    let files = Files::from_documents(&Documents::read(&[directory]).unwrap());
    assert_eq!(files.groups.len(), 2);
    assert_eq!(Vec::from_iter(files.other_kinds), ["Namespace", "Secret"]);
    let found = files.findings;
    assert!(
        found.len() == 1 && found[0].code == "PLB502" && found[0].object.ends_with("pool.yaml"),
        "{found:#?}"
    );
}

#[test]
fn yaml_errors_give_the_place_once_and_no_content() {
    for text in [
        "a: b\npassword: Sesame77\n  c: d\n",
        "password: Sesame77\npassword: Sesame77\n",
        "a: b\npassword: *Sesame77\n",
        "a: b\npassword: !!int Sesame77\n",
        "a: b\npassword: \"Sesame77\n",
    ] {
        let error = format!("{:#}", Documents::from_text(text).unwrap_err());
        assert_eq!(error.matches("at line ").count(), 1, "{error}");
        assert!(!error.contains("Sesame") && !error.contains("Policy"), "{error}");
    }
    assert_eq!(
        Documents::from_text(&"a: b\n---\n".repeat(2_000))
            .unwrap()
            .documents
            .len(),
        2_000
    );
}

#[tokio::test]
async fn import_exits_with_1_if_input_is_unreadable() {
    let variable = METALLB.replace("10.0.0.0/28", "'${RANGE}'");
    for (content, code) in [(METALLB, Some(0)), (&variable, Some(1)), ("", None)] {
        let directory = directory("exit-codes", &[("pool.yaml", content.as_bytes())]);
        let cli = Cli::parse_from([
            "kubectl-purelb",
            "import",
            "-o",
            "name",
            "-f",
            directory.to_str().unwrap(),
        ]);
        assert_eq!(Box::pin(run(cli)).await.ok().map(Outcome::code), code, "{content}");
    }
}
