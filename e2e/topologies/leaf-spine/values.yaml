lbnodeagent: {rackTunnel: true}
bird:
  enabled: true
  tolerations: [{operator: Exists}]
bgp:
  nodes:
    - name: rack1
      nodeSelector: {rack: "1"}
      localAS: 64601
      neighbors:
        - {address: 10.31.188.254, as: 64601, bfd: true, gracefulRestart: true}
        - {address: "fd00:10:31::188:254", as: 64601, bfd: true, gracefulRestart: true}
    - name: rack2
      nodeSelector: {rack: "2"}
      localAS: 64602
      neighbors:
        - {address: 10.31.189.254, as: 64602, bfd: true, gracefulRestart: true}
        - {address: "fd00:10:31:1::189:254", as: 64602, bfd: true, gracefulRestart: true}
