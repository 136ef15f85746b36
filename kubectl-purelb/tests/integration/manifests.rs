//! The files of `-f`: how they are read, and how `check` validates their objects.

use std::fs;
use std::path::{Path, PathBuf};

use clap::Parser;
use kubectl_purelb::cli::Cli;
use kubectl_purelb::commands::check;
use kubectl_purelb::commands::check::manifests::CheckedManifests;
use kubectl_purelb::dispatch::{CommandOutcome, run_command};
use kubectl_purelb::input::files::InputFiles;
use kubectl_purelb::output::render::{Report, TextStyle};
use kubectl_purelb::view::ClusterView;

use crate::fixtures::{empty_cluster, parse_input};

const V4_POOL: &str = "v4pool: {pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/24}";

const METALLB_POOL: &str =
    "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\nmetadata: {name: a}\nspec: {addresses: [10.0.0.0/28]}\n";

fn purelb_manifest(kind: &str, spec: &str) -> String {
    format!("apiVersion: purelb.io/v2\nkind: {kind}\nmetadata: {{name: a, namespace: purelb}}\nspec: {spec}\n---\n")
}

fn group_manifest(rest: &str) -> String {
    purelb_manifest("ServiceGroup", &format!("{{local: {{{V4_POOL}}}{rest}}}"))
}

fn service_manifest(spec: &str) -> String {
    format!("apiVersion: v1\nkind: Service\nmetadata: {{name: a}}\nspec: {{type: LoadBalancer, {spec}}}\n---\n")
}

fn check_text(text: &str) -> CheckedManifests {
    CheckedManifests::from_documents(&parse_input(text).unwrap())
}

/// A new directory with these files.
fn temp_directory(name: &str, files: &[(&str, &[u8])]) -> PathBuf {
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
fn invalid_object_error_names_the_field() {
    let neighbor = |fields: &str| purelb_manifest("LBNodeAgent", &format!("{{bgp: {{neighbors: [{{{fields}}}]}}}}"));
    let web = || service_manifest("ports: [{port: 80}]");

    for (text, part) in [
        (
            group_manifest(", namespace: [shop]"),
            "unknown field spec.namespace: write namespaces",
        ),
        (
            group_manifest("").replace("v4pool", "v4Pool"),
            "unknown field spec.local.v4Pool: write v4pool",
        ),
        (
            group_manifest("").replace("name: a", "name: Bad_Name"),
            "metadata.name must match",
        ),
        (group_manifest("").replace("name: a,", ""), "metadata.name is missing"),
        (group_manifest(", routes: []"), "routes needs remote"),
        (
            group_manifest(", enforceNamespaces: true"),
            "enforceNamespaces requires",
        ),
        (group_manifest(", order: '1'"), "spec.order must be a whole number"),
        (group_manifest(", namespaces: shop"), "spec.namespaces must be a list"),
        (
            group_manifest("").replace("0/24", "128/25"),
            "spec.local.v4pool: pool must lie inside subnet",
        ),
        (
            group_manifest("").replace("0.1-", "0.10-"),
            "must not end before it starts",
        ),
        (group_manifest("").replace("v4pool", "v6pool"), "takes IPv6 pools only"),
        (
            group_manifest("").replace("ServiceGroup", "Servicegroup"),
            "kind: ServiceGroup",
        ),
        (
            group_manifest("").replace("/v2", "/v3"),
            "write apiVersion: purelb.io/v2",
        ),
        (group_manifest("").replace("ServiceGroup", "Pool"), "kind must be"),
        (
            purelb_manifest("LBNodeAgent", "{local: {localinterface: eth0}}"),
            "write localInterface",
        ),
        (
            purelb_manifest("LBNodeAgent", "{local: {dummyInterface: 'lo:vip'}}"),
            "dummyInterface is not a valid interface name",
        ),
        (
            purelb_manifest("LBNodeAgent", "{local: {extlbint: default}}"),
            "extlbint is not a valid interface name",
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
            service_manifest("ports: [{port: 80}], loadbalancerIP: 10.0.0.1"),
            "write loadBalancerIP",
        ),
        (service_manifest("ports: [{port: 80}, {port: 81}]"), "different names"),
        (service_manifest("selector: {a: b}"), "needs ports"),
        ("just a text".to_owned(), "no apiVersion"),
    ] {
        let manifests = check_text(&text);
        let findings = &manifests.findings;
        assert!(
            findings.len() == 1 && findings[0].code.name() == "PLB501" && findings[0].message.contains(part),
            "{part}: {findings:#?}"
        );
        assert_eq!(
            manifests.services.len() + manifests.groups.len() + manifests.agent_configs.len(),
            0,
            "{text}"
        );
    }
}

#[cfg(unix)]
#[test]
fn oversized_input_is_refused_with_its_limit() {
    let directory = std::env::temp_dir().join(format!("purelb-oversized-{}", std::process::id()));
    std::fs::create_dir_all(&directory).unwrap();
    let (sparse, dense) = (directory.join("sparse.yaml"), directory.join("dense"));
    std::fs::File::create(&sparse).unwrap().set_len(3 << 30).unwrap();
    std::fs::write(&dense, format!("{{}}{{\"a\":[{}0]}}", "{},".repeat(400_000))).unwrap();

    for (path, limit) in [
        (sparse, "128 MiB"),
        ("/dev/zero".into(), "128 MiB"),
        (dense, "4000000 keys"),
    ] {
        let error = format!("{:#}", InputFiles::from_paths(&[path]).map(drop).unwrap_err());
        assert!(error.contains(limit), "{error}");
    }

    let files = InputFiles::from_paths(std::slice::from_ref(&directory)).unwrap();
    assert!(files.unreadable[0].1.contains("128 MiB"), "{files:?}");
    std::fs::remove_dir_all(directory).unwrap();
}

#[test]
fn valid_objects_pass_all_rules() {
    let selector = "{matchExpressions: [{key: a, operator: In, values: [b]}]}";
    let texts = [
        group_manifest(&format!(
            ", namespaces: [shop], enforceNamespaces: true, nodeSelector: {selector}, order: null"
        )),
        group_manifest("").replace("/v2", "/v1"),
        purelb_manifest(
            "ServiceGroup",
            "{local: {v4pools: [{pool: 10.0.0.0/28}], v6pool: {pool: '::1:0/112'}}}",
        ),
        purelb_manifest(
            "ServiceGroup",
            "{local: {pool: 10.0.0.1 - 10.0.0.9, subnet: 10.0.0.0/24, aggregation: default}}",
        ),
        purelb_manifest(
            "ServiceGroup",
            "{remote: {v6pools: [{pool: 'fd00::1-fd00::9', subnet: 'fd00::/64', aggregation: /128}]}, \
             routes: [{med: 1}]}",
        ),
        purelb_manifest(
            "ServiceGroup",
            "{remote: {v4pool: {pool: 10.0.0.8/29, subnet: 10.0.0.0/24, aggregation: /32}}}",
        ),
        purelb_manifest(
            "ServiceGroup",
            "{netbox: {url: 'https://netbox.example/', tenant: a, aggregation: default}}",
        )
        .replace("/v2", "/v1"),
        purelb_manifest(
            "LBNodeAgent",
            "{bgp: {as: 4294967295, neighbors: [{interface: eth0, as: external}, {address: 'fd00::1', as: 2}]}}",
        ),
        purelb_manifest("LBNodeAgent", "{local: {dummyInterface: lb_1.a-b, extlbint: ''}}")
            .replace("name: a", "name: b"),
        service_manifest(
            "ports: [{name: a, port: 53, targetPort: dns}, {name: b, port: 53, protocol: UDP}], \
             loadBalancerSourceRanges: [10.0.0.1/8]",
        ),
        service_manifest("ports: [{port: 80}], externalIPs: [10.0.0.1]")
            .replace("---", "status: {loadBalancer: {}}\n---"),
    ];

    let manifests = check_text(&texts.concat());
    assert_eq!(manifests.findings, []);
    assert_eq!(
        manifests.services.len() + manifests.groups.len() + manifests.agent_configs.len(),
        texts.len()
    );
    assert_eq!(
        manifests.groups[1].spec.announce,
        Some(crds::servicegroup::GroupAnnounce::Auto)
    );
}

#[test]
fn summary_covers_only_checked_objects() {
    let cluster = empty_cluster();
    let report = |text: &str| check::check_manifests(&ClusterView::new(&cluster), &check_text(text), "default");
    for text in ["", "# only a comment\n", METALLB_POOL] {
        let output = report(text).to_text(TextStyle::default());
        assert!(
            output.contains("nothing was checked") && output.contains("import"),
            "{output}"
        );
        assert!(
            !output.contains("all is well") && !report(text).is_healthy(true),
            "{output}"
        );
    }

    let plain = service_manifest("ports: [{port: 80}]").replace("LoadBalancer", "ClusterIP");
    let knative = plain.replace("v1", "serving.knative.dev/v1");
    let output = report(&(plain + &knative + METALLB_POOL)).to_text(TextStyle::default());
    assert!(output.contains("PLB503 IPAddressPool a"), "{output}");
    assert!(
        output.ends_with("not checked: IPAddressPool, Service\nall is well with 1 checked object\n"),
        "{output}"
    );
}

#[test]
fn directories_are_read_recursively() {
    let utf16: Vec<u8> = format!("\u{feff}{}", group_manifest(""))
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    let json = r#"{"apiVersion": "v1", "kind": "Secret"} {"apiVersion": "v1", "kind": "Namespace"}"#;
    let directory = temp_directory(
        "directories",
        &[
            ("a.yaml", format!("\u{feff}{}", group_manifest("")).as_bytes()),
            ("below/b.YML", &utf16),
            ("below/c.json", json.as_bytes()),
            ("below/values.yaml", b"# Gr\xfc\xdfe\nreplicas: 1"),
            ("chart/other.yaml", b"{{- if .Values.a }}\na: b"),
            ("chart/pool.yaml", b"{{- if .Values.purelb }}\na: b"),
            ("README.md", b"purelb: ["),
            (".git/a.yaml", b"purelb: ["),
        ],
    );

    let manifests = CheckedManifests::from_documents(&InputFiles::from_paths(&[directory]).unwrap());
    assert_eq!(manifests.groups.len(), 2);
    assert_eq!(Vec::from_iter(manifests.other_kinds), ["Namespace", "Secret"]);
    let findings = manifests.findings;
    assert!(
        findings.len() == 1 && findings[0].code.name() == "PLB502" && findings[0].object.ends_with("pool.yaml"),
        "{findings:#?}"
    );
}

#[test]
fn yaml_error_has_location_but_no_content() {
    for text in [
        "a: b\npassword: Sesame77\n  c: d\n",
        "password: Sesame77\npassword: Sesame77\n",
        "a: b\npassword: *Sesame77\n",
        "a: b\npassword: !!int Sesame77\n",
        "a: b\npassword: \"Sesame77\n",
    ] {
        let error = format!("{:#}", parse_input(text).unwrap_err());
        assert_eq!(error.matches("at line ").count(), 1, "{error}");
        assert!(!error.contains("Sesame") && !error.contains("Policy"), "{error}");
    }

    assert_eq!(
        parse_input(&"a: b\n---\n".repeat(2_000)).unwrap().documents.len(),
        2_000
    );
}

#[test]
fn refusal_of_a_large_file_names_the_limit() {
    let aliases = |anchor: &str, count| format!("[{}]", vec![format!("*{anchor}"); count].join(", "));
    let nested = (1..9).map(|level| format!("a{level}: &a{level} {}\n", aliases(&format!("a{}", level - 1), 9)));
    for (text, part) in [
        (
            format!("a0: &a0 x\n{}", nested.collect::<String>()),
            "aliases expand to more than 1000000",
        ),
        (
            format!("a: &a x\nb: {}", aliases("a", 50_001)),
            "more than 50000 aliases",
        ),
        ("0\n---\n".repeat(50_001), "more than 50000 objects"),
        (
            format!("{{\"a\": [{}0]}}", "{},".repeat(50_000)),
            "an object has more than 500000",
        ),
        ("{\"a\":".repeat(70) + "0" + &"}".repeat(70), "more than 64 levels"),
        ("[".repeat(70) + &"]".repeat(70), "more than 64 levels"),
        ("[".repeat(300) + &"]".repeat(300), "more than 64 levels"),
    ] {
        let error = format!("{:#}", parse_input(&text).unwrap_err());
        assert!(error.contains(part) && !error.contains("not valid"), "{error}");
    }

    parse_input(&format!("a: &a x\nb: {}", aliases("a", 200))).unwrap();
}

#[test]
fn pool_among_cluster_ips_is_reported() {
    let mut cluster = empty_cluster();
    let network = "10.0.0.0/16".parse().unwrap();
    cluster.service_networks.insert("kubernetes".to_owned(), vec![network]);

    let report = check::check_manifests(&ClusterView::new(&cluster), &check_text(&group_manifest("")), "default");
    let text = report.to_text(TextStyle::default());
    assert!(text.contains("PLB303") && text.contains("Service CIDR"), "{text}");
}

#[tokio::test]
async fn import_exits_with_1_if_input_is_unreadable() {
    let variable = METALLB_POOL.replace("10.0.0.0/28", "'${RANGE}'");
    for (content, code) in [(METALLB_POOL, Some(0)), (&variable, Some(1)), ("", None)] {
        let directory = temp_directory("exit-codes", &[("pool.yaml", content.as_bytes())]);
        let cli = Cli::parse_from([
            "kubectl-purelb",
            "import",
            "-o",
            "name",
            "-f",
            directory.to_str().unwrap(),
        ]);
        assert_eq!(
            Box::pin(run_command(cli)).await.ok().map(CommandOutcome::exit_code),
            code,
            "{content}"
        );
    }
}

#[test]
fn any_number_of_comments_can_follow_a_key() {
    let comments = "  # who has which address\n".repeat(1_000);
    let text = format!("kind: IPAddressPool\nspec:\n  addresses:\n{comments}  - 10.0.0.0/28\n");
    let input = parse_input(&text).unwrap();
    assert_eq!(input.documents[0].value["spec"]["addresses"][0], "10.0.0.0/28");
}
