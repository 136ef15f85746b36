//! Beside Cilium, a veth pair replaces the real dummy link for routed VIPs. `make cilium` checks that Cilium serves no
//! node ports on such a link.

use anyhow::{Result, ensure};
use e2e::guest_vm::{self, GuestUplink, GuestVm};
use e2e::{Lab, SpeakerConfig, SpeakerKind, join_manifests, wait_until};

use super::{ROUTED_VIP_PAIR, dual_stack_groups, pinned_service, wait_for_guest_address, web_pods};
use crate::fixtures::{VERY_LONG_TIMEOUT, options_with_nodes, wait_for_http, wait_for_next_hop_count};

/// Waits until the guest serves the routed VIPs from a link of this kind, and its BIRD advertises them.
async fn wait_for_routed_vips(lab: &Lab, guest: &GuestVm, kind: &str) -> Result<()> {
    wait_until(&format!("kube-lb0 is a {kind} link"), VERY_LONG_TIMEOUT, async || {
        let link = guest.run("ip -details link show kube-lb0").await?;
        ensure!(link.contains(&format!(" {kind} ")) && link.contains("NOARP"), "{link}");
        Ok(())
    })
    .await?;

    for (vip, length) in ROUTED_VIP_PAIR.into_iter().zip([32, 128]) {
        let prefix = format!("{vip}/{length}");
        wait_for_guest_address(guest, "kube-lb0", &prefix).await?;
        wait_for_next_hop_count(lab, &prefix, 1, VERY_LONG_TIMEOUT).await?;
        wait_for_http(lab, "outside", vip, VERY_LONG_TIMEOUT).await?;
    }
    Ok(())
}

#[test]
#[ignore = "needs QEMU: make vm"]
fn routed_vips_move_to_a_veth_pair_when_cilium_starts() -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        lab.install().await?;
        lab.start_product().await?;
        let guest = lab.start_guest(GuestUplink::Nic).await?;
        let service = pinned_service("routed-pair", "routed", &ROUTED_VIP_PAIR);
        lab.apply(&join_manifests(&[&dual_stack_groups(), &web_pods(), &service]))
            .await?;
        let config =
            SpeakerConfig::from_file("ebgp/router.conf")?.with_peers([("w12", guest_vm::IPV4, guest_vm::IPV6)]);
        let _router = lab.start_speaker(SpeakerKind::Frr, "router", &config).await?;
        wait_for_routed_vips(&lab, &guest, "dummy").await?;

        guest
            .run("ip link add cilium_host type veth peer name cilium_net")
            .await?;
        wait_for_routed_vips(&lab, &guest, "veth").await?;
        lab.check_processes()
    })
}
