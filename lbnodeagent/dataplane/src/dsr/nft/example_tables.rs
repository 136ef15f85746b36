//! Tables with every kind of rule, for the tests that need no kernel.

use std::sync::Arc;

use super::listing::TableListing;
use super::*;
use crate::dsr::backend_ids::BackendsId;
use crate::dsr::peers::DsrNodes;
use crate::dsr::tunnel::TunnelPaths;

const MASQUERADE_MARK: u32 = 0x4000;

/// Has something for each rule that depends on the cluster: a peer on two links, ports with and without session
/// affinity, and local Pods.
fn example_update(family: Family) -> TableUpdate {
    let addresses = [
        (2, "192.0.2.7"),
        (2, "2001:db8:2::7"),
        (3, "198.51.100.7"),
        (3, "2001:db8:3::7"),
    ];
    let addresses = addresses.map(|(link, ip)| (link, ip.parse().unwrap()));
    let peer = DsrPeer {
        number: 7,
        addresses: addresses.map(|(link, ip)| ((link, Family::of(ip)), ip)).into(),
        ..DsrPeer::default()
    };
    let slots = u32::from(slots::FULL_TABLE_SLOTS);
    TableUpdate {
        families: [family].into(),
        nodes: Arc::new(DsrNodes {
            peers: vec![peer],
            ..DsrNodes::default()
        }),
        shapes: [slots, slots | BackendsId::STICKY_FLAG].into(),
        local_pod_counts: [2].into(),
        ..TableUpdate::default()
    }
}

fn list_table(family: Family, method: CopyMethod, tunnel: Option<TunnelPaths>) -> TableListing {
    let (mut update, timeout) = (example_update(family), OwnedTable::Dsr.element_timeout());
    update.paths.tunnel = tunnel;
    let batch = encode_update(
        &update,
        |_| Some(MASQUERADE_MARK),
        |_| method,
        timeout,
        &BTreeSet::new(),
    );
    let mut listing = TableListing::new(family);
    listing.apply(&batch);
    listing.apply(&encode_budget(family));
    listing.apply(&encode_bridged_flows(family));
    listing
}

/// The usual table, followed by its variants. Each has a title.
pub(super) fn list_variants(family: Family) -> [(&'static str, TableListing); 4] {
    let table = list_table(family, CopyMethod::Dup, None);
    let mut uninstalled = table.clone();
    let mut batch = NftBatch::new();
    ChainWriter::new(OwnedTable::Dsr.in_family(family), &mut batch).write_uninstalled_chain();
    uninstalled.apply(&batch);

    [
        ("The table", table),
        (
            "If the kernel lacks dup, for peer 7 on links 2 and 3",
            list_table(family, CopyMethod::Tee, None),
        ),
        ("During an uninstall", uninstalled),
        (
            "With the tunnel between racks",
            list_table(family, CopyMethod::Dup, Some(TunnelPaths::default())),
        ),
    ]
}
