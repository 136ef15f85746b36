//! The configurations in `docs/routing.md` are the files that the tests run.

use std::path::Path;

use anyhow::{Context, Result, ensure};

/// The first code block below a heading of a page in `docs`.
pub(super) fn code_block(page: &str, heading: &str) -> Result<String> {
    let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).with_file_name("docs").join(page))?;
    let (_, section) = text.split_once(&format!("# {heading}\n")).context("no such heading")?;
    let block = section.split("```").nth(1).and_then(|block| block.split_once('\n'));
    Ok(block.context("no code block")?.1.to_owned())
}

/// In the document, a comment with a file's path precedes each block. `UPDATE_DOCS=1` rewrites the blocks.
#[test]
fn docs_show_the_tested_configurations() -> Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("no root")?;
    let document = root.join("docs/routing.md");
    let current = std::fs::read_to_string(&document)?;

    let mut expected = String::new();
    let mut lines = current.lines();
    while let Some(line) = lines.next() {
        expected.push_str(line);
        expected.push('\n');
        let path = line.strip_prefix("<!-- ").and_then(|rest| rest.strip_suffix(" -->"));
        if let Some(path) = path.filter(|path| path.starts_with("e2e/topologies/")) {
            let text = std::fs::read_to_string(root.join(path)).with_context(|| format!("reading {path}"))?;
            let fence = lines.next().with_context(|| format!("no block after {path}"))?;
            expected.push_str(&[fence, "\n", &text, "```\n"].concat());
            // Skip the present text.
            lines.by_ref().take_while(|line| *line != "```").for_each(drop);
        }
    }

    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&document, &expected)?;
    }
    ensure!(
        expected == current || std::env::var_os("UPDATE_DOCS").is_some(),
        "docs/routing.md shows other configurations: UPDATE_DOCS=1 e2e/labs routing::docs"
    );
    Ok(())
}
