//! Codes for the installation and its components.

codes! {
    PLB101 Error [NoAddress] "the API server has no ServiceGroups"
        "The purelb.io CRDs are missing. Either nothing is installed, or the CRDs were deleted, which also deletes \
         all ServiceGroups and LBNodeAgents."
        "`kubectl get crd servicegroups.purelb.io`"
        "[Install](install.md) the load balancer. If it was installed before, apply the CRDs and your ServiceGroups \
         again.";
    PLB102 Error [NoAddress] "no allocator is active"
        "The allocators elect a leader with the `purelb-allocator` Lease. The Lease has no holder, or is no longer \
         being renewed. Existing Services keep their addresses, but no addresses are assigned or released."
        "`kubectl get pods -n purelb -l component=allocator` and `kubectl get lease -n purelb purelb-allocator -o yaml`"
        "Check the allocator Pods' logs and events. If there are no Pods, check the `allocator` Deployment.";
    PLB103 Error [NoAddress, NotAnnounced] "a load balancer Pod does not start"
        "The message gives the reason: the Pod cannot be scheduled, the image cannot be pulled, or the container \
         exits at startup."
        "`kubectl describe pod -n purelb POD` and `kubectl logs -n purelb POD --previous`"
        "For `ErrImagePull` and `ImagePullBackOff`, import the image on the node or correct `image.repository`. For \
         `CrashLoopBackOff`, the last lines of the log name the cause. For a taint, remove it or set \
         `allocator.tolerations`.";
    PLB104 Error [NotAnnounced] "a node has no working agent"
        "Each agent updates the LBNode of its node once a minute. This one never did, has stopped, or has missed an \
         update. If it is down, other nodes take over its local VIPs. The node can keep advertising its \
         routed VIPs until you run `ip address flush dev kube-lb0` there."
        "`kubectl get lbnodes -n purelb` and `kubectl get pods -n purelb -l component=lbnodeagent -o wide`"
        "Check whether the node is up and reaches the API server, then look at the agent's Pod there. If there is no \
         Pod, `kubectl describe daemonset lbnodeagent -n purelb` says why. If Pod Security rejects it, give the \
         namespace the label `pod-security.kubernetes.io/enforce=privileged`.";
    PLB105 Warning [] "agents of different versions are running"
        "This is normal for a few minutes during an upgrade."
        "`kubectl purelb version` and `kubectl rollout status daemonset/lbnodeagent -n purelb`"
        "If the rollout is stuck, check the Pod that is not ready.";
    PLB106 Warning [] "another load balancer is in the cluster"
        "Two controllers that handle the same Service overwrite each other's address."
        "The message names the workload by which the other load balancer was recognised."
        "First [take over its Services](migrate.md), which would otherwise lose their addresses. Then remove the \
         other load balancer, or limit it to Services of its own class.";
    PLB107 Error [] "the Kubernetes version is too old"
        "The CRDs require Kubernetes 1.31 or later."
        "`kubectl version`"
        "Upgrade Kubernetes.";
    PLB108 Warning [] "installing removes PureLB's BGP speaker"
        "PureLB runs k8gobgp in the DaemonSet `lbnodeagent`, and an installation replaces that DaemonSet. Then all \
         routers lose the routes to routed addresses, unless another routing daemon announces them."
        "`kubectl get configs.bgp.purelb.io -A`"
        "Run `kubectl purelb import purelb --values > bgp.yaml` and install with these values, or first set up your \
         own [routing daemon](routing-reference.md) to advertise the addresses on `kube-lb0`.";
    PLB109 Warning [] "the allocator does not take over an address that PureLB gave out"
        "The address is not in any ServiceGroup that the allocator reads, for example because its group was deleted. \
         The agents remove it from the nodes."
        "`kubectl purelb explain SERVICE`"
        "Create a ServiceGroup that contains the address before you install, or give the Service a new address.";
    PLB110 Warning [NoAddress, NotAnnounced] "a field of an object cannot be read"
        "The API server has stored a value that Bellwether cannot represent, such as a number above 4294967295. The \
         rest of the object is still used. Other objects are not affected."
        "`kubectl get events -A --field-selector reason=FieldUnreadable`"
        "Correct or remove the field that the message names.";
    PLB111 Note [] "another program announces the addresses"
        "The chart has `lbnodeagent.enabled=false`. The allocator assigns addresses, and the plugin cannot see whether \
         routers learn them."
        "Your router's routing table"
        "None, if [Calico](platform-guides.md#calico-without-agents) or [Cilium](platform-guides.md#cilium) announces the pools. \
         Otherwise install the agents.";
    PLB112 Error [] "PureLB's egress is in use"
        "Bellwether has no `Egress` or `ClusterEgress`. After an installation, their Pods no longer send from these \
         addresses, and the allocator can assign the addresses to Services."
        "`kubectl get egresses.purelb.io,clusteregresses.purelb.io -A`"
        "Keep PureLB if you need egress. Otherwise delete these objects, and turn egress off in PureLB before you \
         install, so that no node keeps its CNI plugin.";
    PLB113 Warning [] "an object uses a PureLB field that Bellwether does not support"
        "The field has no effect after an installation, and the API server rejects manifests that have it."
        "The message names the field. The reference lists [the missing ones](migration-reference.md#the-version-of-purelb)."
        "Remove the field from the object and from your manifests while PureLB still runs.";
    PLB114 Warning [] "a Service will move to its static IP"
        "PureLB has ignored an edit of the static IP, and Bellwether applies it."
        "`kubectl get service -n NAMESPACE NAME -o yaml`"
        "To keep the current address, request it before you install.";
    PLB120 Note [NotAnnounced] "a node no longer has an agent"
        "The DaemonSet's `nodeSelector`, affinity or tolerations now leave the node out. Its LBNode remains, so the \
         `PureLBAgentDown` alert fires."
        "`kubectl get daemonset lbnodeagent -n purelb -o wide`"
        "If that is intended, delete the LBNode. Otherwise, correct the node's labels or the chart's values.";
    PLB121 Warning [] "a node keeps VIPs without an agent"
        "The DaemonSet no longer selects the node. Its agent left the VIPs there, because a move would have broken \
         connections. They work until they expire after 15 minutes, and then another node takes over."
        "`kubectl purelb vips`"
        "Wait, or select the node again and [drain it](maintenance.md#drain-a-node) before you remove its agent.";
    PLB122 Warning [NotAnnounced, NoReply] "an agent's view of the cluster is outdated"
        "The agent's watch of Services or EndpointSlices is interrupted, so its VIPs and Pod list don't follow \
         changes. This is normal for about ten seconds after an API server restart."
        "`kubectl purelb logs`"
        "Fix the error in the message. If the agent's ServiceAccount was recreated, restart the agent.";
    PLB123 Note [] "a node's clock is off"
        "Its events have wrong times."
        "`timedatectl` on the node"
        "Enable NTP.";
}
