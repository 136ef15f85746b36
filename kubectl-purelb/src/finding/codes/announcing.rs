//! Codes for Services that have an address, but may be unreachable.

codes! {
    PLB430 Error [NotAnnounced] "no node announces an address"
        "No node has the subnet of the address, an interface is down, or no endpoint is ready."
        "`kubectl purelb explain ADDRESS`"
        "The message has the nodes' reason. [Troubleshooting](troubleshooting.md) lists the usual ones.";
    PLB431 Error [NotAnnounced, NoReply, RepliesLost, NoPackets, Answered] "another host uses a Service's address"
        "Another host answers ARP or NDP for the address. The nodes don't start announcing it while that host answers. \
         If a node announces it already, some clients reach the wrong host."
        "`kubectl purelb explain ADDRESS` shows the host's MAC address."
        "Give that host another address. If it used to be a node, \
         [clean it up](maintenance.md#clean-up-a-removed-node).";
    PLB432 Error [NotAnnounced] "no node advertises the VIP"
        "No node's routing daemon advertises a route to it."
        "`kubectl purelb bgp routes`"
        "Check the daemon's sessions and export filters. See [routing](routing.md).";
    PLB433 Warning [] "some nodes do not advertise a routed address"
        "Clients reach the address through the other nodes."
        "`kubectl purelb bgp routes`"
        "Check the routing daemon of the nodes in the message.";
    PLB434 Error [NoReply, NoPackets] "the node that announced an address is unresponsive"
        "No other node reported that it took over. Either no other node can announce the address, or all agents are \
         cut off from the API server."
        "`kubectl purelb nodes`"
        "Check the node, and the agents' connection to the API server.";
    PLB435 Note [] "the Service has no ready endpoint"
        "Connections are refused, because no Pod of the Service is ready or reachable."
        "`kubectl get endpointslices -n NAMESPACE -l kubernetes.io/service-name=NAME`"
        "Check the Service's selector and its Pods.";
    PLB436 Error [] "an address is unreachable from inside the cluster"
        "`check --traffic` could not connect from a Pod or from a node, although a Pod of the Service is ready."
        "`kubectl purelb check --traffic`"
        "Check that the application in the Pod listens on `targetPort`, that kube-proxy works on the node in the \
         message, and that no NetworkPolicy blocks the connection.";
    PLB437 Warning [NoReply] "routers send connections to nodes without a Pod"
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
        "The Service has `externalTrafficPolicy: Local`, and the announcing node has none of its Pods and can't \
         forward traffic to them. Usually the Pods' nodes are drained, or excluded by a label or `nodeSelector`."
        "`kubectl purelb explain SERVICE` and `kubectl get pods -o wide`"
        "Move a Pod to a node that can announce the address, undrain its node, or use `externalTrafficPolicy: \
         Cluster`.";
    PLB447 Warning [NotAnnounced] "an address's ServiceGroup was deleted"
        "The group was deleted. The Service keeps its address, but would not get it again. Settings of the group, such \
         as `routes` or `interface`, may stop applying."
        "`kubectl get servicegroups -n purelb`"
        "Create the group again, or [move the Service](allocation.md#move-services-to-another-pool) to another one.";
    PLB448 Warning [NoEndpoints, NoPackets, Answered] "no Pod has the targetPort"
        "The Pods are ready, but none has a container port with this name and protocol, so connections to the Service \
         port are refused."
        "The `PORTS` column of `kubectl get endpointslices -n NAMESPACE -l kubernetes.io/service-name=NAME`"
        "Correct `targetPort`, or name the port in the Pod template.";
    PLB449 Note [] "connections to a Service fail"
        "The nodes [counted](traffic.md#verdicts) refused connections, missing replies, or replies that clients don't \
         acknowledge."
        "`kubectl purelb explain SERVICE`"
        "For refusals, correct `targetPort` or the Pods' listen address. For missing replies, check NetworkPolicies \
         and firewalls. For unacknowledged replies, check the return route.";
    PLB450 Warning [NoPackets, Answered] "no Pod's node has a routing daemon"
        "With `externalTrafficPolicy: Local`, only those nodes can advertise the VIP."
        "`kubectl purelb bgp sessions`"
        "Set the daemon's tolerations. If static routes lead to these nodes, select only them in the group's \
         `nodeSelector`.";
    PLB451 Warning [NoReply, NoPackets, Answered] "a node without an agent attracts traffic"
        "Its stopped agent left the routed VIPs there. A `Local` Service without a Pod on that node loses connections."
        "`ip address show dev kube-lb0` on the node"
        "Start the agent, or run `ip address flush dev kube-lb0`.";
    PLB452 Note [NoReply] "a network policy admits only nodes and Pods"
        "With DSR, it [blocks all other clients](dsr-reference.md#serving-nodes), even with the `Cluster` policy."
        "`kubectl get networkpolicies.networking.k8s.io -n NAMESPACE`"
        "Set `directServerReturn: false`, or allow the clients as well as the node and Pod networks.";
}
