//! Reads the Calico and Cilium settings that affect Services. With some settings, these plugins pick one of a node's
//! addresses as its IP, and may pick a VIP.

use std::net::Ipv4Addr;

use crds::Family;
use decisions::placement::calico::CalicoDaemonSet;
pub use decisions::placement::calico::CalicoDetection;
use ipnet::IpNet;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::Api;
use kube::{Client, ResourceExt};

use super::api_client::{get_object, list_by_field, list_newest_version, object_key};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NetworkPlugins {
    pub calico: Vec<CalicoDetection>,
    /// Whether Calico has a `BGPPeer`, to which it may advertise routed VIPs.
    pub has_calico_peers: bool,
    /// The IP families for which Cilium uses eBPF masquerading. Each comes with the name of the `ConfigMap` that
    /// enables it, such as `kube-system/cilium-config`.
    pub cilium_masquerade: Vec<(Family, String)>,
    /// Cilium's `loadBalancer.mode`, or `None` unless Cilium's kube-proxy replacement is enabled.
    pub cilium_mode: Option<String>,
    /// Cilium's `nodePort.addresses`. If there are none, Cilium chooses the addresses that serve node ports.
    pub cilium_node_port_networks: Vec<IpNet>,
}

/// Returns the IP families for which Cilium's `ConfigMap` enables eBPF masquerading, each with the `ConfigMap`'s name.
pub fn ebpf_masquerade(config: &ConfigMap) -> Vec<(Family, String)> {
    let value = |key: &str| config.data.as_ref()?.get(key).map(|value| value == "true");
    let masqueraded = [(Family::V4, "ipv4", true), (Family::V6, "ipv6", false)]
        .into_iter()
        .filter(|(_, name, is_default)| {
            value("enable-bpf-masquerade") == Some(true)
                && value(&format!("enable-{name}")).unwrap_or(*is_default)
                && value(&format!("enable-{name}-masquerade")) != Some(false)
        });
    masqueraded.map(|(family, ..)| (family, object_key(config))).collect()
}

/// Whether Cilium counts an IPv4 address as public. Cilium prefers a public address to a private one on the same
/// interface.
pub(crate) fn is_public_for_cilium(ip: Ipv4Addr) -> bool {
    let is_reserved = matches!(
        ip.octets(),
        [0, ..] | [100, 64..=127, ..] | [192, 0, 0, _] | [198, 18..=19, ..]
    );
    let is_special = ip.is_loopback() || ip.is_link_local() || ip.is_documentation() || ip.is_multicast();
    !(ip.is_private() || is_reserved || is_special)
}

/// The mode of Cilium's load balancer, such as `snat` or `dsr`, if Cilium replaces kube-proxy.
pub fn load_balancer_mode(config: &ConfigMap) -> Option<String> {
    let data = config.data.as_ref()?;
    let is_replacement = data.get("kube-proxy-replacement")? == "true";
    is_replacement.then(|| data.get("bpf-lb-mode").map_or("snat", String::as_str).to_owned())
}

/// Returns the networks in which Cilium serves node ports on every address of a node.
pub fn node_port_networks(config: &ConfigMap) -> Vec<IpNet> {
    let list = config.data.iter().filter_map(|data| data.get("nodeport-addresses"));
    let networks = list.flat_map(|list| list.split([',', ' ']));
    networks.filter_map(|network| network.parse().ok()).collect()
}

pub(crate) async fn read_network_plugins(client: &Client) -> kube::Result<NetworkPlugins> {
    let (calico, cilium) = tokio::try_join!(
        list_by_field::<CalicoDaemonSet>(client, "metadata.name", "calico-node"),
        list_by_field::<DaemonSet>(client, "metadata.name", "cilium"),
    )?;

    let cilium_config = match cilium.first().and_then(ResourceExt::namespace) {
        Some(namespace) => get_object(Api::namespaced(client.clone(), &namespace), "cilium-config").await?,
        None => None,
    };
    let cilium_mode = cilium_config.as_ref().and_then(load_balancer_mode);

    Ok(NetworkPlugins {
        has_calico_peers: !calico.is_empty() && has_calico_peers(client).await,
        calico: calico.iter().flat_map(CalicoDetection::from_daemonset).collect(),
        cilium_masquerade: cilium_config.iter().flat_map(ebpf_masquerade).collect(),
        cilium_mode,
        cilium_node_port_networks: cilium_config.iter().flat_map(node_port_networks).collect(),
    })
}

/// Returns false if the user may not list the peers.
async fn has_calico_peers(client: &Client) -> bool {
    let peers = list_newest_version(client, "crd.projectcalico.org", &["v1"], "BGPPeer", "").await;
    peers.is_ok_and(|(_, peers)| !peers.is_empty())
}
