//! Writes a page of keys as JSON. Its items have the form of the lines of `mokv export`.
//!
//! JSON takes up to six bytes for one of a value, and no budget counts those. So the text is made in
//! chunks, as fast as the client reads.

use base64::Engine as _;
use bytes::Bytes;

use crate::rpc::client::json::BASE64;
use crate::service::KeyList;

/// The size at which a chunk ends, and the most bytes of a value that one step encodes. It is a
/// multiple of 3, so that base64 pads only the last piece.
const PIECE_BYTES: usize = 12 << 10;

pub(super) struct ListWriter {
    list: KeyList,
    text: String,
    /// The text before the next item.
    separator: &'static str,
    value: Option<OpenValue>,
}

/// The value of an item whose start is written.
struct OpenValue {
    rest: Bytes,
    is_text: bool,
    revision: u64,
}

impl ListWriter {
    pub(super) fn new(revision: i64, list: KeyList) -> ListWriter {
        let text = format!(r#"{{"revision":{revision},"items":["#);
        ListWriter { list, text, separator: "", value: None }
    }

    /// Returns the next chunk, and whether it is the last.
    pub(super) fn next_chunk(&mut self) -> (Bytes, bool) {
        let mut is_last = false;
        while !is_last && self.text.len() < PIECE_BYTES {
            if let Some(value) = self.value.take() {
                self.continue_value(value);
            } else if let Some((key, value, revision)) = self.list.items.next() {
                self.begin_item(&key, value, revision);
            } else {
                let next = self.list.next.as_ref().map(|next| format!(r#","next":"{next}""#));
                self.text.extend(["]", next.as_deref().unwrap_or_default(), "}\n"]);
                is_last = true;
            }
        }
        (std::mem::take(&mut self.text).into(), is_last)
    }

    fn begin_item(&mut self, key: &[u8], value: Bytes, revision: u64) {
        self.text.extend([std::mem::replace(&mut self.separator, ","), r#"{"key":""#]);
        if let Ok(key) = str::from_utf8(key) {
            self.put_escaped(key);
        } else {
            BASE64.encode_string(key, &mut self.text);
            self.text += r#"","key_encoding":"base64"#;
        }

        if self.list.keys_only {
            return self.end_item(revision);
        }
        self.text += r#"","value":""#;
        let is_text = str::from_utf8(&value).is_ok();
        self.value = Some(OpenValue { rest: value, is_text, revision });
    }

    fn continue_value(&mut self, mut value: OpenValue) {
        let piece = &value.rest[..value.rest.len().min(PIECE_BYTES)];
        let written_bytes = if value.is_text {
            // The piece may end within a character.
            let whole = piece.utf8_chunks().next().map_or("", |chunk| chunk.valid());
            self.put_escaped(whole);
            whole.len()
        } else {
            BASE64.encode_string(piece, &mut self.text);
            piece.len()
        };

        value.rest = value.rest.slice(written_bytes..);
        if value.rest.is_empty() {
            self.text.extend([r#"","encoding":""#, if value.is_text { "utf8" } else { "base64" }]);
            self.end_item(value.revision);
        } else {
            self.value = Some(value);
        }
    }

    /// Closes the last string of an item, and the item.
    fn end_item(&mut self, revision: u64) {
        self.text += &format!(r#"","revision":{revision}}}"#);
    }

    fn put_escaped(&mut self, text: &str) {
        let quoted = serde_json::to_string(text).expect("any text has a JSON form");
        self.text += &quoted[1..quoted.len() - 1];
    }
}
