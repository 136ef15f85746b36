{{- include "purelb.defaults" . -}}
{{- if .Values.bird.enabled }}
{{- include "purelb.bgp.check" . }}
{{- range $index, $kind := include "purelb.bgp.kinds" . | fromYamlArray }}
{{- if $index }}
---
{{- end }}
{{ include "purelb.bgp.workload" (dict "root" $ "kind" $kind "daemon" "bird" "directory" "/run/bird"
  "start" (include "purelb.bird.start" $)
  "readiness" "birdc -r -s /run/bird/bird.ctl show protocols | awk '$2 == \"BGP\" { all++ } /Established/ { up++ } END { exit !NR || all && !up }'"
  "capabilities" (list "NET_ADMIN" "NET_BIND_SERVICE" "NET_RAW")) }}
{{- end }}
{{- end }}

{{- define "purelb.bird.start" -}}
set -eu
trap 'exit 0' TERM INT
until [ -e /run/bgp/bird.conf ]; do sleep 0.2; done
# After a crash, routers with graceful restart still have the routes.
recover=
if [ -e /run/bgp/started ] && grep -q 'graceful restart on' /run/bgp/bird.conf; then recover=-R; fi
touch /run/bgp/started
exec bird -f $recover -c /run/bgp/bird.conf -s /run/bird/bird.ctl
{{- end }}
