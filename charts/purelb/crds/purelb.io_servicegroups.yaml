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
                  `Auto` announces an address on one node of its subnet if any node has that subnet, and on all nodes otherwise. This
                  is the default in purelb.io/v1; use `local` or `remote` in v2.
                enum:
                - Auto
                type: string
              directServerReturn:
                description: |-
                  Direct server return (DSR): pass connections to the nodes with Pods, which reply directly to clients. If unset,
                  DSR is used while probes and real connections show that it works. `true` always uses it. With `false`, the node
                  that receives a connection serves it.
                type: boolean
              disabled:
                description: Stop assigning addresses from this group. Services keep their current addresses.
                type: boolean
              enforceNamespaces:
                description: |-
                  Restrict the listed and selected namespaces to the groups that serve them, and prevent other namespaces from
                  using any of those groups.
                type: boolean
              external:
                description: Addresses assigned by an external IPAM provider over a Unix socket.
                properties:
                  announce:
                    description: "local: on one node's interface; remote: on the dummy interface of every node."
                    enum:
                    - local
                    - remote
                    type: string
                  provider:
                    description: Display name of the provider.
                    maxLength: 63
                    minLength: 1
                    type: string
                  socket:
                    description: "Path to the provider's socket in the allocator's container. Default: /var/run/purelb/ipam.sock."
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
                description: >-
                  Local (layer 2) VIPs in the nodes' own subnets. One node announces each VIP
                  with ARP or NDP.
                properties:
                  aggregation:
                    description: The pool's aggregation, in the single-pool purelb.io/v1 format.
                    maxLength: 7
                    pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                    type: string
                  balancePools:
                    description: >-
                      Allocate from the pool with the fewest addresses in use, instead of the first
                      pool with a free address.
                    type: boolean
                  interface:
                    description: |-
                      Interface on which nodes announce these addresses, even if they have no address of their own there: a name, a
                      regular expression, or `default` for the default route's interface. Default: the LBNodeAgent's interface that
                      has an address in the subnet.
                    maxLength: 256
                    minLength: 1
                    type: string
                  multiPool:
                    description: Give each Service one address from every pool instead of a single address.
                    type: boolean
                  oldPrefixSeconds:
                    description: |-
                      Seconds for which Services keep their old address after the nodes' IPv6 prefix has changed. Applies to pools
                      that specify only the host part, such as `::1:0/112`. Default: 600.
                    maximum: 2592000.0
                    minimum: 0.0
                    type: integer
                  pool:
                    description: The pool's address range, in the single-pool purelb.io/v1 format.
                    maxLength: 96
                    type: string
                  skipIPv6DAD:
                    description: Skip IPv6 duplicate address detection (DAD).
                    type: boolean
                  subnet:
                    description: The pool's subnet as a CIDR, in the single-pool purelb.io/v1 format.
                    maxLength: 49
                    type: string
                  v4pool:
                    description: One IPv4 pool, used after the pools in v4pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                          `auto`. If unset, each VIP gets a host route.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                          default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                          any host on the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                          assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                          nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: |-
                          The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                          `auto`, it is detected from the nodes' interface.
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: "!has(self.subnet) || self.subnet == 'auto' || isCIDR(self.subnet)"
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!has(self.subnet) || !isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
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
                      rule: "!has(self.subnet) || !has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                    - message: "gateway must not lie inside pool: a Service would get its address"
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    - message: v4pool takes IPv4 pools only
                      rule: "!self.pool.contains(':')"
                  v4pools:
                    description: IPv4 pools in the order they are used.
                    items:
                      description: An address range and its subnet.
                      properties:
                        aggregation:
                          description: |-
                            Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                            `auto`. If unset, each VIP gets a host route.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                            default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                            any host on the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                            assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                            nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: |-
                            The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                            `auto`, it is detected from the nodes' interface.
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: "!has(self.subnet) || self.subnet == 'auto' || isCIDR(self.subnet)"
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!has(self.subnet) || !isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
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
                        rule: "!has(self.subnet) || !has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                      - message: "gateway must not lie inside pool: a Service would get its address"
                        rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: v4pools takes IPv4 pools only
                      rule: self.all(p, !p.pool.contains(':'))
                  v6pool:
                    description: One IPv6 pool, used after the pools in v6pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                          `auto`. If unset, each VIP gets a host route.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                          default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                          any host on the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                          assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                          nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: |-
                          The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                          `auto`, it is detected from the nodes' interface.
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: "!has(self.subnet) || self.subnet == 'auto' || isCIDR(self.subnet)"
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!has(self.subnet) || !isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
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
                      rule: "!has(self.subnet) || !has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                    - message: "gateway must not lie inside pool: a Service would get its address"
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    - message: v6pool takes IPv6 pools only
                      rule: self.pool.contains(':')
                  v6pools:
                    description: IPv6 pools in the order they are used.
                    items:
                      description: An address range and its subnet.
                      properties:
                        aggregation:
                          description: |-
                            Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                            `auto`. If unset, each VIP gets a host route.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                            default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                            any host on the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                            assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                            nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: |-
                            The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                            `auto`, it is detected from the nodes' interface.
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: "!has(self.subnet) || self.subnet == 'auto' || isCIDR(self.subnet)"
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!has(self.subnet) || !isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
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
                        rule: "!has(self.subnet) || !has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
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
                - message: "pool and subnet duplicate v4pool or v6pool: keep one of the two"
                  rule: "!has(self.pool) || !has(self.subnet) || !(self.subnet.contains(':') ? has(self.v6pool) : has(self.v4pool))"
                - message: "at least one pool must be specified: v4pool, v6pool, v4pools or v6pools"
                  rule: >-
                    has(self.pool) || has(self.v4pool) || has(self.v6pool) || (has(self.v4pools) &&
                    size(self.v4pools) > 0) || (has(self.v6pools) && size(self.v6pools) > 0)
              maxAddressesPerNamespace:
                description: |-
                  Maximum number of addresses that one namespace can hold from this group, in each IP family. A shared address
                  counts once. Lowering the limit takes no address away. Default: no limit.
                maximum: 1000000.0
                minimum: 1.0
                type: integer
              namespaceDefault:
                description: >-
                  Make this group the default for its namespaces if several groups serve the same
                  namespace.
                type: boolean
              namespaceSelector:
                description: |-
                  Selects namespaces by label. The result is the same as listing the matching namespaces in `namespaces`, and adds
                  to that list.
                properties:
                  matchExpressions:
                    description: Additional requirements that the labels must all meet.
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
                          description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
                    description: Labels that a namespace must have, each with this value.
                    maxProperties: 32
                    type: object
                type: object
                x-kubernetes-validations:
                - message: >-
                    namespaceSelector must name a label in matchLabels or matchExpressions; to open
                    the group to all namespaces, remove it
                  rule: >-
                    (has(self.matchLabels) && size(self.matchLabels) > 0) ||
                    (has(self.matchExpressions) && size(self.matchExpressions) > 0)
              namespaces:
                description: Namespaces whose Services use this group by default.
                items:
                  maxLength: 63
                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                  type: string
                maxItems: 1024
                type: array
              netbox:
                description: Addresses assigned by NetBox (purelb.io/v1).
                properties:
                  aggregation:
                    description: "Prefix to advertise for routed IPv4 VIPs: `default` (the single address) or a length such as `/24`."
                    maxLength: 7
                    pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))?$
                    type: string
                  tenant:
                    description: Slug of the tenant whose reserved addresses are assigned.
                    maxLength: 100
                    minLength: 1
                    type: string
                  url:
                    description: Base URL, up to and including the slash before `api/`.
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
                description: >-
                  Selects the nodes that may announce this group's VIPs. If unset or empty, all
                  nodes may.
                properties:
                  matchExpressions:
                    description: Additional requirements that the labels must all meet.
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
                          description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
                  Expose the node's own ports, such as SSH, and node ports on this group's VIPs. Default: false, so a VIP exposes
                  only its Services' ports.
                type: boolean
              order:
                description: |-
                  Makes this group available to Services that do not specify one. Groups are tried in ascending order until one
                  can serve the Service, and the `default` group is tried last. With `serviceSelector` or `namespaces`, this
                  orders the groups that match the same Service.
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
                  Preferred nodes for this group's local (layer 2) VIPs. The weights of all entries that match a node are added
                  up, and the nodes with the highest total rank first.
                items:
                  description: Nodes that are preferred to others.
                  properties:
                    preference:
                      description: Selects the preferred nodes by label.
                      properties:
                        matchExpressions:
                          description: Additional requirements that the labels must all meet.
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
                                description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
                      description: Weight of this preference, from 1 to 100.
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
                  Routed (BGP) VIPs in other subnets. Every node adds them to its dummy interface, and a routing daemon advertises
                  them.
                properties:
                  balancePools:
                    description: >-
                      Allocate from the pool with the fewest addresses in use, instead of the first
                      pool with a free address.
                    type: boolean
                  multiPool:
                    description: Give each Service one address from every pool instead of a single address.
                    type: boolean
                  v4pool:
                    description: One IPv4 pool, used after the pools in v4pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                          `auto`. If unset, each VIP gets a host route.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                          default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                          any host on the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                          assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                          nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: |-
                          The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                          `auto`, it is detected from the nodes' interface.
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
                      description: An address range and its subnet.
                      properties:
                        aggregation:
                          description: |-
                            Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                            `auto`. If unset, each VIP gets a host route.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                            default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                            any host on the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                            assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                            nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: |-
                            The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                            `auto`, it is detected from the nodes' interface.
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
                    description: One IPv6 pool, used after the pools in v6pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                          `auto`. If unset, each VIP gets a host route.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                          default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                          any host on the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                          assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                          nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: |-
                          The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                          `auto`, it is detected from the nodes' interface.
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
                      description: An address range and its subnet.
                      properties:
                        aggregation:
                          description: |-
                            Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                            `auto`. If unset, each VIP gets a host route.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                            default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                            any host on the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                            assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                            nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: |-
                            The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                            `auto`, it is detected from the nodes' interface.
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
              reservations:
                description: >-
                  Addresses that only certain Services get. For its Service, a reservation acts
                  like `purelb.io/addresses`.
                items:
                  description: Addresses for one Service.
                  properties:
                    addresses:
                      description: Addresses from this group's pools.
                      items:
                        maxLength: 96
                        type: string
                      maxItems: 16
                      type: array
                    service:
                      description: The Service, as NAMESPACE/NAME. It need not exist yet.
                      maxLength: 256
                      type: string
                  required:
                  - addresses
                  - service
                  type: object
                maxItems: 4096
                type: array
              routes:
                description: |-
                  BGP attributes for a `remote` group's routes. Each neighbor uses the first matching entry, and neighbors without
                  an entry do not receive the routes. If unset, all neighbors receive them, without attributes.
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
                  Selects the Services that use this group by default, such as a Gateway's Services. Takes precedence over
                  `namespaces`. If the group also lists or selects namespaces, only Services in those namespaces are selected.
                properties:
                  matchExpressions:
                    description: Additional requirements that the labels must all meet.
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
                          description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
            - message: local.pool and local.subnet must be set together
              rule: "!has(self.local) || has(self.local.pool) == has(self.local.subnet)"
            - message: "routes needs remote: only remote pools are advertised to routers"
              rule: "!has(self.routes) || has(self.remote)"
            - message: one of local and netbox must be specified
              rule: has(self.local) || has(self.remote) || has(self.external) || has(self.netbox)
          status:
            description: >-
              The group's address usage. If the group was rejected, only the reason is
              reported.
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
                description: |-
                  The namespaces from spec.namespaces, and the first 1,024 that spec.namespaceSelector selects, whether or not
                  this group is their default.
                items:
                  type: string
                type: array
              conditions:
                description: |-
                  `Ready`: the group assigns addresses, and nodes can announce them. `AddressesLeftOut`: some addresses in its
                  ranges are never assigned. `ForeignHosts`: hosts outside the cluster use so many of its addresses that not all
                  affected Services are reassigned. `AddressesOutside`: Services keep addresses that are no longer in its ranges.
                  `RemoteInSubnet`: nodes have an interface in this remote group's subnet. `NoRoutingDaemon`: its addresses are
                  routed, but no agent has found a routing daemon. `NoNodeSelected`: its `nodeSelector` selects no node.
                  `ReservationsUnmet`: a reservation is invalid, or another Service still has its address.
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
              detected:
                description: Detected node subnets, for pools that do not specify a subnet.
                properties:
                  oldPrefixes:
                    description: The previous eight prefixes, newest first.
                    items:
                      description: An IPv6 prefix that was replaced.
                      properties:
                        prefix:
                          description: The prefix.
                          type: string
                        until:
                          description: >-
                            Services keep their addresses in this prefix until this time. Absent once it
                            has passed.
                          format: date-time
                          type: string
                      required:
                      - prefix
                      type: object
                    type: array
                  prefix:
                    description: The IPv6 prefix for pools that specify only the host part.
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
                  Why addresses aren't assigned or announced, or why routers may learn wrong
                  routes. Absent if nothing is wrong.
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
    - jsonPath: .status.availableIPv4
      name: Available-V4
      type: integer
    - jsonPath: .status.availableIPv6
      name: Available-V6
      type: integer
    - jsonPath: .status.addresses
      name: Addresses
      priority: 1
      type: string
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
                  `Auto` announces an address on one node of its subnet if any node has that subnet, and on all nodes otherwise. This
                  is the default in purelb.io/v1; use `local` or `remote` in v2.
                enum:
                - Auto
                type: string
              directServerReturn:
                description: |-
                  Direct server return (DSR): pass connections to the nodes with Pods, which reply directly to clients. If unset,
                  DSR is used while probes and real connections show that it works. `true` always uses it. With `false`, the node
                  that receives a connection serves it.
                type: boolean
              disabled:
                description: Stop assigning addresses from this group. Services keep their current addresses.
                type: boolean
              enforceNamespaces:
                description: |-
                  Restrict the listed and selected namespaces to the groups that serve them, and prevent other namespaces from
                  using any of those groups.
                type: boolean
              external:
                description: Addresses assigned by an external IPAM provider over a Unix socket.
                properties:
                  announce:
                    description: "local: on one node's interface; remote: on the dummy interface of every node."
                    enum:
                    - local
                    - remote
                    type: string
                  provider:
                    description: Display name of the provider.
                    maxLength: 63
                    minLength: 1
                    type: string
                  socket:
                    description: "Path to the provider's socket in the allocator's container. Default: /var/run/purelb/ipam.sock."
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
                description: >-
                  Local (layer 2) VIPs in the nodes' own subnets. One node announces each VIP
                  with ARP or NDP.
                properties:
                  aggregation:
                    description: The pool's aggregation, in the single-pool purelb.io/v1 format.
                    maxLength: 7
                    pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                    type: string
                  balancePools:
                    description: >-
                      Allocate from the pool with the fewest addresses in use, instead of the first
                      pool with a free address.
                    type: boolean
                  interface:
                    description: |-
                      Interface on which nodes announce these addresses, even if they have no address of their own there: a name, a
                      regular expression, or `default` for the default route's interface. Default: the LBNodeAgent's interface that
                      has an address in the subnet.
                    maxLength: 256
                    minLength: 1
                    type: string
                  multiPool:
                    description: Give each Service one address from every pool instead of a single address.
                    type: boolean
                  oldPrefixSeconds:
                    description: |-
                      Seconds for which Services keep their old address after the nodes' IPv6 prefix has changed. Applies to pools
                      that specify only the host part, such as `::1:0/112`. Default: 600.
                    maximum: 2592000.0
                    minimum: 0.0
                    type: integer
                  pool:
                    description: The pool's address range, in the single-pool purelb.io/v1 format.
                    maxLength: 96
                    type: string
                  skipIPv6DAD:
                    description: Skip IPv6 duplicate address detection (DAD).
                    type: boolean
                  subnet:
                    description: The pool's subnet as a CIDR, in the single-pool purelb.io/v1 format.
                    maxLength: 49
                    type: string
                  v4pool:
                    description: One IPv4 pool, used after the pools in v4pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                          `auto`. If unset, each VIP gets a host route.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                          default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                          any host on the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                          assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                          nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: |-
                          The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                          `auto`, it is detected from the nodes' interface.
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: "!has(self.subnet) || self.subnet == 'auto' || isCIDR(self.subnet)"
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!has(self.subnet) || !isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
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
                      rule: "!has(self.subnet) || !has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                    - message: "gateway must not lie inside pool: a Service would get its address"
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    - message: v4pool takes IPv4 pools only
                      rule: "!self.pool.contains(':')"
                  v4pools:
                    description: IPv4 pools in the order they are used.
                    items:
                      description: An address range and its subnet.
                      properties:
                        aggregation:
                          description: |-
                            Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                            `auto`. If unset, each VIP gets a host route.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                            default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                            any host on the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                            assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                            nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: |-
                            The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                            `auto`, it is detected from the nodes' interface.
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: "!has(self.subnet) || self.subnet == 'auto' || isCIDR(self.subnet)"
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!has(self.subnet) || !isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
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
                        rule: "!has(self.subnet) || !has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                      - message: "gateway must not lie inside pool: a Service would get its address"
                        rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    maxItems: 64
                    type: array
                    x-kubernetes-validations:
                    - message: v4pools takes IPv4 pools only
                      rule: self.all(p, !p.pool.contains(':'))
                  v6pool:
                    description: One IPv6 pool, used after the pools in v6pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                          `auto`. If unset, each VIP gets a host route.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                          default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                          any host on the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                          assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                          nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: |-
                          The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                          `auto`, it is detected from the nodes' interface.
                        maxLength: 49
                        type: string
                    required:
                    - pool
                    type: object
                    x-kubernetes-validations:
                    - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                      rule: "!has(self.subnet) || self.subnet == 'auto' || isCIDR(self.subnet)"
                    - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                      rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                    - message: pool must lie inside subnet
                      rule: "!has(self.subnet) || !isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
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
                      rule: "!has(self.subnet) || !has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
                    - message: "gateway must not lie inside pool: a Service would get its address"
                      rule: "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)"
                    - message: v6pool takes IPv6 pools only
                      rule: self.pool.contains(':')
                  v6pools:
                    description: IPv6 pools in the order they are used.
                    items:
                      description: An address range and its subnet.
                      properties:
                        aggregation:
                          description: |-
                            Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                            `auto`. If unset, each VIP gets a host route.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                            default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                            any host on the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                            assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                            nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: |-
                            The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                            `auto`, it is detected from the nodes' interface.
                          maxLength: 49
                          type: string
                      required:
                      - pool
                      type: object
                      x-kubernetes-validations:
                      - message: subnet must be a CIDR such as 192.168.1.0/24 or fd00:1::/64
                        rule: "!has(self.subnet) || self.subnet == 'auto' || isCIDR(self.subnet)"
                      - message: pool must be a range such as 192.168.1.10-192.168.1.99, or a CIDR
                        rule: "self.pool.contains('/') ? isCIDR(self.pool) : (self.pool.split('-').size() <= 2 && self.pool.split('-').all(a, isIP(a.trim())))"
                      - message: pool must lie inside subnet
                        rule: "!has(self.subnet) || !isCIDR(self.subnet) || (self.pool.contains('/') ? (!isCIDR(self.pool) || (cidr(self.subnet).containsIP(cidr(self.pool).ip()) && cidr(self.pool).prefixLength() >= cidr(self.subnet).prefixLength())) : self.pool.split('-').all(a, !isIP(a.trim()) || cidr(self.subnet).containsIP(a.trim())))"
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
                        rule: "!has(self.subnet) || !has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || cidr(self.subnet).containsIP(self.gateway) || cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)"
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
                - message: "pool and subnet duplicate v4pool or v6pool: keep one of the two"
                  rule: "!has(self.pool) || !has(self.subnet) || !(self.subnet.contains(':') ? has(self.v6pool) : has(self.v4pool))"
                - message: "at least one pool must be specified: v4pool, v6pool, v4pools or v6pools"
                  rule: >-
                    has(self.pool) || has(self.v4pool) || has(self.v6pool) || (has(self.v4pools) &&
                    size(self.v4pools) > 0) || (has(self.v6pools) && size(self.v6pools) > 0)
              maxAddressesPerNamespace:
                description: |-
                  Maximum number of addresses that one namespace can hold from this group, in each IP family. A shared address
                  counts once. Lowering the limit takes no address away. Default: no limit.
                maximum: 1000000.0
                minimum: 1.0
                type: integer
              namespaceDefault:
                description: >-
                  Make this group the default for its namespaces if several groups serve the same
                  namespace.
                type: boolean
              namespaceSelector:
                description: |-
                  Selects namespaces by label. The result is the same as listing the matching namespaces in `namespaces`, and adds
                  to that list.
                properties:
                  matchExpressions:
                    description: Additional requirements that the labels must all meet.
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
                          description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
                    description: Labels that a namespace must have, each with this value.
                    maxProperties: 32
                    type: object
                type: object
                x-kubernetes-validations:
                - message: >-
                    namespaceSelector must name a label in matchLabels or matchExpressions; to open
                    the group to all namespaces, remove it
                  rule: >-
                    (has(self.matchLabels) && size(self.matchLabels) > 0) ||
                    (has(self.matchExpressions) && size(self.matchExpressions) > 0)
              namespaces:
                description: Namespaces whose Services use this group by default.
                items:
                  maxLength: 63
                  pattern: ^[a-z0-9]([-a-z0-9]*[a-z0-9])?$
                  type: string
                maxItems: 1024
                type: array
              netbox:
                description: Addresses assigned by NetBox (purelb.io/v1).
                properties:
                  aggregation:
                    description: "Prefix to advertise for routed IPv4 VIPs: `default` (the single address) or a length such as `/24`."
                    maxLength: 7
                    pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))?$
                    type: string
                  tenant:
                    description: Slug of the tenant whose reserved addresses are assigned.
                    maxLength: 100
                    minLength: 1
                    type: string
                  url:
                    description: Base URL, up to and including the slash before `api/`.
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
                description: >-
                  Selects the nodes that may announce this group's VIPs. If unset or empty, all
                  nodes may.
                properties:
                  matchExpressions:
                    description: Additional requirements that the labels must all meet.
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
                          description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
                  Expose the node's own ports, such as SSH, and node ports on this group's VIPs. Default: false, so a VIP exposes
                  only its Services' ports.
                type: boolean
              order:
                description: |-
                  Makes this group available to Services that do not specify one. Groups are tried in ascending order until one
                  can serve the Service, and the `default` group is tried last. With `serviceSelector` or `namespaces`, this
                  orders the groups that match the same Service.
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
                  Preferred nodes for this group's local (layer 2) VIPs. The weights of all entries that match a node are added
                  up, and the nodes with the highest total rank first.
                items:
                  description: Nodes that are preferred to others.
                  properties:
                    preference:
                      description: Selects the preferred nodes by label.
                      properties:
                        matchExpressions:
                          description: Additional requirements that the labels must all meet.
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
                                description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
                      description: Weight of this preference, from 1 to 100.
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
                  Routed (BGP) VIPs in other subnets. Every node adds them to its dummy interface, and a routing daemon advertises
                  them.
                properties:
                  balancePools:
                    description: >-
                      Allocate from the pool with the fewest addresses in use, instead of the first
                      pool with a free address.
                    type: boolean
                  multiPool:
                    description: Give each Service one address from every pool instead of a single address.
                    type: boolean
                  v4pool:
                    description: One IPv4 pool, used after the pools in v4pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                          `auto`. If unset, each VIP gets a host route.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                          default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                          any host on the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                          assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                          nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: |-
                          The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                          `auto`, it is detected from the nodes' interface.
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
                      description: An address range and its subnet.
                      properties:
                        aggregation:
                          description: |-
                            Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                            `auto`. If unset, each VIP gets a host route.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                            default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                            any host on the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                            assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                            nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: |-
                            The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                            `auto`, it is detected from the nodes' interface.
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
                    description: One IPv6 pool, used after the pools in v6pools.
                    properties:
                      aggregation:
                        description: |-
                          Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                          `auto`. If unset, each VIP gets a host route.
                        maxLength: 7
                        pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                        type: string
                      gateway:
                        description: |-
                          Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                          default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                          any host on the link.
                        maxLength: 45
                        type: string
                      pool:
                        description: |-
                          An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                          assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                          nodes' IPv6 prefix.
                        maxLength: 96
                        type: string
                      subnet:
                        description: |-
                          The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                          `auto`, it is detected from the nodes' interface.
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
                      description: An address range and its subnet.
                      properties:
                        aggregation:
                          description: |-
                            Prefix to advertise for routed VIPs: a length such as `/28`, or `default` for the whole `subnet` unless that is
                            `auto`. If unset, each VIP gets a host route.
                          maxLength: 7
                          pattern: ^(default|/([89]|[1-9][0-9]|1[01][0-9]|12[0-8]))$
                          type: string
                        gateway:
                          description: |-
                            Router in a local pool's subnet. Replies to clients behind this router go through it instead of the node's
                            default route. If unset, replies follow the node's routes. If the subnet is a single address, the router can be
                            any host on the link.
                          maxLength: 45
                          type: string
                        pool:
                          description: |-
                            An address range (192.168.1.10-192.168.1.99), a CIDR, or a single address. Reserved addresses in it are not
                            assigned. A local pool without a subnet can specify only the host part (`::1:0/112`), and then follows the
                            nodes' IPv6 prefix.
                          maxLength: 96
                          type: string
                        subnet:
                          description: |-
                            The subnet that contains the pool, as a CIDR. Several pools may share a subnet. If a local pool omits it or has
                            `auto`, it is detected from the nodes' interface.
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
              reservations:
                description: >-
                  Addresses that only certain Services get. For its Service, a reservation acts
                  like `purelb.io/addresses`.
                items:
                  description: Addresses for one Service.
                  properties:
                    addresses:
                      description: Addresses from this group's pools.
                      items:
                        maxLength: 96
                        type: string
                      maxItems: 16
                      type: array
                    service:
                      description: The Service, as NAMESPACE/NAME. It need not exist yet.
                      maxLength: 256
                      type: string
                  required:
                  - addresses
                  - service
                  type: object
                maxItems: 4096
                type: array
              routes:
                description: |-
                  BGP attributes for a `remote` group's routes. Each neighbor uses the first matching entry, and neighbors without
                  an entry do not receive the routes. If unset, all neighbors receive them, without attributes.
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
                  Selects the Services that use this group by default, such as a Gateway's Services. Takes precedence over
                  `namespaces`. If the group also lists or selects namespaces, only Services in those namespaces are selected.
                properties:
                  matchExpressions:
                    description: Additional requirements that the labels must all meet.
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
                          description: At least one value for `In` and `NotIn`. Must be empty for other operators.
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
            - message: local.pool and local.subnet must be set together
              rule: "!has(self.local) || has(self.local.pool) == has(self.local.subnet)"
            - message: "routes needs remote: only remote pools are advertised to routers"
              rule: "!has(self.routes) || has(self.remote)"
            - message: exactly one of local, remote, or external must be specified
              rule: "(has(self.netbox) && !has(self.local) && !has(self.remote) && !has(self.external)) || (has(self.local) ? 1 : 0) + (has(self.remote) ? 1 : 0) + (has(self.external) ? 1 : 0) == 1"
            - message: >-
                enforceNamespaces requires a non-empty namespaces list, otherwise it silently
                enforces nothing. A namespaceSelector can replace the list
              rule: "!has(self.enforceNamespaces) || !self.enforceNamespaces || has(self.namespaceSelector) || (has(self.namespaces) && size(self.namespaces) > 0)"
            - message: >-
                namespaceDefault requires a non-empty namespaces list, otherwise it defaults
                nothing. A namespaceSelector can replace the list
              rule: "!has(self.namespaceDefault) || !self.namespaceDefault || has(self.namespaceSelector) || (has(self.namespaces) && size(self.namespaces) > 0)"
          status:
            description: >-
              The group's address usage. If the group was rejected, only the reason is
              reported.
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
                description: |-
                  The namespaces from spec.namespaces, and the first 1,024 that spec.namespaceSelector selects, whether or not
                  this group is their default.
                items:
                  type: string
                type: array
              conditions:
                description: |-
                  `Ready`: the group assigns addresses, and nodes can announce them. `AddressesLeftOut`: some addresses in its
                  ranges are never assigned. `ForeignHosts`: hosts outside the cluster use so many of its addresses that not all
                  affected Services are reassigned. `AddressesOutside`: Services keep addresses that are no longer in its ranges.
                  `RemoteInSubnet`: nodes have an interface in this remote group's subnet. `NoRoutingDaemon`: its addresses are
                  routed, but no agent has found a routing daemon. `NoNodeSelected`: its `nodeSelector` selects no node.
                  `ReservationsUnmet`: a reservation is invalid, or another Service still has its address.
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
              detected:
                description: Detected node subnets, for pools that do not specify a subnet.
                properties:
                  oldPrefixes:
                    description: The previous eight prefixes, newest first.
                    items:
                      description: An IPv6 prefix that was replaced.
                      properties:
                        prefix:
                          description: The prefix.
                          type: string
                        until:
                          description: >-
                            Services keep their addresses in this prefix until this time. Absent once it
                            has passed.
                          format: date-time
                          type: string
                      required:
                      - prefix
                      type: object
                    type: array
                  prefix:
                    description: The IPv6 prefix for pools that specify only the host part.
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
                  Why addresses aren't assigned or announced, or why routers may learn wrong
                  routes. Absent if nothing is wrong.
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
