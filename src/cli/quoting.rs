//! Quotes user input for messages, and builds the shell commands that messages suggest.
//!
//! ```text
//!   quote(key)                    "a\x1b[2J"             a value within a sentence
//!   display_name(path)            dir/a\x1b[2J           a path, or the error of a library
//!   client.advice("delete")...    mokv delete 'a b' --endpoints=b:8400
//! ```
//!
//! An input may be megabytes long and contain any bytes, so the first two functions escape and
//! truncate it. A suggested command is never truncated: a shortened prefix would select other keys.

use std::borrow::Cow;
use std::ffi::{OsStr, OsString};
use std::fmt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use crate::escape::{escape, escape_except};

/// The longest input, in bytes, that a message shows in full.
const MAX_INPUT_BYTES: usize = 256;
/// The longest line of a message that is printed in full. Appended advice has no limit.
const MAX_LINE_BYTES: usize = 4096;
/// The maximum number of bytes kept from the start of a truncated text. Half as many are kept from
/// its end.
const MAX_START_BYTES: usize = 512;

/// User input that can be quoted in a message: text, bytes or a path.
pub(crate) trait QuotableInput {
    fn as_input(&self) -> &[u8];
}

macro_rules! inputs {
    ($($kind:ty),+ => |$it:ident| $bytes:expr) => {
        $(impl QuotableInput for $kind {
            fn as_input(&self) -> &[u8] {
                let $it = self;
                $bytes
            }
        })+
    };
}

inputs!([u8], Vec<u8>, Bytes => |bytes| bytes);
inputs!(str, String, Cow<'_, str> => |text| text.as_bytes());
inputs!(OsStr, OsString, Path, PathBuf => |name| OsStr::new(name).as_encoded_bytes());

impl<T: QuotableInput + ?Sized> QuotableInput for &T {
    fn as_input(&self) -> &[u8] {
        (**self).as_input()
    }
}

/// Formats an input for a message: [escapes](escape) it, and omits its middle if it is long.
pub(crate) fn display_name(input: impl QuotableInput) -> String {
    shortened(input.as_input(), MAX_INPUT_BYTES, "")
}

/// Like [`display_name`], with double quotes around the input.
pub(crate) fn quote(input: impl QuotableInput) -> String {
    format!("\"{}\"", display_name(input).replace('"', "\\\""))
}

/// Escapes the control characters in a whole message, and shortens overlong lines. The message may
/// include text from a server or a library, which did not pass through [`display_name`].
pub(crate) fn printable(message: &str) -> String {
    let lines = message.split('\n').map(|line| shortened(line.as_bytes(), MAX_LINE_BYTES, "\t\\"));
    Vec::from_iter(lines).join("\n")
}

/// Like [`printable`], but never shortens the text.
pub(crate) fn printable_whole(advice: &str) -> Cow<'_, str> {
    escape_except(advice.as_bytes(), "\n\t\\")
}

/// Escapes `bytes`, except the characters in `kept`, and omits the middle if they exceed `limit`.
/// The end is kept because it has a path's file name, or an error's remedy.
fn shortened(bytes: &[u8], limit: usize, kept: &str) -> String {
    if bytes.len() <= limit {
        return escape_except(bytes, kept).into_owned();
    }
    // Move back to the start of a UTF-8 character, which has at most three continuation bytes.
    let boundary = |at: usize| (at - 3..=at).rfind(|at| bytes[*at] & 0xc0 != 0x80).unwrap_or(at);
    let start_bytes = MAX_START_BYTES.min(limit / 2);
    let cut = boundary(start_bytes);
    let resumed = boundary(bytes.len() - start_bytes / 2);

    let [start, end] = [&bytes[..cut], &bytes[resumed..]].map(|part| escape_except(part, kept));
    format!("{start}[... {} bytes ...]{end}", resumed - cut)
}

/// A command that a message suggests, quoted so that the user can paste it into a shell. Messages
/// print it between backticks.
///
/// Start a command that calls a cluster with `ClientArgs::advice`. Otherwise it would act on
/// whichever cluster the user's environment names. The `Default` value has no program, and prints
/// only its arguments.
#[derive(Clone, Debug, Default)]
#[must_use]
pub(crate) struct SuggestedCommand {
    /// The beginning of the command line: the program and its subcommand, such as
    /// `mokv lease list`.
    start: String,
    words: Vec<CommandWord>,
    /// The options that select the cluster and the user, which are printed last.
    cluster: Vec<CommandWord>,
}

/// A shell-quoted argument of a suggested command.
#[derive(Clone, Debug)]
enum CommandWord {
    Flag(String),
    Operand { text: String, resembles_flag: bool },
}

impl SuggestedCommand {
    /// Starts a `mokv` command without any options for a cluster. `verb` may have several words, as
    /// in `archive prune`.
    pub(crate) fn local(verb: &'static str) -> SuggestedCommand {
        SuggestedCommand { start: format!("mokv {verb}"), ..SuggestedCommand::default() }
    }

    /// Begins to build an `etcdctl VERB` command line for a message to suggest, with the connection
    /// `options`. etcdctl fails if both a flag and its `ETCDCTL_*` variable are set. So an option
    /// whose variable is set here is written as `ETCDCTL_NAME=value` before the command, instead of
    /// as a flag.
    pub(super) fn etcdctl(
        verb: &'static str,
        options: &[(&'static str, OsString)],
    ) -> SuggestedCommand {
        let mut advice =
            SuggestedCommand { start: format!("etcdctl {verb}"), ..SuggestedCommand::default() };
        for (name, value) in options {
            let variable = format!("ETCDCTL_{}", name.to_uppercase());
            if std::env::var_os(&variable).is_some() {
                advice.start.insert_str(0, &format!("{variable}={} ", shell_word(value)));
            } else {
                advice = advice.option(name, value);
            }
        }
        advice.mark_as_cluster_options()
    }

    /// Adds a positional argument, such as a key, a path or a name.
    pub(crate) fn operand(mut self, operand: impl QuotableInput) -> SuggestedCommand {
        let bytes = operand.as_input();
        // An operand that starts with a dash must follow `--`. That includes typographic dashes,
        // which `mokv` would reject as a mistyped flag.
        let is_mark = |first: char| !first.is_ascii() && !first.is_alphanumeric();
        let resembles_flag = matches!(bytes, [b'-', _, ..])
            || str::from_utf8(bytes).is_ok_and(|text| text.starts_with(is_mark));
        self.words.push(CommandWord::Operand { text: shell_word(bytes), resembles_flag });
        self
    }

    /// Adds `--name`.
    pub(crate) fn flag(mut self, name: &'static str) -> SuggestedCommand {
        self.words.push(CommandWord::Flag(format!("--{name}")));
        self
    }

    /// Adds `--name` if `is_set`.
    pub(crate) fn flag_if(self, is_set: bool, name: &'static str) -> SuggestedCommand {
        if is_set { self.flag(name) } else { self }
    }

    /// Adds `--name=VALUE`.
    pub(crate) fn option(
        mut self,
        name: &'static str,
        value: impl QuotableInput,
    ) -> SuggestedCommand {
        self.words.push(CommandWord::Flag(format!("--{name}={}", shell_word(value))));
        self
    }

    /// Adds `--name NUMBER`.
    pub(crate) fn number(mut self, name: &'static str, number: impl Into<u64>) -> SuggestedCommand {
        self.words.push(CommandWord::Flag(format!("--{name} {}", number.into())));
        self
    }

    /// Adds `--name NUMBER`, if there is a number.
    pub(crate) fn number_if(
        self,
        name: &'static str,
        number: Option<impl Into<u64>>,
    ) -> SuggestedCommand {
        match number {
            Some(number) => self.number(name, number),
            None => self,
        }
    }

    /// Marks the options added so far as connection options. They are printed last, so that the
    /// verb and its operands are read first.
    pub(super) fn mark_as_cluster_options(mut self) -> SuggestedCommand {
        self.cluster.append(&mut self.words);
        self
    }
}

impl fmt::Display for SuggestedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let needs_dashes = self
            .words
            .iter()
            .any(|word| matches!(word, CommandWord::Operand { resembles_flag: true, .. }));

        f.write_str(&self.start)?;
        let mut after_dashes = Vec::new();
        for word in self.words.iter().chain(&self.cluster) {
            match word {
                CommandWord::Operand { text, .. } if needs_dashes => {
                    after_dashes.push(text.as_str())
                }
                CommandWord::Operand { text, .. } | CommandWord::Flag(text) => {
                    write!(f, " {text}")?
                }
            }
        }
        if needs_dashes { write!(f, " -- {}", after_dashes.join(" ")) } else { Ok(()) }
    }
}

/// Quotes a word for a shell. A word with characters that are unsafe on a terminal is written as
/// `$'...'`, which has the same escapes as [`escape`].
pub(crate) fn shell_word(word: impl QuotableInput) -> String {
    let word = word.as_input();
    let is_printable = |text: &&str| escape_except(word, "\\") == *text;
    match str::from_utf8(word).ok().filter(is_printable).map(shlex::try_quote) {
        Some(Ok(quoted)) => quoted.into_owned(),
        // Write `'` as `\x27`. A shell that does not support `$'...'` would end the word at `\'`,
        // and execute the rest.
        _ => format!("$'{}'", escape(word).replace('\'', "\\x27")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_word_back() {
        let words: [&[u8]; 8] = [
            b"a/b",
            b"",
            b"~ $a `b` !c *",
            b"'\"\\",
            "ö".as_bytes(),
            b"'\\n\n\x1b1",
            b"\n'a",
            b"\xff",
        ];
        for word in words {
            let quoted = shell_word(word);
            assert!(!quoted.contains(char::is_control), "{quoted:?}");

            let mut shell = std::process::Command::new("bash");
            let printed = shell.args(["-c", &format!("printf %s {quoted}")]).output().unwrap();
            assert_eq!(printed.stdout, word, "{quoted}");
        }
    }

    #[test]
    fn a_command_ends_with_its_cluster_and_takes_no_key_for_a_flag() {
        let start = || {
            SuggestedCommand::local("delete").option("endpoints", "b:1").mark_as_cluster_options()
        };
        assert_eq!(
            start().flag("prefix").operand("$(a)/").number("limit", 7u32).to_string(),
            "mokv delete --prefix '$(a)/' --limit 7 --endpoints=b:1"
        );
        assert_eq!(
            start().operand("a").operand("--all").flag_if(true, "yes").to_string(),
            "mokv delete --yes --endpoints=b:1 -- a --all"
        );
        assert_eq!(SuggestedCommand::local("import").operand("-").to_string(), "mokv import -");
        assert!(start().operand("—all").to_string().contains(" -- "));
        assert!(!start().operand("über").to_string().contains(" -- "));
    }

    #[test]
    fn an_input_is_escaped_and_bounded() {
        assert_eq!(quote("a \"b\"\x1b[2J"), r#""a \"b\"\x1b[2J""#);
        assert_eq!(display_name(Path::new("dir/a\nb")), r"dir/a\nb");

        let long = display_name(format!("a{}z", "ö".repeat(1 << 20)));
        assert!(long.len() < MAX_INPUT_BYTES && !long.contains('\\'), "{long}");
        assert!(long.starts_with("aö") && long.ends_with("öz"), "{long}");
        assert!(display_name(vec![0x80; 1 << 20]).len() < 4 * MAX_INPUT_BYTES);
    }

    #[test]
    fn an_error_is_escaped_and_bounded_but_its_command_is_whole() {
        assert_eq!(printable("a\\x1b\x1b\n\tb"), "a\\x1b\\x1b\n\tb");

        let long = "x ".repeat(1 << 20);
        let error = printable(&format!("{long}; the remedy"));
        assert!(error.len() < MAX_LINE_BYTES && error.ends_with("; the remedy"));

        let advice = format!("run `{}`", SuggestedCommand::local("delete").operand(&long));
        assert_eq!(printable_whole(&advice), advice);
    }
}
