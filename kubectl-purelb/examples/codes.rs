//! Writes docs/codes.md from the table of codes: `make crds`.

use std::path::Path;

fn main() -> std::io::Result<()> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/codes.md");
    std::fs::write(page, kubectl_purelb::finding::render_codes_page())
}
