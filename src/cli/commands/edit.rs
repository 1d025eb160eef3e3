//! Changes a value in the user's editor: `mokv edit`.
//!
//! The value is copied to a temporary file, the *draft*. The edited text is written back only if
//! the key still has the old value. If the write fails, the draft is kept, so that no work is lost.

use std::ffi::{OsStr, OsString};
use std::fs::{File, Permissions};
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use mokv_client::{Client, RangeRequest};
use tempfile::TempDir;

use crate::cli::bulk::txn_limits::MAX_STORED_BYTES;
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, CliExitCode, failed, note, usage};
use crate::cli::file::{in_temporary_directory, with_path};
use crate::cli::output::{print_with, print_written};
use crate::cli::process::job::{ChildJob, ProcessGroupMode};
use crate::cli::process::signals::{KEYBOARD_SIGNALS, SignalReceiver};
use crate::cli::quoting::{display_name, quote};

/// The maximum length of a key's extension that is copied to the draft file's name, so that the
/// editor can highlight syntax.
const MAX_EXTENSION_BYTES: usize = 16;

const HELP: &str = "\
Opens the value in VISUAL, EDITOR or vi, and prints the same output as `mokv set`. The key keeps \
its lease, and no trailing newline is added. Nothing is written if the editor fails, the text is \
empty, or the value has changed in the meantime; the command then reports on stderr which file \
contains your text.";

/// Changes a value in an editor.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct EditArgs {
    /// The key to edit
    key: String,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) fn run(args: &EditArgs) -> Result<(), CliError> {
    let key = &args.key;
    let editor = editor()?;
    args.client.run(async |client| {
        let stored = client.range(RangeRequest::new(key)).await?.kvs.pop();
        let old = stored.as_ref().map(|pair| &pair.value[..]);
        let text = old.unwrap_or_default();
        if text.contains(&0) || str::from_utf8(text).is_err() {
            return Err(not_written_error(
                key,
                "the value is not text, so use `mokv get` and `mokv set`",
            ));
        }

        let mut signals = SignalReceiver::forwarded()?;
        let draft = EditDraft::new(key, text)
            .map_err(|error| CliError::Failed(in_temporary_directory(error).to_string()))?;
        let edited = draft
            .edit(&editor, &mut signals)
            .await
            .map_err(|problem| not_written_error(key, &problem));
        let new = draft.read().map(|new| without_added_newline(text, new));

        if new.as_ref().is_ok_and(|new| new == text) {
            edited.inspect_err(|_| draft.keep_if_changed(text))?;
            note!("the text is unchanged; nothing was written");
            return Ok(());
        }

        let saved = async { save(&client, args, old, &edited.and(new)?).await };
        let revision = saved.await.inspect_err(|_| draft.keep_if_changed(text))?;
        print_with(|out| print_written(out, args.client.output, &[(key.clone(), revision)]))
    })
}

/// Returns the program of the editor, and its arguments.
fn editor() -> Result<Vec<OsString>, CliError> {
    let variable = |name| Some((name, std::env::var_os(name).filter(|value| !value.is_empty())?));
    match variable("VISUAL").or_else(|| variable("EDITOR")) {
        // The path of a program may contain spaces, so do not split it into words.
        Some((_, path)) if Path::new(&path).is_file() => Ok(vec![path]),
        Some((name, line)) => shlex::bytes::split(line.as_bytes())
            .filter(|words| !words.is_empty())
            .map(|words| words.into_iter().map(OsString::from_vec).collect())
            .ok_or_else(|| usage!("{name}: {} is not a command line", quote(&line))),
        None if io::stdin().is_terminal() => Ok(vec!["vi".into()]),
        None => Err(usage!("vi needs a terminal; set EDITOR, or use `mokv set`")),
    }
}

/// Writes the edited text `new` to the key, and returns the revision of the write. Fails if the key
/// no longer has the value `old`, so that a change that another client made during the editing is
/// not lost.
async fn save(
    client: &Client,
    args: &EditArgs,
    old: Option<&[u8]>,
    new: &[u8],
) -> Result<u64, CliError> {
    let key = &args.key;
    if new.is_empty() {
        let set = args.client.advice("set").operand(key).operand("");
        let advice = format!(", which needs `{set}`; nothing was written");
        let cause = format!("{}: the text is empty", display_name(key));
        return Err(CliError::Advised { exit: CliExitCode::Failure, cause, advice });
    }
    let update = client.try_update(key, |current| match current {
        _ if current == old => Ok(Some(new.to_vec())),
        Some(_) => Err(not_written_error(key, "another client changed the value meanwhile")),
        None => Err(not_written_error(key, "the key expired or was removed meanwhile")),
    });
    Ok(update.await?.expect("the text is a value").revision)
}

fn not_written_error(key: &str, problem: &str) -> CliError {
    failed!("{}: {problem}; nothing was written", display_name(key))
}

/// Removes the final line ending that most editors add, unless `old` already ended with one.
fn without_added_newline(old: &[u8], mut new: Vec<u8>) -> Vec<u8> {
    if old.ends_with(b"\n") {
        return new;
    }

    let had_newline = new.pop_if(|byte| *byte == b'\n').is_some();
    if had_newline && !old.ends_with(b"\r") {
        new.pop_if(|byte| *byte == b'\r');
    }
    new
}

/// The temporary file that the editor works on. It has a private directory, because editors put
/// swap and backup files beside it. Dropping the draft removes both.
struct EditDraft {
    directory: TempDir,
    path: PathBuf,
}

impl EditDraft {
    fn new(key: &str, text: &[u8]) -> io::Result<EditDraft> {
        let private = Permissions::from_mode(0o700);
        let directory =
            tempfile::Builder::new().prefix("mokv-edit-").permissions(private).tempdir()?;
        let is_plain = |suffix: &&OsStr| {
            suffix.len() <= MAX_EXTENSION_BYTES
                && suffix.as_bytes().iter().all(u8::is_ascii_alphanumeric)
        };
        let extension = Path::new(key).extension().filter(is_plain).unwrap_or_default();
        let path = directory.path().join("value").with_extension(extension);
        crate::server::private::create_file(&path)?.write_all(text)?;
        Ok(EditDraft { directory, path })
    }

    async fn edit(&self, editor: &[OsString], signals: &mut SignalReceiver) -> Result<(), String> {
        let mut command = Command::new(&editor[0]);
        command.args(&editor[1..]).arg(&self.path);

        // The terminal sends keyboard signals such as Ctrl-C to the editor too, where they may only
        // cancel a search. They must not end this process.
        signals.ignore(&KEYBOARD_SIGNALS);

        let mut job = ChildJob::start(command, ProcessGroupMode::Shared)
            .map_err(|error| format!("cannot run the editor {}: {error}", quote(&editor[0])))?;
        let code = job.wait(signals).await;

        match job.interruption_code().unwrap_or(code) {
            0 => Ok(()),
            code => Err(format!("the editor ended with code {code}")),
        }
    }

    /// Reads the temporary file that the user has edited. Opens it by path again, because some
    /// editors save by replacing the file.
    fn read(&self) -> Result<Vec<u8>, CliError> {
        let mut text = Vec::new();
        File::open(&self.path)
            .and_then(|file| file.take(MAX_STORED_BYTES as u64 + 1).read_to_end(&mut text))
            .map_err(|error| with_path(&self.path, error))?;
        if text.len() > MAX_STORED_BYTES {
            return Err(with_path(
                &self.path,
                format!("it is longer than {MAX_STORED_BYTES} bytes"),
            ));
        }
        Ok(text)
    }

    /// Keeps the draft's directory if it holds text other than `old`, and prints the names of those
    /// files. Looks at all files in it, because an editor that is killed may save its buffer to a
    /// second file.
    fn keep_if_changed(mut self, old: &[u8]) {
        if self.read().is_ok_and(|text| text == old) {
            let _ = std::fs::remove_file(&self.path);
        }
        let files = self.directory.path().read_dir().into_iter().flatten().flatten();
        for file in files.filter(|file| file.metadata().is_ok_and(|metadata| metadata.len() > 0)) {
            self.directory.disable_cleanup(true);
            note!("your text is kept in {}", display_name(file.path()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_gains_no_final_newline_and_loses_none() {
        for (old, saved, stored) in [
            ("", "b\n", "b"),
            ("a", "b\n\n", "b\n"),
            ("a\r\nb", "a\r\nc\r\n", "a\r\nc"),
            ("a\r", "a\r\n", "a\r"),
            ("a\n", "b\n", "b\n"),
            ("a\n", "b", "b"),
        ] {
            assert_eq!(without_added_newline(old.as_bytes(), saved.into()), stored.as_bytes());
        }
    }

    #[test]
    fn a_draft_is_private_and_takes_only_a_plain_extension_from_the_key() {
        for (key, name) in [("../a/b.json", "value.json"), ("a.$(b)", "value"), ("..", "value")] {
            let draft = EditDraft::new(key, b"secret").expect("TMPDIR is writable");
            assert_eq!(draft.path, draft.directory.path().join(name));
            for path in [&draft.path, draft.directory.path()] {
                assert_eq!(path.metadata().expect("it exists").permissions().mode() & 0o77, 0);
            }
        }
    }
}
