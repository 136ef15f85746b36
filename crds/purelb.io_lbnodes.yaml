# Generated from the Rust types by `make crds`: edit those.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: lbnodes.purelb.io
spec:
  group: purelb.io
  names:
    categories:
    - purelb
    kind: LBNode
    plural: lbnodes
    shortNames:
    - lbn
    singular: lbnode
  scope: Namespaced
  versions:
  - additionalPrinterColumns:
    - description: Number of local (layer 2) VIPs that the node announces
      jsonPath: .status.local
      name: Local
      type: integer
    - description: Addresses on its dummy interface
      jsonPath: .status.routed
      name: Routed
      type: integer
    - description: Number of gossip members, including this agent
      jsonPath: .status.members
      name: Members
      type: integer
    - description: Established BGP sessions out of the total
      jsonPath: .status.routingDaemon.established
      name: BGP
      type: string
    - description: On, or why direct server return (DSR) is off
      jsonPath: .status.forwarding.reason
      name: Forwarding
      priority: 1
      type: string
    - description: Problems of the node
      jsonPath: .status.problem
      name: Problem
      type: string
    - jsonPath: .status.version
      name: Version
      type: string
    - description: When it last wrote this
      jsonPath: .status.renewed
      name: Renewed
      type: date
    - description: Whether a label or taint excludes the node
      jsonPath: .status.drained
      name: Drained
      type: boolean
    name: v2
    schema:
      openAPIV3Schema:
        description: "A node agent's status: its interfaces, the VIPs that it announces, and any problems."
        properties:
          spec:
            description: Report of a node agent.
            type: object
          status:
            description: Status reported by the node's agent.
            properties:
              addresses:
                description: |-
                  Addresses on the node that the agent did not add, such as the node's own and keepalived's. They are not assigned
                  to Services.
                items:
                  type: string
                type: array
              announcing:
                description: Local addresses that the node announces, by interface.
                items:
                  description: Addresses announced on an interface.
                  properties:
                    addresses:
                      description: The addresses.
                      items:
                        description: An announced address.
                        properties:
                          hidden:
                            description: >-
                              Why the VIP is hidden on dummy-vip0, if it is. The values are those of
                              `status.hiding.reason`.
                            type: string
                          ip:
                            description: The address.
                            type: string
                          since:
                            description: When this node started announcing the address.
                            format: date-time
                            type: string
                        type: object
                      type: array
                    interface:
                      description: The interface.
                      type: string
                  type: object
                type: array
              apiAddress:
                description: >-
                  The control-plane VIP, while `lbnodeagent api-address` holds it on this node.
                  It is not assigned to Services.
                properties:
                  addresses:
                    description: The addresses.
                    items:
                      description: An announced address.
                      properties:
                        hidden:
                          description: >-
                            Why the VIP is hidden on dummy-vip0, if it is. The values are those of
                            `status.hiding.reason`.
                          type: string
                        ip:
                          description: The address.
                          type: string
                        since:
                          description: When this node started announcing the address.
                          format: date-time
                          type: string
                      type: object
                    type: array
                  interface:
                    description: The interface.
                    type: string
                type: object
              configuration:
                description: LBNodeAgent in use. Absent if none applies.
                type: string
              conflicts:
                description: Addresses that the node does not announce because another host has them.
                items:
                  description: An address in use by a host outside the cluster.
                  properties:
                    interface:
                      description: Interface with the conflict.
                      type: string
                    ip:
                      description: The address.
                      type: string
                    mac:
                      description: MAC address of the conflicting host, such as 02:00:00:00:00:01.
                      type: string
                  type: object
                type: array
              deadNodes:
                description: "Nodes that this agent considers dead: neither their agents nor their kernels respond."
                items:
                  type: string
                type: array
              defaultInterfaceV4:
                description: Interface of the node's default route for IPv4.
                type: string
              defaultInterfaceV6:
                description: Interface of the node's default route for IPv6.
                type: string
              demotedSubnets:
                description: >-
                  Subnets in which this node is demoted, so that healthier nodes are preferred
                  for VIPs.
                items:
                  type: string
                type: array
              deprecatedPrefixes:
                description: >-
                  IPv6 prefixes of these interfaces that the router has deprecated. Pools do not
                  follow them.
                items:
                  type: string
                type: array
              drained:
                description: >-
                  True if a label or taint excludes the node, for example after `kubectl purelb
                  drain`.
                type: boolean
              dsrFallbackPorts:
                description: >-
                  Service ports, as `IP:port`, that this node leaves to kube-proxy because a
                  policy or firewall stops DSR.
                items:
                  type: string
                type: array
              dummyInterfaces:
                description: Interfaces that hold the routed VIPs, or will hold new ones.
                items:
                  type: string
                type: array
              duplicates:
                description: VIPs that the node announces although another host has them too.
                items:
                  description: An address in use by a host outside the cluster.
                  properties:
                    interface:
                      description: Interface with the conflict.
                      type: string
                    ip:
                      description: The address.
                      type: string
                    mac:
                      description: MAC address of the conflicting host, such as 02:00:00:00:00:01.
                      type: string
                  type: object
                type: array
              election:
                description: |-
                  What the agent tells its peers for VIP elections, apart from its subnets. `kubectl purelb` needs this to predict
                  an election.
                properties:
                  advertisesAll:
                    description: True if the routing daemon advertises all of the node's routed VIPs.
                    type: boolean
                  advertisesNothing:
                    description: True if the routing daemon advertises none of the node's routed VIPs.
                    type: boolean
                  dsrFailed:
                    description: True while DSR fails on the node, and for ten minutes afterwards.
                    type: boolean
                  noRoutingDaemon:
                    description: True if the agent finds no routing daemon.
                    type: boolean
                  penalties:
                    additionalProperties:
                      maximum: 4294967295.0
                      minimum: 0.0
                      type: integer
                    description: >-
                      The node's penalty in each subnet in which it is demoted. Nodes with a lower
                      penalty are preferred.
                    type: object
                  reachesPods:
                    description: >-
                      True if the node can forward packets to other nodes' Pods, and serve the
                      packets that other nodes forward.
                    type: boolean
                type: object
              enforcesSourceRanges:
                description: |-
                  True if the node refuses outside clients on a VIP whose Service has `loadBalancerSourceRanges`, but none in the
                  VIP's IP family. Absent if an eBPF proxy may see the traffic first, or the kernel rejects the port filter.
                type: boolean
              forwarding:
                description: State of direct server return (DSR) on this node.
                properties:
                  active:
                    description: True if the node uses DSR for new connections.
                    type: boolean
                  message:
                    description: The cause and how to fix it.
                    type: string
                  queriesDisabled:
                    description: |-
                      True if flow queries are also off: after a VIP moves, the node does not ask other nodes about its existing
                      connections.
                    type: boolean
                  reason:
                    description: |-
                      `On`, `FlowTableFull`, `Disabled`, `Idle`, `NoKubeProxy`, `KernelRefused`, `TableFull`, `PacketsDropped`,
                      `StatefulFirewall`, `DscpRewritten` or `ConnectionsFail`.
                    type: string
                  tunnel:
                    description: >-
                      True if the node has the tunnel between racks, through which it finds
                      connections in other subnets.
                    type: boolean
                type: object
              gateways:
                description: |-
                  The node's default gateways, and those that ServiceGroups set for its interfaces. They are not assigned to
                  Services.
                items:
                  type: string
                type: array
              hiding:
                description: Present if the node has a reason to hide local VIPs.
                properties:
                  obstacle:
                    description: |-
                      Why some or all of those VIPs can't be hidden: `ArpIgnore`, `NoLinkLocalAddress`, `CalicoMethod`,
                      `CalicoUnreadable` or `NoLink`.
                    type: string
                  reason:
                    description: |-
                      `Configured`, `AdoptedByCalico`, `AdoptedByFlannel`, `AdoptedByKubelet`, `MicroK8s`, `TalosControlPlane`,
                      `KubeSpan`, `Talos`, `K3s` or `CalicoFirstFound`. The last three apply only to some VIPs.
                    type: string
                type: object
              interfaces:
                description: Interfaces on which the node can announce addresses.
                items:
                  description: An interface whose subnets the node can announce.
                  properties:
                    name:
                      description: Name of the interface.
                      type: string
                    subnets:
                      description: The node's own addresses on the interface, with their prefix lengths.
                      items:
                        type: string
                      type: array
                    unnumberedSubnets:
                      description: >-
                        Subnets that a ServiceGroup assigns to the interface, and in which the node has
                        no address.
                      items:
                        type: string
                      type: array
                  type: object
                type: array
              local:
                description: Number of local (layer 2) VIPs that the node announces.
                maximum: 4294967295.0
                minimum: 0.0
                type: integer
              members:
                description: Number of gossip members, including this agent.
                maximum: 4294967295.0
                minimum: 0.0
                type: integer
              moves:
                description: Recent VIP moves to this node, newest first.
                items:
                  description: A move of an address to this node.
                  properties:
                    cause:
                      description: Cause, such as silent, departed or handed-over.
                      type: string
                    from:
                      description: The previous owner.
                      type: string
                    ip:
                      description: The address.
                      type: string
                    milliseconds:
                      description: Outage in milliseconds, as far as this node knows.
                      maximum: 4294967295.0
                      minimum: 0.0
                      type: integer
                    time:
                      description: Time of the move.
                      format: date-time
                      type: string
                  type: object
                type: array
              outdatedPeers:
                description: >-
                  Nodes whose agents report by gossip that they cannot watch Services or
                  EndpointSlices. At most eight are listed.
                items:
                  type: string
                type: array
              podAffinity:
                description: |-
                  Whether a VIP with `externalTrafficPolicy: Local` needs a node with a Pod: `Preferred`, or `Required` while DSR
                  fails on this node and for ten minutes afterwards.
                type: string
              problem:
                description: The node's problems, each with its impact and a fix.
                type: string
              problems:
                description: The node's problems, each with a machine-readable reason.
                items:
                  description: A problem on a node.
                  properties:
                    message:
                      description: The problem, its impact and a fix.
                      type: string
                    reason:
                      description: |-
                        `Configuration`, `Bgp`, `Ipvs`, `KubeProxy`, `PodNetwork`, `CannotServe`, `Calico`, `NodeAddress`, `ClosedPort`,
                        `OpenPorts`, `ReplyRouting`, `Tunnel`, `WatchInterrupted`, `SyncFailed` or `LimitExceeded`.
                      type: string
                    source:
                      description: Where the cause of a `Configuration` or `Bgp` problem lies.
                      properties:
                        inLBNodeAgent:
                          description: True if an LBNodeAgent must be changed or created.
                          type: boolean
                        name:
                          description: >-
                            That LBNodeAgent, as `namespace/name`. If absent, it is the one that the node
                            uses.
                          type: string
                      type: object
                  type: object
                type: array
              renewed:
                description: Time of the last report. The agent reports at least once a minute.
                format: date-time
                type: string
              routed:
                description: Number of routed (BGP) VIPs on the dummy interface.
                maximum: 4294967295.0
                minimum: 0.0
                type: integer
              routingDaemon:
                description: Routing daemon of the node, if the agent can query it.
                properties:
                  configurationProblem:
                    description: >-
                      Error in the LBNodeAgent's `spec.bgp`. The daemon keeps its last valid
                      configuration.
                    type: string
                  established:
                    description: Number of established BGP sessions out of the total, such as `1/2`.
                    type: string
                  name:
                    description: BIRD or FRR.
                    type: string
                  problem:
                    description: Reason why the agent cannot query the daemon. Absent if it can.
                    type: string
                  queried:
                    description: |-
                      True if the agent has queried the daemon. Agents up to 0.13.0 omit it, and query only while they have routed
                      VIPs.
                    type: boolean
                  sessions:
                    description: BGP sessions.
                    items:
                      description: A BGP session.
                      properties:
                        lastError:
                          description: The session's last error, even if it has since been re-established.
                          type: string
                        neighbor:
                          description: The neighbour's address or name.
                          type: string
                        prefixes:
                          description: Number of prefixes that the daemon sends to this neighbour.
                          maximum: 4294967295.0
                          minimum: 0.0
                          type: integer
                        since:
                          description: When the session was established.
                          format: date-time
                          type: string
                        state:
                          description: Session state as reported by the daemon, such as Established.
                          type: string
                      type: object
                    type: array
                type: object
              stateKey:
                description: |-
                  Key with which `kubectl purelb` reads the agents' state. It changes daily. Remove it before you share this
                  object.
                type: string
              truncatedSourceRanges:
                description: >-
                  The first VIPs on which the port filter denies listed clients, because it has
                  no room for all source ranges.
                items:
                  type: string
                type: array
              unadvertised:
                description: |-
                  Routed addresses that the routing daemon does not advertise. An entry can be a range, `first-last`. It applies
                  to a Service with `externalTrafficPolicy: Local` only if the node has one of its endpoints.
                items:
                  description: An address that is not announced, or not advertised to routers.
                  properties:
                    ip:
                      description: The address.
                      type: string
                    message:
                      description: The cause and how to fix it.
                      type: string
                    reason:
                      description: Machine-readable reason.
                      type: string
                  type: object
                type: array
              unannounced:
                description: >-
                  Addresses that this node cannot announce. If no node can announce an address,
                  one node lists it.
                items:
                  description: An address that is not announced, or not advertised to routers.
                  properties:
                    ip:
                      description: The address.
                      type: string
                    message:
                      description: The cause and how to fix it.
                      type: string
                    reason:
                      description: Machine-readable reason.
                      type: string
                  type: object
                type: array
              version:
                description: Version of the agent.
                type: string
              withdrawn:
                description: >-
                  True if the node announces no VIPs because its agent is stopping, or a label or
                  taint excludes it.
                type: boolean
              withheldSubnets:
                description: >-
                  Subnets in which the node announces no VIPs, because a program would mistake
                  them for the node IP.
                items:
                  type: string
                type: array
            type: object
        required:
        - spec
        title: LBNode
        type: object
    served: true
    storage: true
    subresources:
      status: {}
