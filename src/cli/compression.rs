//! Handles compressed input files. Decompresses gzip, and recognizes other formats (tar, zip, xz
//! and so on) so that the error says how to unpack them instead of calling them corrupt.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};
use std::path::Path;

use flate2::bufread::MultiGzDecoder;
use tempfile::NamedTempFile;

use super::exit::CliError;
use super::file::{absolute, with_path};
use super::quoting::{display_name, shell_word};

/// How many leading bytes are read to detect a format. This is the size of a tar header, whose
/// magic number has the largest offset.
const HEADER_BYTES: u64 = 512;

/// A compression or container format, such as gzip or tar.
struct CompressionFormat {
    name: &'static str,
    /// The offset of the magic number, and its bytes.
    magic: (usize, &'static [u8]),
    /// The shell command that unpacks the file `{FILE}` into the empty directory `{DIR}`.
    command: &'static str,
}

const GZIP: CompressionFormat = CompressionFormat {
    name: "gzip",
    magic: (0, b"\x1f\x8b\x08"),
    command: "gzip -dc <{FILE} >{DIR}/file",
};
const TAR: CompressionFormat =
    CompressionFormat { name: "tar", magic: (257, b"ustar"), command: "tar -xf {FILE} -C {DIR}" };
const TAR_GZ: CompressionFormat = CompressionFormat { name: "tar and gzip", ..TAR };
const COMPRESSION_FORMATS: [CompressionFormat; 8] = [
    GZIP,
    TAR,
    CompressionFormat { name: "zip", magic: (0, b"PK\x03\x04"), command: "unzip {FILE} -d {DIR}" },
    CompressionFormat {
        name: "7z",
        magic: (0, b"7z\xbc\xaf\x27\x1c"),
        command: "7z x -o{DIR} {FILE}",
    },
    CompressionFormat {
        name: "xz",
        magic: (0, b"\xfd7zXZ\0"),
        command: "xz -dc <{FILE} >{DIR}/file",
    },
    CompressionFormat {
        name: "zstd",
        magic: (0, b"\x28\xb5\x2f\xfd"),
        command: "zstd -dc <{FILE} >{DIR}/file",
    },
    CompressionFormat {
        name: "lz4",
        magic: (0, b"\x04\x22\x4d\x18"),
        command: "lz4 -dc <{FILE} >{DIR}/file",
    },
    CompressionFormat {
        name: "bzip2",
        magic: (4, b"1AY&SY"),
        command: "bzip2 -dc <{FILE} >{DIR}/file",
    },
];

impl CompressionFormat {
    fn matches_header(&self, header: &[u8]) -> bool {
        let (offset, magic) = self.magic;
        header.get(offset..).is_some_and(|rest| rest.starts_with(magic))
    }
}

/// Opens `path` if it is a regular, gzipped file.
pub(super) fn open_gzipped(path: &Path) -> Option<BufReader<File>> {
    let mut file = BufReader::new(open_regular(path)?);
    is_gzip(&mut file).then_some(file)
}

/// Copies `stream` to a temporary file, and decompresses it if it is gzipped. `name` identifies the
/// stream in errors.
pub(super) fn copy_to_temp_file(
    name: &Path,
    mut stream: impl BufRead,
) -> Result<NamedTempFile, CliError> {
    let copy = NamedTempFile::new().and_then(|mut copy| {
        if is_gzip(&mut stream) {
            io::copy(&mut MultiGzDecoder::new(stream), &mut copy)?;
        } else {
            io::copy(&mut stream, &mut copy)?;
        }
        Ok(copy)
    });

    copy.map_err(|error| {
        let what = match error.kind() {
            io::ErrorKind::InvalidInput | io::ErrorKind::UnexpectedEof => {
                "the gzipped file is incomplete or damaged".to_owned()
            }
            _ => format!("cannot unpack it in {} (TMPDIR)", display_name(std::env::temp_dir())),
        };
        with_path(name, format!("{what}: {error}"))
    })
}

/// Returns an error that explains how to unpack `path`, if it is a regular file in a known
/// compression format.
///
/// Call this only after the file has failed to parse, because the first bytes of a valid input may
/// resemble a magic number.
pub(super) fn compressed_file_error(path: &Path) -> Option<CliError> {
    let has_tar = |file| TAR.matches_header(&read_header(MultiGzDecoder::new(file)));
    let format =
        if open_gzipped(path).is_some_and(has_tar) { TAR_GZ } else { detect_format(path)? };
    Some(unpack_advice_error(path, &format, PackedInput::File))
}

/// Returns an error that explains how to unpack the input `name`, if its temporary copy at `copy`
/// is still compressed.
pub(super) fn compressed_copy_error(name: &Path, copy: &Path) -> Option<CliError> {
    let format = detect_format(copy)?;
    let is_file = name != Path::new("-") && name.is_file();
    if is_file {
        compressed_file_error(name)
    } else {
        Some(unpack_advice_error(name, &format, PackedInput::Stream))
    }
}

/// Returns a reason not to overwrite `path` if it is compressed. Backups and exports are never
/// written compressed, so the user must have put it there.
pub(super) fn reason_to_keep(path: &Path) -> Option<String> {
    let format = detect_format(path)?;
    Some(format!("it is packed with {}, and may be a backup", format.name))
}

fn detect_format(path: &Path) -> Option<CompressionFormat> {
    let header = read_header(open_regular(path)?);
    COMPRESSION_FORMATS.into_iter().find(|format| format.matches_header(&header))
}

/// Whether a compressed input is a file or a stream, which decides how an error tells the user to
/// unpack it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PackedInput {
    File,
    /// Standard input or a pipe, which the user must save before unpacking it.
    Stream,
}

fn unpack_advice_error(name: &Path, format: &CompressionFormat, input: PackedInput) -> CliError {
    // Suggest a new, private directory, so that unpacking neither overwrites a file nor exposes the
    // keys to other users.
    let mut dirs = (1..).map(|number| format!("unpacked-{number}"));
    let dir = dirs
        .find(|dir| Path::new(dir).symlink_metadata().is_err())
        .expect("the numbers do not end");

    // Use an absolute path, because tar would read a relative path with a colon as `HOST:FILE`.
    let (first, file) = if input == PackedInput::File {
        ("", shell_word(absolute(name)))
    } else {
        ("save it as FILE, ", "FILE".into())
    };
    let command = format.command.replace("{DIR}", &dir).replace("{FILE}", &file);
    let problem = format!(
        "it is packed with {}; {first}unpack it with `mkdir -m 700 {dir} && {command}`, and give the file in {dir}",
        format.name
    );
    with_path(name, problem)
}

/// Opens `path` only if it is a regular file. Opening a named pipe would block until it has a
/// writer.
fn open_regular(path: &Path) -> Option<File> {
    if path.is_file() { File::open(path).ok() } else { None }
}

fn is_gzip(stream: &mut impl BufRead) -> bool {
    stream.fill_buf().is_ok_and(|header| GZIP.matches_header(header))
}

/// Returns up to [`HEADER_BYTES`] leading bytes of `input`. After a read error, returns the bytes
/// read so far.
fn read_header(input: impl Read) -> Vec<u8> {
    let mut header = Vec::new();
    let _ignored = input.take(HEADER_BYTES).read_to_end(&mut header);
    header
}
