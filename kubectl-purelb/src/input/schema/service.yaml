# The fields of a Service of Kubernetes 1.34, with the API server's most common checks.
type: object
required: [spec]
properties:
  spec:
    type: object
    x-kubernetes-validations:
      - rule: "!has(self.type) || self.type != 'LoadBalancer' || (has(self.ports) && size(self.ports) > 0)"
        message: a Service of type LoadBalancer needs ports
      - rule: "!has(self.loadBalancerClass) || (has(self.type) && self.type == 'LoadBalancer')"
        message: loadBalancerClass needs the type LoadBalancer
      - rule: "!has(self.type) || self.type != 'LoadBalancer' || !has(self.clusterIP) || self.clusterIP != 'None'"
        message: a Service of type LoadBalancer cannot have clusterIP None
      - rule: >-
          !has(self.ports) || size(self.ports) < 2 ||
          (self.ports.all(p, has(p.name)) && self.ports.all(p, self.ports.exists_one(q, q.name == p.name)))
        message: several ports need different names
      - rule: "!has(self.ports) || self.ports.all(p, self.ports.exists_one(q, q.port == p.port && q.protocol == p.protocol))"
        message: two ports have the same number and protocol
    properties:
      allocateLoadBalancerNodePorts: {type: boolean}
      clusterIP: {type: string}
      clusterIPs: {type: array, maxItems: 2, items: {type: string}}
      externalIPs:
        type: array
        items: {type: string, x-kubernetes-validations: [{rule: isIP(self), message: must be an IP address}]}
      externalName: {type: string}
      externalTrafficPolicy: {type: string, enum: ["", Cluster, Local]}
      healthCheckNodePort: {type: integer, minimum: 0, maximum: 65535}
      internalTrafficPolicy: {type: string, enum: [Cluster, Local]}
      ipFamilies: {type: array, maxItems: 2, items: {type: string, enum: [IPv4, IPv6]}}
      ipFamilyPolicy: {type: string, enum: [SingleStack, PreferDualStack, RequireDualStack]}
      loadBalancerClass: {type: string}
      loadBalancerIP: {type: string}
      loadBalancerSourceRanges:
        type: array
        items: {type: string, x-kubernetes-validations: [{rule: "isCIDR(self.trim())", message: must be a CIDR}]}
      ports:
        type: array
        items:
          type: object
          required: [port]
          properties:
            appProtocol: {type: string}
            name: {type: string, maxLength: 63, pattern: "^([a-z0-9]([-a-z0-9]*[a-z0-9])?)?$"}
            nodePort: {type: integer, minimum: 0, maximum: 65535}
            port: {type: integer, minimum: 1, maximum: 65535}
            protocol: {type: string, default: TCP, enum: [TCP, UDP, SCTP]}
            targetPort: {x-kubernetes-int-or-string: true, minimum: 0, maximum: 65535, maxLength: 15, pattern: "^([-a-z0-9]*[a-z][-a-z0-9]*)?$"}
      publishNotReadyAddresses: {type: boolean}
      selector: {type: object, additionalProperties: {type: string, maxLength: 63}}
      sessionAffinity: {type: string, enum: ["", ClientIP, None]}
      sessionAffinityConfig:
        type: object
        properties:
          clientIP: {type: object, properties: {timeoutSeconds: {type: integer, minimum: 1, maximum: 86400}}}
      trafficDistribution: {type: string}
      type: {type: string, enum: ["", ClusterIP, ExternalName, LoadBalancer, NodePort]}
