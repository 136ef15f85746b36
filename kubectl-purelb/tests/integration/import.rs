//! `import`, on objects of each supported load balancer.

mod cilium;
mod completeness;
mod fixtures;
mod groups;
mod kubevip;
mod metallb;
mod purelb;
mod services;
mod untrusted_input;
