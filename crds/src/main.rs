//! Writes the CustomResourceDefinitions beside this crate's sources, and the reference and the events among the docs: `make crds`.

mod reference;

use std::error::Error;
use std::path::Path;

fn main() -> Result<(), Box<dyn Error>> {
    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    for (file, definition) in crds::manifest::definitions() {
        let path = crate_dir.join(file);
        std::fs::write(&path, crds::manifest::to_yaml(&definition)?)?;
        println!("{}", path.display());
    }
    for (path, page) in [
        (reference::REFERENCE_PATH, reference::render_page()),
        (reference::STATE_SCHEMA_PATH, reference::render_state_schema()),
        ("../docs/events.md", crds::events::page()),
    ] {
        let path = crate_dir.join(path);
        std::fs::write(&path, page)?;
        println!("{}", path.display());
    }
    Ok(())
}
