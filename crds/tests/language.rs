//! The language of the Rust sources.
#![allow(clippy::unwrap_used, reason = "tests may panic")]

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Names of types that the programs define more than once. The number may only become smaller.
const AMBIGUOUS_TYPES: usize = 95;

/// Words that hide the subject of a comment. Begin with the name of the thing, or with a verb.
const PRONOUNS: [&str; 7] = ["What", "Who", "Whoever", "Whom", "Whose", "Those", "It"];

/// Crates of the product: the others are tests and tools.
const PROGRAMS: [&str; 7] = [
    "allocator",
    "crds",
    "daemon",
    "decisions",
    "ipam",
    "kubectl-purelb",
    "lbnodeagent",
];

fn sources(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let paths = entries
        .map(|entry| entry.path())
        .filter(|path| !path.ends_with("target"));
    let (directories, files): (Vec<_>, Vec<_>) = paths.partition(|path| path.is_dir());
    let rust = files
        .into_iter()
        .filter(|path| path.extension().is_some_and(|end| end == "rs"));
    rust.chain(directories.iter().flat_map(|path| sources(path))).collect()
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Fails if a number has grown, and asks to lower the limit if it has become smaller.
fn check(name: &str, found: &[String], limit: usize) {
    let count = found.len();
    assert!(count <= limit, "{count} are more than {limit} ({name}): {found:#?}");
    if count < limit {
        println!("Lower {name} in crds/tests/language.rs from {limit} to {count}.");
    }
}

#[test]
fn comments_name_their_subject() {
    let mut vague = Vec::new();
    for source in sources(&root()) {
        let mut is_inside = false;
        for line in fs::read_to_string(&source).unwrap().lines() {
            let comment = line.trim_start().strip_prefix("//");
            let text = comment.unwrap_or_default().trim_start_matches(['/', '!', ' ']);
            let first = text
                .split(|letter: char| !letter.is_alphabetic())
                .next()
                .unwrap_or_default();
            if !is_inside && PRONOUNS.contains(&first) {
                vague.push(format!("{}: {text}", source.display()));
            }
            // An empty line begins a paragraph.
            is_inside = comment.is_some() && !text.is_empty();
        }
    }
    assert!(
        vague.is_empty(),
        "begin with the name of the thing, or with a verb: {vague:#?}"
    );
}

#[test]
fn each_type_has_its_own_name() {
    let mut types: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for source in PROGRAMS.iter().flat_map(|name| sources(&root().join(name).join("src"))) {
        let text = fs::read_to_string(&source).unwrap();
        let code = text.split("#[cfg(test)]").next().unwrap_or_default();
        for line in code.lines().filter(|_| !source.ends_with("tests.rs")) {
            let mut words = line.split_whitespace().skip_while(|word| word.starts_with("pub"));
            if let (Some("struct" | "enum" | "trait"), Some(name)) = (words.next(), words.next()) {
                let name = name
                    .split(|letter: char| !letter.is_alphanumeric())
                    .next()
                    .unwrap_or_default();
                types
                    .entry(name.to_owned())
                    .or_default()
                    .push(source.display().to_string());
            }
        }
    }
    assert!(types.len() > 100, "only {types:?}");
    let twice = types.into_iter().filter(|(_, places)| places.len() > 1);
    let twice: Vec<_> = twice.map(|(name, places)| format!("{name}: {places:?}")).collect();
    check("AMBIGUOUS_TYPES", &twice, AMBIGUOUS_TYPES);
}
