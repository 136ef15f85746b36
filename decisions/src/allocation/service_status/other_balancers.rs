//! Recognizes other load balancers by the conditions and annotations that they leave on Services.

use crds::annotations::{FOREIGN_KEYS, FOREIGN_MARKS};
use crds::record;
use crds::service::annotation;
use k8s_openapi::api::core::v1::Service;

/// A load balancer that may run in the same cluster.
#[derive(Debug, PartialEq, Eq)]
pub struct OtherBalancer {
    /// The product's name, as in [`FOREIGN_KEYS`] and [`FOREIGN_MARKS`].
    pub name: &'static str,
    /// The condition types that it writes on the Services that it manages.
    conditions: &'static [&'static str],
    /// Says that it manages a Service, and how to stop it.
    pub(crate) advice: &'static str,
}

static OTHER_BALANCERS: [OtherBalancer; 3] = [
    OtherBalancer {
        name: "Cilium",
        conditions: &["cilium.io/IPAMRequestSatisfied", "io.cilium/lb-ipam-request-satisfied"],
        advice: "Cilium's LB-IPAM manages this Service: set defaultLBServiceIPAM: none in its chart, and restart \
                 cilium-operator. Delete a CiliumLoadBalancerIPPool only after kubectl purelb move has taken over its \
                 Services",
    },
    OtherBalancer {
        name: "MetalLB",
        conditions: &[],
        advice: "MetalLB manages this Service: take over its other Services with kubectl purelb move. Then remove it, \
                 or start it with --lb-class=metallb.io/metallb",
    },
    OtherBalancer {
        name: "kube-vip",
        conditions: &[],
        advice: "kube-vip manages this Service: take over its other Services with kubectl purelb move. Then set its \
                 variable lb_class_only to \"true\", or svc_enable to \"false\"",
    },
];

impl OtherBalancer {
    /// The load balancer that has marked the Service as its own. The mark stays after that load balancer is removed.
    pub fn managing(service: &Service) -> Option<&'static Self> {
        OTHER_BALANCERS.iter().find(|balancer| {
            let mut marks = FOREIGN_MARKS.iter().filter(|(_, name)| *name == balancer.name);
            let has_condition = |type_: &&str| record::condition(service, type_).is_some();
            marks.any(|(key, _)| annotation(service, key).is_some()) || balancer.conditions.iter().any(has_condition)
        })
    }

    /// The load balancer that is most likely to clear the Service's addresses. MetalLB removes its mark when it does
    /// that, so the fallbacks are `last_seen`, whose mark was on any Service earlier, and the user's annotations.
    pub fn likely_writer(service: &Service, last_seen: Option<&'static Self>) -> Option<&'static Self> {
        let is_configured = |balancer: &&Self| {
            let mut keys = FOREIGN_KEYS.iter().filter(|(_, name, _)| *name == balancer.name);
            keys.any(|(key, ..)| annotation(service, key).is_some())
        };
        Self::managing(service)
            .or(last_seen)
            .or_else(|| OTHER_BALANCERS.iter().find(is_configured))
    }
}
