//! Objects that the API server accepts and refuses, and its messages: the CRDs as users meet them.

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, wait_until};

use crate::fixtures::{SHORT_TIMEOUT, get_field};

fn group_yaml(number: usize, version: &str, spec: &str) -> String {
    format!(
        "apiVersion: purelb.io/{version}\nkind: ServiceGroup\nmetadata: {{name: g{number}, namespace: purelb}}\n\
         spec: {spec}\n"
    )
}

/// The name of the case, the API version, the spec, and the rejection message. `None` if the group is accepted.
type ValidationCase = (&'static str, &'static str, &'static str, Option<&'static str>);

const V4_POOL: &str = "{pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/24}";

const VALIDATION_CASES: &[ValidationCase] = &[
    (
        "flat v1 form",
        "v1",
        "{local: {pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/24, aggregation: /32}}",
        None,
    ),
    (
        "v1 pools of both families",
        "v1",
        "{local: {v4pool: {pool: 10.0.0.0/24, subnet: 10.0.0.0/24, aggregation: default}, \
         v6pool: {pool: 'fd00::/64', subnet: 'fd00::/64', aggregation: /128}}}",
        None,
    ),
    (
        "v1 netbox",
        "v1",
        "{netbox: {url: 'http://netbox/', tenant: t, aggregation: default}}",
        None,
    ),
    (
        "one address, blanks around the dash, a CIDR",
        "v2",
        "{remote: {v4pools: [{pool: 10.0.0.1, subnet: 10.0.0.0/24}, \
         {pool: '10.0.0.5 - 10.0.0.9', subnet: 10.0.0.0/24}, {pool: 10.0.0.16/28, subnet: 10.0.0.0/24}]}}",
        None,
    ),
    (
        "local pools without subnets",
        "v2",
        "{local: {v4pools: [{pool: 10.0.0.1}], v6pool: {pool: '::1:0/112', aggregation: /128}}}",
        None,
    ),
    (
        "remote without a subnet",
        "v2",
        "{remote: {v4pool: {pool: 10.0.0.1}}}",
        Some("subnet: Required value"),
    ),
    (
        "remote in the nodes' subnet",
        "v2",
        "{remote: {v4pools: [{pool: 10.0.0.1, subnet: auto}]}}",
        Some("subnet must be a CIDR"),
    ),
    ("external", "v2", "{external: {provider: p, announce: remote}}", None),
    (
        "namespaces",
        "v2",
        "{local: {v4pool: {pool: 10.0.0.0/24, subnet: 10.0.0.0/24}}, namespaces: [a], enforceNamespaces: true, \
         namespaceDefault: true}",
        None,
    ),
    (
        "external with a socket elsewhere",
        "v2",
        "{external: {provider: p, announce: remote, socket: /run/p.sock}}",
        None,
    ),
    (
        "external with a relative socket",
        "v2",
        "{external: {provider: p, announce: remote, socket: p.sock}}",
        Some("socket must be an absolute path such as /var/run/purelb/ipam.sock"),
    ),
    (
        "netbox without a slash",
        "v1",
        "{netbox: {url: 'http://netbox', tenant: t, aggregation: default}}",
        Some("url must start with http:// or https:// and end with /"),
    ),
    (
        "reversed",
        "v2",
        "{local: {v4pool: {pool: 10.0.0.9-10.0.0.1, subnet: 10.0.0.0/24}}}",
        Some("pool must not end before it starts: swap its addresses"),
    ),
    (
        "reversed flat",
        "v1",
        "{local: {pool: 10.0.0.9-10.0.0.1, subnet: 10.0.0.0/24}}",
        Some("pool must not end before it starts"),
    ),
    (
        "outside the subnet",
        "v2",
        "{local: {v4pool: {pool: 10.0.1.1-10.0.1.9, subnet: 10.0.0.0/24}}}",
        Some("pool must lie inside subnet"),
    ),
    (
        "a CIDR wider than the subnet",
        "v2",
        "{local: {v4pool: {pool: 10.0.0.0/16, subnet: 10.0.0.0/24}}}",
        Some("pool must lie inside subnet"),
    ),
    (
        "families mixed",
        "v2",
        "{local: {v4pool: {pool: '10.0.0.1-fd00::1', subnet: 10.0.0.0/24}}}",
        Some("pool must lie inside subnet"),
    ),
    (
        "no addresses",
        "v2",
        "{local: {v4pool: {pool: here-there, subnet: 10.0.0.0/24}}}",
        Some("pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR"),
    ),
    (
        "a comma list",
        "v2",
        "{local: {v4pool: {pool: '10.0.0.1,10.0.0.2', subnet: 10.0.0.0/24}}}",
        Some("pool must be a range"),
    ),
    (
        "no subnet",
        "v2",
        "{local: {v4pool: {pool: 10.0.0.1-10.0.0.2, subnet: 10.0.0.0}}}",
        Some("subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64"),
    ),
    (
        "IPv6 in an IPv4 field",
        "v2",
        "{remote: {v4pools: [{pool: 'fd00::/120', subnet: 'fd00::/64'}]}}",
        Some("v4pools takes IPv4 pools only"),
    ),
    (
        "IPv6 length for IPv4",
        "v2",
        "{remote: {v4pool: {pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/24, aggregation: /64}}}",
        Some("aggregation of an IPv4 pool must be default or a length from /8 to /32"),
    ),
    (
        "aggregation without a slash",
        "v1",
        "{local: {v4pool: {pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/24, aggregation: '32'}}}",
        Some("aggregation in body should match"),
    ),
    (
        "no pool",
        "v2",
        "{local: {}}",
        Some("at least one pool must be specified"),
    ),
    (
        "half a flat pool",
        "v1",
        "{local: {pool: 10.0.0.1-10.0.0.9}}",
        Some("local.pool and local.subnet must be set together"),
    ),
    (
        "flat and v4pool",
        "v1",
        "{local: {pool: 10.0.0.1-10.0.0.9, subnet: 10.0.0.0/24, v4pool: {pool: 10.1.0.1, subnet: 10.1.0.0/24}}}",
        Some("keep one of the two"),
    ),
    ("nothing", "v1", "{}", Some("one of local and netbox must be specified")),
    (
        "local and remote",
        "v2",
        "{local: {v4pool: {pool: 10.0.0.1, subnet: 10.0.0.0/24}}, \
         remote: {v4pool: {pool: 10.1.0.1, subnet: 10.1.0.0/24}}}",
        Some("exactly one of local, remote, or external must be specified"),
    ),
    (
        "enforcing nothing",
        "v2",
        "{local: {v4pool: {pool: 10.0.0.1, subnet: 10.0.0.0/24}}, enforceNamespaces: true}",
        Some("enforceNamespaces requires a non-empty namespaces list, otherwise it silently enforces nothing"),
    ),
    (
        "selected namespaces",
        "v2",
        "{local: {v4pool: {pool: 10.0.0.1}}, namespaceSelector: {matchLabels: {team: a}}, enforceNamespaces: true, \
         namespaceDefault: true, maxAddressesPerNamespace: 4}",
        None,
    ),
    (
        "empty namespace selector",
        "v2",
        "{local: {v4pool: {pool: 10.0.0.1}}, namespaceSelector: {}}",
        Some("namespaceSelector must name a label"),
    ),
    (
        "no address for any namespace",
        "v2",
        "{local: {v4pool: {pool: 10.0.0.1}}, maxAddressesPerNamespace: 0}",
        Some("should be greater than or equal to 1"),
    ),
    (
        "default of nothing",
        "v2",
        "{local: {v4pool: {pool: 10.0.0.1, subnet: 10.0.0.0/24}}, namespaceDefault: true}",
        Some("namespaceDefault requires a non-empty namespaces list, otherwise it defaults nothing"),
    ),
];

#[test]
fn invalid_groups_are_rejected_with_reason() -> Result<()> {
    Lab::run(LabOptions::one_node(), async |lab| {
        lab.install_with_kubectl().await?;
        ensure!(
            lab.install_with_kubectl()
                .await?
                .lines()
                .all(|line| line.ends_with("unchanged") || line.ends_with("configured")),
            "a second apply changes nothing"
        );
        wait_until("the definitions are served", SHORT_TIMEOUT, async || {
            lab.kubectl(["get", "sg", "-A"]).await
        })
        .await?;

        for (number, &(name, version, spec, refusal)) in VALIDATION_CASES.iter().enumerate() {
            let applied = lab.apply(&group_yaml(number, version, spec)).await;
            match (refusal, applied) {
                (None, applied) => _ = applied.with_context(|| format!("{name} was refused"))?,
                (Some(refusal), Ok(_)) => anyhow::bail!("{name} was accepted; expected: {refusal}"),
                (Some(refusal), Err(error)) => {
                    ensure!(
                        format!("{error:#}").contains(refusal),
                        "{name}: no {refusal:?} in {error:#}"
                    );
                }
            }
        }

        check_both_api_versions(&lab).await?;
        check_kubectl_output(&lab).await
    })
}

async fn group_field(lab: &Lab, version: &str, name: &str, path: &str) -> Result<String> {
    let object = format!("servicegroups.{version}.purelb.io/{name}");
    get_field(lab, "purelb", &object, &format!("{{{path}}}")).await
}

/// A default of v1 marks its groups. Both versions show every field.
async fn check_both_api_versions(lab: &Lab) -> Result<()> {
    lab.apply(&group_yaml(100, "v1", &format!("{{local: {{v4pool: {V4_POOL}}}}}")))
        .await?;
    lab.apply(&group_yaml(
        101,
        "v2",
        &format!("{{remote: {{v4pool: {V4_POOL}}}, namespaces: [a]}}"),
    ))
    .await?;

    for version in ["v1", "v2"] {
        ensure!(
            group_field(lab, version, "g100", ".spec.announce").await? == "Auto",
            "{version} of a v1 group"
        );
        ensure!(
            group_field(lab, version, "g100", ".spec.local.v4pool.subnet").await? == "10.0.0.0/24",
            "{version}"
        );
        ensure!(
            group_field(lab, version, "g101", ".spec.namespaces[0]").await? == "a",
            "{version} of a v2 group"
        );
    }
    ensure!(
        group_field(lab, "v2", "g101", ".spec.announce").await?.is_empty(),
        "a v2 group chooses for itself"
    );

    let v1 = lab
        .kubectl(["get", "servicegroups.v1.purelb.io", "-n", "purelb"])
        .await?;
    let heading: Vec<&str> = v1.lines().next().unwrap_or_default().split_whitespace().collect();
    ensure!(heading == ["NAME", "AGE"], "v1 shows what it always showed: {v1}");
    Ok(())
}

/// Columns, short names, the category, and an explanation of any field.
async fn check_kubectl_output(lab: &Lab) -> Result<()> {
    lab.apply(
        "apiVersion: purelb.io/v2\nkind: LBNodeAgent\nmetadata: {name: default, namespace: purelb}\n\
         spec: {local: {}}\n",
    )
    .await?;

    let names = lab.kubectl(["get", "purelb", "-n", "purelb", "-o", "name"]).await?;
    for name in ["lbnodeagent.purelb.io/default", "servicegroup.purelb.io/g101"] {
        ensure!(
            names.lines().any(|line| line == name),
            "no {name} in `kubectl get purelb`: {names}"
        );
    }

    let default_columns = "NAME ANNOUNCE IPAM ALLOCATED-V4 ALLOCATED-V6 AVAILABLE-V4 AVAILABLE-V6 PROBLEM AGE";
    let wide_columns = "NAME ANNOUNCE IPAM ALLOCATED-V4 ALLOCATED-V6 AVAILABLE-V4 AVAILABLE-V6 ADDRESSES NAMESPACES \
        ENFORCED BOUND ORDER DISABLED PROBLEM AGE";
    let agent_columns = "NAME INTERFACES NODES PROBLEM AGE";
    for (kind, output, expected) in [
        ("servicegroups", "", default_columns),
        ("sg", "wide", wide_columns),
        ("sgs", "", default_columns),
        ("lbnodeagents", "", agent_columns),
        ("lbna", "", agent_columns),
        ("lbnas", "wide", agent_columns),
    ] {
        let table = lab.kubectl(["get", kind, "-n", "purelb", "-o", output]).await?;
        let heading: Vec<&str> = table.lines().next().unwrap_or_default().split_whitespace().collect();
        ensure!(
            heading.join(" ") == expected,
            "kubectl get {kind} -o {output:?}: {table}"
        );
    }

    // A unit test checks that every field has a description. This checks that it reaches kubectl, in both versions.
    for version in ["v1", "v2"] {
        for (field, text) in [
            ("servicegroup.spec.local.v4pools.pool", "An address range"),
            ("servicegroup.status.allocatedIPv4", "IPv4 addresses in use"),
            ("lbnodeagent.spec.local.garpConfig.count", "Number of rounds"),
        ] {
            let explained = lab
                .kubectl(["explain", field, &format!("--api-version=purelb.io/{version}")])
                .await?;
            ensure!(explained.contains(text), "{version} {field}: {explained}");
        }
    }
    Ok(())
}

/// `kubectl purelb import` writes the object for BGP, and people apply it before the programs run.
#[test]
fn default_agent_is_created_beside_bgp_only_one() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.apply(
            "{apiVersion: purelb.io/v2, kind: LBNodeAgent, metadata: {name: bgp, namespace: purelb}, \
             spec: {bgp: {neighbors: []}}}",
        )
        .await?;
        let _allocator = lab.start_allocator().await?;

        wait_until("the allocator creates the default", SHORT_TIMEOUT, async || {
            let get = ["get", "lbnodeagent", "default", "-n", "purelb"];
            let local = get.into_iter().chain(["-o", "jsonpath={.spec.local}"]);
            ensure!(!lab.kubectl(local).await?.trim().is_empty(), "it has no spec.local");
            Ok(())
        })
        .await
    })
}
