//! Copies a value into JSON text, without one of its fields. No tree is built, so the copy needs only its own length.

use std::fmt;

use serde::de::{DeserializeSeed, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde::{Deserializer, Serialize};

/// Values that are nested deeper become null. `serde_json` fails at 128, counted from the top of the listing.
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

/// The next value of a deserializer as JSON, without the field or element at `path`.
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
    /// Path from this value to the one that is left out. Empty if that is elsewhere.
    omitted: &'a [PathSegment],
    depth: usize,
}

impl JsonCopier<'_> {
    fn write_serialized<E: Error>(&mut self, value: impl Serialize) -> Result<(), E> {
        serde_json::to_writer(&mut *self.json, &value).map_err(E::custom)
    }

    /// The copier for a member of this value. `None` if the member is left out.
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

    /// Ends a list or a map, each of whose members is followed by a comma.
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
