use super::*;
use crate::fixtures::parse_groups;

/// Builds the rules from (group name, extra spec fields) pairs.
fn namespace_rules(rules: &[(&str, &str)]) -> NamespaceRules {
    let specs: Vec<(&str, String)> = rules
        .iter()
        .enumerate()
        .map(|(n, (name, rule))| {
            let pool = format!("{{pool: 10.{n}.0.0/24, subnet: 10.{n}.0.0/16}}");
            (*name, format!("{{local: {{v4pool: {pool}}}, {rule}}}"))
        })
        .collect();
    let specs: Vec<(&str, &str)> = specs.iter().map(|(name, spec)| (*name, spec.as_str())).collect();
    let mut rules = NamespaceRules::default();
    rules.set_groups(&parse_groups(&specs));
    rules
}

#[test]
fn namespace_uses_its_bound_group() {
    for (name, rules, expected) in [
        ("nobody serves it", vec![("g", "namespaces: [other]")], Ok("default")),
        ("one does", vec![("g", "namespaces: [ns]")], Ok("g")),
        (
            "one of two is the default",
            vec![
                ("g", "namespaces: [ns]"),
                ("h", "{namespaces: [ns], namespaceDefault: true}"),
            ],
            Ok("h"),
        ),
        (
            "none of two is",
            vec![("g", "namespaces: [ns]"), ("h", "namespaces: [ns]")],
            Ok("default, as namespace \"ns\" is served by [g h] and none sets namespaceDefault; exactly one must"),
        ),
        (
            "both are",
            vec![
                ("g", "{namespaces: [ns], namespaceDefault: true}"),
                ("h", "{namespaces: [ns], namespaceDefault: true}"),
            ],
            Ok("default, as namespace \"ns\": [g h] all set namespaceDefault; exactly one must"),
        ),
        (
            "none of two is, and one enforces",
            vec![
                ("g", "{namespaces: [ns], enforceNamespaces: true}"),
                ("h", "namespaces: [ns]"),
            ],
            Err(
                "ambiguous namespace default: namespace \"ns\" is served by [g h] and none sets namespaceDefault; \
                 exactly one must",
            ),
        ),
    ] {
        let rules: Vec<(&str, &str)> = rules
            .iter()
            .map(|(group, rule)| (*group, rule.trim_matches(['{', '}'])))
            .collect();
        let namespaces = namespace_rules(&rules);

        let result = namespaces.candidate_groups("ns", &BTreeMap::new());
        let result = result.map_err(|refusal| refusal.to_string()).map(|candidates| {
            let names: Vec<&str> = candidates.groups.iter().map(|(group, _)| *group).collect();
            let names = names.join(" then ");
            match candidates.ambiguity {
                Some(ambiguity) => format!("{names}, as {ambiguity}"),
                None => names,
            }
        });

        assert_eq!(
            result,
            expected.map(ToOwned::to_owned).map_err(ToOwned::to_owned),
            "{name}"
        );
    }
}

/// Returns the groups that are tried for a Service in the namespace `ns`, with and without the label `app=web`.
fn tried_groups(rules: &[(&str, &str)]) -> [String; 2] {
    let namespaces = namespace_rules(rules);
    let web = BTreeMap::from([("app".to_owned(), "web".to_owned())]);
    [web, BTreeMap::new()].map(|labels| match namespaces.candidate_groups("ns", &labels) {
        Ok(candidates) => {
            assert_eq!(candidates.ambiguity, None, "{rules:?}");
            let names: Vec<&str> = candidates.groups.iter().map(|(group, _)| *group).collect();
            names.join(" ")
        }
        Err(refusal) => refusal.condition_reason().to_owned(),
    })
}

#[test]
fn service_selector_chooses_the_group() {
    const WEB_SELECTOR: &str = "serviceSelector: {matchLabels: {app: web}}";
    let web = |rest: &str| format!("{WEB_SELECTOR}, {rest}");
    let [in_order, here, elsewhere, enforced, disabled] = [
        "order: 1",
        "namespaces: [ns]",
        "namespaces: [other]",
        "namespaces: [ns], enforceNamespaces: true",
        "disabled: true",
    ]
    .map(web);

    for (rules, expected) in [
        (vec![("g", WEB_SELECTOR)], ["g", "default"]),
        (vec![("h", WEB_SELECTOR), ("g", WEB_SELECTOR)], ["g", "default"]),
        (vec![("h", WEB_SELECTOR), ("g", &disabled)], ["h", "default"]),
        (vec![("g", &disabled)], ["g", "default"]),
        (vec![("g", WEB_SELECTOR), ("h", &in_order)], ["h g", "default"]),
        (vec![("g", &in_order)], ["g default", "default"]),
        (vec![("g", &here)], ["g", "default"]),
        (vec![("g", &elsewhere)], ["default", "default"]),
        (vec![("g", WEB_SELECTOR), ("h", "namespaces: [ns]")], ["g", "h"]),
        (vec![("g", &enforced)], ["g", "default"]),
        (vec![("default", WEB_SELECTOR)], ["default", "NoUsablePool"]),
    ] {
        assert_eq!(tried_groups(&rules), expected, "{rules:?}");
    }
}

#[test]
fn groups_are_tried_until_first_unordered() {
    let ordered = |order: u8| format!("namespaces: [ns], order: {order}");
    let (first, second) = (ordered(1), ordered(2));
    let (enforced, disabled) = (format!("{second}, enforceNamespaces: true"), "order: 0, disabled: true");

    for (rules, expected) in [
        (
            vec![("a", "order: 7"), ("b", "order: 0"), ("c", "order: 7")],
            "b a c default",
        ),
        (vec![("a", "order: 7"), ("default", "order: 3")], "default a"),
        (vec![("a", "order: 7"), ("b", disabled)], "a default"),
        (
            vec![("g", "namespaces: [ns]"), ("h", first.as_str()), ("i", "order: 0")],
            "h g",
        ),
        (vec![("g", &second), ("h", &first), ("i", "order: 0")], "h g i default"),
        (vec![("g", &enforced), ("h", &first), ("i", "order: 0")], "h g"),
    ] {
        assert_eq!(tried_groups(&rules), [expected; 2], "{rules:?}");
    }
}

#[test]
fn enforced_binding_restricts_namespace_and_groups() {
    let namespaces = namespace_rules(&[
        ("closed", "namespaces: [ns], enforceNamespaces: true"),
        ("also", "namespaces: [ns, guest]"),
        ("free", "namespaces: [guest]"),
    ]);

    for (namespace, group, expected) in [
        ("ns", "closed", None),
        ("ns", "also", None),
        (
            "ns",
            "free",
            Some(
                "namespace denied: namespace \"ns\" may only use [also closed], not ServiceGroup \"free\", because \
                 ServiceGroup \"closed\" confines it. For other addresses, create a second group that lists only this \
                 namespace, and set namespaceDefault in one of its groups",
            ),
        ),
        (
            "ns",
            "default",
            Some(
                "namespace denied: namespace \"ns\" may only use [also closed], not ServiceGroup \"default\", because \
                 ServiceGroup \"closed\" confines it. For other addresses, create a second group that lists only this \
                 namespace, and set namespaceDefault in one of its groups",
            ),
        ),
        ("guest", "also", None),
        ("guest", "free", None),
        (
            "guest",
            "closed",
            Some(
                "namespace denied: ServiceGroup \"closed\" serves a confined namespace and does not serve \"guest\": \
                 it has enforceNamespaces, and lists \"ns\". Use another group. Adding a namespace to spec.namespaces \
                 would confine that one too",
            ),
        ),
        ("anyone", "free", None),
        (
            "anyone",
            "also",
            Some(
                "namespace denied: ServiceGroup \"also\" serves a confined namespace and does not serve \"anyone\": \
                 it lists \"ns\", which ServiceGroup \"closed\" confines. To open it again, remove \"ns\" from its \
                 spec.namespaces, and create a second group for that namespace",
            ),
        ),
    ] {
        let result = namespaces.check_access(namespace, group, None).err();
        assert_eq!(
            result.map(|refusal| refusal.to_string()).as_deref(),
            expected,
            "{namespace} and {group}"
        );
    }

    let pinned = namespaces
        .check_access("ns", "free", Some("10.0.0.1".parse().unwrap()))
        .unwrap_err();
    assert!(pinned.to_string().starts_with("10.0.0.1: namespace denied: "));
}
