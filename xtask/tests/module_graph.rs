//! Modules of a crate do not import each other in a circle, nor do the parts of the two programs.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Source files of a module and its submodules, without tests.
fn module_files(module_file: &Path) -> Vec<PathBuf> {
    let children = fs::read_dir(module_file.with_extension(""))
        .into_iter()
        .flatten()
        .flatten();
    let children = children.flat_map(|child| module_files(&child.path()));
    [module_file.to_owned()]
        .into_iter()
        .filter(|file| file.is_file() && !file.ends_with("tests.rs"))
        .chain(children)
        .collect()
}

/// Modules that a source file names after `path` outside its tests.
fn imported_modules(file: &Path, path: &str) -> BTreeSet<String> {
    let text = fs::read_to_string(file).unwrap();
    let code = text.split("#[cfg(test)]").next().unwrap_or_default();
    let code = code.lines().filter(|line| !line.trim_start().starts_with("//"));
    let paths = code.flat_map(|line| line.split(path).skip(1));

    // `use crate::{a, b};`
    paths
        .flat_map(|rest| match rest.strip_prefix('{') {
            Some(list) => list
                .split([',', '}'])
                .map(|name| leading_identifier(name.trim()))
                .collect(),
            None => vec![leading_identifier(rest)],
        })
        .filter(|name| !name.is_empty())
        .collect()
}

fn leading_identifier(text: &str) -> String {
    text.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// Directories of modules, each with the path by which these import each other.
const MODULE_DIRECTORIES: [(&str, &str); 13] = [
    ("allocator/src", "crate::"),
    ("allocator/src/controller", "super::"),
    ("crds/src", "crate::"),
    ("daemon/src", "crate::"),
    ("decisions/src/allocation", "crate::allocation::"),
    ("decisions/src/placement", "crate::placement::"),
    ("kubectl-purelb/src", "crate::"),
    ("lbnodeagent/src", "crate::"),
    ("lbnodeagent/src/agent", "super::"),
    ("lbnodeagent/src/dataplane", "crate::dataplane::"),
    ("lbnodeagent/src/liveness", "crate::liveness::"),
    ("lbnodeagent/src/report", "crate::report::"),
    ("lbnodeagent/src/vips", "crate::vips::"),
];

#[test]
fn module_imports_have_no_cycles() {
    for (directory, path) in MODULE_DIRECTORIES {
        let modules = import_graph(&xtask::repo_root().join(directory), path);
        let has_imports = modules.values().flatten().any(|name| modules.contains_key(name));
        assert!(has_imports, "no module in {directory} imports another by {path}");

        let cycles = find_cycles(modules);
        assert!(cycles.is_empty(), "in {directory} these import each other: {cycles:?}");
    }
}

#[test]
fn plugin_does_not_depend_on_daemons() {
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

/// Each module in a directory, and which others it imports by `path`.
fn import_graph(sources: &Path, path: &str) -> BTreeMap<String, BTreeSet<String>> {
    let mut modules: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for entry in fs::read_dir(sources).unwrap() {
        let file = entry.unwrap().path();
        let name = file.file_stem().unwrap().to_string_lossy().into_owned();
        if file.is_file() && !matches!(name.as_str(), "lib" | "main") {
            let imported = module_files(&file)
                .into_iter()
                .flat_map(|file| imported_modules(&file, path));
            modules.insert(name.clone(), imported.filter(|other| *other != name).collect());
        }
    }
    modules
}

/// Removes modules without imports until none is left. The rest forms a circle.
fn find_cycles(mut modules: BTreeMap<String, BTreeSet<String>>) -> BTreeMap<String, BTreeSet<String>> {
    loop {
        let names: BTreeSet<String> = modules.keys().cloned().collect();
        modules.retain(|_, imports| !imports.is_disjoint(&names));
        if modules.len() == names.len() {
            return modules;
        }
    }
}
