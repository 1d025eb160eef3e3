//! Parses the command line and runs the command.
//!
//! ```text
//!   mokv [serve]             runs a server                          serve.rs
//!   mokv etcd                runs a server with etcd's flags        etcd.rs
//!   mokv doctor              checks whether a server can start      doctor.rs
//!   mokv dev                 runs a local cluster                   dev/
//!   mokv get|set|delete      reads or writes keys                   kv.rs
//!   mokv txn                 runs a transaction                     txn.rs
//!   mokv incr|edit           changes a value in place               incr.rs, edit.rs
//!   mokv list|export|import  reads or writes many keys              list.rs, export/
//!   mokv push|pull           syncs keys with files                  files/
//!   mokv history             prints the versions of a key           history.rs
//!   mokv undo                reverts unwanted writes                undo/
//!   mokv watch|lease|ttl     watches keys, or manages their expiry  watch/, lease.rs
//!   mokv lock|elect          runs a command under a lock            lock.rs
//!   mokv status              checks the health of a cluster         status.rs
//!   mokv servers|leave|...   lists or changes the members           members.rs
//!   mokv top|du              shows what causes load or uses memory  top.rs, du.rs
//!   mokv snapshot            saves and restores backups             snapshot/
//!   mokv archive             writes and reads a continuous archive  archive.rs
//!   mokv mirror              replicates keys from another cluster   mirror/
//!   mokv migrate             prepares etcd for in-place migration   migrate/
//!   mokv recover             recovers from the loss of a majority   recover.rs
//!   mokv resume              unfences a member after a recovery     resume.rs
//!   mokv upgrade finish      finalizes an upgrade                   upgrade.rs
//!   mokv tls                 issues certificates                    tls.rs
//!   mokv user|role|auth      manages access control                 access/
//!   mokv quota               limits the size of key prefixes        quota.rs
//!   mokv check               tests each endpoint with a write       check.rs
//!   mokv bench               benchmarks a cluster                   bench/
//!   mokv seccomp-profile     prints a profile for containers        seccomp.rs
//!   mokv pre-stop            is the preStop hook of a pod           pre_stop.rs
//! ```
//!
//! These files are in `commands/`. The code that they share is next to that folder:
//!
//! ```text
//!   config/             resolves the settings of a server
//!   client/             connects to a cluster with the options of a client
//!   input/              parses arguments, environment variables and stdin
//!   output.rs           prints results and progress bars
//!   quoting.rs          quotes user input in messages
//!   bulk/               writes many keys in concurrent transactions
//!   leases.rs           looks up the remaining time of leases
//!   file/               replaces large output files atomically
//!   compression.rs      recognizes compressed input files, and decompresses gzip
//!   backup_input.rs     opens and verifies the backup that a command reads
//!   history_source.rs   opens the cluster, backup or archive that has old versions of keys
//!   archive/            reads and writes archives in buckets and directories
//!   https.rs            builds HTTPS clients
//!   kubernetes.rs       reads the StatefulSet of this pod
//!   process/            handles signals, and supervises child processes
//! ```
//!
//! `help.rs` groups the commands in `--help`, and `manual.rs` generates the reference tables.
//!
//! Verbs and flags follow etcdctl where it has them. Results go to stdout. Everything else goes to
//! stderr, one line per error. `exit.rs` defines the exit codes.

mod archive;
mod backup_input;
mod bulk;
mod client;
mod commands;
mod compression;
mod config;
mod exit;
mod file;
mod help;
pub(super) mod history_source;
mod https;
mod input;
pub(super) mod kubernetes;
mod leases;
#[cfg(test)]
mod manual;
mod output;
mod process;
mod quoting;

use std::ffi::OsString;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use tracing::Level;

#[cfg(feature = "fuzz")]
pub use commands::access::check as check_auth_file;
#[cfg(feature = "fuzz")]
pub use commands::export::format::ImportReader as ImportedPairs;
pub use exit::CliExitCode;
#[cfg(feature = "fuzz")]
pub use {commands::txn::parse as parse_txn, config::etcd::check as check_etcd_flags};

use crate::server::journal;
use commands::{
    access, bench, check, dev, doctor, du, edit, etcd, export, files, history, incr, kv, lease,
    list, lock, members, migrate, mirror, pre_stop, quota, recover, resume, seccomp, serve,
    snapshot, status, tls, top, txn, undo, upgrade, watch,
};
use input::arguments::{self, CommandLineSyntax};
use output::print;
use process::{job, signals};

const ABOUT: &str = "A replicated in-memory key-value store";

const LONG_ABOUT: &str = "\
A replicated in-memory key-value store.

Without a command, mokv starts a server with the options below, like `mokv serve`. \
To see a cluster at work on this machine, run `mokv dev`, and then, in another terminal, \
`mokv set greeting hello` and `mokv get greeting`.";

/// The arguments of the program.
#[derive(Debug, Parser)]
#[command(name = "mokv", version, about = ABOUT, long_about = LONG_ABOUT)]
#[command(args_conflicts_with_subcommands = true)]
struct CliArgs {
    #[command(subcommand)]
    command: Option<CliCommand>,
    #[command(flatten)]
    serve: config::ServeArgs,
}

#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Start a server
    Serve(config::ServeArgs),
    /// Start a server with etcd's flags, as when named `etcd`
    #[command(disable_help_flag = true)]
    Etcd {
        /// The flags; `mokv etcd --help` and docs/reference/etcd-flags.md list them
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        flags: Vec<OsString>,
    },
    /// Run a local cluster until Ctrl-C, or a throw-away one for a command
    Dev(dev::DevArgs),
    /// Check whether a server can start on this machine
    Doctor(doctor::DoctorArgs),
    /// Print the settings that a server would have, and their sources
    Config(config::ConfigArgs),
    /// Print a seccomp profile for containers that allows io_uring
    SeccompProfile(seccomp::SeccompArgs),
    /// Print the value of a key
    Get(kv::GetArgs),
    /// Set the value of a key
    #[command(visible_alias = "put")]
    Set(kv::SetArgs),
    /// Remove keys and their values
    #[command(visible_alias = "del")]
    Delete(kv::DeleteArgs),
    /// Print keys and their values
    #[command(visible_alias = "ls")]
    List(list::ListArgs),
    /// Change a value in an editor
    Edit(edit::EditArgs),
    /// Add to a counter atomically
    Incr(incr::IncrArgs),
    /// Print the seconds until a key expires
    Ttl(lease::KeyTtlArgs),
    /// Compare keys, and atomically write, read or remove others
    Txn(txn::TxnArgs),
    /// Print the changes of keys, or run a command for each
    Watch(watch::WatchArgs),
    /// Print the versions of a key
    History(history::HistoryArgs),
    /// Write the files of a directory to keys, in one transaction
    Push(files::push::PushArgs),
    /// Write keys as files, and reload a program when they change
    Pull(files::pull::PullArgs),
    /// Manage leases, which remove their keys when they expire
    #[command(subcommand)]
    Lease(lease::LeaseSubcommand),
    /// Run a command while holding a lock
    Lock(lock::LockArgs),
    /// Become the leader of an election, or observe it
    Elect(lock::ElectArgs),
    /// Stop the command of a `mokv lock` that was killed
    #[command(hide = true)]
    Guard,
    /// Write keys and values as JSON Lines
    Export(export::ExportArgs),
    /// Set the keys and values of an export
    Import(export::ImportArgs),
    /// Copy a prefix from etcd or another cluster, and follow it
    Mirror(mirror::MirrorArgs),
    /// Put keys back to what they were before a mistake
    Undo(undo::UndoArgs),
    /// Save the store to a file, or restore it in a new cluster
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Keep a continuous archive for point-in-time recovery
    #[command(subcommand)]
    Archive(commands::archive::ArchiveCommand),
    /// Migrate an etcd cluster in place: freeze it, then replace its image or binary
    #[command(subcommand)]
    Migrate(migrate::MigrateCommand),
    /// Make a new cluster of a survivor, after the loss of a majority
    Recover(recover::RecoverArgs),
    /// Unfence a member that a forced recovery has stopped
    Resume(resume::ResumeArgs),
    /// Create and renew certificates
    #[command(subcommand)]
    Tls(tls::TlsCommand),
    /// Manage users
    #[command(subcommand)]
    User(access::UserCommand),
    /// Manage roles and their permissions
    #[command(subcommand)]
    Role(access::RoleCommand),
    /// Turn access control on or off, or apply a file of users and roles
    #[command(subcommand)]
    Auth(access::AuthCommand),
    /// Limit how much the keys with a prefix may take
    #[command(subcommand)]
    Quota(quota::QuotaCommand),
    /// Write and read a key through every endpoint
    Check(check::CheckArgs),
    /// Measure the throughput and latency of a cluster of mökv or etcd
    Bench(bench::BenchArgs),
    /// Print the members of the cluster
    Servers(members::ServersArgs),
    /// Print each member's status, and check the cluster's health
    Status(status::StatusArgs),
    /// Show the busiest clients and keys, and lagging watches
    Top(top::TopArgs),
    /// Show which keys take the memory, largest first
    Du(du::DuArgs),
    /// Let a new server join a cluster that has access control
    #[command(subcommand)]
    Member(members::MemberCommand),
    /// Remove one member from its cluster for good
    Leave(members::LeaveArgs),
    /// Remove a dead member from its cluster for good
    Remove(members::MemberRemoveArgs),
    /// Prepare the cluster for the end of this pod; for its preStop hook
    PreStop(pre_stop::PreStopArgs),
    /// Transfer leadership to another member
    TransferLeadership(members::TransferLeadershipArgs),
    /// Manage an upgrade of the cluster
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Print a completion script: source <(mokv completion bash)
    Completion {
        /// The shell
        shell: Shell,
    },
    /// Print this program's version; `mokv status` has each member's
    Version {
        /// Also print the commit, and the data formats that this program reads
        #[arg(short, long)]
        verbose: bool,
    },
}

impl CliCommand {
    /// Returns whether the command's calls need the role root, so that a permission error should
    /// advise that role.
    fn needs_root(&self) -> bool {
        matches!(
            self,
            Self::Snapshot(_)
                | Self::Archive(_)
                | Self::Migrate(_)
                | Self::Top(_)
                | Self::User(_)
                | Self::Role(_)
                | Self::Auth(_)
                | Self::Quota(_)
                | Self::Member(_)
                | Self::Leave(_)
                | Self::Remove(_)
                | Self::PreStop(_)
                | Self::TransferLeadership(_)
                | Self::Upgrade(_)
        )
    }
}

/// Runs the program with the arguments of this process.
pub fn main() -> CliExitCode {
    let words: Vec<OsString> = std::env::args_os().collect();
    let syntax = syntax();
    if std::env::var_os(input::environment::VERBATIM_ENV)
        .is_none_or(|value| value.is_empty() || value == "0")
        && let Err(problem) = arguments::check_dashes(&syntax, &words)
    {
        return CliExitCode::report(Err(exit::CliError::Usage(problem)));
    }

    if let Some(flags) = etcd::etcd_arguments(&words) {
        return CliExitCode::report(etcd::run(flags));
    }

    if let Err(problem) = arguments::check_passwords(&syntax, &words) {
        return CliExitCode::report(Err(exit::CliError::Usage(problem)));
    }

    match parse(syntax, words) {
        Ok(cli) if cli.command.as_ref().is_some_and(CliCommand::needs_root) => {
            CliExitCode::report(run(cli).map_err(exit::CliError::with_root_advice))
        }
        Ok(cli) => CliExitCode::report(run(cli)),
        Err(error) if error.use_stderr() && journal::has_stderr() => {
            exit::print_stderr_at(Level::ERROR, error.to_string().trim_end());
            CliExitCode::Usage
        }
        Err(error) => {
            let exit = if error.use_stderr() { CliExitCode::Usage } else { CliExitCode::Success };
            match error.print() {
                Ok(()) => exit,
                Err(source) => CliExitCode::report(Err(exit::CliError::stdout(source))),
            }
        }
    }
}

/// Parses the command line. Adds tips to clap's errors, and removes passwords from them.
fn parse(mut syntax: CommandLineSyntax, words: Vec<OsString>) -> Result<CliArgs, clap::Error> {
    let words = arguments::move_client_flags(&syntax, words);
    let matches = syntax.program.try_get_matches_from_mut(&words).or_else(|error| {
        syntax.program.try_get_matches_from(doctor::insert_etcd_word(&words).ok_or(error)?)
    });
    let verb = words.get(1).and_then(|word| word.to_str()).unwrap_or_default();
    let matches = matches.map_err(|error| help::with_synonym(error, verb));
    let matches = matches.map_err(|error| help::with_tip_for_etcdctl(error, &words));
    let matches = matches.map_err(|error| arguments::redact_arguments(error, &words))?;

    let mut cli = CliArgs::from_arg_matches(&matches)?;
    if let Some(CliCommand::Set(args)) = &mut cli.command {
        args.is_value_literal = arguments::ends_with_literal(&words);
    }
    Ok(cli)
}

fn syntax() -> CommandLineSyntax {
    CommandLineSyntax {
        program: arguments::without_empty_variables(help::grouped(CliArgs::command())),
        client: client::ClientArgs::augment_args(clap::Command::new("client")),
    }
}

fn run(cli: CliArgs) -> Result<(), exit::CliError> {
    use CliCommand::{Etcd, SeccompProfile, Serve};
    // A server and `seccomp-profile` install their own signal handlers.
    if !matches!(cli.command, None | Some(Serve(_) | Etcd { .. } | SeccompProfile(_))) {
        signals::exit_on_signals_if_pid_1()?;
    }

    match cli.command {
        None => serve::run(cli.serve),
        Some(CliCommand::Serve(args)) => serve::run(args),
        Some(CliCommand::Etcd { flags }) => etcd::run(&flags),
        Some(CliCommand::Dev(args)) => dev::run(args),
        Some(CliCommand::Doctor(args)) => doctor::run(args),
        Some(CliCommand::Config(args)) => config::print(&args),
        Some(CliCommand::SeccompProfile(args)) => seccomp::run(args),
        Some(CliCommand::Get(args)) => kv::get(args),
        Some(CliCommand::Set(args)) => kv::set(args),
        Some(CliCommand::Delete(args)) => kv::delete(args),
        Some(CliCommand::List(args)) => list::run(args),
        Some(CliCommand::Edit(args)) => edit::run(&args),
        Some(CliCommand::Incr(args)) => incr::run(&args),
        Some(CliCommand::Ttl(args)) => lease::ttl_of_key(args),
        Some(CliCommand::Export(args)) => export::export(&args),
        Some(CliCommand::Import(args)) => export::import(&args),
        Some(CliCommand::Mirror(args)) => mirror::run(&args),
        Some(CliCommand::Undo(args)) => undo::run(&args),
        Some(CliCommand::Txn(args)) => txn::txn(&args),
        Some(CliCommand::Watch(args)) => watch::run(args),
        Some(CliCommand::History(args)) => history::run(args),
        Some(CliCommand::Push(args)) => files::push::run(&args),
        Some(CliCommand::Pull(args)) => files::pull::run(&args),
        Some(CliCommand::Lease(command)) => lease::run(&command),
        Some(CliCommand::Lock(args)) => lock::lock(&args),
        Some(CliCommand::Elect(args)) => lock::elect(&args),
        Some(CliCommand::Guard) => job::guard(),
        Some(CliCommand::Snapshot(command)) => snapshot::run(command),
        Some(CliCommand::Archive(command)) => commands::archive::run(&command),
        Some(CliCommand::Migrate(command)) => migrate::run(&command),
        Some(CliCommand::Recover(args)) => recover::run(&args),
        Some(CliCommand::Resume(args)) => resume::run(&args),
        Some(CliCommand::Tls(command)) => tls::run(&command),
        Some(CliCommand::User(command)) => access::user(command),
        Some(CliCommand::Role(command)) => access::role(command),
        Some(CliCommand::Auth(command)) => access::auth(&command),
        Some(CliCommand::Quota(command)) => commands::quota::run(&command),
        Some(CliCommand::Check(args)) => check::run(args),
        Some(CliCommand::Bench(args)) => bench::run(&args),
        Some(CliCommand::Servers(args)) => members::servers(args),
        Some(CliCommand::Status(args)) => status::run(args),
        Some(CliCommand::Top(args)) => top::run(args),
        Some(CliCommand::Du(args)) => du::run(args),
        Some(CliCommand::Member(command)) => members::member(command),
        Some(CliCommand::Leave(args)) => members::leave(args),
        Some(CliCommand::Remove(args)) => members::remove(args),
        Some(CliCommand::PreStop(args)) => pre_stop::run(args),
        Some(CliCommand::TransferLeadership(args)) => members::transfer_leadership(args),
        Some(CliCommand::Upgrade(command)) => upgrade::run(&command),
        Some(CliCommand::Completion { shell }) => completion(shell),
        Some(CliCommand::Version { verbose }) => version(verbose),
    }
}

fn version(is_verbose: bool) -> Result<(), exit::CliError> {
    let mut text = CliArgs::command().render_version();
    if is_verbose {
        text += concat!("commit: ", env!("COMMIT"), "\n");
        for (name, first, last) in crate::server::preflight::known_formats() {
            text += &format!("{name} formats: {first} to {last}\n");
        }
    }
    print(text.as_bytes())
}

fn completion(shell: Shell) -> Result<(), exit::CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut CliArgs::command(), "mokv", &mut script);
    print(&script)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn parse(line: &str) -> Result<CliArgs, clap::Error> {
        CliArgs::try_parse_from(line.split(' '))
    }

    #[test]
    fn the_definition_of_the_arguments_is_valid() {
        CliArgs::command().debug_assert();
    }

    #[test]
    fn without_a_command_mokv_starts_a_server() {
        for line in ["mokv", "mokv --config-file=x.yaml", "mokv --rpc-port 8410 --bootstrap"] {
            assert!(parse(line).expect(line).command.is_none());
        }
        let serve = parse("mokv serve --data-dir d --start-join-addrs a:1,b:2").expect("valid");
        assert_matches!(serve.command, Some(CliCommand::Serve(_)));
    }

    #[test]
    fn server_options_before_another_command_are_rejected() {
        assert!(parse("mokv --data-dir d get k").is_err());
    }

    #[test]
    fn the_verbs_of_other_stores_are_known() {
        for line in ["mokv put k v", "mokv del k l", "mokv ls", "mokv version"] {
            parse(line).expect(line);
        }
    }

    #[test]
    fn an_error_suggests_the_right_name_for_a_mistyped_flag_or_command() {
        let flag = parse("mokv --data-dri d").expect_err("no such flag").to_string();
        assert!(flag.contains("--data-dir"), "{flag}");
        let command = parse("mokv gett k").expect_err("no such command").to_string();
        assert!(command.contains("get"), "{command}");
    }

    #[test]
    fn values_may_be_negative_numbers_and_anything_after_two_dashes() {
        for line in ["mokv set k -5", "mokv set k -- --flag", "mokv set k -", "mokv set k"] {
            assert_matches!(parse(line).expect(line).command, Some(CliCommand::Set(_)));
        }
    }
}
