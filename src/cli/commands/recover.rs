//! Recovers a cluster that has lost its majority, by forcing a new cluster from one surviving
//! member: `mokv recover`.
//!
//! The command asks the running server on this machine for a *plan*, which names the other
//! *survivors* and the *silent* members, which do not respond. After a confirmation, that server
//! restarts as the only member of a new cluster. The *bump* is the amount by which it raises the
//! revision, so that the revisions of lost writes are not reused.
//!
//! `--rejoin` is for the other survivors. It *quarantines* a member's data, which means that it
//! moves the data aside, so that the server joins the new cluster as an empty one.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;

use super::doctor::resolve_server;
use super::snapshot::BumpArgs;
use crate::cli::config::{ConfigError, ServeArgs, given_data_dir};
use crate::cli::exit::{CliError, failed, note, usage};
use crate::cli::file::with_path;
use crate::cli::input::confirm_blocking;
use crate::cli::output::{escape, print};
use crate::cli::quoting::display_name;
use crate::server::ServerSettings;
use crate::server::recovery::{
    self, RecoveredCluster, RecoveryOrder, RecoveryPlan, RecoverySession, RejoinOutcome,
};

const HELP: &str = "\
Run this command on the machine of a surviving member that is still running, as root or as the \
server's user, with the server's --data-dir or --config-file. If the missing members can be \
restarted, restart them instead, because that loses no data.

The member first queries its peers, and the command fails if any of them has a leader or a newer \
log, or if a majority is running. After you confirm, the member becomes the only member of a new \
cluster, and keeps all its data. The other survivors then stop; run `mokv recover --rejoin` on \
each of them. With TLS, that command needs the member's settings; in etcd-compatible mode, pass \
them after the word `etcd`.

See docs/lost-majority.md for the full procedure.";

/// The arguments of `mokv recover`.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP)]
pub(crate) struct RecoverArgs {
    /// Print what would happen without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation; requires --lost, because an unreachable member is not
    /// necessarily lost
    #[arg(short, long)]
    yes: bool,
    /// The permanently lost members; the list must match the unreachable members exactly
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', conflicts_with = "rejoin")]
    lost: Vec<String>,
    #[command(flatten)]
    bump: BumpArgs,
    /// Quarantine the data of a fenced or stopped member so that it can join the recovered cluster
    #[arg(long, conflicts_with = "bump_revision")]
    rejoin: bool,
    /// The word `etcd`, followed by etcd flags
    #[arg(value_name = "ETCD", trailing_var_arg = true)]
    etcd: Vec<OsString>,
    #[command(flatten)]
    serve: ServeArgs,
}

pub(crate) fn run(args: &RecoverArgs) -> Result<(), CliError> {
    let env = Vec::from_iter(std::env::vars_os());
    let settings = || {
        let settings = resolve_server(&args.serve, &args.etcd, &env)?.settings;
        if !settings.has_data_dir() {
            let advice = "data-dir is not set; give the member's --data-dir or --config-file";
            return Err(CliError::Usage(advice.to_owned()));
        }
        Ok(settings)
    };
    let given = data_dir(args)?;
    if args.rejoin {
        return rejoin(&settings()?, args.dry_run);
    }
    let dir = match given {
        Some(dir) if args.etcd.is_empty() => dir,
        _ => settings()?.data_dir,
    };

    let lost = BTreeSet::from_iter(
        args.lost.iter().map(|name| name.trim().to_owned()).filter(|name| !name.is_empty()),
    );
    if args.yes && lost.is_empty() && !args.dry_run {
        return Err(usage!("--yes needs --lost NAME,...; --dry-run names the silent members"));
    }

    let dir_error = |error| with_path(&dir, error);
    let session = RecoverySession::open(&dir).map_err(dir_error)?;
    note!("asking the other members");
    let plan = session.plan().map_err(|error| failed!("nothing was changed: {error}"))?;
    print(describe(&plan, args.bump.min_bump()).as_bytes())?;
    if !lost.is_empty() && lost != plan.silent {
        let silent = join_names(&plan.silent);
        return Err(failed!(
            "nothing was changed: --lost must name exactly the silent members, {silent}"
        ));
    }

    if args.dry_run {
        return Ok(());
    } else if !args.yes {
        confirm_blocking("Are the silent members lost for good?")?;
    }

    note!("restarting the member in a new cluster");
    note!("once it has restarted, ending this command no longer cancels the recovery");
    let outcome = session
        .execute(RecoveryOrder { log: plan.log, bump: args.bump.min_bump() })
        .map_err(dir_error)?;
    print(next_steps(&plan, outcome).as_bytes())
}

/// Returns the data directory, if an option or the config file gives it.
fn data_dir(args: &RecoverArgs) -> Result<Option<PathBuf>, CliError> {
    given_data_dir(&args.serve).map_err(|error| match error {
        ConfigError::UnknownKey { .. } => usage!("{error}\nIf this is a config file of etcd, run: mokv recover [OPTIONS] etcd --config-file=FILE"),
        _ => error.into(),
    })
}

/// Returns the text that the operator reads before confirming that one surviving member becomes a
/// new cluster. It names the reachable and unreachable members, and the writes that will be lost.
/// `bump` is the minimum amount by which the store's revision will be raised so that no revision is
/// reused, or 0 to leave it.
fn describe(plan: &RecoveryPlan, bump: u64) -> String {
    let RecoveryPlan { name, log, revision, survivors, silent } = plan;
    let revision = revision.map_or("unknown".to_owned(), |revision| revision.to_string());
    let revisions = match bump {
        0 => "New writes will reuse the revisions of lost ones.",
        _ => "The revision will rise above the lost ones, and watchers must list their keys again.",
    };

    format!(
        "this member:      {name}, whose log ends in term {}, at index {}\n\
         its revision:     {revision}\n\
         other survivors:  {}\n\
         silent members:   {}\n\n\
         {name} will be the only member of a new cluster, without the writes that only the silent members have.\n\
         {revisions}\n\
         If the silent members still run, they will be stopped when they reach it, and lose their later writes.\n",
        log.end.term,
        log.end.index,
        join_names(survivors),
        join_names(silent),
        name = escape(name.as_bytes()),
    )
}

/// Returns the instructions for adding the other members to the recovered cluster.
fn next_steps(
    plan: &RecoveryPlan,
    RecoveredCluster { revision, is_managed }: RecoveredCluster,
) -> String {
    let name = escape(plan.name.as_bytes());
    let mut text = format!(
        "\n{name} leads a new cluster, at revision {revision}. Keep it running, and add the other members:\n"
    );
    if is_managed {
        text += "- run `etcdctl member add NAME --peer-urls=URL` for each\n";
    }
    if !plan.survivors.is_empty() {
        let survivors = join_names(&plan.survivors);
        text += &format!(
            "- run `mokv recover --rejoin` on {survivors}, each with its --config-file or --data-dir; with the Helm chart, delete their claims and pods\n"
        );
    }
    text + &format!(
        "- start empty servers in place of {}, with {name} among their seeds\n",
        join_names(&plan.silent)
    )
}

/// Moves a member's old data aside, so that it joins the recovered cluster at its next start, and
/// prints what to do next.
fn rejoin(settings: &ServerSettings, is_dry_run: bool) -> Result<(), CliError> {
    let RejoinOutcome { seed, quarantine, is_managed } = recovery::rejoin(settings, is_dry_run)
        .map_err(|error| with_path(&settings.data_dir, error))?;
    let seed = seed.map(|addr| escape(addr.as_bytes()).into_owned());

    let mut text = match (quarantine, &seed) {
        (Some(quarantine), _) => format!(
            "The old data is quarantined in {}. It may have writes that the new cluster lacks.\n",
            display_name(&quarantine)
        ),
        (None, Some(seed)) => {
            return print(
                format!("The old data would be quarantined, to join the cluster of {seed}.\n")
                    .as_bytes(),
            );
        }
        (None, None) => "The old data is quarantined already.\n".to_owned(),
    };
    if is_managed {
        text += "Run `etcdctl member add NAME --peer-urls=URL` for this member.\n";
    }
    let example = seed.map_or_default(|seed| format!(", such as {seed},"));
    text += &format!(
        "At its next start, the server joins the new cluster. One of its members{example} must be among the seeds.\n"
    );
    print(text.as_bytes())
}

/// Joins `names` with commas, the format that `--lost` accepts.
fn join_names(names: &BTreeSet<String>) -> String {
    if names.is_empty() {
        return "none".to_owned();
    }
    Vec::from_iter(names.iter().map(|name| escape(name.as_bytes()))).join(",")
}
