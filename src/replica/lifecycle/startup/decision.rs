//! Reads a data directory, and decides on the next step of a start and on the address to advertise.
//! A start executes that decision, and `mokv doctor` prints it.
//!
//! A *marker file* records one fact for later starts. *Quarantined* files are those of an earlier
//! server in this directory, which were moved into a subdirectory. An *initial member* is one that
//! takes part in the bootstrap of a new cluster.

use std::io;

use super::address::{AdvertisedAddress, LocalIpLookup, StoredMemberEntry};
use super::directory::files::{DataDirFiles, DurableFileOps, EtcdMember, FolderDisk, join};
use super::directory::layout::{MemberDir, is_data_file};
use super::directory::state::DataDirScan;
use super::error::StartError;
use super::legacy;
use super::table::{self, StartOptions, StartStep};
use crate::replica::config::CopyStatus;
use crate::storage::{BLOCK_BYTES, DurableStorage, RecoveredState, RecoveryError, read_metadata};
use crate::types::{Configuration, StoredLogSummary};

/// The disk space that a server needs to bootstrap a cluster, in addition to its data. It covers
/// the small files that record its progress, its Paxos state, and a snapshot header that lists all
/// members.
const BOOTSTRAP_OVERHEAD_BYTES: u64 = 16 * BLOCK_BYTES as u64;

/// The result of recovering the log and snapshot files. `Ok(None)` means that there are none, or
/// that they were not read.
pub(super) type LogRecoveryResult = Result<Option<RecoveredState<StoredLogSummary>>, RecoveryError>;

/// The next step of a start, with everything that was read from disk to decide on it.
#[derive(Debug)]
pub struct StartDecision {
    /// The state of the directory.
    pub state: DataDirScan,
    /// The next step.
    pub step: StartStep,
    /// This server's peer address or URLs as its data directory records them. They may take
    /// precedence over the settings when the address to advertise is chosen.
    pub stored_entry: Option<StoredMemberEntry>,
    /// The address to advertise. It is final unless the step only [finishes earlier
    /// work](StartStep::is_preliminary).
    pub advertised: AdvertisedAddress,
    /// States whether the directory may be a copy of a running member's, with the same node id. If
    /// so, the server limits which members it contacts.
    pub(super) copy_status: CopyStatus,
    /// The recovered log, if the step is to open it or to force a new cluster from it.
    pub(super) log: LogRecoveryResult,
}

impl StartDecision {
    /// Reads the directory and decides on the next step, without changing any file.
    ///
    /// # Errors
    /// When a folder, a marker file or a file of etcd cannot be read.
    pub fn read(
        files: &impl DataDirFiles,
        options: &StartOptions,
        lookup: LocalIpLookup<'_>,
    ) -> io::Result<StartDecision> {
        let state = DataDirScan::read(files, options.preferred_member_dir())?;
        let step = next_step(&state, options);

        let mut log = Ok(None);
        let stored_entry = match step {
            StartStep::Open | StartStep::Force => {
                log = DurableStorage::open(
                    &FolderDisk(files, state.member_dir.relative_path()),
                    options.segment_bytes,
                );
                stored_member_entry(files, &state, &log)?
            }
            StartStep::Import if state.etcd_member.is_none() => {
                files.etcd_member()?.map(|member| StoredMemberEntry::UnverifiedUrls(member.urls))
            }
            _ => state.etcd_member.clone().map(entry_from_etcd),
        };

        let advertised = options.peers.advertise(stored_entry.as_ref(), lookup);
        let copy_status = CopyStatus::of(&advertised, stored_entry.as_ref(), options);
        Ok(StartDecision { state, step, stored_entry, advertised, copy_status, log })
    }
}

/// Returns the next step of a start.
#[must_use]
pub fn next_step(dir: &DataDirScan, options: &StartOptions) -> StartStep {
    legacy::step(dir, options).unwrap_or_else(|| table::next_step(dir, options))
}

/// Returns this server's member entry from its own files. If they have none, uses the files that it
/// set aside under its previous id, or etcd's database.
fn stored_member_entry(
    files: &impl DataDirFiles,
    state: &DataDirScan,
    log: &LogRecoveryResult,
) -> io::Result<Option<StoredMemberEntry>> {
    let salvaged = |dir: &str| {
        let found = read_metadata(&FolderDisk(files, dir)).ok()?;
        StoredMemberEntry::of(&found.configuration, found.node?)
    };

    let own = match log {
        Ok(Some(log)) => {
            let entry = log.entries.configurations().last();
            let logged = entry.and_then(|entry| Configuration::decode(entry.body()).ok());
            let latest =
                logged.as_ref().or(log.snapshot.as_ref().map(|snapshot| &snapshot.configuration));
            latest.and_then(|configuration| StoredMemberEntry::of(configuration, log.identity.node))
        }
        Err(error) if error.is_corruption() => salvaged(state.member_dir.relative_path()),
        Ok(None) | Err(_) => None,
    };

    let stored_entry =
        own.or_else(|| state.awaited_quarantines.iter().find_map(|dir| salvaged(dir)));
    let has_cluster = state.identity.is_some_and(|identity| identity.cluster.is_some());
    if stored_entry.is_none() && has_cluster && state.member_dir == MemberDir::EtcdSubdir {
        // This server has joined a cluster that migrated from etcd without it, and has not received
        // a Raft configuration yet. So take its address from the etcd database that is still in the
        // directory.
        return Ok(files.etcd_member()?.map(entry_from_etcd));
    }
    Ok(stored_entry)
}

fn entry_from_etcd(EtcdMember { urls, others, .. }: EtcdMember) -> StoredMemberEntry {
    if others.is_empty() {
        StoredMemberEntry::UnverifiedUrls(urls)
    } else {
        StoredMemberEntry::EtcdPeerUrls(urls)
    }
}

/// Returns the free disk space that an import from etcd needs, given the size of its snapshot and
/// the number of voters that etcd lists.
#[must_use]
pub fn import_bytes(snapshot_bytes: u64, listed: usize, options: &StartOptions) -> u64 {
    // A server that bootstraps with others writes its data a second time, once the cluster is
    // chosen.
    let copies = if options.bootstraps_alone(listed) { 1 } else { 2 };
    copies * (snapshot_bytes + options.segment_bytes + BOOTSTRAP_OVERHEAD_BYTES)
}

/// Checks, during a migration from etcd, that there is enough free space to write the imported data
/// in `dir` a second time.
///
/// Once the servers have agreed on their new cluster, each must rewrite its snapshot with that
/// cluster's id and members. By then etcd can no longer start on this directory. So a lack of space
/// must be detected earlier, while the operator can still return to etcd.
pub(super) fn check_space(
    files: &impl DataDirFiles,
    dir: &str,
    options: &StartOptions,
) -> Result<(), StartError> {
    let names = files.names(dir)?.into_iter().filter(|name| is_data_file(name));
    let copy_bytes: u64 =
        names.map(|name| files.len_bytes(&join(dir, &name))).sum::<io::Result<_>>()?;
    match (copy_bytes + BOOTSTRAP_OVERHEAD_BYTES).saturating_sub(files.free_bytes()) {
        0 => Ok(()),
        missing_bytes => Err(StartError::no_space(&options.data_dir, missing_bytes)),
    }
}
