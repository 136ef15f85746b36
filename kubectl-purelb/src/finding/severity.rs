//! How serious a finding is.

use serde::Serialize;
use strum::Display;

use crate::output::render::{TextColor, TextStyle};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Display, Serialize)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum Severity {
    /// Something does not work, or soon will not.
    Error,
    /// Something works, but probably not as intended.
    Warning,
    /// Information that never affects the exit code.
    Note,
}

impl Severity {
    pub const fn symbol(self) -> &'static str {
        match self {
            Self::Error => "×",
            Self::Warning => "‼",
            Self::Note => "·",
        }
    }

    /// Describes what this severity means, and how it affects the exit code.
    pub const fn meaning(self) -> &'static str {
        match self {
            Self::Error => "Something does not work, or soon will not. The exit code is 1.",
            Self::Warning => "It works, but probably not as intended. The exit code is 1 with `--strict`.",
            Self::Note => "Information. It never changes the exit code.",
        }
    }

    pub(crate) fn painted_symbol(self, style: TextStyle) -> String {
        let color = match self {
            Self::Error => TextColor::Red,
            Self::Warning => TextColor::Yellow,
            Self::Note => TextColor::Gray,
        };
        style.paint(color, self.symbol())
    }
}
