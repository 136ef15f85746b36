{{- include "purelb.defaults" . -}}
{{- if and .Values.crds.upgrade (not .Values.plainManifest) (include "purelb.hasCluster" .) (include "purelb.crdsDiffer" .) -}}
{{- /* Helm creates the objects in crds/ and never updates them, so this Job does. */ -}}
{{- $hook := dict "root" . "component" "crds" "name" "purelb-crds" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "purelb.metadata" $hook | nindent 2 }}
  annotations:
    {{- include "purelb.crdsHook" "-1" | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:crds
  labels:
    {{- include "purelb.labels" $hook | nindent 4 }}
  annotations:
    {{- include "purelb.crdsHook" "-1" | nindent 4 }}
rules:
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [lbnodeagents.purelb.io, lbnodes.purelb.io, servicegroups.purelb.io]
    verbs: [patch]
  # To create definitions that the installed version did not have. RBAC cannot limit this to their names.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:crds
  labels:
    {{- include "purelb.labels" $hook | nindent 4 }}
  annotations:
    {{- include "purelb.crdsHook" "-1" | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:crds
subjects:
  - kind: ServiceAccount
    name: purelb-crds
    namespace: {{ .Release.Namespace }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "purelb.metadata" $hook | nindent 2 }}
  annotations:
    {{- include "purelb.crdsHook" "0" | nindent 4 }}
spec:
  # A deadline, or restarts in place, would end with the deletion of the Pod that shows the cause of a failure.
  backoffLimit: 3
  template:
    metadata:
      {{- include "purelb.podMetadata" (dict "root" . "component" "crds" "workload" "allocator") | nindent 6 }}
    spec:
      restartPolicy: Never
      serviceAccountName: purelb-crds
      {{- include "purelb.errand" (dict "root" . "name" "crds" "command" (list "upgrade-crds")) | nindent 6 }}
{{- end }}
