//! Prepares an etcd cluster for a migration in place: `mokv migrate check`, `freeze` and `thaw`.
//!
//! ```text
//!   check    find the members ─► scan a snapshot
//!   freeze   find the members ─► scan a snapshot ─► raise the alarm ──► flush each database
//!   thaw     find the members ────────────────────► disarm the alarm ─► flush each database
//! ```
//!
//! In a migration in place, mökv starts on the data directories of etcd's members. A *freeze* is a
//! `CORRUPT` alarm for a reserved member id, which makes etcd reject all writes. To *flush* is to
//! make a member write its committed entries to its database file. The alarm is the only state of a
//! migration, so each command can safely be repeated. A mökv server imports an etcd database that
//! has the alarm (`backup/etcd/frozen.rs`).

mod blockers;
mod members;

use std::fs::File;
use std::io::{self, IsTerminal, Write};

use clap::Subcommand;
use mokv_client::etcdserverpb::alarm_request::AlarmAction;
use mokv_client::etcdserverpb::{AlarmRequest, AlarmType};
use mokv_client::{Client, Error};
use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::backup::{
    self, BackupFormat, EtcdContents, EtcdHashCheck, FREEZE_MEMBER_ID, RestoreTarget,
    StoredCluster, VerifiedBackup,
};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed, note, print_stderr, warning};
use crate::cli::file::{PacedFile, in_temporary_directory};
use crate::cli::input::confirm;
use crate::cli::output::{OutputFormat, escape, print_rows, progress};
use crate::server::memory_limit_bytes;
use members::{EtcdCluster, EtcdClusterMember, EtcdMemberState};

const FREEZE_EFFECT_MESSAGE: &str = "\
A frozen etcd refuses puts, deletes, lease grants and compactions, expires no lease, and fails /health and /readyz.
Reads, watches and lease renewals continue. Pause all tools that change members, users or roles, or disarm alarms.";
const AFTER_CHECK_MESSAGE: &str = "\
No obstacle found. This check sees neither etcd's flags nor the certificates of its clients.
Next: run `mokv doctor etcd FLAGS` on each member; only the ports in use and the unfrozen directory may fail.";
const AFTER_FREEZE_MESSAGE: &str = "\
Next: replace etcd's image or binary with mokv's on all members at once. Keep their flags and data directories.
For kubeadm or a StatefulSet, follow docs/migrate.md.
Writes resume when a majority runs mokv.";

/// The commands for a migration from etcd.
#[derive(Debug, Subcommand)]
pub(crate) enum MigrateCommand {
    /// Check that an etcd cluster's members and data can be migrated, without changing anything
    Check(ClientArgs),
    /// Run the check, then stop all writes to etcd so that mokv can start on its data directories
    Freeze {
        /// Do not ask for confirmation on a terminal
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Abort a migration, so that etcd accepts writes again
    Thaw(ClientArgs),
}

/// The result of a `migrate` command. It is printed together with the list of members.
#[derive(Serialize)]
struct MigrationReport {
    frozen: bool,
    revision: u64,
    #[serde(flatten)]
    data: Option<MigrationSizing>,
}

/// The contents of etcd's snapshot, and the memory that mökv needs for them.
#[derive(Serialize)]
struct MigrationSizing {
    #[serde(flatten)]
    contents: EtcdContents,
    /// The memory that the existing keys need. A member with a lower memory limit rejects the
    /// import.
    min_memory_bytes: usize,
    /// A memory limit that also leaves space for new keys and history.
    recommended_memory_bytes: usize,
}

pub(crate) fn run(command: &MigrateCommand) -> Result<(), CliError> {
    use MigrateCommand::{Check, Freeze, Thaw};
    let (Check(args) | Freeze { client: args, .. } | Thaw(args)) = command;
    args.run_with_connector(async |_, connector| {
        let mut cluster = EtcdCluster::find(&connector, args.endpoints()).await?;
        let report = match command {
            Check(_) => check(&cluster, args).await?,
            Freeze { yes, .. } => freeze(&mut cluster, args, *yes).await?,
            Thaw(_) => thaw(&mut cluster, args).await?,
        };
        print(&cluster, &report, args)
    })
}

/// Downloads and scans a snapshot, and fails if anything blocks the migration.
async fn check(cluster: &EtcdCluster, args: &ClientArgs) -> Result<MigrationReport, CliError> {
    let file = download(&cluster.quorum_client()?).await?;
    for problem in cluster.members.iter().filter_map(EtcdClusterMember::problem) {
        warning!("{problem}");
    }
    if let Some(text) = v2_warning(cluster, args).await {
        warning!("{text}");
    }

    // Scan on a blocking thread, so that the runtime can keep responding to the connections'
    // keepalive pings.
    let scan = spawn_blocking(move || -> Result<_, backup::BackupError> {
        let stored = StoredCluster::read(&file)?;
        Ok((
            stored,
            VerifiedBackup::open(file, EtcdHashCheck::Require, memory_limit_bytes(0), &progress())?,
        ))
    });
    let (stored, mut backup) = (scan.await.expect("a scan does not panic"))
        .map_err(|error| failed!("etcd's snapshot: {error}"))?;
    backup.warnings.drain(..).for_each(|text| warning!("{text}"));

    let listed = Vec::from_iter(cluster.members.iter().map(|member| member.listed.clone()));
    let mut blockers = blockers::find(&listed, &stored, args);
    blockers.extend(
        backup
            .plan(&RestoreTarget::unlimited(BackupFormat::Mokv))
            .err()
            .map(|error| error.to_string()),
    );
    if !blockers.is_empty() {
        blockers.iter().for_each(|blocker| note!("{blocker}"));
        return Err(failed!("etcd cannot be migrated yet; nothing was changed"));
    }

    let min_memory_bytes = backup.min_memory_bytes();
    let recommended_memory_bytes = backup::recommended_memory_bytes(min_memory_bytes);
    let data = backup.summary.etcd.map(|contents| MigrationSizing {
        contents,
        min_memory_bytes,
        recommended_memory_bytes,
    });
    Ok(MigrationReport { frozen: stored.is_frozen(), revision: backup.summary.revision, data })
}

/// Returns a warning if any member has keys of the v2 API. A snapshot does not contain those, so
/// they would be lost. Every member is asked, because each has its own `--enable-v2` setting.
async fn v2_warning(cluster: &EtcdCluster, args: &ClientArgs) -> Option<String> {
    let http = args.http();
    let serving = cluster.members.iter().filter(|member| member.client().is_some());
    let endpoints = Vec::from_iter(serving.map(|member| member.endpoint.clone()));
    let check_endpoint =
        move |endpoint: &String| blockers::v2_keys_warning(http.get(endpoint, "/v2/keys/")?);
    spawn_blocking(move || endpoints.iter().find_map(check_endpoint))
        .await
        .expect("a request does not panic")
}

/// Downloads a snapshot into an unnamed temporary file, so that a killed process leaves no copy of
/// the data on disk.
async fn download(client: &Client) -> Result<File, CliError> {
    let unwritable = |error| CliError::Failed(in_temporary_directory(error).to_string());
    let mut out = PacedFile::new(tempfile::tempfile().map_err(unwritable)?);
    let mut snapshot = client.backup().await?;
    let progress = progress();
    let mut saved_bytes = 0;
    while let Some((bytes, remaining_bytes)) = snapshot.next().await? {
        out.write_all(&bytes).map_err(unwritable)?;
        saved_bytes += bytes.len() as u64;
        progress("saving", saved_bytes, saved_bytes + remaining_bytes);
    }
    Ok(out.file)
}

/// Stops all writes to etcd by raising an alarm, so that mökv can start on its data directories.
/// First checks that the cluster can be migrated and, on a terminal, asks for confirmation.
async fn freeze(
    cluster: &mut EtcdCluster,
    args: &ClientArgs,
    yes: bool,
) -> Result<MigrationReport, CliError> {
    let checked = check(cluster, args).await?;
    print_stderr(FREEZE_EFFECT_MESSAGE);
    if !yes && !checked.frozen && io::stdin().is_terminal() {
        confirm("Stop all writes to this cluster?").await?;
    }
    let revision = set_frozen(cluster, args, true).await?;
    Ok(MigrationReport { frozen: true, revision, ..checked })
}

/// Lets etcd accept writes again. Fails if a member already runs mökv.
async fn thaw(cluster: &mut EtcdCluster, args: &ClientArgs) -> Result<MigrationReport, CliError> {
    if let Some(migrated) = cluster.migrated_member().and_then(EtcdClusterMember::problem) {
        return Err(failed!(
            "{migrated}; switch it back to etcd first. If a majority has run mokv, roll back as in \
             docs/migrate.md"
        ));
    }
    for problem in cluster.members.iter().filter_map(EtcdClusterMember::problem) {
        warning!("{problem}");
    }
    Ok(MigrationReport {
        frozen: false,
        revision: set_frozen(cluster, args, false).await?,
        data: None,
    })
}

/// Raises or disarms the `CORRUPT` alarm with which the migration makes etcd reject all writes, and
/// returns etcd's revision. Waits until a majority of the members has committed the change to its
/// database file, because mökv imports that file only if it contains the alarm.
async fn set_frozen(
    cluster: &mut EtcdCluster,
    args: &ClientArgs,
    frozen: bool,
) -> Result<u64, CliError> {
    let action = if frozen { AlarmAction::Activate } else { AlarmAction::Deactivate };
    let member_id = FREEZE_MEMBER_ID;
    let alarm = AlarmType::Corrupt.into();

    let unfinished = |error: CliError| {
        let abort = if frozen {
            format!(", or `{}` to abort", args.advice("migrate thaw"))
        } else {
            String::new()
        };
        CliError::Unreachable(format!(
            "{}; etcd may be refusing writes: switch no member, and run this command again{abort}",
            members::error_text(&error)
        ))
    };
    match cluster
        .quorum_client()?
        .alarm(AlarmRequest { action: action.into(), member_id, alarm })
        .await
    {
        Err(error @ Error::OutcomeUnknown { .. }) => return Err(unfinished(error.into())),
        changed => changed?,
    };

    // Make each etcd member commit the changed alarm to its database file, which mökv will import.
    // Warn about the members that fail at this, but not about those that were already unavailable:
    // the caller has reported them.
    let earlier_problems =
        Vec::from_iter(cluster.members.iter().filter_map(EtcdClusterMember::problem));
    let revision = cluster.flush().await;
    let client = cluster.quorum_client().map_err(unfinished)?;
    let problems = cluster.members.iter().filter_map(EtcdClusterMember::problem);
    problems
        .filter(|problem| !earlier_problems.contains(problem))
        .for_each(|text| warning!("{text}"));

    // Read the alarms back, in case another client has changed them meanwhile.
    let alarms =
        client.alarm(AlarmRequest::default()).await.map_err(|error| unfinished(error.into()))?;
    let alarms = Vec::from_iter(alarms.iter().map(|active| (active.member_id, active.alarm)));
    if alarms.contains(&(member_id, alarm)) != frozen {
        return Err(failed!(
            "another client has changed the alarm; stop it, and run this command again"
        ));
    }

    alarms
        .into_iter()
        .filter_map(|alarm| blockers::describe_other_alarm(alarm, args))
        .for_each(|text| warning!("{text}"));
    Ok(revision)
}

/// Prints the members to stdout, and the state of the cluster and the next step to stderr.
fn print(
    cluster: &EtcdCluster,
    report: &MigrationReport,
    args: &ClientArgs,
) -> Result<(), CliError> {
    let rows = cluster.members.iter().map(|EtcdClusterMember { listed, endpoint, state }| {
        let state = match state {
            EtcdMemberState::Etcd(_) if report.frozen => "frozen",
            EtcdMemberState::Etcd(_) => "etcd",
            EtcdMemberState::Mokv => "mokv",
            EtcdMemberState::Unavailable(_) => "unavailable",
        };
        [listed.name.clone(), format!("{:x}", listed.id), endpoint.clone(), state.to_owned()]
    });

    let mut json = serde_json::json!(report);
    json["members"] = serde_json::Value::from_iter(rows.clone().map(|[name, id, endpoint, state]| {
        serde_json::json!({ "name": name, "id": id, "endpoint": endpoint, "state": state })
    }));

    let rows = rows.map(|row| row.map(|cell| escape(cell.as_bytes()).into_owned()));
    let header = ["NAME", "ID", "ENDPOINT", "STATE"];
    print_rows(args.output.unwrap_or(OutputFormat::Table), &header, rows, &json)?;

    let MigrationReport { frozen, revision, data } = report;
    if let Some(MigrationSizing { contents, min_memory_bytes, recommended_memory_bytes }) = data {
        let mib = min_memory_bytes.div_ceil(1 << 20);
        print_stderr(&format!(
            "Data {contents}. The keys need {mib} MiB of each member's memory limit."
        ));
        let limit = recommended_memory_bytes >> 20;
        let container = (recommended_memory_bytes / 3 * 4) >> 20;
        print_stderr(&format!(
            "For new keys and history, allow {limit} MiB, the default in a container of {container} MiB."
        ));
    }
    print_stderr(&match (frozen, data) {
        (true, _) => format!(
            "etcd is frozen at revision {revision}.\n{AFTER_FREEZE_MESSAGE} To abort, run `{}`.",
            args.advice("migrate thaw")
        ),
        (false, Some(_)) => {
            format!("{AFTER_CHECK_MESSAGE}\nThen run `{}`.", args.advice("migrate freeze"))
        }
        (false, None) => "etcd is not frozen.".to_owned(),
    });
    Ok(())
}
