# Static Pod for /etc/kubernetes/manifests, the same on every control-plane node.
apiVersion: v1
kind: Pod
metadata:
  name: purelb-api-address
  namespace: kube-system
  labels:
    app.kubernetes.io/name: purelb
    app.kubernetes.io/component: api-address
spec:
  hostNetwork: true
  priorityClassName: system-node-critical
  priority: 2000001000
  securityContext:
    runAsUser: 0
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: api-address
      imagePullPolicy: IfNotPresent
      resources:
        requests: {cpu: 50m, memory: 16Mi}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop: [ALL]
          add: [NET_ADMIN, NET_RAW]
