//! The code table. Never reuse the number of a deleted code, because scripts and old reports refer to it.
//!
//! Each entry has a name, a severity, the symptoms that the problem can cause, a title, optional properties, the cause,
//! a way to check it, and the fix.

#![allow(clippy::enum_glob_use, reason = "the table reads better without prefixes")]

use super::Check::*;
use super::CodeEntry;
use super::CodeProperty::*;
use crate::finding::severity::Severity;
use crate::view::Symptom::*;

macro_rules! codes {
    ($($name:ident $severity:ident [$($symptom:ident),*] $title:literal $([$($property:expr),*])?
       $cause:literal $check:literal $fix:literal;)*) => {
        /// A kind of finding.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[derive(serde::Serialize, strum::Display, strum::EnumIter, strum::EnumString)]
        pub enum FindingCode {
            $(#[doc = $title] $name,)*
        }

        impl FindingCode {
            pub const fn entry(self) -> &'static CodeEntry {
                match self {
                    $(Self::$name => &CodeEntry {
                        name: stringify!($name),
                        severity: Severity::$severity,
                        symptoms: &[$($symptom),*],
                        properties: &[$($($property),*)?],
                        title: $title,
                        cause: $cause,
                        how_to_check: $check,
                        fix: $fix,
                    },)*
                }
            }
        }
    };
}

codes! {
    // The installation and its components.
    PLB101 Error [NoAddress] "the API server has no ServiceGroups"
        [Fails(Allocator)]
        "The purelb.io CRDs are missing. Either nothing is installed, or the CRDs were deleted, which also deletes \
         all ServiceGroups and LBNodeAgents."
        "`kubectl get crd servicegroups.purelb.io`"
        "[Install](install.md) the load balancer. If it was installed before, apply the CRDs and your ServiceGroups \
         again.";
    PLB102 Error [NoAddress] "no allocator is active"
        [Fails(Allocator)]
        "The allocators elect a leader with the `purelb-allocator` Lease. The Lease has no holder, or is no longer \
         being renewed. Existing Services keep their addresses, but no addresses are assigned or released."
        "`kubectl get pods -n purelb -l component=allocator` and `kubectl get lease -n purelb purelb-allocator`"
        "Check the allocator Pods' logs and events. If there are no Pods, check the `allocator` Deployment.";
    PLB103 Error [NoAddress, NotAnnounced] "a load balancer Pod does not start"
        [NeedsSubject, Fails(Agents)]
        "The message gives the reason: the Pod cannot be scheduled, the image cannot be pulled, or the container \
         exits at startup."
        "`kubectl describe pod -n purelb POD` and `kubectl logs -n purelb POD --previous`"
        "For `ErrImagePull` and `ImagePullBackOff`, import the image on the node or correct `image.repository`. For \
         `CrashLoopBackOff`, the last lines of the log name the cause. For a taint, remove it or set \
         `allocator.tolerations`.";
    PLB104 Error [NotAnnounced] "a node has no working agent"
        [Fails(Agents), Fails(Gossip)]
        "Each agent updates the LBNode of its node once a minute. This one never did, has stopped, or has missed an \
         update. If it is down, other nodes take over its local VIPs. The node can keep advertising its \
         routed VIPs until you run `ip address flush dev kube-lb0` (or `dummy-lb0`) there."
        "`kubectl get lbnodes -n purelb` and `kubectl get pods -n purelb -l component=lbnodeagent -o wide`"
        "Check whether the node is up and reaches the API server, then look at the agent's Pod there. If there is no \
         Pod, `kubectl describe daemonset lbnodeagent -n purelb` says why. If Pod Security rejects it, give the \
         namespace the label `pod-security.kubernetes.io/enforce=privileged`.";
    PLB105 Warning [] "agents of different versions are running"
        [Fails(Agents)]
        "This is normal for a few minutes during an upgrade."
        "`kubectl purelb version` and `kubectl rollout status daemonset/lbnodeagent -n purelb`"
        "If the rollout is stuck, check the Pod that is not ready.";
    PLB106 Warning [] "another load balancer is in the cluster"
        [Fails(OtherBalancers)]
        "Two controllers that handle the same Service overwrite each other's address."
        "The message names the workload by which the other load balancer was recognised."
        "First [take over its Services](migrate.md), which would otherwise lose their addresses. Then remove the \
         other load balancer, or limit it to Services of its own class.";
    PLB107 Error [] "the Kubernetes version is too old"
        [Fails(KubernetesVersion)]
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
    PLB115 Warning [] "a Service of Kubernetes itself will become reachable"
        "A Service such as `kube-system/kube-dns` has the type `LoadBalancer` but no address. PureLB ignores it, and \
         Bellwether serves it like any other."
        "`kubectl get service -n NAMESPACE NAME`"
        "If it shouldn't be reachable from outside the cluster, change its type to `ClusterIP` first.";
    PLB116 Warning [] "a group's routes will become host routes"
        "Without `aggregation`, PureLB advertises a routed pool's whole subnet, and Bellwether advertises each VIP."
        "`kubectl purelb bgp routes`"
        "To keep the subnet's route, set `aggregation: default`. To accept host routes, set `/32` or `/128`.";
    PLB118 Warning [] "a Service's source ranges leave out an IP family"
        "kube-proxy alone admits every client in that family. Bellwether \
         [refuses those outside the cluster](services.md#allow-only-some-clients)."
        "`kubectl get service -n NAMESPACE NAME -o yaml`"
        "If outside clients use that address, add their ranges to `loadBalancerSourceRanges` first.";
    PLB119 Note [] "temporary objects remain"
        "The permissions for PureLB's agents, or the chart's hooks, are no longer needed."
        "The message names them."
        "Run the command in the message.";
    PLB120 Note [NotAnnounced] "a node no longer has an agent"
        "The node is drained and off, or the DaemonSet no longer selects it. Its LBNode remains, so the \
         `PureLBAgentDown` alert fires."
        "`kubectl get daemonset lbnodeagent -n purelb -o wide`"
        "If the agent won't return, delete the LBNode.";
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
        "It differs from the clock of the API server that the node uses, so events have wrong times."
        "`timedatectl` on the node and on the control plane nodes"
        "Enable NTP.";
    PLB124 Warning [] "a Service's source ranges annotation will be enforced"
        "kube-proxy ignores it, but Bellwether [drops other clients](services.md#allow-only-some-clients)."
        "`kubectl get service -n NAMESPACE NAME -o yaml`"
        "Check that it lists all clients, or remove it.";
    PLB125 Note [] "an upgrade may need preparation"
        "The agents are older than the plugin."
        "`kubectl purelb version`"
        "Follow the [upgrade steps](upgrading.md).";

    // Nodes and their agents.
    PLB201 Error [NotAnnounced, NoReply, RepliesLost, Answered] "agents do not receive gossip from each other"
        [Fails(Gossip)]
        "An agent that cannot reach any other agent announces every VIP it can, even if another node already does \
         (split brain). An agent that has just died is also reported, until its LBNode becomes stale."
        "The `MEMBERS` column of `kubectl purelb nodes`"
        "Open TCP and UDP port 7934 in the nodes' [firewall](firewall.md). All agents also need the same key, which is \
         in the Secret `purelb-memberlist`.";
    PLB202 Warning [NotAnnounced] "there is no LBNodeAgent"
        [Fails(AgentConfigs)]
        "The LBNodeAgent was deleted or pruned. Each node announces on its default route's interface."
        "`kubectl get lbnodeagents -A`"
        "Create the LBNodeAgent again. One without settings is enough: `spec: {local: {}}`.";
    PLB203 Error [NotAnnounced] "no LBNodeAgent applies to a node"
        [Fails(AgentConfigs)]
        "Each LBNodeAgent has a `nodeSelector`, and none selects this node, so the node announces nothing. If the \
         LBNodeAgent that applied was deleted, the node keeps its settings until its agent restarts."
        "`kubectl get lbnodeagents -n purelb` and `kubectl get node NODE --show-labels`"
        "Add the node's label to a `nodeSelector`, or create an LBNodeAgent without one.";
    PLB204 Warning [NotAnnounced] "an LBNodeAgent does not apply to any node"
        "No node has the labels of its `nodeSelector`, or another LBNodeAgent selects every node."
        "`kubectl get nodes --show-labels`"
        "Correct the `nodeSelector`, or delete the LBNodeAgent.";
    PLB205 Error [NotAnnounced] "an LBNodeAgent is invalid"
        [Fails(AgentConfigs)]
        "Its `nodeSelector` or its `localInterface` cannot be parsed. The nodes keep the last valid settings."
        "`kubectl describe lbnodeagent -n purelb NAME`"
        "Correct the field that the message names.";
    PLB206 Error [NotAnnounced, NoReply] "an agent reports a problem with its node"
        [Observed, Fails(AgentConfigs)]
        "Usually `localInterface` matches no interface on the node, or the node has no default route."
        "The `PROBLEM` column of `kubectl get lbnodes -n purelb`"
        "The message says what to change.";
    PLB207 Warning [NotAnnounced] "an LBNodeAgent is in the wrong namespace"
        "Only LBNodeAgents in the load balancer's namespace are read."
        "`kubectl get lbnodeagents -A`"
        "Create it in that namespace, and delete this one.";
    PLB208 Error [NotAnnounced] "all nodes are excluded"
        [Fails(AgentConfigs)]
        "Every node has the label `node.kubernetes.io/exclude-from-external-load-balancers` or a taint that marks it \
         for deletion, so no node announces addresses. kubeadm sets the label on control-plane nodes."
        "`kubectl get nodes -L node.kubernetes.io/exclude-from-external-load-balancers`"
        "Remove the label from some nodes: `kubectl label node NODE \
         node.kubernetes.io/exclude-from-external-load-balancers-`. Or set `ignoreExcludeLabel` in their LBNodeAgent.";
    PLB209 Error [NotAnnounced, NoPackets] "a BGP session is down"
        [Fails(BgpSessions)]
        "The neighbour doesn't learn this node's routed VIPs. If the node has none, this is a warning."
        "`kubectl purelb bgp sessions`"
        "Check the neighbour's address, the AS numbers and the password on both sides, and whether TCP port 179 is \
         open. See [routing](routing.md).";
    PLB210 Error [NotAnnounced, NoPackets] "a routing daemon does not answer its agent"
        [Fails(BgpSessions)]
        "If the node has no routed VIPs, this is a warning."
        "`kubectl purelb bgp sessions` shows the error."
        "Start the daemon, or correct `lbnodeagent.routingDaemon`.";
    PLB211 Warning [RepliesLost] "every node answers ARP for every address"
        [Fails(ProxyArp)]
        "kube-proxy is in IPVS mode and puts all addresses on an interface of each node. Without `strictARP` every \
         node answers for them, and clients reach the wrong one."
        "`kubectl get configmap -n kube-system kube-proxy -o yaml`"
        "Set `ipvs.strictARP: true` in that ConfigMap and restart kube-proxy.";
    PLB212 Warning [NotAnnounced] "another LBNodeAgent takes precedence on a node"
        "Several LBNodeAgents select the node equally well. The first by name applies."
        "`kubectl get lbnodeagents -n purelb`"
        "Change the `nodeSelector` of one of them.";
    PLB213 Warning [] "agents do not answer on UDP port 7935"
        "A firewall or a network policy drops the heartbeats between nodes. Failover still works, but can take longer."
        "The `PROBLEM` column of `kubectl get lbnodes -n purelb`"
        "Open UDP port 7935 between all nodes. See [the firewall](firewall.md).";
    // Without kube-proxy's rules, the node itself refuses or answers connections to its VIPs.
    PLB214 Error [Refused, NoReply, NoPackets, Answered] "kube-proxy or its replacement does not work on a node"
        [BreaksOwnedVips]
        "The proxy was running: it responded on its health port, or its rules are in the kernel. It has now been \
         unresponsive or unhealthy for 30 seconds, or its rules are gone. Connections to this node's VIPs can fail."
        "`kubectl get pods -n kube-system -o wide --field-selector spec.nodeName=NODE`"
        "Read the log of kube-proxy or Cilium on that node and restart it.";
    PLB215 Warning [] "the host or the network prevents direct server return (DSR)"
        "The node serves the connections that it receives, as with plain layer 2. Services still work, but their open \
         connections break if the node that owns their VIP dies."
        "`kubectl get lbnodes -n purelb -o wide`"
        "Fix the cause given in the message; [this table](dsr-reference.md#reasons) lists all causes. If \
         [excluded nodes](dsr-reference.md#excluded-nodes) can't reply to clients, give the ServiceGroups a \
         `nodeSelector` that leaves them out. To run without DSR, set `directServerReturn: false` in the \
         ServiceGroups.";
    PLB216 Warning [] "a node's flow table is full"
        "In the last minute, the node had no room to remember a forwarded connection. No connection breaks, but \
         uploads can slow down after a Pod change, and further UDP sessions don't use direct server return (DSR)."
        "The `purelb_lbnodeagent_flow_table_full` metric."
        "Spread the VIPs across more nodes, or set `directServerReturn: false` in the busiest ServiceGroup. See \
         [the limits](dsr-reference.md#flow-table).";
    PLB219 Warning [] "a node's own ports are exposed"
        "The agent cannot restrict VIPs to their Services' ports, so NodePorts and host daemons such as SSH are \
         reachable on them. Or Cilium serves NodePorts on a VIP, or a VLAN isn't isolated because Calico uses it. The \
         Services still work."
        "`nft list table ip purelb-ports` on the node"
        "The message says what to change. `openNodePorts: true` in a ServiceGroup accepts open ports on its addresses.";
    PLB220 Error [] "several nodes hold the control-plane VIP"
        "The `lbnodeagent api-address` instances on these nodes do not receive each other's messages, so each holds \
         the VIP (split brain). Connections to the API server can break."
        "`kubectl purelb ip ADDRESS`, and `curl http://NODE:7939/readyz` for each node"
        "Open UDP ports 7937 and 7938 between the nodes. Give all of them the same addresses and the same key.";
    PLB221 Warning [] "the CNI plugin can mistake a VIP for the node IP"
        "Calico and Cilium autodetect the node IP from the node's addresses, which include VIPs. Without a \
         ServiceGroup, the check assumes that Services will get addresses of all kinds."
        "The message names the object with the setting."
        "Change the setting before a Service gets such an address: see [Calico](platform-guides.md#calico) and \
         [Cilium](platform-guides.md#cilium).";
    PLB222 Error [NotAnnounced, NoReply] "a component uses a VIP as the node IP"
        "Calico, Flannel or the kubelet has chosen a VIP as the node IP. Other nodes send the traffic for this node \
         or its Pods there, where it is lost. The agent can then [withhold such \
         addresses](platforms.md#programs-that-choose-a-nodes-address) from its node."
        "`kubectl describe node NODE`: the InternalIP, and the annotations of Calico and Flannel"
        "The message names the setting. See [Calico](platform-guides.md#calico), [Talos](platform-guides.md#talos) and \
         [k3s](platform-guides.md#k3s).";
    PLB223 Error [NoReply, RepliesLost, NoPackets] "return traffic cannot leave through the pool's interface"
        [BreaksOwnedVips]
        "The range's gateway does not respond, hidden VIPs need a `gateway` because of `rp_filter`, the kernel \
         refuses the routes or ignores ARP (`arp_ignore`), or Cilium's kube-proxy replacement routes the return \
         traffic. Clients behind the gateway get no replies."
        "The `PROBLEM` column of `kubectl get lbnodes -n purelb`, and `ip neighbour show GATEWAY` on the node"
        "The message says what to change. See [a pool on a VLAN](vlan.md).";
    PLB224 Error [NotAnnounced, NoReply, RepliesLost, NoPackets] "a node cannot serve"
        "The node's link has no connectivity or is losing packets, its gateway is unreachable, or IP forwarding is \
         disabled or blocked. Its VIPs move to healthier nodes, if there are any."
        "The `PROBLEM` column of `kubectl get lbnodes -n purelb`"
        "The message says what to change. See [health checks](failover-reference.md#health-checks).";
    PLB226 Warning [] "the distribution needs a setting first"
        [HarmsOnApply]
        "The Nodes belong to a distribution whose defaults conflict with the installation or with a pool. The API does \
         not show these settings. A warning about a pool on Talos or MicroK8s ends when a Service has such an address."
        "`kubectl get nodes -o wide --show-labels` shows the distribution."
        "Follow the recipe for [k3s](platform-guides.md#k3s), [Talos](platform-guides.md#talos), \
         [MicroK8s](platform-guides.md#microk8s) or [OpenShift](platform-guides.md#openshift).";
    PLB227 Note [] "settings of the distribution were not checked"
        [HarmsOnApply]
        "Some clusters of this distribution need a setting that the API does not show, such as a firewall rule."
        "The message names the setting."
        "Follow [the recipe](platform-guides.md) for your distribution.";
    PLB228 Error [NotAnnounced, NoReply, RepliesLost, Answered] "several nodes have the same IP"
        [Fails(Gossip)]
        "Agents reach each other at their nodes' first InternalIP. By default, the kubelet takes it from the default \
         route's NIC, which has the same NAT address on every VirtualBox or Vagrant machine. Each agent then acts as \
         if it were alone (split brain)."
        "The `INTERNAL-IP` column of `kubectl get nodes -o wide`"
        "Start each kubelet (or k3s) with `--node-ip` set to its address in the network that the nodes share. Then run \
         `kubectl rollout restart daemonset/lbnodeagent -n purelb`.";
    PLB229 Warning [] "node subnets overlap but differ"
        "Nodes in one network have different netmasks. Direct server return (DSR) works only between nodes with the \
         same subnet, so some Pods may get no traffic."
        "`kubectl purelb nodes` lists the subnets of all nodes."
        "Give all nodes in the network the same netmask.";
    PLB230 Warning [NoReply, RepliesLost] "no node has an IPv6 default route"
        "Global IPv6 VIPs can't reply to clients outside the LAN."
        "`ip -6 route show default` on a node"
        "Add the route, or [set `accept_ra=2`](troubleshooting.md#only-ipv6-fails).";
    PLB231 Note [] "BFD is down on an established session"
        "Routing works, but the router is slow to notice a dead node."
        "`kubectl purelb bgp sessions`"
        "[Check the router](routers.md#bfd-stays-down), or remove `bfd: true`.";
    PLB232 Warning [] "a node exceeds a limit"
        "Part of its labels, addresses, subnets or Pods is ignored."
        "The `PROBLEM` column of `kubectl get lbnodes -n purelb`"
        "Stay within the [limits](limits.md).";
    PLB233 Warning [] "the tunnel between racks does not work"
        "New connections work, but open ones can break when routers move them to another rack."
        "The `PROBLEM` column of `kubectl get lbnodes -n purelb`"
        "Follow the message. See [racks](racks.md#if-the-tunnel-is-broken).";
    PLB234 Warning [] "the next drain or failover can break Services"
        "A node lacks a group's interface, subnet or BGP session, or Cilium would keep using a dead node's Pods."
        "`kubectl purelb nodes`"
        "Follow the message. Nodes with a taint, or outside the group's `nodeSelector`, aren't reported.";

    // ServiceGroups.
    PLB301 Error [NoAddress, NotAnnounced] "no node has the subnet of a local group"
        [Fails(Groups)]
        "Addresses of a `local` group are announced on an interface in their subnet. No node has one, so the group's \
         addresses are not announced. Also reported while a pool that specifies only host parts is waiting for the \
         nodes' IPv6 prefix."
        "`kubectl purelb nodes` lists the subnets of all nodes. Only interfaces that the LBNodeAgent selects \
         count: see its `localInterface` and `interfaces`."
        "Correct the range's `subnet`. Or set the group's `local.interface` to the nodes' interface in that \
         network: see [a pool on a VLAN](vlan.md). Or make the group `remote`.";
    PLB302 Error [NoAddress] "a ServiceGroup assigns no addresses"
        [Fails(Groups), SelfContained]
        "It cannot be parsed, it overlaps an older group, or its provider has a problem. Services keep their current \
         addresses."
        "`kubectl describe servicegroup -n purelb NAME`"
        "Correct the field that the message names, or remove the overlapping addresses from one of the groups.";
    PLB303 Warning [NoAddress, NotAnnounced] "a range contains reserved addresses"
        "Node IPs, the nodes' gateways, API server addresses and addresses in the Pod or Service CIDRs are never \
         assigned. The group's other addresses remain usable."
        "`kubectl purelb pools GROUP --map`"
        "Remove them from the range, so that it shows what is really available.";
    PLB304 Note [] "a ServiceGroup is full"
        "No Service is pending yet, but the next one will be."
        "`kubectl purelb pools`"
        "[Add a range](allocation.md#add-a-range) to the group.";
    PLB305 Error [NoAddress] "a ServiceGroup is in the wrong namespace"
        [Fails(Groups)]
        "Only ServiceGroups in the load balancer's namespace are read. PureLB read those of all namespaces until \
         version 0.16."
        "`kubectl get servicegroups -A`"
        "The message has the command that copies it. Then delete this one.";
    PLB306 Warning [NoPackets] "no agent finds a routing daemon for routed addresses"
        [Fails(Groups)]
        "Clients reach a routed address only if a router has a route to it. Often the cause is a mistyped subnet: a \
         `purelb.io/v1` group is routed if no node has its subnet. Ignore the warning if you use a static route, a \
         [floating IP](platform-guides.md#floating-ips), or a daemon that agents cannot query."
        "`kubectl purelb bgp sessions` and `kubectl purelb nodes`"
        "Correct the subnet, add a static route, or run a [routing daemon](routing.md).";
    PLB307 Warning [NotAnnounced] "Services keep addresses outside of their group"
        "The group's ranges were changed. Existing Services keep their addresses."
        "`kubectl purelb pools` lists them as left over."
        "To move a Service, run once: `kubectl annotate service -n NAMESPACE \
         NAME purelb.io/re-evaluate=true`. For a static or shared IP, follow the `AddressKept` event.";
    PLB308 Warning [NoAddress] "there is no ServiceGroup"
        [Fails(Groups)]
        "Services wait until a ServiceGroup exists."
        "`kubectl get servicegroups -A`"
        "Create one with the name `default` in the load balancer's namespace. See [quick start](quick-start.md).";
    PLB309 Warning [NoAddress] "other hosts use addresses of a ServiceGroup"
        "Hosts outside the cluster answer for many addresses of the group. No Service gets these addresses. Only a \
         few Services are moved away from such addresses at a time."
        "`kubectl purelb pools GROUP --map`"
        "Give those hosts other addresses, or exclude the addresses from the group's ranges. See \
         [allocation](allocation-reference.md).";
    PLB310 Warning [] "a namespace has several ServiceGroups and no default"
        "Services in this namespace that do not specify a group use the `default` group."
        "`kubectl get servicegroups -n purelb -o yaml`"
        "Set `namespaceDefault: true` in one of the groups.";
    PLB311 Note [RepliesLost] "return traffic leaves through a different interface"
        [SharedNote]
        "The node's default route uses a different interface from the VIP, and the range has no `gateway`. Replies to \
         clients outside the subnet take the default route, where a firewall may drop them (asymmetric routing). Also \
         reported if the node has an address in a VLAN and replies directly to hosts whose requests came through a \
         firewall. Custom routing rules are not checked."
        "`ip route get CLIENT` on the node"
        "Set the range's `gateway`: see [a pool on a VLAN](vlan.md).";
    PLB312 Warning [] "a pool's aggregation is wider than its subnet"
        "Routers learn a prefix that includes addresses outside the pool's subnet. Unless they have a more specific \
         route, they send the traffic for those addresses to the nodes too."
        "`kubectl get servicegroup -n purelb NAME -o yaml`"
        "Set `aggregation` to `default` or to a longer prefix. If the whole prefix belongs to the cluster, widen \
         `subnet` instead.";
    // PLB313 is retired.
    PLB314 Note [] "a routed pool hides the rest of its subnet"
        "With `aggregation: default`, the nodes route and advertise the whole subnet."
        "`ip route get ADDRESS` on a node"
        "If other hosts use the subnet, remove `aggregation`.";
    PLB315 Warning [NoPackets] "a node's subnet overlaps a `remote` pool"
        [NeedsSubject, Fails(Groups)]
        "The VIPs in that subnet are local, so no node advertises them."
        "`kubectl purelb nodes`"
        "Correct the pool or the netmask.";
    PLB316 Warning [NoAddress] "the `default` group is closed to other namespaces"
        "It lists a namespace that another group confines with `enforceNamespaces`."
        "`kubectl get servicegroups -n purelb -o wide`"
        "Remove that namespace from `default`, and create a second group for it.";
    PLB317 Warning [] "a reservation has no effect"
        [ListsRemarks]
        "The entry is invalid, or another Service still has its address."
        "`kubectl purelb pools GROUP --services`"
        "Correct [the entry](allocation-reference.md#reservations), or move the other Service.";

    // A Service's request for addresses.
    PLB401 Error [NoPackets] "an annotation is misspelt"
        [ListsRemarks, SelfContained]
        "The annotation is ignored, so the Service may get an unexpected address."
        "`kubectl purelb explain SERVICE` suggests the right name."
        "Correct the annotation in the Service's manifest.";
    PLB402 Warning [NoPackets] "an annotation belongs to another load balancer"
        [ListsRemarks, SelfContained]
        "The annotation is [not read](migration-reference.md#metallb-and-cilium-annotations), invalid or overridden."
        "`kubectl purelb explain SERVICE`"
        "The message names the equivalent annotation, or the command to run.";
    PLB403 Warning [NoPackets] "an annotation has no effect"
        [ListsRemarks, SelfContained]
        "Its value is not allowed or does not do what it appears to, or it is under `labels`."
        "`kubectl purelb explain SERVICE`"
        "The message lists the allowed values, or says what to change.";
    PLB404 Error [NoAddress] "the load-balancer class is misspelt"
        "`spec.loadBalancerClass` resembles `purelb.io/purelb`, and no controller handles this Service."
        "`kubectl get service -n NAMESPACE NAME -o jsonpath={.spec.loadBalancerClass}`"
        "Delete the Service and create it again with the right class. Kubernetes does not allow changing the class of \
         a load balancer.";
    PLB410 Error [NoAddress, NoPackets] "the ServiceGroup does not exist"
        "The Service names a group that does not exist, or names none and there is no `default` group."
        "`kubectl purelb pools`"
        "The message lists the groups that exist. Correct the annotation `purelb.io/service-group` or the \
         namespace's labels, or create the group.";
    PLB411 Error [NoAddress, NoPackets] "the Service has no usable ServiceGroup"
        "Its group is invalid, is disabled or waits for an IPv6 prefix. Or no group is open to the Service, or the \
         allocator can't read its namespace's labels."
        "The message has the cause. `kubectl purelb check` reports an invalid group with PLB302."
        "Correct the group, or name another one in `purelb.io/service-group`.";
    PLB412 Error [NoAddress, NoPackets] "the ServiceGroup is full"
        "The Service is waiting for a free address."
        "`kubectl purelb pools`"
        "[Add a range](allocation.md#add-a-range) to the group, delete a Service, or \
         [share an address](allocation-reference.md#shared-addresses).";
    PLB413 Error [NoAddress, NoPackets] "the ServiceGroup has no addresses of the IP family"
        "The Service asks for IPv4 or IPv6, and its group has no range of that family."
        "`kubectl purelb pools`"
        "Add a range of that family, or set `ipFamilyPolicy` of the Service to `SingleStack` or `PreferDualStack`.";
    PLB414 Error [NoAddress, NoPackets] "the requested static IP cannot be assigned"
        "The address is not in any ServiceGroup, is not a valid address, or belongs to something else in the cluster."
        "`kubectl purelb explain ADDRESS`"
        "Correct `purelb.io/addresses`, or add a range that contains the address.";
    PLB415 Error [NoAddress, NoPackets] "the Service cannot share the address that it asks for"
        "Another Service has the address, and it uses the same port, has a different sharing key, or is in a \
         namespace that is not allowed."
        "`kubectl purelb explain ADDRESS`"
        "The rules for shared addresses are in [allocation](allocation-reference.md#shared-addresses). If Services \
         are waiting for each other's addresses, [swap them through a spare one](allocation.md#swap-two-static-ips).";
    PLB416 Error [NoAddress, NoPackets] "the namespace cannot use the ServiceGroup"
        "The group accepts only other namespaces, or the namespace is bound to other groups (`enforceNamespaces`). \
         Or it is bound to several groups, and not exactly one has `namespaceDefault`."
        "`kubectl get servicegroups -n purelb -o yaml`"
        "Name another group, or create a second one for the namespace and set `namespaceDefault` in one. Don't add a \
         confined namespace to a shared group: that closes it to all others.";
    PLB417 Error [NoAddress, NoPackets] "the IPAM provider does not assign an address"
        "NetBox or the group's external IPAM provider is not responding, refused the request, or has no free addresses."
        "`kubectl describe servicegroup -n purelb NAME`"
        "The message includes the provider's response. See [external IPAM](ipam.md).";
    PLB418 Error [NoAddress, NoPackets] "the Service cannot have addresses from several ranges"
        "`purelb.io/multi-pool` does not work together with a shared address or with `balancePools`."
        "`kubectl purelb explain SERVICE`"
        "Remove one of the two settings.";
    PLB419 Error [NoAddress, NotAnnounced] "another controller replaced the Service's address"
        [Specific, Fails(Allocation)]
        "The Service's own address remains reserved for it. It is not announced until the other entry is removed. \
         K3s' servicelb and Cilium's LB-IPAM do this."
        "`kubectl get service -n NAMESPACE NAME -o yaml`, field `status.loadBalancer`"
        "Stop the other controller, or limit it to its own class.";
    PLB420 Error [NoAddress] "the allocator has not handled a Service"
        [Observed, Restates(NoAddress), Fails(Allocation)]
        "There is a free address for the Service, and the allocator has not assigned it. The allocator is not \
         running, is cut off from the API server, or an admission policy rejects its update."
        "`kubectl purelb status` and `kubectl purelb logs SERVICE`"
        "Follow PLB102 if no allocator is active. Otherwise the log names the error.";
    PLB421 Warning [NoAddress] "another controller gave the Service its address"
        [Fails(Allocation)]
        "The Service keeps that address. The allocator does not assign another, and the agents do not announce it."
        "`kubectl purelb explain SERVICE`"
        "To have the Service handled here with the same address, run `kubectl purelb move NAMESPACE/NAME`; a \
         ServiceGroup must contain the address. To leave it to the other controller, create it again with that \
         controller's `loadBalancerClass`: the class of an existing load balancer cannot be changed.";
    PLB422 Note [] "the Service has only some of the addresses that it asks for"
        "It asks for `PreferDualStack` and its group has one IP family. Or it asks for an address of each range, and \
         some ranges are full."
        "`kubectl purelb explain SERVICE`"
        "Add a range, if the Service needs the missing address.";
    PLB423 Error [] "a Service has the control-plane VIP in `externalIPs`"
        "kube-proxy sends connections to the Service's ports on that address to the Service's Pods. In IPVS mode \
         every node treats the address as local and loses access to the API server. Bellwether cannot prevent this."
        "`kubectl get service -n NAMESPACE NAME -o yaml`, field `spec.externalIPs`"
        "Remove the address from the field. The admission plugin `DenyServiceExternalIPs` rejects such Services.";
    PLB424 Warning [NoPackets] "a Service's addresses do not match its settings"
        [Fails(Allocation)]
        "A Service keeps its addresses if you remove its group or change its sharing key, or if it can't use its new \
         group. Its own request overrides a reservation."
        "`kubectl purelb explain SERVICE`"
        "The message has the next step. See [changed Services](allocation-reference.md#changed-services).";
    PLB425 Note [] "a new Service would get different addresses"
        "The Service keeps its addresses, although its labels, its annotations or the groups have changed."
        "`kubectl purelb explain SERVICE`"
        "To move it, run once: `kubectl annotate service -n NAMESPACE NAME purelb.io/re-evaluate=true`.";
    PLB426 Error [NotAnnounced, Refused, NoReply, NoPackets, Answered] "the address is missing from a Service's status"
        [Specific]
        "Another client has removed the address from `status.loadBalancer`, or changed its `ipMode`, so kube-proxy \
         does not serve it. If that client keeps doing this, the allocator restores it once a minute."
        "`kubectl describe service -n NAMESPACE NAME`: the `WriteUndone` event"
        "Keep [the other client](allocation-reference.md#other-writers) from writing the status.";
    PLB427 Warning [] "a Service would not get its address again"
        [Latent]
        "Its namespace may no longer use the group, which matters after a reinstall or restore."
        "`kubectl get servicegroups -n purelb -o wide`"
        "Move the Service to an allowed group, or follow PLB416.";
    PLB428 Warning [] "the load balancer of a Service's class is gone"
        "The Service keeps its address, but no node announces it."
        "`kubectl purelb explain SERVICE`"
        "[Serve that class](install.md#serve-another-load-balancer-class), and run `kubectl purelb move`.";
    PLB429 Error [NoAddress, NoPackets] "the namespace has reached its limit in the ServiceGroup"
        "Another address would exceed the group's `maxAddressesPerNamespace`."
        "`kubectl purelb pools`"
        "Delete a Service in the namespace, [share an address](allocation-reference.md#shared-addresses), or raise \
         [the limit](allocation-reference.md#limits-per-namespace).";

    // Services that have an address, but may be unreachable.
    PLB430 Error [NotAnnounced] "no node announces an address"
        [Observed, Restates(NotAnnounced), Restates(NoEndpoints), Fails(Announcement)]
        "No node has the subnet of the address, an interface is down, or no endpoint is ready."
        "`kubectl purelb explain ADDRESS`"
        "The message has the nodes' reason. [Troubleshooting](troubleshooting.md) lists the usual ones.";
    PLB431 Error [NotAnnounced, NoReply, RepliesLost, NoPackets, Answered] "another host uses a Service's address"
        [Observed, Specific, Fails(Announcement)]
        "Another host answers ARP or NDP for the address. The nodes don't start announcing it while that host answers. \
         If a node announces it already, some clients reach the wrong host."
        "`kubectl purelb explain ADDRESS` shows the host's MAC address."
        "Give that host another address. If it used to be a node, \
         [clean it up](maintenance.md#clean-up-a-removed-node).";
    PLB432 Error [NotAnnounced] "no node advertises the VIP"
        [Observed, Restates(NotAnnounced), Restates(NoEndpoints), Fails(Announcement)]
        "No node's routing daemon advertises a route to it."
        "`kubectl purelb bgp routes`"
        "Check the daemon's sessions and export filters. See [routing](routing.md).";
    PLB433 Warning [] "some nodes do not advertise a routed address"
        [Observed, Fails(Announcement)]
        "Clients reach the address through the other nodes."
        "`kubectl purelb bgp routes`"
        "Check the routing daemon of the nodes in the message.";
    PLB434 Error [NoReply, NoPackets] "the node that announced an address is unresponsive"
        [Observed, Specific, Fails(Announcement)]
        "No other node reported that it took over. Either no other node can announce the address, or all agents are \
         cut off from the API server."
        "`kubectl purelb nodes`"
        "Check the node, and the agents' connection to the API server.";
    PLB435 Note [] "the Service has no ready endpoint"
        [Observed, ReflectsHealth, Restates(NoEndpoints)]
        "Connections are refused, because no Pod of the Service is ready or reachable."
        "`kubectl get endpointslices -n NAMESPACE -l kubernetes.io/service-name=NAME`"
        "Check the Service's selector and its Pods.";
    PLB436 Error [] "an address is unreachable from inside the cluster"
        "`check --traffic` could not connect from a Pod or from a node, although a Pod of the Service is ready."
        "`kubectl purelb check --traffic`"
        "Check that the application in the Pod listens on `targetPort`, that kube-proxy works on the node in the \
         message, and that no NetworkPolicy blocks the connection.";
    PLB437 Warning [NoReply] "routers send connections to nodes without a Pod"
        [Fails(Announcement)]
        "The Service has `externalTrafficPolicy: Local`, and routers learn a prefix for several addresses of its pool. \
         A node that announces the prefix for another Service gets its connections too, and cannot forward them."
        "`kubectl purelb explain SERVICE`"
        "Set the range's `aggregation` to `/32` or `/128`, or use `externalTrafficPolicy: Cluster`.";
    PLB438 Note [] "a Service depends on direct server return (DSR)"
        "The setup is the same as in PLB437, but it currently works because nodes use DSR or every node has a Pod. \
         Connections are lost if that changes."
        "`kubectl purelb explain SERVICE`"
        "Set the range's `aggregation` to `/32` or `/128`, if your routers accept such routes.";
    PLB439 Error [NoEndpoints] "the VIP's node can't reach any Pod"
        [Fails(Announcement)]
        "The Service has `externalTrafficPolicy: Local`, and the announcing node has none of its Pods and can't \
         forward traffic to them. Usually the Pods' nodes are drained, or excluded by a label or `nodeSelector`."
        "`kubectl purelb explain SERVICE` and `kubectl get pods -o wide`"
        "Move a Pod to a node that can announce the address, undrain its node, or use `externalTrafficPolicy: \
         Cluster`.";
    PLB447 Warning [NotAnnounced] "an address's ServiceGroup was deleted"
        "The group was deleted. The Service keeps its address, but would not get it again. The group's \
         [restrictions](allocation-reference.md#deleted-groups) still apply."
        "`kubectl get servicegroups -n purelb`"
        "Create the group again, or [move the Service](allocation.md#move-services-to-another-pool) to another one.";
    PLB448 Warning [NoEndpoints, NoPackets, Answered] "no Pod has the targetPort"
        [Observed, SetsVipState]
        "The Pods are ready, but none has a container port that matches `targetPort`, so connections to the Service \
         port are refused."
        "The `PORTS` column of `kubectl get endpointslices -n NAMESPACE -l kubernetes.io/service-name=NAME`"
        "Correct `targetPort`, or name the port in the Pod template.";
    PLB449 Note [] "connections to a Service fail"
        [Observed, ReflectsHealth, RestatesAnySymptom]
        "The nodes [counted](traffic.md#verdicts) refused connections, missing replies, or replies that clients don't \
         acknowledge."
        "`kubectl purelb explain SERVICE`"
        "For refusals, correct `targetPort` or the Pods' listen address. For missing replies, check NetworkPolicies \
         and firewalls. For unacknowledged replies, check the return route.";
    PLB450 Warning [NoPackets, Answered] "no Pod's node has a routing daemon"
        [SetsVipState, Fails(Announcement)]
        "With `externalTrafficPolicy: Local`, only those nodes can advertise the VIP."
        "`kubectl purelb bgp sessions`"
        "Set the daemon's tolerations. If static routes lead to these nodes, select only them in the group's \
         `nodeSelector`.";
    PLB451 Warning [NoReply, NoPackets, Answered] "a node without an agent attracts traffic"
        [SetsVipState]
        "Its stopped agent left the routed VIPs there. A `Local` Service without a Pod on that node loses connections."
        "`ip address show dev kube-lb0` (or `dummy-lb0`) on the node"
        "Start the agent, or run the command in the message.";
    PLB452 Note [NoReply] "a network policy admits only nodes and Pods"
        "With `directServerReturn: true`, it [blocks all other clients](dsr-reference.md#network-policies), even with \
         the `Cluster` policy."
        "`kubectl get networkpolicies.networking.k8s.io -n NAMESPACE`"
        "Unset `directServerReturn`, or allow the clients as well as the node and Pod networks.";
    PLB453 Note [NoPackets] "a VIP refuses outside clients"
        "The Service has source ranges, but none in the VIP's IP family."
        "`kubectl get service -n NAMESPACE NAME -o yaml`"
        "To admit clients, [add their ranges](services.md#allow-only-some-clients).";
    PLB454 Warning [] "source ranges may leave a VIP open"
        [Latent]
        "The Service has source ranges, but none in the VIP's IP family, and not every node is known to \
         refuse outside clients there."
        "`kubectl get lbnodes -n purelb -o custom-columns=NODE:.metadata.name,ENFORCES:.status.enforcesSourceRanges`."
        "[Add a range](services.md#allow-only-some-clients) in that family.";
    PLB455 Warning [] "a Service exceeds a limit"
        "Part of its labels, ports, ranges or addresses is ignored."
        "`kubectl describe service SERVICE`"
        "Stay within the [limits](limits.md).";
    PLB456 Warning [] "a Gateway's Service is in its controller's namespace"
        [Latent]
        "The team's groups, limits and alerts don't apply to it."
        "`kubectl get services -n envoy-gateway-system`"
        "Use Envoy Gateway's [`GatewayNamespace` mode](gateways.md#give-teams-their-own-pools-limits-and-alerts).";
    PLB457 Warning [] "Node ports bypass a Service's source ranges"
        [Latent, SelfContained]
        "Any client that reaches a node can connect."
        "`kubectl get service -n NAMESPACE NAME`"
        "Run the command in the message.";

    // The files that `check -f` reads.
    PLB501 Error [] "the API server would reject an object"
        "An object in the files of `check -f` has an unknown field, a wrong type or an invalid value, or breaks a CRD \
         validation rule. The other checks skip it."
        "`kubectl apply --dry-run=server -f FILE`"
        "Correct the field that the message names. The [reference](reference.md) lists all fields.";
    PLB502 Warning [] "files were not checked"
        "The files of `check -f` contain no Service, ServiceGroup or LBNodeAgent, or a file in a directory is not \
         valid YAML."
        "The message names the file."
        "Pass the manifests that you apply. Render templates first, for example with `helm template`.";
    PLB503 Note [] "an object belongs to another load balancer"
        "Bellwether does not read it, and `check -f` does not check it."
        "`kubectl purelb import -f FILE`"
        "[Convert](migrate.md) it, and check the result.";
    PLB504 Note [] "a static IP has no reservation"
        "Another Service can get the address first, because its group assigns addresses automatically."
        "`kubectl purelb pools GROUP --services`"
        "Add the [reservation](allocation.md#reserve-an-address) in the message.";
}
