//! A memory limit for programs of a lab, like that of a container.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use crate::process::Process;
use crate::wait::wait_until;

/// A control group (v1 or v2) with a memory limit. Create it before the lab, so that it is dropped after the lab's
/// processes have exited.
#[derive(Debug)]
pub struct MemoryLimit {
    path: PathBuf,
    is_v2: bool,
}

impl MemoryLimit {
    pub fn new(bytes: u64) -> Result<Self> {
        static NEXT_ID: AtomicUsize = AtomicUsize::new(0);
        let root = Path::new("/sys/fs/cgroup");
        let is_v2 = root.join("cgroup.controllers").exists();
        let parent = if is_v2 { root.to_owned() } else { root.join("memory") };
        let number = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("purelb-limit-{}-{number}", std::process::id()));

        if is_v2 {
            std::fs::write(parent.join("cgroup.subtree_control"), "+memory").context("turning memory control on")?;
        }
        std::fs::create_dir(&path).with_context(|| format!("making {}", path.display()))?;

        let limit = Self { path, is_v2 };
        limit.write_file(
            limit.file_name("memory.limit_in_bytes", "memory.max"),
            &bytes.to_string(),
        )?;
        Ok(limit)
    }

    const fn file_name(&self, v1: &'static str, v2: &'static str) -> &'static str {
        if self.is_v2 { v2 } else { v1 }
    }

    fn write_file(&self, name: &str, text: &str) -> Result<()> {
        std::fs::write(self.path.join(name), text).with_context(|| format!("writing {name} of {}", self.path.display()))
    }

    /// A command line that stops before it runs the program, until [`MemoryLimit::attach`] continues it.
    pub(crate) fn paused_launch_argv(program: &str) -> [&str; 4] {
        ["sh", "-c", "kill -STOP $$; exec \"$0\"", program]
    }

    /// Moves a process that was started with [`MemoryLimit::paused_launch_argv`] into the group, and continues it.
    pub(crate) async fn attach(&self, process: &Process) -> Result<()> {
        let stat = format!("/proc/{}/stat", process.pid());
        wait_until("the program waits", Duration::from_secs(10), async || {
            let stat = std::fs::read_to_string(&stat)?;
            ensure!(
                stat.rsplit(") ").next().is_some_and(|rest| rest.starts_with('T')),
                "{stat}"
            );
            Ok(())
        })
        .await?;

        self.write_file("cgroup.procs", &process.pid().to_string())?;
        process.signal(Signal::SIGCONT);
        Ok(())
    }

    /// The most memory that its programs had at once, in bytes, the kernel's share included.
    pub fn peak_bytes(&self) -> Result<u64> {
        let name = self.file_name("memory.max_usage_in_bytes", "memory.peak");
        let text = std::fs::read_to_string(self.path.join(name)).with_context(|| format!("reading {name}"))?;
        text.trim().parse().context("not a number of bytes")
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        remove_cgroup(&self.path);
    }
}

/// Waits a few seconds for the group's last processes to exit.
pub(crate) fn remove_cgroup(path: &Path) {
    for _ in 0..50 {
        if std::fs::remove_dir(path).is_ok() {
            return;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    eprintln!("{} is left behind", path.display());
}
