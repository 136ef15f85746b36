//! Converts a kubeconfig to client settings. It also handles some kubeconfig variations that kubectl accepts but kube
//! doesn't.

use anyhow::{Context, Result};
use kube::Config;
use kube::config::{AuthInfo, Cluster, Kubeconfig};
use secrecy::ExposeSecret;

/// A temporary `proxy-url` that is set while kube loads a cluster. Without one, kube would use `HTTPS_PROXY` but ignore
/// `NO_PROXY`.
const PLACEHOLDER_PROXY: &str = "http://unused.invalid";

/// Returns the client settings for `context`, or for the current context if that is `None`. A proxy is only used if the
/// cluster has a `proxy-url`.
///
/// # Errors
/// Fails if the context or its cluster is missing or invalid.
pub fn config_for_context(mut file: Kubeconfig, context: Option<&str>) -> Result<Config> {
    let name = context.map(ToOwned::to_owned).or(file.current_context.take());
    let name = name.filter(|name| !name.is_empty());
    let name = name.context("the kubeconfig has no current context")?;
    let entry = file.contexts.iter_mut().find(|entry| entry.name == name);
    let context = entry.and_then(|entry| entry.context.as_mut());
    let context = context.with_context(|| format!("the kubeconfig has no context {name}"))?;
    context.namespace.take_if(|namespace| namespace.is_empty());

    let entry = file.clusters.iter_mut().find(|entry| entry.name == context.cluster);
    let cluster = entry.and_then(|entry| entry.cluster.as_mut());
    let cluster = cluster.with_context(|| format!("the kubeconfig has no cluster for the context {name}"))?;
    normalize_cluster(cluster);
    let has_proxy = cluster.proxy_url.is_some();
    cluster.proxy_url.get_or_insert_with(|| PLACEHOLDER_PROXY.to_owned());

    // Without a scheme, kubectl uses plain HTTP, and therefore sends no credentials.
    if let Some(server) = cluster.server.as_mut().filter(|server| !server.contains("://")) {
        server.insert_str(0, "http://");
        context.user = None;
    }

    let user = file
        .auth_infos
        .iter_mut()
        .find(|entry| Some(&entry.name) == context.user.as_ref());
    if let Some(user) = user.and_then(|entry| entry.auth_info.as_mut()) {
        normalize_user(user);
    }

    file.current_context = Some(name);
    let mut config = Config::try_from(file)?;
    if !has_proxy {
        config.proxy_url = None;
        if let Some(cluster) = config.auth_info.exec.as_mut().and_then(|exec| exec.cluster.as_mut()) {
            cluster.proxy_url = None;
        }
    }
    Ok(config)
}

fn normalize_cluster(cluster: &mut Cluster) {
    remove_line_breaks(&mut cluster.certificate_authority_data);
    for field in [
        &mut cluster.server,
        &mut cluster.certificate_authority_data,
        &mut cluster.proxy_url,
        &mut cluster.tls_server_name,
    ] {
        field.take_if(|text| text.is_empty());
    }
    cluster.certificate_authority.take_if(|path| is_empty_path(path));
}

fn normalize_user(user: &mut AuthInfo) {
    remove_line_breaks(&mut user.client_certificate_data);
    if let Some(key) = &mut user.client_key_data {
        *key = key.expose_secret().replace(['\r', '\n'], "").into();
    }

    for field in [
        &mut user.username,
        &mut user.client_certificate_data,
        &mut user.impersonate,
    ] {
        field.take_if(|text| text.is_empty());
    }
    for path in [&mut user.client_certificate, &mut user.client_key, &mut user.token_file] {
        path.take_if(|path| is_empty_path(path));
    }
    for secret in [&mut user.token, &mut user.client_key_data] {
        secret.take_if(|secret| secret.expose_secret().is_empty());
    }

    // kube would send the token file's trailing newline, so pass the trimmed token instead. If the file has no extra
    // whitespace, let kube read it, because kube rereads the file when the token is rotated.
    let token = user
        .token_file
        .as_ref()
        .and_then(|path| std::fs::read_to_string(path).ok());
    if let Some(token) = token.filter(|token| token.trim() != token) {
        user.token = Some(token.trim().into());
    }
}

/// Whether a path was empty in the kubeconfig. kube resolves an empty path to the kubeconfig's directory, with a
/// trailing slash.
fn is_empty_path(path: &str) -> bool {
    path.is_empty() || path.ends_with('/')
}

fn remove_line_breaks(base64_data: &mut Option<String>) {
    if let Some(data) = base64_data {
        data.retain(|character| !matches!(character, '\r' | '\n'));
    }
}
