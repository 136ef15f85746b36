//! Replaces invalid Unicode in API server responses before kube decodes them.
//!
//! The API server returns `managedFields` exactly as a client sent them, even if they aren't valid UTF-8. kube decodes
//! a whole list page or watch event at once, so one invalid byte would make every object in it unreadable. Like Go's
//! clients, this module replaces invalid bytes and unpaired surrogates with U+FFFD.

use futures::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body as HttpBody, Bytes, Frame};
use kube::Client;
use kube::client::Body;

/// Length of an escape such as `\ud83d`.
const UNICODE_ESCAPE_LEN: usize = 6;

/// Wraps a client so that invalid UTF-8 and unpaired surrogates in its responses are replaced with U+FFFD.
pub fn with_text_repair(client: Client) -> Client {
    let namespace = client.default_namespace().to_owned();
    let service = tower::service_fn(move |request| {
        let client = client.clone();
        async move { Ok::<_, kube::Error>(client.send(request).await?.map(repair_body)) }
    });
    Client::new(service, namespace)
}

fn repair_body(body: Body) -> impl HttpBody<Data = Bytes, Error = kube::Error> {
    let frames = stream::try_unfold(Some((body, TextRepairer::default())), async |state| {
        let Some((mut body, mut repairer)) = state else {
            return Ok(None);
        };

        let (text, next_state) = match body.frame().await.transpose()? {
            Some(frame) => {
                let text = repairer.push(&frame.into_data().unwrap_or_default());
                (text, Some((body, repairer)))
            }
            None => (repairer.finish(), None),
        };
        Ok(Some((Frame::data(Bytes::from(text)), next_state)))
    });
    StreamBody::new(frames)
}

/// Replaces invalid Unicode in text that arrives in chunks. A UTF-8 character or a JSON escape may span several chunks.
#[derive(Default)]
struct TextRepairer {
    /// The bytes received since the last comma or newline. The text can safely be split at a comma or newline, because
    /// neither can occur inside a multi-byte character or a JSON escape.
    pending: Vec<u8>,
}

impl TextRepairer {
    /// Adds a chunk, and returns the repaired text up to the chunk's last comma or newline. A complete line, such as a
    /// watch event, is therefore never delayed.
    fn push(&mut self, piece: &[u8]) -> String {
        let Some(separator) = piece.iter().rposition(|byte| matches!(byte, b',' | b'\n')) else {
            self.pending.extend_from_slice(piece);
            return String::new();
        };

        let (complete, rest) = piece.split_at(separator + 1);
        self.pending.extend_from_slice(complete);
        repair_text(std::mem::replace(&mut self.pending, rest.to_vec()))
    }

    fn finish(self) -> String {
        repair_text(self.pending)
    }
}

fn repair_text(bytes: Vec<u8>) -> String {
    let mut text = String::from_utf8(bytes).unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into());
    replace_unpaired_surrogates(&mut text);
    text
}

/// Replaces each `\uXXXX` escape that encodes an unpaired UTF-16 surrogate with U+FFFD. JSON's grammar allows unpaired
/// surrogates (RFC 8259 section 8.2), but `serde_json` rejects them.
fn replace_unpaired_surrogates(text: &mut String) {
    let mut position = 0;
    while let Some(offset) = text.get(position..).and_then(|rest| rest.find('\\')) {
        let start = position + offset;
        let end = start + UNICODE_ESCAPE_LEN;

        position = match (escaped_code_unit(text, start), escaped_code_unit(text, end)) {
            (Some(0xD800..=0xDBFF), Some(0xDC00..=0xDFFF)) => end + UNICODE_ESCAPE_LEN,
            (Some(0xD800..=0xDFFF), _) => {
                text.replace_range(start..end, r"\ufffd");
                end
            }
            // Skip both characters of an escaped backslash, so that the second isn't read as the start of an escape.
            _ if text.as_bytes().get(start + 1) == Some(&b'\\') => start + 2,
            _ => start + 1,
        };
    }
}

/// If a `\uXXXX` escape starts at byte offset `start`, returns its UTF-16 code unit.
fn escaped_code_unit(text: &str, start: usize) -> Option<u16> {
    let digits = text.get(start..start + UNICODE_ESCAPE_LEN)?.strip_prefix(r"\u")?;
    u16::from_str_radix(digits, 16).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_invalid_text_is_replaced_however_it_is_split() {
        let cases: [(&[u8], &str); 8] = [
            ("ä,€\n😀".as_bytes(), "ä,€\n😀"),
            (b"caf\xe9,\xf0\x9f\x98\n\xc3", "caf\u{fffd},\u{fffd}\n\u{fffd}"),
            (b"\xed\xa0\x80", "\u{fffd}\u{fffd}\u{fffd}"),
            (br"\ud83d\ude00,\u00e4\n", r"\ud83d\ude00,\u00e4\n"),
            (br"\ud83d,\uDE00\ud83d", r"\ufffd,\ufffd\ufffd"),
            (br"\ud83d\ud83d\ude00\ud83d\u0041", r"\ufffd\ud83d\ude00\ufffd\u0041"),
            (br"\\ud83d\\\ud83d", r"\\ud83d\\\ufffd"),
            (r"\ä\ud8ä\".as_bytes(), r"\ä\ud8ä\"),
        ];

        for (input, expected) in cases {
            for piece_len in 1..=input.len() {
                let mut repairer = TextRepairer::default();
                let text: String = input.chunks(piece_len).map(|piece| repairer.push(piece)).collect();
                assert_eq!(text + &repairer.finish(), expected, "in pieces of {piece_len}");
            }
        }
    }

    #[test]
    fn event_of_a_watch_is_passed_on_at_once() {
        assert_eq!(TextRepairer::default().push(b"{}\n{\"a"), "{}\n");
    }
}
