{{- include "purelb.defaults" . -}}
{{- if and .Values.lbnodeagent.enabled (include "purelb.hasPureLBAgents" .) -}}
{{- $role := dict "root" . "component" "lbnodeagent" "name" "purelb:old-agents" -}}
# PureLB's agents need these permissions until they are replaced. The first upgrade after the rollout deletes these objects.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "purelb.metadata" $role | nindent 2 }}
rules:
  # An agent withdraws its VIPs if it can't renew its Lease.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create, get, list, watch, update, delete]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "purelb.metadata" $role | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: purelb:old-agents
subjects:
  - kind: ServiceAccount
    name: lbnodeagent
    namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:old-agents
  labels:
    {{- include "purelb.labels" $role | nindent 4 }}
rules:
  # An agent that restarts reads its Node, and the configuration in all namespaces.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [get]
  - apiGroups: [purelb.io]
    resources: [servicegroups, lbnodeagents]
    verbs: [list, watch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:old-agents
  labels:
    {{- include "purelb.labels" $role | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:old-agents
subjects:
  - kind: ServiceAccount
    name: lbnodeagent
    namespace: {{ .Release.Namespace }}
{{- end }}
