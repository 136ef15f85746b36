//! Helpers for the tests of scripts.

use std::path::Path;
use std::process::Command;

/// Writes the file from a child process. If this process opened it, another test's child could inherit the descriptor,
/// and running the file would fail with `ETXTBSY`.
pub(crate) fn write_executable(path: &Path, text: &str) {
    let script = r#"printf %s "$1" >"$2" && chmod 755 "$2""#;
    let status = Command::new("sh").args(["-c", script, "sh", text]).arg(path).status();
    assert!(status.unwrap().success(), "cannot write {}", path.display());
}
