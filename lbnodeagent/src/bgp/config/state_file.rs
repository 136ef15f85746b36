//! State files that survive a restart of the BGP sidecar.

use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// A value that is saved to a file whenever it changes, and reloaded when the sidecar restarts.
pub(super) struct PersistedValue<T> {
    path: PathBuf,
    pub(super) value: T,
}

impl<T: Default + PartialEq + Serialize + DeserializeOwned> PersistedValue<T> {
    pub(super) fn from_file(path: PathBuf) -> Self {
        let value = read_json(&path).unwrap_or_default();
        Self { path, value }
    }

    pub(super) fn set(&mut self, value: T) {
        if self.value != value {
            self.value = value;
            if let Err(error) = write_json(&self.path, &self.value) {
                tracing::warn!("{error}");
            }
        }
    }
}

pub(super) fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&std::fs::read(path).ok()?).ok()
}

pub(super) fn write_json(path: &Path, value: &impl Serialize) -> Result<(), String> {
    let json = serde_json::to_vec(value).map_err(io::Error::from);
    let written = json.and_then(|json| write_private_file(path, &json));
    written.map_err(|error| describe_write_error(path, &error))
}

pub(super) fn describe_write_error(path: &Path, error: &io::Error) -> String {
    format!("cannot write {}: {error}", path.display())
}

/// Atomically writes a file that only root can read.
pub(super) fn write_private_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let temp_path = path.with_extension("part");
    let _ = std::fs::remove_file(&temp_path);
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    options.open(&temp_path)?.write_all(content)?;
    std::fs::rename(&temp_path, path)
}
