//! Converts the objects of other load balancers to ServiceGroups, LBNodeAgents and annotations.
//!
//! The conversion is a pure function of the objects. Each load balancer has a module that reads its objects into an
//! `ImportDraft`. The remaining steps are shared, and determine the names, the subnets, the `default` group and the
//! Services' annotations. A setting without an equivalent becomes an [`ImportRemark`] with advice. The result is
//! validated with the allocator's and the agents' own parsers.
//!
//! Every input field is either converted, mentioned in a remark, or listed as having no effect. `tracked_field` records
//! which fields the converters read, and `unread_fields` reports the rest.

mod agent_configs;
mod bgp;
pub(crate) mod cluster_reader;
mod draft;
mod dual_announcement;
mod families;
mod groups;
mod input;
mod node_selectors;
mod ranges;
mod required_annotations;
mod reserved_pools;
mod route_attributes;
mod selectors;
mod service_annotations;
mod shared_addresses;
mod sources;
mod tracked_field;
mod unread_fields;

use std::collections::{BTreeSet, HashSet};

use crds::bgp::{RouteAttributes, route_conflicts};
use crds::servicegroup::Group;
use crds::{LBNodeAgent, LBNodeAgentSpec, ServiceGroup};
use kube::ResourceExt;
use serde_json::{Value, json};

use self::draft::{ForeignPool, ImportDraft};
pub use self::draft::{ImportRemark, RemarkSeverity};
pub(crate) use self::input::is_convertible;
use self::input::{ExistingObjects, ImportInput};
pub use self::input::{ImportOptions, SourceBalancer};
pub(crate) use self::required_annotations::parse_addresses;
pub use self::service_annotations::ServiceAnnotations;
pub(crate) use self::shared_addresses::connected_addresses;
use self::tracked_field::InputField;
use crate::input::files::{InputFiles, YamlDocument};

#[derive(Clone, Debug, Default)]
pub struct ImportResult {
    pub groups: Vec<ServiceGroup>,
    pub agents: Vec<LBNodeAgent>,
    pub services: Vec<ServiceAnnotations>,
    /// The BGP sessions, as Helm values for the chart.
    pub chart_values: Option<Value>,
    /// Differences and manual steps, with the warnings first.
    pub remarks: Vec<ImportRemark>,
    /// The first remark about input that could not be read. If there is one, the result is incomplete.
    pub failure: Option<ImportRemark>,
}

impl ImportResult {
    /// The ServiceGroups and LBNodeAgents.
    pub(crate) fn objects(&self) -> impl Iterator<Item = Value> {
        self.groups
            .iter()
            .map(|group| json!(group))
            .chain(self.agents.iter().map(|agent| json!(agent)))
    }
}

/// Converts objects that were read from a cluster. The ServiceGroups, Nodes and LBNodes among them show what already
/// exists.
pub fn import_objects(objects: &[Value], options: &ImportOptions) -> ImportResult {
    convert_objects(objects, false, ImportDraft::default(), options)
}

/// Computes the annotations that `move` writes on a cluster's Services. Set `copies_annotations` if the allocator
/// ignores MetalLB's and Cilium's annotations.
pub(crate) fn annotations_for_move(
    objects: &[Value],
    namespace: &str,
    copies_annotations: bool,
) -> Vec<ServiceAnnotations> {
    let draft = ImportDraft {
        is_for_move: true,
        copies_annotations,
        ..ImportDraft::default()
    };
    let options = ImportOptions {
        namespace: namespace.to_owned(),
        ..ImportOptions::default()
    };
    convert_objects(objects, false, draft, &options).services
}

/// Converts objects that were read from files.
pub fn import_files(files: InputFiles, options: &ImportOptions) -> ImportResult {
    let mut draft = ImportDraft::default();
    for (file, reason) in &files.unreadable {
        draft.add_failure(file, format!("it is left out: {reason}"));
    }

    // Drop duplicates, because the overlays in a directory often repeat an object.
    let mut seen = HashSet::new();
    let is_first: Vec<bool> = files.documents.iter().map(|it| seen.insert(&it.value)).collect();
    let distinct = files
        .documents
        .into_iter()
        .zip(is_first)
        .filter(|(_, is_first)| *is_first);
    let objects: Vec<Value> = distinct.map(|(document, _)| document_to_object(document)).collect();
    convert_objects(&objects, true, draft, options)
}

/// Converts a YAML document to an object. A document without a kind, such as a chart's values, is named after its file,
/// so that remarks can refer to it.
fn document_to_object(YamlDocument { value, file, .. }: YamlDocument) -> Value {
    if value.get("kind").is_some_and(Value::is_string) {
        return value;
    }

    let version = value.get("apiVersion").and_then(Value::as_str);
    let mut object = json!({"apiVersion": version, "metadata": {"name": format!("in {file}")}});
    if let Some(fields) = object.as_object_mut() {
        fields.insert("content".to_owned(), value);
    }
    object
}

fn convert_objects(
    objects: &[Value],
    is_from_files: bool,
    mut draft: ImportDraft,
    options: &ImportOptions,
) -> ImportResult {
    let input = &ImportInput::new(objects, is_from_files);
    let namespace = &options.namespace;
    let balancers = options.selected_balancers();

    let existing = ExistingObjects::from_input(objects, input, options);
    draft.copies_annotations |= input::ignores_foreign_annotations(input, namespace);
    for balancer in balancers {
        match balancer {
            SourceBalancer::Metallb => sources::metallb::read_objects(input, &existing.subnets, &mut draft),
            SourceBalancer::KubeVip => sources::kubevip::read_objects(input, &mut draft),
            SourceBalancer::Cilium => sources::cilium::read_objects(input, &existing, &mut draft),
            SourceBalancer::Servicelb => sources::servicelb::read_objects(input, &mut draft),
            SourceBalancer::Purelb => sources::purelb::read_objects(input, &existing.groups, &mut draft),
        }
    }
    unread_fields::report_custom_resources(&input.objects, balancers, &mut draft);

    let empty: Vec<ForeignPool> = draft.pools.extract_if(.., |pool| pool.ranges.is_empty()).collect();
    for pool in empty {
        draft.add_failure(pool.origin, "it has no usable range, and is left out");
    }

    groups::localize_pools_in_subnets(&mut draft, &existing);
    sources::calico::route_advertised_pools(input, &existing.subnets, &mut draft);
    families::resolve_session_families(&mut draft, &existing);
    node_selectors::warn_of_control_plane(&mut draft, &existing);
    groups::report_routed_in_subnets(&mut draft, &existing);
    groups::report_routed_beside_peers(&mut draft, &existing);
    groups::report_unused_sessions(&mut draft, &existing);
    groups::report_node_ips_in_pools(&mut draft, &existing);
    groups::assign_group_names(&mut draft, &existing);
    let mut import = ImportResult {
        groups: groups::build_groups(&mut draft, &existing, namespace),
        agents: agent_configs::build_agent_configs(&mut draft, &existing, namespace),
        ..ImportResult::default()
    };

    if let Some(bgp) = bgp::build_bgp_config(&mut draft) {
        import.chart_values = Some(bgp::to_chart_values(&bgp));
        let spec = LBNodeAgentSpec {
            bgp: Some(bgp),
            ..LBNodeAgentSpec::default()
        };
        // Create a separate LBNodeAgent for BGP, because the chart owns the one named `default`.
        let agent = agent_configs::new_agent_config("bgp", namespace, spec);
        import.agents.push(agent);
    }

    groups::drop_invalid_groups(&mut import.groups, &mut draft, &existing, namespace);
    reserved_pools::close_reserved_groups(&mut import.groups, &mut draft, &existing);
    let names: BTreeSet<String> = import.groups.iter().map(ResourceExt::name_any).collect();
    draft.pools.retain(|pool| names.contains(&pool.group));
    report_route_conflicts(&import.groups, &mut draft);
    import.groups.append(&mut draft.changed_groups);
    report_schema_errors(&import, &mut draft);

    let services = input
        .objects
        .iter()
        .zip(objects)
        .filter(|(field, _)| field.is_kind("", "Service"));
    import.services = service_annotations::annotate_services(services, &mut draft, &existing, options);
    if input.is_from_files {
        unread_fields::report_other_objects(&input.objects, balancers, &mut draft);
    }

    let is_empty = import.groups.is_empty() && import.agents.is_empty();
    import.failure = draft.failure.or(draft.skipped.filter(|_| is_empty));
    import.remarks = draft.remarks.into_sorted();
    import
}

fn report_route_conflicts(groups: &[ServiceGroup], draft: &mut ImportDraft) {
    let parsed = groups.iter().filter_map(|group| {
        let name = group.metadata.name.as_deref()?;
        Some((name, group.spec.parse().ok()?, group.spec.routes.as_deref()))
    });
    let parsed: Vec<(&str, Group, Option<&[RouteAttributes]>)> = parsed.collect();
    let routes = parsed
        .iter()
        .map(|(name, group, routes)| (*name, group.pools(), *routes));
    for conflict in route_conflicts(routes) {
        draft.add_warning("ServiceGroups", conflict.to_string());
    }
}

/// Reports values that the other load balancer allows but Bellwether's CRDs don't, such as a list that is too long.
fn report_schema_errors(import: &ImportResult, draft: &mut ImportDraft) {
    for object in import.objects() {
        if let Some(errors) = input::schema_errors(&object) {
            let message = format!("correct it before you apply it: {errors}");
            draft.add_failure(InputField::from(&object).title(), message);
        }
    }
}
