//! Reads hand-written text files in UTF-8, with or without a byte order mark, or in UTF-16 with
//! one, as Windows PowerShell writes them.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;

/// The maximum size of a settings, certificate or key file. For comparison, a bundle of all public
/// CAs has 250 KB.
const MAX_FILE_BYTES: usize = 16 << 20;

/// Returns a reader of `input` in UTF-8, without the byte order mark. Invalid UTF-8 is passed on
/// unchanged, for the caller to report.
pub fn decoded(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input)
}

/// Reads and decodes a whole file.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    let mut text = Vec::new();
    decoded(File::open(path)?).take(MAX_FILE_BYTES as u64 + 1).read_to_end(&mut text)?;
    if text.len() > MAX_FILE_BYTES {
        let problem = format!("the file is longer than {MAX_FILE_BYTES} bytes");
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_byte_order_mark_selects_the_encoding() {
        for (input, expected) in [
            (&b"\xef\xbb\xbfm\xc3\xb6"[..], "mö".as_bytes()),
            (b"\xff\xfem\0\xf6\0", "mö".as_bytes()),
            (b"\xfe\xff\0m\0\xf6", "mö".as_bytes()),
            (b"\xef\xbb\xbfm\xf6", b"m\xf6"),
            (b"m\xf6", b"m\xf6"),
            (b"", b""),
        ] {
            let mut text = Vec::new();
            decoded(input).read_to_end(&mut text).expect("memory does not fail");
            assert_eq!(text, expected);
        }
    }

    #[test]
    fn an_endless_file_is_rejected() {
        let error = read(Path::new("/dev/zero")).expect_err("it has no end");
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }
}
