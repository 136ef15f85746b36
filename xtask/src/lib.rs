//! Generates the CustomResourceDefinitions and the reference pages from the Rust sources. No program depends on this
//! crate. Its tests check the repository itself: docs, scripts and the module graph.

pub mod events;
mod reference_page;

use std::path::Path;

const CRD_HEADER: &str = "# Generated from the Rust types by `make crds`: edit those.\n";

pub fn repo_root() -> &'static Path {
    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    crate_dir.parent().unwrap_or(crate_dir)
}

/// The path in the repository and the content of each generated file.
pub fn generated_files() -> anyhow::Result<Vec<(String, String)>> {
    let mut files = Vec::new();
    for (file, definition) in crds::manifest::definitions() {
        let yaml = serde_saphyr::to_string(&definition)?;
        files.push((format!("crds/{file}"), format!("{CRD_HEADER}{yaml}")));
    }

    for (file, content) in [
        ("reference.md", reference_page::render_page()),
        ("state.schema.json", reference_page::render_state_schema()),
        ("events.md", events::render_page()),
        ("codes.md", kubectl_purelb::finding::render_codes_page()),
    ] {
        files.push((format!("docs/{file}"), content));
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_files_are_up_to_date() {
        for (path, content) in generated_files().unwrap() {
            let committed = std::fs::read_to_string(repo_root().join(&path)).unwrap_or_default();
            assert_eq!(committed, content, "{path} is outdated: run `make crds`");
        }
    }

    #[test]
    fn crds_have_no_empty_lists() {
        let files = generated_files().unwrap();
        for (path, yaml) in files.iter().filter(|(path, _)| path.starts_with("crds/")) {
            assert!(!yaml.contains(": []"), "{path} has a list that the API server drops");
        }
    }
}
