{{- include "purelb.defaults" . -}}
{{- if and (not .Values.plainManifest) (include "purelb.hasCluster" .) -}}
{{- $test := dict "root" . "component" "test" "name" "purelb-test" -}}
{{- $hook := "helm.sh/hook: test\nhelm.sh/hook-delete-policy: before-hook-creation,hook-succeeded" -}}
apiVersion: v1
kind: Service
metadata:
  {{- include "purelb.metadata" $test | nindent 2 }}
  annotations:
    {{- $hook | nindent 4 }}
    {{- with .Values.test.serviceGroup }}
    purelb.io/service-group: {{ . | quote }}
    {{- end }}
spec:
  type: LoadBalancer
  allocateLoadBalancerNodePorts: false
  {{- if ne .Values.defaultAnnouncer "PureLB" }}
  loadBalancerClass: purelb.io/purelb
  {{- end }}
  # The test connects to the allocators' metrics port, which always exists. It answers plain HTTP even with Prometheus.auth.
  selector:
    {{- include "purelb.selectorLabels" (dict "root" . "component" "allocator") | nindent 4 }}
  ports:
    - port: 80
      targetPort: metrics
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "purelb.metadata" $test | nindent 2 }}
  annotations:
    {{- $hook | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "purelb.metadata" $test | nindent 2 }}
  annotations:
    {{- $hook | nindent 4 }}
rules:
  - apiGroups: [""]
    resources: [services]
    resourceNames: [purelb-test]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "purelb.metadata" $test | nindent 2 }}
  annotations:
    {{- $hook | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: purelb-test
subjects:
  - kind: ServiceAccount
    name: purelb-test
    namespace: {{ .Release.Namespace }}
---
apiVersion: v1
kind: Pod
metadata:
  name: purelb-test
  namespace: {{ .Release.Namespace }}
  {{- $annotations := set (fromYaml $hook) "helm.sh/hook-weight" "1" }}
  {{- include "purelb.podMetadata" (dict "root" . "component" "test" "workload" "allocator" "annotations" $annotations) | nindent 2 }}
spec:
  restartPolicy: Never
  serviceAccountName: purelb-test
  {{- include "purelb.errand" (dict "root" . "name" "test" "command" (list "reach-service" "--service" "purelb-test")) | nindent 2 }}
{{- end }}
