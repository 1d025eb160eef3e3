//! Splits a line of `mokv txn` into words, and unquotes them as etcdctl does.
//!
//! ```text
//!   {"x":"y"}  a\b  it's    no quote at the start: literal, up to the next space
//!   "a b\n\xff"             a Go string literal
//!   'a b\n'                 literal between the quotes
//!   'it'\''s'  "C:\dir"     a quote at the start, but invalid for etcdctl: read as a shell would
//! ```

/// Splits a line into words, without unquoting them. A word that begins with one of `quotes` may
/// have spaces within its quotes.
pub(crate) fn split<'a>(mut line: &'a str, quotes: &[u8]) -> impl Iterator<Item = &'a str> {
    std::iter::from_fn(move || {
        line = line.trim_ascii_start();
        let is_quoted = quotes.contains(line.as_bytes().first()?);

        // Find the first white space outside quotes. `open` is the quote character that is still
        // open.
        let mut open = None;
        let mut is_escaped = false;
        let end = line.bytes().position(|byte| {
            match open {
                _ if is_escaped => is_escaped = false,
                None | Some(b'"') if is_quoted && byte == b'\\' => is_escaped = true,
                Some(quote) => open = (byte != quote).then_some(quote),
                None if is_quoted && quotes.contains(&byte) => open = Some(byte),
                None => return byte.is_ascii_whitespace(),
            }
            false
        });

        let (word, rest) = line.split_at(end.unwrap_or(line.len()));
        line = rest;
        Some(word)
    })
}

/// Removes the quotes of a word, and resolves its escape sequences.
pub(crate) fn unquote(word: &str) -> Result<Vec<u8>, &'static str> {
    if !word.starts_with(['"', '\'']) {
        return Ok(word.into());
    }
    // Reject unescaped inner quotes, as in `"{"x":"y"}"`. A shell would drop them, and etcdctl
    // would keep only the `{`.
    let unescaped = word.replace("\\\\", "").replace("\\\"", "");
    if unescaped
        .strip_prefix('"')
        .and_then(|inner| inner.split_once('"'))
        .is_some_and(|(_, after_quote)| !after_quote.is_empty())
    {
        return Err("text follows a closing quote; write a quote within double quotes as \\\"");
    }
    let as_shell_word =
        || <[String; 1]>::try_from(shlex::split(word)?).ok().map(|[word]| word.into());
    go_string(word).or_else(as_shell_word).ok_or("a quote is not closed")
}

/// Parses a Go interpreted string literal. Returns `None` if `word` is not one.
fn go_string(word: &str) -> Option<Vec<u8>> {
    let mut chars = word.strip_circumfix('"', '"')?.chars();
    let mut bytes = Vec::new();
    while let Some(first) = chars.next() {
        let escape = match first {
            '"' => return None,
            '\\' => Some(chars.next()?),
            _ => None,
        };

        let mut number = |digits, radix| {
            (0..digits).try_fold(0, |sum, _| Some(sum * radix + chars.next()?.to_digit(radix)?))
        };
        let mut push = |character: char| bytes.extend(character.encode_utf8(&mut [0; 4]).bytes());

        match escape {
            None => push(first),
            Some('u') => push(char::from_u32(number(4, 16)?)?),
            Some('U') => push(char::from_u32(number(8, 16)?)?),
            Some('x') => bytes.push(number(2, 16)? as u8),
            Some(high @ '0'..='3') => bytes.push((high.to_digit(8)? * 64 + number(2, 8)?) as u8),
            Some(letter) => bytes.push(b"\x07\x08\x0c\n\r\t\x0b\\\""["abfnrtv\\\"".find(letter)?]),
        }
    }
    Some(bytes)
}
