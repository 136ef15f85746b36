---
# Source: purelb/templates/allocator.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: purelb
      app.kubernetes.io/instance: purelb
      app.kubernetes.io/component: allocator
---
# Source: purelb/templates/allocator.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
---
# Source: purelb/templates/lbnodeagent.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: lbnodeagent
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
---
# Source: purelb/templates/allocator-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:allocator
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
rules:
  # Services that need an address. get: to read a Service again after another client has changed it.
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch]
  # To write the address and its owner in one request.
  - apiGroups: [""]
    resources: [services/status]
    verbs: [patch]
  # Addresses that no Service can get: those of nodes and their Pods, and the networks of cluster IPs.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs]
    verbs: [list, watch]
  # The labels that namespaceSelector matches. get: to read a new Service's namespace, in case the watch lags.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get, list, watch]
  # The address pools. Those in other namespaces are ignored, and an event tells their author.
  - apiGroups: [purelb.io]
    resources: [servicegroups]
    verbs: [list, watch]
  # To report how many addresses of a pool are in use.
  - apiGroups: [purelb.io]
    resources: [servicegroups/status]
    verbs: [patch]
  # The LBNodeAgents, and to report which nodes use them. Those in other namespaces are ignored, and an event tells their author.
  - apiGroups: [purelb.io]
    resources: [lbnodeagents]
    verbs: [list, watch]
  - apiGroups: [purelb.io]
    resources: [lbnodeagents/status]
    verbs: [patch]
  # To tell an outage from a Service without ready Pods.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  # To report decisions and their reasons.
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
---
# Source: purelb/templates/lbnodeagent-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:lbnodeagent
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
rules:
  # The addresses to announce, and the nodes that the other agents run on.
  - apiGroups: [""]
    resources: [services, nodes]
    verbs: [list, watch]
  # The nodes with a ready Pod of a Service, for externalTrafficPolicy Local.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  # Calico's method for detecting the node IP, so that VIPs can be kept out of its sight.
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [calico-node]
    verbs: [list, watch]
  # To report announcements and problems.
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
---
# Source: purelb/templates/metrics.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:metrics-auth
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
rules:
  # To check the token of a request for metrics, and whether its user can get them.
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
---
# Source: purelb/templates/metrics.yaml
# Bind this role to a scraper that sends its own token.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:metrics-reader
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
rules:
  - nonResourceURLs: [/metrics, /state]
    verbs: [get]
---
# Source: purelb/templates/allocator-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:allocator
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:allocator
subjects:
  - kind: ServiceAccount
    name: allocator
    namespace: somewhere
---
# Source: purelb/templates/lbnodeagent-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:lbnodeagent
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:lbnodeagent
subjects:
  - kind: ServiceAccount
    name: lbnodeagent
    namespace: somewhere
---
# Source: purelb/templates/metrics.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:metrics-auth
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:metrics-auth
subjects:
  - kind: ServiceAccount
    name: allocator
    namespace: somewhere
  - kind: ServiceAccount
    name: lbnodeagent
    namespace: somewhere
---
# Source: purelb/templates/allocator-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: purelb:allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
rules:
  # To create the Secret purelb-memberlist with the agents' gossip key if it is missing. RBAC cannot limit this to one name: the policy
  # purelb-secrets does. The allocator cannot read any Secret.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  # To choose the active allocator.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [purelb-allocator]
    verbs: [get, watch, patch]
  # The history of addresses. The policy purelb-history limits creation to these names.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames:
      - purelb-history-given-0
      - purelb-history-given-1
      - purelb-history-given-2
      - purelb-history-given-3
      - purelb-history-moved-0
      - purelb-history-moved-1
      - purelb-history-moved-2
      - purelb-history-moved-3
    verbs: [get, patch]
  # The reports of the nodes about addresses. Only the allocator copies them to Services.
  - apiGroups: [purelb.io]
    resources: [lbnodes]
    verbs: [list, watch]
  # To report in an LBNode that its agent is down.
  - apiGroups: [purelb.io]
    resources: [lbnodes/status]
    verbs: [get, patch]
---
# Source: purelb/templates/allocator-rbac.yaml
# The addresses of the API server, which no Service can get.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: purelb:api-server
  namespace: default
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    resourceNames: [kubernetes]
    verbs: [list, watch]
---
# Source: purelb/templates/lbnodeagent-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: purelb:lbnodeagent
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
rules:
  # The configuration of the agents, and the aggregation of the pools.
  - apiGroups: [purelb.io]
    resources: [servicegroups, lbnodeagents]
    verbs: [list, watch]
  # To tell an upgrade from an uninstallation when an agent stops. In an upgrade it leaves addresses that no other node takes over.
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames:
      - lbnodeagent
    verbs: [get]
  # To recognise the deletion of the namespace, which stops the Pods before their DaemonSets. A Role covers only its own namespace.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get]
  # Each agent reports in the LBNode of its node. The policy purelb-lbnodeagent keeps it from writing others.
  - apiGroups: [purelb.io]
    resources: [lbnodes]
    verbs: [create]
  - apiGroups: [purelb.io]
    resources: [lbnodes/status]
    verbs: [patch]
---
# Source: purelb/templates/allocator-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: purelb:allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: purelb:allocator
subjects:
  - kind: ServiceAccount
    name: allocator
    namespace: somewhere
---
# Source: purelb/templates/allocator-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: purelb:api-server
  namespace: default
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: purelb:api-server
subjects:
  - kind: ServiceAccount
    name: allocator
    namespace: somewhere
---
# Source: purelb/templates/lbnodeagent-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: purelb:lbnodeagent
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: purelb:lbnodeagent
subjects:
  - kind: ServiceAccount
    name: lbnodeagent
    namespace: somewhere
---
# Source: purelb/templates/lbnodeagent.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: lbnodeagent
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
spec:
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 1
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: purelb
      app.kubernetes.io/instance: purelb
      app.kubernetes.io/component: lbnodeagent
  template:
    metadata:
      labels:
        app: purelb
        app.kubernetes.io/name: purelb
        app.kubernetes.io/instance: purelb
        app.kubernetes.io/version: "0.14.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: purelb-0.14.0
        component: lbnodeagent
        app.kubernetes.io/component: lbnodeagent
    spec:
      serviceAccountName: lbnodeagent
      priorityClassName: system-node-critical
      # Agents add addresses to the interfaces of the node.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # Time for other nodes to take over the addresses.
      terminationGracePeriodSeconds: 30
      nodeSelector:
        kubernetes.io/os: linux
      tolerations:
        - effect: NoSchedule
          key: node-role.kubernetes.io/control-plane
          operator: Exists
        - effect: NoSchedule
          key: node-role.kubernetes.io/master
          operator: Exists
      securityContext:
        runAsUser: 0
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: lbnodeagent
          image: "localhost/bellwether/lbnodeagent:0.14.0"
          imagePullPolicy: IfNotPresent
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
              value: "info"
            - name: PURELB_METRICS_AUTH
              value: "true"
            - name: METRICS_TOKEN
              valueFrom:
                secretKeyRef:
                  name: purelb-metrics
                  key: token
                  optional: true
            - name: PURELB_ROUTERS_FOLLOW_SECONDS
              value: "5"
            - name: PURELB_BYPASS_DEAD_NODES
              value: "true"
            - name: PURELB_RANK_BY_HEALTH
              value: "true"
            - name: PURELB_COUNT_TRAFFIC
              value: "true"
            - name: PURELB_ARP_BURST_RATE
              value: "0"
            - name: PURELB_SEND_FLOWS_ON
              value: "true"
            - name: PURELB_REPLY_MARK_MASK
              value: "0x309f"
            - name: PURELB_REPLY_RULE_PRIORITY
              value: "300"
            - name: PURELB_REPLY_FIRST_TABLE
              value: "20560"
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
          ports:
            - name: metrics
              containerPort: 7472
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
          livenessProbe:
            httpGet:
              host: 127.0.0.1
              path: /healthz
              port: 7936
          readinessProbe:
            httpGet:
              host: 127.0.0.1
              path: /readyz
              port: 7936
            periodSeconds: 5
          resources:
            limits:
              memory: 100Mi
            requests:
              cpu: 200m
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              add:
              - NET_ADMIN
              - NET_RAW
              drop:
              - ALL
            readOnlyRootFilesystem: true
---
# Source: purelb/templates/allocator.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
spec:
  # One replica is active, the others wait for its Lease.
  replicas: 2
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: purelb
      app.kubernetes.io/instance: purelb
      app.kubernetes.io/component: allocator
  template:
    metadata:
      labels:
        app: purelb
        app.kubernetes.io/name: purelb
        app.kubernetes.io/instance: purelb
        app.kubernetes.io/version: "0.14.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: purelb-0.14.0
        component: allocator
        app.kubernetes.io/component: allocator
    spec:
      serviceAccountName: allocator
      priorityClassName: system-cluster-critical
      nodeSelector:
        kubernetes.io/os: linux
      securityContext:
        runAsGroup: 65534
        runAsNonRoot: true
        runAsUser: 65534
        seccompProfile:
          type: RuntimeDefault
      # Replicas run on different nodes if possible.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: purelb
              app.kubernetes.io/instance: purelb
              app.kubernetes.io/component: allocator
      containers:
        - name: allocator
          image: "localhost/bellwether/allocator:0.14.0"
          imagePullPolicy: IfNotPresent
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
              value: "PureLB"
            - name: PURELB_LOG_LEVEL
              value: "info"
            - name: PURELB_METRICS_AUTH
              value: "true"
            - name: METRICS_TOKEN
              valueFrom:
                secretKeyRef:
                  name: purelb-metrics
                  key: token
                  optional: true
            # The chart contains this LBNodeAgent.
            - name: PURELB_CREATE_LBNODEAGENT
              value: "false"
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
          ports:
            - name: metrics
              containerPort: 7472
          livenessProbe:
            httpGet:
              path: /healthz
              port: 7936
          readinessProbe:
            httpGet:
              path: /readyz
              port: 7936
            periodSeconds: 5
          resources:
            limits:
              memory: 100Mi
            requests:
              cpu: 20m
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
---
# Source: purelb/templates/lbnodeagent-default.yaml
apiVersion: purelb.io/v1
kind: LBNodeAgent
metadata:
  name: default
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
spec:
  local:
    localint: "default"
    extlbint: "kube-lb0"
---
# Source: purelb/templates/admission.yaml
# Authors of Services cannot change the annotations in which the allocator reports what it did. Users who can write services/status can.
# Removing such an annotation is allowed, as `kubectl replace` does: the allocator writes it again. A new Service may have them, because
# every backup does. The allocator corrects them in its first write. purelb.io/last-addresses is only a preference, so authors may change it.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-authors
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [services]
  matchConditions:
    - name: is-author
      expression: >-
        request.userInfo.username != 'system:serviceaccount:somewhere:allocator' &&
        !authorizer.group('').resource('services').subresource('status').namespace(request.namespace).check('patch').allowed()
  variables:
    - name: before
      expression: "has(oldObject.metadata.annotations) ? oldObject.metadata.annotations : {}"
    - name: after
      expression: "has(object.metadata.annotations) ? object.metadata.annotations : {}"
    - name: written
      expression: >-
        ['purelb.io/allocated-by', 'purelb.io/allocated-from', 'purelb.io/pool-type', 'purelb.io/skip-ipv6-dad', 'purelb.io/announcing-IPv4',
        'purelb.io/announcing-IPv6', 'purelb.io/address-conflict'].filter(key, key in variables.after &&
        !(key in variables.before && variables.before[key] == variables.after[key]))
  validations:
    - expression: size(variables.written) == 0
      reason: Forbidden
      messageExpression: >-
        variables.written.join(', ') + ': PureLB writes this annotation to say what it did; take it out of the manifest'
---
# Source: purelb/templates/admission.yaml
# The allocator can change these parts of a Service: the status's load balancer and conditions, purelb.io annotations, and external IPAM
# finalizers. Its role allows no spec change. A webhook may add labels, and add or change annotations.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-allocator
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [services, services/status]
  matchConditions:
    - name: is-allocator
      expression: request.userInfo.username == 'system:serviceaccount:somewhere:allocator'
  variables:
    - name: before
      expression: "has(oldObject.metadata.annotations) ? oldObject.metadata.annotations : {}"
    - name: after
      expression: "has(object.metadata.annotations) ? object.metadata.annotations : {}"
    - name: labelsBefore
      expression: "has(oldObject.metadata.labels) ? oldObject.metadata.labels : {}"
    - name: labelsAfter
      expression: "has(object.metadata.labels) ? object.metadata.labels : {}"
    - name: granting
      expression: >-
        (variables.after.filter(key, !(key in variables.before && variables.before[key] == variables.after[key])) +
        variables.labelsAfter.filter(key, !(key in variables.labelsBefore))).filter(key, key.matches('^(external-dns[.]|tailscale[.]com/|(service[.]cilium[.]io/|io[.]cilium/)(global|shared)|service[.]kubernetes[.]io/(service-proxy-name|headless)|service[.]beta[.]kubernetes[.]io/load-balancer-source|kubernetes[.]io/service-account|replicator[.]|reflector[.]|meta[.]helm[.]sh/|argocd[.]argoproj[.]io/(secret-type|tracking-id))'))
    - name: specBefore
      expression: "has(oldObject.spec) ? dyn(oldObject.spec) : dyn({})"
    - name: specAfter
      expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
    - name: specChanged
      expression: >-
        (variables.specAfter.filter(field,
        !(field in variables.specBefore && variables.specBefore[field] == variables.specAfter[field])) +
        variables.specBefore.filter(field, !(field in variables.specAfter)))
    - name: statusBefore
      expression: "has(oldObject.status) ? dyn(oldObject.status) : dyn({})"
    - name: statusAfter
      expression: "has(object.status) ? dyn(object.status) : dyn({})"
    - name: statusChanged
      expression: >-
        (variables.statusAfter.filter(field,
        !(field in variables.statusBefore && variables.statusBefore[field] == variables.statusAfter[field])) +
        variables.statusBefore.filter(field, !(field in variables.statusAfter))).filter(field,
        !(field in ['loadBalancer', 'conditions']))
  validations:
    - expression: size(variables.granting) == 0
      messageExpression: "'the allocator may not set ' + variables.granting.join(', ') + '. If a webhook adds it, set it on the Service itself'"
    - expression: variables.before.all(key, key.startsWith('purelb.io/') || key in variables.after)
      message: the allocator may remove annotations of purelb.io only
    - expression: >-
        variables.labelsBefore.all(key, key in variables.labelsAfter && variables.labelsAfter[key] == variables.labelsBefore[key]) &&
        (has(object.metadata.ownerReferences) ? object.metadata.ownerReferences : []) ==
        (has(oldObject.metadata.ownerReferences) ? oldObject.metadata.ownerReferences : [])
      message: the allocator may not change labels or owners
    - expression: >-
        (has(object.metadata.finalizers) ? object.metadata.finalizers : []).filter(name, !name.startsWith('ipam.purelb.io/')) ==
        (has(oldObject.metadata.finalizers) ? oldObject.metadata.finalizers : []).filter(name, !name.startsWith('ipam.purelb.io/'))
      message: the allocator may change finalizers of ipam.purelb.io only
    - expression: size(variables.specChanged) == 0
      messageExpression: >-
        'the allocator may not change ' + variables.specChanged.map(field, 'spec.' + field).join(', ') + ''
    - expression: size(variables.statusChanged) == 0
      messageExpression: >-
        'the allocator may not change ' + variables.statusChanged.map(field, 'status.' + field).join(', ') + ''
---
# Source: purelb/templates/admission.yaml
# Only the allocator writes the ConfigMaps with the history of addresses, and it writes no other ConfigMap. Deleting them is not limited.
# To restore a backup, users who could delete this policy can create them too, and then edit their metadata, as Velero does.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-history
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: somewhere
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [configmaps]
  matchConditions:
    - name: concerns-history
      expression: >-
        (request.userInfo.username == 'system:serviceaccount:somewhere:allocator') !=
        object.metadata.name.matches('^purelb-history-(given|moved)-[0-3]$')
    - name: is-no-restore
      expression: >-
        !object.metadata.name.startsWith('purelb-history-') ||
        (request.operation != 'CREATE' &&
        (object.?data != oldObject.?data || object.?binaryData != oldObject.?binaryData || object.?immutable != oldObject.?immutable)) ||
        !authorizer.group('admissionregistration.k8s.io').resource('validatingadmissionpolicies').name('purelb-history').check('delete').allowed()
  validations:
    - expression: "false"
      reason: Forbidden
      messageExpression: >-
        object.metadata.name.startsWith('purelb-history-') ? 'only the allocator writes the history of addresses' :
        'the allocator may write ConfigMaps of its history only'
---
# Source: purelb/templates/admission.yaml
# The only Secret that the allocator creates is the one with the gossip key. Others are worth an administrator's rights: Helm stores its
# releases in Secrets and applies what the latest one contains.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-secrets
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [secrets]
  matchConditions:
    - name: is-allocator
      expression: request.userInfo.username == 'system:serviceaccount:somewhere:allocator'
  validations:
    - expression: >-
        request.operation == 'CREATE' && object.metadata.name == 'purelb-memberlist' && object.type == 'Opaque' &&
        has(object.data) && size(object.data) == 1 && 'secretkey' in object.data &&
        !has(object.metadata.ownerReferences) && !has(object.metadata.finalizers) && object.metadata.?labels.?owner.orValue('') != 'helm' &&
        [object.metadata.?labels.orValue({}), object.metadata.?annotations.orValue({})].all(keys,
        !keys.exists(key, key.matches('^(external-dns[.]|tailscale[.]com/|(service[.]cilium[.]io/|io[.]cilium/)(global|shared)|service[.]kubernetes[.]io/(service-proxy-name|headless)|service[.]beta[.]kubernetes[.]io/load-balancer-source|kubernetes[.]io/service-account|replicator[.]|reflector[.]|meta[.]helm[.]sh/|argocd[.]argoproj[.]io/(secret-type|tracking-id))')))
      reason: Forbidden
      message: the allocator may create one Secret only, purelb-memberlist with the gossip key and without labels or annotations that grant access
---
# Source: purelb/templates/admission.yaml
# An agent writes the LBNode of its own node only. The token of a Pod names the node that the Pod runs on (KEP-4193).
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-lbnodeagent
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [purelb.io]
        apiVersions: [v2]
        operations: [CREATE, UPDATE]
        resources: [lbnodes, lbnodes/status]
  matchConditions:
    - name: is-agent
      expression: request.userInfo.username == 'system:serviceaccount:somewhere:lbnodeagent'
  variables:
    - name: node
      expression: >-
        has(request.userInfo.extra) && 'authentication.kubernetes.io/node-name' in request.userInfo.extra ?
        request.userInfo.extra['authentication.kubernetes.io/node-name'][0] : ''
    - name: owners
      expression: "has(object.metadata.ownerReferences) ? object.metadata.ownerReferences : []"
  validations:
    # A token without a node is one that an administrator created for an agent outside of a Pod.
    - expression: variables.node == '' || object.metadata.name == variables.node
      reason: Forbidden
      messageExpression: "'the agent of node ' + variables.node + ' may write the LBNode of its own node only'"
    - expression: >-
        variables.owners.all(owner, owner.kind == 'Node' && owner.apiVersion == 'v1' && owner.name == object.metadata.name)
      message: an LBNode belongs to the Node of its name and to nothing else
    - expression: "!has(object.metadata.finalizers) || size(object.metadata.finalizers) == 0"
      message: an LBNode has no finalizers
---
# Source: purelb/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-authors
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  policyName: purelb-authors
  validationActions: [Deny]
---
# Source: purelb/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-allocator
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  policyName: purelb-allocator
  validationActions: [Deny]
---
# Source: purelb/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-history
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  policyName: purelb-history
  validationActions: [Deny]
---
# Source: purelb/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-secrets
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  policyName: purelb-secrets
  validationActions: [Deny]
---
# Source: purelb/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-lbnodeagent
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  policyName: purelb-lbnodeagent
  validationActions: [Deny]
---
# Source: purelb/templates/tests/reach.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: purelb-test
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: test
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
# Source: purelb/templates/upgrade-crds.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: purelb-crds
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: crds
    app.kubernetes.io/component: crds
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
# Source: purelb/templates/upgrade-crds.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:crds
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: crds
    app.kubernetes.io/component: crds
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
rules:
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [lbnodeagents.purelb.io, lbnodes.purelb.io, servicegroups.purelb.io]
    verbs: [patch]
  # To create definitions that the installed version did not have. RBAC cannot limit this to their names.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [create]
---
# Source: purelb/templates/upgrade-crds.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:crds
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: crds
    app.kubernetes.io/component: crds
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:crds
subjects:
  - kind: ServiceAccount
    name: purelb-crds
    namespace: somewhere
---
# Source: purelb/templates/tests/reach.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: purelb-test
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: test
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
rules:
  - apiGroups: [""]
    resources: [services]
    resourceNames: [purelb-test]
    verbs: [get]
---
# Source: purelb/templates/tests/reach.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: purelb-test
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: test
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: purelb-test
subjects:
  - kind: ServiceAccount
    name: purelb-test
    namespace: somewhere
---
# Source: purelb/templates/tests/reach.yaml
apiVersion: v1
kind: Service
metadata:
  name: purelb-test
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: test
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  type: LoadBalancer
  allocateLoadBalancerNodePorts: false
  # The test connects to the allocators' metrics port, which always exists. It answers plain HTTP even with Prometheus.auth.
  selector:
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/component: allocator
  ports:
    - port: 80
      targetPort: metrics
---
# Source: purelb/templates/tests/reach.yaml
apiVersion: v1
kind: Pod
metadata:
  name: purelb-test
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: test
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "1"
spec:
  restartPolicy: Never
  serviceAccountName: purelb-test
  nodeSelector:
    kubernetes.io/os: linux
  securityContext:
    runAsGroup: 65534
    runAsNonRoot: true
    runAsUser: 65534
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: test
      image: "localhost/bellwether/allocator:0.14.0"
      imagePullPolicy: IfNotPresent
      args: ["reach-service","--service","purelb-test"]
      env:
        - name: PURELB_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: PURELB_LOG_LEVEL
          value: "info"
      resources:
        limits:
          memory: 100Mi
        requests:
          cpu: 20m
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
---
# Source: purelb/templates/upgrade-crds.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: purelb-crds
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: crds
    app.kubernetes.io/component: crds
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # A deadline, or restarts in place, would end with the deletion of the Pod that shows the cause of a failure.
  backoffLimit: 3
  template:
    metadata:
      labels:
        app: purelb
        app.kubernetes.io/name: purelb
        app.kubernetes.io/instance: purelb
        app.kubernetes.io/version: "0.14.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: purelb-0.14.0
        component: crds
        app.kubernetes.io/component: crds
    spec:
      restartPolicy: Never
      serviceAccountName: purelb-crds
      nodeSelector:
        kubernetes.io/os: linux
      securityContext:
        runAsGroup: 65534
        runAsNonRoot: true
        runAsUser: 65534
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: crds
          image: "localhost/bellwether/allocator:0.14.0"
          imagePullPolicy: IfNotPresent
          args: ["upgrade-crds"]
          env:
            - name: PURELB_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: PURELB_LOG_LEVEL
              value: "info"
          resources:
            limits:
              memory: 100Mi
            requests:
              cpu: 20m
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
