apiVersion: v2
name: purelb
description: Bellwether, a load balancer for Services of clusters on their own network, with PureLB's resources and values.
type: application
version: 0.14.0
appVersion: 0.14.0
kubeVersion: ">=1.31.0-0"
keywords: [load-balancer, bare-metal, arp, bgp, ecmp, ipv6]
