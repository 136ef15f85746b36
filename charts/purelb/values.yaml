# The registry path and tag of the images: REPOSITORY/NAME:TAG for allocator, lbnodeagent, bird and frr. None is published yet.
# `make images` builds images with the default repository: import them on every node. Or set the path of your own registry.
image:
  repository: localhost/bellwether
  pullPolicy: IfNotPresent
  # Empty: the chart's appVersion.
  tag: ""
  # Digests (sha256:…) that the images must have. `make images` and `make images-routing` print them.
  digest:
    allocator: ""
    lbnodeagent: ""
    bird: ""
    frr: ""

# Secrets for pulling the images, as in a Pod: a list of {name: …}.
imagePullSecrets: []

# Replaces the chart's name in the label app.kubernetes.io/name.
nameOverride: ""
# No effect: the workloads are always called allocator and lbnodeagent. PureLB's chart has this value.
fullnameOverride: ""

# PriorityClass of all workloads. Empty: system-cluster-critical for the allocator and system-node-critical for the node agents, because a node
# whose agent is evicted loses its addresses.
priorityClassName: ""

# PureLB: also serve Services without a loadBalancerClass. Any other value: serve only Services with the class purelb.io/purelb or
# purelb.io/purelbv2.
defaultAnnouncer: PureLB
# Further load-balancer classes to serve, such as [metallb.io/metallb] for charts that set it. No other controller may serve them
# (docs/install.md).
loadBalancerClasses: []

# Log level: info, debug, or a filter such as info,allocator=debug.
logLevel: info
# Log format: text, or json with one object per line.
logFormat: text

# Key that encrypts the gossip between node agents: 16, 24 or 32 characters. Empty (recommended): the allocator generates a random key if the
# Secret purelb-memberlist does not exist. The key is stored in that Secret in both cases.
memberlistSecretKey: ""
# A second key that agents accept but do not encrypt with. It needs memberlistSecretKey. Changing the key takes three upgrades: see
# docs/install.md.
memberlistSecondaryKey: ""

# Liveness probe (/healthz) and readiness probe (/readyz) of both workloads. They use port 7936; node agents serve it on 127.0.0.1 only.
probes:
  enabled: true

# Run a Job before each installation and upgrade if the CustomResourceDefinitions are outdated, since Helm never updates them. Its
# ServiceAccount can patch these and create any, and is deleted when the Job has succeeded. false: apply the chart's directory crds/ yourself.
crds:
  upgrade: true

# Policies of the API server (ValidatingAdmissionPolicy) that limit what each account can write: an agent writes the LBNode of its own node
# only, the allocator writes only the fields that it needs, and authors of Services cannot change the allocator's annotations.
# Without them a compromised allocator can create any Secret in its namespace (docs/security.md).
admissionPolicies:
  enabled: true
  # Action if an author changes such an annotation: Deny, Warn or Audit. A new Service may have them, as in a restore.
  authors: Deny

# `helm test` creates a Service, waits for its address and connects to it.
test:
  # ServiceGroup that this Service takes its address from. Empty: the default for Services in the release's namespace.
  serviceGroup: ""

# Creates a first ServiceGroup. There is none by default.
serviceGroup:
  # Services that name no group use the group "default".
  name: default
  create: false
  # purelb.io/v1 or purelb.io/v2. Empty: v2 if the spec has remote or external, otherwise v1. A v1 group decides for each address: it is
  # announced on a node's interface if a node has its subnet, and routed otherwise.
  apiVersion: ""
  # For example:
  #   local:
  #     v4pool:
  #       subnet: 192.168.254.0/24
  #       pool: 192.168.254.200-192.168.254.230
  #       aggregation: default
  spec: {}

# The allocator assigns addresses to Services.
allocator:
  # One replica is active. If its node fails, another one takes over within ten seconds; if it is stopped, immediately.
  replicas: 2
  # Volume with the sockets of programs that provide addresses (docs/ipam.md): {emptyDir: {}} for a program in a sidecar, or
  # {hostPath: {path: /var/run/purelb, type: Directory}} for a program on the node. It is mounted at /var/run/purelb.
  ipamVolume: {}
  # Additional containers of the Pod, for example a program that provides addresses. They can mount that volume by the name ipam.
  sidecars: []
  # Additional environment variables of the container, as in a Pod.
  extraEnv: []
  # Mark the Pods of a dead node as not ready when more than half of the agents report that the node is dead. All Services, also with
  # ClusterIPs, then stop sending to them within two seconds instead of after 50 (docs/maintenance.md). This gives the allocator the right to
  # list Pods and patch their status; a policy limits it to turning Ready from True to False.
  markPodsOfDeadNodes: false
  # Resources of the container.
  resources:
    limits:
      memory: 100Mi
  # Labels of the nodes that it can run on, in addition to kubernetes.io/os: linux.
  nodeSelector: {}
  # Taints that its Pods tolerate.
  tolerations: []
  # Topology spread constraints, as in a Pod. Empty: replicas run on different nodes if possible.
  topologySpreadConstraints: []
  # Allow only one Pod at a time to be evicted, if there are several replicas.
  podDisruptionBudget:
    enabled: true
  # Create a NetworkPolicy: other Pods can reach the allocator's metrics port only.
  networkPolicy:
    enabled: false
    # Clients that can read metrics, as the "from" of a NetworkPolicy. Empty: all.
    metricsFrom: []
  # Security context of the Pod.
  securityContext:
    runAsNonRoot: true
    runAsUser: 65534
    runAsGroup: 65534
    seccompProfile:
      type: RuntimeDefault
  # Security context of the container.
  containerSecurityContext:
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities:
      drop: [ALL]

# The node agent announces the addresses. One Pod runs on every node.
lbnodeagent:
  # false: do not run agents. Another program has to announce the addresses, such as Calico or Cilium with BGP.
  enabled: true

  # The next six values are the LBNodeAgent "default". It is written as purelb.io/v1 with localint and extlbint. If localInterface,
  # dummyInterface, garpConfig or addressConfig is set, it is written as purelb.io/v2.
  #
  # Interface for addresses in the nodes' own subnets: default (those with a default route or the Node's address) or a regular expression.
  localint: default
  # Dummy interface for routed addresses.
  extlbint: kube-lb0
  # Names of these two fields in purelb.io/v2. They take precedence.
  localInterface: ""
  dummyInterface: ""
  # Gratuitous ARP and unsolicited neighbor advertisements: enabled (true by default), initialDelay, interval, count, verifyBeforeSend.
  garpConfig: {}
  # Lifetimes and routes of the addresses in the kernel: {localInterface, dummyInterface}, each with validLifetime, preferredLifetime and
  # noPrefixRoute.
  addressConfig: {}

  # Seconds that an agent keeps running after it has withdrawn its routed addresses, 0 to 600. Routers use them to stop sending to the node.
  # The Pod's termination grace period is 25 seconds longer.
  routersFollowSeconds: 5

  # Keep new connections to a VIP away from Pods on a dead node, until the control plane removes these Pods after about 50 seconds
  # (docs/failover-reference.md).
  bypassDeadNodes: true

  # Move addresses away from a node whose link, gateway or forwarding of packets fails while those of other nodes work. With false, the
  # agents send no requests to check links and gateways, and only report faults of their kernels (docs/failover-reference.md).
  rankByHealth: true

  # Seconds for which a node must be silent before its addresses move and its Pods count as dead, 0 to 60. 0: about 0.1 s. Choose more than
  # the pauses of your virtual machines, if connections cannot follow an address. Every failover takes that much longer (docs/failover.md).
  takeoverDelaySeconds: 0

  # Most frames a second with which a node announces or probes addresses that move. 0: no limit. Set 4 if the switch shuts a port
  # above 15 ARP frames a second. Each IPv4 address then adds half a second to a failover, and each node up to 0.4 s (docs/firewall.md).
  arpBurstRate: 0

  # Forwarding: the node that receives a packet passes it to the node that serves the connection, so open connections continue when an
  # address or its next hops change. Agents check that the network allows it (docs/forwarding.md).
  sendFlowsOn: true

  # Seconds after which open connections to Pods on a dead node are reset, so that clients do not wait for an answer. Choose more than your
  # usual network interruptions: connections survive those. 0: never, but those of a dead owner wait five minutes at most.
  resetAfterSeconds: 30

  # Marks, rules and tables for ServiceGroups with an interface or a gateway (docs/vlan.md). Change them if another program of the nodes
  # uses the same.
  replyRouting:
    # Eight bits of the packet mark. One of them is also set in the connection mark.
    markMask: "0x309f"
    # The first of five priorities of `ip rule`.
    rulePriority: 300
    # The first of 32 routing tables.
    firstTable: 20560

  # Port on which kube-proxy reports its health on each node (healthzBindAddress), or its replacement does
  # (kubeProxyReplacementHealthzBindAddr of Cilium). The agent checks it on 127.0.0.1, and `kubectl get lbnodes` shows a kube-proxy that
  # stops answering. 0: no check.
  kubeProxyHealthPort: 10256

  # Socket of your own BIRD or FRR on the nodes, which the agent queries for advertised routes (docs/routing-reference.md): bird=PATH or frr=PATH, such
  # as bird=/run/bird/bird.ctl or frr=/run/frr/bgpd.vty. Its directory is mounted read-only. Leave it empty with bird.enabled or frr.enabled.
  routingDaemon: ""

  # Port for metrics, on the node's address. Change it if another program uses this port, such as MetalLB's speaker during a migration.
  metricsPort: 7472
  # Additional environment variables of the container, as in a Pod.
  extraEnv: []
  # Resources of the container.
  resources:
    limits:
      memory: 100Mi
  # Update strategy, as in a DaemonSet. By default nodes are updated one by one.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
  # Labels of the nodes that it runs on, in addition to kubernetes.io/os: linux.
  nodeSelector: {}
  # Taints that its Pods tolerate. With [] control-plane nodes announce no addresses.
  tolerations:
    - key: node-role.kubernetes.io/control-plane
      operator: Exists
      effect: NoSchedule
    - key: node-role.kubernetes.io/master
      operator: Exists
      effect: NoSchedule
  # Security context of the Pod.
  securityContext:
    runAsUser: 0
    seccompProfile:
      type: RuntimeDefault
  # Security context of the container. NET_ADMIN is for addresses and kube-lb0, NET_RAW for ARP and neighbor discovery.
  containerSecurityContext:
    allowPrivilegeEscalation: false
    readOnlyRootFilesystem: true
    capabilities:
      drop: [ALL]
      add: [NET_ADMIN, NET_RAW]

# A routing daemon on the nodes that announces routed addresses to your routers by BGP. Enable BIRD or FRR, not both. If you already run a
# routing daemon on the nodes, leave both off; docs/routing-reference.md shows its configuration.
bird:
  enabled: false
  # Image with BIRD 2 and a shell. Empty: REPOSITORY/bird:TAG, which the Dockerfile builds.
  image: ""
  # Resources of the container.
  resources:
    limits:
      memory: 100Mi
  # Labels of the nodes that it runs on, in addition to kubernetes.io/os: linux.
  nodeSelector: {}
  # Taints that its Pods tolerate. By default it does not run on control-plane nodes, so routers send no traffic there.
  tolerations: []
  # Security context of the Pod. With SELinux, set seLinuxOptions: {type: spc_t} here and for lbnodeagent (docs/recipes.md).
  securityContext: {}
  # An upgrade leaves the Pods running until you delete them. Use it if your routers lack graceful restart (docs/routing-reference.md).
  updateOnDelete: false
frr:
  enabled: false
  # Image with FRR and a shell. Empty: REPOSITORY/frr:TAG, which the Dockerfile builds.
  image: ""
  resources:
    limits:
      memory: 200Mi
  nodeSelector: {}
  tolerations: []
  securityContext: {}
  updateOnDelete: false

# PureLB's BGP speaker (k8gobgp), which this chart does not have. PureLB from v0.16 on runs it in the DaemonSet that this chart replaces. If the
# chart finds it, or its configuration, it refuses to install without bird, frr or lbnodeagent.routingDaemon. {enabled: false} turns this check
# off: set it if another program announces the routed addresses, or if there are none.
gobgp: {}

# BGP settings for bird and frr. They become spec.bgp of the LBNodeAgent "default"; some changes reopen a session (docs/routing-reference.md). Leave them
# empty to write your own LBNodeAgents. BIRD and FRR announce the addresses of the dummy interface only and accept no routes.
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
  # A node leaves out its own address, so you can list all nodes for a full mesh.
  neighbors: []
  # Groups of nodes with other settings, for example one for each rack. Each group has its own DaemonSet, with the neighbors above and its own:
  #   - name: rack1
  #     nodeSelector: {rack: "1"}
  #     localAS: 64601
  #     neighbors: [{address: 10.1.0.1, as: 64601}]
  nodes: []
  # Secrets with passwords for the neighbors in your LBNodeAgents. The Secret "bgp", and those of the neighbors above, need no entry.
  passwordSecrets: []
  # Communities of all announced routes, such as "64512:100", "64512:1:100" for a large community, or no-export.
  communities: []
  # Seconds without a message after which a session ends.
  holdTime: 9
  # BFD: milliseconds between two packets, and the number of missing packets after which a session ends.
  bfd:
    interval: 300
    multiplier: 3

# Metrics. A Prometheus that follows the annotations prometheus.io/scrape finds the Pods without these values.
Prometheus:
  # URL of the published docs (the output of `make docs`), such as https://docs.example/bellwether. If it is set, each alert has an annotation
  # runbook_url.
  docsURL: ""
  # Serve metrics over TLS, and only to users who can get the non-resource URL /metrics. Prometheus then needs the ClusterRole
  # purelb:metrics-reader and has to send its token. The programs generate their certificates when they start. They get the right to create
  # TokenReviews and SubjectAccessReviews.
  auth:
    enabled: false
  allocator:
    # Create the Service allocator-metrics.
    Metrics:
      enabled: false
    # Create a ServiceMonitor for the Prometheus Operator. It needs Metrics.enabled.
    serviceMonitor:
      enabled: false
      # Labels that your Prometheus selects ServiceMonitors by.
      extraLabels: {}
      # Endpoints, as in a ServiceMonitor. Empty: /metrics on the port metrics.
      endpoints: []
    # Create a PodMonitor for the Prometheus Operator. It needs no Service; use it instead of the ServiceMonitor. Not with auth.enabled.
    podMonitor:
      enabled: false
      # Labels that your Prometheus selects PodMonitors by.
      extraLabels: {}
    # Create a PrometheusRule with alerts for the Prometheus Operator.
    prometheusRules:
      enabled: false
      # Empty: the release's namespace.
      namespace: ""
      # Labels that your Prometheus selects rules by.
      extraLabels: {}
      # Your own rules, instead of those in files/allocator-rules.yaml and files/lbnodeagent-rules.yaml. Helm renders them as a template, so
      # write braces of Prometheus as {{`{{`}} $labels.pool {{`}}`}}.
      rules: []
  # The same for the node agent, with the Service lbnodeagent-metrics.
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

# Additional objects, each as a text or a map. Helm renders them as templates.
extraObjects: []

# Do not change this. charts/render sets it for the manifest for kubectl: without an LBNodeAgent, without Helm's labels, and with the Pod
# selectors of PureLB's manifest.
plainManifest: false
