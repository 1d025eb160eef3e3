//! Helps to find a command: groups them in `mokv --help`, and knows the verbs of other programs.

use clap::Command;
use clap::error::{ContextKind, ContextValue};

/// The headings of the help, each with its commands.
const GROUPS: [(&str, &str); 8] = [
    ("Key", "get set delete list edit incr ttl watch txn"),
    ("Coordination", "lease lock elect"),
    ("Backup", "undo export import snapshot archive"),
    ("Server", "dev serve etcd doctor config seccomp-profile"),
    ("Security", "tls user role auth"),
    ("Diagnostic", "status servers top du check bench"),
    ("Cluster", "leave remove transfer-leadership upgrade migrate resume pre-stop"),
    ("Other", "completion version"),
];

/// Commands, each with its names in shells and in Redis. By spelling, `rm` is closest to `remove`,
/// which removes a member.
const SYNONYMS: [(&str, &[&str]); 5] = [
    ("delete", &["rm", "rmdir", "unlink", "unset"]),
    ("get", &["cat", "exists"]),
    ("set", &["setex", "setnx"]),
    ("list", &["keys", "scan"]),
    ("incr", &["incrby", "decr", "decrby"]),
];

/// Replaces the list of commands by [`GROUPS`]. clap has headings only for flags.
pub(super) fn grouped(program: Command) -> Command {
    let (header, literal) = (program.get_styles().get_header(), program.get_styles().get_literal());
    let width = program.get_subcommands().map(|it| it.get_name().len()).max().unwrap_or(0);
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("{header}{heading} commands:{header:#}\n");
        for name in names.split(' ') {
            let command = program.find_subcommand(name).expect("a group has only commands");
            let about = command.get_about().expect("every command has a help");
            template += &format!("  {literal}{name:width$}{literal:#}  {about}");
            template.extend(command.get_visible_aliases().map(|it| format!(" [alias: {it}]")));
            template += "\n";
        }
        template += "\n";
    }
    program
        .mut_subcommands(|command| command.hide(true))
        .override_usage("mokv [OPTIONS]\n       mokv <COMMAND>\n       mokv help <COMMAND>")
        .help_template(template + "{all-args}{after-help}")
}

/// Suggests the command that `verb` stands for, if `error` is about that word.
pub(super) fn with_synonym(mut error: clap::Error, verb: &str) -> clap::Error {
    if error.get(ContextKind::InvalidSubcommand) == Some(&ContextValue::String(verb.to_owned()))
        && let Some((name, _)) = SYNONYMS.iter().find(|it| it.1.contains(&&*verb.to_lowercase()))
    {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String((*name).to_owned()));
    }
    error
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use crate::cli::{Cli, parse, syntax};

    fn answer(line: &str) -> String {
        parse(syntax(), line.split(' ').map(Into::into).collect()).expect_err(line).to_string()
    }

    #[test]
    fn the_help_has_each_command_once_and_begins_with_those_for_keys() {
        for help in ["mokv -h", "mokv --help", "mokv help"].map(answer) {
            assert!(help.contains("<COMMAND>\n\nKey commands:\n  get "), "{help}");
            for command in Cli::command().get_subcommands() {
                let count = help.matches(&format!("\n  {} ", command.get_name())).count();
                assert_eq!(count, usize::from(!command.is_hide_set()), "{command}");
            }
        }
        assert!(answer("mokv help lease").contains("Commands:\n  grant "));
    }

    #[test]
    fn the_verb_of_another_program_suggests_the_command_with_its_meaning() {
        let rm = answer("mokv rm k");
        assert!(rm.contains("'delete'") && !rm.contains("remove"), "{rm}");
        assert!(answer("mokv KEYS *").contains("'list'"));
        assert!(answer("mokv gett k").contains("'get'"));
        assert!(!answer("mokv lease rm 1").contains("delete"));
    }
}
