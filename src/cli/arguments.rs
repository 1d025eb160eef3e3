//! Accepts what clap does not: client flags before the command, and empty variables. Refuses
//! what clap would take for a key or a value: flags and quotes that an editor has changed.

use std::ffi::OsString;

use clap::{Args, Command, CommandFactory};

use super::Cli;
use super::client::ClientArgs;
use super::config::holds_data;
use super::marks::{self, VERBATIM_ENV};

/// The flags with a password. It may have any character, and no message shows it.
const SECRET_FLAGS: [&str; 2] = ["--password", "--user"];

/// Refuses an argument with a typographic mark, unless it follows `--`, names a server's data, or is
/// the value of `set`. Scripts pass any text there.
pub(super) fn check_marks(
    words: &[OsString],
    env: &dyn Fn(&str) -> Option<OsString>,
) -> Result<(), String> {
    if marks::is_verbatim(env) {
        return Ok(());
    }
    let is_value = |word: &str| {
        let name = word.trim_start_matches(marks::is_dash);
        let is_flag = name != word && name.starts_with(|it: char| it.is_ascii_alphabetic());
        !is_flag && value_of_set(words).is_some_and(|value| value == word)
    };
    let mut words =
        words.iter().skip(1).map(|word| word.to_string_lossy()).take_while(|it| it != "--");
    while let Some(word) = words.next() {
        let (flag, value) =
            word.split_once('=').filter(|it| it.0.starts_with('-')).unwrap_or((&word, &word));
        if SECRET_FLAGS.contains(&flag) {
            if flag == word {
                words.next();
            }
            continue;
        }
        // Only real quotes keep these in an argument, so no editor has changed it.
        let was_quoted = word.contains([' ', '\t', '\n', '"', '\'']);
        if let Some(mark) =
            marks::in_word(&word).filter(|_| !was_quoted && !holds_data(value) && !is_value(&word))
        {
            return Err(format!(
                "the argument {word:?} has {mark}; if it is meant, put it after -- or set {VERBATIM_ENV}=1"
            ));
        }
    }
    Ok(())
}

fn value_of_set(words: &[OsString]) -> Option<String> {
    let command = without_empty_variables(Cli::command());
    let words = command_first(&command, words.to_vec());
    command.try_get_matches_from(words).ok()?.subcommand_matches("set")?.get_one("value").cloned()
}

/// Moves client flags behind the command: `mokv -o json get k` becomes `mokv get -o json k`.
/// clap's global flags would also be accepted, and ignored, by commands that are no clients.
pub(super) fn command_first(mut command: &Command, mut words: Vec<OsString>) -> Vec<OsString> {
    let client = ClientArgs::augment_args(Command::new("client"));
    let (mut first_flag, mut at) = (1, 1);
    while let Some(word) = words.get(at).map(|word| word.to_string_lossy()) {
        if let Some(count) = flag_words(&client, &word) {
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

/// Makes all commands treat an empty variable as one that is not set.
pub(super) fn without_empty_variables(command: Command) -> Command {
    command.mut_subcommands(without_empty_variables).mut_args(|flag| {
        let is_empty = flag.get_env().and_then(std::env::var_os).is_some_and(|it| it.is_empty());
        if is_empty { flag.env(None) } else { flag }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn typographic_marks_are_refused_unless_they_are_meant() {
        let check = |line: &str, verbatim: &str| {
            let words: Vec<OsString> = line.split('|').map(OsString::from).collect();
            check_marks(&words, &|name| (name == VERBATIM_ENV).then(|| verbatim.into()))
        };
        for line in [
            "mokv|del|a|—prefix",
            "mokv|set|“my|key”",
            "mokv|set|k|—ttl=5",
            "mokv|set|k|—-ttl=5",
            "mokv|--user=a|--node-name=‘a’",
        ] {
            assert!(check(line, "").is_err() && check(line, "0").is_err(), "{line}");
            assert_eq!(check(line, "1"), Ok(()));
        }
        for line in [
            "mokv|del|--|—prefix",
            "mokv|set|k|«oui»",
            "mokv|-o|json|set|k|−5\u{a0}°C",
            "mokv|set|größe|“two words”",
            "mokv|get|k|--password|“p”|--user=a:“p”",
        ] {
            assert_eq!(check(line, ""), Ok(()));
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
            assert_eq!(command_first(&Cli::command(), words(typed)), words(moved));
        }
    }
}
