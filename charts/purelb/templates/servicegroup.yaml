{{- include "purelb.defaults" . -}}
{{- with .Values.serviceGroup }}
{{- if .create -}}
apiVersion: {{ include "purelb.groupVersion" $ }}
kind: ServiceGroup
metadata:
  name: {{ .name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "purelb.labels" (dict "root" $ "component" "") | nindent 4 }}
spec:
  {{- if not .spec }}
  {{- fail "serviceGroup.spec is empty: set the addresses, such as serviceGroup.spec.local.v4pool" }}
  {{- end }}
  {{- toYaml .spec | nindent 2 }}
{{- end }}
{{- end }}
