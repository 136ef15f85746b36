# Generated from the Rust types by `make crds`: edit those.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: servicegroups.purelb.io
spec:
  group: purelb.io
  names:
    categories:
    - purelb
    kind: ServiceGroup
    plural: servicegroups
    shortNames:
    - sg
    - sgs
    singular: servicegroup
  scope: Namespaced
  versions:
  - name: v1
    schema:
      openAPIV3Schema:
        description: A named set of address pools for Services of type LoadBalancer.
        properties:
          spec:
            description: A named set of address pools for Services of type LoadBalancer.
            properties:
              announce:
                default: Auto
                description: |-
                  `Auto` announces an address on one node of its subnet if any node has that subnet, and on all nodes
                  otherwise. Default of groups in purelb.io/v1; write `local` or `remote` in v2.
                enum:
                - Auto
                type: string
              directServerReturn:
                description: |-
                  Forward connections to the nodes with Pods, which answer clients directly. Absent: while probes and real connections show that this
                  works. `true`: always. `false`: never, so the node that receives a connection serves it.
                type: boolean
              disabled:
                description: Assign no more addresses of this group. Services keep those that they have.
                type: boolean
              enforceNamespaces:
                description: >-
                  Confine the listed namespaces to the groups that list them, and close all these
                  groups to unlisted namespaces.
                type: boolean
              external:
                description: Addresses given out by another program behind a Unix socket.
                properties:
                  announce:
                    description: "local: on one node's interface; remote: on the dummy interface of every node."
                    enum:
                    - local
                    - remote
                    type: string
                  provider:
                    description: Name of the provider, for display.
                    maxLength: 63
                    minLength: 1
                    type: string
                  socket:
                    description: >-
                      Path of its socket in the allocator's container. Default
                      /var/run/purelb/ipam.sock.
                    maxLength: 107
                    type: string
                required:
                - announce
                - provider
                type: object
                x-kubernetes-validations:
                - message: socket must be an absolute path such as /var/run/purelb/ipam.sock
                  rule: "!has(self.socket) || self.socket.startsWith('/')"
              local:
                description: "Addresses of the nodes' own subnets: one node announces each on its interface."
                properties:
                  aggregation:
                    description: Aggregation of the single pool of the flat purelb.io/v1 form.
                    maxLength: 7
                    pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                    type: string
                  balancePools:
                    description: >-
                      Take the address from the pool with the fewest in use, not from the first with
                      one free.
                    type: boolean
                  interface:
                    description: |-
                      Interface on which nodes announce these addresses, even if they have no address of their own there: a name, a regular expression,
                      or `default` for that of the default route. Absent: the interface of the LBNodeAgent that has an address in the subnet.
                    maxLength: 256
                    minLength: 1
                    type: string
                  multiPool:
                    description: Give each Service one address of every pool instead of one in all.
                    type: boolean
                  oldPrefixSeconds:
                    description: |-
                      Seconds for which Services keep their old address after the nodes' IPv6 prefix has changed. For pools of host parts, such as
                      `::1:0/112`. Default: 600.
                    maximum: 2592000.0
                    minimum: 0.0
                    type: integer
                  pool:
                    description: Range of the single pool of the flat purelb.io/v1 form.
                    maxLength: 96
                    type: string
                  skipIPv6DAD:
                    description: Skip duplicate address detection of IPv6 addresses.
                    type: boolean
                  subnet:
                    description: Subnet of the single pool of the flat purelb.io/v1 form, as a CIDR.
                    maxLength: 49
                    type: string
                  v4pool:
                    description: One IPv4 pool, used after those of v4pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                          `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                          they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                          it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        default: auto
                        description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: self.subnet == 'auto' || isCIDR(self.subnet)
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                    - message: "pool must not end before it starts: swap its addresses"
                      rule: >-
                        self.pool.contains('/') || self.pool.contains(':') ||
                        !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                        int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                    - message: >-
                        pool must not begin or end with an unspecified, loopback, link-local or
                        multicast address
                      rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                    - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                      rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                    - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                      rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                    - message: >-
                        gateway must be one address of the same family as pool, such as 192.168.1.1 or
                        fe80::1
                      rule: "!has(self.gateway) || isIP(self.gateway) && self.gateway.contains(':') == self.pool.contains(':')"
                    - message: >-
                        gateway must lie inside subnet, or be link-local, unless subnet is a single
                        address
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                    - message: "gateway must not lie inside pool: a Service would get its address"
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    - message: v4pool takes IPv4 pools only
                      rule: "!self.pool.contains(':')"
                  v4pools:
                    description: IPv4 pools in the order they are used.
                    items:
                      description: A range of addresses and the subnet it lies in.
                      properties:
                        aggregation:
                          description: |-
                            Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                            `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                            they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                            it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          default: auto
                          description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: self.subnet == 'auto' || isCIDR(self.subnet)
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                      - message: "pool must not end before it starts: swap its addresses"
                        rule: >-
                          self.pool.contains('/') || self.pool.contains(':') ||
                          !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                          int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                      - message: >-
                          pool must not begin or end with an unspecified, loopback, link-local or
                          multicast address
                        rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                      - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                        rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                      - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                        rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                      - message: >-
                          gateway must be one address of the same family as pool, such as 192.168.1.1 or
                          fe80::1
                        rule: "!has(self.gateway) || isIP(self.gateway) && self.gateway.contains(':') == self.pool.contains(':')"
                      - message: >-
                          gateway must lie inside subnet, or be link-local, unless subnet is a single
                          address
                        rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                      - message: "gateway must not lie inside pool: a Service would get its address"
                        rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: v4pools takes IPv4 pools only
                      rule: self.all(p, !p.pool.contains(':'))
                  v6pool:
                    description: One IPv6 pool, used after those of v6pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                          `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                          they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                          it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        default: auto
                        description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: self.subnet == 'auto' || isCIDR(self.subnet)
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                    - message: "pool must not end before it starts: swap its addresses"
                      rule: >-
                        self.pool.contains('/') || self.pool.contains(':') ||
                        !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                        int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                    - message: >-
                        pool must not begin or end with an unspecified, loopback, link-local or
                        multicast address
                      rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                    - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                      rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                    - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                      rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                    - message: >-
                        gateway must be one address of the same family as pool, such as 192.168.1.1 or
                        fe80::1
                      rule: "!has(self.gateway) || isIP(self.gateway) && self.gateway.contains(':') == self.pool.contains(':')"
                    - message: >-
                        gateway must lie inside subnet, or be link-local, unless subnet is a single
                        address
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                    - message: "gateway must not lie inside pool: a Service would get its address"
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    - message: v6pool takes IPv6 pools only
                      rule: self.pool.contains(':')
                  v6pools:
                    description: IPv6 pools in the order they are used.
                    items:
                      description: A range of addresses and the subnet it lies in.
                      properties:
                        aggregation:
                          description: |-
                            Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                            `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                            they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                            it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          default: auto
                          description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: self.subnet == 'auto' || isCIDR(self.subnet)
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                      - message: "pool must not end before it starts: swap its addresses"
                        rule: >-
                          self.pool.contains('/') || self.pool.contains(':') ||
                          !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                          int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                      - message: >-
                          pool must not begin or end with an unspecified, loopback, link-local or
                          multicast address
                        rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                      - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                        rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                      - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                        rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                      - message: >-
                          gateway must be one address of the same family as pool, such as 192.168.1.1 or
                          fe80::1
                        rule: "!has(self.gateway) || isIP(self.gateway) && self.gateway.contains(':') == self.pool.contains(':')"
                      - message: >-
                          gateway must lie inside subnet, or be link-local, unless subnet is a single
                          address
                        rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                      - message: "gateway must not lie inside pool: a Service would get its address"
                        rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: v6pools takes IPv6 pools only
                      rule: self.all(p, p.pool.contains(':'))
                type: object
                x-kubernetes-validations:
                - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                  rule: "!has(self.pool) || !has(self.subnet) || (isCIDR(self.subnet))"
                - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                  rule: "!has(self.pool) || !has(self.subnet) || (self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim()))))"
                - message: pool must lie inside subnet
                  rule: "!has(self.pool) || !has(self.subnet) || (!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim()))))"
                - message: "pool must not end before it starts: swap its addresses"
                  rule: "!has(self.pool) || !has(self.subnet) || (self.pool.contains('/') || self.pool.contains(':') || !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o, int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted())"
                - message: >-
                    pool must not begin or end with an unspecified, loopback, link-local or
                    multicast address
                  rule: "!has(self.pool) || !has(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast()))"
                - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                  rule: "!has(self.pool) || !has(self.subnet) || (self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim())))))"
                - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                  rule: "!has(self.pool) || !has(self.subnet) || (!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32)"
                - message: "pool and subnet double v4pool or v6pool: keep one of the two"
                  rule: "!has(self.pool) || !has(self.subnet) || !(self.subnet.contains(':') ? has(self.v6pool) : has(self.v4pool))"
                - message: "at least one pool must be specified: v4pool, v6pool, v4pools or v6pools"
                  rule: >-
                    has(self.pool) || has(self.v4pool) || has(self.v6pool) || (has(self.v4pools) &&
                    size(self.v4pools) > 0) || (has(self.v6pools) && size(self.v6pools) > 0)
              namespaceDefault:
                description: >-
                  Make this group the default of its namespaces where several groups list the
                  same one.
                type: boolean
              namespaces:
                description: Namespaces whose Services use this group by default.
                items:
                  maxLength: 63
                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                  type: string
                maxItems: 1024
                type: array
              netbox:
                description: Addresses given out by Netbox (purelb.io/v1).
                properties:
                  aggregation:
                    description: |-
                      Prefix of an IPv4 address on the dummy interface when it is routed: default (the address alone) or a
                      length such as /24.
                    maxLength: 7
                    pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))?$
                    type: string
                  tenant:
                    description: Slug of the tenant whose reserved addresses are given out.
                    maxLength: 100
                    minLength: 1
                    type: string
                  url:
                    description: "Base URL, ending with a slash: what comes before api/."
                    maxLength: 256
                    type: string
                required:
                - aggregation
                - tenant
                - url
                type: object
                x-kubernetes-validations:
                - message: >-
                    url must start with http:// or https:// and end with /, such as
                    https://netbox.example.com/
                  rule: >-
                    isURL(self.url) && url(self.url).getScheme() in ['http', 'https'] &&
                    self.url.endsWith('/')
              nodeSelector:
                description: "Labels of the nodes that may announce its addresses. Absent or empty: all nodes."
                properties:
                  matchExpressions:
                    description: Requirements that its labels must meet besides, all of them.
                    items:
                      properties:
                        key:
                          description: Name of the label.
                          maxLength: 317
                          minLength: 1
                          type: string
                        operator:
                          description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                          enum:
                          - In
                          - NotIn
                          - Exists
                          - DoesNotExist
                          type: string
                        values:
                          description: "For `In` and `NotIn`: the values, one at least. Else none."
                          items:
                            maxLength: 63
                            pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                            type: string
                          maxItems: 64
                          type: array
                      required:
                      - key
                      - operator
                      type: object
                      x-kubernetes-validations:
                      - message: values must have an entry if operator is In or NotIn, and none otherwise
                        rule: "self.operator in ['In', 'NotIn'] ? has(self.values) && size(self.values) > 0 : !has(self.values) || size(self.values) == 0"
                    maxItems: 16
                    type: array
                  matchLabels:
                    additionalProperties:
                      maxLength: 63
                      pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                      type: string
                    description: Labels that a node must have, each with this value.
                    maxProperties: 32
                    type: object
                type: object
              openNodePorts:
                description: |-
                  Let the node's own ports, such as SSH, and node ports answer on this group's addresses. Default: false, so that an address opens
                  only the ports of its Services.
                type: boolean
              order:
                description: |-
                  Open this group to Services that name none: the group with the lowest number first, and the next one if it cannot serve a
                  Service. The group `default` comes last. With serviceSelector or namespaces it is the order among groups for the same Services.
                maximum: 1000000.0
                minimum: 0.0
                type: integer
              preempt:
                description: |-
                  Whether a local (layer 2) VIP moves to a higher-ranked node as soon as one is available. With false, a VIP stays
                  on its node while that node is healthy and eligible. Default: true.
                type: boolean
              preferredNodes:
                description: |-
                  Nodes that announce its local addresses if they can. The weights of all entries that select a node are added, and the nodes with the
                  highest sum come first.
                items:
                  description: Nodes that are preferred to others.
                  properties:
                    preference:
                      description: Labels of these nodes.
                      properties:
                        matchExpressions:
                          description: Requirements that its labels must meet besides, all of them.
                          items:
                            properties:
                              key:
                                description: Name of the label.
                                maxLength: 317
                                minLength: 1
                                type: string
                              operator:
                                description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                                enum:
                                - In
                                - NotIn
                                - Exists
                                - DoesNotExist
                                type: string
                              values:
                                description: "For `In` and `NotIn`: the values, one at least. Else none."
                                items:
                                  maxLength: 63
                                  pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                                  type: string
                                maxItems: 64
                                type: array
                            required:
                            - key
                            - operator
                            type: object
                            x-kubernetes-validations:
                            - message: values must have an entry if operator is In or NotIn, and none otherwise
                              rule: "self.operator in ['In', 'NotIn'] ? has(self.values) && size(self.values) > 0 : !has(self.values) || size(self.values) == 0"
                          maxItems: 16
                          type: array
                        matchLabels:
                          additionalProperties:
                            maxLength: 63
                            pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                            type: string
                          description: Labels that a node must have, each with this value.
                          maxProperties: 32
                          type: object
                      type: object
                      x-kubernetes-validations:
                      - message: preference must name a label in matchLabels or matchExpressions
                        rule: >-
                          (has(self.matchLabels) && size(self.matchLabels) > 0) ||
                          (has(self.matchExpressions) && size(self.matchExpressions) > 0)
                    weight:
                      description: From 1 to 100.
                      maximum: 100.0
                      minimum: 1.0
                      type: integer
                  required:
                  - preference
                  - weight
                  type: object
                maxItems: 16
                type: array
              remote:
                description: |-
                  Addresses of other subnets: every node holds them on the dummy interface, where a routing daemon
                  picks them up.
                properties:
                  balancePools:
                    description: >-
                      Take the address from the pool with the fewest in use, not from the first with
                      one free.
                    type: boolean
                  multiPool:
                    description: Give each Service one address of every pool instead of one in all.
                    type: boolean
                  v4pool:
                    description: One IPv4 pool, used after those of v4pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                          `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                          they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                          it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    - subnet
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: isCIDR(self.subnet)
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                    - message: "pool must not end before it starts: swap its addresses"
                      rule: >-
                        self.pool.contains('/') || self.pool.contains(':') ||
                        !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                        int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                    - message: >-
                        pool must not begin or end with an unspecified, loopback, link-local or
                        multicast address
                      rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                    - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                      rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                    - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                      rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                    - message: gateway is for local pools
                      rule: "!has(self.gateway)"
                    - message: v4pool takes IPv4 pools only
                      rule: "!self.pool.contains(':')"
                  v4pools:
                    description: IPv4 pools in the order they are used.
                    items:
                      description: A range of addresses and the subnet it lies in.
                      properties:
                        aggregation:
                          description: |-
                            Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                            `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                            they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                            it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      - subnet
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: isCIDR(self.subnet)
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                      - message: "pool must not end before it starts: swap its addresses"
                        rule: >-
                          self.pool.contains('/') || self.pool.contains(':') ||
                          !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                          int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                      - message: >-
                          pool must not begin or end with an unspecified, loopback, link-local or
                          multicast address
                        rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                      - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                        rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                      - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                        rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                      - message: gateway is for local pools
                        rule: "!has(self.gateway)"
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: v4pools takes IPv4 pools only
                      rule: self.all(p, !p.pool.contains(':'))
                  v6pool:
                    description: One IPv6 pool, used after those of v6pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                          `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                          they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                          it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    - subnet
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: isCIDR(self.subnet)
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                    - message: "pool must not end before it starts: swap its addresses"
                      rule: >-
                        self.pool.contains('/') || self.pool.contains(':') ||
                        !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                        int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                    - message: >-
                        pool must not begin or end with an unspecified, loopback, link-local or
                        multicast address
                      rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                    - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                      rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                    - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                      rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                    - message: gateway is for local pools
                      rule: "!has(self.gateway)"
                    - message: v6pool takes IPv6 pools only
                      rule: self.pool.contains(':')
                  v6pools:
                    description: IPv6 pools in the order they are used.
                    items:
                      description: A range of addresses and the subnet it lies in.
                      properties:
                        aggregation:
                          description: |-
                            Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                            `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                            they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                            it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      - subnet
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: isCIDR(self.subnet)
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                      - message: "pool must not end before it starts: swap its addresses"
                        rule: >-
                          self.pool.contains('/') || self.pool.contains(':') ||
                          !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                          int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                      - message: >-
                          pool must not begin or end with an unspecified, loopback, link-local or
                          multicast address
                        rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                      - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                        rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                      - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                        rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                      - message: gateway is for local pools
                        rule: "!has(self.gateway)"
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: v6pools takes IPv6 pools only
                      rule: self.all(p, p.pool.contains(':'))
                type: object
                x-kubernetes-validations:
                - message: "at least one pool must be specified: v4pool, v6pool, v4pools or v6pools"
                  rule: >-
                    has(self.v4pool) || has(self.v6pool) || (has(self.v4pools) &&
                    size(self.v4pools) > 0) || (has(self.v6pools) && size(self.v6pools) > 0)
              routes:
                description: |-
                  BGP attributes of this group's routes. Of several entries for a neighbor, the first counts; neighbors without an entry learn none of
                  these routes. Absent: all neighbors learn them, without attributes. For `remote` groups.
                items:
                  description: BGP attributes of a group's routes, for some or all neighbors.
                  properties:
                    communities:
                      description: |-
                        Communities to add: standard (`64512:100`), large (`64512:1:100`) or well-known (`no-export`, `no-advertise`,
                        `no-export-subconfed`, `no-peer`, `graceful-shutdown`, `blackhole`).
                      items:
                        maxLength: 32
                        pattern: >-
                          ^([0-9]+(:[0-9]+){1,2}|no-export|no-advertise|no-export-subconfed|no-peer|graceful-shutdown|blackhole)$
                        type: string
                      maxItems: 64
                      type: array
                    localPreference:
                      description: Local preference, for iBGP neighbors.
                      maximum: 4294967295.0
                      minimum: 0.0
                      type: integer
                    med:
                      description: >-
                        Multi-exit discriminator (MED). Among routes from the same AS, routers prefer
                        the lowest value.
                      maximum: 4294967295.0
                      minimum: 0.0
                      type: integer
                    neighbors:
                      description: "The neighbors that this entry applies to, by their names in the LBNodeAgent. Default: all neighbors."
                      items:
                        maxLength: 63
                        minLength: 1
                        type: string
                      maxItems: 64
                      minItems: 1
                      type: array
                    prepend:
                      description: >-
                        How many times to prepend the nodes' AS number to the AS path, for eBGP
                        neighbors. Routers prefer shorter paths.
                      maximum: 10.0
                      minimum: 0.0
                      type: integer
                  type: object
                maxItems: 64
                type: array
              serviceSelector:
                description: |-
                  Labels of the Services that use this group by default, such as those of a Gateway. It takes precedence over namespaces. If
                  namespaces lists some, only their Services are selected.
                properties:
                  matchExpressions:
                    description: Requirements that its labels must meet besides, all of them.
                    items:
                      properties:
                        key:
                          description: Name of the label.
                          maxLength: 317
                          minLength: 1
                          type: string
                        operator:
                          description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                          enum:
                          - In
                          - NotIn
                          - Exists
                          - DoesNotExist
                          type: string
                        values:
                          description: "For `In` and `NotIn`: the values, one at least. Else none."
                          items:
                            maxLength: 63
                            pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                            type: string
                          maxItems: 64
                          type: array
                      required:
                      - key
                      - operator
                      type: object
                      x-kubernetes-validations:
                      - message: values must have an entry if operator is In or NotIn, and none otherwise
                        rule: "self.operator in ['In', 'NotIn'] ? has(self.values) && size(self.values) > 0 : !has(self.values) || size(self.values) == 0"
                    maxItems: 16
                    type: array
                  matchLabels:
                    additionalProperties:
                      maxLength: 63
                      pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                      type: string
                    description: Labels that a Service must have, each with this value.
                    maxProperties: 32
                    type: object
                type: object
                x-kubernetes-validations:
                - message: >-
                    serviceSelector must name a label in matchLabels or matchExpressions; to open
                    the group to all Services, set order instead
                  rule: >-
                    (has(self.matchLabels) && size(self.matchLabels) > 0) ||
                    (has(self.matchExpressions) && size(self.matchExpressions) > 0)
            type: object
            x-kubernetes-validations:
            - message: local.pool and local.subnet belong together
              rule: "!has(self.local) || has(self.local.pool) == has(self.local.subnet)"
            - message: "routes needs remote: routers learn no other addresses"
              rule: "!has(self.routes) || has(self.remote)"
            - message: one of local and netbox must be specified
              rule: has(self.local) || has(self.remote) || has(self.external) || has(self.netbox)
          status:
            description: How full a group is. When the group was rejected, why, and nothing else.
            properties:
              addresses:
                description: The ranges as written, IPv4 before IPv6.
                items:
                  type: string
                type: array
              allocatedIPv4:
                default: 0
                description: IPv4 addresses in use.
                format: int64
                minimum: 0.0
                type: integer
              allocatedIPv6:
                default: 0
                description: IPv6 addresses in use.
                format: int64
                minimum: 0.0
                type: integer
              announce:
                description: Local, Remote or Auto.
                type: string
              availableIPv4:
                description: IPv4 addresses free; absent when the capacity is unknown.
                format: int64
                minimum: 0.0
                type: integer
              availableIPv6:
                description: IPv6 addresses free; absent when the capacity is unknown.
                format: int64
                minimum: 0.0
                type: integer
              boundNamespaces:
                description: >-
                  The namespaces that this group is for, as read from spec.namespaces, whether or
                  not their Services use it unnamed.
                items:
                  type: string
                type: array
              conditions:
                description: |-
                  `Ready`: it assigns addresses, and nodes can announce them.
                  `AddressesLeftOut`: some addresses of its ranges are given to no Service, and why. `ForeignHosts`: hosts outside the
                  cluster have more of them than Services are moved away from. `AddressesOutside`: Services keep addresses that are in none of
                  its ranges any more: how many, and which. `RemoteInSubnet`: it is remote, and nodes have an interface in its subnet.
                  `NoRoutingDaemon`: its addresses are routed, and no node's agent knows of a routing daemon. `NoNodeSelected`: its `nodeSelector`
                  selects no node.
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
              detected:
                description: Subnets of the nodes, for pools that name none.
                properties:
                  oldPrefixes:
                    description: The last eight prefixes before it, the latest first.
                    items:
                      description: An IPv6 prefix that was replaced.
                      properties:
                        prefix:
                          description: The prefix.
                          type: string
                        until:
                          description: "Services keep their addresses in it until this time. Absent: the time is over."
                          format: date-time
                          type: string
                      required:
                      - prefix
                      type: object
                    type: array
                  prefix:
                    description: The IPv6 prefix of pools of host parts.
                    type: string
                  subnets:
                    description: The subnets that contain these pools.
                    items:
                      type: string
                    type: array
                type: object
              ipam:
                description: Cluster, Netbox, or the name of the external provider.
                type: string
              observedGeneration:
                description: The `metadata.generation` that this status refers to.
                format: int64
                type: integer
              problem:
                description: >-
                  Why its addresses are not assigned or not announced, or routers may learn wrong
                  routes to them. Absent if nothing is wrong.
                type: string
            type: object
        required:
        - spec
        title: ServiceGroup
        type: object
        x-kubernetes-validations:
        - message: metadata.name of a group with external or netbox must have at most 63 characters
          rule: "!(has(self.spec.external) || has(self.spec.netbox)) || size(self.metadata.name) <= 63"
    served: true
    storage: false
    subresources:
      status: {}
  - additionalPrinterColumns:
    - jsonPath: .status.announce
      name: Announce
      type: string
    - jsonPath: .status.ipam
      name: IPAM
      type: string
    - jsonPath: .status.allocatedIPv4
      name: Allocated-V4
      type: integer
    - jsonPath: .status.allocatedIPv6
      name: Allocated-V6
      type: integer
    - jsonPath: .status.addresses
      name: Addresses
      priority: 1
      type: string
    - jsonPath: .status.availableIPv4
      name: Available-V4
      priority: 1
      type: integer
    - jsonPath: .status.availableIPv6
      name: Available-V6
      priority: 1
      type: integer
    - jsonPath: .spec.namespaces
      name: Namespaces
      priority: 1
      type: string
    - jsonPath: .spec.enforceNamespaces
      name: Enforced
      priority: 1
      type: boolean
    - jsonPath: .status.boundNamespaces
      name: Bound
      priority: 1
      type: string
    - jsonPath: .spec.order
      name: Order
      priority: 1
      type: integer
    - jsonPath: .spec.disabled
      name: Disabled
      priority: 1
      type: boolean
    - jsonPath: .status.problem
      name: Problem
      type: string
    - jsonPath: .metadata.creationTimestamp
      name: Age
      type: date
    name: v2
    schema:
      openAPIV3Schema:
        description: A named set of address pools for Services of type LoadBalancer.
        properties:
          spec:
            description: A named set of address pools for Services of type LoadBalancer.
            properties:
              announce:
                description: |-
                  `Auto` announces an address on one node of its subnet if any node has that subnet, and on all nodes
                  otherwise. Default of groups in purelb.io/v1; write `local` or `remote` in v2.
                enum:
                - Auto
                type: string
              directServerReturn:
                description: |-
                  Forward connections to the nodes with Pods, which answer clients directly. Absent: while probes and real connections show that this
                  works. `true`: always. `false`: never, so the node that receives a connection serves it.
                type: boolean
              disabled:
                description: Assign no more addresses of this group. Services keep those that they have.
                type: boolean
              enforceNamespaces:
                description: >-
                  Confine the listed namespaces to the groups that list them, and close all these
                  groups to unlisted namespaces.
                type: boolean
              external:
                description: Addresses given out by another program behind a Unix socket.
                properties:
                  announce:
                    description: "local: on one node's interface; remote: on the dummy interface of every node."
                    enum:
                    - local
                    - remote
                    type: string
                  provider:
                    description: Name of the provider, for display.
                    maxLength: 63
                    minLength: 1
                    type: string
                  socket:
                    description: >-
                      Path of its socket in the allocator's container. Default
                      /var/run/purelb/ipam.sock.
                    maxLength: 107
                    type: string
                required:
                - announce
                - provider
                type: object
                x-kubernetes-validations:
                - message: socket must be an absolute path such as /var/run/purelb/ipam.sock
                  rule: "!has(self.socket) || self.socket.startsWith('/')"
              local:
                description: "Addresses of the nodes' own subnets: one node announces each on its interface."
                properties:
                  aggregation:
                    description: Aggregation of the single pool of the flat purelb.io/v1 form.
                    maxLength: 7
                    pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                    type: string
                  balancePools:
                    description: >-
                      Take the address from the pool with the fewest in use, not from the first with
                      one free.
                    type: boolean
                  interface:
                    description: |-
                      Interface on which nodes announce these addresses, even if they have no address of their own there: a name, a regular expression,
                      or `default` for that of the default route. Absent: the interface of the LBNodeAgent that has an address in the subnet.
                    maxLength: 256
                    minLength: 1
                    type: string
                  multiPool:
                    description: Give each Service one address of every pool instead of one in all.
                    type: boolean
                  oldPrefixSeconds:
                    description: |-
                      Seconds for which Services keep their old address after the nodes' IPv6 prefix has changed. For pools of host parts, such as
                      `::1:0/112`. Default: 600.
                    maximum: 2592000.0
                    minimum: 0.0
                    type: integer
                  pool:
                    description: Range of the single pool of the flat purelb.io/v1 form.
                    maxLength: 96
                    type: string
                  skipIPv6DAD:
                    description: Skip duplicate address detection of IPv6 addresses.
                    type: boolean
                  subnet:
                    description: Subnet of the single pool of the flat purelb.io/v1 form, as a CIDR.
                    maxLength: 49
                    type: string
                  v4pool:
                    description: One IPv4 pool, used after those of v4pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                          `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                          they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                          it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        default: auto
                        description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: self.subnet == 'auto' || isCIDR(self.subnet)
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                    - message: "pool must not end before it starts: swap its addresses"
                      rule: >-
                        self.pool.contains('/') || self.pool.contains(':') ||
                        !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                        int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                    - message: >-
                        pool must not begin or end with an unspecified, loopback, link-local or
                        multicast address
                      rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                    - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                      rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                    - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                      rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                    - message: >-
                        gateway must be one address of the same family as pool, such as 192.168.1.1 or
                        fe80::1
                      rule: "!has(self.gateway) || isIP(self.gateway) && self.gateway.contains(':') == self.pool.contains(':')"
                    - message: >-
                        gateway must lie inside subnet, or be link-local, unless subnet is a single
                        address
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                    - message: "gateway must not lie inside pool: a Service would get its address"
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    - message: v4pool takes IPv4 pools only
                      rule: "!self.pool.contains(':')"
                  v4pools:
                    description: IPv4 pools in the order they are used.
                    items:
                      description: A range of addresses and the subnet it lies in.
                      properties:
                        aggregation:
                          description: |-
                            Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                            `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                            they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                            it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          default: auto
                          description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: self.subnet == 'auto' || isCIDR(self.subnet)
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                      - message: "pool must not end before it starts: swap its addresses"
                        rule: >-
                          self.pool.contains('/') || self.pool.contains(':') ||
                          !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                          int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                      - message: >-
                          pool must not begin or end with an unspecified, loopback, link-local or
                          multicast address
                        rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                      - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                        rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                      - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                        rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                      - message: >-
                          gateway must be one address of the same family as pool, such as 192.168.1.1 or
                          fe80::1
                        rule: "!has(self.gateway) || isIP(self.gateway) && self.gateway.contains(':') == self.pool.contains(':')"
                      - message: >-
                          gateway must lie inside subnet, or be link-local, unless subnet is a single
                          address
                        rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                      - message: "gateway must not lie inside pool: a Service would get its address"
                        rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: v4pools takes IPv4 pools only
                      rule: self.all(p, !p.pool.contains(':'))
                  v6pool:
                    description: One IPv6 pool, used after those of v6pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                          `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                          they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                          it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        default: auto
                        description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: self.subnet == 'auto' || isCIDR(self.subnet)
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                    - message: "pool must not end before it starts: swap its addresses"
                      rule: >-
                        self.pool.contains('/') || self.pool.contains(':') ||
                        !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                        int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                    - message: >-
                        pool must not begin or end with an unspecified, loopback, link-local or
                        multicast address
                      rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                    - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                      rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                    - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                      rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                    - message: >-
                        gateway must be one address of the same family as pool, such as 192.168.1.1 or
                        fe80::1
                      rule: "!has(self.gateway) || isIP(self.gateway) && self.gateway.contains(':') == self.pool.contains(':')"
                    - message: >-
                        gateway must lie inside subnet, or be link-local, unless subnet is a single
                        address
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                    - message: "gateway must not lie inside pool: a Service would get its address"
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    - message: v6pool takes IPv6 pools only
                      rule: self.pool.contains(':')
                  v6pools:
                    description: IPv6 pools in the order they are used.
                    items:
                      description: A range of addresses and the subnet it lies in.
                      properties:
                        aggregation:
                          description: |-
                            Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                            `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                            they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                            it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          default: auto
                          description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: self.subnet == 'auto' || isCIDR(self.subnet)
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                      - message: "pool must not end before it starts: swap its addresses"
                        rule: >-
                          self.pool.contains('/') || self.pool.contains(':') ||
                          !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                          int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                      - message: >-
                          pool must not begin or end with an unspecified, loopback, link-local or
                          multicast address
                        rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                      - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                        rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                      - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                        rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                      - message: >-
                          gateway must be one address of the same family as pool, such as 192.168.1.1 or
                          fe80::1
                        rule: "!has(self.gateway) || isIP(self.gateway) && self.gateway.contains(':') == self.pool.contains(':')"
                      - message: >-
                          gateway must lie inside subnet, or be link-local, unless subnet is a single
                          address
                        rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                      - message: "gateway must not lie inside pool: a Service would get its address"
                        rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: v6pools takes IPv6 pools only
                      rule: self.all(p, p.pool.contains(':'))
                type: object
                x-kubernetes-validations:
                - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                  rule: "!has(self.pool) || !has(self.subnet) || (isCIDR(self.subnet))"
                - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                  rule: "!has(self.pool) || !has(self.subnet) || (self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim()))))"
                - message: pool must lie inside subnet
                  rule: "!has(self.pool) || !has(self.subnet) || (!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim()))))"
                - message: "pool must not end before it starts: swap its addresses"
                  rule: "!has(self.pool) || !has(self.subnet) || (self.pool.contains('/') || self.pool.contains(':') || !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o, int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted())"
                - message: >-
                    pool must not begin or end with an unspecified, loopback, link-local or
                    multicast address
                  rule: "!has(self.pool) || !has(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast()))"
                - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                  rule: "!has(self.pool) || !has(self.subnet) || (self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim())))))"
                - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                  rule: "!has(self.pool) || !has(self.subnet) || (!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32)"
                - message: "pool and subnet double v4pool or v6pool: keep one of the two"
                  rule: "!has(self.pool) || !has(self.subnet) || !(self.subnet.contains(':') ? has(self.v6pool) : has(self.v4pool))"
                - message: "at least one pool must be specified: v4pool, v6pool, v4pools or v6pools"
                  rule: >-
                    has(self.pool) || has(self.v4pool) || has(self.v6pool) || (has(self.v4pools) &&
                    size(self.v4pools) > 0) || (has(self.v6pools) && size(self.v6pools) > 0)
              namespaceDefault:
                description: >-
                  Make this group the default of its namespaces where several groups list the
                  same one.
                type: boolean
              namespaces:
                description: Namespaces whose Services use this group by default.
                items:
                  maxLength: 63
                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                  type: string
                maxItems: 1024
                type: array
              netbox:
                description: Addresses given out by Netbox (purelb.io/v1).
                properties:
                  aggregation:
                    description: |-
                      Prefix of an IPv4 address on the dummy interface when it is routed: default (the address alone) or a
                      length such as /24.
                    maxLength: 7
                    pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))?$
                    type: string
                  tenant:
                    description: Slug of the tenant whose reserved addresses are given out.
                    maxLength: 100
                    minLength: 1
                    type: string
                  url:
                    description: "Base URL, ending with a slash: what comes before api/."
                    maxLength: 256
                    type: string
                required:
                - aggregation
                - tenant
                - url
                type: object
                x-kubernetes-validations:
                - message: >-
                    url must start with http:// or https:// and end with /, such as
                    https://netbox.example.com/
                  rule: >-
                    isURL(self.url) && url(self.url).getScheme() in ['http', 'https'] &&
                    self.url.endsWith('/')
              nodeSelector:
                description: "Labels of the nodes that may announce its addresses. Absent or empty: all nodes."
                properties:
                  matchExpressions:
                    description: Requirements that its labels must meet besides, all of them.
                    items:
                      properties:
                        key:
                          description: Name of the label.
                          maxLength: 317
                          minLength: 1
                          type: string
                        operator:
                          description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                          enum:
                          - In
                          - NotIn
                          - Exists
                          - DoesNotExist
                          type: string
                        values:
                          description: "For `In` and `NotIn`: the values, one at least. Else none."
                          items:
                            maxLength: 63
                            pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                            type: string
                          maxItems: 64
                          type: array
                      required:
                      - key
                      - operator
                      type: object
                      x-kubernetes-validations:
                      - message: values must have an entry if operator is In or NotIn, and none otherwise
                        rule: "self.operator in ['In', 'NotIn'] ? has(self.values) && size(self.values) > 0 : !has(self.values) || size(self.values) == 0"
                    maxItems: 16
                    type: array
                  matchLabels:
                    additionalProperties:
                      maxLength: 63
                      pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                      type: string
                    description: Labels that a node must have, each with this value.
                    maxProperties: 32
                    type: object
                type: object
              openNodePorts:
                description: |-
                  Let the node's own ports, such as SSH, and node ports answer on this group's addresses. Default: false, so that an address opens
                  only the ports of its Services.
                type: boolean
              order:
                description: |-
                  Open this group to Services that name none: the group with the lowest number first, and the next one if it cannot serve a
                  Service. The group `default` comes last. With serviceSelector or namespaces it is the order among groups for the same Services.
                maximum: 1000000.0
                minimum: 0.0
                type: integer
              preempt:
                description: |-
                  Whether a local (layer 2) VIP moves to a higher-ranked node as soon as one is available. With false, a VIP stays
                  on its node while that node is healthy and eligible. Default: true.
                type: boolean
              preferredNodes:
                description: |-
                  Nodes that announce its local addresses if they can. The weights of all entries that select a node are added, and the nodes with the
                  highest sum come first.
                items:
                  description: Nodes that are preferred to others.
                  properties:
                    preference:
                      description: Labels of these nodes.
                      properties:
                        matchExpressions:
                          description: Requirements that its labels must meet besides, all of them.
                          items:
                            properties:
                              key:
                                description: Name of the label.
                                maxLength: 317
                                minLength: 1
                                type: string
                              operator:
                                description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                                enum:
                                - In
                                - NotIn
                                - Exists
                                - DoesNotExist
                                type: string
                              values:
                                description: "For `In` and `NotIn`: the values, one at least. Else none."
                                items:
                                  maxLength: 63
                                  pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                                  type: string
                                maxItems: 64
                                type: array
                            required:
                            - key
                            - operator
                            type: object
                            x-kubernetes-validations:
                            - message: values must have an entry if operator is In or NotIn, and none otherwise
                              rule: "self.operator in ['In', 'NotIn'] ? has(self.values) && size(self.values) > 0 : !has(self.values) || size(self.values) == 0"
                          maxItems: 16
                          type: array
                        matchLabels:
                          additionalProperties:
                            maxLength: 63
                            pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                            type: string
                          description: Labels that a node must have, each with this value.
                          maxProperties: 32
                          type: object
                      type: object
                      x-kubernetes-validations:
                      - message: preference must name a label in matchLabels or matchExpressions
                        rule: >-
                          (has(self.matchLabels) && size(self.matchLabels) > 0) ||
                          (has(self.matchExpressions) && size(self.matchExpressions) > 0)
                    weight:
                      description: From 1 to 100.
                      maximum: 100.0
                      minimum: 1.0
                      type: integer
                  required:
                  - preference
                  - weight
                  type: object
                maxItems: 16
                type: array
              remote:
                description: |-
                  Addresses of other subnets: every node holds them on the dummy interface, where a routing daemon
                  picks them up.
                properties:
                  balancePools:
                    description: >-
                      Take the address from the pool with the fewest in use, not from the first with
                      one free.
                    type: boolean
                  multiPool:
                    description: Give each Service one address of every pool instead of one in all.
                    type: boolean
                  v4pool:
                    description: One IPv4 pool, used after those of v4pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                          `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                          they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                          it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    - subnet
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: isCIDR(self.subnet)
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                    - message: "pool must not end before it starts: swap its addresses"
                      rule: >-
                        self.pool.contains('/') || self.pool.contains(':') ||
                        !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                        int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                    - message: >-
                        pool must not begin or end with an unspecified, loopback, link-local or
                        multicast address
                      rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                    - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                      rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                    - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                      rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                    - message: gateway is for local pools
                      rule: "!has(self.gateway)"
                    - message: v4pool takes IPv4 pools only
                      rule: "!self.pool.contains(':')"
                  v4pools:
                    description: IPv4 pools in the order they are used.
                    items:
                      description: A range of addresses and the subnet it lies in.
                      properties:
                        aggregation:
                          description: |-
                            Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                            `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                            they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                            it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      - subnet
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: isCIDR(self.subnet)
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                      - message: "pool must not end before it starts: swap its addresses"
                        rule: >-
                          self.pool.contains('/') || self.pool.contains(':') ||
                          !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                          int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                      - message: >-
                          pool must not begin or end with an unspecified, loopback, link-local or
                          multicast address
                        rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                      - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                        rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                      - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                        rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                      - message: gateway is for local pools
                        rule: "!has(self.gateway)"
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: v4pools takes IPv4 pools only
                      rule: self.all(p, !p.pool.contains(':'))
                  v6pool:
                    description: One IPv6 pool, used after those of v6pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                          `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                          they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                          it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    - subnet
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: isCIDR(self.subnet)
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                    - message: "pool must not end before it starts: swap its addresses"
                      rule: >-
                        self.pool.contains('/') || self.pool.contains(':') ||
                        !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                        int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                    - message: >-
                        pool must not begin or end with an unspecified, loopback, link-local or
                        multicast address
                      rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                    - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                      rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                    - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                      rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                    - message: gateway is for local pools
                      rule: "!has(self.gateway)"
                    - message: v6pool takes IPv6 pools only
                      rule: self.pool.contains(':')
                  v6pools:
                    description: IPv6 pools in the order they are used.
                    items:
                      description: A range of addresses and the subnet it lies in.
                      properties:
                        aggregation:
                          description: |-
                            Prefix that routers learn if the address is routed: `default` (the whole subnet) or a length such as
                            `/32`. If `subnet` is absent or `auto`, `default` is the single address. Absent: `default`.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in the subnet of a local pool. Answers to clients behind it leave by this router, not by the node's default route. Absent:
                            they follow the node's routes. If the subnet is a single address, the router can be any host of the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            First and last address (192.168.1.10-192.168.1.99), a CIDR, or one address. Reserved addresses in
                            it are not assigned. A local pool without a subnet can consist of host parts (`::1:0/112`): it follows the nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: "The subnet the pool lies in, as a CIDR. Several pools may share one. `auto`, for local pools only: the subnet of the nodes' interface."
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      - subnet
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: isCIDR(self.subnet)
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
                      - message: "pool must not end before it starts: swap its addresses"
                        rule: >-
                          self.pool.contains('/') || self.pool.contains(':') ||
                          !self.pool.split('-').all(a, isIP(a.trim())) || self.pool.split('-').map(a, a.trim().split('.')).map(o,
                          int(o[0]) * 16777216 + int(o[1]) * 65536 + int(o[2]) * 256 + int(o[3])).isSorted()
                      - message: >-
                          pool must not begin or end with an unspecified, loopback, link-local or
                          multicast address
                        rule: "self.pool.contains('/') ? (!isCIDR(self.pool) || cidr(self.pool).ip().isGlobalUnicast()) : self.pool.split('-').all(a, !isIP(a.trim()) || ip(a.trim()).isGlobalUnicast())"
                      - message: pool must not begin or end in 0.0.0.0/8 or 240.0.0.0/4
                        rule: "self.pool.contains(':') || (self.pool.contains('/') ? (!isCIDR(self.pool) || !(cidr('0.0.0.0/8').containsIP(cidr(self.pool).ip()) || cidr('240.0.0.0/4').containsIP(cidr(self.pool).ip()))) : self.pool.split('-').all(a, !isIP(a.trim()) || !(cidr('0.0.0.0/8').containsIP(a.trim()) || cidr('240.0.0.0/4').containsIP(a.trim()))))"
                      - message: aggregation of an IPv4 pool must be default or a length from /8 to /32
                        rule: "!has(self.aggregation) || !self.aggregation.startsWith('/') || self.pool.contains(':') || int(self.aggregation.substring(1)) <= 32"
                      - message: gateway is for local pools
                        rule: "!has(self.gateway)"
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: v6pools takes IPv6 pools only
                      rule: self.all(p, p.pool.contains(':'))
                type: object
                x-kubernetes-validations:
                - message: "at least one pool must be specified: v4pool, v6pool, v4pools or v6pools"
                  rule: >-
                    has(self.v4pool) || has(self.v6pool) || (has(self.v4pools) &&
                    size(self.v4pools) > 0) || (has(self.v6pools) && size(self.v6pools) > 0)
              routes:
                description: |-
                  BGP attributes of this group's routes. Of several entries for a neighbor, the first counts; neighbors without an entry learn none of
                  these routes. Absent: all neighbors learn them, without attributes. For `remote` groups.
                items:
                  description: BGP attributes of a group's routes, for some or all neighbors.
                  properties:
                    communities:
                      description: |-
                        Communities to add: standard (`64512:100`), large (`64512:1:100`) or well-known (`no-export`, `no-advertise`,
                        `no-export-subconfed`, `no-peer`, `graceful-shutdown`, `blackhole`).
                      items:
                        maxLength: 32
                        pattern: >-
                          ^([0-9]+(:[0-9]+){1,2}|no-export|no-advertise|no-export-subconfed|no-peer|graceful-shutdown|blackhole)$
                        type: string
                      maxItems: 64
                      type: array
                    localPreference:
                      description: Local preference, for iBGP neighbors.
                      maximum: 4294967295.0
                      minimum: 0.0
                      type: integer
                    med:
                      description: >-
                        Multi-exit discriminator (MED). Among routes from the same AS, routers prefer
                        the lowest value.
                      maximum: 4294967295.0
                      minimum: 0.0
                      type: integer
                    neighbors:
                      description: "The neighbors that this entry applies to, by their names in the LBNodeAgent. Default: all neighbors."
                      items:
                        maxLength: 63
                        minLength: 1
                        type: string
                      maxItems: 64
                      minItems: 1
                      type: array
                    prepend:
                      description: >-
                        How many times to prepend the nodes' AS number to the AS path, for eBGP
                        neighbors. Routers prefer shorter paths.
                      maximum: 10.0
                      minimum: 0.0
                      type: integer
                  type: object
                maxItems: 64
                type: array
              serviceSelector:
                description: |-
                  Labels of the Services that use this group by default, such as those of a Gateway. It takes precedence over namespaces. If
                  namespaces lists some, only their Services are selected.
                properties:
                  matchExpressions:
                    description: Requirements that its labels must meet besides, all of them.
                    items:
                      properties:
                        key:
                          description: Name of the label.
                          maxLength: 317
                          minLength: 1
                          type: string
                        operator:
                          description: "`In`, `NotIn`, `Exists` or `DoesNotExist`."
                          enum:
                          - In
                          - NotIn
                          - Exists
                          - DoesNotExist
                          type: string
                        values:
                          description: "For `In` and `NotIn`: the values, one at least. Else none."
                          items:
                            maxLength: 63
                            pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                            type: string
                          maxItems: 64
                          type: array
                      required:
                      - key
                      - operator
                      type: object
                      x-kubernetes-validations:
                      - message: values must have an entry if operator is In or NotIn, and none otherwise
                        rule: "self.operator in ['In', 'NotIn'] ? has(self.values) && size(self.values) > 0 : !has(self.values) || size(self.values) == 0"
                    maxItems: 16
                    type: array
                  matchLabels:
                    additionalProperties:
                      maxLength: 63
                      pattern: ^(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?$
                      type: string
                    description: Labels that a Service must have, each with this value.
                    maxProperties: 32
                    type: object
                type: object
                x-kubernetes-validations:
                - message: >-
                    serviceSelector must name a label in matchLabels or matchExpressions; to open
                    the group to all Services, set order instead
                  rule: >-
                    (has(self.matchLabels) && size(self.matchLabels) > 0) ||
                    (has(self.matchExpressions) && size(self.matchExpressions) > 0)
            type: object
            x-kubernetes-validations:
            - message: local.pool and local.subnet belong together
              rule: "!has(self.local) || has(self.local.pool) == has(self.local.subnet)"
            - message: "routes needs remote: routers learn no other addresses"
              rule: "!has(self.routes) || has(self.remote)"
            - message: exactly one of local, remote, or external must be specified
              rule: "(has(self.netbox) && !has(self.local) && !has(self.remote) && !has(self.external)) || (has(self.local) ? 1 : 0) + (has(self.remote) ? 1 : 0) + (has(self.external) ? 1 : 0) == 1"
            - message: >-
                enforceNamespaces requires a non-empty namespaces list, otherwise it silently
                enforces nothing
              rule: "!has(self.enforceNamespaces) || !self.enforceNamespaces || (has(self.namespaces) && size(self.namespaces) > 0)"
            - message: >-
                namespaceDefault requires a non-empty namespaces list, otherwise it defaults
                nothing
              rule: "!has(self.namespaceDefault) || !self.namespaceDefault || (has(self.namespaces) && size(self.namespaces) > 0)"
          status:
            description: How full a group is. When the group was rejected, why, and nothing else.
            properties:
              addresses:
                description: The ranges as written, IPv4 before IPv6.
                items:
                  type: string
                type: array
              allocatedIPv4:
                default: 0
                description: IPv4 addresses in use.
                format: int64
                minimum: 0.0
                type: integer
              allocatedIPv6:
                default: 0
                description: IPv6 addresses in use.
                format: int64
                minimum: 0.0
                type: integer
              announce:
                description: Local, Remote or Auto.
                type: string
              availableIPv4:
                description: IPv4 addresses free; absent when the capacity is unknown.
                format: int64
                minimum: 0.0
                type: integer
              availableIPv6:
                description: IPv6 addresses free; absent when the capacity is unknown.
                format: int64
                minimum: 0.0
                type: integer
              boundNamespaces:
                description: >-
                  The namespaces that this group is for, as read from spec.namespaces, whether or
                  not their Services use it unnamed.
                items:
                  type: string
                type: array
              conditions:
                description: |-
                  `Ready`: it assigns addresses, and nodes can announce them.
                  `AddressesLeftOut`: some addresses of its ranges are given to no Service, and why. `ForeignHosts`: hosts outside the
                  cluster have more of them than Services are moved away from. `AddressesOutside`: Services keep addresses that are in none of
                  its ranges any more: how many, and which. `RemoteInSubnet`: it is remote, and nodes have an interface in its subnet.
                  `NoRoutingDaemon`: its addresses are routed, and no node's agent knows of a routing daemon. `NoNodeSelected`: its `nodeSelector`
                  selects no node.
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
              detected:
                description: Subnets of the nodes, for pools that name none.
                properties:
                  oldPrefixes:
                    description: The last eight prefixes before it, the latest first.
                    items:
                      description: An IPv6 prefix that was replaced.
                      properties:
                        prefix:
                          description: The prefix.
                          type: string
                        until:
                          description: "Services keep their addresses in it until this time. Absent: the time is over."
                          format: date-time
                          type: string
                      required:
                      - prefix
                      type: object
                    type: array
                  prefix:
                    description: The IPv6 prefix of pools of host parts.
                    type: string
                  subnets:
                    description: The subnets that contain these pools.
                    items:
                      type: string
                    type: array
                type: object
              ipam:
                description: Cluster, Netbox, or the name of the external provider.
                type: string
              observedGeneration:
                description: The `metadata.generation` that this status refers to.
                format: int64
                type: integer
              problem:
                description: >-
                  Why its addresses are not assigned or not announced, or routers may learn wrong
                  routes to them. Absent if nothing is wrong.
                type: string
            type: object
        required:
        - spec
        title: ServiceGroup
        type: object
        x-kubernetes-validations:
        - message: metadata.name of a group with external or netbox must have at most 63 characters
          rule: "!(has(self.spec.external) || has(self.spec.netbox)) || size(self.metadata.name) <= 63"
    served: true
    storage: true
    subresources:
      status: {}
