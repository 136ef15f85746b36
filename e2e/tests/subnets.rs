//! Local pools without a subnet, and pools that follow the nodes' IPv6 prefix.

use std::cell::Cell;
use std::net::{Ipv6Addr, SocketAddrV6};
use std::time::Duration;

use anyhow::{Result, ensure};
use crds::annotations;
use e2e::product_launcher::ProductVersion;
use e2e::{DeploymentManifest, GroupManifest, Lab, LabOptions, ServiceManifest, assert_stays, wait_until};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};
use serde_json::{Value, json};

use crate::fixtures::{LONG_TIMEOUT, apply_with_retries, get_field, http_url, in_group, options_with_nodes};

async fn add_group(lab: &Lab, name: &str, spec: Value) -> Result<()> {
    apply_with_retries(lab, &GroupManifest::new(name, spec), LONG_TIMEOUT).await
}

async fn add_service(lab: &Lab, name: &str, families: &[&str], annotations: &[(&str, &str)]) -> Result<()> {
    let policy = if families.len() > 1 {
        "RequireDualStack"
    } else {
        "SingleStack"
    };
    let service = ServiceManifest::web(name).annotations(annotations);
    let spec = json!({"ipFamilies": families, "ipFamilyPolicy": policy});
    lab.apply(&service.fields(spec)).await.map(drop)
}

async fn check_http(lab: &Lab, ip: &str) -> Result<()> {
    lab.http_get("client", &http_url(ip)).await.map(drop)
}

/// Waits until a Service has exactly these addresses, and all of them respond.
async fn wait_until_served(lab: &Lab, name: &str, ips: &[&str]) -> Result<()> {
    wait_until(&format!("{name} answers at {ips:?}"), 2 * LONG_TIMEOUT, async || {
        let path = "{.status.loadBalancer.ingress[*].ip}";
        let output = get_field(lab, "default", &format!("service/{name}"), path).await?;
        ensure!(output == ips.join(" "), "{output}");
        for ip in ips {
            check_http(lab, ip).await?;
        }
        Ok(())
    })
    .await
}

#[test]
fn local_pool_needs_no_subnet() -> Result<()> {
    check_pool_without_subnet(None)
}

#[test]
fn last_release_tolerates_pool_without_subnet() -> Result<()> {
    let released = ProductVersion::last_release()?;
    check_pool_without_subnet(Some(&released))
}

/// Serves a Service from pools without a subnet. Then replaces the programs by those of a release, if one is given.
fn check_pool_without_subnet(released: Option<&ProductVersion>) -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        lab.install().await?;
        let product = lab.start_product().await?;
        lab.apply(&DeploymentManifest::web("default", 1)).await?;

        // In a /24, this would be the broadcast address.
        let ips = ["10.31.200.255", "fd00:10:31::c8:1"];
        let local = json!({"v4pool": {"pool": ips[0]}, "v6pools": [{"pool": ips[1]}]});
        add_group(&lab, "default", json!({"local": local})).await?;
        add_service(&lab, "web", &["IPv4", "IPv6"], &[]).await?;
        wait_until_served(&lab, "web", &ips).await?;

        let path = "{.status.detected.subnets[*]}";
        let output = get_field(&lab, "purelb", "sg/default", path).await?;
        ensure!(output == "10.31.0.0/16 fd00:10:31::/64", "{output}");

        let Some(released) = released else {
            return Ok(());
        };
        for process in product.agents.values().chain([&product.allocator]) {
            process.stop().await?;
        }
        lab.start_allocator_version(released).await?;
        lab.start_agent_version(released, "m").await?;

        let pool = json!({"pool": "10.31.201.1", "subnet": "10.31.0.0/16"});
        add_group(&lab, "other", json!({"local": {"v4pool": pool}})).await?;
        add_service(&lab, "other", &["IPv4"], &in_group("other")).await?;
        wait_until_served(&lab, "other", &["10.31.201.1"]).await?;
        wait_until_served(&lab, "web", &ips).await
    })
}

/// Gives all hosts an address in `2001:db8:NET::/64` with the lifetimes of a router advertisement.
async fn assign_prefix(lab: &Lab, net: &str, preferred: u32) -> Result<()> {
    for (ns, host) in [("client", 200), ("m", 1), ("w11", 11), ("w12", 12)] {
        let lifetimes = format!("valid_lft 7200 preferred_lft {preferred}");
        let command = format!("ip address replace 2001:db8:{net}::{host}/64 dev eth0 nodad {lifetimes}");
        lab.exec(ns, command.split(' ')).await?;
    }
    Ok(())
}

#[test]
fn services_follow_new_prefix_with_overlap() -> Result<()> {
    Lab::run(LabOptions::default(), async |lab| {
        lab.install().await?;
        // The nodes have a unique local prefix too.
        assign_prefix(&lab, "a", 3600).await?;
        let product = lab.start_product().await?;
        lab.apply(&DeploymentManifest::web("default", 2)).await?;

        let w12 = json!({"matchLabels": {"kubernetes.io/hostname": lab.node("w12")?.name}});
        let spec = json!({
            "local": {"v6pool": {"pool": "::1:0/112"}, "oldPrefixSeconds": 45},
            "preferredNodes": [{"weight": 1, "preference": w12}],
        });
        add_group(&lab, "default", spec).await?;
        add_service(&lab, "web", &["IPv6"], &[]).await?;
        add_service(&lab, "pinned", &["IPv6"], &[(annotations::ADDRESSES, "::1:7")]).await?;

        let (old, new) = ("2001:db8:a::1:0", "2001:db8:b::1:0");
        lab.wait_for_holders(old, Some("eth0"), &["w12"], LONG_TIMEOUT).await?;
        wait_until_served(&lab, "web", &[old]).await?;
        wait_until_served(&lab, "pinned", &["2001:db8:a::1:7"]).await?;

        assign_prefix(&lab, "a", 0).await?;
        assign_prefix(&lab, "b", 3600).await?;
        assert_stays("the old address answers", Duration::from_secs(5), async || {
            check_http(&lab, old).await
        })
        .await?;
        wait_until_served(&lab, "web", &[new, old]).await?;
        wait_until_served(&lab, "pinned", &["2001:db8:b::1:7", "2001:db8:a::1:7"]).await?;
        for ip in [old, new] {
            lab.wait_for_holders(ip, Some("eth0"), &["w12"], LONG_TIMEOUT).await?;
        }

        product.allocator.kill().await?;
        lab.start_allocator().await?;
        wait_until_served(&lab, "web", &[new]).await?;
        wait_until_served(&lab, "pinned", &["2001:db8:b::1:7"]).await?;
        lab.wait_for_holders(old, None, &[], LONG_TIMEOUT).await?;

        // The order is the other way round: the deprecation alone causes the change.
        assign_prefix(&lab, "c", 3600).await?;
        assert_stays("the prefix stays", Duration::from_secs(5), async || {
            wait_until_served(&lab, "web", &[new]).await
        })
        .await?;
        assign_prefix(&lab, "b", 0).await?;
        lab.wait_for_holders("2001:db8:c::1:0", Some("eth0"), &["w12"], LONG_TIMEOUT / 2)
            .await
    })
}

/// Replies to router solicitations with `2001:db8:NET::/64`, as the router. Sends nothing unsolicited, and never
/// returns.
async fn answer_solicitations(lab: &Lab, net: &Cell<u16>) -> Result<()> {
    lab.exec("router", "ip address replace fe80::fe/64 dev eth0 nodad".split(' '))
        .await?;
    let (socket, link) = lab.in_netns("router", || {
        let socket = socket(
            AddressFamily::Inet6,
            SockType::Raw,
            SockFlag::SOCK_NONBLOCK,
            SockProtocol::IcmpV6,
        )?;
        anyhow::Ok((socket, nix::net::if_::if_nametoindex("eth0")?))
    })??;
    let socket = tokio::net::UdpSocket::from_std(socket.into())?;
    let all_nodes = SocketAddrV6::new("ff02::1".parse()?, 0, 0, link);

    loop {
        let mut kind = [0];
        socket.recv(&mut kind).await?;
        if kind == [133] {
            let option = [3, 4, 64, 0xc0, 0, 0, 28, 32, 0, 0, 14, 16, 0, 0, 0, 0];
            let prefix = Ipv6Addr::new(0x2001, 0xdb8, net.get(), 0, 0, 0, 0, 0).octets();
            let advertisement = [&[134][..], &[0; 15], &option, &prefix].concat();
            socket.send_to(&advertisement, all_nodes).await?;
        }
    }
}

/// RFC 8978: the router restarts with a new prefix, and does not deprecate the old one.
#[test]
fn services_leave_unadvertised_prefix() -> Result<()> {
    Lab::run(options_with_nodes(1), async |lab| {
        let add_prefix = async |net: &str| {
            let command =
                format!("ip address add 2001:db8:{net}::1/64 dev eth0 nodad valid_lft 7200 preferred_lft 3600");
            lab.exec("m", command.split(' ')).await
        };

        let net = Cell::new(0xa);
        let test = async {
            lab.install().await?;
            add_prefix("a").await?;
            lab.start_product().await?;
            add_group(&lab, "default", json!({"local": {"v6pool": {"pool": "::1:0/112"}}})).await?;
            add_service(&lab, "web", &["IPv6"], &[]).await?;
            lab.wait_for_holders("2001:db8:a::1:0", Some("eth0"), &["m"], LONG_TIMEOUT)
                .await?;

            net.set(0xb);
            add_prefix("b").await?;
            lab.wait_for_holders("2001:db8:b::1:0", Some("eth0"), &["m"], LONG_TIMEOUT)
                .await
        };

        tokio::select! {
            result = test => result,
            result = answer_solicitations(&lab, &net) => result,
        }
    })
}
