//! Reads from a Node whether its distribution needs hidden VIPs. The agent and the plugin both use these rules.

use std::collections::BTreeMap;

/// The label that MicroK8s gives to its Nodes.
pub const MICROK8S_LABEL: &str = "microk8s.io/cluster";
/// The tunnel that Talos's `KubeSpan` feature creates between nodes.
pub const KUBESPAN_INTERFACE: &str = "kubespan";
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// A JSON list with the flags from k3s's configuration files, followed by those from its command line.
const K3S_ARGUMENTS_ANNOTATION: &str = "k3s.io/node-args";

/// Whether a Node with this `status.nodeInfo.osImage` runs Talos.
pub fn is_talos_image(os_image: &str) -> bool {
    os_image.starts_with("Talos")
}

/// Whether a Node with these labels belongs to the control plane. On Talos, such a node runs etcd.
pub fn has_control_plane_label(labels: &BTreeMap<String, String>) -> bool {
    labels.contains_key(CONTROL_PLANE_LABEL)
}

/// The interface from which k3s takes the node IP, which is its `--flannel-iface` unless it also has `--node-ip`. k3s
/// refuses to start if that interface has a second IPv4 address. Neither flag can come from an environment variable.
pub fn k3s_node_ip_interface(annotations: &BTreeMap<String, String>) -> Option<String> {
    let arguments: Vec<String> = serde_json::from_str(annotations.get(K3S_ARGUMENTS_ANNOTATION)?).ok()?;

    let mut interface = None;
    for (position, argument) in arguments.iter().enumerate() {
        let next = arguments.get(position + 1).map(String::as_str);
        let (flag, value) = argument
            .split_once('=')
            .map_or((argument.as_str(), next), |(flag, value)| (flag, Some(value)));
        match flag {
            "--node-ip" | "-node-ip" | "--i" | "-i" => return None,
            "--flannel-iface" | "-flannel-iface" => interface = value,
            _ => {}
        }
    }
    interface.filter(|name| !name.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k3s_uses_its_last_flannel_interface_unless_it_has_a_node_ip() {
        for (arguments, expected) in [
            (r#"["server"]"#, None),
            (r#"["server","--flannel-iface","eth1"]"#, Some("eth1")),
            (
                r#"["agent","-flannel-iface=eth1","--node-external-ip","192.0.2.1"]"#,
                Some("eth1"),
            ),
            (
                r#"["agent","--flannel-iface","eth1","--flannel-iface","eth2"]"#,
                Some("eth2"),
            ),
            (r#"["agent","--flannel-iface","eth1","--flannel-iface",""]"#, None),
            (r#"["agent","--node-ip","10.0.0.1","--flannel-iface","eth1"]"#, None),
            (r#"["agent","--flannel-iface","eth1","-i=10.0.0.1"]"#, None),
            // The kubelet's own flag doesn't stop k3s from reading the interface.
            (
                r#"["agent","--flannel-iface","eth1","--kubelet-arg","node-ip=0.0.0.0"]"#,
                Some("eth1"),
            ),
            (r#"["agent","--flannel-iface"]"#, None),
            ("--flannel-iface eth1", None),
        ] {
            let annotations = [(K3S_ARGUMENTS_ANNOTATION.to_owned(), arguments.to_owned())].into();
            assert_eq!(k3s_node_ip_interface(&annotations).as_deref(), expected, "{arguments}");
        }
    }
}
