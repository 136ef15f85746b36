# When the alerts of the chart fire and when not: promtool test rules, run by charts/test.
rule_files: [allocator-rules.yaml, lbnodeagent-rules.yaml]
evaluation_interval: 1m
tests:
  - name: a Service that is down while the reason and the leader change, scraped by a ServiceMonitor
    interval: 1m
    input_series:
      - series: 'purelb_allocator_service_down{namespace="purelb", service="allocator-metrics", pod="a", service_namespace="shop", service_name="web", reason="NoAnswer"}'
        values: '_x5 1 stale'
      - series: 'purelb_allocator_service_down{namespace="purelb", service="allocator-metrics", pod="a", service_namespace="shop", service_name="web", reason="NoSession"}'
        values: '_x6 1x3 stale'
      - series: 'purelb_allocator_service_down{namespace="purelb", service="allocator-metrics", pod="b", service_namespace="shop", service_name="web", reason="NoSession"}'
        values: '_x11 1x3 stale'
    alert_rule_test:
      - {eval_time: 6m, alertname: PureLBServiceDown, exp_alerts: []}
      - eval_time: 7m
        alertname: PureLBServiceDown
        exp_alerts: &web-is-down
          - exp_labels: {severity: critical, namespace: shop, service: web}
            exp_annotations:
              summary: 'Service shop/web has ready Pods, but no working VIP'
              description: 'Run kubectl purelb explain web -n shop, or kubectl describe service: it gives the cause.'
      - {eval_time: 10m, alertname: PureLBServiceDown, exp_alerts: *web-is-down}
      - {eval_time: 12m, alertname: PureLBServiceDown, exp_alerts: *web-is-down}
      - {eval_time: 18m, alertname: PureLBServiceDown, exp_alerts: []}

  - name: a Service that is down twice for a minute
    interval: 1m
    input_series:
      - {series: 'purelb_allocator_service_down{service_namespace="shop", service_name="web", reason="NoAgent"}', values: '_x3 1 1 stale 1 1 stale'}
    promql_expr_test:
      - {expr: 'count(count_over_time(ALERTS{alertname="PureLBServiceDown", alertstate="pending"}[15m]))', eval_time: 15m, exp_samples: [{value: 1}]}
      - {expr: 'count_over_time(ALERTS{alertname="PureLBServiceDown", alertstate="firing"}[15m])', eval_time: 15m, exp_samples: []}

  - name: the platform is paged once, and only for outages that no other alert or team covers
    interval: 1m
    input_series:
      - {series: 'purelb_allocator_service_down{service_namespace="shop", service_name="own", reason="NoAddress"}', values: '1x20'}
      - {series: 'purelb_allocator_service_down{service_namespace="shop", service_name="taken", reason="HeldByAnotherHost"}', values: '1x20'}
      - {series: 'purelb_allocator_service_down{service_namespace="shop", service_name="web", reason="NoSession"}', values: '_x10 1x10'}
      - {series: 'purelb_allocator_service_down{service_namespace="hr", service_name="web", reason="NoSession", family="IPv4"}', values: '_x10 1x10'}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertname="PureLBServiceDown", alertstate="firing", namespace="hr", family="IPv4"})', eval_time: 15m, exp_samples: [{value: 1}]}
    alert_rule_test:
      - {eval_time: 9m, alertname: PureLBServicesUnreachable, exp_alerts: []}
      - eval_time: 15m
        alertname: PureLBServicesUnreachable
        exp_alerts:
          - exp_labels: {severity: critical, namespace: purelb}
            exp_annotations:
              summary: '2 Services are down because of the nodes or the network'
              description: 'Run kubectl purelb check: it names the Services and the cause, such as lost BGP sessions.'

  - name: a team hears of its pending Service
    interval: 1m
    input_series:
      - {series: 'purelb_allocator_service_pending{namespace="purelb", service_namespace="shop", service_name="third"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 10m, alertname: PureLBServicePending, exp_alerts: []}
      - eval_time: 20m
        alertname: PureLBServicePending
        exp_alerts:
          - exp_labels: {severity: warning, namespace: shop, service: third}
            exp_annotations:
              summary: 'Service shop/third has been waiting for an address for 15 minutes'
              description: 'Run kubectl purelb explain third -n shop, or kubectl describe service: it gives the cause.'

  - name: scrapes that have never worked are no missing leader
    interval: 1m
    input_series:
      - {series: 'up{job="pods", instance="a"}', values: '0x10'}
    alert_rule_test:
      - {eval_time: 5m, alertname: PureLBNoLeader, exp_alerts: []}
      - eval_time: 5m
        alertname: PureLBAllocatorUnreachable
        exp_alerts: &allocator-is-unreachable
          - exp_labels: {severity: critical, namespace: purelb}
            exp_annotations:
              summary: 'Prometheus cannot scrape the allocator: it is down, or the scrape is misconfigured'
              description: 'Check the Pods of the allocator Deployment. If they are running, read the error on the Targets page of Prometheus: the scrape needs HTTPS and a token.'

  - name: a failed scrape of the leader is no missing leader, and ends when another one leads
    interval: 1m
    input_series:
      - {series: 'up{job="pods", instance="a"}', values: '1x5 0x20'}
      - {series: 'purelb_allocator_leading{job="pods", instance="a"}', values: '1x5 stale'}
      - {series: 'purelb_allocator_leading{job="pods", instance="b"}', values: '0x15 1x10'}
    alert_rule_test:
      - {eval_time: 12m, alertname: PureLBNoLeader, exp_alerts: []}
      - {eval_time: 12m, alertname: PureLBAllocatorUnreachable, exp_alerts: *allocator-is-unreachable}
      - {eval_time: 20m, alertname: PureLBAllocatorUnreachable, exp_alerts: []}

  - name: a missing leader is reported while a scrape fails now and then
    interval: 1m
    input_series:
      - {series: 'up{job="pods", instance="a"}', values: '1 0 1 0 1 0 1 0 1 0 1'}
      - {series: 'purelb_allocator_leading{job="pods", instance="a"}', values: '0 stale 0 stale 0 stale 0 stale 0 stale 0'}
    alert_rule_test:
      - {eval_time: 10m, alertname: PureLBAllocatorUnreachable, exp_alerts: *allocator-is-unreachable}

  - name: a pool of ten with nine addresses in use is not nearly full, one with ten is
    interval: 1m
    input_series:
      - {series: 'purelb_address_pool_size{pool="lan"}', values: '266x30'}
      - {series: 'purelb_address_pool_used{pool="lan", family="IPv4"}', values: '9x10 10x20'}
      - {series: 'purelb_address_pool_free{pool="lan", family="IPv4"}', values: '1x10 0x20'}
      - {series: 'purelb_address_pool_used{pool="lan", family="IPv6"}', values: '0x30'}
      - {series: 'purelb_address_pool_free{pool="lan", family="IPv6"}', values: '256x30'}
      - {series: 'purelb_address_pool_size{pool="reserved"}', values: '2x30'}
      - {series: 'purelb_address_pool_used{pool="reserved", family="IPv4"}', values: '1x30'}
      - {series: 'purelb_address_pool_free{pool="reserved", family="IPv4"}', values: '0x30'}
      - {series: 'purelb_address_pool_used{pool="reserved", family="IPv6"}', values: '1x30'}
      - {series: 'purelb_address_pool_free{pool="reserved", family="IPv6"}', values: '0x30'}
      - {series: 'purelb_address_pool_size{pool="empty"}', values: '0x30'}
      - {series: 'purelb_address_pool_used{pool="empty", family="IPv4"}', values: '0x30'}
      - {series: 'purelb_address_pool_free{pool="empty", family="IPv4"}', values: '0x30'}
      - {series: 'purelb_address_pool_size{pool="external"}', values: '0x30'}
      - {series: 'purelb_address_pool_used{pool="external", family="IPv4"}', values: '5x30'}
      - {series: 'purelb_address_pool_free{pool="external", family="IPv4"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 10m, alertname: PureLBPoolNearlyFull, exp_alerts: []}
      - eval_time: 20m
        alertname: PureLBPoolNearlyFull
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb, pool: lan, family: IPv4}
            exp_annotations:
              summary: 'Over 90 % of the IPv4 addresses of ServiceGroup lan are in use'
              description: 'Add a range to the ServiceGroup, or delete Services that are no longer needed.'

  - name: a leader that goes without another to follow
    interval: 1m
    input_series:
      - {series: 'purelb_allocator_leading{pod="a"}', values: '1x5 0x20'}
      - {series: 'purelb_allocator_leading{pod="b"}', values: '0x25'}
    alert_rule_test:
      - {eval_time: 5m, alertname: PureLBNoLeader, exp_alerts: []}
      - eval_time: 10m
        alertname: PureLBNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, namespace: purelb}
            exp_annotations:
              summary: 'No allocator is active: new Services get no address'
              description: 'Check the Pods of the allocator Deployment and the purelb-allocator Lease: one Pod must be running and hold the Lease.'
      - {eval_time: 10m, alertname: PureLBTwoLeaders, exp_alerts: []}

  - name: two leaders
    interval: 1m
    input_series:
      - {series: 'purelb_allocator_leading{pod="a"}', values: '1x10'}
      - {series: 'purelb_allocator_leading{pod="b"}', values: '1x10'}
    alert_rule_test:
      - eval_time: 5m
        alertname: PureLBTwoLeaders
        exp_alerts:
          - exp_labels: {severity: critical, namespace: purelb}
            exp_annotations:
              summary: 'Several allocators are active: two Services can get the same address'
              description: 'Check whether the cluster has a second installation, and remove it.'

  - name: Services that wait
    interval: 1m
    input_series:
      - {series: 'purelb_allocator_services_waiting{pod="a"}', values: '3x30'}
    alert_rule_test:
      - {eval_time: 10m, alertname: PureLBServicesWaiting, exp_alerts: []}
      - eval_time: 20m
        alertname: PureLBServicesWaiting
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb}
            exp_annotations:
              summary: '3 Services have been waiting for an address for 15 minutes'
              description: 'Run kubectl describe service NAME: the purelb.io/Allocated condition and the events give the reason.'

  - name: an address that nobody announces, and one that moved
    interval: 1m
    input_series:
      - {series: 'purelb_allocator_addresses_unannounced{reason="NoSubnet"}', values: '_x10 1x20'}
      - {series: 'purelb_allocator_addresses_unannounced{reason="LinkDown"}', values: '_x8 1x2 stale'}
    alert_rule_test:
      - {eval_time: 10m, alertname: PureLBAddressNotAnnounced, exp_alerts: []}
      - eval_time: 25m
        alertname: PureLBAddressNotAnnounced
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb, reason: NoSubnet}
            exp_annotations:
              summary: 'No node announces 1 VIPs (NoSubnet)'
              description: 'Run kubectl describe service NAME: the purelb.io/Announced condition gives the reason. A Service with externalTrafficPolicy Local and no ready Pod is not announced.'

  - name: a node whose sessions are down, one whose filters are wrong for a moment, and one that is well
    interval: 1m
    input_series:
      - {series: 'purelb_lbnodeagent_not_advertised{instance="w1", cause="no-session"}', values: '0x10 3x20'}
      - {series: 'purelb_lbnodeagent_not_advertised{instance="w1", cause="not-exported"}', values: '0x30'}
      - {series: 'purelb_lbnodeagent_not_advertised{instance="w2", cause="not-exported"}', values: '0x10 3x2 0x18'}
      - {series: 'purelb_lbnodeagent_not_advertised{instance="w3", cause="no-answer"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 12m, alertname: PureLBNotAdvertised, exp_alerts: []}
      - eval_time: 20m
        alertname: PureLBNotAdvertised
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb, instance: w1, cause: no-session}
            exp_annotations:
              summary: 'The routing daemon of w1 does not advertise 3 addresses (no-session)'
              description: 'Run kubectl describe service NAME: the NotAdvertised event gives the reason.'

  - name: a node with one session of two, and one whose session was down for two minutes
    interval: 1m
    input_series:
      - {series: 'purelb_lbnodeagent_bgp_session_up{instance="w1", neighbor="10.0.0.1"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_bgp_session_up{instance="w1", neighbor="10.0.0.2"}', values: '1x10 0x20'}
      - {series: 'purelb_lbnodeagent_bgp_session_up{instance="w2", neighbor="10.0.0.1"}', values: '1x10 0x2 1x20'}
    alert_rule_test:
      - {eval_time: 13m, alertname: PureLBBGPSessionDown, exp_alerts: []}
      - eval_time: 18m
        alertname: PureLBBGPSessionDown
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb, instance: w1, neighbor: 10.0.0.2}
            exp_annotations:
              summary: 'The BGP session of w1 with 10.0.0.2 is down'
              description: 'Run kubectl describe lbnode NODE -n purelb: it has the last error of the session. Check the router. Traffic still arrives through the other sessions, if there are any.'

  - name: nodes whose LBNodeAgent cannot be used, and one where that lasted for a minute
    interval: 1m
    input_series:
      - {series: 'purelb_lbnodeagent_configuration_problem{instance="w1"}', values: '0x10 1x20'}
      - {series: 'purelb_lbnodeagent_configuration_problem{instance="w2"}', values: '1 0x9 1x20'}
      - {series: 'purelb_lbnodeagent_configuration_problem{instance="w3"}', values: '0x30'}
    alert_rule_test:
      - {eval_time: 8m, alertname: PureLBConfigurationProblem, exp_alerts: []}
      - eval_time: 20m
        alertname: PureLBConfigurationProblem
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb}
            exp_annotations:
              summary: '2 nodes have no valid LBNodeAgent'
              description: 'Run kubectl get lbnodes -A: the PROBLEM column says what to fix. Until then the nodes use their last valid configuration.'

  - name: a node without a kube-proxy, and one with a configuration of which another alert tells
    interval: 1m
    input_series:
      - {series: 'purelb_lbnodeagent_node_problem{instance="w1", reason="KubeProxy"}', values: '0x10 1x20'}
      - {series: 'purelb_lbnodeagent_node_problem{instance="w2", reason="KubeProxy"}', values: '0x30'}
      - {series: 'purelb_lbnodeagent_node_problem{instance="w2", reason="Configuration"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_configuration_problem{instance="w1"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_configuration_problem{instance="w2"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 10m, alertname: PureLBNodeProblem, exp_alerts: []}
      - eval_time: 20m
        alertname: PureLBNodeProblem
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb, instance: w1, reason: KubeProxy}
            exp_annotations:
              summary: 'w1 has a problem (KubeProxy)'
              description: 'Run kubectl get lbnodes -A: the PROBLEM column gives the impact and the fix.'

  - name: a node that flaps, one that lost an election once, members that differ
    interval: 1m
    input_series:
      - {series: 'purelb_lbnodeagent_election_losses_total{instance="w1"}', values: '0+2x30'}
      - {series: 'purelb_lbnodeagent_election_pod_moves_total{instance="w1"}', values: '0x30'}
      - {series: 'purelb_lbnodeagent_election_losses_total{instance="w2"}', values: '0x10 1x20'}
      - {series: 'purelb_lbnodeagent_election_pod_moves_total{instance="w2"}', values: '0x30'}
      - {series: 'purelb_election_member_count{instance="w1"}', values: '2x10 1x20'}
      - {series: 'purelb_election_member_count{instance="w2"}', values: '2x30'}
    alert_rule_test:
      - eval_time: 25m
        alertname: PureLBFlapping
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb, instance: w1}
            exp_annotations:
              summary: 'w1 keeps losing addresses to other nodes'
              description: 'Check the network connection of this node and of the nodes next to it.'
      - {eval_time: 10m, alertname: PureLBSplitMembership, exp_alerts: []}
      - eval_time: 15m
        alertname: PureLBSplitMembership
        exp_alerts:
          - exp_labels: {severity: critical, namespace: purelb}
            exp_annotations:
              summary: 'The node agents disagree about which nodes are members'
              description: 'Open ports 7934 (TCP and UDP) and 7935 (UDP) between all nodes. Until then two nodes can announce the same VIP (split brain).'

  - name: an upgrade and a drain of three nodes with 200 addresses
    interval: 1m
    input_series:
      - {series: 'purelb_lbnodeagent_election_losses_total{instance="w1"}', values: '0x5 33 64x3 131x20'}
      - {series: 'purelb_lbnodeagent_election_pod_moves_total{instance="w1"}', values: '0x30'}
      - {series: 'purelb_election_member_count{instance="w1"}', values: '3x30'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertname="PureLBFlapping"}[30m])', eval_time: 30m, exp_samples: []}

  - name: VIPs follow their Pods on two nodes, one of which also flaps
    interval: 1m
    input_series:
      - {series: 'purelb_lbnodeagent_election_losses_total{instance="w1"}', values: '0+5x30'}
      - {series: 'purelb_lbnodeagent_election_pod_moves_total{instance="w1"}', values: '0+5x30'}
      - {series: 'purelb_lbnodeagent_election_losses_total{instance="w2"}', values: '0+5x30'}
      - {series: 'purelb_lbnodeagent_election_pod_moves_total{instance="w2"}', values: '0x9 5x9 10x10'}
    alert_rule_test:
      - eval_time: 25m
        alertname: PureLBFlapping
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb, instance: w2}
            exp_annotations:
              summary: 'w2 keeps losing addresses to other nodes'
              description: 'Check the network connection of this node and of the nodes next to it.'

  - name: an upgrade of twenty nodes, each of which takes some addresses back
    interval: 1m
    input_series:
      - {series: 'purelb_lbnodeagent_election_losses_total{instance="w1"}', values: '0x5 1+1x11 12x15'}
      - {series: 'purelb_lbnodeagent_election_pod_moves_total{instance="w1"}', values: '0x30'}
      - {series: 'purelb_election_member_count{instance="w1"}', values: '20x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w1", ip="10.0.0.1"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w1", ip="10.0.0.2"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w1", ip="10.0.0.3"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w1", ip="10.0.0.4"}', values: '1x30'}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertname="PureLBFlapping"}[30m])', eval_time: 30m, exp_samples: []}

  - name: one of twenty nodes loses all its addresses each minute
    interval: 1m
    input_series:
      - {series: 'purelb_lbnodeagent_election_losses_total{instance="w1"}', values: '0+4x30'}
      - {series: 'purelb_lbnodeagent_election_pod_moves_total{instance="w1"}', values: '0x30'}
      - {series: 'purelb_election_member_count{instance="w1"}', values: '20x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w2", ip="10.0.0.1"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w2", ip="10.0.0.2"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w2", ip="10.0.0.3"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w2", ip="10.0.0.4"}', values: '1x30'}
    alert_rule_test:
      - eval_time: 15m
        alertname: PureLBFlapping
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb, instance: w1}
            exp_annotations:
              summary: 'w1 keeps losing addresses to other nodes'
              description: 'Check the network connection of this node and of the nodes next to it.'

  - name: one of two nodes loses its only address each minute, and the other has many
    interval: 1m
    input_series:
      - {series: 'purelb_lbnodeagent_election_losses_total{instance="w1"}', values: '0+1x30'}
      - {series: 'purelb_lbnodeagent_election_pod_moves_total{instance="w1"}', values: '0x30'}
      - {series: 'purelb_election_member_count{instance="w1"}', values: '2x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w2", ip="10.0.0.1"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w2", ip="10.0.0.2"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w2", ip="10.0.0.3"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w2", ip="10.0.0.4"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{instance="w2", ip="10.0.0.5"}', values: '1x30'}
    alert_rule_test:
      - eval_time: 20m
        alertname: PureLBFlapping
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb, instance: w1}
            exp_annotations:
              summary: 'w1 keeps losing addresses to other nodes'
              description: 'Check the network connection of this node and of the nodes next to it.'

  - name: a role that was changed
    interval: 1m
    input_series:
      - {series: 'purelb_k8s_client_update_errors_total{instance="w1"}', values: '0+60x30'}
      - {series: 'purelb_k8s_client_update_errors_total{instance="w2"}', values: '4x30'}
    alert_rule_test:
      - eval_time: 25m
        alertname: PureLBApiErrors
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb, instance: w1}
            exp_annotations:
              summary: 'Requests from w1 to the API server are failing'
              description: 'Check the component logs for the failed requests. If they are forbidden, compare its roles with those in the chart.'

  - name: two healthy clusters in one Prometheus
    interval: 1m
    input_series:
      - {series: 'purelb_allocator_leading{cluster="a", pod="a1"}', values: '1x30'}
      - {series: 'purelb_allocator_leading{cluster="a", pod="a2"}', values: '0x30'}
      - {series: 'purelb_allocator_leading{cluster="b", pod="b1"}', values: '1x30'}
      - {series: 'purelb_election_member_count{cluster="a", instance="a1"}', values: '3x30'}
      - {series: 'purelb_election_member_count{cluster="b", instance="b1"}', values: '5x30'}
      - {series: 'purelb_address_pool_addresses_in_use{cluster="a", pool="lan"}', values: '1x30'}
      - {series: 'purelb_address_pool_addresses_in_use{cluster="b", pool="lan"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{cluster="a", ip="10.0.0.1", node="w1"}', values: '1x30'}
      - {series: 'purelb_lbnodeagent_announced{cluster="b", ip="10.0.0.1", node="w1"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 20m, alertname: PureLBTwoLeaders, exp_alerts: []}
      - {eval_time: 20m, alertname: PureLBNoLeader, exp_alerts: []}
      - {eval_time: 20m, alertname: PureLBSplitMembership, exp_alerts: []}
      - {eval_time: 20m, alertname: PureLBAddressNotAnnounced, exp_alerts: []}

  - name: of two clusters one is without a leader, and nobody announces its addresses
    interval: 1m
    input_series:
      - {series: 'purelb_allocator_leading{cluster="a", pod="a1"}', values: '1x30'}
      - {series: 'purelb_allocator_leading{cluster="b", pod="b1"}', values: '0x30'}
      - {series: 'purelb_allocator_addresses_unannounced{cluster="b", reason="NoAgent"}', values: '2x30'}
    alert_rule_test:
      - eval_time: 20m
        alertname: PureLBNoLeader
        exp_alerts:
          - exp_labels: {severity: critical, namespace: purelb, cluster: b}
            exp_annotations:
              summary: 'No allocator is active: new Services get no address'
              description: 'Check the Pods of the allocator Deployment and the purelb-allocator Lease: one Pod must be running and hold the Lease.'
      - eval_time: 20m
        alertname: PureLBAddressNotAnnounced
        exp_alerts:
          - exp_labels: {severity: warning, namespace: purelb, cluster: b, reason: NoAgent}
            exp_annotations:
              summary: 'No node announces 2 VIPs (NoAgent)'
              description: 'Run kubectl describe service NAME: the purelb.io/Announced condition gives the reason. A Service with externalTrafficPolicy Local and no ready Pod is not announced.'

  - name: an upgrade in which an agent and the allocator are away for over a minute
    interval: 1m
    input_series:
      - {series: 'purelb_allocator_leading{pod="a"}', values: '1x4 0 0 1x10'}
      - {series: 'purelb_allocator_agent_down{node="w1"}', values: '_x3 1x3 stale'}
      - {series: 'purelb_allocator_agents_partitioned', values: '0x4 2 2 0x10'}
      - {series: 'purelb_allocator_servicegroup_not_ready{pool="lan", reason="NoAgent"}', values: '_x3 1x3 stale'}
    promql_expr_test:
      - {expr: 'count(count_over_time(ALERTS{alertstate="pending"}[15m]))', eval_time: 15m, exp_samples: [{value: 4}]}
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[15m])', eval_time: 15m, exp_samples: []}
