# Adapts the lab to what the specs assume of a cluster.
#
# Nodes list IPv4 addresses only. One spec probes the health port of an IPv4 Service on every address of a Node, but
# kube-proxy listens on the IPv4 address alone.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: ipv4-nodes}
spec:
  reinvocationPolicy: Never
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes/status]}
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          [JSONPatch{op: "replace", path: "/status/addresses", value: object.status.addresses
            .filter(a, !a.address.contains(":")).map(a, {"type": a.type, "address": a.address})}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: ipv4-nodes}
spec: {policyName: ipv4-nodes}
---
# The Pods of the specs resolve Services with ./dns, which runs on the first node. The lab's kubelets have no cluster DNS.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicy
metadata: {name: cluster-dns}
spec:
  reinvocationPolicy: Never
  matchConstraints:
    namespaceSelector:
      matchExpressions: [{key: e2e-framework, operator: Exists}]
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  mutations:
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          [JSONPatch{op: "add", path: "/spec/dnsPolicy", value: "None"},
           JSONPatch{op: "add", path: "/spec/dnsConfig", value: {
             "nameservers": ["10.31.188.1"], "searches": [request.namespace + ".svc.cluster.local"]}}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingAdmissionPolicyBinding
metadata: {name: cluster-dns}
spec: {policyName: cluster-dns}
