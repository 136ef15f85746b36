# Alerts about addresses, in Prometheus' own format. charts/monitoring/rules-test.yaml tests them. The label cluster separates the series of
# several clusters in one Prometheus. Series without it count as one cluster. The chart writes the namespace of its release into the label
# namespace, by which an AlertmanagerConfig receives alerts.
groups:
  - name: purelb-allocator
    rules:
      - alert: PureLBServiceDown
        # It has the namespace of the Service, so that it reaches the Service's team. A changed reason does not restart the wait.
        expr: >-
          max by (cluster, namespace, service, family) (
            label_replace(label_replace(purelb_allocator_service_down > 0,
              "namespace", "$1", "service_namespace", "(.+)"), "service", "$1", "service_name", "(.+)")
          )
        for: 2m
        # The series is missing while another allocator takes over.
        keep_firing_for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'Service {{ $labels.namespace }}/{{ $labels.service }} has ready Pods, but no working {{ with $labels.family }}{{ . }} {{ end }}VIP'
          description: 'Run kubectl purelb explain {{ $labels.service }} -n {{ $labels.namespace }}, or kubectl describe service: it gives the cause.'
      - alert: PureLBServicesUnreachable
        # A team causes NoAddress and NoEndpoint itself, and PureLBAddressConflict already pages for HeldByAnotherHost.
        expr: >-
          count by (cluster) (max by (cluster, service_namespace, service_name) (
            purelb_allocator_service_down{reason!~"NoAddress|NoEndpoint|HeldByAnotherHost"} > 0
          ))
        for: 2m
        keep_firing_for: 2m
        labels: {severity: critical, namespace: purelb}
        annotations:
          summary: '{{ $value }} Services are down because of the nodes or the network'
          description: 'Run kubectl purelb check: it names the Services and the cause, such as lost BGP sessions.'
      - alert: PureLBServicePending
        # It has the namespace of the Service, like PureLBServiceDown.
        expr: >-
          max by (cluster, namespace, service) (
            label_replace(label_replace(purelb_allocator_service_pending > 0,
              "namespace", "$1", "service_namespace", "(.+)"), "service", "$1", "service_name", "(.+)")
          )
        for: 15m
        keep_firing_for: 2m
        labels: {severity: warning}
        annotations:
          summary: 'Service {{ $labels.namespace }}/{{ $labels.service }} has been waiting for an address for 15 minutes'
          description: 'Run kubectl purelb explain {{ $labels.service }} -n {{ $labels.namespace }}, or kubectl describe service: it gives the cause.'
      - alert: PureLBPoolNearlyFull
        # A group with one address reserves it for one Service. The size is 0 if an external provider does not report it.
        expr: >-
          max by (cluster, pool, family) (purelb_address_pool_used / (purelb_address_pool_used + purelb_address_pool_free > 1)) > 0.9
          and on (cluster, pool) purelb_address_pool_size > 0
        for: 5m
        labels: {severity: warning, namespace: purelb}
        annotations:
          summary: 'Over 90 % of the {{ $labels.family }} addresses of ServiceGroup {{ $labels.pool }} are in use'
          description: 'Add a range to the ServiceGroup, or delete Services that are no longer needed.'
      - alert: PureLBServicesWaiting
        expr: max by (cluster) (purelb_allocator_services_waiting) > 0
        for: 15m
        labels: {severity: warning, namespace: purelb}
        annotations:
          summary: '{{ $value }} Services have been waiting for an address for 15 minutes'
          description: 'Run kubectl describe service NAME: the purelb.io/Allocated condition and the events give the reason.'
      - alert: PureLBServiceProblem
        expr: max by (cluster, reason) (purelb_allocator_service_problems) > 0
        for: 15m
        labels: {severity: warning, namespace: purelb}
        annotations:
          summary: '{{ $value }} Services do not have what they request ({{ $labels.reason }})'
          description: 'Run kubectl purelb check, or kubectl get events -A --field-selector type=Warning: they name the Services.'
      - alert: PureLBServiceGroupNotReady
        expr: max by (cluster, pool, reason) (purelb_allocator_servicegroup_not_ready) > 0
        for: 5m
        labels: {severity: warning, namespace: purelb}
        annotations:
          summary: 'ServiceGroup {{ $labels.pool }} does not work ({{ $labels.reason }})'
          description: 'Run kubectl describe servicegroup NAME -n purelb: the Ready condition says what to fix.'
      - alert: PureLBServiceGroupIgnored
        expr: count by (cluster) (purelb_servicegroups_out_of_scope) > 0
        for: 15m
        labels: {severity: warning, namespace: purelb}
        annotations:
          summary: '{{ $value }} ServiceGroups are in the wrong namespace'
          description: 'Run kubectl get servicegroups -A, and move them to the namespace of the allocator.'
      - alert: PureLBNoLeader
        # An allocator whose scrape fails may be the active one.
        expr: >-
          max by (cluster) (purelb_allocator_leading) < 1
          unless on (cluster) (up == 0 and on (cluster, job, instance) last_over_time(purelb_allocator_leading[1d]))
        for: 2m
        labels: {severity: critical, namespace: purelb}
        annotations:
          summary: 'No allocator is active: new Services get no address'
          description: 'Check the Pods of the allocator Deployment and the purelb-allocator Lease: one Pod must be running and hold the Lease.'
      - alert: PureLBAllocatorUnreachable
        # It is critical because the only allocator may be down, and because no outage is reported without its metrics.
        # A scrape that fails now and then keeps resetting PureLBNoLeader, so a failure counts here for longer than that alert waits.
        expr: >-
          (
            count by (cluster) (min_over_time(up[3m]) == 0 and on (cluster, job, instance) last_over_time(purelb_allocator_leading[1d]))
            unless on (cluster) purelb_allocator_leading > 0
          ) or on () absent(purelb_allocator_leading)
        for: 2m
        labels: {severity: critical, namespace: purelb}
        annotations:
          summary: 'Prometheus cannot scrape the allocator: it is down, or the scrape is misconfigured'
          description: 'Check the Pods of the allocator Deployment. If they are running, read the error on the Targets page of Prometheus: the scrape needs HTTPS and a token.'
      - alert: PureLBTwoLeaders
        expr: sum by (cluster) (purelb_allocator_leading) > 1
        for: 2m
        labels: {severity: critical, namespace: purelb}
        annotations:
          summary: 'Several allocators are active: two Services can get the same address'
          description: 'Check whether the cluster has a second installation, and remove it.'
