//! Codes for a Service's request for addresses.

codes! {
    PLB401 Error [NoPackets] "an annotation is misspelt"
        "The annotation is ignored, so the Service may get an unexpected address."
        "`kubectl purelb explain SERVICE` suggests the right name."
        "Correct the annotation in the Service's manifest.";
    PLB402 Warning [NoPackets] "an annotation belongs to another load balancer"
        "The annotation is [not read](migration-reference.md#metallb-and-cilium-annotations), invalid or overridden."
        "`kubectl purelb explain SERVICE`"
        "The message names the equivalent annotation, or the command to run.";
    PLB403 Warning [NoPackets] "an annotation has no effect"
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
        "The message lists the groups that exist. Correct the annotation `purelb.io/service-group`, or create the \
         group.";
    PLB411 Error [NoAddress, NoPackets] "the Service has no usable ServiceGroup"
        "Its group is invalid, is disabled or waits for an IPv6 prefix. Or no group is open to the Service."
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
        "The Service's own address remains reserved for it. It is not announced until the other entry is removed. \
         K3s' servicelb and Cilium's LB-IPAM do this."
        "`kubectl get service -n NAMESPACE NAME -o yaml`, field `status.loadBalancer`"
        "Stop the other controller, or limit it to its own class.";
    PLB420 Error [NoAddress] "the allocator has not handled a Service"
        "There is a free address for the Service, and the allocator has not assigned it. The allocator is not \
         running, is cut off from the API server, or an admission policy rejects its update."
        "`kubectl purelb status` and `kubectl purelb logs SERVICE`"
        "Follow PLB102 if no allocator is active. Otherwise the log names the error.";
    PLB421 Warning [NoAddress] "another controller gave the Service its address"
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
        "A Service keeps its addresses if you change its group or its sharing key. Settings such as \
         `spec.externalIPs` do not add an address."
        "`kubectl purelb explain SERVICE`"
        "The message has the next step. See [changed Services](allocation-reference.md#changed-services).";
    PLB425 Note [] "a new Service would get different addresses"
        "The Service keeps its addresses, although its labels, its annotations or the groups have changed."
        "`kubectl purelb explain SERVICE`"
        "To move it, run once: `kubectl annotate service -n NAMESPACE NAME purelb.io/re-evaluate=true`.";
    PLB426 Error [NotAnnounced, Refused, NoReply, NoPackets, Answered] "the address is missing from a Service's status"
        "Another client has removed the address from `status.loadBalancer`, or changed its `ipMode`, so kube-proxy \
         does not serve it. If that client keeps doing this, the allocator restores it once a minute."
        "`kubectl describe service -n NAMESPACE NAME`: the `WriteUndone` event"
        "Keep [the other client](allocation-reference.md#other-writers) from writing the status.";
    PLB427 Warning [] "a Service would not get its address again"
        "Its namespace may no longer use the group, which matters after a reinstall or restore."
        "`kubectl get servicegroups -n purelb -o wide`"
        "Move the Service to an allowed group, or follow PLB416.";
    PLB428 Warning [] "the load balancer of a Service's class is gone"
        "The Service keeps its address, but no node announces it."
        "`kubectl purelb explain SERVICE`"
        "[Serve that class](install.md#serve-another-load-balancer-class), and run `kubectl purelb move`.";
}
