bird: {enabled: true}
bgp:
  localAS: 64515
  neighbors:
    - {address: 10.31.254.251, as: 64512}
    - {address: "fd00:10:31::254:251", as: 64512}
  communities: ["64515:100", "64515:1:2"]
