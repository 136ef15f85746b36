//! Builds a file's values, and stops as soon as they exceed a limit. The limits reflect how much memory the values
//! take, so that a command needs less than 1 GiB for any file.

use std::cell::Cell;
use std::fmt;

use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

/// The maximum number of keys and values in a file. An exported Service has about 300.
pub(super) const MAX_VALUES: usize = 4_000_000;
/// A single object has a lower limit, because validation copies it several times. The API server's own limit is about
/// 1.5 MiB of text.
const MAX_VALUES_PER_OBJECT: usize = 500_000;
/// The maximum number of values that the YAML parser must buffer: those inside a mapping's keys, and inside inline
/// merges (`<<: {…}`). Aliases don't count.
pub(super) const MAX_BUFFERED_VALUES: usize = 100_000;
const MAX_OBJECTS: usize = 50_000;
/// The maximum total size of the text in a file's keys and values.
pub(super) const MAX_TEXT_MIB: usize = 64;
pub(super) const MAX_DEPTH: usize = 64;
/// A mapping counts as this many values towards the limits. Even a small mapping reserves room for eleven entries,
/// which takes about as much memory as ten short strings.
const VALUES_PER_MAPPING: usize = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SizeLimit {
    Values,
    ValuesPerObject,
    BufferedValues,
    Objects,
    Text,
    Depth,
}

impl fmt::Display for SizeLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let counting = format!("keys and values, where a mapping counts as {VALUES_PER_MAPPING}");
        match self {
            Self::Values => write!(f, "it has more than {MAX_VALUES} {counting}. Split the file"),
            Self::ValuesPerObject => write!(f, "an object has more than {MAX_VALUES_PER_OBJECT} {counting}"),
            Self::BufferedValues => write!(
                f,
                "it has more than {MAX_BUFFERED_VALUES} values in keys and inline merges"
            ),
            Self::Objects => write!(f, "it has more than {MAX_OBJECTS} objects. Split the file"),
            Self::Text => write!(f, "it has more than {MAX_TEXT_MIB} MiB of text. Split the file"),
            Self::Depth => write!(f, "it is nested more than {MAX_DEPTH} levels deep"),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct FileUsage {
    values: usize,
    text_bytes: usize,
    exceeded: Option<SizeLimit>,
}

thread_local! {
    /// How much of the limits the current file has used. This is thread-local, because the parsers offer no way to pass
    /// state to the code that deserializes each document.
    static USAGE: Cell<FileUsage> = Cell::default();
}

/// Runs a parser of [`BoundedValue`]s, which share the limits of one file.
pub(super) fn with_file_limits<T>(parse: impl FnOnce() -> T) -> Result<T, SizeLimit> {
    USAGE.take();
    let result = parse();
    USAGE.take().exceeded.map_or(Ok(result), Err)
}

/// Checks the limits that apply once lists have been split into their items.
pub(super) fn check_objects(objects: &[Value]) -> Result<(), SizeLimit> {
    if objects.len() > MAX_OBJECTS {
        return Err(SizeLimit::Objects);
    }
    if objects.iter().any(|it| count_values(it) > MAX_VALUES_PER_OBJECT) {
        return Err(SizeLimit::ValuesPerObject);
    }
    Ok(())
}

fn count_values(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(count_values).sum::<usize>(),
        Value::Object(fields) => VALUES_PER_MAPPING + fields.len() + fields.values().map(count_values).sum::<usize>(),
        _ => 1,
    }
}

/// A parsed document. `metadata.managedFields` is dropped, because no command reads it and it can make up most of an
/// export.
#[derive(Debug)]
pub(super) struct BoundedValue(pub(super) Value);

impl<'de> Deserialize<'de> for BoundedValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        ValueBuilder::default().deserialize(deserializer).map(Self)
    }
}

#[derive(Clone, Copy, Default)]
struct ValueBuilder {
    depth: usize,
    is_metadata: bool,
}

impl ValueBuilder {
    fn child(self, key: &str) -> Self {
        Self {
            depth: self.depth + 1,
            is_metadata: key == "metadata",
        }
    }

    fn count<E: de::Error>(self, values: usize, text: &str) -> Result<(), E> {
        let mut usage = USAGE.get();
        usage.values += values;
        usage.text_bytes += text.len();
        if usage.values > MAX_VALUES {
            usage.exceeded = Some(SizeLimit::Values);
        } else if usage.text_bytes > MAX_TEXT_MIB << 20 {
            usage.exceeded = Some(SizeLimit::Text);
        } else if self.depth > MAX_DEPTH {
            usage.exceeded = Some(SizeLimit::Depth);
        }

        USAGE.set(usage);
        usage.exceeded.map_or(Ok(()), |limit| Err(E::custom(limit)))
    }

    fn scalar<E: de::Error>(self, value: impl Into<Value>) -> Result<Value, E> {
        self.count(1, "").map(|()| value.into())
    }
}

impl<'de> DeserializeSeed<'de> for ValueBuilder {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueBuilder {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Value, E> {
        self.scalar(())
    }

    fn visit_none<E: de::Error>(self) -> Result<Value, E> {
        self.scalar(())
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Value, E> {
        self.scalar(value)
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Value, E> {
        self.scalar(value)
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Value, E> {
        self.scalar(value)
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Value, E> {
        self.scalar(value)
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Value, E> {
        self.count(1, value).map(|()| value.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        self.count(1, "")?;
        let mut items = Vec::with_capacity(1);
        while let Some(item) = seq.next_element_seed(self.child(""))? {
            items.push(item);
        }
        items.shrink_to_fit();
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        self.count(VALUES_PER_MAPPING, "")?;
        let mut fields = Map::new();
        while let Some(key) = map.next_key::<String>()? {
            self.count(1, &key)?;
            if self.is_metadata && key == "managedFields" {
                map.next_value::<IgnoredAny>()?;
                continue;
            }

            let value = map.next_value_seed(self.child(&key))?;
            if fields.insert(key, value).is_some() {
                return Err(de::Error::custom("duplicate key"));
            }
        }
        Ok(Value::Object(fields))
    }
}
