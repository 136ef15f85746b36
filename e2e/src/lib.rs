//! A real Kubernetes cluster in network namespaces, with clients and routers, for tests to run on.
//!
//! Start with [`Lab::run`]; the crate's README has the picture and the API on a page.
#![allow(
    clippy::expect_used,
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "the lab is test code: where it is wrong it may panic"
)]

mod allocation_invariants;
mod artifact_paths;
pub mod audit_log;
mod bgp_speaker;
mod browser;
mod cni;
mod control_plane;
pub mod control_plane_vip_fixture;
mod cpu_group;
mod credentials;
pub mod default_bgp_daemons;
mod extra_hosts;
pub mod failover_fixture;
pub mod fake_netbox;
mod fault_proxy;
mod field_reader;
pub mod guest_vm;
mod http_client;
mod http_session;
pub mod ipam;
pub mod kubeadm_fixture;
mod kubelets;
mod lab;
mod lifecycle;
mod log_directory;
mod manifest_applier;
mod manifests;
mod memory_limit;
mod metrics_client;
mod names;
pub mod net;
mod pki;
mod pod_runner;
mod process;
pub mod product_launcher;
mod proxy_rules;
pub mod routing_daemon_pods;
mod sandbox;
mod shared_api_server;
mod traffic_probe;
mod wait;

pub use allocation_invariants::check_allocations;
pub use artifact_paths::{cni_dir, kubernetes_dir, prometheus_path, routing_images, workspace_binary};
pub use bgp_speaker::{BgpSpeaker, SpeakerConfig, SpeakerKind};
pub use browser::Browser;
pub use cpu_group::CpuGroup;
pub use default_bgp_daemons::{FrrRouter, NodeBird};
pub use failover_fixture::FailoverFixture;
pub use fault_proxy::{CutPoint, FaultProxy};
pub use guest_vm::GuestVm;
pub use http_client::HttpResponse;
pub use http_session::HttpSession;
pub use lab::{Lab, LabOptions, NODES, NodeNames, ProxyMode};
pub use manifests::{DeploymentManifest, GroupManifest, ServiceManifest, collect_manifests, join_manifests};
pub use memory_limit::MemoryLimit;
pub use names::METRICS_TOKEN;
pub use net::calico::Encapsulation;
pub use net::racks::{RACKS, Rack};
pub use net::{CniPlugin, IpFamilies, LabNode, PodNetwork, Topology};
pub use nix::sys::signal::Signal;
pub use process::{Process, ProcessOutput};
pub use product_launcher::{ProductProcesses, ProductVersion};
pub use sandbox::ROOT;
pub use traffic_probe::{ProbeMode, ProbeReport, TrafficProbe, enlarge_receive_buffer};
pub use wait::{assert_stays, retry_interrupted, wait_until};
