//! Fuzz targets for the parsers of untrusted input, each with its invariants.
//!
//! A [`FuzzTarget`] is a function of bytes that panics if an invariant is broken. `make fuzz` searches for such bytes,
//! guided by coverage. This crate's test replays the inputs in `corpus/NAME`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    reason = "a target tells by a panic what does not hold"
)]

mod api_objects;
mod api_response;
mod control_plane_vip;
mod frames_and_bgp;
mod gossip;
mod pools_and_ipam;

use peak_alloc::PeakAlloc;

#[global_allocator]
static ALLOCATOR: PeakAlloc = PeakAlloc;

/// A target's memory limit is a base plus an amount per input byte. A gossip frame may reserve half a MiB before its
/// bytes arrive.
const MEMORY_LIMIT_BASE: usize = 4 << 20;
const MEMORY_LIMIT_PER_BYTE: usize = 128;

#[derive(Clone, Copy, Debug)]
pub struct FuzzTarget {
    pub name: &'static str,
    check: fn(&[u8]),
}

impl FuzzTarget {
    /// Runs the target on an input.
    ///
    /// # Panics
    /// If an invariant is broken, or the memory limit is exceeded.
    pub fn run(&self, bytes: &[u8]) {
        ALLOCATOR.reset_peak_usage();
        let before = ALLOCATOR.current_usage();
        (self.check)(bytes);

        let used = ALLOCATOR.peak_usage().saturating_sub(before);
        let limit = MEMORY_LIMIT_BASE + MEMORY_LIMIT_PER_BYTE * bytes.len();
        assert!(
            used <= limit,
            "{}: {used} bytes of memory for {}",
            self.name,
            bytes.len()
        );
    }
}

pub const TARGETS: [FuzzTarget; 19] = [
    FuzzTarget {
        name: "annotations",
        check: api_objects::fuzz_annotations,
    },
    FuzzTarget {
        name: "api_message",
        check: control_plane_vip::fuzz_message,
    },
    FuzzTarget {
        name: "api_response",
        check: api_response::fuzz_response,
    },
    FuzzTarget {
        name: "bird",
        check: frames_and_bgp::fuzz_bird_reply,
    },
    FuzzTarget {
        name: "endpointslice",
        check: api_objects::fuzz_endpoint_slice,
    },
    FuzzTarget {
        name: "frr",
        check: frames_and_bgp::fuzz_frr_reply,
    },
    FuzzTarget {
        name: "gossip_holders",
        check: gossip::fuzz_holder_message,
    },
    FuzzTarget {
        name: "gossip_meta",
        check: gossip::fuzz_node_metadata,
    },
    FuzzTarget {
        name: "gossip_packet",
        check: gossip::fuzz_packet,
    },
    FuzzTarget {
        name: "gossip_stream",
        check: gossip::fuzz_stream,
    },
    FuzzTarget {
        name: "ipam_grpc",
        check: pools_and_ipam::fuzz_grpc_response,
    },
    FuzzTarget {
        name: "ipam_netbox",
        check: pools_and_ipam::fuzz_netbox_response,
    },
    FuzzTarget {
        name: "lbnode",
        check: api_objects::fuzz_lbnode,
    },
    FuzzTarget {
        name: "neighbor_frame",
        check: frames_and_bgp::fuzz_frame,
    },
    FuzzTarget {
        name: "node",
        check: api_objects::fuzz_node,
    },
    FuzzTarget {
        name: "pool",
        check: pools_and_ipam::fuzz_pool,
    },
    FuzzTarget {
        name: "service",
        check: api_objects::fuzz_service,
    },
    FuzzTarget {
        name: "servicegroup",
        check: api_objects::fuzz_service_group,
    },
    FuzzTarget {
        name: "standby_packet",
        check: gossip::fuzz_probe_packet,
    },
];
