{{/*
The groups of nodes with the same BGP settings, as a list in YAML: each has name, nodeSelector, localAS and neighbors.
bgp.nodes lists them. Without it there is one group with all nodes.
*/}}
{{- define "purelb.bgp.kinds" -}}
{{- $bgp := .Values.bgp }}
{{- range $bgp.nodes | default (list dict) }}
- name: {{ .name | default "" | quote }}
  nodeSelector: {{ .nodeSelector | default dict | toJson }}
  localAS: {{ .localAS | default $bgp.localAS | int64 }}
  neighbors: {{ concat ($bgp.neighbors | default list) (.neighbors | default list) | toJson }}
{{- end }}
{{- end }}

{{/* Refuses settings that no routing daemon can work with. */}}
{{- define "purelb.bgp.check" -}}
{{- $bgp := .Values.bgp }}
{{- if and .Values.bird.enabled .Values.frr.enabled }}
{{- fail "bird.enabled and frr.enabled are both true: a node has one BGP port, so enable only one of them" }}
{{- end }}
{{- if .Values.lbnodeagent.routingDaemon }}
{{- fail "lbnodeagent.routingDaemon is for your own BIRD or FRR: leave it empty with bird.enabled or frr.enabled" }}
{{- end }}
{{- if not .Values.lbnodeagent.enabled }}
{{- fail "bird.enabled and frr.enabled need lbnodeagent.enabled: only the node agents put addresses on the interface that BIRD and FRR announce" }}
{{- end }}
{{- if include "purelb.bgp.isSet" . }}
{{- range $bgp.nodes }}
{{- if not (and .name .nodeSelector) }}
{{- fail "bgp.nodes: each entry needs a name and a nodeSelector" }}
{{- end }}
{{- end }}
{{- range $kind := include "purelb.bgp.kinds" . | fromYamlArray }}
{{- $where := empty $kind.name | ternary "bgp" (printf "bgp.nodes, %s" $kind.name) }}
{{- if not $kind.neighbors }}
{{- fail (printf "%s: neighbors is empty: list the routers that the nodes announce addresses to" $where) }}
{{- end }}
{{- range $kind.neighbors }}
{{- if not (or .localAS $kind.localAS) }}
{{- fail (printf "%s: localAS is missing: set it to the AS number of the nodes" $where) }}
{{- end }}
{{- if or (not .as) (eq (empty .address) (empty .interface)) }}
{{- fail (printf "%s: the neighbor %s needs an as, and either an address or an interface" $where (toJson .)) }}
{{- end }}
{{- if and .address (ne .address "gateway") (not (regexMatch (include "purelb.bgp.address" $) .address)) }}
{{- fail (printf "%s: the neighbor %s is not an IP address or gateway" $where .address) }}
{{- end }}
{{- if and .passwordSecret (not (and .passwordSecret.name .passwordSecret.key)) }}
{{- fail (printf "%s: passwordSecret of the neighbor %s needs the name of a Secret and a key in it" $where (.address | default .interface)) }}
{{- end }}
{{- end }}
{{- end }}
{{- range $bgp.communities }}
{{- if not (regexMatch "^([0-9]+(:[0-9]+){1,2}|no-export|no-advertise|no-export-subconfed|no-peer|graceful-shutdown|blackhole)$" (toString .)) }}
{{- fail (printf "bgp.communities: %v is not a community: write \"64512:100\", \"64512:1:100\" for a large one, or a name such as no-export" .) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* "true" if the values name sessions. Otherwise they are in LBNodeAgents that the user writes. */}}
{{- define "purelb.bgp.isSet" -}}
{{- with .Values.bgp }}{{ if or .localAS .neighbors .nodes }}true{{ end }}{{ end }}
{{- end }}

{{/* spec.bgp of the LBNodeAgent "default", from the values under bgp. Empty if no daemon is enabled. */}}
{{- define "purelb.bgp.settings" -}}
{{- if and (or .Values.bird.enabled .Values.frr.enabled) (include "purelb.bgp.isSet" .) }}
{{- $bgp := .Values.bgp }}
{{- $neighbors := list }}
{{- range $kind := include "purelb.bgp.kinds" . | fromYamlArray }}
{{- range $kind.neighbors }}
{{- $neighbor := dict }}
{{- range $field, $value := . }}
{{- if and (has $field (list "as" "localAS" "port" "multihop" "holdTime")) (or (kindIs "float64" $value) (regexMatch "^[0-9]+$" (toString $value))) }}
{{- $value = int64 $value }}
{{- end }}
{{- /* Empty values mean the default, except a hold time of 0. */}}
{{- if or $value (and (eq $field "holdTime") (kindIs "int64" $value)) }}{{ $_ := set $neighbor $field $value }}{{ end }}
{{- end }}
{{- if and (not $neighbor.localAS) (ne (int64 $kind.localAS) (int64 $bgp.localAS)) }}{{ $_ := set $neighbor "localAS" (int64 $kind.localAS) }}{{ end }}
{{- /* A node must match both selectors. If they contradict each other, the neighbor is not for this group. */}}
{{- $isForGroup := true }}
{{- with $kind.nodeSelector }}
{{- $selector := $neighbor.nodeSelector | default dict }}
{{- $labels := $selector.matchLabels | default dict }}
{{- range $label, $value := . }}
{{- if and (hasKey $labels $label) (ne (get $labels $label) $value) }}{{ $isForGroup = false }}{{ end }}
{{- $_ := set $labels $label $value }}
{{- end }}
{{- $_ := set $neighbor "nodeSelector" (set $selector "matchLabels" $labels) }}
{{- end }}
{{- if $isForGroup }}{{ $neighbors = append $neighbors $neighbor }}{{ end }}
{{- end }}
{{- end }}
{{- with $bgp.localAS }}
as: {{ int64 . }}
{{- end }}
holdTime: {{ $bgp.holdTime }}
bfd:
  interval: {{ $bgp.bfd.interval }}
  multiplier: {{ $bgp.bfd.multiplier }}
{{- with $bgp.communities }}
communities:
  {{- range . }}
  - {{ toString . | quote }}
  {{- end }}
{{- end }}
neighbors:
  {{- toYaml $neighbors | nindent 2 }}
{{- end }}
{{- end }}

{{/* Names of the Secrets with passwords, which the Pods can read. */}}
{{- define "purelb.bgp.passwordSecrets" -}}
{{- $names := concat (list "bgp") (.Values.bgp.passwordSecrets | default list) }}
{{- range include "purelb.bgp.kinds" . | fromYamlArray }}
{{- range .neighbors }}
{{- with .passwordSecret }}{{ $names = append $names .name }}{{ end }}
{{- end }}
{{- end }}
{{- uniq $names | sortAlpha | toJson }}
{{- end }}

{{/* The pattern of an IP address. Numbers have no leading zeros. */}}
{{- define "purelb.bgp.address" -}}
{{- $byte := "(25[0-5]|2[0-4][0-9]|1[0-9][0-9]|[1-9]?[0-9])" -}}
^({{ $byte }}(\.{{ $byte }}){3}|[0-9a-fA-F:]*:[0-9a-fA-F:.]*)$
{{- end }}

{{/* The routing daemon that the node agents query for advertised routes, as KIND=SOCKET with a path on the node. Empty: none. */}}
{{- define "purelb.bgp.daemon" -}}
{{- if .Values.plainManifest }}{{/* The agents' own default. */}}
{{- else if .Values.bird.enabled }}bird=/run/purelb/bird/bird.ctl
{{- else if .Values.frr.enabled }}frr=/run/purelb/frr/bgpd.vty
{{- else }}{{ .Values.lbnodeagent.routingDaemon }}
{{- end }}
{{- end }}

{{/* Name of the DaemonSet of a routing daemon, for a group of nodes. Called with {root, kind, daemon}. */}}
{{- define "purelb.bgp.name" -}}
{{- if .root.Values.plainManifest }}purelb-{{ .daemon }}
{{- else }}{{ .daemon }}{{ with .kind.name }}-{{ . }}{{ end }}
{{- end }}
{{- end }}

{{/* A shell function for the daemons' scripts. */}}
{{- define "purelb.bgp.isUpgrade" -}}
# The container "bgp" stops at the same time, and writes the reason.
is_upgrade() {
  for _ in $(seq 100); do [ -e /run/bgp/stop ] || sleep 0.05; done
  grep -qs upgrade /run/bgp/stop
}
{{- end }}

{{/*
DaemonSet and ConfigMap of a routing daemon, for a group of nodes. Called with {root, kind, daemon, start, readiness, capabilities, directory}:
"start" is a script, "directory" contains the daemon's sockets. The container "bgp" writes the configuration from the LBNodeAgents, and
reloads it when they change.
*/}}
{{- define "purelb.bgp.workload" -}}
{{- $root := .root }}
{{- $values := index $root.Values .daemon }}
{{- $name := include "purelb.bgp.name" . }}
{{- $component := dict "root" $root "component" $name -}}
{{- $secrets := include "purelb.bgp.passwordSecrets" $root | fromJsonArray -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "purelb.metadata" $component | nindent 2 }}
data:
  start: |
    {{- .start | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "purelb.metadata" (dict "root" $root "component" $name "annotations" $values.annotations) | nindent 2 }}
spec:
  # Nodes are updated one by one. The next one follows when the first session of this one is up again.
  updateStrategy:
    {{- if $values.updateOnDelete }}
    type: OnDelete
    {{- else }}
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
    {{- end }}
  minReadySeconds: 5
  selector:
    matchLabels:
      {{- include "purelb.selectorLabels" $component | nindent 6 }}
  template:
    metadata:
      {{- $annotations := dict "checksum/start" (sha256sum .start) }}
      {{- include "purelb.podMetadata" (dict "root" $root "component" $name "workload" .daemon "annotations" $annotations) | nindent 6 }}
    spec:
      serviceAccountName: lbnodeagent
      # Only the container "bgp" gets a token.
      automountServiceAccountToken: false
      {{- with $root.Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "purelb.podScheduling" (dict "root" $root "workload" .daemon "priorityClassName" "system-node-critical") | nindent 6 }}
      {{- with $values.securityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      terminationGracePeriodSeconds: 10
      nodeSelector:
        {{- mustMerge (dict "kubernetes.io/os" "linux") .kind.nodeSelector ($values.nodeSelector | default dict) | toYaml | nindent 8 }}
      {{- with $values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: {{ .daemon }}
          image: {{ $values.image | default (include "purelb.imageName" (dict "root" $root "component" .daemon)) | quote }}
          imagePullPolicy: {{ $root.Values.image.pullPolicy }}
          command: [/bin/sh, /etc/bgp/start]
          readinessProbe:
            exec:
              command: [/bin/sh, -c, {{ .readiness | quote }}]
            periodSeconds: 2
          resources:
            {{- include "purelb.resources" (dict "resources" $values.resources "cpu" "50m") | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            runAsUser: 0
            seccompProfile:
              type: RuntimeDefault
            capabilities:
              drop: [ALL]
              add: [{{ join ", " .capabilities }}]
          volumeMounts:
            - name: start
              mountPath: /etc/bgp
            - name: configuration
              mountPath: /run/bgp
            - name: run
              mountPath: {{ .directory }}
            - name: expected
              mountPath: {{ .directory }}/expected
        - name: bgp
          {{- include "purelb.image" (dict "root" $root "component" "lbnodeagent") | nindent 10 }}
          command: [/lbnodeagent, bgp]
          env:
            - name: PURELB_NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: PURELB_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: PURELB_LOG_LEVEL
              value: {{ $root.Values.logLevel | quote }}
            {{- if ne $root.Values.logFormat "text" }}
            - name: PURELB_LOG_FORMAT
              value: {{ $root.Values.logFormat | quote }}
            {{- end }}
            - name: PURELB_ROUTING_DAEMON
              value: {{ .daemon }}={{ .directory }}/{{ eq .daemon "bird" | ternary "bird.ctl" "bgpd.vty" }}
            - name: PURELB_DAEMON_SET
              value: {{ $name }}
          resources:
            {{- include "purelb.resources" (dict "resources" $values.resources "cpu" "10m") | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            runAsUser: 0
            seccompProfile:
              type: RuntimeDefault
            capabilities:
              drop: [ALL]
              # To detect routers that connect to port 179.
              add: [NET_RAW]
          volumeMounts:
            - name: configuration
              mountPath: /run/bgp
            - name: run
              mountPath: {{ .directory }}
            - name: expected
              mountPath: {{ .directory }}/expected
            - name: token
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
            {{- range $index, $secret := $secrets }}
            - name: password-{{ $index }}
              mountPath: /etc/bgp/passwords/{{ $secret }}
              readOnly: true
            {{- end }}
      volumes:
        - name: start
          configMap:
            name: {{ $name }}
        # The daemon's configuration, with passwords. Only these containers can read it.
        - name: configuration
          emptyDir:
            medium: Memory
        # The control socket, for the node agent and for birdc and vtysh on the node.
        - name: run
          hostPath:
            path: /run/purelb/{{ .daemon }}
            type: DirectoryOrCreate
        # This directory tells the node agent to expect a daemon on this node, even if its image cannot be pulled.
        - name: expected
          hostPath:
            path: /run/purelb/{{ .daemon }}/expected
            type: DirectoryOrCreate
        - name: token
          projected:
            sources:
              - serviceAccountToken:
                  path: token
              - configMap:
                  name: kube-root-ca.crt
                  items: [{key: ca.crt, path: ca.crt}]
              - downwardAPI:
                  items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]
        {{- range $index, $secret := $secrets }}
        - name: password-{{ $index }}
          secret:
            secretName: {{ $secret }}
            optional: true
            defaultMode: 0400
        {{- end }}
{{- end }}
