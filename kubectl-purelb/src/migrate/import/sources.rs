//! One converter for each load balancer that `import` understands.

pub(crate) mod calico;
pub(crate) mod cilium;
pub(crate) mod cilium_overrides;
pub(crate) mod kubevip;
pub(crate) mod metallb;
pub(crate) mod purelb;
pub(crate) mod servicelb;
