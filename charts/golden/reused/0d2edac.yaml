image:
  repository: localhost/bellwether
  pullPolicy: IfNotPresent
  tag: ""
  digest:
    allocator: ""
    lbnodeagent: ""
    bird: ""
    frr: ""
imagePullSecrets: []
nameOverride: ""
fullnameOverride: ""
commonLabels: {}
priorityClassName: ""
defaultAnnouncer: PureLB
loadBalancerClasses: []
logLevel: info
logFormat: text
memberlistSecretKey: ""
memberlistSecondaryKey: ""
probes:
  enabled: true
  liveness: {}
  readiness:
    periodSeconds: 5
crds:
  upgrade: true
admissionPolicies:
  enabled: true
  authors: Deny
test:
  serviceGroup: ""
serviceGroup:
  name: default
  create: false
  apiVersion: ""
  spec: {}
allocator:
  replicas: 2
  ipamVolume: {}
  sidecars: []
  extraEnv: []
  markPodsOfDeadNodes: false
  foreignAnnotations: true
  resources:
    limits:
      memory: 100Mi
  nodeSelector: {}
  tolerations: []
  annotations: {}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  priorityClassName: ""
  runtimeClassName: ""
  serviceAccount:
    annotations: {}
  topologySpreadConstraints: []
  podDisruptionBudget:
    enabled: true
  networkPolicy:
    enabled: false
    metricsFrom: []
  securityContext:
    runAsNonRoot: true
    runAsUser: 65534
    runAsGroup: 65534
    seccompProfile:
      type: RuntimeDefault
  containerSecurityContext:
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities:
      drop: [ALL]
lbnodeagent:
  enabled: true
  localint: default
  extlbint: kube-lb0
  localInterface: ""
  dummyInterface: ""
  garpConfig: {}
  addressConfig: {}
  routersFollowSeconds: 5
  bypassDeadNodes: true
  rankByHealth: true
  countTraffic: true
  takeoverDelaySeconds: null
  arpBurstRate: 0
  sendFlowsOn: true
  rackTunnel: false
  resetAfterSeconds: null
  replyRouting:
    markMask: "0x309f"
    rulePriority: 300
    firstTable: 20560
  kubeProxyHealthPort: 10256
  routingDaemon: ""
  metricsPort: 7472
  extraEnv: []
  resources:
    limits:
      memory: 100Mi
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
  nodeSelector: {}
  tolerations:
    - key: node-role.kubernetes.io/control-plane
      operator: Exists
      effect: NoSchedule
    - key: node-role.kubernetes.io/master
      operator: Exists
      effect: NoSchedule
  annotations: {}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  priorityClassName: ""
  runtimeClassName: ""
  serviceAccount:
    annotations: {}
  securityContext:
    runAsUser: 0
    seccompProfile:
      type: RuntimeDefault
  containerSecurityContext:
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities:
      drop: [ALL]
      add: [NET_ADMIN, NET_RAW]
bird:
  enabled: false
  image: ""
  resources:
    limits:
      memory: 100Mi
  nodeSelector: {}
  tolerations: []
  annotations: {}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  priorityClassName: ""
  runtimeClassName: ""
  securityContext: {}
  updateOnDelete: false
frr:
  enabled: false
  image: ""
  resources:
    limits:
      memory: 200Mi
  nodeSelector: {}
  tolerations: []
  annotations: {}
  podLabels: {}
  podAnnotations: {}
  affinity: {}
  priorityClassName: ""
  runtimeClassName: ""
  securityContext: {}
  updateOnDelete: false
gobgp: {}
bgp:
  localAS: 0
  neighbors: []
  nodes: []
  passwordSecrets: []
  communities: []
  holdTime: 9
  bfd:
    interval: 300
    multiplier: 3
Prometheus:
  docsURL: ""
  auth:
    enabled: true
  allocator:
    Metrics:
      enabled: false
    serviceMonitor:
      enabled: false
      extraLabels: {}
      endpoints: []
    podMonitor:
      enabled: false
      extraLabels: {}
      endpoints: []
    prometheusRules:
      enabled: false
      namespace: ""
      extraLabels: {}
      rules: []
  lbnodeagent:
    Metrics:
      enabled: false
    serviceMonitor:
      enabled: false
      extraLabels: {}
      endpoints: []
    podMonitor:
      enabled: false
      extraLabels: {}
      endpoints: []
    prometheusRules:
      enabled: false
      namespace: ""
      extraLabels: {}
      rules: []
  grafanaDashboard:
    enabled: false
    extraLabels:
      grafana_dashboard: "1"
extraObjects: []
plainManifest: false
