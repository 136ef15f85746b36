//! Common tasks of users: a fixed address, another address, sharing, source ranges, access from inside the cluster, and
//! misspelt annotations.

use anyhow::{Result, ensure};
use e2e::{GroupManifest, Lab, LabOptions, ServiceManifest, join_manifests, wait_until};
use serde_json::json;

use crate::fixtures::{
    KubectlQuery, WAIT_TIMEOUT, annotate_service, apply_with_retries, local_group, merge_patch, routed_group,
    shared_dns_services, wait_for_http, web_pod_on_w12,
};
use crate::routing::flows::{OpenFlows, check_all_alive};

fn objects_yaml() -> String {
    let service = |name| ServiceManifest::web(name).without_node_ports();
    let mixed_ports = json!([
        {"name": "tcp", "port": 53, "protocol": "TCP"},
        {"name": "udp", "port": 53, "protocol": "UDP"},
    ]);
    join_manifests(&[
        &local_group(),
        &routed_group(),
        &web_pod_on_w12(),
        &service("web").addresses("10.31.200.7"),
        &service("anyone"),
        &service("routed").group("routed").policy_local(),
        &shared_dns_services(),
        &ServiceManifest::web("dns").addresses("10.31.200.9").ports(mixed_ports),
    ])
}

#[test]
fn documented_tasks_work() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        wait_until("the definitions are served", WAIT_TIMEOUT, async || {
            lab.kubectl(["get", "sg,lbna", "-A"]).await
        })
        .await?;
        let product = lab.start_product().await?;
        lab.apply(&objects_yaml()).await?;
        lab.wait_for_ready_pods("default", "app=web", 1).await?;

        let web = wait_for_address(&lab, "web", |ip| ip == "10.31.200.7").await?;
        wait_for_http(&lab, "client", &web, WAIT_TIMEOUT).await?;
        lab.exec("client", ["ping", "-c", "1", "-W", "5", &web]).await?;

        let shared = wait_for_address(&lab, "dns-tcp", |ip| !ip.is_empty()).await?;
        wait_for_address(&lab, "dns-udp", |ip| ip == shared).await?;
        wait_for_address(&lab, "dns", |ip| ip == "10.31.200.9").await?;

        check_address_change(&lab).await?;
        check_access_from_nodes(&lab).await?;
        check_source_ranges(&lab).await?;
        check_recreated_service(&lab).await?;
        check_misspelled_annotations(&lab).await?;
        product.allocator.ensure_running()?;
        lab.check_processes()
    })
}

/// The manual's steps for replacing a pool, for a single Service, a static IP and a shared address.
#[test]
fn pool_replacement_keeps_open_connections() -> Result<()> {
    const MOVES: [(&str, &str, &str); 4] = [
        ("single", "10.31.200.1", "10.31.201.1"),
        ("shared", "10.31.200.2", "10.31.201.2"),
        ("partner", "10.31.200.2", "10.31.201.2"),
        ("static", "10.31.200.7", "10.31.201.7"),
    ];
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        let group = |name, range| GroupManifest::local(name, range, "10.31.0.0/16").field("namespaces", ["default"]);
        let objects = join_manifests(&[&group("old", "10.31.200.1-10.31.200.9"), &web_pod_on_w12()]);
        apply_with_retries(&lab, &objects, WAIT_TIMEOUT).await?;
        for (name, old, _) in MOVES {
            let service = ServiceManifest::web(name);
            let shared = service.clone().annotation("purelb.io/allow-shared-ip", "key");
            lab.apply(&match name {
                "shared" => shared,
                "partner" => shared.ports(json!([{"port": 81, "targetPort": 80}])),
                "static" => service.addresses(old),
                _ => service,
            })
            .await?;
            wait_for_address(&lab, name, |ip| ip == old).await?;
        }
        let mut old_flows = open_flows(&lab, MOVES.map(|(_, old, _)| old)).await?;

        lab.apply(&group("new", "10.31.201.1-10.31.201.9")).await?;
        merge_patch(&lab, "servicegroup/old", r#"{"spec": {"disabled": true}}"#).await?;
        for (name, old, new) in MOVES {
            let annotation = match name {
                "static" => format!("purelb.io/addresses={old},{new}"),
                _ => "purelb.io/service-group=old,new".to_owned(),
            };
            annotate_service(&lab, name, &annotation).await?;
            wait_for_address(&lab, name, |ips| ips == format!("{old} {new}")).await?;
        }
        let mut new_flows = open_flows(&lab, MOVES.map(|(.., new)| new)).await?;
        check_all_alive(&mut old_flows, "both addresses")?;

        annotate_service(&lab, "static", "purelb.io/addresses=10.31.201.7").await?;
        lab.kubectl("annotate service single shared partner --overwrite purelb.io/service-group=new".split(' '))
            .await?;
        for (name, old, new) in MOVES {
            wait_for_address(&lab, name, |ip| ip == new).await?;
            lab.wait_for_holders(old, Some("eth0"), &[], WAIT_TIMEOUT).await?;
        }
        lab.kubectl(["delete", "servicegroup", "old", "-n", "purelb"]).await?;
        check_all_alive(&mut new_flows, "only the new addresses")
    })
}

async fn open_flows<'a>(lab: &Lab, vips: [&'a str; 4]) -> Result<Vec<(&'a str, OpenFlows)>> {
    let mut flows = Vec::new();
    for vip in vips {
        wait_for_http(lab, "outside", vip, WAIT_TIMEOUT).await?;
        flows.push((vip, OpenFlows::open_streams(lab, vip, 20, WAIT_TIMEOUT)?));
    }
    Ok(flows)
}

/// A changed address or group moves a Service at once.
async fn check_address_change(lab: &Lab) -> Result<()> {
    annotate_service(lab, "web", "purelb.io/addresses=10.31.200.8").await?;
    wait_for_address(lab, "web", |ip| ip == "10.31.200.8").await?;
    wait_for_http(lab, "client", "10.31.200.8", WAIT_TIMEOUT).await?;

    wait_for_address(lab, "anyone", |ip| ip.starts_with("10.31.")).await?;
    annotate_service(lab, "anyone", "purelb.io/service-group=routed").await?;
    annotate_service(lab, "web", "purelb.io/addresses=10.31.200.7").await?;
    wait_for_address(lab, "web", |ip| ip == "10.31.200.7").await?;
    wait_for_address(lab, "anyone", |ip| ip.starts_with("10.200.0.")).await?;
    Ok(())
}

/// Nodes reach the addresses from inside the cluster, without a Pod of the Service on the same node.
async fn check_access_from_nodes(lab: &Lab) -> Result<()> {
    let routed = wait_for_address(lab, "routed", |ip| ip.starts_with("10.200.0.")).await?;
    for ns in ["m", "w11", "w12"] {
        wait_for_http(lab, ns, &routed, WAIT_TIMEOUT).await?;
        wait_for_http(lab, ns, "10.31.200.7", WAIT_TIMEOUT).await?;
    }
    Ok(())
}

/// Clients outside `loadBalancerSourceRanges` get no reply.
async fn check_source_ranges(lab: &Lab) -> Result<()> {
    let allow = async |range: &str| {
        let patch = format!(r#"{{"spec": {{"loadBalancerSourceRanges": ["{range}"]}}}}"#);
        lab.kubectl(["patch", "service", "web", "-p", &patch]).await
    };

    allow("192.0.2.0/24").await?;
    wait_until("a client from elsewhere is refused", WAIT_TIMEOUT, async || {
        ensure!(
            lab.http_get("client", "http://10.31.200.7/").await.is_err(),
            "it is answered"
        );
        Ok(())
    })
    .await?;

    allow("10.31.188.200/32").await?;
    wait_for_http(lab, "client", "10.31.200.7", WAIT_TIMEOUT).await
}

/// A Service that is deleted and created again gets the same address.
async fn check_recreated_service(lab: &Lab) -> Result<()> {
    lab.kubectl(["delete", "service", "web"]).await?;
    lab.wait_for_holders("10.31.200.7", Some("eth0"), &[], WAIT_TIMEOUT)
        .await?;
    lab.apply(&objects_yaml()).await?;
    wait_for_address(lab, "web", |ip| ip == "10.31.200.7").await?;
    wait_for_http(lab, "client", "10.31.200.7", WAIT_TIMEOUT).await
}

async fn wait_for_ignored_events(lab: &Lab, service: &str, message: &str, times: usize) -> Result<()> {
    wait_until(&format!("{service} is told: {message}"), WAIT_TIMEOUT, async || {
        let selector = format!("regarding.name={service},reason=AnnotationIgnored");
        let path = "jsonpath={range .items[*]}{.note}{\"\\n\"}{end}";
        let notes = lab
            .kubectl(["get", "events.events.k8s.io", "--field-selector", &selector, "-o", path])
            .await?;
        let count = notes.lines().filter(|note| note.contains(message)).count();
        ensure!(count == times, "{count} times: {notes}");
        Ok(())
    })
    .await
}

/// A misspelt annotation causes an event, and another one if it comes back.
async fn check_misspelled_annotations(lab: &Lab) -> Result<()> {
    let misspelled = "unknown annotation purelb.io/service-groups: did you mean purelb.io/service-group?";
    annotate_service(lab, "dns", "purelb.io/service-groups=routed").await?;
    wait_for_ignored_events(lab, "dns", misspelled, 1).await?;

    annotate_service(lab, "dns", "purelb.io/service-groups-").await?;
    annotate_service(lab, "dns", "projectcalico.org/ipv4pools=routed").await?;
    wait_for_ignored_events(
        lab,
        "dns",
        "is Calico's and is not read here: use purelb.io/service-group",
        1,
    )
    .await?;

    annotate_service(lab, "dns", "purelb.io/service-groups=routed").await?;
    wait_for_ignored_events(lab, "dns", misspelled, 2).await?;
    annotate_service(lab, "dns-tcp", "purelb.io/multi-pool=yes").await?;
    wait_for_ignored_events(lab, "dns-tcp", "it has to be \"true\" or \"false\"", 1).await?;

    let similar_class = ServiceManifest::new("almost").field("loadBalancerClass", "purelb.io/purelbv3");
    lab.apply(&similar_class).await?;
    wait_for_ignored_events(lab, "almost", "\"purelb.io/purelbv3\" is not served", 1).await
}

async fn wait_for_address(lab: &Lab, service: &str, predicate: impl Fn(&str) -> bool) -> Result<String> {
    let (object, path) = (format!("service/{service}"), "{.status.loadBalancer.ingress[*].ip}");
    let ingress = KubectlQuery::field(lab, "default", &object, path);
    ingress.wait_for(WAIT_TIMEOUT, predicate).await
}
