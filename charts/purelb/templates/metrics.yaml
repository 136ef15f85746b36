{{- include "purelb.defaults" . -}}
{{- if .Values.Prometheus.auth.enabled }}
{{- $auth := dict "root" . "component" "" "name" "purelb:metrics-auth" -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:metrics-auth
  labels:
    {{- include "purelb.labels" $auth | nindent 4 }}
rules:
  # To check the token of a request for metrics, and whether its user can get them.
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:metrics-auth
  labels:
    {{- include "purelb.labels" $auth | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:metrics-auth
subjects:
  - kind: ServiceAccount
    name: allocator
    namespace: {{ .Release.Namespace }}
{{- if .Values.lbnodeagent.enabled }}
  - kind: ServiceAccount
    name: lbnodeagent
    namespace: {{ .Release.Namespace }}
{{- end }}
---
# Bind this role to a scraper that sends its own token.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:metrics-reader
  labels:
    {{- include "purelb.labels" $auth | nindent 4 }}
rules:
  - nonResourceURLs: [/metrics, /state]
    verbs: [get]
{{- $isMonitored := false }}
{{- range list .Values.Prometheus.allocator (ternary .Values.Prometheus.lbnodeagent .Values.Prometheus.allocator .Values.lbnodeagent.enabled) }}
{{- if or .podMonitor.enabled .serviceMonitor.enabled }}{{ $isMonitored = true }}{{ end }}
{{- end }}
{{- if $isMonitored }}
{{- $scraper := dict "root" . "component" "" "name" "purelb-metrics" }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "purelb.metadata" $scraper | nindent 2 }}
automountServiceAccountToken: false
---
# The monitors' token, which Kubernetes fills in. A PodMonitor can only take a token from a Secret.
apiVersion: v1
kind: Secret
metadata:
  {{- include "purelb.metadata" $scraper | nindent 2 }}
  annotations:
    kubernetes.io/service-account.name: purelb-metrics
type: kubernetes.io/service-account-token
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:metrics-token
  labels:
    {{- include "purelb.labels" $scraper | nindent 4 }}
rules:
  - nonResourceURLs: [/metrics]
    verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:metrics-token
  labels:
    {{- include "purelb.labels" $scraper | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:metrics-token
subjects:
  - kind: ServiceAccount
    name: purelb-metrics
    namespace: {{ .Release.Namespace }}
{{- end }}
{{- end }}
{{- range $component := list "allocator" "lbnodeagent" }}
{{- $values := get $.Values.Prometheus $component }}
{{- if or (eq $component "allocator") $.Values.lbnodeagent.enabled }}
{{- $metrics := dict "root" $ "component" $component "name" (printf "%s-metrics" $component) }}
{{- if $values.Metrics.enabled }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "purelb.metadata" $metrics | nindent 2 }}
spec:
  type: ClusterIP
  selector:
    {{- include "purelb.selectorLabels" $metrics | nindent 4 }}
  ports:
    - name: metrics
      port: 7472
      targetPort: metrics
{{- end }}
{{- with $values.serviceMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  {{- include "purelb.metadata" (dict "root" $ "component" $component "name" $metrics.name "extraLabels" .extraLabels) | nindent 2 }}
spec:
  endpoints:
    {{- $endpoints := include "purelb.monitorEndpoints" (dict "root" $ "endpoints" .endpoints) | fromYamlArray }}
    {{- if eq $component "lbnodeagent" }}
    {{- /* The operator replaces the label `service` with the name of the metrics Service. The traffic metrics get theirs back. */}}
    {{- $restore := dict "action" "replace" "sourceLabels" (list "__name__" "exported_service") "regex" "purelb_service_.+;(.+)" "targetLabel" "service" }}
    {{- range $endpoints }}
    {{- $_ := set . "metricRelabelings" (prepend (.metricRelabelings | default list) $restore) }}
    {{- end }}
    {{- end }}
    {{- toYaml $endpoints | nindent 4 }}
  selector:
    matchLabels:
      {{- include "purelb.selectorLabels" $metrics | nindent 6 }}
{{- end }}
{{- end }}
{{- with $values.podMonitor }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "purelb.metadata" (dict "root" $ "component" $component "extraLabels" .extraLabels) | nindent 2 }}
spec:
  podMetricsEndpoints:
    {{- include "purelb.monitorEndpoints" (dict "root" $ "endpoints" .endpoints) | nindent 4 }}
  selector:
    matchLabels:
      {{- include "purelb.selectorLabels" $metrics | nindent 6 }}
{{- end }}
{{- end }}
{{- with $values.prometheusRules }}
{{- if .enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $.Release.Name }}-{{ $component }}
  namespace: {{ .namespace | default $.Release.Namespace }}
  labels:
    {{- include "purelb.labels" (dict "root" $ "component" $component "extraLabels" .extraLabels) | nindent 4 }}
spec:
  {{- if .rules }}
  groups:
    - name: purelb-{{ $component }}
      rules:
        {{- tpl (toYaml .rules) $ | nindent 8 }}
  {{- else }}
  {{- $rules := $.Files.Get (printf "files/%s-rules.yaml" $component) }}
  {{- $rules = replace "namespace: purelb}" (printf "namespace: %q}" $.Release.Namespace) $rules }}
  {{- with $.Values.Prometheus.docsURL }}
  {{- $runbook := printf "runbook_url: '%s/troubleshooting.html#alerts'" (trimSuffix "/" .) }}
  {{- $rules = regexReplaceAll "(?m)^( +)annotations:$" $rules (printf "${1}annotations:\n${1}  %s" $runbook) }}
  {{- end }}
  {{- $rules | nindent 2 }}
  {{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.Prometheus.grafanaDashboard }}
{{- if .enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "purelb.metadata" (dict "root" $ "component" "" "name" "purelb-dashboard" "extraLabels" .extraLabels) | nindent 2 }}
data:
  purelb.json: |
    {{- $.Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
{{- end }}
