---
# Source: purelb/templates/bird.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: bird
  namespace: purelb
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: bird
    app.kubernetes.io/component: bird
data:
  start: |
    set -eu
    trap 'exit 0' TERM INT
    until [ -e /run/bgp/bird.conf ]; do sleep 0.05; done
    # After a crash or an upgrade, routers with graceful restart still have the routes. The file is on the node, so it outlives the Pod.
    started=/run/bird/expected/started
    recover=
    if [ -e $started ] && grep -q 'graceful restart on' /run/bgp/bird.conf; then recover=-R; fi
    touch $started
    # If BIRD refuses the file, it starts without sessions and is not ready. The container "bgp" then reports the reason.
    config=/run/bgp/bird.conf
    if ! bird -p -c $config; then
      config=/run/bgp/empty.conf
      echo 'log stderr all; router id 0.0.0.1; protocol static refused { ipv4; }' >$config
    fi
    # The container "bgp" stops at the same time, and writes the reason.
    is_upgrade() {
      for _ in $(seq 100); do [ -e /run/bgp/stop ] || sleep 0.05; done
      grep -qs upgrade /run/bgp/stop
    }
    # Routers with graceful restart keep the routes of a BIRD that is killed. Otherwise BIRD closes its sessions, which withdraws them.
    leave() {
      if is_upgrade; then
        kill -KILL $bird
      else
        rm -f $started
        kill $bird
      fi
      wait
      exit 0
    }
    bird -f $recover -c $config -s /run/bird/bird.ctl &
    bird=$!
    trap leave TERM INT
    wait $bird
---
# Source: purelb/templates/bird.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: bird
  namespace: purelb
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: bird
    app.kubernetes.io/component: bird
spec:
  # Nodes are updated one by one. The next one follows when the first session of this one is up again.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
  minReadySeconds: 5
  selector:
    matchLabels:
      app.kubernetes.io/name: purelb
      app.kubernetes.io/instance: purelb
      app.kubernetes.io/component: bird
  template:
    metadata:
      labels:
        app: purelb
        app.kubernetes.io/name: purelb
        app.kubernetes.io/instance: purelb
        app.kubernetes.io/version: "0.14.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: purelb-0.14.0
        component: bird
        app.kubernetes.io/component: bird
      annotations:
        checksum/start: f8c0d231109603dd155f68247b813f53660a2117fafb973b4cc79c5d0c7b221a
    spec:
      serviceAccountName: lbnodeagent
      # Only the container "bgp" gets a token.
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      terminationGracePeriodSeconds: 10
      nodeSelector:
        kubernetes.io/os: linux
      containers:
        - name: bird
          image: "localhost/bellwether/bird:0.14.0"
          imagePullPolicy: IfNotPresent
          command: [/bin/sh, /etc/bgp/start]
          readinessProbe:
            exec:
              command: [/bin/sh, -c, "birdc -r -s /run/bird/bird.ctl show protocols | awk '$2 == \"BGP\" { all++ } $1 == \"refused\" { all++ } /Established/ { up++ } END { exit !NR || all && !up }'"]
            periodSeconds: 2
          resources:
            limits:
              memory: 100Mi
            requests:
              cpu: 50m
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            runAsUser: 0
            seccompProfile:
              type: RuntimeDefault
            capabilities:
              drop: [ALL]
              add: [NET_ADMIN, NET_BIND_SERVICE, NET_RAW]
          volumeMounts:
            - name: start
              mountPath: /etc/bgp
            - name: configuration
              mountPath: /run/bgp
            - name: run
              mountPath: /run/bird
            - name: expected
              mountPath: /run/bird/expected
        - name: bgp
          image: "localhost/bellwether/lbnodeagent:0.14.0"
          imagePullPolicy: IfNotPresent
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
              value: "info"
            - name: PURELB_ROUTING_DAEMON
              value: bird=/run/bird/bird.ctl
            - name: PURELB_DAEMON_SET
              value: bird
          resources:
            limits:
              memory: 100Mi
            requests:
              cpu: 10m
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
              mountPath: /run/bird
            - name: expected
              mountPath: /run/bird/expected
            - name: token
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
            - name: password-0
              mountPath: /etc/bgp/passwords/bgp
              readOnly: true
      volumes:
        - name: start
          configMap:
            name: bird
        # The daemon's configuration, with passwords. Only these containers can read it.
        - name: configuration
          emptyDir:
            medium: Memory
        # The control socket, for the node agent and for birdc and vtysh on the node.
        - name: run
          hostPath:
            path: /run/purelb/bird
            type: DirectoryOrCreate
        # This directory tells the node agent to expect a daemon on this node, even if its image cannot be pulled.
        - name: expected
          hostPath:
            path: /run/purelb/bird/expected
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
        - name: password-0
          secret:
            secretName: bgp
            optional: true
            defaultMode: 0400
---
# Source: purelb/templates/lbnodeagent-default.yaml
apiVersion: purelb.io/v1
kind: LBNodeAgent
metadata:
  name: default
  namespace: purelb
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
  bgp:
    as: 64515
    holdTime: 9
    bfd:
      interval: 300
      multiplier: 3
    communities:
      - "64515:100"
      - "64515:1:2"
    neighbors:
      - address: 10.31.254.251
        as: 64512
      - address: fd00:10:31::254:251
        as: 64512
