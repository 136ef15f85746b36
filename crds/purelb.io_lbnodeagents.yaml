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
        description: Configures how agents announce VIPs, on all nodes or on selected nodes.
        properties:
          spec:
            description: Configures how agents announce VIPs, on all nodes or on selected nodes.
            properties:
              bgp:
                description: |-
                  BGP sessions for routed VIPs. A node chooses its BGP settings by the usual precedence, but only among
                  LBNodeAgents that set `bgp`.
                properties:
                  as:
                    description: The nodes' AS number.
                    maximum: 4294967295.0
                    minimum: 1.0
                    type: integer
                  bfd:
                    description: "BFD timers for neighbors with `bfd: true`."
                    properties:
                      interval:
                        description: "Transmit and receive interval in milliseconds. Default: 300."
                        maximum: 60000.0
                        minimum: 1.0
                        type: integer
                      multiplier:
                        description: "Detection multiplier: the session goes down after this many missed packets. Default: 3."
                        maximum: 255.0
                        minimum: 1.0
                        type: integer
                    type: object
                  communities:
                    description: >-
                      Communities to add to every advertised route, in the same format as in a
                      ServiceGroup's `routes`.
                    items:
                      maxLength: 32
                      pattern: >-
                        ^([0-9]+(:[0-9]+){1,2}|no-export|no-advertise|no-export-subconfed|no-peer|graceful-shutdown|blackhole)$
                      type: string
                    maxItems: 64
                    type: array
                  holdTime:
                    description: "BGP hold time in seconds: at least 3, or 0 to disable the hold timer. Default: 9."
                    maximum: 65535.0
                    minimum: 0.0
                    type: integer
                  neighbors:
                    description: |-
                      Routers that the nodes peer with. A node skips its own address, so you can list all nodes for a full mesh. An
                      empty list closes all sessions.
                    items:
                      description: A router that nodes peer with.
                      properties:
                        address:
                          description: >-
                            The router's IP address, or `gateway` to peer with the node's default gateways
                            (one session per IP family).
                          maxLength: 45
                          type: string
                        as:
                          description: The router's AS number, or `external` to accept any AS except the node's own.
                          maximum: 4294967295.0
                          minimum: 1.0
                          pattern: ^external$
                          x-kubernetes-int-or-string: true
                        bfd:
                          description: |-
                            Use BFD, which detects a failed router or node within a second with the default timers. BFD must also be enabled
                            on the router. Default: false.
                          type: boolean
                        families:
                          description: |-
                            IP families to advertise over this session: `IPv4`, `IPv6` or both. The next hop is the node's address in the
                            route's family. Default: the family of the router's address, or both with `interface`.
                          items:
                            enum:
                            - IPv4
                            - IPv6
                            type: string
                          maxItems: 2
                          minItems: 1
                          type: array
                          x-kubernetes-list-type: set
                        gracefulRestart:
                          description: |-
                            Use graceful restart (RFC 4724), so that the router keeps the node's routes while the routing daemon restarts.
                            If the node fails, the router also keeps them for 30 seconds, unless BFD detects the failure. Default: false.
                          type: boolean
                        holdTime:
                          description: "Hold time for this session, in seconds. Default: `bgp.holdTime`."
                          maximum: 65535.0
                          minimum: 0.0
                          type: integer
                        interface:
                          description: >-
                            The node's interface to the router, for BGP unnumbered. The router must use BGP
                            unnumbered too.
                          maxLength: 15
                          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]*$
                          type: string
                        localAS:
                          description: "The nodes' AS number in this session. Default: `bgp.as`."
                          maximum: 4294967295.0
                          minimum: 1.0
                          type: integer
                        multihop:
                          description: >-
                            Maximum number of hops (TTL) to an eBGP router that is not in one of the node's
                            subnets.
                          maximum: 255.0
                          minimum: 1.0
                          type: integer
                        name:
                          description: |-
                            Name by which a ServiceGroup's `routes` refer to this neighbor. Several neighbors can share a name. Default: the
                            value of `address` or `interface`.
                          maxLength: 63
                          minLength: 1
                          type: string
                        nodeSelector:
                          description: "Selects the nodes that peer with this router. Default: all nodes."
                          properties:
                            matchExpressions:
                              description: Additional requirements that the labels must all meet.
                              items:
                                properties:
                                  key:
                                    description: Name of the label.
                                    type: string
                                  operator:
                                    description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                                    type: string
                                  values:
                                    description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
                            Wait for the router to connect to TCP port 179 instead of connecting to it. Set this if the router accepts no
                            connections. FRR restarts if it is not listening yet. Default: false.
                          type: boolean
                        passwordSecret:
                          description: The Secret key that holds the session's TCP MD5 password (RFC 2385).
                          properties:
                            key:
                              description: Key in the Secret's data.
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
                          description: "The router's TCP port. Default: 179."
                          maximum: 65535.0
                          minimum: 1.0
                          type: integer
                        sourceAddress:
                          description: |-
                            The node's source IP for this session: an address, or a CIDR that contains one address of each node. A node
                            without a matching address reports that and skips this session. Default: the node's address in the router's
                            subnet, or else its InternalIP.
                          maxLength: 49
                          type: string
                      required:
                      - as
                      type: object
                      x-kubernetes-validations:
                      - message: a neighbor needs either an address or an interface
                        rule: has(self.address) != has(self.interface)
                      - message: address must be an IP address or gateway
                        rule: "!has(self.address) || self.address == 'gateway' || isIP(self.address)"
                      - message: sourceAddress must be an IP address or a CIDR
                        rule: "!has(self.sourceAddress) || isIP(self.sourceAddress) || isCIDR(self.sourceAddress)"
                      - message: >-
                          sourceAddress needs an address of the same IP family, and cannot be used with
                          interface
                        rule: "!has(self.sourceAddress) || (has(self.address) && (self.address == 'gateway' || self.address.contains(':') == self.sourceAddress.contains(':')))"
                    maxItems: 1024
                    type: array
                type: object
              ignoreExcludeLabel:
                description: |-
                  Let nodes with the label node.kubernetes.io/exclude-from-external-load-balancers announce addresses. kubeadm and
                  others set it on control-plane nodes. Default: false.
                type: boolean
              local:
                description: Which interfaces to use, and how VIPs are added to them.
                properties:
                  addressConfig:
                    description: Address lifetimes and prefix routes for VIPs.
                    properties:
                      dummyInterface:
                        description: Settings for VIPs on the dummy interface.
                        properties:
                          noPrefixRoute:
                            description: |-
                              Do not let the kernel add a prefix route for the address. Default: true for IPv6 addresses on nodes' own
                              interfaces, otherwise false.
                            type: boolean
                          preferredLifetime:
                            description: |-
                              Seconds until the kernel marks the address as deprecated, at most `validLifetime`. If unset or 0, it is
                              deprecated immediately, so that other software does not mistake it for the node IP; IPv4 addresses on the dummy
                              interface use `validLifetime` instead. IPv6 addresses on the nodes' own interfaces are always deprecated, so
                              that they are not used as source addresses.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                          validLifetime:
                            description: |-
                              Seconds until the kernel removes the address. The agent refreshes it within half that time. With 0, the address
                              never expires, and other values below 60 are treated as 60. Default: 1200 on the nodes' own interfaces, and 0 on
                              the dummy interface and for IPv6 addresses with a prefix route.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                        type: object
                      localInterface:
                        description: Settings for VIPs on the nodes' own interfaces.
                        properties:
                          hidden:
                            description: |-
                              Hide IPv4 VIPs from the node's other programs, on the link dummy-vip0, which stays down. Default: only where a
                              program would mistake the VIP for the node IP. false also keeps IPv6 VIPs from being hidden, and on Talos
                              keeps the global scope of routed VIPs.
                            type: boolean
                          noPrefixRoute:
                            description: |-
                              Do not let the kernel add a prefix route for the address. Default: true for IPv6 addresses on nodes' own
                              interfaces, otherwise false.
                            type: boolean
                          preferredLifetime:
                            description: |-
                              Seconds until the kernel marks the address as deprecated, at most `validLifetime`. If unset or 0, it is
                              deprecated immediately, so that other software does not mistake it for the node IP; IPv4 addresses on the dummy
                              interface use `validLifetime` instead. IPv6 addresses on the nodes' own interfaces are always deprecated, so
                              that they are not used as source addresses.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                          validLifetime:
                            description: |-
                              Seconds until the kernel removes the address. The agent refreshes it within half that time. With 0, the address
                              never expires, and other values below 60 are treated as 60. Default: 1200 on the nodes' own interfaces, and 0 on
                              the dummy interface and for IPv6 addresses with a prefix route.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                        type: object
                    type: object
                  detectConflicts:
                    description: |-
                      Probe for address conflicts (RFC 5227, RFC 4862) before announcing a VIP for the first time, and do not announce
                      it if another host uses it. Default: true.
                    type: boolean
                  dummyInterface:
                    description: |-
                      Name of the dummy interface for routed addresses. Default: kube-lb0, which becomes dummy-lb0 where Calico would
                      adopt a VIP. If the name is invalid or belongs to an interface for local VIPs, the node uses the default.
                    maxLength: 15
                    type: string
                    x-kubernetes-validations:
                    - message: "dummyInterface is not a valid interface name: use up to 15 ASCII characters without spaces, /, : or %, such as kube-lb0. Linux reserves 'all', 'default', '.' and '..'"
                      optionalOldSelf: true
                      rule: >-
                        self.matches('^[!-~]*$') && !self.matches('[/:%]') && !(self in ['all',
                        'default', '.', '..']) || oldSelf == optional.of(self)
                  extlbint:
                    default: kube-lb0
                    description: The purelb.io/v1 name for `dummyInterface`.
                    maxLength: 15
                    type: string
                    x-kubernetes-validations:
                    - message: "extlbint is not a valid interface name: use up to 15 ASCII characters without spaces, /, : or %, such as kube-lb0. Linux reserves 'all', 'default', '.' and '..'"
                      optionalOldSelf: true
                      rule: >-
                        self.matches('^[!-~]*$') && !self.matches('[/:%]') && !(self in ['all',
                        'default', '.', '..']) || oldSelf == optional.of(self)
                  garpConfig:
                    description: >-
                      Gratuitous ARP and unsolicited neighbour advertisements. They are sent by
                      default.
                    properties:
                      count:
                        description: "Number of rounds. Default: 3."
                        maximum: 10.0
                        minimum: 1.0
                        type: integer
                      enabled:
                        description: "Whether to send these announcements. Default: true."
                        type: boolean
                      initialDelay:
                        description: "Delay before the first announcement, such as 100ms. Default: none, because any delay lengthens a failover."
                        maxLength: 32
                        pattern: ^(0|(([0-9]+([.][0-9]*)?|[.][0-9]+)(ns|us|µs|ms|s|m|h))*)$
                        type: string
                      interval:
                        description: "Time between rounds of announcements. Default: 500ms."
                        maxLength: 32
                        pattern: ^(0|(([0-9]+([.][0-9]*)?|[.][0-9]+)(ns|us|µs|ms|s|m|h))*)$
                        type: string
                      verifyBeforeSend:
                        description: "Check that this node still owns the VIP before each round. Default: true."
                        type: boolean
                    type: object
                  interfaces:
                    description: Additional interfaces by exact name, tried in order; missing ones are skipped.
                    items:
                      type: string
                    maxItems: 64
                    type: array
                  localInterface:
                    description: |-
                      Interfaces for local (layer 2) VIPs: an unanchored regular expression for interface names, or `default` for the
                      interfaces with a default route or a node IP in each IP family. Default: `default`.
                    maxLength: 256
                    type: string
                  localint:
                    default: default
                    description: The purelb.io/v1 name for `localInterface`.
                    maxLength: 256
                    type: string
                  sendgarp:
                    description: |-
                      Ignored, because old PureLB releases always stored false in this purelb.io/v1 field. Use `garpConfig.enabled`
                      instead.
                    type: boolean
                type: object
              nodeSelector:
                description: |-
                  Selects the nodes that this object applies to. If unset or empty, it applies to all nodes that no other
                  LBNodeAgent selects.
                properties:
                  matchExpressions:
                    description: Additional requirements that the labels must all meet.
                    items:
                      properties:
                        key:
                          description: Name of the label.
                          type: string
                        operator:
                          description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                          type: string
                        values:
                          description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
            description: Where this object is used, and any problems with it. Written by the allocator.
            properties:
              conditions:
                description: "`Ready`: the spec is valid, and no node reports problems with it."
                items:
                  description: One aspect of the object's current state.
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
                      description: "Status of the condition: `True`, `False` or `Unknown`."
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
                description: Number of nodes that use this LBNodeAgent.
                format: int64
                minimum: 0.0
                type: integer
              observedGeneration:
                description: The `metadata.generation` that this status refers to.
                format: int64
                type: integer
              problem:
                description: What is wrong with this LBNodeAgent, if anything.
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
    - description: Interfaces on which these nodes announce local VIPs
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
        description: Configures how agents announce VIPs, on all nodes or on selected nodes.
        properties:
          spec:
            description: Configures how agents announce VIPs, on all nodes or on selected nodes.
            properties:
              bgp:
                description: |-
                  BGP sessions for routed VIPs. A node chooses its BGP settings by the usual precedence, but only among
                  LBNodeAgents that set `bgp`.
                properties:
                  as:
                    description: The nodes' AS number.
                    maximum: 4294967295.0
                    minimum: 1.0
                    type: integer
                  bfd:
                    description: "BFD timers for neighbors with `bfd: true`."
                    properties:
                      interval:
                        description: "Transmit and receive interval in milliseconds. Default: 300."
                        maximum: 60000.0
                        minimum: 1.0
                        type: integer
                      multiplier:
                        description: "Detection multiplier: the session goes down after this many missed packets. Default: 3."
                        maximum: 255.0
                        minimum: 1.0
                        type: integer
                    type: object
                  communities:
                    description: >-
                      Communities to add to every advertised route, in the same format as in a
                      ServiceGroup's `routes`.
                    items:
                      maxLength: 32
                      pattern: >-
                        ^([0-9]+(:[0-9]+){1,2}|no-export|no-advertise|no-export-subconfed|no-peer|graceful-shutdown|blackhole)$
                      type: string
                    maxItems: 64
                    type: array
                  holdTime:
                    description: "BGP hold time in seconds: at least 3, or 0 to disable the hold timer. Default: 9."
                    maximum: 65535.0
                    minimum: 0.0
                    type: integer
                  neighbors:
                    description: |-
                      Routers that the nodes peer with. A node skips its own address, so you can list all nodes for a full mesh. An
                      empty list closes all sessions.
                    items:
                      description: A router that nodes peer with.
                      properties:
                        address:
                          description: >-
                            The router's IP address, or `gateway` to peer with the node's default gateways
                            (one session per IP family).
                          maxLength: 45
                          type: string
                        as:
                          description: The router's AS number, or `external` to accept any AS except the node's own.
                          maximum: 4294967295.0
                          minimum: 1.0
                          pattern: ^external$
                          x-kubernetes-int-or-string: true
                        bfd:
                          description: |-
                            Use BFD, which detects a failed router or node within a second with the default timers. BFD must also be enabled
                            on the router. Default: false.
                          type: boolean
                        families:
                          description: |-
                            IP families to advertise over this session: `IPv4`, `IPv6` or both. The next hop is the node's address in the
                            route's family. Default: the family of the router's address, or both with `interface`.
                          items:
                            enum:
                            - IPv4
                            - IPv6
                            type: string
                          maxItems: 2
                          minItems: 1
                          type: array
                          x-kubernetes-list-type: set
                        gracefulRestart:
                          description: |-
                            Use graceful restart (RFC 4724), so that the router keeps the node's routes while the routing daemon restarts.
                            If the node fails, the router also keeps them for 30 seconds, unless BFD detects the failure. Default: false.
                          type: boolean
                        holdTime:
                          description: "Hold time for this session, in seconds. Default: `bgp.holdTime`."
                          maximum: 65535.0
                          minimum: 0.0
                          type: integer
                        interface:
                          description: >-
                            The node's interface to the router, for BGP unnumbered. The router must use BGP
                            unnumbered too.
                          maxLength: 15
                          pattern: ^[A-Za-z0-9][A-Za-z0-9._-]*$
                          type: string
                        localAS:
                          description: "The nodes' AS number in this session. Default: `bgp.as`."
                          maximum: 4294967295.0
                          minimum: 1.0
                          type: integer
                        multihop:
                          description: >-
                            Maximum number of hops (TTL) to an eBGP router that is not in one of the node's
                            subnets.
                          maximum: 255.0
                          minimum: 1.0
                          type: integer
                        name:
                          description: |-
                            Name by which a ServiceGroup's `routes` refer to this neighbor. Several neighbors can share a name. Default: the
                            value of `address` or `interface`.
                          maxLength: 63
                          minLength: 1
                          type: string
                        nodeSelector:
                          description: "Selects the nodes that peer with this router. Default: all nodes."
                          properties:
                            matchExpressions:
                              description: Additional requirements that the labels must all meet.
                              items:
                                properties:
                                  key:
                                    description: Name of the label.
                                    type: string
                                  operator:
                                    description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                                    type: string
                                  values:
                                    description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
                            Wait for the router to connect to TCP port 179 instead of connecting to it. Set this if the router accepts no
                            connections. FRR restarts if it is not listening yet. Default: false.
                          type: boolean
                        passwordSecret:
                          description: The Secret key that holds the session's TCP MD5 password (RFC 2385).
                          properties:
                            key:
                              description: Key in the Secret's data.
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
                          description: "The router's TCP port. Default: 179."
                          maximum: 65535.0
                          minimum: 1.0
                          type: integer
                        sourceAddress:
                          description: |-
                            The node's source IP for this session: an address, or a CIDR that contains one address of each node. A node
                            without a matching address reports that and skips this session. Default: the node's address in the router's
                            subnet, or else its InternalIP.
                          maxLength: 49
                          type: string
                      required:
                      - as
                      type: object
                      x-kubernetes-validations:
                      - message: a neighbor needs either an address or an interface
                        rule: has(self.address) != has(self.interface)
                      - message: address must be an IP address or gateway
                        rule: "!has(self.address) || self.address == 'gateway' || isIP(self.address)"
                      - message: sourceAddress must be an IP address or a CIDR
                        rule: "!has(self.sourceAddress) || isIP(self.sourceAddress) || isCIDR(self.sourceAddress)"
                      - message: >-
                          sourceAddress needs an address of the same IP family, and cannot be used with
                          interface
                        rule: "!has(self.sourceAddress) || (has(self.address) && (self.address == 'gateway' || self.address.contains(':') == self.sourceAddress.contains(':')))"
                    maxItems: 1024
                    type: array
                type: object
              ignoreExcludeLabel:
                description: |-
                  Let nodes with the label node.kubernetes.io/exclude-from-external-load-balancers announce addresses. kubeadm and
                  others set it on control-plane nodes. Default: false.
                type: boolean
              local:
                description: Which interfaces to use, and how VIPs are added to them.
                properties:
                  addressConfig:
                    description: Address lifetimes and prefix routes for VIPs.
                    properties:
                      dummyInterface:
                        description: Settings for VIPs on the dummy interface.
                        properties:
                          noPrefixRoute:
                            description: |-
                              Do not let the kernel add a prefix route for the address. Default: true for IPv6 addresses on nodes' own
                              interfaces, otherwise false.
                            type: boolean
                          preferredLifetime:
                            description: |-
                              Seconds until the kernel marks the address as deprecated, at most `validLifetime`. If unset or 0, it is
                              deprecated immediately, so that other software does not mistake it for the node IP; IPv4 addresses on the dummy
                              interface use `validLifetime` instead. IPv6 addresses on the nodes' own interfaces are always deprecated, so
                              that they are not used as source addresses.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                          validLifetime:
                            description: |-
                              Seconds until the kernel removes the address. The agent refreshes it within half that time. With 0, the address
                              never expires, and other values below 60 are treated as 60. Default: 1200 on the nodes' own interfaces, and 0 on
                              the dummy interface and for IPv6 addresses with a prefix route.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                        type: object
                      localInterface:
                        description: Settings for VIPs on the nodes' own interfaces.
                        properties:
                          hidden:
                            description: |-
                              Hide IPv4 VIPs from the node's other programs, on the link dummy-vip0, which stays down. Default: only where a
                              program would mistake the VIP for the node IP. false also keeps IPv6 VIPs from being hidden, and on Talos
                              keeps the global scope of routed VIPs.
                            type: boolean
                          noPrefixRoute:
                            description: |-
                              Do not let the kernel add a prefix route for the address. Default: true for IPv6 addresses on nodes' own
                              interfaces, otherwise false.
                            type: boolean
                          preferredLifetime:
                            description: |-
                              Seconds until the kernel marks the address as deprecated, at most `validLifetime`. If unset or 0, it is
                              deprecated immediately, so that other software does not mistake it for the node IP; IPv4 addresses on the dummy
                              interface use `validLifetime` instead. IPv6 addresses on the nodes' own interfaces are always deprecated, so
                              that they are not used as source addresses.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                          validLifetime:
                            description: |-
                              Seconds until the kernel removes the address. The agent refreshes it within half that time. With 0, the address
                              never expires, and other values below 60 are treated as 60. Default: 1200 on the nodes' own interfaces, and 0 on
                              the dummy interface and for IPv6 addresses with a prefix route.
                            maximum: 4294967295.0
                            minimum: 0.0
                            type: integer
                        type: object
                    type: object
                  detectConflicts:
                    description: |-
                      Probe for address conflicts (RFC 5227, RFC 4862) before announcing a VIP for the first time, and do not announce
                      it if another host uses it. Default: true.
                    type: boolean
                  dummyInterface:
                    description: |-
                      Name of the dummy interface for routed addresses. Default: kube-lb0, which becomes dummy-lb0 where Calico would
                      adopt a VIP. If the name is invalid or belongs to an interface for local VIPs, the node uses the default.
                    maxLength: 15
                    type: string
                    x-kubernetes-validations:
                    - message: "dummyInterface is not a valid interface name: use up to 15 ASCII characters without spaces, /, : or %, such as kube-lb0. Linux reserves 'all', 'default', '.' and '..'"
                      optionalOldSelf: true
                      rule: >-
                        self.matches('^[!-~]*$') && !self.matches('[/:%]') && !(self in ['all',
                        'default', '.', '..']) || oldSelf == optional.of(self)
                  extlbint:
                    description: The purelb.io/v1 name for `dummyInterface`.
                    maxLength: 15
                    type: string
                    x-kubernetes-validations:
                    - message: "extlbint is not a valid interface name: use up to 15 ASCII characters without spaces, /, : or %, such as kube-lb0. Linux reserves 'all', 'default', '.' and '..'"
                      optionalOldSelf: true
                      rule: >-
                        self.matches('^[!-~]*$') && !self.matches('[/:%]') && !(self in ['all',
                        'default', '.', '..']) || oldSelf == optional.of(self)
                  garpConfig:
                    description: >-
                      Gratuitous ARP and unsolicited neighbour advertisements. They are sent by
                      default.
                    properties:
                      count:
                        description: "Number of rounds. Default: 3."
                        maximum: 10.0
                        minimum: 1.0
                        type: integer
                      enabled:
                        description: "Whether to send these announcements. Default: true."
                        type: boolean
                      initialDelay:
                        description: "Delay before the first announcement, such as 100ms. Default: none, because any delay lengthens a failover."
                        maxLength: 32
                        pattern: ^(0|(([0-9]+([.][0-9]*)?|[.][0-9]+)(ns|us|µs|ms|s|m|h))*)$
                        type: string
                      interval:
                        description: "Time between rounds of announcements. Default: 500ms."
                        maxLength: 32
                        pattern: ^(0|(([0-9]+([.][0-9]*)?|[.][0-9]+)(ns|us|µs|ms|s|m|h))*)$
                        type: string
                      verifyBeforeSend:
                        description: "Check that this node still owns the VIP before each round. Default: true."
                        type: boolean
                    type: object
                  interfaces:
                    description: Additional interfaces by exact name, tried in order; missing ones are skipped.
                    items:
                      type: string
                    maxItems: 64
                    type: array
                  localInterface:
                    description: |-
                      Interfaces for local (layer 2) VIPs: an unanchored regular expression for interface names, or `default` for the
                      interfaces with a default route or a node IP in each IP family. Default: `default`.
                    maxLength: 256
                    type: string
                  localint:
                    description: The purelb.io/v1 name for `localInterface`.
                    maxLength: 256
                    type: string
                  sendgarp:
                    description: |-
                      Ignored, because old PureLB releases always stored false in this purelb.io/v1 field. Use `garpConfig.enabled`
                      instead.
                    type: boolean
                type: object
              nodeSelector:
                description: |-
                  Selects the nodes that this object applies to. If unset or empty, it applies to all nodes that no other
                  LBNodeAgent selects.
                properties:
                  matchExpressions:
                    description: Additional requirements that the labels must all meet.
                    items:
                      properties:
                        key:
                          description: Name of the label.
                          type: string
                        operator:
                          description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                          type: string
                        values:
                          description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
            description: Where this object is used, and any problems with it. Written by the allocator.
            properties:
              conditions:
                description: "`Ready`: the spec is valid, and no node reports problems with it."
                items:
                  description: One aspect of the object's current state.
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
                      description: "Status of the condition: `True`, `False` or `Unknown`."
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
                description: Number of nodes that use this LBNodeAgent.
                format: int64
                minimum: 0.0
                type: integer
              observedGeneration:
                description: The `metadata.generation` that this status refers to.
                format: int64
                type: integer
              problem:
                description: What is wrong with this LBNodeAgent, if anything.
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
