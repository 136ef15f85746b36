//! K3s' servicelb: no pools, the nodes' own addresses with a port of each.

use super::field::of_kind;
use super::{Draft, ImportInput};

/// The label by which K3s confines it to some nodes.
const ENABLED: &str = "svccontroller.k3s.cattle.io/enablelb";

pub(super) fn read(input: &ImportInput, draft: &mut Draft) {
    let sets = of_kind(&input.objects, "apps", "DaemonSet").into_iter();
    let mut sets = sets.filter(|set| set.name().starts_with("svclb-"));
    let Some(set) = sets.next() else { return };
    let count = 1 + sets.count();
    draft.remark(
        "K3s' servicelb",
        format!(
            "it serves {count} Services (such as {}) on the nodes' own addresses, which a ServiceGroup cannot assign. Create the \
             ServiceGroup default with a range of the nodes' subnet that DHCP does not use. Then start K3s with --disable=servicelb. \
             These Services get new addresses",
            set.title()
        ),
    );
    let nodes = of_kind(&input.objects, "", "Node").into_iter();
    let mut enabled = nodes.filter(|node| {
        node.labels("metadata.labels")
            .get(ENABLED)
            .is_some_and(|value| value == "true")
    });
    if let Some(node) = enabled.next() {
        draft.remark(
            node.title(),
            format!(
                "the label {ENABLED} confines servicelb to some nodes: nodeSelector: {{matchLabels: {{{ENABLED}: \"true\"}}}} of an LBNodeAgent \
                 does the same"
            ),
        );
    }
}
