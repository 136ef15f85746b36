//! Objects of other load balancers, and assertions about their conversion.

use kubectl_purelb::migrate::import::{ImportOptions, ImportResult, import_files, import_objects};
use kubectl_purelb::migrate::import_report::build_report;
use serde_json::{Value, json};

use crate::fixtures::parse_input;

pub(crate) fn default_options() -> ImportOptions {
    ImportOptions {
        balancers: Vec::new(),
        namespace: "purelb".to_owned(),
        subnets: vec!["10.0.0.0/16".parse().unwrap(), "fd00::/64".parse().unwrap()],
        skips_pinning: false,
    }
}

pub(crate) fn parse_objects(text: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

pub(crate) fn import_text(text: &str) -> ImportResult {
    import_objects(&parse_objects(text), &default_options())
}

/// Each group on a line: name, how, ranges with subnet and aggregation, and the Services that it is for.
pub(crate) fn describe_groups(import: &ImportResult) -> Vec<String> {
    let line = |group: &crds::ServiceGroup| {
        assert!(group.spec.parse().is_ok(), "{group:?}");
        let spec = &group.spec;
        let (kind, pools) = match (&spec.local, &spec.remote) {
            (Some(local), None) => ("local", &local.pools),
            (None, Some(remote)) => ("remote", &remote.pools),
            other => panic!("{other:?}"),
        };
        let ranges: Vec<String> = pools
            .v4pools
            .iter()
            .chain(&pools.v6pools)
            .flatten()
            .map(|pool| {
                let aggregation = pool.aggregation.as_deref().unwrap_or_default();
                format!("{} in {}{}", pool.pool, pool.subnet, aggregation.replace('/', " as /"))
            })
            .collect();

        let mut line = format!(
            "{} {kind}: {}",
            group.metadata.name.as_deref().unwrap(),
            ranges.join(", ")
        );
        if let Some(namespaces) = &spec.namespaces {
            line.push_str(" for ");
            line.push_str(&namespaces.join(", "));
        }
        if let Some(selector) = &spec.namespace_selector {
            line = format!("{line} for {}", json!(selector));
        }
        if spec.enforce_namespaces == Some(true) {
            line += " alone";
        }
        if spec.namespace_default == Some(true) {
            line += " first";
        }
        if let Some(selector) = &spec.service_selector {
            line = format!("{line} with {}", json!(selector));
        }
        if let Some(order) = spec.order {
            line = format!("{line} in place {order}");
        }
        if spec.disabled == Some(true) {
            line += ", disabled";
        }
        line
    };

    import.groups.iter().map(line).collect()
}

pub(crate) fn has_remark(import: &ImportResult, object: &str, part: &str) -> bool {
    import
        .remarks
        .iter()
        .any(|remark| remark.object.contains(object) && remark.message.contains(part))
}

pub(crate) fn metallb_pool(name: &str, spec: &str) -> String {
    format!(
        "apiVersion: metallb.io/v1beta1\nkind: IPAddressPool\nmetadata: {{name: {name}, namespace: metallb-system, \
         labels: {{zone: {name}}}}}\nspec: {spec}\n---\n"
    )
}

pub(crate) fn metallb_object(kind: &str, spec: &str) -> String {
    format!(
        "apiVersion: metallb.io/v1beta1\nkind: {kind}\nmetadata: {{name: adv, namespace: metallb-system}}\n\
         spec: {spec}\n---\n"
    )
}

/// The objects of remarks, each with a part of the message.
pub(crate) type ExpectedRemarks<'a> = Vec<(&'a str, &'a str)>;

#[track_caller]
pub(crate) fn assert_remarks(case: &str, import: &ImportResult, remarks: ExpectedRemarks<'_>) {
    for (object, part) in remarks {
        assert!(
            has_remark(import, object, part),
            "{case}: {part}: {:#?}",
            import.remarks
        );
    }
}

/// A name, the input, the expected groups as [`describe_groups`] writes them, and remarks.
pub(crate) type GroupCase<'a> = (&'a str, String, Vec<&'a str>, ExpectedRemarks<'a>);

pub(crate) fn assert_groups<'a>(cases: impl IntoIterator<Item = GroupCase<'a>>) {
    for (name, text, expected, remarks) in cases {
        let import = import_text(&text);
        assert_eq!(describe_groups(&import), expected, "{name}: {:#?}", import.remarks);
        assert_remarks(name, &import, remarks);
    }
}

pub(crate) fn service_manifest(name: &str, annotations: &str, spec: &str, ips: &[&str]) -> String {
    let ips: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip})).collect();
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: web, annotations: {annotations}}}\n\
         spec: {{type: LoadBalancer, ports: [{{port: 80}}]{spec}}}\nstatus: {{loadBalancer: {{ingress: {}}}}}\n---\n",
        Value::from(ips)
    )
}

/// The Deployment of an allocator that ignores other load balancers' annotations, so that Services need copies.
pub(crate) fn copying_allocator() -> String {
    "{apiVersion: apps/v1, kind: Deployment, metadata: {name: allocator, namespace: purelb}, spec: {template: {spec: \
     {containers: [{name: allocator, env: [{name: PURELB_FOREIGN_ANNOTATIONS, value: 'false'}]}]}}}}\n---\n"
        .to_owned()
}

pub(crate) const LEGACY_BGP_PEER: &str = r#"
apiVersion: v1
kind: ConfigMap
metadata: {name: config, namespace: metallb-system}
data:
  config: |
    bfd-profiles: [{name: quick, receive-interval: 150}]
    peers: [{my-asn: 64600, peer-asn: 64601, peer-address: 10.9.0.1, peer-port: 1179, password: s3cret,
        bfd-profile: quick, node-selectors: [{match-labels: {rack: "4"}}]}]
    address-pools: [{name: dc, protocol: bgp, addresses: [10.90.0.0/22]}]
"#;

/// The values of the chart that objects become.
pub(crate) fn imported_chart_values(text: &str) -> Value {
    let values = build_report(&import_text(text)).chart_values();
    values.map_or(Value::Null, |values| parse_objects(&values).remove(0))
}

/// `spec.routes` of each group.
pub(crate) fn routes_by_group(import: &ImportResult) -> Value {
    let routes = import.groups.iter().map(|group| {
        let name = group.metadata.name.clone().unwrap();
        (name, json!(group.spec.routes))
    });
    Value::Object(routes.collect())
}

/// An object of MetalLB or Cilium without a namespace.
pub(crate) fn custom_resource(kind: &str, name: &str, spec: &str) -> String {
    let version = if kind.starts_with("Cilium") {
        "cilium.io/v2"
    } else {
        "metallb.io/v1beta1"
    };
    format!("{{apiVersion: {version}, kind: {kind}, metadata: {{name: {name}}}, spec: {spec}}}\n---\n")
}

/// kube-vip's `DaemonSet` with the variables `NAME=VALUE` and further fields of its Pod.
pub(crate) fn kube_vip_daemonset(variables: &str, pod: &str) -> String {
    let env: Value = variables
        .split(' ')
        .map(|variable| variable.split_once('=').unwrap())
        .map(|(name, value)| json!({"name": name, "value": value}))
        .collect();
    format!(
        "{{apiVersion: apps/v1, kind: DaemonSet, metadata: {{name: kube-vip}}, \
         spec: {{template: {{spec: {{containers: [{{image: kube-vip, args: [manager], env: {env}}}]{pod}}}}}}}}}\n\
         ---\n"
    )
}

pub(crate) fn config_map(name: &str, data: &Value) -> String {
    format!(
        "{}\n---\n",
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": data})
    )
}

pub(crate) fn kube_vip_range() -> String {
    config_map("kubevip", &json!({"range-global": "10.0.1.10-10.0.1.20"}))
}

pub(crate) fn lan_pool() -> String {
    metallb_pool("default", "{addresses: [10.0.1.10-10.0.1.20]}")
}

pub(crate) const LOCAL_LAN: &str = "default local: 10.0.1.10-10.0.1.20 in 10.0.0.0/16";

/// Moves the range of [`lan_pool`] and [`kube_vip_range`] out of the node subnet, so that it can be routed.
pub(crate) fn outside_node_subnet(text: &str) -> String {
    text.replace("10.0.1.", "10.9.1.")
}

pub(crate) const ROUTED_GROUP: &str = "default remote: 10.9.1.10-10.9.1.20 in 10.9.1.0/24 as /32";

pub(crate) fn import_as_files(text: &str) -> ImportResult {
    import_files(parse_input(text).unwrap(), &default_options())
}

/// `spec.bgp` of the LBNodeAgent `bgp`.
pub(crate) fn bgp_spec(import: &ImportResult) -> Value {
    json!(import.agents.iter().find_map(|agent| agent.spec.bgp.as_ref()))
}

#[track_caller]
pub(crate) fn assert_remark(import: &ImportResult, object: &str, part: &str) {
    assert!(
        has_remark(import, object, part),
        "{object}: {part}: {:#?}",
        import.remarks
    );
}

pub(crate) fn has_warning(import: &ImportResult, part: &str) -> bool {
    import
        .remarks
        .iter()
        .map(ToString::to_string)
        .any(|line| line.starts_with("Warning: ") && line.contains(part))
}

/// A `BGPPeer` with an IPv4 address and further fields.
pub(crate) fn metallb_peer(fields: &str) -> String {
    let spec = format!("{{myASN: 1, peerASN: 2, peerAddress: 10.0.0.1, {fields}}}");
    custom_resource("BGPPeer", "router", &spec)
}

/// A Cilium pool that is advertised to one IPv4 peer, whose `CiliumBGPPeerConfig` has this spec.
pub(crate) fn cilium_bgp(blocks: &str, peer_config: &str) -> String {
    let advertisement =
        "{advertisements: [{advertisementType: Service, service: {addresses: [LoadBalancerIP]}, selector: {}}]}";
    let cluster = "{bgpInstances: [{name: main, localASN: 1, peers: [{name: router, peerASN: 2, \
                   peerAddress: 10.0.0.1, peerConfigRef: {name: config}}]}]}";
    [
        custom_resource(
            "CiliumLoadBalancerIPPool",
            "default",
            &format!("{{blocks: [{blocks}]}}"),
        ),
        custom_resource("CiliumBGPAdvertisement", "all", advertisement),
        custom_resource("CiliumBGPClusterConfig", "all", cluster),
        custom_resource("CiliumBGPPeerConfig", "config", peer_config),
    ]
    .concat()
}
