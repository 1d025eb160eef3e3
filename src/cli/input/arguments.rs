//! Processes the command line before and after clap.
//!
//! It allows client flags before the command, and empty environment variables. It rejects a
//! mistyped flag that clap would take for a key or a value, and keeps passwords out of clap's error
//! messages.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::environment::VERBATIM_ENV;
use super::typography;
use crate::cli::quoting::display_name;

/// The flags whose value may contain a password. Such a value may have any character, and must
/// never appear in a message.
const SECRET_FLAGS: [&str; 4] = ["--password", "--new-user-password", "--user", "--from-user"];
/// The placeholder for an argument in an error message, if the argument may contain a password.
const HIDDEN: &str = "(hidden, as it may have a password)";

/// The clap definitions of the command line.
pub(crate) struct CommandLineSyntax {
    pub(crate) program: Command,
    /// The flags that all client commands share.
    pub(crate) client: Command,
}

/// Rejects a flag that was typed with a typographic dash. Otherwise `set k —ignore-value` would
/// store the flag as the value.
pub(crate) fn check_dashes(syntax: &CommandLineSyntax, words: &[OsString]) -> Result<(), String> {
    let flags = words.split(|word| word == "--").next().unwrap_or_default();
    for pair in flags.array_windows() {
        let [previous, word] = pair.each_ref().map(|word| word.to_string_lossy());
        // A value may be a password, so the error omits it.
        let flag = word.split('=').next().unwrap_or_default();
        if let Some(dash) = typography::leading_dash(flag)
            && !SECRET_FLAGS.contains(&&*previous)
            && let name =
                flag.trim_start_matches(typography::is_dash).replace(typography::is_dash, "-")
            && is_flag_of_command(syntax, &name, words)
        {
            return Err(format!(
                "the argument {}; if it is meant, put it after -- or set {VERBATIM_ENV}=1",
                typography::describe(flag, dash)
            ));
        }
    }
    Ok(())
}

/// Rejects a password flag that another flag follows, as in `--password $UNSET --endpoints=...`. A
/// password may begin with dashes, so clap would take the second flag as the password, and the
/// command would run without that flag.
pub(crate) fn check_passwords(
    syntax: &CommandLineSyntax,
    words: &[OsString],
) -> Result<(), String> {
    let flags = words.split(|word| word == "--").next().unwrap_or_default();
    for pair in flags.array_windows() {
        let [flag, value] = pair.each_ref().map(|word| word.to_string_lossy());
        if SECRET_FLAGS.contains(&&*flag)
            && let Some(name) =
                value.strip_prefix("--").and_then(|long_flag| long_flag.split('=').next())
            && is_flag_of_command(syntax, name, words)
        {
            return Err(format!(
                "{flag} has no value; if that begins with dashes, write {flag}=VALUE"
            ));
        }
    }
    Ok(())
}

/// Returns whether the last argument comes after the `--` that ends the flags. clap does not report
/// this.
pub(crate) fn ends_with_literal(words: &[OsString]) -> bool {
    let takes_any_value = |word: &OsString| SECRET_FLAGS.iter().any(|flag| word == flag);
    words.array_windows().any(|[previous, word, _]| word == "--" && !takes_any_value(previous))
}

/// Escapes and truncates the arguments that a clap error quotes, and hides those that may contain a
/// password.
pub(crate) fn redact_arguments(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let is_unexpected =
        matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand);
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand]
    {
        let Some(ContextValue::String(word)) = error.get(kind) else { continue };
        let is_secret = resembles_login(word) || is_unexpected && may_be_password(word, words);
        let safe = if is_secret { HIDDEN.to_owned() } else { display_name(word) };
        if safe != *word {
            error.insert(kind, ContextValue::String(safe));
            // clap's suggestion would repeat the original argument, so drop it.
            error.remove(ContextKind::Suggested);
        }
    }
    error
}

/// Returns whether a word may be `USER:PASSWORD@HOST`.
fn resembles_login(word: &str) -> bool {
    word.contains('@') && word.contains(':')
}

/// Returns whether an unexpected argument is in a position where people put a password:
/// `user add NAME PASSWORD`, `--user NAME PASSWORD`, or `--password TWO WORDS`.
fn may_be_password(unexpected: &str, words: &[OsString]) -> bool {
    let words = Vec::from_iter(words.iter().map(|word| word.to_string_lossy()));
    let is_secret_flag =
        |word: &str| SECRET_FLAGS.contains(&word.split('=').next().unwrap_or(word));
    let follows_secret =
        |at: usize| words[..at].iter().rev().take(2).any(|earlier| is_secret_flag(earlier));
    let is_of_user = |at: usize| at > 2 && words[1] == "user";

    !unexpected.starts_with('-')
        && (0..words.len())
            .any(|at| words[at] == unexpected && (is_of_user(at) || follows_secret(at)))
}

/// Returns whether the command that `words` run has a flag with this name.
fn is_flag_of_command(syntax: &CommandLineSyntax, name: &str, words: &[OsString]) -> bool {
    let mut root = syntax.program.clone();
    root.build();
    let words = move_client_flags(syntax, words.to_vec());
    let command = (words.iter().skip(1).take_while(|word| *word != "--"))
        .fold(&root, |command, word| command.find_subcommand(word).unwrap_or(command));
    command.get_arguments().any(|flag| {
        // Ignore case, because an editor that replaced the dashes may also have capitalized the
        // name.
        let mut longs = flag.get_all_aliases().into_iter().flatten().chain(flag.get_long());
        longs.any(|long| long.eq_ignore_ascii_case(name))
            || flag.get_short().is_some_and(|short| name.chars().eq([short]))
    })
}

/// Moves the flags that all client commands share behind the subcommand, where clap expects them:
/// `mokv -o json get k` becomes `mokv get -o json k`.
///
/// Declaring them as global flags in clap would allow both orders too. But then other commands,
/// such as `mokv serve`, would also accept those flags, and silently ignore them.
pub(crate) fn move_client_flags(
    syntax: &CommandLineSyntax,
    mut words: Vec<OsString>,
) -> Vec<OsString> {
    let mut command = &syntax.program;
    let mut first_flag = 1;
    let mut at = 1;
    while let Some(word) = words.get(at).map(|word| word.to_string_lossy()) {
        if let Some(count) = flag_words(&syntax.client, &word) {
            at += count;
        } else if let Some(inner) = command.find_subcommand(&*word) {
            words[first_flag..=at].rotate_right(1);
            command = inner;
            first_flag += 1;
            at += 1;
        } else {
            break;
        }
    }
    words
}

/// If `word` is a flag of `command`, returns how many arguments it takes up: two if its value is
/// the next argument, otherwise one.
fn flag_words(command: &Command, word: &str) -> Option<usize> {
    command.get_arguments().find_map(|flag| {
        let value = match word.strip_prefix("--") {
            Some(long) => long
                .strip_prefix(flag.get_long()?)
                .filter(|rest| rest.is_empty() || rest.starts_with('='))?,
            None => word.strip_prefix('-')?.strip_prefix(flag.get_short()?)?,
        };
        Some(if value.is_empty() && flag.get_action().takes_values() { 2 } else { 1 })
    })
}

/// Makes clap treat an empty variable as one that is not set.
pub(crate) fn without_empty_variables(command: Command) -> Command {
    command.mut_subcommands(without_empty_variables).mut_args(|flag| {
        let is_empty =
            flag.get_env().and_then(std::env::var_os).is_some_and(|value| value.is_empty());
        if is_empty { flag.env(None) } else { flag }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::syntax;

    #[test]
    fn only_a_long_dash_before_a_flag_is_rejected() {
        let check = |line: &str| {
            check_dashes(&syntax(), &Vec::from_iter(line.split('|').map(OsString::from)))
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
            assert!(check(line).is_err(), "{line}");
        }
        for line in [
            "mokv|set|“k”|v",
            "mokv|del|—note",
            "mokv|del|—node-name",
            "mokv|del|--|—prefix",
            "mokv|set|k|«oui»",
            "mokv|set|k|—yes",
            "mokv|-o|json|set|k|−5\u{a0}°C",
            "mokv|set|größe|“two words”",
            "mokv|get|k|--password|—prefix|--user=a:“p”",
        ] {
            assert_eq!(check(line), Ok(()), "{line}");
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
            assert_eq!(move_client_flags(&syntax(), words(typed)), words(moved));
        }
    }

    #[test]
    fn only_a_word_after_the_end_of_the_flags_is_literal() {
        let is_literal =
            |line: &str| ends_with_literal(&Vec::from_iter(line.split(' ').map(OsString::from)));
        for line in
            ["mokv set -- k -", "mokv set k -- -", "mokv set -- --password -", "mokv set -- -- -"]
        {
            assert!(is_literal(line), "{line}");
        }
        for line in ["mokv set k -", "mokv set k - --", "mokv set --password -- k -"] {
            assert!(!is_literal(line), "{line}");
        }
    }

    #[test]
    fn a_flag_in_the_place_of_a_password_is_rejected() {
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
        let error = check_dashes(&syntax(), &changed).expect_err("it has a long dash");
        assert!(!error.contains("hunter2"), "{error}");
    }
}
