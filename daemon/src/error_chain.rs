//! The text of an error for logs and users, including its causes.

use std::error::Error;

use kube::client::AuthError;
use kube::core::Status;

/// An error with its causes. Many errors of libraries quote their cause themselves, and it is then left out.
pub fn describe_causes(error: &(dyn Error + 'static)) -> String {
    let mut parts: Vec<String> = Vec::new();
    for cause in std::iter::successors(Some(error), |&cause| cause.source()) {
        // kube's own text for the first two has debug output, which can include a credential plugin's environment.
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

/// A gateway in front of the API server may respond with an empty body or a whole web page.
fn describe_status(status: &Status) -> String {
    if status.message.is_empty() || status.message.starts_with('<') {
        return format!("the server answered with HTTP status {}", status.code);
    }
    status.message.clone()
}

/// rustls prints its rarer certificate errors as `Other(OtherError(NAME))`.
fn unwrap_tls_error(text: String) -> String {
    match text.split_once("Other(OtherError(") {
        Some((prefix, name)) => format!("{prefix}{}", name.trim_end_matches(')')),
        None => text,
    }
}
