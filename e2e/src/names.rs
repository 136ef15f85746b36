//! Names that several parts of a lab must agree on.

/// The namespace the product is installed in.
pub const NAMESPACE: &str = "purelb";
/// The network namespace of the allocator, a Pod's on the first node.
pub const ALLOCATOR_NS: &str = "allocator";
/// The private directory of keys, certificates, kubeconfigs and etcd's data.
pub(crate) const LAB_DIR: &str = "/run/lab";
/// A static token of the lab's API server. Its user is in the group `system:monitoring`, which may get `/metrics`.
pub const METRICS_TOKEN: &str = "lab-metrics";
