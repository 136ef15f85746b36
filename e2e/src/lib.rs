//! A real Kubernetes cluster in network namespaces, with clients and routers, for tests to run on.
//!
//! Start with [`Lab::run`]; the crate's README has the picture and the API on a page.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "the lab is test code: where it is wrong it may panic"
)]

mod api_server;
mod apply;
mod artifacts;
mod bgp_speaker;
mod browser;
pub mod chart;
mod control_plane;
mod extra_hosts;
mod fault_proxy;
pub mod fixture;
pub mod guest;
mod http;
mod invariants;
pub mod ipam;
mod kubelets;
mod lab;
mod memory_limit;
pub mod net;
pub mod netbox;
mod pki;
mod pods;
mod probe;
mod process;
pub mod product;
pub mod rbac;
pub mod routers;
mod sandbox;
mod session;
mod wait;

pub use artifacts::{kubernetes_dir, routing_images, workspace_bin_dir};
pub use bgp_speaker::{BgpSpeaker, SpeakerConfig, SpeakerKind};
pub use browser::Browser;
pub use fault_proxy::{CutPoint, FaultProxy};
pub use fixture::FailoverFixture;
pub use guest::GuestVm;
pub use http::HttpResponse;
pub use invariants::check_allocations;
pub use lab::{Lab, LabOptions, NODES, ProxyMode};
pub use memory_limit::MemoryLimit;
pub use net::calico::Encapsulation;
pub use net::racks::{RACKS, Rack};
pub use net::{LabNode, PodNetwork, Topology};
pub use nix::sys::signal::Signal;
pub use probe::{ProbeProtocol, ProbeReport, TrafficProbe, enlarge_receive_buffer};
pub use process::{Process, ProcessOutput};
pub use product::{Product, ProductVersion};
pub use routers::{FrrRouter, NodeBird};
pub use sandbox::ROOT;
pub use session::HttpSession;
pub use wait::{assert_stays, wait_until};
