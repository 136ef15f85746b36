//! Manifests, timeouts, commands and waits that several test modules share.

pub(crate) mod calico;
mod cluster;
pub(crate) mod host_scripts;
mod kubectl;
mod load;
mod manifests;
mod network;
mod prometheus;
mod service_client;
mod timeouts;
mod traffic_counters;

pub(crate) use cluster::{
    check_owner_stays, dedicated_one_node, options_with_nodes, options_with_proxy, proxy_kubeconfig, start_api_proxy,
    wait_for_ready_agent, wait_for_takeover,
};
pub(crate) use kubectl::{
    KubectlQuery, annotate_service, apply_with_retries, exclude_node, get_field, include_node, merge_patch,
    wait_for_announced_reason, wait_for_check_output, wait_for_first_ingress, web_pod_on_node, web_service_json,
};
pub(crate) use load::{Clients, Load, PausedPod, PodShares, add_crowd, pod_namespace};
pub(crate) use manifests::{
    KUBE_PROXY_CHAIN, dual_stack_group, in_group, local_group, routed_dual_stack_group, routed_group, segment_group,
    shared_dns_services, web_pod_on_w12,
};
pub(crate) use network::{
    awaits_next_agent, check_holders_stay, close_ports, get_ok, http_url, mac_address, open_sessions, wait_for_http,
    wait_for_next_hop_count, wait_for_next_hops, wait_for_sole_holder,
};
pub(crate) use prometheus::Prometheus;
pub(crate) use service_client::{ServiceClient, allocated_condition, ingress_ips};
pub(crate) use timeouts::{
    LONG_TIMEOUT, MAX_FAILOVER_TIME, PROBE_INTERVAL, PROBE_MARGIN, SHORT_TIMEOUT, VERY_LONG_TIMEOUT, WAIT_TIMEOUT,
};
pub(crate) use traffic_counters::{TrafficCounters, expose_agent_state};
