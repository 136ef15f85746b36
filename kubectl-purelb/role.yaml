# What kubectl purelb reads, in two roles. Bind them to its users:
#   kubectl apply -f role.yaml
#   kubectl create clusterrolebinding purelb:plugin --clusterrole purelb:plugin --group GROUP
#   kubectl create rolebinding purelb:plugin --clusterrole purelb:plugin-programs --group GROUP --namespace purelb
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:plugin
rules:
  # What wants addresses, and who serves them.
  - apiGroups: [""]
    resources: [services, nodes]
    verbs: [list]
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list]
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs, networkpolicies]
    verbs: [list]
  # LBNodes and the Lease also hold the keys for reading the programs' state, which includes every Service's traffic.
  - apiGroups: [purelb.io]
    resources: [servicegroups, lbnodeagents, lbnodes]
    verbs: [list]
  # The labels that a group's namespaceSelector matches. Without this, the plugin relies on the groups' status.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [list]
  # Where the programs run, and whether temporary permissions remain.
  - apiGroups: [rbac.authorization.k8s.io]
    resources: [clusterrolebindings]
    resourceNames: [purelb:allocator, purelb:old-agents, old-agents, purelb:crds]
    verbs: [get]
  # The programs, which of the allocators decides, and what they said.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list]
  - apiGroups: [apps]
    resources: [deployments, daemonsets]
    verbs: [list]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [purelb-allocator]
    verbs: [get]
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [list]
  # Who had which address when.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames:
      - purelb-history-given-0
      - purelb-history-given-1
      - purelb-history-given-2
      - purelb-history-given-3
      - purelb-history-moved-0
      - purelb-history-moved-1
      - purelb-history-moved-2
      - purelb-history-moved-3
    verbs: [get]
  # Other load balancers, and how kube-proxy and Cilium work.
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames: [kube-proxy, cilium-config]
    verbs: [get]
  - apiGroups: [cilium.io]
    resources: [ciliumloadbalancerippools]
    verbs: [list]
  - apiGroups: [bgp.purelb.io]
    resources: [configs]
    verbs: [list]
  - apiGroups: [purelb.io]
    resources: [egresses, clusteregresses]
    verbs: [list]
---
# What the programs say of themselves, and their logs. Bind it in the namespace of the programs alone, and only to those who may send GET
# requests to every port of the nodes: pods/proxy takes them there, since the agents are in their nodes' network.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:plugin-programs
rules:
  - apiGroups: [""]
    resources: [pods/proxy, pods/log]
    verbs: [get]
