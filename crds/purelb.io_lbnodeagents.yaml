# Generated from the Rust types by `make crds`: edit those.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: lbnodeagents.purelb.io
spec:
  group: purelb.io
  names:
    categories:
    - purelb
    kind: LBNodeAgent
    plural: lbnodeagents
    shortNames:
    - lbna
    - lbnas
    singular: lbnodeagent
  scope: Namespaced
  versions:
  - name: v1
    schema:
      openAPIV3Schema:
        description: How node agents announce addresses, on all nodes or on those a selector names.
        properties:
          spec:
            description: How node agents announce addresses, on all nodes or on those a selector names.
            properties:
              bgp:
                description: >-
                  BGP sessions for routed addresses. A node uses the object that would apply to
                  it if there were only those with `bgp`.
                properties:
                  as:
                    description: AS number of the nodes.
                    maximum: 4294967295.0
                    minimum: 1.0
                    type: integer
                  bfd:
                    description: "Timers of the sessions with `bfd: true`."
                    properties:
                      interval:
                        description: "Milliseconds between two packets. Absent: 300."
                        maximum: 60000.0
                        minimum: 1.0
                        type: integer
                      multiplier:
                        description: "Number of missing packets after which a session ends. Absent: 3."
                        maximum: 255.0
                        minimum: 1.0
                        type: integer
                    type: object
                  communities:
                    description: Communities of all announced routes, as in the `routes` of a ServiceGroup.
                    items:
                      maxLength: 32
                      pattern: >-
                        ^([0-9]+(:[0-9]+){1,2}|no-export|no-advertise|no-export-subconfed|no-peer|graceful-shutdown|blackhole)$
                      type: string
                    maxItems: 64
                    type: array
                  holdTime:
                    description: "Seconds without a message after which a session ends: 0 (never), or 3 and more. Absent: 9."
                    maximum: 65535.0
                    minimum: 0.0
                    type: integer
                  neighbors:
                    description: |-
                      Routers that the nodes peer with. A node leaves out its own address, so you can list all nodes for a full mesh. An empty list
                      closes all sessions.
                    items:
                      description: A router that nodes peer with.
                      properties:
                        address:
                          description: "IP address of the router, or `gateway`: the node's default gateways, one session for each address family."
                          maxLength: 45
                          type: string
                        as:
                          description: AS number of the router, or `external` for any other than the node's.
                          maximum: 4294967295.0
                          minimum: 1.0
                          pattern: ^external$
                          x-kubernetes-int-or-string: true
                        bfd:
                          description: |-
                            Detect a failed router or node by BFD, within a second with the default timers.
                            The router needs BFD for this session, too.
                          type: boolean
                        gracefulRestart:
                          description: |-
                            Let the router keep the node's routes while the routing daemon starts again after a crash (RFC 4724). The router also keeps
                            them for 30 seconds if the node fails, unless BFD detects the failure. Absent: false.
                          type: boolean
                        holdTime:
                          description: >-
                            Seconds without a message after which this session ends, instead of
                            `bgp.holdTime`.
                          maximum: 65535.0
                          minimum: 0.0
                          type: integer
                        interface:
                          description: >-
                            Interface of the node that leads to the router (BGP unnumbered). The router has
                            to do the same.
                          maxLength: 15
                          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]*$
                          type: string
                        localAS:
                          description: AS number of the nodes in this session, instead of `bgp.as`.
                          maximum: 4294967295.0
                          minimum: 1.0
                          type: integer
                        multihop:
                          description: Number of hops to a router of another AS that is not in a subnet of the node.
                          maximum: 255.0
                          minimum: 1.0
                          type: integer
                        name:
                          description: "Name for the `routes` of ServiceGroups. Several neighbors can have the same. Absent: the address or interface, as written."
                          maxLength: 63
                          minLength: 1
                          type: string
                        nodeSelector:
                          description: "The nodes that peer with this router. Absent or empty: all."
                          properties:
                            matchExpressions:
                              description: Requirements that its labels must meet besides, all of them.
                              items:
                                properties:
                                  key:
                                    description: Name of the label.
                                    type: string
                                  operator:
                                    description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                                    type: string
                                  values:
                                    description: "For `In` and `NotIn`: the values, one at least. Else none."
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              description: Required labels, each with its value.
                              type: object
                          type: object
                        passive:
                          description: |-
                            Wait for the router's connection on TCP port 179 instead of connecting to it. Set it for a router that accepts no
                            connections. FRR restarts if it does not listen yet. Absent: false.
                          type: boolean
                        passwordSecret:
                          description: Password of the session (TCP MD5, RFC 2385).
                          properties:
                            key:
                              description: Key in its data.
                              maxLength: 253
                              pattern: ^[A-Za-z0-9_-][-A-Za-z0-9_.]*$
                              type: string
                            name:
                              description: Name of the Secret.
                              maxLength: 253
                              pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                              type: string
                          required:
                          - key
                          - name
                          type: object
                        port:
                          description: "TCP port of the router. Absent: 179."
                          maximum: 65535.0
                          minimum: 1.0
                          type: integer
                      required:
                      - as
                      type: object
                      x-kubernetes-validations:
                      - message: a neighbor needs either an address or an interface
                        rule: has(self.address) != has(self.interface)
                      - message: address must be an IP address or gateway
                        rule: "!has(self.address) || self.address == 'gateway' || isIP(self.address)"
                    maxItems: 1024
                    type: array
                type: object
              ignoreExcludeLabel:
                description: |-
                  Let nodes with the label node.kubernetes.io/exclude-from-external-load-balancers announce addresses. kubeadm and others set it on
                  control-plane nodes. Absent: false.
                type: boolean
              local:
                description: The interfaces and how addresses are put on them.
                properties:
                  addressConfig:
                    description: Lifetimes and routes of the addresses.
                    properties:
                      dummyInterface:
                        description: Addresses on the dummy interface.
                        properties:
                          noPrefixRoute:
                            description: |-
                              Do not let the kernel add the prefix route of the address. Absent: true for IPv6 addresses on nodes'
                              own interfaces, else false.
                            type: boolean
                          preferredLifetime:
                            description: |-
                              Seconds until the kernel calls it deprecated; at most validLifetime. Absent or 0: at once, so that other
                              programs do not take it for the node's own, but as validLifetime for IPv4 on the dummy interface.
                              IPv6 addresses on nodes' own interfaces always are deprecated, so that nothing is sent from them.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                          validLifetime:
                            description: |-
                              Seconds until the kernel drops the address unless it is refreshed, which happens when half of them
                              are over. Absent or 0: never. Other values below 60 count as 60.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                        type: object
                      localInterface:
                        description: Addresses on nodes' own interfaces.
                        properties:
                          noPrefixRoute:
                            description: |-
                              Do not let the kernel add the prefix route of the address. Absent: true for IPv6 addresses on nodes'
                              own interfaces, else false.
                            type: boolean
                          preferredLifetime:
                            description: |-
                              Seconds until the kernel calls it deprecated; at most validLifetime. Absent or 0: at once, so that other
                              programs do not take it for the node's own, but as validLifetime for IPv4 on the dummy interface.
                              IPv6 addresses on nodes' own interfaces always are deprecated, so that nothing is sent from them.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                          validLifetime:
                            description: |-
                              Seconds until the kernel drops the address unless it is refreshed, which happens when half of them
                              are over. Absent or 0: never. Other values below 60 count as 60.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                        type: object
                    type: object
                  detectConflicts:
                    description: |-
                      Before an address is announced for the first time, ask its segment whether another host has it
                      (RFC 5227, RFC 4862), and do not announce it then. Absent: true.
                    type: boolean
                  dummyInterface:
                    description: "Name of the dummy interface for routed addresses. Absent: kube-lb0."
                    maxLength: 15
                    type: string
                  extlbint:
                    default: kube-lb0
                    description: As dummyInterface (purelb.io/v1).
                    maxLength: 15
                    type: string
                  garpConfig:
                    description: >-
                      Gratuitous ARP and unsolicited neighbour advertisements. They are sent by
                      default.
                    properties:
                      count:
                        description: "Rounds. Absent: 3."
                        maximum: 10.0
                        minimum: 1.0
                        type: integer
                      enabled:
                        description: "Whether any are sent. Absent: true."
                        type: boolean
                      initialDelay:
                        description: "Wait before the first, such as 100ms. Absent: none, since every millisecond of it is an outage."
                        maxLength: 32
                        pattern: ^(0|(([0-9]+([.][0-9]*)?|[.][0-9]+)(ns|us|µs|ms|s|m|h))*)$
                        type: string
                      interval:
                        description: "Time between rounds, such as 500ms. Absent: 500ms."
                        maxLength: 32
                        pattern: ^(0|(([0-9]+([.][0-9]*)?|[.][0-9]+)(ns|us|µs|ms|s|m|h))*)$
                        type: string
                      verifyBeforeSend:
                        description: "Look again before each round whether this node still owns the address. Absent: true."
                        type: boolean
                    type: object
                  interfaces:
                    description: Further interfaces by exact name, tried in order; missing ones are skipped.
                    items:
                      type: string
                    maxItems: 64
                    type: array
                  localInterface:
                    description: |-
                      default (the interfaces with a default route or an address of the Node, for each family) or a regular
                      expression for interface names, unanchored. Absent: default.
                    maxLength: 256
                    type: string
                  localint:
                    default: default
                    description: As localInterface (purelb.io/v1).
                    maxLength: 256
                    type: string
                  sendgarp:
                    description: |-
                      Kept for objects of purelb.io/v1, in which old releases of PureLB always stored false: it is
                      not read. Write garpConfig.enabled.
                    type: boolean
                type: object
              nodeSelector:
                description: "The nodes this object applies to. Absent or empty: all that no other object selects."
                properties:
                  matchExpressions:
                    description: Requirements that its labels must meet besides, all of them.
                    items:
                      properties:
                        key:
                          description: Name of the label.
                          type: string
                        operator:
                          description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                          type: string
                        values:
                          description: "For `In` and `NotIn`: the values, one at least. Else none."
                          items:
                            type: string
                          type: array
                      required:
                      - key
                      - operator
                      type: object
                    type: array
                  matchLabels:
                    additionalProperties:
                      type: string
                    description: Required labels, each with its value.
                    type: object
                type: object
            type: object
          status:
            description: Use and problems of the object. The allocator writes this.
            properties:
              conditions:
                description: "`Ready`: it is valid, and no node reports a problem with it."
                items:
                  description: A condition, and whether it holds.
                  properties:
                    lastTransitionTime:
                      description: When `status` changed last.
                      format: date-time
                      type: string
                    message:
                      description: Reason as a sentence.
                      type: string
                    observedGeneration:
                      description: The `metadata.generation` that the condition refers to.
                      format: int64
                      type: integer
                    reason:
                      description: Reason as one word.
                      type: string
                    status:
                      description: "Whether it holds: `True`, `False` or `Unknown`."
                      type: string
                    type:
                      description: Name of the condition.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
              interfaces:
                description: The interfaces on which these nodes announce local addresses.
                items:
                  type: string
                type: array
              nodes:
                default: 0
                description: Number of nodes that use it.
                format: int64
                minimum: 0.0
                type: integer
              observedGeneration:
                description: The `metadata.generation` that this status refers to.
                format: int64
                type: integer
              problem:
                description: Problem of the object. Absent if there is none.
                type: string
            type: object
        required:
        - spec
        title: LBNodeAgent
        type: object
    served: true
    storage: false
    subresources:
      status: {}
  - additionalPrinterColumns:
    - description: On which these nodes announce local addresses
      jsonPath: .status.interfaces
      name: Interfaces
      type: string
    - description: Number of nodes that use it
      jsonPath: .status.nodes
      name: Nodes
      type: integer
    - description: Problem of the object
      jsonPath: .status.problem
      name: Problem
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v2
    schema:
      openAPIV3Schema:
        description: How node agents announce addresses, on all nodes or on those a selector names.
        properties:
          spec:
            description: How node agents announce addresses, on all nodes or on those a selector names.
            properties:
              bgp:
                description: >-
                  BGP sessions for routed addresses. A node uses the object that would apply to
                  it if there were only those with `bgp`.
                properties:
                  as:
                    description: AS number of the nodes.
                    maximum: 4294967295.0
                    minimum: 1.0
                    type: integer
                  bfd:
                    description: "Timers of the sessions with `bfd: true`."
                    properties:
                      interval:
                        description: "Milliseconds between two packets. Absent: 300."
                        maximum: 60000.0
                        minimum: 1.0
                        type: integer
                      multiplier:
                        description: "Number of missing packets after which a session ends. Absent: 3."
                        maximum: 255.0
                        minimum: 1.0
                        type: integer
                    type: object
                  communities:
                    description: Communities of all announced routes, as in the `routes` of a ServiceGroup.
                    items:
                      maxLength: 32
                      pattern: >-
                        ^([0-9]+(:[0-9]+){1,2}|no-export|no-advertise|no-export-subconfed|no-peer|graceful-shutdown|blackhole)$
                      type: string
                    maxItems: 64
                    type: array
                  holdTime:
                    description: "Seconds without a message after which a session ends: 0 (never), or 3 and more. Absent: 9."
                    maximum: 65535.0
                    minimum: 0.0
                    type: integer
                  neighbors:
                    description: |-
                      Routers that the nodes peer with. A node leaves out its own address, so you can list all nodes for a full mesh. An empty list
                      closes all sessions.
                    items:
                      description: A router that nodes peer with.
                      properties:
                        address:
                          description: "IP address of the router, or `gateway`: the node's default gateways, one session for each address family."
                          maxLength: 45
                          type: string
                        as:
                          description: AS number of the router, or `external` for any other than the node's.
                          maximum: 4294967295.0
                          minimum: 1.0
                          pattern: ^external$
                          x-kubernetes-int-or-string: true
                        bfd:
                          description: |-
                            Detect a failed router or node by BFD, within a second with the default timers.
                            The router needs BFD for this session, too.
                          type: boolean
                        gracefulRestart:
                          description: |-
                            Let the router keep the node's routes while the routing daemon starts again after a crash (RFC 4724). The router also keeps
                            them for 30 seconds if the node fails, unless BFD detects the failure. Absent: false.
                          type: boolean
                        holdTime:
                          description: >-
                            Seconds without a message after which this session ends, instead of
                            `bgp.holdTime`.
                          maximum: 65535.0
                          minimum: 0.0
                          type: integer
                        interface:
                          description: >-
                            Interface of the node that leads to the router (BGP unnumbered). The router has
                            to do the same.
                          maxLength: 15
                          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]*$
                          type: string
                        localAS:
                          description: AS number of the nodes in this session, instead of `bgp.as`.
                          maximum: 4294967295.0
                          minimum: 1.0
                          type: integer
                        multihop:
                          description: Number of hops to a router of another AS that is not in a subnet of the node.
                          maximum: 255.0
                          minimum: 1.0
                          type: integer
                        name:
                          description: "Name for the `routes` of ServiceGroups. Several neighbors can have the same. Absent: the address or interface, as written."
                          maxLength: 63
                          minLength: 1
                          type: string
                        nodeSelector:
                          description: "The nodes that peer with this router. Absent or empty: all."
                          properties:
                            matchExpressions:
                              description: Requirements that its labels must meet besides, all of them.
                              items:
                                properties:
                                  key:
                                    description: Name of the label.
                                    type: string
                                  operator:
                                    description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                                    type: string
                                  values:
                                    description: "For `In` and `NotIn`: the values, one at least. Else none."
                                    items:
                                      type: string
                                    type: array
                                required:
                                - key
                                - operator
                                type: object
                              type: array
                            matchLabels:
                              additionalProperties:
                                type: string
                              description: Required labels, each with its value.
                              type: object
                          type: object
                        passive:
                          description: |-
                            Wait for the router's connection on TCP port 179 instead of connecting to it. Set it for a router that accepts no
                            connections. FRR restarts if it does not listen yet. Absent: false.
                          type: boolean
                        passwordSecret:
                          description: Password of the session (TCP MD5, RFC 2385).
                          properties:
                            key:
                              description: Key in its data.
                              maxLength: 253
                              pattern: ^[A-Za-z0-9_-][-A-Za-z0-9_.]*$
                              type: string
                            name:
                              description: Name of the Secret.
                              maxLength: 253
                              pattern: ^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$
                              type: string
                          required:
                          - key
                          - name
                          type: object
                        port:
                          description: "TCP port of the router. Absent: 179."
                          maximum: 65535.0
                          minimum: 1.0
                          type: integer
                      required:
                      - as
                      type: object
                      x-kubernetes-validations:
                      - message: a neighbor needs either an address or an interface
                        rule: has(self.address) != has(self.interface)
                      - message: address must be an IP address or gateway
                        rule: "!has(self.address) || self.address == 'gateway' || isIP(self.address)"
                    maxItems: 1024
                    type: array
                type: object
              ignoreExcludeLabel:
                description: |-
                  Let nodes with the label node.kubernetes.io/exclude-from-external-load-balancers announce addresses. kubeadm and others set it on
                  control-plane nodes. Absent: false.
                type: boolean
              local:
                description: The interfaces and how addresses are put on them.
                properties:
                  addressConfig:
                    description: Lifetimes and routes of the addresses.
                    properties:
                      dummyInterface:
                        description: Addresses on the dummy interface.
                        properties:
                          noPrefixRoute:
                            description: |-
                              Do not let the kernel add the prefix route of the address. Absent: true for IPv6 addresses on nodes'
                              own interfaces, else false.
                            type: boolean
                          preferredLifetime:
                            description: |-
                              Seconds until the kernel calls it deprecated; at most validLifetime. Absent or 0: at once, so that other
                              programs do not take it for the node's own, but as validLifetime for IPv4 on the dummy interface.
                              IPv6 addresses on nodes' own interfaces always are deprecated, so that nothing is sent from them.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                          validLifetime:
                            description: |-
                              Seconds until the kernel drops the address unless it is refreshed, which happens when half of them
                              are over. Absent or 0: never. Other values below 60 count as 60.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                        type: object
                      localInterface:
                        description: Addresses on nodes' own interfaces.
                        properties:
                          noPrefixRoute:
                            description: |-
                              Do not let the kernel add the prefix route of the address. Absent: true for IPv6 addresses on nodes'
                              own interfaces, else false.
                            type: boolean
                          preferredLifetime:
                            description: |-
                              Seconds until the kernel calls it deprecated; at most validLifetime. Absent or 0: at once, so that other
                              programs do not take it for the node's own, but as validLifetime for IPv4 on the dummy interface.
                              IPv6 addresses on nodes' own interfaces always are deprecated, so that nothing is sent from them.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                          validLifetime:
                            description: |-
                              Seconds until the kernel drops the address unless it is refreshed, which happens when half of them
                              are over. Absent or 0: never. Other values below 60 count as 60.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                        type: object
                    type: object
                  detectConflicts:
                    description: |-
                      Before an address is announced for the first time, ask its segment whether another host has it
                      (RFC 5227, RFC 4862), and do not announce it then. Absent: true.
                    type: boolean
                  dummyInterface:
                    description: "Name of the dummy interface for routed addresses. Absent: kube-lb0."
                    maxLength: 15
                    type: string
                  extlbint:
                    description: As dummyInterface (purelb.io/v1).
                    maxLength: 15
                    type: string
                  garpConfig:
                    description: >-
                      Gratuitous ARP and unsolicited neighbour advertisements. They are sent by
                      default.
                    properties:
                      count:
                        description: "Rounds. Absent: 3."
                        maximum: 10.0
                        minimum: 1.0
                        type: integer
                      enabled:
                        description: "Whether any are sent. Absent: true."
                        type: boolean
                      initialDelay:
                        description: "Wait before the first, such as 100ms. Absent: none, since every millisecond of it is an outage."
                        maxLength: 32
                        pattern: ^(0|(([0-9]+([.][0-9]*)?|[.][0-9]+)(ns|us|µs|ms|s|m|h))*)$
                        type: string
                      interval:
                        description: "Time between rounds, such as 500ms. Absent: 500ms."
                        maxLength: 32
                        pattern: ^(0|(([0-9]+([.][0-9]*)?|[.][0-9]+)(ns|us|µs|ms|s|m|h))*)$
                        type: string
                      verifyBeforeSend:
                        description: "Look again before each round whether this node still owns the address. Absent: true."
                        type: boolean
                    type: object
                  interfaces:
                    description: Further interfaces by exact name, tried in order; missing ones are skipped.
                    items:
                      type: string
                    maxItems: 64
                    type: array
                  localInterface:
                    description: |-
                      default (the interfaces with a default route or an address of the Node, for each family) or a regular
                      expression for interface names, unanchored. Absent: default.
                    maxLength: 256
                    type: string
                  localint:
                    description: As localInterface (purelb.io/v1).
                    maxLength: 256
                    type: string
                  sendgarp:
                    description: |-
                      Kept for objects of purelb.io/v1, in which old releases of PureLB always stored false: it is
                      not read. Write garpConfig.enabled.
                    type: boolean
                type: object
              nodeSelector:
                description: "The nodes this object applies to. Absent or empty: all that no other object selects."
                properties:
                  matchExpressions:
                    description: Requirements that its labels must meet besides, all of them.
                    items:
                      properties:
                        key:
                          description: Name of the label.
                          type: string
                        operator:
                          description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                          type: string
                        values:
                          description: "For `In` and `NotIn`: the values, one at least. Else none."
                          items:
                            type: string
                          type: array
                      required:
                      - key
                      - operator
                      type: object
                    type: array
                  matchLabels:
                    additionalProperties:
                      type: string
                    description: Required labels, each with its value.
                    type: object
                type: object
            type: object
          status:
            description: Use and problems of the object. The allocator writes this.
            properties:
              conditions:
                description: "`Ready`: it is valid, and no node reports a problem with it."
                items:
                  description: A condition, and whether it holds.
                  properties:
                    lastTransitionTime:
                      description: When `status` changed last.
                      format: date-time
                      type: string
                    message:
                      description: Reason as a sentence.
                      type: string
                    observedGeneration:
                      description: The `metadata.generation` that the condition refers to.
                      format: int64
                      type: integer
                    reason:
                      description: Reason as one word.
                      type: string
                    status:
                      description: "Whether it holds: `True`, `False` or `Unknown`."
                      type: string
                    type:
                      description: Name of the condition.
                      type: string
                  required:
                  - lastTransitionTime
                  - message
                  - reason
                  - status
                  - type
                  type: object
                type: array
              interfaces:
                description: The interfaces on which these nodes announce local addresses.
                items:
                  type: string
                type: array
              nodes:
                default: 0
                description: Number of nodes that use it.
                format: int64
                minimum: 0.0
                type: integer
              observedGeneration:
                description: The `metadata.generation` that this status refers to.
                format: int64
                type: integer
              problem:
                description: Problem of the object. Absent if there is none.
                type: string
            type: object
        required:
        - spec
        title: LBNodeAgent
        type: object
    served: true
    storage: true
    subresources:
      status: {}
