//! Copies a value to JSON text while omitting one field. The copy is streamed without building a value tree, so it
//! needs memory only for the output.

use std::fmt;

use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserializer, Serialize};

/// Values nested deeper than this are replaced with null. This stays below `serde_json`'s limit of 128 levels, which
/// also counts the levels of the enclosing list response.
const MAX_DEPTH: usize = 100;

/// A step on the path to a field.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum PathSegment {
    Key(String),
    Index(usize),
}

impl PathSegment {
    pub(super) fn is_key(&self, name: &str) -> bool {
        matches!(self, Self::Key(key) if key == name)
    }
}

/// Returns the deserializer's next value as JSON text, without the field or array element at `path`.
pub(super) fn copy_without<'de, D: Deserializer<'de>>(
    deserializer: D,
    path: &[PathSegment],
) -> Result<Vec<u8>, D::Error> {
    let mut json = Vec::new();
    let copier = JsonCopier {
        json: &mut json,
        omitted: path,
        depth: 0,
    };
    copier.deserialize(deserializer)?;
    Ok(json)
}

struct JsonCopier<'a> {
    json: &'a mut Vec<u8>,
    /// Path of the value to omit, relative to the current value. Empty if nothing inside the current value is omitted.
    omitted: &'a [PathSegment],
    depth: usize,
}

impl JsonCopier<'_> {
    fn write_serialized<E: Error>(&mut self, value: impl Serialize) -> Result<(), E> {
        serde_json::to_writer(&mut *self.json, &value).map_err(E::custom)
    }

    /// Returns the copier for the field or array element at `segment`, or `None` if that field or element must be
    /// omitted.
    fn member_copier(&mut self, segment: &PathSegment) -> Option<JsonCopier<'_>> {
        let omitted = match self.omitted {
            [last] if last == segment => return None,
            [first, rest @ ..] if first == segment => rest,
            _ => &[],
        };
        Some(JsonCopier {
            json: self.json,
            omitted,
            depth: self.depth + 1,
        })
    }

    /// Closes an array or object, after removing the comma that follows its last member.
    fn close_container(self, bracket: u8) {
        self.json.pop_if(|last| *last == b',');
        self.json.push(bracket);
    }
}

impl<'de> DeserializeSeed<'de> for JsonCopier<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(mut self, deserializer: D) -> Result<(), D::Error> {
        if self.depth > MAX_DEPTH {
            deserializer.deserialize_ignored_any(IgnoredAny)?;
            return self.write_serialized(());
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for JsonCopier<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: Error>(mut self) -> Result<(), E> {
        self.write_serialized(())
    }

    fn visit_bool<E: Error>(mut self, value: bool) -> Result<(), E> {
        self.write_serialized(value)
    }

    fn visit_i64<E: Error>(mut self, value: i64) -> Result<(), E> {
        self.write_serialized(value)
    }

    fn visit_u64<E: Error>(mut self, value: u64) -> Result<(), E> {
        self.write_serialized(value)
    }

    fn visit_f64<E: Error>(mut self, value: f64) -> Result<(), E> {
        self.write_serialized(value)
    }

    fn visit_str<E: Error>(mut self, value: &str) -> Result<(), E> {
        self.write_serialized(value)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut list: A) -> Result<(), A::Error> {
        self.json.push(b'[');

        for index in 0.. {
            let Some(element) = self.member_copier(&PathSegment::Index(index)) else {
                list.next_element::<IgnoredAny>()?;
                continue;
            };
            if list.next_element_seed(element)?.is_none() {
                break;
            }
            self.json.push(b',');
        }

        self.close_container(b']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<(), A::Error> {
        self.json.push(b'{');
        while let Some(key) = map.next_key::<String>()? {
            let start = self.json.len();
            self.write_serialized(&key)?;
            self.json.push(b':');

            if let Some(value) = self.member_copier(&PathSegment::Key(key)) {
                map.next_value_seed(value)?;
                self.json.push(b',');
            } else {
                map.next_value::<IgnoredAny>()?;
                self.json.truncate(start);
            }
        }

        self.close_container(b'}');
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn copy_lacks_only_the_field_at_the_path() {
        let key = |name: &str| PathSegment::Key(name.to_owned());
        let original = json!({"a": [{"b": "\",\n", "c": -1.5}, null, [], {}], "b": true});

        for (path, expected) in [
            (vec![], original.clone()),
            (vec![key("x"), key("b")], original.clone()),
            (vec![key("a")], json!({"b": true})),
            (
                vec![key("a"), PathSegment::Index(3)],
                json!({"a": [{"b": "\",\n", "c": -1.5}, null, []], "b": true}),
            ),
            (
                vec![key("a"), PathSegment::Index(0), key("b")],
                json!({"a": [{"c": -1.5}, null, [], {}], "b": true}),
            ),
        ] {
            let copy = copy_without(&original, &path).unwrap();
            assert_eq!(serde_json::from_slice::<Value>(&copy).unwrap(), expected, "{path:?}");
        }
    }
}
