//! Writes JSON responses whose size grows with the cluster.
//!
//! The output is sent while it is written, so that a response is never in memory as a whole. Tasks are
//! written directly as text, without intermediate values.

use std::{io, sync::Arc};

use mesarch_proto::json::{Json, text};
use serde::Serialize;

use super::format::Amounts;
use crate::{
    fragment_cache::{CachedItem, ListKey, append_list, write_list},
    response_writer::{PIECE_BYTES, ResponseWriter},
};

/// Minimum size at which the buffer is sent as a chunk, without a copy.
const FLUSH_BYTES_MIN: usize = PIECE_BYTES;

pub(super) struct JsonWriter<'a> {
    text: Vec<u8>,
    /// Receives the output. `None` if the response is built in memory.
    sink: Option<&'a mut ResponseWriter>,
}

impl JsonWriter<'_> {
    /// Writes a response into `sink`.
    ///
    /// # Errors
    /// Returns an error if all readers are gone.
    pub(super) fn pieces(
        sink: &mut ResponseWriter,
        write: impl FnOnce(&mut JsonWriter<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let text = Vec::with_capacity(FLUSH_BYTES_MIN + FLUSH_BYTES_MIN / 8);
        let mut out = JsonWriter { text, sink: Some(sink) };
        write(&mut out)?;
        out.flush(0)
    }

    /// Returns a whole response, for callers that do not send it in chunks.
    ///
    /// # Errors
    /// Returns the errors of `write`.
    pub(super) fn whole(write: impl FnOnce(&mut JsonWriter<'_>) -> io::Result<()>) -> io::Result<Vec<u8>> {
        let mut out = JsonWriter { text: Vec::new(), sink: None };
        write(&mut out)?;
        Ok(out.text)
    }

    /// Returns the buffer, so that the caller can append text.
    pub(super) fn text(&mut self) -> &mut Vec<u8> {
        &mut self.text
    }

    /// Writes any value.
    ///
    /// # Errors
    /// Returns an error if the value cannot be represented in JSON.
    pub(super) fn value(&mut self, value: &impl Serialize) -> io::Result<()> {
        serde_json::to_writer(&mut self.text, value).map_err(io::Error::from)
    }

    /// Writes an object with the fields of `head`, then `lists`, then the fields of `tail`.
    ///
    /// # Errors
    /// Returns the same errors as [`list`](Self::list).
    pub(super) fn object(
        &mut self,
        head: &impl Serialize,
        lists: impl FnOnce(&mut Self) -> io::Result<()>,
        tail: &impl Serialize,
    ) -> io::Result<()> {
        self.begin(head)?;
        lists(self)?;
        self.end(tail)
    }

    /// Starts an object with the fields of `head`. Call [`end`](Self::end) to finish the object.
    ///
    /// # Errors
    /// Returns the same errors as [`value`](Self::value).
    pub(super) fn begin(&mut self, head: &impl Serialize) -> io::Result<()> {
        self.value(head)?;
        // Remove the closing brace, so that more fields can follow.
        self.text.pop();
        Ok(())
    }

    /// Writes the fields of `tail` and finishes the object.
    ///
    /// # Errors
    /// Returns the same errors as [`value`](Self::value).
    pub(super) fn end(&mut self, tail: &impl Serialize) -> io::Result<()> {
        let end = self.text.len();
        self.value(tail)?;

        if self.text.len() - end == "{}".len() {
            self.text.truncate(end);
        } else {
            // Remove the braces of `tail`, so that its fields continue the open object.
            self.text[end] = b',';
            self.text.pop();
        }
        self.text.push(b'}');
        Ok(())
    }

    /// Writes a list field. The output is sent in chunks between items.
    ///
    /// # Errors
    /// Returns an error if all readers are gone or `write` fails.
    pub(super) fn list<T>(
        &mut self,
        name: &str,
        items: impl IntoIterator<Item = T>,
        mut write: impl FnMut(T, &mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        key(&mut self.text, name);
        self.text.push(b'[');

        for (position, item) in items.into_iter().enumerate() {
            if position > 0 {
                self.text.push(b',');
            }
            write(item, self)?;
            self.flush(FLUSH_BYTES_MIN)?;
        }

        self.text.push(b']');
        Ok(())
    }

    /// Writes a list field without items.
    pub(super) fn empty_list(&mut self, name: &str) -> io::Result<()> {
        self.list(name, [(); 0], |(), _| Ok(()))
    }

    /// Writes a list field whose items are cached between responses. `of` is the id of the object that
    /// contains the list, or empty for the whole cluster. Returns the sum of the items' resources.
    ///
    /// # Errors
    /// Returns the same errors as [`list`](Self::list).
    pub(super) fn cached_list<'t, T: CachedItem>(
        &mut self,
        name: &'static str,
        of: &str,
        entities: impl Iterator<Item = &'t Arc<T>>,
    ) -> io::Result<Amounts> {
        key(&mut self.text, name);
        self.text.push(b'[');
        self.flush(0)?;

        let held = match &mut self.sink {
            Some(sink) => write_list(sink, ListKey { name, of: of.to_owned() }, entities)?,
            None => append_list(&entities.collect::<Vec<_>>(), &mut self.text)?,
        };

        self.text.push(b']');
        Ok(held)
    }

    /// Sends the buffer if it contains at least `bytes_min` bytes.
    fn flush(&mut self, bytes_min: usize) -> io::Result<()> {
        let Some(sink) = self.sink.as_mut() else { return Ok(()) };
        if self.text.len() < bytes_min {
            return Ok(());
        }

        let has_readers = sink.take(&mut self.text);
        if !has_readers {
            return Err(io::Error::new(io::ErrorKind::BrokenPipe, "the response has no readers left"));
        }
        Ok(())
    }
}

/// Writes the name of a field, with a leading comma unless it is the first field of its object.
#[inline]
pub(super) fn key(out: &mut Vec<u8>, name: &str) {
    if out.last() != Some(&b'{') {
        out.push(b',');
    }
    out.push(b'"');
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

/// Writes a string field.
#[inline]
pub(super) fn text(out: &mut Vec<u8>, name: &str, value: &str) {
    key(out, name);
    text::utf8(out, value);
}

/// Writes a message field from its protobuf encoding. Omits the field if the message is invalid.
pub(super) fn message<M: Json>(out: &mut Vec<u8>, name: &str, encoded: &[u8]) {
    let before = out.len();
    key(out, name);
    if M::write_json_of(encoded, out).is_err() {
        out.truncate(before);
    }
}

/// Writes a field with a list of messages from their protobuf encodings. Omits invalid messages.
pub(super) fn messages<'m, M: Json>(out: &mut Vec<u8>, name: &str, encoded: impl Iterator<Item = &'m [u8]>) {
    key(out, name);
    out.push(b'[');
    for item in encoded {
        let before = out.len();
        if out.last() != Some(&b'[') {
            out.push(b',');
        }
        if M::write_json_of(item, out).is_err() {
            out.truncate(before);
        }
    }
    out.push(b']');
}

#[cfg(test)]
mod tests {
    use mesarch_proto::mesos::v1::{Label, TaskId};
    use prost::Message;
    use serde_json::json;

    use super::*;

    fn check(write: impl FnOnce(&mut JsonWriter<'_>) -> io::Result<()>, expect: &str) {
        assert_eq!(String::from_utf8(JsonWriter::whole(write).unwrap()).unwrap(), expect);
    }

    #[test]
    fn an_object_consists_of_its_head_lists_and_tail() {
        let numbers = |out: &mut JsonWriter<'_>| out.list("n", 1..=2, |number, out| out.value(&number));
        check(|out| out.object(&json!({"a": 1}), numbers, &json!({"b": []})), r#"{"a":1,"n":[1,2],"b":[]}"#);
        check(|out| out.object(&json!({}), numbers, &json!({})), r#"{"n":[1,2]}"#);
        check(|out| out.object(&json!({}), |_| Ok(()), &json!({})), "{}");
        let nested = |out: &mut JsonWriter<'_>| {
            out.list("all", [0, 1], |_, out| out.object(&json!({}), numbers, &json!({"z": null})))
        };
        check(
            |out| out.object(&json!({}), nested, &json!({})),
            r#"{"all":[{"n":[1,2],"z":null},{"n":[1,2],"z":null}]}"#,
        );
    }

    #[test]
    fn encoded_messages_become_json_and_invalid_ones_are_omitted() {
        let id = TaskId { value: "a".into() }.encode_to_vec();
        let label = Label { key: "k".into(), value: None }.encode_to_vec();
        let mut out = b"{".to_vec();
        text(&mut out, "t", "ä");
        message::<TaskId>(&mut out, "id", &id);
        message::<TaskId>(&mut out, "broken", &[9]);
        messages::<Label>(&mut out, "labels", [&label[..], &[9], &label].into_iter());
        let expect = r#"{"t":"ä","id":{"value":"a"},"labels":[{"key":"k"},{"key":"k"}]"#;
        assert_eq!(String::from_utf8(out).unwrap(), expect);
    }

    #[test]
    fn writing_stops_when_all_readers_are_gone() {
        let mut sink = crate::response_writer::testing::unread();
        let mut made = 0;
        let mut out = JsonWriter { text: Vec::new(), sink: Some(&mut sink) };
        let written = out.list("n", std::iter::repeat_n("item", 100_000), |item, out| {
            made += 1;
            out.value(&item)
        });
        assert_eq!(written.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
        assert!(made < 30_000, "{made}");
    }
}
