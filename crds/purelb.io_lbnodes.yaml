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
    - description: Addresses it announces on its own interfaces
      jsonPath: .status.local
      name: Local
      type: integer
    - description: Addresses on its dummy interface
      jsonPath: .status.routed
      name: Routed
      type: integer
    - description: Agents it hears, itself included
      jsonPath: .status.members
      name: Members
      type: integer
    - description: BGP sessions of its routing daemon that are established, of how many
      jsonPath: .status.routingDaemon.established
      name: BGP
      type: string
    - description: What is wrong with the node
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
    name: v2
    schema:
      openAPIV3Schema:
        description: "What a node's agent says of itself: its interfaces, the addresses it announces, what it found."
        properties:
          spec:
            description: What a node's agent says of itself. Nobody writes one by hand.
            type: object
          status:
            description: What a node's agent says of itself.
            properties:
              addresses:
                description: |-
                  The addresses on its interfaces besides those that its agent put there: its own, and what keepalived and the like have
                  put there. No Service is given one.
                items:
                  type: string
                type: array
              announcing:
                description: The addresses it announces on its own interfaces.
                items:
                  description: Addresses announced on an interface.
                  properties:
                    addresses:
                      description: The addresses.
                      items:
                        description: An announced address.
                        properties:
                          ip:
                            description: The address.
                            type: string
                          since:
                            description: Since when this node announces it.
                            format: date-time
                            type: string
                        type: object
                      type: array
                    interface:
                      description: The interface.
                      type: string
                  type: object
                type: array
              configuration:
                description: The LBNodeAgent in use; absent where none applies.
                type: string
              conflicts:
                description: The addresses it would announce if another host did not have them.
                items:
                  description: An address that a host outside the cluster has.
                  properties:
                    interface:
                      description: The interface it was found on.
                      type: string
                    ip:
                      description: The address.
                      type: string
                    mac:
                      description: Ethernet address of the host that has it, such as 02:00:00:00:00:01.
                      type: string
                  type: object
                type: array
              deadNodes:
                description: "The nodes that it believes dead: it hears neither their agents nor their kernels."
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
              interfaces:
                description: The interfaces whose subnets it can announce.
                items:
                  description: An interface whose subnets the node can announce.
                  properties:
                    name:
                      description: Its name.
                      type: string
                    subnets:
                      description: The node's own addresses on it, with the length of their prefix.
                      items:
                        type: string
                      type: array
                  type: object
                type: array
              local:
                description: How many addresses it announces on its own interfaces.
                minimum: 0.0
                type: integer
              members:
                description: How many agents it hears over the gossip, itself included.
                minimum: 0.0
                type: integer
              moves:
                description: The last moves to this node, the latest first.
                items:
                  description: A move of an address to this node.
                  properties:
                    cause:
                      description: Why it moved, such as silent, departed or handed-over.
                      type: string
                    from:
                      description: The node that had it before.
                      type: string
                    ip:
                      description: The address.
                      type: string
                    milliseconds:
                      description: "How long nobody answered for it, as far as this node knows: milliseconds."
                      minimum: 0.0
                      type: integer
                    time:
                      description: When.
                      format: date-time
                      type: string
                  type: object
                type: array
              problem:
                description: What is wrong with the node, what that means for its addresses, and the way out.
                type: string
              renewed:
                description: When the agent last wrote this. It does so at least once a minute.
                format: date-time
                type: string
              routed:
                description: How many addresses it holds on its dummy interface.
                minimum: 0.0
                type: integer
              routingDaemon:
                description: The node's routing daemon, where the agent can ask one.
                properties:
                  configurationProblem:
                    description: >-
                      Problem of `spec.bgp` of the LBNodeAgent. The daemon keeps its last valid
                      configuration.
                    type: string
                  established:
                    description: "How many of its BGP sessions are established, of how many: `1/2`."
                    type: string
                  name:
                    description: BIRD or FRR.
                    type: string
                  problem:
                    description: Why it cannot be asked, where it cannot.
                    type: string
                  sessions:
                    description: Its BGP sessions.
                    items:
                      description: A BGP session.
                      properties:
                        lastError:
                          description: Last error of the session, also of one that is established again.
                          type: string
                        neighbor:
                          description: The neighbour's address or name.
                          type: string
                        prefixes:
                          description: Number of prefixes that the daemon sends to this neighbour.
                          minimum: 0.0
                          type: integer
                        since:
                          description: Since when it is established.
                          format: date-time
                          type: string
                        state:
                          description: What the daemon calls its state, such as Established.
                          type: string
                      type: object
                    type: array
                type: object
              unadvertised:
                description: Routed addresses that its routing daemon advertises no route to.
                items:
                  description: An address that is not announced, or not heard of by routers.
                  properties:
                    ip:
                      description: The address.
                      type: string
                    message:
                      description: Why, and the way out, for people.
                      type: string
                    reason:
                      description: "Why, in a word for programs: for an address that is not announced one of a [`Silence`]."
                      type: string
                  type: object
                type: array
              unannounced:
                description: |-
                  The addresses that it would announce and cannot, and those that nobody announces as far as this node knows, which is
                  the one to say so.
                items:
                  description: An address that is not announced, or not heard of by routers.
                  properties:
                    ip:
                      description: The address.
                      type: string
                    message:
                      description: Why, and the way out, for people.
                      type: string
                    reason:
                      description: "Why, in a word for programs: for an address that is not announced one of a [`Silence`]."
                      type: string
                  type: object
                type: array
              version:
                description: Version of the agent.
                type: string
              withdrawn:
                description: "The node carries no addresses: it is stopping, or excluded by a label or taint."
                type: boolean
            type: object
        required:
        - spec
        title: LBNode
        type: object
    served: true
    storage: true
    subresources:
      status: {}
