//! EndpointSlice lookups. They are used both by DSR and by the rules that bypass the Pods on dead nodes.

use crds::Family;
use decisions::endpoint_slice::{Endpoint, NamedPort, SliceEndpoints};

/// Maximum number of lookups for one Service, counted as its ports times its EndpointSlices. The limit is needed
/// because users can create any number of EndpointSlices.
pub(crate) const MAX_SLICE_SEARCHES: usize = 1 << 14;

/// The EndpointSlice controller's default maximum.
const ENDPOINTS_PER_SEARCH: usize = 100;

/// How many additional lookups it costs to read all endpoints, because some slices are larger than usual.
pub(crate) fn extra_searches(slices: &[&SliceEndpoints]) -> usize {
    let extra = |slice: &&SliceEndpoints| slice.endpoints.len().saturating_sub(1) / ENDPOINTS_PER_SEARCH;
    slices.iter().map(extra).sum()
}

/// Returns the target port that a slice maps a Service port to.
///
/// If the slice was truncated, the port may be missing from it. The Service's own port number is then returned as a
/// placeholder. That is safe, because only target ports from complete slices are written to the kernel.
pub(crate) fn target_port(slice: &SliceEndpoints, port: &NamedPort) -> Option<u16> {
    let found = slice.ports.find(port);
    Some(found.or((!slice.is_complete).then_some(port))?.port)
}

pub(crate) fn endpoints_in_family(slice: &SliceEndpoints, family: Family) -> impl Iterator<Item = &Endpoint> {
    slice
        .endpoints
        .iter()
        .filter(move |endpoint| Family::of(endpoint.address) == family)
}
