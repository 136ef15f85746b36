//! Finds the Service ports for which kube-proxy has no endpoint.

use std::collections::BTreeSet;

use crds::Family;
use decisions::endpoint_slice::{NamedPort, SliceEndpoints};
use decisions::placement::plan::ManagedService;

use super::Port;
use crate::endpoint_lookup::{MAX_SLICE_SEARCHES, endpoints_in_family, target_port};

/// Returns the ports of a Service that certainly have no usable endpoint in an IP family.
pub fn unserved_ports<'a>(
    service: &ManagedService,
    slices: impl Iterator<Item = &'a SliceEndpoints>,
    family: Family,
) -> BTreeSet<Port> {
    let is_usable = |slice: &&SliceEndpoints| {
        let is_family_unknown = slice.has_usable && slice.endpoints.is_empty();
        is_family_unknown || endpoints_in_family(slice, family).next().is_some()
    };
    let usable: Vec<&SliceEndpoints> = slices.filter(is_usable).collect();
    if usable.is_empty() {
        return service.all_ports().collect();
    }

    // A named target port may be missing from all Pods.
    let is_served = |port: &NamedPort| usable.iter().any(|slice| target_port(slice, port).is_some());
    let checked = service.ports.iter().take(MAX_SLICE_SEARCHES / usable.len());
    let unserved = checked.filter(|port| !is_served(port));
    unserved.map(|port| (port.protocol, port.port)).collect()
}

#[cfg(test)]
mod tests {
    use decisions::endpoint_slice::{Endpoint, TCP};

    use super::*;

    #[test]
    fn port_needs_an_endpoint_in_its_family_and_a_target_port() {
        let [http, admin] = [("http", 80), ("admin", 81)].map(|(name, port)| NamedPort {
            name: name.into(),
            protocol: TCP,
            port,
        });
        let service = ManagedService {
            ports: [http.clone(), admin].into(),
            ..ManagedService::default()
        };
        let endpoint = Endpoint {
            address: [10, 0, 0, 1].into(),
            node: None,
            is_ready: false,
        };
        let mut slice = SliceEndpoints {
            has_usable: true,
            is_complete: true,
            endpoints: [endpoint].into(),
            ports: [http].into(),
            ..SliceEndpoints::default()
        };
        let find = |slice: &SliceEndpoints, family| -> Vec<u16> {
            let ports = unserved_ports(&service, [slice].into_iter(), family);
            ports.into_iter().map(|(_, port)| port).collect()
        };

        assert_eq!(find(&SliceEndpoints::default(), Family::V4), [80, 81]);
        assert_eq!(find(&slice, Family::V6), [80, 81]);
        assert_eq!(find(&slice, Family::V4), [81]);
        slice.is_complete = false;
        assert_eq!(find(&slice, Family::V4).len(), 0);
    }
}
