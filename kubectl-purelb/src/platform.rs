//! Platform-specific code for Linux, macOS and Windows.

use std::fs::OpenOptions;
use std::io::IsTerminal as _;
use std::path::Path;

use tokio::process::Command;

/// Options for writing a file that, if it is new, only its owner can read. On Windows the file inherits its directory's
/// permissions, which are private within the user's profile.
pub(crate) fn private_file_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// Returns whether standard output is a terminal that interprets escape sequences. Windows consoles must be asked to.
pub(crate) fn enable_escape_sequences() -> bool {
    let is_terminal = std::io::stdout().is_terminal();
    #[cfg(windows)]
    let is_terminal = is_terminal && ratatui::crossterm::ansi_support::supports_ansi();
    is_terminal
}

/// The number of columns, if standard output is a terminal that reports it.
pub(crate) fn terminal_width() -> Option<usize> {
    if !std::io::stdout().is_terminal() {
        return None;
    }
    let (columns, _) = ratatui::crossterm::terminal::size().ok()?;
    (columns > 0).then_some(columns.into())
}

/// The command that opens a file in its default application. The last part of the path must need no quoting.
pub(crate) fn open_command(file: &Path) -> Command {
    if cfg!(windows) {
        // The directory stays off the command line, where cmd would interpret the `&` or `%` of a user name.
        let mut command = Command::new("cmd");
        command.args(["/D", "/C", "start"]).args(file.file_name());
        command.current_dir(file.with_file_name("."));
        return command;
    }

    let mut command = Command::new(if cfg!(target_os = "macos") { "open" } else { "xdg-open" });
    command.arg(file);
    command
}
