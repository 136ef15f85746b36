//! Passes configuration problems from the `lbnodeagent bgp` sidecar to the node agent.
//!
//! The two run in different Pods, and may be of different releases. So the message has a file of its own, and the file
//! with its source repeats the message, which reveals if a sidecar has changed only the message.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use crds::event::truncate;
use crds::problem::ProblemSource;
use linux::ignore_not_found;

const MAX_MESSAGE_BYTES: usize = 1024;
/// Leaves room for JSON's escapes.
const MAX_SOURCE_BYTES: usize = 8 * MAX_MESSAGE_BYTES;

/// Returns the message's file for the daemon with this socket. It is in a subdirectory that is owned by root, unlike
/// FRR's own directory.
pub(crate) fn path(socket: &Path) -> PathBuf {
    socket.with_file_name("expected").join("problem")
}

fn source_path(socket: &Path) -> PathBuf {
    path(socket).with_file_name("problem-source.json")
}

/// Writes the files, or removes them if `message` is empty.
pub(crate) fn write(socket: &Path, message: &str, source: &ProblemSource) -> io::Result<()> {
    if message.is_empty() {
        ignore_not_found(fs::remove_file(path(socket)))?;
        return ignore_not_found(fs::remove_file(source_path(socket))).map(drop);
    }

    let message = truncate(message, MAX_MESSAGE_BYTES);
    fs::write(source_path(socket), serde_json::to_vec(&(&message, source))?)?;
    fs::write(path(socket), message)
}

/// Returns the problem's message, and its source if the sidecar has written one.
pub fn read(socket: &Path) -> Option<(String, Option<ProblemSource>)> {
    let message = read_text(&path(socket), MAX_MESSAGE_BYTES).filter(|text| !text.is_empty())?;
    let json = read_text(&source_path(socket), MAX_SOURCE_BYTES).unwrap_or_default();
    let source = match serde_json::from_str::<(String, ProblemSource)>(&json) {
        Ok((described, source)) if described == message => Some(source),
        _ => None,
    };
    Some((message, source))
}

fn read_text(path: &Path, max_bytes: usize) -> Option<String> {
    let mut text = Vec::new();
    let mut file = File::open(path).ok()?.take(max_bytes.try_into().ok()?);
    file.read_to_end(&mut text).ok()?;
    Some(String::from_utf8_lossy(&text).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_applies_only_to_its_own_message() {
        let directory = std::env::temp_dir().join(format!("purelb-problem-file-{}", std::process::id()));
        fs::create_dir_all(directory.join("expected")).unwrap();
        let socket = directory.join("bird.ctl");
        let source = ProblemSource::lbnodeagent(Some("purelb/bgp".into()));

        write(&socket, &"é".repeat(5000), &source).unwrap();
        assert_eq!(read(&socket).unwrap().1.as_ref(), Some(&source));

        fs::write(path(&socket), "after a rollback").unwrap();
        assert_eq!(read(&socket), Some(("after a rollback".into(), None)));

        write(&socket, "", &source).unwrap();
        assert_eq!(read(&socket), None);
        fs::remove_dir_all(directory).unwrap();
    }
}
