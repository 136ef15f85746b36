//! Formats an error and its chain of causes for logs and users.

use std::error::Error;

use kube::client::AuthError;
use kube::core::Status;

/// Joins an error and its causes into one message. Many libraries already append the cause to their own message, so a
/// cause is skipped if the previous message ends with it.
pub fn describe_causes(error: &(dyn Error + 'static)) -> String {
    let mut parts: Vec<String> = Vec::new();
    for cause in std::iter::successors(Some(error), |&cause| cause.source()) {
        // Format the first two cases here, because kube's own messages include debug output, which can expose a
        // credential plugin's environment.
        let part = match cause.downcast_ref() {
            Some(kube::Error::Api(status)) => {
                parts.push(describe_status(status));
                break;
            }
            Some(kube::Error::Auth(AuthError::AuthExecRun { out, .. })) => {
                let stderr = String::from_utf8_lossy(&out.stderr);
                let text = format!("the credential plugin failed ({})\n{stderr}", out.status);
                parts.push(text.trim_end().to_owned());
                break;
            }
            Some(
                kube::Error::Auth(_) | kube::Error::HyperError(_) | kube::Error::RustlsTls(_) | kube::Error::Service(_),
            ) => continue,
            _ => unwrap_tls_error(cause.to_string()),
        };
        if !parts.last().is_some_and(|last| last.ends_with(&part)) {
            parts.push(part);
        }
    }
    parts.join(": ")
}

/// Returns the server's message, or just the status code if a gateway in front of it sent an empty body or an HTML
/// page.
fn describe_status(status: &Status) -> String {
    if status.message.is_empty() || status.message.starts_with('<') {
        return format!("the server answered with HTTP status {}", status.code);
    }
    status.message.clone()
}

/// Cleans up rustls's less common certificate errors, which it prints as `Other(OtherError(NAME))`.
fn unwrap_tls_error(text: String) -> String {
    match text.split_once("Other(OtherError(") {
        Some((prefix, name)) => format!("{prefix}{}", name.trim_end_matches(')')),
        None => text,
    }
}
