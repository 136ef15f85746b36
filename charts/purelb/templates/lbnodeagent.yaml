{{- include "purelb.defaults" . -}}
{{- if .Values.lbnodeagent.enabled -}}
{{- $agent := dict "root" . "component" "lbnodeagent" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "purelb.metadata" (dict "root" . "component" "lbnodeagent" "annotations" .Values.lbnodeagent.serviceAccount.annotations) | nindent 2 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  {{- include "purelb.metadata" (dict "root" . "component" "lbnodeagent" "annotations" .Values.lbnodeagent.annotations) | nindent 2 }}
spec:
  updateStrategy:
    {{- toYaml .Values.lbnodeagent.updateStrategy | nindent 4 }}
  selector:
    matchLabels:
      {{- include "purelb.selectorLabels" $agent | nindent 6 }}
  template:
    metadata:
      {{- $annotations := include "purelb.scrapeAnnotations" (dict "root" . "port" .Values.lbnodeagent.metricsPort) | fromYaml }}
      {{- if .Values.memberlistSecretKey }}
      {{- /* Agents read the key from their environment, so a new key needs new Pods. */}}
      {{- $_ := set $annotations "checksum/memberlist" (include (print $.Template.BasePath "/memberlist.yaml") . | sha256sum) }}
      {{- end }}
      {{- include "purelb.podMetadata" (dict "root" . "component" "lbnodeagent" "workload" "lbnodeagent" "annotations" $annotations) | nindent 6 }}
    spec:
      serviceAccountName: lbnodeagent
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "purelb.podScheduling" (dict "root" . "workload" "lbnodeagent" "priorityClassName" "system-node-critical") | nindent 6 }}
      # Agents add addresses to the interfaces of the node.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # Time for other nodes to take over the addresses.
      terminationGracePeriodSeconds: {{ add 25 .Values.lbnodeagent.routersFollowSeconds }}
      nodeSelector:
        {{- mustMerge (dict "kubernetes.io/os" "linux") (.Values.lbnodeagent.nodeSelector | default dict) | toYaml | nindent 8 }}
      {{- with .Values.lbnodeagent.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.lbnodeagent.securityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: lbnodeagent
          {{- include "purelb.image" $agent | nindent 10 }}
          env:
            - name: PURELB_NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: PURELB_HOST
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIP
            - name: PURELB_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: PURELB_LOG_LEVEL
              value: {{ .Values.logLevel | quote }}
            {{- if ne .Values.logFormat "text" }}
            - name: PURELB_LOG_FORMAT
              value: {{ .Values.logFormat | quote }}
            {{- end }}
            {{- if ne (int .Values.lbnodeagent.metricsPort) 7472 }}
            - name: PURELB_PORT
              value: {{ .Values.lbnodeagent.metricsPort | quote }}
            {{- end }}
            {{- with include "purelb.metricsAuth" . }}
            {{- . | nindent 12 }}
            {{- end }}
            - name: PURELB_ROUTERS_FOLLOW_SECONDS
              value: {{ .Values.lbnodeagent.routersFollowSeconds | quote }}
            - name: PURELB_BYPASS_DEAD_NODES
              value: {{ .Values.lbnodeagent.bypassDeadNodes | quote }}
            - name: PURELB_RANK_BY_HEALTH
              value: {{ .Values.lbnodeagent.rankByHealth | quote }}
            - name: PURELB_COUNT_TRAFFIC
              value: {{ .Values.lbnodeagent.countTraffic | quote }}
            {{- if not (kindIs "invalid" .Values.lbnodeagent.takeoverDelaySeconds) }}
            - name: PURELB_TAKEOVER_DELAY_SECONDS
              value: {{ .Values.lbnodeagent.takeoverDelaySeconds | int | quote }}
            {{- end }}
            - name: PURELB_ARP_BURST_RATE
              value: {{ .Values.lbnodeagent.arpBurstRate | int | quote }}
            - name: PURELB_SEND_FLOWS_ON
              value: {{ .Values.lbnodeagent.sendFlowsOn | quote }}
            {{- if .Values.lbnodeagent.rackTunnel }}
            - name: PURELB_RACK_TUNNEL
              value: "true"
            {{- end }}
            {{- if not (kindIs "invalid" .Values.lbnodeagent.resetAfterSeconds) }}
            - name: PURELB_RESET_AFTER_SECONDS
              value: {{ .Values.lbnodeagent.resetAfterSeconds | quote }}
            {{- end }}
            - name: PURELB_REPLY_MARK_MASK
              value: {{ .Values.lbnodeagent.replyRouting.markMask | quote }}
            - name: PURELB_REPLY_RULE_PRIORITY
              value: {{ .Values.lbnodeagent.replyRouting.rulePriority | quote }}
            - name: PURELB_REPLY_FIRST_TABLE
              value: {{ .Values.lbnodeagent.replyRouting.firstTable | quote }}
            {{- if ne (int .Values.lbnodeagent.kubeProxyHealthPort) 10256 }}
            - name: PURELB_KUBE_PROXY_HEALTH_PORT
              value: {{ .Values.lbnodeagent.kubeProxyHealthPort | quote }}
            {{- end }}
            {{- with include "purelb.bgp.daemon" . }}
            - name: PURELB_ROUTING_DAEMON
              value: {{ . | quote }}
            {{- end }}
            # The Pod waits for this Secret, which the allocator creates.
            - name: ML_GROUP
              valueFrom:
                secretKeyRef:
                  name: purelb-memberlist
                  key: secretkey
            - name: ML_GROUP_SECONDARY
              valueFrom:
                secretKeyRef:
                  name: purelb-memberlist
                  key: secondarykey
                  optional: true
            {{- with .Values.lbnodeagent.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: metrics
              containerPort: {{ .Values.lbnodeagent.metricsPort }}
            - name: memberlist
              containerPort: 7934
              protocol: TCP
            - name: memberlist-udp
              containerPort: 7934
              protocol: UDP
            # Nodes monitor each other by this port, in each subnet with addresses.
            - name: standby
              containerPort: 7935
              protocol: UDP
          {{- with include "purelb.probes" (dict "root" . "host" "127.0.0.1") }}
          {{- . | nindent 10 }}
          {{- end }}
          resources:
            {{- include "purelb.resources" (dict "resources" .Values.lbnodeagent.resources "cpu" "200m") | nindent 12 }}
          {{- with .Values.lbnodeagent.containerSecurityContext }}
          securityContext:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          {{- with include "purelb.bgp.daemon" . }}
          volumeMounts:
            - name: routing
              mountPath: {{ regexReplaceAll "^[a-z]*=" . "" | dir }}
              readOnly: true
      volumes:
        # The routing daemon's socket, to query the advertised routes.
        - name: routing
          hostPath:
            path: {{ regexReplaceAll "^[a-z]*=" . "" | dir }}
            type: DirectoryOrCreate
          {{- end }}
          {{- if .Values.plainManifest }}
          volumeMounts:
            - name: purelb-bird
              mountPath: /run/purelb/bird
              readOnly: true
      volumes:
        # The socket of BIRD on the nodes with the label purelb.io/bgp.
        - name: purelb-bird
          hostPath:
            path: /run/purelb/bird
            type: DirectoryOrCreate
          {{- end }}
{{- end }}
