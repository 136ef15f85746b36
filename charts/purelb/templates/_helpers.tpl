{{/*
Adds values that are missing, with their defaults. `helm upgrade --reuse-values` takes the defaults of the installed version instead of those in
values.yaml, so newer values are missing then. Every template begins with this.
*/}}
{{- define "purelb.defaults" -}}
{{- include "purelb.addMissing" (dict "values" .Values "defaults" (.Files.Get "files/values.yaml" | fromYaml)) -}}
{{- end }}

{{/* The same for a part of the values. Those that may be null are left out: Helm removes a value that somebody has set to null. */}}
{{- define "purelb.addMissing" -}}
{{- $mayBeNull := list "resources" "securityContext" "containerSecurityContext" "updateStrategy" "tolerations" "extraLabels" -}}
{{- range $key, $default := .defaults -}}
{{- if not (hasKey $.values $key) -}}
{{- if not (has $key $mayBeNull) }}{{ $_ := set $.values $key $default }}{{ end -}}
{{- else if and (kindIs "map" $default) (kindIs "map" (get $.values $key)) (not (has $key $mayBeNull)) -}}
{{- include "purelb.addMissing" (dict "values" (get $.values $key) "defaults" $default) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/*
A container's resources, with a CPU request unless they mention the CPU. The request is not a default in values.yaml, because Helm would merge it
with a user's CPU limit, and Kubernetes rejects a request above the limit.
*/}}
{{- define "purelb.resources" -}}
{{- $resources := deepCopy (.resources | default dict) -}}
{{- $limits := $resources.limits | default dict -}}
{{- /* Helm keeps a null that overrides no default, and Kubernetes would read it as a limit of 0. */ -}}
{{- if kindIs "invalid" $limits.cpu -}}
{{- $_ := unset $limits "cpu" -}}
{{- end -}}
{{- $requests := $resources.requests | default dict -}}
{{- if not (or (hasKey $requests "cpu") (hasKey $limits "cpu")) -}}
{{- $_ := set $resources "requests" (set $requests "cpu" .cpu) -}}
{{- end -}}
{{- toYaml $resources -}}
{{- end }}

{{/* The value of app.kubernetes.io/name. */}}
{{- define "purelb.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 63 | trimSuffix "-" }}
{{- end }}

{{/*
The labels of an object. Called with {root, component, extraLabels}. The component is "" for an object of the whole release. The optional
extraLabels take precedence over commonLabels.
They include the labels of PureLB's manifest (app, component) and of its chart.
helm.sh/chart omits the version's build metadata. Flux puts the Git commit there, so every commit would replace all Pods.
*/}}
{{- define "purelb.labels" -}}
{{- with .root -}}
app: purelb
app.kubernetes.io/name: {{ include "purelb.name" . }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- if not .Values.plainManifest }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name (splitList "+" .Chart.Version | first) | trunc 63 | trimSuffix "-" }}
{{- end }}
{{- end }}
{{- with .component }}
component: {{ . }}
app.kubernetes.io/component: {{ . }}
{{- end }}
{{- include "purelb.checkLabels" (dict "field" "commonLabels" "labels" .root.Values.commonLabels) }}
{{- with include "purelb.stringMap" (list .root.Values.commonLabels .extraLabels) }}
{{ . }}
{{- end }}
{{- end }}

{{/* Refuses the labels that the chart sets itself, by which workloads, monitors and the plugin find the Pods. Called with {field, labels}. */}}
{{- define "purelb.checkLabels" -}}
{{- range $key, $_ := .labels -}}
{{- if regexMatch "^(app|component|helm[.]sh/chart|app[.]kubernetes[.]io/(name|instance|component|version|managed-by))$" $key -}}
{{- fail (printf "%s: the chart sets the label %s itself: remove it from your values" $.field $key) -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/*
Merges a list of label or annotation maps, with later maps taking precedence. Values become strings, because `--set key=false` gives a
boolean. Empty if there are no entries.
*/}}
{{- define "purelb.stringMap" -}}
{{- $merged := dict -}}
{{- range . -}}
{{- range $key, $value := . -}}
{{- if not (kindIs "invalid" $value) }}{{ $_ := set $merged $key (kindIs "string" $value | ternary $value (toJson $value)) }}{{ end -}}
{{- end -}}
{{- end -}}
{{- with $merged }}{{ toYaml . }}{{ end -}}
{{- end }}

{{/*
The labels and annotations of a Pod. Called with {root, component, workload, annotations}. The workload is the key of the Pod's values, whose
podAnnotations take precedence over the optional annotations.
*/}}
{{- define "purelb.podMetadata" -}}
{{- $values := get .root.Values .workload -}}
{{- include "purelb.checkLabels" (dict "field" (printf "%s.podLabels" .workload) "labels" $values.podLabels) -}}
labels:
  {{- include "purelb.labels" (dict "root" .root "component" .component "extraLabels" $values.podLabels) | nindent 2 }}
{{- with include "purelb.stringMap" (list .annotations $values.podAnnotations) }}
annotations:
  {{- . | nindent 2 }}
{{- end }}
{{- end }}

{{/*
The annotations by which a scraper finds a Pod, as YAML. Called with {root, port}. Pods that require a token have none: a job for annotated
Pods covers every tenant's Pods, so it must not send a token.
*/}}
{{- define "purelb.scrapeAnnotations" -}}
{{- if not .root.Values.Prometheus.auth.enabled -}}
prometheus.io/scrape: "true"
prometheus.io/port: {{ .port | quote }}
{{- end -}}
{{- end }}

{{/* A Pod's priority, runtime class and affinity. Called with {root, workload, priorityClassName}, which is the default class. */}}
{{- define "purelb.podScheduling" -}}
{{- $values := get .root.Values .workload -}}
priorityClassName: {{ $values.priorityClassName | default .root.Values.priorityClassName | default .priorityClassName }}
{{- with $values.runtimeClassName }}
runtimeClassName: {{ . | quote }}
{{- end }}
{{- with $values.affinity }}
affinity:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}

{{/*
The labels that select a workload's Pods. Called with {root, component}.
Selectors cannot be changed, so these are the selectors of PureLB's chart or manifest: this chart can then replace it in place.
*/}}
{{- define "purelb.selectorLabels" -}}
{{- if .root.Values.plainManifest -}}
app: purelb
component: {{ .component }}
{{- else -}}
app.kubernetes.io/name: {{ include "purelb.name" .root }}
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .component }}
{{- end }}
{{- end }}

{{/* The metadata of an object of a workload. Called with {root, component}, and optionally with name, extraLabels and annotations. */}}
{{- define "purelb.metadata" -}}
name: {{ .name | default .component }}
namespace: {{ .root.Release.Namespace }}
labels:
  {{- include "purelb.labels" . | nindent 2 }}
{{- with include "purelb.stringMap" (list .annotations) }}
annotations:
  {{- . | nindent 2 }}
{{- end }}
{{- end }}

{{/*
The name of an image: REPOSITORY/NAME:TAG, and @DIGEST if one is set. Called with {root, component}.
The first charts had the default repository "purelb", for images that `make images` built. It names them localhost/bellwether now.
*/}}
{{- define "purelb.imageName" -}}
{{- with .root.Values.image -}}
{{ eq .repository "purelb" | ternary "localhost/bellwether" .repository }}/{{ $.component }}:{{ .tag | default $.root.Chart.AppVersion }}
{{- with get (.digest | default dict) $.component }}@{{ . }}{{ end }}
{{- end }}
{{- end }}

{{/* The image of a workload. Called with {root, component}. */}}
{{- define "purelb.image" -}}
image: {{ include "purelb.imageName" . | quote }}
imagePullPolicy: {{ .root.Values.image.pullPolicy }}
{{- end }}

{{/* The probes of a workload. Called with {root, host}. The host is 127.0.0.1 for a Pod in the host's network. */}}
{{- define "purelb.probes" -}}
{{- if .root.Values.probes.enabled -}}
livenessProbe:
  httpGet:
    {{- with .host }}
    host: {{ . }}
    {{- end }}
    path: /healthz
    port: 7936
  {{- with .root.Values.probes.liveness }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
readinessProbe:
  httpGet:
    {{- with .host }}
    host: {{ . }}
    {{- end }}
    path: /readyz
    port: 7936
  {{- toYaml .root.Values.probes.readiness | nindent 2 }}
{{- end }}
{{- end }}

{{/*
The variables that limit /metrics to users with the right to get it. The programs accept the monitors' token until the API server denies it.
Its Secret is optional, so that enabling a monitor replaces no Pod.
*/}}
{{- define "purelb.metricsAuth" -}}
{{- if .Values.Prometheus.auth.enabled -}}
- name: PURELB_METRICS_AUTH
  value: "true"
- name: METRICS_TOKEN
  valueFrom:
    secretKeyRef:
      name: purelb-metrics
      key: token
      optional: true
{{- end }}
{{- end }}

{{/*
A monitor's endpoints as YAML. With Prometheus.auth, those for the metrics port get TLS, and the chart's token unless they have credentials.
Called with {root, endpoints}.
*/}}
{{- define "purelb.monitorEndpoints" -}}
{{- $endpoints := .endpoints | default (list (dict "port" "metrics" "path" "/metrics")) | deepCopy -}}
{{- $metricsPorts := list "metrics" "7472" (toString .root.Values.lbnodeagent.metricsPort) -}}
{{- range $endpoints -}}
{{- if and $.root.Values.Prometheus.auth.enabled (has (.port | default .targetPort | default "metrics" | toString) $metricsPorts) -}}
{{- $_ := set . "scheme" "https" -}}
{{- if not .tlsConfig }}{{ $_ := set . "tlsConfig" (dict "insecureSkipVerify" true) }}{{ end -}}
{{- if not (or .authorization .bearerTokenFile (dig "bearerTokenSecret" "name" "" .) .basicAuth .oauth2) -}}
{{- $_ := unset . "bearerTokenSecret" -}}
{{- $_ := set . "authorization" (dict "credentials" (dict "name" "purelb-metrics" "key" "token")) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- toYaml $endpoints -}}
{{- end }}

{{/* All load-balancer classes that the allocator serves, with commas between them. Empty: PureLB's, which are its default. */}}
{{- define "purelb.classes" -}}
{{- $classes := list "purelb.io/purelb" "purelb.io/purelbv2" -}}
{{- range .Values.loadBalancerClasses -}}
{{- if not (regexMatch "^([a-z0-9]([-a-z0-9]*[a-z0-9])?([.][a-z0-9]([-a-z0-9]*[a-z0-9])?)*/)?[A-Za-z0-9]([-A-Za-z0-9_.]{0,61}[A-Za-z0-9])?$" .) -}}
{{- fail (printf "loadBalancerClasses: %q cannot be a load-balancer class: write a name such as example.org/internal" .) -}}
{{- end -}}
{{- $classes = append $classes . -}}
{{- end -}}
{{- if .Values.loadBalancerClasses }}{{ $classes | uniq | join "," }}{{ end -}}
{{- end }}

{{/*
Not empty if the namespace has agents of PureLB v0.15 or later, which use Leases instead of a gossip key. Pods count too, because the
DaemonSet is already this chart's when Helm runs again during the rollout. Always empty if Helm has no cluster, as under Argo CD.
*/}}
{{- define "purelb.hasPureLBAgents" -}}
{{- $daemonSet := lookup "apps/v1" "DaemonSet" .Release.Namespace "lbnodeagent" -}}
{{- $pods := (lookup "v1" "Pod" .Release.Namespace "").items | default list -}}
{{- range append $pods (dig "spec" "template" dict $daemonSet) -}}
{{- /* A deleted Pod can stay for ever if its node is down. */ -}}
{{- if not (dig "metadata" "deletionTimestamp" "" .) -}}
{{- range dig "spec" "containers" list . -}}
{{- $variables := list -}}
{{- range .env }}{{ $variables = append $variables .name }}{{ end -}}
{{- if and (has "PURELB_LEASE_DURATION" $variables) (not (has "ML_GROUP" $variables)) }}true{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end }}

{{/*
Whether the LBNodeAgent needs fields of purelb.io/v2: "true" or "". PureLB's agents read only those fields, and an upgrade would remove them.
An installation that takes over an existing LBNodeAgent leaves them unchanged.
Hiding VIPs doesn't count, because the v2 object would overwrite a localInterface or dummyInterface that the user has patched.
*/}}
{{- define "purelb.v2Agent" -}}
{{- with .Values.lbnodeagent -}}
{{- $addresses := .addressConfig | default dict -}}
{{- $hasAddressOptions := or $addresses.dummyInterface (omit ($addresses.localInterface | default dict) "hidden") -}}
{{- if or .localInterface .dummyInterface .garpConfig $hasAddressOptions (and $.Release.IsUpgrade (include "purelb.hasPureLBAgents" $)) }}true{{ end }}
{{- end }}
{{- end }}

{{/* The apiVersion of the chart's ServiceGroup. A local group defaults to v1, because PureLB's values use it for routed pools too. */}}
{{- define "purelb.groupVersion" -}}
{{- with .Values.serviceGroup -}}
{{- .apiVersion | default (or (hasKey .spec "remote") (hasKey .spec "external") | ternary "purelb.io/v2" "purelb.io/v1") -}}
{{- end -}}
{{- end }}

{{/* Not empty if the values create a ServiceGroup or the namespace has one. A lookup fails for a kind that the cluster doesn't serve. */}}
{{- define "purelb.hasGroups" -}}
{{- if or .Values.serviceGroup.create (regexMatch "kind\\W+ServiceGroup" (toJson .Values.extraObjects)) -}}
true
{{- else if .Capabilities.APIVersions.Has "purelb.io/v2/ServiceGroup" -}}
{{- if (lookup "purelb.io/v2" "ServiceGroup" .Release.Namespace "").items }}true{{ end -}}
{{- end -}}
{{- end }}

{{/*
Not empty if a CRD of the cluster is missing or differs from the chart's. A first installation has created them by now, so it needs no Job,
and no Pod can hold it up.
*/}}
{{- define "purelb.crdsDiffer" -}}
{{- range $path, $_ := .Files.Glob "crds/*.yaml" -}}
{{- $wanted := $.Files.Get $path | fromYaml -}}
{{- $stored := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" $wanted.metadata.name -}}
{{- $names := omit (dig "spec" "names" dict $stored) "listKind" -}}
{{- if ne (list $names (dig "spec" "versions" list $stored) | toJson) (list $wanted.spec.names $wanted.spec.versions | toJson) }}true{{ end -}}
{{- end -}}
{{- end }}

{{/*
The keys of the taints that keep the allocator off all nodes, or "". Taints of node conditions end by themselves. Tolerations and selectors
of the user are left to the scheduler.
*/}}
{{- define "purelb.blockingTaints" -}}
{{- if not .Values.allocator.tolerations -}}
{{- $keys := list -}}
{{- $hasFreeNode := false -}}
{{- range (lookup "v1" "Node" "" "").items -}}
{{- $before := len $keys -}}
{{- range dig "spec" "taints" list . -}}
{{- if and (ne .effect "PreferNoSchedule") (not (hasPrefix "node.kubernetes.io/" .key)) }}{{ $keys = append $keys .key }}{{ end -}}
{{- end -}}
{{- if eq (len $keys) $before }}{{ $hasFreeNode = true }}{{ end -}}
{{- end -}}
{{- if not $hasFreeNode }}{{ $keys | uniq | join " " }}{{ end -}}
{{- end -}}
{{- end }}

{{/* The annotations of objects that exist only before an installation or upgrade. Called with their order, as a string. */}}
{{- define "purelb.crdsHook" -}}
helm.sh/hook: pre-install,pre-upgrade
helm.sh/hook-weight: {{ . | quote }}
helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{/*
Part of the spec of a Pod that runs one command of the allocator's program, on the nodes that the allocator can run on. It takes only the
node affinity, because the allocator's anti-affinity could leave it no node. Called with {root, name, command}.
*/}}
{{- define "purelb.errand" -}}
{{- with .root.Values.imagePullSecrets -}}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{ end -}}
nodeSelector:
  {{- mustMerge (dict "kubernetes.io/os" "linux") (.root.Values.allocator.nodeSelector | default dict) | toYaml | nindent 2 }}
{{- with .root.Values.allocator.affinity.nodeAffinity }}
affinity:
  nodeAffinity:
    {{- toYaml . | nindent 4 }}
{{- end }}
{{- with .root.Values.allocator.runtimeClassName }}
runtimeClassName: {{ . | quote }}
{{- end }}
{{- with .root.Values.allocator.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .root.Values.allocator.securityContext }}
securityContext:
  {{- toYaml . | nindent 2 }}
{{- end }}
containers:
  - name: {{ .name }}
    {{- include "purelb.image" (dict "root" .root "component" "allocator") | nindent 4 }}
    args: {{ toJson .command }}
    env:
      - name: PURELB_NAMESPACE
        valueFrom:
          fieldRef:
            fieldPath: metadata.namespace
      - name: PURELB_LOG_LEVEL
        value: {{ .root.Values.logLevel | quote }}
    resources:
      {{- include "purelb.resources" (dict "resources" .root.Values.allocator.resources "cpu" "20m") | nindent 6 }}
    {{- with .root.Values.allocator.containerSecurityContext }}
    securityContext:
      {{- toYaml . | nindent 6 }}
    {{- end }}
{{- end }}

{{/* Refuses a second release, since two allocators would assign the same addresses. Helm itself would only report a conflict of ClusterRoles. */}}
{{- define "purelb.onlyRelease" -}}
{{- $role := lookup "rbac.authorization.k8s.io/v1" "ClusterRole" "" "purelb:allocator" -}}
{{- $annotations := dig "metadata" "annotations" dict $role | default dict -}}
{{- $name := get $annotations "meta.helm.sh/release-name" -}}
{{- $namespace := get $annotations "meta.helm.sh/release-namespace" -}}
{{- if and $name (or (ne $name .Release.Name) (ne $namespace .Release.Namespace)) -}}
{{- fail (printf "this cluster already has release %s in namespace %s, and two releases would assign the same addresses: upgrade that release (helm upgrade %s --namespace %s) or uninstall it first" $name $namespace $name $namespace) -}}
{{- end -}}
{{- end }}

{{/*
Refuses to remove PureLB's BGP speaker without a replacement. Since v0.16 it is a container of the DaemonSet that this chart replaces, so routers
would lose all routed addresses. gobgp.enabled=false says that this is intended. Releases of this chart do not have that container: they are
upgraded whatever the value is.
*/}}
{{- define "purelb.keepBGP" -}}
{{- $gobgp := .Values.gobgp | default dict -}}
{{- if not (or (include "purelb.bgp.daemon" .) (eq (toString $gobgp.enabled) "false")) -}}
{{- $found := "" -}}
{{- $agents := lookup "apps/v1" "DaemonSet" .Release.Namespace "lbnodeagent" -}}
{{- range dig "spec" "template" "spec" "containers" list $agents -}}
{{- if eq .name "k8gobgp" }}{{ $found = "the DaemonSet lbnodeagent has a container k8gobgp" }}{{ end -}}
{{- end -}}
{{- if and .Release.IsInstall .Values.lbnodeagent.enabled (not $found) -}}
{{- if $gobgp.enabled -}}
{{- $found = "gobgp.enabled is true" -}}
{{- else if $agents -}}
{{- /* PureLB before v0.16, or without that container: another program speaks BGP, and goes on. */ -}}
{{- else if .Capabilities.APIVersions.Has "bgp.purelb.io/v1/BGPConfiguration" -}}
{{- range (lookup "bgp.purelb.io/v1" "BGPConfiguration" "" "").items | default list -}}
{{- $found = printf "there is a BGPConfiguration %s in namespace %s" .metadata.name .metadata.namespace -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if $found -}}
{{- fail (printf "%s, and this chart does not run PureLB's BGP speaker (k8gobgp): routers would lose all routed addresses. Set bird.enabled=true or frr.enabled=true and list your routers under bgp.neighbors. If BIRD or FRR already runs on the nodes, set lbnodeagent.routingDaemon. If another program announces these addresses, or if there are none, set gobgp.enabled=false" $found) -}}
{{- end -}}
{{- end -}}
{{- end }}
