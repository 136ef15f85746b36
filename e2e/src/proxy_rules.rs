//! Waits for the kube-proxies of all nodes. One response shows one working path, but forwarding uses every node.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};

use crate::lab::{Lab, ProxyMode};
use crate::wait::wait_until;

const SYNC_TIMEOUT: Duration = Duration::from_mins(1);

impl Lab {
    /// Waits until the rules of each node's kube-proxy pass a check.
    pub async fn wait_for_proxy_rules(&self, description: &str, check: impl Fn(&str) -> bool) -> Result<()> {
        wait_until(&format!("each kube-proxy {description}"), SYNC_TIMEOUT, async || {
            for (node, rules) in self.read_proxy_rules().await? {
                ensure!(check(&rules), "that of {node} does not");
            }
            Ok(())
        })
        .await
    }

    /// Waits until all kube-proxies send an address to Pods, if one of them does. Call it once the address responds.
    pub async fn wait_for_proxies(&self, ip: IpAddr) -> Result<()> {
        wait_until(&format!("each kube-proxy serves {ip}"), SYNC_TIMEOUT, async || {
            let rules = self.read_proxy_rules().await?;
            let lagging: Vec<_> = rules
                .iter()
                .filter(|(_, rules)| !has_external_rule(rules, ip))
                .map(|(node, _)| node)
                .collect();
            ensure!(lagging.is_empty() || lagging.len() == rules.len(), "{lagging:?} do not");
            Ok(())
        })
        .await
    }

    /// The rules of both families on each node. Leaves out nodes whose kube-proxy or rules a test has removed.
    async fn read_proxy_rules(&self) -> Result<Vec<(&str, String)>> {
        let script = match self.proxy_mode() {
            ProxyMode::Nftables => "nft list table ip kube-proxy; nft list table ip6 kube-proxy",
            ProxyMode::Iptables => "iptables-save; ip6tables-save",
            ProxyMode::None => return Ok(Vec::new()),
        };

        let mut all_rules = Vec::new();
        for node in self.nodes().iter().filter(|node| self.has_proxy(node)) {
            let rules = self.try_exec(&node.ns, ["sh", "-c", script]).await?.stdout;
            if rules.contains("default/kubernetes") {
                all_rules.push((node.ns.as_str(), rules));
            }
        }
        Ok(all_rules)
    }
}

/// Whether the rules lead an external address to its Service. kube-proxy writes that rule once it knows a Pod.
fn has_external_rule(rules: &str, ip: IpAddr) -> bool {
    let (element, destination) = (format!("{ip} . "), format!("-A KUBE-SERVICES -d {ip}/"));
    rules.lines().any(|line| {
        let line = line.trim_start().trim_start_matches("elements = { ");
        (line.starts_with(&element) && line.contains("goto external-"))
            || (line.starts_with(&destination) && line.contains("loadbalancer IP"))
    })
}
