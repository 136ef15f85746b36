//! The input of an import: the supported load balancers, their objects, and the namespaces that are trusted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use clap::ValueEnum;
use crds::ServiceGroup;
use crds::annotations::{self, SERVICE_GROUP};
use ipnet::IpNet;
use serde_json::Value;

use super::draft::ImportDraft;
use super::tracked_field::{InputField, filter_by_kind};
use crate::input::schema::{KindSchema, join_errors};
use crate::output::render::join_all;

/// A load balancer whose objects are read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum SourceBalancer {
    /// MetalLB: its custom resources, and the configuration of releases up to 0.12
    Metallb,
    /// kube-vip and its cloud provider
    KubeVip,
    /// Cilium's LB-IPAM, L2 announcements and BGP
    Cilium,
    /// K3s' servicelb (Klipper)
    Servicelb,
    /// PureLB's BGP configuration. Its other objects need no conversion
    Purelb,
}

impl SourceBalancer {
    /// Returns the product's name for messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Metallb => "MetalLB",
            Self::KubeVip => "kube-vip",
            Self::Cilium => "Cilium",
            Self::Servicelb => "K3s' servicelb",
            Self::Purelb => "PureLB",
        }
    }
}

/// Options of an import.
#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// The load balancers to import from. An empty list means all of them.
    pub balancers: Vec<SourceBalancer>,
    /// The namespace in which Bellwether is installed.
    pub namespace: String,
    /// Subnets of the nodes, in addition to those that LBNodes report.
    pub subnets: Vec<IpNet>,
    /// Do not pin Services to their current addresses, even if the allocator would otherwise replace them.
    pub skips_pinning: bool,
}

impl ImportOptions {
    pub(super) fn selected_balancers(&self) -> &[SourceBalancer] {
        match self.balancers.as_slice() {
            [] => SourceBalancer::value_variants(),
            selected => selected,
        }
    }
}

/// The custom resources of a load balancer that are converted.
#[derive(Clone, Copy, Debug)]
pub(super) struct BalancerCrds {
    pub(super) balancer: SourceBalancer,
    pub(super) group: &'static str,
    /// The API versions, from newest to oldest.
    pub(super) versions: &'static [&'static str],
    pub(super) kinds: &'static [&'static str],
}

pub(super) const CUSTOM_KINDS: [BalancerCrds; 3] = [
    BalancerCrds {
        balancer: SourceBalancer::Purelb,
        group: "bgp.purelb.io",
        versions: &["v1"],
        kinds: &["BGPConfiguration"],
    },
    BalancerCrds {
        balancer: SourceBalancer::Metallb,
        group: "metallb.io",
        versions: &["v1beta2", "v1beta1"],
        kinds: &[
            "IPAddressPool",
            "AddressPool",
            "L2Advertisement",
            "BGPAdvertisement",
            "BGPPeer",
            "BFDProfile",
            "Community",
        ],
    },
    BalancerCrds {
        balancer: SourceBalancer::Cilium,
        group: "cilium.io",
        versions: &["v2", "v2alpha1"],
        kinds: &[
            "CiliumLoadBalancerIPPool",
            "CiliumL2AnnouncementPolicy",
            "CiliumBGPPeeringPolicy",
            "CiliumBGPClusterConfig",
            "CiliumBGPAdvertisement",
            "CiliumBGPPeerConfig",
            "CiliumBGPNodeConfigOverride",
        ],
    },
];

/// Whether this is a custom resource that `import` converts.
pub(crate) fn is_convertible(group: &str, kind: &str) -> bool {
    CUSTOM_KINDS
        .iter()
        .any(|custom| custom.group == group && custom.kinds.contains(&kind))
}

/// Describes the fields of an object that violate its schema, in one line.
pub(super) fn schema_errors(object: &Value) -> Option<String> {
    let errors = KindSchema::for_object(object)?.check_fields(object);
    (!errors.is_empty()).then(|| join_errors(&errors))
}

/// The objects that the converters read.
pub(super) struct ImportInput {
    pub(super) objects: Vec<InputField>,
    /// Whether the objects come from files that the user chose. In a cluster, anyone who owns a namespace can add
    /// objects.
    pub(super) is_from_files: bool,
}

impl ImportInput {
    pub(super) fn new(objects: &[Value], is_from_files: bool) -> Self {
        let objects = objects.iter().map(InputField::from).collect();
        Self { objects, is_from_files }
    }
}

/// The namespaces whose objects are trusted to come from a load balancer's administrator. These are the namespaces that
/// its controller runs in.
///
/// Anyone who owns a namespace can create a pool or a `ConfigMap` with any name in it, and can even run a controller.
/// Only administrators can create `ClusterRoleBinding`s, so those identify the real controller.
#[derive(Debug)]
pub(super) struct TrustedNamespaces {
    pub(super) balancer: SourceBalancer,
    pub(super) namespaces: BTreeSet<String>,
    /// Whether the objects are trusted in any namespace, provided that they are all in the same one. This is set if the
    /// input comes from files that contain no binding for the load balancer.
    pub(super) allows_any_single: bool,
}

impl TrustedNamespaces {
    /// Finds the namespaces of the ServiceAccounts in the `ClusterRoleBinding`s that are named after `balancer`. If
    /// there are none, it uses the load balancer's usual namespace.
    pub(super) fn for_balancer(input: &ImportInput, balancer: SourceBalancer) -> Self {
        let (name_part, defaults) = match balancer {
            SourceBalancer::Metallb => ("metallb", &["metallb-system"][..]),
            SourceBalancer::Purelb => ("purelb:", &["purelb", "purelb-system"][..]),
            SourceBalancer::Cilium => ("cilium", &["kube-system"][..]),
            SourceBalancer::KubeVip | SourceBalancer::Servicelb => ("kube-vip", &["kube-system"][..]),
        };

        let bindings = filter_by_kind(&input.objects, "rbac.authorization.k8s.io", "ClusterRoleBinding")
            .into_iter()
            .filter(|binding| binding.name().contains(name_part));
        let subjects = bindings.flat_map(|binding| binding.list("subjects"));
        let accounts = subjects.filter(|subject| subject.kind() == "ServiceAccount");
        let mut namespaces: BTreeSet<String> = accounts
            .filter_map(|account| account.peek_text("namespace"))
            .map(ToOwned::to_owned)
            .collect();

        let allows_any_single = input.is_from_files && namespaces.is_empty();
        // kube-vip's static Pods have no ServiceAccount, so always trust its usual namespace.
        if namespaces.is_empty() || balancer == SourceBalancer::KubeVip {
            namespaces.extend(defaults.iter().map(ToString::to_string));
        }
        Self {
            balancer,
            namespaces,
            allows_any_single,
        }
    }

    /// Whether an object is in one of the namespaces. Files may leave the namespace out.
    pub(super) fn contains(&self, object: &InputField) -> bool {
        object.namespace().is_none_or(|name| self.namespaces.contains(name))
    }

    /// Returns the objects in trusted namespaces, and adds a remark for each object that is left out.
    pub(super) fn select_trusted<'a>(
        &self,
        objects: impl IntoIterator<Item = &'a InputField>,
        draft: &mut ImportDraft,
    ) -> Vec<&'a InputField> {
        let mut objects: Vec<&InputField> = objects.into_iter().collect();
        let used: BTreeSet<&str> = objects.iter().filter_map(|object| object.namespace()).collect();
        if self.allows_any_single && used.len() == 1 {
            return objects;
        }

        for object in objects.extract_if(.., |object| !self.contains(object)) {
            let message = format!(
                "ignored: {} runs in namespace {}, and objects in other namespaces are not trusted. If it really runs \
                 in this object's namespace, pass only that namespace's objects with -f",
                self.balancer.name(),
                join_all(&self.namespaces, " and ")
            );
            object.mark_read();
            draft.add_skipped(object.title(), message);
        }
        objects
    }
}

/// Whether the input contains an allocator Deployment with `allocator.foreignAnnotations` turned off.
pub(super) fn ignores_foreign_annotations(input: &ImportInput, namespace: &str) -> bool {
    let deployments = filter_by_kind(&input.objects, "apps", "Deployment").into_iter();
    deployments
        .filter(|deployment| deployment.name() == "allocator")
        .filter(|deployment| input.is_from_files || deployment.namespace() == Some(namespace))
        .flat_map(|deployment| deployment.list("spec.template.spec.containers"))
        .flat_map(|container| container.list("env"))
        .filter(|variable| variable.peek_text("name") == Some("PURELB_FOREIGN_ANNOTATIONS"))
        .any(|variable| variable.peek_text("value") == Some("false"))
}

/// The pools or groups that a Service names, in the annotation that takes precedence.
fn named_pools(service: &Value) -> impl Iterator<Item = String> {
    let annotated = service.pointer("/metadata/annotations");
    let mut keys = std::iter::once(SERVICE_GROUP).chain(annotations::compatible_keys(SERVICE_GROUP));
    let names = keys.find_map(|key| annotated?.get(key)?.as_str());
    names.unwrap_or_default().split(',').map(|name| name.trim().to_owned())
}

/// Existing objects, apart from those of other load balancers.
pub(super) struct ExistingObjects {
    /// Bellwether's ServiceGroups.
    pub(super) groups: Vec<ServiceGroup>,
    /// The pools and groups that Services name.
    pub(super) named_pools: BTreeSet<String>,
    /// Subnets of nodes.
    pub(super) subnets: Vec<IpNet>,
    /// Addresses of nodes.
    pub(super) node_ips: BTreeSet<IpAddr>,
    /// Each node's labels, by node name.
    pub(super) node_labels: BTreeMap<String, BTreeMap<String, String>>,
}

impl ExistingObjects {
    pub(super) fn has_group(&self, name: &str) -> bool {
        let mut names = self.groups.iter().filter_map(|group| group.metadata.name.as_deref());
        names.any(|existing| existing == name)
    }

    pub(super) fn from_input(objects: &[Value], input: &ImportInput, options: &ImportOptions) -> Self {
        let purelb_objects = input
            .objects
            .iter()
            .zip(objects)
            .filter(|(field, _)| field.is_kind(crds::API_GROUP, "ServiceGroup"));
        let groups = purelb_objects.filter_map(|(_, object)| serde_json::from_value(object.clone()).ok());

        let services =
            input.objects.iter().zip(objects).filter(|(field, _)| {
                field.is_kind("", "Service") && field.peek_text("spec.type") == Some("LoadBalancer")
            });

        let nodes = filter_by_kind(&input.objects, crds::API_GROUP, "LBNode")
            .into_iter()
            .filter(|node| node.namespace().is_none_or(|namespace| namespace == options.namespace));
        let interfaces = nodes.flat_map(|node| node.list("status.interfaces"));
        let subnets = interfaces
            .flat_map(|interface| interface.texts("subnets"))
            .filter_map(|net| net.parse::<IpNet>().ok());
        let given = options.subnets.iter().copied();

        let nodes = filter_by_kind(&input.objects, "", "Node").into_iter();
        let node_labels = nodes
            .clone()
            .map(|node| (node.name().to_owned(), node.labels("metadata.labels")));
        let addresses = nodes
            .flat_map(|node| node.list("status.addresses"))
            .filter_map(|address| address.peek_text("address")?.parse().ok());

        Self {
            groups: groups.collect(),
            named_pools: services.flat_map(|(_, service)| named_pools(service)).collect(),
            subnets: given.chain(subnets).map(|net| net.trunc()).collect(),
            node_ips: addresses.collect(),
            node_labels: node_labels.collect(),
        }
    }
}
