//! Escapes user-supplied bytes, so that they cannot inject control sequences into terminals or
//! logs.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::io::{self, Write};

use serde::Serialize;

/// Writes one JSON value on its own line, with all control characters escaped.
pub fn write_json(out: &mut impl Write, value: &impl Serialize) -> io::Result<()> {
    let text = serde_json::to_string(value)?;
    if text.bytes().all(|byte| byte < 0x7f) {
        return out.write_all((text + "\n").as_bytes());
    }

    // serde escapes only ASCII control characters. Any others can only occur within JSON strings,
    // where a `\u` escape is valid.
    let mut written = 0;
    for (at, control) in text.char_indices().filter(|(_, c)| is_control(*c)) {
        write!(out, "{}\\u{:04x}", &text[written..at], u32::from(control))?;
        written = at + control.len_utf8();
    }
    writeln!(out, "{}", &text[written..])
}

/// Escapes bytes for a terminal or a tab-separated field. Control characters, backslashes and
/// invalid UTF-8 become `\n`, `\t`, `\\` or `\xNN`, so a value cannot move the cursor or add a
/// line.
pub fn escape(bytes: &[u8]) -> Cow<'_, str> {
    escape_except(bytes, "")
}

/// Escapes bytes like [`escape`], but leaves the characters in `kept` unchanged.
pub fn escape_except<'a>(bytes: &'a [u8], kept: &str) -> Cow<'a, str> {
    let is_plain = |text: &str| text.chars().all(|c| !is_control(c) && c != '\\');
    if let Ok(text) = std::str::from_utf8(bytes)
        && is_plain(text)
    {
        return Cow::Borrowed(text);
    }

    let mut escaped = String::with_capacity(bytes.len() + 8);
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                c if kept.contains(c) => escaped.push(c),
                '\n' => escaped.push_str("\\n"),
                '\t' => escaped.push_str("\\t"),
                '\\' => escaped.push_str("\\\\"),
                c if is_control(c) => {
                    for byte in c.to_string().bytes() {
                        push_hex(&mut escaped, byte);
                    }
                }
                c => escaped.push(c),
            }
        }
        for byte in chunk.invalid() {
            push_hex(&mut escaped, *byte);
        }
    }
    Cow::Owned(escaped)
}

/// Returns whether `c` is a terminal control character or a Unicode bidirectional control, which
/// reorders the text around it.
fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn push_hex(text: &mut String, byte: u8) {
    write!(text, "\\x{byte:02x}").expect("writing to a String does not fail");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_value_can_move_the_cursor_or_fake_a_line() {
        assert_eq!(escape("grüße, 世界".as_bytes()), "grüße, 世界");
        assert_eq!(escape(b"a\nb\tc\\d"), "a\\nb\\tc\\\\d");
        assert_eq!(escape(b"\x1b[2J"), "\\x1b[2J");
        assert_eq!(escape(b"ok\xff\xfe"), "ok\\xff\\xfe");
        assert_eq!(escape("\u{85}".as_bytes()), "\\xc2\\x85");
    }
}
