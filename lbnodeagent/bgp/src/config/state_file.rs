//! State files that survive a restart of the BGP sidecar.

use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use linux::ignore_not_found;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A value that is saved to a file whenever it changes, and reloaded when the sidecar restarts.
pub(super) struct PersistedValue<T> {
    path: PathBuf,
    pub(super) value: T,
    /// Why the value started as its default although the file existed.
    pub(super) read_error: Option<String>,
}

impl<T: Default + PartialEq + Serialize + DeserializeOwned> PersistedValue<T> {
    /// A file that can't be read is replaced by the default value, so that only one run of the sidecar reports it.
    pub(super) fn from_file(path: PathBuf) -> Self {
        let (value, read_error) = match ignore_not_found(try_read_json(&path)) {
            Ok(value) => (value.unwrap_or_default(), None),
            Err(error) => (T::default(), Some(format!("cannot read {}: {error}", path.display()))),
        };
        let persisted = Self {
            path,
            value,
            read_error,
        };
        if let Some(error) = &persisted.read_error {
            tracing::warn!("{error}");
            persisted.save();
        }
        persisted
    }

    pub(super) fn set(&mut self, value: T) {
        if self.value != value {
            self.value = value;
            self.save();
        }
    }

    fn save(&self) {
        if let Err(error) = write_json(&self.path, &self.value) {
            tracing::warn!("{error}");
        }
    }
}

pub(super) fn read_json<T: DeserializeOwned>(path: &Path) -> Option<T> {
    try_read_json(path).ok()
}

fn try_read_json<T: DeserializeOwned>(path: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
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
