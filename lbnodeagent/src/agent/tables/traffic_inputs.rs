//! Passes the Services and the node's state on to the traffic counters.

use std::collections::BTreeSet;

use crds::ServiceKey;
use dataplane::kube_proxy::has_cilium;
use dataplane::traffic::{ServicePorts, TrafficInput, Visibility};
use linux::kernel::KernelSnapshot;

use crate::agent::context::Context;
use crate::agent::effect::Effect;
use crate::agent::effect_queue::EffectQueue;

/// An interface that only Calico's eBPF data plane creates.
pub(crate) const CALICO_EBPF_INTERFACE: &str = "bpfin.cali";

pub(crate) fn visibility(has_kube_proxy: bool, kernel: &KernelSnapshot) -> Visibility {
    if !has_kube_proxy {
        Visibility::NoKubeProxy
    } else if has_cilium(kernel) || kernel.link_by_name(CALICO_EBPF_INTERFACE).is_some() {
        Visibility::Uncertain
    } else {
        Visibility::Visible
    }
}

pub(crate) fn send_visibility(ctx: &Context, visibility: Visibility, effects: &mut EffectQueue) {
    if ctx.settings.count_traffic {
        effects.push(Effect::CountTraffic(vec![TrafficInput::Visibility(visibility)]));
    }
}

pub(crate) fn send_services(ctx: &Context, changed: &BTreeSet<ServiceKey>, effects: &mut EffectQueue) {
    if ctx.settings.count_traffic && !changed.is_empty() {
        let services = ctx.cluster.managed_services();
        let to_input =
            |key: &ServiceKey| TrafficInput::Service(key.clone(), services.get(key).and_then(ServicePorts::of));
        effects.push(Effect::CountTraffic(changed.iter().map(to_input).collect()));
    }
}
