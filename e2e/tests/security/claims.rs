//! No address is taken from its holder: not by requests for reserved addresses, changed claims, sharing keys of other
//! namespaces, or a host that replies for every address.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use crds::conflict::Mac;
use crds::{ServiceGroup, annotations};
use e2e::{GroupManifest, Lab, LabOptions, ServiceManifest, assert_stays, join_manifests, wait_until};
use kube::Api;
use serde_json::{Value, json};

use crate::fixtures::{KubectlQuery, ServiceClient, WAIT_TIMEOUT, get_field, local_group};

const STABLE_DURATION: Duration = Duration::from_secs(2);

fn groups_yaml() -> String {
    join_manifests(&[
        &local_group(),
        &GroupManifest::local("nodes", "10.31.188.0-10.31.188.126", "10.31.0.0/16"),
        &GroupManifest::local("end", "10.31.255.254-10.31.255.255", "10.31.0.0/16"),
        &GroupManifest::remote("cluster", "10.188.0.0-10.188.0.15", "10.188.0.0/24"),
        &GroupManifest::remote("routed", "10.201.0.0/24", "10.201.0.0/24"),
    ])
}

fn single_port(port: u16) -> Value {
    json!({"ports": [{"name": "p", "port": port}]})
}

async fn check_ingress_stays(services: &ServiceClient<'_>, name: &str, expected: &[&str]) -> Result<()> {
    assert_stays(&format!("{name} keeps {expected:?}"), STABLE_DURATION, async || {
        let ips = services.ingress_ips(name).await?;
        ensure!(ips == expected, "{ips:?}");
        Ok(())
    })
    .await
}

/// Waits until a Service is refused for this reason, with `text` in the message, and checks that it has no address.
async fn wait_until_pending(services: &ServiceClient<'_>, name: &str, reason: &str, text: &str) -> Result<()> {
    services.wait_for_condition(name, ("False", reason, text)).await?;
    let ips = services.ingress_ips(name).await?;
    ensure!(ips.is_empty(), "{name} has {ips:?}");
    Ok(())
}

/// Message of a ServiceGroup's condition, while it is there.
async fn group_condition(lab: &Lab, group: &str, type_: &str) -> Result<Option<String>> {
    let groups: Api<ServiceGroup> = Api::namespaced(lab.client(), "purelb");
    let status = groups.get(group).await?.status;
    let conditions = status.and_then(|status| status.conditions).unwrap_or_default();
    let condition = conditions.into_iter().find(|condition| condition.type_ == type_);
    Ok(condition.map(|condition| condition.message))
}

#[test]
fn reserved_address_is_never_allocated() -> Result<()> {
    Lab::with_allocator(&groups_yaml(), async |lab, _| {
        let services = ServiceClient::new(lab, "default", WAIT_TIMEOUT);
        let node = lab.node("m")?.ipv4.to_string();
        let external = ServiceManifest::cluster_ip("external").field("externalIPs", ["10.31.200.1", "10.31.200.3"]);
        lab.apply(&external).await?;

        for (name, address, text) in [
            ("node", node.as_str(), "cannot be assigned"),
            (
                "kubernetes-api",
                "10.188.0.1",
                "is the cluster IP of Service default/kubernetes",
            ),
            ("cluster-ip", "10.188.0.9", "is in the Service CIDR"),
            ("broadcast", "10.31.255.255", "is the broadcast address of 10.31.0.0/16"),
            (
                "another-claims",
                "10.31.200.3",
                "is in spec.externalIPs of Service default/external",
            ),
        ] {
            services
                .apply(name, &[(annotations::ADDRESSES, address)], json!({}))
                .await?;
            wait_until_pending(&services, name, "AddressReserved", text).await?;
        }

        // Unusual addresses that nobody has can be requested.
        for (name, address) in [("first", "10.31.188.0"), ("routed-last", "10.201.0.255")] {
            services
                .apply(name, &[(annotations::ADDRESSES, address)], json!({}))
                .await?;
            services.wait_for_ingress(name, &[address]).await?;
        }

        // A Service that requests no particular address gets no reserved one either.
        services.apply("any", &[], json!({})).await?;
        services.wait_for_ingress("any", &["10.31.200.2"]).await?;
        for (name, group, expected) in [
            ("last-but-one", "end", Some("10.31.255.254")),
            ("last", "end", None),
            ("in-cluster", "cluster", None),
        ] {
            services
                .apply(name, &[(annotations::SERVICE_GROUP, group)], json!({}))
                .await?;
            match expected {
                Some(address) => services.wait_for_ingress(name, &[address]).await?,
                None => wait_until_pending(&services, name, "PoolExhausted", "never assigned").await?,
            }
        }

        for (group, text) in [
            ("nodes", node.as_str()),
            ("end", "10.31.255.255 is the broadcast address"),
            ("cluster", "is in the Service CIDR"),
            (
                "default",
                "10.31.200.1 is in spec.externalIPs of Service default/external",
            ),
        ] {
            let message = group_condition(lab, group, "AddressesLeftOut")
                .await?
                .unwrap_or_default();
            ensure!(message.contains(text), "{group}: {message:?}");
        }
        ensure!(group_condition(lab, "routed", "AddressesLeftOut").await?.is_none());

        // A new node has a Service's address. When the node is deleted, the address is free again.
        lab.apply("{apiVersion: v1, kind: Node, metadata: {name: late}}")
            .await?;
        let status = json!({"addresses": [{"type": "InternalIP", "address": "10.31.200.2"}]});
        lab.patch_status("node", "default", "late", status).await?;
        services.wait_for_ingress("any", &["10.31.200.4"]).await?;

        lab.kubectl(["delete", "node", "late"]).await?;
        services
            .apply("next", &[(annotations::ADDRESSES, "10.31.200.2")], json!({}))
            .await?;
        services.wait_for_ingress("next", &["10.31.200.2"]).await?;

        for (pool, subnet) in [
            ("127.0.0.10-127.0.0.20", "127.0.0.0/8"),
            ("169.254.1.0/24", "169.254.0.0/16"),
            ("224.0.0.1-224.0.0.9", "224.0.0.0/4"),
            ("0.0.0.1-0.0.0.9", "0.0.0.0/8"),
            ("240.0.0.0/28", "240.0.0.0/4"),
            ("fe80::1-fe80::9", "fe80::/64"),
            ("ff02::/120", "ff02::/64"),
            ("::1-::9", "::/64"),
        ] {
            let refused = lab.apply(&GroupManifest::local("never", pool, subnet)).await.err();
            let refused = refused.with_context(|| format!("{pool} was accepted"))?.to_string();
            ensure!(refused.contains("pool must not begin or end"), "{pool}: {refused}");
        }
        Ok(())
    })
}

/// As keepalived and kube-vip have it for the API server of a cluster with several control-plane nodes.
#[test]
fn foreign_address_on_node_is_reserved() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        let services = ServiceClient::new(&lab, "default", WAIT_TIMEOUT);
        lab.install().await?;

        let reserved_on = |node: &str| anyhow::Ok(format!("is on an interface of Node {}", lab.node(node)?.name));
        let add_address = ["ip", "address", "add", "10.31.200.1/32", "dev", "eth0"];
        lab.exec("w11", add_address).await?;
        lab.start_product().await?;
        lab.apply(&groups_yaml()).await?;

        wait_until("the group leaves it out", WAIT_TIMEOUT, async || {
            let message = group_condition(&lab, "default", "AddressesLeftOut").await?;
            let message = message.unwrap_or_default();
            ensure!(
                message.contains(&format!("10.31.200.1 {}", reserved_on("w11")?)),
                "{message:?}"
            );
            Ok(())
        })
        .await?;

        let pinned = [(annotations::ADDRESSES, "10.31.200.1")];
        services.apply("asks", &pinned, json!({})).await?;
        wait_until_pending(&services, "asks", "AddressReserved", &reserved_on("w11")?).await?;
        services.apply("any", &[], json!({})).await?;
        services.wait_for_ingress("any", &["10.31.200.2"]).await?;

        // The address moves to another node, as keepalived does it, and goes in the end. One node reports this before
        // the other has it.
        let delete_address = ["ip", "address", "delete", "10.31.200.1/32", "dev", "eth0"];
        lab.exec("w11", delete_address).await?;
        let reported = KubectlQuery::lbnode(&lab, "w11", "{.status.addresses}")?;
        reported
            .wait_for(WAIT_TIMEOUT, |addresses| !addresses.contains("10.31.200.1\""))
            .await?;

        lab.exec("m", add_address).await?;
        wait_until_pending(&services, "asks", "AddressReserved", &reserved_on("m")?).await?;
        lab.exec("m", delete_address).await?;
        services.wait_for_ingress("asks", &["10.31.200.1"]).await?;
        // A managed VIP on a node is not reserved.
        check_ingress_stays(&services, "any", &["10.31.200.2"]).await
    })
}

#[test]
fn changed_claim_yields_and_keys_are_namespaced() -> Result<()> {
    Lab::with_allocator(&groups_yaml(), async |lab, _| {
        let services = ServiceClient::new(lab, "default", WAIT_TIMEOUT);
        let other_services = ServiceClient::new(lab, "other", WAIT_TIMEOUT);
        let key = |key| (annotations::ALLOW_SHARED_IP, key);
        // The older Service changes to a port of the younger one.
        services.apply("older", &[key("k")], single_port(80)).await?;
        services.wait_for_ingress("older", &["10.31.200.1"]).await?;
        services.apply("younger", &[key("k")], single_port(81)).await?;
        services.wait_for_ingress("younger", &["10.31.200.1"]).await?;
        services.apply("older", &[key("k")], single_port(81)).await?;
        let text = "port TCP/81 on \"10.31.200.1\" is already in use by default/younger";
        wait_until_pending(&services, "older", "PortConflict", text).await?;
        check_ingress_stays(&services, "younger", &["10.31.200.1"]).await?;
        services.apply("older", &[key("k")], single_port(80)).await?;
        services.wait_for_ingress("older", &["10.31.200.1"]).await?;

        // The older Service takes another key.
        services.apply("older", &[key("another")], single_port(80)).await?;
        services.wait_for_ingress("older", &["10.31.200.2"]).await?;
        check_ingress_stays(&services, "younger", &["10.31.200.1"]).await?;

        // A sharing key applies within its namespace.
        lab.kubectl(["create", "namespace", "other"]).await?;
        other_services.apply("same-key", &[key("k")], single_port(90)).await?;
        other_services.wait_for_ingress("same-key", &["10.31.200.3"]).await?;
        lab.kubectl(["delete", "service", "same-key", "-n", "other"]).await?;

        let pinned = (annotations::ADDRESSES, "10.31.200.1");
        let shared_with = |namespaces| (annotations::ALLOW_SHARED_IP_NAMESPACES, namespaces);
        for (name, extra) in [
            ("pins", None),
            ("names", Some(shared_with("default"))),
            ("names-all", Some(shared_with("*"))),
        ] {
            let service_annotations: Vec<_> = [key("k"), pinned].into_iter().chain(extra).collect();
            other_services
                .apply(name, &service_annotations, single_port(91))
                .await?;
            wait_until_pending(
                &other_services,
                name,
                "SharingKeyConflict",
                "must list the other's namespace",
            )
            .await?;
        }

        services
            .apply("younger", &[key("k"), shared_with("another, other")], single_port(81))
            .await?;
        other_services.wait_for_ingress("names", &["10.31.200.1"]).await?;
        check_ingress_stays(&other_services, "names", &["10.31.200.1"]).await?;
        ensure!(other_services.ingress_ips("pins").await?.is_empty());

        // Services with the policy Local share an address only if they have the same endpoints.
        let local = |port: u16, app: &str| {
            json!({
                "ports": [{"name": "p", "port": port}], "selector": {"app": app}, "externalTrafficPolicy": "Local",
            })
        };
        let routed = [key("r"), (annotations::SERVICE_GROUP, "routed")];
        services.apply("local", &routed, local(80, "x")).await?;
        services.wait_for_ingress("local", &["10.201.0.0"]).await?;
        services.apply("same-pods", &routed, local(81, "x")).await?;
        services.wait_for_ingress("same-pods", &["10.201.0.0"]).await?;

        for (name, spec) in [
            ("other-pods", local(82, "y")),
            (
                "anywhere",
                json!({"ports": [{"name": "p", "port": 83}], "selector": {"app": "x"}}),
            ),
        ] {
            services.apply(name, &routed, spec).await?;
            wait_until_pending(&services, name, "SharingKeyConflict", "externalTrafficPolicy Local").await?;
        }

        // The changed Service has no other address to go to, and harms nobody.
        services.apply("local", &routed, local(80, "z")).await?;
        services
            .wait_for_condition("local", ("False", "SharingKeyConflict", "externalTrafficPolicy Local"))
            .await?;
        check_ingress_stays(&services, "local", &["10.201.0.0"]).await?;

        services.apply("local", &routed, local(81, "z")).await?;
        wait_until_pending(
            &services,
            "local",
            "PortConflict",
            "already in use by default/same-pods",
        )
        .await?;
        check_ingress_stays(&services, "same-pods", &["10.201.0.0"]).await
    })
}

#[test]
fn foreign_host_quarantines_limited_pool_share() -> Result<()> {
    Lab::with_allocator(&groups_yaml(), async |lab, _| {
        let services = ServiceClient::new(lab, "default", WAIT_TIMEOUT);
        let names = ["s1", "s2", "s3", "s4", "s5", "s6"];
        for (name, last) in names.into_iter().zip(1..) {
            services.apply(name, &[], json!({})).await?;
            services.wait_for_ingress(name, &[&format!("10.31.200.{last}")]).await?;
        }

        let node = get_field(lab, "default", "nodes", "{.items[0].metadata.name}").await?;
        let mac = Mac([2, 0, 0, 0, 0, 0x66]);
        // A report from an unknown node is ignored.
        lab.report_conflict("s1", Some(mac), "stranger").await?;
        check_ingress_stays(&services, "s1", &["10.31.200.1"]).await?;

        // The pool has thirty addresses, of which one host can have four quarantined.
        for (name, last) in names.into_iter().zip((27..=30).rev()) {
            lab.report_conflict(name, Some(mac), node.trim()).await?;
            services.wait_for_ingress(name, &[&format!("10.31.200.{last}")]).await?;
        }

        for name in ["s5", "s6"] {
            lab.report_conflict(name, Some(mac), node.trim()).await?;
        }
        wait_until("the group names the host", WAIT_TIMEOUT, async || {
            let message = group_condition(lab, "default", "ForeignHosts")
                .await?
                .unwrap_or_default();
            ensure!(message.contains("02:00:00:00:00:66 has 10.31.200.5"), "{message:?}");
            ensure!(message.contains("02:00:00:00:00:66 has 10.31.200.6"), "{message:?}");
            Ok(())
        })
        .await?;
        check_ingress_stays(&services, "s5", &["10.31.200.5"]).await?;
        check_ingress_stays(&services, "s6", &["10.31.200.6"]).await?;

        // A new Service gets none of the host's addresses.
        services.apply("next", &[], json!({})).await?;
        services.wait_for_ingress("next", &["10.31.200.7"]).await?;

        for name in ["s5", "s6"] {
            lab.report_conflict(name, None, node.trim()).await?;
        }
        wait_until("all is well with the group", WAIT_TIMEOUT, async || {
            let message = group_condition(lab, "default", "ForeignHosts").await?;
            ensure!(message.is_none(), "{message:?}");
            Ok(())
        })
        .await
    })
}
