# A routing daemon on the workers, as users of BIRD run it beside the node agents: it tells the router what is on kube-lb0.
apiVersion: v1
kind: ConfigMap
metadata:
  name: bird-cm
  namespace: purelb
data:
  bird.conf: |
    log stderr all;
    protocol device { scan time 1; }
    protocol direct { ipv4; interface "kube-lb0"; }
    protocol bgp uplink1 {
      local as 64515;
      neighbor 10.31.254.251 external as 64512;
      connect delay time 1;
      error wait time 1, 30;
      ipv4 { import none; export where source ~ [ RTS_STATIC, RTS_BGP, RTS_DEVICE ]; };
    }
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: bird
  namespace: purelb
spec:
  selector:
    matchLabels: {app: bird}
  template:
    metadata:
      labels: {app: bird}
    spec:
      hostNetwork: true
      terminationGracePeriodSeconds: 1
      containers:
        - name: bird
          image: localhost/bellwether/bird:lab
          imagePullPolicy: Never
          command: [/bird, -f, -c, /etc/bird/bird.conf, -s, /run/bird/bird.ctl]
          securityContext:
            capabilities: {drop: [ALL], add: [NET_ADMIN, NET_BIND_SERVICE, NET_RAW]}
          volumeMounts:
            - {name: config, mountPath: /etc/bird}
            - {name: run, mountPath: /run/bird}
      volumes:
        - {name: config, configMap: {name: bird-cm}}
        - {name: run, emptyDir: {}}
