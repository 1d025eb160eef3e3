//! Executes the steps of a start that write the data directory. The last step assembles the initial
//! state of the replica.
//!
//! | step | what it does |
//! |---|---|
//! | import | takes over the data that etcd has left in the directory |
//! | force | makes a new cluster from this member alone |
//! | adopt | makes a restored server a member of the cluster that it has bootstrapped or found |
//! | heal | sets corrupt files aside, so that the server copies the data from the other members |
//!
//! Most steps only *stage* the new files in a separate folder, and a later step moves them into
//! place. The old files may be kept in a *quarantine directory*. A *marker file* records one fact
//! for later starts. The *guard file* keeps etcd from starting on the directory.

use std::collections::VecDeque;
use std::io;

use super::address::AdvertisedAddress;
use super::decision::check_space;
use super::directory::files::{DataDirFiles, DurableFileOps, FolderDisk, join};
use super::directory::layout::{self, MemberDir, QuarantineDir};
use super::directory::state::{DataDirScan, DirState, find_member_dir};
use super::directory::switch::{self, unused_quarantine};
use super::error::{StartError, StartRemedy};
use super::etcd_import::{import_record, record_etcd_files};
use super::force;
use super::force_check::ForceCheck;
use super::markers;
use super::replica_start::{ReplicaStart, StartEvent};
use super::restore::{random_cluster_id, random_identity};
use super::shutdown::mark_fenced;
use super::stage::{StageError, StagedMember, StagedOrigin, write_etcd_guard};
use super::table::StartOptions;
use crate::prng::Prng;
use crate::raft;
use crate::replica::action::BootstrappedCluster;
use crate::replica::config::{CopyStatus, RestoreRecord, StartFacts};
use crate::replica::failure::SPENT_FORCE_REMEDY;
use crate::replica::lifecycle::membership::recovery::{RecoveryBlocker, RecoveryOrder};
use crate::storage::{
    DiskOp, DurableStorage, FileName, RecoveredState, ServerIdentity, read_metadata,
};
use crate::types::{Index, Revision, StoredLogSummary};

/// Executes single steps of a start, and keeps their results for the later steps and the replica.
#[derive(Debug)]
pub(super) struct StartStepExecutor {
    pub(super) options: StartOptions,
    prng: Prng,
    /// The wall-clock time at which the start began.
    unix_ms: u64,
    /// The identity that the server gets if the directory has none, or if it heals.
    pub(super) new_identity: ServerIdentity,
    /// This start has already executed or dismissed `force-new-cluster`. Its remaining steps ignore
    /// the setting, so that they do not force a second cluster.
    pub(super) has_forced: bool,
    /// The request of `mokv recover` to force a new cluster, and the error message to report if no
    /// cluster results. `options` drops the request once it is executed or rejected, so it is kept
    /// here to report the outcome at the end of the start.
    pub(super) order: Option<(RecoveryOrder, String)>,
    /// The addresses of other servers that the steps have found, for the replica to contact.
    pub(super) seeds: Vec<String>,
    pub(super) events: VecDeque<StartEvent>,
}

impl StartStepExecutor {
    pub(super) fn new(options: StartOptions, seed: u64, unix_ms: u64) -> StartStepExecutor {
        let mut prng = Prng::new(seed);
        let new_identity = ServerIdentity { cluster: None, ..random_identity(&mut prng) };
        let seeds = Vec::new();
        let events = VecDeque::new();
        StartStepExecutor {
            order: options.recovery.map(|order| (order, RecoveryBlocker::PlanOutdated.to_string())),
            options,
            prng,
            unix_ms,
            new_identity,
            has_forced: false,
            seeds,
            events,
        }
    }

    /// Records on disk that `force-new-cluster` was rejected, so that later starts ignore it.
    ///
    /// A supervisor restarts the server with the same flags, so the setting would otherwise take
    /// effect as soon as the other members are unreachable. An error due to corruption is not
    /// recorded, because it recurs at every start. Returns `start_error`, with added advice if it
    /// was recorded.
    pub(super) fn mark_force_spent(
        &self,
        files: &mut impl DataDirFiles,
        start_error: StartError,
    ) -> io::Result<StartError> {
        use StartRemedy::{RejoinOrResume, RestartWithoutForce};
        if !self.options.settings.force_new_cluster
            || !matches!(start_error.remedy, RestartWithoutForce | RejoinOrResume)
        {
            return Ok(start_error);
        }

        let member_dir = find_member_dir(files, self.options.preferred_member_dir())?;
        if start_error.remedy == RejoinOrResume
            && !files.exists(&member_dir.path(layout::FENCED))?
        {
            mark_fenced(files, member_dir, start_error.cause.clone())?;
        }

        files.create_marker(&member_dir.path(layout::FORCED))?;
        let fixes =
            Vec::from_iter(start_error.fix.into_iter().chain([SPENT_FORCE_REMEDY.to_owned()]));
        Ok(StartError { fix: Some(fixes.join(". ")), ..start_error })
    }

    /// Stages the data in etcd's database as a restored server.
    pub(super) fn import(
        &mut self,
        files: &mut impl DataDirFiles,
        state: &DataDirScan,
        advertised: &AdvertisedAddress,
    ) -> Result<(), StartError> {
        let unreadable = |cause| StartError::unreadable_restore(&self.options.data_dir, cause);
        let backup = files.import().map_err(unreadable)?;
        if state.frozen_import().is_some_and(|copy| copy.origin == backup.origin) {
            // etcd has run on this directory since the last import, but its data is unchanged. Keep
            // the existing import, and only update the checksum of etcd's files. A new import would
            // lose this server's node id and Paxos promises, on which the other bootstrapping
            // servers rely.
            return Ok(files.replace_atomically(
                &state.member_dir.path(layout::IMPORTED),
                import_record(state),
            )?);
        }

        let listed = backup.listed;
        let is_migration = backup.etcd_id != 0;
        let is_in_member =
            is_migration || self.options.preferred_member_dir() == MemberDir::EtcdSubdir;
        let member_dir = if is_in_member { MemberDir::EtcdSubdir } else { state.member_dir };
        if !is_migration {
            write_etcd_guard(files, member_dir)?;
        }

        let mut copy = StagedMember::restored(
            random_identity(&mut self.prng),
            &self.options,
            advertised,
            backup,
        );
        copy.markers.push((layout::IMPORTED, import_record(state)));
        copy.quarantine =
            Some(unused_quarantine(files, state.identity.unwrap_or(self.new_identity).node)?);
        let revision = match copy.stage(files, member_dir, self.options.segment_bytes) {
            Ok(revision) => revision,
            Err(StageError::Disk(cause)) => return Err(StartError::failed(cause)),
            Err(StageError::State(cause)) => return Err(unreadable(cause)),
        };

        let staged = member_dir.path(layout::STAGED);
        if is_migration
            && !self.options.bootstraps_alone(listed)
            && let Err(start_error) = check_space(files, &staged, &self.options)
        {
            // Delete the staged files, because etcd may need the space. Remove the ready marker
            // first, so that no start uses a partly deleted import after a crash.
            files.remove_if_exists(&join(&staged, layout::READY))?;
            files.remove_if_exists(&staged)?;
            return Err(start_error);
        }

        self.options.corruption = None;
        self.events.push_back(StartEvent::Imported(revision, listed));
        Ok(())
    }

    /// Prepares this server to join a cluster that has migrated from etcd without it, and has
    /// reserved its etcd member id. Writes the files of an empty member into the staging folder;
    /// the server later copies the data from the leader.
    pub(super) fn join_migrated_cluster(
        &mut self,
        files: &mut impl DataDirFiles,
    ) -> Result<(), StartError> {
        let state = DataDirScan::read(files, MemberDir::EtcdSubdir)?;
        let marks =
            vec![(layout::IMPORTED, import_record(&state)), (layout::FORMER_MEMBER, vec![])];
        let quarantine =
            Some(unused_quarantine(files, state.identity.unwrap_or(self.new_identity).node)?);
        let member =
            StagedMember { markers: marks, quarantine, ..StagedMember::blank(self.new_identity) };
        write_etcd_guard(files, MemberDir::EtcdSubdir)?;
        member
            .stage(files, MemberDir::EtcdSubdir, self.options.segment_bytes)
            .map_err(StartError::failed)?;
        self.events.extend(self.new_identity.cluster.map(StartEvent::JoinedMigratedCluster));
        Ok(())
    }

    /// Writes the files of a new single-member cluster with this member's data into the staging
    /// folder, from which a later step moves them into place. `check` must have found no working
    /// cluster among the other members.
    pub(super) fn force(
        &mut self,
        files: &mut impl DataDirFiles,
        check: &ForceCheck,
    ) -> Result<(), StartError> {
        let revision = force::stage_log(files, check, &self.options, self.unix_ms, &mut self.prng)?;
        self.note_forced(revision);
        Ok(())
    }

    /// Completes a forced recovery that release 0.3.0 has begun.
    pub(super) fn finish_legacy_force(
        &mut self,
        files: &mut impl DataDirFiles,
        state: &DataDirScan,
        advertised: &AdvertisedAddress,
    ) -> Result<(), StartError> {
        let old = (state.member_dir, state.identity.unwrap_or(self.new_identity).node);
        let revision = force::stage_backup(files, old, advertised, &self.options, &mut self.prng)?;
        self.note_forced(revision);
        Ok(())
    }

    fn note_forced(&mut self, revision: Revision) {
        self.has_forced = true;
        self.options.recovery = None;
        self.events.push_back(StartEvent::Forced(revision));
    }

    /// Turns a restored server into a member of the cluster that it has bootstrapped or found. If
    /// none is recorded, the server becomes the only member of its own cluster.
    pub(super) fn adopt(
        &mut self,
        files: &mut impl DataDirFiles,
        state: DataDirScan,
    ) -> Result<(), StartError> {
        let old = state.member_dir;
        let own = state.identity.expect("a restored copy has an identity");
        let found = read_metadata(&FolderDisk(files, old.relative_path()));
        let alone = BootstrappedCluster {
            cluster: own.cluster.unwrap_or_else(|| random_cluster_id(&mut self.prng)),
            initial_configuration: Some(
                found.map_err(|error| StartError::from_recovery_error(&error, old))?.configuration,
            ),
            seed: None,
        };

        let member_dir = if state.etcd.is_some() || old == MemberDir::EtcdSubdir {
            old
        } else {
            self.options.preferred_member_dir()
        };
        let BootstrappedCluster { cluster, initial_configuration: first, seed } = match state.state
        {
            DirState::Restored { cluster_choice: Some(recorded_choice), .. } => *recorded_choice,
            _ => alone.clone(),
        };

        self.events.push_back(StartEvent::Adopted(cluster, first.is_some()));
        if self.options.settings.force_new_cluster {
            files.create_marker(&old.path(layout::FORCED))?;
            self.has_forced = true;
        }
        write_etcd_guard(files, member_dir)?;
        // The restore wrote its snapshot for a cluster with only this server. If that is the
        // cluster to enter, the snapshot need not be rewritten, and only the marker of the restore
        // is removed.
        if (member_dir, cluster, &first) == (old, alone.cluster, &alone.initial_configuration) {
            return Ok(files.remove_if_exists(&member_dir.path(layout::RESTORED))?);
        }

        let others = state.restored.and_then(Result::ok).unwrap_or_default().others;
        self.seeds.extend(seed.into_iter().chain(others));
        let copy = StagedOrigin::from_file(old.path(&FileName::Snapshot(Index(1)).to_string()));
        let member = StagedMember {
            identity: ServerIdentity { node: own.node, cluster: Some(cluster) },
            quarantine: first.is_none().then_some(QuarantineDir::Replaced(own.node)),
            first: first.map(|first| (copy, first)),
            markers: Vec::new(),
        };
        member.stage(files, member_dir, self.options.segment_bytes).map(drop).map_err(|error| {
            match error {
                StageError::Disk(cause) => StartError::failed(cause),
                StageError::State(cause) => StartError::corrupt_restore("the restored data", cause),
            }
        })
    }

    /// Moves the corrupt files into a quarantine directory, and continues as `new_identity`, which
    /// the leader has admitted. A server that knows no other servers uses `members` as its seeds.
    pub(super) fn heal(
        &mut self,
        files: &mut impl DataDirFiles,
        new_identity: ServerIdentity,
        members: Vec<String>,
    ) -> io::Result<()> {
        let member_dir = DataDirScan::read(files, self.options.preferred_member_dir())?.member_dir;
        // Delete the preallocated spare segments. They hold no data, and the new copy needs the
        // space.
        for name in files.names(member_dir.relative_path())? {
            if let Some(FileName::Spare(_)) = FileName::parse(&name) {
                files.remove_if_exists(&member_dir.path(&name))?;
            }
        }

        let quarantine = switch::move_to_quarantine(
            files,
            member_dir,
            QuarantineDir::Corrupt(new_identity.node),
        )?;
        self.events.push_back(StartEvent::Healing(quarantine));
        if !self.options.has_others {
            self.seeds.extend(members);
        }
        self.new_identity = new_identity;
        Ok(())
    }

    /// Updates the marker files, and assembles the initial state of the replica.
    pub(super) fn prepare_replica(
        &mut self,
        files: &mut impl DataDirFiles,
        state: DataDirScan,
        advertised: AdvertisedAddress,
        copy_status: CopyStatus,
        recovered_log: Option<RecoveredState<StoredLogSummary>>,
    ) -> Result<ReplicaStart, StartError> {
        if state.frozen_import().is_some() && !files.exists(layout::GUARD)? {
            check_space(files, state.member_dir.relative_path(), &self.options)?;
        }
        if self.options.settings.force_new_cluster && state.is_force_spent && !self.has_forced {
            self.events.push_back(StartEvent::ForceIgnored);
        }

        if state.member_dir == MemberDir::EtcdSubdir && recovered_log.is_none() {
            write_etcd_guard(files, state.member_dir)?;
            files.make_dirs(state.member_dir.relative_path())?;
        }
        markers::update_state(files, &state, &self.options)?;
        // Only log a failure here, because a full disk must not keep a member from running.
        let remembered = record_etcd_files(files, &state, self.options.preferred_member_dir());
        self.events
            .extend(remembered.err().map(|error| StartEvent::MarkerWriteFailed(error.to_string())));

        let (storage, first_ops, recovered) = self.recover(recovered_log);
        let has_data = recovered.snapshot.index > Index(0) || recovered.stored.count() > 0;
        self.seeds.extend(markers::update_joining(files, &state, &self.options, has_data)?);
        let bootstrap_ban = state.bootstrap_ban(&self.options);

        let has_belonged = state.is_former_member || storage.identity().cluster.is_some();
        let is_blank = has_belonged && recovered.snapshot.index == Index(0);
        if is_blank && state.member_dir == MemberDir::EtcdSubdir {
            // After a migration from etcd, the flags may name none of the members that have the
            // data. Add the members in etcd's database as seeds.
            self.seeds.extend(files.etcd_member()?.into_iter().flat_map(|member| member.others));
        }

        let is_forced = self.options.settings.force_new_cluster && !state.is_force_spent;
        let restored =
            state.restored.and_then(Result::ok).map(|copy| RestoreRecord { is_forced, ..copy });
        self.seeds.extend(restored.iter().flat_map(|copy| copy.others.clone()));
        self.seeds.extend(self.options.rejoin.iter().flat_map(|rejoin| rejoin.seeds.clone()));

        // A step of `mokv recover` can fail after the new files are complete. So derive its outcome
        // from the cluster id on disk, not from the errors.
        let recovery = self.order.take().map(|(order, reason)| match storage.identity().cluster {
            Some(cluster) if cluster.0 != order.log.cluster => Ok(recovered.snapshot.revision),
            _ => Err(reason),
        });

        let facts = StartFacts {
            address_locality: advertised.locality,
            copy_status,
            bootstrap_ban,
            rejoins: self.options.rejoin.clone(),
            is_healing: !state.awaited_quarantines.is_empty(),
            restored,
            was_quota_enforced: files.exists(&state.member_dir.path(layout::QUOTA_ENFORCED))?,
        };
        Ok(ReplicaStart {
            recovery,
            member_dir: state.member_dir,
            advertised,
            facts,
            is_former_member: state.is_former_member && storage.identity().cluster.is_none(),
            seeds: std::mem::take(&mut self.seeds),
            storage,
            first_ops,
            recovered,
        })
    }

    /// Converts the log and snapshot that were read from disk into the storage layer's state, the
    /// disk operations that must run before the replica starts, and Raft's initial state. If
    /// `recovered_log` is `None`, creates them for a new, empty server.
    fn recover(
        &mut self,
        recovered_log: Option<RecoveredState<StoredLogSummary>>,
    ) -> (DurableStorage, Vec<DiskOp>, raft::RecoveredRaftState) {
        let Some(RecoveredState {
            storage,
            identity,
            hard_state,
            snapshot,
            entries,
            repairs,
            report,
        }) = recovered_log
        else {
            self.events.push_back(StartEvent::NewServer(self.new_identity.node));
            let (storage, first_ops) =
                DurableStorage::create(self.new_identity, self.options.segment_bytes);
            return (storage, first_ops, raft::RecoveredRaftState::default());
        };
        let snapshot = snapshot.unwrap_or_default();
        self.events
            .extend(report.torn_block.map(|(file, offset)| StartEvent::TornWrite(file, offset)));
        self.events.push_back(StartEvent::Recovered(
            identity.node,
            entries.count(),
            snapshot.index,
        ));
        let log =
            raft::RecoveredRaftState { hard_state, snapshot, stored: entries, entries: Vec::new() };
        (storage, repairs, log)
    }
}
