//! Writes the generated files into the repository: `make crds`.

fn main() -> anyhow::Result<()> {
    for (path, content) in xtask::generated_files()? {
        std::fs::write(xtask::repo_root().join(&path), content)?;
        println!("{path}");
    }
    Ok(())
}
