//! Modules with the same parent do not import each other in a circle, in any directory of the workspace.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::sync::LazyLock;

use regex::Regex;

static IMPORT: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"\b(crate::|(?:super::)+)((?:\w+::)*)(?:(\w+)|\{([^;]*)\})").unwrap());

/// Each module, and the siblings that it or its submodules import. A module is named by its path.
type ImportGraph = BTreeMap<Vec<String>, BTreeSet<Vec<String>>>;

#[test]
fn module_imports_have_no_cycles() {
    let mut graph = ImportGraph::new();
    for name in workspace_list("members") {
        let sources = xtask::repo_root().join(&name).join("src");
        add_directory(&mut graph, &sources, &[name]);
    }

    let dsr = |name| ["lbnodeagent/dataplane", "dsr", name].map(str::to_owned).to_vec();
    assert!(graph[&dsr("nft")].contains(&dsr("rules")));
    let cycles = find_cycles(graph);
    assert!(cycles.is_empty(), "these import each other: {cycles:#?}");
}

/// Returns a list of directories from the workspace's Cargo.toml.
fn workspace_list(key: &str) -> Vec<String> {
    let manifest = fs::read_to_string(xtask::repo_root().join("Cargo.toml")).unwrap();
    let (_, rest) = manifest.split_once(&format!("\n{key} = [")).unwrap();
    let (list, _) = rest.split_once(']').unwrap();
    list.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

/// Without an entry in the release profile, a new crate would silently be optimised for size.
#[test]
fn product_crates_are_optimised_for_speed() {
    let manifest = fs::read_to_string(xtask::repo_root().join("Cargo.toml")).unwrap();
    for directory in workspace_list("default-members") {
        let entry = format!("\n{} = {{ opt-level = 3 }}", directory.replace('/', "-"));
        assert!(manifest.contains(&entry), "add this to the release profile: {entry}");
    }
}

fn add_directory(graph: &mut ImportGraph, directory: &Path, parent: &[String]) {
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_string_lossy().into_owned();
        let is_module = path.extension().is_some_and(|extension| extension == "rs")
            && !matches!(name.as_str(), "lib" | "main" | "tests");
        let module = [parent, &[name]].concat();

        if path.is_dir() {
            add_directory(graph, &path, &module);
        } else if is_module {
            for target in imported_paths(&path, &module) {
                let shared = module
                    .iter()
                    .zip(&target)
                    .take_while(|(own, other)| own == other)
                    .count();
                if let (Some(from), Some(to)) = (module.get(..=shared), target.get(..=shared)) {
                    graph.entry(from.to_vec()).or_default().insert(to.to_vec());
                }
            }
        }
    }
}

/// The paths after `crate::` and `super::` in a source file, outside its tests and comments.
fn imported_paths(file: &Path, module: &[String]) -> Vec<Vec<String>> {
    let text = fs::read_to_string(file).unwrap();
    let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code: String = code
        .lines()
        .filter(|line| !line.trim_start().starts_with("//"))
        .collect();

    let mut paths = Vec::new();
    for found in IMPORT.captures_iter(&code) {
        let levels_up = found[1].matches("super").count();
        let root = module
            .iter()
            .take(if levels_up == 0 { 1 } else { module.len() - levels_up });
        for item in found.get(3).or(found.get(4)).unwrap().as_str().split(',') {
            let rest = format!("{}{}", &found[2], item.trim());
            paths.push(
                root.clone()
                    .cloned()
                    .chain(rest.split("::").map(str::to_owned))
                    .collect(),
            );
        }
    }
    paths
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

/// Removes modules that import none or that none imports, until only circles are left.
fn find_cycles(mut modules: ImportGraph) -> ImportGraph {
    loop {
        let names: BTreeSet<_> = modules.keys().cloned().collect();
        let imported: BTreeSet<_> = modules.values().flatten().cloned().collect();
        modules.retain(|name, imports| imported.contains(name) && !imports.is_disjoint(&names));
        if modules.len() == names.len() {
            return modules;
        }
    }
}
