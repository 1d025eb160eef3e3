//! Defines the options of `mokv undo`, and derives from them the range of revisions to undo.
//!
//! The range begins after the *base* revision, to which the keys return, and ends with `until`, if
//! that is given. The *policy* says whether keys that would be skipped by default are reverted too.

use clap::ArgGroup;

use crate::backup::undo::{UndoPolicy, UndoRange};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, usage};
use crate::cli::history_source::PointInTimeSourceArgs;
use crate::cli::input::point_in_time::{self, RestorePoint};
use crate::cli::output::OutputFormat;
use crate::cli::quoting::SuggestedCommand;

const HELP: &str = "\
Specify the changes to revert in one of these ways:

  mokv undo --revision 812                       all changes made in revision 812
  mokv undo --prefix app/ --to 800               keys that existed at 800 and are now missing
  mokv undo --prefix app/ --to 800 --until 812   puts and deletes between the two revisions
  mokv undo --prefix app/ --from monday.mokv     keys in the backup that are now missing

Prints the changes and asks for confirmation before writing. Keys that were modified after the \
mistake, or whose lease no longer exists, are listed and skipped; the command then writes the \
other keys and exits with 1.

An undo of up to about 900 keys and 1.5 MiB uses one transaction, and a larger one uses several; \
after a failure, run it again. An undo of more than 128 keys also uses several transactions if \
other clients keep writing to the same range. If a quota rejects the undo, deletes and smaller \
values are applied first.

Output, one line per key:
  plain  create, update, delete or skip, KEY, and the start of the value or the reason (the default)
  table  ACTION, KEY, DETAIL
  json   {\"action\", \"key\", \"value\", \"encoding\", \"revision\"} of the old version, plus \"reason\" for skip

With --list, one line per revision: REVISION, PUTS, DELETES and the first KEY.";

/// Undoes a mistake.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
#[command(group = ArgGroup::new("mistake").args(["revision", "to", "from", "list"]).required(true).multiple(true))]
#[command(group = ArgGroup::new("scope").args(["revision", "prefix", "all", "list"]).required(true).multiple(true))]
pub(crate) struct UndoArgs {
    /// Include only keys with this prefix
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// Include all keys in the cluster
    #[arg(long, conflicts_with = "prefix")]
    all: bool,
    /// Revert the changes of this revision
    #[arg(long, value_name = "N", conflicts_with_all = ["to", "until"])]
    #[arg(value_parser = clap::value_parser!(u64).range(2..=i64::MAX as u64))]
    pub(super) revision: Option<u64>,
    /// Revert the keys to this revision or, with an archive, this time: 2026-12-27 14:05, 20m ago
    #[arg(long, value_name = "TIME|REVISION", value_parser = point_in_time::parse)]
    to: Option<RestorePoint>,
    /// The last revision or time to revert; without it, only missing keys are recreated
    #[arg(long, value_name = "TIME|REVISION", value_parser = point_in_time::parse)]
    until: Option<RestorePoint>,
    #[command(flatten)]
    pub(super) state: PointInTimeSourceArgs,
    #[command(flatten)]
    exceptions: UndoPolicyArgs,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub(super) yes: bool,
    /// Print the changes without applying them
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Only list the revisions in the cluster's history that changed the keys
    #[arg(long, conflicts_with_all = ["revision", "to", "until", "from", "yes"])]
    pub(super) list: bool,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

// The flags that make an undo also revert the keys that it would skip by default.
#[derive(Debug, clap::Args)]
struct UndoPolicyArgs {
    /// Also revert keys that were modified after the mistake
    #[arg(long)]
    overwrite: bool,
    /// Also revert keys whose lease has expired or was revoked; these keys then never expire
    #[arg(long)]
    drop_ended_leases: bool,
}

impl UndoArgs {
    /// Rejects an empty `--prefix`. It usually comes from an unset shell variable, and the undo
    /// would revert the keys of all programs.
    pub(super) fn check_prefix(&self) -> Result<(), CliError> {
        if self.list || self.prefix.as_deref() != Some("") {
            return Ok(());
        }

        let mut command =
            self.client.advice("undo").flag("all").number_if("revision", self.revision);
        for (name, given) in [("to", self.to), ("until", self.until)] {
            match given {
                Some(RestorePoint::Revision(revision)) => command = command.number(name, revision),
                Some(RestorePoint::Time(unix_ms)) => {
                    command = command.option(name, point_in_time::rfc_3339(unix_ms))
                }
                None => {}
            }
        }
        let command = self
            .with_flags(command.number_if("timeline", self.state.source.timeline), self.policy());

        // Do not repeat the value of `--from`: it has not been validated yet, and a URL may contain
        // a password.
        let source = if self.state.source.from.is_some() { " with the same --from" } else { "" };
        let error = usage!("the prefix is empty; nothing was written");
        Err(error.with_remedy(format!("for all keys, run `{command}`{source}")))
    }

    /// Returns a command line that repeats this undo with `policy`, for a message. It names the
    /// range by revisions, and omits `--yes`, so it asks before it writes.
    pub(super) fn command(&self, range: UndoRange, policy: UndoPolicy) -> SuggestedCommand {
        let mut undo = with_range_flags(self.client.advice("undo"), range);
        undo = match &self.prefix {
            Some(prefix) => undo.option("prefix", prefix),
            None => undo.flag_if(self.all, "all"),
        };
        if let Some(from) = &self.state.source.from {
            let absolute = std::path::absolute(from).ok().filter(|path| path.exists());
            undo = undo.option("from", absolute.as_ref().unwrap_or(from));
        }
        self.with_flags(undo, policy)
    }

    fn with_flags(&self, undo: SuggestedCommand, policy: UndoPolicy) -> SuggestedCommand {
        undo.flag_if(self.state.cross_seams, "cross-seams")
            .flag_if(self.state.source.skip_hash_check, "skip-hash-check")
            .flag_if(policy.overwrite, "overwrite")
            .flag_if(policy.drop_ended_leases, "drop-ended-leases")
            .flag_if(self.dry_run, "dry-run")
    }

    pub(super) fn policy(&self) -> UndoPolicy {
        let UndoPolicyArgs { overwrite, drop_ended_leases } = self.exceptions;
        UndoPolicy { overwrite, drop_ended_leases }
    }

    pub(super) fn prefix(&self) -> &[u8] {
        self.prefix.as_deref().unwrap_or_default().as_bytes()
    }

    /// Returns the range of revisions to undo. It begins after `default_base` if no option names
    /// its start. `resolve` converts a time or a revision into a revision; it is called for the
    /// start of the range first, and then for its end, if there is one.
    pub(super) fn undo_range(
        &self,
        default_base: Option<u64>,
        mut resolve: impl FnMut(RestorePoint) -> Result<u64, CliError>,
    ) -> Result<UndoRange, CliError> {
        let base =
            self.revision.map(|revision| revision - 1).map(RestorePoint::Revision).or(self.to);
        let base = base.or(default_base.map(RestorePoint::Revision));
        let missing = || usage!("an archive has many moments; give --to or --revision");
        let base = resolve(base.ok_or_else(missing)?)?;
        let until =
            self.revision.map(RestorePoint::Revision).or(self.until).map(resolve).transpose()?;
        if let Some(until) = until
            && until < base
        {
            return Err(usage!(
                "--until is revision {until}, which is before {base}; give a later one"
            ));
        }
        Ok(UndoRange { base, until, timeline: None })
    }

    pub(super) fn format(&self) -> OutputFormat {
        self.client.output.unwrap_or(OutputFormat::Plain)
    }
}

/// Adds the flags that name `range` by its revisions. A relative time such as `20m ago` would mean
/// another range when the command is run later.
pub(in crate::cli::commands) fn with_range_flags(
    undo: SuggestedCommand,
    range: UndoRange,
) -> SuggestedCommand {
    let undo = match range.until {
        Some(until) if until == range.base + 1 => undo.number("revision", until),
        until => undo.number("to", range.base).number_if("until", until),
    };
    undo.number_if("timeline", range.timeline)
}
