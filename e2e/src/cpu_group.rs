//! A CPU weight for programs of a lab, like that of a container with a CPU request.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::process::Process;

/// A control group (v1 or v2) whose processes share a CPU weight. Create it before the lab, so that it is dropped after
/// the lab's processes have exited.
#[derive(Debug)]
pub struct CpuGroup {
    path: PathBuf,
    is_v2: bool,
}

impl CpuGroup {
    pub fn new(name: &str) -> Result<Self> {
        let root = Path::new("/sys/fs/cgroup");
        let is_v2 = root.join("cgroup.controllers").exists();
        if is_v2 {
            std::fs::write(root.join("cgroup.subtree_control"), "+cpu").context("turning CPU control on")?;
        }

        let parent = if is_v2 { root.to_owned() } else { root.join("cpu") };
        let path = parent.join(format!("purelb-{name}-{}", std::process::id()));
        std::fs::create_dir(&path).with_context(|| format!("making {}", path.display()))?;
        Ok(Self { path, is_v2 })
    }

    /// Sets the weight that the kubelet gives a Pod with this CPU request.
    pub fn set_request(&self, millicores: u64) -> Result<()> {
        let shares = (millicores * 1024 / 1000).max(2);
        if self.is_v2 {
            self.write_file("cpu.weight", 1 + (shares - 2) * 9_999 / 262_142)
        } else {
            self.write_file("cpu.shares", shares)
        }
    }

    pub fn attach(&self, process: &Process) -> Result<()> {
        self.write_file("cgroup.procs", process.pid().try_into()?)
    }

    fn write_file(&self, name: &str, value: u64) -> Result<()> {
        let path = self.path.join(name);
        std::fs::write(&path, value.to_string()).with_context(|| format!("writing {}", path.display()))
    }
}

impl Drop for CpuGroup {
    fn drop(&mut self) {
        crate::memory_limit::remove_cgroup(&self.path);
    }
}
