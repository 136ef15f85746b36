frr: {enabled: true}
bgp:
  localAS: 64515
  bfd: {interval: 100, multiplier: 3}
  neighbors:
    - &router {address: 10.31.254.251, as: 64512, bfd: true, passwordSecret: {name: bgp, key: routers}}
    - {<<: *router, address: 10.31.254.252}
    - {<<: *router, address: "fd00:10:31::254:251"}
    - {<<: *router, address: "fd00:10:31::254:252"}
