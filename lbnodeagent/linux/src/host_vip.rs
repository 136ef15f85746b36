//! Handles the case in which the agent's own host address is a VIP. This happens if the kubelet had mistaken a VIP for
//! the node IP when it started the agent.
//!
//! The agent gossips from that address, so the members lose contact with it when the VIP leaves the node. The agent
//! would still answer their probes, and keep its share of the VIPs. The agent therefore exits, and the kubelet restarts
//! it with another address.

use std::net::IpAddr;

use crate::kernel::{KernelClient, KernelError};

/// Waits until the VIP `host` is removed from this node. If `host` isn't a VIP on this node, this only returns if there
/// is an error.
pub async fn wait_for_removal(host: IpAddr) -> Result<(), KernelError> {
    let kernel = KernelClient::connect()?;
    if !has_vip(&kernel, host).await? {
        drop(kernel);
        return std::future::pending().await;
    }

    while has_vip(&kernel, host).await? {
        kernel.changed().await;
    }
    Ok(())
}

async fn has_vip(kernel: &KernelClient, ip: IpAddr) -> Result<bool, KernelError> {
    let snapshot = kernel.snapshot().await?;
    Ok(snapshot.managed_addresses().any(|address| address.ip == ip))
}
