---
# Source: purelb/templates/allocator.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: lb
      app.kubernetes.io/instance: purelb
      app.kubernetes.io/component: allocator
---
# Source: purelb/templates/allocator.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
---
# Source: purelb/templates/lbnodeagent.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: lbnodeagent
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
---
# Source: purelb/templates/metrics.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: purelb-metrics
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
automountServiceAccountToken: false
---
# Source: purelb/templates/memberlist.yaml
apiVersion: v1
kind: Secret
metadata:
  name: purelb-memberlist
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
  annotations:
    # Agents cannot start without this Secret, so Helm keeps it when the value is removed.
    helm.sh/resource-policy: keep
type: Opaque
data:
  secretkey: MDEyMzQ1Njc4OWFiY2RlZg==
  secondarykey: ZmVkY2JhOTg3NjU0MzIxMA==
---
# Source: purelb/templates/metrics.yaml
# The monitors' token, which Kubernetes fills in. A PodMonitor can only take a token from a Secret.
apiVersion: v1
kind: Secret
metadata:
  name: purelb-metrics
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
  annotations:
    kubernetes.io/service-account.name: purelb-metrics
type: kubernetes.io/service-account-token
---
# Source: purelb/templates/extra-objects.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: 'purelb-map'
---
# Source: purelb/templates/metrics.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: purelb-dashboard
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    grafana_dashboard: "1"
data:
  purelb.json: |
    {
      "title": "PureLB",
      "uid": "purelb",
      "tags": [
        "purelb",
        "kubernetes"
      ],
      "timezone": "browser",
      "schemaVersion": 39,
      "version": 1,
      "refresh": "30s",
      "time": {
        "from": "now-6h",
        "to": "now"
      },
      "templating": {
        "list": [
          {
            "name": "datasource",
            "label": "Prometheus",
            "type": "datasource",
            "query": "prometheus"
          },
          {
            "name": "service",
            "label": "Service",
            "type": "query",
            "datasource": {
              "type": "prometheus",
              "uid": "${datasource}"
            },
            "query": "label_values(purelb_service_received_bytes_total, service)",
            "refresh": 2,
            "sort": 1
          }
        ]
      },
      "panels": [
        {
          "id": 1,
          "type": "stat",
          "title": "Active allocators",
          "description": "Exactly one must be active.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 0,
            "y": 0,
            "w": 4,
            "h": 4
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short",
              "min": 0,
              "thresholds": {
                "mode": "absolute",
                "steps": [
                  {
                    "color": "red",
                    "value": null
                  },
                  {
                    "color": "green",
                    "value": 1
                  },
                  {
                    "color": "red",
                    "value": 2
                  }
                ]
              }
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "sum(purelb_allocator_leading) or vector(0)",
              "legendFormat": "",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "instant": true,
              "range": false
            }
          ]
        },
        {
          "id": 2,
          "type": "stat",
          "title": "Pending Services",
          "description": "Services without a VIP. Unknown without an active allocator.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 4,
            "y": 0,
            "w": 4,
            "h": 4
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short",
              "min": 0,
              "thresholds": {
                "mode": "absolute",
                "steps": [
                  {
                    "color": "text",
                    "value": null
                  },
                  {
                    "color": "green",
                    "value": 0
                  },
                  {
                    "color": "orange",
                    "value": 1
                  },
                  {
                    "color": "red",
                    "value": 10
                  }
                ]
              }
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "max(purelb_allocator_services_waiting and purelb_allocator_leading == 1)",
              "legendFormat": "",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "instant": true,
              "range": false
            }
          ]
        },
        {
          "id": 3,
          "type": "stat",
          "title": "VIPs in use",
          "description": "In all ServiceGroups.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 8,
            "y": 0,
            "w": 4,
            "h": 4
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short",
              "min": 0,
              "thresholds": {
                "mode": "absolute",
                "steps": [
                  {
                    "color": "text",
                    "value": null
                  }
                ]
              }
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "sum(max by (pool) (purelb_address_pool_addresses_in_use))",
              "legendFormat": "",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "instant": true,
              "range": false
            }
          ]
        },
        {
          "id": 4,
          "type": "stat",
          "title": "VIPs announced",
          "description": "By any node.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 12,
            "y": 0,
            "w": 4,
            "h": 4
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short",
              "min": 0,
              "thresholds": {
                "mode": "absolute",
                "steps": [
                  {
                    "color": "text",
                    "value": null
                  }
                ]
              }
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "count(count by (ip) (purelb_lbnodeagent_announced)) or vector(0)",
              "legendFormat": "",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "instant": true,
              "range": false
            }
          ]
        },
        {
          "id": 5,
          "type": "stat",
          "title": "Node agents",
          "description": "Agents that Prometheus reaches.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 16,
            "y": 0,
            "w": 4,
            "h": 4
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short",
              "min": 0,
              "thresholds": {
                "mode": "absolute",
                "steps": [
                  {
                    "color": "red",
                    "value": null
                  },
                  {
                    "color": "text",
                    "value": 1
                  }
                ]
              }
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "count(purelb_election_member_count) or vector(0)",
              "legendFormat": "",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "instant": true,
              "range": false
            }
          ]
        },
        {
          "id": 6,
          "type": "stat",
          "title": "Agents down or partitioned",
          "description": "Unknown without an active allocator.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 20,
            "y": 0,
            "w": 4,
            "h": 4
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short",
              "min": 0,
              "thresholds": {
                "mode": "absolute",
                "steps": [
                  {
                    "color": "text",
                    "value": null
                  },
                  {
                    "color": "green",
                    "value": 0
                  },
                  {
                    "color": "red",
                    "value": 1
                  }
                ]
              }
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "max(purelb_allocator_agents_partitioned and purelb_allocator_leading == 1) + (sum(purelb_allocator_agent_down) or vector(0))",
              "legendFormat": "",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "instant": true,
              "range": false
            }
          ]
        },
        {
          "id": 31,
          "type": "row",
          "title": "Services",
          "collapsed": false,
          "gridPos": {
            "x": 0,
            "y": 4,
            "w": 24,
            "h": 1
          },
          "panels": []
        },
        {
          "id": 21,
          "type": "timeseries",
          "title": "Failing Services",
          "description": "The share of TCP attempts that were refused, got no reply, or whose replies clients didn't acknowledge. Dropped scanners count too.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 0,
            "y": 5,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "percentunit",
              "min": 0
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "topk(10, sum by (service, port) (rate(purelb_service_connection_attempts_total{protocol=\"TCP\"}[$__rate_interval]) < rate(purelb_service_connections_answered_total{protocol=\"TCP\"}[$__rate_interval]) / 3 or clamp_min(rate(purelb_service_connection_attempts_total{protocol=\"TCP\"}[$__rate_interval]) - rate(purelb_service_connections_answered_total{protocol=\"TCP\"}[$__rate_interval]), 0)) / (sum by (service, port) (rate(purelb_service_connection_attempts_total{protocol=\"TCP\"}[$__rate_interval])) > 0) > 0.02)",
              "legendFormat": "{{service}}:{{port}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 16,
          "type": "timeseries",
          "title": "Busiest Services by connections",
          "description": "New connections and UDP flows per second.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 8,
            "y": 5,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "cps",
              "min": 0
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "topk(10, sum by (service) (rate(purelb_service_connection_attempts_total[$__rate_interval])))",
              "legendFormat": "{{service}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 17,
          "type": "timeseries",
          "title": "Busiest Services by bandwidth",
          "description": "Both directions together.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 16,
            "y": 5,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "bps",
              "min": 0
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "topk(10, 8 * sum by (service) (rate(purelb_service_received_bytes_total[$__rate_interval]) + rate(purelb_service_sent_bytes_total[$__rate_interval])))",
              "legendFormat": "{{service}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 20,
          "type": "timeseries",
          "title": "$service: failed connections",
          "description": "The share of TCP attempts that were refused, got no reply, or whose replies clients didn't acknowledge. Dropped scanners count too.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 0,
            "y": 13,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "percentunit",
              "min": 0
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "sum by (node) (rate(purelb_service_connection_attempts_total{service=\"$service\", protocol=\"TCP\"}[$__rate_interval]) < rate(purelb_service_connections_answered_total{service=\"$service\", protocol=\"TCP\"}[$__rate_interval]) / 3 or clamp_min(rate(purelb_service_connection_attempts_total{service=\"$service\", protocol=\"TCP\"}[$__rate_interval]) - rate(purelb_service_connections_answered_total{service=\"$service\", protocol=\"TCP\"}[$__rate_interval]), 0)) / (sum by (node) (rate(purelb_service_connection_attempts_total{service=\"$service\", protocol=\"TCP\"}[$__rate_interval])) > 0)",
              "legendFormat": "{{node}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 18,
          "type": "timeseries",
          "title": "$service: connections by node",
          "description": "Counted on the node that serves the connection.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 8,
            "y": 13,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "cps",
              "min": 0
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "sum by (node) (rate(purelb_service_connection_attempts_total{service=\"$service\"}[$__rate_interval]))",
              "legendFormat": "{{node}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 19,
          "type": "timeseries",
          "title": "$service: bandwidth by node",
          "description": "From and to clients.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 16,
            "y": 13,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "bps",
              "min": 0
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "8 * sum by (node) (rate(purelb_service_received_bytes_total{service=\"$service\"}[$__rate_interval]))",
              "legendFormat": "{{node}} in",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            },
            {
              "refId": "B",
              "expr": "8 * sum by (node) (rate(purelb_service_sent_bytes_total{service=\"$service\"}[$__rate_interval]))",
              "legendFormat": "{{node}} out",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 32,
          "type": "row",
          "title": "Failovers",
          "collapsed": false,
          "gridPos": {
            "x": 0,
            "y": 21,
            "w": 24,
            "h": 1
          },
          "panels": []
        },
        {
          "id": 22,
          "type": "timeseries",
          "title": "Failovers",
          "description": "VIPs that moved to another node. The causes silent and departed mean that the owner failed.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 0,
            "y": 22,
            "w": 6,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short",
              "min": 0
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "sum by (cause) (increase(purelb_lbnodeagent_takeovers_total[$__rate_interval]))",
              "legendFormat": "{{cause}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 23,
          "type": "timeseries",
          "title": "Failover time",
          "description": "The mean time from the owner's last reply until another node had the VIP.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 6,
            "y": 22,
            "w": 6,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "s",
              "min": 0,
              "custom": {
                "showPoints": "always"
              }
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "sum by (cause) (rate(purelb_lbnodeagent_takeover_seconds_sum[$__rate_interval])) / (sum by (cause) (rate(purelb_lbnodeagent_takeover_seconds_count[$__rate_interval])) > 0)",
              "legendFormat": "{{cause}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 10,
          "type": "timeseries",
          "title": "VIPs by node",
          "description": "A layer 2 VIP is on one node, and a routed VIP on several.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 12,
            "y": 22,
            "w": 6,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short"
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "count by (node) (purelb_lbnodeagent_announced)",
              "legendFormat": "{{node}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 24,
          "type": "timeseries",
          "title": "Node problems and IP conflicts",
          "description": "kubectl purelb check has the details.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 18,
            "y": 22,
            "w": 6,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short",
              "min": 0
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "sum by (reason) (purelb_lbnodeagent_node_problem) > 0",
              "legendFormat": "{{reason}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            },
            {
              "refId": "B",
              "expr": "sum(purelb_lbnodeagent_address_conflicts)",
              "legendFormat": "IP conflicts",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 33,
          "type": "row",
          "title": "BGP and DSR",
          "collapsed": false,
          "gridPos": {
            "x": 0,
            "y": 30,
            "w": 24,
            "h": 1
          },
          "panels": []
        },
        {
          "id": 25,
          "type": "timeseries",
          "title": "BGP sessions",
          "description": "Sessions of nodes that have routed VIPs.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 0,
            "y": 31,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short",
              "min": 0
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "sum by (neighbor) (purelb_lbnodeagent_bgp_session_up)",
              "legendFormat": "{{neighbor}} up",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            },
            {
              "refId": "B",
              "expr": "sum by (neighbor) (1 - purelb_lbnodeagent_bgp_session_up)",
              "legendFormat": "{{neighbor}} down",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 15,
          "type": "timeseries",
          "title": "Unadvertised routed VIPs",
          "description": "VIPs that a node's routing daemon doesn't advertise, by cause.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 8,
            "y": 31,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short"
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "sum by (instance, cause) (purelb_lbnodeagent_not_advertised)",
              "legendFormat": "{{instance}} {{cause}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 26,
          "type": "timeseries",
          "title": "DSR",
          "description": "Nodes by their state of direct server return.",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 16,
            "y": 31,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short",
              "min": 0
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "sum(purelb_lbnodeagent_forwarding)",
              "legendFormat": "on",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            },
            {
              "refId": "B",
              "expr": "sum(1 - purelb_lbnodeagent_forwarding)",
              "legendFormat": "off",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            },
            {
              "refId": "C",
              "expr": "sum(purelb_lbnodeagent_flow_table_full)",
              "legendFormat": "flow table full",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 34,
          "type": "row",
          "title": "Pools",
          "collapsed": false,
          "gridPos": {
            "x": 0,
            "y": 39,
            "w": 24,
            "h": 1
          },
          "panels": []
        },
        {
          "id": 7,
          "type": "bargauge",
          "title": "Pool usage",
          "description": "",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 0,
            "y": 40,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "percentunit",
              "min": 0,
              "max": 1,
              "thresholds": {
                "mode": "absolute",
                "steps": [
                  {
                    "color": "green",
                    "value": null
                  },
                  {
                    "color": "orange",
                    "value": 0.8
                  },
                  {
                    "color": "red",
                    "value": 0.9
                  }
                ]
              }
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "max by (pool) (purelb_address_pool_used / (purelb_address_pool_used + purelb_address_pool_free)) and on (pool) purelb_address_pool_size > 0",
              "legendFormat": "{{pool}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "instant": true,
              "range": false
            }
          ]
        },
        {
          "id": 8,
          "type": "timeseries",
          "title": "VIPs by pool",
          "description": "",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 8,
            "y": 40,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "short"
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "max by (pool) (purelb_address_pool_addresses_in_use)",
              "legendFormat": "{{pool}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 9,
          "type": "timeseries",
          "title": "Rejected VIP requests",
          "description": "",
          "datasource": {
            "type": "prometheus",
            "uid": "${datasource}"
          },
          "gridPos": {
            "x": 16,
            "y": 40,
            "w": 8,
            "h": 8
          },
          "fieldConfig": {
            "defaults": {
              "unit": "ops"
            },
            "overrides": []
          },
          "targets": [
            {
              "refId": "A",
              "expr": "sum by (pool, reason) (rate(purelb_address_pool_allocation_rejected_total[5m]))",
              "legendFormat": "{{pool}}: {{reason}}",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              }
            }
          ]
        },
        {
          "id": 35,
          "type": "row",
          "title": "Internals",
          "collapsed": true,
          "gridPos": {
            "x": 0,
            "y": 48,
            "w": 24,
            "h": 1
          },
          "panels": [
            {
              "id": 27,
              "type": "timeseries",
              "title": "Gossip members",
              "description": "All agents should see the same number.",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "gridPos": {
                "x": 0,
                "y": 49,
                "w": 12,
                "h": 8
              },
              "fieldConfig": {
                "defaults": {
                  "unit": "short",
                  "min": 0
                },
                "overrides": []
              },
              "targets": [
                {
                  "refId": "A",
                  "expr": "min(purelb_election_member_count)",
                  "legendFormat": "minimum",
                  "datasource": {
                    "type": "prometheus",
                    "uid": "${datasource}"
                  }
                },
                {
                  "refId": "B",
                  "expr": "max(purelb_election_member_count)",
                  "legendFormat": "maximum",
                  "datasource": {
                    "type": "prometheus",
                    "uid": "${datasource}"
                  }
                }
              ]
            },
            {
              "id": 14,
              "type": "timeseries",
              "title": "Failed API requests",
              "description": "",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "gridPos": {
                "x": 12,
                "y": 49,
                "w": 12,
                "h": 8
              },
              "fieldConfig": {
                "defaults": {
                  "unit": "ops"
                },
                "overrides": []
              },
              "targets": [
                {
                  "refId": "A",
                  "expr": "sum by (instance) (rate(purelb_k8s_client_update_errors_total[5m]))",
                  "legendFormat": "{{instance}}",
                  "datasource": {
                    "type": "prometheus",
                    "uid": "${datasource}"
                  }
                }
              ]
            },
            {
              "id": 11,
              "type": "timeseries",
              "title": "Elections won and lost",
              "description": "A dead node can't count its losses.",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "gridPos": {
                "x": 0,
                "y": 57,
                "w": 8,
                "h": 8
              },
              "fieldConfig": {
                "defaults": {
                  "unit": "ops"
                },
                "overrides": []
              },
              "targets": [
                {
                  "refId": "A",
                  "expr": "sum by (instance) (rate(purelb_lbnodeagent_election_wins_total[5m]))",
                  "legendFormat": "{{instance}} won",
                  "datasource": {
                    "type": "prometheus",
                    "uid": "${datasource}"
                  }
                },
                {
                  "refId": "B",
                  "expr": "sum by (instance) (rate(purelb_lbnodeagent_election_losses_total[5m]))",
                  "legendFormat": "{{instance}} lost",
                  "datasource": {
                    "type": "prometheus",
                    "uid": "${datasource}"
                  }
                }
              ]
            },
            {
              "id": 12,
              "type": "timeseries",
              "title": "VIPs added and removed",
              "description": "",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "gridPos": {
                "x": 8,
                "y": 57,
                "w": 8,
                "h": 8
              },
              "fieldConfig": {
                "defaults": {
                  "unit": "ops"
                },
                "overrides": []
              },
              "targets": [
                {
                  "refId": "A",
                  "expr": "sum by (instance) (rate(purelb_lbnodeagent_address_additions_total[5m]))",
                  "legendFormat": "{{instance}} added",
                  "datasource": {
                    "type": "prometheus",
                    "uid": "${datasource}"
                  }
                },
                {
                  "refId": "B",
                  "expr": "sum by (instance) (rate(purelb_lbnodeagent_address_withdrawals_total[5m]))",
                  "legendFormat": "{{instance}} removed",
                  "datasource": {
                    "type": "prometheus",
                    "uid": "${datasource}"
                  }
                }
              ]
            },
            {
              "id": 13,
              "type": "timeseries",
              "title": "ARP and NDP announcements",
              "description": "Gratuitous ARP and unsolicited neighbour advertisements.",
              "datasource": {
                "type": "prometheus",
                "uid": "${datasource}"
              },
              "gridPos": {
                "x": 16,
                "y": 57,
                "w": 8,
                "h": 8
              },
              "fieldConfig": {
                "defaults": {
                  "unit": "ops"
                },
                "overrides": []
              },
              "targets": [
                {
                  "refId": "A",
                  "expr": "sum(rate(purelb_lbnodeagent_garp_sent_total[5m]))",
                  "legendFormat": "ARP",
                  "datasource": {
                    "type": "prometheus",
                    "uid": "${datasource}"
                  }
                },
                {
                  "refId": "B",
                  "expr": "sum(rate(purelb_lbnodeagent_na_sent_total[5m]))",
                  "legendFormat": "NA",
                  "datasource": {
                    "type": "prometheus",
                    "uid": "${datasource}"
                  }
                },
                {
                  "refId": "C",
                  "expr": "sum(rate(purelb_lbnodeagent_garp_errors_total[5m]))",
                  "legendFormat": "ARP errors",
                  "datasource": {
                    "type": "prometheus",
                    "uid": "${datasource}"
                  }
                },
                {
                  "refId": "D",
                  "expr": "sum(rate(purelb_lbnodeagent_na_errors_total[5m]))",
                  "legendFormat": "NA errors",
                  "datasource": {
                    "type": "prometheus",
                    "uid": "${datasource}"
                  }
                }
              ]
            }
          ]
        }
      ]
    }
---
# Source: purelb/templates/allocator-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:allocator
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
rules:
  # Services that need an address. get: to read a Service again after another client has changed it.
  - apiGroups: [""]
    resources: [services]
    verbs: [get, list, watch]
  # To write the address and its owner in one request.
  - apiGroups: [""]
    resources: [services/status]
    verbs: [patch]
  # Addresses that no Service can get: those of nodes and their Pods, and the networks of cluster IPs.
  - apiGroups: [""]
    resources: [nodes]
    verbs: [list, watch]
  - apiGroups: [networking.k8s.io]
    resources: [servicecidrs]
    verbs: [list, watch]
  # The labels that namespaceSelector matches. get: to read a new Service's namespace, in case the watch lags.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get, list, watch]
  # The address pools. Those in other namespaces are ignored, and an event tells their author.
  - apiGroups: [purelb.io]
    resources: [servicegroups]
    verbs: [list, watch]
  # To report how many addresses of a pool are in use.
  - apiGroups: [purelb.io]
    resources: [servicegroups/status]
    verbs: [patch]
  # The LBNodeAgents, and to report which nodes use them. Those in other namespaces are ignored, and an event tells their author.
  - apiGroups: [purelb.io]
    resources: [lbnodeagents]
    verbs: [list, watch]
  - apiGroups: [purelb.io]
    resources: [lbnodeagents/status]
    verbs: [patch]
  # To tell an outage from a Service without ready Pods.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  # To report decisions and their reasons.
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
---
# Source: purelb/templates/lbnodeagent-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:lbnodeagent
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
rules:
  # The addresses to announce, and the nodes that the other agents run on.
  - apiGroups: [""]
    resources: [services, nodes]
    verbs: [list, watch]
  # The nodes with a ready Pod of a Service, for externalTrafficPolicy Local.
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    verbs: [list, watch]
  # Calico's method for detecting the node IP, so that VIPs can be kept out of its sight.
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames: [calico-node]
    verbs: [list, watch]
  # To report announcements and problems.
  - apiGroups: [events.k8s.io]
    resources: [events]
    verbs: [create]
---
# Source: purelb/templates/metrics.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:metrics-auth
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
rules:
  # To check the token of a request for metrics, and whether its user can get them.
  - apiGroups: [authentication.k8s.io]
    resources: [tokenreviews]
    verbs: [create]
  - apiGroups: [authorization.k8s.io]
    resources: [subjectaccessreviews]
    verbs: [create]
---
# Source: purelb/templates/metrics.yaml
# Bind this role to a scraper that sends its own token.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:metrics-reader
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
rules:
  - nonResourceURLs: [/metrics, /state]
    verbs: [get]
---
# Source: purelb/templates/metrics.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:metrics-token
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
rules:
  - nonResourceURLs: [/metrics]
    verbs: [get]
---
# Source: purelb/templates/allocator-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:allocator
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:allocator
subjects:
  - kind: ServiceAccount
    name: allocator
    namespace: somewhere
---
# Source: purelb/templates/lbnodeagent-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:lbnodeagent
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:lbnodeagent
subjects:
  - kind: ServiceAccount
    name: lbnodeagent
    namespace: somewhere
---
# Source: purelb/templates/metrics.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:metrics-auth
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:metrics-auth
subjects:
  - kind: ServiceAccount
    name: allocator
    namespace: somewhere
  - kind: ServiceAccount
    name: lbnodeagent
    namespace: somewhere
---
# Source: purelb/templates/metrics.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:metrics-token
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:metrics-token
subjects:
  - kind: ServiceAccount
    name: purelb-metrics
    namespace: somewhere
---
# Source: purelb/templates/allocator-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: purelb:allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
rules:
  # To create the Secret purelb-memberlist with the agents' gossip key if it is missing. RBAC cannot limit this to one name: the policy
  # purelb-secrets does. The allocator cannot read any Secret.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  # To choose the active allocator.
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    verbs: [create]
  - apiGroups: [coordination.k8s.io]
    resources: [leases]
    resourceNames: [purelb-allocator]
    verbs: [get, watch, patch]
  # The history of addresses. The policy purelb-history limits creation to these names.
  - apiGroups: [""]
    resources: [configmaps]
    verbs: [create]
  - apiGroups: [""]
    resources: [configmaps]
    resourceNames:
      - purelb-history-given-0
      - purelb-history-given-1
      - purelb-history-given-2
      - purelb-history-given-3
      - purelb-history-moved-0
      - purelb-history-moved-1
      - purelb-history-moved-2
      - purelb-history-moved-3
    verbs: [get, patch]
  # The reports of the nodes about addresses. Only the allocator copies them to Services.
  - apiGroups: [purelb.io]
    resources: [lbnodes]
    verbs: [list, watch]
  # To report in an LBNode that its agent is down.
  - apiGroups: [purelb.io]
    resources: [lbnodes/status]
    verbs: [get, patch]
---
# Source: purelb/templates/allocator-rbac.yaml
# The addresses of the API server, which no Service can get.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: purelb:api-server
  namespace: default
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
rules:
  - apiGroups: [discovery.k8s.io]
    resources: [endpointslices]
    resourceNames: [kubernetes]
    verbs: [list, watch]
---
# Source: purelb/templates/lbnodeagent-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: purelb:lbnodeagent
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
rules:
  # The configuration of the agents, and the aggregation of the pools.
  - apiGroups: [purelb.io]
    resources: [servicegroups, lbnodeagents]
    verbs: [list, watch]
  # To tell an upgrade from an uninstallation when an agent stops. In an upgrade it leaves addresses that no other node takes over.
  - apiGroups: [apps]
    resources: [daemonsets]
    resourceNames:
      - lbnodeagent
    verbs: [get]
  # To recognise the deletion of the namespace, which stops the Pods before their DaemonSets. A Role covers only its own namespace.
  - apiGroups: [""]
    resources: [namespaces]
    verbs: [get]
  # Each agent reports in the LBNode of its node. The policy purelb-lbnodeagent keeps it from writing others.
  - apiGroups: [purelb.io]
    resources: [lbnodes]
    verbs: [create]
  - apiGroups: [purelb.io]
    resources: [lbnodes/status]
    verbs: [patch]
---
# Source: purelb/templates/allocator-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: purelb:allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: purelb:allocator
subjects:
  - kind: ServiceAccount
    name: allocator
    namespace: somewhere
---
# Source: purelb/templates/allocator-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: purelb:api-server
  namespace: default
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: purelb:api-server
subjects:
  - kind: ServiceAccount
    name: allocator
    namespace: somewhere
---
# Source: purelb/templates/lbnodeagent-rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: purelb:lbnodeagent
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: purelb:lbnodeagent
subjects:
  - kind: ServiceAccount
    name: lbnodeagent
    namespace: somewhere
---
# Source: purelb/templates/metrics.yaml
apiVersion: v1
kind: Service
metadata:
  name: allocator-metrics
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/component: allocator
  ports:
    - name: metrics
      port: 7472
      targetPort: metrics
---
# Source: purelb/templates/metrics.yaml
apiVersion: v1
kind: Service
metadata:
  name: lbnodeagent-metrics
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
spec:
  type: ClusterIP
  selector:
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/component: lbnodeagent
  ports:
    - name: metrics
      port: 7472
      targetPort: metrics
---
# Source: purelb/templates/lbnodeagent.yaml
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: lbnodeagent
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
spec:
  updateStrategy:
    rollingUpdate:
      maxUnavailable: 1
    type: OnDelete
  selector:
    matchLabels:
      app.kubernetes.io/name: lb
      app.kubernetes.io/instance: purelb
      app.kubernetes.io/component: lbnodeagent
  template:
    metadata:
      labels:
        app: purelb
        app.kubernetes.io/name: lb
        app.kubernetes.io/instance: purelb
        app.kubernetes.io/version: "0.14.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: purelb-0.14.0
        component: lbnodeagent
        app.kubernetes.io/component: lbnodeagent
      annotations:
        checksum/memberlist: 25e662d21f4f572a5353c91754be2c736472e74aa7a9fab409ee0c5a928676f5
    spec:
      serviceAccountName: lbnodeagent
      imagePullSecrets:
        - name: pull
      priorityClassName: mine
      # Agents add addresses to the interfaces of the node.
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      # Time for other nodes to take over the addresses.
      terminationGracePeriodSeconds: 30
      nodeSelector:
        kubernetes.io/os: linux
        rack: a
      securityContext:
        runAsUser: 0
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: lbnodeagent
          image: "images.example/purelb/lbnodeagent:1.2"
          imagePullPolicy: Always
          env:
            - name: PURELB_NODE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
            - name: PURELB_HOST
              valueFrom:
                fieldRef:
                  fieldPath: status.hostIP
            - name: PURELB_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: PURELB_LOG_LEVEL
              value: "debug"
            - name: PURELB_LOG_FORMAT
              value: "json"
            - name: PURELB_PORT
              value: "7473"
            - name: PURELB_METRICS_AUTH
              value: "true"
            - name: METRICS_TOKEN
              valueFrom:
                secretKeyRef:
                  name: purelb-metrics
                  key: token
                  optional: true
            - name: PURELB_ROUTERS_FOLLOW_SECONDS
              value: "5"
            - name: PURELB_BYPASS_DEAD_NODES
              value: "true"
            - name: PURELB_RANK_BY_HEALTH
              value: "true"
            - name: PURELB_COUNT_TRAFFIC
              value: "true"
            - name: PURELB_ARP_BURST_RATE
              value: "0"
            - name: PURELB_SEND_FLOWS_ON
              value: "true"
            - name: PURELB_REPLY_MARK_MASK
              value: "0x309f"
            - name: PURELB_REPLY_RULE_PRIORITY
              value: "300"
            - name: PURELB_REPLY_FIRST_TABLE
              value: "20560"
            - name: PURELB_KUBE_PROXY_HEALTH_PORT
              value: "10257"
            # The Pod waits for this Secret, which the allocator creates.
            - name: ML_GROUP
              valueFrom:
                secretKeyRef:
                  name: purelb-memberlist
                  key: secretkey
            - name: ML_GROUP_SECONDARY
              valueFrom:
                secretKeyRef:
                  name: purelb-memberlist
                  key: secondarykey
                  optional: true
            - name: TZ
              value: Europe/Berlin
          ports:
            - name: metrics
              containerPort: 7473
            - name: memberlist
              containerPort: 7934
              protocol: TCP
            - name: memberlist-udp
              containerPort: 7934
              protocol: UDP
            # Nodes monitor each other by this port, in each subnet with addresses.
            - name: standby
              containerPort: 7935
              protocol: UDP
          livenessProbe:
            httpGet:
              host: 127.0.0.1
              path: /healthz
              port: 7936
          readinessProbe:
            httpGet:
              host: 127.0.0.1
              path: /readyz
              port: 7936
            periodSeconds: 5
          resources:
            limits:
              memory: 100Mi
            requests:
              cpu: 200m
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              add:
              - NET_ADMIN
              - NET_RAW
              drop:
              - ALL
            readOnlyRootFilesystem: true
---
# Source: purelb/templates/allocator.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
spec:
  # One replica is active, the others wait for its Lease.
  replicas: 3
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: lb
      app.kubernetes.io/instance: purelb
      app.kubernetes.io/component: allocator
  template:
    metadata:
      labels:
        app: purelb
        app.kubernetes.io/name: lb
        app.kubernetes.io/instance: purelb
        app.kubernetes.io/version: "0.14.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: purelb-0.14.0
        component: allocator
        app.kubernetes.io/component: allocator
    spec:
      serviceAccountName: allocator
      imagePullSecrets:
        - name: pull
      priorityClassName: mine
      nodeSelector:
        disk: ssd
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      securityContext:
        runAsGroup: 65534
        runAsNonRoot: true
        runAsUser: 65534
        seccompProfile:
          type: RuntimeDefault
      # Replicas run on different nodes if possible.
      topologySpreadConstraints:
        - labelSelector:
            matchLabels:
              app: purelb
          maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: DoNotSchedule
      containers:
        - name: allocator
          image: "images.example/purelb/allocator:1.2"
          imagePullPolicy: Always
          env:
            - name: PURELB_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: PURELB_POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: DEFAULT_ANNOUNCER
              value: "nobody"
            - name: PURELB_LOAD_BALANCER_CLASSES
              value: "purelb.io/purelb,purelb.io/purelbv2,metallb.io/metallb"
            - name: PURELB_LOG_LEVEL
              value: "debug"
            - name: PURELB_LOG_FORMAT
              value: "json"
            - name: PURELB_METRICS_AUTH
              value: "true"
            - name: METRICS_TOKEN
              valueFrom:
                secretKeyRef:
                  name: purelb-metrics
                  key: token
                  optional: true
            # The chart contains this LBNodeAgent.
            - name: PURELB_CREATE_LBNODEAGENT
              value: "false"
            # For ServiceGroups with addresses from Netbox.
            - name: NETBOX_USER_TOKEN
              valueFrom:
                secretKeyRef:
                  name: netbox-client
                  key: user-token
                  optional: true
            # The only Netbox that the token is sent to.
            - name: NETBOX_URL
              valueFrom:
                secretKeyRef:
                  name: netbox-client
                  key: url
                  optional: true
            - name: NETBOX_CA
              valueFrom:
                secretKeyRef:
                  name: netbox-client
                  key: ca.crt
                  optional: true
            - name: HTTPS_PROXY
              value: http://proxy.example:3128
          ports:
            - name: metrics
              containerPort: 7472
          livenessProbe:
            httpGet:
              path: /healthz
              port: 7936
          readinessProbe:
            httpGet:
              path: /readyz
              port: 7936
            periodSeconds: 5
          resources:
            limits:
              memory: 100Mi
            requests:
              cpu: 20m
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
---
# Source: purelb/templates/lbnodeagent-default.yaml
apiVersion: purelb.io/v2
kind: LBNodeAgent
metadata:
  name: default
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
spec:
  local:
    localInterface: "^enp"
    dummyInterface: "kube-lb1"
    garpConfig:
      count: 5
    addressConfig:
      localInterface:
        validLifetime: 600
---
# Source: purelb/templates/metrics.yaml
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
spec:
  podMetricsEndpoints:
    - authorization:
        credentials:
          key: token
          name: purelb-metrics
      path: /metrics
      port: metrics
      scheme: https
      tlsConfig:
        insecureSkipVerify: true
  selector:
    matchLabels:
      app.kubernetes.io/name: lb
      app.kubernetes.io/instance: purelb
      app.kubernetes.io/component: allocator
---
# Source: purelb/templates/metrics.yaml
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: lbnodeagent
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
spec:
  podMetricsEndpoints:
    - authorization:
        credentials:
          key: token
          name: purelb-metrics
      path: /metrics
      port: metrics
      scheme: https
      tlsConfig:
        insecureSkipVerify: true
  selector:
    matchLabels:
      app.kubernetes.io/name: lb
      app.kubernetes.io/instance: purelb
      app.kubernetes.io/component: lbnodeagent
---
# Source: purelb/templates/metrics.yaml
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: purelb-allocator
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
spec:
  groups:
    - name: purelb-allocator
      rules:
        - alert: Mine
          expr: up == 0
---
# Source: purelb/templates/metrics.yaml
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: purelb-lbnodeagent
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
spec:
  groups:
    - name: purelb-lbnodeagent
      rules:
        - alert: Mine
          expr: up == 0
---
# Source: purelb/templates/servicegroup.yaml
apiVersion: purelb.io/v1
kind: ServiceGroup
metadata:
  name: lan
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  local:
    v4pool:
      aggregation: default
      pool: 10.0.0.9-10.0.0.10
      subnet: 10.0.0.0/24
---
# Source: purelb/templates/metrics.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: allocator-metrics
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: allocator
    app.kubernetes.io/component: allocator
    release: prometheus
spec:
  endpoints:
    - authorization:
        credentials:
          key: token
          name: purelb-metrics
      path: /metrics
      port: metrics
      scheme: https
      tlsConfig:
        insecureSkipVerify: true
  selector:
    matchLabels:
      app.kubernetes.io/name: lb
      app.kubernetes.io/instance: purelb
      app.kubernetes.io/component: allocator
---
# Source: purelb/templates/metrics.yaml
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: lbnodeagent-metrics
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: lbnodeagent
    app.kubernetes.io/component: lbnodeagent
    release: prometheus
spec:
  endpoints:
    - authorization:
        credentials:
          key: token
          name: purelb-metrics
      metricRelabelings:
      - action: replace
        regex: purelb_service_.+;(.+)
        sourceLabels:
        - __name__
        - exported_service
        targetLabel: service
      path: /metrics
      port: metrics
      scheme: https
      tlsConfig:
        insecureSkipVerify: true
  selector:
    matchLabels:
      app.kubernetes.io/name: lb
      app.kubernetes.io/instance: purelb
      app.kubernetes.io/component: lbnodeagent
---
# Source: purelb/templates/admission.yaml
# Authors of Services cannot change the annotations in which the allocator reports what it did. Users who can write services/status can.
# Removing such an annotation is allowed, as `kubectl replace` does: the allocator writes it again. A new Service may have them, because
# every backup does. The allocator corrects them in its first write. purelb.io/last-addresses is only a preference, so authors may change it.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-authors
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [services]
  matchConditions:
    - name: is-author
      expression: >-
        request.userInfo.username != 'system:serviceaccount:somewhere:allocator' &&
        !authorizer.group('').resource('services').subresource('status').namespace(request.namespace).check('patch').allowed()
  variables:
    - name: before
      expression: "has(oldObject.metadata.annotations) ? oldObject.metadata.annotations : {}"
    - name: after
      expression: "has(object.metadata.annotations) ? object.metadata.annotations : {}"
    - name: written
      expression: >-
        ['purelb.io/allocated-by', 'purelb.io/allocated-from', 'purelb.io/pool-type', 'purelb.io/skip-ipv6-dad', 'purelb.io/announcing-IPv4',
        'purelb.io/announcing-IPv6', 'purelb.io/address-conflict'].filter(key, key in variables.after &&
        !(key in variables.before && variables.before[key] == variables.after[key]))
  validations:
    - expression: size(variables.written) == 0
      reason: Forbidden
      messageExpression: >-
        variables.written.join(', ') + ': PureLB writes this annotation to say what it did; take it out of the manifest'
---
# Source: purelb/templates/admission.yaml
# The allocator can change these parts of a Service: the status's load balancer and conditions, purelb.io annotations, and external IPAM
# finalizers. Its role allows no spec change. A webhook may add labels, and add or change annotations.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-allocator
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [UPDATE]
        resources: [services, services/status]
  matchConditions:
    - name: is-allocator
      expression: request.userInfo.username == 'system:serviceaccount:somewhere:allocator'
  variables:
    - name: before
      expression: "has(oldObject.metadata.annotations) ? oldObject.metadata.annotations : {}"
    - name: after
      expression: "has(object.metadata.annotations) ? object.metadata.annotations : {}"
    - name: labelsBefore
      expression: "has(oldObject.metadata.labels) ? oldObject.metadata.labels : {}"
    - name: labelsAfter
      expression: "has(object.metadata.labels) ? object.metadata.labels : {}"
    - name: granting
      expression: >-
        (variables.after.filter(key, !(key in variables.before && variables.before[key] == variables.after[key])) +
        variables.labelsAfter.filter(key, !(key in variables.labelsBefore))).filter(key, key.matches('^(external-dns[.]|tailscale[.]com/|(service[.]cilium[.]io/|io[.]cilium/)(global|shared)|service[.]kubernetes[.]io/(service-proxy-name|headless)|service[.]beta[.]kubernetes[.]io/load-balancer-source|kubernetes[.]io/service-account|replicator[.]|reflector[.]|meta[.]helm[.]sh/|argocd[.]argoproj[.]io/(secret-type|tracking-id))'))
    - name: specBefore
      expression: "has(oldObject.spec) ? dyn(oldObject.spec) : dyn({})"
    - name: specAfter
      expression: "has(object.spec) ? dyn(object.spec) : dyn({})"
    - name: specChanged
      expression: >-
        (variables.specAfter.filter(field,
        !(field in variables.specBefore && variables.specBefore[field] == variables.specAfter[field])) +
        variables.specBefore.filter(field, !(field in variables.specAfter)))
    - name: statusBefore
      expression: "has(oldObject.status) ? dyn(oldObject.status) : dyn({})"
    - name: statusAfter
      expression: "has(object.status) ? dyn(object.status) : dyn({})"
    - name: statusChanged
      expression: >-
        (variables.statusAfter.filter(field,
        !(field in variables.statusBefore && variables.statusBefore[field] == variables.statusAfter[field])) +
        variables.statusBefore.filter(field, !(field in variables.statusAfter))).filter(field,
        !(field in ['loadBalancer', 'conditions']))
  validations:
    - expression: size(variables.granting) == 0
      messageExpression: "'the allocator may not set ' + variables.granting.join(', ') + '. If a webhook adds it, set it on the Service itself'"
    - expression: variables.before.all(key, key.startsWith('purelb.io/') || key in variables.after)
      message: the allocator may remove annotations of purelb.io only
    - expression: >-
        variables.labelsBefore.all(key, key in variables.labelsAfter && variables.labelsAfter[key] == variables.labelsBefore[key]) &&
        (has(object.metadata.ownerReferences) ? object.metadata.ownerReferences : []) ==
        (has(oldObject.metadata.ownerReferences) ? oldObject.metadata.ownerReferences : [])
      message: the allocator may not change labels or owners
    - expression: >-
        (has(object.metadata.finalizers) ? object.metadata.finalizers : []).filter(name, !name.startsWith('ipam.purelb.io/')) ==
        (has(oldObject.metadata.finalizers) ? oldObject.metadata.finalizers : []).filter(name, !name.startsWith('ipam.purelb.io/'))
      message: the allocator may change finalizers of ipam.purelb.io only
    - expression: size(variables.specChanged) == 0
      messageExpression: >-
        'the allocator may not change ' + variables.specChanged.map(field, 'spec.' + field).join(', ') + ''
    - expression: size(variables.statusChanged) == 0
      messageExpression: >-
        'the allocator may not change ' + variables.statusChanged.map(field, 'status.' + field).join(', ') + ''
---
# Source: purelb/templates/admission.yaml
# Only the allocator writes the ConfigMaps with the history of addresses, and it writes no other ConfigMap. Deleting them is not limited.
# To restore a backup, users who could delete this policy can create them too, and then edit their metadata, as Velero does.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-history
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  failurePolicy: Fail
  matchConstraints:
    namespaceSelector:
      matchLabels:
        kubernetes.io/metadata.name: somewhere
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [configmaps]
  matchConditions:
    - name: concerns-history
      expression: >-
        (request.userInfo.username == 'system:serviceaccount:somewhere:allocator') !=
        object.metadata.name.matches('^purelb-history-(given|moved)-[0-3]$')
    - name: is-no-restore
      expression: >-
        !object.metadata.name.startsWith('purelb-history-') ||
        (request.operation != 'CREATE' &&
        (object.?data != oldObject.?data || object.?binaryData != oldObject.?binaryData || object.?immutable != oldObject.?immutable)) ||
        !authorizer.group('admissionregistration.k8s.io').resource('validatingadmissionpolicies').name('purelb-history').check('delete').allowed()
  validations:
    - expression: "false"
      reason: Forbidden
      messageExpression: >-
        object.metadata.name.startsWith('purelb-history-') ? 'only the allocator writes the history of addresses' :
        'the allocator may write ConfigMaps of its history only'
---
# Source: purelb/templates/admission.yaml
# The only Secret that the allocator creates is the one with the gossip key. Others are worth an administrator's rights: Helm stores its
# releases in Secrets and applies what the latest one contains.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-secrets
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [""]
        apiVersions: [v1]
        operations: [CREATE, UPDATE]
        resources: [secrets]
  matchConditions:
    - name: is-allocator
      expression: request.userInfo.username == 'system:serviceaccount:somewhere:allocator'
  validations:
    - expression: >-
        request.operation == 'CREATE' && object.metadata.name == 'purelb-memberlist' && object.type == 'Opaque' &&
        has(object.data) && size(object.data) == 1 && 'secretkey' in object.data &&
        !has(object.metadata.ownerReferences) && !has(object.metadata.finalizers) && object.metadata.?labels.?owner.orValue('') != 'helm' &&
        [object.metadata.?labels.orValue({}), object.metadata.?annotations.orValue({})].all(keys,
        !keys.exists(key, key.matches('^(external-dns[.]|tailscale[.]com/|(service[.]cilium[.]io/|io[.]cilium/)(global|shared)|service[.]kubernetes[.]io/(service-proxy-name|headless)|service[.]beta[.]kubernetes[.]io/load-balancer-source|kubernetes[.]io/service-account|replicator[.]|reflector[.]|meta[.]helm[.]sh/|argocd[.]argoproj[.]io/(secret-type|tracking-id))')))
      reason: Forbidden
      message: the allocator may create one Secret only, purelb-memberlist with the gossip key and without labels or annotations that grant access
---
# Source: purelb/templates/admission.yaml
# An agent writes the LBNode of its own node only. The token of a Pod names the node that the Pod runs on (KEP-4193).
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: purelb-lbnodeagent
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: [purelb.io]
        apiVersions: [v2]
        operations: [CREATE, UPDATE]
        resources: [lbnodes, lbnodes/status]
  matchConditions:
    - name: is-agent
      expression: request.userInfo.username == 'system:serviceaccount:somewhere:lbnodeagent'
  variables:
    - name: node
      expression: >-
        has(request.userInfo.extra) && 'authentication.kubernetes.io/node-name' in request.userInfo.extra ?
        request.userInfo.extra['authentication.kubernetes.io/node-name'][0] : ''
    - name: owners
      expression: "has(object.metadata.ownerReferences) ? object.metadata.ownerReferences : []"
  validations:
    # A token without a node is one that an administrator created for an agent outside of a Pod.
    - expression: variables.node == '' || object.metadata.name == variables.node
      reason: Forbidden
      messageExpression: "'the agent of node ' + variables.node + ' may write the LBNode of its own node only'"
    - expression: >-
        variables.owners.all(owner, owner.kind == 'Node' && owner.apiVersion == 'v1' && owner.name == object.metadata.name)
      message: an LBNode belongs to the Node of its name and to nothing else
    - expression: "!has(object.metadata.finalizers) || size(object.metadata.finalizers) == 0"
      message: an LBNode has no finalizers
---
# Source: purelb/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-authors
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  policyName: purelb-authors
  validationActions: [Deny]
---
# Source: purelb/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-allocator
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  policyName: purelb-allocator
  validationActions: [Deny]
---
# Source: purelb/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-history
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  policyName: purelb-history
  validationActions: [Deny]
---
# Source: purelb/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-secrets
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  policyName: purelb-secrets
  validationActions: [Deny]
---
# Source: purelb/templates/admission.yaml
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: purelb-lbnodeagent
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
spec:
  policyName: purelb-lbnodeagent
  validationActions: [Deny]
---
# Source: purelb/templates/tests/reach.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: purelb-test
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: test
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
# Source: purelb/templates/upgrade-crds.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: purelb-crds
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: crds
    app.kubernetes.io/component: crds
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
---
# Source: purelb/templates/upgrade-crds.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: purelb:crds
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: crds
    app.kubernetes.io/component: crds
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
rules:
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    resourceNames: [lbnodeagents.purelb.io, lbnodes.purelb.io, servicegroups.purelb.io]
    verbs: [patch]
  # To create definitions that the installed version did not have. RBAC cannot limit this to their names.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [create]
---
# Source: purelb/templates/upgrade-crds.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: purelb:crds
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: crds
    app.kubernetes.io/component: crds
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: purelb:crds
subjects:
  - kind: ServiceAccount
    name: purelb-crds
    namespace: somewhere
---
# Source: purelb/templates/tests/reach.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: purelb-test
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: test
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
rules:
  - apiGroups: [""]
    resources: [services]
    resourceNames: [purelb-test]
    verbs: [get]
---
# Source: purelb/templates/tests/reach.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: purelb-test
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: test
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: purelb-test
subjects:
  - kind: ServiceAccount
    name: purelb-test
    namespace: somewhere
---
# Source: purelb/templates/tests/reach.yaml
apiVersion: v1
kind: Service
metadata:
  name: purelb-test
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: test
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    purelb.io/service-group: "lan"
spec:
  type: LoadBalancer
  allocateLoadBalancerNodePorts: false
  loadBalancerClass: purelb.io/purelb
  # The test connects to the allocators' metrics port, which always exists. It answers plain HTTP even with Prometheus.auth.
  selector:
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/component: allocator
  ports:
    - port: 80
      targetPort: metrics
---
# Source: purelb/templates/tests/reach.yaml
apiVersion: v1
kind: Pod
metadata:
  name: purelb-test
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: test
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-weight: "1"
spec:
  restartPolicy: Never
  serviceAccountName: purelb-test
  imagePullSecrets:
    - name: pull
  nodeSelector:
    disk: ssd
    kubernetes.io/os: linux
  tolerations:
    - operator: Exists
  securityContext:
    runAsGroup: 65534
    runAsNonRoot: true
    runAsUser: 65534
    seccompProfile:
      type: RuntimeDefault
  containers:
    - name: test
      image: "images.example/purelb/allocator:1.2"
      imagePullPolicy: Always
      args: ["reach-service","--service","purelb-test"]
      env:
        - name: PURELB_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: PURELB_LOG_LEVEL
          value: "debug"
      resources:
        limits:
          memory: 100Mi
        requests:
          cpu: 20m
      securityContext:
        allowPrivilegeEscalation: false
        capabilities:
          drop:
          - ALL
        readOnlyRootFilesystem: true
---
# Source: purelb/templates/upgrade-crds.yaml
apiVersion: batch/v1
kind: Job
metadata:
  name: purelb-crds
  namespace: somewhere
  labels:
    app: purelb
    app.kubernetes.io/name: lb
    app.kubernetes.io/instance: purelb
    app.kubernetes.io/version: "0.14.0"
    app.kubernetes.io/managed-by: Helm
    helm.sh/chart: purelb-0.14.0
    component: crds
    app.kubernetes.io/component: crds
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "0"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # A deadline, or restarts in place, would end with the deletion of the Pod that shows the cause of a failure.
  backoffLimit: 3
  template:
    metadata:
      labels:
        app: purelb
        app.kubernetes.io/name: lb
        app.kubernetes.io/instance: purelb
        app.kubernetes.io/version: "0.14.0"
        app.kubernetes.io/managed-by: Helm
        helm.sh/chart: purelb-0.14.0
        component: crds
        app.kubernetes.io/component: crds
    spec:
      restartPolicy: Never
      serviceAccountName: purelb-crds
      imagePullSecrets:
        - name: pull
      nodeSelector:
        disk: ssd
        kubernetes.io/os: linux
      tolerations:
        - operator: Exists
      securityContext:
        runAsGroup: 65534
        runAsNonRoot: true
        runAsUser: 65534
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: crds
          image: "images.example/purelb/allocator:1.2"
          imagePullPolicy: Always
          args: ["upgrade-crds"]
          env:
            - name: PURELB_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: PURELB_LOG_LEVEL
              value: "debug"
          resources:
            limits:
              memory: 100Mi
            requests:
              cpu: 20m
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
