{{- include "purelb.defaults" . -}}
{{- $allocator := dict "root" . "component" "allocator" -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- include "purelb.metadata" (dict "root" . "component" "allocator" "annotations" .Values.allocator.serviceAccount.annotations) | nindent 2 }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "purelb.metadata" (dict "root" . "component" "allocator" "annotations" .Values.allocator.annotations) | nindent 2 }}
spec:
  # One replica is active, the others wait for its Lease.
  replicas: {{ .Values.allocator.replicas }}
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "purelb.selectorLabels" $allocator | nindent 6 }}
  template:
    metadata:
      {{- $annotations := include "purelb.scrapeAnnotations" (dict "root" . "port" 7472) | fromYaml }}
      {{- include "purelb.podMetadata" (dict "root" . "component" "allocator" "workload" "allocator" "annotations" $annotations) | nindent 6 }}
    spec:
      serviceAccountName: allocator
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- include "purelb.podScheduling" (dict "root" . "workload" "allocator" "priorityClassName" "system-cluster-critical") | nindent 6 }}
      nodeSelector:
        {{- mustMerge (dict "kubernetes.io/os" "linux") (.Values.allocator.nodeSelector | default dict) | toYaml | nindent 8 }}
      {{- with .Values.allocator.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.allocator.securityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      # Replicas run on different nodes if possible.
      topologySpreadConstraints:
        {{- with .Values.allocator.topologySpreadConstraints }}
        {{- toYaml . | nindent 8 }}
        {{- else }}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "purelb.selectorLabels" $allocator | nindent 14 }}
        {{- end }}
      containers:
        - name: allocator
          {{- include "purelb.image" $allocator | nindent 10 }}
          env:
            - name: PURELB_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: PURELB_POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: DEFAULT_ANNOUNCER
              value: {{ .Values.defaultAnnouncer | quote }}
            {{- with include "purelb.classes" . }}
            - name: PURELB_LOAD_BALANCER_CLASSES
              value: {{ . | quote }}
            {{- end }}
            - name: PURELB_LOG_LEVEL
              value: {{ .Values.logLevel | quote }}
            {{- if ne .Values.logFormat "text" }}
            - name: PURELB_LOG_FORMAT
              value: {{ .Values.logFormat | quote }}
            {{- end }}
            {{- with include "purelb.metricsAuth" . }}
            {{- . | nindent 12 }}
            {{- end }}
{{- if not .Values.lbnodeagent.enabled }}
            # There are no node agents: another program announces the addresses.
            - name: PURELB_AGENTS
              value: "false"
{{- end }}
{{- if not .Values.plainManifest }}
            # The chart contains this LBNodeAgent.
            - name: PURELB_CREATE_LBNODEAGENT
              value: "false"
{{- end }}
{{- if .Values.allocator.markPodsOfDeadNodes }}
            - name: PURELB_MARK_PODS_OF_DEAD_NODES
              value: "true"
{{- end }}
{{- if eq (toString .Values.allocator.foreignAnnotations) "false" }}
            - name: PURELB_FOREIGN_ANNOTATIONS
              value: "false"
{{- end }}
            # For ServiceGroups with addresses from Netbox.
            - name: NETBOX_USER_TOKEN
              valueFrom:
                secretKeyRef:
                  name: netbox-client
                  key: user-token
                  optional: true
            # The only Netbox that the token is sent to.
            - name: NETBOX_URL
              valueFrom:
                secretKeyRef:
                  name: netbox-client
                  key: url
                  optional: true
            - name: NETBOX_CA
              valueFrom:
                secretKeyRef:
                  name: netbox-client
                  key: ca.crt
                  optional: true
            {{- with .Values.allocator.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            - name: metrics
              containerPort: 7472
          {{- with include "purelb.probes" (dict "root" . "host" "") }}
          {{- . | nindent 10 }}
          {{- end }}
          {{- if .Values.allocator.ipamVolume }}
          volumeMounts:
            - name: ipam
              mountPath: /var/run/purelb
          {{- end }}
          resources:
            {{- include "purelb.resources" (dict "resources" .Values.allocator.resources "cpu" "20m") | nindent 12 }}
          {{- with .Values.allocator.containerSecurityContext }}
          securityContext:
            {{- toYaml . | nindent 12 }}
          {{- end }}
        {{- with .Values.allocator.sidecars }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.allocator.ipamVolume }}
      volumes:
        - name: ipam
          {{- toYaml . | nindent 10 }}
      {{- end }}
{{- with .Values.allocator.networkPolicy }}
{{- if .enabled }}
---
# Only the kubelet needs the port for health checks. NetworkPolicies do not apply to it on its own node.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "purelb.metadata" $allocator | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "purelb.selectorLabels" $allocator | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: metrics
          protocol: TCP
      {{- with .metricsFrom }}
      from:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
{{- if and .Values.allocator.podDisruptionBudget.enabled (gt (int .Values.allocator.replicas) 1) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "purelb.metadata" $allocator | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "purelb.selectorLabels" $allocator | nindent 6 }}
{{- end }}
