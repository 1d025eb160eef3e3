//! Prepares an etcd cluster for a migration in place: `mokv migrate check`, `freeze` and `thaw`.
//!
//! ```text
//!   check    find the members ─► scan a snapshot
//!   freeze   find the members ─► scan a snapshot ─► raise the alarm ──► flush each database
//!   thaw     find the members ────────────────────► disarm the alarm ─► flush each database
//! ```
//!
//! A freeze is a `CORRUPT` alarm for a reserved member id, which makes etcd reject all writes. That alarm is the only state of a migration, so each command can safely be repeated. A mökv server imports an etcd database that has the alarm (`backup/etcd/frozen.rs`).

mod members;
mod obstacles;

use std::fs::File;
use std::io::{self, IsTerminal, Write};

use clap::Subcommand;
use mokv_client::etcdserverpb::alarm_request::AlarmAction;
use mokv_client::etcdserverpb::{AlarmRequest, AlarmType};
use mokv_client::{Client, Error};
use serde::Serialize;
use tokio::task::spawn_blocking;

use crate::backup::{self, Backup, Contents, FREEZE_MEMBER_ID, Kind, StoredCluster, Target};
use crate::cli::client::ClientArgs;
use crate::cli::exit::{CliError, failed, note, tell, warning};
use crate::cli::file::{Paced, in_temporary_directory};
use crate::cli::input::confirm;
use crate::cli::output::{Format, escape, print_rows, progress};
use crate::server::memory_limit_bytes;
use members::{Cluster, Member, State};

const EFFECT: &str = "\
A frozen etcd refuses puts, deletes, lease grants and compactions, expires no lease, and fails /health and /readyz.
Reads, watches and lease renewals continue. Pause all tools that change members, users or roles, or disarm alarms.";
const AFTER_CHECK: &str = "\
No obstacle found. This check sees neither etcd's flags nor the certificates of its clients.
Next: run `mokv doctor etcd FLAGS` on each member; only the ports in use and the unfrozen directory may fail.";
const AFTER_FREEZE: &str = "\
Next: replace etcd's image or binary with mokv's on all members at once. Keep their flags and data directories.
For kubeadm or a StatefulSet, follow docs/migrate.md.
Writes resume when a majority runs mokv.";

/// The commands for a migration from etcd.
#[derive(Debug, Subcommand)]
pub(crate) enum MigrateCommand {
    /// Check that the members and the data of etcd can be migrated; changes nothing
    Check(ClientArgs),
    /// Check, and stop all writes to etcd, so that mokv can start on its data directories
    Freeze {
        /// Do not ask on a terminal
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Abort a migration: let etcd accept writes again
    Thaw(ClientArgs),
}

/// The result of a `migrate` command. It is printed together with the list of members.
#[derive(Serialize)]
struct Report {
    frozen: bool,
    revision: u64,
    #[serde(flatten)]
    data: Option<Data>,
}

/// The contents of etcd's snapshot, and the memory that mökv needs for them.
#[derive(Serialize)]
struct Data {
    #[serde(flatten)]
    contents: Contents,
    /// The memory that the existing keys need. A member with a lower memory limit rejects the import.
    min_memory_bytes: usize,
    /// A memory limit that also leaves space for new keys and history.
    recommended_memory_bytes: usize,
}

pub(crate) fn run(command: &MigrateCommand) -> Result<(), CliError> {
    use MigrateCommand::{Check, Freeze, Thaw};
    let (Check(args) | Freeze { client: args, .. } | Thaw(args)) = command;
    args.run_with_connector(async |_, connector| {
        let mut cluster = Cluster::find(&connector, args.endpoints()).await?;
        let report = match command {
            Check(_) => check(&cluster, args).await?,
            Freeze { yes, .. } => freeze(&mut cluster, args, *yes).await?,
            Thaw(_) => thaw(&mut cluster, args).await?,
        };
        print(&cluster, &report, args)
    })
}

/// Downloads and scans a snapshot, and fails if anything blocks the migration.
async fn check(cluster: &Cluster, args: &ClientArgs) -> Result<Report, CliError> {
    let file = download(&cluster.quorum()?).await?;
    cluster.members.iter().filter_map(Member::problem).for_each(|text| warning!("{text}"));
    v2_warning(cluster, args).await.into_iter().for_each(|text| warning!("{text}"));

    // Scan on a blocking thread, so that the runtime can keep responding to the connections' keepalive pings.
    let scan = spawn_blocking(move || -> Result<_, backup::Error> {
        let stored = StoredCluster::read(&file)?;
        Ok((stored, Backup::open(file, false, memory_limit_bytes(0), &progress())?))
    });
    let (stored, mut backup) = (scan.await.expect("a scan does not panic"))
        .map_err(|error| failed!("etcd's snapshot: {error}"))?;
    backup.warnings.drain(..).for_each(|text| warning!("{text}"));

    let listed = Vec::from_iter(cluster.members.iter().map(|it| it.listed.clone()));
    let mut found = obstacles::find(&listed, &stored, args);
    found.extend(backup.plan(&Target::unlimited(Kind::Mokv)).err().map(|it| it.to_string()));
    if !found.is_empty() {
        found.iter().for_each(|obstacle| note!("{obstacle}"));
        return Err(failed!("etcd cannot be migrated yet; nothing was changed"));
    }

    let min_memory_bytes = backup.min_memory_bytes();
    let recommended_memory_bytes = backup::recommended_memory_bytes(min_memory_bytes);
    let data = backup.summary.etcd.map(|contents| Data {
        contents,
        min_memory_bytes,
        recommended_memory_bytes,
    });
    Ok(Report { frozen: stored.is_frozen(), revision: backup.summary.revision, data })
}

/// Returns a warning if any member has keys of the v2 API. A snapshot does not contain those, so they would be lost. Every member is asked, because each has its own `--enable-v2` setting.
async fn v2_warning(cluster: &Cluster, args: &ClientArgs) -> Option<String> {
    let http = args.http();
    let serving = cluster.members.iter().filter(|it| it.client().is_some());
    let endpoints = Vec::from_iter(serving.map(|it| it.endpoint.clone()));
    let ask = move |at: &String| obstacles::v2_keys(http.get(at, "/v2/keys/")?);
    spawn_blocking(move || endpoints.iter().find_map(ask)).await.expect("a request does not panic")
}

/// Downloads a snapshot into an unnamed temporary file, so that a killed process leaves no copy of the data on disk.
async fn download(client: &Client) -> Result<File, CliError> {
    let unwritable = |error| CliError::Failed(in_temporary_directory(error).to_string());
    let mut out = Paced::new(tempfile::tempfile().map_err(unwritable)?);
    let mut snapshot = client.backup().await?;
    let progress = progress();
    let mut saved = 0;
    while let Some((bytes, left)) = snapshot.next().await? {
        out.write_all(&bytes).map_err(unwritable)?;
        saved += bytes.len() as u64;
        progress("saving", saved, saved + left);
    }
    Ok(out.file)
}

async fn freeze(cluster: &mut Cluster, args: &ClientArgs, yes: bool) -> Result<Report, CliError> {
    let checked = check(cluster, args).await?;
    tell(EFFECT);
    if !yes && !checked.frozen && io::stdin().is_terminal() {
        confirm("Stop all writes to this cluster?").await?;
    }
    let revision = set_frozen(cluster, args, true).await?;
    Ok(Report { frozen: true, revision, ..checked })
}

async fn thaw(cluster: &mut Cluster, args: &ClientArgs) -> Result<Report, CliError> {
    if let Some(moved) = cluster.moved().and_then(Member::problem) {
        return Err(failed!(
            "{moved}; switch it back to etcd first. If a majority has run mokv, roll back as in \
             docs/migrate.md"
        ));
    }
    cluster.members.iter().filter_map(Member::problem).for_each(|text| warning!("{text}"));
    Ok(Report { frozen: false, revision: set_frozen(cluster, args, false).await?, data: None })
}

/// Raises or disarms the freeze alarm. Waits until a majority of the members has written the change to its database file, and returns the revision.
async fn set_frozen(
    cluster: &mut Cluster,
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
            members::cause(&error)
        ))
    };
    match cluster.quorum()?.alarm(AlarmRequest { action: action.into(), member_id, alarm }).await {
        Err(error @ Error::OutcomeUnknown { .. }) => return Err(unfinished(error.into())),
        changed => changed?,
    };

    // Flush the databases, and warn about the members that have failed since the earlier warnings.
    let known = Vec::from_iter(cluster.members.iter().filter_map(Member::problem));
    let revision = cluster.flush().await;
    let client = cluster.quorum().map_err(unfinished)?;
    let problems = cluster.members.iter().filter_map(Member::problem);
    problems.filter(|it| !known.contains(it)).for_each(|text| warning!("{text}"));

    // Read the alarms back, in case another client has changed them meanwhile.
    let alarms = client.alarm(AlarmRequest::default()).await.map_err(|it| unfinished(it.into()))?;
    let alarms = Vec::from_iter(alarms.iter().map(|it| (it.member_id, it.alarm)));
    if alarms.contains(&(member_id, alarm)) != frozen {
        return Err(failed!(
            "another client has changed the alarm; stop it, and run this command again"
        ));
    }

    alarms
        .into_iter()
        .filter_map(|alarm| obstacles::other_alarm(alarm, args))
        .for_each(|text| warning!("{text}"));
    Ok(revision)
}

/// Prints the members to stdout, and the state of the cluster and the next step to stderr.
fn print(cluster: &Cluster, report: &Report, args: &ClientArgs) -> Result<(), CliError> {
    let rows = cluster.members.iter().map(|Member { listed, endpoint, state }| {
        let state = match state {
            State::Etcd(_) if report.frozen => "frozen",
            State::Etcd(_) => "etcd",
            State::Mokv => "mokv",
            State::Unavailable(_) => "unavailable",
        };
        [listed.name.clone(), format!("{:x}", listed.id), endpoint.clone(), state.to_owned()]
    });

    let mut json = serde_json::json!(report);
    json["members"] = serde_json::Value::from_iter(rows.clone().map(|[name, id, endpoint, state]| {
        serde_json::json!({ "name": name, "id": id, "endpoint": endpoint, "state": state })
    }));

    let rows = rows.map(|row| row.map(|cell| escape(cell.as_bytes()).into_owned()));
    let header = ["NAME", "ID", "ENDPOINT", "STATE"];
    print_rows(args.output.unwrap_or(Format::Table), &header, rows, &json)?;

    let Report { frozen, revision, data } = report;
    if let Some(Data { contents, min_memory_bytes, recommended_memory_bytes }) = data {
        let mib = min_memory_bytes.div_ceil(1 << 20);
        tell(&format!("Data {contents}. The keys need {mib} MiB of each member's memory limit."));
        let limit = recommended_memory_bytes >> 20;
        let container = (recommended_memory_bytes / 3 * 4) >> 20;
        tell(&format!(
            "For new keys and history, allow {limit} MiB, the default in a container of {container} MiB."
        ));
    }
    tell(&match (frozen, data) {
        (true, _) => format!(
            "etcd is frozen at revision {revision}.\n{AFTER_FREEZE} To abort, run `{}`.",
            args.advice("migrate thaw")
        ),
        (false, Some(_)) => format!("{AFTER_CHECK}\nThen run `{}`.", args.advice("migrate freeze")),
        (false, None) => "etcd is not frozen.".to_owned(),
    });
    Ok(())
}
