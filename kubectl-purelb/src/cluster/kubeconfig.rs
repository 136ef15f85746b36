//! Finds the kubeconfig and the proxy for the API server, by kubectl's rules.

use std::io::ErrorKind;
use std::net::Ipv6Addr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use http::Uri;
use kube::Config;
use kube::config::{Kubeconfig, KubeconfigError};
use proxyvars::NoProxy;

use crate::output::render::join_all;

/// Loads the client settings of a context. The default is the current context.
///
/// # Errors
/// If no kubeconfig can be read, or it lacks the context.
pub(crate) fn load_config(path: Option<&Path>, context: Option<&str>) -> Result<Config> {
    let mut config = match read_kubeconfig(path).and_then(|file| daemon::config_for_context(file, context)) {
        Ok(config) => config,
        // Inside a Pod, fall back to the in-cluster configuration, which needs no kubeconfig and no proxy.
        Err(_) if context.is_none() && path.is_none() && Config::incluster().is_ok() => return Ok(Config::incluster()?),
        Err(error) => return Err(error.context("no cluster: set KUBECONFIG, --kubeconfig or --context")),
    };

    if config.proxy_url.is_none() {
        config.proxy_url = proxy_from_environment(&config.cluster_url);
    }
    Ok(config)
}

/// Reads `path`, or else merges the files in `KUBECONFIG`, or else reads `~/.kube/config`.
pub(crate) fn read_kubeconfig(path: Option<&Path>) -> Result<Kubeconfig> {
    let mut paths: Vec<PathBuf> = match path {
        Some(path) => vec![path.to_owned()],
        None => std::env::split_paths(&std::env::var_os("KUBECONFIG").unwrap_or_default()).collect(),
    };
    paths.retain(|path| !path.as_os_str().is_empty());
    if paths.is_empty() {
        let home = cfg!(windows).then(|| find_windows_home(|name| std::env::var(name).ok()));
        let home = home.flatten().or_else(std::env::home_dir);
        paths.push(home.context("the home directory is unknown")?.join(".kube/config"));
    }

    // A missing file is an error only if all are missing.
    let is_missing = |path: &PathBuf| std::fs::metadata(path).is_err_and(|error| error.kind() == ErrorKind::NotFound);
    if !paths.iter().all(is_missing) {
        paths.retain(|path| !is_missing(path));
    }

    let mut merged = Kubeconfig::default();
    for path in paths {
        let mut file = read_file(&path)?;
        // kubectl can write an empty current context, which must not override the one in a later file.
        file.current_context.take_if(|name| name.is_empty());
        (file.kind, file.api_version) = (None, None);
        merged = merged.merge(file)?;
    }
    Ok(merged)
}

/// The first home directory with a kubeconfig, in client-go's order.
pub fn find_windows_home(variable: impl Fn(&str) -> Option<String>) -> Option<PathBuf> {
    let read = |name: &&str| variable(name).filter(|value| !value.is_empty());
    [&["HOME"][..], &["HOMEDRIVE", "HOMEPATH"], &["USERPROFILE"]]
        .iter()
        .filter_map(|names| names.iter().map(read).collect::<Option<String>>().map(PathBuf::from))
        .find(|home| home.join(".kube/config").exists())
}

fn read_file(path: &Path) -> Result<Kubeconfig> {
    let file = Kubeconfig::read_from(path).map_err(|error| match error {
        KubeconfigError::ReadConfig(cause, _) => anyhow::Error::new(cause),
        _ => anyhow::Error::new(error),
    });
    file.with_context(|| format!("reading {}", path.display()))
}

/// Returns the proxy that the environment specifies. It ignores `ALL_PROXY`, as kubectl does, and any value that is not
/// a URL.
fn proxy_from_environment(server: &Uri) -> Option<Uri> {
    let is_https = server.scheme_str() == Some("https");
    let proxy = read_variable(if is_https { "HTTPS_PROXY" } else { "HTTP_PROXY" })?;
    if bypasses_proxy(server, &read_variable("NO_PROXY").unwrap_or_default()) {
        return None;
    }

    let default_scheme = if proxy.contains("://") { "" } else { "http://" };
    format!("{default_scheme}{proxy}").parse().ok()
}

/// Reads an environment variable, and falls back to its lowercase name. An empty value counts as unset.
fn read_variable(name: &str) -> Option<String> {
    let read = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    read(name).or_else(|| read(&name.to_lowercase()))
}

/// Whether `NO_PROXY` exempts the server. The `NoProxy` type does most of the matching. This function handles the cases
/// in which that type differs from kubectl: `localhost`, letter case, URLs, and IPv6 addresses without brackets.
fn bypasses_proxy(server: &Uri, no_proxy: &str) -> bool {
    let entries = no_proxy
        .split(',')
        .map(str::trim)
        .filter(|entry| !entry.contains("://"));
    let entries = entries.map(|entry| match entry.parse::<Ipv6Addr>() {
        Ok(ip) => format!("[{ip}]"),
        Err(_) => entry.to_lowercase(),
    });
    let rules = NoProxy::from(join_all(entries, ","));
    server.host() == Some("localhost") || rules.matches(&server.to_string().to_lowercase())
}
