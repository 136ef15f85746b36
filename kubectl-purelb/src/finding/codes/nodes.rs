//! Codes for nodes and their agents.

codes! {
    PLB201 Error [NotAnnounced, NoReply, RepliesLost, Answered] "agents do not receive gossip from each other"
        "An agent that cannot reach any other agent announces every VIP it can, even if another node already does \
         (split brain). An agent that has just died is also reported, until its LBNode becomes stale."
        "The `MEMBERS` column of `kubectl purelb nodes`"
        "Open TCP and UDP port 7934 in the nodes' [firewall](firewall.md). All agents also need the same key, which is \
         in the Secret `purelb-memberlist`.";
    PLB202 Warning [NotAnnounced] "there is no LBNodeAgent"
        "The LBNodeAgent was deleted or pruned. Each node announces on its default route's interface."
        "`kubectl get lbnodeagents -A`"
        "Create the LBNodeAgent again. One without settings is enough: `spec: {local: {}}`.";
    PLB203 Error [NotAnnounced] "no LBNodeAgent applies to a node"
        "Each LBNodeAgent has a `nodeSelector`, and none selects this node, so the node announces nothing. If the \
         LBNodeAgent that applied was deleted, the node keeps its settings until its agent restarts."
        "`kubectl get lbnodeagents -n purelb` and `kubectl get node NODE --show-labels`"
        "Add the node's label to a `nodeSelector`, or create an LBNodeAgent without one.";
    PLB204 Warning [NotAnnounced] "an LBNodeAgent does not apply to any node"
        "No node has the labels of its `nodeSelector`, or another LBNodeAgent selects every node."
        "`kubectl get nodes --show-labels`"
        "Correct the `nodeSelector`, or delete the LBNodeAgent.";
    PLB205 Error [NotAnnounced] "an LBNodeAgent is invalid"
        "Its `nodeSelector` or its `localInterface` cannot be parsed. The nodes keep the last valid settings."
        "`kubectl describe lbnodeagent -n purelb NAME`"
        "Correct the field that the message names.";
    PLB206 Error [NotAnnounced, NoReply] "an agent reports a problem with its node"
        "Usually `localInterface` matches no interface on the node, or the node has no default route."
        "The `PROBLEM` column of `kubectl get lbnodes -n purelb`"
        "The message says what to change.";
    PLB207 Warning [NotAnnounced] "an LBNodeAgent is in the wrong namespace"
        "Only LBNodeAgents in the load balancer's namespace are read."
        "`kubectl get lbnodeagents -A`"
        "Create it in that namespace, and delete this one.";
    PLB208 Error [NotAnnounced] "all nodes are excluded"
        "Every node has the label `node.kubernetes.io/exclude-from-external-load-balancers` or a taint that marks it \
         for deletion, so no node announces addresses. kubeadm sets the label on control-plane nodes."
        "`kubectl get nodes -L node.kubernetes.io/exclude-from-external-load-balancers`"
        "Remove the label from some nodes: `kubectl label node NODE \
         node.kubernetes.io/exclude-from-external-load-balancers-`. Or set `ignoreExcludeLabel` in their LBNodeAgent.";
    PLB209 Error [NotAnnounced, NoPackets] "a BGP session is down"
        "Routers behind this neighbour do not learn this node's routed addresses."
        "`kubectl purelb bgp sessions`"
        "Check the neighbour's address, the AS numbers and the password on both sides, and whether TCP port 179 is \
         open. See [routing](routing.md).";
    PLB210 Error [NotAnnounced, NoPackets] "a routing daemon does not answer its agent"
        "The agent connects to the daemon's socket on the node, and gets no answer."
        "`kubectl purelb bgp sessions` shows the error."
        "Start the daemon, or correct `lbnodeagent.routingDaemon`.";
    PLB211 Warning [RepliesLost] "every node answers ARP for every address"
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
        "The proxy was running: it responded on its health port, or its rules are in the kernel. It has now been \
         unresponsive or unhealthy for 30 seconds. Connections to this node's VIPs can fail."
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
    PLB219 Warning [] "a node's own ports are exposed on VIPs"
        "The agent cannot restrict VIPs to their Services' ports, so NodePorts and host daemons such as SSH are \
         reachable on them. The Services still work."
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
        "The range's gateway does not respond, the kernel refuses the routes or ignores ARP (`arp_ignore`), or \
         Cilium's kube-proxy replacement routes the return traffic. Clients behind the gateway get no replies."
        "The `PROBLEM` column of `kubectl get lbnodes -n purelb`, and `ip neighbour show GATEWAY` on the node"
        "The message says what to change. See [a pool on a VLAN](vlan.md).";
    PLB224 Error [NotAnnounced, NoReply, RepliesLost, NoPackets] "a node cannot serve"
        "The node's link has no connectivity or is losing packets, its gateway is unreachable, or IP forwarding is \
         disabled or blocked. Its VIPs move to healthier nodes, if there are any."
        "The `PROBLEM` column of `kubectl get lbnodes -n purelb`"
        "The message says what to change. See [health checks](failover-reference.md#health-checks).";
    PLB226 Warning [] "the distribution needs a setting first"
        "The Nodes belong to a distribution whose defaults conflict with the installation or with a pool. The API does \
         not show these settings. On Talos and MicroK8s, the warning ends when a Service has such an address."
        "`kubectl get nodes -o wide --show-labels` shows the distribution."
        "Follow the recipe for [Talos](platform-guides.md#talos), [MicroK8s](platform-guides.md#microk8s) or \
         [OpenShift](platform-guides.md#openshift).";
    PLB227 Note [] "settings of the distribution were not checked"
        "Some clusters of this distribution need a setting that the API does not show, such as a firewall rule."
        "The message names the setting."
        "Follow [the recipe](platform-guides.md) for your distribution.";
    PLB228 Error [NotAnnounced, NoReply, RepliesLost, Answered] "several nodes have the same IP"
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
}
