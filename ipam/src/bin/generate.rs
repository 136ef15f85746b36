//! Generates Rust code from the protocol's definition, without `protoc`.

use std::path::Path;

use sha2::{Digest, Sha256};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let crate_dir = Path::new(env!("CARGO_MANIFEST_DIR"));
    let (sources, definition) = (crate_dir.join("src"), "purelb/ipam/v1/ipam.proto");
    let compiled = protox::compile([definition], [crate_dir.join("proto")])?;
    tonic_prost_build::configure().out_dir(&sources).compile_fds(compiled)?;

    let output = sources.join("purelb.ipam.v1.rs");
    let code = std::fs::read_to_string(&output)?;
    std::fs::remove_file(output)?;

    let digest = Sha256::digest(std::fs::read(crate_dir.join("proto").join(definition))?);
    let digest = digest
        .iter()
        .fold(String::new(), |text, byte| text + &format!("{byte:02x}"));

    let header = format!("// `make protocol` makes this of {definition}, whose SHA-256 is\n// {digest}");
    std::fs::write(sources.join("generated.rs"), format!("{header}\n{code}"))?;
    Ok(())
}
