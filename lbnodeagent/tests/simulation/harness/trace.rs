//! The trace of a run: printed for debugging, or reduced to a digest for comparing two commits.

use std::cell::RefCell;
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::path::PathBuf;

use super::Simulation;

pub(crate) struct Trace {
    is_verbose: bool,
    digest_file: Option<PathBuf>,
    digest: RefCell<DefaultHasher>,
}

impl Trace {
    pub(crate) fn from_env() -> Self {
        Self {
            is_verbose: ["SIMULATION_SEED", "SIMULATION_TRACE"]
                .iter()
                .any(|name| std::env::var_os(name).is_some()),
            digest_file: std::env::var_os("SIMULATION_DIGESTS").map(PathBuf::from),
            digest: RefCell::default(),
        }
    }
}

impl Simulation {
    pub(crate) fn trace(&self, message: impl FnOnce() -> String) {
        if !self.trace.is_verbose && self.trace.digest_file.is_none() {
            return;
        }

        let message = message();
        (self.now, &message).hash(&mut *self.trace.digest.borrow_mut());
        if self.trace.is_verbose {
            println!("{:9.3} {message}", self.now.as_secs_f64());
        }
    }

    /// Appends the digest in a single write, because several threads share the file.
    pub(crate) fn write_digest(&self, name: &str) {
        if let Some(path) = &self.trace.digest_file {
            let line = format!("{name} {:016x}\n", self.trace.digest.borrow().finish());
            let mut file = File::options().create(true).append(true).open(path).unwrap();
            file.write_all(line.as_bytes()).unwrap();
        }
    }
}
