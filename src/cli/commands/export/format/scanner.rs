//! Reads the input of `mokv import` incrementally, and counts its lines for error messages.
//!
//! etcdctl prints a whole store on one line, which may not fit into memory. So the scanner walks
//! through the outer arrays and objects itself, and passes only one element at a time to the JSON
//! parser.

use std::io::{self, BufRead, BufReader, Read};

use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{MAX_LINE_BYTES, too_long_message};
use crate::cli::quoting::display_name;

/// The maximum length of an unquoted JSON value. No program prints a number with more digits.
const MAX_SCALAR_BYTES: usize = 64;

pub(super) struct JsonScanner<'a> {
    text: BufReader<Box<dyn Read + 'a>>,
    /// The number of the line that contains the next byte, counted from 1.
    pub(super) line: u64,
}

impl<'a> JsonScanner<'a> {
    pub(super) fn new(input: impl Read + 'a) -> JsonScanner<'a> {
        JsonScanner { text: BufReader::new(Box::new(crate::text::decoded(input))), line: 1 }
    }

    /// Returns the next byte without consuming it.
    pub(super) fn peek(&mut self) -> Result<Option<u8>, String> {
        Ok(self.text.fill_buf().map_err(|error| error.to_string())?.first().copied())
    }

    /// Skips white space, and returns the next byte without consuming it.
    pub(super) fn skip_space(&mut self) -> Result<Option<u8>, String> {
        for _ in 0..MAX_LINE_BYTES {
            match self.peek()? {
                Some(b'\n') => self.line += 1,
                Some(byte) if byte.is_ascii_whitespace() => {}
                next => return Ok(next),
            }
            self.text.consume(1);
        }
        Err(too_long_message())
    }

    /// Skips white space, and consumes the next byte if it equals `punctuation`. Returns whether it
    /// did.
    pub(super) fn consume_if(&mut self, punctuation: u8) -> Result<bool, String> {
        let is_next = self.skip_space()? == Some(punctuation);
        if is_next {
            self.text.consume(1);
        }
        Ok(is_next)
    }

    /// Consumes bytes for as long as they match the beginning of one of `words`, and returns them.
    pub(super) fn consume_prefix_of(&mut self, words: &[&str]) -> Result<String, String> {
        let mut taken = String::new();
        while let Some(byte) = self.peek()? {
            taken.push(byte.into());
            if !words.iter().any(|word| word.starts_with(&taken)) {
                taken.pop();
                break;
            }
            self.text.consume(1);
        }
        Ok(taken)
    }

    /// Appends the rest of the current line to `line`. The newline is not consumed, so that a parse
    /// error is still reported with this line's number.
    pub(super) fn read_line(&mut self, line: &mut Vec<u8>) -> Result<(), String> {
        while line.len() < MAX_LINE_BYTES {
            let buffered = self.text.fill_buf().map_err(|error| error.to_string())?;
            let len = buffered.iter().position(|byte| *byte == b'\n').unwrap_or(buffered.len());
            if len == 0 {
                return Ok(());
            }
            line.extend(&buffered[..len]);
            self.text.consume(len);
        }
        Err(too_long_message())
    }

    /// Advances to the next object in an array, and returns true. At the end of the array, consumes
    /// the `]` and returns false.
    pub(super) fn advance_to_element(&mut self, is_first: bool) -> Result<bool, String> {
        let is_separated = is_first || self.consume_if(b',')?;
        match self.skip_space()? {
            Some(b']') => self.consume_if(b']').map(|_| false),
            None => Err("the input ends before the ]".to_owned()),
            Some(_) if !is_separated => Err("expected , or ] after an entry".to_owned()),
            Some(b'{') => Ok(true),
            Some(_) => Err("an entry is not a JSON object".to_owned()),
        }
    }

    /// Parses an object or a string. Other JSON values are not safe to read this way, because the
    /// parser may consume a byte beyond their end.
    pub(super) fn read_json<T: DeserializeOwned>(&mut self) -> Result<T, String> {
        let mut text = self.by_ref().take(MAX_LINE_BYTES as u64);
        let value = T::deserialize(&mut serde_json::Deserializer::from_reader(&mut text));
        if text.limit() == 0 {
            return Err(too_long_message());
        }
        value.map_err(|error| {
            // The parser counts lines from the start of this value, not of the input, so remove its
            // position from the message.
            let position = format!(" at line {} column {}", error.line(), error.column());
            display_name(error.to_string().trim_end_matches(&position))
        })
    }

    /// Reads a string, a number, a boolean or null.
    pub(super) fn read_scalar(&mut self) -> Result<Value, String> {
        if self.skip_space()? == Some(b'"') {
            return self.read_json().map(Value::String);
        }

        let mut word = String::new();
        while word.len() < MAX_SCALAR_BYTES
            && let Some(byte) =
                self.peek()?.filter(|next| next.is_ascii_alphanumeric() || *next == b'.')
        {
            word.push(byte.into());
            self.text.consume(1);
        }
        word.parse().map_err(|_| "expected a number, true or false".to_owned())
    }
}

impl Read for JsonScanner<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = self.text.read(out)?;
        self.line += out[..len].iter().filter(|byte| **byte == b'\n').count() as u64;
        Ok(len)
    }
}
