//! Programs in the lab: short ones whose output is wanted, long ones with a log file and a handle.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt::Display;
use std::fs::File;
use std::io::{Seek, Write};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::sync::watch;

use crate::sandbox::NamespaceHandles;
use crate::wait::wait_until;

/// Arguments and environment of a program of the lab.
#[derive(Debug, Clone, Default)]
pub(crate) struct CommandSpec {
    /// The program and its arguments.
    pub(crate) argv: Vec<OsString>,
    /// Added to the test process's environment.
    pub(crate) environment: BTreeMap<String, OsString>,
    /// Written to its standard input, which is empty otherwise.
    pub(crate) stdin: Option<String>,
}

impl CommandSpec {
    pub(crate) fn new<S: AsRef<str>>(argv: impl IntoIterator<Item = S>) -> Self {
        Self {
            argv: argv.into_iter().map(|arg| arg.as_ref().into()).collect(),
            ..Self::default()
        }
    }

    /// Runs the command through a wrapper, which gets it as its last arguments.
    pub(crate) fn wrapped_in(mut self, wrapper: &[&str]) -> Self {
        self.argv.splice(..0, wrapper.iter().map(|word| (*word).into()));
        self
    }

    pub(crate) fn env(mut self, name: &str, value: impl Into<OsString>) -> Self {
        self.environment.insert(name.to_owned(), value.into());
        self
    }

    /// Adds `--name=value`, in place of an earlier flag of that name.
    pub(crate) fn flag(mut self, name: &str, value: impl Display) -> Self {
        let prefix = format!("--{name}=");
        self.argv.retain(|arg| !arg.to_string_lossy().starts_with(&prefix));
        self.argv.push(format!("{prefix}{value}").into());
        self
    }

    /// Limits a mostly idle Go program to one thread: with more, it spends half of its time waking them up.
    pub(crate) fn single_threaded(self) -> Self {
        self.env("GOMAXPROCS", "1")
    }

    fn command(&self) -> Result<Command> {
        let (program, arguments) = self.argv.split_first().context("no program to run")?;
        let mut command = Command::new(program);
        command
            .args(arguments)
            // Memory is cheaper here than processor time, so Go programs collect garbage only when they are large.
            .envs([("GOGC", "off"), ("GOMEMLIMIT", "512MiB")])
            .current_dir(std::env::current_dir()?);

        // The machine's proxy is not reachable from the lab.
        for variable in [
            "http_proxy",
            "https_proxy",
            "all_proxy",
            "HTTP_PROXY",
            "HTTPS_PROXY",
            "ALL_PROXY",
        ] {
            command.env_remove(variable);
        }
        command.envs(&self.environment);
        Ok(command)
    }

    /// Runs the program to its end.
    pub(crate) fn output(&self, namespaces: &NamespaceHandles) -> Result<ProcessOutput> {
        let mut command = self.command()?;
        command
            .process_group(0) // Ctrl-C is for this process, which decides what it ends
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        if let Some(text) = &self.stdin {
            command.stdin(stdin_file(text)?);
        }

        // Reading two pipes takes no thread: the standard library polls them.
        let output = namespaces
            .in_all_namespaces(|| command.output())?
            .with_context(|| format!("running {}", self.command_line()))?;
        Ok(ProcessOutput {
            command_line: self.command_line(),
            status: output.status,
            stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
        })
    }

    /// Runs the program to its end on this process's terminal.
    pub(crate) fn run_interactive(&self, namespaces: &NamespaceHandles) -> Result<ExitStatus> {
        let mut command = self.command()?;
        let mut child = namespaces
            .in_all_namespaces(|| command.spawn())?
            .with_context(|| format!("starting {}", self.command_line()))?;
        child
            .wait()
            .with_context(|| format!("waiting for {}", self.command_line()))
    }

    /// Starts the program; what it prints is appended to `log`.
    pub(crate) fn start(&self, namespaces: &NamespaceHandles, name: &str, log: &Path) -> Result<Process> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(log)
            .with_context(|| format!("opening {}", log.display()))?;

        let mut command = self.command()?;
        command
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file);
        let mut child = namespaces
            .in_all_namespaces(|| command.spawn())?
            .with_context(|| format!("starting {name}: {}", self.command_line()))?;
        let pid = i32::try_from(child.id()).context("pid out of range")?;

        let (status_tx, status) = watch::channel(None);
        std::thread::Builder::new()
            .name(format!("wait {name}"))
            .spawn(move || {
                if let Ok(status) = child.wait() {
                    status_tx.send_replace(Some(status));
                }
            })
            .context("starting a thread")?;

        Ok(Process {
            name: name.to_owned(),
            pid: Pid::from_raw(pid),
            log: log.to_owned(),
            status,
        })
    }

    fn command_line(&self) -> String {
        let args: Vec<_> = self.argv.iter().map(|arg| arg.to_string_lossy()).collect();
        args.join(" ")
    }
}

/// A file in memory with `text` in it: a standard input that needs no thread to feed it.
fn stdin_file(text: &str) -> Result<File> {
    let mut file = File::from(memfd_create("stdin", MFdFlags::MFD_CLOEXEC).context("a file in memory")?);
    file.write_all(text.as_bytes())?;
    file.rewind()?;
    Ok(file)
}

/// Result of a program that ran to its end.
#[derive(Debug, Clone)]
pub struct ProcessOutput {
    command_line: String,
    pub status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
}

impl ProcessOutput {
    /// The standard output if the program succeeded, or an error with all its output.
    pub fn into_stdout(self) -> Result<String> {
        if self.status.success() {
            return Ok(self.stdout);
        }
        bail!(
            "{} failed ({}):\n{}{}",
            self.command_line,
            self.status,
            self.stdout,
            self.stderr
        )
    }
}

/// A program that runs in the lab until it ends, is ended, or the lab goes. Dropping the handle leaves it running.
#[derive(Debug, Clone)]
pub struct Process {
    name: String,
    pid: Pid,
    log: PathBuf,
    status: watch::Receiver<Option<ExitStatus>>,
}

impl Process {
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its pid, as the test process numbers it.
    pub fn pid(&self) -> i32 {
        self.pid.as_raw()
    }

    /// Everything that it has printed so far.
    pub fn log(&self) -> String {
        std::fs::read(&self.log)
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
            .unwrap_or_default()
    }

    /// Waits until it has printed this text.
    pub async fn wait_for_log(&self, text: &str, timeout: Duration) -> Result<()> {
        wait_until(&format!("{} prints {text:?}", self.name()), timeout, async || {
            let log = self.log();
            ensure!(log.contains(text), "{log}");
            Ok(())
        })
        .await
    }

    /// The processor time that it has taken.
    pub fn cpu_time(&self) -> Result<Duration> {
        let (user, system) = self.user_and_system_time()?;
        Ok(user + system)
    }

    /// The processor time in its own code, and in the kernel for it, to a hundredth of a second each
    /// (`proc_pid_stat(5)`).
    pub fn user_and_system_time(&self) -> Result<(Duration, Duration)> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.pid()))?;
        let (_, fields) = stat.rsplit_once(')').context("no name in stat")?;
        let ticks: Vec<&str> = fields.split_whitespace().collect();
        let field_time = |index: usize| -> Result<Duration> {
            let ticks: u64 = ticks.get(index).context("a field of stat")?.parse()?;
            Ok(Duration::from_millis(ticks * 10))
        };
        // utime and stime.
        Ok((field_time(11)?, field_time(12)?))
    }

    /// The most memory that it has had at once, in MiB (`proc_pid_status(5)`).
    pub fn peak_memory_mib(&self) -> Result<f64> {
        self.read_memory_mib("VmHWM:")
    }

    /// Its memory now, without the pages of its program.
    pub fn own_memory_mib(&self) -> Result<f64> {
        self.read_memory_mib("RssAnon:")
    }

    fn read_memory_mib(&self, field: &str) -> Result<f64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        let kib: f64 = line
            .with_context(|| format!("no {field}"))?
            .trim()
            .trim_end_matches(" kB")
            .parse()?;
        Ok(kib / 1024.0)
    }

    pub fn is_running(&self) -> bool {
        self.status.borrow().is_none()
    }

    /// Sends a signal; one to a process that has ended is lost.
    pub fn signal(&self, signal: Signal) {
        // The pid could be reused between the exit and the waiting thread's report, which is a very short time.
        if self.is_running() {
            let _ = kill(self.pid, signal);
        }
    }

    /// Asks it to stop (SIGTERM) and waits for its end, at most 30 s.
    pub async fn stop(&self) -> Result<ExitStatus> {
        self.signal(Signal::SIGTERM);
        tokio::time::timeout(Duration::from_secs(30), self.wait())
            .await
            .with_context(|| format!("{} did not stop within 30 s of SIGTERM", self.name))?
    }

    /// Kills it (SIGKILL) and waits for its end.
    pub async fn kill(&self) -> Result<ExitStatus> {
        self.signal(Signal::SIGKILL);
        self.wait().await
    }

    /// Waits for its end.
    pub async fn wait(&self) -> Result<ExitStatus> {
        let mut status = self.status.clone();
        let exit_status = status
            .wait_for(Option::is_some)
            .await
            .context("its waiting thread is gone")?;
        Ok(exit_status.unwrap_or_else(|| ExitStatus::from_raw(0)))
    }

    /// Fails with the end of the log if the process has exited.
    pub fn ensure_running(&self) -> Result<()> {
        if self.is_running() {
            return Ok(());
        }

        let log = self.log();
        let lines: Vec<_> = log.lines().collect();
        let tail = lines
            .get(lines.len().saturating_sub(15)..)
            .unwrap_or_default()
            .join("\n");
        let status = self
            .status
            .borrow()
            .map_or_else(String::new, |status| status.to_string());

        bail!(
            "{} ended ({status}); {} ends with\n{tail}",
            self.name,
            self.log.display()
        )
    }
}
