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

Without a command, mokv starts a server with the options below, like `mokv serve`. To try a \
cluster on this machine, run `mokv dev`, and then run `mokv set greeting hello` and `mokv get \
greeting` in another terminal.";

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
    /// Start a server with etcd's flags, as when invoked as `etcd`
    #[command(disable_help_flag = true)]
    Etcd {
        /// The etcd flags; see `mokv etcd --help` or docs/reference/etcd-flags.md
        #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
        flags: Vec<OsString>,
    },
    /// Run a local cluster until Ctrl-C, or a temporary one for a command
    Dev(dev::DevArgs),
    /// Check whether a server can start on this machine
    Doctor(doctor::DoctorArgs),
    /// Print a server's effective settings and their sources
    Config(config::ConfigArgs),
    /// Print a container seccomp profile that allows io_uring
    SeccompProfile(seccomp::SeccompArgs),
    /// Print the value of a key
    Get(kv::GetArgs),
    /// Set the value of a key
    #[command(visible_alias = "put")]
    Set(kv::SetArgs),
    /// Delete keys
    #[command(visible_alias = "del")]
    Delete(kv::DeleteArgs),
    /// List keys and their values
    #[command(visible_alias = "ls")]
    List(list::ListArgs),
    /// Edit a value in a text editor
    Edit(edit::EditArgs),
    /// Increment a counter atomically
    Incr(incr::IncrArgs),
    /// Print the number of seconds until a key expires
    Ttl(lease::KeyTtlArgs),
    /// Run a transaction that compares, reads and writes keys atomically
    Txn(txn::TxnArgs),
    /// Watch keys, and print each change or run a command for it
    Watch(watch::WatchArgs),
    /// Print the version history of a key
    History(history::HistoryArgs),
    /// Write the files in a directory to keys, in one transaction
    Push(files::push::PushArgs),
    /// Write keys to files, and reload an application when they change
    Pull(files::pull::PullArgs),
    /// Manage leases, which delete their keys when they expire
    #[command(subcommand)]
    Lease(lease::LeaseSubcommand),
    /// Run a command while holding a lock
    Lock(lock::LockArgs),
    /// Campaign in a leader election, or observe it
    Elect(lock::ElectArgs),
    /// Stop the command of a `mokv lock` that was killed
    #[command(hide = true)]
    Guard,
    /// Export keys and values as JSON Lines
    Export(export::ExportArgs),
    /// Import keys and values from an export
    Import(export::ImportArgs),
    /// Continuously copy a prefix from etcd or another cluster
    Mirror(mirror::MirrorArgs),
    /// Revert keys to their state before a mistake
    Undo(undo::UndoArgs),
    /// Back up the store to a file, or restore it into a new cluster
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Maintain a continuous archive for point-in-time recovery
    #[command(subcommand)]
    Archive(commands::archive::ArchiveCommand),
    /// Migrate an etcd cluster in place: freeze it, then replace its image or binary
    #[command(subcommand)]
    Migrate(migrate::MigrateCommand),
    /// Create a new cluster from a surviving member after losing quorum
    Recover(recover::RecoverArgs),
    /// Unfence a member that was stopped by a forced recovery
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
    /// Enable or disable authentication, or apply a file of users and roles
    #[command(subcommand)]
    Auth(access::AuthCommand),
    /// Manage size quotas for key prefixes
    #[command(subcommand)]
    Quota(quota::QuotaCommand),
    /// Write and read a key through every endpoint
    Check(check::CheckArgs),
    /// Measure the throughput and latency of a mökv or etcd cluster
    Bench(bench::BenchArgs),
    /// List the members of the cluster
    Servers(members::ServersArgs),
    /// Print each member's status and check the cluster's health
    Status(status::StatusArgs),
    /// Show the busiest clients and keys, and lagging watches
    Top(top::TopArgs),
    /// Show memory usage by key prefix, largest first
    Du(du::DuArgs),
    /// Allow a new server to join a cluster that has authentication enabled
    #[command(subcommand)]
    Member(members::MemberCommand),
    /// Permanently remove a running member from its cluster
    Leave(members::LeaveArgs),
    /// Permanently remove a dead member from its cluster
    Remove(members::MemberRemoveArgs),
    /// Prepare the cluster for this pod's termination, as a preStop hook
    PreStop(pre_stop::PreStopArgs),
    /// Transfer leadership to another member
    TransferLeadership(members::TransferLeadershipArgs),
    /// Manage a cluster upgrade
    #[command(subcommand)]
    Upgrade(upgrade::UpgradeCommand),
    /// Print a completion script: source <(mokv completion bash)
    Completion {
        /// The shell to generate the script for
        shell: Shell,
    },
    /// Print the version of this binary; `mokv status` shows each member's
    Version {
        /// Also print the commit and the data formats that this binary can read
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
