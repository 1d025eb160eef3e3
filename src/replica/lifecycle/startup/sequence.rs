//! Executes the steps of a start, and queries other servers where a step depends on their response.

use std::collections::VecDeque;
use std::io;

use bytes::Bytes;

use super::address::{AdvertisedAddress, LocalIpLookup};
use super::decision::{StartDecision, check_space};
use super::directory::files::{DataDirFiles, DurableFileOps, EtcdMember, FolderDisk, join};
use super::directory::layout::{self, MemberDir, QuarantineDir};
use super::directory::state::{DataDirScan, DirState, find_member_dir};
use super::directory::switch::{self, unused_quarantine};
use super::error::{StartError, StartRemedy};
use super::etcd_import::{import_record, record_etcd_files};
use super::force;
use super::force_check::ForceCheck;
use super::healing::HealRequester;
use super::markers;
use super::replica_start::{ReplicaStart, StartEvent};
use super::restore::{random_cluster_id, random_identity};
use super::restore_listener::RestorePeerListener;
use super::shutdown::mark_fenced;
use super::stage::{StageError, StagedMember, StagedOrigin, write_etcd_guard};
use super::table::{LegacyConversion, StartOptions, StartStep};
use crate::prng::Prng;
use crate::raft;
use crate::replica::action::BootstrappedCluster;
use crate::replica::config::{CopyStatus, RestoreRecord, StartFacts};
use crate::replica::failure::SPENT_FORCE_REMEDY;
use crate::replica::lifecycle::membership::recovery::{
    RECOVERY_POLL_MS, RecoveryBlocker, RecoveryOrder,
};
use crate::replica::seeds::ResolvedSeeds;
use crate::storage::{
    DiskOp, DurableStorage, FileName, RecoveredState, ServerIdentity, read_metadata,
};
use crate::types::{
    ClusterMember, DiscoveryReply, DiscoveryRequest, Index, LifecycleState, NodeId, Revision,
    ServerDescription, StoredLogSummary,
};

/// The state machine for one start of a server.
///
/// The driver calls [`advance`](StartSequence::advance). While that returns `None`, the driver
/// resolves the seeds and the [additional addresses](StartSequence::extra_addrs), sends the
/// [requests](StartSequence::requests) as push-pulls, and calls again after
/// [`INTERVAL_MS`](StartSequence::INTERVAL_MS).
#[derive(Debug)]
pub struct StartSequence {
    options: StartOptions,
    prng: Prng,
    /// The wall-clock time at which the start began.
    unix_ms: u64,
    /// The identity that the server gets if the directory has none, or if it heals.
    new_identity: ServerIdentity,
    /// The decision that the driver has already read from the directory. It is executed as the
    /// first step.
    first_decision: Option<Box<StartDecision>>,
    query: Option<StartupQuery>,
    /// This start has already handled `force-new-cluster`, whether or not there was anything to
    /// force. Later steps ignore the setting.
    has_forced: bool,
    /// The order of `mokv recover`, and the reason to report if it has no effect. The start options
    /// hold the order only until it is executed or rejected, so this copy is kept for the final
    /// report.
    order: Option<(RecoveryOrder, String)>,
    /// This restored server without seeds has already listened for other servers with the same
    /// backup.
    has_listened: bool,
    seeds: Vec<String>,
    events: VecDeque<StartEvent>,
}

/// An exchange with other servers that must end before the start can continue.
#[derive(Debug)]
enum StartupQuery {
    /// Checks that the old cluster no longer works, before a forced recovery.
    ForcedRecovery(Box<ForceCheck>),
    /// Listens for other servers with the same backup, before a restored server bootstraps alone.
    RestorePeers(Box<RestorePeerListener>),
    /// Asks for permission to heal. The error is returned if that is not granted.
    Heal(Box<HealRequester>, StartError),
    /// Asks whether a migrated cluster has reserved the id of this etcd member, which missed the
    /// freeze. Also holds this server's address, the deadline, and the error to return after the
    /// deadline.
    ReservedEntry(EtcdMember, String, Option<u64>, StartError),
}

impl StartSequence {
    /// The pause between two rounds of requests.
    pub const INTERVAL_MS: u64 = 250;

    /// Begins a start. New ids derive from `seed`, and the revision of a forced cluster from the
    /// wall clock `unix_ms`.
    #[must_use]
    pub fn new(options: StartOptions, seed: u64, unix_ms: u64) -> StartSequence {
        let mut prng = Prng::new(seed);
        let new_identity = ServerIdentity { cluster: None, ..random_identity(&mut prng) };
        let (seeds, events) = Default::default();
        StartSequence {
            order: options.recovery.map(|order| (order, RecoveryBlocker::PlanOutdated.to_string())),
            options,
            prng,
            unix_ms,
            new_identity,
            first_decision: None,
            query: None,
            has_forced: false,
            has_listened: false,
            seeds,
            events,
        }
    }

    /// Uses `decision` as the first step instead of reading the directory again. It must have been
    /// made with the same options, and the directory must not have changed since.
    #[must_use]
    pub fn with_decision(self, decision: StartDecision) -> StartSequence {
        StartSequence { first_decision: Some(decision.into()), ..self }
    }

    /// Executes steps until the replica can run. Returns `None` while the start waits for other
    /// servers.
    ///
    /// # Errors
    /// When the server must not start, or the directory cannot be read or written.
    pub fn advance(
        &mut self,
        files: &mut impl DataDirFiles,
        lookup: LocalIpLookup<'_>,
        now_ms: u64,
    ) -> Result<Option<ReplicaStart>, StartError> {
        self.run(files, lookup, now_ms).or_else(|start_error| {
            let Some(order) = self.options.recovery.take() else {
                return Err(self.mark_force_spent(files, start_error)?);
            };

            // `mokv recover` has failed, so the next call starts the member in its old cluster.
            // Also disable `force-new-cluster`, which must not do what the command's checks have
            // rejected.
            self.order = Some((order, start_error.to_string()));
            self.has_forced = true;
            Ok(None)
        })
    }

    /// Records on disk that `force-new-cluster` was rejected, so that later starts ignore it.
    ///
    /// A supervisor restarts the server with the same flags, and the force would otherwise take
    /// effect as soon as the other members are unreachable. An error due to corruption is not
    /// recorded, because it recurs at every start.
    fn mark_force_spent(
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

    /// Acts on the result of the current query to other servers, if it has one. Otherwise leaves
    /// the query running.
    fn finish_query(
        &mut self,
        files: &mut impl DataDirFiles,
        now_ms: u64,
    ) -> Result<(), StartError> {
        match self.query.take() {
            None => switch::sync_all_dirs(files)?,
            Some(StartupQuery::ForcedRecovery(check)) if check.is_decided() => {
                self.force(files, &check)?
            }
            Some(StartupQuery::ForcedRecovery(mut check)) => {
                check.evaluate(now_ms)?;
                self.query = Some(StartupQuery::ForcedRecovery(check));
            }
            Some(StartupQuery::Heal(requester, start_error)) => match requester.outcome(now_ms) {
                None => self.query = Some(StartupQuery::Heal(requester, start_error)),
                Some(Ok(identity)) => self.heal(files, identity, requester.members())?,
                Some(Err(reason)) => {
                    self.events.push_back(StartEvent::CannotHeal(reason));
                    return Err(start_error);
                }
            },
            Some(StartupQuery::ReservedEntry(member, ..))
                if self.new_identity.cluster.is_some() =>
            {
                self.seeds.extend(member.others);
                self.join_migrated_cluster(files)?;
            }
            Some(StartupQuery::ReservedEntry(.., Some(end_ms), start_error))
                if now_ms >= end_ms =>
            {
                return Err(start_error);
            }
            Some(StartupQuery::RestorePeers(listening)) if listening.is_over(now_ms) => {
                self.has_listened = true;
                self.options.has_others |= listening.peer.is_some();
                self.seeds.extend(listening.peer);
            }
            query @ Some(StartupQuery::ReservedEntry(..) | StartupQuery::RestorePeers(_)) => {
                self.query = query
            }
        }
        Ok(())
    }

    fn run(
        &mut self,
        files: &mut impl DataDirFiles,
        lookup: LocalIpLookup<'_>,
        now_ms: u64,
    ) -> Result<Option<ReplicaStart>, StartError> {
        self.finish_query(files, now_ms)?;

        while self.query.is_none() {
            let mut options = self.options.clone();
            options.settings.force_new_cluster &= !self.has_forced;
            let decision = match self.first_decision.take() {
                Some(first) => *first,
                None => StartDecision::read(files, &options, lookup)?,
            };

            let StartDecision { state, advertised, .. } = &decision;
            match decision.step.clone() {
                StartStep::FinishQuarantine(member_dir, path) => {
                    switch::finish_quarantine(files, member_dir, &path)?
                }
                StartStep::DropStaged(member_dir) => {
                    files.remove_if_exists(&member_dir.path(layout::STAGED))?
                }
                StartStep::Switch(member_dir) => {
                    self.events
                        .extend(switch::switch(files, member_dir)?.map(StartEvent::Quarantined));
                }
                StartStep::Import => self.import(files, state, advertised)?,
                StartStep::AskToJoinMigrated(start_error) => {
                    let member = state.etcd_member.clone().expect("etcd has run here");
                    self.query = Some(StartupQuery::ReservedEntry(
                        member,
                        advertised.addr.clone(),
                        None,
                        start_error,
                    ));
                }
                StartStep::Convert(LegacyConversion::IgnoreRestore) => {
                    files.create_marker(layout::LEGACY_RESTORE_IMPORTED)?;
                    self.events.push_back(StartEvent::RestoreIgnored);
                }
                StartStep::Convert(LegacyConversion::FinishForce) => {
                    let old = (state.member_dir, state.identity.unwrap_or(self.new_identity).node);
                    let revision =
                        force::stage_backup(files, old, advertised, &self.options, &mut self.prng)?;
                    self.note_forced(revision);
                }
                StartStep::Force => match ForceCheck::new(files, decision, &self.options)? {
                    Some(check) => self.query = Some(StartupQuery::ForcedRecovery(check.into())),
                    None => (self.has_forced, self.options.recovery) = (true, None),
                },
                StartStep::Adopt => match self.options.restore_without_peers(state) {
                    Some(copy) if !self.has_listened => {
                        let own = self.options.describe(self.new_identity.node, &advertised.addr);
                        self.query = Some(StartupQuery::RestorePeers(
                            RestorePeerListener::new(&own, copy, now_ms).into(),
                        ));
                    }
                    _ => self.adopt(files, decision.state)?,
                },
                StartStep::Open => return self.open(files, decision),
                StartStep::Fail(start_error) => return Err(start_error),
            }
        }
        Ok(None)
    }

    /// Returns the next event to log.
    pub fn next_event(&mut self) -> Option<StartEvent> {
        self.events.pop_front()
    }

    /// Returns the node id that this server uses in its requests during the start.
    #[must_use]
    pub fn requester_id(&self) -> NodeId {
        self.new_identity.node
    }

    /// Returns `host:port` of the servers to query in addition to the seeds.
    #[must_use]
    pub fn extra_addrs(&self) -> Vec<String> {
        match &self.query {
            Some(StartupQuery::ForcedRecovery(check)) => check.members.clone(),
            Some(StartupQuery::Heal(requester, _)) => requester.members(),
            Some(StartupQuery::ReservedEntry(member, ..)) => member.others.clone(),
            Some(StartupQuery::RestorePeers(_)) | None => Vec::new(),
        }
    }

    /// Returns the requests to send as push-pulls, given the resolved addresses of the seeds and of
    /// [`extra_addrs`](StartSequence::extra_addrs).
    pub fn requests(&mut self, resolved: &ResolvedSeeds, now_ms: u64) -> Vec<(String, Bytes)> {
        match &mut self.query {
            Some(StartupQuery::ForcedRecovery(check)) => check.requests(resolved, now_ms),
            Some(StartupQuery::Heal(requester, _)) => requester.requests(resolved, now_ms),
            Some(StartupQuery::ReservedEntry(member, addr, end_ms, _)) => {
                end_ms.get_or_insert(now_ms + 3 * RECOVERY_POLL_MS);
                let unnamed = ClusterMember { peer_addr: addr.clone(), ..ClusterMember::default() };
                let own = ServerDescription::new(self.new_identity.node, unnamed)
                    .in_state(LifecycleState::MissedFreeze(member.id));
                let request = DiscoveryRequest::from(own).into_bytes();
                resolved.addrs().into_iter().map(|addr| (addr.clone(), request.clone())).collect()
            }
            Some(StartupQuery::RestorePeers(_)) | None => Vec::new(),
        }
    }

    /// Handles the response of the server at `from`. `None` means that the request failed.
    pub fn handle_response(&mut self, from: &str, reply: Option<Bytes>, now_ms: u64) {
        match &mut self.query {
            Some(StartupQuery::ForcedRecovery(check)) => {
                if let Some(reply) = reply.and_then(|bytes| DiscoveryReply::from_bytes(&bytes)) {
                    check.handle_response(&reply);
                }
            }
            Some(StartupQuery::Heal(requester, _)) => {
                requester.handle_response(from, reply, now_ms)
            }
            Some(StartupQuery::ReservedEntry(member, _, end_ms, _)) => {
                // The initial deadline is long, in case the network is only slow. Once any exchange
                // has ended, shorten it.
                *end_ms = (*end_ms).min(Some(now_ms + RECOVERY_POLL_MS));
                if let Some(reply) = reply.and_then(|bytes| DiscoveryReply::from_bytes(&bytes))
                    && reply.reserved_id == Some(member.id)
                {
                    self.new_identity.cluster = reply.from.cluster();
                }
            }
            Some(StartupQuery::RestorePeers(_)) | None => {}
        }
    }

    /// Handles a push-pull request from another server. Returns the response, if there is one to
    /// send.
    pub fn handle_request(&mut self, request: &[u8]) -> Option<Bytes> {
        let request = DiscoveryRequest::from_bytes(request);
        match self.query.as_mut()? {
            StartupQuery::ForcedRecovery(check) => return Some(check.handle_request(&request?)),
            StartupQuery::ReservedEntry(member, ..) => member.record_requester(request?.from),
            StartupQuery::RestorePeers(listening) => {
                return Some(listening.handle_request(request?));
            }
            StartupQuery::Heal(requester, _) => requester.confirm_address(),
        }
        None
    }

    /// Once a forced recovery is decided, returns the response to send to every
    /// [`DiscoveryRequest`] until the replica runs. The driver needs it in advance, because the
    /// next call of [`advance`](StartSequence::advance) may block for minutes.
    #[must_use]
    pub fn fixed_response(&self) -> Option<Bytes> {
        let Some(StartupQuery::ForcedRecovery(check)) = &self.query else { return None };
        check.is_decided().then(|| check.reply())
    }

    /// Records the sender of a gossip packet, which a server with corrupt data can ask for
    /// permission to heal.
    pub fn record_gossip_sender(&mut self, addr: String) {
        if let Some(StartupQuery::Heal(requester, _)) = &mut self.query {
            requester.record_gossip_sender(addr);
        }
    }

    /// Stages the data in etcd's database as a restored server.
    fn import(
        &mut self,
        files: &mut impl DataDirFiles,
        state: &DataDirScan,
        advertised: &AdvertisedAddress,
    ) -> Result<(), StartError> {
        let unreadable = |cause| StartError::unreadable_restore(&self.options.data_dir, cause);
        let backup = files.import().map_err(unreadable)?;
        if state.frozen_import().is_some_and(|copy| copy.origin == backup.origin) {
            // etcd has run again since the last import, but changed nothing. Keep the existing
            // import, because the other initial members rely on its node id and its Paxos promises.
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

    /// Stages an empty member of the migrated cluster that has reserved this server's etcd member
    /// id. It will copy the data from the leader.
    fn join_migrated_cluster(&mut self, files: &mut impl DataDirFiles) -> Result<(), StartError> {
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

    fn force(
        &mut self,
        files: &mut impl DataDirFiles,
        check: &ForceCheck,
    ) -> Result<(), StartError> {
        let revision = force::stage_log(files, check, &self.options, self.unix_ms, &mut self.prng)?;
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
    fn adopt(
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
        // If the files already describe the chosen cluster, they need not be rewritten.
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

    /// Prepares the replica from the recovered data. If the data is corrupt, starts asking for
    /// permission to heal instead.
    fn open(
        &mut self,
        files: &mut impl DataDirFiles,
        decision: StartDecision,
    ) -> Result<Option<ReplicaStart>, StartError> {
        let StartDecision { state, advertised, copy_status, log, .. } = decision;
        let member_dir = state.member_dir;
        let (start_error, finding) = match (self.options.corruption.take(), log) {
            (Some(finding), _) => (StartError::corrupt(&finding, member_dir), finding),
            (None, Ok(recovered_log)) => {
                return self
                    .prepare_replica(files, state, advertised, copy_status, recovered_log)
                    .map(Some);
            }
            (None, Err(error)) if !error.is_corruption() => {
                return Err(StartError::from_recovery_error(&error, member_dir));
            }
            (None, Err(error)) => {
                (StartError::from_recovery_error(&error, member_dir), error.without_advice())
            }
        };
        if self.options.settings.heal_timeout_ms == 0 {
            return Err(start_error);
        }

        self.events.push_back(StartEvent::Corrupt(finding));
        let disk = FolderDisk(&*files, member_dir.relative_path());
        let remains = read_metadata(&disk)
            .map_err(|error| StartError::from_recovery_error(&error, member_dir))?;
        let requester = HealRequester::new(
            self.new_identity.node,
            &self.options,
            &advertised,
            copy_status,
            remains,
            files.free_bytes(),
        );
        self.query = Some(StartupQuery::Heal(requester.into(), start_error));
        Ok(None)
    }

    /// Quarantines the corrupt files, and continues under the `new_identity` identity that the
    /// leader has admitted.
    fn heal(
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
        self.seeds.extend(members.into_iter().filter(|_| !self.options.has_others));
        self.new_identity = new_identity;
        Ok(())
    }

    /// Updates the marker files, and assembles the initial state of the replica.
    fn prepare_replica(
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
