//! The directories of the labs' logs.

use std::fs::{File, TryLockError};
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::artifact_paths;

/// A log directory that no other lab uses, in any process. A lock file beside it reserves it.
pub(crate) struct LogDirectory {
    pub(crate) path: PathBuf,
    _lock: File,
}

impl LogDirectory {
    pub(crate) fn claim(name: &str) -> Result<Self> {
        let base = artifact_paths::log_directory()?;
        std::fs::create_dir_all(&base).with_context(|| format!("making {}", base.display()))?;

        let names = std::iter::once(name.to_owned()).chain((2..).map(|number| format!("{name}-{number}")));
        for name in names {
            let lock = base.join(format!(".{name}.lock"));
            let lock = File::create(&lock).with_context(|| format!("making {}", lock.display()))?;
            match lock.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => continue,
                Err(TryLockError::Error(error)) => return Err(error).context("locking a directory of logs"),
            }

            let path = base.join(name);
            let _ = std::fs::remove_dir_all(&path);
            std::fs::create_dir_all(&path).with_context(|| format!("making {}", path.display()))?;
            return Ok(Self { path, _lock: lock });
        }
        unreachable!("numbers do not end")
    }
}
