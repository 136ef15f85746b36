//! A hidden IPv6 VIP on the real dummy driver, served by IPVS.

use anyhow::{Result, ensure};
use crds::lbnodeagent::HIDDEN_INTERFACE;
use e2e::guest_vm::{self, GuestUplink, GuestVm};
use e2e::{Lab, join_manifests, wait_until};

use super::{GUEST_VIP_PAIR, dual_stack_groups, pinned_service, wait_for_dsr, wait_for_guest_address, web_pods};
use crate::fixtures::calico::{FIRST_FOUND, annotate_real_ips, apply_calico_node};
use crate::fixtures::{VERY_LONG_TIMEOUT, exclude_node, include_node, options_with_nodes, wait_for_http};
use crate::ports::wait_for_open_ports;
use crate::vlan::site::{check_sessions, connect};

const VIP: &str = GUEST_VIP_PAIR[1];

/// Waits until the guest has the VIP only on `interface`, and a client without a neighbour entry finds it there or not.
async fn wait_for_link(lab: &Lab, guest: &GuestVm, interface: &str) -> Result<()> {
    wait_for_guest_address(guest, interface, &format!("{VIP}/128")).await?;
    wait_until("the client resolves the VIP", VERY_LONG_TIMEOUT, async || {
        let addresses = guest.run(&format!("ip -oneline address show to {VIP}")).await?;
        ensure!(addresses.matches("inet6").count() == 1, "{addresses}");

        lab.exec("client", ["ip", "-6", "neighbour", "flush", "to", VIP])
            .await?;
        connect(lab, "client", VIP)?;
        let entry = lab.exec("client", ["ip", "-6", "neighbour", "show", VIP]).await?;
        ensure!(
            entry.contains(guest_vm::MAC) == (interface == HIDDEN_INTERFACE),
            "{entry}"
        );
        Ok(())
    })
    .await
}

#[test]
#[ignore = "needs QEMU: make vm"]
fn ipvs_node_serves_an_anycast_vip() -> Result<()> {
    Lab::run(options_with_nodes(2), async |lab| {
        lab.install().await?;
        annotate_real_ips(&lab).await?;
        apply_calico_node(&lab, FIRST_FOUND).await?;
        lab.start_product().await?;
        let guest = lab.start_guest(GuestUplink::Nic).await?;
        let service = pinned_service("guests-pair", "local", &GUEST_VIP_PAIR);
        lab.apply(&join_manifests(&[&dual_stack_groups(), &web_pods(), &service]))
            .await?;

        wait_for_http(&lab, "client", VIP, VERY_LONG_TIMEOUT).await?;
        wait_for_link(&lab, &guest, HIDDEN_INTERFACE).await?;
        let link = guest.run(&format!("ip -details link show {HIDDEN_INTERFACE}")).await?;
        ensure!(link.contains("state DOWN") && link.contains(" dummy "), "{link}");
        wait_for_open_ports(&lab, &[VIP], &[80, 7934, 10256], &[80]).await?;
        wait_for_dsr(&lab).await?;
        let mut sessions = connect(&lab, "client", VIP)?;

        exclude_node(&lab, guest_vm::NAME).await?;
        wait_for_link(&lab, &guest, "kube-ipvs0").await?;
        check_sessions(&mut sessions)?;
        include_node(&lab, guest_vm::NAME).await?;
        wait_for_link(&lab, &guest, HIDDEN_INTERFACE).await?;
        check_sessions(&mut sessions)
    })
}
