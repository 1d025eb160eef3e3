//! Writes one page of a key listing as JSON. Each item has the same form as a line of
//! `mokv export`.
//!
//! JSON escaping can expand one byte of a value to six, and that text is not charged to any memory
//! limit. So it is produced in chunks, only as fast as the client reads.

use base64::Engine as _;
use bytes::Bytes;

use crate::rpc::client_port::json::BASE64;
use crate::service::KeyPage;

/// The size at which an output chunk ends, and the maximum number of value bytes encoded in one
/// step. It is a multiple of 3, so that base64 adds padding only at the end of a value.
const CHUNK_BYTES: usize = 12 << 10;

pub(super) struct ListWriter {
    list: KeyPage,
    text: String,
    /// The separator to write before the next item: empty before the first item, and a comma
    /// afterwards.
    separator: &'static str,
    value: Option<OpenValue>,
}

/// The unwritten remainder of the value of the current item.
struct OpenValue {
    rest: Bytes,
    is_text: bool,
    revision: u64,
}

impl ListWriter {
    pub(super) fn new(revision: i64, list: KeyPage) -> ListWriter {
        let text = format!(r#"{{"revision":{revision},"items":["#);
        ListWriter { list, text, separator: "", value: None }
    }

    /// Returns the next chunk, and whether it is the last.
    pub(super) fn next_chunk(&mut self) -> (Bytes, bool) {
        let mut is_last = false;
        while !is_last && self.text.len() < CHUNK_BYTES {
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
        let input = &value.rest[..value.rest.len().min(CHUNK_BYTES)];
        let written_bytes = if value.is_text {
            // The input may end in the middle of a UTF-8 character, so write only its valid prefix.
            let valid_text = input.utf8_chunks().next().map_or("", |chunk| chunk.valid());
            self.put_escaped(valid_text);
            valid_text.len()
        } else {
            BASE64.encode_string(input, &mut self.text);
            input.len()
        };

        value.rest = value.rest.slice(written_bytes..);
        if value.rest.is_empty() {
            self.text.extend([r#"","encoding":""#, if value.is_text { "utf8" } else { "base64" }]);
            self.end_item(value.revision);
        } else {
            self.value = Some(value);
        }
    }

    /// Appends the closing quote of the item's last string, its revision, and its closing brace.
    fn end_item(&mut self, revision: u64) {
        self.text += &format!(r#"","revision":{revision}}}"#);
    }

    fn put_escaped(&mut self, text: &str) {
        let quoted = serde_json::to_string(text).expect("any text has a JSON form");
        self.text += &quoted[1..quoted.len() - 1];
    }
}
