//! Packets of connections: rules in `nf_tables`, and the state of kube-proxy.

pub mod bypass;
pub mod forwarding;
pub mod kube_proxy;
pub(crate) mod netfilter;
pub mod port_filter;
