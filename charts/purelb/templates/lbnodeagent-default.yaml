{{- include "purelb.defaults" . -}}
{{- if and .Values.lbnodeagent.enabled (not .Values.plainManifest) -}}
{{- $v2 := eq (include "purelb.v2Agent" .) "true" -}}
apiVersion: {{ $v2 | ternary "purelb.io/v2" "purelb.io/v1" }}
kind: LBNodeAgent
metadata:
  {{- include "purelb.metadata" (dict "root" . "component" "lbnodeagent" "name" "default") | nindent 2 }}
spec:
  {{- /* An unset value leaves the field to whoever has patched it. */}}
  {{- if kindIs "bool" .Values.lbnodeagent.ignoreExcludeLabel }}
  ignoreExcludeLabel: {{ .Values.lbnodeagent.ignoreExcludeLabel }}
  {{- end }}
  local:
    {{- with .Values.lbnodeagent }}
    {{- if $v2 }}
    localInterface: {{ .localInterface | default .localint | quote }}
    dummyInterface: {{ .dummyInterface | default .extlbint | quote }}
    {{- with .garpConfig }}
    garpConfig:
      {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- else }}
    localint: {{ .localint | quote }}
    extlbint: {{ .extlbint | quote }}
    {{- end }}
    {{- with .addressConfig }}
    addressConfig:
      {{- toYaml . | nindent 6 }}
    {{- end }}
    {{- end }}
  {{- with include "purelb.bgp.settings" . }}
  bgp:
    {{- . | trim | nindent 4 }}
  {{- end }}
{{- end }}
