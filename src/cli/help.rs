//! Helps users find a command: groups the commands in `mokv --help`, and suggests the right one for
//! the verbs and flags of etcdctl, shells and Redis.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use super::exit;

const CLUSTER_HINT: &str = "\
Commands connect to 127.0.0.1:8400 by default. For another cluster, pass --endpoints HOST:PORT
or set MOKV_ENDPOINTS. Add --cacert for TLS and --user for authentication.";

const MORE_HELP_HINT: &str = "\
Run `mokv COMMAND --help` for help on a command. Without a command, mokv starts a server;
run `mokv --help` for the server options and the exit codes.";

/// The headings of the help, each with its commands.
const GROUPS: [(&str, &str); 8] = [
    ("Key", "get set delete list edit incr ttl watch history txn push pull"),
    ("Coordination", "lease lock elect"),
    ("Backup", "undo export import mirror snapshot archive"),
    ("Server", "dev serve etcd doctor config seccomp-profile"),
    ("Security", "tls user role auth quota"),
    ("Diagnostic", "status servers top du check bench"),
    ("Cluster", "member leave remove transfer-leadership upgrade migrate recover resume pre-stop"),
    ("Other", "completion version"),
];

/// Commands, each with its equivalents in shells and in Redis. Without this, clap would suggest the
/// closest spelling, such as `remove` for `rm`, which removes a member rather than a key.
const SYNONYMS: [(&str, &[&str]); 5] = [
    ("delete", &["rm", "rmdir", "unlink", "unset"]),
    ("get", &["cat", "exists"]),
    ("set", &["setex", "setnx"]),
    ("list", &["keys", "scan"]),
    ("incr", &["incrby", "decr", "decrby"]),
];

const USE_ETCDCTL: &str = "etcdctl has this, and works with mökv";

/// The tips to show when a user types a command or flag that `mokv` lacks, mostly those of etcdctl.
/// Each row has three strings: the space-separated commands or flags that trigger it, the `mokv`
/// subcommands under which it applies (empty for all), and the tip. The first matching row is used.
#[rustfmt::skip]
const ETCDCTL_TIPS: &[(&str, &str, &str)] = &[
    ("list remove", "member", "`mokv servers` lists members, and `mokv leave` or `mokv remove` removes one"),
    ("promote update --learner", "member", USE_ETCDCTL),
    ("--peer-urls", "member", "give only the address: `mokv member add HOST:PORT`"),
    ("endpoint alarm", "", "`mokv status` shows the health and the alarms of all members"),
    ("move-leader", "", "use `mokv transfer-leadership`"),
    ("compact compaction", "", "the leader compacts by itself; `etcdctl compaction` also works with mökv"),
    ("defrag", "", "members defragment by themselves"),
    ("downgrade", "", "docs/upgrade.md has the steps"),
    ("make-mirror", "", "use `mokv mirror PREFIX --from SOURCE`, which also carries leases"),
    ("--keys-only", "get", "use `mokv list PREFIX --keys-only`"),
    ("--limit", "get", "use `mokv list PREFIX --limit N`"),
    ("--count-only", "get list ls", "use `mokv list PREFIX --keys-only | wc -l`"),
    ("--print-value-only", "get", "`mokv get KEY` prints only the value"),
    ("--consistency", "get", "reads are linearizable, unless you give --stale"),
    ("--rev", "get", "use --revision"),
    ("--from-key --order --sort-by --stream", "get list ls del delete", USE_ETCDCTL),
    ("--min-mod-rev --max-mod-rev --min-create-rev --max-create-rev", "get", USE_ETCDCTL),
    ("--prev-kv --ignore-lease --ignore-value --range", "put set del delete", USE_ETCDCTL),
    ("-i --interactive --progress-notify", "watch txn", USE_ETCDCTL),
    ("--cluster", "status", "`mokv status` always asks all members"),
    ("-w --write-out --hex", "", "use -o plain, -o table or -o json"),
    ("--command-timeout --dial-timeout", "", "use --timeout"),
    ("--insecure-skip-tls-verify --insecure-transport", "", "give --cacert for TLS, and --tls-server-name if the certificate lacks the host"),
    ("--keepalive-time --keepalive-timeout --discovery-srv --debug", "", USE_ETCDCTL),
    // Do not suggest just dropping the flag: as a preStop hook, a plain `mokv leave` would remove
    // the member at each restart of its pod.
    ("--if-scaled-down", "leave", "use `mokv pre-stop` as the hook of a pod"),
];

/// Replaces clap's flat list of commands by the groups in [`GROUPS`], because clap has headings
/// only for flags. `-h` omits the server's options, which would push the commands off the screen.
pub(super) fn grouped(program: Command) -> Command {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let width =
        program.get_subcommands().map(|subcommand| subcommand.get_name().len()).max().unwrap_or(0);

    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("{header}{heading} commands:{header:#}\n");
        for name in names.split(' ') {
            let command = program.find_subcommand(name).expect("a group has only commands");
            let about = command.get_about().expect("every command has a help");
            template += &format!("  {literal}{name:width$}{literal:#}  {about}");
            template
                .extend(command.get_visible_aliases().map(|alias| format!(" [alias: {alias}]")));
            template += "\n";
        }
        template += "\n";
    }

    program
        .mut_subcommands(|command| command.hide(true))
        .mut_args(|option| option.hide_short_help(true))
        .after_help(format!("{CLUSTER_HINT}\n\n{MORE_HELP_HINT}"))
        .after_long_help(format!("{CLUSTER_HINT}\n\n{}", exit::HELP))
        .override_usage("mokv [OPTIONS]\n       mokv <COMMAND>\n       mokv help <COMMAND>")
        .help_template(template + "{all-args}{after-help}")
}

/// If `error` reports `verb` as an unknown command and [`SYNONYMS`] has it, suggests the equivalent
/// command.
pub(super) fn with_synonym(mut error: clap::Error, verb: &str) -> clap::Error {
    if error.get(ContextKind::InvalidSubcommand) == Some(&ContextValue::String(verb.to_owned()))
        && let Some((name, _)) =
            SYNONYMS.iter().find(|(_, synonyms)| synonyms.contains(&&*verb.to_lowercase()))
    {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::String((*name).to_owned()));
    }
    error
}

/// If `error` is about a command or flag of etcdctl, replaces clap's spelling-based suggestion with
/// a tip.
pub(super) fn with_tip_for_etcdctl(mut error: clap::Error, words: &[OsString]) -> clap::Error {
    let is_unknown =
        matches!(error.kind(), ErrorKind::UnknownArgument | ErrorKind::InvalidSubcommand);
    let unknown = error.get(ContextKind::InvalidArg).or(error.get(ContextKind::InvalidSubcommand));
    let Some(unknown) = unknown.map(ToString::to_string) else { return error };
    if !is_unknown {
        return error;
    }

    let words = Vec::from_iter(words.iter().skip(1).filter_map(|word| word.to_str()));
    let verb = words.first().copied().unwrap_or_default();
    let has = |list: &str, word: &str| list.split(' ').any(|listed| listed == word);
    let tip_for = |word: &str| {
        let fits = |verbs: &str| verbs.is_empty() || has(verbs, verb);
        ETCDCTL_TIPS.iter().find(|(known, verbs, _)| has(known, word) && fits(verbs))
    };

    // In `mokv --endpoints X defrag`, the real problem is the unknown command `defrag`. But clap
    // reports `--endpoints` as unknown, because `mokv` and `mokv member` accept client flags only
    // with a known subcommand. In that case, look for a tip for any of the arguments, not just the
    // reported one.
    let lacks_command = verb.starts_with('-') || verb == "member";
    let row = match &*unknown {
        "--endpoints" | "--cacert" | "--cert" | "--key" | "--user" if lacks_command => {
            words.iter().find_map(|word| tip_for(word.split('=').next()?))
        }
        word => tip_for(word),
    };

    if let Some((.., tip)) = row {
        for guess in
            [ContextKind::SuggestedArg, ContextKind::SuggestedSubcommand, ContextKind::Usage]
        {
            error.remove(guess);
        }
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![(*tip).into()]));
    }
    error
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use crate::cli::{CliArgs, parse, syntax};

    fn error_for(line: &str) -> String {
        parse(syntax(), line.split(' ').map(Into::into).collect()).expect_err(line).to_string()
    }

    #[test]
    fn the_help_has_each_command_once_and_begins_with_those_for_keys() {
        for help in ["mokv -h", "mokv --help", "mokv help"].map(error_for) {
            assert!(help.contains("<COMMAND>\n\nKey commands:\n  get "), "{help}");
            for command in CliArgs::command().get_subcommands() {
                let count = help.matches(&format!("\n  {} ", command.get_name())).count();
                assert_eq!(count, usize::from(!command.is_hide_set()), "{command}");
            }
        }
        assert!(error_for("mokv help lease").contains("Commands:\n  grant "));
    }

    #[test]
    fn only_the_long_help_has_the_options_of_a_server() {
        let short = error_for("mokv -h");
        assert!(short.contains("--endpoints") && short.contains("mokv --help"), "{short}");
        assert!(!short.contains("--data-dir") && short.lines().count() <= 80, "{short}");

        for help in ["mokv --help", "mokv help", "mokv serve -h"].map(error_for) {
            assert!(help.contains("--data-dir"), "{help}");
        }
        assert!(error_for("mokv --help").contains("Exit codes:"));
    }

    #[test]
    fn a_word_of_etcdctl_gets_a_tip_instead_of_a_guess() {
        for (words, verbs, tip) in super::ETCDCTL_TIPS {
            for word in words.split(' ') {
                for verb in verbs.split(' ') {
                    let text = error_for(&format!("mokv {verb} {word}").replace("  ", " "));
                    assert!(text.contains(tip) && !text.contains("similar"), "{verb}: {text}");
                }
            }
        }
        assert!(error_for("mokv --endpoints=a:1 member list").contains("mokv servers"));
        assert!(error_for("mokv get k --write-out=json").contains("-o json"));
    }

    #[test]
    fn the_verb_of_another_program_suggests_the_command_with_its_meaning() {
        let rm = error_for("mokv rm k");
        assert!(rm.contains("'delete'") && !rm.contains("remove"), "{rm}");
        assert!(error_for("mokv KEYS *").contains("'list'"));
        assert!(error_for("mokv gett k").contains("'get'"));
        assert!(!error_for("mokv lease rm 1").contains("delete"));
    }
}
