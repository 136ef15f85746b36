//! Reports K3s' servicelb. It has no pools to convert, because it serves Services on the nodes' own addresses.

use crate::migrate::import::draft::ImportDraft;
use crate::migrate::import::input::ImportInput;
use crate::migrate::import::tracked_field::filter_by_kind;

/// The node label with which K3s limits servicelb to some nodes.
const ENABLE_LABEL: &str = "svccontroller.k3s.cattle.io/enablelb";
/// The label with which a Service selects a subset of the enabled nodes.
const POOL_LABEL: &str = "svccontroller.k3s.cattle.io/lbpool";

pub(crate) fn read_objects(input: &ImportInput, draft: &mut ImportDraft) {
    let mut daemonsets = filter_by_kind(&input.objects, "apps", "DaemonSet")
        .into_iter()
        .filter(|daemonset| daemonset.name().starts_with("svclb-"));
    let Some(daemonset) = daemonsets.next() else { return };

    let count = 1 + daemonsets.count();
    let message = format!(
        "it serves {count} Services (such as {}) on the nodes' own addresses, which a ServiceGroup cannot assign. \
         Create the ServiceGroup default with a range of the nodes' subnet that DHCP does not use. Then start all K3s \
         servers with --disable=servicelb. Each Service keeps the node IPs until you run kubectl purelb move \
         NAMESPACE/NAME, which gives it a new address",
        daemonset.title()
    );
    draft.add_warning("K3s' servicelb", message);

    let mut enabled = filter_by_kind(&input.objects, "", "Node").into_iter().filter(|node| {
        node.labels("metadata.labels")
            .get(ENABLE_LABEL)
            .is_some_and(|value| value == "true")
    });
    if let Some(node) = enabled.next() {
        let message = format!(
            "the label {ENABLE_LABEL} limits servicelb to some nodes. To keep that limit, set nodeSelector: \
             {{matchLabels: {{{ENABLE_LABEL}: \"true\"}}}} in the ServiceGroup"
        );
        draft.add_warning(node.title(), message);
    }

    let mut in_pools = filter_by_kind(&input.objects, "", "Node").into_iter();
    if let Some(node) = in_pools.find(|node| node.labels("metadata.labels").contains_key(POOL_LABEL)) {
        let message = format!(
            "the label {POOL_LABEL} ties Services to pools of nodes. To keep that, create a ServiceGroup for each \
             pool, with matchLabels: {{{POOL_LABEL}: POOL}} in both its nodeSelector and its serviceSelector"
        );
        draft.add_warning(node.title(), message);
    }
}
