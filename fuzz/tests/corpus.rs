//! Replays the saved inputs of every fuzz target.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

fn list_dir(directory: &Path) -> BTreeSet<PathBuf> {
    fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
        .collect()
}

/// One test, since memory is counted for the whole process.
#[test]
fn corpus_replays_without_panic() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    let names: BTreeSet<PathBuf> = fuzz::TARGETS.iter().map(|target| corpus.join(target.name)).collect();
    assert_eq!(list_dir(&corpus), names, "each target has a directory");

    for target in &fuzz::TARGETS {
        let files = list_dir(&corpus.join(target.name));
        assert!(!files.is_empty(), "{} has no corpus", target.name);
        target.run(&[]);
        for file in files {
            println!("{}", file.display());
            target.run(&fs::read(&file).unwrap());
        }
    }
}
