//! Common tasks of users: a fixed address, another address, sharing, source ranges, access from inside the cluster, and
//! misspelt annotations.

use anyhow::{Result, ensure};
use e2e::{Lab, LabOptions, ServiceManifest, join_manifests, wait_until};
use serde_json::json;

use crate::fixtures::{
    KubectlQuery, WAIT_TIMEOUT, annotate_service, local_group, routed_group, shared_dns_services, wait_for_http,
    web_pod_on_w12,
};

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

/// A changed address moves a Service at once. A changed group moves it after a new decision is requested.
async fn check_address_change(lab: &Lab) -> Result<()> {
    annotate_service(lab, "web", "purelb.io/addresses=10.31.200.8").await?;
    wait_for_address(lab, "web", |ip| ip == "10.31.200.8").await?;
    wait_for_http(lab, "client", "10.31.200.8", WAIT_TIMEOUT).await?;

    let before = wait_for_address(lab, "anyone", |ip| ip.starts_with("10.31.")).await?;
    annotate_service(lab, "anyone", "purelb.io/service-group=routed").await?;
    // The allocator has processed a later change, so it has processed the one above too.
    annotate_service(lab, "web", "purelb.io/addresses=10.31.200.7").await?;
    wait_for_address(lab, "web", |ip| ip == "10.31.200.7").await?;
    wait_for_address(lab, "anyone", |ip| ip == before).await?;
    annotate_service(lab, "anyone", "purelb.io/re-evaluate=true").await?;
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
