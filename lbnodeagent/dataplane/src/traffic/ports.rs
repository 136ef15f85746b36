//! The ports whose traffic is counted, and the Services that they belong to.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::ServiceKey;
use decisions::endpoint_slice::{TCP, UDP};
use decisions::placement::plan::ManagedService;

/// This many ports per Service are always counted, regardless of how many ports other Services have.
const GUARANTEED_PORTS: usize = 16;
/// How many (VIP, port) pairs can be counted across all Services, beyond each Service's `GUARANTEED_PORTS`. The cap is
/// needed because the kernel charges each set element to the agent's memory limit.
const MAX_EXTRA_PORTS: usize = 16_384;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Port {
    pub number: u16,
    pub protocol: u8,
}

impl Port {
    pub(super) const fn protocol_name(self) -> &'static str {
        match self.protocol {
            TCP => "TCP",
            UDP => "UDP",
            _ => "SCTP",
        }
    }
}

/// The key that identifies a counter in the nftables sets.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct VipPort {
    pub(super) vip: IpAddr,
    pub(super) port: Port,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePorts {
    pub vips: Box<[IpAddr]>,
    pub ports: Box<[Port]>,
}

impl ServicePorts {
    /// Returns the Service's VIPs and ports, or `None` if kube-proxy doesn't handle the Service.
    pub fn of(service: &ManagedService) -> Option<Self> {
        (!service.has_other_proxy).then(|| Self {
            vips: service.vips.clone(),
            ports: service
                .ports
                .iter()
                .map(|port| Port {
                    number: port.port,
                    protocol: port.protocol,
                })
                .collect(),
        })
    }

    fn extra_ports(&self) -> usize {
        self.ports.len().saturating_sub(GUARANTEED_PORTS) * self.vips.len()
    }
}

#[derive(Debug, Default)]
pub(super) struct PortIndex(BTreeMap<ServiceKey, ServicePorts>);

impl PortIndex {
    pub(super) fn get(&self, key: &ServiceKey) -> Option<&ServicePorts> {
        self.0.get(key)
    }

    pub(super) fn set(&mut self, key: ServiceKey, service: Option<ServicePorts>) {
        match service {
            Some(service) => self.0.insert(key, service),
            None => self.0.remove(&key),
        };
    }

    /// Whether [`Self::counted_ports`] omits ports because of `MAX_EXTRA_PORTS`.
    pub(super) fn is_truncated(&self) -> bool {
        self.0.values().map(ServicePorts::extra_ports).sum::<usize>() > MAX_EXTRA_PORTS
    }

    pub(super) fn counted_ports(&self) -> impl Iterator<Item = (&ServiceKey, VipPort)> {
        let mut room = MAX_EXTRA_PORTS;
        self.0.iter().flat_map(move |(key, service)| {
            let remaining = room.checked_sub(service.extra_ports());
            room = remaining.unwrap_or(room);
            let limit = remaining.map_or(GUARANTEED_PORTS, |_| service.ports.len());
            service
                .ports
                .iter()
                .take(limit)
                .flat_map(move |&port| service.vips.iter().map(move |&vip| (key, VipPort { vip, port })))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_services_leave_room_for_others() {
        let mut index = PortIndex::default();
        for (host, ports) in (1..=100).map(|host| (host, 1_000)).chain([(200, 2)]) {
            let service = ServicePorts {
                vips: [IpAddr::from([10, 0, 0, host])].into(),
                ports: (1..=ports).map(|number| Port { number, protocol: TCP }).collect(),
            };
            index.set(ServiceKey::new("default", format!("{host:03}")), Some(service));
        }

        assert!(index.is_truncated());
        assert!(index.counted_ports().count() <= MAX_EXTRA_PORTS + 101 * GUARANTEED_PORTS);
        assert_eq!(index.counted_ports().filter(|(key, _)| key.name == "200").count(), 2);
    }
}
