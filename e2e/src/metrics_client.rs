//! Reads the programs' metrics and state on port 7472, with the credentials that the default installation requires.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result};
use crds::LBNode;
use crds::state::{AgentState, KEY_HEADER, PATH};
use kube::api::{Api, ListParams};

use crate::lab::Lab;
use crate::names::{METRICS_TOKEN, NAMESPACE};
use crate::sandbox::ROOT;

const METRICS_PORT: u16 = 7472;
const CURL_HANDSHAKE_FAILED: i32 = 35;

impl Lab {
    /// Fetches the metrics of the program at `host` from a namespace, within 5 s.
    pub async fn scrape(&self, ns: &str, host: impl Into<IpAddr>) -> Result<String> {
        let header = format!("Authorization: Bearer {METRICS_TOKEN}");
        self.get_protected(ns, host.into(), "/metrics", &header).await
    }

    /// Fetches the metrics of a node's agent, on that node.
    pub async fn agent_metrics(&self, node: &str) -> Result<String> {
        let node = self.node(node)?;
        self.scrape(&node.ns, node.ipv4).await
    }

    /// Fetches the state of the agent at `host`, with the key that the agents publish.
    pub async fn agent_state(&self, host: impl Into<IpAddr>) -> Result<AgentState> {
        let lbnodes = Api::<LBNode>::namespaced(self.client(), NAMESPACE);
        let lbnodes = lbnodes.list(&ListParams::default()).await?;
        let key = lbnodes.into_iter().find_map(|lbnode| lbnode.status?.state_key);
        let key = key.unwrap_or_default();
        let header = format!("{KEY_HEADER}: {key}");
        let text = self.get_protected(ROOT, host.into(), PATH, &header).await?;
        serde_json::from_str(&text).context("parsing the state")
    }

    /// Uses plain HTTP if the program was started without TLS.
    async fn get_protected(&self, ns: &str, host: IpAddr, path: &str, header: &str) -> Result<String> {
        let server = SocketAddr::new(host, METRICS_PORT);
        let url = format!("https://{server}{path}");
        let options = "curl --silent --show-error --fail --insecure --max-time 5 --header";
        let output = self.try_exec(ns, options.split(' ').chain([header, &url])).await?;
        if output.status.code() == Some(CURL_HANDSHAKE_FAILED) {
            return self.curl(ns, &format!("http://{server}{path}")).await;
        }
        output.into_stdout()
    }
}
