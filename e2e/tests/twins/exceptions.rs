//! The known differences from plain layer 2.

use super::alarm::{Alarm, Fault};
use super::events::Step;
use super::services::{Pods, Policy, Pool, ServiceOption};

pub(super) struct Exception {
    pub(super) reason: &'static str,
    /// A page of the manual, and the words there that tell users.
    manual: (&'static str, &'static str),
    applies: fn(&Alarm) -> bool,
}

pub(super) const EXCEPTIONS: &[Exception] = &[
    Exception {
        reason: "A UDP session stays with its terminating Pod on purpose, so that stateful protocols can finish",
        manual: ("dsr-reference.md", "a UDP session keeps its Pod"),
        applies: |alarm| {
            matches!(alarm.fault, Fault::UdpOutage | Fault::WorseUdpSession)
                && matches!(alarm.step, Step::EvictPod | Step::Drain)
                && alarm.service_is(|service| service.policy == Policy::Local)
        },
    },
    Exception {
        reason: "A network policy sees a node IP if kube-proxy chooses the Pod, and `check` can't see policies",
        manual: ("dsr-reference.md", "the policy then sees a node IP"),
        applies: |alarm| {
            alarm.fault == Fault::SilentCheck
                && alarm.setups.has("network-policy")
                && alarm.service_is(|service| service.policy == Policy::Cluster && service.pods != Pods::HostNetwork)
        },
    },
    Exception {
        reason: "A VLAN without `gateway` may be meant for its own hosts, so the strict source check earns only a note",
        manual: ("vlan.md", "reports this only as a note"),
        applies: |alarm| {
            alarm.fault == Fault::SilentCheck
                && alarm.setups.has("rp-filter-1")
                && alarm.service_is(|service| service.pool == Pool::VlanWithoutGateway)
        },
    },
    Exception {
        reason: "Without node IPs in the subnet there is no DSR, so connections break when a VIP moves. Across racks, no peer can see that a kernel keeps its VIPs during an upgrade",
        manual: (
            "vlan.md",
            "and again when it returns. If nodes share no subnet at all, as in different racks, an upgrade can move \
             VIPs too",
        ),
        applies: |alarm| {
            alarm.fault == Fault::BrokenConnection
                && (alarm.step != Step::UpgradeAgents || alarm.setups.has("two-racks"))
                && alarm.setups.has("vlan-without-node-ips")
                && alarm.service_is(|service| service.pool.is_on_vlan())
        },
    },
    Exception {
        reason: "Without DSR, a shared VIP's owner can't serve a `Local` Service whose Pods are elsewhere",
        manual: ("announcing-reference.md", "A shared VIP has one owner"),
        applies: |alarm| {
            alarm.is_about_failures()
                && alarm.setups.has("vlan-without-node-ips")
                && alarm.service_has(ServiceOption::Shared)
                && alarm.service_is(|service| service.policy == Policy::Local && service.pool.is_on_vlan())
                && alarm.service_is(|service| service.pods == Pods::OneNode)
        },
    },
    Exception {
        reason: "A host port with the Service's port number answers while kube-proxy has no Pod for a connection",
        manual: ("security.md", "The host port still receives a connection to the VIP"),
        applies: |alarm| {
            let lacks_agent = matches!(
                alarm.step,
                Step::UpgradeAgents | Step::CrashWhilePodRestarts | Step::MovePodWithoutAgent | Step::RestartAgent
            );
            let has_changing_pods =
                alarm.service_is(|service| service.pods != Pods::Nowhere) && alarm.step != Step::Idle;
            let is_wrong_pod =
                alarm.fault == Fault::WrongPod && (lacks_agent || has_changing_pods || alarm.step.resets_node());
            // This step creates the node's first host port.
            let admits_stranger =
                (alarm.fault, alarm.step) == (Fault::Exposure, Step::RestartProxy) && alarm.is_brief_host_port_reply();
            alarm.setups.has("host-ports") && (is_wrong_pod || admits_stranger)
        },
    },
    Exception {
        reason: "Only an agent advertises a routed VIP, or announces a VIP that DSR can't forward to it, as only MetalLB's speaker does",
        manual: (
            "failover-reference.md",
            "it doesn't advertise the VIP until an agent starts. Nor does it take over a local VIP",
        ),
        applies: |alarm| {
            let is_unadvertised = (alarm.is_about_failures() || alarm.fault == Fault::SilentCheck)
                && matches!(alarm.step, Step::CrashWhilePodRestarts | Step::MovePodWithoutAgent)
                && alarm.service_is(|service| service.pool == Pool::Routed);
            let is_unannounced = alarm.is_about_failures()
                && alarm.step == Step::CrashWhilePodRestarts
                && alarm.setups.has("vlan-without-node-ips")
                && alarm.service_is(|service| service.pool.is_on_vlan());
            (is_unadvertised || is_unannounced)
                && alarm.service_is(|service| (service.policy, service.pods) == (Policy::Local, Pods::OneNode))
        },
    },
    Exception {
        reason: "A hidden IPv6 VIP needs a running agent on some node, as every VIP needs one of MetalLB's speakers",
        manual: (
            "announcing-reference.md",
            "While no agent can, nothing answers NDP for it",
        ),
        applies: |alarm| {
            let has = |name| alarm.setups.has(name);
            let has_one_candidate = |pool| {
                let has_two_nodes = has("two-nodes") || (has("two-racks") && pool == Pool::Lan);
                has("one-node") || (has_two_nodes && has("excluded-control-plane"))
            };
            let lacks_agent = match alarm.step {
                Step::CrashWhilePodRestarts | Step::MovePodWithoutAgent => {
                    // The lab's agents have no Pods whose crash `check` could see, and a single node has no peers.
                    let is_unnoticed = alarm.fault == Fault::SilentCheck && has("one-node");
                    alarm.is_about_failures() || alarm.fault == Fault::BrokenConnection || is_unnoticed
                }
                Step::RestartAgent => alarm.fault == Fault::Outage,
                _ => false,
            };
            lacks_agent
                && has("calico-first-found")
                && alarm.path.is_some_and(|path| !path.is_ipv4())
                && alarm.service_is(|service| service.pool != Pool::Routed && has_one_candidate(service.pool))
        },
    },
    Exception {
        reason: "An agent doubts that it reaches Pods on nodes that can't announce the VIP, because their replies may get lost",
        manual: (
            "dsr-reference.md",
            "`check` reports PLB439 for a Service whose only Pods are on excluded nodes, even if its other clients are \
             served. It always does if all Pods are outside the VIP's subnet",
        ),
        applies: |alarm| {
            let shares_vlan_across_racks = alarm.setups.has("two-racks") && alarm.setups.has("vlan-with-node-ips");
            let is_in_other_rack = shares_vlan_across_racks && alarm.detail.contains("on nodes in other subnets");
            alarm.fault == Fault::NeedlessWarning
                && (alarm.setups.has("excluded-control-plane") || is_in_other_rack)
                && alarm.detail.starts_with("PLB439 ")
        },
    },
];

/// The index of the row that explains an alarm.
pub(super) fn find(alarm: &Alarm) -> Option<usize> {
    EXCEPTIONS.iter().position(|row| (row.applies)(alarm))
}

#[test]
fn manual_tells_users_of_each_exception() -> anyhow::Result<()> {
    assert!(EXCEPTIONS.len() <= 10, "fix a fault instead of adding a row");
    for Exception {
        manual: (page, words), ..
    } in EXCEPTIONS
    {
        let text = std::fs::read_to_string(format!("{}/../docs/{page}", env!("CARGO_MANIFEST_DIR")))?;
        let text = text.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.contains(words), "{page} no longer says {words:?}");
    }
    Ok(())
}
