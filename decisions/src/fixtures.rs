//! Test fixtures that several modules share.

use std::collections::BTreeMap;
use std::net::IpAddr;

use crds::servicegroup::Group;
use crds::{Family, ServiceGroupSpec, ServiceKey};
use kube::runtime::watcher;
use serde::de::DeserializeOwned;

use crate::allocation::addresses::claim::{AddressClaim, PortSet, ServicePort, SharingRules};
use crate::allocation::request::AddressRequest;

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

pub(crate) fn service_key(name: &str) -> ServiceKey {
    ServiceKey::new("default", name)
}

pub(crate) fn claim(key: &str, port: i32) -> AddressClaim {
    let sharing = SharingRules {
        key: key.to_owned(),
        ..SharingRules::default()
    };
    AddressClaim {
        sharing: (!key.is_empty()).then(|| sharing.into()),
        ports: PortSet::from_iter([ServicePort {
            protocol: "TCP".into(),
            number: port,
        }]),
        is_foreign: false,
    }
}

pub(crate) fn request(name: &str, group: &str, families: &[Family]) -> AddressRequest {
    AddressRequest {
        service: service_key(name),
        groups: Some(group.to_owned())
            .into_iter()
            .filter(|name| !name.is_empty())
            .collect(),
        labels: BTreeMap::new(),
        pinned: Vec::new(),
        pin_source: None,
        group_source: None,
        former: Vec::new(),
        families: families.to_vec(),
        may_degrade: false,
        multi_pool: None,
        re_evaluate: false,
        is_changing_groups: false,
        claim: claim("", 80),
        events: Vec::new(),
    }
}

pub(crate) fn ips(texts: &[&str]) -> Vec<IpAddr> {
    texts.iter().map(|text| ip(text)).collect()
}

/// Parses a ServiceGroup spec from YAML. Panics if it is invalid.
pub(crate) fn parse_group(yaml: &str) -> Group {
    let spec: ServiceGroupSpec = serde_saphyr::from_str(yaml).unwrap();
    spec.parse().unwrap()
}

/// Parses pairs of group name and YAML spec.
pub(crate) fn parse_groups(specs: &[(&str, &str)]) -> BTreeMap<String, Group> {
    specs
        .iter()
        .map(|(name, yaml)| ((*name).to_owned(), parse_group(yaml)))
        .collect()
}

pub(crate) fn watch_apply_event<K: DeserializeOwned>(object: serde_json::Value) -> watcher::Event<K> {
    watcher::Event::Apply(serde_json::from_value(object).unwrap())
}
