//! The CustomResourceDefinitions, generated from the Rust types and kept in `crds/*.yaml`.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::{
    CustomResourceDefinition, CustomResourceDefinitionVersion, JSON, JSONSchemaProps, JSONSchemaPropsOrArray,
    JSONSchemaPropsOrBool, ValidationRule,
};
use kube::CustomResourceExt;
use serde_json::json;

use crate::lbnodeagent::{DUMMY_INTERFACE, LINK_NAME_ADVICE};
use crate::pool::AUTO;
use crate::{LBNode, LBNodeAgent, ServiceGroup};

/// Generates the CustomResourceDefinitions, each paired with the name of its YAML file.
pub fn definitions() -> [(&'static str, CustomResourceDefinition); 3] {
    [
        ("purelb.io_servicegroups.yaml", service_group_crd()),
        ("purelb.io_lbnodeagents.yaml", lb_node_agent_crd()),
        ("purelb.io_lbnodes.yaml", lb_node_crd()),
    ]
}

fn service_group_crd() -> CustomResourceDefinition {
    let mut definition = ServiceGroup::crd();
    for schema in version_schemas(&mut definition) {
        normalize_schema(schema);
        add_pool_rules(schema);
        schema.x_kubernetes_validations = Some(validation_rules(&[NAME_LENGTH_RULE]));
    }

    add_v1_version(&mut definition);
    for (schema, rules) in version_schemas(&mut definition).zip([V1_SPEC_RULES, V2_SPEC_RULES]) {
        if let Some(spec) = schema_property(schema, &["spec"]) {
            spec.x_kubernetes_validations = Some(validation_rules(rules));
        }
    }
    set_v1_default(&mut definition, &["spec", "announce"], "Auto");
    definition
}

const V1_SPEC_RULES: &[(&str, &str)] = &[
    POOL_NEEDS_SUBNET_RULE,
    ROUTES_NEED_REMOTE_RULE,
    (
        "has(self.local) || has(self.remote) || has(self.external) || has(self.netbox)",
        "one of local and netbox must be specified",
    ),
];

const V2_SPEC_RULES: &[(&str, &str)] = &[
    POOL_NEEDS_SUBNET_RULE,
    ROUTES_NEED_REMOTE_RULE,
    (
        "(has(self.netbox) && !has(self.local) && !has(self.remote) && !has(self.external)) || \
         (has(self.local) ? 1 : 0) + (has(self.remote) ? 1 : 0) + (has(self.external) ? 1 : 0) == 1",
        "exactly one of local, remote, or external must be specified",
    ),
    (
        "!has(self.enforceNamespaces) || !self.enforceNamespaces || has(self.namespaceSelector) || \
         (has(self.namespaces) && size(self.namespaces) > 0)",
        "enforceNamespaces requires a non-empty namespaces list, otherwise it silently enforces nothing. \
         A namespaceSelector can replace the list",
    ),
    (
        "!has(self.namespaceDefault) || !self.namespaceDefault || has(self.namespaceSelector) || \
         (has(self.namespaces) && size(self.namespaces) > 0)",
        "namespaceDefault requires a non-empty namespaces list, otherwise it defaults nothing. \
         A namespaceSelector can replace the list",
    ),
];

const HAS_POOL_RULE: &str = "has(self.v4pool) || has(self.v6pool) || (has(self.v4pools) && size(self.v4pools) > 0) || \
    (has(self.v6pools) && size(self.v6pools) > 0)";
const HAS_POOL_MESSAGE: &str = "at least one pool must be specified: v4pool, v6pool, v4pools or v6pools";

/// Builds the validation rules for `spec.local`, which can define a pool directly in its own `pool` and `subnet`
/// fields. This is called a flat pool.
///
/// `rules` are the rules for a nested pool such as `v4pool`. They are rewritten to apply only if `spec.local` has a
/// flat pool. Two rules are added: the group needs at least one pool, and a flat pool can't be combined with a `v4pool`
/// or `v6pool` of the same IP family.
fn flat_pool_rules(mut rules: Vec<ValidationRule>) -> Vec<ValidationRule> {
    let is_not_flat = "!has(self.pool) || !has(self.subnet)";
    for rule in &mut rules {
        rule.rule = format!("{is_not_flat} || ({})", rule.rule);
    }

    let no_duplicate = format!("{is_not_flat} || !(self.subnet.contains(':') ? has(self.v6pool) : has(self.v4pool))");
    let has_pool = format!("has(self.pool) || {HAS_POOL_RULE}");
    let duplicate_message = "pool and subnet duplicate v4pool or v6pool: keep one of the two";
    rules.push(validation_rule(&no_duplicate, duplicate_message));
    rules.push(validation_rule(&has_pool, HAS_POOL_MESSAGE));
    rules
}

/// Limits the name length of a group that uses an external IPAM provider. The group's name becomes part of a finalizer
/// on its Services, and Kubernetes limits that part to 63 characters.
const NAME_LENGTH_RULE: (&str, &str) = (
    "!(has(self.spec.external) || has(self.spec.netbox)) || size(self.metadata.name) <= 63",
    "metadata.name of a group with external or netbox must have at most 63 characters",
);

const ROUTES_NEED_REMOTE_RULE: (&str, &str) = (
    "!has(self.routes) || has(self.remote)",
    "routes needs remote: only remote pools are advertised to routers",
);

const POOL_NEEDS_SUBNET_RULE: (&str, &str) = (
    "!has(self.local) || has(self.local.pool) == has(self.local.subnet)",
    "local.pool and local.subnet must be set together",
);

/// Accepts the empty string, and the names that [`crate::lbnodeagent::is_valid_link_name`] accepts. It also accepts a
/// stored name, because before Kubernetes 1.33, a failed rule would block updates to the object's status.
const LINK_NAME_RULE: &str = "self.matches('^[!-~]*$') && !self.matches('[/:%]') && \
    !(self in ['all', 'default', '.', '..']) || oldSelf == optional.of(self)";

fn add_dummy_interface_rules(schema: &mut JSONSchemaProps) {
    for name in ["dummyInterface", "extlbint"] {
        let message = format!("{name} is not a valid interface name: {LINK_NAME_ADVICE}");
        if let Some(field) = schema_property(schema, &["spec", "local", name]) {
            field.x_kubernetes_validations = Some(vec![ValidationRule {
                optional_old_self: Some(true),
                ..validation_rule(LINK_NAME_RULE, &message)
            }]);
        }
    }
}

fn lb_node_agent_crd() -> CustomResourceDefinition {
    let mut definition = LBNodeAgent::crd();
    version_schemas(&mut definition).for_each(normalize_schema);
    version_schemas(&mut definition).for_each(add_dummy_interface_rules);

    add_v1_version(&mut definition);
    set_v1_default(&mut definition, &["spec", "local", "localint"], "default");
    set_v1_default(&mut definition, &["spec", "local", "extlbint"], DUMMY_INTERFACE);
    definition
}

/// Generates the LBNode definition. It has a single version, and needs no validation rules because users don't write
/// LBNodes.
fn lb_node_crd() -> CustomResourceDefinition {
    let mut definition = LBNode::crd();
    for schema in version_schemas(&mut definition) {
        normalize_schema(schema);
        // Remove the schema's defaults, or the API server would fill in fields that the agent has omitted.
        remove_defaults(schema);
    }
    definition
}

fn remove_defaults(schema: &mut JSONSchemaProps) {
    schema.default = None;
    child_schemas(schema).for_each(remove_defaults);
}

/// Copies the storage version, v2, and inserts the copy as v1 at the front of the version list. Both versions have the
/// same fields, but the caller can then give each version its own defaults and validation rules.
fn add_v1_version(definition: &mut CustomResourceDefinition) {
    let Some(v2) = definition.spec.versions.last() else {
        return;
    };
    let v1 = CustomResourceDefinitionVersion {
        name: "v1".into(),
        storage: false,
        // In PureLB's v1, `kubectl get` showed only the default columns, NAME and AGE.
        additional_printer_columns: None,
        ..v2.clone()
    };
    definition.spec.versions.insert(0, v1);
}

fn set_v1_default(definition: &mut CustomResourceDefinition, path: &[&str], value: &str) {
    let v1 = version_schemas(definition).next();
    if let Some(field) = v1.and_then(|schema| schema_property(schema, path)) {
        field.default = Some(JSON(json!(value)));
    }
}

/// Adds the validation rules that depend on where a pool appears: under `local` or `remote`, and in an IPv4 or IPv6
/// field. The derive macro can't express these rules, because all pools share one Rust type.
fn add_pool_rules(schema: &mut JSONSchemaProps) {
    let pool_rules =
        schema_property(schema, &["spec", "local", "v4pool"]).and_then(|pool| pool.x_kubernetes_validations.clone());
    if let Some(local) = schema_property(schema, &["spec", "local"]) {
        local.x_kubernetes_validations = Some(flat_pool_rules(pool_rules.unwrap_or_default()));
    }
    if let Some(remote) = schema_property(schema, &["spec", "remote"]) {
        remote.x_kubernetes_validations = Some(validation_rules(&[(HAS_POOL_RULE, HAS_POOL_MESSAGE)]));
    }

    for name in ["v4pool", "v6pool", "v4pools", "v6pools"] {
        for parent in ["local", "remote"] {
            let Some(field) = schema_property(schema, &["spec", parent, name]) else {
                continue;
            };

            let is_v6 = name.starts_with("v6");
            match &mut field.items {
                Some(JSONSchemaPropsOrArray::Schema(pool)) => adjust_pool_rules(pool, parent == "local"),
                _ => adjust_pool_rules(field, parent == "local"),
            }

            let negation = if is_v6 { "" } else { "!" };
            let rule = if name.ends_with('s') {
                format!("self.all(p, {negation}p.pool.contains(':'))")
            } else {
                format!("{negation}self.pool.contains(':')")
            };
            let family = if is_v6 { "IPv6" } else { "IPv4" };
            let message = format!("{name} takes {family} pools only");

            let field_rules = field.x_kubernetes_validations.get_or_insert_default();
            field_rules.push(validation_rule(&rule, &message));
        }
    }
}

/// Validation rules for a local pool's `gateway`. They can reject a gateway inside a CIDR pool, but not inside a
/// `first-last` range, because CEL can't order IP addresses. The allocator checks that case.
const GATEWAY_RULES: &[(&str, &str)] = &[
    (
        "!has(self.gateway) || isIP(self.gateway) && self.gateway.contains(':') == self.pool.contains(':')",
        "gateway must be one address of the same family as pool, such as 192.168.1.1 or fe80::1",
    ),
    (
        "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.subnet) || ip(self.gateway).isLinkLocalUnicast() || \
         cidr(self.subnet).containsIP(self.gateway) || \
         cidr(self.subnet).prefixLength() == (self.subnet.contains(':') ? 128 : 32)",
        "gateway must lie inside subnet, or be link-local, unless subnet is a single address",
    ),
    (
        "!has(self.gateway) || !isIP(self.gateway) || !isCIDR(self.pool) || !cidr(self.pool).containsIP(self.gateway)",
        "gateway must not lie inside pool: a Service would get its address",
    ),
];

const NO_GATEWAY_RULE: (&str, &str) = ("!has(self.gateway)", "gateway is for local pools");

/// Adapts a pool's schema for a local or a remote group. A local pool may omit `subnet` and may set `gateway`. A remote
/// pool requires `subnet` and must not set `gateway`.
fn adjust_pool_rules(pool: &mut JSONSchemaProps, is_local: bool) {
    // Terraform keeps a pool that was removed from its manifest if the API server has filled in one of its fields.
    remove_defaults(pool);

    let rules = pool.x_kubernetes_validations.get_or_insert_default();
    if is_local {
        for rule in rules.iter_mut().filter(|rule| rule.rule == "isCIDR(self.subnet)") {
            rule.rule = format!("self.subnet == '{AUTO}' || {}", rule.rule);
        }
        rules.extend(validation_rules(GATEWAY_RULES));
        for rule in rules.iter_mut().filter(|rule| rule.rule.contains("self.subnet")) {
            rule.rule = format!("!has(self.subnet) || {}", rule.rule);
        }
    } else {
        rules.extend(validation_rules(&[NO_GATEWAY_RULE]));
        pool.required.get_or_insert_default().push("subnet".into());
    }
}

/// Recursively adapts a schema from schemars to Kubernetes' conventions:
///
/// - Optional fields aren't nullable, as in CRDs generated from Go. An explicit null would suppress the field's default
///   and count as present in CEL.
/// - Unsigned integer formats such as `uint32` are removed, because OpenAPI doesn't define them.
/// - Empty lists of validation rules are removed. The API server drops them, so each apply would otherwise conflict
///   with the previous apply.
fn normalize_schema(schema: &mut JSONSchemaProps) {
    schema.x_kubernetes_validations.take_if(|rules| rules.is_empty());
    schema.nullable = None;
    if schema.format.take_if(|format| format.starts_with("uint")).as_deref() == Some("uint32") {
        // schemars emits no maximum for `u32`, only for narrower integer types.
        schema.maximum.get_or_insert(u32::MAX.into());
    }

    child_schemas(schema).for_each(normalize_schema);
}

fn validation_rules(texts: &[(&str, &str)]) -> Vec<ValidationRule> {
    let rules = texts.iter().map(|(rule, message)| validation_rule(rule, message));
    rules.collect()
}

fn validation_rule(rule: &str, message: &str) -> ValidationRule {
    ValidationRule {
        rule: rule.into(),
        message: Some(message.into()),
        ..ValidationRule::default()
    }
}

fn version_schemas(definition: &mut CustomResourceDefinition) -> impl Iterator<Item = &mut JSONSchemaProps> {
    definition
        .spec
        .versions
        .iter_mut()
        .filter_map(|version| version.schema.as_mut()?.open_api_v3_schema.as_mut())
}

fn schema_property<'a>(schema: &'a mut JSONSchemaProps, path: &[&str]) -> Option<&'a mut JSONSchemaProps> {
    let mut current = schema;
    for name in path {
        // This lookup only follows `properties`, so it would miss fields under `additionalProperties`.
        debug_assert!(!matches!(
            current.additional_properties,
            Some(JSONSchemaPropsOrBool::Schema(_))
        ));
        current = current.properties.as_mut()?.get_mut(*name)?;
    }
    Some(current)
}

/// Returns the schemas directly below `schema`: an object's properties, an array's items, or a map's values.
fn child_schemas(schema: &mut JSONSchemaProps) -> impl Iterator<Item = &mut JSONSchemaProps> {
    let items = match &mut schema.items {
        Some(JSONSchemaPropsOrArray::Schema(items)) => Some(&mut **items),
        _ => None,
    };
    let values = match &mut schema.additional_properties {
        Some(JSONSchemaPropsOrBool::Schema(values)) => Some(&mut **values),
        _ => None,
    };
    let properties = schema.properties.iter_mut().flat_map(|it| it.values_mut());
    properties.chain(items).chain(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_differ_only_in_defaults_and_rules() {
        let mut definition = service_group_crd();
        let mut schemas: Vec<_> = version_schemas(&mut definition).collect();

        let mut defaults = Vec::new();
        for schema in &mut schemas {
            defaults.push(schema_property(schema, &["spec", "announce"]).unwrap().default.take());
            schema_property(schema, &["spec"]).unwrap().x_kubernetes_validations = None;
        }

        assert_eq!(defaults, [Some(JSON(json!("Auto"))), None]);
        assert_eq!(schemas[0], schemas[1]);
    }

    /// The API server warns about these formats whenever the CRDs are applied.
    #[test]
    fn no_schema_has_an_unsigned_format() {
        for (file, definition) in definitions() {
            let text = serde_json::to_string(&definition).unwrap();
            assert!(!text.contains(r#""format":"uint"#), "{file}");
        }
    }
}
