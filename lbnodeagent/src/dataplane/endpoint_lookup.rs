//! Lookups in EndpointSlices that forwarding and the bypass of dead Pods share.

use crds::Family;
use decisions::placement::endpoint_slice::{Endpoint, NamedPort, SliceEndpoints};

/// EndpointSlices that are searched for a Service, counted again for each port. Users decide how many there are.
pub(super) const MAX_SLICE_SEARCHES: usize = 1 << 14;

/// The target port of a Service's port in a slice. A slice with many ports is truncated and may lack it. Then the
/// Service's port stands in: only the target ports of complete slices reach the kernel.
pub(super) fn target_port(slice: &SliceEndpoints, port: &NamedPort) -> Option<u16> {
    let found = slice.ports.find(port);
    Some(found.or((!slice.is_complete).then_some(port))?.port)
}

pub(super) fn endpoints_in_family(slice: &SliceEndpoints, family: Family) -> impl Iterator<Item = &Endpoint> {
    slice
        .endpoints
        .iter()
        .filter(move |endpoint| Family::of(endpoint.address) == family)
}
