//! Prints results to stdout: plain for pipes, tables for people, JSON for programs.

use std::borrow::Cow;
use std::fmt;
use std::io::{self, BufWriter, StdoutLock, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use comfy_table::{Table, presets};
use indicatif::{ProgressBar, ProgressStyle};
use mokv_client::{Item, KeyValue};
use serde::Serialize;
use serde_json::json;

use super::exit::CliError;
use crate::backup::ProgressFn;
use crate::escape::escape_except;
pub(crate) use crate::escape::{escape, write_json};

/// The output format.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// The bytes of a value, or one line per item with tabs between the fields.
    Plain,
    /// Aligned columns under a header.
    Table,
    /// JSON. Fields may be added, but never renamed or removed.
    Json,
}

/// Writes a command's results. Unlike `println!`, it returns an error if a write fails, rather than
/// panicking.
pub(crate) struct OutputPrinter<W> {
    out: W,
}

impl OutputPrinter<BufWriter<StdoutLock<'static>>> {
    /// Returns a buffered printer to stdout.
    pub(crate) fn stdout() -> Self {
        OutputPrinter { out: BufWriter::new(io::stdout().lock()) }
    }
}

impl<W: Write> OutputPrinter<W> {
    /// Returns a printer to `out`.
    pub(crate) fn new(out: W) -> Self {
        OutputPrinter { out }
    }

    /// Writes bytes as they are.
    pub(crate) fn bytes(&mut self, bytes: &[u8]) -> Result<(), CliError> {
        self.out.write_all(bytes).map_err(CliError::stdout)
    }

    /// Writes one line.
    pub(crate) fn line(&mut self, text: fmt::Arguments<'_>) -> Result<(), CliError> {
        writeln!(self.out, "{text}").map_err(CliError::stdout)
    }

    /// Writes one JSON value on a line of its own.
    pub(crate) fn json(&mut self, value: &impl Serialize) -> Result<(), CliError> {
        write_json(&mut self.out, value).map_err(CliError::stdout)
    }

    /// Writes aligned columns. All cells must be free of control characters; see [`escape`].
    pub(crate) fn table<const N: usize>(
        &mut self,
        header: &[&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) -> Result<(), CliError> {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        table.set_header(header);
        table.add_rows(rows);
        for column in table.column_iter_mut() {
            column.set_padding((0, 3));
        }
        for line in table.lines() {
            self.line(format_args!("{}", line.trim_end()))?;
        }
        Ok(())
    }

    /// Writes `rows` as a table or as tab-separated lines, or writes `json`, depending on `format`.
    pub(crate) fn rows<const N: usize>(
        &mut self,
        format: OutputFormat,
        header: &[&str; N],
        mut rows: impl Iterator<Item = [String; N]>,
        json: &impl Serialize,
    ) -> Result<(), CliError> {
        match format {
            OutputFormat::Plain => {
                rows.try_for_each(|row| self.line(format_args!("{}", row.join("\t"))))
            }
            OutputFormat::Table => self.table(header, rows),
            OutputFormat::Json => self.json(json),
        }
    }

    /// Flushes the buffer. Must be called last, or a failed write goes unnoticed.
    pub(crate) fn finish(mut self) -> Result<(), CliError> {
        self.out.flush().map_err(CliError::stdout)
    }
}

/// Calls `write` with a printer to stdout, and then flushes the printer.
pub(crate) fn print_with(
    write: impl FnOnce(&mut OutputPrinter<BufWriter<StdoutLock<'static>>>) -> Result<(), CliError>,
) -> Result<(), CliError> {
    let mut printer = OutputPrinter::stdout();
    write(&mut printer)?;
    printer.finish()
}

/// Writes `text` to stdout.
pub(crate) fn print(text: &[u8]) -> Result<(), CliError> {
    print_with(|out| out.bytes(text))
}

/// Writes [rows](OutputPrinter::rows) to stdout.
pub(crate) fn print_rows<const N: usize>(
    format: OutputFormat,
    header: &[&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
    json: &impl Serialize,
) -> Result<(), CliError> {
    print_with(|out| out.rows(format, header, rows.into_iter(), json))
}

/// Returns a callback that draws a progress bar on stderr. The bar is hidden unless stderr is a
/// terminal.
pub(crate) fn progress() -> impl ProgressFn {
    let style = ProgressStyle::with_template("{msg} {bar:40} {bytes} of {total_bytes}, {eta} left");
    let bar = ProgressBar::new(0).with_style(style.expect("the template is valid"));
    move |stage, done, total| {
        if bar.message() != stage {
            bar.reset();
            bar.set_message(stage);
        }
        bar.set_length(total);
        bar.set_position(done);
    }
}

/// Returns a progress bar that counts keys. It is drawn on stderr, and only if that is a terminal.
pub(crate) fn key_progress_bar(total: Option<u64>) -> ProgressBar {
    let (bar, template) = match total {
        Some(total) => {
            (ProgressBar::new(total), "{bar:40} {human_pos} of {human_len} keys, {eta} left")
        }
        None => (ProgressBar::no_length(), "{human_pos} keys"),
    };
    bar.with_style(ProgressStyle::with_template(template).expect("the template is valid"))
}

/// A key and its value in JSON.
#[derive(Serialize)]
pub(crate) struct KeyValueJson<'a> {
    pub(crate) key: &'a str,
    pub(crate) value: &'a str,
    pub(crate) encoding: &'static str,
    pub(crate) revision: u64,
}

pub(crate) const PAIR_HEADER: [&str; 3] = ["KEY", "VALUE", "REVISION"];

pub(crate) fn pair_row(item: &Item) -> [String; 3] {
    let key = escape(item.key.as_bytes()).into_owned();
    [key, escape(&item.value).into_owned(), item.revision.to_string()]
}

pub(crate) fn print_json_pair(
    printer: &mut OutputPrinter<impl Write>,
    item: &Item,
) -> Result<(), CliError> {
    let (value, encoding) = json_value(&item.value);
    let Item { key, revision, .. } = item;
    printer.json(&KeyValueJson { key, value: &value, encoding, revision: *revision })
}

/// Returns a key and its value as a JSON object, with the same field names as a line of
/// `mokv export`.
pub(crate) fn json_pair(pair: &KeyValue) -> serde_json::Value {
    let (key, key_encoding) = json_value(&pair.key);
    let (value, encoding) = json_value(&pair.value);
    let mut object =
        json!({"key": key, "value": value, "encoding": encoding, "revision": pair.mod_revision});
    if key_encoding != "utf8" {
        object["key_encoding"] = key_encoding.into();
    }
    object
}

/// An acknowledged write in JSON.
#[derive(Serialize)]
struct WriteAck<'a> {
    key: &'a str,
    revision: u64,
}

/// Acknowledges each write in `written`, given as its key and its revision.
pub(crate) fn print_written(
    printer: &mut OutputPrinter<impl Write>,
    format: Option<OutputFormat>,
    written: &[(String, u64)],
) -> Result<(), CliError> {
    let mut written = written.iter();
    match format.unwrap_or(OutputFormat::Plain) {
        OutputFormat::Plain => written.try_for_each(|_| printer.line(format_args!("OK"))),
        OutputFormat::Table => {
            let rows = written
                .map(|(key, revision)| [escape(key.as_bytes()).into_owned(), revision.to_string()]);
            printer.table(&["KEY", "REVISION"], rows)
        }
        OutputFormat::Json => written
            .try_for_each(|(key, revision)| printer.json(&WriteAck { key, revision: *revision })),
    }
}

/// Returns the output of `print`, for tests.
#[cfg(test)]
pub(crate) fn printed(
    print: impl FnOnce(&mut OutputPrinter<&mut Vec<u8>>) -> Result<(), CliError>,
) -> String {
    let mut bytes = Vec::new();
    print(&mut OutputPrinter { out: &mut bytes }).expect("memory does not fail");
    String::from_utf8(bytes).expect("the answer is text")
}

/// [Escapes](escape) a value for a terminal, but keeps line feeds, tabs and backslashes. The result
/// always ends in a line feed.
pub(crate) fn for_terminal(value: &[u8]) -> String {
    format!("{}\n", escape_except(value.trim_suffix(b"\n"), "\n\t\\"))
}

/// Returns a value as text, and its encoding: `utf8`, or `base64` if it is not valid UTF-8.
pub(crate) fn json_value(bytes: &[u8]) -> (Cow<'_, str>, &'static str) {
    match std::str::from_utf8(bytes) {
        Ok(text) => (Cow::Borrowed(text), "utf8"),
        Err(_) => (Cow::Owned(STANDARD.encode(bytes)), "base64"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(value: &'static [u8]) -> Item {
        Item { key: "a\tkey".to_owned(), value: value.into(), revision: 7 }
    }

    #[test]
    fn a_pair_is_one_line_whatever_its_bytes_are() {
        assert_eq!(
            printed(|p| print_json_pair(p, &item(b"1\n2"))),
            "{\"key\":\"a\\tkey\",\"value\":\"1\\n2\",\"encoding\":\"utf8\",\"revision\":7}\n"
        );
        assert_eq!(
            printed(|p| print_json_pair(p, &item(b"\xff"))),
            "{\"key\":\"a\\tkey\",\"value\":\"/w==\",\"encoding\":\"base64\",\"revision\":7}\n"
        );
    }

    #[test]
    fn a_write_is_acknowledged_in_each_format() {
        let written = [("k".to_owned(), 7), ("l".to_owned(), 8)];
        assert_eq!(printed(|p| print_written(p, None, &written)), "OK\nOK\n");
        assert_eq!(
            printed(|p| print_written(p, Some(OutputFormat::Table), &written)),
            "KEY   REVISION\nk     7\nl     8\n"
        );
        assert_eq!(
            printed(|p| print_written(p, Some(OutputFormat::Json), &written)),
            "{\"key\":\"k\",\"revision\":7}\n{\"key\":\"l\",\"revision\":8}\n"
        );
    }

    #[test]
    fn no_control_of_a_terminal_or_of_the_direction_is_printed() {
        let text = "ö\u{9b}2J\u{202e}\u{7f}";
        assert_eq!(escape(text.as_bytes()), r"ö\xc2\x9b2J\xe2\x80\xae\x7f");
        assert_eq!(printed(|printer| printer.json(&text)), "\"ö\\u009b2J\\u202e\\u007f\"\n");
        assert_eq!(for_terminal(b"a\\\tb\n\r\x1b[2J\xff\n"), "a\\\tb\n\\x0d\\x1b[2J\\xff\n");
        assert_eq!(for_terminal(b""), "\n");
    }

    #[test]
    fn json_says_how_a_value_is_encoded() {
        assert_eq!(json_value(b"text"), (Cow::Borrowed("text"), "utf8"));
        assert_eq!(json_value(&[0xff, 0x00]), (Cow::Borrowed("/wA="), "base64"));
    }
}
