//! The trace of a run: printed for debugging, or reduced to a digest for comparing two commits.

use std::cell::RefCell;
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::Duration;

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
            println!("{:9.3} {message}", self.now.since_start().as_secs_f64());
        }
    }

    pub(crate) fn write_digest(&self, name: &str) {
        if let Some(path) = &self.trace.digest_file {
            let line = format!("{name} {:016x}\n", self.trace.digest.borrow().finish());
            append_line(path, &line);
        }
    }

    pub(crate) fn write_outages(&self, name: &str, usual_outage: Duration, max_vacancy: Duration) {
        if let Some(path) = std::env::var_os("SIMULATION_OUTAGES") {
            let times = [self.longest_outage, usual_outage, self.longest_vacancy, max_vacancy];
            let columns = times.map(|time| time.as_secs_f64().to_string()).join(" ");
            append_line(Path::new(&path), &format!("{name} {columns}\n"));
        }
    }
}

/// Uses a single write, because several threads share the file.
fn append_line(path: &Path, line: &str) {
    let mut file = File::options().create(true).append(true).open(path).unwrap();
    file.write_all(line.as_bytes()).unwrap();
}
