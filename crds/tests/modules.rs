//! Modules of a crate do not import each other in a circle, nor do the parts of the node agent.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests may panic")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Source files of a module and its submodules, without tests.
fn files(of: &Path) -> Vec<PathBuf> {
    let parts = fs::read_dir(of.with_extension("")).into_iter().flatten().flatten();
    let parts = parts.flat_map(|part| files(&part.path()));
    [of.to_owned()]
        .into_iter()
        .filter(|file| file.is_file() && !file.ends_with("tests.rs"))
        .chain(parts)
        .collect()
}

/// Modules that a source file names after `path` outside its tests.
fn imports(file: &Path, path: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(file).unwrap();
    let code = text.split("#[cfg(test)]").next().unwrap_or_default();
    let code = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let named = code.flat_map(|line| line.split(path).skip(1));
    let word = |rest: &str| {
        rest.chars()
            .take_while(|c| c.is_alphanumeric() || *c == '_')
            .collect::<String>()
    };
    // `use crate::{a, b};`
    named
        .flat_map(|rest| match rest.strip_prefix('{') {
            Some(list) => list.split([',', '}']).map(|name| word(name.trim())).collect(),
            None => vec![word(rest)],
        })
        .filter(|name| !name.is_empty())
        .collect()
}

/// The crates, each with a module that imports another one.
const CRATES: [(&str, &str, &str); 5] = [
    ("allocator", "controller", "ipam"),
    ("crds", "conflict", "record"),
    ("daemon", "report", "pace"),
    ("kubectl-purelb", "view", "cluster"),
    ("lbnodeagent", "agent", "vips"),
];

#[test]
fn modules_do_not_import_each_other_in_a_circle() {
    for (name, module, imported) in CRATES {
        let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name).join("src");
        check(&sources, "crate::", (module, imported));
    }
    for (directory, path, known) in [
        ("decisions/src/allocation", "crate::allocation::", ("decide", "ledger")),
        ("decisions/src/placement", "crate::placement::", ("plan", "election")),
        ("lbnodeagent/src/agent", "super::", ("report", "vips")),
        (
            "lbnodeagent/src/dataplane",
            "crate::dataplane::",
            ("bypass", "netfilter"),
        ),
        (
            "lbnodeagent/src/liveness",
            "crate::liveness::",
            ("candidates", "members"),
        ),
        ("lbnodeagent/src/report", "crate::report::", ("lbnode", "routing")),
        ("lbnodeagent/src/vips", "crate::vips::", ("probe", "neighbor")),
    ] {
        check(
            &Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(directory),
            path,
            known,
        );
    }
}

#[test]
fn the_plugin_is_built_without_the_programs() {
    let tree = std::process::Command::new(env!("CARGO"))
        .args("tree --frozen --package kubectl-purelb --edges normal --prefix none".split(' '))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&tree.stdout);
    let crates: BTreeSet<&str> = text.lines().filter_map(|line| line.split(' ').next()).collect();
    assert!(crates.contains("decisions"), "{tree:?}");
    for name in ["allocator", "lbnodeagent", "memberlist", "rtnetlink", "tonic"] {
        assert!(!crates.contains(name), "the plugin depends on {name}");
    }
}

/// Checks the modules in a directory, which import each other by `path`. `known` is one of them and another one that it imports.
fn check(sources: &Path, path: &str, known: (&str, &str)) {
    let modules = modules(sources, path);
    assert!(modules[known.0].contains(known.1), "{}: {modules:?}", sources.display());
    let circles = circles(modules);
    let place = sources.display();
    assert!(circles.is_empty(), "in {place} these import each other: {circles:?}");
}

/// Each module in a directory, and which others it imports by `path`.
fn modules(sources: &Path, path: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut modules: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for entry in fs::read_dir(sources).unwrap() {
        let file = entry.unwrap().path();
        let name = file.file_stem().unwrap().to_string_lossy().into_owned();
        if file.is_file() && !matches!(name.as_str(), "lib" | "main") {
            let all = files(&file).into_iter().flat_map(|file| imports(&file, path));
            modules.insert(name.clone(), all.filter(|other| *other != name).collect());
        }
    }
    modules
}

/// Removes modules without imports until none is left. The rest forms a circle.
fn circles(mut modules: BTreeMap<String, BTreeSet<String>>) -> BTreeMap<String, BTreeSet<String>> {
    loop {
        let names: BTreeSet<String> = modules.keys().cloned().collect();
        modules.retain(|_, imports| !imports.is_disjoint(&names));
        if modules.len() == names.len() {
            return modules;
        }
    }
}
