//! `ui`: reads the cluster for as long as somebody looks, and serves the page.

use std::convert::Infallible;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use kube::Client;
use tokio::time::{Instant, sleep, timeout};

use crate::read::{self, Wanted};
use crate::serve::{self, Desk, Rules};

/// How long a reading may take.
const READING: Duration = Duration::from_secs(30);
/// How many times as long as a reading takes there is none.
const REST: u32 = 4;

/// Options of `ui`.
#[derive(Clone, Debug)]
pub(crate) struct Start {
    /// Where the programs run, where it is said.
    pub(crate) install: Option<String>,
    /// The namespace of Services that are named without one.
    pub(crate) namespace: String,
    /// Name of the cluster: the context of the kubeconfig.
    pub(crate) name: String,
    /// The port.
    pub(crate) port: u16,
    /// How often the cluster is read at most.
    pub(crate) every: Duration,
}

/// Reads the cluster once, says through `tell` where the page is, and serves it until the process ends.
///
/// # Errors
/// When the cluster cannot be read, or the port is taken.
pub(crate) async fn run(client: Client, start: Start, tell: impl FnOnce(&str) -> Result<()>) -> Result<()> {
    let desk = Arc::new(Desk::new(&start.name, &start.namespace));
    let listener = serve::listen(start.port).await?;
    let port = listener.local_addr().context("the port")?.port();
    // Report missing rights in the terminal, before a page opens.
    let first = Box::pin(read::read(&client, start.install.as_deref(), WANTED)).await?;
    put(&desk, Ok(first)).await;
    let token = serve::token()?;
    let rules = Rules::new(port, &token)?;
    tell(&format!("http://127.0.0.1:{port}/?token={token}"))?;
    tokio::spawn(serve::serve(listener, rules, Arc::clone(&desk)));
    match read_on(client, start, desk).await {}
}

/// Reads the cluster for as long as somebody looks.
pub(crate) async fn read_on(client: Client, start: Start, desk: Arc<Desk>) -> Infallible {
    loop {
        desk.wanted().await;
        let began = Instant::now();
        let reading = read::read(&client, start.install.as_deref(), WANTED);
        let read = timeout(READING, Box::pin(reading)).await;
        let read = read.unwrap_or_else(|_| Err(anyhow!("the API server has not answered for {READING:?}")));
        put(&desk, read).await;
        // A large cluster is read less often.
        sleep(start.every.max(began.elapsed() * REST)).await;
    }
}

const WANTED: Wanted = Wanted {
    events: true,
    history: true,
    others: true,
    programs: false,
};

/// Has a reading judged, beside what answers.
async fn put(desk: &Arc<Desk>, read: Result<crate::cluster::Cluster>) {
    let desk = Arc::clone(desk);
    let _ = tokio::task::spawn_blocking(move || desk.put(read)).await;
}

/// A file that leads a browser to a URL. Every user of a machine sees the arguments of its processes, and only this one reads the file. It
/// is removed with this value.
#[derive(Debug)]
pub(crate) struct Redirect(PathBuf);

impl Redirect {
    /// Writes it into a directory.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub(crate) fn new(directory: &Path, url: &str) -> Result<Self> {
        let path = directory.join(format!("purelb-{}.html", serve::token()?));
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).mode(0o600);
        let mut file = options
            .open(&path)
            .with_context(|| format!("writing {}", path.display()))?;
        let this = Self(path);
        writeln!(
            file,
            "<!doctype html><meta charset=\"utf-8\"><meta http-equiv=\"refresh\" content=\"0; url={url}\"><a href=\"{url}\">kubectl purelb \
             ui</a>"
        )?;
        Ok(this)
    }

    /// The file.
    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Redirect {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Opens a URL in the user's browser. The answer has to live as long as the page may be loaded.
///
/// # Errors
/// When there is no program that does.
pub(crate) fn open(url: &str) -> Result<Redirect> {
    let program = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let own = std::env::var_os("XDG_RUNTIME_DIR").map(PathBuf::from);
    let directory = own.filter(|path| path.is_dir()).unwrap_or_else(std::env::temp_dir);
    let redirect = Redirect::new(&directory, url)?;
    let mut command = tokio::process::Command::new(program);
    command.arg(redirect.path()).stdin(std::process::Stdio::null());
    command
        .stdout(std::process::Stdio::null())
        .stderr(std::process::Stdio::null());
    command.spawn().with_context(|| format!("starting {program}"))?;
    Ok(redirect)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    #[test]
    fn the_url_with_its_token_is_in_a_file_for_this_user_alone() {
        let url = "http://127.0.0.1:8479/?token=secret";
        let redirect = Redirect::new(&std::env::temp_dir(), url).unwrap();
        let path = redirect.path().to_owned();
        assert!(!path.to_string_lossy().contains("secret"), "{path:?}");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(
            std::fs::read_to_string(&path)
                .unwrap()
                .contains(&format!("url={url}\""))
        );
        drop(redirect);
        assert!(!path.exists());
    }
}
