//! Reads the files of `-f` as YAML or JSON documents. Errors give the position but never quote the file, because it can
//! contain passwords.

mod bounded_value;
mod buffered_yaml;

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow, ensure};
use serde_json::Value;
use serde_saphyr::Error;
use serde_saphyr::budget::BudgetBreach;

use self::bounded_value::{
    BoundedValue, MAX_DEPTH, MAX_TEXT_MIB, MAX_VALUES, SizeLimit, check_objects, with_file_limits,
};
use self::buffered_yaml::check_buffered_values;

/// Extensions of the files that are read in a directory, as with kubectl.
const MANIFEST_EXTENSIONS: [&str; 3] = ["json", "yaml", "yml"];
/// When a directory is searched, a file that is not valid YAML, such as a template, is reported only if it contains one
/// of these words.
const BALANCER_KEYWORDS: [&str; 6] = ["cilium", "kube-vip", "kubevip", "loadbalancer", "metallb", "purelb"];
/// Markers of common causes of YAML errors, each with advice.
const YAML_ERROR_HINTS: [(&str, &str); 3] = [
    ("{{", ". If it is a template, render it first"),
    ("```", ". Remove the Markdown fences"),
    ("\u{a0}", ". Replace its no-break spaces with spaces"),
];
/// The maximum file size. It leaves room for indentation in a file with [`MAX_TEXT_MIB`] of text.
const MAX_FILE_BYTES: u64 = 128 << 20;
/// The maximum number of aliases in a file. The same limit applies to anchors and to merge keys.
const MAX_YAML_ALIASES: usize = 50_000;
/// The maximum number of YAML nodes that aliases may expand to. Without it, a few lines of nested aliases could exhaust
/// the memory.
const MAX_ALIASED_NODES: usize = 1_000_000;

/// One YAML or JSON document from a file.
#[derive(Clone, Debug)]
pub struct YamlDocument {
    /// The document's content, which is usually a Kubernetes object.
    pub value: Value,
    /// The path of the file that contains the document.
    pub file: String,
    /// Whether the file was found by searching a directory, in which case it may not be a manifest.
    pub is_in_directory: bool,
}

/// The contents of files and directories.
#[derive(Clone, Debug, Default)]
pub struct InputFiles {
    /// The documents. Each list is replaced by its items.
    pub documents: Vec<YamlDocument>,
    /// Files in directories that cannot be read, each with the reason.
    pub unreadable: Vec<(String, String)>,
}

impl InputFiles {
    /// Reads files, and directories recursively. The path `-` means standard input.
    ///
    /// # Errors
    /// If one of `paths` cannot be read, or is a file that is not valid YAML.
    pub fn from_paths(paths: &[PathBuf]) -> Result<Self> {
        let mut input = Self::default();
        for path in paths {
            if path.is_dir() {
                input.add_directory(path)?;
            } else {
                let file = path.display().to_string();
                let text = read_text(path).with_context(|| format!("reading {file}"))?;
                input.add_documents(&file, parse_documents(&text).with_context(|| file.clone())?, false);
            }
        }
        Ok(input)
    }

    fn add_documents(&mut self, file: &str, values: Vec<Value>, is_in_directory: bool) {
        self.documents.extend(values.into_iter().map(|value| YamlDocument {
            value,
            file: file.to_owned(),
            is_in_directory,
        }));
    }

    fn add_directory(&mut self, directory: &Path) -> Result<()> {
        let entries = std::fs::read_dir(directory).and_then(Iterator::collect::<std::io::Result<Vec<_>>>);
        let mut entries = entries.with_context(|| format!("reading {}", directory.display()))?;
        entries.retain(|entry| !entry.file_name().to_string_lossy().starts_with('.'));
        entries.sort_by_key(std::fs::DirEntry::file_name);

        for entry in entries {
            let path = entry.path();
            let extension = path.extension().unwrap_or_default().to_string_lossy();
            let is_manifest = MANIFEST_EXTENSIONS.contains(&extension.to_ascii_lowercase().as_str());
            // Symbolic links to directories are not followed, because they can form a cycle.
            if entry.file_type()?.is_dir() {
                self.add_directory(&path)?;
            } else if is_manifest && path.is_file() {
                self.add_file_of_directory(&path);
            }
        }
        Ok(())
    }

    fn add_file_of_directory(&mut self, path: &Path) {
        let file = path.display().to_string();
        let mut text = match read_text(path) {
            Ok(text) => text,
            Err(error) => return self.unreadable.push((file, error.to_string())),
        };
        match parse_documents(&text) {
            Ok(values) => self.add_documents(&file, values, true),
            Err(error) => {
                text.make_ascii_lowercase();
                if BALANCER_KEYWORDS.iter().any(|word| text.contains(word)) {
                    self.unreadable.push((file, error.to_string()));
                }
            }
        }
    }
}

fn read_text(path: &Path) -> Result<String> {
    let source: Box<dyn Read> = if path.as_os_str() == "-" {
        Box::new(std::io::stdin())
    } else {
        let file = File::open(path)?;
        check_file_size(file.metadata().map_or(0, |metadata| metadata.len()))?;
        Box::new(file)
    };

    // Limit the read itself, because the size of a pipe or device can't be checked in advance.
    let mut bytes = Vec::new();
    let mut limited = source.take(MAX_FILE_BYTES);
    limited.read_to_end(&mut bytes)?;
    if limited.limit() == 0 {
        let excess = limited.into_inner().read(&mut [0])?;
        check_file_size(MAX_FILE_BYTES + excess as u64)?;
    }

    let mut text = decode_text(bytes);
    check_file_size(text.len() as u64)?;
    text.shrink_to_fit();
    Ok(text)
}

fn check_file_size(bytes: u64) -> Result<()> {
    ensure!(
        bytes <= MAX_FILE_BYTES,
        "too large: the limit is {} MiB per file. Split the file",
        MAX_FILE_BYTES >> 20
    );
    Ok(())
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, which PowerShell writes when it redirects output.
fn decode_text(bytes: Vec<u8>) -> String {
    match String::from_utf8(bytes) {
        Ok(text) if !text.starts_with('\u{feff}') => text,
        Ok(text) => text.replacen('\u{feff}', "", 1),
        Err(error) => encoding_rs::UTF_8.decode(error.as_bytes()).0.into_owned(),
    }
}

/// Parses the documents in a text. Each list is replaced by its items.
pub fn parse_documents(text: &str) -> Result<Vec<Value>> {
    let too_large = |limit| anyhow!("too large: {limit}");
    let documents = if let Some(documents) = with_file_limits(|| parse_json_stream(text)).map_err(too_large)? {
        documents
    } else {
        check_buffered_values(text).map_err(too_large)?;
        with_file_limits(|| parse_yaml(text)).map_err(too_large)??
    };

    let objects: Vec<Value> = documents
        .into_iter()
        .filter(|document| !document.0.is_null())
        .flat_map(|BoundedValue(mut document)| match document.get_mut("items") {
            Some(Value::Array(items)) => std::mem::take(items),
            _ => vec![document],
        })
        .collect();
    check_objects(&objects).map_err(too_large)?;
    Ok(objects)
}

/// Parses a stream of JSON objects without separators, which jq prints and kubectl accepts. Returns `None` for any
/// other text, because the YAML parser gives better error messages.
fn parse_json_stream(text: &str) -> Option<Vec<BoundedValue>> {
    if !text.trim_start().starts_with('{') {
        return None;
    }
    let values = serde_json::Deserializer::from_str(text).into_iter::<BoundedValue>();
    values.map(|value| value.ok().filter(|it| it.0.is_object())).collect()
}

fn parse_yaml(text: &str) -> Result<Vec<BoundedValue>> {
    let options = serde_saphyr::options! {
        with_snippet: false,
        // The parser would buffer comments while it looks ahead, and only a few.
        emit_comments: false,
        budget: serde_saphyr::budget! {
            max_documents: MAX_VALUES, max_events: 2 * MAX_VALUES, max_nodes: MAX_VALUES,
            max_total_scalar_bytes: MAX_TEXT_MIB << 20, max_recorded_anchor_bytes: MAX_TEXT_MIB << 20,
            max_depth: MAX_DEPTH, max_recorded_anchor_events: MAX_ALIASED_NODES,
            max_aliases: MAX_YAML_ALIASES, max_anchors: MAX_YAML_ALIASES, max_merge_keys: MAX_YAML_ALIASES,
            // The ratio check would reject a legitimate file with one anchor and a hundred aliases.
            enforce_alias_anchor_ratio: false,
        },
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: MAX_ALIASED_NODES },
    };
    serde_saphyr::from_multiple_with_options(text, options).map_err(|error| {
        let location = error.location();
        let place = location.map_or_else(String::new, |at| {
            format!(" at line {}, column {}", at.line(), at.column())
        });
        if let Some(excess) = describe_exceeded_limit(&error) {
            return anyhow!("too large{place}: {excess}");
        }

        let hint = YAML_ERROR_HINTS.iter().find(|(marker, _)| text.contains(marker));
        let hint = hint.map_or("", |(_, hint)| hint);
        anyhow!("not valid YAML{place}: {}{hint}", describe_yaml_error(&error))
    })
}

/// Describes the exceeded limit, if that is what the error is about.
fn describe_exceeded_limit(error: &Error) -> Option<String> {
    let too_deep = || SizeLimit::Depth.to_string();
    let too_many_copies = || format!("its aliases expand to more than {MAX_ALIASED_NODES} values. Use fewer aliases");

    Some(match error.without_snippet() {
        Error::AliasError { error, .. } => return describe_exceeded_limit(error),
        Error::AliasReplayLimitExceeded { .. } => too_many_copies(),
        Error::AliasReplayStackDepthExceeded { .. } => too_deep(),
        Error::ExternalMessage { msg, .. } if msg.contains("recursion limit") => too_deep(),
        Error::Budget { breach, .. } => match breach {
            BudgetBreach::Depth { .. } => too_deep(),
            BudgetBreach::RecordedAnchorEvents { .. } => too_many_copies(),
            BudgetBreach::Aliases { .. } | BudgetBreach::Anchors { .. } | BudgetBreach::MergeKeys { .. } => {
                format!("it has more than {MAX_YAML_ALIASES} aliases, anchors or merge keys. Split the file")
            }
            BudgetBreach::Events { .. } | BudgetBreach::Nodes { .. } | BudgetBreach::Documents { .. } => {
                SizeLimit::Values.to_string()
            }
            BudgetBreach::SequenceUnbalanced => return None,
            _ => SizeLimit::Text.to_string(),
        },
        _ => return None,
    })
}

/// Describes the cause of an error. Only the scanner's messages are passed on, because the parser's other messages can
/// quote values.
fn describe_yaml_error(error: &Error) -> String {
    match error.without_snippet() {
        Error::ExternalMessage { msg, .. } => msg.clone(),
        Error::DuplicateMappingKey { key, .. } => format!(
            "the key {} occurs twice. Remove one, or separate objects with ---",
            key.as_deref().unwrap_or("here")
        ),
        Error::UnknownAnchor { .. } => "an alias has no anchor. Quote values that begin with *".to_owned(),
        _ => "unexpected content. Quote values with special characters".to_owned(),
    }
}

pub(crate) fn string_at<'a>(object: &'a Value, pointer: &str) -> &'a str {
    object.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}
