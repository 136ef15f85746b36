//! Codes for ServiceGroups.

codes! {
    PLB301 Error [NoAddress, NotAnnounced] "no node has the subnet of a local group"
        "Addresses of a `local` group are announced on an interface in their subnet. No node has one, so the group's \
         addresses are not announced. Also reported while a pool that specifies only host parts is waiting for the \
         nodes' IPv6 prefix."
        "`kubectl purelb nodes` lists the subnets of all nodes. Only interfaces that the LBNodeAgent selects \
         count: see its `localInterface` and `interfaces`."
        "Correct the range's `subnet`. Or set the group's `local.interface` to the nodes' interface in that \
         network: see [a pool on a VLAN](vlan.md). Or make the group `remote`.";
    PLB302 Error [NoAddress] "a ServiceGroup assigns no addresses"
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
        "Only ServiceGroups in the load balancer's namespace are read. PureLB read those of all namespaces until \
         version 0.16."
        "`kubectl get servicegroups -A`"
        "The message has the command that copies it. Then delete this one.";
    PLB306 Warning [NoPackets] "no agent finds a routing daemon for routed addresses"
        "Clients reach a routed address only if a router has a route to it. Often the cause is a mistyped subnet: a \
         `purelb.io/v1` group is routed if no node has its subnet. Ignore the warning if you use a static route, a \
         [floating IP](platform-guides.md#floating-ips), or a daemon that agents cannot query, such as Calico's."
        "`kubectl purelb bgp sessions` and `kubectl purelb nodes`"
        "Correct the subnet, add a static route, or run a [routing daemon](routing.md).";
    PLB307 Warning [NotAnnounced] "Services keep addresses outside of their group"
        "The group's ranges were changed. Existing Services keep their addresses."
        "`kubectl purelb pools` lists them as left over."
        "To move a Service, run once: `kubectl annotate service -n NAMESPACE \
         NAME purelb.io/re-evaluate=true`. For a static or shared IP, follow the `AddressKept` event.";
    PLB308 Warning [NoAddress] "there is no ServiceGroup"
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
    PLB313 Warning [] "`preempt: false` has no effect yet"
        "An agent is too old for the field, so all agents still move VIPs back to a node that returns."
        "`kubectl purelb version`"
        "Finish the upgrade of the agents.";
    PLB314 Note [] "a routed pool hides the rest of its subnet"
        "Without `aggregation`, nodes route the whole subnet to `kube-lb0`."
        "`ip route get ADDRESS` on a node"
        "If other hosts use the subnet, set `aggregation` to `/32` or `/128`.";
    PLB315 Warning [NoPackets] "a node's subnet overlaps a `remote` pool"
        "One such node makes the VIPs local, so all nodes withdraw their routes."
        "`kubectl purelb nodes`"
        "Correct that node's netmask.";
    PLB316 Warning [NoAddress] "the `default` group is closed to other namespaces"
        "It lists a namespace that another group confines with `enforceNamespaces`."
        "`kubectl get servicegroups -n purelb -o wide`"
        "Remove that namespace from `default`, and create a second group for it.";
}
