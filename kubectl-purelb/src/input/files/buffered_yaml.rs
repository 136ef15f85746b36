//! Limits the values that the YAML parser buffers. The parser holds a whole key or merged mapping in memory before
//! [`super::bounded_value`] can count its values, so this module counts them in a separate pass first.

use serde_saphyr::granit_parser::{Event, Options, Parser};

use super::bounded_value::{MAX_BUFFERED_VALUES, MAX_VALUES, SizeLimit};

/// The role of the next node in a collection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    Item,
    Key,
    Value,
    MergedValue,
}

/// Checks that the values that the parser would buffer stay within the limit. Syntax errors are left to the real
/// parser, which stops at the same place.
pub(super) fn check_buffered_values(text: &str) -> Result<(), SizeLimit> {
    // The stack of open collections. The flag says whether the parser buffers the collection.
    let mut open: Vec<(Position, bool)> = Vec::new();
    let (mut values, mut buffered) = (0, 0);
    let mut options = Options::default();
    options.set_emit_comments(false);
    for (event, _) in Parser::new_from_str_with_options(text, options).map_while(Result::ok) {
        let first_child = match event {
            Event::Scalar(..) | Event::Alias(..) => None,
            Event::SequenceStart(..) => Some(Position::Item),
            Event::MappingStart(..) => Some(Position::Key),
            Event::SequenceEnd | Event::MappingEnd => {
                open.pop();
                continue;
            }
            _ => continue,
        };

        let mut is_buffered = false;
        if let Some((position, is_parent_buffered)) = open.last_mut() {
            let starts_buffer = first_child.is_some() && matches!(position, Position::Key | Position::MergedValue);
            is_buffered = *is_parent_buffered || starts_buffer;
            *position = position.after(&event);
        }
        open.extend(first_child.map(|position| (position, is_buffered)));

        values += 1;
        buffered += usize::from(is_buffered);
        if values > MAX_VALUES {
            return Err(SizeLimit::Values);
        } else if buffered > MAX_BUFFERED_VALUES {
            return Err(SizeLimit::BufferedValues);
        }
    }
    Ok(())
}

impl Position {
    fn after(self, node: &Event<'_>) -> Self {
        match (self, node) {
            (Self::Item, _) => Self::Item,
            (Self::Key, Event::Scalar(text, _, _, tag)) if text == "<<" || tag.is_some() => Self::MergedValue,
            (Self::Key, Event::Alias(..)) => Self::MergedValue,
            (Self::Key, _) => Self::Value,
            (Self::Value | Self::MergedValue, _) => Self::Key,
        }
    }
}
