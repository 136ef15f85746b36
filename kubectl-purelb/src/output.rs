//! Prints reports as text, JSON or YAML.

pub mod render;
pub(crate) mod search;
pub(crate) mod word_wrap;
