//! Accepts what clap does not: client flags before the command, and empty variables. Refuses
//! a flag that clap would take for a key or a value, and keeps passwords out of clap's errors.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::marks::{self, VERBATIM_ENV};
use super::values::holds_data;
use crate::cli::quoting::{quote, shown};

/// The flags with a password. It may have any character, and no message shows it.
const SECRET_FLAGS: [&str; 3] = ["--password", "--new-user-password", "--user"];
/// The text that replaces an argument in a message, if that may have a password.
const HIDDEN: &str = "(hidden, as it may have a password)";

/// The definition of the command line.
pub(crate) struct Syntax {
    pub(crate) program: Command,
    /// The flags that all commands of a client have.
    pub(crate) client: Command,
}

/// Refuses a typographic dash before the name of a flag, and returns a warning for each other argument
/// with a typographic mark. Scripts pass any text after `--` and as the value of `set`, so these get
/// no warning.
pub(crate) fn check_marks(
    syntax: &Syntax,
    words: &[OsString],
    env: &dyn Fn(&str) -> Option<OsString>,
) -> Result<Vec<String>, String> {
    let mut warnings = Vec::new();
    if marks::is_verbatim(env) {
        return Ok(warnings);
    }
    let if_meant = || format!("if it is meant, put it after -- or set {VERBATIM_ENV}=1");
    let (all, words) = (words, words.iter().skip(1));
    let mut words = words.map(|word| word.to_string_lossy()).take_while(|it| it != "--");
    while let Some(word) = words.next() {
        let (flag, value) =
            word.split_once('=').filter(|it| it.0.starts_with('-')).unwrap_or((&word, &word));
        if SECRET_FLAGS.contains(&flag) {
            if flag == word {
                words.next();
            }
            continue;
        }
        // `user add` takes NAME:PASSWORD.
        if word.contains(':') && all.windows(2).any(|pair| pair == ["user", "add"]) {
            continue;
        }
        if resembles_login(&word) {
            continue;
        }
        // Only real quotes keep these in an argument, so no editor has changed it.
        let was_quoted = word.contains([' ', '\t', '\n', '"', '\'']);
        let Some(mark) = marks::in_word(&word).filter(|_| !holds_data(value)) else { continue };
        if let Some((dash, name)) = marks::dashed_name(&word)
            && is_flag_of_command(syntax, &name, all)
        {
            let is_secret = SECRET_FLAGS.iter().any(|flag| flag[2..].eq_ignore_ascii_case(&name));
            let word = if is_secret { word.split('=').next().unwrap_or_default() } else { &word };
            return Err(format!("the argument {} has {dash}; {}", quote(word), if_meant()));
        }
        if !was_quoted && value_of_set(syntax, all).is_none_or(|value| value != word) {
            let problem = format!("the argument {} is used as it is, but has {mark}", quote(&word));
            warnings.push(format!("{problem}; {}", if_meant()));
        }
    }
    Ok(warnings)
}

/// Refuses `--password $UNSET --endpoints=...`. A password may begin with dashes, so clap would take the next
/// flag for it, and the command would run without that flag.
pub(crate) fn check_passwords(syntax: &Syntax, words: &[OsString]) -> Result<(), String> {
    let flags = words.split(|word| word == "--").next().unwrap_or_default();
    for pair in flags.windows(2) {
        let [flag, value] = [&pair[0], &pair[1]].map(|word| word.to_string_lossy());
        if SECRET_FLAGS.contains(&&*flag)
            && let Some(name) = value.strip_prefix("--").and_then(|it| it.split('=').next())
            && is_flag_of_command(syntax, name, words)
        {
            return Err(format!(
                "{flag} has no value; if that begins with dashes, write {flag}=VALUE"
            ));
        }
    }
    Ok(())
}

/// Escapes and cuts the arguments that an error of clap quotes, and hides those that may have a password.
pub(crate) fn with_safe_words(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let is_surplus =
        matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand);
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand]
    {
        let Some(ContextValue::String(word)) = error.get(kind) else { continue };
        let is_secret = resembles_login(word) || is_surplus && may_be_password(word, words);
        let safe = if is_secret { HIDDEN.to_owned() } else { shown(word) };
        if safe != *word {
            error.insert(kind, ContextValue::String(safe));
            // The tip repeats the word.
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

/// Returns whether a word may be `USER:PASSWORD@HOST`.
fn resembles_login(word: &str) -> bool {
    word.contains('@') && word.contains(':')
}

/// Returns whether a surplus word stands where people put a password: `user add NAME PASSWORD`,
/// `--user NAME PASSWORD`, or `--password TWO WORDS`.
fn may_be_password(surplus: &str, words: &[OsString]) -> bool {
    let words = Vec::from_iter(words.iter().map(|word| word.to_string_lossy()));
    let is_secret_flag =
        |word: &str| SECRET_FLAGS.contains(&word.split('=').next().unwrap_or(word));
    let follows_secret = |at: usize| words[..at].iter().rev().take(2).any(|it| is_secret_flag(it));
    let is_of_user = |at: usize| at > 2 && words[1] == "user";

    !surplus.starts_with('-')
        && (0..words.len()).any(|at| words[at] == surplus && (is_of_user(at) || follows_secret(at)))
}

/// Returns whether the command that `words` run has a flag with this name.
fn is_flag_of_command(syntax: &Syntax, name: &str, words: &[OsString]) -> bool {
    let mut root = syntax.program.clone();
    root.build();
    let words = command_first(syntax, words.to_vec());
    let command = (words.iter().skip(1).take_while(|word| *word != "--"))
        .fold(&root, |command, word| command.find_subcommand(word).unwrap_or(command));
    command.get_arguments().any(|flag| {
        // An editor may also begin the name with a capital.
        let mut longs = flag.get_all_aliases().into_iter().flatten().chain(flag.get_long());
        longs.any(|long| long.eq_ignore_ascii_case(name))
            || flag.get_short().is_some_and(|short| name.chars().eq([short]))
    })
}

fn value_of_set(syntax: &Syntax, words: &[OsString]) -> Option<String> {
    let command = syntax.program.clone();
    let words = command_first(syntax, words.to_vec());
    command.try_get_matches_from(words).ok()?.subcommand_matches("set")?.get_one("value").cloned()
}

/// Moves client flags behind the command: `mokv -o json get k` becomes `mokv get -o json k`.
/// clap's global flags would also be accepted, and ignored, by commands that are no clients.
pub(crate) fn command_first(syntax: &Syntax, mut words: Vec<OsString>) -> Vec<OsString> {
    let mut command = &syntax.program;
    let (mut first_flag, mut at) = (1, 1);
    while let Some(word) = words.get(at).map(|word| word.to_string_lossy()) {
        if let Some(count) = flag_words(&syntax.client, &word) {
            at += count;
        } else if let Some(inner) = command.find_subcommand(&*word) {
            words[first_flag..=at].rotate_right(1);
            (command, first_flag, at) = (inner, first_flag + 1, at + 1);
        } else {
            break;
        }
    }
    words
}

/// Returns the number of words of the flag that begins with `word`, if `command` has that flag.
fn flag_words(command: &Command, word: &str) -> Option<usize> {
    command.get_arguments().find_map(|flag| {
        let value = match word.strip_prefix("--") {
            Some(long) => long
                .strip_prefix(flag.get_long()?)
                .filter(|it| it.is_empty() || it.starts_with('='))?,
            None => word.strip_prefix('-')?.strip_prefix(flag.get_short()?)?,
        };
        Some(if value.is_empty() && flag.get_action().takes_values() { 2 } else { 1 })
    })
}

/// Makes clap treat an empty variable as one that is not set.
pub(crate) fn without_empty_variables(command: Command) -> Command {
    command.mut_subcommands(without_empty_variables).mut_args(|flag| {
        let is_empty = flag.get_env().and_then(std::env::var_os).is_some_and(|it| it.is_empty());
        if is_empty { flag.env(None) } else { flag }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::syntax;

    #[test]
    fn only_a_long_dash_before_a_flag_is_refused_and_other_marks_get_a_warning() {
        let check = |line: &str, verbatim: &str| {
            let words: Vec<OsString> = line.split('|').map(OsString::from).collect();
            check_marks(&syntax(), &words, &|name| (name == VERBATIM_ENV).then(|| verbatim.into()))
        };
        for line in [
            "mokv|del|a|—prefix",
            "mokv|del|a|–Prefix",
            "mokv|del|a|-–prefix",
            "mokv|del|a|ーーprefix",
            "mokv|set|k|—timeout=5s",
            "mokv|–o|json|get|k",
            "mokv|snapshot|save|f|—data–dir=/my data",
            "mokv|—node-name|a",
        ] {
            assert!(check(line, "").is_err() && check(line, "0").is_err(), "{line}");
            assert_eq!(check(line, "1"), Ok(vec![]));
        }
        for line in [
            "mokv|get|«x»",
            "mokv|set|“k”|v",
            "mokv|del|—note",
            "mokv|del|—node-name",
            "mokv|get|−5",
            "mokv|get|a\u{a0}b",
            "mokv|get|k\u{200b}",
            "mokv|--user=a|--node-name=‘a’",
        ] {
            assert_eq!(check(line, "").map(|warnings| warnings.len()), Ok(1), "{line}");
            assert_eq!(check(line, "1"), Ok(vec![]));
        }
        for line in [
            "mokv|del|--|—prefix",
            "mokv|set|k|«oui»",
            "mokv|set|k|—yes",
            "mokv|-o|json|set|k|−5\u{a0}°C",
            "mokv|set|größe|“two words”",
            "mokv|get|k|--password|“p”|--user=a:“p”",
        ] {
            assert_eq!(check(line, ""), Ok(vec![]), "{line}");
        }
    }

    #[test]
    fn only_client_flags_before_the_command_are_moved() {
        let words = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        for (typed, moved) in [
            ("mokv --endpoints a:1 -ojson put get v", "mokv put --endpoints a:1 -ojson get v"),
            ("mokv --key=k snapshot -o json save f", "mokv snapshot save --key=k -o json f"),
            ("mokv --cacert list get k", "mokv get --cacert list k"),
            ("mokv --node-name get", "mokv --node-name get"),
            ("mokv --timeout", "mokv --timeout"),
        ] {
            assert_eq!(command_first(&syntax(), words(typed)), words(moved));
        }
    }

    #[test]
    fn a_flag_in_the_place_of_a_password_is_refused() {
        let check = |line: &str| {
            check_passwords(&syntax(), &Vec::from_iter(line.split(' ').map(OsString::from)))
        };
        assert!(check("mokv set k v --password --endpoints=a:1").is_err());
        assert!(check("mokv --password --timeout 1s get k").is_err());
        for line in [
            "mokv get k --password --odd",
            "mokv get k --password=--timeout",
            "mokv lock l -- job --password --timeout",
        ] {
            assert_eq!(check(line), Ok(()), "{line}");
        }
    }

    #[test]
    fn an_error_of_the_command_line_shows_no_password_no_control_and_no_long_word() {
        let error = |line: &str| {
            let words = line.split(' ').map(OsString::from).collect();
            crate::cli::parse(syntax(), words).expect_err(line).render().ansi().to_string()
        };
        for line in [
            "mokv user add ann hunter2",
            "mokv --endpoints a:1 user passwd ann hunter2",
            "mokv get k --user ann hunter2",
            "mokv get k --password=two hunter2",
            "mokv get k --endpoints http://ann:hunter2@a:1",
            "mokv get k --endpoints=a:1,ann:hunter2,x@b:1",
            "mokv get k --endpoints a:1 ann:hunter2@b:1",
            "mokv get k --pasword=hunter2",
        ] {
            assert!(!error(line).contains("hunter2"), "{}", error(line));
        }
        let odd = format!("\x1b[2J{}", "x".repeat(100_000));
        for start in
            ["mokv ", "mokv get k ", "mokv get k --", "mokv get k --timeout=", "mokv get k -o"]
        {
            let error = error(&format!("{start}{odd}"));
            assert!(error.len() < 2000 && !error.contains("\x1b[2J"), "{start}: {error}");
        }
        assert!(error("mokv get k surplus").contains("surplus"));

        let changed = ["mokv", "get", "k", "—password=hunter2"].map(OsString::from);
        let refusal = check_marks(&syntax(), &changed, &|_| None).expect_err("it has a long dash");
        assert!(!refusal.contains("hunter2"), "{refusal}");
    }
}
