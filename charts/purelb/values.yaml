# Images are named REPOSITORY/NAME:TAG, where NAME is allocator, lbnodeagent, bird or frr. None is published yet. Either build them with
# `make images` and import them on every node, or set your own registry.
image:
  repository: localhost/bellwether
  pullPolicy: IfNotPresent
  # Defaults to the chart's appVersion.
  tag: ""
  # Pins the images by digest (sha256:…). `make images` and `make images-routing` print the digests.
  digest:
    allocator: ""
    lbnodeagent: ""
    bird: ""
    frr: ""

# Image pull Secrets, as a list of {name: …}.
imagePullSecrets: []

# Overrides the chart name in the app.kubernetes.io/name label.
nameOverride: ""
# Ignored, and kept for compatibility with PureLB's chart. The workloads are always named allocator and lbnodeagent.
fullnameOverride: ""

# Labels for all Pods and other objects, except the CRDs and extraObjects. Here and in podLabels, the chart refuses the labels that it sets itself:
# app, component, helm.sh/chart, and app.kubernetes.io/name, instance, component, version and managed-by.
commonLabels: {}

# PriorityClass of all workloads. Empty: system-cluster-critical for the allocator and system-node-critical for the node agents, BIRD and FRR,
# because a node loses its addresses or routes if one of them is evicted.
priorityClassName: ""

# If set to PureLB, Bellwether also serves Services without a loadBalancerClass. With any other value, a Service needs the class
# purelb.io/purelb, purelb.io/purelbv2, or one listed below.
defaultAnnouncer: PureLB
# Additional load balancer classes to serve, such as [metallb.io/metallb]. No other controller may serve them (docs/install.md).
loadBalancerClasses: []

# Log level: info, debug, or a filter such as info,allocator=debug.
logLevel: info
# Log format: text, or json with one object per line.
logFormat: text

# Encryption key for gossip between the agents: 16, 24 or 32 characters, stored in the purelb-memberlist Secret. If you leave it empty
# (recommended), the allocator generates a random key unless the Secret already exists.
memberlistSecretKey: ""
# A second key, used only for decryption. Requires memberlistSecretKey. Rotating the key takes three upgrades (docs/install.md).
memberlistSecondaryKey: ""

# Liveness (/healthz) and readiness (/readyz) probes for both workloads. They use port 7936, which the agents bind to 127.0.0.1.
probes:
  enabled: true
  # Timing of each probe: initialDelaySeconds, periodSeconds, timeoutSeconds and failureThreshold.
  liveness: {}
  readiness:
    periodSeconds: 5

# Run a Job that updates outdated CRDs before each installation and upgrade, because Helm doesn't update them. Its ServiceAccount can patch
# these CRDs and create any CRD, and is deleted when the Job succeeds. If false, apply the chart's crds/ directory yourself.
# `helm template` never renders the Job, so pass it --include-crds (docs/gitops.md).
crds:
  upgrade: true

# ValidatingAdmissionPolicies that restrict writes: an agent can write only its own node's LBNode, the allocator only the fields it needs,
# and Service authors can't change the allocator's annotations. Without the policies, a compromised allocator can create any Secret in its
# namespace (docs/security.md).
admissionPolicies:
  enabled: true
  # What to do when a Service author changes those annotations: Deny, Warn or Audit. New Services may include them, so restores work.
  authors: Deny

# `helm test` creates a Service, waits for its address and connects to it.
test:
  # ServiceGroup for the test Service. If empty, it uses the default group for the release namespace.
  serviceGroup: ""

# Optionally create an initial ServiceGroup.
serviceGroup:
  # Services that don't name a group use the one called "default".
  name: default
  create: false
  # purelb.io/v1 or purelb.io/v2. Defaults to v2 if the spec has remote or external, and to v1 otherwise. In a v1 group, a VIP is local
  # (layer 2) if a node has its subnet, and routed (BGP) otherwise. That hides a wrong subnet, so use v2 for a new group.
  apiVersion: ""
  # For example:
  #   apiVersion: purelb.io/v2
  #   spec:
  #     local:
  #       v4pool:
  #         subnet: 192.168.254.0/24
  #         pool: 192.168.254.200-192.168.254.230
  spec: {}

# The allocator assigns addresses to Services.
allocator:
  # One replica is active. A standby takes over immediately if it is stopped, or within ten seconds if its node fails.
  replicas: 2
  # Volume for external IPAM sockets, mounted at /var/run/purelb (docs/ipam.md). Use {emptyDir: {}} for a sidecar provider, or {hostPath:
  # {path: /var/run/purelb, type: Directory}} for a provider on the node.
  ipamVolume: {}
  # Sidecar containers, such as an IPAM provider. The volume above is available to them as "ipam".
  sidecars: []
  # Additional environment variables.
  extraEnv: []
  # Mark a node's Pods as not ready when more than half of the agents report the node dead. All Services, including ClusterIP Services, then
  # stop using those Pods within two seconds instead of 50 (docs/maintenance.md). This lets the allocator list Pods and patch their status.
  # An admission policy allows only changing Ready from True to False.
  markPodsOfDeadNodes: false
  # Read the static IP, pool and sharing annotations of MetalLB and Cilium (docs/migration-reference.md). Set to false if your admission
  # policies only check the purelb.io annotations.
  foreignAnnotations: true
  # Container resource requests and limits. Unless you set a CPU request or limit, the container requests 20m.
  resources:
    limits:
      memory: 100Mi
  # Node selector, in addition to kubernetes.io/os: linux.
  nodeSelector: {}
  # Pod tolerations.
  tolerations: []
  # Annotations for the Deployment.
  annotations: {}
  # Additional Pod labels and annotations. The Pods of the CRD Job and of `helm test` get them too.
  podLabels: {}
  podAnnotations: {}
  # Pod affinity. The Pods of the CRD Job and of `helm test` get only its nodeAffinity.
  affinity: {}
  # PriorityClass, which takes precedence over the top-level priorityClassName.
  priorityClassName: ""
  # RuntimeClass of the Pods.
  runtimeClassName: ""
  # Annotations for the ServiceAccount.
  serviceAccount:
    annotations: {}
  # Topology spread constraints. By default, replicas run on different nodes if possible.
  topologySpreadConstraints: []
  # Allow only one Pod at a time to be evicted, if there are several replicas.
  podDisruptionBudget:
    enabled: true
  # Create a NetworkPolicy that lets other Pods reach only the allocator's metrics port.
  networkPolicy:
    enabled: false
    # Clients allowed to read metrics, in the format of a NetworkPolicy's "from". If empty, all clients are allowed.
    metricsFrom: []
  # Pod security context.
  securityContext:
    runAsNonRoot: true
    runAsUser: 65534
    runAsGroup: 65534
    seccompProfile:
      type: RuntimeDefault
  # Container security context.
  containerSecurityContext:
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities:
      drop: [ALL]

# The node agent runs on every node and announces the VIPs.
lbnodeagent:
  # Set to false if something else announces the VIPs, such as Calico's or Cilium's BGP.
  enabled: true

  # The next seven values configure the "default" LBNodeAgent. It uses purelb.io/v2 if localInterface, dummyInterface, garpConfig or an
  # addressConfig option other than hidden is set, and purelb.io/v1 otherwise.
  #
  # Interface for local (layer 2) VIPs: a regular expression, or "default" for NICs with a default route or the node IP.
  localint: default
  # Dummy interface for routed (BGP) VIPs.
  extlbint: kube-lb0
  # The purelb.io/v2 names for the two values above. They take precedence.
  localInterface: ""
  dummyInterface: ""
  # Gratuitous ARP and unsolicited neighbor advertisements: enabled (true by default), initialDelay, interval, count, verifyBeforeSend.
  garpConfig: {}
  # Kernel address options: {localInterface, dummyInterface}, each with validLifetime, preferredLifetime and noPrefixRoute.
  # localInterface also takes hidden (docs/announcing-reference.md).
  addressConfig: {}
  # Set to true to announce VIPs from nodes with the label node.kubernetes.io/exclude-from-external-load-balancers, which kubeadm and Talos
  # give control-plane nodes (docs/announcing.md). If unset, the chart leaves the field alone.
  ignoreExcludeLabel: null

  # Seconds (0 to 600) that a stopping agent waits for routers to converge after withdrawing its routed VIPs. The Pod's termination grace
  # period is 25 seconds longer.
  routersFollowSeconds: 5

  # Stop sending new VIP connections to Pods on a dead node, without waiting about 50 seconds for the control plane to remove them
  # (docs/failover-reference.md).
  bypassDeadNodes: true

  # Move VIPs off a node whose link, gateway or IP forwarding fails while other nodes are healthy. If false, the agents don't probe links
  # and gateways, and only report kernel faults (docs/failover-reference.md).
  rankByHealth: true

  # Count each Service port's connections and bytes, for Prometheus and `kubectl purelb` (docs/traffic.md).
  countTraffic: true

  # Seconds (0 to 60) that a node must be unresponsive before its VIPs fail over and its Pods count as dead. 0 means about 0.1 s. The
  # default is 0, or 2 where connections can't survive a VIP move: with a kube-proxy replacement or sendFlowsOn: false (docs/failover.md).
  takeoverDelaySeconds: null

  # Maximum ARP/NDP packets per second that a node sends during a failover, or 0 for no limit. Use 4 if your switch disables ports above 15
  # ARP packets per second. Each IPv4 VIP then adds 0.5 s to a failover, and each node up to 0.4 s (docs/firewall.md).
  arpBurstRate: 0

  # Direct server return (DSR): the node that receives a packet passes it to the node that serves the connection, so open connections
  # survive VIP moves and ECMP changes. The agents verify that the network allows it (docs/dsr.md).
  sendFlowsOn: true

  # Keep the open connections of routed VIPs when routers move them to another rack or subnet. The agents then run a VXLAN tunnel, which
  # needs UDP port 7940 between all nodes, and is neither encrypted nor authenticated (docs/racks.md).
  rackTunnel: false

  # Seconds before open connections through a dead node or to its Pods are reset, so that clients don't hang. Connections survive shorter
  # interruptions. The default is 20. If this is unset, a dead VIP owner's connections without direct server return wait only 10 s.
  # 0 disables the reset, but connections through a dead node still wait at most five minutes.
  resetAfterSeconds: null

  # Policy routing for ServiceGroups with an interface or gateway (docs/vlan.md). Change these if they conflict with other software on the
  # nodes.
  replyRouting:
    # Eight bits of the packet mark. One of them is also set in the connection mark.
    markMask: "0x309f"
    # The first of five `ip rule` priorities.
    rulePriority: 300
    # The first of 32 routing tables.
    firstTable: 20560

  # Health port of kube-proxy (healthzBindAddress) or a kube-proxy replacement (Cilium's kubeProxyReplacementHealthzBindAddr). The agent
  # checks it on 127.0.0.1, and `kubectl get lbnodes` shows if it stops responding. 0 disables the check.
  kubeProxyHealthPort: 10256

  # If you run your own BIRD or FRR, the socket that the agent queries for advertised routes, such as bird=/run/bird/bird.ctl or
  # frr=/run/frr/bgpd.vty. Its directory is mounted read-only. Leave this empty with bird.enabled or frr.enabled
  # (docs/routing-reference.md).
  routingDaemon: ""

  # Metrics port on the node IP. Change it if the port is taken, for example by MetalLB's speaker during a migration.
  metricsPort: 7472
  # Additional environment variables.
  extraEnv: []
  # Container resource requests and limits. Unless you set a CPU request or limit, the container requests 200m, which keeps failover
  # fast on busy nodes. A CPU limit can delay a failover.
  resources:
    limits:
      memory: 100Mi
  # DaemonSet update strategy. By default, one node is updated at a time.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
  # Node selector, in addition to kubernetes.io/os: linux.
  nodeSelector: {}
  # Pod tolerations. Set to [] to keep VIPs off tainted control-plane nodes.
  tolerations:
    - key: node-role.kubernetes.io/control-plane
      operator: Exists
      effect: NoSchedule
    - key: node-role.kubernetes.io/master
      operator: Exists
      effect: NoSchedule
  # Annotations for the DaemonSet.
  annotations: {}
  # Additional Pod labels and annotations.
  podLabels: {}
  podAnnotations: {}
  # Pod affinity.
  affinity: {}
  # PriorityClass, which takes precedence over the top-level priorityClassName.
  priorityClassName: ""
  # RuntimeClass of the Pods.
  runtimeClassName: ""
  # Annotations for the ServiceAccount.
  serviceAccount:
    annotations: {}
  # Pod security context.
  securityContext:
    runAsUser: 0
    seccompProfile:
      type: RuntimeDefault
  # Container security context. NET_ADMIN is needed for addresses and kube-lb0, and NET_RAW for ARP and NDP.
  containerSecurityContext:
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities:
      drop: [ALL]
      add: [NET_ADMIN, NET_RAW]

# Routing daemon that advertises routed VIPs to your routers over BGP. Enable either BIRD or FRR. If you already run a routing daemon on the
# nodes, leave both disabled and see docs/routing-reference.md.
bird:
  enabled: false
  # Any image with BIRD 2 and a shell. Defaults to REPOSITORY/bird:TAG, which the Dockerfile builds.
  image: ""
  # Container resource requests and limits. Unless you set a CPU request or limit, the daemon requests 50m and its sidecar 10m.
  resources:
    limits:
      memory: 100Mi
  # Node selector, in addition to kubernetes.io/os: linux.
  nodeSelector: {}
  # Pod tolerations. By default, the daemon doesn't run on control-plane nodes, so routers send them no traffic.
  tolerations: []
  # Annotations for the DaemonSets.
  annotations: {}
  # Additional Pod labels and annotations.
  podLabels: {}
  podAnnotations: {}
  # Pod affinity.
  affinity: {}
  # PriorityClass, which takes precedence over the top-level priorityClassName.
  priorityClassName: ""
  # RuntimeClass of the Pods.
  runtimeClassName: ""
  # Pod security context. With SELinux, set seLinuxOptions: {type: spc_t} here and for lbnodeagent (docs/platform-guides.md).
  securityContext: {}
  # Upgrade each Pod only when you delete it. Use this if your routers lack graceful restart (docs/routing-reference.md).
  updateOnDelete: false
frr:
  enabled: false
  # Any image with FRR and a shell. Defaults to REPOSITORY/frr:TAG, which the Dockerfile builds.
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

# Replacing PureLB v0.16 or later removes its BGP speaker, k8gobgp. If the chart finds that speaker or its configuration, it refuses to
# install without bird, frr or lbnodeagent.routingDaemon. Set {enabled: false} to skip this check if you have no routed VIPs, or if
# something else advertises them.
gobgp: {}

# BGP settings for bird and frr, copied to spec.bgp in the "default" LBNodeAgent. Leave them empty to write your own LBNodeAgents. Some
# changes reset sessions (docs/routing-reference.md). The daemons advertise only the dummy interface's addresses, and import no routes.
bgp:
  # AS number of the nodes.
  localAS: 0
  # Routers that every node peers with. Each can have all fields of a neighbor in an LBNodeAgent (docs/reference.md), for example:
  #   - address: 192.168.1.1 # or gateway
  #     as: 64512            # or external
  #     port: 179            # the default
  #     bfd: true            # the router needs BFD for this session, too
  #     multihop: 2          # number of hops, for a router of another AS that is not in the node's subnet
  #     passwordSecret: {name: bgp, key: password}   # for TCP MD5 (RFC 2385)
  # Each node skips its own address, so you can list all nodes for a full mesh.
  neighbors: []
  # Node groups with their own settings, such as one per rack. Each gets a DaemonSet that uses the neighbors above plus its own:
  #   - name: rack1
  #     nodeSelector: {rack: "1"}
  #     localAS: 64601
  #     neighbors: [{address: 10.1.0.1, as: 64601}]
  nodes: []
  # Password Secrets used by your own LBNodeAgents. You don't need to list "bgp", or Secrets used by the neighbors above.
  passwordSecrets: []
  # Communities of all announced routes, such as "64512:100", "64512:1:100" for a large community, or no-export.
  communities: []
  # BGP hold time in seconds.
  holdTime: 9
  # BFD packet interval in milliseconds, and the number of missed packets that ends a session.
  bfd:
    interval: 300
    multiplier: 3

# Monitoring.
Prometheus:
  # URL where you publish the output of `make docs`, such as https://docs.example/bellwether. Adds a runbook_url annotation to each alert.
  docsURL: ""
  # Serve metrics over TLS, and only to users who can get the /metrics non-resource URL. The monitors below get a token from the chart.
  # Other scrapers must send their own (docs/monitoring.md). If you disable this, the Pods get prometheus.io/scrape annotations, and any Pod or
  # host can read every Service's name, addresses and traffic.
  auth:
    enabled: true
  allocator:
    # Create the allocator-metrics Service.
    Metrics:
      enabled: false
    # Create a ServiceMonitor for the Prometheus Operator. It needs Metrics.enabled.
    serviceMonitor:
      enabled: false
      # Labels that your Prometheus selects ServiceMonitors by.
      extraLabels: {}
      # ServiceMonitor endpoints. Defaults to /metrics on the metrics port. With auth.enabled, the chart adds TLS and its token.
      endpoints: []
    # Create a PodMonitor instead of a ServiceMonitor. It needs no Service.
    podMonitor:
      enabled: false
      # Labels that your Prometheus selects PodMonitors by.
      extraLabels: {}
      # PodMonitor endpoints, with the same defaults, such as [{port: metrics, interval: 15s, metricRelabelings: […]}].
      endpoints: []
    # Create a PrometheusRule with alerts for the Prometheus Operator.
    prometheusRules:
      enabled: false
      # Defaults to the release namespace.
      namespace: ""
      # Labels that your Prometheus selects rules by.
      extraLabels: {}
      # Custom rules that replace files/allocator-rules.yaml or files/lbnodeagent-rules.yaml. Helm renders them as a template, so you must
      # escape Prometheus braces: {{`{{`}} $labels.pool {{`}}`}}.
      rules: []
  # The same options for the node agent. Its Service is named lbnodeagent-metrics.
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
  # Create a ConfigMap with the dashboard in files/dashboard.json. Grafana's sidecar finds it by this label.
  grafanaDashboard:
    enabled: false
    extraLabels:
      grafana_dashboard: "1"

# Additional objects, each a string or a map. Helm renders them as templates.
extraObjects: []

# Internal; don't change. charts/render sets this to generate install.yaml, which has no LBNodeAgent or Helm labels, and uses the Pod
# selectors from PureLB's manifest.
plainManifest: false
