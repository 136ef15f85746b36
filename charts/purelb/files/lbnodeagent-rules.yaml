# Alerts about announcements, in Prometheus' own format. charts/monitoring/rules-test.yaml tests them. The label cluster separates the series of
# several clusters in one Prometheus. Series without it count as one cluster.
groups:
  - name: purelb-lbnodeagent
    rules:
      - alert: PureLBAddressNotAnnounced
        expr: >-
          sum by (cluster) (max by (cluster, pool) (purelb_address_pool_addresses_in_use))
          > (count by (cluster) (count by (cluster, ip) (purelb_lbnodeagent_announced))
          or 0 * sum by (cluster) (purelb_address_pool_addresses_in_use))
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'No node announces the address of at least one Service'
          description: 'Run kubectl describe service NAME: the condition purelb.io/Announced gives the reason. A Service with externalTrafficPolicy Local and no ready Pod is not announced.'
      - alert: PureLBNotAdvertised
        expr: sum by (cluster, instance, cause) (purelb_lbnodeagent_not_advertised) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The routing daemon of {{ $labels.instance }} does not advertise {{ $value }} addresses ({{ $labels.cause }})'
          description: 'Run kubectl describe service NAME: the event NotAdvertised gives the reason.'
      - alert: PureLBBGPSessionDown
        expr: min by (cluster, instance, neighbor) (purelb_lbnodeagent_bgp_session_up) == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'The BGP session of {{ $labels.instance }} with {{ $labels.neighbor }} is down'
          description: 'Run kubectl describe lbnode NODE -n purelb: it has the last error of the session. Check the router. Traffic still arrives through the other sessions, if there are any.'
      - alert: PureLBConfigurationProblem
        expr: sum by (cluster) (purelb_lbnodeagent_configuration_problem) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} nodes have no valid LBNodeAgent'
          description: 'Run kubectl get lbnodes -A: the column PROBLEM says what to correct. Until then the nodes use their last valid configuration.'
      - alert: PureLBNodeProblem
        expr: sum by (cluster, kind) (purelb_lbnodeagent_problem{kind!="configuration"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value }} nodes have a problem with {{ $labels.kind }}'
          description: 'Run kubectl get lbnodes -A: the column PROBLEM says which nodes are affected and what to do. kube-proxy: it does not work, so clients may get no answer from these nodes. ipvs: strictARP is off, so these nodes answer ARP for addresses of other nodes. closed-port: UDP port 7935 is blocked between nodes, so failover can be slow. open-ports: daemons of these nodes, such as SSH, answer on addresses of Services.'
      - alert: PureLBFlapping
        expr: sum by (cluster, instance) (increase(purelb_lbnodeagent_election_losses_total[15m])) > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} keeps losing addresses to other nodes'
          description: 'Check the network connection of this node and of the nodes next to it.'
      - alert: PureLBSplitMembership
        expr: max by (cluster) (purelb_election_member_count) != min by (cluster) (purelb_election_member_count)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'The node agents disagree about which nodes are members'
          description: 'Open the ports 7934 (TCP and UDP) and 7935 (UDP) between all nodes. Until then one address can be on two nodes.'
      - alert: PureLBApiErrors
        expr: sum by (cluster, instance) (rate(purelb_k8s_client_update_errors_total[10m])) > 0.01
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Requests of {{ $labels.instance }} to the API server fail'
          description: 'Check the log of this program for the failed requests. If they are forbidden, compare its roles with those of the chart.'
