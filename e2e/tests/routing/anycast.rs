//! Two clusters announce one address: anycast, with a core that spreads over both sites.

use std::collections::BTreeSet;
use std::net::IpAddr;

use anyhow::{Context, Result, ensure};
use e2e::{Lab, LabOptions, SpeakerConfig, SpeakerKind, wait_until};

use super::cluster::{VIP, VIP6, apply_services};
use crate::fixtures::WAIT_TIMEOUT;

/// A site: its router's addresses towards the core, and the core's towards it.
struct AnycastSite {
    router: [&'static str; 2],
    core: [&'static str; 2],
}

const FIRST_SITE: AnycastSite = AnycastSite {
    router: ["172.31.0.1", "fd00:172:31::1"],
    core: ["172.31.0.2", "fd00:172:31::2"],
};
const SECOND_SITE: AnycastSite = AnycastSite {
    router: ["172.31.3.1", "fd00:172:31:3::1"],
    core: ["172.31.3.2", "fd00:172:31:3::2"],
};

/// Brings up a site's cluster and its router, and returns the names of its Pods.
async fn start_site(lab: &Lab, site: &AnycastSite) -> Result<BTreeSet<String>> {
    lab.install().await?;
    lab.start_product().await?;
    apply_services(lab).await?;

    let config = SpeakerConfig::from_file("anycast/site.conf")?
        .with_value("ROUTER_ID", site.router[0])
        .with_value("CORE_IPV4", site.core[0])
        .with_value("CORE_IPV6", site.core[1]);
    lab.start_speaker(SpeakerKind::Frr, "router", &config).await?;
    for ns in ["w11", "w12"] {
        let config = SpeakerConfig::from_file("ebgp/node-bird.conf")?.for_node(lab.node(ns)?);
        lab.start_speaker(SpeakerKind::Bird, ns, &config).await?;
    }

    let pods = lab.wait_for_ready_pods("web", "app=web", lab.nodes().len()).await?;
    let names = pods.into_iter().filter_map(|pod| pod.metadata.name);
    Ok(names.map(|name| format!("web/{name}")).collect())
}

/// Connects the core, which is the first lab's `outside`, to the second lab's router. That router loses its own
/// `outside`.
async fn connect_sites(first: &Lab, second: &Lab) -> Result<()> {
    second.connect_to_lab(("router", "core"), first, ("outside", "site2"))?;
    for (lab, ns, commands) in [
        (
            second,
            "router",
            "link del outside\n\
             addr add 172.31.3.1/24 dev core\naddr add fd00:172:31:3::1/64 dev core nodad\nlink set core up\n\
             route add 172.31.0.0/24 via 172.31.3.2\nroute add fd00:172:31::/64 via fd00:172:31:3::2\n",
        ),
        (
            first,
            "outside",
            "addr add 172.31.3.2/24 dev site2\naddr add fd00:172:31:3::2/64 dev site2 nodad\nlink set site2 up\n",
        ),
        (
            first,
            "router",
            "route add 172.31.3.0/24 via 172.31.0.2\nroute add fd00:172:31:3::/64 via fd00:172:31::2\n",
        ),
    ] {
        let script = format!("ip -batch - <<'END'\n{commands}END");
        lab.exec(ns, ["sh", "-c", &script]).await?;
    }

    let settings = "for family in ipv4 ipv6; do echo 1 >/proc/sys/net/$family/fib_multipath_hash_policy; done\n\
                    echo 0 >/proc/sys/net/ipv4/conf/all/rp_filter";
    first.exec("outside", ["sh", "-c", settings]).await.map(drop)
}

/// Waits until the core sends the address to these sites.
async fn wait_for_core_routes(first: &Lab, sites: &[AnycastSite]) -> Result<()> {
    let routers: Vec<IpAddr> = sites
        .iter()
        .map(|site| site.router[0].parse())
        .collect::<Result<_, _>>()?;
    wait_until("the core has the sites for next hops", WAIT_TIMEOUT, async || {
        let hops = first.next_hops("outside", &format!("{VIP}/32")).await?;
        ensure!(hops == routers, "{hops:?}, not {routers:?}");
        // Next hops of IPv6 are link-local.
        let hops = first.next_hops("outside", &format!("{VIP6}/128")).await?;
        ensure!(hops.len() == routers.len(), "{hops:?}");
        Ok(())
    })
    .await
}

/// The Pods that respond to requests from many source ports.
async fn answering_pods(first: &Lab) -> Result<BTreeSet<String>> {
    let mut pods = BTreeSet::new();
    for vip in [VIP.to_owned(), format!("[{VIP6}]")] {
        for _ in 0..60 {
            pods.insert(first.http_get("outside", &format!("http://{vip}/")).await?.pod);
        }
    }
    Ok(pods)
}

#[test]
fn two_clusters_announce_one_address() -> Result<()> {
    let options = |site: usize| LabOptions {
        name: Some(format!("two_clusters_announce_one_address-{site}")),
        ..LabOptions::default()
    };
    Lab::run(options(1), async |first| {
        let first_pods = start_site(&first, &FIRST_SITE).await?;
        // From here on this thread is in the second lab's network. It reaches the first lab only through its hosts.
        let run_second_site = move || {
            Lab::run(options(2), async |second| {
                connect_sites(&first, &second).await?;
                first
                    .start_speaker(
                        SpeakerKind::Frr,
                        "outside",
                        &SpeakerConfig::from_file("anycast/core.conf")?,
                    )
                    .await?;
                let second_pods = start_site(&second, &SECOND_SITE).await?;

                wait_for_core_routes(&first, &[FIRST_SITE, SECOND_SITE]).await?;
                let expected: BTreeSet<_> = first_pods.union(&second_pods).cloned().collect();
                let answered = answering_pods(&first).await?;
                ensure!(
                    answered == expected,
                    "of both sites' {expected:?} answered {answered:?}"
                );

                second.kubectl(["delete", "service", "exact", "-n", "web"]).await?;
                wait_for_core_routes(&first, &[FIRST_SITE]).await?;
                let answered = answering_pods(&first).await?;
                ensure!(
                    answered == first_pods,
                    "of the first site's {first_pods:?} answered {answered:?}"
                );
                Ok(())
            })
        };
        tokio::task::spawn_blocking(run_second_site).await?.context("two sites")
    })
}
