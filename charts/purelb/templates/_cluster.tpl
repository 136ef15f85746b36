{{/*
Not empty if Helm is connected to a cluster, which a plain `helm template` is not. Hooks are rendered only then, because kubectl and Kustomize
would install them as ordinary objects. With a cluster, even an empty list has an apiVersion and a kind.
charts/test replaces this file to render the hooks.
*/}}
{{- define "purelb.hasCluster" -}}
{{- if lookup "v1" "Pod" .Release.Namespace "" }}true{{ end -}}
{{- end }}
