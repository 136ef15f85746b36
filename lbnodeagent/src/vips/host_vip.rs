//! An agent whose host address is a VIP, because the kubelet had taken one when it started the agent.
//!
//! The gossip announces that address, so members lose the agent when the VIP leaves the node. The agent would still
//! reply to their probes, and keep its share of the elections. So it stops, and the kubelet gives it another address.

use std::net::IpAddr;

use super::kernel::{KernelClient, KernelError};

/// Resolves when `host` has left this node, if it is a VIP now. Otherwise it never resolves, unless it fails.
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
