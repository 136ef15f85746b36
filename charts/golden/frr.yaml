---
# Source: purelb/templates/frr.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: frr
  namespace: purelb
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: frr
    app.kubernetes.io/component: frr
data:
  start: |
    set -eu
    umask 077
    # Killed daemons leave their sockets behind.
    chown root /run/frr
    rm -f /run/frr/*.vty
    chown frr:frr /run/frr
    daemons=
    bfdd=
    # The container "bgp" stops at the same time, and writes the reason.
    is_upgrade() {
      for _ in $(seq 100); do [ -e /run/bgp/stop ] || sleep 0.05; done
      grep -qs upgrade /run/bgp/stop
    }
    # Routers with graceful restart keep the routes of a daemon that ends. Except in an upgrade, they are withdrawn first.
    leave() {
      if is_upgrade; then
        kill -KILL $daemons $bfdd
      else
        withdraw=$(vtysh -d bgpd -c 'show running-config' |
          sed -nE '/^(router bgp| address-family| exit-address-family)/p; s/^  (network|redistribute) /no &/p')
        vtysh -d bgpd -c 'configure terminal' -c "$withdraw" || true
        sleep 0.5
        kill $daemons $bfdd
      fi
      wait
      exit 0
    }
    # Sets "listen" to the addresses on which bgpd needs port 179, as the container "bgp" selects them.
    select_addresses() {
      listen=
      [ ! -e /run/bgp/listen-ipv4 ] || listen='-l 0.0.0.0'
      [ ! -e /run/bgp/listen-ipv6 ] || listen="$listen -l ::"
    }
    start_daemon() {
      /usr/lib/frr/$1 -u frr -g frr $2 -i /run/frr/$1.pid --log stdout --vty_port 0 &
      if [ $1 = bfdd ]; then bfdd=$!; else daemons="$! $daemons"; fi
      # The sockets belong to the group root, because vtysh and the node agent run as root without the capability to open any file.
      until chown frr:root /run/frr/$1.vty && vtysh -d $1 -c 'show version'; do
        kill -0 $!
        sleep 0.05
      done >/dev/null 2>&1
    }
    # bfdd occupies the host's BFD ports, so it runs only while the container "bgp" requests it.
    update_bfdd() {
      if [ -s /run/bgp/bfd ]; then
        [ -n "$bfdd" ] || start_daemon bfdd '-f /dev/null'
      elif [ -n "$bfdd" ]; then
        stopping=$bfdd bfdd=
        kill $stopping
        wait $stopping || true
      fi
    }
    trap leave TERM INT
    for daemon in mgmtd zebra bgpd; do
      options='-f /dev/null'
      if [ $daemon = mgmtd ]; then
        # zebra needs mgmtd since FRR 10. FRR 8 does not have it. It has no configuration file.
        [ -x /usr/lib/frr/mgmtd ] || continue
        options=
      elif [ $daemon = bgpd ]; then
        select_addresses
        listening=$listen
        options="$options ${listen:--p 0}"
      fi
      start_daemon $daemon "$options"
    done
    bgpd=$!
    update_bfdd
    # If a daemon ends, the script ends, too, and the container restarts.
    while sleep 1; do
      # bgpd ends if the port is taken. The container "bgp" then checks the port again.
      kill -0 $bgpd || rm -f /run/bgp/listen-*
      for daemon in $daemons $bfdd; do kill -0 "$daemon"; done
      update_bfdd
      # bgpd reads these addresses only when it starts.
      select_addresses
      if [ "$listen" != "$listening" ]; then
        kill -KILL $daemons $bfdd
        wait
        exec /bin/sh "$0"
      fi
    done
---
# Source: purelb/templates/frr.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: frr
  namespace: purelb
  labels:
    app: purelb
    app.kubernetes.io/name: purelb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: frr
    app.kubernetes.io/component: frr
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
      app.kubernetes.io/component: frr
  template:
    metadata:
      labels:
        app: purelb
        app.kubernetes.io/name: purelb
        app.kubernetes.io/instance: purelb
        app.kubernetes.io/version: "0.14.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: purelb-0.14.0
        component: frr
        app.kubernetes.io/component: frr
      annotations:
        checksum/start: 808ef83dc8ab10e278575f0925ea8735020df290a8640b89231b4c390e083d59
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
        - name: frr
          image: "localhost/bellwether/frr:0.14.0"
          imagePullPolicy: IfNotPresent
          command: [/bin/sh, /etc/bgp/start]
          readinessProbe:
            exec:
              command: [/bin/sh, -c, "vtysh -d bgpd -c 'show bgp neighbors' | awk '/^BGP neighbor/ { all++ } /BGP state = Established/ { up++ } END { exit !NR || all && !up }'"]
            periodSeconds: 2
          resources:
            limits:
              memory: 200Mi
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
              add: [CHOWN, KILL, NET_ADMIN, NET_BIND_SERVICE, NET_RAW, SETGID, SETUID, SYS_ADMIN]
          volumeMounts:
            - name: start
              mountPath: /etc/bgp
            - name: configuration
              mountPath: /run/bgp
            - name: run
              mountPath: /run/frr
            - name: expected
              mountPath: /run/frr/expected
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
              value: frr=/run/frr/bgpd.vty
            - name: PURELB_DAEMON_SET
              value: frr
          resources:
            limits:
              memory: 200Mi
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
              mountPath: /run/frr
            - name: expected
              mountPath: /run/frr/expected
            - name: token
              mountPath: /var/run/secrets/kubernetes.io/serviceaccount
              readOnly: true
            - name: password-0
              mountPath: /etc/bgp/passwords/bgp
              readOnly: true
      volumes:
        - name: start
          configMap:
            name: frr
        # The daemon's configuration, with passwords. Only these containers can read it.
        - name: configuration
          emptyDir:
            medium: Memory
        # The control socket, for the node agent and for birdc and vtysh on the node.
        - name: run
          hostPath:
            path: /run/purelb/frr
            type: DirectoryOrCreate
        # This directory tells the node agent to expect a daemon on this node, even if its image cannot be pulled.
        - name: expected
          hostPath:
            path: /run/purelb/frr/expected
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
      interval: 100
      multiplier: 3
    neighbors:
      - address: 10.31.254.251
        as: 64512
        bfd: true
        passwordSecret:
          key: routers
          name: bgp
      - address: 10.31.254.252
        as: 64512
        bfd: true
        passwordSecret:
          key: routers
          name: bgp
      - address: fd00:10:31::254:251
        as: 64512
        bfd: true
        passwordSecret:
          key: routers
          name: bgp
      - address: fd00:10:31::254:252
        as: 64512
        bfd: true
        passwordSecret:
          key: routers
          name: bgp
